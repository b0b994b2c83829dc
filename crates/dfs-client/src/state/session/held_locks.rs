//! The file locks that a client holds, is releasing, or has lost with an expired session.
//!
//! Every change is also *checkpointed*: written to a local record file, from which the next process
//! can resume the session after a crash.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use dfs_proto::{convert, v1};
use dfs_types::{
    InodeId, SessionId,
    lock::{Lock, LockTable},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

use super::{
    lost_locks::LostLocks,
    resume::{SavedLocks, SessionCheckpoint},
};

/// Identifies one uninterrupted period in which a metadata node leads. The default is no leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LeaderIncarnation {
    pub(crate) term: u64,
    /// Tells periods within one Raft term apart; 0 for a leader of release 0.3.0.
    pub(crate) number: u64,
}

/// The client's view of its own locks.
///
/// Requests for one owner and inode are serialized by a mutex, called their *gate*. Otherwise a
/// background release could remove a lock that the owner has since reacquired.
///
/// Lock order: `held`, `releasing`, and then `lost` or `reported_to`.
#[derive(Debug, Default)]
pub(crate) struct HeldLocks {
    held: Mutex<LockTable>,
    /// Locks whose release the leader has not yet acknowledged. If this process dies, the next one
    /// releases them. Stored as shared locks, so that they never conflict.
    releasing: Mutex<LockTable>,
    lost: LostLocks,
    /// The leader to which the client last reported all its locks. Changes only while `held` is
    /// locked.
    reported_to: Mutex<LeaderIncarnation>,
    gates: Mutex<HashMap<(InodeId, u64), Arc<Gate>>>,
    /// The lock epoch; see [`LockAttempts`]. Never 0, which marks a client without epochs.
    epoch: AtomicU64,
}

/// The attempts to send one lock or unlock request.
///
/// An attempt that got no response may still reach the leader. An unlock that arrived after the
/// owner's next lock would release that lock. Every attempt therefore carries the client's *lock
/// epoch*, which is raised when an attempt is abandoned: when the next attempt begins, or when this
/// value is dropped without a response. The leader ignores the requests of earlier epochs.
pub(crate) struct LockAttempts<'a> {
    epoch: &'a AtomicU64,
    awaits_response: AtomicBool,
}

impl LockAttempts<'_> {
    /// Begins an attempt, and returns its epoch.
    pub(crate) fn begin(&self) -> u64 {
        if self.awaits_response.swap(true, Ordering::SeqCst) {
            self.epoch.fetch_add(1, Ordering::SeqCst);
        }
        self.epoch.load(Ordering::SeqCst)
    }

    /// Records that the latest attempt has got `response`.
    pub(crate) fn finish(self, response: &v1::LockResponse) {
        // The leader knows a higher epoch than this process only if the previous process could not
        // write its checkpoint. Every request would then be ignored.
        if let Some(epoch) = response.newer_epoch {
            self.epoch.fetch_max(epoch, Ordering::SeqCst);
        }
        self.awaits_response.store(false, Ordering::SeqCst);
    }
}

impl Drop for LockAttempts<'_> {
    fn drop(&mut self) {
        if *self.awaits_response.get_mut() {
            self.epoch.fetch_add(1, Ordering::SeqCst);
        }
    }
}

type Gate = tokio::sync::Mutex<()>;

impl HeldLocks {
    /// Starts with the locks of the previous process, and with a lock epoch above `last_epoch`, so
    /// that the leader ignores requests which that process has left in flight.
    pub(crate) fn from_saved(saved: SavedLocks, last_epoch: u64) -> Self {
        let build_table = |saved: Vec<(InodeId, Lock)>| {
            let mut locks = LockTable::default();
            for (ino, lock) in saved {
                // These locks were held together, so they cannot conflict.
                let _ = locks.try_lock(ino, lock);
            }
            Mutex::new(locks)
        };
        let lost = LostLocks::default();
        lost.record(&saved.lost);
        Self {
            held: build_table(saved.held),
            releasing: build_table(saved.releasing),
            lost,
            epoch: AtomicU64::new(last_epoch + 1),
            ..Self::default()
        }
    }

