//! The text of events.

use dfs_types::{
    NodeId,
    text::{self, pluralize},
    units::format_utc,
};

use super::{event::EventKind, event_field::NodeNameLookup};

/// Describes an event in one sentence.
pub(crate) fn describe(kind: &EventKind, names: NodeNameLookup<'_>) -> String {
    let name = |node: &NodeId| names(*node).unwrap_or_else(|| "a removed storage node".to_owned());
    let place = |node: &NodeId, disk: &str| match disk {
        "" => name(node),
        disk => format!("{} ({disk})", name(node)),
    };
    match kind {
        EventKind::ClusterCreated {
            replication,
            write_quorum,
            chunk_size,
        } => format!(
            "cluster created with replication {replication}, write quorum {write_quorum} and a \
             chunk size of {}",
            text::bytes(u64::from(*chunk_size))
        ),
        EventKind::NodeRegistered {
            node,
            address,
            created,
        } => {
            let what = if *created { "joined" } else { "restarted" };
            format!("{} {what} at {address}", name(node))
        }
        EventKind::NodeState {
            node,
            from,
            to,
            replicas,
        } => {
            let replicas = pluralize(*replicas, "replica");
            format!("{} is {to} (was {from}); it has {replicas}", name(node))
        }
        EventKind::RedundancyRecomputed {
            endangered,
            missing,
        } => format!("redundancy recomputed{}", danger(*endangered, *missing)),
        EventKind::DiskFailed {
            node,
            disk,
            reason,
            replicas,
        } => format!(
            "volume {disk} of {} failed: {reason}; it had {}",
            name(node),
            pluralize(*replicas, "replica")
        ),
        EventKind::Audit { caller, action } => format!("{caller}: {action}"),
        EventKind::SnapshotCreated { path, name } => format!("snapshot {name} of {path} created"),
        EventKind::SnapshotDeleted { path, name } => format!("snapshot {name} of {path} deleted"),
        EventKind::DiskReadOnly { node, disk } => {
            format!("volume {disk} of {} is read-only", name(node))
        }
        EventKind::DiskReturned { node, disk } => {
            format!("volume {disk} of {} is in service", name(node))
        }
        EventKind::NodeFlapping { node, times } => format!(
            "{} is flapping: it failed and returned {times} times recently",
            name(node)
        ),
        EventKind::ReplicaCorrupt {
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
        EventKind::ReplicaQuarantined { chunk, node, disk } => format!(
            "corrupt replica of chunk {chunk} quarantined on {}",
            place(node, disk)
        ),
        EventKind::ReplicasLost {
            node,
            replicas,
            reason,
        } => {
            let replicas = pluralize(*replicas, "replica");
            format!("{} lost {replicas}: {reason}", name(node))
        }
        EventKind::ReplicasEvicted {
            node,
            replicas,
            reason,
        } => {
            let replicas = pluralize(*replicas, "replica");
            format!("deleting {replicas} on {}: {reason}", name(node))
        }
        EventKind::ReplicasTrimmed {
            node,
            replicas,
            bytes,
        } => {
            let replicas = amount(*replicas, "excess replica", *bytes);
            format!("deleting {replicas} on {}", name(node))
        }
        EventKind::RepairProgress {
            live,
            chunks,
            bytes,
            from_ns,
            to_ns,
        } => {
            let danger = match live {
                1 => "one live replica".to_owned(),
                live => format!("{live} live replicas"),
            };
            let chunks = pluralize(*chunks, "chunk");
            let rate = rate(*bytes, *from_ns, *to_ns);
            format!("repaired {chunks} that had {danger} ({rate})")
        }
        EventKind::RepairFailed {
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
        EventKind::RepairDone {
            chunks,
            bytes,
            from_ns,
            to_ns,
        } => format!(
            "repair finished: {} repaired ({}) in {}",
            pluralize(*chunks, "chunk"),
            text::bytes(*bytes),
            span(*from_ns, *to_ns)
        ),
        EventKind::SettingChanged { name, from, to } => {
            format!("{name} changed from {from} to {to}")
        }
        EventKind::DrainStarted {
            node,
            chunks,
            bytes,
        } => {
            let chunks = amount(*chunks, "chunk", *bytes);
            format!("{} is draining: {chunks} to move", name(node))
        }
        EventKind::DrainCancelled { node } => format!("{} is back in service", name(node)),
        EventKind::DrainDone {
            node,
            chunks,
            bytes,
        } => format!(
            "{} is drained: all its chunks are fully replicated elsewhere ({}, {})",
            name(node),
            pluralize(*chunks, "chunk"),
            text::bytes(*bytes)
        ),
        EventKind::MaintenanceStarted { node, until_ns } => {
            let until = format_utc(*until_ns);
            format!("{} is in maintenance until {until} UTC", name(node))
        }
        EventKind::MaintenanceEnded { node, reason } => {
            format!("maintenance of {} ended: {reason}", name(node))
        }
        EventKind::NodeRemoved {
            node,
            endangered,
            lost,
        } => format!(
            "{} was removed; {} lost, {endangered} endangered",
            name(node),
            pluralize(*lost, "chunk")
        ),
        EventKind::RebalanceProgress {
            chunks,
            bytes,
            from_ns,
            to_ns,
        } => {
            let rate = rate(*bytes, *from_ns, *to_ns);
            let chunks = pluralize(*chunks, "chunk");
            format!("{chunks} moved to other nodes ({rate})")
        }
        EventKind::RebalanceStarted {} => "rebalance started".to_owned(),
        EventKind::RebalanceStopped {
            chunks,
            bytes,
            reason,
        } => {
            let chunks = amount(*chunks, "chunk", *bytes);
            format!("rebalance stopped after moving {chunks}: {reason}")
        }
        EventKind::RebalanceDone { chunks, bytes } => format!(
            "rebalance finished: {} moved ({})",
            pluralize(*chunks, "chunk"),
            text::bytes(*bytes)
        ),
        EventKind::ScrubPass {
            node,
            disk,
            chunks,
            bytes,
            corrupt,
            took_s,
        } => format!(
            "scrub of {}: {} verified in {took_s} s, {corrupt} corrupt",
            place(node, disk),
            amount(*chunks, "chunk", *bytes)
        ),
        EventKind::TrashEmptied { files, bytes } => {
            format!("deleted {} from the trash", amount(*files, "file", *bytes))
        }
        EventKind::TrashRestored { name, bytes } => {
            let bytes = text::bytes(*bytes);
            format!("{name} was restored from the trash ({bytes})")
        }
        EventKind::FilesExpired { path, files, bytes } => {
            format!("expired {} in {path}", amount(*files, "file", *bytes))
        }
        EventKind::TrashEvicted {
            files,
            bytes,
            reason,
        } => {
            let files = amount(*files, "file", *bytes);
            format!("evicted {files} from the trash early: {reason}")
        }
        EventKind::LeaderChanged { name, term, .. } => {
            format!("{name} became leader in term {term}")
        }
        EventKind::MemberAdded { name, address, .. } => {
            format!("metadata node {name} at {address} was added")
        }
        EventKind::MemberRemoved { name, address, .. } => {
            format!("metadata node {name} at {address} was removed")
        }
        EventKind::BackupCreated { index, bytes } => {
            let bytes = text::bytes(*bytes);
            format!("metadata backed up as of log entry {index} ({bytes})")
        }
        EventKind::BackupRestored { index, .. } => {
            format!("cluster restored from a metadata backup as of log entry {index}")
        }
        EventKind::SpaceLow {
            node,
            used_bytes,
            capacity_bytes,
        } => {
            let usage = usage(*used_bytes, *capacity_bytes);
            format!("{} is nearly full: {usage}", name(node))
        }
        EventKind::SpaceRecovered {
            node,
            used_bytes,
            capacity_bytes,
        } => {
            let usage = usage(*used_bytes, *capacity_bytes);
            format!("{} is no longer nearly full: {usage}", name(node))
        }
        EventKind::SafeModeEntered { reason } => format!("entered safe mode: {reason}"),
        EventKind::SafeModeLeft {} => "left safe mode".to_owned(),
        EventKind::WriteBehindFailed {
            client,
            path,
            reason,
        } => format!(
            "the logged changes of {client} were stopped in {path}, and its new files go to the trash: {reason}"
        ),
        EventKind::GcHalted { reason } => format!("garbage collection is stopped: {reason}"),
        EventKind::EventsDropped { events } => {
            let events = pluralize(*events, "more event");
            format!("{events} dropped because the event rate was too high")
        }
    }
}

/// Formats a number of things with their size: `2 chunks (8.0 MiB)`.
fn amount(count: u64, noun: &str, bytes: u64) -> String {
    format!("{} ({})", pluralize(count, noun), text::bytes(bytes))
}

fn usage(used: u64, capacity: u64) -> String {
    format!("{} of {} used", text::bytes(used), text::bytes(capacity))
}

fn rate(bytes: u64, from_ns: i64, to_ns: i64) -> String {
    format!("{} in {}", text::bytes(bytes), span(from_ns, to_ns))
}

/// Formats the time between two readings of the leader's clock.
fn span(from_ns: i64, to_ns: i64) -> String {
    format!("{:.1} s", to_ns.saturating_sub(from_ns).max(0) as f64 / 1e9)
}

/// Says how many chunks have one live replica or none.
fn danger(endangered: u64, missing: u64) -> String {
    if endangered == 0 && missing == 0 {
        return ": no chunk is endangered or missing".to_owned();
    }
    let counts = [
        (missing, "without a live replica"),
        (endangered, "with one live replica"),
    ];
    let present = counts.into_iter().filter(|(chunks, _)| *chunks > 0);
    present
        .map(|(chunks, what)| format!(", {} {what}", pluralize(chunks, "chunk")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_names_node_and_count() {
        let kind = EventKind::ReplicasTrimmed {
            node: NodeId(3),
            replicas: 1,
            bytes: 4 << 20,
        };
        assert_eq!(
            describe(&kind, &|_| None),
            "deleting 1 excess replica (4.0 MiB) on a removed storage node"
        );
    }
}
