//! The client session: opened on demand, renewed six times per lease period, and replaced after it
//! expires.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{ClusterId, ErrorCode, FileId, SessionId};
use dfs_daemon::clock::boot_now_ns;
use dfs_proto::{convert, v1};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use rand::Rng as _;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::{
    MetaClient, metadata,
    pins::{VersionPin, PinSet},
    request_ids::RequestIds,
};
use crate::{Error, ClusterSettings, session_resume::SavedLocks, locks::HeldLocks};

/// Renewals per lease period: five consecutive renewals may fail before the session expires.
const RENEWALS_PER_LEASE: u32 = 6;
/// Timeout for closing the session. If closing fails, the session expires with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A session with the cluster. A writer is bound to the session in which it was opened.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    pub(crate) request_ids: Arc<RequestIds>,
    lost: AtomicBool,
    /// The session cannot expire before this time, according to [`boot_now_ns`].
    leased_until_ns: AtomicU64,
}

impl Session {
    fn new(id: SessionId, seqs: RequestIds) -> Self {
        Self {
            id,
            request_ids: Arc::new(seqs),
            lost: AtomicBool::new(false),
            leased_until_ns: AtomicU64::new(0),
        }
    }

    /// Records that the cluster granted `lease` to a request sent at `sent_ns`.
    fn extend_lease(&self, sent_ns: u64, lease: Duration) {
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

    pub(crate) fn mark_lost(&self) {
        self.lost.store(true, Ordering::Release);
    }
}

/// Cluster identity and settings, received whenever a session is opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterInfo {
    pub(crate) cluster_id: ClusterId,
    pub(crate) settings: ClusterSettings,
}

#[derive(Debug, Default)]
pub(crate) struct SessionState {
    current: RwLock<Option<Arc<Session>>>,
    cluster_info: RwLock<Option<ClusterInfo>>,
    opening: tokio::sync::Mutex<()>,
    renewing: AtomicBool,
    /// Triggers an immediate renewal.
    pub(crate) renew_now: Notify,
    /// Number of finished renewal attempts, successful or not.
    renewals: watch::Sender<u64>,
    pub(crate) pins: Arc<PinSet>,
    pub(crate) locks: HeldLocks,
}

impl SessionState {
    /// Creates the state with no session and with the locks inherited from the previous process.
    pub(crate) fn with_locks(saved: SavedLocks) -> Self {
        Self {
            locks: HeldLocks::with(saved),
            ..Self::default()
        }
    }

    pub(crate) fn cluster_info(&self) -> Option<ClusterInfo> {
        *self.cluster_info.read()
    }

    pub(crate) fn live(&self) -> Option<Arc<Session>> {
        self.current
            .read()
            .clone()
            .filter(|session| !session.is_lost())
    }

    pub(crate) fn pin(&self, file_id: FileId) -> VersionPin {
        self.pins.pin(file_id)
    }
}

impl MetaClient {
    /// Returns the current session, opening one if necessary.
    pub(crate) async fn session(self: &Arc<Self>) -> Result<Arc<Session>, Error> {
        if let Some(session) = self.sessions.live() {
            return Ok(session);
        }
        self.session_slow().await
    }

