//! `QueueUpload`, `PutChunk` and `PutBatch`: receive an upload from a client. This node is the
//! upload's *primary*: it stores one replica, and forwards the data to the other nodes. The upload
//! succeeds once enough replicas, the *write quorum*, are durable. `PutChunk` streams one chunk,
//! and `PutBatch` carries several small chunks in one message.
//!
//! An upload first gets its memory from the [`UploadQueue`](crate::upload_queue::UploadQueue).
//! Then:
//!
//! 1. Receive: data streams to the local volume and to all other replicas as it arrives. If the
//!    client disconnects or the data is corrupt, every consumer discards it.
//! 2. Collect: wait until a write quorum is durable, then briefly for the remaining replicas. If
//!    the quorum becomes unreachable or times out, the local replica is deleted and the response
//!    lists every failed node.
//! 3. Respond. The response has each node's authenticated acknowledgement, and a *receipt*: a token
//!    that lets the client read the chunk and commit it to a file. A replica that becomes durable
//!    later is reported in its own node's heartbeat.
//!
//! The consumers of a stream (the local write and each replica) are separate tasks, so a client
//! that disconnects after its last byte does not cancel them.
//!
//! A batch of small chunks is received whole and verified first. It then goes to the local group
//! commit, which stores it together with other small chunks. The task of the upload also sends it
//! to each other node, in one request per node. Only replicas that are still pending after the
//! response move to another task. A node counts towards the quorum once it has stored all chunks of
//! the batch.
//!
//! The replicas that a failed upload leaves on other nodes belong to no file. The leader learns of
//! them from chunk reports, and later deletes them as orphans (see "What deletes data" in
//! `docs/operations/safe-mode.md`).

use std::{collections::BTreeSet, fmt::Write as _, slice, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::capability_to_wire,
    status::RpcError,
    v1::{
        ForwardTo, IoClass, PutBatchRequest, PutChunkHeader, PutChunkResponse, QueueUploadRequest,
        QueueUploadResponse, ReplicaFailure,
    },
};
use dfs_rpc::{
    memory_budget::MemoryPermit,
    request_id,
    stall_timeout::TrafficCounter,
    stream::{self, BodySender, ChunkStreamReader, MessageReader},
    transport::Channel,
};
use dfs_types::{ChunkId, ErrorCode, NodeId, layout::PACKED_BYTES_LIMIT};
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use http::{Request, Response};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};
use tonic::body::Body;

use super::{
    access::{PendingAcknowledgement, Requester},
    data_batch::{Batch, queue_length},
    group_commit::CommitQueue,
    inflight_writes::WriteGuard,
    ingest,
    ingest::{ChunkReceiver, SlowSenderLimiter},
    replicate,
    replicate::ReceiverTimeouts,
    replicate_batch,
    uncommitted::ChargeGuard,
    validate,
    write_path::WritePath,
};
use crate::{
    engine::{ChunkInfo, SpaceClass, WholeChunk},
    node::StorageNode,
    request_limit::RequestSlot,
    stats::StreamGuard,
    upload_queue::QueuedUpload,
};

/// Bounds for how long the response waits for the remaining replicas after the quorum is reached.
/// Within these bounds, it waits for as long as reaching the quorum took. Waiting is worthwhile
/// because a replica that misses the response is recorded only after its node's next heartbeat.
/// That costs an extra Raft log entry, and the chunk appears under-replicated until then.
const STRAGGLER_MIN: Duration = Duration::from_millis(2);
const STRAGGLER_MAX: Duration = Duration::from_millis(20);
/// Maximum time from the last byte of an upload to its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// While other uploads wait for memory, the stall timeout for forwarding a replica is divided by
/// this number, so that a slow node holds this node's memory for less time.
const CONTENDED_STALL_DIVISOR: u32 = 5;
/// The memory for a queued upload stays reserved for the stall timeout divided by this number. An
/// upload whose data arrives later is treated as if it had not queued.
const RESERVATION_STALL_DIVISOR: u32 = 2;

