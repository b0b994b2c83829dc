//! Finds the dfs processes of this machine in `/proc`.
//!
//! Processes in other PID namespaces are ignored, because their paths refer to the file system of
//! their container.

use std::{collections::HashMap, ffi::OsString, fs, io, path::PathBuf};

use dfs_types::credential::Role;
use procfs::process::{FDTarget, LimitValue, Process};

/// A running `dfs-meta`, `dfs-storage` or `mount.dfs`.
#[derive(Clone, Debug)]
pub(super) struct LocalProcess {
    pub(super) pid: i32,
    /// `Meta`, `Storage`, or `Client` for a mount.
    pub(super) role: Role,
    /// The command line, without the program name.
    pub(super) arguments: Vec<String>,
    /// The variables that start with `DFS_`; empty if the process belongs to another user.
    pub(super) environment: HashMap<String, String>,
    /// Empty if the process belongs to another user.
    pub(super) working_dir: PathBuf,
    /// The soft limit on open files; `None` if it is unlimited or unknown.
    pub(super) open_file_limit: Option<u64>,
    /// `None` if the process belongs to another user.
    pub(super) open_files: Option<u64>,
    /// The real user id.
    pub(super) uid: u32,
    /// The files that the process logs to. Its user controls what these paths resolve to.
    pub(super) logs: Vec<PathBuf>,
}

impl LocalProcess {
    /// Returns the program name and the pid, as in `dfs-meta[71]`.
    pub(super) fn label(&self) -> String {
        match self.role {
            Role::Meta | Role::Storage | Role::S3 => format!("dfs-{}[{}]", self.role, self.pid),
            Role::Client | Role::Admin | Role::Mirror => format!("mount.dfs[{}]", self.pid),
        }
    }
}

/// Lists the processes by pid. Blocks.
pub(super) fn find() -> io::Result<Vec<LocalProcess>> {
    let all = procfs::process::all_processes().map_err(io::Error::other)?;
    Ok(all
        .flatten()
        .filter_map(|process| inspect(&process))
        .collect())
}

/// Returns `None` for other programs, and for a process that has exited in the meantime.
fn inspect(process: &Process) -> Option<LocalProcess> {
    // The name is checked first, because reading the command line of a process blocks while that
    // process has a page fault on a hung mount.
    let status = process.status().ok()?;
    let role = match status.name.as_str() {
        "dfs-meta" => Role::Meta,
        "dfs-storage" => Role::Storage,
        "mount.dfs" => Role::Client,
        _ => return None,
    };
    if status.nspid.is_some_and(|pids| pids.len() > 1) {
        return None;
    }
    let arguments = process.cmdline().ok()?.get(1..)?.to_vec();
    let environment = process.environ().unwrap_or_default();
    let limit = process
        .limits()
        .ok()
        .map(|limits| limits.max_open_files.soft_limit);
    Some(LocalProcess {
        pid: process.pid(),
        role,
        arguments,
        environment: dfs_variables(environment),
        working_dir: process.cwd().unwrap_or_default(),
        open_file_limit: match limit {
            Some(LimitValue::Value(limit)) => Some(limit),
            Some(LimitValue::Unlimited) | None => None,
        },
        open_files: process.fd_count().ok().map(|count| count as u64),
        uid: status.ruid,
        logs: find_logs(process, role),
    })
}

fn dfs_variables(environment: HashMap<OsString, OsString>) -> HashMap<String, String> {
    environment
        .into_iter()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with("DFS_"))
        .collect()
}

/// Finds the logs among the files that the process has open for writing.
fn find_logs(process: &Process, role: Role) -> Vec<PathBuf> {
    let descriptors = match role {
        // The only file that a mount appends to is its `log_file`.
        Role::Client => process.fd().into_iter().flatten().flatten().collect(),
        _ => Vec::from_iter(process.fd_from_fd(libc::STDERR_FILENO)),
    };
    let mut logs = Vec::new();
    for descriptor in descriptors {
        let FDTarget::Path(path) = descriptor.target else {
            continue;
        };
        let flags = open_flags(process.pid(), descriptor.fd).unwrap_or(libc::O_RDONLY);
        let is_log = descriptor.fd == libc::STDERR_FILENO || flags & libc::O_APPEND != 0;
        let is_device = path.starts_with("/dev") && !path.starts_with("/dev/shm");
        if is_log && flags & libc::O_ACCMODE != libc::O_RDONLY && !is_device {
            logs.push(path);
        }
    }
    logs
}

/// Returns the flags of an open file; see proc_pid_fdinfo(5).
fn open_flags(pid: i32, fd: i32) -> Option<i32> {
    let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")).ok()?;
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
    i32::from_str_radix(flags.trim(), 8).ok()
}
