//! Runs the mirrors that are due.

use std::{collections::BTreeSet, convert::Infallible};

use dfs_client::Client;
use dfs_common::InodeId;
use dfs_proto::v1;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::sleep;

use super::{POLL_INTERVAL, SyncMode, sync};
use crate::AdminClient;

/// Maximum number of mirrors that one worker runs at a time. Each takes up to about 150 MiB.
const RUNS_MAX: usize = 4;

/// Runs the scheduled transfers of a cluster forever. Any number of workers can run, and one takes over
/// from another when the session of that has ended. Failures are logged, and recorded in the cluster.
pub async fn run_worker(client: &Client) -> Infallible {
    let admin = AdminClient::new(client);
    let mut running = BTreeSet::new();
    let mut runs = FuturesUnordered::new();
    let mut poll = Box::pin(next_poll(&admin));
    loop {
        tokio::select! {
                   Some(root) = runs.next() => {
        running.remove(&root);
        }
                   due = &mut poll => {
                       poll = Box::pin(next_poll(&admin));
                       for info in due {
                           if running.len() < RUNS_MAX && running.insert(InodeId(info.root)) {
                               runs.push(run_once(client, info));
                           }
                       }
                   }
               }
    }
}

/// Waits, and returns the sources that are due, those that have waited longest first.
async fn next_poll(admin: &AdminClient) -> Vec<v1::SubvolumeInfo> {
    sleep(POLL_INTERVAL).await;
    let mirrors = admin.list_mirrors().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot look for mirrors that are due");
        Vec::new()
    });
    let due_since = |info: &v1::SubvolumeInfo| {
        let status = info.mirror.as_ref()?;
        let source = status.source.as_ref()?;
        (!source.is_paused && source.next_run_ns <= status.now_ns).then_some(source.next_run_ns)
    };
    let mut due: Vec<_> = mirrors
        .into_iter()
        .filter(|info| due_since(info).is_some())
        .collect();
    due.sort_by_key(due_since);
    due
}

async fn run_once(client: &Client, info: v1::SubvolumeInfo) -> InodeId {
    let root = InodeId(info.root);
    let path = info.path.escape_ascii();
    match sync(client, root, SyncMode::Scheduled, |_| {}).await {
        Ok(Some(stats)) => {
            tracing::info!(%path, stats.names, stats.bytes, "the mirror is up to date")
        }
        Ok(None) => tracing::debug!(%path, "another process is running the mirror"),
        Err(error) => tracing::warn!(%path, %error, "cannot update the mirror"),
    }
    root
}
