//! The client of the metadata leader, used by mounts, `dfsctl` and storage nodes alike.
//!
//! [`LeaderClient::send`] sends a request to the presumed leader and retries until a deadline:
//!
//! | outcome of an attempt                        | next endpoint       | delay                 |
//! |----------------------------------------------|---------------------|-----------------------|
//! | `NotLeader` with a usable hint               | the hinted one      | none                  |
//! | `NotLeader`, unreachable, timed out          | the next known one  | `failover_backoff`    |
//! | no response, and a probe finds a new leader  | the new leader      | `failover_backoff`    |
//! | `Overloaded`, `NotEnoughNodes`, `NoSpaceYet` | the same one        | `overload_backoff`    |
//! | untrusted certificate, at a minority only    | the next known one  | `failover_backoff`    |
//!
//! Any other error is final. That includes `ClusterTooSmall`, which lasts until an administrator
//! acts. Requests must be idempotent, because an attempt that fails may still have been applied.
//!
//! The client spawns no tasks and uses only tokio's clock and `rand::rng`, so it is deterministic
//! in the simulation.

mod endpoints;
mod follower;

use std::{
    collections::BTreeSet,
    fmt,
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{
    UnaryRequest, codec,
    status::RpcError,
    v1::{GetAttrRequest, RenewSessionRequest},
};
use dfs_types::{ErrorCode, InodeId};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use prost::Message as _;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::{
    AttemptLog,
    backoff::{Backoff, BackoffPolicy},
    security::{Dialer, tls::UNTRUSTED_SERVER},
    transport::{AddressError, Channel, ChannelPool},
    unary, with_timeout,
};
use endpoints::{CurrentEndpoint, EndpointList};
pub use follower::FollowerClient;

/// Maximum number of open channels: enough for a large metadata cluster and a few leader hints.
const CHANNELS_MAX: NonZeroUsize = NonZeroUsize::new(16).expect("not zero");
/// Interval between probes during a long poll, if they are enabled.
const LONG_POLL_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of redirects per call that are followed without delay. The limit keeps two nodes that
/// name each other as leader from causing a busy loop.
const IMMEDIATE_REDIRECTS_MAX: u32 = 3;

/// Timeouts and retry policy of a [`LeaderClient`].
#[derive(Clone, Debug)]
pub struct LeaderOptions {
    /// Timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// Timeout of one attempt.
    pub rpc_timeout: Duration,
    /// Delays between attempts while the leader is unknown or unreachable.
    pub failover_backoff: BackoffPolicy,
    /// Delays between attempts while the leader responds but cannot serve the request yet.
    pub overload_backoff: BackoffPolicy,
    /// Maximum attempts per call; `None` retries until the deadline.
    pub attempts_max: Option<u32>,
    /// Interval at which the other nodes are probed for a new leader while an attempt gets no
    /// response. With `None`, a frozen leader is abandoned only after `rpc_timeout`.
    pub probe_interval: Option<Duration>,
    /// Once this is cancelled, calls fail instead of retrying.
    pub shutdown: CancellationToken,
}

impl LeaderOptions {
    /// Returns options that retry until the deadline with one backoff policy and send no probes.
    ///
    /// The connect timeout is 1 s, so that a dead node does not use up a short deadline.
    #[must_use]
    pub fn new(rpc_timeout: Duration, backoff: BackoffPolicy) -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            rpc_timeout,
            failover_backoff: backoff,
            overload_backoff: backoff,
            attempts_max: None,
            probe_interval: None,
            shutdown: CancellationToken::new(),
        }
    }
}

