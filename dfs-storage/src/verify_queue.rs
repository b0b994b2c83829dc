//! The queue of local replicas to verify, with their retries. A replica is queued because the
//! metadata leader has requested its verification, or because a read of it has failed. The queue is
//! not persistent; the leader repeats its requests.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    time::Duration,
};

use dfs_types::ChunkId;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use crate::engine::EngineError;

/// Maximum queue length. The leader requests 64 replicas per disk at a time, and at most 1,024.
const QUEUE_MAX: usize = 4096;
/// Initial retry delay after an I/O error; doubles each time.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Retries before an unreadable replica is quarantined: after 1, 2, 4, 8 and 16 seconds.
const RETRIES: u32 = 5;

/// State of one queued verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct VerifyTask {
    /// Whether a read has failed, so that the leader may consider the replica lost.
    suspect: bool,
    /// Consecutive failures to read this file.
    failures: u32,
    /// Consecutive failures unrelated to this file, such as an offline volume.
    other_failures: u32,
}

impl VerifyTask {
    /// Returns whether a read of the replica has failed.
    pub(crate) fn is_suspect(self) -> bool {
        self.suspect
    }

    /// Returns whether the replica counts as corrupt if this attempt cannot read it either.
    pub(crate) fn is_last_attempt(self) -> bool {
        self.failures >= RETRIES
    }

    /// Returns whether the previous attempt failed for a reason unrelated to the file.
    pub(crate) fn follows_other_failure(self) -> bool {
        self.other_failures > 0
    }
}

#[derive(Debug, Default)]
struct VerifyState {
    tasks: HashMap<ChunkId, VerifyTask>,
    ready: VecDeque<ChunkId>,
    delayed: Vec<(Instant, ChunkId)>,
    /// The replicas that were found intact, but whose confirmation no heartbeat has carried yet.
    /// Until then, the leader's responses still request them. Those requests are ignored, so that
    /// the replicas are not read a second time.
    unreported: HashSet<ChunkId>,
}

impl VerifyState {
    fn push(&mut self, id: ChunkId, suspect: bool) -> bool {
        if let Some(task) = self.tasks.get_mut(&id) {
            task.suspect |= suspect;
            return false;
        }
        if self.tasks.len() >= QUEUE_MAX {
            return false;
        }
        self.tasks.insert(
            id,
            VerifyTask {
                suspect,
                failures: 0,
                other_failures: 0,
            },
        );
        self.ready.push_back(id);
        true
    }

    /// Replaces the leader's requests. The leader repeats its requests in each heartbeat response.
    /// A request that is no longer repeated is dropped, because it would delay newer requests on a
    /// slow disk.
    fn set_requested(&mut self, ids: Vec<ChunkId>) {
        let requested: HashSet<ChunkId> = ids.iter().copied().collect();
        let Self { tasks, ready, .. } = self;
        ready.retain(|id| {
            let is_wanted =
                requested.contains(id) || tasks.get(id).is_some_and(|task| task.suspect);
            if !is_wanted {
                tasks.remove(id);
            }
            is_wanted
        });
        for id in ids {
            if !self.unreported.contains(&id) {
                self.push(id, false);
            }
        }
    }

    /// Returns the next replica to verify, or else the time of the next retry, if any.
    fn next(&mut self, now: Instant) -> Result<(ChunkId, VerifyTask), Option<Instant>> {
        let due_index = self.delayed.iter().position(|(at, _)| *at <= now);
        let id = due_index
            .map(|at| self.delayed.swap_remove(at).1)
            .or_else(|| self.ready.pop_front());
        match id {
            Some(id) => Ok((id, self.tasks.get(&id).copied().unwrap_or_default())),
            None => Err(self.delayed.iter().map(|(at, _)| *at).min()),
        }
    }

    /// Schedules a retry. Only errors specific to the replica's file count towards quarantining it.
    fn schedule_retry(&mut self, id: ChunkId, is_file_error: bool, now: Instant) {
        let task = self.tasks.entry(id).or_default();
        let pause = RETRY_DELAY * 2_u32.pow(task.failures.max(task.other_failures).min(RETRIES));
        (task.failures, task.other_failures) = if is_file_error {
            (task.failures + 1, 0)
        } else {
            (0, task.other_failures.saturating_add(1))
        };
        self.delayed.push((now + pause, id));
    }
}

/// The queue of replicas to verify.
#[derive(Debug, Default)]
pub(crate) struct VerifyQueue {
    queue: Mutex<VerifyState>,
    pushed: Notify,
}

impl VerifyQueue {
    /// Sets the replicas that the leader wants verified. Ignores ids that are already queued or do
    /// not fit.
    pub(crate) fn submit(&self, ids: impl IntoIterator<Item = ChunkId>) {
        let ids: Vec<ChunkId> = ids.into_iter().collect();
        if ids.is_empty() {
            return; // There are no new requests that the queued requests could delay.
        }
        self.queue.lock().set_requested(ids);
        self.pushed.notify_one();
    }

    /// Queues a replica that failed a read.
    pub(crate) fn suspect(&self, id: ChunkId) {
        if self.queue.lock().push(id, true) {
            self.pushed.notify_one();
        }
    }

    /// Returns the next replica that is due. It stays queued until [`Self::finish`].
    pub(crate) fn try_next(&self) -> Option<(ChunkId, VerifyTask)> {
        self.queue.lock().next(Instant::now()).ok()
    }

