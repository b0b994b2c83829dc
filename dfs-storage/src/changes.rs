//! Changes on this node's disks that metadata has not acknowledged yet.
//!
//! ```text
//! open  ──take──►  sent (number n)  ──acknowledged(n)──►  forgotten
//!   ▲                  └─ sent again, unchanged, until then
//!   └─ every change; the latest one of a chunk wins
//! ```
//!
//! The number of waiting changes is bounded. When a full inventory becomes cheaper, all changes are dropped and the
//! node registers again with a new incarnation, whereupon metadata asks for an inventory. The disk is the truth; this
//! is only a list of recent changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    num::NonZeroUsize,
    sync::Arc,
};

use dfs_common::{ChunkId, NodeId, Uuid, disk::DiskNotice};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::engine::{Held, Page};

/// Most changes that may wait: about 10 MB of memory. A full inventory costs little more than this many changes.
const OPEN_MAX: usize = 100_000;
/// Most changes in one heartbeat: half a megabyte, far below the size limit of a message.
const DIFFERENCE_MAX: usize = 8192;
/// Most disk notices that may wait. If metadata is away for so long that there are more, the oldest ones are dropped.
const NOTICES_MAX: usize = 256;
/// Most chunks that are remembered as stored or lost last: 128 GiB of full ones, in 3 MB of memory.
const LATEST_MAX: NonZeroUsize = NonZeroUsize::new(1 << 15).expect("not zero");
/// Most peers that are remembered as unreachable.
const UNREACHABLE_MAX: usize = 1024;

/// A bad copy that was set aside.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BadCopy {
    /// The chunk.
    pub id: ChunkId,
    /// The disk it was on.
    pub disk: Uuid,
    /// Data directory of the disk.
    pub path: String,
    /// What was wrong.
    pub reason: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Change {
    Added(Held),
    Removed,
    Deleted,
    SetAside(Arc<BadCopy>),
    /// A bad copy was set aside, and a good copy has been stored since.
    Replaced(Arc<BadCopy>, Held),
}

impl Change {
    /// Combines this change, which was not sent yet, with the `next` one of the same chunk.
    fn then(&self, next: Self) -> Self {
        match (self, next) {
            // A reader may report a chunk as removed after its bad copy was set aside. That report says less, so it is
            // ignored.
            (Self::SetAside(copy) | Self::Replaced(copy, _), Self::Removed) => {
                Self::SetAside(copy.clone())
            }
            (Self::SetAside(copy) | Self::Replaced(copy, _), Self::Added(held)) => {
                Self::Replaced(copy.clone(), held)
            }
            (_, next) => next,
        }
    }
}

/// A numbered set of changes, sent in one heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Difference {
    /// Grows by one with every new difference.
    pub seq: u64,
    /// Chunks stored.
    pub added: Vec<Held>,
    /// Chunks found missing, or removed without an order from metadata.
    pub removed: Vec<ChunkId>,
    /// Chunks deleted on an order from metadata.
    pub deleted: Vec<ChunkId>,
    /// Bad copies that were set aside. If the same chunk is in `added`, that copy is newer.
    pub set_aside: Vec<Arc<BadCopy>>,
    /// What happened to disks.
    pub notices: Vec<DiskNotice>,
}

impl Difference {
    fn is_empty(&self) -> bool {
        self.added.is_empty()
            && self.removed.is_empty()
            && self.deleted.is_empty()
            && self.set_aside.is_empty()
            && self.notices.is_empty()
    }
}

/// The chunks that were stored or lost last, and whether they are here. Their files may not be published yet.
#[derive(Debug)]
struct Latest(LruCache<ChunkId, bool>);

impl Default for Latest {
    fn default() -> Self {
        Self(LruCache::new(LATEST_MAX))
    }
}

#[derive(Debug, Default)]
struct State {
    open: BTreeMap<ChunkId, Change>,
    sent: Difference,
    latest: Latest,
    unreachable: BTreeSet<NodeId>,
    /// Copies that were verified at the request of metadata.
    confirmed: Vec<ChunkId>,
    overflowed: bool,
    notices: Vec<DiskNotice>,
    /// Whether the next heartbeat asks metadata to take an inventory at once.
    inventory_due: bool,
    /// Changes since the current page of the inventory was begun; `None` if no page is being read or sent.
    watched: Option<BTreeMap<ChunkId, Change>>,
}