/// The list of metadata node addresses is unusable.
#[derive(Clone, Debug, thiserror::Error)]
pub enum EndpointError {
    /// The list is empty.
    #[error("no metadata node is configured: set --meta host:port,... or DFS_META_ADDRS")]
    Empty,
    /// An address is not `host:port`.
    #[error("cannot use metadata node: {0}")]
    Malformed(#[from] AddressError),
}

/// A call to the leader has failed with a final error, or has run out of time or attempts.
#[derive(Clone, Debug, thiserror::Error)]
pub struct LeaderError {
    source: RpcError,
    tried: AttemptLog,
    is_ambiguous: bool,
}

impl LeaderError {
    /// Returns the error code of the call as a whole.
    ///
    /// If no leader responded, this is `Unavailable` if the request was certainly not applied, and
    /// `TimedOut` if it may have been.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self.source.code {
            ErrorCode::NotLeader
            | ErrorCode::Unavailable
            | ErrorCode::Indeterminate
            | ErrorCode::TimedOut => {
                if self.is_ambiguous {
                    ErrorCode::TimedOut
                } else {
                    ErrorCode::Unavailable
                }
            }
            ErrorCode::NoSpaceYet => ErrorCode::NoSpace,
            code => code,
        }
    }

    /// Returns whether an attempt may have been applied although its response was lost.
    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        self.is_ambiguous
    }

    /// Returns the attempts that failed with a retryable error.
    #[must_use]
    pub fn tried(&self) -> &AttemptLog {
        &self.tried
    }

    /// Returns whether the last attempt got an answer that explains the failure by itself.
    fn is_rejection(&self) -> bool {
        let code = self.source.code;
        !code.is_retryable()
            || matches!(
                code,
                ErrorCode::Overloaded
                    | ErrorCode::NotEnoughNodes
                    | ErrorCode::NoSpaceYet
                    | ErrorCode::ClusterTooSmall
            )
    }
}

impl fmt::Display for LeaderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.source.message)?;
        // The search for the leader does not explain why the leader has rejected a request.
        if !self.is_rejection() || self.is_ambiguous {
            self.tried.fmt(f)?;
        }
        Ok(())
    }
}

impl From<LeaderError> for RpcError {
    /// Passes a rejection through unchanged. Otherwise the message lists the failed attempts.
    fn from(error: LeaderError) -> Self {
        if error.is_rejection() {
            return error.source;
        }
        let message = format!("cannot reach the metadata leader{}", error.tried);
        Self::new(error.source.code, message)
    }
}

/// A client that finds the metadata leader and retries requests to it. See the
/// [module documentation](self).
#[derive(Debug)]
pub struct LeaderClient {
    options: LeaderOptions,
    endpoints: EndpointList,
    channels: ChannelPool,
    /// Allows one round of probes at a time, however many calls are waiting.
    probe_permit: Semaphore,
    /// See [`Self::probe_during_long_polls`].
    probes_during_long_polls: AtomicBool,
}

impl LeaderClient {
    /// Creates a client that starts its search at `seeds` (`host[:port]`). Connects lazily.
    ///
    /// # Errors
    /// `seeds` is empty or contains a malformed address.
    pub fn new(
        seeds: &[String],
        dialer: Dialer,
        options: LeaderOptions,
    ) -> Result<Self, EndpointError> {
        Ok(Self {
            endpoints: EndpointList::new(seeds)?,
            channels: ChannelPool::new(CHANNELS_MAX, dialer, options.connect_timeout),
            probe_permit: Semaphore::new(1),
            probes_during_long_polls: AtomicBool::new(false),
            options,
        })
    }

    /// Returns all known addresses: the voters that the cluster reported, then the other seeds.
    #[must_use]
    pub fn addresses(&self) -> Vec<Arc<str>> {
        self.endpoints.known()
    }

    /// Records the addresses of the cluster's voters, and returns whether [`Self::addresses`] has
    /// changed. An empty list is ignored.
    pub fn update_voters(&self, addresses: &[String]) -> bool {
        self.endpoints.update_voters(addresses)
    }

    /// Switches to another endpoint. For a caller that gets responses from the current endpoint,
    /// but has found that it must not trust them.
    pub fn rotate(&self) {
        self.endpoints.skip_current();
    }

    /// Switches endpoints as [`Self::call`] does after `error`. For streaming calls, whose errors
    /// arrive after `call` has returned.
    pub fn record_stream_error(&self, error: &RpcError) {
        self.endpoints
            .record_failure(&self.endpoints.current(), error);
    }

    /// Sends `request` to the leader, retrying until `deadline`.
    ///
    /// # Errors
    /// The leader returned a final error, or the deadline, the attempt limit or shutdown ended the
    /// retries.
    ///
    /// # Cancel safety
    /// If the future is dropped, the request may or may not have been applied.
    pub async fn send<Q: UnaryRequest>(
        &self,
        deadline: Instant,
        request: &Q,
    ) -> Result<Q::Response, LeaderError> {
        let response = self.send_encoded(deadline, Q::PATH, request.encode_to_vec().into());
        codec::decode(response.await?).map_err(|source| LeaderError {
            source,
            tried: AttemptLog::default(),
            is_ambiguous: true,
        })
    }

