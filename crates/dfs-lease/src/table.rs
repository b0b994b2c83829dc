//! The leader's side of the protocol.
//!
//! A change takes these steps. The metadata is read between them, so never under the table's lock.
//!
//! 1. [`LeaseTable::begin_change`] stops grants on the names. The caller has locked them, so that they
//!    keep referring to the same inodes.
//! 2. [`LeaseTable::add_inodes`] stops grants on the inodes, so that their leases stay where they are.
//!    [`LeaseTable::visit`] recalls the exclusive leases on their directories. If there were any, the
//!    names may refer to other inodes afterwards, and this step is repeated.
//! 3. [`LeaseTable::recall`] queues the recalls, and [`LeaseTable::poll_wait`] says when they are done.
//! 4. The change is proposed and applied, and [`LeaseTable::end_change`] allows grants again.
//!
//! Administrative commands and background work do not know their targets in advance. Whatever was not
//! announced is recalled when it has been applied, by [`LeaseTable::applied`].

mod account;
mod changes;
mod contention;
mod exclusive;
mod holder;
mod names;
mod shortage;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dfs_types::{CredentialId, InodeId, SessionId, SubvolumeId, commit::LOCAL_RESERVATIONS_MAX};

use self::{
    account::CredentialAccount,
    changes::ChangeTracker,
    contention::{ContentionTracker, Withdrawal},
    exclusive::ExclusiveTracker,
    holder::Holder,
    shortage::ShortageTracker,
};
pub use self::{
    changes::{ChangeId, ChangeOrigin, ReadStamp},
    exclusive::Lapse,
    holder::{HolderOwner, HolderStats, RecallBatch},
    names::NameFate,
};
use crate::{DentryName, ExclusiveMode, HolderId, LEASE_TERM, LeaseKey, Recall, Target};

/// Number of recalls that one change queues, beyond one for each lease. Further leases are revoked and
/// outwaited, which bounds the time for which the change locks the table.
const RECALLS_PER_CHANGE_MAX: usize = 1 << 14;
/// Number of unacknowledged recalls of one restricted credential, beyond which its holders are retired.
const QUEUED_PER_CREDENTIAL_MAX: usize = 1 << 18;

/// Number of leases on a directory and its files from which a directory is not leased for write-behind.
const READER_LEASES_MAX: usize = 1024;

/// Maximum numbers of leases. One takes about 120 bytes.
///
/// From seven eighths of `total` or `per_credential` on, the largest users lose leases, so that a client
/// that comes later finds room.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LeaseLimits {
    /// Of all holders together.
    pub total: usize,
    /// Of the holders of one restricted credential.
    pub per_credential: usize,
    /// Of one holder. From three quarters of it on, each new lease ends an older one.
    pub per_holder: usize,
}

impl Default for LeaseLimits {
    fn default() -> Self {
        Self {
            total: 1 << 19,
            per_credential: 1 << 17,
            per_holder: 1 << 16,
        }
    }
}

/// Totals of one leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseStats {
    /// Number of leases.
    pub leases: u64,
    /// Number of directories that are leased exclusively.
    pub exclusive: u64,
    /// Number of holders whose term has not ended.
    pub active_holders: u64,
    /// Number of holders that have used up their share of a crowded table.
    pub limited_holders: u64,
    /// For how long many clients have been refused leases for that reason, in every minute.
    pub shortage: Duration,
    /// Number of directories, files and names that are contended.
    pub contended: u64,
    /// Number of recalls so far.
    pub recalls: u64,
    /// Total time for which changes have waited for holders.
    pub delay: Duration,
}

/// A recall that has to take effect.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct AwaitedRecall {
    position: u64,
    deadline: Duration,
}

/// The recalls that one change waits for.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RecallWait {
    origin: Option<ChangeOrigin>,
    /// The change that may be proposed afterwards.
    change: Option<ChangeId>,
    since: Duration,
    /// The end of the leases that were revoked instead of recalling each of their targets.
    not_before: Duration,
    awaited: BTreeMap<HolderId, AwaitedRecall>,
    /// The holders that were awaited, by their lease.
    costs: BTreeMap<LeaseKey, BTreeSet<HolderId>>,
}

impl RecallWait {
    fn new(origin: Option<ChangeOrigin>, now: Duration) -> Self {
        Self {
            origin,
            change: None,
            since: now,
            not_before: Duration::ZERO,
            awaited: BTreeMap::new(),
            costs: BTreeMap::new(),
        }
    }

    fn add(&mut self, holder: HolderId, recall: AwaitedRecall) {
        let known = self.awaited.entry(holder).or_insert(recall);
        known.position = known.position.max(recall.position);
        known.deadline = known.deadline.max(recall.deadline);
    }
}

/// The recalls of exclusive leases that one access waits for.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ExclusiveWait {
    /// The session and the credential that are delayed. A reader may have no session.
    session: Option<SessionId>,
    credential: Option<CredentialId>,
    since: Duration,
    /// The sessions, each with the serial number of its tenure.
    awaited: Vec<(SessionId, u64)>,
}

impl ExclusiveWait {
    /// Whether there is nothing to wait for.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.awaited.is_empty()
    }
}

/// The leases that one leader has granted.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct LeaseTable {
    limits: LeaseLimits,
    last_holder: HolderId,
    holders: BTreeMap<HolderId, Holder>,
    /// The newest holder of each session. Its earlier ones are retired.
    by_session: BTreeMap<SessionId, HolderId>,
    by_key: BTreeSet<(LeaseKey, HolderId)>,
    accounts: BTreeMap<CredentialId, CredentialAccount>,
    /// The number of leases that a restricted credential may have at present.
    credential_limit: usize,
    /// The sessions that may have a term from an earlier leader, and when it ends at the latest.
    inherited: BTreeMap<SessionId, Duration>,
    changes: ChangeTracker,
    contention: ContentionTracker,
    shortage: ShortageTracker,
    exclusive: ExclusiveTracker,
    /// The number of administrative commands in progress, during which no exclusive lease is granted.
    exclusive_pauses: u32,
    /// The sole directory of each file that is leased by itself.
    parents: BTreeMap<InodeId, InodeId>,
    /// The inverse of `parents`.
    children: BTreeSet<(InodeId, InodeId)>,
    /// The recalls of changes that were not announced, by the session that made them.
    unannounced: BTreeMap<Option<SessionId>, RecallWait>,
    /// The holders that have new recalls.
    notified: BTreeSet<HolderId>,
    recalls: u64,
    delay: Duration,
}

