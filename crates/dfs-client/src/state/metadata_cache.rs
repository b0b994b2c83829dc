//! The cache of names, attributes and layouts. [`dfs_lease`] has the rules; this module adds the
//! clock and the wire format. It sends no request.
//!
//! The cache is empty unless a [`LeaseHolder`](crate::LeaseHolder) exists. Every read of the client
//! then consults it, and every response and mutation updates it.
//!
//! A cached item is valid under a *lease*, until the leader *recalls* it. All leases also need a
//! current *term*: a period of 2 s, which the client keeps renewing. The leader knows the client by
//! a *holder* id. A *brief* lease ends with the current term. An *exclusive* lease on a directory
//! lets the client decide changes there by itself, and with write-behind, queue them in its *log*.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use dfs_lease::{
    CacheStamp, CacheTable, CachedPage, DentryName, EntryTarget, ExclusiveLease, ExclusiveMode,
    HolderId, LEASE_TERM, LeaseKey, Leased, Recall, Target, Validity,
};
use dfs_os::clock::boot_now_ns;
use dfs_proto::{
    convert::{
        self,
        lease::{exclusive_lease, lease},
    },
    footprint::{Atomicity, Footprint, NewEntry},
    v1,
};
use dfs_types::{Attr, FileKind, InodeId, commit::DirectoryClaim};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::{DirEntry, DirPage, FileLayout};

/// Time after the last use of the cache at which the term is no longer renewed.
const IDLE_DELAY: Duration = Duration::from_secs(3);
/// How long the content of a snapshot is cached. It cannot change, but it can be deleted.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Age at which a layout is fetched again. Repair and compaction move data without a recall, and
/// capabilities expire. Reads recover from both, but with extra requests.
const LAYOUT_AGE_MAX: Duration = Duration::from_secs(600);

/// Whether a client can use its cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CacheStatus {
    /// The client holds no leases. It caches nothing, or for a fixed time.
    Unleased,
    /// The client has a current lease term, so it can use its leases.
    Leased,
    /// The cache has not been used lately, so the lease term was not renewed.
    Idle,
    /// The cache is in use, but the client has been unable to renew its lease term for this long.
    Lost(Duration),
}

/// What a client caches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CachePolicy {
    Nothing,
    /// What the leader leases to it.
    Leases,
    /// Every result, for this time.
    Timeout(Duration),
}

/// The tables of a client.
pub(crate) type LeaseCache = CacheTable<FileLayout>;

struct CacheState {
    table: LeaseCache,
    policy: CachePolicy,
    holder: Option<HolderId>,
    /// When the latest term of any holder ends.
    last_term_end: Duration,
    /// When the cache was last used, and when that period of use began.
    used_at: Duration,
    used_since: Duration,
}

impl CacheState {
    fn is_idle(&self, now: Duration) -> bool {
        // A log that is still being sent needs its leases.
        now >= self.used_at + IDLE_DELAY && !self.table.has_logged()
    }
}

/// The inodes and dentries that a client may use without a request.
///
/// Each read returns `None` unless the value is cached and valid, and otherwise says for how long
/// it stays valid unless it is recalled. It also keeps the client from becoming idle.
pub struct MetadataCache {
    state: Mutex<CacheState>,
    /// Signals that the cache is in use again, or has given up its holder.
    renewal_needed: Notify,
}

/// The state of the cache when a request was sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheTicket {
    holder: Option<HolderId>,
    policy: CachePolicy,
    stamp: CacheStamp,
    sent_at: Duration,
    /// When the current term ends, and with it any brief leases in the response. The leader's view
    /// of the term ends no earlier.
    term_end: Duration,
    had_logged: bool,
}

impl CacheTicket {
    /// Returns the holder in whose name to send the request.
    pub(crate) fn holder(self) -> Option<HolderId> {
        self.holder.filter(|_| self.policy == CachePolicy::Leases)
    }

    /// Returns for how long a result about `ino` may be cached, given whether it `is_leased`.
    fn validity(self, ino: InodeId, is_leased: bool) -> Option<Validity> {
        match self.policy {
            CachePolicy::Nothing => None,
            CachePolicy::Timeout(timeout) => Some(Validity::Until(self.sent_at + timeout)),
            CachePolicy::Leases if ino.is_in_snapshot() => {
                Some(Validity::Until(self.sent_at + SNAPSHOT_TIMEOUT))
            }
            CachePolicy::Leases => is_leased.then_some(Validity::Term),
        }
    }
}

