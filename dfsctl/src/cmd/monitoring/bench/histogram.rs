//! The latencies of a benchmark, in a histogram of bounded size.

use std::time::Duration;

use hdrhistogram::Histogram;

/// Precision of the histogram in decimal digits: a quantile is at most 1 % too high.
const SIGNIFICANT_DIGITS: u8 = 2;

/// Counts latencies. The histogram grows to fit the longest one.
pub(super) struct LatencyHistogram {
    nanoseconds: Histogram<u64>,
    /// Exact, whereas the histogram rounds its maximum up.
    max: Duration,
}

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self {
            nanoseconds: Histogram::new(SIGNIFICANT_DIGITS).expect("the precision is supported"),
            max: Duration::ZERO,
        }
    }
}

impl LatencyHistogram {
    pub(super) fn record(&mut self, latency: Duration) {
        self.nanoseconds
            .record(latency.as_nanos() as u64)
            .expect("the histogram grows as needed");
        self.max = self.max.max(latency);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.nanoseconds
            .add(&other.nanoseconds)
            .expect("the histogram grows as needed");
        self.max = self.max.max(other.max);
    }

    pub(super) fn count(&self) -> u64 {
        self.nanoseconds.len()
    }

    pub(super) fn max(&self) -> Duration {
        self.max
    }

    /// The latency that `fraction` of the operations did not exceed; zero if there were none.
    pub(super) fn quantile(&self, fraction: f64) -> Duration {
        Duration::from_nanos(self.nanoseconds.value_at_quantile(fraction)).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_of_merged_histograms_are_within_one_percent() {
        let mut total = LatencyHistogram::default();
        assert_eq!(total.quantile(0.5), Duration::ZERO);
        for range in [501..=1000, 1..=500] {
            let mut part = LatencyHistogram::default();
            range.for_each(|ms| part.record(Duration::from_millis(ms)));
            total.merge(&part);
        }
        assert_eq!(total.count(), 1000);
        assert!((500..=505).contains(&total.quantile(0.5).as_millis()));
        assert!((990..=999).contains(&total.quantile(0.99).as_millis()));
        assert_eq!(total.quantile(1.0), Duration::from_secs(1));
    }
}
