//! The local state of a client's sessions. Nothing in this module sends a request.
//!
//! A *session* is the client's registration with the metadata leader, and expires unless it is
//! renewed. A [`Session`] holds the state that is lost on expiry. The [`SessionTracker`] holds the
//! current session and the state that outlives it:
//!
//! - the *pins*, which keep open files and uncommitted chunks from being garbage-collected;
//! - the file locks;
//! - the space that is set aside for writes which are not committed yet;
//! - the *checkpoint*, a local record from which the next process can resume the session.

mod held_locks;
mod lost_locks;
mod pins;
mod request_ids;
mod reservation_table;
mod resume;
mod space_grants;

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_os::clock::boot_now_ns;
use dfs_types::{
    ClusterId, ErrorCode, InodeId, SessionId, Uuid,
    id::Pin,
    lock::{Lock, LockTable},
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, SetOnce, watch};

use self::{
    held_locks::HeldLocks, pins::PinSet, request_ids::RequestIds,
    reservation_table::ReservationTable, resume::SessionCheckpoint,
};
pub(crate) use self::{
    held_locks::LeaderIncarnation,
    lost_locks::{LockLoss, LostLocks},
    reservation_table::ReservationOrigin,
    space_grants::{GrantOutcome, SpaceCharge, SpaceGrants},
};
pub use self::{
    lost_locks::{ClosedOwner, LockLossCursor},
    pins::PinGuard,
    resume::{RESERVED_RECORD_KINDS, SavedSession},
    space_grants::GrantKeeper,
};
use crate::{ClusterSettings, Error};

/// A session with the cluster. Uploaded chunks can be committed only in the session in which
/// their upload began.
#[derive(Debug)]
pub(crate) struct Session {
    id: SessionId,
    request_ids: Arc<RequestIds>,
    reservations: ReservationTable,
    /// The write-once files that have been closed, but whose `Seal` request, which makes them
    /// immutable, has not been sent yet.
    unsealed: Mutex<Vec<u64>>,
    inodes: tokio::sync::Mutex<InodeNumberLease>,
    /// Whether the session has leased inode numbers for new files. It may then have reserved names,
    /// so a new leader waits for it to report those reservations.
    has_leased_inodes: AtomicBool,
    /// Whether the session has ever requested a file lock. A new leader may then wait for it to
    /// report its locks.
    has_requested_locks: AtomicBool,
    /// Whether the client has told the leader, or is telling it, that this session uses
    /// write-behind.
    announces_write_behind: AtomicBool,
    lost: AtomicBool,
    /// The session cannot expire before this time, according to [`boot_now_ns`].
    leased_until_ns: AtomicU64,
}

/// The most recent range of inode numbers that a session has leased.
#[derive(Debug, Default)]
pub(crate) struct InodeNumberLease {
    pub(crate) unused: Range<u64>,
    /// Size of the whole range.
    pub(crate) count: u32,
}

impl Session {
    fn new(id: SessionId, request_ids: RequestIds) -> Self {
        Self {
            id,
            request_ids: Arc::new(request_ids),
            reservations: ReservationTable::default(),
            unsealed: Mutex::default(),
            inodes: tokio::sync::Mutex::default(),
            has_leased_inodes: AtomicBool::new(false),
            has_requested_locks: AtomicBool::new(false),
            announces_write_behind: AtomicBool::new(false),
            lost: AtomicBool::new(false),
            leased_until_ns: AtomicU64::new(0),
        }
    }

    pub(crate) fn id(&self) -> SessionId {
        self.id
    }

    pub(crate) fn request_ids(&self) -> &Arc<RequestIds> {
        &self.request_ids
    }

    pub(crate) fn reservations(&self) -> &ReservationTable {
        &self.reservations
    }

