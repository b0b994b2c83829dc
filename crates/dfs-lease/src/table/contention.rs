//! Detects contended leases: those whose recalls delay writers more than the caching helps readers.
//!
//! Each change that waits for recalls adds a cost to the lease. If the cost reaches [`COST_MAX`]
//! within one term, the leader revokes the lease from all holders and stops granting it for a
//! while.

use std::{collections::BTreeMap, time::Duration};

use dfs_types::SessionId;

use crate::{LEASE_TERM, LeaseKey};

/// The total cost within one term at which a lease becomes contended.
const COST_MAX: u32 = 32;
/// The waiting time of a writer that adds 1 to the cost, as each recalled holder after the first
/// does.
const COST_UNIT: Duration = Duration::from_millis(10);
/// A contended lease is granted again after this time without changes, or with only one user.
const COOL_DOWN: Duration = Duration::from_secs(5);

/// The holders that lose a lease because its recalls have cost too much.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Withdrawal {
    /// The holders that were just recalled. This is tried first, at half of [`COST_MAX`]: they may
    /// have stopped using the lease, and then the writer can keep its own lease. If they take the
    /// lease again, it soon becomes contended.
    Readers,
    /// All holders. The lease is now contended.
    Everybody,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Contention {
    Watched {
        cost: u32,
        until: Duration,
    },
    Contended {
        changed_at: Duration,
        /// The last time at which the lease was used by a different session than the time before.
        shared_at: Duration,
        last_user: Option<SessionId>,
    },
}

impl Contention {
    fn end(self) -> Duration {
        match self {
            Self::Watched { until, .. } => until,
            Self::Contended {
                changed_at,
                shared_at,
                ..
            } => changed_at.min(shared_at) + COOL_DOWN,
        }
    }
}

/// The leases under which changes have recently waited for recalls.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct ContentionTracker(BTreeMap<LeaseKey, Contention>);

impl ContentionTracker {
    /// Records that a change has waited for `holders` holders of `key`, for the time `waited`.
    /// Returns which holders must lose the lease as a result, if any.
    ///
    /// A single holder that answers promptly adds no cost. Its recall takes one round trip, whereas
    /// without the lease both clients would need several round trips for each operation.
    pub(super) fn charge(
        &mut self,
        key: LeaseKey,
        holders: u32,
        waited: Duration,
        now: Duration,
    ) -> Option<Withdrawal> {
        let added = holders.saturating_sub(1) + waited.div_duration_f32(COST_UNIT) as u32;
        let (cost, until) = match self.0.get(&key).filter(|known| now < known.end()) {
            Some(Contention::Contended { .. }) => return None,
            Some(Contention::Watched { cost, until }) => (cost + added, *until),
            None if added == 0 => return None,
            None => (added, now + LEASE_TERM),
        };
        let next = if cost < COST_MAX {
            Contention::Watched { cost, until }
        } else {
            Contention::Contended {
                changed_at: now,
                shared_at: now,
                last_user: None,
            }
        };
        self.0.insert(key, next);
        match cost {
            COST_MAX.. => Some(Withdrawal::Everybody),
            _ if cost >= COST_MAX / 2 && cost - added < COST_MAX / 2 => Some(Withdrawal::Readers),
            _ => None,
        }
    }

    /// Records that `session` reads or changes something that `key` covers. Returns whether `key`
    /// is contended.
    pub(super) fn record_use(&mut self, key: LeaseKey, session: SessionId, now: Duration) -> bool {
        let Some(Contention::Contended {
            shared_at,
            last_user,
            ..
        }) = self.0.get_mut(&key).filter(|known| now < known.end())
        else {
            return false;
        };
        if last_user.replace(session) != Some(session) {
            *shared_at = now;
        }
        true
    }

    pub(super) fn record_change(&mut self, key: LeaseKey, session: SessionId, now: Duration) {
        if self.record_use(key, session, now)
            && let Some(Contention::Contended { changed_at, .. }) = self.0.get_mut(&key)
        {
            *changed_at = now;
        }
    }

    /// Makes `key` contended if `source` is.
    pub(super) fn spread(&mut self, source: LeaseKey, key: LeaseKey, now: Duration) {
        if self.is_contended(source, now) && !self.is_contended(key, now) {
            self.0.insert(key, self.0[&source]);
        }
    }

    pub(super) fn is_contended(&self, key: LeaseKey, now: Duration) -> bool {
        let known = self.0.get(&key).filter(|known| now < known.end());
        matches!(known, Some(Contention::Contended { .. }))
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, known| now < known.end());
    }

    pub(super) fn contended_count(&self) -> usize {
        let is_contended = |known: &&Contention| matches!(known, Contention::Contended { .. });
        self.0.values().filter(is_contended).count()
    }
}
