//! The rebalance planner: chooses replica moves until all nodes have about the same utilization. It
//! does no I/O. Moves that improve failure-domain spread are chosen by the placement audit.
//!
//! ```text
//!   nodes in service, their recorded bytes, moves in progress
//!     │ fullest above the mean, emptiest below it, one of them outside the tolerance
//!     ▼
//!   a chunk on the full node ──► copied like a repair ──► excess replica ──► trimmed on the full node
//! ```
//!
//! A move only adds a replica. The trimmer deletes the old one after the other nodes have verified
//! theirs, so an interrupted rebalance leaves excess replicas at worst. Utilization is taken from
//! the metadata instead of heartbeats, because the metadata changes with each move and excludes
//! pending deletes.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{ChunkId, NodeId, class::StorageClass, node::NodeState};

use crate::leader::chunks::placement::{candidate::Candidate, policy as placement};

/// Tolerated deviation from the mean utilization, in thousandths of the mean.
const TOLERANCE_PER_MILLE: u128 = 100;
/// Maximum number of chunks between the planning of their move and its trim. Bounds the leader's
/// memory.
const MOVES_MAX: usize = 65_536;
/// Maximum number of replicas that a node is giving up, for each of its disks. Bounds the data that
/// is duplicated while trims lag, and covers the seconds that a trim takes.
const MOVES_PER_DISK_MAX: usize = 512;

/// A replica move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaMove {
    /// Length of the chunk in bytes.
    pub(crate) length: u32,
    /// The node whose replica is deleted at the end.
    pub(crate) from: NodeId,
    /// The node that receives a replica.
    pub(crate) to: NodeId,
}

/// Space usage of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeUsage {
    /// Node id.
    pub(crate) node: NodeId,
    /// Bytes of its recorded replicas, as if all moves in progress were complete.
    pub(crate) bytes: u64,
    /// Capacity in bytes.
    pub(crate) capacity_bytes: u64,
    /// The node is balanced only against nodes with the same value of this field. It is `None` for
    /// all nodes unless a policy assigns chunks to storage classes.
    pub(crate) class: Option<StorageClass>,
}

/// Space usage of all nodes in service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterUsage {
    nodes: Vec<NodeUsage>,
    /// The bytes and the capacity of each class.
    sums: BTreeMap<Option<StorageClass>, (u128, u128)>,
    /// The chunk size: the minimum tolerance on the smallest node, because only whole chunks can be
    /// moved.
    chunk_size: u128,
    /// Capacity of the smallest node.
    smallest_capacity: u128,
}

impl ClusterUsage {
    /// Creates the summary, ignoring nodes without capacity. `chunk_size` is in bytes.
    pub(crate) fn new(nodes: Vec<NodeUsage>, chunk_size: u32) -> Self {
        let nodes: Vec<NodeUsage> = nodes
            .into_iter()
            .filter(|node| node.capacity_bytes > 0)
            .collect();
        let mut sums: BTreeMap<_, (u128, u128)> = BTreeMap::new();
        for node in &nodes {
            let (bytes, capacity) = sums.entry(node.class).or_default();
            *bytes += u128::from(node.bytes);
            *capacity += u128::from(node.capacity_bytes);
        }
        let smallest_capacity = nodes
            .iter()
            .map(|node| u128::from(node.capacity_bytes))
            .min()
            .unwrap_or(1);
        Self {
            nodes,
            sums,
            chunk_size: chunk_size.into(),
            smallest_capacity,
        }
    }

    /// The nodes.
    pub(crate) fn nodes(&self) -> &[NodeUsage] {
        &self.nodes
    }

    /// Returns the bytes that `node` would hold at the mean utilization of its class.
    fn fair_share_bytes(&self, node: &NodeUsage) -> u128 {
        let (bytes, capacity) = self.sums.get(&node.class).copied().unwrap_or_default();
        bytes.saturating_mul(u128::from(node.capacity_bytes)) / capacity.max(1)
    }

    /// Returns the bytes by which `node` is above (positive) or below (negative) the mean
    /// utilization of its class.
    fn excess(&self, node: &NodeUsage) -> i128 {
        i128::from(node.bytes) - i128::try_from(self.fair_share_bytes(node)).unwrap_or(i128::MAX)
    }