/// Handles `QueueUpload`, with which a client waits for memory before it sends any data. The
/// response stream reports the progress of the queue, and ends when the upload is admitted.
pub(super) async fn queue_upload(
    node: &StorageNode,
    request: Request<Body>,
) -> Result<Response<Body>, RpcError> {
    let requester = Requester::of(request.extensions())?;
    // A queued upload does not count against the credential's limit on concurrent requests.
    // Otherwise a burst of uploads would cause the same client's reads to be refused.
    let place = node.budgets().uploads().enter(requester.uploader_id())?;
    let traffic = super::traffic(&request);
    let stall = node.transfers().stall;
    let mut reader = MessageReader::new(request.into_body());
    let message = stream::read_message::<QueueUploadRequest>(&mut reader);
    let message = ingest::with_stall_timeout(&traffic, stall, message).await?;
    let upload = message.and_then(|message| message.upload);
    let upload = upload
        .ok_or_else(|| RpcError::new(ErrorCode::InvalidArgument, "the request has no upload"))?;
    let chunks = validate::chunks(node, &upload)?;
    requester.check_write(node, "QueueUpload", &upload, &chunks)?;
    let (responses, body) = stream::body(2);
    let hold_time = stall / RESERVATION_STALL_DIVISOR;
    let task = serve_queued(
        place,
        chunks[0].id,
        memory_bytes(&chunks),
        hold_time,
        responses,
    );
    node.tasks().spawn_job(tracing::Span::current(), task);
    Ok(stream::response(body))
}

/// Waits for the turn of an upload, and then keeps its memory for at most `hold_time`.
async fn serve_queued(
    place: QueuedUpload,
    first_chunk: ChunkId,
    bytes: u64,
    hold_time: Duration,
    mut responses: BodySender,
) {
    let admission = place.reserve(first_chunk, bytes);
    let advances = || place.queue().stored();
    let report = QueueUploadResponse { admitted: false };
    let outcome = ingest::wait_in_queue(admission, advances, &mut responses, &report).await;
    let Ok(reservation) = outcome else {
        return tracing::debug!("a queued upload was cancelled");
    };
    let hand_over = async move {
        let admitted = QueueUploadResponse { admitted: true };
        if responses.send_message(&admitted).await.is_ok() {
            // The client drops the stream as soon as it has read `admitted`, so `finish` may fail
            // although the upload is about to arrive. Keep the reservation in either case.
            let _ = responses.finish().await;
            reservation.wait_until_claimed().await;
        }
    };
    if timeout(hold_time, hand_over).await.is_err() {
        tracing::debug!("a queued upload did not use its turn");
    }
}

/// Returns the memory that an upload of `chunks` needs, in bytes.
fn memory_bytes(chunks: &[ChunkInfo]) -> u64 {
    let data_bytes: u64 = chunks.iter().map(|chunk| u64::from(chunk.length)).sum();
    let small = chunks.iter().filter(|c| c.length < PACKED_BYTES_LIMIT);
    data_bytes + (small.count() * ingest::CHUNK_OVERHEAD_BYTES) as u64
}

pub(super) async fn put_chunk(
    writes: &WritePath,
    request: Request<Body>,
) -> Result<Response<Body>, RpcError> {
    let requester = Requester::of(request.extensions())?;
    let traffic = super::traffic(&request);
    let response = handle(writes, &requester, request.into_body(), &traffic)
        .await
        .inspect_err(|error| tracing::debug!(%error, "upload failed"))?;
    Ok(stream::unary_response(&response))
}

async fn handle(
    writes: &WritePath,
    requester: &Requester,
    body: Body,
    traffic: &TrafficCounter,
) -> Result<PutChunkResponse, RpcError> {
    let node = writes.node();
    let _slot = requester.admit(node)?;
    let mut reader = ChunkStreamReader::<PutChunkHeader>::new(body);
    let header =
        ingest::with_stall_timeout(traffic, node.transfers().stall, reader.header()).await?;
    let checked = CheckedUpload::new(writes, requester, "PutChunk", &header.clone().into())?;
    let length = header.length;
    let channels = header
        .forward
        .iter()
        .map(|to| node.peers(checked.class).get(&to.address))
        .collect::<Result<Vec<_>, _>>()?;
    let budget = node.budgets().uploads().budget();
    let permit = match checked.class {
        IoClass::Client => checked.acquire_memory(node, requester).await?,
        // The upload comes from a background job, which has already reserved memory for its chunk.
        // It takes none from the upload budget, because it may wait long for the disk, and clients
        // would lack that memory meanwhile.
        _ => budget.force(0),
    };
    let limiter = SlowSenderLimiter::new(node, budget, permit.downgrade());
    let receiver = ChunkReceiver::new(&mut reader, traffic, length, node.transfers().stall);
    let mut upload = PrimaryUpload::new(writes, checked)?;
    let queues = upload.start_stream(header, channels, Arc::new(permit))?;
    upload.receive(receiver, queues, limiter).await?;
    upload.finish(requester).await
}

