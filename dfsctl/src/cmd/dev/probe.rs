//! Readiness probes. All requests have a short timeout, because on loopback a response arrives
//! immediately or never.

use std::time::Duration;

use dfs_admin::{connection::Connection, error::CliError, status::ClusterStatus};
use dfs_client::Options;
use dfs_proto::v1::{self, NodeState};

use super::{credentials, layout::ClusterDir, spec::ClusterSpec};
use crate::context::Context;

/// Timeout of a request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client for readiness probes.
pub(super) struct Probe<'a> {
    context: &'a Context,
    dfs: Connection,
}

impl<'a> Probe<'a> {
    /// # Errors
    /// The addresses are invalid, or there are no admin credentials and none can be issued.
    pub(super) fn new(
        context: &'a Context,
        layout: &ClusterDir,
        spec: &ClusterSpec,
    ) -> Result<Self, CliError> {
        let options = Options {
            deadline: PROBE_TIMEOUT,
            rpc_timeout: PROBE_TIMEOUT,
            connect_timeout: Duration::from_millis(300),
            description: "dfsctl dev".into(),
            ..Options::new(spec.meta_addresses(), credentials::admin(layout, spec)?)
        };
        let dfs = context.block_on(Connection::new(options))?;
        Ok(Self { context, dfs })
    }

    /// The status of the cluster; `None` if there is no leader.
    pub(super) fn cluster(&self) -> Option<ClusterStatus> {
        self.run_with_timeout(self.dfs.admin().cluster_status())
            .map(ClusterStatus::new)
    }

    /// The status of the metadata node at `address`.
    pub(super) fn meta(&self, address: &str) -> Option<v1::MetaStatusResponse> {
        self.run_with_timeout(self.dfs.admin().meta_status(address))
    }

    /// The status of the storage node at `address`.
    pub(super) fn storage(&self, address: &str) -> Option<v1::NodeStatusResponse> {
        self.run_with_timeout(self.dfs.admin().node_status(address))
    }

    /// Returns `None` if the request fails or takes too long.
    fn run_with_timeout<T>(
        &self,
        request: impl Future<Output = Result<T, dfs_client::Error>>,
    ) -> Option<T> {
        self.context.block_on(async {
            tokio::time::timeout(PROBE_TIMEOUT, request)
                .await
                .ok()?
                .ok()
        })
    }
}

/// Whether the leader considers the storage node `name` at `address` alive.
pub(super) fn is_alive(status: &ClusterStatus, name: &str, address: &str) -> bool {
    status.nodes.iter().any(|node| {
        node.name == name
            && node.address == address
            && matches!(
                node.state,
                NodeState::Alive | NodeState::Draining | NodeState::Maintenance
            )
    })
}

impl Drop for Probe<'_> {
    fn drop(&mut self) {
        let close = self.dfs.close();
        // No session was opened, so nothing is lost if closing takes too long.
        drop(
            self.context
                .block_on(async { tokio::time::timeout(PROBE_TIMEOUT, close).await }),
        );
    }
}