    /// Whether a node is within the tolerance.
    pub(crate) fn is_balanced(&self, node: &NodeUsage) -> bool {
        // Only whole chunks can be moved. So the smallest node may always deviate by one chunk, and
        // a larger node by the same fraction of its capacity.
        let tolerance_bytes = (self.fair_share_bytes(node) * TOLERANCE_PER_MILLE / 1000)
            .max(self.chunk_size * u128::from(node.capacity_bytes) / self.smallest_capacity);
        self.excess(node).unsigned_abs() <= tolerance_bytes
    }

    /// Whether all nodes are within the tolerance.
    pub(crate) fn all_balanced(&self) -> bool {
        self.nodes.iter().all(|node| self.is_balanced(node))
    }

    /// Excess in billionths of the capacity, so that nodes of different sizes can be compared.
    fn relative_excess(&self, node: &NodeUsage) -> i128 {
        self.excess(node).saturating_mul(1_000_000_000) / i128::from(node.capacity_bytes.max(1))
    }

    /// All nodes, emptiest first.
    pub(crate) fn emptiest_first(&self) -> Vec<NodeId> {
        let mut nodes: Vec<(i128, NodeId)> = self
            .nodes
            .iter()
            .map(|node| (self.relative_excess(node), node.node))
            .collect();
        nodes.sort_unstable();
        nodes.into_iter().map(|(_, node)| node).collect()
    }

    /// Sorts `nodes` by how far they are above the mean of their class, fullest first.
    pub(crate) fn sort_fullest_first(&self, nodes: &mut [NodeId]) {
        nodes.sort_by_key(|id| {
            std::cmp::Reverse(self.find(*id).map(|node| self.relative_excess(node)))
        });
    }

    /// Returns the nodes above the mean, fullest first.
    pub(crate) fn sources(&self) -> Vec<NodeId> {
        let mut sources: Vec<&NodeUsage> = self
            .nodes
            .iter()
            .filter(|node| self.excess(node) > 0)
            .collect();
        sources.sort_by_key(|node| (std::cmp::Reverse(self.relative_excess(node)), node.node));
        sources.into_iter().map(|node| node.node).collect()
    }

    /// Returns the nodes below the mean that may receive `length` bytes from `from`, emptiest
    /// first.
    ///
    /// The source or the target must be outside the tolerance. The move must also reduce the sum of
    /// excess² / capacity over all nodes, which guarantees termination.
    pub(crate) fn targets(&self, from: NodeId, length: u32) -> Vec<NodeId> {
        let Some(source) = self.find(from) else {
            return Vec::new();
        };
        let length = i128::from(length);
        let source_gain = 2 * self.excess(source) - length;
        let mut targets: Vec<&NodeUsage> = self
            .nodes
            .iter()
            .filter(|node| {
                let target_cost = 2 * self.excess(node) + length;
                let reduces_imbalance = source_gain.saturating_mul(node.capacity_bytes.into())
                    > target_cost.saturating_mul(source.capacity_bytes.into());
                let is_below = self.excess(node) < 0;
                node.node != from
                    && node.class == source.class
                    && is_below
                    && reduces_imbalance
                    && !(self.is_balanced(source) && self.is_balanced(node))
            })
            .collect();
        targets.sort_by_cached_key(|node| (self.relative_excess(node), node.node));
        targets.into_iter().map(|node| node.node).collect()
    }

    /// Accounts for a planned move as if it were complete.
    pub(crate) fn apply_move(&mut self, replica_move: ReplicaMove) {
        for node in &mut self.nodes {
            let before = node.bytes;
            if node.node == replica_move.from {
                node.bytes = node.bytes.saturating_sub(replica_move.length.into());
            } else if node.node == replica_move.to {
                node.bytes = node.bytes.saturating_add(replica_move.length.into());
            } else {
                continue;
            }
            // A move between classes changes the mean of both.
            let (bytes, _) = self.sums.entry(node.class).or_default();
            *bytes = *bytes - u128::from(before) + u128::from(node.bytes);
        }
    }

    /// Returns the bytes above the mean on all nodes, or 0 if all are within the tolerance.
    pub(crate) fn surplus_bytes(&self) -> u64 {
        if self.all_balanced() {
            return 0;
        }
        let surplus: i128 = self.nodes.iter().map(|node| self.excess(node).max(0)).sum();
        u64::try_from(surplus).unwrap_or(u64::MAX)
    }

    fn find(&self, node: NodeId) -> Option<&NodeUsage> {
        self.nodes.iter().find(|node_usage| node_usage.node == node)
    }
}

