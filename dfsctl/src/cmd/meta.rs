//! Administration of the metadata nodes: status, membership, leadership and backups.
//!
//! JSON:
//! - `meta status` prints an array of `{address, reachable, error, name, role, leader, raft_id,
//!   term, last_log_index, applied_index, snapshot_index, purged_index, log_disk_bytes,
//!   disk_free_bytes, disk_bytes, cluster_id, epoch, version, feature_version, feature_version_max,
//!   restored: null or {as_of_ns, done_ns, rescued, orphan_chunks}, members: [{name, address,
//!   voter, leader, reachable, lag}]}`. A member's `reachable` and `lag` are `null` unless the
//!   reporting node is the leader. `as_of_ns` is `null` if it is unknown.
//! - `meta snapshot` prints `{applied_index}`.
//! - `meta add` prints a line for each step, `{step, matched_index, target_index}`, then `{added,
//!   address, replaced}`.
//! - `meta remove` prints `{removed, voters}`.
//! - `meta transfer-leader` prints `{leader, pause_us}`.
//! - `meta backup` prints `{file, bytes, backup: {..}}`.
//! - `meta release-backups` prints `{released: {chunks, bytes, replicas, replica_bytes, files}}`.
//! - `meta restore` prints `{data_dir, epoch, backup: {..}}`.
//! - `meta restore-finish` prints `{was_restored, dry_run, restored}`.

mod backup;
mod membership;

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    exit::ExitStatus,
    format::{bytes, describe_restored_state, escape, hex, pluralize},
    health::has_quorum,
    status::describe_releases,
};
use dfs_proto::v1::{MetaStatusResponse, TriggerSnapshotRequest};
use dfs_rpc::transport::parse_meta_address;
use dfs_types::units::HumanDuration;
use futures::future::join_all;
use serde::Serialize;
use serde_json::json;

use crate::{context::Context, help::examples, table::Table};

/// `dfsctl meta`.
#[derive(Args, Debug)]
pub struct MetaArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: MetaCommand,
}

