//! Executes compaction jobs: concatenates slices of existing chunks into a new chunk.
//!
//! A job reads the source chunks, from this node if possible, and uploads the new chunk with this
//! node as the primary. The leader then sends the job to a second node for verification: that node
//! derives the chunk again and compares it with the stored replicas. Local reads and the upload call
//! the RPC handlers directly, so they are checked, limited and reported like those of a client.
//!
//! A node can forge the block checksums that it sends, and could mislead both the writer and the
//! verifier. Data from another node is therefore used only if it matches the SHA-256 in the
//! metadata, or if two nodes return the same bytes.
//!
//! Heartbeats carry the results. Nothing is persisted: if a result is lost, the new chunk is an
//! orphan and the leader plans the job again.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{
    ChunkId, ChunkRef, ChunkSlice, ErrorCode, NodeId, UploadId,
    checksum::{self, BLOCK_BYTES, BlockVerifier, Sha256},
    credential::Capability,
    layout::CHUNK_SIZE_MAX,
};
use dfs_proto::{
    convert::{self, id_bytes},
    status::RpcError,
    v1::{self, compaction_result::Outcome},
};
use dfs_rpc::{
    memory_budget::MemoryBudget,
    stream::{self, ChunkStreamReader, StreamItem},
};
use dfs_sys::failpoint::{self, Failpoint};
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::{
    budget::WAIT_LIMIT,
    node::StorageNode,
    service::{access::Requester, get, put, write_path::WritePath},
};

/// Maximum number of running jobs and unreported results. The leader assigns fewer.
const JOBS_MAX: usize = 16;
/// Maximum number of concurrent source reads per job.
const READS_MAX: usize = 8;
/// Memory for the concurrent reads of a job, unless a single read needs more.
const READ_BYTES_MIN: u64 = 1 << 20;
const GET_CHUNK_PATH: &str = "/dfs.v1.StorageService/GetChunk";

enum CompactionState {
    Running,
    Finished(Outcome),
}

/// Runs compaction jobs, and keeps their results until a heartbeat has delivered them.
pub(crate) struct CompactionRunner {
    writes: Arc<WritePath>,
    jobs: Arc<Mutex<BTreeMap<u64, CompactionState>>>,
}

impl CompactionRunner {
    pub(crate) fn new(writes: Arc<WritePath>) -> Self {
        Self {
            writes,
            jobs: Arc::default(),
        }
    }

    /// Starts jobs. The leader cancels those that do not fit, because no heartbeat lists them.
    pub(crate) fn submit(&self, new_jobs: Vec<v1::CompactionJob>) {
        for job in new_jobs {
            let id = job.job_id;
            {
                let mut jobs = self.jobs.lock();
                if jobs.len() >= JOBS_MAX || jobs.contains_key(&id) {
                    continue;
                }
                jobs.insert(id, CompactionState::Running);
            }
            let writes = Arc::clone(&self.writes);
            let jobs = Arc::clone(&self.jobs);
            let span = tracing::error_span!(parent: None, "compaction", job = id);
            self.writes.node().tasks().spawn_job(span, async move {
                let outcome = execute(&writes, job).await;
                jobs.lock().insert(id, CompactionState::Finished(outcome));
                writes.node().changes().wake();
            });
        }
    }

    /// Adds the running jobs and the results to a heartbeat.
    pub(crate) fn report(&self, heartbeat: &mut v1::HeartbeatRequest) {
        for (id, state) in self.jobs.lock().iter() {
            match state {
                CompactionState::Running => heartbeat.compacting.push(*id),
                CompactionState::Finished(outcome) => {
                    heartbeat.compacted.push(v1::CompactionResult {
                        job_id: *id,
                        outcome: Some(outcome.clone()),
                    })
                }
            }
        }
    }

    /// Forgets the results in a heartbeat to which the leader has responded.
    pub(crate) fn acknowledge(&self, heartbeat: &v1::HeartbeatRequest) {
        let mut jobs = self.jobs.lock();
        for result in &heartbeat.compacted {
            jobs.remove(&result.job_id);
        }
    }
}

