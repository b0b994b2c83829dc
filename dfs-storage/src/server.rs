//! Assembles a storage node, runs it and stops it.

use std::{
    io,
    net::SocketAddr,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use dfs_common::{backoff::Policy, durable};
use dfs_proto::{
    metrics::{self, Calls},
    status::RpcError,
    transport::{self, Listener},
    v1::DeregisterNodeRequest,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    beside,
    config::Config,
    data_dir::DataDirError,
    data_dirs::{DataDirs, hung},
    disks::{Disk, Limits as DiskLimits},
    engine,
    heartbeat::{Fatal, Heartbeat, Presentation},
    meta_client::MetaClient,
    node::{Limits, Node},
    outbox::Outbox,
    pool::DiskPool,
    remains, rpc,
    scrub::{self, Scrub},
    stamps::Stamps,
    starting,
    worker::{deletes::Deletes, disks, quarantine, repair::Repairs},
};

/// Time for requests in progress when the process is asked to stop.
const DRAIN: Duration = Duration::from_secs(3);

/// Time to tell metadata that this node stops. Metadata may be stopping too.
const GOODBYE: Duration = Duration::from_millis(500);

/// Time to release the data directories. It takes none, except on a network file system that hangs.
const RELEASE: Duration = Duration::from_millis(500);

/// Why a node cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// A data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// No disk can be used.
    #[error("no data directory can be used: {0}")]
    NoDisk(String),
    /// The listen address cannot be used.
    #[error(
        "cannot listen on {address}: {source}; is another process using it? choose another with --listen"
    )]
    Listen {
        /// The address.
        address: SocketAddr,
        /// Why.
        source: io::Error,
    },
    /// Something is in use that a killed process may still have.
    #[error(
        "{what} is in use, probably by process {pid}: it was killed, but some of its threads wait for a disk that does not \
         answer. Detach that disk or restart the machine, then start this node again"
    )]
    Remains {
        /// The address or the directory.
        what: String,
        /// The killed process.
        pid: u32,
    },
    /// A metadata address is malformed.
    #[error(transparent)]
    Meta(RpcError),
    /// Metadata refuses the node, or contradicts its data directory.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// The listener failed.
    #[error("the listener failed: {0}")]
    Transport(#[from] tonic::transport::Error),
}

impl ServerError {
    /// If what is in use may belong to a killed process, says so: the usual advice would be wrong. Blocks.
    fn or_remains(self) -> Self {
        let what = match &self {
            Self::Listen { address, source } if source.kind() == io::ErrorKind::AddrInUse => {
                address.to_string()
            }
            Self::DataDir(DataDirError::Locked { path }) => {
                format!("data directory {}", path.display())
            }
            _ => return self,
        };
        remains::find().map_or(self, |pid| Self::Remains { what, pid })
    }
}

/// A running node.
#[derive(Debug)]
pub struct Server {
    node: Arc<Node>,
    meta: Arc<MetaClient>,
    address: SocketAddr,
    serving: JoinHandle<Result<(), tonic::transport::Error>>,
    heartbeat: JoinHandle<Option<Fatal>>,
}

impl Server {
    /// Starts a node: reserves its address, opens its data directories, counts its chunks (which may take minutes),
    /// listens, and begins to register with metadata.
    ///
    /// # Errors
    /// What keeps it from starting.
    pub async fn start(config: &Config) -> Result<Self, ServerError> {
        Self::start_with(config)
            .await
            .map_err(ServerError::or_remains)
    }

