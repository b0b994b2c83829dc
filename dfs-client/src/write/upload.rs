//! Uploads one chunk to a write quorum of nodes, retrying with new placements until the deadline.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ChunkRef, ErrorCode, NodeId, UploadId};
use dfs_proto::status::RpcError;
use dfs_rpc::AttemptLog;
use dfs_rpc::{backoff::Backoff, stall_timeout::StallTimeout};

use crate::{
    Error,
    chunk::{self, ChunkIdParts, PutOutcome},
    client::ClientInner,
    error::is_permanent_upload_error,
    hash::ChunkChecksums,
    meta_client::Retry,
    placement::PlacementRequest,
};

/// Time added to the timeout of an attempt, so that a primary whose secondary hangs can time out
/// first and report which replica failed.
const RESPONSE_MARGIN: Duration = Duration::from_secs(2);

/// Delay between two rounds of attempts, each of which lasts until the deadline.
const ROUND_DELAY: Duration = Duration::from_millis(250);

/// State of storing one chunk.
struct ChunkUpload<'a> {
    shared: &'a ClientInner,
    request: PlacementRequest,
    /// Time limit of one attempt.
    once: Duration,
    backoff: Backoff,
    attempts_left: u32,
    tried: AttemptLog,
    no_space: bool,
}

/// Stores `data` as chunk `index` of `upload_id`. Every attempt uses a new chunk id: the bytes of an
/// id never change, and after a lost response it is unknown which nodes have them.
///
/// # Errors
/// The error of the metadata (no space, quota exceeded, not enough nodes), or no attempt reached the
/// write quorum within the deadline.
pub(crate) async fn store(
    shared: &Arc<ClientInner>,
    request: PlacementRequest,
    upload_id: UploadId,
    index: u64,
    data: &Bytes,
) -> Result<ChunkRef, Error> {
    store_with_retry(
        shared,
        Retry::UntilDeadline,
        request,
        upload_id,
        index,
        data,
    )
    .await
}

/// Like [`store`], but `retry` decides what happens at the deadline.
pub(crate) async fn store_with_retry(
    shared: &Arc<ClientInner>,
    retry: Retry,
    request: PlacementRequest,
    upload_id: UploadId,
    index: u64,
    data: &Bytes,
) -> Result<ChunkRef, Error> {
    let sums = shared.hash_pool.checksums(data).await;
    loop {
        match store_until_deadline(shared, request, upload_id, index, data, &sums).await {
            Err(error) if error.is_upload_outage() && shared.meta.keeps_retrying(retry) => {
                tracing::warn!(%error, ino = %upload_id.ino(), "upload is stalled; retrying");
                tokio::time::sleep(ROUND_DELAY).await;
            }
            result => return result,
        }
    }
}

async fn store_until_deadline(
    shared: &Arc<ClientInner>,
    request: PlacementRequest,
    upload_id: UploadId,
    index: u64,
    data: &Bytes,
    sums: &ChunkChecksums,
) -> Result<ChunkRef, Error> {
    let options = &shared.options;
    // Leaves time for a second attempt if the first one meets a node that does not answer.
    let once = chunk::transfer_timeout(options.rpc_timeout + RESPONSE_MARGIN, data.len() as u64)
        .min(options.deadline);
    let _turn = shared
        .stall_timeout(options.deadline)
        .wait(shared.storage.upload_permit())
        .await
        .map_err(|source| Error::UploadBacklog { index, source })?;
    let mut stall_timeout = shared.storage.stall_timeout(options.deadline.max(once * 2));
    let mut state = ChunkUpload {
        shared,
        request,
        once,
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

impl ChunkUpload<'_> {
    /// The outer error is final; the inner one allows another attempt.
    async fn attempt(
        &mut self,
        id: ChunkIdParts,
        data: &Bytes,
        sums: &ChunkChecksums,
    ) -> Result<Result<PutOutcome, RpcError>, Error> {
        let placement = self
            .shared
            .placements
            .take(self.request)
            .await
            .map_err(|error| Error::Placement {
                index: id.index,
                source: Box::new(error),
                tried: std::mem::take(&mut self.tried),
            })?;
        let (cluster_id, _) = self.shared.cluster_info().await?;

        let nodes = &self.shared.storage;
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
        let outcome = chunk::put(nodes, &primary, &placement, self.once, put).await;
        Ok(self.evaluate(&primary, placement.write_quorum, outcome))
    }

    fn evaluate(
        &mut self,
        primary: &crate::storage_pool::StorageNode,
        quorum: u32,
        outcome: Result<PutOutcome, RpcError>,
    ) -> Result<PutOutcome, RpcError> {
        let nodes = &self.shared.storage;
        match outcome {
            Ok(stored) => {
                let mut message = format!(
                    "only {} of {quorum} replicas are durable",
                    stored.nodes.len()
                );
                for (node, error) in &stored.failed {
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
                primary.record_quorum_failure();
                let is_full = |(_, error): &(NodeId, RpcError)| error.code == ErrorCode::NoSpace;
                self.no_space |= !stored.failed.is_empty() && stored.failed.iter().all(is_full);
                let error = RpcError::new(ErrorCode::Unavailable, message);
                self.tried.record(&primary.address(), &error);
                Err(error)
            }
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
        self.shared.meta.record_retry(RpcError::new(code, message));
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
            () = self.shared.meta.stop.cancelled() => {
                Err(Error::UploadCancelled { index })
            }
        }
    }
}
