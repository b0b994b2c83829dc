//! Raft log commands and their results.
//!
//! Commands are encoded as protobuf by [`codec`](crate::codec). Sessions store replies for
//! retries with postcard, which identifies variants and fields by position. Their
//! variants may therefore only be appended, and their fields never change.
//!
//! All metadata nodes must derive the same state from the same log, also during a rolling upgrade.
//! Behaviour therefore depends on the cluster's **feature version**,
//! [`MetaState::feature_version`], never on the software release. The leader raises the feature
//! version once every member supports the higher one. A release that changes any of the following
//! increments [`FEATURE_VERSION_MAX`] and keeps the old behaviour until the new version is active:
//!
//! - the effects of commands, including their errors and events;
//! - the limits that commands enforce, such as [`EVENTS_MAX`](crate::EVENTS_MAX);
//! - the variants and fields of anything in the log or in the store: [`Command`], [`FsOp`], [`EventKind`],
//!   [`AdminAction`] and the records.
//!
//! The `recorded` test detects most accidental changes.
//!
//! [`MetaState::feature_version`]: crate::MetaState::feature_version

use dfs_common::{
    Attr, ChunkId, ChunkRef, ClusterId, FileKind, InodeId, NodeId, SessionId, SetAttr, SnapshotId,
    SubvolumeId, Uuid,
    commit::FileCommit,
    layout::CHUNK_SIZE_DEFAULT,
    node::NodeLiveness,
    subvolume::{Quota, SnapshotPeriod, SnapshotSchedule, SubvolumePolicy},
};
use serde::{Deserialize, Serialize};

use crate::cluster::{
    admin::AdminAction, event::EventKind, rebalance::RebalanceChange, security::SecurityChange,
};
use crate::{ApplyError, FileExtent};

/// The highest feature version that this release supports.
pub const FEATURE_VERSION_MAX: u32 = 1;

/// Decodes a value that occupies all of `bytes`. Postcard alone ignores trailing bytes, such as a
/// field added by another release.
///
/// # Errors
/// The bytes are not exactly one value of type `T`.
pub fn decode_exact<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> postcard::Result<T> {
    match postcard::take_from_bytes(bytes)? {
        (value, []) => Ok(value),
        _ => Err(postcard::Error::DeserializeBadEncoding),
    }
}

/// One Raft log entry: a batch of commands with the time needed to apply them
/// deterministically.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommandBatch {
    /// The leader's clock, nanoseconds since the Unix epoch.
    pub now_ns: i64,
    /// Applied in order.
    pub commands: Vec<Command>,
}

/// Cluster-wide settings. The chunk size is fixed at creation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// Chunk size of new files in bytes.
    pub chunk_size: u32,
    /// Replication factor: the target number of replicas per chunk.
    pub replication: u32,
    /// Durable replicas required before a chunk can be committed.
    pub write_quorum: u32,
}

impl ClusterSettings {
    /// Maximum replication factor.
    pub const REPLICATION_MAX: u32 = 16;

    /// Returns the settings with another replication factor and write quorum.
    ///
    /// # Errors
    /// Either value is out of range.
    pub fn with_replication(self, replication: u32, write_quorum: u32) -> Result<Self, ApplyError> {
        if replication > Self::REPLICATION_MAX || !(1..=replication).contains(&write_quorum) {
            return Err(ApplyError::InvalidReplication {
                replication,
                write_quorum,
            });
        }
        Ok(Self {
            replication,
            write_quorum,
            ..self
        })
    }
}

impl Default for ClusterSettings {
    /// Chunks of 4 MiB, three replicas, two before a write is acknowledged.
    fn default() -> Self {
        Self {
            chunk_size: CHUNK_SIZE_DEFAULT,
            replication: 3,
            write_quorum: 2,
        }
    }
}

/// Repair limits that an administrator can change at runtime.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RepairLimits {
    /// Concurrent 4 MiB transfers per source node; smaller chunks share a stream. Endangered chunks
    /// have a separate allowance of the same size.
    pub streams_per_node: u32,
    /// Concurrent transfers in the whole cluster.
    pub streams_total: u32,
    /// Bytes per second for all nodes together; 0 for no limit. It does not apply to endangered
    /// chunks.
    pub bytes_per_s: u64,
}

impl RepairLimits {
    /// Highest `streams_per_node`. Each stream needs memory for a chunk at both ends.
    pub const STREAMS_PER_NODE_MAX: u32 = 64;
    /// Highest `streams_total`.
    pub const STREAMS_TOTAL_MAX: u32 = 65_536;
}

impl Default for RepairLimits {
    /// As fast as disks and networks allow, because the load costs less than another failure before
    /// the repair is done.
    fn default() -> Self {
        Self {
            streams_per_node: 4,
            streams_total: 1024,
            bytes_per_s: 0,
        }
    }
}

