//! Clock jumps, which are subtracted when computing the age of trash and garbage.
//!
//! Cluster time follows the leader's clock. If that clock is behind and is then corrected, or
//! another node becomes the leader, time jumps forward, and a file deleted a minute ago would
//! appear days old. The state therefore records every large step between two batches:
//!
//! ```text
//!     deleted                                 now
//!   ─────┼───────────┤ jump ├──────────────────┼──►  cluster time
//!        └─ counts ──┘      └───── counts ─────┘
//! ```
//!
//! An idle leader proposes empty batches, so a jump only occurs if a clock is wrong or the cluster
//! was down.

use std::ops::Bound;

use imbl::OrdMap;

use crate::state::MetaState;

/// A step of more than five minutes (in nanoseconds) is a clock jump. Smaller errors are negligible
/// compared with the trash retention, and a lower threshold would make an idle cluster write more
/// often.
pub const CLOCK_JUMP_MIN_NS: i64 = 300_000_000_000;

impl MetaState {
    /// Records a clock jump, if any, between two batches. Call it before applying the second.
    pub fn advance_clock(&mut self, from_ns: i64, to_ns: i64) {
        let by_ns = to_ns.saturating_sub(from_ns);
        if by_ns <= CLOCK_JUMP_MIN_NS {
            return;
        }
        // Jumps before the oldest removal no longer affect any age.
        self.clock_jumps = match self.oldest_removal_ns() {
            Some(oldest_ns) => self.clock_jumps.split(&oldest_ns).1.update(to_ns, by_ns),
            None => OrdMap::new(),
        };
    }

    /// When the oldest content in the trash, or the oldest garbage, was removed or replaced.
    #[must_use]
    pub fn oldest_removal_ns(&self) -> Option<i64> {
        let oldest = [self.trash_by_age.get_min(), self.garbage_by_age.get_min()];
        oldest.into_iter().flatten().map(|(at_ns, _)| *at_ns).min()
    }

    /// Returns the total of the clock jumps since `since_ns`, in nanoseconds.
    #[must_use]
    pub fn clock_jumps_since_ns(&self, since_ns: i64) -> i64 {
        let later = self
            .clock_jumps
            .range((Bound::Excluded(since_ns), Bound::Unbounded));
        later.fold(0, |sum, (_, by_ns)| sum.saturating_add(*by_ns))
    }

    /// Returns the items of `removed` that are at least `age_ns` old at `now_ns`, excluding clock
    /// jumps. `removed` must be sorted oldest first.
    pub fn older_than<T>(
        &self,
        removed: impl Iterator<Item = (i64, T)>,
        now_ns: i64,
        age_ns: i64,
    ) -> impl Iterator<Item = (i64, T)> {
        removed.take_while(move |(since_ns, _)| {
            now_ns
                .saturating_sub(*since_ns)
                .saturating_sub(self.clock_jumps_since_ns(*since_ns))
                >= age_ns
        })
    }
}
