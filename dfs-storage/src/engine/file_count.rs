//! Tracks the number and the total size of a volume's chunk files, for space accounting.
//!
//! Counting millions of files takes minutes. A large volume therefore starts with the totals that
//! it has saved in `chunks/USAGE` as an *estimate*, and counts its files in the background, one
//! directory at a time. Creating or removing a file always updates the estimate. It updates the
//! *count* only if the file's directory has already been counted, because the file would otherwise
//! be counted twice.
//!
//! Chunk files are stored in two levels of directories. The code calls a first-level directory a
//! *top*, and a second-level directory a *leaf*.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_os::atomic_file;
use dfs_types::ChunkId;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use serde::{Deserialize, Serialize};

use super::{
    error::{EngineError, is_file_error},
    listing::{self, DirLister},
    shard::{self, LEAVES_PER_TOP, ShardTree},
    space::SpaceTracker,
};
use crate::io_queue::IoSlot;

/// Name of the file with the saved totals, in the directory of chunks.
const USAGE_FILE: &str = "USAGE";
/// Approximate number of files that are counted while a volume is being opened. A volume with fewer
/// files is counted completely at that time, and so does not save its totals.
const FILES_AT_START: u64 = 2048;
/// Approximate number of files that one background step counts. On a busy hard disk, other
/// background jobs such as deletions wait until the step ends.
const FILES_PER_STEP: u64 = 4096;
/// The totals are saved again when they have changed by more than 1/N since they were saved, where
/// N is this number.
const SAVE_DIVISOR: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
struct FileTotals {
    chunks: u64,
    bytes: u64,
}

impl FileTotals {
    fn add(&mut self, other: Self) {
        self.chunks = self.chunks.saturating_add(other.chunks);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }

    /// Subtracts `other`, saturating at zero. A file that an administrator has copied in can be
    /// removed without ever having been counted.
    fn subtract(&mut self, other: Self) {
        self.chunks = self.chunks.saturating_sub(other.chunks);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }

    fn is_close_to(self, other: Self) -> bool {
        self.chunks.abs_diff(other.chunks) <= other.chunks / SAVE_DIVISOR
            && self.bytes.abs_diff(other.bytes) <= other.bytes / SAVE_DIVISOR
    }
}

#[derive(Debug)]
enum CountProgress {
    Counting {
        /// The first top-level directory that is not completely counted.
        next_top: u8,
        estimate: FileTotals,
    },
    Complete,
}

#[derive(Debug)]
struct CountState {
    /// The files in the directories that have been counted.
    counted: FileTotals,
    progress: CountProgress,
    /// The totals that were last written to the usage file, even if that write failed.
    saved: FileTotals,
}

impl CountState {
    fn totals(&self) -> FileTotals {
        match self.progress {
            CountProgress::Counting { estimate, .. } => FileTotals {
                chunks: estimate.chunks.max(self.counted.chunks),
                bytes: estimate.bytes.max(self.counted.bytes),
            },
            CountProgress::Complete => self.counted,
        }
    }