/// Uploads a chunk that this node has produced, with this node as the primary.
pub(crate) async fn put_own_chunk(
    writes: &WritePath,
    header: PutChunkHeader,
    data: Bytes,
) -> Result<PutChunkResponse, RpcError> {
    let requester = &Requester::StorageNode;
    if header.length < PACKED_BYTES_LIMIT {
        let upload = BatchUpload::admit(writes, requester, header.into(), data.len()).await?;
        return upload.store(data).await;
    }
    let traffic = TrafficCounter::default();
    let body = stream::buffered_body(&header, data, &traffic);
    handle(writes, requester, body, &traffic).await
}

/// An upload that is valid and authorized, and has been counted against its subvolume's limit on
/// uncommitted data.
struct CheckedUpload {
    chunks: Vec<ChunkInfo>,
    quorum: usize,
    class: IoClass,
    acknowledgement: Option<PendingAcknowledgement>,
    charges: Vec<ChargeGuard>,
}

impl CheckedUpload {
    fn new(
        writes: &WritePath,
        requester: &Requester,
        method: &str,
        request: &PutBatchRequest,
    ) -> Result<Self, RpcError> {
        let node = writes.node();
        let chunks = validate::chunks(node, request)?;
        let quorum = validate::forwards(node.member()?.node, request)?;
        requester.check_write(node, method, request, &chunks)?;
        Ok(Self {
            charges: writes.charge(request.upload_limit, &chunks)?,
            acknowledgement: PendingAcknowledgement::of(node, request),
            class: requester.io_class(request.io_class()),
            chunks,
            quorum,
        })
    }

    async fn acquire_memory(
        &self,
        node: &StorageNode,
        requester: &Requester,
    ) -> Result<MemoryPermit, RpcError> {
        let queue = node.budgets().uploads();
        let bytes = memory_bytes(&self.chunks);
        queue
            .admit(requester.uploader_id(), self.chunks[0].id, bytes)
            .await
    }
}

/// A `PutBatch` request whose data may be received.
pub(super) struct BatchUpload<'a> {
    writes: &'a WritePath,
    requester: &'a Requester,
    request: PutBatchRequest,
    checked: CheckedUpload,
    memory: Arc<MemoryPermit>,
    _slot: RequestSlot,
}

impl<'a> BatchUpload<'a> {
    /// Checks a request that is followed by `data_bytes`, and acquires its memory.
    pub(super) async fn admit(
        writes: &'a WritePath,
        requester: &'a Requester,
        request: PutBatchRequest,
        data_bytes: usize,
    ) -> Result<Self, RpcError> {
        let slot = requester.admit(writes.node())?;
        validate::batch_size(slice::from_ref(&request), data_bytes)?;
        let checked = CheckedUpload::new(writes, requester, "PutBatch", &request)?;
        // Unlike a streamed chunk, a small chunk of a background job takes memory from the upload
        // budget too. These permits are all that limits the queue of the group commit.
        let memory = Arc::new(checked.acquire_memory(writes.node(), requester).await?);
        Ok(Self {
            writes,
            requester,
            request,
            checked,
            memory,
            _slot: slot,
        })
    }

    /// Verifies `data` and stores it on the write quorum.
    pub(super) async fn store(self, data: Bytes) -> Result<PutChunkResponse, RpcError> {
        let writes = self.writes;
        let chunks = ingest::split_batch(writes.node(), &self.checked.chunks, data.clone())?;
        let mut upload = PrimaryUpload::new(writes, self.checked)?;
        let commits = writes.commits(upload.class);
        upload.start_batch(commits, chunks, self.request, data, self.memory)?;
        upload.finish(self.requester).await
    }
}

/// Result of storing the chunks of an upload on one node.
struct ReplicaOutcome {
    node: NodeId,
    /// On success, the node's acknowledgement for the client.
    result: Result<Bytes, RpcError>,
}

