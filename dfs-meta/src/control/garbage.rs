//! Decides what may be deleted: versions that nothing references and no client reads, and chunks that no version ever
//! listed. Pure.
//!
//! Both have to wait. Releasing a version too early costs a reader its data, and an unknown chunk may belong to a write
//! in progress. So the planner asks for more certainty than the normal case needs: age, no pin, and a leader that knows
//! all pins.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, FileId, NodeId, node::NodeState};
use lru::LruCache;

use super::placement::Candidate;

/// Most ended pending versions that are remembered. The chunks of a forgotten one wait for the grace time, like those
/// of a dead writer.
const ENDED_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");
/// Most pairs of a node and a file for which chunks that did not fit are counted. Those of further files are counted
/// together.
const DROPPED_MAX: usize = 1 << 14;
/// Stands for the files beyond [`DROPPED_MAX`]. No file has this id.
const OTHER_FILES: FileId = FileId([0; FileId::LEN]);
/// Longest time from the moment a chunk is stored until its node reports it, with a margin.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(10);
/// First pause before an unknown chunk is looked up again; doubled each time up to [`RECHECK_PAUSE_MAX`]. Most chunks
/// are unknown only for a moment, because their node reports them before the writer publishes.
const RECHECK_PAUSE_FIRST: Duration = Duration::from_secs(1);
/// Longest pause between two such look-ups.
const RECHECK_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Conditions under which a leader may release a version.
#[derive(Clone, Copy, Debug)]
pub struct Gate {
    /// How long a version must have been garbage.
    pub grace: Duration,
    /// How long this leader has been leading.
    pub led_for: Duration,
    /// How long it must have been leading: two renewal intervals, so that all clients have sent their pins.
    pub settle: Duration,
    /// Whether every live session has sent its full set of pins to this leader.
    pub all_pins_heard: bool,
    /// Longest time for which a live session has not renewed. It may have opened a version that was replaced since
    /// then.
    pub unheard: Duration,
}

impl Gate {
    /// How long a version must have been garbage, in nanoseconds, also if clients have not renewed for long.
    #[must_use]
    pub fn kept_ns(self) -> i64 {
        let kept = self.grace.max(self.unheard + OPEN_DELAY_MAX);
        i64::try_from(kept.as_nanos()).unwrap_or(i64::MAX)
    }
}

/// The answer to an open may still be on its way when the client renews; the version is then missing from its pins.
const OPEN_DELAY_MAX: Duration = Duration::from_secs(1);

/// Garbage past its grace time that clients still have open, as of the last look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pinned {
    /// How many versions.
    pub versions: u64,
    /// Bytes of their content.
    pub bytes: u64,
    /// The oldest of them, and when it was removed or replaced.
    pub oldest: Option<(i64, FileId)>,
}

impl Pinned {
    /// Adds a version. Expects the oldest first.
    pub fn add(&mut self, since_ns: i64, file: FileId, bytes: u64) {
        self.versions += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        self.oldest.get_or_insert((since_ns, file));
    }
}

/// Cluster time, which is used for all timestamps, and how far it is ahead of the true time because a clock was wrong.
#[derive(Clone, Copy, Debug)]
pub struct Time {
    /// Nanoseconds since the Unix epoch.
    pub now_ns: i64,
    /// Nanoseconds; 0 if no clock was wrong.
    pub ahead_ns: i64,
}

impl From<i64> for Time {
    fn from(now_ns: i64) -> Self {
        Self {
            now_ns,
            ahead_ns: 0,
        }
    }
}

impl Time {
    /// Age of something. A timestamp from before the clock error is compared with the true time, any other with cluster
    /// time.
    fn age_ns(self, since_ns: i64) -> i64 {
        let true_ns = self.now_ns.saturating_sub(self.ahead_ns);
        // A timestamp from right before the jump may be slightly ahead of the true time, which is only an estimate.
        let is_right = self.ahead_ns == 0 || since_ns <= true_ns.saturating_add(CLOCK_ERROR_MIN_NS);
        if is_right {
            true_ns.saturating_sub(since_ns)
        } else {
            self.now_ns.saturating_sub(since_ns)
        }
    }

    /// The `entries` that are at least `age_ns` old. Expects them oldest first, and keeps the order.
    fn older<T>(
        self,
        entries: impl Iterator<Item = (i64, T)>,
        age_ns: i64,
    ) -> impl Iterator<Item = (i64, T)> {
        // After a clock error, old entries may follow younger ones. But no entry later than `latest_ns` is old enough
        // by either clock.
        let latest_ns = self.now_ns.saturating_sub(age_ns);
        entries
            .take_while(move |(since_ns, _)| *since_ns <= latest_ns)
            .filter(move |(since_ns, _)| self.age_ns(*since_ns) >= age_ns)
    }
}

