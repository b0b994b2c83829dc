//! The cache lease, which decides how long the kernel may cache names and attributes.
//!
//! While the leader's change feed is up to date, the kernel caches names and attributes for a
//! minute and the mount invalidates whatever changes. Each response of the feed renews the lease
//! for a short time (`attr_timeout`). If the lease expires, all caches are invalidated, and until
//! it is reacquired the TTL is only `attr_timeout`.
//!
//! ```text
//!            response: complete as of t         t + attr_timeout passes, or the feed is reset
//!   SHORT ───────────────────────────► LEASED ───────────────────────────────────────────────► SHORT
//!                                       │  ▲    invalidate all dentries and open inodes
//!                                       └──┘ response: invalidate changed names and inodes, renew
//! ```
//!
//! Renewals cost the leader several requests per second, and the mount cannot see whether the kernel
//! uses its caches. So the lease is kept until every TTL that was granted has run out, and is then
//! released: the mount is *idle*. Unlike expiry, a release keeps all dentries and the page cache.
//! An idle mount still follows the feed, with much longer polls, so its record of changes has no
//! gap. The next lookup or getattr reacquires the lease with one poll, which makes the caches of
//! this process valid again.
//!
//! A reply to the kernel can be older than an invalidation already sent: directory pages are
//! prefetched, and a change can arrive while an RPC is in flight. Every reply therefore carries the
//! change sequence number at the time of its request ([`ChangeSeq`]), and gets a zero TTL if its
//! inode has changed since. One race remains: the kernel creates an inode only after it receives
//! the reply, and ignores invalidations of unknown inodes. So each invalidation is repeated shortly
//! afterwards.
//!
//! After every change the kernel requests the attributes of the inode and its directory again. The
//! response to the change already contains them, so they are cached here with the same TTL.
//! Responses can be reordered, but the one with the highest generation includes all changes.
//!
//! A directory entry cannot carry a birth time. At the first statx(2) that requests one, the kernel
//! therefore sends a request although its other attributes are valid. A copy of each entry's
//! attributes answers that one request, and is invalidated together with the kernel's.

use std::{
    collections::VecDeque,
    num::NonZeroUsize,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use dfs_client::WatchCursor;
use dfs_common::{Attr, FileKind, InodeId};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::{
    size_correction::{INVALIDATION_PAUSE, SizeCorrections},
    types::AttrReply,
};

/// TTL under a lease. It bounds staleness when the server process is stopped and cannot send
/// invalidations.
const LEASED_TTL: Duration = Duration::from_secs(60);
/// Minimum lease duration. Even a healthy leader could not renew a shorter lease in time.
const LEASE_MIN: Duration = Duration::from_millis(400);
/// Minimum time from the last use of the lease to its release.
const IDLE_DELAY: Duration = Duration::from_secs(3);
/// Maximum time that operations on an idle mount wait for the lease. They then proceed without it.
const RESUME_WAIT_MAX: Duration = Duration::from_millis(100);
/// Delay before an invalidation is repeated: the time the kernel may take to create an inode from a
/// reply.
const REINVALIDATE_DELAY: Duration = Duration::from_millis(500);
/// Number of inodes whose last change is tracked. After an eviction, older replies are treated as
/// stale.
const RECENT_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
/// Number of entries whose attributes are kept for statx(2), each about 250 bytes. That call usually
/// follows the lookup immediately.
const ENTRY_ATTRS_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
/// How long an operation may still take effect after its caller got an error; longer than any
/// deadline, including the servers'.
const UNKNOWN_OUTCOME_WINDOW: Duration = Duration::from_secs(300);

/// Invalidation interface of the kernel's caches.
pub trait KernelCache: Send + Sync {
    /// Invalidates the attributes of an inode. Takes no lock that an operation on the inode could
    /// hold.
    fn invalidate_attr(&self, ino: InodeId);
    /// Invalidates cached data from `offset` on. Waits for reads and write-back of that range.
    fn invalidate_data(&self, ino: InodeId, offset: u64);
    /// Extends the cached size of a file to `size` bytes; `last` is its last byte.
    fn extend_size(&self, ino: InodeId, size: u64, last: u8);
    /// Invalidates the cached listing of a directory, also for open handles.
    fn invalidate_listing(&self, dir: InodeId);
    /// Whether there are submounts or bind mounts of this mount's directories. Their dentries must
    /// only expire, never be dropped.
    fn has_submounts(&self) -> bool;
    /// Invalidates a dentry. May wait for operations in the directory, but not for the caller.
    fn invalidate_entry(&self, parent: InodeId, name: &[u8]);
    /// Invalidates all dentries and their attributes. Returns whether the kernel supports this.
    fn invalidate_all_entries(&self) -> bool;
}

/// A change sequence number: the count of changes known at some point in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangeSeq(u64);

/// Open inodes, which the kernel can use without a lookup.
#[derive(Clone, Default, Debug)]
pub(crate) struct OpenInodeSet {
    pub(crate) files: Vec<InodeId>,
    pub(crate) dirs: Vec<InodeId>,
}

/// State of the lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CacheLeaseState {
    /// Caching is off, or too short for a lease.
    Off,
    /// The lease is held: the change feed is up to date.
    Leased,
    /// The lease was released, because no cache depends on it.
    Idle,
    /// The lease expired this long ago; `None` if it was never held.
    Lost(Option<Duration>),
}

/// Whether the mount needs frequent polls of the change feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Activity {
    Active,
    /// The lease is released, and polls are long.
    Idle,
    /// The mount is in use again since this time, and the first poll is in progress.
    Resuming(Instant),
}

/// The last change of an inode. A change of a directory's entries counts as a change of the
/// directory.
struct LastChange {
    seq: u64,
    /// Sequence number of the last change whose response lacked the attributes.
    seq_without_attrs: u64,
    /// Attributes that include all known changes, and when they arrived.
    attr: Option<Box<(Attr, Instant)>>,
}

