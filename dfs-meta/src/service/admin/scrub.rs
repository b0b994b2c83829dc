//! Scrub status and control.

use dfs_fsm::StorageNode;
use dfs_os::clock::unix_now_ns;
use dfs_proto::{
    convert::{disk::scrub_action, state_to_wire},
    status::RpcError,
    v1,
};
use dfs_rpc::security::Caller;
use dfs_types::{NodeId, disk_report::ScrubAction, text::pluralize};

use crate::{
    leader::nodes::volumes::NodeScrubStatus,
    service::{MetaService, security::audit_trail},
};

pub(crate) async fn handle_scrub_status(
    service: &MetaService,
    _caller: &Caller,
    _: v1::ScrubStatusRequest,
) -> Result<v1::ScrubStatusResponse, RpcError> {
    let nodes: Vec<StorageNode> = service
        .raft
        .read_linearizable(|state| state.cluster().nodes().iter().cloned().collect())
        .await?;
    let leader = service.controller.try_leader()?;
    let nodes = nodes
        .iter()
        .map(|node| {
            let scrub = leader.volumes().scrub_status(node.id);
            node_to_wire(
                node,
                &scrub,
                leader.replicas().verify_queue().len_for(node.id),
            )
        })
        .collect();
    Ok(v1::ScrubStatusResponse {
        nodes,
        now_ns: unix_now_ns(),
    })
}

pub(crate) async fn handle_control_scrub(
    service: &MetaService,
    caller: &Caller,
    request: v1::ControlScrubRequest,
) -> Result<v1::ControlScrubResponse, RpcError> {
    let action = scrub_action(request.action)?;
    let nodes: Vec<NodeId> = request.node_ids.into_iter().map(NodeId).collect();
    let leader = service.controller.leader().await?;
    let (seq, notified) = leader.volumes().control_scrub(action, &nodes).await?;
    let verb = match action {
        ScrubAction::Start => "started",
        ScrubAction::Pause => "paused",
        ScrubAction::Resume => "resumed",
    };
    let targets = pluralize(notified.len() as u64, "storage node");
    audit_trail::record(service, caller, format!("{verb} the scrub on {targets}")).await;
    Ok(v1::ControlScrubResponse {
        seq,
        node_ids: notified.into_iter().map(|node| node.0).collect(),
    })
}

fn node_to_wire(
    node: &StorageNode,
    scrub: &NodeScrubStatus,
    pending_verifications: usize,
) -> v1::ScrubNode {
    v1::ScrubNode {
        node_id: node.id.0,
        name: node.name.clone(),
        state: state_to_wire(node.state()).into(),
        disks: scrub.disks.iter().map(Into::into).collect(),
        applied_command: scrub.executed_command,
        pending_command: scrub.pending_command,
        pending_verifications: pending_verifications as u64,
    }
}
