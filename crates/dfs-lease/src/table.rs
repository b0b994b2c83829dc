//! The leader's side of the lease protocol: who holds which lease, and what a change must wait for.
//! The crate documentation defines the terms.
//!
//! A change takes the following steps. The caller reads the metadata between the steps, so that it
//! does not have to read while it has the table locked.
//!
//! 1. [`LeaseTable::begin_change`] stops granting leases on the names that the change affects. The
//!    caller has locked these names, so that they keep referring to the same inodes.
//! 2. [`LeaseTable::add_inodes`] stops granting leases on the affected inodes, so that the set of
//!    leases that cover them stays fixed. [`LeaseTable::visit`] recalls other sessions' exclusive
//!    leases on the directories involved. The changes that those sessions send in response may make
//!    the names refer to other inodes, and in that case this step is repeated.
//! 3. [`LeaseTable::recall`] queues the recalls, and [`LeaseTable::poll_wait`] says when they are
//!    done.
//! 4. The change is proposed and applied, and [`LeaseTable::end_change`] allows grants again.
//!
//! Administrative commands and background work do not know their targets in advance, so they cannot
//! take these steps. Their changes are *unannounced*: [`LeaseTable::applied`] recalls the targets
//! after the change has been applied.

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

/// Maximum number of recalls that one change queues, in addition to one for each lease. Beyond
/// that, the change revokes whole leases and waits for the holders' terms to end. This bounds the
/// time for which one change keeps the table locked.
const RECALLS_PER_CHANGE_MAX: usize = 1 << 14;
/// Number of unacknowledged recalls of one restricted credential, beyond which its holders are
/// retired.
const QUEUED_PER_CREDENTIAL_MAX: usize = 1 << 18;

/// If there are more leases than this on a directory and its files, the directory is not leased for
/// write-behind. This bounds the work of checking that all their holders are idle.
const READER_LEASES_MAX: usize = 1024;

/// Limits on the number of leases. One lease takes about 120 bytes.
///
/// Once seven eighths of `total` or `per_credential` are in use, the largest users lose leases, so
/// that there is room for a client that arrives later.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct LeaseLimits {
    /// The limit for all holders together.
    pub total: usize,
    /// The limit for all holders of one restricted credential.
    pub per_credential: usize,
    /// The limit for one holder. Once three quarters of it are in use, each new lease evicts
    /// another lease of the holder.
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

/// Statistics of one leader's lease table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseStats {
    /// Number of leases.
    pub leases: u64,
    /// Number of directories that are leased exclusively.
    pub exclusive: u64,
    /// Number of holders whose term has not ended.
    pub active_holders: u64,
    /// Number of holders that have reached their fair share of the table.
    pub limited_holders: u64,
    /// For how long, without a break of a minute, many clients have been refused leases because
    /// they had reached their share.
    pub shortage: Duration,
    /// Number of directories, files and names that are contended.
    pub contended: u64,
    /// Number of recalls so far.
    pub recalls: u64,
    /// Total time for which changes have waited for holders.
    pub delay: Duration,
}

/// A recall that a change waits for, until the holder acknowledges `position` or `deadline` passes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct AwaitedRecall {
    position: u64,
    deadline: Duration,
}

/// The recalls that one change waits for.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RecallWait {
    origin: Option<ChangeOrigin>,
    /// The change that may be proposed once the wait is over.
    change: Option<ChangeId>,
    since: Duration,
    /// The time at which the leases end that were revoked as a whole, because of
    /// [`RECALLS_PER_CHANGE_MAX`].
    not_before: Duration,
    awaited: BTreeMap<HolderId, AwaitedRecall>,
    /// For each lease, the holders that the change has had to wait for. Used to detect contention.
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
    /// The session and the credential of the request that waits. A reader may have no session.
    session: Option<SessionId>,
    credential: Option<CredentialId>,
    since: Duration,
    /// The sessions that are being recalled. Each comes with the serial number of its tenure, which
    /// distinguishes the recalled leases from any that the session is granted later.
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
    /// The newest holder of each session. The session's earlier holders are retired.
    by_session: BTreeMap<SessionId, HolderId>,
    by_key: BTreeSet<(LeaseKey, HolderId)>,
    accounts: BTreeMap<CredentialId, CredentialAccount>,
    /// The number of leases that a restricted credential may have at present.
    credential_limit: usize,
    /// The sessions that may still have a term from an earlier leader, each with the latest time at
    /// which that term ends. This leader does not know their leases, so every change waits for
    /// them.
    inherited: BTreeMap<SessionId, Duration>,
    changes: ChangeTracker,
    contention: ContentionTracker,
    shortage: ShortageTracker,
    exclusive: ExclusiveTracker,
    /// The number of administrative commands in progress, during which no exclusive lease is
    /// granted.
    exclusive_pauses: u32,
    /// For each file that has one link and is leased individually, the directory of that link.
    parents: BTreeMap<InodeId, InodeId>,
    /// The inverse of `parents`.
    children: BTreeSet<(InodeId, InodeId)>,
    /// The outstanding recalls of unannounced changes, by the session that made the changes.
    unannounced: BTreeMap<Option<SessionId>, RecallWait>,
    /// The holders that have new recalls.
    notified: BTreeSet<HolderId>,
    recalls: u64,
    delay: Duration,
}

