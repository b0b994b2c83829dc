//! Tracks which metadata node to send requests to.
//!
//! The seed addresses only bootstrap the search. The voter addresses that the cluster reports take
//! precedence, so a process keeps working after every seed has been replaced. Seeds remain as a
//! fallback.
//!
//! Invariant: the endpoint changes only if it has failed or another node is confirmed as leader.
//! Concurrent failures of one endpoint cause a single rotation.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::EndpointError;
use crate::transport;

/// A hint to a node that failed this recently is ignored, because followers keep naming a dead
/// leader until they have elected a new one.
const FAILED_HINT_TIMEOUT: Duration = Duration::from_millis(500);

/// The presumed leader.
#[derive(Clone, Debug)]
pub(super) struct CurrentEndpoint {
    pub(super) address: Arc<str>,
    /// Incremented on every switch, so that failures of earlier endpoints can be ignored.
    generation: u64,
    /// Whether a probe has confirmed that this node is the leader.
    is_confirmed: bool,
}

/// The known metadata nodes and the presumed leader. No two of its locks are ever held together.
#[derive(Debug)]
pub(super) struct EndpointList {
    seeds: Vec<Arc<str>>,
    /// The voters that the cluster last reported, followed by the remaining seeds. Never empty.
    known: Mutex<Vec<Arc<str>>>,
    current: watch::Sender<CurrentEndpoint>,
    last_failure: Mutex<Option<(Arc<str>, Instant)>>,
    /// Number of calls of [`Self::skip_current`].
    skips: AtomicUsize,
}

impl EndpointList {
    pub(super) fn new(seeds: &[String]) -> Result<Self, EndpointError> {
        let seeds: Vec<Arc<str>> = seeds
            .iter()
            .map(|seed| transport::parse_meta_address(seed).map(Arc::from))
            .collect::<Result<_, _>>()?;
        let current = CurrentEndpoint {
            address: seeds.first().ok_or(EndpointError::Empty)?.clone(),
            generation: 0,
            is_confirmed: false,
        };
        Ok(Self {
            known: Mutex::new(seeds.clone()),
            seeds,
            current: watch::Sender::new(current),
            last_failure: Mutex::new(None),
            skips: AtomicUsize::new(0),
        })
    }

    pub(super) fn current(&self) -> CurrentEndpoint {
        self.current.borrow().clone()
    }

    pub(super) fn known(&self) -> Vec<Arc<str>> {
        self.known.lock().clone()
    }

    /// Returns whether the list of known nodes has changed.
    pub(super) fn update_voters(&self, addresses: &[String]) -> bool {
        let mut all: Vec<Arc<str>> = addresses
            .iter()
            .filter(|address| transport::check_address(address).is_ok())
            .map(|address| address.as_str().into())
            .collect();
        if all.is_empty() {
            return false;
        }
        for seed in &self.seeds {
            if !all.contains(seed) {
                all.push(seed.clone());
            }
        }
        let mut known = self.known.lock();
        if *known == all {
            return false;
        }
        tracing::debug!(?addresses, "metadata node addresses changed");
        *known = all;
        true
    }

    /// Switches endpoints if `error` calls for it. Returns whether a leader hint was followed.
    pub(super) fn record_failure(&self, failed: &CurrentEndpoint, error: &RpcError) -> bool {
        match error.code {
            ErrorCode::NotLeader => {
                if let Some(hint) = error.leader.as_deref()
                    && self.is_usable_hint(failed, hint)
                {
                    self.switch(failed, hint.into());
                    return true;
                }
                self.rotate(failed);
            }
            ErrorCode::Unavailable | ErrorCode::Indeterminate | ErrorCode::TimedOut => {
                *self.last_failure.lock() = Some((failed.address.clone(), Instant::now()));
                self.rotate(failed);
            }
            _ => {}
        }
        false
    }

    fn is_usable_hint(&self, sender: &CurrentEndpoint, hint: &str) -> bool {
        let failed_recently = self
            .last_failure
            .lock()
            .as_ref()
            .is_some_and(|(address, at)| **address == *hint && at.elapsed() < FAILED_HINT_TIMEOUT);
        !failed_recently && *sender.address != *hint && transport::check_address(hint).is_ok()
    }

    /// Switches from `failed` to the next known node. A hinted address that is not among the known
    /// nodes is forgotten.
    fn rotate(&self, failed: &CurrentEndpoint) {
        let known = self.known();
        let position = known.iter().position(|address| *address == failed.address);
        let next = position.map_or(0, |position| (position + 1) % known.len());
        self.switch(failed, known[next].clone());
    }

    /// Switches to the known nodes in turn. Unlike [`Self::rotate`], this reaches every node even
    /// if the next one keeps redirecting to the current one.
    pub(super) fn skip_current(&self) {
        let current = self.current();
        let mut others = self.known();
        others.retain(|address| *address != current.address);
        if !others.is_empty() {
            let next = self.skips.fetch_add(1, Ordering::Relaxed) % others.len();
            self.switch(&current, others[next].clone());
        }
    }

    /// Switches to `address`, unless another call has already switched away from `from`.
    fn switch(&self, from: &CurrentEndpoint, address: Arc<str>) {
        self.current.send_if_modified(|current| {
            if current.generation != from.generation {
                return false;
            }
            *current = CurrentEndpoint {
                address,
                generation: current.generation + 1,
                is_confirmed: false,
            };
            true
        });
    }

