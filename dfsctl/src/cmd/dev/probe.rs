//! Readiness probes. All requests have a short timeout, because on loopback a response arrives
//! immediately or never.

use std::time::Duration;

use dfs_admin_client::AdminClient;
use dfs_admin_views::error::CliError;
use dfs_client::{Client, Options};
use dfs_proto::v1::{self, NodeState};
use dfs_rpc::security::PrivateKey;
use dfs_types::{
    ErrorCode, InodeId, SetAttr,
    credential::{AccessScope, Role},
};
use rustix::process::{getegid, geteuid};
use tokio::time::timeout;

use super::{
    cluster::{ADMIN, DevCluster},
    credentials,
};
use crate::context::Context;

/// Timeout of a request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client for readiness probes, which open no session, and for the setup of a cluster.
pub(super) struct ReadinessProbe<'a> {
    context: &'a Context,
    options: Options,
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
        let admin = AdminClient::new(&context.block_on(Client::connect_lazy(options.clone()))?);
        Ok(Self {
            context,
            options,
            admin,
        })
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

    /// Gives the cluster's root directory to the calling user, if root owns it. Mounts check modes,
    /// so an ordinary user could otherwise create nothing in their own cluster.
    pub(super) fn take_root_directory(&self) -> Result<(), CliError> {
        if geteuid().is_root() {
            return Ok(());
        }
        let change = SetAttr {
            uid: Some(geteuid().as_raw()),
            gid: Some(getegid().as_raw()),
            ..SetAttr::default()
        };
        self.context.block_on(async {
            let client = Client::connect_lazy(self.options.clone()).await?;
            let outcome = match client.getattr(InodeId::ROOT).await {
                Ok(root) if root.uid == 0 => client.setattr(InodeId::ROOT, change).await,
                other => other,
            };
            client.close().await;
            outcome?;
            Ok(())
        })
    }

    /// Returns `None` if the request fails or takes too long.
    fn request<T>(&self, request: impl Future<Output = Result<T, dfs_client::Error>>) -> Option<T> {
        self.context
            .block_on(async { timeout(PROBE_TIMEOUT, request).await.ok()?.ok() })
    }
}
