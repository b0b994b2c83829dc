//! A connection to one cluster.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{ChunkId, ClusterId, ErrorCode};
use dfs_proto::traffic::Patience;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    ClusterClock, Error, Options, SavedSession, Settings,
    budget::Budget,
    cluster::Cluster,
    hash::Hashing,
    nodes::Nodes,
    placement::Placements,
    read::{BlockCache, Latencies, Locations, ReaderCore},
    write::{BufferPool, TailCache, Writers},
};

/// How often idle readers give back their windows.
const PRUNE_INTERVAL: Duration = Duration::from_secs(2);
/// Longest time [`Dfs::close`] waits for background tasks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// One cluster connection with one session; cheap to clone, all clones share everything.
#[derive(Clone)]
pub struct Dfs {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) placements: Arc<Placements>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) hashing: Hashing,
    pub(crate) buffers: Arc<BufferPool>,
    pub(crate) tails: TailCache,
    pub(crate) blocks: BlockCache,
    pub(crate) latencies: Latencies,
    pub(crate) locations: Locations,
    pub(crate) readers: Mutex<Vec<Weak<ReaderCore>>>,
    pub(crate) writers: Writers,
    /// When bad copies were reported last, so that a copy that is read often is not reported each time.
    pub(crate) reported: Mutex<LruCache<(ChunkId, u32), Instant>>,
}

/// Shares of the memory option. The caches get small, fixed shares; the rest is the budget for buffers and windows.
struct Division {
    idle_buffers: u64,
    tails: u64,
    blocks: u64,
    budget: u64,
}

fn divide(memory: u64) -> Division {
    let idle_buffers = memory / 8;
    let tails = memory / 16;
    let blocks = memory / 16;
    Division {
        idle_buffers,
        tails,
        blocks,
        budget: memory - idle_buffers - tails - blocks,
    }
}

impl Dfs {
    /// Finds the leader, opens a session and starts to renew it.
    ///
    /// # Errors
    /// No metadata node answers within the deadline, or the options are invalid.
    pub async fn connect(options: Options) -> Result<Self, Error> {
        let dfs = Self::connect_admin(options).await?;
        dfs.open_session().await?;
        Ok(dfs)
    }

    /// Opens the session, if there is none.
    ///
    /// # Errors
    /// No metadata node answers within the deadline.
    pub async fn open_session(&self) -> Result<(), Error> {
        self.shared.cluster.session().await.map(drop)
    }

