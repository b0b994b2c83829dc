//! The `QueueUpload`, `PutChunk`, `PutBatch`, `GetChunk`, `ReadBlocks`, `DecodeChunk` and
//! `StatChunks` RPCs. Retries are up to the callers.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_proto::{
    DECODE_BYTES_MAX, convert,
    status::RpcError,
    v1::{
        self, framed_request::Method, framed_response::Reply,
        storage_service_client::StorageServiceClient,
    },
};
use dfs_rpc::{
    security::{AcknowledgementKey, UploadDigest},
    stream::{self, StreamItem},
};
use dfs_types::{
    ChunkId, ChunkRef, ClusterId, ErrorCode, NodeId, UploadId, credential::Capability,
};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::{
    meta_client::MetaClient,
    storage_pool::{InflightGuard, SLOW_AFTER, StorageNode, StoragePool},
    upload_window::WindowSlot,
};
use crate::base::hash::ChunkChecksums;

/// Minimum transfer rate, in bytes per second. The transfer time at this rate is added to the RPC
/// timeout.
const MIN_BYTES_PER_S: u64 = 1 << 20;

/// Maximum number of concurrent `DecodeChunk` requests for one range.
const DECODES_MAX: usize = 4;

/// The values from which a new chunk's id is derived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkIdParts {
    pub(crate) upload_id: UploadId,
    pub(crate) index: u64,
    pub(crate) attempt: u64,
}

impl ChunkIdParts {
    pub(crate) fn chunk_id(self) -> ChunkId {
        ChunkId::derive(self.upload_id, self.index, self.attempt)
    }
}

/// One node of a [`Placement`].
#[derive(Clone, Debug)]
pub(crate) struct PlacementTarget {
    /// The node and its write capability.
    pub(crate) node: v1::ForwardTo,
    pub(crate) acknowledgement_key: AcknowledgementKey,
}

/// Where a new chunk is stored.
#[derive(Debug)]
pub(crate) struct Placement {
    /// The preferred primary comes first. Not empty.
    pub(crate) targets: Vec<PlacementTarget>,
    /// Number of these nodes on which the chunk must be durable.
    pub(crate) write_quorum: u32,
    /// The limit on uncommitted uploads. The write capabilities are signed over it, so each upload
    /// must carry it.
    pub(crate) upload_limit: Option<v1::UploadLimit>,
}

impl Placement {
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.targets
            .iter()
            .map(|target| NodeId(target.node.node_id))
    }

    /// Returns the target for `primary`, and the other targets.
    fn split(&self, primary: NodeId) -> (v1::ForwardTo, Vec<v1::ForwardTo>) {
        let mut forward: Vec<_> = self.targets.iter().map(|to| to.node.clone()).collect();
        let position = forward.iter().position(|to| to.node_id == primary.0);
        let target = forward.remove(position.expect("the primary is part of the placement"));
        (target, forward)
    }

    /// Returns the targets that have proved in `response`, with an authenticated acknowledgement,
    /// that they have stored `puts`. The primary's report that another node has stored them does
    /// not count without that node's acknowledgement.
    fn acknowledged_nodes(
        &self,
        primary: NodeId,
        puts: &[&PutRequest],
        response: &v1::PutChunkResponse,
    ) -> Vec<NodeId> {
        let chunks: Vec<_> = puts.iter().map(|put| put.to_wire()).collect();
        let direct = UploadDigest::new(&chunks);
        let forwarded = direct.with_content(puts.iter().map(|put| put.checksums.content));
        let mut nodes = Vec::new();
        for (id, acknowledgement) in response.stored.iter().zip(&response.acknowledgements) {
            let node = NodeId(*id);
            let digest = if node == primary { direct } else { forwarded };
            let target = self.targets.iter().find(|to| to.node.node_id == *id);
            if !nodes.contains(&node)
                && target.is_some_and(|to| to.acknowledgement_key.verify(digest, acknowledgement))
            {
                nodes.push(node);
            }
        }
        nodes
    }
}

