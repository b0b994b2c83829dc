//! Limits the log lines that a peer or a program can cause, without hiding any of their sources.
//!
//! A caller that retries in a loop can fail a hundred thousand requests a second. Logging them all
//! would fill the disk, and the journal would drop all further messages of the process. One limit
//! for all lines would let that caller hide the failures of others, so each source has a limit of
//! its own.

use std::{borrow::Borrow, hash::Hash, num::NonZeroUsize, time::Duration};

use lru::LruCache;
use tokio::time::Instant;

const WINDOW: Duration = Duration::from_secs(10);
const SOURCES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

#[derive(Debug)]
struct SourceWindow {
    started: Instant,
    logged: u32,
    /// Events that were not logged since the last one that was.
    suppressed: u64,
}

/// Decides which events are logged. `S` is their source, such as a credential or an error message.
#[derive(Debug)]
pub struct LogLimiter<S: Hash + Eq> {
    lines_per_window: u32,
    windows: LruCache<S, SourceWindow>,
}

impl<S: Hash + Eq> LogLimiter<S> {
    /// Creates a limiter that admits `lines_per_window` events of each source in ten seconds.
    #[must_use]
    pub fn new(lines_per_window: u32) -> Self {
        Self {
            lines_per_window,
            windows: LruCache::new(SOURCES_MAX),
        }
    }

    /// Returns `None` if this event must not be logged, and otherwise the number of events of the
    /// same source that were omitted before it.
    pub fn admit<Q>(&mut self, source: &Q, now: Instant) -> Option<u64>
    where
        S: Borrow<Q>,
        Q: Hash + Eq + ToOwned<Owned = S> + ?Sized,
    {
        let window = self.windows.get_or_insert_mut_ref(source, || SourceWindow {
            started: now,
            logged: 0,
            suppressed: 0,
        });
        if now.duration_since(window.started) >= WINDOW {
            window.started = now;
            window.logged = 0;
        }
        if window.logged == self.lines_per_window {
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
    fn flood_is_counted_and_does_not_hide_another_source() {
        let mut limiter = LogLimiter::<String>::new(10);
        let now = Instant::now();
        let logged = (0..1000).filter_map(|_| limiter.admit("no leader", now));
        assert_eq!(logged.count(), 10);
        assert_eq!(limiter.admit("chunk is lost", now), Some(0));
        assert_eq!(limiter.admit("no leader", now + WINDOW), Some(990));
    }
}
