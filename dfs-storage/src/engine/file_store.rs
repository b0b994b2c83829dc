//! Stores each chunk in its own file. `VolumeEngine` uses this store for the chunks that it does
//! not pack into segments.
//!
//! ```text
//! DIR/chunks/xx/0y/<id>.chunk    complete, durable chunks
//! DIR/tmp/<id>-<random>          chunks being written; emptied at startup
//! DIR/quarantine/                corrupt replicas, see engine::quarantine
//! ```
//!
//! A fixed array of mutexes, the *lock stripes*, serializes the operations on a chunk; the chunk id
//! selects the stripe. The stripe is held from the check for an existing file to the rename of a
//! new one, from an unlink to the invalidation of the open-chunk cache, and from an open to the
//! insertion into that cache. A chunk is therefore never counted twice, and never stays cached
//! after its deletion. Stripes are not held during data I/O.
//!
//! Lock order: the `FileCounter`'s lock on the chunk's directory, the chunk's lock stripe, then the
//! open-chunk cache.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fs::{self, File},
    io,
    num::NonZeroUsize,
    ops::Range,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Instant,
};

use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};
use dfs_types::ChunkId;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};

use super::{
    chunk::{ChunkInfo, ChunkPage, OnUnreadable, VerifyOutcome, WriteOutcome},
    counters::IoCounters,
    direct::AlignedBufferPool,
    error::{EngineError, is_file_error},
    file_check::{self, FileChecker},
    file_count::{CountedChange, FileCounter},
    filter::ChunkFilter,
    footer, listing,
    quarantine::{Quarantine, QuarantinedFile},
    shard::{self, ShardTree},
    space::SpaceTracker,
    stored_chunk::{ReplicaFile, StoredChunk},
};

/// Capacity of the open-chunk cache of a volume. Random reads of one file touch many chunks
/// repeatedly. An entry holds the chunk's checksum table, so the cache takes 1 MiB with chunks of
/// 4 MiB, and at most 16 MiB.
const OPEN_CHUNKS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
const STRIPES: usize = 64;
/// Bytes that a hard disk reads in the time of a seek.
const SEEK_BYTES: u64 = 3 << 19;
/// Maximum verification attempts for a replica whose file is replaced during each attempt.
const VERIFY_ATTEMPTS: usize = 3;

/// The chunk files of one volume.
#[derive(Debug)]
pub(super) struct FileStore {
    tmp: PathBuf,
    shards: ShardTree,
    /// Device and inode number of the chunk directory.
    root_inode: (u64, u64),
    totals: FileCounter,
    checker: FileChecker,
    filter: Arc<ChunkFilter>,
    quarantine: Arc<Quarantine>,
    counters: Arc<IoCounters>,
    direct_buffers: AlignedBufferPool,
    stripes: [Mutex<()>; STRIPES],
    open_chunks: Mutex<LruCache<ChunkId, Arc<StoredChunk>>>,
    /// Chunks with a corrupt replica that cannot be quarantined.
    unquarantined: Mutex<HashSet<ChunkId>>,
    /// Set when too many chunk directories are unreadable.
    unreadable: OnceLock<String>,
}

impl FileStore {
    /// Opens the store in the data directory `dir`: creates missing directories, removes temporary
    /// files, syncs the file system and starts to count the chunks.
    pub(super) fn open(
        dir: &Path,
        space: Arc<SpaceTracker>,
        filter: Arc<ChunkFilter>,
        quarantine: Arc<Quarantine>,
        counters: Arc<IoCounters>,
    ) -> Result<Self, EngineError> {
        let chunks = dir.join("chunks");
        let tmp = dir.join("tmp");
        for dir in [&chunks, &tmp] {
            atomic_file::create_dir_all(dir).map_err(|e| EngineError::io("create", dir, e))?;
        }
        remove_files(&tmp).map_err(|e| EngineError::io("list", &tmp, e))?;
        let root =
            fs::symlink_metadata(&chunks).map_err(|e| EngineError::io("stat", &chunks, e))?;
        // A read-only volume acknowledges no write, so nothing depends on the sync.
        if let Err(error) = shard::sync_file_system(&chunks)
            && !atomic_file::is_read_only(&error)
        {
            return Err(EngineError::io("sync", chunks, error));
        }
        let shards = ShardTree::new(chunks, counters.clone());
        let totals = FileCounter::open(&shards, space)?;
        Ok(Self {
            tmp,
            shards,
            root_inode: (root.dev(), root.ino()),
            totals,
            checker: FileChecker::new(),
            filter,
            quarantine,
            counters,
            direct_buffers: AlignedBufferPool::default(),
            stripes: std::array::from_fn(|_| Mutex::new(())),
            open_chunks: Mutex::new(LruCache::new(OPEN_CHUNKS_MAX)),
            unquarantined: Mutex::default(),
            unreadable: OnceLock::new(),
        })
    }

