//! State shared by the services and background tasks of a storage node.

use std::{
    num::NonZeroUsize,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{status::RpcError, v1::IoClass};
use dfs_rpc::{
    security::{Credentials, Dialer},
    task_group::TaskGroup,
    transport::ChannelPool,
};
use dfs_types::{ChunkId, ErrorCode, disk_report::DiskReport};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    budget::NodeBudgets,
    buffers::BufferPool,
    chunk_report::{CorruptReplica, ReportTracker},
    engine::EngineError,
    io_queue::{DiskKind, IoQueue, IoQueueError, IoSize},
    request_limit::RequestLimiter,
    scrub::Scrubber,
    service::replicate_batch::BatchReplicator,
    stats::ChunkTransferStats,
    verify_queue::VerifyQueue,
    volume::{ReadVerification, STALL_TIME, Volume, dir::NodeMembership, set::VolumeSet},
};

/// Maximum number of idle 1 MiB read buffers.
const IDLE_BUFFERS_MAX: usize = 16;
/// Timeout for connecting to another storage node; much shorter than a client's request timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of cached connections. A node eventually talks to every other storage node.
const PEERS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// Options for chunk transfers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChunkTransferOptions {
    /// How long a peer or client may make no progress before the transfer is aborted.
    pub(crate) stall: Duration,
    /// Whether the node verifies block checksums before sending data. Clients always verify them.
    pub(crate) verification: ReadVerification,
}

/// Connections to other storage nodes.
#[derive(Debug)]
struct PeerConnections {
    channels: ChannelPool,
    replicator: BatchReplicator,
}

impl PeerConnections {
    fn new(dialer: Dialer) -> Self {
        Self {
            replicator: BatchReplicator::new(dialer.clone(), CONNECT_TIMEOUT),
            channels: ChannelPool::new(PEERS_MAX, dialer, CONNECT_TIMEOUT),
        }
    }
}

/// The disk on which a chunk was found, on whose I/O queue a job for that chunk can run.
#[derive(Clone, Debug)]
pub(crate) struct ChunkDisk {
    queue: IoQueue,
    /// All volumes of the node, because the replica that was found may be a duplicate that is
    /// deleted before the job starts. The volume that had the chunk is searched first: the job runs
    /// in this disk's queue, and would hold that queue up if it waited for another disk.
    volumes: Arc<VolumeSet>,
}

impl ChunkDisk {
    pub(crate) fn queue(&self) -> &IoQueue {
        &self.queue
    }

    /// See [`IoQueue::run`].
    pub(crate) async fn run<T: Send + 'static>(
        self,
        class: IoClass,
        size: IoSize,
        work: impl FnOnce(&VolumeSet) -> T + Send + 'static,
    ) -> Result<T, IoQueueError> {
        let Self { queue, volumes } = self;
        queue.run(class, size, move || work(&volumes)).await
    }
}

/// The components of a running storage node.
#[derive(Debug)]
pub struct StorageNode {
    name: String,
    credentials: Credentials,
    /// Set at startup from the identity files, or at the first registration.
    membership: OnceLock<NodeMembership>,
    incarnation: AtomicU64,
    volumes: Arc<VolumeSet>,
    scrubbers: Vec<Arc<Scrubber>>,
    verify_queue: VerifyQueue,
    /// For blocking work that is not the I/O of one disk: lookups, hashing and copying.
    shared_queue: IoQueue,
    budgets: NodeBudgets,
    request_limiter: RequestLimiter,
    buffers: Arc<BufferPool>,
    client_peers: PeerConnections,
    /// Connections for repair and background jobs. Their requests have a low priority, and may wait
    /// long on the other node. On a connection shared with client writes, their unread data would
    /// fill the flow control window, and hold up the data of clients.
    job_peers: PeerConnections,
    changes: ReportTracker,
    last_heartbeat: Mutex<(Vec<DiskReport>, Option<Instant>)>,
    stats: ChunkTransferStats,
    transfers: ChunkTransferOptions,
    tasks: TaskGroup,
}

impl StorageNode {
    /// Creates a node with the volumes of `scrubbers`.
    pub(crate) fn new(
        name: String,
        credentials: Credentials,
        scrubbers: Vec<Arc<Scrubber>>,
        memory: u64,
        transfers: ChunkTransferOptions,
    ) -> Self {
        let volumes = Arc::new(VolumeSet::new(
            scrubbers
                .iter()
                .map(|scrubber| scrubber.volume().clone())
                .collect(),
        ));
        let dialer = Dialer::to_storage(&credentials);
        Self {
            name,
            credentials,
            membership: OnceLock::new(),
            incarnation: AtomicU64::new(0),
            volumes,
            scrubbers,
            verify_queue: VerifyQueue::default(),
            shared_queue: IoQueue::new(DiskKind::Ssd),
            budgets: NodeBudgets::new(memory),
            request_limiter: RequestLimiter::default(),
            buffers: BufferPool::new(IDLE_BUFFERS_MAX),
            client_peers: PeerConnections::new(dialer.clone()),
            job_peers: PeerConnections::new(dialer),
            changes: ReportTracker::default(),
            last_heartbeat: Mutex::default(),
            stats: ChunkTransferStats::default(),
            transfers,
            tasks: TaskGroup::default(),
        }
    }