    /// Not generic, so that all methods share one instance of the retry loop.
    fn send_encoded(
        &self,
        deadline: Instant,
        path: &'static str,
        message: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, LeaderError>> {
        let attempt = move |channel| unary::send(channel, path, Request::new(message.clone()));
        self.call(deadline, attempt).boxed()
    }

    /// Like [`Self::send`], for a streaming method or a request that differs between attempts.
    /// `rpc` is invoked once per attempt.
    ///
    /// # Errors
    /// Same as [`Self::send`].
    pub async fn call<R, Fut>(
        &self,
        deadline: Instant,
        rpc: impl Fn(Channel) -> Fut,
    ) -> Result<R, LeaderError>
    where
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.call_long_poll(deadline, Duration::ZERO, rpc).await
    }

    /// Like [`Self::call`], for a request that the server may hold for `wait`. Silence for that
    /// long neither times out nor triggers probes, so only keepalive pings detect a frozen server,
    /// unless [`Self::probe_during_long_polls`] was called.
    ///
    /// # Errors
    /// Same as [`Self::call`].
    pub async fn call_long_poll<R, Fut>(
        &self,
        deadline: Instant,
        wait: Duration,
        rpc: impl Fn(Channel) -> Fut,
    ) -> Result<R, LeaderError>
    where
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let mut retry = RetryState::new(&self.options, deadline);
        loop {
            let endpoint = self.endpoints.current();
            let timeout = self
                .options
                .rpc_timeout
                .saturating_add(wait)
                .min(deadline.saturating_duration_since(Instant::now()));
            let result = match self.channels.get(&endpoint.address) {
                Ok(channel) => tokio::select! {
                    biased;
                    result = with_timeout(timeout, rpc(channel)) => result,
                    error = self.detect_failover(&endpoint, wait) => Err(error),
                },
                Err(error) => Err(error),
            };
            match result {
                Ok(response) => return Ok(response),
                Err(error) => self.back_off(&mut retry, &endpoint, error).await?,
            }
        }
    }

    /// Like [`Self::send`], with a relative deadline.
    ///
    /// # Errors
    /// Same as [`Self::send`].
    pub async fn send_within<Q: UnaryRequest>(
        &self,
        timeout: Duration,
        request: &Q,
    ) -> Result<Q::Response, RpcError> {
        Ok(self.send(Instant::now() + timeout, request).await?)
    }

    /// Handles a failed attempt: selects the next endpoint and waits, or returns the final error.
    async fn back_off(
        &self,
        retry: &mut RetryState,
        endpoint: &CurrentEndpoint,
        error: RpcError,
    ) -> Result<(), LeaderError> {
        let error = self.weigh_rejection(retry, &endpoint.address, error);
        let is_redirect = self.endpoints.record_failure(endpoint, &error);
        let Some(delay) = retry.next_delay(&endpoint.address, &error, is_redirect) else {
            return Err(retry.fail(error));
        };
        tokio::select! {
            biased;
            () = self.options.shutdown.cancelled() => {
                Err(retry.fail(RpcError::new(ErrorCode::Unavailable, "the client is shutting down")))
            }
            () = sleep(delay) => Ok(()),
        }
    }

    /// Makes an untrusted server a final error only if most endpoints are untrusted, because one
    /// address may have been reused by another cluster. A rejection by a trusted server is final.
    fn weigh_rejection(
        &self,
        retry: &mut RetryState,
        address: &Arc<str>,
        mut error: RpcError,
    ) -> RpcError {
        if error.code == ErrorCode::Unauthenticated && error.message.contains(UNTRUSTED_SERVER) {
            retry.untrusted.insert(address.clone());
            if 2 * retry.untrusted.len() <= self.endpoints.known().len() {
                error.code = ErrorCode::Unavailable;
            }
        }
        error
    }

    /// Makes later long polls detect a new leader within about a second, even if the old leader has
    /// frozen. The probes go to the other nodes, so they cost the leader nothing.
    pub fn probe_during_long_polls(&self) {
        self.probes_during_long_polls.store(true, Ordering::Relaxed);
    }

    /// Completes when a node other than `endpoint` is known to be the leader. Boxed to keep the
    /// future of every call small.
    fn detect_failover<'a>(
        &'a self,
        endpoint: &'a CurrentEndpoint,
        wait: Duration,
    ) -> BoxFuture<'a, RpcError> {
        async move {
            let Some(interval) = self.options.probe_interval else {
                return std::future::pending().await;
            };
            let mut delay = wait.saturating_mul(2);
            if self.probes_during_long_polls.load(Ordering::Relaxed) {
                delay = delay.min(LONG_POLL_PROBE_INTERVAL);
            }
            let mut confirmed = std::pin::pin!(self.endpoints.wait_for_other_leader(endpoint));
            loop {
                // Probe repeatedly: the election may not have finished during the first round.
                let probe = async {
                    sleep(interval.max(delay)).await;
                    self.probe_others(endpoint).await;
                };
                tokio::select! {
                    biased;
                    leader = &mut confirmed => {
                        let message = format!("no response, and {leader} is now the leader");
                        return RpcError::new(ErrorCode::Indeterminate, message);
                    }
                    () = probe => {}
                }
            }
        }
        .boxed()
    }

    /// Probes all nodes except `endpoint` and switches to the first one that is the leader.
    async fn probe_others(&self, endpoint: &CurrentEndpoint) {
        let Ok(_permit) = self.probe_permit.try_acquire() else {
            return;
        };
        let mut probes: FuturesUnordered<_> = self
            .endpoints
            .known()
            .into_iter()
            .filter(|address| *address != endpoint.address)
            .map(|address| self.probe(address))
            .collect();
        while let Some(result) = probes.next().await {
            if let Some(leader) = result {
                self.endpoints.confirm_leader(endpoint, &leader);
                return;
            }
        }
    }

    /// Returns `address` if that node is the leader.
    ///
    /// The probe renews a session that does not exist. Only a leader with a quorum responds to that
    /// with `SessionExpired`. A probe that read an inode could deadlock: a new leader delays such
    /// reads until the clients with write-behind have sent it their queued changes, and those
    /// clients would still be waiting for their own probes to find that leader.
    async fn probe(&self, address: Arc<str>) -> Option<Arc<str>> {
        let channel = self.channels.get(&address).ok()?;
        let request = Request::new(RenewSessionRequest::default().encode_to_vec().into());
        let response = unary::send(channel, RenewSessionRequest::PATH, request);
        let error = with_timeout(PROBE_TIMEOUT, response).await.err()?;
        (error.code == ErrorCode::SessionExpired).then_some(address)
    }
}

