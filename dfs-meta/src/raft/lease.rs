//! The leader's read lease, and the heartbeats that renew it.
//!
//! **Basis.** After a node has accepted a message from a leader, it neither votes nor campaigns for
//! [`RaftSettings::leader_lease`], counted from when it *received* the message. openraft enforces
//! this while the process runs. A restarted node abstains for the longest lease that it may have
//! granted, which its identity file records (`RaftNodeState::votes_from`).
//!
//! **Consequence.** If a quorum accepted a message that the leader *sent* at time T, no other
//! leader can be elected before T plus the lease, because any two quorums intersect.
//!
//! **Why not openraft's lease read.** It relies on the whole lease of the leader's own
//! configuration, measured on a clock that stops while the machine is suspended. This lease uses
//! the shortest duration that any voter reports, because settings differ during a rolling change.
//! It is measured on `CLOCK_BOOTTIME`, and the last quarter is a margin for clock drift.
//!
//! **Use.** The leader runs a quorum round, openraft's ReadIndex, every heartbeat interval. A read
//! first reads the state and then checks the lease: if it still holds, no other leader existed
//! during the read. Otherwise the read waits for the next round, which all waiting readers share.
//! Before the first read of a term, an entry of that term must have been applied; see
//! [`super::leadership`].
//!
//! **Evidence.** A round also waits until a quorum has accepted a heartbeat that was sent after the
//! round began. ReadIndex alone does not prove that: with pipelining, openraft credits the response
//! to one append with the send time of a later, empty append that may never have arrived.
//!
//! **Heartbeats.** The rounds are the only heartbeats. openraft's own timer is disabled, because
//! its interval doubles as the heartbeat timeout and would limit the round-trip time.
//!
//! **Leader transfer.** After a transfer request, voters may vote before the lease expires.
//! The network layer therefore
//! calls [`ReadLease::revoke`] before it sends any transfer request, including those that openraft
//! initiates. The lease is never taken again in that term.
//!
//! **Stalled disk.** A leader whose log has not been flushed for
//! [`RaftSettings::disk_stall_timeout`] stops its rounds and proposals, so that the followers elect
//! another leader.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;
use dfs_sys::clock::boot_now_ns;
use openraft::{
    ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior},
};

use super::{
    core::RaftNodeState,
    settings::RaftSettings,
    types::{Raft, RaftId, Vote},
};

/// The period in which this node may serve reads without contacting a quorum.
#[derive(Debug, Default)]
pub(crate) struct ReadLease {
    state: Mutex<LeaseState>,
    /// Locked while a round runs.
    last_round: tokio::sync::Mutex<LastRound>,
    heartbeats: watch::Sender<AcceptedHeartbeats>,
}

/// For each peer, the term and send time of the latest heartbeat that it accepted.
#[derive(Debug, Default)]
struct AcceptedHeartbeats(HashMap<RaftId, (u64, u64)>);

impl AcceptedHeartbeats {
    fn record(&mut self, peer: RaftId, term: u64, sent_ns: u64) {
        let latest = self.0.entry(peer).or_default();
        *latest = (*latest).max((term, sent_ns));
    }

    /// Whether a majority of each voter set has accepted a heartbeat that `leader` sent in `term`
    /// at or after `since_ns`. There are two sets during a membership change.
    fn has_quorum(
        &self,
        voter_sets: &[BTreeSet<RaftId>],
        leader: RaftId,
        term: u64,
        since_ns: u64,
    ) -> bool {
        let has_accepted = |id: &&RaftId| {
            **id == leader
                || self
                    .0
                    .get(id)
                    .is_some_and(|(of_term, sent_ns)| *of_term == term && *sent_ns >= since_ns)
        };
        voter_sets
            .iter()
            .all(|voters| voters.iter().filter(has_accepted).count() > voters.len() / 2)
    }
}

