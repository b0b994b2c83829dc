//! `ReplicateChunk` and `ReplicateBatch`: receive replicas from another storage node.
//!
//! A large chunk is streamed to its file and acknowledged as it arrives. Small chunks arrive whole
//! and go to the group commit.
//!
//! A forwarded upload is checked by its writer, through the acknowledgement. Any other replica comes from
//! a job, and is checked here against the SHA-256 in the metadata, so that a false one does not count as
//! redundancy. The sender decides which of the two a replica is; `docs/security.md` has the consequences.

use std::{collections::HashMap, slice, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    status::RpcError,
    v1::{
        GetChunkLocationsRequest, PutBatchRequest, PutChunkHeader, ReplicaResult,
        ReplicateBatchRequest, ReplicateBatchResponse, ReplicateChunkResponse,
    },
};
use dfs_rpc::{
    leader::LeaderClient,
    memory_budget::MemoryPermit,
    request_id,
    security::{ContentHash, ContentHasher},
    stall_timeout::TrafficCounter,
    stream::{self, BodySender, ChunkStreamReader},
};
use dfs_types::{
    ChunkId, ErrorCode,
    checksum::{self, Sha256},
};
use http::Response;
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, timeout},
};
use tonic::body::Body;

use super::{
    access::PendingAcknowledgement,
    ingest::{self, Batch, ChunkReceiver, SlowSenderLimiter, batch_bytes},
    validate,
    write_path::WritePath,
};
use crate::{
    budget::WAIT_LIMIT,
    engine::{ChunkInfo, SpaceClass},
    node::StorageNode,
    stats::StreamGuard,
};

/// Bytes received between two progress acks. On a slow link, an ack is also sent after `ACK_TIME`,
/// so that the sender's stall timeout does not expire.
const ACK_BYTES: usize = 1 << 20;
const ACK_TIME: Duration = Duration::from_secs(1);
/// Maximum number of batches queued for the disk. Further data waits at the sender, under flow
/// control.
const QUEUED_BATCHES_MAX: usize = 8;
/// Maximum memory per replica: the write in progress, the queued batches and the batch being
/// received.
const REPLICA_BYTES_MAX: usize =
    ingest::WRITE_BYTES_MAX + (QUEUED_BATCHES_MAX + 2) * ingest::BATCH_BYTES;
/// The stall timeout for a sending node, as a multiple of that for clients.
const SENDER_STALL_FACTOR: u32 = 12;
/// Capacity of the response queue: enough for all acks of a 64 MiB chunk on a fast link, so that
/// acknowledging never blocks.
const RESPONSE_QUEUE: usize = 72;
/// How long the leader is asked about the replicas of a job.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The SHA-256 that the metadata records, by the id of the chunk.
struct RecordedHashes(HashMap<Bytes, Bytes>);

impl RecordedHashes {
    /// Asks the leader about the chunks of those `uploads` that come from jobs.
    async fn fetch(meta: &LeaderClient, uploads: &[PutBatchRequest]) -> Result<Self, RpcError> {
        let is_from_job = |upload: &&PutBatchRequest| !is_forwarded(upload);
        let chunks = uploads.iter().filter(is_from_job).flat_map(|u| &u.chunks);
        let request = GetChunkLocationsRequest {
            chunk_ids: chunks.map(|chunk| chunk.chunk_id.clone()).collect(),
            ..GetChunkLocationsRequest::default()
        };
        if request.chunk_ids.is_empty() {
            return Ok(Self(HashMap::new()));
        }
        let response = Box::pin(meta.send_within(LOOKUP_TIMEOUT, &request)).await;
        // The sender would take the leader's error for one of this node.
        let response = response.map_err(|error| {
            let message = format!("cannot look up the SHA-256 of a replica: {error}");
            RpcError::new(ErrorCode::Overloaded, message)
        })?;
        let chunks = response.chunks.into_iter();
        Ok(Self(chunks.map(|c| (c.chunk_id, c.sha256)).collect()))
    }

    /// Checks the SHA-256 that the sender claims, and returns whether the data must have it. A chunk without
    /// a record is new, and a second node derives it again before it is recorded.
    fn check(&self, info: &ChunkInfo) -> Result<bool, RpcError> {
        match self.0.get(info.id.as_bytes()) {
            Some(recorded) if *recorded != info.sha256[..] => Err(false_replica(info.id)),
            recorded => Ok(recorded.is_some()),
        }
    }
}

