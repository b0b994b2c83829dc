//! The replicas that storage nodes have to delete. An entry is removed only when its node
//! acknowledges the deletion or is removed from the cluster.

use std::ops::Bound;

use dfs_common::{ChunkId, NodeId};

use crate::{
    ApplyError, ApplyResult, CommandReply, MetaState,
    chunks::refcount,
    kv::{TableId, TableSchema, Tables},
};

/// The value is the length in bytes, or 0 if it is unknown.
pub(super) struct PendingDeleteTable;

impl TableSchema for PendingDeleteTable {
    const ID: TableId = TableId::PendingDeletes;
    type Key = (NodeId, ChunkId);
    type Value = u32;
}

/// The pending deletes of `node` that are not below `first`, sorted, with their lengths.
pub(crate) fn of_node(
    tables: &Tables,
    node: NodeId,
    first: ChunkId,
) -> impl Iterator<Item = (ChunkId, u32)> + use<> {
    tables
        .scan::<PendingDeleteTable>(&node, Bound::Included(&(node, first)))
        .map(|((_, id), length)| (id, length))
}

pub(crate) fn contains(state: &MetaState, node: NodeId, id: ChunkId) -> bool {
    // Every commit checks each new replica, and the totals usually save the lookup.
    state.chunks.pending_deletes_on(node).replicas > 0
        && state.tables.contains::<PendingDeleteTable>(&(node, id))
}

pub(super) fn add(state: &mut MetaState, node: NodeId, id: ChunkId, length: u32) {
    if !contains(state, node, id) {
        state.tables.put::<PendingDeleteTable>(&(node, id), &length);
        state.chunks.add_pending_delete(node, length);
    }
}

/// Returns whether the entry existed.
pub(super) fn remove(state: &mut MetaState, node: NodeId, id: ChunkId) -> bool {
    let Some(length) = state.tables.get::<PendingDeleteTable>(&(node, id)) else {
        return false;
    };
    state.tables.delete::<PendingDeleteTable>(&(node, id));
    state.chunks.remove_pending_delete(node, length);
    true
}

pub(crate) fn confirm_deleted(
    state: &mut MetaState,
    node: NodeId,
    chunks: &[ChunkId],
) -> CommandReply {
    let mut skipped = Vec::new();
    for id in chunks {
        if !remove(state, node, *id) {
            skipped.push(*id);
        }
    }
    CommandReply::Chunks { skipped }
}

/// Schedules the deletion of orphan chunks. Checks again that nothing references them, because a
/// commit may have been applied since the proposal.
pub(crate) fn delete_orphans(
    state: &mut MetaState,
    node: NodeId,
    chunks: &[ChunkId],
) -> ApplyResult {
    if !state.node(node).is_some_and(|node| node.is_member()) {
        return Err(ApplyError::UnknownNode { node });
    }
    refcount::check_gc_running(state)?;
    if state.restored().is_some() {
        return Err(ApplyError::RestoreUnfinished);
    }
    let mut skipped = Vec::new();
    for id in chunks {
        if state.chunk(*id).is_some() {
            skipped.push(*id);
        } else {
            add(state, node, *id, 0);
        }
    }
    Ok(CommandReply::Chunks { skipped })
}
