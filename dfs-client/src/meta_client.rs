//! The client's connection to the metadata cluster: leader RPCs, the session, and mutations.

mod endpoints;
mod mutate;
mod pins;
mod request_ids;
mod session;
mod write_lease;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_proto::{
    status::RpcError,
    v1::{
        GetAttrRequest, admin_service_client::AdminServiceClient,
        metadata_service_client::MetadataServiceClient,
    },
};
use dfs_rpc::{
    backoff::{Backoff, BackoffPolicy},
    transport::Channel,
    with_timeout,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Response, Status};

pub(crate) use endpoints::{Current, Endpoints};
pub use pins::VersionPin;
pub(crate) use session::{Session, SessionState};
pub(crate) use write_lease::LeaseGuard;

use crate::{
    ClusterClock, Error, Options,
    error::Attempt,
    session_resume::{SavedSession, SessionCheckpoint},
};

/// After this time without an answer the client asks the other metadata nodes whether one of them leads. Longer than
/// any healthy answer takes, and short enough that a frozen leader costs less than a second.
const PROBE_AFTER: Duration = Duration::from_millis(700);
/// How long a probed node may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delays while the client looks for a leader. An election takes about a second, so many short delays find the new
/// leader soon.
const SEARCH_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(20),
    max: Duration::from_millis(250),
};
/// Redirects that are followed without a delay. With more, two nodes that point at each other would keep a client busy.
const REDIRECTS_AT_ONCE: u32 = 3;
/// Maximum response size in bytes. Fits the layout of a file with a million chunks, and the status
/// of many thousands of storage nodes.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Maximum number of mutations in flight.
const MUTATIONS_MAX: usize = 512;