/// A state transition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub enum Command {
    /// Sets the cluster id and the settings. Only the first one has an effect. Returns
    /// [`CommandReply::Cluster`].
    InitCluster {
        /// The permanent id of the cluster.
        cluster_id: ClusterId,
        /// Chunk size, number of replicas and write quorum.
        settings: ClusterSettings,
    },
    /// Opens a session for a client process. The same credential and `client_id` get the same
    /// session. Returns [`CommandReply::Session`].
    OpenSession {
        /// Random id generated by the client.
        client_id: Uuid,
        /// Host, pid, mount point: for the administrator.
        description: String,
        /// The owner of the session. Its scope applies to all mutations of the session.
        credential: dfs_common::credential::Credential,
    },
    /// Ends a session. Succeeds if it has ended already.
    CloseSession {
        /// The session that ends.
        session: SessionId,
    },
    /// Ends sessions whose leases have expired.
    ExpireSessions {
        /// The sessions to end; those that have ended already are skipped.
        sessions: Vec<SessionId>,
    },
    /// Changes the file tree for a client, exactly once for each sequence number. Returns
    /// [`CommandReply::Mutated`], unless the operation names another reply.
    Mutate {
        /// The session of the client.
        session: SessionId,
        /// Sequence number in this session: 1, 2, 3 ...
        seq: u64,
        /// The client has received all responses up to this `seq` and will not retry them.
        acked: u64,
        /// The requested change.
        op: FsOp,
    },
    /// Registers a storage node that has started. Returns [`CommandReply::Node`].
    RegisterNode {
        /// Its identity, stored in its data directory.
        uuid: Uuid,
        /// Name of the node, unique in the cluster.
        name: String,
        /// `host:port` of its listener.
        address: String,
        /// Failure domain; may be empty.
        rack: String,
        /// Bytes it may use.
        capacity_bytes: u64,
        /// Random number that identifies this run of the process.
        incarnation: u64,
    },
    /// Records a graceful shutdown. The node becomes suspect immediately, and dead only if it does
    /// not return.
    DeregisterNode {
        /// The storage node.
        node: NodeId,
        /// Incarnation of the stopping process. Rejected if the node has restarted since.
        incarnation: u64,
    },
    /// Records a verdict of the failure detector. Rejected unless the current health is `from`.
    SetNodeHealth {
        /// The storage node.
        node: NodeId,
        /// The new health.
        health: NodeLiveness,
        /// The health that the detector based its decision on.
        from: NodeLiveness,
    },
    /// Records replicas from chunk reports. Returns [`CommandReply::Chunks`] with the orphan
    /// chunks.
    ReplicasAdded {
        /// Chunks, each with a node that holds it.
        replicas: Vec<(ChunkId, NodeId)>,
    },
    /// Drops replicas that are missing or corrupt. Returns [`CommandReply::Chunks`] with the orphan
    /// chunks.
    ReplicasLost {
        /// The storage node.
        node: NodeId,
        /// The chunks of these replicas.
        chunks: Vec<ChunkId>,
    },
    /// Deletes garbage: unlinked files that are neither in the trash nor open. Inodes that are not
    /// garbage are skipped. Of a removed tree, a bounded number of entries become garbage
    /// themselves, and the directory is deleted once it is empty.
    ReleaseInodes {
        /// The files to delete.
        inodes: Vec<InodeId>,
    },
    /// Repoints parts of a file to a chunk that holds copies of the same bytes. Each byte is
    /// repointed only if the file still maps it to the same place, so the content never changes.
    /// Returns [`CommandReply::Compacted`].
    Compact {
        /// The file.
        ino: InodeId,
        /// The new chunk: the concatenation of `sources`.
        chunk: ChunkRef,
        /// The extents that were copied, in ascending order.
        sources: Vec<FileExtent>,
    },
    /// Acknowledges pending deletes.
    ConfirmDeleted {
        /// The storage node.
        node: NodeId,
        /// The deleted chunks. Those without a pending delete on this node are skipped.
        chunks: Vec<ChunkId>,
    },
    /// Schedules orphan chunks for deletion. Returns [`CommandReply::Chunks`] with those that are
    /// kept because a file references them.
    DeleteOrphans {
        /// The storage node.
        node: NodeId,
        /// The orphan chunks.
        chunks: Vec<ChunkId>,
    },
    /// Sets how long removed or replaced content stays in the trash.
    SetTrashRetention {
        /// Nanoseconds; 0 keeps nothing from now on. The trash planner removes what is already in
        /// the trash.
        retention_ns: i64,
    },
    /// Deletes content from the trash. Returns [`CommandReply::TrashDropped`].
    DropTrash {
        /// The entries to delete; those that are not in the trash are skipped.
        ids: Vec<InodeId>,
    },
    /// Sets the repair limits.
    SetRepairLimits {
        /// All limits, including unchanged ones.
        limits: RepairLimits,
    },
    /// Appends events that the leader has observed to the event log.
    RecordEvents {
        /// The events, in order.
        events: Vec<EventKind>,
    },
    /// Finishes a restore or rescue, which re-enables the deletion of orphan chunks.
    FinishRestore,
    /// Changes the admin state of a storage node. Proposed by an administrator, or by the leader
    /// when a drain or maintenance is over.
    Administer {
        /// The storage node.
        node: NodeId,
        /// The change.
        action: AdminAction,
    },
    /// Starts or ends a rebalance. Proposed by an administrator, or by the leader when the
    /// rebalance is complete.
    Rebalance {
        /// The change.
        change: RebalanceChange,
    },
    /// Drops a bounded number of the replicas and pending deletes of a removed node. The leader
    /// proposes it until the node has none.
    ForgetReplicas {
        /// The decommissioned storage node.
        node: NodeId,
    },
    /// Marks the start of a backup. All current files go to the trash when they are replaced,
    /// even short-lived ones, so that a restored namespace finds its chunks.
    NoteBackup,
    /// Raises the feature version for all later entries. A lower version has no effect. A node that
    /// does not support the version stops before applying this.
    SetFeatureVersion {
        /// The new feature version, which every member supports.
        version: u32,
    },
    /// Sets the replication factor of all chunks, existing and new, and the write quorum.
    SetReplication {
        /// As in [`ClusterSettings`].
        replication: u32,
        /// As in [`ClusterSettings`].
        write_quorum: u32,
    },
    /// Changes keys, tokens or credentials.
    Security(SecurityChange),
    /// Changes a subvolume or its snapshots.
    Subvolume(SubvolumeChange),
}

