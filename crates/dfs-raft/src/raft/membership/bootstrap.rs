//! Cluster formation and joining.
//!
//! ```text
//!              no data                              data
//!                 │                                   │
//!       handshake with all peers                      │
//!     a majority responds,  a peer is in              │
//!     none is in a          a cluster                 │
//!     cluster               │                         │
//!        │                  ▼                         │
//!        │             Joining: replicates, no vote   │
//!        │                  │ caught up               │
//!        ▼                  ▼                         ▼
//!     Member  ◄─────────────┴─────────────────────► Member
//! ```
//!
//! **Forming.** The configured peer with the lowest id writes the initial membership; the others
//! wait for it. A node started with `--join` never forms a cluster. Neither does a node whose
//! credentials come from a running cluster: its empty data directory means that its disk is missing
//! or was replaced, not that the cluster is new.
//!
//! **Joining.** A node that is not in the membership waits until it is added (module `members`),
//! and follows the same steps as a node that lost its data. A node that lost its data has forgotten
//! its vote and the entries it acknowledged, but still counts towards quorums. It recovers both
//! with the recovery protocol of Viewstamped Replication (Liskov and Cowling, "Viewstamped
//! Replication Revisited", 2012, section 4.3):
//!
//! 1. It asks the *other* voters for their term until a majority has responded. Any candidate that
//!    it may have helped to elect has sent its term to one of them. The leader of the highest term
//!    must be among them, confirmed by a quorum round.
//! 2. It persists that leader's vote, so that it rejects older leaders, and starts accepting
//!    entries.
//! 3. It neither votes nor campaigns until it has applied everything that was in the leader's log
//!    at that time, which includes all entries it acknowledged earlier.
//!
//! The identity file records that the join is incomplete, so the join restarts after a crash.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dfs_fsm::Command;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::id_bytes,
    v1::{self, HandshakeResponse},
};
use dfs_types::ClusterId;
use openraft::{
    errors::{InitializeError, RaftError},
    storage::RaftLogStorage as _,
};

use super::feature_version;
use crate::{
    raft::{
        consensus::{Consensus, Raft},
        error::RaftNodeError,
        leadership,
        local::{data_dir::DataDir, local_node::LocalNode, refill},
        log::{applier::Applier, compaction::LogCompactor, proposer::Proposer},
        reads::read_lease::ReadLease,
        settings::{Member, RaftSettings},
        tasks::RaftTasks,
        transport::{identity, network::NetworkFactory, peers::Peers},
    },
    raft_types::Vote,
    store::StateMachine,
    wal::LogStore,
};

/// Interval between two handshake rounds.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(200);
/// How often a leader checks whether its cluster has an id.
const INIT_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Number of handshake rounds between two progress log messages.
const ROUNDS_PER_LOG_MESSAGE: u32 = 50;
/// How long to wait for the log to catch up before asking the leader for its last index again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the data directory at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StartupState {
    /// There is no data.
    Fresh,
    /// The node had not finished joining, or its log is gone.
    Joining,
    /// The node is a member.
    Established,
}

impl StartupState {
    /// `blank` means that there is no log, vote or checkpoint.
    pub(crate) fn of(dir: &DataDir, blank: bool) -> Self {
        match (dir.is_complete(), blank) {
            (true, true) if dir.cluster().is_some() => Self::Joining,
            (_, true) => Self::Fresh,
            (true, false) => Self::Established,
            (false, false) => Self::Joining,
        }
    }
}

/// Takes a node from its opened data directory to full membership.
pub(crate) struct Bootstrap {
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    read_lease: Arc<ReadLease>,
    log: LogStore,
    state_machine: StateMachine,
    tasks: RaftTasks,
}

