//! The replica set of a chunk, and the reverse index from nodes to chunks.
//!
//! The reverse index has an entry per replica, so it stores only the first four bytes of each chunk
//! id; the chunk record has the full id. Chunks with the same prefix share an entry, which remains
//! while the node has any of them. Ids are hashes, so collisions are rare enough: among a billion
//! chunks, one in five shares its prefix.

use std::ops::Deref;

use dfs_common::{ChunkId, NodeId};

use crate::{record::ChunkRecord, state::MetaState};

/// The nodes that have a replica of a chunk, in ascending order. Two words wide, with up to three
/// nodes stored inline, because every chunk record contains one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaSet(Repr);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Repr {
    /// The first `length` of `nodes`; the others are 0, so that equal lists are equal.
    Few {
        length: u8,
        nodes: [NodeId; INLINE_NODES_MAX],
    },
    #[expect(clippy::box_collection, reason = "one word instead of three")]
    Many(Box<Vec<NodeId>>),
}

const INLINE_NODES_MAX: usize = 3;
const NO_NODE: NodeId = NodeId(0);

impl ReplicaSet {
    /// No nodes.
    pub(crate) const NONE: Self = Self(Repr::Few {
        length: 0,
        nodes: [NO_NODE; INLINE_NODES_MAX],
    });

    /// Adds a node, unless it is there already.
    pub(crate) fn add(&mut self, node: NodeId) {
        if let Err(at) = self.binary_search(&node) {
            let mut nodes = self.to_vec();
            nodes.insert(at, node);
            *self = nodes.into();
        }
    }

    /// Removes a node.
    pub(crate) fn remove(&mut self, node: NodeId) {
        if let Ok(at) = self.binary_search(&node) {
            let mut nodes = self.to_vec();
            nodes.remove(at);
            *self = nodes.into();
        }
    }
}

impl From<Vec<NodeId>> for ReplicaSet {
    /// `sorted` must be in ascending order.
    fn from(sorted: Vec<NodeId>) -> Self {
        match u8::try_from(sorted.len()) {
            Ok(length) if sorted.len() <= INLINE_NODES_MAX => {
                let mut nodes = [NO_NODE; INLINE_NODES_MAX];
                nodes[..sorted.len()].copy_from_slice(&sorted);
                Self(Repr::Few { length, nodes })
            }
            Ok(_) | Err(_) => Self(Repr::Many(Box::new(sorted))),
        }
    }
}

impl Deref for ReplicaSet {
    type Target = [NodeId];

    fn deref(&self) -> &[NodeId] {
        match &self.0 {
            Repr::Few { length, nodes } => &nodes[..usize::from(*length)],
            Repr::Many(nodes) => nodes,
        }
    }
}

impl<'a> IntoIterator for &'a ReplicaSet {
    type Item = &'a NodeId;
    type IntoIter = std::slice::Iter<'a, NodeId>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// The part of a chunk id that the index stores. It sorts like the id.
pub(crate) fn prefix(id: ChunkId) -> u32 {
    let head = id.0.first_chunk().expect("an id has 32 bytes");
    u32::from_be_bytes(*head)
}

/// The smallest id with this prefix.
pub(crate) fn first_with(prefix: u32) -> ChunkId {
    let mut id = ChunkId([0; 32]);
    id.0[..4].copy_from_slice(&prefix.to_be_bytes());
    id
}

impl MetaState {
    /// Adds a replica to the index.
    pub(crate) fn index_replica(&mut self, node: NodeId, id: ChunkId) {
        self.chunks_by_node
            .entry(node)
            .or_default()
            .insert(prefix(id));
    }

    /// Removes a replica from the index. The caller updates or removes the chunk's record
    /// immediately before or after.
    pub(crate) fn unindex_replica(&mut self, node: NodeId, id: ChunkId) {
        if self
            .replicas_with_prefix(node, prefix(id))
            .any(|(other, _)| other != id)
        {
            return;
        }
        if let Some(held) = self.chunks_by_node.get_mut(&node) {
            held.remove(&prefix(id));
            if held.is_empty() {
                self.chunks_by_node.remove(&node);
            }
        }
    }

    /// The chunks with this prefix that a node holds.
    pub(crate) fn replicas_with_prefix(
        &self,
        node: NodeId,
        prefix: u32,
    ) -> impl Iterator<Item = (ChunkId, &ChunkRecord)> {
        self.chunks
            .range(first_with(prefix)..)
            .take_while(move |(id, _)| crate::chunks::replica_index::prefix(**id) == prefix)
            .filter(move |(_, chunk)| chunk.replicas.contains(&node))
            .map(|(id, chunk)| (*id, chunk))
    }

    /// Referenced chunks that a node holds according to the records, sorted, starting after
    /// `after`.
    pub fn chunks_on(
        &self,
        node: NodeId,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = ChunkId> + '_ {
        let start = after.map_or(0, prefix);
        let held = self
            .chunks_by_node
            .get(&node)
            .into_iter()
            .flat_map(move |held| held.range(start..));
        held.flat_map(move |prefix| self.replicas_with_prefix(node, *prefix))
            .map(|(id, _)| id)
            .filter(move |id| after.is_none_or(|after| *id > after))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_set_grows_and_shrinks() {
        let mut holders = ReplicaSet::NONE;
        for n in [5, 1, 3, 2, 4, 3] {
            holders.add(NodeId(n));
        }
        assert_eq!(&*holders, [1, 2, 3, 4, 5].map(NodeId));
        for n in [1, 4, 9] {
            holders.remove(NodeId(n));
        }
        assert_eq!(holders, vec![NodeId(2), NodeId(3), NodeId(5)].into());
        holders.remove(NodeId(3));
        assert_eq!(holders, vec![NodeId(2), NodeId(5)].into());
        assert_eq!(size_of::<ReplicaSet>(), 16);
        // This is a large part of the memory per file. Run scripts/meta-memory.sh before making it
        // larger.
        assert_eq!(size_of::<ChunkRecord>(), 80);
    }
}
