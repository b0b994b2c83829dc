//! Streams snapshots to lagging nodes in parts of [`PART_BYTES`]. Parts go from file to file, so
//! memory use does not depend on the snapshot size.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_common::ErrorCode;
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::{
    status::RpcError,
    v1::{RaftRequest, SnapshotPart},
};
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    network::{decode, encode},
    peers::Peer,
    types::{Snapshot, SnapshotMeta, TypeConfig, Vote},
};
use crate::store::{SnapshotDir, SnapshotFile, StoreError};

/// Size of one part in bytes.
const PART_BYTES: usize = 1 << 20;
/// Parts read ahead of the network.
const QUEUE_PARTS: usize = 2;
/// Timeout for sending or receiving one part.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of the whole transfer, including installation. A backstop for hangs that
/// [`STALL_TIMEOUT`] does not detect.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3600);

/// How long a snapshot that could not be stored or read is rejected without being received again.
const REJECTION_TTL: Duration = Duration::from_secs(60);

/// The payload of the first part.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    /// See [`SnapshotFile::id`].
    pub(crate) file_id: u64,
}

/// An error from sending a snapshot.
#[derive(Debug)]
pub(crate) enum SendError {
    /// The peer rejected the snapshot or is unreachable.
    Peer(RpcError),
    /// The local file is unreadable or corrupt.
    Local(io::Error),
}

/// Sends `snapshot` and waits until the peer has installed it.
pub(crate) async fn send(
    peer: &Peer,
    vote: Vote,
    snapshot: Snapshot,
) -> Result<SnapshotResponse<TypeConfig>, SendError> {
    let header = TransferHeader {
        vote,
        meta: snapshot.meta.clone(),
        file_id: snapshot.snapshot.id(),
    };
    let header = peer.request(encode(&header).map_err(|e| SendError::Local(io::Error::other(e)))?);
    let rejected_before = peer.rejects_snapshots();
    let (parts, stream) = mpsc::channel(QUEUE_PARTS);
    // Do not log the retries, ten per second, to a peer that is down or rejects snapshots.
    if !peer.is_down() && !rejected_before {
        tracing::info!(peer = peer.member().name, bytes = snapshot.snapshot.length(), meta = %snapshot.meta, "sending a snapshot");
    }
    let file = Arc::new(snapshot.snapshot);
    let feed = feed(Arc::clone(&file), header, parts);
    let install = peer.install(ReceiverStream::new(stream), TRANSFER_TIMEOUT);
    tokio::pin!(feed, install);
    // A response before the last part is a rejection. A read error ends the stream early and takes
    // precedence over the response.
    let mut fed = false;
    let reply = loop {
        tokio::select! {
            read = &mut feed, if !fed => {
                read?;
                fed = true;
            }
            reply = &mut install => break reply,
        }
    };
    let reply = match reply {
        Ok(reply) => reply,
        Err(error) => {
            // The cause may be the peer's disk, or a corrupt local file that would be resent
            // forever. Verifying the file is as slow as sending it, so do it only once.
            if error.code == ErrorCode::Io && !rejected_before {
                blocking(move || file.read_header().map_err(io::Error::from))
                    .await
                    .map_err(SendError::Local)?;
            }
            return Err(SendError::Peer(error));
        }
    };
    tracing::info!(
        peer = peer.member().name,
        "a lagging metadata node has installed a snapshot"
    );
    // The peer may run another version; this is not a local failure.
    decode(&reply.payload).map_err(SendError::Peer)
}

async fn feed(
    file: Arc<SnapshotFile>,
    header: RaftRequest,
    parts: mpsc::Sender<SnapshotPart>,
) -> Result<(), SendError> {
    let mut part = SnapshotPart {
        header: Some(header),
        data: Bytes::new(),
    };
    let mut offset = 0;
    loop {
        match tokio::time::timeout(STALL_TIMEOUT, parts.send(std::mem::take(&mut part))).await {
            Ok(Ok(())) => {}
            // The call has ended; its response carries the cause.
            Ok(Err(_)) => return Ok(()),
            Err(_) => {
                return Err(SendError::Peer(RpcError::new(
                    ErrorCode::TimedOut,
                    "the peer stopped reading the snapshot",
                )));
            }
        }
        let source = file.clone();
        let bytes = blocking(move || source.read_at(offset, PART_BYTES))
            .await
            .map_err(SendError::Local)?;
        if bytes.is_empty() {
            return Ok(());
        }
        offset += bytes.len() as u64;
        part.data = bytes.into();
    }
}

/// Receives snapshots, one at a time.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    dir: Arc<SnapshotDir>,
    permit: Arc<Semaphore>,
    /// The last snapshot that this node could not store or read.
    rejected: Mutex<Option<RejectedSnapshot>>,
}

#[derive(Debug)]
struct RejectedSnapshot {
    file_id: u64,
    at: Instant,
    /// Free disk space at that time.
    free_bytes: u64,
    /// The error that was returned.
    error: RpcError,
}

