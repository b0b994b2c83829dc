//! Checks of the cluster as seen from this machine: credentials, ports, clocks and health.
//!
//! The depth of the checks depends on the credentials. An administrator sends a status request to
//! every node. A client can list neither the nodes nor their health, so it opens TCP connections to
//! the metadata nodes and to the storage nodes that hold a sample of its files. Without
//! credentials, only the ports of the metadata nodes are checked.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use dfs_admin_client::AdminClient;
use dfs_admin_views::{
    connection::Connection,
    format::{format_duration_ms, pluralize},
    health::{CLOCK_SKEW_MAX_MS, CheckCode, HealthLevel},
    status::{ClusterStatus, complete_status},
};
use dfs_client::{Client, Credentials, ListQuery, Options};
use dfs_client_args::ClientArgs;
use dfs_proto::v1::{self, NodeState};
use dfs_rpc::security::wall_clock_ns;
use dfs_types::{ErrorCode, credential::Role};
use futures::{StreamExt as _, future::join_all, stream};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};

use super::{
    credentials,
    report::{Check, DoctorCode},
    servers::LocalServer,
};
use crate::context::host_name;

/// Timeout of a request to the leader, including retries. An election takes less than 2 s.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a connection or a request to one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which no further storage node is probed.
const PROBE_PERIOD: Duration = Duration::from_secs(10);
/// Number of nodes that are probed concurrently.
const PROBES_MAX: usize = 64;
/// Number of files whose layouts a client reads to discover storage nodes.
const SAMPLED_FILES: u32 = 64;
/// Number of events in the support bundle, which is the maximum of one response.
const EVENTS_MAX: u32 = 1000;

/// The checks that are derived from the health checks of `dfsctl status`.
const HEALTH_CODES: [DoctorCode; 3] = [
    DoctorCode::ClusterClocks,
    DoctorCode::ClusterDisks,
    DoctorCode::ClusterHealth,
];

/// The responses of the cluster. An error is the reason why there is no response.
pub(super) struct ClusterFindings {
    pub(super) admin: Result<AdminFindings, String>,
    /// Software release by name of the metadata node.
    pub(super) versions: BTreeMap<String, String>,
}

/// The leader's responses to an administrator.
pub(super) struct AdminFindings {
    pub(super) status: ClusterStatus,
    pub(super) events: Result<Vec<v1::Event>, String>,
}

pub(super) async fn check(
    args: &ClientArgs,
    servers: &[LocalServer],
) -> (Vec<Check>, ClusterFindings) {
    let mut checker = ClusterChecker {
        meta_addresses: args.meta.iter().cloned().collect(),
        ..ClusterChecker::default()
    };
    let admin = checker.check_credentials_file(args, servers).await;
    let versions = checker.check_metadata_ports().await;
    if let Some(client) = checker.client.take() {
        // A session that is not closed in time expires with its lease.
        drop(timeout(NODE_TIMEOUT, client.close()).await);
    }
    if let Err(reason) = &admin {
        checker.skip_requests(reason);
    }
    (checker.checks, ClusterFindings { admin, versions })
}

/// Accumulates the results of the checks that contact the cluster. A step that cannot continue
/// fails with the reason for skipping the rest.
#[derive(Default)]
struct ClusterChecker {
    checks: Vec<Check>,
    /// The metadata nodes that are known so far.
    meta_addresses: BTreeSet<String>,
    client: Option<Client>,
    /// Present unless the credentials are known to be insufficient for status requests.
    admin: Option<AdminClient>,
}

impl ClusterChecker {
    async fn check_credentials_file(
        &mut self,
        args: &ClientArgs,
        servers: &[LocalServer],
    ) -> Result<AdminFindings, String> {
        let path = args.credentials_path();
        let error = match credentials::load(&path).await {
            Ok(file) => {
                let findings = self.check_with_credentials(args, file.credentials()).await;
                // Check the file only after the requests, because they renew the certificate and
                // measure the leader's clock.
                self.checks
                    .extend(file.check(file.credentials().cluster_time_ns()));
                return findings;
            }
            Err(error) => error,
        };
        // A machine that only runs servers has no credentials for dfsctl.
        let is_optional = args.credentials.is_none()
            && !servers.is_empty()
            && error.kind() == io::ErrorKind::NotFound;
        self.checks.push(if is_optional {
            let reason = "this machine has no client or admin credentials";
            Check::skip(DoctorCode::CredentialsFile, path.display(), reason)
        } else {
            credentials::unusable(&path, &error)
        });
        if args.meta.is_empty() {
            self.meta_addresses
                .extend(servers.iter().flat_map(LocalServer::meta_addresses));
        }
        Err("there are no usable credentials".to_owned())
    }

