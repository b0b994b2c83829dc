//! Liveness pings during startup.
//!
//! A node counts its chunks before it registers. That takes minutes on a full disk, and the leader
//! must not declare the node dead meanwhile.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::v1::NodeStartingRequest;
use dfs_rpc::leader::LeaderClient;
use dfs_types::Uuid;
use tokio::time::sleep;

/// Ping interval; a fraction of the leader's dead-node timeout.
const PING_INTERVAL: Duration = Duration::from_secs(3);

/// Awaits `scan` while pinging the leader on behalf of the node with uuid `node_uuid`.
///
/// Pings are suspended while `progress` does not change, so a node that is blocked on a hung disk
/// is declared dead. A node that has never registered (`node_uuid` is `None`) sends none.
///
/// # Cancel safety
/// Cancel safe if `scan` is.
pub async fn ping_during<T>(
    meta: &LeaderClient,
    node_uuid: Option<Uuid>,
    progress: impl Fn() -> u64,
    scan: impl Future<Output = T>,
) -> T {
    let Some(uuid) = node_uuid else {
        return scan.await;
    };
    let pinging = async {
        let mut last_progress = None;
        loop {
            let current_progress = Some(progress());
            if current_progress != last_progress {
                last_progress = current_progress;
                let request = NodeStartingRequest {
                    uuid: Bytes::copy_from_slice(uuid.as_bytes()),
                };
                // Best effort: there may be no leader.
                if let Err(error) = meta.send_within(PING_INTERVAL, &request).await {
                    tracing::debug!(%error, "cannot send the startup ping");
                }
            }
            sleep(PING_INTERVAL).await;
        }
    };
    tokio::select! {
        result = scan => result,
        never = pinging => never,
    }
}
