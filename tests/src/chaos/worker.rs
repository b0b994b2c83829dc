//! A worker: a separate process that uses the mounts as ordinary programs do, and records its
//! operations in a journal.
//!
//! Errors do not stop a worker, because any operation may fail during faults. Corrupt data and loss
//! of acknowledged data are violations.

use std::{
    fs::{self, File},
    io,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use super::{
    journal::{Journal, JournalRecord, now},
    lifecycle, quota, register, shared_dirs, snapshots, tree,
};
use crate::{history::Ns, rng::Rng};

/// The workload of a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum WorkerKind {
    /// Small files: create, rename, delete, read.
    Register,
    /// The same files through the S3 gateways: PUT, multipart upload, copy, GET, DELETE, list.
    S3,
    /// Trees: cp, sha256sum, mv, rm.
    Tree,
    /// The same on the mount with write-behind, with a sync after each change.
    Logged,
    /// Snapshots: create, read, delete.
    Snapshot,
    /// Files in a subvolume with a quota.
    Quota,
    /// Files that move to another storage class, or expire.
    Lifecycle,
    /// Files in directories that all mounts use and move.
    Shared,
    /// The same on the mount with write-behind.
    SharedLogged,
    /// Fills the cluster on request.
    Fill,
    /// Files that are mirrored and backed up.
    Copied,
    /// Reads everything once more after recovery.
    Audit,
}

/// The command line of a worker.
#[derive(Clone, Debug, clap::Args)]
pub struct WorkerArgs {
    /// What to do
    #[arg(long, value_enum)]
    pub kind: WorkerKind,
    /// Worker number, unique within the cluster
    #[arg(long)]
    pub number: u64,
    /// Random seed
    #[arg(long)]
    pub seed: u64,
    /// The mount that the worker uses, followed by the other mounts
    #[arg(long, value_delimiter = ',')]
    pub mounts: Vec<PathBuf>,
    /// Addresses of the metadata nodes, for `dfsctl`
    #[arg(long)]
    pub meta: String,
    /// Directory for the journal, outside of the cluster
    #[arg(long)]
    pub state: PathBuf,
}

impl WorkerArgs {
    /// Name of the worker in reports.
    #[must_use]
    pub fn name(&self) -> String {
        format!("{:?}-{}", self.kind, self.number).to_lowercase()
    }

    /// Path of the journal.
    #[must_use]
    pub fn journal(&self) -> PathBuf {
        self.state.join(format!("{}.journal", self.name()))
    }

    /// Path of the file in which the worker records its current operation.
    #[must_use]
    pub fn heartbeat(&self) -> PathBuf {
        self.state.join(format!("{}.pulse", self.name()))
    }
}

/// Path of the file whose existence tells all workers to end.
#[must_use]
pub fn stop_file(state: &Path) -> PathBuf {
    state.join("stop")
}

/// State common to all workloads.
pub(super) struct Worker {
    pub(super) task: WorkerArgs,
    pub(super) journal: Journal,
    pub(super) rng: Rng,
}

/// Works until the file [`stop_file`] exists.
///
/// # Errors
/// The journal cannot be written, or something outside of the cluster fails.
pub fn work(task: WorkerArgs) -> Result<()> {
    let journal = Journal::open(&task.journal())?;
    let rng = Rng::new(task.seed, task.number);
    let worker = Worker { journal, rng, task };
    match worker.task.kind {
        WorkerKind::Register => register::work(worker),
        WorkerKind::S3 => register::s3::work(worker),
        WorkerKind::Tree | WorkerKind::Logged => tree::work(worker),
        WorkerKind::Snapshot => snapshots::work(worker),
        WorkerKind::Quota => quota::work(worker),
        WorkerKind::Lifecycle => lifecycle::work(worker),
        WorkerKind::Shared | WorkerKind::SharedLogged | WorkerKind::Fill => {
            shared_dirs::work(worker)
        }
        WorkerKind::Copied => super::copies::work(worker),
        WorkerKind::Audit => super::audit::work(worker),
    }
}

impl Worker {
    pub(super) fn should_stop(&self) -> bool {
        stop_file(&self.task.state).exists()
    }

    pub(super) fn pause(&mut self, from_ms: u64, to_ms: u64) {
        std::thread::sleep(std::time::Duration::from_millis(
            self.rng.range(from_ms, to_ms),
        ));
    }

