//! The client of follower reads, which any metadata node serves within a staleness bound.
//!
//! - **Spread.** Each client orders the nodes at random, starts with the first one, and moves to
//!   the next one after a failure.
//! - **Sticky.** It stays with a node that works, because another node may first have to catch up
//!   with what the client has seen.
//! - **Followers first.** It leaves the leader for the next node. A client of the leader can see
//!   entries whose commit no follower knows yet, and would have to wait for the election if the
//!   leader failed then.
//! - **Monotonic.** Every request names the latest position that any response has reported.
//! - **Failover.** If a response is overdue, the client probes its node, and shortly afterwards the
//!   others. The first node that responds wins, so a slow network alone causes no switch.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{UnaryRequest as _, status::RpcError, v1::GetAttrRequest};
use dfs_types::ErrorCode;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep},
};
use tonic::{Response, Status};

use super::{LeaderClient, LeaderError, PROBE_TIMEOUT, RetryState, get_root_request};
use crate::{
    staleness::{LogPosition, ReadBound, ReadReceipt},
    transport::Channel,
    unary, with_timeout,
};

/// Time after which a response is overdue. It is also the time by which the probe of the current
/// node precedes the probes of the other nodes, so leaving a frozen node takes twice this time.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
/// Minimum interval between attempts to leave the leader, which may be the only reachable node.
const LEAVE_LEADER_INTERVAL: Duration = Duration::from_secs(10);

/// Sends reads to a metadata node that is recent enough. It shares the node addresses, connections
/// and retry policy of a [`LeaderClient`].
#[derive(Debug)]
pub struct FollowerClient {
    leader: Arc<LeaderClient>,
    max_staleness: Duration,
    /// Determines this client's order of the nodes.
    salt: u64,
    /// The node that serves this client's reads. The first read selects it, because by then the
    /// client has usually learned the addresses of all voters.
    current: watch::Sender<Option<Arc<str>>>,
    /// The latest position that a response has reported.
    position: Mutex<LogPosition>,
    left_leader_at: Mutex<Option<Instant>>,
    /// The node that was last abandoned after a failure.
    last_failed: Mutex<Option<Arc<str>>>,
    /// Allows one round of probes at a time, however many calls are waiting.
    probe_permit: Semaphore,
}

impl FollowerClient {
    /// Creates a client whose reads include every change that is older than `max_staleness`.
    #[must_use]
    pub fn new(leader: Arc<LeaderClient>, max_staleness: Duration) -> Self {
        Self {
            leader,
            max_staleness,
            salt: rand::random(),
            current: watch::Sender::new(None),
            position: Mutex::default(),
            left_leader_at: Mutex::default(),
            last_failed: Mutex::default(),
            probe_permit: Semaphore::new(1),
        }
    }

    /// Returns the address of the node that receives the next read; `None` before the first read.
    #[must_use]
    pub fn serving_node(&self) -> Option<Arc<str>> {
        self.current.borrow().clone()
    }

