//! Tests of the client against real metadata and storage nodes in this process. A proxy in front of
//! each node counts requests and injects faults.

mod copy;
mod fs;
mod fsck;
mod model;
mod proxy;
mod public_api;
mod read;
mod session;
mod short_circuit;
mod subvolumes;
mod tree;
mod write;

use std::{sync::Arc, time::Duration};

use dfs_client::{
    Client, ClusterFile, CommitMode, CommitOutcome, CreateOutcome, Credentials, NewFile, Options,
};
use dfs_fsm::{Command, MetaState};
use dfs_local_cluster::{ClusterOptions, LocalCluster};
use dfs_proto::v1;
use dfs_types::{ChunkId, InodeId};

use crate::proxy::{Fault, Proxy};

/// Default chunk size of the test cluster, in bytes: small, so that files have many chunks.
pub(crate) const CHUNK: usize = dfs_local_cluster::CHUNK_SIZE;
pub(crate) const ROOT: InodeId = InodeId::ROOT;
/// The count of a fault that lasts until it is healed.
pub(crate) const ALWAYS: usize = usize::MAX;

pub(crate) struct Cluster {
    pub(crate) nodes: LocalCluster,
    pub(crate) metas: Vec<Arc<Proxy>>,
    pub(crate) storage: Vec<Arc<Proxy>>,
}

impl Cluster {
    pub(crate) async fn start(metas: usize, storages: usize) -> Self {
        Self::with_flags(metas, storages, &[]).await
    }

    /// Starts a cluster with these `dfs-meta` flags. Compaction is off unless they enable it.
    pub(crate) async fn with_flags(
        metas: usize,
        storages: usize,
        flags: &[(&'static str, &'static str)],
    ) -> Self {
        let mut meta_flags = flags.to_vec();
        if !flags
            .iter()
            .any(|(flag, _)| flag.starts_with("--compaction"))
        {
            meta_flags.push(("--compaction-rate", "0"));
        }
        let nodes = LocalCluster::start_with(ClusterOptions {
            metas,
            storages,
            meta_flags,
            advertise: Proxy::advertise,
            ..ClusterOptions::default()
        })
        .await;
        Self {
            metas: nodes
                .meta_addresses()
                .iter()
                .map(|listen| Proxy::of(listen))
                .collect(),
            storage: (0..storages)
                .map(|index| Proxy::of(&nodes.storage_address(index)))
                .collect(),
            nodes,
        }
    }

    pub(crate) fn options(&self) -> Options {
        self.options_as(self.nodes.client())
    }

    pub(crate) fn options_as(&self, credentials: Credentials) -> Options {
        proxy::register_caller(&credentials);
        let addresses = self.metas.iter().map(|meta| meta.address.clone());
        Options {
            // Short-circuit reads would bypass the proxies.
            short_circuit: false,
            // The servers are not optimized, so a large commit can take a slow machine longer than
            // the default. Tests of the deadline set their own.
            deadline: 10 * TEST_TIMEOUT,
            ..Options::new(addresses.collect(), credentials)
        }
    }

    pub(crate) async fn connect_admin(&self) -> Client {
        let options = self.options_as(self.nodes.admin());
        Client::connect(options).await.expect("connects")
    }

    pub(crate) async fn connect(&self) -> Client {
        Client::connect(self.options()).await.expect("connects")
    }

    /// Connects with a deadline that a test can wait for.
    pub(crate) async fn connect_impatient(&self) -> Client {
        Client::connect(Options {
            deadline: SHORT_DEADLINE,
            ..self.options()
        })
        .await
        .expect("connects")
    }

    /// The proxy of the first metadata node.
    pub(crate) fn meta(&self) -> &Proxy {
        &self.metas[0]
    }

    pub(crate) fn state<T>(&self, read: impl FnOnce(&MetaState) -> T) -> T {
        self.nodes
            .raft(self.nodes.leader().expect("a leader"))
            .read_local(read)
    }

    pub(crate) async fn expire_sessions(&self) {
        let sessions: Vec<_> = self.state(|state| {
            state
                .cluster()
                .sessions()
                .iter()
                .map(|session| session.id)
                .collect()
        });
        let expired = self
            .nodes
            .raft(0)
            .propose(Command::ExpireSessions(sessions.as_slice().into()))
            .await;
        expired.expect("proposed").expect("applied");
    }

    pub(crate) fn inject_storage(&self, method: &'static str, fault: Fault) {
        for node in &self.storage {
            node.inject(method, fault, ALWAYS);
        }
    }

    pub(crate) fn heal(&self) {
        for node in self.metas.iter().chain(&self.storage) {
            node.heal();
        }
    }

    pub(crate) fn puts(&self) -> usize {
        self.storage.iter().map(|node| node.calls("PutChunk")).sum()
    }

    /// Returns the distinct ranges that were read, as chunk id, offset and length. Hedged requests
    /// thus count once.
    pub(crate) fn fetched_ranges(&self) -> Vec<(ChunkId, u32, u32)> {
        let requests = self
            .storage
            .iter()
            .flat_map(|node| node.requests("GetChunk"));
        let mut ranges: Vec<_> = requests
            .map(|get: v1::GetChunkRequest| {
                (
                    ChunkId::from_slice(&get.chunk_id).expect("an id"),
                    get.offset,
                    get.length,
                )
            })
            .collect();
        ranges.sort_unstable();
        ranges.dedup();
        ranges
    }

    /// Returns the number of replicas on all storage nodes.
    pub(crate) fn replica_count(&self) -> usize {
        (0..self.storage.len())
            .map(|index| dfs_storage::engine::inspect::replicas(&self.nodes.storage_dir(index)))
            // A listing can fail while the node deletes files.
            .map(|replicas| replicas.map_or(1000, |replicas| replicas.len()))
            .sum()
    }
}

/// Creates a file in the root directory, without committing it.
pub(crate) async fn create(dfs: &Client, name: &str) -> ClusterFile {
    // A download keeps the mode, and only root could read a copy without any permission.
    let readable = NewFile {
        mode: 0o644,
        ..NewFile::default()
    };
    match dfs
        .create_file(ROOT, name.as_bytes(), readable)
        .await
        .expect("created")
    {
        CreateOutcome::Created(file) => file,
        other => panic!("{name} is taken: {other:?}"),
    }
}

pub(crate) async fn commit(file: &ClusterFile) -> CommitOutcome {
    file.commit(CommitMode::Foreground)
        .await
        .expect("committed")
}

/// Creates and commits a file in the root directory.
pub(crate) async fn put(dfs: &Client, name: &str, data: &[u8]) -> ClusterFile {
    let file = create(dfs, name).await;
    file.write_at(0, data).await.expect("written");
    commit(&file).await;
    file
}

pub(crate) async fn read_all(file: &ClusterFile) -> Vec<u8> {
    file.reader()
        .read_at(0, usize::MAX)
        .await
        .expect("reads")
        .concat()
}

/// Returns the committed content of a file.
pub(crate) async fn content(dfs: &Client, ino: InodeId) -> Vec<u8> {
    read_all(&dfs.open_file(ino).await.expect("opens")).await
}

pub(crate) const SHORT_DEADLINE: Duration = Duration::from_secs(2);
/// Test timeout: far longer than any passing test takes, and far shorter than [`LONG_TIMEOUT`].
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A client timeout that never expires during a test.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns `len` pseudo-random bytes.
pub(crate) fn pattern(len: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..len)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[3]
        })
        .collect()
}
