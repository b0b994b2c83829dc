//! Incremental chunk reports. Each heartbeat tells the metadata leader which replicas this node has
//! gained and lost. This module keeps those changes until the leader has acknowledged them.
//!
//! ```text
//! pending ──next_report──► sent (seq n) ──acknowledge(n)──► dropped
//!    ▲                        └─ resent unchanged until acknowledged
//!    └─ every change; the latest change of a chunk wins
//! ```
//!
//! The number of pending changes is bounded. On overflow, all of them are dropped and the node
//! registers again with a new incarnation id, as if it had restarted. The leader then requests a
//! full chunk report, which lists all replicas, one page per heartbeat. The volumes are the source
//! of truth; nothing here is persistent.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    num::NonZeroUsize,
    sync::Arc,
};

use dfs_proto::v1::VerifiedReplica;
use dfs_types::{ChunkId, NodeId, Uuid, disk_report::DiskEvent};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::engine::{ChunkEntry, ChunkPage};

/// Maximum number of pending changes (about 10 MB of memory). A full chunk report costs little more
/// than this many changes.
const PENDING_MAX: usize = 100_000;
/// Maximum number of changes per heartbeat (0.6 MB, far below the message size limit).
const REPORT_CHANGES_MAX: usize = 8192;
/// Maximum number of pending disk events. The oldest are dropped first.
const EVENTS_MAX: usize = 256;
/// Number of recently stored or lost chunks to remember (128 GiB of full chunks, 3 MB of memory).
const RECENT_MAX: NonZeroUsize = NonZeroUsize::new(1 << 15).expect("not zero");
/// Maximum number of unreachable peers to remember.
const UNREACHABLE_MAX: usize = 1024;

/// A corrupt replica that was quarantined.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptReplica {
    /// Chunk id.
    pub id: ChunkId,
    /// Id of the volume that stored the replica.
    pub disk: Uuid,
    /// Path of that volume.
    pub path: String,
    /// Description of the corruption.
    pub reason: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Change {
    Added(ChunkEntry),
    Removed,
    Deleted,
    Quarantined(Arc<CorruptReplica>),
    /// A corrupt replica was quarantined, and an intact one has been stored since.
    Replaced(Arc<CorruptReplica>, ChunkEntry),
}

impl Change {
    /// Merges this unsent change with the `next` change of the same chunk.
    fn merge(&self, next: Self) -> Self {
        match (self, next) {
            // A read may report the chunk as missing after its replica was quarantined. The
            // quarantine report is more specific, so it is kept.
            (Self::Quarantined(replica) | Self::Replaced(replica, _), Self::Removed) => {
                Self::Quarantined(replica.clone())
            }
            (Self::Quarantined(replica) | Self::Replaced(replica, _), Self::Added(entry)) => {
                Self::Replaced(replica.clone(), entry)
            }
            (_, next) => next,
        }
    }
}

/// An incremental chunk report, sent in one heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct IncrementalReport {
    /// Sequence number; increases by one with every new report.
    pub seq: u64,
    /// Chunks that were stored.
    pub added: Vec<ChunkEntry>,
    /// Chunks that were found missing, or removed without a command from the leader.
    pub removed: Vec<ChunkId>,
    /// Chunks that were deleted on a command from the leader.
    pub deleted: Vec<ChunkId>,
    /// Replicas that were quarantined. If the same chunk is in `added`, the added replica is newer.
    pub quarantined: Vec<Arc<CorruptReplica>>,
    /// Disk events.
    pub events: Vec<DiskEvent>,
}

impl IncrementalReport {
    fn is_empty(&self) -> bool {
        self.added.is_empty()
            && self.removed.is_empty()
            && self.deleted.is_empty()
            && self.quarantined.is_empty()
            && self.events.is_empty()
    }
}

/// Recently stored or lost chunks, and whether each is present. Their files may not be committed
/// yet, so the metadata does not list them, and a full chunk report cannot reveal their loss. After
/// a disk failure, the node checks these chunks individually.
#[derive(Debug)]
struct RecentChunks(LruCache<ChunkId, bool>);

