//! The latest changes of what clients cache, in the order in which they were applied.
//!
//! Every node records them while it applies entries, so that clients can continue with a new leader. They are numbered
//! within an epoch, which is a random number. A new epoch begins when the process starts, and when entries are skipped
//! because a snapshot is installed. A client that asks with another epoch, or for changes that are no longer kept, is
//! told to drop everything that it has cached.

use std::collections::VecDeque;

use dfs_common::SessionId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::fsm::Change;

/// Most changes that are kept. Each takes about 50 bytes plus its name.
const KEPT_MAX: usize = 65_536;

/// The position up to which a client knows the changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Position {
    /// Random number; 0 for a client that knows nothing yet.
    pub epoch: u64,
    /// Number of changes in the epoch before this position.
    pub number: u64,
}

/// The changes after a position.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct News {
    /// Where to continue.
    pub position: Position,
    /// Some changes are no longer known, so everything that is cached may be outdated.
    pub is_reset: bool,
    /// The changes, except those made by the asking session.
    pub changes: Vec<Change>,
    /// Whether there are no more changes.
    pub is_complete: bool,
}

#[derive(Default)]
struct Ring {
    epoch: u64,
    /// Number of the first change that is kept.
    first: u64,
    kept: VecDeque<(Option<SessionId>, Change)>,
}

impl Ring {
    fn end(&self) -> u64 {
        self.first + self.kept.len() as u64
    }
}

/// The changes of this node.
pub(crate) struct Changes {
    ring: Mutex<Ring>,
    newest: watch::Sender<u64>,
}

impl Changes {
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

    /// Adds changes. Called under the lock of the state, so that whoever reads the state also finds its changes here.
    pub(crate) fn append(&self, changes: impl IntoIterator<Item = (Option<SessionId>, Change)>) {
        let mut ring = self.ring();
        let before = ring.end();
        ring.kept.extend(changes);
        let excess = ring.kept.len().saturating_sub(KEPT_MAX);
        ring.kept.drain(..excess);
        ring.first += excess as u64;
        let end = ring.end();
        drop(ring);
        if end != before {
            self.newest.send_replace(end);
        }
    }

    /// Starts a new epoch, because entries were skipped.
    pub(crate) fn restart(&self) {
        *self.ring() = Ring {
            epoch: random_epoch(),
            ..Ring::default()
        };
        self.newest.send_replace(0);
    }

    /// Returns up to `limit` changes after `position` that were not made by `session`.
    pub(crate) fn since(&self, position: Position, session: SessionId, limit: usize) -> News {
        let ring = self.ring();
        let end = Position {
            epoch: ring.epoch,
            number: ring.end(),
        };
        if position.epoch != ring.epoch || !(ring.first..=end.number).contains(&position.number) {
            return News {
                position: end,
                is_reset: true,
                changes: Vec::new(),
                is_complete: true,
            };
        }
        let skip = usize::try_from(position.number - ring.first).expect("no more than are kept");
        let mut news = News {
            position: end,
            is_complete: true,
            ..News::default()
        };
        for (at, (origin, change)) in ring.kept.iter().enumerate().skip(skip) {
            if *origin == Some(session) {
                continue;
            }
            if news.changes.len() == limit {
                news.position.number = ring.first + at as u64;
                news.is_complete = false;
                break;
            }
            news.changes.push(change.clone());
        }
        news
    }

    /// Notifies of every change.
    pub(crate) fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Number of clients that are waiting for changes now.
    pub(crate) fn watchers(&self) -> usize {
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

    fn change(session: u64, ino: u64) -> (Option<SessionId>, Change) {
        (Some(SessionId(session)), Change::Inode(InodeId(ino)))
    }

    fn inodes(news: &News) -> Vec<u64> {
        let ino = |change: &Change| match change {
            Change::Inode(ino) => ino.0,
            Change::Entry { .. } => 0,
        };
        news.changes.iter().map(ino).collect()
    }

    #[test]
    fn each_change_by_others_is_told_once_in_order() {
        let changes = Changes::new();
        let start = changes.since(Position::default(), ME, 10);
        assert!(
            start.is_reset && start.is_complete,
            "who knows nothing may keep nothing from before"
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
        let changes = Changes::new();
        let first = changes.newest();
        let _second = changes.newest();
        assert_eq!(changes.watchers(), 2);
        drop(first);
        assert_eq!(changes.watchers(), 1);
    }

    #[test]
    fn who_is_too_far_behind_is_told_so() {
        let changes = Changes::new();
        let start = changes.since(Position::default(), ME, 10).position;
        changes.append((0..KEPT_MAX as u64).map(|ino| change(1, ino)));
        assert_eq!(changes.since(start, ME, usize::MAX).changes.len(), KEPT_MAX);
        changes.append([change(1, 1)]);
        assert!(changes.since(start, ME, 10).is_reset);
        let now = changes.since(start, ME, 10).position;
        assert!(!changes.since(now, ME, 10).is_reset);
        changes.restart();
        assert!(
            changes.since(now, ME, 10).is_reset,
            "what a snapshot brought is not known one by one"
        );
    }

    #[test]
    fn a_position_from_the_future_is_not_believed() {
        let changes = Changes::new();
        let now = changes.since(Position::default(), ME, 10).position;
        assert!(
            changes
                .since(
                    Position {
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
