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

/// Maximum number of ended write leases that are tracked. Chunks of an evicted lease wait for the
/// full grace period, like those of a crashed writer.
const ENDED_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");
/// Maximum number of (file, node) pairs with their own overflow counter. Further files share one
/// counter per node.
const OVERFLOW_KEYS_MAX: usize = 1 << 14;
/// Key of the shared overflow counter. No file has this id.
const OTHER_FILES: FileId = FileId([0; FileId::LEN]);
/// Upper bound on the time between storing a chunk and reporting it.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(10);
/// Delay before the first lookup of an orphan; doubled each time up to [`RECHECK_DELAY_MAX`]. Most
/// chunks are orphans only briefly, because their node reports them before the writer commits.
const RECHECK_DELAY_FIRST: Duration = Duration::from_secs(1);
/// Maximum delay between two lookups.
const RECHECK_DELAY_MAX: Duration = Duration::from_secs(60);

/// Conditions under which the leader may release an unreferenced version.
#[derive(Clone, Copy, Debug)]
pub struct GcPolicy {
    /// Minimum time since the version became unreferenced.
    pub grace: Duration,
    /// Time since this leader's term began or the cluster clock last jumped.
    pub led_for: Duration,
    /// Minimum value of `led_for`: two renewal intervals, so that all clients have sent their pins.
    pub warm_up: Duration,
    /// Whether every live session has sent its full set of pins to this leader.
    pub all_pins_known: bool,
    /// Age of the oldest pin report among live sessions. That session may have opened a version
    /// that was replaced since.
    pub pin_report_age: Duration,
}

impl GcPolicy {
    /// Returns the minimum age of a releasable version in nanoseconds: the grace period, extended
    /// while any session is late with its pin report.
    #[must_use]
    pub fn min_age_ns(self) -> i64 {
        let kept = self.grace.max(self.pin_report_age + OPEN_DELAY_MAX);
        i64::try_from(kept.as_nanos()).unwrap_or(i64::MAX)
    }
}

/// An open response may still be in flight when the client renews, so that the version is missing
/// from its pins.
const OPEN_DELAY_MAX: Duration = Duration::from_secs(1);

/// Unreferenced versions past their grace period that clients still have open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PinnedGarbage {
    /// Number of versions.
    pub versions: u64,
    /// Total size in bytes.
    pub bytes: u64,
    /// The oldest version, and when it became unreferenced (nanoseconds since the Unix epoch).
    pub oldest: Option<(i64, FileId)>,
}

impl PinnedGarbage {
    /// Adds a version. Versions must be added oldest first.
    pub fn add(&mut self, since_ns: i64, file: FileId, bytes: u64) {
        self.versions += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        self.oldest.get_or_insert((since_ns, file));
    }
}

/// Cluster time, which all timestamps use, and its estimated skew.
#[derive(Clone, Copy, Debug)]
pub struct ClusterTime {
    /// Nanoseconds since the Unix epoch.
    pub now_ns: i64,
    /// Nanoseconds by which cluster time is ahead of the true time; 0 without skew.
    pub skew_ns: i64,
}

impl From<i64> for ClusterTime {
    fn from(now_ns: i64) -> Self {
        Self {
            now_ns,
            skew_ns: 0,
        }
    }
}

impl ClusterTime {
    /// Returns the age of a timestamp. One from before the clock jump is compared with the true
    /// time, any other with cluster time.
    fn age_ns(self, since_ns: i64) -> i64 {
        let true_ns = self.now_ns.saturating_sub(self.skew_ns);
        // A timestamp from right before the jump may be slightly ahead of the true time, which is only an estimate.
        let is_right = self.skew_ns == 0 || since_ns <= true_ns.saturating_add(SKEW_MIN_NS);
        if is_right {
            true_ns.saturating_sub(since_ns)
        } else {
            self.now_ns.saturating_sub(since_ns)
        }
    }

