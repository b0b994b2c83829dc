//! Walks the directories of chunks: counts the chunks at start, and reads pages of the inventory.

use std::{
    io,
    path::Path,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use dfs_common::ChunkId;

use super::{EngineError, Held, Page, disk, shard, shard::Shards};
use crate::pool::PoolPlace;

/// Threads that count at start. On a cold disk stat has to wait, so more threads than cores help. A spinning disk gains
/// nothing from more than this.
const SCAN_THREADS: usize = 4;

/// Most threads that open the files of a page, and the smallest number of files for each thread. A disk that has to
/// seek serves many requests faster in parallel than one after the other.
const OPEN_THREADS: usize = 8;
const OPEN_EACH_MIN: usize = 16;

/// How often a directory is read before it counts as unreadable, and the pause between two attempts.
const LISTED_MAX: u32 = 15;
const LISTED_PAUSE: Duration = if cfg!(test) {
    Duration::from_millis(1)
} else {
    Duration::from_secs(1)
};
/// No more attempts after this time: a bad sector may take seconds each time, and a call that takes minutes would count as
/// one that hangs.
const LISTED_FOR: Duration = Duration::from_secs(15);
/// Most unreadable directories that one call may skip.
const UNREADABLE_MAX: usize = 2;
/// Most files of a page that the process may lack the permission to read. A few were mishandled one by one; if there
/// are more, the disk as a whole is affected.
const FORBIDDEN_MAX: usize = 16;
/// How often a footer is read before it counts as unreadable.
const OPENED_MAX: usize = 4;

/// Number of directories counted by this process. It shows that a start makes progress.
static COUNTED: AtomicU64 = AtomicU64::new(0);

/// Number of chunk directories that were counted since this process started.
pub fn counted() -> u64 {
    COUNTED.load(Ordering::Relaxed)
}

/// The files on a disk.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(super) struct Count {
    pub(super) bytes: u64,
    pub(super) chunks: u64,
    pub(super) foreign: u64,
}

/// Counts all chunks by name and size; footers are not read.
pub(super) fn count(shards: &Shards) -> Result<Count, EngineError> {
    let root = shards.root();
    shard::sync_file_system(root).map_err(|e| EngineError::io("sync", root, e))?;
    let tops = shard::subdirs(root).map_err(|e| EngineError::io("list", root, e))?;
    let next = AtomicUsize::new(0);
    let lister = Lister::default();
    let worker = || {
        let mut count = Count::default();
        while let Some(top) = tops.get(next.fetch_add(1, Ordering::Relaxed)) {
            count_top(shards, *top, &lister, &mut count)?;
        }
        Ok(count)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..SCAN_THREADS).map(|_| scope.spawn(worker)).collect();
        threads
            .into_iter()
            .try_fold(Count::default(), |sum, thread| {
                let part: Result<Count, EngineError> =
                    thread.join().expect("counting does not panic");
                let part = part?;
                Ok(Count {
                    bytes: sum.bytes + part.bytes,
                    chunks: sum.chunks + part.chunks,
                    foreign: sum.foreign + part.foreign,
                })
            })
    })
}

