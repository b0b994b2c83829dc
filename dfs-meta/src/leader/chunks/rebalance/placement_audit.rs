//! Finds misplaced chunks, whose replicas share more failure domains (racks and hosts) than
//! necessary, and the moves that fix them. This module does no I/O.
//!
//! New replicas are spread as well as the nodes at that time allow, but a node may be down or full,
//! and racks may be labelled, added or replaced later. [`PlacementAudit`] therefore *judges* each
//! chunk whose record changes, which means that it decides whether the chunk is misplaced. It scans
//! all chunks when the nodes or the policies change. `dfsctl` shows the count, and a running
//! rebalance moves the misplaced chunks.
//!
//! Each move of a misplaced chunk lowers the sum of [`Candidate::shared_domains`] over all pairs of
//! its replicas, and moves that balance utilization never raise that sum. Neither kind of move
//! undoes the other, so both terminate.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound,
};

use dfs_types::{ChunkId, NodeId, SubvolumeId, class::StorageClass, node::NodeState};

use super::planner::ClusterUsage;
use crate::leader::chunks::placement::candidate::Candidate;

/// Maximum number of misplaced chunks whose ids are kept. Further misplaced chunks are only
/// counted, by a scan.
const LISTED_MAX: usize = 1 << 16;
/// Maximum number of misplaced chunks that one round offers to the rebalance.
const OFFERED_MAX: usize = 4096;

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
    /// Builds the index. `candidates` must be sorted by id. `can_accept` returns whether a live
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
        // A move must not go to a rack with more of the other replicas, even if it takes the
        // replica off a shared host.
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

/// The result of the audit so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MisplacedCount {
    /// Number of misplaced chunks. Above [`LISTED_MAX`] it is an estimate.
    pub(crate) chunks: u64,
    /// When a chunk was last judged, in nanoseconds since the Unix epoch.
    pub(crate) at_ns: i64,
}

/// Whether a move would improve the spread of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlacementVerdict {
    Spread,
    Misplaced,
}

/// The properties of a node on which verdicts depend.
#[derive(Debug, PartialEq, Eq)]
struct AuditedNode {
    id: NodeId,
    state: NodeState,
    draining: bool,
    rack: String,
    host: String,
    class: Option<StorageClass>,
    has_space: bool,
}

/// The nodes and replication factors on which verdicts depend. A change starts a new scan.
///
/// Verdicts also depend on the chunk records and on the other policies, but
/// [`dfs_fsm::ChunkSummary::changed_since`] covers these: it lists the changed records, and returns
/// `None` after such a policy has changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AuditBasis {
    nodes: Vec<AuditedNode>,
    replication_factors: Vec<(SubvolumeId, u32)>,
}

impl AuditBasis {
    /// `has_space` returns whether a replica can be moved to a node.
    pub(crate) fn new(
        candidates: &[Candidate],
        has_space: impl Fn(&Candidate) -> bool,
        replication_factors: Vec<(SubvolumeId, u32)>,
    ) -> Self {
        let nodes = candidates.iter().map(|node| AuditedNode {
            id: node.id,
            state: node.state,
            draining: node.draining,
            rack: node.rack.clone(),
            host: node.host.clone(),
            class: node.class,
            has_space: has_space(node),
        });
        Self {
            nodes: nodes.collect(),
            replication_factors,
        }
    }
}

/// A scan in progress.
#[derive(Clone, Copy, Debug, Default)]
struct AuditScan {
    /// The last chunk scanned.
    cursor: Option<ChunkId>,
    /// Number of misplaced chunks that the scan has found, but for which the list had no room.
    unlisted: u64,
}

/// The misplaced chunks. Each round judges the chunks that have changed, and continues the scan if
/// there is one.
#[derive(Debug, Default)]
pub(crate) struct PlacementAudit {
    /// The nodes and replication factors as of the last round.
    basis: AuditBasis,
    /// The version of the chunk records in the last round.
    chunks_version: Option<u64>,
    scan: Option<AuditScan>,
    /// Whether another scan is needed, because verdicts may have changed since the last scan began.
    /// A scan in progress is completed first. If it were restarted, a large cluster, in which some
    /// node is always changing, would never complete a scan.
    needs_scan: bool,
    /// Up to [`LISTED_MAX`] misplaced chunks.
    listed: BTreeSet<ChunkId>,
    /// Number of further misplaced chunks; `None` until the first scan is complete.
    unlisted: Option<u64>,
    /// See [`MisplacedCount::at_ns`].
    judged_ns: i64,
    /// Listed chunks that the rebalance has yet to process.
    offered: VecDeque<ChunkId>,
    /// The next offer starts after this chunk.
    offer_cursor: Option<ChunkId>,
}