impl LeaseTable {
    /// Creates the table of a leader that was elected before `now`, when `sessions` existed. Holder
    /// ids count up from `incarnation`, which must exceed those of earlier leaders.
    #[must_use]
    pub fn new(
        limits: LeaseLimits,
        incarnation: u64,
        sessions: impl IntoIterator<Item = SessionId>,
        now: Duration,
    ) -> Self {
        Self {
            limits,
            last_holder: HolderId(incarnation),
            holders: BTreeMap::new(),
            by_session: BTreeMap::new(),
            by_key: BTreeSet::new(),
            accounts: BTreeMap::new(),
            credential_limit: limits.per_credential,
            inherited: sessions
                .into_iter()
                .map(|id| (id, now + LEASE_TERM))
                .collect(),
            changes: ChangeTracker::default(),
            contention: ContentionTracker::default(),
            shortage: ShortageTracker::default(),
            exclusive: ExclusiveTracker::default(),
            exclusive_pauses: 0,
            parents: BTreeMap::new(),
            children: BTreeSet::new(),
            unannounced: BTreeMap::new(),
            notified: BTreeSet::new(),
            recalls: 0,
            delay: Duration::ZERO,
        }
    }

    // Holders

    /// Returns the holder of a client. That is `known` if it is still valid, and otherwise a new one
    /// without leases. The client's earlier terms end by `previous_term_end`.
    pub fn register(
        &mut self,
        owner: HolderOwner,
        known: Option<HolderId>,
        previous_term_end: Duration,
    ) -> HolderId {
        if let Some(end) = self.inherited.get_mut(&owner.session) {
            *end = previous_term_end.min(*end);
        }
        if let Some(&id) = self.by_session.get(&owner.session)
            && let Some(holder) = self.holders.get_mut(&id)
        {
            if known == Some(id) && !holder.is_retired() {
                return id;
            }
            holder.retire();
            self.exclusive
                .retire_holder(owner.session, holder.term_end());
            self.notified.insert(id);
            if holder.lease_count() == 0 {
                self.holders.remove(&id);
            }
        }
        self.last_holder.0 += 1;
        self.holders.insert(self.last_holder, Holder::new(owner));
        self.by_session.insert(owner.session, self.last_holder);
        self.forward_exclusive_recall(owner.session);
        self.last_holder
    }

    /// Records that `session` is alive, so that a recall of its exclusive leases keeps waiting.
    pub fn record_contact(&mut self, session: SessionId, now: Duration) {
        self.exclusive.record_contact(session, now);
    }

    /// Whether `id` is a valid holder of `credential`.
    #[must_use]
    pub fn is_held_by(&self, id: HolderId, credential: CredentialId) -> bool {
        let holder = self.holders.get(&id).filter(|holder| !holder.is_retired());
        holder.is_some_and(|holder| holder.owner().credential == credential)
    }

    /// Begins a new term, unless the credential is suspended. The leadership must be confirmed after
    /// the request has arrived.
    pub fn begin_term(&mut self, id: HolderId, now: Duration) -> bool {
        let Some(holder) = self.holders.get_mut(&id) else {
            return false;
        };
        let account = self.accounts.get(&holder.owner().credential);
        if holder.is_retired() || account.is_some_and(|account| account.is_suspended(now)) {
            return false;
        }
        holder.begin_term(now);
        true
    }

    /// Records that the recalls of a holder up to `position` have taken effect.
    pub fn acknowledge(&mut self, id: HolderId, position: u64) {
        if let Some(holder) = self.holders.get_mut(&id) {
            let owner = holder.owner();
            let ended = holder.acknowledge(position);
            self.unindex(id, owner.credential, ended);
            self.forward_exclusive_recall(owner.session);
        }
    }

    /// Records that the kernel of a holder has nothing under its revoked lease on `dir`, as of the recalls that
    /// it has acknowledged. Changes there would otherwise keep recalling it until its term ends.
    pub fn release(&mut self, id: HolderId, dir: InodeId) {
        let key = LeaseKey::Directory(dir);
        if let Some(holder) = self.holders.get_mut(&id)
            && holder.release(key)
        {
            let credential = holder.owner().credential;
            self.unindex(id, credential, [key]);
        }
    }

    /// Returns the recalls to send to a holder, or `None` if it has to register again.
    #[must_use]
    pub fn batch(&self, id: HolderId) -> Option<RecallBatch> {
        self.holders.get(&id)?.batch()
    }

    /// Returns the holders whose [`Self::batch`] has changed since the last call.
    pub fn take_notified(&mut self) -> BTreeSet<HolderId> {
        std::mem::take(&mut self.notified)
    }

    /// Ends one lease of a holder.
    pub fn revoke(&mut self, id: HolderId, key: LeaseKey) {
        if let Some(holder) = self.holders.get_mut(&id) {
            holder.revoke(key);
            self.notified.insert(id);
        }
    }

    /// Forgets the leases of a client that has closed its session, and so has stopped using them.
    pub fn close_session(&mut self, session: SessionId) {
        self.inherited.remove(&session);
        self.exclusive.end(session);
        if let Some(id) = self.by_session.remove(&session) {
            self.remove_holder(id);
        }
    }

    fn remove_holder(&mut self, id: HolderId) {
        if let Some(holder) = self.holders.remove(&id) {
            self.unindex(id, holder.owner().credential, holder.keys());
            self.notified.insert(id);
        }
    }

    fn index(&mut self, id: HolderId, credential: CredentialId, key: LeaseKey) {
        if self.by_key.insert((key, id)) {
            self.accounts.entry(credential).or_default().add_lease();
        }
    }

