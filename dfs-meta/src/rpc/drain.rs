//! What an administrator decides about storage nodes, and the rebalance.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::NodeId;
use dfs_proto::{status::RpcError, v1};

use super::{
    Service,
    admin::{figure_to_wire, node_to_wire},
    invalid,
};
use crate::leader::{
    RebalanceStatus,
    nodes::{NodeChangePreview, NodeChange},
    rebalance::NodeUsage,
    spread::MisplacedCount,
};

impl Service {
    pub(super) async fn handle_change_node(
        &self,
        request: v1::ChangeNodeRequest,
    ) -> Result<v1::ChangeNodeResponse, RpcError> {
        let verb = match request.action() {
            v1::NodeAction::Unspecified => {
                return Err(invalid("no verb for a storage node".to_owned()));
            }
            v1::NodeAction::Drain => NodeChange::Drain,
            v1::NodeAction::Undrain => NodeChange::Undrain,
            v1::NodeAction::Maintenance => NodeChange::Maintenance(Duration::from_millis(request.duration_ms)),
            v1::NodeAction::EndMaintenance => NodeChange::EndMaintenance,
            v1::NodeAction::Remove => NodeChange::Remove { force: request.force },
        };
        let outlook = self
            .control
            .change_node(&request.node, verb, request.dry_run)
            .await?;
        let id = outlook.node.id;
        let (now, risk) = self
            .raft
            .read_linearizable(|state| (state.node(id).cloned(), state.kept_risks().remove(&id)))
            .await?;
        let risk = risk.unwrap_or_default();
        let now = now.unwrap_or_else(|| outlook.node.clone());
        let rests = self.control.rests(&now)?;
        let figures = self.control.figures(std::slice::from_ref(&now))?;
        let disks = self
            .control
            .disks(std::slice::from_ref(&now))?
            .pop()
            .unwrap_or_default();
        let node = figures
            .into_iter()
            .next()
            .map(|figures| node_to_wire(&now, figures, (risk, rests), &disks));
        let done = outlook.done;
        let obstacles = outlook.blockers.clone();
        let warnings = outlook.warnings.clone();
        Ok(v1::ChangeNodeResponse {
            node,
            impact: Some(impact_to_wire(outlook)),
            applied: done,
            blockers: obstacles,
            warnings,
        })
    }
}

impl Service {
    pub(super) async fn handle_rebalance(
        &self,
        request: v1::RebalanceRequest,
    ) -> Result<v1::RebalanceResponse, RpcError> {
        let run = match request.action() {
            v1::RebalanceAction::Unspecified => return Err(invalid("no verb for the rebalance")),
            v1::RebalanceAction::Status => None,
            v1::RebalanceAction::Start => Some(true),
            v1::RebalanceAction::Stop => Some(false),
        };
        let RebalanceStatus {
            rebalance,
            nodes,
            active,
            rate,
            misplaced: badly_spread,
        } = self.control.rebalance(run).await?;
        let name = |id: NodeId| {
            self.raft
                .read_local(|state| state.node(id).map(|node| node.name.clone()))
        };
        let fill = |(fill, even): (NodeUsage, bool)| v1::NodeUtilization {
            node_id: fill.node.0,
            name: name(fill.node).unwrap_or_default(),
            bytes: fill.bytes,
            capacity_bytes: fill.capacity_bytes,
            balanced: even,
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
            misplaced: badly_spread.map(count_to_wire),
        })
    }
}

pub(super) fn count_to_wire(count: MisplacedCount) -> v1::MisplacedChunks {
    v1::MisplacedChunks {
        chunks: count.chunks,
        at_ns: count.at_ns,
    }
}

fn paths_to_wire(paths: &[Arc<[u8]>]) -> Vec<Bytes> {
    paths
        .iter()
        .map(|path| Bytes::copy_from_slice(path))
        .collect()
}

fn impact_to_wire(outlook: NodeChangePreview) -> v1::NodeImpact {
    let impact = outlook.impact;
    v1::NodeImpact {
        stored: Some(figure_to_wire(impact.holds)),
        under_replicated: Some(figure_to_wire(impact.under_replicated)),
        endangered: Some(figure_to_wire(impact.endangered)),
        lost: Some(figure_to_wire(impact.lost)),
        to_copy: Some(figure_to_wire(impact.to_copy)),
        free_bytes: outlook.free_bytes,
        targets: u32::try_from(outlook.targets).unwrap_or(u32::MAX),
        lost_paths: paths_to_wire(&outlook.lost_paths),
        lost_files: outlook.lost_files,
        endangered_paths: paths_to_wire(&outlook.endangered_paths),
        endangered_files: outlook.endangered_files,
        files_incomplete: outlook.more_files,
        partial: outlook.is_partial,
    }
}
