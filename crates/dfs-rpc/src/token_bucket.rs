//! A token bucket, for limits on bandwidth and on the rate of operations. Pure: the caller passes
//! the time.
//!
//! Tokens accumulate at a fixed rate, up to the burst size. There are three ways to spend them:
//!
//! - A planner works until the bucket [is empty](TokenBucket::is_empty), and
//!   [takes](TokenBucket::take) the whole cost of each job. The last job may leave the bucket in
//!   debt, which keeps the long-run rate exact whatever the size of the jobs.
//! - A sender [reserves](TokenBucket::reserve) tokens, and sleeps for the time that is returned.
//! - A server [tries to take](TokenBucket::try_take) tokens, and otherwise refuses the request.

use std::time::{Duration, Instant};

/// The rate and the size of a [`TokenBucket`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct RateLimit {
    /// Tokens that are added per second. Must be positive.
    pub per_second: f64,
    /// Maximum number of tokens that can be saved up.
    pub burst: f64,
}

/// A rate limiter. The caller decides what a token stands for, such as a byte or a request.
#[derive(Debug)]
pub struct TokenBucket {
    limit: Option<RateLimit>,
    /// Negative while the bucket is in debt.
    tokens: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket. Without a `limit`, the bucket never runs out of tokens.
    #[must_use]
    pub fn new(limit: Option<RateLimit>, now: Instant) -> Self {
        Self {
            limit,
            tokens: limit.map_or(0.0, |limit| limit.burst),
            refilled_at: now,
        }
    }

    /// Adds the tokens for the time that has passed, and applies `limit` from now on. If the limit
    /// has changed, the bucket starts over with neither tokens nor debt.
    pub fn update(&mut self, limit: Option<RateLimit>, now: Instant) {
        self.refill(now);
        if self.limit != limit {
            self.limit = limit;
            self.tokens = 0.0;
        }
    }

    /// Returns whether the tokens are used up. Only [`TokenBucket::update`] and the other methods
    /// that are given the time add new ones.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.limit.is_some() && self.tokens <= 0.0
    }

    /// Returns whether the bucket has its whole burst at `now`, and so is the same as a new one.
    #[must_use]
    pub fn is_full(&self, now: Instant) -> bool {
        self.limit
            .is_none_or(|limit| self.tokens_at(limit, now) >= limit.burst)
    }

    /// Takes `tokens`, even if that leaves the bucket in debt.
    pub fn take(&mut self, tokens: u64) {
        if self.limit.is_some() {
            self.tokens -= tokens as f64;
        }
    }

    /// Takes `tokens` if the bucket has that many at `now`, and returns whether it did.
    #[must_use]
    pub fn try_take(&mut self, tokens: u64, now: Instant) -> bool {
        self.refill(now);
        let has_enough = self.limit.is_none() || self.tokens >= tokens as f64;
        if has_enough {
            self.take(tokens);
        }
        has_enough
    }

    /// Takes `tokens`, and returns how long the caller must wait before it uses them: until the
    /// debt of the earlier callers has been paid off.
    #[must_use]
    pub fn reserve(&mut self, tokens: u64, now: Instant) -> Duration {
        self.refill(now);
        let delay = match self.limit {
            Some(limit) if self.tokens < 0.0 => {
                Duration::from_secs_f64(-self.tokens / limit.per_second)
            }
            _ => Duration::ZERO,
        };
        self.take(tokens);
        delay
    }

    fn refill(&mut self, now: Instant) {
        if let Some(limit) = self.limit {
            self.tokens = self.tokens_at(limit, now);
        }
        self.refilled_at = now;
    }

    fn tokens_at(&self, limit: RateLimit, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        (self.tokens + limit.per_second * elapsed.as_secs_f64()).min(limit.burst)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn limit(per_second: f64, burst: f64) -> Option<RateLimit> {
        Some(RateLimit { per_second, burst })
    }

    proptest! {
        #[test]
        fn rate_is_exact_for_any_job_size(
            rate in 1e3..1e8f64,
            lengths in proptest::collection::vec(1..4_194_304u64, 1..50),
            step_ms in 1..500u64,
        ) {
            let start = Instant::now();
            let mut bucket = TokenBucket::new(None, start);
            let mut now = start;
            let mut spent = 0;
            let mut lengths = lengths.into_iter().cycle();
            bucket.update(limit(rate, rate), now);
            for _ in 0..400 {
                now += Duration::from_millis(step_ms);
                bucket.update(limit(rate, rate), now);
                for _ in 0..10_000 {
                    if bucket.is_empty() {
                        break;
                    }
                    let length = lengths.next().expect("a cycle");
                    bucket.take(length);
                    spent += length;
                }
            }
            let allowed = rate * (now - start).as_secs_f64();
            prop_assert!(spent as f64 <= allowed + 4_194_304.0, "{spent} of {allowed}");
            prop_assert!(spent as f64 >= (allowed - rate).min(4e6), "{spent} of {allowed}");
        }
    }

    #[test]
    fn new_limit_applies_immediately() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(None, start);
        assert!(!bucket.is_empty());
        bucket.update(limit(10.0, 10.0), start);
        assert!(bucket.is_empty());
        bucket.update(limit(10.0, 10.0), start + SECOND);
        assert!(!bucket.is_empty());
        bucket.take(1_000_000);
        bucket.update(limit(10.0, 10.0), start + 60 * SECOND);
        assert!(bucket.is_empty());
        bucket.update(None, start + 60 * SECOND);
        assert!(!bucket.is_empty());
    }

    #[test]
    fn reservation_waits_for_the_earlier_ones() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(limit(10.0, 0.0), start);
        assert_eq!(bucket.reserve(30, start), Duration::ZERO);
        assert_eq!(bucket.reserve(10, start + SECOND), 2 * SECOND);
        // Without a burst, idle time is not saved up.
        assert_eq!(bucket.reserve(10, start + 60 * SECOND), Duration::ZERO);
        assert_eq!(bucket.reserve(10, start + 60 * SECOND), SECOND);
    }

    #[test]
    fn refused_request_takes_no_tokens() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(limit(0.5, 2.0), start);
        assert!(bucket.try_take(2, start));
        assert!(!bucket.try_take(1, start + SECOND));
        assert!(bucket.try_take(1, start + 2 * SECOND));
        assert!(!bucket.is_full(start + 5 * SECOND));
        assert!(bucket.is_full(start + 6 * SECOND));
    }
}
