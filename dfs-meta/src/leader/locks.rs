//! File locks, as the leader knows them.
//!
//! They are soft state, like the pins of sessions: after a change of leader, each client sends its locks with its next
//! renewal. Until every live session has done so or has ended, no lock is granted, because another client may already
//! have it. Locks that are released in the meantime are remembered, because the set that their session sends may be
//! older.

use dfs_common::{
    InodeId, SessionId,
    lock::{LockClass, Lock, LockTable},
};
use tokio::sync::{Notify, futures::Notified};

/// Most locks of all sessions together. A lock takes about 100 bytes.
const LOCKS_MAX: usize = 1 << 20;

/// Many more than files whose locks are waited for at the same time.
const SIGNALS: usize = 256;

/// Wakes those who wait for a lock when locks of their file are released. Files with the same signal wake each other's
/// waiters too, who then look again and go on waiting.
#[derive(Debug)]
pub(super) struct Releases([Notify; SIGNALS]);

impl Default for Releases {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Notify::new()))
    }
}

impl Releases {
    fn signal(&self, ino: InodeId) -> &Notify {
        &self.0[(ino.0 % SIGNALS as u64) as usize]
    }

    /// Ends when locks of this file are released.
    pub(super) fn next(&self, ino: InodeId) -> Notified<'_> {
        self.signal(ino).notified()
    }

    /// Locks of one file were released.
    pub(super) fn of(&self, ino: InodeId) {
        self.signal(ino).notify_waiters();
    }

    /// Locks of any files were released.
    pub(super) fn of_any(&self) {
        self.0.iter().for_each(Notify::notify_waiters);
    }
}

/// The locks of all sessions.
#[derive(Debug, Default)]
pub(super) struct SessionLocks {
    held: LockTable,
    /// Locks released by sessions that have not sent their set yet.
    given_up: Vec<(InodeId, Lock)>,
    /// Whether all sessions from the time of earlier leaders have sent their sets or have ended. This stays true,
    /// because new sessions have no locks.
    pub(super) is_complete: bool,
}

impl SessionLocks {
    /// Whether there is no room for another lock.
    pub(super) fn is_full(&self) -> bool {
        self.held.len() >= LOCKS_MAX
    }

    /// A session sends its locks for the first time under this leader. Returns those that other sessions have taken:
    /// the client was cut off for so long that the previous leader had ended its session.
    pub(super) fn claim(
        &mut self,
        session: SessionId,
        locks: Vec<(InodeId, Lock)>,
    ) -> Vec<(InodeId, Lock)> {
        let refused = locks
            .into_iter()
            .filter(|(ino, lock)| self.held.try_lock(*ino, *lock).is_err())
            .collect();
        let (own, others) = std::mem::take(&mut self.given_up)
            .into_iter()
            .partition(|(_, l)| l.owner.session == session);
        self.given_up = others;
        for (ino, lock) in own {
            self.held
                .unlock(ino, lock.class, lock.owner, lock.start, lock.end);
        }
        refused
    }

    /// Takes a lock.
    ///
    /// # Errors
    /// A conflicting lock.
    pub(super) fn take(&mut self, ino: InodeId, wish: Lock) -> Result<(), Lock> {
        self.held.try_lock(ino, wish)
    }

    /// Releases the lock on the whole file that the owner of `wish` has, if `wish` is such a lock: flock(2) does this
    /// before it takes another.
    pub(super) fn trade_in(&mut self, ino: InodeId, wish: &Lock) -> bool {
        wish.class == LockClass::Flock && self.held.unlock(ino, wish.class, wish.owner, 0, u64::MAX)
    }

    /// Returns a lock that conflicts with `wish`, if there is one.
    pub(super) fn conflict(&self, ino: InodeId, wish: &Lock) -> Option<Lock> {
        self.held.conflict(ino, wish)
    }

    /// Releases what the owner of `lock` holds in its range. `is_heard` tells whether its session has sent its set.
    pub(super) fn give_up(&mut self, ino: InodeId, lock: Lock, is_heard: bool) {
        self.held
            .unlock(ino, lock.class, lock.owner, lock.start, lock.end);
        if !is_heard && self.given_up.len() < LOCKS_MAX {
            self.given_up.push((ino, lock));
        }
    }

    /// Forgets the locks of sessions that are gone. Returns whether there were any.
    pub(super) fn retain(&mut self, keep: impl Fn(SessionId) -> bool) -> bool {
        self.given_up.retain(|(_, lock)| keep(lock.owner.session));
        self.held.retain(keep)
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::lock::{LockMode, LockOwner};

    use super::*;

    const FILE: InodeId = InodeId(7);

    fn lock(session: u64) -> Lock {
        let owner = LockOwner {
            session: SessionId(session),
            number: 9,
        };
        Lock {
            class: LockClass::Flock,
            owner,
            kind: LockMode::Exclusive,
            start: 0,
            end: u64::MAX,
            pid: 1,
        }
    }

    #[test]
    fn only_those_who_wait_for_the_same_file_are_woken() {
        let releases = Releases::default();
        let mut waiting = std::pin::pin!(releases.next(FILE));
        assert!(!waiting.as_mut().enable());
        (1..7)
            .chain(8..99)
            .for_each(|other| releases.of(InodeId(other)));
        assert!(
            !waiting.as_mut().enable(),
            "woken by the locks of other files"
        );
        releases.of(FILE);
        assert!(waiting.as_mut().enable());
        let mut waiting = std::pin::pin!(releases.next(FILE));
        waiting.as_mut().enable();
        releases.of_any();
        assert!(waiting.as_mut().enable(), "a session has ended");
    }

    #[test]
    fn what_a_session_holds_is_claimed_once() {
        let mut locks = SessionLocks::default();
        assert_eq!(locks.claim(SessionId(1), vec![(FILE, lock(1))]), []);
        assert_eq!(
            locks.claim(SessionId(2), vec![(FILE, lock(2))]),
            [(FILE, lock(2))],
            "somebody else has it"
        );
        assert_eq!(locks.conflict(FILE, &lock(2)), Some(lock(1)));
        assert!(locks.retain(|session| session == SessionId(2)));
        assert_eq!(locks.take(FILE, lock(2)), Ok(()));
    }

    #[test]
    fn what_was_given_up_does_not_come_back_with_an_older_set() {
        let mut locks = SessionLocks::default();
        locks.give_up(FILE, lock(1), false);
        locks.give_up(FILE, lock(2), false);
        assert_eq!(
            locks.claim(SessionId(1), vec![(FILE, lock(1)), (InodeId(8), lock(1))]),
            []
        );
        assert_eq!(locks.conflict(FILE, &lock(3)), None);
        assert_eq!(locks.conflict(InodeId(8), &lock(3)), Some(lock(1)));
        assert_eq!(
            locks.given_up.len(),
            1,
            "the other session has not been heard yet"
        );
    }
}
