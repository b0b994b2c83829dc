//! Sequence numbers that identify a session's mutations, so that the leader can deduplicate
//! retries.
//!
//! Invariant: each number is issued once and stays in `open` until its outcome is known or its
//! deadline expires. `acked` is the highest number below all open numbers. The leader may discard
//! its cached responses up to `acked`.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum distance between the oldest open number and a new one. Bounds the number of responses
/// that the leader must cache while one mutation is stuck.
const SPAN_MAX: u64 = 4096;

#[derive(Debug, Default)]
pub(crate) struct RequestIds {
    state: Mutex<RequestIdState>,
    completed: Notify,
}

#[derive(Debug, Default)]
struct RequestIdState {
    last: u64,
    open: BTreeSet<u64>,
}

impl RequestIdState {
    fn acked(&self) -> u64 {
        self.open.first().map_or(self.last, |first| first - 1)
    }
}

/// The sequence number of a mutation in flight. Dropping it marks the number complete.
#[derive(Debug)]
pub(crate) struct RequestId {
    pub(crate) number: u64,
    seqs: Arc<RequestIds>,
}

impl RequestIds {
    /// Starts with the number after `last`.
    pub(crate) fn after(last: u64) -> Self {
        Self {
            state: Mutex::new(RequestIdState {
                last,
                open: BTreeSet::new(),
            }),
            completed: Notify::new(),
        }
    }

    /// Issues the next number, waiting while it would be too far ahead of the oldest open one.
    pub(crate) async fn next(self: &Arc<Self>) -> RequestId {
        loop {
            let completed = self.completed.notified();
            if let Some(number) = self.try_next() {
                return RequestId {
                    number,
                    seqs: self.clone(),
                };
            }
            completed.await;
        }
    }

    fn try_next(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if state.last - state.acked() >= SPAN_MAX {
            return None;
        }
        state.last += 1;
        let number = state.last;
        state.open.insert(number);
        Some(number)
    }

    /// Returns the highest number up to which all numbers are complete.
    pub(crate) fn acked(&self) -> u64 {
        self.state.lock().acked()
    }
}

impl Drop for RequestId {
    fn drop(&mut self) {
        self.seqs.state.lock().open.remove(&self.number);
        self.seqs.completed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn acked_is_below_every_open_number() {
        let seqs = Arc::new(RequestIds::default());
        let one = seqs.next().await;
        let two = seqs.next().await;
        let three = seqs.next().await;
        assert_eq!(
            (one.number, two.number, three.number, seqs.acked()),
            (1, 2, 3, 0)
        );
        drop(two);
        assert_eq!(seqs.acked(), 0);
        drop(one);
        assert_eq!(seqs.acked(), 2);
        drop(three);
        assert_eq!(seqs.acked(), 3);
        assert_eq!(seqs.next().await.number, 4);
    }

    #[tokio::test]
    async fn span_is_bounded() {
        let seqs = Arc::new(RequestIds::default());
        let stuck = seqs.next().await;
        for _ in 1..SPAN_MAX {
            drop(seqs.next().await);
        }
        assert!(seqs.try_next().is_none());
        drop(stuck);
        assert_eq!(seqs.next().await.number, SPAN_MAX + 1);
    }
}
