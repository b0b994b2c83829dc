//! Hedged reads: decides when a fetch is slow enough to send a second request to another replica.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};

/// Largest fetch that counts as small, bytes.
const SMALL_BYTES: usize = 256 << 10;
/// Usual size of the largest fetches, bytes.
const WHOLE_BYTES: usize = 4 << 20;
/// Number of latency samples kept per size class.
const LATENCIES_MAX: usize = 64;
/// Shortest delay before a hedge: below it, the second request costs more than it saves.
const HEDGE_MIN: Duration = Duration::from_millis(50);
/// Maximum delay before a hedge while no data arrives, regardless of measured latency.
pub(crate) const HEDGE_MAX: Duration = Duration::from_secs(2);
/// A hedge is sent after this multiple of the 95th percentile.
const HEDGE_FACTOR: u32 = 4;
/// A hedge costs the credit earned by this many fetches. At most one request in ten is a hedge, so
/// an overloaded cluster does not get twice the load.
const HEDGE_COST: u32 = 10;
/// Maximum number of hedges for which credit can accumulate.
const HEDGE_BURST: u32 = 16;

/// Recent latencies of fetches from storage nodes.
#[derive(Debug)]
pub(crate) struct HedgePolicy {
    small: Mutex<LatencySamples>,
    large: Mutex<LatencySamples>,
    /// Latencies of all fetches but the small ones, scaled to [`WHOLE_BYTES`].
    whole: Mutex<LatencySamples>,
    credit: AtomicU32,
}

impl Default for HedgePolicy {
    fn default() -> Self {
        let credit = AtomicU32::new(HEDGE_BURST * HEDGE_COST);
        Self {
            small: Mutex::default(),
            large: Mutex::default(),
            whole: Mutex::default(),
            credit,
        }
    }
}

#[derive(Debug, Default)]
struct LatencySamples {
    last: Vec<Duration>,
    at: usize,
    p95: Duration,
}

impl HedgePolicy {
    fn ring(&self, bytes: usize) -> MutexGuard<'_, LatencySamples> {
        if bytes <= SMALL_BYTES {
            self.small.lock()
        } else {
            self.large.lock()
        }
    }

    /// Records the latency of a fetch of `bytes`.
    pub(crate) fn record(&self, bytes: usize, took: Duration) {
        let _ = self
            .credit
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |credit| {
                (credit < HEDGE_BURST * HEDGE_COST).then_some(credit + 1)
            });
        self.ring(bytes).record(took);
        if bytes >= SMALL_BYTES {
            self.whole.lock().record(took * parts(bytes));
        }
    }

    /// Returns the hedge delay for a fetch of `bytes` while no data arrives.
    pub(crate) fn hedge_after(&self, bytes: usize) -> Duration {
        (self.ring(bytes).p95 * HEDGE_FACTOR).clamp(HEDGE_MIN, HEDGE_MAX)
    }

    /// Returns the hedge delay while other chunks are arriving. It is longer, because on a slow
    /// link a hedge would only compete with them. `None` until this size class has a sample.
    pub(crate) fn hedge_when_busy_after(&self, bytes: usize) -> Option<Duration> {
        let expected = match bytes < SMALL_BYTES {
            true => self.small.lock().p95,
            false => self.whole.lock().p95 / parts(bytes),
        };
        (!expected.is_zero()).then_some((expected * HEDGE_FACTOR).max(HEDGE_MIN))
    }

    /// Consumes the credit for one hedge. Returns false if there is not enough.
    pub(crate) fn may_hedge(&self) -> bool {
        self.credit
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |credit: u32| {
                credit.checked_sub(HEDGE_COST)
            })
            .is_ok()
    }
}

/// How many fetches of `bytes` make up [`WHOLE_BYTES`]. `bytes` is at least [`SMALL_BYTES`].
fn parts(bytes: usize) -> u32 {
    u32::try_from(WHOLE_BYTES / bytes).map_or(1, |parts| parts.max(1))
}

impl LatencySamples {
    fn record(&mut self, took: Duration) {
        if self.last.len() < LATENCIES_MAX {
            self.last.push(took);
        } else {
            self.last[self.at] = took;
        }
        self.at = (self.at + 1) % LATENCIES_MAX;
        // After the first few samples, recompute the percentile only on every eighth.
        if self.at.is_multiple_of(8) || self.last.len() < 8 {
            let mut sorted = self.last.clone();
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
        let latencies = HedgePolicy::default();
        assert_eq!(latencies.hedge_after(1), HEDGE_MIN);
        (0..64).for_each(|_| latencies.record(1, Duration::from_millis(100)));
        assert_eq!(latencies.hedge_after(1), Duration::from_millis(400));
        assert_eq!(
            latencies.hedge_after(1 << 20),
            HEDGE_MIN,
            "different size class"
        );
        assert_eq!(latencies.hedge_when_busy_after(1 << 20), None);
        latencies.record(1 << 20, Duration::from_secs(1));
        assert_eq!(
            latencies.hedge_when_busy_after(1),
            Some(Duration::from_millis(400))
        );
        assert_eq!(
            latencies.hedge_when_busy_after(4 << 20),
            Some(Duration::from_secs(16)),
            "scaled by size"
        );
        assert_eq!(
            (0..1000).filter(|_| latencies.may_hedge()).count(),
            HEDGE_BURST as usize
        );
        (0..10).for_each(|_| latencies.record(1, Duration::from_millis(1)));
        assert!(latencies.may_hedge() && !latencies.may_hedge());
    }
}
