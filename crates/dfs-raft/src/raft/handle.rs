//! The interface between Raft and the rest of the process.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use dfs_fsm::{ApplyResult, Command, MetaState};
use dfs_os::atomic_file;
use dfs_proto::status::RpcError;
use dfs_rpc::{
    security::Credentials,
    staleness::{ReadBound, ReadReceipt},
};
use dfs_types::{ClusterId, ErrorCode, disk_report::FileSystemUsage};
use futures::future::BoxFuture;
use openraft::{ServerState, async_runtime::WatchReceiver as _};
use tokio::sync::watch;

use super::{
    consensus::{Consensus, Leadership, unavailable},
    local::{history::HistoryTrust, local_node::LocalNode},
    log::proposer::Proposer,
    membership::members::{MemberAdmin, MemberStatus},
    reads::reader::{StateReader, catch_store_fault},
    settings::Member,
    storage_contacts::StorageContacts,
};
use crate::{
    raft_types::index_or_zero,
    store::{ChangeObserver, StateMachine, StoreStats},
    timeline::Timeline,
    wal::LogStore,
};

/// Maximum staleness of the state of a node that reports itself as ready. It is longer than an
/// election, so that nodes stay ready while the leader changes.
const READY_STALENESS_MAX: Duration = Duration::from_secs(5);

/// Raft status of this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftStatus {
    /// This node.
    pub me: Member,
    /// `leader`, `candidate`, `follower`, `learner`, `joining` or `stopped`.
    pub role: &'static str,
    /// Current Raft term.
    pub term: u64,
    /// Index of the last entry in the log, 0 if there is none.
    pub last_log_index: u64,
    /// Index of the last entry applied.
    pub applied_index: u64,
    /// Last index covered by the newest snapshot.
    pub snapshot_index: u64,
    /// Index up to which the log was purged.
    pub purged_index: u64,
    /// Size of the log on disk, in bytes.
    pub log_disk_bytes: u64,
    /// The leader, if one is known.
    pub leader: Option<Member>,
    /// The cluster feature version in this node's state.
    pub feature_version: u32,
    /// The highest feature version that this node supports.
    pub feature_version_max: u32,
}

/// A handle to the local Raft node. Cheap to clone.
#[derive(Clone)]
pub struct RaftHandle {
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    proposer: Arc<Proposer>,
    reader: Arc<StateReader>,
    members: Arc<MemberAdmin>,
    log: LogStore,
    state_machine: StateMachine,
}

impl RaftHandle {
    pub(super) fn new(
        local: Arc<LocalNode>,
        consensus: Arc<Consensus>,
        proposer: Arc<Proposer>,
        reader: Arc<StateReader>,
        members: Arc<MemberAdmin>,
        log: LogStore,
        state_machine: StateMachine,
    ) -> Self {
        Self {
            local,
            consensus,
            proposer,
            reader,
            members,
            log,
            state_machine,
        }
    }

    /// Returns what this process knows about whether its metadata is current, or comes from an old
    /// copy of the data directory.
    pub fn history(&self) -> &HistoryTrust {
        self.local.history()
    }

    /// Replicates and applies `command`, and returns its outcome.
    ///
    /// # Errors
    /// - `NotLeader` with the leader's address, if known: the command had no effect.
    /// - `Unavailable`, `Overloaded`: the command had no effect.
    /// - `Indeterminate`: the command may still take effect; retry only if it is idempotent.
    ///
    /// # Cancel safety
    /// The command may still take effect after the future is dropped.
    pub async fn propose(&self, command: Command) -> Result<ApplyResult, RpcError> {
        self.proposer.propose(command).await
    }

    /// Reads the leader's state linearizably: `f` sees every change acknowledged before the call.
    /// `f` runs on the calling task, so it must be short; see [`RaftHandle::read_blocking`]. Its
    /// state is immutable, but later entries may be applied while it runs. `f` may run even if the
    /// call fails.
    ///
    /// # Errors
    /// `NotLeader` with the leader's address, if known; `Unavailable` if no quorum confirmed the
    /// leadership, or if the store cannot be read.
    pub async fn read_linearizable<R>(
        &self,
        f: impl FnOnce(&MetaState) -> R,
    ) -> Result<R, RpcError> {
        self.reader.read_linearizable(f).await
    }