async fn execute(writes: &WritePath, wire: v1::CompactionJob) -> Outcome {
    let lease = Duration::from_millis(wire.lease_ms);
    let work = async { CompactionTask::parse(wire)?.run(writes).await };
    let result = timeout(lease, work).await.unwrap_or_else(|_| {
        Err(RpcError::new(
            ErrorCode::TimedOut,
            "the compaction lease expired",
        ))
    });
    match result {
        Ok(chunk) => {
            failpoint::hit(Failpoint::CompactionStored);
            Outcome::Chunk((&chunk).into())
        }
        Err(error) => {
            tracing::info!(%error, "compaction failed");
            Outcome::Error(error.into())
        }
    }
}

/// The part of one source chunk that a job reads.
struct SourceRead {
    chunk: ChunkRef,
    /// The smallest block-aligned range of the chunk that contains all slices.
    range: Range<u32>,
    /// The slices, each with its offset in the new chunk.
    slices: Vec<(usize, ChunkSlice)>,
}

impl SourceRead {
    fn add(&mut self, destination: usize, slice: ChunkSlice) {
        let block = BLOCK_BYTES as u32;
        let start = slice.offset / block * block;
        let end = (slice.offset + slice.length)
            .next_multiple_of(block)
            .min(self.chunk.length);
        self.range = if self.slices.is_empty() {
            start..end
        } else {
            self.range.start.min(start)..self.range.end.max(end)
        };
        self.slices.push((destination, slice));
    }
}

/// What a job does with the chunk that it has derived.
#[derive(Clone, Copy)]
enum CompactionAction {
    Upload,
    Verify,
}

/// A validated compaction job.
struct CompactionTask {
    action: CompactionAction,
    upload_id: UploadId,
    /// Length of the new chunk in bytes.
    length: usize,
    reads: Vec<SourceRead>,
    targets: Vec<NodeId>,
    write_quorum: u32,
    addresses: BTreeMap<NodeId, String>,
}

impl CompactionTask {
    fn parse(wire: v1::CompactionJob) -> Result<Self, RpcError> {
        let chunks = wire
            .sources
            .into_iter()
            .map(ChunkRef::try_from)
            .collect::<Result<Vec<_>, _>>()?;
        if chunks.iter().any(|chunk| chunk.length > CHUNK_SIZE_MAX) {
            return Err(malformed("a source exceeds the maximum chunk size"));
        }
        let mut reads = BTreeMap::new();
        let mut length = 0;
        for slice in wire.slices.into_iter().map(ChunkSlice::from) {
            if !slice.is_within(&chunks) {
                return Err(malformed("a slice exceeds its chunk"));
            }
            let read = reads.entry(slice.chunk).or_insert_with(|| SourceRead {
                chunk: chunks[slice.chunk as usize].clone(),
                range: 0..0,
                slices: Vec::new(),
            });
            read.add(length, slice);
            length += slice.length as usize;
        }
        if !(1..=CHUNK_SIZE_MAX as usize).contains(&length) {
            return Err(malformed("the new chunk would be empty or too long"));
        }
        let addresses = wire
            .nodes
            .into_iter()
            .map(|node| (NodeId(node.node_id), node.address));
        Ok(Self {
            action: if wire.verify {
                CompactionAction::Verify
            } else {
                CompactionAction::Upload
            },
            upload_id: convert::upload_id(&wire.upload_id)?,
            length,
            reads: reads.into_values().collect(),
            targets: wire.targets.into_iter().map(NodeId).collect(),
            write_quorum: wire.write_quorum,
            addresses: addresses.collect(),
        })
    }

    fn address(&self, node: NodeId) -> Result<&str, RpcError> {
        let address = self.addresses.get(&node).map(String::as_str);
        address.ok_or_else(|| malformed("the address of a node is missing"))
    }

    async fn run(&self, writes: &WritePath) -> Result<ChunkRef, RpcError> {
        let node = writes.node();
        // One reservation covers the result and the reads, so that jobs cannot deadlock.
        let read_bytes = self
            .reads
            .iter()
            .map(|read| read.range.len() as u64)
            .fold(READ_BYTES_MIN, u64::max);
        let memory = node
            .budgets()
            .reads()
            .acquire_within(self.length as u64 + read_bytes, WAIT_LIMIT)
            .await?;
        let data = self.concatenate(node, read_bytes).await?;
        memory.downgrade().shrink_to(self.length as u64);
        match self.action {
            CompactionAction::Upload => self.upload(writes, data).await,
            CompactionAction::Verify => self.verify(node, data).await,
        }
    }

