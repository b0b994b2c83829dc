//! Mounts without a kernel, and shorthands for system calls.

use std::{
    ops::Deref,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use dfs_client::{CacheStatus, Client, LockRequest, Options};
use dfs_local_cluster::LocalCluster;
use dfs_test_wait::wait_until;
use dfs_types::{
    Attr, InodeId,
    lock::{LockClass, LockMode},
};
use dfs_vfs::{
    CacheMode, Caller, CheckpointLog, Error, FileSystem, KernelCache, LockWait, MountOptions,
    OpenMode, SetIdDecision, Visibility, WriteOffset,
};
use parking_lot::Mutex;

pub(crate) const ROOT: InodeId = InodeId::ROOT;
pub(crate) const ROOT_USER: Caller = Caller {
    uid: 0,
    gid: 0,
    // Above the largest id that Linux assigns, so `/proc` says nothing about this thread.
    pid: 1 << 30,
    umask: 0,
    set_id: SetIdDecision::Unknown,
};
pub(crate) const NOBODY: Caller = Caller {
    uid: 65_534,
    gid: 65_534,
    pid: 0,
    umask: 0,
    set_id: SetIdDecision::Unknown,
};
/// The client deadline of tests that wait for it to expire.
pub(crate) const SHORT_DEADLINE: Duration = Duration::from_secs(3);
/// The client deadline of all other tests. The servers are not optimized, so a large commit can
/// take a slow machine longer than the default.
pub(crate) const LONG_DEADLINE: Duration = Duration::from_secs(300);

/// A notification that affects the pages or the size of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PageNotification {
    Invalidate(InodeId),
    Extend(InodeId, u64),
}

/// Stands in for the kernel, and records its notifications.
#[derive(Clone, Default)]
pub(crate) struct RecordingKernel(Arc<Mutex<Vec<PageNotification>>>);

impl RecordingKernel {
    pub(crate) fn notifications(&self) -> Vec<PageNotification> {
        self.0.lock().clone()
    }
}

impl KernelCache for RecordingKernel {
    fn invalidate_attr(&self, _: InodeId) {}
    fn invalidate_data(&self, ino: InodeId, _: u64) {
        self.0.lock().push(PageNotification::Invalidate(ino));
    }
    fn extend_size(&self, ino: InodeId, size: u64) {
        self.0.lock().push(PageNotification::Extend(ino, size));
    }
    fn has_submounts(&self) -> bool {
        false
    }
    fn expire_entry(&self, _: InodeId, _: &[u8]) -> bool {
        true
    }

    fn drop_entry(&self, _: InodeId, _: &[u8]) {}
}

pub(crate) async fn connect(cluster: &LocalCluster, deadline: Duration) -> Client {
    let mut options = Options::new(cluster.meta_addresses(), cluster.client());
    options.deadline = deadline;
    // Tests stop storage nodes and count their requests.
    options.short_circuit = false;
    Box::pin(Client::connect(options)).await.unwrap()
}

/// Options under which only system calls commit.
pub(crate) fn options() -> MountOptions {
    MountOptions {
        commit_interval: Duration::ZERO,
        attr_timeout: Duration::from_secs(10),
        ..MountOptions::default()
    }
}

/// Like [`options`], but a file that open(2) creates or truncates is hidden.
pub(crate) fn hiding() -> MountOptions {
    MountOptions {
        visibility: Visibility::Commit,
        ..options()
    }
}

/// A file system with its own session.
pub(crate) struct Mount {
    fs: Arc<FileSystem>,
    pub(crate) kernel: RecordingKernel,
}

impl Deref for Mount {
    type Target = FileSystem;

    fn deref(&self) -> &FileSystem {
        &self.fs
    }
}

impl Mount {
    pub(crate) async fn new(cluster: &LocalCluster) -> Self {
        Self::with(cluster, options()).await
    }