    fn unindex(
        &mut self,
        id: HolderId,
        credential: CredentialId,
        keys: impl IntoIterator<Item = LeaseKey>,
    ) {
        for key in keys {
            if self.by_key.remove(&(key, id)) {
                self.accounts.entry(credential).or_default().remove_lease();
            }
            match key {
                LeaseKey::Directory(dir) => self.exclusive.release(dir, id),
                LeaseKey::Inode(ino) if !self.is_leased(key) => self.set_parent(ino, None),
                LeaseKey::Inode(_) | LeaseKey::Name(..) | LeaseKey::Permissions(_) => {}
            }
        }
    }

    fn set_parent(&mut self, ino: InodeId, parent: Option<InodeId>) {
        if let Some(previous) = self.parents.remove(&ino) {
            self.children.remove(&(previous, ino));
        }
        if let Some(parent) = parent {
            self.parents.insert(ino, parent);
            self.children.insert((parent, ino));
        }
    }

    /// Whether any holder may cache names or permissions of `dir`.
    #[must_use]
    pub fn is_directory_leased(&self, dir: InodeId) -> bool {
        self.leases_of_directory(dir).next().is_some()
    }

    /// Whether another session than `session` has `dir` exclusively, or has a term and a lease on its names.
    #[must_use]
    pub fn is_used_by_others(&self, dir: InodeId, session: SessionId, now: Duration) -> bool {
        self.exclusive
            .owner(dir)
            .is_some_and(|(owner, _)| owner != session)
            || self.is_contended(dir, now)
            || self.leases_of_directory(dir).any(|(key, id)| {
                let holder = self.holders.get(&id);
                holder.is_some_and(|holder| {
                    holder.owner().session != session && now < holder.lease_end(key)
                })
            })
    }

    /// Returns the leases on `dir`, on single names in it and on its permissions.
    fn leases_of_directory(&self, dir: InodeId) -> impl Iterator<Item = (LeaseKey, HolderId)> {
        let ranges = [
            (LeaseKey::Directory(dir), LeaseKey::Directory(dir)),
            (LeaseKey::Permissions(dir), LeaseKey::Permissions(dir)),
            (LeaseKey::Name(dir, 0), LeaseKey::Name(dir, u32::MAX)),
        ];
        ranges.into_iter().flat_map(|(first, last)| {
            let range = (first, HolderId(0))..=(last, HolderId(u64::MAX));
            self.by_key.range(range).copied()
        })
    }

    fn is_leased(&self, key: LeaseKey) -> bool {
        let range = (key, HolderId(0))..=(key, HolderId(u64::MAX));
        self.by_key.range(range).next().is_some()
    }

    fn holders_of(&self, key: LeaseKey) -> Vec<HolderId> {
        let range = (key, HolderId(0))..=(key, HolderId(u64::MAX));
        self.by_key.range(range).map(|(_, id)| *id).collect()
    }

    /// Frees what has ended, and retires the holders whose session no longer exists.
    pub fn tick(&mut self, has_session: impl Fn(SessionId) -> bool, now: Duration) {
        let mut queued: BTreeMap<CredentialId, usize> = BTreeMap::new();
        for id in self.holders.keys().copied().collect::<Vec<_>>() {
            let Some(holder) = self.holders.get_mut(&id) else {
                continue;
            };
            let owner = holder.owner();
            let queued = queued.entry(owner.credential).or_default();
            *queued += holder.queue_len();
            let is_excessive = owner.is_restricted
                && holder.queue_len() > 0
                && *queued > QUEUED_PER_CREDENTIAL_MAX;
            if is_excessive || !has_session(owner.session) {
                holder.retire();
            }
            if holder.is_retired() && holder.term_end() <= now {
                self.remove_holder(id);
            } else {
                let ended = holder.expire(now);
                self.unindex(id, owner.credential, ended);
            }
        }
        self.assign_shares();
        let holders = &self.holders;
        self.by_session.retain(|_, id| holders.contains_key(id));
        self.accounts.retain(|_, account| !account.is_unused(now));
        self.inherited.retain(|_, end| now < *end);
        self.unannounced.retain(|_, wait| {
            wait.awaited.retain(|_, recall| now < recall.deadline);
            !wait.awaited.is_empty()
        });
        self.changes.expire(now);
        self.contention.expire(now);
        self.exclusive.expire(has_session, now);
        for session in self.exclusive.sessions().collect::<Vec<_>>() {
            self.advance_exclusive_recall(session, now);
        }
    }

    /// Divides the table among the restricted credentials and the other holders, and the share of each
    /// restricted credential among its holders. Revokes leases beyond these shares.
    ///
    /// A restricted credential counts once, because it could otherwise get more by opening more sessions.
    fn assign_shares(&mut self) {
        let mut usages = Vec::new();
        let mut restricted: BTreeMap<CredentialId, Vec<usize>> = BTreeMap::new();
        for holder in self.holders.values() {
            let owner = holder.owner();
            if owner.is_restricted {
                let counts = restricted.entry(owner.credential).or_default();
                counts.push(holder.lease_count());
            } else {
                usages.push(holder.lease_count());
            }
        }
        for counts in restricted.values() {
            usages.push(counts.iter().sum());
        }
        let share = fair_share(usages, without_reserve(self.limits.total));
        // The margin is for a new holder of a credential whose other holders use all of its share. It is
        // smaller than the reserve of the table, so all credentials together cannot use that up.
        self.credential_limit = self.limits.per_credential.min(share + share / 16);
        let budget = share.min(without_reserve(self.limits.per_credential));
        let holder_shares: BTreeMap<CredentialId, usize> = restricted
            .into_iter()
            .map(|(credential, counts)| (credential, fair_share(counts, budget)))
            .collect();
        for (id, holder) in &mut self.holders {
            let own = holder_shares.get(&holder.owner().credential);
            let own = own.copied().unwrap_or(share);
            holder.set_share((own < self.limits.per_holder).then_some(own));
            if holder.revoke_excess() {
                self.notified.insert(*id);
            }
        }
    }

    // Grants

