//! The locks that ended with an expired session, although their owners have not released them.
//!
//! Invariant: a loss is recorded before its session is marked as lost. Whoever obtains a later
//! session, and then consults this record, therefore sees the loss.

use std::sync::atomic::{AtomicU64, Ordering};

use dfs_types::{
    InodeId,
    lock::{Lock, LockMode},
};
use parking_lot::Mutex;

use crate::{CallingThread, Error};

/// A position in the sequence of a client's lock losses. The default precedes all of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct LockLossCursor(u64);

/// How the losses after a [`LockLossCursor`] affect one file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockLoss {
    None,
    /// An exclusive lock on another file was lost. It may have protected this file too.
    OtherFile,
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
    /// The position after the latest loss of an exclusive lock, released or not.
    last_exclusive: LockLossCursor,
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
                state.last_exclusive = position;
            }
            state.unreleased.push(LostLock {
                ino,
                lock,
                position,
            });
        }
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
            LockLoss::ThisFile
        } else if state.last_exclusive > start {
            LockLoss::OtherFile
        } else {
            LockLoss::None
        }
    }

    /// Checks that `caller` has not lost a lock that may have protected its next change. `file` is
    /// the open file that it changes, if any. Call this after obtaining the session for the change,
    /// so that the losses of all earlier sessions are recorded.
    ///
    /// # Errors
    /// [`Error::LockLost`] if an exclusive lock is lost and not released, and either belongs to the
    /// caller's process or is on `file`. The second case stops a child process of the lock's holder
    /// that has opened the file by itself.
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
            .find(|lost| Some(lost.ino) == file || caller.belongs_to(lost.lock.pid))
            .map_or(Ok(()), |lost| Err(Error::LockLost { ino: lost.ino }))
    }
}