    /// Filters the `entries`, sorted by timestamp, that are at least `age_ns` old.
    fn older<T>(
        self,
        entries: impl Iterator<Item = (i64, T)>,
        age_ns: i64,
    ) -> impl Iterator<Item = (i64, T)> {
        // After a clock jump, old entries may follow younger ones, but no entry after `latest_ns`
        // is old enough by either clock.
        let latest_ns = self.now_ns.saturating_sub(age_ns);
        entries
            .take_while(move |(since_ns, _)| *since_ns <= latest_ns)
            .filter(move |(since_ns, _)| self.age_ns(*since_ns) >= age_ns)
    }
}

/// Returns up to `limit` versions that may be released now. `garbage` yields each version with the
/// cluster time in nanoseconds at which it became unreferenced, oldest first.
pub fn releasable(
    garbage: impl Iterator<Item = (i64, FileId)>,
    policy: GcPolicy,
    time: impl Into<ClusterTime>,
    mut is_pinned: impl FnMut(i64, FileId) -> bool,
    limit: usize,
) -> Vec<FileId> {
    if policy.led_for < policy.warm_up.max(policy.pin_report_age + OPEN_DELAY_MAX) || !policy.all_pins_known {
        return Vec::new();
    }
    time.into()
        .older(garbage, policy.min_age_ns())
        .filter(|(since, file)| !is_pinned(*since, *file))
        .map(|(_, file)| file)
        .take(limit)
        .collect()
}

/// Returns up to `limit` trash entries older than `retention_ns`. `trash` yields each entry with
/// its removal time in nanoseconds, oldest first.
pub fn expired(
    trash: impl Iterator<Item = (i64, FileId)>,
    retention_ns: i64,
    time: impl Into<ClusterTime>,
    limit: usize,
) -> Vec<FileId> {
    time.into()
        .older(trash, retention_ns)
        .map(|(_, file)| file)
        .take(limit)
        .collect()
}

/// Minimum difference that counts as clock skew. Smaller ones arise from heartbeat latency and
/// normal drift.
const SKEW_MIN_NS: i64 = 10_000_000_000;

/// Returns the median (the lower one for an even count) of the nanoseconds by which cluster time is
/// ahead of each storage node's clock, or 0 if that is within the tolerance.
#[must_use]
pub fn median_skew_ns(mut each_ns: Vec<i64>) -> i64 {
    each_ns.sort_unstable();
    let median_ns = each_ns
        .get(each_ns.len().saturating_sub(1) / 2)
        .copied()
        .unwrap_or(0);
    if median_ns > SKEW_MIN_NS {
        median_ns
    } else {
        0
    }
}

/// Returns the replica bytes that must be freed so that each of the `replication` emptiest writable
/// nodes has `reserve` bytes plus `spare` thousandths of its capacity free. Missing nodes are not
/// counted, because evicting trash cannot replace them.
#[must_use]
pub fn shortage(candidates: &[Candidate], replication: usize, spare: u64, reserve: u64) -> u64 {
    let mut deficits: Vec<u64> = candidates
        .iter()
        // A node without a working volume has no capacity, which evicting trash does not change.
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
    deficits.sort_unstable();
    deficits.into_iter().take(replication).sum()
}

#[derive(Clone, Debug)]
struct Orphan {
    file: FileId,
    first_seen: Instant,
    /// When its write lease was last seen open. The grace period starts here.
    grace_start: Instant,
    next: Instant,
    delay: Duration,
}

/// Orphan chunks: replicas that storage nodes have reported and that no version references.
#[derive(Debug)]
pub struct OrphanTable {
    /// Maximum number of tracked replicas.
    max: usize,
    chunks: HashMap<(NodeId, ChunkId), Orphan>,
    due: BTreeSet<(Instant, NodeId, ChunkId)>,
    /// Number of replicas per file and node that overflowed the table since the node's last full
    /// chunk report began. The next report finds them again.
    overflow: BTreeMap<(FileId, NodeId), u64>,
    /// Write leases that their writers ended recently.
    ended: LruCache<FileId, ()>,
    /// Time of the last commit of each open write lease. Chunks that were already orphans before it
    /// have been overwritten.
    committed: LruCache<FileId, Instant>,
}

