//! The verification queue, for replicas that the leader wants confirmed and replicas that failed a
//! read.
//!
//! | result of reading the replica in full | action |
//! |---|---|
//! | intact | confirmed to the leader |
//! | missing | reported |
//! | corrupt | quarantined and reported |
//! | unreadable | retried for half a minute, then quarantined |
//!
//! The leader requests verification before it deletes another replica of the chunk, and when a
//! client reports corruption. Reports from clients and local read errors are only hints: a replica
//! is quarantined only after a full read confirms the problem, and I/O errors are retried because
//! they may be transient.
//!
//! Replicas are verified one at a time, because nothing urgent depends on the result and clients
//! read from the same disk. The queue is not persistent; the leader repeats its requests.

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
    engine::{ChunkEntry, EngineError, OnUnreadable, VerifyOutcome},
    node::StorageNode,
    volume::Volume,
};

/// Maximum queue length. The leader requests 64 replicas at a time.
const QUEUE_MAX: usize = 4096;
/// Maximum number of confirmations per batch. A smaller batch is reported after `BATCH_TIME`.
const CONFIRM_BATCH_MAX: usize = 16;
const BATCH_TIME: Duration = Duration::from_secs(1);
/// Initial retry delay after an I/O error; doubles each time.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Retries before an unreadable replica is quarantined: after 1, 2, 4, 8 and 16 seconds.
const RETRIES: u32 = 5;

/// State of one queued verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct VerifyTask {
    /// Whether a read has failed, so that the leader may consider the replica lost.
    suspect: bool,
    /// Consecutive failures to read this file.
    failures: u32,
    /// Consecutive failures unrelated to this file, such as an offline volume.
    other_failures: u32,
}

#[derive(Debug, Default)]
struct QueueState {
    tasks: HashMap<ChunkId, VerifyTask>,
    ready: VecDeque<ChunkId>,
    delayed: Vec<(Instant, ChunkId)>,
}

impl QueueState {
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
            self.push(id, false);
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

/// The queue of replicas to verify. Clones share the queue.
#[derive(Clone, Debug, Default)]
pub struct VerifyQueue {
    queue: Arc<Mutex<QueueState>>,
    pushed: Arc<Notify>,
}

impl VerifyQueue {
    fn queue(&self) -> MutexGuard<'_, QueueState> {
        self.queue.lock()
    }

    /// Sets the replicas that the leader wants verified. Ignores ids that are already queued or do
    /// not fit.
    pub fn submit(&self, ids: impl IntoIterator<Item = ChunkId>) {
        let ids: Vec<ChunkId> = ids.into_iter().collect();
        if ids.is_empty() {
            return; // There are no new requests that the queued requests could delay.
        }
        self.queue().set_requested(ids);
        self.pushed.notify_one();
    }

    /// Queues a replica that failed a read.
    pub fn suspect(&self, id: ChunkId) {
        if self.queue().push(id, true) {
            self.pushed.notify_one();
        }
    }

    /// Spawns the verification task, which runs until the node stops.
    pub fn start(&self, node: &Arc<StorageNode>) {
        node.tasks()
            .spawn_until_stop(self.clone().run(node.clone()));
    }

