//! Detects a sustained high round-trip time to a peer.

use std::{collections::VecDeque, time::Duration};

/// Consecutive samples needed to change state, so that a short pause is not reported.
const SAMPLES: u32 = 10;

/// Number of samples from which [`LatencyMonitor::sustained_round_trip`] is computed. They span
/// several seconds.
const WINDOW: usize = 50;

/// Classification of the recent round-trip times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Latency {
    #[default]
    Normal,
    /// Round trips take at least half of the limit above which the cluster stops working reliably.
    High,
}

/// Tracks the round-trip times to one peer.
#[derive(Debug, Default)]
pub(crate) struct LatencyMonitor {
    state: Latency,
    /// Number of consecutive samples that contradict `state`.
    streak: u32,
    /// The last [`WINDOW`] samples, oldest first.
    recent: VecDeque<Duration>,
}

impl LatencyMonitor {
    /// Returns the shortest recent round trip, which scheduling delays on a busy machine hardly
    /// affect. Returns `None` until there are enough samples.
    pub(super) fn sustained_round_trip(&self) -> Option<Duration> {
        let shortest = self.recent.iter().min().copied();
        shortest.filter(|_| self.recent.len() == WINDOW)
    }

    /// Records a sample and returns the new state if it changed. `limit` is the round-trip time at
    /// which the cluster stops working reliably.
    pub(crate) fn record(&mut self, round_trip: Duration, limit: Duration) -> Option<Latency> {
        if self.recent.len() == WINDOW {
            self.recent.pop_front();
        }
        self.recent.push_back(round_trip);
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
    fn sustained_round_trip_is_the_minimum_of_a_full_window() {
        let mut monitor = LatencyMonitor::default();
        record(&mut monitor, 900, 10);
        assert_eq!(monitor.sustained_round_trip(), None);
        for millis in [200, 1] {
            record(&mut monitor, 900, 100);
            record(&mut monitor, millis, 1);
            record(&mut monitor, 900, 10);
            assert_eq!(
                monitor.sustained_round_trip(),
                Some(Duration::from_millis(millis))
            );
        }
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
