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
//! A reply to the kernel can be older than an invalidation already sent: directory pages are
//! prefetched, and a change can arrive while an RPC is in flight. Every reply therefore carries the
//! change sequence number at the time of its request ([`ChangeSeq`]), and gets a zero TTL if its
//! inode has changed since. One race remains: the kernel creates an inode only after it receives
//! the reply, and ignores invalidations of unknown inodes. So each invalidation is repeated shortly
//! afterwards.
//!
//! After every change in a directory the kernel requests the directory's attributes again. The
//! response to the change already contains them, so they are cached here with the same TTL.
//! Responses can be reordered, but the one with the highest generation includes all changes.

use std::{
    collections::VecDeque,
    num::NonZeroUsize,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use dfs_common::{Attr, InodeId};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::Found;

/// TTL under a lease. It bounds staleness when the server process is stopped and cannot send
/// invalidations.
const LEASED_TTL: Duration = Duration::from_secs(60);
/// Minimum lease duration. Even a healthy leader could not renew a shorter lease in time.
const BOUND_MIN: Duration = Duration::from_millis(400);
/// Delay before an invalidation is repeated: the time the kernel may take to create an inode from a
/// reply.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// How long an operation waits for the invalidation of pages that may be under read.
const FORGET_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of inodes whose last change is tracked. After an eviction, older replies are treated as
/// stale.
const RECENT_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
/// How long an operation may still take effect after its caller got an error; longer than any
/// deadline, including the servers'.
const DOUBT_TIME: Duration = Duration::from_secs(300);

/// Invalidation interface of the kernel's caches.
pub(crate) trait Kernel: Send + Sync {
    /// Invalidates the attributes of an inode. Takes no lock that an operation on the inode could
    /// hold.
    fn forget_attr(&self, ino: InodeId);
    /// Invalidates cached data from `offset` on. Waits for reads and write-back of that range.
    fn forget_bytes(&self, ino: InodeId, offset: u64);
    /// Extends the cached size of a file to `size` bytes; `last` is its last byte.
    fn lengthen(&self, ino: InodeId, size: u64, last: u8);
    /// Invalidates the cached listing of a directory, also for open handles.
    fn forget_listing(&self, dir: InodeId);
    /// Whether there are submounts or bind mounts of this mount's directories. Their dentries must
    /// only expire, never be dropped.
    fn is_built_on(&self) -> bool;
    /// Invalidates a dentry. May wait for operations in the directory, but not for the caller.
    fn forget_entry(&self, parent: InodeId, name: &[u8]);
    /// Invalidates all dentries and their attributes. Returns whether the kernel supports this.
    fn forget_all_entries(&self) -> bool;
}

/// A change sequence number: the count of changes known at some point in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark(u64);

/// Open inodes, which the kernel can use without a lookup.
#[derive(Clone, Default, Debug)]
pub(crate) struct Reached {
    pub(crate) files: Vec<InodeId>,
    pub(crate) dirs: Vec<InodeId>,
}

/// State of the lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeaseState {
    /// Caching is off, or too short for a lease.
    Off,
    /// The lease is held: the change feed is up to date.
    Leased,
    /// The lease expired this long ago; `None` if it was never held.
    Lost(Option<Duration>),
}

/// The last change of an inode. A change of a directory's entries counts as a change of the
/// directory.
struct Last {
    number: u64,
    /// Sequence number of the last change whose response lacked the directory's attributes.
    untold: u64,
    /// Directory attributes that include all known changes, and when they arrived.
    dir: Option<Box<(Attr, Instant)>>,
}

struct State {
    /// The current change sequence number.
    count: u64,
    recent: LruCache<InodeId, Last>,
    /// The highest sequence number evicted from `recent`. Any inode may have changed up to this
    /// number.
    dropped: u64,
    /// Sequence number of the last local operation that may have moved or removed some directory.
    dir_moved: u64,
    leased_until: Option<Instant>,
    lost_since: Option<Instant>,
    doubt_until: Option<Instant>,
    is_built_on: bool,
    /// Inodes whose invalidation is to be repeated.
    settling: VecDeque<(Instant, Vec<InodeId>)>,
    /// Dentries whose invalidation is to be repeated, and targets of local renames.
    settling_entries: VecDeque<(Instant, Vec<Entry>)>,
    /// Sequence number of the last remote change of each name, and the highest number evicted.
    names: LruCache<Entry, u64>,
    names_dropped: u64,
}