/// The reply to a lookup or READDIRPLUS, as the kernel has cached it.
struct EntryAttr {
    reply: AttrReply,
    requested_at: ChangeSeq,
    replied_at: Instant,
}

struct ChangeTracker {
    /// The current change sequence number.
    seq: u64,
    recent: LruCache<InodeId, LastChange>,
    /// The highest sequence number evicted from `recent`. Any inode may have changed up to this
    /// number.
    evicted_seq: u64,
    leased_until: Option<Instant>,
    activity: Activity,
    /// The lease is not released before this time.
    needed_until: Instant,
    /// All remote changes before this position have been invalidated.
    applied: Option<WatchCursor>,
    lost_since: Option<Instant>,
    watch_own_until: Option<Instant>,
    has_submounts: bool,
    /// See [`CacheLease::covers_kernel`].
    covers_kernel: bool,
    /// Inodes whose invalidation is to be repeated.
    repeat_attrs: VecDeque<(Instant, Vec<InodeId>)>,
    /// Dentries whose invalidation is to be repeated, or was scheduled after a local change.
    repeat_entries: VecDeque<(Instant, Vec<Dentry>)>,
    /// Sequence number of the last remote change of each name, and the highest number evicted.
    names: LruCache<Dentry, u64>,
    names_evicted_seq: u64,
    entry_attrs: LruCache<InodeId, EntryAttr>,
}

/// A directory and a name in it.
pub(crate) type Dentry = (InodeId, Vec<u8>);

/// The cache lease and the record of recent changes.
pub struct CacheLease {
    /// The TTL without a lease, and the duration of a lease.
    attr_timeout: Duration,
    kernel: OnceLock<Arc<dyn KernelCache>>,
    state: Mutex<ChangeTracker>,
    /// Every invalidation of a file needs its permission.
    size_corrections: Arc<SizeCorrections>,
    /// All remote changes before this instant have been invalidated; `None` without a lease.
    as_of: watch::Sender<Option<Instant>>,
    /// Requests an immediate poll of the change feed.
    poll_now: Notify,
    /// Signals each complete response of the change feed.
    resumed: Notify,
    /// The root of the mount.
    root: InodeId,
}

impl CacheLease {
    pub(crate) fn new(attr_timeout: Duration) -> Self {
        let state = ChangeTracker {
            seq: 0,
            recent: LruCache::new(RECENT_MAX),
            evicted_seq: 0,
            leased_until: None,
            activity: Activity::Active,
            needed_until: Instant::now() + IDLE_DELAY,
            applied: None,
            lost_since: None,
            watch_own_until: None,
            has_submounts: false,
            covers_kernel: true,
            repeat_attrs: VecDeque::new(),
            repeat_entries: VecDeque::new(),
            names: LruCache::new(RECENT_MAX),
            names_evicted_seq: 0,
            entry_attrs: LruCache::sparse(ENTRY_ATTRS_MAX),
        };
        let as_of = watch::Sender::new(None);
        let poll_now = Notify::new();
        Self {
            attr_timeout,
            kernel: OnceLock::new(),
            state: Mutex::new(state),
            size_corrections: Arc::default(),
            as_of,
            poll_now,
            resumed: Notify::new(),
            root: InodeId::ROOT,
        }
    }

    /// Sets the root of a subtree mount.
    pub(crate) fn with_root(self, root: InodeId) -> Self {
        Self { root, ..self }
    }

    /// Connects the kernel's caches. Only the first call has an effect.
    pub fn connect(&self, kernel: Box<dyn KernelCache>) {
        let _ = self.kernel.set(Arc::from(kernel));
    }

    /// Whether there is a kernel whose caches must be invalidated.
    pub(crate) fn is_connected(&self) -> bool {
        self.kernel.get().is_some()
    }

    pub(crate) fn size_corrections(&self) -> &SizeCorrections {
        &self.size_corrections
    }

    /// Maximum time for which remote changes may go unnoticed.
    pub fn attr_timeout(&self) -> Duration {
        self.attr_timeout
    }

    /// The current change sequence number. Take it before sending an RPC.
    pub fn change_seq(&self) -> ChangeSeq {
        ChangeSeq(self.state.lock().seq)
    }

    /// TTL of a dentry that was just looked up. No sequence number is needed: the kernel holds the
    /// directory lock during the lookup, and an invalidation waits for that lock.
    pub fn entry_ttl(&self) -> Duration {
        self.grant_ttl(&mut self.state.lock())
    }

    /// TTL of a negative dentry. `None` without a lease, because applications poll for names to
    /// appear.
    pub fn negative_ttl(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        (state.is_leased() && state.covers_kernel).then(|| self.grant_ttl(&mut state))
    }

    /// TTL of a reply that was requested at `seq` and depends on `inodes`.
    pub(crate) fn ttl(&self, seq: ChangeSeq, inodes: &[InodeId]) -> Duration {
        let mut state = self.state.lock();
        if state.has_changed(seq, inodes) {
            Duration::ZERO
        } else {
            self.grant_attr_ttl(&mut state, inodes)
        }
    }

    /// Whether any of `inodes`, or any of their entries, may have changed since `seq`.
    pub(crate) fn has_changed(&self, seq: ChangeSeq, inodes: &[InodeId]) -> bool {
        self.state.lock().has_changed(seq, inodes)
    }

    /// Whether another mount may have changed a name since `seq`.
    pub fn has_name_changed(&self, seq: ChangeSeq, dir: InodeId, name: &[u8]) -> bool {
        let state = self.state.lock();
        state.names_evicted_seq > seq.0
            || state
                .names
                .peek(&(dir, name.to_vec()))
                .is_some_and(|number| *number > seq.0)
    }

