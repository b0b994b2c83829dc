//! Uploads one chunk to a write quorum of nodes, retrying with new placements until the deadline.
//!
//! The deadline measures a lack of progress: it begins anew while uploads advance in the queue of a
//! busy node. That does not apply to an upload that keeps failing, whose writer would otherwise get
//! no error for as long as any node is busy.
//!
//! A large chunk is streamed. The concurrent attempts of small chunks of one subvolume form a
//! batch, which takes one placement and one request, and costs each replica one sync.

use std::{
    fmt::Write as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{BATCH_CHUNKS_MAX, space::SpacePool, status::RpcError, v1::SpaceKind};
use dfs_rpc::{
    AttemptLog,
    backoff::Backoff,
    batcher::{BatchSize, BatchWrites, WriteBatcher},
    stall_timeout::{StallTimeout, TimeoutError},
};
use dfs_types::{
    ChunkRef, ClusterId, ErrorCode, InodeId, NodeId, SubvolumeId, UploadId,
    layout::PACKED_BYTES_LIMIT,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, broadcast};

use super::{charge_space, placement::PlacementCache};
use crate::{
    Error,
    base::{
        budget::ClientMemory,
        hash::{ChunkChecksums, HashPool},
    },
    connection::{
        chunk,
        chunk::{ChunkIdParts, Placement, PutOutcome, PutRequest},
        meta_client::{MetaClient, Retry},
        storage_pool::{StorageNode, StoragePool},
    },
    error::is_permanent_upload_error,
    state::session::SpaceCharge,
};

/// Time added to the timeout of an attempt, so that a primary whose secondary hangs can time out
/// first and report which replica failed.
const RESPONSE_MARGIN: Duration = Duration::from_secs(2);

/// Delay between two rounds of attempts, each of which lasts until the deadline.
const ROUND_DELAY: Duration = Duration::from_millis(250);

/// Number of failed attempts, other than refusals by a busy node, after which a queue that advances
/// no longer extends the deadline of an upload.
const EXTENDED_FAILURES_MAX: u32 = 8;

/// Capacity of the channel that announces refusals. A waiter that misses a
/// refusal gets it again in the upload's next round.
const REFUSALS_MAX: usize = 256;

/// The space that a chunk counts as beyond its length, for its header, checksums and index entry.
pub(crate) const CHUNK_OVERHEAD_BYTES: u64 = 512;

/// Stores the chunks of one client.
pub(crate) struct ChunkWriter {
    meta: Arc<MetaClient>,
    storage: Arc<StoragePool>,
    sender: Arc<PutSender>,
    batcher: WriteBatcher<SubvolumeId, PutRequest, BatchReply>,
    memory: Arc<ClientMemory>,
    hash_pool: HashPool,
    /// The inode of each [`StalledUpload`].
    stalled: Mutex<Vec<InodeId>>,
    /// See [`Self::announce_refusal`].
    refusals: broadcast::Sender<(InodeId, RpcError)>,
}

/// Why a caller has stopped waiting for uploads or commits, which continue in the background.
pub(crate) enum WaitError {
    DeadlineExpired,
    /// The cluster is too small or full, which is unlikely to change before the deadline.
    Refused(RpcError),
}

impl WaitError {
    /// Returns the [`Error::Stalled`] for the caller's `operation`.
    pub(crate) fn to_error(&self, meta: &MetaClient, operation: String) -> Error {
        match self {
            Self::DeadlineExpired => meta.stalled(operation),
            Self::Refused(cause) => Error::Stalled {
                operation,
                deadline: meta.options().deadline,
                cause: cause.clone(),
            },
        }
    }
}

/// Marks an upload that has missed its deadline and is still retried, until dropped.
struct StalledUpload<'a> {
    stalled: &'a Mutex<Vec<InodeId>>,
    ino: InodeId,
}

impl<'a> StalledUpload<'a> {
    fn new(stalled: &'a Mutex<Vec<InodeId>>, ino: InodeId) -> Self {
        stalled.lock().push(ino);
        Self { stalled, ino }
    }
}

impl Drop for StalledUpload<'_> {
    fn drop(&mut self) {
        let mut stalled = self.stalled.lock();
        if let Some(at) = stalled.iter().position(|ino| *ino == self.ino) {
            stalled.swap_remove(at);
        }
    }
}

