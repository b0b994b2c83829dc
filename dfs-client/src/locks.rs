//! File locks: granted by the metadata leader, held by the session of this client, and reported again to a new leader.

use std::{collections::HashMap, sync::Arc, time::Duration};

use dfs_common::{
    ErrorCode, InodeId, SessionId,
    crash::{self, Point},
    lock::{Class, Kind, Lock, Locks, Owner},
};
use dfs_proto::{
    convert::{self, LockAction},
    v1,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OwnedMutexGuard;

use crate::{
    Dfs, Error,
    cluster::metadata,
    handover::{SavedLocks, SessionLedger},
};

/// Pause between attempts to release a lock.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Stands for the session of a lock where it does not matter.
const NO_SESSION: SessionId = SessionId(0);

/// A range of a file to lock, test or unlock, and for whom.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockRequest {
    /// Whether the lock comes from flock(2) or fcntl(2); the two are independent of each other.
    pub class: Class,
    /// The open file or process that owns the lock: any number that is unique in this client.
    pub owner: u64,
    /// Shared or exclusive.
    pub kind: Kind,
    /// First byte.
    pub start: u64,
    /// Last byte.
    pub end: u64,
    /// Process id, shown to people who look for the owner.
    pub pid: u32,
}

impl LockRequest {
    /// A lock of the owner in the range.
    fn find_in(self, ino: InodeId, locks: &Locks) -> Option<Lock> {
        self.all_in(ino, locks).next()
    }

    fn all_in(self, ino: InodeId, locks: &Locks) -> impl Iterator<Item = Lock> {
        let wanted = (ino, self.class, self.owner);
        let of_owner = locks
            .iter()
            .filter(move |(ino, lock)| (*ino, lock.class, lock.owner.number) == wanted);
        of_owner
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
            owner: Owner {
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

/// The locks that this client holds, as far as it knows.
///
/// Calls about the locks of one owner run one after the other (guarded by its gate). Otherwise a release in the
/// background could remove a lock that the owner has taken again in the meantime.
///
/// Lock order: `held`, then `leaving`, then `lost`.
#[derive(Debug, Default)]
pub(crate) struct HeldLocks {
    held: Mutex<Locks>,
    /// Those that were given up, until the leader has confirmed it. If this process dies before that, the next one tells
    /// the leader. All are shared, since they exclude nobody here.
    leaving: Mutex<Locks>,
    /// Those that have ended with their session, until their owners unlock what they believe to have.
    lost: Mutex<Locks>,
    gates: Mutex<HashMap<(InodeId, u64), Arc<Gate>>>,
}

type Gate = tokio::sync::Mutex<()>;

impl HeldLocks {
    /// Starts with the locks of the previous process.
    pub(crate) fn with(saved: SavedLocks) -> Self {
        let all = |saved: Vec<(InodeId, Lock)>| {
            let mut locks = Locks::default();
            for (ino, lock) in saved {
                // They existed at the same time, so they do not conflict.
                let _ = locks.take(ino, lock);
            }
            Mutex::new(locks)
        };
        Self {
            held: all(saved.held),
            leaving: all(saved.leaving),
            ..Self::default()
        }
    }

    /// Changes the locks of a file, those that are held and those that are leaving, and records the result for the next
    /// process.
    fn change(
        &self,
        ledger: &SessionLedger,
        ino: InodeId,
        change: impl FnOnce(&mut Locks, &mut Locks),
    ) {
        let mut held = self.lock();
        let mut leaving = self.leaving();
        change(&mut held, &mut leaving);
        ledger.set_locks(ino, &held, &leaving);
    }

    fn lock(&self) -> MutexGuard<'_, Locks> {
        self.held.lock()
    }

    fn leaving(&self) -> MutexGuard<'_, Locks> {
        self.leaving.lock()
    }

    async fn gate(&self, ino: InodeId, owner: u64) -> OwnedMutexGuard<()> {
        let gate = {
            let mut gates = self.gates.lock();
            // Drops the gates that nobody uses or waits for.
            gates.retain(|_, gate| Arc::strong_count(gate) > 1);
            Arc::clone(gates.entry((ino, owner)).or_default())
        };
        gate.lock_owned().await
    }

    /// The session in which the owner of `request` holds a lock in its range, if it does.
    fn session_of(&self, ino: InodeId, request: LockRequest) -> Option<SessionId> {
        request
            .find_in(ino, &self.lock())
            .map(|lock| lock.owner.session)
    }

    /// All locks of a session in wire format, for the report to a new leader.
    pub(crate) fn of_session(&self, session: SessionId) -> Vec<v1::FileLock> {
        let held = self.lock();
        held.iter()
            .filter(|(_, l)| l.owner.session == session)
            .map(|(ino, l)| convert::lock_to_wire(ino, l))
            .collect()
    }

    /// Notes that the cluster has ended a session, and its locks with it; returns their number.
    pub(crate) fn lost(&self, session: SessionId) -> usize {
        let mut held = self.lock();
        let of_session = held
            .iter()
            .filter(|(_, lock)| lock.owner.session == session);
        let ended: Vec<(InodeId, Lock)> = of_session.map(|(ino, lock)| (ino, *lock)).collect();
        held.retain(|other| other != session);
        self.leaving().retain(|other| other != session);
        let mut lost = self.lost_locks();
        for (ino, lock) in &ended {
            let owner = Owner {
                session: NO_SESSION,
                ..lock.owner
            };
            // Shared, because it excludes nobody any more. So it cannot fail.
            let _ = lost.take(
                *ino,
                Lock {
                    owner,
                    kind: Kind::Shared,
                    ..*lock
                },
            );
        }
        ended.len()
    }

    fn lost_locks(&self) -> MutexGuard<'_, Locks> {
        self.lost.lock()
    }