    /// Switches to `leader`, which has responded to a probe that was sent while `stalled` was
    /// current.
    ///
    /// The switch happens even if another call has rotated to the next endpoint in the meantime:
    /// that rotation was a guess, and the calls that still wait for `stalled` must be woken. It
    /// does not override a more recent confirmation.
    pub(super) fn confirm_leader(&self, stalled: &CurrentEndpoint, leader: &Arc<str>) {
        self.current.send_if_modified(|current| {
            if current.is_confirmed
                && (current.address == *leader || current.generation != stalled.generation)
            {
                return false;
            }
            *current = CurrentEndpoint {
                address: leader.clone(),
                generation: current.generation + 1,
                is_confirmed: true,
            };
            true
        });
    }

    /// Waits until a node other than `stalled` is confirmed as leader, and returns its address.
    pub(super) async fn wait_for_other_leader(&self, stalled: &CurrentEndpoint) -> Arc<str> {
        let mut changes = self.current.subscribe();
        let leader = changes
            .wait_for(|current| current.is_confirmed && current.address != stalled.address)
            .await;
        leader.expect("`self` owns the sender").address.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints() -> EndpointList {
        EndpointList::new(&["a:1", "b:1", "c:1"].map(String::from)).expect("valid addresses")
    }

    fn connection_reset() -> RpcError {
        RpcError::new(ErrorCode::Indeterminate, "reset")
    }

    fn not_leader(leader: &str) -> RpcError {
        RpcError {
            leader: Some(leader.into()),
            ..RpcError::from(ErrorCode::NotLeader)
        }
    }

    fn fail_current(endpoints: &EndpointList, error: &RpcError) -> bool {
        endpoints.record_failure(&endpoints.current(), error)
    }

    #[test]
    fn invalid_seeds_are_rejected() {
        assert!(matches!(EndpointList::new(&[]), Err(EndpointError::Empty)));
        assert!(matches!(
            EndpointList::new(&["host:nonsense".to_owned()]),
            Err(EndpointError::Malformed(_))
        ));
    }

    #[test]
    fn skipping_escapes_a_redirect_loop() {
        let endpoints = endpoints();
        endpoints.skip_current();
        assert_eq!(&*endpoints.current().address, "b:1");
        fail_current(&endpoints, &not_leader("a:1"));
        endpoints.skip_current();
        assert_eq!(&*endpoints.current().address, "c:1");
    }

    #[test]
    fn concurrent_failures_switch_once() {
        let endpoints = endpoints();
        let first = endpoints.current();
        for _ in 0..10 {
            endpoints.record_failure(&first, &connection_reset());
        }
        let second = endpoints.current();
        assert_eq!(&*second.address, "b:1");
        endpoints.record_failure(&second, &not_leader("x:9"));
        endpoints.record_failure(&second, &not_leader("y:9"));
        assert_eq!(&*endpoints.current().address, "x:9");
    }

    #[test]
    fn hint_to_unknown_address_is_followed_and_forgotten_after_failure() {
        let endpoints = endpoints();
        assert!(fail_current(&endpoints, &not_leader("x:9")));
        assert_eq!(&*endpoints.current().address, "x:9");
        fail_current(&endpoints, &connection_reset());
        assert_eq!(&*endpoints.current().address, "a:1");
        for _ in 0..6 {
            fail_current(&endpoints, &connection_reset());
            assert_ne!(&*endpoints.current().address, "x:9");
        }
    }

    #[test]
    fn hint_to_failed_node_or_malformed_address_rotates() {
        let endpoints = endpoints();
        fail_current(&endpoints, &connection_reset());
        assert!(!fail_current(&endpoints, &not_leader("a:1")));
        assert_eq!(&*endpoints.current().address, "c:1");
        assert!(!fail_current(&endpoints, &not_leader("nonsense")));
        assert_eq!(&*endpoints.current().address, "a:1");
    }

    #[test]
    fn voters_precede_seeds() {
        let endpoints = endpoints();
        assert!(endpoints.update_voters(&["d:1".into(), "nonsense".into(), "b:1".into()]));
        assert!(!endpoints.update_voters(&["d:1".into(), "b:1".into()]));
        assert!(!endpoints.update_voters(&[]));
        assert_eq!(
            endpoints.known(),
            ["d:1", "b:1", "a:1", "c:1"].map(Arc::from)
        );
        fail_current(&endpoints, &connection_reset());
        assert_eq!(&*endpoints.current().address, "c:1");
        fail_current(&endpoints, &connection_reset());
        assert_eq!(&*endpoints.current().address, "d:1");
    }

    #[tokio::test]
    async fn stalled_call_sees_new_leader_after_another_call_rotated() {
        for leader in ["b:1", "c:1"].map(Arc::from) {
            let endpoints = endpoints();
            let stalled = endpoints.current();
            endpoints.record_failure(&stalled, &connection_reset());
            endpoints.confirm_leader(&stalled, &leader);
            let confirmed = endpoints.wait_for_other_leader(&stalled);
            let confirmed = tokio::time::timeout(Duration::from_secs(5), confirmed).await;
            assert_eq!(confirmed.expect("the call is woken"), leader);
            assert_eq!(endpoints.current().address, leader);
            endpoints.confirm_leader(&stalled, &Arc::from("a:1"));
            assert_eq!(
                endpoints.current().address,
                leader,
                "a late probe is ignored"
            );
        }
    }

    #[test]
    fn other_errors_keep_the_endpoint() {
        let endpoints = endpoints();
        fail_current(&endpoints, &ErrorCode::Overloaded.into());
        fail_current(&endpoints, &ErrorCode::NotFound.into());
        assert_eq!(&*endpoints.current().address, "a:1");
    }
}