/// A chunk to store.
#[derive(Clone)]
pub(crate) struct PutRequest {
    pub(crate) id: ChunkIdParts,
    pub(crate) data: Bytes,
    pub(crate) checksums: ChunkChecksums,
}

impl PutRequest {
    fn to_wire(&self) -> v1::NewChunk {
        v1::NewChunk {
            chunk_id: convert::id_bytes(self.id.chunk_id().as_bytes()),
            upload_id: convert::id_bytes(self.id.upload_id.as_bytes()),
            length: u32::try_from(self.data.len()).expect("chunks are shorter than 4 GiB"),
            sha256: convert::id_bytes(&self.checksums.sha256),
            block_crc32c: self.checksums.block_crcs.clone(),
            index: self.id.index,
            attempt: self.id.attempt,
        }
    }
}

/// Per-replica outcome of the upload of a chunk.
#[derive(Clone, Debug)]
pub(crate) struct PutOutcome {
    /// Nodes that have proved that they stored the chunk durably.
    pub(crate) nodes: Vec<NodeId>,
    /// Nodes that failed to store the chunk.
    pub(crate) failed: Vec<(NodeId, RpcError)>,
    /// The capability (a signed token) with which the client may commit and read the chunk, if the
    /// write quorum was reached.
    pub(crate) receipt: Capability,
}

/// Unverified chunk data, in the buffers in which it arrived.
#[derive(Debug)]
pub(crate) struct ChunkData {
    pub(crate) header: v1::GetChunkHeader,
    pub(crate) pieces: Vec<Bytes>,
}

/// Returns the timeout for transferring `bytes`. Time during which a slow link is busy with other
/// transfers does not count against it.
pub(crate) fn transfer_timeout(rpc_timeout: Duration, bytes: u64) -> Duration {
    rpc_timeout + Duration::from_millis(bytes * 1000 / MIN_BYTES_PER_S)
}

/// An upload gives up waiting in a node's queue after this many times `Options::deadline`, and
/// tries another node. A node that is nearly stuck, or that reports false progress, could otherwise
/// hold the upload forever.
const QUEUE_DEADLINES_MAX: u32 = 8;

/// An upload that may send its data.
struct AdmittedUpload<'a> {
    meta: &'a MetaClient,
    slot: WindowSlot<'a>,
    /// Measures the request. It starts after the wait in the upload queue, because reads choose
    /// their replica by these measurements, and that wait says nothing about reads.
    in_flight: InflightGuard,
    queue_time: Duration,
}

/// Waits until an upload may send its data. If the upload window of `primary` (the number of
/// concurrent uploads that this client may send unannounced) is full, the upload first waits in the
/// node's queue. `describe` returns the upload's description for that queue.
///
/// # Errors
/// The primary or the connection to it failed, its queue did not advance for `timeout`, or the
/// upload was not admitted within [`QUEUE_DEADLINES_MAX`] deadlines.
async fn admit<'a>(
    meta: &'a MetaClient,
    nodes: &StoragePool,
    primary: &'a Arc<StorageNode>,
    timeout: Duration,
    describe: impl FnOnce() -> v1::PutBatchRequest,
) -> Result<AdmittedUpload<'a>, RpcError> {
    let slot = primary.upload_window().begin();
    let started = Instant::now();
    if slot.must_queue() {
        // Boxed, so that the future of a small upload stays small.
        match Box::pin(wait_in_queue(meta, nodes, primary, timeout, describe())).await {
            Err(error) if error.code == ErrorCode::Incompatible => {
                primary.upload_window().open_fully();
            }
            outcome => outcome?,
        }
    }
    Ok(AdmittedUpload {
        meta,
        slot,
        in_flight: primary.start_request(),
        queue_time: started.elapsed(),
    })
}

