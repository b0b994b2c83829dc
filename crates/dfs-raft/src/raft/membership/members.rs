//! Membership changes, and the other operations that must not overlap with them: leader transfers
//! and raising the feature version.
//!
//! The membership, including addresses, is stored in the log. Adding a node takes these steps, each
//! of which survives a crash:
//!
//! | step | crash | result |
//! |---|---|---|
//! | the node waits with `--join` | of the node | it waits again after its restart |
//! | it is a learner and receives the log | of the node | it continues after its restart; `add` reports no progress |
//! | | of the leader or the client | it stays a learner; `add` resumes, `remove` removes it |
//! | joint configuration | of the leader | the next leader completes the change |
//! | it is a voter | of any node | the change is complete |
//!
//! A change is rejected if the reachable voters would not form a quorum afterwards.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_fsm::Command;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    status::RpcError,
    v1::{HandshakeResponse, MembershipProgress, StorageContact},
};
use dfs_types::{CredentialId, ErrorCode};
use futures::future::{BoxFuture, join_all};
use openraft::{
    ChangeMembers, EntryPayload,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
    raft::Precondition,
};
use tokio::sync::{Mutex, MutexGuard, mpsc};

use super::{disk_space, disk_space::LowDisk, feature_version, leader_transfer};
use crate::{
    raft::{
        consensus::{Consensus, unavailable},
        local::local_node::LocalNode,
        log::proposer::Proposer,
        reads::read_lease::ReadLease,
        settings::Member,
        transport::{identity::cluster_of, peers::Peers},
    },
    raft_types::{Membership, MetaNode, RaftId, StoredMembership},
    store::StateMachine,
    wal::LogStore,
};

/// How often the progress of a new member is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Adding a member is aborted if it makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A learner is promoted once it lags by at most this many entries. So few can be replicated within
/// one heartbeat interval.
const CATCH_UP_ENTRIES: u64 = 64;
/// A voter that lags by more entries does not count towards the quorum when a change is validated,
/// because it may need a whole snapshot before it can acknowledge anything.
const LAG_ENTRIES_MAX: u64 = 1000;
/// Timeout for committing a membership change. After it, the outcome is indeterminate.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of failed snapshots after which a new member counts as stuck.
const SNAPSHOT_ATTEMPTS_MAX: usize = 3;
/// A node that is being added must respond within this time.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the leader checks whether a change has to be completed.
const COMPLETION_INTERVAL: Duration = Duration::from_secs(1);

/// Sends progress messages to the client that adds a member. If the client reads them too slowly,
/// some are dropped.
pub type ProgressSender = mpsc::Sender<Result<MembershipProgress, tonic::Status>>;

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
    /// How often the leader has purged entries that the member needed, for lack of memory or disk
    /// space, since the member last caught up.
    pub log_overruns: u64,
}

/// Describes and changes the membership of the Raft group.
pub struct MemberAdmin {
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    read_lease: Arc<ReadLease>,
    proposer: Arc<Proposer>,
    log: LogStore,
    state_machine: StateMachine,
    /// Held during a membership change or a leader transfer.
    change_lock: Mutex<()>,
}