impl MetadataCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        let now = Self::now();
        Self {
            state: Mutex::new(CacheState {
                table: CacheTable::new(usize::try_from(bytes_max).unwrap_or(usize::MAX)),
                policy: CachePolicy::Nothing,
                holder: None,
                // If this process has taken over a mount, the kernel may still cache entries under
                // the previous process's last term.
                last_term_end: now + LEASE_TERM,
                used_at: now,
                used_since: now,
            }),
            renewal_needed: Notify::new(),
        }
    }

    /// Reads the clock by which terms end. It keeps running while the machine is suspended.
    #[must_use]
    pub fn now() -> Duration {
        Duration::from_nanos(boot_now_ns())
    }

    /// Locks the state for an operation that wants to use the cache, and returns the time.
    fn lock_for_use(&self) -> (MutexGuard<'_, CacheState>, Duration) {
        let mut state = self.state.lock();
        let now = Self::now();
        if state.is_idle(now) {
            state.used_since = now;
            self.renewal_needed.notify_one();
        }
        state.used_at = now;
        (state, now)
    }

    /// Returns whether the cache can be used.
    #[must_use]
    pub fn status(&self) -> CacheStatus {
        let state = self.state.lock();
        let now = Self::now();
        if state.policy != CachePolicy::Leases {
            CacheStatus::Unleased
        } else if now < state.table.term_end() {
            CacheStatus::Leased
        } else if state.is_idle(now) {
            CacheStatus::Idle
        } else {
            CacheStatus::Lost(now - state.used_since.max(state.table.term_end()))
        }
    }

    /// Whether responses are cached at all.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.state.lock().policy != CachePolicy::Nothing
    }

    /// Runs `f` on the tables. This does not keep the client from becoming idle.
    pub(crate) fn inspect<R>(&self, f: impl FnOnce(&LeaseCache) -> R) -> R {
        f(&self.state.lock().table)
    }

    /// Runs `f` on the tables with the current time. No recall is applied meanwhile.
    pub(crate) fn update<R>(&self, f: impl FnOnce(&mut LeaseCache, Duration) -> R) -> R {
        let (mut state, now) = self.lock_for_use();
        f(&mut state.table, now)
    }

    // Reads

    /// Returns the attributes of an inode.
    #[must_use]
    pub fn attr(&self, ino: InodeId) -> Option<Leased<Attr>> {
        let (mut state, now) = self.lock_for_use();
        let Leased { value, remaining } = state.table.attr(ino, now)?;
        let value = value.clone();
        Some(Leased { value, remaining })
    }

    /// Like [`Self::attr`], but the times and the number of links of a directory may be outdated.
    #[must_use]
    pub fn permissions(&self, ino: InodeId) -> Option<Attr> {
        let (mut state, now) = self.lock_for_use();
        state.table.permissions(ino, now).cloned()
    }

    /// Returns the directory whose lease covers the attributes of `ino`.
    #[must_use]
    pub fn covering_directory(&self, ino: InodeId) -> Option<InodeId> {
        self.inspect(|table| table.covering_directory(ino))
    }

    /// Whether the names of `dir` are leased one by one, because many clients change it.
    #[must_use]
    pub fn is_contended(&self, dir: InodeId) -> bool {
        self.inspect(|table| table.is_contended(dir))
    }

    /// Whether another client has recently changed a name in `dir`, which this client has leased.
    #[must_use]
    pub fn is_shared(&self, dir: InodeId) -> bool {
        self.inspect(|table| table.is_shared(dir, Self::now()))
    }

    /// Returns the attributes of an inode if their next change will be recalled, even if the client
    /// is idle. This does not keep the client from becoming idle.
    #[must_use]
    pub fn followed_attr(&self, ino: InodeId) -> Option<Attr> {
        self.state.lock().table.followed_attr(ino).cloned()
    }

    /// Returns the inode of a name, which is `None` if the name does not exist.
    #[must_use]
    pub fn entry(&self, dir: InodeId, name: &[u8]) -> Option<Leased<Option<InodeId>>> {
        let (mut state, now) = self.lock_for_use();
        let Leased { value, remaining } = state.table.entry(dir, name, now)?;
        let value = value.map(|target| target.ino);
        Some(Leased { value, remaining })
    }

    /// Returns the attributes of a name, which are `None` if the name does not exist.
    #[must_use]
    pub fn lookup(&self, dir: InodeId, name: &[u8]) -> Option<Option<Attr>> {
        let (mut state, now) = self.lock_for_use();
        match state.table.entry(dir, name, now)?.value {
            Some(target) => Some(Some(state.table.attr(target.ino, now)?.value.clone())),
            None => Some(None),
        }
    }

    /// If `dir` is leased and only partly listed, returns the name after which its listing must
    /// continue.
    #[must_use]
    pub fn unlisted_after(&self, dir: InodeId) -> Option<Vec<u8>> {
        let (mut state, now) = self.lock_for_use();
        state.table.unlisted_after(dir, now).map(<[u8]>::to_vec)
    }

    /// Finds where a listing must start to fetch the missing attributes of `name` and of the
    /// entries just before it, going back at most `limit` entries. Returns the name after which to
    /// start, or `None` if `name` has not been listed.
    #[must_use]
    pub fn start_of_gap(&self, dir: InodeId, name: &[u8], limit: usize) -> Option<Vec<u8>> {
        let state = self.state.lock();
        state
            .table
            .start_of_gap(dir, name, limit)
            .map(<[u8]>::to_vec)
    }

    pub(crate) fn page(
        &self,
        dir: InodeId,
        after: &[u8],
        limit: usize,
        with_attrs: bool,
    ) -> Option<DirPage> {
        let (mut state, now) = self.lock_for_use();
        let page = state.table.page(dir, after, limit, now)?;
        let mut entries = Vec::with_capacity(page.entries.len());
        for (name, EntryTarget { ino, kind }) in page.entries {
            let attr = if with_attrs {
                Some(state.table.attr(ino, now)?.value.clone())
            } else {
                None
            };
            entries.push(DirEntry {
                name: name.to_vec(),
                ino,
                kind,
                attr,
            });
        }
        Some(DirPage {
            entries,
            end: page.is_last,
            parent: page.parent,
        })
    }

    pub(crate) fn layout(&self, ino: InodeId) -> Option<FileLayout> {
        let (mut state, now) = self.lock_for_use();
        let layout = state.table.layout(ino, now)?;
        (layout.age() < LAYOUT_AGE_MAX).then(|| layout.clone())
    }

    /// See [`CacheTable::layout_batch`].
    pub(crate) fn layout_batch(&self, ino: InodeId, limit: usize) -> Vec<InodeId> {
        let (mut state, now) = self.lock_for_use();
        state.table.layout_batch(ino, limit, now)
    }

    pub(crate) fn xattr(&self, ino: InodeId, name: &[u8]) -> Option<Option<Vec<u8>>> {
        self.update(|table, now| Some(table.xattr(ino, name, now)?.map(<[u8]>::to_vec)))
    }

    pub(crate) fn xattr_names(&self, ino: InodeId) -> Option<Vec<Vec<u8>>> {
        self.update(|table, now| table.xattr_names(ino, now).map(<[_]>::to_vec))
    }

    // Responses

    /// Records the state of the cache before a request whose response is going to be cached. The
    /// ticket later shows whether a recall or a change has overtaken the response.
    pub(crate) fn ticket(&self) -> CacheTicket {
        Self::ticket_of(&self.state.lock())
    }

    fn ticket_of(state: &CacheState) -> CacheTicket {
        CacheTicket {
            holder: state.holder,
            policy: state.policy,
            stamp: state.table.stamp(),
            sent_at: Self::now(),
            term_end: state.table.term_end(),
            had_logged: state.table.has_logged(),
        }
    }

    /// Whether the response to a request may lack a change of `inodes` that was logged before it.
    pub(crate) fn may_lack_changes(
        &self,
        ticket: CacheTicket,
        mut inodes: impl Iterator<Item = InodeId>,
    ) -> bool {
        ticket.had_logged
            && self.inspect(|table| inodes.any(|ino| table.may_lack_change(ino, ticket.stamp)))
    }

    /// Stores attributes with the field `lease` of their response.
    pub(crate) fn insert_attr(&self, ticket: CacheTicket, attr: &Attr, lease: u64) {
        insert_attr(&mut self.state.lock().table, ticket, None, attr, lease);
    }

    /// Stores the result of a lookup: the attributes with their lease, unless the name is absent.
    pub(crate) fn insert_lookup(
        &self,
        ticket: CacheTicket,
        (dir, name): (InodeId, &[u8]),
        found: Option<(&Attr, u64)>,
        is_leased: bool,
    ) {
        let table = &mut self.state.lock().table;
        if let Some(validity) = ticket.validity(dir, is_leased) {
            let target = found.map(|(attr, _)| EntryTarget {
                ino: attr.ino,
                kind: attr.kind,
            });
            table.insert_entry((dir, name), target, validity, ticket.stamp, Self::now());
        }
        if let Some((attr, lease)) = found {
            insert_attr(table, ticket, Some(dir), attr, lease);
        }
    }

    /// Stores what the response to a lookup has under brief leases.
    pub(crate) fn insert_brief_lookup(
        &self,
        ticket: CacheTicket,
        (dir, name): (InodeId, &[u8]),
        found: Option<&Attr>,
        leases: v1::BriefLeases,
    ) {
        let table = &mut self.state.lock().table;
        let validity = Validity::Brief(ticket.term_end);
        let now = Self::now();
        if leases.name {
            let target = found.map(|attr| EntryTarget {
                ino: attr.ino,
                kind: attr.kind,
            });
            table.insert_entry((dir, name), target, validity, ticket.stamp, now);
        }
        if let Some(claim) = leases.name_claim {
            table.insert_exclusive_name((dir, name), claim.into(), ticket.stamp);
        }
        if let Some(attr) = found.filter(|_| leases.attr) {
            let key = LeaseKey::Inode(attr.ino);
            table.insert_attr(attr.clone(), key, validity, ticket.stamp, now);
        }
    }

    /// Stores the attributes of a directory under a brief lease on its permissions.
    pub(crate) fn insert_permissions(&self, ticket: CacheTicket, attr: &Attr) {
        let table = &mut self.state.lock().table;
        table.insert_permissions(attr.clone(), ticket.term_end, ticket.stamp);
    }

    /// Stores the page after the name `after` in `dir`. `leases` has one element for each entry.
    pub(crate) fn insert_page(
        &self,
        ticket: CacheTicket,
        (dir, after): (InodeId, &[u8]),
        page: &DirPage,
        leases: &[u64],
        is_leased: bool,
    ) {
        let Some(validity) = ticket.validity(dir, is_leased) else {
            return;
        };
        let entries = page.entries.iter().map(|entry| {
            let target = EntryTarget {
                ino: entry.ino,
                kind: entry.kind,
            };
            (Arc::from(entry.name.as_slice()), target)
        });
        let names = CachedPage {
            entries: entries.collect(),
            is_last: page.end,
            parent: page.parent,
        };
        let table = &mut self.state.lock().table;
        table.insert_page((dir, after), &names, validity, ticket.stamp, Self::now());
        for (entry, lease) in page.entries.iter().zip(leases) {
            if let Some(attr) = &entry.attr {
                insert_attr(table, ticket, Some(dir), attr, *lease);
            }
        }
    }

    /// Stores a layout if its attributes are cached.
    pub(crate) fn insert_layout(&self, layout: &FileLayout) {
        let table = &mut self.state.lock().table;
        table.insert_layout(layout.attr(), layout.clone(), layout.memory_bytes());
    }

    /// See [`CacheTable::insert_xattr`].
    pub(crate) fn insert_xattr(&self, attr: &Attr, name: &[u8], value: Option<&[u8]>) {
        self.state.lock().table.insert_xattr(attr, name, value);
    }

    /// See [`CacheTable::insert_xattr_names`].
    pub(crate) fn insert_xattr_names(&self, attr: &Attr, names: &[Vec<u8>]) {
        self.state.lock().table.insert_xattr_names(attr, names);
    }

    /// Prepares for sending a mutation with this footprint.
    pub(crate) fn begin_change(&self, footprint: &Footprint) -> OwnChange<'_> {
        let mut state = self.state.lock();
        let mut change = OwnChange {
            cache: self,
            ticket: Self::ticket_of(&state),
            names: Vec::new(),
            inodes: Vec::new(),
            hidden: Vec::new(),
            // The sender of a batch updates the cache itself.
            is_resolved: state.policy == CachePolicy::Nothing
                || footprint.atomicity() == Atomicity::LogPrefix,
        };
        if change.is_resolved {
            return change;
        }
        let table = &mut state.table;
        change.names = footprint.changed_names();
        change.inodes.extend(footprint.changed_inodes());
        // The names and inodes that a mutation changes are hidden from reads of the cache while it
        // is in flight. A commit hides nothing, because the client already shows the new content,
        // and keeps using the file.
        if footprint.atomicity() == Atomicity::Whole {
            let now = change.ticket.sent_at;
            let relinked = footprint
                .relinked_inodes(|dir, name| Some(table.entry(dir, name, now)?.value?.ino));
            change.inodes.extend(relinked);
            let names = change.names.iter().cloned().map(Target::Name);
            let inodes = change.inodes.iter().copied().map(Target::Inode);
            change.hidden = names.chain(inodes).collect();
            table.begin_change(&change.hidden);
        }
        // This mutation links or moves an inode into a directory. Another client may be changing
        // that inode right now, and its change has recalled only the directory in which it found
        // the inode. So give up the exclusive lease on the new directory, and decide no changes
        // there locally until the response confirms the lease.
        let is_within_directory = footprint
            .renamed_between()
            .is_some_and(|[from, to]| from == to);
        for name in footprint.names() {
            if matches!(name.new, NewEntry::Linked | NewEntry::Moved) && !is_within_directory {
                table.set_exclusive(name.entry.dir, None, change.ticket.stamp);
            }
        }
        change
    }

    /// Updates the cache from the response to a batch that was sent with `ticket`. `changes` are
    /// the changes that the leader has applied.
    pub(crate) fn finish_batch<'a>(
        &self,
        ticket: CacheTicket,
        changes: impl Iterator<Item = &'a LoggedTargets>,
        response: &v1::MutateResponse,
    ) {
        let table = &mut self.state.lock().table;
        let mut targets = BTreeSet::new();
        let mut new_dirs = Vec::new();
        let mut new_files = Vec::new();
        for change in changes {
            table.end_logged(&change.targets);
            targets.extend(&change.targets);
            match change.created {
                Some(EntryTarget {
                    ino,
                    kind: FileKind::Directory,
                }) => new_dirs.push(ino),
                Some(EntryTarget {
                    ino,
                    kind: FileKind::File,
                }) => new_files.push(ino),
                Some(_) | None => {}
            }
        }
        let mut dirs = BTreeSet::new();
        let mut names = Vec::new();
        let mut inodes = Vec::new();
        for target in targets {
            if let Target::Name(name) = target {
                dirs.insert(name.dir);
            }
            match target {
                _ if table.is_logged(target) => {}
                Target::Name(name) => names.push(name.clone()),
                Target::Inode(ino) | Target::Permissions(ino) => inodes.push(*ino),
            }
        }
        replace_names(table, &names, response, ticket.stamp);
        replace_inodes(table, inodes.iter().copied(), response, ticket.stamp);
        // The cached attributes of a new file date from when its creation was logged, and may lack
        // its last writes.
        for ino in new_files {
            if table.is_logged(&Target::Inode(ino)) {
                table.invalidate_attr(ino);
            }
        }
        dirs.extend(&new_dirs);
        replace_exclusive(table, dirs, response, ticket.stamp);
        for dir in new_dirs {
            table.end_uncreated(dir);
            let mut leases = response.exclusive_leases.iter().filter_map(exclusive_lease);
            if !leases.any(|(leased, lease)| {
                leased == dir && lease.claim.epoch == DirectoryClaim::FIRST_EPOCH
            }) {
                table.apply(&Recall::Directory(dir));
            }
        }
    }

    /// Gives up all leases, because the client does not know what its own changes have done.
    /// `dropped` are logged changes that will never be applied.
    pub(crate) fn give_up<'a>(&self, dropped: impl Iterator<Item = &'a LoggedTargets>) {
        let mut state = self.state.lock();
        for change in dropped {
            state.table.end_logged(&change.targets);
            if let Some(created) = change.created {
                state.table.end_uncreated(created.ino);
            }
        }
        state.table.reset();
        state.holder = None;
        self.renewal_needed.notify_one();
    }

    // The holder

    pub(crate) fn set_policy(&self, policy: CachePolicy) {
        let mut state = self.state.lock();
        state.policy = policy;
        state.holder = None;
        state.table.reset();
    }

    pub(crate) fn holder(&self) -> Option<HolderId> {
        self.state.lock().holder
    }

    /// Whether the client should have a term.
    pub(crate) fn wants_term(&self) -> bool {
        let state = self.state.lock();
        state.policy == CachePolicy::Leases && !state.is_idle(Self::now())
    }

    /// Completes when an idle cache is used, or the holder is given up.
    pub(crate) async fn renewal_needed(&self) {
        self.renewal_needed.notified().await;
    }

    /// Returns the time for which the current term still lasts.
    pub(crate) fn remaining_term(&self) -> Duration {
        let state = self.state.lock();
        state.table.term_end().saturating_sub(Self::now())
    }

    /// Returns how long it takes until all terms so far have ended, including those of earlier
    /// holders.
    pub(crate) fn previous_term(&self) -> Duration {
        let state = self.state.lock();
        state.last_term_end.saturating_sub(Self::now())
    }

    /// Applies the response to a renewal that was sent as the holder `sent_as`. Returns false if
    /// that holder was given up in the meantime.
    pub(crate) fn renewed(
        &self,
        sent_as: Option<HolderId>,
        holder: HolderId,
        recalls: &[Recall],
        term_end: Option<Duration>,
    ) -> bool {
        let mut state = self.state.lock();
        if state.holder != sent_as {
            return false;
        }
        if state.holder.replace(holder) != Some(holder) {
            state.table.reset();
        }
        for recall in recalls {
            state.table.apply(recall);
        }
        if let Some(end) = term_end {
            state.table.begin_term(end);
            state.last_term_end = state.last_term_end.max(end);
        }
        true
    }
}

