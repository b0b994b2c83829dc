//! Sequential read detection and read-ahead sizing. Pure: no I/O and no clock.
//!
//! Several processes or threads may read different regions of a file through one reader. Each
//! sequential run of reads is a stream with its own window.
//!
//! The window doubles when a read has to wait and halves when memory is denied. Unlike deriving it
//! from the application's read rate, this needs no clock.
//!
//! Many applications skip most of a file: `tar -t`, databases, and readers of columnar formats. A
//! stream's read-ahead therefore grows with the bytes it has read, and is zero while the stream is
//! sparse.

use std::collections::VecDeque;

/// Bytes retained behind the highest read offset, because kernel read-ahead requests arrive out of
/// order from two threads.
const KEEP_BEHIND_BYTES: u64 = 2 << 20;
/// Maximum gap between two reads of the same stream.
const SKIP_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of streams per reader. Beyond it, streams evict each other and lose their
/// read-ahead.
const STREAMS_MAX: usize = 8;
/// Number of reads by other streams after which a stream expires, unless it is the only stream. The
/// kernel sends each process's reads in bursts, so long gaps are normal.
const EXPIRE_AFTER_READS: u64 = 512;
/// Maximum distance between two random reads that start a new stream. Small, so that truly random
/// reads rarely start one.
const NEW_STREAM_GAP_BYTES_MAX: u64 = 256 << 10;
/// Number of blocks skipped per block read above which a stream is sparse. Sparse streams get no
/// read-ahead, because it would waste disk and network bandwidth.
const SKIPPED_BLOCKS_PER_READ_MAX: u64 = 3;
/// Number of blocks after which the read and skip counts are halved, so that they follow changes in
/// the access pattern.
const DECAY_BLOCKS: u64 = 128;
/// Read-ahead as a multiple of the bytes read so far. A stream from offset 0 will probably read the
/// whole file, so it reaches full speed within a few megabytes. Other streams ramp up more slowly,
/// because they may be reading single columns of a table.
const AHEAD_FROM_START: u64 = 4;
const AHEAD_ELSEWHERE: u64 = 2;
/// Unit in which reads and gaps are counted. Transferring this much costs about as much as one more
/// request.
const BLOCK: u64 = 64 << 10;

/// How a read relates to the preceding reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AccessPattern {
    /// A reader's first read, at the start of the file. It may be the only one.
    First,
    /// Continues a stream.
    Sequential,
    /// Belongs to no stream, or to a sparse one.
    Random,
}

/// Blocks read and skipped by a stream.
#[derive(Default, Debug)]
struct ReadDensity {
    read: u64,
    skipped: u64,
}

impl ReadDensity {
    /// Records the read `offset..end` of a stream that is at `position`.
    fn record(&mut self, position: u64, offset: u64, end: u64) {
        let first_block = offset / BLOCK;
        let end_block = end.div_ceil(BLOCK);
        let position_block = position.div_ceil(BLOCK);
        self.skipped += first_block.saturating_sub(position_block);
        self.read += end_block.saturating_sub(first_block.max(position_block));
        // Kernel read-ahead arrives out of order, so this read may fill an apparent gap.
        let reordered_blocks = end_block
            .min(position / BLOCK)
            .saturating_sub(first_block)
            .min(self.skipped);
        self.skipped -= reordered_blocks;
        self.read += reordered_blocks;
        if self.read + self.skipped >= DECAY_BLOCKS {
            self.read /= 2;
            self.skipped /= 2;
        }
    }

    fn is_sparse(&self) -> bool {
        self.skipped > self.read * SKIPPED_BLOCKS_PER_READ_MAX
    }
}

/// One sequential stream of reads.
#[derive(Debug)]
pub(crate) struct ReadStream {
    /// End of the highest range read so far.
    position: u64,
    /// Number of reads that advanced `position`.
    streak: u32,
    /// Sequence number of the stream's last read among all reads of this reader.
    last_read_seq: u64,
    density: ReadDensity,
    /// Bytes read since the stream started or was last sparse.
    run_bytes: u64,
    /// Read-ahead limit as a multiple of `run_bytes`.
    ahead_factor: u64,
    window: u64,
    min_window: u64,
    max_window: u64,
}

impl ReadStream {
    /// A stream before its first read.
    fn new(position: u64, ahead_factor: u64, min_window: u64, max_window: u64) -> Self {
        Self {
            position,
            streak: 0,
            last_read_seq: 0,
            density: ReadDensity::default(),
            run_bytes: 0,
            ahead_factor,
            window: min_window,
            min_window,
            max_window,
        }
    }

