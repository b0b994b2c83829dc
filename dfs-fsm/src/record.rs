//! The record types of the state.

use std::{collections::BTreeMap, sync::Arc};

use dfs_common::{
    Attr, CredentialId, FileKind, InodeId, NodeId, SessionId, SetAttr, Timestamp, Uuid,
    XattrPresence,
    credential::Credential,
    node::{NodeLiveness, NodeState},
};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::{
    chunks::{redundancy_stats::ChunkTotals, replica_index::ReplicaSet},
    command::ApplyResult,
    content::{extent_map::ExtentMap, trash::seconds},
    namespace::{attr::observed_ctime, dentry::Entry},
};

/// An inode in a map. It can be shared with a snapshot that is being written, and costs only one
/// word of overhead.
pub(crate) type Shared<T> = triomphe::Arc<T>;

/// Extended attributes of an inode; `None` if it has none, which is the usual case.
pub(crate) type Xattrs = Option<Arc<BTreeMap<Vec<u8>, Vec<u8>>>>;

/// The kind of an inode, with the data that only this kind has.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum InodeKind {
    /// Regular file.
    File(FileContent),
    /// Directory. The root is its own parent.
    Directory { parent: InodeId, subdirs: u32 },
    /// Symbolic link.
    Symlink { target: Arc<[u8]> },
    /// Pipe, socket or device node.
    Special { kind: FileKind, rdev: u32 },
}

/// The content of a regular file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct FileContent {
    /// Size in bytes. No extent reaches beyond it.
    pub(crate) size: u64,
    /// See [`Attr::data_version`].
    pub(crate) data_version: u64,
    /// When the file was created, replaced or restored, in seconds of cluster time.
    pub(crate) created_s: u32,
    /// Stored as separate snapshot records, because their number is unbounded.
    #[serde(skip)]
    pub(crate) extents: ExtentMap,
}

impl FileContent {
    /// Empty content before its first commit.
    pub(crate) fn new(now_ns: i64) -> Self {
        Self {
            size: 0,
            data_version: 0,
            created_s: seconds(now_ns),
            extents: ExtentMap::default(),
        }
    }
}

/// Whether a regular file has a name. References to chunks are counted separately for each state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileState {
    /// It has at least one name.
    Linked,
    /// It is a trash entry.
    Trashed,
    /// It is deleted once no session has it open.
    Garbage,
}

/// A [`Timestamp`] in 12 bytes instead of 16, because every inode has four.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[repr(Rust, packed(4))]
#[serde(from = "Timestamp", into = "Timestamp")]
pub(crate) struct PackedTimestamp {
    seconds: i64,
    nanos: u32,
}

impl From<Timestamp> for PackedTimestamp {
    fn from(time: Timestamp) -> Self {
        Self {
            seconds: time.seconds(),
            // Deserializing a `Timestamp` does not validate it.
            nanos: time.nanos().min(999_999_999),
        }
    }
}

impl From<PackedTimestamp> for Timestamp {
    fn from(time: PackedTimestamp) -> Self {
        Self::new(time.seconds, time.nanos).expect("the nanoseconds are less than a second")
    }
}

/// An inode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Inode {
    pub(crate) kind: InodeKind,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Number of dentries; 1 for the root. Only a regular file can have none.
    pub(crate) nlink: u32,
    pub(crate) atime: PackedTimestamp,
    pub(crate) mtime: PackedTimestamp,
    pub(crate) ctime: PackedTimestamp,
    pub(crate) btime: PackedTimestamp,
    pub(crate) generation: u64,
    pub(crate) xattrs: Xattrs,
    /// Index: its dentry, if it has exactly one.
    #[serde(skip)]
    pub(crate) dentry: Option<Entry>,
}

impl Inode {
    /// An inode with one link, whose times are all `btime`.
    pub(crate) fn new(kind: InodeKind, mode: u32, uid: u32, gid: u32, btime: Timestamp) -> Self {
        let time = btime.into();
        Self {
            kind,
            mode: mode & 0o7777,
            uid,
            gid,
            nlink: 1,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            generation: 1,
            xattrs: None,
            dentry: None,
        }
    }

