//! Finds chunk files that were truncated, extended or made inaccessible, by reading only their
//! inodes.
//!
//! A full chunk report does not find such files: as long as the chunk ids match those that the
//! metadata leader expects, the report looks only at file names. Reading every footer would find
//! them, but would cost a hard disk a seek per file. So each file carries a *size stamp*: the
//! digits of its mtime below a millisecond are derived from the size that the file must have. A
//! write or `truncate` replaces the mtime, and `fsck` or a lost write changes the size but not the
//! mtime. Either way the stamp no longer matches the size, except by a chance of one in a million.
//! The check does not depend on any clock, and stores nothing but the mtime.
//!
//! The stamp is only a hint. A file without a matching stamp is *suspect*: its footer is read, and
//! if the footer is valid, the file is stamped. The footer of a file that an earlier release wrote,
//! or that was copied without its timestamps, is therefore read once.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    time::{Duration, Instant},
};

use dfs_types::ChunkId;
use parking_lot::Mutex;

use super::{chunk::ChunkInfo, error::EngineError, footer, shard};
use crate::io_queue::IoSlot;

/// Time from the end of one pass over the files to the start of the next.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// Number of files that one step checks. A step is one background I/O job, so on a busy hard disk,
/// other background jobs such as deletions wait until it ends.
const FILES_PER_STEP: usize = 4096;
const NANOS_PER_MILLI: u64 = 1_000_000;
/// The largest prime below [`NANOS_PER_MILLI`]. With a prime, the loss of whole blocks is no more
/// likely to keep the stamp valid than any other change of the size.
const STAMP_MODULUS: u64 = 999_983;

#[derive(Clone, Copy, Debug)]
enum CheckProgress {
    Checking { after: Option<ChunkId> },
    Waiting { until: Instant },
}

/// Tracks the periodic passes over the chunk files of one volume. The first pass is due when the
/// volume is opened.
#[derive(Debug)]
pub(super) struct FileChecker {
    progress: Mutex<CheckProgress>,
}

impl FileChecker {
    pub(super) fn new() -> Self {
        Self {
            progress: Mutex::new(CheckProgress::Checking { after: None }),
        }
    }

    /// Returns whether [`Self::step`] should be called.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        match *self.progress.lock() {
            CheckProgress::Checking { .. } => true,
            CheckProgress::Waiting { until } => now >= until,
        }
    }

    /// Checks the next files under `root`, in id order, and returns the chunks whose files are
    /// suspect. `list_ids(after, limit)` must return at most `limit` ids above `after`. Calls must
    /// not overlap.
    pub(super) fn step(
        &self,
        root: &Path,
        list_ids: impl FnOnce(Option<ChunkId>, usize) -> Result<Vec<ChunkId>, EngineError>,
    ) -> Result<Vec<ChunkId>, EngineError> {
        let after = match *self.progress.lock() {
            CheckProgress::Checking { after } => after,
            CheckProgress::Waiting { .. } => None,
        };
        let mut ids = list_ids(after, FILES_PER_STEP)?;
        *self.progress.lock() = if ids.len() < FILES_PER_STEP {
            CheckProgress::Waiting {
                until: Instant::now() + FILE_CHECK_INTERVAL,
            }
        } else {
            CheckProgress::Checking {
                after: ids.last().copied(),
            }
        };
        let slot = IoSlot::current();
        // SAFETY: `geteuid` has no arguments and cannot fail.
        let user = unsafe { libc::geteuid() };
        ids.retain(|id| {
            let metadata = fs::metadata(shard::chunk_path(root, *id));
            if let Some(slot) = &slot {
                slot.record_progress();
            }
            match metadata {
                Ok(metadata) => !is_stamped(&metadata) || may_be_inaccessible(&metadata, user),
                // Treat the file as suspect. The caller then opens it, which shows whether the
                // error affects only this file or the whole volume.
                Err(error) => error.kind() != io::ErrorKind::NotFound,
            }
        });
        Ok(ids)
    }
}

/// Sets the size stamp of a complete chunk file, which moves its mtime by less than a millisecond.
/// If that fails, as on a read-only disk, the next pass reads the file's footer.
///
/// The size comes from `info`, not from the inode. Otherwise a file that was truncated just after
/// its footer was read would be stamped as intact.
pub(super) fn stamp(file: &File, info: &ChunkInfo) {
    let stamped = file.metadata().and_then(|metadata| {
        let millisecond = metadata.modified()? - Duration::from_nanos(stamp_of(&metadata));
        let stamp = stamp_for(footer::file_bytes(info.length));
        file.set_modified(millisecond + Duration::from_nanos(stamp))
    });
    if let Err(error) = stamped {
        tracing::debug!(chunk = %info.id, %error, "cannot set the mtime of a chunk file");
    }
}

/// Returns the size stamp for a file of `file_bytes`. It is never zero, because zero is what a file
/// system or a copy with coarse timestamps leaves in these digits.
fn stamp_for(file_bytes: u64) -> u64 {
    file_bytes % STAMP_MODULUS + 1
}

fn stamp_of(metadata: &fs::Metadata) -> u64 {
    metadata.mtime_nsec().unsigned_abs() % NANOS_PER_MILLI
}

fn is_stamped(metadata: &fs::Metadata) -> bool {
    stamp_of(metadata) == stamp_for(metadata.len())
}

/// Returns whether `user` may lack the permission to read a file. Ignores groups and Linux
/// capabilities.
fn may_be_inaccessible(metadata: &fs::Metadata, user: u32) -> bool {
    let read_bit = if metadata.uid() == user { 0o400 } else { 0o004 };
    metadata.mode() & read_bit == 0
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn pass_continues_after_a_full_step_and_repeats_after_the_interval() {
        let root = tempfile::tempdir().expect("tmp");
        let checker = FileChecker::new();
        let id = ChunkId([1; ChunkId::LEN]);
        let step = |expected_after: Option<ChunkId>, files: usize| {
            let suspects = checker.step(root.path(), |after, _| {
                assert_eq!(after, expected_after);
                Ok(vec![id; files])
            });
            assert!(suspects.expect("lists").is_empty(), "the files are gone");
        };
        step(None, FILES_PER_STEP);
        assert!(checker.is_due(Instant::now()));
        step(Some(id), 1);
        assert!(!checker.is_due(Instant::now()));
        assert!(checker.is_due(Instant::now() + FILE_CHECK_INTERVAL));
        step(None, 0);
    }

    #[test]
    fn private_file_of_another_user_is_suspect() {
        let file = tempfile::tempfile().expect("tmp");
        let private = fs::Permissions::from_mode(0o600);
        file.set_permissions(private).expect("chmod");
        let metadata = file.metadata().expect("stat");
        assert!(!may_be_inaccessible(&metadata, metadata.uid()));
        assert!(may_be_inaccessible(&metadata, metadata.uid() + 1));
    }
}