/// Moves in progress, and the state of the scans for more.
#[derive(Debug, Default)]
pub(crate) struct RebalancePlanner {
    /// The moves of each chunk, oldest first. Only a chunk that changes its class has several.
    moves: BTreeMap<ChunkId, Vec<ReplicaMove>>,
    /// The chunks that have more replicas to copy before their trim.
    incomplete: BTreeSet<ChunkId>,
    /// The number of replicas that each node is giving up.
    leaving: BTreeMap<NodeId, usize>,
    /// Unfinished scans of source nodes.
    scans: BTreeMap<NodeId, SourceScan>,
    /// Source nodes that have had no movable chunk since the last change.
    exhausted: BTreeSet<NodeId>,
    /// Number of moves started or ended. Each may enable other moves.
    changes: u64,
}

/// A scan that spans several rounds.
#[derive(Clone, Copy, Debug)]
struct SourceScan {
    /// The last chunk scanned.
    cursor: Option<ChunkId>,
    /// Value of [`RebalancePlanner::changes`] when the scan began.
    changes_at_start: u64,
}

impl RebalancePlanner {
    /// Returns the number of chunks that are being moved.
    pub(crate) fn active(&self) -> usize {
        self.moves.len()
    }

    /// Whether another move may begin.
    pub(crate) fn has_capacity(&self) -> bool {
        self.moves.len() < MOVES_MAX
    }

    /// Whether `node`, which has this many `disks`, may give up another replica.
    pub(crate) fn can_give_up(&self, node: NodeId, disks: u32) -> bool {
        self.leaving.get(&node).copied().unwrap_or(0) < MOVES_PER_DISK_MAX * disks as usize
    }

    /// Returns the moves of `chunk`, oldest first.
    pub(crate) fn moves_of(&self, chunk: ChunkId) -> &[ReplicaMove] {
        self.moves.get(&chunk).map_or(&[], Vec::as_slice)
    }

    /// Returns the first node that `chunk` is being moved away from, if any.
    pub(crate) fn moved_from(&self, chunk: ChunkId) -> Option<NodeId> {
        self.moves_of(chunk)
            .first()
            .map(|replica_move| replica_move.from)
    }

    /// Returns the bytes of all moves in progress.
    pub(crate) fn active_bytes(&self) -> u64 {
        let moves = self.moves.values().flatten();
        moves
            .map(|replica_move| u64::from(replica_move.length))
            .sum()
    }

    /// Adds a move.
    pub(crate) fn begin(&mut self, chunk: ChunkId, replica_move: ReplicaMove) {
        self.moves.entry(chunk).or_default().push(replica_move);
        *self.leaving.entry(replica_move.from).or_default() += 1;
        self.invalidate_scans();
    }

    /// Returns the chunks that have more replicas to copy before their trim.
    pub(crate) fn incomplete(&self) -> &BTreeSet<ChunkId> {
        &self.incomplete
    }

    /// Records that more moves of `chunk` follow. Its moves stay until [`Self::end_copies`].
    pub(crate) fn expect_copies(&mut self, chunk: ChunkId) {
        self.incomplete.insert(chunk);
    }

    /// Records that no more moves of `chunk` follow.
    pub(crate) fn end_copies(&mut self, chunk: ChunkId) {
        self.incomplete.remove(&chunk);
    }

    /// Counts again the replicas that are being moved off each node, without the chunks for which
    /// `is_blocked` returns true. A blocked chunk cannot be trimmed for now. If such chunks counted
    /// against a node's limit, they could keep all other chunks of that node from moving.
    pub(crate) fn recount(&mut self, is_blocked: impl Fn(ChunkId) -> bool) {
        self.leaving.clear();
        let counted = self.moves.iter().filter(|(chunk, _)| !is_blocked(**chunk));
        for replica_move in counted.flat_map(|(_, moves)| moves) {
            *self.leaving.entry(replica_move.from).or_default() += 1;
        }
    }

    /// Invalidates all scan results, because chunks that could not move before may be movable now.
    pub(crate) fn invalidate_scans(&mut self) {
        self.changes += 1;
        self.exhausted.clear();
    }

    /// Returns whether a complete scan of the node found no movable chunk.
    pub(crate) fn is_exhausted(&self, source: NodeId) -> bool {
        self.exhausted.contains(&source)
    }

    /// Returns the chunk after which the node's scan resumes; `None` for the beginning.
    pub(crate) fn resume_scan(&mut self, source: NodeId) -> Option<ChunkId> {
        self.scans
            .entry(source)
            .or_insert(SourceScan {
                cursor: None,
                changes_at_start: self.changes,
            })
            .cursor
    }

