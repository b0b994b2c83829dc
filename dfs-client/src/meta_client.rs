//! The client's connection to the metadata cluster: the session, mutations and reservations.
//!
//! The session is opened on demand, renewed six times per lease period, and replaced after it
//! expires.
//!
//! Mutations are applied exactly once: each is retried with the same sequence number until it gets
//! a response or the deadline expires, even if its caller is cancelled.

mod completion;
mod owned_dirs;
mod pins;
mod request_ids;
mod reservations;
mod seals;
mod session;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use dfs_common::{
    Attr, ErrorCode, InodeId, SessionId, SubvolumeId, UploadId,
    commit::{INODE_LEASE_MAX, NameReservation},
    id::Pin,
};
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, MutateRequest, MutateResponse, mutate_request::Op, reserve_name_response},
};
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{FollowerClient, LeaderClient, LeaderOptions, metadata_service},
    request_id,
    security::Dialer,
    staleness::STALENESS_RANGE,
    transport::Channel,
};
use dfs_sys::clock::boot_now_ns;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use rand::Rng as _;
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Request, Response, Status};

use crate::{
    ClusterClock, ClusterSettings, Error, Options, cancellation,
    client::EntryName,
    locks::HeldLocks,
    session_resume::{SavedLocks, SavedSession, SessionCheckpoint},
};
use completion::RunToCompletion;
use pins::PinSet;
use request_ids::RequestIds;

pub use pins::PinGuard;
pub(crate) use reservations::{InheritedAttr, Reservation};
pub(crate) use seals::seal_later;
pub(crate) use session::{ClusterInfo, Session};

/// Interval at which a request without a response triggers a probe for a new leader. Longer than
/// any healthy response takes, and short enough that a frozen leader costs less than a second.
const PROBE_INTERVAL: Duration = Duration::from_millis(700);
/// Backoff while there is no leader. An election takes about a second, so short delays find the new
/// leader quickly.
const FAILOVER_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(20),
    max: Duration::from_millis(250),
};
/// Renewals per lease period: five consecutive renewals may fail before the session expires.
const RENEWALS_PER_LEASE: u32 = 6;
/// Timeout for closing the session. If closing fails, the session expires with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Renewal interval while the session holds a reservation, which a new leader must learn quickly.
const RESERVATION_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time that a change waits to learn whether its session has expired.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Size of a session's first range of inode numbers. Each further range is twice as large.
const INODE_LEASE_MIN: u32 = 1024;
/// The deadline of a request that has none.
const NO_DEADLINE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// Maximum number of mutations in flight.
const MUTATIONS_MAX: usize = 512;

/// How long a request is retried while the cluster is unavailable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Retry {
    /// Until the deadline, or with [`Options::hard`] until the caller is cancelled.
    UntilDeadline,
    /// Until the client is closed.
    Forever,
}

/// Whether a reservation may be shared with another creator of the same name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReserveMode {
    Shared,
    Exclusive,
}

pub(crate) enum ReserveOutcome {
    Reserved(Reservation),
    /// The name exists, and refers to this inode.
    Exists(Attr),
}

/// Connection to the metadata cluster, with the session state.
pub(crate) struct MetaClient {
    pub(crate) options: Options,
    pub(crate) leader: Arc<LeaderClient>,
    /// Serves the reads if [`Options::max_staleness`] is set.
    followers: Option<FollowerClient>,
    pub(crate) sessions: SessionState,
    pub(crate) checkpoint: SessionCheckpoint,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    mutation_permits: Semaphore,
    /// The latest error after which a request was retried, to explain a stalled operation.
    last_retried: Mutex<Option<(Instant, RpcError)>>,
}

#[derive(Debug, Default)]
pub(crate) struct SessionState {
    current: RwLock<Option<Arc<Session>>>,
    cluster_info: RwLock<Option<ClusterInfo>>,
    open_lock: tokio::sync::Mutex<()>,
    renewal_started: AtomicBool,
    /// Triggers an immediate renewal.
    pub(crate) renew_now: Notify,
    /// Number of finished renewal attempts, successful or not.
    renewals: watch::Sender<u64>,
    /// Version of the leader's trust bundle, sent after each successful renewal.
    bundle_version: watch::Sender<u64>,
    pub(crate) pins: Arc<PinSet>,
    pub(crate) locks: HeldLocks,
}

