//! Decides which replicas may be recorded.

use std::collections::BTreeMap;

use dfs_types::{ChunkId, ChunkRef, ErrorCode, InodeId, NodeId};

use crate::{
    command::CLAIM_HISTORY_VERSION,
    core_state::CoreState,
    error::{ApplyError, InvalidChunk},
    records::PENDING_DELETES,
};

/// Whether a node may be recorded as holding a replica of the chunk `id`: the node belongs to the
/// cluster, and is not about to delete that replica.
pub(crate) fn may_hold(state: &CoreState, node: NodeId, id: ChunkId) -> bool {
    state.cluster().nodes().is_member(node) && !is_pending_delete(state, node, id)
}

/// Fails with `ChunkMissing` if the removal of storage nodes has left a new chunk of the file `ino`
/// with less than `write_quorum` of its `replicas`. The client can then store the chunk again.
pub(crate) fn check_removed_nodes(
    state: &CoreState,
    ino: InodeId,
    replicas: impl ExactSizeIterator<Item = NodeId>,
    write_quorum: u32,
) -> Result<(), ApplyError> {
    let cluster = state.cluster();
    let listed = replicas.len();
    let members = replicas.filter(|node| cluster.nodes().is_member(*node));
    let is_short = members.count() < listed.min(write_quorum as usize);
    if is_short && cluster.header().feature_version >= CLAIM_HISTORY_VERSION {
        return Err(ApplyError::inode(ErrorCode::ChunkMissing, ino));
    }
    Ok(())
}

/// Validates uploaded chunks. A chunk that is already recorded needs no further replicas.
pub(crate) fn validate_chunks(
    state: &CoreState,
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
    state: &CoreState,
    chunk: &ChunkRef,
    write_quorum: u32,
) -> Result<(), InvalidChunk> {
    if chunk.id.is_zero() || chunk.id == ChunkId::LOST {
        return Err(InvalidChunk::ZeroId);
    }
    let chunk_size = state.cluster().settings().chunk_size;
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

pub(crate) fn is_pending_delete(state: &CoreState, node: NodeId, id: ChunkId) -> bool {
    // Every commit checks each new replica. Most nodes have no pending deletes at all, which the
    // in-memory totals show without a lookup in the table.
    state.chunks().pending_deletes_on(node).replicas > 0
        && state.tables().contains(PENDING_DELETES, &(node, id))
}