    /// Whether other mounts depend on directories of this one.
    pub fn has_submounts(&self) -> bool {
        self.kernel
            .get()
            .is_some_and(|kernel| kernel.has_submounts())
    }

    fn current_ttl(&self, state: &ChangeTracker) -> Duration {
        if state.is_leased() && state.covers_kernel && !state.has_submounts {
            self.attr_timeout.max(LEASED_TTL)
        } else {
            self.attr_timeout
        }
    }

    /// Returns the TTL for a reply to the kernel, and keeps the lease for that long.
    fn grant_ttl(&self, state: &mut ChangeTracker) -> Duration {
        let ttl = self.current_ttl(state);
        self.record_use(state, ttl);
        ttl
    }

    /// Like [`Self::grant_ttl`], for the attributes of `inodes`. Those of the root do not keep the
    /// lease, because monitoring tools read them on every mount; [`Self::release_if_unused`]
    /// invalidates them instead.
    fn grant_attr_ttl(&self, state: &mut ChangeTracker, inodes: &[InodeId]) -> Duration {
        if inodes == [self.root] {
            self.record_use(state, Duration::ZERO);
            self.current_ttl(state)
        } else {
            self.grant_ttl(state)
        }
    }

    /// Keeps the lease for at least `duration`, and ends the idle state.
    fn record_use(&self, state: &mut ChangeTracker, duration: Duration) {
        let now = Instant::now();
        // A longer TTL is `attr_timeout`, which holds without a lease.
        let until = now + duration.clamp(IDLE_DELAY, LEASED_TTL);
        state.needed_until = state.needed_until.max(until);
        if state.activity == Activity::Idle {
            state.activity = Activity::Resuming(now);
            self.poll_now.notify_one();
        }
    }

    /// Reacquires the lease if the mount is idle, which takes one round trip. Returns immediately
    /// otherwise.
    pub(crate) async fn resume(&self) {
        // Created first, so that no signal is missed.
        let resumed = self.resumed.notified();
        let activity = {
            let mut state = self.state.lock();
            self.record_use(&mut state, Duration::ZERO);
            state.activity
        };
        if let Activity::Resuming(since) = activity
            && let Some(wait) = RESUME_WAIT_MAX.checked_sub(since.elapsed())
        {
            // After a timeout, the reply gets a short TTL.
            let _ = tokio::time::timeout(wait, resumed).await;
        }
    }

    /// Records a complete response of the change feed, after the lease was renewed with it.
    pub(crate) fn finish_resuming(&self) {
        let mut state = self.state.lock();
        if matches!(state.activity, Activity::Resuming(_)) {
            state.activity = Activity::Active;
        }
        drop(state);
        self.resumed.notify_waiters();
    }

    /// Makes the mount idle if no cache depends on the lease at `now`. `open_dirs` returns the open
    /// directories and the root, whose listings the kernel caches without a TTL.
    pub(crate) fn release_if_unused(&self, now: Instant, open_dirs: impl FnOnce() -> Vec<InodeId>) {
        let mut state = self.state.lock();
        if state.activity != Activity::Active || now < state.needed_until {
            return;
        }
        state.activity = Activity::Idle;
        state.lost_since = None;
        let was_leased = state.leased_until.take().is_some();
        drop(state);
        if was_leased && let Some(kernel) = self.kernel.get() {
            self.invalidate_attr(self.root);
            for dir in open_dirs() {
                kernel.invalidate_listing(dir);
            }
        }
        self.as_of.send_replace(None);
    }

    /// Whether the change feed may use long polls.
    pub(crate) fn is_idle(&self) -> bool {
        self.state.lock().activity == Activity::Idle
    }

    /// Whether the change feed is polled often. Otherwise an outage is detected late, and
    /// [`Self::has_changed`] may lack the changes made since it began.
    pub(crate) fn is_active(&self) -> bool {
        self.state.lock().activity == Activity::Active
    }

    /// Records a local change. The kernel already knows it, but replies in flight may be older.
    pub(crate) fn record_local_change(&self, ino: InodeId) {
        self.state.lock().changed(ino);
    }

    /// Records a local change with the attributes `attr` from its response. `requested_at` is the
    /// sequence number before the RPC.
    pub(crate) fn record_local_attr(&self, requested_at: ChangeSeq, attr: Attr) {
        self.state.lock().changed_to(requested_at, attr);
    }

    /// Records that an uncommitted name has appeared in `dir` or left it, which does not change the
    /// directory's attributes.
    pub(crate) fn record_listing_change(&self, dir: InodeId) {
        let mut state = self.state.lock();
        state.seq += 1;
        let last = LastChange {
            seq: state.seq,
            ..state.take_last_change(dir)
        };
        state.insert(dir, last);
    }

    /// Caches the attributes of a directory that were requested at `seq`. The kernel requests them
    /// again after each create, which has no response that contains them.
    pub(crate) fn cache_dir_attr(&self, seq: ChangeSeq, attr: &Attr) {
        let mut state = self.state.lock();
        if attr.kind == FileKind::Directory && !state.has_changed(seq, &[attr.ino]) {
            let last = LastChange {
                attr: Some(Box::new((attr.clone(), Instant::now()))),
                ..state.take_last_change(attr.ino)
            };
            state.insert(attr.ino, last);
        }
    }

    /// Caches the attributes from the entry of a directory that is about to be listed, if the lease
    /// covers them. A listing makes the kernel request them again, for the access time.
    pub(crate) fn keep_listed_dir_attr(&self, dir: InodeId) {
        let mut state = self.state.lock();
        let Some(entry) = state.entry_attrs.peek(&dir) else {
            return;
        };
        if state.is_leased() && !state.has_changed(entry.requested_at, &[dir]) {
            let attr = Box::new((entry.reply.attr.clone(), entry.replied_at));
            let mut last = state.take_last_change(dir);
            last.attr.get_or_insert(attr);
            state.insert(dir, last);
        }
    }

