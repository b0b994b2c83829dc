//! Verifies copies: because metadata asks whether they are whole, or because someone could not read them.
//!
//! ```text
//!   metadata asks (a sibling is to be deleted; a client has reported a bad copy) ──┐
//!   a read for a client, a repair or an inventory failed, a scrub met an error ────┴─► queue ─► read in full
//!                                                                                                │
//!                            whole: confirmed    missing: reported    bad: set aside, reported ◄─┤
//!                                             unreadable: again after a while, for half a minute ┘ then set aside
//! ```
//!
//! Copies are verified one at a time: nothing that waits for the result is urgent, and clients read from the same disk.
//! Nobody's report of a bad copy is trusted, neither that of a client nor a failed read of our own: only the result of
//! this check counts. An error of the disk is no verdict either, because it may pass. The queue need not survive a
//! restart, because metadata asks again if it hears nothing.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use dfs_common::ChunkId;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::{
    disks::Disk,
    engine::{EngineError, Held, Judged},
    node::Node,
};

/// Most waiting chunks. Metadata asks for 64 at once.
const QUEUE_MAX: usize = 4096;
/// Number of whole copies that are reported together, and how long the first one waits for the others.
const BATCH: usize = 16;
const BATCH_TIME: Duration = Duration::from_secs(1);
/// First pause after a disk error; doubled each time.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Pauses before an unreadable copy is given up: 1, 2, 4, 8 and 16 seconds.
const PAUSES: u32 = 5;

/// Why a copy is verified, and how that went so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Case {
    /// Whether a read has failed, so that metadata may have heard that the copy is lost.
    suspect: bool,
    /// Consecutive failures to read this file.
    failures: u32,
    /// Consecutive failures for other reasons, such as a disk that was taken out. They say nothing about the copy.
    others: u32,
}

#[derive(Debug, Default)]
struct Queue {
    cases: HashMap<ChunkId, Case>,
    now: VecDeque<ChunkId>,
    later: Vec<(Instant, ChunkId)>,
}

impl Queue {
    fn push(&mut self, id: ChunkId, suspect: bool) -> bool {
        if let Some(case) = self.cases.get_mut(&id) {
            case.suspect |= suspect;
            return false;
        }
        if self.cases.len() >= QUEUE_MAX {
            return false;
        }
        self.cases.insert(
            id,
            Case {
                suspect,
                failures: 0,
                others: 0,
            },
        );
        self.now.push_back(id);
        true
    }

    /// Metadata wants to know about these copies. It repeats its questions in each heartbeat, so those that it no longer
    /// asks are dropped: on a slow disk they would otherwise hold up the others.
    fn ask(&mut self, ids: Vec<ChunkId>) {
        let asked: HashSet<ChunkId> = ids.iter().copied().collect();
        let Self { cases, now, .. } = self;
        now.retain(|id| {
            let is_wanted = asked.contains(id) || cases.get(id).is_some_and(|case| case.suspect);
            if !is_wanted {
                cases.remove(id);
            }
            is_wanted
        });
        for id in ids {
            self.push(id, false);
        }
    }

    /// The next copy to verify, or the time when there will be one.
    fn next(&mut self, now: Instant) -> Result<(ChunkId, Case), Option<Instant>> {
        let due = self.later.iter().position(|(at, _)| *at <= now);
        let id = due
            .map(|at| self.later.swap_remove(at).1)
            .or_else(|| self.now.pop_front());
        match id {
            Some(id) => Ok((id, self.cases.get(&id).copied().unwrap_or_default())),
            None => Err(self.later.iter().map(|(at, _)| *at).min()),
        }
    }

    /// Postpones a copy that could not be read, because of its own file or for another reason. The number of failures
    /// decides whether the next attempt is the last.
    fn put_off(&mut self, id: ChunkId, is_its_own: bool, now: Instant) {
        let case = self.cases.entry(id).or_default();
        let pause = AGAIN_AFTER * 2_u32.pow(case.failures.max(case.others).min(PAUSES));
        (case.failures, case.others) = if is_its_own {
            (case.failures + 1, 0)
        } else {
            (0, case.others.saturating_add(1))
        };
        self.later.push((now + pause, id));
    }
}

