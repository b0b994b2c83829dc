//! File locks. The metadata leader grants them to the client's session, and the client reports them
//! again after a leader change.

use std::{collections::HashMap, sync::Arc, time::Duration};

use dfs_common::{
    Attr, ErrorCode, InodeId, SessionId,
    lock::{Lock, LockClass, LockMode, LockOwner, LockTable},
};
use dfs_proto::{
    convert::{self, LockAction},
    v1,
};
use dfs_rpc::leader::metadata_service;
use dfs_sys::failpoint::{self, Failpoint};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

use crate::{
    Error, WatchCursor,
    meta_client::MetaClient,
    session_resume::{SavedLocks, SessionCheckpoint},
};

/// Pause between attempts to release a lock.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Placeholder for locks whose session is irrelevant.
const NO_SESSION: SessionId = SessionId(0);

/// A byte range to lock, test or unlock, and its owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockRequest {
    /// Whether this is a flock(2) or an fcntl(2) lock. The two classes never conflict.
    pub class: LockClass,
    /// The open file or process that owns the lock: any number that is unique in this client.
    pub owner: u64,
    /// Shared or exclusive.
    pub kind: LockMode,
    /// Offset of the first byte.
    pub start: u64,
    /// Offset of the last byte (inclusive).
    pub end: u64,
    /// Process id of the owner, for diagnostics.
    pub pid: u32,
}

impl LockRequest {
    /// Returns one of the owner's locks that overlaps the range.
    fn find_in(self, ino: InodeId, locks: &LockTable) -> Option<Lock> {
        self.all_in(ino, locks).next()
    }

    fn all_in(self, ino: InodeId, locks: &LockTable) -> impl Iterator<Item = Lock> {
        let owner_key = (ino, self.class, self.owner);
        let owner_locks = locks
            .iter()
            .filter(move |(ino, lock)| (*ino, lock.class, lock.owner.number) == owner_key);
        owner_locks
            .map(|(_, lock)| *lock)
            .filter(move |lock| lock.start <= self.end && self.start <= lock.end)
    }

    fn held_by(self, session: SessionId) -> Lock {
        let Self {
            class,
            owner,
            kind,
            start,
            end,
            pid,
        } = self;
        Lock {
            class,
            owner: LockOwner {
                session,
                number: owner,
            },
            kind,
            start,
            end,
            pid,
        }
    }
}

/// The result of an attempt to acquire a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockOutcome {
    /// The caller holds the lock.
    Granted(Box<LockGrant>),
    /// Another owner holds this conflicting lock.
    Conflict(Lock),
}

impl LockOutcome {
    /// Returns the conflicting lock, if any.
    #[must_use]
    pub fn conflict(&self) -> Option<Lock> {
        match self {
            Self::Granted(_) => None,
            Self::Conflict(lock) => Some(*lock),
        }
    }
}

/// The state of the cluster when a lock was granted, against which the holder validates its caches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockGrant {
    /// The locked file; `None` if it was never committed.
    pub attr: Option<Attr>,
    /// A position in the change feed that is past all changes of other clients.
    pub changes_end: WatchCursor,
}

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
    fn change(
        &self,
        checkpoint: &SessionCheckpoint,
        ino: InodeId,
        change: impl FnOnce(&mut LockTable, &mut LockTable),
    ) {
        let mut held = self.lock();
        let mut releasing = self.releasing();
        change(&mut held, &mut releasing);
        checkpoint.set_locks(ino, &held, &releasing);
    }

    fn lock(&self) -> MutexGuard<'_, LockTable> {
        self.held.lock()
    }

    fn releasing(&self) -> MutexGuard<'_, LockTable> {
        self.releasing.lock()
    }

    async fn acquire_gate(&self, ino: InodeId, owner: u64) -> OwnedMutexGuard<()> {
        let gate = {
            let mut gates = self.gates.lock();
            // Drop unused gates.
            gates.retain(|_, gate| Arc::strong_count(gate) > 1);
            Arc::clone(gates.entry((ino, owner)).or_default())
        };
        gate.lock_owned().await
    }

    /// Returns the session in which the owner of `request` holds a lock in its range, if any.
    fn session_of(&self, ino: InodeId, request: LockRequest) -> Option<SessionId> {
        request
            .find_in(ino, &self.lock())
            .map(|lock| lock.owner.session)
    }

    /// Returns all locks of `session` in wire format, for reporting to a new leader.
    pub(crate) fn session_locks_to_wire(&self, session: SessionId) -> Vec<v1::FileLock> {
        let held = self.lock();
        held.iter()
            .filter(|(_, l)| l.owner.session == session)
            .map(|(ino, l)| convert::lock_to_wire(ino, l))
            .collect()
    }

    /// Forgets all locks of the expired `session` and returns their number.
    pub(crate) fn lost(&self, session: SessionId) -> usize {
        let mut held = self.lock();
        let before = held.len();
        held.retain(|other| other != session);
        self.releasing().retain(|other| other != session);
        before - held.len()
    }
}

