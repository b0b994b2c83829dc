//! Prefetches directory entries for a process that looks names up in order without listing them,
//! like statahead in Lustre.
//!
//! A few lookups of ascending names that each needed an RPC start a scan: the entries after the
//! last name are fetched into the readdir cache. When a lookup reaches the second half of a page,
//! the next page is fetched, with twice as many entries.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use dfs_client::DirPage;
use dfs_common::{ErrorCode, InodeId};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::{PrefetchCompletion, file_prefetcher::FilePrefetcher};
use crate::{attr_caches::AttrCaches, context::MountContext};

/// Number of directories that are tracked.
const DIRS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// Number of consecutive misses of ascending names that start a scan.
const MISSES_MIN: u32 = 4;
/// Entries in the first page of a scan, which costs little more than a lookup.
const FIRST_PAGE_ENTRIES: u32 = 32;
const PAGE_ENTRIES_MAX: u32 = 1024;
/// Maximum number of concurrent requests.
const REQUESTS_MAX: usize = 8;
/// Time after a request during which misses before the end of its page do not restart the scan.
/// They come from slower workers, or are names that cannot be cached.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The lookup scans of one mount.
pub(crate) struct Statahead {
    mount: Arc<MountContext>,
    caches: Arc<AttrCaches>,
    file_prefetcher: Arc<FilePrefetcher>,
    state: Mutex<StataheadState>,
}

struct StataheadState {
    dirs: LruCache<InodeId, DirLookups>,
    /// Number of requests in flight.
    requests: usize,
}

#[derive(Default)]
struct DirLookups {
    last_miss: Vec<u8>,
    /// Number of consecutive misses of ascending names, up to `last_miss`.
    misses: u32,
    scan: Option<EntryScan>,
}

/// The latest page of a scan.
struct EntryScan {
    limit: u32,
    completion: PrefetchCompletion,
    progress: PageProgress,
    /// Hits are recorded on threads outside of the runtime.
    runtime: Handle,
}

enum PageProgress {
    /// The entries after this name have been requested.
    Requested { after: Vec<u8> },
    /// More entries follow `last`. A hit at or after `middle` requests them.
    Fetched { middle: Vec<u8>, last: Vec<u8> },
    /// The page was the last one, or the request failed.
    Ended,
    /// The credential may search the directory but not list it.
    Denied,
}

impl EntryScan {
    /// Whether a miss of `name` may replace this scan with a new one.
    fn allows_restart_at(&self, name: &[u8]) -> bool {
        let is_old = self.completion.started_at.elapsed() >= RESTART_DELAY;
        match &self.progress {
            PageProgress::Requested { .. } | PageProgress::Denied => false,
            PageProgress::Fetched { last, .. } => is_old || name > last.as_slice(),
            PageProgress::Ended => is_old,
        }
    }
}

impl Statahead {
    pub(crate) fn new(
        mount: Arc<MountContext>,
        caches: Arc<AttrCaches>,
        file_prefetcher: Arc<FilePrefetcher>,
    ) -> Self {
        let state = Mutex::new(StataheadState {
            dirs: LruCache::sparse(DIRS_MAX),
            requests: 0,
        });
        Self {
            mount,
            caches,
            file_prefetcher,
            state,
        }
    }

    /// Records that an RPC has found `name` in `dir`.
    pub(crate) fn record_miss(self: &Arc<Self>, dir: InodeId, name: &[u8]) {
        if !self.mount.cache().use_lease() {
            return;
        }
        let mut state = self.state.lock();
        let lookups = state.dirs.get_or_insert_mut(dir, DirLookups::default);
        if name <= lookups.last_miss.as_slice() {
            lookups.misses = 0;
        }
        lookups.misses = lookups.misses.saturating_add(1);
        name.clone_into(&mut lookups.last_miss);
        let scan = lookups.scan.as_ref();
        if lookups.misses >= MISSES_MIN && scan.is_none_or(|scan| scan.allows_restart_at(name)) {
            lookups.misses = 0;
            let runtime = Handle::current();
            self.request(&mut state, dir, name.to_vec(), FIRST_PAGE_ENTRIES, &runtime);
        }
    }

