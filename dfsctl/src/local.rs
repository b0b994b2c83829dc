//! Programs, files and mounts of this machine.

use std::{
    env,
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use dfs_admin_views::{error::CliError, format::quote_path};
use dfs_mount_control::protocol as mount_control;
use dfs_process::mount_table::Mount;
use rustix::mount::UnmountFlags;

/// The names of the mount program. mount(8) requires the name `mount.dfs`, but Cargo cannot build a
/// program with a dot in its name, and so builds `mount-dfs`.
pub(crate) const MOUNT_PROGRAMS: [&str; 2] = ["mount.dfs", "mount-dfs"];
/// The names of the helper with which unprivileged users mount and unmount.
pub(crate) const FUSERMOUNT_PROGRAMS: [&str; 2] = ["fusermount3", "fusermount"];

/// Returns a function that reports an error as `cannot ACTION PATH: ERROR`.
pub(crate) fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> CliError {
    move |error| CliError::io(format!("cannot {action} {}", quote_path(path)), &error)
}

/// Returns the directory that contains dfsctl.
pub(crate) fn program_dir() -> Option<PathBuf> {
    Some(env::current_exe().ok()?.parent()?.to_owned())
}

/// Finds a program by one of its names, next to dfsctl or in `PATH`.
pub(crate) fn find_program(names: &[&str]) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let directories = program_dir().into_iter().chain(env::split_paths(&path));
    directories
        .flat_map(|dir| names.iter().map(move |name| dir.join(name)))
        .find(|path| is_executable(path))
}

fn is_executable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// Returns the text of `file` after the offset `start`, but only the complete lines within its last
/// `bytes_max` bytes.
pub(crate) fn read_tail(mut file: File, start: u64, bytes_max: u64) -> io::Result<String> {
    let offset = start.max(file.metadata()?.len().saturating_sub(bytes_max));
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    if offset == start {
        return Ok(text.into_owned());
    }
    let lines = text.split_once('\n').map_or("", |(_, rest)| rest);
    Ok(lines.to_owned())
}

/// Whether `path` is on a tmpfs.
pub(crate) fn is_tmpfs(path: &Path) -> bool {
    let stats = rustix::fs::statfs(path);
    stats.is_ok_and(|stats| i128::from(stats.f_type) == i128::from(libc::TMPFS_MAGIC))
}

/// Lists the dfs mounts in mount order, without accessing them.
pub(crate) fn dfs_mounts() -> Result<Vec<Mount>, CliError> {
    mount_control::list_mounts()
        .map_err(|error| CliError::io("cannot read the mount table", &error))
}

/// Returns the dfs mount that contains the files whose `st_dev` is `device`.
pub(crate) fn dfs_mount_of(device: u64) -> Result<Option<Mount>, CliError> {
    let mut mounts = dfs_mounts()?.into_iter();
    Ok(mounts.find(|mount| libc::makedev(mount.device.0, mount.device.1) == device))
}

/// Unmounts lazily, which works even if files are open or the process of the mount hangs.
pub(crate) fn detach_mount(point: &Path) -> Result<(), CliError> {
    let Err(error) = rustix::mount::unmount(point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)
    else {
        return Ok(());
    };
    let is_detached = find_program(&FUSERMOUNT_PROGRAMS).is_some_and(|program| {
        let mut command = Command::new(program);
        command.args(["-uz", "--"]).arg(point).stdin(Stdio::null());
        command.output().is_ok_and(|output| output.status.success())
    });
    if is_detached {
        return Ok(());
    }
    let hint = format!("run `umount -l {}` as root", quote_path(point));
    Err(failed("unmount", point)(error.into()).hint(hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_omits_earlier_text_and_partial_lines() {
        let log = tempfile::NamedTempFile::new().expect("creates a file");
        fs::write(&log, "old\nnew 1\nnew 2\n").expect("writes");
        let tail = |start, bytes_max| {
            read_tail(log.reopen().expect("opens"), start, bytes_max).expect("reads")
        };
        assert_eq!(tail(4, 100), "new 1\nnew 2\n");
        assert_eq!(tail(0, 8), "new 2\n");
    }
}