/// File locks of one client, obtained from [`crate::Client::locks`].
#[derive(Clone)]
pub struct LockClient {
    meta: Arc<MetaClient>,
}

impl LockClient {
    pub(crate) fn new(meta: Arc<MetaClient>) -> Self {
        Self { meta }
    }

    fn change_locks(&self, ino: InodeId, change: impl FnOnce(&mut LockTable, &mut LockTable)) {
        self.meta
            .sessions
            .locks
            .change(&self.meta.checkpoint, ino, change);
    }

    async fn send_lock_request(
        &self,
        ino: InodeId,
        lock: Lock,
        action: LockAction,
    ) -> Result<LockOutcome, Error> {
        let request = v1::LockRequest {
            session_id: lock.owner.session.0,
            lock: Some(convert::lock_to_wire(ino, &lock)),
            action: convert::lock_action_to_wire(action).into(),
        };
        let response = self
            .meta
            .call(&format!("lock inode {ino}"), request, |c, q| async move {
                metadata_service(c).lock(q).await
            })
            .await?;
        if let Some(wire) = response.conflict {
            let (_, conflict) = convert::lock(NO_SESSION, &wire)?;
            return Ok(LockOutcome::Conflict(conflict));
        }
        Ok(LockOutcome::Granted(Box::new(LockGrant {
            attr: response.attr.map(Attr::try_from).transpose()?,
            changes_end: WatchCursor {
                epoch: response.changes_epoch,
                seq: response.changes_seq,
            },
        })))
    }

