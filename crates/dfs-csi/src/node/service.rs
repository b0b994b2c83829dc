//! The gRPC interface of the node plugin: validates requests and runs them on blocking threads.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use dfs_types::disk_report::FileSystemUsage;
use tokio::{task::spawn_blocking, time::timeout};
use tonic::{Request, Response, Status};

use super::{
    error::NodeError,
    manager::{MountManager, VolumeStats},
    options::MountOptions,
};
use crate::{
    capability::{self, VolumeAccess},
    csi::{
        self, VolumeCapability, VolumeUsage, node_server::Node, node_service_capability,
        volume_capability::AccessType, volume_usage::Unit,
    },
    error::CsiError,
    layout::ObjectId,
};

/// Longest wait for the result of a call; the kubelet waits for two minutes. The operation itself
/// continues and keeps its volume locked, so a retry cannot overlap with it.
const CALL_TIMEOUT: Duration = Duration::from_secs(100);

/// The CSI node service.
pub(super) struct NodeService {
    node_id: String,
    manager: Arc<MountManager>,
}

impl NodeService {
    pub(super) fn new(node_id: String, manager: Arc<MountManager>) -> Self {
        Self { node_id, manager }
    }

    /// Runs `operation` on a blocking thread. Errors read `cannot VERB volume "ID": CAUSE`.
    async fn run<T: Send + 'static>(
        &self,
        verb: &str,
        volume_id: String,
        operation: impl FnOnce(&MountManager, &str) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, Status> {
        let action = format!("{verb} volume {volume_id:?}");
        let manager = Arc::clone(&self.manager);
        let task = spawn_blocking(move || operation(&manager, &volume_id));
        let result = match timeout(CALL_TIMEOUT, task).await {
            Ok(joined) => joined
                .context("the operation panicked")
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(|error| error.into_status(&action)),
            Err(_) => Err(Status::deadline_exceeded(format!(
                "cannot {action} within {CALL_TIMEOUT:?}; retry later"
            ))),
        };
        result.inspect_err(|status| tracing::warn!(code = ?status.code(), "{}", status.message()))
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Result<Response<csi::NodeStageVolumeResponse>, Status> {
        let request = request.into_inner();
        self.run("stage", request.volume_id, move |manager, id| {
            let staging = parse_path("staging_target_path", request.staging_target_path)?;
            let options = mount_options(request.volume_capability)?;
            manager.stage(&parse_id(id)?, &staging, options)
        })
        .await?;
        Ok(Response::new(csi::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Result<Response<csi::NodeUnstageVolumeResponse>, Status> {
        let request = request.into_inner();
        self.run("unstage", request.volume_id, move |manager, id| {
            let staging = parse_path("staging_target_path", request.staging_target_path)?;
            manager.unstage(&parse_id(id)?, &staging)
        })
        .await?;
        Ok(Response::new(csi::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Result<Response<csi::NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        self.run("publish", request.volume_id, move |manager, id| {
            let target = parse_path("target_path", request.target_path)?;
            let mut flags = mount_options(request.volume_capability)?.bind_flags();
            flags.read_only |= request.readonly;
            let id = parse_id(id)?;
            // The specification assigns FAILED_PRECONDITION to this case.
            if request.staging_target_path.is_empty() {
                return Err(NodeError::NoStagingPath);
            }
            let staging = parse_path("staging_target_path", request.staging_target_path)?;
            manager.publish(&id, &staging, &target, flags)
        })
        .await?;
        Ok(Response::new(csi::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<csi::NodeUnpublishVolumeResponse>, Status> {
        let request = request.into_inner();
        self.run("unpublish", request.volume_id, move |manager, id| {
            let target = parse_path("target_path", request.target_path)?;
            manager.unpublish(&parse_id(id)?, &target)
        })
        .await?;
        Ok(Response::new(csi::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<csi::NodeGetVolumeStatsResponse>, Status> {
        let request = request.into_inner();
        let stats = self.run("inspect", request.volume_id, move |manager, id| {
            if request.volume_path.is_empty() {
                return Err(CsiError::MissingField("volume_path").into());
            }
            manager.stats(&parse_id(id)?, request.volume_path.as_ref())
        });
        Ok(Response::new(stats_response(stats.await?)))
    }

    async fn node_expand_volume(
        &self,
        _: Request<csi::NodeExpandVolumeRequest>,
    ) -> Result<Response<csi::NodeExpandVolumeResponse>, Status> {
        Err(Status::unimplemented(
            "a volume is expanded by ControllerExpandVolume alone",
        ))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<csi::NodeGetCapabilitiesResponse>, Status> {
        use node_service_capability::{Rpc, Type, rpc};

        let supported = [
            rpc::Type::StageUnstageVolume,
            rpc::Type::GetVolumeStats,
            rpc::Type::VolumeCondition,
        ];
        let capabilities = supported.map(|kind| csi::NodeServiceCapability {
            r#type: Some(Type::Rpc(Rpc {
                r#type: kind.into(),
            })),
        });
        Ok(Response::new(csi::NodeGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<csi::NodeGetInfoRequest>,
    ) -> Result<Response<csi::NodeGetInfoResponse>, Status> {
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: self.node_id.clone(),
            // No limit.
            max_volumes_per_node: 0,
            accessible_topology: None,
        }))
    }
}

fn parse_id(id: &str) -> Result<ObjectId, CsiError> {
    if id.is_empty() {
        return Err(CsiError::MissingField("volume_id"));
    }
    id.parse()
        .map_err(|_| CsiError::VolumeNotFound(id.to_owned()))
}

fn parse_path(field: &'static str, text: String) -> Result<PathBuf, CsiError> {
    if text.is_empty() {
        return Err(CsiError::MissingField(field));
    }
    let path = PathBuf::from(text);
    if !path.is_absolute() || path.file_name().is_none() {
        return Err(CsiError::InvalidArgument(format!(
            "{field} must be an absolute path that ends with a name"
        )));
    }
    Ok(path)
}

/// Returns the mount flags of `capability`, with `ro` if its access mode is read-only.
fn mount_options(capability: Option<VolumeCapability>) -> Result<MountOptions, NodeError> {
    let capability = capability.ok_or(CsiError::MissingField("volume_capability"))?;
    let access = capability::check(&capability)?;
    let mut options = match &capability.access_type {
        Some(AccessType::Mount(mount)) => MountOptions::parse(&mount.mount_flags)?,
        Some(AccessType::Block(_)) | None => MountOptions::default(),
    };
    if access == VolumeAccess::ReadOnly {
        options.force_read_only();
    }
    Ok(options)
}

fn stats_response(stats: VolumeStats) -> csi::NodeGetVolumeStatsResponse {
    let usage = match stats.usage {
        Some(FileSystemUsage {
            total_bytes,
            free_bytes,
            total_inodes,
            free_inodes,
        }) => vec![
            volume_usage(Unit::Bytes, total_bytes, free_bytes),
            volume_usage(Unit::Inodes, total_inodes, free_inodes),
        ],
        // The kubelet discards a response without usage, including its condition.
        None => vec![volume_usage(Unit::Bytes, 0, 0)],
    };
    let condition = csi::VolumeCondition {
        abnormal: stats.problem.is_some(),
        message: stats
            .problem
            .unwrap_or_else(|| "the mount is serving".to_owned()),
    };
    csi::NodeGetVolumeStatsResponse {
        usage,
        volume_condition: Some(condition),
    }
}

fn volume_usage(unit: Unit, total: u64, available: u64) -> VolumeUsage {
    VolumeUsage {
        available: available.try_into().unwrap_or(i64::MAX),
        total: total.try_into().unwrap_or(i64::MAX),
        used: total
            .saturating_sub(available)
            .try_into()
            .unwrap_or(i64::MAX),
        unit: unit.into(),
    }
}