    /// Runs `rpc`, which must send the bound with its request, retrying on other nodes until
    /// `deadline`. `long_poll` is the time for which the server may delay its response on purpose.
    ///
    /// # Errors
    /// A node returned a final error, or the deadline, the attempt limit or shutdown ended the
    /// retries.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn call<R, Fut>(
        &self,
        deadline: Instant,
        long_poll: Duration,
        rpc: impl Fn(Channel, ReadBound) -> Fut,
    ) -> Result<R, LeaderError>
    where
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let options = &self.leader.options;
        let mut retry = RetryState::new(options, deadline);
        loop {
            let node = self.select();
            let timeout = (options.rpc_timeout + long_poll)
                .min(deadline.saturating_duration_since(Instant::now()));
            let result = match self.leader.channels.get(&node) {
                Ok(channel) => {
                    let response = rpc(channel, self.bound());
                    let response = response.inspect(|result| self.record_result(&node, result));
                    tokio::select! {
                        biased;
                        result = with_timeout(timeout, response) => result,
                        () = self.wait_for_switch(&node, long_poll) => {
                            Err(RpcError::new(ErrorCode::Unavailable, "no response"))
                        }
                    }
                }
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(response) => return Ok(response),
                Err(error) => self.leader.weigh_rejection(&mut retry, &node, error),
            };
            if error.code.is_retryable() && error.code != ErrorCode::Overloaded {
                self.fail_over(&node, self.successor(&node));
            }
            match retry.next_delay(&node, &error, false) {
                Some(delay) if !options.shutdown.is_cancelled() => sleep(delay).await,
                Some(_) | None => return Err(retry.fail(error)),
            }
        }
    }

    /// Asks the leader for its position, so that later reads include every change that was
    /// acknowledged before this call.
    ///
    /// # Errors
    /// Same as [`LeaderClient::call`].
    pub async fn catch_up(&self, deadline: Instant) -> Result<(), LeaderError> {
        let bound = ReadBound {
            max_staleness: Duration::ZERO,
            ..self.bound()
        };
        let response = self.leader.call(deadline, |channel| async move {
            let result = get_root(channel, bound).await;
            self.record_position(&result);
            result
        });
        response.await.map(drop)
    }

    fn bound(&self) -> ReadBound {
        ReadBound {
            max_staleness: self.max_staleness,
            min_position: *self.position.lock(),
        }
    }

    fn record_position<R>(&self, result: &Result<Response<R>, Status>) -> Option<ReadReceipt> {
        let receipt = ReadReceipt::read(match result {
            Ok(response) => response.metadata(),
            Err(status) => status.metadata(),
        })?;
        let mut position = self.position.lock();
        *position = receipt.position.max(*position);
        Some(receipt)
    }

    fn record_result<R>(&self, node: &Arc<str>, result: &Result<Response<R>, Status>) {
        let receipt = self.record_position(result);
        if receipt.is_some_and(|receipt| receipt.is_leader) {
            let mut left_at = self.left_leader_at.lock();
            if left_at.is_none_or(|at| at.elapsed() >= LEAVE_LEADER_INTERVAL) {
                *left_at = Some(Instant::now());
                let mut next = self.successor(node);
                if self.last_failed.lock().as_ref() == Some(&next) {
                    next = self.successor(&next);
                }
                self.switch(node, next);
            }
        }
    }

    /// Returns the known nodes in this client's order. Never empty.
    fn nodes(&self) -> Vec<Arc<str>> {
        let mut nodes = self.leader.addresses();
        nodes.sort_by_key(|address| {
            let mut hasher = DefaultHasher::new();
            (self.salt, address).hash(&mut hasher);
            hasher.finish()
        });
        nodes
    }

    fn successor(&self, node: &Arc<str>) -> Arc<str> {
        let nodes = self.nodes();
        let index = nodes.iter().position(|address| address == node);
        nodes[index.map_or(0, |index| (index + 1) % nodes.len())].clone()
    }

    fn select(&self) -> Arc<str> {
        self.serving_node().unwrap_or_else(|| {
            let first = self.nodes().swap_remove(0);
            self.current.send_replace(Some(first.clone()));
            first
        })
    }

    fn fail_over(&self, failed: &Arc<str>, to: Arc<str>) {
        if self.switch(failed, to) {
            *self.last_failed.lock() = Some(failed.clone());
        }
    }

    /// Switches to `to`, unless another call has already switched away from `from`. Returns whether
    /// the node has changed.
    fn switch(&self, from: &Arc<str>, to: Arc<str>) -> bool {
        self.current.send_if_modified(|current| {
            if current.as_ref() != Some(from) || to == *from {
                return false;
            }
            tracing::debug!(%from, %to, "reading metadata from another node");
            *current = Some(to);
            true
        })
    }

    /// Completes when `node` is no longer the serving node. Boxed to keep the future of every call
    /// small.
    fn wait_for_switch<'a>(&'a self, node: &'a Arc<str>, long_poll: Duration) -> BoxFuture<'a, ()> {
        async move {
            let mut current = self.current.subscribe();
            let probes = async {
                sleep(long_poll).await;
                loop {
                    sleep(STALL_TIMEOUT).await;
                    self.probe_all(node).await;
                }
            };
            tokio::select! {
                biased;
                _ = current.wait_for(|current| current.as_ref() != Some(node)).map(drop) => {}
                () = probes => {}
            }
        }
        .boxed()
    }

    /// Switches to the first node that serves a read, after giving `node` a head start.
    async fn probe_all(&self, node: &Arc<str>) {
        let Ok(_permit) = self.probe_permit.try_acquire() else {
            return;
        };
        let mut probes = FuturesUnordered::new();
        probes.push(self.probe(node.clone(), Duration::ZERO));
        for other in self.nodes() {
            if other != *node {
                probes.push(self.probe(other, STALL_TIMEOUT));
            }
        }
        while let Some(result) = probes.next().await {
            if let Some(responder) = result {
                return self.fail_over(node, responder);
            }
        }
    }

    /// Returns `address` if that node serves a read that is sent after `delay`.
    async fn probe(&self, address: Arc<str>, delay: Duration) -> Option<Arc<str>> {
        sleep(delay).await;
        let channel = self.leader.channels.get(&address).ok()?;
        let response = with_timeout(PROBE_TIMEOUT, get_root(channel, self.bound())).await;
        response.is_ok().then_some(address)
    }
}

async fn get_root(channel: Channel, bound: ReadBound) -> Result<Response<Bytes>, Status> {
    let request = bound.request(get_root_request());
    unary::send(channel, GetAttrRequest::PATH, request).await
}
