//! An engine that stores each chunk in its own file.
//!
//! ```text
//! DIR/chunks/xx/0y/<id>.chunk    complete, durable chunks
//! DIR/tmp/<id>-<random>          chunks being written; emptied at startup
//! DIR/quarantine/                corrupt replicas, see engine::quarantine
//! ```
//!
//! Lock order: the chunk's lock stripe, then the open-chunk cache. The stripe is held across check
//! and rename, across unlink and cache invalidation, and across open and cache insertion, so a
//! chunk is never counted twice and never stays cached after its deletion. Stripes are not held
//! during data I/O.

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
};
use dfs_sys::atomic_file;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};

use super::{
    ChunkEngine, ChunkInfo, ChunkPage, ChunkWriter, Corruption, EngineError, IoCounters,
    OnUnreadable, SpaceUsage, StoredChunk, VerifyOutcome, VolumeLimits, WriteOutcome,
    direct::AlignedBufferPool,
    footer::{self, FooterError, TRAILER_BYTES},
    listing,
    quarantine::{Quarantine, QuarantinedFile},
    shard::ShardTree,
    space::SpaceTracker,
    writer::ChunkFileWriter,
};

/// Capacity of the open-chunk cache of a volume. Random reads of one file touch many chunks
/// repeatedly. An entry holds the chunk's checksum table, so the cache takes 1 MiB with chunks of
/// 4 MiB, and at most 16 MiB.
const OPEN_CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// Size of the first read from the end of a file. It covers the whole footer of chunks up to 4 MiB.
const TAIL_BYTES: usize = 4 * 1024 + TRAILER_BYTES;
/// Read size when verifying a whole chunk.
const VERIFY_BYTES: usize = 1 << 20;
const STRIPES: usize = 64;
/// Maximum verification attempts for a replica whose file is replaced during each attempt.
const VERIFY_ATTEMPTS: usize = 3;

/// State shared by the engine and its writers.
#[derive(Debug)]
pub(super) struct EngineInner {
    pub(super) tmp: PathBuf,
    pub(super) space: Arc<SpaceTracker>,
    /// Buffers for direct writes.
    pub(super) direct: AlignedBufferPool,
    shards: ShardTree,
    pub(super) counters: Arc<IoCounters>,
    quarantine: Arc<Quarantine>,
    stripes: [Mutex<()>; STRIPES],
    open_chunks: Mutex<LruCache<ChunkId, Arc<ChunkFile>>>,
    /// Chunks with a corrupt replica that cannot be quarantined.
    unquarantined: Mutex<HashSet<ChunkId>>,
}

/// The chunks of one volume, one file per chunk.
#[derive(Debug)]
pub struct FileEngine {
    shared: Arc<EngineInner>,
    /// Device and inode number of the chunk directory.
    root_inode: (u64, u64),
    /// Set when too many chunk directories are unreadable.
    unreadable: OnceLock<String>,
}

/// An open chunk file.
#[derive(Debug)]
struct ChunkFile {
    file: File,
    info: Arc<ChunkInfo>,
}

impl FileEngine {
    /// Opens the engine in `dir`: creates missing directories, removes temporary files and counts
    /// the chunks.
    ///
    /// # Errors
    /// A directory cannot be created or read.
    pub fn open(
        dir: &Path,
        limits: VolumeLimits,
        counters: Arc<IoCounters>,
    ) -> Result<Self, EngineError> {
        let chunks = dir.join("chunks");
        let tmp = dir.join("tmp");
        let quarantine = dir.join("quarantine");
        for dir in [&chunks, &tmp, &quarantine] {
            atomic_file::create_dir_all(dir).map_err(|e| EngineError::io("create", dir, e))?;
        }
        remove_files(&tmp).map_err(|e| EngineError::io("list", &tmp, e))?;

        let quarantine = Quarantine::open(quarantine.clone())
            .map_err(|e| EngineError::io("list", &quarantine, e))?;
        let root_inode =
            fs::symlink_metadata(&chunks).map_err(|e| EngineError::io("stat", &chunks, e))?;
        let root_inode = (root_inode.dev(), root_inode.ino());
        let shards = ShardTree::new(chunks, counters.clone());
        let count = listing::count(&shards)?;
        if count.foreign > 0 {
            tracing::warn!(dir = %shards.root().display(), files = count.foreign, "ignoring files that are not chunks");
        }
        let space = Arc::new(SpaceTracker::new(
            dir.into(),
            limits.capacity,
            limits.reserve,
            limits.share,
        ));
        space.add(count.bytes, count.chunks);
        let stripes = std::array::from_fn(|_| Mutex::new(()));
        let open = Mutex::new(LruCache::new(OPEN_CHUNKS_MAX));
        let direct = AlignedBufferPool::default();
        let unquarantined = Mutex::default();
        let shared = Arc::new(EngineInner {
            tmp,
            space,
            direct,
            shards,
            counters,
            quarantine: Arc::new(quarantine),
            stripes,
            open_chunks: open,
            unquarantined,
        });
        Ok(Self {
            shared,
            root_inode,
            unreadable: OnceLock::new(),
        })
    }