/// Returns the encoded [`GetAttrRequest`] for the root: the cheapest read that any client
/// credential is allowed to make.
fn get_root_request() -> Bytes {
    let ino = InodeId::ROOT.0;
    GetAttrRequest { ino }.encode_to_vec().into()
}

/// Retry state of one call.
struct RetryState {
    deadline: Instant,
    attempts_left: u32,
    failover_backoff: Backoff,
    overload_backoff: Backoff,
    redirects: u32,
    /// Endpoints whose certificate was not accepted.
    untrusted: BTreeSet<Arc<str>>,
    tried: AttemptLog,
    is_ambiguous: bool,
}

impl RetryState {
    fn new(options: &LeaderOptions, deadline: Instant) -> Self {
        Self {
            deadline,
            attempts_left: options.attempts_max.unwrap_or(u32::MAX).max(1),
            failover_backoff: Backoff::new(options.failover_backoff),
            overload_backoff: Backoff::new(options.overload_backoff),
            redirects: 0,
            untrusted: BTreeSet::new(),
            tried: AttemptLog::default(),
            is_ambiguous: false,
        }
    }

    /// Records a failed attempt and returns the delay before the next one, or `None` to give up.
    fn next_delay(
        &mut self,
        address: &str,
        error: &RpcError,
        is_redirect: bool,
    ) -> Option<Duration> {
        if !error.code.is_retryable() || error.code == ErrorCode::ClusterTooSmall {
            return None;
        }
        self.tried.record(address, error);
        self.is_ambiguous |= matches!(error.code, ErrorCode::Indeterminate | ErrorCode::TimedOut);
        self.attempts_left -= 1;
        let delay = match error.code {
            ErrorCode::NotLeader if is_redirect && self.redirects < IMMEDIATE_REDIRECTS_MAX => {
                self.redirects += 1;
                Duration::ZERO
            }
            ErrorCode::Overloaded | ErrorCode::NotEnoughNodes | ErrorCode::NoSpaceYet => {
                self.overload_backoff.next_delay(&mut rand::rng())
            }
            _ => self.failover_backoff.next_delay(&mut rand::rng()),
        };
        (self.attempts_left > 0 && Instant::now() + delay < self.deadline).then_some(delay)
    }

