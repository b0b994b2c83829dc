//! `ReadBlocks`: serves small ranges, singly or in batches, on a [framed
//! connection](dfs_rpc::transport::FramedConnection), which is a cheaper alternative to gRPC for
//! small requests.
//!
//! A range of an open chunk file whose data is in the page cache is read on the thread that
//! received the request. The other ranges of a request are read by one I/O job per disk. On a hard
//! disk, each range has a job of its own, so that the disk can sort the seeks, and other requests
//! can run in between.

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::{
    READ_BLOCKS_RANGES_MAX,
    status::RpcError,
    v1::{self, GetChunkHeader, IoClass, ReadBlocksRequest, ReadBlocksResponse, range_result},
};
use dfs_rpc::{memory_budget::MemoryPermit, transport::FRAMED_DATA_BYTES_MAX};
use dfs_types::{ChunkId, ErrorCode};
use futures::future::try_join_all;

use super::{
    access::Requester,
    get::{self, BlockRange, RESERVED_BYTES},
    validate,
};
use crate::{
    buffers::{BufferGuard, ReadBuffer},
    engine::EngineError,
    io_queue::{DiskKind, IoSize},
    node::StorageNode,
    request_limit::RequestSlot,
    volume::{ReadVerification, set::VolumeSet},
};

/// A requested range that the caller may read.
#[derive(Clone, Copy, Debug)]
struct GrantedRange {
    id: ChunkId,
    range: BlockRange,
}

/// The result for one range.
type RangeOutcome = Result<(GetChunkHeader, Bytes), RpcError>;

/// A response, with the resources that it holds until it has been sent.
pub(super) struct BlocksResponse {
    outcomes: Vec<RangeOutcome>,
    _memory: Option<MemoryPermit>,
}

impl BlocksResponse {
    /// Returns the error of the first range that has failed.
    pub(super) fn first_error(&self) -> Option<&RpcError> {
        self.outcomes.iter().find_map(|o| o.as_ref().err())
    }

    /// Returns the message and the data of the response frame.
    pub(super) fn encode(&self) -> (ReadBlocksResponse, Vec<Bytes>) {
        let mut message = ReadBlocksResponse::default();
        let mut data = Vec::new();
        for outcome in &self.outcomes {
            let result = match outcome {
                Ok((header, bytes)) => {
                    data.push(bytes.clone());
                    range_result::Result::Header(header.clone())
                }
                Err(error) => range_result::Result::Error(error.clone().into()),
            };
            message.results.push(v1::RangeResult {
                result: Some(result),
            });
        }
        (message, data)
    }
}

pub(super) async fn handle(
    node: &Arc<StorageNode>,
    requester: &Requester,
    request: ReadBlocksRequest,
) -> Result<BlocksResponse, RpcError> {
    let slot = Arc::new(requester.admit(node)?);
    validate::destination(node, &request.cluster_id, request.node_id)?;
    let memory = acquire_memory(node, &request)?;
    let mut outcomes = Vec::with_capacity(request.ranges.len());
    let mut uncached = Vec::new();
    for (position, wire) in request.ranges.iter().enumerate() {
        outcomes.push(match grant(node, requester, wire) {
            Err(error) => Some(Err(error)),
            Ok(granted) => {
                let mut buffer = buffer_for(node, &slot, granted.range);
                let header = read_cached(node, granted, &mut buffer);
                match header {
                    Some(header) => Some(Ok((header, buffer.freeze()))),
                    None => {
                        uncached.push((position, granted, buffer));
                        None
                    }
                }
            }
        });
    }
    if !uncached.is_empty() {
        let groups = node.group_by_disk(uncached, |(_, granted, _)| granted.id);
        let mut batches = Vec::new();
        for (disk, ranges) in groups.await? {
            match disk.queue().kind() {
                DiskKind::Ssd => batches.push((disk, ranges)),
                DiskKind::Hdd => {
                    batches.extend(ranges.into_iter().map(|r| (disk.clone(), vec![r])))
                }
            }
        }
        let slot = &slot;
        let jobs = batches.into_iter().map(|(disk, ranges)| {
            let node = node.clone();
            let size = IoSize::of_read(ranges[0].1.range.length as usize);
            let read_all = move |volumes: &VolumeSet| {
                let read =
                    |(at, granted, buffer)| (at, read_from_disk(&node, volumes, granted, buffer));
                ranges.into_iter().map(read).collect::<Vec<_>>()
            };
            async move {
                let _place = slot.wait_for_place(disk.queue()).await;
                disk.run(IoClass::Client, size, read_all).await
            }
        });
        for (position, (id, outcome)) in try_join_all(jobs).await?.into_iter().flatten() {
            let outcome = outcome.map_err(|error| get::handle_read_error(node, id, error));
            outcomes[position] = Some(outcome);
        }
    }
    let outcomes = outcomes.into_iter().map(|o| o.expect("is read by now"));
    Ok(BlocksResponse {
        outcomes: outcomes.collect(),
        _memory: memory,
    })
}