impl SessionState {
    /// Creates the state with no session and with the locks inherited from the previous process.
    pub(crate) fn with_locks(saved: SavedLocks) -> Self {
        Self {
            locks: HeldLocks::from_saved(saved),
            ..Self::default()
        }
    }

    pub(crate) fn cluster_info(&self) -> Option<ClusterInfo> {
        *self.cluster_info.read()
    }

    pub(crate) fn live_session(&self) -> Option<Arc<Session>> {
        self.current
            .read()
            .clone()
            .filter(|session| !session.is_lost())
    }

    pub(crate) fn pin(&self, pin: Pin) -> PinGuard {
        self.pins.pin(pin)
    }
}

impl MetaClient {
    pub(crate) fn new(options: Options, saved: Option<SavedSession>) -> Result<Arc<Self>, Error> {
        let (checkpoint, locks) = saved.map(SessionCheckpoint::new).unwrap_or_default();
        let stop = CancellationToken::new();
        let leader_options = LeaderOptions {
            connect_timeout: options.connect_timeout,
            rpc_timeout: options.rpc_timeout,
            failover_backoff: BackoffPolicy {
                initial: FAILOVER_BACKOFF.initial.min(options.retry.initial),
                max: FAILOVER_BACKOFF.max,
            },
            overload_backoff: options.retry,
            attempts_max: options.retry_attempts_max,
            probe_interval: Some(PROBE_INTERVAL),
            shutdown: stop.clone(),
        };
        let dialer = Dialer::to_meta(&options.credentials);
        let leader = Arc::new(LeaderClient::new(&options.meta, dialer, leader_options)?);
        let followers = match options.max_staleness {
            Some(bound) if !STALENESS_RANGE.contains(&bound) => {
                let operation =
                    format!("use a max_staleness of {bound:?}, outside of {STALENESS_RANGE:?}");
                return Err(Error::rejected(ErrorCode::InvalidArgument, operation));
            }
            Some(bound) => Some(FollowerClient::new(leader.clone(), bound)),
            None => None,
        };
        Ok(Arc::new(Self {
            leader,
            followers,
            sessions: SessionState::with_locks(locks),
            checkpoint,
            clock: Arc::default(),
            options,
            tasks: TaskTracker::new(),
            stop,
            mutation_permits: Semaphore::new(MUTATIONS_MAX),
            last_retried: Mutex::default(),
        }))
    }

    /// Keeps the credentials current until the client is closed.
    pub(crate) async fn keep_credentials_fresh(self: Arc<Self>) {
        let refresh = dfs_rpc::refresh::keep_fresh_on_demand(
            &self.options.credentials,
            &self.leader,
            self.sessions.bundle_version.subscribe(),
        );
        self.stop.run_until_cancelled(refresh).await;
    }

    /// Calls `method` on the leader, retrying until the configured deadline. `operation` is a
    /// verb phrase for the error message.
    pub(crate) async fn call<Q, R, F, Fut>(
        &self,
        operation: &str,
        request: Q,
        method: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.call_with_retry(Retry::UntilDeadline, operation, request, method)
            .await
    }

    async fn call_with_retry<Q, R, F, Fut>(
        &self,
        retry: Retry,
        operation: &str,
        request: Q,
        method: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let now = Instant::now();
        let deadline = now + self.options.deadline;
        let is_bounded = retry == Retry::UntilDeadline && !self.options.hard;
        let limit = if is_bounded {
            deadline
        } else {
            now + NO_DEADLINE
        };
        self.call_until(limit, operation, request, |channel, request| {
            // The RPC is boxed, because each layer that wraps a future by value doubles its size.
            let gives_up = !is_bounded && Instant::now() >= deadline && !self.keeps_retrying(retry);
            attempt_or_cancel((!gives_up).then(|| Box::pin(method(channel, request))))
        })
        .await
    }

    /// Like [`Self::call`], for a read that a follower may serve if [`Options::max_staleness`] is
    /// set.
    pub(crate) async fn read<Q, R, F, Fut>(
        &self,
        operation: &str,
        request: Q,
        method: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let deadline = Instant::now() + self.options.deadline;
        let hard = self.options.hard;
        let limit = if hard {
            deadline + NO_DEADLINE
        } else {
            deadline
        };
        let attempt = |channel, request| {
            let gives_up = hard && Instant::now() >= deadline && !self.waits_past_deadline();
            attempt_or_cancel((!gives_up).then(|| Box::pin(method(channel, request))))
        };
        self.read_until(limit, Duration::ZERO, operation, request, attempt)
            .await
    }

