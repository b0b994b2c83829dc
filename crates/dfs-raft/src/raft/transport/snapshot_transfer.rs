//! Transfers the whole state between nodes, one block of the record stream per message. The sender
//! reads its store and the receiver loads a new one, so memory use does not depend on the size of
//! the state.
//!
//! The leader pushes its latest checkpoint to a lagging node with [`send`]. A node that has lost
//! its store pulls the state of any member with [`fetch`].

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    status::RpcError,
    v1::{RaftRequest, SnapshotPart},
};
use dfs_types::ErrorCode;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::peer::{Peer, decode, encode, no_response};
use crate::{
    raft::consensus::unavailable,
    raft_types::{TypeConfig, Vote},
    store::{
        AppliedState, BlockEncoder, Checkpoint, CheckpointHeader, LoadPermit, RecordStreamError,
        StoreDir, StoreError, run_blocking,
    },
};

/// Number of messages that the sender reads from its store before the network can take them.
const QUEUE_PARTS: usize = 2;
/// Timeout for sending or receiving one part. The receiver syncs its file between some parts.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the response after the last part. The receiver must still load the parts that are in
/// flight and finish a checkpoint, none of which depends on the size of the state.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// After this node has failed to store or decode a snapshot, it rejects further snapshots for this
/// long without receiving them. The first pause is short, because the cause may be transient and
/// the group lacks a member meanwhile. It doubles with each failure.
pub(crate) const REJECTION_TTL_FIRST: Duration = Duration::from_secs(4);
const REJECTION_TTL_MAX: Duration = Duration::from_secs(60);

/// The payload of the first part of an `InstallSnapshot` call.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferHeader {
    pub(crate) vote: Vote,
    pub(crate) checkpoint: CheckpointHeader,
}

/// Sends `checkpoint` and waits until the peer has installed it. Times out only if the transfer
/// stalls, however long it takes.
pub(crate) async fn send(
    peer: &Peer,
    vote: Vote,
    checkpoint: Checkpoint,
) -> Result<SnapshotResponse<TypeConfig>, RpcError> {
    let header = TransferHeader {
        vote,
        checkpoint: checkpoint.header.clone(),
    };
    // Do not log the retries, ten per second, to a peer that is down or rejects snapshots.
    if !peer.is_down() && !peer.snapshots().is_rejected {
        tracing::info!(peer = peer.member().name, meta = %checkpoint.header.meta, "sending a snapshot");
    }
    let (parts, stream) = mpsc::channel(QUEUE_PARTS);
    let feed = feed(peer.request(encode(&header)?), checkpoint, parts);
    let failure = async {
        if let Err(error) = feed.await {
            return error;
        }
        tokio::time::sleep(INSTALL_TIMEOUT).await;
        no_response(INSTALL_TIMEOUT)
    };
    let install = peer.install(ReceiverStream::new(stream), header.checkpoint.index());
    // A response before the last part is a rejection. A read error ends the stream early and takes
    // precedence over the response.
    let response = tokio::select! {
        error = failure => return Err(error),
        response = install => response?,
    };
    tracing::info!(
        peer = peer.member().name,
        "a lagging metadata node has installed a snapshot"
    );
    decode(&response.payload)
}

/// Reads `checkpoint` and sends it to `parts`, after `header`. Returns `Ok` early if the RPC has
/// ended; the response of the RPC then carries the cause.
async fn feed(
    header: RaftRequest,
    checkpoint: Checkpoint,
    parts: mpsc::Sender<SnapshotPart>,
) -> Result<(), RpcError> {
    let stalled = |_| RpcError::new(ErrorCode::TimedOut, "the peer stopped reading the snapshot");
    let first = SnapshotPart {
        header: Some(header),
        data: Bytes::new(),
    };
    // The queue becomes empty only when there is a connection. Wait for that before reading the
    // store, so that the frequent retries to a peer that is down cause no disk reads.
    let connected =
        async { parts.send(first).await.is_ok() && parts.reserve_many(QUEUE_PARTS).await.is_ok() };
    if !timeout(STALL_TIMEOUT, connected).await.map_err(stalled)? {
        return Ok(());
    }
    let state = run_blocking(move || Ok(checkpoint.load()?)).await;
    let mut blocks = std::pin::pin!(block_parts(Arc::new(state.map_err(unreadable)?)));
    while let Some(part) = blocks.try_next().await? {
        let sent = timeout(STALL_TIMEOUT, parts.send(part)).await;
        if sent.map_err(stalled)?.is_err() {
            break;
        }
    }
    Ok(())
}

