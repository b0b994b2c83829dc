//! The leader's read lease.
//!
//! **Basis.** After a node has accepted a message of a leader, it refuses to vote for any other node and does not stand
//! for election itself. This lasts for [`RaftSettings::leader_lease`](super::settings::RaftSettings::leader_lease) after it
//! *received* the message (openraft: `leader_lease` in `Engine::handle_vote_req` and `RaftCore::handle_tick_election`).
//! A node that restarts keeps the promise too: it neither votes nor stands for election for as long as it may have
//! promised before, which the data directory records (`RaftNodeState::votes_from`). Its settings may have changed since.
//!
//! **Consequence.** If a majority accepted a message that the leader *sent* at time T, no other leader can be elected
//! before T + vote_silence, because every majority contains a node that has made the promise. The nodes may have
//! different settings, for example while these are being changed. So each one tells its own with its answer, and the
//! shortest in the majority counts. The leader relies on this for three quarters of that time, counted from T, on a
//! clock that keeps running while the machine is suspended. The last quarter is the margin for clocks that run at
//! different speeds, far more than the 500 ppm by which real ones differ.
//!
//! **Use.** A task on the leader makes a quorum round with every heartbeat. A read first looks at the state and then at
//! the lease: if the lease still holds, no other leader existed when the state was read. If it does not hold, one round
//! is made for all waiting readers. If this confirms the same term, the value that was read is valid too. Rounds are
//! openraft's own `AppendEntries` without entries. They are built here because openraft's `ensure_linearizable` opens
//! new channels, reports an error for each peer that is down, and does not tell when it started.
//!
//! **A disk that hangs.** openraft waits for the disk of the log before it does anything else, so a leader whose disk
//! hangs cannot make any change. The rounds do not need the disk and would keep it in office. So it makes no more rounds
//! after [`RaftSettings::disk_stall_timeout`](super::settings::RaftSettings::disk_stall_timeout), and the others elect a new leader.
//!
//! **Half cut off.** With five voters, a leader may reach some, but no majority. These would hear from it for ever and
//! not vote for a node that reaches a majority. So it resigns after [`RaftSettings::election_timeout_max`].
//!
//! **Handover.** When a leader asks a follower to stand for election immediately (module `handover`), it makes the
//! voters break their promise. So it gives up the lease first, and never takes it again in that term. If the handover
//! fails, reads need a new round each time.
//!
//! Before the first read of a term, an entry of that term must have been applied. Only then does the state contain
//! everything that was acknowledged in earlier terms. See [`super::watcher`].

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use dfs_common::ErrorCode;
use dfs_daemon::clock::boot_now_ns;
use dfs_proto::status::RpcError;
use openraft::{ServerState, raft::AppendEntriesResponse};
use tokio::sync::{Mutex, mpsc};

use super::{
    core::RaftNodeState,
    leader_transfer, network,
    settings::RaftSettings,
    types::{RaftId, StoredMembership, Vote},
};

/// Until when this node may answer reads without asking the others.
#[derive(Debug, Default)]
pub(crate) struct ReadLease {
    /// On the clock of [`boot_now_ns`].
    until_ns: AtomicU64,
    /// Like `until_ns`, but also includes rounds in a term without a lease.
    confirmed_ns: AtomicU64,
    /// The term in which the lease was given up, so that reads need a new round each time; 0 if none.
    given_up_term: AtomicU64,
    /// Start and outcome of the last round. Locked during a round.
    turn: Mutex<(u64, Option<RpcError>)>,
}

impl ReadLease {
    /// Whether no other leader can exist now.
    pub(crate) fn holds(&self) -> bool {
        self.holds_at(boot_now_ns())
    }

    /// Whether no other leader can exist at a time on the clock of [`boot_now_ns`], even without another round.
    pub(crate) fn holds_at(&self, now_ns: u64) -> bool {
        now_ns < self.until_ns.load(Ordering::Acquire)
    }

    /// Whether the lease held within the last `grace`.
    pub(crate) fn held_within(&self, grace: Duration) -> bool {
        boot_now_ns()
            < self
                .confirmed_ns
                .load(Ordering::Acquire)
                .saturating_add(nanos(grace))
    }

    /// Makes a round, or uses one that another caller started after this call.
    pub(crate) async fn renew(&self, core: &RaftNodeState) -> Result<(), RpcError> {
        let asked_ns = boot_now_ns();
        let mut last = self.turn.lock().await;
        if last.0 < asked_ns {
            let start_ns = boot_now_ns();
            let outcome = round(core).await;
            if let Ok((term, silence)) = outcome {
                let until_ns = start_ns + nanos(RaftSettings::read_lease(silence));
                self.confirmed_ns.fetch_max(until_ns, Ordering::AcqRel);
                if self.given_up_term.load(Ordering::Acquire) != term {
                    self.until_ns.fetch_max(until_ns, Ordering::AcqRel);
                }
            }
            *last = (start_ns, outcome.err());
        }
        last.1.clone().map_or(Ok(()), Err)
    }

