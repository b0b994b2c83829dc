//! The file locks that a client holds or is releasing, and their checkpoint.

use std::{collections::HashMap, sync::Arc};

use dfs_common::{
    InodeId, SessionId,
    lock::{Lock, LockTable},
};
use dfs_proto::{convert, v1};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

use super::resume::{SavedLocks, SessionCheckpoint};

/// The client's view of its own locks.
///
/// Requests for one owner and inode are serialized by a gate mutex. Otherwise a background release
/// could remove a lock that the owner has since reacquired.
///
/// Lock order: `held`, then `releasing`.
#[derive(Debug, Default)]
pub(crate) struct HeldLocks {
    held: Mutex<LockTable>,
    /// Locks whose release the leader has not yet acknowledged. If this process dies, the next one
    /// releases them. Stored as shared locks, so that they never conflict.
    releasing: Mutex<LockTable>,
    gates: Mutex<HashMap<(InodeId, u64), Arc<Gate>>>,
}

type Gate = tokio::sync::Mutex<()>;

impl HeldLocks {
    /// Starts with the locks of the previous process.
    pub(crate) fn from_saved(saved: SavedLocks) -> Self {
        let build_table = |saved: Vec<(InodeId, Lock)>| {
            let mut locks = LockTable::default();
            for (ino, lock) in saved {
                // These locks were held together, so they cannot conflict.
                let _ = locks.try_lock(ino, lock);
            }
            Mutex::new(locks)
        };
        Self {
            held: build_table(saved.held),
            releasing: build_table(saved.releasing),
            ..Self::default()
        }
    }

    /// Applies `change` to the held and the releasing locks of `ino`, and checkpoints the result.
    pub(super) fn change(
        &self,
        checkpoint: &SessionCheckpoint,
        ino: InodeId,
        change: impl FnOnce(&mut LockTable, &mut LockTable),
    ) {
        let mut held = self.held();
        let mut releasing = self.releasing();
        change(&mut held, &mut releasing);
        checkpoint.set_locks(ino, &held, &releasing);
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

    /// Returns all locks of `session` in wire format, for reporting to a new leader.
    pub(crate) fn session_locks_to_wire(&self, session: SessionId) -> Vec<v1::FileLock> {
        let held = self.held();
        held.iter()
            .filter(|(_, l)| l.owner.session == session)
            .map(|(ino, l)| convert::lock_to_wire(ino, l))
            .collect()
    }

    /// Forgets all locks of the expired `session` and returns their number.
    pub(crate) fn lost(&self, session: SessionId) -> usize {
        let mut held = self.held();
        let before = held.len();
        held.retain(|other| other != session);
        self.releasing().retain(|other| other != session);
        before - held.len()
    }
}
