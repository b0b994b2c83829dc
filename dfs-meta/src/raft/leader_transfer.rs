//! Handover of the leadership: a pause of milliseconds instead of an election after a timeout.
//!
//! ```text
//!   leader                                      heir                           other voters
//!     │ 1 new calls wait, entries under way end    │                                 │
//!     │ 2 heir has the whole log                   │                                 │
//!     │ 3 lease given up for this term             │                                 │
//!     │ 4 TakeOver(vote) ─────────────────────────►│ 5 stands in term + 1            │
//!     │◄──────── vote, marked as a handover ───────┤──────────────────────────────► │ 6 let go, vote
//!     │◄──────── first entry of the new term ──────┤──────────────────────────────► │
//!     │ 7 waiting calls are answered: not leader, ask the heir                       │
//! ```
//!
//! A voter that has recently heard from a leader refuses to vote for another node, and the lease depends on this
//! (module `lease`). The mark on the vote request overrides it, as the Raft thesis describes for leadership transfer
//! (Ongaro 2014, section 4.2.3). This is safe because the leader stops relying on it in step 3, before anyone can send
//! a marked request. It never relies on it again in its term, because a marked request may arrive late. Whether the
//! vote is granted still depends on term and log.
//!
//! openraft 0.9 has no call for step 6. Its vote handler refuses while the last *committed* vote is recent. So the
//! voter first adopts the candidate's uncommitted vote, which any candidate with a higher term may demand, and then
//! handles the request. A voter that has just started refuses to vote for the sake of the same leader, so the mark
//! overrides this too.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use dfs_common::ErrorCode;
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::status::RpcError;
use openraft::{RaftMetrics, raft::AppendEntriesRequest};

use super::{
    core::RaftNodeState,
    lease, network,
    peers::Call,
    types::{MetaNode, Raft, RaftId, TypeConfig, Vote},
};

/// Within this time, pending entries must be applied and must reach the heir. Calls wait meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(800);
/// The heir must lead within this time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that has been silent for longer than this is immediately refused as the next leader.
const HEIR_SILENCE_MAX: Duration = Duration::from_secs(5);

/// Hands the leadership to `heir`, or to the voter that has most of the log. Returns the id of the new leader and for
/// how long nothing was served.
pub(crate) async fn hand_over(
    core: &Arc<RaftNodeState>,
    heir: Option<RaftId>,
) -> Result<(RaftId, Duration), RpcError> {
    let _change = core
        .membership_lock
        .try_lock()
        .map_err(|_| unavailable("the membership is being changed"))?;
    let (mut vote, membership) = lease::leading(core).ok_or_else(|| core.not_leader())?;
    let me = core.settings.me.raft_id;
    let reachable = |id: RaftId| {
        core.peers
            .last_seen(id)
            .is_some_and(|silent| silent < core.settings.leader_lease())
    };
    let voters = || membership.voter_ids().filter(|id| *id != me);
    let silence_max = HEIR_SILENCE_MAX.max(core.settings.election_timeout_max);
    let heirs = match heir {
        Some(id) if id == me => return Ok((me, Duration::ZERO)),
        Some(id) if !voters().any(|voter| voter == id) => {
            return Err(RpcError::new(
                ErrorCode::InvalidArgument,
                "only a member that votes can lead",
            ));
        }
        // If the node was just started or was unreachable for a moment, the caller should try again. If it hangs or is
        // gone, that would be useless.
        Some(id)
            if core
                .peers
                .last_seen(id)
                .is_some_and(|silent| silent > silence_max) =>
        {
            let why =
                "the node that should lead does not answer; `dfsctl meta status` shows who does";
            return Err(RpcError::new(ErrorCode::NotPermitted, why));
        }
        Some(id) if !reachable(id) => {
            return Err(unavailable("the node that should lead does not answer"));
        }
        Some(id) => vec![id],
        None => {
            let mut all: Vec<_> = voters().filter(|id| reachable(*id)).collect();
            all.sort_by_key(|id| Reverse(matched(core, *id)));
            all
        }
    };
    let _waiting = Waiting::begin(core);
    let begun = Instant::now();
    let mut done = Err(unavailable("no other metadata node that votes answers"));
    for heir in heirs {
        let node = membership
            .membership()
            .get_node(&heir)
            .cloned()
            .unwrap_or_default();
        tracing::info!(to = node.name, "handing the leadership over");
        match give(core, vote, heir, &node).await {
            Ok(()) => {
                tracing::info!(to = node.name, pause = ?begun.elapsed(), "the leadership was handed over");
                done = Ok((heir, begun.elapsed()));
                break;
            }
            // The heir may have just died, for example when a whole cluster is stopped.
            Err(error) => {
                tracing::info!(to = node.name, %error, "the leadership was not handed over");
                done = Err(error);
            }
        }
        // The heir may have stood for election and lost to this node, which then leads in a later term.
        match lease::leading(core) {
            Some((now, _)) => vote = now,
            None => break,
        }
    }
    done
}