    /// Dates a read whose result may be leased.
    #[must_use]
    pub fn stamp(&self) -> ReadStamp {
        self.changes.stamp()
    }

    /// Leases one name, as it was read at `stamp`.
    pub fn grant_name(
        &mut self,
        id: HolderId,
        name: DentryName,
        stamp: ReadStamp,
        now: Duration,
    ) -> bool {
        let key = LeaseKey::Directory(name.dir);
        self.changes.is_stable(&Target::Name(name), id, stamp) && self.grant(id, key, now)
    }

    /// Leases all names and the parent of `dir`, as they were read at `stamp`.
    pub fn grant_listing(
        &mut self,
        id: HolderId,
        dir: InodeId,
        stamp: ReadStamp,
        now: Duration,
    ) -> bool {
        self.changes.are_names_stable(dir, id, stamp)
            && self.changes.is_stable(&Target::Inode(dir), id, stamp)
            && self.grant(id, LeaseKey::Directory(dir), now)
    }

    /// Leases the attributes and the layout of `ino`, as they were read at `stamp`. `parent` is the
    /// directory whose lease can cover them. Returns the lease that does.
    pub fn grant_inode(
        &mut self,
        id: HolderId,
        ino: InodeId,
        parent: Option<InodeId>,
        stamp: ReadStamp,
        now: Duration,
    ) -> Option<LeaseKey> {
        if !self.changes.is_stable(&Target::Inode(ino), id, stamp) {
            return None;
        }
        let holder = self.holders.get(&id)?;
        let key = parent
            .map(LeaseKey::Directory)
            .filter(|key| holder.is_active(*key))
            .unwrap_or(LeaseKey::Inode(ino));
        let is_withheld =
            parent.is_some_and(|dir| self.is_written_behind(dir, holder.owner().session));
        if is_withheld || !self.grant(id, key, now) {
            return None;
        }
        if key == LeaseKey::Inode(ino) {
            self.set_parent(ino, parent);
        }
        Some(key)
    }

    /// Whether the users of `dir` get brief leases instead of one on the directory.
    #[must_use]
    pub fn is_contended(&self, dir: InodeId, now: Duration) -> bool {
        self.contention.is_contended(LeaseKey::Directory(dir), now)
    }

    /// Leases `target`, as it was read at `stamp`, until the holder's current term ends. `parent` is the sole
    /// directory of an inode.
    pub fn grant_brief(
        &mut self,
        id: HolderId,
        target: &Target,
        parent: Option<InodeId>,
        stamp: ReadStamp,
        now: Duration,
    ) -> bool {
        let key = match target {
            Target::Name(name) => name.brief_lease(),
            Target::Inode(ino) => LeaseKey::Inode(*ino),
            Target::Permissions(dir) => LeaseKey::Permissions(*dir),
        };
        let Some(holder) = self
            .holders
            .get(&id)
            .filter(|holder| now < holder.term_end())
        else {
            return false;
        };
        let session = holder.owner().session;
        if !self.changes.is_stable(target, id, stamp)
            || parent.is_some_and(|dir| self.is_written_behind(dir, session))
        {
            return false;
        }
        let Some(holder) = self.admit(id, key, now) else {
            return false;
        };
        holder.keep_for_term(key);
        if let Target::Inode(ino) = target {
            self.set_parent(*ino, parent);
        }
        true
    }

    /// Whether another session than `reader` may have logged changes in `dir`.
    fn is_written_behind(&self, dir: InodeId, reader: SessionId) -> bool {
        let owner = self.exclusive.owner(dir);
        owner.is_some_and(|(session, mode)| session != reader && mode == ExclusiveMode::WriteBehind)
    }

    /// Makes changes under `key` wait for a holder until its term ends, although it has no such lease. Its
    /// kernel has cached an inode that the holder has created in its log.
    pub fn cover_loan(&mut self, id: HolderId, key: LeaseKey) {
        if let Some(holder) = self.holders.get_mut(&id) {
            let credential = holder.owner().credential;
            holder.grant(key);
            self.index(id, credential, key);
            self.revoke(id, key);
        }
    }

    fn grant(&mut self, id: HolderId, key: LeaseKey, now: Duration) -> bool {
        let holder = self.admit(id, key, now);
        holder.map(|holder| holder.grant(key)).is_some()
    }

    /// Returns the holder if it may have `key`. The caller must then add that lease to it.
    fn admit(&mut self, id: HolderId, key: LeaseKey, now: Duration) -> Option<&mut Holder> {
        let owner = self.holders.get(&id)?.owner();
        if self.is_written_behind(key.ino(), owner.session) {
            return None;
        }
        let holder = self.holders.get_mut(&id)?;
        if holder.is_retired() || self.contention.record_use(key, owner.session, now) {
            return None;
        }
        let account = self.accounts.get(&owner.credential);
        let has_used_share = holder.has_used_share()
            || owner.is_restricted
                && account.is_some_and(|account| account.leases() >= self.credential_limit);
        if holder.has(key) {
            // A holder must not keep more than its share by asking again for each lease that is ending.
            if has_used_share && !holder.is_active(key) {
                return None;
            }
            return self.holders.get_mut(&id);
        }
        if has_used_share {
            self.shortage.record_refusal(owner, now);
        }
        if has_used_share || holder.lease_count() >= self.limits.per_holder / 4 * 3 {
            holder.revoke_next();
            self.notified.insert(id);
        }
        if has_used_share
            || holder.lease_count() >= self.limits.per_holder
            || self.by_key.len() >= self.limits.total
        {
            return None;
        }
        self.index(id, owner.credential, key);
        self.holders.get_mut(&id)
    }

    // Exclusive leases

    /// Records that `session` may have exclusive leases in `mode` from an earlier leader, who was in office
    /// until `now` at the latest. Every conflicting access waits for their recall.
    pub fn inherit_exclusive(&mut self, session: SessionId, mode: ExclusiveMode, now: Duration) {
        self.exclusive.inherit(session, mode, now + LEASE_TERM, now);
    }