impl Bootstrap {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        consensus: Arc<Consensus>,
        peers: Arc<Peers>,
        read_lease: Arc<ReadLease>,
        log: LogStore,
        state_machine: StateMachine,
        tasks: RaftTasks,
    ) -> Self {
        Self {
            local,
            consensus,
            peers,
            read_lease,
            log,
            state_machine,
            tasks,
        }
    }

    /// Resumes an established member at once. Continues in the background if the node depends on
    /// other nodes to start.
    pub(crate) async fn start(self, startup: StartupState) -> Result<(), RaftNodeError> {
        let needs_refill = refill::is_needed(&self.log, &self.state_machine);
        if startup == StartupState::Established && !needs_refill {
            return self.enter_cluster(startup).await;
        }
        self.tasks.clone().spawn_critical(async move {
            if needs_refill {
                self.peers
                    .add_addresses(self.local.dir().member_addresses());
                refill::run(&self.peers, &self.log, &self.state_machine).await?;
            }
            self.enter_cluster(startup).await
        });
        Ok(())
    }

    async fn enter_cluster(&self, startup: StartupState) -> Result<(), RaftNodeError> {
        // The credentials file is usually on another disk than the data directory. It may therefore
        // be newer, and list members that the data directory does not know.
        self.peers
            .add_addresses(self.local.credentials().meta_addresses());
        self.tasks.spawn(self.log.clone().write_committed());
        let may_form = startup == StartupState::Fresh
            && self.local.settings().join.is_empty()
            && !self.local.credentials().has_seen_cluster();
        if startup == StartupState::Established {
            self.become_full_member(self.start_raft().await?);
        } else if may_form && self.is_cluster_new().await {
            self.form().await?;
        } else {
            self.join().await?;
        }
        self.tasks.spawn_critical(identity::watch(
            self.local.clone(),
            self.consensus.clone(),
            self.peers.clone(),
            self.state_machine.clone(),
        ));
        Ok(())
    }

    fn become_full_member(&self, raft: &Raft) {
        self.local.become_full_member();
        self.tasks
            .spawn(enable_elections(self.local.clone(), raft.clone()));
    }

    async fn start_raft(&self) -> Result<&Raft, RaftNodeError> {
        let settings = self.local.settings();
        let config = settings.openraft().validate();
        let config = config.map_err(RaftNodeError::raft)?;
        let mut log = self.log.clone();
        if let Some(snapshot) = self.state_machine.applied() {
            // A store that was copied from another node may end in a Raft term that this node has
            // not seen, but openraft expects no entry to be newer than the saved vote. Save a vote
            // for the leader of that term, which is safe because it has already been elected.
            let leader = snapshot.leader_id;
            if log.vote().map_or(0, |vote| vote.leader_id.term) < leader.term {
                let vote = Vote::new_committed(leader.term, leader.node_id);
                log.save_vote(&vote).await.map_err(RaftNodeError::raft)?;
            }
            log.align_with_snapshot(snapshot)
                .await
                .map_err(RaftNodeError::raft)?;
        }
        let raft = Raft::new(
            self.local.id(),
            Arc::new(config),
            NetworkFactory::new(
                settings,
                self.peers.clone(),
                self.read_lease.clone(),
                log.clone(),
            ),
            log.clone(),
            Applier::new(log, self.state_machine.clone()),
        );
        let raft = raft.await.map_err(RaftNodeError::raft)?;
        let raft = self.consensus.set_raft(raft);
        self.tasks.spawn_critical(leadership::run(
            raft.clone(),
            self.local.clone(),
            self.consensus.clone(),
            self.peers.clone(),
            self.read_lease.watch_confirmed(),
            self.state_machine.clone(),
        ));
        let compactor = LogCompactor::new(self.local.clone(), self.peers.clone(), self.log.clone());
        self.tasks.spawn(compactor.run(raft.clone()));
        Ok(raft)
    }

    /// Waits until a peer reports a cluster, or a majority of the configured peers has none.
    async fn is_cluster_new(&self) -> bool {
        let settings = self.local.settings();
        let majority = settings.peers.len() / 2 + 1;
        let mut round = 0;
        loop {
            let mut responses = self.peers.handshake_others().await;
            if responses.iter().any(|(_, response)| response.initialized) {
                return false;
            }
            responses.retain(|(address, response)| is_configured(settings, address, response));
            let have = responses.len() + 1;
            if have >= majority {
                return true;
            }
            if round % ROUNDS_PER_LOG_MESSAGE == 0 {
                tracing::info!(
                    have,
                    majority,
                    "waiting for a majority of the metadata nodes to form the cluster"
                );
            }
            round += 1;
            tokio::time::sleep(HANDSHAKE_INTERVAL).await;
        }
    }

    /// Takes part in forming a new cluster.
    async fn form(&self) -> Result<(), RaftNodeError> {
        self.local.update_dir(|dir| dir.set_complete(true)).await?;
        failpoint::hit(Failpoint::BootstrapStarted);
        let raft = self.start_raft().await?;
        self.become_full_member(raft);
        let founders = &self.local.settings().peers;
        let first = founders.iter().min_by_key(|peer| peer.raft_id);
        if let Some(first) = first.filter(|peer| peer.raft_id < self.local.id()) {
            tracing::info!(
                first = first.name,
                address = first.address,
                "waiting for the node with the lowest id to form the cluster"
            );
            return Ok(());
        }
        tracing::info!(members = founders.len(), "forming the cluster");
        let members = founders.iter().map(|peer| (peer.raft_id, peer.to_node()));
        match raft.initialize(members.collect::<BTreeMap<_, _>>()).await {
            // Another node's membership arrived first.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(RaftNodeError::raft(error)),
        }
    }

    /// Replicates the cluster's data and makes this node a full member once it has caught up.
    async fn join(&self) -> Result<(), RaftNodeError> {
        tracing::info!(
            "this node has no data or incomplete data; it will join after catching up with the \
             cluster"
        );
        self.local.update_dir(|dir| dir.set_complete(false)).await?;
        failpoint::hit(Failpoint::JoinStarted);
        let mut round = 0;
        let raft = loop {
            let responses = self.peers.handshake_others().await;
            match find_recovery_leader(self.local.me(), &self.peers, &responses) {
                Ok(leader) => {
                    let raft = self.follow(leader).await?;
                    if catch_up(raft, leader).await {
                        break raft;
                    }
                }
                Err(missing) => {
                    if round % ROUNDS_PER_LOG_MESSAGE == 0 {
                        tracing::info!("waiting to join: {missing}");
                    }
                    round += 1;
                    tokio::time::sleep(HANDSHAKE_INTERVAL).await;
                }
            }
        };
        failpoint::hit(Failpoint::JoinCaughtUp);
        self.local.update_dir(|dir| dir.set_complete(true)).await?;
        self.become_full_member(raft);
        tracing::info!("this node has caught up and is now a full member");
        Ok(())
    }

    /// Step 2 of joining. Starts Raft unless an earlier attempt has.
    async fn follow(&self, leader: &HandshakeResponse) -> Result<&Raft, RaftNodeError> {
        if let Some(cluster) = ClusterId::from_slice(&leader.cluster_id) {
            self.local
                .adopt_cluster(cluster, leader.epoch, &leader.name)
                .await?;
            feature_version::check_peer(self.local.settings(), leader)?;
        }
        if let Ok(raft) = self.consensus.raft() {
            return Ok(raft);
        }
        let leader_vote = Vote::new_committed(leader.term, leader.raft_id);
        let mut log = self.log.clone();
        if log.vote().is_none_or(|vote| vote < leader_vote) {
            log.save_vote(&leader_vote)
                .await
                .map_err(RaftNodeError::raft)?;
            failpoint::hit(Failpoint::JoinVoted);
        }
        self.start_raft().await
    }
}

