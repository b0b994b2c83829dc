//! Sequence numbers of a session's mutations.
//!
//! Invariant: each number is given out once and stays in `open` until its outcome is known or nobody waits for it.
//! `acked` is the highest number below all open ones, so the leader may forget the outcomes up to it.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Largest distance between the oldest open number and a new one. Without a limit, one stuck mutation would make the
/// leader remember any number of outcomes.
const SPAN_MAX: u64 = 4096;

#[derive(Debug, Default)]
pub(crate) struct Seqs {
    state: Mutex<State>,
    moved: Notify,
}

#[derive(Debug, Default)]
struct State {
    last: u64,
    open: BTreeSet<u64>,
}

impl State {
    fn acked(&self) -> u64 {
        self.open.first().map_or(self.last, |first| first - 1)
    }
}

/// An open number; dropping this closes it.
#[derive(Debug)]
pub(crate) struct Seq {
    pub(crate) number: u64,
    seqs: Arc<Seqs>,
}

impl Seqs {
    /// Starts with the number after `last`.
    pub(crate) fn after(last: u64) -> Self {
        Self {
            state: Mutex::new(State {
                last,
                open: BTreeSet::new(),
            }),
            moved: Notify::new(),
        }
    }

    /// Returns the next number; waits while it is too far from the oldest open one.
    pub(crate) async fn next(self: &Arc<Self>) -> Seq {
        loop {
            let moved = self.moved.notified();
            if let Some(number) = self.try_next() {
                return Seq {
                    number,
                    seqs: self.clone(),
                };
            }
            moved.await;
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

    /// Waits until every number up to `number` is closed.
    pub(crate) async fn passed(&self, number: u64) {
        loop {
            let moved = self.moved.notified();
            if self.acked() >= number {
                return;
            }
            moved.await;
        }
    }

    /// The highest number up to which all numbers are closed.
    pub(crate) fn acked(&self) -> u64 {
        self.state.lock().acked()
    }
}

impl Drop for Seq {
    fn drop(&mut self) {
        self.seqs.state.lock().open.remove(&self.number);
        self.seqs.moved.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn acked_is_below_every_open_number() {
        let seqs = Arc::new(Seqs::default());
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
    async fn a_number_is_passed_when_all_below_it_are_closed_too() {
        let seqs = Arc::new(Seqs::default());
        let one = seqs.next().await;
        let two = seqs.next().await;
        drop(two);
        let mut passed = std::pin::pin!(seqs.passed(2));
        assert!(futures::poll!(&mut passed).is_pending());
        drop(one);
        passed.await;
        seqs.passed(0).await;
    }

    #[tokio::test]
    async fn the_span_is_bounded() {
        let seqs = Arc::new(Seqs::default());
        let stuck = seqs.next().await;
        for _ in 1..SPAN_MAX {
            drop(seqs.next().await);
        }
        assert!(seqs.try_next().is_none());
        drop(stuck);
        assert_eq!(seqs.next().await.number, SPAN_MAX + 1);
    }
}
