//! Detects a sustained high round-trip time to a peer.

use std::time::Duration;

/// Consecutive samples needed to change state, so that a short pause is not reported.
const SAMPLES: u32 = 10;

/// Classification of the recent round-trip times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Latency {
    #[default]
    Normal,
    /// At least half of the limit.
    High,
}

/// Tracks the round-trip times to one peer.
#[derive(Debug, Default)]
pub(super) struct LatencyMonitor {
    state: Latency,
    /// Number of consecutive samples that contradict `state`.
    streak: u32,
}

impl LatencyMonitor {
    /// Records a sample and returns the new state if it changed. `limit` is the round-trip time at
    /// which the cluster stops working reliably.
    pub(super) fn record(&mut self, round_trip: Duration, limit: Duration) -> Option<Latency> {
        // The gap between the thresholds prevents flapping.
        let observed = match self.state {
            Latency::Normal if round_trip >= limit / 2 => Latency::High,
            Latency::High if round_trip < limit * 2 / 5 => Latency::Normal,
            unchanged => {
                self.streak = 0;
                unchanged
            }
        };
        if observed == self.state {
            return None;
        }
        self.streak += 1;
        if self.streak < SAMPLES {
            return None;
        }
        self.streak = 0;
        self.state = observed;
        Some(observed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(monitor: &mut LatencyMonitor, millis: u64, count: u32) -> Vec<Latency> {
        let limit = Duration::from_millis(250);
        (0..count)
            .filter_map(|_| monitor.record(Duration::from_millis(millis), limit))
            .collect()
    }

    #[test]
    fn only_sustained_changes_are_reported() {
        let mut monitor = LatencyMonitor::default();
        assert_eq!(record(&mut monitor, 900, SAMPLES - 1), []);
        assert_eq!(record(&mut monitor, 120, 100), []);
        assert_eq!(record(&mut monitor, 150, SAMPLES - 1), []);
        assert_eq!(record(&mut monitor, 150, 100), [Latency::High]);
        assert_eq!(record(&mut monitor, 120, 100), []);
        assert_eq!(record(&mut monitor, 1, 100), [Latency::Normal]);
    }
}
