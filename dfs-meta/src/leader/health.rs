//! The definition of cluster health, as a pure function of the status data.
//!
//! Health describes the data, not the machines. A cluster is healthy when
//! - there is a leader and a majority of the metadata voters is reachable,
//! - every referenced chunk is fully replicated (new chunks that are still replicating are ignored,
//!   because there are always some during writes),
//! - every referenced chunk has a live replica on a responsive node (maintenance mode is no
//!   exception),
//! - enough storage nodes accept new chunks to form a write quorum,
//! - no node is still determining which replicas it lost with a failed disk,
//! - every suspect storage node is empty or in maintenance, and
//! - garbage collection has not been halted by a reference count underflow.
//!
//! The following are warnings and do not make the cluster unhealthy: a dead storage node whose
//! chunks are fully replicated elsewhere, an unreachable metadata node while a majority is
//! reachable, nodes that are drained, in maintenance or nearly full, and misplaced replicas.

#[cfg(test)]
mod tests;

use dfs_common::{
    text::{bytes, format_duration_ms, pluralize, pluralize_with_verb},
    units::format_utc,
};
use dfs_proto::v1::{
    AdminState, ClusterHealth, ClusterStatusResponse, HealthCheck, HealthCheckKind as Kind,
    HealthLevel, NodeState, NodeStatus, ScrubState,
};

/// A disk is nearly full above this utilization. The rest is needed for repairs after the loss of
/// another node.
const FULL_PERCENT: u64 = 90;

/// Evaluates `status`, ignoring its `health` field. Problems precede warnings.
pub(crate) fn evaluate(status: &ClusterStatusResponse) -> ClusterHealth {
    let mut checks = problems(status);
    checks.extend(warnings(status));
    let level = checks.iter().map(HealthCheck::level).max();
    ClusterHealth {
        level: level.unwrap_or(HealthLevel::Ok).into(),
        checks,
        next_step: next_step(status).to_owned(),
        writable_nodes: writable_node_count(status),
    }
}

/// Checks the file system of a metadata node's data directory. Every node does this for itself,
/// because the leader does not know the disks of its followers.
pub(crate) fn check_metadata_disk(
    name: &str,
    free_bytes: u64,
    size_bytes: u64,
) -> Option<HealthCheck> {
    let is_low =
        u128::from(free_bytes) * 100 < u128::from(size_bytes) * u128::from(100 - FULL_PERCENT);
    is_low.then(|| {
        warning(Kind::MetadataDiskNearlyFull, format!(
            "metadata node {name} has {} of {} free on its disk and will stop when the disk is full",
            bytes(free_bytes),
            bytes(size_bytes)
        ))
    })
}

fn problem(kind: Kind, message: String) -> HealthCheck {
    HealthCheck {
        kind: kind.into(),
        level: HealthLevel::Unhealthy.into(),
        message,
    }
}

fn warning(kind: Kind, message: String) -> HealthCheck {
    HealthCheck {
        kind: kind.into(),
        level: HealthLevel::Warning.into(),
        message,
    }
}

