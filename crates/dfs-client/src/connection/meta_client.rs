//! The client's connection to the metadata cluster: requests, sessions and mutations.
//!
//! Every request goes through [`MetaClient::call`]. A session is opened on demand, and `renewal`
//! keeps it alive.
//!
//! Mutations are applied exactly once: each is retried with the same sequence number until it gets
//! a response or the deadline expires, even if its caller is cancelled.
//!
//! Some terms in this file:
//!
//! - The *log* is the write-behind log: the changes that the client has completed locally, but that
//!   the leader has not applied yet.
//! - A *holder* is the id under which the leader knows this client's cache leases.
//! - A *pin* keeps garbage collection away from an open file or from uncommitted chunks.
//! - A *reservation* keeps the name of a new file free until the file's first commit.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_lease::{HolderId, Target};
use dfs_os::clock::boot_now_ns;
use dfs_proto::{
    HOLDER_HEADER, UnaryRequest, codec, convert,
    footprint::{Atomicity, Footprint, NameUse, NewEntry, OldEntry},
    status::RpcError,
    v1::{self, MutateRequest, MutateResponse, mutate_request::Op},
};
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{FollowerClient, LeaderClient, LeaderOptions},
    security::Dialer,
    staleness::{ReadBound, STALENESS_RANGE},
    task_group::TaskGroup,
    transport::Channel,
    unary,
};
use dfs_types::{
    Attr, ClusterId, ErrorCode, InodeId, SessionId, SubvolumeId, UploadId,
    commit::{INODE_NUMBER_LEASE_MAX, NameReservation},
    id::Pin,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::Semaphore, time::Instant};
use tonic::{Request, Response, Status};

use crate::{
    CallingThread, ClusterClock, ClusterSettings, Error, MetadataCache, Options, XattrMode,
    base::tasks::run_to_completion,
    cancellation,
    state::{
        health::ClientHealth,
        log_progress::LogProgress,
        metadata_cache::LeaseCache,
        session::{ClusterInfo, SavedSession, Session, SessionTracker},
    },
    types::required_attr,
};

/// Interval at which a request without a response triggers a probe for a new leader. It is longer
/// than any healthy response takes, and short enough that a frozen leader delays a request by less
/// than a second.
const PROBE_INTERVAL: Duration = Duration::from_millis(700);
/// Backoff while there is no leader. An election takes about a second, so short delays find the new
/// leader quickly.
const FAILOVER_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(20),
    max: Duration::from_millis(250),
};
/// Timeout for closing the session. If closing fails, the session expires with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that a change waits to learn whether its session has expired.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Size of a session's first range of inode numbers. Each further range is twice as large.
const INODE_NUMBER_LEASE_MIN: u32 = 1024;
/// The deadline of a request that has none.
const NO_DEADLINE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// Maximum number of mutations in flight.
const MUTATIONS_MAX: usize = 512;
/// Time during which closed write-once files are collected for one `Seal` request, which makes them
/// immutable.
const SEAL_DELAY: Duration = Duration::from_millis(100);
/// Delay between two attempts to store or commit data for which there is no space, although the
/// application's write has already succeeded.
const SPACE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of files per `Seal` request.
const SEAL_FILES_MAX: usize = 1024;

/// The metadata cache may take `Options::memory_bytes` divided by this number, in addition to that
/// limit.
const CACHE_MEMORY_DIVISOR: u64 = 4;

/// Which node serves a request, and what kind of request it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    /// The leader. A retry suggests that the leader has changed, so it also triggers a renewal of
    /// the session, which reports the session's state to the new leader.
    Leader,
    /// The leader, for a request that a timer sends. Its retries trigger no renewal.
    Periodic,
    /// The leader, for a mutation.
    Mutation(Option<HolderId>),
    /// Like `Mutation`, for a batch from the write-behind log. Each attempt is sent in the name of
    /// the client's holder at that time.
    Batch,
    /// Like `Mutation`, for a change that removes a name. It is not sent after its caller has given
    /// up, because it could destroy data that was written since.
    Removal(Option<HolderId>),
    /// The leader, in the name of this client's holder, so that the request does not recall this
    /// client's own exclusive leases.
    Holder,
    /// Any node if [`Options::max_staleness`] is set, and otherwise the leader.
    Read,
    /// Like `Read`, for a request whose response is cached.
    CachedRead(Option<HolderId>),
    /// The leader, for a request whose response it may delay by this long.
    LongPoll(Duration),
}

impl Route {
    /// Returns the holder in whose name the request is sent.
    fn holder(self, cache: &MetadataCache) -> Option<HolderId> {
        match self {
            Self::Mutation(holder) | Self::Removal(holder) | Self::CachedRead(holder) => holder,
            Self::Batch | Self::Holder | Self::Read => cache.holder(),
            Self::Leader | Self::Periodic | Self::LongPoll(_) => None,
        }
    }
}