    /// Returns the name of the node.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the node's credentials, which include the capability keys.
    #[must_use]
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Returns the volumes, which store all chunks of the node.
    #[must_use]
    pub fn volumes(&self) -> &Arc<VolumeSet> {
        &self.volumes
    }

    /// Returns the scrubber of each volume, in the order of [`StorageNode::volumes`].
    #[must_use]
    pub fn scrubbers(&self) -> &[Arc<Scrubber>] {
        &self.scrubbers
    }

    /// Returns the connections to other storage nodes for requests of `class`.
    #[must_use]
    pub fn peers(&self, class: IoClass) -> &ChannelPool {
        &self.connections(class).channels
    }

    fn connections(&self, class: IoClass) -> &PeerConnections {
        match class {
            IoClass::Client => &self.client_peers,
            _ => &self.job_peers,
        }
    }

    /// Returns the changes to report in heartbeats.
    #[must_use]
    pub fn changes(&self) -> &ReportTracker {
        &self.changes
    }

    /// Returns the transfer counters.
    #[must_use]
    pub fn stats(&self) -> &ChunkTransferStats {
        &self.stats
    }

    pub(crate) fn replicator(&self, class: IoClass) -> &BatchReplicator {
        &self.connections(class).replicator
    }

    pub(crate) fn verify_queue(&self) -> &VerifyQueue {
        &self.verify_queue
    }

    pub(crate) fn budgets(&self) -> &NodeBudgets {
        &self.budgets
    }

    pub(crate) fn request_limiter(&self) -> &RequestLimiter {
        &self.request_limiter
    }

    pub(crate) fn buffers(&self) -> &Arc<BufferPool> {
        &self.buffers
    }

    pub(crate) fn transfers(&self) -> &ChunkTransferOptions {
        &self.transfers
    }

    pub(crate) fn tasks(&self) -> &TaskGroup {
        &self.tasks
    }

    /// Returns the membership, or `None` before the first registration.
    pub(crate) fn membership(&self) -> Option<NodeMembership> {
        self.membership.get().copied()
    }

    /// Sets the membership unless it is already set, and returns the one in effect. A running node
    /// never changes its id.
    pub(crate) fn init_membership(&self, membership: NodeMembership) -> NodeMembership {
        *self.membership.get_or_init(|| membership)
    }

