//! Startup and shutdown of a storage node.

use std::{
    io, net::SocketAddr, os::unix::fs::MetadataExt as _, path::PathBuf, sync::Arc, time::Duration,
};

use dfs_os::atomic_file;
use dfs_process::{
    data_dir::DataDirError,
    metrics::{self, RpcMetricsLayer},
};
use dfs_proto::v1::DeregisterNodeRequest;
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{EndpointError, LeaderClient, LeaderOptions},
    platform::Listener,
    refresh,
    security::{Credentials, CredentialsError, Dialer},
    server::Router,
    transport,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout, timeout_at},
};
use tracing::Instrument as _;

use crate::{
    config::Config,
    engine,
    engine::VolumeLimits,
    io_queue::DiskKind,
    node::{ChunkTransferOptions, StorageNode},
    parallel,
    report::{
        heartbeat::{FatalError, HeartbeatInterceptor, HeartbeatTask, Registration},
        startup_ping,
        timeline::TimelineWitness,
    },
    scrub,
    scrub::Scrubber,
    service,
    service::{short_circuit::DescriptorServer, write_path::WritePath},
    tasks,
    tasks::{connections, file_count, quarantine, segments, verify, volume_monitor},
    volume::{
        ReadVerification, Volume,
        dir::VolumeDirError,
        identity::NodeIdentity,
        node_dirs::{NodeDirs, hung_error},
    },
    zombie_probe,
};

/// Timeout of one request to a metadata node, and the delays between retries.
const META_RPC_TIMEOUT: Duration = Duration::from_secs(3);
const META_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(100),
    max: Duration::from_secs(2),
};

/// Grace period for requests in progress at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// Deadline for deregistering. The metadata nodes may be shutting down too.
const DEREGISTER_TIMEOUT: Duration = Duration::from_millis(500);

