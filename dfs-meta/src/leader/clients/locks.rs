//! File locks (`flock` and `fcntl`).
//!
//! Locks are not replicated. After a failover, each client reports its locks with its next full
//! session renewal. No lock is granted until every earlier session that may hold a lock has
//! reported or ended, because such a session may already hold the requested lock. A session's
//! unlocks during that time are kept and replayed after its report, because the report may have
//! been built before them.
//!
//! A report must not miss a lock that the previous leader has granted, or two clients could hold
//! that lock. The leader therefore accepts only a report that the client has built after hearing
//! from this leader, when no earlier leader could grant locks any more. If a response from the
//! previous leader with a grant is still on its way at that time, the client repeats the lock
//! request.
//!
//! A request can also arrive after its client has given up on it. Suppose that an unlock is stuck
//! in a broken connection. The client retries it on a new connection, and then locks the file
//! again. If the first unlock arrived now, it would release a lock that the client believes to
//! hold. The client therefore raises its *lock epoch* whenever it gives up on an attempt, and the
//! leader ignores requests with a lower epoch than it has seen from the session. A report carries
//! the epoch to a new leader.
//!
//! Most sessions never take a lock. If such a session dies together with the old leader, it must
//! not block all locking until it expires. The leader therefore *marks* a session in the Raft log
//! before granting its first lock, and a new leader waits only for the marked sessions. The mark is
//! cleared once the session has been without locks for the length of a session lease, so a job that
//! keeps locking and unlocking causes no further log entries.

use std::{
    collections::{HashMap, HashSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use dfs_fsm::{AccessChecker, Command, MetaState, SESSION_MARKS_VERSION};
use dfs_proto::{status::RpcError, v1};
use dfs_types::{
    InodeId, SessionId,
    lock::{Lock, LockClass, LockTable},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, RwLock, futures::Notified},
    time::{Instant, timeout_at},
};

use super::shares::share_usage;
use crate::leader::{LeaderError, term::LeaderTerm};

/// Maximum number of locks over all sessions. A lock takes about 100 bytes.
const LOCKS_MAX: usize = 1 << 20;
/// Maximum number of locks over all sessions of a restricted credential, such as one that is
/// confined to a subtree, whose clients the leader does not trust. Unlocks that split a lock in two
/// may raise the number up to twice this limit.
const RESTRICTED_LOCKS_MAX: usize = 1 << 14;
/// Number of locks that a session gets even if other sessions have filled the table. The sessions
/// of a restricted credential share this number.
const GUARANTEED_LOCKS: usize = 256;
/// Maximum number of unlocks that are kept for a session until it has reported its locks. The
/// sessions of a restricted credential share this number. Further unlocks fail, and the client
/// retries them.
const EARLY_UNLOCKS_MAX: usize = 1024;
/// How long a request waits for the reports of other sessions before the client must retry. Clients
/// report as soon as they find the new leader, which is about when the first request arrives.
const RECOVERY_WAIT: Duration = Duration::from_millis(500);
/// Number of wait queues; far more than the number of files that are contended at one time.
const WAIT_QUEUES: usize = 256;

/// Wait queues, hashed by inode. A waiter that is woken for another inode retries and waits again.
#[derive(Debug)]
struct WaitQueues([Notify; WAIT_QUEUES]);

impl WaitQueues {
    fn new() -> Self {
        Self(std::array::from_fn(|_| Notify::new()))
    }

    fn queue(&self, ino: InodeId) -> &Notify {
        &self.0[(ino.0 % WAIT_QUEUES as u64) as usize]
    }

    /// Returns a future that completes when a lock on `ino` is released.
    fn wait(&self, ino: InodeId) -> Notified<'_> {
        self.queue(ino).notified()
    }

    fn wake(&self, ino: InodeId) {
        self.queue(ino).notify_waiters();
    }

    fn wake_all(&self) {
        self.0.iter().for_each(Notify::notify_waiters);
    }
}

/// All locks that a session holds, as its client lists them in a full renewal.
#[derive(Debug, Default)]
pub(crate) struct LockReport {
    pub(crate) locks: Vec<(InodeId, Lock)>,
    /// The client's lock epoch at the moment at which it collected `locks`.
    pub(crate) epoch: u64,
}

