//! Passes the bytes of a chunk from the network to the disk and to other nodes.
//!
//! ```text
//! Reader ─► feed: batches of about 1/4 MiB ─┬─► queue ─► write_local (disk pool)
//!                                           ├─► queue ─► replicate::send (node 2)
//!                                           └─► queue ─► replicate::send (node 3)
//! ```
//!
//! A batch is a list of references to the received bytes: nothing is copied, however many consumers there are. A queue
//! holds at most one chunk's worth of batches, and the bytes were taken from the memory budget before the first one was
//! read. So a slow consumer does not hold up the others within a chunk, and cannot hold more than one chunk. Only
//! [`Thrift`] returns some memory early. If a queue ends before the announced length, the sender gave up, and the
//! consumers drop what they have.

use std::{
    mem,
    ops::ControlFlow,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use dfs_common::ErrorCode;
use dfs_proto::{
    status::RpcError,
    stream::{Item, Reader},
    traffic::{Patience, Traffic},
    v1::PutChunkHeader,
};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    budget::{Budget, Grant, Lent},
    engine::{ChunkFacts, ChunkWriter, Finished, Held},
    node::Node,
    writes::WriteMark,
};

/// Bytes gathered before they are passed on: enough to justify a thread switch, but few enough that replicas start
/// before the primary has half of the chunk.
pub const BATCH_BYTES: usize = 256 << 10;
/// Smaller pieces are copied together, so that a sender of tiny pieces cannot make us keep a record for each byte.
const SMALL_PIECE_BYTES: usize = 4 << 10;
/// Bytes to wait for before each call of the engine, if they come soon. Smaller writes make the disk slow, larger ones
/// delay the end of the chunk.
const WRITE_BYTES_MIN: usize = 2 << 20;
/// Most bytes that are passed to the engine in one call.
pub const WRITE_BYTES_MAX: usize = 4 << 20;

/// How long a write waits for more bytes, and how often a transfer checks whether others wait for memory.
const GATHER_MAX: Duration = Duration::from_millis(500);

/// A chunk that is not complete after this time comes over a slow link.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// Memory that a chunk from a slow link keeps once others have been waiting for memory.
const SLOW_BYTES: usize = 1 << 20;

/// Bytes of other chunks that a sender may send between two pieces of a chunk.
const IN_FRONT_MAX: u64 = 64 << 20;

/// Consecutive pieces of a chunk.
pub type Batch = Vec<Bytes>;

/// Length of a queue for a chunk of `length` bytes, such that adding a batch never waits.
#[must_use]
pub fn queue_length(length: u32) -> usize {
    length as usize / BATCH_BYTES + 2
}

/// Number of bytes in a batch.
#[must_use]
pub fn batch_bytes(batch: &[Bytes]) -> usize {
    batch.iter().map(Bytes::len).sum()
}

/// Gathers pieces into batches.
#[derive(Debug, Default)]
struct Gatherer {
    batch: Batch,
    bytes: usize,
    small: BytesMut,
}

impl Gatherer {
    fn push(&mut self, piece: Bytes) {
        self.bytes += piece.len();
        if piece.len() < SMALL_PIECE_BYTES {
            self.small.extend_from_slice(&piece);
        } else {
            self.flush_small();
            self.batch.push(piece);
        }
    }

    fn flush_small(&mut self) {
        if !self.small.is_empty() {
            self.batch.push(self.small.split().freeze());
        }
    }

    fn take(&mut self) -> Batch {
        self.flush_small();
        self.bytes = 0;
        mem::take(&mut self.batch)
    }
}

/// Waits for `part` of an upload or a copy, but no longer than `stall`. Time in which its connection (whose `traffic`
/// this is) carries other chunks over a slow link does not count.
///
/// # Errors
/// The part did not arrive in time, or could not be read.
pub async fn arrival<T>(
    traffic: &Traffic,
    stall: Duration,
    part: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    let mut patience = Patience::new(traffic, stall, IN_FRONT_MAX).on_one_connection();
    let silent = |late| RpcError::new(ErrorCode::TimedOut, format!("the sender stopped: {late}"));
    patience.wait(part).await.map_err(silent)?
}

/// Reads the bytes of one chunk from the network in batches.
pub struct Feed<'a> {
    reader: &'a mut Reader<PutChunkHeader>,
    traffic: &'a Traffic,
    stall: Duration,
    left: usize,
    gatherer: Gatherer,
}