    /// Prepares a connection without a session, for administration. Nothing is sent yet; the first operation that needs
    /// a session (a mutation, opening a file) opens one.
    ///
    /// # Errors
    /// The options are invalid.
    #[expect(
        clippy::unused_async,
        reason = "symmetric with connect; it spawns, so it must run on a runtime"
    )]
    pub async fn connect_admin(options: Options) -> Result<Self, Error> {
        Self::new(options, None)
    }

    /// Prepares a connection that continues the session of the previous process, and records its own state for the next
    /// one. Nothing is sent yet; the first operation that needs the session opens it.
    ///
    /// # Errors
    /// The options are invalid.
    #[expect(
        clippy::unused_async,
        reason = "it spawns, so it must run on a runtime"
    )]
    pub async fn inherit(options: Options, saved: SavedSession) -> Result<Self, Error> {
        Self::new(options, Some(saved))
    }

    fn new(options: Options, saved: Option<SavedSession>) -> Result<Self, Error> {
        let cluster = Cluster::new(options.clone(), saved)?;
        let nodes = Arc::new(Nodes::new(
            options.connect_timeout,
            options.local_host.clone(),
        ));
        let division = divide(options.memory_bytes);
        let shared = Arc::new(Shared {
            placements: Arc::new(Placements::new(cluster.clone(), nodes.clone())),
            budget: Budget::new(division.budget),
            hashing: Hashing::new(),
            buffers: BufferPool::new(division.idle_buffers),
            tails: TailCache::new(division.tails),
            blocks: BlockCache::new(division.blocks),
            latencies: Latencies::default(),
            locations: Locations::new(),
            readers: Mutex::default(),
            writers: Writers::new(),
            reported: Mutex::new(LruCache::new(
                std::num::NonZeroUsize::new(1024).expect("not zero"),
            )),
            options,
            cluster,
            nodes,
        });
        shared
            .cluster
            .tasks
            .spawn(prune(Arc::downgrade(&shared), shared.cluster.stop.clone()));
        Ok(Self { shared })
    }

    /// Ends the session and every background task. Unpublished writes are lost. Takes at most about five seconds.
    pub async fn close(&self) {
        let cluster = &self.shared.cluster;
        cluster.close_session().await;
        cluster.stop.cancel();
        cluster.tasks.close();
        if tokio::time::timeout(CLOSE_TIMEOUT, cluster.tasks.wait())
            .await
            .is_err()
        {
            tracing::info!(
                tasks = cluster.tasks.len(),
                "background tasks are left to the end of the process"
            );
        }
    }

    /// Settings of the cluster; the defaults until a session was opened.
    #[must_use]
    pub fn settings(&self) -> Settings {
        self.shared
            .cluster
            .sessions
            .known()
            .map(|known| known.settings)
            .unwrap_or_default()
    }

    /// Id of the cluster; zero until a session was opened.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.shared
            .cluster
            .sessions
            .known()
            .map_or(ClusterId([0; 16]), |known| known.cluster_id)
    }

    /// The cluster's time.
    #[must_use]
    pub fn clock(&self) -> Arc<ClusterClock> {
        Arc::clone(&self.shared.cluster.clock)
    }

    /// The options this connection was made with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    /// A time limit for something that may have to wait until all buffered bytes are stored: the time in which a slow
    /// link is busy with them does not count.
    #[must_use]
    pub fn patience(&self, limit: Duration) -> Patience<'_> {
        self.shared.patience(limit)
    }

    /// Number of storage nodes that are avoided because they do not answer.
    #[must_use]
    pub fn avoided_nodes(&self) -> usize {
        self.shared.nodes.avoid().len()
    }

    /// Bytes of the memory budget that are in use, and the highest value so far.
    #[must_use]
    pub fn memory_usage(&self) -> (u64, u64) {
        self.shared.budget.usage()
    }
}

impl Shared {
    /// Cluster id and settings, which every chunk transfer needs.
    pub(crate) async fn known(&self) -> Result<(ClusterId, Settings), Error> {
        if let Some(known) = self.cluster.sessions.known() {
            return Ok((known.cluster_id, known.settings));
        }
        self.cluster.session().await?;
        let known = self.cluster.sessions.known();
        known
            .map(|k| (k.cluster_id, k.settings))
            .ok_or_else(|| Error::from(dfs_proto::status::RpcError::from(ErrorCode::Internal)))
    }

    /// See [`Dfs::patience`].
    pub(crate) fn patience(&self, limit: Duration) -> Patience<'_> {
        Patience::new(&self.nodes.traffic, limit, 2 * self.budget.usage().0)
    }

    pub(crate) fn register(&self, reader: &Arc<ReaderCore>) {
        self.readers.lock().push(Arc::downgrade(reader));
    }
}

/// Periodically frees the windows of idle readers.
async fn prune(shared: Weak<Shared>, stop: tokio_util::sync::CancellationToken) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(PRUNE_INTERVAL) => {}
            () = stop.cancelled() => return,
        }
        let Some(shared) = shared.upgrade() else {
            return;
        };
        shared.readers.lock().retain(|reader| {
            let reader = reader.upgrade();
            reader.inspect(|reader| reader.prune()).is_some()
        });
    }
}

/// Appends `len` zero bytes for a hole to `out`, without allocating them.
pub(crate) fn zeros(mut len: usize, out: &mut Vec<Bytes>) {
    static ZEROS: [u8; 256 << 10] = [0; 256 << 10];
    while len > 0 {
        let take = len.min(ZEROS.len());
        out.push(Bytes::from_static(&ZEROS[..take]));
        len -= take;
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.cluster.stop.cancel();
    }
}
