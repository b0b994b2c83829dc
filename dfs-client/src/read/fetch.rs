//! Fetches verified bytes of one chunk from any of its replicas.
//!
//! ```text
//!   best replica ──late──► also ask the next one (hedge) ──► the first verified answer wins
//!        │ failed ──► ask the next one at once
//!        │ corrupt, missing ──► report it, do not ask it again, ask the next one at once
//!   none left ──► ask the metadata for replicas ──► ask new ones at once, unreachable ones until the deadline
//! ```

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{
    ChunkId, ChunkRef, ClusterId, ErrorCode, NodeId,
    backoff::{Backoff, Policy},
    checksum::{self, BlockVerifier},
};
use dfs_proto::{convert, status::RpcError, v1};
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{latency::HEDGE_MAX, locations::locate, pieces::Pieces};
use crate::{Error, chunk, cluster::metadata, dfs::Shared, error::Attempt, nodes::Node};

/// Longest pause between two rounds over all replicas: short enough to notice soon that a node has returned.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A corrupt copy that is still read after this time is reported again: its replacement may be corrupt too, or the
/// leader died before it recorded the first report.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// State of fetching one part.
struct Fetch<'a> {
    shared: &'a Arc<Shared>,
    cluster_id: ClusterId,
    chunk: &'a ChunkRef,
    index: u64,
    offset: usize,
    len: usize,
    replicas: Vec<NodeId>,
    /// Replicas whose copy is corrupt or missing.
    bad: Vec<NodeId>,
    /// Nodes that have not answered yet.
    silent: Vec<Asked>,
    tried: Vec<Attempt>,
}

/// A node that has not answered yet.
struct Asked {
    node: Arc<Node>,
    since: Instant,
    /// Bytes carried by its connections when this number last changed between two checks, and the time of that check.
    moved: (u64, Instant),
}

impl Asked {
    fn now(node: Arc<Node>) -> Self {
        let now = Instant::now();
        Self {
            since: now,
            moved: (node.traffic.bytes(), now),
            node,
        }
    }

    /// How long its connections have carried nothing, by the checks so far.
    fn still_for(&mut self) -> Duration {
        let bytes = self.node.traffic.bytes();
        if bytes != self.moved.0 {
            self.moved = (bytes, Instant::now());
        }
        self.moved.1.elapsed()
    }
}

/// Fetches `len` bytes of `chunk` from `offset`. Both ends must lie on block borders or at the end of the chunk. A
/// whole chunk is verified by SHA-256 if the processor has instructions for it, everything else by the CRCs of the
/// blocks.
///
/// # Errors
/// Every copy is corrupt or missing (`Io`), or no replica was reachable within the deadline (`Unavailable`).
pub(crate) async fn fetch(
    shared: &Arc<Shared>,
    chunk: &ChunkRef,
    index: u64,
    offset: usize,
    len: usize,
) -> Result<Pieces, Error> {
    let mut patience = shared.nodes.patience(shared.options.deadline);
    let (cluster_id, _) = shared.known().await?;
    let replicas = shared.locations.of(chunk).to_vec();
    let mut fetch = Fetch {
        shared,
        cluster_id,
        chunk,
        index,
        offset,
        len,
        replicas,
        bad: Vec::new(),
        silent: Vec::new(),
        tried: Vec::new(),
    };
    // Nodes that were switched off after their chunks had moved fail one after the other, which takes seconds for each
    // chunk.
    let is_avoided = |id: &NodeId| {
        shared
            .nodes
            .get(*id)
            .is_none_or(|node| node.failed_lately())
    };
    if fetch.replicas.iter().all(is_avoided) {
        let _ = tokio::time::timeout(HEDGE_MAX, fetch.refresh()).await; // the old ones are asked in any case
    }
    let pause = Policy {
        initial: shared.options.retry.initial,
        max: ROUND_PAUSE_MAX.min(shared.options.retry.max),
    };
    let mut backoff = Backoff::new(pause);
    loop {
        match patience.wait(fetch.round()).await {
            Ok(Some(pieces)) => return Ok(pieces),
            Ok(None) => {}
            Err(_) => {
                return Err(fetch.give_up(ErrorCode::Unavailable, "no replica answered in time"));
            }
        }
        let known = fetch.replicas.len();
        let refreshed = patience.wait(fetch.refresh()).await.unwrap_or(false);
        let left = fetch.replicas.iter().any(|node| !fetch.bad.contains(node));
        if refreshed && !left {
            return Err(fetch.give_up(ErrorCode::Io, "no good copy is left"));
        }
        if fetch.replicas.len() > known {
            // The chunk has moved. Its new nodes need no time to recover.
            continue;
        }
        let delay = backoff.next_delay(&mut rand::rng());
        if delay >= patience.left() || shared.cluster.stop.is_cancelled() {
            return Err(fetch.give_up(ErrorCode::Unavailable, "no replica could be reached"));
        }
        let _ = patience.wait(tokio::time::sleep(delay)).await; // if the time is up, the next round fails
    }
}

