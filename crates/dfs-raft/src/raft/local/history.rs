//! Protects committed log entries from a leader that was started from an old copy of its data, for
//! example from a disk image. Such a leader has a different *history*, or sequence of log entries,
//! than the cluster had.
//!
//! A follower cannot tell whether the last entries in its log were committed. If a new leader lacks
//! them, either they were never committed, or the leader was elected by nodes with old data and
//! this follower has the only copy. The storage nodes can tell the two cases apart, because they
//! remember the last log position that they have seen (ADR 0034). Every Raft message therefore
//! carries a status that says whether the storage nodes have confirmed the sender's history, or
//! have seen entries that the sender lacks (`Disputed`):
//!
//! | the leader's [`HistoryStatus`] | a follower with entries that the leader lacks |
//! |---|---|
//! | `Confirmed` | discards them |
//! | `Unconfirmed` | keeps them, and waits |
//! | `Stalled` | discards them, because storage nodes cannot report to a leader without a quorum |
//! | `Disputed` | keeps them, until an administrator rescues this node or accepts the loss |
//!
//! A waiting follower still acknowledges heartbeats, so the leader keeps its read lease. If the
//! leader cannot commit entries without that follower, its status becomes `Stalled`, and the
//! follower gives way. Recovery from an ordinary crash therefore never needs an administrator.
//!
//! A metadata node that has *applied* entries that the leader lacks knows that they were committed.
//! Like a storage node, it is then a *witness* that the leader runs from old data. The leader
//! learns of those entries from the witness's handshake response.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use dfs_fsm::{MetaState, StorageNode};
use dfs_proto::{
    status::RpcError,
    v1::{HistoryStatus, TimelineStanding},
};
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    raft_types::{LogId, Vote},
    store::StateMachine,
    timeline::TimelineEntry,
    wal::LogStore,
};

/// The error code with which a follower refuses to discard log entries. The leader does not count
/// this error as a sign that the follower is down.
pub(crate) const KEEPS_ENTRIES: ErrorCode = ErrorCode::PreconditionFailed;

/// What this process knows about whether its metadata is current. The knowledge is kept across Raft
/// terms.
pub struct HistoryTrust {
    log: LogStore,
    state_machine: StateMachine,
    /// How long an entry may stay uncommitted before the leader is stalled.
    stall_limit: Duration,
    is_established: AtomicBool,
    has_logged_dispute: AtomicBool,
    awaited: Mutex<Option<AwaitedCommit>>,
    /// See [`Self::take_witnesses`].
    witnesses: Mutex<BTreeMap<String, HistoryWitness>>,
}

/// Another metadata node's evidence that this node may lack committed entries.
#[derive(Clone, Copy, Debug)]
pub struct HistoryWitness {
    /// The last log entry that the other node has applied.
    pub entry: TimelineEntry,
    /// The cluster epoch in which an administrator last accepted a loss of changes, as far as the
    /// other node knows. If a loss has been accepted since then, the evidence no longer counts.
    pub accepted_epoch: u64,
}

/// The last log index and the vote at the instant `since`. A leader is stalled if that index stays
/// uncommitted for too long.
#[derive(Clone, Copy)]
struct AwaitedCommit {
    vote: Option<Vote>,
    index: Option<u64>,
    since: Instant,
}

impl HistoryTrust {
    pub(crate) fn new(log: LogStore, state_machine: StateMachine, stall_limit: Duration) -> Self {
        Self {
            log,
            state_machine,
            stall_limit,
            is_established: AtomicBool::new(false),
            has_logged_dispute: AtomicBool::new(false),
            awaited: Mutex::default(),
            witnesses: Mutex::default(),
        }
    }

    /// Records that the metadata of this process is current.
    pub fn establish(&self) {
        self.is_established.store(true, Ordering::Relaxed);
    }

    /// Returns whether the metadata of this process is known to be current.
    pub fn is_established(&self) -> bool {
        self.is_established.load(Ordering::Relaxed)
    }

    /// Records that the metadata node `name` has applied an entry that this node has not.
    pub(crate) fn record_witness(&self, name: &str, witness: HistoryWitness) {
        self.witnesses.lock().insert(name.to_owned(), witness);
    }

    /// Removes and returns the evidence from [`HistoryWitness`]es, by node name. A witness may only
    /// have been slightly ahead of this node. But a leader that has applied a later index, and
    /// still lacks the witness's entry, runs from old data.
    pub fn take_witnesses(&self) -> BTreeMap<String, HistoryWitness> {
        std::mem::take(&mut self.witnesses.lock())
    }

