//! Renewal times and pins (open versions) of client sessions. Pure.
//!
//! Pins are not replicated. After a failover, each client sends its full set with its next renewal
//! (`need_full`). Until every live session has done so, the leader does not know which versions are
//! open and releases nothing.

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use dfs_common::{FileId, SessionId};

use crate::leader::LeaderError;

/// Maximum number of pins per session. A mount has about one per open file.
const PINS_MAX: usize = 1 << 20;

#[derive(Debug)]
struct SessionEntry {
    renewed_at: Instant,
    /// When the client captured its last pin report.
    reported_at: Instant,
    /// Whether this leader has received its full set of pins.
    has_full_pins: bool,
    pins: HashSet<FileId>,
}

/// The pin report in a session renewal.
#[derive(Debug, Default, Clone)]
pub struct PinReport {
    /// Whether `pins` replaces all earlier pins.
    pub full: bool,
    /// Versions opened since the last renewal, or all open versions if `full` is set.
    pub pins: Vec<FileId>,
    /// Versions closed since the last renewal.
    pub unpins: Vec<FileId>,
    /// Age of this report; the client may have been retrying for a while.
    pub age: Duration,
}

/// The number of sessions that have each version open. Cloning takes constant time.
type PinCounts = imbl::HashMap<FileId, u32>;

/// The pins of all sessions at one instant.
#[derive(Clone, Debug)]
pub struct PinSnapshot {
    pinned: PinCounts,
    is_complete: bool,
    oldest_report_age: Duration,
}

impl PinSnapshot {
    /// Returns whether any session had `file` open.
    #[must_use]
    pub fn is_pinned(&self, file: FileId) -> bool {
        self.pinned.contains_key(&file)
    }

    /// Returns whether every session had sent its full set of pins to this leader.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns the age of the oldest pin report. Versions opened since then may be missing.
    #[must_use]
    pub fn oldest_report_age(&self) -> Duration {
        self.oldest_report_age
    }
}

/// Renewal times and pins of all sessions.
#[derive(Debug)]
pub struct SessionTable {
    leader_since: Instant,
    lease: Duration,
    sessions: HashMap<SessionId, SessionEntry>,
    pinned: PinCounts,
}

impl SessionTable {
    /// Creates an empty table whose leases start at `leader_since`.
    #[must_use]
    pub fn new(lease: Duration, leader_since: Instant) -> Self {
        Self {
            leader_since,
            lease,
            sessions: HashMap::new(),
            pinned: PinCounts::new(),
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
        pins: Vec<FileId>,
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
    /// known. Garbage collection and locking wait for the pin report, so a session whose processes
    /// all crash before reporting must expire.
    pub fn resumed(&mut self, session: SessionId, now: Instant) {
        if let Some(entry) = self
            .sessions
            .get_mut(&session)
            .filter(|entry| entry.has_full_pins)
        {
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
        let entry = self.sessions.entry(session).or_insert(SessionEntry {
            renewed_at: now,
            reported_at: now,
            has_full_pins: false,
            pins: HashSet::new(),
        });
        let retained_pins = if report.full { 0 } else { entry.pins.len() };
        if retained_pins + report.pins.len() > PINS_MAX {
            return Err(LeaderError::TooManyPins { limit: PINS_MAX });
        }
        entry.renewed_at = now;
        entry.reported_at = now.checked_sub(report.age).unwrap_or(now);
        if report.full {
            entry.has_full_pins = true;
            for file in std::mem::take(&mut entry.pins) {
                release(&mut self.pinned, file);
            }
        }
        // Incremental pins are kept even without the full set, because extra pins are safe.
        for file in report.pins {
            if entry.pins.insert(file) {
                *self.pinned.entry(file).or_default() += 1;
            }
        }
        for file in report.unpins {
            if entry.pins.remove(&file) {
                release(&mut self.pinned, file);
            }
        }
        Ok(!entry.has_full_pins)
    }

    /// Forgets a session that has ended.
    pub fn closed(&mut self, session: SessionId) {
        let Some(entry) = self.sessions.remove(&session) else {
            return;
        };
        for file in entry.pins {
            release(&mut self.pinned, file);
        }
    }

    /// Whether this leader has received the full set of pins of a session.
    #[must_use]
    pub fn has_full_pins(&self, session: SessionId) -> bool {
        self.sessions
            .get(&session)
            .is_some_and(|entry| entry.has_full_pins)
    }

    /// Whether any session has `file` open.
    #[must_use]
    pub fn is_pinned(&self, file: FileId) -> bool {
        self.pinned.contains_key(&file)
    }

    /// Returns the sessions that have `file` open, sorted by id.
    #[must_use]
    pub fn readers(&self, file: FileId) -> Vec<SessionId> {
        let mut readers: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, entry)| entry.pins.contains(&file))
            .map(|(id, _)| *id)
            .collect();
        readers.sort_unstable();
        readers
    }

    /// Starts a lease at `now` for each of the `known` sessions that has none. A new session is in
    /// the replicated state a moment before [`Self::opened`] is called, and must not expire then.
    pub fn start_leases(&mut self, known: impl Iterator<Item = SessionId>, now: Instant) {
        for session in known {
            self.sessions.entry(session).or_insert(SessionEntry {
                renewed_at: now,
                reported_at: self.leader_since,
                has_full_pins: false,
                pins: HashSet::new(),
            });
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
                .is_some_and(|entry| entry.has_full_pins)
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
                    .map_or(self.leader_since, |entry| entry.reported_at)
            })
            .min();
        PinSnapshot {
            pinned: self.pinned.clone(),
            is_complete: self.all_pins_known(known.iter().copied()),
            oldest_report_age: now.saturating_duration_since(oldest_report.unwrap_or(now)),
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

fn release(pinned: &mut PinCounts, file: FileId) {
    if let Some(count) = pinned.get_mut(&file) {
        *count -= 1;
        if *count == 0 {
            pinned.remove(&file);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LEASE: Duration = Duration::from_secs(60);

    fn file(n: u8) -> FileId {
        FileId([n; 16])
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