impl Default for RecentChunks {
    fn default() -> Self {
        Self(LruCache::new(RECENT_MAX))
    }
}

#[derive(Debug, Default)]
struct TrackerState {
    pending: BTreeMap<ChunkId, Change>,
    sent: IncrementalReport,
    recent: RecentChunks,
    unreachable: BTreeSet<NodeId>,
    /// Replicas that were verified at the leader's request.
    confirmed: Vec<VerifiedReplica>,
    overflowed: bool,
    events: Vec<DiskEvent>,
    /// Whether the next heartbeat asks the leader to start a full chunk report.
    full_report_due: bool,
    /// Changes since the listing of the current full-report page started; `None` if no page is
    /// being listed or sent.
    page_changes: Option<BTreeMap<ChunkId, Change>>,
}

/// Collects what the next heartbeats report.
#[derive(Debug, Default)]
pub struct ReportTracker {
    state: Mutex<TrackerState>,
    wake: Notify,
    quarantine_reported: Notify,
}

impl ReportTracker {
    fn record(&self, id: ChunkId, change: Change) {
        let mut state = self.state.lock();
        if let Some(page_changes) = &mut state.page_changes {
            page_changes.insert(id, change.clone());
        }
        let recent = &mut state.recent.0;
        match change {
            Change::Added(_) | Change::Replaced(..) => drop(recent.put(id, true)),
            Change::Removed | Change::Quarantined(_) => drop(recent.put(id, false)),
            Change::Deleted => drop(recent.pop(&id)),
        }
        let merged = state
            .pending
            .get(&id)
            .map_or(change.clone(), |unsent| unsent.merge(change));
        state.pending.insert(id, merged);
        if state.pending.len() > PENDING_MAX
            || state
                .page_changes
                .as_ref()
                .is_some_and(|page_changes| page_changes.len() > PENDING_MAX)
        {
            state.pending.clear();
            state.page_changes = None;
            state.overflowed = true;
        }
    }

    /// Records that a chunk was stored.
    pub fn record_added(&self, entry: ChunkEntry) {
        self.record(entry.id, Change::Added(entry));
    }

    /// Records that a chunk is missing.
    pub fn record_removed(&self, id: ChunkId) {
        self.record(id, Change::Removed);
    }

    /// Discards unsent reports of missing chunks, because a volume that may store those chunks is
    /// back online.
    pub fn discard_unsent_losses(&self) {
        self.state
            .lock()
            .pending
            .retain(|_, change| *change != Change::Removed);
    }