    /// Returns the status for a message to another node.
    pub(crate) fn status(&self) -> HistoryStatus {
        let applied = self.state_machine.published();
        if is_disputed(applied.state()) {
            HistoryStatus::Disputed
        } else if self.is_established() || !has_witnesses(applied.state()) {
            HistoryStatus::Confirmed
        } else if self.is_stalled() {
            HistoryStatus::Stalled
        } else {
            HistoryStatus::Unconfirmed
        }
    }

    /// Whether the end of the log, as noted by an earlier call, has stayed uncommitted for
    /// `stall_limit`. A leader calls this for every heartbeat, so no timer is needed.
    fn is_stalled(&self) -> bool {
        let vote = self.log.vote();
        let mut awaited = self.awaited.lock();
        if let Some(awaited) = *awaited
            && awaited.vote == vote
            && self.log.committed_index() < awaited.index
        {
            return awaited.since.elapsed() >= self.stall_limit;
        }
        *awaited = Some(AwaitedCommit {
            vote,
            index: self.log.last_index(),
            since: Instant::now(),
        });
        false
    }

    /// Records a message from the current leader. `leader` is its status, and `committed` is a
    /// committed entry of its own term.
    ///
    /// If the storage nodes have confirmed the leader and this node has that entry, this node is
    /// current too. If it becomes the next leader, it then need not wait for a confirmation of its
    /// own. That could take seconds, because the storage nodes must first notice that the old
    /// leader has gone silent.
    pub(crate) fn record_leader(&self, leader: HistoryStatus, committed: LogId) {
        if leader == HistoryStatus::Confirmed
            && !self.is_established()
            && self.log.id_at(committed.index) == Some(committed)
        {
            self.establish();
        }
    }

    /// Checks that a leader with this status may make this node discard entries.
    pub(crate) fn check_discard(&self, leader: HistoryStatus) -> Result<(), RpcError> {
        let cause = match leader {
            HistoryStatus::Confirmed | HistoryStatus::Stalled => return Ok(()),
            // This node has applied the entry that marks the history as disputed. It therefore
            // shares the leader's history, and has none of the entries that the leader has lost.
            _ if self.state_machine.read_local(is_disputed) => return Ok(()),
            HistoryStatus::Unconfirmed => "the storage nodes have not confirmed the leader yet",
            HistoryStatus::Disputed => {
                if !self.has_logged_dispute.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        last_index = self.log.last_index(),
                        "keeping log entries that the leader lacks, because it runs from old data; \
                         see `dfsctl safe-mode status`"
                    );
                }
                "the storage nodes have seen metadata that the leader lacks"
            }
        };
        let message = format!("cannot discard log entries that may be committed: {cause}");
        Err(RpcError::new(KEEPS_ENTRIES, message))
    }
}

/// Returns whether the cluster is in safe mode because storage nodes have seen another history.
pub fn is_disputed(metadata: &MetaState) -> bool {
    let safe_mode = metadata.cluster().header().safe_mode.as_ref();
    safe_mode.is_some_and(|state| state.timeline_conflict)
}

/// Returns, for a handshake, whether the history of `metadata` is disputed, and when an
/// administrator last accepted a loss of changes.
pub(crate) fn standing(metadata: &MetaState) -> TimelineStanding {
    TimelineStanding {
        is_disputed: is_disputed(metadata),
        accepted_epoch: metadata.cluster().header().accepted_epoch,
    }
}

/// Returns whether entries that the metadata node `witness` has applied, and that `leader` lacks,
/// are evidence that the leader runs from old data. Each node is given as its [`standing`] and the
/// log index of its membership.
///
/// They are no evidence if the witness itself runs from old data: its own history is disputed, or
/// its membership is older than the leader's. They are not needed if the leader's history is
/// already disputed, or if an administrator has accepted their loss.
pub(crate) fn may_testify(
    witness: (TimelineStanding, u64),
    leader: (TimelineStanding, u64),
) -> bool {
    let (witness, witness_membership) = witness;
    let (leader, leader_membership) = leader;
    !witness.is_disputed
        && !leader.is_disputed
        && witness.accepted_epoch >= leader.accepted_epoch
        && witness_membership >= leader_membership
}

/// Returns whether any storage node could confirm or dispute the history.
pub fn has_witnesses(metadata: &MetaState) -> bool {
    metadata
        .cluster()
        .nodes()
        .iter()
        .any(StorageNode::is_member)
}