impl MemberAdmin {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        consensus: Arc<Consensus>,
        peers: Arc<Peers>,
        read_lease: Arc<ReadLease>,
        proposer: Arc<Proposer>,
        log: LogStore,
        state_machine: StateMachine,
    ) -> Self {
        Self {
            local,
            consensus,
            peers,
            read_lease,
            proposer,
            log,
            state_machine,
            change_lock: Mutex::default(),
        }
    }

    // Status

    /// All members as this node sees them, sorted by Raft id.
    pub(crate) fn statuses(&self) -> Vec<MemberStatus> {
        let Some(metrics) = self.consensus.metrics(Clone::clone) else {
            return Vec::new();
        };
        let settings = self.local.settings();
        let last = metrics.last_log_index.unwrap_or(0);
        let membership = &metrics.membership_config;
        let describe = |(&id, node): (&RaftId, &MetaNode)| {
            let is_me = id == self.local.id();
            let matched_index = if is_me {
                last
            } else {
                self.consensus.matched_index(id)
            };
            MemberStatus {
                member: self.peers.member(id, node),
                leader: metrics.current_leader == Some(id),
                voter: membership.voter_ids().any(|voter| voter == id),
                matched_index,
                lag: match metrics.replication {
                    Some(_) => last.saturating_sub(matched_index),
                    None => 0,
                },
                reachable: is_me || self.peers.has_responded(id, settings.election_timeout_max),
                round_trip: self.peers.contacted(id).and_then(|peer| peer.round_trip()),
                round_trip_limit: settings.round_trip_limit(),
                log_overruns: self
                    .peers
                    .contacted(id)
                    .map_or(0, |peer| peer.log_overruns()),
            }
        };
        membership.nodes().map(describe).collect()
    }

    /// The addresses that the voters advertise.
    pub(crate) fn voter_addresses(&self) -> Vec<String> {
        let membership = self.consensus.membership();
        membership
            .voter_ids()
            .filter_map(|id| Some(self.peers.advertised_address(id, membership.get_node(&id)?)))
            .collect()
    }

    /// Explains why the voters lack the disk space for more metadata; `None` if they have it. Only
    /// the leader knows about the other voters. Sends no request.
    pub fn disk_shortage(&self) -> Option<String> {
        let membership = self.consensus.membership();
        // This runs for every mutation, so the set of voters is searched only for a node whose disk
        // is low.
        let low: Vec<_> = membership
            .nodes()
            .filter_map(|(&id, node)| {
                let free_bytes = if id == self.local.id() {
                    self.local.disk().free_bytes_if_low()?
                } else {
                    self.peers.contacted(id)?.low_disk_free_bytes()?
                };
                let node = node.name.as_str();
                let is_voter = membership.voter_ids().any(|voter| voter == id);
                is_voter.then_some(LowDisk { node, free_bytes })
            })
            .collect();
        if low.is_empty() {
            return None;
        }
        disk_space::shortage(&self.local.me().name, membership.voter_ids().count(), &low)
    }

    /// Asks every member for the id of its credential. Returns the members' names, each with `None`
    /// if it does not respond within a second.
    pub fn credentials(&self) -> BoxFuture<'_, Vec<(String, Option<CredentialId>)>> {
        Box::pin(async move {
            let membership = self.consensus.membership();
            let probes = membership.nodes().map(|(id, node)| async move {
                let credential = if *id == self.local.id() {
                    Some(self.local.credentials().credential().id)
                } else {
                    let response = self.peers.probe(*id, node).await;
                    response.and_then(|response| CredentialId::from_slice(&response.credential_id))
                };
                (node.name.clone(), credential)
            });
            join_all(probes).await
        })
    }

    /// Asks the other voters which storage nodes have reached them. Returns the name and the
    /// response of each one that responds within a second.
    pub fn storage_contacts(&self) -> BoxFuture<'_, Vec<(String, Vec<StorageContact>)>> {
        Box::pin(async move {
            let membership = &self.consensus.membership();
            let others = membership.voter_ids().filter(|id| *id != self.local.id());
            let probes = others.map(|id| async move {
                let node = membership.get_node(&id)?;
                let response = self.peers.probe(id, node).await?;
                Some((node.name.clone(), response.storage_contacts))
            });
            let probes: Vec<_> = probes.collect();
            join_all(probes).await.into_iter().flatten().collect()
        })
    }

    // Changes

    /// Transfers the leadership to the member `to`, or to the most up-to-date voter. Returns the
    /// name of the new leader and how long requests were paused.
    ///
    /// # Errors
    /// This node is not the leader, or the target cannot take over.
    pub fn transfer_leadership<'a>(
        &'a self,
        to: Option<&'a str>,
    ) -> BoxFuture<'a, Result<(String, Duration), RpcError>> {
        Box::pin(async move {
            self.consensus.serving_term()?;
            let membership = self.consensus.membership();
            let target = to.map(|name| find(&membership, name)).transpose()?;
            let _lock = self.change_lock.try_lock().map_err(|_| busy())?;
            leader_transfer::transfer(self.local.settings(), &self.consensus, &self.peers, target)
                .await
        })
    }

    /// Finds the Raft id of the node `name`: in the membership, or else by asking the node at
    /// `address`.
    ///
    /// # Errors
    /// This node is not the leader, or no node of that name responds at the address.
    pub fn identify(
        &self,
        name: String,
        address: String,
    ) -> BoxFuture<'_, Result<Member, RpcError>> {
        Box::pin(async move {
            self.consensus.admit().await?;
            let raft_id = match find(&self.consensus.membership(), &name) {
                Ok(id) => id,
                Err(_) => {
                    let response = self.contact_candidate(&name, &address).await?;
                    if response.name != name {
                        let found = response.name;
                        let message = format!(
                            "{address} is the address of {found}, not of {name}: check name and address"
                        );
                        return Err(RpcError::new(ErrorCode::WrongNode, message));
                    }
                    response.raft_id
                }
            };
            Ok(Member {
                raft_id,
                name,
                address,
            })
        })
    }

    /// Makes `new`, which was started with `--join`, a voter, and removes the member `replaces` in
    /// the same change. Aborts if the receiver of `steps` is dropped before `new` has caught up.
    ///
    /// # Errors
    /// The node was not added; the message gives the cause and the next step.
    pub fn add<'a>(
        &'a self,
        new: &'a Member,
        replaces: Option<&'a str>,
        steps: &'a ProgressSender,
    ) -> BoxFuture<'a, Result<(), RpcError>> {
        Box::pin(async move {
            let Member { name, address, .. } = new;
            let (_lock, current) = self.begin_change().await?;
            let leaves = replaces.map(|name| find(&current, name)).transpose()?;
            if leaves == Some(self.local.id()) {
                return Err(self.step_down().await);
            }
            check_identity(&current, new, leaves)?;
            let known = current.get_node(&new.raft_id);
            let mut voters: BTreeSet<RaftId> = current.voter_ids().collect();
            if let Some(node) = known.filter(|_| voters.contains(&new.raft_id)) {
                return self.move_voter(&current, new, node).await;
            }
            report_step(steps, format!("contacting {name} at {address}"));
            self.check_candidate(&current, new).await?;
            voters.insert(new.raft_id);
            voters.retain(|id| Some(*id) != leaves);
            self.check_quorum(&current, &voters, Some(new.raft_id))
                .await?;
            if known != Some(&new.to_node()) {
                report_step(steps, format!("adding {name} as a learner"));
                self.set_node(new).await?;
                failpoint::hit(Failpoint::MemberLearner);
            }
            tokio::select! {
                biased;
                // The operator may have interrupted the command because of a wrong name. Catching
                // up can take long and is safe to abandon.
                () = steps.closed() => {
                    tracing::info!(
                        name,
                        "adding a metadata node was interrupted; it stays a learner"
                    );
                    return Err(unavailable(format!("adding {name} was interrupted")));
                }
                progress = self.wait_for_catch_up(new, steps) => progress?,
            }
            report_step(steps, format!("promoting {name} to voter"));
            self.change(ChangeMembers::ReplaceAllVoters(voters)).await?;
            tracing::info!(
                name,
                address,
                replaced = replaces,
                "a metadata node was added"
            );
            if let Some(id) = leaves {
                self.notify_removed(&current, id);
            }
            Ok(())
        })
    }

    /// Removes a member and returns the names of the remaining voters.
    ///
    /// # Errors
    /// The member was not removed; the message gives the cause and the next step. Removing the
    /// leader transfers the leadership and returns `NotLeader`, so the caller retries on the new
    /// leader.
    pub fn remove<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<String>, RpcError>> {
        Box::pin(async move {
            let (_lock, current) = self.begin_change().await?;
            let id = find(&current, name)?;
            let mut voters: BTreeSet<RaftId> = current.voter_ids().collect();
            if voters.remove(&id) {
                if voters.is_empty() {
                    return Err(not_permitted(format!(
                        "{name} is the only metadata node and cannot be removed. Add another one \
                         first"
                    )));
                }
                self.check_quorum(&current, &voters, None).await?;
                if id == self.local.id() {
                    return Err(self.step_down().await);
                }
                self.change(ChangeMembers::ReplaceAllVoters(voters.clone()))
                    .await?;
            } else {
                self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id])))
                    .await?;
            }
            tracing::info!(name, "a metadata node was removed");
            self.notify_removed(&current, id);
            Ok(names(&current, &voters))
        })
    }

    /// Confirms the leadership, excludes other changes, and returns the effective membership.
    async fn begin_change(&self) -> Result<(MutexGuard<'_, ()>, Arc<StoredMembership>), RpcError> {
        self.consensus.admit().await?;
        self.read_lease.renew().await?;
        let lock = self.change_lock.try_lock().map_err(|_| busy())?;
        let (_, membership) = self.consensus.leading()?;
        Ok((lock, membership))
    }

    /// Transfers the leadership because the leader itself is being removed. Returns the error that
    /// makes the caller retry on the new leader.
    async fn step_down(&self) -> RpcError {
        let settings = self.local.settings();
        match leader_transfer::transfer(settings, &self.consensus, &self.peers, None).await {
            Ok(_) => self.consensus.not_leader(),
            Err(error) => error,
        }
    }

    fn notify_removed(&self, former: &StoredMembership, id: RaftId) {
        if let Some(node) = former.get_node(&id) {
            self.peers.notify_removed(id, node);
        }
    }

    /// Rejects a change unless a quorum of the voters in `after` responds and is up to date. Each
    /// voter is probed now: if the quorum depended on a node that has just died, the change could
    /// start but never commit. The node `fresh` has just responded, and is not probed.
    async fn check_quorum(
        &self,
        current: &StoredMembership,
        after: &BTreeSet<RaftId>,
        fresh: Option<RaftId>,
    ) -> Result<(), RpcError> {
        let asked = after.iter().map(|id| async move {
            if *id == self.local.id() || Some(*id) == fresh {
                return Some(*id);
            }
            let response = self.peers.probe(*id, current.get_node(id)?).await?;
            let is_near =
                response.last_log_index.saturating_add(LAG_ENTRIES_MAX) >= self.last_index();
            (response.ready && is_near).then_some(*id)
        });
        let up: BTreeSet<RaftId> = join_all(asked).await.into_iter().flatten().collect();
        if up.len() > after.len() / 2 {
            return Ok(());
        }
        Err(not_permitted(format!(
            "this change would leave only {} of {} voters reachable ({}), which is not a \
             majority; bring {} back first",
            up.len(),
            after.len(),
            names(current, &up).join(", "),
            names(current, &(after - &up)).join(", ")
        )))
    }

    /// Returns the handshake of a node that is about to be added.
    async fn contact_candidate(
        &self,
        name: &str,
        address: &str,
    ) -> Result<HandshakeResponse, RpcError> {
        let begun = Instant::now();
        loop {
            match self.peers.handshake(address).await {
                Ok(response) => return Ok(response),
                // The node may still be starting.
                Err(_) if begun.elapsed() < CANDIDATE_TIMEOUT => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Err(error) => {
                    let message = format!(
                        "cannot reach {address} ({error}): start `dfs-meta --name {name} --listen \
                         0.0.0.0:PORT --advertise {address} --join ...` there first"
                    );
                    return Err(RpcError::new(ErrorCode::TimedOut, message));
                }
            }
        }
    }

    /// Checks that a node can be added. It must have no data, unless it is a learner that an
    /// interrupted addition has left behind.
    async fn check_candidate(
        &self,
        current: &StoredMembership,
        new: &Member,
    ) -> Result<(), RpcError> {
        let Member { name, address, .. } = new;
        let response = self.contact_candidate(name, address).await?;
        check_responder(new, &response)?;
        let cluster = self.local.cluster();
        let theirs = cluster_of(&response);
        if response.initialized && theirs != cluster.id() {
            let message = format!(
                "{name} belongs to another cluster{}: move its data directory away and start it with \
                 --join",
                theirs.map_or_else(String::new, |id| format!(", {id}"))
            );
            return Err(RpcError::new(ErrorCode::WrongCluster, message));
        }
        let is_former = response.initialized && response.epoch != cluster.epoch();
        if (response.ready && current.get_node(&new.raft_id).is_none()) || is_former {
            return Err(not_permitted(format!(
                "{name} has data from an earlier membership: move its data directory away and start \
                 it with --join"
            )));
        }
        feature_version::check_candidate(self.feature_version(), &response)
    }

    /// Changes the address of a voter whose machine was replaced or renumbered.
    async fn move_voter(
        &self,
        current: &StoredMembership,
        new: &Member,
        node: &MetaNode,
    ) -> Result<(), RpcError> {
        let Member { name, address, .. } = new;
        let old_address = &node.address;
        if old_address == address {
            let message = format!("{name} at {address} is already a member");
            return Err(RpcError::new(ErrorCode::AlreadyExists, message));
        }
        if new.raft_id == self.local.id() {
            return Err(not_permitted(format!(
                "{name} is the leader, at {old_address}: restart it with --advertise {address} \
                 instead"
            )));
        }
        let election_timeout = self.local.settings().election_timeout_max;
        if self.peers.has_responded(new.raft_id, election_timeout) {
            return Err(not_permitted(format!(
                "{name} is still running at {old_address}: stop it before moving it to {address}"
            )));
        }
        let response = self.peers.handshake(address).await.map_err(|error| {
            let message = format!("cannot reach {address}: {error}");
            RpcError::new(ErrorCode::TimedOut, message)
        })?;
        check_responder(new, &response)?;
        feature_version::check_candidate(self.feature_version(), &response)?;
        self.check_quorum(current, &current.voter_ids().collect(), None)
            .await?;
        self.set_node(new).await
    }

    /// Waits until the new member has caught up and reports that it is ready.
    async fn wait_for_catch_up(
        &self,
        new: &Member,
        steps: &ProgressSender,
    ) -> Result<(), RpcError> {
        let Member { name, address, .. } = new;
        let snapshots = || self.peers.get(new.raft_id, &new.to_node()).snapshots();
        let failed_max = snapshots().failed + SNAPSHOT_ATTEMPTS_MAX;
        let mut best = 0;
        let mut since = Instant::now();
        loop {
            self.consensus.serving_term()?;
            let want = self.last_index();
            let have = self.consensus.matched_index(new.raft_id);
            drop(steps.try_send(Ok(MembershipProgress {
                step: format!("replicating the log to {name}"),
                matched_index: have,
                target_index: want,
                done: false,
            })));
            if have + CATCH_UP_ENTRIES >= want
                && let Ok(response) = self.peers.handshake(address).await
                && response.ready
            {
                return Ok(());
            }
            let transfers = snapshots();
            let is_installing = transfers.active > 0 && transfers.failed < failed_max;
            if have > best || is_installing && self.peers.handshake(address).await.is_ok() {
                best = have;
                since = Instant::now();
            }
            if since.elapsed() > STALL_TIMEOUT {
                let message = format!(
                    "{name} has made no progress for {STALL_TIMEOUT:?} (it has entry {have} of \
                     {want}) and stays a learner. Check its log, then run the same command again \
                     or `dfsctl meta remove {name}`"
                );
                return Err(RpcError::new(ErrorCode::TimedOut, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds `member` as a learner, or updates its address.
    async fn set_node(&self, member: &Member) -> Result<(), RpcError> {
        let nodes = BTreeMap::from([(member.raft_id, member.to_node())]);
        self.change(ChangeMembers::SetNodes(nodes)).await
    }

    /// Commits a change. A voter that it removes does not stay a learner.
    async fn change(&self, change: ChangeMembers<RaftId, MetaNode>) -> Result<(), RpcError> {
        let raft = self.consensus.raft()?;
        let current = self.consensus.membership();
        let (joint, retain) = match &change {
            ChangeMembers::ReplaceAllVoters(voters) => (joint_membership(&current, voters)?, false),
            _ => (None, true),
        };
        let changing = async {
            if let Some(joint) = joint {
                let unchanged = Precondition::LastMembershipLogId {
                    last_membership_log_id: *current.log_id(),
                };
                raft.append_membership(joint, EntryPayload::Blank, [unchanged])
                    .await?;
            }
            raft.change_membership(change, retain).await
        };
        let changed = tokio::time::timeout(CHANGE_TIMEOUT, changing).await;
        let changed = changed.map_err(|_| {
            let message = format!(
                "the change was not committed within {CHANGE_TIMEOUT:?}; `dfsctl meta status` \
                 shows whether it took effect"
            );
            RpcError::new(ErrorCode::Indeterminate, message)
        })?;
        changed.map(drop).map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
                self.consensus.not_leader()
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            )) => busy(),
            other => unavailable(other.to_string()),
        })
    }

    fn last_index(&self) -> u64 {
        self.log.last_index().unwrap_or(0)
    }

    fn feature_version(&self) -> u32 {
        self.state_machine
            .read_local(|state| state.cluster().header().feature_version)
    }

    // Background work

    /// While this node leads, completes membership changes that an earlier leader left unfinished,
    /// records address changes, and raises the feature version after an upgrade. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(COMPLETION_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if !self.consensus.is_serving() {
                // A new cluster starts at feature version 1. Check more often, so that the version
                // is raised before the first client arrives.
                if self.feature_version() < self.local.settings().feature_version_max {
                    ticks.reset_after(POLL_INTERVAL);
                }
                continue;
            }
            if let Err(error) = self.raise_feature_version().await {
                tracing::info!(%error, "cannot raise the cluster feature version yet");
            }
            if let Err(error) = self.complete_change().await {
                tracing::info!(%error, "cannot complete a membership change yet");
            }
        }
    }

    async fn complete_change(&self) -> Result<(), RpcError> {
        let Ok(_lock) = self.change_lock.try_lock() else {
            return Ok(());
        };
        let Ok((_, membership)) = self.consensus.leading() else {
            return Ok(());
        };
        if let [_, .., last] = &membership.membership().get_joint_config()[..] {
            tracing::info!("completing a membership change");
            return self
                .change(ChangeMembers::ReplaceAllVoters(last.clone()))
                .await;
        }
        let mut moved = BTreeMap::new();
        for (&id, node) in membership.nodes() {
            let address = self.peers.advertised_address(id, node);
            // Record a new address only if the member has nearly caught up. A member that moves
            // proves its identity by knowing the address that the membership has for it (see
            // `verify_claim`). If a lagging member moved again before it received this change, it
            // would present an outdated address and be rejected.
            let is_near = id == self.local.id()
                || self.consensus.matched_index(id) + CATCH_UP_ENTRIES >= self.last_index();
            if address != node.address && is_near {
                let name = node.name.clone();
                moved.insert(id, MetaNode { name, address });
            }
        }
        if moved.is_empty() {
            return Ok(());
        }
        self.change(ChangeMembers::SetNodes(moved)).await
    }

    /// On the leader, raises the feature version to the highest one that every member supports.
    /// Returns the version in effect.
    ///
    /// Does nothing if a member is unreachable, because it may come back with any release.
    ///
    /// # Errors
    /// The errors of a proposal. The version may or may not have been raised.
    pub(crate) async fn raise_feature_version(&self) -> Result<u32, RpcError> {
        let current = self.feature_version();
        let own_max = self.local.settings().feature_version_max;
        if current >= own_max {
            return Ok(current);
        }
        let Ok((_, membership)) = self.consensus.leading() else {
            return Ok(current);
        };
        let asked = membership.nodes().map(|(id, node)| async move {
            if *id == self.local.id() {
                return Some(own_max);
            }
            Some(self.peers.probe(*id, node).await?.feature_version_max)
        });
        // Poll without holding `change_lock`, which would make a leader transfer at shutdown fail.
        // The minimum is `None` if any member is unreachable.
        let supported = join_all(asked).await.into_iter().min().flatten();
        let Some(version) = supported.filter(|version| *version > current) else {
            return Ok(current);
        };
        // The membership must not have changed since the poll.
        let Ok(_lock) = self.change_lock.try_lock() else {
            return Ok(current);
        };
        if !matches!(self.consensus.leading(), Ok((_, now)) if now == membership) {
            return Ok(current);
        }
        self.proposer
            .propose(Command::SetFeatureVersion(version))
            .await?
            .map_err(|error| RpcError::new(error.code(), error.to_string()))?;
        tracing::info!(
            version,
            was = current,
            "raised the cluster feature version, which all metadata nodes now support"
        );
        Ok(version)
    }
}

