//! The reasons for rejecting a command, and their mapping to [`ErrorCode`].
//!
//! Sessions cache errors for retries, so errors are stored: variants may only be
//! appended, and their fields never change.

use dfs_proto::status::RpcError;
use dfs_types::{
    ChunkId, CredentialId, ErrorCode, InodeId, NodeId, SessionId, StripeId, SubvolumeId,
    commit::INODE_NUMBER_LEASE_MAX,
    layout::FILE_SIZE_MAX,
    node::{NodeLiveness, NodeState},
};
use serde::{Deserialize, Serialize};

use crate::{
    limits::{COMMAND_RECORDS_MAX, COMMIT_FILES_MAX, MAINTENANCE_HOURS_MAX, NODE_TEXT_MAX},
    records::{ClusterSettings, RepairLimits},
};

/// Why a command was rejected. A rejected command changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ApplyError {
    /// A POSIX error of an operation on an inode.
    #[error("inode {ino}: {code}")]
    Inode {
        ino: InodeId,
        #[serde(with = "code_number")]
        code: ErrorCode,
    },
    /// A POSIX error of an operation on a directory entry. An overlong `name` is truncated.
    #[error("\"{}\" in directory {parent}: {code}", name.escape_ascii())]
    Entry {
        parent: InodeId,
        name: Vec<u8>,
        #[serde(with = "code_number")]
        code: ErrorCode,
    },

    #[error(
        "cannot lease {count} inode numbers: the count must be between 1 and {INODE_NUMBER_LEASE_MAX}"
    )]
    InvalidLeaseCount { count: u32 },
    #[error("cannot create inode {ino}: the number has not been leased")]
    InodeNotLeased { ino: InodeId },
    #[error("cannot commit {count} files at once: the limit is {COMMIT_FILES_MAX}")]
    TooManyFiles { count: u64 },
    #[error("cannot apply edit {index} to inode {ino}: {source}")]
    InvalidEdit {
        ino: InodeId,
        index: u64,
        source: InvalidEdit,
    },
    #[error("cannot commit chunk {chunk}: {source}")]
    InvalidChunk {
        chunk: ChunkId,
        source: InvalidChunk,
    },
    #[error(
        "cannot compact inode {ino} into chunk {chunk}: the sources must be ascending extents of \
         other chunks whose lengths add up to the length of the chunk"
    )]
    InvalidCompaction { ino: InodeId, chunk: ChunkId },
    #[error(
        "cannot move the content of inode {staged} to inode {ino}: it must be an unnamed file of \
         the same credential and subvolume, and the commit must only replace the content"
    )]
    InvalidMove { ino: InodeId, staged: InodeId },
    #[error(
        "cannot apply the change: it accesses more than {COMMAND_RECORDS_MAX} metadata records; \
         split it into smaller changes"
    )]
    WorkBudgetExceeded,
    #[error("cannot apply the change yet: the credential has too much work in progress")]
    CredentialBusy,
    #[error("entry {id} is not in the trash")]
    NotInTrash { id: InodeId },

    #[error("session {session} has expired")]
    SessionExpired { session: SessionId },
    #[error("request {seq} acknowledges its own response")]
    SelfAcknowledged { seq: u64 },
    #[error(
        "request {seq} of session {session} is a duplicate: responses up to {acked} were \
         acknowledged"
    )]
    AlreadyAcknowledged {
        session: SessionId,
        seq: u64,
        acked: u64,
    },
    #[error("session {session} has too many unacknowledged operations")]
    TooManyUnacknowledged { session: SessionId },
    #[error(
        "cannot keep the result of the commit: the credential has too many unacknowledged results; \
         commit fewer files at once"
    )]
    ResultTooLarge,

    #[error(
        "cannot register the node: a uuid, a name and an address of at most {NODE_TEXT_MAX} bytes each \
         are required"
    )]
    InvalidRegistration,
    #[error(
        "storage node {name} was removed from the cluster and cannot rejoin with this data \
         directory; to reuse the machine, start it with an empty data directory"
    )]
    RemovedNodeRejoined { name: String },
    #[error(
        "the data directories belong to storage node {name}; to continue with them, join with \
         `--name {name}`"
    )]
    DataOfOtherNode { name: String },
    #[error("storage node {name} at {address} is {state} and has this address")]
    NodeAddressInUse {
        name: String,
        address: String,
        state: NodeState,
    },
    #[error(
        "storage node {name} at {address} ({state}) has other data directories than this process; \
         if its disks are not mounted, mount them and restart it; if they are lost, run `dfsctl \
         node remove {name}`; if this is another machine, give it another name"
    )]
    NodeNameInUse {
        name: String,
        address: String,
        state: NodeState,
    },
    #[error("no storage node with id {node} is registered")]
    UnknownNode { node: NodeId },
    #[error("storage node {name} was already removed from the cluster")]
    NodeRemoved { name: String },
    #[error("storage node {name} has restarted in the meantime")]
    NodeRestarted { name: String },
    #[error("storage node {name} is {actual}, not {expected}")]
    LivenessChanged {
        name: String,
        expected: NodeLiveness,
        actual: NodeLiveness,
    },
    #[error(
        "storage node {name} is dead and cannot be drained; remove it once repair has replaced \
         its replicas"
    )]
    DrainOfDeadNode { name: String },
    #[error("storage node {name} is not drained yet")]
    DrainIncomplete { name: String },
    #[error(
        "storage node {name} is draining; run `dfsctl node undrain` before starting maintenance"
    )]
    MaintenanceOfDrainingNode { name: String },
    #[error("storage node {name} is dead, and its replicas are already being replaced")]
    MaintenanceOfDeadNode { name: String },
    #[error(
        "maintenance must end in the future and within {MAINTENANCE_HOURS_MAX} h; drain the node \
         for a longer outage"
    )]
    InvalidMaintenanceWindow,
    #[error("maintenance of {name} was extended")]
    MaintenanceExtended { name: String },
    #[error(
        "chunks may have come to depend on storage node {name} since it was checked; try again"
    )]
    DependenciesChanged { name: String },
    #[error("cannot drop the replicas of storage node {name}: it has not been removed")]
    NodeNotRemoved { name: String },

    #[error("cannot create a cluster with {settings:?}")]
    InvalidClusterSettings { settings: ClusterSettings },
    #[error(
        "cannot set replication {replication} with write quorum {write_quorum}: replication must \
         be at most {}, and the quorum between 1 and the replication",
        ClusterSettings::REPLICATION_MAX
    )]
    InvalidReplication { replication: u32, write_quorum: u32 },
    #[error(
        "cannot set {} repair streams per node and {} in total: the limits must be between 1 and \
         {} and between 1 and {}",
        limits.streams_per_node,
        limits.streams_total,
        RepairLimits::STREAMS_PER_NODE_MAX,
        RepairLimits::STREAMS_TOTAL_MAX
    )]
    InvalidRepairLimits { limits: RepairLimits },
    #[error("the trash retention must not be negative")]
    NegativeTrashRetention,
    #[error(
        "cannot delete orphan chunks after a metadata restore; run `dfsctl meta restore-finish` \
         first"
    )]
    RestoreUnfinished,
    #[error("the cluster was not restored, or the restore is already finished")]
    NotRestored,
    #[error("garbage collection is stopped: {source}")]
    GcHalted { source: RefcountUnderflow },
    #[error("the cluster is in safe mode and accepts no changes; see `dfsctl safe-mode status`")]
    SafeMode,
    #[error(
        "cannot leave safe mode: storage nodes have seen metadata that the leader lacks; `dfsctl \
         safe-mode status` shows the evidence and both ways out"
    )]
    TimelineConflict,

    #[error(
        "cannot open a session: the credential already has {limit}; close some, or join with \
         another credential"
    )]
    TooManySessions { limit: u64 },
    #[error("cannot lease inode numbers: the credential has leased too many recently")]
    LeaseRateExceeded,
    /// The inode is outside of the credential's subtree. To the client, this looks exactly like the
    /// error for an inode that does not exist.
    #[error("inode {ino}: {}", ErrorCode::NotFound)]
    HiddenInode { ino: InodeId },
    #[error("permission denied: the credential is restricted to {path}")]
    OutsideSubtree { path: String },
    #[error("cannot change anything: the credential is read-only")]
    ReadOnlyCredential,
    /// A POSIX permission check has failed for the user that the credential's identity mapping
    /// (root squash or a fixed user) makes the client act as.
    #[error("inode {ino}: {code} for the user that the credential maps to")]
    DeniedToIdentity {
        ino: InodeId,
        #[serde(with = "code_number")]
        code: ErrorCode,
    },
    #[error("{source}")]
    Security { source: SecurityError },
    #[error("cannot commit inode {ino}: the file has been modified, replaced or removed")]
    PreconditionFailed { ino: InodeId },

    #[error("cannot modify inode {ino}: snapshots are read-only")]
    ReadOnlySnapshot { ino: InodeId },
    #[error("cannot modify inode {ino}: {path} has the write-once policy")]
    WriteOnce { ino: InodeId, path: String },
    #[error("the quota of {limit} {unit} on {path} is exceeded; delete files or raise the quota")]
    QuotaExceeded {
        path: String,
        limit: u64,
        unit: String,
    },
    #[error(
        "the quota on {path} allows {limit} bytes of metadata, which are used up by inodes, \
         extents and extended attributes, including those of removed files; delete files and run \
         `dfsctl trash empty {path}`, or raise the byte quota"
    )]
    MetadataLimitExceeded { path: String, limit: u64 },
    #[error(
        "cannot give inode {ino} a name in directory {parent}: they are in different subvolumes"
    )]
    CrossSubvolume { ino: InodeId, parent: InodeId },
    #[error("subvolume {id} does not exist")]
    UnknownSubvolume { id: SubvolumeId },
    #[error(
        "cannot make {path} a subvolume: at most {limit} can be nested; remove one above or below \
         it with `dfsctl subvolume remove`"
    )]
    SubvolumesTooDeep { path: String, limit: u64 },
    #[error("cannot make {path} a subvolume: it has an entry named .snapshot; rename that first")]
    SnapshotNameInUse { path: String },
    #[error(
        "cannot finish creating the subvolume: {path} has a hard link outside of it, \
         {other}; remove one of the names or replace it with a copy"
    )]
    LinkedOutsideSubvolume { path: String, other: String },
    #[error("{path} is still being converted to a subvolume; see `dfsctl subvolume list`")]
    SubvolumeConverting { path: String },
    #[error("subvolume {path} has snapshots; delete them with `dfsctl snapshot remove` first")]
    SubvolumeHasSnapshots { path: String },
    #[error("{path} is a subvolume; run `dfsctl subvolume remove {path}` first")]
    TreeContainsSubvolume { path: String },
    #[error("cannot create another {kind}: the cluster has {limit}; delete some first")]
    SubvolumeLimit { kind: String, limit: u64 },
    #[error("{path} already has a snapshot named {name:?}; choose another name")]
    SnapshotExists { path: String, name: String },
    #[error("cannot use {name:?} as a snapshot name: it must be a valid file name")]
    InvalidSnapshotName { name: String },
    #[error(
        "cannot set {replicas} replicas: the number must be between 1 and {}",
        ClusterSettings::REPLICATION_MAX
    )]
    InvalidReplicaPolicy { replicas: u32 },
    #[error(
        "cannot allocate inode numbers: the cluster has used all of them; copy the files to a new \
         cluster"
    )]
    InodeNumbersExhausted,

    #[error("cannot apply a logged change: another client has changed directory {dir}")]
    ClaimLost { dir: InodeId },
    #[error("cannot record stripe {stripe}: {source}")]
    InvalidStripe {
        stripe: StripeId,
        source: InvalidStripe,
    },

    #[error("cannot modify {path}: it is the target of a mirror; see `dfsctl mirror promote`")]
    ReadOnlyMirror { path: String },
    #[error("{path}: {source}")]
    Mirror { path: String, source: MirrorError },
    #[error("cannot use the snapshot stream: {reason}")]
    InvalidStream { reason: String },

    #[error(
        "cannot put a directory into directory {parent}: the tree would be more than {limit} levels \
         deep; choose a place closer to the root, or remove the deepest directories"
    )]
    DirectoriesTooDeep { parent: InodeId, limit: u64 },
    #[error(
        "cannot restore entry {id}: another user has replaced its directory {path}; restore it \
         elsewhere and under another name with `dfsctl trash restore {id} --to PATH`"
    )]
    DirectoryReplaced { id: InodeId, path: String },
    #[error(
        "cannot restore entry {id}: the destination is not at its former path, which other users can \
         redirect in {path}; if you have chosen that destination, use another name for the file, or \
         upgrade dfsctl"
    )]
    PathRedirected { id: InodeId, path: String },
}

