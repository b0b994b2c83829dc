//! The table of orphan chunks, with the time of each one's next lookup. Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, FileId, NodeId};
use lru::LruCache;

/// Maximum number of ended write leases that are tracked. Chunks of an evicted lease wait for the
/// full grace period, like those of a crashed writer.
const ENDED_LEASES_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");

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

#[derive(Clone, Debug)]
struct Orphan {
    file: FileId,
    first_seen: Instant,
    /// When its write lease was last seen open. The grace period starts here.
    grace_start: Instant,
    next_lookup: Instant,
    delay: Duration,
}

/// Orphan chunks: replicas that storage nodes have reported and that no version references.
#[derive(Debug)]
pub struct OrphanTable {
    /// Maximum number of tracked replicas.
    capacity: usize,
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
    /// Creates a table for at most `capacity` replicas.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            chunks: HashMap::new(),
            due: BTreeSet::new(),
            overflow: BTreeMap::new(),
            ended: LruCache::new(ENDED_LEASES_MAX),
            committed: LruCache::new(ENDED_LEASES_MAX),
        }
    }

    /// Adds a replica that `node` reported and that no version references.
    pub fn insert(&mut self, node: NodeId, chunk: ChunkId, file: FileId, now: Instant) {
        if self.chunks.contains_key(&(node, chunk)) {
            return;
        }
        if self.chunks.len() >= self.capacity {
            let has_own_counter = self.overflow.len() < OVERFLOW_KEYS_MAX
                || self.overflow.contains_key(&(file, node));
            *self
                .overflow
                .entry((if has_own_counter { file } else { OTHER_FILES }, node))
                .or_default() += 1;
            return;
        }
        let next_lookup = now + RECHECK_DELAY_FIRST;
        self.chunks.insert(
            (node, chunk),
            Orphan {
                file,
                first_seen: now,
                grace_start: now,
                next_lookup,
                delay: RECHECK_DELAY_FIRST,
            },
        );
        self.due.insert((next_lookup, node, chunk));
    }

    /// Returns whether the replica of `chunk` on `node` is tracked.
    #[must_use]
    pub fn contains(&self, node: NodeId, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&(node, chunk))
    }

    /// Yields, for each orphan on `node`, the version whose commit may still reference it.
    pub fn files_on(&self, node: NodeId) -> impl Iterator<Item = FileId> + '_ {
        let tracked = self
            .chunks
            .iter()
            .filter(move |((key_node, _), orphan)| {
                *key_node == node
                    && self
                        .committed
                        .peek(&orphan.file)
                        .is_none_or(|at| orphan.first_seen > *at + REPORT_DELAY_MAX)
            })
            .map(|(_, orphan)| orphan.file);
        let overflowed = self
            .overflow
            .keys()
            .filter(move |(_, key_node)| *key_node == node)
            .map(|(file, _)| *file);
        tracked.chain(overflowed)
    }

    /// Records a commit under a write lease. The commit records the version's chunks, so its
    /// overflow no longer needs a full chunk report. The few overwritten chunks wait for the next
    /// regular report.
    pub fn committed(&mut self, file: FileId, now: Instant) {
        self.committed.put(file, now);
        let overflow_keys = self
            .overflow
            .range((file, NodeId(0))..)
            .map(|(key, _)| *key)
            .take_while(|(key_file, _)| *key_file == file);
        for key in overflow_keys.collect::<Vec<_>>() {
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
        if let Some(orphan) = self.chunks.remove(&(node, chunk)) {
            self.due.remove(&(orphan.next_lookup, node, chunk));
        }
    }

    /// Clears the overflow counters of `node`, whose full chunk report is starting and will list
    /// those replicas again.
    pub fn clear_overflow(&mut self, node: NodeId) {
        self.overflow.retain(|(_, key_node), _| *key_node != node);
    }

    /// Returns the node whose full chunk report should be repeated because its orphans overflowed
    /// the table: among the eligible nodes, the one with the largest overflow. Files that are still
    /// being written are ignored, because their commit records their chunks.
    ///
    /// Returns `None` while the table is more than half full. Overflow requires a full table, so
    /// many orphans must be resolved between two repetitions, and long-lived orphans cause none.
    pub fn take_overflowed_node(
        &mut self,
        is_eligible: impl Fn(NodeId) -> bool,
        is_being_written: impl Fn(FileId) -> bool,
    ) -> Option<NodeId> {
        if self.chunks.len() > self.capacity / 2 {
            return None;
        }
        let mut by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        let counts = self
            .overflow
            .iter()
            .filter(|((file, node), _)| is_eligible(*node) && !is_being_written(*file));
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
        self.chunks.retain(|(key_node, _), _| *key_node != node);
        self.due.retain(|(_, key_node, _)| *key_node != node);
    }

    /// Restarts the grace period of an orphan whose write lease is still open, so that an
    /// interrupted long upload can be resumed just like a short one.
    pub fn restart_grace(&mut self, node: NodeId, chunk: ChunkId, now: Instant) {
        if let Some(orphan) = self.chunks.get_mut(&(node, chunk)) {
            orphan.grace_start = now;
        }
    }

    /// Returns up to `limit` orphans that are due for a lookup, and reschedules them.
    pub fn take_due(&mut self, grace: Duration, limit: usize, now: Instant) -> Vec<DueOrphan> {
        let mut due_orphans = Vec::new();
        while due_orphans.len() < limit {
            let Some((at, node, chunk)) = self.due.first().copied() else {
                break;
            };
            if at > now {
                break;
            }
            self.due.pop_first();
            let Some(orphan) = self.chunks.get_mut(&(node, chunk)) else {
                continue;
            };
            let age = now.saturating_duration_since(orphan.grace_start);
            orphan.delay = (orphan.delay * 2).min(RECHECK_DELAY_MAX);
            orphan.next_lookup = now + orphan.delay;
            self.due.insert((orphan.next_lookup, node, chunk));
            let overdue = age >= grace || self.ended.contains(&orphan.file);
            due_orphans.push(DueOrphan {
                node,
                chunk,
                file: orphan.file,
                overdue,
            });
        }
        due_orphans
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
    use super::*;

    fn file(n: u8) -> FileId {
        FileId([n; 16])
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
                assert!(!due.overdue, "overdue too early, after {second} s");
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
            "an orphan is overdue once its write lease has ended: {due:?}"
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
            "each node is returned once"
        );
        (0..3).for_each(|n| orphans.insert(NodeId(2), chunk(n), file(1), now));
        assert_eq!((orphans.len(), orphans.overflow()), (4, 1));
        orphans.clear_overflow(NodeId(2));
        assert_eq!(
            orphans.overflow(),
            0,
            "a new full report resets the overflow counter"
        );
    }

    #[test]
    fn only_overflow_of_abandoned_files_triggers_full_report() {
        let now = Instant::now();
        let mut orphans = OrphanTable::new(4);
        let write = |orphans: &mut OrphanTable, file_id, first: u8| {
            (0..8).for_each(|n| {
                orphans.insert(
                    NodeId(u32::from(n % 2)),
                    ChunkId([first + n; 32]),
                    file_id,
                    now,
                )
            });
        };
        let resolve_tracked = |orphans: &mut OrphanTable| {
            (0..4).for_each(|n| orphans.remove(NodeId(u32::from(n % 2)), ChunkId([n; 32])));
        };
        write(&mut orphans, file(1), 0);
        write(&mut orphans, file(2), 10);
        assert_eq!((orphans.len(), orphans.overflow()), (4, 12));
        orphans.committed(file(1), now);
        resolve_tracked(&mut orphans);
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |file_id| file_id == file(2)),
            None,
            "one file is committed, the other is still being written"
        );
        assert!(
            orphans
                .files_on(NodeId(0))
                .any(|file_id| file_id == file(2)),
            "a drain waits for the file that is still being written"
        );
        orphans.ended(file(2));
        assert!(
            orphans.take_overflowed_node(|_| true, |_| false).is_some(),
            "the overflow of an aborted write triggers a report"
        );

        // Files beyond the limit share a counter, which only a full chunk report clears.
        let mut orphans = OrphanTable::new(0);
        let nth_file = |n: usize| {
            FileId(std::array::from_fn(|i| {
                n.to_be_bytes().get(i).copied().unwrap_or(1)
            }))
        };
        (0..OVERFLOW_KEYS_MAX + 5)
            .for_each(|n| orphans.insert(NodeId(1), ChunkId([1; 32]), nth_file(n), now));
        assert_eq!(
            (orphans.overflow.len(), orphans.overflow()),
            (OVERFLOW_KEYS_MAX + 1, OVERFLOW_KEYS_MAX as u64 + 5)
        );
        (0..OVERFLOW_KEYS_MAX + 5).for_each(|n| orphans.committed(nth_file(n), now));
        assert_eq!(orphans.overflow(), 5);
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            Some(NodeId(1))
        );
    }
}
