//! Membership changes.
//!
//! The membership, including addresses, is stored in the log. Adding a node takes these steps, each
//! of which survives a crash:
//!
//! | step | crash | result |
//! |---|---|---|
//! | the node waits with `--join` | of the node | it waits again after its restart |
//! | it is a learner and receives the log | of the node | it continues after its restart; `add` reports no progress |
//! | | of the leader or the client | it stays a learner; `add` resumes, `remove` removes it |
//! | joint configuration | of the leader | the next leader completes the change ([`complete_changes`]) |
//! | it is a voter | of any node | the change is complete |
//!
//! A change is rejected if the reachable voters would not form a quorum afterwards.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::{ClusterId, ErrorCode};
use dfs_proto::{
    status::RpcError,
    v1::{HandshakeRequest, HandshakeResponse},
};
use dfs_sys::failpoint::{self, Failpoint};
use futures::future::join_all;
use openraft::{
    ChangeMembers,
    async_runtime::WatchReceiver as _,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
};
use tokio::sync::mpsc;

use super::{
    Member,
    bootstrap::{HANDSHAKE_TIMEOUT, handshake_request},
    core::RaftNodeState,
    feature_version, leader_transfer,
    types::{MetaNode, RaftId},
};

/// How often the progress of a new member is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Adding a member is aborted if it makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A learner is promoted once it lags by at most this many entries, which replicate within a
/// heartbeat.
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

/// Progress of a membership change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MembershipProgress {
    /// Description of the current step.
    pub what: String,
    /// Last index replicated on the new member.
    pub have: u64,
    /// Index that the new member must reach.
    pub want: u64,
}

/// The leader's effective membership.
struct CurrentMembership {
    voters: BTreeSet<RaftId>,
    nodes: BTreeMap<RaftId, MetaNode>,
}

impl CurrentMembership {
    fn of(core: &RaftNodeState) -> Result<Self, RpcError> {
        let (_, membership) = core.leading().ok_or_else(|| core.not_leader())?;
        let voters = membership.voter_ids().collect();
        Ok(Self {
            voters,
            nodes: membership
                .nodes()
                .map(|(id, node)| (*id, node.clone()))
                .collect(),
        })
    }

    fn id_of(&self, name: &str) -> Result<RaftId, RpcError> {
        let found = self
            .nodes
            .iter()
            .find(|(_, node)| node.name == name)
            .map(|(id, _)| *id);
        found.ok_or_else(|| {
            let names: Vec<_> = self.nodes.values().map(|node| node.name.as_str()).collect();
            RpcError::new(
                ErrorCode::NotFound,
                format!(
                    "{name} is not a member; the members are {}",
                    names.join(", ")
                ),
            )
        })
    }

