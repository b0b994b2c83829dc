//! State that all parts of a storage node share.

use std::{
    num::NonZeroUsize,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::{
    ChunkId, ErrorCode,
    crash::{self, Point},
    disk::DiskReport,
};
use dfs_proto::{status::RpcError, transport::Channels};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    budget::Budgets,
    buffers::BufferPool,
    changes::{BadCopy, Changes},
    data_dir::Membership,
    disks::{Disk, Disks},
    engine::{ChunkEngine, EngineError},
    outbox::Outbox,
    pool::DiskPool,
    scrub::Scrub,
    worker::checks::Checks,
    writes::Writes,
};

/// Most unused read buffers that are kept, each of 1 MiB.
const BUFFERS_KEPT: usize = 16;
/// Time to connect to another storage node: much shorter than a client waits for its answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Most connections that are kept. A node talks to every other node of its cluster sooner or later.
const PEERS_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// Limits for transfers of chunks.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How long a peer or client may make no progress before it is given up.
    pub stall: Duration,
    /// The same, while others wait for the memory that it holds.
    pub stall_contended: Duration,
    /// Longest time from the last byte of an upload to its answer.
    pub answer: Duration,
    /// Whether the node checks block checksums before it sends data. Readers always check them.
    pub verify_reads: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            stall: Duration::from_secs(10),
            stall_contended: Duration::from_secs(2),
            answer: Duration::from_secs(30),
            verify_reads: false,
        }
    }
}

/// Counters since the start.
#[derive(Debug, Default)]
pub struct Counters {
    /// Bytes of chunks stored.
    pub bytes_written: AtomicU64,
    /// Bytes of chunks sent to readers and to other nodes.
    pub bytes_read: AtomicU64,
    /// Bytes sent to other nodes to replace or move copies; part of `bytes_read`.
    pub repair_bytes: AtomicU64,
    /// Chunk streams in progress.
    pub streams: AtomicU32,
    /// For chunks that are being copied to other nodes: the bytes that have arrived there.
    pub arrived_bytes: AtomicU64,
}

/// Counts a stream until this is dropped.
#[derive(Debug)]
pub struct StreamMark(Arc<Node>);