    async fn start_with(config: &Config) -> Result<Self, ServerError> {
        let backoff = Policy {
            initial: config.backoff_initial.0,
            max: config.backoff_max.0,
        };
        let meta = MetaClient::new(config.meta.clone(), config.rpc_timeout.0, backoff)
            .map_err(ServerError::Meta)?;
        let failed = |source| ServerError::Listen {
            address: config.listen,
            source,
        };
        // The port is reserved first, because a second process with the same settings must not touch anything. The node
        // listens only when it can serve, so that nobody waits for it while it counts chunks.
        let reserved = transport::reserve(config.listen).map_err(failed)?;
        let (remembered, dirs) = {
            let config = config.clone();
            let open = move || {
                DataDirs::open(&config.data_dir, &config.name).map(|dirs| (dirs.metadata(), dirs))
            };
            dfs_proto::machine::spawn_blocking(open)
                .await
                .expect("opening does not panic")?
        };
        let uuid = dirs.uuid;
        let membership = dirs.membership;
        meta.learn(&remembered);
        let count = {
            let config = config.clone();
            dfs_proto::machine::spawn_blocking(move || open(&config, dirs))
        };
        let known = membership.map(|_| uuid);
        let scrubs = starting::told(&meta, known, engine::counted, count)
            .await
            .expect("opening does not panic")?;
        let listener = reserved.listen().await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let (outbox, queues) = Outbox::new();
        let limits = Limits {
            stall: config.stall_timeout.0,
            stall_contended: (config.stall_timeout.0 / 5).max(Duration::from_millis(1)),
            verify_reads: config.verify_reads,
            ..Limits::default()
        };
        let pool = DiskPool::new(config.blocking_threads.into());
        let memory = usize::try_from(config.memory.0).expect("64-bit machines only");
        let node = Arc::new(Node::new(
            config.name.clone(),
            scrubs,
            pool,
            memory,
            limits,
            outbox,
        ));
        let stamps = Stamps::new(uuid, membership, node.disks.clone());
        if let Some(membership) = membership {
            let _ = node.membership.set(membership);
        }
        let mut registry = metrics::registry();
        let calls = Calls::new(&mut registry);
        crate::metrics::register(&mut registry, &node);
        if let Some(address) = config.metrics {
            tokio::spawn(metrics::serve(
                address,
                registry,
                node.stop.clone().cancelled_owned(),
            ));
        }
        let meta = Arc::new(meta);
        queues.run(&node, &meta);
        let presentation = Presentation {
            address: advertised(config, address),
            rack: config.rack.clone(),
        };
        let deletes = Deletes::start(&node);
        let repairs = Repairs::new(node.clone(), config.repair_streams.into());
        node.checks.start(&node);
        for scrub in &node.scrubs {
            scrub.start(&node);
        }
        disks::start(&node, uuid);
        let limits = quarantine::Limits {
            keep: config.quarantine_keep.0,
            bytes: config.quarantine_size.0,
        };
        quarantine::start(&node, &meta, limits);
        let heartbeat = Heartbeat::new(
            node.clone(),
            meta.clone(),
            stamps,
            presentation,
            deletes,
            repairs,
        );
        tracing::info!(name = %config.name, %address, disks = config.data_dir.len(), first = %config.data_dir[0].display(), "storage node serves");
        Ok(Self {
            serving: serve(&node, listener, calls),
            heartbeat: beat(&node, heartbeat),
            node,
            meta,
            address,
        })
    }

    /// The address on which it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The state that its parts share.
    #[must_use]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Waits until the node cannot continue.
    ///
    /// # Errors
    /// Always the reason, because the node does not stop by itself.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn failed(&mut self) -> ServerError {
        tokio::select! {
            fatal = &mut self.heartbeat => match fatal {
                Ok(Some(fatal)) => fatal.into(),
                Ok(None) | Err(_) => std::future::pending().await,
            },
            served = &mut self.serving => match served {
                Ok(Err(error)) => error.into(),
                Ok(Ok(())) | Err(_) => std::future::pending().await,
            },
        }
    }

    /// Stops the node. New requests are refused, and those in progress get a few seconds.
    pub async fn stop(self) {
        let deadline = Instant::now() + DRAIN;
        self.node.stop.cancel();
        self.node.tasks.close();
        self.say_goodbye().await;
        let mut serving = self.serving;
        // `failed` may have polled the handle to its end, and then it must not be polled again.
        if !serving.is_finished() && timeout_at(deadline, &mut serving).await.is_err() {
            tracing::info!("some requests did not end in time and are cut off");
            serving.abort();
        }
        let _ = timeout_at(deadline, self.node.tasks.wait()).await;
        // The heartbeat is cancelled and waits for nothing, so it gets only a moment.
        if !self.heartbeat.is_finished() {
            let _ = timeout(Duration::from_millis(200), self.heartbeat).await;
        }
        // The next process may use the directories from now on.
        self.node
            .disks
            .iter()
            .for_each(|disk| disk.take_out("the node has stopped"));
        release(self.node.disks.iter().map(|disk| disk.path().to_owned())).await;
    }
}

/// Releases data directories for the next process, because this one is about to end. A thread that hangs on one disk
/// would otherwise keep the locks on all of them after the end of the process.
pub async fn release(dirs: impl IntoIterator<Item = PathBuf>) {
    let unlock = |dir: PathBuf| {
        dfs_proto::machine::spawn_blocking(move || {
            if let Err(error) = durable::unlock_dir(&dir) {
                tracing::warn!(disk = %dir.display(), %error, "a data directory stays locked until all threads have ended");
            }
        })
    };
    let unlocking = dirs.into_iter().map(unlock).collect::<Vec<_>>();
    let end = Instant::now() + RELEASE;
    for task in unlocking {
        if timeout_at(end, task).await.is_err() {
            tracing::warn!("a data directory stays locked, because its file system hangs");
        }
    }
}

