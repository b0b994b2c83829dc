//! PutChunk: this node is the primary of an upload.
//!
//! ```text
//!            ┌───────── Receiving ──────────┐ all bytes came ┌────────────┐ quorum durable ┌──────────┐
//!  header ──►│ bytes go to the disk and all │───────────────►│ Collecting │───────────────►│ answered │─► late copies:
//!            │ replicas as they arrive      │                └────────────┘                └──────────┘   CommitChunk
//!            └──────────────────────────────┘                      │      (and a moment for the others)
//!               │ client gone, bad bytes  │ too few copies left    │ the same, or too late
//!               ▼                         ▼                        ▼
//!           every consumer drops it    own copy removed, the answer names every node that failed
//! ```
//!
//! The consumers (the local disk and the replicas) are tasks of their own, so a client that goes away after its last
//! byte does not stop them. Copies of a failed upload on other nodes are unknown to metadata, and are deleted after
//! their next inventory.

use std::{collections::BTreeSet, fmt::Write as _, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{
    ErrorCode, NodeId,
    crash::{self, Point},
};
use dfs_proto::{
    status::RpcError,
    stream::{self, Reader},
    traffic::Traffic,
    v1::{ChunkReceipt, ForwardTo, PutChunkHeader, PutChunkResponse, ReplicaFailure},
};
use http::Response;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};
use tonic::{body::Body, transport::Channel};

use super::check;
use crate::{
    budget::Grant,
    engine::ChunkFacts,
    ingest::{self, Batch, Feed, Thrift, queue_length},
    node::{Node, StreamMark},
    replicate::{self, StallRule},
    writes::WriteMark,
};

/// The answer waits a moment for copies beyond the quorum: as long as the quorum took, but no longer than this. If a
/// copy is reported later, this costs a call and an entry in the metadata log, and the chunk seems to lack a copy until
/// then.
const STRAGGLER_MAX: Duration = Duration::from_millis(20);

pub(super) async fn put_chunk(node: Arc<Node>, body: Body, traffic: Traffic) -> Response<Body> {
    match handle(&node, body, &traffic).await {
        Ok(response) => stream::unary_response(&response),
        Err(error) => {
            tracing::debug!(%error, "an upload failed");
            stream::error_response(error)
        }
    }
}

async fn handle(
    node: &Arc<Node>,
    body: Body,
    traffic: &Traffic,
) -> Result<PutChunkResponse, RpcError> {
    let mut reader = Reader::<PutChunkHeader>::new(body);
    let header = ingest::arrival(traffic, node.limits.stall, reader.header()).await?;
    let facts = check::put_header(node, &header)?;
    let quorum = check::forwards(node.member()?.node, &header)?;
    let channels = header
        .forward
        .iter()
        .map(|to| node.peers.get(&to.address))
        .collect::<Result<Vec<_>, _>>()?;
    let grant = node.budgets.uploads.take(facts.length as usize).await?;
    let thrift = Thrift::new(&node.budgets.uploads, grant.lent());
    let held = Holding {
        memory: Arc::new(grant),
        _mark: Arc::new(node.stream_mark()),
    };
    let (upload, queues) = Upload::start(node, facts, quorum, header, channels, held)?;
    upload.run(&mut reader, traffic, queues, thrift).await
}

/// What an upload holds until its last consumer is done. The memory is released earlier, when all consumers have the
/// bytes.
#[derive(Clone)]
struct Holding {
    memory: Arc<Grant>,
    _mark: Arc<StreamMark>,
}

/// Outcome of one copy.
struct Outcome {
    node: NodeId,
    result: Result<(), RpcError>,
}

struct Upload {
    node: Arc<Node>,
    facts: ChunkFacts,
    quorum: usize,
    outcomes: mpsc::Receiver<Outcome>,
    pending: BTreeSet<NodeId>,
    stored: Vec<NodeId>,
    failed: Vec<(NodeId, RpcError)>,
    /// Shared with the task that writes the local copy. If the write is not acknowledged, the copy is removed when both
    /// are done.
    mark: Arc<WriteMark>,
}