    /// Evicts cached attributes that are older than `attr`, before the change feed reports the
    /// change.
    pub(crate) fn evict_older_attr(&self, attr: &Attr) {
        let mut state = self.state.lock();
        if let Some(last) = state.recent.peek_mut(&attr.ino) {
            last.attr
                .take_if(|cached| cached.0.generation < attr.generation);
        }
        let entry = state.entry_attrs.peek(&attr.ino);
        if entry.is_some_and(|entry| entry.reply.attr.generation < attr.generation) {
            state.entry_attrs.pop(&attr.ino);
        }
    }

    /// Keeps the attributes that the kernel receives with a directory entry, which were requested
    /// at `seq`, for [`Self::take_entry_attr`].
    pub(crate) fn record_entry_attr(&self, seq: ChangeSeq, reply: &AttrReply) {
        let entry = EntryAttr {
            reply: reply.clone(),
            requested_at: seq,
            replied_at: Instant::now(),
        };
        self.state.lock().entry_attrs.put(reply.attr.ino, entry);
    }

    /// Removes the attributes of a directory entry. Returns them with the rest of their TTL if the
    /// kernel's copy is still valid.
    pub(crate) fn take_entry_attr(&self, ino: InodeId) -> Option<AttrReply> {
        let mut state = self.state.lock();
        let entry = state.entry_attrs.pop(&ino)?;
        let full_ttl = entry.reply.ttl.min(self.grant_attr_ttl(&mut state, &[ino]));
        let ttl = full_ttl.saturating_sub(entry.replied_at.elapsed());
        let is_valid = !ttl.is_zero() && !state.has_changed(entry.requested_at, &[ino]);
        is_valid.then_some(AttrReply { ttl, ..entry.reply })
    }

    /// Cached attributes of an inode, unless something else has changed it since.
    pub(crate) fn cached_attr(&self, ino: InodeId) -> Option<AttrReply> {
        let mut state = self.state.lock();
        let (attr, arrived) = state.recent.peek(&ino)?.attr.as_deref()?.clone();
        let ttl = self
            .grant_attr_ttl(&mut state, &[ino])
            .checked_sub(arrived.elapsed())
            .filter(|left| !left.is_zero())?;
        Some(AttrReply { attr, ttl })
    }

    /// Schedules the invalidation of a dentry after a local change, which the change feed omits.
    pub(crate) fn invalidate_entry_later(&self, dir: InodeId, name: &[u8]) {
        let mut state = self.state.lock();
        // Without a lease names are cached only briefly.
        if state.leased_until.is_some() {
            state
                .repeat_entries
                .push_back((Instant::now(), vec![(dir, name.to_vec())]));
        }
    }

    /// Records a local attribute change that the kernel does not know, and invalidates the
    /// attributes.
    pub(crate) fn record_and_invalidate_attr(&self, ino: InodeId) {
        self.record_local_change(ino);
        self.invalidate_attrs(&[ino]);
    }

    /// Records attribute changes from the change feed, and invalidates the attributes.
    pub(crate) fn attrs_changed(&self, inodes: &[InodeId]) {
        let mut state = self.state.lock();
        inodes.iter().for_each(|ino| state.changed(*ino));
        if !inodes.is_empty() {
            state
                .repeat_attrs
                .push_back((Instant::now(), inodes.to_vec()));
        }
        drop(state);
        self.invalidate_attrs(inodes);
    }

    /// Invalidates the attributes of an inode, including those in replies to earlier requests.
    pub fn invalidate_attr(&self, ino: InodeId) {
        self.invalidate_attrs(&[ino]);
    }

    /// Like [`Self::invalidate_attr`], but waits for a correction of the size to end. Otherwise the
    /// invalidation would be left to that correction.
    pub(crate) async fn invalidate_attr_and_wait(&self, ino: InodeId) {
        while !self.try_invalidate_attr(ino) {
            tokio::time::sleep(INVALIDATION_PAUSE).await;
        }
    }

    /// Returns false if the size is being corrected.
    fn try_invalidate_attr(&self, ino: InodeId) -> bool {
        self.state.lock().entry_attrs.pop(&ino);
        let Some(kernel) = self.kernel.get() else {
            return true;
        };
        let is_permitted = self
            .size_corrections
            .permit_invalidation(ino, Instant::now());
        if is_permitted {
            kernel.invalidate_attr(ino);
        }
        is_permitted
    }

    /// Invalidates the attributes of a file and its cached data from `offset` on. Waits for reads
    /// and write-back of those pages.
    pub(crate) async fn invalidate_data(&self, ino: InodeId, offset: u64) {
        self.notify_blocking(ino, move |kernel| kernel.invalidate_data(ino, offset))
            .await;
    }

    /// Extends the cached size of a file to `size` bytes; `last` is its last byte.
    pub(crate) async fn extend_size(&self, ino: InodeId, size: u64, last: u8) {
        self.notify_blocking(ino, move |kernel| {
            kernel.extend_size(ino, size, last);
            // A concurrent write may have changed that byte.
            kernel.invalidate_data(ino, size - 1);
        })
        .await;
    }

    async fn notify_blocking(
        &self,
        ino: InodeId,
        notify: impl FnOnce(&dyn KernelCache) + Send + 'static,
    ) {
        let Some(kernel) = self.kernel.get().cloned() else {
            return;
        };
        let size_corrections = Arc::clone(&self.size_corrections);
        let task = dfs_rpc::sim_hooks::spawn_blocking(move || {
            // On this thread, so that the notification follows the permission immediately.
            while !size_corrections.permit_invalidation(ino, Instant::now()) {
                std::thread::sleep(INVALIDATION_PAUSE);
            }
            notify(&*kernel);
        });
        if let Err(error) = task.await {
            tracing::error!(%error, "cannot invalidate the kernel's page cache");
        }
    }

