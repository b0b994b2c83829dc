//! Leaps of cluster time, which make nothing older.
//!
//! Cluster time follows the clock of the leader. While that clock is behind, what is removed gets too early a time. As
//! soon as another node leads, or the clock is corrected, time leaps forward, and what was removed a minute ago would be
//! days old. So the state remembers every long step between two batches, and ages do not count it:
//!
//! ```text
//!     removed                                 now
//!   ─────┼───────────┤ leap ├──────────────────┼──►  cluster time
//!        └─ counts ──┘      └───── counts ─────┘
//! ```
//!
//! So no clock has to be right, and leaders may follow each other in any order. The leader adds batches while nothing else
//! happens: time leaps only if a clock is wrong, or if the cluster was down.

use std::ops::Bound;

use imbl::OrdMap;

use super::state::State;

/// A longer step is a leap: five minutes, in nanoseconds. A shorter one makes things older even if it comes from a wrong
/// clock, but this is little compared with a day in the trash. With a lower limit, an idle cluster would write more often.
pub const LEAP_MIN_NS: i64 = 300_000_000_000;

impl State {
    /// Notes that cluster time goes on from one batch to the next. Called before the second one is applied.
    pub fn pass_time(&mut self, from_ns: i64, to_ns: i64) {
        let by_ns = to_ns.saturating_sub(from_ns);
        if by_ns <= LEAP_MIN_NS {
            return;
        }
        // Leaps before the oldest removal make no difference any more.
        self.leaps = match self.oldest_removal_ns() {
            Some(oldest_ns) => self.leaps.split(&oldest_ns).1.update(to_ns, by_ns),
            None => OrdMap::new(),
        };
    }

    /// When the oldest content in the trash, or the oldest garbage, was removed or replaced.
    #[must_use]
    pub fn oldest_removal_ns(&self) -> Option<i64> {
        let oldest = [self.trash_by_age.get_min(), self.garbage_by_age.get_min()];
        oldest.into_iter().flatten().map(|(at_ns, _)| *at_ns).min()
    }

    /// How far cluster time has leapt since `since_ns`, in nanoseconds.
    #[must_use]
    pub fn leapt_ns(&self, since_ns: i64) -> i64 {
        let later = self
            .leaps
            .range((Bound::Excluded(since_ns), Bound::Unbounded));
        later.fold(0, |sum, (_, by_ns)| sum.saturating_add(*by_ns))
    }

    /// Those of the `removed` that are `age_ns` old at `now_ns`, not counting leaps. Expects them oldest first.
    pub fn aged<T>(
        &self,
        removed: impl Iterator<Item = (i64, T)>,
        now_ns: i64,
        age_ns: i64,
    ) -> impl Iterator<Item = (i64, T)> {
        removed.take_while(move |(since_ns, _)| {
            now_ns
                .saturating_sub(*since_ns)
                .saturating_sub(self.leapt_ns(*since_ns))
                >= age_ns
        })
    }
}