/// Why a change was rejected because of a mirror.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MirrorError {
    #[error("it has no such mirror or backup; see `dfsctl mirror list` and `dfsctl backup status`")]
    NotSource,
    #[error(
        "there is no target at this path; if it was renamed, give the source a token for the new path"
    )]
    NotTarget,
    #[error("another process is running the transfer, or its settings have changed")]
    Claimed,
    #[error("the target has moved on, because another process has sent to it")]
    Moved,
    #[error("the credentials, the interval or the token of a snapshot are missing")]
    InvalidSettings,
    #[error("a target retains between 1 and {limit} snapshots")]
    InvalidRetention { limit: u32 },
    #[error(
        "a new target must be empty; `dfsctl mirror reverse` replaces the content of a directory"
    )]
    NotEmpty,
    #[error(
        "a target cannot keep the subvolume {nested}; delete its snapshots, mirrors and backups, and give \
         the target at least its replicas and trash retention; or run `dfsctl subvolume remove {nested}`"
    )]
    NestedSubvolume { nested: String },
    #[error(
        "the source lacks the last snapshot of the target, so the metadata of one side has been restored, \
         or they are unrelated; compare `dfsctl snapshot list` on both, and to replace the target, run \
         `dfsctl mirror promote` and `dfsctl mirror reverse` there"
    )]
    NoCommonSnapshot,
    #[error("a snapshot of the target would be incomplete during a transfer; try again after it")]
    Receiving,
    #[error(
        "snapshot {name:?} is published, needed for the next transfer, or part of a snapshot of a \
         directory above"
    )]
    SnapshotHeld { name: String },
    #[error("a directory can be backed up to {limit} repositories; see `dfsctl backup remove`")]
    TooManyBackups { limit: usize },
    #[error("the URL of a repository can have at most {limit} bytes")]
    InvalidUrl { limit: usize },
    #[error("run `dfsctl mirror remove`, `dfsctl mirror promote` or `dfsctl backup remove` first")]
    InUse,
}

