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
    RaftNodeError,
    bootstrap::{handshake_all, handshake_request, recorded_address, update_identity},
    core::{Phase, RaftNodeState},
    feature_version,
    settings::RaftSettings,
    types::{MetaNode, RaftId},
};

/// Timeout for a handshake with the old or new address of a node that moved.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// How often a node without a leader asks whether it is still a member.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Check interval while there is a leader; only needed to detect address changes.
const CHECK_INTERVAL_WITH_LEADER: Duration = Duration::from_secs(30);

/// Stops this node if its data directory belongs to another cluster than its peers, or if it was
/// removed.
pub(crate) async fn watch(core: Arc<RaftNodeState>) {
    let mut leadership = core.leadership.subscribe();
    let mut responded = HashSet::new();
    let mut foreign_peers = HashSet::new();
    loop {
        if *core.phase.borrow() == Phase::Member {
            match check_peers(&core, &mut foreign_peers).await {
                Ok(ids) => responded.extend(ids),
                Err(error) => return core.fail(error),
            }
        }
        let others = core.addresses().len();
        let has_leader = leadership.borrow_and_update().leader.is_some();
        let pause = if has_leader && responded.len() >= others {
            CHECK_INTERVAL_WITH_LEADER
        } else {
            CHECK_INTERVAL
        };
        tokio::select! {
            () = core.cancel.cancelled() => return,
            () = core.membership_changed.notified() => {}
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause) => {}
        }
    }
}

/// Runs one handshake round. Returns the ids of the responding nodes, or the reason why this node
/// must stop. Configured peers in another cluster are logged once and added to `foreign_peers`.
pub(super) async fn check_peers(
    core: &Arc<RaftNodeState>,
    foreign_peers: &mut HashSet<String>,
) -> Result<Vec<RaftId>, RaftNodeError> {
    let Some(ours) = core.cluster.get().copied() else {
        return Ok(Vec::new());
    };
    let responses = handshake_all(core).await;
    check_clusters(core, ours, &responses, foreign_peers)?;
    for (address, response) in responses
        .iter()
        .filter(|(_, response)| cluster_of(response) == Some(ours))
    {
        check_peer(core, address, response).await?;
    }
    Ok(responses
        .iter()
        .map(|(_, response)| response.raft_id)
        .collect())
}

fn cluster_of(response: &HandshakeResponse) -> Option<ClusterId> {
    ClusterId::from_slice(&response.cluster_id).filter(|id| !id.is_zero())
}

/// Fails if the data directory and the configured peers belong to different clusters: most peers
/// are in another cluster, and this node has moved or cannot reach its own cluster.
///
/// A minority of foreign peers is tolerated. Otherwise a machine that left the cluster or lost its
/// data, and then formed its own cluster, would stop all healthy members.
fn check_clusters(
    core: &RaftNodeState,
    ours: ClusterId,
    responses: &[(String, HandshakeResponse)],
    foreign_peers: &mut HashSet<String>,
) -> Result<(), RaftNodeError> {
    let RaftSettings { me, peers, .. } = &core.settings;
    // The address of a former member may have been reused.
    let is_peer = |address: &str, id| {
        peers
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
    let is_known = recorded_address(core) == me.address
        && responses
            .iter()
            .any(|(_, response)| cluster_of(response) == Some(ours));
    match others.pop() {
        Some((theirs, peer)) if others.len() + 1 > peers.len() / 2 && !is_known => {
            Err(core.dir.other_cluster(ours, theirs, peer).into())
        }
        Some(_) | None => Ok(()),
    }
}

/// Handles the handshake response of a node in the same cluster.
async fn check_peer(
    core: &Arc<RaftNodeState>,
    address: &str,
    response: &HandshakeResponse,
) -> Result<(), RaftNodeError> {
    let peer = || format!("{} at {address}", response.name);
    let epoch = core.cluster.epoch();
    if response.epoch != epoch {
        return if response.epoch > epoch {
            Err(core.dir.stale_epoch(response.epoch, peer()).into())
        } else {
            Ok(())
        };
    }
    feature_version::check_peer(core, response)?;
    if response.leading && !response.requester_is_member {
        failpoint::hit(Failpoint::RemovalReceived);
        update_identity(core, |dir| dir.set_removed()).await?;
        return Err(core.dir.removed().into());
    }
    if response.leading && !response.duplicate_address.is_empty() {
        // Otherwise a supervisor would restart this node until it finds the other process briefly
        // down.
        update_identity(core, |dir| dir.set_removed()).await?;
        return Err(RaftNodeError::Replaced {
            name: core.settings.me.name.clone(),
            address: response.duplicate_address.clone(),
            data_dir: core.settings.data_dir.clone(),
        });
    }
    let node = core.membership().get_node(&response.raft_id).cloned();
    let is_other = response.raft_id != core.settings.me.raft_id;
    if let Some(node) = node.filter(|node| is_other && node.name == response.name && response.ready)
    {
        let claim = IdentityClaim {
            incarnation: response.incarnation,
            address,
            recorded: &response.recorded_address,
        };
        verify_claim(core, response.raft_id, &node, claim).await;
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
    core: &RaftNodeState,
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
        core.peers.record_address(id, node, address);
        return None;
    }
    if recorded.is_empty() {
        return None; // the process is starting and will report its address soon
    }
    // Clear `established` so that the peer does not run this check in turn.
    let probe = || HandshakeRequest {
        established: false,
        ..handshake_request(core)
    };
    let response = core
        .peers
        .at(&node.address)
        .handshake(probe(), PROBE_TIMEOUT)
        .await
        .ok();
    let ours = core
        .cluster
        .get()
        .map(|id| id.as_bytes().to_vec())
        .unwrap_or_default();
    let has_duplicate = response.is_some_and(|response| {
        let is_other = response.incarnation != incarnation && response.initialized;
        let is_ours = response.cluster_id == ours && response.epoch == core.cluster.epoch();
        is_other && is_ours && response.raft_id == id && response.name == node.name
    });
    if !has_duplicate && recorded == node.address {
        // Probe the new address first: an unreachable one would cut the member off.
        let response = core
            .peers
            .at(address)
            .handshake(probe(), PROBE_TIMEOUT)
            .await;
        if response.is_ok_and(|response| response.incarnation == incarnation) {
            core.peers.record_address(id, node, address);
        }
        return None;
    }
    tracing::warn!(
        peer = node.name,
        at = node.address,
        ignored = address,
        "a process uses the name of a member that has another address; if the member has moved, run `dfsctl meta add` with its new address"
    );
    core.peers.record_address(id, node, &node.address);
    has_duplicate.then(|| node.address.clone())
}
