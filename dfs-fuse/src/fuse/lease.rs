//! Keeps the lease for the kernel's caches: asks the cluster for changes made by others, and makes the kernel drop what
//! has changed.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use dfs_client::{Changes, Dfs, WatchCursor};
use dfs_common::InodeId;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout_at},
};

use crate::fs::Fs;

/// Longest time that one request waits for a change. Several requests fit into the duration of a lease.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// Number of requests that fit into the bound, if it is short.
const WAITS_PER_BOUND: u32 = 4;
/// Pause after a request that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Keeps the lease of `fs` until `fs` is dropped.
pub(crate) async fn keep(fs: Weak<Fs<Dfs>>, dfs: Dfs) {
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
        // The time limit also covers the search for a session.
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
                    // The doubt arose during the request, so the answer does not contain the changes made through this
                    // mount.
                    fs.doubt();
                }
                take(&fs, changes, until, &mut forgetting).await;
            }
            Ok(Err(error)) if Instant::now() >= until => lose(&fs, &error.to_string()),
            Err(_) => lose(&fs, "no metadata leader answered in time"),
            Ok(Err(error)) => {
                tracing::debug!(%error, "the cluster does not say what others change");
                sleep(RETRY_PAUSE.min(until.saturating_duration_since(Instant::now()))).await;
            }
        }
    }
}

fn lose(fs: &Fs<Dfs>, why: &str) {
    if fs.lose_lease() {
        tracing::info!(
            why,
            "other clients may have changed what the kernel has cached: it asks for everything again"
        );
    }
}

async fn take(
    fs: &Arc<Fs<Dfs>>,
    changes: Changes,
    until: Instant,
    forgetting: &mut Option<JoinHandle<()>>,
) {
    if changes.is_reset {
        lose(
            fs,
            "the metadata leader does not know any more what changed",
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
            "a directory is busy, so the kernel cannot forget single names",
        );
    }
    if let Some(as_of) = changes.as_of
        && fs.coherence().renew(as_of)
    {
        tracing::info!(
            "the cluster now reports what other clients change: the kernel may cache names and attributes"
        );
    }
}

/// Makes the kernel drop names. A separate thread does it, because it waits for operations in the directories. Returns
/// whether it was done before the end of the lease.
async fn forget(
    fs: &Arc<Fs<Dfs>>,
    entries: Vec<(InodeId, Vec<u8>)>,
    until: Instant,
    forgetting: &mut Option<JoinHandle<()>>,
) -> bool {
    // The previous call still waits, and another one would wait too.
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