impl Upload {
    /// Starts a consumer for every copy.
    fn start(
        node: &Arc<Node>,
        facts: ChunkFacts,
        quorum: usize,
        header: PutChunkHeader,
        channels: Vec<Channel>,
        held: Holding,
    ) -> Result<(Self, Vec<mpsc::Sender<Batch>>), RpcError> {
        let own = node.member()?.node;
        let mark = Arc::new(WriteMark::begin(node, facts.id)?);
        let (outcome, outcomes) = mpsc::channel(1 + channels.len());
        let mut queues = Vec::with_capacity(1 + channels.len());
        let mut pending = BTreeSet::from([own]);
        let mut queue = || {
            let (tx, rx) = mpsc::channel(queue_length(facts.length));
            queues.push(tx);
            rx
        };
        let local = queue();
        node.tasks.spawn({
            let node = node.clone();
            let facts = facts.clone();
            let outcome = outcome.clone();
            let mark = mark.clone();
            let Holding {
                memory,
                _mark: stream,
            } = held.clone();
            async move {
                let result = ingest::write_local(&node, facts, local, &mark, memory)
                    .await
                    .map(drop);
                if result.is_ok() {
                    crash::point(Point::PrimaryStored);
                }
                let _ = outcome.send(Outcome { node: own, result }).await;
                drop(stream);
            }
        });
        for (to, channel) in header.forward.iter().zip(channels) {
            pending.insert(NodeId(to.node_id));
            let header = PutChunkHeader {
                forward: vec![],
                write_quorum: 1,
                node_id: to.node_id,
                ..header.clone()
            };
            let Holding {
                memory,
                _mark: mark,
            } = held.clone();
            let copy = forward(node.clone(), to.clone(), channel, header, queue(), memory);
            let outcome = outcome.clone();
            node.tasks.spawn(async move {
                let _ = outcome.send(copy.await).await;
                drop(mark);
            });
        }
        let stored = vec![];
        let failed = vec![];
        let upload = Self {
            node: node.clone(),
            facts,
            quorum,
            outcomes,
            pending,
            stored,
            failed,
            mark,
        };
        Ok((upload, queues))
    }

    /// Reads the bytes, waits for the quorum and answers.
    async fn run(
        mut self,
        reader: &mut Reader<PutChunkHeader>,
        traffic: &Traffic,
        queues: Vec<mpsc::Sender<Batch>>,
        thrift: Thrift<'_>,
    ) -> Result<PutChunkResponse, RpcError> {
        let since = Instant::now();
        self.receive(reader, traffic, queues, thrift).await?;
        self.collect(since).await;
        if self.stored.len() < self.quorum {
            return self.failure();
        }
        crash::point(Point::QuorumStored);
        self.mark.acknowledged();
        Ok(self.answer())
    }

    /// Passes on the bytes until all have come, or the quorum cannot be reached.
    async fn receive(
        &mut self,
        reader: &mut Reader<PutChunkHeader>,
        traffic: &Traffic,
        queues: Vec<mpsc::Sender<Batch>>,
        thrift: Thrift<'_>,
    ) -> Result<(), RpcError> {
        let feed = pass_on(
            Feed::new(reader, traffic, self.facts.length, self.node.limits.stall),
            queues,
            thrift,
        );
        let mut feed = std::pin::pin!(feed);
        loop {
            tokio::select! {
                biased;
                Some(outcome) = self.outcomes.recv() => {
                    self.note(outcome);
                    if self.is_hopeless() {
                        return Ok(());
                    }
                }
                fed = &mut feed => return fed,
            }
        }
    }

    /// Waits until the quorum is reached, or cannot be reached in time.
    async fn collect(&mut self, since: Instant) {
        let deadline = Instant::now() + self.node.limits.answer;
        while self.stored.len() < self.quorum {
            if self.is_hopeless() {
                return;
            }
            match timeout_at(deadline, self.outcomes.recv()).await {
                Ok(Some(outcome)) => self.note(outcome),
                Ok(None) | Err(_) => {
                    let late = || RpcError::new(ErrorCode::TimedOut, "the copy is not durable yet");
                    self.failed.extend(
                        std::mem::take(&mut self.pending)
                            .into_iter()
                            .map(|node| (node, late())),
                    );
                }
            }
        }
        let moment = Instant::now() + since.elapsed().min(STRAGGLER_MAX);
        while !self.pending.is_empty()
            && let Ok(Some(outcome)) = timeout_at(moment, self.outcomes.recv()).await
        {
            self.note(outcome);
        }
    }

    fn note(&mut self, outcome: Outcome) {
        self.pending.remove(&outcome.node);
        match outcome.result {
            Ok(()) => self.stored.push(outcome.node),
            Err(error) => self.failed.push((outcome.node, error)),
        }
    }

