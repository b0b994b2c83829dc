//! Runs the mirrors and backups that are due.

use std::{collections::BTreeSet, convert::Infallible};

use bytes::Bytes;
use dfs_admin_client::AdminClient;
use dfs_client::Client;
use dfs_types::InodeId;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::sleep;

use crate::{SyncMode, backup, mirror, source::POLL_INTERVAL};

/// Maximum number of transfers that one worker runs at a time. Each takes up to about 200 MiB.
const RUNS_MAX: usize = 4;

/// A mirror or a scheduled backup.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledTransfer {
    root: InodeId,
    /// Empty for a mirror.
    repository: String,
}

/// Runs the scheduled transfers of a cluster forever. Any number of workers can run, and one takes over
/// from another when the session of that has ended. Failures are logged, and recorded in the cluster.
pub async fn run_worker(client: &Client) -> Infallible {
    let admin = AdminClient::new(client);
    let mut running = BTreeSet::new();
    let mut runs = FuturesUnordered::new();
    let mut poll = Box::pin(next_poll(&admin));
    loop {
        tokio::select! {
            Some(transfer) = runs.next() => {
                running.remove(&transfer);
            }
            due = &mut poll => {
                poll = Box::pin(next_poll(&admin));
                for (_, transfer, path) in due {
                    if running.len() < RUNS_MAX && running.insert(transfer.clone()) {
                        runs.push(run_once(client, transfer, path));
                    }
                }
            }
        }
    }
}

/// Waits, and returns the transfers that are due, with the time since when and with their paths.
async fn next_poll(admin: &AdminClient) -> BTreeSet<(i64, ScheduledTransfer, Bytes)> {
    sleep(POLL_INTERVAL).await;
    let subvolumes = admin.list_mirrors().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot look for transfers that are due");
        Vec::new()
    });
    let mut due = BTreeSet::new();
    for info in subvolumes {
        let status = info.mirror.unwrap_or_default();
        for (repository, source) in status.sources() {
            let is_scheduled = !source.is_paused
                && source
                    .progress
                    .is_some_and(|progress| progress.interval_s > 0);
            if is_scheduled && source.next_run_ns <= status.now_ns {
                let transfer = ScheduledTransfer {
                    root: InodeId(info.root),
                    repository: repository.to_owned(),
                };
                due.insert((source.next_run_ns, transfer, info.path.clone()));
            }
        }
    }
    due
}

async fn run_once(client: &Client, transfer: ScheduledTransfer, path: Bytes) -> ScheduledTransfer {
    let (to, result) = match transfer.repository.as_str() {
        "" => (
            "the mirror",
            mirror::sync(client, transfer.root, SyncMode::Scheduled, |_| {}).await,
        ),
        url => (url, backup::run_scheduled(client, transfer.root, url).await),
    };
    let path = path.escape_ascii();
    match result {
        Ok(Some(stats)) => {
            tracing::info!(%path, to, stats.names, stats.bytes, "finished a transfer")
        }
        Ok(None) => tracing::debug!(%path, to, "another process is running the transfer"),
        Err(error) => tracing::warn!(%path, to, %error, "cannot finish a transfer"),
    }
    transfer
}
