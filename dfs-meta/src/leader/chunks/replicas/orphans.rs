//! The table of *orphans*: replicas that a storage node has reported, and whose chunk no file
//! references. Each orphan is looked up in the metadata at growing intervals, until its chunk is
//! committed or the replica is deleted. This module does no I/O.
//!
//! The table is bounded. An orphan that does not fit is only counted as *overflow*. It is not
//! deleted, and keeps counting against its subvolume's limit on uncommitted uploads. One tenant
//! must therefore not be able to fill the table: an *owner* (a subvolume) may add an entry only
//! while it holds fewer entries than are free. Its share is thus half of what the other owners
//! leave. This is the dynamic threshold of Choudhury and Hahne for the shared buffer of a packet
//! switch.
//!
//! No entry is evicted to make room, because the grace period before its deletion would start again
//! when the replica is next reported.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_types::{ChunkId, CredentialId, NodeId, SubvolumeId, UploadId};
use lru::LruCache;

/// Number of abandoned uploads, and of committed chunks, that are remembered. Replicas that are
/// reported after their entry was evicted wait for the grace period, like those of a crashed
/// writer.
const HISTORY_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");

/// Number of abandoned uploads that are accepted per [`ABANDON_PERIOD`] from one restricted
/// credential, such as one that is confined to a subtree. The leader does not trust the clients of
/// such a credential.
const ABANDONED_PER_PERIOD_MAX: usize = HISTORY_MAX.get() / 4;
const ABANDON_PERIOD: Duration = Duration::from_secs(60);

/// Maximum number of (upload, node) pairs with their own overflow counter. Further uploads share
/// one counter per owner and node. A faulty node can name any number of owners, so once there are
/// twice this many counters, further uploads share one counter per node.
const OVERFLOW_KEYS_MAX: usize = 1 << 14;

/// No full chunk report is requested to find overflowed orphans while less than 1/N of the table is
/// free. The node would list all its chunks only to add a few entries.
const REPEAT_FREE_DIVISOR: usize = 64;

/// Key of the shared overflow counter. No upload has this id.
const OTHER_UPLOADS: UploadId = UploadId([0; UploadId::LEN]);

/// Delay before the first lookup of an orphan; doubled each time up to [`RECHECK_DELAY_MAX`]. Most
/// chunks are orphans only briefly, because their node reports them before the writer commits.
const RECHECK_DELAY_FIRST: Duration = Duration::from_secs(1);

/// Maximum delay between two lookups.
const RECHECK_DELAY_MAX: Duration = Duration::from_secs(60);

/// The subvolume against whose limit on uncommitted uploads the reporting node counts a replica.
/// All replicas that count against no limit have the owner `None`. The owner decides only whether a
/// replica is tracked, and never whether it may be deleted.
type OrphanOwner = Option<SubvolumeId>;

#[derive(Clone, Debug)]
struct Orphan {
    owner: OrphanOwner,
    upload: UploadId,
    first_seen: Instant,
    /// The start of the grace period: when the replica was first reported, or when a session was
    /// last seen to pin its upload, which marks the upload as in progress.
    grace_start: Instant,
    origin: OrphanOrigin,
    next_lookup: Instant,
    delay: Duration,
}

/// What the leader knows about the reason why no file references a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OrphanOrigin {
    /// Nothing. The replica may belong to a file that the metadata has lost.
    Unexplained,
    /// A session has been writing its upload, or an administrator has confirmed its deletion.
    Explained,
}

/// How long orphans are kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OrphanGrace {
    /// For an upload that the leader has seen in progress, and that may be resumed.
    pub(crate) interrupted: Duration,
    /// For any other orphan.
    pub(crate) unexplained: Duration,
}

/// Replicas of one upload on one node that did not fit into the table.
#[derive(Clone, Copy, Debug)]
struct OverflowCount {
    replicas: u64,
    last_seen: Instant,
}

/// Whether the leader knows that an abandoned upload belonged to the session that abandoned it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadOwnership {
    /// The session had pinned the upload.
    Verified,
    /// The session had not reported a pin, so the upload may belong to another session.
    Unverified,
}

/// The state of an orphan chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrphanStatus {
    /// Its grace period is running.
    Recent,
    /// Its grace period has expired.
    Expired,
    /// A session has abandoned its upload.
    Abandoned(UploadOwnership),
    /// Its chunk has been committed. A chunk is committed only once, so if no file references the
    /// chunk now, none ever will.
    Committed,
}