impl MirrorError {
    fn code(&self) -> ErrorCode {
        match self {
            Self::NotSource | Self::NotTarget => ErrorCode::NotFound,
            Self::Claimed | Self::Moved => ErrorCode::PreconditionFailed,
            Self::InvalidSettings
            | Self::InvalidRetention { .. }
            | Self::TooManyBackups { .. }
            | Self::InvalidUrl { .. } => ErrorCode::InvalidArgument,
            Self::NotEmpty => ErrorCode::NotEmpty,
            Self::NestedSubvolume { .. }
            | Self::NoCommonSnapshot
            | Self::Receiving
            | Self::SnapshotHeld { .. }
            | Self::InUse => ErrorCode::NotPermitted,
        }
    }
}

/// Why a new erasure-coded stripe was rejected. Usually a chunk or a node has changed while the
/// parity was being computed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidStripe {
    #[error("it exists already, or its members do not fit its scheme or share a node")]
    Malformed,
    #[error("node {node} is not in service")]
    NodeUnavailable { node: NodeId },
    #[error("chunk {chunk} was deleted, has lost a replica or has another policy")]
    MemberChanged { chunk: ChunkId },
    #[error("chunk {chunk} of a stripe that it replaces is still needed")]
    MemberLeftOut { chunk: ChunkId },
}