impl Fetch<'_> {
    /// Asks the replicas, the best one first, until one of them sends good bytes.
    async fn round(&mut self) -> Option<Pieces> {
        let mut queue = self.candidates();
        let mut running = FuturesUnordered::new();
        let latencies = &self.shared.latencies;
        let hedge_after = latencies.hedge_after(self.len);
        let first = queue.pop_front()?;
        self.silent = vec![Asked::now(first.clone())];
        running.push(self.attempt(first));
        loop {
            let look = Instant::now();
            let carried = self.shared.nodes.traffic.bytes();
            tokio::select! {
                Some((node, outcome)) = running.next() => {
                    self.silent.retain(|other| other.node.id != node.id);
                    match outcome {
                        Ok((pieces, took)) => {
                            self.shared.latencies.note(self.len, took);
                            // Notes the slower nodes, or they would be asked first again.
                            self.silent.iter().for_each(|slow| slow.node.overtaken(slow.since.elapsed()));
                            return Some(pieces);
                        }
                        Err(error) => self.failed(&node, &error),
                    }
                    match queue.pop_front() {
                        Some(next) => {
                            self.silent.push(Asked::now(next.clone()));
                            running.push(self.attempt(next));
                        }
                        None if running.is_empty() => return None,
                        None => {}
                    }
                }
                () = tokio::time::sleep(hedge_after), if !queue.is_empty() => {
                    let is_busy = self.shared.nodes.traffic.was_busy(carried, look.elapsed());
                    if !(is_busy && self.is_in_line())
                        && latencies.may_hedge()
                        && let Some(next) = queue.pop_front()
                    {
                        self.silent.push(Asked::now(next.clone()));
                        running.push(self.attempt(next));
                    }
                }
            }
        }
    }

    /// Whether the node that was asked last may be late only because a slow link transfers other chunks first.
    fn is_in_line(&mut self) -> bool {
        let late = self
            .shared
            .latencies
            .hedge_when_busy_after(self.len)
            .unwrap_or(HEDGE_MAX * 4);
        let Some(last) = self.silent.last_mut() else {
            return false;
        };
        last.still_for() < HEDGE_MAX && last.since.elapsed() < late
    }

    fn candidates(&self) -> VecDeque<Arc<Node>> {
        let nodes = self.replicas.iter().filter(|id| !self.bad.contains(id));
        let mut nodes: Vec<_> = nodes.filter_map(|id| self.shared.nodes.get(*id)).collect();
        nodes.sort_by_cached_key(|node| self.shared.nodes.score(node));
        nodes.into()
    }

    fn failed(&mut self, node: &Arc<Node>, error: &RpcError) {
        Error::note(&mut self.tried, &node.address(), error);
        match error.code {
            ErrorCode::Corrupt | ErrorCode::ChunkMissing => {
                self.bad.push(node.id);
                report(self.shared, self.chunk, node.id, error);
            }
            _ => {
                self.shared.nodes.failed(node.id);
                tracing::debug!(node = %node.id, %error, chunk = self.index, "a replica could not be read");
            }
        }
    }

    /// Asks the metadata for the current replicas. Returns whether it answered.
    async fn refresh(&mut self) -> bool {
        let found = match locate(self.shared, self.chunk.id).await {
            Ok(found) => found,
            Err(error) if error.code == ErrorCode::NotFound => {
                self.replicas.clear();
                return true;
            }
            Err(error) => {
                Error::note(&mut self.tried, "metadata", error);
                return false;
            }
        };
        // The metadata may not know all replicas of an unpublished chunk, so the known ones stay in the list.
        for node in found.into_iter().chain(self.chunk.replicas.iter().copied()) {
            if !self.replicas.contains(&node) {
                self.replicas.push(node);
            }
        }
        true
    }

    fn give_up(mut self, code: ErrorCode, why: &str) -> Error {
        self.silent
            .iter()
            .for_each(|silent| Error::note(&mut self.tried, &silent.node.address(), "no answer"));
        let message = format!("reading chunk {} ({}): {why}", self.index, self.chunk.id);
        Error {
            code,
            message,
            tried: self.tried,
            is_local: false,
        }
    }
}