    /// Repeats the attribute invalidations that are due at `now`.
    pub(crate) fn repeat_invalidations(&self, now: Instant) {
        let mut state = self.state.lock();
        let due = state
            .repeat_attrs
            .partition_point(|(at, _)| now.saturating_duration_since(*at) >= REINVALIDATE_DELAY);
        let due: Vec<InodeId> = state
            .repeat_attrs
            .drain(..due)
            .flat_map(|(_, inodes)| inodes)
            .collect();
        drop(state);
        self.invalidate_attrs(&due);
    }

    /// Records remote changes of `entries`, which are about to be invalidated, and appends the
    /// entries whose repeated invalidation is due. The first invalidation may have raced with a
    /// lookup.
    pub(crate) fn entries_to_invalidate(
        &self,
        mut entries: Vec<Dentry>,
        now: Instant,
    ) -> Vec<Dentry> {
        let mut state = self.state.lock();
        state.names_changed(&entries);
        let due = state
            .repeat_entries
            .partition_point(|(at, _)| now.saturating_duration_since(*at) >= REINVALIDATE_DELAY);
        let again: Vec<Dentry> = state
            .repeat_entries
            .drain(..due)
            .flat_map(|(_, entries)| entries)
            .collect();
        if !entries.is_empty() {
            state.repeat_entries.push_back((now, entries.clone()));
        }
        entries.extend(again);
        entries
    }

    fn invalidate_attrs(&self, inodes: &[InodeId]) {
        for ino in inodes {
            // A correction of the size ends with an invalidation.
            self.try_invalidate_attr(*ino);
        }
    }

    /// Records that all remote changes before `cursor` have been invalidated.
    pub(crate) fn set_applied(&self, cursor: WatchCursor) {
        self.state.lock().applied = Some(cursor);
    }

    /// Waits until all remote changes made before this call have been invalidated. `changes_end` is
    /// a position past those changes. Returns immediately without a lease.
    pub(crate) async fn catch_up(&self, changes_end: WatchCursor) {
        let applied = self.state.lock().applied;
        if applied.is_some_and(|at| at.has_reached(changes_end)) && !self.watches_own_changes() {
            return;
        }
        let now = Instant::now();
        // Otherwise a poll that predates this call could make the kept caches valid again.
        self.resume().await;
        let mut as_of = self.as_of.subscribe();
        self.poll_now.notify_one();
        let caught_up =
            as_of.wait_for(|as_of: &Option<Instant>| as_of.is_none_or(|as_of| as_of >= now));
        // On timeout the lease has expired, which invalidates everything.
        let _ = tokio::time::timeout(self.attr_timeout, caught_up).await;
    }

    /// Completes when an operation needs the change feed to be polled immediately.
    pub(crate) async fn poll_requested(&self) {
        self.poll_now.notified().await;
    }

    /// Renews the lease after all changes up to `as_of` have been invalidated. Returns whether the
    /// lease is new. An idle mount takes no lease.
    pub(crate) fn renew(&self, as_of: Instant) -> bool {
        let has_submounts = self
            .kernel
            .get()
            .is_some_and(|kernel| kernel.has_submounts());
        let mut state = self.state.lock();
        state.has_submounts = has_submounts;
        if state.activity == Activity::Idle {
            return false;
        }
        if state.leased_until.is_none() {
            self.record_use(&mut state, Duration::ZERO);
        }
        state.lost_since = None;
        self.as_of.send_replace(Some(as_of));
        state
            .leased_until
            .replace(as_of + self.attr_timeout)
            .is_none()
    }

    /// Records a use of the lease, which keeps it from being released. Returns whether it is held.
    pub(crate) fn use_lease(&self) -> bool {
        let mut state = self.state.lock();
        self.record_use(&mut state, Duration::ZERO);
        state.is_leased()
    }

    /// When the lease expires, if one is held.
    pub(crate) fn leased_until(&self) -> Option<Instant> {
        self.state.lock().leased_until
    }

    /// Drops the lease, and invalidates all dentries and the attributes and listings of open
    /// inodes. Returns whether a lease was held.
    pub(crate) fn expire(&self, open_inodes: &OpenInodeSet) -> bool {
        let mut state = self.state.lock();
        let was_leased = state.leased_until.take().is_some();
        state.lost_since.get_or_insert_with(Instant::now);
        state.activity = Activity::Active;
        state.all_changed();
        drop(state);
        if was_leased {
            self.invalidate_kernel(open_inodes);
        }
        self.as_of.send_replace(None);
        was_leased
    }

    fn invalidate_kernel(&self, open_inodes: &OpenInodeSet) {
        if let Some(kernel) = self.kernel.get() {
            kernel.invalidate_all_entries();
            self.invalidate_attrs(&open_inodes.files);
            for dir in &open_inodes.dirs {
                kernel.invalidate_attr(*dir);
                kernel.invalidate_listing(*dir);
            }
        }
    }

    /// Invalidates everything, as in [`CacheLease::expire`], after a local operation with an
    /// unknown outcome. For a while, the change feed then also reports this mount's own changes.
    pub(crate) fn invalidate_all(&self, open_inodes: &OpenInodeSet) {
        let mut state = self.state.lock();
        state.watch_own_until = Some(Instant::now() + UNKNOWN_OUTCOME_WINDOW);
        state.all_changed();
        let is_leased = state.leased_until.is_some();
        drop(state);
        if is_leased {
            self.invalidate_kernel(open_inodes);
        }
    }

    /// Invalidates everything cached under a previous server, whose requests may still take effect.
    pub(crate) fn take_over(&self, open_inodes: &OpenInodeSet) {
        self.invalidate_all(open_inodes);
        self.invalidate_kernel(open_inodes);
    }