/// A change to a subvolume or its snapshots. All of them are idempotent.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub enum SubvolumeChange {
    /// Makes a directory the root of a subvolume, unless it is one, and runs the first step of the
    /// conversion. Returns [`CommandReply::Subvolume`].
    Create {
        /// The directory. It must not be inside a subvolume or contain one.
        root: InodeId,
    },
    /// Assigns a bounded number of inodes to a new subvolume. The leader proposes it while
    /// [`Subvolume::is_converting`](crate::Subvolume::is_converting) holds. Fails with
    /// [`ApplyError::LinkedInOtherSubvolume`] until the conflicting name is removed.
    Convert {
        /// The subvolume.
        id: SubvolumeId,
    },
    /// Turns a subvolume without snapshots into an ordinary directory.
    Remove {
        /// The subvolume.
        id: SubvolumeId,
    },
    /// Replaces the quota. It may be below the current usage.
    SetQuota {
        /// The subvolume.
        id: SubvolumeId,
        /// Both limits.
        quota: Quota,
    },
    /// Replaces the policy.
    SetPolicy {
        /// The subvolume.
        id: SubvolumeId,
        /// All settings, including unchanged ones.
        policy: SubvolumePolicy,
    },
    /// Replaces the snapshot schedule, which the leader carries out.
    SetSchedule {
        /// The subvolume.
        id: SubvolumeId,
        /// All retention counts.
        schedule: SnapshotSchedule,
    },
    /// Takes a snapshot. Returns [`CommandReply::Snapshot`].
    CreateSnapshot {
        /// The subvolume.
        id: SubvolumeId,
        /// The name in the `.snapshot` directory.
        name: String,
        /// The schedule that has requested it; `None` for an administrator.
        period: Option<SnapshotPeriod>,
        /// Identifies the request. If the name exists with the same token, the command succeeds.
        token: u64,
    },
    /// Deletes a snapshot if it exists. Its space is freed by [`SubvolumeChange::Reclaim`].
    DeleteSnapshot {
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// Deletes a bounded number of records that only deleted snapshots needed. The leader proposes
    /// it while [`MetaState::is_reclaiming`](crate::MetaState::is_reclaiming) holds.
    Reclaim,
}

