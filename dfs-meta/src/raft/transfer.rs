//! Sends snapshots to nodes that lag, as a stream of parts of [`PART_BYTES`]. The parts are read from a file and
//! written to a file, so that both sides keep only a few of them in memory, whatever the size of the snapshot.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_common::{
    ErrorCode,
    crash::{self, Point},
};
use dfs_proto::{
    status::RpcError,
    v1::{RaftRequest, SnapshotPart},
};
use openraft::{Snapshot, raft::SnapshotResponse};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    peers::Peer,
    types::{RaftId, SnapshotMeta, TypeConfig, Vote},
};
use crate::{
    fsm::decode_whole,
    store::{SnapshotDir, SnapshotFile, StoreError},
};

/// Bytes of one part.
const PART_BYTES: usize = 1 << 20;
/// Parts read ahead of the network.
const QUEUE_PARTS: usize = 2;
/// The peer must take a part within this time.
const STALL_MAX: Duration = Duration::from_secs(10);
/// Time limit of the whole transfer, including the installation. Only a safeguard for cases that [`STALL_MAX`] does not
/// detect.
const TRANSFER_MAX: Duration = Duration::from_secs(3600);

/// How long a snapshot that this node could not store or read is refused without receiving it again.
const REFUSAL: Duration = Duration::from_secs(60);

/// Why a snapshot did not arrive.
#[derive(Debug)]
pub(crate) enum SendError {
    /// The peer refused or went away.
    Peer(RpcError),
    /// Our own file cannot be read, or is damaged.
    Local(io::Error),
}

