//! Keeps the credentials of this node current. Like every process it polls the leader, which may be
//! this node itself.

use std::{convert::Infallible, time::Duration};

use dfs_raft::RaftHandle;
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{EndpointError, LeaderClient, LeaderOptions},
    refresh::keep_fresh,
    security::{Credentials, Dialer},
};

use crate::config::Config;

const RPC_TIMEOUT: Duration = Duration::from_secs(2);
const BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(1),
};
/// How often the local state is checked for new members and a new trust bundle.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a client for the leader. It asks this node first, which can name the leader once it is a
/// member of the cluster.
pub(crate) fn leader_client(
    config: &Config,
    credentials: &Credentials,
) -> Result<LeaderClient, EndpointError> {
    let mut candidates = vec![config.daemon.advertised()];
    candidates.extend(config.peers.iter().map(|peer| peer.address.clone()));
    candidates.extend(config.join.iter().cloned());
    // Behind NAT, a node may not reach its own advertised address. Linux connects a wildcard
    // address to the local machine.
    if config.daemon.listen.port() != 0 {
        candidates.push(config.daemon.listen.to_string());
    }
    let mut seeds = Vec::new();
    for address in candidates {
        if !seeds.contains(&address) {
            seeds.push(address);
        }
    }
    let options = LeaderOptions::new(RPC_TIMEOUT, BACKOFF);
    LeaderClient::new(&seeds, Dialer::to_meta(credentials), options)
}

/// Refreshes periodically, and at once when this node applies a change of the trust bundle.
pub(crate) async fn run(raft: RaftHandle, leader: LeaderClient) -> Infallible {
    loop {
        tokio::select! {
            biased;
            () = wait_for_new_bundle(&raft, &leader) => {}
            never = keep_fresh(raft.credentials(), &leader) => match never {},
        }
    }
}

/// Returns when this node has applied a new trust bundle. Meanwhile, keeps the addresses of the
/// voters in `leader` current.
async fn wait_for_new_bundle(raft: &RaftHandle, leader: &LeaderClient) {
    let version = || raft.read_local(|state| state.cluster().security().bundle_version());
    let initial_version = version();
    while version() == initial_version {
        leader.update_voters(&raft.voter_addresses());
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}
