//! Tells metadata that a node is starting. Before it registers, the node counts its chunks. This takes minutes on a
//! full disk, and the node must not be taken for dead meanwhile.

use std::time::Duration;

use bytes::Bytes;
use dfs_common::Uuid;
use dfs_proto::v1::NodeStartingRequest;
use tokio::time::sleep;

use crate::meta_client::MetaClient;

/// Time between two messages: several of them fit into the silence after which a node counts as dead.
const EVERY: Duration = Duration::from_secs(3);

/// Waits for `counting`, and tells metadata meanwhile that the node `known` is starting. Pauses while `progress` does
/// not change: a node that waits for a disk that hangs may well count as dead. A node that was never registered has
/// nothing to report.
///
/// # Cancel safety
/// The same as that of `counting`.
pub async fn told<T>(
    meta: &MetaClient,
    known: Option<Uuid>,
    progress: impl Fn() -> u64,
    counting: impl Future<Output = T>,
) -> T {
    let Some(uuid) = known else {
        return counting.await;
    };
    let telling = async {
        let mut before = None;
        loop {
            let now = Some(progress());
            if now != before {
                before = now;
                let request = NodeStartingRequest {
                    uuid: Bytes::copy_from_slice(uuid.as_bytes()),
                };
                let tell = |mut client: crate::meta_client::Client| {
                    let request = request.clone();
                    async move { client.node_starting(request).await }
                };
                // Metadata may be away, or too old to know this call.
                if let Err(error) = meta.call(EVERY, tell).await {
                    tracing::debug!(%error, "metadata was not told that this node is starting");
                }
            }
            sleep(EVERY).await;
        }
    };
    tokio::select! {
        counted = counting => counted,
        never = telling => never,
    }
}