/// Stores attributes with the field `lease` of their response. `dir` is the directory in which they
/// were found.
fn insert_attr(
    table: &mut LeaseCache,
    ticket: CacheTicket,
    dir: Option<InodeId>,
    attr: &Attr,
    wire_lease: u64,
) {
    let granted = lease(attr.ino, wire_lease);
    let Some(validity) = ticket.validity(attr.ino, granted.is_some()) else {
        return;
    };
    // A directory without a lease still groups its files for prefetching.
    let unleased_dir = dir.filter(|dir| ticket.validity(*dir, false).is_some());
    let key = granted
        .or(unleased_dir.map(LeaseKey::Directory))
        .unwrap_or(LeaseKey::Inode(attr.ino));
    let now = MetadataCache::now();
    table.insert_attr(attr.clone(), key, validity, ticket.stamp, now);
}

/// Updates `names` from the response to a mutation of this client. A name that the response does
/// not lease is invalidated.
fn replace_names(
    table: &mut LeaseCache,
    names: &[DentryName],
    response: &v1::MutateResponse,
    stamp: CacheStamp,
) {
    let leased = response.leased_names.iter();
    let leased: BTreeMap<_, _> = leased
        .map(|name| ((name.parent, &name.name[..]), name))
        .collect();
    for name in names {
        match leased
            .get(&(name.dir.0, &*name.name))
            .copied()
            .and_then(entry_target)
        {
            Some(target) => table.replace_entry(name, target, stamp),
            None => table.invalidate_name(name),
        }
    }
}

