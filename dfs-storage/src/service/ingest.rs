//! Streams chunk data from the network to the local disk and to other nodes.
//!
//! ```text
//! ChunkReceiver: batches of about 256 KiB ─┬─► queue ─► write_local (disk queue)
//!                                          ├─► queue ─► replicate::send (node 2)
//!                                          └─► queue ─► replicate::send (node 3)
//! ```
//!
//! A *batch* here is a run of consecutive pieces of one chunk. It holds references to the received
//! buffers, so nothing is copied. Each queue holds at most one chunk, whose memory is acquired from
//! the budget before the first byte is read. A slow consumer therefore neither blocks the others
//! within a chunk nor holds more than one chunk. Only [`SlowSenderLimiter`] releases memory early.
//! If a queue closes before the declared length, the sender has aborted and the consumers discard
//! their data.
//!
//! Small chunks bypass this pipeline. They arrive whole in one message (a *frame*), several at a
//! time, and are stored by [`group_commit`](super::group_commit).

use std::{io, mem, pin::pin, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use dfs_proto::{
    status::RpcError,
    v1::{IoClass, PutChunkHeader},
};
use dfs_rpc::{
    memory_budget::{MemoryBudget, MemoryPermit, WeakPermit},
    stall_timeout::{StallTimeout, TrafficCounter},
    stream::{BodySender, ChunkStreamReader, StreamItem},
    transport::FramedConnection,
};
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout, timeout_at},
};

use super::{
    data_batch::{BATCH_BYTES, Batch, batch_bytes},
    inflight_writes::WriteGuard,
};
use crate::{
    budget::WAIT_LIMIT,
    engine::{ChunkInfo, EngineError, SpaceClass, WholeChunk, WriteOutcome},
    io_queue::{DiskKind, IoSize},
    node::StorageNode,
    volume::{ChunkWriter, UnsyncedChunk, commit_group::GroupCommit},
};

/// Size below which pieces are coalesced. This bounds the per-piece overhead that a sender can
/// cause.
const SMALL_PIECE_BYTES: usize = 4 << 10;
/// Minimum size of a write to flash, if the data arrives in time. Smaller writes reduce disk
/// throughput; larger ones add latency at the end of the chunk. A hard disk gets whole chunks.
const SSD_WRITE_BYTES_MIN: usize = 2 << 20;
/// Maximum size of an engine write.
pub(crate) const WRITE_BYTES_MAX: usize = 4 << 20;

/// How long a write waits for more data, and how often a transfer checks for memory contention.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(500);

/// How often a sender that waits for memory is told that the queue of waiting senders has advanced.
/// This must be several times within the shortest stall timeout of a sender.
const QUEUE_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Time after which a sender that has not completed its chunk is considered slow.
const SLOW_SENDER_TIME: Duration = Duration::from_secs(2);
/// Memory that a slow sender may keep once the budget is contended, which means that other requests
/// are waiting for memory.
const SLOW_SENDER_BYTES: u64 = 1 << 20;
/// Time that one batch may take to arrive while the budget is contended, as a multiple of the stall
/// timeout. Otherwise a sender could keep its memory forever by sending a byte before each stall
/// timeout.
const CONTENDED_BATCH_FACTOR: u32 = 6;
const TOO_SLOW: &str = "the sender is too slow, and other uploads need its memory";

/// Memory that a small chunk needs in addition to its data, until it is stored.
pub(super) const CHUNK_OVERHEAD_BYTES: usize = 1 << 10;

/// Maximum bytes of other chunks that may arrive on the connection between two pieces of a chunk.
const INTERLEAVED_BYTES_MAX: u64 = 64 << 20;

/// Coalesces pieces into batches.
#[derive(Debug, Default)]
struct Batcher {
    batch: Batch,
    bytes: usize,
    small_pieces: BytesMut,
}

impl Batcher {
    fn push(&mut self, piece: Bytes) {
        self.bytes += piece.len();
        if piece.len() < SMALL_PIECE_BYTES {
            self.small_pieces.extend_from_slice(&piece);
        } else {
            self.flush_small();
            self.batch.push(piece);
        }
    }

    fn flush_small(&mut self) {
        if !self.small_pieces.is_empty() {
            self.batch.push(self.small_pieces.split().freeze());
        }
    }

