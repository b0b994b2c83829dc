//! Decides when a replica that only the trash needs is moved to another storage class to make room.
//! This module has no side effects.
//!
//! Policies assign no storage class to the trash. A replica in the trash stays where it is until
//! its node fills up, and is never moved back. Once no class has room for the trash, space is low
//! in the whole cluster, and garbage collection evicts the trash.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{NodeId, class::StorageClass};

use crate::leader::{LeaderSettings, chunks::placement::candidate::Candidate};

/// Trash is moved off a node while less than 1/N of the node's capacity is free. Moves are slower
/// than writes, so they must begin well before new chunks overflow to another class.
const FILLING_DIVISOR: u64 = 4;

#[derive(Clone, Copy)]
struct NodeRoom {
    class: Option<StorageClass>,
    is_filling: bool,
    /// The free bytes beyond the node's headroom and the size of one chunk. Negative if the node
    /// counts as full.
    spare_bytes: i128,
}

/// The room on the nodes in service after all moves in progress.
pub(super) struct SpaceForecast {
    nodes: BTreeMap<NodeId, NodeRoom>,
}

impl SpaceForecast {
    /// Creates the forecast from pairs of a node and the bytes that it will use. `chunk_size` is in
    /// bytes.
    pub(super) fn new<'a>(
        nodes: impl Iterator<Item = (&'a Candidate, u64)>,
        chunk_size: u32,
        settings: &LeaderSettings,
    ) -> Self {
        let nodes = nodes.map(|(node, used_bytes)| {
            let free_bytes = node.capacity_bytes.saturating_sub(used_bytes);
            let spare_bytes = i128::from(free_bytes)
                - i128::from(node.headroom_bytes(settings))
                - i128::from(chunk_size);
            let room = NodeRoom {
                class: node.class,
                is_filling: spare_bytes < 0 || free_bytes < node.capacity_bytes / FILLING_DIVISOR,
                spare_bytes,
            };
            (node.id, room)
        });
        Self {
            nodes: nodes.collect(),
        }
    }

    /// Returns the classes with a node that should give up its trash, and for which another class
    /// has room.
    pub(super) fn filling_classes(&self) -> BTreeSet<StorageClass> {
        let all: Vec<NodeId> = self.nodes.keys().copied().collect();
        let mut seen = BTreeSet::new();
        // Test only the fullest node of each class. If no target has enough room to take trash from
        // that node, none has enough to take it from the other nodes of the class.
        self.sources(&all)
            .into_iter()
            .filter(|from| seen.insert(self.nodes[from].class))
            .filter(|from| all.iter().any(|to| self.is_relief(*from, *to, 1)))
            .filter_map(|from| self.nodes[&from].class)
            .collect()
    }

    /// Returns those of `holders` that should give up their trash, the one with the least room
    /// first.
    pub(super) fn sources(&self, holders: &[NodeId]) -> Vec<NodeId> {
        let mut sources = holders.to_vec();
        sources.retain(|id| self.nodes.get(id).is_some_and(|node| node.is_filling));
        sources.sort_by_key(|id| self.nodes[id].spare_bytes);
        sources
    }

    /// Returns whether the node `to` should take `length` bytes of trash from the node `from`.
    ///
    /// If the source is full, the move may use all the room of the target. Otherwise the target
    /// must still have more than twice the room of the source after the move. Without that margin,
    /// two classes that are both filling up would pass the trash back and forth.
    pub(super) fn is_relief(&self, from: NodeId, to: NodeId, length: u32) -> bool {
        let (Some(source), Some(target)) = (self.nodes.get(&from), self.nodes.get(&to)) else {
            return false;
        };
        let source_after = source.spare_bytes + i128::from(length);
        let target_after = target.spare_bytes - i128::from(length);
        source.class != target.class
            && target_after >= 0
            && (source.spare_bytes < 0 || target_after > 2 * source_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::nodes::classes::tests::nodes;

    const LENGTH: u32 = 10;

    /// Moves trash in either direction between two nodes of 1000 bytes until none should move, and
    /// returns their used bytes.
    fn settle(layout: &str, mut used: [u64; 2]) -> [u64; 2] {
        let nodes = nodes(layout);
        let mut last_source = None;
        loop {
            let forecast =
                SpaceForecast::new(nodes.iter().zip(used), LENGTH, &LeaderSettings::default());
            let mut sources = forecast.sources(&[NodeId(1), NodeId(2)]).into_iter();
            let Some(from) =
                sources.find(|from| forecast.is_relief(*from, NodeId(3 - from.0), LENGTH))
            else {
                return used;
            };
            assert_eq!(*last_source.get_or_insert(from), from, "moves back");
            used[from.0 as usize - 1] -= u64::from(LENGTH);
            used[2 - from.0 as usize] += u64::from(LENGTH);
        }
    }

    #[test]
    fn trash_leaves_a_filling_node_while_another_class_has_room() {
        assert_eq!(settle("ssd:a hdd:a", [750, 0]), [750, 0]);
        assert_eq!(settle("ssd:a hdd:a", [1000, 0]), [750, 250]);
        assert_eq!(settle("ssd:a hdd:a", [1000, 880]), [940, 940]);
        assert_eq!(settle("ssd:a hdd:a", [1000, 940]), [1000, 940]);
        assert_eq!(settle("ssd:a ssd:b", [1000, 0]), [1000, 0]);
    }

    #[test]
    fn trash_never_moves_back() {
        for first in (600..=1000).step_by(7) {
            for second in (600..=1000).step_by(3) {
                settle("ssd:a hdd:a", [first, second]);
            }
        }
    }
}