/// A directory and a name in it.
type Entry = (InodeId, Vec<u8>);

/// The cache lease and the record of recent changes.
pub(crate) struct Coherence {
    /// The TTL without a lease, and the duration of a lease.
    bound: Duration,
    kernel: OnceLock<Arc<dyn Kernel>>,
    state: Mutex<State>,
    /// All remote changes before this instant have been invalidated; `None` without a lease.
    as_of: watch::Sender<Option<Instant>>,
    /// Requests an immediate poll of the change feed.
    urge: Notify,
}

impl Coherence {
    pub(crate) fn new(bound: Duration) -> Self {
        let state = State {
            count: 0,
            recent: LruCache::new(RECENT_MAX),
            dropped: 0,
            dir_moved: 0,
            leased_until: None,
            lost_since: None,
            doubt_until: None,
            is_built_on: false,
            settling: VecDeque::new(),
            settling_entries: VecDeque::new(),
            names: LruCache::new(RECENT_MAX),
            names_dropped: 0,
        };
        let as_of = watch::Sender::new(None);
        let urge = Notify::new();
        Self {
            bound,
            kernel: OnceLock::new(),
            state: Mutex::new(state),
            as_of,
            urge,
        }
    }

    /// Connects the kernel's caches. Only the first call has an effect.
    pub(crate) fn connect(&self, kernel: Box<dyn Kernel>) {
        let _ = self.kernel.set(Arc::from(kernel));
    }

    /// Maximum time for which remote changes may go unnoticed.
    pub(crate) fn bound(&self) -> Duration {
        self.bound
    }

    /// The current change sequence number. Take it before sending an RPC.
    pub(crate) fn mark(&self) -> Mark {
        Mark(self.state.lock().count)
    }

    /// TTL of a dentry that was just looked up. No sequence number is needed: the kernel holds the
    /// directory lock during the lookup, and an invalidation waits for that lock.
    pub(crate) fn entry_ttl(&self) -> Duration {
        self.ttl_in(&self.state.lock())
    }

    /// TTL of a negative dentry. `None` without a lease, because applications poll for names to
    /// appear.
    pub(crate) fn negative_ttl(&self) -> Option<Duration> {
        let state = self.state.lock();
        is_leased(&state).then(|| self.ttl_in(&state))
    }

    /// TTL of a reply that was requested at `seq` and depends on `inodes`.
    pub(crate) fn ttl(&self, mark: Mark, inodes: &[InodeId]) -> Duration {
        let state = self.state.lock();
        if state.has_changed(mark, inodes) {
            Duration::ZERO
        } else {
            self.ttl_in(&state)
        }
    }

    /// Whether any of `inodes`, or any of their entries, may have changed since `seq`.
    pub(crate) fn has_changed(&self, mark: Mark, inodes: &[InodeId]) -> bool {
        self.state.lock().has_changed(mark, inodes)
    }

    /// Whether another mount may have changed a name since `seq`.
    pub(crate) fn has_name_changed(&self, mark: Mark, dir: InodeId, name: &[u8]) -> bool {
        let state = self.state.lock();
        state.names_dropped > mark.0
            || state
                .names
                .peek(&(dir, name.to_vec()))
                .is_some_and(|number| *number > mark.0)
    }

    /// Whether other mounts depend on directories of this one.
    pub(crate) fn is_built_on(&self) -> bool {
        self.kernel.get().is_some_and(|kernel| kernel.is_built_on())
    }

    fn ttl_in(&self, state: &State) -> Duration {
        if is_leased(state) && !state.is_built_on {
            self.bound.max(LEASED_TTL)
        } else {
            self.bound
        }
    }

    /// Records a local change. The kernel already knows it, but replies in flight may be older.
    pub(crate) fn changed_here(&self, ino: InodeId) {
        self.state.lock().changed(ino);
    }