/// Returns the record stream of `state`, which is read on the blocking pool as it is polled.
fn block_parts(state: Arc<AppliedState>) -> impl Stream<Item = Result<SnapshotPart, RpcError>> {
    let encoder = run_blocking(move || Ok(BlockEncoder::new(state.state())?));
    futures::stream::once(encoder)
        .map_ok(|encoder| futures::stream::try_unfold(encoder, next_block))
        .try_flatten()
        .map_ok(|block| SnapshotPart {
            header: None,
            data: block.into(),
        })
        .map_err(unreadable)
}

async fn next_block(
    mut encoder: BlockEncoder,
) -> Result<Option<(Vec<u8>, BlockEncoder)>, StoreError> {
    run_blocking(move || Ok(encoder.next().transpose()?.map(|block| (block, encoder)))).await
}

/// Returns a retryable error. A failure of the local store also stops this node, so the retry goes
/// to another member.
fn unreadable(error: StoreError) -> RpcError {
    unavailable(error.to_string())
}

/// Returns the response to a `FetchSnapshot` request, whose payload is the index that the state
/// must have reached.
pub(crate) fn serve_fetch(
    request: &RaftRequest,
    state: Arc<AppliedState>,
) -> Result<impl Stream<Item = Result<SnapshotPart, RpcError>> + use<>, RpcError> {
    let header = state.header();
    check_reaches(&header, decode(&request.payload)?)?;
    let first = SnapshotPart {
        header: None,
        data: encode(&header)?,
    };
    Ok(tokio_stream::once(Ok(first)).chain(block_parts(state)))
}

fn check_reaches(header: &CheckpointHeader, index_min: Option<u64>) -> Result<(), RpcError> {
    if header.index() < index_min {
        let message = format!("entry {} is not applied yet", index_min.unwrap_or(0));
        return Err(unavailable(message));
    }
    Ok(())
}

/// Copies the state of `peer`, which must include the entry `index_min`, to the file
/// `state.received` in `dir`.
pub(crate) async fn fetch(
    peer: &Peer,
    dir: &StoreDir,
    index_min: Option<u64>,
) -> Result<LoadPermit, RpcError> {
    let permit = dir.permit().map_err(unusable)?;
    let mut parts = peer
        .fetch_snapshot(encode(&index_min)?, STALL_TIMEOUT)
        .await?;
    let header = decode(&next_part(&mut parts).await?.data)?;
    check_reaches(&header, index_min)?;
    load(dir, permit, header, parts).await
}

async fn next_part(parts: &mut Streaming<SnapshotPart>) -> Result<SnapshotPart, RpcError> {
    let next = timeout(STALL_TIMEOUT, parts.message())
        .await
        .map_err(|_| RpcError::new(ErrorCode::TimedOut, "the snapshot stream stalled"))?;
    next?.ok_or_else(|| unavailable("the snapshot stream ended early"))
}

/// Loads the record stream in `parts` into the file `state.received`. The state is checked here,
/// before openraft installs it: it may come from a newer release, and a failure during the
/// installation would stop the node.
async fn load(
    dir: &StoreDir,
    permit: LoadPermit,
    header: CheckpointHeader,
    mut parts: Streaming<SnapshotPart>,
) -> Result<LoadPermit, RpcError> {
    let loading_dir = dir.clone();
    let incoming = run_blocking(move || loading_dir.begin_load(permit)).await;
    let mut incoming = incoming.map_err(unusable)?;
    while !incoming.is_complete() {
        let part = next_part(&mut parts).await?;
        let pushed = run_blocking(move || incoming.push(&part.data).map(|()| incoming)).await;
        incoming = pushed.map_err(unusable)?;
    }
    let dir = dir.clone();
    let adopted = run_blocking(move || {
        let staged = incoming.finish(&header)?;
        failpoint::hit(Failpoint::SnapshotReceived);
        tracing::info!(meta = %header.meta, "received a snapshot");
        dir.adopt(staged)
    });
    adopted.await.map_err(unusable)
}