    pub(crate) async fn lock_inode_lease(&self) -> tokio::sync::MutexGuard<'_, InodeNumberLease> {
        self.inodes.lock().await
    }

    /// Returns whether the session has leased inode numbers, so that a new leader waits for it to
    /// report its name reservations.
    pub(crate) fn has_leased_inodes(&self) -> bool {
        self.has_leased_inodes.load(Ordering::Relaxed)
    }

    /// Records that the session leases inode numbers. Returns whether it is the first time.
    pub(crate) fn mark_leased_inodes(&self) -> bool {
        !self.has_leased_inodes.swap(true, Ordering::Relaxed)
    }

    /// Records that the session requests a file lock.
    pub(crate) fn mark_requested_locks(&self) {
        self.has_requested_locks.store(true, Ordering::Relaxed);
    }

    /// Returns whether a new leader may delay other clients until this session has reported to it.
    fn is_awaited_after_failover(&self) -> bool {
        self.has_leased_inodes() || self.has_requested_locks.load(Ordering::Relaxed)
    }

    /// Records whether the leader has been told that this session uses write-behind. Returns the
    /// previous value.
    pub(crate) fn set_write_behind_announced(&self, is_announced: bool) -> bool {
        self.announces_write_behind
            .swap(is_announced, Ordering::Relaxed)
    }

    /// Queues a file for sealing. Returns true if the queue was empty, in which case the caller
    /// must arrange for a call of [`Self::take_unsealed`].
    pub(crate) fn queue_seal(&self, ino: InodeId) -> bool {
        let mut unsealed = self.unsealed.lock();
        unsealed.push(ino.0);
        unsealed.len() == 1
    }

    pub(crate) fn take_unsealed(&self) -> Vec<u64> {
        std::mem::take(&mut *self.unsealed.lock())
    }

    /// Extends the lease to `sent_ns + lease`, where `sent_ns` is the send time of the request that
    /// opened or renewed the session.
    pub(crate) fn extend_lease(&self, sent_ns: u64, lease: Duration) {
        let lease_ns = u64::try_from(lease.as_nanos()).unwrap_or(u64::MAX);
        self.leased_until_ns
            .fetch_max(sent_ns.saturating_add(lease_ns), Ordering::AcqRel);
    }

    /// Returns whether the lease has run out locally, for example after a suspend or a network
    /// partition. The cluster may then have expired the session.
    pub(crate) fn lease_may_be_expired(&self) -> bool {
        boot_now_ns() >= self.leased_until_ns.load(Ordering::Acquire)
    }

    /// Returns whether the session is known to have ended.
    pub(crate) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    fn mark_lost(&self) {
        self.lost.store(true, Ordering::Release);
    }
}

/// Cluster identity and settings, received whenever a session is opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterInfo {
    pub(crate) cluster_id: ClusterId,
    pub(crate) settings: ClusterSettings,
}

/// The current session of a client, the state that outlives it, and the signals between the users
/// of the session and the task that renews it.
#[derive(Debug, Default)]
pub(crate) struct SessionTracker {
    current: RwLock<Option<Arc<Session>>>,
    cluster_info: RwLock<Option<ClusterInfo>>,
    first_lease: SetOnce<Duration>,
    renewal_requested: Notify,
    /// Number of finished renewal attempts, successful or not.
    renewals: watch::Sender<u64>,
    pins: Arc<PinSet>,
    locks: HeldLocks,
    space: Arc<SpaceGrants>,
    checkpoint: SessionCheckpoint,
}

impl SessionTracker {
    /// Starts without a session, and with the locks of the previous process if there is one.
    pub(crate) fn new(saved: Option<SavedSession>) -> Self {
        let (checkpoint, locks) = saved.map(SessionCheckpoint::new).unwrap_or_default();
        Self {
            locks: HeldLocks::from_saved(locks, checkpoint.number_base()),
            checkpoint,
            ..Self::default()
        }
    }

    pub(crate) fn cluster_info(&self) -> Option<ClusterInfo> {
        *self.cluster_info.read()
    }

    /// Validates and stores the cluster's identity and settings. The cluster id must never change.
    pub(crate) fn set_cluster_info(&self, info: ClusterInfo) -> Result<(), Error> {
        if !(4096..=1 << 30).contains(&info.settings.chunk_size) {
            return Err(Error::UnsupportedChunkSize {
                bytes: info.settings.chunk_size,
            });
        }
        let mut slot = self.cluster_info.write();
        match *slot {
            Some(previous) if previous.cluster_id != info.cluster_id => Err(Error::WrongCluster {
                expected: previous.cluster_id,
                found: info.cluster_id,
            }),
            _ => {
                *slot = Some(info);
                Ok(())
            }
        }
    }

    /// Returns the latest session, even if it has expired.
    pub(crate) fn last_session(&self) -> Option<Arc<Session>> {
        self.current.read().clone()
    }

    pub(crate) fn live_session(&self) -> Option<Arc<Session>> {
        self.last_session().filter(|session| !session.is_lost())
    }

    /// Returns the client id with which to open the next session.
    pub(crate) fn client_id(&self) -> Uuid {
        self.checkpoint.client_id()
    }

