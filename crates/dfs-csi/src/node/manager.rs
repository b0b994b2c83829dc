//! The mounts of one node. All methods block.
//!
//! No state is kept in memory. The mount table and the state directory describe everything, so a
//! restarted plugin continues where its predecessor stopped, at any point of any call.
//!
//! | below the state directory | content |
//! |---|---|
//! | `mounts/ID/` | The [`MountSandbox`] of a staged volume |
//! | `retired/ID.RANDOM/` | The sandbox of an unstaged volume, until its processes have exited |
//! | `programs/` | The [`MountProgram`] |
//! | `keys/` | The files of the [`CredentialSource`] |
//! | `run/` | The control sockets of the mounts |

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow};
use dfs_client::Dfs;
use dfs_mount_control::{
    protocol::MountStatus,
    socket::{ControlSocket, RESPONSE_TIMEOUT, UpgradeOutcome},
};
use dfs_os::atomic_file::{self, DirLock};
use dfs_types::disk_report::FileSystemUsage;
use tokio::runtime::Handle;

use super::{
    args::NodeArgs,
    credentials::CredentialSource,
    error::NodeError,
    host::HostProcess,
    locks::VolumeLocks,
    mount_points::{self, BindFlags, MountPoint, MountTable},
    options::MountOptions,
    program::MountProgram,
    sandbox::{LaunchContext, MountRecord, MountSandbox, SandboxState},
};
use crate::{
    capability::VolumeAccess,
    error::CsiError,
    key::DriverKey,
    layout::{Layout, ObjectId},
};

const MOUNTS: &str = "mounts";
const RETIRED: &str = "retired";
const PROGRAMS: &str = "programs";
const KEYS: &str = "keys";
const RUN: &str = "run";

/// How long unstaging waits for the mount to commit its remaining data and exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The exit code of `mount.dfs` for invalid options.
const EXIT_USAGE: i32 = 1;

/// The usage and health of a mounted volume.
pub(super) struct VolumeStats {
    /// `None` if the mount does not respond.
    pub(super) usage: Option<FileSystemUsage>,
    /// The reason why the volume is unusable, if it is.
    pub(super) problem: Option<String>,
}

/// Stages, publishes and upgrades the volumes of this node.
pub(super) struct MountManager {
    state_dir: PathBuf,
    layout: Layout,
    program: MountProgram,
    launch: LaunchContext,
    credentials: CredentialSource,
    operations: VolumeLocks,
    /// Locks for `stats`. They are separate from `operations`, so that a hung statfs(2) cannot
    /// prevent unmounting.
    stats_requests: VolumeLocks,
    runtime: Handle,
    _state_lock: DirLock,
}

impl MountManager {
    /// Locks the state directory and installs the mount program in it.
    pub(super) fn open(
        args: &NodeArgs,
        dfs: Dfs,
        layout: Layout,
        key: DriverKey,
        runtime: Handle,
    ) -> anyhow::Result<Self> {
        let host = HostProcess::new(args.host_pid)?;
        let default_options = MountOptions::parse(&args.mount_options)?;
        let shown = args.state_dir.display();
        let state_dir = create_state_dir(&args.state_dir)
            .with_context(|| format!("cannot create the state directory {shown}"))?;
        let state_lock = atomic_file::lock_dir(&state_dir)
            .with_context(|| format!("cannot lock {shown}"))?
            .with_context(|| format!("cannot lock {shown}: another node plugin uses it"))?;
        Ok(Self {
            program: MountProgram::install(&args.mount_program, &state_dir.join(PROGRAMS))?,
            launch: LaunchContext {
                host,
                run_dir: state_dir.join(RUN),
                default_options,
            },
            credentials: CredentialSource::new(
                dfs,
                layout.clone(),
                key,
                state_dir.join(KEYS),
                runtime.clone(),
            ),
            layout,
            state_dir,
            operations: VolumeLocks::default(),
            stats_requests: VolumeLocks::default(),
            runtime,
            _state_lock: state_lock,
        })
    }

    /// Mounts a volume on `staging_path`, or replaces its mount there if that is dead.
    pub(super) fn stage(
        &self,
        id: &ObjectId,
        staging_path: &Path,
        options: MountOptions,
    ) -> Result<(), NodeError> {
        let _guard = self.operations.lock(id)?;
        let requested = MountRecord {
            volume_id: id.clone(),
            directory: self.layout.volume(id),
            staging_path: mount_points::resolve(staging_path)?,
            options,
        };
        if let Some(existing) = self.sandbox(id).record()?
            && self.running_mount(&existing)?.is_some()
        {
            if existing.staging_path != requested.staging_path {
                return Err(NodeError::StagedElsewhere(existing.staging_path));
            }
            if existing.options != requested.options {
                return Err(NodeError::IncompatibleMount(existing.staging_path));
            }
            return Ok(());
        }
        self.mount(&requested).map(drop)
    }

