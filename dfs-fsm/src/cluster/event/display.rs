//! Severity, text and merging of events.

use dfs_common::{
    NodeId,
    node::NodeState,
    text::{self, pluralize},
    units::format_utc,
};

use super::{EventKind, Severity};
use crate::state::MetaState;

/// Formats the time between two readings of the leader's clock.
fn span(from_ns: i64, to_ns: i64) -> String {
    format!("{:.1} s", to_ns.saturating_sub(from_ns).max(0) as f64 / 1e9)
}

/// How many chunks have one live replica or none; empty if none do.
fn danger(endangered: u64, missing: u64) -> String {
    let counts = [
        (missing, "without a live replica"),
        (endangered, "with one live replica"),
    ];
    let present = counts.into_iter().filter(|(chunks, _)| *chunks > 0);
    present
        .map(|(chunks, what)| format!(", {} {what}", pluralize(chunks, "chunk")))
        .collect()
}

impl EventKind {
    /// Severity of the fact.
    #[must_use]
    pub fn severity(&self) -> Severity {
        match self {
            Self::NodeState { to, .. } => match to {
                NodeState::Dead | NodeState::Suspect => Severity::Warning,
                NodeState::Alive
                | NodeState::Draining
                | NodeState::Maintenance
                | NodeState::Decommissioned => Severity::Info,
            },
            Self::RedundancyRecomputed {
                endangered,
                missing,
            } => match (*endangered, *missing) {
                (0, 0) => Severity::Info,
                (_, 0) => Severity::Warning,
                (_, _) => Severity::Error,
            },
            Self::ReplicaCorrupt { last, .. } => {
                if *last {
                    Severity::Error
                } else {
                    Severity::Warning
                }
            }
            Self::NodeRemoved { lost, .. } => {
                if *lost > 0 {
                    Severity::Error
                } else {
                    Severity::Info
                }
            }
            Self::ScrubPass { corrupt: bad, .. } => {
                if *bad > 0 {
                    Severity::Warning
                } else {
                    Severity::Info
                }
            }
            Self::DiskFailed { .. } | Self::DiskReadOnly { .. } | Self::GcHalted { .. } => {
                Severity::Error
            }
            Self::NodeWiped { .. }
            | Self::NodeFlapping { .. }
            | Self::ReplicaQuarantined { .. }
            | Self::ReplicasLost { .. }
            | Self::RepairFailed { .. }
            | Self::TrashEvicted { .. }
            | Self::SpaceLow { .. }
            | Self::EventsDropped { .. } => Severity::Warning,
            Self::ClusterCreated { .. }
            | Self::NodeRegistered { .. }
            | Self::DiskReturned { .. }
            | Self::ReplicasEvicted { .. }
            | Self::ReplicasTrimmed { .. }
            | Self::RepairProgress { .. }
            | Self::RepairDone { .. }
            | Self::SettingChanged { .. }
            | Self::DrainStarted { .. }
            | Self::DrainCancelled { .. }
            | Self::DrainDone { .. }
            | Self::MaintenanceStarted { .. }
            | Self::MaintenanceEnded { .. }
            | Self::RebalanceProgress { .. }
            | Self::RebalanceDone { .. }
            | Self::RebalanceStarted {}
            | Self::RebalanceStopped { .. }
            | Self::TrashEmptied { .. }
            | Self::TrashRestored { .. }
            | Self::LeaderChanged { .. }
            | Self::MemberAdded { .. }
            | Self::MemberRemoved { .. }
            | Self::BackupCreated { .. }
            | Self::BackupRestored { .. }
            | Self::Audit { .. }
            | Self::SnapshotCreated { .. }
            | Self::SnapshotDeleted { .. }
            | Self::SpaceRecovered { .. } => Severity::Info,
        }
    }

