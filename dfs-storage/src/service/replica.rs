//! `ReplicateChunk` and `ReplicateBatch`: receive replicas from another storage node.
//!
//! A large chunk is streamed to its file, and progress acks are sent as it arrives. Small chunks
//! arrive whole and go to the group commit, which stores several with one sync.
//!
//! The sending node is not trusted, so the data of a replica is checked in one of two ways:
//!
//! - If the sender forwards a client's upload, this node returns an authenticated *acknowledgement*
//!   that covers a hash of the received data. The client, which wrote the data, checks it.
//! - Any other replica comes from a *job*, such as a repair. This node computes the SHA-256 and
//!   reports it to the metadata leader, which records the replica only if the metadata has the same
//!   hash.
//!
//! A sender gains nothing by passing a forged replica off as an upload. The leader does not expect
//! that replica, and has it read back and verified before recording it.

use std::{slice, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{
        IoClass, PutBatchRequest, PutChunkHeader, ReceivedReplica, ReplicaResult,
        ReplicateBatchRequest, ReplicateBatchResponse, ReplicateChunkResponse,
        ReportRepairResultRequest,
    },
};
use dfs_rpc::{
    leader::LeaderClient,
    memory_budget::{MemoryBudget, MemoryPermit},
    request_id,
    security::{ContentHash, ContentHasher},
    stall_timeout::TrafficCounter,
    stream::{self, BodySender, ChunkStreamReader},
};
use dfs_types::{
    ChunkId, ErrorCode,
    checksum::{self, Sha256},
};
use http::{HeaderValue, Response};
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, timeout},
};
use tonic::body::Body;

