//! The locks that ended with an expired session, although their owners have not released them.
//!
//! Invariant: a loss is recorded before its session is marked as lost. Whoever obtains a later
//! session, and then consults this record, therefore sees the loss.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use dfs_types::{
    InodeId,
    lock::{Lock, LockClass, LockMode},
};
use parking_lot::Mutex;

use crate::{CallingThread, Error, LockHolder};

/// Maximum number of remembered holders of lost locks. The holders of earlier losses count as
/// unidentified.
const HOLDERS_MAX: usize = 4096;

/// See [`LockClient::mark_closed`](crate::LockClient::mark_closed).
#[derive(Debug)]
pub struct ClosedOwner {
    _key: Arc<(InodeId, u64)>,
}

/// A position in the sequence of a client's lock losses. The default precedes all of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct LockLossCursor(u64);

/// How the losses after a [`LockLossCursor`] affect one file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum LockLoss {
    None,
    /// These holders have lost exclusive locks on other files, which may have protected their
    /// changes of this file too.
    OtherFile(Vec<LockHolder>),
    ThisFile,
}

#[derive(Debug, Default)]
pub(crate) struct LostLocks {
    /// The number of losses. Changed under the lock of `state`, and read without it.
    count: AtomicU64,
    state: Mutex<LostLocksState>,
}

#[derive(Debug, Default)]
struct LostLocksState {
    unreleased: Vec<LostLock>,
    /// The holders of lost exclusive locks, released or not, each with the position after its loss.
    /// Oldest first.
    holders: VecDeque<(LockLossCursor, LockHolder)>,
    /// The files and owners of the [`ClosedOwner`]s.
    closed: Vec<Weak<(InodeId, u64)>>,
}

impl LostLocksState {
    fn holder_of(&self, ino: InodeId, lock: &Lock) -> LockHolder {
        let holder = LockHolder::of(lock.pid);
        let mut closed = self.closed.iter().filter_map(Weak::upgrade);
        if lock.class == LockClass::Flock && !closed.any(|key| *key == (ino, lock.owner.number)) {
            holder.while_open()
        } else {
            holder
        }
    }

    fn add_holder(&mut self, position: LockLossCursor, holder: LockHolder) {
        if self.holders.back() == Some(&(position, holder)) {
            return;
        }
        self.holders.push_back((position, holder));
        if self.holders.len() > HOLDERS_MAX {
            self.holders.pop_front();
            self.holders[0].1 = LockHolder::Unidentified;
        }
    }
}

#[derive(Debug)]
struct LostLock {
    ino: InodeId,
    lock: Lock,
    /// The position after this loss.
    position: LockLossCursor,
}

impl LostLocks {
    /// Records that `locks` were lost together.
    pub(super) fn record(&self, locks: &[(InodeId, Lock)]) {
        if locks.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        let position = LockLossCursor(self.count.fetch_add(1, Ordering::AcqRel) + 1);
        for &(ino, lock) in locks {
            if lock.kind == LockMode::Exclusive {
                let holder = state.holder_of(ino, &lock);
                state.add_holder(position, holder);
            }
            state.unreleased.push(LostLock {
                ino,
                lock,
                position,
            });
        }
    }

    pub(crate) fn mark_closed(&self, ino: InodeId, owner: u64) -> ClosedOwner {
        let key = Arc::new((ino, owner));
        let closed = &mut self.state.lock().closed;
        closed.retain(|key| key.strong_count() > 0);
        closed.push(Arc::downgrade(&key));
        ClosedOwner { _key: key }
    }

    /// Forgets the lost locks on `ino` for which `is_released` holds. Returns whether there were
    /// any.
    pub(super) fn release(&self, ino: InodeId, is_released: impl Fn(&Lock) -> bool) -> bool {
        let unreleased = &mut self.state.lock().unreleased;
        let before = unreleased.len();
        unreleased.retain(|lost| lost.ino != ino || !is_released(&lost.lock));
        unreleased.len() < before
    }

    /// Returns the lost locks on `ino`.
    pub(super) fn on_file(&self, ino: InodeId) -> Vec<Lock> {
        let state = self.state.lock();
        let on_file = state.unreleased.iter().filter(|lost| lost.ino == ino);
        on_file.map(|lost| lost.lock).collect()
    }

    /// Returns the position after all losses so far.
    pub(crate) fn end(&self) -> LockLossCursor {
        LockLossCursor(self.count.load(Ordering::Acquire))
    }

    /// Moves `cursor` to the end, and returns how the losses that it passes affect `ino`.
    pub(crate) fn advance(&self, cursor: &mut LockLossCursor, ino: InodeId) -> LockLoss {
        if *cursor == self.end() {
            return LockLoss::None;
        }
        let state = self.state.lock();
        let start = std::mem::replace(cursor, self.end());
        let mut unreleased = state.unreleased.iter();
        if unreleased.any(|lost| lost.ino == ino && lost.position > start) {
            return LockLoss::ThisFile;
        }
        let losses = state.holders.iter().rev();
        let holders: Vec<_> = losses
            .map_while(|(position, holder)| (*position > start).then_some(*holder))
            .collect();
        if holders.is_empty() {
            LockLoss::None
        } else {
            LockLoss::OtherFile(holders)
        }
    }

    /// Checks that `caller` has not lost a lock that may have protected its next change. `file` is
    /// the open file that it changes, if any. Call this after obtaining the session for the change,
    /// so that the losses of all earlier sessions are recorded.
    ///
    /// # Errors
    /// [`Error::LockLost`] if an exclusive lock is lost and not released, and either belongs to the
    /// caller's process or to an ancestor of it, or is on `file`.
    pub(crate) fn check_caller(
        &self,
        caller: Option<CallingThread>,
        file: Option<InodeId>,
    ) -> Result<(), Error> {
        let Some(caller) = caller.filter(|_| self.end() != LockLossCursor::default()) else {
            return Ok(());
        };
        let state = self.state.lock();
        state
            .unreleased
            .iter()
            .filter(|lost| lost.lock.kind == LockMode::Exclusive)
            .find(|lost| Some(lost.ino) == file || caller.descends_from(lost.lock.pid))
            .map_or(Ok(()), |lost| Err(Error::LockLost { ino: lost.ino }))
    }
}
