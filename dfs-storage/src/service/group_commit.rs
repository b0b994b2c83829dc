//! Group commit of small chunks: the chunks of concurrent writers are appended to a segment file
//! together, with one write and one sync.
//!
//! Writers add their chunks to the queue of their I/O class (priority). A single task waits for a
//! disk that is not committing chunks of that class, hands it everything that is queued as one I/O
//! job, and repeats until the queue is empty. The disks therefore commit independently, and a slow
//! one takes fewer batches. A lone writer never waits for others, and the writers that arrive while
//! all disks are syncing share the next sync. No I/O thread waits for another job.
//!
//! The queue needs no limit of its own, because each queued chunk holds a permit from a memory
//! budget.

use std::{collections::VecDeque, sync::Arc};

use dfs_proto::{status::RpcError, v1::IoClass};
use dfs_rpc::memory_budget::MemoryPermit;
use dfs_types::ErrorCode;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

use super::inflight_writes::WriteGuard;
use crate::{
    engine::{EngineError, PackOutcome, SpaceClass, WholeChunk, WriteOutcome},
    io_queue::IoSize,
    node::StorageNode,
    volume::{STALL_TIME, Volume},
};

/// Bytes of chunks after which a batch is complete.
const BATCH_BYTES: u64 = 1 << 20;

#[derive(Debug)]
struct QueuedWrite {
    chunk: WholeChunk,
    guard: Arc<WriteGuard>,
    /// Kept here rather than moved into the I/O job. A job on a hung disk never returns, so it
    /// would never release the permit.
    _memory: Arc<MemoryPermit>,
    result: oneshot::Sender<Result<(), RpcError>>,
}

impl QueuedWrite {
    fn complete(self, result: Result<WriteOutcome, RpcError>) {
        let entry = self.chunk.info().entry();
        let result = result.map(|outcome| self.guard.record_stored(entry, outcome));
        // The writer may no longer be waiting. The replica has been recorded for the chunk report
        // anyway.
        let _ = self.result.send(result);
    }
}

/// The small chunks that are waiting to be stored on this node.
#[derive(Debug)]
pub(crate) struct CommitQueue {
    node: Arc<StorageNode>,
    class: IoClass,
    /// `None` while no commit task is running.
    writes: Mutex<Option<VecDeque<QueuedWrite>>>,
    /// The volumes that have a [`CommitTurn`].
    committing: Mutex<Vec<Arc<Volume>>>,
    turn_ended: Notify,
}

impl CommitQueue {
    pub(crate) fn new(node: Arc<StorageNode>, class: IoClass) -> Self {
        Self {
            node,
            class,
            writes: Mutex::default(),
            committing: Mutex::default(),
            turn_ended: Notify::new(),
        }
    }

    /// Stores small chunks on this node and records them for the next chunk report. The returned
    /// future resolves when all are durable, or with the first error of the engine.
    ///
    /// The writes start with the call, and complete even if the future is dropped.
    pub(crate) fn store(
        self: &Arc<Self>,
        chunks: Vec<WholeChunk>,
        guards: &[Arc<WriteGuard>],
        memory: &Arc<MemoryPermit>,
    ) -> impl Future<Output = Result<(), RpcError>> + use<> {
        assert_eq!(chunks.len(), guards.len(), "each chunk has a guard");
        let mut results = Vec::with_capacity(chunks.len());
        let mut writes = self.writes.lock();
        let is_idle = writes.is_none();
        let queue = writes.get_or_insert_default();
        for (chunk, guard) in chunks.into_iter().zip(guards) {
            let (result, receiver) = oneshot::channel();
            results.push(receiver);
            queue.push_back(QueuedWrite {
                chunk,
                guard: guard.clone(),
                _memory: memory.clone(),
                result,
            });
        }
        drop(writes);
        if is_idle {
            let task = CommitTask {
                queue: self.clone(),
                is_finished: false,
            };
            self.node.tasks().spawn(task.run());
        }
        async move {
            for result in results {
                result.await.map_err(|_| {
                    RpcError::new(ErrorCode::Unavailable, "the storage node is shutting down")
                })??;
            }
            Ok(())
        }
    }

    /// Returns whether writes are queued. If not, the calling commit task must end.
    fn keep_running(&self) -> bool {
        let mut writes = self.writes.lock();
        writes.take_if(|writes| writes.is_empty());
        writes.is_some()
    }

