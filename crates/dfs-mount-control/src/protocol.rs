//! Discovery of the dfs mounts on this machine, and their control protocol.
//!
//! Each mount listens on a Unix socket in a run directory, named after the mount's device number. A
//! client sends one line ([`STATUS_REQUEST`], [`ABORT_REQUEST`] or [`UPGRADE_REQUEST`]) and
//! receives one line of JSON ([`MountStatus`], [`AbortResponse`] or [`UpgradeResponse`]).
//! [`WARMUP_REQUEST`] and [`TRACE_REQUEST`] start longer exchanges.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use dfs_process::mount_table::{self, Mount};
use serde::{Deserialize, Serialize};

/// Requests a [`MountStatus`].
pub const STATUS_REQUEST: &str = "status";
/// Fails all in-flight operations with EIO.
pub const ABORT_REQUEST: &str = "abort";

/// Requests a mount takeover: a new process, which runs the currently installed binary, continues
/// to serve the mount without unmounting it.
pub const UPGRADE_REQUEST: &str = "upgrade";

/// Starts loading files into the disk cache. The mount responds with [`WarmupResponse`] lines.
/// After each one whose state is [`WarmupState::Ready`], the client may send a line with a JSON
/// array of at most [`WARMUP_BATCH_MAX`] inode numbers. Closing the connection cancels the warmup.
pub const WARMUP_REQUEST: &str = "warmup";
/// Maximum number of files in one line of a warmup.
pub const WARMUP_BATCH_MAX: usize = 1024;

/// Starts a trace of the mount's operations. The mount responds with [`TraceMessage::Ready`] or
/// [`TraceMessage::Refused`]. The client then sends a [`TraceFilter`] line, and receives
/// [`TraceMessage`] lines. It ends the trace by shutting down its sending side, and can then read
/// the operations that are still queued.
pub const TRACE_REQUEST: &str = "trace";

/// Lists all dfs mounts in mount order, including those hidden by a later mount.
///
/// # Errors
/// The kernel's mount table cannot be read.
pub fn list_mounts() -> io::Result<Vec<Mount>> {
    let mut mounts = mount_table::read()?;
    mounts.retain(|mount| mount.kind == mount_table::DFS);
    Ok(mounts)
}

/// Returns the minor device number of the dfs mount visible at `path` (absolute and canonical), or
/// `None` if no dfs mount is visible there.
///
/// # Errors
/// The kernel's mount table cannot be read.
pub fn device_at(path: &Path) -> io::Result<Option<u32>> {
    Ok(visible_device(&mount_table::read()?, path))
}

/// Returns the minor device number of the mount visible at `mountpoint`, if it is a dfs mount. Of
/// several mounts on the same path, the last one is visible.
fn visible_device(mounts: &[Mount], mountpoint: &Path) -> Option<u32> {
    let last = mounts.iter().rfind(|mount| mount.path == mountpoint);
    last.filter(|mount| mount.kind == mount_table::DFS)
        .map(|mount| mount.device.1)
}

/// The run directory of root.
const ROOT_RUN_DIR: &str = "/run/dfs";

/// The start of the names of run directories in the temporary directory. For release 0.3.0 and
/// earlier it is the whole name.
const TEMPORARY_RUN_DIR_PREFIX: &str = "dfs-run";

/// Returns the default directory for the control sockets of the user `uid`, who runs this process:
/// `/run/dfs` for root, and for other users a directory in `XDG_RUNTIME_DIR` or else in the
/// temporary directory. The temporary directory is shared, and a mount refuses a run directory that
/// another user owns, so the name there contains `uid`.
#[must_use]
pub fn run_dir(uid: u32) -> PathBuf {
    if uid == 0 {
        return ROOT_RUN_DIR.into();
    }
    session_run_dir()
        .unwrap_or_else(|| env::temp_dir().join(format!("{TEMPORARY_RUN_DIR_PREFIX}-{uid}")))
}

/// Returns the run directory of the caller's login session, if there is one.
fn session_run_dir() -> Option<PathBuf> {
    let dir = env::var_os("XDG_RUNTIME_DIR").filter(|dir| !dir.is_empty())?;
    Some(PathBuf::from(dir).join("dfs"))
}

/// Returns all directories that may contain control sockets.
pub(crate) fn run_dirs() -> Vec<PathBuf> {
    let mut dirs = vec![ROOT_RUN_DIR.into()];
    dirs.extend(session_run_dir());
    for entry in fs::read_dir(env::temp_dir())
        .into_iter()
        .flatten()
        .flatten()
    {
        if entry
            .file_name()
            .to_string_lossy()
            .starts_with(TEMPORARY_RUN_DIR_PREFIX)
        {
            dirs.push(entry.path());
        }
    }
    let users = fs::read_dir("/run/user").into_iter().flatten().flatten();
    dirs.extend(users.map(|user| user.path().join("dfs")));
    dirs.sort_unstable();
    dirs.dedup();
    dirs
}

