//! Starts the FUSE server on a new mount, or on one taken over from a previous server.
//!
//! For a takeover, each server saves its open files and locks in a *checkpoint* file, which the
//! supervisor process passes to the next server.

use std::{
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail, ensure};
use dfs_client::Client;
use dfs_mount_control::protocol as mount_control;
use dfs_os::record_file::{InheritedRecords, RecordFile};
use dfs_types::{ErrorCode, FileKind, InodeId};
use dfs_vfs::{CheckpointLog, FileSystem, MountOptions};
use fuser::InitFlags;
use tokio::{sync::oneshot, task::spawn_blocking, time::timeout};

use super::{
    device::{self, ServerState, detach, device_of, raise_background_limit, set_read_ahead},
    request::MountRequest,
    sessions,
    shutdown::ShutdownSignals,
    target::MountTarget,
    watchdog,
};
use crate::{
    channel::{FORMAT, MountInfo, ServerEvent, SupervisorChannel, TakeoverState},
    config::{Args, Visibility},
    fuse::{
        Dispatcher, FuseAdapter, KernelNotifier, LockScope, ReadMode, ReplayPolicy, RequestPolicy,
        wanted_features,
    },
    host, metrics,
    status::{self, ServerInfo, StatusSocket},
};

/// Handle numbers reserved for each server process; more than it can ever use.
const HANDLES_PER_PROCESS: u64 = 1 << 40;
/// How long to wait for the kernel to release the mount after unmounting. Afterwards the server
/// exits anyway, and files that are still open return ENOTCONN.
const KERNEL_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for outstanding requests after the unmount, before the final commit.
const LAST_OPERATIONS_TIMEOUT: Duration = Duration::from_secs(3);

/// Receives the result of the FUSE session when the mount ends.
type SessionResult = oneshot::Receiver<std::io::Result<()>>;

/// A mount that is being served.
pub(super) struct RunningMount {
    ended: SessionResult,
    /// Device number of the mount.
    device: u64,
    dispatcher: Arc<Dispatcher>,
    _socket: Option<StatusSocket>,
}

impl RunningMount {
    /// Waits for an unmount, or unmounts when a signal arrives. Returns how long the final commits
    /// may stall; `None` for no limit.
    pub(super) async fn serve_until_unmounted(
        &mut self,
        args: &Args,
        mountpoint: &Path,
        stop: &mut ShutdownSignals,
    ) -> anyhow::Result<Option<Duration>> {
        let deadline = args.client.deadline.0;
        tokio::select! {
            outcome = &mut self.ended => {
                outcome.unwrap_or(Ok(())).context("the FUSE session failed")?;
                Ok(None)
            }
            signal = stop.recv() => {
                tracing::info!(signal, "unmounting");
                detach(mountpoint, Some(self.device), ServerState::Running).await?;
                let _ = timeout(KERNEL_RELEASE_TIMEOUT, &mut self.ended).await;
                // The sender of a signal, such as systemd, does not wait long.
                Ok(Some(deadline))
            }
        }
    }

    /// After the unmount, commits the changes that `write_behind` has queued and all other dirty
    /// data. Without a `limit`, only a signal ends the wait.
    pub(super) async fn drain(
        &self,
        limit: Option<Duration>,
        stop: &mut ShutdownSignals,
    ) -> anyhow::Result<()> {
        // The kernel does not wait for the last WRITE and RELEASE requests of memory mappings.
        if !self.dispatcher.gate().close(LAST_OPERATIONS_TIMEOUT).await {
            tracing::warn!("requests are still waiting for the cluster after the unmount");
        }
        let commit = self.dispatcher.fs().shutdown();
        let outcome = match limit {
            Some(limit) => match self
                .dispatcher
                .client()
                .wait_for_commits(limit, commit)
                .await
            {
                Ok(outcome) => outcome.map_err(anyhow::Error::from),
                Err(error) => Err(error.into()),
            },
            None => tokio::select! {
                outcome = commit => outcome.map_err(anyhow::Error::from),
                signal = stop.recv() => Err(anyhow!("received {signal}")),
            },
        };
        tracing::info!(stats = %self.dispatcher.observer().stats(), "unmounted");
        outcome.context("unmounted, but cannot commit all written data")
    }
}