fn problems(status: &ClusterStatusResponse) -> Vec<HealthCheck> {
    let mut checks = Vec::new();
    let chunks = status.chunks.unwrap_or_default();
    let settings = status.detector.unwrap_or_default();

    let voters = status.members.iter().filter(|member| member.voter);
    let reachable = voters
        .clone()
        .filter(|member| member.reachable || member.leader);
    if status.leader.is_empty() {
        checks.push(problem(
            Kind::NoLeader,
            "there is no metadata leader".into(),
        ));
    } else if reachable.count() * 2 <= voters.count() {
        checks.push(problem(
            Kind::NoMetadataQuorum,
            "the metadata leader cannot reach a majority of the metadata nodes".into(),
        ));
    }

    if chunks.missing > 0 {
        checks.push(problem(
            Kind::ChunksMissing,
            format!(
                "{} missing (no live replica)",
                pluralize_with_verb(chunks.missing, "chunk")
            ),
        ));
    }
    if status.unreadable > 0 {
        checks.push(problem(
            Kind::ChunksUnreadable,
            format!(
                "{} unreadable (every live replica is on an unresponsive node)",
                pluralize_with_verb(status.unreadable, "chunk")
            ),
        ));
    }
    if chunks.endangered > 0 {
        checks.push(problem(
            Kind::ChunksEndangered,
            format!(
                "{} endangered (one live replica left)",
                pluralize_with_verb(chunks.endangered, "chunk")
            ),
        ));
    }
    let under_replicated = chunks.under_replicated.saturating_sub(status.replicating);
    if under_replicated > 0 {
        checks.push(problem(
            Kind::ChunksUnderReplicated,
            format!(
                "{} under-replicated (replication factor {})",
                pluralize_with_verb(under_replicated, "chunk"),
                settings.replication
            ),
        ));
    }

    for node in &status.nodes {
        if node.state() == NodeState::Suspect
            && node.chunk_count > 0
            && node.maintenance_until_ns == 0
        {
            let cause = if node.last_seen_ms < settings.suspect_ms {
                // The leader still receives its heartbeats.
                "it has just stopped, or other storage nodes cannot reach it".to_owned()
            } else {
                format_last_seen(node)
            };
            checks.push(problem(
                Kind::NodeSuspect,
                format!("{} is suspect{}: {cause}", node.name, format_since(node)),
            ));
        }
    }
    for node in &status.nodes {
        if is_serving(node) && node.rescan_pending {
            checks.push(problem(
                Kind::RescanPending,
                format!(
                    "{} has lost all or part of a disk and is being rescanned for missing replicas",
                    node.name
                ),
            ));
        }
    }

    let writable = writable_node_count(status);
    if writable < settings.write_quorum {
        checks.push(problem(
            Kind::NoWriteQuorum,
            format!(
                "writes fail: {} alive and in service, but the write quorum is {}",
                pluralize_with_verb(writable.into(), "storage node"),
                settings.write_quorum
            ),
        ));
    }
    if !status.out_of_space.is_empty() {
        checks.push(problem(
            Kind::OutOfSpace,
            format!("writes fail: {}", status.out_of_space),
        ));
    }
    if !status.gc_halted.is_empty() {
        checks.push(problem(
            Kind::GcHalted,
            format!("garbage collection is stopped: {}", status.gc_halted),
        ));
    }
    checks
}