async fn wait_in_queue(
    meta: &MetaClient,
    nodes: &StoragePool,
    primary: &StorageNode,
    timeout: Duration,
    upload: v1::PutBatchRequest,
) -> Result<(), RpcError> {
    let started = Instant::now();
    let connection = nodes.connection(primary)?;
    let body = stream::message_body(&v1::QueueUploadRequest {
        upload: Some(upload),
    });
    let request = stream::request("/dfs.v1.StorageService/QueueUpload", body);
    let mut channel = connection.channel.clone();
    let call = stream::call(&mut channel, request);
    let responses = nodes
        .call_with_timeout(timeout, primary, &connection, call)
        .await?;
    let mut reader = stream::MessageReader::new(responses);
    loop {
        let next = stream::read_message::<v1::QueueUploadResponse>(&mut reader);
        let response = nodes
            .call_with_timeout(timeout, primary, &connection, next)
            .await?;
        if response.ok_or_else(no_response)?.admitted {
            return Ok(());
        }
        let waited = started.elapsed();
        if waited / QUEUE_DEADLINES_MAX >= meta.options().deadline {
            let message = format!("no turn in the upload queue within {waited:.0?}");
            return Err(RpcError::new(ErrorCode::TimedOut, message));
        }
        meta.record_upload_queue_step();
        if waited >= SLOW_AFTER {
            nodes.record_overload();
        }
    }
}

fn no_response() -> RpcError {
    let message = "the node closed the stream without a response";
    RpcError::new(ErrorCode::Indeterminate, message)
}

/// Streams a chunk to `primary`, which forwards it to the other nodes of `placement`.
///
/// # Errors
/// The primary or the connection to it failed.
pub(crate) async fn put(
    meta: &MetaClient,
    nodes: &StoragePool,
    primary: &Arc<StorageNode>,
    placement: &Placement,
    cluster_id: ClusterId,
    timeout: Duration,
    put: PutRequest,
) -> Result<PutOutcome, RpcError> {
    let length = u32::try_from(put.data.len()).expect("chunks are shorter than 4 GiB");
    let (target, forward) = placement.split(primary.id);
    let header = v1::PutChunkHeader {
        cluster_id: convert::id_bytes(cluster_id.as_bytes()),
        chunk_id: convert::id_bytes(put.id.chunk_id().as_bytes()),
        upload_id: convert::id_bytes(put.id.upload_id.as_bytes()),
        length,
        sha256: convert::id_bytes(&put.checksums.sha256),
        block_crc32c: put.checksums.block_crcs.clone(),
        forward,
        write_quorum: placement.write_quorum,
        capability: target.capability,
        node_id: target.node_id,
        address: target.address,
        index: put.id.index,
        attempt: put.id.attempt,
        upload_limit: placement.upload_limit,
        may_use_reserve: false,
        io_class: v1::IoClass::Client.into(),
    };
    let admitted = admit(meta, nodes, primary, timeout, || header.clone().into()).await?;
    let connection = nodes.connection(primary)?;
    let body = stream::buffered_body(&header, put.data.clone(), &connection.traffic);
    let request = stream::request("/dfs.v1.StorageService/PutChunk", body);
    let mut channel = connection.channel.clone();
    let call = async {
        let mut reader = stream::MessageReader::new(stream::call(&mut channel, request).await?);
        stream::read_message(&mut reader)
            .await?
            .ok_or_else(no_response)
    };
    let response: v1::PutChunkResponse = nodes
        .call_with_timeout(timeout, primary, &connection, call)
        .await?;
    Ok(put_outcomes(nodes, admitted, placement, primary, &[&put], response)?.remove(0))
}

