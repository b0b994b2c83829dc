//! Keeps the last part of the leader's disk for deletions and administration.

use dfs_common::{
    ErrorCode,
    commit::{Edit, FileCommit},
};
use dfs_fsm::FsOp;
use dfs_proto::status::RpcError;

use super::MetaService;
use crate::leader::reservations::table::MutationId;

/// The reserve in percent of the file system: half of the level at which health warns.
const RESERVE_PERCENT: u64 = 5;
/// Maximum reserve in bytes.
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// Rejects a mutation that adds metadata if only the reserve is free.
pub(super) async fn check_growth(
    service: &MetaService,
    id: MutationId,
    op: &FsOp,
) -> Result<(), RpcError> {
    if !adds_metadata(op) {
        return Ok(());
    }
    // A file system that cannot report its usage may still accept writes. `MetaStatus` logs the
    // error.
    let Ok(disk) = service.raft.disk_usage() else {
        return Ok(());
    };
    let reserve_bytes = RESERVE_BYTES_MAX.min(disk.total_bytes / 100 * RESERVE_PERCENT);
    if disk.free_bytes >= reserve_bytes {
        return Ok(());
    }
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
    let message = format!(
        "cannot add metadata: the disk of the metadata leader has {} bytes free, and keeps \
         {reserve_bytes} for deletions; free space on it, enlarge it, or transfer the leadership",
        disk.free_bytes
    );
    Err(RpcError::new(ErrorCode::NoSpace, message))
}

fn adds_metadata(op: &FsOp) -> bool {
    match op {
        FsOp::Mkdir { .. }
        | FsOp::Symlink { .. }
        | FsOp::Mknod { .. }
        | FsOp::Link { .. }
        | FsOp::SetXattr { .. } => true,
        FsOp::Commit { files } => files.iter().any(adds_inode_or_extents),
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
