//! The cluster's time as a client knows it.
//!
//! Programs such as `make` compare the times of files. So all times must follow one clock, that of the metadata leader, but
//! a writer notes the time of a change long before the leader hears of it. It derives that time from the leader's answers:
//!
//! ```text
//!   asked_ns        leader's now_ns        answered_ns
//!   ────┼──────────────────┼───────────────────┼──────►  clock of this machine
//! ```
//!
//! The leader's clock was then ahead by at least `now_ns - answered_ns` and at most `now_ns - asked_ns`. The smaller value
//! counts: with it, nothing that is written after an answer is older than what the leader did before, and nothing that is
//! written is newer than what the leader does afterwards.

use std::sync::atomic::{AtomicI64, Ordering};

use dfs_common::clock::{boot_now_ns, unix_now_ns};

/// No leader has told its time yet.
const UNKNOWN: i64 = i64::MIN;

/// The cluster's time as this client knows it. It never runs backwards, whatever the clocks do.
#[derive(Debug)]
pub struct ClusterClock {
    /// How far it is ahead of the time since this machine was started.
    ahead_ns: AtomicI64,
    /// The latest time that was returned.
    last_ns: AtomicI64,
}

impl Default for ClusterClock {
    fn default() -> Self {
        Self {
            ahead_ns: AtomicI64::new(UNKNOWN),
            last_ns: AtomicI64::new(0),
        }
    }
}

fn boot_ns() -> i64 {
    i64::try_from(boot_now_ns()).unwrap_or(i64::MAX)
}

impl ClusterClock {
    /// The cluster's time in nanoseconds since the Unix epoch, later than all that were returned before. Until a leader has
    /// told its time, it follows the clock of this machine.
    #[must_use]
    pub fn now_ns(&self) -> i64 {
        let now_ns = match self.ahead_ns.load(Ordering::Relaxed) {
            UNKNOWN => unix_now_ns(),
            ahead_ns => boot_ns().saturating_add(ahead_ns),
        };
        self.after_last(now_ns)
    }

    fn after_last(&self, now_ns: i64) -> i64 {
        let later = |last_ns: i64| now_ns.max(last_ns.saturating_add(1));
        let (Ok(last_ns) | Err(last_ns)) =
            self.last_ns
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last_ns| {
                    Some(later(last_ns))
                });
        later(last_ns)
    }

    /// Takes over the leader's time from an answer that has just arrived. The request was made at `asked_ns` on the clock of
    /// [`boot_now_ns`]. Older leaders do not tell their time, but 0.
    pub fn learn(&self, asked_ns: u64, now_ns: i64) {
        if now_ns != 0 {
            self.learn_at(
                i64::try_from(asked_ns).unwrap_or(i64::MAX),
                boot_ns(),
                now_ns,
            );
        }
    }

    fn learn_at(&self, asked_ns: i64, answered_ns: i64, now_ns: i64) {
        let least = now_ns.saturating_sub(answered_ns);
        let most = now_ns.saturating_sub(asked_ns);
        // What is known already may be more exact.
        let corrected = |ahead_ns| (!(least..=most).contains(&ahead_ns)).then_some(least);
        let _ = self
            .ahead_ns
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, corrected);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_exact_answer_counts_until_the_clocks_have_drifted_apart() {
        let clock = ClusterClock::default();
        let learn = |asked_ns, answered_ns, now_ns| {
            clock.learn_at(asked_ns, answered_ns, now_ns);
            clock.ahead_ns.load(Ordering::Relaxed)
        };
        assert_eq!(learn(1000, 1100, 5050), 3950);
        assert_eq!(
            learn(2000, 2010, 5995),
            3985,
            "it was more than the first answer could tell"
        );
        assert_eq!(
            learn(3000, 3900, 6990),
            3985,
            "a slow answer tells nothing new"
        );
        assert_eq!(learn(4000, 4010, 7005), 2995, "another leader");
    }

    #[test]
    fn it_goes_on_while_the_leaders_clock_is_set_back() {
        let clock = ClusterClock::default();
        assert_eq!(
            [5, 7, 3, 3, 8, 20].map(|now_ns| clock.after_last(now_ns)),
            [5, 7, 8, 9, 10, 20]
        );
    }

    #[test]
    fn without_an_answer_it_follows_this_machine() {
        let clock = ClusterClock::default();
        let before = unix_now_ns();
        clock.learn(boot_now_ns(), 0);
        let now_ns = clock.now_ns();
        assert!((before..=unix_now_ns()).contains(&now_ns));
    }
}
