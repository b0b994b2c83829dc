//! Starts a server, and waits until the cluster confirms that it serves.

use std::time::Duration;

use dfs_admin_views::{error::CliError, format::escape};
use dfs_proto::v1::{self, ClusterStatusResponse, NodeState};
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{LeaderClient, LeaderOptions},
    security::{Credentials, Dialer},
};
use dfs_types::credential::Role;
use tokio::time::Instant;

use super::{server_config::ServerConfig, service::Service};
use crate::context::{Context, interrupted};

/// Minimum time that a server gets. A longer `--deadline` extends it.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RPC_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(1),
};

/// Starts the server of `config`, which has `credentials`, and waits until it serves. Returns the
/// status that has confirmed it.
///
/// # Errors
/// The server has exited, or does not serve in time. The message has the server's own last error.
pub(super) fn start_and_verify(
    context: &Context,
    service: &Service,
    config: &ServerConfig,
    credentials: &Credentials,
) -> Result<ClusterStatusResponse, CliError> {
    let result = service.start().and_then(|()| {
        context.block_on(async {
            tokio::select! {
                error = interrupted() => Err(error),
                result = wait(context, service, config, credentials) => result,
            }
        })
    });
    result.map_err(|mut error| {
        if let Some(line) = service.last_error() {
            error.message = format!("{}; its log says: {line}", error.message);
        }
        error.hint(format!(
            "see `journalctl -u {}`, correct the cause, and repeat the command",
            service.unit()
        ))
    })
}

async fn wait(
    context: &Context,
    service: &Service,
    config: &ServerConfig,
    credentials: &Credentials,
) -> Result<ClusterStatusResponse, CliError> {
    let failure =
        |cause: &str| CliError::local(format!("cannot start {}: {cause}", service.unit()));
    let connect = |addresses: &[String]| {
        let options = LeaderOptions::new(RPC_TIMEOUT, BACKOFF);
        LeaderClient::new(addresses, Dialer::to_meta(credentials), options).map_err(CliError::usage)
    };
    let leader = connect(&credentials.meta_addresses())?;
    let started = Instant::now();
    let deadline = started + START_TIMEOUT.max(context.global.client.deadline.0);
    let pid = service.pid()?;
    let mut voter_since = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let asked_at = Instant::now();
        let elapsed = asked_at - started;
        let status = leader
            .send(Instant::now() + RPC_TIMEOUT, &v1::ClusterStatusRequest {})
            .await;
        let verdict = match status {
            Err(error) => Err(format!("the cluster does not confirm it: {error}")),
            Ok(status) if config.instance().role() == Role::Storage => {
                check_storage(&status, config, elapsed).map(|()| status)
            }
            Ok(status) => match check_voter(&status, config) {
                Ok(()) => {
                    let node = connect(&[config.listen_address().to_string()])?;
                    let since = *voter_since.get_or_insert_with(Instant::now);
                    let announced =
                        check_announced(&status, asked_at.saturating_duration_since(since));
                    check_caught_up(&node).await.and(announced)
                }
                pending => pending,
            }
            .map(|()| status),
        };
        if pid.is_none() || service.pid()? != pid {
            return Err(failure("the server has exited"));
        }
        match verdict {
            Ok(status) => return Ok(status),
            Err(cause) if Instant::now() >= deadline => {
                return Err(failure(&escape(cause.as_bytes())));
            }
            Err(_) => {}
        }
    }
}

fn check_voter(status: &ClusterStatusResponse, config: &ServerConfig) -> Result<(), String> {
    let address = config.advertised();
    match status
        .members
        .iter()
        .find(|member| member.address == address)
    {
        None => Err("the node has not become a member".to_owned()),
        Some(member) if !member.reachable => Err(format!("the leader cannot reach {address}")),
        Some(member) if !member.voter => Err("the node is still catching up".to_owned()),
        Some(_) => Ok(()),
    }
}

/// Checks that every running storage node has sent a heartbeat within `elapsed`, the time for which
/// the new node has been a voter. The response to that heartbeat has given the storage node the
/// address of the new voter. Otherwise the loss of the first machine right after the join would
/// leave the storage nodes without any address to try.
fn check_announced(status: &ClusterStatusResponse, elapsed: Duration) -> Result<(), String> {
    let mut alive = status
        .nodes
        .iter()
        .filter(|node| node.state() == NodeState::Alive);
    match alive.find(|node| Duration::from_millis(node.last_seen_ms) >= elapsed) {
        Some(node) => Err(format!(
            "the storage node {} has not learned of the node",
            node.name
        )),
        None => Ok(()),
    }
}

/// Asks the metadata node itself whether it has caught up. The leader's status is not enough: a
/// member that has lost its disk is listed as a voter before it can vote again.
async fn check_caught_up(node: &LeaderClient) -> Result<(), String> {
    match node
        .send(Instant::now() + RPC_TIMEOUT, &v1::MetaStatusRequest {})
        .await
    {
        Ok(status) if matches!(status.role.as_str(), "leader" | "follower") => Ok(()),
        Ok(_) => Err("the node is still catching up".to_owned()),
        Err(error) => Err(format!("the node does not respond: {error}")),
    }
}

/// Checks that the storage node has sent a heartbeat within `elapsed` and has reported its disks.
/// An older heartbeat does not count, because it may be from an earlier process that has exited.
fn check_storage(
    status: &ClusterStatusResponse,
    config: &ServerConfig,
    elapsed: Duration,
) -> Result<(), String> {
    let address = config.advertised();
    let is_up =
        |node: &&v1::NodeStatus| !matches!(node.state(), NodeState::Dead | NodeState::Suspect);
    let mut nodes = status.nodes.iter().filter(is_up);
    let node = nodes
        .find(|node| node.address == address && Duration::from_millis(node.last_seen_ms) < elapsed)
        .ok_or("the metadata leader receives no heartbeats from the node")?;
    if node.disks.is_empty() {
        return Err("the node has not reported its disks".to_owned());
    }
    match node.disks.iter().find(|disk| disk.failed || disk.read_only) {
        Some(disk) => Err(format!(
            "the node cannot write to {}: {}",
            disk.path, disk.reason
        )),
        None if node.capacity_bytes == 0 => Err("the node has no space for chunks".to_owned()),
        None => Ok(()),
    }
}
