//! Detects scans of small files and selects the files to prefetch. Pure: no I/O and no clock.
//!
//! The detector knows the small files of recently fetched directory pages, in name order. Its input
//! is the first read of each handle. Opening a file is not an input, because the kernel may serve
//! the file from its page cache, and prefetching would then be wasted.
//!
//! A *run* is a series of reads in listing order. Each thread has a run. The run may skip a few
//! files, because the thread may be one of several workers. The run also continues at the first
//! file of another directory, because the thread may be walking a tree. Each page has a run too,
//! which detects scans that start a new process for each file. The number of files that are
//! prefetched (the *window*) is proportional to the length of the run, which limits the wasted work
//! when the run ends.
//!
//! If a thread keeps reading files of one directory in any order, that directory is prefetched from
//! its beginning, provided that it fits into the cache. The files of a larger directory would be
//! evicted before they are read.

use std::{collections::HashMap, num::NonZeroUsize};

use dfs_client::FileLayout;
use dfs_types::{Attr, FileKind, InodeId, checksum::BLOCK_BYTES, layout::LAYOUT_BATCH_FILES_MAX};
use lru::LruCache;

/// Number of known files, each about 80 bytes.
const FILES_MAX: usize = 65_536;
/// Number of threads whose position is tracked.
const THREADS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// Maximum distance between two files of a thread's run.
const STRIDE_MAX: usize = 16;
/// Length at which a run is a scan. Random reads produce shorter runs by chance.
const RUN_MIN: usize = 3;
/// Number of consecutive reads in one directory at which they are a scan in any order.
const VISITS_MIN: usize = 8;
/// Number of files by which the prefetch window grows for each file that has been read.
const WINDOW_FILES_PER_READ: usize = 8;

/// The part of a directory that a page covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PageCoverage {
    Whole,
    Part,
}

struct SmallFile {
    ino: InodeId,
    /// Size in whole blocks, bytes.
    bytes: u64,
    /// The value of `ScanDetector::loaded_bytes` when the file was last read or prefetched.
    loaded_at: Option<u64>,
}

struct ListedPage {
    dir: InodeId,
    files: Vec<SmallFile>,
    /// Whether these are all small files of the directory, and they fit into the cache.
    fits_cache: bool,
    /// The index after the file that was read last, and the length of the run that led there.
    next: usize,
    run: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FilePosition {
    page: u64,
    index: usize,
}

/// The last read of a thread.
#[derive(Clone, Copy)]
struct ThreadCursor {
    dir: InodeId,
    position: FilePosition,
    run: usize,
    /// Number of consecutive reads in this page.
    visits: usize,
}

impl ThreadCursor {
    fn is_continued_by(&self, dir: InodeId, next: FilePosition) -> bool {
        if next.page == self.position.page {
            next.index > self.position.index && next.index - self.position.index <= STRIDE_MAX
        } else if dir == self.dir {
            next.index < STRIDE_MAX
        } else {
            next.index == 0
        }
    }
}

/// The files of a page that should be in the cache.
struct ScanWindow {
    start: usize,
    files: usize,
    bytes: u64,
}

/// The scans of one mount.
pub(super) struct ScanDetector {
    cache_bytes: u64,
    /// Total size of the files read or prefetched so far. A file is assumed to be cached until this
    /// total has grown by the size of the cache.
    loaded_bytes: u64,
    pages: LruCache<u64, ListedPage>,
    next_page: u64,
    /// Number of files in `pages`.
    file_count: usize,
    /// The position of each file in the newest page that has it.
    positions: HashMap<InodeId, FilePosition>,
    threads: LruCache<u32, ThreadCursor>,
}

impl ScanDetector {
    /// Creates a detector for a block cache of `cache_bytes`.
    pub(super) fn new(cache_bytes: u64) -> Self {
        Self {
            cache_bytes,
            loaded_bytes: 0,
            pages: LruCache::unbounded(),
            next_page: 0,
            file_count: 0,
            positions: HashMap::new(),
            threads: LruCache::sparse(THREADS_MAX),
        }
    }

