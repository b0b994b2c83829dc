//! The cluster event log.
//!
//! The log is part of the replicated state and retains the newest [`EVENTS_MAX`] events, up to
//! [`EVENT_BYTES_MAX`] bytes, and separately as many audit events. Sequence numbers start at 1 and
//! are never reused. Timestamps are those of the Raft log entries, and never decrease. An event
//! stores an [`EventKind`] with typed fields; its text is generated on display.
//!
//! Commands record their own effects while they are applied. Events that only the leader observes,
//! such as repairs and scrub passes, are merged and proposed at most once per second.
//!
//! The Raft log and the store identify kinds and fields by name, so these names never change.

use dfs_proto::{
    status::RpcError,
    v1::{self, Severity},
};
use dfs_types::{ChunkId, NodeId, node::NodeState};

use super::event_field::{FieldValue, NodeNameLookup, decode_field, event_field, unknown_kind};

/// Maximum number of events kept: enough for days in a quiet cluster, and for hours during a
/// repair.
pub const EVENTS_MAX: usize = 4096;
/// Maximum number of encoded bytes of the events kept. This limit is reached before the count only
/// if the events have long texts.
pub const EVENT_BYTES_MAX: u64 = 1 << 20;

/// Defines [`EventKind`] with the name and the fields of each variant.
macro_rules! event_kinds {
    ($($(#[$doc:meta])* $variant:ident $kind:literal { $($(#[$field_doc:meta])* $field:ident: $type:ty),* $(,)? })*) => {
        /// The kind and the details of an event. The names are part of the stored format and of
        /// the output of `dfsctl events --json`.
        #[expect(missing_docs, reason = "most field names are self-explanatory")]
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[cfg_attr(test, derive(serde::Deserialize, strum::VariantNames))]
        pub enum EventKind {
            $($(#[$doc])* $variant { $($(#[$field_doc])* $field: $type),* },)*
        }

        impl EventKind {
            /// The names of all kinds.
            pub const NAMES: &[&str] = &[$($kind),*];

            /// Stable name of the kind.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => $kind,)*
                }
            }

            /// The fields as administrators see them, in the order of their definition.
            pub(crate) fn fields(&self, names: NodeNameLookup<'_>) -> Vec<v1::EventField> {
                match self {
                    $(Self::$variant { $($field),* } => vec![$(event_field(stringify!($field), $field.display(names))),*],)*
                }
            }

            /// Converts the event to its form in the Raft log.
            pub(crate) fn to_log(&self) -> v1::LogEvent {
                let fields = match self {
                    $(Self::$variant { $($field),* } => vec![$(event_field(stringify!($field), $field.to_value())),*],)*
                };
                v1::LogEvent { kind: self.name().to_owned(), fields }
            }

            /// Parses an event from the Raft log.
            pub(crate) fn from_log(wire: &v1::LogEvent) -> Result<Self, RpcError> {
                match wire.kind.as_str() {
                    $($kind => Ok(Self::$variant { $($field: decode_field(wire, stringify!($field))?),* }),)*
                    _ => Err(unknown_kind(wire)),
                }
            }

            /// Cuts texts that are too long for the log.
            pub(crate) fn clip(&mut self) {
                match self {
                    $(Self::$variant { $($field),* } => { $($field.clip();)* })*
                }
            }
        }
    };
}

impl<'a> FromIterator<&'a EventKind> for v1::LogEvents {
    fn from_iter<I: IntoIterator<Item = &'a EventKind>>(events: I) -> Self {
        Self {
            events: events.into_iter().map(EventKind::to_log).collect(),
        }
    }
}

event_kinds! {
    /// The cluster was created.
    ClusterCreated "cluster-created" { replication: u32, write_quorum: u32, chunk_size: u32 }
    /// A storage node joined or was restarted.
    NodeRegistered "node-registered" { node: NodeId, address: String, created: bool }
    /// A storage node changed state.
    NodeState "node-state" {
        node: NodeId,
        from: NodeState,
        to: NodeState,
        /// Referenced chunks recorded on it.
        replicas: u64,
    }
    /// A data directory of a storage node failed.
    DiskFailed "disk-failed" { node: NodeId, disk: String, reason: String, replicas: u64 }
    /// A data directory of a storage node works again, or is new.
    DiskReturned "disk-returned" { node: NodeId, disk: String }
    /// A storage node fails and returns repeatedly. It must stay up for a while before it counts as
    /// alive.
    NodeFlapping "node-flapping" { node: NodeId, times: u64 }
    /// A corrupt replica was found; `last` if no other live replica is known.
    ReplicaCorrupt "replica-corrupt" { chunk: ChunkId, node: NodeId, reason: String, last: bool }
    /// A corrupt replica was quarantined.
    ReplicaQuarantined "replica-quarantined" { chunk: ChunkId, node: NodeId, disk: String }
    /// Recorded replicas turned out to be missing.
    ReplicasLost "replicas-lost" { node: NodeId, replicas: u64, reason: String }
    /// Orphan replicas were scheduled for deletion.
    ReplicasEvicted "replicas-evicted" { node: NodeId, replicas: u64, reason: String }
    /// Excess replicas were scheduled for deletion.
    ReplicasTrimmed "replicas-trimmed" { node: NodeId, replicas: u64, bytes: u64 }
    /// Chunks were repaired, grouped by their previous number of live replicas. For urgent repairs,
    /// replicas on unresponsive nodes are not counted.
    RepairProgress "repair-progress" { live: u32, chunks: u64, bytes: u64, from_ns: i64, to_ns: i64 }
    /// A chunk could not be copied. This is retried; `failures` counts all failures with the same
    /// kind of error since the last event, also of other chunks and nodes.
    RepairFailed "repair-failed" { chunk: ChunkId, source: NodeId, target: NodeId, reason: String, failures: u64 }
    /// All chunks that can be repaired have all their replicas again.
    RepairDone "repair-done" { chunks: u64, bytes: u64, from_ns: i64, to_ns: i64 }
    /// An administrator changed a setting.
    SettingChanged "setting-changed" { name: String, from: String, to: String }
    /// All chunks on a draining node have enough replicas elsewhere.
    DrainDone "drain-done" { node: NodeId, chunks: u64, bytes: u64 }
    /// Maintenance of a node started. The node may be absent until `until_ns`.
    MaintenanceStarted "maintenance-started" { node: NodeId, until_ns: i64 }
    /// Maintenance of a node is over.
    MaintenanceEnded "maintenance-ended" { node: NodeId, reason: String }
    /// A node was removed permanently, which endangered or lost this many chunks.
    NodeRemoved "node-removed" { node: NodeId, endangered: u64, lost: u64 }
    /// Chunks moved from full nodes to empty ones.
    RebalanceProgress "rebalance-progress" { chunks: u64, bytes: u64, from_ns: i64, to_ns: i64 }
    /// A rebalance is complete: the nodes are evenly filled, and the replicas are spread.
    RebalanceDone "rebalance-done" { chunks: u64, bytes: u64 }
    /// Every chunk of a data directory was verified.
    ScrubPass "scrub-pass" { node: NodeId, disk: String, chunks: u64, bytes: u64, corrupt: u64, took_s: u64 }
    /// Trash was emptied by an administrator.
    TrashEmptied "trash-emptied" { files: u64, bytes: u64 }
    /// Something was restored from the trash.
    TrashRestored "trash-restored" { name: String, bytes: u64 }
    /// Trash was evicted early because space ran low.
    TrashEvicted "trash-evicted" { files: u64, bytes: u64, reason: String }
    /// Files have reached the age of the expiry policy of the subvolume at `path`.
    FilesExpired "files-expired" { path: String, files: u64, bytes: u64 }
    /// Another metadata node became the leader.
    LeaderChanged "leader-changed" { raft_id: u64, name: String, term: u64 }
    /// A metadata node was added.
    MemberAdded "member-added" { raft_id: u64, name: String, address: String }
    /// A metadata node was removed.
    MemberRemoved "member-removed" { raft_id: u64, name: String, address: String }
    /// The state was written to a backup.
    BackupCreated "backup-created" { index: u64, bytes: u64 }
    /// This cluster was restored from a backup.
    BackupRestored "backup-restored" { index: u64, taken_ns: i64 }
    /// A storage node is nearly full.
    SpaceLow "space-low" { node: NodeId, used_bytes: u64, capacity_bytes: u64 }
    /// A storage node is no longer nearly full.
    SpaceRecovered "space-recovered" { node: NodeId, used_bytes: u64, capacity_bytes: u64 }
    /// Events were dropped, because there were too many for the log.
    EventsDropped "events-dropped" { events: u64 }
    /// A drain started; `chunks` and `bytes` count all replicas on the node.
    DrainStarted "drain-started" { node: NodeId, chunks: u64, bytes: u64 }
    /// A drain was cancelled.
    DrainCancelled "drain-cancelled" { node: NodeId }
    /// A rebalance started.
    RebalanceStarted "rebalance-started" {}
    /// A rebalance was stopped before the nodes were evenly filled.
    RebalanceStopped "rebalance-stopped" { chunks: u64, bytes: u64, reason: String }
    /// The leader has evaluated a change of the nodes or of a replication factor.
    RedundancyRecomputed "redundancy-recomputed" {
        /// Chunks of files with one live replica left.
        endangered: u64,
        /// Chunks of files without a live replica.
        missing: u64,
    }
    /// A reference count underflowed, and garbage collection was halted to protect the data.
    GcHalted "gc-halted" { reason: String }
    /// A data directory of a storage node only serves reads. Each leader records this once.
    DiskReadOnly "disk-read-only" { node: NodeId, disk: String }
    /// An administrator changed something, or a machine joined.
    Audit "audit" { caller: String, action: String }
    /// A snapshot of the subvolume at `path` was taken.
    SnapshotCreated "snapshot-created" { path: String, name: String }
    /// A snapshot of the subvolume at `path` was deleted.
    SnapshotDeleted "snapshot-deleted" { path: String, name: String }
    /// Changes that a client had reported as complete could not be applied. `path` is the directory
    /// of the first one.
    WriteBehindFailed "write-behind-failed" { client: String, path: String, reason: String }
    /// The cluster entered safe mode.
    SafeModeEntered "safe-mode-entered" { reason: String }
    /// The cluster left safe mode.
    SafeModeLeft "safe-mode-left" {}
}

impl EventKind {
    /// An error needs an administrator, and a warning is a failure that dfs handles by itself.
    pub(crate) fn severity(&self) -> Severity {
        match self {
            Self::RedundancyRecomputed { missing: 1.., .. }
            | Self::ReplicaCorrupt { last: true, .. }
            | Self::NodeRemoved { lost: 1.., .. }
            | Self::DiskFailed { .. }
            | Self::DiskReadOnly { .. }
            | Self::SafeModeEntered { .. }
            | Self::WriteBehindFailed { .. }
            | Self::GcHalted { .. } => Severity::Error,
            Self::NodeState {
                to: NodeState::Dead | NodeState::Suspect,
                ..
            }
            | Self::RedundancyRecomputed {
                endangered: 1.., ..
            }
            | Self::ReplicaCorrupt { .. }
            | Self::ScrubPass { corrupt: 1.., .. }
            | Self::NodeFlapping { .. }
            | Self::ReplicaQuarantined { .. }
            | Self::ReplicasLost { .. }
            | Self::RepairFailed { .. }
            | Self::TrashEvicted { .. }
            | Self::SpaceLow { .. }
            | Self::EventsDropped { .. } => Severity::Warning,
            Self::NodeState { .. }
            | Self::RedundancyRecomputed { .. }
            | Self::NodeRemoved { .. }
            | Self::ScrubPass { .. }
            | Self::ClusterCreated { .. }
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
            | Self::SafeModeLeft {}
            | Self::RebalanceStarted {}
            | Self::RebalanceStopped { .. }
            | Self::TrashEmptied { .. }
            | Self::TrashRestored { .. }
            | Self::FilesExpired { .. }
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

    /// Merges a later event into this one if both are of the same kind and about the same thing.
    ///
    /// # Errors
    /// Returns the later event if it cannot be merged.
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
                // Merge the failures with the same kind of error, whatever their nodes, because on
                // a full cluster the copies between all pairs of nodes fail. The kind of the error
                // is the part of the reason before the first colon.
            ) if reason.split(':').next() == why.split(':').next() => {
                *failures += more;
            }
            (
                Self::ReplicasLost {
                    node,
                    replicas,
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
                    replicas,
                    reason,
                },
                Self::ReplicasEvicted {
                    node: same,
                    replicas: more,
                    reason: why,
                },
            ) if (*node, &*reason) == (same, &why) => {
                *replicas += more;
            }
            (
                Self::ReplicasTrimmed {
                    node,
                    replicas,
                    bytes,
                },
                Self::ReplicasTrimmed {
                    node: same,
                    replicas: more,
                    bytes: more_bytes,
                },
            ) if *node == same => {
                *replicas += more;
                *bytes += more_bytes;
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
            }
            (
                Self::FilesExpired { path, files, bytes },
                Self::FilesExpired {
                    path: same,
                    files: more,
                    bytes: more_bytes,
                },
            ) if *path == same => {
                *files += more;
                *bytes += more_bytes;
            }
            (_, later) => return Err(later),
        }
        Ok(())
    }
}

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The sequence number, starting at 1.
    pub seq: u64,
    /// The leader's clock, nanoseconds since the Unix epoch.
    pub at_ns: i64,
    /// What happened.
    pub kind: EventKind,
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
}