    /// Notes that an owner has unlocked a range.
    fn unlocked(&self, ino: InodeId, request: LockRequest) {
        let Lock {
            class,
            owner,
            start,
            end,
            ..
        } = request.held_by(NO_SESSION);
        self.lost_locks().give_up(ino, class, owner, start, end);
    }

    fn has_lost(&self, ino: InodeId, request: LockRequest) -> bool {
        let wanted = (ino, request.class, request.owner);
        self.lost_locks()
            .iter()
            .any(|(ino, lock)| (ino, lock.class, lock.owner.number) == wanted)
    }
}

impl Dfs {
    fn change_locks(&self, ino: InodeId, change: impl FnOnce(&mut Locks, &mut Locks)) {
        self.shared
            .cluster
            .sessions
            .locks
            .change(&self.shared.cluster.ledger, ino, change);
    }

    async fn ask_lock(
        &self,
        ino: InodeId,
        lock: Lock,
        action: LockAction,
    ) -> Result<Option<Lock>, Error> {
        let request = v1::LockRequest {
            session_id: lock.owner.session.0,
            lock: Some(convert::lock_to_wire(ino, &lock)),
            action: convert::lock_action_to_wire(action).into(),
        };
        let what = || format!("locking inode {ino}");
        let answer = self
            .shared
            .cluster
            .call(
                &what,
                request,
                |c, q| async move { metadata(c).lock(q).await },
            )
            .await?;
        let conflict = answer
            .conflict
            .map(|wire| convert::lock(NO_SESSION, &wire))
            .transpose()?;
        Ok(conflict.map(|(_, lock)| lock))
    }

