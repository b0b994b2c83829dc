//! The root directory and the mount namespace in which the processes of one mount run.
//!
//! ```text
//! mount.dfs, libraries/    hard links to the installed program
//! etc/                     the name resolution of the plugin's pod
//! credentials.pem          the volume's credential, which the mount renews
//! mount.json               the MountRecord
//! mount.log, mount.log.1
//! launcher.lock            locked until `mount.dfs` has reported its result
//! processes.lock           locked until all processes of the mount have exited
//! volumes/ID               the mount point, a shared bind mount of the staging path
//! ```
//!
//! The namespace contains only this directory, the control socket directory, `/proc`, `/sys` and a
//! minimal `/dev`, so it keeps neither the container's root file system nor other volumes busy.
//! None of these mounts is visible outside. In particular, removing the directory cannot reach the
//! volume's data.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Write as _},
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
};

use anyhow::{Context as _, anyhow};
use dfs_os::atomic_file;
use rustix::{
    fs::{CWD, FileType, Mode, makedev, mknodat},
    io::{FdFlags, fcntl_setfd},
    mount::{MountFlags, MountPropagationFlags, UnmountFlags},
    thread::UnshareFlags,
};
use serde::{Deserialize, Serialize};

use super::{
    host::HostProcess,
    mount_points,
    options::MountOptions,
    program::{LIBRARIES, PROGRAM},
};
use crate::layout::ObjectId;

const CREDENTIALS: &str = "credentials.pem";
const RECORD: &str = "mount.json";
const LOG: &str = "mount.log";
const PREVIOUS_LOG: &str = "mount.log.1";
const LAUNCHER_LOCK: &str = "launcher.lock";
const PROCESSES_LOCK: &str = "processes.lock";
/// The default run directory of `mount.dfs`.
const RUN_DIR: &str = "run/dfs";
/// Size above which the log is rotated.
const LOG_BYTES_MAX: u64 = 4 << 20;
/// Names and numbers of the character devices in `/dev`.
const DEVICES: [(&str, u32, u32); 3] = [("null", 1, 3), ("urandom", 1, 9), ("fuse", 10, 229)];

/// The parameters of a staged volume. Later versions of the plugin must be able to read it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct MountRecord {
    pub(super) volume_id: ObjectId,
    /// The volume's directory in the cluster.
    pub(super) directory: String,
    pub(super) staging_path: PathBuf,
    pub(super) options: MountOptions,
}

/// The processes that exist in a sandbox.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SandboxState {
    /// `mount.dfs` is connecting to the cluster.
    Starting,
    /// The supervisor or the FUSE server is running.
    Running,
    /// No process is running.
    Stopped,
}

/// The parts of the environment that all mounts share.
pub(super) struct LaunchContext {
    pub(super) host: HostProcess,
    /// Directory of the control sockets.
    pub(super) run_dir: PathBuf,
    /// Options that apply unless a volume overrides them.
    pub(super) default_options: MountOptions,
}

/// The root directory of one mount, which need not exist.
pub(super) struct MountSandbox {
    root: PathBuf,
}