    /// Records consecutive entries of `dir`.
    pub(super) fn record_page<'a>(
        &mut self,
        dir: InodeId,
        entries: impl Iterator<Item = &'a Attr>,
        coverage: PageCoverage,
    ) {
        let files: Vec<SmallFile> = entries
            .filter(|attr| attr.kind == FileKind::File)
            .filter(|attr| (1..=FileLayout::PREFETCH_BYTES_MAX).contains(&attr.size))
            .map(|attr| SmallFile {
                ino: attr.ino,
                bytes: attr.size.next_multiple_of(BLOCK_BYTES as u64),
                loaded_at: None,
            })
            .collect();
        if files.is_empty() {
            return;
        }
        let page = self.next_page;
        self.next_page += 1;
        for (index, file) in files.iter().enumerate() {
            self.positions
                .insert(file.ino, FilePosition { page, index });
        }
        self.file_count += files.len();
        let bytes: u64 = files.iter().map(|file| file.bytes).sum();
        let listed = ListedPage {
            dir,
            files,
            fits_cache: coverage == PageCoverage::Whole && bytes <= self.cache_bytes / 2,
            next: 0,
            run: 0,
        };
        self.pages.put(page, listed);
        while self.file_count > FILES_MAX
            && let Some((page, evicted)) = self.pages.pop_lru()
        {
            self.file_count -= evicted.files.len();
            for file in evicted.files {
                if self.positions.get(&file.ino).map(|at| at.page) == Some(page) {
                    self.positions.remove(&file.ino);
                }
            }
        }
    }

    /// Records that `thread` begins to read a file, and returns the files to prefetch. They may
    /// include that file.
    pub(super) fn record_read(&mut self, ino: InodeId, thread: u32) -> Vec<InodeId> {
        let Some(&position) = self.positions.get(&ino) else {
            return Vec::new();
        };
        let window = self.advance(position, thread);
        let Some(page) = self.pages.get_mut(&position.page) else {
            return Vec::new();
        };
        let evicted_before = self.loaded_bytes.saturating_sub(self.cache_bytes);
        let mut batch = window.map_or_else(Vec::new, |window| {
            select_batch(&page.files, &window, evicted_before, self.cache_bytes / 4)
        });
        // Do not prefetch only the file that is being read. The read fetches that file with fewer
        // requests.
        if batch == [position.index] {
            batch.clear();
        }
        for index in batch.iter().chain([&position.index]) {
            let file = &mut page.files[*index];
            if !is_cached(file, evicted_before) {
                file.loaded_at = Some(self.loaded_bytes);
                self.loaded_bytes += file.bytes;
            }
        }
        batch.iter().map(|index| page.files[*index].ino).collect()
    }

    /// Moves the cursors of the thread and of the page. Returns a window if this is a scan.
    fn advance(&mut self, position: FilePosition, thread: u32) -> Option<ScanWindow> {
        let page = self.pages.get_mut(&position.page)?;
        let mut run = 0;
        let mut visits = 0;
        if let Some(last) = self.threads.get(&thread) {
            if last.position == position {
                return None;
            }
            if last.is_continued_by(page.dir, position) {
                run = last.run;
            }
            if last.position.page == position.page {
                visits = last.visits;
            }
        }
        if position.index == page.next {
            run = run.max(page.run);
        }
        let cursor = ThreadCursor {
            dir: page.dir,
            position,
            run: run + 1,
            visits: visits + 1,
        };
        self.threads.put(thread, cursor);
        page.next = position.index + 1;
        page.run = cursor.run;
        if cursor.run >= RUN_MIN {
            Some(ScanWindow {
                start: position.index,
                files: (cursor.run * WINDOW_FILES_PER_READ).min(LAYOUT_BATCH_FILES_MAX),
                bytes: self.cache_bytes / 4,
            })
        } else if page.fits_cache && cursor.visits >= VISITS_MIN {
            Some(ScanWindow {
                start: 0,
                files: cursor.visits * WINDOW_FILES_PER_READ,
                bytes: self.cache_bytes,
            })
        } else {
            None
        }
    }
}

fn is_cached(file: &SmallFile, evicted_before: u64) -> bool {
    file.loaded_at.is_some_and(|at| at >= evicted_before)
}

