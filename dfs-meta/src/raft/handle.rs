//! The interface between Raft and the rest of the process.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use dfs_common::{ClusterId, CredentialId, ErrorCode, SessionId, disk_report::FileSystemUsage};
use dfs_fsm::{ApplyResult, Command, MetaState, kv::catch_fault};
use dfs_proto::status::RpcError;
use dfs_rpc::{
    security::Credentials,
    staleness::{ReadBound, ReadReceipt},
};
use dfs_sys::atomic_file;
use futures::future::join_all;
use openraft::{ServerState, async_runtime::WatchReceiver as _};
use tokio::sync::{mpsc, watch};

use super::{
    MembershipProgress, StoreStats,
    core::{Phase, RaftNodeState},
    freshness, leader_transfer, members, proposer,
    types::{LogId, MetaNode, RaftId},
};
use crate::change_feed::{ChangeBatch, FeedPosition};

/// A metadata node in the membership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Member {
    /// Raft node id.
    pub raft_id: u64,
    /// Node name, such as `meta-1`.
    pub name: String,
    /// `host:port` at which clients and other nodes reach the node.
    pub address: String,
}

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

/// Raft status of this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftStatus {
    /// This node.
    pub me: Member,
    /// `leader`, `candidate`, `follower`, `learner`, `joining` or `stopped`.
    pub role: &'static str,
    /// Current term.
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

/// This node's view of a member. Only the leader knows the replication progress.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberStatus {
    /// Id, name and address of the member.
    pub member: Member,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Highest index known to be replicated on the member; 0 if unknown.
    pub matched_index: u64,
    /// Number of entries by which the member is behind the leader.
    pub lag: u64,
    /// Whether the member responded within the last election timeout.
    pub reachable: bool,
    /// Shortest recent round trip to the member; `None` until there are enough samples.
    pub round_trip: Option<Duration>,
    /// Round-trip time above which requests start to fail.
    pub round_trip_limit: Duration,
}

/// A handle to the local Raft node. Cheap to clone.
#[derive(Clone)]
pub struct RaftHandle {
    pub(super) core: Arc<RaftNodeState>,
}

impl RaftHandle {
    pub(super) fn new(core: Arc<RaftNodeState>) -> Self {
        Self { core }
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
        proposer::propose(&self.core, command).await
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
        let core = &self.core;
        core.wait_for_transfer().await;
        let term = core.serving()?;
        let result = catch_store_fault(|| core.state_machine.read_local(f))?;
        // The order matters: if the lease holds now, it also held when the state was read. See the
        // module `lease`.
        if !core.lease.holds() {
            core.lease.renew(core).await?;
        }
        if core.serving()? == term {
            Ok(result)
        } else {
            Err(core.not_leader())
        }
    }

    /// Reads this node's state if it satisfies `bound`, on the leader or a follower; see the module
    /// `freshness`. `f` must be short and must not block.
    ///
    /// # Errors
    /// `Unavailable` if the state may be too old. For a bound of zero, those of
    /// [`RaftHandle::read_linearizable`].
    pub async fn read_bounded<R>(
        &self,
        bound: ReadBound,
        f: impl FnOnce(&MetaState) -> R,
    ) -> Result<R, RpcError> {
        if bound.max_staleness.is_zero() {
            return self.read_linearizable(f).await;
        }
        freshness::check(&self.core, bound).await?;
        catch_store_fault(|| self.read_local(f))
    }

