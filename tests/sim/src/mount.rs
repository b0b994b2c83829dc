//! A mount without a kernel: the sequences of [`FileSystem`] calls that system calls cause.

use std::{sync::Arc, time::Duration};

use dfs_client::{Client, Credentials, ErrorCode, LookupIntent, Options};
use dfs_rpc::backoff::BackoffPolicy;
use dfs_types::InodeId;
use dfs_vfs::{
    Caller, CheckpointLog, Error, FileSystem, MountOptions, OpenMode, Visibility, WriteOffset,
};
use tokio::time::sleep;

/// The process that makes all requests.
pub(crate) const CALLER: Caller = Caller {
    uid: 0,
    gid: 0,
    pid: 0,
    umask: 0,
    set_id: dfs_vfs::SetIdDecision::Unknown,
};
/// No file of the workload is larger, in bytes.
pub(crate) const FILE_BYTES_MAX: usize = 8 << 20;
/// Pause before a commit that has missed its deadline is awaited again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of reading a whole file.
pub(crate) struct FileContent {
    pub(crate) bytes: Vec<u8>,
    /// The data version of `bytes`. `None` if the file changed during the read, which may then
    /// have returned parts of several versions.
    pub(crate) version: Option<u64>,
}

/// Options for the cluster in `credentials`, with timeouts that suit the simulation.
pub(crate) fn client_options(credentials: &Credentials, name: &str) -> Options {
    Options {
        description: name.to_owned(),
        deadline: Duration::from_secs(8),
        rpc_timeout: Duration::from_secs(2),
        connect_timeout: Duration::from_secs(1),
        retry: BackoffPolicy {
            initial: Duration::from_millis(100),
            max: Duration::from_secs(1),
        },
        memory_bytes: 16 << 20,
        // Unix sockets are not simulated.
        short_circuit: false,
        ..Options::new(credentials.meta_addresses(), credentials.clone())
    }
}

/// Whether the cluster or a quota is full.
pub(crate) fn is_lack_of_space(error: &Error) -> bool {
    matches!(error.errno(), libc::ENOSPC | libc::EDQUOT)
}

/// Whether a mount keeps the data of a commit that has failed with `error`, and commits it later.
pub(crate) fn keeps_data(error: &Error) -> bool {
    match error {
        Error::TimedOut(_) | Error::Cluster(dfs_client::Error::Stalled { .. }) => true,
        Error::Cluster(cause) if cause.code().is_retryable() => true,
        Error::Cluster(cause) if cause.code() == ErrorCode::TimedOut => true,
        _ => error.errno() == libc::ENOSPC,
    }
}

/// A file system and its connection to the cluster.
#[derive(Clone)]
pub(crate) struct Mount {
    pub(crate) client: Client,
    pub(crate) fs: Arc<FileSystem>,
    pub(crate) visibility: Visibility,
}

impl Mount {
    /// Connects to the cluster in `credentials`.
    pub(crate) async fn connect(credentials: &Credentials, name: &str) -> Result<Self, Error> {
        Self::connect_with(credentials, name, None).await
    }

    /// Like [`Self::connect`]. With `max_staleness`, the mount uses follower reads and no attribute
    /// cache, so that only this bound applies.
    pub(crate) async fn connect_with(
        credentials: &Credentials,
        name: &str,
        max_staleness: Option<Duration>,
    ) -> Result<Self, Error> {
        let options = Options {
            max_staleness,
            ..client_options(credentials, name)
        };
        Self::start(options, MountOptions::default()).await
    }

    /// Like [`Self::connect`], with write-behind.
    pub(crate) async fn connect_write_behind(
        credentials: &Credentials,
        name: &str,
    ) -> Result<Self, Error> {
        let options = MountOptions {
            write_behind: true,
            ..MountOptions::default()
        };
        Self::start(client_options(credentials, name), options).await
    }

    /// Connects with any options, except that background commits are frequent.
    pub(crate) async fn start(
        options: Options,
        mount_options: MountOptions,
    ) -> Result<Self, Error> {
        let max_staleness = options.max_staleness;
        let visibility = mount_options.visibility;
        let client = Client::connect(options).await?;
        let mut options = MountOptions {
            commit_interval: Duration::from_millis(500),
            ..mount_options
        };
        if max_staleness.is_some() {
            options.attr_timeout = Duration::ZERO;
        }
        let fs = FileSystem::new(client.clone(), options, CheckpointLog::default());
        fs.start();
        Ok(Self {
            client,
            fs,
            visibility,
        })
    }