/// How long a request is retried while the cluster is unavailable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Retry {
    /// Until this instant.
    Until(Instant),
    /// Until the deadline, or with [`Options::hard`] until the caller is cancelled.
    UntilDeadline,
    /// Until the client is closed.
    Forever,
}

/// The state that the attempts of one call share.
struct CallState<'a> {
    route: Route,
    retry: Retry,
    path: &'static str,
    encode: &'a (dyn Fn() -> Bytes + Sync),
    /// When [`Options::deadline`] ends. Set only if the call may be retried beyond that time.
    soft_deadline: Option<Instant>,
    /// When a mutation first found no replica of a chunk that it commits.
    replicas_missing_since: OnceLock<Instant>,
}

/// Connection to the metadata cluster.
pub(crate) struct MetaClient {
    options: Options,
    leader: Arc<LeaderClient>,
    /// Serves the reads if [`Options::max_staleness`] is set.
    followers: Option<FollowerClient>,
    sessions: SessionTracker,
    cache: MetadataCache,
    log: LogProgress,
    health: ClientHealth,
    /// Held while a session is opened.
    open_lock: tokio::sync::Mutex<()>,
    clock: Arc<ClusterClock>,
    tasks: TaskGroup,
    mutation_permits: Semaphore,
    /// The latest error after which a request was retried, to explain a stalled operation.
    last_retried: Mutex<Option<(Instant, RpcError)>>,
    /// When any multi-request commit last got a response.
    last_commit_step: Mutex<Option<Instant>>,
    /// When the queue of a busy storage node has last advanced for an upload of this client.
    last_upload_queue_step: Mutex<Option<Instant>>,
    /// The feature version that the leader has announced; 0 if it is too old to announce one.
    feature_version: AtomicU32,
}

