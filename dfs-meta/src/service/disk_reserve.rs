//! Keeps the last part of the metadata disks for deletions and administration.

use dfs_fsm::FsOp;
use dfs_proto::status::RpcError;
use dfs_types::{
    ErrorCode,
    commit::{Edit, FileCommit},
};

use super::MetaService;
use crate::leader::reservations::table::MutationId;

/// Rejects a mutation that adds metadata if the leader, or every majority, has a disk on which
/// only the reserve is free.
pub(super) async fn check_growth(
    service: &MetaService,
    id: MutationId,
    op: &FsOp,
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

fn adds_metadata(op: &FsOp) -> bool {
    match op {
        FsOp::Mkdir { .. }
        | FsOp::Symlink { .. }
        | FsOp::Mknod { .. }
        | FsOp::Link { .. }
        | FsOp::SetXattr { .. }
        | FsOp::Receive(_) => true,
        FsOp::Commit { files } => files.iter().any(adds_inode_or_extents),
        FsOp::Batch(batch) => !batch.changes.is_empty(),
        FsOp::LeaseInodes { .. }
        | FsOp::Unlink { .. }
        | FsOp::Rmdir { .. }
        | FsOp::Rename { .. }
        | FsOp::SetAttr { .. }
        | FsOp::RemoveXattr { .. }
        | FsOp::RemoveTree { .. }
        | FsOp::Seal { .. }
        | FsOp::Restore { .. } => false,
    }
}

fn adds_inode_or_extents(commit: &FileCommit) -> bool {
    let adds_extents =
        |edit: &Edit| matches!(edit, Edit::Write(_) | Edit::Append(_) | Edit::Copy { .. });
    commit.create.is_some() || commit.edits.iter().any(adds_extents)
}