    /// Unmounts a volume from `staging_path`. Does not need the cluster.
    pub(super) fn unstage(&self, id: &ObjectId, staging_path: &Path) -> Result<(), NodeError> {
        let _guard = self.operations.lock(id)?;
        let staging_path = mount_points::resolve(staging_path)?;
        let sandbox = self.sandbox(id);
        if sandbox.state()? == SandboxState::Starting {
            return Err(CsiError::OperationPending.into());
        }
        self.unmount(id, &staging_path)?;
        let record = sandbox.record()?;
        if record.is_none_or(|record| record.staging_path != staging_path) {
            return Ok(());
        }
        // Wait for the mount process to exit. Data written through memory mappings or with
        // `write_behind` may still be uncommitted, and the next pod may start on another node as
        // soon as this call returns.
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while sandbox.state()? != SandboxState::Stopped && Instant::now() < deadline {
            thread::sleep(EXIT_POLL_INTERVAL);
        }
        self.retire(id)?;
        tracing::info!(volume = %id, "unstaged");
        Ok(())
    }

    /// Bind-mounts a staged volume on `target_path`, which is created if necessary.
    pub(super) fn publish(
        &self,
        id: &ObjectId,
        staging_path: &Path,
        target_path: &Path,
        mut flags: BindFlags,
    ) -> Result<(), NodeError> {
        let _guard = self.operations.lock(id)?;
        let staging_path = mount_points::resolve(staging_path)?;
        let target_path = mount_points::resolve(target_path)?;
        let record = self.sandbox(id).record()?;
        let record = record
            .filter(|record| record.staging_path == staging_path)
            .ok_or(NodeError::NotStaged(staging_path))?;
        let staged = match self.running_mount(&record)? {
            Some(staged) => staged,
            // The staged mount has died. It is replaced here, because the kubelet does not stage a
            // volume again while any pod on the node uses it.
            None => self.mount(&record)?,
        };
        if staged.flags.read_only && !flags.read_only {
            return Err(NodeError::StagedReadOnly);
        }
        flags.no_exec |= staged.flags.no_exec;

        if let Some(existing) = MountTable::read()?.at(&target_path)
            && existing.mount.device == staged.mount.device
        {
            if existing.flags != flags {
                return Err(NodeError::IncompatibleMount(target_path));
            }
            return Ok(());
        }
        // If the volume is mounted here with another device number, that is a bind mount of an
        // earlier staged mount, which has died.
        self.unmount(id, &target_path)?;
        create_mount_point(&target_path)?;
        mount_points::bind(&record.staging_path, &target_path, flags)?;
        tracing::info!(volume = %id, target = %target_path.display(), ?flags, "published");
        Ok(())
    }

    /// Unmounts a volume from `target_path` and removes that directory. Needs neither the cluster
    /// nor a working mount.
    pub(super) fn unpublish(&self, id: &ObjectId, target_path: &Path) -> Result<(), NodeError> {
        let _guard = self.operations.lock(id)?;
        let target_path = mount_points::resolve(target_path)?;
        self.unmount(id, &target_path)?;
        // The removal is never recursive: rmdir(2) cannot delete data, whatever is mounted.
        match fs::remove_dir(&target_path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result.with_context(|| format!("cannot remove {}", target_path.display()))?,
        }
        tracing::info!(volume = %id, target = %target_path.display(), "unpublished");
        Ok(())
    }

    /// Returns the usage and health of the volume that is mounted on `path`.
    pub(super) fn stats(&self, id: &ObjectId, path: &Path) -> Result<VolumeStats, NodeError> {
        let _guard = self.stats_requests.lock(id)?;
        let path = mount_points::resolve(path)?;
        let table = MountTable::read()?;
        let point = table.at(&path);
        let Some(point) = point.filter(|point| point.is_mount_of(&self.layout.volume(id))) else {
            return Err(NodeError::NotMounted(path));
        };
        // The control socket is asked first, because that request has a timeout, while statfs(2) on
        // a hung mount would block forever.
        let probe = self.mount_status(point).and_then(|status| {
            let usage = atomic_file::file_system_usage(&path).context("statfs failed")?;
            Ok((status, usage))
        });
        Ok(match probe {
            Ok((status, usage)) => VolumeStats {
                usage: Some(usage),
                problem: status
                    .unreachable
                    .map(|cause| format!("the mount cannot reach the cluster: {cause}")),
            },
            Err(error) => VolumeStats {
                usage: None,
                problem: Some(format!(
                    "{error:#}; see {} on the node, and restart the pod if the mount has exited",
                    self.sandbox(id).log_path().display()
                )),
            },
        })
    }

