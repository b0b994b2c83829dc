//! The leader's read lease, and the heartbeats that renew it. It is unrelated to the leases
//! under which clients cache metadata.
//!
//! **Basis.** A node that accepts a message from a leader grants it a *leader lease*: it neither
//! campaigns nor votes for another node for [`RaftSettings::leader_lease`], counted from when it
//! *received* the message. openraft enforces this while the process runs. A restarted node
//! abstains for the longest leader lease that it may have granted, which its identity file records
//! (`LocalNode::votes_from`).
//!
//! **Consequence.** If a quorum accepted a message that the leader *sent* at time T, no other
//! leader can be elected before T plus the leader lease, because any two quorums intersect.
//!
//! **Why not openraft's lease read.** openraft relies on the full leader lease in the leader's own
//! settings, and measures it on a clock that stops while the machine is suspended. The read lease
//! is based on the shortest leader lease that any voter reports, because the nodes' settings differ
//! while they are changed one by one. It is measured on `CLOCK_BOOTTIME`, and leaves the last
//! quarter of the leader lease unused as a margin for clock drift.
//!
//! **Use.** The leader runs a quorum round, openraft's ReadIndex, every heartbeat interval. A read
//! first reads the state and then checks the lease: if it still holds, no other leader existed
//! during the read. Otherwise the read waits for the next round, which all waiting readers share.
//! Before the first read of a term, an entry of that term must have been applied; see
//! [`crate::raft::leadership`].
//!
//! **Heartbeats.** The rounds are the only heartbeats. openraft's own timer is disabled, because
//! its interval doubles as the heartbeat timeout and would limit the round-trip time.
//!
//! **Leader transfer.** Once the leader has requested a transfer, voters may elect the target
//! before their leader leases expire. The network layer therefore calls [`ReadLease::revoke`]
//! before it sends any transfer request, including a request that openraft initiates. The read
//! lease is not renewed again in that term.
//!
//! **Stalled disk.** A leader whose log has not been flushed for
//! [`RaftSettings::disk_stall_timeout`] stops its rounds and proposals, so that the followers elect
//! another leader.

use std::{sync::Arc, time::Duration};

use dfs_os::clock::boot_now_ns;
use dfs_proto::status::RpcError;
use futures::future::BoxFuture;
use openraft::{
    ReadPolicy,
    errors::{LinearizableReadError, RaftError},
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior},
};

use crate::{
    raft::{
        consensus::{Consensus, Raft, unavailable},
        settings::RaftSettings,
        transport::peers::Peers,
    },
    wal::LogStore,
};

/// The period in which this node may serve reads without contacting a quorum.
pub(crate) struct ReadLease {
    settings: RaftSettings,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    log: LogStore,
    validity: Mutex<ReadLeaseValidity>,
    /// Locked while a round runs.
    last_round: tokio::sync::Mutex<LastRound>,
    /// Whether a quorum has recently confirmed this node as the leader.
    confirmed: watch::Sender<bool>,
}

/// Times are on the clock of [`boot_now_ns`].
#[derive(Debug, Default)]
struct ReadLeaseValidity {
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
    pub(crate) fn new(
        settings: RaftSettings,
        consensus: Arc<Consensus>,
        peers: Arc<Peers>,
        log: LogStore,
    ) -> Self {
        Self {
            settings,
            consensus,
            peers,
            log,
            validity: Mutex::default(),
            last_round: tokio::sync::Mutex::default(),
            confirmed: watch::Sender::new(false),
        }
    }

    /// Whether no other leader can exist at `now_ns`, on the clock of [`boot_now_ns`].
    pub(crate) fn holds_at(&self, now_ns: u64) -> bool {
        let validity = self.validity.lock();
        validity.term > validity.revoked_term && now_ns < validity.until_ns
    }

    /// Whether the last successful round expired less than `grace` ago.
    fn was_confirmed_within(&self, grace: Duration) -> bool {
        let validity = self.validity.lock();
        validity.term > 0 && boot_now_ns() < validity.until_ns.saturating_add(nanos(grace))
    }

    /// Subscribes to whether a quorum has recently confirmed this node as the leader.
    pub(crate) fn watch_confirmed(&self) -> watch::Receiver<bool> {
        self.confirmed.subscribe()
    }

    /// Succeeds if the lease holds now, or else if a new round confirms the leadership.
    pub(crate) async fn check(&self) -> Result<(), RpcError> {
        if self.holds_at(boot_now_ns()) {
            return Ok(());
        }
        self.renew().await
    }

