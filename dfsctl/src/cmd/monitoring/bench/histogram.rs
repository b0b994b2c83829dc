//! A latency histogram of bounded size, with logarithmic buckets.

use std::time::Duration;

/// Ratio of the bounds of a bucket, and therefore the largest relative error of a quantile.
const BUCKET_RATIO: f64 = 1.01;

/// Counts latencies. Bucket `i` holds those of at most `BUCKET_RATIO^i` nanoseconds, so one hour
/// needs 2,907 buckets.
#[derive(Default)]
pub(super) struct LatencyHistogram {
    buckets: Vec<u64>,
    max: Duration,
}

impl LatencyHistogram {
    pub(super) fn record(&mut self, latency: Duration) {
        let nanoseconds = latency.as_secs_f64() * 1e9;
        self.add(nanoseconds.max(1.0).log(BUCKET_RATIO).ceil() as usize, 1);
        self.max = self.max.max(latency);
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (bucket, count) in other.buckets.iter().enumerate() {
            self.add(bucket, *count);
        }
        self.max = self.max.max(other.max);
    }

    fn add(&mut self, bucket: usize, count: u64) {
        if bucket >= self.buckets.len() {
            self.buckets.resize(bucket + 1, 0);
        }
        self.buckets[bucket] += count;
    }

    pub(super) fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    pub(super) fn max(&self) -> Duration {
        self.max
    }

    /// The latency that `fraction` of the operations did not exceed; zero if there were none.
    pub(super) fn quantile(&self, fraction: f64) -> Duration {
        let rank = (self.count() as f64 * fraction).ceil() as u64;
        let mut seen = 0;
        let bucket = self.buckets.iter().position(|count| {
            seen += count;
            seen >= rank
        });
        let bound_ns = BUCKET_RATIO.powf(bucket.unwrap_or(0) as f64);
        Duration::from_nanos(bound_ns as u64).min(self.max)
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