/// Returns the joint membership that leads from `current` to `voters`, or `None` if `current`
/// already ends with these voters.
///
/// A joint membership needs a majority of both the old and the new voters. openraft would skip it
/// whenever every old majority overlaps every new one. Always using it gives each change the same
/// steps, so that a leader of any release can complete the change after a crash.
fn joint_membership(
    current: &StoredMembership,
    voters: &BTreeSet<RaftId>,
) -> Result<Option<Membership>, RpcError> {
    let last = current.get_joint_config().last();
    if last == Some(voters) {
        return Ok(None);
    }
    // If `current` is itself joint, drop its older set of voters. Otherwise committing an entry
    // would need a majority in each of three sets.
    let voter_sets = last.into_iter().chain([voters]).cloned().collect();
    let nodes: BTreeMap<_, _> = current
        .nodes()
        .map(|(id, node)| (*id, node.clone()))
        .collect();
    Membership::new(voter_sets, nodes)
        .map(Some)
        .map_err(|error| unavailable(format!("cannot change the voters: {error}")))
}

/// Tells the client which step begins. [`MemberAdmin::add`] handles a disconnected client.
pub fn report_step(steps: &ProgressSender, step: String) {
    drop(steps.try_send(Ok(MembershipProgress {
        step,
        ..MembershipProgress::default()
    })));
}

