//! Asks the processes whether they serve. All requests have a short timeout, because on loopback an answer comes
//! immediately or never.

use std::time::Duration;

use dfs_client::{Dfs, Options};
use dfs_proto::v1;

use super::plan::Plan;
use crate::{context::Context, failure::Failure, health::Status};

/// Timeout of a request.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection for such requests.
pub(super) struct Probe<'a> {
    context: &'a Context,
    dfs: Dfs,
}

impl<'a> Probe<'a> {
    /// # Errors
    /// The addresses are invalid.
    pub(super) fn new(context: &'a Context, plan: &Plan) -> Result<Self, Failure> {
        let options = Options {
            deadline: QUESTION_TIMEOUT,
            rpc_timeout: QUESTION_TIMEOUT,
            connect_timeout: Duration::from_millis(300),
            description: "dfsctl dev".into(),
            ..Options::new(plan.meta_addresses())
        };
        let dfs = context.block_on(Dfs::connect_admin(options))?;
        Ok(Self { context, dfs })
    }

    /// The status of the cluster; `None` if there is no leader.
    pub(super) fn cluster(&self) -> Option<Status> {
        self.ask(self.dfs.cluster_status()).map(Status::new)
    }

    /// The status of the metadata node at `address`.
    pub(super) fn meta(&self, address: &str) -> Option<v1::MetaStatusResponse> {
        self.ask(self.dfs.meta_status(address))
    }

    /// The status of the storage node at `address`.
    pub(super) fn storage(&self, address: &str) -> Option<v1::NodeStatusResponse> {
        self.ask(self.dfs.node_status(address))
    }

    /// Returns `None` if the request fails or takes too long.
    fn ask<T>(&self, question: impl Future<Output = Result<T, dfs_client::Error>>) -> Option<T> {
        self.context.block_on(async {
            tokio::time::timeout(QUESTION_TIMEOUT, question)
                .await
                .ok()?
                .ok()
        })
    }
}

/// Whether the leader considers the storage node `name` at `address` alive.
pub(super) fn is_alive(status: &Status, name: &str, address: &str) -> bool {
    let is_up = |state: &str| matches!(state, "alive" | "draining" | "drained" | "maintenance");
    status
        .nodes
        .iter()
        .any(|node| node.name == name && node.address == address && is_up(&node.state))
}

impl Drop for Probe<'_> {
    fn drop(&mut self) {
        let close = self.dfs.close();
        // No session was opened, so nothing is lost if closing takes too long.
        drop(
            self.context
                .block_on(async { tokio::time::timeout(QUESTION_TIMEOUT, close).await }),
        );
    }
}
