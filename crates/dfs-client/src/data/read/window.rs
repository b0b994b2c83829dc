//! Access pattern detection and read-ahead sizing. Pure: no I/O and no clock.
//!
//! Adjacent reads form a run. A reader tracks several runs, because threads may read different
//! regions of a file through it. A read that closes the gap between two runs merges them, so the
//! order in which concurrent reads arrive does not matter.
//!
//! A run that starts at offset 0 will probably cover the whole file, so it reads ahead by a
//! multiple of its length. It soon reads ahead by a whole chunk, because each separately fetched
//! piece of a chunk costs a hard disk a seek. Any other run may end at any time, like a column
//! chunk of a Parquet file, and reads ahead by a fraction of its length. That fraction bounds the
//! bytes that are fetched in vain, whatever the size and the spacing of the runs. Short runs get no
//! read-ahead.
//!
//! The *window* is the range that is prefetched ahead of a run. Within these bounds, it doubles
//! when a read has to wait and halves when memory is denied. Unlike deriving it from the
//! application's read rate, this needs no clock.
//!
//! Each step of this ramp costs a round trip. A large maximum is configured where round trips are
//! long, so the steps grow with the maximum and their number does not. Otherwise a file of a
//! gigabyte would end before its window has opened.

use std::ops::Range;

use dfs_types::checksum::BLOCK_BYTES;

/// Distance behind the end of a run within which reads still belong to it and prefetched data is
/// retained, because kernel read-ahead requests arrive out of order.
const KEEP_BEHIND_BYTES: u64 = 2 << 20;
/// Largest gap that is cheaper to transfer than to skip with another request.
pub(super) const GAP_BYTES_MAX: u64 = 32 << 10;
/// Maximum number of runs per reader. Isolated reads can push longer runs out of at most half of
/// these slots.
const RUNS_MAX: usize = 16;
/// Number of unrelated reads after which a run expires. The kernel sends each process's reads in
/// bursts, so long pauses are normal.
const EXPIRE_AFTER_READS: u64 = 512;
/// Bytes of read-ahead per byte read, for a run that starts at offset 0.
const FROM_START_MULTIPLIER: u64 = 4;
/// Length at which a run from offset 0 gets a read-ahead of at least [`WHOLE_CHUNK_BYTES`].
const WHOLE_CHUNK_AFTER_BYTES: u64 = 256 << 10;
const WHOLE_CHUNK_BYTES: u64 = 4 << 20;
/// Length at which a run from offset 0 may have the largest window, however large that is.
const MAX_WINDOW_AFTER_BYTES: u64 = 8 << 20;
/// Ratio of the largest window to the limit with which a run starts.
const INITIAL_WINDOW_DIVISOR: u64 = 4;
/// Bytes read per byte of read-ahead, for a run that does not start at offset 0.
const ELSEWHERE_DIVISOR: u64 = 4;

/// How a read relates to the preceding reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AccessPattern {
    /// A reader's first read, at the start of the file. It may be the only one.
    First,
    /// Belongs to a run that is long enough for read-ahead.
    Sequential,
    /// An isolated read, or part of a short run.
    Random,
}

/// A range of the file that has been read without large gaps.
#[derive(Debug)]
struct ReadRun {
    range: Range<u64>,
    /// Bytes read, at most the length of `range`.
    read_bytes: u64,
    read_count: u64,
    /// Sequence number of the run's last read among all reads of the reader.
    last_read_seq: u64,
    /// Limit of the window, in bytes. It grows when a read has to wait, and shrinks when memory is
    /// denied.
    window_limit: u64,
}

impl ReadRun {
    /// Returns whether `read` is near the end of the run or leads up to its start. A read in the
    /// middle of a long run is a seek.
    fn is_adjacent(&self, read: &Range<u64>) -> bool {
        let Range { start, end } = self.range;
        let reach = read.end.saturating_add(GAP_BYTES_MAX);
        if read.start < start {
            return reach >= start;
        }
        reach >= end.saturating_sub(KEEP_BEHIND_BYTES)
            && read.start <= end.saturating_add(GAP_BYTES_MAX)
    }

