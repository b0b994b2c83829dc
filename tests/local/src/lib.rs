//! A cluster of real metadata and storage nodes inside a test process.
//!
//! Each node runs on a thread with its own runtime, so stopping it closes all its connections. The
//! cluster has a loopback address of its own, so a restarted node finds its port free.
//!
//! All functions panic on failure, as befits a test.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    net::Ipv4Addr,
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
    },
    thread::{self, JoinHandle},
};

use dfs_meta::server::MetaServer;
use dfs_raft::RaftHandle;
use dfs_rpc::security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials};
use dfs_storage::server::StorageServer;
use dfs_test_wait::wait_until;
use dfs_types::credential::{AccessScope, Role};
use tempfile::TempDir;
use tokio::{runtime, sync::oneshot};

/// The maximum chunk size of the cluster, bytes.
pub const CHUNK_SIZE: usize = 64 << 10;

/// The size and settings of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of metadata nodes.
    pub metas: usize,
    /// Number of storage nodes.
    pub storages: usize,
    /// Flags of `dfs-meta` with their values, empty for a switch. They replace
    /// the defaults of this crate.
    pub meta_flags: Vec<(&'static str, &'static str)>,
    /// Flags of `dfs-storage` with their values. They replace the defaults of this crate.
    pub storage_flags: Vec<(&'static str, &'static str)>,
    /// Classes that are assigned to the storage nodes in turn. Without any, each node detects its
    /// own.
    pub storage_classes: Vec<&'static str>,
    /// Maps the listen address and the credentials of a node to the address that it advertises,
    /// such as that of a proxy.
    pub advertise: fn(&str, &Credentials) -> String,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            metas: 1,
            storages: 3,
            meta_flags: Vec::new(),
            storage_flags: Vec::new(),
            storage_classes: Vec::new(),
            advertise: |listen, _| listen.to_owned(),
        }
    }
}

/// A running cluster. Dropping it stops the nodes and removes their data. Nodes are numbered from
/// 0.
pub struct LocalCluster {
    options: ClusterOptions,
    host: Ipv4Addr,
    issuer: CertificateIssuer,
    /// By name, so that a restarted node keeps its credential.
    credentials: Mutex<BTreeMap<String, Credentials>>,
    storages: Vec<Option<NodeThread>>,
    metas: Vec<Option<(NodeThread, RaftHandle)>>,
    dir: TempDir,
}

impl LocalCluster {
    /// Starts one metadata node and three storage nodes.
    pub async fn start() -> Self {
        Self::start_with(ClusterOptions::default()).await
    }

