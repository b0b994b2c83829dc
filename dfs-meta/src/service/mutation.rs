//! `Mutate`: converts requests into state machine operations and their results into responses.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use dfs_common::{ChunkId, ErrorCode, FileId, InodeId, NodeId, SessionId, node::NodeState};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_fsm::{ChunkRecord, Command, CommandReply, CommittedChunk, FsOp, MetaState, StorageNode};
use dfs_proto::{
    convert::{self, id_bytes},
    status::RpcError,
    v1::{self, mutate_request},
};

use super::{INLINE_CHUNKS_MAX, MetaService, invalid};

/// Maximum number of replicas that a request may list for one chunk.
const REPLICAS_MAX: usize = 16;

pub(super) async fn handle_mutate(
    service: &MetaService,
    request: v1::MutateRequest,
) -> Result<v1::MutateResponse, RpcError> {
    if request.seq == 0 {
        return Err(invalid("sequence numbers start at 1"));
    }
    let wire = request.op.ok_or_else(|| {
        invalid("the mutation has no operation, or one that this release does not support")
    })?;
    let op = op_from_wire(wire)?;
    let released_lease = match &op {
        FsOp::AbortFile { file_id }
        | FsOp::CommitFile {
            file_id,
            release_lease: true,
            ..
        }
        | FsOp::CommitChanges {
            file_id,
            release_lease: true,
            ..
        } => Some(*file_id),
        _ => None,
    };
    let abandoned_chunks = match &op {
        FsOp::AbandonFile { file_id } => service.raft.read_local(|state| state.staged_by(*file_id)),
        _ => Vec::new(),
    };
    let (committed_file, chunks): (_, Vec<&CommittedChunk>) = match &op {
        FsOp::CommitFile {
            file_id, chunks, ..
        } => (Some(*file_id), chunks.iter().collect()),
        FsOp::CommitChanges {
            file_id, chunks, ..
        } => (
            Some(*file_id),
            chunks.iter().map(|(_, chunk)| chunk).collect(),
        ),
        _ => (None, Vec::new()),
    };
    check_replicas_live(service, SessionId(request.session_id), request.seq, &chunks).await?;
    let parent = match &op {
        FsOp::Create { parent, .. } | FsOp::Unlink { parent, .. } => Some(*parent),
        _ => None,
    };
    let applied_failpoint = match &op {
        FsOp::Create { .. } => Some(Failpoint::CreateApplied),
        FsOp::CommitFile { .. } | FsOp::CommitChanges { .. } => Some(Failpoint::CommitApplied),
        FsOp::Restore { .. } => Some(Failpoint::RestoreApplied),
        _ => None,
    };
    let command = Command::Mutate {
        session: SessionId(request.session_id),
        seq: request.seq,
        acked: request.acked,
        op,
    };
    let reply = service.controller.apply(command).await?;
    applied_failpoint.into_iter().for_each(failpoint::hit);
    // If leadership was lost, the next leader finds the orphans in full chunk reports.
    if let Ok(leader) = service.controller.try_leader() {
        let orphans = leader.orphans();
        orphans.notify_abandoned(abandoned_chunks);
        if let Some(file) = committed_file {
            orphans.notify_committed(file);
        }
        if let Some(file) = released_lease {
            orphans.notify_lease_ended(file);
        }
    }
    let now_ns = service.raft.now_ns();
    Ok(match reply {
        CommandReply::Mutated {
            attr,
            file_id,
            existed,
        } => {
            // A local read suffices, because this node has just applied the mutation.
            let read_parent_attr = |state: &MetaState| {
                let dir = parent.or_else(|| state.parent_of(attr.as_ref()?.ino))?;
                state.getattr(None, dir).ok()
            };
            let returns_dir = parent.is_some() || committed_file.is_some();
            let dir = if returns_dir {
                service.raft.read_local(read_parent_attr)
            } else {
                None
            };
            v1::MutateResponse {
                attr: attr.as_ref().map(Into::into),
                file_id: file_id
                    .map(|id| id_bytes(id.as_bytes()))
                    .unwrap_or_default(),
                existed,
                now_ns,
                dir: dir.as_ref().map(Into::into),
            }
        }
        CommandReply::Done
        | CommandReply::Cluster { .. }
        | CommandReply::Session { .. }
        | CommandReply::Node { .. }
        | CommandReply::Chunks { .. }
        | CommandReply::TrashDropped { .. } => v1::MutateResponse {
            now_ns,
            ..Default::default()
        },
    })
}

/// Rejects a commit if every replica of a new chunk is lost or on a dead node, while the writer
/// can still be notified. The writer retries until its deadline in case a replica returns.
pub(super) async fn check_replicas_live(
    service: &MetaService,
    session: SessionId,
    seq: u64,
    chunks: &[&CommittedChunk],
) -> Result<(), RpcError> {
    for (batch_index, batch) in chunks.chunks(INLINE_CHUNKS_MAX).enumerate() {
        if batch_index > 0 {
            tokio::task::yield_now().await;
        }
        check_batch_live(service, session, seq, batch).await?;
        // Fails only on a follower, which rejects the mutation anyway.
        if let Ok(leader) = service.controller.try_leader() {
            leader.pending_replicas().track(batch);
        }
    }
    Ok(())
}