impl Server {
    /// Tells metadata that the node stops, so that readers and writers use other nodes at once. Best effort: otherwise
    /// metadata notices the silence later.
    async fn say_goodbye(&self) {
        let incarnation = self.node.incarnation.load(Ordering::Relaxed);
        let Some(member) = self.node.membership.get().filter(|_| incarnation != 0) else {
            return;
        };
        let request = DeregisterNodeRequest {
            node_id: member.node.0,
            incarnation,
        };
        let told = self
            .meta
            .call(GOODBYE, |mut client| async move {
                client.deregister_node(request).await
            })
            .await;
        if let Err(error) = told {
            tracing::debug!(%error, "metadata was not told that this node stops");
        }
    }
}

/// Opens the disks in the data directories, which counts their chunks.
fn open(config: &Config, dirs: DataDirs) -> Result<Vec<Arc<Scrub>>, ServerError> {
    let interval = config.scrub_interval.0;
    let settings = scrub::Settings {
        interval: (!interval.is_zero()).then_some(interval),
        tranquility: f64::from(config.scrub_tranquility),
    };
    let limits = limits(config, &dirs);
    let (paths, dirs): (Vec<_>, Vec<_>) = dirs.dirs.into_iter().unzip();
    let places: Vec<(PathBuf, DiskLimits)> = paths.into_iter().zip(limits).collect();
    let open = move |(path, limits), dir| {
        Arc::new(Scrub::open(
            Arc::new(Disk::open(path, dir, limits)),
            settings,
        ))
    };
    let works = |scrub: &Arc<Scrub>| scrub.disk().failure().is_none();
    // In parallel, because counting the chunks of a full disk takes minutes, those of an empty one no time.
    let disks = places.iter().cloned().zip(dirs).collect();
    let opened = beside::each(
        disks,
        move |(place, dir)| open(place, dir),
        works,
        engine::counted,
    );
    let or_hung = |(scrub, place): (Option<_>, (PathBuf, _))| {
        let error = hung(&place.0);
        scrub.unwrap_or_else(|| open(place, Err(error)))
    };
    let scrubs: Vec<_> = opened.into_iter().zip(places).map(or_hung).collect();
    match scrubs.iter().find_map(|scrub| scrub.disk().failure()) {
        Some(reason) if !scrubs.iter().any(works) => Err(ServerError::NoDisk(reason)),
        _ => {
            scrub::catch_up(&scrubs);
            Ok(scrubs)
        }
    }
}

/// The space that each disk may use. Data directories on the same file system share what is free.
fn limits(config: &Config, dirs: &DataDirs) -> Vec<DiskLimits> {
    // A directory that cannot be used is not queried, because its disk may hang.
    let usable = dirs
        .dirs
        .iter()
        .map(|(path, dir)| dir.is_ok().then_some(path));
    let devices: Vec<Option<u64>> = usable
        .map(|path| Some(std::fs::metadata(path?).ok()?.dev()))
        .collect();
    let limits = |device: &Option<u64>| DiskLimits {
        capacity: config.capacity.map(|size| size.0),
        reserve: config.reserve.map(|size| size.0),
        share: devices
            .iter()
            .filter(|other| other.is_some() && *other == device)
            .count() as u64,
    };
    devices.iter().map(limits).collect()
}

/// The address that others use. With `--listen ...:0` the system has chosen the port.
fn advertised(config: &Config, address: SocketAddr) -> String {
    match (&config.advertise, config.listen.port()) {
        (None, 0) => address.to_string(),
        _ => config.advertised(),
    }
}

fn serve(
    node: &Arc<Node>,
    listener: Listener,
    calls: Calls,
) -> JoinHandle<Result<(), tonic::transport::Error>> {
    let stop = node.stop.clone();
    let server = transport::server()
        .layer(calls)
        .add_service(rpc::Storage::new(node.clone()))
        .add_service(rpc::Replication::new(node.clone()));
    tokio::spawn(
        server.serve_with_incoming_shutdown(transport::incoming(listener), stop.cancelled_owned()),
    )
}

fn beat(node: &Arc<Node>, heartbeat: Heartbeat) -> JoinHandle<Option<Fatal>> {
    let stop = node.stop.clone();
    tokio::spawn(async move {
        match stop.run_until_cancelled(heartbeat.run()).await {
            Some(Err(fatal)) => Some(fatal),
            Some(Ok(never)) => match never {},
            None => None,
        }
    })
}
