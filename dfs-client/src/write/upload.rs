//! Uploads one chunk to a write quorum of nodes, retrying with new placements until the deadline.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ChunkRef, ErrorCode, NodeId, UploadId};
use dfs_proto::status::RpcError;
use dfs_rpc::AttemptLog;
use dfs_rpc::{backoff::Backoff, stall_timeout::StallTimeout};

use super::placement::{PlacementCache, PlacementRequest};
use crate::{
    Error,
    budget::ClientMemory,
    chunk::{self, ChunkIdParts, PutOutcome},
    error::is_permanent_upload_error,
    hash::{ChunkChecksums, HashPool},
    meta_client::{MetaClient, Retry},
    storage_pool::{StorageNode, StoragePool},
};

/// Time added to the timeout of an attempt, so that a primary whose secondary hangs can time out
/// first and report which replica failed.
const RESPONSE_MARGIN: Duration = Duration::from_secs(2);

/// Delay between two rounds of attempts, each of which lasts until the deadline.
const ROUND_DELAY: Duration = Duration::from_millis(250);

/// Stores the chunks of one client.
pub(crate) struct ChunkWriter {
    meta: Arc<MetaClient>,
    storage: Arc<StoragePool>,
    placements: PlacementCache,
    memory: Arc<ClientMemory>,
    hash_pool: HashPool,
}

impl ChunkWriter {
    pub(crate) fn new(
        meta: Arc<MetaClient>,
        storage: Arc<StoragePool>,
        memory: Arc<ClientMemory>,
        hash_pool: HashPool,
    ) -> Self {
        Self {
            placements: PlacementCache::new(meta.clone(), storage.clone()),
            meta,
            storage,
            memory,
            hash_pool,
        }
    }