struct PrimaryUpload {
    node: Arc<StorageNode>,
    /// Not empty.
    chunks: Vec<ChunkInfo>,
    quorum: usize,
    class: IoClass,
    started_at: Instant,
    outcomes: FuturesUnordered<BoxFuture<'static, ReplicaOutcome>>,
    pending: BTreeSet<NodeId>,
    stored: Vec<(NodeId, Bytes)>,
    failed: Vec<(NodeId, RpcError)>,
    /// One for each chunk, shared with the local write. If the write is never acknowledged, the
    /// replica is deleted when the upload and that write have both dropped the guard.
    guards: Vec<Arc<WriteGuard>>,
    /// Held until the last consumer finishes.
    stream: Arc<StreamGuard>,
    /// Taken by the local write.
    acknowledgement: Option<PendingAcknowledgement>,
    charges: Vec<ChargeGuard>,
}

impl PrimaryUpload {
    fn new(writes: &WritePath, checked: CheckedUpload) -> Result<Self, RpcError> {
        Ok(Self {
            node: writes.node().clone(),
            guards: writes.begin(&checked.chunks)?,
            chunks: checked.chunks,
            quorum: checked.quorum,
            class: checked.class,
            acknowledgement: checked.acknowledgement,
            charges: checked.charges,
            started_at: Instant::now(),
            outcomes: FuturesUnordered::new(),
            pending: BTreeSet::new(),
            stored: Vec::new(),
            failed: Vec::new(),
            stream: Arc::new(writes.node().stats().stream_guard()),
        })
    }

    /// Starts storing small chunks, which are concatenated in `data`, on every node.
    fn start_batch(
        &mut self,
        commits: &Arc<CommitQueue>,
        chunks: Vec<WholeChunk>,
        request: PutBatchRequest,
        data: Bytes,
        memory: Arc<MemoryPermit>,
    ) -> Result<(), RpcError> {
        let member = self.node.member()?;
        let class = self.class;
        let write = commits.store(chunks, &self.guards, &memory);
        let write = store_locally(write, self.acknowledgement.take(), self.guards.clone());
        self.add_replica(member.node, write);
        for to in request.forward {
            let target = NodeId(to.node_id);
            let limit = request.upload_limit;
            let request = PutBatchRequest {
                // Copy the capability, because the original is a slice of the request's buffer and
                // would keep the whole buffer alive.
                capability: Bytes::copy_from_slice(&to.capability),
                ..replicate_batch::request(member.cluster, target, class, limit, &self.chunks)
            };
            let node = self.node.clone();
            let data = data.clone();
            let memory = memory.clone();
            let address = to.address;
            self.add_replica(target, async move {
                let policy = receiver_timeouts(&node, class);
                let send = node
                    .replicator(class)
                    .send(&address, request, data, policy, || drop(memory));
                send.await
                    .map_err(|error| forward_error(&node, target, &address, error))
            });
        }
        Ok(())
    }

    /// Spawns a consumer for every replica of a streamed chunk, and returns their queues.
    fn start_stream(
        &mut self,
        mut header: PutChunkHeader,
        channels: Vec<Channel>,
        memory: Arc<MemoryPermit>,
    ) -> Result<Vec<mpsc::Sender<Batch>>, RpcError> {
        let capacity = queue_length(header.length);
        let (sender, queue) = mpsc::channel(capacity);
        let mut queues = vec![sender];
        let node = self.node.clone();
        let info = self.chunks[0].clone();
        let guard = self.guards[0].clone();
        let permit = memory.clone();
        let class = self.class;
        let write = async move {
            let space = SpaceClass::Regular;
            ingest::write_local(&node, info, space, class, queue, &guard, permit).await
        };
        let write = store_locally(write, self.acknowledgement.take(), self.guards.clone());
        self.spawn_replica(self.node.member()?.node, write);
        for (to, channel) in std::mem::take(&mut header.forward)
            .into_iter()
            .zip(channels)
        {
            let target = NodeId(to.node_id);
            let header = PutChunkHeader {
                write_quorum: 1,
                node_id: to.node_id,
                capability: to.capability.clone(),
                may_use_reserve: false,
                io_class: class.into(),
                ..header.clone()
            };
            let (sender, queue) = mpsc::channel(capacity);
            queues.push(sender);
            let node = self.node.clone();
            let replica = forward_stream(node, to, channel, header, queue, memory.clone());
            self.spawn_replica(target, replica);
        }
        Ok(queues)
    }

