//! Executes the leader's delete commands and confirms them in the next heartbeat.
//!
//! The leader repeats unconfirmed commands, so the queue is deduplicated. A failed deletion is not
//! retried for `RETRY_DELAY`: its inode may be bad, and the same error on every heartbeat would
//! look like a failing disk. A command expires after `COMMAND_TTL` or on a leader change, because
//! the leader may by then count the replica as one of the chunk's copies again.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::IoClass;
use dfs_types::ChunkId;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    engine::EngineError,
    io_queue::{IoQueueError, IoSize},
    node::StorageNode,
    volume::set::VolumeSet,
};

/// Maximum queue length.
const QUEUE_CAPACITY: usize = 65_536;
/// Chunks deleted at a time, so that deletions share a disk with other work.
const BATCH_CHUNKS: usize = 64;

/// How long a command is valid. After issuing a command, the leader does not rely on the replica
/// for at least one minute.
const COMMAND_TTL: Duration = Duration::from_secs(30);

/// Delay before a failed deletion is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Cluster epoch and Raft term of the leader that sent a command.
type FencingToken = (u64, u64);

#[derive(Clone, Copy, Debug)]
struct DeleteCommand {
    id: ChunkId,
    term: FencingToken,
    received_at: Instant,
}

/// The queue of chunks to delete.
#[derive(Clone, Debug)]
pub(crate) struct DeleteQueue {
    queue: mpsc::Sender<DeleteCommand>,
    queued: Arc<Mutex<DeleteState>>,
}

#[derive(Debug, Default)]
struct DeleteState {
    ids: HashSet<ChunkId>,
    /// Failed deletions and the times at which they may be retried.
    retry_after: HashMap<ChunkId, Instant>,
    /// Term of the latest leader that sent a command.
    term: FencingToken,
}

impl DeleteState {
    fn is_valid(&self, command: &DeleteCommand, now: Instant) -> bool {
        command.term == self.term
            && now.saturating_duration_since(command.received_at) < COMMAND_TTL
    }
}

impl DeleteQueue {
    /// Spawns the deletion task, which runs until the node stops.
    pub(crate) fn start(node: &Arc<StorageNode>) -> Self {
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let deletes = Self {
            queue,
            queued: Arc::default(),
        };
        node.tasks().spawn_job(
            tracing::error_span!("delete"),
            deletes.clone().run(receiver, node.clone()),
        );
        deletes
    }

    /// Queues delete commands from the leader of `term`.
    pub(crate) fn submit(&self, ids: impl IntoIterator<Item = ChunkId>, term: FencingToken) {
        let mut queued = self.queued.lock();
        let at = Instant::now();
        queued.term = term;
        queued.retry_after.retain(|_, until| *until > at);
        for id in ids {
            if queued.retry_after.contains_key(&id) {
                continue;
            }
            if queued.ids.insert(id)
                && self
                    .queue
                    .try_send(DeleteCommand {
                        id,
                        term,
                        received_at: at,
                    })
                    .is_err()
            {
                queued.ids.remove(&id);
                return;
            }
        }
    }

    /// Returns the deleted chunks and the chunks that failed.
    async fn execute(
        &self,
        mut commands: Vec<DeleteCommand>,
        node: &StorageNode,
    ) -> Result<(Vec<ChunkId>, Vec<ChunkId>), IoQueueError> {
        // Sort by id, because chunks with adjacent ids tend to share a directory or a segment.
        commands.sort_unstable_by_key(|command| command.id);
        let groups = node.group_by_disk(commands, |command| command.id).await?;
        let jobs = groups.into_iter().map(|(disk, commands)| {
            let deletes = self.clone();
            let stop = node.tasks().stop_token().clone();
            disk.run(IoClass::Background, IoSize::Small, move |volumes| {
                delete_all(volumes, &commands, &deletes, &stop)
            })
        });
        // Wait for all I/O jobs even if one fails, so that none is still deleting after the batch
        // has ended.
        let outcomes: Result<Vec<_>, _> = join_all(jobs).await.into_iter().collect();
        // Persist the deletions before they are confirmed. Otherwise a crash could bring back a
        // chunk that the leader believes deleted, and the leader would keep that replica for the
        // whole grace period of orphans of unknown origin.
        node.volumes().persist_deletions().await;
        let (deleted, failed): (Vec<_>, Vec<_>) = outcomes?.into_iter().unzip();
        Ok((deleted.concat(), failed.concat()))
    }

    async fn run(self, mut receiver: mpsc::Receiver<DeleteCommand>, node: Arc<StorageNode>) {
        let mut commands = Vec::with_capacity(BATCH_CHUNKS);
        while receiver.recv_many(&mut commands, BATCH_CHUNKS).await > 0 {
            let batch: Vec<ChunkId> = commands.iter().map(|command| command.id).collect();
            match self.execute(std::mem::take(&mut commands), &node).await {
                Ok((deleted, failed)) => {
                    failpoint::hit(Failpoint::ChunksDeleted);
                    // `record_deleted` triggers an immediate heartbeat, whose response brings more
                    // commands. Skip it if nothing was deleted, because those commands would
                    // probably fail too.
                    if !deleted.is_empty() {
                        node.changes().record_deleted(&deleted);
                    }
                    let until = Instant::now() + RETRY_DELAY;
                    self.queued
                        .lock()
                        .retry_after
                        .extend(failed.into_iter().map(|id| (id, until)));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot delete chunks; the leader will repeat the command")
                }
            }
            let mut queued = self.queued.lock();
            for id in &batch {
                queued.ids.remove(id);
            }
        }
    }
}

/// Returns the deleted chunks and the chunks that failed.
fn delete_all(
    volumes: &VolumeSet,
    commands: &[DeleteCommand],
    queue: &DeleteQueue,
    stop: &CancellationToken,
) -> (Vec<ChunkId>, Vec<ChunkId>) {
    let mut deleted = Vec::with_capacity(commands.len());
    let mut failed = Vec::new();
    // Check each command just before executing it, because a deletion can be slow.
    for DeleteCommand { id, .. } in commands
        .iter()
        .filter(|command| queue.queued.lock().is_valid(command, Instant::now()))
        .copied()
    {
        match volumes.delete(id) {
            Ok(_) => deleted.push(id),
            // The leader repeats the command, and the move will have ended by then.
            Err(EngineError::Moving(_)) => {}
            // Shutdown takes the volumes offline. The leader repeats the command after the restart.
            Err(error) if stop.is_cancelled() => {
                tracing::debug!(chunk = %id, %error, "chunk deletion was interrupted by shutdown");
            }
            // Do not log each failure. The volume has already logged that it is read-only.
            Err(error) if error.is_read_only() => failed.push(id),
            Err(error) => {
                tracing::warn!(chunk = %id, %error, "cannot delete a chunk; retrying in {RETRY_DELAY:?}");
                failed.push(id);
            }
        }
    }
    (deleted, failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_expires_with_time_and_leader_change() {
        let at = Instant::now();
        let command = DeleteCommand {
            id: ChunkId([1; ChunkId::LEN]),
            term: (0, 7),
            received_at: at,
        };
        let mut queued = DeleteState {
            term: (0, 7),
            ..DeleteState::default()
        };
        assert!(queued.is_valid(&command, at + Duration::from_secs(29)));
        assert!(!queued.is_valid(&command, at + COMMAND_TTL));
        queued.term = (0, 8);
        assert!(
            !queued.is_valid(&command, at),
            "the next leader may rely on the replica"
        );
    }
}
