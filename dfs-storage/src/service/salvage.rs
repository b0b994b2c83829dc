//! Recovers an erasure-coded chunk block by block, as a last resort. A *stripe* has K data chunks
//! and M parity chunks, its *members*, and any K intact members suffice to decode another. This
//! module is used when too many members are damaged for that.
//!
//! The 4 KiB blocks at one offset of all members form a *column*, and each column can be decoded by
//! itself. A block is therefore lost only if more than M blocks of its column are damaged. A
//! damaged member has usually been quarantined, and the metadata then no longer says which node has
//! it, so all nodes are asked for its intact blocks.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_proto::v1::storage_service_client::StorageServiceClient;
use dfs_proto::{DECODE_BYTES_MAX, convert::id_bytes, status::RpcError, v1};
use dfs_rpc::with_timeout;
use dfs_types::{
    ChunkId, ChunkRef, ErrorCode, NodeId,
    checksum::{self, BLOCK_BYTES, Sha256},
    erasure::Stripe,
};
use futures::{StreamExt as _, stream};

use super::{replica_reader::ReplicaReader, validate};
use crate::{
    budget::WAIT_LIMIT,
    engine::{ChunkInfo, EngineError},
    erasure::{CodecError, StripeCode},
    node::StorageNode,
    volume::ReadVerification,
};

/// Maximum number of concurrent requests for blocks.
const REQUESTS_MAX: usize = 16;
/// Timeout of each request for blocks. It is short because a client may be waiting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The blocks of a range of one member. `None` stands for a damaged one.
type IntactBlocks = Vec<Option<Bytes>>;

/// Serves `SalvageBlocks`.
pub(super) async fn salvage_blocks(
    node: &Arc<StorageNode>,
    request: v1::SalvageBlocksRequest,
) -> Result<v1::SalvageBlocksResponse, RpcError> {
    validate::destination(node, &request.cluster_id, request.node_id)?;
    let range = request.range.unwrap_or_default();
    let id = validate::chunk_id(&range.chunk_id)?;
    let offset = range.offset as usize;
    if range.length as usize > DECODE_BYTES_MAX || !offset.is_multiple_of(BLOCK_BYTES) {
        let message = format!("cannot read the blocks of chunk {id}: the range is invalid");
        return Err(RpcError::new(ErrorCode::InvalidArgument, message));
    }
    let budget = node.budgets().reads();
    let _memory = budget
        .acquire_within(range.length.into(), WAIT_LIMIT)
        .await?;
    let columns = offset / BLOCK_BYTES..(offset + range.length as usize).div_ceil(BLOCK_BYTES);
    let io_node = Arc::clone(node);
    let read = move || read_local(&io_node, id, &request.sha256, columns);
    let blocks = node.run_blocking(read).await?;
    if blocks.iter().all(Option::is_none) {
        return Err(ErrorCode::ChunkMissing.into());
    }
    let blocks: Vec<Bytes> = blocks.into_iter().map(Option::unwrap_or_default).collect();
    Ok(v1::SalvageBlocksResponse {
        block_crc32c: blocks.iter().map(|block| checksum::crc32c(block)).collect(),
        blocks,
    })
}

/// Merges the intact blocks of all local replicas of a chunk, including quarantined ones. A block
/// that cannot be read is left as `None`.
fn read_local(
    node: &StorageNode,
    id: ChunkId,
    sha256: &[u8],
    columns: Range<usize>,
) -> IntactBlocks {
    let mut blocks = vec![None; columns.len()];
    let mut merge = |info: &ChunkInfo, read: &BlockReader<'_>| {
        for (block, column) in blocks.iter_mut().zip(columns.clone()) {
            if block.is_none() && info.sha256 == sha256 {
                *block = read_block(info, read, column);
            }
        }
    };
    if let Ok(replica) = node.volumes().open_chunk(id, 0..0) {
        let read =
            |buffer: &mut [u8], offset| replica.read_at(buffer, offset, ReadVerification::Verify);
        merge(replica.info(), &read);
    }
    for volume in node.volumes().iter() {
        let quarantined = volume.with_engine(|engine| engine.open_quarantined(id));
        for replica in quarantined.into_iter().flatten() {
            let read = |buffer: &mut [u8], offset| replica.read_verified_at(buffer, offset);
            if !has_false_checksums(replica.info(), &read) {
                merge(replica.info(), &read);
            }
        }
    }
    blocks
}

/// Fills a buffer from an offset of a replica, and verifies its CRC32C.
type BlockReader<'a> = dyn Fn(&mut [u8], u32) -> Result<(), EngineError> + 'a;

