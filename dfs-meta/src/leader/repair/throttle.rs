//! A token bucket for the bytes of planned jobs.
//!
//! A job may be planned as long as the bucket is not empty, and then takes all its bytes. So the bucket may go below
//! zero by up to one chunk. This keeps the long-run rate exact, whatever the size of the chunks.

use std::time::{Duration, Instant};

/// Burst size, as time at the full rate. The planner runs at least twice a second.
const BURST: Duration = Duration::from_secs(1);

/// A token bucket: a token is a byte that may be copied.
#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_s: u64,
    tokens: f64,
    at: Instant,
}

impl Throttle {
    /// Creates a bucket without a limit; [`Throttle::refill`] sets one.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            bytes_per_s: 0,
            tokens: 0.0,
            at: now,
        }
    }

    /// Adds tokens for the time that has passed, and sets the rate; 0 means no limit.
    pub(super) fn refill(&mut self, bytes_per_s: u64, now: Instant) {
        let passed = now.saturating_duration_since(self.at).as_secs_f64();
        let rate = self.bytes_per_s as f64;
        if self.bytes_per_s != bytes_per_s {
            // Tokens and debt from the old rate do not carry over.
            self.bytes_per_s = bytes_per_s;
            self.tokens = 0.0;
        } else {
            self.tokens = (self.tokens + rate * passed).min(rate * BURST.as_secs_f64());
        }
        self.at = now;
    }

    /// Returns whether the bucket is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes_per_s > 0 && self.tokens <= 0.0
    }

    /// Time until the last of `chunks` copies with `bytes` in total may be planned.
    pub(super) fn wait(&self, chunks: u64, bytes: u64, now: Instant) -> Duration {
        if self.bytes_per_s == 0 {
            return Duration::ZERO;
        }
        let rate = self.bytes_per_s as f64;
        let saved = self.tokens + rate * now.saturating_duration_since(self.at).as_secs_f64();
        // The last one is planned as soon as the others are paid for.
        let due = bytes - bytes / chunks.max(1);
        // A century is as good as never, and a `Duration` has a maximum.
        Duration::from_secs_f64(((due as f64 - saved) / rate).clamp(0.0, 3e9))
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
    fn the_last_copy_waits_until_the_others_are_paid_for() {
        let start = Instant::now();
        let mut throttle = Throttle::new(start);
        assert_eq!(throttle.wait(3, 300, start), Duration::ZERO, "no limit");
        throttle.refill(100, start);
        assert_eq!(throttle.wait(3, 300, start), Duration::from_secs(2));
        throttle.spend(100);
        assert_eq!(throttle.wait(2, 200, start), Duration::from_secs(2));
        assert_eq!(
            throttle.wait(2, 200, start + Duration::from_secs(1)),
            Duration::from_secs(1)
        );
        assert_eq!(throttle.wait(0, 0, start), Duration::from_secs(1));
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