/// Returns the indexes of the uncached files in `window`, up to `batch_bytes`. Returns none while
/// the first half of the window is cached, so that batches are large.
fn select_batch(
    files: &[SmallFile],
    window: &ScanWindow,
    evicted_before: u64,
    batch_bytes: u64,
) -> Vec<usize> {
    let mut batch = Vec::new();
    let mut selected_bytes = 0;
    let mut bytes_before = 0;
    for (distance, file) in files[window.start..].iter().take(window.files).enumerate() {
        let is_in_second_half = distance >= window.files / 2 || bytes_before > window.bytes / 2;
        bytes_before += file.bytes;
        if (is_in_second_half && batch.is_empty()) || bytes_before > window.bytes {
            break;
        }
        if !is_cached(file, evicted_before) {
            selected_bytes += file.bytes;
            if selected_bytes > batch_bytes || batch.len() == LAYOUT_BATCH_FILES_MAX {
                break;
            }
            batch.push(window.start + distance);
        }
    }
    batch
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, ops::Range};

    use super::*;

    const CACHE_BYTES: u64 = 16 << 20;

    /// Records a whole directory whose files have the inode numbers `inodes`.
    fn list(detector: &mut ScanDetector, inodes: Range<u64>, size: u64) {
        let dir = InodeId(u64::MAX - inodes.start);
        let attrs: Vec<Attr> = inodes
            .map(|ino| Attr {
                kind: FileKind::File,
                size,
                ..crate::types::placeholder_attr(InodeId(ino))
            })
            .collect();
        detector.record_page(dir, attrs.iter(), PageCoverage::Whole);
    }

    #[derive(Default, Debug)]
    struct ScanCost {
        batches: usize,
        prefetched: usize,
        /// Reads of files that no batch had included.
        misses: usize,
    }

    /// Replays reads, each an inode number and a thread.
    fn replay(detector: &mut ScanDetector, reads: impl Iterator<Item = (u64, u32)>) -> ScanCost {
        let mut cost = ScanCost::default();
        let mut prefetched = BTreeSet::new();
        for (ino, thread) in reads {
            let batch = detector.record_read(InodeId(ino), thread);
            cost.batches += usize::from(!batch.is_empty());
            cost.prefetched += batch.len();
            prefetched.extend(batch);
            cost.misses += usize::from(!prefetched.contains(&InodeId(ino)));
        }
        cost
    }

    /// A fixed pseudo-random permutation of `0..count`, read by one thread.
    fn shuffled(count: u64) -> impl Iterator<Item = (u64, u32)> {
        let mut inodes: Vec<u64> = (0..count).collect();
        inodes.sort_by_key(|ino| {
            let mixed = (ino + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            (mixed ^ (mixed >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
        });
        inodes.into_iter().map(|ino| (ino, 1))
    }

    #[test]
    fn scan_in_order_is_fetched_in_few_batches() {
        // One thread, eight workers, and a process for each file.
        for threads in [1, 8, 1000] {
            let mut detector = ScanDetector::new(CACHE_BYTES);
            list(&mut detector, 0..1000, 4096);
            let cost = replay(
                &mut detector,
                (0..1000).map(|ino| (ino, (ino % threads) as u32)),
            );
            assert!(cost.batches <= 15 && cost.misses < RUN_MIN, "{cost:?}");
        }
    }

    #[test]
    fn tree_walk_costs_one_batch_per_directory() {
        let mut detector = ScanDetector::new(CACHE_BYTES);
        for dir in 0..50 {
            list(&mut detector, dir * 6..dir * 6 + 6, 4096);
        }
        let cost = replay(&mut detector, (0..300).map(|ino| (ino, 1)));
        assert_eq!((cost.batches, cost.misses), (50, RUN_MIN - 1));
    }

    #[test]
    fn second_pass_over_more_than_the_cache_is_prefetched_again() {
        let mut detector = ScanDetector::new(CACHE_BYTES);
        list(&mut detector, 0..1000, 100_000);
        for _ in 0..2 {
            let cost = replay(&mut detector, (0..1000).map(|ino| (ino, 1)));
            assert!(cost.misses < RUN_MIN && cost.prefetched <= 1000, "{cost:?}");
        }
    }

    #[test]
    fn shuffled_directory_is_prefetched_only_if_it_fits_the_cache() {
        let mut detector = ScanDetector::new(CACHE_BYTES);
        list(&mut detector, 0..1000, 4096);
        let cost = replay(&mut detector, shuffled(1000));
        assert!(cost.misses < 150 && cost.prefetched <= 1000, "{cost:?}");

        list(&mut detector, 0..2000, 100_000);
        let cost = replay(&mut detector, shuffled(2000));
        assert!(cost.prefetched < 200, "{cost:?}");
    }

    #[test]
    fn shuffled_tree_wastes_little() {
        let mut detector = ScanDetector::new(CACHE_BYTES);
        for dir in 0..200 {
            list(&mut detector, dir * 100..dir * 100 + 100, 4096);
        }
        let cost = replay(&mut detector, shuffled(20_000));
        assert!(cost.prefetched < 1000, "{cost:?}");
    }

    #[test]
    fn number_of_known_files_is_bounded() {
        let mut detector = ScanDetector::new(CACHE_BYTES);
        for dir in 0..100 {
            list(&mut detector, dir * 1000..dir * 1000 + 1000, 1);
        }
        assert_eq!(detector.positions.len(), FILES_MAX / 1000 * 1000);
    }
}