/// Returns whether `upload` comes from a client. Jobs have no capability.
fn is_forwarded(upload: &PutBatchRequest) -> bool {
    !upload.capability.is_empty()
}

fn false_replica(id: ChunkId) -> RpcError {
    tracing::warn!(chunk = %id, "refused a replica whose SHA-256 is not that of its chunk");
    let message =
        format!("the replica of chunk {id} has another SHA-256 than the metadata records");
    RpcError::new(ErrorCode::Corrupt, message)
}

pub(super) async fn replicate_chunk(
    writes: &Arc<WritePath>,
    meta: &LeaderClient,
    body: Body,
    traffic: TrafficCounter,
) -> Response<Body> {
    handle(writes, meta, body, traffic)
        .await
        .unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot receive a replica");
            stream::error_response(error)
        })
}

/// Returns the stall timeout for the sending node. The primary forwards a client's data and applies
/// its own timeout to that client. A dead primary is detected sooner, by the connection.
fn sender_stall(node: &StorageNode) -> Duration {
    node.transfers().stall * SENDER_STALL_FACTOR
}

async fn handle(
    writes: &Arc<WritePath>,
    meta: &LeaderClient,
    body: Body,
    traffic: TrafficCounter,
) -> Result<Response<Body>, RpcError> {
    let node = writes.node();
    let stream_guard = node.stats().stream_guard();
    let mut reader = ChunkStreamReader::<PutChunkHeader>::new(body);
    let stall = sender_stall(node);
    let header = ingest::with_stall_timeout(&traffic, stall, reader.header()).await?;
    let class = if header.may_use_reserve {
        SpaceClass::Reclaiming
    } else {
        SpaceClass::Regular
    };
    let upload = PutBatchRequest::from(header);
    let mut chunks = validate::chunks(node, &upload)?;
    let charge = writes.charge(upload.upload_limit, &chunks)?;
    let info = chunks.remove(0);
    let length = info.length;
    let recorded = RecordedHashes::fetch(meta, slice::from_ref(&upload)).await?;
    let replica = StreamedReplica {
        is_recorded: recorded.check(&info)?,
        info,
        class,
        acknowledgement: PendingAcknowledgement::of(node, &upload),
    };
    let permit = node
        .budgets()
        .replicas()
        .acquire_within(REPLICA_BYTES_MAX.min(length as usize) as u64, WAIT_LIMIT)
        .await?;
    // Return the response headers immediately, so that the sender receives acks while it sends.
    let (mut responses, response_body) = stream::body(RESPONSE_QUEUE);
    let writes = writes.clone();
    node.tasks().spawn(request_id::propagate(async move {
        let result =
            receive_stream(&writes, reader, &traffic, replica, permit, &mut responses).await;
        send_result(responses, length, result).await;
        drop((stream_guard, charge));
    }));
    Ok(stream::response(response_body))
}

/// Stores a large chunk that this node has produced in a file of its own.
///
/// # Errors
/// The engine failed.
pub(crate) async fn store_local(
    writes: &WritePath,
    info: ChunkInfo,
    class: SpaceClass,
    data: Bytes,
) -> Result<(), RpcError> {
    let node = writes.node();
    let guard = writes.inflight().begin(info.id)?;
    let (queue, incoming) = mpsc::channel(1);
    queue.try_send(vec![data]).expect("the queue is empty");
    // The caller has accounted for the data.
    let memory = Arc::new(node.budgets().replicas().force(0));
    ingest::write_local(node, info, class, incoming, &guard, memory).await?;
    guard.mark_acknowledged();
    Ok(())
}

/// Ends a streamed response.
async fn send_result(mut responses: BodySender, length: u32, result: Result<Bytes, RpcError>) {
    // Sending fails only if the sender has disconnected. The next heartbeat reports the replica.
    match result {
        Ok(acknowledgement) => {
            let _ = responses.send_message(&done(length, acknowledgement)).await;
            let _ = responses.finish().await;
        }
        Err(error) => {
            tracing::debug!(%error, "cannot receive a replica");
            let _ = responses.fail(error).await;
        }
    }
}

fn progress(received: u32) -> ReplicateChunkResponse {
    ReplicateChunkResponse {
        received,
        done: false,
        acknowledgement: Bytes::new(),
    }
}

