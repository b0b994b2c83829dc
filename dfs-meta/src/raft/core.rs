//! The state shared by the tasks of the local Raft node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;
use dfs_rpc::security::{Credentials, Dialer};
use openraft::{ServerState, async_runtime::WatchReceiver as _};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Leadership, RaftNodeError,
    data_dir::DataDir,
    freshness::StateFreshness,
    lease::ReadLease,
    peers::{ClusterIdentity, Peers, SharedClusterIdentity},
    proposer::Proposal,
    settings::RaftSettings,
    types::{MetaNode, Raft, RaftId, StoredMembership, Vote},
};
use crate::{clock::ClusterClock, store::StateMachine, wal::LogStore};

/// Maximum time for which a request waits for a leader transfer.
const TRANSFER_WAIT: Duration = Duration::from_secs(2);

/// The node's progress towards full membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// The node does not know yet whether a cluster exists, and only responds to handshakes.
    Starting,
    /// The node is new or lost its data. It receives entries, but does not vote until it has all
    /// that it may have acknowledged earlier.
    Joining,
    /// The node is a full member.
    Member,
}

/// The components of the local Raft node, and the signals between its tasks.
pub(crate) struct RaftNodeState {
    pub(super) settings: RaftSettings,
    pub(super) credentials: Credentials,
    /// Random id that distinguishes this process from others that claim to be the same node.
    pub(super) incarnation: u64,
    pub(super) dir: Arc<DataDir>,
    pub(super) cluster: SharedClusterIdentity,
    pub(super) peers: Peers,
    pub(super) log: LogStore,
    pub(super) state_machine: StateMachine,
    pub(super) clock: ClusterClock,
    /// Set once the node knows whether to form, join or resume a cluster.
    pub(super) raft: OnceLock<Raft>,
    pub(super) phase: watch::Sender<Phase>,
    /// Until this instant the node neither votes nor campaigns, because a lease that it granted
    /// before its restart may still be valid.
    pub(super) votes_from: Instant,
    pub(super) lease: ReadLease,
    pub(super) freshness: StateFreshness,
    /// Whether a quorum has recently confirmed this node as the leader.
    pub(super) confirmed: watch::Sender<bool>,
    pub(super) leadership: watch::Sender<Leadership>,
    /// Whether a leader transfer is in progress. Requests wait until it ends.
    pub(super) transferring: watch::Sender<bool>,
    /// Serializes membership changes and leader transfers.
    pub(super) membership_lock: tokio::sync::Mutex<()>,
    /// Notified when a peer reports that the membership has changed.
    pub(super) membership_changed: Notify,
    pub(super) proposals: mpsc::Sender<Proposal>,
    pub(super) cancel: CancellationToken,
    pub(super) tasks: TaskTracker,
    /// Member addresses learned from handshakes.
    discovered_addresses: Mutex<BTreeSet<String>>,
    /// The term in which this node may serve; 0 if it may not.
    serving_term: AtomicU64,
    /// The first fatal error.
    fatal: watch::Sender<Option<Arc<RaftNodeError>>>,
}

impl RaftNodeState {
    pub(super) fn new(
        settings: RaftSettings,
        credentials: Credentials,
        dir: DataDir,
        log: LogStore,
        state_machine: StateMachine,
        votes_from: Instant,
        proposals: mpsc::Sender<Proposal>,
    ) -> Self {
        let cluster = Arc::new(ClusterIdentity::new(dir.cluster(), dir.epoch()));
        Self {
            incarnation: rand::random(),
            peers: Peers::new(cluster.clone(), &settings, Dialer::to_meta(&credentials)),
            credentials,
            dir: Arc::new(dir),
            cluster,
            log,
            state_machine,
            clock: ClusterClock::default(),
            raft: OnceLock::new(),
            phase: watch::Sender::new(Phase::Starting),
            votes_from,
            lease: ReadLease::default(),
            freshness: StateFreshness::default(),
            confirmed: watch::Sender::new(false),
            leadership: watch::Sender::new(Leadership::default()),
            transferring: watch::Sender::new(false),
            membership_lock: tokio::sync::Mutex::default(),
            membership_changed: Notify::new(),
            proposals,
            cancel: CancellationToken::new(),
            tasks: TaskTracker::new(),
            discovered_addresses: Mutex::default(),
            serving_term: AtomicU64::new(0),
            fatal: watch::Sender::new(None),
            settings,
        }
    }

    /// Builds the error for a request that only the leader can serve.
    pub(super) fn not_leader(&self) -> RpcError {
        let leadership = self.leadership.borrow();
        if leadership.is_leader {
            // This node still considers itself the leader but could not confirm it.
            return RpcError::new(ErrorCode::Unavailable, "the leader is being replaced");
        }
        let leader = leadership
            .leader
            .as_ref()
            .filter(|leader| leader.raft_id != self.settings.me.raft_id);
        let mut error = RpcError::from(ErrorCode::NotLeader);
        error.leader = leader.map(|leader| leader.address.clone());
        error
    }

