//! Calls to the metadata leader, retried until the deadline of the operation.
//!
//! ```text
//!   call ── attempt at the current endpoint ── answer ──► done
//!    ▲          │ NotLeader(hint) -> try that node at once
//!    │          │ broken, Unavailable -> next endpoint, short delay
//!    │          │ silent for PROBE_AFTER -> ask the others who leads; go there if one does
//!    └─ delay ◄─┘ Overloaded, NotEnoughNodes, NoSpaceYet -> same endpoint, longer delay
//! ```
//!
//! Invariant: the client leaves an endpoint only if that one failed; many failures at one endpoint rotate to the next
//! only once.

mod endpoints;
mod mutate;
mod pending;
mod pins;
mod seqs;
mod session;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use dfs_common::{
    ErrorCode,
    backoff::{Backoff, Policy},
};
use dfs_proto::{
    status::{RpcError, within},
    v1::{
        GetAttrRequest, admin_service_client::AdminServiceClient,
        metadata_service_client::MetadataServiceClient,
    },
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Response, Status, transport::Channel};

pub(crate) use endpoints::{Current, Endpoints};
pub(crate) use pending::Opened;
pub use pins::Pin;
pub(crate) use session::{Session, Sessions};

use crate::{
    ClusterClock, Error, Options,
    error::Attempt,
    handover::{SavedSession, SessionLedger},
};

/// After this time without an answer the client asks the other metadata nodes whether one of them leads. Longer than
/// any healthy answer takes, and short enough that a frozen leader costs less than a second.
const PROBE_AFTER: Duration = Duration::from_millis(700);
/// How long a probed node may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delays while the client looks for a leader. An election takes about a second, so many short delays find the new
/// leader soon.
const SEARCH_BACKOFF: Policy = Policy {
    initial: Duration::from_millis(20),
    max: Duration::from_millis(250),
};
/// Redirects that are followed without a delay. With more, two nodes that point at each other would keep a client busy.
const REDIRECTS_AT_ONCE: u32 = 3;
/// Largest accepted answer, bytes: the layout of a file with a million chunks fits, and the state of many thousand
/// storage nodes with all their disks.
const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Mutations in flight at a time.
const MUTATIONS_MAX: usize = 512;

/// The metadata service behind a channel.
pub(crate) fn metadata(channel: Channel) -> MetadataServiceClient<Channel> {
    MetadataServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// The administrative service behind a channel.
pub(crate) fn admin(channel: Channel) -> AdminServiceClient<Channel> {
    AdminServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// A failed operation, and whether one of its attempts may have taken effect.
pub(crate) struct Failed {
    pub(crate) error: Error,
    pub(crate) ambiguous: bool,
}

/// The metadata cluster as this client sees it.
pub(crate) struct Cluster {
    pub(crate) options: Options,
    pub(crate) endpoints: Endpoints,
    pub(crate) sessions: Sessions,
    pub(crate) ledger: SessionLedger,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    mutations: Arc<Semaphore>,
    endings: Semaphore,
    probing: Arc<Semaphore>,
    /// Whether the metadata nodes know `CommitChanges`, as far as they have told.
    pub(crate) takes_changes: AtomicBool,
}

impl Cluster {
    pub(crate) fn new(options: Options, saved: Option<SavedSession>) -> Result<Arc<Self>, Error> {
        let (ledger, locks) = saved.map(SessionLedger::new).unwrap_or_default();
        Ok(Arc::new(Self {
            endpoints: Endpoints::new(&options.meta, options.connect_timeout)?,
            sessions: Sessions::with_locks(locks),
            ledger,
            clock: Arc::default(),
            options,
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            mutations: Arc::new(Semaphore::new(MUTATIONS_MAX)),
            endings: Semaphore::new(pending::ENDINGS_MAX),
            probing: Arc::new(Semaphore::new(1)),
            takes_changes: AtomicBool::new(true),
        }))
    }

    /// Calls `method` at the leader until it answers. `what` names operation and object for the error.
    pub(crate) async fn call<Q, R, F, Fut>(
        self: &Arc<Self>,
        what: &(dyn Fn() -> String + Sync),
        request: Q,
        method: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Q) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let deadline = Instant::now() + self.options.deadline;
        self.call_until(deadline, what, request, method)
            .await
            .map_err(|failed| failed.error)
    }

    pub(crate) async fn call_until<Q, R, F, Fut>(
        self: &Arc<Self>,
        deadline: Instant,
        what: &(dyn Fn() -> String + Sync),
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
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let redirected = self.endpoints.failed(&seen, &error);
            let Some(delay) = retries.after(&seen.address, &error, redirected) else {
                return Err(retries.give_up(what(), error, self.options.deadline));
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = self.stop.cancelled() => return Err(retries.give_up(what(), closed(), self.options.deadline)),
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
        let answer = within(timeout, method(channel, request));
        tokio::pin!(answer);
        let proven = self.endpoints.proven_other(seen);
        tokio::pin!(proven);
        loop {
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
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
        let answer = within(PROBE_TIMEOUT, async {
            metadata(channel).get_attr(request).await
        })
        .await;
        answer.is_ok().then_some(address)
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
        let search = Policy {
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

    fn give_up(self, what: String, error: RpcError, limit: Duration) -> Failed {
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
            format!("{what}: {} (gave up, limit {limit:?})", error.message)
        } else {
            format!("{what}: {}", error.message)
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
