//! `DecodeChunk`: serves a degraded read of an erasure-coded chunk. The chunk belongs to a *stripe*
//! of K data chunks and M parity chunks, its *members*, and a range of it is computed from the same
//! range of K other members.
//!
//! The other members may belong to files that the caller is not allowed to read. That is why a
//! storage node decodes rather than the client, and why neither the response nor an error reveals
//! anything about those members.

use std::{
    collections::{BTreeMap, VecDeque},
    num::NonZeroUsize,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use dfs_proto::{DECODE_BYTES_MAX, convert::id_bytes, status::RpcError, v1};
use dfs_rpc::leader::LeaderClient;
use dfs_types::{
    ChunkId, ChunkRef, ErrorCode, NodeId,
    checksum::{self, BLOCK_BYTES},
    erasure::Stripe,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{access::Requester, replica_reader::ReplicaReader, salvage, validate};
use crate::{budget::WAIT_LIMIT, erasure::StripeCode, node::StorageNode};

/// Number of chunks whose stripes are cached: a few MB.
const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// How long a stripe stays cached, and how long after a failed read a node is ranked behind the
/// other sources.
const MEMORY_TIME: Duration = Duration::from_secs(10);
/// If no read completes for this long, additional members are read, in case the pending reads are
/// stuck.
const HEDGE_DELAY: Duration = Duration::from_millis(200);
/// How long the request to the leader for the locations of a stripe is retried.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(5);

/// A stripe, and a reader for the nodes that store its members.
#[derive(Debug)]
struct LocatedStripe {
    stripe: Stripe,
    /// The index in the stripe of the chunk that is to be decoded.
    index: usize,
    reader: ReplicaReader,
    located_at: Instant,
}

/// Serves degraded reads.
#[derive(Debug)]
pub(crate) struct ChunkDecoder {
    node: Arc<StorageNode>,
    meta: Arc<LeaderClient>,
    class: v1::IoClass,
    stripes: Mutex<LruCache<ChunkId, Arc<LocatedStripe>>>,
    /// When each node last failed, or was too slow.
    failures: Mutex<BTreeMap<NodeId, Instant>>,
}

impl ChunkDecoder {
    pub(crate) fn new(node: Arc<StorageNode>, meta: Arc<LeaderClient>, class: v1::IoClass) -> Self {
        Self {
            node,
            meta,
            class,
            stripes: Mutex::new(LruCache::new(CACHED_MAX)),
            failures: Mutex::default(),
        }
    }

    pub(super) async fn handle(
        &self,
        requester: &Requester,
        request: v1::DecodeChunkRequest,
    ) -> Result<v1::DecodeChunkResponse, RpcError> {
        let node = &self.node;
        let _slot = requester.admit(node)?;
        validate::destination(node, &request.cluster_id, request.node_id)?;
        let range = request.range.unwrap_or_default();
        let id = validate::chunk_id(&range.chunk_id)?;
        requester.check_read(node, "DecodeChunk", id, &range.capability)?;
        let range = range.offset..range.offset.saturating_add(range.length);
        let cached = self.stripes.lock().get(&id).cloned();
        // If decoding with the cached locations fails, the members may have moved, so ask the
        // leader again.
        if let Some(cached) = cached.filter(|cached| cached.located_at.elapsed() < MEMORY_TIME)
            && let Ok(response) = self.decode(&cached, range.clone()).await
        {
            return Ok(response);
        }
        let located = Arc::new(self.locate(id).await?);
        self.stripes.lock().put(id, Arc::clone(&located));
        self.decode(&located, range).await
    }

    /// Returns the member `id` of a stripe, verified against its SHA-256. The caller accounts for
    /// the memory of the result.
    ///
    /// # Errors
    /// `NotFound` if the chunk is in no stripe, or any error of `DecodeChunk`.
    pub(crate) async fn decode_whole(&self, id: ChunkId) -> Result<Vec<u8>, RpcError> {
        let located = self.locate(id).await?;
        let chunk = &located.stripe.members[located.index];
        let mut data = Vec::with_capacity(chunk.length as usize);
        for start in (0..chunk.length).step_by(DECODE_BYTES_MAX) {
            let end = chunk.length.min(start + DECODE_BYTES_MAX as u32);
            data.extend_from_slice(&self.decode(&located, start..end).await?.data);
        }
        let hash = move || (checksum::sha256(&data), data);
        let (sha256, data) = self.node.run_blocking(hash).await?;
        if sha256 != chunk.sha256 {
            let message = format!("chunk {id} was decoded with the wrong SHA-256");
            return Err(RpcError::new(ErrorCode::Internal, message));
        }
        Ok(data)
    }

    async fn locate(&self, id: ChunkId) -> Result<LocatedStripe, RpcError> {
        let request = v1::GetChunkLocationsRequest {
            chunk_ids: vec![id_bytes(id.as_bytes())],
            ..v1::GetChunkLocationsRequest::default()
        };
        let mut response = self.meta.send_within(LOCATE_TIMEOUT, &request).await?;
        let stripe = response.stripes.pop().map(Stripe::try_from).transpose()?;
        let located = stripe.and_then(|stripe| {
            Some(LocatedStripe {
                index: stripe.index_of(id)?,
                stripe,
                reader: ReplicaReader::new(&self.node, &self.meta, response.nodes, self.class),
                located_at: Instant::now(),
            })
        });
        located.ok_or_else(|| {
            let message = format!("cannot decode chunk {id}: it is not in a stripe");
            RpcError::new(ErrorCode::NotFound, message)
        })
    }

    async fn decode(
        &self,
        located: &LocatedStripe,
        range: Range<u32>,
    ) -> Result<v1::DecodeChunkResponse, RpcError> {
        let LocatedStripe { stripe, index, .. } = located;
        let chunk = &stripe.members[*index];
        check_range(chunk, &range)?;
        let length = range.len();
        // Memory for the ranges of the source members, and for up to M decoded and M re-encoded
        // ranges, where M is the number of parity chunks.
        let bytes = (stripe.members.len() + stripe.parity().len()) * length;
        let budget = self.node.budgets().decodes();
        // Replace the budget's error, because the number of bytes in its message would reveal the
        // number of members.
        let _memory = budget
            .acquire_within(bytes as u64, WAIT_LIMIT)
            .await
            .map_err(|_| {
                RpcError::new(ErrorCode::Overloaded, "cannot allocate memory for the read")
            })?;
        let index = *index;
        let data = match self.read_sources(located, &range).await {
            Ok(sources) => {
                let code = StripeCode::of(stripe);
                let decode = move || code.decode(&sources, index, length);
                self.node.run_blocking(decode).await??
            }
            Err(error) => {
                let wanted = (index, range.clone());
                let recovered = salvage::recover(&self.node, &located.reader, stripe, wanted);
                Box::pin(recovered).await?.ok_or(error)?
            }
        };
        let checksums = move || (checksum::block_crcs(&data), data);
        let (block_crc32c, data) = self.node.run_blocking(checksums).await?;
        self.node.stats().record_decoded(length as u64);
        Ok(v1::DecodeChunkResponse {
            header: Some(v1::GetChunkHeader {
                chunk_length: chunk.length,
                offset: range.start,
                length: length as u32,
                sha256: id_bytes(&chunk.sha256),
                block_crc32c,
            }),
            data: data.into(),
        })
    }

    /// Returns `range` of K other members, each with its index. Reads further members only if a
    /// read fails or is slow.
    async fn read_sources(
        &self,
        located: &LocatedStripe,
        range: &Range<u32>,
    ) -> Result<Vec<(usize, Vec<u8>)>, RpcError> {
        let stripe = &located.stripe;
        let needed = stripe.data_count();
        // A member that ends before `range` starts counts as all zeros there, so it is a source
        // that needs no read.
        let mut sources: Vec<(usize, Vec<u8>)> = (0..stripe.members.len())
            .filter(|index| stripe.members[*index].length <= range.start)
            .map(|index| (index, Vec::new()))
            .collect();
        let mut untried = self.rank_replicas(located)?;
        let mut pending: Vec<(usize, NodeId)> = Vec::new();
        let mut reads = FuturesUnordered::new();
        let mut hedges = 0;
        let mut is_any_unreachable = false;
        while sources.len() < needed {
            while sources.len() + pending.len() < needed + hedges
                && let Some(at) = untried.iter().position(|(index, _)| {
                    sources.iter().all(|(other, _)| other != index)
                        && pending.iter().all(|(other, _)| other != index)
                })
            {
                let (index, replica) = untried.remove(at).expect("it was found");
                pending.push((index, replica));
                reads.push(async move {
                    let member = &stripe.members[index];
                    let end = range.end.next_multiple_of(BLOCK_BYTES as u32);
                    let blocks = range.start..end.min(member.length);
                    let data = located.reader.read(member, replica, &blocks, &blocks).await;
                    (index, replica, data)
                });
            }
            let finished = tokio::select! {
                biased;
                finished = reads.next() => finished,
                () = sleep(HEDGE_DELAY) => {
                    pending.iter().for_each(|(_, replica)| self.record_failure(*replica));
                    hedges = pending.len();
                    continue;
                }
            };
            let Some((index, replica, data)) = finished else {
                return Err(undecodable(
                    stripe.members[located.index].id,
                    is_any_unreachable,
                ));
            };
            pending.retain(|(other, _)| *other != index);
            match data {
                Ok(data) => sources.push((index, data)),
                Err(error) => {
                    tracing::debug!(%error, "cannot read a member of a stripe");
                    if !matches!(error.code, ErrorCode::Corrupt | ErrorCode::ChunkMissing) {
                        is_any_unreachable = true;
                        self.record_failure(replica);
                    }
                }
            }
        }
        Ok(sources)
    }

    /// Returns the replicas of the other members as (index, node), best first. Data chunks precede
    /// parity, because each parity chunk among the sources means another chunk to decode.
    fn rank_replicas(
        &self,
        located: &LocatedStripe,
    ) -> Result<VecDeque<(usize, NodeId)>, RpcError> {
        let local = self.node.member()?.node;
        let members = located.stripe.members.iter().enumerate();
        let mut replicas: Vec<(usize, NodeId)> = members
            .filter(|(index, _)| *index != located.index)
            .flat_map(|(index, member)| member.replicas.iter().map(move |node| (index, *node)))
            .collect();
        let mut failures = self.failures.lock();
        failures.retain(|_, at| at.elapsed() < MEMORY_TIME);
        replicas.sort_by_key(|(_, node)| {
            let is_unresponsive = !located.reader.is_responsive(*node);
            (is_unresponsive, failures.contains_key(node), *node != local)
        });
        Ok(replicas.into())
    }

    fn record_failure(&self, node: NodeId) {
        self.failures.lock().insert(node, Instant::now());
    }
}

fn check_range(chunk: &ChunkRef, range: &Range<u32>) -> Result<(), RpcError> {
    let is_boundary = |offset: u32| (offset as usize).is_multiple_of(BLOCK_BYTES);
    if (1..=DECODE_BYTES_MAX).contains(&range.len())
        && range.end <= chunk.length
        && is_boundary(range.start)
        && (is_boundary(range.end) || range.end == chunk.length)
    {
        return Ok(());
    }
    let message = format!(
        "cannot decode the bytes {range:?} of chunk {}: the range must consist of its blocks, and \
         have at most {DECODE_BYTES_MAX} bytes",
        chunk.id
    );
    Err(RpcError::new(ErrorCode::InvalidArgument, message))
}

fn undecodable(chunk: ChunkId, is_any_unreachable: bool) -> RpcError {
    let (code, state) = if is_any_unreachable {
        (ErrorCode::NotEnoughNodes, "unreachable")
    } else {
        (ErrorCode::ChunkMissing, "lost")
    };
    let message =
        format!("cannot decode chunk {chunk}: too many members of its stripe are {state}");
    RpcError::new(code, message)
}