    /// Like [`Self::read`], with an explicit deadline. The server may delay its response by
    /// `long_poll`.
    pub(crate) async fn read_until<Q, R, F, Fut>(
        &self,
        deadline: Instant,
        long_poll: Duration,
        operation: &str,
        request: Q,
        method: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let Some(followers) = &self.followers else {
            let attempt = |channel, request| method(channel, Request::new(request));
            return self
                .call_long_poll(deadline, long_poll, operation, request, attempt)
                .await;
        };
        Box::pin(followers.call(deadline, long_poll, request, method))
            .await
            .map_err(|source| Error::Leader {
                operation: operation.to_owned(),
                source,
            })
    }

    /// Makes later follower reads include every change that has been acknowledged so far.
    pub(crate) async fn catch_up_with_leader(&self) -> Result<(), Error> {
        let Some(followers) = &self.followers else {
            return Ok(());
        };
        Box::pin(followers.catch_up(Instant::now() + self.options.deadline))
            .await
            .map_err(|source| Error::Leader {
                operation: "catch up with the metadata leader".to_owned(),
                source,
            })
    }

    /// Returns the address of the node that serves follower reads, if there are any.
    pub(crate) fn follower_read_node(&self) -> Option<Arc<str>> {
        self.followers.as_ref()?.serving_node()
    }

    /// Returns the session for a read. Follower reads must not wait for a leader, so they use the
    /// last session even if it has expired. The renewal task replaces it and restores the pins.
    pub(crate) async fn session_for_read(self: &Arc<Self>) -> Result<Arc<Session>, Error> {
        let last = self.sessions.current.read().clone();
        match last.filter(|_| self.followers.is_some()) {
            Some(session) => Ok(session),
            None => self.session().await,
        }
    }

    /// Returns whether an operation whose deadline has passed goes on waiting for the cluster.
    pub(crate) fn waits_past_deadline(&self) -> bool {
        self.keeps_retrying(Retry::UntilDeadline)
    }

    /// Returns whether a request whose deadline has passed is retried further.
    pub(crate) fn keeps_retrying(&self, retry: Retry) -> bool {
        let is_wanted = match retry {
            Retry::UntilDeadline => self.options.hard && !cancellation::is_cancelled(),
            Retry::Forever => true,
        };
        is_wanted && !self.stop.is_cancelled()
    }

    /// Awaits `work`, which waits for other requests. Returns `None` if the deadline ends the wait.
    async fn wait_within_deadline<T>(
        &self,
        retry: Retry,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = std::pin::pin!(work);
        loop {
            match tokio::time::timeout(self.options.deadline, &mut work).await {
                Ok(output) => return Some(output),
                Err(_) if self.keeps_retrying(retry) => {}
                Err(_) => return None,
            }
        }
    }

    /// Records why a request to a metadata or storage node is being retried.
    pub(crate) fn record_retry(&self, error: RpcError) {
        *self.last_retried.lock() = Some((Instant::now(), error));
    }

    /// Returns the error for an operation whose deadline expired while it waited for other requests.
    pub(crate) fn stalled(&self, operation: String) -> Error {
        let deadline = self.options.deadline;
        let last_retried = self.last_retried.lock().clone();
        let cause = match last_retried {
            Some((at, error)) if at.elapsed() <= deadline => error,
            _ => RpcError::new(ErrorCode::TimedOut, "the cluster does not respond"),
        };
        Error::Stalled {
            operation,
            deadline,
            cause,
        }
    }

