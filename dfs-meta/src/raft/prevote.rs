//! Asks the other voters before this node stands for election (Ongaro, "Consensus: Bridging Theory and Practice", 2014,
//! section 9.6).
//!
//! A node that was paused or cut off for a moment has not heard from the leader meanwhile. If it stood for election, its
//! higher term would depose a healthy leader as soon as the two talk again. So openraft may only stand for election
//! while a majority says that it would vote, because it does not hear from a leader either. openraft has its own timeout
//! for the leader's silence, which is longer than the one after which this module asks, so elections are not delayed.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_daemon::clock::boot_now_ns;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{MissedTickBehavior, interval_at};

use super::{core::RaftNodeState, lease};

/// Whether this node votes for no other one, because it has just heard from a leader or leads itself.
pub(super) fn has_leader(core: &RaftNodeState) -> bool {
    let committed = core
        .raft
        .get()
        .is_some_and(|raft| raft.metrics().borrow().vote.committed);
    let silent_ns = boot_now_ns().saturating_sub(core.heard_ns.load(Ordering::Acquire));
    let follows = committed && Duration::from_nanos(silent_ns) < core.settings.leader_lease();
    follows || core.lease.held_within(Duration::ZERO)
}

/// Lets this node stand for election while it would be elected, until the node stops.
pub(super) async fn keep(core: Arc<RaftNodeState>) {
    let me = core.settings.me.raft_id;
    let timeout = core.settings.leader_lease();
    let mut ticks = interval_at(core.votes_from, core.settings.heartbeat_interval / 2);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut would_vote = BTreeSet::from([me]);
    // Each voter is asked on its own, so that one that hangs does not delay the answers of the others.
    let mut asked = BTreeSet::new();
    let mut responses = FuturesUnordered::new();
    loop {
        let is_tick = tokio::select! {
            () = core.cancel.cancelled() => return,
            _ = ticks.tick() => true,
            Some((id, response)) = responses.next() => {
                asked.remove(&id);
                if response { would_vote.insert(id) } else { would_vote.remove(&id) };
                false
            }
        };
        let Some(raft) = core.raft.get() else {
            continue;
        };
        let membership = raft.metrics().borrow().membership_config.clone();
        let is_voter = |id| membership.voter_ids().any(|voter| voter == id);
        let looks = is_voter(me) && lease::leading(&core).is_none() && !has_leader(&core);
        if !looks {
            would_vote.retain(|id| *id == me);
        } else if is_tick {
            for (id, node) in membership
                .nodes()
                .filter(|(id, _)| **id != me && is_voter(**id))
            {
                if asked.insert(*id) {
                    let (id, peer) = (*id, core.peers.get(*id, node));
                    responses.push(async move {
                        let response = peer.would_vote(timeout).await;
                        // A node with an older release does not know the question.
                        (
                            id,
                            response.unwrap_or_else(|error| error.code == ErrorCode::Incompatible),
                        )
                    });
                }
            }
        }
        let granted: Vec<_> = would_vote.iter().copied().collect();
        raft.runtime_config()
            .elect(looks && lease::is_quorum(&membership, &granted));
    }
}
