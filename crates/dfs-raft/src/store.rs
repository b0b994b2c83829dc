//! The applied state of a metadata node: the Raft state machine and the store that holds its
//! checkpoints.
//!
//! ```text
//! DATA/raft/journal-0000000001    log and hard state; see the module wal
//! DATA/raft/MARK                  durable watermark of the log
//! DATA/store/state.redb           the state as of the latest checkpoint; see the module directory
//! ```

mod applied_state;
mod database;
mod directory;
mod record_stream;
mod settings;
mod state_machine;

#[cfg(test)]
mod tests;

use std::{io, path::PathBuf};

pub(crate) use applied_state::{AppliedState, CheckpointHeader};
use database::DatabaseError;
use dfs_fsm::kv::StoreFault;
pub(crate) use directory::{
    Checkpoint, LoadPermit, OpenedStore, STORE_DIRECTORY, StagedStore, StoreDir,
};
#[cfg(any(test, feature = "test-support"))]
pub(crate) use record_stream::decode_block;
pub(crate) use record_stream::{BlockEncoder, read_block};
pub use record_stream::{RecordStreamError, write_records};
pub use settings::StoreSettings;
pub use state_machine::{ChangeObserver, StoreStats};
pub(crate) use state_machine::{Snapshot, SnapshotBuilder, SnapshotData, StateMachine};

const RESYNC_HINT: &str = "Move the whole data directory away and start this node again: it then copies its data from the \
                      other metadata nodes. If there are none, run `dfs-meta rescue` on the directory instead";

