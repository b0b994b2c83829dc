//! Load per second, and its conversion to averages and percentiles.

use std::time::Duration;

use dfs_proto::v1;
use dfs_types::load::{LATENCY_BUCKETS, LoadCounters, latency_bucket_us, load_weight};

/// A sum of [`LoadCounters`] per second. The fields are floating-point numbers, so that no reported
/// value can overflow them.
#[derive(Clone, Debug)]
pub(crate) struct LoadRates {
    operations: f64,
    read_bytes: f64,
    written_bytes: f64,
    errors: f64,
    latency_sum_us: f64,
    latency_buckets: [f64; LATENCY_BUCKETS],
}

impl Default for LoadRates {
    fn default() -> Self {
        Self {
            operations: 0.0,
            read_bytes: 0.0,
            written_bytes: 0.0,
            errors: 0.0,
            latency_sum_us: 0.0,
            latency_buckets: [0.0; LATENCY_BUCKETS],
        }
    }
}

impl LoadRates {
    /// Adds `counters` multiplied by `factor`, whose unit is 1/s.
    pub(super) fn add(&mut self, counters: &LoadCounters, factor: f64) {
        self.operations += counters.operations as f64 * factor;
        self.read_bytes += counters.read_bytes as f64 * factor;
        self.written_bytes += counters.written_bytes as f64 * factor;
        self.errors += counters.errors as f64 * factor;
        self.latency_sum_us += counters.latency_sum_us as f64 * factor;
        for (sum, count) in self
            .latency_buckets
            .iter_mut()
            .zip(counters.latency_buckets)
        {
            *sum += f64::from(count) * factor;
        }
    }

    pub(crate) fn to_wire(&self) -> v1::Load {
        let timed: f64 = self.latency_buckets.iter().sum();
        let mut load = v1::Load {
            operations_per_s: self.operations,
            read_bytes_per_s: self.read_bytes,
            written_bytes_per_s: self.written_bytes,
            errors_per_s: self.errors,
            ..v1::Load::default()
        };
        if timed > 0.0 {
            load.mean_latency_us = (self.latency_sum_us / timed).round() as u64;
            load.p99_latency_us = self.latency_at_rank(timed * 0.99).round() as u64;
        }
        load
    }

    /// Returns the latency in microseconds below which `rank` operations per second lie.
    /// Interpolates linearly within a bucket, like Prometheus's `histogram_quantile`.
    fn latency_at_rank(&self, mut rank: f64) -> f64 {
        for (bucket, count) in self.latency_buckets.into_iter().enumerate() {
            if count > 0.0 && rank <= count {
                let range = latency_bucket_us(bucket);
                return range.start as f64 + (range.end - range.start) as f64 * rank / count;
            }
            rank -= count;
        }
        latency_bucket_us(LATENCY_BUCKETS - 1).end as f64
    }
}

/// Counters together with the time that they cover.
#[derive(Clone, Debug)]
pub(super) struct LoadMeasurement {
    counters: LoadCounters,
    duration: Duration,
}

impl LoadMeasurement {
    /// `duration` must not be zero.
    pub(super) fn new(counters: LoadCounters, duration: Duration) -> Self {
        Self { counters, duration }
    }

    pub(super) fn counters(&self) -> &LoadCounters {
        &self.counters
    }

    pub(super) fn duration(&self) -> Duration {
        self.duration
    }

    /// The [`load_weight`] per second.
    pub(super) fn weight(&self) -> f64 {
        let bytes = self.counters.read_bytes as f64 + self.counters.written_bytes as f64;
        load_weight(self.counters.operations as f64, bytes) / self.duration.as_secs_f64()
    }

    pub(super) fn add_to(&self, rates: &mut LoadRates) {
        rates.add(&self.counters, self.duration.as_secs_f64().recip());
    }

    pub(super) fn rates(&self) -> LoadRates {
        let mut rates = LoadRates::default();
        self.add_to(&mut rates);
        rates
    }
}
