//! The recent sync latency of a volume, from which `dfsctl status` detects a slow disk.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

/// Minimum time between samples. One stall delays all concurrent syncs, but must count only once.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Age at which a sample expires, so that an idle disk is not reported as slow forever.
const SAMPLE_TTL: Duration = Duration::from_secs(300);
const SAMPLES_MIN: usize = 15;
const SAMPLES_MAX: usize = 60;

/// A sliding window of sync latencies.
#[derive(Debug, Default)]
pub(super) struct RecentSyncs {
    /// Completion time and latency, oldest first.
    samples: VecDeque<(Instant, Duration)>,
}

impl RecentSyncs {
    /// Records a sync that completed at `now`.
    pub(super) fn record(&mut self, latency: Duration, now: Instant) {
        if let Some((last, _)) = self.samples.back()
            && now.saturating_duration_since(*last) < SAMPLE_INTERVAL
        {
            return;
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now, latency));
    }

    /// Returns the median latency, or `None` if there are too few recent samples.
    pub(super) fn median(&self, now: Instant) -> Option<Duration> {
        let mut latencies: Vec<Duration> = self
            .samples
            .iter()
            .filter(|(completed, _)| now.saturating_duration_since(*completed) < SAMPLE_TTL)
            .map(|(_, latency)| *latency)
            .collect();
        latencies.sort_unstable();
        (latencies.len() >= SAMPLES_MIN).then(|| latencies[latencies.len() / 2])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_ignores_a_single_stall_and_expires() {
        let fast = Duration::from_millis(2);
        let slow = Duration::from_secs(3);
        let mut syncs = RecentSyncs::default();
        let mut now = Instant::now();
        for _ in 0..100 {
            syncs.record(slow, now);
        }
        assert_eq!(syncs.median(now), None);
        for (latency, count) in [(fast, SAMPLES_MIN), (slow, SAMPLES_MAX)] {
            for _ in 0..count {
                now += SAMPLE_INTERVAL;
                syncs.record(latency, now);
            }
            assert_eq!(syncs.median(now), Some(latency));
        }
        assert_eq!(syncs.median(now + SAMPLE_TTL), None);
    }
}
