//! `Mutate`: converts requests into operations of the state machine, and outcomes into answers.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use dfs_common::{ChunkId, ErrorCode, FileId, InodeId, NodeId, SessionId, node::NodeState};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::{self, id_bytes},
    status::RpcError,
    v1::{self, mutate_request},
};

use super::{SHORT_CHUNKS_MAX, Service, invalid};
use crate::fsm::{Chunk, Command, CommittedChunk, Node, Op, Reply, State};

/// Most copies of one chunk that a request may name.
const REPLICAS_MAX: usize = 16;

impl Service {
    pub(super) async fn handle_mutate(
        &self,
        request: v1::MutateRequest,
    ) -> Result<v1::MutateResponse, RpcError> {
        if request.seq == 0 {
            return Err(invalid("sequence numbers start at 1"));
        }
        let wire = request
            .op
            .ok_or_else(|| invalid("a mutation without an operation that this version knows"))?;
        let op = op(wire)?;
        let ends = match &op {
            Op::AbortFile { file_id }
            | Op::CommitFile {
                file_id,
                done: true,
                ..
            }
            | Op::CommitChanges {
                file_id,
                done: true,
                ..
            } => Some(*file_id),
            _ => None,
        };
        let left = match &op {
            Op::LeaveFile { file_id } => self.raft.read_local(|state| state.held_by(*file_id)),
            _ => Vec::new(),
        };
        let (published, chunks): (_, Vec<&CommittedChunk>) = match &op {
            Op::CommitFile {
                file_id, chunks, ..
            } => (Some(*file_id), chunks.iter().collect()),
            Op::CommitChanges {
                file_id, chunks, ..
            } => (
                Some(*file_id),
                chunks.iter().map(|(_, chunk)| chunk).collect(),
            ),
            _ => (None, Vec::new()),
        };
        self.check_reach(SessionId(request.session_id), request.seq, &chunks)
            .await?;
        let parent = match &op {
            Op::Create { parent, .. } | Op::Unlink { parent, .. } => Some(*parent),
            _ => None,
        };
        let applied = match &op {
            Op::Create { .. } => Some(Failpoint::CreateApplied),
            Op::CommitFile { .. } | Op::CommitChanges { .. } => Some(Failpoint::CommitApplied),
            Op::Restore { .. } => Some(Failpoint::RestoreApplied),
            _ => None,
        };
        let command = Command::Mutate {
            session: SessionId(request.session_id),
            seq: request.seq,
            acked: request.acked,
            op,
        };
        let reply = self.control.apply(command).await?;
        applied.into_iter().for_each(failpoint::hit);
        self.control.left_behind(left);
        if let Some(file) = published {
            // This may fail, because it only saves work.
            let _ = self.control.writer_published(file);
        }
        if let Some(file) = ends {
            // Nothing is lost if the leader was replaced in the meantime: the chunks are then deleted after the grace
            // time.
            let _ = self.control.writer_ended(file);
        }
        let now_ns = self.raft.now_ns();
        Ok(match reply {
            Reply::Mutated {
                attr,
                file_id,
                existed,
            } => {
                // The change was applied here, so this node's own state contains it.
                let dir_now = |state: &State| {
                    let dir = parent.or_else(|| state.parent_of(attr.as_ref()?.ino))?;
                    state.getattr(None, dir).ok()
                };
                let tells_dir = parent.is_some() || published.is_some();
                let dir = if tells_dir {
                    self.raft.read_local(dir_now)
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
            Reply::Done
            | Reply::Cluster { .. }
            | Reply::Session { .. }
            | Reply::Node { .. }
            | Reply::Chunks { .. }
            | Reply::TrashDropped { .. } => v1::MutateResponse {
                now_ns,
                ..Default::default()
            },
        })
    }
}

impl Service {
    /// Refuses to publish chunks of which every copy is on a dead node or was reported as lost: it may never return, and
    /// the writer can still be told. The writer tries again until its deadline, in case one does return.
    pub(super) async fn check_reach(
        &self,
        session: SessionId,
        seq: u64,
        chunks: &[&CommittedChunk],
    ) -> Result<(), RpcError> {
        for (turn, some) in chunks.chunks(SHORT_CHUNKS_MAX).enumerate() {
            if turn > 0 {
                tokio::task::yield_now().await;
            }
            self.check_reach_of(session, seq, some).await?;
            // Without leadership there is nothing to note, and the mutation will be refused.
            let _ = self.control.expect_copies(some);
        }
        Ok(())
    }

    async fn check_reach_of(
        &self,
        session: SessionId,
        seq: u64,
        chunks: &[&CommittedChunk],
    ) -> Result<(), RpcError> {
        // Only the leader knows this, and any other node will refuse the mutation.
        let mut gone = self
            .control
            .lost_among(chunks.iter().map(|chunk| chunk.chunk))
            .unwrap_or_default();
        // The state of this node may be outdated. So a suspicion is checked again with a read, which only the leader
        // answers.
        if self
            .raft
            .read_local(|state| out_of_reach(state, chunks, &gone).next().is_none())
        {
            return Ok(());
        }
        let lost: BTreeSet<ChunkId> = self
            .raft
            .read_linearizable(|state| {
                // If this mutation was already applied and its answer was lost, the client gets that answer again.
                let is_done = state
                    .session(session)
                    .is_some_and(|session| session.has_outcome(seq));
                if is_done {
                    BTreeSet::new()
                } else {
                    out_of_reach(state, chunks, &gone).collect()
                }
            })
            .await?;
        // The others have good copies.
        gone.retain(|chunk, _| lost.contains(chunk));
        for chunk in lost {
            if !self.control.is_sighted(chunk)? {
                self.control.look_for(&gone)?;
                let message = format!(
                    "every copy of chunk {chunk} is lost or on a dead node: the file cannot be published"
                );
                return Err(RpcError::new(ErrorCode::NotEnoughNodes, message));
            }
        }
        Ok(())
    }
}

/// The new chunks of a publication whose known copies are all on dead nodes or `gone`, which lists the nodes that have
/// lost a chunk.
fn out_of_reach(
    state: &State,
    chunks: &[&CommittedChunk],
    gone: &HashMap<ChunkId, Vec<NodeId>>,
) -> impl Iterator<Item = ChunkId> {
    let is_dead = |node: &Node| matches!(node.state(), NodeState::Dead | NodeState::Decommissioned);
    let is_out_of_reach = move |chunk: &&&CommittedChunk| {
        let known = state.chunk(chunk.chunk);
        if known.is_some_and(Chunk::is_acknowledged) {
            return false;
        }
        let holders = known
            .into_iter()
            .flat_map(|known| known.replicas.iter())
            .chain(&chunk.replicas);
        let mut holders = holders.filter_map(|node| state.node(*node)).peekable();
        let is_gone = |node: &Node| {
            gone.get(&chunk.chunk)
                .is_some_and(|nodes| nodes.contains(&node.id))
        };
        holders.peek().is_some() && holders.all(|node| is_dead(node) || is_gone(node))
    };
    chunks
        .iter()
        .filter(is_out_of_reach)
        .map(|chunk| chunk.chunk)
}

/// Converts an operation. Names and paths are checked by the state machine, which has the rules.
fn op(wire: mutate_request::Op) -> Result<Op, RpcError> {
    use mutate_request::Op as Wire;
    Ok(match wire {
        Wire::Create(v1::Create {
            parent,
            name,
            mode,
            uid,
            gid,
            exclusive,
            nonce: draw,
        }) => Op::Create {
            parent: InodeId(parent),
            name: name.into(),
            mode,
            uid,
            gid,
            exclusive,
            file_id: drawn(&draw)?,
        },
        Wire::Mkdir(v1::Mkdir {
            parent,
            name,
            mode,
            uid,
            gid,
        }) => Op::Mkdir {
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
        }) => Op::Symlink {
            parent: InodeId(parent),
            name: name.into(),
            target: target.into(),
            uid,
            gid,
        },
        Wire::Mknod(node) => mknod(node)?,
        Wire::Link(v1::Link { ino, parent, name }) => Op::Link {
            ino: InodeId(ino),
            parent: InodeId(parent),
            name: name.into(),
        },
        Wire::Unlink(v1::Unlink { parent, name }) => Op::Unlink {
            parent: InodeId(parent),
            name: name.into(),
        },
        Wire::Rmdir(v1::Rmdir { parent, name }) => Op::Rmdir {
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
        }) => Op::Rename {
            parent: InodeId(parent),
            name: name.into(),
            new_parent: InodeId(new_parent),
            new_name: new_name.into(),
            no_replace,
            exchange,
        },
        Wire::SetAttr(set) => Op::SetAttr {
            ino: InodeId(set.ino),
            set: convert::set_attr(&set),
        },
        Wire::SetXattr(v1::SetXattr {
            ino,
            name,
            value,
            create,
            replace,
        }) => Op::SetXattr {
            ino: InodeId(ino),
            name: name.into(),
            value: value.into(),
            create,
            replace,
        },
        Wire::RemoveXattr(v1::RemoveXattr { ino, name }) => Op::RemoveXattr {
            ino: InodeId(ino),
            name: name.into(),
        },
        Wire::OpenWrite(v1::OpenWrite { ino, nonce: draw }) => Op::OpenWrite {
            ino: InodeId(ino),
            file_id: drawn(&draw)?,
        },
        Wire::CommitFile(commit) => commit_file(commit)?,
        Wire::CommitChanges(commit) => commit_changes(commit)?,
        Wire::AbortFile(v1::AbortFile {
            file_id,
            keep_chunks: true,
        }) => Op::LeaveFile {
            file_id: convert::file_id(&file_id)?,
        },
        Wire::AbortFile(v1::AbortFile {
            file_id,
            keep_chunks: false,
        }) => Op::AbortFile {
            file_id: convert::file_id(&file_id)?,
        },
        Wire::Restore(v1::Restore {
            file_id,
            parent,
            name,
        }) => Op::Restore {
            file_id: convert::file_id(&file_id)?,
            parent: InodeId(parent),
            name: name.into(),
        },
    })
}