/// Deadline for unlocking the data directories, which blocks only on a hung network file system.
const UNLOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// An error that prevents a node from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The credentials file cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// A data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] VolumeDirError),
    /// All volumes are offline.
    #[error("no data directory can be used: {0}")]
    NoDisk(String),
    /// The listen address cannot be used.
    #[error(
        "cannot listen on {address}: {source}; if another process is using it, choose another \
         address with --listen"
    )]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The address or a data directory is probably still held by a killed process.
    #[error(
        "{what} is in use, probably by process {pid}: it was killed, but some of its threads \
         are blocked on an unresponsive disk. Detach that disk or reboot the machine, then \
         start this node again"
    )]
    HeldByZombie {
        /// The address or the directory.
        what: String,
        /// The killed process.
        pid: u32,
    },
    /// A metadata address is malformed.
    #[error(transparent)]
    Meta(EndpointError),
    /// The leader rejected the node, or its response conflicts with a data directory.
    #[error(transparent)]
    Fatal(#[from] FatalError),
    /// The listener failed.
    #[error("the listener failed: {0}")]
    Transport(#[from] tonic::transport::Error),
}

impl ServerError {
    /// Replaces an "in use" error if the likely cause is a killed process whose threads are stuck
    /// on a hung disk. The usual advice, such as to choose another address, would then be wrong.
    /// Blocks.
    fn blame_zombie(self) -> Self {
        let what = match &self {
            Self::Listen { address, source } if source.kind() == io::ErrorKind::AddrInUse => {
                address.to_string()
            }
            Self::DataDir(VolumeDirError::Dir(DataDirError::Locked { path })) => {
                format!("data directory {}", path.display())
            }
            _ => return self,
        };
        zombie_probe::find().map_or(self, |pid| Self::HeldByZombie { what, pid })
    }
}

/// A running storage node.
#[derive(Debug)]
pub struct StorageServer {
    node: Arc<StorageNode>,
    meta: Arc<LeaderClient>,
    address: SocketAddr,
    serve_task: JoinHandle<Result<(), tonic::transport::Error>>,
    heartbeat: JoinHandle<Option<FatalError>>,
}

impl StorageServer {
    /// Starts a node: binds its address, opens its volumes, counts its chunks (which may take
    /// minutes), listens, and starts registering with the metadata leader. `credentials` must have
    /// the storage role. The node refreshes them in the background.
    ///
    /// # Errors
    /// See [`ServerError`].
    pub async fn start(config: &Config, credentials: Credentials) -> Result<Self, ServerError> {
        Self::start_with(config, credentials, None).await
    }

    /// Like [`StorageServer::start`], but passes every heartbeat through `interceptor`.
    ///
    /// # Errors
    /// See [`ServerError`].
    pub async fn start_with(
        config: &Config,
        credentials: Credentials,
        interceptor: Option<Box<dyn HeartbeatInterceptor>>,
    ) -> Result<Self, ServerError> {
        Self::start_inner(config, credentials, interceptor)
            .await
            .map_err(ServerError::blame_zombie)
    }

    async fn start_inner(
        config: &Config,
        credentials: Credentials,
        interceptor: Option<Box<dyn HeartbeatInterceptor>>,
    ) -> Result<Self, ServerError> {
        let meta = LeaderClient::new(
            &config.meta,
            Dialer::to_meta(&credentials),
            LeaderOptions::new(META_RPC_TIMEOUT, META_BACKOFF),
        )
        .map_err(ServerError::Meta)?;
        let listen_error = |source| ServerError::Listen {
            address: config.daemon.listen,
            source,
        };
        // Bind first, so that a second process with the same configuration fails before it touches
        // anything. Listen only after the chunk scan, so that clients are refused at once rather
        // than left waiting for the scan.
        let bound_socket = transport::bind(config.daemon.listen).map_err(listen_error)?;
        let (saved_addresses, saved_position, dirs) = {
            let config = config.clone();
            let open = move || {
                NodeDirs::open(&config.data_dir, &config.name)
                    .map(|dirs| (dirs.meta_addresses(), dirs.timeline_position(), dirs))
            };
            dfs_rpc::platform::spawn_blocking(open)
                .await
                .expect("opening does not panic")?
        };
        let uuid = dirs.uuid;
        let membership = dirs.membership;
        // `--meta` may name only metadata nodes that have been replaced since, so also use the
        // addresses that are saved on the disks and those in the credentials file. Either list can
        // be the newer one: new disks have no addresses, and `dfsctl join` updates only the
        // credentials.
        let mut addresses = credentials.meta_addresses();
        addresses.retain(|address| !saved_addresses.contains(address));
        meta.update_voters(&[saved_addresses, addresses].concat());
        let scan = {
            let config = config.clone();
            dfs_rpc::platform::spawn_blocking(move || open_volumes(&config, dirs))
        };
        let registered_uuid = membership.map(|_| uuid);
        let scrubbers =
            startup_ping::ping_during(&meta, registered_uuid, engine::scan_progress, scan)
                .await
                .expect("opening does not panic")?;
        let listener = bound_socket.listen().map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;
        let transfers = ChunkTransferOptions {
            stall: config.stall_timeout.0,
            verification: if config.verify_reads {
                ReadVerification::Verify
            } else {
                ReadVerification::Skip
            },
        };
        // The storage class of the node follows from the kinds of its disks (flash or hard disk).
        // The kind of an offline disk is unknown, and must not change the class that the node
        // already has. A node that has never registered has no class yet, so its offline disks are
        // ignored.
        let kinds: Vec<Option<DiskKind>> = scrubbers
            .iter()
            .map(|scrubber| scrubber.volume())
            .map(|volume| match volume.offline_reason() {
                None => Some(volume.queue().kind()),
                Some(_) => config.disk_kind,
            })
            .filter(|kind| kind.is_some() || membership.is_some())
            .collect();
        let class = config.storage_class(&kinds);
        let node = Arc::new(StorageNode::new(
            config.name.clone(),
            credentials.clone(),
            scrubbers,
            config.memory_bytes(),
            transfers,
        ));
        let identity = NodeIdentity::new(uuid, membership, node.volumes().clone());
        if let Some(membership) = membership {
            node.init_membership(membership);
        }
        let mut registry = metrics::registry();
        let rpc_metrics =
            RpcMetricsLayer::new(&mut registry).with_observer(node.stats().request_observer());
        crate::metrics::register(&mut registry, &node);
        if let Some(address) = config.daemon.metrics_listen {
            let probed = node.clone();
            tokio::spawn(metrics::serve_with_probes(
                address,
                registry,
                move || crate::metrics::check_ready(&probed),
                node.tasks().stop_token().clone().cancelled_owned(),
            ));
        }
        let meta = Arc::new(meta);
        let leader = meta.clone();
        node.tasks()
            .spawn_job(tracing::error_span!("credentials"), async move {
                match refresh::keep_fresh(&credentials, &leader).await {}
            });
        let registration = Registration {
            address: advertised_address(config, address),
            rack: config.rack.clone(),
            class,
        };
        verify::start(&node);
        tasks::scrub::start(&node);
        volume_monitor::start(&node, uuid, config.probe_interval.0);
        segments::start(&node);
        file_count::start(&node);
        connections::start(&node);
        let limits = quarantine::QuarantineLimits {
            retention: config.quarantine_retention.0,
            bytes: config.quarantine_size.0,
        };
        let writes = Arc::new(WritePath::new(node.clone()));
        quarantine::start(&writes, &meta, limits);
        writes.start_crediting(&meta);
        let timeline = TimelineWitness::start(&node, saved_position);
        let heartbeat = HeartbeatTask::new(
            writes.clone(),
            meta.clone(),
            identity,
            registration,
            timeline,
            interceptor,
        );
        tracing::info!(name = %config.name, %address, class = class.map(tracing::field::display), disks = config.data_dir.len(), first = %config.data_dir[0].display(), "storage node is serving");
        Ok(Self {
            serve_task: serve(&writes, &meta, listener, config, rpc_metrics),
            heartbeat: spawn_heartbeat(&node, heartbeat),
            node,
            meta,
            address,
        })
    }

    /// Returns the listen address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the shared node state.
    #[must_use]
    pub fn node(&self) -> &Arc<StorageNode> {
        &self.node
    }

    /// Waits for a fatal error and returns it.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn failed(&mut self) -> ServerError {
        tokio::select! {
            fatal = &mut self.heartbeat => match fatal {
                Ok(Some(fatal)) => fatal.into(),
                Ok(None) | Err(_) => std::future::pending().await,
            },
            served = &mut self.serve_task => match served {
                Ok(Err(error)) => error.into(),
                Ok(Ok(())) | Err(_) => std::future::pending().await,
            },
        }
    }

    /// Shuts down gracefully: rejects new requests and gives those in progress a few seconds.
    pub async fn stop(self) {
        let deadline = Instant::now() + SHUTDOWN_GRACE;
        self.node.tasks().stop();
        self.deregister().await;
        let mut serving = self.serve_task;
        // `failed` may have polled the handle to completion, after which it must not be polled
        // again.
        if !serving.is_finished() && timeout_at(deadline, &mut serving).await.is_err() {
            tracing::info!("aborting requests that did not finish within the grace period");
            serving.abort();
        }
        let _ = timeout_at(deadline, self.node.tasks().join()).await;
        // The heartbeat task is cancelled and does not block, so a short wait is enough.
        if !self.heartbeat.is_finished() {
            let _ = timeout(Duration::from_millis(200), self.heartbeat).await;
        }
        segments::seal_all(&self.node).await;
        // Stop all I/O before the next process can lock the directories.
        self.node
            .volumes()
            .iter()
            .for_each(|volume| volume.take_offline("the node has stopped"));
        release(
            self.node
                .volumes()
                .iter()
                .map(|volume| volume.path().to_owned()),
        )
        .await;
    }

    /// Deregisters the node, so that clients switch to other nodes immediately. Best effort:
    /// otherwise the leader detects the missing heartbeats.
    async fn deregister(&self) {
        let incarnation = self.node.incarnation();
        let Some(member) = self.node.membership().filter(|_| incarnation != 0) else {
            return;
        };
        let request = DeregisterNodeRequest {
            node_id: member.node.0,
            incarnation,
        };
        let result = self.meta.send_within(DEREGISTER_TIMEOUT, &request).await;
        if let Err(error) = result {
            tracing::debug!(%error, "cannot deregister from the metadata leader");
        }
    }
}

