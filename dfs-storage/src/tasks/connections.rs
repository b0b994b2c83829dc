//! Closes the framed connections to other storage nodes that are no longer used.

use std::{sync::Arc, time::Duration};

use dfs_proto::v1::IoClass;
use tokio::time::sleep;

use crate::node::StorageNode;

/// Interval at which unused connections are closed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Starts the job that closes unused connections.
pub(crate) fn start(node: &Arc<StorageNode>) {
    let swept = node.clone();
    let span = tracing::error_span!("connections");
    node.tasks().spawn_job(span, async move {
        loop {
            sleep(SWEEP_INTERVAL).await;
            for class in [IoClass::Client, IoClass::Background] {
                swept.replicator(class).close_unused();
            }
        }
    });
}
