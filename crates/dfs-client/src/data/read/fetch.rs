//! Fetches verified data of one chunk from any of its replicas.
//!
//! ```text
//!   best replica ──slow──► hedge to the next one ──► the first verified response wins
//!        │ failed ──► try the next one immediately
//!        │ corrupt, missing ──► report it, exclude it, try the next one immediately
//!        │ capability rejected ──► try the next one; then the reader fetches the layout again
//!   none left ──► refresh locations ──► try new replicas now, unreachable ones until the deadline
//! ```
//!
//! To *hedge* is to send the same request to a second source while the first is still pending.
//!
//! An erasure-coded chunk is a member of a *stripe*, and a storage node, called a *decoder*, can
//! reconstruct it from the other members. The stripe acts as one more replica, which ranks after
//! the healthy replicas and before the unhealthy ones. A file's layout does not say whether a chunk
//! is encoded, because that can change while the file is open. The reader asks the leader when it
//! needs to know.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_proto::{READ_BLOCKS_RANGES_MAX, status::RpcError};
use dfs_rpc::{
    AttemptLog,
    backoff::{Backoff, BackoffPolicy},
    transport::FRAMED_DATA_BYTES_MAX,
};
use dfs_types::{
    ChunkId, ChunkRef, ClusterId, ErrorCode, NodeId,
    checksum::{self, BlockVerifier},
    layout::Replicas,
};
use futures::{FutureExt as _, StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{
    buffer_chain::BufferChain,
    hedge::{HEDGE_MAX, HedgePolicy},
    locations::{ChunkLocation, ChunkLocator},
    short_circuit::ShortCircuitReader,
    stats::ReadCounters,
};
use crate::{
    Error,
    base::hash::HashPool,
    connection::{
        chunk,
        chunk::ChunkData,
        meta_client::MetaClient,
        storage_pool::{HUNG_AFTER, StorageNode, StoragePool},
    },
};

/// Maximum delay between rounds over all replicas, short enough to notice a recovered node quickly.
const ROUND_DELAY_MAX: Duration = Duration::from_secs(1);

/// Time after which a second node is asked to decode a range. It leaves the first decoder time to
/// give up on a member of the stripe whose node hangs, and to use another member.
const DECODER_HEDGE_DELAY: Duration = Duration::from_secs(1);

/// A range of a chunk. A range that is fetched must start at a block boundary, and end at a block
/// boundary or at the end of the chunk.
#[derive(Clone, Debug)]
pub(crate) struct ChunkRange {
    pub(crate) chunk: Arc<ChunkRef>,
    pub(crate) offset: usize,
    pub(crate) len: usize,
}

/// The ranges of one `ReadBlocks` request.
struct RangeBatch {
    node: Arc<StorageNode>,
    /// Positions in the list of all ranges.
    positions: Vec<usize>,
    bytes: usize,
}

/// Fetches the chunk data of one client from storage nodes, without caches.
pub(crate) struct ChunkFetcher {
    meta: Arc<MetaClient>,
    storage: Arc<StoragePool>,
    locator: Arc<ChunkLocator>,
    hash_pool: HashPool,
    hedge_policy: HedgePolicy,
    /// The reader for replicas on this host, which bypasses the network. `None` if such
    /// short-circuit reads are disabled.
    short_circuit: Option<Arc<ShortCircuitReader>>,
    counters: Arc<ReadCounters>,
}

impl ChunkFetcher {
    /// Creates the fetcher, and starts its background task.
    pub(crate) fn start(
        meta: Arc<MetaClient>,
        storage: Arc<StoragePool>,
        locator: Arc<ChunkLocator>,
        hash_pool: HashPool,
        counters: Arc<ReadCounters>,
    ) -> Self {
        let short_circuit = meta.options().short_circuit.then(|| {
            ShortCircuitReader::start(
                meta.clone(),
                storage.clone(),
                locator.clone(),
                counters.clone(),
            )
        });
        Self {
            meta,
            storage,
            locator,
            hash_pool,
            hedge_policy: HedgePolicy::default(),
            short_circuit,
            counters,
        }
    }

    /// Fetches `len` bytes of `chunk` from `offset`. The range must be block-aligned or end at the
    /// end of the chunk. A whole chunk is verified by SHA-256 if the CPU has SHA instructions;
    /// anything else by block CRCs.
    ///
    /// # Errors
    /// [`Error::ChunkLost`] if the chunk was deleted or every replica is corrupt or missing,
    /// [`Error::CapabilityRejected`], `Unauthenticated` if the leader rejects the credentials, or
    /// `Unavailable` if no replica was reachable before the deadline.
    pub(crate) async fn fetch(
        &self,
        chunk: &ChunkRef,
        offset: usize,
        len: usize,
    ) -> Result<BufferChain, Error> {
        if let Some(local) = &self.short_circuit
            && let Some(data) = local.read(chunk, offset, len).await
        {
            return Ok(data);
        }
        let mut stall_timeout = self.storage.stall_timeout(self.meta.options().deadline);
        let cluster_id = self.meta.cluster_id().await?;
        let replicas = self.locator.replicas_of(chunk).to_vec();
        let mut fetch = ChunkFetch {
            fetcher: self,
            cluster_id,
            chunk,
            offset,
            len,
            replicas,
            decoders: Replicas::new(),
            is_stripe_lost: false,
            bad_nodes: Vec::new(),
            is_capability_rejected: false,
            pending: Vec::new(),
            tried: AttemptLog::default(),
        };
        // If all nodes failed recently, they may have been drained and shut down. Timing out on
        // each would cost seconds per chunk, so refresh the locations first.
        let all_failed = fetch.replicas.iter().all(|id| {
            self.storage
                .get(*id)
                .is_none_or(|node| node.failed_recently())
        });
        fetch.decoders = self.locator.decoders_of(chunk.id);
        if all_failed && fetch.decoders.is_empty() {
            // On timeout or error, use the old locations.
            let _ = tokio::time::timeout(HEDGE_MAX, fetch.refresh_locations()).await;
        }
        let backoff_policy = BackoffPolicy {
            initial: self.meta.options().retry.initial,
            max: ROUND_DELAY_MAX.min(self.meta.options().retry.max),
        };
        let mut backoff = Backoff::new(backoff_policy);
        let mut may_be_stale = self.meta.options().max_staleness.is_some();
        loop {
            match stall_timeout.wait(fetch.try_replicas()).await {
                Ok(Some(pieces)) => return Ok(pieces),
                Ok(None) => {}
                Err(_) => {
                    return Err(fetch.into_unavailable());
                }
            }
            let known_replicas = fetch.replicas.clone();
            let had_decoders = !fetch.decoders.is_empty();
            let refreshed = stall_timeout
                .wait(fetch.refresh_locations())
                .await
                .unwrap_or(Ok(false))?;
            if fetch.is_capability_rejected {
                return Err(Error::CapabilityRejected {
                    chunk: chunk.id,
                    tried: fetch.tried,
                });
            }
            let has_decoders = !fetch.decoders.is_empty();
            let has_candidates = (has_decoders && !fetch.is_stripe_lost)
                || fetch
                    .replicas
                    .iter()
                    .any(|node| !fetch.bad_nodes.contains(node));
            if refreshed && !has_candidates {
                if may_be_stale {
                    // The locations came from a follower, which may not know yet that the file was
                    // overwritten or the chunk moved. Catch up and try again. If the chunk is
                    // really gone, the caller reloads the layout, and that read must be current
                    // too.
                    self.meta.catch_up_with_leader().await?;
                    may_be_stale = false;
                    continue;
                }
                return Err(Error::ChunkLost {
                    chunk: chunk.id,
                    tried: fetch.tried,
                });
            }
            let has_moved = fetch
                .replicas
                .iter()
                .any(|node| !known_replicas.contains(node));
            if has_moved || (has_decoders && !had_decoders) {
                // The chunk has moved or is encoded, so try its new nodes without backoff.
                continue;
            }
            let delay = backoff.next_delay(&mut rand::rng());
            if delay >= stall_timeout.remaining() || self.meta.tasks().is_stopping() {
                return Err(fetch.into_unavailable());
            }
            // On timeout, the next round fails.
            let _ = stall_timeout.wait(tokio::time::sleep(delay)).await;
        }
    }

    /// Fetches many small ranges in few requests, without retries. Returns the verified data of
    /// each range, or `None` if its replica failed.
    pub(crate) async fn fetch_many(&self, ranges: &[ChunkRange]) -> Vec<Option<BufferChain>> {
        let mut fetched: Vec<_> = ranges.iter().map(|_| None).collect();
        let Ok(cluster_id) = self.meta.cluster_id().await else {
            return fetched;
        };
        let batches = self.plan_batches(ranges);
        let requests = batches
            .iter()
            .map(|batch| self.read_batch(cluster_id, batch, ranges));
        for (position, data) in join_all(requests).await.into_iter().flatten() {
            fetched[position] = Some(data);
        }
        fetched
    }

    /// Assigns each range to its best replica. Ranges without a known replica are left out.
    fn plan_batches(&self, ranges: &[ChunkRange]) -> Vec<RangeBatch> {
        let mut batches: Vec<RangeBatch> = Vec::new();
        for (position, range) in ranges.iter().enumerate() {
            let replicas = self.locator.replicas_of(&range.chunk);
            let nodes = replicas.iter().filter_map(|id| self.storage.get(*id));
            // The id breaks ties the same way for every range, which keeps the batches few.
            let Some(node) = nodes.min_by_key(|node| (self.storage.score(node), node.id)) else {
                continue;
            };
            let with_room = batches.iter_mut().rfind(|batch| {
                batch.node.id == node.id
                    && batch.positions.len() < READ_BLOCKS_RANGES_MAX
                    && batch.bytes + range.len <= FRAMED_DATA_BYTES_MAX
            });
            match with_room {
                Some(batch) => {
                    batch.positions.push(position);
                    batch.bytes += range.len;
                }
                None => batches.push(RangeBatch {
                    node,
                    positions: vec![position],
                    bytes: range.len,
                }),
            }
        }
        batches
    }

    /// Returns the valid ranges of a batch with their positions. Failed ranges are only left out: a
    /// later read of such a range meets the same failure, reports it and tries the other replicas.
    async fn read_batch(
        &self,
        cluster_id: ClusterId,
        batch: &RangeBatch,
        ranges: &[ChunkRange],
    ) -> Vec<(usize, BufferChain)> {
        let node = &batch.node;
        let wire = batch.positions.iter().map(|position| {
            let range = &ranges[*position];
            chunk::range_to_wire(&range.chunk, narrow(range.offset, range.len))
        });
        // The latency of a batch says little about the node, so it is not recorded.
        let _in_flight = node.start_request();
        self.counters.storage_requests.add(1);
        // The timeout is `HEDGE_MAX`, because reads may be waiting for the batch, and on their own
        // they would have tried another replica after this time.
        let response =
            chunk::read_blocks(&self.storage, node, cluster_id, wire.collect(), HEDGE_MAX);
        let outcomes = match response.await {
            Ok(outcomes) => outcomes,
            Err(error) => {
                tracing::debug!(node = %node.id, %error, "cannot prefetch from a storage node");
                if error.code != ErrorCode::Overloaded {
                    self.storage.record_failure(node.id);
                }
                return Vec::new();
            }
        };
        let mut valid = Vec::with_capacity(outcomes.len());
        for (position, outcome) in batch.positions.iter().zip(outcomes) {
            if let Ok(data) = outcome
                && let Ok(data) = self.verify(&ranges[*position].chunk, data).await
            {
                valid.push((*position, data));
            }
        }
        valid
    }

    async fn read_replica(
        &self,
        chunk: &ChunkRef,
        cluster_id: ClusterId,
        node: &Arc<StorageNode>,
        offset: usize,
        len: usize,
    ) -> Result<(BufferChain, Duration), RpcError> {
        let in_flight = node.start_request();
        let data = self
            .request_range(chunk, cluster_id, node, narrow(offset, len))
            .await?;
        let latency = in_flight.record_success();
        Ok((self.verify(chunk, data).await?, latency))
    }

    /// Has one of `decoders` compute a range from the stripe of `chunk`. Without decoders, asks the
    /// leader for them first.
    async fn decode(
        &self,
        chunk: &ChunkRef,
        cluster_id: ClusterId,
        mut decoders: Replicas,
        range: (u32, u32),
    ) -> Result<BufferChain, RpcError> {
        if decoders.is_empty() {
            let location = self.locator.locate(chunk).await;
            let location = location.map_err(|error| RpcError::new(error.code(), error.to_string()));
            decoders = location?.decoders;
        }
        let mut queue = self.rank(chunk.id, &decoders);
        let mut running = FuturesUnordered::new();
        let mut waiting: Vec<NodeId> = Vec::new();
        let mut last_error = RpcError::new(ErrorCode::NotFound, "the chunk is not in a stripe");
        loop {
            if let Some(node) = queue.pop_front() {
                waiting.push(node.id);
                running.push(async move {
                    let _in_flight = node.start_request();
                    self.counters.storage_requests.add(1);
                    let timeout = self.meta.options().rpc_timeout;
                    let data =
                        chunk::decode(&self.storage, &node, cluster_id, chunk, range, timeout);
                    let verified = async { self.verify(chunk, data.await?).await };
                    (node.id, verified.await)
                });
            }
            let finished = loop {
                let checked_at = Instant::now();
                let traffic_bytes = self.storage.traffic.bytes();
                match tokio::time::timeout(DECODER_HEDGE_DELAY, running.next()).await {
                    Ok(None) => return Err(last_error),
                    Ok(finished) => break finished,
                    // On a slow link, a second response would only compete with the first.
                    Err(_)
                        if self
                            .storage
                            .traffic
                            .was_busy(traffic_bytes, checked_at.elapsed()) => {}
                    Err(_) => break None,
                }
            };
            let Some((node, outcome)) = finished else {
                waiting
                    .iter()
                    .for_each(|node| self.storage.record_failure(*node));
                continue;
            };
            waiting.retain(|other| *other != node);
            last_error = match outcome {
                Ok(data) => return Ok(data),
                Err(error) => error,
            };
            match last_error.code {
                // Every decoder would give the same response.
                ErrorCode::ChunkMissing | ErrorCode::NotFound => return Err(last_error),
                ErrorCode::NotEnoughNodes | ErrorCode::Overloaded => {}
                code if rejects_capability(code) => {}
                _ => self.storage.record_failure(node),
            }
        }
    }

    /// Returns those of `nodes` whose address is known, with the best source for `chunk` first.
    fn rank(&self, chunk: ChunkId, nodes: &[NodeId]) -> VecDeque<Arc<StorageNode>> {
        let preferred = preferred_replica(chunk, nodes);
        let mut nodes: Vec<_> = nodes
            .iter()
            .filter_map(|id| self.storage.get(*id))
            .collect();
        nodes.sort_by_cached_key(|node| match self.storage.score(node) {
            score if Some(node.id) == preferred => score.preferred(),
            score => score,
        });
        nodes.into()
    }

    /// Reads a small range with `ReadBlocks`, and a large one with `GetChunk`.
    async fn request_range(
        &self,
        chunk: &ChunkRef,
        cluster_id: ClusterId,
        node: &Arc<StorageNode>,
        range: (u32, u32),
    ) -> Result<ChunkData, RpcError> {
        let timeout = self.meta.options().rpc_timeout;
        if range.1 as usize <= FRAMED_DATA_BYTES_MAX {
            self.counters.storage_requests.add(1);
            let wire = vec![chunk::range_to_wire(chunk, range)];
            match chunk::read_blocks(&self.storage, node, cluster_id, wire, timeout).await {
                Ok(mut outcomes) => return outcomes.pop().expect("one for each range"),
                // The node is short of memory or connections. Fall back to `GetChunk`, whose stream
                // needs less of both.
                Err(error) if error.code == ErrorCode::Overloaded => {}
                Err(error) => return Err(error),
            }
        }
        self.counters.storage_requests.add(1);
        // Boxed, so that the future of a small read stays small.
        Box::pin(chunk::get(
            &self.storage,
            node,
            cluster_id,
            chunk,
            range,
            timeout,
        ))
        .await
    }

    /// Verifies a range that was received for `chunk`.
    async fn verify(&self, chunk: &ChunkRef, data: ChunkData) -> Result<BufferChain, RpcError> {
        self.counters.storage_bytes.add(data.header.length.into());
        let corrupt = |message: String| RpcError::new(ErrorCode::Corrupt, message);
        if data.header.chunk_length != chunk.length || *data.header.sha256 != chunk.sha256 {
            return Err(corrupt(format!(
                "the node has different content ({} bytes) under this chunk id",
                data.header.chunk_length
            )));
        }
        let pieces = BufferChain::new(data.pieces);
        // The header has the expected SHA-256, so its block CRCs belong to the right chunk.
        if data.header.length == chunk.length && checksum::sha256_is_fast() {
            if self.hash_pool.sha256(pieces.as_slice()).await != chunk.sha256 {
                return Err(corrupt(
                    "the data does not match the chunk's SHA-256".into(),
                ));
            }
        } else {
            check_blocks(data.header.block_crc32c, pieces.as_slice())
                .map_err(|error| corrupt(error.to_string()))?;
        }
        Ok(pieces)
    }
}

/// State of fetching one range.
struct ChunkFetch<'a> {
    fetcher: &'a ChunkFetcher,
    cluster_id: ClusterId,
    chunk: &'a ChunkRef,
    offset: usize,
    len: usize,
    replicas: Vec<NodeId>,
    /// Empty unless the chunk is known to be in a stripe.
    decoders: Replicas,
    /// Whether a decoder has found too many members of the stripe corrupt or missing.
    is_stripe_lost: bool,
    /// Nodes whose replica is corrupt or missing.
    bad_nodes: Vec<NodeId>,
    /// Whether a server has rejected the chunk's capability.
    is_capability_rejected: bool,
    /// Requests that are awaiting a response.
    pending: Vec<PendingRead>,
    tried: AttemptLog,
}

