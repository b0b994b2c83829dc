//! Starts the FUSE server on a new mount, or on one taken over from a previous server.

use std::{
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::Arc,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use dfs_client::Client;
use dfs_common::InodeId;
use dfs_daemon::record_file::{InheritedRecords, RecordFile};
use dfs_vfs::{
    CheckpointLog, FileSystem, LockOwnerKey, MountOptions, abandoned_name_locks, renew_lease,
    run_background_commits,
};
use tokio::{sync::oneshot, task::spawn_blocking};

use super::{
    channel::{FORMAT, MountInfo, ServerEvent, SupervisorChannel, TakeoverState},
    detach, device, device_of, find_root, open_socket, request, sessions, set_read_ahead,
};
use crate::{
    config::{Args, KilledPolicy},
    fuse::{FuseAdapter, KernelNotifier, LockScope, QuiesceGate, ReplayPolicy, RequestStats},
    status::{StatusSocket, StatusSource},
};

/// Number of threads that read requests. With two, a reader and a writer do not wait for each
/// other's memory copies; more gained nothing.
const REQUEST_THREADS: usize = 2;
/// Handle numbers reserved for each server process; more than it can ever use.
const HANDLES_PER_PROCESS: u64 = 1 << 40;

/// Receives the result of all sessions when the mount ends.
type SessionResult = oneshot::Receiver<std::io::Result<()>>;

/// Everything needed to start serving a mount.
pub(super) struct MountContext<'a> {
    pub(super) args: &'a Args,
    pub(super) mountpoint: &'a Path,
    pub(super) dfs: &'a Client,
    pub(super) stats: Arc<RequestStats>,
    pub(super) supervisor: Option<&'a Arc<SupervisorChannel>>,
}

/// A mount that is being served.
pub(super) struct RunningMount {
    pub(super) ended: SessionResult,
    /// Device number of the mount.
    pub(super) device: u64,
    /// The gate that all requests pass.
    pub(super) gate: Arc<QuiesceGate>,
    pub(super) fs: Arc<FileSystem<Client>>,
    _socket: Option<StatusSocket>,
}

/// The `/dev/fuse` descriptors, each with its fuser session.
struct FuseSessions {
    devices: Vec<OwnedFd>,
    sessions: Vec<fuser::Session<FuseAdapter>>,
    init_reply: Vec<u8>,
}

