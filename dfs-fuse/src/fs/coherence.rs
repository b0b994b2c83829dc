//! Decides how long the kernel may cache names and attributes.
//!
//! While the cluster reports the changes made by others, the kernel caches names and attributes for a minute, and this
//! mount makes it drop whatever has changed. Every report starts or extends a lease for a short time (the bound). If
//! the next report does not arrive in time, the lease ends and the kernel drops everything. Until there is a new lease,
//! it caches names and attributes only for as long as the bound.
//!
//! ```text
//!            answer: complete as of t          t + bound passes, or the cluster says "forget everything"
//!   SHORT ───────────────────────────► LEASED ──────────────────────────────────────────────────────────► SHORT
//!                                       │  ▲    the kernel drops all names, and attributes of open files
//!                                       └──┘ answer: changed names and inodes are dropped, lease until t + bound
//! ```
//!
//! An answer to the kernel may be older than a change that the kernel was told to drop: pages of a listing are fetched
//! ahead, and a change may arrive while an answer is on its way. So every answer carries the number of changes known
//! when it was requested ([`Mark`]). If its inode has changed since then, the kernel may not cache it. One gap remains:
//! the kernel creates an inode only after it has received the answer, and cannot drop attributes of an inode that does
//! not exist yet. So attributes are dropped a second time a moment later.
//!
//! After each change that a program makes in a directory, the kernel asks for the attributes of the directory again. The
//! answer to the change contained them, so they are kept here for as long as the kernel could have kept them. Changes
//! may be answered in another order than they were made, but the highest generation contains them all.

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

/// Cache time under a lease. It limits how long a mount can show outdated content if its process is stopped and cannot
/// make the kernel drop anything.
const LEASED_TTL: Duration = Duration::from_secs(60);
/// With a shorter bound, even a healthy leader could not answer in time, so there is no lease.
const BOUND_MIN: Duration = Duration::from_millis(400);
/// How long the kernel may take to create an inode from an answer that it has received.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// How long an operation waits for the kernel to drop pages that others may be reading.
const FORGET_TIMEOUT: Duration = Duration::from_millis(200);
/// Inodes whose last change is remembered. If one is forgotten, more answers are not cached.
const RECENT_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");
/// How long a change may still take effect after its program was told that it failed: longer than any deadline,
/// including those in the cluster.
const DOUBT_TIME: Duration = Duration::from_secs(300);

/// The caches of the kernel.
pub(crate) trait Kernel: Send + Sync {
    /// Drops the attributes of an inode. Takes no lock that an operation on the inode could hold.
    fn forget_attr(&self, ino: InodeId);
    /// Drops the cached bytes from `offset` on. Waits until reads and write-backs of these bytes are done.
    fn forget_bytes(&self, ino: InodeId, offset: u64);
    /// Sets the size of a file to `size` bytes; `last` is its last byte.
    fn lengthen(&self, ino: InodeId, size: u64, last: u8);
    /// Drops the cached listing of a directory, also for those who have it open.
    fn forget_listing(&self, dir: InodeId);
    /// Whether other mounts lie in this one or use its directories. The kernel must not drop these directories, so
    /// names only expire.
    fn is_built_on(&self) -> bool;
    /// Drops a name. May wait for operations in the directory, but not for the caller.
    fn forget_entry(&self, parent: InodeId, name: &[u8]);
    /// Drops all names and their attributes. Returns whether the kernel supports this.
    fn forget_all_entries(&self) -> bool;
}

/// The number of changes that were known at some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark(u64);

/// Inodes that programs have open, so that the kernel can use them without looking up a name.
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
    /// The cluster reports the changes made by others.
    Leased,
    /// There has been no report for this long; `None` if there never was one.
    Lost(Option<Duration>),
}

/// The last change of an inode. Changes of its entries count as changes of a directory.
struct Last {
    number: u64,
    /// Number of the last change that was not answered with the attributes of the directory.
    untold: u64,
    /// Attributes of the directory that contain all changes known here, and when they arrived.
    dir: Option<Box<(Attr, Instant)>>,
}