    /// Like [`Self::try_next`], but waits for a replica.
    pub(crate) async fn next(&self) -> (ChunkId, VerifyTask) {
        loop {
            let next = self.queue.lock().next(Instant::now());
            match next {
                Ok(next) => {
                    // `submit` wakes only one worker for a whole batch of requests, so each worker
                    // that gets a replica wakes the next worker.
                    self.pushed.notify_one();
                    return next;
                }
                Err(None) => self.pushed.notified().await,
                Err(Some(retry_at)) => tokio::select! {
                    () = sleep_until(retry_at) => {}
                    () = self.pushed.notified() => {}
                },
            }
        }
    }

    /// Removes a replica, and returns whether a read of it has failed since it was queued.
    pub(crate) fn finish(&self, id: ChunkId) -> bool {
        let task = self.queue.lock().tasks.remove(&id);
        task.is_some_and(|task| task.suspect)
    }

    /// Like [`Self::finish`], for an intact replica. Requests for the replica are ignored until
    /// [`Self::mark_reported`].
    pub(crate) fn finish_intact(&self, id: ChunkId) -> bool {
        self.queue.lock().unreported.insert(id);
        self.finish(id)
    }

    /// Records that the next heartbeat confirms `ids`. If the leader requests one of them again
    /// from now on, that is a new request, and is no longer ignored.
    pub(crate) fn mark_reported(&self, ids: impl IntoIterator<Item = ChunkId>) {
        let mut queue = self.queue.lock();
        for id in ids {
            queue.unreported.remove(&id);
        }
    }

    /// Schedules another attempt after `error`.
    pub(crate) fn retry(&self, id: ChunkId, error: &EngineError) {
        self.queue
            .lock()
            .schedule_retry(id, error.is_file_error(), Instant::now());
    }

    /// Schedules another attempt for a replica that has been reported as lost.
    pub(crate) fn retry_lost(&self, id: ChunkId) {
        let mut queue = self.queue.lock();
        queue.schedule_retry(id, true, Instant::now());
        // Mark it as suspect, so that the replica is reported as present again if it is later found
        // intact.
        queue.tasks.entry(id).or_default().suspect = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_that_crosses_its_confirmation_reads_nothing() {
        let queue = VerifyQueue::default();
        let id = ChunkId([1; ChunkId::LEN]);
        queue.submit([id]);
        assert!(queue.try_next().is_some());
        queue.finish_intact(id);
        queue.submit([id]);
        assert_eq!(queue.try_next(), None);
        queue.mark_reported([id]);
        queue.submit([id]);
        assert!(
            queue.try_next().is_some(),
            "a later request needs a new read"
        );
    }

    #[test]
    fn unreadable_replica_is_retried_for_half_a_minute() {
        let mut queue = VerifyState::default();
        let id = ChunkId([1; ChunkId::LEN]);
        let start = Instant::now();
        let mut now = start;
        assert!(queue.push(id, false) && !queue.push(id, true));
        let (got, task) = queue.next(now).expect("due");
        assert_eq!(
            (got, task),
            (
                id,
                VerifyTask {
                    suspect: true,
                    failures: 0,
                    other_failures: 0
                }
            )
        );
        let mut attempts = 1;
        loop {
            queue.schedule_retry(id, true, now);
            let at = queue
                .next(now)
                .expect_err("the retry is not due yet")
                .expect("a retry is scheduled");
            assert_eq!(
                queue.next(at),
                Ok((
                    id,
                    VerifyTask {
                        suspect: true,
                        failures: attempts,
                        other_failures: 0
                    }
                ))
            );
            now = at;
            attempts += 1;
            if attempts > RETRIES {
                break;
            }
        }
        assert_eq!((now - start).as_secs(), 31);
    }

    #[test]
    fn offline_volume_does_not_count_against_replica() {
        let mut queue = VerifyState::default();
        let id = ChunkId([1; ChunkId::LEN]);
        let mut now = Instant::now();
        queue.push(id, true);
        assert!(queue.next(now).is_ok());
        for is_file_error in [true, true, false, false, false, false, false, false, false] {
            queue.schedule_retry(id, is_file_error, now);
            now = queue
                .next(now)
                .expect_err("the retry is not due yet")
                .expect("a retry is scheduled");
            assert_eq!(
                queue.next(now).expect("due").1.failures > 0,
                is_file_error,
                "an unrelated error resets the failure count"
            );
        }
    }

    #[test]
    fn requests_not_repeated_by_leader_are_dropped() {
        let mut queue = VerifyState::default();
        let id = |n| ChunkId([n; ChunkId::LEN]);
        queue.set_requested(vec![id(1), id(2)]);
        queue.push(id(3), true);
        queue.set_requested(vec![id(2), id(4)]);
        let order: Vec<_> = std::iter::from_fn(|| queue.next(Instant::now()).ok())
            .map(|(id, _)| id.0[0])
            .collect();
        assert_eq!((order, queue.tasks.len()), (vec![2, 3, 4], 3));
    }

    #[test]
    fn the_queue_is_bounded() {
        let mut queue = VerifyState::default();
        let id = |n: u32| ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]));
        let taken = (0..2 * QUEUE_MAX as u32)
            .filter(|n| queue.push(id(*n), false))
            .count();
        assert_eq!(taken, QUEUE_MAX);
    }
}
