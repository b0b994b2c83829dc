//! Cluster time, with which the leader stamps log entries. It follows the *median clock*, which is
//! the median of the wall clocks of the cluster's nodes, but it never goes back, even when the
//! leader changes.
//!
//! If the median clock is behind the timestamp of the last log entry, cluster time *slews*: it
//! advances from that timestamp at half speed until the median clock catches up. If it stood still
//! instead, garbage and trash entries would stop aging. At full speed, it would stay ahead of the
//! median clock forever.

use parking_lot::Mutex;
use tokio::time::Instant;

/// Two clocks count as agreeing if they differ by at most this many nanoseconds. The tolerance
/// allows for the delay with which the reading of another node's clock arrives.
pub const CLOCK_TOLERANCE_NS: i64 = 10_000_000_000;
/// The longest plausible time since the last log entry, in nanoseconds. A running leader writes an
/// entry at least once a day, when it creates the next key for signing chunk capabilities.
const LOG_SILENCE_MAX_NS: i64 = 2 * 24 * 3600 * 1_000_000_000;

/// Returns this node's estimate of the median clock, or `None` if it has none yet. All times are
/// nanoseconds since the Unix epoch.
///
/// `synchronized_ns` is the median clock as it was last synchronized with the other nodes. The
/// local wall clock `wall_ns` is more precise, so it is returned if the two agree. Before the first
/// synchronization, `wall_ns` is returned only if it is plausible, given the time `last_ns` of the
/// last log entry. `last_ns` is 0 in a new cluster.
pub(crate) fn estimate_median_ns(
    wall_ns: i64,
    synchronized_ns: Option<i64>,
    last_ns: i64,
) -> Option<i64> {
    match synchronized_ns {
        Some(median_ns) if median_ns.abs_diff(wall_ns) > CLOCK_TOLERANCE_NS.unsigned_abs() => {
            Some(median_ns)
        }
        Some(_) => Some(wall_ns),
        None => {
            let silence_ns = wall_ns.saturating_sub(last_ns);
            let fits_log = (-CLOCK_TOLERANCE_NS..=LOG_SILENCE_MAX_NS).contains(&silence_ns);
            (fits_log || last_ns == 0).then_some(wall_ns)
        }
    }
}

/// One node's source of cluster time.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    /// The instant at which slewing began, and the cluster time at that instant. Set while the
    /// median clock is behind cluster time.
    slew_origin: Mutex<Option<(Instant, i64)>>,
    /// Offset that a test has added to the wall clock.
    #[cfg(any(test, feature = "test-support"))]
    pub(crate) ahead_ns: std::sync::atomic::AtomicI64,
}

impl ClusterClock {
    /// Returns the cluster time in nanoseconds since the Unix epoch, which is at least `last_ns`,
    /// the time of the last log entry. While the median clock is unknown, time slews from
    /// `last_ns`. The local clock may be far ahead, and cluster time could never go back from it.
    pub(crate) fn now_ns(&self, median_ns: Option<i64>, last_ns: i64) -> i64 {
        let wall_ns = median_ns.unwrap_or(0);
        #[cfg(any(test, feature = "test-support"))]
        let wall_ns = wall_ns + self.ahead_ns.load(std::sync::atomic::Ordering::SeqCst);
        self.at(wall_ns, Instant::now(), last_ns)
    }

    fn at(&self, wall_ns: i64, now: Instant, last_ns: i64) -> i64 {
        let mut slew_origin = self.slew_origin.lock();
        let slewed_ns = slew_origin.map(|(since, base_ns)| {
            let slewed_elapsed = now.saturating_duration_since(since) / 2;
            base_ns.saturating_add(i64::try_from(slewed_elapsed.as_nanos()).unwrap_or(i64::MAX))
        });
        // If another node has led in the meantime, continue from its last entry. Continuing from
        // this node's own base would stall cluster time.
        let needs_new_origin = slewed_ns.is_none_or(|slewed_ns| slewed_ns < last_ns);
        let last_ns = slewed_ns.map_or(last_ns, |slewed_ns| slewed_ns.max(last_ns));
        if wall_ns >= last_ns {
            *slew_origin = None;
            return wall_ns;
        }
        if needs_new_origin {
            *slew_origin = Some((now, last_ns));
        }
        last_ns
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn wall_clock_counts_only_if_the_other_nodes_or_the_log_confirm_it() {
        let now = 1_800_000_000 * SECOND;
        let day = 86_400 * SECOND;
        for wrong in [now - 60 * day, now + 60 * day] {
            assert_eq!(estimate_median_ns(wrong, Some(now), now), Some(now));
            assert_eq!(estimate_median_ns(wrong, None, now), None);
        }
        assert_eq!(estimate_median_ns(now, Some(now - SECOND), 1), Some(now));
        assert_eq!(estimate_median_ns(now, None, now - day), Some(now));
        assert_eq!(estimate_median_ns(now, None, 0), Some(now));
        assert_eq!(ClusterClock::default().now_ns(None, now), now);
    }

    #[test]
    fn slow_clock_slews_until_it_catches_up() {
        let clock = ClusterClock::default();
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        assert_eq!(clock.at(1000 * SECOND, at(0), 0), 1000 * SECOND);
        // The previous leader was 100 s ahead.
        let mut last = 1100 * SECOND;
        for passed in [0, 10, 50, 199] {
            let wall = (1000 + i64::try_from(passed).expect("small")) * SECOND;
            let now = clock.at(wall, at(passed), last);
            assert_eq!(
                now,
                1100 * SECOND + i64::try_from(passed).expect("small") * SECOND / 2
            );
            last = now;
        }
        assert_eq!(
            clock.at(1201 * SECOND, at(201), last),
            1201 * SECOND,
            "cluster time follows the wall clock again"
        );
        assert_eq!(clock.at(1202 * SECOND, at(202), 0), 1202 * SECOND);
    }

    #[test]
    fn slow_clock_continues_from_last_entry_of_each_leader() {
        let clock = ClusterClock::default();
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        assert_eq!(clock.at(1000 * SECOND, at(0), 5000 * SECOND), 5000 * SECOND);
        // Another node with a correct clock led for 1000 s.
        let last = 6000 * SECOND;
        assert_eq!(clock.at(2000 * SECOND, at(1000), last), last);
        assert_eq!(
            clock.at(2010 * SECOND, at(1010), last),
            last + 5 * SECOND,
            "cluster time must advance"
        );
    }

    #[test]
    fn cluster_time_is_monotonic() {
        let clock = ClusterClock::default();
        let start = Instant::now();
        let mut last = 0;
        for (step, wall) in [
            (0, 1000),
            (1, 900),
            (2, 901),
            (3, 2000),
            (4, 100),
            (5, 5000),
        ] {
            let now = clock.at(wall * SECOND, start + Duration::from_secs(step), last);
            assert!(now >= last, "step {step}");
            last = now;
        }
    }
}
