//! The client's connection to the metadata cluster: the session, mutations and write leases.
//!
//! The session is opened on demand, renewed six times per lease period, and replaced after it
//! expires.
//!
//! Mutations are applied exactly once. Each runs in its own task, so that a cancelled caller does
//! not leave a sequence number unresolved. The task retries with the same number until it gets a
//! response or the deadline expires.

mod pins;
mod request_ids;
mod session;
mod write_lease;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{ErrorCode, FileId, SessionId};
use dfs_daemon::clock::boot_now_ns;
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, MutateRequest, MutateResponse, mutate_request::Op},
};
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{LeaderClient, LeaderOptions, metadata_service},
    request_id,
    transport::Channel,
};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use rand::Rng as _;
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Response, Status};

use crate::{
    ClusterClock, ClusterSettings, Error, Options, cancellation,
    locks::HeldLocks,
    session_resume::{SavedLocks, SavedSession, SessionCheckpoint},
};
use pins::PinSet;
use request_ids::RequestIds;
use write_lease::requested_lease;

pub use pins::VersionPin;
pub(crate) use session::{ClusterInfo, Session};
pub(crate) use write_lease::LeaseGuard;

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
/// Maximum number of concurrent release retries. Many can accumulate during an outage, and they
/// must not delay foreground requests.
const RELEASES_MAX: usize = 8;
/// Delay after a release attempt that has used up its deadline.
const RELEASE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of mutations in flight.
const MUTATIONS_MAX: usize = 512;

/// Connection to the metadata cluster, with the session state.
pub(crate) struct MetaClient {
    pub(crate) options: Options,
    pub(crate) leader: LeaderClient,
    pub(crate) sessions: SessionState,
    pub(crate) checkpoint: SessionCheckpoint,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    mutation_permits: Arc<Semaphore>,
    release_permits: Semaphore,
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

