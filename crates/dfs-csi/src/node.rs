//! The node plugin, which mounts volumes for the pods of one node.
//!
//! Staging starts one `mount.dfs` per volume, and publishing bind-mounts it into a pod. The mount
//! processes run outside of the plugin's container, so the plugin can be restarted, deleted or
//! upgraded while applications use their volumes. See
//! `docs/adr/0031-csi-mounts-outlive-the-plugin.md`.

mod args;
mod credentials;
mod error;
mod host;
mod locks;
mod manager;
mod mount_points;
mod options;
mod program;
mod sandbox;
mod service;

use std::{future, sync::Arc, thread, time::Duration};

use anyhow::Context as _;
use dfs_client::Dfs;
use tokio::{runtime::Handle, task::spawn_blocking};
use tonic::transport::Server;

use crate::{
    csi::{identity_server::IdentityServer, node_server::NodeServer},
    endpoint::Endpoint,
    identity::IdentityService,
    key::DriverKey,
    layout::{Layout, ObjectId},
    registration,
};
pub use args::NodeArgs;
use manager::MountManager;
use service::NodeService;

/// Interval between log rotations and removals of unused files.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before a failed adoption is retried. To *adopt* a mount that a previous plugin process has
/// started is to update its resolver configuration and upgrade its program. The delay doubles each
/// time, because an upgrade attempt can pause the mount's requests.
const ADOPTION_BACKOFF_MIN: Duration = Duration::from_secs(5);
const ADOPTION_BACKOFF_MAX: Duration = Duration::from_secs(60 * 60);

/// Serves the identity and node services on `endpoint` until `shutdown` completes. `dfs` needs read
/// access to the volume records.
///
/// Shutting down does not affect mounts. Calls in progress are abandoned, and the kubelet repeats
/// them.
///
/// # Errors
/// The plugin is not privileged, the state directory, the mount program or a socket is unusable, or
/// the kubelet rejects the registration.
pub async fn serve(
    args: &NodeArgs,
    dfs: &Dfs,
    layout: &Layout,
    key: DriverKey,
    endpoint: &Endpoint,
    shutdown: impl Future<Output: Sized>,
) -> anyhow::Result<()> {
    let manager = spawn_blocking({
        let args = args.clone();
        let dfs = dfs.clone();
        let layout = layout.clone();
        move || start_manager(&args, dfs, layout, key)
    });
    let manager = manager.await??;

    let incoming = endpoint.listen().await?;
    let server = Server::builder()
        .add_service(IdentityServer::new(IdentityService))
        .add_service(NodeServer::new(NodeService::new(
            args.node_id.clone(),
            manager,
        )))
        .serve_with_incoming(incoming);
    let registration = async {
        match &args.registration_dir {
            Some(directory) => registration::serve(directory, endpoint).await,
            None => future::pending().await,
        }
    };
    tracing::info!(%endpoint, node = args.node_id, "serving the node service");
    tokio::select! {
        result = server => result.with_context(|| format!("cannot serve {endpoint}")),
        result = registration => result,
        _ = shutdown => Ok(()),
    }
}

/// Opens the state directory and starts the background threads. They end with the process, and can
/// be interrupted at any point.
fn start_manager(
    args: &NodeArgs,
    dfs: Dfs,
    layout: Layout,
    key: DriverKey,
) -> anyhow::Result<Arc<MountManager>> {
    let manager = Arc::new(MountManager::open(
        args,
        dfs,
        layout,
        key,
        Handle::current(),
    )?);
    let inherited = manager.staged_volumes()?;

    let adopter = Arc::clone(&manager);
    thread::Builder::new()
        .name("adopt".into())
        .spawn(move || adopt_all(&adopter, inherited))
        .context("cannot start the adoption thread")?;

    let cleaner = Arc::clone(&manager);
    thread::Builder::new()
        .name("cleanup".into())
        .spawn(move || clean_up_periodically(&cleaner))
        .context("cannot start the cleanup thread")?;
    Ok(manager)
}

/// Adopts the mounts of `volumes` one at a time, and retries those that fail.
fn adopt_all(manager: &MountManager, mut volumes: Vec<ObjectId>) {
    let mut backoff = ADOPTION_BACKOFF_MIN;
    loop {
        volumes.retain(|id| match manager.adopt(id) {
            Ok(()) => false,
            Err(error) => {
                tracing::warn!(volume = %id, "cannot adopt the mount: {error}; retrying in {backoff:?}");
                true
            }
        });
        if volumes.is_empty() {
            return;
        }
        thread::sleep(backoff);
        backoff = (backoff * 2).min(ADOPTION_BACKOFF_MAX);
    }
}

fn clean_up_periodically(manager: &MountManager) {
    loop {
        if let Err(error) = manager.clean_up() {
            tracing::warn!("cannot clean up the state directory: {error:#}");
        }
        thread::sleep(CLEANUP_INTERVAL);
    }
}