/// The versions of `garbage` that may be released now, at most `limit`. `garbage` has the time at which each version
/// became garbage, in nanoseconds of the leader's clock, oldest first. Stops at the first version that is too young.
pub fn releasable(
    garbage: impl Iterator<Item = (i64, FileId)>,
    gate: Gate,
    time: impl Into<Time>,
    mut is_pinned: impl FnMut(i64, FileId) -> bool,
    limit: usize,
) -> Vec<FileId> {
    if gate.led_for < gate.settle.max(gate.unheard + OPEN_DELAY_MAX) || !gate.all_pins_heard {
        return Vec::new();
    }
    time.into()
        .older(garbage, gate.kept_ns())
        .filter(|(since, file)| !is_pinned(*since, *file))
        .map(|(_, file)| file)
        .take(limit)
        .collect()
}

/// The entries of `trash` that were kept for `retention_ns`, at most `limit`. `trash` has the time at which each entry
/// came in, in nanoseconds, oldest first.
pub fn expired(
    trash: impl Iterator<Item = (i64, FileId)>,
    retention_ns: i64,
    time: impl Into<Time>,
    limit: usize,
) -> Vec<FileId> {
    time.into()
        .older(trash, retention_ns)
        .map(|(_, file)| file)
        .take(limit)
        .collect()
}

/// Smallest lead of cluster time that means a wrong clock. Heartbeats take time, and clocks always differ a little.
const CLOCK_ERROR_MIN_NS: i64 = 10_000_000_000;

/// How many nanoseconds cluster time is ahead of the clocks of most storage nodes; 0 if it is not ahead. `each_ns` has
/// the difference to the clock of each node. Of two nodes, the one with the smaller difference counts.
#[must_use]
pub fn ahead(mut each_ns: Vec<i64>) -> i64 {
    each_ns.sort_unstable();
    let median_ns = each_ns
        .get(each_ns.len().saturating_sub(1) / 2)
        .copied()
        .unwrap_or(0);
    if median_ns > CLOCK_ERROR_MIN_NS {
        median_ns
    } else {
        0
    }
}

/// Bytes of copies that must be freed so that new chunks find room on enough nodes. Each of the `replication` emptiest
/// nodes that take new copies should have `reserve` bytes and `spare` thousandths of its capacity free; the result is
/// the sum of what they lack. If there are fewer nodes, the missing ones do not count, because giving up trash does not
/// replace them.
#[must_use]
pub fn shortage(candidates: &[Candidate], replication: usize, spare: u64, reserve: u64) -> u64 {
    let mut lacks: Vec<u64> = candidates
        .iter()
        // A node without a working disk has no capacity, and giving up trash does not change that.
        .filter(|c| {
            matches!(
                c.state,
                NodeState::Alive | NodeState::Suspect | NodeState::Maintenance
            ) && !c.leaving
        })
        .filter(|c| c.capacity_bytes > 0)
        .map(|c| {
            let wanted = reserve.saturating_add(c.capacity_bytes / 1000 * spare);
            wanted.saturating_sub(c.capacity_bytes.saturating_sub(c.used_bytes))
        })
        .collect();
    lacks.sort_unstable();
    lacks.into_iter().take(replication).sum()
}

#[derive(Clone, Debug)]
struct Unknown {
    file: FileId,
    first_seen: Instant,
    /// When its pending version was last seen to be still open. The grace time counts from then.
    left: Instant,
    next: Instant,
    pause: Duration,
}

/// Chunks on disks that the state does not know, with the time at which they were first seen.
#[derive(Debug)]
pub struct UnknownChunks {
    /// Most chunks that are remembered.
    max: usize,
    chunks: HashMap<(NodeId, ChunkId), Unknown>,
    due: BTreeSet<(Instant, NodeId, ChunkId)>,
    /// How many chunks of a file on a node did not fit since the last inventory of the node began. The next one finds
    /// them again.
    dropped: BTreeMap<(FileId, NodeId), u64>,
    /// Pending versions that their writers have ended recently.
    ended: LruCache<FileId, ()>,
    /// When pending versions that are still open were last published. Chunks that have been unknown since before that
    /// were overwritten.
    published: LruCache<FileId, Instant>,
}