/// What the leader has done with a request to lock or unlock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LockDecision {
    /// The lock is granted, or the range is unlocked.
    Applied,
    /// Another owner holds this conflicting lock.
    Conflict(Lock),
    /// The request was ignored, because the session has since sent this higher lock epoch.
    Outdated { newer_epoch: u64 },
}

/// An unlock by a session that has not reported its locks yet.
#[derive(Debug)]
struct EarlyUnlock {
    ino: InodeId,
    lock: Lock,
    epoch: u64,
}

#[derive(Debug, Default)]
struct LockState {
    table: LockTable,
    /// Sessions that have reported their locks to this leader, or were known to have none.
    recovered: HashSet<SessionId>,
    /// The sessions that are certainly marked in the Raft log, each with the last time at which it
    /// held or requested a lock. Only these sessions are granted locks.
    marked: HashMap<SessionId, Instant>,
    early_unlocks: HashMap<SessionId, Vec<EarlyUnlock>>,
    /// The highest lock epoch that each session has sent.
    epochs: HashMap<SessionId, u64>,
    /// Whether all sessions from earlier terms have reported their locks or ended. This stays true,
    /// because new sessions hold no locks.
    is_complete: bool,
}

impl LockState {
    /// Records that `session` has sent `epoch`. If that lock epoch is outdated, returns the current
    /// one.
    ///
    /// The epoch 0 is never outdated. It comes from a client of release 0.3.0, which would mistake
    /// the response to an ignored request for a grant.
    fn observe_epoch(&mut self, session: SessionId, epoch: u64) -> Option<u64> {
        let highest = self.epochs.entry(session).or_default();
        *highest = epoch.max(*highest);
        (epoch != 0 && epoch < *highest).then_some(*highest)
    }

    /// Adds the locks that a session reports, and returns those that conflict with the locks of
    /// another session. Only the first report counts, because this leader has seen every change
    /// since.
    ///
    /// Conflicting locks are kept too. Suppose that client A has turned an exclusive lock into a
    /// shared one, and B has then been granted a shared lock. If A never got its response, it still
    /// reports the exclusive lock, and corrects that with its retry. B's lock must survive in the
    /// meantime.
    fn recover(&mut self, session: SessionId, report: LockReport) -> Vec<(InodeId, Lock)> {
        if !self.recovered.insert(session) {
            return Vec::new();
        }
        let mut locks = report.locks;
        locks.retain(|(ino, lock)| {
            let is_conflicting = self.table.conflict(*ino, lock).is_some();
            self.table.restore(*ino, *lock);
            is_conflicting
        });
        let unlocks = self.early_unlocks.remove(&session).unwrap_or_default();
        for EarlyUnlock { ino, lock, epoch } in unlocks {
            // An unlock of an earlier epoch is older than the report. If the report lists the lock,
            // then its owner has acquired it again since.
            if epoch >= report.epoch {
                self.table
                    .unlock(ino, lock.class, lock.owner, lock.start, lock.end);
            }
        }
        locks
    }

    /// Releases the range of `lock`. If the session has not reported its locks yet, also keeps the
    /// unlock for replay after the report. Fails without any effect if there is no room to keep it.
    fn unlock(
        &mut self,
        metadata: &MetaState,
        ino: InodeId,
        lock: Lock,
        epoch: u64,
    ) -> Result<LockDecision, LeaderError> {
        let session = lock.owner.session;
        if let Some(newer_epoch) = self.observe_epoch(session, epoch) {
            return Ok(LockDecision::Outdated { newer_epoch });
        }
        if !self.recovered.contains(&session) {
            let kept = |other: SessionId| self.early_unlocks.get(&other).map_or(0, Vec::len);
            if share_usage(metadata, session, kept) >= EARLY_UNLOCKS_MAX {
                return Err(LeaderError::LocksNotRecovered);
            }
            self.early_unlocks
                .entry(session)
                .or_default()
                .push(EarlyUnlock { ino, lock, epoch });
        }
        self.table
            .unlock(ino, lock.class, lock.owner, lock.start, lock.end);
        Ok(LockDecision::Applied)
    }

    /// Drops a session that has ended. Returns whether it held a lock.
    fn drop_session(&mut self, session: SessionId) -> bool {
        self.recovered.remove(&session);
        self.marked.remove(&session);
        self.early_unlocks.remove(&session);
        self.epochs.remove(&session);
        self.table.remove_session(session)
    }