/// Where a range can come from.
enum ReadSource {
    Replica(Arc<StorageNode>),
    /// The stripe that the chunk is in, or may be in.
    Stripe,
}

/// The result of reading from one [`ReadSource`].
enum ReadOutcome {
    Replica(Arc<StorageNode>, Result<(BufferChain, Duration), RpcError>),
    Stripe(Result<BufferChain, RpcError>),
}

/// A read request that is awaiting a response.
struct PendingRead {
    node: Arc<StorageNode>,
    sent_at: Instant,
    /// The node's traffic counter when it was last seen to change, and the time of that
    /// observation.
    last_traffic: (u64, Instant),
}

impl PendingRead {
    fn new(node: Arc<StorageNode>) -> Self {
        let now = Instant::now();
        Self {
            sent_at: now,
            last_traffic: (node.traffic.bytes(), now),
            node,
        }
    }

    /// Returns how long the node's connections have been observed to be idle.
    fn idle_time(&mut self) -> Duration {
        let bytes = self.node.traffic.bytes();
        if bytes != self.last_traffic.0 {
            self.last_traffic = (bytes, Instant::now());
        }
        self.last_traffic.1.elapsed()
    }
}

impl ChunkFetch<'_> {
    /// Tries the replicas and the stripe, best first, until one returns valid data.
    async fn try_replicas(&mut self) -> Option<BufferChain> {
        let mut queue = self.candidates();
        let mut running = FuturesUnordered::new();
        let hedge_policy = &self.fetcher.hedge_policy;
        let hedge_delay = hedge_policy.delay_while_stalled(self.len);
        self.pending.clear();
        running.push(self.attempt(self.next_known(&mut queue)?));
        loop {
            let checked_at = Instant::now();
            let traffic_bytes_before = self.fetcher.storage.traffic.bytes();
            tokio::select! {
                Some(outcome) = running.next() => {
                    if let Some(pieces) = self.record_outcome(outcome) {
                        // Penalize the slower nodes, or they would be tried first again.
                        self.pending.iter().for_each(|slow| slow.node.record_hedge_loss(slow.sent_at.elapsed()));
                        return Some(pieces);
                    }
                    match self.next_known(&mut queue) {
                        Some(next) => running.push(self.attempt(next)),
                        None if running.is_empty() => return None,
                        None => {}
                    }
                }
                () = tokio::time::sleep(hedge_delay), if !queue.is_empty() => {
                    let is_busy = self.fetcher.storage.traffic.was_busy(traffic_bytes_before, checked_at.elapsed());
                    // A replica that wins hedges is ranked first for later reads, but the stripe
                    // always ranks after the healthy replicas. It takes over from a hung node only
                    // once that node is marked as failed, which a winning hedge does. So if the
                    // stripe is next and the pending nodes seem hung, hedge even without credit.
                    let is_hung = matches!(queue.front(), Some(ReadSource::Stripe))
                        && self.pending.iter_mut().all(|read| read.idle_time() >= HUNG_AFTER);
                    let is_due = is_hung
                        || (!(is_busy && self.may_be_queued()) && hedge_policy.try_acquire_credit());
                    if is_due && let Some(next) = queue.pop_front() {
                        running.push(self.attempt(next));
                    }
                }
            }
        }
    }

    /// Takes the next source after a failure. If that source is the stripe, and the chunk is not
    /// known to have one, returns `None`. The round then ends, and the caller refreshes the
    /// locations, which tells whether there is a stripe.
    fn next_known(&self, queue: &mut VecDeque<ReadSource>) -> Option<ReadSource> {
        let is_unknown = matches!(queue.front()?, ReadSource::Stripe) && self.decoders.is_empty();
        (!is_unknown).then(|| queue.pop_front())?
    }

    /// Returns the data if the read has succeeded.
    fn record_outcome(&mut self, outcome: ReadOutcome) -> Option<BufferChain> {
        match outcome {
            ReadOutcome::Replica(node, result) => {
                self.pending.retain(|other| other.node.id != node.id);
                match result {
                    Ok((pieces, latency)) => {
                        self.fetcher.hedge_policy.record(self.len, latency);
                        return Some(pieces);
                    }
                    Err(error) => self.record_failure(&node, &error),
                }
            }
            ReadOutcome::Stripe(Ok(pieces)) => return Some(pieces),
            ReadOutcome::Stripe(Err(error)) => {
                self.is_stripe_lost = error.code == ErrorCode::ChunkMissing;
                self.is_capability_rejected |= rejects_capability(error.code);
                if error.code != ErrorCode::NotFound {
                    self.tried.record("its stripe", &error);
                }
            }
        }
        None
    }

    /// Returns whether the latest request may merely be queued behind other transfers on a slow
    /// link.
    fn may_be_queued(&mut self) -> bool {
        let hedge_delay = self
            .fetcher
            .hedge_policy
            .delay_while_receiving(self.len)
            .unwrap_or(HEDGE_MAX * 4);
        let Some(last) = self.pending.last_mut() else {
            return false;
        };
        last.idle_time() < HEDGE_MAX && last.sent_at.elapsed() < hedge_delay
    }

    fn candidates(&self) -> VecDeque<ReadSource> {
        let mut nodes = self.fetcher.rank(self.chunk.id, &self.replicas);
        nodes.retain(|node| !self.bad_nodes.contains(&node.id));
        let is_before_stripe = |node: &&Arc<StorageNode>| {
            self.decoders.is_empty() || !self.fetcher.storage.score(node).is_unhealthy()
        };
        let position = nodes.iter().take_while(is_before_stripe).count();
        let mut sources: VecDeque<_> = nodes.into_iter().map(ReadSource::Replica).collect();
        sources.insert(position, ReadSource::Stripe);
        sources
    }

    fn record_failure(&mut self, node: &Arc<StorageNode>, error: &RpcError) {
        self.tried.record(&node.address(), error);
        match error.code {
            // A node refuses a range that does not fit its replica, which happens if the chunk was
            // committed with a false length. The node is healthy, and waiting would change nothing.
            ErrorCode::Corrupt | ErrorCode::ChunkMissing | ErrorCode::InvalidArgument => {
                self.bad_nodes.push(node.id);
                self.fetcher
                    .locator
                    .report_later(self.chunk, node.id, error);
            }
            code if rejects_capability(code) => self.is_capability_rejected = true,
            _ => {
                self.fetcher.storage.record_failure(node.id);
                tracing::debug!(node = %node.id, %error, chunk = %self.chunk.id, "cannot read a replica");
            }
        }
    }

    /// Refreshes the replica locations. Returns whether the leader responded with them.
    ///
    /// # Errors
    /// The leader does not accept the credentials, so further attempts are pointless.
    async fn refresh_locations(&mut self) -> Result<bool, Error> {
        let location = match self.fetcher.locator.locate(self.chunk).await {
            Ok(location) => location,
            Err(error) if error.code() == ErrorCode::NotFound => ChunkLocation::default(),
            Err(error) if error.code() == ErrorCode::Unauthenticated => return Err(error),
            Err(error) => {
                self.is_capability_rejected |= rejects_capability(error.code());
                self.tried.record("metadata leader", error);
                return Ok(false);
            }
        };
        let current_replicas = location.replicas;
        self.decoders = location.decoders;
        if !self.decoders.is_empty() {
            // The layout may list the replicas from before the chunk was encoded.
            self.replicas = current_replicas.to_vec();
            return Ok(true);
        }
        if current_replicas.is_empty() && !self.bad_nodes.is_empty() {
            // The chunk is being deleted, so do not wait for its unreachable replicas.
            self.replicas.clear();
            return Ok(true);
        }
        // The leader does not know the replicas of an uncommitted chunk, so keep the known ones.
        for node in current_replicas
            .into_iter()
            .chain(self.chunk.replicas.iter().copied())
        {
            if !self.replicas.contains(&node) {
                self.replicas.push(node);
            }
        }
        Ok(true)
    }

    fn into_unavailable(mut self) -> Error {
        for pending in &self.pending {
            self.tried.record(&pending.node.address(), "no response");
        }
        Error::ChunkUnavailable {
            chunk: self.chunk.id,
            tried: self.tried,
        }
    }
}

