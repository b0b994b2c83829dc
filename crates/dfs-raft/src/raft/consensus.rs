//! The openraft instance, and this node's view of the leadership.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use openraft::{ServerState, async_runtime::WatchReceiver as _};
use tokio::sync::watch;

use super::{log::applier::Applier, settings::Member};
use crate::raft_types::{RaftId, RaftMetrics, StoredMembership, TypeConfig, Vote, index_or_zero};

/// Maximum time for which a request waits for a leader transfer.
const TRANSFER_WAIT: Duration = Duration::from_secs(2);

pub(super) type Raft = openraft::Raft<TypeConfig, Applier>;

/// This node's view of the leadership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    /// The current Raft term.
    pub term: u64,
    /// Whether this node is the leader and ready to serve: it has applied an entry of its own term,
    /// so its state contains every acknowledged change. Becomes false when another leader is known
    /// or the quorum is lost.
    pub is_leader: bool,
    /// The leader, if one is known.
    pub leader: Option<Member>,
}

/// Holds the openraft instance, and the [`Leadership`] that the module `leadership` derives from
/// its metrics. openraft is started only when the node knows whether to form, join or resume a
/// cluster.
pub(crate) struct Consensus {
    me: RaftId,
    raft: OnceLock<Raft>,
    leadership: watch::Sender<Leadership>,
    /// Whether a leader transfer is in progress. Requests wait until it ends.
    is_transferring: watch::Sender<bool>,
}

impl Consensus {
    pub(super) fn new(me: RaftId) -> Self {
        Self {
            me,
            raft: OnceLock::new(),
            leadership: watch::Sender::default(),
            is_transferring: watch::Sender::new(false),
        }
    }

    pub(super) fn set_raft(&self, raft: Raft) -> &Raft {
        self.raft.get_or_init(|| raft)
    }

    /// Returns the openraft instance, or `Unavailable` if it has not started yet.
    pub(super) fn raft(&self) -> Result<&Raft, RpcError> {
        self.raft
            .get()
            .ok_or_else(|| unavailable("the node is starting"))
    }

    /// Runs `read` on openraft's metrics. Returns `None` until Raft has started.
    pub(super) fn metrics<R>(&self, read: impl FnOnce(&RaftMetrics) -> R) -> Option<R> {
        let metrics = self.raft.get()?.metrics();
        Some(read(&metrics.borrow_watched()))
    }

    /// Returns the effective membership: the newest one in the log, whether or not it is committed.
    /// It is empty until Raft has started.
    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        self.metrics(|metrics| metrics.membership_config.clone())
            .unwrap_or_default()
    }

    /// Whether this node is a voter in the effective membership.
    pub(super) fn is_voter(&self) -> bool {
        self.membership().voter_ids().any(|id| id == self.me)
    }

    /// On the leader, returns the highest index known to be replicated on `id`; otherwise 0.
    pub(super) fn matched_index(&self, id: RaftId) -> u64 {
        let matched = self.metrics(|metrics| *metrics.replication.as_ref()?.get(&id)?);
        index_or_zero(matched.flatten())
    }

    /// Returns the vote and the membership if openraft is in the leader state, even if this node
    /// may not serve yet.
    pub(super) fn leading(&self) -> Result<(Vote, Arc<StoredMembership>), RpcError> {
        let leading = self.metrics(|metrics| {
            // The metrics report the vote that was last flushed to disk, which may be older than
            // `metrics.state`.
            let own_vote = Vote::new_committed(metrics.current_term, self.me);
            (metrics.state == ServerState::Leader && metrics.vote == own_vote)
                .then(|| (own_vote, metrics.membership_config.clone()))
        });
        leading.flatten().ok_or_else(|| self.not_leader())
    }

    /// Publishes the leadership, and wakes the subscribers if it has changed.
    pub(super) fn publish(&self, leadership: Leadership) {
        self.leadership.send_if_modified(|current| {
            let is_changed = *current != leadership;
            *current = leadership;
            is_changed
        });
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// The published leader, if one is known.
    pub(super) fn leader(&self) -> Option<Member> {
        self.leadership.borrow().leader.clone()
    }

    /// Whether this node may serve as the leader.
    pub(super) fn is_serving(&self) -> bool {
        self.leadership.borrow().is_leader
    }

    /// Returns the term in which this node may serve, or the error for the client.
    pub(super) fn serving_term(&self) -> Result<u64, RpcError> {
        let leadership = self.leadership.borrow();
        match &leadership.leader {
            _ if leadership.is_leader => Ok(leadership.term),
            Some(leader) if leader.raft_id == self.me => {
                Err(unavailable("the leader is not ready yet"))
            }
            leader => Err(redirect_to(leader.as_ref())),
        }
    }

    /// Like [`Consensus::serving_term`], but first waits for a leader transfer to end, so that the
    /// client is redirected to the new leader instead of getting an error.
    pub(super) async fn admit(&self) -> Result<u64, RpcError> {
        if *self.is_transferring.borrow() {
            let mut changes = self.is_transferring.subscribe();
            // If the transfer takes too long, the request proceeds under the current leadership.
            drop(tokio::time::timeout(TRANSFER_WAIT, changes.wait_for(|now| !now)).await);
        }
        self.serving_term()
    }

    /// Builds the error for a request that only the leader can serve.
    pub(super) fn not_leader(&self) -> RpcError {
        let leadership = self.leadership.borrow();
        if leadership.is_leader {
            // This node still considers itself the leader but could not confirm it.
            return unavailable("the leader is being replaced");
        }
        let leader = leadership.leader.as_ref();
        redirect_to(leader.filter(|leader| leader.raft_id != self.me))
    }

    /// Makes [`Consensus::admit`] wait until the result is dropped.
    pub(super) fn pause_requests(&self) -> RequestPause<'_> {
        self.is_transferring.send_replace(true);
        RequestPause(&self.is_transferring)
    }
}

/// Resumes requests when it is dropped, even if the leader transfer is cancelled.
pub(super) struct RequestPause<'a>(&'a watch::Sender<bool>);

impl Drop for RequestPause<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

fn redirect_to(leader: Option<&Member>) -> RpcError {
    let mut error = RpcError::from(ErrorCode::NotLeader);
    error.leader = leader.map(|leader| leader.address.clone());
    error
}

/// Builds an error that tells the client to retry.
pub(super) fn unavailable(message: impl Into<String>) -> RpcError {
    RpcError::new(ErrorCode::Unavailable, message)
}
