//! Decides when a fetch is so slow that another replica is asked too (a hedge).

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};

/// Largest fetch that counts as small, bytes.
const SMALL_BYTES: usize = 256 << 10;
/// Usual size of the largest fetches, bytes.
const WHOLE_BYTES: usize = 4 << 20;
/// Number of latencies remembered in each class.
const LATENCIES_MAX: usize = 64;
/// Shortest delay before a hedge: below it, the second request costs more than it saves.
const HEDGE_MIN: Duration = Duration::from_millis(50);
/// Longest delay before a hedge if nothing arrives, whatever was measured.
pub(crate) const HEDGE_MAX: Duration = Duration::from_secs(2);
/// A hedge is sent after this multiple of the 95th percentile.
const HEDGE_FACTOR: u32 = 4;
/// A hedge uses up the credit of this many fetches. So at most one request in ten is a hedge, and an overloaded cluster
/// does not get twice the load.
const HEDGE_COST: u32 = 10;
/// Number of hedges for which credit can be saved.
const HEDGES_SAVED: u32 = 16;

/// Recent latencies of fetches from storage nodes.
#[derive(Debug)]
pub(crate) struct Latencies {
    small: Mutex<Ring>,
    large: Mutex<Ring>,
    /// Latencies of all fetches but the small ones, scaled to [`WHOLE_BYTES`].
    whole: Mutex<Ring>,
    credit: AtomicU32,
}

impl Default for Latencies {
    fn default() -> Self {
        let credit = AtomicU32::new(HEDGES_SAVED * HEDGE_COST);
        Self {
            small: Mutex::default(),
            large: Mutex::default(),
            whole: Mutex::default(),
            credit,
        }
    }
}

#[derive(Debug, Default)]
struct Ring {
    last: Vec<Duration>,
    at: usize,
    p95: Duration,
}

impl Latencies {
    fn ring(&self, bytes: usize) -> MutexGuard<'_, Ring> {
        if bytes <= SMALL_BYTES {
            self.small.lock()
        } else {
            self.large.lock()
        }
    }

    /// Notes that a fetch of `bytes` took this long.
    pub(crate) fn note(&self, bytes: usize, took: Duration) {
        let _ = self
            .credit
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |credit| {
                (credit < HEDGES_SAVED * HEDGE_COST).then_some(credit + 1)
            });
        self.ring(bytes).note(took);
        if bytes >= SMALL_BYTES {
            self.whole.lock().note(took * parts(bytes));
        }
    }

    /// How long to wait for an answer before another replica is asked too, if nothing arrives in the meantime.
    pub(crate) fn hedge_after(&self, bytes: usize) -> Duration {
        (self.ring(bytes).p95 * HEDGE_FACTOR).clamp(HEDGE_MIN, HEDGE_MAX)
    }

    /// How long to wait if other chunks arrive in the meantime: on a slow link a hedge would only compete with them.
    /// `None` until a fetch of this class has finished.
    pub(crate) fn hedge_when_busy_after(&self, bytes: usize) -> Option<Duration> {
        let expected = match bytes < SMALL_BYTES {
            true => self.small.lock().p95,
            false => self.whole.lock().p95 / parts(bytes),
        };
        (!expected.is_zero()).then_some((expected * HEDGE_FACTOR).max(HEDGE_MIN))
    }

    /// Takes credit for a hedge; returns whether there was enough.
    pub(crate) fn may_hedge(&self) -> bool {
        let spend = |credit: u32| credit.checked_sub(HEDGE_COST);
        self.credit
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend)
            .is_ok()
    }
}

/// How many fetches of `bytes` make up [`WHOLE_BYTES`]. `bytes` is at least [`SMALL_BYTES`].
fn parts(bytes: usize) -> u32 {
    u32::try_from(WHOLE_BYTES / bytes).map_or(1, |parts| parts.max(1))
}

impl Ring {
    fn note(&mut self, took: Duration) {
        if self.last.len() < LATENCIES_MAX {
            self.last.push(took);
        } else {
            self.last[self.at] = took;
        }
        self.at = (self.at + 1) % LATENCIES_MAX;
        // Sorting 64 numbers after each fetch would be a waste. After the first few, every eighth fetch is enough.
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
    fn the_delay_follows_the_slow_tail_and_hedges_are_rationed() {
        let latencies = Latencies::default();
        assert_eq!(latencies.hedge_after(1), HEDGE_MIN);
        (0..64).for_each(|_| latencies.note(1, Duration::from_millis(100)));
        assert_eq!(latencies.hedge_after(1), Duration::from_millis(400));
        assert_eq!(latencies.hedge_after(1 << 20), HEDGE_MIN, "another class");
        assert_eq!(latencies.hedge_when_busy_after(1 << 20), None);
        latencies.note(1 << 20, Duration::from_secs(1));
        assert_eq!(
            latencies.hedge_when_busy_after(1),
            Some(Duration::from_millis(400))
        );
        assert_eq!(
            latencies.hedge_when_busy_after(4 << 20),
            Some(Duration::from_secs(16)),
            "four times as much"
        );
        assert_eq!(
            (0..1000).filter(|_| latencies.may_hedge()).count(),
            HEDGES_SAVED as usize
        );
        (0..10).for_each(|_| latencies.note(1, Duration::from_millis(1)));
        assert!(latencies.may_hedge() && !latencies.may_hedge());
    }
}