/// Enables elections once every leader lease that this node granted before its restart has expired.
/// (A leader lease is a promise not to vote for another node.) Then lowers the lease duration in
/// the identity file to the configured duration.
async fn enable_elections(local: Arc<LocalNode>, raft: Raft) {
    // A sole voter cannot have granted a leader lease to another node.
    let me = local.id();
    let is_sole_voter =
        raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([me]));
    if matches!(is_sole_voter.await, Ok(true)) {
        raft.runtime_config().elect(true);
        // This fails only when the node is stopping.
        drop(raft.trigger().elect(false).await);
    }
    tokio::time::sleep_until(local.votes_from()).await;
    raft.runtime_config().elect(true);
    let leader_lease = local.settings().leader_lease();
    if local.dir().leader_lease() > leader_lease
        && let Err(error) = local
            .update_dir(move |dir| dir.set_leader_lease(leader_lease))
            .await
    {
        tracing::warn!(
            %error,
            "cannot update the recorded leader lease; after the next restart this node will wait \
             longer than necessary before voting"
        );
    }
}

/// Returns whether the responding node is the one configured at `address`.
fn is_configured(settings: &RaftSettings, address: &str, response: &HandshakeResponse) -> bool {
    let Some(peer) = settings.peers.iter().find(|peer| peer.address == *address) else {
        return false;
    };
    let expected = response.raft_id == peer.raft_id && response.name == peer.name;
    if !expected {
        tracing::warn!(
            address,
            expected = peer.name,
            found = response.name,
            "check --peers"
        );
    }
    expected
}