/// An orphan that is due for another lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DueOrphan {
    /// The node that reported it.
    pub(crate) node: NodeId,
    /// The chunk.
    pub(crate) chunk: ChunkId,
    /// The upload that stored it.
    pub(crate) upload: UploadId,
    /// When it was first reported to this leader.
    pub(crate) first_seen: Instant,
    /// The state of the orphan chunk.
    pub(crate) status: OrphanStatus,
}

/// The orphans on one node that a commit may still reference.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UncommittedReplicas {
    /// Those in the table.
    pub(crate) chunks: Vec<ChunkId>,
    /// Number of those that overflowed the table.
    pub(crate) untracked: u64,
}

/// Limits the rate at which restricted credentials add to the history of abandoned uploads.
///
/// A client can abandon any upload id, so one request could otherwise replace the whole history.
/// The abandoned chunks of other tenants would then be kept for the full grace period, and count
/// against those tenants' limits on uploads.
#[derive(Debug)]
pub(super) struct AbandonLimiter {
    period_end: Instant,
    counts: BTreeMap<CredentialId, usize>,
}

impl AbandonLimiter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            period_end: now,
            counts: BTreeMap::new(),
        }
    }

    /// Counts an upload that `credential` has abandoned, and returns whether to remember it.
    pub(super) fn admit(&mut self, credential: CredentialId, now: Instant) -> bool {
        if now >= self.period_end {
            self.period_end = now + ABANDON_PERIOD;
            self.counts.clear();
        }
        let count = self.counts.entry(credential).or_default();
        *count += 1;
        *count <= ABANDONED_PER_PERIOD_MAX
    }
}

/// Orphan chunks: replicas that storage nodes have reported and that no file references.
#[derive(Debug)]
pub(crate) struct OrphanTable {
    /// Maximum number of tracked replicas.
    capacity: usize,
    replicas: BTreeMap<(ChunkId, NodeId), Orphan>,
    /// Number of `replicas` of each owner that has any.
    held: BTreeMap<OrphanOwner, usize>,
    due: BTreeSet<(Instant, ChunkId, NodeId)>,
    /// Replicas that overflowed the table since their node's last full chunk report began. The next
    /// report finds them again.
    overflow: BTreeMap<(OrphanOwner, UploadId, NodeId), OverflowCount>,
    abandoned: LruCache<UploadId, UploadOwnership>,
    /// Whether uploads were abandoned since the last [`Self::take_due`].
    has_newly_abandoned: bool,
    /// Recently committed chunks that may have replicas besides those that the commit listed.
    committed: LruCache<ChunkId, ()>,
}

