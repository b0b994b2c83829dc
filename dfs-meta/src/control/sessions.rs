//! What the leader knows about sessions beyond the replicated state: when each last renewed, and which versions it has
//! open.
//!
//! Pins are soft state: after a change of leader, each client sends its full set with its next renewal (`need_full`).
//! Until every live session has done so, the leader does not know which versions are open and releases nothing, see
//! [`Sessions::all_heard`].

use std::{
    collections::{HashMap, HashSet},
    time::{Duration, Instant},
};

use dfs_common::{ErrorCode, FileId, SessionId};
use dfs_proto::status::RpcError;

/// Most open versions of one session. A mount has about as many as it has open files, which the kernel limits too.
const PINS_MAX: usize = 1 << 20;

#[derive(Debug)]
struct Soft {
    renewed: Instant,
    /// Time up to which its open versions are known.
    told: Instant,
    /// Whether this leader has received its full set of pins.
    heard: bool,
    pins: HashSet<FileId>,
}

/// What a client sends with a renewal.
#[derive(Debug, Default, Clone)]
pub struct Renewal {
    /// Whether `pins` replaces everything known.
    pub full: bool,
    /// Versions opened since the last renewal, or all open versions if `full` is set.
    pub pins: Vec<FileId>,
    /// Versions closed since the last renewal.
    pub unpins: Vec<FileId>,
    /// Age of these lists: the client may have tried for a while to send them.
    pub age: Duration,
}

/// Renewals and pins under this leader.
#[derive(Debug)]
pub struct Sessions {
    leader_since: Instant,
    lease: Duration,
    sessions: HashMap<SessionId, Soft>,
    pinned: HashMap<FileId, u32>,
}

impl Sessions {
    /// The sessions of a leader that has been leading since `leader_since` and has heard nothing yet.
    #[must_use]
    pub fn new(lease: Duration, leader_since: Instant) -> Self {
        Self {
            leader_since,
            lease,
            sessions: HashMap::new(),
            pinned: HashMap::new(),
        }
    }

    /// This process did not listen before `now`: every lease starts at this time or later.
    pub fn listen_anew(&mut self, now: Instant) {
        self.leader_since = now;
    }

    /// A session was opened with this leader, by a client that has `pins` open.
    ///
    /// # Errors
    /// As [`Self::renew`].
    pub fn opened(
        &mut self,
        session: SessionId,
        pins: Vec<FileId>,
        now: Instant,
    ) -> Result<(), RpcError> {
        // If the client has asked twice, it may have renewed the session before the first request is through.
        if self.is_heard(session) {
            return Ok(());
        }
        self.renew(
            session,
            Renewal {
                full: true,
                pins,
                ..Renewal::default()
            },
            now,
        )
        .map(drop)
    }

    /// A new process of a client continues its session, and counts this as a renewal. Not so if this leader has not heard what
    /// the session has open: others wait for that, so its lease must end if no process lives long enough to tell.
    pub fn reopened(&mut self, session: SessionId, now: Instant) {
        if let Some(soft) = self.sessions.get_mut(&session).filter(|soft| soft.heard) {
            soft.renewed = now;
        }
    }

    /// Renews a session. Returns whether the next renewal must contain the full set of pins.
    ///
    /// # Errors
    /// [`ErrorCode::TooLarge`] if the session has too many versions open. Its pins stay as they were.
    pub fn renew(
        &mut self,
        session: SessionId,
        renewal: Renewal,
        now: Instant,
    ) -> Result<bool, RpcError> {
        let soft = self.sessions.entry(session).or_insert(Soft {
            renewed: now,
            told: now,
            heard: false,
            pins: HashSet::new(),
        });
        let kept = if renewal.full { 0 } else { soft.pins.len() };
        if kept + renewal.pins.len() > PINS_MAX {
            return Err(RpcError::new(
                ErrorCode::TooLarge,
                format!("a session may have {PINS_MAX} versions open"),
            ));
        }
        soft.renewed = now;
        soft.told = now.checked_sub(renewal.age).unwrap_or(now);
        if renewal.full {
            soft.heard = true;
            for file in std::mem::take(&mut soft.pins) {
                release(&mut self.pinned, file);
            }
        }
        // Pins are kept even if this leader does not have the full set that they add to, because keeping too much is
        // safe.
        for file in renewal.pins {
            if soft.pins.insert(file) {
                *self.pinned.entry(file).or_default() += 1;
            }
        }
        for file in renewal.unpins {
            if soft.pins.remove(&file) {
                release(&mut self.pinned, file);
            }
        }
        Ok(!soft.heard)
    }

    /// Forgets a session that has ended.
    pub fn closed(&mut self, session: SessionId) {
        let Some(soft) = self.sessions.remove(&session) else {
            return;
        };
        for file in soft.pins {
            release(&mut self.pinned, file);
        }
    }