    fn names(&self, ids: &BTreeSet<RaftId>) -> String {
        let name = |id: &RaftId| {
            self.nodes
                .get(id)
                .map_or_else(|| format!("#{id}"), |node| node.name.clone())
        };
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    /// Rejects a change unless a quorum of the voters in `after` responds current. They are probed
    /// because a change that depends on a node that just died could start but never commit. `fresh`
    /// has just responded and is not probed.
    async fn check_quorum(
        &self,
        core: &RaftNodeState,
        after: &BTreeSet<RaftId>,
        fresh: Option<RaftId>,
    ) -> Result<(), RpcError> {
        let asked = after.iter().map(|id| async move {
            if *id == core.settings.me.raft_id || Some(*id) == fresh {
                return Some(*id);
            }
            let response = probe(core, *id, self.nodes.get(id)?).await?;
            let is_near = response.last_log_index.saturating_add(LAG_ENTRIES_MAX)
                >= core.log.last_index().unwrap_or(0);
            (response.ready && is_near).then_some(*id)
        });
        let up: BTreeSet<RaftId> = join_all(asked).await.into_iter().flatten().collect();
        if up.len() > after.len() / 2 {
            return Ok(());
        }
        let down: BTreeSet<RaftId> = after.difference(&up).copied().collect();
        Err(RpcError::new(
            ErrorCode::NotPermitted,
            format!(
                "this change would leave only {} of {} voters reachable ({}), which is not a majority; bring {} back first",
                up.len(),
                after.len(),
                self.names(&up),
                self.names(&down)
            ),
        ))
    }
}

/// Sends a handshake to a member. Returns `None` if it does not respond or another node responds at
/// its address.
pub(super) async fn probe(
    core: &RaftNodeState,
    id: RaftId,
    node: &MetaNode,
) -> Option<HandshakeResponse> {
    let address = core.peers.member(id, Some(node)).address;
    let response = core
        .peers
        .at(&address)
        .handshake(handshake_request(core), HANDSHAKE_TIMEOUT)
        .await
        .ok()?;
    (response.raft_id == id && response.epoch == core.cluster.epoch()).then_some(response)
}

/// Makes `new` a voter and removes the member `replaces` in the same change. Aborts if the receiver
/// of `steps` is dropped before `new` has caught up.
pub(crate) async fn add(
    core: &Arc<RaftNodeState>,
    new: Member,
    replaces: Option<&str>,
    steps: &mpsc::Sender<MembershipProgress>,
) -> Result<(), RpcError> {
    core.wait_for_transfer().await;
    core.serving()?;
    core.lease.renew(core).await?;
    let _membership_lock = core.membership_lock.try_lock().map_err(|_| busy())?;
    let current = CurrentMembership::of(core)?;
    let leaves = replaces.map(|name| current.id_of(name)).transpose()?;
    if leaves == Some(core.settings.me.raft_id) {
        drop(_membership_lock);
        return step_down(core).await;
    }
    let known = current.nodes.get(&new.raft_id).cloned();
    check_identity(&current, &new, known.as_ref(), leaves)?;
    if let Some(node) = known
        .as_ref()
        .filter(|_| current.voters.contains(&new.raft_id))
    {
        return move_voter(core, &current, &new, node).await;
    }
    report_step(
        steps,
        format!("contacting {} at {}", new.name, new.address),
        0,
        0,
    )
    .await;
    check_candidate(core, &new, known.is_some()).await?;
    let mut after = current.voters.clone();
    after.insert(new.raft_id);
    after.retain(|id| Some(*id) != leaves);
    current
        .check_quorum(core, &after, Some(new.raft_id))
        .await?;
    let node = MetaNode {
        name: new.name.clone(),
        address: new.address.clone(),
    };
    if known.as_ref() != Some(&node) {
        report_step(steps, format!("adding {} as a learner", new.name), 0, 0).await;
        change(
            core,
            ChangeMembers::SetNodes(BTreeMap::from([(new.raft_id, node)])),
            true,
        )
        .await?;
        failpoint::hit(Failpoint::MemberLearner);
    }
    tokio::select! {
        biased;
        // The operator may have interrupted the command because of a wrong name. Catching up can
        // take long and is safe to abandon.
        () = steps.closed() => {
            tracing::info!(name = new.name, "adding a metadata node was interrupted; it stays a learner");
            return Err(RpcError::new(ErrorCode::Unavailable, format!("adding {} was interrupted", new.name)));
        }
        progress = wait_for_catch_up(core, &new, steps) => progress?,
    }
    report_step(steps, format!("promoting {} to voter", new.name), 0, 0).await;
    change(core, ChangeMembers::ReplaceAllVoters(after), false).await?;
    tracing::info!(
        name = new.name,
        address = new.address,
        replaced = replaces,
        "a metadata node was added"
    );
    if let Some(id) = leaves.filter(|id| *id != new.raft_id) {
        notify_removed(core, id, current.nodes.get(&id));
    }
    Ok(())
}

/// Removes a member. Returns the names of the remaining voters.
pub(crate) async fn remove(core: &Arc<RaftNodeState>, name: &str) -> Result<Vec<String>, RpcError> {
    core.wait_for_transfer().await;
    core.serving()?;
    core.lease.renew(core).await?;
    let _membership_lock = core.membership_lock.try_lock().map_err(|_| busy())?;
    let current = CurrentMembership::of(core)?;
    let id = current.id_of(name)?;
    if !current.voters.contains(&id) {
        change(core, ChangeMembers::RemoveNodes(BTreeSet::from([id])), true).await?;
    } else {
        let mut after = current.voters.clone();
        after.remove(&id);
        if after.is_empty() {
            let message = format!(
                "{name} is the only metadata node and cannot be removed. Add another one first"
            );
            return Err(RpcError::new(ErrorCode::NotPermitted, message));
        }
        current.check_quorum(core, &after, None).await?;
        if id == core.settings.me.raft_id {
            drop(_membership_lock);
            return step_down(core).await.map(|()| Vec::new());
        }
        change(core, ChangeMembers::ReplaceAllVoters(after), false).await?;
    }
    tracing::info!(name, "a metadata node was removed");
    notify_removed(core, id, current.nodes.get(&id));
    let left = CurrentMembership::of(core)?;
    Ok(left
        .voters
        .iter()
        .filter_map(|id| left.nodes.get(id))
        .map(|node| node.name.clone())
        .collect())
}

/// Transfers the leadership because the leader itself is being removed. The caller retries on the
/// new leader.
async fn step_down(core: &Arc<RaftNodeState>) -> Result<(), RpcError> {
    leader_transfer::transfer(core, None).await?;
    Err(core.not_leader())
}

fn busy() -> RpcError {
    RpcError::new(
        ErrorCode::Unavailable,
        "another membership change is in progress; try again when it is done",
    )
}

async fn report_step(steps: &mpsc::Sender<MembershipProgress>, what: String, have: u64, want: u64) {
    // `add` handles a disconnected client.
    drop(steps.send(MembershipProgress { what, have, want }).await);
}

/// Checks that no other member has the same Raft id or address.
fn check_identity(
    current: &CurrentMembership,
    new: &Member,
    known: Option<&MetaNode>,
    leaves: Option<RaftId>,
) -> Result<(), RpcError> {
    if let Some(node) = known.filter(|node| node.name != new.name) {
        let message = format!(
            "{} and {} have the same raft id, {}, which is derived from the name: choose \
             another name",
            new.name, node.name, new.raft_id
        );
        return Err(RpcError::new(ErrorCode::InvalidArgument, message));
    }
    let conflicting = current
        .nodes
        .iter()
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

/// Checks that a node can be added. If `is_known`, it is a learner left by an interrupted change
/// and may have data.
async fn check_candidate(
    core: &RaftNodeState,
    new: &Member,
    is_known: bool,
) -> Result<(), RpcError> {
    let Member { name, address, .. } = new;
    let begun = Instant::now();
    let response = loop {
        match core
            .peers
            .at(address)
            .handshake(handshake_request(core), HANDSHAKE_TIMEOUT)
            .await
        {
            Ok(response) => break response,
            // The node may still be starting.
            Err(_) if begun.elapsed() < CANDIDATE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Err(error) => {
                let message = format!(
                    "cannot reach {address} ({error}): start `dfs-meta --name {name} --listen \
                     0.0.0.0:PORT --advertise {address} --join ...` there first"
                );
                return Err(RpcError::new(ErrorCode::TimedOut, message));
            }
        }
    };
    if (response.raft_id, response.name.as_str()) != (new.raft_id, name.as_str()) {
        let message = format!(
            "the node at {address} is {}, not {name}: check name and address",
            response.name
        );
        return Err(RpcError::new(ErrorCode::WrongNode, message));
    }
    let ours = core.cluster.get().copied();
    let theirs = ClusterId::from_slice(&response.cluster_id).filter(|id| !id.is_zero());
    if response.initialized && theirs != ours {
        let message = format!(
            "{name} belongs to another cluster{}: empty its data directory and start it with --join",
            theirs.map_or_else(String::new, |id| format!(", {id}"))
        );
        return Err(RpcError::new(ErrorCode::WrongCluster, message));
    }
    let is_former = response.initialized && response.epoch != core.cluster.epoch();
    if (response.ready && !is_known) || is_former {
        let message = format!(
            "{name} has data from an earlier membership: empty its data directory and start \
             it with --join"
        );
        return Err(RpcError::new(ErrorCode::NotPermitted, message));
    }
    feature_version::check_candidate(core, &response)
}

/// Changes the address of a voter whose machine was replaced or renumbered.
async fn move_voter(
    core: &RaftNodeState,
    current: &CurrentMembership,
    new: &Member,
    node: &MetaNode,
) -> Result<(), RpcError> {
    let Member {
        raft_id,
        name,
        address,
    } = new;
    if node.address == *address {
        return Err(RpcError::new(
            ErrorCode::AlreadyExists,
            format!("{name} at {address} is already a member"),
        ));
    }
    if *raft_id == core.settings.me.raft_id {
        let message = format!(
            "{name} is the leader, at {}: restart it with --advertise {address} instead",
            node.address
        );
        return Err(RpcError::new(ErrorCode::NotPermitted, message));
    }
    if core
        .peers
        .last_seen(*raft_id)
        .is_some_and(|age| age < core.settings.election_timeout_max)
    {
        let message = format!(
            "{name} is still running at {}: stop it before moving it to {address}",
            node.address
        );
        return Err(RpcError::new(ErrorCode::NotPermitted, message));
    }
    let response = core
        .peers
        .at(address)
        .handshake(handshake_request(core), HANDSHAKE_TIMEOUT)
        .await;
    let response = response.map_err(|error| {
        RpcError::new(
            ErrorCode::TimedOut,
            format!("cannot reach {address}: {error}"),
        )
    })?;
    if (response.raft_id, response.name.as_str()) != (*raft_id, name.as_str()) {
        return Err(RpcError::new(
            ErrorCode::WrongNode,
            format!("the node at {address} is {}, not {name}", response.name),
        ));
    }
    feature_version::check_candidate(core, &response)?;
    current.check_quorum(core, &current.voters, None).await?;
    let moved = MetaNode {
        name: name.clone(),
        address: address.clone(),
    };
    change(
        core,
        ChangeMembers::SetNodes(BTreeMap::from([(*raft_id, moved)])),
        true,
    )
    .await
}

/// Waits until the new member has caught up and reports that it is ready.
async fn wait_for_catch_up(
    core: &RaftNodeState,
    new: &Member,
    steps: &mpsc::Sender<MembershipProgress>,
) -> Result<(), RpcError> {
    let peer = core.peers.at(&new.address);
    let node = MetaNode {
        name: new.name.clone(),
        address: new.address.clone(),
    };
    let failed = core.peers.get(new.raft_id, &node).failed_snapshots();
    let mut best = 0;
    let mut since = Instant::now();
    loop {
        core.serving()?;
        let Some(raft) = core.raft.get() else {
            return Err(core.not_leader());
        };
        let want = raft.metrics().borrow_watched().last_log_index.unwrap_or(0);
        let have = core.matched_index(new.raft_id).unwrap_or(0);
        report_step(
            steps,
            format!("replicating the log to {}", new.name),
            have,
            want,
        )
        .await;
        if have + CATCH_UP_ENTRIES >= want
            && peer
                .handshake(handshake_request(core), HANDSHAKE_TIMEOUT)
                .await
                .is_ok_and(|response| response.ready)
        {
            return Ok(());
        }

        let progress = core.peers.get(new.raft_id, &node);
        let is_installing = progress.is_receiving_snapshot()
            && progress.failed_snapshots() - failed < SNAPSHOT_ATTEMPTS_MAX;
        if have > best
            || is_installing
                && peer
                    .handshake(handshake_request(core), HANDSHAKE_TIMEOUT)
                    .await
                    .is_ok()
        {
            best = have;
            since = Instant::now();
        }
        if since.elapsed() > STALL_TIMEOUT {
            let message = format!(
                "{} has made no progress for {STALL_TIMEOUT:?} (it has entry {have} of \
                 {want}) and stays a learner. Check its log, then run the same command again \
                 or `dfsctl meta remove {}`",
                new.name, new.name
            );
            return Err(RpcError::new(ErrorCode::TimedOut, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn change(
    core: &RaftNodeState,
    change: ChangeMembers<RaftId, MetaNode>,
    retain: bool,
) -> Result<(), RpcError> {
    let Some(raft) = core.raft.get() else {
        return Err(core.not_leader());
    };
    let changed =
        tokio::time::timeout(CHANGE_TIMEOUT, raft.change_membership(change, retain)).await;
    let changed = changed.map_err(|_| {
        let message = format!(
            "the change was not committed within {CHANGE_TIMEOUT:?}; `dfsctl meta status` \
             shows whether it took effect"
        );
        RpcError::new(ErrorCode::Indeterminate, message)
    })?;
    changed.map(drop).map_err(|error| match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => core.not_leader(),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_),
        )) => busy(),
        other => RpcError::new(ErrorCode::Unavailable, other.to_string()),
    })
}

/// Notifies a member of its removal. A member that is down detects its removal at startup.
fn notify_removed(core: &Arc<RaftNodeState>, id: RaftId, node: Option<&MetaNode>) {
    let Some(address) = node.map(|node| core.peers.member(id, Some(node)).address) else {
        return;
    };
    let core = core.clone();
    core.clone().tasks.spawn(async move {
        let request = HandshakeRequest {
            membership_changed: true,
            ..handshake_request(&core)
        };
        if let Err(error) = core
            .peers
            .at(&address)
            .handshake(request, HANDSHAKE_TIMEOUT)
            .await
        {
            tracing::debug!(address, %error, "cannot notify the removed node");
        }
    });
}

/// Leader task: completes membership changes that an earlier leader left unfinished, records
/// address changes, and raises the feature version after an upgrade.
pub(crate) async fn complete_changes(core: Arc<RaftNodeState>) {
    let mut ticks = tokio::time::interval(COMPLETION_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = core.cancel.cancelled() => return,
            _ = ticks.tick() => {}
        }
        if core.serving().is_err() {
            continue;
        }
        let raised = tokio::select! {
            () = core.cancel.cancelled() => return,
            raised = feature_version::raise(&core) => raised,
        };
        if let Err(error) = raised {
            tracing::info!(%error, "cannot raise the cluster feature version yet");
        }
        let Ok(_membership_lock) = core.membership_lock.try_lock() else {
            continue;
        };
        if let Err(error) = complete(&core).await {
            tracing::info!(%error, "cannot complete a membership change yet");
        }
    }
}

async fn complete(core: &RaftNodeState) -> Result<(), RpcError> {
    let Some((_, membership)) = core.leading() else {
        return Ok(());
    };
    let configs = membership.membership().get_joint_config();
    if let (Some(last), true) = (configs.last(), configs.len() > 1) {
        tracing::info!("completing a membership change");
        return change(core, ChangeMembers::ReplaceAllVoters(last.clone()), false).await;
    }
    let me = &core.settings.me;
    let moved = |(id, node): (&RaftId, &MetaNode)| {
        // A member proves its identity with its recorded address. A lagging member could move again
        // before it learns of this change.
        let is_near = |id| {
            core.matched_index(id).unwrap_or(0) + CATCH_UP_ENTRIES
                >= core.log.last_index().unwrap_or(0)
        };
        let address = match *id == me.raft_id {
            true => me.address.clone(),
            false => core.peers.moved(*id, node).filter(|_| is_near(*id))?,
        };
        (address != node.address).then(|| {
            (
                *id,
                MetaNode {
                    name: node.name.clone(),
                    address,
                },
            )
        })
    };
    let moved: BTreeMap<_, _> = membership.nodes().filter_map(moved).collect();
    if moved.is_empty() {
        return Ok(());
    }
    change(core, ChangeMembers::SetNodes(moved), true).await
}
