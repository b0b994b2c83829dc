//! Renewal times and *pins* (open files and uncommitted uploads) of client sessions. The table does
//! no I/O, and the caller passes the time.
//!
//! Pins are not replicated. After a failover, the leader asks each client to send its full set of
//! pins with its next renewal (`need_full`). Until every live session has done so, the leader does
//! not know what is in use, and deletes nothing.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use dfs_proto::space::SPACE_ACCOUNTS_MAX;
use dfs_types::{InodeId, SessionId, SubvolumeId, UploadId, id::Pin};

use crate::leader::LeaderError;

/// Maximum number of pins per session. The limit also applies to all sessions of a restricted
/// (untrusted) credential together. A mount has about one pin per open file.
pub(super) const PINS_MAX: usize = 1 << 20;

/// Number of pins that are added or released while the table is locked once. That takes a few
/// milliseconds.
pub(super) const PINS_PER_STEP: usize = 4096;

/// Whether this leader has received a session's full report, which lists all its pins and locks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FullReport {
    /// The session has not renewed with this leader.
    Missing,
    /// The response to a renewal has asked for the full report.
    Requested,
    Received,
}

#[derive(Debug)]
struct SessionEntry {
    renewed_at: Instant,
    /// When the client captured its last pin report.
    reported_at: Instant,
    full_report: FullReport,
    /// Whether a new client process has resumed the session since its last report.
    was_resumed: bool,
    pins: HashSet<Pin>,
    /// The uploads among `pins`, each with the time of the last report that lacked it. The upload
    /// began after that time.
    uploads: HashMap<UploadId, Instant>,
    /// Files that the session has reported as open, but that do not exist yet, and whose inode
    /// numbers were not handed out to the session's credential. They are not pinned until they
    /// exist and the leader can check the access to them.
    unverified: Vec<InodeId>,
    /// The subvolumes in which the session has reported a file that it may write, since its last
    /// full report. Tracked only for credentials whose user ids the leader maps instead of trusting
    /// them.
    writable: HashSet<SubvolumeId>,
}

impl SessionEntry {
    fn new(renewed_at: Instant, reported_at: Instant) -> Self {
        Self {
            renewed_at,
            reported_at,
            full_report: FullReport::Missing,
            was_resumed: false,
            pins: HashSet::new(),
            uploads: HashMap::new(),
            unverified: Vec::new(),
            writable: HashSet::new(),
        }
    }

    fn has_full_pins(&self) -> bool {
        self.full_report == FullReport::Received
    }
}

/// A session that has a file open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileUser {
    /// The session.
    pub session: SessionId,
    /// Whether it has uploads for the file that it has not committed yet.
    pub is_writing: bool,
}

/// The pin report in a session renewal.
#[derive(Debug, Default, Clone)]
pub struct PinReport {
    /// Whether `pins` replaces all earlier pins.
    pub full: bool,
    /// Pins added since the last renewal, or all pins if `full` is set.
    pub pins: Vec<Pin>,
    /// Pins removed since the last renewal.
    pub unpins: Vec<Pin>,
    /// Age of this report; the client may have been retrying for a while.
    pub age: Duration,
}

impl PinReport {
    /// Returns when the client captured the report, if the report arrives at `now`. The result is
    /// later than the true time by the transit time of the request.
    #[must_use]
    pub fn captured(&self, now: Instant) -> Instant {
        now.checked_sub(self.age).unwrap_or(now)
    }
}

/// Maximum time that a renewal is assumed to be in transit.
pub(in crate::leader) const TRANSIT_MAX: Duration = Duration::from_secs(1);

/// The number of sessions that have each pin. Cloning takes constant time.
type PinCounts = imbl::HashMap<Pin, u32>;

/// The pins of all sessions at one instant.
#[derive(Clone, Debug)]
pub struct PinSnapshot {
    pinned: PinCounts,
    is_complete: bool,
    oldest_report: Instant,
    taken: Instant,
}

impl PinSnapshot {
    /// Returns whether any session had `pin`.
    #[must_use]
    pub fn is_pinned(&self, pin: Pin) -> bool {
        self.pinned.contains_key(&pin)
    }