    /// Confirms the leadership with a round that starts after this call. Concurrent callers share
    /// one round.
    ///
    /// Every read contains this call as its slow path. The box keeps openraft's futures out of the
    /// future of the read, and so out of the crate that awaits it.
    pub(crate) fn renew(&self) -> BoxFuture<'_, Result<(), RpcError>> {
        Box::pin(async move {
            let requested_ns = boot_now_ns();
            let mut last = self.last_round.lock().await;
            if last.start_ns < requested_ns {
                let start_ns = boot_now_ns();
                let result = self.quorum_round().await;
                if let Ok((term, leader_lease)) = result {
                    let mut validity = self.validity.lock();
                    validity.term = term;
                    validity.until_ns = start_ns + nanos(RaftSettings::read_lease(leader_lease));
                }
                *last = LastRound {
                    start_ns,
                    error: result.err(),
                };
            }
            last.error.clone().map_or(Ok(()), Err)
        })
    }

    /// Revokes the lease for the rest of `term`.
    pub(crate) fn revoke(&self, term: u64) {
        let mut validity = self.validity.lock();
        validity.revoked_term = validity.revoked_term.max(term);
    }

    /// Fails if the disk of the log is stalled.
    pub(crate) fn check_disk(&self) -> Result<(), RpcError> {
        if self.log.stall_time() > self.settings.disk_stall_timeout() {
            let name = &self.settings.me.name;
            return Err(unavailable(format!("the disk of {name} does not respond")));
        }
        Ok(())
    }

    /// Confirms the leadership with a quorum. Returns the term and the shortest leader lease of any
    /// voter.
    async fn quorum_round(&self) -> Result<(u64, Duration), RpcError> {
        let (vote, membership) = self.consensus.leading()?;
        let raft = self.consensus.raft()?;
        let me = self.settings.me.raft_id;
        let own_leader_lease = self.settings.leader_lease();
        if membership.voter_ids().all(|id| id == me) {
            // openraft skips the round for a single voter, but learners still need heartbeats.
            if membership.nodes().count() > 1 {
                drop(raft.trigger().heartbeat().await);
            }
            return Ok((vote.leader_id.term, own_leader_lease));
        }
        self.check_disk()?;
        tokio::time::timeout(own_leader_lease, self.confirm(raft))
            .await
            .map_err(|_| no_quorum())??;
        // Read the membership again: the quorum may belong to one that took effect during the
        // round.
        let (current_vote, current) = self.consensus.leading()?;
        if current_vote != vote {
            return Err(self.consensus.not_leader());
        }
        let shortest = membership
            .voter_ids()
            .chain(current.voter_ids())
            .filter_map(|id| self.peers.contacted(id)?.leader_lease())
            .fold(own_leader_lease, Duration::min);
        Ok((vote.leader_id.term, shortest))
    }

    /// Sends heartbeats until a quorum has accepted a message that was sent after this call began.
    async fn confirm(&self, raft: &Raft) -> Result<(), RpcError> {
        let settings = &self.settings;
        let mut confirmed = std::pin::pin!(raft.get_read_linearizer(ReadPolicy::ReadIndex));
        // Retransmit less often than every heartbeat interval. Each peer has only one heartbeat in
        // flight, so with a long round trip the next round would wait behind the retransmission.
        let retransmit = (settings.heartbeat_interval * 3).min(settings.rpc_timeout());
        loop {
            match tokio::time::timeout(retransmit, &mut confirmed).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
                    return Err(self.consensus.not_leader());
                }
                Ok(Err(_)) => return Err(no_quorum()),
                Err(_) => drop(raft.trigger().heartbeat().await),
            }
        }
    }

    /// Renews the lease while this node leads. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(self.settings.heartbeat_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut leadership = self.consensus.subscribe();
        let stall_timeout = self.settings.disk_stall_timeout();
        let mut was_stalled = false;
        let mut last_run = Instant::now();
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                // A new leader cannot serve before a quorum has confirmed it.
                Ok(()) = leadership.changed() => {}
            }
            // If this task has not run for a long time, the whole process was paused, for example
            // by SIGSTOP. A write that was pending meanwhile does not show that the disk is
            // stalled.
            if std::mem::replace(&mut last_run, Instant::now()).elapsed() > stall_timeout / 2 {
                self.log.reset_stall_timer();
            }
            let is_stalled = self.check_disk().is_err();
            let path = self.settings.data_dir.display();
            if is_stalled && !was_stalled {
                tracing::error!(%path, "the disk has not responded for {stall_timeout:?}; check it");
            } else if was_stalled && !is_stalled {
                tracing::info!(%path, "the disk responds again");
            }
            was_stalled = is_stalled;

            if self.consensus.leading().is_ok()
                && let Err(error) = self.renew().await
            {
                tracing::debug!(%error, "cannot renew the read lease");
            }
            let confirmed = self.was_confirmed_within(self.settings.election_timeout_max);
            self.confirmed
                .send_if_modified(|was| std::mem::replace(was, confirmed) != confirmed);
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

fn no_quorum() -> RpcError {
    unavailable("no majority of the metadata nodes responds")
}