    /// Records that the readdir cache has served the lookup of `name` in `dir`.
    pub(crate) fn record_hit(self: &Arc<Self>, dir: InodeId, name: &[u8]) {
        let mut state = self.state.lock();
        let scan = state.dirs.get(&dir).and_then(|dir| dir.scan.as_ref());
        if let Some(scan) = scan
            && let PageProgress::Fetched { middle, last } = &scan.progress
            && (middle.as_slice()..=last.as_slice()).contains(&name)
        {
            let after = last.clone();
            let limit = (scan.limit * 2).min(PAGE_ENTRIES_MAX);
            let runtime = scan.runtime.clone();
            self.request(&mut state, dir, after, limit, &runtime);
        }
    }

    /// Waits briefly if a page in flight may include `name`.
    pub(crate) async fn wait_for(&self, dir: InodeId, name: &[u8]) {
        if let Some(completion) = self.pending_page(dir, name) {
            Box::pin(completion.wait()).await;
        }
    }

    fn pending_page(&self, dir: InodeId, name: &[u8]) -> Option<PrefetchCompletion> {
        let state = self.state.lock();
        let scan = state.dirs.peek(&dir)?.scan.as_ref()?;
        let may_include =
            matches!(&scan.progress, PageProgress::Requested { after } if name > after.as_slice());
        (may_include && !scan.completion.has_ended()).then(|| scan.completion.clone())
    }

    fn end_request(&self, dir: InodeId, progress: PageProgress) {
        let mut state = self.state.lock();
        state.requests -= 1;
        if let Some(scan) = state.dirs.peek_mut(&dir).and_then(|dir| dir.scan.as_mut()) {
            scan.progress = progress;
        }
    }

    async fn fetch_page(
        &self,
        dir: InodeId,
        after: &[u8],
        limit: u32,
    ) -> Result<DirPage, dfs_client::Error> {
        let seq = self.mount.cache().change_seq();
        let page = self.mount.client().readdir(dir, after, limit, true).await?;
        self.file_prefetcher.record_page(dir, after, &page);
        self.caches.cache_entries(dir, seq, &page.entries);
        Ok(page)
    }

    /// Requests up to `limit` entries after the name `after`, unless too many requests are in
    /// flight.
    fn request(
        self: &Arc<Self>,
        state: &mut StataheadState,
        dir: InodeId,
        after: Vec<u8>,
        limit: u32,
        runtime: &Handle,
    ) {
        if state.requests == REQUESTS_MAX {
            return;
        }
        state.requests += 1;
        let (completion, guard) = PrefetchCompletion::start();
        state.dirs.get_or_insert_mut(dir, DirLookups::default).scan = Some(EntryScan {
            limit,
            completion,
            progress: PageProgress::Requested {
                after: after.clone(),
            },
            runtime: runtime.clone(),
        });
        let _runtime = runtime.enter();
        let statahead = Arc::clone(self);
        self.mount.spawn(async move {
            let progress = match Box::pin(statahead.fetch_page(dir, &after, limit)).await {
                Ok(page) => progress_after(&page),
                Err(error) if error.code() == ErrorCode::PermissionDenied => PageProgress::Denied,
                Err(error) => {
                    tracing::debug!(dir = dir.0, %error, "cannot prefetch directory entries");
                    PageProgress::Ended
                }
            };
            statahead.end_request(dir, progress);
            drop(guard);
        });
    }
}

fn progress_after(page: &DirPage) -> PageProgress {
    match page.entries.last() {
        Some(last) if !page.end => PageProgress::Fetched {
            middle: page.entries[page.entries.len() / 2].name.clone(),
            last: last.name.clone(),
        },
        Some(_) | None => PageProgress::Ended,
    }
}
