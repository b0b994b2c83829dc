//! The record types of the state.

use std::{collections::BTreeMap, sync::Arc};

use dfs_common::{
    ChunkId, FileId, FileKind, InodeId, NodeId, SessionId, Uuid,
    node::{NodeLiveness, NodeState},
};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use crate::{
    chunks::{redundancy_stats::ChunkTotals, replica_index::ReplicaSet},
    command::ApplyResult,
    content::{chunk_map::ChunkMap, version::VersionState},
    namespace::dentry::{Entry, EntryName},
};

/// An inode or version in a map. Can be shared with a snapshot that is being written, and costs
/// only one word of overhead.
pub(crate) type Shared<T> = triomphe::Arc<T>;

/// Extended attributes of an inode; `None` if it has none, which is the usual case.
pub(crate) type Xattrs = Option<Arc<BTreeMap<Vec<u8>, Vec<u8>>>>;

/// The kind of an inode, with the data that only this kind has.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum InodeKind {
    /// Regular file; no version before its first commit.
    File { version: Option<FileId> },
    /// Directory. The root is its own parent.
    Directory { parent: InodeId, subdirs: u32 },
    /// Symbolic link.
    Symlink { target: Arc<[u8]> },
    /// Pipe, socket or device node.
    Special { kind: FileKind, rdev: u32 },
}

/// An inode. `names` counts dentries, or reservations while it is uncommitted; 0 means that it is
/// unlinked, but still being written.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Inode {
    pub(crate) kind: InodeKind,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) names: u32,
    pub(crate) atime_ns: i64,
    pub(crate) mtime_ns: i64,
    pub(crate) ctime_ns: i64,
    pub(crate) generation: u64,
    pub(crate) xattrs: Xattrs,
    /// Index: its committed name if it has exactly one.
    #[serde(skip)]
    pub(crate) place: Option<Entry>,
}

/// An inode that only its own session sees, because it has not been committed yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct UncommittedInode {
    pub(crate) session: SessionId,
    /// Reserved names in the order of their creation; empty if all were unlinked or taken away.
    pub(crate) names: Vec<ReservedName>,
}

/// A name of an uncommitted inode.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReservedName {
    pub(crate) parent: InodeId,
    pub(crate) name: EntryName,
    /// The committed inode that the session has replaced by a rename to this name. Others see it
    /// until the new file is committed, but it also goes when the session removes the name or moves
    /// it away.
    pub(crate) replaces: Option<InodeId>,
}

impl ReservedName {
    pub(crate) fn is_at(&self, parent: InodeId, name: &[u8]) -> bool {
        (self.parent, self.name.as_slice()) == (parent, name)
    }
}

/// Content of a file, immutable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FileVersion {
    /// Inode it was committed for.
    pub(crate) ino: InodeId,
    pub(crate) size: u64,
    pub(crate) chunk_size: u32,
    /// When it became current, seconds since the Unix epoch.
    pub(crate) committed_s: u32,
    /// The chunk of each slot.
    pub(crate) chunks: ChunkMap,
}

/// Why content is in the trash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TrashReason {
    /// Its last name was removed.
    Removed,
    /// Its name was given to another file, or it was overwritten.
    Replaced,
}

/// The last location of content that lost its name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TrashOrigin {
    pub(crate) parent: InodeId,
    pub(crate) path: Arc<[u8]>,
    pub(crate) reason: TrashReason,
}

/// An entry of the trash, with everything that is needed to restore the version as a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrashEntry {
    /// Inode it was committed for.
    pub ino: InodeId,
    /// Directory it was in.
    pub parent: InodeId,
    /// Path it had there.
    pub path: Arc<[u8]>,
    /// Why it is in the trash.
    pub reason: TrashReason,
    /// When it entered the trash, in nanoseconds.
    pub at_ns: i64,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Last access, nanoseconds.
    pub atime_ns: i64,
    /// Last modification, nanoseconds.
    pub mtime_ns: i64,
    /// Last change of the inode, nanoseconds.
    pub ctime_ns: i64,
    /// Extended attributes.
    pub(crate) xattrs: Xattrs,
}

/// Totals of the pending deletes of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PendingDeleteStats {
    /// Number of replicas.
    pub replicas: u64,
    /// Their size in bytes. Orphan chunks, whose length is unknown, count as 0.
    pub bytes: u64,
}

/// A write lease: a session's right to stage chunks for a file and to commit them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteLease {
    /// Session of the writer.
    pub session: SessionId,
    /// The file that is being written.
    pub ino: InodeId,
    /// Chunk size in bytes.
    pub chunk_size: u32,
    /// Number of commits so far.
    pub commits: u64,
    /// When it was opened, nanoseconds.
    pub opened_ns: i64,
    /// Staged chunks: acknowledged by primaries, but not committed yet. Each holds a reference.
    pub(crate) staged: OrdSet<ChunkId>,
}

impl WriteLease {
    /// Returns the number of staged chunks.
    #[must_use]
    pub fn staged_count(&self) -> u64 {
        self.staged.len() as u64
    }
}

