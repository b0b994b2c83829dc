//! Finds the leases that cost writers more than they save readers.

use std::{collections::BTreeMap, time::Duration};

use dfs_types::SessionId;

use crate::{LEASE_TERM, LeaseKey};

/// The cost within one term at which a lease is contended.
const COST_MAX: u32 = 32;
/// The waiting time of a writer that costs as much as a recall from one more holder.
const COST_UNIT: Duration = Duration::from_millis(10);
/// Time without changes, or with only one user, after which a lease is granted again.
const COOL_DOWN: Duration = Duration::from_secs(5);

/// Whose leases end because recalls have cost too much.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Withdrawal {
    /// Those of the holders that were recalled. They may have stopped using the lease, and then the writer need
    /// not lose its own. If they come back, the lease soon becomes contended.
    Readers,
    /// All. The lease is contended.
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
        /// When a session last followed another one.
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
    /// Records that a change has waited for `holders` holders of `key`. Returns the leases that
    /// end because of that.
    ///
    /// One prompt holder costs nothing: its recall takes one round trip, and without a lease both
    /// clients would need several for each operation.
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

    /// Records that `session` reads or changes something under `key`. Returns whether that is contended.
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