    /// Runs `work` on the caller's task, and finishes it in a new task if the caller is cancelled.
    pub(crate) fn run_to_completion<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> RunToCompletion<'_, T> {
        let work = request_id::propagate(cancellation::inherit(work));
        RunToCompletion::new(&self.tasks, Box::pin(work))
    }

    /// Like [`Self::call`], with an explicit deadline.
    pub(crate) async fn call_until<Q, R, F, Fut>(
        &self,
        deadline: Instant,
        operation: &str,
        request: Q,
        method: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.call_long_poll(deadline, Duration::ZERO, operation, request, method)
            .await
    }

    /// Like [`Self::call_until`], for a request that the leader may hold for `wait`.
    pub(crate) async fn call_long_poll<Q, R, F, Fut>(
        &self,
        deadline: Instant,
        wait: Duration,
        operation: &str,
        request: Q,
        method: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let attempts = AtomicU32::new(0);
        let attempt = |channel| {
            if attempts.fetch_add(1, Ordering::Relaxed) > 0 {
                self.report_to_new_leader();
            }
            let response = method(channel, request.clone());
            async move {
                response.await.inspect_err(|status| {
                    let error = RpcError::from(status.clone());
                    if error.code.is_retryable() {
                        self.record_retry(error);
                    }
                })
            }
        };
        self.leader
            .call_long_poll(deadline, wait, attempt)
            .await
            .map_err(|source| Error::Leader {
                operation: operation.to_owned(),
                source,
            })
    }

    /// Renews the session because the leader may have changed. A new leader delays the creation of
    /// names until it knows the reservations of all sessions that may have any.
    pub(crate) fn report_to_new_leader(&self) {
        let session = self.sessions.live_session();
        if session.is_some_and(|session| session.has_leased_inodes.load(Ordering::Relaxed)) {
            self.sessions.renew_now.notify_one();
        }
    }

    /// Returns the current session, opening one if necessary.
    pub(crate) async fn session(self: &Arc<Self>) -> Result<Arc<Session>, Error> {
        if let Some(session) = self.sessions.live_session() {
            return Ok(session);
        }
        self.session_slow().await
    }

    // Boxed to break a recursive future type: opening a session starts the renewal task, which
    // opens sessions.
    fn session_slow(self: &Arc<Self>) -> BoxFuture<'_, Result<Arc<Session>, Error>> {
        Box::pin(async move {
            // Callers queue here during an outage. Limit the wait to one deadline, because the
            // operation has timed out by then.
            let lock = self.sessions.open_lock.lock();
            let guard = self.wait_within_deadline(Retry::UntilDeadline, lock).await;
            let _guard = guard.ok_or(Error::SessionTimeout {
                deadline: self.options.deadline,
            })?;
            match self.sessions.live_session() {
                Some(session) => Ok(session),
                None => self.open_session().await,
            }
        })
    }

    fn start_renewal(self: &Arc<Self>, lease: Duration) {
        if !self.sessions.renewal_started.swap(true, Ordering::AcqRel) {
            let meta = self.clone();
            let renewal: BoxFuture<'static, ()> = Box::pin(meta.run_renewal_loop(lease));
            self.tasks.spawn(renewal);
        }
    }

    async fn open_session(self: &Arc<Self>) -> Result<Arc<Session>, Error> {
        let client_id = self.checkpoint.client_id();
        let request = v1::OpenSessionRequest {
            client_id: convert::id_bytes(client_id.as_bytes()),
            description: self.options.description.clone(),
            pins: None,
        };
        let sent_ns = boot_now_ns();
        // Send the pins now: files pinned in an expired session could be deleted before the
        // first renewal.
        let response = self
            .call(
                "open a session",
                request,
                |c, mut q: v1::OpenSessionRequest| {
                    q.pins = Some(convert::pins_to_wire(self.sessions.pins.delta(true).pins));
                    async move { metadata_service(c).open_session(q).await }
                },
            )
            .await?;
        self.leader.update_voters(&response.meta_addresses);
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
        let (seqs_after, previous_session) = self.checkpoint.session_opened(client_id, id);
        let session = Arc::new(Session::new(id, RequestIds::after(seqs_after)));
        let lease = Duration::from_millis(response.lease_ms.max(1));
        session.extend_lease(sent_ns, lease);
        if let Some(expired_session) = previous_session.filter(|previous| *previous != id) {
            let locks = self.sessions.locks.lost(expired_session);
            self.checkpoint.clear_locks();
            tracing::warn!(session = %expired_session, locks, "the previous process's session has expired and its locks are lost");
        }
        if previous_session == Some(id) {
            // The first renewal ends the previous process's pins.
            session.has_leased_inodes.store(true, Ordering::Relaxed);
            self.leader.probe_during_long_polls();
            self.sessions.renew_now.notify_one();
        }
        *self.sessions.current.write() = Some(session.clone());
        self.start_renewal(lease);
        Ok(session)
    }

    /// Validates and stores the cluster's identity and settings. The cluster id must never change.
    fn set_cluster_info(&self, info: ClusterInfo) -> Result<(), Error> {
        if !(4096..=1 << 30).contains(&info.settings.chunk_size) {
            return Err(Error::UnsupportedChunkSize {
                bytes: info.settings.chunk_size,
            });
        }
        let mut slot = self.sessions.cluster_info.write();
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

    async fn run_renewal_loop(self: Arc<Self>, mut lease: Duration) {
        let mut renewal = RenewalState::default();
        loop {
            // Up to 10% jitter spreads the renewals of clients that started together.
            let delay = (lease / RENEWALS_PER_LEASE).mul_f64(rand::rng().random_range(0.9..1.0));
            tokio::select! {
                () = self.renewal_due(Instant::now() + delay) => {}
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

    /// Waits until `due`, or for a shorter time while the session holds a reservation. Polls for
    /// reservations, because a notification would cost a wake-up for each new file.
    async fn renewal_due(&self, due: Instant) {
        loop {
            let session = self.sessions.live_session();
            let Some(session) =
                session.filter(|session| session.has_leased_inodes.load(Ordering::Relaxed))
            else {
                return tokio::time::sleep_until(due).await;
            };
            let next_check = due.min(Instant::now() + RESERVATION_RENEWAL_INTERVAL);
            tokio::time::sleep_until(next_check).await;
            if next_check == due || session.reservations.holds_any() {
                return;
            }
        }
    }

    /// Returns the current session. If its lease has run out locally, first renews it to learn
    /// whether the cluster has expired it. The periodic renewal could come much later, because timers
    /// stop while the machine is suspended. Without a prompt response, the session is kept.
    pub(crate) async fn verified_session(self: &Arc<Self>) -> Result<Arc<Session>, Error> {
        let session = self.session().await?;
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
        if tokio::time::timeout(VERIFY_TIMEOUT.min(self.options.deadline / 2), confirmed)
            .await
            .is_err()
        {
            tracing::debug!(session = %session.id, "cannot determine whether the session has expired");
        }
        self.session().await
    }

    /// Waits until the leader has acknowledged `pins`, which the caller holds.
    ///
    /// # Errors
    /// The deadline expired.
    pub(crate) async fn report_pins(&self, pins: &[Pin]) -> Result<(), Error> {
        let mut renewals = self.sessions.renewals.subscribe();
        let acknowledged = async {
            while !pins
                .iter()
                .all(|pin| self.sessions.pins.is_acknowledged(*pin))
            {
                self.sessions.renew_now.notify_one();
                renewals.changed().await.ok()?;
            }
            Some(())
        };
        let outcome = tokio::time::timeout(self.options.deadline, acknowledged).await;
        outcome.ok().flatten().ok_or_else(|| {
            Error::rejected(ErrorCode::TimedOut, "report pins to the metadata leader")
        })
    }

    async fn renew(
        self: &Arc<Self>,
        renewal: &mut RenewalState,
        lease: Duration,
    ) -> Option<Duration> {
        let session = match self.session().await {
            Ok(session) => session,
            Err(error) => {
                tracing::warn!(%error, "no session; retrying");
                return None;
            }
        };
        if renewal.session != Some(session.id) {
            *renewal = RenewalState::new(session.id);
        }
        // Send at most two renewals. If the leader still needs the full pin set, the next periodic
        // renewal sends it.
        let mut lease = lease;
        for _ in 0..2 {
            let Some(renewed) = self.renew_once(&session, renewal, lease).await else {
                if session.is_lost() && !self.stop.is_cancelled() {
                    // Open a new session immediately to restore the pins. A failure is logged by
                    // the next renewal.
                    self.session().await.ok();
                }
                return None;
            };
            lease = renewed;
            if !renewal.needs_full_report {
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
        let delta = self.sessions.pins.delta(renewal.needs_full_report);
        let created = Instant::now();
        let sent_ns = boot_now_ns();
        let request = v1::RenewSessionRequest {
            session_id: session.id.0,
            full: delta.full,
            pins: Some(convert::pins_to_wire(delta.pins.iter().copied())),
            unpins: Some(convert::pins_to_wire(delta.unpins.iter().copied())),
            leader_term: renewal.term,
            locks: if delta.full {
                self.sessions.locks.session_locks_to_wire(session.id)
            } else {
                vec![]
            },
            age_ms: 0,
            reservations: Vec::new(),
        };
        let deadline = Instant::now() + lease.min(self.options.deadline);
        // Not `call_until`, whose retries would trigger further renewals.
        let attempt = |channel| {
            let mut request = request.clone();
            // A follower read can still open a file that was unlinked this long ago, so garbage
            // collection must treat the pins as that much older.
            let age = created.elapsed() + self.options.max_staleness.unwrap_or_default();
            request.age_ms = u32::try_from(age.as_millis()).unwrap_or(u32::MAX);
            request.reservations = session.reservations.held_to_wire();
            async move { metadata_service(channel).renew_session(request).await }
        };
        match self.leader.call(deadline, attempt).await {
            Ok(response) => {
                self.leader.update_voters(&response.meta_addresses);
                self.clock.observe(sent_ns, response.now_ns);
                self.sessions
                    .bundle_version
                    .send_replace(response.bundle_version);
                let was_full = delta.full;
                if was_full || (response.leader_term == renewal.term && !response.need_full) {
                    self.sessions.pins.acknowledge(delta);
                }
                renewal.needs_full_report =
                    response.need_full || (!was_full && response.leader_term != renewal.term);
                renewal.term = response.leader_term;
                let lease = Duration::from_millis(response.lease_ms.max(1));
                session.extend_lease(sent_ns, lease);
                Some(lease)
            }
            Err(error) if error.code() == ErrorCode::SessionExpired => {
                self.mark_session_lost(session);
                None
            }
            Err(error) => {
                // The leader may or may not have applied the delta, so send the full pin set next
                // time.
                renewal.needs_full_report = true;
                tracing::warn!(%error, session = %session.id, "session renewal failed; retrying");
                None
            }
        }
    }

    /// Records that `session` has expired, and its locks with it.
    pub(crate) fn mark_session_lost(&self, session: &Arc<Session>) {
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
        let deadline = Instant::now() + CLOSE_TIMEOUT.min(self.options.deadline);
        if let Err(error) = self
            .call_until(
                deadline,
                &format!("close session {}", session.id),
                request,
                |c, q| async move { metadata_service(c).close_session(q).await },
            )
            .await
        {
            tracing::info!(%error, "cannot close the session; it will expire with its lease");
        }
    }

    /// Marks `session` as lost if `error` says that it has expired.
    fn check_expiry(&self, session: &Arc<Session>, error: &Error) {
        if error.code() == ErrorCode::SessionExpired {
            self.mark_session_lost(session);
        }
    }

    /// Runs a mutation that does not depend on a session's state. If the session expired before the
    /// mutation was applied, retries it in a new session.
    pub(crate) async fn mutate(
        self: &Arc<Self>,
        operation: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        let meta = self.clone();
        let retry = Retry::UntilDeadline;
        self.run_to_completion(async move {
            let session = meta.session().await?;
            match meta
                .mutate_in_session(&session, retry, &operation, op.clone())
                .await
            {
                Err(error)
                    if error.code() == ErrorCode::SessionExpired && !error.is_ambiguous() => {}
                result => return result,
            }
            let session = meta.session().await?;
            Box::pin(meta.mutate_in_session(&session, retry, &operation, op)).await
        })
        .await
    }

    /// Runs a mutation in `session`. If the future is dropped, the mutation may still be applied.
    pub(crate) async fn mutate_in_session(
        &self,
        session: &Arc<Session>,
        retry: Retry,
        operation: &str,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        // Follower reads might not include the client's own change.
        if self.followers.is_some() {
            return Err(Error::rejected(ErrorCode::ReadOnly, operation));
        }
        if session
            .reservations
            .has_abandoned(|reservation| may_block(reservation, &op))
        {
            Box::pin(self.send_abandon(session)).await?;
        }
        let admission = async {
            let permit = self.mutation_permits.acquire().await;
            (permit, session.request_ids.next().await)
        };
        let Some((_permit, seq)) = self.wait_within_deadline(retry, admission).await else {
            return Err(Error::MutationBacklog {
                operation: operation.to_owned(),
            });
        };
        session.owned_dirs.lock().record(&op);
        let is_mkdir = matches!(op, Op::Mkdir(_));
        let request = MutateRequest {
            session_id: session.id.0,
            seq: seq.number,
            acked: session.request_ids.acked(),
            op: Some(op),
        };
        let sent_ns = boot_now_ns();
        let replicas_missing_since = &OnceLock::new();
        let response = self
            .call_with_retry(
                retry,
                operation,
                request,
                |channel, request: MutateRequest| async move {
                    if request.op.as_ref().is_some_and(is_destructive)
                        && cancellation::is_cancelled()
                    {
                        let message = "the caller has cancelled the operation";
                        return Err(RpcError::new(ErrorCode::NotPermitted, message).into());
                    }
                    metadata_service(channel)
                        .mutate(request)
                        .await
                        .map_err(|status| {
                            // All replicas of an uploaded chunk are gone. That may be permanent, and a
                            // sequence number that stays open would eventually block all other mutations.
                            let error = RpcError::from(status.clone());
                            let is_final = error.code == ErrorCode::NotEnoughNodes
                                && !self.options.hard
                                && replicas_missing_since.get_or_init(Instant::now).elapsed()
                                    >= self.options.deadline;
                            if is_final {
                                RpcError::new(ErrorCode::Io, error.message).into()
                            } else {
                                status
                            }
                        })
                },
            )
            .await
            .inspect_err(|error| self.check_expiry(session, error))?;
        self.clock.observe(sent_ns, response.now_ns);
        let mut owned_dirs = session.owned_dirs.lock();
        if let Some(dir) = response.attr.as_ref().filter(|_| is_mkdir) {
            owned_dirs.insert(InodeId(dir.ino));
        }
        for dir in &response.leased_dirs {
            owned_dirs.extend_lease(InodeId(*dir), sent_ns);
        }
        Ok(response)
    }

    /// Returns whether a directory lease proves that `name` does not exist in `dir`.
    pub(crate) fn is_name_absent(&self, dir: InodeId, name: &[u8]) -> bool {
        self.sessions.live_session().is_some_and(|session| {
            let owned_dirs = session.owned_dirs.lock();
            owned_dirs.is_absent(dir, name, boot_now_ns())
        })
    }

    /// Returns the current session and an unused inode number.
    pub(crate) async fn allocate_inode(self: &Arc<Self>) -> Result<(Arc<Session>, InodeId), Error> {
        let mut session = self.session().await?;
        let mut result = self.allocate_inode_in(&session, Retry::UntilDeadline).await;
        if result.is_err() && session.is_lost() {
            session = self.session().await?;
            result = self.allocate_inode_in(&session, Retry::UntilDeadline).await;
        }
        Ok((session, result?))
    }

    /// Returns an unused inode number. Leased ranges are never checkpointed, so a process that
    /// resumes the session cannot reuse a number.
    pub(crate) async fn allocate_inode_in(
        &self,
        session: &Arc<Session>,
        retry: Retry,
    ) -> Result<InodeId, Error> {
        let operation = "lease inode numbers";
        let lease = self
            .wait_within_deadline(retry, session.inodes.lock())
            .await;
        let mut lease = lease.ok_or_else(|| self.stalled(operation.to_owned()))?;
        loop {
            if let Some(ino) = lease.unused.next() {
                return Ok(InodeId(ino));
            }
            if !session.has_leased_inodes.swap(true, Ordering::Relaxed) {
                // From now on, a new leader waits for this session.
                self.leader.probe_during_long_polls();
                // Makes the renewal task start watching for reservations.
                self.sessions.renew_now.notify_one();
            }
            let count = (lease.count * 2).clamp(INODE_LEASE_MIN, INODE_LEASE_MAX);
            let op = Op::LeaseInodes(v1::LeaseInodes { count });
            let first = Box::pin(self.mutate_in_session(session, retry, operation, op))
                .await?
                .first_ino;
            if first == 0 {
                return Err(Error::MissingField { field: "first_ino" });
            }
            lease.unused = first..first.saturating_add(count.into());
            lease.count = count;
        }
    }

    /// Reserves a name for a new file. A shared reservation may have another creator's inode number.
    pub(crate) async fn reserve_name(
        self: &Arc<Self>,
        session: &Arc<Session>,
        name: NameReservation,
        mode: ReserveMode,
    ) -> Result<ReserveOutcome, Error> {
        if session.reservations.has_abandoned(|other| {
            other.ino == name.ino || (other.parent == name.parent && other.name == name.name)
        }) {
            Box::pin(self.send_abandon(session)).await?;
        }
        let operation = format!("create {}", EntryName(name.parent, &name.name));
        let request = v1::ReserveNameRequest {
            session_id: session.id.0,
            reservation: Some((&name).into()),
            exclusive: mode == ReserveMode::Exclusive,
        };
        let dir = name.parent;
        // Abandons the name if this future is dropped or the response is lost.
        let requested = Reservation::requested(self.clone(), session.clone(), name);
        let sent_ns = boot_now_ns();
        let response = self.call(&operation, request, |c, q| async move {
            metadata_service(c).reserve_name(q).await
        });
        let response = match response.await {
            Ok(response) => response,
            Err(error) => {
                self.check_expiry(session, &error);
                if !error.is_ambiguous() {
                    requested.refused();
                }
                return Err(error);
            }
        };
        self.clock.observe(sent_ns, response.now_ns);
        if response.is_dir_leased {
            session.owned_dirs.lock().extend_lease(dir, sent_ns);
        }
        match response.result {
            Some(reserve_name_response::Result::Reserved(granted)) => {
                let inherited = InheritedAttr {
                    subvolume: SubvolumeId(response.subvolume),
                    write_once: response.write_once,
                };
                let reservation = requested.granted(granted.into(), inherited);
                Ok(ReserveOutcome::Reserved(reservation))
            }
            Some(reserve_name_response::Result::Existing(attr)) => {
                requested.refused();
                Ok(ReserveOutcome::Exists(attr.try_into()?))
            }
            None => Err(Error::MissingField { field: "result" }),
        }
    }

    /// Asks the leader, in the background, to delete the uncommitted chunks of `upload_id`. No commit
    /// of theirs may be unresolved.
    pub(crate) fn abandon_upload(self: &Arc<Self>, session: &Arc<Session>, upload_id: UploadId) {
        session.reservations.abandon_upload(upload_id);
        self.spawn_abandon(session);
    }

    fn spawn_abandon(self: &Arc<Self>, session: &Arc<Session>) {
        // Without a runtime the process is exiting, and the session ends with it.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        if session.is_lost() || self.stop.is_cancelled() {
            return;
        }
        let meta = self.clone();
        let session = session.clone();
        let abandon = async move {
            if let Some(Err(error)) = meta
                .stop
                .run_until_cancelled(meta.send_abandon(&session))
                .await
            {
                // Renewals end the reservations too, and the chunks become orphans.
                tracing::debug!(%error, "cannot report abandoned files");
            }
        };
        self.tasks.spawn_on(abandon, &runtime);
    }

    /// Reports all abandoned reservations and uploads of `session` to the leader.
    async fn send_abandon(&self, session: &Arc<Session>) -> Result<(), Error> {
        let operation = "release abandoned files";
        let guard = self
            .wait_within_deadline(Retry::UntilDeadline, session.abandon_lock.lock())
            .await;
        let _guard = guard.ok_or_else(|| self.stalled(operation.to_owned()))?;
        let Some(request) = session.reservations.abandon_request(session.id.0) else {
            return Ok(());
        };
        self.call(operation, request.clone(), |c, q| async move {
            metadata_service(c).abandon(q).await
        })
        .await
        .inspect_err(|error| self.check_expiry(session, error))?;
        session.reservations.acknowledge(&request);
        Ok(())
    }
}

/// Renewal state of one session.
#[derive(Debug, Default)]
struct RenewalState {
    session: Option<SessionId>,
    needs_full_report: bool,
    term: u64,
}

impl RenewalState {
    fn new(session: SessionId) -> Self {
        Self {
            session: Some(session),
            needs_full_report: true,
            term: 0,
        }
    }
}

/// Awaits an attempt; `None` stands for one that was not made because its caller is gone.
async fn attempt_or_cancel<R>(
    attempt: Option<impl Future<Output = Result<R, Status>>>,
) -> Result<R, Status> {
    match attempt {
        Some(attempt) => attempt.await,
        None => Err(RpcError::new(ErrorCode::Io, "the operation was cancelled").into()),
    }
}

/// Returns whether the leader could reject `op` because of `reservation`.
fn may_block(reservation: &NameReservation, op: &Op) -> bool {
    let (parent, name) = match op {
        Op::Mkdir(op) => (op.parent, &op.name),
        Op::Symlink(op) => (op.parent, &op.name),
        Op::Mknod(op) => (op.parent, &op.name),
        Op::Link(op) => (op.parent, &op.name),
        Op::Restore(op) => (op.parent, &op.name),
        // The client does not know which directory these remove.
        Op::Rmdir(_) | Op::RemoveTree(_) | Op::Rename(_) => return true,
        _ => return false,
    };
    reservation.parent.0 == parent && reservation.name == name[..]
}

/// Returns whether `op` could destroy data that was written after its caller gave up.
fn is_destructive(op: &Op) -> bool {
    matches!(
        op,
        Op::Unlink(_) | Op::Rmdir(_) | Op::RemoveTree(_) | Op::Rename(_)
    )
}