    fn take(&mut self) -> Batch {
        self.flush_small();
        self.bytes = 0;
        mem::take(&mut self.batch)
    }
}

/// Waits for the next `part` of an incoming chunk, and fails if the sender makes no progress for
/// `stall`. Time during which the connection carries other chunks, as measured by `traffic`, does
/// not count.
///
/// # Errors
/// The wait timed out, or the part could not be read.
pub(crate) async fn with_stall_timeout<T>(
    traffic: &TrafficCounter,
    stall: Duration,
    part: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    let mut stall_timeout =
        StallTimeout::new(traffic, stall, INTERLEAVED_BYTES_MAX).on_one_connection();

    stall_timeout.wait(part).await.map_err(|error| {
        RpcError::new(ErrorCode::TimedOut, format!("the sender stalled: {error}"))
    })?
}

/// Reads the data of one chunk from the network in batches.
pub(crate) struct ChunkReceiver<'a> {
    reader: &'a mut ChunkStreamReader<PutChunkHeader>,
    traffic: &'a TrafficCounter,
    stall: Duration,
    remaining: usize,
    batcher: Batcher,
}

impl<'a> ChunkReceiver<'a> {
    /// Creates a receiver of exactly `length` bytes. Each read has the timeout of
    /// [`with_stall_timeout`].
    pub(crate) fn new(
        reader: &'a mut ChunkStreamReader<PutChunkHeader>,
        traffic: &'a TrafficCounter,
        length: u32,
        stall: Duration,
    ) -> Self {
        Self {
            reader,
            traffic,
            stall,
            remaining: length as usize,
            batcher: Batcher::default(),
        }
    }

    /// Returns the next batch, or `None` if the stream ended at the declared length.
    ///
    /// # Errors
    /// The stream failed, stalled, or does not match the declared length.
    pub(crate) async fn next(&mut self) -> Result<Option<Batch>, RpcError> {
        loop {
            let item = with_stall_timeout(self.traffic, self.stall, self.reader.next()).await?;
            match item {
                Some(StreamItem::Data(piece)) => {
                    let Some(remaining) = self.remaining.checked_sub(piece.len()) else {
                        return Err(RpcError::new(
                            ErrorCode::InvalidArgument,
                            "the stream exceeds the declared chunk length",
                        ));
                    };
                    self.remaining = remaining;
                    self.batcher.push(piece);
                    if self.batcher.bytes >= BATCH_BYTES || remaining == 0 {
                        return Ok(Some(self.batcher.take()));
                    }
                }
                Some(StreamItem::Header(_)) => {
                    return Err(RpcError::new(
                        ErrorCode::InvalidArgument,
                        "the stream contains a second header",
                    ));
                }
                None if self.remaining == 0 => return Ok(None),
                None => {
                    let message = format!(
                        "the stream ended {} bytes before the declared chunk length",
                        self.remaining
                    );
                    return Err(RpcError::new(ErrorCode::InvalidArgument, message));
                }
            }
        }
    }
}

