//! Replaces a lost or corrupt store with the state of another member.
//!
//! The log is intact, so the node keeps its vote and every entry that it has acknowledged. It lacks
//! only the state that covers the purged part of the log. The applied state of any member consists
//! of committed entries, so it is a valid replacement if it reaches the start of the log. Neither a
//! leader nor a quorum is needed. Raft starts afterwards, as after any restart.

use std::time::Duration;

use crate::{
    raft::{
        error::RaftNodeError,
        transport::{peers::Peers, snapshot_transfer},
    },
    raft_types::MetaNode,
    store::{SnapshotData, StateMachine},
    wal::LogStore,
};

/// Pause after a round in which no member has provided its state.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed transfer. It is longer, because the transfer may have kept the network and
/// the disks of both nodes busy for a long time.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Number of rounds between two log messages.
const ROUNDS_PER_LOG_MESSAGE: u32 = 30;

/// Whether there is a gap between the store and the start of the log.
pub(crate) fn is_needed(log: &LogStore, state_machine: &StateMachine) -> bool {
    state_machine.applied().map(|id| id.index) < log.purged_index()
}

/// Retries until the state of another member is installed.
///
/// # Errors
/// The received state cannot be installed.
pub(crate) async fn run(
    peers: &Peers,
    log: &LogStore,
    state_machine: &StateMachine,
) -> Result<(), RaftNodeError> {
    let mut round = 0;
    loop {
        if round % ROUNDS_PER_LOG_MESSAGE == 0 {
            tracing::warn!(
                addresses = ?peers.addresses(),
                "the metadata store is missing or was corrupt; refilling it from another metadata \
                 node. If none of them has its data, restore a backup with `dfs-meta restore`"
            );
        }
        round += 1;
        let mut responses = peers.handshake_others().await;
        responses.retain(|(_, response)| response.ready);
        // Followers come first, to keep the load off the leader.
        responses.sort_by_key(|(_, response)| response.leading);
        for (address, response) in responses {
            let peer = &response.name;
            let node = MetaNode {
                name: peer.clone(),
                address,
            };
            let source = peers.get(response.raft_id, &node);
            match snapshot_transfer::fetch(&source, state_machine.dir(), log.purged_index()).await {
                Ok(received) => {
                    let snapshot = SnapshotData::Received(received);
                    state_machine.install(snapshot).await?;
                    tracing::info!(peer, "refilled the metadata store");
                    return Ok(());
                }
                Err(error) if error.code.is_retryable() => {
                    tracing::info!(peer, %error, "cannot fetch the metadata");
                }
                Err(error) => {
                    tracing::warn!(peer, %error, "cannot fetch the metadata");
                    tokio::time::sleep(TRANSFER_RETRY_INTERVAL).await;
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
