//! The client handle and its shared state.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{ChunkId, ClusterId, ErrorCode};
use dfs_rpc::stall_timeout::StallTimeout;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    ClusterClock, ClusterSettings, Error, Options, SavedSession,
    budget::ClientMemory,
    hash::HashPool,
    meta_client::MetaClient,
    placement::PlacementCache,
    read::{BlockCache, HedgePolicy, LocationCache, ReadPipeline},
    storage_pool::StoragePool,
    write::{BufferPool, TailCache, WriterRegistry},
};

/// Interval at which the read-ahead buffers of idle readers are freed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time that [`Client::close`] waits for background tasks.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection to one cluster, with one session. Clones are cheap and share all state.
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: Arc<ClientInner>,
}

pub(crate) struct ClientInner {
    pub(crate) options: Options,
    pub(crate) meta: Arc<MetaClient>,
    pub(crate) storage: Arc<StoragePool>,
    pub(crate) placements: Arc<PlacementCache>,
    pub(crate) budget: Arc<ClientMemory>,
    pub(crate) hashing: HashPool,
    pub(crate) buffers: Arc<BufferPool>,
    pub(crate) tails: TailCache,
    pub(crate) blocks: BlockCache,
    pub(crate) latencies: HedgePolicy,
    pub(crate) locations: LocationCache,
    pub(crate) readers: Mutex<Vec<Weak<ReadPipeline>>>,
    pub(crate) writers: WriterRegistry,
    /// When each bad replica was last reported, to rate-limit corruption reports.
    pub(crate) reported: Mutex<LruCache<(ChunkId, u32), Instant>>,
}

/// Division of the memory limit, in bytes. The caches get small fixed shares, and the rest is the
/// budget for write buffers and read-ahead.
struct MemorySplit {
    idle_buffers: u64,
    tails: u64,
    blocks: u64,
    budget: u64,
}

fn split_memory(memory: u64) -> MemorySplit {
    let idle_buffers = memory / 8;
    let tails = memory / 16;
    let blocks = memory / 16;
    MemorySplit {
        idle_buffers,
        tails,
        blocks,
        budget: memory - idle_buffers - tails - blocks,
    }
}

impl Client {
    /// Finds the leader, opens a session and starts renewing it.
    ///
    /// # Errors
    /// The options are invalid, or no metadata node responds before the deadline.
    pub async fn connect(options: Options) -> Result<Self, Error> {
        let dfs = Self::connect_lazy(options).await?;
        dfs.open_session().await?;
        Ok(dfs)
    }

    /// Opens a session unless one is open.
    ///
    /// # Errors
    /// No metadata node responds before the deadline.
    pub async fn open_session(&self) -> Result<(), Error> {
        self.inner.meta.session().await.map(drop)
    }