    async fn check_with_credentials(
        &mut self,
        args: &ClientArgs,
        credentials: &Credentials,
    ) -> Result<AdminFindings, String> {
        if args.meta.is_empty() {
            self.meta_addresses.extend(credentials.meta_addresses());
        }
        let options = Options {
            description: format!("dfsctl doctor on {}", host_name()),
            deadline: LEADER_TIMEOUT,
            rpc_timeout: NODE_TIMEOUT,
            ..Options::new(
                self.meta_addresses.iter().cloned().collect(),
                credentials.clone(),
            )
        };
        let dfs = Connection::new(options)
            .await
            .map_err(|error| error.to_string())?;
        self.client = Some(dfs.client().clone());
        if credentials.credential().role == Role::Admin {
            self.admin = Some(dfs.admin().clone());
            self.check_leader(&dfs).await?;
            return self.check_as_admin(&dfs).await;
        }
        self.check_leader(&dfs).await?;
        self.check_sampled_storage_ports(&dfs).await;
        Err("this needs an admin credential".to_owned())
    }

    async fn check_leader(&mut self, dfs: &Connection) -> Result<(), String> {
        let credentials = &dfs.options().credentials;
        let credential = credentials.credential();
        let accepted = DoctorCode::CredentialsAccepted;
        let leader = DoctorCode::MetadataLeader;
        // Every role may send this request, and the response contains the leader's clock.
        match dfs.client().refresh_credentials(LEADER_TIMEOUT).await {
            Ok(()) => {
                self.meta_addresses.extend(credentials.meta_addresses());
                self.checks.extend([
                    Check::ok(
                        accepted,
                        &credential.name,
                        "the leader accepts the credential",
                    ),
                    Check::ok(leader, "cluster", "a leader responds"),
                    check_local_clock(
                        wall_clock_ns().saturating_sub(credentials.cluster_time_ns()),
                    ),
                ]);
                Ok(())
            }
            Err(error) if error.code() == ErrorCode::Unauthenticated => {
                let next_step = format!(
                    "check that the addresses belong to the right cluster; if they do, {}",
                    credentials::replacement_step(credential.role)
                );
                self.checks
                    .push(Check::fail(accepted, &credential.name, error, next_step));
                self.admin = None;
                Err("the cluster rejects the credentials".to_owned())
            }
            Err(error) => {
                let next_step =
                    "start a majority of the metadata nodes, and check --meta or DFS_META_ADDRS";
                self.checks
                    .push(Check::fail(leader, "cluster", error, next_step));
                Err("no leader responds".to_owned())
            }
        }
    }

    async fn check_as_admin(&mut self, dfs: &Connection) -> Result<AdminFindings, String> {
        let request = v1::ListEventsRequest {
            limit: EVENTS_MAX,
            newest: true,
            ..v1::ListEventsRequest::default()
        };
        let (status, events) =
            tokio::join!(dfs.admin().cluster_status(), dfs.admin().send(request));
        let wire = status.map_err(|error| {
            let code = DoctorCode::ClusterHealth;
            self.checks.push(Check::fail(
                code,
                "cluster",
                &error,
                "run `dfsctl meta status`",
            ));
            error.to_string()
        })?;
        self.meta_addresses
            .extend(wire.members.iter().map(|member| member.address.clone()));
        let (storage_checks, status) = tokio::join!(
            check_storage_nodes(dfs, &wire.nodes),
            complete_status(dfs, wire.clone()),
        );
        self.checks.extend(storage_checks);
        self.checks.extend(health_checks(&status));
        let events = events
            .map(|page| page.events)
            .map_err(|error| error.to_string());
        Ok(AdminFindings { status, events })
    }