/// Like [`replace_names`], for attributes.
fn replace_inodes(
    table: &mut LeaseCache,
    inodes: impl Iterator<Item = InodeId>,
    response: &v1::MutateResponse,
    stamp: CacheStamp,
) {
    let changed = response.changed_inodes.iter();
    let changed: BTreeMap<_, _> = changed.map(|inode| (InodeId(inode.ino), inode)).collect();
    for ino in inodes {
        let leased = changed.get(&ino).and_then(|changed| {
            Some((
                Attr::try_from(changed.attr?).ok()?,
                lease(ino, changed.lease)?,
            ))
        });
        match leased {
            Some((attr, key)) => table.replace_attr(attr, key, stamp),
            None => table.invalidate_attr(ino),
        }
    }
}

/// Like [`replace_names`], for the exclusive leases on `dirs`.
fn replace_exclusive(
    table: &mut LeaseCache,
    dirs: BTreeSet<InodeId>,
    response: &v1::MutateResponse,
    stamp: CacheStamp,
) {
    let leases: BTreeMap<_, _> = response
        .exclusive_leases
        .iter()
        .filter_map(exclusive_lease)
        .collect();
    let writes_behind = |lease: Option<ExclusiveLease>| {
        lease.is_some_and(|lease| lease.mode == ExclusiveMode::WriteBehind)
    };
    let mut is_withdrawn = false;
    for dir in dirs {
        let lease = leases.get(&dir).copied();
        is_withdrawn |=
            writes_behind(table.set_exclusive(dir, lease, stamp)) && !writes_behind(lease);
    }
    // The leader may have withdrawn write-behind because the quota is running out. That would
    // concern the other directories too, so end all exclusive leases.
    if is_withdrawn {
        table.end_exclusive();
    }
}