/// The id of a pending version. Older clients send no random bytes for it.
fn drawn(draw: &[u8]) -> Result<FileId, RpcError> {
    match <[u8; FileId::LEN]>::try_from(draw) {
        Ok(draw) => Ok(FileId::from_nonce(draw)),
        Err(_) if draw.is_empty() => Ok(FileId::random()),
        Err(_) => Err(invalid(format!(
            "a version is drawn from {} bytes, {} are given",
            FileId::LEN,
            draw.len()
        ))),
    }
}

fn mknod(node: v1::Mknod) -> Result<Op, RpcError> {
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
    Ok(Op::Mknod {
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

fn commit_file(commit: v1::CommitFile) -> Result<Op, RpcError> {
    let v1::CommitFile {
        file_id,
        size,
        chunks,
        attrs: set,
        release_lease: done,
    } = commit;
    let file_id = convert::file_id(&file_id)?;
    let chunks = chunks
        .into_iter()
        .map(committed_chunk)
        .collect::<Result<_, _>>()?;
    let set = set.as_ref().map(convert::set_attr).unwrap_or_default();
    Ok(Op::CommitFile {
        file_id,
        size,
        chunks,
        set,
        done,
    })
}

fn commit_changes(commit: v1::CommitChanges) -> Result<Op, RpcError> {
    let v1::CommitChanges {
        file_id,
        base,
        size,
        chunks,
        attrs: set,
        release_lease: done,
    } = commit;
    let (file_id, base) = (convert::file_id(&file_id)?, convert::file_id(&base)?);
    let changed = |v1::ChangedChunk { index, chunk }| {
        Ok((
            index,
            committed_chunk(chunk.ok_or_else(|| invalid("a change without a chunk"))?)?,
        ))
    };
    let chunks = chunks
        .into_iter()
        .map(changed)
        .collect::<Result<_, RpcError>>()?;
    let set = set.as_ref().map(convert::set_attr).unwrap_or_default();
    Ok(Op::CommitChanges {
        file_id,
        base,
        size,
        chunks,
        set,
        done,
    })
}

fn committed_chunk(wire: v1::CommittedChunk) -> Result<CommittedChunk, RpcError> {
    let v1::CommittedChunk {
        chunk_id,
        length,
        sha256,
        replicas,
        hole_run: slots,
    } = wire;
    let chunk = convert::chunk_id(&chunk_id)?;
    let sha256 = hash(chunk, &sha256)?;
    if replicas.len() > REPLICAS_MAX {
        return Err(invalid(format!(
            "chunk {chunk} names more than {REPLICAS_MAX} copies"
        )));
    }
    Ok(CommittedChunk {
        chunk,
        length,
        sha256,
        replicas: convert::replicas(&replicas),
        slots: slots.max(1),
    })
}

/// The hash of a hole may be omitted.
fn hash(chunk: ChunkId, sha256: &Bytes) -> Result<[u8; 32], RpcError> {
    if chunk.is_zero() && sha256.is_empty() {
        Ok([0; 32])
    } else {
        convert::sha256(sha256)
    }
}
