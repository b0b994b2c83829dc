//! The task that watches openraft's metrics. It publishes who the leader is and whether this node
//! may serve requests. It also records the cluster id and the members' addresses in the identity
//! file of the data directory.
//!
//! A node may serve if it is the leader, has applied an entry of its own term, knows the cluster
//! id, and was recently confirmed by a quorum.

use std::sync::Arc;

use dfs_fsm::ClusterSettings;
use openraft::{ServerState, async_runtime::WatchReceiver as _};
use tokio::sync::watch;

use super::{
    consensus::{Consensus, Leadership, Raft},
    error::RaftNodeError,
    local::local_node::LocalNode,
    transport::peers::Peers,
};
use crate::{
    raft_types::{LeaderId, RaftId, RaftMetrics, StoredMembership},
    store::StateMachine,
};

/// The inputs of the published [`Leadership`].
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct ServingState {
    term: u64,
    leader: Option<RaftId>,
    serves: bool,
}

/// Runs until Raft stops. `confirmed` tells whether a quorum has recently confirmed this node.
///
/// # Errors
/// openraft has failed, or the identity file cannot be written.
pub(super) async fn run(
    raft: Raft,
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    mut confirmed: watch::Receiver<bool>,
    state_machine: StateMachine,
) -> Result<(), RaftNodeError> {
    let settings = local.settings();
    let mut metrics = raft.metrics();
    let mut server_metrics = raft.server_metrics();
    let mut last = ServingState::default();
    let mut recorded_membership = None;
    // On a follower, this runs several times for each log entry, so it must be cheap.
    loop {
        record_cluster_id(&local, &state_machine).await?;
        let membership = consensus.membership();
        let has_new_members = *membership.log_id() != recorded_membership;
        if has_new_members {
            recorded_membership = *membership.log_id();
            record_members(&local, &membership).await;
        }
        let server = server_metrics.borrow_and_update().clone();
        let (current, is_steady) = {
            let metrics = metrics.borrow_and_update();
            metrics.running_state.clone().map_err(RaftNodeError::raft)?;
            let current = ServingState {
                term: metrics.current_term,
                leader: metrics.current_leader,
                serves: *confirmed.borrow_and_update() && is_ready_leader(&local, &metrics),
            };
            // openraft has two channels: `metrics`, which changes with every log entry, and
            // `server_metrics`, which changes only with the role, vote, leader or membership and is
            // published first. If `server` is newer than the other values that this iteration has
            // read, the loop must wait on `metrics`. Waiting on `server_metrics` would miss the
            // change, because it is already marked as seen there.
            let is_current = server.state == metrics.state
                && server.vote == metrics.vote
                && server.current_leader == metrics.current_leader
                && server.membership_config.log_id() == membership.log_id();
            (current, current.serves && is_current)
        };
        // A joining node hears from the leader before it receives the membership, which has the
        // leader's name and address.
        if current != last || (has_new_members && !current.serves) {
            let leadership = Leadership {
                term: current.term,
                is_leader: current.serves,
                leader: current.leader.map(|id| peers.find_member(id)),
            };
            log_change(last, current, &leadership);
            if current.serves && !last.serves {
                let agreed = state_machine.read_local(|state| state.cluster().settings());
                log_ignored_options(agreed, settings.cluster);
            }
            consensus.publish(leadership);
            last = current;
        }
        let is_running = tokio::select! {
            // A leader that serves waits only on `server_metrics`, so that log entries do not wake
            // this task. If openraft fails, the next iteration waits on `metrics`, which carries
            // the error.
            changed = server_metrics.changed(), if is_steady => changed.is_ok(),
            changed = metrics.changed(), if !is_steady => changed.is_ok(),
            changed = confirmed.changed() => changed.is_ok(),
        };
        if !is_running {
            return Ok(());
        }
    }
}

/// Whether this node leads, has applied an entry of its own term, and knows the cluster id.
fn is_ready_leader(local: &LocalNode, metrics: &RaftMetrics) -> bool {
    let own_id = LeaderId {
        term: metrics.current_term,
        node_id: local.id(),
    };
    metrics.state == ServerState::Leader
        && metrics.last_applied.map(|id| id.leader_id) == Some(own_id)
        && local.cluster().id().is_some()
}

fn log_change(last: ServingState, current: ServingState, leadership: &Leadership) {
    let term = current.term;
    if current.leader != last.leader || term != last.term {
        let leader = leadership.leader.as_ref();
        let leader = leader.map_or("none", |leader| &leader.name);
        tracing::info!(term, leader, "metadata leader");
    }
    if current.serves != last.serves {
        let serving = current.serves;
        tracing::info!(term, serving, "this node serves as the leader");
    }
}

fn log_ignored_options(agreed: ClusterSettings, configured: ClusterSettings) {
    if agreed.chunk_size != configured.chunk_size {
        tracing::warn!(
            agreed = agreed.chunk_size,
            configured = configured.chunk_size,
            "the chunk size is fixed when a cluster is formed; the option is ignored"
        );
    } else if agreed != configured {
        tracing::info!(
            ?agreed,
            ?configured,
            "these options only apply when a cluster is formed; use `dfsctl policy set --cluster` \
             to change the settings"
        );
    }
}

/// Records the addresses of the other members in the identity file. If the store is lost, and the
/// membership with it, the module `refill` uses them to fetch the state.
async fn record_members(local: &LocalNode, membership: &StoredMembership) {
    let addresses: Vec<String> = membership
        .nodes()
        .filter(|(id, _)| **id != local.id())
        .map(|(_, node)| node.address.clone())
        .collect();
    if addresses == local.dir().member_addresses() {
        return;
    }
    let recorded = local.update_dir(move |dir| dir.set_member_addresses(addresses));
    if let Err(error) = recorded.await {
        tracing::warn!(%error, "cannot record the addresses of the other metadata nodes");
    }
}

/// Records the cluster id in the identity file once it is committed.
async fn record_cluster_id(
    local: &LocalNode,
    state_machine: &StateMachine,
) -> Result<(), RaftNodeError> {
    if local.cluster().id().is_none()
        && let Some(cluster) = state_machine.read_local(|state| state.cluster().id())
    {
        tracing::info!(%cluster, "this node belongs to a cluster");
        let epoch = local.cluster().epoch();
        local.adopt_cluster(cluster, epoch, "its log").await?;
    }
    Ok(())
}
