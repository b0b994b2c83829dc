//! Raft log commands and their results.
//!
//! Commands are the protobuf messages of `proto/dfs/v1/log.proto`, which documents their effects.
//! Sessions store replies for retries with postcard, which identifies variants and fields by
//! position. Variants may therefore only be appended to the reply types, and their fields never
//! change.
//!
//! All metadata nodes must derive the same state from the same log, also during a rolling upgrade.
//! Behaviour therefore depends on the cluster's **feature version**,
//! [`ClusterHeader::feature_version`](crate::ClusterHeader::feature_version), never on the software
//! release. The leader raises the feature version once every member supports the higher one. A
//! release that changes any of the following increments [`FEATURE_VERSION_MAX`] and keeps the old
//! behaviour until the new version is active:
//!
//! - the effects of commands, including their errors and events;
//! - the limits that commands enforce, such as [`EVENTS_MAX`](crate::EVENTS_MAX);
//! - the variants and fields of anything in the log or in the store: the commands,
//!   [`EventKind`](crate::EventKind) and the records.
//!
//! The `recorded` test detects most accidental changes.
//!
//! [`ClusterHeader::feature_version`]: crate::ClusterHeader::feature_version

#[cfg(test)]
mod tests;
pub(crate) mod validation;

/// A state transition: the `oneof` of the message `LogCommand`.
pub use dfs_proto::v1::log_command::Kind as Command;
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{self, change_mirror_request::Change as MirrorChange, mutate_request::Op},
};
use dfs_types::{
    Attr, ChunkId, ChunkRef, ClusterId, InodeId, NodeId, SessionId, SnapshotId, SubvolumeId,
};
use prost::Message as _;
use serde::{Deserialize, Serialize};

pub use self::validation::validate;
use crate::{
    error::ApplyError,
    records::{FileExtent, index_chunks},
};

/// The highest feature version that this release supports.
///
/// Version 2 behaves like version 1. Release 0.2.0 supported only version 1, and release 0.3.0 went
/// straight to version 3. The test log in `tests/recorded.txt` nevertheless activates version 2: it
/// has to contain every command, including `SetFeatureVersion`, and the state machine does not
/// compare a new version with this constant. The commands that follow in that log have the results
/// of release 0.2.0, which must never change, so version 2 cannot be given an effect.
pub const FEATURE_VERSION_MAX: u32 = 4;

/// The feature version from which a directory remembers what other sessions have changed in it
/// since the claim of a write-behind session ended (see `records::claim`). From the same version, a
/// commit fails with `ChunkMissing` if node removals have left a new chunk below the write quorum,
/// so that the client can upload the chunk again.
pub(crate) const CLAIM_HISTORY_VERSION: u32 = 3;

/// The feature version from which mirrors and backups retain snapshots by age, the record of a
/// backup says when it was verified and whether it is damaged, a mirror skips data that its source
/// has lost, safe mode allows snapshots, backups and restores, and storage nodes can be fenced.
pub const RESCUE_VERSION: u32 = 3;

/// The feature version from which creating or replacing an erasure-coded stripe keeps the replicas
/// and the parity that earlier metadata backups refer to.
pub(crate) const EARLIER_LAYOUT_VERSION: u32 = 3;

/// The feature version from which other events cannot displace audit events.
pub(crate) const AUDIT_LIMITS_VERSION: u32 = 3;

/// The feature version from which the Raft log records that a session has lost its exclusive leases
/// by timeout. A later leader needs that record to decide whether the session may still create a
/// file under a name that it had leased.
pub const EXCLUSIVE_NAMES_VERSION: u32 = 3;

/// The feature version from which storage nodes have storage classes, and policies can choose a
/// class and expire files.
pub const LIFECYCLE_VERSION: u32 = 3;

/// The feature version from which the trash tells expired and salvaged files from removed ones.
pub(crate) const TRASH_REASONS_VERSION: u32 = 4;

/// The feature version from which directories expire by their own age and permissions, and an
/// exemption from expiry overrides the S3 lifecycle rules below it.
pub(crate) const CONSERVATIVE_EXPIRY_VERSION: u32 = 4;

/// The feature version from which the Raft log records which sessions may hold file locks, and
/// which have not reported their name reservations in time. A new leader reads these marks.
pub const SESSION_MARKS_VERSION: u32 = 4;

/// The feature version from which the leader, instead of the state machine, limits the number of
/// sessions of an unrestricted credential. The leader derives the limit from its memory.
pub(crate) const LEADER_SESSION_LIMIT_VERSION: u32 = 4;

/// The feature version from which one part of a tree cannot stop the mirroring of the whole tree by
/// being too deep, having too many extended attributes, or having lost data.
pub(crate) const MIRROR_ISOLATION_VERSION: u32 = 4;