    /// Whether the change feed must include this mount's own changes.
    pub(crate) fn watches_own_changes(&self) -> bool {
        self.state
            .lock()
            .watch_own_until
            .is_some_and(|until| Instant::now() < until)
    }

    /// State of the lease for the status report.
    pub fn lease_state(&self) -> CacheLeaseState {
        let state = self.state.lock();
        match (state.is_leased(), state.lost_since) {
            _ if self.attr_timeout < LEASE_MIN || state.has_submounts || !state.covers_kernel => {
                CacheLeaseState::Off
            }
            (true, _) => CacheLeaseState::Leased,
            (false, None) if state.activity != Activity::Active => CacheLeaseState::Idle,
            (false, since) => CacheLeaseState::Lost(since.map(|since| since.elapsed())),
        }
    }

    /// Returns whether a lease is possible: there is a kernel, and the timeout is long enough. Also
    /// finds out whether the lease can cover the kernel's caches.
    pub(crate) fn probe_lease_support(&self) -> bool {
        let Some(kernel) = self.kernel.get().filter(|_| self.attr_timeout >= LEASE_MIN) else {
            return false;
        };
        let covers_kernel = kernel.invalidate_all_entries();
        self.state.lock().covers_kernel = covers_kernel;
        true
    }

    /// Whether the lease applies to the kernel's dentries and listings. Unless the kernel can
    /// invalidate all of them at once, it applies only to the caches of this process.
    pub(crate) fn covers_kernel(&self) -> bool {
        self.state.lock().covers_kernel
    }

    /// Invalidates dentries and the listings of their directories. May block.
    pub(crate) fn invalidate_entries(&self, entries: &[Dentry]) {
        let Some(kernel) = self.kernel.get() else {
            return;
        };
        let mut last = None;
        for (parent, name) in entries {
            if last.replace(*parent) != Some(*parent) {
                kernel.invalidate_listing(*parent);
            }
            kernel.invalidate_entry(*parent, name);
        }
    }
}

impl ChangeTracker {
    fn is_leased(&self) -> bool {
        self.leased_until
            .is_some_and(|until| Instant::now() < until)
    }

    fn has_changed(&self, seq: ChangeSeq, inodes: &[InodeId]) -> bool {
        let mut changes = inodes.iter().filter_map(|ino| self.recent.peek(ino));
        self.evicted_seq > seq.0 || changes.any(|last| last.seq > seq.0)
    }

    fn all_changed(&mut self) {
        self.seq += 1;
        self.evicted_seq = self.seq;
        self.recent.clear();
    }

    fn names_changed(&mut self, entries: &[Dentry]) {
        if !entries.is_empty() {
            self.seq += 1;
        }
        for entry in entries {
            if let Some((old, number)) = self.names.push(entry.clone(), self.seq)
                && old != *entry
            {
                self.names_evicted_seq = self.names_evicted_seq.max(number);
            }
        }
    }

    fn changed(&mut self, ino: InodeId) {
        self.seq += 1;
        self.insert(
            ino,
            LastChange {
                seq: self.seq,
                seq_without_attrs: self.seq,
                attr: None,
            },
        );
    }

    fn changed_to(&mut self, requested_at: ChangeSeq, attr: Attr) {
        let ino = attr.ino;
        let last = self.take_last_change(ino);
        let cached = match last.attr {
            Some(known) if known.0.generation > attr.generation => known,
            None if last.seq_without_attrs > requested_at.0 => return self.changed(ino),
            Some(_) | None => Box::new((attr, Instant::now())),
        };
        self.seq += 1;
        self.insert(
            ino,
            LastChange {
                seq: self.seq,
                seq_without_attrs: last.seq_without_attrs,
                attr: Some(cached),
            },
        );
    }

    fn take_last_change(&mut self, ino: InodeId) -> LastChange {
        self.recent.pop(&ino).unwrap_or(LastChange {
            seq: self.evicted_seq,
            seq_without_attrs: self.evicted_seq,
            attr: None,
        })
    }