    /// Returns the space accounting of the volume.
    pub(super) fn space(&self) -> &Arc<SpaceTracker> {
        &self.shared.space
    }

    /// Returns the quarantine of the volume.
    pub(super) fn quarantine(&self) -> &Arc<Quarantine> {
        &self.shared.quarantine
    }

    /// Returns whether the chunk directory is still the one that was opened. Also scans for removed
    /// subdirectories; see [`Self::take_dirs_removed`]. Blocks.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn is_root_unchanged(&self) -> io::Result<bool> {
        match fs::symlink_metadata(self.shared.shards.root()) {
            Ok(meta) => self
                .shared
                .shards
                .scan_for_removed()
                .map(|()| (meta.dev(), meta.ino()) == self.root_inode),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Returns whether chunk subdirectories were found externally removed since the last call.
    pub fn take_dirs_removed(&self) -> bool {
        self.shared.shards.take_dirs_removed()
    }

    /// Returns the number of chunks and their total bytes, without I/O.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        self.shared.space.counts()
    }

    /// Returns at most `limit` chunk ids above `after`, in order. Opens no chunk file.
    ///
    /// # Errors
    /// An I/O error.
    pub fn ids(&self, after: Option<ChunkId>, limit: usize) -> Result<Vec<ChunkId>, EngineError> {
        self.record_unreadable(listing::ids(self.shared.shards.root(), after, limit))
    }

    /// Returns the error that prevents listing the chunks, if any. It persists until the
    /// engine is reopened, which fails while the directories are unreadable.
    pub fn unreadable(&self) -> Option<&str> {
        self.unreadable.get().map(String::as_str)
    }

    /// Records the error if a listing failed because several subdirectories are unreadable despite
    /// retries. Errors on the root directory are not recorded, because every probe checks the root.
    fn record_unreadable<T>(&self, listed: Result<T, EngineError>) -> Result<T, EngineError> {
        if let Err(error @ EngineError::Io { path, .. }) = &listed
            && error.is_file_error()
            && path != self.shared.shards.root()
        {
            self.unreadable.get_or_init(|| error.to_string());
        }
        listed
    }

    /// Returns the number of quarantined replicas and their total bytes.
    #[must_use]
    pub fn quarantine_size(&self) -> (u64, u64) {
        self.shared.quarantine.size()
    }

    /// Lists the quarantined replicas, oldest first.
    ///
    /// # Errors
    /// An I/O error.
    pub fn quarantined(&self) -> Result<Vec<QuarantinedFile>, EngineError> {
        self.shared
            .quarantine
            .list()
            .map_err(|e| EngineError::io("list the quarantine of", &self.shared.tmp, e))
    }

    /// Deletes a quarantined replica.
    ///
    /// # Errors
    /// An I/O error.
    pub fn remove_quarantined(&self, replica: &QuarantinedFile) -> Result<(), EngineError> {
        self.shared
            .quarantine
            .remove(replica)
            .map_err(|e| EngineError::io("delete a quarantined replica in", &self.shared.tmp, e))
    }