    /// Returns the files that any session had open, in no particular order.
    pub fn open_files(&self) -> impl Iterator<Item = InodeId> {
        self.pinned.keys().filter_map(|pin| match pin {
            Pin::Inode(ino) => Some(*ino),
            Pin::Upload(_) => None,
        })
    }

    /// Returns whether every session had sent its full set of pins to this leader.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the age of the oldest pin report. Pins added since then may be missing.
    #[must_use]
    pub fn oldest_report_age(&self) -> Duration {
        self.taken.saturating_duration_since(self.oldest_report)
    }

    /// Returns whether `upload`, which had stored a chunk by the time `stored_by`, may still be
    /// committed. The pin of a new upload arrives only with its client's next renewal, so the
    /// upload counts as in progress until every session has reported after that time.
    #[must_use]
    pub fn may_commit(&self, upload: UploadId, stored_by: Instant) -> bool {
        self.is_pinned(Pin::Upload(upload))
            || !self.is_complete
            || self.oldest_report < stored_by + TRANSIT_MAX
    }
}

/// Renewal times and pins of all sessions.
#[derive(Debug)]
pub struct SessionTable {
    term_start: Instant,
    /// No session lease counts from before this time: the start of the term, or the end of the last
    /// suspension of this process.
    leader_since: Instant,
    lease: Duration,
    sessions: HashMap<SessionId, SessionEntry>,
    pinned: PinCounts,
    /// Pins that sessions have dropped, but that `pinned` still counts until `release_step` gets to
    /// them. An extra pin is safe, because it only delays garbage collection.
    dropped: Vec<Pin>,
}

impl SessionTable {
    /// Creates an empty table whose leases start at `leader_since`.
    #[must_use]
    pub fn new(lease: Duration, leader_since: Instant) -> Self {
        Self {
            term_start: leader_since,
            leader_since,
            lease,
            sessions: HashMap::new(),
            pinned: PinCounts::new(),
            dropped: Vec::new(),
        }
    }

    /// Restarts all leases at `now`, because this process was suspended.
    pub fn reset_timers(&mut self, now: Instant) {
        self.leader_since = now;
    }

    /// Adds a new session with its initial pins.
    ///
    /// # Errors
    /// As [`Self::renew`].
    pub fn opened(
        &mut self,
        session: SessionId,
        pins: Vec<Pin>,
        now: Instant,
    ) -> Result<(), LeaderError> {
        // If the client retried, it may have renewed the session before its first request arrives
        // here.
        if self.has_full_pins(session) {
            return Ok(());
        }
        self.renew(
            session,
            PinReport {
                full: true,
                pins,
                ..PinReport::default()
            },
            now,
        )
        .map(drop)
    }

    /// Renews a session that a new client process has resumed, but only if the session's pins are
    /// known, and only for the first resumption after a report.
    ///
    /// Garbage collection and locking wait for the session's pin report. If every resumption
    /// renewed the session, a client that keeps crashing before it reports would block them
    /// forever.
    pub fn resumed(&mut self, session: SessionId, now: Instant) {
        if let Some(entry) = self
            .sessions
            .get_mut(&session)
            .filter(|entry| entry.has_full_pins() && !entry.was_resumed)
        {
            entry.was_resumed = true;
            entry.renewed_at = now;
        }
    }