    fn advance(
        &mut self,
        offset: u64,
        end: u64,
        is_buffered: bool,
        read_seq: u64,
    ) -> AccessPattern {
        self.last_read_seq = read_seq;
        // The first read skips nothing. Neither does a read of prefetched data: several threads may
        // be reading interleaved pieces of the file.
        let position = if self.streak == 0 || is_buffered && offset > self.position {
            offset
        } else {
            self.position
        };
        self.density.record(position, offset, end);
        self.run_bytes = self.run_bytes.saturating_add(end - offset);
        if end > self.position {
            self.position = end;
            self.streak = self.streak.saturating_add(1);
        }
        if self.density.is_sparse() {
            self.run_bytes = 0;
            self.ahead_factor = AHEAD_ELSEWHERE;
            self.window = self.min_window;
            return AccessPattern::Random;
        }
        if self.streak <= 1 {
            AccessPattern::First
        } else {
            AccessPattern::Sequential
        }
    }

    /// Returns whether the stream should read ahead.
    pub(crate) fn is_streaming(&self) -> bool {
        self.streak >= 2
    }

    /// Returns the read-ahead size in bytes.
    pub(crate) fn window(&self) -> u64 {
        self.window
            .min(self.run_bytes.saturating_mul(self.ahead_factor))
    }

    /// Returns whether the stream has read too little to use the minimum regular window.
    pub(crate) fn is_ramping_up(&self) -> bool {
        self.window() < self.min_window
    }

    /// Doubles the window, because a read had to wait.
    pub(crate) fn grow(&mut self) {
        self.window = self.window.saturating_mul(2).min(self.max_window);
    }

    /// Halves the window, because memory was denied.
    pub(crate) fn shrink(&mut self) {
        self.window = (self.window / 2).max(self.min_window);
    }

    fn is_near(&self, offset: u64) -> bool {
        offset.saturating_add(KEEP_BEHIND_BYTES) >= self.position
            && offset <= self.position.saturating_add(SKIP_BYTES_MAX)
    }

    /// Returns whether the stream may still need `start..end`. If memory is scarce, nothing behind
    /// the read position is retained.
    fn needs(&self, start: u64, end: u64, is_memory_scarce: bool) -> bool {
        let retained_bytes = if is_memory_scarce {
            0
        } else {
            KEEP_BEHIND_BYTES
        };
        end > self.position.saturating_sub(retained_bytes)
            && start < self.position.saturating_add(self.max_window)
    }
}

/// The streams of a reader.
#[derive(Debug)]
pub(crate) struct ReadStreams {
    /// Never empty. The most recently read stream is the last.
    cursors: Vec<ReadStream>,
    /// End offsets of recent random reads, which are candidates for new streams.
    candidates: VecDeque<u64>,
    reads: u64,
    min_window: u64,
    max_window: u64,
}

impl ReadStreams {
    /// Starts with one stream at offset 0. Windows range from `min_window` to `max_window` bytes.
    pub(crate) fn new(min_window: u64, max_window: u64) -> Self {
        let max_window = max_window.max(min_window);
        Self {
            cursors: vec![ReadStream::new(0, AHEAD_FROM_START, min_window, max_window)],
            candidates: VecDeque::new(),
            reads: 0,
            min_window,
            max_window,
        }
    }

    /// The most recently read stream.
    pub(crate) fn current(&mut self) -> &mut ReadStream {
        self.cursors.last_mut().expect("never empty")
    }

    /// Classifies a non-empty read. `is_buffered` says whether its first byte has been prefetched.
    /// Unless the read is random, [`ReadStreams::current`] then returns its stream.
    pub(crate) fn observe(&mut self, offset: u64, end: u64, is_buffered: bool) -> AccessPattern {
        self.reads += 1;
        let Self { cursors, reads, .. } = self;

        let nearest = (0..cursors.len())
            .filter(|at| {
                cursors[*at].is_near(offset)
                    || is_buffered && cursors[*at].needs(offset, end, false)
            })
            .min_by_key(|at| cursors[*at].position.abs_diff(offset));
        if let Some(at) = nearest {
            let mut cursor = cursors.remove(at);
            let pattern = cursor.advance(offset, end, is_buffered, *reads);
            cursors.push(cursor);
            self.drop_expired();
            return pattern;
        }
        if let Some(at) = self
            .candidates
            .iter()
            .position(|last| last.abs_diff(offset) <= NEW_STREAM_GAP_BYTES_MAX)
        {
            self.candidates.remove(at);
            let mut cursor =
                ReadStream::new(offset, AHEAD_ELSEWHERE, self.min_window, self.max_window);
            cursor.advance(offset, end, is_buffered, self.reads);
            self.cursors.push(cursor);
            self.drop_expired();
            return AccessPattern::Sequential;
        }
        if self.candidates.len() == STREAMS_MAX {
            self.candidates.pop_front();
        }
        self.candidates.push_back(end);
        self.drop_expired();
        AccessPattern::Random
    }