use super::{
    access::PendingAcknowledgement,
    data_batch::{BATCH_BYTES, Batch, batch_bytes},
    ingest,
    ingest::{ChunkReceiver, SlowSenderLimiter},
    replicate::QUEUED_HEADER,
    validate,
    write_path::WritePath,
};
use crate::{
    budget::replica_wait_limit,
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
const REPLICA_BYTES_MAX: usize = ingest::WRITE_BYTES_MAX + (QUEUED_BATCHES_MAX + 2) * BATCH_BYTES;
/// The stall timeout for a sending node, as a multiple of that for clients.
const SENDER_STALL_FACTOR: u32 = 12;
/// Capacity of the response queue: enough for all acks of a 64 MiB chunk on a fast link, so that
/// acknowledging never blocks.
const RESPONSE_QUEUE: usize = 72;
/// How long the request that reports the replicas of jobs to the leader is retried.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Reports to the leader the `replicas` that jobs have created on this node. The caller has checked
/// that their data has the SHA-256 in their `ChunkInfo`. Deletes the replicas whose SHA-256 the
/// leader rejects, and returns their ids.
async fn report_received(
    node: &StorageNode,
    meta: &LeaderClient,
    replicas: &[ChunkInfo],
) -> Result<Vec<ChunkId>, RpcError> {
    if replicas.is_empty() {
        return Ok(Vec::new());
    }
    let received = replicas.iter().map(|info| ReceivedReplica {
        entry: Some(info.entry().into()),
        sha256: id_bytes(&info.sha256),
    });
    let request = ReportRepairResultRequest {
        node_id: node.member()?.node.0,
        incarnation: node.incarnation(),
        outcomes: Vec::new(),
        received: received.collect(),
    };
    let response = Box::pin(meta.send_within(REPORT_TIMEOUT, &request)).await;
    // Replace the error code. The sender would otherwise take an error of the leader, such as a
    // failed connection, for a failure of this node.
    let response = response.map_err(|error| {
        let message = format!("cannot report a new replica to the leader: {error}");
        RpcError::new(ErrorCode::Overloaded, message)
    })?;
    let mut refused: Vec<ChunkId> = replicas.iter().map(|info| info.id).collect();
    refused.retain(|id| response.false_replicas.contains(&id_bytes(id.as_bytes())));
    for id in refused.iter().copied() {
        node.with_volumes(move |volumes| volumes.delete(id)).await?;
        node.changes().record_removed(id);
    }
    Ok(refused)
}

/// Returns whether `upload` is forwarded for a client. A client's upload carries a capability (an
/// access token), and the replica of a job does not.
fn is_forwarded(upload: &PutBatchRequest) -> bool {
    !upload.capability.is_empty()
}

fn false_replica(id: ChunkId) -> RpcError {
    tracing::warn!(chunk = %id, "refused a replica whose SHA-256 is not that of its chunk");
    let message = format!("the replica of chunk {id} does not have the SHA-256 of that chunk");
    RpcError::new(ErrorCode::Corrupt, message)
}

pub(super) async fn replicate_chunk(
    writes: &Arc<WritePath>,
    meta: &Arc<LeaderClient>,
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

/// Returns the stall timeout for the sending node. It is long, because the sender may be forwarding
/// the data of a slow client, and applies its own timeout to that client. A dead sender is detected
/// sooner, when the connection fails.
fn sender_stall(node: &StorageNode) -> Duration {
    node.transfers().stall * SENDER_STALL_FACTOR
}

async fn handle(
    writes: &Arc<WritePath>,
    meta: &Arc<LeaderClient>,
    body: Body,
    traffic: TrafficCounter,
) -> Result<Response<Body>, RpcError> {
    let node = writes.node();
    let stream_guard = node.stats().stream_guard();
    let mut reader = ChunkStreamReader::<PutChunkHeader>::new(body);
    let stall = sender_stall(node);
    let header = ingest::with_stall_timeout(&traffic, stall, reader.header()).await?;
    let class = header.io_class();
    let space = if header.may_use_reserve {
        SpaceClass::Reclaiming
    } else {
        SpaceClass::Regular
    };
    let upload = PutBatchRequest::from(header);
    let mut chunks = validate::chunks(node, &upload)?;
    let charge = writes.charge(upload.upload_limit, &chunks)?;
    let info = chunks.remove(0);
    let length = info.length;
    let replica = StreamedReplica {
        report_to: (!is_forwarded(&upload)).then(|| Arc::clone(meta)),
        info,
        space,
        class,
        acknowledgement: PendingAcknowledgement::of(node, &upload),
    };
    let bytes = REPLICA_BYTES_MAX.min(length as usize) as u64;
    let permit = node.budgets().replicas(class).try_acquire(bytes);
    // Return the response headers immediately, so that the sender receives acks while it sends.
    let (mut responses, response_body) = stream::body(RESPONSE_QUEUE);
    let mut response = stream::response(response_body);
    if permit.is_none() {
        let headers = response.headers_mut();
        headers.insert(QUEUED_HEADER, HeaderValue::from_static("1"));
    }
    let writes = writes.clone();
    node.tasks().spawn(request_id::propagate(async move {
        let budget = writes.node().budgets().replicas(class);
        let permit = match permit {
            Some(permit) => Ok(permit),
            None => wait_for_memory(budget, bytes, &mut responses).await,
        };
        let result = match permit {
            Ok(permit) => {
                receive_stream(&writes, reader, &traffic, replica, permit, &mut responses).await
            }
            Err(error) => Err(error),
        };
        send_result(responses, length, result).await;
        drop((stream_guard, charge));
    }));
    Ok(response)
}

/// Waits for the memory of a replica, and meanwhile tells its sender whenever the queue advances.
async fn wait_for_memory(
    budget: &MemoryBudget,
    bytes: u64,
    responses: &mut BodySender,
) -> Result<MemoryPermit, RpcError> {
    let admission = budget.acquire_within(bytes, replica_wait_limit(budget, bytes));
    let report = ReplicateChunkResponse {
        queued: true,
        ..progress(0)
    };
    let permit = ingest::wait_in_queue(admission, || budget.grants(), responses, &report).await??;
    // Tell the sender that the replica is admitted. An error can be ignored: if the sender has
    // disconnected, reading its data fails next.
    let _ = responses.send_message(&progress(0)).await;
    Ok(permit)
}

/// Stores a large chunk that this node has computed itself, as a chunk file.
///
/// # Errors
/// The engine failed.
pub(crate) async fn store_local(
    writes: &WritePath,
    info: ChunkInfo,
    space: SpaceClass,
    class: IoClass,
    data: Bytes,
) -> Result<(), RpcError> {
    let node = writes.node();
    let guard = writes.inflight().begin(info.id)?;
    let (queue, incoming) = mpsc::channel(1);
    queue.try_send(vec![data]).expect("the queue is empty");
    // The caller has already reserved memory for the data, so an empty permit is enough.
    let memory = Arc::new(node.budgets().replicas(class).force(0));
    ingest::write_local(node, info, space, class, incoming, &guard, memory).await?;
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
        ..ReplicateChunkResponse::default()
    }
}

fn done(length: u32, acknowledgement: Bytes) -> ReplicateChunkResponse {
    ReplicateChunkResponse {
        received: length,
        done: true,
        acknowledgement,
        queued: false,
    }
}

/// What the header of a stream asks for.
struct StreamedReplica {
    info: ChunkInfo,
    space: SpaceClass,
    class: IoClass,
    acknowledgement: Option<PendingAcknowledgement>,
    /// If the replica comes from a job, the leader to which it must be reported.
    report_to: Option<Arc<LeaderClient>>,
}

/// The hash that is computed over the data of a stream.
enum StreamHasher {
    /// For the acknowledgement of a forwarded upload.
    Content(ContentHasher),
    /// For the replica of a job, with the SHA-256 that its sender claims.
    Claimed(ChunkId, Box<Sha256>, [u8; 32]),
    None,
}

impl StreamHasher {
    fn update(&mut self, piece: &[u8]) {
        match self {
            Self::Content(hasher) => hasher.update(piece),
            Self::Claimed(_, hasher, _) => hasher.update(piece),
            Self::None => {}
        }
    }

    /// Checks that the data of a job's replica has the claimed SHA-256. Must be called before the
    /// last batch is written, because that write makes the replica visible.
    fn check(&mut self) -> Result<(), RpcError> {
        if let Self::Claimed(id, hasher, expected) = self
            && std::mem::take(&mut **hasher).finish() != *expected
        {
            return Err(false_replica(*id));
        }
        Ok(())
    }
}

/// Stores the replica, and returns the acknowledgement for the client that uploaded it, which is
/// empty for the replica of a job.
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
        space,
        class,
        acknowledgement,
        report_to,
    } = replica;
    let mut hasher = match acknowledgement {
        Some(_) => StreamHasher::Content(ContentHasher::default()),
        None if report_to.is_some() => StreamHasher::Claimed(info.id, Box::default(), info.sha256),
        None => StreamHasher::None,
    };
    let node = writes.node();
    let stall = sender_stall(node);
    let length = info.length;
    let limiter = SlowSenderLimiter::new(node, node.budgets().replicas(class), permit.downgrade());
    let guard = writes.inflight().begin(info.id)?;
    let (queue, incoming) = mpsc::channel(QUEUED_BATCHES_MAX);
    let permit = Arc::new(permit);
    let write = ingest::write_local(node, info.clone(), space, class, incoming, &guard, permit);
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
        // The replica is complete and durable even if the sender has failed since. Keep it, because
        // it may be the chunk's only remaining replica.
        (Ok(()), _) => {}
        // Return the root cause. A failed write stops the receiver without an error. A failed
        // receiver makes the write report only that the sender aborted.
        (Err(error), Ok(())) | (Err(_), Err(error)) => return Err(error),
    }
    failpoint::hit(Failpoint::ReplicaStored);
    guard.mark_acknowledged();
    if let Some(meta) = report_to
        && guard.is_sole_creator()
        && let [id] = report_received(node, &meta, &[info]).await?[..]
    {
        return Err(false_replica(id));
    }
    let content = match hasher {
        StreamHasher::Content(hasher) => Some(hasher.finish()),
        StreamHasher::Claimed(..) | StreamHasher::None => None,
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

/// Returns the I/O class of a `ReplicateBatch` request. The sender puts only uploads of the same
/// class into one request.
pub(super) fn batch_class(uploads: &[PutBatchRequest]) -> IoClass {
    uploads
        .first()
        .map_or(IoClass::Client, PutBatchRequest::io_class)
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
        let budget = node.budgets().replicas(batch_class(&uploads));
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
        // All writes are queued before the first wait, so that they share a sync.
        let mut started = Vec::with_capacity(self.uploads.len());
        for upload in &self.uploads {
            let bytes = upload.chunks.iter().map(|c| c.length as usize).sum();
            started.push(self.start(upload, data.split_to(bytes)));
        }
        let mut written = Vec::with_capacity(started.len());
        for write in started {
            written.push(async { write?.await }.await);
        }
        let stored = written.iter().flatten();
        let unreported: Vec<ChunkInfo> = stored.flat_map(|s| &s.unreported).cloned().collect();
        let refused = report_received(self.writes.node(), meta, &unreported).await;

        let mut response = ReplicateBatchResponse::default();
        for result in written {
            let mut replica = ReplicaResult::default();
            match result.and_then(|stored| stored.into_acknowledgement(&refused)) {
                Ok(acknowledgement) => replica.acknowledgement = acknowledgement,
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
        data: Bytes,
    ) -> Result<impl Future<Output = Result<StoredUpload, RpcError>> + use<>, RpcError> {
        let node = self.writes.node();
        let chunks = validate::chunks(node, upload)?;
        let _charges = self.writes.charge(upload.upload_limit, &chunks)?;
        let verified = ingest::split_batch(node, &chunks, data)?;
        let is_from_job = !is_forwarded(upload);
        for (info, chunk) in chunks.iter().zip(&verified) {
            if is_from_job && checksum::sha256(chunk.data()) != info.sha256 {
                return Err(false_replica(info.id));
            }
        }
        let guards = self.writes.begin(&chunks)?;
        // Keep the replicas even if the sender disconnects during the write. They may be the only
        // remaining replicas of their chunks.
        guards.iter().for_each(|guard| guard.mark_acknowledged());
        let content = verified.iter().map(|chunk| ContentHash::of(chunk.data()));
        let acknowledgement =
            PendingAcknowledgement::of(node, upload).map(|pending| pending.with_content(content));
        let write = self
            .writes
            .commits(upload.io_class())
            .store(verified, &guards, &self.memory);
        Ok(async move {
            write.await?;
            failpoint::hit(Failpoint::ReplicaStored);
            let issued = acknowledgement.map(|pending| pending.issue(&guards));
            let created = chunks.into_iter().zip(&guards);
            let created = created.filter(|(_, guard)| is_from_job && guard.is_sole_creator());
            Ok(StoredUpload {
                acknowledgement: issued.unwrap_or_default(),
                unreported: created.map(|(info, _)| info).collect(),
            })
        })
    }
}

/// An upload of a batch whose chunks are durable.
struct StoredUpload {
    acknowledgement: Bytes,
    /// The replicas that a job has created, which must be reported to the leader.
    unreported: Vec<ChunkInfo>,
}

impl StoredUpload {
    /// Returns the acknowledgement, unless the report of this upload's replicas to the leader
    /// failed or was rejected. `refused` is the result of [`report_received`] for the whole batch.
    fn into_acknowledgement(
        self,
        refused: &Result<Vec<ChunkId>, RpcError>,
    ) -> Result<Bytes, RpcError> {
        for info in &self.unreported {
            if refused.as_ref().map_err(Clone::clone)?.contains(&info.id) {
                return Err(false_replica(info.id));
            }
        }
        Ok(self.acknowledgement)
    }
}