/// Unlocks data directories at shutdown. Otherwise a thread blocked on one hung disk would keep all
/// directories locked after the process has exited.
pub async fn release(dirs: impl IntoIterator<Item = PathBuf>) {
    let unlock = |dir: PathBuf| {
        dfs_rpc::platform::spawn_blocking(move || {
            if let Err(error) = atomic_file::unlock_dir(&dir) {
                tracing::warn!(disk = %dir.display(), %error, "cannot unlock a data directory; it stays locked until all threads have \
                 exited");
            }
        })
    };
    let unlock_tasks = dirs.into_iter().map(unlock).collect::<Vec<_>>();
    let deadline = Instant::now() + UNLOCK_TIMEOUT;
    for task in unlock_tasks {
        if timeout_at(deadline, task).await.is_err() {
            tracing::warn!("cannot unlock a data directory: its file system is not responding");
        }
    }
}

/// Opens the volumes, which counts their chunks, and creates their scrubbers.
fn open_volumes(config: &Config, dirs: NodeDirs) -> Result<Vec<Arc<Scrubber>>, ServerError> {
    let interval = config.scrub_interval.0;
    let settings = scrub::ScrubSettings {
        interval: (!interval.is_zero()).then_some(interval),
        tranquility: f64::from(config.scrub_tranquility),
    };
    let limits = volume_limits(config, &dirs);
    let (paths, dirs): (Vec<_>, Vec<_>) = dirs.dirs.into_iter().unzip();
    let specs: Vec<(PathBuf, VolumeLimits)> = paths.into_iter().zip(limits).collect();
    let probe_interval = config.probe_interval.0;
    let kind = config.disk_kind;
    let open = move |(path, limits), dir| {
        Arc::new(Scrubber::open(
            Arc::new(Volume::open(path, dir, limits, kind, probe_interval)),
            settings,
        ))
    };
    let is_online = |scrubber: &Arc<Scrubber>| scrubber.volume().offline_reason().is_none();
    // Scan in parallel, because a full disk takes minutes.
    let disks = specs.iter().cloned().zip(dirs).collect();
    let opened = parallel::map_with_timeout(
        disks,
        move |(spec, dir)| open(spec, dir),
        is_online,
        engine::scan_progress,
    );

    let scrubbers: Vec<_> = opened
        .into_iter()
        .zip(specs)
        .map(|(scrubber, spec)| {
            scrubber.unwrap_or_else(|| {
                let error = hung_error(&spec.0);
                open(spec, Err(error))
            })
        })
        .collect();
    match scrubbers
        .iter()
        .find_map(|scrubber| scrubber.volume().offline_reason())
    {
        Some(reason) if !scrubbers.iter().any(is_online) => Err(ServerError::NoDisk(reason)),
        _ => {
            scrub::catch_up(&scrubbers);
            Ok(scrubbers)
        }
    }
}

