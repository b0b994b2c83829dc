//! Leader transfer: a pause of milliseconds instead of an election timeout.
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
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;

use super::{
    core::RaftNodeState,
    members,
    types::{MetaNode, RaftId, RaftMetrics, StoredMembership},
};

/// Timeout for applying the pending entries and replicating them to the target.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);
/// Timeout for the target to win its election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A target that has been unresponsive for longer is rejected with a non-retryable error.
const UNRESPONSIVE_MAX: Duration = Duration::from_secs(5);

/// Transfers the leadership to `target`, or to the most up-to-date voter. Returns the id of the new
/// leader and how long requests were paused.
pub(crate) async fn transfer(
    core: &Arc<RaftNodeState>,
    target: Option<RaftId>,
) -> Result<(RaftId, Duration), RpcError> {
    let _membership_lock = core
        .membership_lock
        .try_lock()
        .map_err(|_| unavailable("a membership change is in progress"))?;
    let (_, membership) = core.leading().ok_or_else(|| core.not_leader())?;
    if target == Some(core.settings.me.raft_id) {
        return Ok((core.settings.me.raft_id, Duration::ZERO));
    }
    let mut last_error = unavailable("no other voter is reachable");
    for id in candidates(core, &membership, target)? {
        let node = membership.get_node(&id).cloned().unwrap_or_default();
        tracing::info!(to = node.name, "transferring the leadership");
        match transfer_to(core, id, &node).await {
            Ok(pause) => {
                tracing::info!(to = node.name, ?pause, "transferred the leadership");
                return Ok((id, pause));
            }
            // The target may have just died, for example when the whole cluster is stopped.
            Err(error) => {
                tracing::info!(to = node.name, %error, "cannot transfer the leadership");
                last_error = error;
            }
        }
        if core.leading().is_none() {
            break;
        }
    }
    Err(last_error)
}

/// Returns the voters to try, best first.
fn candidates(
    core: &RaftNodeState,
    membership: &StoredMembership,
    target: Option<RaftId>,
) -> Result<Vec<RaftId>, RpcError> {
    let Some(id) = target else {
        let mut voters: Vec<_> = membership
            .voter_ids()
            .filter(|id| *id != core.settings.me.raft_id && is_reachable(core, *id))
            .collect();
        voters.sort_by_key(|id| Reverse(core.matched_index(*id)));
        return Ok(voters);
    };
    if !membership.voter_ids().any(|voter| voter == id) {
        return Err(RpcError::new(
            ErrorCode::InvalidArgument,
            "only a voter can become the leader",
        ));
    }
    // A retry helps if the node has just started, but not if it is hung or gone.
    let limit = UNRESPONSIVE_MAX.max(core.settings.election_timeout_max);
    if core.peers.last_seen(id).is_some_and(|age| age > limit) {
        return Err(RpcError::new(
            ErrorCode::NotPermitted,
            "the target node does not respond; `dfsctl meta status` shows which nodes do",
        ));
    }
    if !is_reachable(core, id) {
        return Err(unavailable("the target node does not respond"));
    }
    Ok(vec![id])
}

fn is_reachable(core: &RaftNodeState, id: RaftId) -> bool {
    core.peers
        .last_seen(id)
        .is_some_and(|age| age < core.settings.leader_lease())
}

/// Returns how long requests were paused.
async fn transfer_to(
    core: &RaftNodeState,
    target: RaftId,
    node: &MetaNode,
) -> Result<Duration, RpcError> {
    let raft = core.raft.get().ok_or_else(|| core.not_leader())?;
    let name = &node.name;
    let response = members::probe(core, target, node).await;
    if !response.is_some_and(|response| response.ready) {
        return Err(unavailable(format!("{name} is not ready to lead")));
    }

    let _pause = RequestPause::begin(core);
    let start = Instant::now();
    raft.wait(Some(DRAIN_TIMEOUT))
        .metrics(|metrics| is_drained(metrics, target), "drained")
        .await
        .map_err(|_| unavailable(format!("{name} does not keep up with the log")))?;
    raft.trigger()
        .transfer_leader(target)
        .await
        .map_err(|error| unavailable(error.to_string()))?;

    // Wait for the published leadership, because the paused requests are redirected by it.
    let mut leadership = core.leadership.subscribe();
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

/// Pauses requests until it is dropped, even if the transfer is cancelled.
struct RequestPause<'a>(&'a RaftNodeState);

impl<'a> RequestPause<'a> {
    fn begin(core: &'a RaftNodeState) -> Self {
        core.transferring.send_replace(true);
        Self(core)
    }
}

impl Drop for RequestPause<'_> {
    fn drop(&mut self) {
        self.0.transferring.send_replace(false);
    }
}

fn unavailable(message: impl Into<String>) -> RpcError {
    RpcError::new(ErrorCode::Unavailable, message)
}