async fn check_batch_live(
    service: &MetaService,
    session: SessionId,
    seq: u64,
    chunks: &[&CommittedChunk],
) -> Result<(), RpcError> {
    // Only the leader tracks lost replicas, and a follower rejects the mutation anyway.
    let mut lost_replicas = service
        .controller
        .try_leader()
        .map(|leader| {
            leader
                .lost_replicas()
                .lost_among(chunks.iter().map(|chunk| chunk.chunk))
        })
        .unwrap_or_default();
    // The local state may be outdated, so a hit is confirmed with a linearizable read.
    if service.raft.read_local(|state| {
        without_live_replica(state, chunks, &lost_replicas)
            .next()
            .is_none()
    }) {
        return Ok(());
    }
    let lost_chunks: BTreeSet<ChunkId> = service
        .raft
        .read_linearizable(|state| {
            // A retry of an applied mutation must get the cached result.
            let is_applied = state
                .session(session)
                .is_some_and(|session| session.has_outcome(seq));
            if is_applied {
                BTreeSet::new()
            } else {
                without_live_replica(state, chunks, &lost_replicas).collect()
            }
        })
        .await?;
    // The other chunks have a live replica.
    lost_replicas.retain(|chunk, _| lost_chunks.contains(chunk));
    for chunk in lost_chunks {
        let leader = service.controller.try_leader()?;
        if !leader.orphans().is_on_live_node(chunk) {
            // A node may not have reported yet that its replica is readable again.
            leader.verify_queue().recheck_lost(&lost_replicas);
            let message = format!(
                "cannot commit the file: every replica of chunk {chunk} is lost or on a \
                 dead node"
            );
            return Err(RpcError::new(ErrorCode::NotEnoughNodes, message));
        }
    }
    Ok(())
}

/// Returns the new chunks of a commit whose known replicas are all on dead nodes or lost. The map
/// argument lists, for each chunk, the nodes that have lost their replica.
fn without_live_replica(
    state: &MetaState,
    chunks: &[&CommittedChunk],
    lost_replicas: &HashMap<ChunkId, Vec<NodeId>>,
) -> impl Iterator<Item = ChunkId> {
    let is_dead =
        |node: &StorageNode| matches!(node.state(), NodeState::Dead | NodeState::Decommissioned);
    let has_no_live_replica = move |chunk: &&&CommittedChunk| {
        let record = state.chunk(chunk.chunk);
        if record.is_some_and(ChunkRecord::is_acknowledged) {
            return false;
        }
        let replica_nodes = record
            .into_iter()
            .flat_map(|record| record.replicas.iter())
            .chain(&chunk.replicas);
        let mut replica_nodes = replica_nodes
            .filter_map(|node| state.node(*node))
            .peekable();
        let has_lost_replica = |node: &StorageNode| {
            lost_replicas
                .get(&chunk.chunk)
                .is_some_and(|nodes| nodes.contains(&node.id))
        };
        replica_nodes.peek().is_some()
            && replica_nodes.all(|node| is_dead(node) || has_lost_replica(node))
    };
    chunks
        .iter()
        .filter(has_no_live_replica)
        .map(|chunk| chunk.chunk)
}

/// Converts a wire operation. Names and paths are validated by the state machine.
fn op_from_wire(wire: mutate_request::Op) -> Result<FsOp, RpcError> {
    use mutate_request::Op as Wire;
    Ok(match wire {
        Wire::Create(v1::Create {
            parent,
            name,
            mode,
            uid,
            gid,
            exclusive,
            nonce,
        }) => FsOp::Create {
            parent: InodeId(parent),
            name: name.into(),
            mode,
            uid,
            gid,
            exclusive,
            file_id: lease_id(&nonce)?,
        },
        Wire::Mkdir(v1::Mkdir {
            parent,
            name,
            mode,
            uid,
            gid,
        }) => FsOp::Mkdir {
            parent: InodeId(parent),
            name: name.into(),
            mode,
            uid,
            gid,
        },
        Wire::Symlink(v1::Symlink {
            parent,
            name,
            target,
            uid,
            gid,
        }) => FsOp::Symlink {
            parent: InodeId(parent),
            name: name.into(),
            target: target.into(),
            uid,
            gid,
        },
        Wire::Mknod(node) => mknod(node)?,
        Wire::Link(v1::Link { ino, parent, name }) => FsOp::Link {
            ino: InodeId(ino),
            parent: InodeId(parent),
            name: name.into(),
        },
        Wire::Unlink(v1::Unlink { parent, name }) => FsOp::Unlink {
            parent: InodeId(parent),
            name: name.into(),
        },
        Wire::Rmdir(v1::Rmdir { parent, name }) => FsOp::Rmdir {
            parent: InodeId(parent),
            name: name.into(),
        },
        Wire::Rename(v1::Rename {
            parent,
            name,
            new_parent,
            new_name,
            no_replace,
            exchange,
        }) => FsOp::Rename {
            parent: InodeId(parent),
            name: name.into(),
            new_parent: InodeId(new_parent),
            new_name: new_name.into(),
            no_replace,
            exchange,
        },
        Wire::SetAttr(set) => FsOp::SetAttr {
            ino: InodeId(set.ino),
            attrs: convert::set_attr(&set),
        },
        Wire::SetXattr(v1::SetXattr {
            ino,
            name,
            value,
            create,
            replace,
        }) => FsOp::SetXattr {
            ino: InodeId(ino),
            name: name.into(),
            value: value.into(),
            create,
            replace,
        },
        Wire::RemoveXattr(v1::RemoveXattr { ino, name }) => FsOp::RemoveXattr {
            ino: InodeId(ino),
            name: name.into(),
        },
        Wire::OpenWrite(v1::OpenWrite { ino, nonce }) => FsOp::OpenWrite {
            ino: InodeId(ino),
            file_id: lease_id(&nonce)?,
        },
        Wire::CommitFile(commit) => commit_file(commit)?,
        Wire::CommitChanges(commit) => commit_changes(commit)?,
        Wire::AbortFile(v1::AbortFile {
            file_id,
            keep_chunks: true,
        }) => FsOp::AbandonFile {
            file_id: convert::file_id(&file_id)?,
        },
        Wire::AbortFile(v1::AbortFile {
            file_id,
            keep_chunks: false,
        }) => FsOp::AbortFile {
            file_id: convert::file_id(&file_id)?,
        },
        Wire::Restore(v1::Restore {
            file_id,
            parent,
            name,
        }) => FsOp::Restore {
            file_id: convert::file_id(&file_id)?,
            parent: InodeId(parent),
            name: name.into(),
        },
    })
}

