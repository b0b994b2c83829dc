//! Latency histograms, with the same buckets in every process.

use std::hash::Hash;

use prometheus_client::metrics::{family::Family, histogram::Histogram};

/// Upper bounds of the latency buckets in seconds, from an in-memory response to a mount's
/// deadline. The buckets are coarse (a factor of about three), because each one is a time series
/// per operation.
const LATENCIES_S: [f64; 12] = [
    0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0,
];

/// An empty histogram of latencies in seconds.
#[must_use]
pub fn latency_histogram() -> Histogram {
    Histogram::new(LATENCIES_S)
}

/// A family of latency histograms in seconds.
pub type LatencyFamily<L> = Family<L, Histogram, fn() -> Histogram>;

/// Creates an empty family of latency histograms.
#[must_use]
pub fn latency_family<L: Clone + Eq + Hash>() -> LatencyFamily<L> {
    Family::new_with_constructor(latency_histogram)
}
