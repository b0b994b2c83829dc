//! Short-circuit reads: reads a replica on this host through a descriptor that its storage node
//! has [passed](dfs_rpc::short_circuit), and verifies it with the block CRCs from `OpenChunk`.
//!
//! This is only an optimization. After any failure the caller reads over the network, and the chunk
//! or the node is not tried again for [`RETRY_AFTER`].
//!
//! Opening a replica costs more than one small network read. The table of open replicas therefore
//! does not evict, which would thrash under random reads of a large data set: while it is full,
//! small reads of other chunks use the network. Entries are removed when they are idle or old, or
//! when a read of their replica has failed.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, IoSliceMut},
    net::UdpSocket,
    sync::Arc,
    time::Duration,
};

use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, storage_service_client::StorageServiceClient},
};
use dfs_types::{
    ChunkId, ChunkRef, ErrorCode, NodeId,
    checksum::{self, BLOCK_BYTES},
    layout::PACKED_BYTES_LIMIT,
};
use parking_lot::Mutex;
use rustix::{
    buffer::spare_capacity,
    fs::Advice,
    io::{ReadWriteFlags, retry_on_intr},
    process::{Resource, getrlimit},
};
use tokio::{
    sync::{OnceCell, Semaphore},
    time::{Instant, sleep, timeout},
};

use super::{
    buffer_chain::BufferChain, hedge::HEDGE_MAX, locations::ChunkLocator, stats::ReadCounters,
};
use crate::connection::{
    meta_client::MetaClient,
    storage_pool::{StorageNode, StoragePool},
};

/// Maximum number of table entries. The table is also limited to a quarter of the process's
/// descriptor limit.
const ENTRIES_MAX: u64 = 4096;
/// Maximum size of the checksums in the table, in bytes: enough for 16 GiB of chunks.
const CHECKSUM_BYTES_MAX: usize = 16 << 20;
/// Time after which an unused descriptor is closed, so that a deleted chunk frees its space and a
/// disk can be unmounted.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Time after which a descriptor in use is closed, so that the node checks the capability again.
const AGE_MAX: Duration = Duration::from_secs(60);
/// How long a chunk or a node is not tried after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Interval at which expired entries are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for each step that can block: the longest that a network read waits before it hedges.
const STEP_TIMEOUT: Duration = HEDGE_MAX;
/// Maximum size of a read that is tried on the calling thread, if the data is in the page cache.
/// Copying that much takes about as long as a thread switch.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Minimum size of a read that is worth opening a replica for, even if it cannot stay open.
const SINGLE_USE_BYTES_MIN: usize = 256 << 10;
/// Maximum concurrent disk reads per node, and thus the threads that a hung disk can occupy.
const THREADS_PER_NODE: usize = 32;

/// The short-circuit state of one client.
pub(super) struct ShortCircuitReader {
    meta: Arc<MetaClient>,
    storage: Arc<StoragePool>,
    locator: Arc<ChunkLocator>,
    counters: Arc<ReadCounters>,
    nodes: Mutex<HashMap<NodeId, Arc<NodeAccess>>>,
    table: Mutex<ReplicaTable>,
}

impl ShortCircuitReader {
    /// Creates the reader, and starts the task that closes its expired descriptors.
    pub(super) fn start(
        meta: Arc<MetaClient>,
        storage: Arc<StoragePool>,
        locator: Arc<ChunkLocator>,
        counters: Arc<ReadCounters>,
    ) -> Arc<Self> {
        let descriptor_limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let entries_max = (descriptor_limit / 4).min(ENTRIES_MAX) as usize;
        let reader = Arc::new(Self {
            meta,
            storage,
            locator,
            counters,
            nodes: Mutex::default(),
            table: Mutex::new(ReplicaTable::new(entries_max)),
        });
        let sweep = Box::pin(reader.clone().close_expired());
        reader.meta.tasks().spawn_until_stopped(sweep);
        reader
    }

