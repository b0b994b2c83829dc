//! Transfers the leadership to another voter. A planned transfer pauses requests for milliseconds,
//! whereas stopping the leader would pause them for an election timeout.
//!
//! openraft performs the transfer (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section
//! 3.10). This module chooses the target and pauses requests meanwhile, so that clients are
//! redirected to the new leader instead of seeing errors.
//!
//! A transfer cannot be aborted: once it has begun, the old leader serves nothing more in its term,
//! and a failure costs an election. So it begins only after the target has responded and has
//! replicated the whole log.

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;

use crate::{
    raft::{
        consensus::{Consensus, unavailable},
        settings::RaftSettings,
        transport::peers::Peers,
    },
    raft_types::{MetaNode, RaftId, RaftMetrics, StoredMembership},
};

/// Timeout for applying the pending entries and replicating them to the target.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);
/// Timeout for the target to win its election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A target that has been unresponsive for longer is rejected with a non-retryable error.
const UNRESPONSIVE_MAX: Duration = Duration::from_secs(5);

/// Transfers the leadership to `target`, or to the most up-to-date voter. Returns the name of the
/// new leader and how long requests were paused. The caller must exclude membership changes.
pub(crate) async fn transfer(
    settings: &RaftSettings,
    consensus: &Consensus,
    peers: &Peers,
    target: Option<RaftId>,
) -> Result<(String, Duration), RpcError> {
    let (_, membership) = consensus.leading()?;
    let candidates = match target {
        Some(id) if id == settings.me.raft_id => {
            return Ok((settings.me.name.clone(), Duration::ZERO));
        }
        Some(id) => {
            check_target(settings, peers, &membership, id)?;
            vec![id]
        }
        None => {
            let mut voters: Vec<_> = membership
                .voter_ids()
                .filter(|id| *id != settings.me.raft_id)
                .filter(|id| peers.has_responded(*id, settings.leader_lease()))
                .collect();
            voters.sort_by_key(|id| Reverse(consensus.matched_index(*id)));
            voters
        }
    };
    let mut last_error = unavailable("no other voter is reachable");
    for id in candidates {
        let node = membership.get_node(&id).cloned().unwrap_or_default();
        tracing::info!(to = node.name, "transferring the leadership");
        match transfer_to(consensus, peers, id, &node).await {
            Ok(pause) => {
                tracing::info!(to = node.name, ?pause, "transferred the leadership");
                return Ok((node.name, pause));
            }
            // The target may have just died, for example when the whole cluster is stopped.
            Err(error) => {
                tracing::info!(to = node.name, %error, "cannot transfer the leadership");
                last_error = error;
            }
        }
        if consensus.leading().is_err() {
            break;
        }
    }
    Err(last_error)
}

/// Checks that the node that the caller has chosen can take over.
fn check_target(
    settings: &RaftSettings,
    peers: &Peers,
    membership: &StoredMembership,
    id: RaftId,
) -> Result<(), RpcError> {
    if !membership.voter_ids().any(|voter| voter == id) {
        return Err(RpcError::new(
            ErrorCode::InvalidArgument,
            "only a voter can become the leader",
        ));
    }
    // A retry helps if the node has just started, but not if it is hung or gone.
    let limit = UNRESPONSIVE_MAX.max(settings.election_timeout_max);
    let last_seen = peers.contacted(id).and_then(|peer| peer.last_seen());
    if last_seen.is_some_and(|age| age > limit) {
        return Err(RpcError::new(
            ErrorCode::NotPermitted,
            "the target node does not respond; `dfsctl meta status` shows which nodes do",
        ));
    }
    if !peers.has_responded(id, settings.leader_lease()) {
        return Err(unavailable("the target node does not respond"));
    }
    Ok(())
}

/// Returns how long requests were paused.
async fn transfer_to(
    consensus: &Consensus,
    peers: &Peers,
    target: RaftId,
    node: &MetaNode,
) -> Result<Duration, RpcError> {
    let raft = consensus.raft()?;
    let name = &node.name;
    let response = peers.probe(target, node).await;
    if !response.is_some_and(|response| response.ready) {
        return Err(unavailable(format!("{name} is not ready to lead")));
    }

    let _pause = consensus.pause_requests();
    let start = Instant::now();
    raft.wait(Some(DRAIN_TIMEOUT))
        .metrics(|metrics| is_drained(metrics, target), "drained")
        .await
        .map_err(|_| unavailable(format!("{name} does not keep up with the log")))?;
    raft.trigger()
        .transfer_leader(target)
        .await
        .map_err(|error| unavailable(error.to_string()))?;

    // Wait for the published `Leadership` and not for openraft's metrics, because the paused
    // requests use it to redirect their clients to the new leader.
    let mut leadership = consensus.subscribe();
    let elected = leadership.wait_for(|now| {
        now.leader
            .as_ref()
            .is_some_and(|leader| leader.raft_id == target)
    });
    match tokio::time::timeout(ELECTION_TIMEOUT, elected).await {
        Ok(Ok(_)) => Ok(start.elapsed()),
        Ok(Err(_)) | Err(_) => Err(unavailable(format!("{name} was not elected"))),
    }
}

/// Whether the whole log is applied here and replicated on `target`.
fn is_drained(metrics: &RaftMetrics, target: RaftId) -> bool {
    let matched = metrics
        .replication
        .as_ref()
        .and_then(|progress| *progress.get(&target)?);
    [metrics.last_applied, matched]
        .iter()
        .all(|id| id.map(|id| id.index) >= metrics.last_log_index)
}
