//! Executes compaction jobs. A compaction defragments a range of a file: it concatenates the slices
//! of existing chunks that the range uses into one new chunk.
//!
//! The node that gets the job, the *writer*, reads the source chunks, locally if possible. It
//! stores the new chunk and forwards it to the other target nodes. The metadata leader then sends
//! the job to a second node, the *verifier*, which builds the chunk again and compares it with the
//! stored replicas.
//!
//! A malicious node can forge the block checksums that it sends with its data, and could mislead
//! both the writer and the verifier. Data from another node is therefore used only if the whole
//! chunk matches its SHA-256 in the metadata, or if two nodes return the same bytes.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::{self, id_bytes},
    status::RpcError,
    v1,
};
use dfs_rpc::{leader::LeaderClient, memory_budget::MemoryBudget};
use dfs_types::{
    ChunkId, ChunkRef, ChunkSlice, ErrorCode, NodeId, UploadId,
    checksum::{self, BLOCK_BYTES},
    credential::Capability,
    layout::CHUNK_SIZE_MAX,
};
use futures::StreamExt as _;
use parking_lot::Mutex;

use crate::{
    node::StorageNode,
    service::{put, replica_reader::ReplicaReader, write_path::WritePath},
};

/// Maximum number of concurrent source reads per job.
const READS_MAX: usize = 8;
/// Memory for the concurrent reads of a job, unless a single read needs more.
const READ_BYTES_MIN: u64 = 1 << 20;

/// Runs a job, and returns the chunk that it has written or verified.
pub(super) async fn run(
    writes: &WritePath,
    meta: &Arc<LeaderClient>,
    mut job: v1::CompactionJob,
) -> Result<ChunkRef, RpcError> {
    let reader = ReplicaReader::new(
        writes.node(),
        meta,
        std::mem::take(&mut job.nodes),
        v1::IoClass::Background,
    );
    let chunk = CompactionTask::parse(job, reader)?.run(writes).await?;
    failpoint::hit(Failpoint::CompactionStored);
    Ok(chunk)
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

/// What a job does with the new chunk after building it in memory.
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
    reader: ReplicaReader,
}

impl CompactionTask {
    fn parse(wire: v1::CompactionJob, reader: ReplicaReader) -> Result<Self, RpcError> {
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
            reader,
        })
    }

    async fn run(&self, writes: &WritePath) -> Result<ChunkRef, RpcError> {
        let node = writes.node();
        // Acquire the memory for the result and for the reads at once. Jobs that each held one part
        // and waited for the other could deadlock.
        let read_bytes = self
            .reads
            .iter()
            .map(|read| read.range.len() as u64)
            .fold(READ_BYTES_MIN, u64::max);
        let bytes = self.length as u64 + read_bytes;
        let memory = node
            .budgets()
            .jobs(self.reader.class())
            .acquire(bytes)
            .await;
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

    /// Returns `read.range` of a source chunk. Data from a single other node is accepted only if it
    /// is the whole chunk, whose SHA-256 the reader checks.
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
            match self.reader.read(chunk, replica, range, range).await {
                Ok(data) if replica == local || *range == whole => return Ok(data),
                Ok(data) => {
                    let hash = move || (checksum::sha256(&data), data);
                    let (digest, data) = node.run_blocking(hash).await?;
                    if unconfirmed.iter().any(|(_, other)| *other == digest) {
                        return Ok(data);
                    }
                    unconfirmed.push((replica, digest));
                }
                Err(error) => last_error = error,
            }
        }
        // No two nodes have returned the same bytes, so read the whole chunk, which can be checked
        // against its SHA-256. That is expensive for a small slice, so it is the last resort.
        for (replica, _) in unconfirmed {
            match self.reader.read(chunk, replica, &whole, range).await {
                Ok(data) => return Ok(data),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Checks that every target except the first, which is the writer, has stored `data`. Checking
    /// the writer's own replica would prove nothing, because a malicious writer could serve other
    /// bytes later.
    async fn verify(&self, node: &Arc<StorageNode>, data: Bytes) -> Result<ChunkRef, RpcError> {
        let chunk = ChunkRef {
            id: ChunkId::of_compaction(self.upload_id),
            length: self.length as u32,
            sha256: node.run_blocking(move || checksum::sha256(&data)).await?,
            replicas: self.targets.iter().copied().collect(),
            capability: Capability::NONE,
        };
        for target in self.targets.iter().skip(1) {
            self.reader.verify(&chunk, *target).await?;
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
            .run_blocking(move || (checksum::sha256(&content), checksum::block_crcs(&content)))
            .await?;
        let mut forward = Vec::new();
        for target in &self.targets {
            if *target != member.node {
                forward.push(v1::ForwardTo {
                    node_id: target.0,
                    address: self.reader.address(*target)?.to_owned(),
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
            io_class: self.reader.class().into(),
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