/// Rejects a command that has a field which cannot be parsed. No command from the log gets this
/// error, because the whole entry is validated before any of it is applied.
impl From<RpcError> for ApplyError {
    fn from(error: RpcError) -> Self {
        Self::inode(error.code, InodeId::ROOT)
    }
}

impl ApplyError {
    /// An error that names an inode.
    pub(crate) fn inode(code: ErrorCode, ino: InodeId) -> Self {
        Self::Inode { ino, code }
    }

    /// An error that names an entry of a directory. Sessions cache errors, and a rejected name can
    /// be as long as a request, so the name is truncated.
    pub(crate) fn entry(code: ErrorCode, parent: InodeId, name: &[u8]) -> Self {
        Self::Entry {
            parent,
            name: name[..name.len().min(dfs_types::name::NAME_MAX + 1)].to_vec(),
            code,
        }
    }

    pub(crate) fn stream(reason: &str) -> Self {
        let reason = reason.to_owned();
        Self::InvalidStream { reason }
    }

    /// Returns whether the error is caused by the restrictions of the caller's credential: its
    /// subtree, its read-only flag or its identity mapping.
    #[must_use]
    pub fn is_denial(&self) -> bool {
        matches!(
            self,
            Self::HiddenInode { .. }
                | Self::OutsideSubtree { .. }
                | Self::ReadOnlyCredential
                | Self::DeniedToIdentity { .. }
        )
    }

