//! The Unix socket on which a plugin serves gRPC.

use std::{
    fmt,
    fs::{self, Permissions},
    io,
    os::unix::fs::{FileTypeExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    str::FromStr,
};

use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;

/// The address of a Unix socket, written as `unix:///PATH`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Endpoint {
    path: PathBuf,
}

/// A socket cannot be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {endpoint}: {source}")]
pub struct ListenError {
    endpoint: Endpoint,
    source: io::Error,
}

impl Endpoint {
    /// Returns the endpoint of the socket at `path`.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self { path }
    }

    /// Returns the path of the socket.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates the socket and its directory, and returns the incoming connections. Only the owner
    /// and the group can connect. The socket of a process that has exited is replaced.
    ///
    /// # Errors
    /// Another process listens on the socket, the path is not a socket, or it cannot be created.
    pub async fn listen(&self) -> Result<UnixListenerStream, ListenError> {
        let listener = self.bind().await.map_err(|source| ListenError {
            endpoint: self.clone(),
            source,
        })?;
        Ok(UnixListenerStream::new(listener))
    }

    async fn bind(&self) -> io::Result<UnixListener> {
        if let Some(parent) = self.path.parent() {
            tokio::fs::create_dir_all(parent).await?;
        }
        let existing = tokio::fs::symlink_metadata(&self.path).await;
        if existing.as_ref().is_ok_and(is_socket) && UnixStream::connect(&self.path).await.is_err()
        {
            tokio::fs::remove_file(&self.path).await?;
        }
        let listener = UnixListener::bind(&self.path)?;
        tokio::fs::set_permissions(&self.path, Permissions::from_mode(0o660)).await?;
        Ok(listener)
    }
}

fn is_socket(metadata: &fs::Metadata) -> bool {
    metadata.file_type().is_socket()
}

impl FromStr for Endpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.strip_prefix("unix://")
            .filter(|path| path.starts_with('/'))
            .map(|path| Self::new(path.into()))
            .ok_or("expected unix:// followed by an absolute path")
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unix://{}", self.path.display())
    }
}
