//! Node administration (drain, maintenance, removal, and accepting a node whose disks were restored
//! from an old image) and rebalancing.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_fsm::MetaState;
use dfs_proto::{convert::subvolume::storage_class_to_wire, status::RpcError, v1};
use dfs_rpc::security::Caller;
use dfs_types::{NodeId, units::HumanDuration};

use super::status::{misplaced_to_wire, node_to_wire};
use crate::{
    leader::{
        chunks::rebalance::{RebalanceStatus, planner::NodeUsage},
        nodes::{
            node_admin,
            node_admin::{ImpactAccuracy, NodeChange, NodeChangePreview},
        },
        stats,
    },
    service::{MetaService, invalid, security::audit_trail},
};

pub(crate) async fn handle_change_node(
    service: &MetaService,
    caller: &Caller,
    request: v1::ChangeNodeRequest,
) -> Result<v1::ChangeNodeResponse, RpcError> {
    let action = match request.action() {
        v1::NodeAction::Unspecified => {
            return Err(invalid("the node action is not specified".to_owned()));
        }
        v1::NodeAction::Drain => NodeChange::Drain,
        v1::NodeAction::Undrain => NodeChange::Undrain,
        v1::NodeAction::Maintenance => {
            NodeChange::Maintenance(Duration::from_millis(request.duration_ms))
        }
        v1::NodeAction::EndMaintenance => NodeChange::EndMaintenance,
        v1::NodeAction::Accept => NodeChange::Accept,
        v1::NodeAction::Remove => NodeChange::Remove {
            force: request.force,
        },
    };
    let leader = service.controller.leader().await?;
    let preview = node_admin::change_node(&leader, &request.node, action, request.dry_run).await?;
    if preview.done {
        audit_trail::record(service, caller, describe_change(action, &preview.node.name)).await;
    }
    let id = preview.node.id;
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let risk = leader.redundancy().risks(&state).await?.risk(id);
    let updated_node = state.cluster().node(id).unwrap_or(&preview.node).clone();
    let drain_remaining = node_admin::drain_remaining(&leader, &updated_node).await?;
    let stats = stats::node_stats(&leader, std::slice::from_ref(&updated_node));
    let disks = leader.volumes().reports(id);
    let node = stats
        .into_iter()
        .next()
        .map(|stats| node_to_wire(&updated_node, stats, (risk, drain_remaining), &disks));
    let applied = preview.done;
    let blockers = preview.blockers.clone();
    let warnings = preview.warnings.clone();
    Ok(v1::ChangeNodeResponse {
        node,
        impact: Some(impact_to_wire(preview)),
        applied,
        blockers,
        warnings,
    })
}

fn describe_change(change: NodeChange, node: &str) -> String {
    match change {
        NodeChange::Drain => format!("started to drain {node}"),
        NodeChange::Undrain => format!("cancelled the drain of {node}"),
        NodeChange::Maintenance(duration) => {
            format!(
                "put {node} into maintenance for {}",
                HumanDuration(duration)
            )
        }
        NodeChange::EndMaintenance => format!("ended the maintenance of {node}"),
        NodeChange::Accept => {
            format!("allowed {node} to register although its disks may be an outdated image")
        }
        NodeChange::Remove { force: false } => format!("removed the storage node {node}"),
        NodeChange::Remove { force: true } => format!("removed the storage node {node} by force"),
    }
}

pub(crate) async fn handle_rebalance(
    service: &MetaService,
    caller: &Caller,
    request: v1::RebalanceRequest,
) -> Result<v1::RebalanceResponse, RpcError> {
    let leader = service.controller.leader().await?;
    match request.action() {
        v1::RebalanceAction::Unspecified => {
            return Err(invalid("the rebalance action is not specified"));
        }
        v1::RebalanceAction::Status => {}
        v1::RebalanceAction::Start => {
            leader.rebalance().start().await?;
            audit_trail::record(service, caller, "started a rebalance").await;
        }
        v1::RebalanceAction::Stop => {
            leader.rebalance().stop().await?;
            audit_trail::record(service, caller, "stopped the rebalance").await;
        }
    }
    let RebalanceStatus {
        rebalance,
        nodes,
        active,
        rate,
        misplaced,
    } = leader.rebalance().status().await?;
    let name = |id: NodeId| {
        service
            .raft
            .read_local(|state| state.cluster().node(id).map(|node| node.name.clone()))
    };
    let fill = |(fill, balanced): (NodeUsage, bool)| v1::NodeUtilization {
        node_id: fill.node.0,
        name: name(fill.node).unwrap_or_default(),
        bytes: fill.bytes,
        capacity_bytes: fill.capacity_bytes,
        class: storage_class_to_wire(fill.class),
        balanced,
    };
    Ok(v1::RebalanceResponse {
        running: rebalance.running,
        started_ns: rebalance.started_ns,
        ended_ns: rebalance.ended_ns,
        chunks: rebalance.chunks,
        bytes: rebalance.bytes,
        active,
        bytes_per_s: rate.bytes_per_s,
        nodes: nodes.into_iter().map(fill).collect(),
        misplaced: misplaced.map(misplaced_to_wire),
    })
}

fn paths_to_wire(paths: &[Arc<[u8]>]) -> Vec<Bytes> {
    paths
        .iter()
        .map(|path| Bytes::copy_from_slice(path))
        .collect()
}

fn impact_to_wire(preview: NodeChangePreview) -> v1::NodeImpact {
    let impact = preview.impact;
    v1::NodeImpact {
        stored: Some(impact.stored.into()),
        under_replicated: Some(impact.under_replicated.into()),
        endangered: Some(impact.endangered.into()),
        lost: Some(impact.lost.into()),
        to_copy: Some(impact.to_copy.into()),
        free_bytes: preview.free_bytes,
        targets: u32::try_from(preview.targets).unwrap_or(u32::MAX),
        lost_paths: paths_to_wire(&preview.lost_paths),
        lost_files: preview.lost_files,
        endangered_paths: paths_to_wire(&preview.endangered_paths),
        endangered_files: preview.endangered_files,
        files_incomplete: preview.more_files,
        partial: preview.accuracy != ImpactAccuracy::Exact,
    }
}
