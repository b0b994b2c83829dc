//! The metadata nodes: their state, membership, leadership and backups.
//!
//! JSON:
//! - `meta status` prints an array of `{address, reachable, error, name, role, leader, raft_id, term, last_log_index,
//!   applied_index, snapshot_index, purged_index, log_disk_bytes, disk_free_bytes, disk_bytes, cluster_id, epoch,
//!   version, rules, rules_max, restored: null or {as_of_ns, done_ns, rescued, unknown_chunks}, members: [{name, address, voter, leader,
//!   reachable, lag}]}`. `reachable` and `lag` are `null` unless the node is the leader, because only the leader knows
//!   them. The node applies the log by `rules`, and its program knows them up to `rules_max`.
//! - `meta snapshot` prints `{applied_index}`.
//! - `meta add` prints a line for each step, `{step, have_index, want_index}`, then `{added, address, replaced}`.
//! - `meta remove` prints `{removed, voters}`.
//! - `meta transfer-leader` prints `{leader, pause_us}`.
//! - `meta backup` prints `{file, bytes, backup: {..}}`.
//! - `meta restore` prints `{data_dir, epoch, backup: {..}}`.
//! - `meta restore-finish` prints `{was_restored, dry_run, restored}`.

mod backup;
mod change;
mod releases;

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Subcommand};
use dfs_client::Dfs;
use dfs_common::units::utc;
use dfs_proto::v1::{MetaMember, MetaStatusResponse, Restored};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    text::{Align, Table, bytes, escape, hex},
};

/// `dfsctl meta`.
#[derive(Args, Debug)]
pub struct Meta {
    /// What to do.
    #[command(subcommand)]
    pub verb: MetaVerb,
}

/// What to do with the metadata nodes.
#[derive(Subcommand, Debug)]
pub enum MetaVerb {
    /// Show the state of every metadata node; works without a leader
    Status,
    /// Make the leader write a snapshot now
    Snapshot,
    /// Add a node that was started with --join
    Add(Add),
    /// Remove a metadata node for good
    Remove(Remove),
    /// Replace a dead metadata node with a new one, in one step
    Replace(Replace),
    /// Make another metadata node the leader
    TransferLeader(TransferLeader),
    /// Back up the metadata to a file while the cluster runs
    Backup(Backup),
    /// Create the data directory of a first metadata node from a backup: runs `dfs-meta restore` on this machine
    Restore(Restore),
    /// After a restore: allow chunks to be deleted again
    RestoreFinish(RestoreFinish),
}

/// `dfsctl meta add`.
#[derive(Args, Debug)]
pub struct Add {
    /// Name the node was started with
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Address at which other nodes reach it
    #[arg(value_name = "HOST:PORT")]
    pub address: String,
}

/// `dfsctl meta remove`.
#[derive(Args, Debug)]
pub struct Remove {
    /// Name of the node to remove
    #[arg(value_name = "NAME")]
    pub name: String,
}