    /// The fact as text, with the names that nodes have in `state`.
    #[must_use]
    pub fn text(&self, state: &MetaState) -> String {
        let name = |node: &NodeId| {
            state.node(*node).map_or_else(
                || "a removed storage node".to_owned(),
                |node| node.name.clone(),
            )
        };
        let copies = |n: &u64| pluralize(*n, "replica");
        let chunks = |n: &u64| pluralize(*n, "chunk");
        match self {
            Self::ClusterCreated {
                replication,
                write_quorum,
                chunk_size,
            } => format!(
                "cluster created with replication {replication}, write quorum {write_quorum} and a chunk size of {}",
                text::bytes(u64::from(*chunk_size))
            ),
            Self::NodeRegistered {
                node,
                address,
                created,
            } => {
                let what = if *created { "joined" } else { "restarted" };
                format!("{} {what} at {address}", name(node))
            }
            Self::NodeState {
                node,
                from,
                to,
                replicas,
            } => format!(
                "{} is {to} (was {from}); it has {}",
                name(node),
                copies(replicas)
            ),
            Self::RedundancyRecomputed {
                endangered: 0,
                missing: 0,
            } => "redundancy recomputed: no chunk is endangered or missing".to_owned(),
            Self::RedundancyRecomputed {
                endangered,
                missing,
            } => {
                format!("redundancy recomputed{}", danger(*endangered, *missing))
            }
            Self::NodeWiped {
                node,
                replicas: lost,
            } => {
                format!(
                    "{} rejoined with an empty data directory; {} lost",
                    name(node),
                    copies(lost)
                )
            }
            Self::DiskFailed {
                node,
                disk,
                reason,
                replicas: lost,
            } => {
                format!(
                    "volume {disk} of {} failed: {reason}; it had {}",
                    name(node),
                    copies(lost)
                )
            }
            Self::Audit { caller, action } => format!("{caller}: {action}"),
            Self::SnapshotCreated { path, name } => format!("snapshot {name} of {path} created"),
            Self::SnapshotDeleted { path, name } => format!("snapshot {name} of {path} deleted"),
            Self::DiskReadOnly { node, disk } => {
                format!("volume {disk} of {} is read-only", name(node))
            }
            Self::DiskReturned { node, disk } => {
                format!("volume {disk} of {} is in service", name(node))
            }
            Self::NodeFlapping { node, times } => {
                format!(
                    "{} is flapping: it failed and returned {times} times recently",
                    name(node)
                )
            }
            Self::ReplicaCorrupt {
                chunk,
                node,
                reason,
                last,
            } => {
                let what = if *last {
                    "it is kept because no other live replica is known"
                } else {
                    "it will be replaced"
                };
                let node = name(node);
                // Nodes start their error messages with their own name.
                let reason = reason.strip_prefix(&format!("{node}: ")).unwrap_or(reason);
                format!("corrupt replica of chunk {chunk} on {node}: {reason}; {what}")
            }
            Self::ReplicaQuarantined { chunk, node, disk } => {
                let place = if disk.is_empty() {
                    name(node)
                } else {
                    format!("{} ({disk})", name(node))
                };
                format!("corrupt replica of chunk {chunk} quarantined on {place}")
            }
            Self::ReplicasLost {
                node,
                replicas: lost,
                reason,
            } => {
                format!("{} lost {}: {reason}", name(node), copies(lost))
            }
            Self::ReplicasEvicted {
                node,
                replicas: gone,
                reason,
            } => {
                format!("deleting {} on {}: {reason}", copies(gone), name(node))
            }
            Self::ReplicasTrimmed {
                node,
                replicas: gone,
                bytes,
            } => {
                format!(
                    "deleting {} ({}) on {}",
                    pluralize(*gone, "excess replica"),
                    text::bytes(*bytes),
                    name(node)
                )
            }
            Self::RepairProgress {
                live,
                chunks: done,
                bytes,
                from_ns,
                to_ns,
            } => {
                let danger = if *live == 1 {
                    "one live replica".to_owned()
                } else {
                    format!("{live} live replicas")
                };
                let done = chunks(done);
                let bytes = text::bytes(*bytes);
                let span = span(*from_ns, *to_ns);
                format!("repaired {done} that had {danger} ({bytes} in {span})")
            }
            Self::RepairFailed {
                chunk,
                source,
                target,
                reason,
                failures,
            } => {
                let more = match failures.saturating_sub(1) {
                    0 => String::new(),
                    more => format!(" (and {})", pluralize(more, "similar failure")),
                };
                format!(
                    "cannot replicate chunk {chunk} from {} to {}: {reason}{more}",
                    name(source),
                    name(target)
                )
            }
            Self::RepairDone {
                chunks: done,
                bytes,
                from_ns,
                to_ns,
            } => {
                format!(
                    "repair finished: {} repaired ({}) in {}",
                    chunks(done),
                    text::bytes(*bytes),
                    span(*from_ns, *to_ns)
                )
            }
            Self::SettingChanged { name, from, to } => {
                format!("{name} changed from {from} to {to}")
            }
            Self::DrainStarted {
                node,
                chunks: left,
                bytes,
            } => {
                format!(
                    "{} is draining: {} ({}) to move",
                    name(node),
                    chunks(left),
                    text::bytes(*bytes)
                )
            }
            Self::DrainCancelled { node } => format!("{} is back in service", name(node)),
            Self::DrainDone {
                node,
                chunks: moved,
                bytes,
            } => {
                let all = format!("{}, {}", chunks(moved), text::bytes(*bytes));
                format!(
                    "{} is drained: all its chunks are fully replicated elsewhere ({all})",
                    name(node)
                )
            }
            Self::MaintenanceStarted { node, until_ns } => {
                format!(
                    "{} is in maintenance until {} UTC",
                    name(node),
                    format_utc(*until_ns)
                )
            }
            Self::MaintenanceEnded { node, reason } => {
                format!("maintenance of {} ended: {reason}", name(node))
            }
            Self::NodeRemoved {
                node,
                endangered,
                lost,
            } => {
                format!(
                    "{} was removed; {} lost, {endangered} endangered",
                    name(node),
                    chunks(lost)
                )
            }
            Self::RebalanceProgress {
                chunks: moved,
                bytes,
                from_ns,
                to_ns,
            } => {
                format!(
                    "{} moved to other nodes ({} in {})",
                    chunks(moved),
                    text::bytes(*bytes),
                    span(*from_ns, *to_ns)
                )
            }
            Self::RebalanceStarted {} => "rebalance started".to_owned(),
            Self::RebalanceStopped {
                chunks: moved,
                bytes,
                reason,
            } => {
                format!(
                    "rebalance stopped after moving {} ({}): {reason}",
                    chunks(moved),
                    text::bytes(*bytes)
                )
            }
            Self::RebalanceDone {
                chunks: moved,
                bytes,
            } => {
                format!(
                    "rebalance finished: {} moved ({})",
                    chunks(moved),
                    text::bytes(*bytes)
                )
            }
            Self::ScrubPass {
                node,
                disk,
                chunks: seen,
                bytes,
                corrupt: bad,
                took_s,
            } => {
                let place = if disk.is_empty() {
                    name(node)
                } else {
                    format!("{} ({disk})", name(node))
                };
                format!(
                    "scrub of {place}: {} ({}) verified in {took_s} s, {bad} corrupt",
                    chunks(seen),
                    text::bytes(*bytes)
                )
            }
            Self::TrashEmptied { files, bytes } => {
                format!(
                    "deleted {} ({}) from the trash",
                    pluralize(*files, "file"),
                    text::bytes(*bytes)
                )
            }
            Self::TrashRestored { name, bytes } => {
                format!(
                    "{name} was restored from the trash ({})",
                    text::bytes(*bytes)
                )
            }
            Self::TrashEvicted {
                files,
                bytes,
                reason,
            } => {
                let freed = pluralize(*files, "file");
                format!(
                    "evicted {freed} ({}) from the trash early: {reason}",
                    text::bytes(*bytes)
                )
            }
            Self::LeaderChanged { name, term, .. } => {
                format!("{name} became leader in term {term}")
            }
            Self::MemberAdded { name, address, .. } => {
                format!("metadata node {name} at {address} was added")
            }
            Self::MemberRemoved { name, address, .. } => {
                format!("metadata node {name} at {address} was removed")
            }
            Self::BackupCreated { index, bytes } => {
                format!(
                    "metadata backed up as of log entry {index} ({})",
                    text::bytes(*bytes)
                )
            }
            Self::BackupRestored { index, .. } => {
                format!("cluster restored from a metadata backup as of log entry {index}")
            }
            Self::SpaceLow {
                node,
                used_bytes,
                capacity_bytes,
            } => {
                format!(
                    "{} is nearly full: {} of {} used",
                    name(node),
                    text::bytes(*used_bytes),
                    text::bytes(*capacity_bytes)
                )
            }
            Self::SpaceRecovered {
                node,
                used_bytes,
                capacity_bytes,
            } => {
                format!(
                    "{} is no longer nearly full: {} of {} used",
                    name(node),
                    text::bytes(*used_bytes),
                    text::bytes(*capacity_bytes)
                )
            }
            Self::GcHalted { reason } => format!("garbage collection is stopped: {reason}"),
            Self::EventsDropped { events } => {
                format!(
                    "{} dropped because the event rate was too high",
                    pluralize(*events, "more event")
                )
            }
        }
    }

