//! Administration of the metadata nodes: status, membership, leadership and backups.
//!
//! JSON:
//! - `meta status` prints an array of `{address, reachable, error, name, role, leader, raft_id,
//!   term, last_log_index, applied_index, snapshot_index, purged_index, log_disk_bytes,
//!   disk_free_bytes, disk_bytes, cluster_id, epoch, version, feature_version, feature_version_max,
//!   restored: null or {as_of_ns, done_ns, rescued, orphan_chunks}, members: [{name, address,
//!   voter, leader, reachable, lag}]}`. A member's `reachable` and `lag` are `null` unless the
//!   reporting node is the leader.
//! - `meta snapshot` prints `{applied_index}`.
//! - `meta add` prints a line for each step, `{step, matched_index, target_index}`, then `{added,
//!   address, replaced}`.
//! - `meta remove` prints `{removed, voters}`.
//! - `meta transfer-leader` prints `{leader, pause_us}`.
//! - `meta backup` prints `{file, bytes, backup: {..}}`.
//! - `meta restore` prints `{data_dir, epoch, backup: {..}}`.
//! - `meta restore-finish` prints `{was_restored, dry_run, restored}`.

mod backup;
mod membership;
pub(crate) mod releases;

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Subcommand};
use dfs_common::units::format_utc;
use dfs_proto::v1::MetaStatusResponse;
use futures::future::join_all;
use serde::Serialize;
use serde_json::json;

use crate::{
    connection::Connection,
    context::Context,
    error::CliError,
    format::{Align, Table, bytes, escape, hex, pluralize},
    help::examples,
};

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
    Status,
    /// Make the leader write a Raft snapshot now
    #[command(after_help = examples!["dfsctl meta snapshot"])]
    Snapshot,
    /// Add a metadata node that was started with --join
    #[command(after_help = examples!["dfsctl meta add meta-4 10.0.0.4:4001"])]
    Add(AddArgs),
    /// Remove a metadata node permanently
    #[command(after_help = examples!["dfsctl meta remove meta-2"])]
    Remove(RemoveArgs),
    /// Replace a dead metadata node with a new one, in one step
    #[command(after_help = examples!["dfsctl meta replace meta-2 meta-4 10.0.0.4:4001"])]
    Replace(ReplaceArgs),
    /// Transfer leadership to another metadata node
    #[command(after_help = examples!["dfsctl meta transfer-leader meta-3"])]
    TransferLeader(TransferLeaderArgs),
    /// Back up the metadata to a file while the cluster runs
    #[command(after_help = examples![
        "dfsctl meta backup /backups/dfs-meta.bak",
        "dfsctl meta backup --verify /backups/dfs-meta.bak",
    ])]
    Backup(BackupArgs),
    /// Create a metadata data directory from a backup (runs `dfs-meta restore`)
    #[command(after_help = examples![
        "dfsctl meta restore --from meta.bak --data-dir /var/lib/dfs --name meta-1 --advertise m1:4001",
    ])]
    Restore(RestoreArgs),
    /// Resume garbage collection after a restore
    ///
    /// After a restore, chunks that were written after the backup are kept as orphans. This command
    /// allows their deletion.
    #[command(after_help = examples!["dfsctl meta restore-finish --dry-run"])]
    RestoreFinish(RestoreFinishArgs),
}

/// `dfsctl meta add`.
#[derive(Args, Debug)]
pub struct AddArgs {
    /// Name the node was started with
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Address at which other nodes reach it
    #[arg(value_name = "HOST:PORT")]
    pub address: String,
}

/// `dfsctl meta remove`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Name of the node to remove
    #[arg(value_name = "NAME")]
    pub name: String,
}

/// `dfsctl meta replace`.
#[derive(Args, Debug)]
pub struct ReplaceArgs {
    /// Name of the node to replace
    #[arg(value_name = "OLD")]
    pub old: String,
    /// Name of the new node
    #[arg(value_name = "NEW")]
    pub name: String,
    /// Address of the new node
    #[arg(value_name = "HOST:PORT")]
    pub address: String,
}

/// `dfsctl meta transfer-leader`.
#[derive(Args, Debug)]
pub struct TransferLeaderArgs {
    /// New leader [default: the node with the most up-to-date log]
    #[arg(value_name = "NAME")]
    pub to: Option<String>,
}