    async fn close_expired(self: Arc<Self>) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let expired = self.table.lock().take_expired(Instant::now());
            if !expired.is_empty() {
                // The last close of a deleted file frees its blocks, which is disk I/O. The task
                // fails only if the runtime shuts down, which also drops the files.
                let _ = dfs_rpc::platform::spawn_blocking(move || drop(expired)).await;
            }
        }
    }

    /// Returns `len` verified bytes of `chunk` from `offset`, or `None` if the caller must read
    /// them over the network. The range must be block-aligned or end at the end of the chunk.
    pub(super) async fn read(
        &self,

        chunk: &ChunkRef,
        offset: usize,
        len: usize,
    ) -> Option<BufferChain> {
        if chunk.length < PACKED_BYTES_LIMIT {
            return None;
        }
        let lookup = self.table.lock().lookup(chunk, Instant::now());
        let replica = match lookup {
            ReplicaLookup::Open(replica) => replica,
            ReplicaLookup::Failed => return None,
            ReplicaLookup::TableFull if len < SINGLE_USE_BYTES_MIN => return None,
            ReplicaLookup::NotOpen | ReplicaLookup::TableFull => {
                let node = self.find_local_node(chunk).await?;
                // Boxed, to keep the RPC out of the future of every read.
                let opened = Box::pin(self.open_replica(&node, chunk)).await;
                let replica = opened
                    .inspect_err(|error| self.record_failure(&node, chunk, error))
                    .ok()?;
                // Keep the replica open only after a partial read. A reader of a whole chunk rarely
                // reads it again.
                if len < chunk.length as usize {
                    self.table.lock().insert_open(chunk, replica.clone());
                }
                replica
            }
        };
        let data = replica
            .read(offset, len)
            .await
            .inspect_err(|error| self.record_failure(&replica.node, chunk, error))
            .ok()?;
        self.counters.short_circuit_bytes.add(len as u64);
        Some(BufferChain::new(vec![data.into()]))
    }

    /// Returns the first usable node on this host that has `chunk`. The order is fixed, so that
    /// only one replica enters the page cache.
    async fn find_local_node(&self, chunk: &ChunkRef) -> Option<Arc<NodeAccess>> {
        for id in self.locator.replicas_of(chunk) {
            let Some(node) = self.storage.get(id) else {
                continue;
            };
            let access = self.access_to(&node);
            if !access.is_suspended() && access.is_local().await && !node.failed_recently() {
                return Some(access);
            }
        }
        None
    }

    fn access_to(&self, node: &Arc<StorageNode>) -> Arc<NodeAccess> {
        let address = node.address();
        let mut nodes = self.nodes.lock();
        if let Some(access) = nodes.get(&node.id)
            && access.address == address
        {
            return access.clone();
        }
        let access = Arc::new(NodeAccess::new(node.clone(), address));
        nodes.insert(node.id, access.clone());
        access
    }

    async fn open_replica(
        &self,
        access: &Arc<NodeAccess>,
        chunk: &ChunkRef,
    ) -> Result<Arc<LocalReplica>, ShortCircuitError> {
        let open = async {
            let cluster = self.meta.cluster_id().await;
            let cluster_id =
                cluster.map_err(|error| RpcError::new(error.code(), error.to_string()))?;
            let request = v1::OpenChunkRequest {
                chunk_id: convert::id_bytes(chunk.id.as_bytes()),
                capability: convert::capability_to_wire(chunk.capability),
                node_id: access.node.id.0,
                cluster_id: convert::id_bytes(cluster_id.as_bytes()),
            };
            let connection = self.storage.connection(&access.node)?;
            let mut client = StorageServiceClient::new(connection.channel.clone());
            let response = client.open_chunk(request).await;
            let response = response.map_err(RpcError::from)?.into_inner();
            if response.length != chunk.length || *response.sha256 != chunk.sha256 {
                return Err(ShortCircuitError::Corrupt(format!(
                    "the node has different content ({} bytes) under this chunk id",
                    response.length
                )));
            }
            let file = dfs_rpc::short_circuit::redeem_ticket(
                &response.socket_name,
                &response.ticket,
                &response.confirmation,
            )
            .await
            .map_err(ShortCircuitError::Socket)?;
            // The client does its own read-ahead.
            rustix::fs::fadvise(&file, 0, None, Advice::Random).map_err(io::Error::from)?;
            self.counters.short_circuit_opens.add(1);
            Ok(Arc::new(LocalReplica {
                node: access.clone(),
                file,
                block_crcs: response.block_crc32c,
            }))
        };
        timeout(STEP_TIMEOUT, open)
            .await
            .unwrap_or(Err(ShortCircuitError::TimedOut))
    }

    fn record_failure(&self, access: &NodeAccess, chunk: &ChunkRef, error: &ShortCircuitError) {
        let node = access.node.id;
        tracing::debug!(%node, chunk = %chunk.id, %error, "cannot read a local replica; using the network");
        match error {
            ShortCircuitError::Corrupt(reason) => {
                // Report it here, because the network read may pick another replica and never see
                // the corruption.
                let error = RpcError::new(ErrorCode::Corrupt, reason.clone());
                self.locator.report_later(chunk, node, &error);
                self.table.lock().insert_failed(chunk);
            }
            ShortCircuitError::Read(_) => self.table.lock().insert_failed(chunk),
            ShortCircuitError::Open(error) => match error.code {
                ErrorCode::ChunkMissing | ErrorCode::Corrupt | ErrorCode::Io => {
                    self.table.lock().insert_failed(chunk);
                }
                // These errors are transient. The next read may have a new capability, or the node
                // may have room again to pass a descriptor.
                ErrorCode::CapabilityExpired
                | ErrorCode::PermissionDenied
                | ErrorCode::Overloaded => {}
                _ => access.suspend(),
            },
            ShortCircuitError::Socket(_) => access.suspend(),
            ShortCircuitError::TimedOut => {
                access.suspend();
                // Network reads from this node would wait for the same disk.
                self.storage.record_failure(node);
            }
        }
    }
}