/// Calls wait while this value exists. Dropping it ends the wait, even if the handover is cancelled halfway.
struct Waiting<'a>(&'a RaftNodeState);

impl<'a> Waiting<'a> {
    fn begin(core: &'a RaftNodeState) -> Self {
        core.transferring.send_replace(true);
        Self(core)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.transferring.send_replace(false);
    }
}

async fn give(core: &Arc<RaftNodeState>, vote: Vote, heir: RaftId, node: &MetaNode) -> Result<(), RpcError> {
    let Some(raft) = core.raft.get() else {
        return Err(unavailable("the node is starting"));
    };
    let quiet = |metrics: &RaftMetrics<RaftId, MetaNode>| {
        let last = metrics.last_log_index.unwrap_or(0);
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        let has = metrics
            .replication
            .as_ref()
            .and_then(|progress| progress.get(&heir).copied())
            .flatten();
        applied >= last && has.is_some_and(|has| has.index >= last)
    };
    let waited = raft
        .wait(Some(DRAIN_TIMEOUT))
        .metrics(quiet, "the heir has the whole log")
        .await;
    waited.map_err(|_| unavailable(&format!("{} does not keep up with the log", node.name)))?;
    core.lease.give_up(vote.leader_id.term).await;
    let peer = core.peers.get(heir, node);
    network::exchange::<_, ()>(&peer, Call::TakeOver, &vote, ELECTION_TIMEOUT).await?;
    let gone = |metrics: &RaftMetrics<RaftId, MetaNode>| metrics.current_leader == Some(heir);
    let seen = raft
        .wait(Some(ELECTION_TIMEOUT))
        .metrics(gone, "the heir leads")
        .await;
    seen.map(drop)
        .map_err(|_| unavailable(&format!("{} was not elected", node.name)))?;
    // The rest of the process must know the new leader before waiting calls are answered.
    let mut leadership = core.leadership.subscribe();
    let known = leadership.wait_for(|now| {
        now.leader
            .as_ref()
            .is_some_and(|leader| leader.raft_id == heir)
    });
    drop(tokio::time::timeout(ELECTION_TIMEOUT, known).await);
    Ok(())
}

/// Stands for election immediately, because the leader with `vote` asks for it. Returns when this node leads.
pub(crate) async fn stand(core: &RaftNodeState, raft: &Raft, vote: Vote) -> Result<(), RpcError> {
    let me = core.settings.me.raft_id;
    let current = raft.metrics().borrow().vote;
    if current != vote {
        // The asking node does not lead any more, or not in that term. It will notice this itself, and the handover can
        // be requested again.
        return Err(unavailable(&format!(
            "the vote here is {current}, asked was {vote}"
        )));
    }
    core.stands_in
        .store(vote.leader_id.term + 1, Ordering::Release);
    failpoint::hit(Failpoint::LeaderTransferReceived);
    raft.trigger()
        .elect()
        .await
        .map_err(|e| unavailable(&e.to_string()))?;
    let leads = |metrics: &RaftMetrics<RaftId, MetaNode>| metrics.current_leader == Some(me);
    let elected = raft
        .wait(Some(ELECTION_TIMEOUT))
        .metrics(leads, "elected")
        .await;
    elected.map(drop).map_err(|_| unavailable("not elected"))
}

/// Step 6: adopts the vote of a candidate, so that the following request is judged only by its log.
pub(crate) async fn let_go(raft: &Raft, vote: Vote) -> Result<(), RpcError> {
    if vote.committed {
        return Err(RpcError::new(
            ErrorCode::InvalidArgument,
            "a candidate's vote is not committed",
        ));
    }
    let promise = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: None,
        entries: vec![],
        leader_commit: None,
    };
    // If this node has a higher vote, the answer to the vote request says so.
    raft.append_entries(promise)
        .await
        .map(drop)
        .map_err(|e| unavailable(&e.to_string()))
}

/// Last entry that `id` has, as far as the leader knows.
pub(crate) fn matched(core: &RaftNodeState, id: RaftId) -> Option<u64> {
    let metrics = core.raft.get()?.metrics();
    let metrics = metrics.borrow();
    metrics
        .replication
        .as_ref()?
        .get(&id)
        .copied()
        .flatten()
        .map(|log_id| log_id.index)
}

fn unavailable(why: &str) -> RpcError {
    RpcError::new(ErrorCode::Unavailable, why)
}