    fn fail(&mut self, source: RpcError) -> LeaderError {
        LeaderError {
            source,
            tried: std::mem::take(&mut self.tried),
            is_ambiguous: self.is_ambiguous,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use dfs_types::credential::Role;
    use parking_lot::Mutex;

    use super::*;

    /// `Unauthenticated` stands for a server whose certificate is not accepted.
    fn attempt_error(code: ErrorCode) -> RpcError {
        match code {
            ErrorCode::Unauthenticated => RpcError::new(code, UNTRUSTED_SERVER),
            _ => code.into(),
        }
    }

    /// Runs a call whose attempts fail with `codes`, one attempt each.
    async fn fail_with(codes: &[ErrorCode]) -> LeaderError {
        let backoff = BackoffPolicy {
            initial: Duration::from_millis(1),
            max: Duration::from_millis(1),
        };
        let options = LeaderOptions {
            attempts_max: u32::try_from(codes.len()).ok(),
            ..LeaderOptions::new(Duration::from_secs(60), backoff)
        };
        let seeds = ["127.0.0.1:1", "127.0.0.1:2"].map(String::from);
        let client = LeaderClient::new(&seeds, Dialer::anonymous([0; 32], Role::Meta), options)
            .expect("valid addresses");
        let codes = Mutex::new(VecDeque::from(codes.to_vec()));
        let deadline = Instant::now() + Duration::from_secs(60);
        let result = client.call(deadline, |_| {
            let code = codes.lock().pop_front().expect("no extra attempt");
            std::future::ready(Err::<Response<()>, _>(attempt_error(code).into()))
        });
        result.await.expect_err("every attempt fails")
    }

    #[tokio::test]
    async fn code_says_whether_request_may_have_been_applied() {
        let error = fail_with(&[ErrorCode::NotLeader, ErrorCode::Unavailable]).await;
        assert_eq!(error.code(), ErrorCode::Unavailable);
        assert_eq!(error.tried().entries().len(), 2);
        let error = fail_with(&[ErrorCode::Indeterminate, ErrorCode::NotLeader]).await;
        assert_eq!(error.code(), ErrorCode::TimedOut);
    }

    #[tokio::test]
    async fn untrusted_server_is_final_only_if_most_endpoints_are() {
        use ErrorCode::{NotLeader, Unauthenticated};
        let error = fail_with(&[Unauthenticated, NotLeader, Unauthenticated]).await;
        assert_eq!(error.code(), ErrorCode::Unavailable);
        let error = fail_with(&[Unauthenticated, Unauthenticated]).await;
        assert_eq!(error.code(), Unauthenticated);
    }

    #[tokio::test]
    async fn rejection_does_not_list_redirections() {
        let error = fail_with(&[ErrorCode::NotLeader, ErrorCode::NotFound]).await;
        assert!(!error.to_string().contains("tried"), "{error}");
        let error = fail_with(&[ErrorCode::NotLeader, ErrorCode::Unavailable]).await;
        assert!(error.to_string().contains("tried"), "{error}");
    }

    #[tokio::test]
    async fn retryable_rejection_keeps_only_the_message_of_the_leader() {
        let error = fail_with(&[ErrorCode::NotLeader, ErrorCode::Overloaded]).await;
        assert!(!error.to_string().contains("tried"), "{error}");
        assert_eq!(RpcError::from(error), ErrorCode::Overloaded.into());
    }

    #[tokio::test]
    async fn final_error_keeps_code_and_ambiguity() {
        let error = fail_with(&[ErrorCode::TimedOut, ErrorCode::SessionExpired]).await;
        assert_eq!(error.code(), ErrorCode::SessionExpired);
        assert!(error.is_ambiguous());
        assert_eq!(RpcError::from(error), ErrorCode::SessionExpired.into());
    }
}
