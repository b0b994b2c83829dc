//! Prefetches directory entries for a process whose lookups keep missing the metadata cache, like
//! statahead in Lustre.
//!
//! | misses | what is fetched |
//! |---|---|
//! | ascending names | the entries after the last one; when a lookup reaches the second half of a page, the next page, with twice as many entries |
//! | names that were listed without attributes | the entries around the last one |
//! | names that do not exist, as before every create | the names of the directory, which show that all others are absent |

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use dfs_client::DirPage;
use dfs_types::{ErrorCode, InodeId};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::{PrefetchCompletion, file_prefetcher::FilePrefetcher};
use crate::context::MountContext;

/// Number of directories that are tracked.
const DIRS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");
/// Number of consecutive misses of ascending names that start a scan.
const MISSES_MIN: u32 = 4;
/// Number of lookups of absent names after which the first page of names is fetched. Each further
/// page takes [`ABSENT_MISSES_NEXT`] such lookups.
const ABSENT_MISSES_FIRST: u32 = 2;
const ABSENT_MISSES_NEXT: u32 = 32;
/// Number of pages of names after which a directory is too large to be worth knowing completely.
const NAME_PAGES_MAX: u32 = 16;
/// Entries in the first page of a scan, which costs little more than a lookup.
const FIRST_PAGE_ENTRIES: u32 = 32;
const PAGE_ENTRIES_MAX: u32 = 1024;
/// Maximum number of concurrent requests.
const REQUESTS_MAX: usize = 8;
/// Time after a request during which a miss of a name before the end of the requested page does not
/// restart the scan. Such misses come from slower worker threads, or are for names that cannot be
/// cached.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The lookup scans of one mount.
pub(crate) struct Statahead {
    mount: Arc<MountContext>,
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
    /// Number of misses of existing names since the last request for entries. `absent_misses`
    /// counts the misses of absent names since the last request for names.
    listed_misses: u32,
    absent_misses: u32,
    /// Number of pages of names that were requested in a row.
    name_pages: u32,
    scan: Option<EntryScan>,
}

impl DirLookups {
    fn may_request(&self) -> bool {
        let progress = self.scan.as_ref().map(|scan| &scan.progress);
        !matches!(
            progress,
            Some(PageProgress::Requested { .. } | PageProgress::Denied)
        )
    }
}

/// A page to prefetch.
struct PageRequest {
    dir: InodeId,
    after: Vec<u8>,
    limit: u32,
    with_attrs: bool,
}

/// The latest page of a scan.
struct EntryScan {
    limit: u32,
    completion: PrefetchCompletion,
    progress: PageProgress,
    /// The runtime on which to request the next page. A cache hit triggers that request, and may be
    /// recorded on a thread outside the runtime.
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
    pub(crate) fn new(mount: Arc<MountContext>, file_prefetcher: Arc<FilePrefetcher>) -> Self {
        let state = Mutex::new(StataheadState {
            dirs: LruCache::sparse(DIRS_MAX),
            requests: 0,
        });
        Self {
            mount,
            file_prefetcher,
            state,
        }
    }

    /// Records that an RPC has found `name` in `dir`.
    pub(crate) fn record_miss(self: &Arc<Self>, dir: InodeId, name: &[u8]) {
        let cache = self.mount.cache();
        // If the name that was just looked up is not in the cache, this mount has no cache lease on
        // the directory, and a prefetched page could not be cached either.
        if cache.entry(dir, name).is_none() {
            return;
        }
        let mut state = self.state.lock();
        let lookups = state.dirs.get_or_insert_mut(dir, DirLookups::default);
        if name == lookups.last_miss {
            return;
        }
        if name < lookups.last_miss.as_slice() {
            lookups.misses = 0;
        }
        lookups.misses = lookups.misses.saturating_add(1);
        lookups.listed_misses = lookups.listed_misses.saturating_add(1);
        name.clone_into(&mut lookups.last_miss);
        let scan = lookups.scan.as_ref();
        let (after, limit) = if lookups.listed_misses >= MISSES_MIN
            && lookups.may_request()
            && let Some(after) = cache.start_of_gap(dir, name, PAGE_ENTRIES_MAX as usize / 2)
        {
            (after, PAGE_ENTRIES_MAX)
        } else if lookups.misses >= MISSES_MIN
            && scan.is_none_or(|scan| scan.allows_restart_at(name))
        {
            (name.to_vec(), FIRST_PAGE_ENTRIES)
        } else {
            return;
        };
        lookups.misses = 0;
        lookups.listed_misses = 0;
        let page = PageRequest {
            dir,
            after,
            limit,
            with_attrs: true,
        };
        self.request(&mut state, page, &Handle::current());
    }

