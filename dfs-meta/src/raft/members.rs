//! Changes the membership.
//!
//! The membership is in the log, with addresses. A node is added in these steps, and a crash may follow any of them:
//!
//! | step | crash after it | what happens |
//! |---|---|---|
//! | the node waits with `--join` | of the node | it waits again after its restart |
//! | it is a learner and receives the log | of the node | it continues after its restart; `add` reports no progress |
//! | | of the leader, or of the client | it stays a learner; running `add` again continues from there, `remove` removes it |
//! | joint configuration | of the leader | the next leader completes the change ([`complete_changes`]) |
//! | it is a voter | of any node | the change is done |
//!
//! A change is refused if the voters that answer would not be a majority afterwards.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::{
    ClusterId, ErrorCode,
    crash::{self, Point},
};
use dfs_proto::{
    status::RpcError,
    v1::{HelloRequest, HelloResponse},
};
use futures::future::join_all;
use openraft::{
    ChangeMembers,
    error::{ChangeMembershipError, ClientWriteError, RaftError},
};
use tokio::sync::mpsc;

use super::{
    Member,
    bootstrap::{HELLO_TIMEOUT, hello},
    core::Core,
    handover::{hand_over, matched},
    lease, rules,
    types::{MetaNode, RaftId},
};

/// How often the progress of a new member is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// If a new member makes no progress for this long, adding it is given up.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A learner that lacks at most this many entries becomes a voter, because these are sent within a heartbeat.
const CATCH_UP_ENTRIES: u64 = 64;
/// A voter that lacks more entries than this does not count towards the majority when a change is checked. It can
/// acknowledge nothing new until it has them, which may take a whole snapshot.
const LAG_ENTRIES_MAX: u64 = 1000;
/// Longest wait until a change of the membership is committed. After that, its outcome is unknown.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of failed snapshots after which a new member counts as stuck.
const SNAPSHOT_TRIES: usize = 3;
/// A node that is to be added must answer within this time.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the leader checks whether a change has to be completed.
const COMPLETION_INTERVAL: Duration = Duration::from_secs(1);

/// Progress of a change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// What is being done, in words.
    pub what: String,
    /// Last entry that the new member has.
    pub have: u64,
    /// Entry that it must reach.
    pub want: u64,
}

fn refused(code: ErrorCode, why: impl Into<String>) -> RpcError {
    RpcError::new(code, why)
}

/// The members as the leader knows them.
struct Now {
    voters: BTreeSet<RaftId>,
    nodes: BTreeMap<RaftId, MetaNode>,
}

impl Now {
    fn of(core: &Core) -> Result<Self, RpcError> {
        let (_, membership) = lease::leading(core).ok_or_else(|| core.not_leader())?;
        let voters = membership.voter_ids().collect();
        Ok(Self {
            voters,
            nodes: membership
                .nodes()
                .map(|(id, node)| (*id, node.clone()))
                .collect(),
        })
    }