fn done(length: u32, acknowledgement: Bytes) -> ReplicateChunkResponse {
    ReplicateChunkResponse {
        received: length,
        done: true,
        acknowledgement,
    }
}

/// What the header of a stream asks for.
struct StreamedReplica {
    info: ChunkInfo,
    class: SpaceClass,
    acknowledgement: Option<PendingAcknowledgement>,
    /// Whether the leader has confirmed the SHA-256 in `info`.
    is_recorded: bool,
}

/// What is computed over the data of a stream.
enum StreamHasher {
    /// For the acknowledgement of a forwarded upload.
    Content(ContentHasher),
    /// For the comparison with the metadata.
    Recorded(ChunkId, Box<Sha256>, [u8; 32]),
    None,
}

impl StreamHasher {
    fn update(&mut self, piece: &[u8]) {
        match self {
            Self::Content(hasher) => hasher.update(piece),
            Self::Recorded(_, hasher, _) => hasher.update(piece),
            Self::None => {}
        }
    }

    /// Must precede the write of the last batch, which completes the replica.
    fn check(&mut self) -> Result<(), RpcError> {
        if let Self::Recorded(id, hasher, expected) = self
            && std::mem::take(&mut **hasher).finish() != *expected
        {
            return Err(false_replica(*id));
        }
        Ok(())
    }
}

/// Stores the replica, and returns the acknowledgement for its writer.
async fn receive_stream(
    writes: &WritePath,
    mut reader: ChunkStreamReader<PutChunkHeader>,
    traffic: &TrafficCounter,
    replica: StreamedReplica,
    permit: MemoryPermit,
    responses: &mut BodySender,
) -> Result<Bytes, RpcError> {
    let StreamedReplica {
        info,
        class,
        acknowledgement,
        is_recorded,
    } = replica;
    let mut hasher = match acknowledgement {
        Some(_) => StreamHasher::Content(ContentHasher::default()),
        None if is_recorded => StreamHasher::Recorded(info.id, Box::default(), info.sha256),
        None => StreamHasher::None,
    };
    let node = writes.node();
    let stall = sender_stall(node);
    let length = info.length;
    let limiter = SlowSenderLimiter::new(node, node.budgets().replicas(), permit.downgrade());
    let guard = writes.inflight().begin(info.id)?;
    let (queue, incoming) = mpsc::channel(QUEUED_BATCHES_MAX);
    let write = ingest::write_local(node, info, class, incoming, &guard, Arc::new(permit));
    let write_finished = Notify::new();
    let write = async {
        let written = write.await;
        write_finished.notify_one();
        written
    };
    let receiver = async {
        let receiver = ChunkReceiver::new(&mut reader, traffic, length, stall);
        let hasher = &mut hasher;
        receive_data(receiver, length as usize, queue, limiter, hasher, responses).await?;
        // The disk is slow. Tell the sender that all data has arrived.
        if timeout(ACK_TIME, write_finished.notified()).await.is_err() {
            let _ = responses.send_message(&progress(length)).await;
        }
        Ok(())
    };
    let (written, receive_result) = tokio::join!(write, receiver);
    match (written, receive_result) {
        // The replica is complete and durable even if the sender has failed since. It may be the
        // only one left.
        (Ok(()), _) => {}
        // Return the root cause. A failed write stops the receiver without an error. A failed
        // receiver makes the write report only that the sender aborted.
        (Err(error), Ok(())) | (Err(_), Err(error)) => return Err(error),
    }
    failpoint::hit(Failpoint::ReplicaStored);
    guard.mark_acknowledged();
    let content = match hasher {
        StreamHasher::Content(hasher) => Some(hasher.finish()),
        StreamHasher::Recorded(..) | StreamHasher::None => None,
    };
    let issued = acknowledgement.map(|pending| pending.with_content(content).issue(&[guard]));
    Ok(issued.unwrap_or_default())
}

