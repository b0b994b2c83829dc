//! Replicas that were reported as corrupt or missing and await verification by their node.
//!
//! A client's report is not enough to drop a replica, because the client or its network may be
//! faulty. The node is asked to read the replica in full, and only its result counts: intact,
//! quarantined or missing. Reports are lost on failover; the next reader reports the replica again.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use dfs_types::{ChunkId, NodeId};
use parking_lot::Mutex;

/// Maximum number of queued reports. Further reports are dropped.
const QUEUE_MAX: usize = 10_000;

/// Maximum number of verification requests in one heartbeat response.
const REQUESTS_PER_RESPONSE_MAX: usize = 64;

/// A request is dropped if its node has not responded within this time.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
struct VerifyRequest {
    since: Instant,
    reason: String,
}

/// Replicas to verify, by node.
#[derive(Debug, Default)]
pub(crate) struct VerifyQueue {
    requests: Mutex<BTreeMap<(NodeId, ChunkId), VerifyRequest>>,
}

impl VerifyQueue {
    /// Queues the replica of `chunk` on `node`. Returns `false` if it is already queued or the
    /// queue is full.
    pub(super) fn report(&self, node: NodeId, chunk: ChunkId, reason: &str, now: Instant) -> bool {
        let mut requests = self.requests.lock();
        if requests.len() >= QUEUE_MAX || requests.contains_key(&(node, chunk)) {
            return false;
        }
        requests.insert(
            (node, chunk),
            VerifyRequest {
                since: now,
                reason: reason.to_owned(),
            },
        );
        true
    }

    /// Returns the replicas that `node` should verify next.
    pub(crate) fn requests_for(&self, node: NodeId) -> Vec<ChunkId> {
        let requests = self.requests.lock();
        requests
            .range(keys_of(node))
            .map(|((_, chunk), _)| *chunk)
            .take(REQUESTS_PER_RESPONSE_MAX)
            .collect()
    }

    /// Removes a replica whose state `node` has reported. Returns the reason for the request.
    pub(super) fn complete(&self, node: NodeId, chunk: ChunkId) -> Option<String> {
        self.requests
            .lock()
            .remove(&(node, chunk))
            .map(|request| request.reason)
    }

    /// Returns the number of replicas that `node` has yet to verify.
    pub(crate) fn len_for(&self, node: NodeId) -> usize {
        self.requests.lock().range(keys_of(node)).count()
    }

    /// Drops requests that have timed out.
    pub(crate) fn expire(&self, now: Instant) {
        self.requests
            .lock()
            .retain(|_, request| now.saturating_duration_since(request.since) < VERIFY_TIMEOUT);
    }
}

fn keys_of(node: NodeId) -> RangeInclusive<(NodeId, ChunkId)> {
    (node, ChunkId::MIN)..=(node, ChunkId::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_repeated_until_completed_or_expired() {
        let queue = VerifyQueue::default();
        let now = Instant::now();
        let node = NodeId(1);
        let chunk = ChunkId([1; ChunkId::LEN]);
        assert!(
            queue.report(node, chunk, "first", now) && !queue.report(node, chunk, "second", now)
        );
        assert!(queue.report(NodeId(2), chunk, "other", now));
        assert_eq!(
            (queue.requests_for(node), queue.len_for(node)),
            (vec![chunk], 1)
        );
        assert_eq!(queue.complete(node, chunk).as_deref(), Some("first"));
        assert_eq!(
            (queue.complete(node, chunk), queue.requests_for(node).len()),
            (None, 0)
        );
        queue.expire(now + VERIFY_TIMEOUT);
        assert_eq!(queue.len_for(NodeId(2)), 0);
    }

    #[test]
    fn queue_and_responses_are_bounded() {
        let queue = VerifyQueue::default();
        let now = Instant::now();
        let id = |n: u32| ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]));
        let accepted = (0..2 * QUEUE_MAX as u32)
            .filter(|n| queue.report(NodeId(1), id(*n), "", now))
            .count();
        assert_eq!(
            (accepted, queue.requests_for(NodeId(1)).len()),
            (QUEUE_MAX, REQUESTS_PER_RESPONSE_MAX)
        );
    }
}
