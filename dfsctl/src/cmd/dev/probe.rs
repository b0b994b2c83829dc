//! Readiness probes. All requests have a short timeout, because on loopback a response arrives
//! immediately or never.

use std::time::Duration;

use dfs_admin_client::AdminClient;
use dfs_admin_views::error::CliError;
use dfs_client::{Client, Options};
use dfs_proto::v1::{self, NodeState};
use dfs_rpc::security::PrivateKey;
use dfs_types::{
    ErrorCode,
    credential::{AccessScope, Role},
};
use tokio::time::timeout;

use super::{
    cluster::{ADMIN, DevCluster},
    credentials,
};
use crate::context::Context;

/// Timeout of a request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client for readiness probes. It opens no session.
pub(super) struct ReadinessProbe<'a> {
    context: &'a Context,
    admin: AdminClient,
}

impl<'a> ReadinessProbe<'a> {
    /// # Errors
    /// The addresses are invalid, or there are no admin credentials and none can be issued.
    pub(super) fn new(context: &'a Context, cluster: &DevCluster) -> Result<Self, CliError> {
        let credentials = credentials::ensure(cluster, ADMIN, Role::Admin)?;
        let options = Options {
            description: "dfsctl dev".into(),
            ..Options::new(cluster.spec().meta_addresses(), credentials)
        };
        let admin = AdminClient::new(&context.block_on(Client::connect_lazy(options))?);
        Ok(Self { context, admin })
    }

    /// The name of the metadata leader, if one responds.
    pub(super) fn leader(&self) -> Option<String> {
        Some(self.request(self.admin.cluster_status())?.leader)
    }

    /// The status of the metadata node at `address`, if it responds.
    pub(super) fn meta_status(&self, address: &str) -> Option<v1::MetaStatusResponse> {
        self.request(self.admin.meta_status(address))
    }

    /// Whether the storage node at `address` responds.
    pub(super) fn storage_responds(&self, address: &str) -> bool {
        self.request(self.admin.node_status(address)).is_some()
    }

    /// Whether the leader considers the storage node `name` at `address` alive.
    pub(super) fn is_registered(&self, name: &str, address: &str) -> bool {
        let status = self.request(self.admin.cluster_status());
        status
            .into_iter()
            .flat_map(|status| status.nodes)
            .any(|node| {
                node.name == name
                    && node.address == address
                    && matches!(
                        node.state(),
                        NodeState::Alive | NodeState::Draining | NodeState::Maintenance
                    )
            })
    }

    /// Registers the access key of the environment file, unless the cluster has it.
    pub(super) fn create_access_key(&self, key: &PrivateKey) -> Result<(), CliError> {
        let scope = AccessScope::default();
        let created = self.admin.create_access_key(key, "dev", &scope);
        match self.context.block_on(created) {
            Ok(_) => Ok(()),
            Err(error) if error.code() == ErrorCode::Unauthenticated => {
                Err(CliError::from(error).hint("remove credentials/s3.key to get a new access key"))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns `None` if the request fails or takes too long.
    fn request<T>(&self, request: impl Future<Output = Result<T, dfs_client::Error>>) -> Option<T> {
        self.context
            .block_on(async { timeout(PROBE_TIMEOUT, request).await.ok()?.ok() })
    }
}