fn unusable(error: StoreError) -> RpcError {
    let code = match error {
        StoreError::Busy => ErrorCode::Unavailable,
        StoreError::Stream(RecordStreamError::Corrupt(_)) => ErrorCode::Corrupt,
        StoreError::Stream(RecordStreamError::UnknownTable(_))
        | StoreError::FeatureVersion { .. } => ErrorCode::Incompatible,
        _ => ErrorCode::Io,
    };
    RpcError::new(code, format!("cannot store the snapshot: {error}"))
}

/// Receives snapshots from the leader, one at a time.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    dir: StoreDir,
    /// The last snapshot that this node could not store or read.
    rejected: Mutex<Option<RejectedSnapshot>>,
}

#[derive(Debug)]
struct RejectedSnapshot {
    at: Instant,
    ttl: Duration,
    /// Free disk space at that time.
    free_bytes: u64,
    /// The error that was returned.
    error: RpcError,
}

impl SnapshotReceiver {
    pub(crate) fn new(dir: StoreDir) -> Self {
        Self {
            dir,
            rejected: Mutex::default(),
        }
    }

    /// Receives the rest of a stream whose first part contained `header`. No other snapshot is
    /// received while the result or a clone of it exists.
    pub(crate) async fn receive(
        &self,
        header: CheckpointHeader,
        parts: Streaming<SnapshotPart>,
    ) -> Result<LoadPermit, RpcError> {
        let permit = self.dir.permit().map_err(unusable)?;
        let dir = self.dir.clone();
        let free_bytes = run_blocking(move || dir.free_bytes()).await;
        let free_bytes = free_bytes.map_err(unusable)?;
        self.check_rejected(free_bytes)?;
        load(&self.dir, permit, header, parts)
            .await
            .inspect(|_| *self.rejected.lock() = None)
            .inspect_err(|error| self.record_rejection(free_bytes, error))
    }

    /// Deletes a received snapshot that openraft has ignored. Does nothing if it was installed.
    pub(crate) async fn discard(&self, received: LoadPermit) {
        let dir = self.dir.clone();
        if let Err(error) = run_blocking(move || dir.discard_received(&received)).await {
            tracing::warn!(%error, "cannot delete an unused snapshot");
        }
    }

    /// Starts a period in which snapshots are rejected at once. Otherwise the leader would send a
    /// snapshot that does not fit on the disk again and again.
    fn record_rejection(&self, free_bytes: u64, error: &RpcError) {
        // Other errors are transport failures.
        if matches!(error.code, ErrorCode::Io | ErrorCode::Incompatible) {
            let mut rejected = self.rejected.lock();
            let ttl = rejected.as_ref().map_or(REJECTION_TTL_FIRST, |previous| {
                (previous.ttl * 2).min(REJECTION_TTL_MAX)
            });
            tracing::error!(%error, "cannot use the leader's snapshot; retrying after {ttl:?}");
            *rejected = Some(RejectedSnapshot {
                at: Instant::now(),
                ttl,
                free_bytes,
                error: error.clone(),
            });
        }
    }

    /// Fails if a snapshot was rejected recently, unless disk space has been freed since.
    fn check_rejected(&self, free_bytes: u64) -> Result<(), RpcError> {
        match &*self.rejected.lock() {
            Some(rejected)
                if rejected.at.elapsed() < rejected.ttl
                    && free_bytes <= rejected.free_bytes + rejected.free_bytes / 8 =>
            {
                Err(rejected.error.clone())
            }
            Some(_) | None => Ok(()),
        }
    }
}