/// Sends small chunks to `primary` in one request on a framed connection (see `framed_pool`), and
/// `primary` forwards them to the other nodes of `placement`. Returns the outcome of each, or
/// `None` if this process or the node has too many framed connections.
///
/// # Errors
/// The primary or the connection to it failed.
pub(crate) async fn put_batch(
    meta: &MetaClient,
    nodes: &StoragePool,
    primary: &Arc<StorageNode>,
    placement: &Placement,
    cluster_id: ClusterId,
    timeout: Duration,
    puts: &[&PutRequest],
) -> Result<Option<Vec<PutOutcome>>, RpcError> {
    let (target, forward) = placement.split(primary.id);
    let request = v1::PutBatchRequest {
        cluster_id: convert::id_bytes(cluster_id.as_bytes()),
        node_id: target.node_id,
        address: target.address,
        capability: target.capability,
        forward,
        write_quorum: placement.write_quorum,
        upload_limit: placement.upload_limit,
        chunks: puts.iter().map(|put| put.to_wire()).collect(),
        io_class: v1::IoClass::Client.into(),
    };
    let admitted = admit(meta, nodes, primary, timeout, || request.clone()).await?;
    let method = Method::PutBatch(request);
    let data = puts.iter().map(|put| put.data.clone()).collect();
    let reply = match nodes.call_framed(timeout, primary, method, data).await {
        Ok(frame) => frame.message,
        Err(error) if error.code == ErrorCode::Overloaded => return Ok(None),
        Err(error) => return Err(error),
    };
    match reply {
        Reply::PutBatch(response) => {
            put_outcomes(nodes, admitted, placement, primary, puts, response).map(Some)
        }
        Reply::Error(error) => Err(error.into()),
        _ => Err(mismatch()),
    }
}

/// Returns the outcome of each chunk of an upload, and records its duration and whether the primary
/// is busy.
fn put_outcomes(
    nodes: &StoragePool,
    admitted: AdmittedUpload<'_>,
    placement: &Placement,
    primary: &StorageNode,
    puts: &[&PutRequest],
    response: v1::PutChunkResponse,
) -> Result<Vec<PutOutcome>, RpcError> {
    if response.busy {
        primary.upload_window().close();
    }
    let chunks = puts.len();
    let quorum = placement.write_quorum as usize;
    let stored = placement.acknowledged_nodes(primary.id, puts, &response);
    if stored.len() < quorum && response.stored.len() >= quorum {
        let message = format!(
            "the primary reports {} replicas, but only {} have a valid acknowledgement",
            response.stored.len(),
            stored.len()
        );
        return Err(RpcError::new(ErrorCode::Corrupt, message));
    }
    let failed = response.failed.into_iter().map(|failure| {
        let code = ErrorCode::from_wire(failure.code).unwrap_or(ErrorCode::Internal);
        (
            NodeId(failure.node_id),
            RpcError::new(code, failure.message),
        )
    });
    let outcome = PutOutcome {
        nodes: stored,
        failed: failed.collect(),
        receipt: Capability::NONE,
    };
    // The duration of a failed attempt reflects the failed replicas, not the primary.
    if outcome.nodes.len() < quorum {
        return Ok(vec![outcome; chunks]);
    }
    if response.capabilities.len() != chunks {
        return Err(mismatch());
    }
    nodes.record_upload_time(admitted.queue_time + admitted.in_flight.record_success());
    if response.busy {
        admitted.meta.record_upload_queue_step();
    } else {
        admitted.slot.grow_window();
    }
    let outcomes = response.capabilities.iter().map(|receipt| PutOutcome {
        receipt: Capability::from_wire(receipt),
        ..outcome.clone()
    });
    Ok(outcomes.collect())
}

fn mismatch() -> RpcError {
    let message = "the response does not match the request";
    RpcError::new(ErrorCode::Incompatible, message)
}

/// Returns a `StatChunks` request for `chunks`.
fn stat_request(chunks: &[&ChunkRef]) -> v1::StatChunksRequest {
    let ids = chunks
        .iter()
        .map(|chunk| convert::id_bytes(chunk.id.as_bytes()));
    let capabilities = chunks
        .iter()
        .map(|chunk| convert::capability_to_wire(chunk.capability));
    v1::StatChunksRequest {
        chunk_ids: ids.collect(),
        capabilities: capabilities.collect(),
    }
}

