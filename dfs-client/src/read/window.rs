//! Recognizes sequential reads and decides how far to read ahead. Pure: no I/O, no clock, no waiting.
//!
//! Several programs or threads may read different parts of a file through one reader. Each sequence of reads that
//! continue each other is a stream with its own window.
//!
//! Rejected: to derive the window from the speed of the program. Instead the window doubles when a read had to wait,
//! and halves when memory was refused, which needs no clock.
//!
//! Many programs read only a part of what they pass: `tar -t`, databases, readers of tables that need a few columns.
//! So what a stream may fetch ahead grows with what it has read, and is nothing while it skips most of the file.

use std::collections::VecDeque;

use dfs_common::checksum::BLOCK_BYTES;

/// Bytes before the highest read position that are kept, because the kernel's read-ahead arrives out of order from two
/// threads.
const KEEP_BEHIND_BYTES: u64 = 2 << 20;
/// Most bytes that a read may skip and still continue a stream.
const SKIP_BYTES_MAX: u64 = 1 << 20;
/// Most streams of one reader. Beyond this number, streams replace each other and lose what was fetched ahead.
const STREAMS_MAX: usize = 8;
/// A stream ends after this many reads of other streams, unless it is the only one. The kernel sends the reads of a
/// program in bursts, so those of several others may come in between.
const ENDED_AFTER_READS: u64 = 512;
/// Largest distance between two random reads that begins a new stream. Small, so that random reads rarely do.
const BEGIN_GAP_BYTES_MAX: u64 = 256 << 10;
/// A stream that skips more than this many times what it reads is sparse. It then waits for each read, because
/// fetching everything would take that much more of the disks and the network.
const SKIPPED_BLOCKS_PER_READ_MAX: u64 = 3;
/// After so many blocks, what a stream has read and skipped before counts half, since its habit may change.
const FADE_BLOCKS: u64 = 128;
/// Who reads a file from its start will probably read all of it. Such a stream may fetch this many times ahead what it
/// has read, so that it is at full speed after a few megabytes. Other streams begin more slowly: they may be columns of a
/// table.
const AHEAD_FROM_START: u64 = 4;
const AHEAD_ELSEWHERE: u64 = 2;
const BLOCK: u64 = BLOCK_BYTES as u64;

/// How a read relates to the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pattern {
    /// The first read of a handle, at the start of the file. There may be no other.
    First,
    /// Continues a stream.
    Sequential,
    /// Continues nothing, or a stream that skips most of the file.
    Random,
}

/// How much of the file a stream reads, in blocks, because a random read fetches whole blocks.
#[derive(Default, Debug)]
struct Density {
    read: u64,
    skipped: u64,
}

impl Density {
    /// Notes the read `offset..end` of a stream that has come to `next`.
    fn note(&mut self, next: u64, offset: u64, end: u64) {
        let first = offset / BLOCK;
        let behind = end.div_ceil(BLOCK);
        let reached = next.div_ceil(BLOCK);
        self.skipped += first.saturating_sub(reached);
        self.read += behind.saturating_sub(first.max(reached));
        // The kernel's read-ahead arrives out of order, so this may be what seemed to be skipped.
        let late = behind
            .min(next / BLOCK)
            .saturating_sub(first)
            .min(self.skipped);
        self.skipped -= late;
        self.read += late;
        if self.read + self.skipped >= FADE_BLOCKS {
            self.read /= 2;
            self.skipped /= 2;
        }
    }

    fn is_sparse(&self) -> bool {
        self.skipped > self.read * SKIPPED_BLOCKS_PER_READ_MAX
    }
}

/// One stream.
#[derive(Debug)]
pub(crate) struct Cursor {
    /// End of the highest range read so far.
    next: u64,
    /// Number of reads that moved `next` forward.
    streak: u32,
    /// Number of the stream's last read among all reads.
    used: u64,
    density: Density,
    /// Bytes read since the stream began or was sparse.
    run: u64,
    /// How many times `run` may be fetched ahead.
    ahead: u64,
    window: u64,
    min: u64,
    max: u64,
}

impl Cursor {
    /// A stream before its first read.
    fn new(next: u64, ahead: u64, min: u64, max: u64) -> Self {
        Self {
            next,
            streak: 0,
            used: 0,
            density: Density::default(),
            run: 0,
            ahead,
            window: min,
            min,
            max,
        }
    }

    fn advance(&mut self, offset: u64, end: u64, at_hand: bool, used: u64) -> Pattern {
        self.used = used;
        // Nothing was skipped before the first read. And what was fetched ahead was fetched for good reason: several threads
        // may take turns at reading pieces of the file.
        let next = if self.streak == 0 || at_hand && offset > self.next {
            offset
        } else {
            self.next
        };
        self.density.note(next, offset, end);
        self.run = self.run.saturating_add(end - offset);
        if end > self.next {
            self.next = end;
            self.streak = self.streak.saturating_add(1);
        }
        if self.density.is_sparse() {
            self.run = 0;
            self.ahead = AHEAD_ELSEWHERE;
            self.window = self.min;
            return Pattern::Random;
        }
        if self.streak <= 1 {
            Pattern::First
        } else {
            Pattern::Sequential
        }
    }