/// Awaits `admission`, which is a sender's wait for memory. Meanwhile, periodically sends `report`
/// to the sender if the counter that `advances` returns has changed, so that the sender keeps
/// waiting. If the queue is stuck, nothing is sent, and the sender times out.
///
/// # Errors
/// The sender has disconnected.
pub(super) async fn wait_in_queue<T>(
    admission: impl Future<Output = T>,
    advances: impl Fn() -> u64,
    responses: &mut BodySender,
    report: &impl prost::Message,
) -> Result<T, RpcError> {
    let send_reports = async {
        let mut reported = advances();
        while timeout(QUEUE_REPORT_INTERVAL, responses.closed())
            .await
            .is_err()
        {
            let previous = mem::replace(&mut reported, advances());
            if previous != reported && responses.send_message(report).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = send_reports => Err(RpcError::new(ErrorCode::Unavailable, "the sender disconnected")),
        admitted = admission => Ok(admitted),
    }
}

/// Acquires the memory for a request with `chunks` small chunks and `data_bytes` of data.
///
/// # Errors
/// `Overloaded` if too many requests are waiting, or no memory becomes available in time.
pub(super) async fn acquire_batch_memory(
    budget: &MemoryBudget,
    chunks: usize,
    data_bytes: usize,
) -> Result<Arc<MemoryPermit>, RpcError> {
    let bytes = data_bytes + chunks * CHUNK_OVERHEAD_BYTES;
    let permit = budget.acquire_within(bytes as u64, WAIT_LIMIT).await?;
    Ok(Arc::new(permit))
}

/// Receives the data of a frame, whose memory comes from `budget`.
///
/// # Errors
/// The connection failed, or the sender stalled or is far too slow while the budget is contended.
pub(super) async fn receive_frame_data(
    node: &StorageNode,
    budget: &MemoryBudget,
    connection: &mut FramedConnection,
) -> io::Result<Bytes> {
    let stall = node.transfers().stall;
    let deadline = Instant::now() + stall * CONTENDED_BATCH_FACTOR;
    let mut data = pin!(connection.receive_data(stall));
    loop {
        match timeout(BATCH_WAIT_MAX, &mut data).await {
            Ok(data) => return data,
            Err(_) if Instant::now() >= deadline && budget.is_contended() => {
                return Err(io::Error::new(io::ErrorKind::TimedOut, TOO_SLOW));
            }
            Err(_) => {}
        }
    }
}

/// Splits `data`, whose length is the sum of the lengths of `chunks`, and verifies each chunk.
///
/// # Errors
/// See [`WholeChunk::new`].
pub(super) fn split_batch(
    node: &StorageNode,
    chunks: &[ChunkInfo],
    mut data: Bytes,
) -> Result<Vec<WholeChunk>, RpcError> {
    let split = |info: &ChunkInfo| {
        let chunk = WholeChunk::new(info.clone(), data.split_to(info.length as usize));
        chunk.map_err(|error| node.to_rpc_error(error))
    };
    chunks.iter().map(split).collect()
}

/// Shrinks the memory permit of a slow sender when the budget is contended, and aborts a sender
/// that makes almost no progress.
///
/// The permit covers the whole chunk, so a few clients on slow links would otherwise hold the
/// budget for minutes while using almost none of it.
pub(crate) struct SlowSenderLimiter<'a> {
    budget: &'a MemoryBudget,
    permit: WeakPermit,
    started_at: Instant,
    batch_time_max: Duration,
    shrunk: bool,
}

impl<'a> SlowSenderLimiter<'a> {
    /// Creates a limiter for a chunk that starts now, with its `permit` from `budget`.
    pub(crate) fn new(node: &StorageNode, budget: &'a MemoryBudget, permit: WeakPermit) -> Self {
        Self {
            budget,
            permit,
            started_at: Instant::now(),
            batch_time_max: node.transfers().stall * CONTENDED_BATCH_FACTOR,
            shrunk: false,
        }
    }

    /// Returns the next batch from `receiver`. The previous batches must have been sent to
    /// `queues`.
    ///
    /// # Errors
    /// See [`ChunkReceiver::next`]. The batch also times out if it takes far too long while the
    /// budget is contended.
    pub(crate) async fn next(
        &mut self,
        receiver: &mut ChunkReceiver<'_>,
        queues: &[mpsc::Sender<Batch>],
    ) -> Result<Option<Batch>, RpcError> {
        if receiver.remaining > 0 {
            self.shrink_if_contended(queues).await;
        }
        let deadline = Instant::now() + self.batch_time_max;
        let mut next = pin!(receiver.next());
        loop {
            match timeout(BATCH_WAIT_MAX, &mut next).await {
                Ok(batch) => return batch,
                Err(_) if Instant::now() >= deadline && self.budget.is_contended() => {
                    return Err(RpcError::new(ErrorCode::TimedOut, TOO_SLOW));
                }
                // Another request that is waiting for memory may be blocking this chunk's next
                // batch, because both share a connection. Giving up memory lets that request
                // proceed.
                Err(_) => self.shrink_if_contended(queues).await,
            }
        }
    }

