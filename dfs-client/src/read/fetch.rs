//! Fetches verified data of one chunk from any of its replicas.
//!
//! ```text
//!   best replica ──slow──► hedge to the next one ──► the first verified response wins
//!        │ failed ──► try the next one immediately
//!        │ corrupt, missing ──► report it, exclude it, try the next one immediately
//!   none left ──► refresh locations ──► try new replicas now, unreachable ones until the deadline
//! ```

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{
    ChunkId, ChunkRef, ClusterId, ErrorCode, NodeId,
    checksum::{self, BlockVerifier},
};
use dfs_proto::{convert, status::RpcError, v1};
use dfs_rpc::AttemptLog;
use dfs_rpc::backoff::{Backoff, BackoffPolicy};
use dfs_rpc::leader::metadata_service;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{buffer_chain::BufferChain, hedge::HEDGE_MAX, locations::locate};
use crate::{Error, chunk, client::ClientInner, storage_pool::StorageNode};

/// Maximum delay between rounds over all replicas, short enough to notice a recovered node quickly.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A replica that is still corrupt after this time is reported again: its replacement may be
/// corrupt too, or the leader may have failed before recording the first report.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// State of fetching one part.
struct ChunkFetch<'a> {
    shared: &'a Arc<ClientInner>,
    cluster_id: ClusterId,
    chunk: &'a ChunkRef,
    index: u64,
    offset: usize,
    len: usize,
    replicas: Vec<NodeId>,
    /// Nodes whose replica is corrupt or missing.
    bad: Vec<NodeId>,
    /// Requests that are awaiting a response.
    pending: Vec<PendingRead>,
    tried: AttemptLog,
}

/// A read request that is awaiting a response.
struct PendingRead {
    node: Arc<StorageNode>,
    since: Instant,
    /// The node's traffic counter when it was last seen to change, and the time of that
    /// observation.
    last_traffic: (u64, Instant),
}

