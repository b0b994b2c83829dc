//! Checks the identity that peers report against the local membership.
//!
//! | finding | action |
//! |---|---|
//! | the leader no longer lists this node | mark the data directory as removed and stop |
//! | another process has replaced this node | the same |
//! | most peers belong to another cluster, or one is in a later epoch | stop |
//! | a member's address differs from the membership | use the new address; the leader records it |
//!
//! A removed node receives no more entries, so it may not learn of its removal from the log. The
//! leader notifies it once, and a node without a leader polls its peers. Only a leader that holds
//! its lease is trusted.

use std::{collections::HashSet, sync::Arc, time::Duration};

use dfs_common::ClusterId;
use dfs_proto::v1::{HandshakeRequest, HandshakeResponse};
use dfs_sys::failpoint::{self, Failpoint};

use super::{
    consensus::Consensus, error::RaftNodeError, feature_version, local_node::LocalNode,
    peers::Peers,
};
use crate::raft_types::{MetaNode, RaftId};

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
pub(super) async fn watch(
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
) -> Result<(), RaftNodeError> {
    let mut leadership = consensus.subscribe();
    let mut responded = HashSet::new();
    let mut foreign_peers = HashSet::new();
    loop {
        responded.extend(check_peers(&local, &consensus, &peers, &mut foreign_peers).await?);
        let others = peers.addresses().len();
        let has_leader = leadership.borrow_and_update().leader.is_some();
        let pause = if has_leader && responded.len() >= others {
            CHECK_INTERVAL_WITH_LEADER
        } else {
            CHECK_INTERVAL
        };
        tokio::select! {
            () = peers.removal_notice() => {}
            Ok(()) = leadership.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Runs one handshake round. Returns the ids of the responding nodes, or the reason why this node
/// must stop. Configured peers in another cluster are logged once and added to `foreign_peers`.
pub(super) async fn check_peers(
    local: &LocalNode,
    consensus: &Consensus,
    peers: &Peers,
    foreign_peers: &mut HashSet<String>,
) -> Result<Vec<RaftId>, RaftNodeError> {
    let Some(ours) = local.cluster().id() else {
        return Ok(Vec::new());
    };
    let responses = peers.handshake_all().await;
    check_clusters(local, peers, ours, &responses, foreign_peers)?;
    for (address, response) in responses
        .iter()
        .filter(|(_, response)| cluster_of(response) == Some(ours))
    {
        check_peer(local, consensus, peers, address, response).await?;
    }
    Ok(responses
        .iter()
        .map(|(_, response)| response.raft_id)
        .collect())
}

/// Returns the cluster of the responding node, if it has one.
pub(super) fn cluster_of(response: &HandshakeResponse) -> Option<ClusterId> {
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
                 this cluster, empty its data directory and start it with --join; otherwise \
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

/// Handles the handshake response of a node in the same cluster.
async fn check_peer(
    local: &LocalNode,
    consensus: &Consensus,
    peers: &Peers,
    address: &str,
    response: &HandshakeResponse,
) -> Result<(), RaftNodeError> {
    let peer = || format!("{} at {address}", response.name);
    let epoch = local.cluster().epoch();
    if response.epoch != epoch {
        return if response.epoch > epoch {
            Err(local.dir().stale_epoch(response.epoch, peer()).into())
        } else {
            Ok(())
        };
    }
    feature_version::check_peer(local.settings(), response)?;
    if response.leading && !response.requester_is_member {
        failpoint::hit(Failpoint::RemovalReceived);
        local.update_dir(|dir| dir.set_removed()).await?;
        return Err(local.dir().removed().into());
    }
    if response.leading && !response.duplicate_address.is_empty() {
        // Otherwise a supervisor would restart this node until it finds the other process briefly
        // down.
        local.update_dir(|dir| dir.set_removed()).await?;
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
pub(super) struct IdentityClaim<'a> {
    /// Random id of the process.
    pub(super) incarnation: u64,
    /// The address that the process advertises.
    pub(super) address: &'a str,
    /// Its address in its own copy of the membership; empty if it has none.
    pub(super) recorded: &'a str,
}

/// Verifies that a process is the member `id`, and accepts its new address unless the member has
/// been replaced.
///
/// The process may run on a decommissioned machine that is back with stale data after being
/// replaced under the same name. Two processes with one Raft id could vote twice in a term. The
/// claim is therefore accepted only if the process knows the member's current address in the
/// membership and no other process responds there. If one does, its address is returned.
pub(super) async fn verify_claim(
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
        // Probe the new address first: an unreachable one would cut the member off.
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
