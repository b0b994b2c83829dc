//! The change feed: recent namespace changes in apply order, which clients use to invalidate their
//! caches.
//!
//! Every node records changes as it applies entries. Changes are numbered within an epoch, a random
//! number that is regenerated at process start, when a Raft snapshot is installed, and when the
//! policy of a subvolume changes. A client that presents another epoch, or a position that has been
//! evicted, must invalidate its whole cache.

use std::collections::VecDeque;

use dfs_common::SessionId;
use dfs_fsm::Invalidation;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// Maximum number of retained changes. Each takes about 50 bytes plus its name.
const CAPACITY: usize = 65_536;

/// A client's position in the change feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct FeedPosition {
    /// Random epoch of the feed; 0 for a client that has no position yet.
    pub(crate) epoch: u64,
    /// Number of changes in the epoch before this position.
    pub(crate) number: u64,
}

/// The changes after a position.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ChangeBatch {
    /// The position for the next request.
    pub(crate) position: FeedPosition,
    /// Some changes are no longer retained, so the client must invalidate its whole cache.
    pub(crate) is_reset: bool,
    /// The changes, excluding those made by the requesting session.
    pub(crate) changes: Vec<Invalidation>,
    /// Whether the batch reaches the end of the feed.
    pub(crate) is_complete: bool,
}

#[derive(Default)]
struct Ring {
    epoch: u64,
    /// Sequence number of the oldest retained change.
    first_seq: u64,
    changes: VecDeque<(Option<SessionId>, Invalidation)>,
    /// Sequence number from which all changes have the same origin as the newest one.
    last_run_seq: u64,
}

impl Ring {
    fn end(&self) -> u64 {
        self.first_seq + self.changes.len() as u64
    }
}

/// The change feed of this node.
pub(crate) struct ChangeFeed {
    ring: Mutex<Ring>,
    newest: watch::Sender<u64>,
}

impl ChangeFeed {
    pub(crate) fn new() -> Self {
        let ring = Ring {
            epoch: random_epoch(),
            ..Ring::default()
        };
        Self {
            ring: Mutex::new(ring),
            newest: watch::Sender::new(0),
        }
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock()
    }

    /// Appends changes. This is atomic with the publication of the state that contains them.
    pub(crate) fn append(
        &self,
        changes: impl IntoIterator<Item = (Option<SessionId>, Invalidation)>,
    ) {
        let mut ring = self.ring();
        let old_end = ring.end();
        for (origin, change) in changes {
            if ring.changes.back().is_none_or(|(last, _)| *last != origin) {
                ring.last_run_seq = ring.end();
            }
            ring.changes.push_back((origin, change));
        }
        let excess = ring.changes.len().saturating_sub(CAPACITY);
        ring.changes.drain(..excess);
        ring.first_seq += excess as u64;
        let end = ring.end();
        drop(ring);
        if end != old_end {
            self.newest.send_replace(end);
        }
    }

    /// Starts a new epoch, which invalidates the caches of all clients.
    pub(crate) fn reset(&self) {
        *self.ring() = Ring {
            epoch: random_epoch(),
            ..Ring::default()
        };
        self.newest.send_replace(0);
    }

    /// Returns up to `limit` changes after `position` that were not made by `session`.
    pub(crate) fn since(
        &self,
        position: FeedPosition,
        session: SessionId,
        limit: usize,
    ) -> ChangeBatch {
        let ring = self.ring();
        let end = FeedPosition {
            epoch: ring.epoch,
            number: ring.end(),
        };
        if position.epoch != ring.epoch || !(ring.first_seq..=end.number).contains(&position.number)
        {
            return ChangeBatch {
                position: end,
                is_reset: true,
                changes: Vec::new(),
                is_complete: true,
            };
        }
        let skip =
            usize::try_from(position.number - ring.first_seq).expect("offset is within the ring");
        let mut batch = ChangeBatch {
            position: end,
            is_complete: true,
            ..ChangeBatch::default()
        };
        for (at, (origin, change)) in ring.changes.iter().enumerate().skip(skip) {
            if *origin == Some(session) {
                continue;
            }
            if batch.changes.len() == limit {
                batch.position.number = ring.first_seq + at as u64;
                batch.is_complete = false;
                break;
            }
            batch.changes.push(change.clone());
        }
        batch
    }

