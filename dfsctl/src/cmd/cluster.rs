//! Cluster overview: `status`, `node list` and `df`.
//!
//! JSON: `status` prints [`crate::status::ClusterStatus`]; `node list` prints the array of its
//! `nodes`; `df` prints `{capacity_bytes, used_bytes, available_bytes, replication, storable_bytes,
//! inodes}`. All sizes count every replica, except `storable_bytes`.

use std::time::Duration;

use clap::Args;
use dfs_proto::v1::{ClusterStatusResponse, MetaStatusResponse};
use futures::future::join_all;
use serde_json::json;
use tokio::time::timeout;

use super::meta::{MetaProbe, probe_all};
use crate::{
    connection::Connection,
    context::Context,
    error::CliError,
    exit::ExitStatus,
    format::format_duration_ms,
    format::{Align, Table, bytes, escape, percent},
    health::HealthLevel,
    status::{ClusterStatus, MetaNodeStatus, StorageNodeStatus},
};

/// How long `status` waits for a leader. An election takes less than 2 s, so a longer wait
/// indicates a problem that the user should see.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `status` waits for the metadata nodes to report on themselves.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);

/// `dfsctl status`.
#[derive(Args, Debug)]
pub struct StatusArgs {}

/// `dfsctl df`.
#[derive(Args, Debug)]
pub struct DfArgs {}

/// # Errors
/// Also fails if the health level is not `OK`, which sets the exit code.
pub(super) fn status(context: &Context) -> Result<(), CliError> {
    let (status, error) = context.with_client(async |dfs| match query_leader(dfs).await {
        Ok(wire) => Ok((complete_status(dfs, wire).await, None)),
        Err(error) if error.exit == ExitStatus::Unreachable => Ok((
            status_without_leader(dfs, &dfs.options().meta).await,
            Some(error),
        )),
        Err(error) => Err(error),
    })?;
    if context.out.json {
        context.out.print_json(&status)?;
    } else {
        context.out.lines(&status_lines(&status))?;
    }
    if let Some(error) = error {
        return Err(error);
    }
    match status.health.level {
        HealthLevel::Ok => Ok(()),
        HealthLevel::Warn => Err(CliError::health_warning("the cluster's health is WARN")),
        HealthLevel::Err => Err(CliError::unhealthy("the cluster's health is ERR")),
    }
}

/// Combines the leader's response with the responses of the reachable metadata nodes. The disk and
/// clock of a node that does not respond remain unknown.
pub(super) async fn complete_status(
    dfs: &Connection,
    wire: ClusterStatusResponse,
) -> ClusterStatus {
    let responses = member_statuses(dfs, &reachable_addresses(&wire)).await;
    ClusterStatus::with_member_status(wire, &responses)
}

/// The addresses of the metadata nodes that the leader can reach.
pub(crate) fn reachable_addresses(wire: &ClusterStatusResponse) -> Vec<String> {
    wire.members
        .iter()
        .filter(|member| member.reachable)
        .map(|member| member.address.clone())
        .collect()
}

