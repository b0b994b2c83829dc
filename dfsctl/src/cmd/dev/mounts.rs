//! Finds mounts and removes those whose process died.
//!
//! To learn what is mounted, this module reads the kernel's mount table instead of accessing the
//! mount: a stat fails with ENOTCONN if the process of the mount is dead, and hangs if that process
//! hangs.

use std::{fs, io, path::Path, sync::mpsc, thread, time::Duration};

use dfs_admin_views::error::CliError;
use dfs_process::mount_table::{self, Mount};
use rustix::io::Errno;

use crate::{
    local::{detach_mount, failed},
    output::Output,
};

/// How long a mount may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The topmost mount at `point`.
fn mount_at(point: &Path) -> Result<Option<Mount>, CliError> {
    let table = mount_table::read().map_err(failed("read", Path::new(mount_table::TABLE)))?;
    Ok(table.into_iter().rfind(|mount| mount.path == point))
}

/// Whether a dfs file system is mounted at `point`.
pub(super) fn is_mounted(point: &Path) -> Result<bool, CliError> {
    Ok(mount_at(point)?.is_some_and(|mount| mount.is_dfs()))
}

/// Whether the file system at `point` responds.
pub(super) fn responds(point: &Path) -> bool {
    run_with_timeout(point, |point| fs::metadata(point).is_ok())
}

/// Whether the process of the mount at `point` has exited. Returns `false` if the mount does not
/// respond, because its process may still exist.
fn is_dead(point: &Path) -> bool {
    // Unlike stat, statfs is never served from the kernel's cache.
    run_with_timeout(point, |point| {
        rustix::fs::statfs(point).is_err_and(|error| error == Errno::NOTCONN)
    })
}

/// Runs `check` in a thread, because it may block forever. Returns `false` after
/// [`RESPONSE_TIMEOUT`].
fn run_with_timeout(point: &Path, check: fn(&Path) -> bool) -> bool {
    let (sender, receiver) = mpsc::channel();
    let point = point.to_owned();
    // The thread may hang in the kernel, so it is not joined. It ends with the process.
    thread::spawn(move || sender.send(check(&point)));
    receiver.recv_timeout(RESPONSE_TIMEOUT).unwrap_or(false)
}

/// Unmounts the dead dfs mounts at `point`, and returns whether there were any. A live mount stays,
/// because it may belong to another cluster.
pub(super) fn detach_dead(point: &Path) -> Result<bool, CliError> {
    let mut has_detached = false;
    while is_mounted(point)? && is_dead(point) {
        detach_mount(point)?;
        has_detached = true;
    }
    Ok(has_detached)
}

/// Creates the mount point, and makes sure that nothing is mounted there.
pub(super) fn prepare_mount_point(point: &Path, out: Output) -> Result<(), CliError> {
    let path = point.display();
    if detach_dead(point)? {
        out.note(format!("unmounted {path}, whose process has died"));
    }
    if let Some(other) = mount_at(point)? {
        let message = if other.is_dfs() {
            format!("another cluster is mounted at {path}")
        } else {
            format!("{path} has another file system mounted ({})", other.kind)
        };
        let hint = format!("run `umount {path}`, or choose another --mount");
        return Err(CliError::local(message).hint(hint));
    }
    match fs::create_dir_all(point) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            Err(CliError::usage(format!("{path} is not a directory")))
        }
        created => created.map_err(failed("create the mount point", point)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_is_a_live_mount() {
        let root = Path::new("/");
        assert!(mount_at(root).expect("reads").is_some());
        assert!(responds(root) && !is_dead(root));
    }
}