    /// Returns the term in which this node may serve, or the error for the client.
    pub(super) fn serving(&self) -> Result<u64, RpcError> {
        match self.serving_term.load(Ordering::Acquire) {
            0 if self.is_elected() => Err(RpcError::new(
                ErrorCode::Unavailable,
                "the leader is not ready yet",
            )),
            0 => Err(self.not_leader()),
            term => Ok(term),
        }
    }

    /// Publishes a change of the leadership.
    pub(super) fn set_leadership(&self, leadership: Leadership) {
        let term = if leadership.is_leader {
            leadership.term
        } else {
            0
        };
        self.serving_term.store(term, Ordering::Release);
        self.leadership.send_if_modified(|current| {
            let is_changed = *current != leadership;
            *current = leadership;
            is_changed
        });
    }

    /// Whether this node is the published leader, even if it is not ready to serve.
    fn is_elected(&self) -> bool {
        let leadership = self.leadership.borrow();
        leadership
            .leader
            .as_ref()
            .is_some_and(|leader| leader.raft_id == self.settings.me.raft_id)
    }

    /// Returns the vote and the membership if openraft is in the leader state.
    pub(super) fn leading(&self) -> Option<(Vote, Arc<StoredMembership>)> {
        let metrics = self.raft.get()?.metrics();
        let metrics = metrics.borrow_watched();
        // The reported vote is the last flushed one, so it may lag behind the state.
        let own_vote = Vote::new_committed(metrics.current_term, self.settings.me.raft_id);
        (metrics.state == ServerState::Leader && metrics.vote == own_vote)
            .then(|| (own_vote, metrics.membership_config.clone()))
    }

    /// Returns the effective membership, which is empty until Raft has started.
    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        self.raft
            .get()
            .map(|raft| raft.metrics().borrow_watched().membership_config.clone())
            .unwrap_or_default()
    }

    /// On the leader, returns the highest index known to be replicated on `id`.
    pub(super) fn matched_index(&self, id: RaftId) -> Option<u64> {
        let metrics = self.raft.get()?.metrics();
        let metrics = metrics.borrow_watched();
        let matched = *metrics.replication.as_ref()?.get(&id)?;
        matched.map(|log_id| log_id.index)
    }

    /// Fails if the disk of the log is stalled.
    pub(super) fn check_disk(&self) -> Result<(), RpcError> {
        if self.log.stall_time() > self.settings.disk_stall_timeout() {
            let message = format!("the disk of {} does not respond", self.settings.me.name);
            return Err(RpcError::new(ErrorCode::Unavailable, message));
        }
        Ok(())
    }

    /// Waits for a leader transfer to end, so that the client is redirected to the new leader
    /// instead of getting an error.
    pub(super) async fn wait_for_transfer(&self) {
        if *self.transferring.borrow() {
            let mut changes = self.transferring.subscribe();
            // The caller checks the leadership again in any case.
            drop(tokio::time::timeout(TRANSFER_WAIT, changes.wait_for(|now| !now)).await);
        }
    }

    /// Records member addresses learned from a handshake.
    pub(super) fn add_addresses(&self, addresses: impl IntoIterator<Item = String>) {
        self.discovered_addresses.lock().extend(addresses);
    }

    /// Returns all addresses at which other metadata nodes may be found.
    pub(super) fn addresses(&self) -> BTreeSet<String> {
        let settings = &self.settings;
        let mut all = self.discovered_addresses.lock().clone();
        all.extend(settings.peers.iter().map(|peer| peer.address.clone()));
        all.extend(settings.join.iter().cloned());
        for (id, node) in self.membership().nodes() {
            if *id != settings.me.raft_id {
                all.insert(self.peers.member(*id, Some(node)).address);
            }
        }
        all.remove(&settings.me.address);
        all
    }

    /// Reports a fatal error. Only the first one is kept.
    pub(super) fn fail(&self, error: RaftNodeError) {
        self.fatal
            .send_if_modified(|fatal| fatal.is_none() && fatal.replace(Arc::new(error)).is_none());
    }

    /// Waits for a fatal error.
    pub(super) async fn failed(&self) -> Arc<RaftNodeError> {
        let mut fatal = self.fatal.subscribe();
        let error = fatal
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|error| error.clone());
        error.expect("the sender lives as long as `self`")
    }

    /// Returns the configured peers as the initial membership.
    pub(super) fn initial_members(&self) -> BTreeMap<RaftId, MetaNode> {
        self.settings
            .peers
            .iter()
            .map(|peer| {
                let node = MetaNode {
                    name: peer.name.clone(),
                    address: peer.address.clone(),
                };
                (peer.raft_id, node)
            })
            .collect()
    }
}
