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
//! wait for it. A node started with `--join` never forms a cluster.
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

use std::{sync::Arc, time::Duration};

use dfs_common::ClusterId;
use dfs_fsm::{Command, SecurityChange};
use dfs_proto::v1::{HandshakeRequest, HandshakeResponse};
use dfs_rpc::transport::check_address;
use dfs_sys::failpoint::{self, Failpoint};
use futures::future::join_all;
use openraft::{
    RaftLogReader as _,
    errors::{InitializeError, RaftError},
    storage::RaftLogStorage as _,
};

use super::{
    RaftNodeError,
    core::{Phase, RaftNodeState},
    data_dir::DataDir,
    feature_version, identity, leadership,
    network::NetworkFactory,
    proposer, refill,
    types::{Raft, Vote},
};

/// Interval between two handshake rounds.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout of a handshake. A leader runs a quorum round before it responds.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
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

/// Starts Raft on an established member.
pub(crate) async fn resume(core: &Arc<RaftNodeState>) -> Result<(), RaftNodeError> {
    start_raft(core).await?;
    become_member(core);
    core.tasks.spawn(identity::watch(core.clone()));
    core.tasks.spawn(init_cluster(core.clone()));
    Ok(())
}

/// Refills the store, and then starts the node as if the store had never been lost.
pub(crate) async fn refill_and_start(core: Arc<RaftNodeState>, startup: StartupState) {
    let started = match core.cancel.run_until_cancelled(refill::run(&core)).await {
        None => return,
        Some(Ok(())) if startup == StartupState::Established => resume(&core).await,
        Some(Ok(())) => return form_or_join(core, startup).await,
        Some(Err(error)) => Err(error),
    };
    if let Err(error) = started {
        core.fail(error);
    }
}

/// Forms or joins a cluster on a node that has no data or incomplete data.
pub(crate) async fn form_or_join(core: Arc<RaftNodeState>, startup: StartupState) {
    let entered = async {
        match startup {
            StartupState::Fresh if core.settings.join.is_empty() && form(&core).await? => {}
            StartupState::Fresh | StartupState::Joining | StartupState::Established => {
                join(&core).await?
            }
        }
        Ok::<_, RaftNodeError>(())
    };
    let entered = tokio::select! {
        () = core.cancel.cancelled() => return,
        entered = entered => entered,
    };
    match entered {
        Ok(()) => {
            core.tasks.spawn(identity::watch(core.clone()));
            init_cluster(core).await;
        }
        Err(error) => core.fail(error),
    }
}

/// Enables elections once all leases granted before the restart have expired, and then lowers the
/// recorded leader lease to the configured one.
async fn enable_elections(core: Arc<RaftNodeState>) {
    let Some(raft) = core.raft.get() else { return };
    // A sole voter cannot have granted a lease to another node.
    let me = core.settings.me.raft_id;
    let is_sole_voter =
        raft.with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([me]));
    if matches!(is_sole_voter.await, Ok(true)) {
        raft.runtime_config().elect(true);
        // This fails only when the node is stopping.
        drop(raft.trigger().elect(false).await);
    }
    tokio::select! {
            () = core.cancel.cancelled() => return,
            () = tokio::time::sleep_until(core.votes_from) => {}
    }
    raft.runtime_config().elect(true);
    let lease = core.settings.leader_lease();
    if core.dir.leader_lease() > lease
        && let Err(error) = update_identity(&core, move |dir| dir.set_leader_lease(lease)).await
    {
        tracing::warn!(
                    %error,
                    "cannot update the recorded leader lease; after the next restart this node will wait \
                     longer than necessary before voting"
        );
    }
}

fn become_member(core: &Arc<RaftNodeState>) {
    core.phase.send_replace(Phase::Member);
    core.tasks.spawn(enable_elections(core.clone()));
}