    /// Whether bytes should be fetched ahead.
    pub(crate) fn is_streaming(&self) -> bool {
        self.streak >= 2
    }

    /// Bytes to fetch ahead.
    pub(crate) fn window(&self) -> u64 {
        self.window.min(self.run.saturating_mul(self.ahead))
    }

    /// Whether the stream has read too little for the smallest regular window.
    pub(crate) fn is_young(&self) -> bool {
        self.window() < self.min
    }

    /// Doubles the window, because a read had to wait.
    pub(crate) fn starved(&mut self) {
        self.window = self.window.saturating_mul(2).min(self.max);
    }

    /// Halves the window, because memory was refused.
    pub(crate) fn refused(&mut self) {
        self.window = (self.window / 2).max(self.min);
    }

    fn is_near(&self, offset: u64) -> bool {
        offset.saturating_add(KEEP_BEHIND_BYTES) >= self.next
            && offset <= self.next.saturating_add(SKIP_BYTES_MAX)
    }

    /// Whether the stream may still need bytes of `start..end`. If memory is scarce, nothing before the read position
    /// is kept.
    fn wants(&self, start: u64, end: u64, is_scarce: bool) -> bool {
        let behind = if is_scarce { 0 } else { KEEP_BEHIND_BYTES };
        end > self.next.saturating_sub(behind) && start < self.next.saturating_add(self.max)
    }
}

/// The streams of a reader.
#[derive(Debug)]
pub(crate) struct Streams {
    /// Never empty. The most recently read stream is the last.
    cursors: Vec<Cursor>,
    /// Ends of the last random reads, where a stream may begin.
    elsewhere: VecDeque<u64>,
    reads: u64,
    min: u64,
    max: u64,
}

impl Streams {
    /// One stream at the start of a file, with windows between `min` and `max` bytes.
    pub(crate) fn new(min: u64, max: u64) -> Self {
        let max = max.max(min);
        Self {
            cursors: vec![Cursor::new(0, AHEAD_FROM_START, min, max)],
            elsewhere: VecDeque::new(),
            reads: 0,
            min,
            max,
        }
    }

    /// The most recently read stream.
    pub(crate) fn current(&mut self) -> &mut Cursor {
        self.cursors.last_mut().expect("never empty")
    }

    /// Classifies a read, which is not empty. `at_hand` tells whether its first byte was fetched ahead. Unless the read
    /// is random, [`Streams::current`] is its stream afterwards.
    pub(crate) fn observe(&mut self, offset: u64, end: u64, at_hand: bool) -> Pattern {
        self.reads += 1;
        let Self { cursors, reads, .. } = self;
        let distance = |cursor: &Cursor| cursor.next.abs_diff(offset);
        let nearest = (0..cursors.len())
            .filter(|at| {
                cursors[*at].is_near(offset) || at_hand && cursors[*at].wants(offset, end, false)
            })
            .min_by_key(|at| distance(&cursors[*at]));
        if let Some(at) = nearest {
            let mut cursor = cursors.remove(at);
            let pattern = cursor.advance(offset, end, at_hand, *reads);
            cursors.push(cursor);
            self.drop_ended();
            return pattern;
        }
        if let Some(at) = self
            .elsewhere
            .iter()
            .position(|last| last.abs_diff(offset) <= BEGIN_GAP_BYTES_MAX)
        {
            self.elsewhere.remove(at);
            let mut cursor = Cursor::new(offset, AHEAD_ELSEWHERE, self.min, self.max);
            cursor.advance(offset, end, at_hand, self.reads);
            self.cursors.push(cursor);
            self.drop_ended();
            return Pattern::Sequential;
        }
        if self.elsewhere.len() == STREAMS_MAX {
            self.elsewhere.pop_front();
        }
        self.elsewhere.push_back(end);
        self.drop_ended();
        Pattern::Random
    }

    /// Drops ended streams. The current one stays; a stream that was never read goes as soon as there is another.
    fn drop_ended(&mut self) {
        let reads = self.reads;
        let last = self.current().used;
        self.cursors.retain(|cursor| {
            cursor.used == last || cursor.streak > 0 && reads - cursor.used <= ENDED_AFTER_READS
        });
        let surplus = self.cursors.len().saturating_sub(STREAMS_MAX);
        self.cursors.drain(..surplus);
    }