    /// Returns the position after the newest change that was not made by `session`.
    pub(crate) fn end_for(&self, session: SessionId) -> FeedPosition {
        let ring = self.ring();
        let number = match ring.changes.back() {
            Some((origin, _)) if *origin == Some(session) => ring.last_run_seq,
            _ => ring.end(),
        };
        FeedPosition {
            epoch: ring.epoch,
            number,
        }
    }

    /// Subscribes to the sequence number of the newest change.
    pub(crate) fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Number of clients currently waiting for changes.
    pub(crate) fn watcher_count(&self) -> usize {
        self.newest.receiver_count()
    }
}

fn random_epoch() -> u64 {
    rand::random::<u64>().max(1)
}

#[cfg(test)]
mod tests {
    use dfs_common::InodeId;

    use super::*;

    const ME: SessionId = SessionId(7);

    fn change(session: u64, ino: u64) -> (Option<SessionId>, Invalidation) {
        (Some(SessionId(session)), Invalidation::Inode(InodeId(ino)))
    }

    fn inodes(batch: &ChangeBatch) -> Vec<u64> {
        let ino = |change: &Invalidation| match change {
            Invalidation::Inode(ino) => ino.0,
            Invalidation::Entry { .. } => 0,
        };
        batch.changes.iter().map(ino).collect()
    }

    #[test]
    fn changes_of_other_sessions_are_delivered_once_in_order() {
        let changes = ChangeFeed::new();
        let start = changes.since(FeedPosition::default(), ME, 10);
        assert!(
            start.is_reset && start.is_complete,
            "a client without a position must invalidate its cache"
        );
        changes.append([change(1, 10), change(7, 11), change(2, 12), change(2, 13)]);
        let first = changes.since(start.position, ME, 2);
        assert_eq!((inodes(&first), first.is_complete), (vec![10, 12], false));
        let second = changes.since(first.position, ME, 2);
        assert_eq!((inodes(&second), second.is_complete), (vec![13], true));
        let third = changes.since(second.position, ME, 2);
        assert_eq!(
            (inodes(&third), third.position, third.is_reset),
            (vec![], second.position, false)
        );
    }

    #[test]
    fn watchers_are_counted_while_they_wait() {
        let changes = ChangeFeed::new();
        let first = changes.newest();
        let _second = changes.newest();
        assert_eq!(changes.watcher_count(), 2);
        drop(first);
        assert_eq!(changes.watcher_count(), 1);
    }

    #[test]
    fn evicted_position_causes_reset() {
        let changes = ChangeFeed::new();
        let start = changes.since(FeedPosition::default(), ME, 10).position;
        changes.append((0..CAPACITY as u64).map(|ino| change(1, ino)));
        assert_eq!(changes.since(start, ME, usize::MAX).changes.len(), CAPACITY);
        changes.append([change(1, 1)]);
        assert!(changes.since(start, ME, 10).is_reset);
        let now = changes.since(start, ME, 10).position;
        assert!(!changes.since(now, ME, 10).is_reset);
        changes.reset();
        assert!(
            changes.since(now, ME, 10).is_reset,
            "installing a snapshot must reset the feed"
        );
    }

    #[test]
    fn end_for_a_session_skips_only_its_own_trailing_changes() {
        let changes = ChangeFeed::new();
        changes.append([change(ME.0, 1), change(1, 2), change(ME.0, 3)]);
        changes.append([change(ME.0, 4)]);
        assert_eq!(changes.end_for(ME).number, 2);
        assert_eq!(changes.end_for(SessionId(1)).number, 4);
    }

    #[test]
    fn future_position_causes_reset() {
        let changes = ChangeFeed::new();
        let now = changes.since(FeedPosition::default(), ME, 10).position;
        assert!(
            changes
                .since(
                    FeedPosition {
                        number: now.number + 1,
                        ..now
                    },
                    ME,
                    10
                )
                .is_reset
        );
    }
}