/// Returns the path of the control socket for the mount on `device`.
#[must_use]
pub fn socket(run_dir: &Path, device: u32) -> PathBuf {
    run_dir.join(format!("mount-{device}.sock"))
}

/// Status of a mount.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MountStatus {
    /// Version of the mount binary.
    pub version: String,
    /// Id of the process that serves the mount.
    pub pid: u32,
    /// Seconds since this process started to serve the mount.
    pub uptime_s: u64,
    /// Whether a supervisor restarts the process if it dies.
    pub is_supervised: bool,
    /// Number of processes that served the mount before this one.
    pub predecessors: u64,
    /// Whether the process is flushing dirty data in preparation for a mount takeover.
    pub is_upgrading: bool,
    /// Why the last upgrade failed, if the old binary kept serving.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade_error: Option<String>,
    /// Why the configured log cannot be written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_error: Option<String>,
    /// With `-o stale`, the address of the metadata node that serves the mount's reads.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata_node: Option<String>,
    /// The metadata nodes that the mount knows now. Absent up to release 0.3.0.
    #[serde(default)]
    pub meta_addresses: Vec<String>,
    /// Whether the metadata leader responded to a probe made for this status.
    pub is_reachable: bool,
    /// The error from that probe, if it failed.
    pub unreachable: Option<String>,
    /// In-flight operations, oldest first; at most 1000.
    pub operations: Vec<InflightOperation>,
    /// Number of in-flight operations.
    pub operations_in_flight: u64,
    /// Bytes of the memory budget in use.
    pub memory_used_bytes: u64,
    /// Peak usage of the memory budget, in bytes.
    pub memory_peak_bytes: u64,
    /// Size of the memory budget, in bytes.
    pub memory_max_bytes: u64,
    /// Number of operations since the process started.
    pub requests: u64,
    /// Number of operations rejected with an expected error, such as ENOENT.
    pub rejected: u64,
    /// Number of operations that failed unexpectedly.
    pub failed: u64,
    /// With `write_behind`, a mount reports success for changes before it has sent them to the
    /// leader. If it has had to drop such changes, this is the reason. Syncing the mount's root
    /// directory clears it.
    pub write_behind_error: Option<String>,
    /// The last failed operation.
    pub last_error: Option<LastError>,
    /// How a mount caches names and attributes.
    pub cache: CacheMode,
    /// Where the data of reads came from.
    pub reads: ReadReport,
    /// State of the disk cache, if the mount has one.
    pub disk_cache: Option<DiskCacheReport>,
}

/// How long the kernel may cache dentries and attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheMode {
    /// Under cache leases, which the leader recalls before a change. The leases are valid only
    /// during the mount's *lease term*, a short period that the mount keeps renewing.
    Leased,
    /// The mount is not in use, and has stopped renewing its lease term until the next operation.
    Idle,
    /// For the attribute timeout, or not at all: the mount uses follower reads, or caching is off.
    Brief,
    /// Not at all, because the leader has not renewed the lease term.
    Lost {
        /// Time without a valid lease term, in milliseconds.
        since_ms: u64,
    },
}

/// Where the data of reads came from, since the process started. The fields are those of
/// `dfs_client::ReadStats`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadReport {
    /// Read requests sent to storage nodes.
    pub storage_requests: u64,
    /// Bytes received from storage nodes.
    pub storage_bytes: u64,
    /// Bytes read directly from replicas on this host.
    pub short_circuit_bytes: u64,
    /// Bytes found in the block cache in memory.
    pub memory_cache_hit_bytes: u64,
    /// Bytes not found in the block cache in memory.
    pub memory_cache_miss_bytes: u64,
    /// Bytes found in the disk cache.
    pub disk_cache_hit_bytes: u64,
    /// Bytes not found in the disk cache.
    pub disk_cache_miss_bytes: u64,
}

/// State of a mount's disk cache.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskCacheReport {
    /// The mount option `cache_dir`.
    pub dir: String,
    /// The mount option `cache_size`, in bytes.
    pub size_bytes: u64,
    /// Disk space in use, in bytes; 0 until the mount has locked and scanned the directory.
    pub used_bytes: u64,
    /// Number of chunks that are cached in whole or in part.
    pub chunks: u64,
    /// Number of I/O errors, timeouts and checksum mismatches since the process started.
    pub errors: u64,
    /// Why the cache currently serves no reads or accepts no new data.
    pub problem: Option<String>,
}