    /// Leases `dir` exclusively, in `wanted` or a lesser mode, to a holder that has a read lease on it.
    /// The claim on the directory must be read afterwards.
    pub fn grant_exclusive(
        &mut self,
        id: HolderId,
        (dir, subvolume): (InodeId, SubvolumeId),
        wanted: ExclusiveMode,
        now: Duration,
    ) -> Option<ExclusiveMode> {
        let session = self.exclusive_candidate(id, now)?;
        if !self.holders.get(&id)?.is_active(LeaseKey::Directory(dir))
            || !self.exclusive.is_available(dir, session, now)
            || self.changes.has_visitor(dir, session)
        {
            return None;
        }
        // Names that others have left from a time of contention. The next change finds them recalled.
        let others = self
            .exclusive
            .contest_names(&Target::Permissions(dir), session);
        if !self.recall_exclusive(others, now).is_empty() {
            return None;
        }
        let is_sole_user = wanted == ExclusiveMode::WriteBehind
            && (self.exclusive.owner(dir) == Some((session, wanted))
                || self.evict_readers(dir, session, now));
        let mode = if is_sole_user {
            wanted
        } else {
            ExclusiveMode::Names
        };
        self.exclusive.grant((session, id), (dir, subvolume), mode);
        Some(mode)
    }

    /// Returns the session of a holder, if it may get exclusive leases.
    fn exclusive_candidate(&self, id: HolderId, now: Duration) -> Option<SessionId> {
        let holder = self.holders.get(&id)?;
        let account = self.accounts.get(&holder.owner().credential);
        let is_refused = holder.is_retired()
            || self.exclusive_pauses > 0
            // With new leases, a slow holder would make the same readers wait again.
            || holder.handing_over_since().is_some()
            || account.is_some_and(|account| account.is_suspended(now));
        (!is_refused).then_some(holder.owner().session)
    }

    /// Lets a holder reserve `name` without a request, for as long as its brief lease on the name lasts. The
    /// name was neither present nor reserved when it was read at `stamp`.
    pub fn grant_exclusive_name(
        &mut self,
        id: HolderId,
        (name, subvolume): (DentryName, SubvolumeId),
        stamp: ReadStamp,
        now: Duration,
    ) -> bool {
        let Some(session) = self.exclusive_candidate(id, now) else {
            return false;
        };
        let targets = [Target::Name(name.clone()), Target::Permissions(name.dir)];
        let is_granted = targets
            .iter()
            .all(|target| self.changes.is_stable(target, id, stamp))
            && self.exclusive.grant_name(session, name, subvolume);
        // Names accumulate if their files are never committed. The answer to a recall drops them.
        if is_granted && self.exclusive.name_count(session) >= LOCAL_RESERVATIONS_MAX {
            self.recall_exclusive([session], now);
        }
        is_granted
    }

    /// Records that `session` has created `name`, which it may have had exclusively.
    pub fn release_exclusive_name(&mut self, session: SessionId, name: &DentryName) {
        self.exclusive.release_name(session, name);
    }

    /// Returns what has become of a name that `session` has reserved under an exclusive lease on it.
    #[must_use]
    pub fn name_fate(&self, session: SessionId, name: &DentryName) -> NameFate {
        self.exclusive.name_fate(session, name)
    }

    /// Returns the lapses that the log must record before a change or a reservation proceeds. The next leader
    /// would otherwise accept the lock file of a frozen client, although another one has taken and removed it.
    #[must_use]
    pub fn unrecorded_lapses(&self) -> Vec<Lapse> {
        self.exclusive.lapses().collect()
    }

    /// Records that the log has `lapses`.
    pub fn forget_lapses(&mut self, lapses: &[Lapse]) {
        for lapse in lapses {
            self.exclusive.forget_lapse(*lapse);
        }
    }

    /// Revokes the leases of idle clients other than `session` on `dir` and its files. Returns false if a
    /// client with a term has one.
    fn evict_readers(&mut self, dir: InodeId, session: SessionId, now: Duration) -> bool {
        let files = self
            .children
            .range((dir, InodeId(0))..=(dir, InodeId(u64::MAX)));
        let inodes = std::iter::once(dir).chain(files.map(|(_, ino)| *ino));
        let inode_leases = inodes.map(LeaseKey::Inode).flat_map(|key| {
            let holders = self.holders_of(key).into_iter();
            holders.map(move |id| (key, id))
        });
        let mut idle = Vec::new();
        for (examined, (key, id)) in self
            .leases_of_directory(dir)
            .chain(inode_leases)
            .enumerate()
        {
            match self.holders.get(&id) {
                _ if examined == READER_LEASES_MAX => return false,
                Some(holder) if holder.owner().session == session => {}
                Some(holder) if now < holder.lease_end(key) => return false,
                Some(_) | None => idle.push((id, key)),
            }
        }
        for (id, key) in idle {
            self.revoke(id, key);
        }
        true
    }

    /// Stops grants of exclusive leases until as many calls of [`Self::resume_exclusive`].
    pub fn pause_exclusive(&mut self) {
        self.exclusive_pauses += 1;
    }

    /// Ends one [`Self::pause_exclusive`].
    pub fn resume_exclusive(&mut self) {
        self.exclusive_pauses -= 1;
    }

    /// Returns the session of a holder.
    #[must_use]
    pub fn session_of(&self, id: HolderId) -> Option<SessionId> {
        Some(self.holders.get(&id)?.owner().session)
    }