impl MountSandbox {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root }
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn credentials_path(&self) -> PathBuf {
        self.root.join(CREDENTIALS)
    }

    pub(super) fn log_path(&self) -> PathBuf {
        self.root.join(LOG)
    }

    /// Creates the directory with the record of its mount.
    pub(super) fn create(&self, record: &MountRecord) -> anyhow::Result<()> {
        let json = serde_json::to_vec_pretty(record)?;
        fs::create_dir_all(&self.root)
            .and_then(|()| atomic_file::write_file(&self.root.join(RECORD), &json))
            .with_context(|| format!("cannot create {}", self.root.display()))
    }

    /// Returns the record, or `None` if the sandbox has not been created.
    pub(super) fn record(&self) -> anyhow::Result<Option<MountRecord>> {
        let path = self.root.join(RECORD);
        let record = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            json => json.and_then(|json| Ok(serde_json::from_slice(&json)?)),
        };
        record.with_context(|| format!("cannot read {}", path.display()))
    }

    /// Determines the state from the lock files. Unlike process ids, locks cannot become stale.
    pub(super) fn state(&self) -> anyhow::Result<SandboxState> {
        Ok(if self.is_locked(LAUNCHER_LOCK)? {
            SandboxState::Starting
        } else if self.is_locked(PROCESSES_LOCK)? {
            SandboxState::Running
        } else {
            SandboxState::Stopped
        })
    }

    fn is_locked(&self, name: &str) -> anyhow::Result<bool> {
        let path = self.root.join(name);
        let result = match File::open(&path) {
            Ok(file) => match file.try_lock_shared() {
                // A concurrent fork may have duplicated the descriptor, so closing it would not
                // release the lock.
                Ok(()) => file.unlock().map(|()| false),
                Err(TryLockError::WouldBlock) => Ok(true),
                Err(TryLockError::Error(error)) => Err(error),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        };
        result.with_context(|| format!("cannot test the lock {}", path.display()))
    }

    fn lock(&self, name: &str) -> anyhow::Result<File> {
        let path = self.root.join(name);
        let file = File::create(&path).and_then(|file| file.lock().map(|()| file));
        file.with_context(|| format!("cannot lock {}", path.display()))
    }

    /// Copies the plugin's resolver configuration, which knows the names of Kubernetes services.
    /// The C library notices changes, so this also updates a running mount.
    pub(super) fn copy_resolver_config(&self) -> io::Result<()> {
        let etc = self.root.join("etc");
        fs::create_dir_all(&etc)?;
        atomic_file::write_file(&etc.join("nsswitch.conf"), b"hosts: files dns\n")?;
        for name in ["hosts", "resolv.conf"] {
            match fs::read(Path::new("/etc").join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                content => atomic_file::write_file(&etc.join(name), &content?)?,
            }
        }
        Ok(())
    }

    /// Rotates the log if it is too large. The mount keeps the file open for appending, so it is
    /// copied and truncated, and lines written in between are lost.
    pub(super) fn rotate_log(&self) -> io::Result<()> {
        let log = match OpenOptions::new().write(true).open(self.log_path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            log => log?,
        };
        if log.metadata()?.len() <= LOG_BYTES_MAX {
            return Ok(());
        }
        // Truncate even if the copy fails, for example because the disk is full.
        let copied = fs::copy(self.log_path(), self.root.join(PREVIOUS_LOG));
        log.set_len(0)?;
        copied.map(drop)
    }

    /// Runs `mount.dfs` in the sandbox, and returns its output once it has mounted or failed. The
    /// mount propagates to the staging path. `mount.dfs` bounds its wait for the cluster.
    pub(super) fn launch(
        &self,
        context: &LaunchContext,
        record: &MountRecord,
    ) -> anyhow::Result<Output> {
        // Namespaces belong to a thread, so the rest of the plugin is not affected.
        thread::scope(|scope| {
            thread::Builder::new()
                .name("launcher".into())
                .spawn_scoped(scope, || self.launch_from_this_thread(context, record))
                .context("cannot start the launcher thread")?
                .join()
                .map_err(|_| anyhow!("the launcher thread panicked"))?
        })
    }

    fn launch_from_this_thread(
        &self,
        context: &LaunchContext,
        record: &MountRecord,
    ) -> anyhow::Result<Output> {
        let launcher_lock = self.lock(LAUNCHER_LOCK)?;
        let processes_lock = self.lock(PROCESSES_LOCK)?;
        context.host.enter_namespaces()?;
        let cgroups = context.host.open_cgroups()?;

        // `dfsctl clients` shows the mount point, so the path contains the volume id for
        // administrators to see.
        let mountpoint = Path::new("volumes").join(record.volume_id.to_string());
        let staging = mount_points::clone_mount(&record.staging_path)?;
        self.enter_root(&context.run_dir, &staging, &mountpoint)
            .with_context(|| format!("cannot set up the namespace of {}", self.root.display()))?;

        let options = record.options.to_argument(&context.default_options);
        let mut command = Command::new(Path::new("/").join(PROGRAM));
        command
            .arg(format!("dfs:{}", record.directory))
            .arg(Path::new("/").join(mountpoint))
            .arg(format!("--credentials=/{CREDENTIALS}"))
            .arg(format!("--log-file=/{LOG}"))
            .args(["-o", &options])
            .env_clear()
            .env("LD_LIBRARY_PATH", Path::new("/").join(LIBRARIES))
            .process_group(0)
            // The lock is passed as standard input. The supervisor, which `mount.dfs` starts in the
            // background, gets another standard input, so the lock is released when the launching
            // process exits.
            .stdin(launcher_lock.try_clone()?);
        let leave_pod = move || {
            for mut cgroup in &cgroups {
                cgroup.write_all(b"0")?;
            }
            // Every descendant inherits the descriptor, and with it the lock.
            Ok(fcntl_setfd(&processes_lock, FdFlags::empty())?)
        };
        // SAFETY: the closure makes only system calls and does not allocate.
        unsafe { command.pre_exec(leave_pod) };
        let output = command.output().context("cannot start mount.dfs");
        launcher_lock.unlock()?;
        output
    }

    /// Moves the calling thread into a new mount namespace whose root is this directory, and
    /// attaches `staging` at `mountpoint`, which is relative to the root.
    fn enter_root(
        &self,
        run_dir: &Path,
        staging: &OwnedFd,
        mountpoint: &Path,
    ) -> anyhow::Result<()> {
        use rustix::mount::{mount, mount_bind, mount_change, mount_remount, unmount};

        // SAFETY: the descriptor table remains shared with the other threads.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) }
            .context("cannot create a mount namespace")?;
        // Without this, the mounts and unmounts below would propagate to the node. `staging` is not
        // attached yet, so it remains shared.
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        mount_change("/", private).context("cannot make the mounts private")?;

        mount_bind(&self.root, &self.root).context("cannot bind-mount the root")?;
        // Clears `noexec`, which some distributions set on /var.
        let flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV;
        mount_remount(&self.root, flags, "").context("cannot remount the root")?;
        rustix::process::chdir(&self.root)?;

        let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
        for (kind, directory) in [("proc", "proc"), ("sysfs", "sys"), ("tmpfs", "dev")] {
            fs::create_dir_all(directory)?;
            mount(kind, directory, kind, flags, None)
                .with_context(|| format!("cannot mount /{directory}"))?;
        }
        for (name, major, minor) in DEVICES {
            let path = Path::new("dev").join(name);
            let mode = Mode::RUSR | Mode::WUSR;
            let device = makedev(major, minor);
            mknodat(CWD, path, FileType::CharacterDevice, mode, device)
                .with_context(|| format!("cannot create /dev/{name}"))?;
        }
        fs::create_dir_all(RUN_DIR)?;
        mount_bind(run_dir, RUN_DIR).context("cannot bind-mount the run directory")?;
        fs::create_dir_all(mountpoint)?;
        mount_points::attach(staging, mountpoint)?;

        // This stacks the old root on the new one: see pivot_root(2).
        rustix::process::pivot_root(".", ".").context("cannot change the root")?;
        unmount(".", UnmountFlags::DETACH).context("cannot detach the old root")?;
        Ok(rustix::process::chdir("/")?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_bounds_a_log_that_is_open() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let sandbox = MountSandbox::new(directory.path().to_owned());
        let mut options = OpenOptions::new();
        let log = options.create(true).append(true).open(sandbox.log_path());
        let mut log = log.expect("create");
        log.set_len(LOG_BYTES_MAX + 1).expect("extend");

        sandbox.rotate_log().expect("rotate");
        log.write_all(b"next").expect("append");
        sandbox.rotate_log().expect("rotate");

        assert_eq!(fs::read(sandbox.log_path()).expect("read"), b"next");
        let previous = fs::metadata(directory.path().join(PREVIOUS_LOG));
        assert_eq!(previous.expect("stat").len(), LOG_BYTES_MAX + 1);
    }
}
