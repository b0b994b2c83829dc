//! An engine that stores each chunk in a file of its own.
//!
//! ```text
//! DIR/chunks/xx/0y/<id>.chunk    complete, durable chunks
//! DIR/tmp/<id>-<random>          chunks being written; emptied at start
//! DIR/quarantine/                bad copies, see engine::quarantine
//! ```
//!
//! Lock order: a stripe (chosen by chunk) before the cache of open chunks. A stripe is held during check and rename,
//! during unlink and invalidation, and while a chunk is opened and cached. So a chunk is never counted twice, and never
//! stays cached after its deletion. Stripes are not held during data I/O.

use std::{
    collections::HashSet,
    fs::{self, File},
    io,
    num::NonZeroUsize,
    os::{
        fd::AsRawFd as _,
        unix::fs::{FileExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use dfs_common::{
    ChunkId,
    checksum::{BLOCK_BYTES, Sha256},
    durable,
};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};

use super::{
    ChunkEngine, ChunkFacts, ChunkWriter, EngineError, Finished, Judged, Page, StoredChunk, Usage,
    direct::Buffers,
    footer::{self, FooterError, TRAILER_BYTES},
    listing,
    quarantine::{Quarantine, SetAside},
    shard::Shards,
    space::Space,
    writer::DiskWriter,
};

/// Most chunks of a disk that are kept open. A sequential reader uses each chunk once or a few times, but a random
/// reader of one file uses many chunks.
const OPEN_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// Bytes first read from the end of a file. They contain the whole footer of chunks up to 8 MiB.
const TAIL_BYTES: usize = 4 * 128 + TRAILER_BYTES;
/// Bytes read at once when a whole chunk is checked.
const VERIFY_BYTES: usize = 1 << 20;
const STRIPES: usize = 64;
/// How often a copy is judged if it is replaced by another one each time.
const JUDGED_MAX: usize = 3;

/// State shared by the engine and its writers.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) tmp: PathBuf,
    pub(super) space: Arc<Space>,
    /// Buffers for direct writes.
    pub(super) direct: Buffers,
    shards: Shards,
    quarantine: Quarantine,
    stripes: [Mutex<()>; STRIPES],
    open: Mutex<LruCache<ChunkId, Arc<DiskChunk>>>,
    /// Chunks with a bad copy that cannot be moved to quarantine.
    stuck: Mutex<HashSet<ChunkId>>,
}

/// Chunks in one data directory.
#[derive(Debug)]
pub struct DiskEngine {
    shared: Arc<Shared>,
    /// Device and inode number of the directory of chunks.
    place: (u64, u64),
    /// Set when too many directories of chunks could not be read.
    unreadable: OnceLock<String>,
}

/// An open chunk file.
#[derive(Debug)]
struct DiskChunk {
    file: File,
    facts: ChunkFacts,
}

impl DiskEngine {
    /// Opens the chunks in `dir`: creates missing directories, removes leftovers of a crash, and counts the chunks.
    /// `capacity` limits the bytes of chunks (default: the size of the file system). `reserve` is left free on the file
    /// system (default: 1 GiB or 1 % of the capacity, whichever is smaller). If `share` data directories are on the same
    /// file system, each gets an equal part of the free space.
    ///
    /// # Errors
    /// A directory cannot be created or read.
    pub fn open(
        dir: &Path,
        capacity: Option<u64>,
        reserve: Option<u64>,
        share: u64,
    ) -> Result<Self, EngineError> {
        let chunks = dir.join("chunks");
        let tmp = dir.join("tmp");
        let quarantine = dir.join("quarantine");
        for dir in [&chunks, &tmp, &quarantine] {
            durable::create_dir_all(dir).map_err(|e| EngineError::io("create", dir, e))?;
        }
        empty(&tmp).map_err(|e| EngineError::io("list", &tmp, e))?;
        let failed = |e| EngineError::io("list", &quarantine, e);
        let quarantine = Quarantine::open(quarantine.clone()).map_err(failed)?;
        let place =
            fs::symlink_metadata(&chunks).map_err(|e| EngineError::io("look at", &chunks, e))?;
        let place = (place.dev(), place.ino());
        let shards = Shards::new(chunks);
        let count = listing::count(&shards)?;
        if count.foreign > 0 {
            tracing::warn!(dir = %shards.root().display(), files = count.foreign, "ignoring files that are not chunks");
        }
        let space = Arc::new(Space::new(dir.into(), capacity, reserve, share));
        space.add(count.bytes, count.chunks);
        let stripes = std::array::from_fn(|_| Mutex::new(()));
        let open = Mutex::new(LruCache::new(OPEN_MAX));
        let direct = Buffers::default();
        let stuck = Mutex::default();
        let shared = Arc::new(Shared {
            tmp,
            space,
            direct,
            shards,
            quarantine,
            stripes,
            open,
            stuck,
        });
        Ok(Self {
            shared,
            place,
            unreadable: OnceLock::new(),
        })
    }

    /// Whether the directory of chunks is still the one that was opened. Also looks for removed subdirectories, see
    /// [`Self::was_reduced`]. Blocks.
    ///
    /// # Errors
    /// The directory cannot be examined.
    pub fn is_in_place(&self) -> io::Result<bool> {
        match fs::symlink_metadata(self.shared.shards.root()) {
            Ok(meta) => self
                .shared
                .shards
                .look()
                .map(|()| (meta.dev(), meta.ino()) == self.place),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Whether subdirectories of chunks were found removed since the last call. Only people do that.
    pub fn was_reduced(&self) -> bool {
        self.shared.shards.was_reduced()
    }

    /// Number of chunks and their bytes, without asking the disk.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        self.shared.space.counts()
    }

    /// The ids of the chunks above `after`, at most `limit`, in order. No file is opened.
    ///
    /// # Errors
    /// The disk failed.
    pub fn ids(&self, after: Option<ChunkId>, limit: usize) -> Result<Vec<ChunkId>, EngineError> {
        self.note_unreadable(listing::ids(self.shared.shards.root(), after, limit))
    }

    /// Why the chunks of this disk can no longer be listed. This stays until the disk is opened again, which fails as
    /// long as the directories cannot be read.
    pub fn unreadable(&self) -> Option<&str> {
        self.unreadable.get().map(String::as_str)
    }

    /// Notes that a listing has failed because of several unreadable directories. They were read again and again before
    /// that, unlike the root, which is examined by each probe of the disk.
    fn note_unreadable<T>(&self, listed: Result<T, EngineError>) -> Result<T, EngineError> {
        if let Err(error @ EngineError::Io { path, .. }) = &listed
            && error.is_of_one_file()
            && path != self.shared.shards.root()
        {
            self.unreadable.get_or_init(|| {
                format!("several of its directories of chunks cannot be read: {error}")
            });
        }
        listed
    }

    /// Number of copies in quarantine, and their bytes.
    #[must_use]
    pub fn quarantine_size(&self) -> (u64, u64) {
        self.shared.quarantine.size()
    }

    /// The copies in quarantine, oldest first.
    ///
    /// # Errors
    /// The disk failed.
    pub fn quarantined(&self) -> Result<Vec<SetAside>, EngineError> {
        self.shared
            .quarantine
            .list()
            .map_err(|e| EngineError::io("list the quarantine of", &self.shared.tmp, e))
    }

    /// Deletes a copy from quarantine.
    ///
    /// # Errors
    /// The disk failed.
    pub fn remove_quarantined(&self, copy: &SetAside) -> Result<(), EngineError> {
        self.shared
            .quarantine
            .remove(copy)
            .map_err(|e| EngineError::io("remove from quarantine in", &self.shared.tmp, e))
    }

    /// Reads a copy in quarantine again. If it is whole now, moves it back to its place, and returns what is in it: a
    /// read error may have passed, or a person has repaired the file. `None` if it is still bad, or if its place is
    /// taken.
    ///
    /// # Errors
    /// The disk failed.
    pub fn reinstate(&self, copy: &SetAside) -> Result<Option<ChunkFacts>, EngineError> {
        match read_whole(copy.path(), copy.id) {
            Ok(facts) => Ok(self.shared.reinstate(copy)?.then_some(facts)),
            Err(EngineError::Missing(_) | EngineError::Corrupt { .. }) => Ok(None),
            Err(error) if error.is_of_one_file() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether there is a copy of this chunk here, good or bad.
    ///
    /// # Errors
    /// The disk failed.
    pub fn contains(&self, id: ChunkId) -> Result<bool, EngineError> {
        let path = self.shared.shards.file(id);
        path.try_exists()
            .map_err(|e| EngineError::io("look for", path, e))
    }

    /// When the chunk was stored, in nanoseconds since the Unix epoch by the clock of this machine; `None` if it is not
    /// here.
    ///
    /// # Errors
    /// The disk failed.
    pub fn stored_ns(&self, id: ChunkId) -> Result<Option<i64>, EngineError> {
        let path = self.shared.shards.file(id);
        match fs::metadata(&path) {
            // The file is not modified after it was stored.
            Ok(found) => Ok(Some(
                found
                    .mtime()
                    .saturating_mul(1_000_000_000)
                    .saturating_add(found.mtime_nsec()),
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(EngineError::io("look for", path, error)),
        }
    }

    /// Reads the whole chunk like [`ChunkEngine::verify`], and moves it to quarantine if it is bad. A bad result is
    /// confirmed by a second read. A copy that cannot be read stays where it is, unless `give_up` is set: then it
    /// counts as bad.
    ///
    /// # Errors
    /// The disk failed.
    pub fn judge(&self, id: ChunkId, give_up: bool) -> Result<Judged, EngineError> {
        let path = self.shared.shards.file(id);
        for _ in 0..JUDGED_MAX {
            let inode = match fs::symlink_metadata(&path) {
                Ok(meta) => meta.ino(),
                Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Judged::Missing),
                Err(e) => return Err(EngineError::io("look at", &path, e)),
            };
            // A second read distinguishes damage on the disk from damage on the way to memory.
            let reason = match self.verify(id).or_else(|_| self.verify(id)) {
                Ok(facts) => return Ok(Judged::Whole(facts)),
                Err(EngineError::Missing(_)) => return Ok(Judged::Missing),
                Err(EngineError::Corrupt { reason, .. }) => reason,
                Err(EngineError::Io { source, .. })
                    if give_up && listing::is_of_one_file(&source) =>
                {
                    format!("it cannot be read: {source}")
                }
                Err(error) => return Err(error),
            };
            match self.shared.condemn(id, &path, inode) {
                Ok(true) => return Ok(Judged::SetAside { reason }),
                Ok(false) => {}
                Err(error) => {
                    self.shared.stuck.lock().insert(id);
                    return Ok(Judged::Stays {
                        reason: format!("{reason}, and it cannot be set aside: {error}"),
                    });
                }
            }
        }
        let error = io::Error::other("it is exchanged again and again");
        Err(EngineError::Io {
            action: "judge",
            path,
            source: error,
        })
    }

    fn open_chunk(&self, id: ChunkId) -> Result<Arc<DiskChunk>, EngineError> {
        if let Some(chunk) = self.shared.open.lock().get(&id) {
            return Ok(chunk.clone());
        }
        let _stripe = self.shared.stripe(id);
        let (file, facts) = open_file(&self.shared.shards.file(id), id)?;
        let chunk = Arc::new(DiskChunk { file, facts });
        self.shared.open.lock().put(id, chunk.clone());
        Ok(chunk)
    }
}

impl Shared {
    fn stripe(&self, id: ChunkId) -> MutexGuard<'_, ()> {
        self.stripes[usize::from(id.0[2]) % STRIPES].lock()
    }

    /// Moves a synced temporary file to its place, unless the identical chunk is there and not known to be bad.
    pub(super) fn publish(&self, tmp: &Path, facts: &ChunkFacts) -> Result<Finished, EngineError> {
        let path = self.shards.file(facts.id);
        let failed = |e| EngineError::io("publish", &path, e);
        let _stripe = self.stripe(facts.id);
        let is_stuck = self.stuck.lock().contains(&facts.id);
        let mut overwritten = None;
        match open_file(&path, facts.id) {
            Err(EngineError::Missing(_)) => {}
            _ if is_stuck => overwritten = self.displace(facts.id, &path)?,
            Ok((_, present)) if present == *facts => {
                // The file may come from a process that died between rename and fsync.
                self.shards.sync(facts.id).map_err(failed)?;
                return Ok(Finished::AlreadyThere);
            }
            Ok(_) => return Err(EngineError::Conflict(facts.id)),
            Err(EngineError::Corrupt { reason, .. }) => {
                tracing::warn!(chunk = %facts.id, reason, "a bad copy is in the way of a new one and is set aside");
                overwritten = self.displace(facts.id, &path)?;
            }
            Err(error) => return Err(error),
        }
        self.shards.publish(tmp, facts.id).map_err(failed)?;
        if let Some(size) = overwritten {
            self.space.remove(size, 1);
        }
        if is_stuck {
            self.stuck.lock().remove(&facts.id);
        }
        self.space.add(footer::file_bytes(facts.length), 1);
        Ok(Finished::New)
    }

    /// Moves a bad copy to quarantine before a good one replaces it. If that fails, the bad copy will be overwritten,
    /// and its size is returned.
    fn displace(&self, id: ChunkId, path: &Path) -> Result<Option<u64>, EngineError> {
        let Err(error) = self.set_aside(id, path) else {
            return Ok(None);
        };
        tracing::warn!(chunk = %id, %error, "a bad copy cannot be set aside and is overwritten by a good one");
        let size = fs::symlink_metadata(path)
            .map_err(|e| EngineError::io("look at", path, e))?
            .len();
        Ok(Some(size))
    }

    /// Moves the file of a chunk to quarantine. The caller holds the stripe.
    fn set_aside(&self, id: ChunkId, path: &Path) -> Result<(), EngineError> {
        let failed = |e| EngineError::io("set aside", path, e);
        self.open.lock().pop(&id);
        let size = fs::symlink_metadata(path).map_err(failed)?.len();
        self.quarantine.take(path, id, size).map_err(failed)?;
        self.space.remove(size, 1);
        Ok(())
    }

    /// Moves a bad copy to quarantine if its file still has the inode number `inode`, or else returns `false`.
    fn condemn(&self, id: ChunkId, path: &Path, inode: u64) -> Result<bool, EngineError> {
        let _stripe = self.stripe(id);
        match fs::symlink_metadata(path) {
            Ok(meta) if meta.ino() == inode => self.set_aside(id, path).map(|()| true),
            Ok(_) => Ok(false),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(EngineError::io("look at", path, e)),
        }
    }

    /// Moves a whole copy from quarantine to its place, or returns `false` if there is a file already.
    fn reinstate(&self, copy: &SetAside) -> Result<bool, EngineError> {
        let path = self.shards.file(copy.id);
        let _stripe = self.stripe(copy.id);
        if path
            .try_exists()
            .map_err(|e| EngineError::io("look for", &path, e))?
        {
            return Ok(false);
        }
        // A person may have written it a moment ago.
        let synced = File::open(copy.path()).and_then(|file| file.sync_all());
        synced
            .and_then(|()| self.shards.place(copy.path(), copy.id))
            .map_err(|e| EngineError::io("move back to", &path, e))?;
        self.quarantine.forget(copy);
        self.space.add(copy.bytes, 1);
        // A crash may undo the move if this fails. The copy is then in quarantine again, and is found there again.
        if let Err(error) = self.shards.sync(copy.id) {
            tracing::warn!(chunk = %copy.id, %error, "a copy was moved back from quarantine, but not durably");
        }
        Ok(true)
    }

    /// Unlinks the file of a chunk. The caller holds the stripe.
    fn remove(&self, id: ChunkId, path: &Path) -> Result<(), EngineError> {
        let failed = |e| EngineError::io("remove", path, e);
        self.open.lock().pop(&id);
        let size = fs::symlink_metadata(path).map_err(failed)?.len();
        fs::remove_file(path).map_err(failed)?;
        self.stuck.lock().remove(&id);
        self.space.remove(size, 1);
        Ok(())
    }
}

/// Removes the files in `dir`. One that cannot be removed takes some space, but must not make the disk unusable.
fn empty(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let remove = |kind: fs::FileType| {
            if kind.is_file() {
                fs::remove_file(entry.path())
            } else {
                Ok(())
            }
        };
        if let Err(error) = entry.file_type().and_then(remove) {
            tracing::warn!(path = %entry.path().display(), %error, "a leftover file cannot be removed");
        }
    }
    Ok(())
}

/// Makes the next read of a file come from the disk. Best effort: pages that are not written out yet stay cached, and
/// they are correct.
fn forget_pages(path: &Path) {
    if let Ok(file) = File::open(path) {
        drop_pages(&file);
    }
}

fn drop_pages(file: &File) {
    // SAFETY: the descriptor is open for the whole call, which touches no memory of ours. The call only gives advice,
    // so a failure changes nothing.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

/// Opens a chunk's file and checks its footer.
pub(super) fn open_file(path: &Path, id: ChunkId) -> Result<(File, ChunkFacts), EngineError> {
    let failed = |e| EngineError::io("open", path, e);
    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(EngineError::Missing(id)),
        Err(e) => return Err(failed(e)),
    };
    let facts = read_footer(&file, id).map_err(|error| match error {
        ReadFooterError::Bad(reason) => EngineError::Corrupt {
            id,
            reason: reason.to_string(),
        },
        ReadFooterError::Io(error) => EngineError::io("read the footer of", path, error),
    })?;
    Ok((file, facts))
}

/// Reads a copy in full from the disk, not from the page cache, and checks it.
fn read_whole(path: &Path, id: ChunkId) -> Result<ChunkFacts, EngineError> {
    forget_pages(path);
    let (file, facts) = open_file(path, id)?;
    let chunk = DiskChunk { file, facts };
    let facts = &chunk.facts;
    let mut buffer = vec![
        0;
        VERIFY_BYTES
            .min(facts.length as usize)
            .next_multiple_of(BLOCK_BYTES)
    ];
    let mut sha256 = Sha256::default();
    let mut offset = 0;
    while offset < facts.length {
        let part = &mut buffer[..VERIFY_BYTES.min((facts.length - offset) as usize)];
        chunk.read_at(part, offset)?;
        facts
            .check_blocks(offset, part)
            .map_err(|mismatch| EngineError::Corrupt {
                id,
                reason: mismatch.to_string(),
            })?;
        sha256.update(&*part);
        offset += u32::try_from(part.len()).expect("at most 1 MiB");
    }
    if sha256.finish() != facts.sha256 {
        return Err(EngineError::Corrupt {
            id,
            reason: "SHA-256 does not match".into(),
        });
    }
    // Bytes that were read only to be checked must not displace what readers need.
    drop_pages(&chunk.file);
    Ok(chunk.facts)
}

#[derive(Debug, thiserror::Error)]
enum ReadFooterError {
    #[error(transparent)]
    Bad(#[from] FooterError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn read_footer(file: &File, id: ChunkId) -> Result<ChunkFacts, ReadFooterError> {
    let size = file.metadata()?.len();
    let tail_bytes = usize::try_from(size.min(TAIL_BYTES as u64)).expect("at most TAIL_BYTES");
    if tail_bytes < TRAILER_BYTES {
        return Err(FooterError::Truncated(size).into());
    }
    let mut tail = vec![0; tail_bytes];
    file.read_exact_at(&mut tail, size - tail_bytes as u64)?;
    let footer_bytes = footer::size_from_trailer(&tail[tail_bytes - TRAILER_BYTES..], size)?;
    if footer_bytes > tail_bytes {
        tail = vec![0; footer_bytes];
        file.read_exact_at(&mut tail, size - footer_bytes as u64)?;
    }
    Ok(footer::decode(
        &tail[tail.len() - footer_bytes..],
        id,
        size,
    )?)
}

impl StoredChunk for DiskChunk {
    fn facts(&self) -> &ChunkFacts {
        &self.facts
    }

    fn read_at(&self, buffer: &mut [u8], offset: u32) -> Result<(), EngineError> {
        let id = self.facts.id;
        self.file
            .read_exact_at(buffer, offset.into())
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => EngineError::Corrupt {
                    id,
                    reason: "the file is truncated".into(),
                },
                _ => EngineError::Io {
                    action: "read chunk",
                    path: id.to_string().into(),
                    source: error,
                },
            })
    }
}

impl ChunkEngine for DiskEngine {
    fn begin(&self, facts: ChunkFacts) -> Result<Box<dyn ChunkWriter>, EngineError> {
        Ok(Box::new(DiskWriter::create(self.shared.clone(), facts)?))
    }

    fn open(&self, id: ChunkId) -> Result<Arc<dyn StoredChunk>, EngineError> {
        Ok(self.open_chunk(id)?)
    }

    fn verify(&self, id: ChunkId) -> Result<ChunkFacts, EngineError> {
        read_whole(&self.shared.shards.file(id), id)
    }

    fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        let _stripe = self.shared.stripe(id);
        let path = self.shared.shards.file(id);
        match self.shared.remove(id, &path) {
            Ok(()) => Ok(true),
            Err(EngineError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    fn list(&self, after: Option<ChunkId>, limit: usize) -> Result<Page, EngineError> {
        self.note_unreadable(listing::page(self.shared.shards.root(), after, limit))
    }

    fn usage(&self) -> Result<Usage, EngineError> {
        self.shared
            .space
            .usage()
            .map_err(|e| EngineError::io("ask for free space of", &self.shared.tmp, e))
    }
}