    /// Runs an operation and records its start and end in the heartbeat file, so that the harness
    /// notices if it hangs.
    pub(super) fn timed<T>(&self, description: &str, operation: impl FnOnce() -> T) -> Result<T> {
        fs::write(self.task.heartbeat(), format!("{} {description}", now()))?;
        let result = operation();
        fs::write(self.task.heartbeat(), "")?;
        Ok(result)
    }

    /// Runs a [timed](Self::timed) operation in the directory `name` of the mount with this index.
    /// The inner result has the errors of the mount.
    pub(super) fn in_dir<T>(
        &self,
        description: &str,
        mount: usize,
        name: &str,
        operation: impl FnOnce(&MountDir) -> io::Result<T>,
    ) -> Result<io::Result<T>> {
        let opened = self.timed(description, || {
            let root = MountDir::open(&self.task.mounts[mount])?;
            MountDir::open(&root.join(name))
        })?;
        match opened {
            Ok(dir) => self.timed(description, || operation(&dir)),
            Err(error) => Ok(Err(error)),
        }
    }

    /// Counts a step in the journal as a success or a failure.
    pub(super) fn record_step<T, E>(&mut self, step: &str, result: &Result<T, E>) -> Result<()> {
        Ok(self.journal.add(&JournalRecord::Step {
            what: step.to_owned(),
            succeeded: result.is_ok(),
        })?)
    }
}

/// The operation recorded in a heartbeat file, and its start time.
#[must_use]
pub fn heartbeat(path: &Path) -> Option<(Ns, String)> {
    let text = fs::read_to_string(path).ok()?;
    let (at, description) = text.split_once(' ')?;
    Some((at.parse().ok()?, description.to_owned()))
}

/// Type of FUSE file systems as reported by `statfs(2)`.
const FUSE_SUPER_MAGIC: u64 = 0x6573_5546;

/// An open directory of a mount. Paths through it always refer to this mount, even if the mount
/// dies and its mount point is a plain directory for a while.
#[derive(Debug)]
pub(super) struct MountDir(File);

impl MountDir {
    /// Opens a directory.
    ///
    /// # Errors
    /// Those of the file system; `ENOTCONN` if nothing is mounted there.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let dir = File::open(path)?;
        // SAFETY: statfs consists of plain numbers, for which zero is valid.
        let mut stat: libc::statfs = unsafe { std::mem::zeroed() };
        // SAFETY: the call only fills the given structure.
        if unsafe { libc::fstatfs(dir.as_raw_fd(), &raw mut stat) } != 0 {
            return Err(io::Error::last_os_error());
        }
        if u64::try_from(stat.f_type).ok() != Some(FUSE_SUPER_MAGIC) {
            return Err(io::Error::from_raw_os_error(libc::ENOTCONN));
        }
        Ok(Self(dir))
    }

    /// A path that leads through the open directory.
    pub(super) fn join(&self, name: &str) -> PathBuf {
        PathBuf::from(format!(
            "/proc/{}/fd/{}/{name}",
            std::process::id(),
            self.0.as_raw_fd()
        ))
    }

    /// Calls `fsync(2)`.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    /// Opens a subdirectory and creates it if it is missing.
    pub(super) fn dir(&self, name: &str) -> io::Result<Self> {
        let path = self.join(name);
        match fs::create_dir(&path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Self::open(&path),
        }
    }
}

/// The errno of an error.
pub(super) fn errno(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

/// Calls `renameat2(2)`.
pub(super) fn rename(from: &Path, to: &Path, flags: u32) -> io::Result<()> {
    use std::{ffi::CString, os::unix::ffi::OsStrExt as _};
    let from = CString::new(from.as_os_str().as_bytes())?;
    let to = CString::new(to.as_os_str().as_bytes())?;
    // SAFETY: both pointers are C strings that outlive the call.
    let done = unsafe {
        libc::renameat2(
            libc::AT_FDCWD,
            from.as_ptr(),
            libc::AT_FDCWD,
            to.as_ptr(),
            flags,
        )
    };
    if done == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Marks an error that occurred outside of the cluster, and therefore ends the worker.
pub(super) fn harness_error<T>(result: io::Result<T>, description: &str) -> Result<T> {
    result.with_context(|| format!("{description} (outside of the cluster)"))
}