/// Queues batches for the disk and acknowledges progress until the stream or the write ends.
async fn receive_data(
    mut receiver: ChunkReceiver<'_>,
    length: usize,
    queue: mpsc::Sender<Batch>,
    mut limiter: SlowSenderLimiter<'_>,
    hasher: &mut StreamHasher,
    responses: &mut BodySender,
) -> Result<(), RpcError> {
    let mut received = 0;
    let mut acknowledged = 0;
    let mut last_ack_at = Instant::now();
    while let Some(batch) = limiter.next(&mut receiver, slice::from_ref(&queue)).await? {
        received += batch_bytes(&batch);
        batch.iter().for_each(|piece| hasher.update(piece));
        if received == length {
            hasher.check()?;
        }
        if queue.send(batch).await.is_err() {
            return Ok(());
        }
        // A replica that arrives in one batch gets only the final response.
        let is_ack_due = received - acknowledged >= ACK_BYTES || last_ack_at.elapsed() >= ACK_TIME;
        if is_ack_due || (received == length && acknowledged > 0) {
            acknowledged = received;
            last_ack_at = Instant::now();
            let received = u32::try_from(received).expect("at most the chunk's length");
            responses
                .send_message(&progress(received))
                .await
                .map_err(|_| RpcError::new(ErrorCode::Unavailable, "the sender disconnected"))?;
        }
    }
    Ok(())
}

/// A `ReplicateBatch` request whose data may be received.
pub(super) struct IncomingReplicas<'a> {
    writes: &'a WritePath,
    uploads: Vec<PutBatchRequest>,
    memory: Arc<MemoryPermit>,
    _stream: StreamGuard,
}

impl<'a> IncomingReplicas<'a> {
    /// Checks the size of a request that is followed by `data_bytes`, and acquires its memory.
    pub(super) async fn admit(
        writes: &'a WritePath,
        request: ReplicateBatchRequest,
        data_bytes: usize,
    ) -> Result<Self, RpcError> {
        let node = writes.node();
        let uploads = request.uploads;
        validate::batch_size(&uploads, data_bytes)?;
        let chunks = uploads.iter().map(|upload| upload.chunks.len()).sum();
        let budget = node.budgets().replicas();
        Ok(Self {
            writes,
            uploads,
            memory: ingest::acquire_batch_memory(budget, chunks, data_bytes).await?,
            _stream: node.stats().stream_guard(),
        })
    }

    /// Stores the chunks. The uploads may be those of different clients, so each fails on its own.
    pub(super) async fn store(
        self,
        meta: &LeaderClient,
        mut data: Bytes,
    ) -> ReplicateBatchResponse {
        let recorded = RecordedHashes::fetch(meta, &self.uploads).await;
        // All writes are queued before the first wait, so that they share a sync.
        let mut started = Vec::with_capacity(self.uploads.len());
        for upload in &self.uploads {
            let bytes = upload.chunks.iter().map(|c| c.length as usize).sum();
            started.push(self.start(upload, &recorded, data.split_to(bytes)));
        }
        let mut response = ReplicateBatchResponse::default();
        for write in started {
            let result = async { write?.await }.await;
            let mut replica = ReplicaResult::default();
            match result {
                Ok(acknowledgement) => {
                    failpoint::hit(Failpoint::ReplicaStored);
                    replica.acknowledgement = acknowledgement;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot receive a replica");
                    replica.error = Some(error.into());
                }
            }
            response.results.push(replica);
        }
        response
    }

    fn start(
        &self,
        upload: &PutBatchRequest,
        recorded: &Result<RecordedHashes, RpcError>,
        data: Bytes,
    ) -> Result<impl Future<Output = Result<Bytes, RpcError>> + use<>, RpcError> {
        let node = self.writes.node();
        let chunks = validate::chunks(node, upload)?;
        let _charges = self.writes.charge(upload.upload_limit, &chunks)?;
        let verified = ingest::split_batch(node, &chunks, data)?;
        if !is_forwarded(upload) {
            let recorded = recorded.as_ref().map_err(RpcError::clone)?;
            for (info, chunk) in chunks.iter().zip(&verified) {
                if recorded.check(info)? && checksum::sha256(chunk.data()) != info.sha256 {
                    return Err(false_replica(info.id));
                }
            }
        }
        let guards = self.writes.begin(&chunks)?;
        // Keep the replicas even if the sender disconnects during the write. They may be the only
        // ones left.
        guards.iter().for_each(|guard| guard.mark_acknowledged());
        let content = verified.iter().map(|chunk| ContentHash::of(chunk.data()));
        let acknowledgement =
            PendingAcknowledgement::of(node, upload).map(|pending| pending.with_content(content));
        let write = self.writes.commits().store(verified, &guards, &self.memory);
        Ok(async move {
            write.await?;
            let issued = acknowledgement.map(|pending| pending.issue(&guards));
            Ok(issued.unwrap_or_default())
        })
    }
}