    /// Whether any stream may still need bytes of `start..end`.
    pub(crate) fn want(&self, start: u64, end: u64, is_scarce: bool) -> bool {
        self.cursors
            .iter()
            .any(|cursor| cursor.wants(start, end, is_scarce))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn streams() -> Streams {
        Streams::new(4 * MIB, 32 * MIB)
    }

    #[test]
    fn a_sequential_reader_streams_from_the_second_read() {
        let mut streams = streams();
        assert_eq!(streams.observe(0, 100, false), Pattern::First);
        assert!(!streams.current().is_streaming());
        assert_eq!(streams.observe(100, 200, true), Pattern::Sequential);
        assert!(streams.current().is_streaming());
    }

    #[test]
    fn out_of_order_and_small_seeks_go_on() {
        let mut streams = streams();
        streams.observe(0, MIB, false);
        for offset in [2 * MIB, MIB, 3 * MIB, 5 * MIB / 2] {
            assert_eq!(
                streams.observe(offset, offset + MIB, false),
                Pattern::Sequential
            );
        }
        assert!(streams.want(2 * MIB, 3 * MIB, false) && !streams.want(0, 2 * MIB, false));
        assert!(!streams.want(2 * MIB, 4 * MIB, true), "it has passed that");
    }

    #[test]
    fn one_far_read_is_served_aside_and_two_begin_a_stream() {
        let mut streams = streams();
        streams.observe(0, MIB, false);
        streams.observe(MIB, 2 * MIB, false);
        assert_eq!(
            streams.observe(100 * MIB, 101 * MIB, false),
            Pattern::Random
        );
        assert_eq!(
            streams.observe(2 * MIB, 3 * MIB, false),
            Pattern::Sequential,
            "the old one goes on"
        );
        assert_eq!(
            streams.observe(101 * MIB, 102 * MIB, false),
            Pattern::Sequential
        );
        assert!(streams.want(102 * MIB, 103 * MIB, false) && streams.want(3 * MIB, 4 * MIB, false));
        assert_eq!(
            streams.observe(3 * MIB, 4 * MIB, true),
            Pattern::Sequential,
            "both are there"
        );
        assert_eq!(streams.current().next, 4 * MIB);
    }

    #[test]
    fn as_many_streams_as_there_is_room_for_keep_their_windows() {
        let mut streams = streams();
        let place = |stream: u64, read: u64| stream * 100 * MIB + read * 128 * 1024;
        for read in 0..200 {
            for stream in 1..=STREAMS_MAX as u64 {
                let at = place(stream, read);
                let pattern = streams.observe(at, at + 128 * 1024, read > 2);
                assert_eq!(
                    pattern,
                    if read == 0 {
                        Pattern::Random
                    } else {
                        Pattern::Sequential
                    },
                    "{stream} {read}"
                );
                if read == 100 {
                    streams.current().starved();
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
    fn a_stream_that_is_not_read_any_more_ends_when_others_are() {
        let mut streams = streams();
        streams.observe(0, MIB, false);
        streams.observe(MIB, 2 * MIB, false);
        for read in 100..102 + ENDED_AFTER_READS {
            streams.observe(read * MIB, (read + 1) * MIB, false);
        }
        assert!(!streams.want(2 * MIB, 3 * MIB, false));
        assert_eq!(streams.cursors.len(), 1);
    }

    #[test]
    fn random_reads_never_stream() {
        let mut streams = streams();
        let mut at = 50 * MIB;
        for _ in 0..100 {
            assert_eq!(streams.observe(at, at + 4096, false), Pattern::Random);
            at += 77 * MIB;
        }
        assert!(!streams.current().is_streaming());
    }

    #[test]
    fn the_window_stays_within_its_bounds() {
        let mut streams = streams();
        streams.observe(0, 8 * MIB, false);
        (0..10).for_each(|_| streams.current().starved());
        assert_eq!(streams.current().window(), 32 * MIB);
        (0..10).for_each(|_| streams.current().refused());
        assert_eq!(streams.current().window(), 4 * MIB);
    }

    /// Reads `len` bytes at each of `offsets`, and waits each time. Returns the number of reads that were not random,
    /// and the largest window.
    fn read(streams: &mut Streams, offsets: impl Iterator<Item = u64>, len: u64) -> (usize, u64) {
        let mut streamed = 0;
        let mut window = 0;
        for offset in offsets {
            if streams.observe(offset, offset + len, false) == Pattern::Sequential {
                streamed += 1;
                streams.current().starved();
                window = window.max(streams.current().window());
            }
        }
        (streamed, window)
    }

    #[test]
    fn small_reads_far_from_each_other_fetch_nothing_ahead() {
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
    fn a_few_columns_of_a_table_fetch_little_more_than_themselves() {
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
            "a random read would fetch the same blocks, one after the other"
        );
    }

    #[test]
    fn whole_files_are_soon_read_at_full_speed() {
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
    fn threads_that_take_turns_at_pieces_of_a_file_stream() {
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
            random +=
                usize::from(streams.observe(offset, offset + len, number > 8) == Pattern::Random);
        }
        assert!(random <= 8, "{random} of {total}");
    }

    #[test]
    fn a_sparse_stream_that_goes_on_without_gaps_is_sequential_again() {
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