    /// Applies `change` to the held and the releasing locks of `ino`, and checkpoints the result.
    pub(super) fn change<T>(
        &self,
        checkpoint: &SessionCheckpoint,
        ino: InodeId,
        change: impl FnOnce(&mut LockTable, &mut LockTable) -> T,
    ) -> T {
        let mut held = self.held();
        let mut releasing = self.releasing();
        let output = change(&mut held, &mut releasing);
        checkpoint.set_locks(ino, &held, &releasing, &self.lost.on_file(ino));
        output
    }

    /// Forgets the lost locks on `ino` for which `is_released` holds, and checkpoints the result.
    pub(super) fn release_lost(
        &self,
        checkpoint: &SessionCheckpoint,
        ino: InodeId,
        is_released: impl Fn(&Lock) -> bool,
    ) {
        if self.lost.release(ino, is_released) {
            self.change(checkpoint, ino, |_, _| ());
        }
    }

    pub(crate) fn lost(&self) -> &LostLocks {
        &self.lost
    }

    pub(crate) fn held(&self) -> MutexGuard<'_, LockTable> {
        self.held.lock()
    }

    pub(crate) fn releasing(&self) -> MutexGuard<'_, LockTable> {
        self.releasing.lock()
    }

    pub(crate) async fn acquire_gate(&self, ino: InodeId, owner: u64) -> OwnedMutexGuard<()> {
        let gate = {
            let mut gates = self.gates.lock();
            // Drop unused gates.
            gates.retain(|_, gate| Arc::strong_count(gate) > 1);
            Arc::clone(gates.entry((ino, owner)).or_default())
        };
        gate.lock_owned().await
    }

    pub(crate) fn attempts(&self) -> LockAttempts<'_> {
        LockAttempts {
            epoch: &self.epoch,
            awaits_response: AtomicBool::new(false),
        }
    }

    /// Returns the leader for which [`Self::report`] was last called.
    pub(crate) fn reported_to(&self) -> LeaderIncarnation {
        *self.reported_to.lock()
    }

    /// Returns all locks of `session` in wire format, for reporting to `leader`, and the lock epoch
    /// at that moment.
    pub(crate) fn report(
        &self,
        session: SessionId,
        leader: LeaderIncarnation,
    ) -> (Vec<v1::FileLock>, u64) {
        let held = self.held();
        *self.reported_to.lock() = leader;
        let locks = held
            .iter()
            .filter(|(_, lock)| lock.owner.session == session)
            .map(|(ino, lock)| convert::lock_to_wire(ino, lock))
            .collect();
        // Read while `held` is locked. With a later epoch, the leader would take the list to be
        // newer than an unlock that it does not reflect.
        (locks, self.epoch.load(Ordering::SeqCst))
    }

    /// Records that the locks of the expired `session` are lost, and returns their number. Calls
    /// `mark_session`, which marks the session as lost, while the tables are still locked, so that
    /// no lock of that session can be added in between.
    pub(super) fn lose(
        &self,
        checkpoint: &SessionCheckpoint,
        session: SessionId,
        mark_session: impl FnOnce(),
    ) -> usize {
        let mut held = self.held();
        let mut releasing = self.releasing();
        let locks_in = |table: &LockTable| -> Vec<(InodeId, Lock)> {
            let locks = table.iter().map(|(ino, lock)| (ino, *lock));
            locks
                .filter(|(_, lock)| lock.owner.session == session)
                .collect()
        };
        let lost = locks_in(&held);
        let released = locks_in(&releasing);
        self.lost.record(&lost);
        held.retain(|other| other != session);
        releasing.retain(|other| other != session);
        let files: BTreeSet<_> = lost.iter().chain(&released).map(|(ino, _)| *ino).collect();
        for ino in files {
            checkpoint.set_locks(ino, &held, &releasing, &self.lost.on_file(ino));
        }
        mark_session();
        lost.len()
    }
}
