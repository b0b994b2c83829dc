//! The dfs mounts of this machine: those in the kernel's mount table, and the status protocol that each of them serves.
//!
//! A mount listens on a Unix socket in a run directory; the name contains the number of its device. A caller sends one
//! line, [`ASK_STATUS`], [`ASK_ABORT`] or [`ASK_UPGRADE`], and gets one line of JSON: a [`Report`], [`Aborted`] or
//! [`Upgraded`].

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use dfs_common::mount_table::{self, Mount};
use serde::{Deserialize, Serialize};

/// Requests a [`Report`].
pub const ASK_STATUS: &str = "status";
/// Ends all operations in flight with EIO.
pub const ASK_ABORT: &str = "abort";

/// Lets another process take over the mount, which runs the currently installed program.
pub const ASK_UPGRADE: &str = "upgrade";

/// A dfs mount in the kernel's mount table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mounted {
    /// Minor number of its device; the major number is 0. Part of the name of its socket, and the name of its directory
    /// in `/sys/fs/fuse/connections`.
    pub device: u32,
    /// The mount point.
    pub path: PathBuf,
    /// Metadata nodes, and the mounted directory of the cluster.
    pub source: String,
}

/// All dfs mounts in the order in which they were made, including those hidden by a later mount.
///
/// # Errors
/// The kernel's mount table cannot be read.
pub fn mounted() -> io::Result<Vec<Mounted>> {
    let mounts = mount_table::read()?
        .into_iter()
        .filter(|mount| mount.kind == mount_table::DFS);
    Ok(mounts
        .map(
            |Mount {
                 device: (_, device),
                 path,
                 source,
                 ..
             }| Mounted {
                device,
                path,
                source,
            },
        )
        .collect())
}

/// Minor device number of the dfs mount that is visible at `path` (absolute, without symbolic links); `None` if
/// something else is visible there.
///
/// # Errors
/// The kernel's mount table cannot be read.
pub fn seen_at(path: &Path) -> io::Result<Option<u32>> {
    Ok(find(&mount_table::read()?, path))
}

/// Of several mounts on the same path, the last one is visible.
fn find(mounts: &[Mount], wanted: &Path) -> Option<u32> {
    let last = mounts.iter().rfind(|mount| mount.path == wanted);
    last.filter(|mount| mount.kind == mount_table::DFS)
        .map(|mount| mount.device.1)
}

/// The default directory for the sockets of mounts: `/run/dfs` for root, for other users a directory of their login
/// session.
#[must_use]
pub fn run_dir(is_root: bool) -> PathBuf {
    match env::var_os("XDG_RUNTIME_DIR") {
        Some(dir) if !is_root && !dir.is_empty() => PathBuf::from(dir).join("dfs"),
        _ if is_root => PathBuf::from("/run/dfs"),
        _ => env::temp_dir().join("dfs-run"),
    }
}

/// All directories that may contain sockets of mounts on this machine.
#[must_use]
pub fn run_dirs() -> Vec<PathBuf> {
    let mut dirs = vec![
        run_dir(true),
        run_dir(false),
        env::temp_dir().join("dfs-run"),
    ];
    let users = fs::read_dir("/run/user").into_iter().flatten().flatten();
    dirs.extend(users.map(|user| user.path().join("dfs")));
    dirs.sort_unstable();
    dirs.dedup();
    dirs
}

/// Path of the socket of the mount on `device`.
#[must_use]
pub fn socket(run_dir: &Path, device: u32) -> PathBuf {
    run_dir.join(format!("mount-{device}.sock"))
}

/// Status of a mount.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// Version of the program.
    pub version: String,
    /// Id of the process that serves the mount.
    pub pid: u32,
    /// Seconds since this process started to serve the mount.
    pub age_s: u64,
    /// Whether a supervisor starts another process if this one dies.
    #[serde(default)]
    pub is_supervised: bool,
    /// Number of processes that served the mount before this one.
    #[serde(default)]
    pub predecessors: u64,
    /// Whether the process is storing what programs have written, so that another process can take over.
    #[serde(default)]
    pub is_handing_over: bool,
    /// Why the last upgrade failed, if the old program had to continue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade_refused: Option<String>,
    /// Why the process writes no log, if it was told to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_error: Option<String>,
    /// Whether a metadata leader has answered just now.
    pub is_reachable: bool,
    /// The error, if no leader has answered.
    pub unreachable: Option<String>,
    /// Operations that wait, the oldest first; at most 1000.
    pub operations: Vec<Operation>,
    /// Number of waiting operations.
    pub operations_waiting: u64,
    /// Bytes of the memory budget in use.
    pub memory_used_bytes: u64,
    /// Highest use of the memory budget so far, bytes.
    pub memory_peak_bytes: u64,
    /// Size of the memory budget, bytes.
    pub memory_max_bytes: u64,
    /// Operations since the process started.
    pub requests: u64,
    /// Operations that were refused for ordinary reasons, like a name that does not exist.
    pub refused: u64,
    /// Operations that failed.
    pub failed: u64,
    /// The last failed operation.
    pub last_error: Option<Trouble>,
    /// How long the kernel may cache names and attributes.
    pub cache: Cache,
}

/// How long the kernel may cache names and attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cache {
    /// For long, because the cluster reports the changes made by others.
    Leased,
    /// No longer than the option `cache` says: the kernel cannot drop all names at once, or must not because other mounts
    /// depend on them; caching is off; or the cluster has not reported any changes yet.
    Brief,
    /// No longer than the option `cache` says, because the cluster has stopped reporting changes. Everything older was
    /// dropped.
    Lost {
        /// Time since the last report, milliseconds.
        since_ms: u64,
    },
}

/// An operation that waits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Operation {
    /// Name of the operation, like `read`.
    pub name: String,
    /// Inode of the operation.
    pub ino: u64,
    /// Thread that waits for the answer; 0 if there is none or it is unknown.
    pub pid: u32,
    /// Waiting time so far, milliseconds.
    pub age_ms: u64,
}

/// An operation that failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Trouble {
    /// Name of the operation, like `read`.
    pub operation: String,
    /// Inode of the operation.
    pub ino: u64,
    /// The error.
    pub text: String,
    /// Time of the failure, seconds since the Unix epoch.
    pub at_s: u64,
}

/// Answer to [`ASK_UPGRADE`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Upgraded {
    /// Why this process continues to serve the mount; `None` if it has ended.
    pub refused: Option<String>,
}

/// Answer to [`ASK_ABORT`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Aborted {
    /// Number of operations that were ended.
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
    fn what_is_mounted_last_is_what_is_seen() {
        let mounts = mount_table::parse(TABLE.as_bytes());
        let seen = |path: &str| find(&mounts, Path::new(path));
        assert!(seen("/m x").is_some());
        assert_eq!(seen("/n"), None, "something else is mounted over it");
        assert_eq!((seen("/"), seen("/o")), (None, None));
    }
}
