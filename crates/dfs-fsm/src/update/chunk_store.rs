//! Creation, change and removal of chunk records and of pending deletes, the replicas that storage
//! nodes have to delete.
//!
//! A chunk has a record as long as it is referenced, a backup holds it, or it is in a stripe. While
//! garbage collection is halted, the record stays even after that. Every change goes through
//! [`store`], which maintains the indexes, the summary and the stripe.

use dfs_types::{ChunkId, NodeId};

use super::stripe_store;
use crate::{
    core_state::CoreState,
    kv::Tables,
    query::{replicas, replication},
    records::{
        CHUNKS, CHUNKS_BY_GROUP, CHUNKS_BY_NODE, ChunkGroup, ChunkRecord, ChunkUsage, HELD_CHUNKS,
        PENDING_DELETES,
        chunk::{self, holders_only_of},
    },
};

/// Replaces the record `before`, which the table contains, with `after`.
pub(crate) fn store(
    state: &mut CoreState,
    id: ChunkId,
    before: Option<&ChunkRecord>,
    after: Option<&ChunkRecord>,
) {
    if before == after {
        return;
    }
    match after {
        Some(after) => state.tables_mut().put(CHUNKS, &id, after),
        None => state.tables_mut().delete(CHUNKS, &id),
    }
    if let Some(before) = before {
        unindex(state.tables_mut(), id, before, after);
    }
    if let Some(after) = after {
        index(state.tables_mut(), id, before, after);
    }
    state.chunks_mut().replace_chunk(id, before, after);
    let (Some(before), Some(after)) = (before, after) else {
        return;
    };
    if before.replicas != after.replicas {
        stripe_store::update_member(state, after);
    }
    if has_become_more_dependent(state, before, after) {
        for node in replication::supporting_nodes(state, after) {
            state.chunks_mut().invalidate_scans_of(node);
        }
    }
}

/// Like [`store`], but if nothing needs `after`, removes the record and schedules the deletion of
/// the replicas.
pub(crate) fn store_or_release(
    state: &mut CoreState,
    id: ChunkId,
    before: Option<&ChunkRecord>,
    after: &ChunkRecord,
) {
    if after.usage() != ChunkUsage::Unreferenced || state.chunks().gc_halt().is_some() {
        return store(state, id, before, Some(after));
    }
    store(state, id, before, None);
    for node in &after.replicas {
        add_pending_delete(state, *node, id, after.length);
    }
}

fn index(tables: &mut Tables, id: ChunkId, before: Option<&ChunkRecord>, after: &ChunkRecord) {
    for deadline_s in after.deadlines_s() {
        tables.put(HELD_CHUNKS, &(deadline_s, id), &());
    }
    let prefix = chunk::prefix_of(id);
    for node in holders_only_of(after, before) {
        tables.put(CHUNKS_BY_NODE, &(node, prefix), &());
    }
    let group = ChunkGroup::of(after);
    if before.map(ChunkGroup::of) != Some(group) {
        tables.put(CHUNKS_BY_GROUP, &(group, prefix), &());
    }
}

/// Deletes the index entries of `before` that no chunk needs. The table already contains `after`.
fn unindex(tables: &mut Tables, id: ChunkId, before: &ChunkRecord, after: Option<&ChunkRecord>) {
    for deadline_s in before.deadlines_s() {
        tables.delete(HELD_CHUNKS, &(deadline_s, id));
    }
    let group = ChunkGroup::of(before);
    if after.map(ChunkGroup::of) == Some(group) && holders_only_of(before, after).next().is_none() {
        return;
    }
    let prefix = chunk::prefix_of(id);
    let sharing: Vec<ChunkRecord> = chunk::with_prefix(tables, prefix)
        .map(|(_, chunk)| chunk)
        .collect();
    for node in &before.replicas {
        if !sharing.iter().any(|chunk| chunk.replicas.contains(node)) {
            tables.delete(CHUNKS_BY_NODE, &(*node, prefix));
        }
    }
    if !sharing.iter().any(|chunk| ChunkGroup::of(chunk) == group) {
        tables.delete(CHUNKS_BY_GROUP, &(group, prefix));
    }
}

/// Whether a change may prevent the removal of a dead or draining node that holds the chunk. It
/// does not if the chunk still has enough replicas on other nodes, so trimming and rebalancing
/// never delay the removal of a node.
fn has_become_more_dependent(state: &CoreState, before: &ChunkRecord, after: &ChunkRecord) -> bool {
    if before.subvolume == after.subvolume && holders_only_of(before, Some(after)).next().is_none()
    {
        return false;
    }
    let before = replication::redundancy_among(state, before, |_| true);
    let after = replication::redundancy_among(state, after, |_| true);
    after.is_under_replicated() && after != before
}

/// Changes a record. Returns whether it exists.
pub(crate) fn update(
    state: &mut CoreState,
    id: ChunkId,
    change: impl FnOnce(&CoreState, &mut ChunkRecord),
) -> bool {
    let Some(before) = state.chunk(id) else {
        return false;
    };
    let mut after = before.clone();
    change(state, &mut after);
    store(state, id, Some(&before), Some(&after));
    true
}

pub(crate) fn add_pending_delete(state: &mut CoreState, node: NodeId, id: ChunkId, length: u32) {
    if !replicas::is_pending_delete(state, node, id) {
        state
            .tables_mut()
            .put(PENDING_DELETES, &(node, id), &length);
        state.chunks_mut().add_pending_delete(node, length);
    }
}

/// Returns whether the entry existed.
pub(crate) fn remove_pending_delete(state: &mut CoreState, node: NodeId, id: ChunkId) -> bool {
    let Some(length) = state.tables().get(PENDING_DELETES, &(node, id)) else {
        return false;
    };
    state.tables_mut().delete(PENDING_DELETES, &(node, id));
    state.chunks_mut().remove_pending_delete(node, length);
    true
}