    /// Starts a cluster, and waits until it has a leader and all storage nodes have registered.
    pub async fn start_with(options: ClusterOptions) -> Self {
        static CLUSTERS: AtomicU32 = AtomicU32::new(0);
        // The usual limit of 1,024 is too low for the clusters of one test per core.
        dfs_os::rlimit::raise_open_file_limit().expect("the limit on open files can be raised");
        // All tests of an executable run in one process, and none may get the address of another.
        // The 23 free bits of 127.128.0.0/9 hold the number of the cluster and the end of the pid.
        let number = CLUSTERS.fetch_add(1, Ordering::Relaxed);
        assert!(number < 511, "too many clusters in one process");
        let host = 0x7f80_0000 | (number << 14) | (std::process::id() % (1 << 14));
        let mut cluster = Self {
            host: Ipv4Addr::from_bits(host),
            issuer: CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT)
                .expect("an authority can be generated"),
            credentials: Mutex::default(),
            storages: (0..options.storages).map(|_| None).collect(),
            metas: (0..options.metas).map(|_| None).collect(),
            dir: TempDir::new().expect("a temporary directory can be created"),
            options,
        };
        for index in 0..cluster.options.metas {
            cluster.start_meta(index).await;
        }
        wait_until("a leader is elected", || cluster.leader().is_some()).await;
        // A node that is still joining does not vote, so the cluster would not survive a failure
        // yet.
        let has_joined = |index| cluster.raft(index).status().role != "joining";
        wait_until("all have joined", || {
            (0..cluster.options.metas).all(has_joined)
        })
        .await;
        for index in 0..cluster.options.storages {
            cluster.start_storage(index).await;
        }
        cluster
    }

    /// The addresses of all metadata nodes.
    pub fn meta_addresses(&self) -> Vec<String> {
        (0..self.options.metas)
            .map(|index| format!("{}:{}", self.host, 4100 + index))
            .collect()
    }

    /// The cluster's certificate authority, as of the start of the cluster.
    pub fn issuer(&self) -> &CertificateIssuer {
        &self.issuer
    }

    /// Issues a new credential, which exists only in memory.
    pub fn issue(&self, name: &str, role: Role, scope: AccessScope) -> Credentials {
        self.issuer
            .issue(name, role, scope, self.meta_addresses())
            .expect("the name is valid")
    }

    /// The credentials of the administrator; the same for every call.
    pub fn admin(&self) -> Credentials {
        self.credentials("admin", Role::Admin)
    }

    /// The credentials of an unrestricted client; the same for every call.
    pub fn client(&self) -> Credentials {
        self.credentials("client", Role::Client)
    }

    /// The credentials of a storage node.
    pub fn storage_credentials(&self, index: usize) -> Credentials {
        self.credentials(&format!("storage-{index}"), Role::Storage)
    }

    fn credentials(&self, name: &str, role: Role) -> Credentials {
        let mut issued = self.credentials.lock().expect("no thread has panicked");
        issued
            .entry(name.to_owned())
            .or_insert_with(|| self.issue(name, role, AccessScope::default()))
            .clone()
    }

    /// The metadata node that is the leader, if any.
    pub fn leader(&self) -> Option<usize> {
        self.metas.iter().position(|meta| {
            meta.as_ref()
                .is_some_and(|(_, raft)| raft.leadership().borrow().is_leader)
        })
    }

    /// The Raft handle of a running metadata node, which gives access to its state machine.
    pub fn raft(&self, index: usize) -> RaftHandle {
        let (_, raft) = self.metas[index]
            .as_ref()
            .expect("the metadata node is running");
        raft.clone()
    }

    /// The listen address of a storage node.
    pub fn storage_address(&self, index: usize) -> String {
        format!("{}:{}", self.host, 4200 + index)
    }

    /// The data directory of a storage node.
    pub fn storage_dir(&self, index: usize) -> std::path::PathBuf {
        self.dir.path().join(format!("storage-{index}"))
    }

    /// Starts a stopped metadata node with its old data.
    pub async fn start_meta(&mut self, index: usize) {
        let addresses = self.meta_addresses();
        let advertise = |index: usize| {
            let credentials = self.credentials(&format!("meta-{}", index + 1), Role::Meta);
            (self.options.advertise)(&addresses[index], &credentials)
        };
        let peers: Vec<String> = (0..addresses.len())
            .map(|index| format!("meta-{}={}", index + 1, advertise(index)))
            .collect();
        let name = format!("meta-{}", index + 1);
        let data_dir = self.dir.path().join(&name);
        let defaults = [
            ("--name", name.as_str()),
            ("--listen", &addresses[index]),
            ("--advertise", &advertise(index)),
            ("--peers", &peers.join(",")),
            ("--data-dir", &data_dir.to_string_lossy()),
            ("--chunk-size", &CHUNK_SIZE.to_string()),
            ("--heartbeat-interval", "500ms"),
        ];
        let args = command_line("dfs-meta", &defaults, &self.options.meta_flags);
        let config = dfs_meta::config::Config::load(args).expect("valid flags");
        let credentials = self.credentials(&name, Role::Meta);
        let (started, raft) = oneshot::channel();
        let node = NodeThread::spawn(name.clone(), async move |stop| {
            let server = MetaServer::start(&config, credentials)
                .await
                .expect("the metadata node starts");
            if started.send(server.raft()).is_ok() && stop.await.is_ok() {
                server.stop().await;
            }
        });
        self.metas[index] = Some((node, raft.await.expect("the metadata node starts")));
    }

    /// Starts a stopped storage node with its old data, and waits until it has registered. That
    /// needs a metadata leader.
    pub async fn start_storage(&mut self, index: usize) {
        let name = format!("storage-{index}");
        let data_dir = self.storage_dir(index);
        let address = self.storage_address(index);
        let defaults = [
            ("--name", name.as_str()),
            ("--listen", &address),
            (
                "--advertise",
                &(self.options.advertise)(&address, &self.storage_credentials(index)),
            ),
            ("--meta", &self.meta_addresses().join(",")),
            ("--data-dir", &data_dir.to_string_lossy()),
            ("--rack", &name),
            ("--capacity", "1G"),
            ("--reserve", "64K"),
            ("--memory", "32M"),
        ];
        let mut flags = self.options.storage_flags.clone();
        let class = self.options.storage_classes.iter().cycle().nth(index);
        flags.extend(class.map(|&class| ("--class", class)));
        let args = command_line("dfs-storage", &defaults, &flags);
        let config = dfs_storage::config::Config::load(args).expect("valid flags");
        let credentials = self.storage_credentials(index);
        let (started, registered) = oneshot::channel();
        let node = NodeThread::spawn(name.clone(), async move |stop| {
            let server = StorageServer::start(&config, credentials)
                .await
                .expect("the storage node starts");
            wait_until("the storage node has registered", || {
                server.node().member().is_ok()
            })
            .await;
            if started.send(()).is_ok() && stop.await.is_ok() {
                server.stop().await;
            }
        });
        registered.await.expect("the storage node starts");
        self.storages[index] = Some(node);
    }

    /// Starts one more storage node.
    pub async fn add_storage(&mut self) {
        self.storages.push(None);
        self.start_storage(self.storages.len() - 1).await;
    }

    /// Shuts a metadata node down gracefully.
    pub async fn stop_meta(&mut self, index: usize) {
        let (node, _) = self.metas[index]
            .take()
            .expect("the metadata node is running");
        node.stop().await;
    }

    /// Shuts a storage node down gracefully.
    pub async fn stop_storage(&mut self, index: usize) {
        let node = self.storages[index]
            .take()
            .expect("the storage node is running");
        node.stop().await;
    }
}