    pub(crate) async fn with(cluster: &LocalCluster, options: MountOptions) -> Self {
        let client = connect(cluster, LONG_DEADLINE).await;
        Self::stopped(client, options, CheckpointLog::default())
            .started()
            .await
    }

    pub(crate) async fn impatient(cluster: &LocalCluster, options: MountOptions) -> Self {
        let client = connect(cluster, SHORT_DEADLINE).await;
        Self::stopped(client, options, CheckpointLog::default())
            .started()
            .await
    }

    /// A mount that holds no leases, and whose open files do not follow other mounts by themselves.
    pub(crate) async fn unnotified(cluster: &LocalCluster) -> Self {
        let client = connect(cluster, LONG_DEADLINE).await;
        Self::stopped(client, options(), CheckpointLog::default())
    }

    pub(crate) fn stopped(client: Client, options: MountOptions, log: CheckpointLog) -> Self {
        let fs = FileSystem::new(client, options, log);
        let kernel = RecordingKernel::default();
        fs.connect(Box::new(kernel.clone()));
        Self { fs, kernel }
    }

    pub(crate) async fn started(self) -> Self {
        self.start();
        wait_until("the mount has a lease", || {
            self.cache_status() == CacheStatus::Leased
        })
        .await;
        self
    }

    pub(crate) async fn stat(&self, name: &str) -> Result<Attr, Error> {
        Ok(self.lookup(ROOT, name.as_bytes(), ROOT_USER).await?.attr)
    }

    pub(crate) async fn create_as(
        &self,
        dir: InodeId,
        name: &str,
        mode: u32,
        flags: i32,
        caller: Caller,
    ) -> Result<File<'_>, Error> {
        let open = OpenMode::from_flags(flags);
        let (found, opened) = self
            .create(dir, name.as_bytes(), mode, open, caller)
            .await?;
        Ok(File {
            fs: self,
            ino: found.attr.ino,
            handle: opened.handle,
            caching: opened.caching,
        })
    }

    /// Like open(2) in the root directory.
    pub(crate) async fn try_open(&self, name: &str, flags: i32) -> Result<File<'_>, Error> {
        if flags & libc::O_CREAT != 0 {
            return self.create_as(ROOT, name, 0o644, flags, ROOT_USER).await;
        }
        self.open_inode(self.stat(name).await?.ino, flags).await
    }

    pub(crate) async fn open_inode(&self, ino: InodeId, flags: i32) -> Result<File<'_>, Error> {
        let opened = self
            .open(ino, OpenMode::from_flags(flags), ROOT_USER)
            .await?;
        Ok(File {
            fs: self,
            ino,
            handle: opened.handle,
            caching: opened.caching,
        })
    }

    pub(crate) async fn file(&self, name: &str, flags: i32) -> File<'_> {
        self.try_open(name, flags).await.unwrap()
    }

    /// Creates or rewrites a file, and closes it.
    pub(crate) async fn put(&self, name: &str, content: &str) -> InodeId {
        let file = self
            .file(name, libc::O_CREAT | libc::O_TRUNC | libc::O_WRONLY)
            .await;
        let ino = file.ino;
        file.pwrite(0, content).await.unwrap();
        file.close().await.unwrap();
        ino
    }

    /// The content of a file; `None` if the name does not exist.
    pub(crate) async fn cat(&self, name: &str) -> Option<String> {
        let file = match self.try_open(name, libc::O_RDONLY).await {
            Err(error) if error.errno() == libc::ENOENT => return None,
            outcome => outcome.unwrap(),
        };
        let content = file.content().await.unwrap();
        file.close().await.unwrap();
        Some(content)
    }

    /// The names in a directory, without `.` and `..`.
    pub(crate) async fn list(&self, dir: InodeId) -> Vec<String> {
        let handle = self.opendir(dir).unwrap();
        let (names, _) = self.list_from(handle, 2, usize::MAX).await.unwrap();
        self.releasedir(handle);
        names
    }

    /// Up to `limit` names from `offset` on, and the next offset.
    pub(crate) async fn list_from(
        &self,
        handle: u64,
        offset: u64,
        limit: usize,
    ) -> Result<(Vec<String>, u64), Error> {
        let mut names = Vec::new();
        let mut next = offset;
        // Like the kernel, this takes only an empty reply for the end.
        loop {
            let count = names.len();
            self.readdir(handle, next, true, |entry| {
                if names.len() == limit {
                    return true;
                }
                assert!(entry.attr.is_some());
                names.push(String::from_utf8(entry.name.to_vec()).unwrap());
                next = entry.next;
                false
            })
            .await?;
            if names.len() == count || names.len() == limit {
                return Ok((names, next));
            }
        }
    }
}

