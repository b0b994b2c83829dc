//! The cached dentries of one directory, which are all covered by one lease.

use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

use dfs_types::{FileKind, InodeId, commit::DirectoryClaim, subvolume::SNAPSHOT_DIRECTORY};

use super::{CacheStamp, Validity};
use crate::ExclusiveLease;

/// Maximum number of dentries that one search for subdirectories examines.
const CLAIM_SCAN_MAX: usize = 4096;
/// Memory of a dentry in addition to its name, bytes.
const DENTRY_BYTES: usize = 96;
/// Number of negative dentries that a directory may always keep, however few other dentries it has.
const ABSENT_MIN: usize = 4096;
/// The key under which `.snapshot` is stored. Listings omit that name, so under its real name a
/// listing would mark it as nonexistent.
const SNAPSHOT_KEY: &[u8] = b"";

/// The inode that a name refers to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct EntryTarget {
    /// Its number.
    pub ino: InodeId,
    /// Its type.
    pub kind: FileKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum DentryState {
    Present(EntryTarget),
    Absent,
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct CachedDentry {
    state: DentryState,
    /// When the name last changed. The response to a request from before this stamp may be stale.
    changed_at: CacheStamp,
}

/// The part of a directory that has been listed. In this range, a name without a dentry does not
/// exist.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum ListedRange {
    /// Up to and including this name, which is empty if nothing is listed.
    Through(Arc<[u8]>),
    All,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct CachedDirectory {
    /// When this lease was stored. Attributes that were cached under an earlier lease on the
    /// directory have another stamp, and are invalid.
    since: CacheStamp,
    validity: Validity,
    /// The exclusive lease on the directory, with the stamp of the request that obtained it.
    exclusive: Option<(ExclusiveLease, CacheStamp)>,
    /// The nonexistent names that are leased exclusively, each with the stamp of the request that
    /// obtained the lease.
    exclusive_names: BTreeMap<Arc<[u8]>, (DirectoryClaim, CacheStamp)>,
    /// The name up to which the subdirectories have been claimed under the current exclusive lease.
    claimed_through: Arc<[u8]>,
    /// The time until which other clients are assumed to be changing names in this directory.
    shared_until: Duration,
    dentries: BTreeMap<Arc<[u8]>, CachedDentry>,
    listed: ListedRange,
    parent: Option<InodeId>,
    /// See [`CacheTable::logged_levels`](super::CacheTable::logged_levels).
    logged_levels: usize,
    /// The latest `changed_at` of the dentries that were dropped. It stands in for the `changed_at`
    /// of every name without a dentry.
    pruned_at: CacheStamp,
    absent_count: usize,
    bytes: usize,
    /// Number of files that were opened without a cached layout.
    layout_misses: u32,
}

fn key_of(name: &[u8]) -> &[u8] {
    if name == SNAPSHOT_DIRECTORY {
        SNAPSHOT_KEY
    } else {
        name
    }
}

impl CachedDirectory {
    /// Creates a directory without dentries. Responses to requests from before `changed_at` are
    /// ignored, because any name may have changed since.
    pub(super) fn new(since: CacheStamp, validity: Validity, changed_at: CacheStamp) -> Self {
        Self {
            since,
            validity,
            exclusive: None,
            exclusive_names: BTreeMap::new(),
            claimed_through: Arc::default(),
            shared_until: Duration::ZERO,
            dentries: BTreeMap::new(),
            listed: ListedRange::Through(Arc::default()),
            parent: None,
            logged_levels: 0,
            pruned_at: changed_at,
            absent_count: 0,
            bytes: size_of::<Self>(),
            layout_misses: 0,
        }
    }

    pub(super) fn since(&self) -> CacheStamp {
        self.since
    }

    pub(super) fn validity(&self) -> Validity {
        self.validity
    }

    pub(super) fn logged_levels(&self) -> usize {
        self.logged_levels
    }

    pub(super) fn set_logged_levels(&mut self, levels: usize) {
        self.logged_levels = levels;
    }

    /// Returns the exclusive lease, unless it was requested before `floor`.
    pub(super) fn exclusive(&self, floor: CacheStamp) -> Option<ExclusiveLease> {
        let (lease, stamp) = self.exclusive?;
        (stamp >= floor).then_some(lease)
    }

    pub(super) fn set_exclusive(&mut self, lease: Option<ExclusiveLease>, stamp: CacheStamp) {
        self.exclusive = lease.map(|lease| (lease, stamp));
    }

    /// Returns up to `limit` cached subdirectories that this method has not returned since the last
    /// [`Self::rewind_claims`].
    pub(super) fn take_unclaimed(&mut self, limit: usize) -> Vec<InodeId> {
        let mut dirs = Vec::new();
        let mut last = None;
        for (name, dentry) in self.after(&self.claimed_through).take(CLAIM_SCAN_MAX) {
            if dirs.len() == limit {
                break;
            }
            if let DentryState::Present(target) = dentry.state
                && target.kind == FileKind::Directory
                && !target.ino.is_snapshot()
            {
                dirs.push(target.ino);
            }
            last = Some(name);
        }
        if let Some(last) = last {
            self.claimed_through = Arc::clone(last);
        }
        dirs
    }

    pub(super) fn rewind_claims(&mut self) {
        self.claimed_through = Arc::default();
    }

    /// Returns the claim of the exclusive lease on `name`, unless the lease was requested before
    /// `floor`.
    pub(super) fn exclusive_name(&self, name: &[u8], floor: CacheStamp) -> Option<DirectoryClaim> {
        let (claim, stamp) = *self.exclusive_names.get(name)?;
        (stamp >= floor).then_some(claim)
    }

    /// Stores an exclusive lease on a name that a request at `stamp` has found absent.
    pub(super) fn insert_exclusive_name(
        &mut self,
        name: &[u8],
        claim: DirectoryClaim,
        stamp: CacheStamp,
    ) {
        let dentry = self.dentries.get_key_value(name);
        if let Some((name, dentry)) = dentry
            && dentry.state == DentryState::Absent
            && dentry.changed_at <= stamp
        {
            self.exclusive_names
                .insert(Arc::clone(name), (claim, stamp));
        }
    }

    pub(super) fn shared_until(&self) -> Duration {
        self.shared_until
    }

    pub(super) fn set_shared_until(&mut self, time: Duration) {
        self.shared_until = time;
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn parent(&self) -> Option<InodeId> {
        self.parent
    }

    pub(super) fn set_parent(&mut self, parent: Option<InodeId>) {
        self.parent = parent;
    }

    /// Counts a file without a cached layout, and returns the count.
    pub(super) fn record_layout_miss(&mut self) -> u32 {
        self.layout_misses = self.layout_misses.saturating_add(1);
        self.layout_misses
    }

    fn is_listed(&self, name: &[u8]) -> bool {
        match &self.listed {
            ListedRange::Through(last) => name <= &**last,
            ListedRange::All => true,
        }
    }

    /// Returns the name after which the directory has not been listed, unless all of it has.
    pub(super) fn unlisted_after(&self) -> Option<&[u8]> {
        match &self.listed {
            ListedRange::Through(last) => Some(last),
            ListedRange::All => None,
        }
    }

    /// Returns the inode of `name`: `Some(None)` if the name is known not to exist, and `None` if
    /// nothing is known.
    pub(super) fn get(&self, name: &[u8]) -> Option<Option<EntryTarget>> {
        let key = key_of(name);
        match self.dentries.get(key).map(|dentry| dentry.state) {
            Some(DentryState::Present(target)) => Some(Some(target)),
            Some(DentryState::Absent) => Some(None),
            Some(DentryState::Unknown) => None,
            None => (key != SNAPSHOT_KEY && self.is_listed(key)).then_some(None),
        }
    }

    fn put(&mut self, key: Arc<[u8]>, dentry: CachedDentry) {
        // The leader ends an exclusive lease on a name when the name is created. The lease must not
        // become usable again if the name is removed later.
        self.exclusive_names.remove(&key);
        self.absent_count += usize::from(dentry.state == DentryState::Absent);
        let bytes = DENTRY_BYTES + key.len();
        match self.dentries.insert(key, dentry) {
            Some(known) => self.absent_count -= usize::from(known.state == DentryState::Absent),
            None => self.bytes += bytes,
        }
    }

    /// Stores a result that was requested at `stamp`, unless the name has changed since.
    fn update(&mut self, key: &[u8], target: Option<EntryTarget>, stamp: CacheStamp) -> bool {
        let known = self.dentries.get(key);
        let changed_at = known.map_or(self.pruned_at, |dentry| dentry.changed_at);
        if changed_at <= stamp {
            let state = target.map_or(DentryState::Absent, DentryState::Present);
            self.put(key.into(), CachedDentry { state, changed_at });
        }
        changed_at <= stamp
    }

    /// Stores the result of a lookup that was sent at `stamp`.
    pub(super) fn insert(&mut self, name: &[u8], target: Option<EntryTarget>, stamp: CacheStamp) {
        self.update(key_of(name), target, stamp);
        self.prune();
    }

    /// Stores the result of this client's own change, whose request was sent at `stamp` and whose
    /// response has arrived at `now`.
    pub(super) fn replace(
        &mut self,
        name: &[u8],
        target: Option<EntryTarget>,
        stamp: CacheStamp,
        now: CacheStamp,
    ) {
        if name == SNAPSHOT_DIRECTORY || !self.update(name, target, stamp) {
            return self.invalidate(name, now);
        }
        if let Some(dentry) = self.dentries.get_mut(name) {
            dentry.changed_at = now;
        }
        self.prune();
    }

    /// Marks a name as unknown. Responses to requests from before `now` cannot set it again.
    pub(super) fn invalidate(&mut self, name: &[u8], now: CacheStamp) {
        for key in [name, key_of(name)] {
            let known = self.dentries.get(key);
            let changed_at = known.map_or(self.pruned_at, |dentry| dentry.changed_at);
            let dentry = CachedDentry {
                state: DentryState::Unknown,
                changed_at: changed_at.max(now),
            };
            self.put(key.into(), dentry);
        }
    }

    /// Drops the negative dentries once they outnumber the other dentries, because every listing
    /// has to skip over them.
    fn prune(&mut self) {
        if self.absent_count <= ABSENT_MIN.max(self.dentries.len() / 2) {
            return;
        }
        self.dentries.retain(|key, dentry| {
            if dentry.state == DentryState::Absent {
                self.pruned_at = self.pruned_at.max(dentry.changed_at);
                self.bytes -= DENTRY_BYTES + key.len();
            }
            dentry.state != DentryState::Absent
        });
        self.absent_count = 0;
    }

    /// Stores the sorted `entries` that follow the name `after`, as requested at `stamp`.
    pub(super) fn insert_page(
        &mut self,
        after: &[u8],
        entries: &[PageEntry],
        is_last: bool,
        stamp: CacheStamp,
    ) {
        if self.pruned_at > stamp {
            return;
        }
        let last = entries.last().map_or(after, |(name, _)| name);
        let vanished: Vec<_> = self
            .after(after)
            .take_while(|(name, _)| is_last || ***name <= *last)
            .filter(|(_, dentry)| dentry.state != DentryState::Absent)
            .map(|(name, _)| name)
            .filter(|name| {
                entries
                    .binary_search_by_key(name, |entry| &entry.0)
                    .is_err()
            })
            .cloned()
            .collect();
        for name in vanished {
            self.update(&name, None, stamp);
        }
        // On the first listing, no dentries are cached in this range, so skip the check of each
        // name for a newer change.
        let is_new = self.after(after).next().is_none();
        for (name, target) in entries {
            if is_new {
                let state = DentryState::Present(*target);
                let changed_at = self.pruned_at;
                self.put(Arc::clone(name), CachedDentry { state, changed_at });
            } else {
                self.update(name, Some(*target), stamp);
            }
        }
        if self.is_listed(after) && is_last {
            self.listed = ListedRange::All;
        } else if self.is_listed(after) && !self.is_listed(last) {
            self.listed = ListedRange::Through(last.into());
        }
        self.prune();
    }

    fn after(&self, name: &[u8]) -> impl Iterator<Item = (&Arc<[u8]>, &CachedDentry)> {
        self.dentries
            .range::<[u8], _>((Bound::Excluded(name), Bound::Unbounded))
    }

    /// Returns the next `limit` entries after the name `after`, and whether they are the last ones.
    /// Returns `None` unless all of them are known.
    pub(super) fn page(&self, after: &[u8], limit: usize) -> Option<(Vec<PageEntry>, bool)> {
        let mut entries = Vec::new();
        for (name, dentry) in self.after(after) {
            match dentry.state {
                DentryState::Absent => {}
                _ if entries.len() == limit => return Some((entries, false)),
                DentryState::Present(target) if self.is_listed(name) => {
                    entries.push((Arc::clone(name), target));
                }
                DentryState::Present(_) | DentryState::Unknown => return None,
            }
        }
        let is_last = self.listed == ListedRange::All;
        (is_last || entries.len() == limit).then_some((entries, is_last))
    }

    /// Returns the listed entries before `name`, nearest first.
    pub(super) fn before(
        &self,
        name: &[u8],
    ) -> Option<impl Iterator<Item = (&[u8], Option<EntryTarget>)>> {
        let earlier = self
            .dentries
            .range::<[u8], _>((Bound::Unbounded, Bound::Excluded(name)));
        self.is_listed(name).then(|| {
            earlier.rev().map(|(name, dentry)| match dentry.state {
                DentryState::Present(target) => (&**name, Some(target)),
                DentryState::Absent | DentryState::Unknown => (&**name, None),
            })
        })
    }
}

/// A name and its inode.
pub(super) type PageEntry = (Arc<[u8]>, EntryTarget);
