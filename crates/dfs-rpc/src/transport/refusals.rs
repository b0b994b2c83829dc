//! Statistics of the connections that a server has refused at one of its limits.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// A *shortage* is a period in which the server keeps refusing connections. It ends after this time
/// without a refusal. A refused peer tries again much sooner.
const SHORTAGE_GAP: Duration = Duration::from_secs(60);

/// The authenticated connections that a server has refused at one of its limits.
#[derive(Debug, Default)]
pub struct ConnectionRefusals {
    count: AtomicU64,
    shortage: Mutex<Option<ShortagePeriod>>,
}

/// The first and the last refusal of a shortage.
#[derive(Clone, Copy, Debug)]
struct ShortagePeriod {
    first: Instant,
    last: Instant,
}

impl ConnectionRefusals {
    /// Returns the number of refused connections since the process started.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Returns for how long the server has refused at least one connection per minute, or zero if
    /// it no longer does. Refusals that `record_tenant_limit` has counted are left out.
    #[must_use]
    pub fn shortage(&self, now: Instant) -> Duration {
        let period = *self.shortage.lock();
        period
            .filter(|period| now - period.last < SHORTAGE_GAP)
            .map_or(Duration::ZERO, |period| period.last - period.first)
    }

    /// Records that a restricted credential, such as one that is confined to a subtree, has reached
    /// its own connection limit. Any tenant can provoke that, and it affects nobody else.
    pub(super) fn record_tenant_limit(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a refusal that an administrator should know about if it keeps happening.
    pub(super) fn record_shortage(&self, now: Instant) {
        self.count.fetch_add(1, Ordering::Relaxed);
        let mut shortage = self.shortage.lock();
        let ongoing = shortage.filter(|period| now - period.last < SHORTAGE_GAP);
        let first = ongoing.map_or(now, |period| period.first);
        *shortage = Some(ShortagePeriod { first, last: now });
    }
}