impl ChunkWriter {
    pub(crate) fn new(
        meta: Arc<MetaClient>,
        storage: Arc<StoragePool>,
        memory: Arc<ClientMemory>,
        hash_pool: HashPool,
    ) -> Self {
        Self {
            sender: Arc::new(PutSender {
                meta: meta.clone(),
                storage: storage.clone(),
                placements: PlacementCache::new(meta.clone(), storage.clone()),
                is_sequential: AtomicBool::new(false),
            }),
            batcher: WriteBatcher::new(BATCH_CHUNKS_MAX),
            meta,
            storage,
            memory,
            hash_pool,
            stalled: Mutex::default(),
            refusals: broadcast::Sender::new(REFUSALS_MAX),
        }
    }

    /// Returns whether uploads advance in the queue of a busy node, and none of inode `ino` is
    /// stalled.
    pub(crate) fn is_queue_advancing_for(&self, ino: InodeId) -> bool {
        self.meta.is_upload_queue_advancing() && !self.stalled.lock().contains(&ino)
    }

    /// Tells the callers that wait for inode `ino` that the cluster has refused its upload or
    /// commit, which is going to be retried.
    pub(crate) fn announce_refusal(&self, ino: InodeId, error: &Error) {
        let cause = RpcError::new(error.code(), error.to_string());
        // Fails only if nobody waits.
        drop(self.refusals.send((ino, cause)));
    }