impl LeaseTable {
    /// Creates the table of a leader that was elected before `now`. `sessions` are those that
    /// existed at the election. Holder ids count up from `incarnation`, which must exceed the ids
    /// that earlier leaders have issued.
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

    /// Returns the holder for a client: `known` if that is still valid, and otherwise a new holder
    /// without leases. `previous_term_end` is the time by which the client's earlier terms end,
    /// according to the client.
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

    /// Begins a new term for a holder. Returns false if the holder is unknown or retired, or its
    /// credential is suspended for acknowledging recalls late too often.
    ///
    /// The caller must have confirmed its leadership after the request arrived. A deposed leader
    /// could otherwise grant a term that its successor does not wait for.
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

    /// Records that a holder's kernel caches nothing under the holder's revoked lease on `dir`. Has
    /// no effect unless the holder has acknowledged the revocation. Without this call, changes in
    /// `dir` keep sending recalls to the holder until its term ends.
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
            let was_indexed = self.by_key.remove(&(key, id));
            debug_assert!(was_indexed, "every lease must be in `by_key`");
            if was_indexed {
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

    /// Whether `dir` is contended, or a session other than `session` has an exclusive lease on it,
    /// or a currently valid lease on its names or permissions.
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

    /// Periodic maintenance: frees expired state, recomputes the shares of the table, and retires
    /// the holders whose session no longer exists.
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
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Recomputes the indexes and the lease counts from the holders, and panics if the recorded
    /// values differ. A lease that is missing from `by_key` would never be recalled, so its holder
    /// would go on using stale metadata.
    ///
    /// Every tick calls this function while requests wait for the table, so it skips a large table.
    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        const CHECKED_ENTRIES_MAX: usize = 1024;
        let entries: usize = self.holders.values().map(Holder::entry_count).sum();
        if entries + self.holders.len() + self.exclusive.lease_count() > CHECKED_ENTRIES_MAX {
            return;
        }

        let mut by_key = BTreeSet::new();
        let mut lease_counts: BTreeMap<CredentialId, usize> = BTreeMap::new();
        for (id, holder) in &self.holders {
            holder.check_invariants();
            let owner = holder.owner();
            assert!(
                holder.is_retired() || self.by_session.get(&owner.session) == Some(id),
                "{id:?} must be retired, or be the newest holder of its session"
            );
            by_key.extend(holder.keys().map(|key| (key, *id)));
            *lease_counts.entry(owner.credential).or_default() += holder.lease_count();
        }
        assert_eq!(
            self.by_key, by_key,
            "`by_key` must list exactly the leases of the holders"
        );
        for (session, id) in &self.by_session {
            assert_eq!(
                self.session_of(*id),
                Some(*session),
                "`by_session` must map each session to one of its own holders"
            );
        }
        for credential in lease_counts.keys().chain(self.accounts.keys()) {
            assert_eq!(
                self.accounts
                    .get(credential)
                    .map_or(0, CredentialAccount::leases),
                lease_counts.get(credential).copied().unwrap_or(0),
                "the account of {credential:?} must count the leases of its holders"
            );
        }
        let mut children = BTreeSet::new();
        for (ino, parent) in &self.parents {
            assert!(
                self.is_leased(LeaseKey::Inode(*ino)),
                "inode {ino} must leave `parents` with its last lease"
            );
            children.insert((*parent, *ino));
        }
        assert_eq!(
            self.children, children,
            "`children` must be the inverse of `parents`"
        );
        self.exclusive.check_invariants();
    }

    /// Divides the table among the restricted credentials and the other holders, and the share of
    /// each restricted credential among its holders. Revokes leases beyond these shares.
    ///
    /// A restricted credential counts as one user, because a tenant could otherwise get more of the
    /// table by opening more sessions.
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
        // The margin of 1/16 lets a new holder get leases although the credential's other holders
        // use its whole share. The table's reserve is 1/8, so the margins of all credentials
        // together cannot exhaust it.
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

    /// Returns the stamp to take before a read whose result may be leased.
    #[must_use]
    pub fn stamp(&self) -> ReadStamp {
        self.changes.stamp()
    }

    /// Grants the lease on the directory of `name`, for a lookup that began at `stamp`. Returns
    /// whether the holder may cache the result.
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

    /// Grants the lease on `dir`, for a listing that began at `stamp`. Returns whether the holder
    /// may cache the names and the parent of `dir`.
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

