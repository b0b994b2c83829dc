//! Texts for facts, and how facts are combined.

use dfs_common::{NodeId, node::NodeState, units::format_utc};

use super::{super::state::State, Fact, Severity};

/// Formats a number of bytes.
fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1023.95 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 {
        format!("{bytes} B")
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

fn counted(count: u64, noun: &str) -> String {
    match (count, noun.strip_suffix("copy")) {
        (1, _) => format!("1 {noun}"),
        (n, Some(which)) => format!("{n} {which}copies"),
        (n, None) => format!("{n} {noun}s"),
    }
}

/// Formats the time between two readings of the leader's clock.
fn span(from_ns: i64, to_ns: i64) -> String {
    format!("{:.1} s", to_ns.saturating_sub(from_ns).max(0) as f64 / 1e9)
}

/// How many chunks have one live copy or none; empty if none do.
fn danger(endangered: u64, missing: u64) -> String {
    let figures = [
        (missing, "without a live copy"),
        (endangered, "with one live copy left"),
    ];
    let told = figures.into_iter().filter(|(chunks, _)| *chunks > 0);
    told.map(|(chunks, what)| format!(", {} {what}", counted(chunks, "chunk")))
        .collect()
}

impl Fact {
    /// Severity of the fact.
    #[must_use]
    pub fn severity(&self) -> Severity {
        match self {
            Self::NodeState { to, missing, .. } => match to {
                NodeState::Dead if *missing > 0 => Severity::Error,
                NodeState::Dead | NodeState::Suspect => Severity::Warning,
                NodeState::Alive
                | NodeState::Draining
                | NodeState::Maintenance
                | NodeState::Decommissioned => Severity::Info,
            },
            Self::CopiesCounted {
                endangered,
                missing,
            } => match (*endangered, *missing) {
                (0, 0) => Severity::Info,
                (_, 0) => Severity::Warning,
                (_, _) => Severity::Error,
            },
            Self::CopyCorrupt { last, .. } => {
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
            Self::ScrubPass { bad, .. } => {
                if *bad > 0 {
                    Severity::Warning
                } else {
                    Severity::Info
                }
            }
            Self::DiskFailed { .. } => Severity::Error,
            Self::NodeWiped { .. }
            | Self::NodeFlapping { .. }
            | Self::CopyQuarantined { .. }
            | Self::CopiesLost { .. }
            | Self::RepairFailed { .. }
            | Self::TrashFreedEarly { .. }
            | Self::SpaceLow { .. }
            | Self::EventsDropped { .. } => Severity::Warning,
            Self::ClusterMade { .. }
            | Self::NodeRegistered { .. }
            | Self::DiskReturned { .. }
            | Self::CopiesEvicted { .. }
            | Self::CopiesTrimmed { .. }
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
            | Self::BackupMade { .. }
            | Self::BackupRestored { .. }
            | Self::SpaceRecovered { .. } => Severity::Info,
        }
    }

    /// The fact as text, with the names that nodes have in `state`.
    #[must_use]
    pub fn text(&self, state: &State) -> String {
        let name = |node: &NodeId| {
            state
                .node(*node)
                .map_or_else(|| format!("storage node {node}"), |node| node.name.clone())
        };
        let copies = |n: &u64| counted(*n, "copy");
        let chunks = |n: &u64| counted(*n, "chunk");
        match self {
            Self::ClusterMade {
                replication,
                write_quorum,
                chunk_size,
            } => format!(
                "cluster created with replication {replication}, write quorum {write_quorum} and a chunk size of {}",
                size(u64::from(*chunk_size))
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
                copies: held,
                endangered,
                missing,
            } => {
                let recorded = format!(
                    "{} is {to} (was {from}); {} recorded on it",
                    name(node),
                    copies(held)
                );
                recorded + &danger(*endangered, *missing)
            }
            Self::CopiesCounted {
                endangered: 0,
                missing: 0,
            } => "all copies are counted: no chunk is endangered or missing".to_owned(),
            Self::CopiesCounted {
                endangered,
                missing,
            } => {
                format!("all copies are counted{}", danger(*endangered, *missing))
            }
            Self::NodeWiped { node, copies: lost } => {
                format!(
                    "{} came back with an empty data directory; {} lost",
                    name(node),
                    copies(lost)
                )
            }
            Self::DiskFailed {
                node,
                disk,
                reason,
                copies: lost,
            } => {
                format!(
                    "disk {disk} of {} failed: {reason}; {} recorded on it",
                    name(node),
                    copies(lost)
                )
            }
            Self::DiskReturned { node, disk } => {
                format!("disk {disk} of {} is in service", name(node))
            }
            Self::NodeFlapping { node, times } => {
                format!("{} came and went {times} times recently", name(node))
            }
            Self::CopyCorrupt {
                chunk,
                node,
                reason,
                last,
            } => {
                let what = if *last {
                    "kept, as no other live copy is known"
                } else {
                    "it will be replaced"
                };
                let node = name(node);
                // Nodes start their error messages with their own name.
                let reason = reason.strip_prefix(&format!("{node}: ")).unwrap_or(reason);
                format!("bad copy of chunk {chunk} on {node}: {reason}; {what}")
            }
            Self::CopyQuarantined { chunk, node, disk } => {
                let place = if disk.is_empty() {
                    name(node)
                } else {
                    format!("{} ({disk})", name(node))
                };
                format!("bad copy of chunk {chunk} moved to quarantine on {place}")
            }
            Self::CopiesLost {
                node,
                copies: lost,
                reason,
            } => {
                format!(
                    "{} no longer has {} recorded on it: {reason}",
                    name(node),
                    copies(lost)
                )
            }
            Self::CopiesEvicted {
                node,
                copies: gone,
                reason,
            } => {
                format!("deleting {} on {}: {reason}", copies(gone), name(node))
            }
            Self::CopiesTrimmed {
                node,
                copies: gone,
                bytes,
            } => {
                format!(
                    "deleting {} ({}) on {}",
                    counted(*gone, "surplus copy"),
                    size(*bytes),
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
                    "one live copy".to_owned()
                } else {
                    format!("{live} live copies")
                };
                let done = chunks(done);
                let bytes = size(*bytes);
                let span = span(*from_ns, *to_ns);
                format!("copied {done} that had {danger} ({bytes} in {span})")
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
                    more => format!(
                        "; {} like it, also of other chunks",
                        counted(more, "more failure")
                    ),
                };
                format!(
                    "copying chunk {chunk} from {} to {} failed: {reason}{more}",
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
                    "repair finished: {} copied ({}) in {}",
                    chunks(done),
                    size(*bytes),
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
                    "{} is being drained: {} ({}) to copy elsewhere",
                    name(node),
                    chunks(left),
                    size(*bytes)
                )
            }
            Self::DrainCancelled { node, chunks: left } => {
                format!(
                    "{} is in service again; {} not yet copied elsewhere",
                    name(node),
                    chunks(left)
                )
            }
            Self::DrainDone {
                node,
                chunks: moved,
                bytes,
            } => {
                let all = format!("{}, {}", chunks(moved), size(*bytes));
                format!(
                    "{} is drained: every chunk on it has enough copies elsewhere ({all})",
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
                    size(*bytes),
                    span(*from_ns, *to_ns)
                )
            }
            Self::RebalanceStarted {} => {
                "rebalance started: filling the nodes evenly and spreading copies".to_owned()
            }
            Self::RebalanceStopped {
                chunks: moved,
                bytes,
                reason,
            } => {
                format!(
                    "rebalance stopped after moving {} ({}): {reason}",
                    chunks(moved),
                    size(*bytes)
                )
            }
            Self::RebalanceDone {
                chunks: moved,
                bytes,
            } => {
                format!(
                    "rebalance finished: {} moved ({}), nodes are even, copies spread",
                    chunks(moved),
                    size(*bytes)
                )
            }
            Self::ScrubPass {
                node,
                disk,
                chunks: seen,
                bytes,
                bad,
                took_s,
            } => {
                let place = if disk.is_empty() {
                    name(node)
                } else {
                    format!("{} ({disk})", name(node))
                };
                format!(
                    "scrub of {place}: {} ({}) verified in {took_s} s, {bad} bad",
                    chunks(seen),
                    size(*bytes)
                )
            }
            Self::TrashEmptied { versions, bytes } => {
                format!(
                    "deleted {} ({}) from the trash",
                    counted(*versions, "version"),
                    size(*bytes)
                )
            }
            Self::TrashRestored { name, bytes } => {
                format!("{name} was restored from the trash ({})", size(*bytes))
            }
            Self::TrashFreedEarly {
                versions,
                bytes,
                reason,
            } => {
                let freed = counted(*versions, "version");
                format!(
                    "deleted {freed} ({}) from the trash early: {reason}",
                    size(*bytes)
                )
            }
            Self::LeaderChanged {
                raft_id,
                name,
                term,
            } => format!("{name} ({raft_id}) became leader in term {term}"),
            Self::MemberAdded {
                raft_id,
                name,
                address,
            } => {
                format!("metadata node {name} ({raft_id}) at {address} was added")
            }
            Self::MemberRemoved {
                raft_id,
                name,
                address,
            } => {
                format!("metadata node {name} ({raft_id}) at {address} was removed")
            }
            Self::BackupMade { index, bytes } => {
                format!(
                    "metadata backed up as of log entry {index} ({})",
                    size(*bytes)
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
                    size(*used_bytes),
                    size(*capacity_bytes)
                )
            }
            Self::SpaceRecovered {
                node,
                used_bytes,
                capacity_bytes,
            } => {
                format!(
                    "{} has room again: {} of {} used",
                    name(node),
                    size(*used_bytes),
                    size(*capacity_bytes)
                )
            }
            Self::EventsDropped { events } => {
                format!(
                    "{} dropped: the log could not record them fast enough",
                    counted(*events, "more event")
                )
            }
        }
    }

    /// Merges a later fact into this one if both are of the same kind and about the same thing.
    ///
    /// # Errors
    /// Returns the later fact if it cannot be merged.
    pub fn absorb(&mut self, later: Self) -> Result<(), Self> {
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
                *chunks = *chunks + more;
                *bytes = *bytes + more_bytes;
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
                *chunks = *chunks + more;
                *bytes = *bytes + more_bytes;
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
                // On a full cluster, all nodes fail for all others. The kind of the error comes first in the reason.
            ) if reason.split(':').next() == why.split(':').next() => {
                *failures += more;
                Ok(())
            }
            (
                Self::CopiesLost {
                    node,
                    copies,
                    reason,
                },
                Self::CopiesLost {
                    node: same,
                    copies: more,
                    reason: why,
                },
            )
            | (
                Self::CopiesEvicted {
                    node,
                    copies,
                    reason,
                },
                Self::CopiesEvicted {
                    node: same,
                    copies: more,
                    reason: why,
                },
            ) if (*node, &*reason) == (same, &why) => {
                *copies += more;
                Ok(())
            }
            (
                Self::CopiesTrimmed {
                    node,
                    copies,
                    bytes,
                },
                Self::CopiesTrimmed {
                    node: same,
                    copies: more,
                    bytes: more_bytes,
                },
            ) if *node == same => {
                *copies = *copies + more;
                *bytes = *bytes + more_bytes;
                Ok(())
            }
            (
                Self::TrashEmptied { versions, bytes },
                Self::TrashEmptied {
                    versions: more,
                    bytes: more_bytes,
                },
            ) => {
                *versions = *versions + more;
                *bytes = *bytes + more_bytes;
                Ok(())
            }
            (
                Self::TrashFreedEarly {
                    versions,
                    bytes,
                    reason,
                },
                Self::TrashFreedEarly {
                    versions: more,
                    bytes: more_bytes,
                    reason: why,
                },
            ) if *reason == why => {
                *versions = *versions + more;
                *bytes = *bytes + more_bytes;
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
    fn progress_of_one_danger_adds_up_and_of_two_does_not() {
        let done = |live, to_ns| Fact::RepairProgress {
            live,
            chunks: 1,
            bytes: 10,
            from_ns: 5,
            to_ns,
        };
        let mut fact = done(1, 6);
        assert_eq!(fact.absorb(done(1, 9)), Ok(()));
        assert_eq!(
            fact,
            Fact::RepairProgress {
                live: 1,
                chunks: 2,
                bytes: 20,
                from_ns: 5,
                to_ns: 9
            }
        );
        assert_eq!(fact.absorb(done(2, 10)), Err(done(2, 10)));
    }

    #[test]
    fn words_name_nodes_and_count() {
        let state = State::default();
        let text = Fact::CopiesTrimmed {
            node: NodeId(3),
            copies: 1,
            bytes: 4 << 20,
        }
        .text(&state);
        assert_eq!(text, "deleting 1 surplus copy (4.0 MiB) on storage node 3");
    }
}
