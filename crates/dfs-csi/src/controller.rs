//! The CSI controller service.
//!
//! This module translates between CSI messages and the provisioner, which changes the cluster. It
//! admits one mutating call per volume or snapshot at a time, within this process: a root directory
//! must have only one controller.

mod operations;
mod provisioner;
mod request;

use std::{collections::HashMap, convert::Infallible, sync::Arc, time::Duration};

use dfs_client::Dfs;
use dfs_types::credential::Role;
use tonic::{Request, Response, Status, transport::Server};

use self::{
    operations::{OperationTable, OperationTarget},
    provisioner::{Provisioner, SnapshotStatus, VolumeStatus},
    request::{CapacityRange, PageRequest, VolumeSpec, require},
};
use crate::{
    capability,
    csi::{
        self,
        controller_server::{Controller, ControllerServer},
        controller_service_capability::{self, rpc},
        identity_server::IdentityServer,
        volume_content_source,
    },
    endpoint::{Endpoint, ListenError},
    error::CsiError,
    identity::IdentityService,
    key::DriverKey,
    layout::{Layout, NameKey, ObjectId},
    record::VolumeSource,
};

/// The key in the CSI volume context whose value is the volume's directory. The value only informs
/// administrators: the node service derives the directory from the volume id.
const CONTEXT_PATH_KEY: &str = "path";
/// Interval at which revoked or outdated join tokens of volumes are replaced, and deleted volumes
/// that no longer have snapshots are removed.
pub(crate) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(300);
const MAINTENANCE_RETRY_DELAY: Duration = Duration::from_secs(10);
const NANOS_PER_SECOND: i64 = 1_000_000_000;

const CAPABILITIES: [rpc::Type; 7] = [
    rpc::Type::CreateDeleteVolume,
    rpc::Type::ListVolumes,
    rpc::Type::GetCapacity,
    rpc::Type::CreateDeleteSnapshot,
    rpc::Type::ListSnapshots,
    rpc::Type::CloneVolume,
    rpc::Type::ExpandVolume,
];

/// The controller plugin cannot start or has failed.
#[derive(Debug, thiserror::Error)]
pub enum ControllerError {
    /// The credential is not that of an administrator.
    #[error(
        "cannot start the controller: its credential has the role {0}, not admin; join with a token \
         from `dfsctl token create --role admin`"
    )]
    WrongRole(Role),
    /// The socket cannot be created.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The gRPC server has failed.
    #[error("cannot serve gRPC: {0}")]
    Serve(#[from] tonic::transport::Error),
}

