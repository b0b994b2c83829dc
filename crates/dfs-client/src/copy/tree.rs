//! What the upload and the download of a tree share: statistics, limits and the handling of errors.
//!
//! An entry that fails is reported and skipped. Errors that every other entry would also hit end
//! the copy.

mod download;
mod upload;

pub use download::download_tree;
pub use upload::upload_tree;

use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::Error;

/// Number of directories in progress at a time.
const DIRECTORIES_PARALLEL: usize = 16;
/// Total size of the copies in progress, in MiB.
const IN_FLIGHT_MIB: usize = 64;
/// The maximum that one file counts towards [`IN_FLIGHT_MIB`], in MiB. A larger file is streamed,
/// and the client's memory budget limits its buffers.
const COPY_MIB_MAX: u64 = 16;

/// Result of a tree copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct TreeStats {
    /// Number of regular files that were copied.
    pub files: u64,
    /// Total size of these files in bytes, including holes.
    pub bytes: u64,
    /// Number of regular files that were skipped because their size and modification time matched.
    pub unchanged_files: u64,
    /// Number of directories, including the root of the tree.
    pub directories: u64,
    /// Number of symbolic links.
    pub symlinks: u64,
    /// Number of entries that failed. A directory that failed counts once.
    pub failed: u64,
}

/// A notification during a tree copy.
#[derive(Clone, Copy, Debug)]
pub enum TreeEvent<'a> {
    /// The work done since the previous such event, including unchanged files and holes.
    Progress {
        /// Number of regular files.
        files: u64,
        /// Bytes of regular files.
        bytes: u64,
    },
    /// An entry cannot be copied. The copy continues.
    Failed {
        /// Path relative to the root of the tree; empty for the root.
        path: &'a [u8],
        /// The cause.
        error: &'a Error,
    },
}

/// The statistics and limits that all parts of one copy share.
struct CopyLedger<'a> {
    on_event: &'a (dyn Fn(TreeEvent<'_>) + Sync),
    stats: Mutex<TreeStats>,
    /// One permit per MiB.
    in_flight: Semaphore,
}

impl<'a> CopyLedger<'a> {
    fn new(on_event: &'a (dyn Fn(TreeEvent<'_>) + Sync)) -> Self {
        Self {
            on_event,
            stats: Mutex::default(),
            in_flight: Semaphore::new(IN_FLIGHT_MIB),
        }
    }

    /// Waits until a copy of `bytes` may start. Each counts as at least 1 MiB, which also
    /// limits the number of small copies.
    async fn admit(&self, bytes: u64) -> SemaphorePermit<'_> {
        let mib = (bytes >> 20).clamp(1, COPY_MIB_MAX) as u32;
        let permit = self.in_flight.acquire_many(mib).await;
        permit.expect("the semaphore is never closed")
    }

    fn record_bytes(&self, bytes: u64) {
        (self.on_event)(TreeEvent::Progress { files: 0, bytes });
    }

    /// Counts a copied file, whose bytes have been passed to [`Self::record_bytes`].
    fn record_file(&self, size: u64) {
        let mut stats = self.stats.lock();
        stats.files += 1;
        stats.bytes = stats.bytes.saturating_add(size);
        drop(stats);
        (self.on_event)(TreeEvent::Progress { files: 1, bytes: 0 });
    }

    fn record_unchanged_file(&self, bytes: u64) {
        self.stats.lock().unchanged_files += 1;
        (self.on_event)(TreeEvent::Progress { files: 1, bytes });
    }

    fn record_directory(&self) {
        self.stats.lock().directories += 1;
    }

    fn record_symlink(&self) {
        self.stats.lock().symlinks += 1;
    }

    /// Reports the error of the entry at `path`. Returns the error instead if it is fatal.
    fn report(&self, path: &[u8], error: Error) -> Result<(), Error> {
        if is_fatal(&error) {
            return Err(error);
        }
        self.stats.lock().failed += 1;
        (self.on_event)(TreeEvent::Failed {
            path,
            error: &error,
        });
        Ok(())
    }

    /// Returns the value of `result`, or `None` after [`Self::report`] has handled its error.
    fn recover<T>(&self, path: &[u8], result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) => self.report(path, error).map(|()| None),
        }
    }

    fn stats(&self) -> TreeStats {
        *self.stats.lock()
    }
}

/// Whether the remaining entries would fail with the same error, each after its own deadline.
fn is_fatal(error: &Error) -> bool {
    match error.code() {
        // Other files may be on nodes that are reachable.
        _ if matches!(error, Error::ChunkUnavailable { .. }) => false,
        ErrorCode::NoSpace | ErrorCode::QuotaExceeded | ErrorCode::SessionExpired => true,
        code => code.is_retryable(),
    }
}