    fn take_batch(&self) -> Vec<QueuedWrite> {
        let mut writes = self.writes.lock();
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(write) = writes.as_mut().and_then(VecDeque::pop_front)
        {
            bytes += u64::from(write.chunk.info().length);
            batch.push(write);
        }
        batch
    }

    /// Waits for a volume that can take a batch. Only the commit task may call this.
    ///
    /// # Errors
    /// No volume is writable.
    async fn next_turn(self: &Arc<Self>) -> Result<CommitTurn, EngineError> {
        loop {
            let busy = self.committing.lock().clone();
            let idle = match self.node.volumes().sole_online() {
                Some(volume) if busy.iter().any(|other| Arc::ptr_eq(other, volume)) => None,
                Some(volume) => Some(volume.clone()),
                None => {
                    let draw = self.node.search(move |volumes| volumes.draw_except(&busy));
                    draw.await??
                }
            };
            if let Some(volume) = idle {
                self.committing.lock().push(volume.clone());
                return Ok(CommitTurn {
                    queue: self.clone(),
                    volume,
                });
            }
            // Wait with a timeout rather than only for a commit to end. The busy disk may hang, and
            // another disk may become usable without any notification.
            let _ = timeout(STALL_TIME, self.turn_ended.notified()).await;
        }
    }
}

/// Marks a volume as committing a batch, until dropped.
struct CommitTurn {
    queue: Arc<CommitQueue>,
    volume: Arc<Volume>,
}

impl Drop for CommitTurn {
    fn drop(&mut self) {
        let mut committing = self.queue.committing.lock();
        committing.retain(|volume| !Arc::ptr_eq(volume, &self.volume));
        drop(committing);
        self.queue.turn_ended.notify_one();
    }
}

/// The task that empties the queue.
struct CommitTask {
    queue: Arc<CommitQueue>,
    is_finished: bool,
}

impl CommitTask {
    async fn run(mut self) {
        commit_until_idle(&self.queue).await;
        self.is_finished = true;
    }
}

impl Drop for CommitTask {
    /// Fails the queued writes if the task is cancelled or panics, so that the next write starts a
    /// new task.
    fn drop(&mut self) {
        if !self.is_finished {
            let writes = self.queue.writes.lock().take();
            drop(writes);
        }
    }
}

async fn commit_until_idle(queue: &Arc<CommitQueue>) {
    while queue.keep_running() {
        let turn = queue.next_turn().await;
        let batch = queue.take_batch();
        match turn {
            Ok(turn) => {
                queue.node.tasks().spawn(commit_batch(turn, batch));
            }
            Err(error) => fail_batch(&queue.node, batch, error),
        }
    }
}

fn fail_batch(node: &StorageNode, batch: Vec<QueuedWrite>, error: EngineError) {
    let error = node.to_rpc_error(error);
    for write in batch {
        write.complete(Err(error.clone()));
    }
}

async fn commit_batch(turn: CommitTurn, batch: Vec<QueuedWrite>) {
    // A concurrent write of one of the chunks may already have chosen another disk. Store the chunk
    // on that disk too. Otherwise the node would get two replicas, which could even differ.
    let mut groups: Vec<(Arc<Volume>, Vec<QueuedWrite>)> = Vec::new();
    for write in batch {
        let shared = write.guard.placement().get_or_init(|| turn.volume.clone());
        let volume = if shared.is_writable() && !shared.is_stalled() {
            shared.clone()
        } else {
            turn.volume.clone()
        };
        match groups
            .iter_mut()
            .find(|(other, _)| Arc::ptr_eq(other, &volume))
        {
            Some((_, group)) => group.push(write),
            None => groups.push((volume, vec![write])),
        }
    }
    let mut commits = Vec::new();
    for (volume, writes) in groups {
        commits.push(commit_on(&turn.queue, volume, writes));
    }
    join_all(commits).await;
}

async fn commit_on(queue: &CommitQueue, volume: Arc<Volume>, batch: Vec<QueuedWrite>) {
    let node = &queue.node;
    let chunks: Vec<WholeChunk> = batch.iter().map(|write| write.chunk.clone()).collect();
    let outcomes = match pack(node, volume, queue.class, chunks).await {
        Ok(outcomes) => outcomes,
        Err(error) => return fail_batch(node, batch, error),
    };
    for (write, outcome) in batch.into_iter().zip(outcomes) {
        match outcome {
            PackOutcome::Packed(outcome) => write.complete(Ok(outcome)),
            PackOutcome::Conflict => {
                let error = node.to_rpc_error(EngineError::Conflict(write.chunk.info().id));
                write.complete(Err(error));
            }
            // Write the chunk file in a separate task. It needs its own syncs, which must not delay
            // the next batch.
            PackOutcome::NeedsFile => {
                node.tasks().spawn(write_file(node.clone(), write));
            }
        }
    }
}

