//! Chooses which excess replica to delete, and tracks the verification of the others. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, NodeId, layout::Replicas, node::NodeState};

use crate::leader::placement::policy::{self as placement, Candidate};

/// Maximum number of trims in progress. Each costs a read on the other nodes, so more would only
/// delay all of them.
const TRIMS_MAX: usize = 1024;
/// Maximum number of verification requests in one heartbeat response.
const REQUESTS_PER_RESPONSE_MAX: usize = 64;
/// Time for the other nodes to verify their replicas. After that the trim starts over, possibly
/// with another victim.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);

/// Rank of a replica for deletion; the highest score is deleted. The field order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TrimScore {
    /// Failure domains shared with the other replicas, see [`Candidate::shared_domains`].
    pub shared_domains: usize,
    /// Whether its node recently failed or is flapping.
    pub recently_failed: bool,
    /// Utilization of the node, in thousandths.
    pub utilization: u64,
    /// Tie-breaker: the newer node loses its replica.
    pub id: NodeId,
}

/// A chunk whose remaining replicas are being verified.
#[derive(Clone, Debug)]
struct PendingTrim {
    victim: NodeId,
    others: Replicas,
    verified: BTreeSet<NodeId>,
    replication: usize,
    since: Instant,
}

/// An excess replica whose peers have been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedTrim {
    /// The chunk.
    pub chunk: ChunkId,
    /// The node whose replica is deleted.
    pub victim: NodeId,
    /// The nodes that have verified their replicas.
    pub verified: Replicas,
}

/// Trims whose remaining replicas are being verified.
#[derive(Debug, Default)]
pub struct TrimPlanner {
    trims: BTreeMap<ChunkId, PendingTrim>,
    requested: BTreeSet<(NodeId, ChunkId)>,
}

/// Chooses the worst-placed replica for deletion, provided that at least `replication` others
/// remain on live nodes in service.
///
/// Replicas on draining nodes are neither counted nor chosen. They stay readable until the node is
/// removed, and count again if the drain is cancelled.
#[must_use]
pub fn victim(replicas: &[NodeId], candidates: &[Candidate], replication: usize) -> Option<NodeId> {
    let replicas: Vec<&Candidate> = replicas
        .iter()
        .filter_map(|id| placement::find(candidates, *id))
        .collect();
    let is_in_service = |c: &Candidate| c.state == NodeState::Alive;
    let in_service_count = replicas.iter().filter(|c| is_in_service(c)).count();
    let score = |c: &Candidate| TrimScore {
        shared_domains: replicas
            .iter()
            .filter(|o| o.id != c.id && is_in_service(o))
            .map(|o| c.shared_domains(o))
            .sum(),
        recently_failed: c.recently_failed,
        utilization: c.used_bytes.saturating_mul(1000) / c.capacity_bytes.max(1),
        id: c.id,
    };
    replicas
        .iter()
        // A suspect or dead node cannot execute a deletion.
        .filter(|c| is_in_service(c) && in_service_count > replication)
        .map(|c| score(c))
        .max()
        .map(|score| score.id)
}