    /// Suspends the node's scan after `last`.
    pub(crate) fn suspend_scan(&mut self, source: NodeId, last: Option<ChunkId>) {
        if let Some(scan) = self.scans.get_mut(&source) {
            scan.cursor = last;
        }
    }

    /// Ends the node's scan. If nothing changed while it ran, the node has no movable chunk.
    pub(crate) fn end_scan(&mut self, source: NodeId) {
        if self
            .scans
            .remove(&source)
            .is_some_and(|scan| scan.changes_at_start == self.changes)
        {
            self.exhausted.insert(source);
        }
    }

    /// Removes the moves for which `is_active` returns false. Returns the removed moves for which
    /// `is_done` returns true. Call [`Self::recount`] afterwards.
    pub(crate) fn remove_finished(
        &mut self,
        is_active: impl Fn(ChunkId, ReplicaMove) -> bool,
        is_done: impl Fn(ChunkId, ReplicaMove) -> bool,
    ) -> Vec<ReplicaMove> {
        let mut finished: Vec<(ChunkId, ReplicaMove)> = Vec::new();
        self.moves.retain(|chunk, moves| {
            moves.retain(|replica_move| {
                let stays = self.incomplete.contains(chunk) || is_active(*chunk, *replica_move);
                if !stays {
                    finished.push((*chunk, *replica_move));
                }
                stays
            });
            !moves.is_empty()
        });
        if !finished.is_empty() {
            self.invalidate_scans();
        }
        finished
            .into_iter()
            .filter(|(chunk, replica_move)| is_done(*chunk, *replica_move))
            .map(|(_, replica_move)| replica_move)
            .collect()
    }

    /// Returns the usage of `nodes` after all moves in progress. `has_replica` returns whether a
    /// node has a replica of a chunk.
    pub(crate) fn projected_usage(
        &self,
        nodes: impl Iterator<Item = NodeUsage>,
        chunk_size: u32,
        has_replica: impl Fn(NodeId, ChunkId) -> bool,
    ) -> ClusterUsage {
        let mut usage: BTreeMap<NodeId, NodeUsage> = nodes.map(|node| (node.node, node)).collect();
        for (chunk, moves) in &self.moves {
            for &ReplicaMove { length, from, to } in moves {
                if let Some(source) = usage.get_mut(&from)
                    && has_replica(from, *chunk)
                {
                    source.bytes = source.bytes.saturating_sub(length.into());
                }
                if let Some(target) = usage.get_mut(&to)
                    && !has_replica(to, *chunk)
                {
                    target.bytes = target.bytes.saturating_add(length.into());
                }
            }
        }
        ClusterUsage::new(usage.into_values().collect(), chunk_size)
    }
}

/// Returns whether every replica is on a node that is alive, dead or decommissioned, and not on one
/// that is suspect or in maintenance, for example.
pub(crate) fn replica_states_known(replicas: &[NodeId], candidates: &[Candidate]) -> bool {
    let mut replicas = replicas
        .iter()
        .filter_map(|id| placement::find(candidates, *id));
    replicas.all(|node| node.state == NodeState::Alive || node.is_gone())
}

/// Chooses the target for the replica on `from`: the emptiest node that `can_accept` admits and
/// that has no replica. The target must not share more failure domains with the other replicas than
/// `from` does.
///
/// Returns `None` if no node qualifies, or if [`replica_states_known`] is false.
pub(crate) fn destination(
    replicas: &[NodeId],
    length: u32,
    from: NodeId,
    usage: &ClusterUsage,
    candidates: &[Candidate],
    can_accept: impl Fn(&Candidate) -> bool,
) -> Option<NodeId> {
    if !replica_states_known(replicas, candidates) {
        return None;
    }
    let find_alive =
        |id: NodeId| placement::find(candidates, id).filter(|c| c.state == NodeState::Alive);
    let others: Vec<&Candidate> = replicas
        .iter()
        .filter(|id| **id != from)
        .filter_map(|id| find_alive(*id))
        .collect();
    let source = find_alive(from)?;
    usage
        .targets(from, length)
        .into_iter()
        .filter_map(find_alive)
        .find(|target| {
            !replicas.contains(&target.id)
                && !target.recently_failed
                && can_accept(target)
                && target.spreads_as_well_as(source, &others)
        })
        .map(|target| target.id)
}

#[cfg(test)]
mod tests;