/// Starts serving a mount.
pub(super) struct MountStarter<'a> {
    args: &'a Args,
    mountpoint: &'a Path,
    dfs: &'a Client,
    supervisor: Option<&'a Arc<SupervisorChannel>>,
}

impl<'a> MountStarter<'a> {
    pub(super) fn new(
        args: &'a Args,
        mountpoint: &'a Path,
        dfs: &'a Client,
        supervisor: Option<&'a Arc<SupervisorChannel>>,
    ) -> Self {
        Self {
            args,
            mountpoint,
            dfs,
            supervisor,
        }
    }

    /// Creates a new mount and starts serving it.
    ///
    /// # Errors
    /// The directory does not exist in the cluster, the cluster is unreachable, or mounting fails.
    pub(super) async fn attach(
        &self,
        checkpoint: Option<Arc<RecordFile>>,
    ) -> anyhow::Result<RunningMount> {
        let options = self.dfs.options();
        let scope = options.credentials.credential().scope;
        let target = MountTarget::new(self.args, &options.meta, &scope)?;
        // A hard mount waits for the cluster indefinitely, but creating the mount must still time
        // out.
        let limit = self.args.client.deadline.0 * 2;
        let root = timeout(limit, find_root(self.dfs, &target.subtree))
            .await
            .context("cannot read the directory to be mounted")??;
        let fs = self.file_system(root, checkpoint.clone());
        fs.prime_statfs_cache().await;
        let dispatcher = self.dispatcher(&fs, ReplayPolicy::IdempotentOnly);
        let adapter = self.adapter(&dispatcher, self.wanted_features());
        let request = MountRequest {
            source: target.source,
            read_only: target.read_only || root.is_snapshot(),
            ..MountRequest::new(self.args, self.mountpoint)
        };
        let mount = move || -> anyhow::Result<_> {
            if host::is_managed_by_systemd()
                && let Err(error) =
                    host::mark_as_network_mount(&request.source, &request.mountpoint)
            {
                tracing::warn!("systemd will treat the mount as a local disk: {error:#}");
            }
            let connection = device::attach(&request)?;
            let init = sessions::read_init(&connection).context("cannot read FUSE_INIT")?;
            let (session, init_reply) = sessions::start(adapter, &connection, &init)?;
            sessions::send_init_reply(&connection, &init_reply)?;
            Ok((connection, session, init, init_reply))
        };
        let (connection, session, init, init_reply) = spawn_blocking(mount)
            .await
            .context("the mount thread panicked")??;
        let ended = self.serve(&fs, session)?;
        let outcome = device_of(self.mountpoint);
        if outcome.is_err() {
            detach(self.mountpoint, None, ServerState::Running).await?;
        }
        let device = outcome?;
        tracing::info!(cluster = options.meta.join(","), "mounted");
        set_read_ahead(device);
        raise_background_limit(device, self.dfs.options().memory_bytes);
        let mut info = ServerInfo {
            log_error: self.args.log_error.clone(),
            ..ServerInfo::default()
        };
        if let (Some(supervisor), Some(checkpoint)) = (self.supervisor, checkpoint) {
            if sessions::can_resend(&init) {
                let mount_info = MountInfo {
                    format: FORMAT,
                    init,
                    init_reply,
                    root: root.0,
                    device,
                    generation: 1,
                    clean_shutdown: false,
                    upgrade_error: None,
                };
                let descriptors = [connection.as_fd(), checkpoint.descriptor()];
                supervisor
                    .send(&ServerEvent::Mounted(mount_info), &descriptors)
                    .context("the supervisor has exited")?;
                info.supervisor = Some(Arc::clone(supervisor));
            } else {
                tracing::info!("mount takeover is disabled: it requires Linux 6.9");
            }
        }
        if info.supervisor.is_none()
            && let Err(error) = watchdog::start(device)
        {
            tracing::info!(
                %error,
                "cannot start the watchdog; if this process is killed, the mount may hang until `umount -f`"
            );
        }
        Ok(RunningMount {
            ended,
            device,
            _socket: self.open_socket(device, &connection, &dispatcher, info),
            dispatcher,
        })
    }