    /// Records a local change in directory `ino`, with the attributes `attr` from its response.
    /// `requested_at` is the sequence number before the RPC; without it, `attr` is used only if it
    /// supersedes cached attributes.
    pub(crate) fn dir_changed_here(&self, ino: InodeId, asked: Option<Mark>, attr: Option<Attr>) {
        let mut state = self.state.lock();
        match attr.filter(|attr| attr.ino == ino) {
            Some(attr) => state.dir_changed(asked, attr),
            None => state.changed(ino),
        }
    }

    /// Records a local rmdir, or a rename that may have moved a directory.
    pub(crate) fn dir_moved_here(&self) {
        let mut state = self.state.lock();
        state.count += 1;
        state.dir_moved = state.count;
    }

    /// Cached attributes of a directory after local changes, unless something else has changed it
    /// since.
    pub(crate) fn dir(&self, ino: InodeId) -> Option<Found> {
        let state = self.state.lock();
        let last = state.recent.peek(&ino)?;
        let (attr, arrived) = last
            .dir
            .as_deref()
            .filter(|_| last.number > state.dir_moved)?;
        let ttl = self
            .ttl_in(&state)
            .checked_sub(arrived.elapsed())
            .filter(|left| !left.is_zero())?;
        Some(Found {
            attr: attr.clone(),
            ttl,
        })
    }

    /// Schedules the invalidation of a local rename's target. If another mount replaced the source
    /// just before, the kernel has moved the stale inode to this name.
    pub(crate) fn renamed_here(&self, dir: InodeId, name: &[u8]) {
        let mut state = self.state.lock();
        // Without a lease names are cached only briefly.
        if state.leased_until.is_some() {
            state
                .settling_entries
                .push_back((Instant::now(), vec![(dir, name.to_vec())]));
        }
    }

    /// Records a local attribute change that the kernel does not know, and invalidates the
    /// attributes.
    pub(crate) fn attr_changed_here(&self, ino: InodeId) {
        self.changed_here(ino);
        self.forget_attrs(&[ino]);
    }

    /// Records attribute changes from the change feed, and invalidates the attributes.
    pub(crate) fn attrs_changed(&self, inodes: &[InodeId]) {
        let mut state = self.state.lock();
        inodes.iter().for_each(|ino| state.changed(*ino));
        if !inodes.is_empty() {
            state.settling.push_back((Instant::now(), inodes.to_vec()));
        }
        drop(state);
        self.forget_attrs(inodes);
    }

    /// Invalidates the attributes of an inode, including those in replies to earlier requests.
    pub(crate) fn forget_attr(&self, ino: InodeId) {
        self.forget_attrs(&[ino]);
    }

    /// Invalidates cached data from `offset` on. If the file has grown, `longer` holds its new size
    /// and last byte. Waits only briefly for reads in progress, because one may be stuck on an
    /// unresponsive storage node.
    pub(crate) async fn forget_bytes(&self, ino: InodeId, offset: u64, longer: Option<(u64, u8)>) {
        if let Some(kernel) = self.kernel.get().cloned() {
            // The task does not panic, and it logs its own errors.
            let forgetting = tokio::task::spawn_blocking(move || {
                kernel.forget_bytes(ino, offset);
                if let Some((size, last)) = longer {
                    kernel.lengthen(ino, size, last);
                }
            });
            let _ = tokio::time::timeout(FORGET_TIMEOUT, forgetting).await;
        }
    }

    /// Repeats the attribute invalidations that are due at `now`.
    pub(crate) fn forget_again(&self, now: Instant) {
        let mut state = self.state.lock();
        let due = state
            .settling
            .partition_point(|(at, _)| now.saturating_duration_since(*at) >= SETTLE_TIME);
        let due: Vec<InodeId> = state
            .settling
            .drain(..due)
            .flat_map(|(_, inodes)| inodes)
            .collect();
        drop(state);
        self.forget_attrs(&due);
    }

