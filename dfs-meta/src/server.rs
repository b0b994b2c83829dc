//! The whole process: one listener for all services, the consensus node and the control loops.

use std::time::Duration;

use dfs_daemon::metrics::{self, RpcMetricsLayer};
use dfs_rpc::transport;
use futures::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::{
    config::Config,
    leader,
    raft::{self, RaftNode, StartError},
    rpc,
};

/// How long calls in progress may take to finish when the process stops.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);
/// Handing over the leadership takes milliseconds. If it does not work, the other nodes elect a leader on their own.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The process cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// Cannot listen on the address.
    #[error(
        "cannot listen on {address}: {source}. Is another process using the port? Choose another with --listen"
    )]
    Listen {
        /// The address from `--listen`.
        address: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The node cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The node had to stop.
    #[error("{0}")]
    Failed(String),
}

/// A running process.
pub struct Server {
    node: RaftNode,
    serving: JoinHandle<Result<(), tonic::transport::Error>>,
    control: JoinHandle<()>,
    cancel: CancellationToken,
}

// The futures are boxed, so that their code is generated in this crate. Otherwise every crate that awaits them would
// generate it again, with all of consensus in it.
impl Server {
    /// Starts everything and serves.
    ///
    /// # Errors
    /// The settings, the data directory or the address cannot be used.
    pub fn start(config: &Config) -> BoxFuture<'_, Result<Self, ServerError>> {
        Self::start_with(config, config.control())
    }

    /// Like [`Server::start`], but with other settings for the control loops than those of the command line.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub fn start_with(
        config: &Config,
        tunables: leader::LeaderSettings,
    ) -> BoxFuture<'_, Result<Self, ServerError>> {
        Box::pin(Self::begin(config, tunables))
    }

    async fn begin(config: &Config, tunables: leader::LeaderSettings) -> Result<Self, ServerError> {
        let address = config.listen;
        // The port comes first: a second process with the same settings must not touch anything.
        let listener = transport::listen(address)
            .await
            .map_err(|source| ServerError::Listen {
                address: address.to_string(),
                source,
            })?;
        let node = RaftNode::start(config.raft()).await?;
        let cancel = CancellationToken::new();
        let control = leader::Controller::new(node.handle(), tunables);
        let mut registry = metrics::registry();
        let calls = RpcMetricsLayer::new(&mut registry);
        crate::metrics::register(&mut registry, node.handle(), control.clone());
        if let Some(address) = config.metrics {
            tokio::spawn(metrics::serve(
                address,
                registry,
                cancel.clone().cancelled_owned(),
            ));
        }
        let router = rpc::add(
            &mut transport::server().layer(calls),
            node.handle(),
            control.clone(),
        )
        .add_service(node.service().into_server());
        let stop = cancel.clone().cancelled_owned();
        let serving =
            tokio::spawn(router.serve_with_incoming_shutdown(transport::incoming(listener), stop));
        let control = tokio::spawn(leader::run(control, cancel.clone()));
        tracing::info!(name = config.name, %address, version = env!("CARGO_PKG_VERSION"), "dfs-meta serves");
        Ok(Self {
            node,
            serving,
            control,
            cancel,
        })
    }

    /// The consensus group, for tests that inspect it.
    #[must_use]
    pub fn raft(&self) -> raft::RaftHandle {
        self.node.handle()
    }

    /// Waits until the process cannot continue, and returns the reason.
    pub async fn failed(&mut self) -> ServerError {
        let why = tokio::select! {
            why = self.node.failed() => why,
            ended = &mut self.serving => match ended {
                Ok(Ok(())) => "the listener has ended".into(),
                Ok(Err(error)) => format!("the listener has failed: {error}"),
                Err(error) => format!("the listener has failed: {error}"),
            },
        };
        ServerError::Failed(why)
    }

    /// Stops everything within five seconds. A leader hands over first, so that clients do not wait for an election.
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(self.end())
    }

    async fn end(mut self) {
        let raft = self.node.handle();
        if raft.leadership().borrow().is_leader
            && raft.members().iter().filter(|member| member.voter).count() > 1
        {
            match tokio::time::timeout(HAND_OVER_TIMEOUT, raft.transfer_leadership(None)).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::info!(%error, "stopping without handing the leadership over")
                }
                Err(_) => tracing::info!("stopping without handing the leadership over"),
            }
        }
        self.cancel.cancel();
        if !self.serving.is_finished()
            && tokio::time::timeout(DRAIN_TIMEOUT, &mut self.serving)
                .await
                .is_err()
        {
            // Streams of clients and peers end with the process.
            self.serving.abort();
        }
        if tokio::time::timeout(DRAIN_TIMEOUT, &mut self.control)
            .await
            .is_err()
        {
            self.control.abort();
            // They may be waiting for a majority that no longer answers. The next leader continues their work.
            tracing::info!("the control loops did not stop in time and were cut off");
        }
        self.node.stop().await;
        tracing::info!("stopped");
    }
}
