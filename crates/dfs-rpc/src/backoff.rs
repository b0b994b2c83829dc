//! Exponential backoff with full jitter.
//!
//! Source: M. Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog, 2015: drawing
//! uniformly from the whole interval spreads the retries of many clients best. A tenth of the
//! interval is kept as a minimum, so that a single client does not spin.
//!
//! The intervals come from `backon`. Its own jitter is not used, because it lengthens a delay by up
//! to 100 %, which would exceed [`BackoffPolicy::max`].

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use rand::{Rng, RngExt as _};

/// Shape of a retry schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackoffPolicy {
    /// Upper bound of the first delay.
    pub initial: Duration,
    /// Upper bound of every delay.
    pub max: Duration,
}

impl Default for BackoffPolicy {
    /// 100 ms to 5 s.
    fn default() -> Self {
        Self {
            initial: Duration::from_millis(100),
            max: Duration::from_secs(5),
        }
    }
}

/// Backoff state of one retry loop.
#[derive(Debug)]
pub struct Backoff {
    /// The upper bounds of the coming delays.
    ceilings: ExponentialBackoff,
    attempt: u32,
}

impl Backoff {
    /// Creates the state before the first retry.
    #[must_use]
    pub fn new(policy: BackoffPolicy) -> Self {
        let ceilings = ExponentialBuilder::new()
            .with_min_delay(policy.initial)
            .with_max_delay(policy.max)
            .without_max_times()
            .build();
        Self {
            ceilings,
            attempt: 0,
        }
    }

    /// Number of delays returned so far.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.attempt
    }

    /// Returns the next delay, with jitter from `rng`.
    pub fn next_delay<R: Rng + ?Sized>(&mut self, rng: &mut R) -> Duration {
        let ceiling = self.ceilings.next().expect("the schedule has no end");
        self.attempt = self.attempt.saturating_add(1);
        let floor = ceiling / 10;
        floor + (ceiling - floor).mul_f64(rng.random::<f64>())
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn delays_grow_and_stay_within_bounds() {
        let policy = BackoffPolicy {
            initial: Duration::from_millis(100),
            max: Duration::from_secs(1),
        };
        let mut rng = StdRng::seed_from_u64(1);
        let mut backoff = Backoff::new(policy);
        for attempt in 0..100 {
            let delay = backoff.next_delay(&mut rng);
            let ceiling = (policy.initial * (1 << attempt.min(10))).min(policy.max);
            assert!(
                delay <= ceiling && delay >= ceiling / 10,
                "attempt {attempt}: {delay:?}"
            );
        }
    }
}
