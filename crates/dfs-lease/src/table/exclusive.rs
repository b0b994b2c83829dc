//! Tracks which session has exclusive leases on which directories and nonexistent names.
//!
//! All exclusive leases of one session are recalled together, because the client has a single
//! ordered log for the changes under all of them. The period from a session's first exclusive lease
//! until the end of all of them is called a *tenure*. If the session does not answer the recall in
//! time, the leader ends the tenure anyway, which is called a *lapse*.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dfs_types::{InodeId, SessionId, SubvolumeId};

use super::names::{ExclusiveNames, NameFate};
use crate::{DentryName, ExclusiveMode, HolderId, LEASE_TERM, Target};

/// Time after a conflict during which the directory is not leased exclusively again.
const COOL_DOWN: Duration = Duration::from_secs(5);

/// Maximum duration of a recall. Without this limit, a client that can reach the leader but not the
/// storage nodes would never finish sending its log, and would block every access to its
/// directories.
pub(super) const RECALL_MAX: Duration = LEASE_TERM.saturating_mul(2);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct GrantedLease {
    session: SessionId,
    holder: HolderId,
    mode: ExclusiveMode,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum TenureState {
    Held,
    Recalled {
        since: Duration,
        /// The holder that has the recall in its queue, and the position there.
        queued: Option<(HolderId, u64)>,
    },
}

/// The exclusive leases of one session, from the first grant to the end of their recall.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Tenure {
    /// Distinguishes the tenures of a session.
    serial: u64,
    dirs: BTreeSet<InodeId>,
    /// The subvolumes in which the session has been granted leases, each with the greatest mode.
    subvolumes: BTreeMap<SubvolumeId, ExclusiveMode>,
    /// The time until which a recall keeps waiting for the session, even if its newest holder has
    /// no term.
    alive_until: Duration,
    state: TenureState,
}

/// A recall of a session's exclusive leases that has timed out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lapse {
    session: SessionId,
    /// The serial number of the tenure that has ended.
    serial: u64,
}