fn read_block(info: &ChunkInfo, read: &BlockReader<'_>, column: usize) -> Option<Bytes> {
    let offset = column * BLOCK_BYTES;
    let mut block = vec![0; (info.length as usize).checked_sub(offset)?.min(BLOCK_BYTES)];
    read(&mut block, offset as u32).ok().map(|()| block.into())
}

/// Returns whether all blocks of a replica match their CRCs, although the whole does not match its
/// SHA-256. Such a replica is useless, because nothing tells which block is wrong.
fn has_false_checksums(info: &ChunkInfo, read: &BlockReader<'_>) -> bool {
    let mut sha256 = Sha256::default();
    for column in 0..info.block_crcs.len() {
        match read_block(info, read, column) {
            Some(block) => sha256.update(&block),
            None => return false,
        }
    }
    sha256.finish() != info.sha256
}

/// Returns `range` of the member `wanted`, or `None` if one of its columns cannot be decoded. Asks
/// the responsive nodes of `reader`.
pub(super) async fn recover(
    node: &Arc<StorageNode>,
    reader: &ReplicaReader,
    stripe: &Stripe,
    (wanted, range): (usize, Range<u32>),
) -> Result<Option<Vec<u8>>, RpcError> {
    let mut requests = Vec::new();
    for (index, member) in stripe.members.iter().enumerate() {
        let holders = reader.nodes().filter(|holder| {
            (member.replicas.is_empty() || member.replicas.contains(holder))
                && reader.is_responsive(*holder)
        });
        let fetch = |holder| {
            let fetched = fetch(node, reader, member, holder, range.clone());
            async move { (index, fetched.await) }
        };
        requests.extend(holders.filter(|_| member.length > range.start).map(fetch));
    }
    let mut members: Vec<IntactBlocks> =
        vec![vec![None; range.len().div_ceil(BLOCK_BYTES)]; stripe.members.len()];
    let mut responses = stream::iter(requests).buffer_unordered(REQUESTS_MAX);
    while let Some((index, response)) = responses.next().await {
        // Errors are ignored, because most of the nodes that were asked do not have the member.
        for (known, block) in members[index]
            .iter_mut()
            .zip(response.into_iter().flatten())
        {
            *known = known.take().or(block);
        }
    }
    let stripe = stripe.clone();
    let decode = move || decode_columns(&stripe, &members, wanted, &range);
    Ok(node.run_blocking(decode).await??)
}

async fn fetch(
    node: &StorageNode,
    reader: &ReplicaReader,
    member: &ChunkRef,
    holder: NodeId,
    range: Range<u32>,
) -> Result<IntactBlocks, RpcError> {
    let request = v1::SalvageBlocksRequest {
        cluster_id: id_bytes(node.member()?.cluster.as_bytes()),
        node_id: holder.0,
        range: Some(v1::ChunkRange {
            chunk_id: id_bytes(member.id.as_bytes()),
            offset: range.start,
            length: range.len() as u32,
            capability: Bytes::new(),
        }),
        sha256: id_bytes(&member.sha256),
    };
    let mut client = StorageServiceClient::new(
        node.peers(v1::IoClass::Client)
            .get(reader.address(holder)?)?,
    );
    let response = with_timeout(REQUEST_TIMEOUT, client.salvage_blocks(request)).await?;
    let offsets = (range.start as usize..).step_by(BLOCK_BYTES);
    let blocks = response.blocks.into_iter().zip(response.block_crc32c);
    let checked = blocks.zip(offsets).map(|((block, crc), offset)| {
        let length = (member.length as usize)
            .saturating_sub(offset)
            .min(BLOCK_BYTES);
        (block.len() == length && checksum::crc32c(&block) == crc).then_some(block)
    });
    Ok(checked.collect())
}

fn decode_columns(
    stripe: &Stripe,
    members: &[IntactBlocks],
    wanted: usize,
    range: &Range<u32>,
) -> Result<Option<Vec<u8>>, CodecError> {
    let mut data = Vec::with_capacity(range.len());
    for (column, offset) in range.clone().step_by(BLOCK_BYTES).enumerate() {
        let length = ((range.end - offset) as usize).min(BLOCK_BYTES);
        if let Some(block) = &members[wanted][column] {
            data.extend_from_slice(&block[..length]);
            continue;
        }
        let intact = members.iter().enumerate().filter_map(|(index, blocks)| {
            // A member that ends earlier counts as padded with zeros.
            let padding = (stripe.members[index].length <= offset).then(Vec::new);
            Some((
                index,
                padding.or(blocks[column].as_deref().map(<[u8]>::to_vec))?,
            ))
        });
        let sources: Vec<_> = intact.take(stripe.data_count()).collect();
        if sources.len() < stripe.data_count() {
            return Ok(None);
        }
        data.extend(StripeCode::of(stripe).decode(&sources, wanted, length)?);
    }
    Ok(Some(data))
}
