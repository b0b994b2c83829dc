//! Runs the mirrors and backups that are due.

mod slots;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
};

use bytes::Bytes;
use dfs_admin_client::AdminClient;
use dfs_client::Client;
use dfs_types::InodeId;
use futures::{
    StreamExt as _,
    future::{AbortHandle, AbortRegistration, Abortable, Aborted},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, sleep};

use self::slots::{Admission, RunSlots};
use crate::{
    SyncMode, TransferError, backup, mirror,
    source::{ClaimedSource, POLL_INTERVAL},
};

/// A mirror or a scheduled backup.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledTransfer {
    root: InodeId,
    /// Empty for a mirror.
    repository: String,
}

/// Runs the scheduled transfers of a cluster forever. Any number of workers can run. A worker
/// claims each transfer for its session, and another worker takes the transfer over when that
/// session has ended. Failures are logged, and recorded in the cluster.
pub async fn run_worker(client: &Client) -> Infallible {
    let admin = AdminClient::new(client);
    let mut slots = RunSlots::new();
    let mut interrupts: BTreeMap<_, AbortHandle> = BTreeMap::new();
    let mut runs = FuturesUnordered::new();
    let mut poll = Box::pin(next_poll(&admin));
    loop {
        tokio::select! {
            Some(transfer) = runs.next() => {
                slots.end(&transfer);
                interrupts.remove(&transfer);
            }
            due = &mut poll => {
                poll = Box::pin(next_poll(&admin));
                for (_, transfer, path) in due {
                    match slots.admit(&transfer, Instant::now()) {
                        Admission::Start => {
                            let (handle, interrupt) = AbortHandle::new_pair();
                            interrupts.insert(transfer.clone(), handle);
                            runs.push(run_once(client, transfer, path, interrupt));
                        }
                        Admission::Interrupt(other) => interrupts[&other].abort(),
                        Admission::Wait => {}
                    }
                }
            }
        }
    }
}

/// Waits for one poll interval, and returns the transfers that are due. Each comes with the time at
/// which it became due, and with the path of its subvolume.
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

async fn run_once(
    client: &Client,
    transfer: ScheduledTransfer,
    path: Bytes,
    interrupt: AbortRegistration,
) -> ScheduledTransfer {
    let url = transfer.repository.as_str();
    let to = if url.is_empty() { "the mirror" } else { url };
    let path = path.escape_ascii();
    let run = async {
        match url {
            "" => mirror::sync(client, transfer.root, SyncMode::Scheduled, |_| {}).await,
            url => backup::run_scheduled(client, transfer.root, url).await,
        }
    };
    let result = match Abortable::new(Box::pin(run), interrupt).await {
        Ok(result) => result,
        Err(Aborted) => {
            tracing::info!(%path, to, "interrupted a long transfer for one that was waiting");
            release(client, &transfer).await.map(|()| None)
        }
    };
    match result {
        Ok(Some(stats)) => {
            tracing::info!(%path, to, stats.names, stats.bytes, "finished a transfer")
        }
        Ok(None) => {
            tracing::debug!(%path, to, "the transfer is left to a later run or another process")
        }
        Err(error) => tracing::warn!(%path, to, %error, "cannot finish a transfer"),
    }
    transfer
}

/// Ends the claim of an interrupted run, so that another worker can resume it as after a crash.
async fn release(client: &Client, transfer: &ScheduledTransfer) -> Result<(), TransferError> {
    match ClaimedSource::claim(client, transfer.root, &transfer.repository).await? {
        Some(source) => source.release(Ok(()), None, None).await,
        None => Ok(()),
    }
}