impl OrphanTable {
    /// Creates a table for at most `capacity` replicas.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            replicas: BTreeMap::new(),
            held: BTreeMap::new(),
            due: BTreeSet::new(),
            overflow: BTreeMap::new(),
            abandoned: LruCache::new(HISTORY_MAX),
            has_newly_abandoned: false,
            committed: LruCache::new(HISTORY_MAX),
        }
    }

    /// Adds a replica that `node` reported and that no file references. If `owner` has used up its
    /// share of the table, the replica is only counted.
    pub(crate) fn insert(
        &mut self,
        node: NodeId,
        chunk: ChunkId,
        upload: UploadId,
        owner: OrphanOwner,
        now: Instant,
    ) {
        if self.contains(node, chunk) {
            return;
        }
        if self.held_by(owner) >= self.free() {
            self.count_overflow(node, upload, owner, now);
            return;
        }
        let next_lookup = if self.committed.contains(&chunk) {
            now
        } else {
            now + RECHECK_DELAY_FIRST
        };
        let orphan = Orphan {
            owner,
            upload,
            first_seen: now,
            grace_start: now,
            origin: OrphanOrigin::Unexplained,
            next_lookup,
            delay: RECHECK_DELAY_FIRST,
        };
        self.replicas.insert((chunk, node), orphan);
        *self.held.entry(owner).or_default() += 1;
        self.due.insert((next_lookup, chunk, node));
    }

    fn held_by(&self, owner: OrphanOwner) -> usize {
        self.held.get(&owner).copied().unwrap_or(0)
    }

    fn free(&self) -> usize {
        self.capacity - self.replicas.len()
    }

    fn count_overflow(&mut self, node: NodeId, upload: UploadId, owner: OrphanOwner, now: Instant) {
        let candidates = [
            ((owner, upload, node), OVERFLOW_KEYS_MAX),
            ((owner, OTHER_UPLOADS, node), 2 * OVERFLOW_KEYS_MAX),
        ];
        let key = candidates
            .into_iter()
            .find(|(key, max)| self.overflow.len() < *max || self.overflow.contains_key(key))
            .map_or((None, OTHER_UPLOADS, node), |(key, _)| key);
        let replicas = self.overflow.get(&key).map_or(0, |count| count.replicas);
        let count = OverflowCount {
            replicas: replicas + 1,
            last_seen: now,
        };
        self.overflow.insert(key, count);
    }

    /// Returns whether the replica of `chunk` on `node` is tracked.
    pub(crate) fn contains(&self, node: NodeId, chunk: ChunkId) -> bool {
        self.replicas.contains_key(&(chunk, node))
    }

    /// Returns the orphans on `node` that a commit may still reference. `may_commit` is given an
    /// upload id, and a time at which that upload had already stored the replica.
    pub(crate) fn uncommitted_on(
        &self,
        node: NodeId,
        may_commit: impl Fn(UploadId, Instant) -> bool,
    ) -> UncommittedReplicas {
        let chunks = self
            .replicas
            .iter()
            .filter(|((chunk, holder), orphan)| {
                *holder == node
                    && !self.committed.contains(chunk)
                    && may_commit(orphan.upload, orphan.first_seen)
            })
            .map(|((chunk, _), _)| *chunk)
            .collect();
        let untracked = self
            .overflow
            .iter()
            .filter(|((_, upload, holder), count)| {
                *holder == node && may_commit(*upload, count.last_seen)
            })
            .map(|(_, count)| count.replicas)
            .sum();
        UncommittedReplicas { chunks, untracked }
    }

    /// Records that `chunk` has been committed, and makes its replicas due.
    pub(crate) fn committed(&mut self, chunk: ChunkId, now: Instant) {
        self.committed.put(chunk, ());
        let keys = (chunk, NodeId(0))..=(chunk, NodeId(u32::MAX));
        for (key, orphan) in self.replicas.range_mut(keys) {
            reschedule(&mut self.due, *key, orphan, now);
        }
    }

    /// Records that a session has abandoned `upload`, and makes its replicas due.
    pub(crate) fn abandoned(&mut self, upload: UploadId, ownership: UploadOwnership) {
        // Never downgrade `Verified`. A retry of the client's request is unverified, because the
        // first attempt has removed the pin.
        if self.abandoned.peek(&upload) != Some(&UploadOwnership::Verified) {
            self.abandoned.put(upload, ownership);
        }
        self.has_newly_abandoned = true;
    }

    /// Removes a replica that was deleted or is now referenced.
    pub(crate) fn remove(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(orphan) = self.replicas.remove(&(chunk, node)) {
            self.due.remove(&(orphan.next_lookup, chunk, node));
            if let Entry::Occupied(mut held) = self.held.entry(orphan.owner) {
                *held.get_mut() -= 1;
                if *held.get() == 0 {
                    held.remove();
                }
            }
        }
    }

    /// Clears the overflow counters of `node`, whose full chunk report is starting and will list
    /// those replicas again.
    pub(crate) fn clear_overflow(&mut self, node: NodeId) {
        self.overflow.retain(|(_, _, holder), _| *holder != node);
    }

    /// Returns the node whose full chunk report should be repeated because its orphans overflowed
    /// the table: among the eligible nodes, the one with the largest overflow. Uploads that are
    /// still in progress are ignored, because their commit records their chunks.
    ///
    /// An owner's overflow counts only once the owner holds at most half of its share of the table.
    /// Its orphans overflowed when it held its full share, so many orphans must be resolved between
    /// two repeated reports. Orphans that stay in the table for a long time cause no repeated
    /// reports.
    pub(crate) fn take_overflowed_node(
        &mut self,
        is_eligible: impl Fn(NodeId) -> bool,
        is_in_progress: impl Fn(UploadId) -> bool,
    ) -> Option<NodeId> {
        let free = self.free();
        if free < self.capacity / REPEAT_FREE_DIVISOR {
            return None;
        }
        let has_space = |owner: OrphanOwner| {
            let held = self.held_by(owner);
            let share = usize::midpoint(held, free);
            held <= share / 2
        };
        let mut by_node: BTreeMap<NodeId, u64> = BTreeMap::new();
        let counts = self.overflow.iter().filter(|((owner, upload, node), _)| {
            has_space(*owner) && is_eligible(*node) && !is_in_progress(*upload)
        });
        for ((_, _, node), count) in counts {
            *by_node.entry(*node).or_default() += count.replicas;
        }
        let node = by_node
            .into_iter()
            .max_by_key(|(_, count)| *count)
            .map(|(node, _)| node)?;
        self.clear_overflow(node);
        Some(node)
    }

    /// Removes all orphans of `node`.
    pub(crate) fn remove_node(&mut self, node: NodeId) {
        self.clear_overflow(node);
        let keys = self.replicas.keys().filter(|(_, holder)| *holder == node);
        let chunks: Vec<ChunkId> = keys.map(|(chunk, _)| *chunk).collect();
        for chunk in chunks {
            self.remove(node, chunk);
        }
    }

    /// Restarts the grace period of an orphan whose upload is still pinned, so that an interrupted
    /// long upload can be resumed just like a short one.
    pub(crate) fn restart_grace(&mut self, node: NodeId, chunk: ChunkId, now: Instant) {
        if let Some(orphan) = self.replicas.get_mut(&(chunk, node)) {
            orphan.grace_start = now;
            orphan.origin = OrphanOrigin::Explained;
        }
    }

    /// Returns the number of tracked replicas that wait for the longer grace period.
    pub(crate) fn unexplained(&self) -> u64 {
        let replicas = self.replicas.values();
        let unexplained = replicas.filter(|orphan| orphan.origin == OrphanOrigin::Unexplained);
        unexplained.count() as u64
    }

    /// Gives all tracked replicas the grace period of an interrupted upload.
    pub(crate) fn confirm_all(&mut self) {
        for orphan in self.replicas.values_mut() {
            orphan.origin = OrphanOrigin::Explained;
        }
    }

    /// Returns up to `limit` orphans that are due for a lookup, and reschedules them.
    pub(crate) fn take_due(
        &mut self,
        grace: OrphanGrace,
        limit: usize,
        now: Instant,
    ) -> Vec<DueOrphan> {
        // One scan serves all uploads that were abandoned since the last round.
        if std::mem::take(&mut self.has_newly_abandoned) {
            for (key, orphan) in &mut self.replicas {
                if self.abandoned.contains(&orphan.upload) {
                    orphan.delay = RECHECK_DELAY_FIRST;
                    reschedule(&mut self.due, *key, orphan, now);
                }
            }
        }
        let mut due_orphans = Vec::new();
        while due_orphans.len() < limit {
            let Some((_, chunk, node)) = self.due.first().copied().filter(|(at, ..)| *at <= now)
            else {
                break;
            };
            self.due.pop_first();
            let Some(orphan) = self.replicas.get_mut(&(chunk, node)) else {
                continue;
            };
            orphan.delay = (orphan.delay * 2).min(RECHECK_DELAY_MAX);
            orphan.next_lookup = now + orphan.delay;
            self.due.insert((orphan.next_lookup, chunk, node));
            let grace = match orphan.origin {
                OrphanOrigin::Explained => grace.interrupted,
                OrphanOrigin::Unexplained => grace.unexplained,
            };
            let status = if self.committed.contains(&chunk) {
                OrphanStatus::Committed
            } else if let Some(ownership) = self.abandoned.peek(&orphan.upload) {
                OrphanStatus::Abandoned(*ownership)
            } else if now.saturating_duration_since(orphan.grace_start) >= grace {
                OrphanStatus::Expired
            } else {
                OrphanStatus::Recent
            };
            due_orphans.push(DueOrphan {
                node,
                chunk,
                upload: orphan.upload,
                first_seen: orphan.first_seen,
                status,
            });
        }
        due_orphans
    }

    /// Returns the number of tracked replicas.
    pub(crate) fn len(&self) -> usize {
        self.replicas.len()
    }

    /// Returns the number of replicas that overflowed the table.
    pub(crate) fn overflow(&self) -> u64 {
        self.overflow.values().map(|count| count.replicas).sum()
    }
}