    async fn run(self, node: Arc<StorageNode>) {
        let mut intact = Vec::new();
        let mut batch_started_at = Instant::now();
        loop {
            let next = self.queue().next(Instant::now());
            if next.is_err()
                || intact.len() >= CONFIRM_BATCH_MAX
                || batch_started_at.elapsed() >= BATCH_TIME
            {
                let batch = std::mem::take(&mut intact);
                if !batch.is_empty() {
                    node.changes().record_confirmed(batch);
                }
            }
            match next {
                Ok((id, task)) => {
                    if self.verify(&node, id, task).await {
                        if intact.is_empty() {
                            batch_started_at = Instant::now();
                        }
                        intact.push(id);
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

    /// Verifies one replica and returns whether it is intact.
    async fn verify(&self, node: &StorageNode, id: ChunkId, task: VerifyTask) -> bool {
        let last_attempt = task.failures >= RETRIES;
        let on_unreadable = if last_attempt {
            OnUnreadable::Quarantine
        } else {
            OnUnreadable::Fail
        };
        let volumes = node.volumes().clone();
        let outcome = node
            .pool()
            .try_run(move || verify_replica(&volumes, id, on_unreadable))
            .await;
        let error = match outcome {
            Ok((_, VerifyOutcome::Intact(info))) => {
                // Read the task again: a read may have failed during verification.
                let task = self.queue().tasks.remove(&id);
                if task.is_some_and(|task| task.suspect) {
                    node.changes().record_added(ChunkEntry {
                        id,
                        upload_id: info.upload_id,
                        length: info.length,
                    });
                }
                return true;
            }
            Ok((Some(volume), VerifyOutcome::Quarantined { reason })) => {
                self.queue().tasks.remove(&id);
                node.on_quarantined(&volume, id, reason);
                return false;
            }
            Ok((_, VerifyOutcome::Missing | VerifyOutcome::Quarantined { .. })) => {
                node.changes().record_removed(id);
                node.changes().wake();
                self.queue().tasks.remove(&id);
                return false;
            }
            Ok((_, VerifyOutcome::QuarantineFailed { reason })) => {
                tracing::error!(chunk = %id, reason, "cannot quarantine a corrupt replica; reporting it as lost");
                // Full chunk reports will list the replica again, so keep verifying it until it is
                // gone.
                node.changes().record_removed(id);
                node.changes().wake();
                let mut queue = self.queue();
                queue.schedule_retry(id, true, Instant::now());
                // If the replica is later found intact, it must be reported again.
                queue.tasks.entry(id).or_default().suspect = true;
                return false;
            }
            Err(error) => error,
        };
        let is_file_error = error.is_file_error();
        if last_attempt && is_file_error {
            tracing::error!(chunk = %id, %error, "cannot read or quarantine a replica; reporting it as lost");
            // The replica is reported again if a full chunk report can read it.
            node.changes().record_removed(id);
            node.changes().wake();
            self.queue().tasks.remove(&id);
        } else {
            // Log only once per replica if its volume is offline: thousands may be queued, and the
            // volume failure was already logged.
            if is_file_error || task.other_failures == 0 {
                tracing::warn!(chunk = %id, %error, "cannot read a replica; verification will be retried");
            }
            self.queue()
                .schedule_retry(id, is_file_error, Instant::now());
        }
        false
    }
}

/// Verifies the local replica of a chunk, and returns its volume with the outcome.
fn verify_replica(
    volumes: &crate::volume::VolumeSet,
    id: ChunkId,
    on_unreadable: OnUnreadable,
) -> Result<(Option<Arc<Volume>>, VerifyOutcome), EngineError> {
    match volumes.locate(id)?.cloned() {
        Some(volume) => volume
            .with_engine(|engine| engine.verify_or_quarantine(id, on_unreadable))
            .map(|outcome| (Some(volume), outcome)),
        None => Ok((None, VerifyOutcome::Missing)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{ChunkEngine as _, ChunkInfo};

    #[tokio::test]
    async fn replica_suspected_during_verification_is_reported_again() {
        let dir = tempfile::tempdir().expect("tmp");
        let node = StorageNode::with_one_volume(dir.path());
        let info = ChunkInfo::of(ChunkId([1; ChunkId::LEN]), b"x");
        let mut writer = node.volumes().begin(info.clone()).expect("begins");
        writer
            .append(&[bytes::Bytes::from_static(b"x")])
            .expect("appends");
        writer.finish().expect("finishes");
        let queue = VerifyQueue::default();
        queue.submit([info.id]);
        let (id, task) = queue.queue().next(Instant::now()).expect("due");
        queue.suspect(id);
        assert!(queue.verify(&node, id, task).await);
        assert_eq!(
            node.changes().next_report().added.len(),
            1,
            "the leader may consider the replica lost"
        );
    }

    #[test]
    fn unreadable_replica_is_retried_for_half_a_minute() {
        let mut queue = QueueState::default();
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
        let mut queue = QueueState::default();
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
        let mut queue = QueueState::default();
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
        let mut queue = QueueState::default();
        let id = |n: u32| ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]));
        let taken = (0..2 * QUEUE_MAX as u32)
            .filter(|n| queue.push(id(*n), false))
            .count();
        assert_eq!(taken, QUEUE_MAX);
    }
}