    /// Returns whether the mark of `session` is to be cleared, because the session has had no lock
    /// for `idle_time`. From then on, the session is granted no lock until it is marked again.
    fn expire_mark(&mut self, session: SessionId, idle_time: Duration, now: Instant) -> bool {
        if !self.recovered.contains(&session) || self.table.len_of(session) > 0 {
            self.marked.entry(session).and_modify(|used| *used = now);
            return false;
        }
        let used = self.marked.get(&session);
        let is_idle = used.is_none_or(|used| now.saturating_duration_since(*used) >= idle_time);
        if is_idle {
            self.marked.remove(&session);
        }
        is_idle
    }

    /// Drops the sessions for which `keep` returns false. Returns whether any dropped session held
    /// a lock.
    fn retain_sessions(&mut self, keep: impl Fn(SessionId) -> bool) -> bool {
        self.recovered.retain(|session| keep(*session));
        self.marked.retain(|session, _| keep(*session));
        self.early_unlocks.retain(|session, _| keep(*session));
        self.epochs.retain(|session, _| keep(*session));
        self.table.retain(keep)
    }
}

/// The file locks of all sessions.
pub(crate) struct LockManager {
    term: Arc<LeaderTerm>,
    /// The sessions that were marked when the term began. No other session can hold a lock that
    /// this leader does not know.
    inherited: Vec<SessionId>,
    state: Mutex<LockState>,
    waiters: WaitQueues,
    /// Notified when a session has reported its locks.
    reported: Notify,
    /// Held shared while a mark is being set, and exclusively while marks are being cleared.
    /// Otherwise the log entry that clears a mark could be applied after the entry that sets it
    /// again. The session would then hold a lock without a mark, and the next leader would not wait
    /// for its report.
    marking: RwLock<()>,
}

impl LockManager {
    pub(crate) fn new(term: &Arc<LeaderTerm>) -> Self {
        let mut state = LockState::default();
        let mut inherited = Vec::new();
        let now = Instant::now();
        term.read_local(|metadata| {
            for session in metadata.cluster().sessions().iter() {
                if session.may_hold_locks {
                    inherited.push(session.id);
                    state.marked.insert(session.id, now);
                } else {
                    // An unmarked session holds no locks, so ignore its report. The report could be
                    // older than the locks that the session gets from this leader.
                    state.recovered.insert(session.id);
                }
            }
        });
        Self {
            term: Arc::clone(term),
            inherited,
            state: Mutex::new(state),
            waiters: WaitQueues::new(),
            reported: Notify::new(),
            marking: RwLock::new(()),
        }
    }

    /// Returns whether `session` is marked. If so, restarts its idle time, so that the mark is not
    /// cleared before the session's lock request is handled.
    pub(crate) fn renew_mark(&self, session: SessionId) -> bool {
        let mut state = self.state.lock();
        let used = state.marked.get_mut(&session);
        used.map(|used| *used = Instant::now()).is_some()
    }

    /// Marks `session`: records in the Raft log that it may hold locks.
    pub(crate) async fn mark(&self, session: SessionId) -> Result<(), RpcError> {
        let _marking = self.marking.read().await;
        // Until the cluster's feature version supports marks, all sessions count as marked.
        if self.are_marks_enabled() {
            self.propose_marks(vec![session.0], Vec::new()).await?;
        }
        self.state.lock().marked.insert(session, Instant::now());
        Ok(())
    }

    /// Clears the marks of the sessions that have been without locks for a while.
    pub(crate) async fn clear_idle_marks(&self) -> Result<(), RpcError> {
        let Ok(_marking) = self.marking.try_write() else {
            return Ok(());
        };
        if !self.are_marks_enabled() {
            return Ok(());
        }
        // Take the marked sessions from the metadata and not from `marked`, because a proposal that
        // seemed to fail may have set a mark after all.
        let mut idle: Vec<_> = self.term.read_local(|metadata| {
            let sessions = metadata.cluster().sessions().iter();
            let marked = sessions.filter(|session| session.may_hold_locks);
            marked.map(|session| session.id.0).collect()
        });
        {
            let idle_time = self.term.settings().session_lease;
            let mut state = self.state.lock();
            let now = Instant::now();
            idle.retain(|session| state.expire_mark(SessionId(*session), idle_time, now));
        }
        if idle.is_empty() {
            return Ok(());
        }
        self.propose_marks(Vec::new(), idle).await
    }