/// Subcommands of `dfsctl meta`.
#[derive(Subcommand, Debug)]
pub enum MetaCommand {
    /// Show the state of every metadata node; works without a leader
    #[command(after_help = examples!["dfsctl meta status"])]
    #[command(alias = "list")]
    Status,
    /// Make the leader write a Raft snapshot now
    #[command(after_help = examples!["dfsctl meta snapshot"])]
    Snapshot,
    /// Add a metadata node that was started with --join
    #[command(after_help = examples!["dfsctl meta add meta-4 10.0.0.4:4001"])]
    Add {
        /// Name the node was started with
        #[arg(value_name = "NAME")]
        name: String,
        /// Address at which other nodes reach it
        #[arg(value_name = "HOST[:PORT]", value_parser = parse_meta_address)]
        address: String,
    },
    /// Remove a metadata node permanently
    #[command(after_help = examples!["dfsctl meta remove meta-2"])]
    Remove {
        /// Name of the node to remove
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Replace a dead metadata node with a new one, in one step
    #[command(after_help = examples!["dfsctl meta replace meta-2 meta-4 10.0.0.4:4001"])]
    Replace {
        /// Name of the node to replace
        #[arg(value_name = "OLD")]
        old: String,
        /// Name of the new node
        #[arg(value_name = "NEW")]
        name: String,
        /// Address of the new node
        #[arg(value_name = "HOST[:PORT]", value_parser = parse_meta_address)]
        address: String,
    },
    /// Transfer leadership to another metadata node
    #[command(after_help = examples!["dfsctl meta transfer-leader meta-3"])]
    TransferLeader {
        /// New leader [default: the node with the most up-to-date log]
        #[arg(value_name = "NAME")]
        to: Option<String>,
    },
    /// Back up the metadata to a file while the cluster runs
    #[command(after_help = examples![
        "dfsctl meta backup /backups/dfs-meta.bak",
        "dfsctl meta backup --verify /backups/dfs-meta.bak",
    ])]
    Backup(MetadataBackupArgs),
    /// Delete the data that only metadata backups hold
    ///
    /// Existing backups can then no longer restore files that have been changed, compacted or
    /// deleted since. Take a new backup afterwards.
    #[command(after_help = examples!["dfsctl meta release-backups"])]
    ReleaseBackups {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Create a metadata data directory from a backup (runs `dfs-meta restore`)
    #[command(after_help = examples![
        "dfsctl meta restore --from meta.bak --data-dir /var/lib/dfs --name meta-1 --advertise m1:4001",
    ])]
    Restore {
        /// Options of `dfs-meta restore`: --from FILE --data-dir DIR --name NAME --advertise
        /// HOST:PORT
        #[arg(
            value_name = "OPTION",
            trailing_var_arg = true,
            allow_hyphen_values = true
        )]
        options: Vec<OsString>,
    },
    /// Resume garbage collection after a restore
    ///
    /// After a restore, chunks that were written after the backup are kept as orphans. This command
    /// allows their deletion.
    #[command(after_help = examples!["dfsctl meta restore-finish --dry-run"])]
    RestoreFinish {
        /// Show what would be deleted without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Delete orphan replicas without waiting for days
    ///
    /// A replica that no file references, and whose upload the leader has not seen, is kept for
    /// --orphan-grace, because it may belong to a file that the metadata has lost.
    #[command(after_help = examples!["dfsctl meta delete-orphans --dry-run"])]
    DeleteOrphans {
        /// Show what would be deleted without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// `dfsctl meta backup`.
#[derive(Args, Debug)]
pub struct MetadataBackupArgs {
    /// File to write, or `-` for standard output; with --verify, the file to check
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Check an existing backup and print its details; needs no cluster
    #[arg(long)]
    pub verify: bool,
    /// Replace FILE if it exists
    #[arg(long, conflicts_with = "verify")]
    pub force: bool,
    /// How long the cluster keeps the data that the backup references; 0 keeps nothing
    #[arg(
        long,
        value_name = "TIME",
        default_value = "3d",
        conflicts_with = "verify"
    )]
    pub hold: HumanDuration,
}

pub(super) fn run(context: &Context, args: &MetaArgs) -> Result<(), CliError> {
    match &args.command {
        MetaCommand::Status => status(context),
        MetaCommand::Snapshot => snapshot(context),
        MetaCommand::DeleteOrphans { dry_run, yes } => {
            backup::delete_orphans(context, *dry_run, *yes)
        }
        MetaCommand::Add { name, address } => membership::add(context, name, address, None),
        MetaCommand::Replace { old, name, address } => {
            membership::add(context, name, address, Some(old))
        }
        MetaCommand::Remove { name } => membership::remove(context, name),
        MetaCommand::TransferLeader { to } => membership::transfer_leader(context, to.as_deref()),
        MetaCommand::Backup(args) if args.verify => backup::verify(context, &args.file),
        MetaCommand::Backup(args) => backup::backup(context, args),
        MetaCommand::ReleaseBackups { yes } => backup::release(context, *yes),
        MetaCommand::Restore { options } => backup::restore(context.out, options),
        MetaCommand::RestoreFinish { dry_run, yes } => {
            backup::restore_finish(context, *dry_run, *yes)
        }
    }
}

fn snapshot(context: &Context) -> Result<(), CliError> {
    let index = context.send(TriggerSnapshotRequest {})?.applied_index;
    let text = format!("the leader's snapshot covers the log up to entry {index}");
    context
        .out
        .print(&json!({ "applied_index": index }), &[text])
}

