//! Measures how much connections carry, and adapts time limits to it.
//!
//! A fixed time limit cannot distinguish a peer that hangs from a slow link that many chunks share: the last one in
//! line takes as long as all of them together. So the time of a call does not run while its connection is busy with
//! data that may be in front of it. A connection that carries nothing at all, not even the answer to a ping, counts as
//! dead.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::ErrorCode;
use tokio::time::{Instant, timeout};

use crate::{status::RpcError, transport};

/// How often a wait checks the traffic.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A link that carries fewer bytes per second does not count as busy: pings and acknowledgements alone are no progress.
const BUSY_BYTES_PER_S: u64 = 8 << 10;

/// Counts the bytes that connections carry in both directions. Clones share the count.
#[derive(Clone, Default, Debug)]
pub struct Traffic {
    counter: Arc<Counter>,
}

#[derive(Default, Debug)]
struct Counter {
    bytes: AtomicU64,
    /// Bytes of the calls in progress.
    under_way: AtomicU64,
    whole: Option<Traffic>,
}

/// A call that transfers bytes, until this is dropped.
#[derive(Debug)]
pub struct UnderWay {
    traffic: Traffic,
    bytes: u64,
}

impl Traffic {
    /// A separate count, whose bytes are also counted here.
    #[must_use]
    pub fn part(&self) -> Self {
        Self {
            counter: Arc::new(Counter {
                whole: Some(self.clone()),
                ..Counter::default()
            }),
        }
    }

    /// Number of bytes so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.counter.bytes.load(Ordering::Relaxed)
    }

    /// Whether this and `other` are the same count.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.counter, &other.counter)
    }

    /// Notes that a call begins to transfer `bytes`.
    #[must_use]
    pub fn begin(&self, bytes: u64) -> UnderWay {
        self.each(|counter| counter.under_way.fetch_add(bytes, Ordering::Relaxed));
        UnderWay {
            traffic: self.clone(),
            bytes,
        }
    }

    fn each(&self, change: impl Fn(&Counter) -> u64) {
        let mut next = Some(self);
        while let Some(traffic) = next {
            change(&traffic.counter);
            next = traffic.counter.whole.as_ref();
        }
    }

    /// Whether more than signs of life was carried since [`Self::bytes`] returned `before`, which was `time` ago.
    #[must_use]
    pub fn was_busy(&self, before: u64, time: Duration) -> bool {
        let carried = self.bytes() - before;
        u128::from(carried) * 1000 > u128::from(BUSY_BYTES_PER_S) * time.as_millis()
    }

    /// Adds `bytes` to the count.
    pub fn add(&self, bytes: usize) {
        self.each(|counter| counter.bytes.fetch_add(bytes as u64, Ordering::Relaxed));
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.traffic
            .each(|counter| counter.under_way.fetch_sub(self.bytes, Ordering::Relaxed));
    }
}

/// Why a wait ended without a result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Late {
    /// The time is used up.
    #[error("no answer within {0:?}")]
    TooLong(Duration),
    /// The connection carried nothing for so long that the peer, or the path to it, must be gone.
    #[error("no sign of life for {0:?}")]
    Silent(Duration),
}

impl From<Late> for RpcError {
    fn from(late: Late) -> Self {
        Self::new(ErrorCode::TimedOut, late.to_string())
    }
}

/// A time limit for something that depends on a peer.
#[derive(Debug)]
pub struct Patience<'a> {
    traffic: &'a Traffic,
    limit: Duration,
    used: Duration,
    /// Time since something was last carried. Whether it counts is decided when something is carried again.
    silent: Duration,
    silent_max: Duration,
    /// Bytes that may come first, and bytes that have come.
    in_front: u64,
    came: u64,
    seen: u64,
}

impl<'a> Patience<'a> {
    /// At most `limit`, not counting the time in which `traffic` is busy with data that may come first. That is twice
    /// the number of bytes under way there, because a call that began later may end sooner, but at least `in_front`
    /// bytes.
    #[must_use]
    pub fn new(traffic: &'a Traffic, limit: Duration, in_front: u64) -> Self {
        let used = Duration::ZERO;
        let silent = Duration::ZERO;
        let seen = traffic.bytes();
        Self {
            traffic,
            limit,
            used,
            silent,
            silent_max: Duration::MAX,
            in_front,
            came: 0,
            seen,
        }
    }

    /// Also ends if the connection carries nothing. It must be a single connection whose ends ping each other.
    #[must_use]
    pub fn on_one_connection(mut self) -> Self {
        self.silent_max = transport::SILENCE_MAX;
        self
    }

    /// The time limit.
    #[must_use]
    pub fn limit(&self) -> Duration {
        self.limit
    }

