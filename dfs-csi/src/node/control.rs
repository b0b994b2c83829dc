//! A blocking client of a mount's control socket.

use std::{
    io::{self, Read as _, Write as _},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use dfs_control::mount_control::{
    self, MountStatus, STATUS_REQUEST, UPGRADE_REQUEST, UpgradeResponse,
};
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with,
    sockopt::{Timeout, set_socket_timeout},
};
use serde::de::DeserializeOwned;

/// Longer than the mount's own probe of the cluster, which takes up to one second.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for each of the two steps of an upgrade: committing dirty data, and the takeover.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of an upgrade request.
pub(super) enum UpgradeOutcome {
    /// A process with the installed program serves the mount.
    Upgraded(Box<MountStatus>),
    /// The old process continues, for a reason that may be temporary.
    Rejected(String),
    /// The installed program could not take over, and the previous one was restarted.
    RolledBack(String),
}

/// The control socket of one mount.
pub(super) struct ControlSocket {
    path: PathBuf,
}

impl ControlSocket {
    /// `device` is the minor device number of the mount.
    pub(super) fn new(run_dir: &Path, device: u32) -> Self {
        Self {
            path: mount_control::socket(run_dir, device),
        }
    }

    /// Returns the status of the mount. Retries briefly, because no process listens during a mount
    /// takeover or just after mounting.
    pub(super) fn status(&self) -> anyhow::Result<MountStatus> {
        let deadline = Instant::now() + STATUS_TIMEOUT;
        loop {
            match self.request(STATUS_REQUEST, STATUS_TIMEOUT) {
                Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
                response => return response.context("mount.dfs does not respond"),
            }
        }
    }

    /// Asks the FUSE server to hand the mount over to the installed program, and waits for that.
    pub(super) fn upgrade(&self, server_pid: u32) -> anyhow::Result<UpgradeOutcome> {
        let response: UpgradeResponse = self
            .request(UPGRADE_REQUEST, UPGRADE_TIMEOUT)
            .context("mount.dfs does not respond to the upgrade request")?;
        if let Some(reason) = response.error {
            return Ok(UpgradeOutcome::Rejected(reason));
        }
        let deadline = Instant::now() + UPGRADE_TIMEOUT;
        while Instant::now() < deadline {
            if let Ok(mut status) = self.status()
                && status.pid != server_pid
            {
                return Ok(match status.upgrade_error.take() {
                    Some(reason) => UpgradeOutcome::RolledBack(reason),
                    None => UpgradeOutcome::Upgraded(Box::new(status)),
                });
            }
            thread::sleep(POLL_INTERVAL);
        }
        anyhow::bail!("no process has taken over the mount within {UPGRADE_TIMEOUT:?}")
    }

    fn request<T: DeserializeOwned>(&self, request: &str, timeout: Duration) -> io::Result<T> {
        let socket = socket_with(
            AddressFamily::UNIX,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        // The send timeout also bounds connect(2), which blocks once the backlog of a stopped
        // process is full.
        set_socket_timeout(&socket, Timeout::Send, Some(timeout))?;
        set_socket_timeout(&socket, Timeout::Recv, Some(timeout))?;
        connect(&socket, &SocketAddrUnix::new(&self.path)?)?;

        let mut stream = UnixStream::from(socket);
        stream.write_all(format!("{request}\n").as_bytes())?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        Ok(serde_json::from_slice(&response)?)
    }
}