    fn are_marks_enabled(&self) -> bool {
        let version = self
            .term
            .read_local(|metadata| metadata.cluster().header().feature_version);
        version >= SESSION_MARKS_VERSION
    }

    async fn propose_marks(&self, set: Vec<u64>, cleared: Vec<u64>) -> Result<(), RpcError> {
        let marks = v1::LogSessionMarks {
            mark: v1::SessionMark::Locking.into(),
            set,
            cleared,
        };
        self.term.apply(Command::MarkSessions(marks)).await?;
        Ok(())
    }

    /// Returns the number of locks of each session that holds any.
    pub(crate) fn counts(&self) -> HashMap<SessionId, u64> {
        let mut counts = HashMap::new();
        for (_, lock) in self.state.lock().table.iter() {
            *counts.entry(lock.owner.session).or_default() += 1;
        }
        counts
    }

    /// Acquires a lock, waiting up to `timeout` for a conflicting lock to be released. The session
    /// must be marked.
    pub(crate) async fn lock(
        &self,
        ino: InodeId,
        request: Lock,
        epoch: u64,
        timeout: Duration,
    ) -> Result<LockDecision, RpcError> {
        let deadline = Instant::now() + timeout;
        self.wait_for_recovery().await;
        loop {
            // Register the waiter before the attempt, so that a release in between is not missed.
            let mut released = pin!(self.waiters.wait(ino));
            released.as_mut().enable();
            self.term.check_session(request.owner.session).await?;
            let decision = self.try_lock(ino, request, epoch)?;
            if !matches!(decision, LockDecision::Conflict(_))
                || timeout_at(deadline, released).await.is_err()
            {
                return Ok(decision);
            }
        }
    }

    fn try_lock(
        &self,
        ino: InodeId,
        request: Lock,
        epoch: u64,
    ) -> Result<LockDecision, LeaderError> {
        let mut state = self.recovered_state()?;
        if let Some(newer_epoch) = state.observe_epoch(request.owner.session, epoch) {
            return Ok(LockDecision::Outdated { newer_epoch });
        }
        // The mark may have been cleared again if this process was suspended after setting it. The
        // client's retry marks the session again.
        if !state.marked.contains_key(&request.owner.session) {
            return Err(LeaderError::LocksNotRecovered);
        }
        let held = |metadata: &MetaState| {
            share_usage(metadata, request.owner.session, |session| {
                state.table.len_of(session)
            })
        };
        if (state.table.len() >= LOCKS_MAX && self.term.read_local(held) >= GUARANTEED_LOCKS)
            || self.restricted_count(&state, request.owner.session) >= RESTRICTED_LOCKS_MAX
        {
            return Err(LeaderError::TooManyLocks);
        }
        // flock(2) releases the owner's existing lock before it converts it.
        if request.class == LockClass::Flock
            && state
                .table
                .unlock(ino, request.class, request.owner, 0, u64::MAX)
        {
            self.waiters.wake(ino);
        }
        let conflict = state.table.try_lock(ino, request).err();
        let session = request.owner.session;
        tracing::debug!(%session, %ino, is_granted = conflict.is_none(), "lock requested");
        Ok(conflict.map_or(LockDecision::Applied, LockDecision::Conflict))
    }

    /// Returns a lock that conflicts with `request`, if there is one.
    pub(crate) async fn test(&self, ino: InodeId, request: Lock) -> Result<Option<Lock>, RpcError> {
        self.wait_for_recovery().await;
        self.term.check_session(request.owner.session).await?;
        Ok(self.recovered_state()?.table.conflict(ino, &request))
    }

    /// Releases what the owner of `lock` holds in its range.
    pub(crate) async fn unlock(
        &self,
        ino: InodeId,
        lock: Lock,
        epoch: u64,
    ) -> Result<LockDecision, RpcError> {
        self.term.read_linearizable(|_| ()).await?;
        let mut state = self.state.lock();
        let may_split = lock.start > 0 && lock.end < u64::MAX;
        if may_split
            && self.restricted_count(&state, lock.owner.session) >= 2 * RESTRICTED_LOCKS_MAX
        {
            return Err(LeaderError::TooManyLocks.into());
        }
        let decision = self
            .term
            .read_local(|metadata| state.unlock(metadata, ino, lock, epoch))?;
        drop(state);
        tracing::debug!(session = %lock.owner.session, %ino, ?decision, "unlock requested");
        self.waiters.wake(ino);
        Ok(decision)
    }

