//! Creation, change and removal of chunk records.
//!
//! A chunk has a record exactly as long as it is referenced. Every change goes through [`store`],
//! which maintains the indexes and the summary.

use std::collections::BTreeMap;

use dfs_common::{ChunkId, ChunkRef, NodeId, SubvolumeId};

use super::{
    group_index::{ChunkGroup, ChunksByGroup},
    node_index::ChunksByNode,
    pending_delete,
    record::{self, ChunkRecord, ChunkTable},
    replication,
    summary::holders_only_of,
};
use crate::{ApplyError, ApplyResult, CommandReply, InvalidChunk, MetaState, kv::Tables};

/// Replaces the record `before`, which the table contains, with `after`.
pub(crate) fn store(
    state: &mut MetaState,
    id: ChunkId,
    before: Option<&ChunkRecord>,
    after: Option<&ChunkRecord>,
) {
    if before == after {
        return;
    }
    match after {
        Some(after) => state.tables.put::<ChunkTable>(&id, after),
        None => state.tables.delete::<ChunkTable>(&id),
    }
    if let Some(before) = before {
        unindex(&mut state.tables, id, before, after);
    }
    if let Some(after) = after {
        index(&mut state.tables, id, before, after);
    }
    state.chunks.replace_chunk(before, after);
    if let (Some(before), Some(after)) = (before, after)
        && has_become_more_dependent(state, before, after)
    {
        for node in &after.replicas {
            state.chunks.invalidate_scans_of(*node);
        }
    }
}

fn index(tables: &mut Tables, id: ChunkId, before: Option<&ChunkRecord>, after: &ChunkRecord) {
    let prefix = record::prefix_of(id);
    for node in holders_only_of(after, before) {
        tables.put::<ChunksByNode>(&(node, prefix), &());
    }
    let group = ChunkGroup::of(after);
    if before.map(ChunkGroup::of) != Some(group) {
        tables.put::<ChunksByGroup>(&(group, prefix), &());
    }
}

/// Deletes the index entries of `before` that no chunk needs. The table already contains `after`.
fn unindex(tables: &mut Tables, id: ChunkId, before: &ChunkRecord, after: Option<&ChunkRecord>) {
    let group = ChunkGroup::of(before);
    if after.map(ChunkGroup::of) == Some(group) && holders_only_of(before, after).next().is_none() {
        return;
    }
    let prefix = record::prefix_of(id);
    let sharing: Vec<ChunkRecord> = record::with_prefix(tables, prefix)
        .map(|(_, chunk)| chunk)
        .collect();
    for node in &before.replicas {
        if !sharing.iter().any(|chunk| chunk.replicas.contains(node)) {
            tables.delete::<ChunksByNode>(&(*node, prefix));
        }
    }
    if !sharing.iter().any(|chunk| ChunkGroup::of(chunk) == group) {
        tables.delete::<ChunksByGroup>(&(group, prefix));
    }
}

/// Whether a change may prevent the removal of a dead or draining node that holds the chunk. A chunk
/// that keeps enough counted replicas does not, so trimming and rebalancing delay no removal.
fn has_become_more_dependent(state: &MetaState, before: &ChunkRecord, after: &ChunkRecord) -> bool {
    if before.subvolume == after.subvolume && holders_only_of(before, Some(after)).next().is_none()
    {
        return false;
    }
    let before = state.redundancy_of(before);
    let after = state.redundancy_of(after);
    after.is_under_replicated() && after != before
}

/// Changes a record. Returns whether it exists.
fn update(
    state: &mut MetaState,
    id: ChunkId,
    change: impl FnOnce(&MetaState, &mut ChunkRecord),
) -> bool {
    let Some(before) = state.chunk(id) else {
        return false;
    };
    let mut after = before.clone();
    change(state, &mut after);
    store(state, id, Some(&before), Some(&after));
    true
}

/// Whether a node may be recorded as a holder: it exists and is not about to delete its replica.
pub(super) fn may_hold(state: &MetaState, node: NodeId, id: ChunkId) -> bool {
    state.node(node).is_some_and(|node| node.is_member())
        && !pending_delete::contains(state, node, id)
}

