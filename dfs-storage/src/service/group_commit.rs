//! Group commit of small chunks.
//!
//! Writers add their chunks to the queue of their I/O class. A single task takes everything that is queued, stores it
//! with one I/O job, and repeats until the queue is empty. A lone writer therefore never waits for
//! others, and the writers that arrive during a sync share the next one. No I/O thread waits for
//! another job.
//!
//! The memory permits of the queued chunks bound the queue.

use std::{collections::VecDeque, sync::Arc};

use dfs_proto::{status::RpcError, v1::IoClass};
use dfs_rpc::memory_budget::MemoryPermit;
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

use super::inflight_writes::WriteGuard;
use crate::{
    engine::{EngineError, PackOutcome, SpaceClass, WholeChunk, WriteOutcome},
    io_queue::IoSize,
    node::StorageNode,
    volume::STALL_TIME,
};

/// Bytes of chunks after which a batch is complete.
const BATCH_BYTES: u64 = 1 << 20;

#[derive(Debug)]
struct QueuedWrite {
    chunk: WholeChunk,
    guard: Arc<WriteGuard>,
    /// Stays outside the I/O job, which never drops its captures if the disk hangs.
    _memory: Arc<MemoryPermit>,
    result: oneshot::Sender<Result<(), RpcError>>,
}

impl QueuedWrite {
    fn complete(self, result: Result<WriteOutcome, RpcError>) {
        let entry = self.chunk.info().entry();
        let result = result.map(|outcome| self.guard.record_stored(entry, outcome));
        // The replica is reported even if the writer is no longer waiting.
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
}

impl CommitQueue {
    pub(crate) fn new(node: Arc<StorageNode>, class: IoClass) -> Self {
        Self {
            node,
            class,
            writes: Mutex::default(),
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

    /// Takes the next batch. If there is none, the calling commit task must end.
    fn next_batch(&self) -> Option<Vec<QueuedWrite>> {
        let mut writes = self.writes.lock();
        writes.take_if(|writes| writes.is_empty());
        let writes = writes.as_mut()?;
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(write) = writes.pop_front()
        {
            bytes += u64::from(write.chunk.info().length);
            batch.push(write);
        }
        Some(batch)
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

async fn commit_until_idle(queue: &CommitQueue) {
    while let Some(batch) = queue.next_batch() {
        let mut commit = Box::pin(commit_batch(queue.node.clone(), queue.class, batch));
        // If the disk has hung, the next batch goes to another one and must not wait for this one.
        if timeout(STALL_TIME, &mut commit).await.is_err() {
            queue.node.tasks().spawn(commit);
        }
    }
}

async fn commit_batch(node: Arc<StorageNode>, class: IoClass, batch: Vec<QueuedWrite>) {
    let chunks: Vec<WholeChunk> = batch.iter().map(|write| write.chunk.clone()).collect();
    let outcomes = match pack(&node, class, chunks).await {
        Ok(outcomes) => outcomes,
        Err(error) => {
            let error = node.to_rpc_error(error);
            for write in batch {
                write.complete(Err(error.clone()));
            }
            return;
        }
    };
    for (write, outcome) in batch.into_iter().zip(outcomes) {
        match outcome {
            PackOutcome::Packed(outcome) => write.complete(Ok(outcome)),
            PackOutcome::Conflict => {
                let error = node.to_rpc_error(EngineError::Conflict(write.chunk.info().id));
                write.complete(Err(error));
            }
            // Each file needs its own syncs, which must not delay the next batch.
            PackOutcome::NeedsFile => node.tasks().spawn(write_file(node.clone(), write)),
        }
    }
}

async fn pack(
    node: &StorageNode,
    class: IoClass,
    chunks: Vec<WholeChunk>,
) -> Result<Vec<PackOutcome>, EngineError> {
    let volumes = node.volumes().clone();
    let volume = match volumes.sole_online() {
        Some(volume) => volume.clone(),
        None => node.run_io(|volumes| volumes.best()).await?,
    };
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
        test_support::{chunk_info, node_with_one_volume},
    };

    #[test]
    fn queued_write_does_not_keep_a_stopped_node_alive() {
        let dir = tempfile::tempdir().expect("tmp");
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().expect("starts");
        // Nothing here yields, so the commit task is dropped before it has run.
        let node = runtime.block_on(async {
            let writes = WritePath::new(node_with_one_volume(dir.path()));
            let info = chunk_info(ChunkId([1; ChunkId::LEN]), b"x");
            let guard = Arc::new(writes.inflight().begin(info.id).expect("begins"));
            let chunk = WholeChunk::new(info, Bytes::from_static(b"x")).expect("intact");
            let memory = Arc::new(MemoryBudget::new(1 << 20).force(1));
            drop(
                writes
                    .commits(IoClass::Client)
                    .store(vec![chunk], &[guard], &memory),
            );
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
