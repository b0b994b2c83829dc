//! Changes to the replication factor and the write quorum.

use dfs_fsm::ClusterSettings;
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::Caller;

use crate::{
    leader,
    leader::chunks::replication::ReplicationPreview,
    service::{MetaService, security::audit_trail},
};

pub(crate) async fn handle_set_replication(
    service: &MetaService,
    caller: &Caller,
    request: v1::SetReplicationRequest,
) -> Result<v1::SetReplicationResponse, RpcError> {
    let v1::SetReplicationRequest {
        replication,
        write_quorum,
        dry_run,
    } = request;
    let write_quorum = write_quorum.unwrap_or(replication / 2 + 1);
    let (settings, preview) = leader::chunks::replication::change(
        &*service.controller.leader().await?,
        replication,
        write_quorum,
        dry_run,
    )
    .await?;
    if !dry_run {
        let action = format!("set replication {replication} with write quorum {write_quorum}");
        audit_trail::record(service, caller, action).await;
    }
    let ClusterSettings {
        replication,
        write_quorum,
        ..
    } = settings;
    let ReplicationPreview {
        copy_bytes,
        free_bytes,
        warnings,
    } = preview;
    Ok(v1::SetReplicationResponse {
        replication,
        write_quorum,
        copy_bytes,
        free_bytes,
        warnings,
    })
}