struct State {
    /// Number of changes so far.
    count: u64,
    recent: LruCache<InodeId, Last>,
    /// The highest number that was removed from `recent`. Any inode may have changed up to this number.
    dropped: u64,
    /// The last change made through this mount that may have moved or removed a directory. Which one is not known.
    dir_moved: u64,
    leased_until: Option<Instant>,
    lost_since: Option<Instant>,
    doubt_until: Option<Instant>,
    is_built_on: bool,
    /// Inodes whose attributes were dropped, and have to be dropped a second time.
    settling: VecDeque<(Instant, Vec<InodeId>)>,
    /// Names that were dropped, and have to be dropped a second time, and those that a rename on this mount has made.
    settling_entries: VecDeque<(Instant, Vec<Entry>)>,
    /// Number of the last change of each name by others, and the highest that was removed from here.
    names: LruCache<Entry, u64>,
    names_dropped: u64,
}

/// A directory and a name in it.
type Entry = (InodeId, Vec<u8>);

/// State of the kernel's caches and of the lease.
pub(crate) struct Coherence {
    /// Cache time without a lease, and duration of a lease.
    bound: Duration,
    kernel: OnceLock<Arc<dyn Kernel>>,
    state: Mutex<State>,
    /// The kernel has dropped all that others had changed before this moment; `None` without a lease.
    as_of: watch::Sender<Option<Instant>>,
    /// Asks for the next report without delay.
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

    /// Sets the kernel of the running session.
    pub(crate) fn connect(&self, kernel: Box<dyn Kernel>) {
        // Called once: a process has only one mount.
        let _ = self.kernel.set(Arc::from(kernel));
    }

    /// Longest time for which changes made by others may go unnoticed.
    pub(crate) fn bound(&self) -> Duration {
        self.bound
    }

    /// To be called before a request to the cluster.
    pub(crate) fn mark(&self) -> Mark {
        Mark(self.state.lock().count)
    }

    /// How long the kernel may cache a name that it has just looked up. No mark is needed: during the lookup the kernel
    /// holds a lock of the directory, and dropping the name waits for that.
    pub(crate) fn entry_ttl(&self) -> Duration {
        self.ttl_in(&self.state.lock())
    }

    /// How long the kernel may cache that a name does not exist. `None` without a lease, because programs wait for
    /// names to appear.
    pub(crate) fn negative_ttl(&self) -> Option<Duration> {
        let state = self.state.lock();
        is_leased(&state).then(|| self.ttl_in(&state))
    }

    /// How long the kernel may cache an answer that was requested at `mark` and depends on `inodes`.
    pub(crate) fn ttl(&self, mark: Mark, inodes: &[InodeId]) -> Duration {
        let state = self.state.lock();
        if state.has_changed(mark, inodes) {
            Duration::ZERO
        } else {
            self.ttl_in(&state)
        }
    }

    /// Whether one of `inodes`, or an entry of one, may have changed since `mark`.
    pub(crate) fn has_changed(&self, mark: Mark, inodes: &[InodeId]) -> bool {
        self.state.lock().has_changed(mark, inodes)
    }

    /// Whether others have changed a name since `mark`.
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

    /// Notes a change made through this mount. The kernel knows it, but answers that are on their way may be older.
    pub(crate) fn changed_here(&self, ino: InodeId) {
        self.state.lock().changed(ino);
    }

    /// Notes a change in directory `ino` made through this mount, and `attr`, the attributes that its answer has told. The
    /// change was requested at `asked`. Without that, they only count if they are newer than others that are known.
    pub(crate) fn dir_changed_here(&self, ino: InodeId, asked: Option<Mark>, attr: Option<Attr>) {
        let mut state = self.state.lock();
        match attr.filter(|attr| attr.ino == ino) {
            Some(attr) => state.dir_changed(asked, attr),
            None => state.changed(ino),
        }
    }

    /// Notes that a directory was removed through this mount, or that a name was moved which may be one.
    pub(crate) fn dir_moved_here(&self) {
        let mut state = self.state.lock();
        state.count += 1;
        state.dir_moved = state.count;
    }

    /// Attributes of a directory after the changes made through this mount, if nothing else has changed it since.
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

    /// Notes a name that a rename on this mount has made. If another mount has replaced the file a moment before, the
    /// kernel has moved its old one to this name. So it drops the name when the rename is over.
    pub(crate) fn renamed_here(&self, dir: InodeId, name: &[u8]) {
        let mut state = self.state.lock();
        // Without a lease names are cached only briefly.
        if state.leased_until.is_some() {
            state
                .settling_entries
                .push_back((Instant::now(), vec![(dir, name.to_vec())]));
        }
    }