    /// Records remote changes of `entries`, which are about to be invalidated, and appends the
    /// entries whose repeated invalidation is due. The first invalidation may have raced with a
    /// lookup.
    pub(crate) fn with_settling(&self, mut entries: Vec<Entry>, now: Instant) -> Vec<Entry> {
        let mut state = self.state.lock();
        state.names_changed(&entries);
        let due = state
            .settling_entries
            .partition_point(|(at, _)| now.saturating_duration_since(*at) >= SETTLE_TIME);
        let again: Vec<Entry> = state
            .settling_entries
            .drain(..due)
            .flat_map(|(_, entries)| entries)
            .collect();
        if !entries.is_empty() {
            state.settling_entries.push_back((now, entries.clone()));
        }
        entries.extend(again);
        entries
    }

    fn forget_attrs(&self, inodes: &[InodeId]) {
        if let Some(kernel) = self.kernel.get() {
            inodes.iter().for_each(|ino| kernel.forget_attr(*ino));
        }
    }

    /// Waits until all remote changes made before this call have been invalidated. Returns
    /// immediately without a lease.
    pub(crate) async fn catch_up(&self) {
        let now = Instant::now();
        let mut as_of = self.as_of.subscribe();
        self.urge.notify_one();
        let is_enough = |as_of: &Option<Instant>| as_of.is_none_or(|as_of| as_of >= now);
        // On timeout the lease has expired, which invalidates everything.
        let _ = tokio::time::timeout(self.bound, as_of.wait_for(is_enough)).await;
    }

    /// Completes when an operation needs the change feed to be polled immediately.
    pub(crate) async fn urged(&self) {
        self.urge.notified().await;
    }

    /// Renews the lease after all changes up to `as_of` have been invalidated. Returns whether the
    /// lease is new.
    pub(crate) fn renew(&self, as_of: Instant) -> bool {
        let is_built_on = self.kernel.get().is_some_and(|kernel| kernel.is_built_on());
        let mut state = self.state.lock();
        state.is_built_on = is_built_on;
        state.lost_since = None;
        self.as_of.send_replace(Some(as_of));
        state.leased_until.replace(as_of + self.bound).is_none()
    }

    pub(crate) fn is_leased(&self) -> bool {
        is_leased(&self.state.lock())
    }

    /// When the lease expires, if one is held.
    pub(crate) fn leased_until(&self) -> Option<Instant> {
        self.state.lock().leased_until
    }

    /// Drops the lease, and invalidates all dentries and the attributes and listings of open
    /// inodes. Returns whether a lease was held.
    pub(crate) fn lose(&self, reached: &Reached) -> bool {
        let mut state = self.state.lock();
        let was_leased = state.leased_until.take().is_some();
        state.lost_since.get_or_insert_with(Instant::now);
        state.all_changed();
        drop(state);
        if was_leased {
            self.forget_all(reached);
        }
        self.as_of.send_replace(None);
        was_leased
    }

    fn forget_all(&self, reached: &Reached) {
        if let Some(kernel) = self.kernel.get() {
            kernel.forget_all_entries();
            self.forget_attrs(&reached.files);
            for dir in &reached.dirs {
                kernel.forget_attr(*dir);
                kernel.forget_listing(*dir);
            }
        }
    }

    /// Invalidates everything, as in [`CacheLease::expire`], after a local operation with an
    /// unknown outcome. For a while, the change feed then also reports this mount's own changes.
    pub(crate) fn doubt(&self, reached: &Reached) {
        let mut state = self.state.lock();
        state.doubt_until = Some(Instant::now() + DOUBT_TIME);
        state.all_changed();
        let is_leased = state.leased_until.is_some();
        drop(state);
        if is_leased {
            self.forget_all(reached);
        }
    }

    /// Invalidates everything cached under a previous server, whose requests may still take effect.
    pub(crate) fn take_over(&self, reached: &Reached) {
        self.doubt(reached);
        self.forget_all(reached);
    }