    /// Takes a lock; returns a conflicting lock if there is one. With `wait` the leader waits up to half a second for
    /// the conflicting lock to go; then call this again.
    ///
    /// # Errors
    /// No answer within the deadline. The leader may have granted the lock anyway, so it is released in the background.
    pub async fn take_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
    ) -> Result<Option<Lock>, Error> {
        let session = self.shared.cluster.session().await?;
        let lock = request.held_by(session.id);
        let action = if wait {
            LockAction::Wait
        } else {
            LockAction::Take
        };
        let _gate = self
            .shared
            .cluster
            .sessions
            .locks
            .gate(ino, request.owner)
            .await;
        let outcome = self.ask_lock(ino, lock, action).await;
        match &outcome {
            Ok(None) => {
                crash::point(Point::LockGranted);
                // Cannot fail: a client's own locks never conflict.
                self.change_locks(ino, |held, leaving| {
                    let _ = held.take(ino, lock);
                    leaving.give_up(ino, lock.class, lock.owner, lock.start, lock.end);
                });
            }
            // flock(2) releases the lock that the owner has when it converts it, even if the new lock is not granted.
            Ok(Some(_)) if request.class == Class::Whole => {
                self.change_locks(ino, |held, _| {
                    _ = held.give_up(ino, lock.class, lock.owner, 0, u64::MAX)
                });
            }
            Ok(Some(_)) => {}
            Err(error) if error.code == ErrorCode::SessionExpired => {
                self.shared.cluster.session_lost(&session)
            }
            Err(_) => {
                self.change_locks(ino, |held, leaving| leave(ino, lock, held, leaving));
                self.give_up_later(ino, request, session.id);
            }
        }
        outcome
    }

    /// Returns a lock that conflicts with `request`.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn test_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<Option<Lock>, Error> {
        let session = self.shared.cluster.session().await?;
        self.ask_lock(ino, request.held_by(session.id), LockAction::Test)
            .await
    }

    /// Releases the locks of the owner in the range of `request`. Always succeeds: if the leader cannot be reached, it
    /// is told later.
    pub async fn give_up_lock(&self, ino: InodeId, request: LockRequest) {
        self.give_up_held(ino, request).await;
        // Last, because the session may have ended in the meantime.
        self.shared.cluster.sessions.locks.unlocked(ino, request);
    }

    /// Releases a lock that was granted, but refused to its owner. Unlike after [`Self::give_up_lock`], it is still known
    /// which locks the owner has lost, because it has not unlocked anything itself.
    pub async fn take_back_lock(&self, ino: InodeId, request: LockRequest) {
        self.give_up_held(ino, request).await;
    }

    /// Whether the owner of `request` has lost a lock of the same class on the file, because the session has ended, and
    /// has not unlocked it since. Such a program believes that nobody else has changed the file. Never waits.
    #[must_use]
    pub fn has_lost_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        self.shared.cluster.sessions.locks.has_lost(ino, request)
    }

    /// Whether the owner of `request` has an exclusive lock of the same class in its range, as far as this client knows. Never
    /// waits.
    #[must_use]
    pub fn has_exclusive_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        request
            .all_in(ino, &self.shared.cluster.sessions.locks.lock())
            .any(|lock| lock.kind == Kind::Exclusive)
    }

    /// Releases the locks of the owner in the range of `request` in the background.
    pub async fn give_up_lock_later(&self, ino: InodeId, request: LockRequest) {
        if let Some((session, _gate)) = self.forget_held(ino, request).await {
            self.give_up_later(ino, request, session);
        }
    }

    async fn give_up_held(&self, ino: InodeId, request: LockRequest) {
        let Some((session, _gate)) = self.forget_held(ino, request).await else {
            return;
        };
        if let Err(error) = self.tell_given_up(ino, request.held_by(session)).await {
            tracing::debug!(%error, %ino, "a lock is given up later");
            self.give_up_later(ino, request, session);
        }
    }

    /// Tells the leader that a lock was given up. The caller has passed the gate of its owner.
    async fn tell_given_up(&self, ino: InodeId, lock: Lock) -> Result<(), Error> {
        self.ask_lock(ino, lock, LockAction::GiveUp).await?;
        self.change_locks(ino, |_, leaving| {
            leaving.give_up(ino, lock.class, lock.owner, lock.start, lock.end);
        });
        Ok(())
    }

    /// Releases in the background what the previous process has given up without an answer of the leader.
    pub fn finish_giving_up(&self) {
        // The previous process may have renewed the session long ago. Not before now, because the leader is told what is
        // open.
        self.shared.cluster.sessions.hurry.notify_one();
        let leaving: Vec<_> = self
            .shared
            .cluster
            .sessions
            .locks
            .leaving()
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
        ) in leaving
        {
            let request = LockRequest {
                class,
                owner: owner.number,
                kind,
                start,
                end,
                pid,
            };
            self.give_up_later(ino, request, owner.session);
        }
    }

    /// Removes the locks in the range of `request` from those that this client holds. Returns their session, in which the
    /// leader must be told; until then nobody may pass the gate of their owner.
    ///
    /// This may be the session of the previous process, which this one has not opened again yet.
    async fn forget_held(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Option<(SessionId, OwnedMutexGuard<()>)> {
        let locks = &self.shared.cluster.sessions.locks;
        let gate = locks.gate(ino, request.owner).await;
        // A lock that is not known here, but was perhaps granted, is already being released in the background.
        let session = locks.session_of(ino, request)?;
        let lock = request.held_by(session);
        self.change_locks(ino, |held, leaving| {
            held.give_up(ino, lock.class, lock.owner, lock.start, lock.end);
            leave(ino, lock, held, leaving);
        });
        Some((session, gate))
    }

    /// Tells the leader about all locks in the range of `request` that are leaving, until it has confirmed that, the owner
    /// has taken them again, or the session has ended.
    fn give_up_later(&self, ino: InodeId, request: LockRequest, session: SessionId) {
        let dfs = self.clone();
        let stop = self.shared.cluster.stop.clone();
        self.shared.cluster.tasks.spawn(async move {
            let sessions = &dfs.shared.cluster.sessions;
            while sessions.live().is_none_or(|live| live.id == session) {
                let gate = sessions.locks.gate(ino, request.owner).await;
                let Some(lock) = request.find_in(ino, &sessions.locks.leaving()) else {
                    return;
                };
                if dfs.tell_given_up(ino, lock).await.is_ok() {
                    continue;
                }
                drop(gate);
                tokio::select! {
                    () = tokio::time::sleep(RETRY_PAUSE) => {}
                    () = stop.cancelled() => return,
                }
            }
        });
    }
}