/// Returns, for each of `chunks`, whether `node` has a replica.
///
/// # Errors
/// The node or the connection failed, or the node rejected a capability.
pub(crate) async fn stat(
    nodes: &StoragePool,
    node: &StorageNode,
    chunks: &[&ChunkRef],
    timeout: Duration,
) -> Result<Vec<bool>, RpcError> {
    let connection = nodes.connection(node)?;
    let mut client = StorageServiceClient::new(connection.channel.clone());
    let request = stat_request(chunks);
    let call = async move { Ok(client.stat_chunks(request).await?.into_inner().present) };
    nodes
        .call_with_timeout(timeout, node, &connection, call)
        .await
}

/// Fetches `length` unverified bytes of a chunk from `offset`. The range must be aligned to 4 KiB
/// blocks or end at the end of the chunk.
///
/// # Errors
/// The node or the connection failed, or the data does not match the response header.
pub(crate) async fn get(
    nodes: &StoragePool,
    node: &Arc<StorageNode>,
    cluster_id: ClusterId,
    chunk: &ChunkRef,
    (offset, length): (u32, u32),
    rpc_timeout: Duration,
) -> Result<ChunkData, RpcError> {
    let connection = nodes.connection(node)?;
    let request = v1::GetChunkRequest {
        io_class: v1::IoClass::Client.into(),
        chunk_id: convert::id_bytes(chunk.id.as_bytes()),
        offset,
        length,
        capability: convert::capability_to_wire(chunk.capability),
        node_id: node.id.0,
        cluster_id: convert::id_bytes(cluster_id.as_bytes()),
    };
    let request = stream::request(
        "/dfs.v1.StorageService/GetChunk",
        stream::message_body(&request),
    );
    let mut channel = connection.channel.clone();
    let call = async {
        let mut reader = stream::ChunkStreamReader::<v1::GetChunkHeader>::new(
            stream::call(&mut channel, request).await?,
        );
        let header = reader.header().await?;
        // Start counting only after the header: bytes that a hung node never sends must not extend
        // the timeouts of other transfers.
        let _transfer = connection.traffic.begin(length.into());
        check_header(&header, offset, length)?;
        let mut pieces = Vec::new();
        let mut received = 0u64;
        while let Some(item) = reader.next().await? {
            let StreamItem::Data(piece) = item else {
                return Err(RpcError::new(
                    ErrorCode::Incompatible,
                    "unexpected second header in the chunk stream",
                ));
            };
            received += piece.len() as u64;
            if received > u64::from(length) {
                return Err(RpcError::new(
                    ErrorCode::Incompatible,
                    "the chunk stream is longer than its header specifies",
                ));
            }
            pieces.push(piece);
        }
        if received < u64::from(length) {
            return Err(RpcError::new(
                ErrorCode::Indeterminate,
                "the chunk stream ended early",
            ));
        }
        Ok(ChunkData { header, pieces })
    };
    nodes
        .call_with_timeout(
            transfer_timeout(rpc_timeout, length.into()),
            node,
            &connection,
            call,
        )
        .await
}