/// An unknown chunk that is due to be looked up again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Due {
    /// The node that reported it.
    pub node: NodeId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The version in its footer.
    pub file: FileId,
    /// Whether the chunk has been unknown for longer than the grace time, or its writer has ended the pending version
    /// and so can never list it.
    pub overdue: bool,
}

impl UnknownChunks {
    /// Remembers at most `max` chunks.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self {
            max,
            chunks: HashMap::new(),
            due: BTreeSet::new(),
            dropped: BTreeMap::new(),
            ended: LruCache::new(ENDED_MAX),
            published: LruCache::new(ENDED_MAX),
        }
    }

    /// Notes a chunk that `node` reported and that the state does not know.
    pub fn note(&mut self, node: NodeId, chunk: ChunkId, file: FileId, now: Instant) {
        if self.chunks.contains_key(&(node, chunk)) {
            return;
        }
        if self.chunks.len() >= self.max {
            let is_told_apart =
                self.dropped.len() < DROPPED_MAX || self.dropped.contains_key(&(file, node));
            *self
                .dropped
                .entry((if is_told_apart { file } else { OTHER_FILES }, node))
                .or_default() += 1;
            return;
        }
        let next = now + RECHECK_PAUSE_FIRST;
        self.chunks.insert(
            (node, chunk),
            Unknown {
                file,
                first_seen: now,
                left: now,
                next,
                pause: RECHECK_PAUSE_FIRST,
            },
        );
        self.due.insert((next, node, chunk));
    }

    /// Whether `node` has reported the chunk and the state does not know it yet.
    #[must_use]
    pub fn contains(&self, node: NodeId, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&(node, chunk))
    }

    /// For each chunk on `node` that the state does not know: the version that may still list it.
    pub fn files_on(&self, node: NodeId) -> impl Iterator<Item = FileId> + '_ {
        let is_listed_later = |unknown: &Unknown| {
            let published = self.published.peek(&unknown.file);
            published.is_none_or(|at| unknown.first_seen > *at + REPORT_DELAY_MAX)
        };
        let on_it = self
            .chunks
            .iter()
            .filter(move |((of, _), _)| *of == node)
            .map(|(_, unknown)| unknown);
        let did_not_fit = self
            .dropped
            .keys()
            .filter(move |(_, of)| *of == node)
            .map(|(file, _)| *file);
        on_it
            .filter(move |unknown| is_listed_later(unknown))
            .map(|unknown| unknown.file)
            .chain(did_not_fit)
    }

    /// Notes that a pending version was published. Its chunks are recorded now, so no inventory has to find those that
    /// did not fit. The few that were overwritten before wait for the next regular one.
    pub fn published(&mut self, file: FileId, now: Instant) {
        self.published.put(file, now);
        let nodes = self
            .dropped
            .range((file, NodeId(0))..)
            .map(|(key, _)| *key)
            .take_while(|(of, _)| *of == file);
        for key in nodes.collect::<Vec<_>>() {
            self.dropped.remove(&key);
        }
    }

    /// Notes that the writer of a pending version has ended it.
    pub fn ended(&mut self, file: FileId) {
        self.ended.put(file, ());
        self.published.pop(&file);
    }

    /// Forgets a chunk that is no longer there, or no longer unknown.
    pub fn forget(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(unknown) = self.chunks.remove(&(node, chunk)) {
            self.due.remove(&(unknown.next, node, chunk));
        }
    }

    /// An inventory of `node` begins. It reports again what did not fit.
    pub fn inventory_begins(&mut self, node: NodeId) {
        self.dropped.retain(|(_, of), _| *of != node);
    }

    /// The next node whose inventory should be repeated, because chunks on it did not fit and there is room again: of
    /// those that `may_list`, the one with most such chunks. Chunks of files that are still being written do not count,
    /// because their publication records them. `None` while more than half of the room is taken. Chunks fail to fit only
    /// when all of it is, so many must have been settled before each repetition, and chunks that stay unknown for long
    /// cause none.
    pub fn take_crowded_out(
        &mut self,
        may_list: impl Fn(NodeId) -> bool,
        is_written: impl Fn(FileId) -> bool,
    ) -> Option<NodeId> {
        if self.chunks.len() > self.max / 2 {
            return None;
        }
        let mut by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        let counts = self
            .dropped
            .iter()
            .filter(|((file, node), _)| may_list(*node) && !is_written(*file));
        for ((_, node), count) in counts {
            *by_node.entry(*node).or_default() += count;
        }
        let node = by_node
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(node, _)| node)?;
        self.inventory_begins(node);
        Some(node)
    }

    /// Forgets everything that `node` has reported.
    pub fn forget_node(&mut self, node: NodeId) {
        self.inventory_begins(node);
        self.chunks.retain(|(of, _), _| *of != node);
        self.due.retain(|(_, of, _)| *of != node);
    }

    /// Notes that the pending version of an unknown chunk is still open. The grace time begins only when the version
    /// ends, so that a long upload that was cut off can be resumed just like a short one.
    pub fn is_written(&mut self, node: NodeId, chunk: ChunkId, now: Instant) {
        if let Some(unknown) = self.chunks.get_mut(&(node, chunk)) {
            unknown.left = now;
        }
    }

    /// Takes up to `limit` chunks that are due to be looked up. Each becomes due again later, until it is forgotten.
    pub fn take_due(&mut self, grace: Duration, limit: usize, now: Instant) -> Vec<Due> {
        let mut taken = Vec::new();
        while taken.len() < limit {
            let Some((at, node, chunk)) = self.due.first().copied() else {
                break;
            };
            if at > now {
                break;
            }
            self.due.pop_first();
            let Some(unknown) = self.chunks.get_mut(&(node, chunk)) else {
                continue;
            };
            let age = now.saturating_duration_since(unknown.left);
            unknown.pause = (unknown.pause * 2).min(RECHECK_PAUSE_MAX);
            unknown.next = now + unknown.pause;
            self.due.insert((unknown.next, node, chunk));
            let overdue = age >= grace || self.ended.contains(&unknown.file);
            taken.push(Due {
                node,
                chunk,
                file: unknown.file,
                overdue,
            });
        }
        taken
    }

    /// Number of chunks remembered.
    #[must_use]
    pub fn len(&self) -> usize {
        self.chunks.len()
    }

    /// Whether no chunk is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Number of chunks that did not fit.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.values().sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND_NS: i64 = 1_000_000_000;

    fn gate() -> Gate {
        Gate {
            grace: Duration::from_secs(60),
            led_for: Duration::from_secs(100),
            settle: Duration::from_secs(20),
            all_pins_heard: true,
            unheard: Duration::ZERO,
        }
    }

    fn file(n: u8) -> FileId {
        FileId([n; 16])
    }

    #[test]
    fn a_leader_that_may_not_know_all_pins_releases_nothing() {
        let garbage = || [(0, file(1))].into_iter();
        let now = 1000 * SECOND_NS;
        let release = |gate| releasable(garbage(), gate, now, |_, _| false, 10).len();
        assert_eq!(release(gate()), 1);
        assert_eq!(
            release(Gate {
                led_for: Duration::from_secs(19),
                ..gate()
            }),
            0
        );
        assert_eq!(
            release(Gate {
                all_pins_heard: false,
                ..gate()
            }),
            0
        );
    }

    fn candidate(n: u32, capacity_bytes: u64, used_bytes: u64) -> Candidate {
        Candidate {
            id: NodeId(n),
            state: NodeState::Alive,
            leaving: false,
            rack: String::new(),
            host: String::new(),
            capacity_bytes,
            used_bytes,
            outstanding_bytes: 0,
            active_streams: 0,
            recently_failed: false,
        }
    }

    #[test]
    fn a_shortage_is_what_the_emptiest_nodes_lack() {
        let nodes = [
            candidate(1, 1000, 500),
            candidate(2, 1000, 990),
            candidate(3, 1000, 960),
            candidate(4, 1000, 999),
        ];
        assert_eq!(shortage(&nodes, 1, 50, 0), 0);
        assert_eq!(shortage(&nodes, 2, 50, 0), 10);
        assert_eq!(shortage(&nodes, 3, 50, 0), 50);
        assert_eq!(shortage(&nodes, 3, 50, 10), 70);
        let dead = nodes.map(|node| Candidate {
            state: NodeState::Dead,
            ..node
        });
        assert_eq!(shortage(&dead, 3, 50, 0), 0);
        let broken = [
            candidate(1, 1000, 500),
            candidate(2, 1000, 500),
            candidate(3, 0, 0),
        ];
        assert_eq!(
            shortage(&broken, 3, 50, 10),
            0,
            "no trash makes room on a disk that is gone"
        );
    }

    #[test]
    fn most_nodes_know_the_time() {
        const DAY_NS: i64 = 86_400_000_000_000;
        assert_eq!(ahead(vec![]), 0);
        assert_eq!(ahead(vec![DAY_NS]), DAY_NS);
        assert_eq!(ahead(vec![DAY_NS, 5]), 0, "the other one has a wrong clock");
        assert_eq!(ahead(vec![DAY_NS, 5, DAY_NS + 1]), DAY_NS);
        assert_eq!(
            ahead(vec![-DAY_NS, -DAY_NS, 5]),
            0,
            "time that is behind makes nothing old"
        );
        assert_eq!(
            ahead(vec![3_000_000_000]),
            0,
            "no clocks agree to the second"
        );
    }

    #[test]
    fn the_trash_expires_oldest_first() {
        let trash = || [(10, file(1)), (20, file(2)), (30, file(3))].into_iter();
        assert_eq!(expired(trash(), 100, 120, 10), [file(1), file(2)]);
        assert_eq!(expired(trash(), 100, 130, 1), [file(1)]);
        assert_eq!(expired(trash(), 100, 100, 10), []);
        assert_eq!(expired(trash(), 0, 25, 10), [file(1), file(2)]);
        // The clock was set ahead by 1000 s after the second entry came in, and the third entry has a timestamp of that
        // clock.
        let s = 1_000_000_000;
        let trash = || [(10 * s, file(1)), (20 * s, file(2)), (1030 * s, file(3))].into_iter();
        let expired_at = |now_s: i64| {
            expired(
                trash(),
                100 * s,
                Time {
                    now_ns: now_s * s,
                    ahead_ns: 1000 * s,
                },
                10,
            )
        };
        assert_eq!(expired_at(1050), []);
        assert_eq!(expired_at(1110), [file(1)]);
        assert_eq!(expired_at(1130), [file(1), file(2), file(3)]);
    }

    proptest! {
        #[test]
        fn what_is_released_is_old_and_not_pinned(
            ages in proptest::collection::vec(0..200i64, 0..40),
            pinned in proptest::collection::hash_set(0..40u8, 0..20),
            limit in 0..50usize,
        ) {
            let now = 1_000_000 * SECOND_NS;
            let mut garbage: Vec<(i64, FileId)> =
                (0u8..).zip(&ages).map(|(n, age)| (now - age * SECOND_NS, file(n))).collect();
            garbage.sort();
            let is_pinned = |f: FileId| pinned.contains(&f.0[0]);
            let released = releasable(garbage.iter().copied(), gate(), now, |_, f| is_pinned(f), limit);
            let may: Vec<FileId> = garbage
                .iter()
                .filter(|(since, f)| now - since >= 60 * SECOND_NS && !is_pinned(*f))
                .map(|(_, f)| *f)
                .take(limit)
                .collect();
            prop_assert_eq!(released, may);
        }
    }

    #[test]
    fn unknown_chunks_are_looked_up_again_less_and_less_often() {
        let t0 = Instant::now();
        let grace = Duration::from_secs(600);
        let mut unknown = UnknownChunks::new(10);
        let node = NodeId(1);
        let chunk = ChunkId([1; 32]);
        unknown.note(node, chunk, file(1), t0);
        unknown.note(node, chunk, file(1), t0 + Duration::from_secs(500));
        let mut lookups = 0;
        for second in 0..600 {
            for due in unknown.take_due(grace, 10, t0 + Duration::from_secs(second)) {
                assert!(!due.overdue, "at {second}");
                lookups += 1;
            }
        }
        assert!((10..20).contains(&lookups), "{lookups}");
        let due = unknown.take_due(grace, 10, t0 + Duration::from_secs(661));
        assert_eq!(
            due,
            [Due {
                node,
                chunk,
                file: file(1),
                overdue: true
            }]
        );
        // A chunk that was left behind after an hour of writing is kept for as long as the chunks that were written
        // last.
        unknown.is_written(node, chunk, t0 + Duration::from_secs(3600));
        let due = |unknown: &mut UnknownChunks, second| {
            unknown.take_due(grace, 10, t0 + Duration::from_secs(second))
        };
        assert!(due(&mut unknown, 4199).iter().all(|due| !due.overdue));
        assert!(due(&mut unknown, 4260).iter().all(|due| due.overdue));
        unknown.ended(file(2));
        unknown.note(node, ChunkId([9; 32]), file(2), t0);
        let due = due(&mut unknown, 1);
        assert!(
            due.iter().any(|due| due.file == file(2) && due.overdue),
            "its writer has ended: {due:?}"
        );
        unknown.forget(node, ChunkId([9; 32]));
        unknown.forget(node, chunk);
        assert!(unknown.is_empty() && unknown.due.is_empty());
        unknown.note(node, chunk, file(1), t0);
        unknown.note(NodeId(2), chunk, file(1), t0);
        unknown.forget_node(node);
        assert_eq!(
            (unknown.len(), unknown.due.len()),
            (1, 1),
            "what another node has is kept"
        );
        assert_eq!(
            (
                unknown.files_on(node).count(),
                unknown.files_on(NodeId(2)).count()
            ),
            (0, 1)
        );
        unknown.published(file(1), t0 + Duration::from_secs(1));
        unknown.note(
            NodeId(2),
            ChunkId([2; 32]),
            file(1),
            t0 + Duration::from_secs(12),
        );
        assert_eq!(
            unknown.files_on(NodeId(2)).count(),
            1,
            "what was written over is not listed any more"
        );
    }

    #[test]
    fn inventories_are_repeated_when_there_is_room_for_what_did_not_fit() {
        let now = Instant::now();
        let mut unknown = UnknownChunks::new(4);
        let chunk = |n| ChunkId([n; 32]);
        (0..5).for_each(|n| unknown.note(NodeId(1), chunk(n), file(1), now));
        (0..3).for_each(|n| unknown.note(NodeId(2), chunk(n), file(1), now));
        assert_eq!((unknown.len(), unknown.dropped()), (4, 4));
        unknown.forget(NodeId(1), chunk(0));
        assert_eq!(
            unknown.take_crowded_out(|_| true, |_| false),
            None,
            "most are still unknown"
        );
        unknown.forget(NodeId(1), chunk(1));
        assert_eq!(
            unknown.take_crowded_out(|node| node != NodeId(2), |_| false),
            Some(NodeId(1))
        );
        assert_eq!(
            unknown.take_crowded_out(|_| true, |_| false),
            Some(NodeId(2))
        );
        assert_eq!(
            unknown.take_crowded_out(|_| true, |_| false),
            None,
            "once each"
        );
        (0..3).for_each(|n| unknown.note(NodeId(2), chunk(n), file(1), now));
        assert_eq!((unknown.len(), unknown.dropped()), (4, 1));
        unknown.inventory_begins(NodeId(2));
        assert_eq!(unknown.dropped(), 0, "they are reported again");
    }

    #[test]
    fn only_abandoned_files_cause_an_inventory() {
        let now = Instant::now();
        let mut unknown = UnknownChunks::new(4);
        let write = |unknown: &mut UnknownChunks, of, first: u8| {
            (0..8).for_each(|n| {
                unknown.note(NodeId(u32::from(n % 2)), ChunkId([first + n; 32]), of, now)
            });
        };
        let settle = |unknown: &mut UnknownChunks| {
            (0..4).for_each(|n| unknown.forget(NodeId(u32::from(n % 2)), ChunkId([n; 32])));
        };
        write(&mut unknown, file(1), 0);
        write(&mut unknown, file(2), 10);
        assert_eq!((unknown.len(), unknown.dropped()), (4, 12));
        unknown.published(file(1), now);
        settle(&mut unknown);
        assert_eq!(
            unknown.take_crowded_out(|_| true, |of| of == file(2)),
            None,
            "one is published, one still written"
        );
        assert!(
            unknown.files_on(NodeId(0)).any(|of| of == file(2)),
            "a drain waits for the one that is still written"
        );
        unknown.ended(file(2));
        assert!(
            unknown.take_crowded_out(|_| true, |_| false).is_some(),
            "its writer gave up"
        );

        // With too many files to tell them apart, the inventories find everything.
        let mut unknown = UnknownChunks::new(0);
        let many = |n: usize| {
            FileId(std::array::from_fn(|i| {
                n.to_be_bytes().get(i).copied().unwrap_or(1)
            }))
        };
        (0..DROPPED_MAX + 5).for_each(|n| unknown.note(NodeId(1), ChunkId([1; 32]), many(n), now));
        assert_eq!(
            (unknown.dropped.len(), unknown.dropped()),
            (DROPPED_MAX + 1, DROPPED_MAX as u64 + 5)
        );
        (0..DROPPED_MAX + 5).for_each(|n| unknown.published(many(n), now));
        assert_eq!(unknown.dropped(), 5);
        assert_eq!(
            unknown.take_crowded_out(|_| true, |_| false),
            Some(NodeId(1))
        );
    }
}
