//! The record of one traced request.

use std::{fs, time::Duration};

use dfs_mount_control::protocol::TraceFilter;
use dfs_os::clock::unix_now_ns;
use dfs_types::InodeId;

/// An inode, or a name in a directory.
#[derive(Clone, Debug)]
pub(crate) struct TracedPath {
    pub(crate) ino: InodeId,
    pub(crate) name: Option<Vec<u8>>,
}

/// A request as the FUSE adapter sees it, with inode numbers instead of paths.
#[derive(Clone, Debug)]
pub(crate) struct TraceEvent {
    pub(crate) operation: &'static str,
    pub(crate) start_ns: i64,
    pub(crate) duration: Duration,
    pub(crate) pid: u32,
    pub(crate) process: Option<String>,
    pub(crate) path: TracedPath,
    pub(crate) target: Option<TracedPath>,
    pub(crate) xattr: Option<Vec<u8>>,
    pub(crate) offset: Option<u64>,
    pub(crate) size: Option<u64>,
    /// The inode to which the request has resolved `path`, or that it has created there.
    pub(crate) entry: Option<InodeId>,
    pub(crate) errno: Option<i32>,
}

impl TraceEvent {
    /// Starts the record of a request from `thread`. The process is identified now, while it waits
    /// for the reply: afterwards it may exit or execute another program.
    pub(crate) fn begin(operation: &'static str, ino: InodeId, thread: u32) -> Self {
        let pid = process_of(thread);
        Self {
            operation,
            pid: pid.unwrap_or(thread),
            process: pid.and_then(process_name),
            start_ns: unix_now_ns(),
            duration: Duration::ZERO,
            path: TracedPath { ino, name: None },
            target: None,
            xattr: None,
            offset: None,
            size: None,
            entry: None,
            errno: None,
        }
    }

    pub(super) fn duration_us(&self) -> u64 {
        u64::try_from(self.duration.as_micros()).unwrap_or(u64::MAX)
    }

    pub(super) fn matches(&self, filter: &TraceFilter) -> bool {
        self.duration_us() >= filter.min_duration_us
            && (filter.pids.is_empty() || filter.pids.contains(&self.pid))
            && (filter.operations.is_empty()
                || filter.operations.iter().any(|name| name == self.operation))
    }
}

/// Returns the process that contains `thread`, unless `/proc` does not show it.
///
/// This reads `status`, and [`process_name`] reads `comm`. Unlike some other files in `/proc`, they
/// take no lock that the thread may hold while it waits for a FUSE reply.
fn process_of(thread: u32) -> Option<u32> {
    // The procfs crate parses all fields, which is too slow for every request.
    let status = fs::read(format!("/proc/{thread}/status")).ok()?;
    let mut lines = status.split(|byte| *byte == b'\n');
    let field = lines.find_map(|line| line.strip_prefix(b"Tgid:"))?;
    str::from_utf8(field).ok()?.trim().parse().ok()
}

fn process_name(pid: u32) -> Option<String> {
    let line = fs::read(format!("/proc/{pid}/comm")).ok()?;
    Some(String::from_utf8_lossy(line.strip_suffix(b"\n")?).into_owned())
}

pub(super) fn errno_name(errno: i32) -> String {
    macro_rules! name_among {
        ($($name:ident)*) => {
            match errno {
                $(libc::$name => stringify!($name).to_owned(),)*
                _ => format!("errno {errno}"),
            }
        };
    }
    name_among!(
        E2BIG EACCES EAGAIN EBADF EBUSY EDEADLK EDQUOT EEXIST EFBIG EINTR EINVAL EIO EISDIR ELOOP
        EMLINK ENAMETOOLONG ENODATA ENOENT ENOLCK ENOMEM ENOSPC ENOTDIR ENOTEMPTY ENXIO EOPNOTSUPP
        EPERM ERANGE EROFS ESTALE ETIMEDOUT ETXTBSY EXDEV
    )
}