/// The queue of copies to verify. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Checks {
    queue: Arc<Mutex<Queue>>,
    pushed: Arc<Notify>,
}

impl Checks {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// Sets the copies that metadata asks about. Copies that already wait, or do not fit, are ignored.
    pub fn submit(&self, ids: impl IntoIterator<Item = ChunkId>) {
        let ids: Vec<ChunkId> = ids.into_iter().collect();
        if ids.is_empty() {
            return; // nothing is held up by earlier questions
        }
        self.queue().ask(ids);
        self.pushed.notify_one();
    }

    /// Adds a copy that could not be read.
    pub fn suspect(&self, id: ChunkId) {
        if self.queue().push(id, true) {
            self.pushed.notify_one();
        }
    }

    /// Starts the worker; it ends with the node.
    pub fn start(&self, node: &Arc<Node>) {
        node.spawn_until_stop(self.clone().work(node.clone()));
    }

    async fn work(self, node: Arc<Node>) {
        let mut whole = Vec::new();
        let mut since = Instant::now();
        loop {
            let next = self.queue().next(Instant::now());
            if next.is_err() || whole.len() >= BATCH || since.elapsed() >= BATCH_TIME {
                let told = std::mem::take(&mut whole);
                if !told.is_empty() {
                    node.changes.confirmed(told);
                }
            }
            match next {
                Ok((id, case)) => {
                    if self.check(&node, id, case).await {
                        if whole.is_empty() {
                            since = Instant::now();
                        }
                        whole.push(id);
                    }
                }
                Err(None) => self.pushed.notified().await,
                Err(Some(at)) => tokio::select! {
                    () = sleep(at.saturating_duration_since(Instant::now())) => {}
                    () = self.pushed.notified() => {}
                },
            }
        }
    }

    /// Verifies one copy. Returns whether it is whole.
    async fn check(&self, node: &Node, id: ChunkId, case: Case) -> bool {
        let give_up = case.failures >= PAUSES;
        let disks = node.disks.clone();
        let judged = node.pool.run(move || judge(&disks, id, give_up)).await;
        let (failure, is_its_own) = match judged {
            Ok(Ok((_, Judged::Whole(facts)))) => {
                // Not `case`: a read may have failed while the copy was verified.
                let case = self.queue().cases.remove(&id);
                if case.is_some_and(|case| case.suspect) {
                    node.changes.added(Held {
                        id,
                        file_id: facts.file_id,
                        length: facts.length,
                    });
                }
                return true;
            }
            Ok(Ok((Some(disk), Judged::SetAside { reason }))) => {
                self.queue().cases.remove(&id);
                node.copy_set_aside(&disk, id, reason);
                return false;
            }
            Ok(Ok((_, Judged::Missing | Judged::SetAside { .. }))) => {
                node.changes.removed(id);
                node.changes.wake();
                self.queue().cases.remove(&id);
                return false;
            }
            Ok(Ok((_, Judged::Stays { reason }))) => {
                tracing::error!(chunk = %id, reason, "a bad copy does not count any more");
                // Inventories will list the copy again, so it is checked until it is gone.
                node.changes.removed(id);
                node.changes.wake();
                let mut queue = self.queue();
                queue.put_off(id, true, Instant::now());
                // If the copy is found whole later, metadata must hear of it.
                queue.cases.entry(id).or_default().suspect = true;
                return false;
            }
            Ok(Err(error)) => (error.to_string(), error.is_of_one_file()),
            Err(error) => (error.to_string(), false),
        };
        if give_up && is_its_own {
            tracing::error!(chunk = %id, error = failure, "a copy can neither be read nor set aside: it does not count any more");
            // The copy counts again when an inventory can read it.
            node.changes.removed(id);
            node.changes.wake();
            self.queue().cases.remove(&id);
        } else {
            // Thousands of copies may wait here if their disk was taken out, which was reported already.
            if is_its_own || case.others == 0 {
                tracing::warn!(chunk = %id, error = failure, "a copy cannot be read; it will be checked again");
            }
            self.queue().put_off(id, is_its_own, Instant::now());
        }
        false
    }
}

