//! `PutChunk`: receives an upload as its primary.
//!
//! 1. Receive: data streams to the local volume and to all other replicas as it arrives. If the
//!    client disconnects or the data is corrupt, every consumer discards it.
//! 2. Collect: wait until a write quorum is durable, then briefly for the remaining replicas. If
//!    the quorum becomes unreachable or times out, the local replica is deleted and the response
//!    lists every failed node.
//! 3. Respond, with a capability for the chunk as the receipt. A replica that becomes durable later
//!    is reported in its own node's heartbeat.
//!
//! A small chunk is received whole and verified first. It then goes to the local group commit, and
//! to each other replica as one message.
//!
//! The consumers (the local write and each replica) are separate tasks, so a client that
//! disconnects after its last byte does not cancel them. Remote replicas of a failed upload are
//! orphan chunks, which are deleted after the next full chunk report.

use std::{collections::BTreeSet, fmt::Write as _, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ErrorCode, NodeId, layout::PACKED_BYTES_LIMIT};
use dfs_proto::{
    convert::capability_to_wire,
    status::RpcError,
    v1::{ForwardTo, PutChunkHeader, PutChunkResponse, ReplicaFailure},
};
use dfs_rpc::{
    memory_budget::MemoryPermit,
    request_id,
    stall_timeout::TrafficCounter,
    stream::{self, ChunkStreamReader},
    transport::Channel,
};
use dfs_sys::failpoint::{self, Failpoint};
use http::Response;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tonic::body::Body;

use super::{
    access::Requester,
    group_commit::CommitQueue,
    inflight_writes::WriteGuard,
    ingest::{self, Batch, ChunkReceiver, SlowSenderLimiter, queue_length},
    replicate::{self, ReceiverTimeouts},
    validate,
    write_path::WritePath,
};
use crate::{
    budget::WAIT_LIMIT,
    engine::{ChunkInfo, WholeChunk},
    node::StorageNode,
    stats::StreamGuard,
};

/// Bounds for how long the response waits for replicas beyond the quorum. Within them, it waits for
/// as long as reaching the quorum took. A late replica costs a Raft log entry, and the chunk appears
/// under-replicated until the next heartbeat.
const STRAGGLER_MIN: Duration = Duration::from_millis(2);
const STRAGGLER_MAX: Duration = Duration::from_millis(20);
/// Maximum time from the last byte of an upload to its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// While other uploads wait for memory, the stall timeout of a replica is divided by this.
const CONTENDED_STALL_DIVISOR: u32 = 5;

pub(super) async fn put_chunk(
    writes: &WritePath,
    requester: Requester,
    body: Body,
    traffic: TrafficCounter,
) -> Response<Body> {
    match handle(writes, &requester, body, &traffic).await {
        Ok(response) => stream::unary_response(&response),
        Err(error) => {
            tracing::debug!(%error, "upload failed");
            stream::error_response(error)
        }
    }
}

pub(crate) async fn handle(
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
    let info = validate::put_header(node, &header)?;
    let quorum = validate::forwards(node.member()?.node, &header)?;
    requester.check_write(node, &header, &info)?;
    let _charge = writes.uncommitted().charge(header.upload_limit, &info)?;
    let channels = header
        .forward
        .iter()
        .map(|to| node.peers().get(&to.address))
        .collect::<Result<Vec<_>, _>>()?;
    let permit = node
        .budgets()
        .uploads()
        .acquire_within(info.length.into(), WAIT_LIMIT)
        .await?;
    let limiter = SlowSenderLimiter::new(node, node.budgets().uploads(), permit.downgrade());
    let resources = UploadPermit {
        memory: Arc::new(permit),
        stream: Arc::new(node.stats().stream_guard()),
    };
    let receiver = ChunkReceiver::new(&mut reader, traffic, info.length, node.transfers().stall);
    let id = info.id;
    let upload = if info.length < PACKED_BYTES_LIMIT {
        let chunk = ingest::receive_whole(node, receiver, info.clone(), limiter).await?;
        let mut upload = PrimaryUpload::new(writes, info, quorum, channels.len())?;
        upload.start_small(writes.commits(), chunk, header, channels, resources)?;
        upload
    } else {
        let mut upload = PrimaryUpload::new(writes, info, quorum, channels.len())?;
        let queues = upload.start_large(header, channels, resources)?;
        upload.receive(receiver, queues, limiter).await?;
        upload
    };
    let mut response = upload.finish().await?;
    if response.stored.len() >= quorum {
        response.capability = capability_to_wire(requester.receipt(node, id));
    }
    Ok(response)
}