fn reschedule(
    due: &mut BTreeSet<(Instant, ChunkId, NodeId)>,
    (chunk, node): (ChunkId, NodeId),
    orphan: &mut Orphan,
    at: Instant,
) {
    due.remove(&(orphan.next_lookup, chunk, node));
    orphan.next_lookup = at;
    due.insert((at, chunk, node));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(n: u8) -> UploadId {
        UploadId([n; 16])
    }

    const GRACE: Duration = Duration::from_secs(600);
    const NODE: NodeId = NodeId(1);
    const CHUNK: ChunkId = ChunkId([1; ChunkId::LEN]);

    fn due_at(orphans: &mut OrphanTable, start: Instant, second: u64) -> Vec<OrphanStatus> {
        let grace = OrphanGrace {
            interrupted: GRACE / 10,
            unexplained: GRACE,
        };
        let due = orphans.take_due(grace, 10, start + Duration::from_secs(second));
        due.iter().map(|orphan| orphan.status).collect()
    }

    #[test]
    fn orphan_expires_early_only_after_a_pin_or_a_confirmation() {
        let start = Instant::now();
        let half = GRACE.as_secs() / 2;
        let with_orphan = || {
            let mut orphans = OrphanTable::new(10);
            orphans.insert(NODE, CHUNK, file(1), None, start);
            orphans
        };
        let mut unexplained = with_orphan();
        assert_eq!(unexplained.unexplained(), 1);
        assert_eq!(
            due_at(&mut unexplained, start, half),
            [OrphanStatus::Recent]
        );

        let mut pinned = with_orphan();
        pinned.restart_grace(NODE, CHUNK, start);
        assert_eq!(due_at(&mut pinned, start, half), [OrphanStatus::Expired]);

        let mut confirmed = with_orphan();
        confirmed.confirm_all();
        assert_eq!(confirmed.unexplained(), 0);
        assert_eq!(due_at(&mut confirmed, start, half), [OrphanStatus::Expired]);
    }

    #[test]
    fn lookups_back_off_until_the_grace_period_expires() {
        let start = Instant::now();
        let mut orphans = OrphanTable::new(10);
        orphans.insert(NODE, CHUNK, file(1), None, start);
        orphans.insert(NODE, CHUNK, file(1), None, start + Duration::from_secs(500));
        let lookups: Vec<_> = (0..600)
            .flat_map(|second| due_at(&mut orphans, start, second))
            .collect();
        assert!((10..20).contains(&lookups.len()), "{lookups:?}");
        assert!(lookups.iter().all(|status| *status == OrphanStatus::Recent));
        assert_eq!(due_at(&mut orphans, start, 661), [OrphanStatus::Expired]);

        orphans.restart_grace(NODE, CHUNK, start + Duration::from_secs(3600));
        assert_eq!(due_at(&mut orphans, start, 3659), [OrphanStatus::Recent]);
        assert_eq!(due_at(&mut orphans, start, 3720), [OrphanStatus::Expired]);
        orphans.remove(NODE, CHUNK);
        assert!(orphans.replicas.is_empty() && orphans.due.is_empty());
    }

    #[test]
    fn commit_makes_earlier_and_later_replicas_due() {
        let start = Instant::now();
        let mut orphans = OrphanTable::new(10);
        orphans.insert(NODE, CHUNK, file(1), None, start);
        orphans.insert(NODE, ChunkId([2; ChunkId::LEN]), file(1), None, start);
        orphans.committed(CHUNK, start);
        orphans.insert(NodeId(2), CHUNK, file(1), None, start);
        assert_eq!(due_at(&mut orphans, start, 0), [OrphanStatus::Committed; 2]);
        assert_eq!(
            orphans.uncommitted_on(NODE, |_, _| true).chunks,
            [ChunkId([2; ChunkId::LEN])]
        );
        orphans.remove_node(NODE);
        assert_eq!((orphans.len(), orphans.due.len()), (1, 1));
    }

    #[test]
    fn abandoned_upload_is_due_and_keeps_its_verified_owner() {
        let start = Instant::now();
        let mut orphans = OrphanTable::new(10);
        orphans.insert(NODE, CHUNK, file(1), None, start);
        orphans.insert(NODE, ChunkId([2; ChunkId::LEN]), file(2), None, start);
        orphans.abandoned(file(1), UploadOwnership::Verified);
        orphans.abandoned(file(1), UploadOwnership::Unverified);
        assert_eq!(
            due_at(&mut orphans, start, 0),
            [OrphanStatus::Abandoned(UploadOwnership::Verified)]
        );
    }

    #[test]
    fn full_report_is_repeated_after_overflow_once_table_has_space() {
        let now = Instant::now();
        let mut orphans = OrphanTable::new(8);
        let chunk = |n| ChunkId([n; ChunkId::LEN]);
        (0..5).for_each(|n| orphans.insert(NodeId(1), chunk(n), file(1), None, now));
        (0..3).for_each(|n| orphans.insert(NodeId(2), chunk(n), file(1), None, now));
        assert_eq!((orphans.len(), orphans.overflow()), (4, 4));
        orphans.remove(NodeId(1), chunk(0));
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            None,
            "the owner holds more than half of its share"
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
        (0..3).for_each(|n| orphans.insert(NodeId(2), chunk(n), file(1), None, now));
        assert_eq!((orphans.len(), orphans.overflow()), (4, 1));
        orphans.clear_overflow(NodeId(2));
        assert_eq!(
            orphans.overflow(),
            0,
            "a new full report resets the overflow counter"
        );
    }

    /// Reports `count` replicas of an upload of subvolume `owner`, and returns their chunks.
    fn report(orphans: &mut OrphanTable, owner: u8, count: u64, now: Instant) -> Vec<ChunkId> {
        let subvolume = Some(SubvolumeId(owner.into()));
        let chunks: Vec<_> = (0..count)
            .map(|index| ChunkId::derive(file(owner), index, 0))
            .collect();
        for chunk in &chunks {
            orphans.insert(NODE, *chunk, file(owner), subvolume, now);
        }
        chunks
    }

    #[test]
    fn flood_of_one_owner_does_not_keep_the_abandoned_upload_of_another() {
        let now = Instant::now();
        let mut orphans = OrphanTable::new(16);
        report(&mut orphans, 1, 100, now);
        // The flood also uses up the overflow counters.
        for n in 1..=OVERFLOW_KEYS_MAX as u128 {
            let upload = UploadId(n.to_be_bytes());
            orphans.insert(NODE, CHUNK, upload, Some(SubvolumeId(1)), now);
        }
        let chunks = report(&mut orphans, 2, 6, now);
        orphans.abandoned(file(2), UploadOwnership::Unverified);
        let abandoned = OrphanStatus::Abandoned(UploadOwnership::Unverified);
        assert_eq!(due_at(&mut orphans, now, 0), [abandoned; 4]);
        assert_eq!(orphans.take_overflowed_node(|_| true, |_| false), None);

        for chunk in &chunks[..4] {
            orphans.remove(NODE, *chunk);
        }
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            Some(NODE),
            "another report finds the replicas that exceeded the share"
        );
        report(&mut orphans, 1, 100, now);
        assert_eq!(orphans.len(), 8);
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            None,
            "the flood alone repeats no report"
        );
        orphans.remove_node(NODE);
        assert!(orphans.held.is_empty());
    }

    #[test]
    fn overflow_of_open_upload_delays_drain_and_triggers_no_report() {
        let now = Instant::now();
        let mut orphans = OrphanTable::new(0);
        orphans.insert(NODE, CHUNK, file(1), None, now);
        assert_eq!(orphans.take_overflowed_node(|_| true, |_| true), None);
        assert_eq!(orphans.uncommitted_on(NODE, |_, _| true).untracked, 1);
        assert_eq!(orphans.uncommitted_on(NODE, |_, _| false).untracked, 0);
        assert_eq!(
            orphans.take_overflowed_node(|_| true, |_| false),
            Some(NODE)
        );
    }

    #[test]
    fn credential_cannot_replace_the_history_of_abandoned_uploads() {
        let now = Instant::now();
        let [hostile, honest] = [1, 2].map(|n| CredentialId([n; 16]));
        let mut limiter = AbandonLimiter::new(now);
        let admitted = (0..HISTORY_MAX.get()).filter(|_| limiter.admit(hostile, now));
        assert_eq!(admitted.count(), ABANDONED_PER_PERIOD_MAX);
        assert!(limiter.admit(honest, now));
        assert!(limiter.admit(hostile, now + ABANDON_PERIOD));
    }

    #[test]
    fn overflow_counters_are_bounded() {
        let now = Instant::now();
        let mut orphans = OrphanTable::new(0);
        for n in 1..=OVERFLOW_KEYS_MAX as u128 + 5 {
            orphans.insert(NODE, CHUNK, UploadId(n.to_be_bytes()), None, now);
        }
        assert_eq!(orphans.overflow.len(), OVERFLOW_KEYS_MAX + 1);
        assert_eq!(orphans.overflow(), OVERFLOW_KEYS_MAX as u64 + 5);
        for n in 0..2 * OVERFLOW_KEYS_MAX as u32 {
            orphans.insert(NODE, CHUNK, file(1), Some(SubvolumeId(n)), now);
        }
        assert_eq!(orphans.overflow.len(), 2 * OVERFLOW_KEYS_MAX);
    }
}