    /// Checks that this node is a voter that has recently caught up with a leader, so that another
    /// voter may be restarted.
    ///
    /// # Errors
    /// The reason why the node is not ready.
    pub fn check_ready(&self) -> Result<(), &'static str> {
        freshness::check_ready(&self.core)
    }

    /// Returns the receipt for reads of this node's state that have finished.
    #[must_use]
    pub fn read_receipt(&self) -> ReadReceipt {
        ReadReceipt {
            position: freshness::applied_position(&self.core),
            is_leader: self.core.leadership.borrow().is_leader,
        }
    }

    /// Like [`RaftHandle::read_linearizable`], but runs a slow `f` on a blocking thread with a
    /// clone of the state.
    ///
    /// # Errors
    /// Those of [`RaftHandle::read_linearizable`]; `Internal` if `f` panicked.
    pub async fn read_blocking<R: Send + 'static>(
        &self,
        f: impl FnOnce(&MetaState) -> R + Send + 'static,
    ) -> Result<R, RpcError> {
        let state = self.read_linearizable(MetaState::clone).await?;
        let done = dfs_rpc::sim_hooks::spawn_blocking(move || catch_store_fault(|| f(&state)));
        done.await.map_err(|error| {
            RpcError::new(
                ErrorCode::Internal,
                format!("cannot read the state: {error}"),
            )
        })?
    }

    /// Reads this node's local state, which may be stale. For control loops whose proposals are
    /// validated on apply. A store fault stops the node and unwinds the calling task.
    pub fn read_local<R>(&self, f: impl FnOnce(&MetaState) -> R) -> R {
        self.core.state_machine.read_local(f)
    }

    /// Cluster time on this node, in nanoseconds since the Unix epoch. It is monotonic across
    /// leaders.
    #[must_use]
    pub fn now_ns(&self) -> i64 {
        self.core.clock.now_ns(self.core.state_machine.now_ns())
    }

    /// Advances this node's wall clock.
    #[cfg(test)]
    pub(crate) fn set_clock_ahead(&self, by: Duration) {
        let by_ns = i64::try_from(by.as_nanos()).expect("offset fits in i64");
        self.core
            .clock
            .ahead_ns
            .fetch_add(by_ns, std::sync::atomic::Ordering::SeqCst);
    }

    /// Time of the last batch of commands that this node has applied, in nanoseconds since the Unix
    /// epoch.
    #[must_use]
    pub fn applied_ns(&self) -> i64 {
        self.core.state_machine.now_ns()
    }

    /// Subscribes to leadership changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.core.leadership.subscribe()
    }

    /// Subscribes to the sequence number of the newest event in the local state.
    #[must_use]
    pub fn newest_event(&self) -> watch::Receiver<u64> {
        self.core.state_machine.newest_event()
    }

    /// Returns up to `limit` changes after `position` that were not made by `session`. Within
    /// [`RaftHandle::read_linearizable`], the feed includes every change acknowledged before the
    /// read. It may be ahead of the state of that read, but not of a state that is read later.
    #[must_use]
    pub fn changes_since(
        &self,
        position: FeedPosition,
        session: SessionId,
        limit: usize,
    ) -> ChangeBatch {
        self.core
            .state_machine
            .changes()
            .since(position, session, limit)
    }

    /// Returns the position in the change feed after the newest change that `session` did not make.
    #[must_use]
    pub fn changes_end_for(&self, session: SessionId) -> FeedPosition {
        self.core.state_machine.changes().end_for(session)
    }

    /// Subscribes to new entries in the change feed.
    #[must_use]
    pub fn newest_change(&self) -> watch::Receiver<u64> {
        self.core.state_machine.changes().newest()
    }

    /// Number of receivers of [`RaftHandle::newest_change`].
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.core.state_machine.changes().watcher_count()
    }

    /// Builds a `NotLeader` error with the leader's address, if known.
    #[must_use]
    pub fn not_leader(&self) -> RpcError {
        self.core.not_leader()
    }

    /// Raft status of this node.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let core = &self.core;
        let mut status = RaftStatus {
            me: core.settings.me.clone(),
            role: "joining",
            log_disk_bytes: core.log.size_bytes(),
            leader: core.leadership.borrow().leader.clone(),
            feature_version: core.state_machine.read_local(MetaState::feature_version),
            feature_version_max: core.settings.feature_version_max,
            ..RaftStatus::default()
        };
        let Some(raft) = core.raft.get() else {
            return status;
        };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        status.term = metrics.current_term;
        status.last_log_index = metrics.last_log_index.unwrap_or(0);
        status.applied_index = index(metrics.last_applied);
        status.snapshot_index = index(metrics.snapshot);
        status.purged_index = index(metrics.purged);
        if *core.phase.borrow() == Phase::Member {
            status.role = match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Candidate => "candidate",
                ServerState::Follower => "follower",
                ServerState::Learner => "learner",
                ServerState::Shutdown => "stopped",
            };
        }
        status
    }

    /// Space and inodes of the file system that holds the data directory.
    ///
    /// # Errors
    /// `statvfs` failed.
    pub fn disk_usage(&self) -> std::io::Result<FileSystemUsage> {
        atomic_file::file_system_usage(&self.core.settings.data_dir)
    }

    /// Statistics of the metadata store.
    #[must_use]
    pub fn store_stats(&self) -> StoreStats {
        self.core.state_machine.stats()
    }

    /// All members as this node sees them, sorted by raft id.
    #[must_use]
    pub fn members(&self) -> Vec<MemberStatus> {
        let core = &self.core;
        let Some(raft) = core.raft.get() else {
            return Vec::new();
        };
        let metrics = raft.metrics().borrow_watched().clone();
        let me = core.settings.me.raft_id;
        let last = metrics.last_log_index.unwrap_or(0);
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<RaftId> = membership.voter_ids().collect();
        let describe = |(id, node): (&RaftId, &MetaNode)| {
            let progress = metrics
                .replication
                .as_ref()
                .and_then(|progress| progress.get(id).copied())
                .flatten();
            let matched_index = if *id == me { last } else { index(progress) };
            let last_seen = core.peers.last_seen(*id);
            MemberStatus {
                member: core.peers.member(*id, Some(node)),
                leader: metrics.current_leader == Some(*id),
                voter: voters.contains(id),
                matched_index,
                lag: if metrics.replication.is_some() {
                    last.saturating_sub(matched_index)
                } else {
                    0
                },
                reachable: *id == me
                    || last_seen
                        .is_some_and(|last_seen| last_seen < core.settings.election_timeout_max),
                round_trip: core.peers.round_trip(*id),
                round_trip_limit: core.settings.round_trip_limit(),
            }
        };
        membership.nodes().map(describe).collect()
    }

    /// Returns the credentials of this node.
    #[must_use]
    pub fn credentials(&self) -> &Credentials {
        &self.core.credentials
    }

    /// Asks every member for the id of its credential. Returns the members' names, each with `None`
    /// if it does not respond within a second.
    pub async fn member_credentials(&self) -> Vec<(String, Option<CredentialId>)> {
        let core = &self.core;
        let membership = core.membership();
        let probes = membership.nodes().map(|(id, node)| async move {
            let credential = if *id == core.settings.me.raft_id {
                Some(core.credentials.credential().id)
            } else {
                let response = members::probe(core, *id, node).await;
                response.and_then(|response| CredentialId::from_slice(&response.credential_id))
            };
            (node.name.clone(), credential)
        });
        join_all(probes).await
    }

    /// Triggers a snapshot, and returns the index of the last applied entry.
    ///
    /// # Errors
    /// The node is starting or has stopped.
    pub async fn trigger_snapshot(&self) -> Result<u64, RpcError> {
        let starting = || RpcError::new(ErrorCode::Unavailable, "the node is starting");
        proposer::trigger_snapshot(self.core.raft.get().ok_or_else(starting)?).await?;
        Ok(index(self.core.state_machine.applied()))
    }

    /// Writes a snapshot and returns its last index. A snapshot already in progress satisfies the
    /// call; otherwise retries would never finish when a snapshot takes longer than the RPC
    /// timeout.
    ///
    /// # Errors
    /// The node is starting or has stopped.
    pub async fn write_snapshot(&self) -> Result<u64, RpcError> {
        let unavailable = |message| RpcError::new(ErrorCode::Unavailable, message);
        let raft = self
            .core
            .raft
            .get()
            .ok_or_else(|| unavailable("the node is starting"))?;
        let mut metrics = raft.metrics();
        let before = index(metrics.borrow_watched().snapshot);
        if before >= index(self.core.state_machine.applied()) {
            return Ok(before);
        }
        self.trigger_snapshot().await?;
        let written = metrics.wait_until(|now| index(now.snapshot) > before).await;
        written
            .map(|now| index(now.snapshot))
            .map_err(|_| unavailable("the node has stopped"))
    }

    /// Returns a clone of the local state with the index and term of its last entry, in constant
    /// time.
    #[must_use]
    pub fn clone_state(&self) -> (MetaState, u64, u64) {
        let published = self.core.state_machine.published();
        let applied = published.last_log_id();
        (
            published.state().clone(),
            index(applied),
            applied.map_or(0, |id| id.leader_id.term),
        )
    }

    /// Adds a node that was started with `--join` as a voter; see the module `members`.
    ///
    /// # Errors
    /// The node was not added; the message gives the cause and the next step.
    pub async fn add_member(
        &self,
        new: Member,
        replaces: Option<&str>,
        steps: &mpsc::Sender<MembershipProgress>,
    ) -> Result<(), RpcError> {
        members::add(&self.core, new, replaces, steps).await
    }

    /// Removes a member and returns the names of the remaining voters.
    ///
    /// # Errors
    /// The member was not removed; the message gives the cause and the next step. Removing the
    /// leader transfers the leadership and returns `NotLeader`, so the caller retries on the new
    /// leader.
    pub async fn remove_member(&self, name: &str) -> Result<Vec<String>, RpcError> {
        members::remove(&self.core, name).await
    }

    /// Transfers the leadership to the member `to`, or to the most up-to-date voter. Returns the
    /// name of the new leader and how long requests were paused.
    ///
    /// # Errors
    /// This node is not the leader, or the target cannot take over.
    pub async fn transfer_leadership(
        &self,
        to: Option<&str>,
    ) -> Result<(String, Duration), RpcError> {
        self.core.serving()?;
        let members = self.members();
        let find = |name: &str| {
            members
                .iter()
                .find(|found| found.member.name == name)
                .map(|found| found.member.raft_id)
        };
        let target = to.map(|name| {
            let unknown = || RpcError::new(ErrorCode::NotFound, format!("{name} is not a member"));
            find(name).ok_or_else(unknown)
        });
        let (id, pause) = leader_transfer::transfer(&self.core, target.transpose()?).await?;
        let name = members.into_iter().find(|found| found.member.raft_id == id);
        Ok((
            name.map(|found| found.member.name).unwrap_or_default(),
            pause,
        ))
    }

    /// Addresses of all voters, for clients and storage nodes.
    #[must_use]
    pub fn voter_addresses(&self) -> Vec<String> {
        let core = &self.core;
        let Some(raft) = core.raft.get() else {
            return Vec::new();
        };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters = membership
            .voter_ids()
            .filter_map(|id| Some((id, membership.get_node(&id)?)));
        let me = &core.settings.me;
        voters
            .map(|(id, node)| {
                if id == me.raft_id {
                    me.address.clone()
                } else {
                    core.peers.member(id, Some(node)).address
                }
            })
            .collect()
    }

    /// The cluster epoch, which increases when the metadata is restored or rescued.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.core.cluster.epoch()
    }

    /// The cluster that this node belongs to; `None` while the cluster is being formed.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.core.cluster.get().copied()
    }
}

/// The fault also stops this node, so the client can retry on another one.
fn catch_store_fault<R>(read: impl FnOnce() -> R) -> Result<R, RpcError> {
    catch_fault(read).map_err(|fault| RpcError::new(ErrorCode::Unavailable, fault.to_string()))
}

fn index(position: Option<LogId>) -> u64 {
    position.map_or(0, |id| id.index)
}
