//! The shared state of the consensus node.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Leadership,
    data_dir::DataDir,
    lease::ReadLease,
    peers::{Peers, SharedClusterIdentity},
    proposer::Proposal,
    settings::RaftSettings,
    types::{MetaNode, Raft, RaftId},
};
use crate::{clock::ClusterClock, store::StateMachine, wal::LogStore};

/// Longest time for which a call waits for a handover of the leadership. Handovers normally end much sooner.
const TRANSFER_WAIT: Duration = Duration::from_secs(2);

/// How far the node is on its way to full membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// It does not know yet whether there is a cluster, and answers only Hello.
    Starting,
    /// It lost its data, or is new in an existing cluster. It receives entries, but has no vote until it has everything
    /// that it may have acknowledged before.
    Joining,
    /// It is a full member.
    Member,
}

/// Shared by all parts of the consensus node.
pub(crate) struct RaftNodeState {
    pub(crate) settings: RaftSettings,
    /// A random number that distinguishes this process from others that claim to be the same node.
    pub(crate) incarnation: u64,
    pub(crate) dir: Arc<DataDir>,
    pub(crate) cluster: SharedClusterIdentity,
    pub(crate) peers: Arc<Peers>,
    pub(crate) log: LogStore,
    pub(crate) state_machine: StateMachine,
    pub(crate) clock: ClusterClock,
    /// Set when the node has decided how to start.
    pub(crate) raft: OnceLock<Raft>,
    pub(crate) phase: watch::Sender<Phase>,
    /// Before this time, this node neither votes nor stands for election, because it may have promised a leader to
    /// follow it before the process restarted.
    pub(crate) votes_from: Instant,
    /// When a leader was last heard, on the clock of [`boot_now_ns`](dfs_daemon::clock::boot_now_ns).
    pub(crate) heard_ns: AtomicU64,
    pub(crate) lease: ReadLease,
    /// Whether the lease held recently.
    pub(crate) confirmed: watch::Sender<bool>,
    pub(crate) leadership: watch::Sender<Leadership>,
    /// The term in which this node stands for election because the previous leader asked it to, or 0. It marks its vote
    /// requests in this term, see the module `handover`.
    pub(crate) stands_in: Arc<AtomicU64>,
    /// Notified when the newest snapshot could not be read while it was sent to another node.
    pub(crate) bad_snapshot: Arc<Notify>,
    /// Whether this node is handing over its leadership. Calls wait until the new leader is known.
    pub(crate) transferring: watch::Sender<bool>,
    /// Held during a change of the membership, so that there is only one at a time.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
    /// Notified when another node says that the membership has changed.
    pub(crate) membership_changed: Notify,
    /// Addresses of members that other nodes have named, in addition to those in the configuration.
    pub(crate) discovered_addresses: Mutex<BTreeSet<String>>,
    /// The term in which this node may serve, 0 if it may not.
    pub(crate) serving_term: AtomicU64,
    pub(crate) proposals: mpsc::Sender<Proposal>,
    /// Why the node must stop.
    pub(crate) fatal: watch::Sender<Option<String>>,
    pub(crate) cancel: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl RaftNodeState {
    /// The error for a call that only the leader can answer.
    pub(crate) fn not_leader(&self) -> RpcError {
        let leadership = self.leadership.borrow();
        if leadership.is_leader {
            // This node believes that it leads, but could not confirm it.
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

    /// The term in which this node may serve now.
    ///
    /// # Errors
    /// The answer for the caller if this node may not serve.
    pub(crate) fn serving(&self) -> Result<u64, RpcError> {
        match self.serving_term.load(Ordering::Acquire) {
            0 if self.leads() => Err(RpcError::new(
                ErrorCode::Unavailable,
                "the leader is not ready yet",
            )),
            0 => Err(self.not_leader()),
            term => Ok(term),
        }
    }

    /// Waits while the leadership is being handed over, so that the caller learns of the new leader instead of getting
    /// an error.
    pub(crate) async fn wait_for_transfer(&self) {
        if *self.transferring.borrow() {
            let mut changes = self.transferring.subscribe();
            // The result does not matter, because the caller checks the leadership again.
            drop(tokio::time::timeout(TRANSFER_WAIT, changes.wait_for(|now| !now)).await);
        }
    }

    /// All addresses at which other metadata nodes may be.
    pub(crate) fn addresses(&self) -> BTreeSet<String> {
        let settings = &self.settings;
        let mut all = self.discovered_addresses.lock().clone();
        all.extend(settings.peers.iter().map(|peer| peer.address.clone()));
        all.extend(settings.join.iter().cloned());
        if let Some(raft) = self.raft.get() {
            let metrics = raft.metrics();
            let metrics = metrics.borrow();
            let members = metrics
                .membership_config
                .nodes()
                .filter(|(id, _)| **id != settings.me.raft_id);
            all.extend(members.map(|(id, node)| self.peers.member(*id, Some(node)).address));
        }
        all.remove(&settings.me.address);
        all
    }

    /// Whether this node believes that it is the leader, even if it is not ready to serve.
    fn leads(&self) -> bool {
        self.leadership
            .borrow()
            .leader
            .as_ref()
            .is_some_and(|leader| leader.raft_id == self.settings.me.raft_id)
    }

    /// Stops the node, with a message for its administrator.
    pub(crate) fn fail(&self, message: String) {
        self.fatal
            .send_if_modified(|fatal| fatal.is_none() && fatal.replace(message).is_none());
    }

    /// The configured members in openraft's form.
    pub(crate) fn initial_members(&self) -> std::collections::BTreeMap<RaftId, MetaNode> {
        let node = |peer: &super::Member| MetaNode {
            name: peer.name.clone(),
            address: peer.address.clone(),
        };
        self.settings
            .peers
            .iter()
            .map(|peer| (peer.raft_id, node(peer)))
            .collect()
    }
}