    /// Verifies a quarantined replica again, and restores it if it is intact. That is the case if
    /// the read error was transient or an administrator repaired the file. Returns `None` if the
    /// replica is still corrupt or the volume already stores the chunk.
    ///
    /// # Errors
    /// An I/O error.
    pub fn restore(&self, replica: &QuarantinedFile) -> Result<Option<ChunkInfo>, EngineError> {
        match verify_file(replica.path(), replica.id) {
            Ok(info) => Ok(self.shared.restore(replica)?.then_some(info)),
            Err(EngineError::Missing(_) | EngineError::Corrupt { .. }) => Ok(None),
            Err(error) if error.is_file_error() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens a chunk file read-only for another process. Bypasses the open-chunk cache, because the
    /// receiver can change the flags of the open file description.
    pub(super) fn export_file(&self, id: ChunkId) -> Result<(File, ChunkInfo), EngineError> {
        open_file(&self.shared.shards.file(id), id)
    }

    /// Returns whether a file exists for this chunk, intact or not.
    ///
    /// # Errors
    /// An I/O error.
    pub fn contains(&self, id: ChunkId) -> Result<bool, EngineError> {
        let path = self.shared.shards.file(id);
        path.try_exists()
            .map_err(|e| EngineError::io("stat", path, e))
    }

    /// Returns when the chunk was stored, in nanoseconds since the Unix epoch by the local clock,
    /// or `None` if it does not exist.
    ///
    /// # Errors
    /// An I/O error.
    pub fn stored_ns(&self, id: ChunkId) -> Result<Option<i64>, EngineError> {
        let path = self.shared.shards.file(id);
        match fs::metadata(&path) {
            // Chunk files are immutable, so the mtime is the time of the write.
            Ok(metadata) => Ok(Some(
                metadata
                    .mtime()
                    .saturating_mul(1_000_000_000)
                    .saturating_add(metadata.mtime_nsec()),
            )),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(EngineError::io("stat", path, error)),
        }
    }

    /// Verifies a chunk like [`ChunkEngine::verify`] and quarantines it if two reads find it
    /// corrupt.
    /// `on_unreadable` decides what happens to a replica that cannot be read.
    ///
    /// # Errors
    /// An I/O error.
    pub fn verify_or_quarantine(
        &self,
        id: ChunkId,
        on_unreadable: OnUnreadable,
    ) -> Result<VerifyOutcome, EngineError> {
        let path = self.shared.shards.file(id);
        for _ in 0..VERIFY_ATTEMPTS {
            let inode = match fs::symlink_metadata(&path) {
                Ok(meta) => meta.ino(),
                Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(VerifyOutcome::Missing),
                Err(e) => return Err(EngineError::io("stat", &path, e)),
            };
            // The second read distinguishes corruption on disk from corruption in transfer.
            let reason = match self.verify(id).or_else(|_| self.verify(id)) {
                Ok(info) => return Ok(VerifyOutcome::Intact(info)),
                Err(EngineError::Missing(_)) => return Ok(VerifyOutcome::Missing),
                Err(EngineError::Corrupt { source, .. }) => source.to_string(),
                Err(EngineError::Io { source, .. })
                    if on_unreadable == OnUnreadable::Quarantine
                        && listing::is_file_error(&source) =>
                {
                    format!("read failed: {source}")
                }
                Err(error) => return Err(error),
            };
            match self.shared.quarantine_if_unchanged(id, &path, inode) {
                Ok(true) => return Ok(VerifyOutcome::Quarantined { reason }),
                Ok(false) => {}
                Err(error) => {
                    self.shared.unquarantined.lock().insert(id);
                    return Ok(VerifyOutcome::QuarantineFailed {
                        reason: format!("{reason}; quarantine failed: {error}"),
                    });
                }
            }
        }
        let error = io::Error::other("the file was replaced during every attempt");
        Err(EngineError::Io {
            action: "verify",
            path,
            source: error,
        })
    }

    /// Fills `buffer` from `offset` of the chunk's file, if the file is open and that range is in the
    /// page cache. Never blocks. The caller must check the range against the returned length.
    pub(super) fn read_cached(
        &self,
        id: ChunkId,
        buffer: &mut [u8],
        offset: u32,
    ) -> Option<Arc<ChunkInfo>> {
        let chunk = self.shared.open_chunks.lock().get(&id)?.clone();
        let is_read = dfs_sys::page_cache::read_exact_at(&chunk.file, buffer, offset.into());
        let info = is_read.then(|| chunk.info.clone());
        // The chunk may have been deleted meanwhile, and closing its file then frees its blocks.
        if let Some(last) = Arc::into_inner(chunk) {
            drop(dfs_rpc::sim_hooks::spawn_blocking(move || drop(last)));
        }
        info
    }

    fn open_chunk(&self, id: ChunkId) -> Result<Arc<ChunkFile>, EngineError> {
        if let Some(chunk) = self.shared.open_chunks.lock().get(&id) {
            return Ok(chunk.clone());
        }
        let _stripe = self.shared.lock_stripe(id);
        let (file, info) = open_file(&self.shared.shards.file(id), id)?;
        let chunk = Arc::new(ChunkFile {
            file,
            info: info.into(),
        });
        self.shared.open_chunks.lock().put(id, chunk.clone());
        Ok(chunk)
    }
}

impl EngineInner {
    fn lock_stripe(&self, id: ChunkId) -> MutexGuard<'_, ()> {
        self.stripes[usize::from(id.name()[0]) % STRIPES].lock()
    }

    /// Renames a synced temporary file into place, unless an identical chunk exists that is not
    /// known to be corrupt.
    pub(super) fn commit(&self, tmp: &Path, info: &ChunkInfo) -> Result<WriteOutcome, EngineError> {
        let path = self.shards.file(info.id);
        let io_error = |e| EngineError::io("commit", &path, e);
        let _stripe = self.lock_stripe(info.id);
        let is_known_corrupt = self.unquarantined.lock().contains(&info.id);
        let mut overwritten_bytes = None;
        match open_file(&path, info.id) {
            Err(EngineError::Missing(_)) => {}
            _ if is_known_corrupt => {
                overwritten_bytes = self.quarantine_before_replace(info.id, &path)?
            }
            Ok((_, existing)) if existing == *info => {
                // The file may be from a process that crashed between rename and fsync.
                self.shards.sync(info.id).map_err(io_error)?;
                return Ok(WriteOutcome::AlreadyExists);
            }
            Ok(_) => return Err(EngineError::Conflict(info.id)),
            Err(EngineError::Corrupt { source, .. }) => {
                tracing::warn!(chunk = %info.id, reason = %source, "quarantining a corrupt replica to store a new one");
                overwritten_bytes = self.quarantine_before_replace(info.id, &path)?;
            }
            Err(error) => return Err(error),
        }
        self.shards.commit(tmp, info.id).map_err(io_error)?;
        if let Some(size) = overwritten_bytes {
            self.space.remove(size, 1);
        }
        if is_known_corrupt {
            self.unquarantined.lock().remove(&info.id);
        }
        self.space.add(footer::file_bytes(info.length), 1);
        Ok(WriteOutcome::Created)
    }

    /// Quarantines a corrupt replica before it is replaced. If the quarantine fails, returns the
    /// size of the corrupt file, which the caller will overwrite.
    fn quarantine_before_replace(
        &self,
        id: ChunkId,
        path: &Path,
    ) -> Result<Option<u64>, EngineError> {
        let Err(error) = self.move_to_quarantine(id, path) else {
            return Ok(None);
        };
        tracing::warn!(chunk = %id, %error, "cannot quarantine a corrupt replica; overwriting it with an intact one");
        let size = fs::symlink_metadata(path)
            .map_err(|e| EngineError::io("stat", path, e))?
            .len();
        Ok(Some(size))
    }

    /// Moves a chunk file to quarantine. The caller holds the stripe.
    fn move_to_quarantine(&self, id: ChunkId, path: &Path) -> Result<(), EngineError> {
        let io_error = |e| EngineError::io("quarantine", path, e);
        self.open_chunks.lock().pop(&id);
        let size = fs::symlink_metadata(path).map_err(io_error)?.len();
        self.quarantine.insert(path, id, size).map_err(io_error)?;
        self.space.remove(size, 1);
        Ok(())
    }

    /// Quarantines a chunk file if it still has inode number `inode`; otherwise returns `false`.
    fn quarantine_if_unchanged(
        &self,
        id: ChunkId,
        path: &Path,
        inode: u64,
    ) -> Result<bool, EngineError> {
        let _stripe = self.lock_stripe(id);
        match fs::symlink_metadata(path) {
            Ok(meta) if meta.ino() == inode => self.move_to_quarantine(id, path).map(|()| true),
            Ok(_) => Ok(false),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(EngineError::io("stat", path, e)),
        }
    }

    /// Moves an intact replica out of quarantine. Returns `false` if the chunk file already exists.
    fn restore(&self, replica: &QuarantinedFile) -> Result<bool, EngineError> {
        let path = self.shards.file(replica.id);
        let _stripe = self.lock_stripe(replica.id);
        if path
            .try_exists()
            .map_err(|e| EngineError::io("stat", &path, e))?
        {
            return Ok(false);
        }
        // An administrator may have just repaired the file.
        let synced = File::open(replica.path()).and_then(|file| file.sync_all());
        synced
            .and_then(|()| self.shards.rename_into_place(replica.path(), replica.id))
            .map_err(|e| EngineError::io("restore", &path, e))?;
        self.quarantine.subtract_from_stats(replica);
        self.space.add(replica.bytes, 1);
        // If the sync fails, a crash may undo the rename. The replica is then restored again.
        if let Err(error) = self.shards.sync(replica.id) {
            tracing::warn!(chunk = %replica.id, %error, "cannot sync the restore of a replica from quarantine");
        }
        Ok(true)
    }

    /// Unlinks a chunk file. The caller holds the stripe.
    fn remove(&self, id: ChunkId, path: &Path) -> Result<(), EngineError> {
        let io_error = |e| EngineError::io("remove", path, e);
        self.open_chunks.lock().pop(&id);
        let size = fs::symlink_metadata(path).map_err(io_error)?.len();
        fs::remove_file(path).map_err(io_error)?;
        self.unquarantined.lock().remove(&id);
        self.space.remove(size, 1);
        Ok(())
    }
}

/// Removes the files in `dir`. A file that cannot be removed only wastes space, so it does not fail
/// the volume.
fn remove_files(dir: &Path) -> io::Result<()> {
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
            tracing::warn!(path = %entry.path().display(), %error, "cannot remove a leftover temporary file");
        }
    }
    Ok(())
}