async fn start_raft(core: &Arc<RaftNodeState>) -> Result<Raft, RaftNodeError> {
    let config = core
        .settings
        .openraft()
        .validate()
        .map_err(RaftNodeError::raft)?;
    let mut log = core.log.clone();
    if let Some(snapshot) = core.state_machine.applied() {
        // A state from another node may end in a term that this node has not seen. The leader of
        // that term was elected, and openraft expects no entry to be ahead of the vote.
        let leader = snapshot.leader_id;
        let vote = log.read_vote().await.map_err(RaftNodeError::raft)?;
        if vote.map_or(0, |vote| vote.leader_id.term) < leader.term {
            log.save_vote(&Vote::new_committed(leader.term, leader.node_id))
                .await
                .map_err(RaftNodeError::raft)?;
        }
        log.align_with_snapshot(snapshot)
            .await
            .map_err(RaftNodeError::raft)?;
    }
    let raft = Raft::new(
        core.settings.me.raft_id,
        Arc::new(config),
        NetworkFactory::new(core.clone()),
        log,
        core.state_machine.clone(),
    )
    .await
    .map_err(RaftNodeError::raft)?;
    let raft = core.raft.get_or_init(|| raft).clone();
    core.tasks
        .spawn(leadership::run(core.clone(), raft.clone()));
    Ok(raft)
}

/// Waits until it is known whether a cluster exists. Returns `true` if none did and this node took
/// part in forming it.
async fn form(core: &Arc<RaftNodeState>) -> Result<bool, RaftNodeError> {
    let majority = core.settings.peers.len() / 2 + 1;
    let mut round = 0;
    loop {
        let mut responses = handshake_others(core).await;
        if responses.iter().any(|(_, response)| response.initialized) {
            return Ok(false);
        }
        responses.retain(|(address, response)| is_configured(core, address, response));
        if responses.len() + 1 >= majority {
            break;
        }
        if round % ROUNDS_PER_LOG_MESSAGE == 0 {
            let have = responses.len() + 1;
            tracing::info!(
                have,
                majority,
                "waiting for a majority of the metadata nodes to form the cluster"
            );
        }
        round += 1;
        tokio::time::sleep(HANDSHAKE_INTERVAL).await;
    }
    update_identity(core, |dir| dir.set_complete(true)).await?;
    failpoint::hit(Failpoint::BootstrapStarted);
    let raft = start_raft(core).await?;
    become_member(core);
    let me = core.settings.me.raft_id;
    if let Some(first) = core
        .settings
        .peers
        .iter()
        .min_by_key(|peer| peer.raft_id)
        .filter(|peer| peer.raft_id < me)
    {
        tracing::info!(
            first = first.name,
            address = first.address,
            "waiting for the node with the lowest id to form the cluster"
        );
    } else {
        tracing::info!(members = core.settings.peers.len(), "forming the cluster");
        match raft.initialize(core.initial_members()).await {
            // Another node's membership arrived first.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(RaftNodeError::raft(error)),
        }
    }
    Ok(true)
}