    fn named(&self, name: &str) -> Result<RaftId, RpcError> {
        let found = self
            .nodes
            .iter()
            .find(|(_, node)| node.name == name)
            .map(|(id, _)| *id);
        found.ok_or_else(|| {
            let names: Vec<_> = self.nodes.values().map(|node| node.name.as_str()).collect();
            refused(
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

    /// Refuses a change unless a majority of the voters `after` it answers now. They are asked again, because a change
    /// that relies on a node that has just died could begin but not end. `fresh` has just answered and is not asked.
    async fn check_majority(
        &self,
        core: &Core,
        after: &BTreeSet<RaftId>,
        fresh: Option<RaftId>,
    ) -> Result<(), RpcError> {
        let asked = after.iter().map(|id| async move {
            if *id == core.settings.me.raft_id || Some(*id) == fresh {
                return Some(*id);
            }
            let answer = ask(core, *id, self.nodes.get(id)?).await?;
            let is_near =
                answer.last_log_index + LAG_ENTRIES_MAX >= core.log.last_index().unwrap_or(0);
            (answer.ready && is_near).then_some(*id)
        });
        let up: BTreeSet<RaftId> = join_all(asked).await.into_iter().flatten().collect();
        if up.len() > after.len() / 2 {
            return Ok(());
        }
        let down: BTreeSet<RaftId> = after.difference(&up).copied().collect();
        Err(refused(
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

/// Asks a member about itself. `None` if it does not answer, or another node answers at its address.
pub(super) async fn ask(core: &Core, id: RaftId, node: &MetaNode) -> Option<HelloResponse> {
    let address = core.peers.member(id, Some(node)).address;
    let answer = core
        .peers
        .at(&address)
        .hello(hello(core), HELLO_TIMEOUT)
        .await
        .ok()?;
    (answer.raft_id == id && answer.epoch == core.cluster.epoch()).then_some(answer)
}

/// Makes `new` a voter, and removes the member `replaces` in the same step. Given up if the receiver of `steps` is
/// dropped before `new` has the log.
pub(crate) async fn add(
    core: &Arc<Core>,
    new: Member,
    replaces: Option<&str>,
    steps: &mpsc::Sender<Step>,
) -> Result<(), RpcError> {
    core.settled().await;
    core.serving()?;
    core.lease.renew(core).await?;
    let _change = core.changing.try_lock().map_err(|_| busy())?;
    let now = Now::of(core)?;
    let leaves = replaces.map(|name| now.named(name)).transpose()?;
    if leaves == Some(core.settings.me.raft_id) {
        drop(_change);
        return step_aside(core).await;
    }
    let known = now.nodes.get(&new.raft_id).cloned();
    check_identity(&now, &new, known.as_ref(), leaves)?;
    if let Some(node) = known.as_ref().filter(|_| now.voters.contains(&new.raft_id)) {
        return move_voter(core, &now, &new, node).await;
    }
    report_step(
        steps,
        format!("asking {} at {}", new.name, new.address),
        0,
        0,
    )
    .await;
    check_candidate(core, &new, known.is_some()).await?;
    let mut after = now.voters.clone();
    after.insert(new.raft_id);
    after.retain(|id| Some(*id) != leaves);
    now.check_majority(core, &after, Some(new.raft_id)).await?;
    let node = MetaNode {
        name: new.name.clone(),
        address: new.address.clone(),
    };
    if known.as_ref() != Some(&node) {
        report_step(
            steps,
            format!("making {} a member without a vote", new.name),
            0,
            0,
        )
        .await;
        change(
            core,
            ChangeMembers::SetNodes(BTreeMap::from([(new.raft_id, node)])),
            true,
        )
        .await?;
        crash::point(Point::MemberLearner);
    }
    tokio::select! {
        biased;
        // Whoever interrupts the change may have given a wrong name. Filling a node can take long, and changes nothing.
        () = steps.closed() => {
            tracing::info!(name = new.name, "adding a metadata node was interrupted; it stays a member without a vote");
            return Err(refused(ErrorCode::Unavailable, format!("adding {} was interrupted", new.name)));
        }
        filled = feed(core, &new, steps) => filled?,
    }
    report_step(steps, format!("giving {} a vote", new.name), 0, 0).await;
    change(core, ChangeMembers::ReplaceAllVoters(after), false).await?;
    tracing::info!(
        name = new.name,
        address = new.address,
        replaced = replaces,
        "a metadata node was added"
    );
    if let Some(id) = leaves.filter(|id| *id != new.raft_id) {
        notify_removed(core, id, now.nodes.get(&id));
    }
    Ok(())
}

/// Removes a member. Returns the names of the remaining voters.
pub(crate) async fn remove(core: &Arc<Core>, name: &str) -> Result<Vec<String>, RpcError> {
    core.settled().await;
    core.serving()?;
    core.lease.renew(core).await?;
    let _change = core.changing.try_lock().map_err(|_| busy())?;
    let now = Now::of(core)?;
    let id = now.named(name)?;
    if !now.voters.contains(&id) {
        change(core, ChangeMembers::RemoveNodes(BTreeSet::from([id])), true).await?;
    } else {
        let mut after = now.voters.clone();
        after.remove(&id);
        if after.is_empty() {
            let why = format!(
                "{name} is the only metadata node and cannot be removed. Add another one first"
            );
            return Err(refused(ErrorCode::NotPermitted, why));
        }
        now.check_majority(core, &after, None).await?;
        if id == core.settings.me.raft_id {
            drop(_change);
            return step_aside(core).await.map(|()| Vec::new());
        }
        change(core, ChangeMembers::ReplaceAllVoters(after), false).await?;
    }
    tracing::info!(name, "a metadata node was removed");
    notify_removed(core, id, now.nodes.get(&id));
    let left = Now::of(core)?;
    Ok(left
        .voters
        .iter()
        .filter_map(|id| left.nodes.get(id))
        .map(|node| node.name.clone())
        .collect())
}

/// Hands over the leadership, because the leader itself is to be removed. The caller then asks the new leader.
async fn step_aside(core: &Arc<Core>) -> Result<(), RpcError> {
    hand_over(core, None).await?;
    Err(core.not_leader())
}

fn busy() -> RpcError {
    refused(
        ErrorCode::Unavailable,
        "another membership change is in progress; try again when it is done",
    )
}

async fn report_step(steps: &mpsc::Sender<Step>, what: String, have: u64, want: u64) {
    // Only `add` decides what happens if the client is gone.
    drop(steps.send(Step { what, have, want }).await);
}

/// Checks that no other member has the same name, number or address.
fn check_identity(
    now: &Now,
    new: &Member,
    known: Option<&MetaNode>,
    leaves: Option<RaftId>,
) -> Result<(), RpcError> {
    if let Some(node) = known.filter(|node| node.name != new.name) {
        let why = format!(
            "{} and {} have the same number, {}, which follows from the name: choose another name",
            new.name, node.name, new.raft_id
        );
        return Err(refused(ErrorCode::InvalidArgument, why));
    }
    let rival = now
        .nodes
        .iter()
        .find(|(id, node)| **id != new.raft_id && node.address == new.address);
    if let Some((_, node)) = rival.filter(|(id, _)| Some(**id) != leaves) {
        let why = format!("{} is the address of {}", new.address, node.name);
        return Err(refused(ErrorCode::AlreadyExists, why));
    }
    if leaves == Some(new.raft_id) {
        let why = format!(
            "{} cannot replace itself; to move it, run `dfsctl meta add` with its new address",
            new.name
        );
        return Err(refused(ErrorCode::InvalidArgument, why));
    }
    Ok(())
}

/// Asks a node whether it can be added. If it `is_known`, it is a learner that an interrupted change left behind, so it
/// may have data.
async fn check_candidate(core: &Core, new: &Member, is_known: bool) -> Result<(), RpcError> {
    let Member { name, address, .. } = new;
    let begun = Instant::now();
    let answer = loop {
        match core
            .peers
            .at(address)
            .hello(hello(core), HELLO_TIMEOUT)
            .await
        {
            Ok(answer) => break answer,
            // The node may still be starting.
            Err(_) if begun.elapsed() < CANDIDATE_TIMEOUT => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Err(error) => {
                let why = format!(
                    "nothing answers at {address} ({error}): start `dfs-meta --name {name} --listen 0.0.0.0:PORT \
                     --advertise {address} --join ...` there first"
                );
                return Err(refused(ErrorCode::TimedOut, why));
            }
        }
    };
    if (answer.raft_id, answer.name.as_str()) != (new.raft_id, name.as_str()) {
        let why = format!(
            "the node at {address} is {}, not {name}: check name and address",
            answer.name
        );
        return Err(refused(ErrorCode::WrongNode, why));
    }
    let ours = core.cluster.get().copied();
    let theirs = ClusterId::from_slice(&answer.cluster_id).filter(|id| !id.is_zero());
    if answer.initialized && theirs != ours {
        let why = format!(
            "{name} belongs to another cluster{}: empty its data directory and start it with --join",
            theirs.map_or_else(String::new, |id| format!(", {id}"))
        );
        return Err(refused(ErrorCode::WrongCluster, why));
    }
    let is_former = answer.initialized && answer.epoch != core.cluster.epoch();
    if (answer.ready && !is_known) || is_former {
        let why = format!(
            "{name} has data of an earlier membership: empty its data directory and start it with --join"
        );
        return Err(refused(ErrorCode::NotPermitted, why));
    }
    rules::check_candidate(core, &answer)
}

/// Changes the address of a voter whose machine was replaced or renumbered.
async fn move_voter(core: &Core, now: &Now, new: &Member, node: &MetaNode) -> Result<(), RpcError> {
    let Member {
        raft_id,
        name,
        address,
    } = new;
    if node.address == *address {
        return Err(refused(
            ErrorCode::AlreadyExists,
            format!("{name} at {address} is a member already"),
        ));
    }
    if *raft_id == core.settings.me.raft_id {
        let why = format!(
            "{name} leads, at {}: restart it with --advertise {address} instead",
            node.address
        );
        return Err(refused(ErrorCode::NotPermitted, why));
    }
    if core
        .peers
        .silent(*raft_id)
        .is_some_and(|silent| silent < core.settings.election_max)
    {
        let why = format!(
            "{name} answers at {}: stop it there before it is moved to {address}",
            node.address
        );
        return Err(refused(ErrorCode::NotPermitted, why));
    }
    let answer = core
        .peers
        .at(address)
        .hello(hello(core), HELLO_TIMEOUT)
        .await;
    let answer = answer.map_err(|error| {
        refused(
            ErrorCode::TimedOut,
            format!("nothing answers at {address}: {error}"),
        )
    })?;
    if (answer.raft_id, answer.name.as_str()) != (*raft_id, name.as_str()) {
        return Err(refused(
            ErrorCode::WrongNode,
            format!("the node at {address} is {}, not {name}", answer.name),
        ));
    }
    rules::check_candidate(core, &answer)?;
    now.check_majority(core, &now.voters, None).await?;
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

/// Waits until the new member has the log and reports that it is ready.
async fn feed(core: &Core, new: &Member, steps: &mpsc::Sender<Step>) -> Result<(), RpcError> {
    let peer = core.peers.at(&new.address);
    let place = MetaNode {
        name: new.name.clone(),
        address: new.address.clone(),
    };
    let failed = core.peers.get(new.raft_id, &place).failed_snapshots();
    let mut best = 0;
    let mut since = Instant::now();
    loop {
        core.serving()?;
        let Some(raft) = core.raft.get() else {
            return Err(core.not_leader());
        };
        let want = raft.metrics().borrow().last_log_index.unwrap_or(0);
        let have = matched(core, new.raft_id).unwrap_or(0);
        report_step(steps, format!("filling {}", new.name), have, want).await;
        if have + CATCH_UP_ENTRIES >= want
            && peer
                .hello(hello(core), HELLO_TIMEOUT)
                .await
                .is_ok_and(|answer| answer.ready)
        {
            return Ok(());
        }
        let answers = || async { peer.hello(hello(core), HELLO_TIMEOUT).await.is_ok() };
        let filled = core.peers.get(new.raft_id, &place);
        let is_filled = filled.is_filled() && filled.failed_snapshots() - failed < SNAPSHOT_TRIES;
        if have > best || is_filled && answers().await {
            best = have;
            since = Instant::now();
        }
        if since.elapsed() > STALL_TIMEOUT {
            let why = format!(
                "{} has received nothing for {STALL_TIMEOUT:?} (it has entry {have} of {want}); it stays a member without a \
                 vote. Look at its log; then run the same command again, or `dfsctl meta remove {}`",
                new.name, new.name
            );
            return Err(refused(ErrorCode::TimedOut, why));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn change(
    core: &Core,
    change: ChangeMembers<RaftId, MetaNode>,
    retain: bool,
) -> Result<(), RpcError> {
    let Some(raft) = core.raft.get() else {
        return Err(core.not_leader());
    };
    let changed =
        tokio::time::timeout(CHANGE_TIMEOUT, raft.change_membership(change, retain)).await;
    let changed = changed.map_err(|_| {
        let why =
            format!("no majority agreed within {CHANGE_TIMEOUT:?}; `dfsctl meta status` shows whether it took effect");
        refused(ErrorCode::Indeterminate, why)
    })?;
    changed.map(drop).map_err(|error| match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => core.not_leader(),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_),
        )) => busy(),
        other => refused(ErrorCode::Unavailable, other.to_string()),
    })
}

/// Tells a member that it was removed. One that is down finds out when it starts.
fn notify_removed(core: &Arc<Core>, id: RaftId, node: Option<&MetaNode>) {
    let Some(address) = node.map(|node| core.peers.member(id, Some(node)).address) else {
        return;
    };
    let core = core.clone();
    core.clone().tasks.spawn(async move {
        let request = HelloRequest {
            look: true,
            ..hello(&core)
        };
        if let Err(error) = core.peers.at(&address).hello(request, HELLO_TIMEOUT).await {
            tracing::debug!(address, %error, "the removed node was not told");
        }
    });
}

/// On the leader: completes changes that an earlier leader left unfinished, records new addresses of members that have
/// moved, and raises the rules after an upgrade.
pub(crate) async fn complete_changes(core: Arc<Core>) {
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
            raised = rules::raise(&core) => raised,
        };
        if let Err(error) = raised {
            tracing::info!(%error, "the rules of the cluster are not raised yet");
        }
        let Ok(_change) = core.changing.try_lock() else {
            continue;
        };
        if let Err(error) = complete(&core).await {
            tracing::info!(%error, "a change of the membership is not complete yet");
        }
    }
}

async fn complete(core: &Core) -> Result<(), RpcError> {
    let Some((_, membership)) = lease::leading(core) else {
        return Ok(());
    };
    let configs = membership.membership().get_joint_config();
    if let (Some(last), true) = (configs.last(), configs.len() > 1) {
        tracing::info!("completing a change of the membership");
        return change(core, ChangeMembers::ReplaceAllVoters(last.clone()), false).await;
    }
    let me = &core.settings.me;
    let moved = |(id, node): (&RaftId, &MetaNode)| {
        // A member must know its recorded address to prove its identity. One that lags could move again before it
        // learns of this change.
        let is_near = |id| {
            matched(core, id).unwrap_or(0) + CATCH_UP_ENTRIES >= core.log.last_index().unwrap_or(0)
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
