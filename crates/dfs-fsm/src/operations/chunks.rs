//! Records what storage nodes report about their replicas, and schedules deletions.

use dfs_proto::v1;
use dfs_types::{ChunkId, NodeId};

use crate::{
    command::{ApplyResult, CommandReply},
    core_state::CoreState,
    error::ApplyError,
    query::replicas,
    records::chunk_index,
    update::chunk_store,
};

pub(crate) fn confirm_deleted(state: &mut CoreState, list: &v1::LogNodeChunks) -> ApplyResult {
    let node = NodeId(list.node_id);
    let mut skipped = Vec::new();
    for id in list.chunks()? {
        if !chunk_store::remove_pending_delete(state, node, id) {
            skipped.push(id);
        }
    }
    Ok(CommandReply::Chunks { skipped })
}

/// Schedules the deletion of orphan chunks. Checks again that nothing references them, because a
/// commit may have been applied since the proposal.
pub(crate) fn delete_orphans(state: &mut CoreState, list: &v1::LogNodeChunks) -> ApplyResult {
    let node = NodeId(list.node_id);
    if !state.cluster().nodes().is_member(node) {
        return Err(ApplyError::UnknownNode { node });
    }
    state.chunks().check_gc_running()?;
    if state.cluster().header().restored.is_some() {
        return Err(ApplyError::RestoreUnfinished);
    }
    let mut skipped = Vec::new();
    for id in list.chunks()? {
        if state.chunk(id).is_some() {
            skipped.push(id);
        } else {
            chunk_store::add_pending_delete(state, node, id, 0);
        }
    }
    Ok(CommandReply::Chunks { skipped })
}

pub(crate) fn replicas_added(state: &mut CoreState, list: &v1::LogReplicas) -> ApplyResult {
    let mut skipped = Vec::new();
    for (id, node) in list.replicas()? {
        let exists = chunk_store::update(state, id, |state, chunk| {
            if replicas::may_hold(state, node, id) {
                chunk.replicas.add(node);
                chunk.is_unconfirmed = false;
            }
        });
        if !exists && !replicas::is_pending_delete(state, node, id) {
            skipped.push(id);
        }
    }
    Ok(CommandReply::Chunks { skipped })
}

pub(crate) fn replicas_lost(state: &mut CoreState, list: &v1::LogNodeChunks) -> ApplyResult {
    let node = NodeId(list.node_id);
    let mut skipped = Vec::new();
    for id in list.chunks()? {
        if !chunk_store::update(state, id, |_, chunk| chunk.replicas.remove(node)) {
            skipped.push(id);
        }
    }
    Ok(CommandReply::Chunks { skipped })
}

/// Drops a bounded number of the replicas and pending deletes of a removed node.
pub(crate) fn forget_replicas(state: &mut CoreState, node: NodeId) -> ApplyResult {
    let removed = state.cluster().nodes().existing(node)?;
    if removed.is_member() {
        let name = removed.name.clone();
        return Err(ApplyError::NodeNotRemoved { name });
    }
    let mut budget = state.limits().step;
    for (id, before) in chunk_index::records_on(state.tables(), node, None).take(budget) {
        let mut after = before.clone();
        after.replicas.remove(node);
        chunk_store::store(state, id, Some(&before), Some(&after));
        budget -= 1;
    }
    for (id, _) in chunk_index::pending_deletes(state.tables(), node, ChunkId::MIN).take(budget) {
        chunk_store::remove_pending_delete(state, node, id);
    }
    Ok(CommandReply::Done)
}