/// `dfsctl meta replace`.
#[derive(Args, Debug)]
pub struct Replace {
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
pub struct TransferLeader {
    /// New leader [default: the node with the most up-to-date log]
    #[arg(value_name = "NAME")]
    pub to: Option<String>,
}

/// `dfsctl meta backup`.
#[derive(Args, Debug)]
pub struct Backup {
    /// File to write, or `-` for standard output; with --verify, the file to check
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Check an existing backup and print its details; needs no cluster
    #[arg(long)]
    pub verify: bool,
}

/// `dfsctl meta restore`.
#[derive(Args, Debug)]
pub struct Restore {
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
pub struct RestoreFinish {
    /// Show what would be deleted without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
}

/// The answer of a metadata node.
pub(super) struct Answer {
    /// Address of the node that was asked.
    pub(super) address: String,
    /// Its status, or why there is none.
    pub(super) result: Result<MetaStatusResponse, dfs_client::Error>,
}

pub(super) fn run(context: &Context, args: &Meta) -> Result<(), Failure> {
    match &args.verb {
        MetaVerb::Status => status(context),
        MetaVerb::Snapshot => {
            let index = context.with_dfs(async |dfs| Ok(dfs.trigger_snapshot().await?))?;
            if context.out.json {
                return context.out.value(&json!({ "applied_index": index }));
            }
            context.out.line(format!(
                "the leader's snapshot covers the log up to entry {index}"
            ))
        }
        MetaVerb::Add(Add { name, address }) => change::add(context, name, address, None),
        MetaVerb::Replace(Replace { old, name, address }) => {
            change::add(context, name, address, Some(old))
        }
        MetaVerb::Remove(Remove { name }) => change::remove(context, name),
        MetaVerb::TransferLeader(TransferLeader { to }) => {
            change::transfer_leader(context, to.as_deref())
        }
        MetaVerb::Backup(Backup { file, verify: true }) => backup::verify(context, file),
        MetaVerb::Backup(Backup {
            file,
            verify: false,
        }) => backup::backup(context, file),
        MetaVerb::Restore(Restore { options }) => backup::restore(context.out, options),
        MetaVerb::RestoreFinish(RestoreFinish { dry_run, yes }) => {
            backup::restore_finish(context, *dry_run, *yes)
        }
    }
}

fn status(context: &Context) -> Result<(), Failure> {
    let answers = context.with_dfs(async |dfs| {
        let mut answers = ask(dfs, &context.global.client.meta).await;
        // Also asks the members whose addresses were not given.
        let known = |address: &String| answers.iter().any(|answer| answer.address == *address);
        let mut others: Vec<String> = answers
            .iter()
            .filter_map(|answer| answer.result.as_ref().ok())
            .flat_map(|node| &node.members)
            .map(|member| member.address.clone())
            .filter(|address| !known(address))
            .collect();
        others.sort();
        others.dedup();
        answers.extend(ask(dfs, &others).await);
        Ok(answers)
    })?;
    if context.out.json {
        context
            .out
            .value(&answers.iter().map(answer_json).collect::<Vec<_>>())?;
    } else {
        context.out.lines(&lines(&answers))?;
    }
    if answers.iter().all(|answer| answer.result.is_err()) {
        return Err(Failure::unreachable("no metadata node answers")
            .hint("check --meta or DFS_META_ADDRS, and that dfs-meta runs there"));
    }
    let serves = |node: &MetaStatusResponse| {
        let voters = node.members.iter().filter(|member| member.voter).count();
        let up = node
            .members
            .iter()
            .filter(|member| member.voter && (member.reachable || member.leader))
            .count();
        node.role == "leader" && up * 2 > voters
    };
    if !answers
        .iter()
        .filter_map(|answer| answer.result.as_ref().ok())
        .any(serves)
    {
        return Err(Failure::unhealthy("no metadata node leads a majority, so nothing is served")
            .hint("start the metadata nodes that are down, with their data directories; a second after a majority is up, one of them becomes the leader. A new cluster also needs the one with the lowest number"));
    }
    Ok(())
}

/// Asks all nodes concurrently, so that unreachable ones cost only one timeout in total.
pub(super) async fn ask(dfs: &Dfs, addresses: &[String]) -> Vec<Answer> {
    let calls: Vec<_> = addresses
        .iter()
        .map(|address| {
            let dfs = dfs.clone();
            let address = address.clone();
            tokio::spawn(async move {
                let result = dfs.meta_status(&address).await;
                Answer { address, result }
            })
        })
        .collect();
    let mut answers = Vec::with_capacity(calls.len());
    for call in calls {
        answers.extend(call.await);
    }
    answers
}

fn answer_json(answer: &Answer) -> Value {
    match &answer.result {
        Err(error) => {
            json!({ "address": answer.address, "reachable": false, "error": error.to_string() })
        }
        Ok(node) => json!({
            "address": answer.address,
            "reachable": true,
            "error": null,
            "name": node.name,
            "role": node.role,
            "leader": Some(&node.leader).filter(|leader| !leader.is_empty()),
            "raft_id": node.raft_id,
            "term": node.term,
            "last_log_index": node.last_log_index,
            "applied_index": node.applied_index,
            "snapshot_index": node.snapshot_index,
            "purged_index": node.purged_index,
            "log_disk_bytes": node.log_disk_bytes,
            "disk_free_bytes": node.disk_free_bytes,
            "disk_bytes": node.disk_bytes,
            "cluster_id": hex(&node.cluster_id),
            "epoch": node.epoch,
            "version": node.version,
            "rules": node.rules,
            "rules_max": node.rules_max,
            "restored": node.restored.as_ref().map(restored_json),
            "members": node.members.iter().map(|member| member_json(member, node.role == "leader")).collect::<Vec<_>>(),
        }),
    }
}

pub(super) fn restored_json(restored: &Restored) -> Value {
    json!({
        "as_of_ns": restored.as_of_ns,
        "done_ns": restored.done_ns,
        "rescued": restored.rescued,
        "unknown_chunks": restored.unknown_chunks,
    })
}

fn member_json(member: &MetaMember, by_leader: bool) -> Value {
    json!({
        "name": member.name,
        "address": member.address,
        "voter": member.voter,
        "leader": member.leader,
        "reachable": by_leader.then_some(member.reachable),
        "lag": by_leader.then_some(member.lag),
    })
}

/// The leader's view of the membership, as far as it adds to the answers of the nodes.
fn membership_lines(answers: &[Answer]) -> Vec<String> {
    let nodes = answers
        .iter()
        .filter_map(|answer| answer.result.as_ref().ok());
    // A former leader that is cut off from the others does not know of the next one.
    let leader = nodes
        .filter(|node| node.role == "leader")
        .max_by_key(|node| (node.epoch, node.term));
    let Some(leader) = leader else {
        return vec!["no metadata node leads".into()];
    };
    let voters = leader.members.iter().filter(|member| member.voter).count();
    let up = leader
        .members
        .iter()
        .filter(|member| member.voter && member.reachable)
        .count();
    let mut lines = vec![match up.checked_sub(voters / 2 + 1) {
        Some(spare) => {
            format!(
                "{up} of {voters} voters answer the leader; {spare} more may fail without stopping the cluster"
            )
        }
        None => format!(
            "{up} of {voters} voters answer, not a majority: the cluster is down until more are back"
        ),
    }];
    for member in leader.members.iter().filter(|member| !member.voter) {
        let name = escape(member.name.as_bytes());
        let lag = member.lag;
        lines.push(format!(
            "{name} has no vote yet and is {lag} entries behind: `dfsctl meta add` it again, or `dfsctl meta remove` it"
        ));
    }
    if let Some(restored) = &leader.restored {
        let how = if restored.rescued {
            "rescued"
        } else {
            "restored from a backup"
        };
        lines.push(format!(
            "the metadata was {how}: it is as of {} UTC",
            utc(restored.as_of_ns)
        ));
        lines.push(format!(
            "{} copies of unknown chunks are kept on storage nodes; `dfsctl meta restore-finish` lets them be deleted",
            restored.unknown_chunks
        ));
    }
    lines
}

fn lines(answers: &[Answer]) -> Vec<String> {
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
    for answer in answers {
        let address = escape(answer.address.as_bytes());
        match &answer.result {
            Err(error) => {
                table.row(
                    [
                        "?",
                        &address,
                        "NOT REACHABLE",
                        "",
                        "",
                        "",
                        "",
                        "",
                        "",
                        "",
                        "",
                    ]
                    .map(String::from)
                    .to_vec(),
                );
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
    lines.extend(membership_lines(answers));
    lines.extend(releases::lines(
        &answers
            .iter()
            .filter_map(|answer| answer.result.as_ref().ok())
            .collect::<Vec<_>>(),
    ));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_with_the_highest_term_tells_how_many_voters_answer() {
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
            Answer {
                address: String::new(),
                result: Ok(node),
            }
        };
        let expected =
            ["2 of 3 voters answer the leader; 0 more may fail without stopping the cluster"];
        let mut answers = [
            leader(5, &[true, false, false]),
            leader(6, &[false, true, true]),
        ];
        assert_eq!(membership_lines(&answers), expected);
        answers.reverse();
        assert_eq!(membership_lines(&answers), expected);
    }
}