    /// Adds the future that stores the replicas on `node`. The future is not spawned, so it makes
    /// progress only while the upload polls for outcomes.
    fn add_replica(
        &mut self,
        node: NodeId,
        store: impl Future<Output = Result<Bytes, RpcError>> + Send + 'static,
    ) {
        self.pending.insert(node);
        let outcome = store.map(move |result| ReplicaOutcome { node, result });
        self.outcomes.push(Box::pin(outcome));
    }

    /// Like [`Self::add_replica`], in a task that outlives a cancelled upload.
    fn spawn_replica(
        &mut self,
        node: NodeId,
        store: impl Future<Output = Result<Bytes, RpcError>> + Send + 'static,
    ) {
        let (sender, result) = oneshot::channel();
        let stream = self.stream.clone();
        self.node.tasks().spawn(request_id::propagate(async move {
            // Sending fails if the upload has failed or the client has disconnected, and nobody
            // needs the result then.
            let _ = sender.send(store.await);
            drop(stream);
        }));
        self.add_replica(node, async {
            result.await.map_err(|_| {
                RpcError::new(ErrorCode::Internal, "the task of the replica was aborted")
            })?
        });
    }

    /// Waits for the quorum and builds the response, with the receipts for `requester`.
    async fn finish(mut self, requester: &Requester) -> Result<PutChunkResponse, RpcError> {
        self.collect().await;
        if self.stored.len() < self.quorum {
            return self.quorum_failure_response();
        }
        failpoint::hit(Failpoint::QuorumStored);
        self.node.budgets().uploads().record_stored();
        let mut response = self.response();
        for (chunk, guard) in self.chunks.iter().zip(&self.guards) {
            guard.mark_acknowledged();
            let receipt = requester.receipt(&self.node, chunk.id);
            response.capabilities.push(capability_to_wire(receipt));
        }
        if !self.pending.is_empty() {
            self.charges.clear();
            let node = self.node.clone();
            node.tasks()
                .spawn(request_id::propagate(self.finish_late()));
        }
        Ok(response)
    }

    /// Forwards the data until it is complete or the quorum is unreachable.
    async fn receive(
        &mut self,
        receiver: ChunkReceiver<'_>,
        queues: Vec<mpsc::Sender<Batch>>,
        limiter: SlowSenderLimiter<'_>,
    ) -> Result<(), RpcError> {
        let receiver = fan_out(receiver, queues, limiter);
        let mut receiver = std::pin::pin!(receiver);
        loop {
            tokio::select! {
                biased;
                Some(outcome) = self.outcomes.next() => {
                    self.record(outcome);
                    if self.is_quorum_unreachable() {
                        return Ok(());
                    }
                }
                received = &mut receiver => return received,
            }
        }
    }

    /// Waits until the quorum is reached, unreachable or timed out.
    async fn collect(&mut self) {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while self.stored.len() < self.quorum {
            if self.is_quorum_unreachable() {
                return;
            }
            match timeout_at(deadline, self.outcomes.next()).await {
                Ok(Some(outcome)) => self.record(outcome),
                Ok(None) | Err(_) => {
                    let error = RpcError::new(
                        ErrorCode::TimedOut,
                        "timed out waiting for the replica to become durable",
                    );
                    self.failed.extend(
                        std::mem::take(&mut self.pending)
                            .into_iter()
                            .map(|node| (node, error.clone())),
                    );
                }
            }
        }
        let straggler_deadline = Instant::now()
            + self
                .started_at
                .elapsed()
                .clamp(STRAGGLER_MIN, STRAGGLER_MAX);
        while !self.pending.is_empty()
            && let Ok(Some(outcome)) = timeout_at(straggler_deadline, self.outcomes.next()).await
        {
            self.record(outcome);
        }
    }

    fn record(&mut self, outcome: ReplicaOutcome) {
        self.pending.remove(&outcome.node);
        match outcome.result {
            Ok(acknowledgement) => self.stored.push((outcome.node, acknowledgement)),
            Err(error) => self.failed.push((outcome.node, error)),
        }
    }

    fn is_quorum_unreachable(&self) -> bool {
        self.stored.len() + self.pending.len() < self.quorum
    }

