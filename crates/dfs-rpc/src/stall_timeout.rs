//! Timeouts that distinguish a stalled peer from a slow link.
//!
//! When many chunks share a slow link, the last one in the queue takes as long as all of them
//! together, so a fixed timeout would fire although the peer is healthy. A [`StallTimeout`] is
//! therefore paused while the connection is busy with data that may be queued ahead of the request.
//! A connection that transfers nothing at all, not even ping responses, is considered dead.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use tokio::time::{Instant, timeout};

/// The longest that a connection to a live peer can be idle while a request is in progress: the
/// interval of keepalive pings, and the time in which one must be acknowledged.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(7);
/// How often a waiting request samples the traffic counter.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum throughput of a busy link. Pings and acknowledgements alone do not count as progress.
const BUSY_BYTES_PER_S: u64 = 8 << 10;

/// Counts the bytes that connections transfer in both directions. Clones share the count.
#[derive(Clone, Default, Debug)]
pub struct TrafficCounter {
    counter: Arc<CounterState>,
}

#[derive(Default, Debug)]
struct CounterState {
    bytes: AtomicU64,
    /// Total size of the transfers in progress.
    in_flight: AtomicU64,
    parent: Option<TrafficCounter>,
}

/// Counts a transfer as in flight until dropped.
#[derive(Debug)]
pub struct ChunkTransferGuard {
    traffic: TrafficCounter,
    bytes: u64,
}

impl TrafficCounter {
    /// Creates a child counter, whose bytes are also added to this counter.
    #[must_use]
    pub fn child(&self) -> Self {
        Self {
            counter: Arc::new(CounterState {
                parent: Some(self.clone()),
                ..CounterState::default()
            }),
        }
    }

    /// Number of bytes transferred so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.counter.bytes.load(Ordering::Relaxed)
    }

    /// Whether `self` and `other` share the same count.
    #[must_use]
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.counter, &other.counter)
    }

    /// Records the start of a transfer of `bytes`.
    #[must_use]
    pub fn begin(&self, bytes: u64) -> ChunkTransferGuard {
        self.update_chain(|counter| counter.in_flight.fetch_add(bytes, Ordering::Relaxed));
        ChunkTransferGuard {
            traffic: self.clone(),
            bytes,
        }
    }

    fn update_chain(&self, change: impl Fn(&CounterState) -> u64) {
        let mut next = Some(self);
        while let Some(traffic) = next {
            change(&traffic.counter);
            next = traffic.counter.parent.as_ref();
        }
    }

    /// Whether more than keepalive traffic was transferred since [`Self::bytes`] returned `before`,
    /// which was `time` ago.
    #[must_use]
    pub fn was_busy(&self, before: u64, time: Duration) -> bool {
        let delta = self.bytes() - before;
        u128::from(delta) * 1000 > u128::from(BUSY_BYTES_PER_S) * time.as_millis()
    }

    /// Adds `bytes` to the count.
    pub fn add(&self, bytes: usize) {
        self.update_chain(|counter| counter.bytes.fetch_add(bytes as u64, Ordering::Relaxed));
    }
}

impl Drop for ChunkTransferGuard {
    fn drop(&mut self) {
        self.traffic
            .update_chain(|counter| counter.in_flight.fetch_sub(self.bytes, Ordering::Relaxed));
    }
}

/// The error of an expired [`StallTimeout`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TimeoutError {
    /// The time limit was reached.
    #[error("no response within {0:?}")]
    Elapsed(Duration),
    /// The connection was idle for so long that the peer or the network path must be down.
    #[error("connection unresponsive for {0:?}")]
    Unresponsive(Duration),
}

impl From<TimeoutError> for RpcError {
    fn from(error: TimeoutError) -> Self {
        Self::new(ErrorCode::TimedOut, error.to_string())
    }
}

/// A timeout that is paused while the link is busy with data queued ahead of the request.
#[derive(Debug)]
pub struct StallTimeout<'a> {
    traffic: &'a TrafficCounter,
    limit: Duration,
    used: Duration,
    /// Time since the last transferred byte. Whether it counts against the limit is decided when
    /// traffic resumes.
    idle: Duration,
    idle_max: Duration,
    /// Bytes that may be queued ahead of the request.
    queued_ahead: u64,
    transferred: u64,
    last_count: u64,
}

impl<'a> StallTimeout<'a> {
    /// Creates a timeout of `limit`, excluding the time that the connections of `traffic` spend on
    /// data that may be queued ahead of the request. The amount of such data is estimated as twice
    /// the bytes in flight, because a later request may finish first, and as at least
    /// `queued_ahead` bytes.
    #[must_use]
    pub fn new(traffic: &'a TrafficCounter, limit: Duration, queued_ahead: u64) -> Self {
        let used = Duration::ZERO;
        let idle = Duration::ZERO;
        let last_count = traffic.bytes();
        Self {
            traffic,
            limit,
            used,
            idle,
            idle_max: Duration::MAX,
            queued_ahead,
            transferred: 0,
            last_count,
        }
    }

    /// Also expires if the connection is idle for too long. The counter must belong to a single
    /// connection with keepalive pings.
    #[must_use]
    pub fn on_one_connection(mut self) -> Self {
        self.idle_max = IDLE_TIMEOUT;
        self
    }

    /// The time limit.
    #[must_use]
    pub fn limit(&self) -> Duration {
        self.limit
    }

