//! Replicas that were reported as corrupt or missing and await verification by their node.
//!
//! A client's report is not enough to drop a replica, because the client or its network may be
//! faulty. The node is asked to read the replica in full, and only its result counts: intact,
//! quarantined or missing. Reports are lost on failover; the next reader reports the replica again.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, NodeId};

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
pub struct VerifyQueue {
    open: BTreeMap<(NodeId, ChunkId), VerifyRequest>,
}

impl VerifyQueue {
    /// Queues the replica of `chunk` on `node`. Returns `false` if it is already queued or the
    /// queue is full.
    pub fn report(&mut self, node: NodeId, chunk: ChunkId, reason: &str, now: Instant) -> bool {
        if self.open.len() >= QUEUE_MAX || self.open.contains_key(&(node, chunk)) {
            return false;
        }
        self.open.insert(
            (node, chunk),
            VerifyRequest {
                since: now,
                reason: reason.to_owned(),
            },
        );
        true
    }

    /// Returns the replicas that `node` should verify next.
    pub fn requests_for(&self, node: NodeId) -> impl Iterator<Item = ChunkId> + '_ {
        let of_node = (node, ChunkId([0; 32]))..=(node, ChunkId([0xff; 32]));
        self.open
            .range(of_node)
            .map(|((_, chunk), _)| *chunk)
            .take(REQUESTS_PER_RESPONSE_MAX)
    }

    /// Removes a replica that `node` has verified. Returns the reason that the reader reported.
    pub fn complete(&mut self, node: NodeId, chunk: ChunkId) -> Option<String> {
        self.open.remove(&(node, chunk)).map(|report| report.reason)
    }

    /// Returns the number of replicas that `node` has yet to verify.
    #[must_use]
    pub fn len_for(&self, node: NodeId) -> usize {
        let of_node = (node, ChunkId([0; 32]))..=(node, ChunkId([0xff; 32]));
        self.open.range(of_node).count()
    }

    /// Drops requests that have timed out.
    pub fn expire(&mut self, now: Instant) {
        self.open
            .retain(|_, report| now.saturating_duration_since(report.since) < VERIFY_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_repeated_until_completed_or_expired() {
        let mut checks = VerifyQueue::default();
        let now = Instant::now();
        let node = NodeId(1);
        let chunk = ChunkId([1; 32]);
        assert!(
            checks.report(node, chunk, "first", now) && !checks.report(node, chunk, "second", now)
        );
        assert!(checks.report(NodeId(2), chunk, "other", now));
        assert_eq!(
            (checks.requests_for(node).collect::<Vec<_>>(), checks.len_for(node)),
            (vec![chunk], 1)
        );
        assert_eq!(checks.complete(node, chunk).as_deref(), Some("first"));
        assert_eq!(
            (checks.complete(node, chunk), checks.requests_for(node).count()),
            (None, 0)
        );
        checks.expire(now + VERIFY_TIMEOUT);
        assert_eq!(checks.len_for(NodeId(2)), 0);
    }

    #[test]
    fn queue_and_responses_are_bounded() {
        let mut checks = VerifyQueue::default();
        let now = Instant::now();
        let id = |n: u32| ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]));
        let taken = (0..2 * QUEUE_MAX as u32)
            .filter(|n| checks.report(NodeId(1), id(*n), "", now))
            .count();
        assert_eq!(
            (taken, checks.requests_for(NodeId(1)).count()),
            (QUEUE_MAX, REQUESTS_PER_RESPONSE_MAX)
        );
    }
}