    /// Builds the response for a failed quorum. The response lists the failed nodes, so that the
    /// client's retry avoids those nodes rather than the primary. Returns an error instead if every
    /// failed node rejected the data as corrupt, or every one as conflicting with an existing
    /// chunk.
    fn quorum_failure_response(self) -> Result<PutChunkResponse, RpcError> {
        let mut message = format!(
            "stored only {} of {} required replicas of chunk {}",
            self.stored.len(),
            self.quorum,
            self.chunks[0].id
        );
        for (node, error) in &self.failed {
            let _ = write!(message, "; node {node}: {error}");
        }
        let mut codes = self.failed.iter().map(|(_, error)| error.code);
        let common_code = codes
            .next()
            .filter(|code| codes.all(|other| other == *code));
        if let Some(code @ (ErrorCode::Corrupt | ErrorCode::AlreadyExists)) = common_code {
            return Err(RpcError::new(code, message));
        }
        tracing::debug!(message, "upload failed");
        Ok(self.response())
    }

    fn response(&self) -> PutChunkResponse {
        PutChunkResponse {
            stored: self.stored.iter().map(|(node, _)| node.0).collect(),
            acknowledgements: self.stored.iter().map(|(_, proof)| proof.clone()).collect(),
            failed: self
                .failed
                .iter()
                .map(|(node, error)| ReplicaFailure {
                    node_id: node.0,
                    code: error.code as u32,
                    message: error.message.clone(),
                })
                .collect(),
            pending: self.pending.iter().map(|node| node.0).collect(),
            capabilities: Vec::new(),
            busy: self.node.budgets().uploads().budget().is_contended(),
        }
    }

    /// Completes the replicas that are pending after the response, and logs their failures.
    async fn finish_late(mut self) {
        while let Some(ReplicaOutcome { node, result }) = self.outcomes.next().await {
            match result {
                Ok(_) => failpoint::hit(Failpoint::LateReplicaStored),
                Err(error) => {
                    tracing::info!(chunk = %self.chunks[0].id, %node, %error, "a late replica failed; repair will replace it");
                }
            }
        }
    }
}

/// Sends each piece of the chunk that arrives (a `Batch`, unrelated to `PutBatch`) to every
/// consumer's queue, until the stream ends.
async fn fan_out(
    mut receiver: ChunkReceiver<'_>,
    queues: Vec<mpsc::Sender<Batch>>,
    mut limiter: SlowSenderLimiter<'_>,
) -> Result<(), RpcError> {
    while let Some(batch) = limiter.next(&mut receiver, &queues).await? {
        // A queue can hold the whole chunk, so sending fails only if the consumer has exited. The
        // consumer's result then reports the cause.
        for queue in &queues {
            let _ = queue.try_send(batch.clone());
        }
    }
    Ok(())
}

async fn store_locally(
    write: impl Future<Output = Result<(), RpcError>>,
    acknowledgement: Option<PendingAcknowledgement>,
    guards: Vec<Arc<WriteGuard>>,
) -> Result<Bytes, RpcError> {
    write.await?;
    failpoint::hit(Failpoint::PrimaryStored);
    let issued = acknowledgement.map(|pending| pending.issue(&guards));
    Ok(issued.unwrap_or_default())
}

/// Streams a replica to another node. Releases the memory when that node has acknowledged all data.
async fn forward_stream(
    node: Arc<StorageNode>,
    to: ForwardTo,
    channel: Channel,
    header: PutChunkHeader,
    queue: mpsc::Receiver<Batch>,
    memory: Arc<MemoryPermit>,
) -> Result<Bytes, RpcError> {
    let length = header.length;
    let memory = Mutex::new(Some(memory));
    let on_progress = |received| {
        if received >= length {
            ingest::release_memory(&memory);
        }
    };
    let policy = receiver_timeouts(&node, header.io_class());
    let result = replicate::send(channel, header, queue, policy, on_progress).await;
    result.map_err(|error| forward_error(&node, NodeId(to.node_id), &to.address, error))
}

fn receiver_timeouts(node: &StorageNode, class: IoClass) -> ReceiverTimeouts<'_> {
    let timeout = node.transfers().stall;
    let contended = (
        node.budgets().uploads().budget(),
        timeout / CONTENDED_STALL_DIVISOR,
    );
    ReceiverTimeouts {
        timeout,
        contended: (class == IoClass::Client).then_some(contended),
    }
}

/// Adds the address to the error of a replica, and reports `target` if it is unreachable.
fn forward_error(node: &StorageNode, target: NodeId, address: &str, error: RpcError) -> RpcError {
    if error.code == ErrorCode::Indeterminate && node.changes().record_unreachable(target) {
        tracing::info!(node = %target, %address, %error, "storage node is unreachable");
    }
    RpcError::new(error.code, format!("{address}: {}", error.message))
}