/// Resources that an upload holds until its last consumer finishes. The memory is released earlier,
/// once all consumers have the data.
struct UploadPermit {
    memory: Arc<MemoryPermit>,
    stream: Arc<StreamGuard>,
}

/// Result of storing one replica.
struct ReplicaOutcome {
    node: NodeId,
    result: Result<(), RpcError>,
}

/// The data for another node's replica.
enum ReplicaData {
    Whole(Bytes),
    Streamed(mpsc::Receiver<Batch>),
}

struct PrimaryUpload {
    node: Arc<StorageNode>,
    info: ChunkInfo,
    quorum: usize,
    started_at: Instant,
    outcome_sender: mpsc::Sender<ReplicaOutcome>,
    outcomes: mpsc::Receiver<ReplicaOutcome>,
    pending: BTreeSet<NodeId>,
    stored: Vec<NodeId>,
    failed: Vec<(NodeId, RpcError)>,
    /// Shared with the local write. If the write is never acknowledged, the replica is deleted when
    /// the upload and that write have both dropped the guard.
    guard: Arc<WriteGuard>,
}

impl PrimaryUpload {
    /// Creates an upload that will be forwarded to `forwards` other nodes.
    fn new(
        writes: &WritePath,
        info: ChunkInfo,
        quorum: usize,
        forwards: usize,
    ) -> Result<Self, RpcError> {
        let guard = Arc::new(writes.inflight().begin(info.id)?);
        let (outcome_sender, outcomes) = mpsc::channel(1 + forwards);
        Ok(Self {
            node: writes.node().clone(),
            info,
            quorum,
            started_at: Instant::now(),
            outcome_sender,
            outcomes,
            pending: BTreeSet::new(),
            stored: Vec::new(),
            failed: Vec::new(),
            guard,
        })
    }

    /// Starts storing a small chunk on every replica.
    fn start_small(
        &mut self,
        commits: &Arc<CommitQueue>,
        chunk: WholeChunk,
        header: PutChunkHeader,
        channels: Vec<Channel>,
        resources: UploadPermit,
    ) -> Result<(), RpcError> {
        let data = chunk.data().clone();
        let memory = resources.memory.clone();
        let write = commits.store(chunk, self.guard.clone(), memory);
        self.spawn_local(write, &resources)?;
        self.spawn_forwards(header, channels, &resources, || {
            ReplicaData::Whole(data.clone())
        });
        Ok(())
    }

    /// Spawns a consumer for every replica of a large chunk, and returns their queues.
    fn start_large(
        &mut self,
        header: PutChunkHeader,
        channels: Vec<Channel>,
        resources: UploadPermit,
    ) -> Result<Vec<mpsc::Sender<Batch>>, RpcError> {
        let capacity = queue_length(self.info.length);
        let (sender, queue) = mpsc::channel(capacity);
        let mut queues = vec![sender];
        let node = self.node.clone();
        let info = self.info.clone();
        let guard = self.guard.clone();
        let memory = resources.memory.clone();
        let write = async move { ingest::write_local(&node, info, queue, &guard, memory).await };
        self.spawn_local(write, &resources)?;
        self.spawn_forwards(header, channels, &resources, || {
            let (sender, queue) = mpsc::channel(capacity);
            queues.push(sender);
            ReplicaData::Streamed(queue)
        });
        Ok(queues)
    }

    fn spawn_local(
        &mut self,
        write: impl Future<Output = Result<(), RpcError>> + Send + 'static,
        resources: &UploadPermit,
    ) -> Result<(), RpcError> {
        self.spawn_replica(self.node.member()?.node, resources, async move {
            write.await?;
            failpoint::hit(Failpoint::PrimaryStored);
            Ok(())
        });
        Ok(())
    }

    fn spawn_forwards(
        &mut self,
        mut header: PutChunkHeader,
        channels: Vec<Channel>,
        resources: &UploadPermit,
        mut data: impl FnMut() -> ReplicaData,
    ) {
        for (to, channel) in std::mem::take(&mut header.forward)
            .into_iter()
            .zip(channels)
        {
            let target = NodeId(to.node_id);
            let header = PutChunkHeader {
                write_quorum: 1,
                node_id: to.node_id,
                capability: Bytes::new(),
                ..header.clone()
            };
            let memory = resources.memory.clone();
            let replica = forward(self.node.clone(), to, channel, header, data(), memory);
            self.spawn_replica(target, resources, replica);
        }
    }

