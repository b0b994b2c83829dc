//! State shared by the services and background tasks of a storage node.

use std::{
    num::NonZeroUsize,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::{ChunkId, ErrorCode, disk_report::DiskReport};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::status::RpcError;
use dfs_rpc::transport::ChannelPool;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    budget::NodeBudgets,
    buffers::BufferPool,
    engine::{ChunkEngine, EngineError},
    io_pool::IoPool,
    report::{
        chunk_report::{ChangeTracker, CorruptReplica},
        outbox::Outbox,
    },
    service::inflight_writes::InflightWrites,
    tasks::{scrub::Scrubber, verify::VerifyQueue},
    volume::{Volume, VolumeSet, dir::NodeMembership},
};

/// Maximum number of idle 1 MiB read buffers.
const BUFFERS_KEPT: usize = 16;
/// Timeout for connecting to another storage node; much shorter than a client's request timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of cached connections. A node eventually talks to every other storage node.
const PEERS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// Timeouts and options for chunk transfers.
#[derive(Clone, Copy, Debug)]
pub struct TransferLimits {
    /// How long a peer or client may make no progress before the transfer is aborted.
    pub stall: Duration,
    /// The stall timeout while other requests are waiting for the transfer's memory.
    pub stall_contended: Duration,
    /// Maximum time from the last byte of an upload to its response.
    pub response: Duration,
    /// Whether the node verifies block checksums before sending data. Clients always verify them.
    pub verify_reads: bool,
}

impl Default for TransferLimits {
    fn default() -> Self {
        Self {
            stall: Duration::from_secs(10),
            stall_contended: Duration::from_secs(2),
            response: Duration::from_secs(30),
            verify_reads: false,
        }
    }
}

/// Transfer counters since process start.
#[derive(Debug, Default)]
pub struct TransferCounters {
    /// Bytes of chunks stored.
    pub bytes_written: AtomicU64,
    /// Bytes of chunks sent to readers and to other nodes.
    pub bytes_read: AtomicU64,
    /// Bytes sent to other nodes to repair or move replicas; included in `bytes_read`.
    pub repair_bytes: AtomicU64,
    /// Chunk streams in progress.
    pub streams: AtomicU32,
    /// Bytes that the targets of running repairs have received so far.
    pub arrived_bytes: AtomicU64,
}

/// Counts a stream as active until dropped.
#[derive(Debug)]
pub struct StreamGuard(Arc<StorageNode>);

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.counters.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A running storage node.
#[derive(Debug)]
pub struct StorageNode {
    /// Name of the node.
    pub name: String,
    /// Set at the first registration, or at start from the data directory.
    pub membership: OnceLock<NodeMembership>,
    /// Incarnation of the current registration; 0 before the first.
    pub incarnation: AtomicU64,
    /// The volumes, which store all chunks of the node.
    pub volumes: Arc<VolumeSet>,
    /// The scrubber of each volume, in the order of `volumes`.
    pub scrubbers: Vec<Arc<Scrubber>>,
    /// Replicas waiting for verification.
    pub verify_queue: VerifyQueue,
    /// Notified when a replica is quarantined.
    pub quarantined: Notify,
    /// Runs disk I/O.
    pub pool: IoPool,
    /// Memory budgets.
    pub budgets: NodeBudgets,
    /// Buffers for reads.
    pub buffers: Arc<BufferPool>,
    /// Connections to other storage nodes.
    pub peers: ChannelPool,
    /// Changes to report in heartbeats.
    pub changes: ChangeTracker,
    /// The volume reports of the last heartbeat, and the time of the last heartbeat response.
    last_heartbeat: Mutex<(Vec<DiskReport>, Option<Instant>)>,
    /// Queued reports to the metadata leader.
    pub outbox: Outbox,
    /// Transfer counters since process start.
    pub counters: TransferCounters,
    /// Timeouts and options for chunk transfers.
    pub limits: TransferLimits,
    /// Tracks every task that outlives its request.
    pub tasks: TaskTracker,
    /// Cancelled at shutdown.
    pub stop: CancellationToken,
    /// Writes in progress.
    pub writes: InflightWrites,
}

