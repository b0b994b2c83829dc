//! Checks the name, the address, the firewalls and the clock of a machine before it joins.
//!
//! The server does not run yet, so this process listens on its port and greets every connection
//! with random bytes. Whoever receives them at the advertised address has reached this machine.

use std::{convert::Infallible, io, net::SocketAddr};

use dfs_admin_views::{
    error::CliError, exit::ExitStatus, format::escape, health::CLOCK_SKEW_MAX_MS,
};
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::{
    join::{JoinToken, probe},
    security::wall_clock_ns,
};
use dfs_types::{ClusterId, ErrorCode};
use futures::future::join_all;
use tokio::{io::AsyncWriteExt as _, net::TcpListener};

use super::{address::is_loopback, server_config::ServerConfig};
use crate::context::Context;

/// How much of the network is checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NetworkCheck {
    /// Only that the name and the address are unused: the server may run on another machine.
    Names,
    /// Also the clock, and the connections from this machine.
    Outgoing,
    /// Also the server's port, and the leader's connection to it.
    BothDirections,
}

/// Runs `work` while the port of the server sends `greeting`.
async fn while_greeting<T>(
    config: &ServerConfig,
    greeting: &[u8],
    work: impl Future<Output = T>,
) -> Result<T, CliError> {
    let address: SocketAddr = config.listen_address();
    let listen_error = |error: io::Error| {
        CliError::io(format!("cannot listen on {address}"), &error).hint(format!(
            "`ss -ltnp 'sport = :{}'` shows who uses the port; --listen selects another address",
            address.port()
        ))
    };
    let listener = TcpListener::bind(address).await.map_err(listen_error)?;
    tokio::select! {
        result = work => Ok(result),
        Err(error) = greet(&listener, greeting) => Err(listen_error(error)),
    }
}

async fn greet(listener: &TcpListener, greeting: &[u8]) -> io::Result<Infallible> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        // Ignore a failed write, because unrelated peers may connect and leave. If the peer that
        // runs the check gets no greeting, it reports that itself.
        drop(stream.write_all(greeting).await);
    }
}

fn unreachable_here(who: &str, address: &str, cause: &str) -> CliError {
    CliError::unreachable(format!(
        "cannot advertise {address}: {who} cannot connect to it: {cause}"
    ))
    .hint("specify an address of this machine with --advertise, and open its port in the firewall")
}

/// Converts the error of a request that was sent with `token`, and adds a hint if the cluster is
/// unreachable.
pub(super) fn join_error(token: &JoinToken, error: RpcError) -> CliError {
    let message = if error.message.starts_with("cannot join") {
        error.message
    } else {
        format!("cannot join: {}", error.message)
    };
    let failure = CliError::from_code(error.code, message);
    if failure.exit != ExitStatus::Unreachable {
        return failure;
    }
    failure.hint(format!(
        "check that dfs-meta is running at {} and that this machine can reach it",
        escape(token.meta_addresses.join(", ").as_bytes())
    ))
}

/// Checks the port and the address of the first node of a cluster.
pub(super) fn check_first_node(context: &Context, config: &ServerConfig) -> Result<(), CliError> {
    let address = config.advertised();
    let greeting: [u8; 16] = rand::random();
    context
        .block_on(while_greeting(
            config,
            &greeting,
            probe(&address, &greeting),
        ))?
        .map_err(|error| unreachable_here("this machine", &address, &error.to_string()))
}

/// Checks a machine, and the server that `config` describes, against the cluster of `token`.
/// Returns the id of the cluster, or `None` if the cluster has refused to tell.
pub(super) fn check_joining(
    context: &Context,
    token: &JoinToken,
    config: Option<&ServerConfig>,
    extent: NetworkCheck,
) -> Result<Option<ClusterId>, CliError> {
    let mut request = v1::CheckJoinRequest::default();
    if let Some(config) = config {
        request.address = config.advertised();
        if config.used_data_dir().is_none() {
            config
                .get("name")
                .unwrap_or_default()
                .clone_into(&mut request.name);
        }
    }
    let address = request.address.clone();
    let timeout = context.global.client.deadline.0;
    let sent_ns = wall_clock_ns();
    let response = match config.filter(|_| extent == NetworkCheck::BothDirections) {
        Some(config) => {
            if is_loopback(&address) && !token.meta_addresses.iter().any(|meta| is_loopback(meta)) {
                return Err(unreachable_here(
                    "another machine",
                    &address,
                    "it is a loopback address",
                ));
            }
            let greeting: [u8; 16] = rand::random();
            request.greeting = Some(greeting.to_vec().into());
            context.block_on(while_greeting(
                config,
                &greeting,
                token.check(request, timeout),
            ))?
        }
        None => context.block_on(token.check(request, timeout)),
    };
    let received_ns = wall_clock_ns();
    let response = match response {
        // A leader of release 0.3.0 does not know `CheckJoin`, and refuses it with this code. If
        // the cause is an invalid token instead, the later `Join` request reports that.
        Err(error) if error.code == ErrorCode::Unauthenticated => return Ok(None),
        response => response.map_err(|error| join_error(token, error))?,
    };
    if !response.connect_error.is_empty() {
        let cause = escape(response.connect_error.as_bytes());
        return Err(unreachable_here("the metadata leader", &address, &cause));
    }
    if extent != NetworkCheck::Names {
        // The leader has read its clock at some time during the request.
        let skew_ms = response
            .clock_ns
            .abs_diff(response.clock_ns.clamp(sent_ns, received_ns.max(sent_ns)))
            / 1_000_000;
        if skew_ms > CLOCK_SKEW_MAX_MS {
            return Err(CliError::local(format!(
                "cannot join: the clock of this machine is {} s off that of the cluster",
                skew_ms / 1000
            ))
            .hint("synchronize the clocks with NTP"));
        }
        let others = response
            .servers
            .iter()
            .filter(|server| server.address != address);
        context.block_on(check_servers(others.collect()))?;
    }
    Ok(ClusterId::from_slice(&response.cluster_id))
}

async fn check_servers(servers: Vec<&v1::ServerEndpoint>) -> Result<(), CliError> {
    let probes = servers.iter().map(|server| async move {
        let error = probe(&server.address, &[]).await.err()?;
        Some(escape(
            format!("{} at {} ({error})", server.name, server.address).as_bytes(),
        ))
    });
    let failures: Vec<String> = join_all(probes).await.into_iter().flatten().collect();
    let Some(first) = failures.first() else {
        return Ok(());
    };
    Err(CliError::unreachable(format!(
        "cannot join: this machine cannot connect to {} of {} running servers, such as {first}",
        failures.len(),
        servers.len()
    ))
    .hint(
        "if that server has just stopped, start it, or wait until `dfsctl status` reports it and repeat \
         the command; otherwise open its port in the firewall, or correct `advertise` in its configuration",
    ))
}