    /// Reads this node's state if it satisfies `bound`, on the leader or a follower; see the module
    /// `reader`. `f` must be short and must not block.
    ///
    /// # Errors
    /// `Unavailable` if the state may be too old. If the bound allows no staleness, the errors of
    /// [`RaftHandle::read_linearizable`].
    pub async fn read_bounded<R>(
        &self,
        bound: ReadBound,
        f: impl FnOnce(&MetaState) -> R,
    ) -> Result<R, RpcError> {
        self.reader.read_bounded(bound, f).await
    }

    /// Checks that this node is a voter that has recently caught up with a leader, so that another
    /// voter may be restarted.
    ///
    /// # Errors
    /// The reason why the node is not ready.
    pub fn check_ready(&self) -> Result<(), &'static str> {
        if !self.local.is_full_member() || !self.consensus.is_voter() {
            return Err("this node is not a voter yet");
        }
        if !self.reader.is_fresh(READY_STALENESS_MAX) {
            return Err("this node has not caught up with a leader");
        }
        Ok(())
    }

    /// Returns this node's applied log position, and whether it is the leader. Call it after a
    /// read, so that the position covers every change that the read has seen.
    #[must_use]
    pub fn read_receipt(&self) -> ReadReceipt {
        ReadReceipt {
            position: self.reader.applied_position(),
            is_leader: self.consensus.is_serving(),
        }
    }

    /// Like [`RaftHandle::read_linearizable`], but runs a slow `f` on a blocking thread with a
    /// clone of the state.
    ///
    /// # Errors
    /// The errors of [`RaftHandle::read_linearizable`]; `Internal` if `f` panicked.
    pub async fn read_blocking<R: Send + 'static>(
        &self,
        f: impl FnOnce(&MetaState) -> R + Send + 'static,
    ) -> Result<R, RpcError> {
        let state = self.read_linearizable(MetaState::clone).await?;
        let done = dfs_rpc::platform::spawn_blocking(move || catch_store_fault(|| f(&state)));
        done.await.map_err(|error| {
            RpcError::new(
                ErrorCode::Internal,
                format!("cannot read the state: {error}"),
            )
        })?
    }

    /// Reads this node's local state, which may be stale. That is good enough for a background task
    /// whose commands the state machine checks again when it applies them. If the store cannot be
    /// read, the node stops, and the calling task unwinds as in a panic.
    pub fn read_local<R>(&self, f: impl FnOnce(&MetaState) -> R) -> R {
        self.state_machine.read_local(f)
    }

    /// Whether reads of the store have waited for the disk in the last second, so that the next
    /// ones are likely to.
    #[must_use]
    pub fn is_store_cold(&self) -> bool {
        self.state_machine.is_store_cold()
    }

    /// Cluster time on this node, in nanoseconds since the Unix epoch. It is monotonic across
    /// leaders.
    #[must_use]
    pub fn now_ns(&self) -> i64 {
        self.proposer.now_ns()
    }

    /// The median of the nodes' wall clocks, in nanoseconds since the Unix epoch. Tokens and
    /// certificates are dated with it instead of cluster time: when a clock that was ahead is
    /// corrected, the median goes back at once, whereas cluster time stays ahead.
    ///
    /// # Errors
    /// `Unavailable` while the local clock is implausible, given the time of the last log entry,
    /// and too few nodes have reported their clocks.
    pub fn median_clock_ns(&self) -> Result<i64, RpcError> {
        self.proposer.median_clock_ns().ok_or_else(|| {
            unavailable("the leader waits for the other nodes to confirm its clock; retry in 30 s")
        })
    }

    /// Advances this node's cluster time.
    #[cfg(any(test, feature = "test-support"))]
    pub fn set_clock_ahead(&self, by: Duration) {
        let by_ns = i64::try_from(by.as_nanos()).expect("offset fits in i64");
        self.proposer
            .clock()
            .ahead_ns
            .fetch_add(by_ns, std::sync::atomic::Ordering::SeqCst);
    }

    /// Time of the last batch of commands that this node has applied, in nanoseconds since the Unix
    /// epoch.
    #[must_use]
    pub fn applied_ns(&self) -> i64 {
        self.state_machine.now_ns()
    }

    /// Subscribes to leadership changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.consensus.subscribe()
    }

    /// Subscribes to the sequence number of the newest entry in the cluster's event log, in this
    /// node's state.
    #[must_use]
    pub fn newest_event(&self) -> watch::Receiver<u64> {
        self.state_machine.newest_event()
    }

    /// Replaces the observer of the changes that this node applies.
    pub fn set_change_observer(&self, observer: Weak<dyn ChangeObserver>) {
        self.state_machine.set_observer(observer);
    }

    /// Builds a `NotLeader` error with the leader's address, if known.
    #[must_use]
    pub fn not_leader(&self) -> RpcError {
        self.consensus.not_leader()
    }

    /// Raft status of this node.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let mut status = RaftStatus {
            me: self.local.me().clone(),
            role: "joining",
            log_disk_bytes: self.log.size_bytes(),
            leader: self.consensus.leader(),
            feature_version: self.read_local(|state| state.cluster().header().feature_version),
            feature_version_max: self.local.settings().feature_version_max,
            ..RaftStatus::default()
        };
        self.consensus.metrics(|metrics| {
            status.term = metrics.current_term;
            status.last_log_index = metrics.last_log_index.unwrap_or(0);
            status.applied_index = index_or_zero(metrics.last_applied);
            status.snapshot_index = index_or_zero(metrics.snapshot);
            status.purged_index = index_or_zero(metrics.purged);
            if self.local.is_full_member() {
                status.role = match metrics.state {
                    ServerState::Leader => "leader",
                    ServerState::Candidate => "candidate",
                    ServerState::Follower => "follower",
                    ServerState::Learner => "learner",
                    ServerState::Shutdown => "stopped",
                };
            }
        });
        status
    }

    /// Space and inodes of the file system that holds the data directory.
    ///
    /// # Errors
    /// `statvfs` failed.
    pub fn disk_usage(&self) -> std::io::Result<FileSystemUsage> {
        atomic_file::file_system_usage(&self.local.settings().data_dir)
    }

    /// Statistics of the metadata store.
    #[must_use]
    pub fn store_stats(&self) -> StoreStats {
        self.state_machine.stats()
    }

    /// All members as this node sees them, sorted by raft id.
    #[must_use]
    pub fn members(&self) -> Vec<MemberStatus> {
        self.members.statuses()
    }

    /// Addresses of all voters, for clients and storage nodes.
    #[must_use]
    pub fn voter_addresses(&self) -> Vec<String> {
        self.members.voter_addresses()
    }

    /// Membership changes and leader transfers.
    pub fn member_admin(&self) -> &MemberAdmin {
        &self.members
    }

    /// The storage nodes that have reached this node.
    pub fn storage_contacts(&self) -> &StorageContacts {
        self.local.storage_contacts()
    }

    /// Returns the credentials of this node.
    #[must_use]
    pub fn credentials(&self) -> &Credentials {
        self.local.credentials()
    }

    /// Writes a snapshot and returns its last index. A snapshot already in progress satisfies the
    /// call; otherwise retries would never finish when a snapshot takes longer than the RPC
    /// timeout.
    ///
    /// # Errors
    /// The node is starting or has stopped.
    pub fn write_snapshot(&self) -> BoxFuture<'_, Result<u64, RpcError>> {
        Box::pin(async move {
            let raft = self.consensus.raft()?;
            let mut metrics = raft.metrics();
            let before = index_or_zero(metrics.borrow_watched().snapshot);
            if before >= index_or_zero(self.state_machine.applied()) {
                return Ok(before);
            }
            let triggered = raft.trigger().snapshot().await;
            triggered.map_err(|error| unavailable(error.to_string()))?;
            metrics
                .wait_until(|now| index_or_zero(now.snapshot) > before)
                .await
                .map(|now| index_or_zero(now.snapshot))
                .map_err(|_| unavailable("the node has stopped"))
        })
    }

    /// Returns a clone of the local state with the index and Raft term of its last entry, in
    /// constant time.
    #[must_use]
    pub fn clone_state(&self) -> (MetaState, u64, u64) {
        let published = self.state_machine.published();
        let applied = published.last_log_id();
        (
            published.state().clone(),
            index_or_zero(applied),
            applied.map_or(0, |id| id.leader_id.term),
        )
    }

    /// The cluster epoch, which increases when the metadata is restored or rescued.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.local.cluster().epoch()
    }

    /// Returns, in constant time, the record of which process has proposed each range of the log
    /// entries that this node has applied.
    pub fn timeline(&self) -> Timeline {
        self.state_machine.published().timeline().clone()
    }

    /// The cluster that this node belongs to; `None` while the cluster is being formed.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.local.cluster().id()
    }
}