    /// Gives up the lease for the rest of `term`. After this returns, no read is answered without a new round.
    pub(crate) async fn give_up(&self, term: u64) {
        // Wait for the current round, which would otherwise set the lease again.
        let _turn = self.turn.lock().await;
        self.given_up_term.store(term, Ordering::Release);
        self.until_ns.store(0, Ordering::Release);
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Asks all voters whether they still follow this leader. As soon as a majority has confirmed it, returns the term, and
/// how long at least each node in that majority will vote for no other one.
async fn round(core: &RaftNodeState) -> Result<(u64, Duration), RpcError> {
    let Some((vote, membership)) = leading(core) else {
        return Err(core.not_leader());
    };
    let term = vote.leader_id.term;
    let mut silence = core.settings.leader_lease();
    let timeout = RaftSettings::read_lease(silence);
    let (responses, mut answered) = mpsc::channel(16);
    let mut granted = vec![core.settings.me.raft_id];
    if is_quorum(&membership, &granted) {
        return Ok((term, silence));
    }
    if disk_is_stalled(core) {
        return Err(RpcError::new(
            ErrorCode::Unavailable,
            "the disk of the leader's log does not answer",
        ));
    }
    let others = membership
        .membership()
        .nodes()
        .filter(|(id, _)| **id != core.settings.me.raft_id);
    for (id, node) in others.filter(|(id, _)| membership.voter_ids().any(|voter| voter == **id)) {
        let (id, peer, responses) = (*id, core.peers.get(*id, node), responses.clone());
        // The round ends with the majority. The remaining calls continue for a moment, to find out whether these peers
        // answer.
        core.tasks.spawn(async move {
            let response = network::confirm(&peer, vote, timeout).await;
            // The round may be over already.
            drop(responses.send((id, response)).await);
        });
    }
    drop(responses);
    let quorum = async {
        while let Some((id, response)) = answered.recv().await {
            match response {
                Ok((AppendEntriesResponse::HigherVote(vote), _)) => {
                    tracing::debug!(%vote, "a newer leader or candidate exists");
                    return Err(core.not_leader());
                }
                Ok((_, theirs)) => {
                    granted.push(id);
                    silence = silence.min(theirs);
                }
                Err(error) => tracing::debug!(peer = id, %error, "no answer in a quorum round"),
            }
            if is_quorum(&membership, &granted) {
                return Ok((term, silence));
            }
        }
        Err(RpcError::new(
            ErrorCode::Unavailable,
            "no majority of the metadata nodes answers",
        ))
    };
    quorum.await
}

/// Whether the disk of the log does not answer.
pub(super) fn disk_is_stalled(core: &RaftNodeState) -> bool {
    core.log.stall_time() > core.settings.disk_stall_timeout()
}

/// The vote and the membership under which this node leads.
pub(crate) fn leading(core: &RaftNodeState) -> Option<(Vote, StoredMembership)> {
    let metrics = core.raft.get()?.metrics();
    let metrics = metrics.borrow();
    let mine = metrics.vote.committed
        && metrics.vote.leader_id.voted_for() == Some(core.settings.me.raft_id);
    (metrics.state == ServerState::Leader && mine)
        .then(|| (metrics.vote, (*metrics.membership_config).clone()))
}

/// Whether `granted` is a majority of every configuration in force.
pub(crate) fn is_quorum(membership: &StoredMembership, granted: &[RaftId]) -> bool {
    let configs = membership.membership().get_joint_config();
    configs
        .iter()
        .all(|voters| voters.iter().filter(|id| granted.contains(id)).count() > voters.len() / 2)
}

/// Whether other voters answer, but too few. Not judged by the last round, during which one may have returned.
fn is_followed_by_minority(core: &RaftNodeState, membership: &StoredMembership) -> bool {
    let responses = |id| {
        core.peers
            .last_seen(id)
            .is_some_and(|silent| silent < core.settings.leader_lease())
    };
    let heard: Vec<_> = membership
        .voter_ids()
        .filter(|id| *id == core.settings.me.raft_id || responses(*id))
        .collect();
    heard.len() > 1 && !is_quorum(membership, &heard)
}

/// Makes this leader a follower in a term in which nobody stands yet.
async fn resign(core: &RaftNodeState, vote: Vote) {
    let Some(raft) = core.raft.get() else { return };
    tracing::info!("a majority does not answer, but some nodes do: they need another leader");
    // openraft waits for the disk, which may begin to hang just now. The caller must go on, in order to report that.
    let resigning = leader_transfer::let_go(raft, Vote::new(vote.leader_id.term + 1, 0));
    match tokio::time::timeout(core.settings.election_timeout_max, resigning).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "cannot resign"),
        Err(_) => tracing::debug!("resigning waits for the disk"),
    }
}

/// Renews the lease while this node leads.
pub(crate) async fn keep(core: std::sync::Arc<RaftNodeState>) {
    let mut ticks = tokio::time::interval(core.settings.heartbeat_interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut changes = core.leadership.subscribe();
    let mut hung = false;
    let mut last = Instant::now();
    let mut unconfirmed: Option<Instant> = None;
    loop {
        tokio::select! {
            () = core.cancel.cancelled() => return,
            _ = ticks.tick() => {}
            // A new leader cannot serve before a majority has confirmed it.
            Ok(()) = changes.changed() => {}
        }
        if std::mem::replace(&mut last, Instant::now()).elapsed()
            > core.settings.disk_stall_timeout() / 2
        {
            core.log.reset_stall_timer();
        }
        if disk_is_stalled(&core) != hung {
            hung = !hung;
            let path = core.dir.path().display();
            if hung {
                tracing::error!(%path, "the disk has not answered for {:?}; check it", core.settings.disk_stall_timeout());
            } else {
                tracing::info!(%path, "the disk answers again");
            }
        }
        match leading(&core) {
            Some((vote, membership)) if core.lease.renew(&core).await.is_err() => {
                // The lease expires by itself.
                let is_due = unconfirmed.get_or_insert_with(Instant::now).elapsed()
                    > core.settings.election_timeout_max;
                if is_due && is_followed_by_minority(&core, &membership) && !disk_is_stalled(&core) {
                    unconfirmed = None;
                    resign(&core, vote).await;
                }
            }
            _ => unconfirmed = None,
        }
        let confirmed = core.lease.held_within(core.settings.election_timeout_max);
        core.confirmed
            .send_if_modified(|was| std::mem::replace(was, confirmed) != confirmed);
    }
}