/// The reason why a node cannot join yet.
#[derive(Debug, thiserror::Error)]
enum JoinBlocker {
    #[error(
        "the data directory is empty, and no cluster member responds at [{}]. If its disk is not \
         mounted, mount it and restart this node. Otherwise list the current members with --join, \
         or run `dfs-meta restore` if none is left",
        addresses.join(", ")
    )]
    NoMember { addresses: Vec<String> },
    #[error("there is no leader at the moment")]
    NoLeader,
    #[error("{have} of {needed} required members respond")]
    NoQuorum { have: usize, needed: usize },
    #[error("the cluster has no id yet")]
    NoClusterId,
    #[error("this node is not a member of the cluster yet; run `dfsctl meta add {} {}`", .0.name, .0.address)]
    NotAdded(Member),
}

/// Step 1 of joining. Returns the leader's response, or the reason to keep waiting.
fn find_recovery_leader<'a>(
    me: &Member,
    peers: &Peers,
    responses: &'a [(String, HandshakeResponse)],
) -> Result<&'a HandshakeResponse, JoinBlocker> {
    // Consider only the newest cluster epoch. Nodes from before a restore may still be running.
    let epoch = responses.iter().map(|(_, response)| response.epoch).max();
    let initialized: Vec<_> = responses
        .iter()
        .map(|(_, response)| response)
        .filter(|response| response.initialized && Some(response.epoch) == epoch)
        .collect();
    let term = initialized
        .iter()
        .map(|response| response.term)
        .max()
        .unwrap_or(0);
    if initialized.is_empty() {
        return Err(JoinBlocker::NoMember {
            addresses: peers.addresses().into_iter().collect(),
        });
    }
    let leader = initialized
        .iter()
        .find(|response| response.leading && response.term == term);
    let leader = leader.ok_or(JoinBlocker::NoLeader)?;
    let voters: Vec<u64> = leader
        .members
        .iter()
        .filter(|member| member.voter)
        .map(|member| member.raft_id)
        .collect();
    let needed = voters.len() / 2 + 1;
    let have = initialized
        .iter()
        .filter(|response| voters.contains(&response.raft_id))
        .count();
    // A node that was never a voter has no vote or acknowledgement to recover.
    if leader.requester_is_voter && have < needed {
        return Err(JoinBlocker::NoQuorum { have, needed });
    }
    if leader.cluster_id.is_empty() {
        return Err(JoinBlocker::NoClusterId);
    }
    if !leader.requester_is_member {
        return Err(JoinBlocker::NotAdded(me.clone()));
    }
    Ok(leader)
}

/// Step 3 of joining. Returns `false` if the node has not caught up yet and should ask the leader
/// again.
async fn catch_up(raft: &Raft, leader: &HandshakeResponse) -> bool {
    let target = leader.last_log_index;
    tracing::info!(target, leader = leader.name, "catching up");
    raft.wait(Some(CATCH_UP_TIMEOUT))
        .applied_index_at_least(Some(target), "joining")
        .await
        .is_ok()
}

/// Proposes a cluster id while this node leads a cluster that has none. The first proposal wins.
pub(crate) async fn init_cluster(
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    proposer: Arc<Proposer>,
) {
    let settings = local.settings();
    let retention_ns = i64::try_from(settings.trash_retention.as_nanos()).unwrap_or(i64::MAX);
    while local.cluster().id().is_none() {
        if consensus.leading().is_ok() {
            let mut commands = vec![
                Command::InitCluster(v1::LogInitCluster {
                    cluster_id: id_bytes(ClusterId::random().as_bytes()),
                    settings: Some(settings.cluster.into()),
                }),
                Command::SetTrashRetentionNs(retention_ns),
            ];
            // A new cluster adopts this node's trust bundle, with its certificate authorities. A
            // malformed bundle is left out here, and reported by the leader's `security` task.
            let seed = Command::SeedSecurity(v1::TrustBundle {
                version: 0,
                ..local.credentials().trust_bundle()
            });
            commands.extend(dfs_fsm::command::validate(&seed).is_ok().then_some(seed));
            if let Err(error) = proposer.init_cluster(commands).await {
                tracing::info!(%error, "cannot initialize the cluster; retrying");
            }
        }
        tokio::time::sleep(INIT_CHECK_INTERVAL).await;
    }
}
