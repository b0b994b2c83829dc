//! Finds misplaced chunks, whose replicas share more failure domains than necessary, and the moves
//! that fix them. Pure.
//!
//! New replicas are spread as well as the nodes at that time allow, but racks may be labelled,
//! added or replaced later. [`PlacementAudit`] therefore scans all chunks repeatedly and
//! incrementally. `dfsctl` shows the count, and a running rebalance moves the misplaced chunks.
//!
//! Each such move lowers the sum of [`Candidate::shared_domains`] over all pairs of replicas, and
//! moves that balance utilization never raise it. Neither kind undoes the other, so both terminate.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use dfs_types::{ChunkId, NodeId, node::NodeState};

use super::planner::ClusterUsage;
use crate::leader::placement::policy::Candidate;

/// Interval between scans if the nodes do not change. The result can still change, for example if a
/// chunk was repaired while a rack was down.
const AUDIT_INTERVAL: Duration = Duration::from_secs(600);
/// First interval between scans while members of stripes wait for a trim, which decides where they are. It
/// doubles with each scan, because a trim can be impossible for a long time.
const UNSETTLED_INTERVAL: Duration = Duration::from_secs(2);
/// The scan pauses while this many misplaced chunks are waiting to be moved.
const MISPLACED_QUEUE_MAX: usize = 1024;

/// The nodes in service, indexed by rack.
#[derive(Debug)]
pub(crate) struct Topology<'a> {
    candidates: &'a [Candidate],
    /// For each candidate, the number of emptier nodes.
    ranks: Vec<usize>,
    /// For each rack, the candidates that can accept a replica, emptiest first. The first node
    /// usually decides, so the cost per chunk does not grow with the number of nodes.
    racks: Vec<Vec<usize>>,
}

impl<'a> Topology<'a> {
    /// Builds the index. `candidates` must be sorted by id. The predicate returns whether a live
    /// node can accept a replica.
    pub(crate) fn new(
        candidates: &'a [Candidate],
        usage: &ClusterUsage,
        can_accept: impl Fn(&Candidate) -> bool,
    ) -> Self {
        let mut ranks = vec![usize::MAX; candidates.len()];
        let mut racks: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (rank, node) in usage.emptiest_first().into_iter().enumerate() {
            let Ok(index) = candidates.binary_search_by_key(&node, |c| c.id) else {
                continue;
            };
            ranks[index] = rank;
            if candidates[index].state == NodeState::Alive && can_accept(&candidates[index]) {
                racks
                    .entry(&candidates[index].rack)
                    .or_default()
                    .push(index);
            }
        }
        Self {
            candidates,
            ranks,
            racks: racks.into_values().collect(),
        }
    }

    /// Returns the move (from, to) that best improves the spread of a chunk's replicas; `None` if
    /// no move improves it. Replicas on dead nodes are ignored.
    pub(crate) fn improving_move(&self, replicas: &[NodeId]) -> Option<(NodeId, NodeId)> {
        let index = |id: &NodeId| self.candidates.binary_search_by_key(id, |c| c.id).ok();
        let replica_indices: Vec<usize> = replicas
            .iter()
            .filter_map(index)
            .filter(|at| !self.candidates[*at].is_gone())
            .collect();
        let moves = replica_indices.iter().filter_map(|from| {
            let shared_before = self.shared_domains(*from, *from, &replica_indices);
            if shared_before == 0 {
                return None;
            }
            let (shared_after, rank, to) = self
                .racks
                .iter()
                .filter_map(|rack| self.best_target_in_rack(rack, *from, &replica_indices))
                .min()?;
            (shared_after < shared_before).then(|| {
                (
                    Reverse(shared_before - shared_after),
                    Reverse(self.ranks[*from]),
                    rank,
                    *from,
                    to,
                )
            })
        });
        moves
            .min()
            .map(|(.., from, to)| (self.candidates[from].id, self.candidates[to].id))
    }

    /// Returns the best node in a rack for the replica on `from`, as (shared failure domains, rank,
    /// index).
    fn best_target_in_rack(
        &self,
        rack: &[usize],
        from: usize,
        replica_indices: &[usize],
    ) -> Option<(usize, usize, usize)> {
        let name = &self.candidates[*rack.first()?].rack;
        let others_in = |rack: &str| {
            let others = replica_indices.iter().filter(|other| **other != from);
            others
                .filter(|other| self.candidates[**other].rack == rack)
                .count()
        };
        let shared_min = others_in(name);
        // Leaving a shared host does not make up for a rack that holds more.
        if shared_min > others_in(&self.candidates[from].rack) {
            return None;
        }
        let mut best: Option<(usize, usize, usize)> = None;
        for index in rack
            .iter()
            .copied()
            .filter(|index| !replica_indices.contains(index))
        {
            let shared = self.shared_domains(index, from, replica_indices);
            if best.is_none_or(|(best_shared, ..)| shared < best_shared) {
                best = Some((shared, self.ranks[index], index));
            }
            if shared == shared_min {
                break;
            }
        }
        best
    }

    /// Returns the failure domains that `node` shares with the replicas other than the one on
    /// `from`.
    fn shared_domains(&self, node: usize, from: usize, replica_indices: &[usize]) -> usize {
        let others = replica_indices.iter().filter(|other| **other != from);
        others
            .map(|other| self.candidates[node].shared_domains(&self.candidates[*other]))
            .sum()
    }
}

