//! Unprivileged mounting through the set-user-ID helper fusermount3, which returns the device
//! descriptor.
//!
//! Protocol (libfuse, `util/fusermount.c`): the environment variable `_FUSE_COMMFD` names a socket
//! descriptor. On success the helper sends one byte over it, with the descriptor as ancillary data.
//! On failure it closes the socket and writes the error to stderr.

use std::{
    io,
    os::{
        fd::{AsFd as _, AsRawFd as _, OwnedFd, RawFd},
        unix::{net::UnixStream, process::CommandExt as _},
    },
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context as _, anyhow, bail};

use super::request::MountRequest;
use crate::channel::receive_with_descriptors;

const PROGRAMS: [&str; 2] = ["fusermount3", "fusermount"];

fn not_installed() -> anyhow::Error {
    anyhow!(
        "fusermount3 is not installed, and only root can mount without it; install the package fuse3"
    )
}

/// Mounts, and returns the descriptor of the device.
///
/// # Errors
/// fusermount3 is not installed or fails; the message contains its output.
pub(super) fn attach(request: &MountRequest) -> anyhow::Result<OwnedFd> {
    let options = request.option_text()?;
    for program in PROGRAMS {
        let (ours, theirs) =
            UnixStream::pair().context("cannot create a socket for fusermount3")?;
        let socket_fd = theirs.as_raw_fd();
        let mut command = Command::new(program);
        command
            .arg("-o")
            .arg(&options)
            .arg("--")
            .arg(&request.mountpoint);
        command
            .env("_FUSE_COMMFD", socket_fd.to_string())
            .stdin(Stdio::null())
            .stderr(Stdio::piped());
        // SAFETY: between fork and exec only fcntl(2) is called, which is async-signal-safe.
        unsafe { command.pre_exec(move || keep_across_exec(socket_fd)) };
        let child = match command.spawn() {
            Ok(child) => child,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error).with_context(|| format!("cannot run {program}")),
        };
        drop(theirs);
        let device = receive_descriptor(&ours);
        let output = child
            .wait_with_output()
            .with_context(|| format!("cannot wait for {program}"))?;
        return match device {
            Ok(Some(device)) => Ok(device),
            Ok(None) => Err(helper_error(
                program,
                &String::from_utf8_lossy(&output.stderr),
            )),
            Err(error) => Err(error)
                .with_context(|| format!("cannot receive the device descriptor from {program}")),
        };
    }
    Err(not_installed())
}

fn helper_error(program: &str, stderr: &str) -> anyhow::Error {
    let stderr = stderr.trim();
    if stderr.contains("user_allow_other") {
        return anyhow!(
            "{stderr}: add the line user_allow_other to /etc/fuse.conf, or remove allow_other"
        );
    }
    if stderr.contains("Operation not permitted") {
        return anyhow!(
            "{stderr}: {program} must be set-user-id root (chmod u+s), or mount as root"
        );
    }
    if stderr.contains("/dev/fuse") {
        return anyhow!("{stderr}: let users open it (chmod 666 /dev/fuse), or mount as root");
    }
    anyhow!(
        "{}",
        if stderr.is_empty() {
            format!("{program} failed without an error message")
        } else {
            stderr.to_owned()
        }
    )
}

/// Unmounts, lazily if the mount is busy.
///
/// # Errors
/// fusermount3 is not installed or fails.
pub(super) fn detach(mountpoint: &Path) -> anyhow::Result<()> {
    for program in PROGRAMS {
        for flags in [&["-u"][..], &["-u", "-z"]] {
            match Command::new(program)
                .args(flags)
                .arg("--")
                .arg(mountpoint)
                .stdin(Stdio::null())
                .output()
            {
                Ok(output) if output.status.success() => return Ok(()),
                Ok(output) if flags.len() == 2 => {
                    bail!(
                        "{}",
                        helper_error(program, &String::from_utf8_lossy(&output.stderr))
                    )
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error).with_context(|| format!("cannot run {program}")),
            }
        }
    }
    Err(not_installed())
}

fn keep_across_exec(descriptor: RawFd) -> io::Result<()> {
    // SAFETY: fcntl(2) on a descriptor that the parent keeps open until after the fork.
    let outcome = unsafe { libc::fcntl(descriptor, libc::F_SETFD, 0) };
    if outcome == -1 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

/// Receives the descriptor; `None` if the socket was closed without one.
fn receive_descriptor(socket: &UnixStream) -> io::Result<Option<OwnedFd>> {
    let (length, mut descriptors) = receive_with_descriptors(socket.as_fd(), &mut [0])?;
    if length == 0 {
        return Ok(None);
    }
    match descriptors.pop() {
        Some(descriptor) => Ok(Some(descriptor)),
        None => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the message contains no descriptor",
        )),
    }
}