    /// Returns the code that the client receives.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Inode { code, .. }
            | Self::Entry { code, .. }
            | Self::DeniedToIdentity { code, .. } => *code,
            Self::HiddenInode { .. } | Self::UnknownSubvolume { .. } => ErrorCode::NotFound,
            Self::ReadOnlySnapshot { .. } | Self::ReadOnlyMirror { .. } => ErrorCode::ReadOnly,
            Self::Mirror { source, .. } => source.code(),
            Self::InvalidStream { .. } => ErrorCode::InvalidArgument,
            Self::InodeNumbersExhausted => ErrorCode::NoSpace,
            Self::DirectoriesTooDeep { .. } => ErrorCode::NameTooLong,
            Self::QuotaExceeded { .. } | Self::MetadataLimitExceeded { .. } => {
                ErrorCode::QuotaExceeded
            }
            Self::CrossSubvolume { .. } | Self::LinkedOutsideSubvolume { .. } => {
                ErrorCode::CrossDevice
            }
            Self::WriteOnce { .. }
            | Self::SubvolumesTooDeep { .. }
            | Self::SubvolumeConverting { .. }
            | Self::SubvolumeHasSnapshots { .. }
            | Self::TreeContainsSubvolume { .. }
            | Self::SubvolumeLimit { .. } => ErrorCode::NotPermitted,
            Self::SnapshotNameInUse { .. } | Self::SnapshotExists { .. } => {
                ErrorCode::AlreadyExists
            }
            Self::InvalidSnapshotName { .. } | Self::InvalidReplicaPolicy { .. } => {
                ErrorCode::InvalidArgument
            }
            Self::PreconditionFailed { .. } | Self::ClaimLost { .. } => {
                ErrorCode::PreconditionFailed
            }
            Self::OutsideSubtree { .. }
            | Self::DirectoryReplaced { .. }
            | Self::PathRedirected { .. } => ErrorCode::PermissionDenied,
            Self::ReadOnlyCredential | Self::SafeMode => ErrorCode::ReadOnly,
            Self::TooManySessions { .. } | Self::LeaseRateExceeded => ErrorCode::Overloaded,
            Self::NotInTrash { .. } | Self::UnknownNode { .. } | Self::NotRestored => {
                ErrorCode::NotFound
            }
            Self::NodeAddressInUse { .. } | Self::NodeNameInUse { .. } => ErrorCode::AlreadyExists,
            Self::InvalidEdit { source, .. } => match source {
                InvalidEdit::SliceOutOfRange => ErrorCode::InvalidArgument,
                InvalidEdit::FileTooLarge => ErrorCode::TooLarge,
            },
            Self::InvalidLeaseCount { .. }
            | Self::InodeNotLeased { .. }
            | Self::TooManyFiles { .. }
            | Self::InvalidCompaction { .. }
            | Self::InvalidStripe { .. }
            | Self::InvalidMove { .. }
            | Self::InvalidChunk { .. }
            | Self::SelfAcknowledged { .. }
            | Self::InvalidRegistration
            | Self::InvalidMaintenanceWindow
            | Self::InvalidClusterSettings { .. }
            | Self::InvalidReplication { .. }
            | Self::InvalidRepairLimits { .. }
            | Self::NegativeTrashRetention => ErrorCode::InvalidArgument,
            Self::RemovedNodeRejoined { .. }
            | Self::DataOfOtherNode { .. }
            | Self::NodeRemoved { .. }
            | Self::DrainOfDeadNode { .. }
            | Self::MaintenanceOfDrainingNode { .. }
            | Self::MaintenanceOfDeadNode { .. }
            | Self::NodeNotRemoved { .. }
            | Self::RestoreUnfinished
            | Self::TimelineConflict
            | Self::GcHalted { .. } => ErrorCode::NotPermitted,
            Self::NodeRestarted { .. }
            | Self::LivenessChanged { .. }
            | Self::DrainIncomplete { .. }
            | Self::DependenciesChanged { .. }
            | Self::MaintenanceExtended { .. } => ErrorCode::NodeStateConflict,
            Self::WorkBudgetExceeded | Self::ResultTooLarge => ErrorCode::TooLarge,
            Self::TooManyUnacknowledged { .. } | Self::CredentialBusy => ErrorCode::Overloaded,
            Self::Security { source } => source.code(),
            Self::SessionExpired { .. } => ErrorCode::SessionExpired,
            Self::AlreadyAcknowledged { .. } => ErrorCode::AlreadyAcknowledged,
        }
    }
}