/// Validates uploaded chunks. A chunk that is already recorded needs no further replicas.
pub(crate) fn validate_chunks(
    state: &MetaState,
    chunks: &[ChunkRef],
    write_quorum: u32,
) -> Result<(), ApplyError> {
    let mut listed = BTreeMap::new();
    for chunk in chunks {
        let content = (chunk.length, chunk.sha256);
        let known = match state.chunk(chunk.id) {
            Some(record) => Some((record.length, record.sha256)),
            None => listed.insert(chunk.id, content),
        };
        let result = match known {
            Some(known) if known == content => Ok(()),
            Some(_) => Err(InvalidChunk::ContentMismatch),
            None => validate_new_chunk(state, chunk, write_quorum),
        };
        result.map_err(|source| ApplyError::InvalidChunk {
            chunk: chunk.id,
            source,
        })?;
    }
    Ok(())
}

fn validate_new_chunk(
    state: &MetaState,
    chunk: &ChunkRef,
    write_quorum: u32,
) -> Result<(), InvalidChunk> {
    if chunk.id.is_zero() {
        return Err(InvalidChunk::ZeroId);
    }
    let chunk_size = state.settings().chunk_size;
    if !(1..=chunk_size).contains(&chunk.length) {
        let length = chunk.length;
        return Err(InvalidChunk::InvalidLength { length, chunk_size });
    }
    let mut replicas = chunk.replicas.clone();
    replicas.retain(|node| may_hold(state, *node, chunk.id));
    replicas.sort_unstable();
    replicas.dedup();
    if replicas.len() < write_quorum as usize {
        return Err(InvalidChunk::BelowQuorum {
            replicas: replicas.len(),
            write_quorum: write_quorum as usize,
        });
    }
    Ok(())
}

/// Assigns a chunk to `subvolume`, because a file with `references` to it has joined that.
pub(crate) fn adopt_chunk(
    state: &mut MetaState,
    id: ChunkId,
    references: u64,
    subvolume: SubvolumeId,
) {
    update(state, id, |state, chunk| {
        chunk.subvolume = if chunk.refs() == references {
            subvolume
        } else {
            replication::share(state, chunk.subvolume, subvolume)
        };
    });
}

pub(crate) fn replicas_added(
    state: &mut MetaState,
    replicas: &[(ChunkId, NodeId)],
) -> CommandReply {
    let mut skipped = Vec::new();
    for &(id, node) in replicas {
        let exists = update(state, id, |state, chunk| {
            if may_hold(state, node, id) {
                chunk.replicas.add(node);
            }
        });
        if !exists && !pending_delete::contains(state, node, id) {
            skipped.push(id);
        }
    }
    CommandReply::Chunks { skipped }
}

pub(crate) fn replicas_lost(
    state: &mut MetaState,
    node: NodeId,
    chunks: &[ChunkId],
) -> CommandReply {
    let mut skipped = Vec::new();
    for id in chunks {
        if !update(state, *id, |_, chunk| chunk.replicas.remove(node)) {
            skipped.push(*id);
        }
    }
    CommandReply::Chunks { skipped }
}

/// Drops a bounded number of the replicas and pending deletes of a removed node.
pub(crate) fn forget_replicas(state: &mut MetaState, node: NodeId) -> ApplyResult {
    match state.node(node) {
        None => return Err(ApplyError::UnknownNode { node }),
        Some(member) if member.is_member() => {
            return Err(ApplyError::NodeNotRemoved {
                name: member.name.clone(),
            });
        }
        Some(_) => {}
    }
    let mut budget = state.limits.step;
    for (id, before) in state.records_on(node, None).take(budget) {
        let mut after = before.clone();
        after.replicas.remove(node);
        store(state, id, Some(&before), Some(&after));
        budget -= 1;
    }
    for (id, _) in state.pending_deletes(node).take(budget) {
        pending_delete::remove(state, node, id);
    }
    Ok(CommandReply::Done)
}

/// Returns a removed node that still has replicas or pending deletes.
pub(crate) fn node_to_forget(state: &MetaState) -> Option<NodeId> {
    let removed = state.nodes().filter(|node| !node.is_member());
    removed.map(|node| node.id).find(|node| {
        state.replicas_on(*node).chunks > 0 || state.chunks.pending_deletes_on(*node).replicas > 0
    })
}