    /// Leases the attributes and the layout of `ino`, for a read that began at `stamp`. Returns the
    /// lease that covers them, or `None` if the holder must not cache them.
    ///
    /// `parent` is the directory of a file that has one link. If the holder has a lease on that
    /// directory, the file is covered by it and needs no lease of its own.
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

    /// Grants a brief lease on `target`, for a read that began at `stamp`. The lease ends with the
    /// holder's current term. If `target` is a file with one link, `parent` is its directory.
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

    /// Whether a session other than `reader` has `dir` leased for write-behind, and so may have
    /// changes there that the leader has not seen.
    fn is_written_behind(&self, dir: InodeId, reader: SessionId) -> bool {
        let owner = self.exclusive.owner(dir);
        owner.is_some_and(|(session, mode)| session != reader && mode == ExclusiveMode::WriteBehind)
    }

    /// Makes changes under `key` recall a holder until its current term ends, although the holder
    /// is not granted that lease.
    ///
    /// This is for an inode that the holder has created by write-behind, and that the leader cannot
    /// lease to it. The holder has already allowed its kernel to cache the inode (a *loan*), so it
    /// must still hear of changes.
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

    /// Checks that holder `id` may get the lease `key`, and adds the lease to the table's index.
    /// The caller must then add the lease to the returned holder.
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
            // Otherwise a holder could keep more than its share by requesting each revoked lease
            // again before it has ended.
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

    /// Records that `session` may have exclusive leases in `mode` from an earlier leader, whose
    /// leadership ended by `now`. Their directories are unknown, so every access that conflicts
    /// with `mode` waits for their recall.
    pub fn inherit_exclusive(&mut self, session: SessionId, mode: ExclusiveMode, now: Duration) {
        self.exclusive.inherit(session, mode, now + LEASE_TERM, now);
    }