fn warnings(status: &ClusterStatusResponse) -> Vec<HealthCheck> {
    let mut checks = Vec::new();
    let settings = status.detector.unwrap_or_default();

    for node in status.nodes.iter().filter(|node| is_serving(node)) {
        for disk in node.disks.iter().filter(|disk| disk.failed) {
            checks.push(warning(
                Kind::DiskFailed,
                format!(
                    "{}: disk {} has failed: {}",
                    node.name, disk.path, disk.reason
                ),
            ));
        }
        for disk in &node.disks {
            if disk
                .scrub
                .is_some_and(|scrub| scrub.state() == ScrubState::Paused)
            {
                checks.push(warning(
                    Kind::ScrubPaused,
                    format!(
                        "{}: scrubbing of {} is paused, so corrupt replicas are detected only when \
                     read; run `dfsctl scrub resume`",
                        node.name, disk.path
                    ),
                ));
            }
        }
    }
    for node in &status.nodes {
        if node.state() == NodeState::Dead {
            checks.push(warning(
                Kind::NodeDead,
                format!(
                    "{} is dead{}: {}",
                    node.name,
                    format_since(node),
                    format_last_seen(node)
                ),
            ));
        }
    }
    let full_nodes = nearly_full_nodes(status);
    if !full_nodes.is_empty() {
        checks.push(warning(Kind::StorageNearlyFull, format!(
            "storage is more than {FULL_PERCENT} % full on {}; add storage nodes or delete files",
            full_nodes.join(", ")
        )));
    }
    checks.extend(
        status
            .nodes
            .iter()
            .filter_map(|node| check_admin_state(status, node)),
    );
    if let Some(misplaced) = status.misplaced.filter(|misplaced| misplaced.chunks > 0) {
        checks.push(warning(
            Kind::ChunksMisplaced,
            format!(
                "the replicas of {} share a failure domain (as of {} UTC); run `dfsctl rebalance \
             start` to move them apart",
                pluralize(misplaced.chunks, "chunk"),
                format_utc(misplaced.at_ns)
            ),
        ));
    }

    let unreachable: Vec<&str> = status
        .members
        .iter()
        .filter(|member| !member.reachable && !member.leader)
        .map(|member| member.name.as_str())
        .collect();
    if !unreachable.is_empty() {
        checks.push(warning(
            Kind::MetadataNodeUnreachable,
            format!(
                "the metadata leader cannot reach {}",
                unreachable.join(", ")
            ),
        ));
    }
    let writable = writable_node_count(status);
    if (settings.write_quorum..settings.replication).contains(&writable) {
        checks.push(warning(
            Kind::TooFewNodes,
            format!(
                "only {} alive, so new chunks cannot have {} replicas",
                pluralize_with_verb(writable.into(), "storage node"),
                settings.replication
            ),
        ));
    }
    if let Some(restored) = status.restored {
        checks.push(warning(
            Kind::RestoreUnfinished,
            format!(
                "the metadata was restored to its state of {} UTC; garbage collection is suspended \
             and keeps {} until you run `dfsctl meta restore-finish`",
                format_utc(restored.as_of_ns),
                pluralize(restored.orphan_chunks, "orphan replica")
            ),
        ));
    }
    checks
}

fn check_admin_state(status: &ClusterStatusResponse, node: &NodeStatus) -> Option<HealthCheck> {
    let name = &node.name;
    match node.admin() {
        AdminState::Unspecified | AdminState::InService | AdminState::Decommissioned => None,
        // No progress is possible until the node returns.
        AdminState::Draining | AdminState::Drained if node.state() == NodeState::Dead => None,
        AdminState::Draining => Some(warning(Kind::NodeDraining, drain_progress(status, node))),
        AdminState::Drained => Some(warning(
            Kind::NodeDrained,
            format!(
                "{name} is drained; to remove it from the cluster, run `dfsctl node remove {name}`"
            ),
        )),
        AdminState::Maintenance => {
            let mut message = format!(
                "{name} is in maintenance until {} UTC",
                format_utc(node.maintenance_until_ns)
            );
            if node.state() == NodeState::Suspect {
                message += &format!(" and was {}", format_last_seen(node));
            }
            Some(warning(Kind::NodeInMaintenance, message))
        }
    }
}

fn drain_progress(status: &ClusterStatusResponse, node: &NodeStatus) -> String {
    let name = &node.name;
    let remaining = node.drain_remaining.unwrap_or_default();
    let repair = status.repair.unwrap_or_default();
    // A rate is never negative, and `as` saturates.
    let bytes_per_s = repair.bytes_per_s as u64;
    // Chunks on draining nodes are copied last, so the drain ends when the whole repair does.
    // Chunks of unlinked-open files are not part of the repair totals and have no estimate.
    let eta_ms = repair
        .eta_ms
        .filter(|_| remaining.chunks > 0 && repair.missing_replicas > 0);
    let eta_suffix = match eta_ms {
        Some(ms) => format!(", done in {}", format_duration_ms(ms)),
        None if remaining.chunks > 0 && status.repair_active == 0 && bytes_per_s == 0 => {
            format!("; no repair is running, and `dfsctl node drain {name} --dry-run` shows why")
        }
        None => String::new(),
    };
    format!(
        "{name} is being drained: {} ({}) left to move at {}/s{eta_suffix}",
        pluralize(remaining.chunks, "chunk"),
        bytes(remaining.bytes),
        bytes(bytes_per_s)
    )
}