/// Progress of a [`WARMUP_REQUEST`]. Counts are totals of the connection.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WarmupResponse {
    /// Whether the mount is working, waiting for files, or has given up.
    pub state: WarmupState,
    /// Bytes of file content that have been processed.
    pub completed_bytes: u64,
    /// Bytes that were not cached yet, and have been added.
    pub fetched_bytes: u64,
    /// Files that the cluster does not have, because they are deleted or not committed yet.
    pub skipped_files: u64,
}

/// State of a warmup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WarmupState {
    /// Another response follows within a second.
    #[default]
    Working,
    /// All files that were sent are cached.
    Ready,
    /// The warmup has failed, and the mount closes the connection.
    Failed {
        /// The file that was being loaded, if any.
        ino: Option<u64>,
        /// The cause.
        error: String,
        /// What the user can do about the failure, if anything.
        hint: Option<String>,
    },
}

/// Selects the operations of a trace. An operation must meet all conditions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TraceFilter {
    /// Minimum duration, in microseconds.
    pub min_duration_us: u64,
    /// Process ids; empty for all.
    pub pids: Vec<u32>,
    /// Names of operations; empty for all.
    pub operations: Vec<String>,
}

/// A line that a mount sends after a [`TRACE_REQUEST`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TraceMessage {
    /// The mount records operations from now on, and waits for the filter.
    Ready {
        /// The names of all operations.
        operations: Vec<String>,
    },
    /// The mount cannot start a trace, and closes the connection.
    Refused {
        /// The cause.
        error: String,
    },
    /// An operation has completed.
    Operation(TracedOperation),
    /// Operations were discarded, before filtering, because the queue of the trace was full.
    Dropped {
        /// Number of operations since the previous such message.
        operations: u64,
    },
}

/// A completed operation. Paths are relative to the root of the mount, which is `.`, and bytes that
/// are not UTF-8 are replaced with U+FFFD. `<inode N>` replaces the part of a path that is unknown.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TracedOperation {
    /// Start of the operation, in nanoseconds since the Unix epoch.
    pub start_ns: i64,
    /// Time until the mount had the result, in microseconds.
    pub duration_us: u64,
    /// Id of the calling process; 0 if the kernel made the request itself or the mount cannot see
    /// the process.
    pub pid: u32,
    /// Name of the calling process, if known.
    pub process: Option<String>,
    /// Name of the operation, such as `read`.
    pub operation: String,
    /// The file or directory.
    pub path: String,
    /// The destination of `rename`, `link` or `copy_file_range`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The name of the extended attribute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub xattr: Option<String>,
    /// Position in the file, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// Bytes transferred or allocated (requested, after an error), or the new size for `setattr`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The symbolic errno, such as `ENOENT`; `None` on success.
    pub error: Option<String>,
}

/// An in-flight operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InflightOperation {
    /// Name of the operation, such as `read`.
    pub name: String,
    /// Inode of the operation.
    pub ino: u64,
    /// Id of the calling thread; 0 if there is none or it is unknown.
    pub pid: u32,
    /// Time since the operation started, in milliseconds.
    pub age_ms: u64,
}

/// An operation that failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastError {
    /// Name of the operation, such as `read`.
    pub operation: String,
    /// Inode of the operation.
    pub ino: u64,
    /// The error message.
    pub text: String,
    /// Time of the failure, seconds since the Unix epoch.
    pub at_s: u64,
}

/// Response to [`UPGRADE_REQUEST`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UpgradeResponse {
    /// Why the old process keeps serving the mount; `None` if it has exited.
    pub error: Option<String>,
}

/// Response to [`ABORT_REQUEST`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AbortResponse {
    /// Number of aborted operations.
    pub operations: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/root rw\n\
        40 22 0:42 / /m\\040x rw,relatime - fuse.dfs a:1,b:2:/c ro,user_id=0\n\
        41 22 0:43 / /n rw - fuse.dfs a:1 rw,user_id=0\n\
        42 22 0:44 / /n rw - tmpfs none rw\n";

    #[test]
    fn users_do_not_share_a_run_directory() {
        assert_eq!(run_dir(0), Path::new("/run/dfs"));
        // A session has a directory of its own, which does not depend on the argument.
        assert!(session_run_dir().is_some() || run_dir(1000) != run_dir(1001));
    }

    #[test]
    fn last_mount_on_a_path_is_visible() {
        let mounts = mount_table::parse(TABLE.as_bytes());
        let device_of = |path: &str| visible_device(&mounts, Path::new(path));
        assert!(device_of("/m x").is_some());
        assert_eq!(device_of("/n"), None, "a tmpfs hides the dfs mount");
        assert_eq!((device_of("/"), device_of("/o")), (None, None));
    }
}
