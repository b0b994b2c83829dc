//! Exchanges handshakes with the other metadata nodes, to find out whether this node must stop, and
//! whether a member has moved to another address.
//!
//! Two nodes have different *histories* if their logs have forked, because one was started from an
//! old copy of its data. A *witness* is a node that has applied entries which the leader lacks, and
//! so proves that the leader has the old data. See the module `history`.
//!
//! | finding | action |
//! |---|---|
//! | the leader no longer lists this node | mark the data directory as removed and stop |
//! | another process has replaced this node | mark the data directory as removed and stop |
//! | the leader has another history | stop, but as a witness only after the leader has entered safe mode; a sole voter also marks its data directory as forked |
//! | this node leads, and a peer has applied entries that it lacks | record the peer as a witness |
//! | most peers belong to another cluster, or one is in a later epoch | stop |
//! | a member's address differs from the membership | use the new address; the leader records it |
//!
//! A removed node receives no more entries, so it may not learn of its removal from the log. The
//! leader notifies it once, and a node without a leader polls its peers. Only a leader that holds
//! its read lease is trusted, and only if its membership is at least as new as the local one.
//! Otherwise a node that leads from an old disk image would stop the nodes that have the current
//! metadata.

use std::{cmp::Ordering, collections::HashSet, sync::Arc, time::Duration};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::{HandshakeRequest, HandshakeResponse};
use dfs_types::ClusterId;

use super::{
    peer::{decode, fork_index},
    peers::Peers,
};
use crate::{
    raft::{
        consensus::Consensus,
        error::RaftNodeError,
        local::{data_dir::Exclusion, history, local_node::LocalNode},
        membership::feature_version,
    },
    raft_types::{MetaNode, RaftId, index_or_zero},
    store::{AppliedState, StateMachine},
    timeline::Timeline,
};

/// Timeout for a handshake with the old or new address of a node that moved.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// How often a node without a leader asks whether it is still a member.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Check interval while there is a leader; only needed to detect address changes.
const CHECK_INTERVAL_WITH_LEADER: Duration = Duration::from_secs(30);