    /// Leases `dir` exclusively to a holder that has an ordinary lease on it. Returns the granted
    /// mode, which is `wanted` or a lesser one. The caller must read the directory's claim after
    /// this call, so that any change of another session either shows in the claim or recalls the
    /// lease.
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
        // Other sessions may still have exclusive names from a time when the directory was
        // contended. Recall them now, so that the holder can get the directory with a later change.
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
            // The holder has not answered the last recall yet. With new leases, it would make the
            // same readers wait again.
            || holder.handing_over_since().is_some()
            || account.is_some_and(|account| account.is_suspended(now));
        (!is_refused).then_some(holder.owner().session)
    }

    /// Lets a holder reserve `name` without a request, for as long as its brief lease on the name
    /// lasts. The caller has found the name neither existing nor reserved, in a read that began at
    /// `stamp`.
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
        // Exclusive names accumulate if their files are never committed. Recall them, because the
        // session's acknowledgment removes all of them.
        if is_granted && self.exclusive.name_count(session) >= LOCAL_RESERVATIONS_MAX {
            self.recall_exclusive([session], now);
        }
        is_granted
    }

    /// Records that `session` has created `name`, which ends its exclusive lease on the name if it
    /// has one.
    pub fn release_exclusive_name(&mut self, session: SessionId, name: &DentryName) {
        self.exclusive.release_name(session, name);
    }

    /// Returns whether another session may have used a name that `session` has reserved under an
    /// exclusive lease on that name.
    #[must_use]
    pub fn name_fate(&self, session: SessionId, name: &DentryName) -> NameFate {
        self.exclusive.name_fate(session, name)
    }

    /// Returns the lapses (recalls of exclusive leases that have timed out) that the Raft log must
    /// record before any change or reservation proceeds.
    ///
    /// Suppose that a frozen client has created a lock file under an exclusive name, and another
    /// client then creates and removes the same file. Without the record, the next leader would
    /// know nothing of this, and would accept the first client's commit.
    #[must_use]
    pub fn unrecorded_lapses(&self) -> Vec<Lapse> {
        self.exclusive.lapses().collect()
    }

    /// Records that the Raft log now contains `lapses`.
    pub fn forget_lapses(&mut self, lapses: &[Lapse]) {
        for lapse in lapses {
            self.exclusive.forget_lapse(*lapse);
        }
    }

    /// Revokes the leases that sessions other than `session` have on `dir` and its files, provided
    /// that none of these leases is usable now, for example because the terms of their holders have
    /// ended. Otherwise, or if there are too many leases to check, revokes nothing and returns
    /// false.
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

    /// Stops granting exclusive leases until [`Self::resume_exclusive`] is called. Pauses nest.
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

    /// Returns the newest holder of a session.
    #[must_use]
    pub fn holder_of(&self, session: SessionId) -> Option<HolderId> {
        self.by_session.get(&session).copied()
    }

    /// Returns the sessions that have exclusive leases.
    pub fn exclusive_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.exclusive.sessions()
    }

    /// Returns the subvolumes in which `session` was granted its exclusive leases, with the
    /// greatest mode.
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

    /// Returns how often a session has left [`Self::writing_behind`]. If the count changes during a
    /// read, a write-behind log may have been applied meanwhile, and the read may have missed
    /// changes that were logged before it began.
    #[must_use]
    pub fn drained_logs(&self) -> u64 {
        self.exclusive.ended_write_behind()
    }

    /// Recalls the exclusive leases of the sessions other than `reader` that may have logged
    /// changes in `dirs`.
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

    /// Recalls other sessions' exclusive leases on `dirs` and on the names that `change` affects.
    /// Until the change ends, no other session is granted an exclusive lease on `dirs`.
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

    /// If the exclusive leases of `session` are being recalled, makes sure that the recall is in
    /// the queue of the session's newest holder. Ends the leases if that holder has acknowledged
    /// the recall.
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

    /// Ends the exclusive leases of `session` if their recall has timed out. Returns the deadline
    /// of a recall that is still in progress.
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

    /// Like [`Self::poll_wait`], for exclusive leases. The wait for a holder that stays in contact
    /// ends after two terms. The waiting request then sees only the part of the holder's log that
    /// has arrived, and the holder sends the rest later.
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
        // The origin's holder may get leases on the targets while this change is in progress. A
        // client that named another session's holder could therefore make that holder cache stale
        // data.
        origin.holder.take_if(|id| {
            let holder = self.holders.get(id);
            holder.is_none_or(|holder| holder.owner().session != origin.session)
        });
        self.exclusive.record_name_uses(origin.session, names);
        self.changes.begin(origin, names)
    }

    /// Like [`Self::begin_change`], for a batch of write-behind changes. The session's current
    /// holder gets no recalls, whichever holder `origin` names.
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

    /// Stops grants on the permissions of `dirs`. These are the directories whose own inode the
    /// change affects, as opposed to only their entries.
    pub fn add_permissions(&mut self, change: ChangeId, dirs: &[InodeId]) {
        let targets = dirs.iter().copied().map(Target::Permissions);
        self.changes.add_targets(change, targets);
    }

    /// Prepares for a change that moves an inode or a dentry from the lease `from` to the lease
    /// `to`, as a rename does. The kernel of the client that makes the change keeps its cached
    /// copy. That client must therefore get the recalls of later changes under `to`, until its term
    /// ends.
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

    /// Queues the recalls for the targets of a change. `parents` maps each affected file with one
    /// link to its directory, whose lease can cover the file. It must have been read after
    /// [`Self::add_inodes`].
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
            // If the directory is contended, stop leasing its attributes too. Every change of a
            // name updates the directory's timestamps, so clients that take turns would each get
            // that lease only to lose it to the next client.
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

    /// Records that an applied command of `session` has changed `target`. Recalls the target,
    /// unless the session had already recalled it before proposing the command. `parent` is the
    /// directory whose lease could cover the inode before the command.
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
        // The inode may be a directory, and it is unknown which attributes have changed, so recall
        // its permissions too.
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

    /// Records that a command of `session` has removed a subvolume. All holders get the recall,
    /// because the table does not know which leases belong to the subvolume.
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

    /// Returns the recalls of unannounced changes that must complete before the leader responds to
    /// an applied command of `origin`. An administrative command has no `origin`.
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

    /// Whether a recall of the exclusive leases of `session` has timed out and is still
    /// unacknowledged.
    #[must_use]
    pub fn is_handover_overdue(&self, session: SessionId, now: Duration) -> bool {
        let id = self.by_session.get(&session);
        let since = id.and_then(|id| self.holders.get(id)?.handing_over_since());
        since.is_some_and(|since| now >= since + exclusive::RECALL_MAX)
    }

    /// Returns the statistics of the whole table.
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

/// Returns the part of `limit` that is divided into shares. The rest is a reserve: a revoked lease
/// stays in the table for up to a term, and new leases need room in the meantime.
fn without_reserve(limit: usize) -> usize {
    limit - limit / 8
}

/// Returns the max-min fair share of `budget`: the largest cap such that the `usages`, each cut
/// down to the cap, fit into the budget. If the usages already fit, this is the size to which the
/// largest one may grow.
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

/// Returns the leases that can cover `target`. If `target` is a file with one link, `parent` is its
/// directory.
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

/// Whether a holder needs no recall for a change of `origin`. The holder that makes the change
/// updates its cache from the response. A retired holder of the same session has copies left only
/// in the kernel through which the change is made.
fn is_exempt(origin: Option<ChangeOrigin>, id: HolderId, holder: &Holder) -> bool {
    origin.is_some_and(|origin| {
        origin.session == holder.owner().session
            && (origin.holder == Some(id) || holder.is_retired())
    })
}
