//! The client of a mount's control socket. [`protocol`] describes the protocol.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::UnixStream,
    time::{Instant, sleep, timeout},
};

use crate::protocol::{
    self, ABORT_REQUEST, AbortResponse, MountStatus, STATUS_REQUEST, UPGRADE_REQUEST,
    UpgradeResponse,
};

/// Timeout of a request. The mount itself waits up to one second for the cluster. If its process
/// has died, a new one usually takes over within milliseconds.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of each of the two steps of an upgrade: committing dirty data, and the takeover.
pub const UPGRADE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks whether a new process has taken over a mount.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a mount has not responded.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The process exists but does not respond. Contains its id, if that is known.
    #[error("the mount process does not respond")]
    Unresponsive(Option<u32>),
    /// The process has exited.
    #[error("the mount process has exited")]
    Exited,
    /// None of the run directories has a socket for the mount.
    #[error("cannot find the control socket of the mount")]
    NoSocket,
    /// The socket cannot be used, for example because it belongs to another user.
    #[error("cannot use the control socket {}: {source}", path.display())]
    Socket {
        /// The socket.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

impl ControlError {
    fn from_io(path: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::UnexpectedEof => Self::Exited,
            _ => Self::Socket {
                path: path.to_owned(),
                source,
            },
        }
    }
}

/// The result of [`ControlSocket::upgrade`].
#[derive(Debug)]
pub enum UpgradeOutcome {
    /// A process with the installed program serves the mount.
    Upgraded(Box<MountStatus>),
    /// The old process continues, for a reason that may be temporary.
    Rejected(String),
    /// The installed program could not take over, and the previous one was restarted.
    RolledBack {
        /// The process that serves the mount now.
        pid: u32,
        /// The cause.
        reason: String,
    },
    /// The old process has exited, and no other has responded within [`UPGRADE_TIMEOUT`].
    NoSuccessor,
}

/// The control socket of one mount.
#[derive(Clone, Debug)]
pub struct ControlSocket {
    /// The paths that the socket may have.
    candidates: Vec<PathBuf>,
}

impl ControlSocket {
    /// Locates the socket of the mount with the minor device number `device`, in `run_dir` or else
    /// in the default run directories of all users.
    #[must_use]
    pub fn new(run_dir: Option<&Path>, device: u32) -> Self {
        let dirs = run_dir.map_or_else(protocol::run_dirs, |dir| vec![dir.to_owned()]);
        let candidates = dirs.iter().map(|dir| protocol::socket(dir, device));
        Self {
            candidates: candidates.collect(),
        }
    }

    /// Connects and sends the line `request`.
    ///
    /// # Errors
    /// No process accepts the connection.
    pub async fn open(&self, request: &str) -> Result<ControlConnection, ControlError> {
        let mut failure = ControlError::NoSocket;
        for path in &self.candidates {
            match UnixStream::connect(path).await {
                Ok(stream) => {
                    let mut connection = ControlConnection {
                        path: path.clone(),
                        lines: BufReader::new(stream).lines(),
                    };
                    connection.send_line(request).await?;
                    return Ok(connection);
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => failure = ControlError::from_io(path, error),
            }
        }
        Err(failure)
    }

    /// Returns the status of the mount.
    ///
    /// # Errors
    /// The mount has not responded within [`RESPONSE_TIMEOUT`].
    pub async fn status(&self) -> Result<MountStatus, ControlError> {
        self.request(STATUS_REQUEST, RESPONSE_TIMEOUT).await
    }

    /// Polls until the mount responds with a status that satisfies `is_expected`. Returns `None` if
    /// that takes longer than `limit`.
    pub async fn wait_for_status(
        &self,
        limit: Duration,
        is_expected: impl Fn(&MountStatus) -> bool,
    ) -> Option<MountStatus> {
        let poll = async {
            loop {
                match self.status().await {
                    Ok(status) if is_expected(&status) => return status,
                    Ok(_) | Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        };
        timeout(limit, poll).await.ok()
    }

    /// Fails all in-flight operations with EIO, and returns their number.
    ///
    /// # Errors
    /// The mount has not responded within [`RESPONSE_TIMEOUT`].
    pub async fn abort(&self) -> Result<u64, ControlError> {
        let response: AbortResponse = self.request(ABORT_REQUEST, RESPONSE_TIMEOUT).await?;
        Ok(response.operations)
    }

    /// Asks the process `pid` to hand the mount over to the installed program, and waits for that.
    ///
    /// # Errors
    /// The process has not responded within [`UPGRADE_TIMEOUT`]. It may still be committing files.
    pub async fn upgrade(&self, pid: u32) -> Result<UpgradeOutcome, ControlError> {
        let response: UpgradeResponse = self.request(UPGRADE_REQUEST, UPGRADE_TIMEOUT).await?;
        if let Some(reason) = response.error {
            return Ok(UpgradeOutcome::Rejected(reason));
        }
        let successor = self.wait_for_status(UPGRADE_TIMEOUT, |status| status.pid != pid);
        Ok(match successor.await {
            None => UpgradeOutcome::NoSuccessor,
            Some(MountStatus {
                pid,
                upgrade_error: Some(reason),
                ..
            }) => UpgradeOutcome::RolledBack { pid, reason },
            Some(status) => UpgradeOutcome::Upgraded(Box::new(status)),
        })
    }

    /// Sends a request that has one response. If the mount process has exited, waits for its
    /// successor.
    async fn request<T: DeserializeOwned>(
        &self,
        request: &str,
        limit: Duration,
    ) -> Result<T, ControlError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let exchange = async { self.open(request).await?.receive_within(limit).await };
            match exchange.await {
                Err(ControlError::Exited) if Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await
                }
                response => return response,
            }
        }
    }
}