impl<'a> Feed<'a> {
    /// A feed of exactly `length` bytes from `reader`. Each part is waited for as in [`arrival`].
    #[must_use]
    pub fn new(
        reader: &'a mut Reader<PutChunkHeader>,
        traffic: &'a Traffic,
        length: u32,
        stall: Duration,
    ) -> Self {
        Self {
            reader,
            traffic,
            stall,
            left: length as usize,
            gatherer: Gatherer::default(),
        }
    }

    /// The next batch; `None` if the stream ended after exactly the announced bytes.
    ///
    /// # Errors
    /// The stream broke, stalled, or is longer or shorter than announced.
    pub async fn next(&mut self) -> Result<Option<Batch>, RpcError> {
        loop {
            let item = arrival(self.traffic, self.stall, self.reader.next()).await?;
            match item {
                Some(Item::Data(piece)) => {
                    let Some(left) = self.left.checked_sub(piece.len()) else {
                        return Err(RpcError::new(
                            ErrorCode::InvalidArgument,
                            "more bytes than announced",
                        ));
                    };
                    self.left = left;
                    self.gatherer.push(piece);
                    if self.gatherer.bytes >= BATCH_BYTES || left == 0 {
                        return Ok(Some(self.gatherer.take()));
                    }
                }
                Some(Item::Header(_)) => {
                    return Err(RpcError::new(ErrorCode::InvalidArgument, "a second header"));
                }
                None if self.left == 0 => return Ok(None),
                None => {
                    let message = format!("{} bytes are missing", self.left);
                    return Err(RpcError::new(ErrorCode::InvalidArgument, message));
                }
            }
        }
    }
}

/// Reduces the memory of a chunk that comes over a slow link, when others are waiting for memory. The memory was
/// granted for the whole chunk, so a few distant clients would hold it for minutes while nearly all of it is unused.
pub struct Thrift<'a> {
    budget: &'a Budget,
    grant: Lent,
    since: Instant,
    saving: bool,
}

impl<'a> Thrift<'a> {
    /// For a chunk that begins now, with its `grant` from `budget`.
    #[must_use]
    pub fn new(budget: &'a Budget, grant: Lent) -> Self {
        Self {
            budget,
            grant,
            since: Instant::now(),
            saving: false,
        }
    }

    /// The next batch of `feed`. The previous ones were put into `queues`.
    ///
    /// # Errors
    /// Those of [`Feed::next`].
    pub async fn next(
        &mut self,
        feed: &mut Feed<'_>,
        queues: &[mpsc::Sender<Batch>],
    ) -> Result<Option<Batch>, RpcError> {
        if feed.left > 0 {
            self.save(queues).await;
        }
        let mut next = pin!(feed.next());
        loop {
            match timeout(GATHER_MAX, &mut next).await {
                Ok(batch) => return batch,
                // A request that waits for memory may be what holds up the next batch, because they share a connection.
                Err(_) => self.save(queues).await,
            }
        }
    }

    /// Gives up most of the memory if others wait for it. From then on, the consumers should have taken all previous
    /// batches before the next one is read.
    async fn save(&mut self, queues: &[mpsc::Sender<Batch>]) {
        if !self.saving && (self.since.elapsed() < SLOW_AFTER || !self.budget.contended()) {
            return;
        }
        let taken = async {
            for queue in queues {
                // A queue without a receiver holds nothing.
                drop(queue.reserve_many(queue.max_capacity()).await);
            }
        };
        // The wait is short: a consumer that hangs is given up by its own rule, and a slow link brings little
        // meanwhile.
        let taken = timeout(GATHER_MAX, taken).await.is_ok();
        if taken && !self.saving {
            self.saving = true;
            self.grant.keep(SLOW_BYTES);
        }
    }
}

/// Receives the batches of a chunk, and combines them for larger writes.
struct Incoming {
    queue: mpsc::Receiver<Batch>,
    left: usize,
}

impl Incoming {
    async fn next(&mut self) -> Result<Batch, RpcError> {
        let gave_up = || RpcError::new(ErrorCode::Unavailable, "the sender gave up");
        let mut batch = self.queue.recv().await.ok_or_else(gave_up)?;
        let mut bytes = batch_bytes(&batch);
        let end = Instant::now() + GATHER_MAX;
        while bytes < self.left.min(WRITE_BYTES_MAX) {
            let more = if bytes < WRITE_BYTES_MIN {
                match timeout_at(end, self.queue.recv()).await {
                    Ok(more) => more.ok_or_else(gave_up)?,
                    Err(_) => break,
                }
            } else if let Ok(more) = self.queue.try_recv() {
                more
            } else {
                break;
            };
            bytes += batch_bytes(&more);
            batch.extend(more);
        }
        self.left = self.left.checked_sub(bytes).ok_or_else(gave_up)?;
        Ok(batch)
    }
}