    fn merge(&mut self, other: &Self) {
        self.range = self.range.start.min(other.range.start)..self.range.end.max(other.range.end);
        self.read_bytes = self
            .read_bytes
            .saturating_add(other.read_bytes)
            .min(self.range.end - self.range.start);
        self.read_count += other.read_count;
        self.window_limit = self.window_limit.max(other.window_limit);
    }

    /// Returns the read-ahead in bytes that the length of the run justifies, for a reader whose
    /// largest window is `max_window` bytes.
    fn allowance(&self, max_window: u64) -> u64 {
        if self.range.start == 0 {
            if self.read_bytes < WHOLE_CHUNK_AFTER_BYTES {
                return self.read_bytes * FROM_START_MULTIPLIER;
            }
            let multiplier = FROM_START_MULTIPLIER.max(max_window / MAX_WINDOW_AFTER_BYTES);
            let bytes = self.read_bytes.saturating_mul(multiplier);
            return bytes.max(WHOLE_CHUNK_BYTES);
        }
        let bytes = self.read_bytes / ELSEWHERE_DIVISOR;
        bytes - bytes % BLOCK_BYTES as u64
    }
}

/// The runs of one reader. The current run is the one that contains the latest read.
#[derive(Debug)]
pub(super) struct AccessTracker {
    /// From the least to the most recently read.
    runs: Vec<ReadRun>,
    read_count: u64,
    min_window: u64,
    max_window: u64,
}

impl AccessTracker {
    /// Creates a tracker for which long runs have windows of `min_window` to `max_window` bytes.
    pub(super) fn new(min_window: u64, max_window: u64) -> Self {
        Self {
            runs: Vec::new(),
            read_count: 0,
            min_window,
            max_window: max_window.max(min_window),
        }
    }

    /// Records and classifies a non-empty read.
    pub(super) fn observe(&mut self, read: Range<u64>) -> AccessPattern {
        self.read_count += 1;
        let length = read.end - read.start;
        let mut run = ReadRun {
            range: read.clone(),
            read_bytes: length,
            read_count: 1,
            last_read_seq: self.read_count,
            window_limit: self.min_window,
        };
        self.runs.retain(|other| {
            if other.is_adjacent(&read) {
                run.merge(other);
                return false;
            }
            self.read_count - other.last_read_seq <= EXPIRE_AFTER_READS
        });
        if run.read_count == 1 {
            run.window_limit = self
                .min_window
                .max(self.max_window / INITIAL_WINDOW_DIVISOR);
        }
        // A window is fetched one half at a time. Read-ahead saves no requests unless such a half
        // holds at least one whole read.
        let pattern = if run.read_count > 1 && run.allowance(self.max_window) / 2 >= length {
            AccessPattern::Sequential
        } else if self.read_count == 1 && read.start == 0 {
            AccessPattern::First
        } else {
            AccessPattern::Random
        };
        if self.runs.len() == RUNS_MAX {
            self.evict();
        }
        self.runs.push(run);
        pattern
    }

    /// Evicts the oldest single read if single reads fill half of the table, so that random reads
    /// do not displace sequential ones. Otherwise evicts the oldest longer run.
    fn evict(&mut self) {
        let single_count = self.runs.iter().filter(|run| run.read_count == 1).count();
        let evicts_single = single_count >= RUNS_MAX / 2;
        let oldest = self
            .runs
            .iter()
            .position(|run| (run.read_count == 1) == evicts_single);
        self.runs.remove(oldest.unwrap_or(0));
    }

    /// Returns the range to prefetch for the current run.
    pub(super) fn window(&self) -> Range<u64> {
        self.runs.last().map_or(0..0, |run| {
            let length = run.allowance(self.max_window).min(run.window_limit);
            run.range.end..run.range.end.saturating_add(length)
        })
    }

    /// Doubles the window of the current run, because a read had to wait.
    pub(super) fn grow(&mut self) {
        if let Some(run) = self.runs.last_mut() {
            run.window_limit = run.window_limit.saturating_mul(2).min(self.max_window);
        }
    }