    /// Reads the sources, with at most `read_bytes` in flight, and returns the new chunk's content.
    async fn concatenate(
        &self,
        node: &Arc<StorageNode>,
        read_bytes: u64,
    ) -> Result<Bytes, RpcError> {
        let budget = MemoryBudget::new(read_bytes);
        let output = Mutex::new(vec![0; self.length]);
        let copies: Vec<_> = self
            .reads
            .iter()
            .map(|read| self.copy_source(node, read, &budget, &output))
            .collect();
        let mut copies = futures::stream::iter(copies).buffer_unordered(READS_MAX);
        while let Some(result) = copies.next().await {
            result?;
        }
        drop(copies);
        Ok(output.into_inner().into())
    }

    async fn copy_source(
        &self,
        node: &Arc<StorageNode>,
        read: &SourceRead,
        budget: &MemoryBudget,
        output: &Mutex<Vec<u8>>,
    ) -> Result<(), RpcError> {
        let _memory = budget.acquire(read.range.len() as u64).await;
        let data = self.read_source(node, read).await?;
        let mut output = output.lock();
        for (destination, slice) in &read.slices {
            let start = (slice.offset - read.range.start) as usize;
            let length = slice.length as usize;
            output[*destination..][..length].copy_from_slice(&data[start..][..length]);
        }
        Ok(())
    }