/// The log or the store is unusable. Each message includes the next step.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The log cannot be opened.
    #[error("cannot open the log in {path}: {reason}. {RESYNC_HINT}")]
    Open {
        /// The directory of the log.
        path: PathBuf,
        /// Why it cannot be opened.
        reason: String,
    },

    /// The disk is too full to create the first log segment.
    #[error(
        "cannot open the log in {path}: the disk is full. Nothing is lost: free some space \
         and start this node again"
    )]
    Full {
        /// The directory of the log.
        path: PathBuf,
    },
    /// A record cannot be decoded.
    #[error("the log in {path} is damaged at {record}: {reason}. {RESYNC_HINT}")]
    Corrupt {
        /// The file, or the directory of the log.
        path: PathBuf,
        /// Location of the record in the log.
        record: String,
        /// The cause.
        reason: String,
    },
    /// The log ends before its durable watermark, a separate file that records how far the log had
    /// been flushed.
    #[error(
        "the log in {path} has lost changes that this node had acknowledged: {lost}. Move the whole data directory away and start this node \
         again: it then copies its data from the other metadata nodes. Only if none of them has the data: remove {mark} to continue without the lost changes"
    )]
    Lost {
        /// The file, or the directory of the log.
        path: PathBuf,
        /// What is missing.
        lost: String,
        /// The watermark file.
        mark: PathBuf,
    },
    /// The log is missing, but the store has a checkpoint.
    #[error(
        "{path} holds no log, although this node had one; starting without it could lose \
         acknowledged changes. If the log is on a separate disk, mount it; if it was moved, \
         move it back. If it is lost, move the whole data directory away and start this node \
         again: it then copies its data from the other metadata nodes. If there are none, run \
         `dfs-meta rescue` instead, which continues from the latest checkpoint"
    )]
    NoLog {
        /// The directory of the log.
        path: PathBuf,
    },
    /// The watermark file cannot be decoded.
    #[error(
        "{path} is damaged: {reason}. Move the whole data directory away and start this node again: it then copies its data from the other metadata nodes. Only if there are none: remove the file, which skips the check that the log is complete"
    )]
    Watermark {
        /// The damaged file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// There is a gap between the store and the start of the log, and no other member can close it.
    #[error(
        "the metadata store in {path} is missing, corrupt or outdated: the log starts after index \
         {purged}, and this node has no peer to copy the earlier changes from. Nothing was \
         deleted; a corrupt store is kept as state.damaged. Restore a backup into a new directory \
         with `dfs-meta restore`"
    )]
    NoStore {
        /// Directory of the store.
        path: PathBuf,
        /// Index up to which the log was purged.
        purged: u64,
    },
    /// A record cannot be read.
    #[error(
        "{0}. Check the disk and start this node again: it replaces a corrupt store with the data \
         of the other metadata nodes"
    )]
    Fault(#[from] StoreFault),
    /// The store cannot be opened or written.
    #[error("{0}. {next_step}", next_step = database_hint(.0))]
    Database(#[from] DatabaseError),
    /// A Raft snapshot or a backup is invalid.
    #[error(transparent)]
    Stream(#[from] RecordStreamError),
    /// Only one new store can be loaded at a time.
    #[error("another snapshot is being received")]
    Busy,
    /// Work on the blocking pool panicked or was cancelled.
    #[error("cannot complete an operation on the metadata store: {0}")]
    Task(#[from] tokio::task::JoinError),
    /// A part of the log or the store is intact, but this version cannot read it.
    #[error(
        "{path} is intact, but was written by another version of dfs-meta: {reason}. Nothing was changed: start that \
         version again"
    )]
    Version {
        /// The file, or the directory of the log.
        path: PathBuf,
        /// What cannot be read.
        reason: String,
    },
    /// The cluster uses a feature version that this release does not support.
    #[error(
        "the cluster uses feature version {found}, but this dfs-meta supports only up to \
         {known}. Nothing was changed: install the release that `dfsctl meta status` shows \
         for the other nodes, or the one that ran here before, and start this node again"
    )]
    FeatureVersion {
        /// The cluster's feature version.
        found: u32,
        /// The highest feature version that this release supports.
        known: u32,
    },
    /// A committed entry contains a command that this release does not understand.
    #[error(
        "cannot apply log entry {index}: {source}. Another release of dfs-meta wrote it. Nothing \
         was changed: install the release that the other nodes run, and start this node again"
    )]
    Command {
        /// Index of the entry.
        index: u64,
        /// The decoding error.
        source: dfs_fsm::DecodeError,
    },
    /// An I/O error.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory that was accessed.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl StoreError {
    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { path, source }
    }

    /// Whether the content of the store is damaged.
    fn is_store_corruption(&self) -> bool {
        matches!(
            self,
            Self::Fault(StoreFault::Corrupt(_)) | Self::Database(DatabaseError::Corrupt { .. })
        )
    }

    /// Whether a part of the log is corrupt, missing or on a bad sector.
    pub(crate) fn is_log_damage(&self) -> bool {
        match self {
            Self::Corrupt { .. } | Self::Lost { .. } | Self::Open { .. } => true,
            Self::Io { source, .. } => source.raw_os_error() == Some(libc::EIO),
            _ => false,
        }
    }

    /// Describes a corrupt or unreadable part of the log, without the next step. Returns `None` for
    /// all other errors.
    pub(crate) fn describe_damage(&self) -> Option<String> {
        match self {
            Self::Corrupt {
                path,
                record,
                reason,
            } => Some(format!("{} at {record}: {reason}", path.display())),
            Self::Io { path, source } => Some(format!("{}: {source}", path.display())),
            _ => None,
        }
    }
}

fn database_hint(error: &DatabaseError) -> &'static str {
    match error {
        DatabaseError::DiskFull { .. } => "Nothing is lost: free some space and try again",
        DatabaseError::Version { .. } => "Nothing was changed: start the previous version again",
        _ => "Check the disk",
    }
}

/// Runs `work` on the blocking pool.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    dfs_rpc::platform::spawn_blocking(work).await?
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Io { path, source } => {
                io::Error::new(source.kind(), format!("{}: {source}", path.display()))
            }
            other => io::Error::new(io::ErrorKind::InvalidData, other),
        }
    }
}
