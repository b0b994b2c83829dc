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
    /// Records that a change has waited for `holders` holders of `key`. Returns whether that makes
    /// the lease contended.
    ///
    /// One prompt holder costs nothing: its recall takes one round trip, and without a lease both
    /// clients would need several for each operation.
    pub(super) fn charge(
        &mut self,
        key: LeaseKey,
        holders: u32,
        waited: Duration,
        now: Duration,
    ) -> bool {
        let added = holders.saturating_sub(1) + waited.div_duration_f32(COST_UNIT) as u32;
        let (cost, until) = match self.0.get(&key).filter(|known| now < known.end()) {
            Some(Contention::Contended { .. }) => return false,
            Some(Contention::Watched { cost, until }) => (cost + added, *until),
            None if added == 0 => return false,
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
        cost >= COST_MAX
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