impl MetaClient {
    pub(crate) fn new(options: Options, saved: Option<SavedSession>) -> Result<Arc<Self>, Error> {
        let tasks = TaskGroup::default();
        let leader_options = LeaderOptions {
            connect_timeout: options.connect_timeout,
            rpc_timeout: options.rpc_timeout,
            failover_backoff: BackoffPolicy {
                initial: FAILOVER_BACKOFF.initial.min(options.retry.initial),
                max: FAILOVER_BACKOFF.max,
            },
            overload_backoff: options.retry,
            attempts_max: options.retry_attempts_max,
            // A probe for a new leader is a session renewal, which the credentials of storage and
            // metadata nodes may not send.
            probe_interval: (!options.credentials.credential().role.is_node())
                .then_some(PROBE_INTERVAL),
            shutdown: tasks.stop_token().clone(),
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
            sessions: SessionTracker::new(saved),
            cache: MetadataCache::new(options.memory_bytes / CACHE_MEMORY_DIVISOR),
            log: LogProgress::default(),
            health: ClientHealth::default(),
            open_lock: tokio::sync::Mutex::default(),
            clock: Arc::default(),
            options,
            tasks,
            mutation_permits: Semaphore::new(MUTATIONS_MAX),
            last_retried: Mutex::default(),
            last_commit_step: Mutex::default(),
            last_upload_queue_step: Mutex::default(),
            feature_version: AtomicU32::new(0),
        }))
    }

    /// Whether the leader accepts `Rmdir::ends_rule`.
    pub(crate) fn rmdir_ends_rules(&self) -> bool {
        self.feature_version.load(Ordering::Relaxed) >= 4
    }

    /// Whether the leader accepts `Restore::is_relocation`.
    pub(crate) fn knows_relocations(&self) -> bool {
        self.feature_version.load(Ordering::Relaxed) >= 4
    }

    /// Records the feature version that the leader announces in its response to a session renewal.
    pub(crate) fn observe_renewal(&self, response: &v1::RenewSessionResponse) {
        self.feature_version
            .store(response.feature_version, Ordering::Relaxed);
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn leader(&self) -> &LeaderClient {
        &self.leader
    }

    pub(crate) fn sessions(&self) -> &SessionTracker {
        &self.sessions
    }

    pub(crate) fn cache(&self) -> &MetadataCache {
        &self.cache
    }

    pub(crate) fn log(&self) -> &LogProgress {
        &self.log
    }

    pub(crate) fn health(&self) -> &ClientHealth {
        &self.health
    }

    /// Waits until the changes that are logged now have been applied or have failed.
    ///
    /// # Errors
    /// The deadline expired.
    pub(crate) async fn drain_log(&self) -> Result<(), Error> {
        self.wait_for_log(self.log.end()).await
    }

    /// Like [`Self::drain_log`], up to `position`.
    pub(crate) async fn wait_for_log(&self, position: u64) -> Result<(), Error> {
        if position == 0 || self.log.processed() >= position {
            return Ok(());
        }
        loop {
            let drained =
                self.wait_within_deadline(Retry::UntilDeadline, self.log.wait_for(position));
            match Box::pin(drained).await {
                Some(()) => return Ok(()),
                // The log includes the data of small files, so it makes progress while uploads do.
                None if self.is_upload_queue_advancing() => {}
                None => return Err(self.stalled("apply the logged changes".to_owned())),
            }
        }
    }

    /// Drains the log if `is_logged`, given the cache, finds a logged change that the leader may
    /// not have applied yet.
    pub(crate) async fn drain_log_if(
        &self,
        is_logged: impl FnOnce(&LeaseCache) -> bool,
    ) -> Result<(), Error> {
        if self.log.is_enabled() && self.cache.inspect(is_logged) {
            self.drain_log().await?;
        }
        Ok(())
    }

    /// Makes the next request about `ino` see the logged changes of that inode.
    pub(crate) async fn drain_log_of(&self, ino: InodeId) -> Result<(), Error> {
        if self.is_logged(ino) {
            self.drain_log().await?;
        }
        Ok(())
    }

    /// Whether `ino` has logged changes that the leader may not have applied yet.
    pub(crate) fn is_logged(&self, ino: InodeId) -> bool {
        let target = Target::Inode(ino);
        self.log.is_enabled() && self.cache.inspect(|table| table.is_logged(&target))
    }

    pub(crate) fn clock(&self) -> &Arc<ClusterClock> {
        &self.clock
    }

    pub(crate) fn tasks(&self) -> &TaskGroup {
        &self.tasks
    }

    /// Sends a request and returns its response. `request` builds the message of each attempt, and
    /// `operation` is a verb phrase for the error message.
    pub(crate) async fn call<Q: UnaryRequest>(
        &self,
        route: Route,
        retry: Retry,
        operation: &str,
        request: impl Fn() -> Q + Sync,
    ) -> Result<Q::Response, Error> {
        let encode = || Bytes::from(request().encode_to_vec());
        let response = self.call_encoded(route, retry, operation, Q::PATH, &encode);
        Ok(codec::decode(response.await?)?)
    }

    /// The body of `call`. It is not generic, so that the retry loops are compiled only once, and
    /// it is boxed, so that the futures of all operations stay small.
    fn call_encoded<'a>(
        &'a self,
        route: Route,
        retry: Retry,
        operation: &'a str,
        path: &'static str,
        encode: &'a (dyn Fn() -> Bytes + Sync),
    ) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.options.deadline;
            let (limit, soft_deadline) = match retry {
                Retry::Until(limit) => (limit, None),
                Retry::UntilDeadline if !self.options.hard => (deadline, None),
                Retry::UntilDeadline | Retry::Forever => (deadline + NO_DEADLINE, Some(deadline)),
            };
            let call = &CallState {
                route,
                retry,
                path,
                encode,
                soft_deadline,
                replicas_missing_since: OnceLock::new(),
            };
            let wait = match route {
                Route::LongPoll(wait) => wait,
                _ => Duration::ZERO,
            };
            let response = match (&self.followers, route) {
                (Some(followers), Route::Read | Route::CachedRead(_)) => {
                    let attempt =
                        |channel, bound: ReadBound| self.attempt(call, channel, bound.request(()));
                    Box::pin(followers.call(limit, wait, attempt)).await
                }
                _ => {
                    let is_retry = &AtomicBool::new(false);
                    let attempt = |channel| self.attempt_on_leader(call, channel, is_retry);
                    self.leader.call_long_poll(limit, wait, attempt).await
                }
            };
            response.map_err(|source| Error::Leader {
                operation: operation.to_owned(),
                source,
            })
        })
    }

    async fn attempt_on_leader(
        &self,
        call: &CallState<'_>,
        channel: Channel,
        is_retry: &AtomicBool,
    ) -> Result<Response<Bytes>, Status> {
        let is_periodic = call.route == Route::Periodic;
        if is_retry.swap(true, Ordering::Relaxed) && !is_periodic {
            self.sessions.report_to_new_leader();
        }
        let mut headers = Request::new(());
        if let Some(holder) = call.route.holder(&self.cache) {
            headers
                .metadata_mut()
                .insert(HOLDER_HEADER, holder.0.into());
        }
        let status = match self.attempt(call, channel, headers).await {
            Err(status) if !is_periodic => status,
            result => return result,
        };
        let error = RpcError::from(status.clone());
        // All replicas of an uploaded chunk are gone, which may be permanent. Give up after the
        // deadline even if the mutation is otherwise retried forever, because a sequence number
        // without a result would eventually block all other mutations of the session. A caller that
        // keeps its data then stores the chunk again, which waits for the nodes to return.
        if matches!(
            call.route,
            Route::Mutation(_) | Route::Removal(_) | Route::Batch
        ) && error.code == ErrorCode::NotEnoughNodes
            && !self.options.hard
            && call
                .replicas_missing_since
                .get_or_init(Instant::now)
                .elapsed()
                >= self.options.deadline
        {
            let code = match call.retry {
                Retry::Forever => ErrorCode::ChunkMissing,
                Retry::Until(_) | Retry::UntilDeadline => ErrorCode::Io,
            };
            return Err(RpcError::new(code, error.message).into());
        }
        if error.code.is_retryable() {
            self.record_retry(error);
        }
        Err(status)
    }

    /// Sends the request once, with the metadata of `headers`, unless its caller is gone.
    async fn attempt(
        &self,
        call: &CallState<'_>,
        channel: Channel,
        headers: Request<()>,
    ) -> Result<Response<Bytes>, Status> {
        let is_overdue = call.soft_deadline.is_some_and(|at| Instant::now() >= at);
        if is_overdue && !self.keeps_retrying(call.retry) {
            return Err(RpcError::new(ErrorCode::Io, "the operation was cancelled").into());
        }
        if matches!(call.route, Route::Removal(_)) && cancellation::is_cancelled() {
            let message = "the caller has cancelled the operation";
            return Err(RpcError::new(ErrorCode::NotPermitted, message).into());
        }
        unary::send(channel, call.path, headers.map(|()| (call.encode)())).await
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
    /// last session even if it has expired. The renewal task replaces an expired session and
    /// restores its pins.
    pub(crate) async fn session_for_read(&self) -> Result<Arc<Session>, Error> {
        let last = self.sessions.last_session();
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
            Retry::Until(_) => false,
            Retry::UntilDeadline => self.options.hard && !cancellation::is_cancelled(),
            Retry::Forever => true,
        };
        is_wanted && !self.tasks.is_stopping()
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

    /// Records that a commit which takes several requests has got a response.
    pub(crate) fn record_commit_step(&self) {
        *self.last_commit_step.lock() = Some(Instant::now());
    }

    /// Returns whether a multi-request commit has got a response within the last
    /// `Options::deadline`, or uploads are advancing in a storage node's queue.
    pub(crate) fn is_any_commit_advancing(&self) -> bool {
        let last_step = *self.last_commit_step.lock();
        last_step.is_some_and(|at| at.elapsed() < self.options.deadline)
            || self.is_upload_queue_advancing()
    }

    /// Records that a busy storage node has stored an upload of this client, or an upload that was
    /// ahead of it in the node's queue.
    pub(crate) fn record_upload_queue_step(&self) {
        *self.last_upload_queue_step.lock() = Some(Instant::now());
    }

    /// Returns whether an upload has advanced in a storage node's queue within the last
    /// `Options::deadline`. That is progress for every file, because the uploads of all files wait
    /// for the same memory and permits.
    pub(crate) fn is_upload_queue_advancing(&self) -> bool {
        let last_step = *self.last_upload_queue_step.lock();
        last_step.is_some_and(|at| at.elapsed() < self.options.deadline)
    }

    /// Delays the retry of a request that has found no space for data that must not be dropped.
    /// Returns false if the client is closing.
    pub(crate) async fn wait_for_space(&self, error: &Error) -> bool {
        tracing::debug!(%error, "no space for accepted data; retrying");
        self.record_retry(RpcError::new(error.code(), error.to_string()));
        tokio::time::sleep(SPACE_RETRY_DELAY).await;
        self.keeps_retrying(Retry::Forever)
    }

    /// Returns the error for an operation whose deadline expired while it waited for other
    /// requests.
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

    /// Returns the cluster settings, or the defaults if no session has been opened yet.
    pub(crate) fn settings(&self) -> ClusterSettings {
        let info = self.sessions.cluster_info();
        info.map(|info| info.settings).unwrap_or_default()
    }

    /// Returns the cluster id, opening a session if it is not known yet.
    pub(crate) async fn cluster_id(&self) -> Result<ClusterId, Error> {
        if let Some(info) = self.sessions.cluster_info() {
            return Ok(info.cluster_id);
        }
        self.session().await?;
        let info = self.sessions.cluster_info();
        let info = info.ok_or(Error::Internal("a session was opened without cluster info"))?;
        Ok(info.cluster_id)
    }

    /// Returns the current session, opening one if necessary.
    pub(crate) async fn session(&self) -> Result<Arc<Session>, Error> {
        match self.sessions.live_session() {
            Some(session) => Ok(session),
            None => Box::pin(self.open_session()).await,
        }
    }

    async fn open_session(&self) -> Result<Arc<Session>, Error> {
        // Callers queue here during an outage. Limit the wait to one deadline, because the
        // operation has timed out by then.
        let retry = Retry::UntilDeadline;
        let guard = self
            .wait_within_deadline(retry, self.open_lock.lock())
            .await;
        let _guard = guard.ok_or(Error::SessionTimeout {
            deadline: self.options.deadline,
        })?;
        if let Some(session) = self.sessions.live_session() {
            return Ok(session);
        }
        let client_id = self.sessions.client_id();
        let request = || v1::OpenSessionRequest {
            client_id: convert::id_bytes(client_id.as_bytes()),
            description: self.options.description.clone(),
            // Send the pins at once. Otherwise the files that were pinned in an expired session
            // could be deleted before the first renewal of the new session.
            pins: Some(convert::pins_to_wire(self.sessions.pins().delta(true).pins)),
        };
        let sent_ns = boot_now_ns();
        let response = self
            .call(Route::Leader, retry, "open a session", request)
            .await?;
        self.leader.update_voters(&response.meta_addresses);
        self.clock.observe(sent_ns, response.now_ns);
        self.feature_version
            .store(response.feature_version, Ordering::Relaxed);
        let settings = response.settings.unwrap_or_default();
        self.sessions.set_cluster_info(ClusterInfo {
            cluster_id: convert::cluster_id(&response.cluster_id)?,
            settings: ClusterSettings {
                chunk_size: settings.chunk_size,
                replication: settings.replication,
                write_quorum: settings.write_quorum,
            },
        })?;
        let id = SessionId(response.session_id);
        let lease = Duration::from_millis(response.lease_ms.max(1));
        let session = self.sessions.install(client_id, id, sent_ns, lease);
        if session.has_leased_inodes() {
            self.leader.probe_during_long_polls();
        }
        Ok(session)
    }

    /// Returns the current session. If its lease has run out locally, first renews it to learn
    /// whether the cluster has expired it. The periodic renewal could come much later, because
    /// timers stop while the machine is suspended. Without a prompt response, the session is kept.
    pub(crate) async fn verified_session(&self) -> Result<Arc<Session>, Error> {
        let session = self.session().await?;
        let is_known = || session.is_lost() || !session.lease_may_be_expired();
        // Wait for up to two renewals, because the first to finish may have started before the
        // machine was suspended.
        let renewals = self.sessions.renew_until(2, is_known);
        let limit = VERIFY_TIMEOUT.min(self.options.deadline / 2);
        if tokio::time::timeout(limit, renewals).await.is_err() {
            tracing::debug!(session = %session.id(), "cannot determine whether the session has expired");
        }
        self.session().await
    }

    /// Waits until the leader has acknowledged `pins`, which the caller holds.
    ///
    /// # Errors
    /// The deadline expired.
    pub(crate) async fn report_pins(&self, pins: &[Pin]) -> Result<(), Error> {
        let all_pins = self.sessions.pins();
        let is_acknowledged = || pins.iter().all(|pin| all_pins.is_acknowledged(*pin));
        let renewals = self.sessions.renew_until(u32::MAX, is_acknowledged);
        let outcome = tokio::time::timeout(self.options.deadline, renewals).await;
        outcome
            .map_err(|_| Error::rejected(ErrorCode::TimedOut, "report pins to the metadata leader"))
    }

    /// Closes the session, which would otherwise last until its lease expires.
    pub(crate) async fn close_session(&self) {
        let Some(id) = self.sessions.close() else {
            return;
        };
        let retry = Retry::Until(Instant::now() + CLOSE_TIMEOUT.min(self.options.deadline));
        let operation = format!("close session {id}");
        let request = || v1::CloseSessionRequest { session_id: id.0 };
        if let Err(error) = self.call(Route::Leader, retry, &operation, request).await {
            tracing::info!(%error, "cannot close the session; it will expire with its session lease");
        }
    }

    /// Runs a mutation that does not depend on a session's state, after all logged changes. If the
    /// session expired before the mutation was applied, retries it in a new session, unless the
    /// caller has lost a file lock with the expired session.
    pub(crate) async fn mutate(
        self: &Arc<Self>,
        operation: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        self.drain_log().await?;
        self.mutate_beside_log(operation, op).await
    }

    /// Like [`Self::mutate`], but does not wait for the log. This is for mutations that other
    /// clients cannot observe, so that their order does not matter.
    pub(crate) async fn mutate_beside_log(
        self: &Arc<Self>,
        operation: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        self.log.check()?;
        let meta = self.clone();
        let retry = Retry::UntilDeadline;
        let caller = CallingThread::current();
        run_to_completion(&self.tasks, async move {
            let session = meta.session().await?;
            meta.sessions.lost_locks().check_caller(caller, None)?;
            match meta
                .mutate_in_session(&session, retry, &operation, op.clone())
                .await
            {
                Err(error)
                    if error.code() == ErrorCode::SessionExpired && !error.is_ambiguous() => {}
                result => return result,
            }
            let session = meta.session().await?;
            meta.sessions.lost_locks().check_caller(caller, None)?;
            Box::pin(meta.mutate_in_session(&session, retry, &operation, op)).await
        })
        .await
    }

    /// Runs a mutation in `session`. If the future is dropped, the mutation may still be applied.
    pub(crate) async fn mutate_in_session(
        &self,
        session: &Session,
        retry: Retry,
        operation: &str,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        // A client that reads from followers is read-only, because its reads might not include its
        // own changes.
        if self.followers.is_some() {
            return Err(Error::rejected(ErrorCode::ReadOnly, operation));
        }
        let footprint = Footprint::of(&op);
        if session
            .reservations()
            .has_abandoned(|reservation| may_block(reservation, &footprint))
        {
            Box::pin(self.report_abandoned(session)).await?;
        }
        // Under an exclusive lease, the client reserves names without telling the leader. If such a
        // reservation may conflict with this mutation, report it first with a renewal, so that the
        // leader can reject the mutation.
        let is_unknown = || {
            self.cache.update(|table, now| {
                session
                    .reservations()
                    .has_unconfirmed(|reservation| blocks(table, now, reservation, &footprint))
            })
        };
        if session
            .reservations()
            .has_unconfirmed(|reservation| may_block(reservation, &footprint))
            && is_unknown()
        {
            let reported = Box::pin(
                self.wait_within_deadline(retry, self.sessions.renew_until(2, || !is_unknown())),
            );
            reported
                .await
                .ok_or_else(|| self.stalled(operation.to_owned()))?;
        }
        // The leader allows write-behind only to a session that has sent a batch, so announce it
        // with an empty batch.
        if self.log.is_enabled() && !session.set_write_behind_announced(true) {
            let batch = v1::Batch {
                id: u64::MAX,
                writer: session.id().0,
                ..v1::Batch::default()
            };
            let announced =
                Box::pin(self.mutate_in_session(session, retry, operation, Op::Batch(batch)));
            announced
                .await
                .inspect_err(|_| _ = session.set_write_behind_announced(false))?;
        }
        let admission = async {
            let permit = self.mutation_permits.acquire().await;
            (permit, session.request_ids().next().await)
        };
        let Some((_permit, seq)) = self.wait_within_deadline(retry, admission).await else {
            return Err(Error::MutationBacklog {
                operation: operation.to_owned(),
            });
        };
        let change = self.cache.begin_change(&footprint);
        let route = match footprint.atomicity() {
            Atomicity::Whole if footprint.names().iter().any(NameUse::is_vacated) => {
                Route::Removal(change.holder())
            }
            Atomicity::Whole | Atomicity::PerFile => Route::Mutation(change.holder()),
            Atomicity::LogPrefix => Route::Batch,
        };
        let acked = session.request_ids().acked();
        let request = || MutateRequest {
            session_id: session.id().0,
            seq: seq.number,
            acked,
            op: Some(op.clone()),
        };
        let sent_ns = boot_now_ns();
        let response = self.call(route, retry, operation, request).await;
        match &response {
            Ok(response) => change.finish(Some(response)),
            Err(error @ Error::Leader { .. }) if !error.is_ambiguous() => change.finish(None),
            Err(_) => drop(change),
        }
        let response = response.inspect_err(|error| self.sessions.check_expiry(session, error))?;
        self.clock.observe(sent_ns, response.now_ns);
        Ok(response)
    }

    /// Returns the top directory of the credential's subtree, or the root if that directory is
    /// gone.
    pub(crate) async fn subtree_root(&self) -> InodeId {
        let scope = self.options.credentials.credential().scope;
        let mut dir = InodeId::ROOT;
        for name in scope.path.components() {
            let request = || v1::LookupRequest {
                parent: dir.0,
                name: name.to_vec().into(),
                ..Default::default()
            };
            let response = self
                .call(
                    Route::Holder,
                    Retry::Forever,
                    "look up the subtree",
                    request,
                )
                .await;
            match response.ok().and_then(|response| response.attr) {
                Some(attr) => dir = InodeId(attr.ino),
                None => return InodeId::ROOT,
            }
        }
        dir
    }

    /// Returns the current session and an unused inode number.
    pub(crate) async fn allocate_inode(&self) -> Result<(Arc<Session>, InodeId), Error> {
        let mut session = self.session().await?;
        let mut result = self.allocate_inode_in(&session, Retry::UntilDeadline).await;
        if result.is_err() && session.is_lost() {
            session = self.session().await?;
            result = self.allocate_inode_in(&session, Retry::UntilDeadline).await;
        }
        Ok((session, result?))
    }

    /// Returns an unused inode number. The leader leases ranges of numbers to the session. They are
    /// not saved with the session, so a process that resumes it leases a new range and cannot reuse
    /// a number.
    pub(crate) async fn allocate_inode_in(
        &self,
        session: &Session,
        retry: Retry,
    ) -> Result<InodeId, Error> {
        let operation = "lease inode numbers";
        let lease = self
            .wait_within_deadline(retry, session.lock_inode_lease())
            .await;
        let mut lease = lease.ok_or_else(|| self.stalled(operation.to_owned()))?;
        loop {
            if let Some(ino) = lease.unused.next() {
                return Ok(InodeId(ino));
            }
            if session.mark_leased_inodes() {
                // A session with inode numbers may have name reservations, so a new leader waits
                // for its report. The client must therefore notice a failover promptly.
                self.leader.probe_during_long_polls();
                // The first write needs a space grant, so ask for one now. The renewal that asks
                // also makes the renewal task start watching for name reservations.
                self.sessions.space().prefetch(SubvolumeId::NONE);
            }
            let count = (lease.count * 2).clamp(INODE_NUMBER_LEASE_MIN, INODE_NUMBER_LEASE_MAX);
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

    /// Asks the leader, in the background, to delete the uncommitted chunks of `upload_id`. There
    /// must be no commit of these chunks whose outcome is unknown.
    pub(crate) fn abandon_upload(self: &Arc<Self>, session: &Arc<Session>, upload_id: UploadId) {
        session.reservations().abandon_upload(upload_id);
        self.report_abandoned_later(session);
    }

    /// Runs [`Self::report_abandoned`] in the background.
    pub(crate) fn report_abandoned_later(self: &Arc<Self>, session: &Arc<Session>) {
        if session.is_lost() {
            return;
        }
        let meta = self.clone();
        let session = session.clone();
        self.tasks.spawn_until_stopped(Box::pin(async move {
            if let Err(error) = meta.report_abandoned(&session).await {
                // Nothing is leaked: the next session renewals end the reservations too, and the
                // chunks are collected as orphans.
                tracing::debug!(%error, "cannot report abandoned files");
            }
        }));
    }

    /// Reports all abandoned reservations and uploads of `session` to the leader.
    pub(crate) async fn report_abandoned(&self, session: &Session) -> Result<(), Error> {
        let operation = "release abandoned files";
        let guard = self
            .wait_within_deadline(
                Retry::UntilDeadline,
                session.reservations().lock_abandoned(),
            )
            .await;
        let _guard = guard.ok_or_else(|| self.stalled(operation.to_owned()))?;
        let Some(request) = session.reservations().abandon_request(session.id().0) else {
            return Ok(());
        };
        self.call(Route::Leader, Retry::UntilDeadline, operation, || {
            request.clone()
        })
        .await
        .inspect_err(|error| self.sessions.check_expiry(session, error))?;
        session.reservations().acknowledge(&request);
        Ok(())
    }

    /// Gives up the right of `session` to modify the write-once file `ino`. Sealing is not needed
    /// for durability, and the end of the session implies it. It is therefore sent in the
    /// background and in batches.
    pub(crate) fn seal_later(self: &Arc<Self>, session: &Arc<Session>, ino: InodeId) {
        // Without a runtime the process is exiting, and the session ends with it.
        if Handle::try_current().is_err() || !session.queue_seal(ino) {
            return;
        }
        let meta = self.clone();
        let session = session.clone();
        self.tasks.spawn_until_stopped(Box::pin(async move {
            tokio::time::sleep(SEAL_DELAY).await;
            for batch in session.take_unsealed().chunks(SEAL_FILES_MAX) {
                let op = Op::Seal(v1::Seal {
                    inodes: batch.to_vec(),
                });
                let sealed = meta.mutate_in_session(&session, Retry::Forever, "seal files", op);
                if let Err(error) = sealed.await {
                    tracing::debug!(%error, "cannot seal files; the end of the session seals them");
                }
            }
        }));
    }

    /// See [`Client::getxattr`](crate::Client::getxattr).
    pub(crate) async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        let operation = format!("get attribute \"{}\" of inode {ino}", name.escape_ascii());
        if let Some(value) = self.cache.xattr(ino, name) {
            return value.ok_or_else(|| Error::rejected(ErrorCode::NoAttribute, operation));
        }
        // The result is cached under the lease on the inode's attributes, but only if those
        // attributes are the same before and after the request.
        let attr = self.cache.permissions(ino);
        self.drain_log_of(ino).await?;
        let request = || v1::GetXattrRequest {
            ino: ino.0,
            name: Bytes::copy_from_slice(name),
        };
        let response = self.call(Route::Read, Retry::UntilDeadline, &operation, request);
        let value = response.await.map(|response| Vec::from(response.value));
        match (attr, &value) {
            (Some(attr), Ok(value)) => self.cache.insert_xattr(&attr, name, Some(value)),
            (Some(attr), Err(error)) if error.code() == ErrorCode::NoAttribute => {
                self.cache.insert_xattr(&attr, name, None);
            }
            _ => {}
        }
        value
    }

    /// See [`Client::listxattr`](crate::Client::listxattr).
    pub(crate) async fn listxattr(&self, ino: InodeId) -> Result<Vec<Vec<u8>>, Error> {
        if let Some(names) = self.cache.xattr_names(ino) {
            return Ok(names);
        }
        let attr = self.cache.permissions(ino);
        self.drain_log_of(ino).await?;
        let operation = format!("list the extended attributes of inode {ino}");
        let request = || v1::ListXattrRequest { ino: ino.0 };
        let response = self.call(Route::Read, Retry::UntilDeadline, &operation, request);
        let names: Vec<_> = response.await?.names.into_iter().map(Into::into).collect();
        if let Some(attr) = attr {
            self.cache.insert_xattr_names(&attr, &names);
        }
        Ok(names)
    }

    /// See [`Client::setxattr`](crate::Client::setxattr).
    pub(crate) async fn setxattr(
        self: &Arc<Self>,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
    ) -> Result<Attr, Error> {
        let operation = format!("set attribute \"{}\" of inode {ino}", name.escape_ascii());
        let op = Op::SetXattr(v1::SetXattr {
            ino: ino.0,
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
            create: mode == XattrMode::Create,
            replace: mode == XattrMode::Replace,
        });
        required_attr(self.mutate(operation, op).await?.attr)
    }

    /// See [`Client::removexattr`](crate::Client::removexattr).
    pub(crate) async fn removexattr(
        self: &Arc<Self>,
        ino: InodeId,
        name: &[u8],
    ) -> Result<Attr, Error> {
        let operation = format!(
            "remove attribute \"{}\" of inode {ino}",
            name.escape_ascii()
        );
        let op = Op::RemoveXattr(v1::RemoveXattr {
            ino: ino.0,
            name: Bytes::copy_from_slice(name),
        });
        required_attr(self.mutate(operation, op).await?.attr)
    }
}

/// Like [`may_block`], but uses the cache to rule out the removal of an entry that is not the
/// directory of the reservation.
fn blocks(
    table: &mut LeaseCache,
    now: Duration,
    reservation: &NameReservation,
    footprint: &Footprint,
) -> bool {
    any_name_conflicts(reservation, footprint, |name| {
        let cached = table.entry(name.entry.dir, &name.entry.name, now);
        name.old == OldEntry::Detached
            || cached.is_none_or(|cached| {
                let target = cached.value;
                target.is_some_and(|target| target.ino == reservation.parent)
            })
    })
}

/// Returns whether the leader could reject a mutation because of `reservation`.
fn may_block(reservation: &NameReservation, footprint: &Footprint) -> bool {
    any_name_conflicts(reservation, footprint, |_| true)
}

/// Returns whether a mutation conflicts with `reservation`: it needs the reserved name to be free,
/// or it removes or replaces an entry that may be the directory of that name. `may_be_parent`
/// decides whether an entry may be that directory.
fn any_name_conflicts(
    reservation: &NameReservation,
    footprint: &Footprint,
    mut may_be_parent: impl FnMut(&NameUse) -> bool,
) -> bool {
    // A reservation never makes the leader reject a whole commit or batch.
    footprint.atomicity() == Atomicity::Whole
        && footprint.names().iter().any(|name| {
            let is_reserved =
                name.entry.dir == reservation.parent && *name.entry.name == *reservation.name;
            let may_end_directory = matches!(name.old, OldEntry::Removed | OldEntry::Detached)
                || name.new == NewEntry::Moved;
            (is_reserved && name.old == OldEntry::Absent)
                || (may_end_directory && may_be_parent(name))
        })
}
