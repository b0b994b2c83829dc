//! Registers the node plugin with the kubelet, which makes the `node-driver-registrar` sidecar
//! unnecessary.
//!
//! The kubelet watches a directory for sockets. It asks each new one for the name and the endpoint
//! of its plugin, and deregisters the plugin when the socket is removed.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, transport::Server};

use crate::{DRIVER_NAME, endpoint::Endpoint};
use proto::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
    registration_server::{Registration, RegistrationServer},
};

/// Messages and service of the registration protocol, generated from `proto/registration.proto`.
#[allow(
    missing_docs,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod proto {
    tonic::include_proto!("pluginregistration");
}

/// Returns the path of the registration socket in the kubelet's `plugins_registry` directory.
///
/// The kubelet sends this path, percent-encoded, as the HTTP/2 `:authority`. `h2` rejects `%` in a
/// host name but accepts it in the user information, which ends at `@`. The file name therefore
/// contains an `@`, after all the encoded slashes.
#[must_use]
pub fn socket_path(directory: &Path) -> PathBuf {
    directory.join(format!("{DRIVER_NAME}@registration.sock"))
}

/// Announces the CSI socket `endpoint` in `directory`, until the future is dropped. `endpoint` must
/// have the same path on the node as in the plugin's container.
///
/// # Errors
/// The socket cannot be served, or the kubelet rejects the plugin. The plugin should then exit, so
/// that the failure shows in the status of its pod.
pub async fn serve(directory: &Path, endpoint: &Endpoint) -> anyhow::Result<()> {
    let path = socket_path(directory);
    let incoming = Endpoint::new(path.clone()).listen().await?;
    let _socket = SocketFile(path);
    let (rejections, mut rejection) = mpsc::channel(1);
    let service = RegistrationServer::new(RegistrationService {
        endpoint: endpoint.path().display().to_string(),
        rejections,
    });
    tokio::select! {
        result = Server::builder().serve_with_incoming(service, incoming) => {
            result.context("cannot serve the registration socket")
        }
        Some(reason) = rejection.recv() => Err(anyhow!("cannot register with the kubelet: {reason}")),
    }
}

/// Removes the registration socket when it is dropped.
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::warn!(path = %self.0.display(), %error, "cannot remove the registration socket");
        }
    }
}

struct RegistrationService {
    endpoint: String,
    rejections: mpsc::Sender<String>,
}

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: DRIVER_NAME.to_owned(),
            endpoint: self.endpoint.clone(),
            // The kubelet compares only the major version.
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let status = request.into_inner();
        if status.plugin_registered {
            tracing::info!("registered with the kubelet");
        } else {
            // The channel is full only if an earlier rejection is already ending the plugin.
            let _ = self.rejections.try_send(status.error);
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
