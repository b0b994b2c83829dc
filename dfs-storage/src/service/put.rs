//! `PutChunk`: receives an upload as its primary.
//!
//! 1. Receive: data streams to the local volume and to all other replicas as it arrives. If the
//!    client disconnects or the data is corrupt, every consumer discards it.
//! 2. Collect: wait until a write quorum is durable, then briefly for the remaining replicas. If
//!    the quorum becomes unreachable or times out, the local replica is deleted and the response
//!    lists every failed node.
//! 3. Respond. A replica that becomes durable later is reported in its own node's heartbeat.
//!
//! The consumers (the local write and each replica) are separate tasks, so a client that
//! disconnects after its last byte does not cancel them. Remote replicas of a failed upload are
//! orphan chunks, which are deleted after the next full chunk report.

use std::{collections::BTreeSet, fmt::Write as _, sync::Arc, time::Duration};

use dfs_common::{ErrorCode, NodeId};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::{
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
use http::Response;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tonic::body::Body;

use super::validate;
use crate::{
    budget::WAIT_LIMIT,
    engine::ChunkInfo,
    node::StorageNode,
    service::{
        inflight_writes::WriteGuard,
        ingest::{self, Batch, ChunkReceiver, SlowSenderLimiter, queue_length},
        replicate::{self, StallPolicy},
    },
    stats::StreamGuard,
};

/// Maximum time that the response waits for replicas beyond the quorum. The wait is also limited to
/// the time that reaching the quorum took. A late replica costs a Raft log entry, and the chunk
/// appears under-replicated until the next heartbeat.
const STRAGGLER_MAX: Duration = Duration::from_millis(20);

pub(super) async fn put_chunk(
    node: Arc<StorageNode>,
    body: Body,
    traffic: TrafficCounter,
) -> Response<Body> {
    match handle(&node, body, &traffic).await {
        Ok(response) => stream::unary_response(&response),
        Err(error) => {
            tracing::debug!(%error, "upload failed");
            stream::error_response(error)
        }
    }
}

pub(crate) async fn handle(
    node: &Arc<StorageNode>,
    body: Body,
    traffic: &TrafficCounter,
) -> Result<PutChunkResponse, RpcError> {
    let mut reader = ChunkStreamReader::<PutChunkHeader>::new(body);
    let header = ingest::with_stall_timeout(traffic, node.limits().stall, reader.header()).await?;
    let info = validate::put_header(node, &header)?;
    let quorum = validate::forwards(node.member()?.node, &header)?;
    let channels = header
        .forward
        .iter()
        .map(|to| node.peers().get(&to.address))
        .collect::<Result<Vec<_>, _>>()?;
    let permit = node
        .budgets()
        .uploads
        .acquire_within(info.length.into(), WAIT_LIMIT)
        .await?;
    let limiter = SlowSenderLimiter::new(&node.budgets().uploads, permit.downgrade());
    let resources = UploadPermit {
        memory: Arc::new(permit),
        _stream: Arc::new(node.stats().stream_guard()),
    };
    let (upload, queues) = PrimaryUpload::start(node, info, quorum, header, channels, resources)?;
    upload.run(&mut reader, traffic, queues, limiter).await
}

/// Resources that an upload holds until its last consumer finishes. The memory is released earlier,
/// once all consumers have the data.
#[derive(Clone)]
struct UploadPermit {
    memory: Arc<MemoryPermit>,
    _stream: Arc<StreamGuard>,
}

/// Result of storing one replica.
struct ReplicaOutcome {
    node: NodeId,
    result: Result<(), RpcError>,
}

struct PrimaryUpload {
    node: Arc<StorageNode>,
    info: ChunkInfo,
    quorum: usize,
    outcomes: mpsc::Receiver<ReplicaOutcome>,
    pending: BTreeSet<NodeId>,
    stored: Vec<NodeId>,
    failed: Vec<(NodeId, RpcError)>,
    /// Shared with the local write task. If the write is never acknowledged, the replica is deleted
    /// when the upload and that task have both dropped the guard.
    guard: Arc<WriteGuard>,
}

impl PrimaryUpload {
    /// Spawns a consumer for every replica.
    fn start(
        node: &Arc<StorageNode>,
        info: ChunkInfo,
        quorum: usize,
        header: PutChunkHeader,
        channels: Vec<Channel>,
        resources: UploadPermit,
    ) -> Result<(Self, Vec<mpsc::Sender<Batch>>), RpcError> {
        let local_node = node.member()?.node;
        let guard = Arc::new(WriteGuard::begin(node, info.id)?);
        let (outcome_tx, outcomes) = mpsc::channel(1 + channels.len());
        let mut queues = Vec::with_capacity(1 + channels.len());
        let mut pending = BTreeSet::from([local_node]);
        let mut queue = || {
            let (tx, rx) = mpsc::channel(queue_length(info.length));
            queues.push(tx);
            rx
        };
        let local_queue = queue();
        node.tasks().spawn(request_id::propagate({
            let node = node.clone();
            let info = info.clone();
            let outcome_tx = outcome_tx.clone();
            let guard = guard.clone();
            let UploadPermit {
                memory,
                _stream: stream,
            } = resources.clone();
            async move {
                let result = ingest::write_local(&node, info, local_queue, &guard, memory)
                    .await
                    .map(drop);
                if result.is_ok() {
                    failpoint::hit(Failpoint::PrimaryStored);
                }
                let _ = outcome_tx
                    .send(ReplicaOutcome {
                        node: local_node,
                        result,
                    })
                    .await;
                drop(stream);
            }
        }));
        for (to, channel) in header.forward.iter().zip(channels) {
            pending.insert(NodeId(to.node_id));
            let header = PutChunkHeader {
                forward: vec![],
                write_quorum: 1,
                node_id: to.node_id,
                ..header.clone()
            };
            let UploadPermit {
                memory,
                _stream: guard,
            } = resources.clone();
            let replica = forward(node.clone(), to.clone(), channel, header, queue(), memory);
            let outcome_tx = outcome_tx.clone();
            node.tasks().spawn(request_id::propagate(async move {
                let _ = outcome_tx.send(replica.await).await;
                drop(guard);
            }));
        }
        let stored = vec![];
        let failed = vec![];
        let upload = Self {
            node: node.clone(),
            info,
            quorum,
            outcomes,
            pending,
            stored,
            failed,
            guard,
        };
        Ok((upload, queues))
    }

    /// Receives the data, waits for the quorum and builds the response.
    async fn run(
        mut self,
        reader: &mut ChunkStreamReader<PutChunkHeader>,
        traffic: &TrafficCounter,
        queues: Vec<mpsc::Sender<Batch>>,
        limiter: SlowSenderLimiter<'_>,
    ) -> Result<PutChunkResponse, RpcError> {
        let started_at = Instant::now();
        self.receive(reader, traffic, queues, limiter).await?;
        self.collect(started_at).await;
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
        reader: &mut ChunkStreamReader<PutChunkHeader>,
        traffic: &TrafficCounter,
        queues: Vec<mpsc::Sender<Batch>>,
        limiter: SlowSenderLimiter<'_>,
    ) -> Result<(), RpcError> {
        let receiver = fan_out(
            ChunkReceiver::new(reader, traffic, self.info.length, self.node.limits().stall),
            queues,
            limiter,
        );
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
    async fn collect(&mut self, started_at: Instant) {
        let deadline = Instant::now() + self.node.limits().response;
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
        let straggler_deadline = Instant::now() + started_at.elapsed().min(STRAGGLER_MAX);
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
        }
    }

    /// Logs the results of replicas that finish after the response.
    async fn log_late(mut self) {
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

/// Sends a replica to another node as its data arrives in `queue`. Releases the memory when that
/// node has acknowledged all data.
async fn forward(
    node: Arc<StorageNode>,
    to: ForwardTo,
    channel: Channel,
    header: PutChunkHeader,
    queue: mpsc::Receiver<Batch>,
    memory: Arc<MemoryPermit>,
) -> ReplicaOutcome {
    let policy = StallPolicy {
        timeout: node.limits().stall,
        contended: Some((&node.budgets().uploads, node.limits().stall_contended)),
    };
    let target = NodeId(to.node_id);
    let length = header.length;
    let memory = Mutex::new(Some(memory));

    let result = replicate::send(channel, header, queue, policy, |bytes| { if bytes >= length { ingest::release_memory(&memory); } }).await.map_err(|error| {
        if error.code == ErrorCode::Indeterminate && node.changes().record_unreachable(target) {
            tracing::info!(node = %target, address = %to.address, %error, "storage node is unreachable");
        }
        RpcError::new(error.code, format!("{}: {}", to.address, error.message))
    });
    ReplicaOutcome {
        node: target,
        result,
    }
}