    /// Takes over the mount of a previous server, with its handles and locks.
    ///
    /// # Errors
    /// The mount was created by an incompatible version of `mount.dfs`.
    pub(super) async fn take_over(
        &self,
        takeover: TakeoverState,
        checkpoint: Option<Arc<RecordFile>>,
        records: InheritedRecords,
    ) -> anyhow::Result<RunningMount> {
        let TakeoverState {
            info: mount_info,
            connection,
            ..
        } = takeover;
        ensure!(
            mount_info.format == FORMAT,
            "this version of mount.dfs cannot take over a mount with takeover format {}: \
             unmount, and mount again",
            mount_info.format
        );
        let fs = self.file_system(InodeId(mount_info.root), checkpoint.clone());
        let replay = if mount_info.clean_shutdown {
            ReplayPolicy::All
        } else {
            ReplayPolicy::IdempotentOnly
        };
        let dispatcher = self.dispatcher(&fs, replay);
        let wanted = self.wanted_features() & sessions::offered_features(&mount_info.init);
        let negotiated = sessions::negotiated_features(&mount_info.init_reply);
        let adapter = self.adapter(&dispatcher, wanted & negotiated);
        let (session, init_reply) = sessions::start(adapter, &connection, &mount_info.init)?;
        sessions::check_init_reply(&mount_info.init_reply, &init_reply)?;
        // This must precede the first read from the device. The kernel resends every request that
        // has been read but not answered, so this server would get such a request twice.
        session
            .notifier()
            .resend()
            .context("cannot make the kernel resend pending requests")?;
        // The takeover can no longer be refused, so this server may now clear records in the
        // checkpoint. Until here, they had to stay intact for another server.
        if let Some(checkpoint) = &checkpoint {
            checkpoint.take_over();
        }
        fs.inherit(
            records,
            mount_info.generation * HANDLES_PER_PROCESS,
            mount_info.clean_shutdown,
        );
        self.dfs.locks().resume_unlocks();
        if let Some(supervisor) = self.supervisor {
            supervisor
                .send(&ServerEvent::Serving, &[])
                .context("the supervisor has exited")?;
        }
        let ended = self.serve(&fs, session)?;
        let inherited = Arc::clone(&fs);
        spawn_blocking(move || inherited.invalidate_after_takeover())
            .await
            .context("the cache invalidation thread panicked")?;
        tracing::info!(mountpoint = %self.mountpoint.display(), generation = mount_info.generation + 1, "took over the mount");
        let missing = wanted.difference(negotiated);
        if !missing.is_empty() {
            tracing::warn!(
                ?missing,
                "the mount was created without some FUSE features; unmount, and mount again"
            );
            self.dfs.report_remount_needed();
        }
        let info = ServerInfo {
            supervisor: self.supervisor.cloned(),
            predecessors: mount_info.generation,
            upgrade_error: mount_info.upgrade_error,
            log_error: self.args.log_error.clone(),
        };
        Ok(RunningMount {
            ended,
            device: mount_info.device,
            _socket: self.open_socket(mount_info.device, &connection, &dispatcher, info),
            dispatcher,
        })
    }

    fn file_system(&self, root: InodeId, checkpoint: Option<Arc<RecordFile>>) -> Arc<FileSystem> {
        let options = MountOptions {
            root,
            write_once: self.args.write_once,
            attr_timeout: self.args.attr_timeout.0,
            commit_interval: self.args.commit_interval.0,
            visibility: match self.args.visibility {
                Visibility::Commit => dfs_vfs::Visibility::Commit,
                Visibility::Live => dfs_vfs::Visibility::Live,
            },
            write_behind: self.args.write_behind,
        };
        FileSystem::new(self.dfs.clone(), options, CheckpointLog::new(checkpoint))
    }

