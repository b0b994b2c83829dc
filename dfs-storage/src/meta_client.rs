//! Calls to the metadata leader.
//!
//! The node that last answered as leader is asked first. A node that is not the leader names the leader, which is asked
//! next, even if it was not configured: the set of metadata nodes may have changed. After a failure, the client
//! switches to the next node, but only if the failed one is still the current one, so that simultaneous failures switch
//! only once. It tries the nodes that the cluster named last, then the configured ones.

use std::{future::Future, num::NonZeroUsize, time::Duration};

use dfs_common::ErrorCode;
use dfs_rpc::{backoff::{Backoff, BackoffPolicy}, with_timeout, transport::{self, ChannelPool, Channel}};
use dfs_proto::{status::RpcError, v1::metadata_service_client::MetadataServiceClient};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

/// Time to connect. Metadata nodes are near, and a dead one must not use up the deadline of a call.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Most connections that are kept: more than any set of metadata nodes.
const CHANNELS_MAX: NonZeroUsize = NonZeroUsize::new(16).expect("not zero");
/// Largest accepted answer in bytes: a heartbeat answer with tens of thousands of deletions.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// How often a call follows a node to the leader that it names without a pause. Two nodes that name each other must not
/// be asked in a tight loop.
const FOLLOWED_AT_ONCE_MAX: u32 = 3;

/// The generated client that [`MetaClient::call`] passes to its operation.
pub type Client = MetadataServiceClient<Channel>;

/// A client of the metadata cluster.
#[derive(Debug)]
pub struct MetaClient {
    seeds: Vec<String>,
    attempt_timeout: Duration,
    backoff: BackoffPolicy,
    channels: ChannelPool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    current: String,
    next_seed: usize,
    /// The nodes that the cluster named last, then those of `seeds` that are not among them.
    known: Vec<String>,
}

impl MetaClient {
    /// A client of the nodes at `seeds` (`host:port`, at least one). One attempt takes at most `attempt_timeout`.
    ///
    /// # Errors
    /// An address is malformed or there is none.
    pub fn new(
        seeds: Vec<String>,
        attempt_timeout: Duration,
        backoff: BackoffPolicy,
    ) -> Result<Self, RpcError> {
        for address in &seeds {
            transport::check_address(address).map_err(|e| invalid(e.to_string()))?;
        }
        let current = seeds
            .first()
            .cloned()
            .ok_or_else(|| invalid("no metadata address is given".into()))?;
        let state = Mutex::new(State {
            current,
            next_seed: 1,
            known: seeds.clone(),
        });
        Ok(Self {
            seeds,
            attempt_timeout,
            backoff,
            channels: ChannelPool::new(CHANNELS_MAX, CONNECT_TIMEOUT),
            state,
        })
    }

    /// Learns the `addresses` of the current voters from the cluster. Returns whether the list of known nodes has
    /// changed.
    pub fn learn(&self, addresses: &[String]) -> bool {
        let mut all: Vec<String> = addresses
            .iter()
            .filter(|address| transport::check_address(address).is_ok())
            .cloned()
            .collect();
        if all.is_empty() {
            return false;
        }
        let rest: Vec<_> = self
            .seeds
            .iter()
            .filter(|seed| !all.contains(seed))
            .cloned()
            .collect();
        all.extend(rest);
        let mut state = self.state();
        let is_new = state.known != all;
        state.known = all;
        is_new
    }

    /// Switches to another node: the current one answers, but must be ignored.
    pub fn leave(&self) {
        let current = self.state().current.clone();
        self.rotate(&current);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Calls the leader. Searches for it, and repeats failures that may pass with backoff, until `deadline` has passed.
    ///
    /// # Errors
    /// The error of the leader, or the last failure with a list of all addresses that were tried.
    pub async fn call<T, F, A>(&self, deadline: Duration, operation: F) -> Result<T, RpcError>
    where
        F: Fn(Client) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let end = Instant::now() + deadline;
        let mut backoff = Backoff::new(self.backoff);
        let mut tried: Vec<(String, RpcError)> = Vec::new();
        let mut followed = 0;
        loop {
            let address = self.state().current.clone();
            let channel = self.channels.get(&address)?;
            let client =
                MetadataServiceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            let limit = self
                .attempt_timeout
                .min(end.saturating_duration_since(Instant::now()));
            let error = match with_timeout(limit, operation(client)).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let at_once = match (error.code, &error.leader) {
                (ErrorCode::NotLeader, Some(leader)) if *leader != address => {
                    followed += 1;
                    self.follow(&address, leader) && followed <= FOLLOWED_AT_ONCE_MAX
                }
                (code, _) if code.is_retryable() => {
                    self.rotate(&address);
                    false
                }
                _ => return Err(error),
            };
            tried.retain(|(known, _)| *known != address);
            tried.push((address, error));
            let delay = if at_once {
                Duration::ZERO
            } else {
                backoff.next_delay(&mut rand::rng())
            };
            if Instant::now() + delay >= end {
                return Err(summary(tried));
            }
            sleep(delay).await;
        }
    }

    /// Switches to the leader that `asked` has named; `false` if its address is malformed.
    fn follow(&self, asked: &str, leader: &str) -> bool {
        if transport::check_address(leader).is_err() {
            self.rotate(asked);
            return false;
        }
        let mut state = self.state();
        if state.current == asked {
            state.current = leader.to_owned();
        }
        true
    }

    fn rotate(&self, failed: &str) {
        let mut state = self.state();
        if state.current == failed {
            // The failed node may have its turn again, but not immediately if there is another one.
            for _ in 0..state.known.len() {
                let next = state.known[state.next_seed % state.known.len()].clone();
                state.next_seed += 1;
                if next != failed {
                    state.current = next;
                    return;
                }
            }
            state.current = state.known[0].clone();
        }
    }
}

fn invalid(message: String) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, message)
}

/// The last error, with a list of everything that was tried.
fn summary(mut tried: Vec<(String, RpcError)>) -> RpcError {
    let list: Vec<_> = tried
        .iter()
        .map(|(address, error)| format!("{address}: {}", error.message))
        .collect();
    let code = tried
        .pop()
        .map_or(ErrorCode::Unavailable, |(_, error)| error.code);
    RpcError::new(
        code,
        format!("no metadata leader answered ({})", list.join("; ")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client() -> MetaClient {
        let seeds = ["a:1", "b:1", "c:1"].map(String::from).to_vec();
        MetaClient::new(seeds, Duration::from_secs(1), BackoffPolicy::default()).expect("good addresses")
    }

    #[test]
    fn a_burst_of_failures_rotates_once() {
        let client = client();
        client.rotate("a:1");
        client.rotate("a:1");
        assert_eq!(client.state().current, "b:1");
        client.follow("b:1", "x:9");
        assert_eq!(client.state().current, "x:9");
        client.follow("b:1", "y:9");
        assert_eq!(client.state().current, "x:9");
        client.rotate("x:9");
        assert_eq!(client.state().current, "c:1");
    }

    #[test]
    fn named_addresses_come_before_the_configured_ones() {
        let client = client();
        assert!(client.learn(&["d:1".into(), "b:1".into(), "nonsense".into()]));
        assert!(!client.learn(&["d:1".into(), "b:1".into()]) && !client.learn(&[]));
        assert_eq!(client.state().known, ["d:1", "b:1", "a:1", "c:1"]);
    }

    #[test]
    fn bad_addresses_are_refused() {
        for seeds in [vec![], vec!["nonsense".to_owned()]] {
            assert!(MetaClient::new(seeds, Duration::from_secs(1), BackoffPolicy::default()).is_err());
        }
    }
}
