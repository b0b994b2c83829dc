//! Compares what the other metadata nodes say about themselves with the membership that this node knows.
//!
//! | found out | what follows |
//! |---|---|
//! | a leader no longer lists this node | it marks its data directory as removed and stops |
//! | another process has the place of this node | the same |
//! | most peers belong to another cluster, or one to a later epoch | this node stops |
//! | a member has another address than in the membership | the new address is used, and the leader records it |
//!
//! A removed node may not learn of its removal, because it receives no more entries. So it is told once, and a node
//! that does not hear from a leader asks the others. It believes only a leader that holds its lease.

use std::{collections::HashSet, sync::Arc, time::Duration};

use dfs_common::{
    ClusterId,
    crash::{self, Point},
};
use dfs_proto::v1::{HelloRequest, HelloResponse};

use super::{
    bootstrap::{hello, hello_all, recorded, stamp},
    core::{Core, Phase},
    rules,
    settings::Settings,
    types::{MetaNode, RaftId},
};

/// Longest wait for an answer from the former address of a node that moved.
const RIVAL_TIMEOUT: Duration = Duration::from_millis(300);
/// How often a node without a leader asks whether it is still a member.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same while there is a leader: only to notice members that have moved.
const CHECK_INTERVAL_LED: Duration = Duration::from_secs(30);

