//! The settings and the status of erasure coding.

use std::time::{Duration, Instant};

use dfs_fsm::MetaState;
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::Caller;
use dfs_types::{SubvolumeId, erasure::ErasurePolicy, units::HumanDuration};

use crate::{
    leader::chunks::{jobs::spec::JobKind, stripes, stripes::policy},
    service::{
        MetaService,
        security::audit_trail,
        subvolumes::management::{display_path, effective_erasure_policy},
    },
};

pub(crate) async fn handle_set_erasure(
    service: &MetaService,
    caller: &Caller,
    request: v1::SetErasureRequest,
) -> Result<v1::SetErasureResponse, RpcError> {
    let id = SubvolumeId(request.subvolume);
    let erasure = ErasurePolicy::try_from(request.policy.unwrap_or_default())?;
    let leader = service.controller.leader().await?;
    let space = policy::preview(&leader, id, erasure).await?;
    if request.dry_run {
        return Ok(space);
    }
    policy::apply(&leader, id, erasure).await?;
    let state = service.raft.read_local(MetaState::clone);
    let path = state
        .namespace()
        .subvolume(id)
        .map(|found| display_path(&state, found));
    let ErasurePolicy { mode, after_s } = erasure;
    let after = after_s.map(|seconds| HumanDuration(Duration::from_secs(seconds.into())));
    let action = format!(
        "set erasure coding of {} to {}, after {}",
        path.as_deref().unwrap_or("the cluster"),
        mode.map_or_else(|| "default".to_owned(), |mode| mode.to_string()),
        after.map_or_else(|| "default".to_owned(), |after| after.to_string()),
    );
    audit_trail::record(service, caller, action).await;
    Ok(space)
}

pub(crate) async fn handle_erasure_status(
    service: &MetaService,
    _caller: &Caller,
    request: v1::ErasureStatusRequest,
) -> Result<v1::ErasureStatusResponse, RpcError> {
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let leader = service.controller.try_leader()?;
    let now_ns = service.raft.now_ns();
    let before_ns = match request.written_before_ns {
        0 => now_ns,
        before_ns => before_ns,
    };
    let pending = leader.stripes().pending(&state, before_ns).await?;
    let pending = pending.or_else(|| leader.compactor().describe_policy_copies(&state));
    let rate = leader
        .jobs()
        .table()
        .meter(JobKind::Encoding)
        .rate(Instant::now());
    Ok(v1::ErasureStatusResponse {
        policy: Some(effective_erasure_policy(&state, SubvolumeId::NONE)),
        totals: Some(stripes::totals(&state)),
        pending: pending.unwrap_or_default(),
        bytes_per_s: rate.bytes_per_s,
        now_ns,
    })
}