    /// Merges a later fact into this one if both are of the same kind and about the same thing.
    ///
    /// # Errors
    /// Returns the later fact if it cannot be merged.
    pub fn merge(&mut self, later: Self) -> Result<(), Self> {
        match (self, later) {
            (
                Self::RepairProgress {
                    live,
                    chunks,
                    bytes,
                    to_ns,
                    ..
                },
                Self::RepairProgress {
                    live: same,
                    chunks: more,
                    bytes: more_bytes,
                    to_ns: end,
                    ..
                },
            ) if *live == same => {
                *chunks += more;
                *bytes += more_bytes;
                *to_ns = end;
                Ok(())
            }
            (
                Self::RebalanceProgress {
                    chunks,
                    bytes,
                    to_ns,
                    ..
                },
                Self::RebalanceProgress {
                    chunks: more,
                    bytes: more_bytes,
                    to_ns: end,
                    ..
                },
            ) => {
                *chunks += more;
                *bytes += more_bytes;
                *to_ns = end;
                Ok(())
            }
            (
                Self::RepairFailed {
                    reason, failures, ..
                },
                Self::RepairFailed {
                    reason: why,
                    failures: more,
                    ..
                },
                // On a full cluster, all nodes fail for all others. The kind of the error comes
                // first in the reason.
            ) if reason.split(':').next() == why.split(':').next() => {
                *failures += more;
                Ok(())
            }
            (
                Self::ReplicasLost {
                    node,
                    replicas: copies,
                    reason,
                },
                Self::ReplicasLost {
                    node: same,
                    replicas: more,
                    reason: why,
                },
            )
            | (
                Self::ReplicasEvicted {
                    node,
                    replicas: copies,
                    reason,
                },
                Self::ReplicasEvicted {
                    node: same,
                    replicas: more,
                    reason: why,
                },
            ) if (*node, &*reason) == (same, &why) => {
                *copies += more;
                Ok(())
            }
            (
                Self::ReplicasTrimmed {
                    node,
                    replicas: copies,
                    bytes,
                },
                Self::ReplicasTrimmed {
                    node: same,
                    replicas: more,
                    bytes: more_bytes,
                },
            ) if *node == same => {
                *copies += more;
                *bytes += more_bytes;
                Ok(())
            }
            (
                Self::TrashEmptied { files, bytes },
                Self::TrashEmptied {
                    files: more,
                    bytes: more_bytes,
                },
            ) => {
                *files += more;
                *bytes += more_bytes;
                Ok(())
            }
            (
                Self::TrashEvicted {
                    files,
                    bytes,
                    reason,
                },
                Self::TrashEvicted {
                    files: more,
                    bytes: more_bytes,
                    reason: why,
                },
            ) if *reason == why => {
                *files += more;
                *bytes += more_bytes;
                Ok(())
            }
            (_, later) => Err(later),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_progress_merges_only_for_equal_live_count() {
        let done = |live, to_ns| EventKind::RepairProgress {
            live,
            chunks: 1,
            bytes: 10,
            from_ns: 5,
            to_ns,
        };
        let mut kind = done(1, 6);
        assert_eq!(kind.merge(done(1, 9)), Ok(()));
        assert_eq!(
            kind,
            EventKind::RepairProgress {
                live: 1,
                chunks: 2,
                bytes: 20,
                from_ns: 5,
                to_ns: 9
            }
        );
        assert_eq!(kind.merge(done(2, 10)), Err(done(2, 10)));
    }

    #[test]
    fn text_names_node_and_count() {
        let state = MetaState::default();
        let text = EventKind::ReplicasTrimmed {
            node: NodeId(3),
            replicas: 1,
            bytes: 4 << 20,
        }
        .text(&state);
        assert_eq!(
            text,
            "deleting 1 excess replica (4.0 MiB) on a removed storage node"
        );
    }
}