/// `dfsctl meta backup`.
#[derive(Args, Debug)]
pub struct BackupArgs {
    /// File to write, or `-` for standard output; with --verify, the file to check
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Check an existing backup and print its details; needs no cluster
    #[arg(long)]
    pub verify: bool,
    /// Replace FILE if it exists
    #[arg(long, conflicts_with = "verify")]
    pub force: bool,
}

/// `dfsctl meta restore`.
#[derive(Args, Debug)]
pub struct RestoreArgs {
    /// Options of `dfs-meta restore`: --from FILE --data-dir DIR --name NAME --advertise HOST:PORT
    #[arg(
        value_name = "OPTION",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    pub options: Vec<OsString>,
}

/// `dfsctl meta restore-finish`.
#[derive(Args, Debug)]
pub struct RestoreFinishArgs {
    /// Show what would be deleted without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

/// The outcome of a status request to one metadata node.
pub(super) struct MetaProbe {
    /// Address of the node.
    pub(super) address: String,
    /// Its status, or the error.
    pub(super) result: Result<MetaStatusResponse, dfs_client::Error>,
}

pub(super) fn run(context: &Context, args: &MetaArgs) -> Result<(), CliError> {
    match &args.command {
        MetaCommand::Status => status(context),
        MetaCommand::Snapshot => {
            let index =
                context.with_client(async |dfs| Ok(dfs.admin().trigger_snapshot().await?))?;
            if context.out.json {
                return context.out.print_json(&json!({ "applied_index": index }));
            }
            context.out.line(format!(
                "the leader's snapshot covers the log up to entry {index}"
            ))
        }
        MetaCommand::Add(AddArgs { name, address }) => {
            membership::add(context, name, address, None)
        }
        MetaCommand::Replace(ReplaceArgs { old, name, address }) => {
            membership::add(context, name, address, Some(old))
        }
        MetaCommand::Remove(RemoveArgs { name }) => membership::remove(context, name),
        MetaCommand::TransferLeader(TransferLeaderArgs { to }) => {
            membership::transfer_leader(context, to.as_deref())
        }
        MetaCommand::Backup(args) if args.verify => backup::verify(context, &args.file),
        MetaCommand::Backup(args) => backup::backup(context, args),
        MetaCommand::Restore(RestoreArgs { options }) => backup::restore(context.out, options),
        MetaCommand::RestoreFinish(RestoreFinishArgs { dry_run, yes }) => {
            backup::restore_finish(context, *dry_run, *yes)
        }
    }
}

fn status(context: &Context) -> Result<(), CliError> {
    let probes = context.with_client(async |dfs| {
        let mut probes = probe_all(dfs, &dfs.options().meta).await;
        // Also query the members whose addresses were not given.

        let mut others: Vec<String> = probes
            .iter()
            .filter_map(|probe| probe.result.as_ref().ok())
            .flat_map(|node| &node.members)
            .map(|member| member.address.clone())
            .filter(|address| probes.iter().all(|probe| probe.address != *address))
            .collect();
        others.sort();
        others.dedup();
        probes.extend(probe_all(dfs, &others).await);
        Ok(probes)
    })?;
    if context.out.json {
        context
            .out
            .print_json(&probes.iter().map(ProbeJson::new).collect::<Vec<_>>())?;
    } else {
        context.out.lines(&lines(&probes))?;
    }
    if probes.iter().all(|probe| probe.result.is_err()) {
        return Err(CliError::unreachable("no metadata node responds").hint(
            "check --meta or DFS_META_ADDRS, and that dfs-meta is running at these addresses",
        ));
    }

    if !probes
        .iter()
        .filter_map(|probe| probe.result.as_ref().ok())
        .any(leads_quorum)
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
pub(super) async fn probe_all(dfs: &Connection, addresses: &[String]) -> Vec<MetaProbe> {
    join_all(addresses.iter().map(async |address| MetaProbe {
        address: address.clone(),
        result: dfs.admin().meta_status(address).await,
    }))
    .await
}

/// One element of the output of `meta status --json`.
#[derive(Serialize)]
struct ProbeJson<'a> {
    address: &'a str,
    reachable: bool,
    error: Option<String>,
    #[serde(flatten)]
    status: Option<NodeJson<'a>>,
}

#[derive(Serialize)]
struct NodeJson<'a> {
    #[serde(flatten)]
    status: &'a MetaStatusResponse,
    leader: Option<&'a str>,
    cluster_id: String,
    members: Vec<MemberJson<'a>>,
}