fn count_top(
    shards: &Shards,
    top: u8,
    lister: &Lister,
    count: &mut Count,
) -> Result<(), EngineError> {
    let dir = shards.root().join(format!("{top:02x}"));
    for leaf in lister.list(&dir, shard::subdirs)? {
        let dir = shard::leaf_dir(shards.root(), top, leaf);
        let failed = |e| EngineError::io("list", &dir, e);
        for entry in lister.list(&dir, |dir| {
            shard::read_dir(dir)?
                .into_iter()
                .flatten()
                .collect::<io::Result<Vec<_>>>()
        })? {
            if shard::chunk_of(&entry.file_name(), top, leaf).is_some() {
                // A single file that cannot be examined must not make all others unusable. The inventory reports it as
                // bad.
                match entry.metadata() {
                    Ok(meta) => count.bytes += meta.len(),
                    Err(error) if is_of_one_file(&error) => {
                        tracing::warn!(path = %entry.path().display(), %error, "a chunk's file cannot be looked at");
                    }
                    Err(error) => return Err(failed(error)),
                }
                count.chunks += 1;
            } else {
                count.foreign += 1;
            }
        }
        shards.mark_durable(top, leaf);
        COUNTED.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Reads one page of the inventory.
pub(super) fn page(root: &Path, after: Option<ChunkId>, limit: usize) -> Result<Page, EngineError> {
    let mut page = Page::default();
    let forbidden = AtomicUsize::new(0);
    let mut after = after;
    let place = PoolPlace::current();
    let open = |id: &ChunkId| {
        let opened = open(root, *id, &forbidden);
        if let Some(place) = &place {
            place.advance();
        }
        opened
    };
    // Bad chunks do not count against the limit, because the next page begins after the last good chunk.
    while !page.last && page.chunks.len() < limit {
        let wanted = limit - page.chunks.len();
        let ids = ids(root, after, wanted)?;
        page.last = ids.len() < wanted;
        after = ids.last().copied().or(after);
        let each = ids.len().div_ceil(OPEN_THREADS).max(OPEN_EACH_MIN);
        let opened: Vec<Result<Vec<Opened>, EngineError>> = std::thread::scope(|scope| {
            let open_all = |ids: &[ChunkId]| ids.iter().map(open).collect();
            let threads: Vec<_> = ids
                .chunks(each)
                .map(|ids| scope.spawn(move || open_all(ids)))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("looking at files does not panic"))
                .collect()
        });
        for opened in opened {
            opened?.into_iter().for_each(|opened| match opened {
                Opened::Good(held) => page.chunks.push(held),
                Opened::Bad(id) => page.damaged(id),
                Opened::Gone => {}
            });
        }
    }
    Ok(page)
}

/// The ids of the chunks above `after`, at most `limit`, in order.
pub(super) fn ids(
    root: &Path,
    after: Option<ChunkId>,
    limit: usize,
) -> Result<Vec<ChunkId>, EngineError> {
    let mut found = Vec::new();
    let lister = Lister::default();
    let from = after.map_or([0, 0], |id| [id.0[0], shard::leaf_of(id)]);
    for top in shard::subdirs(root).map_err(|e| EngineError::io("list", root, e))? {
        let dir = root.join(format!("{top:02x}"));
        if top < from[0] {
            continue;
        }
        for leaf in lister.list(&dir, shard::subdirs)? {
            if [top, leaf] < from {
                continue;
            }
            let dir = shard::leaf_dir(root, top, leaf);
            found.extend(lister.list(&dir, |dir| ids_after(dir, top, leaf, after))?);
            if found.len() >= limit {
                found.truncate(limit);
                return Ok(found);
            }
        }
    }
    Ok(found)
}

/// Reads the chunk directories of one disk.
#[derive(Default)]
struct Lister {
    unreadable: AtomicUsize,
}

impl Lister {
    /// Lists `dir`. A directory that stays unreadable counts as empty. Its copies count as lost until an inventory can
    /// read it, but the thousands of others are not lost with them. If several directories are unreadable, the disk is
    /// at fault and the call fails.
    fn list<T>(
        &self,
        dir: &Path,
        list: impl Fn(&Path) -> io::Result<Vec<T>>,
    ) -> Result<Vec<T>, EngineError> {
        let started = Instant::now();
        let mut tries = 1;
        let error = loop {
            match list(dir) {
                Ok(found) => return Ok(found),
                Err(error) if !is_of_one_file(&error) => {
                    return Err(EngineError::io("list", dir, error));
                }
                Err(error) if tries >= LISTED_MAX || started.elapsed() >= LISTED_FOR => {
                    break error;
                }
                Err(_) => tries += 1,
            }
            // Retrying takes long, but it ends, so it counts as progress.
            COUNTED.fetch_add(1, Ordering::Relaxed);
            // Temporary errors, such as a path to the disk that fails over, pass within seconds.
            std::thread::sleep(LISTED_PAUSE);
        };
        if self.unreadable.fetch_add(1, Ordering::Relaxed) >= UNREADABLE_MAX {
            return Err(EngineError::io("list", dir, error));
        }
        tracing::error!(path = %dir.display(), %error, "a directory of chunks cannot be read: its copies do not count");
        Ok(Vec::new())
    }
}

fn ids_after(dir: &Path, top: u8, leaf: u8, after: Option<ChunkId>) -> io::Result<Vec<ChunkId>> {
    let mut ids = Vec::new();
    for entry in shard::read_dir(dir)?.into_iter().flatten() {
        ids.extend(
            shard::chunk_of(&entry?.file_name(), top, leaf)
                .filter(|id| after.is_none_or(|after| *id > after)),
        );
    }
    ids.sort_unstable();
    Ok(ids)
}

/// State of a chunk's file.
enum Opened {
    Good(Held),
    Bad(ChunkId),
    /// Deleted since its directory was read.
    Gone,
}

fn open(root: &Path, id: ChunkId, forbidden: &AtomicUsize) -> Result<Opened, EngineError> {
    let dir = shard::leaf_dir(root, id.0[0], shard::leaf_of(id));
    let path = dir.join(format!("{id}.chunk"));
    let open = || disk::open_file(&path, id);
    // A chunk that cannot be opened is missing from the page, so its copy counts as lost. A temporary error must not
    // cause that.
    let opened = (1..OPENED_MAX).fold(open(), |opened, _| match opened {
        Err(EngineError::Io { .. }) => open(),
        done => done,
    });
    match opened {
        Ok((_, facts)) => Ok(Opened::Good(Held {
            id,
            file_id: facts.file_id,
            length: facts.length,
        })),
        Err(EngineError::Missing(_)) => Ok(Opened::Gone),
        Err(EngineError::Corrupt { .. }) => Ok(Opened::Bad(id)),
        // One unreadable sector must not hide all other chunks. Any other error (no descriptors, no memory) may pass.
        Err(EngineError::Io { source, .. }) if is_of_one_file(&source) => Ok(Opened::Bad(id)),
        // Someone may have copied the file back as another user. It counts again as soon as a check can read it.
        Err(EngineError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
            if forbidden.fetch_add(1, Ordering::Relaxed) >= FORBIDDEN_MAX {
                let many = io::Error::other("this process may not read the files of many chunks");
                return Err(EngineError::io("list", dir, many));
            }
            tracing::error!(path = %path.display(), "this process may not read a chunk's file, so the copy does not count: change its owner");
            Ok(Opened::Bad(id))
        }
        Err(error) => Err(error),
    }
}

/// Whether an error may affect only one file, whose sectors or inode are bad, rather than all files.
pub(super) fn is_of_one_file(error: &io::Error) -> bool {
    // The last three are what ext4 and XFS return for metadata with a wrong checksum, for inconsistent metadata, and
    // for a bad sector below it. Missing permissions are not included: the error passes when someone restores them.
    matches!(
        error.raw_os_error(),
        Some(libc::EIO | libc::EISDIR | libc::EBADMSG | libc::EUCLEAN | libc::ENODATA)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_directory_that_cannot_be_read_does_not_hide_the_others_but_many_are_the_disk() {
        let dir = Path::new("/chunks/00");
        let lister = Lister::default();
        let fails =
            |errno: i32| move |_: &Path| Err::<Vec<u8>, _>(io::Error::from_raw_os_error(errno));
        let passes = std::cell::Cell::new(0);
        let passing = |_: &Path| {
            passes.set(passes.get() + 1);
            if passes.get() < 3 {
                Err(io::Error::from_raw_os_error(libc::EIO))
            } else {
                Ok(vec![7_u8])
            }
        };
        assert_eq!(lister.list(dir, passing).expect("passes"), [7]);
        for errno in [libc::EMFILE, libc::EACCES] {
            assert!(
                lister.list(dir, fails(errno)).is_err(),
                "that is not the directory's"
            );
        }
        for _ in 0..UNREADABLE_MAX {
            assert!(
                lister
                    .list(dir, fails(libc::EIO))
                    .expect("left out")
                    .is_empty()
            );
        }
        assert!(lister.list(dir, fails(libc::EIO)).is_err());
    }
}