    /// Halves the window of the current run, because memory was denied.
    pub(super) fn shrink(&mut self) {
        if let Some(run) = self.runs.last_mut() {
            run.window_limit = (run.window_limit / 2).max(self.min_window);
        }
    }

    /// Returns whether a run is about to reach bytes of `range`.
    pub(super) fn is_ahead(&self, range: &Range<u64>) -> bool {
        self.runs.iter().any(|run| {
            let reach = run.allowance(self.max_window).min(self.max_window);
            range.end > run.range.end && range.start <= run.range.end.saturating_add(reach)
        })
    }

    /// Returns whether a run has passed `range` so recently that a reordered read may need it.
    pub(super) fn is_just_behind(&self, range: &Range<u64>) -> bool {
        self.runs.iter().any(|run| {
            run.range
                .end
                .checked_sub(range.end)
                .is_some_and(|distance| distance < KEEP_BEHIND_BYTES)
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;

    fn tracker() -> AccessTracker {
        AccessTracker::new(8 * MIB, 32 * MIB)
    }

    /// Reads `len` bytes at each of `offsets`, stalling each time. Returns the number of sequential
    /// reads.
    fn read(
        tracker: &mut AccessTracker,
        offsets: impl IntoIterator<Item = u64>,
        len: u64,
    ) -> usize {
        let mut sequential = 0;
        for offset in offsets {
            if tracker.observe(offset..offset + len) == AccessPattern::Sequential {
                sequential += 1;
                tracker.grow();
            }
        }
        sequential
    }

    fn offsets(range: Range<u64>, step: u64) -> impl Iterator<Item = u64> {
        range.step_by(step as usize)
    }

    #[test]
    fn whole_file_read_ramps_up_from_the_second_read() {
        for (len, window) in [
            (100, 1600),
            (4 * KIB, 64 * KIB),
            (128 * KIB, WHOLE_CHUNK_BYTES),
            (MIB, 16 * MIB),
        ] {
            let mut tracker = tracker();
            assert_eq!(tracker.observe(0..len), AccessPattern::First);
            assert_eq!(read(&mut tracker, offsets(len..4 * len, len), len), 3);
            assert_eq!(tracker.window(), 4 * len..4 * len + window);
        }
    }

    #[test]
    fn large_window_opens_in_as_few_steps_as_a_small_one() {
        for max_window in [32 * MIB, 1024 * MIB] {
            let mut tracker = AccessTracker::new(8 * MIB, max_window);
            read(&mut tracker, [0, 64 * KIB], 64 * KIB);
            let window = tracker.window();
            assert_eq!(window.end - window.start, 512 * KIB, "it may be a header");

            let mut tracker = AccessTracker::new(8 * MIB, max_window);
            read(&mut tracker, offsets(0..9 * MIB, 3 * MIB), 3 * MIB);
            assert_eq!(tracker.window(), 9 * MIB..9 * MIB + max_window);
        }
    }

    #[test]
    fn window_stays_within_its_bounds() {
        let mut tracker = tracker();
        read(&mut tracker, offsets(0..64 * MIB, MIB), MIB);
        assert_eq!(tracker.window(), 64 * MIB..96 * MIB);
        (0..10).for_each(|_| tracker.shrink());
        assert_eq!(tracker.window(), 64 * MIB..72 * MIB);
        assert!(tracker.is_ahead(&(92 * MIB..96 * MIB)));
        assert!(!tracker.is_ahead(&(100 * MIB..104 * MIB)));
        assert!(!tracker.is_ahead(&(60 * MIB..64 * MIB)));
        assert!(tracker.is_just_behind(&(60 * MIB..64 * MIB)));
        assert!(!tracker.is_just_behind(&(56 * MIB..60 * MIB)));
    }

    #[test]
    fn reordered_reads_form_one_run() {
        let mut tracker = tracker();
        let order = (0..16).flat_map(|group| [3, 1, 0, 2].map(|read| (group * 4 + read) * MIB));
        read(&mut tracker, order, MIB);
        assert_eq!(tracker.runs.len(), 1);
        assert_eq!(tracker.window(), 64 * MIB..96 * MIB);
    }

    #[test]
    fn interleaved_threads_form_one_run() {
        // Four threads each take the next 4 MiB, and read them in requests of 128 KiB.
        let mut tracker = tracker();
        for round in offsets(0..64 * MIB, 16 * MIB) {
            for at in offsets(round..round + 4 * MIB, 128 * KIB) {
                read(&mut tracker, offsets(at..at + 16 * MIB, 4 * MIB), 128 * KIB);
            }
        }
        assert_eq!(tracker.runs.len(), 1);
        assert_eq!(tracker.window(), 64 * MIB..96 * MIB);
    }

    #[test]
    fn concurrent_runs_survive_random_reads() {
        let mut tracker = tracker();
        let mut random = offsets(10_000 * MIB..100_000 * MIB, MIB);
        for at in offsets(0..16 * MIB, MIB) {
            read(&mut tracker, (1..=8).map(|run| run * 100 * MIB + at), MIB);
            if at > 0 {
                assert_eq!(read(&mut tracker, random.by_ref().take(50), 4 * KIB), 0);
            }
        }
        for run in 1..=8 {
            assert!(tracker.is_ahead(&((run * 100 + 19) * MIB..(run * 100 + 20) * MIB)));
        }
    }

    #[test]
    fn idle_run_expires() {
        let mut tracker = tracker();
        read(&mut tracker, [0, MIB], MIB);
        assert!(tracker.is_ahead(&(2 * MIB..3 * MIB)));
        let others = offsets(100 * MIB..(101 + EXPIRE_AFTER_READS) * MIB, MIB);
        read(&mut tracker, others, MIB);
        assert!(!tracker.is_ahead(&(2 * MIB..3 * MIB)));
    }

    #[test]
    fn second_pass_starts_a_new_run() {
        let mut tracker = tracker();
        read(&mut tracker, offsets(0..64 * MIB, MIB), MIB);
        assert_eq!(read(&mut tracker, [0, MIB], MIB), 1);
        assert_eq!(tracker.window(), 2 * MIB..10 * MIB);
    }

    #[test]
    fn dense_random_reads_get_no_read_ahead() {
        for len in [4 * KIB, 128 * KIB] {
            let mut blocks: Vec<_> = offsets(64 * MIB..128 * MIB, len).collect();
            blocks.shuffle(&mut StdRng::seed_from_u64(1));
            let count = blocks.len();
            let sequential = read(&mut tracker(), blocks, len);
            assert!(sequential <= count / 100, "{sequential} of {count}");
        }
    }

    #[test]
    fn only_small_gaps_are_bridged() {
        let sparse = offsets(0..64 * MIB, 64 * KIB);
        assert_eq!(read(&mut tracker(), sparse, 4 * KIB), 0);
        let dense = offsets(0..1000 * 32 * KIB, 32 * KIB);
        assert_eq!(read(&mut tracker(), dense, KIB), 999);
    }

    #[test]
    fn column_chunks_read_by_the_kernel_get_no_read_ahead() {
        // First page and page count of the requests of Linux for two columns of two row groups.
        let requests = [
            (1839, 1),
            (1840, 4),
            (1844, 16),
            (1860, 32),
            (1892, 64),
            (1997, 1),
            (1998, 256),
            (5276, 1),
            (5277, 4),
            (5281, 15),
            (5296, 60),
            (5356, 120),
            (5476, 200),
        ];
        let mut tracker = tracker();
        for (page, count) in requests {
            let pattern = tracker.observe(page * 4 * KIB..(page + count) * 4 * KIB);
            assert_eq!(pattern, AccessPattern::Random, "page {page}");
        }
    }

    #[test]
    fn strided_reader_wastes_at_most_a_quarter() {
        for run_bytes in [64 * KIB, MIB, 10 * MIB] {
            let mut tracker = tracker();
            for start in offsets(run_bytes..100 * run_bytes, 3 * run_bytes) {
                let end = start + run_bytes;
                assert!(read(&mut tracker, offsets(start..end, 4 * KIB), 4 * KIB) > 0);
                assert_eq!(tracker.window(), end..end + run_bytes / 4);
            }
        }
    }
}