/// Derives the file id of a write lease from the client's nonce.
fn lease_id(nonce: &[u8]) -> Result<FileId, RpcError> {
    match <[u8; FileId::LEN]>::try_from(nonce) {
        Ok(nonce) => Ok(FileId::from_nonce(nonce)),

        Err(_) => Err(invalid(format!(
            "the nonce must have {} bytes, not {}",
            FileId::LEN,
            nonce.len()
        ))),
    }
}

fn mknod(node: v1::Mknod) -> Result<FsOp, RpcError> {
    let v1::Mknod {
        parent,
        name,
        kind,
        mode,
        uid,
        gid,
        rdev,
    } = node;
    let kind = convert::kind(kind)?;
    let parent = InodeId(parent);
    let name = name.into();
    let file_id = FileId::random();
    Ok(FsOp::Mknod {
        parent,
        name,
        kind,
        mode,
        uid,
        gid,
        rdev,
        file_id,
    })
}

fn commit_file(commit: v1::CommitFile) -> Result<FsOp, RpcError> {
    let v1::CommitFile {
        file_id,
        size,
        chunks,
        attrs,
        release_lease,
    } = commit;
    let file_id = convert::file_id(&file_id)?;
    let chunks = chunks
        .into_iter()
        .map(committed_chunk)
        .collect::<Result<_, _>>()?;
    let attrs = attrs.as_ref().map(convert::set_attr).unwrap_or_default();
    Ok(FsOp::CommitFile {
        file_id,
        size,
        chunks,
        attrs,
        release_lease,
    })
}

fn commit_changes(commit: v1::CommitChanges) -> Result<FsOp, RpcError> {
    let v1::CommitChanges {
        file_id,
        base,
        size,
        chunks,
        attrs,
        release_lease,
    } = commit;
    let (file_id, base) = (convert::file_id(&file_id)?, convert::file_id(&base)?);
    let changed = |v1::ChangedChunk { index, chunk }| {
        Ok((
            index,
            committed_chunk(chunk.ok_or_else(|| invalid("a changed slot has no chunk"))?)?,
        ))
    };
    let chunks = chunks
        .into_iter()
        .map(changed)
        .collect::<Result<_, RpcError>>()?;
    let attrs = attrs.as_ref().map(convert::set_attr).unwrap_or_default();
    Ok(FsOp::CommitChanges {
        file_id,
        base,
        size,
        chunks,
        attrs,
        release_lease,
    })
}

fn committed_chunk(wire: v1::CommittedChunk) -> Result<CommittedChunk, RpcError> {
    let v1::CommittedChunk {
        chunk_id,
        length,
        sha256,
        replicas,
        hole_run,
    } = wire;
    let chunk = convert::chunk_id(&chunk_id)?;
    let sha256 = parse_sha256(chunk, &sha256)?;
    if replicas.len() > REPLICAS_MAX {
        return Err(invalid(format!(
            "chunk {chunk} lists more than {REPLICAS_MAX} replicas"
        )));
    }
    Ok(CommittedChunk {
        chunk,
        length,
        sha256,
        replicas: convert::replicas(&replicas),
        hole_run,
    })
}

/// Parses a chunk's SHA-256, which may be omitted for a hole.
fn parse_sha256(chunk: ChunkId, sha256: &Bytes) -> Result<[u8; 32], RpcError> {
    if chunk.is_zero() && sha256.is_empty() {
        Ok([0; 32])
    } else {
        convert::sha256(sha256)
    }
}