/// Stops this node if its data directory belongs to another cluster than its peers, or if it was removed.
pub(crate) async fn watch(core: Arc<Core>) {
    let mut leadership = core.leadership.subscribe();
    let mut heard = HashSet::new();
    let mut strangers = HashSet::new();
    loop {
        if *core.phase.borrow() == Phase::Member {
            match look(&core, &mut strangers).await {
                Ok(answered) => heard.extend(answered),
                Err(why) => return core.fail(why),
            }
        }
        let others = core.addresses().len();
        let is_led = leadership.borrow_and_update().leader.is_some();
        let pause = if is_led && heard.len() >= others {
            CHECK_INTERVAL_LED
        } else {
            CHECK_INTERVAL
        };
        tokio::select! {
            () = core.cancel.cancelled() => return,
            () = core.look.notified() => {}
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Asks all known nodes about themselves and this one. Returns who has answered, or why this node must stop. Configured
/// peers that belong to another cluster are reported once and added to `strangers`.
pub(super) async fn look(
    core: &Arc<Core>,
    strangers: &mut HashSet<String>,
) -> Result<Vec<RaftId>, String> {
    let Some(ours) = core.cluster.get().copied() else {
        return Ok(Vec::new());
    };
    let answers = hello_all(core).await;
    check_clusters(core, ours, &answers, strangers)?;
    for (address, answer) in answers
        .iter()
        .filter(|(_, answer)| cluster_of(answer) == Some(ours))
    {
        judge(core, address, answer).await?;
    }
    Ok(answers.iter().map(|(_, answer)| answer.raft_id).collect())
}

fn cluster_of(answer: &HelloResponse) -> Option<ClusterId> {
    ClusterId::from_slice(&answer.cluster_id).filter(|id| !id.is_zero())
}

/// Refuses to go on with the data directory of one cluster and the peers of another one. Then most of the configured
/// peers are of the other cluster, and this node is not where its own cluster knows it, or hears nothing from it.
///
/// A few such peers are no reason to stop: a machine that has left this cluster, or has lost its data, may have formed a
/// cluster of its own, and would bring down all healthy members.
fn check_clusters(
    core: &Core,
    ours: ClusterId,
    answers: &[(String, HelloResponse)],
    strangers: &mut HashSet<String>,
) -> Result<(), String> {
    let Settings { me, peers, .. } = &core.settings;
    // The address of a former member may have a new owner.
    let is_peer = |address: &str, id| {
        peers
            .iter()
            .any(|peer| peer.address == address && peer.raft_id == id)
    };
    let mut others = Vec::new();
    for (address, answer) in answers
        .iter()
        .filter(|(address, answer)| is_peer(address, answer.raft_id))
    {
        let Some(theirs) = cluster_of(answer).filter(|theirs| *theirs != ours) else {
            continue;
        };
        if strangers.insert(address.clone()) {
            tracing::error!(
                peer = answer.name,
                address,
                cluster = %theirs,
                "a node in --peers belongs to another cluster. If it should be a member of this one, empty its data \
                 directory and start it with --join; otherwise take it out of --peers"
            );
        }
        others.push((theirs, format!("{} at {address}", answer.name)));
    }
    let is_known = recorded(core) == me.address
        && answers
            .iter()
            .any(|(_, answer)| cluster_of(answer) == Some(ours));
    match others.pop() {
        Some((theirs, witness)) if others.len() + 1 > peers.len() / 2 && !is_known => {
            Err(core.dir.other_cluster(ours, theirs, witness).to_string())
        }
        Some(_) | None => Ok(()),
    }
}

/// Handles what a node of the same cluster says.
async fn judge(core: &Arc<Core>, address: &str, answer: &HelloResponse) -> Result<(), String> {
    let witness = || format!("{} at {address}", answer.name);
    let epoch = core.cluster.epoch();
    if answer.epoch != epoch {
        return if answer.epoch > epoch {
            Err(core.dir.former(answer.epoch, witness()).to_string())
        } else {
            Ok(())
        };
    }
    rules::check_peer(core, answer).map_err(|error| error.to_string())?;
    if answer.leading && !answer.listed {
        crash::point(Point::RemovalHeard);
        stamp(core, |dir| dir.set_removed())
            .await
            .map_err(|error| error.to_string())?;
        return Err(core.dir.removed().to_string());
    }
    if answer.leading && !answer.rival.is_empty() {
        // Otherwise it would be started again and again, until the other process is down for a moment.
        stamp(core, |dir| dir.set_removed())
            .await
            .map_err(|error| error.to_string())?;
        return Err(format!(
            "another process is {} already, at {}: there may be only one. If that one has replaced this one, the data in {} is out of date: move it away. To add this machine as one more member, start it with another --name and --join",
            core.settings.me.name,
            answer.rival,
            core.settings.data_dir.display()
        ));
    }
    let Some(raft) = core.raft.get() else {
        return Ok(());
    };
    let node = raft
        .metrics()
        .borrow()
        .membership_config
        .membership()
        .get_node(&answer.raft_id)
        .cloned();
    let is_other = answer.raft_id != core.settings.me.raft_id;
    if let Some(node) = node.filter(|node| is_other && node.name == answer.name && answer.ready) {
        let claim = Claim {
            process: answer.process,
            address,
            recorded: &answer.recorded,
        };
        recognize(core, answer.raft_id, &node, claim).await;
    }
    Ok(())
}

/// What a process says about itself that has the name of a member.
pub(super) struct Claim<'a> {
    /// Its random number.
    pub(super) process: u64,
    /// Where it can be reached.
    pub(super) address: &'a str,
    /// Its address in the membership that it knows; empty if it knows none.
    pub(super) recorded: &'a str,
}

/// Handles the claim of a process that it is the member `id`. Accepts its new address, unless another process has the
/// member's place.
///
/// The process may run on a machine that was given up and replaced by another one with the same name, and that is now
/// back with its old data. Two processes with one vote could make contradictory promises. So the process is only
/// accepted if it knows the member's address in the membership, and if no other process answers there. If one does, its
/// address is returned.
pub(super) async fn recognize(
    core: &Core,
    id: RaftId,
    node: &MetaNode,
    claim: Claim<'_>,
) -> Option<String> {
    let Claim {
        process,
        address,
        recorded,
    } = claim;
    if node.address == address {
        core.peers.found(id, node, address);
        return None;
    }
    if recorded.is_empty() {
        return None; // it is starting and will report its address soon
    }
    // Not established, so that the asked node does not look for rivals in turn.
    let question = || HelloRequest {
        established: false,
        ..hello(core)
    };
    let answer = core
        .peers
        .at(&node.address)
        .hello(question(), RIVAL_TIMEOUT)
        .await
        .ok();
    let ours = core
        .cluster
        .get()
        .map(|id| id.as_bytes().to_vec())
        .unwrap_or_default();
    let has_rival = answer.is_some_and(|answer| {
        let is_other = answer.process != process && answer.initialized;
        let is_ours = answer.cluster_id == ours && answer.epoch == core.cluster.epoch();
        is_other && is_ours && answer.raft_id == id && answer.name == node.name
    });
    if !has_rival && recorded == node.address {
        // Check the new address: one that others cannot use would shut out the member.
        let answer = core
            .peers
            .at(address)
            .hello(question(), RIVAL_TIMEOUT)
            .await;
        if answer.is_ok_and(|answer| answer.process == process) {
            core.peers.found(id, node, address);
        }
        return None;
    }
    tracing::warn!(
        peer = node.name,
        at = node.address,
        ignored = address,
        "a process uses the name of a member that has another address; if the member has moved, run `dfsctl meta add` with its new address"
    );
    core.peers.found(id, node, &node.address);
    has_rival.then(|| node.address.clone())
}