impl StorageNode {
    /// Creates a node with the volumes of `scrubbers`.
    #[must_use]
    pub fn new(
        name: String,
        scrubbers: Vec<Arc<Scrubber>>,
        pool: IoPool,
        memory: usize,
        limits: TransferLimits,
        outbox: Outbox,
    ) -> Self {
        let volumes = Arc::new(VolumeSet::new(
            scrubbers
                .iter()
                .map(|scrubber| scrubber.volume().clone())
                .collect(),
        ));
        Self {
            name,
            membership: OnceLock::new(),
            incarnation: AtomicU64::new(0),
            volumes,
            scrubbers,
            verify_queue: VerifyQueue::default(),
            quarantined: Notify::new(),
            pool,
            budgets: NodeBudgets::new(memory),
            buffers: BufferPool::new(BUFFERS_KEPT),
            peers: ChannelPool::new(PEERS_MAX, CONNECT_TIMEOUT),
            changes: ChangeTracker::new(),
            last_heartbeat: Mutex::default(),
            outbox,
            counters: TransferCounters::default(),
            limits,
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            writes: InflightWrites::default(),
        }
    }

    /// Runs `task` in the background until the node stops.
    pub fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks
            .spawn(async move { stop.run_until_cancelled(task).await });
    }

    /// Returns the volume reports of the last heartbeat, and the time of the last heartbeat
    /// response.
    #[must_use]
    pub fn last_heartbeat(&self) -> (Vec<DiskReport>, Option<Instant>) {
        self.last_heartbeat.lock().clone()
    }

    /// Caches the volume reports for the metrics.
    pub(crate) fn record_disk_reports(&self, volumes: &[DiskReport]) {
        self.last_heartbeat.lock().0 = volumes.to_vec();
    }

    /// Records that the leader responded to a heartbeat.
    pub(crate) fn record_heartbeat_response(&self) {
        self.last_heartbeat.lock().1 = Some(Instant::now());
    }

    /// Returns the cluster and node id.
    ///
    /// # Errors
    /// [`ErrorCode::Unavailable`] before the first registration.
    pub fn member(&self) -> Result<NodeMembership, RpcError> {
        self.membership.get().copied().ok_or_else(|| {
            RpcError::new(
                ErrorCode::Unavailable,
                format!(
                    "{} has not registered with the metadata leader yet",
                    self.name
                ),
            )
        })
    }

    /// Runs `work` on the node's chunk store, on the I/O pool.
    ///
    /// # Errors
    /// The engine or pool error, as an RPC error.
    pub async fn with_engine<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn ChunkEngine) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let volumes = self.volumes.clone();
        self.pool
            .run(move || work(&*volumes))
            .await?
            .map_err(|error| self.to_rpc_error(error))
    }

    /// Converts an engine error to an RPC error, and logs I/O errors locally.
    #[must_use]
    pub fn to_rpc_error(&self, error: EngineError) -> RpcError {
        match &error {
            error if error.is_file_error() => tracing::warn!(%error, "cannot read a replica"),
            error if error.is_disk_error() => tracing::error!(%error, "disk I/O error"),
            EngineError::Io { .. } => tracing::warn!(%error, "cannot access a file"),
            _ => {}
        }
        RpcError::new(error.code(), format!("{}: {error}", self.name))
    }

    /// Returns `None` if the chunk is not stored here, otherwise the time at which it was last
    /// known intact (0 if unknown; see [`Scrubber::verified_ns`]). Blocks.
    ///
    /// # Errors
    /// An I/O error.
    pub fn stat_chunk(&self, id: ChunkId) -> Result<Option<i64>, EngineError> {
        let Some(volume) = self.volumes.locate(id)? else {
            return Ok(None);
        };
        let scrubber = self
            .scrubbers
            .iter()
            .find(|scrubber| scrubber.volume().id() == volume.id());
        let verified_ns = scrubber.map_or(0, |scrubber| scrubber.verified_ns(id));
        // A pass that started before the chunk was stored may not have verified it.
        let stored_ns = volume.with_engine(|engine| engine.stored_ns(id))?;
        Ok(stored_ns.map(|stored_ns| {
            if verified_ns > stored_ns {
                verified_ns
            } else {
                0
            }
        }))
    }

    /// Handles a failed read of a local replica: reports a missing one, and queues a possibly
    /// corrupt one for verification.
    pub fn on_read_error(&self, id: ChunkId, error: &RpcError) {
        match error.code {
            ErrorCode::ChunkMissing => self.changes.record_removed(id),
            ErrorCode::Corrupt | ErrorCode::Io => {
                tracing::warn!(chunk = %id, %error, "cannot read a local replica; queued for verification");
                self.verify_queue.suspect(id);
            }
            _ => {}
        }
    }

    /// Reports a quarantined replica to the leader, which schedules its repair.
    pub fn on_quarantined(&self, volume: &Volume, id: ChunkId, reason: String) {
        failpoint::hit(Failpoint::ReplicaQuarantined);
        let path = volume.path().display().to_string();
        tracing::warn!(chunk = %id, disk = path, reason, "quarantined a corrupt replica and reported it for repair");
        if let Some(scrubber) = self
            .scrubbers
            .iter()
            .find(|scrubber| scrubber.volume().id() == volume.id())
        {
            scrubber.record_corrupt();
        }
        self.changes.record_quarantined(CorruptReplica {
            id,
            disk: volume.id(),
            path,
            reason,
        });
        if self.volumes.iter().nth(1).is_some() {
            // Another volume may hold a duplicate. The leader drops this node from the chunk's
            // replicas on this report, so verify the duplicate and report it again.
            self.verify_queue.suspect(id);
        }
        self.quarantined.notify_one();
    }

    /// Counts a stream as active until the guard is dropped.
    #[must_use]
    pub fn stream_guard(self: &Arc<Self>) -> StreamGuard {
        self.counters.streams.fetch_add(1, Ordering::Relaxed);
        StreamGuard(self.clone())
    }
}

