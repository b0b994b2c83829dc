//! The CSI identity service, which both plugins serve.

use tonic::{Request, Response, Status};

use crate::{
    DRIVER_NAME,
    csi::{
        self,
        identity_server::Identity,
        plugin_capability::{self, service, volume_expansion},
    },
};

/// Reports the name, the version and the capabilities of the driver as a whole.
#[derive(Clone, Copy, Debug)]
pub struct IdentityService;

#[tonic::async_trait]
impl Identity for IdentityService {
    async fn get_plugin_info(
        &self,
        _: Request<csi::GetPluginInfoRequest>,
    ) -> Result<Response<csi::GetPluginInfoResponse>, Status> {
        Ok(Response::new(csi::GetPluginInfoResponse {
            name: DRIVER_NAME.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Default::default()
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> Result<Response<csi::GetPluginCapabilitiesResponse>, Status> {
        let capabilities = [
            plugin_capability::Type::Service(plugin_capability::Service {
                r#type: service::Type::ControllerService.into(),
            }),
            plugin_capability::Type::VolumeExpansion(plugin_capability::VolumeExpansion {
                r#type: volume_expansion::Type::Online.into(),
            }),
        ];
        Ok(Response::new(csi::GetPluginCapabilitiesResponse {
            capabilities: capabilities
                .map(|kind| csi::PluginCapability { r#type: Some(kind) })
                .into(),
        }))
    }

    /// Always reports that the plugin is ready, without contacting the cluster. Kubernetes restarts
    /// a plugin whose probe fails, which would not help in an outage of the cluster.
    async fn probe(
        &self,
        _: Request<csi::ProbeRequest>,
    ) -> Result<Response<csi::ProbeResponse>, Status> {
        Ok(Response::new(csi::ProbeResponse { ready: Some(true) }))
    }
}