impl PlacementAudit {
    /// Begins a round on `chunks_version` of the records, and starts a scan if one is due. Returns
    /// the chunks to judge for [`Self::update`].
    ///
    /// `changed_since` returns the chunks that have changed since a version; `None` if they are
    /// unknown.
    pub(crate) fn begin_round<I: Iterator<Item = ChunkId>>(
        &mut self,
        basis: AuditBasis,
        chunks_version: u64,
        changed_since: impl FnOnce(u64) -> Option<I>,
    ) -> BTreeSet<ChunkId> {
        let previous_version = self.chunks_version.replace(chunks_version);
        let mut to_judge: BTreeSet<ChunkId> = match previous_version.and_then(changed_since) {
            Some(changed) => changed.collect(),
            None => {
                self.needs_scan = true;
                // Judge all listed chunks again. The scan would not visit those that have been
                // deleted, so they would stay listed forever.
                self.listed.clone()
            }
        };
        self.needs_scan |= basis != self.basis;
        self.basis = basis;
        let can_list_more =
            self.unlisted.is_some_and(|count| count > 0) && self.listed.len() < LISTED_MAX / 2;
        if self.scan.is_none() && (self.needs_scan || can_list_more) {
            self.needs_scan = false;
            self.scan = Some(AuditScan::default());
        }
        if self.offered.is_empty() {
            let start = self.offer_cursor.map_or(Bound::Unbounded, Bound::Excluded);
            let next = self.listed.range((start, Bound::Unbounded));
            self.offered.extend(next.take(OFFERED_MAX));
            self.offer_cursor = self.offered.get(OFFERED_MAX - 1).copied();
            // Judge the offered chunks again: which member of a stripe should move depends on how
            // full the nodes are by now.
            to_judge.extend(&self.offered);
        }
        to_judge
    }

    /// Records the verdicts on the chunks that [`Self::begin_round`] has returned.
    pub(crate) fn update(&mut self, verdicts: &[(ChunkId, PlacementVerdict)], now_ns: i64) {
        self.judged_ns = now_ns;
        if self.list(verdicts) > 0 {
            // These chunks did not fit into the list, but adding their number could count them
            // twice, because a scan may have counted them already. It is enough to record that the
            // list is incomplete, so that another scan follows when the list has room.
            self.unlisted = self.unlisted.map(|count| count.max(1));
            if let Some(scan) = &mut self.scan {
                scan.unlisted = scan.unlisted.max(1);
            }
        }
    }

    /// Records the verdicts of a step of the scan. The scan continues after the chunk `last`, or
    /// ends if `last` is `None`.
    pub(crate) fn advance_scan(
        &mut self,
        verdicts: &[(ChunkId, PlacementVerdict)],
        last: Option<ChunkId>,
    ) {
        let unlisted = self.scan.map_or(0, |scan| scan.unlisted) + self.list(verdicts);
        self.scan = last.is_some().then_some(AuditScan {
            cursor: last,
            unlisted,
        });
        if last.is_none() {
            self.unlisted = Some(unlisted);
        }
    }

    /// Adds the misplaced chunks to the list, and removes the well-spread ones. Returns the number
    /// of misplaced chunks for which the list has no room.
    fn list(&mut self, verdicts: &[(ChunkId, PlacementVerdict)]) -> u64 {
        let mut unlisted = 0;
        for (chunk, verdict) in verdicts {
            if *verdict == PlacementVerdict::Spread {
                self.listed.remove(chunk);
            } else if self.listed.len() < LISTED_MAX {
                self.listed.insert(*chunk);
            } else if !self.listed.contains(chunk) {
                unlisted += 1;
            }
        }
        unlisted
    }

    pub(crate) fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Returns the chunk after which the scan resumes; `None` for the beginning.
    pub(crate) fn cursor(&self) -> Option<ChunkId> {
        self.scan.and_then(|scan| scan.cursor)
    }

    pub(crate) fn is_listed(&self, chunk: ChunkId) -> bool {
        self.listed.contains(&chunk)
    }

    /// Takes the next misplaced chunk for the rebalance. A later round offers it again if it is
    /// still misplaced.
    pub(crate) fn take_misplaced(&mut self) -> Option<ChunkId> {
        self.offered.pop_front()
    }

    /// Returns whether no chunk was misplaced in the last round.
    pub(crate) fn is_done(&self) -> bool {
        !self.needs_scan
            && !self.is_scanning()
            && self.listed.is_empty()
            && self.unlisted == Some(0)
    }

    /// Returns the number of misplaced chunks; `None` while the first scan is incomplete and has
    /// found none.
    pub(crate) fn count(&self) -> Option<MisplacedCount> {
        let scanned = self.scan.map_or(0, |scan| scan.unlisted);
        let chunks = self.listed.len() as u64 + self.unlisted.unwrap_or(0).max(scanned);
        (chunks > 0 || self.unlisted.is_some()).then_some(MisplacedCount {
            chunks,
            at_ns: self.judged_ns,
        })
    }
}

#[cfg(test)]
mod tests;