/// Times are on the clock of [`boot_now_ns`].
#[derive(Debug, Default)]
struct LeaseState {
    /// The term of the last successful round.
    term: u64,
    /// Expiry of the lease from that round.
    until_ns: u64,
    /// The highest term in which the lease was revoked.
    revoked_term: u64,
}

#[derive(Debug, Default)]
struct LastRound {
    start_ns: u64,
    error: Option<RpcError>,
}

impl ReadLease {
    /// Whether no other leader can exist now.
    pub(crate) fn holds(&self) -> bool {
        self.holds_at(boot_now_ns())
    }

    /// Whether no other leader can exist at `now_ns`, on the clock of [`boot_now_ns`].
    pub(crate) fn holds_at(&self, now_ns: u64) -> bool {
        let state = self.state.lock();
        state.term > state.revoked_term && now_ns < state.until_ns
    }

    /// Whether the last successful round expired less than `grace` ago.
    fn was_confirmed_within(&self, grace: Duration) -> bool {
        let state = self.state.lock();
        state.term > 0 && boot_now_ns() < state.until_ns.saturating_add(nanos(grace))
    }

    /// Confirms the leadership with a round that starts after this call. Concurrent callers share
    /// one round.
    pub(crate) async fn renew(&self, core: &RaftNodeState) -> Result<(), RpcError> {
        let requested_ns = boot_now_ns();
        let mut last = self.last_round.lock().await;
        if last.start_ns < requested_ns {
            let start_ns = boot_now_ns();
            let result = quorum_round(core, start_ns).await;
            if let Ok((term, leader_lease)) = result {
                let mut state = self.state.lock();
                state.term = term;
                state.until_ns = start_ns + nanos(RaftSettings::read_lease(leader_lease));
            }
            *last = LastRound {
                start_ns,
                error: result.err(),
            };
        }
        last.error.clone().map_or(Ok(()), Err)
    }

    /// Records that `peer` accepted a heartbeat of `term` that was sent at `sent_ns`, on the clock
    /// of [`boot_now_ns`].
    pub(super) fn record_heartbeat(&self, peer: RaftId, term: u64, sent_ns: u64) {
        self.heartbeats
            .send_modify(|heartbeats| heartbeats.record(peer, term, sent_ns));
    }

    /// Revokes the lease for the rest of `term`.
    pub(crate) fn revoke(&self, term: u64) {
        let mut state = self.state.lock();
        state.revoked_term = state.revoked_term.max(term);
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Confirms the leadership with a quorum. Returns the term and the shortest leader lease of any
/// voter.
async fn quorum_round(core: &RaftNodeState, start_ns: u64) -> Result<(u64, Duration), RpcError> {
    let (Some(raft), Some((vote, membership))) = (core.raft.get(), core.leading()) else {
        return Err(core.not_leader());
    };
    let me = core.settings.me.raft_id;
    let own_lease = core.settings.leader_lease();
    if membership.voter_ids().all(|id| id == me) {
        // openraft skips the round for a single voter, but learners still need heartbeats.
        if membership.nodes().count() > 1 {
            drop(raft.trigger().heartbeat().await);
        }
        return Ok((vote.leader_id.term, own_lease));
    }
    core.check_disk()?;
    tokio::time::timeout(own_lease, confirm(core, raft, vote, start_ns))
        .await
        .map_err(|_| no_quorum())??;
    // Read the membership again: the quorum may belong to one that took effect during the round.
    let (_, current) = core
        .leading()
        .filter(|(now, _)| *now == vote)
        .ok_or_else(|| core.not_leader())?;
    let shortest = (membership.voter_ids().chain(current.voter_ids()))
        .filter_map(|id| core.peers.leader_lease(id))
        .fold(own_lease, Duration::min);
    Ok((vote.leader_id.term, shortest))
}

/// Sends heartbeats until a quorum has accepted one that was sent at or after `start_ns`.
async fn confirm(
    core: &RaftNodeState,
    raft: &Raft,
    vote: Vote,
    start_ns: u64,
) -> Result<(), RpcError> {
    let mut confirmed = std::pin::pin!(async {
        match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(_) => {}
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                return Err(core.not_leader());
            }
            Err(_) => return Err(no_quorum()),
        }
        let me = core.settings.me.raft_id;
        let membership = core.membership();
        let voter_sets = membership.membership().get_joint_config();
        let mut heartbeats = core.lease.heartbeats.subscribe();
        heartbeats
            .wait_for(|accepted| accepted.has_quorum(voter_sets, me, vote.leader_id.term, start_ns))
            .await
            .map(drop)
            .map_err(|_| no_quorum())
    });
    // Not every heartbeat interval: with a long round trip, the next round would queue behind the
    // retransmission.
    let settings = &core.settings;
    let retransmit = (settings.heartbeat_interval * 3).min(settings.rpc_timeout());
    loop {
        match tokio::time::timeout(retransmit, &mut confirmed).await {
            Ok(result) => return result,
            Err(_) => drop(raft.trigger().heartbeat().await),
        }
    }
}