    /// Returns a new path for a temporary file of chunk `id`.
    pub(super) fn tmp_path(&self, id: ChunkId) -> PathBuf {
        self.tmp.join(format!("{id}-{:08x}", rand::random::<u32>()))
    }

    pub(super) fn direct_buffers(&self) -> &AlignedBufferPool {
        &self.direct_buffers
    }

    pub(super) fn counters(&self) -> &IoCounters {
        &self.counters
    }

    /// Returns whether the chunk directory is still the one that was opened. Also scans for removed
    /// subdirectories; see [`Self::take_dirs_removed`]. Blocks.
    pub(super) fn is_root_unchanged(&self) -> io::Result<bool> {
        match fs::symlink_metadata(self.shards.root()) {
            Ok(meta) => self
                .shards
                .scan_for_removed()
                .map(|()| (meta.dev(), meta.ino()) == self.root_inode),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Returns whether chunk subdirectories were found externally removed since the last call.
    pub(super) fn take_dirs_removed(&self) -> bool {
        self.shards.take_dirs_removed()
    }

    /// See [`FileCounter::has_work`].
    pub(super) fn needs_count(&self) -> bool {
        self.totals.has_work()
    }

    /// See [`FileCounter::step`].
    pub(super) fn count(&self) -> Result<(), EngineError> {
        self.record_unreadable(self.totals.step())
    }

    /// See [`FileChecker::is_due`].
    pub(super) fn needs_check(&self) -> bool {
        self.checker.is_due(Instant::now())
    }

    /// See [`FileChecker::step`].
    pub(super) fn find_suspects(&self) -> Result<Vec<ChunkId>, EngineError> {
        self.checker
            .step(self.shards.root(), |after, limit| self.ids(after, limit))
    }

    /// Verifies the footer of a chunk file, and then sets the file's size stamp (see the module
    /// `file_check`). Bypasses the open-chunk cache, which may have the footer from before the
    /// damage.
    pub(super) fn check_footer(&self, id: ChunkId) -> Result<(), EngineError> {
        let (file, info) = StoredChunk::open_file(&self.shards.file(id), id)?.into_parts();
        file_check::stamp(&file, &info);
        Ok(())
    }

    /// Returns at most `limit` chunk ids above `after`, in order. Opens no chunk file.
    pub(super) fn ids(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<Vec<ChunkId>, EngineError> {
        self.record_unreadable(listing::ids(self.shards.root(), after, limit))
    }

    /// Returns the error that prevents listing the chunks, if any. It persists until the
    /// engine is reopened.
    pub(super) fn unreadable(&self) -> Option<&str> {
        self.unreadable.get().map(String::as_str)
    }

    /// Records the error if a listing failed because several subdirectories are unreadable despite
    /// retries. Errors on the root directory are not recorded, because every health probe checks
    /// the root.
    fn record_unreadable<T>(&self, listed: Result<T, EngineError>) -> Result<T, EngineError> {
        if let Err(
            error @ EngineError::Io {
                action: "list",
                path,
                ..
            },
        ) = &listed
            && error.is_file_error()
            && path != self.shards.root()
        {
            self.unreadable.get_or_init(|| error.to_string());
        }
        listed
    }

    /// Verifies a quarantined replica again, and restores it if it is intact. That is the case if
    /// the read error was transient or an administrator repaired the file. Returns `None` if the
    /// replica is still corrupt or the volume already stores the chunk.
    pub(super) fn restore(
        &self,
        replica: &QuarantinedFile,
    ) -> Result<Option<ChunkInfo>, EngineError> {
        match StoredChunk::verify_file(replica.path(), replica.id) {
            Ok(info) => Ok(self.move_from_quarantine(replica)?.then_some(info)),
            Err(EngineError::Missing(_)) => Ok(None),
            Err(error) if error.is_replica_damage() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens a chunk file read-only, so that its descriptor can be passed to another process.
    /// Bypasses the open-chunk cache: the other process can change the flags of the open file
    /// description, which would affect this node's own reads if they shared it.
    pub(super) fn export_file(&self, id: ChunkId) -> Result<(File, ChunkInfo), EngineError> {
        StoredChunk::open_file(&self.shards.file(id), id).map(StoredChunk::into_parts)
    }

    /// Returns whether a file exists for this chunk, intact or not.
    pub(super) fn contains(&self, id: ChunkId) -> Result<bool, EngineError> {
        let path = self.shards.file(id);
        path.try_exists()
            .map_err(|e| EngineError::io("stat", path, e))
    }

    /// Returns when the chunk was stored, in nanoseconds since the Unix epoch by the local clock,
    /// or `None` if it does not exist.
    pub(super) fn stored_ns(&self, id: ChunkId) -> Result<Option<i64>, EngineError> {
        let path = self.shards.file(id);
        match fs::metadata(&path) {
            // Chunk files are immutable, so the mtime is the time of the write, to a millisecond.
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

    /// Verifies a chunk like [`Self::verify`] and quarantines it if two reads find it
    /// corrupt.
    /// `on_unreadable` decides what happens to a replica that cannot be read.
    pub(super) fn verify_or_quarantine(
        &self,
        id: ChunkId,
        on_unreadable: OnUnreadable,
    ) -> Result<VerifyOutcome, EngineError> {
        let path = self.shards.file(id);
        for _ in 0..VERIFY_ATTEMPTS {
            let inode = match fs::symlink_metadata(&path) {
                Ok(meta) => meta.ino(),
                Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(VerifyOutcome::Missing),
                Err(e) => return Err(EngineError::io("stat", &path, e)),
            };
            // Read again after a failure. If the second read succeeds, the data was corrupted on
            // its way from the disk, and the stored replica is intact.
            let reason = match self.verify(id).or_else(|_| self.verify(id)) {
                Ok(info) => return Ok(VerifyOutcome::Intact(info)),
                Err(EngineError::Missing(_)) => return Ok(VerifyOutcome::Missing),
                Err(EngineError::Corrupt { source, .. }) => source.to_string(),
                Err(EngineError::Io { source, .. })
                    if on_unreadable == OnUnreadable::Quarantine && is_file_error(&source) =>
                {
                    format!("read failed: {source}")
                }
                Err(error) => return Err(error),
            };
            match self.quarantine_if_unchanged(id, &path, inode) {
                Ok(true) => return Ok(VerifyOutcome::Quarantined { reason }),
                Ok(false) => {}
                Err(error) => {
                    self.unquarantined.lock().insert(id);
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

    /// If the chunk is in the open-chunk cache, calls `inspect` with it. `inspect` must not block.
    pub(super) fn if_open<T>(
        &self,
        id: ChunkId,
        inspect: impl FnOnce(&StoredChunk) -> Option<T>,
    ) -> Option<T> {
        let chunk = self.open_chunks.lock().get(&id)?.clone();
        let result = inspect(&chunk);
        // If the chunk was deleted meanwhile, this is the last reference to its file. Closing the
        // file then frees its blocks, which is disk I/O and must not run on this thread.
        if let Some(last) = Arc::into_inner(chunk) {
            drop(dfs_rpc::platform::spawn_blocking(move || drop(last)));
        }
        result
    }

    /// See [`VolumeEngine::prefetch`](super::VolumeEngine::prefetch).
    pub(super) fn prefetch(&self, id: ChunkId, range: Range<u32>) -> Result<(), EngineError> {
        let file = ReplicaFile::open(self.shards.file(id), id)?;
        let size = file.size()?;
        let end = u64::from(range.end);
        let needs_footer = !self.open_chunks.lock().contains(&id);
        let is_footer_near = end + SEEK_BYTES >= size;
        let end = if needs_footer && is_footer_near {
            size
        } else {
            end.min(size)
        };
        file.prefetch(range.start.into()..end);
        Ok(())
    }

    pub(super) fn open_chunk(&self, id: ChunkId) -> Result<Arc<StoredChunk>, EngineError> {
        if let Some(chunk) = self.open_chunks.lock().get(&id) {
            return Ok(chunk.clone());
        }
        let _stripe = self.lock_stripe(id);
        let chunk = Arc::new(StoredChunk::open_file(&self.shards.file(id), id)?);
        self.open_chunks.lock().put(id, chunk.clone());
        Ok(chunk)
    }

    /// Reads the whole chunk, bypassing the page cache, and verifies every block and the SHA-256.
    pub(super) fn verify(&self, id: ChunkId) -> Result<ChunkInfo, EngineError> {
        StoredChunk::verify_file(&self.shards.file(id), id)
    }

    /// Lists one page of a full chunk report.
    pub(super) fn list(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<ChunkPage, EngineError> {
        self.record_unreadable(listing::page(self.shards.root(), after, limit))
    }

    fn lock_stripe(&self, id: ChunkId) -> MutexGuard<'_, ()> {
        self.stripes[stripe_of(id)].lock()
    }

    /// Renames synced temporary files into place, and syncs their directories. Returns one result
    /// for each element of `files`; an element that is already an error is returned unchanged.
    pub(super) fn commit(
        &self,
        files: Vec<Result<(&Path, &ChunkInfo), EngineError>>,
    ) -> Vec<Result<WriteOutcome, EngineError>> {
        // The locks are held until the directories are synced. Otherwise another write of the same
        // chunk could find the renamed file and acknowledge the chunk, and a failed sync here would
        // then remove that file. To avoid deadlocks, each lock is taken once, and in ascending
        // order.
        let ids = || files.iter().flatten().map(|(_, info)| info.id);
        let dirs: BTreeMap<_, _> = ids().map(|id| (shard::index_of(id), id)).collect();
        let changes: BTreeMap<_, _> = dirs
            .iter()
            .map(|(dir, id)| (*dir, self.totals.begin_change(*id)))
            .collect();
        let stripes: BTreeSet<usize> = ids().map(stripe_of).collect();
        let _stripes: Vec<_> = stripes.iter().map(|at| self.stripes[*at].lock()).collect();

        let renamed: Vec<_> = files
            .into_iter()
            .map(|file| {
                let (tmp, info) = file?;
                let change = &changes[&shard::index_of(info.id)];
                let outcome = self.rename(change, tmp, info)?;
                self.filter.insert(info.id);
                Ok((info, outcome))
            })
            .collect();
        let mut syncs = BTreeMap::new();
        let sync = |renamed: Result<(&ChunkInfo, WriteOutcome), EngineError>| {
            let (info, outcome) = renamed?;
            let dir = shard::index_of(info.id);
            // Sync the directory even if the file already existed, because its writer may have
            // crashed between the rename and the sync.
            let Err(error) = syncs
                .entry(dir)
                .or_insert_with(|| self.shards.sync(info.id))
            else {
                return Ok(outcome);
            };
            let path = self.shards.file(info.id);
            // The chunk may not be durable. The write fails, so the file must not be found later.
            if outcome == WriteOutcome::Created {
                match fs::remove_file(&path) {
                    Ok(()) => changes[&dir].remove(footer::file_bytes(info.length)),
                    Err(error) => {
                        tracing::warn!(path = %path.display(), %error, "cannot remove a chunk that could not be synced");
                    }
                }
            }
            let copy = error.raw_os_error().map(io::Error::from_raw_os_error);
            let error = copy.unwrap_or_else(|| error.kind().into());
            Err(EngineError::io("commit", path, error))
        };
        renamed.into_iter().map(sync).collect()
    }

    /// Renames a synced temporary file into place, unless an identical chunk exists that is not
    /// known to be corrupt. The caller holds the chunk's lock stripe.
    fn rename(
        &self,
        change: &CountedChange<'_>,
        tmp: &Path,
        info: &ChunkInfo,
    ) -> Result<WriteOutcome, EngineError> {
        let path = self.shards.file(info.id);
        let is_known_corrupt = self.unquarantined.lock().contains(&info.id);
        let mut overwritten_bytes = None;
        match StoredChunk::open_file(&path, info.id) {
            Err(EngineError::Missing(_)) => {}
            _ if is_known_corrupt => {
                overwritten_bytes = self.quarantine_before_replace(change, info.id, &path)?
            }
            Ok(existing) if existing.info() == info => return Ok(WriteOutcome::AlreadyExists),
            Ok(_) => return Err(EngineError::Conflict(info.id)),
            Err(EngineError::Corrupt { source, .. }) => {
                tracing::warn!(chunk = %info.id, reason = %source, "quarantining a corrupt replica to store a new one");
                overwritten_bytes = self.quarantine_before_replace(change, info.id, &path)?;
            }
            Err(error) => return Err(error),
        }
        self.shards
            .rename_into_place(tmp, info.id)
            .map_err(|error| EngineError::io("commit", &path, error))?;
        failpoint::hit(Failpoint::ChunkRenamed);
        if let Some(size) = overwritten_bytes {
            change.remove(size);
        }
        if is_known_corrupt {
            self.unquarantined.lock().remove(&info.id);
        }
        change.add(footer::file_bytes(info.length));
        Ok(WriteOutcome::Created)
    }

    /// Quarantines a corrupt replica before it is replaced. If the quarantine fails, returns the
    /// size of the corrupt file, which the caller will overwrite.
    fn quarantine_before_replace(
        &self,
        change: &CountedChange<'_>,
        id: ChunkId,
        path: &Path,
    ) -> Result<Option<u64>, EngineError> {
        let Err(error) = self.move_to_quarantine(change, id, path) else {
            return Ok(None);
        };
        tracing::warn!(chunk = %id, %error, "cannot quarantine a corrupt replica; overwriting it with an intact one");
        let size = fs::symlink_metadata(path)
            .map_err(|e| EngineError::io("stat", path, e))?
            .len();
        Ok(Some(size))
    }

    /// Moves a chunk file to quarantine. The caller holds the chunk's lock stripe.
    fn move_to_quarantine(
        &self,
        change: &CountedChange<'_>,
        id: ChunkId,
        path: &Path,
    ) -> Result<(), EngineError> {
        let io_error = |e| EngineError::io("quarantine", path, e);
        self.open_chunks.lock().pop(&id);
        let size = fs::symlink_metadata(path).map_err(io_error)?.len();
        self.quarantine.insert(path, id, size).map_err(io_error)?;
        change.remove(size);
        Ok(())
    }

    /// Quarantines a chunk file if it still has inode number `inode`; otherwise returns `false`.
    fn quarantine_if_unchanged(
        &self,
        id: ChunkId,
        path: &Path,
        inode: u64,
    ) -> Result<bool, EngineError> {
        let change = self.totals.begin_change(id);
        let _stripe = self.lock_stripe(id);
        match fs::symlink_metadata(path) {
            Ok(meta) if meta.ino() == inode => {
                self.move_to_quarantine(&change, id, path).map(|()| true)
            }
            Ok(_) => Ok(false),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(EngineError::io("stat", path, e)),
        }
    }

    /// Moves an intact replica out of quarantine. Returns `false` if the chunk file already exists.
    fn move_from_quarantine(&self, replica: &QuarantinedFile) -> Result<bool, EngineError> {
        let path = self.shards.file(replica.id);
        let change = self.totals.begin_change(replica.id);
        let _stripe = self.lock_stripe(replica.id);
        if path
            .try_exists()
            .map_err(|e| EngineError::io("stat", &path, e))?
        {
            return Ok(false);
        }
        // Sync the file first, because an administrator may have just repaired it, and the repair
        // may not be durable yet.
        let synced = File::open(replica.path()).and_then(|file| file.sync_all());
        synced
            .and_then(|()| self.shards.rename_into_place(replica.path(), replica.id))
            .map_err(|e| EngineError::io("restore", &path, e))?;
        self.quarantine.subtract_from_stats(replica);
        change.add(replica.bytes);
        // If the sync fails, a crash may undo the rename. The replica is then restored again.
        if let Err(error) = self.shards.sync(replica.id) {
            tracing::warn!(chunk = %replica.id, %error, "cannot sync the restore of a replica from quarantine");
        }
        Ok(true)
    }

    /// Unlinks a chunk file, without a sync, and returns whether it existed.
    pub(super) fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        let path = self.shards.file(id);
        let change = self.totals.begin_change(id);
        let _stripe = self.lock_stripe(id);
        self.open_chunks.lock().pop(&id);
        let removed = fs::symlink_metadata(&path)
            .and_then(|meta| fs::remove_file(&path).map(|()| meta.len()));
        let size = match removed {
            Ok(size) => size,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(EngineError::io("remove", path, error)),
        };
        self.unquarantined.lock().remove(&id);
        change.remove(size);
        Ok(true)
    }
}

fn stripe_of(id: ChunkId) -> usize {
    usize::from(id.name()[0]) % STRIPES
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