impl Lapse {
    /// Returns the session that has not answered.
    #[must_use]
    pub fn session(self) -> SessionId {
        self.session
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct ExclusiveTracker {
    leases: BTreeMap<InodeId, GrantedLease>,
    names: ExclusiveNames,
    tenures: BTreeMap<SessionId, Tenure>,
    /// The sessions that may have exclusive leases from an earlier leader. This leader does not
    /// know on which directories, so it assumes all.
    inherited: BTreeMap<SessionId, ExclusiveMode>,
    /// The sessions whose tenure includes write-behind.
    writing_behind: BTreeSet<SessionId>,
    /// The lapses that are not in the Raft log yet, as the session and the serial number of its
    /// tenure. Only sessions that may have had exclusive names are included.
    lapses: BTreeMap<SessionId, u64>,
    /// For each directory with a recent conflict, the time from which it may be leased exclusively
    /// again.
    cooling: BTreeMap<InodeId, Duration>,
    last_serial: u64,
    ended_write_behind: u64,
}

impl ExclusiveTracker {
    fn tenure(&mut self, session: SessionId, mode: ExclusiveMode) -> &mut Tenure {
        if mode == ExclusiveMode::WriteBehind {
            self.writing_behind.insert(session);
        }
        self.tenures.entry(session).or_insert_with(|| {
            self.last_serial += 1;
            Tenure {
                serial: self.last_serial,
                dirs: BTreeSet::new(),
                subvolumes: BTreeMap::new(),
                alive_until: Duration::ZERO,
                state: TenureState::Held,
            }
        })
    }

    /// Assumes that an earlier leader has leased every directory to `session` in `mode`, with a
    /// term that lasts until `term_end`, and begins to recall these leases.
    pub(super) fn inherit(
        &mut self,
        session: SessionId,
        mode: ExclusiveMode,
        term_end: Duration,
        now: Duration,
    ) {
        self.inherited.insert(session, mode);
        self.names.watch_uses();
        self.tenure(session, mode).alive_until = term_end;
        self.recall(session, now);
    }

    /// Returns the session that has an exclusive lease on `dir`, and the mode of the lease.
    pub(super) fn owner(&self, dir: InodeId) -> Option<(SessionId, ExclusiveMode)> {
        let lease = self.leases.get(&dir)?;
        Some((lease.session, lease.mode))
    }

    /// Whether `session` may be granted `dir`, as far as exclusive leases are concerned.
    pub(super) fn is_available(&self, dir: InodeId, session: SessionId, now: Duration) -> bool {
        let tenure = self.tenures.get(&session);
        tenure.is_none_or(|tenure| tenure.state == TenureState::Held)
            && self.owner(dir).is_none_or(|(owner, _)| owner == session)
            && self.cooling.get(&dir).is_none_or(|until| *until <= now)
    }

    /// Records an exclusive lease. Never lowers the mode of an existing lease, because the session
    /// may already have logged changes under it.
    pub(super) fn grant(
        &mut self,
        (session, holder): (SessionId, HolderId),
        (dir, subvolume): (InodeId, SubvolumeId),
        mode: ExclusiveMode,
    ) {
        debug_assert!(
            self.owner(dir).is_none_or(|(owner, _)| owner == session),
            "only one session may have directory {dir} exclusively"
        );
        let tenure = self.tenure(session, mode);
        tenure.dirs.insert(dir);
        let greatest = tenure.subvolumes.entry(subvolume).or_insert(mode);
        *greatest = mode.max(*greatest);
        let mode = self.owner(dir).map_or(mode, |(_, known)| known.max(mode));
        self.leases.insert(
            dir,
            GrantedLease {
                session,
                holder,
                mode,
            },
        );
    }

    /// Records that the ordinary cache lease of `holder` on `dir` has ended. This also ends the
    /// holder's exclusive lease on `dir`, unless that lease is being recalled.
    pub(super) fn release(&mut self, dir: InodeId, holder: HolderId) {
        let Some(lease) = self.leases.get(&dir).filter(|lease| lease.holder == holder) else {
            return;
        };
        let session = lease.session;
        if let Some(tenure) = self.tenures.get_mut(&session)
            && tenure.state == TenureState::Held
        {
            self.leases.remove(&dir);
            tenure.dirs.remove(&dir);
            self.end_if_unused(session);
        }
    }

    fn end_if_unused(&mut self, session: SessionId) {
        let tenure = self.tenures.get(&session);
        if tenure.is_some_and(|tenure| tenure.state == TenureState::Held && tenure.dirs.is_empty())
            && self.names.count(session) == 0
        {
            self.end(session);
        }
    }

    pub(super) fn name_count(&self, session: SessionId) -> usize {
        self.names.count(session)
    }

    pub(super) fn record_name_uses(&mut self, session: SessionId, names: &[DentryName]) {
        self.names.record_uses(session, names);
    }

    pub(super) fn name_fate(&self, session: SessionId, name: &DentryName) -> NameFate {
        // The recall of this session's inherited leases is still in progress. Every request for a
        // name since the election is waiting for that recall, so none has used the name yet.
        if self.inherited.contains_key(&session) {
            return NameFate::UnusedSinceElection;
        }
        self.names.fate(session, name)
    }

    /// Leases a nonexistent name to `session`. Returns false if another session may have the name
    /// or its directory exclusively, if the leases of `session` are being recalled, or if it has
    /// too many names.
    pub(super) fn grant_name(
        &mut self,
        session: SessionId,
        name: DentryName,
        subvolume: SubvolumeId,
    ) -> bool {
        let is_granted = self.inherited.is_empty()
            && self.owner(name.dir).is_none()
            && self
                .tenures
                .get(&session)
                .is_none_or(|tenure| tenure.state == TenureState::Held)
            && self.names.insert(session, name);
        if is_granted {
            self.tenure(session, ExclusiveMode::Names)
                .subvolumes
                .entry(subvolume)
                .or_insert(ExclusiveMode::Names);
        }
        is_granted
    }

    /// Ends the exclusive lease of `session` on a name, because the name now exists.
    pub(super) fn release_name(&mut self, session: SessionId, name: &DentryName) {
        if self.names.remove(session, name) {
            self.end_if_unused(session);
        }
    }

    /// Records that `accessor` wants `target`. Returns the other sessions that have a conflicting
    /// exclusive name and are still in their tenure. The caller must recall their exclusive leases.
    pub(super) fn contest_names(&mut self, target: &Target, accessor: SessionId) -> Vec<SessionId> {
        let has_tenure = |session| self.tenures.contains_key(&session);
        self.names.contest(target, accessor, has_tenure)
    }

    /// Returns the sessions other than `accessor` that may have an exclusive lease on one of
    /// `dirs`, in `mode` or a greater mode. Starts the cool-down of each directory with a conflict.
    pub(super) fn conflicts(
        &mut self,
        dirs: &[InodeId],
        mode: ExclusiveMode,
        accessor: Option<SessionId>,
        now: Duration,
    ) -> BTreeSet<SessionId> {
        let is_conflict = |session, held| held >= mode && Some(session) != accessor;
        let inherited = self
            .inherited
            .iter()
            .filter(|(session, held)| is_conflict(**session, **held));
        let mut sessions: BTreeSet<_> = inherited.map(|(session, _)| *session).collect();
        for dir in dirs {
            if let Some((session, held)) = self.owner(*dir)
                && is_conflict(session, held)
            {
                self.cooling.insert(*dir, now + COOL_DOWN);
                sessions.insert(session);
            }
        }
        sessions
    }

    /// Begins the recall of the leases of `session`, and returns the serial number of its tenure.
    pub(super) fn recall(&mut self, session: SessionId, now: Duration) -> Option<u64> {
        let tenure = self.tenures.get_mut(&session)?;
        if tenure.state == TenureState::Held {
            tenure.state = TenureState::Recalled {
                since: now,
                queued: None,
            };
        }
        Some(tenure.serial)
    }

    /// Returns the position of the recall of `session` in the queue of `holder`, or `None` if the
    /// session is not being recalled. If the recall is not in that queue yet, calls `push` with the
    /// time at which the recall began, to queue it.
    pub(super) fn queue_recall(
        &mut self,
        session: SessionId,
        holder: HolderId,
        push: impl FnOnce(Duration) -> u64,
    ) -> Option<u64> {
        let TenureState::Recalled { since, queued } = &mut self.tenures.get_mut(&session)?.state
        else {
            return None;
        };
        queued.take_if(|(known, _)| *known != holder);
        Some(queued.get_or_insert_with(|| (holder, push(*since))).1)
    }

    /// Returns the time at which the recall of `session` times out, given that the term of its
    /// newest holder ends at `term_end`. Returns `None` if the session is not being recalled.
    pub(super) fn deadline(&self, session: SessionId, term_end: Duration) -> Option<Duration> {
        let tenure = self.tenures.get(&session)?;
        let TenureState::Recalled { since, .. } = tenure.state else {
            return None;
        };
        Some(term_end.max(tenure.alive_until).min(since + RECALL_MAX))
    }

    /// Records a request of `session`. If its leases are being recalled, the recall then waits for
    /// one more term from `now`, within [`RECALL_MAX`].
    pub(super) fn record_contact(&mut self, session: SessionId, now: Duration) {
        if let Some(tenure) = self.tenures.get_mut(&session)
            && tenure.state != TenureState::Held
        {
            tenure.alive_until = tenure.alive_until.max(now + LEASE_TERM);
        }
    }

    /// Records that a holder of `session`, whose term ends at `term_end`, has been replaced.
    pub(super) fn retire_holder(&mut self, session: SessionId, term_end: Duration) {
        if let Some(tenure) = self.tenures.get_mut(&session) {
            tenure.alive_until = tenure.alive_until.max(term_end);
        }
    }

    /// Ends the exclusive leases of a session that has sent all reservations and changes that it
    /// made under them.
    pub(super) fn end(&mut self, session: SessionId) {
        self.names.clear(session);
        self.remove_tenure(session);
    }

    /// Ends the exclusive leases of a session that has not answered their recall in time.
    pub(super) fn give_up(&mut self, session: SessionId) {
        if let Some(serial) = self.serial(session)
            && (self.names.count(session) > 0 || self.inherited.contains_key(&session))
        {
            self.lapses.insert(session, serial);
        }
        self.names.lose_contested(session);
        self.remove_tenure(session);
    }

    pub(super) fn lapses(&self) -> impl Iterator<Item = Lapse> {
        self.lapses
            .iter()
            .map(|(&session, &serial)| Lapse { session, serial })
    }

    /// Removes a lapse that the Raft log has recorded. A later lapse of the same session is kept.
    pub(super) fn forget_lapse(&mut self, lapse: Lapse) {
        if self.lapses.get(&lapse.session) == Some(&lapse.serial) {
            self.lapses.remove(&lapse.session);
        }
    }

    fn remove_tenure(&mut self, session: SessionId) {
        self.inherited.remove(&session);
        self.ended_write_behind += u64::from(self.writing_behind.remove(&session));
        for dir in self
            .tenures
            .remove(&session)
            .into_iter()
            .flat_map(|tenure| tenure.dirs)
        {
            self.leases.remove(&dir);
        }
    }

    pub(super) fn serial(&self, session: SessionId) -> Option<u64> {
        self.tenures.get(&session).map(|tenure| tenure.serial)
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.tenures.keys().copied()
    }

    pub(super) fn writing_behind(&self) -> &BTreeSet<SessionId> {
        &self.writing_behind
    }

    pub(super) fn ended_write_behind(&self) -> u64 {
        self.ended_write_behind
    }

    pub(super) fn subvolumes(
        &self,
        session: SessionId,
    ) -> impl Iterator<Item = (SubvolumeId, ExclusiveMode)> {
        let tenure = self.tenures.get(&session).into_iter();
        tenure
            .flat_map(|tenure| &tenure.subvolumes)
            .map(|(id, mode)| (*id, *mode))
    }

    pub(super) fn directory_count(&self, session: SessionId) -> usize {
        self.tenures
            .get(&session)
            .map_or(0, |tenure| tenure.dirs.len())
    }

    pub(super) fn lease_count(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn expire(&mut self, has_session: impl Fn(SessionId) -> bool, now: Duration) {
        self.names.retain_sessions(has_session);
        self.cooling.retain(|_, until| now < *until);
    }

    /// Panics unless `leases`, `inherited` and `writing_behind` agree with `tenures`.
    #[cfg(debug_assertions)]
    pub(super) fn check_invariants(&self) {
        let mut dir_count = 0;
        for (session, tenure) in &self.tenures {
            dir_count += tenure.dirs.len();
            for dir in &tenure.dirs {
                assert_eq!(
                    self.leases.get(dir).map(|lease| lease.session),
                    Some(*session),
                    "directory {dir} must be leased to the session whose tenure lists it"
                );
            }
        }
        assert_eq!(
            self.leases.len(),
            dir_count,
            "every exclusive lease must belong to a tenure"
        );
        for lease in self.leases.values() {
            assert!(
                lease.mode != ExclusiveMode::WriteBehind
                    || self.writing_behind.contains(&lease.session),
                "the session of {lease:?} must be in `writing_behind`"
            );
        }
        for session in self.inherited.keys().chain(&self.writing_behind) {
            assert!(
                self.tenures.contains_key(session),
                "session {session} must leave `inherited` and `writing_behind` when its tenure ends"
            );
        }
    }
}