/// Sends `snapshot` and waits until the peer has installed it.
pub(crate) async fn send(
    peer: &Peer,
    vote: Vote,
    snapshot: Snapshot<TypeConfig>,
) -> Result<SnapshotResponse<RaftId>, SendError> {
    let internal = |e: postcard::Error| SendError::Local(io::Error::other(e));
    let header = postcard::to_allocvec(&(vote, &snapshot.meta)).map_err(internal)?;
    let header = peer.request(header.into());
    let refused_before = peer.refuses_snapshots();
    let (parts, stream) = mpsc::channel(QUEUE_PARTS);
    // Not logged for a peer that is down or refuses, which is tried ten times per second.
    if !peer.is_down() && !refused_before {
        tracing::info!(peer = peer.member().name, bytes = snapshot.snapshot.length(), meta = %snapshot.meta, "sending a snapshot");
    }
    let file = Arc::new(*snapshot.snapshot);
    let feed = feed(Arc::clone(&file), header, parts);
    let install = peer.install(ReceiverStream::new(stream), TRANSFER_MAX);
    tokio::pin!(feed, install);
    // An answer before the last part is a refusal. A failure to read ends the stream early and matters more than the
    // answer.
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
            // The cause may be the peer's disk, or a damaged file here, which would be sent again and again. Checking
            // it takes as long as sending it, so this is done once.
            if error.code == ErrorCode::Io && !refused_before {
                blocking(move || file.head().map_err(io::Error::from))
                    .await
                    .map_err(SendError::Local)?;
            }
            return Err(SendError::Peer(error));
        }
    };
    tracing::info!(
        peer = peer.member().name,
        "a metadata node that lagged has loaded a snapshot"
    );
    // The peer may have another version. This node is fine.
    let unknown = |e| {
        SendError::Peer(RpcError::new(
            ErrorCode::Internal,
            format!("its answer to a snapshot: {e}"),
        ))
    };
    decode_whole(&reply.payload).map_err(unknown)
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
        match tokio::time::timeout(STALL_MAX, parts.send(std::mem::take(&mut part))).await {
            Ok(Ok(())) => {}
            // The call ended; its answer says why.
            Ok(Err(_)) => return Ok(()),
            Err(_) => {
                return Err(SendError::Peer(RpcError::new(
                    ErrorCode::TimedOut,
                    "the snapshot is not taken",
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
pub(crate) struct Receiver {
    dir: Arc<SnapshotDir>,
    turn: Arc<Semaphore>,
    /// The last snapshot that this node could not store or read.
    refused: Mutex<Option<Refused>>,
}

#[derive(Debug)]
struct Refused {
    snapshot: String,
    at: Instant,
    /// Free space at that time.
    free_bytes: u64,
    /// The answer.
    error: RpcError,
}

/// A snapshot that was received completely.
pub(crate) struct Received {
    pub(crate) vote: Vote,
    pub(crate) snapshot: Snapshot<TypeConfig>,
    /// Held until it is installed.
    pub(crate) turn: OwnedSemaphorePermit,
}

impl Receiver {
    pub(crate) fn new(dir: Arc<SnapshotDir>) -> Self {
        Self {
            dir,
            turn: Arc::new(Semaphore::new(1)),
            refused: Mutex::default(),
        }
    }

    /// Receives the rest of a stream whose first part was `header`. The whole file is read here, because it may come
    /// from a newer version that this one does not understand, and a failure to install it later would stop the node.
    /// It also gets its final name here: openraft purges the log while the state is still being read from the snapshot,
    /// and a node that died in between would have neither. This is safe whoever sent the snapshot, because it contains
    /// only committed entries.
    pub(crate) async fn receive(
        &self,
        header: &RaftRequest,
        parts: Streaming<SnapshotPart>,
    ) -> Result<Received, RpcError> {
        let busy = |_| RpcError::new(ErrorCode::Unavailable, "another snapshot is being received");
        let turn = self.turn.clone().try_acquire_owned().map_err(busy)?;
        let malformed =
            |e| RpcError::new(ErrorCode::InvalidArgument, format!("snapshot header: {e}"));
        let (vote, meta): (Vote, SnapshotMeta) =
            decode_whole(&header.payload).map_err(malformed)?;
        let dir = self.dir.clone();
        let free = storing(move || dir.free_bytes()).await?;
        self.check_refused(&meta, free)?;
        let file = self
            .store(&meta, parts)
            .await
            .inspect_err(|error| self.remember_refusal(&meta, free, error))?;
        Ok(Received {
            vote,
            snapshot: Snapshot {
                meta,
                snapshot: Box::new(file),
            },
            turn,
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
            let next = tokio::time::timeout(STALL_MAX, parts.message()).await;
            let next = next
                .map_err(|_| RpcError::new(ErrorCode::TimedOut, "the snapshot stopped coming"))?;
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
                Ok(_) => Err(io::Error::other("it is not the one that was announced")),
                Err(StoreError::Version { reason, .. }) => Ok(Err(reason)),
                Err(error) => Err(error.into()),
            }
        })
        .await?
        .map_err(|reason| {
            let message =
                format!("this version of dfs-meta cannot read it ({reason}): upgrade this node");
            RpcError::new(ErrorCode::Incompatible, message)
        })?;
        crash::point(Point::SnapshotReceived);
        let dir = self.dir.clone();
        let described = meta.clone();
        let file = storing(move || dir.adopt(file, &described).map_err(io::Error::from)).await?;
        crash::point(Point::SnapshotAdopted);
        tracing::info!(bytes = file.length(), %meta, "received a snapshot");
        Ok(file)
    }

    /// Without this, the leader would send a snapshot that does not fit again and again, as fast as it can.
    fn remember_refusal(&self, snapshot: &SnapshotMeta, free_bytes: u64, error: &RpcError) {
        // Anything else is a matter of the connection.
        if matches!(error.code, ErrorCode::Io | ErrorCode::Incompatible) {
            tracing::error!(%error, "the snapshot of the leader cannot be used; tried again after {REFUSAL:?}");
            let snapshot = snapshot.snapshot_id.clone();
            let error = error.clone();
            let refused = Refused {
                snapshot,
                at: Instant::now(),
                free_bytes,
                error,
            };
            *self.refused.lock() = Some(refused);
        }
    }

    /// Fails if this snapshot was refused a moment ago, unless somebody has made room since.
    fn check_refused(&self, snapshot: &SnapshotMeta, free_bytes: u64) -> Result<(), RpcError> {
        match &*self.refused.lock() {
            Some(refused)
                if refused.snapshot == snapshot.snapshot_id
                    && refused.at.elapsed() < REFUSAL
                    && free_bytes <= refused.free_bytes + refused.free_bytes / 8 =>
            {
                Err(refused.error.clone())
            }
            Some(_) | None => Ok(()),
        }
    }
}

async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    dfs_proto::machine::spawn_blocking(f)
        .await
        .map_err(io::Error::other)
        .and_then(|done| done)
}

async fn storing<T: Send + 'static>(
    f: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, RpcError> {
    blocking(f)
        .await
        .map_err(|e| RpcError::new(ErrorCode::Io, format!("snapshot: {e}")))
}