    fn is_hopeless(&self) -> bool {
        self.stored.len() + self.pending.len() < self.quorum
    }

    /// The answer if the quorum cannot be reached. It names the nodes that failed, so that the client avoids them, and
    /// not this node, in its next attempt. It is an error if all of them refuse the bytes themselves.
    fn failure(self) -> Result<PutChunkResponse, RpcError> {
        let mut message = format!(
            "only {} of {} copies of chunk {}",
            self.stored.len(),
            self.quorum,
            self.facts.id
        );
        for (node, error) in &self.failed {
            let _ = write!(message, "; node {node}: {error}");
        }
        let mut codes = self.failed.iter().map(|(_, error)| error.code);
        let shared = codes
            .next()
            .filter(|code| codes.all(|other| other == *code));
        if let Some(code @ (ErrorCode::Corrupt | ErrorCode::AlreadyExists)) = shared {
            return Err(RpcError::new(code, message));
        }
        tracing::debug!(message, "an upload failed");
        Ok(self.response())
    }

    fn answer(self) -> PutChunkResponse {
        let response = self.response();
        if !self.pending.is_empty() {
            let node = self.node.clone();
            node.tasks.spawn(self.report_late());
        }
        response
    }

    fn response(&self) -> PutChunkResponse {
        let failure = |(node, error): &(NodeId, RpcError)| ReplicaFailure {
            node_id: node.0,
            code: error.code as u32,
            message: error.message.clone(),
        };
        PutChunkResponse {
            stored: self.stored.iter().map(|node| node.0).collect(),
            failed: self.failed.iter().map(failure).collect(),
            pending: self.pending.iter().map(|node| node.0).collect(),
        }
    }

    /// Reports copies to metadata that became durable after the answer.
    async fn report_late(mut self) {
        while let Some(Outcome { node, result }) = self.outcomes.recv().await {
            match result {
                Ok(()) => {
                    crash::point(Point::LateCopyStored);
                    self.node.outbox.receipt(self.receipt(node));
                }
                Err(error) => {
                    tracing::info!(chunk = %self.facts.id, %node, %error, "a late copy failed; repair makes it");
                }
            }
        }
    }
}

impl Upload {
    fn receipt(&self, node: NodeId) -> ChunkReceipt {
        ChunkReceipt {
            chunk_id: Bytes::copy_from_slice(self.facts.id.as_bytes()),
            length: self.facts.length,
            sha256: Bytes::copy_from_slice(&self.facts.sha256),
            replicas: vec![node.0],
            file_id: Bytes::copy_from_slice(self.facts.file_id.as_bytes()),
        }
    }
}

/// Puts the batches into the queue of every consumer until the stream ends.
async fn pass_on(
    mut feed: Feed<'_>,
    queues: Vec<mpsc::Sender<Batch>>,
    mut thrift: Thrift<'_>,
) -> Result<(), RpcError> {
    while let Some(batch) = thrift.next(&mut feed, &queues).await? {
        // A queue has room for the whole chunk, so this fails only if the consumer has ended. Its outcome says why.
        for queue in &queues {
            let _ = queue.try_send(batch.clone());
        }
    }
    Ok(())
}

/// Sends a copy to another node while its bytes come in `queue`. Releases the memory when that node reports that it has
/// all bytes.
async fn forward(
    node: Arc<Node>,
    to: ForwardTo,
    channel: Channel,
    header: PutChunkHeader,
    queue: mpsc::Receiver<Batch>,
    memory: Arc<Grant>,
) -> Outcome {
    let rule = StallRule {
        patience: node.limits.stall,
        contended: Some((&node.budgets.uploads, node.limits.stall_contended)),
    };
    let target = NodeId(to.node_id);
    let length = header.length;
    let memory = Mutex::new(Some(memory));
    let arrived = |bytes| {
        if bytes >= length {
            ingest::give_back(&memory);
        }
    };
    let result = replicate::send(channel, header, queue, rule, arrived).await.map_err(|error| {
        if error.code == ErrorCode::Indeterminate && node.changes.unreachable(target) {
            tracing::info!(node = %target, address = %to.address, %error, "a storage node is unreachable");
        }
        RpcError::new(error.code, format!("{}: {}", to.address, error.message))
    });
    Outcome {
        node: target,
        result,
    }
}