fn find(membership: &StoredMembership, name: &str) -> Result<RaftId, RpcError> {
    if let Some((id, _)) = membership.nodes().find(|(_, node)| node.name == name) {
        return Ok(*id);
    }
    let names: Vec<_> = membership.nodes().map(|(_, node)| &*node.name).collect();
    let names = names.join(", ");
    let message = format!("{name} is not a member; the members are {names}");
    Err(RpcError::new(ErrorCode::NotFound, message))
}

fn names(membership: &StoredMembership, ids: &BTreeSet<RaftId>) -> Vec<String> {
    let name = |id: &RaftId| match membership.get_node(id) {
        Some(node) => node.name.clone(),
        None => format!("#{id}"),
    };
    ids.iter().map(name).collect()
}

/// Checks that no other member has the same Raft id, name or address.
fn check_identity(
    current: &StoredMembership,
    new: &Member,
    leaves: Option<RaftId>,
) -> Result<(), RpcError> {
    let known = current.get_node(&new.raft_id);
    if let Some(node) = known.filter(|node| node.name != new.name) {
        let message = format!(
            "{} and {} have the same raft id, {}: empty the data directory of the new node, and \
             set it up with `dfsctl join`, which obtains an unused id",
            new.name, node.name, new.raft_id
        );
        return Err(RpcError::new(ErrorCode::InvalidArgument, message));
    }
    // Another node of the same name may have been added since `identify`.
    if find(current, &new.name).is_ok_and(|id| id != new.raft_id) {
        let message = format!("another member is named {}", new.name);
        return Err(RpcError::new(ErrorCode::AlreadyExists, message));
    }
    let conflicting = current
        .nodes()
        .find(|(id, node)| **id != new.raft_id && node.address == new.address);
    if let Some((_, node)) = conflicting.filter(|(id, _)| Some(**id) != leaves) {
        let message = format!("{} is the address of {}", new.address, node.name);
        return Err(RpcError::new(ErrorCode::AlreadyExists, message));
    }
    if leaves == Some(new.raft_id) {
        let message = format!(
            "{} cannot replace itself; to move it, run `dfsctl meta add` with its new address",
            new.name
        );
        return Err(RpcError::new(ErrorCode::InvalidArgument, message));
    }
    Ok(())
}

/// Checks that the node that responds at the address of `expected` is that node.
fn check_responder(expected: &Member, response: &HandshakeResponse) -> Result<(), RpcError> {
    if response.raft_id == expected.raft_id && response.name == expected.name {
        return Ok(());
    }
    let message = format!(
        "the node at {} is {} (raft id {}), not {} (raft id {}): check name, address and --raft-id",
        expected.address, response.name, response.raft_id, expected.name, expected.raft_id
    );
    Err(RpcError::new(ErrorCode::WrongNode, message))
}

fn busy() -> RpcError {
    unavailable("another membership change is in progress; try again when it is done")
}

fn not_permitted(message: String) -> RpcError {
    RpcError::new(ErrorCode::NotPermitted, message)
}
