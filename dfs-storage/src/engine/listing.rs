//! Lists the chunk files of a volume in id order, a page at a time. Full chunk reports, in which a
//! node sends all its replicas to the metadata leader, and the scrub use these listings.

use std::{
    io,
    path::Path,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use dfs_types::ChunkId;

use super::{
    chunk::{ChunkEntry, ChunkPage},
    error::{EngineError, is_file_error},
    shard,
    stored_chunk::StoredChunk,
};
use crate::io_queue::IoSlot;

/// Maximum threads that open the files of a page, and minimum files per thread. A rotating disk
/// serves parallel requests faster than sequential ones.
const OPEN_THREADS: usize = 8;
const FILES_PER_THREAD_MIN: usize = 16;

/// Attempts before a directory counts as unreadable, and the delay between them.
const LIST_ATTEMPTS: u32 = 15;
const LIST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time limit for all attempts to list one directory. A bad sector can take seconds per read, and a
/// volume is taken offline as hung if an operation makes no progress for minutes.
const LIST_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of unreadable directories that one `DirLister` may skip. Each call of `ids` has
/// its own lister, so a full chunk report, which takes many calls, may skip more in total.
const UNREADABLE_MAX: usize = 2;
/// Maximum number of permission errors per page. More than this indicates a problem with the whole
/// volume.
const PERMISSION_ERRORS_MAX: usize = 16;
/// Attempts to open a chunk file and read its footer, the description of the chunk at the end of
/// the file, before an I/O error counts as permanent.
const OPEN_ATTEMPTS: usize = 4;

/// Counts the progress of opening volumes in this process, such as each directory that was scanned
/// or retried. Startup watches it to tell a slow disk from a hung one.
static SCAN_PROGRESS: AtomicU64 = AtomicU64::new(0);

/// Returns a counter that increases while a startup scan makes progress.
pub(crate) fn scan_progress() -> u64 {
    SCAN_PROGRESS.load(Ordering::Relaxed)
}

/// Records that a startup scan has made progress.
pub(super) fn record_scan_progress() {
    SCAN_PROGRESS.fetch_add(1, Ordering::Relaxed);
}

/// Lists one page of a full chunk report.
pub(super) fn page(
    root: &Path,
    after: Option<ChunkId>,
    limit: usize,
) -> Result<ChunkPage, EngineError> {
    let mut page = ChunkPage::default();
    let permission_errors = AtomicUsize::new(0);
    let mut after = after;
    let slot = IoSlot::current();
    let open = |id: &ChunkId| {
        let opened = open(root, *id, &permission_errors);
        if let Some(slot) = &slot {
            slot.record_progress();
        }
        opened
    };
    // Damaged chunks do not count against the limit. The caller starts the next page after the last
    // entry of `page.chunks`, which has only the valid chunks. A page that was filled with damaged
    // chunks would give it no position from which to continue.
    while !page.last && page.chunks.len() < limit {
        let remaining = limit - page.chunks.len();
        let ids = ids(root, after, remaining)?;
        page.last = ids.len() < remaining;
        after = ids.last().copied().or(after);
        let files_per_thread = ids.len().div_ceil(OPEN_THREADS).max(FILES_PER_THREAD_MIN);
        let opened: Vec<Result<Vec<OpenOutcome>, EngineError>> = std::thread::scope(|scope| {
            let threads: Vec<_> = ids
                .chunks(files_per_thread)
                .map(|ids| scope.spawn(move || ids.iter().map(open).collect()))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("opening files does not panic"))
                .collect()
        });
        for opened in opened {
            opened?.into_iter().for_each(|opened| match opened {
                OpenOutcome::Valid(entry) => page.chunks.push(entry),
                OpenOutcome::Damaged(id) => page.damaged(id),
                OpenOutcome::Deleted => {}
            });
        }
    }
    Ok(page)
}

/// Returns at most `limit` chunk ids above `after`, in order.
pub(super) fn ids(
    root: &Path,
    after: Option<ChunkId>,
    limit: usize,
) -> Result<Vec<ChunkId>, EngineError> {
    let mut chunk_ids = Vec::new();
    let lister = DirLister::default();
    let slot = IoSlot::current();
    let first_dir = after.map_or([0, 0], |id| [id.0[0], shard::leaf_of(id)]);
    for top in shard::subdirs(root).map_err(|e| EngineError::io("list", root, e))? {
        let dir = shard::top_dir(root, top);
        if top < first_dir[0] {
            continue;
        }
        for leaf in lister.list(&dir, shard::subdirs)? {
            if [top, leaf] < first_dir {
                continue;
            }
            let dir = shard::leaf_dir(root, top, leaf);
            chunk_ids.extend(lister.list(&dir, |dir| ids_after(dir, top, leaf, after))?);
            if let Some(slot) = &slot {
                slot.record_progress();
            }
            if chunk_ids.len() >= limit {
                chunk_ids.truncate(limit);
                return Ok(chunk_ids);
            }
        }
    }
    Ok(chunk_ids)
}

/// Reads the chunk directories of one volume, with retries.
#[derive(Debug)]
pub(super) struct DirLister {
    retry_delay: Duration,
    unreadable_dirs: AtomicUsize,
}