async fn pack(
    node: &StorageNode,
    volume: Arc<Volume>,
    class: IoClass,
    chunks: Vec<WholeChunk>,
) -> Result<Vec<PackOutcome>, EngineError> {
    let volumes = node.volumes().clone();
    let queue = volume.queue().clone();
    let job = move || volumes.pack(&chunks, volume);
    queue.run(class, IoSize::Small, job).await?
}

async fn write_file(node: Arc<StorageNode>, write: QueuedWrite) {
    let placement = write.guard.placement().clone();
    let chunk = write.chunk.clone();
    let written = node.with_volumes(move |volumes| {
        let mut writer = volumes.begin(&placement, chunk.info().clone(), SpaceClass::Regular)?;
        writer.append(std::slice::from_ref(chunk.data()))?;
        writer.complete()?.commit()
    });
    let result = written.await;
    write.complete(result);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use dfs_rpc::memory_budget::MemoryBudget;
    use dfs_types::ChunkId;

    use super::*;
    use crate::{
        service::write_path::WritePath,
        test_support::{chunk_info, node_with_one_volume, node_with_volumes},
    };

    fn store(
        writes: &WritePath,
        guard: &Arc<WriteGuard>,
        id: ChunkId,
    ) -> impl Future<Output = Result<(), RpcError>> + use<> {
        let chunk = WholeChunk::new(chunk_info(id, b"x"), Bytes::from_static(b"x"));
        let memory = Arc::new(MemoryBudget::new(1 << 20).force(1));
        let chunks = vec![chunk.expect("intact")];
        let commits = writes.commits(IoClass::Client);
        commits.store(chunks, std::slice::from_ref(guard), &memory)
    }

    fn holders(node: &StorageNode, id: ChunkId) -> Vec<&std::path::Path> {
        let mut volumes: Vec<_> = node.volumes().iter().collect();
        volumes.retain(|volume| volume.with_engine(|e| e.contains(id)).expect("online"));
        volumes.into_iter().map(|volume| volume.path()).collect()
    }

    #[tokio::test]
    async fn each_disk_commits_while_the_others_do() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("tmp"));
        let node = node_with_volumes(&dirs.each_ref().map(|dir| dir.path()));
        let writes = WritePath::new(node.clone());
        let queue = writes.commits(IoClass::Client);
        let first = queue.next_turn().await.expect("writable");
        let second = queue.next_turn().await.expect("writable");
        let id = ChunkId([1; ChunkId::LEN]);
        let guard = Arc::new(writes.inflight().begin(id).expect("begins"));
        store(&writes, &guard, id).await.expect("stored");
        let mut idle: Vec<_> = node.volumes().iter().map(|volume| volume.path()).collect();
        idle.retain(|path| *path != first.volume.path() && *path != second.volume.path());
        assert_eq!(idle.len(), 1);
        assert_eq!(holders(&node, id), idle);
    }

    #[tokio::test]
    async fn write_follows_a_concurrent_one_of_the_same_chunk() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("tmp"));
        let node = node_with_volumes(&[dirs[0].path(), dirs[1].path()]);
        let writes = WritePath::new(node.clone());
        let queue = writes.commits(IoClass::Client);
        let turn = queue.next_turn().await.expect("writable");
        let id = ChunkId([1; ChunkId::LEN]);
        let [earlier, later] = [(); 2].map(|()| writes.inflight().begin(id).expect("begins"));
        earlier.placement().get_or_init(|| turn.volume.clone());
        store(&writes, &Arc::new(later), id).await.expect("stored");
        assert_eq!(holders(&node, id), [turn.volume.path()]);
    }

    #[test]
    fn queued_write_does_not_keep_a_stopped_node_alive() {
        let dir = tempfile::tempdir().expect("tmp");
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().expect("starts");
        // Nothing here yields, so the commit task is dropped before it has run.
        let node = runtime.block_on(async {
            let writes = WritePath::new(node_with_one_volume(dir.path()));
            let id = ChunkId([1; ChunkId::LEN]);
            let guard = Arc::new(writes.inflight().begin(id).expect("begins"));
            drop(store(&writes, &guard, id));
            Arc::downgrade(writes.node())
        });
        drop(runtime);
        assert_eq!(
            node.strong_count(),
            0,
            "the node keeps its directory locked"
        );
    }
}