    /// Returns the sessions that have exclusive leases.
    pub fn exclusive_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.exclusive.sessions()
    }

    /// Returns the subvolumes in which `session` was granted its exclusive leases, with the greatest mode.
    pub fn exclusive_subvolumes(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (SubvolumeId, ExclusiveMode)> {
        self.exclusive.subvolumes(session)
    }

    /// Returns the sessions that may have logged changes.
    #[must_use]
    pub fn writing_behind(&self) -> &BTreeSet<SessionId> {
        self.exclusive.writing_behind()
    }

    /// Counts how often a session has left [`Self::writing_behind`]. A read during which this changes may
    /// lack changes that were logged before it began.
    #[must_use]
    pub fn drained_logs(&self) -> u64 {
        self.exclusive.ended_write_behind()
    }

    /// Recalls the leases under which other sessions than `reader` may have logged changes in `dirs`.
    pub fn recall_for_read(
        &mut self,
        dirs: &[InodeId],
        reader: Option<SessionId>,
        credential: CredentialId,
        now: Duration,
    ) -> ExclusiveWait {
        let sessions = self
            .exclusive
            .conflicts(dirs, ExclusiveMode::WriteBehind, reader, now);
        ExclusiveWait {
            session: reader,
            credential: Some(credential),
            ..self.recall_exclusive(sessions, now)
        }
    }

    /// Recalls the exclusive leases of other sessions on `dirs` and on the targets of a change, and grants them
    /// none there until the change ends.
    pub fn visit(&mut self, change: ChangeId, dirs: &[InodeId], now: Duration) -> ExclusiveWait {
        self.changes.visit(change, dirs);
        let (origin, targets) = self.changes.get(change).unzip();
        let session = origin.map(|origin| origin.session);
        let mut sessions = self
            .exclusive
            .conflicts(dirs, ExclusiveMode::Names, session, now);
        if let (Some(session), Some(targets)) = (session, targets) {
            for target in targets {
                sessions.extend(self.exclusive.contest_names(target, session));
            }
        }
        ExclusiveWait {
            session,
            credential: origin.map(|origin| origin.credential),
            ..self.recall_exclusive(sessions, now)
        }
    }

    /// Recalls all exclusive leases of `sessions`.
    pub fn recall_exclusive(
        &mut self,
        sessions: impl IntoIterator<Item = SessionId>,
        now: Duration,
    ) -> ExclusiveWait {
        let mut awaited = Vec::new();
        for session in sessions {
            if let Some(serial) = self.exclusive.recall(session, now) {
                self.forward_exclusive_recall(session);
                awaited.push((session, serial));
            }
        }
        ExclusiveWait {
            session: None,
            credential: None,
            since: now,
            awaited,
        }
    }

    /// Queues a recall of the exclusive leases of `session`, if there is one, for its newest holder. Ends
    /// the leases if that holder has acknowledged it.
    fn forward_exclusive_recall(&mut self, session: SessionId) {
        let Some(&id) = self.by_session.get(&session) else {
            return;
        };
        let Some(holder) = self.holders.get_mut(&id) else {
            return;
        };
        let position = self.exclusive.queue_recall(session, id, |since| {
            self.recalls += 1;
            self.notified.insert(id);
            holder.push_exclusive(since)
        });
        if position.is_some_and(|position| holder.has_acked(position)) {
            self.exclusive.end(session);
        }
    }

    /// Ends the exclusive leases of `session` if their recall is overdue. Otherwise returns its deadline.
    fn advance_exclusive_recall(&mut self, session: SessionId, now: Duration) -> Option<Duration> {
        let holder = self
            .by_session
            .get(&session)
            .and_then(|id| self.holders.get(id));
        let term_end = holder.map(Holder::term_end).unwrap_or_default();
        let deadline = self.exclusive.deadline(session, term_end)?;
        if deadline <= now {
            self.exclusive.give_up(session);
            return None;
        }
        Some(deadline)
    }

    /// Like [`Self::poll_wait`], for exclusive leases. A holder that stays in contact is awaited for two
    /// terms. The access then sees the part of the holder's log that has arrived, and the holder applies
    /// the rest later.
    pub fn poll_exclusive(&mut self, wait: &mut ExclusiveWait, now: Duration) -> Option<Duration> {
        let waited = now.saturating_sub(wait.since);
        let was_waiting = !wait.is_empty();
        let mut next: Option<Duration> = None;
        wait.awaited.retain(|&(session, serial)| {
            if self.exclusive.serial(session) == Some(serial)
                && let Some(deadline) = self.advance_exclusive_recall(session, now)
            {
                next = Some(next.map_or(deadline, |next| next.min(deadline)));
                return true;
            }
            if let Some(holder) = self
                .by_session
                .get(&session)
                .and_then(|id| self.holders.get_mut(id))
            {
                holder.record_delay(waited, wait.session);
                let culprit = holder.owner().credential;
                if wait.credential != Some(culprit) {
                    let account = self.accounts.entry(culprit).or_default();
                    account.record_delay(wait.since, now);
                }
            }
            false
        });
        if was_waiting && next.is_none() {
            self.delay += waited;
        }
        next
    }

    // Changes

    /// Begins a change, and stops grants on `names`.
    pub fn begin_change(&mut self, mut origin: ChangeOrigin, names: &[DentryName]) -> ChangeId {
        // A holder gets leases during its own changes, so a client must not name another's.
        origin.holder.take_if(|id| {
            let holder = self.holders.get(id);
            holder.is_none_or(|holder| holder.owner().session != origin.session)
        });
        self.exclusive.record_name_uses(origin.session, names);
        self.changes.begin(origin, names)
    }

    /// Begins a batch of logged changes, and stops grants on `names`. Whichever holder its session has
    /// needs no recall.
    pub fn begin_batch(&mut self, mut origin: ChangeOrigin, names: &[DentryName]) -> ChangeId {
        origin.holder = self.by_session.get(&origin.session).copied();
        self.exclusive.record_name_uses(origin.session, names);
        self.changes.begin(origin, names)
    }

    /// Stops grants on further inodes that a change affects.
    pub fn add_inodes(&mut self, change: ChangeId, inodes: &[InodeId]) {
        let targets = inodes.iter().copied().map(Target::Inode);
        self.changes.add_targets(change, targets);
    }

    /// Stops grants on the permissions of the directories that a change affects beyond their entries.
    pub fn add_permissions(&mut self, change: ChangeId, dirs: &[InodeId]) {
        let targets = dirs.iter().copied().map(Target::Permissions);
        self.changes.add_targets(change, targets);
    }

    /// Prepares for a change that moves something from under the lease `from` to `to`. The kernel of
    /// the client that makes it keeps its copy, so later changes under `to` must reach that client.
    pub fn carry_over(&mut self, change: ChangeId, from: LeaseKey, to: LeaseKey) {
        let Some((origin, _)) = self.changes.get(change) else {
            return;
        };
        for id in self.holders_of(from) {
            if let Some(holder) = self.holders.get_mut(&id)
                && is_exempt(Some(origin), id, holder)
            {
                holder.keep_for_term(to);
                let credential = holder.owner().credential;
                self.index(id, credential, to);
            }
        }
    }

    /// Recalls the targets of a change. `parents` has the directory whose lease can cover each inode,
    /// as read after [`Self::add_inodes`].
    pub fn recall(
        &mut self,
        change: ChangeId,
        parents: &BTreeMap<InodeId, InodeId>,
        now: Duration,
    ) -> RecallWait {
        let Some((origin, targets)) = self.changes.get(change) else {
            return RecallWait::new(None, now);
        };
        let mut wait = RecallWait::new(Some(origin), now);
        wait.change = Some(change);
        let mut recalls: BTreeMap<LeaseKey, Vec<Recall>> = BTreeMap::new();
        for target in targets {
            // Clients that take turns would each get the times of the directory, only to lose them to the next.
            if let Target::Name(DentryName { dir, .. }) = *target {
                self.contention
                    .spread(LeaseKey::Directory(dir), LeaseKey::Inode(dir), now);
            }
            let parent = match target {
                Target::Name(_) | Target::Permissions(_) => None,
                Target::Inode(ino) => parents.get(ino).copied(),
            };
            for key in covering_leases(target, parent) {
                recalls.entry(key).or_default().push(target.into());
            }
        }
        let mut budget = RECALLS_PER_CHANGE_MAX;
        for (key, recalls) in recalls {
            let holders = self.affected_holders(key, wait.origin, now);
            match budget.checked_sub((recalls.len() - 1) * holders.len()) {
                Some(rest) => {
                    budget = rest;
                    for recall in &recalls {
                        self.send_recall(key, recall, &holders, &mut wait, now);
                    }
                }
                None => {
                    for id in holders {
                        self.revoke(id, key);
                        let end = self.holders.get(&id).map(|holder| holder.lease_end(key));
                        wait.not_before = wait.not_before.max(end.unwrap_or_default());
                    }
                }
            }
        }
        wait
    }

    /// Records a change under `key`, and returns the holders that it must recall.
    fn affected_holders(
        &mut self,
        key: LeaseKey,
        origin: Option<ChangeOrigin>,
        now: Duration,
    ) -> Vec<HolderId> {
        if let Some(origin) = origin {
            self.contention.record_change(key, origin.session, now);
        }
        let mut holders = self.holders_of(key);
        holders.retain(|id| {
            let holder = self.holders.get(id);
            holder.is_some_and(|holder| !is_exempt(origin, *id, holder))
        });
        holders
    }

    fn send_recall(
        &mut self,
        key: LeaseKey,
        recall: &Recall,
        holders: &[HolderId],
        wait: &mut RecallWait,
        now: Duration,
    ) {
        for &id in holders {
            let Some(holder) = self.holders.get_mut(&id) else {
                continue;
            };
            if let Some((position, deadline)) = holder.recall(key, recall.clone()) {
                self.recalls += 1;
                self.notified.insert(id);
                if now < deadline {
                    wait.add(id, AwaitedRecall { position, deadline });
                    wait.costs.entry(key).or_default().insert(id);
                }
            }
            let credential = holder.owner().credential;
            let ended = holder.expire(now);
            self.unindex(id, credential, ended);
        }
    }

    /// Returns `None` when no holder can use a recalled copy any longer. Otherwise returns the time
    /// at which to call again, unless a holder registers, acknowledges or closes earlier.
    pub fn poll_wait(&mut self, wait: &mut RecallWait, now: Duration) -> Option<Duration> {
        let session = wait.origin.map(|origin| origin.session);
        let credential = wait.origin.map(|origin| origin.credential);
        let waited = now.saturating_sub(wait.since);
        let was_waiting = !wait.awaited.is_empty();
        wait.awaited.retain(|id, recall| {
            let Some(holder) = self.holders.get_mut(id) else {
                return false;
            };
            if now < recall.deadline && !holder.has_acked(recall.position) {
                return true;
            }
            holder.record_delay(waited, session);
            let culprit = holder.owner().credential;
            if credential != Some(culprit) {
                let account = self.accounts.entry(culprit).or_default();
                account.record_delay(wait.since, now);
            }
            false
        });
        if let Some(deadline) = wait.awaited.values().map(|recall| recall.deadline).min() {
            return Some(deadline);
        }
        if was_waiting {
            self.delay += waited;
        }
        for (key, holders) in std::mem::take(&mut wait.costs) {
            let count = u32::try_from(holders.len()).unwrap_or(u32::MAX / 2);
            let revoked = match self.contention.charge(key, count, waited, now) {
                Some(Withdrawal::Readers) => holders.into_iter().collect(),
                Some(Withdrawal::Everybody) => self.holders_of(key),
                None => continue,
            };
            for id in revoked {
                self.revoke(id, key);
            }
        }
        let inherited = self
            .inherited
            .iter()
            .filter(|(id, _)| Some(**id) != session);
        let end = inherited.fold(wait.not_before, |last, (_, end)| last.max(*end));
        if now < end {
            return Some(end);
        }
        if let Some(change) = wait.change {
            self.changes.mark_proposed(change);
        }
        None
    }

    /// Ends a change that has been applied, or never will be.
    pub fn end_change(&mut self, change: ChangeId) {
        self.changes.end(change);
    }

    /// Ends a change whose outcome is unknown. Its targets get no leases for a while.
    pub fn abandon_change(&mut self, change: ChangeId, now: Duration) {
        self.changes.abandon(change, now);
    }

    /// Records that a command of `session` has changed `target`, and recalls that unless it was
    /// announced. `parent` is the directory whose lease could cover the inode before.
    pub fn applied(
        &mut self,
        session: Option<SessionId>,
        target: &Target,
        parent: Option<InodeId>,
        now: Duration,
    ) {
        if self.changes.is_announced(target, session) {
            return;
        }
        // Nothing says which attributes have changed.
        let permissions = match target {
            Target::Inode(ino) if parent.is_none() => Some(Target::Permissions(*ino)),
            _ => None,
        };
        let mut wait = RecallWait::new(None, now);
        for target in std::iter::once(target).chain(&permissions) {
            self.changes.record_change(target);
            for key in covering_leases(target, parent) {
                let holders = self.affected_holders(key, None, now);
                self.send_recall(key, &target.into(), &holders, &mut wait, now);
            }
        }
        self.add_unannounced(session, wait);
    }

    /// Records that an administrative command has changed names in `dir` that it cannot enumerate.
    pub fn applied_to_directory(&mut self, dir: InodeId, now: Duration) {
        self.changes.record_change_of_all();
        let mut wait = RecallWait::new(None, now);
        for (key, id) in self.leases_of_directory(dir).collect::<Vec<_>>() {
            self.send_recall(key, &Recall::Unlisted(dir), &[id], &mut wait, now);
        }
        self.add_unannounced(None, wait);
    }

    /// Records that an administrative command has changed inodes that it cannot enumerate.
    pub fn applied_to_all(&mut self, now: Duration) {
        self.recall_from_all(None, &Recall::All, now);
    }

    /// Records that a command of `session` has removed a subvolume. Only the holders know which of its
    /// inodes they cache.
    pub fn applied_to_subvolume(
        &mut self,
        session: Option<SessionId>,
        id: SubvolumeId,
        now: Duration,
    ) {
        self.recall_from_all(session, &Recall::Subvolume(id), now);
    }

    fn recall_from_all(&mut self, session: Option<SessionId>, recall: &Recall, now: Duration) {
        self.changes.record_change_of_all();
        let mut wait = RecallWait::new(None, now);
        for (id, holder) in &mut self.holders {
            let position = holder.push(recall.clone());
            let deadline = holder.term_end();
            self.notified.insert(*id);
            if now < deadline {
                wait.add(*id, AwaitedRecall { position, deadline });
            }
        }
        self.add_unannounced(session, wait);
    }

    fn add_unannounced(&mut self, session: Option<SessionId>, wait: RecallWait) {
        for (id, recall) in wait.awaited {
            let empty = || RecallWait::new(None, wait.since);
            let known = self.unannounced.entry(session).or_insert_with(empty);
            known.add(id, recall);
        }
    }

    /// Returns the recalls that the response to an applied command has to wait for. An administrator
    /// has no `origin`.
    #[must_use]
    pub fn unannounced_wait(&self, origin: Option<ChangeOrigin>, now: Duration) -> RecallWait {
        let known = self.unannounced.get(&origin.map(|origin| origin.session));
        RecallWait {
            awaited: known.map(|wait| wait.awaited.clone()).unwrap_or_default(),
            ..RecallWait::new(origin, now)
        }
    }

    // Statistics

    /// Returns the statistics of the newest holder of `session`.
    #[must_use]
    pub fn holder_stats(&self, session: SessionId) -> HolderStats {
        let id = self.by_session.get(&session);
        let holder = id.and_then(|id| self.holders.get(id));
        HolderStats {
            exclusive: self.exclusive.directory_count(session) as u64,
            ..holder.map(Holder::stats).unwrap_or_default()
        }
    }

    /// Whether `session` has failed to answer a recall of its exclusive leases in time, and still has not.
    #[must_use]
    pub fn is_handover_overdue(&self, session: SessionId, now: Duration) -> bool {
        let id = self.by_session.get(&session);
        let since = id.and_then(|id| self.holders.get(id)?.handing_over_since());
        since.is_some_and(|since| now >= since + exclusive::RECALL_MAX)
    }

    /// Returns the totals.
    #[must_use]
    pub fn stats(&self, now: Duration) -> LeaseStats {
        let holders = self.holders.values();
        let limited = holders.clone().filter(|holder| holder.has_used_share());
        LeaseStats {
            limited_holders: limited.count() as u64,
            shortage: self.shortage.duration(now),
            leases: self.by_key.len() as u64,
            exclusive: self.exclusive.lease_count() as u64,
            active_holders: holders.filter(|holder| now < holder.term_end()).count() as u64,
            contended: self.contention.contended_count() as u64,
            recalls: self.recalls,
            delay: self.delay,
        }
    }
}