impl MountContext<'_> {
    /// Creates a new mount and starts serving it.
    ///
    /// # Errors
    /// The directory does not exist in the cluster, the cluster is unreachable, or mounting fails.
    pub(super) async fn attach(
        &self,
        checkpoint: Option<Arc<RecordFile>>,
    ) -> anyhow::Result<RunningMount> {
        let root = find_root(self.dfs, &self.args.subtree).await?;
        let fs = self.file_system(root, checkpoint.clone());
        fs.prime_statfs_cache().await;
        let adapter = self.adapter(&fs, ReplayPolicy::IdempotentOnly);
        let mut status = self.status_source(&fs, &adapter, 0);
        let gate = adapter.dispatcher().gate();
        let request = request(self.args, self.mountpoint);
        let (connected, init) = spawn_blocking(move || -> anyhow::Result<_> {
            let first = device::attach(&request)?;
            let init = sessions::read_init(&first).context("cannot read FUSE_INIT")?;
            let mut devices = vec![first];
            while devices.len() < REQUEST_THREADS {
                devices.push(
                    sessions::clone_device(&devices[0]).context("cannot clone the FUSE device")?,
                );
            }
            let connected = connect(&adapter, devices, &init)?;
            sessions::send_init_reply(&connected.devices[0], &connected.init_reply)?;
            Ok((connected, init))
        })
        .await
        .context("the mount thread panicked")??;
        let FuseSessions {
            devices,
            sessions,
            init_reply,
        } = connected;
        let ended = self.serve(&fs, &devices, sessions)?;
        let outcome = device_of(self.mountpoint);
        if outcome.is_err() {
            detach(self.mountpoint, None, true).await?;
        }
        let device = outcome?;
        fs.set_device(libc::major(device), libc::minor(device));
        set_read_ahead(device);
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
                let descriptors: Vec<_> = devices
                    .iter()
                    .map(|device| device.as_fd())
                    .chain([checkpoint.descriptor()])
                    .collect();
                supervisor
                    .send(&ServerEvent::Mounted(mount_info), &descriptors)
                    .context("the supervisor has exited")?;
            } else {
                tracing::info!("mount takeover is disabled: it requires Linux 6.9");
                status.supervisor = None;
            }
        }
        Ok(RunningMount {
            ended,
            device,
            gate,
            fs,
            _socket: open_socket(self.args, device, &devices[0], status),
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
        locks: &[LockOwnerKey],
    ) -> anyhow::Result<RunningMount> {
        let TakeoverState {
            info: mount_info,
            devices,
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
        let adapter = self.adapter(&fs, replay);
        let mut status = self.status_source(&fs, &adapter, mount_info.generation);
        status.upgrade_error.clone_from(&mount_info.upgrade_error);
        let connected = connect(&adapter, devices, &mount_info.init)?;
        sessions::check_init_reply(&mount_info.init_reply, &connected.init_reply)?;
        // Must precede the first read, or the kernel would send that request twice.
        sessions::resend(&connected.devices[0])
            .context("cannot make the kernel resend pending requests")?;
        // Nothing can fail from here on, so this server now owns the checkpoint.
        if let Some(checkpoint) = &checkpoint {
            checkpoint.take_over();
        }
        fs.set_device(
            libc::major(mount_info.device),
            libc::minor(mount_info.device),
        );
        fs.inherit(
            records,
            mount_info.generation * HANDLES_PER_PROCESS,
            mount_info.clean_shutdown,
        );
        self.dfs.locks().resume_unlocks();
        for (name_lock, request) in abandoned_name_locks(locks) {
            // Do not wait: applications are blocked, and the cluster may be unreachable.
            self.dfs
                .locks()
                .unlock_in_background(name_lock, request)
                .await;
        }
        if let Some(supervisor) = self.supervisor {
            supervisor
                .send(&ServerEvent::Serving, &[])
                .context("the supervisor has exited")?;
        }
        let ended = self.serve(&fs, &connected.devices, connected.sessions)?;
        let inherited = Arc::clone(&fs);
        spawn_blocking(move || inherited.invalidate_after_takeover())
            .await
            .context("the cache invalidation thread panicked")?;
        tracing::info!(mountpoint = %self.mountpoint.display(), lives = mount_info.generation + 1, "took over the mount");
        let device = mount_info.device;
        let gate = adapter.dispatcher().gate();
        let socket = open_socket(self.args, device, &connected.devices[0], status);
        Ok(RunningMount {
            ended,
            device,
            gate,
            fs,
            _socket: socket,
        })
    }

    fn file_system(
        &self,
        root: InodeId,
        checkpoint: Option<Arc<RecordFile>>,
    ) -> Arc<FileSystem<Client>> {
        let options = MountOptions {
            root,
            write_once: self.args.write_once,
            attr_timeout: self.args.attr_timeout.0,
            keeps_killed: self.args.killed == KilledPolicy::Keep,
        };
        Arc::new(FileSystem::new(
            self.dfs.clone(),
            options,
            CheckpointLog::new(checkpoint),
        ))
    }

    fn adapter(&self, fs: &Arc<FileSystem<Client>>, replay: ReplayPolicy) -> FuseAdapter {
        let lock_scope = if self.args.local_locks {
            LockScope::Local
        } else {
            LockScope::Cluster
        };
        FuseAdapter::new(
            Arc::clone(fs),
            self.dfs.clone(),
            Arc::clone(&self.stats),
            lock_scope,
            replay,
        )
    }

    fn status_source(
        &self,
        fs: &Arc<FileSystem<Client>>,
        adapter: &FuseAdapter,
        predecessors: u64,
    ) -> StatusSource {
        StatusSource {
            dfs: self.dfs.clone(),
            fs: Arc::clone(fs),
            inflight: adapter.dispatcher().inflight(),
            stats: Arc::clone(&self.stats),
            started: Instant::now(),
            gate: adapter.dispatcher().gate(),
            supervisor: self.supervisor.cloned(),
            predecessors,
            upgrade_error: None,
            log_error: self.args.log_error.clone(),
            is_upgrading: Arc::default(),
        }
    }

    /// Starts the request threads and background tasks.
    fn serve(
        &self,
        fs: &Arc<FileSystem<Client>>,
        devices: &[OwnedFd],
        sessions: Vec<fuser::Session<FuseAdapter>>,
    ) -> anyhow::Result<SessionResult> {
        let notify_device = devices[0]
            .try_clone()
            .context("cannot duplicate the FUSE device descriptor")?;
        let root = fs.inode(InodeId::ROOT.0);
        let mountpoint = self.mountpoint.to_owned();
        fs.cache().connect(Box::new(KernelNotifier::new(
            root,
            sessions[0].notifier(),
            notify_device,
            mountpoint,
        )));
        let (sender, ended) = oneshot::channel();
        std::thread::Builder::new()
            .name("fuse".into())
            .spawn(move || sender.send(run_all(sessions)))
            .context("cannot start the request threads")?;
        if fs.cache().can_lease() {
            tokio::spawn(renew_lease(Arc::downgrade(fs), self.dfs.clone()));
        }
        if !self.args.commit_interval.0.is_zero() {
            tokio::spawn(run_background_commits(
                Arc::downgrade(fs),
                self.args.commit_interval.0,
            ));
        }
        Ok(ended)
    }
}

fn connect(
    adapter: &FuseAdapter,
    devices: Vec<OwnedFd>,
    init: &[u8],
) -> anyhow::Result<FuseSessions> {
    let mut sessions = Vec::new();
    let mut init_reply = Vec::new();
    for device in &devices {
        let device = device
            .try_clone()
            .context("cannot duplicate the FUSE device descriptor")?;
        let (session, reply) = sessions::start(adapter.clone(), device, init)?;
        sessions.push(session);
        init_reply = reply;
    }
    Ok(FuseSessions {
        devices,
        sessions,
        init_reply,
    })
}

/// Runs all sessions until the mount ends; returns the first error, if any.
fn run_all(sessions: Vec<fuser::Session<FuseAdapter>>) -> std::io::Result<()> {
    std::thread::scope(|scope| {
        let handles: Vec<_> = sessions
            .into_iter()
            .map(|session| scope.spawn(|| session.run()))
            .collect();
        let results = handles.into_iter().map(|handle| {
            handle
                .join()
                .unwrap_or_else(|_| Err(std::io::Error::other("a request thread panicked")))
        });
        results.collect::<Vec<_>>().into_iter().collect()
    })
}