    /// Renews a session. Returns whether the next renewal must contain the full set of pins.
    ///
    /// # Errors
    /// The session would have too many pins. Its pins are unchanged.
    pub fn renew(
        &mut self,
        session: SessionId,
        report: PinReport,
        now: Instant,
    ) -> Result<bool, LeaderError> {
        let entry = self
            .sessions
            .entry(session)
            .or_insert_with(|| SessionEntry::new(now, self.term_start));
        let retained_pins = if report.full { 0 } else { entry.pins.len() };
        if retained_pins + report.pins.len() > PINS_MAX {
            return Err(LeaderError::TooManyPins { limit: PINS_MAX });
        }
        // Once the full report has been requested, only a full report renews the lease. A new
        // leader grants no file locks and deletes no files until the sessions have sent their full
        // reports, so a hostile client could stop both forever if it could stay alive without
        // sending one.
        if report.full || entry.full_report != FullReport::Requested {
            entry.renewed_at = now;
        }
        if entry.full_report == FullReport::Missing {
            entry.full_report = FullReport::Requested;
        }
        entry.was_resumed = false;
        let previous_report = std::mem::replace(&mut entry.reported_at, report.captured(now));
        let mut replaced = HashSet::new();
        if report.full {
            entry.full_report = FullReport::Received;
            replaced =
                std::mem::replace(&mut entry.pins, HashSet::with_capacity(report.pins.len()));
        }
        // Incremental pins are kept even without the full set, because extra pins are safe.
        for pin in report.pins {
            if entry.pins.insert(pin) && !replaced.remove(&pin) {
                *self.pinned.entry(pin).or_default() += 1;
            }
            if let Pin::Upload(upload) = pin {
                entry.uploads.entry(upload).or_insert(previous_report);
            }
        }
        let unpinned = report
            .unpins
            .into_iter()
            .filter(|pin| entry.pins.remove(pin));
        self.dropped.extend(unpinned.chain(replaced));
        entry
            .uploads
            .retain(|upload, _| entry.pins.contains(&Pin::Upload(*upload)));
        let need_full = !entry.has_full_pins();
        self.release_step();
        Ok(need_full)
    }

    /// Adds some pins of a large report ahead of [`Self::renew`]. The caller can thus release the
    /// table's lock between steps, and `renew` has little left to do.
    pub(super) fn pin_ahead(&mut self, session: SessionId, pins: &[Pin], now: Instant) {
        let entry = self
            .sessions
            .entry(session)
            .or_insert_with(|| SessionEntry::new(now, self.term_start));
        for pin in pins {
            if entry.pins.insert(*pin) {
                *self.pinned.entry(*pin).or_default() += 1;
            }
        }
    }

    /// Returns the files of `session` whose pins could not be checked so far.
    pub(super) fn unverified(&self, session: SessionId) -> Vec<InodeId> {
        let entry = self.sessions.get(&session);
        entry.map_or_else(Vec::new, |entry| entry.unverified.clone())
    }

    /// Replaces `previous`, an earlier result of [`Self::unverified`], with `remaining`. Files that
    /// a concurrent renewal has added in the meantime stay, as far as they are within `limit`.
    pub(super) fn replace_unverified(
        &mut self,
        session: SessionId,
        previous: &[InodeId],
        mut remaining: Vec<InodeId>,
        limit: usize,
        now: Instant,
    ) {
        let entry = self
            .sessions
            .entry(session)
            .or_insert_with(|| SessionEntry::new(now, self.term_start));
        let added = entry
            .unverified
            .iter()
            .filter(|ino| previous.binary_search(ino).is_err());
        remaining.extend(added);
        remaining.sort_unstable();
        remaining.dedup();
        remaining.truncate(limit);
        remaining.shrink_to_fit();
        entry.unverified = remaining;
    }

    /// Records that `report` has shown `session` to have writable files in `subvolumes`.
    pub(super) fn record_writable(
        &mut self,
        session: SessionId,
        report: &PinReport,
        subvolumes: HashSet<SubvolumeId>,
        now: Instant,
    ) {
        let entry = self
            .sessions
            .entry(session)
            .or_insert_with(|| SessionEntry::new(now, self.term_start));
        if report.full || entry.writable.len() + subvolumes.len() > SPACE_ACCOUNTS_MAX {
            entry.writable.clear();
        }
        entry
            .writable
            .extend(subvolumes.into_iter().take(SPACE_ACCOUNTS_MAX));
    }

    /// Returns whether [`Self::record_writable`] has recorded `subvolume` for `session`.
    pub(super) fn is_writable(&self, session: SessionId, subvolume: SubvolumeId) -> bool {
        let entry = self.sessions.get(&session);
        entry.is_some_and(|entry| entry.writable.contains(&subvolume))
    }