    fn is_save_due(&self) -> bool {
        matches!(self.progress, CountProgress::Complete)
            && self.counted.chunks.max(self.saved.chunks) > FILES_AT_START
            && !self.counted.is_close_to(self.saved)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LeafState {
    Uncounted,
    Counted,
}

/// Keeps the totals of the chunk files in a [`SpaceTracker`] up to date.
#[derive(Debug)]
pub(super) struct FileCounter {
    root: PathBuf,
    space: Arc<SpaceTracker>,
    lister: DirLister,
    /// The state of each second-level directory. Creating or removing a file takes the read lock,
    /// and counting the directory takes the write lock.
    leaves: Vec<RwLock<LeafState>>,
    state: Mutex<CountState>,
}

impl FileCounter {
    /// Counts the files of a small volume, or loads the saved totals of a large one.
    ///
    /// The caller must have synced the file system and written nothing since, because the
    /// directories that this function finds are marked as durable in `shards`.
    pub(super) fn open(shards: &ShardTree, space: Arc<SpaceTracker>) -> Result<Self, EngineError> {
        let root = shards.root();
        let tops = shard::subdirs(root).map_err(|e| EngineError::io("list", root, e))?;
        let saved = load_totals(&root.join(USAGE_FILE));
        let leaves = (0..=u8::MAX).flat_map(|top| {
            let state = if tops.contains(&top) {
                shards.mark_top_durable(top);
                LeafState::Uncounted
            } else {
                LeafState::Counted
            };
            (0..LEAVES_PER_TOP).map(move |_| RwLock::new(state))
        });
        let counter = Self {
            root: root.to_owned(),
            space,
            lister: DirLister::default(),
            leaves: leaves.collect(),
            state: Mutex::new(CountState {
                counted: FileTotals::default(),
                progress: CountProgress::Counting {
                    next_top: 0,
                    estimate: saved,
                },
                saved,
            }),
        };
        counter.update(|_| {});
        if saved.chunks <= FILES_AT_START {
            counter.count_up_to(FILES_AT_START, |top, leaf| shards.mark_durable(top, leaf))?;
        }
        Ok(counter)
    }

    fn update(&self, change: impl FnOnce(&mut CountState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let totals = state.totals();
        self.space.set_files(totals.bytes, totals.chunks);
    }

    /// Keeps the directory of chunk `id` from being counted until the result is dropped. Must be
    /// called before the chunk's file is created or removed.
    pub(super) fn begin_change(&self, id: ChunkId) -> CountedChange<'_> {
        CountedChange {
            counter: self,
            leaf: self.leaves[shard::index_of(id)].read(),
        }
    }

    /// Returns whether [`Self::step`] has work to do.
    pub(super) fn has_work(&self) -> bool {
        let state = self.state.lock();
        matches!(state.progress, CountProgress::Counting { .. }) || state.is_save_due()
    }

    /// Counts more files, and saves the totals if they are due. Calls must not overlap.
    pub(super) fn step(&self) -> Result<(), EngineError> {
        self.count_up_to(FILES_PER_STEP, |_, _| {})?;
        let mut state = self.state.lock();
        if !state.is_save_due() {
            return Ok(());
        }
        // Record the totals as saved before writing them, so that a failed write is retried only
        // after the totals have changed further.
        state.saved = state.counted;
        let text = toml::to_string(&state.saved);
        drop(state);
        let path = self.root.join(USAGE_FILE);
        text.map_err(io::Error::other)
            .and_then(|text| atomic_file::write_file(&path, text.as_bytes()))
            .or_else(|error| {
                // A read-only volume cannot update its usage file, which is not an error.
                atomic_file::is_read_only(&error).then_some(()).ok_or(error)
            })
            .map_err(|error| EngineError::io("write", path, error))
    }

    /// Counts further directories, and stops once it has counted more than `limit` files. Calls
    /// `on_found` with each second-level directory that exists.
    fn count_up_to(&self, limit: u64, on_found: impl Fn(u8, u8)) -> Result<(), EngineError> {
        let mut files = 0;
        loop {
            let CountProgress::Counting { next_top: top, .. } = self.state.lock().progress else {
                break;
            };
            files += self.count_top(top, limit - files, &on_found)?;
            if files > limit {
                break;
            }
            self.update(|state| match (&mut state.progress, top.checked_add(1)) {
                (CountProgress::Counting { next_top, .. }, Some(next)) => *next_top = next,
                (progress, _) => *progress = CountProgress::Complete,
            });
        }
        Ok(())
    }

    /// Counts the uncounted subdirectories of the first-level directory `top`, and returns the
    /// number of files found. If that number exceeds `limit`, some subdirectories may still be
    /// uncounted.
    fn count_top(
        &self,
        top: u8,
        limit: u64,
        on_found: impl Fn(u8, u8),
    ) -> Result<u64, EngineError> {
        let state_of = |leaf| &self.leaves[shard::index(top, leaf)];
        let uncounted: Vec<u8> = (0..LEAVES_PER_TOP)
            .filter(|leaf| *state_of(*leaf).read() == LeafState::Uncounted)
            .collect();
        if uncounted.is_empty() {
            return Ok(0);
        }
        let top_dir = shard::top_dir(&self.root, top);
        let listed = self.lister.list(&top_dir, shard::subdirs)?;
        let mut files = 0;
        for leaf in uncounted {
            let dir = shard::leaf_dir(&self.root, top, leaf);
            let mut first_pass = FileTotals::default();
            // Read the directory twice. The first pass holds no lock, so writers are not blocked
            // while it waits for the disk and retries errors. The second pass holds the lock, and
            // is fast because the kernel has cached the entries and inodes.
            if listed.contains(&leaf) {
                first_pass = self.lister.list(&dir, |dir| count_leaf(dir, top, leaf))?;
                on_found(top, leaf);
            }
            let mut state = state_of(leaf).write();
            let totals = count_leaf(&dir, top, leaf).unwrap_or(first_pass);
            self.update(|state| state.counted.add(totals));
            *state = LeafState::Counted;
            files += totals.chunks;
            listing::record_scan_progress();
            if files > limit {
                break;
            }
        }
        Ok(files)
    }
}

/// A guard that keeps the directory of a chunk from being counted while the chunk's file is created
/// or removed.
pub(super) struct CountedChange<'a> {
    counter: &'a FileCounter,
    leaf: RwLockReadGuard<'a, LeafState>,
}

impl CountedChange<'_> {
    /// Records that a file of `bytes` was created.
    pub(super) fn add(&self, bytes: u64) {
        self.apply(FileTotals::add, bytes);
    }

    /// Records that a file of `bytes` was removed.
    pub(super) fn remove(&self, bytes: u64) {
        self.apply(FileTotals::subtract, bytes);
    }

    fn apply(&self, operation: fn(&mut FileTotals, FileTotals), bytes: u64) {
        let file = FileTotals { chunks: 1, bytes };
        self.counter.update(|state| {
            if let CountProgress::Counting { estimate, .. } = &mut state.progress {
                operation(estimate, file);
            }
            if *self.leaf == LeafState::Counted {
                operation(&mut state.counted, file);
            }
        });
    }
}

/// Counts the chunks in one directory by name and size; footers are not read.
fn count_leaf(dir: &Path, top: u8, leaf: u8) -> io::Result<FileTotals> {
    let slot = IoSlot::current();
    let mut totals = FileTotals::default();
    for entry in shard::read_dir(dir)?.into_iter().flatten() {
        let entry = entry?;
        if shard::parse_chunk_name(&entry.file_name(), top, leaf).is_none() {
            continue;
        }
        let bytes = match entry.metadata() {
            Ok(metadata) => metadata.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            // One bad inode must not fail the volume.
            Err(error) if is_file_error(&error) => 0,
            Err(error) => return Err(error),
        };
        totals.add(FileTotals { chunks: 1, bytes });
        if let Some(slot) = &slot {
            slot.record_progress();
        }
    }
    Ok(totals)
}

/// Reads the saved totals. They are only an estimate, so they are zero if they cannot be read.
fn load_totals(path: &Path) -> FileTotals {
    let text = fs::read_to_string(path);
    match text.and_then(|text| toml::from_str(&text).map_err(io::Error::other)) {
        Ok(totals) => totals,
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "cannot read the saved usage of a disk; it is too low until the chunks are counted");
            }
            FileTotals::default()
        }
    }
}
