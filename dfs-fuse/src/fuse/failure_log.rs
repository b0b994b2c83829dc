//! Limits the log lines about failed requests, without hiding any cause.
//!
//! A program that retries in a loop can fail a hundred thousand requests a second. The journal would
//! then drop all further messages of the mount, so each cause has a limit of its own.

use std::{
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use lru::LruCache;

const LINES_PER_WINDOW: u32 = 10;
const WINDOW: Duration = Duration::from_secs(10);
const CAUSES_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

#[derive(Debug)]
struct CauseWindow {
    started: Instant,
    logged: u32,
    /// Failures that were not logged since the last one that was.
    suppressed: u64,
}

/// Decides which failures are logged.
#[derive(Debug)]
pub(super) struct FailureLogLimiter {
    windows: LruCache<String, CauseWindow>,
}

impl FailureLogLimiter {
    pub(super) fn new() -> Self {
        Self {
            windows: LruCache::new(CAUSES_MAX),
        }
    }

    /// Returns `None` if this failure must not be logged, and otherwise the number of failures with
    /// the same cause that were omitted before it.
    pub(super) fn admit(&mut self, cause: &str, now: Instant) -> Option<u64> {
        let window = self.windows.get_or_insert_mut_ref(cause, || CauseWindow {
            started: now,
            logged: 0,
            suppressed: 0,
        });
        if now.duration_since(window.started) >= WINDOW {
            window.started = now;
            window.logged = 0;
        }
        if window.logged == LINES_PER_WINDOW {
            window.suppressed += 1;
            return None;
        }
        window.logged += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_counted_and_does_not_hide_another_cause() {
        let mut limiter = FailureLogLimiter::new();
        let now = Instant::now();
        let logged = (0..1000).filter_map(|_| limiter.admit("no leader", now));
        assert_eq!(logged.count(), 10);
        assert_eq!(limiter.admit("chunk is lost", now), Some(0));
        assert_eq!(limiter.admit("no leader", now + WINDOW), Some(990));
    }
}
