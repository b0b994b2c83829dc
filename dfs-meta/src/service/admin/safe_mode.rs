//! The RPCs with which an administrator enters and leaves safe mode, and confirms that orphan
//! replicas may be deleted. In safe mode, clients cannot make changes and no replica is deleted.

use dfs_fsm::{ApplyError, Command, MetaState};
use dfs_proto::{
    convert::disk::sanitize,
    status::RpcError,
    v1::{self, SafeModeAction},
};
use dfs_rpc::security::Caller;

use crate::{
    leader::LeaderError,
    service::{MetaService, invalid, security::audit_trail},
};

pub(crate) async fn handle_safe_mode(
    service: &MetaService,
    caller: &Caller,
    request: v1::SafeModeRequest,
) -> Result<v1::SafeModeResponse, RpcError> {
    let action = SafeModeAction::try_from(request.action)
        .map_err(|_| invalid(format!("unknown safe mode action {}", request.action)))?;
    let leader = service.controller.leader().await?;
    let admission = leader.admission();
    match action {
        SafeModeAction::Status => {}
        SafeModeAction::Enter => {
            let reason = sanitize(&request.reason);
            let command = Command::EnterSafeMode(reason);
            // Recall the exclusive leases, so that clients first send the changes in their
            // write-behind logs. Safe mode may be an emergency, so wait only for one lease term. A
            // write-behind log that takes longer is applied when safe mode has ended.
            let _pause =
                tokio::time::timeout(dfs_lease::LEASE_TERM, leader.leases().pause_exclusive())
                    .await;
            service.controller.apply(command).await?;
            audit_trail::record(service, caller, "entered safe mode").await;
        }
        SafeModeAction::BeginRescue => {
            let session = dfs_types::SessionId(request.session_id);
            crate::service::security::access::verify_session(service, caller, session).await?;
            if !service
                .raft
                .read_local(|state| state.cluster().allows_rescue())
            {
                return Err(LeaderError::Rejected(ApplyError::SafeMode).into());
            }
            if admission.check_writable().is_err() {
                let command = Command::BeginRescue(session.0);
                service.controller.apply(command).await?;
                audit_trail::record(service, caller, "began a restore in safe mode").await;
            }
        }
        SafeModeAction::AcceptLoss if admission.has_conflict() => {
            admission.accept_timeline().await?;
            audit_trail::record(service, caller, "accepted the loss of newer metadata").await;
        }
        SafeModeAction::Leave | SafeModeAction::AcceptLoss => {
            let command = Command::LeaveSafeMode(v1::LogEmpty {});
            service.controller.apply(command).await?;
            audit_trail::record(service, caller, "left safe mode").await;
        }
    }
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let pending_deletes = state.chunks().summary().pending_delete_stats();
    Ok(v1::SafeModeResponse {
        safe_mode: state.cluster().header().safe_mode.clone(),
        timeline_conflicts: admission.conflicts(),
        orphan_replicas: leader.replicas().total_orphans(),
        pending_deletes: pending_deletes.map(|(_, stats)| stats.replicas).sum(),
        garbage_bytes: state.counters().garbage_bytes,
        restore_unfinished: state.cluster().header().restored.is_some(),
    })
}

pub(crate) async fn handle_delete_orphans(
    service: &MetaService,
    caller: &Caller,
    request: v1::DeleteOrphansRequest,
) -> Result<v1::DeleteOrphansResponse, RpcError> {
    let leader = service.controller.leader().await?;
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    leader.admission().check_writable()?;
    if state.cluster().header().restored.is_some() {
        return Err(LeaderError::Rejected(ApplyError::RestoreUnfinished).into());
    }
    let replicas = leader.replicas().unexplained_orphans();
    if !request.dry_run {
        leader.replicas().confirm_orphans();
        let action = format!("confirmed the deletion of {replicas} orphan replicas");
        audit_trail::record(service, caller, &action).await;
    }
    Ok(v1::DeleteOrphansResponse { replicas })
}