    /// Releases most of the permit if the sender is slow and the budget is contended. From then on,
    /// waits for the consumers to drain their queues before each read, so that the buffered data
    /// stays within the smaller permit.
    async fn shrink_if_contended(&mut self, queues: &[mpsc::Sender<Batch>]) {
        if !self.shrunk
            && (self.started_at.elapsed() < SLOW_SENDER_TIME || !self.budget.is_contended())
        {
            return;
        }
        let drained = async {
            for queue in queues {
                // A closed queue holds no memory.
                drop(queue.reserve_many(queue.max_capacity()).await);
            }
        };
        // Wait only briefly. A consumer that hangs is ended by its own timeout, and until then, a
        // slow sender adds little data to its queue.
        let drained = timeout(BATCH_WAIT_MAX, drained).await.is_ok();
        if drained && !self.shrunk {
            self.shrunk = true;
            self.permit.shrink_to(SLOW_SENDER_BYTES);
        }
    }
}

/// Receives the batches of a chunk and merges them into larger writes.
struct WriteBatcher {
    queue: mpsc::Receiver<Batch>,
    remaining: usize,
    /// The number of bytes that a write waits for, for at most `BATCH_WAIT_MAX`.
    bytes_min: usize,
}

impl WriteBatcher {
    async fn next(&mut self) -> Result<Batch, RpcError> {
        let aborted = || RpcError::new(ErrorCode::Unavailable, "the sender aborted");
        let mut batch = self.queue.recv().await.ok_or_else(aborted)?;
        let mut bytes = batch_bytes(&batch);
        let deadline = Instant::now() + BATCH_WAIT_MAX;
        while bytes < self.remaining.min(WRITE_BYTES_MAX) {
            let next_batch = if bytes < self.bytes_min {
                match timeout_at(deadline, self.queue.recv()).await {
                    Ok(next_batch) => next_batch.ok_or_else(aborted)?,
                    Err(_) => break,
                }
            } else if let Ok(next_batch) = self.queue.try_recv() {
                next_batch
            } else {
                break;
            };
            bytes += batch_bytes(&next_batch);
            batch.extend(next_batch);
        }
        self.remaining = self.remaining.checked_sub(bytes).ok_or_else(aborted)?;
        Ok(batch)
    }
}

/// State of a local write. The file is created lazily, so a chunk that has already arrived in full
/// takes a single I/O job.
enum WriteState {
    New(ChunkInfo),
    Started(Box<ChunkWriter>),
}

/// How far an I/O job has taken a local write.
enum WriteProgress {
    Partial(Box<ChunkWriter>),
    /// The file is complete, and waits to be synced together with other files.
    Unsynced(Box<UnsyncedChunk>),
    Durable(WriteOutcome),
}

/// Drops this reference to a memory permit, even if blocked disk or network I/O still shares the
/// mutex that holds it.
pub(crate) fn release_memory(memory: &Mutex<Option<Arc<MemoryPermit>>>) {
    drop(memory.lock().take());
}

