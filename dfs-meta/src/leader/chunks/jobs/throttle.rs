//! A token bucket for the bytes of planned jobs.
//!
//! A job may be planned as long as the bucket is not empty, and then takes all its bytes. So the
//! bucket may go below zero by up to one chunk. This keeps the long-run rate exact, whatever the
//! size of the chunks.

use std::time::{Duration, Instant};

/// Burst size, as time at the full rate. The planner runs at least twice a second.
const BURST: Duration = Duration::from_secs(1);

/// A token bucket: a token is a byte that may be copied.
#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_s: u64,
    tokens: f64,
    last_refill: Instant,
}

impl Throttle {
    /// Creates a bucket without a limit; [`Throttle::refill`] sets one.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            bytes_per_s: 0,
            tokens: 0.0,
            last_refill: now,
        }
    }

    /// Adds tokens for the time that has passed, and sets the rate; 0 means no limit.
    pub(super) fn refill(&mut self, bytes_per_s: u64, now: Instant) {
        let elapsed_s = now
            .saturating_duration_since(self.last_refill)
            .as_secs_f64();
        let rate = self.bytes_per_s as f64;
        if self.bytes_per_s != bytes_per_s {
            // Tokens and debt from the old rate do not carry over.
            self.bytes_per_s = bytes_per_s;
            self.tokens = 0.0;
        } else {
            self.tokens = (self.tokens + rate * elapsed_s).min(rate * BURST.as_secs_f64());
        }
        self.last_refill = now;
    }

    /// Returns whether the bucket is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes_per_s > 0 && self.tokens <= 0.0
    }

    /// Takes the tokens of a planned job.
    pub(super) fn spend(&mut self, length: u32) {
        if self.bytes_per_s > 0 {
            self.tokens -= f64::from(length);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
            #[test]
            fn rate_is_exact_for_any_chunk_size(
                rate in 1_000..100_000_000u64,
                lengths in proptest::collection::vec(1..4_194_304u32, 1..50),
                step_ms in 1..500u64,
            ) {
                let start = Instant::now();
                let mut throttle = Throttle::new(start);
                let mut now = start;
    let mut spent = 0u64;
    let mut lengths = lengths.into_iter().cycle();
                throttle.refill(rate, now);
                for _ in 0..400 {
                    now += Duration::from_millis(step_ms);
                    throttle.refill(rate, now);
                    for _ in 0..10_000 {
                        if throttle.is_empty() {
                            break;
                        }
                        let length = lengths.next().expect("a cycle");
                        throttle.spend(length);
                        spent += u64::from(length);
                    }
                }
                let allowed = rate as f64 * (now - start).as_secs_f64();
                prop_assert!(spent as f64 <= allowed + 4_194_304.0, "{spent} of {allowed}");
                prop_assert!(spent as f64 >= (allowed - rate as f64).min(4e6), "{spent} of {allowed}");
            }
        }

    #[test]
    fn new_rate_applies_immediately_and_zero_is_unlimited() {
        let start = Instant::now();
        let mut throttle = Throttle::new(start);
        assert!(!throttle.is_empty());
        throttle.refill(10, start);
        assert!(throttle.is_empty());
        throttle.refill(10, start + Duration::from_secs(1));
        assert!(!throttle.is_empty());
        throttle.spend(1_000_000);
        throttle.refill(10, start + Duration::from_secs(60));
        assert!(throttle.is_empty());
        throttle.refill(0, start + Duration::from_secs(60));
        assert!(!throttle.is_empty());
    }
}
