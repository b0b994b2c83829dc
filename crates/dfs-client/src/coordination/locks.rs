//! File locks. The metadata leader grants them to the client's session, and the client reports them
//! again after a leader change.
//!
//! A lock ends with its session, and the state machine rejects the commits of an expired session.
//! Fencing therefore only has to keep the former holder from continuing in the client's next
//! session. Operations on the locked file fail, and so do all changes by the holder's process and
//! its descendants (see [`crate::CallingThread`]).
//!
//! The requests of one lock owner on one inode are serialized by a mutex, called the owner's
//! *gate*. A *releasing* lock has been unlocked locally, but the leader has not acknowledged that
//! yet.

use std::{sync::Arc, time::Duration};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::{self, LockAction},
    v1,
};
use dfs_types::{
    Attr, ErrorCode, InodeId, SessionId,
    lock::{Lock, LockClass, LockMode, LockOwner, LockTable},
};

use crate::{
    CallingThread, Error, LockHolder, LockLossCursor,
    connection::meta_client::{MetaClient, Retry, Route},
    state::session::{ClosedOwner, LockLoss, Session, SessionTracker},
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
    /// The process whose changes, together with those of its descendants, an exclusive lock
    /// protects; 0 if it is unknown.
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

    /// Returns whether `lock` is the owner's, and lies within the range.
    fn covers(self, lock: &Lock) -> bool {
        (lock.class, lock.owner.number) == (self.class, self.owner)
            && self.start <= lock.start
            && lock.end <= self.end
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
    /// Like `Conflict`, but the owner has closed the file. It releases the lock once a commit in
    /// progress has ended.
    Releasing(Lock),
}

impl LockOutcome {
    /// Returns the conflicting lock, if any.
    #[must_use]
    pub fn conflict(&self) -> Option<Lock> {
        match self {
            Self::Granted(_) => None,
            Self::Conflict(lock) | Self::Releasing(lock) => Some(*lock),
        }
    }
}

/// The state of the cluster when a lock was granted, against which the holder validates its caches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockGrant {
    /// The locked file; `None` if it was never committed.
    pub attr: Option<Attr>,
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

    fn sessions(&self) -> &SessionTracker {
        self.meta.sessions()
    }

    async fn send_lock_request(
        &self,
        ino: InodeId,
        lock: Lock,
        action: LockAction,
    ) -> Result<LockOutcome, Error> {
        self.meta.drain_log_of(ino).await?;
        let operation = format!("lock inode {ino}");
        let response = loop {
            let attempts = self.sessions().locks().attempts();
            let request = || v1::LockRequest {
                session_id: lock.owner.session.0,
                lock: Some(convert::lock_to_wire(ino, &lock)),
                action: convert::lock_action_to_wire(action).into(),
                epoch: attempts.begin(),
            };
            let response = self
                .meta
                .call(Route::Holder, Retry::UntilDeadline, &operation, request)
                .await?;
            attempts.finish(&response);
            // The request is outdated if another one was abandoned while it was in flight.
            // Repeating it raises no epoch, so two requests cannot keep outdating each other.
            if response.newer_epoch.is_none() {
                break response;
            }
        };
        if let Some(wire) = response.conflict {
            let (_, conflict) = convert::lock(NO_SESSION, &wire)?;
            return Ok(if response.is_releasing {
                LockOutcome::Releasing(conflict)
            } else {
                LockOutcome::Conflict(conflict)
            });
        }
        Ok(LockOutcome::Granted(Box::new(LockGrant {
            attr: response.attr.map(Attr::try_from).transpose()?,
        })))
    }

    /// Tries to acquire a lock. With `wait`, the leader waits up to 500 ms for a conflict to clear;
    /// call this method in a loop to block longer.
    ///
    /// # Errors
    /// `SessionExpired`, or the deadline expired. The leader may then have granted the lock anyway,
    /// so it is released in the background.
    pub async fn try_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
    ) -> Result<LockOutcome, Error> {
        self.try_lock_then(ino, request, wait, || ()).await
    }

    /// Like [`Self::try_lock`]. If the lock is granted, calls `on_grant` before any later request
    /// of the owner begins, so that it can call off an [`Self::unlock_if`].
    ///
    /// # Errors
    /// As for [`Self::try_lock`].
    pub async fn try_lock_then(
        &self,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
        on_grant: impl FnOnce(),
    ) -> Result<LockOutcome, Error> {
        let session = self.meta.session().await?;
        // From now on, a new leader may wait for this session to report its locks, so the client
        // must notice a failover promptly.
        session.mark_requested_locks();
        self.meta.leader().probe_during_long_polls();
        let lock = request.held_by(session.id());
        let action = if wait {
            LockAction::Wait
        } else {
            LockAction::TryLock
        };
        let _gate = self
            .sessions()
            .locks()
            .acquire_gate(ino, request.owner)
            .await;
        let outcome = self.request_and_record(&session, ino, lock, action).await;
        match &outcome {
            Ok(LockOutcome::Granted(_)) => on_grant(),
            Ok(LockOutcome::Conflict(_) | LockOutcome::Releasing(_)) => {}
            Err(error) if error.code() == ErrorCode::SessionExpired => {
                self.sessions().mark_lost(&session);
            }
            Err(_) => {
                self.sessions().change_locks(ino, |held, releasing| {
                    mark_releasing(ino, lock, held, releasing)
                });
                self.spawn_unlock(ino, request, session.id());
            }
        }
        outcome
    }

    /// Requests `lock`, and records the outcome in the held locks. The caller must hold the owner's
    /// gate.
    async fn request_and_record(
        &self,
        session: &Session,
        ino: InodeId,
        lock: Lock,
        action: LockAction,
    ) -> Result<LockOutcome, Error> {
        let locks = self.sessions().locks();
        loop {
            let reported_to = locks.reported_to();
            let outcome = self.send_lock_request(ino, lock, action).await?;
            let is_granted = matches!(outcome, LockOutcome::Granted(_));
            if !is_granted && lock.class != LockClass::Flock {
                return Ok(outcome);
            }
            if is_granted {
                failpoint::hit(Failpoint::LockGranted);
            }
            let is_recorded = self.sessions().change_locks(ino, |held, releasing| {
                // The response may come from the previous leader, and may have been delayed while
                // the renewal told the new leader that this client holds no lock. The new leader
                // would then grant the lock to another client too. So if the locks have been
                // reported to another leader since the request was sent, repeat the request.
                if locks.reported_to() != reported_to {
                    return Ok(false);
                }
                if !is_granted {
                    // flock(2) releases the existing lock on conversion, even if the new lock is
                    // not granted.
                    held.unlock(ino, lock.class, lock.owner, 0, u64::MAX);
                    return Ok(true);
                }
                // The session has expired meanwhile, and its lost locks have already been recorded.
                // If this lock were added now, nobody would notice that it is lost too.
                if session.is_lost() {
                    let operation = format!("lock inode {ino}");
                    return Err(Error::rejected(ErrorCode::SessionExpired, operation));
                }
                // Cannot fail: a client's own locks never conflict.
                let _ = held.try_lock(ino, lock);
                releasing.unlock(ino, lock.class, lock.owner, lock.start, lock.end);
                Ok(true)
            })?;
            if is_recorded {
                return Ok(outcome);
            }
        }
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
        let outcome = self.send_lock_request(ino, request.held_by(session.id()), LockAction::Test);
        Ok(outcome.await?.conflict())
    }

    /// Releases the owner's locks in the range of `request`. Never fails: if the leader is
    /// unreachable, the release is retried in the background.
    pub async fn unlock(&self, ino: InodeId, request: LockRequest) {
        self.unlock_if(ino, request, || true).await;
    }

    /// Like [`Self::unlock`], but only if `is_due` returns true. `is_due` is called once, after the
    /// earlier requests of the owner have ended and before any later one begins. The unlock
    /// therefore never releases a lock that was requested after the decision.
    pub async fn unlock_if(
        &self,
        ino: InodeId,
        request: LockRequest,
        is_due: impl FnOnce() -> bool,
    ) {
        let locks = self.sessions().locks();
        let _gate = locks.acquire_gate(ino, request.owner).await;
        if !is_due() {
            return;
        }
        let Some(session) = self.begin_release(ino, request) else {
            return;
        };
        if let Err(error) = self.send_unlock(ino, request.held_by(session)).await {
            tracing::debug!(%error, %ino, "unlock failed; retrying in the background");
            self.spawn_unlock(ino, request, session);
        }
    }

    /// Returns the holders of the exclusive locks that the owner of `request` has in its class and
    /// range, according to local state. Does not block.
    #[must_use]
    pub fn exclusive_holders(&self, ino: InodeId, request: LockRequest) -> Vec<LockHolder> {
        let mut holders: Vec<_> = request
            .all_in(ino, &self.sessions().locks().held())
            .filter(|lock| lock.kind == LockMode::Exclusive)
            .map(|lock| LockHolder::of(lock.pid))
            .collect();
        holders.dedup();
        holders
    }

    /// Records that no process has the file of the flock(2) lock of `owner` open any more, until
    /// the result is dropped. If that lock is lost, its holder then counts as identified even if it
    /// has exited; see [`LockHolder::while_open`].
    #[must_use]
    pub fn mark_closed(&self, ino: InodeId, owner: u64) -> ClosedOwner {
        self.sessions().lost_locks().mark_closed(ino, owner)
    }

    /// Returns whether this client holds any lock on `ino`. Does not block.
    #[must_use]
    pub fn holds_lock(&self, ino: InodeId) -> bool {
        let held = self.sessions().locks().held();
        held.iter().any(|(file, _)| file == ino)
    }

    /// Returns whether a lock on `ino` was lost after `cursor` and has not been released since, and
    /// moves `cursor` past all losses. Does not block.
    pub fn take_loss(&self, ino: InodeId, cursor: &mut LockLossCursor) -> bool {
        self.sessions().lost_locks().advance(cursor, ino) == LockLoss::ThisFile
    }

    /// Checks whether the [`CallingThread`] may change the file `ino`, as far as is known now.
    ///
    /// # Errors
    /// [`Error::LockLost`] if an exclusive lock of its process, of an ancestor or on the file is
    /// lost and not released.
    pub fn check_caller(&self, ino: InodeId) -> Result<(), Error> {
        let caller = CallingThread::current();
        self.sessions().lost_locks().check_caller(caller, Some(ino))
    }

    /// Sends an unlock request to the leader. The caller must hold the owner's gate.
    async fn send_unlock(&self, ino: InodeId, lock: Lock) -> Result<(), Error> {
        self.send_lock_request(ino, lock, LockAction::Unlock)
            .await?;
        self.sessions().change_locks(ino, |_, releasing| {
            releasing.unlock(ino, lock.class, lock.owner, lock.start, lock.end);
        });
        Ok(())
    }

    /// Retries, in the background, the unlocks that the previous process left unacknowledged.
    pub fn resume_unlocks(&self) {
        // Renew now, because the session's last renewal may be long ago. The renewal could not be
        // sent earlier, because it reports the pins, and the previous process's open files had to
        // be pinned again first.
        self.sessions().renew_now();
        let releasing: Vec<_> = self
            .sessions()
            .locks()
            .releasing()
            .iter()
            .map(|(ino, l)| (ino, *l))
            .collect();
        for (ino, lock) in releasing {
            let request = LockRequest {
                class: lock.class,
                owner: lock.owner.number,
                kind: lock.kind,
                start: lock.start,
                end: lock.end,
                pid: lock.pid,
            };
            self.spawn_unlock(ino, request, lock.owner.session);
        }
    }

    /// Removes the range of `request` from the held locks. Returns the session in which to send the
    /// unlock. The caller must hold the owner's gate until it has done so.
    ///
    /// The session may be that of the previous process and not yet resumed.
    fn begin_release(&self, ino: InodeId, request: LockRequest) -> Option<SessionId> {
        let locks = self.sessions().locks();
        // Only held locks are looked for. If a request got no response, the lock that it may have
        // acquired is already being released in the background.
        let found = request.find_in(ino, &locks.held());
        if let Some(found) = found {
            let lock = request.held_by(found.owner.session);
            self.sessions().change_locks(ino, |held, releasing| {
                held.unlock(ino, lock.class, lock.owner, lock.start, lock.end);
                mark_releasing(ino, lock, held, releasing);
            });
        }
        // Do this last. While a lock is still in the held table, the session can expire and turn it
        // into a lost lock, which would then never be released.
        self.sessions()
            .release_lost_locks(ino, |lock| request.covers(lock));
        Some(found?.owner.session)
    }

    /// Retries the unlock of all releasing locks in the range of `request` until the leader
    /// acknowledges it, the owner reacquires them, or the session ends.
    fn spawn_unlock(&self, ino: InodeId, request: LockRequest, session: SessionId) {
        let this = self.clone();
        let stop = self.meta.tasks().stop_token().clone();
        self.meta.tasks().spawn(async move {
            let sessions = this.sessions();
            while sessions
                .live_session()
                .is_none_or(|live| live.id() == session)
            {
                let gate = sessions.locks().acquire_gate(ino, request.owner).await;
                let Some(lock) = request.find_in(ino, &sessions.locks().releasing()) else {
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