fn command_line(program: &str, defaults: &[(&str, &str)], flags: &[(&str, &str)]) -> Vec<OsString> {
    let kept = defaults
        .iter()
        .filter(|(name, _)| flags.iter().all(|(flag, _)| flag != name));
    let mut args = vec![program.into()];
    args.extend(kept.chain(flags).map(|(flag, value)| match *value {
        "" => flag.into(),
        value => format!("{flag}={value}").into(),
    }));
    args
}

/// The thread of a node. Dropping it ends the node without a graceful shutdown.
struct NodeThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl NodeThread {
    fn spawn(name: String, run: impl AsyncFnOnce(oneshot::Receiver<()>) + Send + 'static) -> Self {
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name(name).spawn(move || {
            let runtime = runtime::Builder::new_multi_thread()
                .worker_threads(4)
                .enable_all()
                .build();
            runtime
                .expect("a runtime can be created")
                .block_on(run(stopped));
        });
        Self {
            stop: Some(stop),
            thread: Some(thread.expect("a thread can be started")),
        }
    }

    async fn stop(mut self) {
        let stop = self.stop.take().expect("a node is stopped once");
        stop.send(()).expect("the node is running");
        let thread = self
            .thread
            .as_ref()
            .expect("the thread has not been joined");
        wait_until("the node has stopped", || thread.is_finished()).await;
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        let outcome = self.thread.take().map(JoinHandle::join);
        assert!(
            thread::panicking() || !matches!(outcome, Some(Err(_))),
            "a node has panicked"
        );
    }
}