    fn insert(&mut self, ino: InodeId, last: LastChange) {
        if let Some((old, last)) = self.recent.push(ino, last)
            && old != ino
        {
            self.evicted_seq = self.evicted_seq.max(last.seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUND: Duration = Duration::from_secs(1);
    const A: InodeId = InodeId(10);
    const B: InodeId = InodeId(11);

    #[derive(Default, Clone)]
    struct FakeKernel(Arc<Mutex<Vec<String>>>);

    impl KernelCache for FakeKernel {
        fn invalidate_attr(&self, ino: InodeId) {
            self.0.lock().push(format!("attr {ino}"));
        }
        fn invalidate_data(&self, ino: InodeId, offset: u64) {
            self.0.lock().push(format!("bytes {ino} {offset}"));
        }
        fn extend_size(&self, ino: InodeId, size: u64, last: u8) {
            self.0.lock().push(format!("longer {ino} {size} {last}"));
        }
        fn invalidate_listing(&self, dir: InodeId) {
            self.0.lock().push(format!("listing {dir}"));
        }
        fn has_submounts(&self) -> bool {
            self.0.lock().last().is_some_and(|call| call == "built on")
        }
        fn invalidate_entry(&self, parent: InodeId, name: &[u8]) {
            self.0
                .lock()
                .push(format!("entry {parent} {}", name.escape_ascii()));
        }
        fn invalidate_all_entries(&self) -> bool {
            let mut calls = self.0.lock();
            calls.push("all".into());
            calls[0] != "no epochs"
        }
    }

    fn leased() -> (CacheLease, FakeKernel) {
        let cache = CacheLease::new(BOUND);
        let kernel = FakeKernel::default();
        cache.connect(Box::new(kernel.clone()));
        cache.renew(Instant::now());
        (cache, kernel)
    }

    #[test]
    fn long_ttl_requires_lease() {
        let cache = CacheLease::new(BOUND);
        let seq = cache.change_seq();
        assert_eq!((cache.ttl(seq, &[A]), cache.negative_ttl()), (BOUND, None));
        assert!(cache.renew(Instant::now()));
        assert_eq!(
            (cache.ttl(seq, &[A]), cache.entry_ttl()),
            (LEASED_TTL, LEASED_TTL)
        );
        assert_eq!(cache.negative_ttl(), Some(LEASED_TTL));
        assert!(!cache.renew(Instant::now()), "the lease is not new");
        // A delayed response.
        cache.renew(
            Instant::now()
                .checked_sub(2 * BOUND)
                .expect("the clock has run for a while"),
        );
        assert_eq!((cache.ttl(seq, &[A]), cache.negative_ttl()), (BOUND, None));
    }

    #[test]
    fn lease_is_kept_until_every_granted_ttl_has_run_out() {
        let grants: [fn(&CacheLease) -> Duration; 5] = [
            CacheLease::entry_ttl,
            |cache| cache.negative_ttl().expect("leased"),
            |cache| cache.ttl(cache.change_seq(), &[A]),
            |cache| {
                cache.record_local_attr(cache.change_seq(), crate::types::placeholder_attr(A));
                cache.cached_attr(A).expect("cached").ttl
            },
            |cache| {
                let reply = AttrReply {
                    attr: crate::types::placeholder_attr(A),
                    ttl: LEASED_TTL,
                };
                cache.record_entry_attr(cache.change_seq(), &reply);
                cache.take_entry_attr(A).expect("cached").ttl
            },
        ];
        for (case, grant) in grants.into_iter().enumerate() {
            let (cache, _) = leased();
            let before = Instant::now();
            let ttl = grant(&cache);
            cache.release_if_unused(before + ttl - BOUND, Vec::new);
            assert!(!cache.is_idle(), "case {case}");
            cache.release_if_unused(Instant::now() + LEASED_TTL, Vec::new);
            assert_eq!(cache.lease_state(), CacheLeaseState::Idle, "case {case}");
        }
    }

    #[tokio::test]
    async fn release_keeps_caches_and_next_use_resumes() {
        let (cache, kernel) = leased();
        let seq = cache.change_seq();
        assert_eq!(cache.ttl(seq, &[InodeId::ROOT]), LEASED_TTL);
        cache.release_if_unused(Instant::now() + IDLE_DELAY, || vec![B]);
        let root_attr = format!("attr {}", InodeId::ROOT);
        assert_eq!(*kernel.0.lock(), [root_attr.as_str(), "listing 11"]);
        assert!(!cache.renew(Instant::now()) && cache.leased_until().is_none());

        let poll = async {
            cache.poll_requested().await;
            assert_eq!(cache.ttl(seq, &[A]), BOUND, "no lease yet");
            cache.renew(Instant::now());
            cache.finish_resuming();
        };
        tokio::join!(cache.resume(), poll);
        assert!(cache.is_active());
        assert_eq!(cache.ttl(seq, &[A]), LEASED_TTL);
    }

    #[test]
    fn lease_without_epochs_covers_only_the_caches_of_this_process() {
        let (cache, kernel) = leased();
        kernel.0.lock().insert(0, "no epochs".into());
        assert!(cache.probe_lease_support() && cache.use_lease());
        assert_eq!((cache.entry_ttl(), cache.negative_ttl()), (BOUND, None));
    }

    #[test]
    fn submounts_force_short_ttl() {
        let (cache, kernel) = leased();
        kernel.0.lock().push("built on".into());
        assert!(!cache.renew(Instant::now()));
        assert_eq!(
            (cache.entry_ttl(), cache.lease_state()),
            (BOUND, CacheLeaseState::Off)
        );
        kernel.0.lock().clear();
        cache.renew(Instant::now());
        assert_eq!(cache.entry_ttl(), LEASED_TTL);
    }

    #[test]
    fn reply_older_than_change_is_not_cached() {
        let (cache, kernel) = leased();
        let old = cache.change_seq();
        cache.attrs_changed(&[A]);
        assert_eq!(cache.ttl(old, &[B, A]), Duration::ZERO);
        assert_eq!(cache.ttl(old, &[B]), LEASED_TTL);
        assert_eq!(
            cache.ttl(cache.change_seq(), &[A]),
            LEASED_TTL,
            "requested after the change"
        );
        cache.record_local_change(B);
        assert_eq!(cache.ttl(old, &[B]), Duration::ZERO);
        assert_eq!(
            *kernel.0.lock(),
            ["attr 10"],
            "local changes need no invalidation"
        );
    }

    #[test]
    fn entry_attrs_are_used_once_and_only_while_valid() {
        let attr = crate::types::placeholder_attr(A);
        let record = |cache: &CacheLease, ttl| {
            let attr = attr.clone();
            cache.record_entry_attr(cache.change_seq(), &AttrReply { attr, ttl });
        };
        let (cache, _) = leased();
        record(&cache, LEASED_TTL);
        cache.attrs_changed(&[B]);
        let taken = cache.take_entry_attr(A).expect("unchanged");
        assert!(taken.attr == attr && taken.ttl <= LEASED_TTL);
        assert_eq!(cache.take_entry_attr(A), None);
        record(&cache, Duration::ZERO);
        assert_eq!(cache.take_entry_attr(A), None);

        let invalidations: [fn(&CacheLease); 5] = [
            |cache| cache.attrs_changed(&[A]),
            |cache| cache.record_local_change(A),
            |cache| cache.invalidate_attr(A),
            |cache| assert!(cache.expire(&OpenInodeSet::default())),
            |cache| {
                let mut newer = crate::types::placeholder_attr(A);
                newer.generation += 1;
                cache.evict_older_attr(&newer);
            },
        ];
        for (case, invalidate) in invalidations.into_iter().enumerate() {
            let (cache, _) = leased();
            record(&cache, LEASED_TTL);
            invalidate(&cache);
            assert_eq!(cache.take_entry_attr(A), None, "case {case}");
        }
    }

    #[test]
    fn attr_invalidation_is_repeated() {
        let (cache, kernel) = leased();
        let begun = Instant::now();
        cache.attrs_changed(&[A, B]);
        cache.repeat_invalidations(begun);
        assert_eq!(kernel.0.lock().len(), 2, "not yet");
        cache.repeat_invalidations(begun + 10 * REINVALIDATE_DELAY);
        cache.repeat_invalidations(begun + 20 * REINVALIDATE_DELAY);
        assert_eq!(
            *kernel.0.lock(),
            ["attr 10", "attr 11", "attr 10", "attr 11"]
        );
    }

    #[test]
    fn entry_invalidation_is_repeated() {
        let (cache, _) = leased();
        let begun = Instant::now();
        let entry = |name: &str| (A, name.as_bytes().to_vec());
        let seq = cache.change_seq();
        assert_eq!(
            cache.entries_to_invalidate(vec![entry("x")], begun),
            [entry("x")]
        );
        let has_changed = |seq, name: &str| cache.has_name_changed(seq, A, name.as_bytes());
        assert!(
            has_changed(seq, "x")
                && !has_changed(seq, "y")
                && !has_changed(cache.change_seq(), "x")
        );
        assert_eq!(
            cache.entries_to_invalidate(vec![entry("y")], begun + REINVALIDATE_DELAY / 2),
            [entry("y")]
        );
        assert_eq!(
            cache.entries_to_invalidate(vec![], begun + REINVALIDATE_DELAY),
            [entry("x")]
        );
        assert_eq!(
            cache.entries_to_invalidate(vec![entry("z")], begun + 2 * REINVALIDATE_DELAY),
            [entry("z"), entry("y")]
        );
    }

    #[test]
    fn entry_invalidation_includes_parent_listing() {
        let (cache, kernel) = leased();
        cache.invalidate_entries(&[(A, b"x".to_vec()), (A, b"y".to_vec()), (B, b"x".to_vec())]);
        assert_eq!(
            *kernel.0.lock(),
            [
                "listing 10",
                "entry 10 x",
                "entry 10 y",
                "listing 11",
                "entry 11 x"
            ]
        );
    }

    #[test]
    fn evicted_change_applies_to_all_inodes() {
        let (cache, _) = leased();
        let old = cache.change_seq();
        (0..=RECENT_MAX.get() as u64).for_each(|ino| cache.record_local_change(InodeId(100 + ino)));
        assert_eq!(cache.ttl(old, &[A]), Duration::ZERO);
        assert_eq!(cache.ttl(cache.change_seq(), &[A]), LEASED_TTL);
    }

    #[test]
    fn expired_lease_invalidates_all_once() {
        let (cache, kernel) = leased();
        let old = cache.change_seq();
        let open_inodes = OpenInodeSet {
            files: vec![A],
            dirs: vec![B],
        };
        assert!(cache.expire(&open_inodes));
        assert_eq!(
            *kernel.0.lock(),
            ["all", "attr 10", "attr 11", "listing 11"]
        );
        assert_eq!(
            cache.ttl(old, &[B]),
            Duration::ZERO,
            "a change may have been missed"
        );
        assert_eq!(cache.ttl(cache.change_seq(), &[B]), BOUND);
        assert!(matches!(
            cache.lease_state(),
            CacheLeaseState::Lost(Some(_))
        ));
        assert!(!cache.expire(&open_inodes));
        assert_eq!(kernel.0.lock().len(), 4);
        assert!(cache.renew(Instant::now()));
        assert_eq!(cache.lease_state(), CacheLeaseState::Leased);
    }

    #[tokio::test]
    async fn catch_up_waits_for_a_later_poll() {
        let changes_end = WatchCursor::default();
        CacheLease::new(BOUND).catch_up(changes_end).await;
        let (cache, _) = leased();
        let report = async {
            cache.poll_requested().await;
            cache.renew(Instant::now());
        };
        let before = Instant::now();
        tokio::join!(cache.catch_up(changes_end), report);
        assert!(cache.as_of.borrow().is_some_and(|as_of| as_of >= before));
        let report = async {
            cache.poll_requested().await;
            cache.expire(&OpenInodeSet::default());
        };
        tokio::join!(cache.catch_up(changes_end), report);
        assert!(!cache.use_lease(), "the lease has expired");
    }

    #[test]
    fn unknown_outcome_invalidates_all() {
        let (cache, kernel) = leased();
        let old = cache.change_seq();
        assert!(!cache.watches_own_changes());
        cache.invalidate_all(&OpenInodeSet {
            files: vec![A],
            dirs: vec![],
        });
        assert_eq!(*kernel.0.lock(), ["all", "attr 10"]);
        assert!(cache.watches_own_changes());
        assert_eq!(cache.ttl(old, &[B]), Duration::ZERO);
        assert_eq!(
            (cache.ttl(cache.change_seq(), &[B]), cache.lease_state()),
            (LEASED_TTL, CacheLeaseState::Leased)
        );
    }

    #[test]
    fn short_attr_timeout_disables_lease() {
        for attr_timeout in [
            Duration::ZERO,
            Duration::from_millis(1),
            Duration::from_millis(399),
        ] {
            let cache = CacheLease::new(attr_timeout);
            cache.connect(Box::new(FakeKernel::default()));
            assert!(!cache.probe_lease_support(), "{attr_timeout:?}");
            assert_eq!(cache.lease_state(), CacheLeaseState::Off);
            assert_eq!(cache.ttl(cache.change_seq(), &[A]), attr_timeout);
        }
        let (cache, _) = leased();
        assert!(cache.probe_lease_support());
    }
}
