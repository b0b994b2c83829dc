//! The client's estimate of cluster time, which is the clock from which the metadata leader takes
//! timestamps.
//!
//! Tools such as `make` compare file timestamps, so all timestamps must come from one clock: the
//! metadata leader's. But a writer records an mtime long before it commits, so it estimates the
//! leader's clock from RPC responses:
//!
//! ```text
//!   sent_ns         leader's now_ns        received_ns
//!   ────┼──────────────────┼───────────────────┼──────►  local clock
//! ```
//!
//! The leader's clock is ahead by at least `now_ns - received_ns` and at most `now_ns - sent_ns`.
//! Using the lower bound preserves causality: a write after a response is never older than what the
//! leader did before that response, and never newer than what the leader does after the write.

use std::sync::atomic::{AtomicI64, Ordering};

use dfs_os::clock::{boot_now_ns, unix_now_ns};
use dfs_types::Timestamp;

/// Offset before the first response from a leader.
const UNKNOWN: i64 = i64::MIN;

/// An estimate of cluster time that is strictly monotonic, even if the local or the leader's clock
/// jumps.
#[derive(Debug)]
pub struct ClusterClock {
    /// Cluster time minus the local boot clock.
    offset_ns: AtomicI64,
    /// The last value returned.
    last_ns: AtomicI64,
}

impl Default for ClusterClock {
    fn default() -> Self {
        Self {
            offset_ns: AtomicI64::new(UNKNOWN),
            last_ns: AtomicI64::new(0),
        }
    }
}

fn boot_ns() -> i64 {
    i64::try_from(boot_now_ns()).unwrap_or(i64::MAX)
}

impl ClusterClock {
    /// Returns cluster time in nanoseconds since the Unix epoch, greater than every earlier result.
    /// Follows the local wall clock until a leader has responded.
    #[must_use]
    pub fn now_ns(&self) -> i64 {
        let now_ns = match self.offset_ns.load(Ordering::Relaxed) {
            UNKNOWN => unix_now_ns(),
            offset_ns => boot_ns().saturating_add(offset_ns),
        };
        self.make_monotonic(now_ns)
    }

    /// Like [`ClusterClock::now_ns`], as a file timestamp.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        Timestamp::from_ns(self.now_ns())
    }

    fn make_monotonic(&self, now_ns: i64) -> i64 {
        let next_timestamp = |last_ns: i64| now_ns.max(last_ns.saturating_add(1));
        let (Ok(last_ns) | Err(last_ns)) =
            self.last_ns
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |last_ns| {
                    Some(next_timestamp(last_ns))
                });
        next_timestamp(last_ns)
    }

    /// Updates the estimate from the leader's `now_ns` in a response that has just arrived.
    /// `sent_ns` is when the request was sent, according to [`boot_now_ns`]. A `now_ns` of 0 (field
    /// not set) is ignored.
    pub fn observe(&self, sent_ns: u64, now_ns: i64) {
        if now_ns != 0 {
            self.observe_at(
                i64::try_from(sent_ns).unwrap_or(i64::MAX),
                boot_ns(),
                now_ns,
            );
        }
    }

    fn observe_at(&self, sent_ns: i64, received_ns: i64, now_ns: i64) {
        let min_offset = now_ns.saturating_sub(received_ns);
        let max_offset = now_ns.saturating_sub(sent_ns);
        // Keep the current offset if it is within the new bounds: it may be more precise.
        let _ = self
            .offset_ns
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |offset_ns| {
                (!(min_offset..=max_offset).contains(&offset_ns)).then_some(min_offset)
            });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_tightest_offset_until_clocks_diverge() {
        let clock = ClusterClock::default();
        let observe = |sent_ns, received_ns, now_ns| {
            clock.observe_at(sent_ns, received_ns, now_ns);
            clock.offset_ns.load(Ordering::Relaxed)
        };
        assert_eq!(observe(1000, 1100, 5050), 3950);
        assert_eq!(
            observe(2000, 2010, 5995),
            3985,
            "a faster response tightens the bound"
        );
        assert_eq!(
            observe(3000, 3900, 6990),
            3985,
            "a slow response adds no information"
        );
        assert_eq!(observe(4000, 4010, 7005), 2995, "new leader");
    }

    #[test]
    fn stays_monotonic_when_leader_clock_jumps_back() {
        let clock = ClusterClock::default();
        assert_eq!(
            [5, 7, 3, 3, 8, 20].map(|now_ns| clock.make_monotonic(now_ns)),
            [5, 7, 8, 9, 10, 20]
        );
    }

    #[test]
    fn follows_local_clock_before_first_response() {
        let clock = ClusterClock::default();
        let before = unix_now_ns();
        clock.observe(boot_now_ns(), 0);
        let now_ns = clock.now_ns();
        assert!((before..=unix_now_ns()).contains(&now_ns));
    }
}