    /// Makes the session `id` the current one. Its `lease` began at `sent_ns`.
    pub(crate) fn install(
        &self,
        client_id: Uuid,
        id: SessionId,
        sent_ns: u64,
        lease: Duration,
    ) -> Arc<Session> {
        let (seqs_after, previous_session) = self.checkpoint.session_opened(client_id, id);
        let session = Arc::new(Session::new(id, RequestIds::after(seqs_after)));
        session.extend_lease(sent_ns, lease);
        if let Some(expired_session) = previous_session.filter(|previous| *previous != id) {
            let locks = self.locks.lose(&self.checkpoint, expired_session, || ());
            tracing::warn!(session = %expired_session, locks, "the previous process's session has expired and its locks are lost");
        }
        if previous_session == Some(id) {
            // The previous process's session has been resumed. Renew at once, because the first
            // renewal ends that process's pins.
            session.mark_leased_inodes();
            self.renew_now();
        }
        *self.current.write() = Some(session.clone());
        // Fails for every session but the first.
        let _ = self.first_lease.set(lease);
        session
    }

    /// Ends the current session locally. Returns its id, unless it had already ended.
    pub(crate) fn close(&self) -> Option<SessionId> {
        let session = self.current.write().take();
        let session = session.filter(|session| !session.is_lost())?;
        session.mark_lost();
        Some(session.id)
    }

    /// Records that `session` has expired, and its locks with it.
    pub(crate) fn mark_lost(&self, session: &Session) {
        if !session.is_lost() {
            let mark_session = || session.mark_lost();
            let locks = self.locks.lose(&self.checkpoint, session.id, mark_session);
            self.space.revoke();
            tracing::warn!(session = %session.id, locks, "session expired: its locks are lost");
        }
    }

    /// Marks `session` as lost if `error` says that it has expired.
    pub(crate) fn check_expiry(&self, session: &Session, error: &Error) {
        if error.code() == ErrorCode::SessionExpired {
            self.mark_lost(session);
        }
    }

    pub(crate) fn pin(&self, pin: Pin) -> PinGuard {
        self.pins.pin(pin)
    }

    pub(crate) fn pins(&self) -> &PinSet {
        &self.pins
    }

    pub(crate) fn space(&self) -> &Arc<SpaceGrants> {
        &self.space
    }

    pub(crate) fn locks(&self) -> &HeldLocks {
        &self.locks
    }

    /// Applies `change` to the two lock tables of `ino` (the held locks, and the locks whose
    /// release is not yet acknowledged), and checkpoints the result.
    pub(crate) fn change_locks<T>(
        &self,
        ino: InodeId,
        change: impl FnOnce(&mut LockTable, &mut LockTable) -> T,
    ) -> T {
        self.locks.change(&self.checkpoint, ino, change)
    }

    pub(crate) fn lost_locks(&self) -> &LostLocks {
        self.locks.lost()
    }

    /// Forgets the lost locks on `ino` for which `is_released` holds, and checkpoints the result.
    pub(crate) fn release_lost_locks(&self, ino: InodeId, is_released: impl Fn(&Lock) -> bool) {
        self.locks.release_lost(&self.checkpoint, ino, is_released);
    }

    /// Waits until the first session is opened, and returns its lease.
    pub(crate) async fn first_lease(&self) -> Duration {
        *self.first_lease.wait().await
    }

    /// Triggers an immediate renewal.
    pub(crate) fn renew_now(&self) {
        self.renewal_requested.notify_one();
    }

    /// Renews the session because the leader may have changed. A new leader delays the creation of
    /// names until all sessions that may have name reservations have reported them. It delays file
    /// locks in the same way.
    pub(crate) fn report_to_new_leader(&self) {
        if self
            .live_session()
            .is_some_and(|session| session.is_awaited_after_failover())
        {
            self.renew_now();
        }
    }

    /// Completes after a call of [`Self::renew_now`].
    pub(crate) async fn renewal_requested(&self) {
        self.renewal_requested.notified().await;
    }

    /// Records the end of a renewal attempt.
    pub(crate) fn record_renewal(&self) {
        self.renewals.send_modify(|count| *count += 1);
    }

    /// Triggers renewals until `is_done` holds, but no more than `renewals_max` of them.
    pub(crate) async fn renew_until(&self, renewals_max: u32, is_done: impl Fn() -> bool) {
        let mut renewals = self.renewals.subscribe();
        for _ in 0..renewals_max {
            if is_done() {
                return;
            }
            self.renew_now();
            renewals.changed().await.expect("self owns the sender");
        }
    }
}