/// Returns the part of `limit` that is divided into shares. The rest is for leases that are granted before
/// those which make room for them have ended.
fn without_reserve(limit: usize) -> usize {
    limit - limit / 8
}

/// Returns the max-min fair share of `budget`: the usages fit into it if none exceeds the share. If they fit
/// already, that is the size to which the largest one may grow.
fn fair_share(mut usages: Vec<usize>, budget: usize) -> usize {
    usages.sort_unstable();
    let mut remaining = budget;
    let mut share = budget;
    for (index, usage) in usages.iter().enumerate() {
        share = remaining / (usages.len() - index);
        if *usage > share {
            break;
        }
        remaining -= *usage;
    }
    share
}

/// Returns the leases that can cover `target`. `parent` is the sole directory of an inode.
fn covering_leases(target: &Target, parent: Option<InodeId>) -> impl Iterator<Item = LeaseKey> {
    let keys = match target {
        Target::Name(name) => [
            Some(LeaseKey::Directory(name.dir)),
            Some(name.brief_lease()),
            None,
        ],
        Target::Permissions(dir) => [Some(LeaseKey::Permissions(*dir)), None, None],
        Target::Inode(ino) => [
            Some(LeaseKey::Inode(*ino)),
            Some(LeaseKey::Directory(*ino)),
            parent.map(LeaseKey::Directory),
        ],
    };
    keys.into_iter().flatten()
}

/// Whether a holder needs no recall for a change of `origin`. A retired holder of the same session
/// is left only with copies in the kernel that makes the change.
fn is_exempt(origin: Option<ChangeOrigin>, id: HolderId, holder: &Holder) -> bool {
    origin.is_some_and(|origin| {
        origin.session == holder.owner().session
            && (origin.holder == Some(id) || holder.is_retired())
    })
}