/// Notes that the leader has to release `lock`, except for what its owner holds.
fn leave(ino: InodeId, lock: Lock, held: &Locks, leaving: &mut Locks) {
    // Shared locks do not conflict.
    let _ = leaving.take(
        ino,
        Lock {
            kind: Kind::Shared,
            ..lock
        },
    );
    let of_owner = held
        .iter()
        .filter(|(file, held)| (*file, held.class, held.owner) == (ino, lock.class, lock.owner));
    for (_, kept) in of_owner {
        leaving.give_up(ino, kept.class, kept.owner, kept.start, kept.end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_lock_is_known_until_its_owner_unlocks_all_of_it() {
        let ino = InodeId(7);
        let session = SessionId(3);
        let request = |owner, start, end| LockRequest {
            class: Class::Record,
            owner,
            kind: Kind::Exclusive,
            start,
            end,
            pid: 0,
        };
        let held =
            [request(1, 0, 9), request(2, 10, 19)].map(|request| (ino, request.held_by(session)));
        let locks = HeldLocks::with(SavedLocks {
            held: held.into(),
            leaving: vec![],
        });
        assert!(!locks.has_lost(ino, request(1, 0, 0)));
        assert_eq!(locks.lost(session), 2);
        assert_eq!(locks.lost(session), 0);
        locks.unlocked(ino, request(1, 0, 4));
        assert!(
            locks.has_lost(ino, request(1, 0, 0)),
            "it has unlocked only a part"
        );
        locks.unlocked(ino, request(1, 0, u64::MAX));
        assert!(!locks.has_lost(ino, request(1, 0, 0)));
        assert!(locks.has_lost(ino, request(2, 0, 0)));
        assert!(!locks.has_lost(InodeId(8), request(2, 0, 0)));
    }
}
