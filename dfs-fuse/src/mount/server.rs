//! Starts the FUSE server on a new mount, or on one taken over from a previous server.

use std::{os::fd::AsFd as _, path::Path, sync::Arc, time::Instant};

use anyhow::{Context as _, ensure};
use dfs_client::Client;
use dfs_common::InodeId;
use dfs_sys::record_file::{InheritedRecords, RecordFile};
use dfs_vfs::{CheckpointLog, CloseMode, FileSystem, MountOptions};
use tokio::{sync::oneshot, task::spawn_blocking, time::timeout};

use super::{
    channel::{FORMAT, MountInfo, ServerEvent, SupervisorChannel, TakeoverState},
    detach, device, device_of, find_root, open_socket, request, sessions, set_read_ahead,
    target::MountTarget,
};
use crate::{
    config::{Args, Visibility},
    fuse::{
        Dispatcher, FuseAdapter, KernelNotifier, LockScope, PermissionChecks, QuiesceGate,
        ReadMode, ReplayPolicy, RequestPolicy, RequestStats,
    },
    status::{StatusSocket, StatusSource},
};

/// Handle numbers reserved for each server process; more than it can ever use.
const HANDLES_PER_PROCESS: u64 = 1 << 40;

/// Receives the result of the FUSE session when the mount ends.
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
    pub(super) fs: Arc<FileSystem>,
    _socket: Option<StatusSocket>,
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
        let options = self.dfs.options();
        let scope = options.credentials.credential().scope;
        let target = MountTarget::new(self.args, &options.meta, &scope)?;
        // Even a hard mount must not hang before it exists.
        let limit = self.args.client.deadline.0 * 2;
        let root = timeout(limit, find_root(self.dfs, &target.subtree))
            .await
            .context("cannot read the directory to be mounted")??;
        let fs = self.file_system(root, checkpoint.clone());
        fs.prime_statfs_cache().await;
        let dispatcher = self.dispatcher(&fs, ReplayPolicy::IdempotentOnly);
        let adapter = self.adapter(&fs, &dispatcher);
        let mut status = self.status_source(&fs, &dispatcher, 0);
        let request = device::MountRequest {
            source: target.source,
            read_only: target.read_only || root.is_snapshot(),
            ..request(self.args, self.mountpoint)
        };
        let mount = move || -> anyhow::Result<_> {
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
            detach(self.mountpoint, None, true).await?;
        }
        let device = outcome?;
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
                let descriptors = [connection.as_fd(), checkpoint.descriptor()];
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
            gate: Arc::clone(dispatcher.gate()),
            fs,
            _socket: open_socket(self.args, device, &connection, status),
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
        let adapter = self.adapter(&fs, &dispatcher);
        let mut status = self.status_source(&fs, &dispatcher, mount_info.generation);
        status.upgrade_error.clone_from(&mount_info.upgrade_error);
        let (session, init_reply) = sessions::start(adapter, &connection, &mount_info.init)?;
        sessions::check_init_reply(&mount_info.init_reply, &init_reply)?;
        // Must precede the first read, or the kernel would send that request twice.
        sessions::resend(&connection).context("cannot make the kernel resend pending requests")?;
        // Nothing can fail from here on, so this server now owns the checkpoint.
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
        tracing::info!(mountpoint = %self.mountpoint.display(), lives = mount_info.generation + 1, "took over the mount");
        let device = mount_info.device;
        let gate = Arc::clone(dispatcher.gate());
        let socket = open_socket(self.args, device, &connection, status);
        Ok(RunningMount {
            ended,
            device,
            gate,
            fs,
            _socket: socket,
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
            open_consistency: if self.args.nocto {
                dfs_vfs::OpenConsistency::Leased
            } else {
                dfs_vfs::OpenConsistency::CloseToOpen
            },
            close_mode: if self.args.async_close {
                CloseMode::Async
            } else {
                CloseMode::Sync
            },
        };
        FileSystem::new(self.dfs.clone(), options, CheckpointLog::new(checkpoint))
    }

    fn dispatcher(&self, fs: &Arc<FileSystem>, replay: ReplayPolicy) -> Arc<Dispatcher> {
        let policy = RequestPolicy {
            deadline: self.args.client.deadline.0,
            outage: self.args.outage_policy(),
            replay,
        };
        let stats = Arc::clone(&self.stats);
        Arc::new(Dispatcher::new(
            Arc::clone(fs),
            self.dfs.clone(),
            stats,
            policy,
        ))
    }

    fn adapter(&self, fs: &Arc<FileSystem>, dispatcher: &Arc<Dispatcher>) -> FuseAdapter {
        let lock_scope = if self.args.local_locks {
            LockScope::Local
        } else {
            LockScope::Cluster
        };
        let permission_checks = if self.args.checks_permissions(super::device::is_root()) {
            PermissionChecks::Enforced
        } else {
            PermissionChecks::Skipped
        };
        let read_mode = if self.args.direct_io {
            ReadMode::Direct
        } else {
            ReadMode::Buffered
        };
        FuseAdapter::new(
            Arc::clone(fs),
            Arc::clone(dispatcher),
            Arc::clone(&self.stats),
            lock_scope,
            permission_checks,
            read_mode,
        )
    }

    fn status_source(
        &self,
        fs: &Arc<FileSystem>,
        dispatcher: &Dispatcher,
        predecessors: u64,
    ) -> StatusSource {
        StatusSource {
            dfs: self.dfs.clone(),
            fs: Arc::clone(fs),
            inflight: Arc::clone(dispatcher.inflight()),
            stats: Arc::clone(&self.stats),
            traces: Arc::clone(dispatcher.observer().traces()),
            started: Instant::now(),
            gate: Arc::clone(dispatcher.gate()),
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
        fs: &Arc<FileSystem>,
        session: fuser::Session<FuseAdapter>,
    ) -> anyhow::Result<SessionResult> {
        let root = fs.inode(InodeId::ROOT.0);
        let notifier = KernelNotifier::new(root, session.notifier(), self.mountpoint.to_owned());
        fs.cache().connect(Box::new(notifier));
        fs.start();
        let (sender, ended) = oneshot::channel();
        std::thread::Builder::new()
            .name("fuse".into())
            .spawn(move || sender.send(session.run()))
            .context("cannot start the request threads")?;
        Ok(ended)
    }
}