    /// Whether the change feed must include this mount's own changes.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.state
            .lock()
            .doubt_until
            .is_some_and(|until| Instant::now() < until)
    }

    /// State of the lease for the status report.
    pub(crate) fn lease_state(&self) -> LeaseState {
        let state = self.state.lock();
        match (is_leased(&state), state.lost_since) {
            _ if self.bound < BOUND_MIN || state.is_built_on => LeaseState::Off,
            (true, _) => LeaseState::Leased,
            (false, since) => LeaseState::Lost(since.map(|since| since.elapsed())),
        }
    }

    /// Whether a lease is possible: the kernel can invalidate all dentries at once, and the timeout
    /// is long enough.
    pub(crate) fn can_lease(&self) -> bool {
        self.bound >= BOUND_MIN
            && self
                .kernel
                .get()
                .is_some_and(|kernel| kernel.forget_all_entries())
    }

    /// Invalidates dentries and the listings of their directories. May block.
    pub(crate) fn forget_entries(&self, entries: &[Entry]) {
        let Some(kernel) = self.kernel.get() else {
            return;
        };
        let mut last = None;
        for (parent, name) in entries {
            if last.replace(*parent) != Some(*parent) {
                kernel.forget_listing(*parent);
            }
            kernel.forget_entry(*parent, name);
        }
    }
}

fn is_leased(state: &State) -> bool {
    state
        .leased_until
        .is_some_and(|until| Instant::now() < until)
}

impl State {
    fn has_changed(&self, mark: Mark, inodes: &[InodeId]) -> bool {
        let changed = |ino| {
            self.recent
                .peek(ino)
                .is_some_and(|last| last.number > mark.0)
        };
        self.dropped > mark.0 || inodes.iter().any(changed)
    }

    fn all_changed(&mut self) {
        self.count += 1;
        self.dropped = self.count;
        self.recent.clear();
    }

    fn names_changed(&mut self, entries: &[Entry]) {
        if !entries.is_empty() {
            self.count += 1;
        }
        for entry in entries {
            if let Some((old, number)) = self.names.push(entry.clone(), self.count)
                && old != *entry
            {
                self.names_dropped = self.names_dropped.max(number);
            }
        }
    }

    fn changed(&mut self, ino: InodeId) {
        self.count += 1;
        self.note(
            ino,
            Last {
                number: self.count,
                untold: self.count,
                dir: None,
            },
        );
    }

    fn dir_changed(&mut self, asked: Option<Mark>, attr: Attr) {
        let ino = attr.ino;
        let (number, untold, known) = match self.recent.pop(&ino) {
            Some(Last {
                number,
                untold,
                dir,
            }) => (number, untold, dir),
            None => (0, self.dropped, None),
        };
        let untold = untold.max(self.dir_moved);
        let dir = match known.filter(|_| number > self.dir_moved) {
            Some(known) if known.0.generation > attr.generation => known,
            None if asked.is_none_or(|asked| untold > asked.0) => return self.changed(ino),
            Some(_) | None => Box::new((attr, Instant::now())),
        };
        self.count += 1;
        self.note(
            ino,
            Last {
                number: self.count,
                untold,
                dir: Some(dir),
            },
        );
    }

