//! Renews the cache lease: long-polls the leader's change feed and invalidates the kernel's caches
//! accordingly.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use dfs_client::{ChangeSet, Client, WatchCursor};
use dfs_common::InodeId;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout_at},
};

use crate::fs::Fs;

/// Maximum duration of one long poll. Several polls fit into one lease.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// Number of polls per lease, if the lease is short.
const WAITS_PER_BOUND: u32 = 4;
/// Delay after a failed poll.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Renews the cache lease of `fs` until `fs` is dropped.
pub(crate) async fn keep(fs: Weak<Fs<Client>>, dfs: Client) {
    let mut cursor = WatchCursor::default();
    let mut forgetting = None;
    let mut is_urgent = false;
    loop {
        let Some(fs) = fs.upgrade() else { return };
        let bound = fs.coherence().bound();
        let until = fs
            .coherence()
            .leased_until()
            .unwrap_or_else(|| Instant::now() + bound.max(RETRY_PAUSE));
        let own = fs.coherence().is_in_doubt();
        fs.coherence().forget_again(Instant::now());
        let wait = if is_urgent {
            Duration::ZERO
        } else {
            WAIT_MAX.min(bound / WAITS_PER_BOUND)
        };
        // The timeout also covers opening a session.
        let answer = tokio::select! {
            () = fs.coherence().urged(), if !is_urgent => {
                is_urgent = true;
                continue;
            }
            answer = timeout_at(until.into(), dfs.watch(&mut cursor, own, wait, until)) => answer,
        };
        is_urgent = false;
        match answer {
            Ok(Ok(changes)) => {
                if !own && fs.coherence().is_in_doubt() {
                    // An operation with an unknown outcome ended during the poll, so the response
                    // lacks this mount's own changes.
                    fs.doubt();
                }
                take(&fs, changes, until, &mut forgetting).await;
            }
            Ok(Err(error)) if Instant::now() >= until => lose(&fs, &error.to_string()),
            Err(_) => lose(&fs, "no metadata leader responded in time"),
            Ok(Err(error)) => {
                tracing::debug!(%error, "cannot poll the change feed");
                sleep(RETRY_PAUSE.min(until.saturating_duration_since(Instant::now()))).await;
            }
        }
    }
}

fn lose(fs: &Fs<Client>, why: &str) {
    if fs.lose_lease() {
        tracing::info!(
            why,
            "cache lease lost; invalidated the kernel's caches"
        );
    }
}

async fn take(
    fs: &Arc<Fs<Client>>,
    changes: ChangeSet,
    until: Instant,
    forgetting: &mut Option<JoinHandle<()>>,
) {
    if changes.is_reset {
        lose(
            fs,
            "the metadata leader reset the change feed",
        );
    }
    fs.coherence().attrs_changed(&changes.inodes);
    let dirs: Vec<InodeId> = changes.entries.iter().map(|(dir, _)| *dir).collect();
    dirs.into_iter()
        .for_each(|dir| fs.coherence().changed_here(dir));
    changes
        .entries
        .iter()
        .for_each(|(dir, name)| fs.unsee(*dir, name));
    let entries = fs
        .coherence()
        .with_settling(changes.entries, Instant::now());
    if !entries.is_empty() && !forget(fs, entries, until, forgetting).await {
        lose(
            fs,
            "dentry invalidation is blocked by a busy directory",
        );
    }
    if let Some(as_of) = changes.as_of
        && fs.coherence().renew(as_of)
    {
        tracing::info!(
            "cache lease acquired"
        );
    }
}

/// Invalidates dentries on a blocking thread, because the kernel waits for operations in their
/// directories. Returns whether this finished before the lease expired.
async fn forget(
    fs: &Arc<Fs<Client>>,
    entries: Vec<(InodeId, Vec<u8>)>,
    until: Instant,
    forgetting: &mut Option<JoinHandle<()>>,
) -> bool {
    // The previous invalidation is still blocked, so this one would block too.
    if forgetting.as_ref().is_some_and(|task| !task.is_finished()) {
        return false;
    }
    let fs = Arc::clone(fs);
    let mut task = tokio::task::spawn_blocking(move || {
        fs.coherence().forget_entries(&entries);
    });
    let is_done = timeout_at(until.into(), &mut task).await.is_ok();
    *forgetting = (!is_done).then_some(task);
    is_done
}