/// Checks the peers periodically.
///
/// # Errors
/// This node must stop: its data directory belongs to another cluster than its peers, or it was
/// removed.
pub(crate) async fn watch(
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    state_machine: StateMachine,
) -> Result<(), RaftNodeError> {
    let mut leadership = consensus.subscribe();
    let mut responded = HashSet::new();
    let mut foreign_peers = HashSet::new();
    loop {
        let round = check_peers(
            &local,
            &consensus,
            &peers,
            &state_machine,
            &mut foreign_peers,
        )
        .await?;
        responded.extend(round.responded);
        let others = peers.addresses().len();
        let has_leader = leadership.borrow_and_update().leader.is_some();
        let pause = if has_leader && responded.len() >= others && !round.has_fork {
            CHECK_INTERVAL_WITH_LEADER
        } else {
            CHECK_INTERVAL
        };
        tokio::select! {
            () = peers.check_requested() => {}
            Ok(()) = leadership.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// The result of a handshake round after which this node may continue.
#[derive(Debug, Default)]
pub(crate) struct HandshakeRound {
    responded: Vec<RaftId>,
    /// Whether a peer has another history. It may become a leader soon.
    has_fork: bool,
}

/// Runs one handshake round, and fails if this node must stop. Peers in another cluster or on
/// another timeline are logged once and added to `foreign_peers`.
pub(crate) async fn check_peers(
    local: &LocalNode,
    consensus: &Consensus,
    peers: &Peers,
    state_machine: &StateMachine,
    foreign_peers: &mut HashSet<String>,
) -> Result<HandshakeRound, RaftNodeError> {
    let mut round = HandshakeRound::default();
    let Some(ours) = local.cluster().id() else {
        return Ok(round);
    };
    let responses = peers.handshake_all().await;
    check_clusters(local, peers, ours, &responses, foreign_peers)?;
    let applied = state_machine.published();
    for (address, response) in &responses {
        round.responded.push(response.raft_id);
        if cluster_of(response) != Some(ours) {
            continue;
        }
        let peer = format!("{} at {address}", response.name);
        match response.epoch.cmp(&local.cluster().epoch()) {
            Ordering::Greater => return Err(local.dir().stale_epoch(response.epoch, peer).into()),
            Ordering::Less => continue,
            Ordering::Equal => {}
        }
        feature_version::check_peer(local.settings(), response)?;
        let own_side = (
            history::standing(applied.state()),
            index_or_zero(*applied.membership().log_id()),
        );
        let their_side = response
            .standing
            .map(|standing| (standing, response.membership_index));
        if consensus.is_serving()
            && let Ok(timeline) = decode::<Timeline>(&response.timeline)
            && let Some(tip) = timeline
                .tip()
                .filter(|tip| !applied.timeline().contains(*tip))
        {
            // Ask again soon: a node that is still starting does not report its membership yet.
            round.has_fork |= response.members.is_empty();
            // A peer of release 0.2.0 is never a witness, because it does not report whether its
            // own history is disputed.
            if let Some(side) = their_side.filter(|side| history::may_testify(*side, own_side)) {
                let witness = history::HistoryWitness {
                    entry: tip,
                    accepted_epoch: side.0.accepted_epoch,
                };
                local.history().record_witness(&response.name, witness);
            }
        }
        // A witness keeps running. If it stopped at once, the leader could not learn from its
        // handshakes that committed entries are missing.
        let is_witness = their_side.is_some_and(|leader| history::may_testify(own_side, leader));
        match fork_index(applied.timeline(), &response.timeline) {
            Ok(None) => check_peer(local, consensus, peers, &applied, address, response).await?,
            Ok(Some(_)) if is_authoritative(response, consensus, &applied) && !is_witness => {
                // A sole voter could elect itself after a restart and serve the forked history, so
                // bar its data directory. A node with other voters cannot do that alone, and its
                // data may be needed again.
                if consensus.membership().voter_ids().eq([local.id()]) {
                    local
                        .update_dir(|dir| dir.exclude(Exclusion::Forked))
                        .await?;
                }
                tracing::error!(leader = peer, "the leader has another metadata history");
                return Err(local.dir().excluded(Exclusion::Forked).into());
            }
            Ok(Some(index)) => {
                round.has_fork = true;
                if foreign_peers.insert(address.clone()) {
                    tracing::error!(
                        peer,
                        index,
                        "ignoring a metadata node with another history: it or this node was \
                         started from an old copy of its data directory"
                    );
                }
            }
            Err(error) => tracing::warn!(peer, %error, "ignoring a malformed handshake"),
        }
    }
    Ok(round)
}

/// Returns whether the responding node may decide that this node is no longer a member.
fn is_authoritative(
    response: &HandshakeResponse,
    consensus: &Consensus,
    applied: &AppliedState,
) -> bool {
    // After a crash, the log can hold a committed membership that is not applied yet.
    let newest = *consensus
        .membership()
        .log_id()
        .max(applied.membership().log_id());
    response.leading && response.membership_index >= index_or_zero(newest)
}

/// Returns the cluster of the responding node, if it has one.
pub(crate) fn cluster_of(response: &HandshakeResponse) -> Option<ClusterId> {
    ClusterId::from_slice(&response.cluster_id).filter(|id| !id.is_zero())
}

/// Fails if the data directory and the configured peers belong to different clusters: most peers
/// are in another cluster, and this node has moved or cannot reach its own cluster.
///
/// A minority of foreign peers is tolerated. Otherwise a machine that left the cluster or lost its
/// data, and then formed its own cluster, would stop all healthy members.
fn check_clusters(
    local: &LocalNode,
    peers: &Peers,
    ours: ClusterId,
    responses: &[(String, HandshakeResponse)],
    foreign_peers: &mut HashSet<String>,
) -> Result<(), RaftNodeError> {
    let configured = &local.settings().peers;
    // The address of a former member may have been reused.
    let is_peer = |address: &str, id| {
        configured
            .iter()
            .any(|peer| peer.address == address && peer.raft_id == id)
    };
    let mut others = Vec::new();
    for (address, response) in responses
        .iter()
        .filter(|(address, response)| is_peer(address, response.raft_id))
    {
        let Some(theirs) = cluster_of(response).filter(|theirs| *theirs != ours) else {
            continue;
        };
        if foreign_peers.insert(address.clone()) {
            tracing::error!(
                peer = response.name,
                address,
                cluster = %theirs,
                "a node in --peers belongs to another cluster. If it should be a member of \
                 this cluster, move its data directory away and start it with --join; otherwise \
                 remove it from --peers"
            );
        }
        others.push((theirs, format!("{} at {address}", response.name)));
    }
    let is_known = peers.recorded_address() == local.me().address
        && responses
            .iter()
            .any(|(_, response)| cluster_of(response) == Some(ours));
    match others.pop() {
        Some((theirs, peer)) if others.len() + 1 > configured.len() / 2 && !is_known => {
            Err(local.dir().other_cluster(ours, theirs, peer).into())
        }
        Some(_) | None => Ok(()),
    }
}

/// Handles the handshake response of a node on the same timeline.
async fn check_peer(
    local: &LocalNode,
    consensus: &Consensus,
    peers: &Peers,
    applied: &AppliedState,
    address: &str,
    response: &HandshakeResponse,
) -> Result<(), RaftNodeError> {
    let is_authoritative = is_authoritative(response, consensus, applied);
    if is_authoritative && !response.requester_is_member {
        failpoint::hit(Failpoint::RemovalReceived);
        local
            .update_dir(|dir| dir.exclude(Exclusion::Removed))
            .await?;
        return Err(local.dir().excluded(Exclusion::Removed).into());
    }
    if is_authoritative && !response.duplicate_address.is_empty() {
        // Bar the data directory. Otherwise a service manager would keep restarting this node, and
        // one day it would find the other process briefly down and take its place.
        local
            .update_dir(|dir| dir.exclude(Exclusion::Removed))
            .await?;
        return Err(RaftNodeError::Replaced {
            name: local.me().name.clone(),
            address: response.duplicate_address.clone(),
            data_dir: local.settings().data_dir.clone(),
        });
    }
    let node = consensus.membership().get_node(&response.raft_id).cloned();
    let is_other = response.raft_id != local.id();
    if let Some(node) = node.filter(|node| is_other && node.name == response.name && response.ready)
    {
        let claim = IdentityClaim {
            incarnation: response.incarnation,
            address,
            recorded: &response.recorded_address,
        };
        verify_claim(local, peers, response.raft_id, &node, claim).await;
    }
    Ok(())
}

/// The identity reported by a process that uses a member's name.
pub(crate) struct IdentityClaim<'a> {
    /// Random id of the process.
    pub(crate) incarnation: u64,
    /// The address that the process advertises.
    pub(crate) address: &'a str,
    /// The member's address in the process's own copy of the membership; empty if it has none.
    pub(crate) recorded: &'a str,
}

/// Verifies that a process is the member `id`, and accepts its new address unless the member has
/// been replaced.
///
/// The process may run on a decommissioned machine that is back with stale data, after another
/// machine has replaced it under the same name. Two processes with one Raft id could vote twice in
/// a term. The new address is therefore accepted only if the process knows the address that the
/// membership currently has for the member, and no other process responds at that address. If
/// another process does respond there, that address is returned.
pub(crate) async fn verify_claim(
    local: &LocalNode,
    peers: &Peers,
    id: RaftId,
    node: &MetaNode,
    claim: IdentityClaim<'_>,
) -> Option<String> {
    let IdentityClaim {
        incarnation,
        address,
        recorded,
    } = claim;
    if node.address == address {
        peers.record_address(id, node, address);
        return None;
    }
    if recorded.is_empty() {
        return None; // the process is starting and will report its address soon
    }
    // Clear `established` so that the peer does not run this check in turn.
    let probe = || HandshakeRequest {
        established: false,
        ..peers.handshake_request()
    };
    let response = peers
        .at(&node.address)
        .handshake(probe(), PROBE_TIMEOUT)
        .await
        .ok();
    let ours = local.cluster().id_bytes();
    let has_duplicate = response.is_some_and(|response| {
        let is_other = response.incarnation != incarnation && response.initialized;
        let is_ours = response.cluster_id == ours && response.epoch == local.cluster().epoch();
        is_other && is_ours && response.raft_id == id && response.name == node.name
    });
    if !has_duplicate && recorded == node.address {
        // Probe the new address before using it. If it is unreachable, this node would lose contact
        // with the member.
        let response = peers.at(address).handshake(probe(), PROBE_TIMEOUT).await;
        if response.is_ok_and(|response| response.incarnation == incarnation) {
            peers.record_address(id, node, address);
        }
        return None;
    }
    tracing::warn!(
        peer = node.name,
        at = node.address,
        ignored = address,
        "a process uses the name of a member that has another address; if the member has moved, run `dfsctl meta add` with its new address"
    );
    peers.record_address(id, node, &node.address);
    has_duplicate.then(|| node.address.clone())
}