/// A connection to a mount, which carries one JSON value per line.
#[derive(Debug)]
pub struct ControlConnection {
    path: PathBuf,
    lines: Lines<BufReader<UnixStream>>,
}

impl ControlConnection {
    /// Sends `message`.
    ///
    /// # Errors
    /// The connection is lost, or the mount has not read the message within [`RESPONSE_TIMEOUT`].
    pub async fn send(&mut self, message: &impl Serialize) -> Result<(), ControlError> {
        let line = serde_json::to_string(message).map_err(|error| self.error(error))?;
        self.send_line(&line).await
    }

    async fn send_line(&mut self, line: &str) -> Result<(), ControlError> {
        let line = format!("{line}\n");
        let write = self.lines.get_mut().write_all(line.as_bytes());
        let written = timeout(RESPONSE_TIMEOUT, write).await;
        written
            .map_err(|_| self.unresponsive())?
            .map_err(|error| self.error(error))
    }

    /// Waits for the next message. Cancel safe.
    ///
    /// # Errors
    /// [`ControlError::Exited`] if the mount has closed the connection, even in the middle of a
    /// line.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, ControlError> {
        let line = self.lines.next_line().await;
        let line = line.map_err(|error| self.error(error))?;
        serde_json::from_str(&line.ok_or(ControlError::Exited)?).map_err(|error| self.error(error))
    }

    /// Like [`receive`](Self::receive), with a timeout.
    ///
    /// # Errors
    /// Also [`ControlError::Unresponsive`] after `limit`.
    pub async fn receive_within<T: DeserializeOwned>(
        &mut self,
        limit: Duration,
    ) -> Result<T, ControlError> {
        let received = timeout(limit, self.receive()).await;
        received.map_err(|_| self.unresponsive())?
    }

    /// Closes the sending side. The mount's remaining messages can still be received.
    ///
    /// # Errors
    /// The connection is lost.
    pub async fn shut_down(&mut self) -> Result<(), ControlError> {
        let result = self.lines.get_mut().shutdown().await;
        result.map_err(|error| self.error(error))
    }

    fn error(&self, error: impl Into<io::Error>) -> ControlError {
        ControlError::from_io(&self.path, error.into())
    }

    fn unresponsive(&mut self) -> ControlError {
        let peer = self.lines.get_ref().get_ref().peer_cred().ok();
        let pid = peer.and_then(|peer| u32::try_from(peer.pid()?).ok());
        // 0 stands for a process in another PID namespace.
        ControlError::Unresponsive(pid.filter(|pid| *pid != 0))
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn missing_hung_and_exited_mounts_are_distinguished() {
        let dir = tempfile::tempdir().expect("creates a directory");
        let socket = ControlSocket::new(Some(dir.path()), 7);
        let error = socket.status().await.expect_err("there is no socket");
        assert!(matches!(error, ControlError::NoSocket), "{error}");

        let listener = UnixListener::bind(protocol::socket(dir.path(), 7)).expect("binds");
        let mut connection = socket.open(STATUS_REQUEST).await.expect("connects");
        let silence = connection.receive_within::<u64>(Duration::ZERO).await;
        let own_pid = Some(std::process::id());
        assert!(matches!(silence, Err(ControlError::Unresponsive(pid)) if pid == own_pid));

        let (mut server, _) = listener.accept().await.expect("accepts");
        server.write_all(b"[1]\n[2,").await.expect("writes");
        server.shutdown().await.expect("shuts down");
        assert_eq!(connection.receive::<Vec<u64>>().await.ok(), Some(vec![1]));
        let partial = connection.receive::<Vec<u64>>().await;
        assert!(matches!(partial, Err(ControlError::Exited)), "{partial:?}");

        drop(listener);
        let refused = socket.open(STATUS_REQUEST).await;
        assert!(matches!(refused, Err(ControlError::Exited)), "{refused:?}");
    }
}