/// Returns whether the responding node is the one configured at `address`.
fn is_configured(core: &RaftNodeState, address: &str, response: &HandshakeResponse) -> bool {
    let Some(peer) = core
        .settings
        .peers
        .iter()
        .find(|peer| peer.address == *address)
    else {
        return false;
    };
    let expected = (response.raft_id, response.name.as_str()) == (peer.raft_id, peer.name.as_str());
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

/// Replicates the cluster's data and makes this node a full member once it has caught up.
async fn join(core: &Arc<RaftNodeState>) -> Result<(), RaftNodeError> {
    tracing::info!(
        "this node has no data or incomplete data; it will join after catching up with the \
         cluster"
    );
    update_identity(core, |dir| dir.set_complete(false)).await?;
    failpoint::hit(Failpoint::JoinStarted);
    core.phase.send_replace(Phase::Joining);
    let mut round = 0;
    loop {
        let responses = handshake_others(core).await;
        match find_recovery_leader(core, &responses) {
            Ok(leader) => {
                if catch_up(core, leader).await? {
                    break;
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
    }
    failpoint::hit(Failpoint::JoinCaughtUp);
    update_identity(core, |dir| dir.set_complete(true)).await?;
    become_member(core);
    tracing::info!("this node has caught up and is now a full member");
    Ok(())
}

/// The reason why a node cannot join yet.
#[derive(Debug, thiserror::Error)]
enum JoinBlocker {
    #[error("no cluster member responds at {}; list the current members with --join", addresses.join(", "))]
    NoMember { addresses: Vec<String> },
    #[error("there is no leader at the moment")]
    NoLeader,
    #[error("{have} of {needed} required members respond")]
    NoQuorum { have: usize, needed: usize },
    #[error("the cluster has no id yet")]
    NoClusterId,
    #[error("this node is not a member of the cluster yet; run `dfsctl meta add {} {}`", .0.name, .0.address)]
    NotAdded(super::Member),
}

/// Step 1 of joining. Returns the leader's response, or the reason to keep waiting.
fn find_recovery_leader<'a>(
    core: &RaftNodeState,
    responses: &'a [(String, HandshakeResponse)],
) -> Result<&'a HandshakeResponse, JoinBlocker> {
    let initialized: Vec<_> = responses
        .iter()
        .map(|(_, response)| response)
        .filter(|response| response.initialized)
        .collect();
    let term = initialized
        .iter()
        .map(|response| response.term)
        .max()
        .unwrap_or(0);
    if initialized.is_empty() {
        return Err(JoinBlocker::NoMember {
            addresses: core.addresses().into_iter().collect(),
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
        return Err(JoinBlocker::NotAdded(core.settings.me.clone()));
    }
    Ok(leader)
}

/// Steps 2 and 3. Returns `false` if the node has not caught up yet and should ask the leader
/// again.
async fn catch_up(
    core: &Arc<RaftNodeState>,
    leader: &HandshakeResponse,
) -> Result<bool, RaftNodeError> {
    if let Some(cluster) = ClusterId::from_slice(&leader.cluster_id) {
        adopt_cluster(core, cluster, leader.epoch, &leader.name).await?;
        feature_version::check_peer(core, leader)?;
    }
    if core.raft.get().is_none() {
        let leader_vote = Vote::new_committed(leader.term, leader.raft_id);
        let mut log = core.log.clone();
        if log
            .read_vote()
            .await
            .map_err(RaftNodeError::raft)?
            .is_none_or(|vote| vote < leader_vote)
        {
            log.save_vote(&leader_vote)
                .await
                .map_err(RaftNodeError::raft)?;
            failpoint::hit(Failpoint::JoinVoted);
        }
        start_raft(core).await?;
    }
    let Some(raft) = core.raft.get() else {
        return Ok(false);
    };
    let wait = raft.wait(Some(CATCH_UP_TIMEOUT));
    let target = leader.last_log_index;
    tracing::info!(target, leader = leader.name, "catching up");
    Ok(wait
        .applied_index_at_least(Some(target), "joining")
        .await
        .is_ok())
}

async fn adopt_cluster(
    core: &Arc<RaftNodeState>,
    cluster: ClusterId,
    epoch: u64,
    peer: &str,
) -> Result<(), RaftNodeError> {
    if core.cluster.get().is_none() {
        core.cluster.set_epoch(epoch);
    }
    let ours = core.cluster.get_or_set(cluster);
    if ours != cluster {
        return Err(core
            .dir
            .other_cluster(ours, cluster, peer.to_owned())
            .into());
    }
    if core.cluster.epoch() != epoch {
        return Err(core.dir.stale_epoch(epoch, peer.to_owned()).into());
    }
    if core.dir.cluster() != Some(cluster) {
        update_identity(core, move |dir| dir.set_cluster(cluster, epoch)).await?;
    }
    Ok(())
}

pub(super) async fn update_identity(
    core: &RaftNodeState,
    f: impl FnOnce(&DataDir) -> Result<(), super::DataDirError> + Send + 'static,
) -> Result<(), RaftNodeError> {
    let dir = core.dir.clone();
    let updated = dfs_rpc::sim_hooks::spawn_blocking(move || f(&dir)).await;
    Ok(updated.map_err(RaftNodeError::task)??)
}

/// Builds this node's handshake request.
pub(super) fn handshake_request(core: &RaftNodeState) -> HandshakeRequest {
    let me = &core.settings.me;
    HandshakeRequest {
        raft_id: me.raft_id,
        name: me.name.clone(),
        address: me.address.clone(),
        established: *core.phase.borrow() == Phase::Member,
        cluster_id: core
            .cluster
            .get()
            .map(|id| bytes::Bytes::copy_from_slice(id.as_bytes()))
            .unwrap_or_default(),
        epoch: core.cluster.epoch(),
        membership_changed: false,
        incarnation: core.incarnation,
        recorded_address: recorded_address(core),
    }
}

/// Returns this node's address in its own copy of the membership, or an empty string.
pub(super) fn recorded_address(core: &RaftNodeState) -> String {
    core.membership()
        .get_node(&core.settings.me.raft_id)
        .map(|node| node.address.clone())
        .unwrap_or_default()
}

/// Like [`handshake_all`], but ignores processes that claim this node's id.
pub(super) async fn handshake_others(core: &RaftNodeState) -> Vec<(String, HandshakeResponse)> {
    let mut responses = handshake_all(core).await;
    responses.retain(|(_, response)| response.raft_id != core.settings.me.raft_id);
    responses
}

/// Sends a handshake to every known address. Returns the responses with their addresses, and
/// records the member addresses they list.
pub(super) async fn handshake_all(core: &RaftNodeState) -> Vec<(String, HandshakeResponse)> {
    let asked = core.addresses().into_iter().map(|address| async move {
        let response = core
            .peers
            .at(&address)
            .handshake(handshake_request(core), HANDSHAKE_TIMEOUT)
            .await
            .ok()?;
        // The address may be an alias of this node.
        let is_me = response.raft_id == core.settings.me.raft_id
            && response.incarnation == core.incarnation;
        (!is_me).then_some((address, response))
    });
    let responses: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    // A follower's list may be stale, but it leads to a node with a newer one.
    let named = responses.iter().flat_map(|(_, response)| &response.members);
    core.add_addresses(
        named
            .filter(|member| check_address(&member.address).is_ok())
            .map(|member| member.address.clone()),
    );

    responses
}

/// Proposes a cluster id while this node leads a cluster that has none. The first proposal wins.
async fn init_cluster(core: Arc<RaftNodeState>) {
    while core.cluster.get().is_none() {
        if let Some(raft) = core.raft.get()
            && core.leading().is_some()
        {
            let retention_ns =
                i64::try_from(core.settings.trash_retention.as_nanos()).unwrap_or(i64::MAX);
            let mut commands = vec![
                Command::InitCluster {
                    cluster_id: ClusterId::random(),
                    settings: core.settings.cluster,
                },
                Command::SetTrashRetention { retention_ns },
            ];
            // The leader's `security` task reports a malformed bundle.
            let seed = SecurityChange::try_from(core.credentials.trust_bundle());
            commands.extend(seed.map(Command::Security));
            let result = tokio::select! {
                () = core.cancel.cancelled() => return,
                result = proposer::init_cluster(&core, raft, commands) => result,
            };
            if let Err(error) = result {
                tracing::info!(%error, "cannot initialize the cluster; retrying");
            }
        }
        tokio::select! {
            () = core.cancel.cancelled() => return,
            () = tokio::time::sleep(INIT_CHECK_INTERVAL) => {}
        }
    }
}