/// An open file.
pub(crate) struct File<'a> {
    pub(crate) fs: &'a FileSystem,
    pub(crate) ino: InodeId,
    pub(crate) handle: u64,
    pub(crate) caching: CacheMode,
}

impl File<'_> {
    pub(crate) async fn pwrite(&self, offset: u64, data: &str) -> Result<(), Error> {
        self.fs
            .write(self.handle, WriteOffset::At(offset), data.as_bytes())
            .await
    }

    pub(crate) async fn append(&self, data: &str) -> Result<(), Error> {
        let expected = self.attr().await.size;
        self.fs
            .write(self.handle, WriteOffset::End { expected }, data.as_bytes())
            .await
    }

    pub(crate) async fn content(&self) -> Result<String, Error> {
        let pieces = self.fs.read(self.handle, 0, 1 << 20).await?;
        Ok(String::from_utf8(pieces.concat()).unwrap())
    }

    pub(crate) async fn attr(&self) -> Attr {
        self.fs.getattr(self.ino).await.unwrap().attr
    }

    pub(crate) async fn fsync(&self) -> Result<(), Error> {
        self.fs.fsync(self.handle).await
    }

    /// Closes a duplicate of the descriptor.
    pub(crate) async fn flush(&self) -> Result<(), Error> {
        self.fs.flush(self.handle, self.handle, ROOT_USER).await
    }

    pub(crate) async fn close(self) -> Result<(), Error> {
        let outcome = self.flush().await;
        self.fs.release(self.handle).await;
        outcome
    }

    /// Takes an exclusive lock on the whole file without waiting.
    pub(crate) async fn lock(&self, class: LockClass) -> Result<(), Error> {
        let request = self.lock_request(class);
        let cancelled = AtomicBool::new(false);
        self.fs
            .lock(self.handle, self.ino, request, LockWait::Fail, &cancelled)
            .await
    }

    pub(crate) async fn unlock(&self, class: LockClass) -> Result<(), Error> {
        self.fs.unlock(self.handle, self.lock_request(class)).await
    }

    pub(crate) fn lock_request(&self, class: LockClass) -> LockRequest {
        LockRequest {
            class,
            owner: self.handle,
            kind: LockMode::Exclusive,
            start: 0,
            end: i64::MAX as u64,
            pid: 0,
        }
    }
}

/// The errno of a call; 0 if it succeeded.
pub(crate) fn errno<T>(outcome: Result<T, Error>) -> i32 {
    outcome.map_or_else(|error| error.errno(), |_| 0)
}

/// Runs `future` while no time passes for the mounts of this test, however slow the machine is. The
/// servers have runtimes of their own, whose clocks go on.
///
/// # Panics
/// `future` does not end, probably because it waits for a timer.
pub(crate) async fn with_stopped_clock(future: impl Future<Output = ()>) {
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    // An idle runtime advances a paused clock to the next timer, but not during a blocking task.
    let watchdog = tokio::task::spawn_blocking(move || ended.recv_timeout(Duration::from_secs(60)));
    tokio::time::pause();
    tokio::select! {
        () = future => tokio::time::resume(),
        _ = watchdog => panic!("the calls have not returned while the clock stood still"),
    }
}