/// The future of an attempt does not borrow the fetch, so that the lists can change while it runs.
impl<'a> Fetch<'a> {
    fn attempt(
        &self,
        node: Arc<Node>,
    ) -> impl Future<Output = (Arc<Node>, Result<(Pieces, Duration), RpcError>)> + use<'a> {
        let shared = self.shared;
        let chunk = self.chunk;
        let cluster_id = self.cluster_id;
        let offset = self.offset;
        let len = self.len;
        async move {
            let outcome = one(shared, chunk, cluster_id, &node, offset, len).await;
            (node, outcome)
        }
    }
}

async fn one(
    shared: &Arc<Shared>,
    chunk: &ChunkRef,
    cluster_id: ClusterId,
    node: &Arc<Node>,
    offset: usize,
    len: usize,
) -> Result<(Pieces, Duration), RpcError> {
    let range = (
        u32::try_from(offset).expect("within a chunk"),
        u32::try_from(len).expect("within a chunk"),
    );
    let timeout = shared.options.rpc_timeout;
    let (got, took) = chunk::get(&shared.nodes, node, cluster_id, chunk.id, range, timeout).await?;
    let corrupt = |what: String| RpcError::new(ErrorCode::Corrupt, what);
    if got.header.chunk_length != chunk.length || *got.header.sha256 != chunk.sha256 {
        return Err(corrupt(format!(
            "the node holds {} other bytes under this id",
            got.header.chunk_length
        )));
    }
    let pieces = Pieces::new(got.pieces);
    // The header contains the right SHA-256, so its block checksums belong to the right chunk too.
    if offset == 0 && len == chunk.length as usize && checksum::sha256_is_fast() {
        if shared.hashing.sha256(pieces.as_slice()).await != chunk.sha256 {
            return Err(corrupt(
                "the bytes do not match the SHA-256 of the chunk".into(),
            ));
        }
    } else {
        check_blocks(got.header.block_crc32c, pieces.as_slice())
            .map_err(|error| corrupt(error.to_string()))?;
    }
    Ok((pieces, took))
}

fn check_blocks(crcs: Vec<u32>, pieces: &[Bytes]) -> Result<(), checksum::BlockMismatch> {
    let mut verifier = BlockVerifier::new(crcs);
    pieces.iter().try_for_each(|piece| verifier.update(piece))?;
    verifier.finish()
}

/// Reports a corrupt or missing copy to the metadata, unless that was done recently.
fn report(shared: &Arc<Shared>, chunk: &ChunkRef, node: NodeId, error: &RpcError) {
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
    shared.cluster.tasks.clone().spawn(async move {
        if let Err(error) = report_now(&shared, key.0, node, error).await {
            // A later read may report it again.
            tracing::debug!(%error, "not reported");
            shared.reported.lock().pop(&key);
        }
    });
}

async fn report_now(
    shared: &Arc<Shared>,
    chunk: ChunkId,
    node: NodeId,
    error: RpcError,
) -> Result<(), Error> {
    let missing = error.code == ErrorCode::ChunkMissing;
    if missing && !locate(shared, chunk).await?.contains(&node) {
        tracing::debug!(%chunk, %node, "the chunk has moved to other nodes");
        return Ok(());
    }
    tracing::warn!(%chunk, %node, %error, "found a bad copy; reading another one");
    let request = v1::ReportCorruptionRequest {
        chunk_id: convert::id_bytes(chunk.as_bytes()),
        node_id: node.0,
        reason: error.message,
        missing,
    };
    let what = || "reporting a bad copy".to_owned();
    let report = |c, q| async move { metadata(c).report_corruption(q).await };
    shared.cluster.call(&what, request, report).await.map(drop)
}