/// A snapshot that was received completely.
pub(crate) struct ReceivedSnapshot {
    pub(crate) snapshot: Snapshot,
    /// Held until the snapshot is installed.
    pub(crate) permit: OwnedSemaphorePermit,
}

impl SnapshotReceiver {
    pub(crate) fn new(dir: Arc<SnapshotDir>) -> Self {
        Self {
            dir,
            permit: Arc::new(Semaphore::new(1)),
            rejected: Mutex::default(),
        }
    }

    /// Receives the rest of a stream whose first part was `header`.
    ///
    /// The whole file is decoded here, because it may come from a newer version and a failure
    /// during installation would stop the node. It is also renamed to its final name here: openraft
    /// purges the log while the snapshot is still being installed, and a node that crashed in
    /// between would have neither the log nor the snapshot. The rename is safe for any sender,
    /// because a snapshot contains only committed entries.
    pub(crate) async fn receive(
        &self,
        header: TransferHeader,
        parts: Streaming<SnapshotPart>,
    ) -> Result<ReceivedSnapshot, RpcError> {
        let busy = |_| RpcError::new(ErrorCode::Unavailable, "another snapshot is being received");
        let permit = self.permit.clone().try_acquire_owned().map_err(busy)?;
        let TransferHeader { meta, file_id, .. } = header;
        let dir = self.dir.clone();
        let free = storing(move || dir.free_bytes()).await?;
        self.check_rejected(file_id, free)?;
        let file = self
            .store(&meta, parts)
            .await
            .inspect_err(|error| self.record_rejection(file_id, free, error))?;
        Ok(ReceivedSnapshot {
            snapshot: Snapshot {
                meta,
                snapshot: file,
            },
            permit,
        })
    }

    async fn store(
        &self,
        meta: &SnapshotMeta,
        mut parts: Streaming<SnapshotPart>,
    ) -> Result<SnapshotFile, RpcError> {
        let dir = self.dir.clone();
        let mut incoming = storing(move || dir.receive().map_err(io::Error::from)).await?;
        loop {
            let next = tokio::time::timeout(STALL_TIMEOUT, parts.message()).await;
            let next = next
                .map_err(|_| RpcError::new(ErrorCode::TimedOut, "the snapshot stream stalled"))?;
            let Some(part) = next? else { break };
            let dir = self.dir.clone();
            incoming =
                storing(move || dir.append(&mut incoming, &part.data).map(|()| incoming)).await?;
        }
        let announced = meta.last_log_id;
        let file = storing(move || {
            let mut file = incoming.finish()?;
            match file.read() {
                Ok(head) if head.meta.last_log_id == announced => Ok(Ok(file)),
                Ok(_) => Err(io::Error::other("it does not match its header")),
                Err(StoreError::Version { reason, .. }) => Ok(Err(reason)),
                Err(error) => Err(error.into()),
            }
        })
        .await?
        .map_err(|reason| {
            let message = format!(
                "this version of dfs-meta cannot read the snapshot ({reason}): upgrade this \
                 node"
            );
            RpcError::new(ErrorCode::Incompatible, message)
        })?;
        failpoint::hit(Failpoint::SnapshotReceived);
        let dir = self.dir.clone();
        let described = meta.clone();
        let file = storing(move || dir.adopt(file, &described).map_err(io::Error::from)).await?;
        failpoint::hit(Failpoint::SnapshotAdopted);
        tracing::info!(bytes = file.length(), %meta, "received a snapshot");
        Ok(file)
    }

    /// Prevents the leader from resending a snapshot that does not fit in a tight loop.
    fn record_rejection(&self, file_id: u64, free_bytes: u64, error: &RpcError) {
        // Other errors are transport failures.
        if matches!(error.code, ErrorCode::Io | ErrorCode::Incompatible) {
            tracing::error!(%error, "cannot use the leader's snapshot; retrying after {REJECTION_TTL:?}");

            let error = error.clone();
            let rejected = RejectedSnapshot {
                file_id,
                at: Instant::now(),
                free_bytes,
                error,
            };
            *self.rejected.lock() = Some(rejected);
        }
    }

    /// Fails if this snapshot was rejected recently, unless disk space has been freed since.
    fn check_rejected(&self, file_id: u64, free_bytes: u64) -> Result<(), RpcError> {
        match &*self.rejected.lock() {
            Some(rejected)
                if rejected.file_id == file_id
                    && rejected.at.elapsed() < REJECTION_TTL
                    && free_bytes <= rejected.free_bytes + rejected.free_bytes / 8 =>
            {
                Err(rejected.error.clone())
            }
            Some(_) | None => Ok(()),
        }
    }
}

async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    dfs_rpc::sim_hooks::spawn_blocking(f)
        .await
        .map_err(io::Error::other)
        .and_then(|done| done)
}

async fn storing<T: Send + 'static>(
    f: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, RpcError> {
    blocking(f)
        .await
        .map_err(|e| RpcError::new(ErrorCode::Io, format!("cannot store the snapshot: {e}")))
}
