//! The run in which many clients with leases look into the directory of one writer.

use std::time::{Duration, Instant};

use anyhow::Result;
use dfs_client::{Client, LeaseHolder, Options};
use dfs_rpc::security::Credentials;
use dfs_tests::cluster::Cluster;
use dfs_types::{
    InodeId,
    credential::{AccessScope, Role},
};
use tokio::{
    task::JoinSet,
    time::{interval, sleep},
};

use crate::{client::check_tasks, print_decimal};

/// Several times the cool-down of a contended directory.
const MEASUREMENT_TIME: Duration = Duration::from_secs(15);
/// Interval between two looks of one reader.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The entry that the readers look up. It never changes.
const MARKER: &[u8] = b"marker";

/// Measures the writer alone, and then beside `readers` clients.
pub(crate) async fn measure(readers: u32) -> Result<()> {
    let cluster = Cluster::builder().storages(0).faults().start()?;
    let mut tasks = JoinSet::new();
    let writer = connect(&cluster, "writer", &mut tasks).await?;
    let dir = writer.mkdir(InodeId::ROOT, b"shared", 0o755, 0, 0).await?;
    let dir = dir.attr.ino;
    writer.mkdir(dir, MARKER, 0o755, 0, 0).await?;
    let alone = change_rate(&writer, dir).await?;
    print_decimal("changes/s of the writer alone", alone);

    let mut clients = Vec::new();
    for number in 0..readers {
        clients.push(connect(&cluster, &format!("reader-{number}"), &mut tasks).await?);
    }
    for (number, client) in (0..).zip(clients) {
        tasks.spawn(look_periodically(
            client,
            dir,
            LOOK_INTERVAL * number / readers,
        ));
    }
    // The writer starts when every reader has its leases.
    sleep(2 * LOOK_INTERVAL).await;
    let shared = change_rate(&writer, dir).await?;
    print_decimal(&format!("changes/s with {readers} readers"), shared);
    print_decimal("ratio", shared / alone);

    check_tasks(&mut tasks)?;
    tasks.shutdown().await;
    cluster.finish([])
}

/// Connects a client that caches metadata as a mount does.
async fn connect(cluster: &Cluster, name: &str, tasks: &mut JoinSet<Result<()>>) -> Result<Client> {
    let file = cluster.issue(name, Role::Client, AccessScope::default())?;
    let credentials = Credentials::load(&file)?;
    let client = Client::connect(Options::new(credentials.meta_addresses(), credentials)).await?;
    tasks.spawn(acknowledge_recalls(client.cache_metadata(LOOK_INTERVAL)));
    Ok(client)
}

async fn acknowledge_recalls(mut holder: LeaseHolder) -> Result<()> {
    loop {
        holder.next_recalls().await;
    }
}

/// Lists `dir` and looks up an entry, for the first time after `delay`. Returns only with an error.
async fn look_periodically(client: Client, dir: InodeId, delay: Duration) -> Result<()> {
    sleep(delay).await;
    let mut looks = interval(LOOK_INTERVAL);
    loop {
        looks.tick().await;
        client.readdir(dir, b"", 100, false).await?;
        client.lookup(dir, MARKER).await?;
    }
}

/// Creates and removes an entry of `dir` in turn. Returns the number of changes per second.
async fn change_rate(writer: &Client, dir: InodeId) -> Result<f64> {
    let started = Instant::now();
    let mut changes = 0;
    while started.elapsed() < MEASUREMENT_TIME {
        writer.mkdir(dir, b"entry", 0o755, 0, 0).await?;
        writer.rmdir(dir, b"entry").await?;
        changes += 2;
    }
    Ok(f64::from(changes) / started.elapsed().as_secs_f64())
}