/// Checks the size of a request, and acquires memory for it from the read budget. It does not wait
/// for memory: the client falls back to `GetChunk`, which makes progress even if the budget is
/// exhausted.
fn acquire_memory(
    node: &StorageNode,
    request: &ReadBlocksRequest,
) -> Result<Option<MemoryPermit>, RpcError> {
    let lengths = request.ranges.iter().map(|range| u64::from(range.length));
    let bytes: u64 = lengths.sum();
    if request.ranges.len() > READ_BLOCKS_RANGES_MAX || bytes > FRAMED_DATA_BYTES_MAX as u64 {
        let message = format!(
            "cannot read {bytes} bytes in {} ranges: the limits are {FRAMED_DATA_BYTES_MAX} and \
             {READ_BLOCKS_RANGES_MAX}",
            request.ranges.len()
        );
        return Err(RpcError::new(ErrorCode::InvalidArgument, message));
    }
    if bytes <= RESERVED_BYTES.into() {
        return Ok(None);
    }
    let permit = node.budgets().reads().try_acquire(bytes).ok_or_else(|| {
        RpcError::new(ErrorCode::Overloaded, "cannot allocate memory for the read")
    })?;
    Ok(Some(permit))
}

fn grant(
    node: &StorageNode,
    requester: &Requester,
    wire: &v1::ChunkRange,
) -> Result<GrantedRange, RpcError> {
    let id = validate::chunk_id(&wire.chunk_id)?;
    requester.check_read(node, "ReadBlocks", id, &wire.capability)?;
    let range = BlockRange {
        offset: wire.offset,
        length: wire.length,
    };
    Ok(GrantedRange { id, range })
}

fn buffer_for(node: &StorageNode, slot: &Arc<RequestSlot>, range: BlockRange) -> ReadBuffer {
    let guard = BufferGuard {
        permit: None,
        _stream: slot.clone(),
    };
    node.buffers().acquire(range.length as usize, guard)
}

/// Reads a range from the page cache, without blocking. Returns `None` on any failure;
/// [`read_from_disk`] then repeats the read and reports the error.
fn read_cached(
    node: &StorageNode,
    GrantedRange { id, range }: GrantedRange,
    buffer: &mut ReadBuffer,
) -> Option<GetChunkHeader> {
    let buffer = buffer.as_mut_slice();
    let info = node.volumes().read_cached(id, buffer, range.offset)?;
    range.check_aligned(&info).ok()?;
    if node.transfers().verification == ReadVerification::Verify {
        info.verify_blocks(range.offset, buffer).ok()?;
    }
    Some(range.header(&info))
}

fn read_from_disk(
    node: &StorageNode,
    volumes: &VolumeSet,
    GrantedRange { id, range }: GrantedRange,
    mut buffer: ReadBuffer,
) -> (ChunkId, Result<(GetChunkHeader, Bytes), EngineError>) {
    let bytes = range.offset..range.offset.saturating_add(range.length);
    let outcome = volumes.open_chunk(id, bytes).and_then(|chunk| {
        range.check_aligned(chunk.info())?;
        chunk.read_at(
            buffer.as_mut_slice(),
            range.offset,
            node.transfers().verification,
        )?;
        Ok((range.header(chunk.info()), buffer.freeze()))
    });
    (id, outcome)
}
