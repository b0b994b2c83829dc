//! `GetChunk`: sends a chunk or a range of it.
//!
//! The range is extended to 4 KiB block boundaries, so that the client can verify it with the
//! block checksums in the header. A small range is read by one I/O job and sent as one message. A
//! larger one is streamed with a few messages of read-ahead.

use std::{pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_proto::{
    status::RpcError,
    v1::{GetChunkHeader, GetChunkRequest},
};
use dfs_rpc::{
    memory_budget::{MemoryBudget, MemoryPermit, WeakPermit},
    request_id,
    stream::{self, BodySender, MESSAGE_BYTES, MessageReader, StreamClosed},
};
use dfs_types::{ChunkId, ErrorCode, checksum::BLOCK_BYTES};
use http::{Request, Response};
use tokio::time::{sleep, timeout};
use tonic::body::Body;

use super::{access::Requester, range_reader::RangeReader, validate};
use crate::{
    budget::WAIT_LIMIT,
    buffers::BufferGuard,
    engine::{ChunkInfo, EngineError},
    node::StorageNode,
    request_limit::RequestSlot,
};

/// Maximum size of a range that is read by a single I/O job.
const SMALL_BYTES: u32 = 128 << 10;
/// Maximum number of queued body frames. A message takes two, so four messages are read ahead.
const FRAMES: usize = 8;
/// The stall timeout for a client that reads, as a multiple of that for a client that writes. A
/// reading client may stop accepting data because its application is not consuming it.
pub(super) const READER_STALL_FACTOR: u32 = 6;
/// Size of the buffer that each stream has outside the memory budget; a multiple of the block size.
pub(super) const RESERVED_BYTES: u32 = 64 << 10;
/// How long a stream with no message in flight waits for shared memory before it uses its reserved
/// buffer.
const MEMORY_WAIT: Duration = Duration::from_millis(20);

pub(super) async fn get_chunk(
    node: &Arc<StorageNode>,
    request: Request<Body>,
) -> Result<Response<Body>, RpcError> {
    let requester = Requester::of(request.extensions())?;
    let body = handle(node, &requester, request.into_body()).await?;
    Ok(stream::response(body))
}

pub(crate) async fn handle(
    node: &Arc<StorageNode>,
    requester: &Requester,
    body: Body,
) -> Result<Body, RpcError> {
    let slot = Arc::new(requester.admit(node)?);
    let mut reader = MessageReader::new(body);
    let request = timeout(
        node.transfers().stall,
        stream::read_message::<GetChunkRequest>(&mut reader),
    )
    .await
    .map_err(|_| {
        RpcError::new(
            ErrorCode::TimedOut,
            "timed out waiting for the request message",
        )
    })??
    .ok_or_else(|| RpcError::new(ErrorCode::InvalidArgument, "the request is empty"))?;
    validate::destination(node, &request.cluster_id, request.node_id)?;
    let id = validate::chunk_id(&request.chunk_id)?;
    requester.check_read(node, "GetChunk", id, &request.capability)?;
    let class = requester.io_class(request.io_class());
    let GetChunkRequest { offset, length, .. } = request;
    let end = match length {
        0 => u32::MAX,
        _ => offset.saturating_add(length),
    };
    let io_node = node.clone();
    let io_slot = slot.clone();
    let read_small = move |reader| read_if_small(&io_node, io_slot, reader, offset, length);
    let opened = RangeReader::open(node, &slot, id, class, offset..end, read_small).await;
    let (mut sender, body) = stream::body(FRAMES);
    let (chunk, range) = match opened.map_err(|error| handle_read_error(node, id, error))? {
        OpenedChunk::Large(chunk, range) => (chunk, range),
        OpenedChunk::Small(header, data) => {
            node.stats().record_read(data.len() as u64);
            let sent = async {
                sender.send(Some(&header), data).await?;
                sender.finish().await
            };
            // The body buffers these few frames without blocking, and it cannot be closed yet.
            let _: Result<(), StreamClosed> = sent.await;
            return Ok(body);
        }
    };
    let header = range.header(chunk.info());
    let task_node = node.clone();
    node.tasks().spawn(request_id::propagate(async move {
        let _guard = task_node.stats().stream_guard();
        // Sending fails only if the client has disconnected.
        let _ = match send_range(&task_node, slot, chunk, range, header, &mut sender).await {
            Ok(StreamEnd::Complete) => sender.finish().await,
            Ok(StreamEnd::Closed) => Ok(()),
            Err(error) => sender.fail(error).await,
        };
    }));
    Ok(body)
}

pub(crate) fn handle_read_error(node: &StorageNode, id: ChunkId, error: EngineError) -> RpcError {
    let error = node.to_rpc_error(error);
    node.on_read_error(id, &error);
    error
}

/// A block-aligned range of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockRange {
    pub(super) offset: u32,
    pub(super) length: u32,
}

