//! Raft membership changes and leader transfer.

use std::{collections::BTreeMap, time::Duration};

use dfs_fsm::{EventKind, JOIN_ACTION, MetaState};
use dfs_proto::{status::RpcError, v1};
use dfs_raft::{Member, ProgressSender, RaftHandle, report_step};
use dfs_rpc::{security::Caller, transport::check_address};
use dfs_types::{
    ErrorCode,
    credential::{Credential, Role},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    config::check_name,
    service::{MetaService, ResponseStream, invalid, security::audit_trail},
};

/// Maximum number of progress messages buffered for the client.
const STEPS_MAX: usize = 16;

fn find_member(raft: &RaftHandle, name: &str) -> Option<Member> {
    raft.members()
        .into_iter()
        .map(|status| status.member)
        .find(|member| member.name == name)
}

/// Returns the Raft id for the metadata node `name`, which is joining. A member keeps its id, so
/// that it can recover from the loss of its disk.
///
/// A new id is random, because other joining nodes may have obtained ids that are not in the
/// membership yet. The id lies above the ids that names such as `meta-2` imply, and within the
/// integers that every JSON parser represents exactly.
pub(crate) fn assign_raft_id(raft: &RaftHandle, name: &str) -> u64 {
    match find_member(raft, name) {
        Some(member) => member.raft_id,
        None => rand::random_range(1 << 32..1 << 53),
    }
}

/// Returns the credentials of the metadata nodes that have joined with a token, but have not become
/// members since. A node that was a member and has been removed is not among them.
pub(super) fn unadded_meta_nodes(raft: &RaftHandle, state: &MetaState) -> Vec<v1::Credential> {
    let security = state.cluster().security();
    let is_unadded = |credential: &Credential| {
        // In the audit event of a join, the `caller` text begins with the new credential.
        let joiner = credential.to_string();
        let events = state.cluster().events().after(0);
        events.fold(false, |is_unadded, event| match &event.kind {
            EventKind::Audit { caller, action } if action.starts_with(JOIN_ACTION) => {
                is_unadded || caller.starts_with(&joiner)
            }
            EventKind::MemberAdded { name, .. } | EventKind::MemberRemoved { name, .. } => {
                is_unadded && *name != credential.name
            }
            _ => is_unadded,
        })
    };
    security
        .credentials()
        .map(|record| &record.credential)
        .filter(|credential| credential.role == Role::Meta && !security.is_revoked(credential.id))
        .filter(|credential| find_member(raft, &credential.name).is_none())
        .filter(|credential| is_unadded(credential))
        .map(Into::into)
        .collect()
}

fn member_removed_event(member: Member) -> EventKind {
    EventKind::MemberRemoved {
        raft_id: member.raft_id,
        name: member.name,
        address: member.address,
    }
}

/// Maximum wait for a new member's address to propagate. Must be below the client's 30 s timeout.
const ANNOUNCE_WAIT_MAX: Duration = Duration::from_secs(20);

/// Returns how long the removal of the named member must wait.
///
/// Storage nodes and clients learn a new member's address with their next heartbeat or session
/// renewal. They must know at least one remaining member, or they would lose contact with the
/// cluster.
fn removal_delay(service: &MetaService, leaving_name: &str) -> Duration {
    let raft = &service.raft;
    let settings = service.controller.settings();
    let propagation_time = (settings.renewal.max(settings.heartbeat) * 2).min(ANNOUNCE_WAIT_MAX);
    let join_times_ns: BTreeMap<String, i64> = raft.read_local(|state| {
        let added = state
            .cluster()
            .events()
            .after(0)
            .filter_map(|event| match &event.kind {
                EventKind::MemberAdded { name, .. } => Some((name.clone(), event.at_ns)),
                _ => None,
            });
        added.collect()
    });
    let remaining_voters = raft
        .members()
        .into_iter()
        .filter(|status| status.voter && status.member.name != leaving_name);
    // A member without a `MemberAdded` event joined before the oldest retained event, so all nodes
    // and clients know it. If no member remains, Raft rejects the change anyway.
    let since_ns = remaining_voters
        .map(|status| join_times_ns.get(&status.member.name).copied().unwrap_or(0))
        .min()
        .unwrap_or(0);
    let oldest_member_age =
        Duration::from_nanos(u64::try_from(raft.now_ns().saturating_sub(since_ns)).unwrap_or(0));
    propagation_time.saturating_sub(oldest_member_age)
}

