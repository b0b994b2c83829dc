//! The client's side of the lease protocol: the cache of inodes and dentries. The crate
//! documentation defines the terms.
//!
//! **Validity.** Every item is stored with the lease that covers it. It may be used while that
//! lease has not been recalled and the term has not ended.
//!
//! **Responses in flight.** A recall can overtake the response that grants the lease. Storing that
//! response would cache stale data that is never recalled again. Every request therefore takes a
//! [`CacheStamp`] first, and its result is dropped if the item has changed since that stamp. When
//! an inode is evicted, the time of its last change is lost with it, so the results of all requests
//! from before that change are dropped.
//!
//! **Own changes.** The leader sends a client no recalls for the client's own changes.
//! [`CacheTable::begin_change`] hides the targets of such a change, and the response replaces or
//! invalidates them.
//!
//! **Logged changes.** With write-behind, a change takes effect in this table at once, and reaches
//! the leader later. Until the leader has applied the change, responses cannot overwrite its
//! targets. The table may still evict them, and the leader would then answer with the old state. A
//! client therefore sends its log before it asks the leader about a target for which
//! [`CacheTable::is_logged`] is true.

mod directory;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use dfs_types::{
    Attr, FileKind, InodeId, SubvolumeId,
    commit::{CLAIMED_DIRECTORIES_MAX, DirectoryClaim},
};

use self::directory::CachedDirectory;
pub use self::directory::EntryTarget;
use crate::{DentryName, ExclusiveLease, ExclusiveMode, LeaseKey, Recall, Target};

/// Memory of an inode without its layout, extended attributes and dentries, bytes.
const INODE_BYTES: usize = 384;
/// Memory of the name or the value of an extended attribute, in addition to its length, bytes.
const XATTR_BYTES: usize = 64;
/// Maximum length of the path from a directory up to its ancestors that
/// [`CacheTable::directories_to_claim`] follows.
const CLAIM_DEPTH_MAX: usize = 32;
/// Number of layout cache misses in one directory from which layouts are prefetched in batches.
const LAYOUT_MISSES_MIN: u32 = 2;
/// Size of the first batch of layouts. Each further one is twice as large.
const LAYOUT_BATCH_MIN: usize = 32;
/// Number of inodes that are examined for each file of a batch.
const LAYOUT_SEARCH_FACTOR: usize = 8;

/// Time after the recall of a name during which other clients are assumed to be changing its
/// directory.
const SHARED_TIME: Duration = Duration::from_secs(10);
/// Maximum number of extended attributes of one inode whose value or absence is cached.
const XATTRS_MAX: usize = 64;

/// The logical time at which a request was sent. Take the stamp before sending the request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CacheStamp(u64);

/// How long a lease lasts unless it is recalled.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Validity {
    /// An ordinary lease, which is valid whenever the holder has a term.
    Term,
    /// A brief lease, which is valid until this time: the end of the term that the holder had when
    /// it sent the request.
    Brief(Duration),
    /// No lease, but a plain timeout. The data is immutable, or the client accepts that it becomes
    /// stale.
    Until(Duration),
}

impl Validity {
    /// Returns the time at which the validity ends, or `None` if each new term extends it.
    fn fixed_end(self) -> Option<Duration> {
        match self {
            Self::Term => None,
            Self::Brief(end) | Self::Until(end) => Some(end),
        }
    }
}

/// A cached value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leased<T> {
    /// The value.
    pub value: T,
    /// The time for which it stays valid, unless it is recalled. Not zero.
    pub remaining: Duration,
}

/// Consecutive entries of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CachedPage {
    /// The names with their inodes, in byte order.
    pub entries: Vec<(Arc<[u8]>, EntryTarget)>,
    /// Whether no entries follow.
    pub is_last: bool,
    /// The parent of the directory.
    pub parent: InodeId,
}

/// The lease that covers the attributes of an inode.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum AttrLease {
    Directory { dir: InodeId, since: CacheStamp },
    Own(Validity),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum LayoutState<L> {
    Missing,
    /// The layout was requested in a prefetch batch, and is not included in another one. The
    /// response to a batch omits large layouts.
    Requested,
    Cached {
        layout: L,
        bytes: usize,
    },
}

/// An inode at one value of `Attr::generation`, the counter that every change to the inode
/// increments.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct InodeVersion<L> {
    attr: Attr,
    lease: AttrLease,
    layout: LayoutState<L>,
    /// The extended attributes that were requested. An absent one has no value.
    xattrs: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The names of all extended attributes, if they were listed.
    xattr_names: Option<Vec<Vec<u8>>>,
}

impl<L> InodeVersion<L> {
    fn new(attr: Attr, lease: AttrLease) -> Box<Self> {
        Box::new(Self {
            attr,
            lease,
            layout: LayoutState::Missing,
            xattrs: BTreeMap::new(),
            xattr_names: None,
        })
    }