    /// Drops expired streams, except the current one. A stream that was never read is dropped as
    /// soon as there is another.
    fn drop_expired(&mut self) {
        let reads = self.reads;
        let current_seq = self.current().last_read_seq;
        self.cursors.retain(|cursor| {
            cursor.last_read_seq == current_seq
                || cursor.streak > 0 && reads - cursor.last_read_seq <= EXPIRE_AFTER_READS
        });
        let surplus = self.cursors.len().saturating_sub(STREAMS_MAX);
        self.cursors.drain(..surplus);
    }

    /// Whether any stream may still need bytes of `start..end`.
    pub(crate) fn is_needed(&self, start: u64, end: u64, is_memory_scarce: bool) -> bool {
        self.cursors
            .iter()
            .any(|cursor| cursor.needs(start, end, is_memory_scarce))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn streams() -> ReadStreams {
        ReadStreams::new(4 * MIB, 32 * MIB)
    }

    #[test]
    fn read_ahead_starts_at_second_sequential_read() {
        let mut streams = streams();
        assert_eq!(streams.observe(0, 100, false), AccessPattern::First);
        assert!(!streams.current().is_streaming());
        assert_eq!(streams.observe(100, 200, true), AccessPattern::Sequential);
        assert!(streams.current().is_streaming());
    }

    #[test]
    fn reordering_and_small_seeks_stay_sequential() {
        let mut streams = streams();
        streams.observe(0, MIB, false);
        for offset in [2 * MIB, MIB, 3 * MIB, 5 * MIB / 2] {
            assert_eq!(
                streams.observe(offset, offset + MIB, false),
                AccessPattern::Sequential
            );
        }
        assert!(
            streams.is_needed(2 * MIB, 3 * MIB, false) && !streams.is_needed(0, 2 * MIB, false)
        );
        assert!(
            !streams.is_needed(2 * MIB, 4 * MIB, true),
            "the stream is past this range"
        );
    }

    #[test]
    fn second_distant_read_starts_new_stream() {
        let mut streams = streams();
        streams.observe(0, MIB, false);
        streams.observe(MIB, 2 * MIB, false);
        assert_eq!(
            streams.observe(100 * MIB, 101 * MIB, false),
            AccessPattern::Random
        );
        assert_eq!(
            streams.observe(2 * MIB, 3 * MIB, false),
            AccessPattern::Sequential,
            "the first stream continues"
        );
        assert_eq!(
            streams.observe(101 * MIB, 102 * MIB, false),
            AccessPattern::Sequential
        );
        assert!(
            streams.is_needed(102 * MIB, 103 * MIB, false)
                && streams.is_needed(3 * MIB, 4 * MIB, false)
        );
        assert_eq!(
            streams.observe(3 * MIB, 4 * MIB, true),
            AccessPattern::Sequential,
            "both streams exist"
        );
        assert_eq!(streams.current().position, 4 * MIB);
    }

    #[test]
    fn max_concurrent_streams_keep_their_windows() {
        let mut streams = streams();
        let offset_of = |stream: u64, read: u64| stream * 100 * MIB + read * 128 * 1024;
        for read in 0..200 {
            for stream in 1..=STREAMS_MAX as u64 {
                let at = offset_of(stream, read);
                let pattern = streams.observe(at, at + 128 * 1024, read > 2);
                assert_eq!(
                    pattern,
                    if read == 0 {
                        AccessPattern::Random
                    } else {
                        AccessPattern::Sequential
                    },
                    "{stream} {read}"
                );
                if read == 100 {
                    streams.current().grow();
                }
            }
        }
        assert!(
            streams
                .cursors
                .iter()
                .all(|cursor| cursor.window() == 8 * MIB)
        );
        assert_eq!(streams.cursors.len(), STREAMS_MAX);
    }

    #[test]
    fn idle_stream_expires() {
        let mut streams = streams();
        streams.observe(0, MIB, false);
        streams.observe(MIB, 2 * MIB, false);
        for read in 100..102 + EXPIRE_AFTER_READS {
            streams.observe(read * MIB, (read + 1) * MIB, false);
        }
        assert!(!streams.is_needed(2 * MIB, 3 * MIB, false));
        assert_eq!(streams.cursors.len(), 1);
    }

    #[test]
    fn random_reads_never_stream() {
        let mut streams = streams();
        let mut at = 50 * MIB;
        for _ in 0..100 {
            assert_eq!(streams.observe(at, at + 4096, false), AccessPattern::Random);
            at += 77 * MIB;
        }
        assert!(!streams.current().is_streaming());
    }

    #[test]
    fn the_window_stays_within_its_bounds() {
        let mut streams = streams();
        streams.observe(0, 8 * MIB, false);
        (0..10).for_each(|_| streams.current().grow());
        assert_eq!(streams.current().window(), 32 * MIB);
        (0..10).for_each(|_| streams.current().shrink());
        assert_eq!(streams.current().window(), 4 * MIB);
    }

    /// Reads `len` bytes at each of `offsets`, stalling each time. Returns the number of sequential
    /// reads and the largest window.
    fn read(
        streams: &mut ReadStreams,
        offsets: impl Iterator<Item = u64>,
        len: u64,
    ) -> (usize, u64) {
        let mut streamed = 0;
        let mut window = 0;
        for offset in offsets {
            if streams.observe(offset, offset + len, false) == AccessPattern::Sequential {
                streamed += 1;
                streams.current().grow();
                window = window.max(streams.current().window());
            }
        }
        (streamed, window)
    }

    #[test]
    fn sparse_reads_get_no_read_ahead() {
        assert_eq!(
            read(
                &mut streams(),
                (0..1000).map(|read| read * MIB / 2),
                4 << 10
            ),
            (0, 0)
        );
        // Headers of files of 20 to 900 KB in an archive.
        let sizes = (0..1000_u64).map(|file| 20_000 + file * 355_761 % 880_000);
        let headers = sizes.scan(0, |at, size| Some(std::mem::replace(at, *at + size)));
        let (streamed, window) = read(&mut streams(), headers, 10 << 10);
        assert!(
            streamed < 100 && window <= MIB,
            "{streamed} reads, {window} bytes"
        );
    }

    #[test]
    fn columnar_reads_get_little_read_ahead() {
        // 4 of 40 columns of 600 KiB in each group of rows, in requests of 128 KiB.
        let columns = (1..100).map(|column| column * 10 * 600 * 1024);
        let offsets = columns.flat_map(|at| (0..5).map(move |read| at + read * 128 * 1024));
        let (_, window) = read(&mut streams(), offsets, 128 << 10);
        assert!(window <= 2 * MIB, "{window}");
    }

    #[test]
    fn gaps_smaller_than_a_block_do_not_count() {
        let (streamed, _) = read(
            &mut streams(),
            (0..1000).map(|read| read * (32 << 10)),
            1 << 10,
        );
        assert_eq!(
            streamed, 999,
            "read-ahead is cheaper than a request per read"
        );
    }

    #[test]
    fn whole_file_read_ramps_up_quickly() {
        for len in [4 << 10, 128 << 10, MIB] {
            let mut streams = streams();
            let reads = 4 * MIB / len;
            assert_eq!(
                read(&mut streams, (0..reads).map(|read| read * len), len).0 as u64,
                reads - 1
            );
            assert_eq!(streams.current().window(), 16 * MIB, "{len}");
        }
        // The kernel sends requests from several threads.
        let mut streams = streams();
        let order = (0..100).flat_map(|eight| {
            [3, 0, 1, 2, 7, 4, 6, 5].map(|read| (eight * 8 + read) * (128 << 10))
        });
        let (streamed, window) = read(&mut streams, order, 128 << 10);
        assert!(streamed > 790 && window == 32 * MIB, "{streamed}, {window}");
    }

    #[test]
    fn interleaved_threads_are_sequential() {
        // Four threads each take the next 4 MiB, and read them in requests of 128 KiB.
        let piece = 4 * MIB;
        let len = 128 << 10;
        let rounds = (0..10).flat_map(|round| (0..piece / len).map(move |read| (round, read)));
        let offsets = rounds.flat_map(|(round, read)| {
            (0..4).map(move |thread| (round * 4 + thread) * piece + read * len)
        });
        let mut streams = streams();
        let total = offsets.clone().count();
        let mut random = 0;
        for (number, offset) in offsets.enumerate() {
            random += usize::from(
                streams.observe(offset, offset + len, number > 8) == AccessPattern::Random,
            );
        }
        assert!(random <= 8, "{random} of {total}");
    }

    #[test]
    fn sparse_stream_becomes_sequential_again() {
        let mut streams = streams();
        read(&mut streams, (0..100).map(|read| read * MIB / 2), 4 << 10);
        let (streamed, window) = read(
            &mut streams,
            (400..800).map(|read| read * (128 << 10)),
            128 << 10,
        );
        assert!(streamed > 360 && window == 32 * MIB, "{streamed}, {window}");
    }
}