    /// The remaining time.
    #[must_use]
    pub fn left(&self) -> Duration {
        self.limit.saturating_sub(self.used + self.silent)
    }

    /// Waits for `work`.
    ///
    /// # Errors
    /// The time limit was reached first. `work` is dropped.
    pub async fn wait<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Late> {
        let mut work = pin!(work);
        loop {
            let since = Instant::now();
            let look = CHECK_INTERVAL
                .min(self.left())
                .min(self.silent_max.saturating_sub(self.silent));
            let outcome = timeout(look, work.as_mut()).await;
            self.pass(since.elapsed());
            match (outcome, self.end()) {
                (Ok(outcome), _) => return Ok(outcome),
                (Err(_), Some(late)) => return Err(late),
                (Err(_), None) => {}
            }
        }
    }

    /// Why the time is over, if it is.
    fn end(&self) -> Option<Late> {
        if self.silent >= self.silent_max {
            return Some(Late::Silent(self.silent_max));
        }
        self.left().is_zero().then_some(Late::TooLong(self.limit))
    }

    fn pass(&mut self, time: Duration) {
        self.silent += time;
        let carried = self.traffic.bytes() - self.seen;
        if carried == 0 {
            return;
        }
        self.in_front = self
            .in_front
            .max(2 * self.traffic.counter.under_way.load(Ordering::Relaxed));
        if self.came >= self.in_front || !self.traffic.was_busy(self.seen, self.silent) {
            self.used += self.silent;
        }
        self.came += carried;
        self.seen += carried;
        self.silent = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);
    const MIB: usize = 1 << 20;

    /// Seconds until `patience` ends while `traffic` carries `gush` bytes every `seconds` seconds, and how it ends.
    fn ends(
        traffic: &Traffic,
        mut patience: Patience<'_>,
        gush: usize,
        seconds: u64,
    ) -> (u64, Late) {
        let part = traffic.part();
        for second in 1.. {
            if second % seconds == 0 {
                part.add(gush);
            }
            patience.pass(Duration::from_secs(1));
            if let Some(late) = patience.end() {
                return (second, late);
            }
        }
        unreachable!("it ends")
    }

    #[test]
    fn time_does_not_run_while_a_slow_link_carries_what_is_in_front() {
        let traffic = Traffic::default();
        let patience = || Patience::new(&traffic, LIMIT, 60 * MIB as u64).on_one_connection();
        let late = Late::TooLong(LIMIT);
        assert_eq!(ends(&traffic, patience(), MIB, 1), (60 + 10, late));
        assert_eq!(
            ends(&traffic, patience(), 5 * MIB, 5),
            (60 + 10, late),
            "it may come in gushes"
        );
        assert_eq!(
            ends(&traffic, patience(), 1000 * MIB, 1),
            (1 + 10, late),
            "a fast link is done with it at once"
        );
        assert_eq!(
            ends(&traffic, patience(), 17, 3),
            (10, late),
            "answers to pings are no progress"
        );
    }

    #[test]
    fn what_is_under_way_may_be_in_front() {
        let traffic = Traffic::default();
        let other = Traffic::default();
        let part = traffic.part();
        let patience = || Patience::new(&traffic, LIMIT, 0);
        let late = Late::TooLong(LIMIT);
        let under_way = [
            part.begin(20 * MIB as u64),
            part.begin(10 * MIB as u64),
            other.begin(1 << 40),
        ];
        assert_eq!(ends(&traffic, patience(), MIB, 1), (60 + 10, late));
        drop(under_way);
        assert_eq!(
            ends(&traffic, patience(), MIB, 1),
            (10, late),
            "small calls of others are no excuse"
        );
    }

    #[test]
    fn a_connection_without_any_sign_of_life_is_given_up_sooner() {
        let traffic = Traffic::default();
        let patience = || Patience::new(&traffic, LIMIT, u64::MAX);
        let silence = transport::SILENCE_MAX;
        assert_eq!(
            ends(&traffic, patience().on_one_connection(), 0, 1),
            (silence.as_secs(), Late::Silent(silence))
        );
        assert_eq!(
            ends(&traffic, patience(), 0, 1),
            (10, Late::TooLong(LIMIT)),
            "of many connections any may be idle"
        );
    }

    #[tokio::test]
    async fn an_outcome_ends_the_wait_and_so_does_the_limit() {
        let traffic = Traffic::default();
        let limit = Duration::from_millis(20);
        let mut patience = Patience::new(&traffic, limit, 0);
        assert_eq!(patience.wait(std::future::ready(1)).await, Ok(1));
        assert_eq!(
            patience.wait(std::future::pending::<()>()).await,
            Err(Late::TooLong(limit))
        );
    }
}