impl Default for DirLister {
    fn default() -> Self {
        Self::new(LIST_RETRY_DELAY)
    }
}

impl DirLister {
    fn new(retry_delay: Duration) -> Self {
        Self {
            retry_delay,
            unreadable_dirs: AtomicUsize::new(0),
        }
    }

    /// Lists `dir`. A directory that stays unreadable is treated as empty, so its replicas are
    /// considered lost until a later report can read it. If several directories are unreadable, the
    /// disk is failing and the call returns an error.
    pub(super) fn list<T: Default>(
        &self,
        dir: &Path,
        list: impl Fn(&Path) -> io::Result<T>,
    ) -> Result<T, EngineError> {
        let started = Instant::now();
        let mut tries = 1;
        let error = loop {
            match list(dir) {
                Ok(found) => return Ok(found),
                Err(error) if !is_file_error(&error) => {
                    return Err(EngineError::io("list", dir, error));
                }
                Err(error) if tries >= LIST_ATTEMPTS || started.elapsed() >= LIST_RETRY_TIMEOUT => {
                    break error;
                }
                Err(_) => tries += 1,
            }
            // Retries are slow but bounded, so they count as progress.
            record_scan_progress();
            // Transient errors, such as a path failover, clear within seconds.
            std::thread::sleep(self.retry_delay);
        };
        if self.unreadable_dirs.fetch_add(1, Ordering::Relaxed) >= UNREADABLE_MAX {
            return Err(EngineError::io("list", dir, error));
        }
        tracing::error!(path = %dir.display(), %error, "cannot read a chunk directory; its replicas are reported as missing");
        Ok(T::default())
    }
}

fn ids_after(dir: &Path, top: u8, leaf: u8, after: Option<ChunkId>) -> io::Result<Vec<ChunkId>> {
    let mut ids = Vec::new();
    for entry in shard::read_dir(dir)?.into_iter().flatten() {
        ids.extend(
            shard::parse_chunk_name(&entry?.file_name(), top, leaf)
                .filter(|id| after.is_none_or(|after| *id > after)),
        );
    }
    ids.sort_unstable();
    Ok(ids)
}

/// Result of opening a chunk file.
enum OpenOutcome {
    Valid(ChunkEntry),
    Damaged(ChunkId),
    /// Deleted since its directory was read.
    Deleted,
}

fn open(
    root: &Path,
    id: ChunkId,
    permission_errors: &AtomicUsize,
) -> Result<OpenOutcome, EngineError> {
    let path = shard::chunk_path(root, id);
    let open = || StoredChunk::open_file(&path, id);
    // The leader considers a replica lost if the page omits it, so retry transient errors.
    let opened = (1..OPEN_ATTEMPTS).fold(open(), |opened, _| match opened {
        Err(EngineError::Io { .. }) => open(),
        done => done,
    });
    match opened {
        Ok(chunk) => Ok(OpenOutcome::Valid(chunk.info().entry())),
        Err(EngineError::Missing(_)) => Ok(OpenOutcome::Deleted),
        Err(EngineError::Corrupt { .. }) => Ok(OpenOutcome::Damaged(id)),
        // One unreadable sector must not hide all other chunks. Other errors (out of descriptors or
        // memory) may be transient and fail the page.
        Err(EngineError::Io { source, .. }) if is_file_error(&source) => {
            Ok(OpenOutcome::Damaged(id))
        }
        // The file may have been restored from a backup with the wrong owner. Once that is
        // corrected, the next full chunk report lists the replica again.
        Err(EngineError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
            if permission_errors.fetch_add(1, Ordering::Relaxed) >= PERMISSION_ERRORS_MAX {
                let cause = io::Error::other("permission denied for many chunk files");
                return Err(EngineError::io(
                    "list",
                    path.parent().unwrap_or(root),
                    cause,
                ));
            }
            tracing::error!(path = %path.display(), "cannot read a chunk file: permission denied; the replica is reported as missing \
             until its owner is corrected");
            Ok(OpenOutcome::Damaged(id))
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_unreadable_directories_are_skipped_but_many_fail() {
        let dir = Path::new("/chunks/00");
        let lister = DirLister::new(Duration::ZERO);
        let fails =
            |errno: i32| move |_: &Path| Err::<Vec<u8>, _>(io::Error::from_raw_os_error(errno));
        let attempts = std::cell::Cell::new(0);
        let fails_twice = |_: &Path| {
            attempts.set(attempts.get() + 1);
            if attempts.get() < 3 {
                Err(io::Error::from_raw_os_error(libc::EIO))
            } else {
                Ok(vec![7_u8])
            }
        };
        assert_eq!(
            lister
                .list(dir, fails_twice)
                .expect("the third attempt succeeds"),
            [7]
        );
        for errno in [libc::EMFILE, libc::EACCES] {
            assert!(
                lister.list(dir, fails(errno)).is_err(),
                "the error is not specific to the directory"
            );
        }
        for _ in 0..UNREADABLE_MAX {
            assert!(
                lister
                    .list(dir, fails(libc::EIO))
                    .expect("skipped")
                    .is_empty()
            );
        }
        assert!(lister.list(dir, fails(libc::EIO)).is_err());
    }
}