impl TrimPlanner {
    /// Whether another chunk may be trimmed.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        self.trims.len() < TRIMS_MAX
    }

    /// Trims whose remaining replicas are being verified.
    #[must_use]
    pub fn active_trims(&self) -> usize {
        self.trims.len()
    }

    /// Starts to trim an over-replicated chunk if a replica can be deleted: the one on `moved_from`
    /// if possible, otherwise the worst-placed one. Returns whether a trim was started.
    pub fn start(
        &mut self,
        chunk: ChunkId,
        replicas: &[NodeId],
        candidates: &[Candidate],
        replication: usize,
        now: Instant,
        moved_from: Option<NodeId>,
    ) -> bool {
        if self.trims.contains_key(&chunk) || !self.has_capacity() {
            return false;
        }
        let Some(worst_placed) = victim(replicas, candidates, replication) else {
            return false;
        };
        let victim = moved_from
            .filter(|id| replicas.contains(id) && is_alive(candidates, *id))
            .unwrap_or(worst_placed);
        let others: Replicas = replicas
            .iter()
            .copied()
            .filter(|id| *id != victim && is_alive(candidates, *id))
            .collect();
        self.requested
            .extend(others.iter().map(|node| (*node, chunk)));
        self.trims.insert(
            chunk,
            PendingTrim {
                victim,
                others,
                verified: BTreeSet::new(),
                replication,
                since: now,
            },
        );
        true
    }

    /// Returns the replicas that `node` should verify. Each request is repeated in every heartbeat
    /// response until the node reports the result.
    #[must_use]
    pub fn requests_for(&self, node: NodeId) -> Vec<ChunkId> {
        let node_range = (node, ChunkId::MIN)..=(node, ChunkId::MAX);
        self.requested
            .range(node_range)
            .take(REQUESTS_PER_RESPONSE_MAX)
            .map(|(_, chunk)| *chunk)
            .collect()
    }

    /// Records that `node` has verified its replicas of `chunks`. Removes and returns the trims
    /// that are now fully verified.
    pub fn record_verified(&mut self, node: NodeId, chunks: &[ChunkId]) -> Vec<VerifiedTrim> {
        let mut ready = Vec::new();
        for chunk in chunks {
            if !self.requested.remove(&(node, *chunk)) {
                continue;
            }
            let Some(trim) = self.trims.get_mut(chunk) else {
                continue;
            };
            trim.verified.insert(node);
            if trim.verified.len() >= trim.replication
                && let Some(trim) = self.cancel(*chunk)
            {
                let verified = trim.verified.into_iter().collect();
                ready.push(VerifiedTrim {
                    chunk: *chunk,
                    victim: trim.victim,
                    verified,
                });
            }
        }
        ready
    }

    /// Cancels the trims of `chunks`, because each has lost a replica.
    pub fn cancel_all(&mut self, chunks: &[ChunkId]) {
        for chunk in chunks {
            self.cancel(*chunk);
        }
    }

    /// Cancels trims that have timed out or depend on a node that is no longer alive.
    pub fn expire(&mut self, candidates: &[Candidate], now: Instant) {
        let expired_chunks: Vec<ChunkId> = self
            .trims
            .iter()
            .filter(|(_, trim)| {
                now.saturating_duration_since(trim.since) > VERIFY_TIMEOUT
                    || !trim.others.iter().all(|id| is_alive(candidates, *id))
            })
            .map(|(chunk, _)| *chunk)
            .collect();
        self.cancel_all(&expired_chunks);
    }

    fn cancel(&mut self, chunk: ChunkId) -> Option<PendingTrim> {
        let trim = self.trims.remove(&chunk)?;
        for node in &trim.others {
            self.requested.remove(&(*node, chunk));
        }
        Some(trim)
    }
}

