//! Assembles the metadata server: one gRPC listener, the Raft node and the leader's background
//! tasks.

use std::time::Duration;

use dfs_process::metrics::{self, RpcMetricsLayer};
use dfs_raft::{RaftHandle, RaftNode, RaftNodeError};
use dfs_rpc::{
    leader::EndpointError,
    security::{Credentials, DataEncryption},
    transport,
};
use futures::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::{config::Config, leader, refresh, service};

/// Time that in-flight requests get to finish during shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);
/// Silence after which a peer is pinged. Pings only reclaim the connections of dead peers, and an
/// idle client sends requests more often than this.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A leader transfer normally takes milliseconds. If it times out, the other nodes hold an
/// election.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A fatal server error.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The listen address cannot be bound.
    #[error(
        "cannot listen on {address}: {source}. Is another process using the port? Choose another with --listen"
    )]
    Listen {
        /// The address from `--listen`.
        address: String,
        /// The operating system error.
        source: std::io::Error,
    },
    /// The address of a metadata node is malformed.
    #[error(transparent)]
    Address(#[from] EndpointError),
    /// The Raft node cannot start.
    #[error(transparent)]
    Start(#[from] RaftNodeError),
    /// The Raft node failed while running.
    #[error(transparent)]
    Raft(std::sync::Arc<RaftNodeError>),
    /// The gRPC server failed while running.
    #[error("{0}")]
    Failed(String),
}

/// A running metadata server.
pub struct MetaServer {
    node: RaftNode,
    grpc_task: JoinHandle<Result<(), tonic::transport::Error>>,
    leader_task: JoinHandle<()>,
    cancel: CancellationToken,
}

// The futures are boxed so that they are monomorphized once, here. Otherwise every crate that
// awaits them would compile all services again.
impl MetaServer {
    /// Starts the server. `credentials` must have the role `meta`; the server renews them.
    ///
    /// # Errors
    /// The settings are invalid, or the data directory or the listen address is unusable.
    pub fn start(
        config: &Config,
        credentials: Credentials,
    ) -> BoxFuture<'_, Result<Self, ServerError>> {
        Self::start_with(config, credentials, config.leader_settings())
    }

    /// Like [`MetaServer::start`], but overrides the settings of the leader's background tasks.
    ///
    /// # Errors
    /// See [`MetaServer::start`].
    pub fn start_with(
        config: &Config,
        credentials: Credentials,
        leader_settings: leader::LeaderSettings,
    ) -> BoxFuture<'_, Result<Self, ServerError>> {
        Box::pin(Self::start_inner(config, credentials, leader_settings))
    }

    async fn start_inner(
        config: &Config,
        credentials: Credentials,
        leader_settings: leader::LeaderSettings,
    ) -> Result<Self, ServerError> {
        let address = config.daemon.listen;
        // Bind first, so that a duplicate process fails before it touches the data directory.
        let listener = transport::listen(address).map_err(|source| ServerError::Listen {
            address: address.to_string(),
            source,
        })?;
        let leader_client = refresh::leader_client(config, &credentials)?;
        let node = RaftNode::start(config.raft(), credentials.clone()).await?;
        let cancel = CancellationToken::new();
        let control = leader::Controller::new(node.handle(), leader_settings);
        let mut registry = metrics::registry();
        let rpc_metrics = RpcMetricsLayer::new(&mut registry);
        crate::metrics::register(&mut registry, node.handle(), control.clone());
        if let Some(address) = config.daemon.metrics_listen {
            let raft = node.handle();
            tokio::spawn(metrics::serve_with_probes(
                address,
                registry,
                move || raft.check_ready(),
                cancel.clone().cancelled_owned(),
            ));
        }
        let router = service::router(
            node.handle(),
            control.clone(),
            node.service(cancel.clone()),
            rpc_metrics.clone(),
            cancel.clone(),
        );
        let server = transport::server()
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .layer(rpc_metrics);
        let stop = cancel.clone().cancelled_owned();
        let incoming = transport::incoming(listener, &credentials, DataEncryption::On);
        let grpc_task = tokio::spawn(server.serve_with_incoming_shutdown(router, incoming, stop));
        let refreshing = refresh::run(node.handle(), leader_client);
        tokio::spawn(cancel.clone().run_until_cancelled_owned(refreshing));
        if config.auto_add {
            node.request_membership();
        }
        let control = tokio::spawn(leader::run(control, cancel.clone()));
        tracing::info!(name = config.name, %address, version = env!("CARGO_PKG_VERSION"), "dfs-meta serves");
        Ok(Self {
            node,
            grpc_task,
            leader_task: control,
            cancel,
        })
    }

    /// Returns the Raft handle, for tests.
    #[must_use]
    pub fn raft(&self) -> RaftHandle {
        self.node.handle()
    }

    /// Waits for a fatal error and returns it.
    pub async fn failed(&mut self) -> ServerError {
        let why = tokio::select! {
            error = self.node.failed() => return ServerError::Raft(error),
            ended = &mut self.grpc_task => match ended {
                Ok(Ok(())) => "the gRPC listener stopped unexpectedly".into(),
                Ok(Err(error)) => format!("the gRPC listener failed: {error}"),
                Err(error) => format!("the gRPC listener failed: {error}"),
            },
        };
        ServerError::Failed(why)
    }

    /// Shuts down gracefully within 5 s. A leader transfers leadership first, so that clients do
    /// not wait for an election.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.shut_down())
    }

    async fn shut_down(mut self) {
        let raft = self.node.handle();
        if raft.leadership().borrow().is_leader
            && raft.members().iter().filter(|member| member.voter).count() > 1
        {
            let transfer = raft.member_admin().transfer_leadership(None);
            match tokio::time::timeout(LEADER_TRANSFER_TIMEOUT, transfer).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::info!(%error, "shutting down without a leader transfer")
                }
                Err(_) => tracing::info!("shutting down without a leader transfer"),
            }
        }
        self.cancel.cancel();
        if !self.grpc_task.is_finished()
            && tokio::time::timeout(DRAIN_TIMEOUT, &mut self.grpc_task)
                .await
                .is_err()
        {
            // Long-lived streams would never finish.
            self.grpc_task.abort();
        }
        if tokio::time::timeout(DRAIN_TIMEOUT, &mut self.leader_task)
            .await
            .is_err()
        {
            self.leader_task.abort();
            // The tasks may be waiting for a lost quorum. The next leader resumes their work.
            tracing::info!("aborted leader tasks that did not stop in time");
        }
        self.node.stop().await;
        tracing::info!("stopped");
    }
}