    // Boxed to break a recursive future type: opening a session starts the renewal task, which
    // opens sessions.
    fn session_slow(self: &Arc<Self>) -> BoxFuture<'_, Result<Arc<Session>, Error>> {
        Box::pin(async move {
            // Callers queue here during an outage. Each waits at most one deadline, after which its
            // own caller has timed out.
            let turn =
                tokio::time::timeout(self.options.deadline, self.sessions.opening.lock()).await;
            let _guard = turn.map_err(|_| {
                Error::new(ErrorCode::TimedOut, "no session could be opened in time")
            })?;
            match self.sessions.live() {
                Some(session) => Ok(session),
                None => self.open_session().await,
            }
        })
    }

    fn start_renewal(self: &Arc<Self>, lease: Duration) {
        if !self.sessions.renewing.swap(true, Ordering::AcqRel) {
            let cluster = self.clone();
            let renewal: BoxFuture<'static, ()> = Box::pin(cluster.run_renewal_loop(lease));
            self.tasks.spawn(renewal);
        }
    }

    async fn open_session(self: &Arc<Self>) -> Result<Arc<Session>, Error> {
        let client_id = self.checkpoint.client_id();
        let request = v1::OpenSessionRequest {
            client_id: convert::id_bytes(client_id.as_bytes()),
            description: self.options.description.clone(),
            pins: vec![],
        };
        let open = || "open a session".to_owned();
        let sent_ns = boot_now_ns();
        // Send the pins now: versions pinned in an expired session could be deleted before the
        // first renewal.
        let method = |c, mut q: v1::OpenSessionRequest| {
            q.pins = file_ids(&self.sessions.pins.delta(true).pins);
            async move { metadata(c).open_session(q).await }
        };
        let response = self.call(&open, request, method).await?;
        self.endpoints.learn(&response.meta_addresses);
        self.clock.observe(sent_ns, response.now_ns);
        let settings = response.settings.unwrap_or_default();
        let info = ClusterInfo {
            cluster_id: convert::cluster_id(&response.cluster_id)?,
            settings: ClusterSettings {
                chunk_size: settings.chunk_size,
                replication: settings.replication,
                write_quorum: settings.write_quorum,
            },
        };
        self.set_cluster_info(info)?;
        let id = SessionId(response.session_id);
        let (seqs_after, leases_to_release, ended) = self.checkpoint.session_opened(client_id, id);
        let session = Arc::new(Session::new(id, RequestIds::after(seqs_after)));
        let lease = Duration::from_millis(response.lease_ms.max(1));
        session.extend_lease(sent_ns, lease);
        if let Some(ended) = ended {
            let locks = self.sessions.locks.lost(ended);
            self.checkpoint.clear_locks();
            tracing::warn!(session = %ended, locks, "the previous process's session has expired and its locks are lost");
        }
        for file_id in leases_to_release {
            self.release_lease_after(&session, file_id, 0);
        }
        *self.sessions.current.write() = Some(session.clone());
        self.start_renewal(lease);
        Ok(session)
    }

    /// Validates and stores the cluster's identity and settings. The cluster id must never change.
    fn set_cluster_info(&self, info: ClusterInfo) -> Result<(), Error> {
        if !(4096..=1 << 30).contains(&info.settings.chunk_size) {
            let message = format!(
                "the cluster has chunks of {} bytes",
                info.settings.chunk_size
            );
            return Err(Error::new(ErrorCode::Incompatible, message));
        }
        let mut slot = self.sessions.cluster_info.write();
        match *slot {
            Some(before) if before.cluster_id != info.cluster_id => {
                let message = format!(
                    "expected cluster {}, found {}",
                    before.cluster_id, info.cluster_id
                );
                Err(Error::new(ErrorCode::WrongCluster, message))
            }
            _ => {
                *slot = Some(info);
                Ok(())
            }
        }
    }

    async fn run_renewal_loop(self: Arc<Self>, mut lease: Duration) {
        let mut renewal = RenewalState::default();
        loop {
            // Up to 10% jitter spreads the renewals of clients that started together.
            let pause = (lease / RENEWALS_PER_LEASE).mul_f64(rand::rng().random_range(0.9..1.0));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.sessions.renew_now.notified() => {}
                () = self.stop.cancelled() => return,
            }
            tokio::select! {
                renewed = self.renew(&mut renewal, lease) => lease = renewed.unwrap_or(lease),
                () = self.stop.cancelled() => return,
            }
            self.sessions.renewals.send_modify(|count| *count += 1);
        }
    }

    /// If the lease of `session` has run out, renews immediately to find out whether the session
    /// has expired. The periodic renewal could come much later, because its timer stops while the
    /// machine is suspended. Gives up after one deadline.
    pub(crate) async fn verify_session(&self, session: &Session) {
        let mut renewals = self.sessions.renewals.subscribe();
        let confirmed = async {
            // The first renewal to finish may have started before the machine was suspended.
            for _ in 0..2 {
                if session.is_lost() || !session.lease_may_be_expired() {
                    return;
                }
                self.sessions.renew_now.notify_one();
                if renewals.changed().await.is_err() {
                    return;
                }
            }
        };
        if tokio::time::timeout(self.options.deadline, confirmed)
            .await
            .is_err()
        {
            tracing::debug!(session = %session.id, "cannot determine whether the session has expired");
        }
    }

    async fn renew(self: &Arc<Self>, renewal: &mut RenewalState, lease: Duration) -> Option<Duration> {
        let session = match self.session().await {
            Ok(session) => session,
            Err(error) => {
                tracing::warn!(%error, "no session; retrying");
                return None;
            }
        };
        if renewal.session != Some(session.id) {
            *renewal = RenewalState {
                session: Some(session.id),
                full: true,
                term: 0,
            };
        }
        // At most two calls. If the leader still wants the full pin set, it gets it at the next
        // renewal.
        let mut lease = lease;
        for _ in 0..2 {
            lease = self.renew_once(&session, renewal, lease).await?;
            if !renewal.full {
                break;
            }
        }
        Some(lease)
    }

    async fn renew_once(
        self: &Arc<Self>,
        session: &Arc<Session>,
        renewal: &mut RenewalState,
        lease: Duration,
    ) -> Option<Duration> {
        let delta = self.sessions.pins.delta(renewal.full);
        let made = Instant::now();
        let sent_ns = boot_now_ns();
        let request = v1::RenewSessionRequest {
            session_id: session.id.0,
            full: delta.full,
            pins: file_ids(&delta.pins),
            unpins: file_ids(&delta.unpins),
            leader_term: renewal.term,
            locks: if delta.full {
                self.sessions.locks.of_session(session.id)
            } else {
                vec![]
            },
            age_ms: 0,
        };
        let operation = || format!("renew session {}", session.id);
        let deadline = Instant::now() + lease.min(self.options.deadline);
        let renew = |c, mut q: v1::RenewSessionRequest| {
            q.age_ms = u32::try_from(made.elapsed().as_millis()).unwrap_or(u32::MAX);
            async move { metadata(c).renew_session(q).await }
        };
        match self.call_until(deadline, &operation, request, renew).await {
            Ok(response) => {
                self.endpoints.learn(&response.meta_addresses);
                self.clock.observe(sent_ns, response.now_ns);
                let was_full = delta.full;
                if was_full || (response.leader_term == renewal.term && !response.need_full) {
                    self.sessions.pins.acknowledge(delta);
                }
                renewal.full =
                    response.need_full || (!was_full && response.leader_term != renewal.term);
                renewal.term = response.leader_term;
                let lease = Duration::from_millis(response.lease_ms.max(1));
                session.extend_lease(sent_ns, lease);
                Some(lease)
            }
            Err(failed) if failed.error.code == ErrorCode::SessionExpired => {
                self.session_lost(session);
                // Open a new session immediately to restore the pins.
                self.session().await.ok();
                None
            }
            Err(failed) => {
                // The leader may or may not have applied the delta, so send the full pin set next
                // time.
                renewal.full = true;
                tracing::warn!(error = %failed.error, "session renewal failed; retrying");
                None
            }
        }
    }

    /// Records that `session` has expired, and its locks with it.
    pub(crate) fn session_lost(&self, session: &Arc<Session>) {
        if !session.is_lost() {
            let locks = self.sessions.locks.lost(session.id);
            self.checkpoint.clear_locks();
            tracing::warn!(session = %session.id, locks, "session expired: its locks and uncommitted writes are lost");
        }
        session.mark_lost();
    }

    /// Closes the session, which would otherwise last until its lease expires.
    pub(crate) async fn close_session(self: &Arc<Self>) {
        let session = self.sessions.current.write().take();
        let Some(session) = session.filter(|session| !session.is_lost()) else {
            return;
        };
        session.mark_lost();
        let request = v1::CloseSessionRequest {
            session_id: session.id.0,
        };
        let operation = || format!("close session {}", session.id);
        let deadline = Instant::now() + CLOSE_TIMEOUT.min(self.options.deadline);
        let close = |c, q| async move { metadata(c).close_session(q).await };
        if let Err(failed) = self.call_until(deadline, &operation, request, close).await {
            tracing::info!(error = %failed.error, "cannot close the session; it will expire with its lease");
        }
    }
}

fn file_ids(ids: &[FileId]) -> Vec<Bytes> {
    ids.iter()
        .map(|id| convert::id_bytes(id.as_bytes()))
        .collect()
}

/// Renewal state of one session.
#[derive(Debug, Default)]
struct RenewalState {
    session: Option<SessionId>,
    full: bool,
    term: u64,
}