impl Drop for StreamMark {
    fn drop(&mut self) {
        self.0.counters.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A running storage node.
#[derive(Debug)]
pub struct Node {
    /// Name of the node.
    pub name: String,
    /// Set at the first registration, or at start from the data directory.
    pub membership: OnceLock<Membership>,
    /// Number of the current registration; 0 before the first.
    pub incarnation: AtomicU64,
    /// The disks, with all chunks of the node.
    pub disks: Arc<Disks>,
    /// The scrub of each disk, in the order of `disks`.
    pub scrubs: Vec<Arc<Scrub>>,
    /// Copies that have to be verified.
    pub checks: Checks,
    /// Signals that a copy was moved to quarantine.
    pub quarantined: Notify,
    /// Runs the work on the disks.
    pub pool: DiskPool,
    /// Memory budgets.
    pub budgets: Budgets,
    /// Buffers for reads.
    pub buffers: Arc<BufferPool>,
    /// Connections to other storage nodes.
    pub peers: Channels,
    /// Changes to report in heartbeats.
    pub changes: Changes,
    /// The state of the disks in the last heartbeat, and when metadata has answered one.
    beat: Mutex<(Vec<DiskReport>, Option<Instant>)>,
    /// Reports to metadata.
    pub outbox: Outbox,
    /// Counters since the start.
    pub counters: Counters,
    /// Limits for transfers of chunks.
    pub limits: Limits,
    /// Every task that outlives its request.
    pub tasks: TaskTracker,
    /// Cancelled at shutdown.
    pub stop: CancellationToken,
    /// Writes in progress.
    pub writes: Writes,
}

impl Node {
    /// A node with the disks of `scrubs`.
    #[must_use]
    pub fn new(
        name: String,
        scrubs: Vec<Arc<Scrub>>,
        pool: DiskPool,
        memory: usize,
        limits: Limits,
        outbox: Outbox,
    ) -> Self {
        let disks = Arc::new(Disks::new(
            scrubs.iter().map(|scrub| scrub.disk().clone()).collect(),
        ));
        Self {
            name,
            membership: OnceLock::new(),
            incarnation: AtomicU64::new(0),
            disks,
            scrubs,
            checks: Checks::default(),
            quarantined: Notify::new(),
            pool,
            budgets: Budgets::new(memory),
            buffers: BufferPool::new(BUFFERS_KEPT),
            peers: Channels::new(PEERS_MAX, CONNECT_TIMEOUT),
            changes: Changes::new(),
            beat: Mutex::default(),
            outbox,
            counters: Counters::default(),
            limits,
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            writes: Writes::default(),
        }
    }

    /// Runs `task` in the background until the node stops.
    pub fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks
            .spawn(async move { stop.run_until_cancelled(task).await });
    }

    /// The state of the disks in the last heartbeat, and when metadata has last answered one.
    #[must_use]
    pub fn last_heartbeat(&self) -> (Vec<DiskReport>, Option<Instant>) {
        self.beat.lock().clone()
    }

    /// Notes what a heartbeat says about the disks.
    pub(crate) fn note_disks(&self, disks: &[DiskReport]) {
        self.beat.lock().0 = disks.to_vec();
    }

    /// Notes that metadata has answered a heartbeat.
    pub(crate) fn note_answer(&self) {
        self.beat.lock().1 = Some(Instant::now());
    }

    /// The cluster, and the number of this node in it.
    ///
    /// # Errors
    /// [`ErrorCode::Unavailable`] before the first registration.
    pub fn member(&self) -> Result<Membership, RpcError> {
        self.membership.get().copied().ok_or_else(|| {
            RpcError::new(
                ErrorCode::Unavailable,
                format!("{} is not registered with metadata yet", self.name),
            )
        })
    }

    /// Runs work on the chunks of the node on the disk pool.
    ///
    /// # Errors
    /// The error of the engine, as an RPC error.
    pub async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn ChunkEngine) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let disks = self.disks.clone();
        self.pool
            .run(move || work(&*disks))
            .await?
            .map_err(|error| self.wire_error(error))
    }

    /// Converts an engine error to an RPC error. Errors of the disk are logged here, because they concern this node.
    #[must_use]
    pub fn wire_error(&self, error: EngineError) -> RpcError {
        match &error {
            error if error.is_of_one_file() => tracing::warn!(%error, "a copy cannot be read"),
            error if error.is_of_the_disk() => tracing::error!(%error, "the disk failed"),
            EngineError::Io { .. } => tracing::warn!(%error, "a file cannot be used"),
            _ => {}
        }
        RpcError::new(error.code(), format!("{}: {error}", self.name))
    }

    /// Whether a chunk is here, good or bad, and since when it is known to be whole (0 if unknown, see
    /// [`Scrub::verified_ns`]). Blocks.
    ///
    /// # Errors
    /// The disk failed.
    pub fn find(&self, id: ChunkId) -> Result<Option<i64>, EngineError> {
        let Some(disk) = self.disks.holder(id)? else {
            return Ok(None);
        };
        let scrub = self
            .scrubs
            .iter()
            .find(|scrub| scrub.disk().id() == disk.id());
        let verified_ns = scrub.map_or(0, |scrub| scrub.verified_ns(id));
        // A pass that began before the chunk was stored has not seen it.
        let stored_ns = disk.with(|engine| engine.stored_ns(id))?;
        Ok(stored_ns.map(|stored_ns| {
            if verified_ns > stored_ns {
                verified_ns
            } else {
                0
            }
        }))
    }

    /// Handles a failed read of a copy on this node: a missing one is reported to metadata, and one that may be bad is
    /// verified.
    pub fn note_bad_copy(&self, id: ChunkId, error: &RpcError) {
        match error.code {
            ErrorCode::ChunkMissing => self.changes.removed(id),
            ErrorCode::Corrupt | ErrorCode::Io => {
                tracing::warn!(chunk = %id, %error, "a copy on this node cannot be read; it is verified");
                self.checks.suspect(id);
            }
            _ => {}
        }
    }

    /// Reports to metadata that a bad copy was set aside, so that it is replaced.
    pub fn copy_set_aside(&self, disk: &Disk, id: ChunkId, reason: String) {
        crash::point(Point::CopySetAside);
        let path = disk.path().display().to_string();
        tracing::warn!(chunk = %id, disk = path, reason, "a corrupt copy was set aside; it is reported for repair");
        if let Some(scrub) = self
            .scrubs
            .iter()
            .find(|scrub| scrub.disk().id() == disk.id())
        {
            scrub.note_bad();
        }
        self.changes.set_aside(BadCopy {
            id,
            disk: disk.id(),
            path,
            reason,
        });
        if self.disks.iter().nth(1).is_some() {
            // Another disk may have a copy too. It no longer counts once metadata hears of this one, so verify and
            // report it.
            self.checks.suspect(id);
        }
        self.quarantined.notify_one();
    }

    /// Counts a stream until the mark is dropped.
    #[must_use]
    pub fn stream_mark(self: &Arc<Self>) -> StreamMark {
        self.counters.streams.fetch_add(1, Ordering::Relaxed);
        StreamMark(self.clone())
    }
}

#[cfg(test)]
impl Node {
    /// A node with one disk in `dir`.
    pub(crate) fn with_disk(dir: &std::path::Path) -> Arc<Self> {
        let name = "storage-1";
        let (path, opened) = crate::data_dirs::DataDirs::open(&[dir.into()], name)
            .expect("opens")
            .dirs
            .remove(0);
        let limits = crate::disks::Limits {
            share: 1,
            ..Default::default()
        };
        let disk = Arc::new(Disk::open(path, opened, limits));
        let scrub = Scrub::open(
            disk,
            crate::scrub::Settings {
                interval: None,
                tranquility: 1.0,
            },
        );
        let pool = DiskPool::new(1);
        let outbox = Outbox::new().0;
        Arc::new(Self::new(
            name.into(),
            vec![Arc::new(scrub)],
            pool,
            1 << 20,
            Limits::default(),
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
    fn a_lack_of_descriptors_is_not_told_as_a_failure_of_the_disk() {
        let dir = tempfile::tempdir().expect("tmp");
        let node = Node::with_disk(dir.path());
        for (errno, level) in [(libc::EMFILE, "WARN"), (libc::EROFS, "ERROR")] {
            let log = Arc::new(tempfile::tempfile().expect("tmp"));
            let subscriber = tracing_subscriber::fmt()
                .with_writer(log.clone())
                .with_ansi(false)
                .finish();
            let error = EngineError::io("open", "x.chunk", io::Error::from_raw_os_error(errno));
            tracing::subscriber::with_default(subscriber, || node.wire_error(error));
            let mut log = &*log;
            let mut text = String::new();
            log.rewind().expect("rewinds");
            log.read_to_string(&mut text).expect("reads");
            assert!(text.contains(level), "{text}");
        }
    }
}