/// The feature version from which the record of a chunk says whether a storage node has confirmed
/// it.
pub(crate) const UNCONFIRMED_CHUNKS_VERSION: u32 = 4;

/// The feature version from which the target of a mirror records exemptions from expiry, and expiry
/// is suspended after the target of a mirror is made writable, the metadata is restored, or a
/// removed tree is restored from the trash.
pub(crate) const EXPIRY_FAILOVER_VERSION: u32 = 4;

/// The feature version from which the subvolume of an S3 lifecycle rule invalidates only its own
/// inodes when it is created or removed, and is removed together with its directory or a tree that
/// contains it.
pub const RULE_SUBVOLUMES_VERSION: u32 = 4;

/// The feature version from which the files that share chunks with another subvolume are listed, so
/// that their data can be copied into chunks that follow the policy of the file's own subvolume.
pub(crate) const CLONED_FILES_VERSION: u32 = 4;

/// The feature version from which a trash entry is not restored if another user has replaced a
/// directory on its former path.
pub(crate) const RESTORE_OWNER_VERSION: u32 = 4;

/// Like [`feature_version_of`], for a change of a mirror or backup. A node of an earlier release
/// would ignore the new fields, and so derive another state.
#[must_use]
pub fn feature_version_of_mirror_change(change: &MirrorChange) -> u32 {
    let is_new = match change {
        MirrorChange::SetSource(settings) => {
            settings.periodic.is_some() || settings.verification_period_s != 0
        }
        MirrorChange::SetTarget(settings) => settings.periodic.is_some(),
        MirrorChange::Release(release) => release.condition.is_some(),
        _ => false,
    };
    if is_new { RESCUE_VERSION } else { 1 }
}

fn is_lost_range(record: &v1::StreamRecord) -> bool {
    matches!(
        record.kind,
        Some(v1::stream_record::Kind::Range(v1::StreamRange {
            content: Some(v1::stream_range::Content::LostBytes(_)),
            ..
        }))
    )
}

/// Returns the feature version that has introduced `op`. The leader must not propose it before that
/// version is active, because a node of an earlier release stops at an entry that it cannot decode.
#[must_use]
pub fn feature_version_of(op: &Op) -> u32 {
    match op {
        Op::Rename(op) if op.whiteout.is_some() => 3,
        Op::Unlink(op) if op.expected_ino != 0 => 3,
        Op::ClaimDirectories(_) => 3,
        Op::Rmdir(op) if op.ends_rule || !op.subdirectories.is_empty() => RULE_SUBVOLUMES_VERSION,
        Op::Restore(op) if op.is_relocation => RESTORE_OWNER_VERSION,
        Op::Receive(request) if request.allows_unlisted_files => MIRROR_ISOLATION_VERSION,
        Op::Receive(v1::Receive {
            page: Some(page), ..
        }) if page.exemptions.is_some() => EXPIRY_FAILOVER_VERSION,
        Op::Receive(v1::Receive {
            page: Some(page), ..
        }) if page.records.iter().any(is_lost_range) => RESCUE_VERSION,
        Op::Batch(batch) => {
            let ops = batch.changes.iter().filter_map(v1::LoggedChange::op);
            ops.map(feature_version_of).fold(1, u32::max)
        }
        Op::Commit(_)
        | Op::Mkdir(_)
        | Op::Symlink(_)
        | Op::Mknod(_)
        | Op::Link(_)
        | Op::Unlink(_)
        | Op::Rmdir(_)
        | Op::Rename(_)
        | Op::SetAttr(_)
        | Op::SetXattr(_)
        | Op::RemoveXattr(_)
        | Op::Restore(_)
        | Op::LeaseInodes(_)
        | Op::RemoveTree(_)
        | Op::Seal(_)
        | Op::Receive(_) => 1,
    }
}

/// One Raft log entry: a batch of commands with the time needed to apply them
/// deterministically.
#[derive(Clone, PartialEq, Debug)]
pub struct CommandBatch {
    /// The leader's clock, nanoseconds since the Unix epoch.
    pub now_ns: i64,
    /// Applied in order. Each must pass [`validate`].
    pub commands: Vec<Command>,
}

