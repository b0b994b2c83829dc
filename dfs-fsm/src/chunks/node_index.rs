//! The index from storage nodes to their chunks.
//!
//! It has an entry per replica, so it stores only a prefix of each id. An entry exists while the
//! node holds any chunk with that prefix.

use std::ops::Bound;

use dfs_common::{ChunkId, NodeId};

use super::record::{self, ChunkRecord, IdPrefix};
use crate::kv::{TableId, TableSchema, Tables};

pub(super) struct ChunksByNode;

impl TableSchema for ChunksByNode {
    const ID: TableId = TableId::ChunksByNode;
    type Key = (NodeId, IdPrefix);
    type Value = ();
}

/// The chunks on `node` after `after`, sorted. Each costs one seek in the chunk table, and the
/// seeks ascend, so every page of that table is read at most once.
pub(crate) fn records_on(
    tables: &Tables,
    node: NodeId,
    after: Option<ChunkId>,
) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
    let start = (node, record::prefix_of(after.unwrap_or(ChunkId::MIN)));
    let entries = tables.scan::<ChunksByNode>(&node, Bound::Included(&start));
    let tables = tables.clone();
    entries
        .flat_map(move |((_, prefix), ())| record::with_prefix(&tables, prefix))
        .filter(move |(id, chunk)| Some(*id) > after && chunk.replicas.contains(&node))
}