    /// The content, if this is a regular file.
    pub(crate) fn content(&self) -> Option<&FileContent> {
        match &self.kind {
            InodeKind::File(content) => Some(content),
            InodeKind::Directory { .. } | InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                None
            }
        }
    }

    pub(crate) fn attr(&self, ino: InodeId) -> Attr {
        let mut attr = Attr {
            ino,
            kind: FileKind::File,
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            size: 0,
            nlink: self.nlink,
            atime: self.atime.into(),
            mtime: self.mtime.into(),
            ctime: self.ctime.into(),
            btime: self.btime.into(),
            rdev: 0,
            generation: self.generation,
            data_version: 0,
            allocated_bytes: 0,
            xattrs: XattrPresence::from_fn(|name| self.xattr(name).is_some()),
        };
        match &self.kind {
            InodeKind::File(content) => {
                attr.size = content.size;
                attr.data_version = content.data_version;
                attr.allocated_bytes = content.extents.allocated_bytes();
            }
            InodeKind::Directory { subdirs, .. } => {
                attr.kind = FileKind::Directory;
                if self.nlink > 0 {
                    attr.nlink = subdirs.saturating_add(2);
                }
            }
            InodeKind::Symlink { target } => {
                attr.kind = FileKind::Symlink;
                attr.size = target.len() as u64;
            }
            InodeKind::Special { kind, rdev } => {
                attr.kind = *kind;
                attr.rdev = *rdev;
            }
        }
        attr
    }

    /// The stored value of an extended attribute.
    pub(crate) fn xattr(&self, name: &[u8]) -> Option<&[u8]> {
        self.xattrs.as_ref()?.get(name).map(Vec::as_slice)
    }

    pub(crate) fn insert_xattr(&mut self, name: &[u8], value: Vec<u8>) {
        Arc::make_mut(self.xattrs.get_or_insert_default()).insert(name.to_vec(), value);
    }

    /// Removes an extended attribute if it exists.
    pub(crate) fn remove_xattr(&mut self, name: &[u8]) {
        if let Some(xattrs) = &mut self.xattrs
            && xattrs.contains_key(name)
        {
            Arc::make_mut(xattrs).remove(name);
        }
        self.xattrs.take_if(|xattrs| xattrs.is_empty());
    }

    /// Changes attributes and updates the ctime.
    pub(crate) fn set_attrs(&mut self, now: Timestamp, attrs: &SetAttr) {
        self.mode = attrs.mode.map_or(self.mode, |mode| mode & 0o7777);
        self.uid = attrs.uid.unwrap_or(self.uid);
        self.gid = attrs.gid.unwrap_or(self.gid);
        self.atime = attrs.atime.map_or(self.atime, |time| time.at(now).into());
        self.mtime = attrs.mtime.map_or(self.mtime, |time| time.at(now).into());
        // An observed ctime that is not newer than the inode's has been superseded.
        let observed = observed_ctime(now, attrs).filter(|ctime| *ctime > self.ctime.into());
        self.ctime = observed.unwrap_or(now).into();
    }
}

/// Why content is in the trash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TrashReason {
    /// Its last name was removed.
    Removed,
    /// Its name was given to another file, or it was overwritten.
    Replaced,
}

/// Where and when a file in the trash lost its name. Its attributes and content are those of an
/// unlinked inode, whose number is the id of the entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrashEntry {
    /// The inode that had the path. It differs from the id if the content was replaced.
    pub ino: InodeId,
    /// Directory it was in.
    pub parent: InodeId,
    /// Path it had there.
    pub path: Arc<[u8]>,
    /// Why it is in the trash.
    pub reason: TrashReason,
    /// When it entered the trash, in nanoseconds.
    pub at_ns: i64,
}

/// An unlinked file that is not in the trash.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct GarbageEntry {
    /// When it lost its name, in nanoseconds.
    pub(crate) unlinked_ns: i64,
    pub(crate) origin: GarbageOrigin,
}

/// Determines which restricted credentials can still use an unlinked file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum GarbageOrigin {
    /// The directory and the path of its last name.
    Unlinked { parent: InodeId, path: Arc<[u8]> },
    /// It never had a name.
    CreatedBy(CredentialId),
}

/// Totals of the pending deletes of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PendingDeleteStats {
    /// Number of replicas.
    pub replicas: u64,
    /// Their size in bytes. Orphan chunks, whose length is unknown, count as 0.
    pub bytes: u64,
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
    /// Number of extents that reference it, indexed by the [`FileState`] of their files.
    pub(crate) refs: [u32; 3],
    /// The sum of the lengths of these extents.
    pub(crate) referenced_bytes: u64,
}