/// A file system operation. Names are raw bytes, as the application passed them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub enum FsOp {
    /// Leases consecutive inode numbers to the session. Returns [`CommandReply::InodesLeased`].
    LeaseInodes {
        /// From 1 to [`INODE_LEASE_MAX`](dfs_common::commit::INODE_LEASE_MAX).
        count: u32,
    },
    /// Commits changes to files, in order. Each file succeeds or fails as a whole, independently of
    /// the others. Returns [`CommandReply::Committed`].
    Commit {
        /// The changes.
        files: Vec<FileCommit>,
    },
    /// Creates a directory.
    Mkdir {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: Vec<u8>,
        /// Permission bits.
        mode: u32,
        /// Bits to clear from `mode`, unless the directory has a default ACL.
        umask: u32,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
    /// Creates a symbolic link.
    Symlink {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: Vec<u8>,
        /// Target of the link.
        target: Vec<u8>,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
    },
    /// Creates a pipe, socket or device node, or an empty file.
    Mknod {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: Vec<u8>,
        /// Kind of the new inode; directories and symbolic links are rejected.
        kind: FileKind,
        /// Permission bits.
        mode: u32,
        /// Bits to clear from `mode`, unless the directory has a default ACL.
        umask: u32,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
        /// Device number.
        rdev: u32,
    },
    /// Adds a name to an inode.
    Link {
        /// Inode.
        ino: InodeId,
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: Vec<u8>,
    },
    /// Removes a name of anything except a directory.
    Unlink {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: Vec<u8>,
    },
    /// Removes an empty directory.
    Rmdir {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: Vec<u8>,
    },
    /// Renames or moves an entry.
    Rename {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: Vec<u8>,
        /// Target directory.
        new_parent: InodeId,
        /// Name in the target directory.
        new_name: Vec<u8>,
        /// Fail with `AlreadyExists` instead of replacing an entry.
        no_replace: bool,
        /// Swap the two entries.
        exchange: bool,
    },
    /// Changes attributes.
    SetAttr {
        /// Inode.
        ino: InodeId,
        /// The attributes to change.
        attrs: SetAttr,
    },
    /// Sets an extended attribute.
    SetXattr {
        /// Inode.
        ino: InodeId,
        /// Name.
        name: Vec<u8>,
        /// Value.
        value: Vec<u8>,
        /// Fail with `AlreadyExists` if the attribute exists.
        create: bool,
        /// Fail with `NoAttribute` if the attribute does not exist.
        replace: bool,
    },
    /// Removes an extended attribute.
    RemoveXattr {
        /// Inode.
        ino: InodeId,
        /// Name.
        name: Vec<u8>,
    },
    /// Removes a directory with everything in it, in constant time. The tree becomes one trash entry.
    RemoveTree {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: Vec<u8>,
    },
    /// Ends the session's right to modify files that it has created under the write-once policy.
    /// Other inodes are skipped. Returns [`CommandReply::Done`].
    Seal {
        /// At most [`COMMIT_FILES_MAX`](crate::COMMIT_FILES_MAX) files.
        inodes: Vec<InodeId>,
    },
    /// Restores a file or a tree from the trash.
    Restore {
        /// The trash entry.
        id: InodeId,
        /// Directory.
        parent: InodeId,
        /// Name in it; it must be free.
        name: Vec<u8>,
    },
}

/// The result of applying a command.
pub type ApplyResult = Result<CommandReply, ApplyError>;

/// The result of a successful command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CommandReply {
    /// The command took effect and has no result.
    Done,
    /// Of `InitCluster`.
    Cluster {
        /// The id from the first `InitCluster`.
        cluster_id: ClusterId,
    },
    /// Of `OpenSession`.
    Session {
        /// The client's session.
        session: SessionId,
    },
    /// Of `RegisterNode`.
    Node {
        /// The number of the storage node.
        node: NodeId,
        /// Whether the node is new.
        created: bool,
    },
    /// Of `Mutate`.
    Mutated {
        /// The inode that was created, changed, renamed or unlinked, after the operation.
        attr: Attr,
        /// For `Rename`: the inode that had the new name, after the operation.
        replaced: Option<Box<Attr>>,
    },
    /// Of [`FsOp::Commit`].
    Committed {
        /// For each file, its attributes directly after its commit, or why the commit failed.
        files: Vec<Result<Attr, ApplyError>>,
    },
    /// Of [`FsOp::LeaseInodes`].
    InodesLeased {
        /// The first number of the range.
        first: InodeId,
    },
    /// Of `Compact`.
    Compacted {
        /// Bytes of the file that now refer to the new chunk. If 0, the chunk is deleted.
        bytes: u64,
    },
    /// Of the commands about chunks.
    Chunks {
        /// The chunks that the command did not apply to, in its order.
        skipped: Vec<ChunkId>,
    },
    /// Of `DropTrash`.
    TrashDropped {
        /// Number of deleted entries.
        files: u64,
        /// Bytes of their content, not counting trees. Less space becomes free if other files or
        /// snapshots share chunks with them.
        bytes: u64,
    },
    /// Of [`SubvolumeChange::Create`].
    Subvolume {
        /// The new or existing subvolume.
        id: SubvolumeId,
    },
    /// Of [`SubvolumeChange::CreateSnapshot`].
    Snapshot {
        /// The new snapshot.
        id: SnapshotId,
    },
}