    /// Creates a client without contacting the cluster. The first operation that needs a session (a
    /// mutation, or opening a file) opens one.
    ///
    /// # Errors
    /// The options are invalid.
    #[expect(
        clippy::unused_async,
        reason = "symmetric with connect; it spawns, so it must run on a runtime"
    )]
    pub async fn connect_lazy(options: Options) -> Result<Self, Error> {
        Self::new(options, None)
    }

    /// Creates a client that resumes the previous process's session and checkpoints its own state
    /// for the next process. The cluster is not contacted until an operation needs the session.
    ///
    /// # Errors
    /// The options are invalid.
    #[expect(
        clippy::unused_async,
        reason = "it spawns, so it must run on a runtime"
    )]
    pub async fn resume(options: Options, saved: SavedSession) -> Result<Self, Error> {
        Self::new(options, Some(saved))
    }

    fn new(options: Options, saved: Option<SavedSession>) -> Result<Self, Error> {
        let cluster = MetaClient::new(options.clone(), saved)?;
        let nodes = Arc::new(StoragePool::new(
            options.connect_timeout,
            options.local_host.clone(),
        ));
        let split = split_memory(options.memory_bytes);
        let shared = Arc::new(ClientInner {
            placements: Arc::new(PlacementCache::new(cluster.clone(), nodes.clone())),
            budget: ClientMemory::new(split.budget),
            hashing: HashPool::new(),
            buffers: BufferPool::new(split.idle_buffers),
            tails: TailCache::new(split.tails),
            blocks: BlockCache::new(split.blocks),
            latencies: HedgePolicy::default(),
            locations: LocationCache::new(),
            readers: Mutex::default(),
            writers: WriterRegistry::new(),
            reported: Mutex::new(LruCache::new(
                std::num::NonZeroUsize::new(1024).expect("not zero"),
            )),
            options,
            meta: cluster,
            storage: nodes,
        });
        shared
            .meta
            .tasks
            .spawn(prune(Arc::downgrade(&shared), shared.meta.stop.clone()));
        Ok(Self { inner: shared })
    }

    /// Closes the session and stops all background tasks. Uncommitted writes are lost. Takes at
    /// most about 5 s.
    pub async fn close(&self) {
        let cluster = &self.inner.meta;
        cluster.close_session().await;
        cluster.stop.cancel();
        cluster.tasks.close();
        if tokio::time::timeout(CLOSE_TIMEOUT, cluster.tasks.wait())
            .await
            .is_err()
        {
            tracing::info!(
                tasks = cluster.tasks.len(),
                "background tasks are still running after close"
            );
        }
    }

    /// Returns the cluster settings, or the defaults if no session has been opened yet.
    #[must_use]
    pub fn settings(&self) -> ClusterSettings {
        self.inner
            .meta
            .sessions
            .cluster_info()
            .map(|known| known.settings)
            .unwrap_or_default()
    }

    /// Returns the cluster id, or zero if no session has been opened yet.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.inner
            .meta
            .sessions
            .cluster_info()
            .map_or(ClusterId([0; 16]), |known| known.cluster_id)
    }

    /// Returns the estimate of cluster time.
    #[must_use]
    pub fn clock(&self) -> Arc<ClusterClock> {
        Arc::clone(&self.inner.meta.clock)
    }

    /// Returns the options that this client was created with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.inner.options
    }

    /// Returns a timeout for an operation that may have to wait for all buffered data to be
    /// uploaded. Time during which a slow link is transferring that data does not count against
    /// `limit`.
    #[must_use]
    pub fn stall_timeout(&self, limit: Duration) -> StallTimeout<'_> {
        self.inner.stall_timeout(limit)
    }

    /// Returns the number of storage nodes that are being avoided after recent failures.
    #[must_use]
    pub fn avoided_nodes(&self) -> usize {
        self.inner.storage.recently_failed().len()
    }

    /// Returns the current and the peak usage of the memory budget, in bytes.
    #[must_use]
    pub fn memory_usage(&self) -> (u64, u64) {
        self.inner.budget.usage()
    }
}

impl ClientInner {
    /// Returns the cluster id and settings, opening a session if they are not known yet.
    pub(crate) async fn cluster_info(&self) -> Result<(ClusterId, ClusterSettings), Error> {
        if let Some(known) = self.meta.sessions.cluster_info() {
            return Ok((known.cluster_id, known.settings));
        }
        self.meta.session().await?;
        let known = self.meta.sessions.cluster_info();
        known
            .map(|k| (k.cluster_id, k.settings))
            .ok_or_else(|| Error::from(dfs_proto::status::RpcError::from(ErrorCode::Internal)))
    }

    /// See [`Client::stall_timeout`].
    pub(crate) fn stall_timeout(&self, limit: Duration) -> StallTimeout<'_> {
        StallTimeout::new(&self.storage.traffic, limit, 2 * self.budget.usage().0)
    }

    pub(crate) fn register(&self, reader: &Arc<ReadPipeline>) {
        self.readers.lock().push(Arc::downgrade(reader));
    }
}

/// Periodically frees the read-ahead buffers of idle readers.
async fn prune(shared: Weak<ClientInner>, stop: tokio_util::sync::CancellationToken) {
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

impl Drop for ClientInner {
    fn drop(&mut self) {
        self.meta.stop.cancel();
    }
}