    /// Returns the memory beyond [`INODE_BYTES`].
    fn bytes(&self) -> usize {
        let values = self.xattrs.values().flatten();
        let names = self.xattrs.keys().chain(self.xattr_names.iter().flatten());
        let xattr_bytes = names.chain(values).map(|bytes| XATTR_BYTES + bytes.len());
        let layout_bytes = match self.layout {
            LayoutState::Cached { bytes, .. } => bytes,
            LayoutState::Missing | LayoutState::Requested => 0,
        };
        xattr_bytes.sum::<usize>() + layout_bytes
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct CachedInode<L> {
    version: Option<Box<InodeVersion<L>>>,
    directory: Option<Box<CachedDirectory>>,
    /// A version of a directory of which only the attributes that [`LeaseKey::Permissions`] covers
    /// are valid.
    permissions: Option<Box<InodeVersion<L>>>,
    /// When `permissions` was last invalidated.
    permissions_changed_at: CacheStamp,
    /// When the attributes were last invalidated.
    invalidated_at: CacheStamp,
    /// When the lease on the directory last ended, or when a name in it changed while there was no
    /// lease.
    revoked_at: CacheStamp,
    /// When anything about the inode last changed.
    changed_at: CacheStamp,
    /// The reference bit of the CLOCK algorithm: whether the inode was used since the eviction last
    /// passed it.
    is_referenced: bool,
}

impl<L> CachedInode<L> {
    fn bytes(&self) -> usize {
        let permissions = self.permissions.as_ref();
        INODE_BYTES
            + self.version.as_ref().map_or(0, |version| version.bytes())
            + permissions.map_or(0, |version| INODE_BYTES + version.bytes())
            + self.directory.as_ref().map_or(0, |dir| dir.bytes())
    }
}

/// The inode table and the dentry table of one client. `L` is the type of a file's layout.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct CacheTable<L> {
    inodes: BTreeMap<InodeId, CachedInode<L>>,
    /// The number of own changes in progress for each target.
    changing: BTreeMap<Target, u32>,
    /// The number of changes in `changing` that are in the write-behind log, for each target.
    logged: BTreeMap<Target, u32>,
    /// The directories whose `mkdir` is still in the write-behind log, each with an ancestor that
    /// exists on the leader.
    uncreated: BTreeMap<InodeId, InodeId>,
    /// The exclusive leases from requests before this stamp have ended.
    exclusive_floor: CacheStamp,
    clock: CacheStamp,
    /// The results of requests from before this stamp are dropped.
    floor: CacheStamp,
    term_end: Duration,
    bytes: usize,
    bytes_max: usize,
    /// The hand of the CLOCK eviction algorithm.
    hand: InodeId,
}

impl<L> CacheTable<L> {
    /// Creates a table without a term that uses about `bytes_max` bytes at most.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            inodes: BTreeMap::new(),
            changing: BTreeMap::new(),
            logged: BTreeMap::new(),
            uncreated: BTreeMap::new(),
            exclusive_floor: CacheStamp::default(),
            clock: CacheStamp::default(),
            floor: CacheStamp::default(),
            term_end: Duration::ZERO,
            bytes: 0,
            bytes_max,
            hand: InodeId(0),
        }
    }

    /// Returns the stamp to take before sending a request whose result may be cached.
    #[must_use]
    pub fn stamp(&self) -> CacheStamp {
        self.clock
    }

    fn tick(&mut self) -> CacheStamp {
        self.clock.0 += 1;
        self.clock
    }

    /// Returns the end of the current term.
    #[must_use]
    pub fn term_end(&self) -> Duration {
        self.term_end
    }

    /// Begins a term that lasts until `end`. All recalls that came with it must have been applied.
    pub fn begin_term(&mut self, end: Duration) {
        self.term_end = self.term_end.max(end);
    }

    /// Forgets everything including the term, because the client has registered as a new holder,
    /// which has no leases.
    pub fn reset(&mut self) {
        self.apply(&Recall::All);
        self.term_end = Duration::ZERO;
    }

    // Reads

    fn remaining(&self, validity: Validity, now: Duration) -> Option<Duration> {
        let end = validity.fixed_end().unwrap_or(self.term_end);
        (now < end).then(|| end - now)
    }

    fn validity_of(&self, lease: AttrLease) -> Option<Validity> {
        match lease {
            AttrLease::Own(validity) => Some(validity),
            AttrLease::Directory { dir, since } => {
                let directory = self.inodes.get(&dir)?.directory.as_ref()?;
                (directory.since() == since).then(|| directory.validity())
            }
        }
    }

    fn reference(&mut self, ino: InodeId) -> Option<&CachedInode<L>> {
        let inode = self.inodes.get_mut(&ino)?;
        inode.is_referenced = true;
        Some(inode)
    }

    fn version(&mut self, ino: InodeId, now: Duration) -> Option<Leased<&InodeVersion<L>>> {
        let lease = self.reference(ino)?.version.as_ref()?.lease;
        if let AttrLease::Directory { dir, .. } = lease {
            self.reference(dir);
        }
        let remaining = self.remaining(self.validity_of(lease)?, now)?;
        let value = self.inodes.get(&ino)?.version.as_deref()?;
        Some(Leased { value, remaining })
    }

    fn directory(&mut self, dir: InodeId, now: Duration) -> Option<Leased<&CachedDirectory>> {
        let validity = self.reference(dir)?.directory.as_ref()?.validity();
        let remaining = self.remaining(validity, now)?;
        let value = self.inodes.get(&dir)?.directory.as_deref()?;
        Some(Leased { value, remaining })
    }

    /// Returns the attributes of an inode.
    pub fn attr(&mut self, ino: InodeId, now: Duration) -> Option<Leased<&Attr>> {
        let Leased { value, remaining } = self.version(ino, now)?;
        let value = &value.attr;
        Some(Leased { value, remaining })
    }

    /// Returns the attributes of an inode if they are under an ordinary lease, so that the leader
    /// recalls any change of them. Unlike [`Self::attr`], this does not require a current term.
    #[must_use]
    pub fn followed_attr(&self, ino: InodeId) -> Option<&Attr> {
        let version = self.inodes.get(&ino)?.version.as_ref()?;
        (self.validity_of(version.lease)? == Validity::Term).then_some(&version.attr)
    }

    /// Returns the layout of a file.
    pub fn layout(&mut self, ino: InodeId, now: Duration) -> Option<&L> {
        match &self.version(ino, now)?.value.layout {
            LayoutState::Cached { layout, .. } => Some(layout),
            LayoutState::Missing | LayoutState::Requested => None,
        }
    }

    /// Returns a version whose permissions and extended attributes are current.
    fn permission_version(&mut self, ino: InodeId, now: Duration) -> Option<&InodeVersion<L>> {
        let is_complete = self.version(ino, now).is_some();
        let inode = self.inodes.get(&ino)?;
        if is_complete {
            return inode.version.as_deref();
        }
        let version = inode.permissions.as_deref()?;
        self.remaining(self.validity_of(version.lease)?, now)?;
        Some(version)
    }

    /// Like [`Self::attr`], but the times and the number of links of a directory may be outdated.
    pub fn permissions(&mut self, ino: InodeId, now: Duration) -> Option<&Attr> {
        Some(&self.permission_version(ino, now)?.attr)
    }

    /// Returns the value of an extended attribute, which is `None` if the inode lacks it.
    pub fn xattr(&mut self, ino: InodeId, name: &[u8], now: Duration) -> Option<Option<&[u8]>> {
        let version = self.permission_version(ino, now)?;
        version.xattrs.get(name).map(Option::as_deref)
    }

    /// Returns the names of the extended attributes of an inode.
    pub fn xattr_names(&mut self, ino: InodeId, now: Duration) -> Option<&[Vec<u8>]> {
        self.permission_version(ino, now)?.xattr_names.as_deref()
    }

    /// Whether the names of `dir` are cached one by one, under brief leases.
    #[must_use]
    pub fn is_contended(&self, dir: InodeId) -> bool {
        let directory = self.inodes.get(&dir).and_then(|dir| dir.directory.as_ref());
        directory.is_some_and(|directory| matches!(directory.validity(), Validity::Brief(_)))
    }

    /// Whether another client has recently changed a name in `dir`, judging by the recalls that
    /// this client has received.
    #[must_use]
    pub fn is_shared(&self, dir: InodeId, now: Duration) -> bool {
        let directory = self.inodes.get(&dir).and_then(|dir| dir.directory.as_ref());
        directory.is_some_and(|directory| now < directory.shared_until())
    }

    /// Returns the cached dentry of a name. Its value is `None` if the name is known not to exist.
    pub fn entry(
        &mut self,
        dir: InodeId,
        name: &[u8],
        now: Duration,
    ) -> Option<Leased<Option<EntryTarget>>> {
        let Leased { value, remaining } = self.directory(dir, now)?;
        let value = value.get(name)?;
        Some(Leased { value, remaining })
    }

    /// Returns the `limit` entries after the name `after`, or fewer at the end of the directory.
    pub fn page(
        &mut self,
        dir: InodeId,
        after: &[u8],
        limit: usize,
        now: Duration,
    ) -> Option<CachedPage> {
        let directory = self.directory(dir, now)?.value;
        let parent = directory.parent()?;
        let (entries, is_last) = directory.page(after, limit)?;
        Some(CachedPage {
            entries,
            is_last,
            parent,
        })
    }

    // What to prefetch

    /// Returns the name after which a leased directory has not been listed, unless all of it has.
    pub fn unlisted_after(&mut self, dir: InodeId, now: Duration) -> Option<&[u8]> {
        if self.is_contended(dir) {
            return None;
        }
        self.directory(dir, now)?.value.unlisted_after()
    }

    /// Returns the name after which to list `dir` in order to prefetch the attributes around
    /// `name`. That is the nearest earlier entry whose attributes are cached, but at most about
    /// `limit` entries back, or the empty name for the start of the directory. Returns `None` if
    /// `name` is outside the listed range.
    #[must_use]
    pub fn start_of_gap(&self, dir: InodeId, name: &[u8], limit: usize) -> Option<&[u8]> {
        let has_attr = |target: EntryTarget| {
            let inode = self.inodes.get(&target.ino);
            let version = inode.and_then(|inode| inode.version.as_ref());
            version.is_some_and(|version| self.validity_of(version.lease).is_some())
        };
        let earlier = self.inodes.get(&dir)?.directory.as_ref()?.before(name)?;
        let start = earlier
            .enumerate()
            .find(|(distance, (_, target))| *distance >= limit || target.is_some_and(has_attr));
        Some(start.map_or(b"", |(_, (name, _))| name))
    }

    /// Records a cache miss for the layout of `ino`. After repeated misses in the same directory,
    /// returns up to `limit` files there whose layouts should be prefetched, beginning with `ino`.
    pub fn layout_batch(&mut self, ino: InodeId, limit: usize, now: Duration) -> Vec<InodeId> {
        let lease = match self.version(ino, now).map(|version| version.value) {
            Some(version) if matches!(version.layout, LayoutState::Missing) => version.lease,
            Some(_) | None => return Vec::new(),
        };
        let AttrLease::Directory { dir, .. } = lease else {
            return Vec::new();
        };
        let directory = self.inodes.get_mut(&dir);
        let directory = directory.and_then(|inode| inode.directory.as_mut());
        let misses = directory.map_or(0, |directory| directory.record_layout_miss());
        let Some(doublings) = misses.checked_sub(LAYOUT_MISSES_MIN) else {
            return Vec::new();
        };
        let limit = limit.min(LAYOUT_BATCH_MIN << doublings.min(8));
        // The files of a directory were usually created together, and so have similar numbers.
        let mut batch = Vec::new();
        let mut take = |(ino, inode): (&InodeId, &mut CachedInode<L>)| {
            if let Some(version) = &mut inode.version
                && batch.len() < limit
                && version.lease == lease
                && version.attr.kind == FileKind::File
                && matches!(version.layout, LayoutState::Missing)
            {
                version.layout = LayoutState::Requested;
                batch.push(*ino);
            }
        };
        let searched = limit * LAYOUT_SEARCH_FACTOR;
        let later = self.inodes.range_mut(ino..);
        later.take(searched).for_each(&mut take);
        let earlier = self.inodes.range_mut(..ino).rev();
        earlier.take(searched).for_each(&mut take);
        batch
    }

    // Updates

    /// Applies `change` to the record of an inode, which is created if necessary.
    fn update<R>(&mut self, ino: InodeId, change: impl FnOnce(&mut CachedInode<L>) -> R) -> R {
        let inode = self.inodes.entry(ino).or_insert_with(|| {
            self.bytes += INODE_BYTES;
            CachedInode {
                version: None,
                directory: None,
                permissions: None,
                permissions_changed_at: CacheStamp::default(),
                invalidated_at: CacheStamp::default(),
                revoked_at: CacheStamp::default(),
                changed_at: CacheStamp::default(),
                is_referenced: true,
            }
        });
        self.bytes -= inode.bytes();
        let result = change(inode);
        self.bytes += inode.bytes();
        self.evict();
        result
    }

    /// Like [`Self::update`], but also stamps the inode as changed, because responses that are in
    /// flight may predate the change.
    fn record<R>(
        &mut self,
        ino: InodeId,
        change: impl FnOnce(&mut CachedInode<L>, CacheStamp) -> R,
    ) -> R {
        let now = self.tick();
        self.update(ino, |inode| {
            inode.changed_at = now;
            change(inode, now)
        })
    }

    fn evict(&mut self) {
        while self.bytes > self.bytes_max && !self.inodes.is_empty() {
            let after = (Bound::Excluded(self.hand), Bound::Unbounded);
            let Some((&ino, inode)) = self.inodes.range_mut(after).next() else {
                self.hand = InodeId(0);
                continue;
            };
            self.hand = ino;
            if !std::mem::take(&mut inode.is_referenced) {
                self.remove(ino);
            }
        }
    }

    fn remove(&mut self, ino: InodeId) {
        if let Some(inode) = self.inodes.remove(&ino) {
            self.bytes -= inode.bytes();
            self.floor = self.floor.max(inode.changed_at);
        }
    }

    /// Applies `change` to a cached directory, for which a request at `stamp` has obtained a lease.
    /// Returns `None` if that lease has ended since, or ends before the lease that is already
    /// stored.
    fn update_directory<R>(
        &mut self,
        dir: InodeId,
        validity: Validity,
        stamp: CacheStamp,
        now: Duration,
        change: impl FnOnce(&mut CachedDirectory) -> R,
    ) -> Option<R> {
        if stamp < self.floor {
            return None;
        }
        let since = self.tick();
        self.update(dir, |inode| {
            if stamp < inode.revoked_at {
                return None;
            }
            // All dentries of a directory share one validity. A dentry whose lease ends earlier
            // than the stored validity therefore cannot be added. Conversely, an ordinary lease
            // must not extend dentries that were cached with a fixed end, so those are dropped
            // first, as are expired ones.
            let end = validity.fixed_end();
            let replaced = inode.directory.take_if(|known| {
                let known_end = known.validity().fixed_end();
                known_end.is_some_and(|known_end| known_end <= now || end.is_none())
            });
            // The dropped directory knew which names were recalled, and such a recall may have
            // overtaken a response. Treat all names as changed at the inode's last change.
            let changed_at = replaced.map(|_| inode.changed_at).unwrap_or_default();
            let new = || Box::new(CachedDirectory::new(since, validity, changed_at));
            let directory = inode.directory.get_or_insert_with(new);
            let ends_earlier = end.is_some_and(|end| {
                let known_end = directory.validity().fixed_end();
                known_end.is_none_or(|known_end| end < known_end)
            });
            (!ends_earlier).then(|| change(directory))
        })
    }

    fn is_changing(&self, dir: InodeId, name: &[u8]) -> bool {
        !self.changing.is_empty()
            && self
                .changing
                .contains_key(&Target::Name(DentryName::new(dir, name)))
    }

    /// Stores attributes that a request at `stamp` has returned under the lease `key`. Returns
    /// whether the table now has them or newer ones.
    pub fn insert_attr(
        &mut self,
        attr: Attr,
        key: LeaseKey,
        validity: Validity,
        stamp: CacheStamp,
        now: Duration,
    ) -> bool {
        let lease = match key {
            LeaseKey::Inode(_) => Some(AttrLease::Own(validity)),
            LeaseKey::Name(..) | LeaseKey::Permissions(_) => None,
            LeaseKey::Directory(dir) => {
                self.update_directory(dir, validity, stamp, now, |directory| {
                    let since = directory.since();
                    AttrLease::Directory { dir, since }
                })
            }
        };
        let is_usable =
            stamp >= self.floor && !self.changing.contains_key(&Target::Inode(attr.ino));
        let Some(lease) = lease.filter(|_| is_usable) else {
            return false;
        };
        self.update(attr.ino, |inode| {
            if stamp < inode.invalidated_at {
                return false;
            }
            match &mut inode.version {
                Some(known) if known.attr.generation > attr.generation => {}
                Some(known) if known.attr == attr => known.lease = lease,
                Some(_) | None => inode.version = Some(InodeVersion::new(attr, lease)),
            }
            true
        })
    }

    /// Stores the attributes of a directory whose permissions a request at `stamp` has leased until
    /// `end`.
    pub fn insert_permissions(&mut self, attr: Attr, end: Duration, stamp: CacheStamp) {
        if stamp < self.floor || self.changing.contains_key(&Target::Inode(attr.ino)) {
            return;
        }
        self.update(attr.ino, |inode| {
            if stamp >= inode.permissions_changed_at {
                let lease = AttrLease::Own(Validity::Brief(end));
                inode.permissions = Some(InodeVersion::new(attr, lease));
            }
        });
    }

    fn update_version(&mut self, attr: &Attr, change: impl FnOnce(&mut InodeVersion<L>)) {
        if self.inodes.contains_key(&attr.ino) {
            self.update(attr.ino, |inode| {
                let mut versions = inode.version.iter_mut().chain(&mut inode.permissions);
                if let Some(version) = versions.find(|known| known.attr == *attr) {
                    change(version);
                }
            });
        }
    }

    /// Adds the layout, which takes `bytes` of memory, if the inode has the attributes `attr`.
    pub fn insert_layout(&mut self, attr: &Attr, layout: L, bytes: usize) {
        self.update_version(attr, |version| {
            version.layout = LayoutState::Cached { layout, bytes };
        });
    }

    /// Adds an extended attribute, or its absence, that was requested while the inode had the
    /// attributes `attr`, if it still has them.
    pub fn insert_xattr(&mut self, attr: &Attr, name: &[u8], value: Option<&[u8]>) {
        self.update_version(attr, |version| {
            if version.xattrs.len() < XATTRS_MAX {
                version
                    .xattrs
                    .insert(name.to_vec(), value.map(<[u8]>::to_vec));
            }
        });
    }

    /// Like [`Self::insert_xattr`], for the list of all extended attribute names.
    pub fn insert_xattr_names(&mut self, attr: &Attr, names: &[Vec<u8>]) {
        self.update_version(attr, |version| version.xattr_names = Some(names.to_vec()));
    }

    /// Stores the leased result of a lookup that was sent at `stamp`.
    pub fn insert_entry(
        &mut self,
        (dir, name): (InodeId, &[u8]),
        target: Option<EntryTarget>,
        validity: Validity,
        stamp: CacheStamp,
        now: Duration,
    ) {
        if !self.is_changing(dir, name) {
            self.update_directory(dir, validity, stamp, now, |directory| {
                directory.insert(name, target, stamp);
            });
        }
    }

    /// Stores the leased page after the name `after` in `dir`, which was requested at `stamp`.
    pub fn insert_page(
        &mut self,
        (dir, after): (InodeId, &[u8]),
        page: &CachedPage,
        validity: Validity,
        stamp: CacheStamp,
        now: Duration,
    ) {
        let known = self.inodes.get(&dir);
        let is_parent_valid = known.is_none_or(|inode| inode.invalidated_at <= stamp)
            && !self.changing.contains_key(&Target::Inode(dir));
        self.update_directory(dir, validity, stamp, now, |directory| {
            directory.insert_page(after, &page.entries, page.is_last, stamp);
            if is_parent_valid {
                directory.set_parent(Some(page.parent));
            }
        });
        let changing: Vec<_> = self
            .changing
            .range(Target::Name(DentryName::new(dir, b""))..)
            .map_while(|(target, _)| match target {
                Target::Name(name) if name.dir == dir => Some(name.clone()),
                Target::Name(_) | Target::Inode(_) | Target::Permissions(_) => None,
            })
            .collect();
        for name in changing {
            self.hide_name(&name);
        }
    }

    // Invalidation

    /// Applies a recall from the leader.
    pub fn apply(&mut self, recall: &Recall) {
        match recall {
            Recall::Name(name) => {
                self.invalidate_name(name);
                // Count from the end of the term, not from now. A client that was idle receives old
                // recalls, which do not show that the directory is still shared.
                let until = self.term_end + SHARED_TIME;
                let inode = self.inodes.get_mut(&name.dir);
                if let Some(directory) = inode.and_then(|inode| inode.directory.as_mut()) {
                    directory.set_shared_until(until);
                }
                if name.dir.is_snapshot() {
                    self.forget_snapshots();
                }
            }
            Recall::Inode(ino) => self.invalidate_inode(*ino),
            Recall::Directory(dir) | Recall::Unlisted(dir) => self.record(*dir, |inode, now| {
                inode.directory = None;
                inode.revoked_at = now;
            }),
            Recall::Exclusive => {
                self.end_exclusive();
                // If the leader has given up waiting for this recall, other clients may change the
                // directories that the log creates, and this client would get no recall.
                for dir in self.uncreated.keys().copied().collect::<Vec<_>>() {
                    self.apply(&Recall::Directory(dir));
                    self.invalidate_attr(dir);
                }
            }
            Recall::Subvolume(id) => self.forget_subvolume(*id),
            Recall::All => {
                self.inodes.clear();
                self.bytes = 0;
                self.floor = self.tick();
            }
        }
    }

    /// Drops the inodes of the subvolume `id`. Raising `floor` also rejects the responses in
    /// flight, whose attributes may still contain that id.
    fn forget_subvolume(&mut self, id: SubvolumeId) {
        let affected = self.inodes.iter().filter(|(_, inode)| {
            let mut versions = inode.version.iter().chain(&inode.permissions);
            versions.any(|version| version.attr.subvolume == id)
        });
        let affected: Vec<_> = affected.map(|(ino, _)| *ino).collect();
        for ino in affected {
            self.remove(ino);
        }
        self.floor = self.tick();
    }

    /// Drops the content of all snapshots, because one of them may have been deleted.
    fn forget_snapshots(&mut self) {
        let inodes = self.inodes.keys().rev().copied();
        let snapshots: Vec<_> = inodes.take_while(|ino| ino.is_snapshot()).collect();
        for ino in snapshots {
            self.remove(ino);
        }
        self.floor = self.tick();
    }

    /// Invalidates a name. Responses to earlier requests cannot store it again.
    pub fn invalidate_name(&mut self, name: &DentryName) {
        self.record(name.dir, |inode, now| match &mut inode.directory {
            Some(directory) => directory.invalidate(&name.name, now),
            None => inode.revoked_at = now,
        });
    }

    /// Invalidates an inode that may also have moved.
    fn invalidate_inode(&mut self, ino: InodeId) {
        self.invalidate_attr(ino);
        self.invalidate_permissions(ino);
        self.forget_parent(ino);
    }

    fn invalidate_permissions(&mut self, ino: InodeId) {
        self.record(ino, |inode, now| {
            inode.permissions = None;
            inode.permissions_changed_at = now;
        });
    }

    /// Invalidates the attributes of an inode. Responses to earlier requests cannot store them
    /// again.
    pub fn invalidate_attr(&mut self, ino: InodeId) {
        self.record(ino, |inode, now| {
            inode.version = None;
            inode.invalidated_at = now;
        });
    }

    /// Records that a directory may have moved.
    pub fn forget_parent(&mut self, dir: InodeId) {
        let inode = self.inodes.get_mut(&dir);
        if let Some(directory) = inode.and_then(|inode| inode.directory.as_mut()) {
            directory.set_parent(None);
        }
    }

    // Own changes

    /// Makes a name unknown without counting that as a change.
    fn hide_name(&mut self, name: &DentryName) {
        self.update(name.dir, |inode| {
            if let Some(directory) = &mut inode.directory {
                directory.invalidate(&name.name, CacheStamp::default());
            }
        });
    }

    /// Hides the targets of this client's own change until [`Self::end_change`]. Other clients can
    /// see the change before its response arrives here, so the cached state may be stale in the
    /// meantime.
    ///
    /// A `Target::Permissions` must come with the `Target::Inode` of the same directory. Only that
    /// target keeps the response to a concurrent read from storing the old permissions again.
    pub fn begin_change(&mut self, targets: &[Target]) {
        for target in targets {
            *self.changing.entry(target.clone()).or_default() += 1;
            match target {
                Target::Name(name) => self.hide_name(name),
                Target::Inode(ino) | Target::Permissions(ino) => {
                    self.update(*ino, |inode| {
                        inode.version = None;
                        inode.permissions = None;
                    });
                    self.forget_parent(*ino);
                }
            }
        }
    }

    /// Ends [`Self::begin_change`]. The caller then replaces or invalidates everything that the
    /// change may have affected, before any other call.
    pub fn end_change(&mut self, targets: &[Target]) {
        for target in targets {
            decrement(&mut self.changing, target);
            // The response to a change never replaces the cached permissions, and the response to a
            // concurrent read may predate the change.
            if let Target::Inode(ino) = target {
                self.invalidate_permissions(*ino);
            }
        }
    }

    /// Stores a name from the response to an own change that was sent at `stamp`.
    pub fn replace_entry(
        &mut self,
        name: &DentryName,
        target: Option<EntryTarget>,
        stamp: CacheStamp,
    ) {
        if self.is_changing(name.dir, &name.name) {
            return self.invalidate_name(name);
        }
        let now = self.record(name.dir, |_, now| now);
        let replace = |directory: &mut CachedDirectory| {
            directory.replace(&name.name, target, stamp, now);
        };
        let replaced =
            self.update_directory(name.dir, Validity::Term, stamp, Duration::ZERO, replace);
        if replaced.is_none() {
            self.invalidate_name(name);
        }
    }

    /// Stores attributes from the response to an own change that was sent at `stamp`. Of concurrent
    /// responses, the one with the higher change counter (`Attr::generation`) wins.
    pub fn replace_attr(&mut self, attr: Attr, key: LeaseKey, stamp: CacheStamp) {
        let ino = attr.ino;
        self.record(ino, |_, _| ());
        if !self.insert_attr(attr, key, Validity::Term, stamp, Duration::ZERO) {
            self.invalidate_attr(ino);
        }
    }

    // Exclusive leases

    /// Returns the exclusive lease on a directory.
    pub fn exclusive(&mut self, dir: InodeId, now: Duration) -> Option<Leased<ExclusiveLease>> {
        let floor = self.exclusive_floor;
        let Leased { value, remaining } = self.directory(dir, now)?;
        let value = value.exclusive(floor)?;
        Some(Leased { value, remaining })
    }

    /// Stores or clears the exclusive lease on `dir`, according to the response to an own change
    /// that was sent at `stamp`. Returns the previous exclusive lease.
    pub fn set_exclusive(
        &mut self,
        dir: InodeId,
        lease: Option<ExclusiveLease>,
        stamp: CacheStamp,
    ) -> Option<ExclusiveLease> {
        let inode = self.inodes.get_mut(&dir)?;
        let directory = inode.directory.as_mut()?;
        let previous = directory.exclusive(self.exclusive_floor);
        let is_current = stamp >= inode.revoked_at.max(self.floor);
        directory.set_exclusive(lease.filter(|_| is_current), stamp);
        if previous.is_none() {
            directory.rewind_claims();
        }
        previous
    }

    /// Called when the removal of `name` from `dir` could not be logged. Returns the directories on
    /// which to request exclusive leases: those that this removal needs, and those that a recursive
    /// removal visits next, which are the subdirectories of `dir` and of its ancestors. The request
    /// is said to *claim* them, because each exclusive lease comes with the directory's fencing
    /// token, its `DirectoryClaim`.
    ///
    /// Returns `None` unless the client already has `dir` or an ancestor leased for write-behind.
    /// Each subdirectory triggers at most one request. A directory that the leader refuses to lease
    /// therefore does not cost an extra request for each of its entries.
    pub fn directories_to_claim(
        &mut self,
        dir: InodeId,
        name: &[u8],
        now: Duration,
    ) -> Option<BTreeSet<InodeId>> {
        let mut path = vec![dir];
        let mut top = dir;
        while !self.writes_behind(top, now) {
            top = self
                .directory(top, now)?
                .value
                .parent()
                .filter(|_| path.len() < CLAIM_DEPTH_MAX)?;
            path.push(top);
        }
        let entry = self.entry(dir, name, now).and_then(|entry| entry.value);
        let subdirectory = entry.filter(|entry| entry.kind == FileKind::Directory);
        let mut dirs = BTreeSet::from([dir]);
        dirs.extend(subdirectory.map(|entry| entry.ino));
        // Skip directories with logged changes. The claim request does not wait for the log, so its
        // response would not include those changes.
        let is_needed = |table: &mut Self, dir| {
            !table.writes_behind(dir, now) && !table.is_logged(&Target::Inode(dir))
        };
        dirs.retain(|dir| is_needed(self, *dir));
        if dirs.is_empty() {
            return None;
        }
        let mut has_new = false;
        for parent in path {
            let directory = self.inodes.get_mut(&parent)?.directory.as_mut()?;
            let mut found = directory.take_unclaimed(CLAIMED_DIRECTORIES_MAX - dirs.len());
            found.retain(|dir| is_needed(self, *dir));
            has_new |= !found.is_empty();
            dirs.extend(found);
        }
        has_new.then_some(dirs)
    }

    fn writes_behind(&mut self, dir: InodeId, now: Duration) -> bool {
        self.exclusive(dir, now)
            .is_some_and(|lease| lease.value.mode == ExclusiveMode::WriteBehind)
    }

    /// Returns the claim with which the client may reserve a name in a contended directory without
    /// a request.
    pub fn exclusive_name(
        &mut self,
        dir: InodeId,
        name: &[u8],
        now: Duration,
    ) -> Option<DirectoryClaim> {
        let floor = self.exclusive_floor;
        self.directory(dir, now)?.value.exclusive_name(name, floor)
    }

    /// Stores the exclusive lease on a name that has just been inserted as absent, with the same
    /// `stamp`.
    pub fn insert_exclusive_name(
        &mut self,
        (dir, name): (InodeId, &[u8]),
        claim: DirectoryClaim,
        stamp: CacheStamp,
    ) {
        if self.is_contended(dir)
            && let Some(inode) = self.inodes.get_mut(&dir)
            && stamp >= inode.revoked_at.max(self.floor)
            && let Some(directory) = &mut inode.directory
        {
            directory.insert_exclusive_name(name, claim, stamp);
        }
    }

    /// Gives up all exclusive leases, including those in responses to earlier requests.
    pub fn end_exclusive(&mut self) {
        self.exclusive_floor = self.tick();
    }

    /// Returns the directory whose lease covers the attributes of `ino`.
    #[must_use]
    pub fn covering_directory(&self, ino: InodeId) -> Option<InodeId> {
        match self.inodes.get(&ino)?.version.as_ref()?.lease {
            AttrLease::Directory { dir, .. } => Some(dir),
            AttrLease::Own(_) => None,
        }
    }

    // Logged changes

    /// Protects the targets of a logged change from responses until [`Self::end_logged`].
    pub fn begin_logged(&mut self, targets: &[Target]) {
        for target in targets {
            *self.changing.entry(target.clone()).or_default() += 1;
            *self.logged.entry(target.clone()).or_default() += 1;
        }
    }

    /// Ends [`Self::begin_logged`]. The caller then replaces or invalidates each target that is no
    /// longer logged, before any other call.
    pub fn end_logged(&mut self, targets: &[Target]) {
        self.end_change(targets);
        for target in targets {
            decrement(&mut self.logged, target);
        }
    }

    /// Whether the write-behind log has a change of `target` that the leader may not have applied
    /// yet.
    #[must_use]
    pub fn is_logged(&self, target: &Target) -> bool {
        self.logged.contains_key(target)
    }

    /// Whether the write-behind log has a change of this name, or the `mkdir` of `dir`.
    #[must_use]
    pub fn is_name_logged(&self, dir: InodeId, name: &[u8]) -> bool {
        self.has_logged()
            && (self.uncreated.contains_key(&dir)
                || self.is_logged(&Target::Name(DentryName::new(dir, name))))
    }

    /// Returns the names that logged changes have added, replaced or removed.
    pub fn logged_names(&self) -> impl Iterator<Item = &DentryName> {
        self.logged.keys().filter_map(|target| match target {
            Target::Name(name) => Some(name),
            Target::Inode(_) | Target::Permissions(_) => None,
        })
    }

    /// Whether the write-behind log has any change that the leader may not have applied yet.
    #[must_use]
    pub fn has_logged(&self) -> bool {
        !self.logged.is_empty()
    }

    /// Whether the response to a request at `stamp` may lack a logged change of `ino`.
    #[must_use]
    pub fn may_lack_change(&self, ino: InodeId, stamp: CacheStamp) -> bool {
        stamp < self.floor
            || self.is_logged(&Target::Inode(ino))
            || self
                .inodes
                .get(&ino)
                .is_some_and(|inode| stamp < inode.changed_at)
    }

    /// Stores the effect of a logged change on a name.
    pub fn log_entry(&mut self, dir: InodeId, name: &[u8], target: Option<EntryTarget>) {
        self.record(dir, |inode, now| {
            if let Some(directory) = &mut inode.directory {
                directory.replace(name, target, now, now);
            }
        });
    }

    /// Stores the effect of a logged change on an inode, under the lease `key`.
    pub fn log_attr(&mut self, attr: Attr, key: LeaseKey) {
        let lease = match key {
            LeaseKey::Inode(_) => Some(AttrLease::Own(Validity::Term)),
            LeaseKey::Name(..) | LeaseKey::Permissions(_) => None,
            LeaseKey::Directory(dir) => {
                let directory = self
                    .inodes
                    .get(&dir)
                    .and_then(|inode| inode.directory.as_ref());
                directory.map(|directory| AttrLease::Directory {
                    dir,
                    since: directory.since(),
                })
            }
        };
        self.record(attr.ino, |inode, now| {
            inode.invalidated_at = now;
            inode.permissions = None;
            inode.version = lease.map(|lease| InodeVersion::new(attr, lease));
        });
    }

    /// Stores an empty directory that a logged change creates in `parent`.
    pub fn log_directory(&mut self, dir: InodeId, parent: InodeId, lease: ExclusiveLease) {
        self.uncreated.insert(dir, self.created_ancestor(parent));
        let levels = self.logged_levels(parent) + 1;
        self.record(dir, |inode, now| {
            let mut directory = CachedDirectory::new(now, Validity::Term, CacheStamp::default());
            directory.insert_page(b"", &[], true, now);
            directory.set_parent(Some(parent));
            directory.set_logged_levels(levels);
            directory.set_exclusive(Some(lease), now);
            inode.directory = Some(Box::new(directory));
        });
    }

    /// Returns how many consecutive levels of directories, from `dir` upwards, this client has
    /// created by logged changes. The client does not know their depth, so it logs no further
    /// `mkdir` at `LOGGED_LEVELS_MAX` levels, and lets the leader check the limit on the depth.
    ///
    /// The count is 0 once `dir` has been evicted. That cannot defeat the limit: the exclusive
    /// lease on `dir` is then gone too, so the next `mkdir` in it goes to the leader.
    #[must_use]
    pub fn logged_levels(&self, dir: InodeId) -> usize {
        let directory = self
            .inodes
            .get(&dir)
            .and_then(|inode| inode.directory.as_deref());
        directory.map_or(0, CachedDirectory::logged_levels)
    }

    /// Records that the change that creates `dir` has been applied, or never will be.
    pub fn end_uncreated(&mut self, dir: InodeId) {
        self.uncreated.remove(&dir);
    }

    /// Returns `dir` if it exists on the leader. If its `mkdir` is still in the write-behind log,
    /// returns an ancestor in the same subvolume that does exist there.
    #[must_use]
    pub fn created_ancestor(&self, dir: InodeId) -> InodeId {
        self.uncreated.get(&dir).copied().unwrap_or(dir)
    }
}

fn decrement(counts: &mut BTreeMap<Target, u32>, target: &Target) {
    match counts.get_mut(target) {
        Some(count) if *count > 1 => *count -= 1,
        Some(_) | None => drop(counts.remove(target)),
    }
}