impl CommandBatch {
    /// Decodes a `LogBatch` message, and [validates](validate) all of its commands, so that a node
    /// applies either the whole entry or none of it.
    ///
    /// # Errors
    /// The message is malformed, or any of its commands is unknown to this release.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let batch = v1::LogBatch::decode(bytes)?;
        let mut commands = Vec::with_capacity(batch.commands.len());
        for (index, command) in batch.commands.into_iter().enumerate() {
            let invalid = |source| DecodeError::Command { index, source };
            let command = validation::known(command.kind, "command").map_err(invalid)?;
            validate(&command).map_err(invalid)?;
            commands.push(command);
        }
        Ok(Self {
            now_ns: batch.now_ns,
            commands,
        })
    }

    /// Encodes the batch as a `LogBatch` message without a proposer.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let commands = self.commands.into_iter();
        let batch = v1::LogBatch {
            now_ns: self.now_ns,
            commands: commands
                .map(|kind| v1::LogCommand { kind: Some(kind) })
                .collect(),
            proposer: 0,
        };
        batch.encode_to_vec()
    }
}

/// A log entry is not a command batch that this release understands.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a protobuf message of the expected type.
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    /// A command is unknown or malformed.
    #[error("command {index}: {}", source.message)]
    Command {
        /// Position of the command in its batch, from 0.
        index: usize,
        /// Why the command is invalid.
        source: RpcError,
    },
}

/// Returns the command that repoints `sources`, which are ascending extents of the file `ino`, to
/// their concatenation `chunk`.
#[must_use]
pub fn compaction_command(ino: InodeId, chunk: &ChunkRef, sources: &[FileExtent]) -> Command {
    let (chunks, extents) = index_chunks(sources);
    Command::Compact(v1::LogCompact {
        ino: ino.0,
        chunk: Some(chunk.into()),
        sources: extents.into_iter().map(Into::into).collect(),
        source_chunk_ids: chunks.iter().map(|id| id_bytes(id.as_bytes())).collect(),
    })
}

/// The result of applying a command.
pub type ApplyResult = Result<CommandReply, ApplyError>;

/// The result of a successful command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub enum CommandReply {
    /// The command took effect and has no result.
    Done,
    /// The reply to `InitCluster`.
    Cluster {
        /// The id from the first `InitCluster`.
        cluster_id: ClusterId,
    },
    /// The reply to `OpenSession`.
    Session {
        /// The client's session.
        session: SessionId,
    },
    /// The reply to `RegisterNode`.
    Node {
        /// The number of the storage node.
        node: NodeId,
        /// Whether the node is new.
        created: bool,
    },
    /// The reply to a `Mutate` command whose operation concerns one inode.
    Mutated {
        /// The inode that was created, changed, renamed or unlinked, after the operation.
        attr: Attr,
        /// For `Rename`: the inode that had the new name, after the operation.
        replaced: Option<Box<Attr>>,
    },
    /// The reply to the operation `Commit`.
    Committed {
        /// For each file, its attributes directly after its commit, or why the commit failed.
        files: Vec<Result<Attr, ApplyError>>,
    },
    /// The reply to the operation `LeaseInodes`.
    InodesLeased {
        /// The first number of the range.
        first: InodeId,
    },
    /// The reply to `Compact`.
    Compacted {
        /// Bytes of the file that now refer to the new chunk. If 0, the chunk is deleted.
        bytes: u64,
    },
    /// The reply to the commands that list chunks, such as `ReplicasAdded` and `DeleteOrphans`.
    Chunks {
        /// The chunks that the command did not apply to, in the order in which the command lists
        /// them.
        skipped: Vec<ChunkId>,
    },
    /// The reply to `DropTrash`.
    TrashDropped {
        /// Number of deleted entries.
        files: u64,
        /// Bytes of their content, not counting trees. Less space becomes free if other files or
        /// snapshots share chunks with them.
        bytes: u64,
    },
    /// The reply to `LogSubvolume.create`.
    Subvolume {
        /// The new or existing subvolume.
        id: SubvolumeId,
    },
    /// The reply to `LogSubvolume.create_snapshot`.
    Snapshot {
        /// The new snapshot.
        id: SnapshotId,
    },
    /// The reply to the operation `Batch`, which carries a client's write-behind changes.
    BatchApplied {
        /// Number of changes that were applied.
        changes: u32,
        /// The attributes of each committed file directly after its commit. Empty if an earlier
        /// session has applied the batch.
        files: Vec<Attr>,
        /// Why the change after the applied ones has failed; `None` if all were applied.
        error: Option<Box<ApplyError>>,
    },
    /// The reply to `ExpireFiles`.
    FilesExpired {
        /// Number of removed names, not counting directories.
        files: u64,
        /// Bytes of their content.
        bytes: u64,
    },
}

impl CommandReply {
    /// Returns the number of files for which the reply has a result.
    pub(crate) fn file_count(&self) -> usize {
        match self {
            Self::Committed { files } => files.len(),
            Self::BatchApplied { files, .. } => files.len(),
            _ => 0,
        }
    }
}