/// Why one edit of a commit is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum InvalidEdit {
    #[error("the slice is empty or does not lie within a chunk of the commit")]
    SliceOutOfRange,
    #[error("the file would be larger than {FILE_SIZE_MAX} bytes")]
    FileTooLarge,
}

/// Why one chunk of a commit is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum InvalidChunk {
    #[error("the id is zero")]
    ZeroId,
    #[error("the length is {length} bytes, but must be between 1 and {chunk_size}")]
    InvalidLength { length: u32, chunk_size: u32 },
    #[error("the chunk is recorded with another length or SHA-256")]
    ContentMismatch,
    #[error("{replicas} known nodes have a replica, but the write quorum is {write_quorum}")]
    BelowQuorum {
        replicas: usize,
        write_quorum: usize,
    },
}

/// Encodes error codes by their wire numbers, which are fixed, and not by variant position, which
/// is not.
mod code_number {
    use dfs_types::ErrorCode;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(
        code: &ErrorCode,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_u32(*code as u32)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<ErrorCode, D::Error> {
        let number = u32::deserialize(deserializer)?;
        ErrorCode::from_wire(number)
            .ok_or_else(|| D::Error::custom(format!("unknown error code {number}")))
    }
}

/// The counter that was decremented below zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub enum RefcountUnderflow {
    /// The references from extents to a chunk.
    #[error("the reference count of chunk {0} underflowed")]
    Chunk(ChunkId),
    /// The link count of an inode.
    #[error("the link count of inode {0} underflowed")]
    Inode(InodeId),
}

/// Why a change of keys, tokens or credentials was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(test, derive(strum::VariantNames))]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum SecurityError {
    #[error("the cluster has no certificate authority yet")]
    NotSeeded,
    #[error(
        "cannot initialize the cluster's keys: the trust bundle lacks an authority or a capability \
         key, or has too many"
    )]
    InvalidSeed,
    #[error("cannot find the token; `dfsctl token list` shows the tokens")]
    UnknownToken,
    #[error(
        "credential {} has been revoked, and its key cannot be used again; run `dfsctl join TOKEN`, \
         which generates a new key",
        id.short()
    )]
    CredentialRevoked { id: CredentialId },
    #[error(
        "cannot add a certificate authority: another rotation is in progress; finish it with \
         `dfsctl ca retire`"
    )]
    RotationInProgress,
    #[error("cannot retire the certificate authorities: another rotation has started")]
    AuthorityChanged,
}

impl From<SecurityError> for ApplyError {
    fn from(source: SecurityError) -> Self {
        Self::Security { source }
    }
}

impl SecurityError {
    pub(crate) fn code(self) -> ErrorCode {
        match self {
            Self::NotSeeded => ErrorCode::Unavailable,
            Self::InvalidSeed => ErrorCode::InvalidArgument,
            Self::UnknownToken => ErrorCode::NotFound,
            Self::CredentialRevoked { .. } => ErrorCode::Unauthenticated,
            Self::RotationInProgress | Self::AuthorityChanged => ErrorCode::NotPermitted,
        }
    }
}