fn status(context: &Context) -> Result<(), CliError> {
    let probes = context.with_health_client(async |dfs| {
        let mut probes = probe_all(dfs, &dfs.options().meta).await;
        if responses(&probes).is_empty()
            && let Some(denial) = probes.iter_mut().find_map(|probe| probe.denial.take())
        {
            return Err(denial);
        }
        // Also query the members whose addresses were not given.
        let mut others: Vec<String> = responses(&probes)
            .into_iter()
            .flat_map(|node| &node.members)
            .map(|member| member.address.clone())
            .filter(|address| probes.iter().all(|probe| probe.address != *address))
            .collect();
        others.sort();
        others.dedup();
        probes.extend(probe_all(dfs, &others).await);
        Ok(probes)
    })?;
    context.out.print(&probes, &lines(&probes))?;
    let nodes = responses(&probes);
    if nodes.is_empty() {
        return Err(CliError::unreachable("no metadata node responds").hint(
            "check --meta or DFS_META_ADDRS, and that dfs-meta is running at these addresses",
        ));
    }

    if !nodes
        .iter()
        .any(|node| node.role == "leader" && has_quorum(&node.members))
    {
        return Err(CliError::unhealthy(
            "the cluster is unavailable: there is no metadata leader with a quorum",
        )
        .hint(
            "start the stopped metadata nodes with their data directories; a leader is \
             elected about a second after a majority is up. A new cluster also needs the node \
             with the lowest Raft id",
        ));
    }
    Ok(())
}

/// Queries all nodes concurrently, so that unreachable ones cost only one timeout in total.
async fn probe_all(dfs: &Connection, addresses: &[String]) -> Vec<MetaProbe> {
    join_all(addresses.iter().map(async |address| {
        let result = dfs.admin().meta_status(address).await;
        let error = result.as_ref().err().map(ToString::to_string);
        let (node, failure) = match result {
            Ok(status) => (Some(MetaNodeView::from(status)), None),
            Err(error) => (None, Some(CliError::from(error))),
        };
        MetaProbe {
            address: address.clone(),
            reachable: node.is_some(),
            error,
            denial: failure.filter(|failure| failure.exit == ExitStatus::Denied),
            node,
        }
    }))
    .await
}

fn responses(probes: &[MetaProbe]) -> Vec<&MetaStatusResponse> {
    let nodes = probes.iter().filter_map(|probe| probe.node.as_ref());
    nodes.map(|node| &node.status).collect()
}

/// The outcome of a status request to one metadata node.
#[derive(Serialize)]
struct MetaProbe {
    address: String,
    reachable: bool,
    error: Option<String>,
    /// The node has responded, but refuses the credential.
    #[serde(skip)]
    denial: Option<CliError>,
    #[serde(flatten)]
    node: Option<MetaNodeView>,
}

#[derive(Serialize)]
struct MetaNodeView {
    #[serde(flatten)]
    status: MetaStatusResponse,
    leader: Option<String>,
    cluster_id: String,
    members: Vec<MemberView>,
}

#[derive(Serialize)]
struct MemberView {
    name: String,
    address: String,
    voter: bool,
    leader: bool,
    /// Known only to the leader.
    reachable: Option<bool>,
    /// Known only to the leader.
    lag: Option<u64>,
}

impl From<MetaStatusResponse> for MetaNodeView {
    fn from(status: MetaStatusResponse) -> Self {
        let is_leader = status.role == "leader";
        let members = status.members.iter().map(|member| MemberView {
            name: member.name.clone(),
            address: member.address.clone(),
            voter: member.voter,
            leader: member.leader,
            reachable: is_leader.then_some(member.reachable),
            lag: is_leader.then_some(member.lag),
        });
        Self {
            leader: Some(status.leader.clone()).filter(|leader| !leader.is_empty()),
            cluster_id: hex(&status.cluster_id),
            members: members.collect(),
            status,
        }
    }
}