fn is_alive(candidates: &[Candidate], node: NodeId) -> bool {
    placement::find(candidates, node).is_some_and(|c| c.state == NodeState::Alive)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn node(id: u32, state: NodeState, rack: &str, used: u64) -> Candidate {
        Candidate {
            id: NodeId(id),
            state,
            draining: state == Draining,
            rack: rack.into(),
            host: String::new(),
            capacity_bytes: 1000,
            used_bytes: used,
            outstanding_bytes: 0,
            active_streams: 0,
            recently_failed: false,
        }
    }

    use NodeState::{Alive, Dead, Draining, Suspect};

    fn ids(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn chunk(n: u8) -> ChunkId {
        ChunkId([n; ChunkId::LEN])
    }

    #[test]
    fn worst_placed_replica_is_victim() {
        let mut nodes = [
            node(1, Alive, "a", 10),
            node(2, Alive, "b", 900),
            node(3, Alive, "c", 10),
            node(4, Alive, "a", 500),
        ];
        let all = ids(&[1, 2, 3, 4]);
        assert_eq!(
            victim(&all, &nodes, 3),
            Some(NodeId(4)),
            "the victim is the fuller node of the shared rack"
        );
        nodes[3].rack = "d".into();
        assert_eq!(
            victim(&all, &nodes, 3),
            Some(NodeId(2)),
            "the victim is the fullest node"
        );
        nodes[2].state = Draining;
        assert_eq!(
            victim(&all, &nodes, 3),
            None,
            "a replica on a draining node is not excess"
        );
        assert_eq!(victim(&all, &nodes, 2), Some(NodeId(2)));
        nodes[0].state = Suspect;
        assert_eq!(
            victim(&all, &nodes, 2),
            None,
            "only one readable replica would remain"
        );
        assert_eq!(victim(&ids(&[2, 3, 4]), &nodes, 2), None);
        nodes[0].state = Dead;
        assert_eq!(victim(&all, &nodes, 1), Some(NodeId(2)));
    }

    #[test]
    fn trim_waits_for_verification_of_other_replicas() {
        let nodes = [1, 2, 3, 4].map(|id| node(id, Alive, "", u64::from(id)));
        let now = Instant::now();
        let mut trimmer = TrimPlanner::default();
        assert!(trimmer.start(chunk(1), &ids(&[1, 2, 3, 4]), &nodes, 3, now, None));
        assert!(
            !trimmer.start(chunk(1), &ids(&[1, 2, 3, 4]), &nodes, 3, now, None),
            "once"
        );
        assert!(
            trimmer.requests_for(NodeId(4)).is_empty(),
            "the victim is not asked"
        );
        assert_eq!(trimmer.requests_for(NodeId(1)), [chunk(1)]);
        assert!(
            trimmer.record_verified(NodeId(4), &[chunk(1)]).is_empty(),
            "unsolicited verification"
        );
        for n in [1, 1, 2] {
            assert!(
                trimmer
                    .record_verified(NodeId(n), &[chunk(1), chunk(9)])
                    .is_empty()
            );
        }
        let ready = trimmer.record_verified(NodeId(3), &[chunk(1)]);
        let [
            VerifiedTrim {
                victim, verified, ..
            },
        ] = &ready[..]
        else {
            panic!("{ready:?}")
        };
        assert_eq!((*victim, &verified[..]), (NodeId(4), &ids(&[1, 2, 3])[..]));
        assert_eq!((trimmer.active_trims(), trimmer.requested.len()), (0, 0));
    }

    #[test]
    fn trim_is_cancelled_by_timeout_failure_or_loss() {
        let mut nodes = [1, 2, 3, 4].map(|id| node(id, Alive, "", 0));
        let now = Instant::now();
        let mut trimmer = TrimPlanner::default();
        let all = ids(&[1, 2, 3, 4]);
        assert!(trimmer.start(chunk(1), &all, &nodes, 3, now, None));
        trimmer.record_verified(NodeId(1), &[chunk(1)]);
        trimmer.expire(&nodes, now + VERIFY_TIMEOUT + Duration::from_secs(1));
        assert_eq!(trimmer.active_trims(), 0, "the trim has timed out");
        assert!(trimmer.start(chunk(1), &all, &nodes, 3, now, None));
        nodes[1].state = Suspect;
        trimmer.expire(&nodes, now);
        assert_eq!(
            trimmer.active_trims(),
            0,
            "a remaining replica is on a suspect node"
        );
        nodes[1].state = Alive;
        assert!(trimmer.start(chunk(1), &all, &nodes, 3, now, None));
        trimmer.cancel_all(&[chunk(1), chunk(2)]);
        assert_eq!(
            (trimmer.active_trims(), trimmer.requested.len()),
            (0, 0),
            "a replica was lost"
        );
    }

    proptest! {
        #[test]
        fn trim_leaves_target_number_of_live_replicas(
            states in proptest::collection::vec(0..5u8, 1..7),
            racks in proptest::collection::vec(0..3u8, 7),
            fills in proptest::collection::vec(0..1000u64, 7),
            replication in 1..4usize,
        ) {
            let nodes: Vec<Candidate> = (0..states.len())
                .map(|i| {
                    let state = [Alive, Alive, Suspect, Dead, Draining][usize::from(states[i])];
                    node(u32::try_from(i).expect("few"), state, &racks[i].to_string(), fills[i])
                })
                .collect();
            let replicas: Vec<NodeId> = nodes.iter().map(|n| n.id).collect();
            let sure = |left: &[NodeId]| nodes.iter().filter(|n| n.state == Alive && left.contains(&n.id)).count();
            match victim(&replicas, &nodes, replication) {
                Some(gone) => {
                    let left: Vec<NodeId> = replicas.iter().copied().filter(|id| *id != gone).collect();
                    prop_assert!(sure(&left) >= replication);
                    prop_assert!(nodes.iter().any(|n| n.id == gone && n.state == Alive));
                }
                None => prop_assert!(sure(&replicas) <= replication),
            }
        }
    }
}