    /// See [`Client::stall_timeout`](crate::Client::stall_timeout).
    pub(crate) fn stall_timeout(&self, limit: Duration) -> StallTimeout<'_> {
        StallTimeout::new(&self.storage.traffic, limit, 2 * self.memory.usage().0)
    }

    /// Awaits `work`, which waits for uploads or commits that have no deadline of their own. The
    /// deadline begins anew if `is_advancing` holds when it expires.
    ///
    /// # Errors
    /// The caller's deadline has expired, or the cluster has too few storage nodes for an upload of
    /// an inode for which `depends_on` holds. With `Options::hard`, the client keeps waiting in
    /// both cases.
    pub(crate) async fn within_deadline<T>(
        &self,
        work: impl Future<Output = T>,
        is_advancing: impl Fn() -> bool,
        depends_on: impl Fn(InodeId, ErrorCode) -> bool,
    ) -> Result<T, WaitError> {
        let mut work = std::pin::pin!(work);
        // Most writes never wait, and need no timer.
        if let Some(output) = futures::future::poll_immediate(&mut work).await {
            return Ok(output);
        }
        // Only later refusals count, because an administrator may have acted since the earlier
        // ones.
        let mut refusals = self.refusals.subscribe();
        let refusal = async {
            loop {
                // The sender outlives this call, so the only error is that refusals were missed.
                if let Ok((ino, cause)) = refusals.recv().await
                    && depends_on(ino, cause.code)
                    && !self.meta.waits_past_deadline()
                {
                    return cause;
                }
            }
        };
        let mut refusal = std::pin::pin!(refusal);
        loop {
            let mut timeout = self.stall_timeout(self.meta.options().deadline);
            tokio::select! {
                biased;
                outcome = timeout.wait(&mut work) => match outcome {
                    Ok(output) => return Ok(output),
                    Err(_) if is_advancing() || self.meta.waits_past_deadline() => {}
                    Err(_) => return Err(WaitError::DeadlineExpired),
                },
                cause = &mut refusal => return Err(WaitError::Refused(cause)),
            }
        }
    }

    /// Awaits `work` within `timeout`, which begins anew while uploads advance in a queue.
    async fn wait_while_queued<T>(
        &self,
        timeout: &mut StallTimeout<'_>,
        work: impl Future<Output = T>,
    ) -> Result<T, TimeoutError> {
        let mut work = std::pin::pin!(work);
        loop {
            let outcome = timeout.wait(&mut work).await;
            if !self.meta.is_upload_queue_advancing() {
                return outcome;
            }
            // Restart the timeout even if `work` has ended, because an attempt that fails after a
            // long wait in the queue must leave time for another attempt.
            timeout.restart();
            if outcome.is_ok() {
                return outcome;
            }
        }
    }

    /// Sets aside the space for storing `data` as one chunk.
    ///
    /// # Errors
    /// [`Error::SpaceRefused`], or the deadline expired.
    pub(crate) async fn charge(
        &self,
        subvolume: SubvolumeId,
        data: &Bytes,
    ) -> Result<SpaceCharge, Error> {
        let kind = SpaceKind::Storage;
        let pool = SpacePool { kind, subvolume };
        let bytes = data.len() as u64 + CHUNK_OVERHEAD_BYTES;
        charge_space(&self.meta, pool, bytes, async { Ok(()) }).await
    }

    /// Sets aside the space for `data` with [`Self::charge`], and then calls [`Self::store`], with
    /// retries until the deadline.
    ///
    /// # Errors
    /// [`Error::SpaceRefused`], and those of [`Self::store`].
    pub(crate) async fn charge_and_store(
        &self,
        subvolume: SubvolumeId,
        upload_id: UploadId,
        index: u64,
        data: &Bytes,
    ) -> Result<ChunkRef, Error> {
        let mut charge = self.charge(subvolume, data).await?;
        let stored = self.store(Retry::UntilDeadline, subvolume, upload_id, index, data);
        stored.await.inspect(|_| charge.consume_all())
    }

    /// Stores `data` as chunk `index` of `upload_id`. Every attempt uses a new chunk id: the bytes
    /// of an id never change, and after a lost response it is unknown which nodes have them.
    ///
    /// Small chunks share a request if their calls are first polled without an intervening wait, as
    /// by `join_all`.
    ///
    /// # Errors
    /// The error of the metadata (no space, quota exceeded, not enough nodes), or no attempt
    /// reached the write quorum within the time that `retry` allows.
    pub(crate) async fn store(
        &self,
        retry: Retry,
        subvolume: SubvolumeId,
        upload_id: UploadId,
        index: u64,
        data: &Bytes,
    ) -> Result<ChunkRef, Error> {
        let sums = self.hash_pool.checksums(data).await;
        let mut stalled = None;
        loop {
            match self
                .store_until_deadline(subvolume, upload_id, index, data, &sums)
                .await
            {
                Err(error) if error.is_upload_outage() && self.meta.keeps_retrying(retry) => {
                    let is_refused = error.code() == ErrorCode::ClusterTooSmall;
                    // Warn only once about `ClusterTooSmall`. That error comes at once, so a
                    // warning in each round would flood the log.
                    if !is_refused || stalled.is_none() {
                        tracing::warn!(%error, ino = %upload_id.ino(), "upload is stalled; retrying");
                    }
                    if is_refused {
                        self.announce_refusal(upload_id.ino(), &error);
                    }
                    stalled
                        .get_or_insert_with(|| StalledUpload::new(&self.stalled, upload_id.ino()));
                    tokio::time::sleep(ROUND_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn store_until_deadline(
        &self,
        subvolume: SubvolumeId,
        upload_id: UploadId,
        index: u64,
        data: &Bytes,
        sums: &ChunkChecksums,
    ) -> Result<ChunkRef, Error> {
        let options = self.meta.options();
        let attempt_timeout = self.sender.attempt_timeout(data.len());
        let mut backlog_timeout = self.stall_timeout(options.deadline);
        let _turn = self
            .wait_while_queued(&mut backlog_timeout, self.storage.upload_permit(data.len()))
            .await
            .map_err(|source| Error::UploadBacklog { index, source })?;
        // Leaves time for a second attempt if the first one meets a node that does not answer.
        let mut stall_timeout = self
            .storage
            .stall_timeout(options.deadline.max(attempt_timeout * 2));
        let mut state = ChunkUpload {
            writer: self,
            subvolume,
            backoff: Backoff::new(options.retry),
            attempts_left: options.retry_attempts_max.unwrap_or(u32::MAX).max(1),
            tried: AttemptLog::default(),
            no_space: false,
        };
        let mut failures = 0;
        loop {
            let id = ChunkIdParts {
                upload_id,
                index,
                attempt: rand::random(),
            };
            let attempt = state.attempt(id, data, sums);
            let attempt = if failures < EXTENDED_FAILURES_MAX {
                self.wait_while_queued(&mut stall_timeout, attempt).await
            } else {
                stall_timeout.wait(attempt).await
            };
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
            failures += u32::from(error.code != ErrorCode::Overloaded);
            state.pause(index, error, &mut stall_timeout).await?;
        }
    }
}

/// An attempt that was sent to a primary.
#[derive(Clone)]
struct SentPut {
    primary: Arc<StorageNode>,
    quorum: u32,
    outcome: Result<PutOutcome, RpcError>,
}

/// The reason that an attempt was not sent.
#[derive(Clone)]
enum UnsentPut {
    NoPlacement(Error),
    NoPrimary(RpcError),
}

/// What a batch did with one of its chunks.
#[derive(Clone)]
enum BatchReply {
    Attempted(Result<SentPut, UnsentPut>),
    /// There are too many framed connections, which batches need. The chunk must be sent as a gRPC
    /// stream.
    NoConnection,
}

/// Makes single attempts. It is separate from [`ChunkWriter`] because a batch may outlive the call
/// that started it.
struct PutSender {
    meta: Arc<MetaClient>,
    storage: Arc<StoragePool>,
    placements: PlacementCache,
    /// Whether the last batch to finish had one chunk, and no small upload has started since.
    is_sequential: AtomicBool,
}

impl PutSender {
    fn attempt_timeout(&self, bytes: usize) -> Duration {
        let options = self.meta.options();
        chunk::transfer_timeout(options.rpc_timeout + RESPONSE_MARGIN, bytes as u64)
            .min(self.storage.upload_attempt_limit(options.deadline))
    }

    /// Takes a placement and chooses its primary.
    async fn place(
        &self,
        subvolume: SubvolumeId,
    ) -> Result<(Placement, Arc<StorageNode>), UnsentPut> {
        let placement = self.placements.take(subvolume).await;
        let placement = placement.map_err(UnsentPut::NoPlacement)?;
        let failed_quorum = |id: &NodeId| {
            let node = self.storage.get(*id);
            node.is_some_and(|node| node.failed_quorum_recently())
        };
        let preferred = placement.nodes().find(|id| !failed_quorum(id));
        let Some(primary) = preferred.or_else(|| placement.nodes().next()) else {
            let error = RpcError::new(ErrorCode::NotEnoughNodes, "a placement without nodes");
            return Err(UnsentPut::NoPrimary(error));
        };
        let Some(primary) = self.storage.get(primary) else {
            let message = format!("node {primary} has no address");
            let error = RpcError::new(ErrorCode::Internal, message);
            return Err(UnsentPut::NoPrimary(error));
        };
        Ok((placement, primary))
    }

    /// Like [`Self::place`], and waits until the primary has a connection for another batch.
    async fn place_batch(
        &self,
        subvolume: SubvolumeId,
    ) -> Result<(Placement, Arc<StorageNode>, OwnedSemaphorePermit), UnsentPut> {
        loop {
            let (placement, primary) = self.place(subvolume).await?;
            if let Ok(permit) = primary.batch_permits().try_acquire_owned() {
                return Ok((placement, primary, permit));
            }
            let permit = primary.batch_permits().acquire_owned().await;
            // If the primary has failed while this batch waited, take another placement rather than
            // wait for another timeout.
            if !primary.failed_recently() {
                return Ok((placement, primary, permit.expect("never closed")));
            }
        }
    }

    async fn stream(
        &self,
        cluster_id: ClusterId,
        subvolume: SubvolumeId,
        put: PutRequest,
    ) -> Result<SentPut, UnsentPut> {
        let (placement, primary) = self.place(subvolume).await?;
        let timeout = self.attempt_timeout(put.data.len());
        let outcome = chunk::put(
            &self.meta,
            &self.storage,
            &primary,
            &placement,
            cluster_id,
            timeout,
            put,
        );
        Ok(SentPut {
            outcome: outcome.await,
            quorum: placement.write_quorum,
            primary,
        })
    }

    /// Returns a reply for each chunk of `batch`.
    async fn send_batch(
        self: Arc<Self>,
        cluster_id: ClusterId,
        subvolume: SubvolumeId,
        batch: BatchWrites<PutRequest>,
    ) -> Vec<BatchReply> {
        let placed = self.place_batch(subvolume).await;
        // Chunks join the batch while it waits, so a busy node gets larger requests, not a longer
        // queue.
        let batch = batch.close();
        let (placement, primary, _permit) = match placed {
            Ok(placed) => placed,
            Err(error) => return vec![BatchReply::Attempted(Err(error)); batch.len()],
        };
        let puts: Vec<&PutRequest> = batch.iter().collect();
        let timeout = self.attempt_timeout(puts.iter().map(|put| put.data.len()).sum());
        let nodes = &self.storage;
        let sent = chunk::put_batch(
            &self.meta, nodes, &primary, &placement, cluster_id, timeout, &puts,
        );
        let outcomes = match sent.await {
            Ok(Some(outcomes)) => outcomes.into_iter().map(Ok).collect(),
            Ok(None) => return vec![BatchReply::NoConnection; batch.len()],
            Err(error) => {
                // Record the failure now, before the permit passes to the next batch, which checks
                // for it in `place_batch`.
                if error.code == ErrorCode::TimedOut {
                    nodes.record_failure(primary.id);
                }
                vec![Err(error); puts.len()]
            }
        };
        self.is_sequential
            .store(batch.len() == 1, Ordering::Relaxed);
        let reply = |outcome| {
            BatchReply::Attempted(Ok(SentPut {
                primary: primary.clone(),
                quorum: placement.write_quorum,
                outcome,
            }))
        };
        outcomes.into_iter().map(reply).collect()
    }
}

/// State of storing one chunk.
struct ChunkUpload<'a> {
    writer: &'a ChunkWriter,
    subvolume: SubvolumeId,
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
        let cluster_id = self.writer.meta.cluster_id().await?;
        let put = PutRequest {
            id,
            data: data.clone(),
            checksums: sums.clone(),
        };
        match self.send(cluster_id, put).await {
            Ok(sent) => Ok(self.evaluate(&sent.primary, sent.quorum, sent.outcome)),
            Err(UnsentPut::NoPrimary(error)) => Ok(Err(error)),
            Err(UnsentPut::NoPlacement(error)) => Err(Error::Placement {
                index: id.index,
                source: Box::new(error),
                tried: std::mem::take(&mut self.tried),
            }),
        }
    }

    async fn send(&self, cluster_id: ClusterId, put: PutRequest) -> Result<SentPut, UnsentPut> {
        let sender = &self.writer.sender;
        if put.data.len() < PACKED_BYTES_LIMIT as usize
            && let BatchReply::Attempted(result) = self.send_in_batch(cluster_id, put.clone()).await
        {
            return result;
        }
        // Boxed, so that the future of a small upload stays small.
        Box::pin(sender.stream(cluster_id, self.subvolume, put)).await
    }

    async fn send_in_batch(&self, cluster_id: ClusterId, put: PutRequest) -> BatchReply {
        let writer = self.writer;
        let subvolume = self.subvolume;
        let size = BatchSize {
            chunks: 1,
            bytes: put.data.len(),
        };
        let reply = writer.batcher.submit(subvolume, put, size, |batch| {
            let sender = writer.sender.clone();
            Box::pin(sender.send_batch(cluster_id, subvolume, batch))
        });
        // Polling the reply usually closes the batch, so yield first to let other runnable uploads
        // join it. A sequential writer skips this, because it has no other uploads, and yielding
        // would move its FUSE request to another thread.
        let is_sequential = &writer.sender.is_sequential;
        if !is_sequential.swap(false, Ordering::Relaxed) {
            tokio::task::yield_now().await;
        }
        reply.await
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
                    nodes.record_upload_error(*node, error);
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
            // The node enforces the limit on uncommitted uploads. It is healthy, and accepts a
            // retry once earlier uploads no longer count against that limit.
            Err(error) if error.code == ErrorCode::QuotaExceeded => Err(error),
            // An overloaded node is healthy too. Avoiding it would only move the burst of uploads,
            // and the reads, to the other nodes.
            Err(error) if error.code == ErrorCode::Overloaded => {
                // A node of release 0.3.0 also refuses uploads when it is stuck, and has no upload
                // queue whose progress would show the difference. So it counts as failed.
                if primary.upload_window().is_fully_open() {
                    nodes.record_failure(primary.id);
                }
                primary.upload_window().close();
                nodes.record_overload();
                self.tried.record(&primary.address(), &error);
                Err(error)
            }
            Err(error) => {
                // The node may only have been too busy. Make the next upload enter the node's
                // queue, where it sees whether the node makes progress.
                if error.code == ErrorCode::TimedOut {
                    primary.upload_window().close();
                }
                nodes.record_upload_error(primary.id, &error);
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