fn no_quorum() -> RpcError {
    RpcError::new(
        ErrorCode::Unavailable,
        "no majority of the metadata nodes responds",
    )
}

/// Renews the lease while this node leads, until the node stops.
pub(crate) async fn run(core: Arc<RaftNodeState>) {
    let mut ticks = tokio::time::interval(core.settings.heartbeat_interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut leadership = core.leadership.subscribe();
    let stall_timeout = core.settings.disk_stall_timeout();
    let mut was_stalled = false;
    let mut last_run = Instant::now();
    loop {
        tokio::select! {
            () = core.cancel.cancelled() => return,
            _ = ticks.tick() => {}
            // A new leader cannot serve before a quorum has confirmed it.
            Ok(()) = leadership.changed() => {}
        }
        // If this task did not run, the process was paused and the disk is not to blame.
        if std::mem::replace(&mut last_run, Instant::now()).elapsed() > stall_timeout / 2 {
            core.log.reset_stall_timer();
        }
        let is_stalled = core.check_disk().is_err();
        let path = core.dir.path().display();
        if is_stalled && !was_stalled {
            tracing::error!(%path, "the disk has not responded for {stall_timeout:?}; check it");
        } else if was_stalled && !is_stalled {
            tracing::info!(%path, "the disk responds again");
        }
        was_stalled = is_stalled;

        if core.leading().is_some() {
            let renewed = tokio::select! {
                () = core.cancel.cancelled() => return,
                renewed = core.lease.renew(&core) => renewed,
            };
            if let Err(error) = renewed {
                tracing::debug!(%error, "cannot renew the read lease");
            }
        }
        let grace = core.settings.election_timeout_max;
        let confirmed = core.lease.was_confirmed_within(grace);
        core.confirmed
            .send_if_modified(|was| std::mem::replace(was, confirmed) != confirmed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_heartbeats_of_this_round_and_term_form_a_quorum() {
        let voters = [BTreeSet::from([1, 2, 3])];
        let mut heartbeats = AcceptedHeartbeats::default();
        heartbeats.record(2, 7, 99);
        heartbeats.record(3, 6, 100);
        heartbeats.record(4, 7, 100);
        assert!(!heartbeats.has_quorum(&voters, 1, 7, 100));

        heartbeats.record(2, 7, 100);
        heartbeats.record(2, 7, 50);
        assert!(heartbeats.has_quorum(&voters, 1, 7, 100));
    }

    #[test]
    fn joint_membership_needs_both_majorities() {
        let voters = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];
        let mut heartbeats = AcceptedHeartbeats::default();
        heartbeats.record(3, 7, 100);
        assert!(!heartbeats.has_quorum(&voters, 1, 7, 100));

        heartbeats.record(4, 7, 100);
        assert!(heartbeats.has_quorum(&voters, 1, 7, 100));
    }
}