/// Result of a complete scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MisplacedCount {
    /// Number of misplaced chunks.
    pub(crate) chunks: u64,
    /// When the scan ended, in nanoseconds since the Unix epoch.
    pub(crate) at_ns: i64,
}

/// The properties of a node that affect spread: id, state, rack and host.
type NodeLocation = (NodeId, NodeState, String, String);

/// A scan in progress.
#[derive(Clone, Copy, Debug, Default)]
struct AuditScan {
    /// The last chunk scanned.
    cursor: Option<ChunkId>,
    /// Misplaced chunks found so far.
    chunks: u64,
}

/// The recurring scan of all chunks.
#[derive(Debug, Default)]
pub(crate) struct PlacementAudit {
    scan: Option<AuditScan>,
    /// The result of the last complete scan, and when it ended.
    result: Option<(MisplacedCount, Instant)>,
    /// The nodes when the last scan began.
    nodes: Vec<NodeLocation>,
    /// Whether the nodes have changed since then.
    is_outdated: bool,
    /// Whether that scan has found a stripe that it cannot judge yet.
    is_unsettled: bool,
    /// The number of scans in a row before it, with the same nodes, that have found one.
    unsettled_scans: u32,
    /// Start time of the running rebalance.
    rebalance_started_ns: Option<i64>,
    /// Whether a complete scan during that rebalance found no misplaced chunk.
    is_done: bool,
    /// Misplaced chunks that the rebalance has yet to process.
    misplaced_queue: VecDeque<ChunkId>,
}

impl PlacementAudit {
    /// Starts a scan if one is due. Returns whether the caller should scan more chunks now.
    /// `rebalance_started_ns` is the start time of the running rebalance, if any.
    pub(crate) fn resume(
        &mut self,
        candidates: &[Candidate],
        rebalance_started_ns: Option<i64>,
        now: Instant,
    ) -> bool {
        let nodes: Vec<NodeLocation> = candidates
            .iter()
            .map(|c| (c.id, c.state, c.rack.clone(), c.host.clone()))
            .collect();
        self.is_outdated = nodes != self.nodes;
        if self.rebalance_started_ns != rebalance_started_ns {
            self.rebalance_started_ns = rebalance_started_ns;
            self.misplaced_queue.clear();
            // A rebalance does not rely on results from before it began.
            self.scan = self.scan.filter(|_| rebalance_started_ns.is_none());
            self.is_done = false;
        }
        self.is_done &= !self.is_outdated;
        if self.scan.is_none() {
            let interval = match self.is_unsettled {
                true => {
                    AUDIT_INTERVAL.min(UNSETTLED_INTERVAL * (1 << self.unsettled_scans.min(16)))
                }
                false => AUDIT_INTERVAL,
            };
            let is_due = self.is_outdated
                || (rebalance_started_ns.is_some() && !self.is_done)
                || self
                    .result
                    .is_none_or(|(_, ended)| now.saturating_duration_since(ended) >= interval);
            if !is_due || !self.misplaced_queue.is_empty() {
                return false;
            }
            self.unsettled_scans = match self.is_unsettled && !self.is_outdated {
                true => self.unsettled_scans + 1,
                false => 0,
            };
            self.nodes = nodes;
            self.is_outdated = false;
            self.is_unsettled = false;
            self.scan = Some(AuditScan::default());
        }
        self.misplaced_queue.len() < MISPLACED_QUEUE_MAX
    }

    /// Returns the chunk after which the scan resumes; `None` for the beginning.
    pub(crate) fn cursor(&self) -> Option<ChunkId> {
        self.scan.and_then(|scan| scan.cursor)
    }

    /// Records a misplaced chunk.
    pub(crate) fn record_misplaced(&mut self, chunk: ChunkId) {
        let Some(scan) = &mut self.scan else {
            return;
        };
        scan.chunks += 1;
        self.is_done = false;
        if self.rebalance_started_ns.is_some() {
            self.misplaced_queue.push_back(chunk);
        }
    }

    /// Records a member of a stripe with an excess replica, so that the scan is repeated soon.
    pub(crate) fn record_unsettled(&mut self) {
        self.is_unsettled = true;
    }

    /// Suspends the scan after `last`.
    pub(crate) fn pause(&mut self, last: Option<ChunkId>) {
        if let Some(scan) = &mut self.scan {
            scan.cursor = last;
        }
    }

    /// Completes the scan.
    pub(crate) fn end(&mut self, now_ns: i64, now: Instant) {
        let Some(AuditScan { chunks, .. }) = self.scan.take() else {
            return;
        };
        self.result = Some((
            MisplacedCount {
                chunks,
                at_ns: now_ns,
            },
            now,
        ));
        self.is_done = self.rebalance_started_ns.is_some() && chunks == 0 && !self.is_outdated;
    }

    /// Takes the next misplaced chunk for the rebalance.
    pub(crate) fn take_misplaced(&mut self) -> Option<ChunkId> {
        self.misplaced_queue.pop_front()
    }

    /// Returns whether the running rebalance has no misplaced chunks left.
    pub(crate) fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the result of the last complete scan.
    pub(crate) fn count(&self) -> Option<MisplacedCount> {
        self.result.map(|(count, _)| count)
    }
}

#[cfg(test)]
mod tests;