    fn dispatcher(&self, fs: &Arc<FileSystem>, replay: ReplayPolicy) -> Arc<Dispatcher> {
        let policy = RequestPolicy {
            deadline: self.args.client.deadline.0,
            outage: self.args.outage_policy(),
            replay,
        };
        Arc::new(Dispatcher::new(Arc::clone(fs), self.dfs.clone(), policy))
    }

    fn wanted_features(&self) -> InitFlags {
        wanted_features(if self.args.local_locks {
            LockScope::Local
        } else {
            LockScope::Cluster
        })
    }

    fn adapter(&self, dispatcher: &Arc<Dispatcher>, features: InitFlags) -> FuseAdapter {
        let read_mode = if self.args.direct_io {
            ReadMode::Direct
        } else {
            ReadMode::Buffered
        };
        FuseAdapter::new(Arc::clone(dispatcher), features, read_mode)
    }

    /// Opens the status socket and, if configured, the metrics endpoint. The mount works without
    /// them, so failures are only logged.
    fn open_socket(
        &self,
        device: u64,
        connection: &OwnedFd,
        dispatcher: &Arc<Dispatcher>,
        info: ServerInfo,
    ) -> Option<StatusSocket> {
        if let Some(address) = self.args.metrics_listen {
            tokio::spawn(metrics::serve(
                address,
                Arc::clone(dispatcher),
                info.predecessors,
            ));
        }
        let run_dir = self.args.run_dir.clone();
        let run_dir =
            run_dir.unwrap_or_else(|| mount_control::run_dir(rustix::process::geteuid().as_raw()));
        let is_mounted = || sessions::is_connected(connection);
        let dispatcher = Arc::clone(dispatcher);
        let socket = status::serve(&run_dir, libc::minor(device), is_mounted, dispatcher, info);
        socket.unwrap_or_else(|error| {
            tracing::warn!(
                "cannot open the status socket, so `dfsctl mount` cannot query this mount: {error:#}"
            );
            None
        })
    }

    /// Starts the request threads and background tasks.
    fn serve(
        &self,
        fs: &Arc<FileSystem>,
        session: fuser::Session<FuseAdapter>,
    ) -> anyhow::Result<SessionResult> {
        let device = session.as_fd().try_clone_to_owned();
        let notifier = KernelNotifier::new(
            fs.numbering(),
            session.notifier(),
            device.context("cannot duplicate the FUSE connection")?,
            self.mountpoint.to_owned(),
        );
        fs.connect(Box::new(notifier));
        fs.start();
        let (sender, ended) = oneshot::channel();
        std::thread::Builder::new()
            .name("fuse".into())
            .spawn(move || sender.send(session.run()))
            .context("cannot start the request threads")?;
        Ok(ended)
    }
}

/// Resolves the cluster directory that becomes the root of the mount.
async fn find_root(dfs: &Client, names: &[String]) -> anyhow::Result<InodeId> {
    let mut ino = InodeId::ROOT;
    for (i, name) in names.iter().enumerate() {
        let path = || format!("/{}", names[..=i].join("/"));
        let attr = dfs
            .lookup(ino, name.as_bytes())
            .await
            .map_err(|error| match error.code() {
                ErrorCode::NotFound => anyhow!(
                    "{} does not exist in the cluster; create it (dfsctl mkdir {0}), or mount an \
                 existing directory",
                    path()
                ),
                _ => anyhow!("cannot find {} in the cluster: {error}", path()),
            })?;
        if attr.kind != FileKind::Directory {
            bail!(
                "{} is not a directory in the cluster ({:?}): only directories can be mounted",
                path(),
                attr.kind
            );
        }
        ino = attr.ino;
    }
    // Check before mounting, to avoid creating an unresponsive mount.
    dfs.getattr(ino)
        .await
        .map_err(|error| anyhow!("cannot read the directory to be mounted: {error}"))?;
    Ok(ino)
}