/// Evicts a file from the page cache. Best effort: dirty pages stay cached, but their content is
/// correct.
pub(crate) fn evict_page_cache(path: &Path) {
    if let Ok(file) = File::open(path) {
        drop_pages(&file);
    }
}

fn drop_pages(file: &File) {
    // SAFETY: the descriptor is open for the whole call, which accesses no memory. The call is
    // advisory, so a failure is harmless.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

/// Opens a chunk file and verifies its footer.
pub(super) fn open_file(path: &Path, id: ChunkId) -> Result<(File, ChunkInfo), EngineError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(EngineError::Missing(id)),
        Err(e) => return Err(EngineError::io("open", path, e)),
    };
    let info = read_footer(&file, id).map_err(|error| match error {
        ReadFooterError::Invalid(error) => EngineError::corrupt(id, error),
        ReadFooterError::Io(error) => EngineError::io("read the footer of", path, error),
    })?;
    Ok((file, info))
}

/// Reads and verifies a whole replica, bypassing the page cache.
fn verify_file(path: &Path, id: ChunkId) -> Result<ChunkInfo, EngineError> {
    evict_page_cache(path);
    let (file, info) = open_file(path, id)?;
    let chunk = ChunkFile {
        file,
        info: info.into(),
    };
    let info = &chunk.info;
    let mut buffer = vec![
        0;
        VERIFY_BYTES
            .min(info.length as usize)
            .next_multiple_of(BLOCK_BYTES)
    ];
    let mut sha256 = Sha256::default();
    let mut offset = 0;
    while offset < info.length {
        let part = &mut buffer[..VERIFY_BYTES.min((info.length - offset) as usize)];
        chunk.read_at(part, offset)?;
        info.verify_blocks(offset, part)
            .map_err(|mismatch| EngineError::corrupt(id, mismatch))?;
        sha256.update(&*part);
        offset += u32::try_from(part.len()).expect("at most 1 MiB");
    }
    if sha256.finish() != info.sha256 {
        return Err(EngineError::corrupt(id, Corruption::Sha256));
    }
    // Data read only for verification must not evict data that clients need.
    drop_pages(&chunk.file);
    Ok(Arc::unwrap_or_clone(chunk.info))
}