    /// Returns `read.range` of a source, without relying on any one other node.
    async fn read_source(
        &self,
        node: &Arc<StorageNode>,
        read: &SourceRead,
    ) -> Result<Vec<u8>, RpcError> {
        let SourceRead { chunk, range, .. } = read;
        let whole = 0..chunk.length;
        let local = node.member()?.node;
        let mut replicas = chunk.replicas.clone();
        replicas.sort_by_key(|replica| *replica != local);
        let mut last_error = malformed("a source has no replicas");
        let mut unconfirmed = Vec::new();
        for replica in replicas {
            match self.read_replica(node, chunk, replica, range, range).await {
                Ok(data) if replica == local || *range == whole => return Ok(data),
                Ok(data) => {
                    let hash = move || (checksum::sha256(&data), data);
                    let (digest, data) = node.pool().run(hash).await?;
                    if unconfirmed.iter().any(|(_, other)| *other == digest) {
                        return Ok(data);
                    }
                    unconfirmed.push((replica, digest));
                }
                Err(error) => last_error = error,
            }
        }
        // Reading a whole chunk for a small slice is expensive, so it is the last resort.
        for (replica, _) in unconfirmed {
            match self.read_replica(node, chunk, replica, &whole, range).await {
                Ok(data) => return Ok(data),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Like [`Self::fetch`], with a timeout and an error that names the replica.
    async fn read_replica(
        &self,
        node: &Arc<StorageNode>,
        chunk: &ChunkRef,
        replica: NodeId,
        fetched: &Range<u32>,
        kept: &Range<u32>,
    ) -> Result<Vec<u8>, RpcError> {
        let id = chunk.id;
        let attempt = self.fetch(node, chunk, replica, fetched, kept);
        let error = match timeout(node.transfers().stall, attempt).await {
            Ok(Ok(data)) => return Ok(data),
            Ok(Err(error)) => error,
            Err(_) => ErrorCode::TimedOut.into(),
        };
        if error.code == ErrorCode::Corrupt {
            tracing::warn!(chunk = %id, %replica, %error, "compaction has read a corrupt replica");
            if replica == node.member()?.node {
                node.on_read_error(id, &error);
            }
        }
        let message = format!(
            "cannot read chunk {id} from node {replica}: {}",
            error.message
        );
        Err(RpcError::new(error.code, message))
    }

    /// Reads the range `fetched` of one replica, and returns its subrange `kept`. The data is
    /// verified against the replica's block checksums, and a whole chunk against its SHA-256 too.
    async fn fetch(
        &self,
        node: &Arc<StorageNode>,
        chunk: &ChunkRef,
        replica: NodeId,
        fetched: &Range<u32>,
        kept: &Range<u32>,
    ) -> Result<Vec<u8>, RpcError> {
        let member = node.member()?;
        let request = stream::message_body(&v1::GetChunkRequest {
            chunk_id: id_bytes(chunk.id.as_bytes()),
            offset: fetched.start,
            length: fetched.len() as u32,
            capability: Bytes::new(),
            node_id: replica.0,
            cluster_id: id_bytes(member.cluster.as_bytes()),
        });
        let response = if replica == member.node {
            get::handle(node, &Requester::StorageNode, request).await?
        } else {
            let mut channel = node.peers().get(self.address(replica)?)?;
            stream::call(&mut channel, stream::request(GET_CHUNK_PATH, request)).await?
        };

        let mut reader = ChunkStreamReader::<v1::GetChunkHeader>::new(response);
        let header = reader.header().await?;
        if header.sha256 != chunk.sha256[..] || header.offset != fetched.start {
            return Err(corrupt("the replica has another SHA-256 or range"));
        }
        let mut data = Vec::with_capacity(kept.len());
        let mut verifier = BlockVerifier::new(header.block_crc32c);
        let mut hasher = (*fetched == (0..chunk.length)).then(Sha256::default);
        let mut offset = fetched.start as usize;
        while let Some(item) = reader.next().await? {
            let piece = match item {
                StreamItem::Data(piece) if offset + piece.len() <= fetched.end as usize => piece,
                _ => return Err(corrupt("the response is too long")),
            };
            verifier.update(&piece).map_err(corrupt)?;
            if let Some(hasher) = &mut hasher {
                hasher.update(&piece);
            }
            let in_piece = |at: u32| (at as usize).saturating_sub(offset).min(piece.len());
            data.extend_from_slice(&piece[in_piece(kept.start)..in_piece(kept.end)]);
            offset += piece.len();
        }
        if offset < fetched.end as usize {
            return Err(RpcError::new(
                ErrorCode::Indeterminate,
                "the response ended early",
            ));
        }
        verifier.finish().map_err(corrupt)?;
        if hasher.is_some_and(|hasher| hasher.finish() != chunk.sha256) {
            return Err(corrupt("the data does not match its SHA-256"));
        }
        Ok(data)
    }

    /// Checks that every target except the writer has stored `data`. The writer could serve other
    /// bytes later in any case.
    async fn verify(&self, node: &Arc<StorageNode>, data: Bytes) -> Result<ChunkRef, RpcError> {
        let chunk = ChunkRef {
            id: ChunkId::of_compaction(self.upload_id),
            length: self.length as u32,
            sha256: node.pool().run(move || checksum::sha256(&data)).await?,
            replicas: self.targets.iter().copied().collect(),
            capability: Capability::NONE,
        };
        for target in self.targets.iter().skip(1) {
            self.read_replica(node, &chunk, *target, &(0..chunk.length), &(0..0))
                .await?;
        }
        Ok(chunk)
    }

    async fn upload(&self, writes: &WritePath, data: Bytes) -> Result<ChunkRef, RpcError> {
        let node = writes.node();
        let member = node.member()?;
        let id = ChunkId::of_compaction(self.upload_id);
        let length = self.length as u32;
        let content = data.clone();
        let (sha256, block_crc32c) = node
            .pool()
            .run(move || (checksum::sha256(&content), checksum::block_crcs(&content)))
            .await?;
        let mut forward = Vec::new();
        for target in &self.targets {
            if *target != member.node {
                forward.push(v1::ForwardTo {
                    node_id: target.0,
                    address: self.address(*target)?.to_owned(),
                    capability: Bytes::new(),
                });
            }
        }
        let header = v1::PutChunkHeader {
            cluster_id: id_bytes(member.cluster.as_bytes()),
            chunk_id: id_bytes(id.as_bytes()),
            upload_id: id_bytes(self.upload_id.as_bytes()),
            length,
            sha256: id_bytes(&sha256),
            block_crc32c,
            forward,
            write_quorum: self.write_quorum,
            node_id: member.node.0,
            ..v1::PutChunkHeader::default()
        };
        let response = put::put_own_chunk(writes, header, data).await?;
        if response.stored.len() < self.write_quorum as usize {
            let failures: Vec<String> = response
                .failed
                .iter()
                .map(|failure| format!("node {}: {}", failure.node_id, failure.message))
                .collect();
            let message = format!("cannot store chunk {id}: {}", failures.join("; "));
            return Err(RpcError::new(ErrorCode::NotEnoughNodes, message));
        }
        Ok(ChunkRef {
            id,
            length,
            sha256,
            replicas: convert::replicas(&response.stored),
            capability: Capability::NONE,
        })
    }
}

fn malformed(cause: &str) -> RpcError {
    RpcError::new(
        ErrorCode::InvalidArgument,
        format!("malformed compaction job: {cause}"),
    )
}

fn corrupt(cause: impl ToString) -> RpcError {
    RpcError::new(ErrorCode::Corrupt, cause.to_string())
}