    /// See [`Client::stall_timeout`](crate::Client::stall_timeout).
    pub(crate) fn stall_timeout(&self, limit: Duration) -> StallTimeout<'_> {
        StallTimeout::new(&self.storage.traffic, limit, 2 * self.memory.usage().0)
    }

    /// Awaits `work`, which waits for uploads or commits that have no deadline of their own. Returns
    /// `None` if the caller's deadline ends the wait.
    pub(crate) async fn within_deadline<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        // Most writes never wait, and need no timer.
        if let Some(output) = futures::future::poll_immediate(&mut work).await {
            return Some(output);
        }
        loop {
            let mut timeout = self.stall_timeout(self.meta.options().deadline);
            match timeout.wait(&mut work).await {
                Ok(output) => return Some(output),
                Err(_) if self.meta.waits_past_deadline() => {}
                Err(_) => return None,
            }
        }
    }

    /// Stores `data` as chunk `index` of `upload_id`. Every attempt uses a new chunk id: the bytes of an
    /// id never change, and after a lost response it is unknown which nodes have them.
    ///
    /// # Errors
    /// The error of the metadata (no space, quota exceeded, not enough nodes), or no attempt reached the
    /// write quorum within the time that `retry` allows.
    pub(crate) async fn store(
        &self,
        retry: Retry,
        request: PlacementRequest,
        upload_id: UploadId,
        index: u64,
        data: &Bytes,
    ) -> Result<ChunkRef, Error> {
        let sums = self.hash_pool.checksums(data).await;
        loop {
            match self
                .store_until_deadline(request, upload_id, index, data, &sums)
                .await
            {
                Err(error) if error.is_upload_outage() && self.meta.keeps_retrying(retry) => {
                    tracing::warn!(%error, ino = %upload_id.ino(), "upload is stalled; retrying");
                    tokio::time::sleep(ROUND_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn store_until_deadline(
        &self,
        request: PlacementRequest,
        upload_id: UploadId,
        index: u64,
        data: &Bytes,
        sums: &ChunkChecksums,
    ) -> Result<ChunkRef, Error> {
        let options = self.meta.options();
        // Leaves time for a second attempt if the first one meets a node that does not answer.
        let attempt_timeout =
            chunk::transfer_timeout(options.rpc_timeout + RESPONSE_MARGIN, data.len() as u64)
                .min(options.deadline);
        let _turn = self
            .stall_timeout(options.deadline)
            .wait(self.storage.upload_permit())
            .await
            .map_err(|source| Error::UploadBacklog { index, source })?;
        let mut stall_timeout = self
            .storage
            .stall_timeout(options.deadline.max(attempt_timeout * 2));
        let mut state = ChunkUpload {
            writer: self,
            request,
            attempt_timeout,
            backoff: Backoff::new(options.retry),
            attempts_left: options.retry_attempts_max.unwrap_or(u32::MAX).max(1),
            tried: AttemptLog::default(),
            no_space: false,
        };
        loop {
            let id = ChunkIdParts {
                upload_id,
                index,
                attempt: rand::random(),
            };
            let attempt = stall_timeout.wait(state.attempt(id, data, sums)).await;
            let error = match attempt.unwrap_or_else(|late| Ok(Err(late.into())))? {
                Ok(stored) => {
                    let length = u32::try_from(data.len()).expect("chunks are shorter than 4 GiB");
                    return Ok(ChunkRef {
                        id: id.chunk_id(),
                        length,
                        sha256: sums.sha256,
                        replicas: stored.nodes.into(),
                        capability: stored.receipt,
                    });
                }
                Err(error) => error,
            };
            state.pause(index, error, &mut stall_timeout).await?;
        }
    }
}

/// State of storing one chunk.
struct ChunkUpload<'a> {
    writer: &'a ChunkWriter,
    request: PlacementRequest,
    attempt_timeout: Duration,
    backoff: Backoff,
    attempts_left: u32,
    tried: AttemptLog,
    no_space: bool,
}

impl ChunkUpload<'_> {
    /// The outer error is final; the inner one allows another attempt.
    async fn attempt(
        &mut self,
        id: ChunkIdParts,
        data: &Bytes,
        sums: &ChunkChecksums,
    ) -> Result<Result<PutOutcome, RpcError>, Error> {
        let placement = self
            .writer
            .placements
            .take(self.request)
            .await
            .map_err(|error| Error::Placement {
                index: id.index,
                source: Box::new(error),
                tried: std::mem::take(&mut self.tried),
            })?;
        let cluster_id = self.writer.meta.cluster_id().await?;

        let nodes = &self.writer.storage;
        let failed_quorum = |id: &NodeId| {
            nodes
                .get(*id)
                .is_some_and(|node| node.failed_quorum_recently())
        };
        let preferred = placement.nodes().find(|id| !failed_quorum(id));
        let Some(primary) = preferred.or_else(|| placement.nodes().next()) else {
            return Ok(Err(RpcError::new(
                ErrorCode::NotEnoughNodes,
                "a placement without nodes",
            )));
        };
        let Some(primary) = nodes.get(primary) else {
            return Ok(Err(RpcError::new(
                ErrorCode::Internal,
                format!("node {primary} has no address"),
            )));
        };
        let put = chunk::PutRequest {
            cluster_id,
            id,
            data: data.clone(),
            checksums: sums,
        };
        let outcome = chunk::put(nodes, &primary, &placement, self.attempt_timeout, put).await;
        Ok(self.evaluate(&primary, placement.write_quorum, outcome))
    }

    fn evaluate(
        &mut self,
        primary: &StorageNode,
        quorum: u32,
        outcome: Result<PutOutcome, RpcError>,
    ) -> Result<PutOutcome, RpcError> {
        let nodes = &self.writer.storage;
        match outcome {
            Ok(stored) => {
                let mut message = format!(
                    "only {} of {quorum} replicas are durable",
                    stored.nodes.len()
                );
                let mut over_quota = None;
                for (node, error) in &stored.failed {
                    if error.code == ErrorCode::QuotaExceeded {
                        over_quota = Some(error.clone());
                        continue;
                    }
                    nodes.record_failure(*node);
                    tracing::debug!(%node, %error, "cannot write a replica");
                    let _ = write!(
                        message,
                        "; {}: {error}",
                        nodes
                            .get(*node)
                            .map_or_else(|| "an unknown node".into(), |node| node.address())
                    );
                }
                if stored.nodes.len() >= quorum as usize {
                    return Ok(stored);
                }
                if let Some(error) = over_quota {
                    return Err(error);
                }
                primary.record_quorum_failure();
                let is_full = |(_, error): &(NodeId, RpcError)| error.code == ErrorCode::NoSpace;
                self.no_space |= !stored.failed.is_empty() && stored.failed.iter().all(is_full);
                let error = RpcError::new(ErrorCode::Unavailable, message);
                self.tried.record(&primary.address(), &error);
                Err(error)
            }
            // The node is healthy, and accepts a retry once it has credited earlier uploads.
            Err(error) if error.code == ErrorCode::QuotaExceeded => Err(error),
            Err(error) => {
                nodes.record_failure(primary.id);
                self.no_space |= error.code == ErrorCode::NoSpace;
                self.tried.record(&primary.address(), &error);
                Err(error)
            }
        }
    }

    /// Waits before the next attempt, or returns the final error.
    async fn pause(
        &mut self,
        index: u64,
        error: RpcError,
        stall_timeout: &mut StallTimeout<'_>,
    ) -> Result<(), Error> {
        let is_permanent = is_permanent_upload_error(error.code);
        let code = if self.no_space {
            ErrorCode::NoSpace
        } else {
            error.code
        };
        let message = format!("{}{}", error.message, self.tried);
        self.writer.meta.record_retry(RpcError::new(code, message));
        self.attempts_left -= 1;
        // The first retry comes almost at once, because other nodes are probably healthy.
        let delay = match self.backoff.attempts() {
            0 => self.backoff.next_delay(&mut rand::rng()) / 20,
            _ => self.backoff.next_delay(&mut rand::rng()),
        };
        if is_permanent || self.attempts_left == 0 || delay >= stall_timeout.remaining() {
            return Err(Error::ChunkUpload {
                index,
                out_of_space: self.no_space,
                source: error,
                tried: std::mem::take(&mut self.tried),
            });
        }
        tokio::select! {
            _ = stall_timeout.wait(tokio::time::sleep(delay)) => Ok(()),
            () = self.writer.meta.tasks().stop_token().cancelled() => {
                Err(Error::UploadCancelled { index })
            }
        }
    }
}