impl BlockRange {
    /// Extends the requested range to block boundaries. A `length` of 0 means to the end of the
    /// chunk.
    fn aligned(info: &ChunkInfo, offset: u32, length: u32) -> Result<Self, EngineError> {
        let block = BLOCK_BYTES as u64;
        let end = if length == 0 {
            u64::from(info.length)
        } else {
            u64::from(offset) + u64::from(length)
        };
        if offset >= info.length || end > u64::from(info.length) {
            return Err(EngineError::Length {
                id: info.id,
                expected: end,
                found: info.length.into(),
            });
        }
        let start = u64::from(offset) / block * block;
        let end = end.next_multiple_of(block).min(info.length.into());
        let narrow = |number: u64| u32::try_from(number).expect("at most the chunk's length");
        Ok(Self {
            offset: narrow(start),
            length: narrow(end - start),
        })
    }

    /// Checks that the range lies within the chunk and needs no extension.
    pub(super) fn check_aligned(self, info: &ChunkInfo) -> Result<(), EngineError> {
        let aligned = Self::aligned(info, self.offset, self.length)?;
        if aligned != self {
            return Err(EngineError::Length {
                id: info.id,
                expected: self.length.into(),
                found: aligned.length.into(),
            });
        }
        Ok(())
    }

    pub(super) fn header(self, info: &ChunkInfo) -> GetChunkHeader {
        let first = self.offset as usize / BLOCK_BYTES;
        let blocks = (self.length as usize).div_ceil(BLOCK_BYTES);
        GetChunkHeader {
            chunk_length: info.length,
            offset: self.offset,
            length: self.length,
            sha256: Bytes::copy_from_slice(&info.sha256),
            block_crc32c: info.block_crcs[first..first + blocks].to_vec(),
        }
    }
}

enum OpenedChunk {
    Large(RangeReader, BlockRange),
    /// The range has been read and the chunk closed in one I/O job, which saves a thread switch.
    Small(GetChunkHeader, Bytes),
}

/// Reads the range immediately if it is small and memory is available.
fn read_if_small(
    node: &StorageNode,
    slot: Arc<RequestSlot>,
    chunk: RangeReader,
    offset: u32,
    length: u32,
) -> Result<OpenedChunk, EngineError> {
    let range = BlockRange::aligned(chunk.info(), offset, length)?;
    let requested_bytes = Some(range.length).filter(|length| *length <= SMALL_BYTES);
    let Some(permit) =
        requested_bytes.and_then(|length| node.budgets().reads().try_acquire(length.into()))
    else {
        return Ok(OpenedChunk::Large(chunk, range));
    };
    let guard = BufferGuard {
        permit: Some(permit),
        _stream: slot,
    };
    let mut buffer = node.buffers().acquire(range.length as usize, guard);
    chunk.chunk().read_at(
        buffer.as_mut_slice(),
        range.offset,
        node.transfers().verification,
    )?;
    Ok(OpenedChunk::Small(
        range.header(chunk.info()),
        buffer.freeze(),
    ))
}

/// How a stream ended without an error.
enum StreamEnd {
    Complete,
    /// The client disconnected.
    Closed,
}

async fn send_range(
    node: &Arc<StorageNode>,
    slot: Arc<RequestSlot>,
    mut chunk: RangeReader,
    range: BlockRange,
    header: GetChunkHeader,
    sender: &mut BodySender,
) -> Result<StreamEnd, RpcError> {
    let mut header = Some(header);
    let mut memory = StreamMemory::new(node.budgets().reads(), slot);
    let stall = node.transfers().stall * READER_STALL_FACTOR;
    let mut offset = range.offset;
    let end = range.offset + range.length;
    let verification = node.transfers().verification;
    while offset < end {
        let requested_bytes = (end - offset).min(MESSAGE_BYTES as u32);
        let (length, guard) = memory.acquire(requested_bytes, stall).await?;
        let weak_permit = guard.permit.as_ref().map(MemoryPermit::downgrade);
        let buffer = node.buffers().acquire(length as usize, guard);
        let read = chunk.read(node, buffer, offset, verification).await;
        let buffer = read
            .inspect_err(|_| weak_permit.iter().for_each(WeakPermit::release))
            .map_err(|error| handle_read_error(node, chunk.info().id, error))?;
        match timeout(stall, sender.send(header.take().as_ref(), buffer.freeze())).await {
            Ok(Ok(())) => {}
            Ok(Err(StreamClosed)) => return Ok(StreamEnd::Closed),
            Err(_) => {
                let message = format!("the client accepted no data for {stall:?}");
                return Err(RpcError::new(ErrorCode::TimedOut, message));
            }
        }
        node.stats().record_read(length.into());
        offset += length;
    }
    Ok(StreamEnd::Complete)
}

