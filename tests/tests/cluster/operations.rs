//! The operations of the FUSE protocol as seen by programs: effects, errors, and limits of the
//! arguments. There is one module per operation, named after it.

mod access;
mod copy_file_range;
mod create;
mod destroy;
mod fallocate;
mod flock;
mod flush;
mod forget;
mod fsync;
mod fsyncdir;
mod getattr;
mod getlk;
mod getxattr;
mod init;
mod interrupt;
mod ioctl;
mod link;
mod listxattr;
mod lookup;
mod lseek;
mod mkdir;
mod mknod;
mod open;
mod opendir;
mod poll;
mod read;
mod readdir;
mod readdirplus;
mod readlink;
mod release;
mod releasedir;
mod removexattr;
mod rename;
mod rmdir;
mod setattr;
mod setlk;
mod setxattr;
mod statfs;
mod statx;
mod symlink;
mod syncfs;
mod tmpfile;
mod unlink;
mod write;

use std::{
    fmt::Debug,
    os::fd::OwnedFd,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Output, Stdio},
};

use anyhow::{Context, Result, bail};
use dfs_tests::{Cluster, Mount};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

/// A user and group id other than those of root and of the owner.
const OTHER_USER_ID: u32 = 4711;

/// A cluster with one mount. It makes no background commits, so tests decide when data is committed.
fn start_with_mount() -> Result<(Cluster, Mount)> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount_with("commit_interval=0")?;
    Ok((cluster, mount))
}

/// Checks that an operation failed with `errno`.
fn ensure_errno<T: Debug>(errno: Errno, outcome: rustix::io::Result<T>) -> Result<()> {
    match outcome {
        Err(found) if found == errno => Ok(()),
        other => bail!("{other:?} instead of {errno:?}"),
    }
}

/// Opens a file. If this creates the file, its mode is 0644.
fn open(path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o644))
}

/// Creates a file with this content and commits it.
fn write_file(path: &Path, content: &[u8]) -> Result<()> {
    dfs_tests::files::write(path, content).with_context(|| path.display().to_string())
}

/// Writes all of `content` at `offset` with pwrite(2).
fn write_all(file: &OwnedFd, content: &[u8], offset: u64) -> Result<()> {
    let mut done = 0;
    while done < content.len() {
        done += rustix::io::pwrite(file, &content[done..], offset + done as u64)?;
    }
    Ok(())
}

/// Reads the whole content of an open file from its start.
fn read_content(file: &OwnedFd) -> Result<Vec<u8>> {
    let mut all = Vec::new();
    let mut piece = vec![0; 1 << 20];
    loop {
        match rustix::io::pread(file, &mut piece[..], all.len() as u64)? {
            0 => return Ok(all),
            count => all.extend_from_slice(&piece[..count]),
        }
    }
}

/// Starts a shell script that runs once `wait_with_output` closes its input.
///
/// Call this before opening a file for writing. A process started later would close its inherited
/// descriptor and thereby commit the file.
fn start_gated_script(script: &str, paths: &[&Path]) -> Result<Child> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", &format!("read -r _; {script}"), "sh"])
        .args(paths);
    Ok(shell
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?)
}

/// Runs a shell script, which receives `path` as `$1`, as a user who owns nothing.
fn as_other_user(script: &str, path: &Path) -> Result<Output> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", script, "sh"])
        .arg(path)
        .uid(OTHER_USER_ID)
        .gid(OTHER_USER_ID)
        .current_dir("/");
    shell.output().context("sh")
}

/// Checks that a script fails when an unprivileged user runs it, and that its output contains
/// `message`.
fn ensure_denied_to_other_user(message: &str, script: &str, path: &Path) -> Result<()> {
    let output = as_other_user(script, path)?;
    let output_text = String::from_utf8_lossy(&output.stderr);
    if output.status.success() || !output_text.contains(message) {
        bail!(
            "{script}: {}, {output_text:?} instead of {message:?}",
            output.status
        );
    }
    Ok(())
}