    /// The remaining time.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.limit.saturating_sub(self.used + self.idle)
    }

    /// Starts the limit anew, after progress that the traffic does not show.
    pub fn restart(&mut self) {
        self.used = Duration::ZERO;
        self.idle = Duration::ZERO;
    }

    /// Waits for `work`.
    ///
    /// # Errors
    /// Fails if the timeout expires first. `work` is then dropped.
    pub async fn wait<T>(&mut self, work: impl Future<Output = T>) -> Result<T, TimeoutError> {
        let mut work = pin!(work);
        loop {
            let since = Instant::now();
            let interval = CHECK_INTERVAL
                .min(self.remaining())
                .min(self.idle_max.saturating_sub(self.idle));
            let outcome = timeout(interval, work.as_mut()).await;
            self.advance(since.elapsed());
            match (outcome, self.expired()) {
                (Ok(outcome), _) => return Ok(outcome),
                (Err(_), Some(error)) => return Err(error),
                (Err(_), None) => {}
            }
        }
    }

    /// Returns the error if the timeout has expired.
    fn expired(&self) -> Option<TimeoutError> {
        if self.idle >= self.idle_max {
            return Some(TimeoutError::Unresponsive(self.idle_max));
        }
        self.remaining()
            .is_zero()
            .then_some(TimeoutError::Elapsed(self.limit))
    }

    fn advance(&mut self, time: Duration) {
        self.idle += time;
        let delta = self.traffic.bytes() - self.last_count;
        if delta == 0 {
            return;
        }
        self.queued_ahead = self
            .queued_ahead
            .max(2 * self.traffic.counter.in_flight.load(Ordering::Relaxed));
        if self.transferred >= self.queued_ahead
            || !self.traffic.was_busy(self.last_count, self.idle)
        {
            self.used += self.idle;
        }
        self.transferred += delta;
        self.last_count += delta;
        self.idle = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);
    const MIB: usize = 1 << 20;

    /// Simulates `traffic` transferring `burst` bytes every `seconds` seconds. Returns the seconds
    /// until `timeout` expires, and its error.
    fn run_until_expired(
        traffic: &TrafficCounter,
        mut timeout: StallTimeout<'_>,
        burst: usize,
        seconds: u64,
    ) -> (u64, TimeoutError) {
        let child = traffic.child();
        for second in 1.. {
            if second % seconds == 0 {
                child.add(burst);
            }
            timeout.advance(Duration::from_secs(1));
            if let Some(error) = timeout.expired() {
                return (second, error);
            }
        }
        unreachable!("the timeout expires")
    }

    #[test]
    fn timeout_pauses_while_slow_link_drains_queue() {
        let traffic = TrafficCounter::default();
        let timeout = || StallTimeout::new(&traffic, LIMIT, 60 * MIB as u64).on_one_connection();
        let error = TimeoutError::Elapsed(LIMIT);
        assert_eq!(
            run_until_expired(&traffic, timeout(), MIB, 1),
            (60 + 10, error)
        );
        assert_eq!(
            run_until_expired(&traffic, timeout(), 5 * MIB, 5),
            (60 + 10, error),
            "traffic may be bursty"
        );
        assert_eq!(
            run_until_expired(&traffic, timeout(), 1000 * MIB, 1),
            (1 + 10, error),
            "a fast link drains the queue at once"
        );
        assert_eq!(
            run_until_expired(&traffic, timeout(), 17, 3),
            (10, error),
            "ping responses are not progress"
        );
    }

    #[test]
    fn in_flight_transfers_count_as_queued_ahead() {
        let traffic = TrafficCounter::default();
        let other = TrafficCounter::default();
        let child = traffic.child();
        let timeout = || StallTimeout::new(&traffic, LIMIT, 0);
        let error = TimeoutError::Elapsed(LIMIT);
        let in_flight = [
            child.begin(20 * MIB as u64),
            child.begin(10 * MIB as u64),
            other.begin(1 << 40),
        ];
        assert_eq!(
            run_until_expired(&traffic, timeout(), MIB, 1),
            (60 + 10, error)
        );
        drop(in_flight);
        assert_eq!(
            run_until_expired(&traffic, timeout(), MIB, 1),
            (10, error),
            "other small requests do not pause the timeout"
        );
    }

    #[test]
    fn idle_connection_times_out_sooner() {
        let traffic = TrafficCounter::default();
        let timeout = || StallTimeout::new(&traffic, LIMIT, u64::MAX);
        let idle_timeout = IDLE_TIMEOUT;
        assert_eq!(
            run_until_expired(&traffic, timeout().on_one_connection(), 0, 1),
            (
                idle_timeout.as_secs(),
                TimeoutError::Unresponsive(idle_timeout)
            )
        );
        assert_eq!(
            run_until_expired(&traffic, timeout(), 0, 1),
            (10, TimeoutError::Elapsed(LIMIT)),
            "with several connections, any one may be idle"
        );
    }

    #[tokio::test]
    async fn wait_ends_on_result_or_timeout() {
        let traffic = TrafficCounter::default();
        let limit = Duration::from_millis(20);
        let mut timeout = StallTimeout::new(&traffic, limit, 0);
        assert_eq!(timeout.wait(std::future::ready(1)).await, Ok(1));
        assert_eq!(
            timeout.wait(std::future::pending::<()>()).await,
            Err(TimeoutError::Elapsed(limit))
        );
    }
}
