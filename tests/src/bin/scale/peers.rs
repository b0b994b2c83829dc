//! The run with many idle storage nodes and clients.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use dfs_proto::v1;
use dfs_rpc::security::Credentials;
use dfs_tests::cluster::Cluster;
use dfs_types::credential::{AccessScope, Role};
use rustix::process::{Resource, getrlimit};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    client::{ClientSession, call, check_tasks, connect},
    cpu_seconds, print_decimal, print_row,
    storage_node::{NodeConnections, SimulatedStorageNode},
};

/// Covers two long polls and three lease renewals of each client.
const MEASUREMENT_TIME: Duration = Duration::from_secs(60);
/// Well below the server's limit on the connections of one credential.
const CREDENTIAL_CONNECTIONS: u64 = 100;
const META: &str = "meta-1";

/// Measures the leader with `nodes` storage nodes, and then with `clients` sessions in addition.
pub(crate) async fn measure(nodes: u16, clients: u64) -> Result<()> {
    let mut cluster = Cluster::builder()
        .storages(0)
        .faults()
        .meta_flag("--heartbeat-interval", "3s")
        .meta_flag("--suspect-timeout", "10s")
        .meta_flag("--dead-timeout", "30s")
        .start()?;
    let mut peers = JoinSet::new();

    let nodes_by_id = NodeConnections::default();
    for number in 1..=nodes {
        let node = SimulatedStorageNode::register(&cluster, &nodes_by_id, number, 0).await?;
        peers.spawn(node.run());
    }
    println!("{nodes} storage nodes");
    measure_leader(&mut cluster).await?;

    // A server gives clients three eighths of its descriptors. It inherits this process's limit.
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let per_connection = clients.div_ceil(descriptors / 3).max(1);
    let connections = clients.div_ceil(per_connection);
    for first in (0..connections).step_by(CREDENTIAL_CONNECTIONS as usize) {
        let name = format!("client-{first}");
        let file = cluster.issue(&name, Role::Client, AccessScope::default())?;
        let credentials = Credentials::load(&file)?;
        for connection in first..connections.min(first + CREDENTIAL_CONNECTIONS) {
            let leader = connect(&credentials)?;
            for _ in 0..per_connection.min(clients - connection * per_connection) {
                peers.spawn(ClientSession::open(leader.clone()).await?.idle());
            }
        }
    }
    println!("{nodes} storage nodes and {clients} idle sessions on {connections} connections");
    let status = measure_leader(&mut cluster).await?;

    check_tasks(&mut peers)?;
    let alive = status.nodes.iter();
    let alive = alive.filter(|node| node.state() == v1::NodeState::Alive);
    let counts = (alive.count(), status.sessions);
    ensure!(
        counts == (nodes.into(), clients),
        "the leader has {} live nodes and {} sessions",
        counts.0,
        counts.1
    );
    peers.shutdown().await;
    cluster.finish([])
}

async fn measure_leader(cluster: &mut Cluster) -> Result<v1::ClusterStatusResponse> {
    let pid = cluster.node(META).pid().context("the node is stopped")?;
    let before = cpu_seconds(pid)?;
    sleep(MEASUREMENT_TIME).await;
    let share = (cpu_seconds(pid)? - before) / MEASUREMENT_TIME.as_secs_f64();
    print_decimal("leader CPU, % of one core", share * 100.0);
    print_row("peak RSS, MiB", cluster.node(META).peak_memory()? >> 20);

    let admin = connect(&Credentials::load(&cluster.credentials_file("admin"))?)?;
    let started = Instant::now();
    let request = v1::ClusterStatusRequest {};
    let status = call(&admin, request).await?;
    let seconds = started.elapsed().as_secs_f64();
    print_decimal("cluster status, ms", seconds * 1000.0);
    Ok(status)
}