impl ChunkRecord {
    /// A record without replicas and references.
    pub(crate) fn new(length: u32, sha256: [u8; 32]) -> Self {
        Self {
            length,
            sha256,
            replicas: ReplicaSet::NONE,
            live: 0,
            draining: 0,
            refs: [0; 3],
            referenced_bytes: 0,
        }
    }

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

    /// Adds a replica of this class to the counts, or subtracts it.
    pub(crate) fn count_replica(&mut self, class: ReplicaClass, tally: Tally) {
        let change = match tally {
            Tally::Add => 1,
            Tally::Subtract => -1,
        };
        if class != ReplicaClass::Lost {
            self.live = self.live.saturating_add_signed(change);
        }
        if class == ReplicaClass::Draining {
            self.draining = self.draining.saturating_add_signed(change);
        }
    }

    /// Number of extents that reference the chunk, including those of the trash and of garbage. It
    /// is 0 only while garbage collection is halted.
    #[must_use]
    pub fn refs(&self) -> u64 {
        self.refs.into_iter().map(u64::from).sum()
    }

    /// The sum of the lengths of the extents that reference the chunk. Bytes that clones share
    /// count once per extent, so it can exceed the length.
    #[must_use]
    pub fn referenced_bytes(&self) -> u64 {
        self.referenced_bytes
    }

    /// Changes the references from files in `state`. Returns `None`, changing nothing, if a count
    /// would leave its range.
    #[must_use]
    pub(crate) fn change_refs(&mut self, state: FileState, extents: i64, bytes: i64) -> Option<()> {
        let refs = &mut self.refs[state as usize];
        let new_refs = u32::try_from(i64::from(*refs) + extents).ok()?;
        self.referenced_bytes = self.referenced_bytes.checked_add_signed(bytes)?;
        *refs = new_refs;
        Some(())
    }

    /// Whether a file that has a name references it.
    #[must_use]
    pub fn is_current(&self) -> bool {
        matches!(self.refs, [(1..), _, _])
    }

    /// Whether it is kept only for the trash.
    #[must_use]
    pub fn is_trash(&self) -> bool {
        matches!(self.refs, [0, (1..), _])
    }

    /// Whether only garbage references it.
    #[must_use]
    pub fn is_garbage(&self) -> bool {
        matches!(self.refs, [0, 0, (1..)])
    }
}

/// The direction in which a statistic changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tally {
    Add,
    Subtract,
}

impl Tally {
    /// Changes `counter` by `amount`. Statistics saturate, because no decision to delete data
    /// depends on them.
    pub(crate) fn apply(self, counter: &mut u64, amount: u64) {
        *counter = match self {
            Self::Add => counter.saturating_add(amount),
            Self::Subtract => counter.saturating_sub(amount),
        };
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
    /// Identifies the run of its process, together with the credential that has registered it.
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
    /// The credential that opened it. No other credential can use it.
    pub credential: Credential,
    /// When it was opened, nanoseconds.
    pub opened_ns: i64,
    /// The client has received all responses up to this sequence number and will not retry them.
    pub acked: u64,
    /// Whether it has ever leased inode numbers. Only such a session can hold name reservations.
    pub has_leased_inodes: bool,
    /// The lowest write quorum that was replaced during the session; see `replication`.
    pub(crate) earlier_write_quorum: Option<u32>,
    /// The results of the mutations above `acked`.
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
    /// Inodes that have a name.
    pub inodes: u64,
    /// Sessions.
    pub sessions: u64,
    /// Trash entries.
    pub trash_files: u64,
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
    /// Unlinked files that are not in the trash and have not been released.
    pub garbage_files: u64,
    /// Chunks that only garbage references.
    pub garbage_chunks: u64,
    /// Bytes of these, counting one replica.
    pub garbage_bytes: u64,
    /// Replicas of these.
    pub garbage_replicas: u64,
    /// Bytes of all these replicas.
    pub garbage_replica_bytes: u64,
    /// Replicas that are waiting to be deleted.
    pub pending_deletes: u64,
    /// Chunks that linked files reference: `full + under_replicated + missing`.
    pub chunks: u64,
    /// Those with at least as many live replicas as the replication factor.
    pub full: u64,
    /// Those with at least one live replica, but fewer than the replication factor.
    pub under_replicated: u64,
    /// Those of `under_replicated` with one live replica left.
    pub endangered: u64,
    /// Those without a live replica.
    pub missing: u64,
    /// Bytes of the chunks that linked files reference, counting one replica.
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
    /// The chunks that linked files reference, by number of live replicas: none, one, two, three,
    /// more.
    pub by_live: [ChunkTotals; 5],
}
