//! Watches cluster time for forward steps, and for a persistent skew from the clocks of the storage
//! nodes. Cluster time is the clock of all timestamps in the metadata, so garbage collection
//! measures the age of removed files by it.

use std::time::{Duration, Instant};

use crate::leader::{nanos, nodes::liveness::CLOCK_REPORT_TTL};

/// Minimum gain of cluster time over the monotonic clock that counts as a forward step.
const STEP_MIN_NS: i64 = 1_000_000_000;

#[derive(Clone, Copy, Debug)]
enum SkewState {
    InSync,
    AheadSince(Instant),
    Reported,
}

/// Compares cluster time with the monotonic clock and with the storage nodes.
#[derive(Debug)]
pub(super) struct ClockMonitor {
    last_ns: i64,
    last_observed: Instant,
    steady_since: Instant,
    skew: SkewState,
}

impl ClockMonitor {
    pub(super) fn new(now_ns: i64, now: Instant) -> Self {
        Self {
            last_ns: now_ns,
            last_observed: now,
            steady_since: now,
            skew: SkewState::InSync,
        }
    }

    /// Records a reading of the cluster time, and detects a forward step. After such a step, a file
    /// that has just been unlinked looks old enough to release, although the clients have not yet
    /// reported whether they have it open.
    pub(super) fn observe(&mut self, now_ns: i64, now: Instant) {
        let elapsed_ns = nanos(now.saturating_duration_since(self.last_observed));
        if now_ns.saturating_sub(self.last_ns) > elapsed_ns.saturating_add(STEP_MIN_NS) {
            self.steady_since = now;
        }
        self.last_ns = now_ns;
        self.last_observed = now;
    }

    /// Returns for how long, up to the last reading, the clock has run without a forward step.
    pub(super) fn steady_for(&self) -> Duration {
        self.last_observed
            .saturating_duration_since(self.steady_since)
    }

    /// Returns true once, when the skew has lasted longer than [`CLOCK_REPORT_TTL`]. Shorter skew
    /// is ignored, because a delayed heartbeat makes the node's clock appear to be behind.
    pub(super) fn should_warn_skew(&mut self, skew_ns: i64, now: Instant) -> bool {
        match self.skew {
            _ if skew_ns <= 0 => self.skew = SkewState::InSync,
            SkewState::InSync => self.skew = SkewState::AheadSince(now),
            SkewState::AheadSince(since)
                if now.saturating_duration_since(since) > CLOCK_REPORT_TTL =>
            {
                self.skew = SkewState::Reported;
                return true;
            }
            SkewState::AheadSince(_) | SkewState::Reported => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: i64 = 1_000_000_000;

    #[test]
    fn only_a_forward_step_resets_the_steady_time() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut clock = ClockMonitor::new(50 * SECOND_NS, start);
        clock.observe(60 * SECOND_NS, at(10));
        clock.observe(55 * SECOND_NS, at(11));
        clock.observe(56 * SECOND_NS + SECOND_NS / 2, at(12));
        assert_eq!(clock.steady_for(), Duration::from_secs(12));
        clock.observe(146 * SECOND_NS, at(13));
        clock.observe(147 * SECOND_NS, at(14));
        assert_eq!(clock.steady_for(), Duration::from_secs(1));
    }

    #[test]
    fn delayed_heartbeats_cause_no_skew_warning() {
        let start = Instant::now();
        let mut clock = ClockMonitor::new(0, start);
        let readings = [
            (0, 1),
            (50, 1),
            (51, 0),
            (70, 1),
            (130, 1),
            (131, 1),
            (500, 1),
        ];
        let warnings: Vec<_> = readings
            .into_iter()
            .filter(|(second, skew_ns)| {
                clock.should_warn_skew(*skew_ns, start + Duration::from_secs(*second))
            })
            .collect();
        assert_eq!(warnings, [(131, 1)]);
    }
}