    /// Tries to acquire a lock. With `wait`, the leader waits up to 500 ms for a conflict to clear;
    /// call this method in a loop to block longer.
    ///
    /// # Errors
    /// The deadline expired. The leader may have granted the lock anyway, so it is released in the
    /// background.
    pub async fn try_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
    ) -> Result<LockOutcome, Error> {
        let session = self.meta.session().await?;
        let lock = request.held_by(session.id);
        let action = if wait {
            LockAction::Wait
        } else {
            LockAction::TryLock
        };
        let _gate = self
            .meta
            .sessions
            .locks
            .acquire_gate(ino, request.owner)
            .await;
        let outcome = self.send_lock_request(ino, lock, action).await;
        match &outcome {
            Ok(LockOutcome::Granted(_)) => {
                failpoint::hit(Failpoint::LockGranted);
                // Cannot fail: a client's own locks never conflict.
                self.change_locks(ino, |held, releasing| {
                    let _ = held.try_lock(ino, lock);
                    releasing.unlock(ino, lock.class, lock.owner, lock.start, lock.end);
                });
            }
            // flock(2) releases the existing lock on conversion, even if the new lock is not
            // granted.
            Ok(LockOutcome::Conflict(_)) if request.class == LockClass::Flock => {
                self.change_locks(ino, |held, _| {
                    _ = held.unlock(ino, lock.class, lock.owner, 0, u64::MAX)
                });
            }
            Ok(LockOutcome::Conflict(_)) => {}
            Err(error) if error.code() == ErrorCode::SessionExpired => {
                self.meta.mark_session_lost(&session)
            }
            Err(_) => {
                self.change_locks(ino, |held, releasing| {
                    mark_releasing(ino, lock, held, releasing)
                });
                self.spawn_unlock(ino, request, session.id);
            }
        }
        outcome
    }

    /// Returns a lock that conflicts with `request`, if any.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn test_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<Option<Lock>, Error> {
        let session = self.meta.session().await?;
        let outcome = self.send_lock_request(ino, request.held_by(session.id), LockAction::Test);
        Ok(outcome.await?.conflict())
    }

    /// Releases the owner's locks in the range of `request`. Never fails: if the leader is
    /// unreachable, the release is retried in the background.
    pub async fn unlock(&self, ino: InodeId, request: LockRequest) {
        let Some((session, _gate)) = self.begin_release(ino, request).await else {
            return;
        };
        if let Err(error) = self.send_unlock(ino, request.held_by(session)).await {
            tracing::debug!(%error, %ino, "unlock failed; retrying in the background");
            self.spawn_unlock(ino, request, session);
        }
    }

    /// Returns whether the owner of `request` holds an exclusive lock of the same class in its
    /// range, according to local state. Does not block.
    #[must_use]
    pub fn has_exclusive_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        request
            .all_in(ino, &self.meta.sessions.locks.lock())
            .any(|lock| lock.kind == LockMode::Exclusive)
    }

    /// Sends an unlock request to the leader. The caller must hold the owner's gate.
    async fn send_unlock(&self, ino: InodeId, lock: Lock) -> Result<(), Error> {
        self.send_lock_request(ino, lock, LockAction::Unlock)
            .await?;
        self.change_locks(ino, |_, releasing| {
            releasing.unlock(ino, lock.class, lock.owner, lock.start, lock.end);
        });
        Ok(())
    }

    /// Retries, in the background, the unlocks that the previous process left unacknowledged.
    pub fn resume_unlocks(&self) {
        // Renew now, because the last renewal may be old. A renewal reports the pins, so it had to
        // wait until they were restored.
        self.meta.sessions.renew_now.notify_one();
        let releasing: Vec<_> = self
            .meta
            .sessions
            .locks
            .releasing()
            .iter()
            .map(|(ino, l)| (ino, *l))
            .collect();
        for (
            ino,
            Lock {
                class,
                owner,
                kind,
                start,
                end,
                pid,
            },
        ) in releasing
        {
            let request = LockRequest {
                class,
                owner: owner.number,
                kind,
                start,
                end,
                pid,
            };
            self.spawn_unlock(ino, request, owner.session);
        }
    }

    /// Removes the range of `request` from the held locks. Returns the session in which to send the
    /// unlock, and the owner's gate, which must be held until then.
    ///
    /// The session may be that of the previous process and not yet resumed.
    async fn begin_release(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Option<(SessionId, OwnedMutexGuard<()>)> {
        let locks = &self.meta.sessions.locks;
        let gate = locks.acquire_gate(ino, request.owner).await;
        // A lock that may have been granted without a response is already being released in the
        // background.
        let session = locks.session_of(ino, request)?;
        let lock = request.held_by(session);
        self.change_locks(ino, |held, releasing| {
            held.unlock(ino, lock.class, lock.owner, lock.start, lock.end);
            mark_releasing(ino, lock, held, releasing);
        });
        Some((session, gate))
    }

    /// Retries the unlock of all releasing locks in the range of `request` until the leader
    /// acknowledges it, the owner reacquires them, or the session ends.
    fn spawn_unlock(&self, ino: InodeId, request: LockRequest, session: SessionId) {
        let this = self.clone();
        let stop = self.meta.stop.clone();
        self.meta.tasks.spawn(async move {
            let sessions = &this.meta.sessions;
            while sessions
                .live_session()
                .is_none_or(|live| live.id == session)
            {
                let gate = sessions.locks.acquire_gate(ino, request.owner).await;
                let Some(lock) = request.find_in(ino, &sessions.locks.releasing()) else {
                    return;
                };
                if this.send_unlock(ino, lock).await.is_ok() {
                    continue;
                }
                drop(gate);
                tokio::select! {
                    () = tokio::time::sleep(RETRY_DELAY) => {}
                    () = stop.cancelled() => return,
                }
            }
        });
    }
}

/// Adds `lock` to the releasing locks, except for ranges that its owner still holds.
fn mark_releasing(ino: InodeId, lock: Lock, held: &LockTable, releasing: &mut LockTable) {
    // Shared locks do not conflict.
    let _ = releasing.try_lock(
        ino,
        Lock {
            kind: LockMode::Shared,
            ..lock
        },
    );
    let owner_locks = held
        .iter()
        .filter(|(file, held)| (*file, held.class, held.owner) == (ino, lock.class, lock.owner));
    for (_, held_lock) in owner_locks {
        releasing.unlock(
            ino,
            held_lock.class,
            held_lock.owner,
            held_lock.start,
            held_lock.end,
        );
    }
}