/// Allocates memory for the messages of one stream.
struct StreamMemory<'a> {
    shared: &'a MemoryBudget,
    /// Memory for one buffer that only this stream uses, so that other streams with stalled clients
    /// cannot starve it. Used when the shared budget is exhausted and no message is in flight.
    reserved: MemoryBudget,
    /// A request for shared memory that is still waiting. It keeps its queue position, so that the
    /// stream eventually returns to full-size messages.
    waiting: Option<Pin<Box<dyn Future<Output = MemoryPermit> + Send + 'a>>>,
    /// Cloned into every message in flight.
    in_flight: Arc<RequestSlot>,
}

impl<'a> StreamMemory<'a> {
    fn new(shared: &'a MemoryBudget, slot: Arc<RequestSlot>) -> Self {
        Self {
            shared,
            reserved: MemoryBudget::new(RESERVED_BYTES.into()),
            waiting: None,
            in_flight: slot,
        }
    }

    /// Acquires memory for the next message of up to `requested_bytes` bytes, and returns the
    /// granted length.
    async fn acquire(
        &mut self,
        requested_bytes: u32,
        stall: Duration,
    ) -> Result<(u32, BufferGuard), RpcError> {
        let budget = self.shared;
        let mut is_waiting = self.waiting.is_none();
        let mut shared = self.waiting.take().unwrap_or_else(|| {
            Box::pin(async move {
                loop {
                    match budget
                        .acquire_within(requested_bytes.into(), WAIT_LIMIT)
                        .await
                    {
                        Ok(permit) => break permit,
                        Err(_) => sleep(MEMORY_WAIT).await, // the wait queue is full
                    }
                }
            })
        });
        let reserved = async {
            while is_waiting {
                sleep(MEMORY_WAIT).await;
                is_waiting = Arc::strong_count(&self.in_flight) > 1;
            }
            self.reserved.acquire(RESERVED_BYTES.into()).await
        };
        let either = async {
            tokio::select! {
                biased;
                permit = &mut shared => (permit, true),
                permit = reserved => (permit, false),
            }
        };

        let (permit, is_shared) = timeout(stall, either).await.map_err(|_| {
            RpcError::new(
                ErrorCode::Overloaded,
                "cannot allocate memory for the read before its deadline",
            )
        })?;
        self.waiting = (!is_shared).then_some(shared);
        let length = if is_shared {
            requested_bytes
        } else {
            requested_bytes.min(RESERVED_BYTES)
        };
        Ok((
            length,
            BufferGuard {
                permit: Some(permit),
                _stream: self.in_flight.clone(),
            },
        ))
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::UploadId;

    use super::*;

    #[tokio::test]
    async fn stream_uses_reserved_block_when_budget_is_exhausted() {
        const ALL: u32 = MESSAGE_BYTES as u32;
        let budget = MemoryBudget::new(MESSAGE_BYTES as u64);
        let stall = Duration::from_secs(60);
        let mut other = StreamMemory::new(&budget, Arc::default());
        let mut stream = StreamMemory::new(&budget, Arc::default());
        let (length, stalled) = other.acquire(ALL, stall).await.expect("free");
        assert_eq!(length, ALL);
        for _ in 0..3 {
            let (length, _guard) = stream.acquire(ALL, stall).await.expect("reserved block");
            assert_eq!(length, RESERVED_BYTES);
        }
        let mut third = StreamMemory::new(&budget, Arc::default());
        let _block = third.acquire(ALL, stall).await.expect("reserved block");
        assert!(
            third.acquire(ALL, Duration::from_millis(1)).await.is_err(),
            "only one block is reserved"
        );
        let mut later = StreamMemory::new(&budget, Arc::default());
        drop(later.acquire(ALL, stall).await.expect("reserved block"));
        drop(stalled);
        assert_eq!(
            later.acquire(ALL, stall).await.expect("reserved block").0,
            RESERVED_BYTES,
            "an earlier waiter has priority"
        );
        let (length, _message) = stream.acquire(ALL, stall).await.expect("free again");
        assert_eq!(length, ALL);
    }

    #[test]
    fn ranges_are_block_aligned_and_validated() {
        let info = ChunkInfo {
            id: ChunkId([1; ChunkId::LEN]),
            upload_id: UploadId([0; 16]),
            length: 200_000,
            sha256: [0; 32],
            block_crcs: (0..49).collect(),
        };
        let range = |offset, length| {
            BlockRange::aligned(&info, offset, length)
                .map(|r| (r.offset, r.length))
                .ok()
        };
        assert_eq!(range(0, 0), Some((0, 200_000)));
        assert_eq!(range(65_535, 2), Some((61_440, 8_192)));
        assert_eq!(range(65_536, 1), Some((65_536, 4_096)));
        assert_eq!(range(199_999, 1), Some((196_608, 3_392)));
        assert_eq!(range(199_999, 2), None);
        assert_eq!(range(200_000, 0), None);
        assert_eq!(range(1, u32::MAX), None);
        let header = BlockRange::aligned(&info, 70_000, 5_000)
            .expect("inside")
            .header(&info);
        assert_eq!(
            (header.offset, header.length, header.block_crc32c),
            (69_632, 8_192, vec![17, 18])
        );
    }
}