/// Writes a chunk file on a local volume as it arrives in `queue`, and records it for the next
/// chunk report. Releases `memory` after the last write, before the sync.
///
/// # Errors
/// The engine failed or the sender aborted. No file is left behind.
pub(crate) async fn write_local(
    node: &Arc<StorageNode>,
    info: ChunkInfo,
    space: SpaceClass,
    class: IoClass,
    queue: mpsc::Receiver<Batch>,
    guard: &WriteGuard,
    memory: Arc<MemoryPermit>,
) -> Result<(), RpcError> {
    // An I/O job on a hung disk never returns, and so never drops what it has captured. The mutex
    // lets this task release the permit anyway.
    let memory = Arc::new(Mutex::new(Some(memory)));
    let entry = info.entry();
    let remaining = info.length as usize;
    let (volume, mut state) = match node.volumes().sole_online() {
        Some(volume) => (volume.clone(), WriteState::New(info)),
        None => {
            let placement = guard.placement().clone();
            let begin = node.search(move |volumes| volumes.begin(&placement, info, space));
            let writer = Box::new(begin.await?.map_err(|error| node.to_rpc_error(error))?);
            (writer.volume().clone(), WriteState::Started(writer))
        }
    };
    let kind = volume.queue().kind();
    let mut incoming = WriteBatcher {
        queue,
        remaining,
        bytes_min: match kind {
            DiskKind::Ssd => SSD_WRITE_BYTES_MIN,
            DiskKind::Hdd => WRITE_BYTES_MAX,
        },
    };
    let outcome = loop {
        let batch = match incoming.next().await {
            Ok(batch) => batch,
            Err(error) => {
                // Dropping a writer deletes its file, which is disk I/O.
                node.run_blocking(move || drop(state)).await?;
                return Err(error);
            }
        };
        let is_last = incoming.remaining == 0;
        // Only hard disks sync files in groups. Flash syncs many files concurrently, so waiting for
        // a group would only add latency.
        let is_grouped = is_last && kind == DiskKind::Hdd;
        let group = is_grouped.then(|| GroupCommit::announce(&volume, class));
        if let WriteState::Started(writer) = &mut state {
            writer.mark_queued();
        }
        let job_memory = memory.clone();
        let job_volume = volume.clone();
        let job = move || -> Result<WriteProgress, EngineError> {
            let mut writer = match state {
                WriteState::New(info) => Box::new(job_volume.begin(info, space)?),
                WriteState::Started(writer) => writer,
            };
            writer.append(&batch)?;
            // Free the data before the fsync, because other requests may be waiting for memory.
            drop(batch);
            if !is_last {
                return Ok(WriteProgress::Partial(writer));
            }
            release_memory(&job_memory);
            let chunk = writer.complete()?;
            if is_grouped {
                return Ok(WriteProgress::Unsynced(Box::new(chunk)));
            }
            chunk.commit().map(WriteProgress::Durable)
        };
        let progress = volume.queue().run(class, IoSize::Large, job).await;
        match progress.unwrap_or_else(|error| Err(error.into())) {
            Ok(WriteProgress::Partial(writer)) => state = WriteState::Started(writer),
            Ok(WriteProgress::Unsynced(chunk)) => {
                break group.expect("was announced").commit(*chunk).await;
            }
            Ok(WriteProgress::Durable(outcome)) => break Ok(outcome),
            Err(error) => break Err(error),
        }
    };
    release_memory(&memory);
    guard.record_stored(entry, outcome.map_err(|error| node.to_rpc_error(error))?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use dfs_rpc::stream;

    use super::*;
    use crate::service::data_batch::queue_length;

    fn body_of(pieces: Vec<Vec<u8>>) -> ChunkStreamReader<PutChunkHeader> {
        let (mut sender, body) = stream::body(2 * pieces.len() + 2);
        tokio::spawn(async move {
            for piece in pieces {
                sender
                    .send::<PutChunkHeader>(None, piece.into())
                    .await
                    .expect("open");
            }
            sender.end();
        });
        ChunkStreamReader::new(body)
    }

    async fn receive_all(pieces: Vec<Vec<u8>>, length: u32) -> Result<Vec<Batch>, RpcError> {
        let mut reader = body_of(pieces);
        let traffic = TrafficCounter::default();
        let mut receiver =
            ChunkReceiver::new(&mut reader, &traffic, length, Duration::from_secs(1));
        let mut batches = vec![];
        while let Some(batch) = receiver.next().await? {
            batches.push(batch);
        }
        Ok(batches)
    }

    #[tokio::test]
    async fn small_pieces_are_coalesced_and_large_ones_kept() {
        let pieces: Vec<Vec<u8>> = (0..1000)
            .map(|i| vec![i as u8; if i == 500 { 300 << 10 } else { 10 }])
            .collect();
        let all: Vec<u8> = pieces.concat();
        let batches = receive_all(pieces, all.len() as u32)
            .await
            .expect("complete");
        assert!(
            batches.iter().map(Vec::len).sum::<usize>() <= 4,
            "{batches:?}"
        );
        assert!(batches.len() <= queue_length(all.len() as u32));
        assert_eq!(batches.concat().concat(), all);
    }

    #[tokio::test]
    async fn wrong_length_and_stall_are_rejected() {
        assert_eq!(
            receive_all(vec![vec![1; 10]], 9)
                .await
                .expect_err("long")
                .code,
            ErrorCode::InvalidArgument
        );
        assert_eq!(
            receive_all(vec![vec![1; 10]], 11)
                .await
                .expect_err("short")
                .code,
            ErrorCode::InvalidArgument
        );
        let (_sender, body) = stream::body(1);
        let mut reader = ChunkStreamReader::new(body);
        let traffic = TrafficCounter::default();
        let error = ChunkReceiver::new(&mut reader, &traffic, 1, Duration::from_millis(10))
            .next()
            .await
            .expect_err("stalled");
        assert_eq!(error.code, ErrorCode::TimedOut);
    }
}