    /// Returns the volumes that have a sandbox.
    pub(super) fn staged_volumes(&self) -> anyhow::Result<Vec<ObjectId>> {
        let paths = self.list(MOUNTS)?;
        let names = paths.iter().filter_map(|path| path.file_name()?.to_str());
        Ok(names.filter_map(|name| name.parse().ok()).collect())
    }

    /// Adopts a mount that a previous plugin process has started, by giving it the current resolver
    /// configuration. If the mount runs another version of `mount.dfs`, it is also upgraded by a
    /// takeover, in which a new process continues to serve the mount without unmounting.
    ///
    /// # Errors
    /// The attempt should be repeated later. The mount continues with its current program.
    pub(super) fn adopt(&self, id: &ObjectId) -> Result<(), NodeError> {
        let guard = self.operations.lock(id)?;
        let sandbox = self.sandbox(id);
        let Some(record) = sandbox.record()? else {
            return Ok(());
        };
        let Some(staged) = self.running_mount(&record)? else {
            return Ok(());
        };
        sandbox
            .copy_resolver_config()
            .context("cannot copy the resolver configuration")?;
        let status = self.mount_status(&staged)?;
        let is_current = self.program.is_run_by(status.pid);
        if is_current.context("cannot identify the program of the mount")? {
            tracing::info!(volume = %id, pid = status.pid, "adopted the mount");
            return Ok(());
        }
        if !status.is_supervised {
            tracing::warn!(
                volume = %id,
                "cannot upgrade the mount: takeover requires Linux 6.9; it keeps its version until \
                 it is unstaged"
            );
            return Ok(());
        }
        self.program
            .link_into(sandbox.root())
            .context("cannot install the new mount.dfs")?;
        // The upgrade first commits the mount's dirty data, which can take long. The lock is
        // released so that the volume can be published to pods in the meantime.
        drop(guard);
        let control = self.control_socket(&staged);
        let outcome = self.runtime.block_on(control.upgrade(status.pid));
        match outcome.context("cannot request the upgrade")? {
            UpgradeOutcome::Upgraded(status) => {
                tracing::info!(volume = %id, pid = status.pid, status.version, "upgraded the mount");
            }
            UpgradeOutcome::RolledBack { reason, .. } => tracing::error!(
                volume = %id,
                "cannot upgrade the mount: {reason}; it keeps its version until it is unstaged"
            ),
            UpgradeOutcome::Rejected(reason) => {
                return Err(anyhow!("the upgrade was rejected: {reason}").into());
            }
            UpgradeOutcome::NoSuccessor => {
                return Err(anyhow!("no process has taken over the mount").into());
            }
        }
        Ok(())
    }

    /// Rotates logs, and removes unused keys and the sandboxes of mounts that have ended.
    pub(super) fn clean_up(&self) -> anyhow::Result<()> {
        for id in self.staged_volumes()? {
            let sandbox = self.sandbox(&id);
            sandbox.rotate_log().context("cannot rotate a log")?;
            if sandbox.state()? == SandboxState::Stopped {
                self.retire_if_abandoned(&id)?;
            }
        }
        for path in self.list(RETIRED)? {
            let sandbox = MountSandbox::new(path);
            sandbox.rotate_log().context("cannot rotate a log")?;
            if sandbox.state()? == SandboxState::Stopped {
                fs::remove_dir_all(sandbox.root())
                    .with_context(|| format!("cannot remove {}", sandbox.root().display()))?;
            }
        }
        self.credentials
            .remove_unused_keys()
            .context("cannot remove unused keys")
    }

    /// Retires a stopped sandbox whose staging path no longer exists. After a reboot, the kubelet
    /// may remove that path without unstaging the volume.
    fn retire_if_abandoned(&self, id: &ObjectId) -> anyhow::Result<()> {
        let Ok(_guard) = self.operations.lock(id) else {
            return Ok(());
        };
        let sandbox = self.sandbox(id);
        let table = MountTable::read()?;
        let is_staged = sandbox.record()?.is_some_and(|record| {
            table.at(&record.staging_path).is_some() || record.staging_path.exists()
        });
        if !is_staged && sandbox.state()? == SandboxState::Stopped {
            self.retire(id)?;
        }
        Ok(())
    }

    fn sandbox(&self, id: &ObjectId) -> MountSandbox {
        MountSandbox::new(self.state_dir.join(MOUNTS).join(id.to_string()))
    }

    fn control_socket(&self, point: &MountPoint) -> ControlSocket {
        ControlSocket::new(Some(&self.launch.run_dir), point.mount.device.1)
    }