/// Streams progress messages. A client disconnect cancels the change, unless the new node is
/// already being promoted to voter.
pub(crate) async fn handle_add_meta_node(
    service: &MetaService,
    caller: &Caller,
    request: v1::AddMetaNodeRequest,
) -> Result<ResponseStream<v1::MembershipProgress>, RpcError> {
    check_name(&request.name).map_err(invalid)?;
    check_address(&request.address).map_err(|error| invalid(error.to_string()))?;
    let (steps, stream) = mpsc::channel(STEPS_MAX);
    let service = service.clone();
    let caller = caller.clone();
    tokio::spawn(async move {
        let outcome = add_member(&service, caller, request, &steps).await;
        let last = outcome.map(|()| v1::MembershipProgress {
            done: true,
            ..v1::MembershipProgress::default()
        });
        // Fails only if the client has disconnected.
        drop(steps.send(last.map_err(tonic::Status::from)).await);
    });
    Ok(Box::pin(ReceiverStream::new(stream)))
}

async fn add_member(
    service: &MetaService,
    caller: Caller,
    request: v1::AddMetaNodeRequest,
    steps: &ProgressSender,
) -> Result<(), RpcError> {
    let replaces = Some(request.replaces.as_str()).filter(|name| !name.is_empty());
    let leaving_member = replaces.and_then(|name| find_member(&service.raft, name));
    let wait = replaces.map_or(Duration::ZERO, |name| removal_delay(service, name));
    if !wait.is_zero() {
        let step = "waiting until storage nodes and clients know the remaining metadata nodes";
        report_step(steps, step.to_owned());
        if tokio::time::timeout(wait, steps.closed()).await.is_ok() {
            let message = "the client disconnected";
            return Err(RpcError::new(ErrorCode::Unavailable, message));
        }
    }
    let members = service.raft.member_admin();
    let new = members.identify(request.name, request.address).await?;
    members.add(&new, replaces, steps).await?;

    let mut action = format!("added the metadata node {} at {}", new.name, new.address);
    if let Some(replaced) = replaces {
        action = format!("{action} in place of {replaced}");
    }
    audit_trail::record(service, caller, action).await;
    let controller = &service.controller;
    controller.record_event(EventKind::MemberAdded {
        raft_id: new.raft_id,
        name: new.name,
        address: new.address,
    });
    if let Some(member) = leaving_member {
        controller.record_event(member_removed_event(member));
    }
    // Flush now: the next membership change reads the join times from the event log.
    if let Ok(leader) = controller.try_leader()
        && let Err(error) = leader.events().flush().await
    {
        tracing::info!(%error, "cannot record the membership change in the event log");
    }
    Ok(())
}

pub(crate) async fn handle_remove_meta_node(
    service: &MetaService,
    caller: &Caller,
    request: v1::RemoveMetaNodeRequest,
) -> Result<v1::RemoveMetaNodeResponse, RpcError> {
    let leaving_member = find_member(&service.raft, &request.name);
    let wait = leaving_member
        .as_ref()
        .map_or(Duration::ZERO, |_| removal_delay(service, &request.name));
    if !wait.is_zero() {
        let name = &request.name;
        let seconds = wait.as_secs() + 1;
        let why = format!(
            "cannot remove {name} yet: the remaining metadata nodes are new, and some \
             storage nodes and clients may not know them; retry in {seconds} s"
        );
        return Err(RpcError::new(ErrorCode::Unavailable, why));
    }
    let voters = service.raft.member_admin().remove(&request.name).await?;
    if let Some(member) = leaving_member {
        service
            .controller
            .record_event(member_removed_event(member));
    }
    let action = format!("removed the metadata node {}", request.name);
    audit_trail::record(service, caller, action).await;
    Ok(v1::RemoveMetaNodeResponse { voters })
}

pub(crate) async fn handle_transfer_leader(
    service: &MetaService,
    caller: &Caller,
    request: v1::TransferLeaderRequest,
) -> Result<v1::TransferLeaderResponse, RpcError> {
    // The audit event is recorded before the transfer, because this node can propose nothing once
    // it has stepped down.
    service.raft.read_linearizable(|_| ()).await?;
    let action = match find_member(&service.raft, &request.to) {
        Some(target) => format!("requested a leader transfer to {}", target.name),
        None => "requested a leader transfer".to_owned(),
    };
    audit_trail::record(service, caller, action).await;
    // Spawned so that the transfer continues if the request is cancelled. An interrupted transfer
    // would leave this node as the leader, but without its read lease.
    let raft = service.raft.clone();
    let done = tokio::spawn(async move {
        let to = Some(request.to.as_str()).filter(|name| !name.is_empty());
        raft.member_admin().transfer_leadership(to).await
    });
    let done = done
        .await
        .map_err(|error| RpcError::new(ErrorCode::Internal, error.to_string()))?;
    let (leader, pause) = done?;
    let pause_us = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
    Ok(v1::TransferLeaderResponse { leader, pause_us })
}