    fn note(&mut self, ino: InodeId, last: Last) {
        if let Some((old, last)) = self.recent.push(ino, last)
            && old != ino
        {
            self.dropped = self.dropped.max(last.number);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const BOUND: Duration = Duration::from_secs(1);
    const A: InodeId = InodeId(10);
    const B: InodeId = InodeId(11);

    #[derive(Default, Clone)]
    pub(in crate::fs) struct FakeKernel(pub(in crate::fs) Arc<Mutex<Vec<String>>>);

    impl Kernel for FakeKernel {
        fn forget_attr(&self, ino: InodeId) {
            self.0.lock().push(format!("attr {ino}"));
        }
        fn forget_bytes(&self, ino: InodeId, offset: u64) {
            self.0.lock().push(format!("bytes {ino} {offset}"));
        }
        fn lengthen(&self, ino: InodeId, size: u64, last: u8) {
            self.0.lock().push(format!("longer {ino} {size} {last}"));
        }
        fn forget_listing(&self, dir: InodeId) {
            self.0.lock().push(format!("listing {dir}"));
        }
        fn is_built_on(&self) -> bool {
            self.0.lock().last().is_some_and(|call| call == "built on")
        }
        fn forget_entry(&self, parent: InodeId, name: &[u8]) {
            self.0
                .lock()
                .push(format!("entry {parent} {}", name.escape_ascii()));
        }
        fn forget_all_entries(&self) -> bool {
            self.0.lock().push("all".into());
            true
        }
    }

    fn leased() -> (Coherence, FakeKernel) {
        let coherence = Coherence::new(BOUND);
        let kernel = FakeKernel::default();
        coherence.connect(Box::new(kernel.clone()));
        coherence.renew(Instant::now());
        (coherence, kernel)
    }

    #[test]
    fn things_are_kept_for_long_only_under_a_lease() {
        let coherence = Coherence::new(BOUND);
        let mark = coherence.mark();
        assert_eq!(
            (coherence.ttl(mark, &[A]), coherence.negative_ttl()),
            (BOUND, None)
        );
        assert!(coherence.renew(Instant::now()));
        assert_eq!(
            (coherence.ttl(mark, &[A]), coherence.entry_ttl()),
            (LEASED_TTL, LEASED_TTL)
        );
        assert_eq!(coherence.negative_ttl(), Some(LEASED_TTL));
        assert!(!coherence.renew(Instant::now()), "the lease is not new");
        // A delayed response.
        coherence.renew(
            Instant::now()
                .checked_sub(2 * BOUND)
                .expect("the clock has run for a while"),
        );
        assert_eq!(
            (coherence.ttl(mark, &[A]), coherence.negative_ttl()),
            (BOUND, None)
        );
    }

    #[test]
    fn little_is_kept_while_other_mounts_depend_on_this_one() {
        let (coherence, kernel) = leased();
        kernel.0.lock().push("built on".into());
        assert!(!coherence.renew(Instant::now()));
        assert_eq!(
            (coherence.entry_ttl(), coherence.lease_state()),
            (BOUND, LeaseState::Off)
        );
        kernel.0.lock().clear();
        coherence.renew(Instant::now());
        assert_eq!(coherence.entry_ttl(), LEASED_TTL);
    }

    #[test]
    fn an_answer_that_is_older_than_a_change_is_not_kept() {
        let (coherence, kernel) = leased();
        let old = coherence.mark();
        coherence.attrs_changed(&[A]);
        assert_eq!(coherence.ttl(old, &[B, A]), Duration::ZERO);
        assert_eq!(coherence.ttl(old, &[B]), LEASED_TTL);
        assert_eq!(
            coherence.ttl(coherence.mark(), &[A]),
            LEASED_TTL,
            "requested after the change"
        );
        coherence.changed_here(B);
        assert_eq!(coherence.ttl(old, &[B]), Duration::ZERO);
        assert_eq!(
            *kernel.0.lock(),
            ["attr 10"],
            "local changes need no invalidation"
        );
    }

    #[test]
    fn attributes_are_forgotten_once_more_a_moment_later() {
        let (coherence, kernel) = leased();
        let begun = Instant::now();
        coherence.attrs_changed(&[A, B]);
        coherence.forget_again(begun);
        assert_eq!(kernel.0.lock().len(), 2, "not yet");
        coherence.forget_again(begun + 10 * SETTLE_TIME);
        coherence.forget_again(begun + 20 * SETTLE_TIME);
        assert_eq!(
            *kernel.0.lock(),
            ["attr 10", "attr 11", "attr 10", "attr 11"]
        );
    }

    #[test]
    fn names_are_forgotten_once_more_a_moment_later() {
        let (coherence, _) = leased();
        let begun = Instant::now();
        let entry = |name: &str| (A, name.as_bytes().to_vec());
        let mark = coherence.mark();
        assert_eq!(
            coherence.with_settling(vec![entry("x")], begun),
            [entry("x")]
        );
        let has_changed = |mark, name: &str| coherence.has_name_changed(mark, A, name.as_bytes());
        assert!(
            has_changed(mark, "x")
                && !has_changed(mark, "y")
                && !has_changed(coherence.mark(), "x")
        );
        assert_eq!(
            coherence.with_settling(vec![entry("y")], begun + SETTLE_TIME / 2),
            [entry("y")]
        );
        assert_eq!(
            coherence.with_settling(vec![], begun + SETTLE_TIME),
            [entry("x")]
        );
        assert_eq!(
            coherence.with_settling(vec![entry("z")], begun + 2 * SETTLE_TIME),
            [entry("z"), entry("y")]
        );
    }

    #[test]
    fn names_are_forgotten_with_the_listings_of_their_directories() {
        let (coherence, kernel) = leased();
        coherence.forget_entries(&[(A, b"x".to_vec()), (A, b"y".to_vec()), (B, b"x".to_vec())]);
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
    fn changes_that_are_not_remembered_count_for_everything() {
        let (coherence, _) = leased();
        let old = coherence.mark();
        (0..=RECENT_MAX.get() as u64).for_each(|ino| coherence.changed_here(InodeId(100 + ino)));
        assert_eq!(coherence.ttl(old, &[A]), Duration::ZERO);
        assert_eq!(coherence.ttl(coherence.mark(), &[A]), LEASED_TTL);
    }

    #[test]
    fn a_lost_lease_forgets_everything_once() {
        let (coherence, kernel) = leased();
        let old = coherence.mark();
        let reached = Reached {
            files: vec![A],
            dirs: vec![B],
        };
        assert!(coherence.lose(&reached));
        assert_eq!(
            *kernel.0.lock(),
            ["all", "attr 10", "attr 11", "listing 11"]
        );
        assert_eq!(
            coherence.ttl(old, &[B]),
            Duration::ZERO,
            "a change may have been missed"
        );
        assert_eq!(coherence.ttl(coherence.mark(), &[B]), BOUND);
        assert!(matches!(coherence.lease_state(), LeaseState::Lost(Some(_))));
        assert!(!coherence.lose(&reached));
        assert_eq!(kernel.0.lock().len(), 4);
        assert!(coherence.renew(Instant::now()));
        assert_eq!(coherence.lease_state(), LeaseState::Leased);
    }

    #[tokio::test]
    async fn who_has_to_know_all_changes_waits_for_a_report_that_was_asked_for_afterwards() {
        Coherence::new(BOUND).catch_up().await;
        let (coherence, _) = leased();
        let report = async {
            coherence.urged().await;
            coherence.renew(Instant::now());
        };
        let before = Instant::now();
        tokio::join!(coherence.catch_up(), report);
        assert!(
            coherence
                .as_of
                .borrow()
                .is_some_and(|as_of| as_of >= before)
        );
        let report = async {
            coherence.urged().await;
            coherence.lose(&Reached::default());
        };
        tokio::join!(coherence.catch_up(), report);
        assert!(!coherence.is_leased(), "the lease has expired");
    }

    #[test]
    fn a_change_without_a_certain_outcome_makes_everything_doubtful() {
        let (coherence, kernel) = leased();
        let old = coherence.mark();
        assert!(!coherence.is_in_doubt());
        coherence.doubt(&Reached {
            files: vec![A],
            dirs: vec![],
        });
        assert_eq!(*kernel.0.lock(), ["all", "attr 10"]);
        assert!(coherence.is_in_doubt());
        assert_eq!(coherence.ttl(old, &[B]), Duration::ZERO);
        assert_eq!(
            (
                coherence.ttl(coherence.mark(), &[B]),
                coherence.lease_state()
            ),
            (LEASED_TTL, LeaseState::Leased)
        );
    }

    #[test]
    fn without_a_cache_or_with_a_very_short_one_there_is_no_lease() {
        for bound in [
            Duration::ZERO,
            Duration::from_millis(1),
            Duration::from_millis(399),
        ] {
            let coherence = Coherence::new(bound);
            coherence.connect(Box::new(FakeKernel::default()));
            assert!(!coherence.can_lease(), "{bound:?}");
            assert_eq!(coherence.lease_state(), LeaseState::Off);
            assert_eq!(coherence.ttl(coherence.mark(), &[A]), bound);
        }
        let (coherence, _) = leased();
        assert!(coherence.can_lease());
    }
}