#[derive(Serialize)]
struct MemberJson<'a> {
    name: &'a str,
    address: &'a str,
    voter: bool,
    leader: bool,
    /// Known only to the leader.
    reachable: Option<bool>,
    /// Known only to the leader.
    lag: Option<u64>,
}

impl<'a> ProbeJson<'a> {
    fn new(probe: &'a MetaProbe) -> Self {
        Self {
            address: &probe.address,
            reachable: probe.result.is_ok(),
            error: probe.result.as_ref().err().map(ToString::to_string),
            status: probe.result.as_ref().ok().map(NodeJson::new),
        }
    }
}

impl<'a> NodeJson<'a> {
    fn new(status: &'a MetaStatusResponse) -> Self {
        let is_leader = status.role == "leader";
        let members = status.members.iter().map(|member| MemberJson {
            name: &member.name,
            address: &member.address,
            voter: member.voter,
            leader: member.leader,
            reachable: is_leader.then_some(member.reachable),
            lag: is_leader.then_some(member.lag),
        });
        Self {
            status,
            leader: Some(status.leader.as_str()).filter(|leader| !leader.is_empty()),
            cluster_id: hex(&status.cluster_id),
            members: members.collect(),
        }
    }
}

/// Whether `node` is a leader that reaches a majority of the voters.
fn leads_quorum(node: &MetaStatusResponse) -> bool {
    let voters = node.members.iter().filter(|member| member.voter);
    let reachable_voters = voters
        .clone()
        .filter(|member| member.reachable || member.leader);
    node.role == "leader" && reachable_voters.count() * 2 > voters.count()
}

/// Describes the membership as seen by the leader.
fn membership_lines(probes: &[MetaProbe]) -> Vec<String> {
    let nodes = probes.iter().filter_map(|probe| probe.result.as_ref().ok());
    // A partitioned former leader may not know of its successor.
    let leader = nodes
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
        let name = escape(member.name.as_bytes());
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
            "the metadata was {recovery_method} and reflects the state of {} UTC",
            format_utc(restored.as_of_ns)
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
    let mut table = Table::new(&[
        ("NAME", Align::Left),
        ("ADDRESS", Align::Left),
        ("ROLE", Align::Left),
        ("LEADER", Align::Left),
        ("TERM", Align::Right),
        ("LOG", Align::Right),
        ("APPLIED", Align::Right),
        ("SNAPSHOT", Align::Right),
        ("PURGED", Align::Right),
        ("DISK", Align::Right),
        ("FREE", Align::Right),
    ]);
    let mut errors = vec![];
    for probe in probes {
        let address = escape(probe.address.as_bytes());
        match &probe.result {
            Err(error) => {
                table.row(vec!["?".into(), address.clone(), "UNREACHABLE".into()]);
                errors.push(format!("{address}: {error}"));
            }
            Ok(node) => table.row(vec![
                escape(node.name.as_bytes()),
                address,
                node.role.clone(),
                if node.leader.is_empty() {
                    "none".into()
                } else {
                    escape(node.leader.as_bytes())
                },
                node.term.to_string(),
                node.last_log_index.to_string(),
                node.applied_index.to_string(),
                node.snapshot_index.to_string(),
                node.purged_index.to_string(),
                bytes(node.log_disk_bytes),
                if node.disk_bytes == 0 {
                    "?".into()
                } else {
                    bytes(node.disk_free_bytes)
                },
            ]),
        }
    }
    let mut lines = table.lines();
    lines.extend(errors);
    lines.push(String::new());
    lines.extend(membership_lines(probes));
    lines.extend(releases::lines(
        &probes
            .iter()
            .filter_map(|probe| probe.result.as_ref().ok())
            .collect::<Vec<_>>(),
    ));
    lines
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
            let node = MetaStatusResponse {
                role: "leader".into(),
                term,
                members,
                ..MetaStatusResponse::default()
            };
            MetaProbe {
                address: String::new(),
                result: Ok(node),
            }
        };
        let expected =
            ["the leader reaches 2 of 3 voters; 0 more can fail without stopping the cluster"];
        let mut probes = [
            leader(5, &[true, false, false]),
            leader(6, &[false, true, true]),
        ];
        assert_eq!(membership_lines(&probes), expected);
        probes.reverse();
        assert_eq!(membership_lines(&probes), expected);
    }
}