/// What a logged change has changed in the cache.
#[derive(Default)]
pub(crate) struct LoggedTargets {
    pub(crate) targets: Vec<Target>,
    pub(crate) created: Option<EntryTarget>,
}

/// A mutation of this client that is in flight. The leader sends no recalls to a client for its own
/// changes, so the cache must be updated from the response. If this value is dropped without
/// `finish`, the outcome is unknown, and the client gives up all its leases.
pub(crate) struct OwnChange<'a> {
    cache: &'a MetadataCache,
    ticket: CacheTicket,
    names: Vec<DentryName>,
    inodes: Vec<InodeId>,
    hidden: Vec<Target>,
    is_resolved: bool,
}

impl OwnChange<'_> {
    pub(crate) fn holder(&self) -> Option<HolderId> {
        self.ticket.holder()
    }

    /// Updates the cache from the response, or from `None` if the mutation was rejected.
    pub(crate) fn finish(mut self, response: Option<&v1::MutateResponse>) {
        if std::mem::replace(&mut self.is_resolved, true) {
            return;
        }
        let stamp = self.ticket.stamp;
        let is_applied = response.is_some();
        let rejected = v1::MutateResponse::default();
        let response = response.unwrap_or(&rejected);
        let table = &mut self.cache.state.lock().table;
        table.end_change(&self.hidden);

        replace_names(table, &self.names, response, stamp);
        // If the mutation was retried, `changed_inodes` lists what the request would change now,
        // whereas `attr` and `replaced` are what it did change. Update all of them.
        let named = response.attr.iter().chain(&response.replaced);
        let affected = self
            .inodes
            .iter()
            .copied()
            .chain(self.names.iter().map(|name| name.dir))
            .chain(named.map(|attr| InodeId(attr.ino)))
            .chain(
                response
                    .changed_inodes
                    .iter()
                    .map(|inode| InodeId(inode.ino)),
            );
        let affected: BTreeSet<_> = affected.collect();
        replace_inodes(table, affected.iter().copied(), response, stamp);
        let mut dirs: BTreeSet<_> = self.names.iter().map(|name| name.dir).collect();
        for ino in affected.difference(&dirs) {
            table.forget_parent(*ino);
        }
        let created = match (&response.attr, self.names.as_slice()) {
            (Some(dir), [name]) if response.is_directory_leased => Some(v1::LeasedDirectory {
                dir: dir.ino,
                parent: name.dir.0,
                is_empty: true,
            }),
            _ => None,
        };
        for leased in response.leased_directories.iter().chain(&created) {
            let dir = InodeId(leased.dir);
            let page = CachedPage {
                entries: Vec::new(),
                is_last: leased.is_empty,
                parent: InodeId(leased.parent),
            };
            table.insert_page(
                (dir, b""),
                &page,
                Validity::Term,
                stamp,
                self.ticket.sent_at,
            );
            dirs.insert(dir);
        }
        if is_applied {
            replace_exclusive(table, dirs, response, stamp);
        }
    }
}

impl Drop for OwnChange<'_> {
    fn drop(&mut self) {
        if self.is_resolved {
            return;
        }
        self.cache.give_up(std::iter::empty());
        self.cache.state.lock().table.end_change(&self.hidden);
    }
}

/// Returns `None` if the kind is unknown.
fn entry_target(name: &v1::LeasedName) -> Option<Option<EntryTarget>> {
    let target = EntryTarget {
        ino: InodeId(name.ino),
        kind: convert::kind(name.kind).ok()?,
    };
    Some((name.ino != 0).then_some(target))
}