    /// Returns the number of locks of the session's credential if that is restricted, and else 0.
    fn restricted_count(&self, state: &LockState, session: SessionId) -> usize {
        self.term.read_local(|metadata| {
            metadata
                .cluster()
                .sessions()
                .restricted_credential(session)
                .map_or(0, |credential| {
                    let sessions = metadata.cluster().sessions().of_credential(credential.id);
                    sessions.map(|session| state.table.len_of(session)).sum()
                })
        })
    }

    /// Waits briefly until the locks of all sessions are known.
    async fn wait_for_recovery(&self) {
        let deadline = Instant::now() + RECOVERY_WAIT;
        loop {
            // Created before the check, so that a report in between is not missed.
            let reported = self.reported.notified();
            let is_complete = self.recovered_state().is_ok();
            if is_complete || timeout_at(deadline, reported).await.is_err() {
                return;
            }
        }
    }

    /// Locks the state, provided that the locks of all sessions are known.
    fn recovered_state(&self) -> Result<MutexGuard<'_, LockState>, LeaderError> {
        let mut state = self.state.lock();
        if !state.is_complete {
            state.is_complete = self.term.read_local(|metadata| {
                self.inherited.iter().all(|session| {
                    state.recovered.contains(session)
                        || metadata.cluster().session(*session).is_none()
                })
            });
        }
        if state.is_complete {
            Ok(state)
        } else {
            Err(LeaderError::LocksNotRecovered)
        }
    }

    /// Returns whether `session` may hold locks of which this leader does not know yet.
    pub(crate) fn awaits_report(&self, session: SessionId) -> bool {
        !self.state.lock().recovered.contains(&session)
    }

    /// Restores the locks that `session` held under the previous leader.
    pub(super) fn recover(&self, session: SessionId, report: LockReport) {
        let LockReport { mut locks, epoch } = report;
        self.state.lock().observe_epoch(session, epoch);
        if !self.awaits_report(session) {
            return;
        }
        // The access checks may read from disk, so they run before the table is locked.
        let metadata = self.term.snapshot();
        let restricted = metadata.cluster().sessions().restricted_credential(session);
        if let Some(credential) = restricted {
            let checker = AccessChecker::new(&metadata, credential);
            locks.truncate(RESTRICTED_LOCKS_MAX);
            locks.retain(|(ino, lock)| checker.check_lock(*ino, lock.kind).is_ok());
        }
        let mut state = self.state.lock();
        if self
            .term
            .read_local(|now| now.cluster().session(session).is_none())
        {
            locks.clear();
        } else if restricted.is_some() {
            let held = self.restricted_count(&state, session);
            locks.truncate(RESTRICTED_LOCKS_MAX.saturating_sub(held));
        }
        tracing::debug!(%session, locks = locks.len(), "session has reported its locks");
        let conflicts = state.recover(session, LockReport { locks, epoch });
        drop(state);
        self.reported.notify_waiters();
        for (ino, lock) in conflicts {
            tracing::info!(
                %session,
                %ino,
                pid = lock.pid,
                "two sessions report conflicting locks; keeping both until they are released"
            );
        }
    }

    /// Releases the locks of a session that has ended.
    pub(super) fn drop_session(&self, session: SessionId) {
        if self.state.lock().drop_session(session) {
            self.waiters.wake_all();
        }
    }

    /// Releases the locks of all sessions for which `keep` returns false.
    pub(super) fn retain_sessions(&self, keep: impl Fn(SessionId) -> bool) {
        if self.state.lock().retain_sessions(keep) {
            self.waiters.wake_all();
        }
    }

    /// Releases the locks of sessions that are no longer in the metadata.
    pub(crate) fn tick(&self) {
        let mut state = self.state.lock();
        // Read the metadata under the lock. With an earlier snapshot, a session that has just been
        // opened could be missing from it, and its state would be dropped.
        let metadata = self.term.snapshot();
        if state.retain_sessions(|session| metadata.cluster().session(session).is_some()) {
            self.waiters.wake_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::lock::{LockMode, LockOwner};

    use super::*;

    const FILE: InodeId = InodeId(7);
    const EPOCH: u64 = 5;

    fn report(locks: &[(InodeId, Lock)]) -> LockReport {
        LockReport {
            locks: locks.to_vec(),
            epoch: EPOCH,
        }
    }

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
    fn only_waiters_of_the_same_inode_are_woken() {
        let waiters = WaitQueues::new();
        let mut waiting = pin!(waiters.wait(FILE));
        assert!(!waiting.as_mut().enable());
        (1..7)
            .chain(8..99)
            .for_each(|other| waiters.wake(InodeId(other)));
        assert!(!waiting.as_mut().enable(), "woken for another inode");
        waiters.wake(FILE);
        assert!(waiting.as_mut().enable());

        let mut waiting = pin!(waiters.wait(FILE));
        waiting.as_mut().enable();
        waiters.wake_all();
        assert!(waiting.as_mut().enable());
    }

    #[test]
    fn locks_of_a_session_are_recovered_once() {
        let mut state = LockState::default();
        assert_eq!(state.recover(SessionId(1), report(&[(FILE, lock(1))])), []);
        assert_eq!(
            state.recover(SessionId(2), report(&[(FILE, lock(2))])),
            [(FILE, lock(2))],
            "another session holds it"
        );
        assert_eq!(state.table.conflict(FILE, &lock(2)), Some(lock(1)));
        assert_eq!(
            state.recover(SessionId(1), report(&[(InodeId(8), lock(1))])),
            []
        );
        assert_eq!(
            state.table.conflict(InodeId(8), &lock(2)),
            None,
            "a later report is ignored"
        );
        assert!(state.retain_sessions(|session| session == SessionId(2)));
        assert_eq!(
            state.table.conflict(FILE, &lock(3)),
            Some(lock(2)),
            "the conflicting lock was kept"
        );
    }

    #[test]
    fn early_unlocks_of_one_session_do_not_displace_those_of_another() {
        let mut state = LockState::default();
        let metadata = MetaState::default();
        for _ in 0..EARLY_UNLOCKS_MAX {
            state
                .unlock(&metadata, FILE, lock(1), EPOCH)
                .expect("is kept");
        }
        let refused = state.unlock(&metadata, FILE, lock(1), EPOCH);
        assert!(matches!(refused, Err(LeaderError::LocksNotRecovered)));

        state
            .unlock(&metadata, FILE, lock(2), EPOCH)
            .expect("is kept");
        assert_eq!(state.recover(SessionId(2), report(&[(FILE, lock(2))])), []);
        assert!(state.table.is_empty());
        assert_eq!(state.recover(SessionId(1), report(&[])), []);
        state
            .unlock(&metadata, FILE, lock(1), EPOCH)
            .expect("has reported");
    }

    #[test]
    fn early_unlock_of_an_earlier_epoch_does_not_release_a_reported_lock() {
        let mut state = LockState::default();
        let abandoned = state.unlock(&MetaState::default(), FILE, lock(1), EPOCH - 1);
        abandoned.expect("is kept");
        state.recover(SessionId(1), report(&[(FILE, lock(1))]));
        assert_eq!(state.table.conflict(FILE, &lock(2)), Some(lock(1)));
    }

    #[test]
    fn requests_without_an_epoch_are_never_outdated() {
        let mut state = LockState::default();
        assert_eq!(state.observe_epoch(SessionId(1), EPOCH), None);
        assert_eq!(state.observe_epoch(SessionId(1), 0), None);
        assert_eq!(state.observe_epoch(SessionId(1), EPOCH - 1), Some(EPOCH));
        assert_eq!(state.observe_epoch(SessionId(2), EPOCH - 1), None);
    }

    #[test]
    fn stale_report_does_not_restore_released_lock() {
        let mut state = LockState::default();
        let metadata = MetaState::default();
        state
            .unlock(&metadata, FILE, lock(1), EPOCH)
            .expect("is kept");
        state
            .unlock(&metadata, FILE, lock(2), EPOCH)
            .expect("is kept");
        assert_eq!(
            state.recover(
                SessionId(1),
                report(&[(FILE, lock(1)), (InodeId(8), lock(1))])
            ),
            []
        );
        assert_eq!(state.table.conflict(FILE, &lock(3)), None);
        assert_eq!(state.table.conflict(InodeId(8), &lock(3)), Some(lock(1)));
        assert_eq!(
            state.early_unlocks.len(),
            1,
            "the other session has not reported yet"
        );
    }
}
