//! Keeps the last part of the metadata disks for deletions and administration.

use dfs_proto::{footprint::Footprint, status::RpcError};
use dfs_types::ErrorCode;

use crate::{leader::clients::reservations::mutation_id::MutationId, service::MetaService};

/// Rejects a mutation that adds metadata if only the reserve is free on the leader's disk, or on so
/// many disks that no majority of the metadata nodes has room. A retry of a mutation that has been
/// applied passes.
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