/// Describes the membership as seen by the leader.
fn membership_lines(nodes: &[&MetaStatusResponse]) -> Vec<String> {
    // A partitioned former leader may not know of its successor.
    let leader = nodes
        .iter()
        .filter(|node| node.role == "leader")
        .max_by_key(|node| (node.epoch, node.term));
    let Some(leader) = leader else {
        return vec!["there is no metadata leader".into()];
    };
    let voters = leader.members.iter().filter(|member| member.voter).count();
    let reachable_voters = leader
        .members
        .iter()
        .filter(|member| member.voter && member.reachable)
        .count();
    let tolerated_failures = reachable_voters.checked_sub(voters / 2 + 1);
    let voters = pluralize(voters as u64, "voter");
    let mut lines = vec![match tolerated_failures {
        Some(tolerated_failures) => {
            format!(
                "the leader reaches {reachable_voters} of {voters}; {tolerated_failures} more can fail without stopping \
                 the cluster"
            )
        }
        None => format!(
            "the leader reaches only {reachable_voters} of {voters}; the cluster is unavailable until a \
             majority is back"
        ),
    }];
    for member in leader.members.iter().filter(|member| !member.voter) {
        let name = escape(&member.name);
        let lag = pluralize(member.lag, "log entry");
        lines.push(format!(
            "{name} is a learner and is {lag} behind; run `dfsctl meta add` again, or `dfsctl \
             meta remove`"
        ));
    }
    if let Some(restored) = &leader.restored {
        let recovery_method = if restored.rescued {
            "rescued"
        } else {
            "restored from a backup"
        };
        lines.push(format!(
            "the metadata was {recovery_method} and reflects {}",
            describe_restored_state(restored.as_of_ns)
        ));
        lines.push(format!(
            "garbage collection is suspended and keeps {}; run `dfsctl meta restore-finish` \
             to resume it",
            pluralize(restored.orphan_chunks, "orphan replica")
        ));
    }
    lines
}

fn lines(probes: &[MetaProbe]) -> Vec<String> {
    let table = Table::new(probes)
        .left("NAME", cell_or("?", |node| escape(&node.name)))
        .left("ADDRESS", |probe| escape(&probe.address))
        .left("ROLE", cell_or("UNREACHABLE", |node| node.role.clone()))
        .left(
            "LEADER",
            cell_or("", |node| match node.leader.as_str() {
                "" => "none".into(),
                leader => escape(leader),
            }),
        )
        .right("TERM", cell_or("", |node| node.term))
        .right("LOG", cell_or("", |node| node.last_log_index))
        .right("APPLIED", cell_or("", |node| node.applied_index))
        .right("SNAPSHOT", cell_or("", |node| node.snapshot_index))
        .right("PURGED", cell_or("", |node| node.purged_index))
        .right("DISK", cell_or("", |node| bytes(node.log_disk_bytes)))
        .right(
            "FREE",
            cell_or("", |node| match node.disk_bytes {
                0 => "?".into(),
                _ => bytes(node.disk_free_bytes),
            }),
        );
    let mut lines = table.lines();
    for probe in probes {
        if let Some(error) = &probe.error {
            lines.push(format!("{}: {error}", escape(&probe.address)));
        }
    }
    lines.push(String::new());
    let nodes = responses(probes);
    lines.extend(membership_lines(&nodes));
    lines.extend(describe_releases(&nodes));
    lines
}

/// A column that shows `unreachable` for a node that did not respond.
fn cell_or<C: ToString>(
    unreachable: &str,
    cell: fn(&MetaStatusResponse) -> C,
) -> impl Fn(&MetaProbe) -> String {
    move |probe| match &probe.node {
        Some(node) => cell(&node.status).to_string(),
        None => unreachable.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::MetaMember;

    use super::*;

    #[test]
    fn membership_comes_from_leader_with_highest_term() {
        let leader = |term, reachable: &[bool]| {
            let member = |reachable: &bool| MetaMember {
                voter: true,
                reachable: *reachable,
                ..MetaMember::default()
            };
            let members = reachable.iter().map(member).collect();
            MetaStatusResponse {
                role: "leader".into(),
                term,
                members,
                ..MetaStatusResponse::default()
            }
        };
        let expected =
            ["the leader reaches 2 of 3 voters; 0 more can fail without stopping the cluster"];
        let mut nodes = [
            leader(5, &[true, false, false]),
            leader(6, &[false, true, true]),
        ];
        assert_eq!(membership_lines(&nodes.each_ref()), expected);
        nodes.reverse();
        assert_eq!(membership_lines(&nodes.each_ref()), expected);
    }
}