    pub(crate) async fn unmount(self) -> Result<(), Error> {
        let outcome = self.fs.shutdown().await;
        self.client.close().await;
        outcome
    }

    /// Opens a file with `O_*` flags, and returns the handle.
    pub(crate) async fn open(&self, ino: InodeId, flags: i32) -> Result<u64, Error> {
        let mode = OpenMode::from_flags(flags);
        Ok(self.fs.open(ino, mode, CALLER).await?.handle)
    }

    /// Creates a file with `O_EXCL`, and returns its inode and handle.
    pub(crate) async fn create(&self, dir: InodeId, name: &[u8]) -> Result<(InodeId, u64), Error> {
        // What the kernel requests first. The mount cannot inspect a simulated caller to learn its
        // intent.
        let cache = self.client.metadata_cache();
        if cache.is_contended(dir) {
            self.fs.getattr(dir).await?;
            match self
                .client
                .lookup_for(dir, name, LookupIntent::Create)
                .await
            {
                Err(error) if error.code() != ErrorCode::NotFound => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
        }
        let mode = OpenMode::from_flags(libc::O_RDWR | libc::O_EXCL);
        let (created, opened) = self.fs.create(dir, name, 0o644, mode, CALLER).await?;
        Ok((created.attr.ino, opened.handle))
    }

    pub(crate) async fn write_at(
        &self,
        handle: u64,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), Error> {
        self.fs.write(handle, WriteOffset::At(offset), bytes).await
    }

    /// Closes a handle, which commits what was written through it. After an error for which
    /// [`keeps_data`] holds, that commit may come at any later time.
    pub(crate) async fn close(&self, handle: u64) -> Result<(), Error> {
        let outcome = self.fs.flush(handle, 0, CALLER).await;
        self.fs.release(handle).await;
        outcome
    }

    /// Closes duplicates of a descriptor until its data is committed or has failed for good, and
    /// then the handle. Afterwards, reads on this mount see only committed data, and the next
    /// commit has only new changes.
    ///
    /// Must not be used after a failed write to a hidden file, whose handle repeats that error.
    pub(crate) async fn close_through_outage(&self, handle: u64) -> Result<(), Error> {
        let outcome = loop {
            match self.fs.flush(handle, 0, CALLER).await {
                Err(error) if keeps_data(&error) => sleep(RETRY_DELAY).await,
                outcome => break outcome,
            }
        };
        self.fs.release(handle).await;
        outcome
    }

    /// Closes a handle that has created or truncated its file, and whose writes had the result
    /// `written`.
    pub(crate) async fn close_new_content(
        &self,
        handle: u64,
        written: &Result<(), Error>,
    ) -> Result<(), Error> {
        match (self.visibility, written) {
            (Visibility::Commit, Err(_)) => self.close(handle).await,
            _ => self.close_through_outage(handle).await,
        }
    }

    /// Opens a file, reads all of it and closes it.
    pub(crate) async fn read_file(&self, ino: InodeId) -> Result<FileContent, Error> {
        let handle = self.open(ino, libc::O_RDONLY).await?;
        let content = self.read_open_file(ino, handle).await;
        self.fs.release(handle).await;
        content
    }

    pub(crate) async fn read_open_file(
        &self,
        ino: InodeId,
        handle: u64,
    ) -> Result<FileContent, Error> {
        let before = self.fs.getattr(ino).await?.attr.data_version;
        let bytes = self.fs.read(handle, 0, FILE_BYTES_MAX).await?.concat();
        let after = self.fs.getattr(ino).await?.attr.data_version;
        let version = (before == after).then_some(after);
        Ok(FileContent { bytes, version })
    }

    /// Returns the entries of a directory without `.` and `..`. If they fit into one page, they are
    /// from one point in time.
    pub(crate) async fn list(&self, dir: InodeId) -> Result<Vec<(Vec<u8>, InodeId)>, Error> {
        let handle = self.fs.opendir(dir)?;
        let mut entries = Vec::new();
        let listed = self.fs.readdir(handle, 0, false, |entry| {
            if entry.name != b"." && entry.name != b".." {
                entries.push((entry.name.to_vec(), entry.ino));
            }
            false
        });
        let outcome = listed.await;
        self.fs.releasedir(handle);
        outcome.map(|()| entries)
    }
}