    pub(crate) fn pin(&self, file_id: FileId) -> VersionPin {
        self.pins.pin(file_id)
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
        Ok(Arc::new(Self {
            leader: LeaderClient::new(&options.meta, leader_options)?,
            sessions: SessionState::with_locks(locks),
            checkpoint,
            clock: Arc::default(),
            options,
            tasks: TaskTracker::new(),
            stop,
            mutation_permits: Arc::new(Semaphore::new(MUTATIONS_MAX)),
            release_permits: Semaphore::new(RELEASES_MAX),
        }))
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
        let deadline = Instant::now() + self.options.deadline;
        self.call_until(deadline, operation, request, method).await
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
        self.leader
            .call(deadline, |channel| method(channel, request.clone()))
            .await
            .map_err(|source| Error::Leader {
                operation: operation.to_owned(),
                source,
            })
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
            let guard =
                tokio::time::timeout(self.options.deadline, self.sessions.open_lock.lock()).await;
            let _guard = guard.map_err(|_| Error::SessionTimeout {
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
            pins: vec![],
        };
        let sent_ns = boot_now_ns();
        // Send the pins now: versions pinned in an expired session could be deleted before the
        // first renewal.
        let response = self
            .call(
                "open a session",
                request,
                |c, mut q: v1::OpenSessionRequest| {
                    q.pins = file_ids(&self.sessions.pins.delta(true).pins);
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
        let (seqs_after, leases_to_release, expired_session) =
            self.checkpoint.session_opened(client_id, id);
        let session = Arc::new(Session::new(id, RequestIds::after(seqs_after)));
        let lease = Duration::from_millis(response.lease_ms.max(1));
        session.extend_lease(sent_ns, lease);
        if let Some(expired_session) = expired_session {
            let locks = self.sessions.locks.lost(expired_session);
            self.checkpoint.clear_locks();
            tracing::warn!(session = %expired_session, locks, "the previous process's session has expired and its locks are lost");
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
                () = tokio::time::sleep(delay) => {}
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

    /// Renews `session` immediately if its lease has run out locally, to learn whether the cluster
    /// has expired the session. The periodic renewal could come much later, because timers stop
    /// while the machine is suspended. Waits at most one deadline.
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
            *renewal = RenewalState {
                session: Some(session.id),
                needs_full_report: true,
                term: 0,
            };
        }
        // Send at most two renewals. If the leader still needs the full pin set, the next periodic
        // renewal sends it.
        let mut lease = lease;
        for _ in 0..2 {
            lease = self.renew_once(&session, renewal, lease).await?;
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
            pins: file_ids(&delta.pins),
            unpins: file_ids(&delta.unpins),
            leader_term: renewal.term,
            locks: if delta.full {
                self.sessions.locks.session_locks_to_wire(session.id)
            } else {
                vec![]
            },
            age_ms: 0,
        };
        let deadline = Instant::now() + lease.min(self.options.deadline);
        match self
            .call_until(
                deadline,
                &format!("renew session {}", session.id),
                request,
                |c, mut q: v1::RenewSessionRequest| {
                    q.age_ms = u32::try_from(created.elapsed().as_millis()).unwrap_or(u32::MAX);
                    async move { metadata_service(c).renew_session(q).await }
                },
            )
            .await
        {
            Ok(response) => {
                self.leader.update_voters(&response.meta_addresses);
                self.clock.observe(sent_ns, response.now_ns);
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
                // Open a new session immediately to restore the pins.
                self.session().await.ok();
                None
            }
            Err(error) => {
                // The leader may or may not have applied the delta, so send the full pin set next
                // time.
                renewal.needs_full_report = true;
                tracing::warn!(%error, "session renewal failed; retrying");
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

    /// Runs a mutation that needs no write lease. If the session expired before the mutation was
    /// applied, retries it in a new session.
    pub(crate) async fn mutate(
        self: &Arc<Self>,
        operation: String,
        op: Op,
    ) -> Result<(Arc<Session>, MutateResponse), Error> {
        let meta = self.clone();
        self.run_detached(async move { meta.mutate_in_current_session(&operation, op).await })
            .await
    }

    async fn mutate_in_current_session(
        self: &Arc<Self>,
        operation: &str,
        op: Op,
    ) -> Result<(Arc<Session>, MutateResponse), Error> {
        let session = self.session().await?;
        match self.mutate_once(&session, operation, op.clone()).await {
            Err(error) if error.code() == ErrorCode::SessionExpired && !error.is_ambiguous() => {}
            result => return Ok((session, result?)),
        }
        let session = self.session().await?;
        let response = self.mutate_once(&session, operation, op).await?;
        Ok((session, response))
    }

    /// Runs a mutation in `session`, which holds the write lease that `op` refers to.
    pub(crate) async fn mutate_in_session(
        self: &Arc<Self>,
        session: &Arc<Session>,
        operation: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        self.mutate_with_timeout(self.options.deadline, session, operation, op)
            .await
    }

    /// Like [`Self::mutate_in_session`], but with `limit` instead of the configured deadline.
    pub(crate) async fn mutate_with_timeout(
        self: &Arc<Self>,
        limit: Duration,
        session: &Arc<Session>,
        operation: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        let meta = self.clone();
        let session = session.clone();
        let deadline = Instant::now() + limit;
        let work = async move { meta.mutate_until(deadline, &session, &operation, op).await };
        self.run_detached(work).await
    }

    async fn run_detached<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        self.tasks
            .spawn(request_id::propagate(cancellation::inherit(work)))
            .await?
    }

    async fn mutate_once(
        self: &Arc<Self>,
        session: &Arc<Session>,
        operation: &str,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        self.mutate_until(
            Instant::now() + self.options.deadline,
            session,
            operation,
            op,
        )
        .await
    }

    async fn mutate_until(
        self: &Arc<Self>,
        deadline: Instant,
        session: &Arc<Session>,
        operation: &str,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        let admission = async {
            let permit = self.mutation_permits.clone().acquire_owned().await;
            (permit, session.request_ids.next().await)
        };
        let Ok((_permit, seq)) = tokio::time::timeout_at(deadline, admission).await else {
            return Err(Error::MutationBacklog {
                operation: operation.to_owned(),
            });
        };
        let lease = requested_lease(&op);
        if let Some(file_id) = lease {
            self.checkpoint.add_lease(file_id);
        }
        let request = MutateRequest {
            session_id: session.id.0,
            seq: seq.number,
            acked: session.request_ids.acked(),
            op: Some(op),
        };
        let sent_ns = boot_now_ns();
        let response = self
            .call_until(
                deadline,
                operation,
                request,
                |channel, request: MutateRequest| async move {
                    if request.op.as_ref().is_some_and(is_destructive)
                        && cancellation::is_cancelled()
                    {
                        return Err(RpcError::new(
                            ErrorCode::NotPermitted,
                            "the caller has cancelled the operation",
                        )
                        .into());
                    }
                    metadata_service(channel).mutate(request).await
                },
            )
            .await;
        if let Ok(response) = &response {
            self.clock.observe(sent_ns, response.now_ns);
        }
        if let Err(error) = &response
            && error.code() == ErrorCode::SessionExpired
        {
            self.mark_session_lost(session);
        }
        if let Some(file_id) = lease {
            self.finish_lease_request(session, file_id, seq.number, &response);
        }
        response
    }

    fn finish_lease_request(
        self: &Arc<Self>,
        session: &Arc<Session>,
        lease_id: FileId,
        seq: u64,
        response: &Result<MutateResponse, Error>,
    ) {
        match response {
            Ok(response) => {
                // No lease is granted if `Create` finds an existing file.
                if FileId::from_slice(&response.file_id) != Some(lease_id) {
                    self.checkpoint.remove_lease(lease_id);
                }
            }
            Err(error) if error.is_ambiguous() => self.release_lease_after(session, lease_id, seq),
            Err(_) => self.checkpoint.remove_lease(lease_id),
        }
    }

    /// Runs an operation that acquires a write lease, in `session` or else in the current session.
    /// `op` receives the random nonce from which the lease id is derived.
    pub(crate) async fn acquire_lease(
        self: &Arc<Self>,
        session: Option<&Arc<Session>>,
        operation: String,
        op: impl FnOnce(Bytes) -> Op,
    ) -> Result<(MutateResponse, LeaseGuard), Error> {
        let meta = self.clone();
        let session = session.cloned();
        let op = op(Bytes::copy_from_slice(&rand::random::<[u8; FileId::LEN]>()));
        self.run_detached(async move {
            let (session, response) = match session {
                Some(session) => {
                    let response = meta.mutate_once(&session, &operation, op).await?;
                    (session, response)
                }
                None => meta.mutate_in_current_session(&operation, op).await?,
            };
            // There is no id if `Create` found an existing file.
            let file_id = if response.file_id.is_empty() {
                None
            } else {
                Some(convert::file_id(&response.file_id)?)
            };
            Ok((response, LeaseGuard::new(meta, session, file_id)))
        })
        .await
    }

    /// Releases a write lease in the background.
    pub(crate) fn release_lease(self: &Arc<Self>, session: &Arc<Session>, file_id: FileId) {
        // Without a runtime the process is exiting, and the lease expires with the session.
        if !session.is_lost()
            && tokio::runtime::Handle::try_current().is_ok()
            && !self.stop.is_cancelled()
        {
            self.release_lease_after(session, file_id, 0);
        }
    }

    /// Releases a write lease in the background. First waits until all sequence numbers up to
    /// `acquire_seq` are complete, so that the mutation that acquires the lease cannot be applied
    /// after the release.
    fn release_lease_after(
        self: &Arc<Self>,
        session: &Arc<Session>,
        file_id: FileId,
        acquire_seq: u64,
    ) {
        let meta = self.clone();
        let session = session.clone();
        let release = async move {
            session.request_ids.wait_acked(acquire_seq).await;
            let operation = format!("release write lease {file_id}");
            let abort = v1::AbortFile {
                file_id: convert::id_bytes(file_id.as_bytes()),
                keep_chunks: false,
            };
            let mut permit = None;
            loop {
                let outcome = meta
                    .mutate_in_session(&session, operation.clone(), Op::AbortFile(abort.clone()))
                    .await;
                match outcome {
                    Ok(_) => return meta.checkpoint.remove_lease(file_id),
                    // The previous process released the lease but died before checkpointing that.
                    Err(error) if error.code() == ErrorCode::NotFound => {
                        return meta.checkpoint.remove_lease(file_id);
                    }
                    Err(error) if error.code().is_retryable() => {
                        tracing::debug!(%error, "retrying the release of a write lease");
                        drop(permit);
                        tokio::time::sleep(RELEASE_RETRY_DELAY).await;
                        permit = Some(meta.release_permits.acquire().await);
                    }
                    Err(error) => {
                        return tracing::debug!(%error, "write lease will be released when the session ends");
                    }
                }
            }
        };
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = release => {}
                () = stop.cancelled() => {}
            }
        });
    }
}

/// Renewal state of one session.
#[derive(Debug, Default)]
struct RenewalState {
    session: Option<SessionId>,
    needs_full_report: bool,
    term: u64,
}

fn file_ids(ids: &[FileId]) -> Vec<Bytes> {
    ids.iter()
        .map(|id| convert::id_bytes(id.as_bytes()))
        .collect()
}

/// Returns whether `op` could destroy data that was written after its caller gave up.
fn is_destructive(op: &Op) -> bool {
    matches!(op, Op::Unlink(_) | Op::Rmdir(_) | Op::Rename(_))
}