/// Returns a metadata service client for `channel`.
pub(crate) fn metadata(channel: Channel) -> MetadataServiceClient<Channel> {
    MetadataServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Returns an admin service client for `channel`.
pub(crate) fn admin(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// A failed operation, and whether one of its attempts may have taken effect.
pub(crate) struct Failed {
    pub(crate) error: Error,
    pub(crate) ambiguous: bool,
}

/// Connection to the metadata cluster, with the session state.
pub(crate) struct MetaClient {
    pub(crate) options: Options,
    pub(crate) endpoints: Endpoints,
    pub(crate) sessions: SessionState,
    pub(crate) checkpoint: SessionCheckpoint,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    mutations: Arc<Semaphore>,
    lease_releases: Semaphore,
    probing: Arc<Semaphore>,
    /// Whether the metadata nodes know `CommitChanges`, as far as they have told.
    pub(crate) takes_changes: AtomicBool,
}

impl MetaClient {
    pub(crate) fn new(options: Options, saved: Option<SavedSession>) -> Result<Arc<Self>, Error> {
        let (ledger, locks) = saved.map(SessionCheckpoint::new).unwrap_or_default();
        Ok(Arc::new(Self {
            endpoints: Endpoints::new(&options.meta, options.connect_timeout)?,
            sessions: SessionState::with_locks(locks),
            checkpoint: ledger,
            clock: Arc::default(),
            options,
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            mutations: Arc::new(Semaphore::new(MUTATIONS_MAX)),
            lease_releases: Semaphore::new(write_lease::RELEASES_MAX),
            probing: Arc::new(Semaphore::new(1)),
            takes_changes: AtomicBool::new(true),
        }))
    }

    /// Calls `method` on the leader, retrying until the deadline. `what` describes the operation
    /// for error messages, as in "cannot {what}".
    pub(crate) async fn call<Q, R, F, Fut>(
        self: &Arc<Self>,
        operation: &(dyn Fn() -> String + Sync),
        request: Q,
        method: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let deadline = Instant::now() + self.options.deadline;
        self.call_until(deadline, operation, request, method)
            .await
            .map_err(|failed| failed.error)
    }

    pub(crate) async fn call_until<Q, R, F, Fut>(
        self: &Arc<Self>,
        deadline: Instant,
        operation: &(dyn Fn() -> String + Sync),
        request: Q,
        method: F,
    ) -> Result<R, Failed>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let mut retries = Retries::new(&self.options, deadline);
        loop {
            let seen = self.endpoints.current();
            let error = match self
                .attempt(&seen, deadline, request.clone(), &method)
                .await
            {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let redirected = self.endpoints.failed(&seen, &error);
            let Some(delay) = retries.after(&seen.address, &error, redirected) else {
                return Err(retries.give_up(operation(), error, self.options.deadline));
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = self.stop.cancelled() => return Err(retries.give_up(operation(), closed(), self.options.deadline)),
            }
        }
    }

    async fn attempt<Q, R, F, Fut>(
        self: &Arc<Self>,
        seen: &Current,
        deadline: Instant,
        request: Q,
        method: &F,
    ) -> Result<R, RpcError>
    where
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let channel = self.endpoints.channels.get(&seen.address)?;
        let timeout = self
            .options
            .rpc_timeout
            .min(deadline.saturating_duration_since(Instant::now()));
        let response = with_timeout(timeout, method(channel, request));
        tokio::pin!(response);
        let proven = self.endpoints.proven_other(seen);
        tokio::pin!(proven);
        loop {
            tokio::select! {
                biased;
                response = &mut response => return response,
                leader = &mut proven => {
                    return Err(RpcError::new(ErrorCode::Indeterminate, format!("no answer, and {leader} leads now")));
                }
                // Probes are repeated: during the first one, the other nodes may not have elected a leader yet.
                () = tokio::time::sleep(PROBE_AFTER) => self.probe(seen),
            }
        }
    }

    /// Asks the other configured nodes whether one of them leads. At most one such round runs at a time.
    fn probe(self: &Arc<Self>, seen: &Current) {
        let Ok(permit) = self.probing.clone().try_acquire_owned() else {
            return;
        };
        let cluster = self.clone();
        let seen = seen.clone();
        self.tasks.spawn(async move {
            let _permit = permit;
            let others = cluster.endpoints.others(&seen.address);
            let mut probes: FuturesUnordered<_> = others
                .into_iter()
                .map(|address| cluster.leads(address))
                .collect();
            while let Some(leader) = probes.next().await {
                if let Some(leader) = leader {
                    cluster.endpoints.proven(&seen, &leader);
                    return;
                }
            }
        });
    }

    /// Returns `address` if that node leads: only a leader with a valid lease answers a read.
    async fn leads(&self, address: Arc<str>) -> Option<Arc<str>> {
        let channel = self.endpoints.channels.get(&address).ok()?;
        let request = GetAttrRequest {
            ino: dfs_common::InodeId::ROOT.0,
            session_id: 0,
        };
        let response = with_timeout(PROBE_TIMEOUT, async {
            metadata(channel).get_attr(request).await
        })
        .await;
        response.is_ok().then_some(address)
    }
}

fn closed() -> RpcError {
    RpcError::new(ErrorCode::Unavailable, "this client is being closed")
}

/// Retry state of one operation.
struct Retries {
    deadline: Instant,
    attempts_left: u32,
    search: Backoff,
    patient: Backoff,
    redirects: u32,
    tried: Vec<Attempt>,
    ambiguous: bool,
}

impl Retries {
    fn new(options: &Options, deadline: Instant) -> Self {
        let search = BackoffPolicy {
            initial: SEARCH_BACKOFF.initial.min(options.retry.initial),
            max: SEARCH_BACKOFF.max,
        };
        Self {
            deadline,
            attempts_left: options.retry_attempts_max.unwrap_or(u32::MAX).max(1),
            search: Backoff::new(search),
            patient: Backoff::new(options.retry),
            redirects: 0,
            tried: Vec::new(),
            ambiguous: false,
        }
    }

    /// How long to wait before the next attempt; `None` if the error is final or the time is up.
    fn after(&mut self, endpoint: &str, error: &RpcError, redirected: bool) -> Option<Duration> {
        if !error.code.is_retryable() {
            return None;
        }
        Error::note(&mut self.tried, endpoint, error);
        self.ambiguous |= matches!(error.code, ErrorCode::Indeterminate | ErrorCode::TimedOut);
        self.attempts_left -= 1;
        let delay = match error.code {
            ErrorCode::NotLeader if redirected && self.redirects < REDIRECTS_AT_ONCE => {
                self.redirects += 1;
                Duration::ZERO
            }
            ErrorCode::Overloaded | ErrorCode::NotEnoughNodes | ErrorCode::NoSpaceYet => {
                self.patient.next_delay(&mut rand::rng())
            }
            _ => self.search.next_delay(&mut rand::rng()),
        };
        (self.attempts_left > 0 && Instant::now() + delay < self.deadline).then_some(delay)
    }

    fn give_up(self, operation: String, error: RpcError, limit: Duration) -> Failed {
        let retryable = error.code.is_retryable();
        let code = match error.code {
            ErrorCode::NotLeader
            | ErrorCode::Unavailable
            | ErrorCode::Indeterminate
            | ErrorCode::TimedOut => {
                if self.ambiguous {
                    ErrorCode::TimedOut
                } else {
                    ErrorCode::Unavailable
                }
            }
            ErrorCode::NoSpaceYet => ErrorCode::NoSpace,
            code => code,
        };
        let message = if retryable {
            format!(
                "cannot {operation}: {} (gave up, deadline {limit:?})",
                error.message
            )
        } else {
            format!("cannot {operation}: {}", error.message)
        };
        Failed {
            error: Error {
                code,
                message,
                tried: self.tried,
                is_local: false,
            },
            ambiguous: self.ambiguous,
        }
    }
}