    /// Spawns the task that stores the replica on `node`, so that it outlives the response.
    fn spawn_replica(
        &mut self,
        node: NodeId,
        resources: &UploadPermit,
        store: impl Future<Output = Result<(), RpcError>> + Send + 'static,
    ) {
        self.pending.insert(node);
        let outcomes = self.outcome_sender.clone();
        let stream = resources.stream.clone();
        self.node.tasks().spawn(request_id::propagate(async move {
            let result = store.await;
            // The upload is gone if it has failed or the client has disconnected.
            let _ = outcomes.send(ReplicaOutcome { node, result }).await;
            drop(stream);
        }));
    }

    /// Waits for the quorum and builds the response.
    async fn finish(mut self) -> Result<PutChunkResponse, RpcError> {
        self.collect().await;
        if self.stored.len() < self.quorum {
            return self.quorum_failure_response();
        }
        failpoint::hit(Failpoint::QuorumStored);
        self.guard.mark_acknowledged();
        Ok(self.respond())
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
                Some(outcome) = self.outcomes.recv() => {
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
            match timeout_at(deadline, self.outcomes.recv()).await {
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
            && let Ok(Some(outcome)) = timeout_at(straggler_deadline, self.outcomes.recv()).await
        {
            self.record(outcome);
        }
    }

    fn record(&mut self, outcome: ReplicaOutcome) {
        self.pending.remove(&outcome.node);
        match outcome.result {
            Ok(()) => self.stored.push(outcome.node),
            Err(error) => self.failed.push((outcome.node, error)),
        }
    }

    fn is_quorum_unreachable(&self) -> bool {
        self.stored.len() + self.pending.len() < self.quorum
    }

    /// Builds the response for a failed quorum. The response lists the failed nodes, so that the
    /// client's retry avoids those nodes rather than the primary. Returns an error if every failed
    /// node rejected the data as corrupt or conflicting.
    fn quorum_failure_response(self) -> Result<PutChunkResponse, RpcError> {
        let mut message = format!(
            "stored only {} of {} required replicas of chunk {}",
            self.stored.len(),
            self.quorum,
            self.info.id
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

    fn respond(self) -> PutChunkResponse {
        let response = self.response();
        if !self.pending.is_empty() {
            let node = self.node.clone();
            node.tasks().spawn(request_id::propagate(self.log_late()));
        }
        response
    }

    fn response(&self) -> PutChunkResponse {
        PutChunkResponse {
            stored: self.stored.iter().map(|node| node.0).collect(),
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
            capability: Bytes::new(),
        }
    }

    /// Logs the results of replicas that finish after the response.
    async fn log_late(mut self) {
        drop(self.outcome_sender);
        while let Some(ReplicaOutcome { node, result }) = self.outcomes.recv().await {
            match result {
                Ok(()) => failpoint::hit(Failpoint::LateReplicaStored),
                Err(error) => {
                    tracing::info!(chunk = %self.info.id, %node, %error, "a late replica failed; repair will replace it");
                }
            }
        }
    }
}

/// Sends each batch to every consumer's queue until the stream ends.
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

/// Sends a replica to another node. Releases the memory when that node has acknowledged all data.
async fn forward(
    node: Arc<StorageNode>,
    to: ForwardTo,
    channel: Channel,
    header: PutChunkHeader,
    data: ReplicaData,
    memory: Arc<MemoryPermit>,
) -> Result<(), RpcError> {
    let policy = ReceiverTimeouts {
        timeout: node.transfers().stall,
        contended: Some((
            node.budgets().uploads(),
            node.transfers().stall / CONTENDED_STALL_DIVISOR,
        )),
    };
    let length = header.length;
    let memory = Mutex::new(Some(memory));
    let on_progress = |received| {
        if received >= length {
            ingest::release_memory(&memory);
        }
    };
    let result = match data {
        ReplicaData::Whole(data) => {
            replicate::send_whole(channel, &header, data, policy, on_progress).await
        }
        ReplicaData::Streamed(queue) => {
            replicate::send(channel, header, queue, policy, on_progress).await
        }
    };
    result.map_err(|error| {
        let target = NodeId(to.node_id);
        if error.code == ErrorCode::Indeterminate && node.changes().record_unreachable(target) {
            tracing::info!(node = %target, address = %to.address, %error, "storage node is unreachable");
        }
        RpcError::new(error.code, format!("{}: {}", to.address, error.message))
    })
}