/// Returns the limits of each volume. Volumes on the same file system share its free space.
fn volume_limits(config: &Config, dirs: &NodeDirs) -> Vec<VolumeLimits> {
    // Skip unusable directories, because their disks may hang.
    let usable = dirs
        .dirs
        .iter()
        .map(|(path, dir)| dir.is_ok().then_some(path));
    let devices: Vec<Option<u64>> = usable
        .map(|path| Some(std::fs::metadata(path?).ok()?.dev()))
        .collect();
    devices
        .iter()
        .map(|device| VolumeLimits {
            capacity: config.capacity.map(|size| size.0),
            reserve: config.reserve.map(|size| size.0),
            share: devices
                .iter()
                .filter(|other| other.is_some() && *other == device)
                .count() as u64,
        })
        .collect()
}

/// Returns the advertised address. With `--listen ...:0` the kernel has chosen the port.
fn advertised_address(config: &Config, address: SocketAddr) -> String {
    match (&config.daemon.advertise, config.daemon.listen.port()) {
        (None, 0) => address.to_string(),
        _ => config.daemon.advertised(),
    }
}

fn serve(
    writes: &Arc<WritePath>,
    meta: &Arc<LeaderClient>,
    listener: Box<dyn Listener>,
    config: &Config,
    rpc_metrics: RpcMetricsLayer,
) -> JoinHandle<Result<(), tonic::transport::Error>> {
    let node = writes.node();
    let stop = node.tasks().stop_token().clone();
    let descriptors = start_descriptor_server(node, config);
    let services = service::StorageServices::new(writes.clone(), meta.clone(), descriptors);
    let router = Router(Arc::new(services));
    let server = transport::server().layer(rpc_metrics.clone());
    let framed_writes = writes.clone();
    let meta = meta.clone();
    let serve_framed = move |connection| {
        let task = service::framed::serve(
            framed_writes.clone(),
            meta.clone(),
            connection,
            rpc_metrics.clone(),
        );
        framed_writes.node().tasks().spawn(task);
    };
    let encryption = config.data_encryption;
    let incoming =
        transport::incoming_with_framed(listener, node.credentials(), encryption, serve_framed);
    tokio::spawn(server.serve_with_incoming_shutdown(router, incoming, stop.cancelled_owned()))
}

/// Starts serving short-circuit reads, in which a client on the same host gets the descriptor of a
/// chunk file, unless they are disabled. A failure is only logged, because the node works without
/// them.
fn start_descriptor_server(node: &StorageNode, config: &Config) -> Option<Arc<DescriptorServer>> {
    if config.no_short_circuit {
        return None;
    }
    DescriptorServer::start(node)
        .inspect_err(|error| {
            tracing::warn!(%error, "cannot listen on a Unix socket; short-circuit reads are disabled");
        })
        .ok()
}

fn spawn_heartbeat(
    node: &Arc<StorageNode>,
    heartbeat: HeartbeatTask,
) -> JoinHandle<Option<FatalError>> {
    let stop = node.tasks().stop_token().clone();
    let task = heartbeat
        .run()
        .instrument(tracing::error_span!("heartbeat"));
    tokio::spawn(async move { stop.run_until_cancelled(task).await?.err() })
}
