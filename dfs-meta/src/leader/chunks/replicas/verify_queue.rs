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

use dfs_types::{ChunkId, CredentialId, NodeId, credential::Credential};
use parking_lot::Mutex;

/// Maximum number of queued reports of all unrestricted credentials together. Further reports are
/// dropped.
const QUEUE_MAX: usize = 10_000;

/// Maximum number of queued reports of each restricted credential, such as one that is confined to
/// a subtree. The leader does not trust the clients of such a credential. A report takes at most
/// about 2 KiB.
const RESTRICTED_QUEUE_MAX: usize = 1024;

/// Maximum number of verification requests in one heartbeat response.
const REQUESTS_PER_RESPONSE_MAX: usize = 64;

/// A request is dropped if its node has not responded within this time.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(600);

/// Whose share of the queue a report takes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ReplicaReporter {
    Unrestricted,
    Restricted(CredentialId),
}

impl ReplicaReporter {
    pub(super) fn of(credential: &Credential) -> Self {
        if credential.scope.is_unrestricted() {
            Self::Unrestricted
        } else {
            Self::Restricted(credential.id)
        }
    }
}

#[derive(Clone, Debug)]
struct VerifyRequest {
    reporter: ReplicaReporter,
    since: Instant,
    reason: String,
}

#[derive(Debug, Default)]
struct QueueState {
    requests: BTreeMap<(NodeId, ChunkId), VerifyRequest>,
    /// The number of requests of each reporter.
    counts: BTreeMap<ReplicaReporter, usize>,
}

/// Replicas to verify, by node.
#[derive(Debug, Default)]
pub(crate) struct VerifyQueue {
    state: Mutex<QueueState>,
}

impl VerifyQueue {
    /// Queues the replica of `chunk` on `node`. Returns `false` if it is already queued or the
    /// share of `reporter` is full.
    pub(super) fn report(
        &self,
        reporter: ReplicaReporter,
        node: NodeId,
        chunk: ChunkId,
        reason: &str,
        now: Instant,
    ) -> bool {
        let limit = match reporter {
            ReplicaReporter::Unrestricted => QUEUE_MAX,
            ReplicaReporter::Restricted(_) => RESTRICTED_QUEUE_MAX,
        };
        let mut state = self.state.lock();
        let QueueState { requests, counts } = &mut *state;
        let count = counts.entry(reporter).or_default();
        if *count >= limit || requests.contains_key(&(node, chunk)) {
            return false;
        }
        *count += 1;
        requests.insert(
            (node, chunk),
            VerifyRequest {
                reporter,
                since: now,
                reason: reason.to_owned(),
            },
        );
        true
    }

    /// Returns the replicas that `node` should verify next. The reporters take turns. In the order
    /// of chunk ids, a reporter that keeps reporting chunks with low ids would starve the other
    /// reporters.
    pub(crate) fn requests_for(&self, node: NodeId) -> Vec<ChunkId> {
        let mut turns: BTreeMap<ReplicaReporter, usize> = BTreeMap::new();
        let mut chunks = Vec::new();
        let state = self.state.lock();
        for ((_, chunk), request) in state.requests.range(keys_of(node)) {
            let turn = turns.entry(request.reporter).or_default();
            if *turn < REQUESTS_PER_RESPONSE_MAX {
                chunks.push((*turn, *chunk));
                *turn += 1;
            }
        }
        drop(state);
        chunks.sort_unstable();
        chunks.truncate(REQUESTS_PER_RESPONSE_MAX);
        chunks.into_iter().map(|(_, chunk)| chunk).collect()
    }

    /// Removes a replica whose state `node` has reported. Returns the reason for the request.
    pub(super) fn complete(&self, node: NodeId, chunk: ChunkId) -> Option<String> {
        let mut state = self.state.lock();
        let request = state.requests.remove(&(node, chunk))?;
        *state.counts.entry(request.reporter).or_default() -= 1;
        Some(request.reason)
    }

    /// Returns the number of replicas that `node` has yet to verify.
    pub(crate) fn len_for(&self, node: NodeId) -> usize {
        self.state.lock().requests.range(keys_of(node)).count()
    }

    /// Drops requests that have timed out.
    pub(crate) fn expire(&self, now: Instant) {
        let mut state = self.state.lock();
        let QueueState { requests, counts } = &mut *state;
        requests.retain(|_, request| {
            let is_current = now.saturating_duration_since(request.since) < VERIFY_TIMEOUT;
            if !is_current {
                *counts.entry(request.reporter).or_default() -= 1;
            }
            is_current
        });
        counts.retain(|_, count| *count > 0);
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
            queue.report(ReplicaReporter::Unrestricted, node, chunk, "first", now)
                && !queue.report(ReplicaReporter::Unrestricted, node, chunk, "second", now)
        );
        assert!(queue.report(
            ReplicaReporter::Unrestricted,
            NodeId(2),
            chunk,
            "other",
            now
        ));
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
    fn credential_neither_displaces_nor_starves_the_reports_of_another() {
        let queue = VerifyQueue::default();
        let now = Instant::now();
        let node = NodeId(1);
        let [hostile, honest] = [1, 2].map(|n| ReplicaReporter::Restricted(CredentialId([n; 16])));
        let id = |n: u32| ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]));
        let accepted = (0..QUEUE_MAX as u32)
            .filter(|n| queue.report(hostile, node, id(*n), "", now))
            .count();
        assert_eq!(accepted, RESTRICTED_QUEUE_MAX);
        assert!(queue.report(honest, node, ChunkId::MAX, "", now));
        assert!(queue.requests_for(node).contains(&ChunkId::MAX));

        assert!(queue.complete(node, id(0)).is_some());
        assert!(queue.report(hostile, node, id(0), "", now));
        queue.expire(now + VERIFY_TIMEOUT);
        assert!(queue.state.lock().counts.is_empty());
    }

    #[test]
    fn queue_and_responses_are_bounded() {
        let queue = VerifyQueue::default();
        let now = Instant::now();
        let id = |n: u32| ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]));
        let accepted = (0..2 * QUEUE_MAX as u32)
            .filter(|n| queue.report(ReplicaReporter::Unrestricted, NodeId(1), id(*n), "", now))
            .count();
        assert_eq!(
            (accepted, queue.requests_for(NodeId(1)).len()),
            (QUEUE_MAX, REQUESTS_PER_RESPONSE_MAX)
        );
    }
}