/// The reason that a short-circuit read failed.
#[derive(Debug, thiserror::Error)]
enum ShortCircuitError {
    #[error("cannot open the replica: {0}")]
    Open(#[from] RpcError),
    #[error("cannot receive the descriptor: {0}")]
    Socket(#[source] io::Error),
    #[error("cannot read the file: {0}")]
    Read(#[from] io::Error),
    #[error("the replica is corrupt: {0}")]
    Corrupt(String),
    #[error("no response within {STEP_TIMEOUT:?}")]
    TimedOut,
}

/// Whether the replicas of a storage node can be read directly, and the threads that read them.
#[derive(Debug)]
struct NodeAccess {
    node: Arc<StorageNode>,
    /// The address to which `is_local` applies.
    address: Arc<str>,
    is_local: OnceCell<bool>,
    suspended_at: Mutex<Option<Instant>>,
    threads: Arc<Semaphore>,
}

impl NodeAccess {
    fn new(node: Arc<StorageNode>, address: Arc<str>) -> Self {
        Self {
            node,
            address,
            is_local: OnceCell::new(),
            suspended_at: Mutex::default(),
            threads: Arc::new(Semaphore::new(THREADS_PER_NODE)),
        }
    }

    async fn is_local(&self) -> bool {
        let check = || Box::pin(is_local_address(&self.address));
        *self.is_local.get_or_init(check).await
    }

    fn suspend(&self) {
        *self.suspended_at.lock() = Some(Instant::now());
    }

    fn is_suspended(&self) -> bool {
        let suspended_at = *self.suspended_at.lock();
        suspended_at.is_some_and(|at| at.elapsed() < RETRY_AFTER)
    }

    /// Runs `work` on a blocking thread. After a timeout, the thread counts against the limit until
    /// `work` returns.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, ShortCircuitError> + Send + 'static,
    ) -> Result<T, ShortCircuitError> {
        let run = async {
            let permit = self.threads.clone().acquire_owned().await;
            let permit = permit.expect("the semaphore is never closed");
            let task = dfs_rpc::platform::spawn_blocking(move || {
                let _permit = permit;
                work()
            });
            task.await.map_err(io::Error::other)?
        };
        timeout(STEP_TIMEOUT, run)
            .await
            .unwrap_or(Err(ShortCircuitError::TimedOut))
    }
}

/// Returns whether `address` (`host:port`) belongs to this network namespace: only then can a
/// socket be bound to it. A name that cannot be resolved counts as remote.
async fn is_local_address(address: &str) -> bool {
    let Ok(Ok(mut resolved)) = timeout(STEP_TIMEOUT, tokio::net::lookup_host(address)).await else {
        return false;
    };
    resolved.any(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
}

/// An open chunk file and its checksums.
#[derive(Debug)]
struct LocalReplica {
    node: Arc<NodeAccess>,
    file: File,
    block_crcs: Vec<u32>,
}

impl LocalReplica {
    async fn read(
        self: &Arc<Self>,
        offset: usize,
        len: usize,
    ) -> Result<Vec<u8>, ShortCircuitError> {
        let mut buffer = Vec::with_capacity(len);
        if len <= INLINE_BYTES_MAX {
            buffer.resize(len, 0);
            let slices = &mut [IoSliceMut::new(&mut buffer)];
            let flags = ReadWriteFlags::NOWAIT;
            // Any other result, including an error, is left to the blocking read.
            if rustix::io::preadv2(&self.file, slices, offset as u64, flags) == Ok(len) {
                self.verify(offset, &buffer)?;
                return Ok(buffer);
            }
            buffer.clear();
        }
        let replica = self.clone();
        self.node
            .run_blocking(move || replica.read_blocking(buffer, offset, len))
            .await
    }

    /// Fills `buffer`, which is empty and has a capacity of at least `len`.
    fn read_blocking(
        &self,
        mut buffer: Vec<u8>,
        offset: usize,
        len: usize,
    ) -> Result<Vec<u8>, ShortCircuitError> {
        while buffer.len() < len {
            let position = (offset + buffer.len()) as u64;
            let read = || rustix::io::pread(&self.file, spare_capacity(&mut buffer), position);
            if retry_on_intr(read).map_err(io::Error::from)? == 0 {
                return Err(ShortCircuitError::Corrupt("the file is truncated".into()));
            }
        }
        buffer.truncate(len);
        self.verify(offset, &buffer)?;
        Ok(buffer)
    }

    fn verify(&self, offset: usize, data: &[u8]) -> Result<(), ShortCircuitError> {
        for (block, bytes) in (offset / BLOCK_BYTES..).zip(data.chunks(BLOCK_BYTES)) {
            if self.block_crcs.get(block) != Some(&checksum::crc32c(bytes)) {
                let reason = format!("block {block} does not match its CRC32C");
                return Err(ShortCircuitError::Corrupt(reason));
            }
        }
        Ok(())
    }
}

/// The open replicas, and the chunks whose local replica has failed recently.
#[derive(Debug)]
struct ReplicaTable {
    entries: HashMap<ChunkId, ReplicaEntry>,
    entries_max: usize,
    /// Total size of the entries' checksums.
    checksum_bytes: usize,
}

#[derive(Debug)]
enum ReplicaEntry {
    Open {
        replica: Arc<LocalReplica>,
        opened_at: Instant,
        used_at: Instant,
    },
    Failed {
        at: Instant,
    },
}

impl ReplicaEntry {
    fn is_expired(&self, now: Instant) -> bool {
        match *self {
            Self::Open {
                opened_at, used_at, ..
            } => now >= opened_at + AGE_MAX || now >= used_at + IDLE_MAX,
            Self::Failed { at } => now >= at + RETRY_AFTER,
        }
    }

    fn checksum_bytes(&self) -> usize {
        match self {
            Self::Open { replica, .. } => size_of_val(replica.block_crcs.as_slice()),
            Self::Failed { .. } => 0,
        }
    }
}

enum ReplicaLookup {
    Open(Arc<LocalReplica>),
    /// The replica or its node has failed recently.
    Failed,
    NotOpen,
    /// The replica is not open, and could not stay open.
    TableFull,
}

impl ReplicaTable {
    fn new(entries_max: usize) -> Self {
        Self {
            entries: HashMap::new(),
            entries_max,
            checksum_bytes: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= self.entries_max || self.checksum_bytes >= CHECKSUM_BYTES_MAX
    }

    fn lookup(&mut self, chunk: &ChunkRef, now: Instant) -> ReplicaLookup {
        let is_full = self.is_full();
        match self.entries.get_mut(&chunk.id) {
            Some(ReplicaEntry::Open {
                replica, used_at, ..
            }) if !replica.node.is_suspended() => {
                *used_at = now;
                ReplicaLookup::Open(replica.clone())
            }
            Some(_) => ReplicaLookup::Failed,
            None if is_full => ReplicaLookup::TableFull,
            None => ReplicaLookup::NotOpen,
        }
    }

    /// Keeps `replica` open, unless the table is full or a concurrent read has added an entry.
    fn insert_open(&mut self, chunk: &ChunkRef, replica: Arc<LocalReplica>) {
        if self.is_full() || self.entries.contains_key(&chunk.id) {
            return;
        }
        let now = Instant::now();
        let entry = ReplicaEntry::Open {
            replica,
            opened_at: now,
            used_at: now,
        };
        self.checksum_bytes += entry.checksum_bytes();
        self.entries.insert(chunk.id, entry);
    }

    fn insert_failed(&mut self, chunk: &ChunkRef) {
        if let Some(entry) = self.entries.remove(&chunk.id) {
            self.checksum_bytes -= entry.checksum_bytes();
        }
        if !self.is_full() {
            let entry = ReplicaEntry::Failed { at: Instant::now() };
            self.entries.insert(chunk.id, entry);
        }
    }

    fn take_expired(&mut self, now: Instant) -> Vec<ReplicaEntry> {
        let expired = self.entries.extract_if(|_, entry| entry.is_expired(now));
        let expired: Vec<_> = expired.map(|(_, entry)| entry).collect();
        let freed_bytes: usize = expired.iter().map(ReplicaEntry::checksum_bytes).sum();
        self.checksum_bytes -= freed_bytes;
        expired
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use dfs_proto::convert::NodeAddress;
    use dfs_rpc::security::Dialer;
    use dfs_types::{
        credential::{Capability, Role},
        layout::Replicas,
        node::NodeState,
    };
    use futures::future::join_all;

    use super::*;

    fn node_access() -> Arc<NodeAccess> {
        let dialer = Dialer::anonymous([0; 32], Role::Storage);
        let pool = StoragePool::new(dialer, Duration::from_secs(1), None);
        pool.update_nodes(vec![NodeAddress {
            id: NodeId(1),
            address: "127.0.0.1:1".to_owned(),
            name: "storage-1".to_owned(),
            state: NodeState::Alive,
            is_hdd: false,
        }]);
        let node = pool.get(NodeId(1)).expect("just added");
        Arc::new(NodeAccess::new(node.clone(), node.address()))
    }

    fn chunk(number: u8) -> ChunkRef {
        ChunkRef {
            id: ChunkId([number; ChunkId::LEN]),
            length: PACKED_BYTES_LIMIT,
            replicas: Replicas::new(),
            sha256: [0; 32],
            capability: Capability::NONE,
        }
    }

    #[test]
    fn table_is_bounded_and_closes_idle_and_old_descriptors() {
        let replica = Arc::new(LocalReplica {
            node: node_access(),
            file: tempfile::tempfile().expect("a temporary file"),
            block_crcs: vec![0; 64],
        });
        let [busy, idle, third] = [1, 2, 3].map(chunk);
        let mut table = ReplicaTable::new(2);
        for chunk in [&busy, &idle, &third] {
            table.insert_open(chunk, replica.clone());
        }
        let mut now = Instant::now();
        assert!(matches!(
            table.lookup(&third, now),
            ReplicaLookup::TableFull
        ));
        for second in 1..=AGE_MAX.as_secs() {
            assert!(matches!(table.lookup(&busy, now), ReplicaLookup::Open(_)));
            now += Duration::from_secs(1);
            table.take_expired(now);
            let is_idle_open = table.entries.contains_key(&idle.id);
            assert_eq!(is_idle_open, second < IDLE_MAX.as_secs());
        }
        assert!(matches!(table.lookup(&busy, now), ReplicaLookup::NotOpen));
        assert_eq!(Arc::strong_count(&replica), 1);
        assert_eq!(table.checksum_bytes, 0);
    }

    #[tokio::test]
    async fn hung_reads_time_out_and_occupy_a_bounded_number_of_threads() {
        let access = node_access();
        let (releases, hangs): (Vec<_>, Vec<_>) = (0..2 * THREADS_PER_NODE)
            .map(|_| mpsc::channel::<()>())
            .unzip();
        let reads = hangs
            .into_iter()
            .map(|hang| access.run_blocking(move || Ok(hang.recv())));
        for result in join_all(reads).await {
            assert!(matches!(result, Err(ShortCircuitError::TimedOut)));
        }
        // A read that never got a thread has dropped its receiver.
        let started = releases.iter().filter(|release| release.send(()).is_ok());
        assert_eq!(started.count(), THREADS_PER_NODE);
    }

    #[tokio::test]
    async fn only_addresses_of_this_host_are_local() {
        assert!(is_local_address("127.1.2.3:4000").await);
        assert!(is_local_address("localhost:4000").await);
        // TEST-NET-3, RFC 5737.
        assert!(!is_local_address("203.0.113.1:4000").await);
    }
}