    /// Notes changed attributes that the kernel does not know yet.
    pub(crate) fn attr_changed_here(&self, ino: InodeId) {
        self.changed_here(ino);
        self.forget_attrs(&[ino]);
    }

    /// Notes changed attributes of inodes, reported by the cluster.
    pub(crate) fn attrs_changed(&self, inodes: &[InodeId]) {
        let mut state = self.state.lock();
        inodes.iter().for_each(|ino| state.changed(*ino));
        if !inodes.is_empty() {
            state.settling.push_back((Instant::now(), inodes.to_vec()));
        }
        drop(state);
        self.forget_attrs(inodes);
    }

    /// Makes the kernel drop attributes, also those in answers that it has requested before.
    pub(crate) fn forget_attr(&self, ino: InodeId) {
        self.forget_attrs(&[ino]);
    }

    /// Makes the kernel drop the cached bytes from `offset` on. If the file has grown, `longer` contains its new size
    /// and its last byte. Waits for reads in progress, but only for a short time, because one of them may depend on a
    /// storage node that does not answer.
    pub(crate) async fn forget_bytes(&self, ino: InodeId, offset: u64, longer: Option<(u64, u8)>) {
        if let Some(kernel) = self.kernel.get().cloned() {
            // The task does not panic, and errors of the kernel are logged there.
            let forgetting = tokio::task::spawn_blocking(move || {
                kernel.forget_bytes(ino, offset);
                if let Some((size, last)) = longer {
                    kernel.lengthen(ino, size, last);
                }
            });
            let _ = tokio::time::timeout(FORGET_TIMEOUT, forgetting).await;
        }
    }

    /// Drops attributes a second time if others changed them some time before `now`.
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

    /// Adds the names that have to be dropped a second time to `entries`, which are about to be dropped: the kernel may
    /// have been looking them up at the time of the first drop.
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

    /// Waits until the kernel has dropped all names and attributes that others had changed before this call. Without a
    /// lease nobody reports changes, and this returns at once.
    pub(crate) async fn catch_up(&self) {
        let now = Instant::now();
        let mut as_of = self.as_of.subscribe();
        self.urge.notify_one();
        let is_enough = |as_of: &Option<Instant>| as_of.is_none_or(|as_of| as_of >= now);
        // If there is no report until then, the lease ends, and the kernel drops everything.
        let _ = tokio::time::timeout(self.bound, as_of.wait_for(is_enough)).await;
    }

    /// Returns when somebody needs the next report without delay.
    pub(crate) async fn urged(&self) {
        self.urge.notified().await;
    }

    /// Extends the lease after the cluster has reported all changes up to `as_of`. Returns whether the lease is new.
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

    /// When the lease ends, if there is one.
    pub(crate) fn leased_until(&self) -> Option<Instant> {
        self.state.lock().leased_until
    }

    /// Ends the lease. The kernel drops all names, and the attributes and listings that it can use without a name.
    /// Returns whether there was a lease.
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

    /// To be called if a change made through this mount may take effect, now or later, without the kernel knowing it.
    /// The kernel drops everything as in [`Coherence::lose`], and for a while changes made through this mount are
    /// reported like those of others.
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

    /// Makes the kernel drop everything that it cached while a previous process served the mount. Requests of that
    /// process may still take effect.
    pub(crate) fn take_over(&self, reached: &Reached) {
        self.doubt(reached);
        self.forget_all(reached);
    }

    /// Whether changes made through this mount must be reported too.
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

    /// Whether a lease is possible: the kernel can drop all names at once, and the bound is long enough.
    pub(crate) fn can_lease(&self) -> bool {
        self.bound >= BOUND_MIN
            && self
                .kernel
                .get()
                .is_some_and(|kernel| kernel.forget_all_entries())
    }

    /// Makes the kernel drop names, and the listings of their directories. May block.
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
        assert!(!coherence.renew(Instant::now()), "it goes on");
        // An answer that took long to arrive.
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
            "asked for afterwards"
        );
        coherence.changed_here(B);
        assert_eq!(coherence.ttl(old, &[B]), Duration::ZERO);
        assert_eq!(
            *kernel.0.lock(),
            ["attr 10"],
            "the kernel knows what its own programs do"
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
            "it may have changed unheard"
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
        assert!(!coherence.is_leased(), "the kernel has nothing any more");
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