/// A write in progress. The disk is not touched before the first bytes, so that a chunk that has already arrived as a
/// whole takes a single call of the engine.
enum Writing {
    New(ChunkFacts),
    Begun(Box<dyn ChunkWriter>),
}

/// Returns memory that work on a disk or a connection may still hold.
pub(crate) fn give_back(memory: &Mutex<Option<Arc<Grant>>>) {
    drop(memory.lock().take());
}

/// Writes a chunk to the local disk while it arrives in `queue`, and notes it for metadata. `memory` is returned when
/// all bytes are written, before the disk syncs them.
///
/// # Errors
/// Those of the engine, or the sender gave up. Nothing is left behind then.
pub async fn write_local(
    node: &Arc<Node>,
    facts: ChunkFacts,
    queue: mpsc::Receiver<Batch>,
    mark: &WriteMark,
    memory: Arc<Grant>,
) -> Result<Finished, RpcError> {
    // Work on a disk that hangs keeps everything it was given. The mutex allows taking the memory back.
    let memory = Arc::new(Mutex::new(Some(memory)));
    let held = Held {
        id: facts.id,
        file_id: facts.file_id,
        length: facts.length,
    };
    let mut incoming = Incoming {
        queue,
        left: facts.length as usize,
    };
    let mut writing = Writing::New(facts);
    let finished = loop {
        let batch = match incoming.next().await {
            Ok(batch) => batch,
            Err(error) => {
                // Dropping a writer removes its file, which is disk work too.
                node.pool.run(move || drop(writing)).await?;
                return Err(error);
            }
        };
        let is_last = incoming.left == 0;
        let lent = memory.clone();
        let disks = node.disks.clone();
        let disk = mark.disk().clone();
        let step = node.on_disk(move |_| {
            let mut writer = match writing {
                Writing::New(facts) => disks.begin_on(&disk, facts)?,
                Writing::Begun(writer) => writer,
            };
            writer.append(&batch)?;
            // Freed before the fsync, because others may be waiting for the memory.
            drop(batch);
            if !is_last {
                return Ok(ControlFlow::Continue(Writing::Begun(writer)));
            }
            give_back(&lent);
            writer.finish().map(ControlFlow::Break)
        });
        match step.await.inspect_err(|_| give_back(&memory))? {
            ControlFlow::Continue(next) => writing = next,
            ControlFlow::Break(finished) => break finished,
        }
    };
    if finished == Finished::New {
        mark.made();
    }
    node.counters
        .bytes_written
        .fetch_add(held.length.into(), Ordering::Relaxed);
    node.changes.added(held);
    Ok(finished)
}

#[cfg(test)]
mod tests {
    use dfs_proto::stream;

    use super::*;

    fn body_of(pieces: Vec<Vec<u8>>) -> Reader<PutChunkHeader> {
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
        Reader::new(body)
    }

    async fn fed(pieces: Vec<Vec<u8>>, length: u32) -> Result<Vec<Batch>, RpcError> {
        let mut reader = body_of(pieces);
        let traffic = Traffic::default();
        let mut feed = Feed::new(&mut reader, &traffic, length, Duration::from_secs(1));
        let mut batches = vec![];
        while let Some(batch) = feed.next().await? {
            batches.push(batch);
        }
        Ok(batches)
    }

    #[tokio::test]
    async fn tiny_pieces_are_gathered_and_large_ones_kept() {
        let pieces: Vec<Vec<u8>> = (0..1000)
            .map(|i| vec![i as u8; if i == 500 { 300 << 10 } else { 10 }])
            .collect();
        let all: Vec<u8> = pieces.concat();
        let batches = fed(pieces, all.len() as u32).await.expect("whole");
        assert!(
            batches.iter().map(Vec::len).sum::<usize>() <= 4,
            "{batches:?}"
        );
        assert!(batches.len() <= queue_length(all.len() as u32));
        assert_eq!(batches.concat().concat(), all);
    }

    #[tokio::test]
    async fn wrong_lengths_and_silence_are_refused() {
        assert_eq!(
            fed(vec![vec![1; 10]], 9).await.expect_err("long").code,
            ErrorCode::InvalidArgument
        );
        assert_eq!(
            fed(vec![vec![1; 10]], 11).await.expect_err("short").code,
            ErrorCode::InvalidArgument
        );
        let (_sender, body) = stream::body(1);
        let mut reader = Reader::new(body);
        let traffic = Traffic::default();
        let error = Feed::new(&mut reader, &traffic, 1, Duration::from_millis(10))
            .next()
            .await
            .expect_err("silent");
        assert_eq!(error.code, ErrorCode::TimedOut);
    }
}