    /// Records that an RPC has not found a name in `dir`.
    pub(crate) fn record_absence(self: &Arc<Self>, dir: InodeId) {
        let Some(after) = self.mount.cache().unlisted_after(dir) else {
            return;
        };
        let mut state = self.state.lock();
        let lookups = state.dirs.get_or_insert_mut(dir, DirLookups::default);
        lookups.absent_misses = lookups.absent_misses.saturating_add(1);
        let misses_min = if after.is_empty() {
            lookups.name_pages = 0;
            ABSENT_MISSES_FIRST
        } else {
            ABSENT_MISSES_NEXT
        };
        if lookups.absent_misses >= misses_min
            && lookups.name_pages < NAME_PAGES_MAX
            && lookups.may_request()
        {
            lookups.absent_misses = 0;
            lookups.name_pages += 1;
            let page = PageRequest {
                dir,
                after,
                limit: PAGE_ENTRIES_MAX,
                with_attrs: false,
            };
            self.request(&mut state, page, &Handle::current());
        }
    }

    /// Records that the cache has served the lookup of `name` in `dir`.
    pub(crate) fn record_hit(self: &Arc<Self>, dir: InodeId, name: &[u8]) {
        let mut state = self.state.lock();
        let scan = state.dirs.get(&dir).and_then(|dir| dir.scan.as_ref());
        if let Some(scan) = scan
            && let PageProgress::Fetched { middle, last } = &scan.progress
            && (middle.as_slice()..=last.as_slice()).contains(&name)
        {
            let page = PageRequest {
                dir,
                after: last.clone(),
                limit: (scan.limit * 2).min(PAGE_ENTRIES_MAX),
                with_attrs: true,
            };
            let runtime = scan.runtime.clone();
            self.request(&mut state, page, &runtime);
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

    async fn fetch_page(&self, request: &PageRequest) -> Result<PageProgress, dfs_client::Error> {
        let PageRequest {
            dir,
            ref after,
            limit,
            with_attrs,
        } = *request;
        let client = self.mount.client();
        let page = client.readdir(dir, after, limit, with_attrs).await?;
        if !with_attrs {
            return Ok(PageProgress::Ended);
        }
        self.file_prefetcher.record_page(dir, after, &page);
        Ok(progress_after(&page))
    }

    /// Requests a page, unless too many requests are in flight.
    fn request(self: &Arc<Self>, state: &mut StataheadState, page: PageRequest, runtime: &Handle) {
        let dir = page.dir;
        if state.requests == REQUESTS_MAX {
            return;
        }
        state.requests += 1;
        let (completion, guard) = PrefetchCompletion::start();
        state.dirs.get_or_insert_mut(dir, DirLookups::default).scan = Some(EntryScan {
            limit: page.limit,
            completion,
            progress: PageProgress::Requested {
                after: page.after.clone(),
            },
            runtime: runtime.clone(),
        });
        let _runtime = runtime.enter();
        let statahead = Arc::clone(self);
        self.mount.spawn(async move {
            let progress = match Box::pin(statahead.fetch_page(&page)).await {
                Ok(progress) => progress,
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