/// The record of a referenced chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkRecord {
    /// Length in bytes.
    pub length: u32,
    /// SHA-256 of the bytes.
    pub sha256: [u8; 32],
    /// All nodes that hold it, whatever their state, in ascending order.
    pub replicas: ReplicaSet,
    /// Number of live replicas.
    pub(crate) live: u16,
    /// Number of live replicas on draining nodes.
    pub(crate) draining: u16,
    /// Slots of current versions that list it. Versions share pages of slots, which count once: see
    /// `chunk_map`.
    pub(crate) current: u32,
    /// Slots of versions in the trash that list it.
    pub(crate) trashed: u32,
    /// Slots of garbage versions that list it.
    pub(crate) garbage: u32,
    /// Write leases that have staged it.
    pub(crate) staged: u32,
}

impl ChunkRecord {
    /// Number of live replicas.
    #[must_use]
    pub fn live(&self) -> u32 {
        self.live.into()
    }

    /// Returns the number of live replicas on non-draining nodes, which is compared with the
    /// replication factor.
    #[must_use]
    pub fn counted(&self) -> u32 {
        self.live.saturating_sub(self.draining).into()
    }

    /// Adds (`more`) or removes a replica that counts like this.
    pub(crate) fn count_replica(&mut self, class: ReplicaClass, more: bool) {
        let change = |figure: &mut u16| {
            *figure = if more {
                figure.saturating_add(1)
            } else {
                figure.saturating_sub(1)
            }
        };
        match class {
            ReplicaClass::Lost => {}
            ReplicaClass::Counted => change(&mut self.live),
            ReplicaClass::Draining => {
                change(&mut self.live);
                change(&mut self.draining);
            }
        }
    }

    /// Number of all references.
    #[must_use]
    pub fn refs(&self) -> u64 {
        u64::from(self.current)
            + u64::from(self.trashed)
            + u64::from(self.garbage)
            + u64::from(self.staged)
    }

    /// Returns whether any version references the chunk, even one in the trash or garbage. Such a
    /// chunk was acknowledged to a writer and must stay fully replicated, because applications may
    /// keep garbage open for weeks.
    #[must_use]
    pub fn is_acknowledged(&self) -> bool {
        self.refs() > u64::from(self.staged)
    }

    /// The number of slots that list it in versions of this state.
    pub(crate) fn slots_mut(&mut self, version_state: VersionState) -> &mut u32 {
        match version_state {
            VersionState::Current => &mut self.current,
            VersionState::Trashed => &mut self.trashed,
            VersionState::Garbage => &mut self.garbage,
        }
    }

    /// Whether a current version lists it.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.current > 0
    }

    /// Whether it is kept only for the trash.
    #[must_use]
    pub fn is_trash(&self) -> bool {
        self.current == 0 && self.staged == 0 && self.trashed > 0
    }

    /// Whether only garbage lists it.
    #[must_use]
    pub fn is_garbage(&self) -> bool {
        self.current == 0 && self.staged == 0 && self.trashed == 0 && self.garbage > 0
    }
}

/// A storage node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StorageNode {
    /// Its number.
    pub id: NodeId,
    /// Its identity, stored in its data directory.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// `host:port` of its listener.
    pub address: String,
    /// Failure domain; may be empty.
    pub rack: String,
    /// Bytes it may use, as reported when it registered.
    pub capacity_bytes: u64,
    /// Random number that identifies the run of its process.
    pub incarnation: u64,
    /// Its health according to the failure detector.
    pub health: NodeLiveness,
    /// When [`StorageNode::state`] last changed, in nanoseconds.
    pub since_ns: i64,
    /// Referenced chunks that it holds according to the records.
    pub chunk_count: u64,
    /// Bytes of these.
    pub chunk_bytes: u64,
    /// Administrative state. Stored as a separate snapshot record unless it is
    /// [`AdminState::InService`].
    #[serde(skip)]
    pub admin: AdminState,
}

/// The administrative state of a storage node, independent of its liveness.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum AdminState {
    /// In normal operation.
    #[default]
    InService,
    /// Receives no new chunks. Its replicas stay readable while they are moved to other nodes.
    Draining,
    /// Like [`AdminState::Draining`], but the drain is complete: no chunk depended on the node at
    /// that time.
    Drained,
    /// Receives no new chunks, and may be offline until the given time.
    Maintenance {
        /// The leader's clock, nanoseconds since the Unix epoch.
        until_ns: i64,
    },
    /// Removed permanently. The record remains so that the data directory cannot rejoin.
    Decommissioned,
}

/// How the replicas on a node count towards redundancy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ReplicaClass {
    /// Not live, because the node is dead or removed.
    Lost,
    /// Live, but not counted towards the replication factor.
    Draining,
    /// Live and counted.
    Counted,
}