/// Returns the advice for the most serious problem.
fn next_step(status: &ClusterStatusResponse) -> &'static str {
    let repair = status.repair.unwrap_or_default();
    let has_quorum =
        writable_node_count(status) >= status.detector.unwrap_or_default().write_quorum;
    let rejects_writes = !has_quorum || !status.out_of_space.is_empty();
    let has_emptier_node = status.nodes.iter().any(|node| {
        node.state() == NodeState::Alive && node.used_bytes < node.capacity_bytes / 5 * 4
    });
    if status.chunks.unwrap_or_default().missing > 0 {
        "bring the failed storage nodes or disks back online; `dfsctl fsck` lists the affected files"
    } else if status.unreadable > 0 {
        "bring the unresponsive storage nodes back online; see `dfsctl node list`"
    } else if !status.gc_halted.is_empty() {
        "this is a bug in dfs: report it and run `dfsctl fsck`; restoring a new metadata backup \
         recomputes the reference counts"
    } else if rejects_writes && has_quorum && has_emptier_node {
        "run `dfsctl rebalance start` to move chunks off the full storage nodes"
    } else if rejects_writes {
        "restart or add storage nodes, or delete files; see `dfsctl node list` and `dfsctl df`"
    } else if repair.out_of_space {
        "add storage nodes or delete files: no node has space for some of the missing replicas"
    } else if repair.missing_replicas > 0 && status.repair_active == 0 {
        "no repair is running; `dfsctl repair queue` shows why"
    } else {
        "run `dfsctl wait healthy` to wait for the repair"
    }
}

/// Returns the number of storage nodes that accept new chunks.
fn writable_node_count(status: &ClusterStatusResponse) -> u32 {
    let nodes = status.nodes.iter().filter(|node| {
        // The list of disks is empty until the first heartbeat.
        let has_disk = node.disks.is_empty() || node.disks.iter().any(|disk| !disk.failed);
        node.state() == NodeState::Alive && has_disk
    });
    u32::try_from(nodes.count()).unwrap_or(u32::MAX)
}

/// Returns the names of the nodes in service that are nearly full. Trash and garbage are freed on
/// demand, so their cluster-wide share of the used space is discounted.
fn nearly_full_nodes(status: &ClusterStatusResponse) -> Vec<&str> {
    let used_bytes: u128 = status
        .nodes
        .iter()
        .map(|node| u128::from(node.used_bytes))
        .sum();
    let reclaimable_bytes: u128 = status
        .reclaimable
        .iter()
        .flat_map(|space| [space.trash, space.garbage])
        .flatten()
        .map(|usage| u128::from(usage.replica_bytes))
        .sum();
    let reclaimable_per_mille = (reclaimable_bytes * 1000)
        .checked_div(used_bytes)
        .unwrap_or(0)
        .min(1000);
    status
        .nodes
        .iter()
        .filter(|node| {
            let retained_bytes =
                u128::from(node.used_bytes) * (1000 - reclaimable_per_mille) / 1000;
            retained_bytes * 100 > u128::from(node.capacity_bytes) * u128::from(FULL_PERCENT)
                && is_serving(node)
                && matches!(
                    node.admin(),
                    AdminState::Unspecified | AdminState::InService
                )
        })
        .map(|node| node.name.as_str())
        .collect()
}

/// Returns whether the replicas on `node` count as live.
fn is_serving(node: &NodeStatus) -> bool {
    match node.state() {
        NodeState::Alive | NodeState::Suspect | NodeState::Draining | NodeState::Maintenance => {
            true
        }
        NodeState::Unspecified | NodeState::Dead | NodeState::Decommissioned => false,
    }
}

fn format_last_seen(node: &NodeStatus) -> String {
    format!("last seen {} ago", format_duration_ms(node.last_seen_ms))
}

/// Returns ` since TIME UTC` for the node's state, or an empty string if the time is unknown.
fn format_since(node: &NodeStatus) -> String {
    match node.since_ns {
        0 => String::new(),
        since_ns => format!(" since {} UTC", format_utc(since_ns)),
    }
}