    /// Returns the software release by node name. For an administrator, this also requests the
    /// status of each node, which detects a hung process and a port that belongs to another
    /// program.
    async fn check_metadata_ports(&mut self) -> BTreeMap<String, String> {
        let code = DoctorCode::MetadataPort;
        if self.meta_addresses.is_empty() {
            let message = "no metadata address is known";
            let next_step = "specify --meta HOST:PORT,... or set DFS_META_ADDRS";
            self.checks
                .push(Check::fail(code, "cluster", message, next_step));
        }
        let probes = self.meta_addresses.iter().map(async |address| {
            connect(address).await?;
            let Some(admin) = &self.admin else {
                return Ok(None);
            };
            let status = admin.meta_status(address).await;
            status.map(Some).map_err(|error| error.to_string())
        });
        let mut versions = BTreeMap::new();
        for (address, result) in self.meta_addresses.iter().zip(join_all(probes).await) {
            self.checks.push(match result {
                Ok(Some(node)) => {
                    let message =
                        format!("{} responds ({}, term {})", node.name, node.role, node.term);
                    versions.insert(node.name, node.version);
                    Check::ok(code, address, message)
                }
                result => port_check(code, "dfs-meta", address, result.map(drop)),
            });
        }
        versions
    }

    async fn check_sampled_storage_ports(&mut self, dfs: &Connection) {
        let code = DoctorCode::StoragePort;
        let addresses = match timeout(LEADER_TIMEOUT, sample_storage_addresses(dfs)).await {
            Ok(Ok(addresses)) => addresses,
            Ok(Err(error)) => return self.checks.push(Check::skip(code, "cluster", error)),
            Err(_) => {
                let reason = "cannot list files to discover the storage nodes: timed out";
                return self.checks.push(Check::skip(code, "cluster", reason));
            }
        };
        let probes = addresses
            .iter()
            .take(PROBES_MAX)
            .map(async |address| port_check(code, "dfs-storage", address, connect(address).await));
        self.checks.extend(join_all(probes).await);
        let reason =
            "without an admin credential, only nodes that store a sample of files are known";
        self.checks.push(Check::skip(code, "other nodes", reason));
    }

    /// Records `reason` for every check that needs a response of the leader and has no result.
    fn skip_requests(&mut self, reason: &str) {
        let codes = [
            DoctorCode::CredentialsAccepted,
            DoctorCode::MetadataLeader,
            DoctorCode::StoragePort,
            DoctorCode::LocalClock,
        ];
        for code in codes.into_iter().chain(HEALTH_CODES) {
            if !self.checks.iter().any(|check| check.code() == code) {
                self.checks.push(Check::skip(code, "cluster", reason));
            }
        }
    }
}

/// Reports whether the port of `program` at `address` is reachable.
fn port_check(code: DoctorCode, program: &str, address: &str, result: Result<(), String>) -> Check {
    let Err(message) = result else {
        return Check::ok(code, address, "accepts TCP connections");
    };
    let next_step =
        format!("check that {program} runs there, and that no firewall blocks the port");
    Check::fail(code, address, message, next_step)
}

/// Resolves `address` and opens a TCP connection. An error describes the failure.
async fn connect(address: &str) -> Result<(), String> {
    match timeout(NODE_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(format!("cannot connect: {error}")),
        Err(_) => Err(format!(
            "cannot connect: no response within {} s",
            NODE_TIMEOUT.as_secs()
        )),
    }
}

/// Returns the addresses of the storage nodes that hold the first files in the credential's
/// subtree.
async fn sample_storage_addresses(dfs: &Connection) -> Result<BTreeSet<String>, dfs_client::Error> {
    let scope = dfs.options().credentials.credential().scope;
    let prefix = format!("{}/", scope.path.as_str().trim_end_matches('/'));
    let page = dfs
        .client()
        .list_files(ListQuery {
            prefix: prefix.as_bytes(),
            limit: SAMPLED_FILES,
            ..ListQuery::default()
        })
        .await?;
    let layouts = page
        .files
        .iter()
        .map(|file| dfs.client().layout(file.attr.ino, 0, 64));
    // A file may be unreadable for this credential, or removed since the listing.
    let layouts = join_all(layouts).await.into_iter().flatten();
    Ok(layouts
        .flat_map(|(_, _, nodes)| nodes)
        .map(|node| node.address)
        .collect())
}

async fn check_storage_nodes(dfs: &Connection, nodes: &[v1::NodeStatus]) -> Vec<Check> {
    let code = DoctorCode::StoragePort;
    let deadline = Instant::now() + PROBE_PERIOD;
    let nodes = nodes
        .iter()
        .filter(|node| node.state() != NodeState::Decommissioned);
    let checks: Vec<_> = stream::iter(nodes)
        .map(async |node| {
            if Instant::now() >= deadline {
                return Check::skip(code, &node.name, "too many other nodes have timed out");
            }
            check_storage_node(dfs, node).await
        })
        .buffered(PROBES_MAX)
        .collect()
        .await;
    if checks.is_empty() {
        return vec![Check::skip(
            code,
            "cluster",
            "the cluster has no storage nodes",
        )];
    }
    checks
}

