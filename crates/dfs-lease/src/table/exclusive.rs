//! Which session has which directories and absent names exclusively.
//!
//! The leases of one session are recalled together, because it has one log for all of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use dfs_types::{InodeId, SessionId, SubvolumeId};

use super::names::{ExclusiveNames, NameFate};
use crate::{DentryName, ExclusiveMode, HolderId, LEASE_TERM, Target};

/// Time after a recall during which its directory is not leased exclusively.
const COOL_DOWN: Duration = Duration::from_secs(5);

/// Maximum duration of a recall. A client that reaches the leader, but not the storage nodes, would
/// otherwise block every access to its directories.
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
    /// Until when the session counts as alive even if its newest holder has no term.
    alive_until: Duration,
    state: TenureState,
}

/// A recall of exclusive leases that the leader has stopped waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lapse {
    session: SessionId,
    /// Of the tenure that has ended.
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
    /// The sessions that may have leases on any directory from an earlier leader.
    inherited: BTreeMap<SessionId, ExclusiveMode>,
    /// The sessions whose tenure includes write-behind.
    writing_behind: BTreeSet<SessionId>,
    /// The sessions that may have had names when their recall was given up, each with the serial number of
    /// that tenure, until the log has recorded it.
    lapses: BTreeMap<SessionId, u64>,
    /// When each directory can be leased again.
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

    /// Assumes that `session` has every directory in `mode` under a term that lasts until `term_end`,
    /// and recalls that.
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

    /// Returns the session that has `dir`, with the mode.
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

    /// Never lowers the mode, because the session may have logged changes already.
    pub(super) fn grant(
        &mut self,
        (session, holder): (SessionId, HolderId),
        (dir, subvolume): (InodeId, SubvolumeId),
        mode: ExclusiveMode,
    ) {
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

    /// Records that the read lease of `holder` on `dir` is over. That ends its exclusive lease, unless
    /// a recall is waiting for it.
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
        // Whoever has wanted a name since the election is still waiting for this session.
        if self.inherited.contains_key(&session) {
            return NameFate::UnusedSinceElection;
        }
        self.names.fate(session, name)
    }

    /// Leases an absent name to `session`, unless another session may have it.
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

    /// Ends the lease of `session` on a name that exists now.
    pub(super) fn release_name(&mut self, session: SessionId, name: &DentryName) {
        if self.names.remove(session, name) {
            self.end_if_unused(session);
        }
    }

    /// Returns the sessions other than `accessor` whose names conflict with `target`, and that can still
    /// report a reservation. The caller must recall them.
    pub(super) fn contest_names(&mut self, target: &Target, accessor: SessionId) -> Vec<SessionId> {
        let has_tenure = |session| self.tenures.contains_key(&session);
        self.names.contest(target, accessor, has_tenure)
    }

    /// Returns the sessions other than `accessor` that have one of `dirs` in `mode` or a greater one.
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

    /// Returns the position of the recall of `session` in the queue of `holder`. If necessary,
    /// `push` queues it, given the time at which it has begun. Returns `None` if there is no recall.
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

    /// Returns when the recall of `session` is given up, if its newest holder's term ends at `term_end`.
    pub(super) fn deadline(&self, session: SessionId, term_end: Duration) -> Option<Duration> {
        let tenure = self.tenures.get(&session)?;
        let TenureState::Recalled { since, .. } = tenure.state else {
            return None;
        };
        Some(term_end.max(tenure.alive_until).min(since + RECALL_MAX))
    }

    /// Records a request of `session`, which extends a recall of its leases by one term.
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

    /// Ends the leases of a session that has reported everything that it has decided under them.
    pub(super) fn end(&mut self, session: SessionId) {
        self.names.clear(session);
        self.remove_tenure(session);
    }

    /// Ends the leases of a session that has not answered their recall.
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

    /// Keeps a later lapse of the same session.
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
}
