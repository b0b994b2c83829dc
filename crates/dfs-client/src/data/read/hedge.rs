//! Hedged reads: decides when a fetch is slow enough to send a second request to another replica.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};

/// Largest fetch that counts as small, bytes.
const SMALL_BYTES: usize = 256 << 10;
/// Fetch size to which latencies are normalized: the default chunk size.
const REFERENCE_FETCH_BYTES: usize = 4 << 20;
/// Number of latency samples kept per size class.
const LATENCIES_MAX: usize = 64;
/// Shortest delay before a hedge: below it, the second request costs more than it saves.
const HEDGE_MIN: Duration = Duration::from_millis(50);
/// Maximum delay before a hedge while no data arrives, regardless of measured latency.
pub(crate) const HEDGE_MAX: Duration = Duration::from_secs(2);
/// Hedge delay as a multiple of the 95th percentile of the latency.
const HEDGE_FACTOR: u32 = 4;
/// Credit that one hedge costs; each fetch earns 1. At most one request in ten is thus a hedge, so
/// an overloaded cluster does not get twice the load.
const HEDGE_COST: u32 = 10;
/// Maximum number of hedges for which credit can accumulate.
const HEDGE_BURST: u32 = 16;

/// Computes hedge delays from recent fetch latencies, and rate-limits hedges.
#[derive(Debug)]
pub(crate) struct HedgePolicy {
    small: Mutex<LatencySamples>,
    large: Mutex<LatencySamples>,
    /// Latencies of fetches of at least [`SMALL_BYTES`], scaled to [`REFERENCE_FETCH_BYTES`].
    normalized: Mutex<LatencySamples>,
    credit: AtomicU32,
}

impl Default for HedgePolicy {
    fn default() -> Self {
        let credit = AtomicU32::new(HEDGE_BURST * HEDGE_COST);
        Self {
            small: Mutex::default(),
            large: Mutex::default(),
            normalized: Mutex::default(),
            credit,
        }
    }
}

#[derive(Debug, Default)]
struct LatencySamples {
    samples: Vec<Duration>,
    next_index: usize,
    p95: Duration,
}

impl HedgePolicy {
    fn samples_for_size(&self, bytes: usize) -> MutexGuard<'_, LatencySamples> {
        if bytes <= SMALL_BYTES {
            self.small.lock()
        } else {
            self.large.lock()
        }
    }

    /// Records the latency of a fetch of `bytes`.
    pub(crate) fn record(&self, bytes: usize, latency: Duration) {
        let _ = self
            .credit
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |credit| {
                (credit < HEDGE_BURST * HEDGE_COST).then_some(credit + 1)
            });
        self.samples_for_size(bytes).record(latency);
        if bytes >= SMALL_BYTES {
            self.normalized.lock().record(latency * scale_factor(bytes));
        }
    }

    /// Returns the hedge delay for a fetch of `bytes` while no data arrives.
    pub(crate) fn delay_while_stalled(&self, bytes: usize) -> Duration {
        (self.samples_for_size(bytes).p95 * HEDGE_FACTOR).clamp(HEDGE_MIN, HEDGE_MAX)
    }

    /// Returns the hedge delay while other chunks are arriving. It is longer, because on a slow
    /// link a hedge would only compete with those chunks. `None` until this size class has a
    /// sample.
    pub(crate) fn delay_while_receiving(&self, bytes: usize) -> Option<Duration> {
        let expected = if bytes < SMALL_BYTES {
            self.small.lock().p95
        } else {
            self.normalized.lock().p95 / scale_factor(bytes)
        };
        (!expected.is_zero()).then_some((expected * HEDGE_FACTOR).max(HEDGE_MIN))
    }

    /// Consumes the credit for one hedge. Returns false if there is not enough.
    pub(crate) fn try_acquire_credit(&self) -> bool {
        self.credit
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |credit: u32| {
                credit.checked_sub(HEDGE_COST)
            })
            .is_ok()
    }
}

/// Returns the factor that scales a fetch of `bytes` to [`REFERENCE_FETCH_BYTES`]. `bytes` is at
/// least [`SMALL_BYTES`].
fn scale_factor(bytes: usize) -> u32 {
    u32::try_from(REFERENCE_FETCH_BYTES / bytes).map_or(1, |factor| factor.max(1))
}

impl LatencySamples {
    fn record(&mut self, latency: Duration) {
        if self.samples.len() < LATENCIES_MAX {
            self.samples.push(latency);
        } else {
            self.samples[self.next_index] = latency;
        }
        self.next_index = (self.next_index + 1) % LATENCIES_MAX;
        // After the first few samples, recompute the percentile only on every eighth.
        if self.next_index.is_multiple_of(8) || self.samples.len() < 8 {
            let mut sorted = self.samples.clone();
            sorted.sort_unstable();
            self.p95 = sorted[(sorted.len() * 95 / 100).min(sorted.len() - 1)];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hedge_delay_follows_p95_and_hedges_are_rate_limited() {
        let policy = HedgePolicy::default();
        assert_eq!(policy.delay_while_stalled(1), HEDGE_MIN);
        (0..64).for_each(|_| policy.record(1, Duration::from_millis(100)));
        assert_eq!(policy.delay_while_stalled(1), Duration::from_millis(400));
        assert_eq!(
            policy.delay_while_stalled(1 << 20),
            HEDGE_MIN,
            "size classes have separate samples"
        );
        assert_eq!(policy.delay_while_receiving(1 << 20), None);
        policy.record(1 << 20, Duration::from_secs(1));
        assert_eq!(
            policy.delay_while_receiving(1),
            Some(Duration::from_millis(400))
        );
        assert_eq!(
            policy.delay_while_receiving(4 << 20),
            Some(Duration::from_secs(16)),
            "the delay scales with the fetch size"
        );
        assert_eq!(
            (0..1000).filter(|_| policy.try_acquire_credit()).count(),
            HEDGE_BURST as usize
        );
        (0..10).for_each(|_| policy.record(1, Duration::from_millis(1)));
        assert!(policy.try_acquire_credit() && !policy.try_acquire_credit());
    }
}