    /// Releases one step of the pins that sessions have dropped. Returns whether more remain.
    pub(super) fn release_step(&mut self) -> bool {
        let remaining = self.dropped.len().saturating_sub(PINS_PER_STEP);
        for pin in self.dropped.split_off(remaining) {
            release(&mut self.pinned, pin);
        }
        if remaining == 0 {
            self.dropped.shrink_to(PINS_PER_STEP);
        }
        remaining > 0
    }

    /// Removes one pin of a session. Returns whether the session had it.
    pub fn unpin(&mut self, session: SessionId, pin: Pin) -> bool {
        let Some(entry) = self.sessions.get_mut(&session) else {
            return false;
        };
        if let Pin::Upload(upload) = pin {
            entry.uploads.remove(&upload);
        }
        let was_pinned = entry.pins.remove(&pin);
        if was_pinned {
            release(&mut self.pinned, pin);
        }
        was_pinned
    }

    /// Forgets a session that has ended.
    pub fn closed(&mut self, session: SessionId) {
        let Some(entry) = self.sessions.remove(&session) else {
            return;
        };
        self.dropped.extend(entry.pins);
        self.release_step();
    }

    /// Whether this leader has received the full set of pins of a session.
    #[must_use]
    pub fn has_full_pins(&self, session: SessionId) -> bool {
        self.sessions
            .get(&session)
            .is_some_and(|entry| entry.has_full_pins())
    }

    /// Returns the number of pins of a session, including the unverified ones.
    #[must_use]
    pub fn pin_count(&self, session: SessionId) -> usize {
        self.sessions
            .get(&session)
            .map_or(0, |entry| entry.pins.len() + entry.unverified.len())
    }

    /// Whether any session has `pin`.
    #[must_use]
    pub fn is_pinned(&self, pin: Pin) -> bool {
        self.pinned.contains_key(&pin)
    }

    /// Returns the sessions that have the file `ino` open or upload chunks for it, sorted by id.
    #[must_use]
    pub fn users(&self, ino: InodeId) -> Vec<FileUser> {
        let mut users = Vec::new();
        for (session, entry) in &self.sessions {
            let is_writing = entry.uploads.keys().any(|upload| upload.ino() == ino);
            if is_writing || entry.pins.contains(&Pin::Inode(ino)) {
                users.push(FileUser {
                    session: *session,
                    is_writing,
                });
            }
        }
        users.sort_unstable_by_key(|user| user.session);
        users
    }

    /// Returns the number of files that `session` has open.
    #[must_use]
    pub fn open_files(&self, session: SessionId) -> usize {
        self.sessions.get(&session).map_or(0, |entry| {
            let pins = entry.pins.iter();
            pins.filter(|pin| matches!(pin, Pin::Inode(_))).count()
        })
    }

    /// Returns the number of files that have pinned uploads.
    #[must_use]
    pub fn files_being_written(&self) -> usize {
        let files: HashSet<InodeId> = self
            .sessions
            .values()
            .flat_map(|entry| entry.uploads.keys())
            .map(|upload| upload.ino())
            .collect();
        files.len()
    }

    /// Returns a time such that every upload of the `known` sessions that began before it has
    /// ended. It is the start of the term while uploads from earlier terms may be open.
    pub fn upload_horizon(&self, known: impl Iterator<Item = SessionId>, now: Instant) -> Instant {
        known
            .map(|session| match self.sessions.get(&session) {
                Some(entry) if entry.has_full_pins() => {
                    let uploads = entry.uploads.values().copied();
                    uploads.fold(entry.reported_at, Instant::min)
                }
                _ => self.term_start,
            })
            .fold(now, Instant::min)
    }

    /// Starts a lease at `now` for each of the `known` sessions that has none. A new session is in
    /// the replicated state a moment before [`Self::opened`] is called, and must not expire then.
    pub fn start_leases(&mut self, known: impl Iterator<Item = SessionId>, now: Instant) {
        for session in known {
            self.sessions
                .entry(session)
                .or_insert_with(|| SessionEntry::new(now, self.term_start));
        }
    }