impl StorageNode {
    /// The name followed by the start of the node's UUID, such as `storage-1@3f2a9c1e`. It tells a
    /// dead node apart from a replacement with the same name.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        format!("{}@{:.8}", self.name, self.uuid.to_string())
    }

    /// Health and admin state combined.
    #[must_use]
    pub fn state(&self) -> NodeState {
        match (self.admin, self.health) {
            (AdminState::Decommissioned, _) => NodeState::Decommissioned,
            (_, NodeLiveness::Dead) => NodeState::Dead,
            (_, NodeLiveness::Suspect) => NodeState::Suspect,
            (AdminState::Draining | AdminState::Drained, NodeLiveness::Alive) => {
                NodeState::Draining
            }
            (AdminState::Maintenance { .. }, NodeLiveness::Alive) => NodeState::Maintenance,
            (AdminState::InService, NodeLiveness::Alive) => NodeState::Alive,
        }
    }

    /// Returns the class of the node's replicas.
    #[must_use]
    pub fn replica_class(&self) -> ReplicaClass {
        match (self.admin, self.health) {
            (AdminState::Decommissioned, _) | (_, NodeLiveness::Dead) => ReplicaClass::Lost,
            (
                AdminState::Draining | AdminState::Drained,
                NodeLiveness::Alive | NodeLiveness::Suspect,
            ) => ReplicaClass::Draining,
            (
                AdminState::InService | AdminState::Maintenance { .. },
                NodeLiveness::Alive | NodeLiveness::Suspect,
            ) => ReplicaClass::Counted,
        }
    }

    /// Whether it is draining or drained.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        matches!(self.admin, AdminState::Draining | AdminState::Drained)
    }

    /// Whether it belongs to the cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.admin != AdminState::Decommissioned
    }

    /// Returns whether the node is within a maintenance window at `now_ns`.
    #[must_use]
    pub fn is_in_maintenance(&self, now_ns: i64) -> bool {
        matches!(self.admin, AdminState::Maintenance { until_ns } if now_ns < until_ns)
    }
}

/// A client session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionRecord {
    /// Its number.
    pub id: SessionId,
    /// Random id generated by the client.
    pub client_id: Uuid,
    /// Host, pid, mount point.
    pub description: String,
    /// When it was opened, nanoseconds.
    pub opened_ns: i64,
    /// The client has received all responses up to this sequence number and will not retry them.
    pub acked: u64,
    /// Outcomes above `acked`.
    pub(crate) outcomes: OrdMap<u64, Arc<ApplyResult>>,
}

impl SessionRecord {
    /// Returns whether the result of `seq` is cached for retries.
    #[must_use]
    pub fn has_outcome(&self, seq: u64) -> bool {
        self.outcomes.contains_key(&seq)
    }
}

/// Cluster-wide counters, maintained incrementally.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClusterCounters {
    /// Inodes, uncommitted ones included.
    pub inodes: u64,
    /// Sessions.
    pub sessions: u64,
    /// Write leases.
    pub write_leases: u64,
    /// Versions, including those in the trash and garbage.
    pub versions: u64,
    /// Versions in the trash.
    pub trash_versions: u64,
    /// Chunks that are kept only for the trash.
    pub trash_chunks: u64,
    /// Bytes of these, counting one replica.
    pub trash_bytes: u64,
    /// Replicas of these.
    pub trash_replicas: u64,
    /// Bytes of all these replicas.
    pub trash_replica_bytes: u64,
    /// Chunks kept only for the trash that have at least one live replica, but fewer than the
    /// replication factor.
    pub trash_under_replicated: u64,
    /// Those of `trash_under_replicated` with one live replica left.
    pub trash_endangered: u64,
    /// Chunks kept only for the trash that have no live replica.
    pub trash_missing: u64,
    /// Versions that nothing names any more, but that have not been released.
    pub garbage_versions: u64,
    /// Chunks that only garbage versions list.
    pub garbage_chunks: u64,
    /// Bytes of these, counting one replica.
    pub garbage_bytes: u64,
    /// Replicas of these.
    pub garbage_replicas: u64,
    /// Bytes of all these replicas.
    pub garbage_replica_bytes: u64,
    /// Totals of the pending deletes of one node.
    pub pending_deletes: u64,
    /// Chunks that current versions list: `full + under_replicated + missing`.
    pub chunks: u64,
    /// Those with all wanted live replicas.
    pub full: u64,
    /// Those with at least one live replica, but fewer than the replication factor.
    pub under_replicated: u64,
    /// Those of `under_replicated` with one live replica left.
    pub endangered: u64,
    /// Those without a live replica.
    pub missing: u64,
    /// Bytes of the chunks that current versions list, counting one replica.
    pub file_bytes: u64,
    /// Chunks of files, trash and garbage with more replicas than the replication factor, not
    /// counting those on draining nodes.
    pub over_replicated: u64,
    /// Those of `full` that need more replicas elsewhere, because some are on draining nodes.
    pub moving: u64,
    /// Number of missing replicas of chunks that have a live one, including those of `moving`.
    pub missing_replicas: u64,
    /// Bytes of these replicas.
    pub missing_bytes: u64,
    /// The chunks that current versions list, by number of live replicas: none, one, two, three,
    /// more.
    pub by_live: [ChunkTotals; 5],
}