async fn check_storage_node(dfs: &Connection, node: &v1::NodeStatus) -> Check {
    let code = DoctorCode::StoragePort;
    let name = &node.name;
    let address = &node.address;
    let message = match connect(address).await {
        Err(message) => format!("{address}: {message}"),
        Ok(()) => match dfs.admin().node_status(address).await {
            Ok(status) if status.node_id == node.node_id => {
                return Check::ok(code, name, format!("responds at {address}"));
            }
            Ok(status) => format!("{address} belongs to {}", status.name),
            Err(error) => error.to_string(),
        },
    };
    if node.maintenance_until_ns != 0 {
        return Check::warn(
            code,
            name,
            message,
            "start the node when its maintenance is done",
        );
    }
    let next_step = match node.state() {
        NodeState::Suspect | NodeState::Dead => {
            format!("the leader has lost contact with {name} too; start dfs-storage there")
        }
        _ => format!(
            "the leader considers {name} alive; unless it has just stopped, check firewalls and \
             its --advertise address"
        ),
    };
    Check::fail(code, name, message, next_step)
}

/// `offset_ns` is the local clock minus the leader's.
fn check_local_clock(offset_ns: i64) -> Check {
    let code = DoctorCode::LocalClock;
    let offset_ms = offset_ns.unsigned_abs() / 1_000_000;
    let offset = format_duration_ms(offset_ms);
    if offset_ms <= CLOCK_SKEW_MAX_MS {
        return Check::ok(
            code,
            "this machine",
            format!("differs from the leader's by {offset}"),
        );
    }
    let direction = if offset_ns > 0 { "ahead of" } else { "behind" };
    Check::warn(
        code,
        "this machine",
        format!("the clock is {offset} {direction} the leader's"),
        "synchronize the clocks of this machine and the leader with NTP",
    )
}

/// Converts the failed health checks, and reports each category without one as passed.
fn health_checks(status: &ClusterStatus) -> Vec<Check> {
    let mut checks = Vec::new();
    for failed in &status.health.checks {
        let code = match failed.code {
            CheckCode::ClockSkew => DoctorCode::ClusterClocks,
            CheckCode::MetadataDiskFull
            | CheckCode::MetadataOutOfSpace
            | CheckCode::MetadataDiskSpaceLow
            | CheckCode::MetadataDiskInodesLow
            | CheckCode::OutOfSpace
            | CheckCode::DiskFailed
            | CheckCode::DiskReadOnly
            | CheckCode::DiskSpaceLow
            | CheckCode::DiskInodesLow
            | CheckCode::DiskSlow => DoctorCode::ClusterDisks,
            _ => DoctorCode::ClusterHealth,
        };
        let message = format!("{} ({})", failed.message, failed.code);
        let check = Check::fail(code, &failed.object, message, &failed.next_step);
        checks.push(match failed.level {
            HealthLevel::Err => check,
            HealthLevel::Ok | HealthLevel::Warn => check.at_most_warn(),
        });
    }
    let clocks = format!(
        "all reachable nodes are within {} of their median",
        format_duration_ms(CLOCK_SKEW_MAX_MS)
    );
    let disks = "no disk of a reachable node is failed, full or slow".to_owned();
    let health = format!(
        "{} and {} pass the other health checks",
        pluralize(status.meta.members.len() as u64, "metadata node"),
        pluralize(status.nodes.len() as u64, "storage node")
    );
    for (code, message) in HEALTH_CODES.into_iter().zip([clocks, disks, health]) {
        if !checks.iter().any(|check| check.code() == code) {
            checks.push(Check::ok(code, "cluster", message));
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_clock_warns_beyond_the_tolerance_in_both_directions() {
        for (offset_s, status, text) in [
            (-10, "OK", "differs"),
            (11, "WARN", "ahead of"),
            (-11, "WARN", "behind"),
        ] {
            let check = check_local_clock(offset_s * 1_000_000_000);
            let check = serde_json::to_value(check).expect("serializes");
            assert_eq!(check["status"], status);
            assert!(check["message"].to_string().contains(text), "{check}");
        }
    }
}