#[derive(Debug, thiserror::Error)]
enum ReadFooterError {
    #[error(transparent)]
    Invalid(#[from] FooterError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn read_footer(file: &File, id: ChunkId) -> Result<ChunkInfo, ReadFooterError> {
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

impl StoredChunk for ChunkFile {
    fn info(&self) -> &ChunkInfo {
        &self.info
    }

    fn read_at(&self, buffer: &mut [u8], offset: u32) -> Result<(), EngineError> {
        let id = self.info.id;
        self.file
            .read_exact_at(buffer, offset.into())
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => EngineError::corrupt(id, Corruption::Truncated),
                _ => EngineError::Io {
                    action: "read chunk",
                    path: id.to_string().into(),
                    source: error,
                },
            })
    }
}

impl ChunkEngine for FileEngine {
    fn begin(&self, info: ChunkInfo) -> Result<Box<dyn ChunkWriter>, EngineError> {
        Ok(Box::new(ChunkFileWriter::create(
            self.shared.clone(),
            info,
        )?))
    }

    fn open(&self, id: ChunkId) -> Result<Arc<dyn StoredChunk>, EngineError> {
        Ok(self.open_chunk(id)?)
    }

    fn verify(&self, id: ChunkId) -> Result<ChunkInfo, EngineError> {
        verify_file(&self.shared.shards.file(id), id)
    }

    fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        let _stripe = self.shared.lock_stripe(id);
        let path = self.shared.shards.file(id);
        match self.shared.remove(id, &path) {
            Ok(()) => Ok(true),
            Err(EngineError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    fn list(&self, after: Option<ChunkId>, limit: usize) -> Result<ChunkPage, EngineError> {
        self.record_unreadable(listing::page(self.shared.shards.root(), after, limit))
    }

    fn usage(&self) -> Result<SpaceUsage, EngineError> {
        self.shared
            .space
            .usage()
            .map_err(|e| EngineError::io("query the free space of", &self.shared.tmp, e))
    }
}
