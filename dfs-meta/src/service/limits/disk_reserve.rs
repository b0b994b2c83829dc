//! Keeps the last part of the metadata disks for deletions and administration.

use dfs_proto::{footprint::Footprint, status::RpcError};
use dfs_types::ErrorCode;

use crate::{leader::clients::reservations::table::MutationId, service::MetaService};

/// Rejects a mutation that adds metadata if the leader, or every majority, has a disk on which
/// only the reserve is free.
pub(crate) async fn check_growth(
    service: &MetaService,
    id: MutationId,
    footprint: &Footprint,
) -> Result<(), RpcError> {
    if !footprint.adds_metadata() {
        return Ok(());
    }
    let Some(shortage) = service.raft.member_admin().disk_shortage() else {
        return Ok(());
    };
    if service
        .raft
        .read_linearizable(|state| id.is_applied(state))
        .await?
    {
        return Ok(());
    }
    let message =
        format!("cannot add metadata: {shortage}; free space there, or enlarge the disks");
    Err(RpcError::new(ErrorCode::NoSpace, message))
}
