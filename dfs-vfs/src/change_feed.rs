//! Follows the leader's change feed: refreshes open files, invalidates the kernel's caches, and
//! renews the cache lease.
//!
//! Open files follow the feed even on a mount that is idle or cannot hold a lease.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_client::{ChangeSet, WatchCursor};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout, timeout_at},
};

use crate::{
    attr_caches::AttrCaches, cache_lease::Dentry, context::MountContext, dir::OpenDirs,
    open_inode::OpenInodes,
};

/// Maximum duration of one long poll. Several polls fit into one lease.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// Duration of a long poll while the mount is idle. A change still ends the poll at once.
const IDLE_WAIT: Duration = Duration::from_secs(30);
/// Delay between the polls of an idle mount, which limits its cost while other mounts make changes.
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Number of polls per lease, if the lease is short.
const POLLS_PER_LEASE: u32 = 4;
/// Delay after a failed poll.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout of a poll while no lease is held.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Long-polls the change feed forever.
pub(crate) async fn follow(
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    caches: Arc<AttrCaches>,
    dirs: Arc<OpenDirs>,
) {
    let feed = ChangeFeed {
        can_lease: mount.cache().probe_lease_support(),
        mount,
        inodes,
        caches,
        dirs,
        invalidation: None,
    };
    feed.run().await;
}

struct ChangeFeed {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    caches: Arc<AttrCaches>,
    dirs: Arc<OpenDirs>,
    can_lease: bool,
    /// An invalidation of dentries that is still blocked in the kernel.
    invalidation: Option<JoinHandle<()>>,
}

impl ChangeFeed {
    async fn run(mut self) {
        let mount = Arc::clone(&self.mount);
        let cache = mount.cache();
        let mut cursor = WatchCursor::default();
        let mut is_urgent = false;
        loop {
            let is_idle = cache.is_idle() && !is_urgent;
            let include_own = cache.watches_own_changes();
            cache.repeat_invalidations(Instant::now());
            let wait = if is_urgent {
                Duration::ZERO
            } else if is_idle {
                IDLE_WAIT
            } else if self.can_lease {
                WAIT_MAX.min(cache.attr_timeout() / POLLS_PER_LEASE)
            } else {
                WAIT_MAX
            };
            let until = cache
                .leased_until()
                .unwrap_or_else(|| Instant::now() + wait + POLL_TIMEOUT);
            // The timeout also covers opening a session.
            let poll = timeout_at(
                until.into(),
                mount.client().watch(&mut cursor, include_own, wait, until),
            );
            let response = tokio::select! {
                biased;
                response = poll => response,
                () = cache.poll_requested(), if is_idle || (self.can_lease && !is_urgent) => {
                    is_urgent = true;
                    continue;
                }
            };
            is_urgent = false;
            match response {
                Ok(Ok(changes)) => {
                    if !include_own && cache.watches_own_changes() {
                        // An operation with an unknown outcome ended during the poll, so the
                        // response lacks this mount's own changes.
                        cache.invalidate_all(&self.dirs.open_inode_set());
                        self.refresh_open_files();
                    }
                    let is_complete = changes.as_of.is_some();
                    self.apply(changes, until).await;
                    cache.set_applied(cursor);
                    if is_complete {
                        cache.finish_resuming();
                        let open_dirs = || self.dirs.open_inode_set().dirs;
                        cache.release_if_unused(Instant::now(), open_dirs);
                        if cache.is_idle() {
                            is_urgent = timeout(IDLE_PAUSE, cache.poll_requested()).await.is_ok();
                        }
                    }
                }
                Ok(Err(error)) if Instant::now() >= until || !cache.is_active() => {
                    self.expire_lease(&error.to_string());
                }
                Err(_) => self.expire_lease("no metadata leader responded in time"),
                Ok(Err(error)) => {
                    tracing::debug!(%error, "cannot poll the change feed");
                    sleep(RETRY_DELAY.min(until.saturating_duration_since(Instant::now()))).await;
                }
            }
        }
    }

    fn expire_lease(&self, why: &str) {
        if self.mount.cache().expire(&self.dirs.open_inode_set()) {
            tracing::info!(why, "cache lease lost; invalidated the kernel's caches");
        }
    }

    fn refresh_open_files(&self) {
        for inode in self.inodes.all() {
            inode.mark_outdated();
            self.mount.cache().invalidate_attr(inode.ino());
        }
    }

    async fn apply(&mut self, changes: ChangeSet, until: Instant) {
        let mount = Arc::clone(&self.mount);
        let cache = mount.cache();
        if changes.is_reset {
            self.expire_lease("the metadata leader reset the change feed");
            self.refresh_open_files();
        }
        for ino in &changes.inodes {
            // Recorded first, so that a concurrent open either is found here or sees the change.
            cache.record_local_change(*ino);
            if let Some(inode) = self.inodes.get(*ino) {
                inode.mark_outdated();
            }
        }
        cache.attrs_changed(&changes.inodes);
        for (dir, name) in &changes.entries {
            cache.record_local_change(*dir);
            self.caches.evict_entry(*dir, name);
        }
        let entries = cache.entries_to_invalidate(changes.entries, Instant::now());
        if !self.can_lease {
            return;
        }
        if !entries.is_empty()
            && cache.covers_kernel()
            && !self.invalidate_entries(entries, until).await
        {
            self.expire_lease("dentry invalidation is blocked by a busy directory");
        }
        if let Some(as_of) = changes.as_of
            && cache.renew(as_of)
            && cache.is_active()
        {
            tracing::info!("cache lease acquired");
        }
    }

    /// Invalidates dentries on a blocking thread, because the kernel waits for operations in their
    /// directories. Returns whether this finished before the lease expired.
    async fn invalidate_entries(&mut self, entries: Vec<Dentry>, until: Instant) -> bool {
        // The previous invalidation is still blocked, so this one would block too.
        if self
            .invalidation
            .as_ref()
            .is_some_and(|task| !task.is_finished())
        {
            return false;
        }
        let mount = Arc::clone(&self.mount);
        let mut task =
            dfs_rpc::sim_hooks::spawn_blocking(move || mount.cache().invalidate_entries(&entries));
        let is_done = timeout_at(until.into(), &mut task).await.is_ok();
        self.invalidation = (!is_done).then_some(task);
        is_done
    }
}