    /// Returns the recently stored or lost chunks, except those deleted on a command.
    #[must_use]
    pub fn recent_chunks(&self) -> Vec<ChunkId> {
        self.state
            .lock()
            .recent
            .0
            .iter()
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the subset of [`ReportTracker::recent_chunks`] that was lost.
    #[must_use]
    pub fn recently_lost(&self) -> Vec<ChunkId> {
        self.state
            .lock()
            .recent
            .0
            .iter()
            .filter(|(_, is_present)| !**is_present)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Records chunks deleted on a command from the leader, and triggers a heartbeat.
    pub fn record_deleted(&self, ids: &[ChunkId]) {
        for id in ids {
            self.record(*id, Change::Deleted);
        }
        self.wake.notify_one();
    }

    /// Records a quarantined replica and triggers a heartbeat.
    pub fn record_quarantined(&self, replica: CorruptReplica) {
        self.record(replica.id, Change::Quarantined(Arc::new(replica)));
        self.wake.notify_one();
    }

    /// Records a disk event and triggers a heartbeat.
    pub fn record_event(&self, event: DiskEvent) {
        let mut state = self.state.lock();
        if state.events.len() >= EVENTS_MAX {
            state.events.remove(0);
        }
        state.events.push(event);
        drop(state);
        self.wake.notify_one();
    }

    /// Requests a full chunk report, for changes that an incremental report cannot describe.
    /// Triggers a heartbeat.
    pub fn request_full_report(&self) {
        self.state.lock().full_report_due = true;
        self.wake.notify_one();
    }

    /// Restores the request for a full chunk report after a failed heartbeat.
    pub fn restore_full_report_due(&self) {
        self.state.lock().full_report_due = true;
    }

    /// Returns whether a full chunk report was requested since the last call.
    #[must_use]
    pub fn take_full_report_due(&self) -> bool {
        mem::take(&mut self.state.lock().full_report_due)
    }

    /// Records an unreachable peer. If it was not recorded since the last heartbeat, triggers a
    /// heartbeat and returns `true`.
    pub fn record_unreachable(&self, node: NodeId) -> bool {
        let mut state = self.state.lock();
        let is_new = state.unreachable.len() < UNREACHABLE_MAX && state.unreachable.insert(node);
        drop(state);
        if is_new {
            self.wake.notify_one();
        }
        is_new
    }

    /// Restores an unreachable peer after a failed heartbeat.
    pub fn restore_unreachable(&self, node: NodeId) {
        self.state.lock().unreachable.insert(node);
    }

    /// Records replicas verified at the leader's request, and triggers a heartbeat.
    pub fn record_confirmed(&self, replicas: Vec<VerifiedReplica>) {
        self.state.lock().confirmed.extend(replicas);
        self.wake.notify_one();
    }

    /// Returns the replicas confirmed since the last call.
    #[must_use]
    pub fn take_confirmed(&self) -> Vec<VerifiedReplica> {
        mem::take(&mut self.state.lock().confirmed)
    }

    /// Triggers a heartbeat.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits until a heartbeat is triggered.
    pub async fn wait_for_wake(&self) {
        self.wake.notified().await;
    }

    /// Returns the report to send: the previous one if it is unacknowledged, otherwise a new one
    /// with the first pending changes in id order.
    #[must_use]
    pub fn next_report(&self) -> IncrementalReport {
        let mut state = self.state.lock();
        if state.sent.is_empty() && !(state.pending.is_empty() && state.events.is_empty()) {
            let events = mem::take(&mut state.events);
            let mut report = IncrementalReport {
                seq: state.sent.seq + 1,
                events,
                ..IncrementalReport::default()
            };
            let rest = match state.pending.keys().nth(REPORT_CHANGES_MAX).copied() {
                Some(id) => state.pending.split_off(&id),
                None => BTreeMap::new(),
            };
            for (id, change) in mem::replace(&mut state.pending, rest) {
                match change {
                    Change::Added(entry) => report.added.push(entry),
                    Change::Removed => report.removed.push(id),
                    Change::Deleted => report.deleted.push(id),
                    Change::Quarantined(replica) => report.quarantined.push(replica),
                    Change::Replaced(replica, entry) => {
                        report.quarantined.push(replica);
                        report.added.push(entry);
                    }
                }
            }
            state.sent = report;
        }
        state.sent.clone()
    }

    /// Records that the leader has processed the report with sequence number `seq`.
    pub fn acknowledge(&self, seq: u64) {
        let mut state = self.state.lock();
        if seq == state.sent.seq && !state.sent.is_empty() {
            if !state.sent.quarantined.is_empty() {
                self.quarantine_reported.notify_one();
            }
            state.sent = IncrementalReport {
                seq,
                ..IncrementalReport::default()
            };
            if state.pending.len() > REPORT_CHANGES_MAX || !state.events.is_empty() {
                drop(state);
                self.wake.notify_one();
            }
        }
    }

    /// Waits until the leader has processed the report of a quarantined replica, and so no longer
    /// lists this node as a location of the chunk.
    pub async fn wait_for_reported_quarantine(&self) {
        self.quarantine_reported.notified().await;
    }

    /// Starts tracking changes for a full-report page that is about to be listed.
    pub fn start_page(&self) {
        self.state.lock().page_changes = Some(BTreeMap::new());
    }

    /// Stops tracking changes for a full-report page.
    pub fn end_page(&self) {
        self.state.lock().page_changes = None;
    }

    /// Applies the changes made since [`ReportTracker::start_page`] to `page`.
    ///
    /// Call this after taking the incremental report of the same heartbeat. The page then reflects
    /// every change in that report, so the leader can apply the two in either order.
    pub fn update_page(&self, page: &mut ChunkPage, after: Option<ChunkId>) {
        let state = self.state.lock();
        let Some(page_changes) = &state.page_changes else {
            return;
        };
        let end = if page.last {
            None
        } else {
            page.chunks.last().map(|entry| entry.id)
        };
        page.chunks
            .retain(|entry| !page_changes.contains_key(&entry.id));
        let in_range =
            |id: ChunkId| after.is_none_or(|after| id > after) && end.is_none_or(|end| id <= end);
        page.chunks
            .extend(page_changes.iter().filter_map(|(id, change)| match change {
                Change::Added(entry) if in_range(*id) => Some(*entry),
                Change::Added(_)
                | Change::Removed
                | Change::Deleted
                | Change::Quarantined(_)
                | Change::Replaced(..) => None,
            }));
        page.chunks.sort_unstable_by_key(|entry| entry.id);
    }

    /// Returns the peers found unreachable since the last call.
    #[must_use]
    pub fn take_unreachable(&self) -> Vec<NodeId> {
        mem::take(&mut self.state.lock().unreachable)
            .into_iter()
            .collect()
    }

    /// Returns whether changes were dropped since the last call. If so, a full chunk report is
    /// required.
    #[must_use]
    pub fn take_overflow(&self) -> bool {
        mem::take(&mut self.state.lock().overflowed)
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::{UploadId, disk_report::DiskEventKind};

    use super::*;

    fn entry(n: u8) -> ChunkEntry {
        ChunkEntry {
            id: ChunkId([n; ChunkId::LEN]),
            upload_id: UploadId([0; 16]),
            length: 1,
        }
    }

    #[test]
    fn report_is_resent_until_acknowledged() {
        let changes = ReportTracker::default();
        assert_eq!(changes.next_report(), IncrementalReport::default());
        changes.record_added(entry(1));
        let first = changes.next_report();
        assert_eq!((first.seq, &first.added[..]), (1, &[entry(1)][..]));
        changes.record_added(entry(2));
        changes.record_removed(entry(1).id);
        assert_eq!(changes.next_report(), first);
        changes.acknowledge(0);
        assert_eq!(changes.next_report(), first);
        changes.acknowledge(1);
        let second = changes.next_report();
        assert_eq!(
            (second.seq, &second.added[..], &second.removed[..]),
            (2, &[entry(2)][..], &[entry(1).id][..])
        );
        changes.acknowledge(2);
        assert_eq!(
            changes.next_report(),
            IncrementalReport {
                seq: 2,
                ..IncrementalReport::default()
            }
        );
    }

    #[test]
    fn the_latest_change_of_a_chunk_wins() {
        let changes = ReportTracker::default();
        changes.record_added(entry(1));
        changes.record_deleted(&[entry(1).id]);
        changes.record_removed(entry(2).id);
        changes.record_added(entry(2));
        let report = changes.next_report();
        assert_eq!(
            (report.added, report.removed, report.deleted),
            (vec![entry(2)], vec![], vec![entry(1).id])
        );
    }

    #[test]
    fn quarantine_is_not_overwritten_by_removal() {
        let changes = ReportTracker::default();
        let replica = CorruptReplica {
            id: entry(1).id,
            disk: Uuid([1; 16]),
            path: "/d".into(),
            reason: "bad".into(),
        };
        changes.record_quarantined(replica.clone());
        changes.record_removed(replica.id);
        // The report also survives if an intact replica is stored before the next heartbeat.
        let replica = Arc::new(replica);
        for (added, expected) in [(false, vec![]), (true, vec![entry(1)])] {
            if added {
                changes.record_quarantined((*replica).clone());
                changes.record_added(entry(1));
            }
            let report = changes.next_report();
            assert_eq!(
                (report.quarantined, report.removed),
                (vec![replica.clone()], vec![])
            );
            assert_eq!(report.added, expected);
            changes.acknowledge(report.seq);
        }
    }

    #[test]
    fn overflow_drops_pending_changes() {
        let changes = ReportTracker::default();
        for n in 0..=PENDING_MAX as u64 {
            let mut id = [0; ChunkId::LEN];
            id[..8].copy_from_slice(&n.to_be_bytes());
            changes.record_removed(ChunkId(id));
        }
        assert!(changes.take_overflow() && !changes.take_overflow());
        assert_eq!(changes.next_report().removed.len(), 0);
    }

    #[test]
    fn page_tracking_is_bounded_and_ends_with_the_page() {
        let changes = ReportTracker::default();
        changes.start_page();
        changes.record_added(entry(1));
        changes.end_page();
        changes.record_added(entry(2));
        assert!(changes.state.lock().page_changes.is_none());
        // Page tracking stays bounded even if the leader acknowledges every report.
        changes.start_page();
        for n in 0..=PENDING_MAX as u64 {
            let mut id = [0; ChunkId::LEN];
            id[..8].copy_from_slice(&n.to_be_bytes());
            changes.record_removed(ChunkId(id));
            changes.acknowledge(changes.next_report().seq);
        }
        assert!(changes.take_overflow() && changes.state.lock().page_changes.is_none());
    }

    #[test]
    fn stale_losses_are_not_reported_after_volume_returns() {
        let changes = ReportTracker::default();
        changes.record_removed(entry(1).id);
        let sent = changes.next_report();
        changes.record_removed(entry(2).id);
        changes.record_added(entry(3));
        changes.discard_unsent_losses();
        let event = DiskEvent {
            id: Uuid([1; 16]),
            path: "/d".into(),
            kind: DiskEventKind::Recovered,
        };
        changes.record_event(event.clone());
        assert_eq!(
            changes.next_report(),
            sent,
            "the event goes into the next report"
        );
        changes.acknowledge(sent.seq);
        let next = changes.next_report();
        assert_eq!(
            (next.removed, next.added, next.events),
            (vec![], vec![entry(3)], vec![event])
        );
        assert_eq!(
            changes.recently_lost().len(),
            2,
            "lost chunks are still rechecked"
        );
    }

    #[test]
    fn large_backlog_is_split_across_reports() {
        let changes = ReportTracker::default();
        for n in 0..=REPORT_CHANGES_MAX as u64 {
            let mut id = [0; ChunkId::LEN];
            id[..8].copy_from_slice(&n.to_be_bytes());
            changes.record_removed(ChunkId(id));
        }
        let first = changes.next_report();
        assert_eq!(first.removed.len(), REPORT_CHANGES_MAX);
        changes.acknowledge(first.seq);
        assert_eq!(changes.next_report().removed.len(), 1);
    }

    #[test]
    fn page_includes_concurrent_changes() {
        let changes = ReportTracker::default();
        changes.start_page();
        for n in [1, 5, 7] {
            changes.record_added(entry(n));
        }
        changes.record_removed(entry(4).id);
        changes.acknowledge(changes.next_report().seq);
        let mut page = ChunkPage {
            chunks: vec![entry(2), entry(4), entry(5), entry(6)],
            damaged: vec![],
            last: false,
        };
        changes.update_page(&mut page, Some(entry(1).id));
        assert_eq!(page.chunks, [entry(2), entry(5), entry(6)]);
        page.last = true;
        changes.update_page(&mut page, None);
        assert_eq!(
            page.chunks,
            [entry(1), entry(2), entry(5), entry(6), entry(7)]
        );
    }
}