    /// Whether this leader has received the full set of pins of a session.
    #[must_use]
    pub fn is_heard(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|soft| soft.heard)
    }

    /// Whether any session has `file` open.
    #[must_use]
    pub fn is_pinned(&self, file: FileId) -> bool {
        self.pinned.contains_key(&file)
    }

    /// The sessions that have `file` open, in order.
    #[must_use]
    pub fn holders(&self, file: FileId) -> Vec<SessionId> {
        let mut holders: Vec<_> = self
            .sessions
            .iter()
            .filter(|(_, soft)| soft.pins.contains(&file))
            .map(|(id, _)| *id)
            .collect();
        holders.sort_unstable();
        holders
    }

    /// The `known` sessions that did not renew within their lease. A session that this leader never heard from gets a
    /// full lease, starting when the leader began to lead.
    pub fn expired(&self, known: impl Iterator<Item = SessionId>, now: Instant) -> Vec<SessionId> {
        known
            .filter(|session| {
                let renewed = self
                    .sessions
                    .get(session)
                    .map_or(self.leader_since, |soft| soft.renewed);
                now.saturating_duration_since(renewed.max(self.leader_since)) > self.lease
            })
            .collect()
    }

    /// Whether this leader has received the full sets of pins of all `known` sessions.
    pub fn all_heard(&self, mut known: impl Iterator<Item = SessionId>) -> bool {
        known.all(|session| self.sessions.get(&session).is_some_and(|soft| soft.heard))
    }

    /// The longest time for which any of the `known` sessions has not reported what it has open. Versions opened since
    /// then are not known here.
    pub fn silence(&self, known: impl Iterator<Item = SessionId>, now: Instant) -> Duration {
        let told = |id| {
            self.sessions
                .get(&id)
                .map_or(self.leader_since, |soft| soft.told)
        };
        known
            .map(|id| now.saturating_duration_since(told(id)))
            .max()
            .unwrap_or_default()
    }

    /// Forgets sessions that are not in the replicated state.
    pub fn retain(&mut self, keep: impl Fn(SessionId) -> bool) {
        let gone: Vec<SessionId> = self
            .sessions
            .keys()
            .copied()
            .filter(|session| !keep(*session))
            .collect();
        gone.into_iter().for_each(|session| self.closed(session));
    }
}

fn release(pinned: &mut HashMap<FileId, u32>, file: FileId) {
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

    fn pins(full: bool, pins: &[u8], unpins: &[u8]) -> Renewal {
        let files = |list: &[u8]| list.iter().copied().map(file).collect();
        Renewal {
            full,
            pins: files(pins),
            unpins: files(unpins),
            age: Duration::ZERO,
        }
    }

    #[test]
    fn a_new_leader_asks_for_the_full_set() {
        let t0 = Instant::now();
        let mut sessions = Sessions::new(LEASE, t0);
        let s = SessionId(1);
        assert!(!sessions.all_heard([s].into_iter()));
        assert!(
            sessions
                .renew(s, pins(false, &[1], &[]), t0)
                .expect("small"),
            "needs the full set"
        );
        assert!(sessions.is_pinned(file(1)), "but believes what it heard");
        assert!(!sessions.all_heard([s].into_iter()));
        assert!(!sessions.renew(s, pins(true, &[2], &[]), t0).expect("small"));
        assert!(sessions.all_heard([s].into_iter()));
        assert!(!sessions.is_pinned(file(1)) && sessions.is_pinned(file(2)));
    }

    #[test]
    fn leases_end_but_not_within_a_lease_of_a_new_leader() {
        let t0 = Instant::now();
        let mut sessions = Sessions::new(LEASE, t0);
        sessions.opened(SessionId(1), vec![], t0).expect("small");
        let known = || [SessionId(1), SessionId(2)].into_iter();
        assert!(sessions.expired(known(), t0 + LEASE).is_empty());
        sessions
            .renew(
                SessionId(1),
                Renewal::default(),
                t0 + Duration::from_secs(30),
            )
            .expect("small");
        let later = t0 + LEASE + Duration::from_secs(1);
        assert_eq!(sessions.expired(known(), later), [SessionId(2)]);
        sessions.reopened(SessionId(2), later);
        assert_eq!(
            sessions.expired(known(), later),
            [SessionId(2)],
            "it has not told what it has open"
        );
        sessions
            .renew(SessionId(2), pins(true, &[], &[]), t0)
            .expect("small");
        assert_eq!(sessions.expired(known(), later), [SessionId(2)]);
        sessions.reopened(SessionId(2), later);
        assert!(
            sessions.expired(known(), later).is_empty(),
            "a new process of its client continues it"
        );
        sessions.listen_anew(later);
        assert!(
            sessions.expired(known(), later + LEASE).is_empty(),
            "the leader stood still until then"
        );
    }

    #[test]
    fn a_session_that_ends_pins_nothing() {
        let t0 = Instant::now();
        let mut sessions = Sessions::new(LEASE, t0);
        sessions.opened(SessionId(1), vec![], t0).expect("small");
        sessions
            .renew(SessionId(1), pins(false, &[1, 1, 2], &[]), t0)
            .expect("small");
        sessions.retain(|_| false);
        assert!(!sessions.is_pinned(file(1)) && !sessions.is_pinned(file(2)));
        assert!(sessions.pinned.is_empty());
    }

    #[test]
    fn a_new_session_pins_what_its_client_has_open_from_a_lost_one() {
        let t0 = Instant::now();
        let mut sessions = Sessions::new(LEASE, t0);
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
        assert!(sessions.all_heard([new].into_iter()));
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

    proptest! {
        #[test]
        fn pinned_is_what_any_session_has_open(
            steps in proptest::collection::vec(
                (0..3u64, any::<bool>(), proptest::collection::vec(0..6u8, 0..4), proptest::collection::vec(0..6u8, 0..4), 0..10u8),
                1..60,
            ),
        ) {
            let t0 = Instant::now();
            let mut sessions = Sessions::new(LEASE, t0);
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