    /// Asks the mount for its status. Retries briefly, because no process listens on the control
    /// socket just after mounting.
    fn mount_status(&self, point: &MountPoint) -> anyhow::Result<MountStatus> {
        let control = self.control_socket(point);
        let status = control.wait_for_status(RESPONSE_TIMEOUT, |_| true);
        let status = self.runtime.block_on(status);
        status.context("mount.dfs does not respond")
    }

    fn list(&self, subdirectory: &str) -> anyhow::Result<Vec<PathBuf>> {
        let directory = self.state_dir.join(subdirectory);
        fs::read_dir(&directory)
            .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
            .with_context(|| format!("cannot list {}", directory.display()))
    }

    /// Returns the staging mount of `record` if it exists and is being served.
    ///
    /// # Errors
    /// [`CsiError::OperationPending`] while a `mount.dfs` of a previous plugin is still connecting.
    fn running_mount(&self, record: &MountRecord) -> Result<Option<MountPoint>, NodeError> {
        match self.sandbox(&record.volume_id).state()? {
            SandboxState::Starting => Err(CsiError::OperationPending.into()),
            SandboxState::Stopped => Ok(None),
            SandboxState::Running => {
                let table = MountTable::read()?;
                let point = table.at(&record.staging_path);
                Ok(point
                    .filter(|point| point.is_mount_of(&record.directory))
                    .cloned())
            }
        }
    }

    /// Starts a new mount, and removes the remains of a previous one.
    fn mount(&self, record: &MountRecord) -> Result<MountPoint, NodeError> {
        let id = &record.volume_id;
        let access = if record.options.bind_flags().read_only {
            VolumeAccess::ReadOnly
        } else {
            VolumeAccess::ReadWrite
        };
        let credentials = self.credentials.obtain(id, access)?;

        self.unmount(id, &record.staging_path)?;
        create_mount_point(&record.staging_path)?;
        let table = MountTable::read()?;
        let parent = table.containing(&record.staging_path);
        if !parent.is_some_and(|parent| parent.is_shared) {
            return Err(NodeError::NotShared(record.staging_path.clone()));
        }

        self.retire(id)?;
        let sandbox = self.sandbox(id);
        sandbox.create(record)?;
        credentials
            .save(&sandbox.credentials_path())
            .context("cannot save the credential")?;
        sandbox
            .copy_resolver_config()
            .context("cannot copy the resolver configuration")?;
        self.program
            .link_into(sandbox.root())
            .context("cannot install mount.dfs")?;

        let output = sandbox.launch(&self.launch, record)?;
        let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        match output.status.code() {
            Some(0) => {}
            Some(EXIT_USAGE) => return Err(NodeError::MountUsage(message)),
            _ => {
                return Err(NodeError::MountFailed(format!(
                    "{message} ({})",
                    output.status
                )));
            }
        }
        let staged = self.running_mount(record)?.with_context(|| {
            format!(
                "the new mount has ended; see {}",
                sandbox.log_path().display()
            )
        })?;
        tracing::info!(volume = %id, ?access, "staged");
        Ok(staged)
    }

    /// Removes all mounts of the volume from `path`.
    ///
    /// # Errors
    /// [`NodeError::ForeignMount`] if anything else is mounted there.
    fn unmount(&self, id: &ObjectId, path: &Path) -> Result<(), NodeError> {
        let directory = self.layout.volume(id);
        while let Some(point) = MountTable::read()?.at(path) {
            if !point.is_mount_of(&directory) {
                return Err(NodeError::ForeignMount(path.to_owned()));
            }
            mount_points::detach(path)?;
        }
        Ok(())
    }

    /// Moves the volume's sandbox, if any, out of the way of the next mount. Its processes continue
    /// until their files are closed and their data is committed.
    fn retire(&self, id: &ObjectId) -> anyhow::Result<()> {
        let sandbox = self.sandbox(id);
        let name = format!("{id}.{:08x}", rand::random::<u32>());
        let retired = self.state_dir.join(RETIRED).join(name);
        if sandbox.state()? == SandboxState::Running {
            tracing::warn!(
                volume = %id,
                directory = %retired.display(),
                "the mount still has open files or uncommitted data; it continues in the background"
            );
        }
        match fs::rename(sandbox.root(), retired) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.with_context(|| format!("cannot move {}", sandbox.root().display())),
        }
    }
}

/// Creates the state directory, which only root can enter, and returns its canonical path.
fn create_state_dir(path: &Path) -> io::Result<PathBuf> {
    for name in [MOUNTS, RETIRED, KEYS, RUN] {
        fs::create_dir_all(path.join(name))?;
    }
    fs::set_permissions(path, Permissions::from_mode(0o700))?;
    path.canonicalize()
}

fn create_mount_point(path: &Path) -> anyhow::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result.with_context(|| format!("cannot create {}", path.display())),
    }
}