/// Serves the identity and controller services on `endpoint` until `shutdown` completes. Operations
/// that are still in progress are then cancelled, and complete when Kubernetes retries them.
///
/// # Errors
/// `dfs` does not have an admin credential, or the socket cannot be created.
pub async fn serve(
    dfs: &Dfs,
    layout: &Layout,
    key: DriverKey,
    endpoint: &Endpoint,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ControllerError> {
    let role = dfs.options().credentials.credential().role;
    if role != Role::Admin {
        return Err(ControllerError::WrongRole(role));
    }
    let service = Arc::new(ControllerService {
        provisioner: Arc::new(Provisioner::new(dfs, layout, key)),
        operations: OperationTable::default(),
        layout: layout.clone(),
    });
    let server = Server::builder()
        .add_service(IdentityServer::new(IdentityService))
        .add_service(ControllerServer::from_arc(service.clone()))
        .serve_with_incoming(endpoint.listen().await?);
    tracing::info!(%endpoint, "the controller is listening");
    let result = tokio::select! {
        result = server => result,
        never = service.maintain() => match never {},
        () = shutdown => Ok(()),
    };
    service.operations.shutdown().await;
    Ok(result?)
}

struct ControllerService {
    provisioner: Arc<Provisioner>,
    operations: OperationTable,
    layout: Layout,
}

impl ControllerService {
    async fn maintain(&self) -> Infallible {
        loop {
            let delay = match self.maintain_once().await {
                Ok(()) => MAINTENANCE_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "cannot maintain the root directory");
                    MAINTENANCE_RETRY_DELAY
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// A volume that fails does not keep the others from being processed.
    async fn maintain_once(&self) -> Result<(), CsiError> {
        self.provisioner.create_layout().await?;
        let mut result = Ok(());
        for id in self.provisioner.volumes_with_stale_tokens().await? {
            result = result.and(self.replace_tokens(&id).await);
        }
        result.and(self.provisioner.purge_unreferenced().await)
    }

    async fn replace_tokens(&self, id: &ObjectId) -> Result<(), CsiError> {
        // The volume is locked, because a concurrent deletion would revoke only the old tokens and
        // leave the new ones valid.
        let target = OperationTarget::Volume(id.key().clone());
        let _guard = self.operations.begin(target, None)?;
        self.provisioner.replace_tokens(id).await
    }

    async fn handle_create_volume(
        &self,
        request: csi::CreateVolumeRequest,
    ) -> Result<csi::CreateVolumeResponse, CsiError> {
        let spec = VolumeSpec::parse(request)?;
        let snapshot = match &spec.source {
            Some(VolumeSource::Snapshot(id)) => Some(id.clone()),
            Some(VolumeSource::Volume(_)) | None => None,
        };
        let target = OperationTarget::Volume(NameKey::of(&spec.name));
        let guard = self.operations.begin(target, snapshot)?;
        let provisioner = self.provisioner.clone();
        let create = async move { provisioner.create_volume(spec).await };
        let volume = self.operations.run(guard, create).await?;
        Ok(csi::CreateVolumeResponse {
            volume: Some(self.volume_to_wire(&volume)),
        })
    }

    async fn handle_delete_volume(
        &self,
        request: csi::DeleteVolumeRequest,
    ) -> Result<csi::DeleteVolumeResponse, CsiError> {
        require("volume_id", &request.volume_id)?;
        // Deleting a volume that does not exist succeeds.
        if let Ok(id) = request.volume_id.parse::<ObjectId>() {
            let target = OperationTarget::Volume(id.key().clone());
            let guard = self.operations.begin(target, None)?;
            let provisioner = self.provisioner.clone();
            let delete = async move { provisioner.delete_volume(&id).await };
            self.operations.run(guard, delete).await?;
        }
        Ok(csi::DeleteVolumeResponse {})
    }

    async fn handle_expand_volume(
        &self,
        request: csi::ControllerExpandVolumeRequest,
    ) -> Result<csi::ControllerExpandVolumeResponse, CsiError> {
        require("volume_id", &request.volume_id)?;
        let range = request
            .capacity_range
            .filter(|range| *range != csi::CapacityRange::default())
            .ok_or(CsiError::MissingField("capacity_range"))?;
        let range = CapacityRange::parse(range)?;
        if let Some(capability) = &request.volume_capability {
            capability::check(capability)?;
        }
        let Ok(id) = request.volume_id.parse::<ObjectId>() else {
            return Err(CsiError::VolumeNotFound(request.volume_id));
        };
        let target = OperationTarget::Volume(id.key().clone());
        let guard = self.operations.begin(target, None)?;
        let provisioner = self.provisioner.clone();
        let expand = async move { provisioner.expand_volume(&id, range).await };
        Ok(csi::ControllerExpandVolumeResponse {
            capacity_bytes: bytes_to_wire(self.operations.run(guard, expand).await?),
            // The capacity is a quota that the metadata leader enforces, so nothing changes on the
            // nodes.
            node_expansion_required: false,
        })
    }

    async fn handle_validate_capabilities(
        &self,
        request: csi::ValidateVolumeCapabilitiesRequest,
    ) -> Result<csi::ValidateVolumeCapabilitiesResponse, CsiError> {
        require("volume_id", &request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(CsiError::MissingField("volume_capabilities"));
        }
        let record = self.provisioner.volume_record(&request.volume_id).await?;
        let mut mismatch = find_unsupported(&request.volume_capabilities)?;
        if !request.parameters.is_empty()
            && request::volume_parameters(&request.parameters).ok() != Some(record.parameters)
        {
            mismatch = Some("the volume has different parameters".to_owned());
        }
        if !request.volume_context.is_empty()
            && request.volume_context.get(CONTEXT_PATH_KEY) != Some(&self.layout.volume(&record.id))
        {
            mismatch = Some("the volume has a different context".to_owned());
        }
        let confirmed = csi::validate_volume_capabilities_response::Confirmed {
            volume_context: request.volume_context,
            volume_capabilities: request.volume_capabilities,
            parameters: request.parameters,
        };
        Ok(csi::ValidateVolumeCapabilitiesResponse {
            confirmed: mismatch.is_none().then_some(confirmed),
            message: mismatch.unwrap_or_default(),
        })
    }

    async fn handle_list_volumes(
        &self,
        request: csi::ListVolumesRequest,
    ) -> Result<csi::ListVolumesResponse, CsiError> {
        let page = PageRequest::parse(&request.starting_token, request.max_entries)?;
        let page = self.provisioner.list_volumes(&page).await?;
        let entries = page
            .entries
            .iter()
            .map(|volume| csi::list_volumes_response::Entry {
                volume: Some(self.volume_to_wire(volume)),
                status: None,
            });
        Ok(csi::ListVolumesResponse {
            entries: entries.collect(),
            next_token: page.next_token,
        })
    }

    async fn handle_get_capacity(
        &self,
        request: csi::GetCapacityRequest,
    ) -> Result<csi::GetCapacityResponse, CsiError> {
        let parameters = request::volume_parameters(&request.parameters)?;
        // The external provisioner sends a capability with the mode UNKNOWN, so only the access
        // type is checked.
        let wants_block = request.volume_capabilities.iter().any(|capability| {
            matches!(
                capability.access_type,
                Some(csi::volume_capability::AccessType::Block(_))
            )
        });
        let available_bytes = if wants_block {
            0
        } else {
            self.provisioner.available_bytes(parameters).await?
        };
        Ok(csi::GetCapacityResponse {
            available_capacity: bytes_to_wire(available_bytes),
        })
    }

    async fn handle_create_snapshot(
        &self,
        request: csi::CreateSnapshotRequest,
    ) -> Result<csi::CreateSnapshotResponse, CsiError> {
        request::check_name(&request.name)?;
        require("source_volume_id", &request.source_volume_id)?;
        request::check_snapshot_parameters(&request.parameters)?;
        let target = OperationTarget::Snapshot(NameKey::of(&request.name));
        let guard = self.operations.begin(target, None)?;
        let provisioner = self.provisioner.clone();
        let create = async move {
            provisioner
                .create_snapshot(&request.name, &request.source_volume_id)
                .await
        };
        let snapshot = self.operations.run(guard, create).await?;
        Ok(csi::CreateSnapshotResponse {
            snapshot: Some(snapshot_to_wire(&snapshot)),
        })
    }

    async fn handle_delete_snapshot(
        &self,
        request: csi::DeleteSnapshotRequest,
    ) -> Result<csi::DeleteSnapshotResponse, CsiError> {
        require("snapshot_id", &request.snapshot_id)?;
        // Deleting a snapshot that does not exist succeeds.
        if let Ok(id) = request.snapshot_id.parse::<ObjectId>() {
            let target = OperationTarget::Snapshot(id.key().clone());
            let guard = self.operations.begin(target, None)?;
            if self.operations.is_restoring(&id) {
                return Err(CsiError::SnapshotInUse);
            }
            let provisioner = self.provisioner.clone();
            let delete = async move { provisioner.delete_snapshot(&id).await };
            self.operations.run(guard, delete).await?;
        }
        Ok(csi::DeleteSnapshotResponse {})
    }

    /// A filter that matches nothing yields an empty list and not an error.
    async fn handle_list_snapshots(
        &self,
        request: csi::ListSnapshotsRequest,
    ) -> Result<csi::ListSnapshotsResponse, CsiError> {
        let page = PageRequest::parse(&request.starting_token, request.max_entries)?;
        let mut response = csi::ListSnapshotsResponse::default();
        let volume = match request.source_volume_id.parse::<ObjectId>() {
            Ok(id) => Some(id),
            Err(_) if request.source_volume_id.is_empty() => None,
            Err(_) => return Ok(response),
        };
        let snapshots = if request.snapshot_id.is_empty() {
            let page = self
                .provisioner
                .list_snapshots(volume.as_ref(), &page)
                .await?;
            response.next_token = page.next_token;
            page.entries
        } else if let Ok(id) = request.snapshot_id.parse() {
            let snapshot = self.provisioner.snapshot(&id).await?;
            Vec::from_iter(
                snapshot.filter(|found| volume.is_none_or(|id| id == found.record.volume)),
            )
        } else {
            Vec::new()
        };
        for snapshot in &snapshots {
            response.entries.push(csi::list_snapshots_response::Entry {
                snapshot: Some(snapshot_to_wire(snapshot)),
            });
        }
        Ok(response)
    }

    fn volume_to_wire(&self, volume: &VolumeStatus) -> csi::Volume {
        let record = &volume.record;
        let path = self.layout.volume(&record.id);
        csi::Volume {
            volume_id: record.id.to_string(),
            capacity_bytes: bytes_to_wire(volume.capacity_bytes),
            volume_context: HashMap::from([(CONTEXT_PATH_KEY.to_owned(), path)]),
            content_source: record.source.as_ref().map(source_to_wire),
            accessible_topology: Vec::new(),
        }
    }
}

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Result<Response<csi::CreateVolumeResponse>, Status> {
        let result = self.handle_create_volume(request.into_inner()).await;
        respond("create the volume", result)
    }

    async fn delete_volume(
        &self,
        request: Request<csi::DeleteVolumeRequest>,
    ) -> Result<Response<csi::DeleteVolumeResponse>, Status> {
        let result = self.handle_delete_volume(request.into_inner()).await;
        respond("delete the volume", result)
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Result<Response<csi::ControllerExpandVolumeResponse>, Status> {
        let result = self.handle_expand_volume(request.into_inner()).await;
        respond("expand the volume", result)
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<csi::ValidateVolumeCapabilitiesResponse>, Status> {
        let result = self
            .handle_validate_capabilities(request.into_inner())
            .await;
        respond("validate the capabilities", result)
    }

    async fn list_volumes(
        &self,
        request: Request<csi::ListVolumesRequest>,
    ) -> Result<Response<csi::ListVolumesResponse>, Status> {
        let result = self.handle_list_volumes(request.into_inner()).await;
        respond("list the volumes", result)
    }

    async fn get_capacity(
        &self,
        request: Request<csi::GetCapacityRequest>,
    ) -> Result<Response<csi::GetCapacityResponse>, Status> {
        let result = self.handle_get_capacity(request.into_inner()).await;
        respond("get the capacity", result)
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Result<Response<csi::CreateSnapshotResponse>, Status> {
        let result = self.handle_create_snapshot(request.into_inner()).await;
        respond("create the snapshot", result)
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Result<Response<csi::DeleteSnapshotResponse>, Status> {
        let result = self.handle_delete_snapshot(request.into_inner()).await;
        respond("delete the snapshot", result)
    }

    async fn list_snapshots(
        &self,
        request: Request<csi::ListSnapshotsRequest>,
    ) -> Result<Response<csi::ListSnapshotsResponse>, Status> {
        let result = self.handle_list_snapshots(request.into_inner()).await;
        respond("list the snapshots", result)
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<csi::ControllerGetCapabilitiesResponse>, Status> {
        let capabilities = CAPABILITIES.map(|kind| csi::ControllerServiceCapability {
            r#type: Some(controller_service_capability::Type::Rpc(
                controller_service_capability::Rpc {
                    r#type: kind.into(),
                },
            )),
        });
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        }))
    }

    async fn controller_publish_volume(
        &self,
        _: Request<csi::ControllerPublishVolumeRequest>,
    ) -> Result<Response<csi::ControllerPublishVolumeResponse>, Status> {
        Err(not_advertised(rpc::Type::PublishUnpublishVolume))
    }

    async fn controller_unpublish_volume(
        &self,
        _: Request<csi::ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<csi::ControllerUnpublishVolumeResponse>, Status> {
        Err(not_advertised(rpc::Type::PublishUnpublishVolume))
    }

    async fn controller_get_volume(
        &self,
        _: Request<csi::ControllerGetVolumeRequest>,
    ) -> Result<Response<csi::ControllerGetVolumeResponse>, Status> {
        Err(not_advertised(rpc::Type::GetVolume))
    }
}

fn respond<T>(action: &str, result: Result<T, CsiError>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| {
        let status = error.into_status(action);
        tracing::warn!(code = ?status.code(), "{}", status.message());
        status
    })
}

fn not_advertised(capability: rpc::Type) -> Status {
    let name = capability.as_str_name();
    Status::unimplemented(format!("the driver does not have the capability {name}"))
}

/// Returns why a capability is not supported, if one is not. An incomplete capability is an error.
fn find_unsupported(capabilities: &[csi::VolumeCapability]) -> Result<Option<String>, CsiError> {
    for capability in capabilities {
        match capability::check(capability) {
            Ok(_) => {}
            Err(CsiError::InvalidArgument(reason)) => return Ok(Some(reason)),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn source_to_wire(source: &VolumeSource) -> csi::VolumeContentSource {
    let source = match source {
        VolumeSource::Snapshot(id) => {
            volume_content_source::Type::Snapshot(volume_content_source::SnapshotSource {
                snapshot_id: id.to_string(),
            })
        }
        VolumeSource::Volume(id) => {
            volume_content_source::Type::Volume(volume_content_source::VolumeSource {
                volume_id: id.to_string(),
            })
        }
    };
    csi::VolumeContentSource {
        r#type: Some(source),
    }
}

fn snapshot_to_wire(snapshot: &SnapshotStatus) -> csi::Snapshot {
    csi::Snapshot {
        snapshot_id: snapshot.record.id.to_string(),
        source_volume_id: snapshot.record.volume.to_string(),
        size_bytes: bytes_to_wire(snapshot.size_bytes),
        creation_time: Some(prost_types::Timestamp {
            seconds: snapshot.created_ns.div_euclid(NANOS_PER_SECOND),
            nanos: snapshot.created_ns.rem_euclid(NANOS_PER_SECOND) as i32,
        }),
        ready_to_use: true,
    }
}

fn bytes_to_wire(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