    /// Returns the incarnation, a random id that is chosen anew for each registration with the
    /// leader; 0 before the first.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation.load(Ordering::Relaxed)
    }

    /// Picks the incarnation for a new registration.
    pub(crate) fn renew_incarnation(&self) {
        self.incarnation.store(rand::random(), Ordering::Relaxed);
    }

    fn scrubber_of(&self, volume: &Volume) -> Option<&Arc<Scrubber>> {
        self.scrubbers
            .iter()
            .find(|scrubber| scrubber.volume().id() == volume.id())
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
        self.membership().ok_or_else(|| {
            RpcError::new(
                ErrorCode::Unavailable,
                format!(
                    "{} has not registered with the metadata leader yet",
                    self.name
                ),
            )
        })
    }

    /// Runs `work` on a blocking thread, outside the I/O queues of the disks.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, IoQueueError> {
        let queue = &self.shared_queue;
        queue.run(IoClass::Client, IoSize::Small, work).await
    }

    /// Like [`Self::run_blocking`], for lookups and other work that transfers no chunk data.
    pub(crate) async fn run_io<T: Send + 'static>(
        &self,
        work: impl FnOnce(&VolumeSet) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        let volumes = self.volumes.clone();
        self.run_blocking(move || work(&volumes)).await?
    }

    /// Like [`Self::run_io`], for work that asks one volume after another. If the work gets stuck
    /// on a hung disk, it is abandoned and started again, because such work would otherwise soon
    /// hold all threads and memory of the node.
    ///
    /// `work` must skip stalled volumes, so that the next attempt avoids the hung disk, and must
    /// have no effect if its result is dropped.
    pub(crate) async fn search<T: Send + 'static>(
        &self,
        work: impl FnOnce(&VolumeSet) -> T + Clone + Send + 'static,
    ) -> Result<T, IoQueueError> {
        let volumes = self.volumes.clone();
        let job = move || work(&volumes);
        let limit = Some(STALL_TIME + STALL_TIME / 4);
        for _ in 1..self.volumes.iter().count() {
            let attempt =
                self.shared_queue
                    .run_within(limit, IoClass::Client, IoSize::Small, job.clone());
            match attempt.await {
                Err(IoQueueError::Abandoned) => {}
                outcome => return outcome,
            }
        }
        self.run_blocking(job).await
    }

    /// Groups `items` by the volume that stores their chunk. The items whose chunk is not found
    /// form a group too, so that the caller's job runs for them and gets the proper error.
    pub(crate) async fn group_by_disk<T>(
        &self,
        items: Vec<T>,
        id_of: impl Fn(&T) -> ChunkId,
    ) -> Result<Vec<(ChunkDisk, Vec<T>)>, IoQueueError> {
        let disk_of = |volume: Option<&Arc<Volume>>| ChunkDisk {
            queue: volume.map_or(&self.shared_queue, |v| v.queue()).clone(),
            volumes: self.volumes.starting_with(volume),
        };
        if let Some(volume) = self.volumes.sole_online() {
            return Ok(vec![(disk_of(Some(volume)), items)]);
        }
        let ids: Vec<ChunkId> = items.iter().map(id_of).collect();
        let locate_all = move |volumes: &VolumeSet| {
            let locate = |id| volumes.probable_holder(id).cloned();
            ids.into_iter().map(locate).collect::<Vec<_>>()
        };
        let mut groups: Vec<(ChunkDisk, Vec<T>)> = Vec::new();
        for (volume, item) in self.search(locate_all).await?.into_iter().zip(items) {
            let disk = disk_of(volume.as_ref());
            let is_same = |other: &ChunkDisk| other.queue.is_same(&disk.queue);
            match groups.iter_mut().find(|(other, _)| is_same(other)) {
                Some((_, group)) => group.push(item),
                None => groups.push((disk, vec![item])),
            }
        }
        Ok(groups)
    }

    /// Returns the disk for a job on the chunk `id`.
    pub(crate) async fn disk_of(&self, id: ChunkId) -> Result<ChunkDisk, IoQueueError> {
        Ok(self.group_by_disk(vec![id], |id| *id).await?.remove(0).0)
    }

    /// Runs `work` in the queue of the volume that stores the chunk `id`.
    pub(crate) async fn with_chunk<T: Send + 'static>(
        &self,
        id: ChunkId,
        class: IoClass,
        size: IoSize,
        work: impl FnOnce(&VolumeSet) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        self.disk_of(id).await?.run(class, size, work).await?
    }

    /// Like `run_io`, but returns an RPC error, for use in request handlers.
    ///
    /// # Errors
    /// The engine or queue error, converted by [`Self::to_rpc_error`].
    pub async fn with_volumes<T: Send + 'static>(
        &self,
        work: impl FnOnce(&VolumeSet) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let result = self.run_io(work).await;
        result.map_err(|error| self.to_rpc_error(error))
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
        self.volumes.with_holder(id, |volume| {
            let scrubber = self.scrubber_of(volume);
            let verified_ns = scrubber.map_or(0, |scrubber| scrubber.verified_ns(id));
            // A scrub pass that started before the chunk was stored may not have verified it.
            let stored_ns = volume.with_engine(|engine| engine.stored_ns(id))?;
            Ok(stored_ns.map(|stored_ns| {
                if verified_ns > stored_ns {
                    verified_ns
                } else {
                    0
                }
            }))
        })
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
        if let Some(scrubber) = self.scrubber_of(volume) {
            scrubber.record_corrupt();
        }
        self.changes.record_quarantined(CorruptReplica {
            id,
            disk: volume.id(),
            path,
            reason,
        });
        if self.volumes.iter().nth(1).is_some() {
            // Another volume may hold a duplicate. The quarantine report makes the leader remove
            // this node from the chunk's replicas, so the duplicate must be verified and reported
            // again.
            self.verify_queue.suspect(id);
        }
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
        let node = crate::test_support::node_with_one_volume(dir.path());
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

    #[tokio::test]
    async fn write_that_is_stuck_on_a_hung_disk_moves_to_another() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("tmp"));
        let node = crate::test_support::node_with_volumes(&[dirs[0].path(), dirs[1].path()]);
        let hung = node.volumes().iter().next().expect("exists").clone();
        let id = ChunkId([1; ChunkId::LEN]);
        let (release, released) = std::sync::mpsc::channel::<()>();
        let first_attempt = Arc::new(Mutex::new(Some((hung.clone(), released))));
        let placement = Arc::new(OnceLock::from(hung.clone()));
        let begin = node.search(move |volumes| {
            let hang = first_attempt.lock().take();
            if let Some((volume, released)) = hang {
                volume.with_engine(|_| Ok(released.recv().is_ok()))?;
            }
            let info = crate::test_support::chunk_info(id, b"x");
            volumes.begin(&placement, info, crate::engine::SpaceClass::Regular)
        });
        let writer = begin.await.expect("starts over").expect("begins");
        assert_eq!(writer.volume().path(), dirs[1].path());
        assert_eq!(node.shared_queue.len(IoClass::Client), 0);
        let disk = node.disk_of(id).await.expect("does not wait");
        assert!(disk.queue().is_same(hung.queue()), "it may have the chunk");
        drop(release);
    }
}