/// Has `node` reconstruct a range of an erasure-coded chunk from the other chunks of its stripe.
/// The range must be aligned as for [`get`].
///
/// # Errors
/// The node or the connection failed, or the node could not decode the range.
pub(crate) async fn decode(
    nodes: &StoragePool,
    node: &StorageNode,
    cluster_id: ClusterId,
    chunk: &ChunkRef,
    (offset, length): (u32, u32),
    rpc_timeout: Duration,
) -> Result<ChunkData, RpcError> {
    let end = offset + length;
    let decode_part = |start: u32| async move {
        let length = (end - start).min(DECODE_BYTES_MAX as u32);
        let request = v1::DecodeChunkRequest {
            cluster_id: convert::id_bytes(cluster_id.as_bytes()),
            node_id: node.id.0,
            range: Some(range_to_wire(chunk, (start, length))),
        };
        let connection = nodes.connection(node)?;
        let mut client = StorageServiceClient::new(connection.channel.clone());
        let call = async move { Ok(client.decode_chunk(request).await?.into_inner()) };
        let timeout = transfer_timeout(rpc_timeout, length.into());
        let response = nodes
            .call_with_timeout(timeout, node, &connection, call)
            .await?;
        let header = response.header.ok_or_else(mismatch)?;
        check_header(&header, start, length)?;
        if response.data.len() != length as usize {
            return Err(mismatch());
        }
        Ok((header, response.data))
    };
    let parts: Vec<_> = (offset..end)
        .step_by(DECODE_BYTES_MAX)
        .map(decode_part)
        .collect();
    let mut parts = futures::stream::iter(parts).buffered(DECODES_MAX);
    let (header, first) = parts.try_next().await?.ok_or_else(mismatch)?;
    let mut data = ChunkData {
        header,
        pieces: vec![first],
    };
    while let Some((header, piece)) = parts.try_next().await? {
        data.header.length += header.length;
        data.header.block_crc32c.extend(header.block_crc32c);
        data.pieces.push(piece);
    }
    Ok(data)
}

fn check_header(header: &v1::GetChunkHeader, offset: u32, length: u32) -> Result<(), RpcError> {
    if header.offset != offset || header.length != length {
        let message = format!(
            "requested {length} bytes at offset {offset}, but the node sent {} bytes at offset {}",
            header.length, header.offset
        );
        // A protocol mismatch, not a corrupt replica.
        return Err(RpcError::new(ErrorCode::Incompatible, message));
    }
    Ok(())
}

/// Returns the element of a `ReadBlocks` request for a range that is aligned as for [`get`].
pub(crate) fn range_to_wire(chunk: &ChunkRef, (offset, length): (u32, u32)) -> v1::ChunkRange {
    v1::ChunkRange {
        chunk_id: convert::id_bytes(chunk.id.as_bytes()),
        offset,
        length,
        capability: convert::capability_to_wire(chunk.capability),
    }
}

/// Fetches unverified ranges in one request, and returns a result for each.
///
/// # Errors
/// The node or the connection failed, or the response does not match the request.
pub(crate) async fn read_blocks(
    nodes: &StoragePool,
    node: &StorageNode,
    cluster_id: ClusterId,
    ranges: Vec<v1::ChunkRange>,
    rpc_timeout: Duration,
) -> Result<Vec<Result<ChunkData, RpcError>>, RpcError> {
    let bytes = ranges.iter().map(|range| u64::from(range.length)).sum();
    let requested: Vec<_> = ranges.iter().map(|r| (r.offset, r.length)).collect();
    let method = Method::ReadBlocks(v1::ReadBlocksRequest {
        cluster_id: convert::id_bytes(cluster_id.as_bytes()),
        node_id: node.id.0,
        ranges,
    });
    let timeout = transfer_timeout(rpc_timeout, bytes);
    let mut frame = nodes.call_framed(timeout, node, method, Vec::new()).await?;
    let results = match frame.message {
        Reply::ReadBlocks(response) if response.results.len() == requested.len() => {
            response.results
        }
        Reply::Error(error) => return Err(error.into()),
        _ => return Err(mismatch()),
    };
    let mut outcomes = Vec::with_capacity(requested.len());
    for (result, (offset, length)) in results.into_iter().zip(requested) {
        outcomes.push(match result.result.ok_or_else(mismatch)? {
            v1::range_result::Result::Error(error) => Err(error.into()),
            v1::range_result::Result::Header(header) => {
                check_header(&header, offset, length)?;
                if frame.data.len() < length as usize {
                    return Err(mismatch());
                }
                let pieces = vec![frame.data.split_to(length as usize)];
                Ok(ChunkData { header, pieces })
            }
        });
    }
    Ok(outcomes)
}