/// Judges the copy on this node, and returns the disk on which it is.
fn judge(
    disks: &crate::disks::Disks,
    id: ChunkId,
    give_up: bool,
) -> Result<(Option<Arc<Disk>>, Judged), EngineError> {
    match disks.holder(id)?.cloned() {
        Some(disk) => disk
            .with(|engine| engine.judge(id, give_up))
            .map(|judged| (Some(disk), judged)),
        None => Ok((None, Judged::Missing)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{ChunkEngine as _, ChunkFacts};

    #[tokio::test]
    async fn a_copy_that_becomes_suspect_while_it_is_verified_counts_again() {
        let dir = tempfile::tempdir().expect("tmp");
        let node = Node::with_disk(dir.path());
        let facts = ChunkFacts::of(ChunkId([1; 32]), b"x");
        let mut writer = node.disks.begin(facts.clone()).expect("begins");
        writer
            .append(&[bytes::Bytes::from_static(b"x")])
            .expect("appends");
        writer.finish().expect("finishes");
        let checks = Checks::default();
        checks.submit([facts.id]);
        let (id, case) = checks.queue().next(Instant::now()).expect("due");
        checks.suspect(id);
        assert!(checks.check(&node, id, case).await);
        assert_eq!(
            node.changes.difference().added.len(),
            1,
            "metadata may have heard that it is lost"
        );
    }

    #[test]
    fn what_cannot_be_read_is_looked_at_for_half_a_minute() {
        let mut queue = Queue::default();
        let id = ChunkId([1; 32]);
        let start = Instant::now();
        let mut now = start;
        assert!(queue.push(id, false) && !queue.push(id, true));
        let (got, case) = queue.next(now).expect("due");
        assert_eq!(
            (got, case),
            (
                id,
                Case {
                    suspect: true,
                    failures: 0,
                    others: 0
                }
            )
        );
        let mut looks = 1;
        loop {
            queue.put_off(id, true, now);
            let at = queue.next(now).expect_err("not yet").expect("later");
            assert_eq!(
                queue.next(at),
                Ok((
                    id,
                    Case {
                        suspect: true,
                        failures: looks,
                        others: 0
                    }
                ))
            );
            now = at;
            looks = looks + 1;
            if looks > PAUSES {
                break;
            }
        }
        assert_eq!((now - start).as_secs(), 31);
    }

    #[test]
    fn a_disk_that_was_away_says_nothing_about_its_copies() {
        let mut queue = Queue::default();
        let id = ChunkId([1; 32]);
        let mut now = Instant::now();
        queue.push(id, true);
        assert!(queue.next(now).is_ok());
        for own in [true, true, false, false, false, false, false, false, false] {
            queue.put_off(id, own, now);
            now = queue.next(now).expect_err("not yet").expect("later");
            assert_eq!(
                queue.next(now).expect("due").1.failures > 0,
                own,
                "then it is given the whole time again"
            );
        }
    }

    #[test]
    fn questions_that_metadata_does_not_repeat_are_dropped() {
        let mut queue = Queue::default();
        let id = |n| ChunkId([n; 32]);
        queue.ask(vec![id(1), id(2)]);
        queue.push(id(3), true);
        queue.ask(vec![id(2), id(4)]);
        let order: Vec<_> = std::iter::from_fn(|| queue.next(Instant::now()).ok())
            .map(|(id, _)| id.0[0])
            .collect();
        assert_eq!((order, queue.cases.len()), (vec![2, 3, 4], 3));
    }

    #[test]
    fn the_queue_is_bounded() {
        let mut queue = Queue::default();
        let id = |n: u32| ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]));
        let taken = (0..2 * QUEUE_MAX as u32)
            .filter(|n| queue.push(id(*n), false))
            .count();
        assert_eq!(taken, QUEUE_MAX);
    }
}
