//! Replicas that are not added to the metadata until their nodes have read them back and computed
//! their SHA-256. This module does no I/O.
//!
//! A compromised storage node can send another node a *false* replica: one with other data, but
//! with checksums that match that data. The receiver cannot tell it from the upload of a client,
//! and reports it to the leader. So the leader has a replica that it does not expect checked
//! against the SHA-256 in the metadata.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{ChunkId, NodeId};

use crate::leader::nodes::chunk_reports::schedule::ReportedReplica;

/// Maximum number of replicas per node.
const REPLICAS_MAX: usize = 8192;
/// Maximum number of verifications, and of deletions, in one heartbeat response.
const COMMANDS_MAX: usize = 64;

/// The progress in finding again the replicas that were dropped because a node's list was full.
/// That takes a full chunk report (a *listing*) of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Overflow {
    #[default]
    None,
    Dropped,
    ListingRequested,
    Listing,
}

#[derive(Debug, Default)]
struct NodeReplicas {
    waiting: BTreeMap<ChunkId, ReportedReplica>,
    /// False replicas that the node has yet to delete.
    refused: BTreeSet<ChunkId>,
    overflow: Overflow,
}

impl NodeReplicas {
    fn contains(&self, chunk: ChunkId) -> bool {
        self.waiting.contains_key(&chunk) || self.refused.contains(&chunk)
    }
}

/// The unchecked replicas of all nodes.
#[derive(Debug, Default)]
pub(super) struct UncheckedReplicas {
    nodes: BTreeMap<NodeId, NodeReplicas>,
}

impl UncheckedReplicas {
    /// Adds a replica. If there is no room, a later full chunk report brings it back.
    pub(super) fn insert(&mut self, node: NodeId, replica: ReportedReplica) {
        let entry = self.nodes.entry(node).or_default();
        if entry.contains(replica.chunk) {
            return;
        }
        if entry.waiting.len() + entry.refused.len() < REPLICAS_MAX {
            entry.waiting.insert(replica.chunk, replica);
        } else {
            entry.overflow = Overflow::Dropped;
        }
    }

    /// Returns a replica that waits for its check.
    pub(super) fn get(&self, node: NodeId, chunk: ChunkId) -> Option<ReportedReplica> {
        self.nodes.get(&node)?.waiting.get(&chunk).copied()
    }

    /// Returns whether the replica may have been inserted. After an overflow, that holds for every
    /// replica of the node. Otherwise an attacker could fill the list with genuine replicas, so
    /// that a false one is dropped, and is later accepted unchecked from a full chunk report.
    pub(super) fn may_contain(&self, node: NodeId, chunk: ChunkId) -> bool {
        let entry = self.nodes.get(&node);
        entry.is_some_and(|entry| entry.overflow != Overflow::None || entry.contains(chunk))
    }

    /// Records that the replica is false, if it waits for its check.
    pub(super) fn refuse(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(entry) = self.nodes.get_mut(&node)
            && entry.waiting.remove(&chunk).is_some()
        {
            entry.refused.insert(chunk);
        }
    }

    /// Forgets a replica that is recorded or gone.
    pub(super) fn remove(&mut self, node: NodeId, chunk: ChunkId) {
        if let Some(entry) = self.nodes.get_mut(&node) {
            entry.waiting.remove(&chunk);
            entry.refused.remove(&chunk);
        }
    }

    /// Returns the replicas that `node` should read next.
    pub(super) fn requests_for(&self, node: NodeId) -> impl Iterator<Item = ChunkId> {
        let entry = self.nodes.get(&node).into_iter();
        entry.flat_map(|entry| entry.waiting.keys().copied().take(COMMANDS_MAX))
    }

    /// Returns the replicas that `node` should delete next.
    pub(super) fn refused_on(&self, node: NodeId) -> impl Iterator<Item = ChunkId> {
        let entry = self.nodes.get(&node).into_iter();
        entry.flat_map(|entry| entry.refused.iter().copied().take(COMMANDS_MAX))
    }

    /// Returns the nodes that have room again after an overflow. Each needs a full chunk report.
    pub(super) fn take_nodes_to_list(&mut self) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for (node, entry) in &mut self.nodes {
            let has_room = entry.waiting.is_empty() && entry.refused.len() < REPLICAS_MAX / 2;
            if entry.overflow == Overflow::Dropped && has_room {
                entry.overflow = Overflow::ListingRequested;
                nodes.push(*node);
            }
        }
        nodes
    }

    pub(super) fn start_listing(&mut self, node: NodeId) {
        self.advance(node, Overflow::ListingRequested, Overflow::Listing);
    }

    pub(super) fn end_listing(&mut self, node: NodeId) {
        self.advance(node, Overflow::Listing, Overflow::None);
    }

    fn advance(&mut self, node: NodeId, from: Overflow, to: Overflow) {
        if let Some(entry) = self.nodes.get_mut(&node)
            && entry.overflow == from
        {
            entry.overflow = to;
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::UploadId;

    use super::*;

    fn replica(index: usize) -> ReportedReplica {
        let file = UploadId([1; UploadId::LEN]);
        ReportedReplica {
            chunk: ChunkId::derive(file, index as u64, 0),
            file,
            length: 1,
            charged_to: None,
        }
    }

    #[test]
    fn replica_that_finds_no_room_stays_in_doubt_until_it_is_listed_again() {
        let mut table = UncheckedReplicas::default();
        let node = NodeId(1);
        let last = replica(REPLICAS_MAX);
        (0..REPLICAS_MAX).for_each(|index| table.insert(node, replica(index)));
        assert!(!table.may_contain(node, last.chunk));
        table.insert(node, last);
        assert_eq!(table.get(node, last.chunk), None);
        assert!(table.may_contain(node, last.chunk));
        assert!(!table.may_contain(NodeId(2), last.chunk));
        assert_eq!(table.requests_for(node).count(), COMMANDS_MAX);

        assert!(table.take_nodes_to_list().is_empty());
        (0..REPLICAS_MAX).for_each(|index| table.remove(node, replica(index).chunk));
        assert_eq!(table.take_nodes_to_list(), [node]);
        // A report that began before the request may have passed the replica.
        table.end_listing(node);
        assert!(table.may_contain(node, last.chunk));
        table.start_listing(node);
        table.end_listing(node);
        assert!(!table.may_contain(node, last.chunk));
    }
}