/// Queries the metadata nodes concurrently, and returns the responses that arrive in time.
pub(crate) async fn member_statuses(
    dfs: &Connection,
    addresses: &[String],
) -> Vec<MetaStatusResponse> {
    let requests = addresses
        .iter()
        .map(|address| timeout(MEMBERS_TIMEOUT, dfs.admin().meta_status(address)));
    join_all(requests)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

/// The leader's status, or an error after [`LEADER_TIMEOUT`].
async fn query_leader(dfs: &Connection) -> Result<ClusterStatusResponse, CliError> {
    match timeout(LEADER_TIMEOUT, dfs.admin().cluster_status()).await {
        Ok(response) => Ok(response?),
        Err(_) => Err(CliError::unreachable(format!(
            "no metadata leader responded within {} s",
            LEADER_TIMEOUT.as_secs()
        ))),
    }
}

/// Queries each metadata node directly. Used when there is no leader.
async fn status_without_leader(dfs: &Connection, addresses: &[String]) -> ClusterStatus {
    let probes = probe_all(dfs, addresses).await;
    let responses: Vec<_> = probes
        .iter()
        .filter_map(|probe| probe.result.as_ref().ok().cloned())
        .collect();
    let member = |response: MetaProbe| {
        let address = response.address;
        let response = response.result.ok();
        let reachable = response.is_some();
        let response = response.unwrap_or_else(|| MetaStatusResponse {
            name: "?".into(),
            role: "unknown".into(),
            ..MetaStatusResponse::default()
        });
        // A former leader that has not yet noticed the loss of its quorum or the election of a
        // successor.
        let role = if response.role == "leader" {
            "isolated".into()
        } else {
            response.role.clone()
        };
        let mut member = MetaNodeStatus {
            reachable,
            role,
            raft_id: response.raft_id,
            matched_index: response.last_log_index,
            lag: 0,
            name: response.name.clone(),
            address,
            disk_free_bytes: None,
            disk_bytes: None,
        };
        member.record_disk_usage(&response);
        member
    };
    ClusterStatus::without_leader(probes.into_iter().map(member).collect(), &responses)
}

fn status_lines(status: &ClusterStatus) -> Vec<String> {
    let mut lines = status.summary();
    lines.push(String::new());
    let mut details_table = Table::bare(&[Align::Left, Align::Left]);
    status
        .details()
        .into_iter()
        .for_each(|(subject, description)| details_table.row(vec![subject.into(), description]));
    lines.extend(details_table.lines());
    lines.push(String::new());
    let mut members = Table::new(&[
        ("METADATA", Align::Left),
        ("ADDRESS", Align::Left),
        ("ROLE", Align::Left),
        ("REACHABLE", Align::Left),
        ("LAG", Align::Right),
    ]);
    for member in &status.meta.members {
        members.row(vec![
            escape(member.name.as_bytes()),
            escape(member.address.as_bytes()),
            member.role.clone(),
            if member.reachable { "yes" } else { "NO" }.into(),
            member.lag.to_string(),
        ]);
    }
    lines.extend(members.lines());
    if !status.nodes.is_empty() {
        lines.push(String::new());
        lines.extend(node_lines(&status.nodes));
    }
    lines
}

fn node_lines(nodes: &[StorageNodeStatus]) -> Vec<String> {
    let mut table = Table::new(&[
        ("STORAGE", Align::Left),
        ("ADDRESS", Align::Left),
        ("RACK", Align::Left),
        ("STATE", Align::Left),
        ("USED", Align::Right),
        ("CAPACITY", Align::Right),
        ("%", Align::Right),
        ("CHUNKS", Align::Right),
        ("LAST SEEN", Align::Right),
        ("IF IT FAILS", Align::Left),
    ]);
    for node in nodes {
        table.row(vec![
            escape(node.name.as_bytes()),
            escape(node.address.as_bytes()),
            escape(node.rack.as_bytes()),
            node.state_label(),
            bytes(node.used_bytes),
            bytes(node.capacity_bytes),
            percent(node.used_bytes, node.capacity_bytes).to_string(),
            node.chunk_count.to_string(),
            format_duration_ms(node.last_seen_ms),
            node.describe_failure_impact(),
        ]);
    }
    table.lines()
}

pub(super) fn nodes(context: &Context) -> Result<(), CliError> {
    let status = context
        .with_client(async |dfs| Ok(ClusterStatus::new(dfs.admin().cluster_status().await?)))?;
    if context.out.json {
        return context.out.print_json(&status.nodes);
    }
    let mut lines = node_lines(&status.nodes);
    // Omit the disk table if every node has a single working disk, because it would repeat the node
    // table.
    if status.nodes.iter().any(|node| {
        node.disks.len() > 1 || node.disks.iter().any(|disk| disk.failed || disk.read_only)
    }) {
        lines.push(String::new());
        lines.extend(disk_lines(&status.nodes));
    }
    context.out.lines(&lines)
}

fn disk_lines(nodes: &[StorageNodeStatus]) -> Vec<String> {
    let mut table = Table::new(&[
        ("STORAGE", Align::Left),
        ("DISK", Align::Left),
        ("USED", Align::Right),
        ("CAPACITY", Align::Right),
        ("%", Align::Right),
        ("CHUNKS", Align::Right),
        ("STATE", Align::Left),
    ]);
    for node in nodes {
        for disk in &node.disks {
            let reason = escape(disk.reason.as_bytes());
            table.row(vec![
                escape(node.name.as_bytes()),
                escape(disk.path.as_bytes()),
                bytes(disk.used_bytes),
                bytes(disk.capacity_bytes),
                percent(disk.used_bytes, disk.capacity_bytes).to_string(),
                disk.chunk_count.to_string(),
                if disk.failed {
                    format!("FAILED: {reason}")
                } else if disk.read_only {
                    "READ-ONLY".into()
                } else {
                    "ok".into()
                },
            ]);
        }
    }
    table.lines()
}

pub(super) fn df(context: &Context) -> Result<(), CliError> {
    let space = context.with_client(async |dfs| Ok(dfs.statfs().await?))?;
    let storable = space.available_bytes / u64::from(space.replication.max(1));
    if context.out.json {
        return context.out.print_json(&json!({
            "capacity_bytes": space.capacity_bytes,
            "used_bytes": space.used_bytes,
            "available_bytes": space.available_bytes,
            "replication": space.replication,
            "storable_bytes": storable,
            "inodes": space.inodes,
        }));
    }
    let mut table = Table::new(&[
        ("CAPACITY", Align::Right),
        ("USED", Align::Right),
        ("AVAILABLE", Align::Right),
        ("USE%", Align::Right),
        ("REPLICAS", Align::Right),
        ("STORABLE", Align::Right),
        ("INODES", Align::Right),
    ]);
    table.row(vec![
        bytes(space.capacity_bytes),
        bytes(space.used_bytes),
        bytes(space.available_bytes),
        format!("{} %", percent(space.used_bytes, space.capacity_bytes)),
        space.replication.to_string(),
        bytes(storable),
        space.inodes.to_string(),
    ]);
    context.out.lines(&table.lines())
}