    /// Returns the `known` sessions whose lease has expired. A session that has not contacted this
    /// leader gets a full lease from the start of the term.
    pub fn expired(&self, known: impl Iterator<Item = SessionId>, now: Instant) -> Vec<SessionId> {
        known
            .filter(|session| {
                let renewed = self
                    .sessions
                    .get(session)
                    .map_or(self.leader_since, |entry| entry.renewed_at);
                now.saturating_duration_since(renewed.max(self.leader_since)) > self.lease
            })
            .collect()
    }

    /// Whether this leader has received the full sets of pins of all `known` sessions.
    pub fn all_pins_known(&self, mut known: impl Iterator<Item = SessionId>) -> bool {
        known.all(|session| {
            self.sessions
                .get(&session)
                .is_some_and(|entry| entry.has_full_pins())
        })
    }

    /// Captures the pins, and how complete and recent they are for the `known` sessions.
    #[must_use]
    pub fn snapshot(&self, known: &[SessionId], now: Instant) -> PinSnapshot {
        let oldest_report = known
            .iter()
            .map(|id| {
                self.sessions
                    .get(id)
                    .map_or(self.term_start, |entry| entry.reported_at)
            })
            .min();
        PinSnapshot {
            pinned: self.pinned.clone(),
            is_complete: self.all_pins_known(known.iter().copied()),
            oldest_report: oldest_report.unwrap_or(now),
            taken: now,
        }
    }

    /// Forgets sessions that are not in the replicated state.
    pub fn retain(&mut self, keep: impl Fn(SessionId) -> bool) {
        let ended_sessions: Vec<SessionId> = self
            .sessions
            .keys()
            .copied()
            .filter(|session| !keep(*session))
            .collect();
        ended_sessions
            .into_iter()
            .for_each(|session| self.closed(session));
    }
}

