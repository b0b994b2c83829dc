//! Keeps the last part of the metadata disks for deletions and administration.

use dfs_proto::{
    status::RpcError,
    v1::{self, edit::Kind, mutate_request::Op},
};
use dfs_types::ErrorCode;

use super::MetaService;
use crate::leader::reservations::table::MutationId;

/// Rejects a mutation that adds metadata if the leader, or every majority, has a disk on which
/// only the reserve is free.
pub(super) async fn check_growth(
    service: &MetaService,
    id: MutationId,
    op: &Op,
) -> Result<(), RpcError> {
    if !adds_metadata(op) {
        return Ok(());
    }
    let Some(shortage) = service.raft.member_admin().disk_shortage() else {
        return Ok(());
    };
    // A retry of an applied mutation must get the cached result.
    let is_applied = service
        .raft
        .read_linearizable(|state| {
            let session = state.session(id.session);
            session.is_some_and(|session| session.has_outcome(id.seq))
        })
        .await?;
    if is_applied {
        return Ok(());
    }
    let message =
        format!("cannot add metadata: {shortage}; free space there, or enlarge the disks");
    Err(RpcError::new(ErrorCode::NoSpace, message))
}

fn adds_metadata(op: &Op) -> bool {
    match op {
        Op::Mkdir(_)
        | Op::Symlink(_)
        | Op::Mknod(_)
        | Op::Link(_)
        | Op::SetXattr(_)
        | Op::Receive(_) => true,
        Op::Commit(commit) => commit.files.iter().any(adds_inode_or_extents),
        Op::Batch(batch) => !batch.changes.is_empty(),
        Op::LeaseInodes(_)
        | Op::Unlink(_)
        | Op::Rmdir(_)
        | Op::Rename(_)
        | Op::SetAttr(_)
        | Op::RemoveXattr(_)
        | Op::RemoveTree(_)
        | Op::Seal(_)
        | Op::Restore(_) => false,
    }
}

fn adds_inode_or_extents(commit: &v1::FileCommit) -> bool {
    let adds_extents = |edit: &v1::Edit| {
        matches!(
            edit.kind,
            Some(Kind::Write(_) | Kind::Append(_) | Kind::Copy(_))
        )
    };
    commit.create.is_some() || commit.edits.iter().any(adds_extents)
}