#[cfg(test)]
impl StorageNode {
    /// Creates a node with one volume in `dir`.
    pub(crate) fn with_one_volume(dir: &std::path::Path) -> Arc<Self> {
        let name = "storage-1";
        let (path, opened) = crate::volume::node_dirs::NodeDirs::open(&[dir.into()], name)
            .expect("opens")
            .dirs
            .remove(0);
        let limits = crate::volume::VolumeLimits {
            share: 1,
            ..Default::default()
        };
        let volume = Arc::new(Volume::open(path, opened, limits));
        let scrubber = Scrubber::open(
            volume,
            crate::tasks::scrub::ScrubSettings {
                interval: None,
                tranquility: 1.0,
            },
        );
        let pool = IoPool::new(1);
        let outbox = Outbox::new().0;
        Arc::new(Self::new(
            name.into(),
            vec![Arc::new(scrubber)],
            pool,
            1 << 20,
            TransferLimits::default(),
            outbox,
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, Read as _, Seek as _},
        sync::Arc,
    };

    use super::*;

    #[test]
    fn descriptor_exhaustion_is_not_logged_as_disk_failure() {
        let dir = tempfile::tempdir().expect("tmp");
        let node = StorageNode::with_one_volume(dir.path());
        for (errno, level) in [(libc::EMFILE, "WARN"), (libc::EROFS, "ERROR")] {
            let log = Arc::new(tempfile::tempfile().expect("tmp"));
            let subscriber = tracing_subscriber::fmt()
                .with_writer(log.clone())
                .with_ansi(false)
                .finish();
            let error = EngineError::io("open", "x.chunk", io::Error::from_raw_os_error(errno));
            tracing::subscriber::with_default(subscriber, || node.to_rpc_error(error));
            let mut log = &*log;
            let mut text = String::new();
            log.rewind().expect("rewinds");
            log.read_to_string(&mut text).expect("reads");
            assert!(text.contains(level), "{text}");
        }
    }
}
