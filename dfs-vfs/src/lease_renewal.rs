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

use crate::FileSystem;

/// Maximum duration of one long poll. Several polls fit into one lease.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// Number of polls per lease, if the lease is short.
const POLLS_PER_LEASE: u32 = 4;
/// Delay after a failed poll.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Renews the cache lease of `fs` until `fs` is dropped.
pub async fn renew_lease(fs: Weak<FileSystem<Client>>, dfs: Client) {
    let mut cursor = WatchCursor::default();
    let mut invalidation = None;
    let mut is_urgent = false;
    loop {
        let Some(fs) = fs.upgrade() else { return };
        let attr_timeout = fs.cache().attr_timeout();
        let until = fs
            .cache()
            .leased_until()
            .unwrap_or_else(|| Instant::now() + attr_timeout.max(RETRY_DELAY));
        let include_own = fs.cache().watches_own_changes();
        fs.cache().repeat_invalidations(Instant::now());
        let wait = if is_urgent {
            Duration::ZERO
        } else {
            WAIT_MAX.min(attr_timeout / POLLS_PER_LEASE)
        };
        // The timeout also covers opening a session.
        let response = tokio::select! {
            () = fs.cache().poll_requested(), if !is_urgent => {
                is_urgent = true;
                continue;
            }
            response = timeout_at(until.into(), dfs.watch(&mut cursor, include_own, wait, until)) => response,
        };
        is_urgent = false;
        match response {
            Ok(Ok(changes)) => {
                if !include_own && fs.cache().watches_own_changes() {
                    // An operation with an unknown outcome ended during the poll, so the response
                    // lacks this mount's own changes.
                    fs.invalidate_all();
                }
                apply_changes(&fs, changes, until, &mut invalidation).await;
            }
            Ok(Err(error)) if Instant::now() >= until => expire_lease(&fs, &error.to_string()),
            Err(_) => expire_lease(&fs, "no metadata leader responded in time"),
            Ok(Err(error)) => {
                tracing::debug!(%error, "cannot poll the change feed");
                sleep(RETRY_DELAY.min(until.saturating_duration_since(Instant::now()))).await;
            }
        }
    }
}

fn expire_lease(fs: &FileSystem<Client>, why: &str) {
    if fs.expire_lease() {
        tracing::info!(why, "cache lease lost; invalidated the kernel's caches");
    }
}

async fn apply_changes(
    fs: &Arc<FileSystem<Client>>,
    changes: ChangeSet,
    until: Instant,
    invalidation: &mut Option<JoinHandle<()>>,
) {
    if changes.is_reset {
        expire_lease(fs, "the metadata leader reset the change feed");
    }
    fs.cache().attrs_changed(&changes.inodes);
    for (dir, _) in &changes.entries {
        fs.cache().record_local_change(*dir);
    }
    for (dir, name) in &changes.entries {
        fs.readdir_cache.evict(*dir, name);
    }
    let entries = fs
        .cache()
        .entries_to_invalidate(changes.entries, Instant::now());
    if !entries.is_empty() && !invalidate_entries(fs, entries, until, invalidation).await {
        expire_lease(fs, "dentry invalidation is blocked by a busy directory");
    }
    if let Some(as_of) = changes.as_of
        && fs.cache().renew(as_of)
    {
        tracing::info!("cache lease acquired");
    }
}

/// Invalidates dentries on a blocking thread, because the kernel waits for operations in their
/// directories. Returns whether this finished before the lease expired.
async fn invalidate_entries(
    fs: &Arc<FileSystem<Client>>,
    entries: Vec<(InodeId, Vec<u8>)>,
    until: Instant,
    invalidation: &mut Option<JoinHandle<()>>,
) -> bool {
    // The previous invalidation is still blocked, so this one would block too.
    if invalidation
        .as_ref()
        .is_some_and(|task| !task.is_finished())
    {
        return false;
    }
    let fs = Arc::clone(fs);
    let mut task = tokio::task::spawn_blocking(move || {
        fs.cache().invalidate_entries(&entries);
    });
    let is_done = timeout_at(until.into(), &mut task).await.is_ok();
    *invalidation = (!is_done).then_some(task);
    is_done
}