/// The future of an attempt does not borrow `self`, so that the replica lists can change while it
/// runs.
impl<'a> ChunkFetch<'a> {
    fn attempt(&mut self, source: ReadSource) -> impl Future<Output = ReadOutcome> + use<'a> {
        let fetcher = self.fetcher;
        let chunk = self.chunk;
        let cluster_id = self.cluster_id;
        let offset = self.offset;
        let len = self.len;
        match source {
            ReadSource::Replica(node) => {
                self.pending.push(PendingRead::new(node.clone()));
                let read = async move {
                    let outcome = fetcher
                        .read_replica(chunk, cluster_id, &node, offset, len)
                        .await;
                    ReadOutcome::Replica(node, outcome)
                };
                read.left_future()
            }
            ReadSource::Stripe => {
                let decoders = self.decoders.clone();
                let decode = fetcher.decode(chunk, cluster_id, decoders, narrow(offset, len));
                // Boxed, so that the future of a healthy read stays small.
                Box::pin(decode).map(ReadOutcome::Stripe).right_future()
            }
        }
    }
}

/// Selects one of a chunk's replicas by the chunk id, so that the chunks of a file spread over all
/// nodes.
fn preferred_replica(id: ChunkId, replicas: &[NodeId]) -> Option<NodeId> {
    let position = usize::from(id.name()[0]).checked_rem(replicas.len())?;
    Some(replicas[position])
}

/// Returns whether a request for a chunk that failed with `code` needs a new capability. That
/// includes `PermissionDenied`, because capabilities are bound to a credential, and `dfsctl join`
/// may have replaced the credential.
fn rejects_capability(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::CapabilityExpired | ErrorCode::PermissionDenied
    )
}

fn narrow(offset: usize, len: usize) -> (u32, u32) {
    (
        u32::try_from(offset).expect("within a chunk"),
        u32::try_from(len).expect("within a chunk"),
    )
}

fn check_blocks(crcs: Vec<u32>, pieces: &[Bytes]) -> Result<(), checksum::BlockMismatch> {
    let mut verifier = BlockVerifier::new(crcs);
    pieces.iter().try_for_each(|piece| verifier.update(piece))?;
    verifier.finish()
}