/// Changes for the next heartbeats. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    state: Arc<Mutex<State>>,
    wake: Arc<Notify>,
}

impl Changes {
    /// Without any changes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn note(&self, id: ChunkId, change: Change) {
        let mut state = self.state();
        if let Some(watched) = &mut state.watched {
            watched.insert(id, change.clone());
        }
        let latest = &mut state.latest.0;
        match change {
            Change::Added(_) | Change::Replaced(..) => drop(latest.put(id, true)),
            Change::Removed | Change::SetAside(_) => drop(latest.put(id, false)),
            Change::Deleted => drop(latest.pop(&id)),
        }
        let news = state
            .open
            .get(&id)
            .map_or(change.clone(), |open| open.then(change));
        state.open.insert(id, news);
        if state.open.len() > OPEN_MAX
            || state
                .watched
                .as_ref()
                .is_some_and(|watched| watched.len() > OPEN_MAX)
        {
            state.open.clear();
            state.watched = None;
            state.overflowed = true;
        }
    }

    /// Notes that a chunk was stored.
    pub fn added(&self, held: Held) {
        self.note(held.id, Change::Added(held));
    }

    /// Notes that a chunk is gone or was never here.
    pub fn removed(&self, id: ChunkId) {
        self.note(id, Change::Removed);
    }

    /// Drops the reports of missing chunks that were not sent yet, because a disk is back that may have them.
    pub fn drop_unsent_losses(&self) {
        self.state()
            .open
            .retain(|_, change| *change != Change::Removed);
    }

    /// The chunks that were stored or lost last, except those that were deleted on an order.
    #[must_use]
    pub fn latest(&self) -> Vec<ChunkId> {
        self.state().latest.0.iter().map(|(id, _)| *id).collect()
    }

    /// Those of [`Changes::latest`] that were lost.
    #[must_use]
    pub fn latest_lost(&self) -> Vec<ChunkId> {
        self.state()
            .latest
            .0
            .iter()
            .filter(|(_, is_here)| !**is_here)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Notes that chunks were deleted on an order from metadata, and triggers a heartbeat.
    pub fn deleted(&self, ids: &[ChunkId]) {
        for id in ids {
            self.note(*id, Change::Deleted);
        }
        self.wake.notify_one();
    }

    /// Notes that a bad copy was set aside, and triggers a heartbeat.
    pub fn set_aside(&self, copy: BadCopy) {
        self.note(copy.id, Change::SetAside(Arc::new(copy)));
        self.wake.notify_one();
    }

    /// Notes an event of a disk, and triggers a heartbeat.
    pub fn notice(&self, notice: DiskNotice) {
        let mut state = self.state();
        if state.notices.len() >= NOTICES_MAX {
            state.notices.remove(0);
        }
        state.notices.push(notice);
        drop(state);
        self.wake.notify_one();
    }

    /// Asks for a full inventory, because no difference describes what has changed. Triggers a heartbeat.
    pub fn want_inventory(&self) {
        self.state().inventory_due = true;
        self.wake.notify_one();
    }

    /// Restores the request for an inventory after a failed heartbeat.
    pub fn keep_inventory_due(&self) {
        self.state().inventory_due = true;
    }

    /// Whether an inventory was requested since the last call.
    #[must_use]
    pub fn take_inventory_due(&self) -> bool {
        mem::take(&mut self.state().inventory_due)
    }

    /// Notes that a peer could not be reached, and triggers a heartbeat. Returns whether this is new since the last
    /// heartbeat.
    pub fn unreachable(&self, node: NodeId) -> bool {
        let mut state = self.state();
        let news = state.unreachable.len() < UNREACHABLE_MAX && state.unreachable.insert(node);
        drop(state);
        if news {
            self.wake.notify_one();
        }
        news
    }

    /// Restores an unreachable peer after a failed heartbeat.
    pub fn keep_unreachable(&self, node: NodeId) {
        self.state().unreachable.insert(node);
    }

    /// Notes that copies were verified at the request of metadata, and triggers a heartbeat.
    pub fn confirmed(&self, ids: Vec<ChunkId>) {
        self.state().confirmed.extend(ids);
        self.wake.notify_one();
    }

    /// The copies confirmed since the last call.
    #[must_use]
    pub fn take_confirmed(&self) -> Vec<ChunkId> {
        mem::take(&mut self.state().confirmed)
    }

    /// Triggers a heartbeat.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits until a heartbeat is triggered.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// The difference to send now: the previous one if it was not acknowledged, or else a new one with the first open
    /// changes in id order.
    #[must_use]
    pub fn difference(&self) -> Difference {
        let mut state = self.state();
        if state.sent.is_empty() && !(state.open.is_empty() && state.notices.is_empty()) {
            let notices = mem::take(&mut state.notices);
            let mut difference = Difference {
                seq: state.sent.seq + 1,
                notices,
                ..Difference::default()
            };
            let rest = match state.open.keys().nth(DIFFERENCE_MAX).copied() {
                Some(id) => state.open.split_off(&id),
                None => BTreeMap::new(),
            };
            for (id, change) in mem::replace(&mut state.open, rest) {
                match change {
                    Change::Added(held) => difference.added.push(held),
                    Change::Removed => difference.removed.push(id),
                    Change::Deleted => difference.deleted.push(id),
                    Change::SetAside(copy) => difference.set_aside.push(copy),
                    Change::Replaced(copy, held) => {
                        difference.set_aside.push(copy);
                        difference.added.push(held);
                    }
                }
            }
            state.sent = difference;
        }
        state.sent.clone()
    }

    /// Notes that metadata has processed the difference with this number.
    pub fn acknowledged(&self, seq: u64) {
        let mut state = self.state();
        if seq == state.sent.seq && !state.sent.is_empty() {
            state.sent = Difference {
                seq,
                ..Difference::default()
            };
            if state.open.len() > DIFFERENCE_MAX || !state.notices.is_empty() {
                drop(state);
                self.wake.notify_one();
            }
        }
    }

    /// Starts to record changes, because a page of the inventory is about to be read.
    pub fn watch(&self) {
        self.state().watched = Some(BTreeMap::new());
    }

    /// Stops recording changes: no page is being read or waits to be sent.
    pub fn unwatch(&self) {
        self.state().watched = None;
    }

    /// Updates the page that was read since [`Changes::watch`] with the changes made meanwhile. To be called after the
    /// difference of the same heartbeat was taken, so that metadata may apply the two in any order.
    pub fn adjust(&self, page: &mut Page, after: Option<ChunkId>) {
        let state = self.state();
        let Some(watched) = &state.watched else {
            return;
        };
        let end = if page.last {
            None
        } else {
            page.chunks.last().map(|held| held.id)
        };
        page.chunks.retain(|held| !watched.contains_key(&held.id));
        let in_range =
            |id: ChunkId| after.is_none_or(|after| id > after) && end.is_none_or(|end| id <= end);
        page.chunks
            .extend(watched.iter().filter_map(|(id, change)| match change {
                Change::Added(held) if in_range(*id) => Some(*held),
                Change::Added(_)
                | Change::Removed
                | Change::Deleted
                | Change::SetAside(_)
                | Change::Replaced(..) => None,
            }));
        page.chunks.sort_unstable_by_key(|held| held.id);
    }

    /// The peers found unreachable since the last call.
    #[must_use]
    pub fn take_unreachable(&self) -> Vec<NodeId> {
        mem::take(&mut self.state().unreachable)
            .into_iter()
            .collect()
    }

    /// Whether changes were dropped since the last call. Only a full inventory can replace them.
    #[must_use]
    pub fn take_overflow(&self) -> bool {
        mem::take(&mut self.state().overflowed)
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{FileId, disk::DiskEvent};

    use super::*;

    fn held(n: u8) -> Held {
        Held {
            id: ChunkId([n; 32]),
            file_id: FileId([0; 16]),
            length: 1,
        }
    }

    #[test]
    fn a_difference_is_repeated_until_it_is_acknowledged() {
        let changes = Changes::new();
        assert_eq!(changes.difference(), Difference::default());
        changes.added(held(1));
        let first = changes.difference();
        assert_eq!((first.seq, &first.added[..]), (1, &[held(1)][..]));
        changes.added(held(2));
        changes.removed(held(1).id);
        assert_eq!(changes.difference(), first);
        changes.acknowledged(0);
        assert_eq!(changes.difference(), first);
        changes.acknowledged(1);
        let second = changes.difference();
        assert_eq!(
            (second.seq, &second.added[..], &second.removed[..]),
            (2, &[held(2)][..], &[held(1).id][..])
        );
        changes.acknowledged(2);
        assert_eq!(
            changes.difference(),
            Difference {
                seq: 2,
                ..Difference::default()
            }
        );
    }

    #[test]
    fn the_latest_change_of_a_chunk_wins() {
        let changes = Changes::new();
        changes.added(held(1));
        changes.deleted(&[held(1).id]);
        changes.removed(held(2).id);
        changes.added(held(2));
        let difference = changes.difference();
        assert_eq!(
            (difference.added, difference.removed, difference.deleted),
            (vec![held(2)], vec![], vec![held(1).id])
        );
    }

    #[test]
    fn a_copy_that_was_set_aside_is_not_only_missing() {
        let changes = Changes::new();
        let copy = BadCopy {
            id: held(1).id,
            disk: Uuid([1; 16]),
            path: "/d".into(),
            reason: "bad".into(),
        };
        changes.set_aside(copy.clone());
        changes.removed(copy.id);
        // The report is not lost either if a good copy is stored before the next heartbeat.
        let copy = Arc::new(copy);
        for (added, told) in [(false, vec![]), (true, vec![held(1)])] {
            if added {
                changes.set_aside((*copy).clone());
                changes.added(held(1));
            }
            let difference = changes.difference();
            assert_eq!(
                (difference.set_aside, difference.removed),
                (vec![copy.clone()], vec![])
            );
            assert_eq!(difference.added, told);
            changes.acknowledged(difference.seq);
        }
    }

    #[test]
    fn memory_is_bounded_by_a_full_inventory() {
        let changes = Changes::new();
        for n in 0..=OPEN_MAX as u64 {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&n.to_be_bytes());
            changes.removed(ChunkId(id));
        }
        assert!(changes.take_overflow() && !changes.take_overflow());
        assert_eq!(changes.difference().removed.len(), 0);
    }

    #[test]
    fn what_changes_is_kept_for_a_page_only_while_there_is_one() {
        let changes = Changes::new();
        changes.watch();
        changes.added(held(1));
        changes.unwatch();
        changes.added(held(2));
        assert!(changes.state().watched.is_none());
        // The record stays bounded while a page is being read, even if metadata acknowledges every difference.
        changes.watch();
        for n in 0..=OPEN_MAX as u64 {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&n.to_be_bytes());
            changes.removed(ChunkId(id));
            changes.acknowledged(changes.difference().seq);
        }
        assert!(changes.take_overflow() && changes.state().watched.is_none());
    }

    #[test]
    fn losses_that_are_out_of_date_do_not_follow_the_notice_of_a_returned_disk() {
        let changes = Changes::new();
        changes.removed(held(1).id);
        let sent = changes.difference();
        changes.removed(held(2).id);
        changes.added(held(3));
        changes.drop_unsent_losses();
        let notice = DiskNotice {
            id: Uuid([1; 16]),
            path: "/d".into(),
            what: DiskEvent::Returned,
        };
        changes.notice(notice.clone());
        assert_eq!(changes.difference(), sent, "the notice comes after it");
        changes.acknowledged(sent.seq);
        let next = changes.difference();
        assert_eq!(
            (next.removed, next.added, next.notices),
            (vec![], vec![held(3)], vec![notice])
        );
        assert_eq!(
            changes.latest_lost().len(),
            2,
            "the node looks for them again"
        );
    }

    #[test]
    fn many_changes_go_in_parts() {
        let changes = Changes::new();
        for n in 0..=DIFFERENCE_MAX as u64 {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&n.to_be_bytes());
            changes.removed(ChunkId(id));
        }
        let first = changes.difference();
        assert_eq!(first.removed.len(), DIFFERENCE_MAX);
        changes.acknowledged(first.seq);
        assert_eq!(changes.difference().removed.len(), 1);
    }

    #[test]
    fn a_page_agrees_with_what_changed_while_it_was_read() {
        let changes = Changes::new();
        changes.watch();
        for n in [1, 5, 7] {
            changes.added(held(n));
        }
        changes.removed(held(4).id);
        changes.acknowledged(changes.difference().seq);
        let mut page = Page {
            chunks: vec![held(2), held(4), held(5), held(6)],
            damaged: vec![],
            last: false,
        };
        changes.adjust(&mut page, Some(held(1).id));
        assert_eq!(page.chunks, [held(2), held(5), held(6)]);
        page.last = true;
        changes.adjust(&mut page, None);
        assert_eq!(page.chunks, [held(1), held(2), held(5), held(6), held(7)]);
    }
}