impl PendingRead {
    fn now(node: Arc<StorageNode>) -> Self {
        let now = Instant::now();
        Self {
            since: now,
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

/// Fetches `len` bytes of `chunk` from `offset`. The range must be block-aligned or end at the end
/// of the chunk. A whole chunk is verified by SHA-256 if the CPU has SHA instructions; anything
/// else by block CRCs.
///
/// # Errors
/// `Io` if every replica is corrupt or missing, or `Unavailable` if no replica was reachable before
/// the deadline.
pub(crate) async fn fetch(
    shared: &Arc<ClientInner>,
    chunk: &ChunkRef,
    index: u64,
    offset: usize,
    len: usize,
) -> Result<BufferChain, Error> {
    let mut stall_timeout = shared.storage.stall_timeout(shared.options.deadline);
    let (cluster_id, _) = shared.cluster_info().await?;
    let replicas = shared.locations.of(chunk).to_vec();
    let mut fetch = ChunkFetch {
        shared,
        cluster_id,
        chunk,
        index,
        offset,
        len,
        replicas,
        bad: Vec::new(),
        pending: Vec::new(),
        tried: AttemptLog::default(),
    };
    // The nodes may have been drained and shut down. Timing out on each in turn would cost seconds
    // per chunk, so refresh the locations first.
    let all_failed = fetch.replicas.iter().all(|id| {
        shared
            .storage
            .get(*id)
            .is_none_or(|node| node.failed_recently())
    });
    if all_failed {
        // On timeout, use the old locations.
        let _ = tokio::time::timeout(HEDGE_MAX, fetch.refresh()).await;
    }
    let pause = BackoffPolicy {
        initial: shared.options.retry.initial,
        max: ROUND_PAUSE_MAX.min(shared.options.retry.max),
    };
    let mut backoff = Backoff::new(pause);
    loop {
        match stall_timeout.wait(fetch.round()).await {
            Ok(Some(pieces)) => return Ok(pieces),
            Ok(None) => {}
            Err(_) => {
                return Err(fetch.into_unavailable());
            }
        }
        let known = fetch.replicas.len();
        let refreshed = stall_timeout.wait(fetch.refresh()).await.unwrap_or(false);
        let left = fetch.replicas.iter().any(|node| !fetch.bad.contains(node));
        if refreshed && !left {
            return Err(Error::ChunkLost {
                index,
                chunk: chunk.id,
                tried: fetch.tried,
            });
        }
        if fetch.replicas.len() > known {
            // The chunk has moved, so try its new nodes without backoff.
            continue;
        }
        let delay = backoff.next_delay(&mut rand::rng());
        if delay >= stall_timeout.remaining() || shared.meta.stop.is_cancelled() {
            return Err(fetch.into_unavailable());
        }
        // On timeout, the next round fails.
        let _ = stall_timeout.wait(tokio::time::sleep(delay)).await;
    }
}

impl ChunkFetch<'_> {
    /// Tries the replicas, best first, until one returns valid data.
    async fn round(&mut self) -> Option<BufferChain> {
        let mut queue = self.candidates();
        let mut running = FuturesUnordered::new();
        let latencies = &self.shared.latencies;
        let hedge_after = latencies.hedge_after(self.len);
        let first = queue.pop_front()?;
        self.pending = vec![PendingRead::now(first.clone())];
        running.push(self.attempt(first));
        loop {
            let checked_at = Instant::now();
            let carried = self.shared.storage.traffic.bytes();
            tokio::select! {
                Some((node, outcome)) = running.next() => {
                    self.pending.retain(|other| other.node.id != node.id);
                    match outcome {
                        Ok((pieces, took)) => {
                            self.shared.latencies.record(self.len, took);
                            // Penalize the slower nodes, or they would be tried first again.
                            self.pending.iter().for_each(|slow| slow.node.record_hedge_loss(slow.since.elapsed()));
                            return Some(pieces);
                        }
                        Err(error) => self.failed(&node, &error),
                    }
                    match queue.pop_front() {
                        Some(next) => {
                            self.pending.push(PendingRead::now(next.clone()));
                            running.push(self.attempt(next));
                        }
                        None if running.is_empty() => return None,
                        None => {}
                    }
                }
                () = tokio::time::sleep(hedge_after), if !queue.is_empty() => {
                    let is_busy = self.shared.storage.traffic.was_busy(carried, checked_at.elapsed());
                    if !(is_busy && self.may_be_queued())
                        && latencies.may_hedge()
                        && let Some(next) = queue.pop_front()
                    {
                        self.pending.push(PendingRead::now(next.clone()));
                        running.push(self.attempt(next));
                    }
                }
            }
        }
    }

    /// Returns whether the latest request may merely be queued behind other transfers on a slow
    /// link.
    fn may_be_queued(&mut self) -> bool {
        let late = self
            .shared
            .latencies
            .hedge_when_busy_after(self.len)
            .unwrap_or(HEDGE_MAX * 4);
        let Some(last) = self.pending.last_mut() else {
            return false;
        };
        last.idle_time() < HEDGE_MAX && last.since.elapsed() < late
    }

    fn candidates(&self) -> VecDeque<Arc<StorageNode>> {
        let nodes = self.replicas.iter().filter(|id| !self.bad.contains(id));
        let mut nodes: Vec<_> = nodes
            .filter_map(|id| self.shared.storage.get(*id))
            .collect();
        nodes.sort_by_cached_key(|node| self.shared.storage.score(node));
        nodes.into()
    }

    fn failed(&mut self, node: &Arc<StorageNode>, error: &RpcError) {
        self.tried.record(&node.address(), error);
        match error.code {
            ErrorCode::Corrupt | ErrorCode::ChunkMissing => {
                self.bad.push(node.id);
                report(self.shared, self.chunk, node.id, error);
            }
            _ => {
                self.shared.storage.record_failure(node.id);
                tracing::debug!(node = %node.id, %error, chunk = self.index, "cannot read a replica");
            }
        }
    }

    /// Refreshes the replica locations. Returns whether the leader responded.
    async fn refresh(&mut self) -> bool {
        let found = match locate(self.shared, self.chunk.id).await {
            Ok(found) => found,
            Err(error) if error.code() == ErrorCode::NotFound => {
                self.replicas.clear();
                return true;
            }
            Err(error) => {
                self.tried.record("metadata leader", error);
                return false;
            }
        };
        // The metadata may not list every replica of an uncommitted chunk, so keep the known ones.
        for node in found.into_iter().chain(self.chunk.replicas.iter().copied()) {
            if !self.replicas.contains(&node) {
                self.replicas.push(node);
            }
        }
        true
    }

    fn into_unavailable(mut self) -> Error {
        for pending in &self.pending {
            self.tried.record(&pending.node.address(), "no response");
        }
        Error::ChunkUnavailable {
            index: self.index,
            chunk: self.chunk.id,
            tried: self.tried,
        }
    }
}

/// The future of an attempt does not borrow `self`, so that the replica lists can change while it
/// runs.
impl<'a> ChunkFetch<'a> {
    fn attempt(
        &self,
        node: Arc<StorageNode>,
    ) -> impl Future<Output = (Arc<StorageNode>, Result<(BufferChain, Duration), RpcError>)> + use<'a>
    {
        let shared = self.shared;
        let chunk = self.chunk;
        let cluster_id = self.cluster_id;
        let offset = self.offset;
        let len = self.len;
        async move {
            let outcome = read_replica(shared, chunk, cluster_id, &node, offset, len).await;
            (node, outcome)
        }
    }
}

async fn read_replica(
    shared: &Arc<ClientInner>,
    chunk: &ChunkRef,
    cluster_id: ClusterId,
    node: &Arc<StorageNode>,
    offset: usize,
    len: usize,
) -> Result<(BufferChain, Duration), RpcError> {
    let range = (
        u32::try_from(offset).expect("within a chunk"),
        u32::try_from(len).expect("within a chunk"),
    );
    let timeout = shared.options.rpc_timeout;
    let (data, took) =
        chunk::get(&shared.storage, node, cluster_id, chunk.id, range, timeout).await?;
    let corrupt = |message: String| RpcError::new(ErrorCode::Corrupt, message);
    if data.header.chunk_length != chunk.length || *data.header.sha256 != chunk.sha256 {
        return Err(corrupt(format!(
            "the node has different content ({} bytes) under this chunk id",
            data.header.chunk_length
        )));
    }
    let pieces = BufferChain::new(data.pieces);
    // The header has the expected SHA-256, so its block CRCs belong to the right chunk.
    if offset == 0 && len == chunk.length as usize && checksum::sha256_is_fast() {
        if shared.hashing.sha256(pieces.as_slice()).await != chunk.sha256 {
            return Err(corrupt(
                "the data does not match the chunk's SHA-256".into(),
            ));
        }
    } else {
        check_blocks(data.header.block_crc32c, pieces.as_slice())
            .map_err(|error| corrupt(error.to_string()))?;
    }
    Ok((pieces, took))
}

fn check_blocks(crcs: Vec<u32>, pieces: &[Bytes]) -> Result<(), checksum::BlockMismatch> {
    let mut verifier = BlockVerifier::new(crcs);
    pieces.iter().try_for_each(|piece| verifier.update(piece))?;
    verifier.finish()
}

/// Reports a corrupt or missing replica to the leader, unless it was reported recently.
fn report(shared: &Arc<ClientInner>, chunk: &ChunkRef, node: NodeId, error: &RpcError) {
    let key = (chunk.id, node.0);
    let mut reported = shared.reported.lock();
    if reported
        .get(&key)
        .is_some_and(|at| at.elapsed() < REPORT_INTERVAL)
    {
        return;
    }
    reported.put(key, Instant::now());
    drop(reported);
    let shared = shared.clone();
    let error = error.clone();
    shared.meta.tasks.clone().spawn(async move {
        if let Err(error) = report_now(&shared, key.0, node, error).await {
            // A later read may report it again.
            tracing::debug!(%error, "cannot report a bad replica");
            shared.reported.lock().pop(&key);
        }
    });
}

async fn report_now(
    shared: &Arc<ClientInner>,
    chunk: ChunkId,
    node: NodeId,
    error: RpcError,
) -> Result<(), Error> {
    let missing = error.code == ErrorCode::ChunkMissing;
    if missing && !locate(shared, chunk).await?.contains(&node) {
        tracing::debug!(%chunk, %node, "the chunk has moved to other nodes");
        return Ok(());
    }
    tracing::warn!(%chunk, %node, %error, "found a bad replica; reading another one");
    let request = v1::ReportCorruptionRequest {
        chunk_id: convert::id_bytes(chunk.as_bytes()),
        node_id: node.0,
        reason: error.message,
        missing,
    };
    shared
        .meta
        .call("report a bad replica", request, |c, q| async move {
            metadata_service(c).report_corruption(q).await
        })
        .await
        .map(drop)
}
