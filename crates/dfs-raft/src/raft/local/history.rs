//! Whether this node's metadata is known to be current, and whether a leader may replace its entries.
//!
//! A node cannot tell whether the last entries in its log were committed. If a leader lacks them,
//! either they were not, or that leader was elected from old disk images and this node has the only
//! copy. Only the storage nodes can tell the two apart, so every message says what they have reported:
//!
//! | the leader's [`HistoryStatus`] | a follower with entries that the leader lacks |
//! |---|---|
//! | `Confirmed` | discards them |
//! | `Unconfirmed` | keeps them, and waits |
//! | `Stalled` | discards them, because storage nodes cannot report to a leader without a quorum |
//! | `Disputed` | keeps them, until an administrator rescues this node or accepts the loss |
//!
//! A waiting follower still acknowledges heartbeats. The leader therefore keeps its read lease, and
//! becomes `Stalled` if it needs that follower, so an ordinary crash never needs an administrator.
//!
//! A node that has *applied* such entries knows that they were committed. It is a witness against the
//! leader, like a storage node, and the handshakes take its word there.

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

/// The code of a refusal to discard entries. It says nothing about the reachability of the node.
pub(crate) const KEEPS_ENTRIES: ErrorCode = ErrorCode::PreconditionFailed;

/// What this process knows about its history. It is kept across Raft terms.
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

/// What another metadata node has said about its history.
#[derive(Clone, Copy, Debug)]
pub struct HistoryWitness {
    /// The last entry that it has applied.
    pub entry: TimelineEntry,
    /// The epoch of the last loss that it knows to have been accepted. A later one voids its word.
    pub accepted_epoch: u64,
}

/// The end of the log at some time.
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

    /// Takes the entries that other metadata nodes had applied before this one, by their names. A leader
    /// that still lacks one after it has applied a later entry runs from old data.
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

    /// Measures from call to call, which a leader makes with every heartbeat.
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

    /// Records a message of the current leader, which has the given status and has `committed` an entry
    /// of its own term.
    ///
    /// If the storage nodes have confirmed that leader and this node has the entry, this node is current
    /// too. Should it become the next leader, it need not wait for their heartbeats, which take seconds
    /// to find it if its predecessor has gone silent.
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
            // This node is on the disputed history itself, so it has nothing that the leader has lost.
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

/// Describes `metadata` for a handshake.
pub(crate) fn standing(metadata: &MetaState) -> TimelineStanding {
    TimelineStanding {
        is_disputed: is_disputed(metadata),
        accepted_epoch: metadata.cluster().header().accepted_epoch,
    }
}

/// Returns whether the word of one metadata node counts against the history of a leader. Each side is
/// given as its standing and the log index of its membership.
///
/// It does not if that node is the one that has gone back: it is in safe mode itself, or its image is from
/// before a change of the membership. Nor does it once an administrator has given up its changes.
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