fn release(pinned: &mut PinCounts, pin: Pin) {
    if let Some(count) = pinned.get_mut(&pin) {
        *count -= 1;
        if *count == 0 {
            pinned.remove(&pin);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LEASE: Duration = Duration::from_secs(60);

    fn file(n: u8) -> Pin {
        Pin::Inode(InodeId(n.into()))
    }

    fn pins(full: bool, pins: &[u8], unpins: &[u8]) -> PinReport {
        let files = |list: &[u8]| list.iter().copied().map(file).collect();
        PinReport {
            full,
            pins: files(pins),
            unpins: files(unpins),
            age: Duration::ZERO,
        }
    }

    #[test]
    fn large_report_replaces_the_pins_in_steps() {
        const STEP: u64 = PINS_PER_STEP as u64;
        let now = Instant::now();
        let session = SessionId(1);
        let mut table = SessionTable::new(Duration::from_secs(60), now);
        let pins = |inodes: std::ops::Range<u64>| -> Vec<Pin> {
            inodes.map(InodeId).map(Pin::Inode).collect()
        };
        table.opened(session, pins(0..4 * STEP), now).unwrap();
        let report = PinReport {
            full: true,
            pins: pins(3 * STEP..5 * STEP),
            ..PinReport::default()
        };
        table.pin_ahead(session, &report.pins, now);
        table.renew(session, report, now).unwrap();
        assert_eq!(table.pinned.len(), 4 * PINS_PER_STEP);
        assert!(table.release_step());
        assert!(!table.release_step());
        let pinned = (0..6 * STEP).filter(|ino| table.is_pinned(Pin::Inode(InodeId(*ino))));
        assert!(pinned.eq(3 * STEP..5 * STEP));
        table.closed(session);
        assert!(!table.release_step());
        assert!(table.pinned.is_empty());
    }

    #[test]
    fn session_not_yet_opened_on_an_old_leader_gets_a_full_lease() {
        let start = Instant::now();
        let mut table = SessionTable::new(LEASE, start);
        let known = || [SessionId(1)].into_iter();
        let applied = start + 10 * LEASE;
        table.start_leases(known(), applied);
        assert_eq!(table.expired(known(), applied + LEASE), []);
        assert!(!table.all_pins_known(known()));

        let later = applied + 2 * LEASE;
        table.start_leases(known(), later);
        assert_eq!(table.expired(known(), later), [SessionId(1)]);
    }

    #[test]
    fn new_leader_requests_full_pin_set() {
        let t0 = Instant::now();
        let mut sessions = SessionTable::new(LEASE, t0);
        let s = SessionId(1);
        assert!(!sessions.all_pins_known([s].into_iter()));
        assert!(
            sessions
                .renew(s, pins(false, &[1], &[]), t0)
                .expect("small"),
            "the leader requests the full pin set"
        );
        assert!(
            sessions.is_pinned(file(1)),
            "incremental pins count already"
        );
        assert!(!sessions.all_pins_known([s].into_iter()));
        assert!(!sessions.renew(s, pins(true, &[2], &[]), t0).expect("small"));
        assert!(sessions.all_pins_known([s].into_iter()));
        assert!(!sessions.is_pinned(file(1)) && sessions.is_pinned(file(2)));
    }

    #[test]
    fn session_that_withholds_its_full_report_expires() {
        let t0 = Instant::now();
        let mut sessions = SessionTable::new(LEASE, t0);
        let hostile = SessionId(1);
        let honest = SessionId(2);
        for (session, full) in [(hostile, false), (honest, true)] {
            sessions
                .renew(session, pins(false, &[], &[]), t0)
                .expect("small");
            sessions
                .renew(session, pins(full, &[], &[]), t0 + LEASE)
                .expect("small");
        }
        let expired = sessions.expired([hostile, honest].into_iter(), t0 + LEASE * 3 / 2);
        assert_eq!(expired, [hostile]);
    }

    #[test]
    fn new_leader_grants_full_lease_before_expiring_sessions() {
        let t0 = Instant::now();
        let mut sessions = SessionTable::new(LEASE, t0);
        sessions.opened(SessionId(1), vec![], t0).expect("small");
        let known = || [SessionId(1), SessionId(2)].into_iter();
        assert!(sessions.expired(known(), t0 + LEASE).is_empty());
        sessions
            .renew(
                SessionId(1),
                PinReport::default(),
                t0 + Duration::from_secs(30),
            )
            .expect("small");
        let later = t0 + LEASE + Duration::from_secs(1);
        assert_eq!(sessions.expired(known(), later), [SessionId(2)]);
        sessions.resumed(SessionId(2), later);
        assert_eq!(
            sessions.expired(known(), later),
            [SessionId(2)],
            "resuming does not renew a session without a pin report"
        );
        sessions
            .renew(SessionId(2), pins(true, &[], &[]), t0)
            .expect("small");
        assert_eq!(sessions.expired(known(), later), [SessionId(2)]);
        sessions.resumed(SessionId(2), later);
        assert!(
            sessions.expired(known(), later).is_empty(),
            "resuming renews a session with known pins"
        );
        sessions.resumed(SessionId(2), later + LEASE);
        let expired = sessions.expired(known(), later + 2 * LEASE - Duration::from_secs(1));
        assert!(
            expired.contains(&SessionId(2)),
            "only a report renews again"
        );
        sessions.reset_timers(later);
        assert!(
            sessions.expired(known(), later + LEASE).is_empty(),
            "the leader was suspended until then"
        );
    }

    #[test]
    fn ended_session_releases_its_pins() {
        let t0 = Instant::now();
        let mut sessions = SessionTable::new(LEASE, t0);
        sessions.opened(SessionId(1), vec![], t0).expect("small");
        sessions
            .renew(SessionId(1), pins(false, &[1, 1, 2], &[]), t0)
            .expect("small");
        sessions.retain(|_| false);
        assert!(!sessions.is_pinned(file(1)) && !sessions.is_pinned(file(2)));
        assert!(sessions.pinned.is_empty());
    }

    #[test]
    fn new_session_carries_over_pins_of_expired_one() {
        let t0 = Instant::now();
        let mut sessions = SessionTable::new(LEASE, t0);
        let lost = SessionId(1);
        let new = SessionId(2);
        sessions.opened(lost, vec![], t0).expect("small");
        sessions
            .renew(lost, pins(false, &[1, 2], &[]), t0)
            .expect("small");
        sessions.closed(lost);
        sessions
            .opened(new, vec![file(1), file(2)], t0)
            .expect("small");
        assert!(sessions.all_pins_known([new].into_iter()));
        assert!(sessions.is_pinned(file(1)) && sessions.is_pinned(file(2)));
        sessions
            .renew(new, pins(false, &[3], &[1]), t0)
            .expect("small");
        sessions.opened(new, vec![file(1)], t0).expect("small");
        assert!(
            !sessions.is_pinned(file(1)) && sessions.is_pinned(file(3)),
            "the renewal is newer"
        );
    }

    #[test]
    fn snapshot_is_unaffected_by_later_renewals() {
        let start = Instant::now();
        let later = start + Duration::from_secs(5);
        let mut sessions = SessionTable::new(LEASE, start);
        let known = [SessionId(1), SessionId(2)];
        sessions
            .opened(known[0], vec![file(1)], later)
            .expect("small");
        let before = sessions.snapshot(&known, later);

        sessions
            .renew(known[0], pins(false, &[2], &[1]), later)
            .expect("small");
        sessions
            .renew(known[1], pins(true, &[], &[]), later)
            .expect("small");
        let after = sessions.snapshot(&known, later);

        assert!(before.is_pinned(file(1)) && !before.is_pinned(file(2)) && !before.is_complete());
        assert_eq!(before.oldest_report_age(), Duration::from_secs(5));
        assert!(!after.is_pinned(file(1)) && after.is_pinned(file(2)) && after.is_complete());
        assert_eq!(after.oldest_report_age(), Duration::ZERO);
    }

    #[test]
    fn upload_is_protected_until_every_session_has_reported_without_it() {
        let start = Instant::now();
        let stored = start + Duration::from_secs(10);
        let later = stored + 2 * TRANSIT_MAX;
        let last = later + Duration::from_secs(10);
        let upload = UploadId::generate(InodeId(7));
        let known = [SessionId(1), SessionId(2)];
        let mut sessions = SessionTable::new(LEASE, start);
        sessions.opened(known[0], vec![], stored).expect("small");
        sessions.opened(known[1], vec![], later).expect("small");
        assert!(sessions.snapshot(&known, later).may_commit(upload, stored));

        let report = PinReport {
            full: true,
            pins: vec![Pin::Upload(upload)],
            ..PinReport::default()
        };
        for at in [later, last] {
            sessions.renew(known[0], report.clone(), at).expect("small");
            assert!(sessions.snapshot(&known, at).may_commit(upload, stored));
            assert_eq!(sessions.upload_horizon(known.into_iter(), at), stored);
        }
        let writer = FileUser {
            session: known[0],
            is_writing: true,
        };
        assert_eq!(sessions.users(InodeId(7)), [writer]);

        assert!(!sessions.unpin(known[1], Pin::Upload(upload)));
        assert!(sessions.unpin(known[0], Pin::Upload(upload)));
        assert!(!sessions.snapshot(&known, last).may_commit(upload, stored));
        assert_eq!(sessions.upload_horizon(known.into_iter(), last), later);
    }

    proptest! {
        #[test]
        fn pinned_set_is_union_of_session_pins(
            steps in proptest::collection::vec(
                (0..3u64, any::<bool>(), proptest::collection::vec(0..6u8, 0..4), proptest::collection::vec(0..6u8, 0..4), 0..10u8),
                1..60,
            ),
        ) {
            let t0 = Instant::now();
            let mut sessions = SessionTable::new(LEASE, t0);
            let mut model: HashMap<u64, HashSet<u8>> = HashMap::new();
            for (session, full, add, remove, closing) in steps {
                if closing == 0 {
                    sessions.closed(SessionId(session));
                    model.remove(&session);
                    continue;
                }
                sessions.renew(SessionId(session), pins(full, &add, &remove), t0).expect("small");
                let open = model.entry(session).or_default();
                if full {
                    open.clear();
                }
                open.extend(add);
                remove.iter().for_each(|f| { open.remove(f); });
                for n in 0..6u8 {
                    prop_assert_eq!(sessions.is_pinned(file(n)), model.values().any(|open| open.contains(&n)));
                }
            }
        }
    }
}