/// An orphan that is due for another lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueOrphan {
    /// The node that reported it.
    pub node: NodeId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The version id in the replica's footer.
    pub file: FileId,
    /// Whether the grace period has expired, or the writer has ended its lease and can no longer
    /// commit the chunk.
    pub overdue: bool,
}

impl OrphanTable {
    /// Creates a table for at most `max` replicas.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self {
            max,
            chunks: HashMap::new(),
            due: BTreeSet::new(),
            overflow: BTreeMap::new(),
            ended: LruCache::new(ENDED_MAX),
            committed: LruCache::new(ENDED_MAX),
        }
    }

    /// Adds a replica that `node` reported and that no version references.
    pub fn insert(&mut self, node: NodeId, chunk: ChunkId, file: FileId, now: Instant) {
        if self.chunks.contains_key(&(node, chunk)) {
            return;
        }
        if self.chunks.len() >= self.max {
            let has_own_counter =
                self.overflow.len() < OVERFLOW_KEYS_MAX || self.overflow.contains_key(&(file, node));
            *self
                .overflow
                .entry((if has_own_counter { file } else { OTHER_FILES }, node))
                .or_default() += 1;
            return;
        }
        let next = now + RECHECK_DELAY_FIRST;
        self.chunks.insert(
            (node, chunk),
            Orphan {
                file,
                first_seen: now,
                grace_start: now,
                next,
                delay: RECHECK_DELAY_FIRST,
            },
        );
        self.due.insert((next, node, chunk));
    }

    /// Returns whether the replica of `chunk` on `node` is tracked.
    #[must_use]
    pub fn contains(&self, node: NodeId, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&(node, chunk))
    }

    /// Yields, for each orphan on `node`, the version whose commit may still reference it.
    pub fn files_on(&self, node: NodeId) -> impl Iterator<Item = FileId> + '_ {
        let may_be_committed = |orphans: &Orphan| {
            let committed = self.committed.peek(&orphans.file);
            committed.is_none_or(|at| orphans.first_seen > *at + REPORT_DELAY_MAX)
        };
        let on_it = self
            .chunks
            .iter()
            .filter(move |((of, _), _)| *of == node)
            .map(|(_, orphans)| orphans);
        let overflowed = self
            .overflow
            .keys()
            .filter(move |(_, of)| *of == node)
            .map(|(file, _)| *file);
        on_it
            .filter(move |orphans| may_be_committed(orphans))
            .map(|orphans| orphans.file)
            .chain(overflowed)
    }

    /// Records a commit under a write lease. The commit records the version's chunks, so its
    /// overflow no longer needs a full chunk report. The few overwritten chunks wait for the next
    /// regular report.
    pub fn committed(&mut self, file: FileId, now: Instant) {
        self.committed.put(file, now);
        let nodes = self
            .overflow
            .range((file, NodeId(0))..)
            .map(|(key, _)| *key)
            .take_while(|(of, _)| *of == file);
        for key in nodes.collect::<Vec<_>>() {
            self.overflow.remove(&key);
        }
    }

    /// Records that a writer has ended its write lease.
    pub fn ended(&mut self, file: FileId) {
        self.ended.put(file, ());
        self.committed.pop(&file);
    }

    /// Removes a replica that was deleted or is now referenced.
    pub fn remove(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(orphans) = self.chunks.remove(&(node, chunk)) {
            self.due.remove(&(orphans.next, node, chunk));
        }
    }

    /// Clears the overflow counters of `node`, whose full chunk report is starting and will list
    /// those replicas again.
    pub fn clear_overflow(&mut self, node: NodeId) {
        self.overflow.retain(|(_, of), _| *of != node);
    }

    /// Returns the node whose full chunk report should be repeated because its orphans overflowed
    /// the table: among the eligible nodes, the one with the largest overflow. Files that are still
    /// being written are ignored, because their commit records their chunks.
    ///
    /// Returns `None` while the table is more than half full. Overflow requires a full table, so
    /// many orphans must be resolved between two repetitions, and long-lived orphans cause none.
    pub fn take_overflowed_node(
        &mut self,
        may_list: impl Fn(NodeId) -> bool,
        is_written: impl Fn(FileId) -> bool,
    ) -> Option<NodeId> {
        if self.chunks.len() > self.max / 2 {
            return None;
        }
        let mut by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        let counts = self
            .overflow
            .iter()
            .filter(|((file, node), _)| may_list(*node) && !is_written(*file));
        for ((_, node), count) in counts {
            *by_node.entry(*node).or_default() += count;
        }
        let node = by_node
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(node, _)| node)?;
        self.clear_overflow(node);
        Some(node)
    }

    /// Removes all orphans of `node`.
    pub fn remove_node(&mut self, node: NodeId) {
        self.clear_overflow(node);
        self.chunks.retain(|(of, _), _| *of != node);
        self.due.retain(|(_, of, _)| *of != node);
    }

    /// Restarts the grace period of an orphan whose write lease is still open, so that an
    /// interrupted long upload can be resumed just like a short one.
    pub fn restart_grace(&mut self, node: NodeId, chunk: ChunkId, now: Instant) {
        if let Some(orphans) = self.chunks.get_mut(&(node, chunk)) {
            orphans.grace_start = now;
        }
    }

    /// Returns up to `limit` orphans that are due for a lookup, and reschedules them.
    pub fn take_due(&mut self, grace: Duration, limit: usize, now: Instant) -> Vec<DueOrphan> {
        let mut taken = Vec::new();
        while taken.len() < limit {
            let Some((at, node, chunk)) = self.due.first().copied() else {
                break;
            };
            if at > now {
                break;
            }
            self.due.pop_first();
            let Some(orphans) = self.chunks.get_mut(&(node, chunk)) else {
                continue;
            };
            let age = now.saturating_duration_since(orphans.grace_start);
            orphans.delay = (orphans.delay * 2).min(RECHECK_DELAY_MAX);
            orphans.next = now + orphans.delay;
            self.due.insert((orphans.next, node, chunk));
            let overdue = age >= grace || self.ended.contains(&orphans.file);
            taken.push(DueOrphan {
                node,
                chunk,
                file: orphans.file,
                overdue,
            });
        }
        taken
    }

    /// Returns the number of tracked replicas.
    #[must_use]
    pub fn len(&self) -> usize {
        self.chunks.len()
    }

    /// Returns whether no replica is tracked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns the number of replicas that overflowed the table.
    #[must_use]
    pub fn overflow(&self) -> u64 {
        self.overflow.values().sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND_NS: i64 = 1_000_000_000;

    fn policy() -> GcPolicy {
        GcPolicy {
            grace: Duration::from_secs(60),
            led_for: Duration::from_secs(100),
            warm_up: Duration::from_secs(20),
            all_pins_known: true,
            pin_report_age: Duration::ZERO,
        }
    }

    fn file(n: u8) -> FileId {
        FileId([n; 16])
    }

    #[test]
    fn nothing_is_released_until_all_pins_are_known() {
        let garbage = || [(0, file(1))].into_iter();
        let now = 1000 * SECOND_NS;
        let release = |policy| releasable(garbage(), policy, now, |_, _| false, 10).len();
        assert_eq!(release(policy()), 1);
        assert_eq!(
            release(GcPolicy {
                led_for: Duration::from_secs(19),
                ..policy()
            }),
            0
        );
        assert_eq!(
            release(GcPolicy {
                all_pins_known: false,
                ..policy()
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
    fn shortage_is_the_deficit_of_the_emptiest_nodes() {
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
            "evicting trash does not help a node without volumes"
        );
    }

    #[test]
    fn skew_is_the_median_over_nodes() {
        const DAY_NS: i64 = 86_400_000_000_000;
        assert_eq!(median_skew_ns(vec![]), 0);
        assert_eq!(median_skew_ns(vec![DAY_NS]), DAY_NS);
        assert_eq!(median_skew_ns(vec![DAY_NS, 5]), 0, "the other one has a wrong clock");
        assert_eq!(median_skew_ns(vec![DAY_NS, 5, DAY_NS + 1]), DAY_NS);
        assert_eq!(
            median_skew_ns(vec![-DAY_NS, -DAY_NS, 5]),
            0,
            "a clock that is behind ages nothing"
        );
        assert_eq!(
            median_skew_ns(vec![3_000_000_000]),
            0,
            "small differences are tolerated"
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
                ClusterTime {
                    now_ns: now_s * s,
                    skew_ns: 1000 * s,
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
        fn only_old_unpinned_versions_are_released(
            ages in proptest::collection::vec(0..200i64, 0..40),
            pinned in proptest::collection::hash_set(0..40u8, 0..20),
            limit in 0..50usize,
        ) {
            let now = 1_000_000 * SECOND_NS;
            let mut garbage: Vec<(i64, FileId)> =
                (0u8..).zip(&ages).map(|(n, age)| (now - age * SECOND_NS, file(n))).collect();
            garbage.sort();
            let is_pinned = |f: FileId| pinned.contains(&f.0[0]);
            let released = releasable(garbage.iter().copied(), policy(), now, |_, f| is_pinned(f), limit);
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
    fn orphan_lookups_back_off() {
        let t0 = Instant::now();
        let grace = Duration::from_secs(600);
        let mut orphans = OrphanTable::new(10);
        let node = NodeId(1);
        let chunk = ChunkId([1; 32]);
        orphans.insert(node, chunk, file(1), t0);
        orphans.insert(node, chunk, file(1), t0 + Duration::from_secs(500));
        let mut lookups = 0;
        for second in 0..600 {
            for due in orphans.take_due(grace, 10, t0 + Duration::from_secs(second)) {
                assert!(!due.overdue, "at {second}");
                lookups += 1;
            }
        }
        assert!((10..20).contains(&lookups), "{lookups}");
        let due = orphans.take_due(grace, 10, t0 + Duration::from_secs(661));
        assert_eq!(
            due,
            [DueOrphan {
                node,
                chunk,
                file: file(1),
                overdue: true
            }]
        );
        // An orphan from the start of an hour-long write is kept as long as the chunks that were
        // written last.
        orphans.restart_grace(node, chunk, t0 + Duration::from_secs(3600));
        let due = |orphans: &mut OrphanTable, second| {
            orphans.take_due(grace, 10, t0 + Duration::from_secs(second))
        };
        assert!(due(&mut orphans, 4199).iter().all(|due| !due.overdue));
        assert!(due(&mut orphans, 4260).iter().all(|due| due.overdue));
        orphans.ended(file(2));
        orphans.insert(node, ChunkId([9; 32]), file(2), t0);
        let due = due(&mut orphans, 1);
        assert!(
            due.iter().any(|due| due.file == file(2) && due.overdue),
            "its writer has ended: {due:?}"
        );
        orphans.remove(node, ChunkId([9; 32]));
        orphans.remove(node, chunk);
        assert!(orphans.is_empty() && orphans.due.is_empty());
        orphans.insert(node, chunk, file(1), t0);
        orphans.insert(NodeId(2), chunk, file(1), t0);
        orphans.remove_node(node);
        assert_eq!(
            (orphans.len(), orphans.due.len()),
            (1, 1),
            "orphans of other nodes are kept"
        );
        assert_eq!(
            (
                orphans.files_on(node).count(),
                orphans.files_on(NodeId(2)).count()
            ),
            (0, 1)
        );
        orphans.committed(file(1), t0 + Duration::from_secs(1));
        orphans.insert(
            NodeId(2),
            ChunkId([2; 32]),
            file(1),
            t0 + Duration::from_secs(12),
        );
        assert_eq!(
            orphans.files_on(NodeId(2)).count(),
            1,
            "overwritten chunks will not be committed"
        );
    }

    #[test]
    fn full_report_is_repeated_after_overflow_once_table_has_space() {
        let now = Instant::now();
        let mut orphans = OrphanTable::new(4);
        let chunk = |n| ChunkId([n; 32]);
        (0..5).for_each(|n| orphans.insert(NodeId(1), chunk(n), file(1), now));
        (0..3).for_each(|n| orphans.insert(NodeId(2), chunk(n), file(1), now));
        assert_eq!((orphans.len(), orphans.overflow()), (4, 4));
        orphans.remove(NodeId(1), chunk(0));
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            None,
            "the table is more than half full"
        );
        orphans.remove(NodeId(1), chunk(1));
        assert_eq!(
            orphans.take_overflowed_node(|node| node != NodeId(2), |_| false),
            Some(NodeId(1))
        );
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            Some(NodeId(2))
        );
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            None,
            "once each"
        );
        (0..3).for_each(|n| orphans.insert(NodeId(2), chunk(n), file(1), now));
        assert_eq!((orphans.len(), orphans.overflow()), (4, 1));
        orphans.clear_overflow(NodeId(2));
        assert_eq!(orphans.overflow(), 0, "they are reported again");
    }

    #[test]
    fn only_overflow_of_abandoned_files_triggers_full_report() {
        let now = Instant::now();
        let mut orphans = OrphanTable::new(4);
        let write = |orphans: &mut OrphanTable, of, first: u8| {
            (0..8).for_each(|n| {
                orphans.insert(NodeId(u32::from(n % 2)), ChunkId([first + n; 32]), of, now)
            });
        };
        let settle = |orphans: &mut OrphanTable| {
            (0..4).for_each(|n| orphans.remove(NodeId(u32::from(n % 2)), ChunkId([n; 32])));
        };
        write(&mut orphans, file(1), 0);
        write(&mut orphans, file(2), 10);
        assert_eq!((orphans.len(), orphans.overflow()), (4, 12));
        orphans.committed(file(1), now);
        settle(&mut orphans);
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |of| of == file(2)),
            None,
            "one file is committed, the other is still being written"
        );
        assert!(
            orphans.files_on(NodeId(0)).any(|of| of == file(2)),
            "a drain waits for the one that is still written"
        );
        orphans.ended(file(2));
        assert!(
            orphans.take_overflowed_node(|_| true, |_| false).is_some(),
            "its writer aborted"
        );

        // Files beyond the limit share a counter, which only a full chunk report clears.
        let mut orphans = OrphanTable::new(0);
        let many = |n: usize| {
            FileId(std::array::from_fn(|i| {
                n.to_be_bytes().get(i).copied().unwrap_or(1)
            }))
        };
        (0..OVERFLOW_KEYS_MAX + 5).for_each(|n| orphans.insert(NodeId(1), ChunkId([1; 32]), many(n), now));
        assert_eq!(
            (orphans.overflow.len(), orphans.overflow()),
            (OVERFLOW_KEYS_MAX + 1, OVERFLOW_KEYS_MAX as u64 + 5)
        );
        (0..OVERFLOW_KEYS_MAX + 5).for_each(|n| orphans.committed(many(n), now));
        assert_eq!(orphans.overflow(), 5);
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            Some(NodeId(1))
        );
    }
}
