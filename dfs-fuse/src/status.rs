//! The status socket, which responds even if the cluster is unreachable or the runtime is
//! saturated.
//!
//! A dedicated thread serves connections one at a time. An upgrade gets its own thread, because it
//! may take minutes and the mount must not look dead meanwhile. Only the mounting user and root may
//! connect.

use std::{
    ffi::OsStr,
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    os::{
        fd::AsRawFd as _,
        unix::{
            ffi::OsStrExt as _,
            fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
            net::{UnixListener, UnixStream},
        },
    },
    path::{Path, PathBuf},
    process,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use dfs_client::{CacheStatus, Client};
use dfs_mount_control::protocol::{
    self as mount_control, ABORT_REQUEST, AbortResponse, CacheMode, DiskCacheReport,
    InflightOperation, MountStatus, ReadReport, STATUS_REQUEST, TRACE_REQUEST, UPGRADE_REQUEST,
    UpgradeResponse, WARMUP_REQUEST,
};
use dfs_vfs::CheckpointEntry;
use tokio::{runtime::Handle, time::timeout};

use crate::{
    channel::{ServerEvent, SupervisorChannel},
    fuse::{BlockedRequest, Dispatcher, TRANSFER_TIME_FACTOR},
    trace, warmup,
};

/// Timeout of the reachability probe: longer than any healthy response, but short enough for
/// interactive use.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Read and write timeout of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an upgrade waits for active requests to finish.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of requests listed in a report.
const OPERATIONS_MAX: usize = 1000;

/// How this server process relates to the supervisor and to the previous servers of its mount.
#[derive(Default)]
pub(crate) struct ServerInfo {
    /// The channel to the supervisor, if another server can take over.
    pub(crate) supervisor: Option<Arc<SupervisorChannel>>,
    /// Number of previous servers of this mount.
    pub(crate) predecessors: u64,
    /// Why the last upgrade was rolled back, if it was.
    pub(crate) upgrade_error: Option<String>,
    /// The error that prevented opening the log file, if any.
    pub(crate) log_error: Option<String>,
}

/// Handles the requests of the status socket.
struct StatusService {
    dispatcher: Arc<Dispatcher>,
    info: ServerInfo,
    runtime: Handle,
    started: Instant,
    is_upgrading: AtomicBool,
}

/// The bound socket; dropping it removes the socket file.
pub(crate) struct StatusSocket {
    path: PathBuf,
    /// Inode number of the socket file, which tells it from a later file at the same path. The
    /// number cannot be reused while this process listens.
    ino: u64,
}

impl StatusSocket {
    /// Binds the socket of the mount on `device`, replacing any stale one. Returns `None` if the
    /// mount no longer exists, because the kernel may have reassigned the device number.
    fn open(
        run_dir: &Path,
        device: u32,
        is_mounted: impl FnOnce() -> bool,
    ) -> anyhow::Result<Option<(Self, UnixListener)>> {
        prepare_run_dir(run_dir)?;
        let path = mount_control::socket(run_dir, device);
        // Bind under a temporary name and rename, so that a socket exists throughout a takeover.
        let temporary_path = run_dir.join(format!("{device}.{}", process::id()));
        match fs::remove_file(&temporary_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error)
                    .with_context(|| format!("cannot replace {}", temporary_path.display()));
            }
            Ok(()) | Err(_) => {}
        }
        let listener = UnixListener::bind(&temporary_path)
            .with_context(|| format!("cannot listen on {}", temporary_path.display()))?;
        fs::set_permissions(&temporary_path, fs::Permissions::from_mode(0o600)).with_context(
            || format!("cannot set the permissions of {}", temporary_path.display()),
        )?;
        let ino = fs::metadata(&temporary_path)
            .with_context(|| format!("cannot stat {}", temporary_path.display()))?
            .ino();
        // Continue even if the lock cannot be taken. Another mount might then remove the new
        // socket, but that is better than having no socket at all.
        let _lock = lock_run_dir(run_dir);
        if !is_mounted() {
            fs::remove_file(&temporary_path)
                .with_context(|| format!("cannot remove {}", temporary_path.display()))?;
            return Ok(None);
        }
        fs::rename(&temporary_path, &path)
            .with_context(|| format!("cannot replace {}", path.display()))?;
        Ok(Some((Self { path, ino }, listener)))
    }
}

impl Drop for StatusSocket {
    fn drop(&mut self) {
        // After an unmount, another mount may already have the same device number, and so the same
        // socket path. Without the lock, it could rename its socket into place between the check
        // and the removal, and this process would delete that socket.
        if let Some(_lock) = self.path.parent().and_then(lock_run_dir)
            && fs::metadata(&self.path).is_ok_and(|found| found.ino() == self.ino)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove the status socket");
        }
    }
}

/// Keeps other mounts from replacing or removing a socket until the result is dropped. Gives up and
/// returns `None` after a second, because the process that holds the lock may be suspended, or
/// belong to another user.
fn lock_run_dir(run_dir: &Path) -> Option<fs::File> {
    let dir = fs::File::open(run_dir).ok()?;
    let deadline = Instant::now() + Duration::from_secs(1);
    loop {
        match dir.try_lock() {
            Ok(()) => return Some(dir),
            Err(fs::TryLockError::WouldBlock) if Instant::now() < deadline => {
                thread::sleep(Duration::from_millis(1));
            }
            Err(_) => return None,
        }
    }
}

/// Creates the run directory, and checks that no other user can replace a socket in it. The default
/// directory may be in `/tmp`, where anyone can create it first.
fn prepare_run_dir(run_dir: &Path) -> anyhow::Result<()> {
    let shown = run_dir.display();
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(run_dir)
        .with_context(|| format!("cannot create {shown}"))?;
    let link = fs::symlink_metadata(run_dir).with_context(|| format!("cannot stat {shown}"))?;
    let dir = fs::metadata(run_dir).with_context(|| format!("cannot stat {shown}"))?;
    let is_shared = dir.mode() & libc::S_IWOTH != 0 && dir.mode() & libc::S_ISVTX == 0;
    ensure!(
        is_trusted(link.uid()) && is_trusted(dir.uid()) && !is_shared,
        "cannot use {shown}: another user can modify it; name another directory with -o run_dir=DIR"
    );
    Ok(())
}

/// Whether `uid` is root or the mounting user.
fn is_trusted(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Returns the effective uid with which the peer has connected. rustix cannot represent a peer in
/// another pid namespace, whose pid is 0.
fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    let mut peer = libc::ucred {
        pid: 0,
        uid: u32::MAX,
        gid: u32::MAX,
    };
    let mut length = size_of::<libc::ucred>() as libc::socklen_t;
    // SAFETY: the pointers are to a `ucred` and its size, which live across the call.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut length,
        )
    };
    if result == 0 {
        Ok(peer.uid)
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Opens the socket of the mount on `device` and serves requests on it. Returns `None` if the mount
/// no longer exists.
///
/// # Errors
/// The directory or the socket cannot be created.
pub(crate) fn serve(
    run_dir: &Path,
    device: u32,
    is_mounted: impl FnOnce() -> bool,
    dispatcher: Arc<Dispatcher>,
    info: ServerInfo,
) -> anyhow::Result<Option<StatusSocket>> {
    let service = Arc::new(StatusService {
        dispatcher,
        info,
        runtime: Handle::current(),
        started: Instant::now(),
        is_upgrading: AtomicBool::new(false),
    });
    let Some((socket, listener)) = StatusSocket::open(run_dir, device, is_mounted)? else {
        return Ok(None);
    };
    thread::Builder::new()
        .name("status".into())
        .spawn(move || {
            for caller in listener.incoming() {
                if let Err(error) = caller.and_then(|caller| service.handle_connection(caller)) {
                    tracing::debug!(%error, "cannot serve a status request");
                }
            }
        })
        .context("cannot start the status thread")?;
    Ok(Some(socket))
}

impl StatusService {
    fn handle_connection(self: &Arc<Self>, mut caller: UnixStream) -> io::Result<()> {
        // Check the peer although the socket has mode 0600. It gets that mode only after bind(2),
        // so with a permissive umask anyone can connect for a moment.
        if !is_trusted(peer_uid(&caller)?) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        caller.set_read_timeout(Some(CONNECTION_TIMEOUT))?;
        caller.set_write_timeout(Some(CONNECTION_TIMEOUT))?;
        let dfs = self.dispatcher.client();
        let mut request = String::new();
        BufReader::new((&caller).take(64)).read_line(&mut request)?;
        let text = match request.trim() {
            STATUS_REQUEST => serde_json::to_string(&self.report())?,
            ABORT_REQUEST => {
                let operations = self.dispatcher.inflight().abort() as u64;
                tracing::warn!(
                    operations,
                    "an administrator aborted the requests in flight"
                );
                serde_json::to_string(&AbortResponse { operations })?
            }
            WARMUP_REQUEST => {
                caller.set_nonblocking(true)?;
                let numbering = self.dispatcher.fs().numbering();
                self.runtime
                    .spawn(warmup::serve(caller, dfs.clone(), numbering));
                return Ok(());
            }
            TRACE_REQUEST => {
                let fs = Arc::clone(self.dispatcher.fs());
                return trace::start(
                    caller,
                    self.dispatcher.observer().traces(),
                    fs,
                    dfs.clone(),
                    self.runtime.clone(),
                );
            }
            UPGRADE_REQUEST => {
                if !self.is_upgrading.swap(true, Ordering::SeqCst) {
                    return Arc::clone(self)
                        .begin_upgrade(caller)
                        .inspect_err(|_| self.is_upgrading.store(false, Ordering::SeqCst));
                }
                serde_json::to_string(&UpgradeResponse {
                    error: Some("another upgrade is in progress".to_owned()),
                })?
            }
            other => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!("unknown request {other:?}"),
                ));
            }
        };
        caller.write_all(text.as_bytes())?;
        caller.write_all(b"\n")
    }

    /// Starts the upgrade thread, which responds to the caller.
    fn begin_upgrade(self: Arc<Self>, caller: UnixStream) -> io::Result<()> {
        thread::Builder::new()
            .name("upgrade".into())
            .spawn(move || {
                if let Err(error) = self.upgrade(&caller) {
                    tracing::debug!(%error, "cannot send the response to an upgrade request");
                }
            })
            .map(drop)
    }

    /// Exits so that a new server takes over the mount. Returns only if that is impossible.
    fn upgrade(&self, mut caller: &UnixStream) -> io::Result<()> {
        let outcome = self.runtime.block_on(self.prepare_upgrade());
        if outcome.is_err() {
            self.is_upgrading.store(false, Ordering::SeqCst);
        }
        let error_text = outcome.as_ref().err().map(|error| format!("{error:#}"));
        if let Some(why) = &error_text {
            tracing::info!(why, "upgrade rejected");
        }
        let mut text = serde_json::to_vec(&UpgradeResponse { error: error_text })?;
        text.push(b'\n');
        let written = caller.write_all(&text);
        if outcome.is_ok() {
            tracing::info!("exiting for upgrade");
            // Exit without running destructors, which would remove the records of open files and
            // locks that the next server needs. SAFETY: ends the process; nothing after it runs.
            unsafe { libc::_exit(0) };
        }
        written
    }

    /// Holds back new requests, commits all dirty data and notifies the supervisor. The returned
    /// entries save the state of the open directories for the next server. Dropping an entry erases
    /// it, so they must stay alive until the process exits.
    async fn prepare_upgrade(&self) -> anyhow::Result<Vec<CheckpointEntry>> {
        let supervisor = self.info.supervisor.as_deref().context(
            "the mount has no supervisor: it runs in the foreground without --supervise, or Linux \
         is older than 6.9",
        )?;
        let binary = std::env::current_exe().context("cannot determine the path of mount.dfs")?;
        let binary = installed_binary(&binary);
        let dfs = self.dispatcher.client();
        let fs = self.dispatcher.fs();
        // Bounds each step even on a hard mount.
        let deadline = dfs.options().deadline;
        // Avoid blocking requests for an upgrade that is bound to fail.
        timeout(deadline, dfs.ping())
            .await
            .context("the cluster is unreachable")?
            .context("the cluster is unreachable")?;
        if !self.dispatcher.gate().close(QUIESCE_TIMEOUT).await {
            bail!("requests are still in progress after {QUIESCE_TIMEOUT:?}");
        }
        let outcome = async {
            let save = async {
                fs.commit_all()
                    .await
                    .context("cannot commit the files that are open for writing")?;
                fs.checkpoint_listings()
                    .await
                    .context("cannot checkpoint the open directories")
            };
            let listings = dfs
                .wait_for_commits(deadline * TRANSFER_TIME_FACTOR, save)
                .await
                .context("cannot save the open files and directories")??;
            supervisor
                .send(&ServerEvent::Upgrade(binary), &[])
                .context("the supervisor has exited")?;
            Ok(listings)
        }
        .await;
        if outcome.is_err() {
            self.dispatcher.gate().open();
        }
        outcome
    }

    fn report(&self) -> MountStatus {
        let dfs = self.dispatcher.client();
        let unreachable = probe(&self.runtime, dfs);
        let waiting = self.dispatcher.inflight().blocked();
        let (memory_used_bytes, memory_peak_bytes) = dfs.memory_usage();
        let (requests, rejected, failed) = self.dispatcher.observer().stats().counts();
        MountStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: process::id(),
            is_supervised: self.info.supervisor.is_some(),
            predecessors: self.info.predecessors,
            is_upgrading: self.is_upgrading.load(Ordering::SeqCst),
            upgrade_error: self.info.upgrade_error.clone(),
            log_error: self.info.log_error.clone(),
            uptime_s: self.started.elapsed().as_secs(),
            metadata_node: dfs.follower_read_node(),
            meta_addresses: dfs
                .leader()
                .addresses()
                .iter()
                .map(ToString::to_string)
                .collect(),
            is_reachable: unreachable.is_none(),
            unreachable,
            operations_in_flight: waiting.len() as u64,
            operations: waiting
                .into_iter()
                .take(OPERATIONS_MAX)
                .map(operation)
                .collect(),
            memory_used_bytes,
            memory_peak_bytes,
            memory_max_bytes: dfs.options().memory_bytes,
            requests,
            rejected,
            failed,
            last_error: self.dispatcher.observer().stats().last_error(),
            write_behind_error: dfs.check_log().err().map(|error| error.to_string()),
            reads: read_report(dfs),
            disk_cache: disk_cache_report(dfs),
            cache: cache(self.dispatcher.fs().cache_status()),
        }
    }
}

/// Path of the installed binary, which may have replaced the running one.
fn installed_binary(binary: &Path) -> PathBuf {
    let text = binary.as_os_str().as_bytes();
    let text = text.strip_suffix(b" (deleted)").unwrap_or(text);
    PathBuf::from(OsStr::from_bytes(text))
}

fn read_report(dfs: &Client) -> ReadReport {
    let stats = dfs.read_stats();
    ReadReport {
        storage_requests: stats.storage_requests,
        storage_bytes: stats.storage_bytes,
        short_circuit_bytes: stats.short_circuit_bytes,
        memory_cache_hit_bytes: stats.memory_cache_hit_bytes,
        memory_cache_miss_bytes: stats.memory_cache_miss_bytes,
        disk_cache_hit_bytes: stats.disk_cache_hit_bytes,
        disk_cache_miss_bytes: stats.disk_cache_miss_bytes,
    }
}

fn disk_cache_report(dfs: &Client) -> Option<DiskCacheReport> {
    let options = dfs.options().disk_cache.as_ref()?;
    let status = dfs.disk_cache_status()?;
    Some(DiskCacheReport {
        dir: options.dir.display().to_string(),
        size_bytes: options.size_bytes,
        used_bytes: status.used_bytes,
        chunks: status.chunks,
        errors: status.errors,
        problem: status.problem.map(|problem| problem.to_string()),
    })
}

fn cache(status: CacheStatus) -> CacheMode {
    match status {
        CacheStatus::Unleased => CacheMode::Brief,
        CacheStatus::Leased => CacheMode::Leased,
        CacheStatus::Idle => CacheMode::Idle,
        CacheStatus::Lost(since) => CacheMode::Lost {
            since_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
        },
    }
}

fn operation(waiting: BlockedRequest) -> InflightOperation {
    let age_ms = u64::try_from(waiting.age.as_millis()).unwrap_or(u64::MAX);
    InflightOperation {
        name: waiting.operation.to_owned(),
        ino: waiting.ino,
        pid: waiting.pid,
        age_ms,
    }
}

/// Checks that the cluster is reachable and returns the error, if any. The timeout runs on this
/// thread, because the runtime may be busy.
fn probe(runtime: &Handle, dfs: &Client) -> Option<String> {
    let (sender, response) = mpsc::channel();
    let dfs = dfs.clone();
    let task = runtime.spawn(async move {
        // Sending fails if the probe has already timed out.
        let _ = sender.send(dfs.ping().await.err().map(|error| error.to_string()));
    });
    let response = response.recv_timeout(PROBE_TIMEOUT);
    task.abort();
    response.unwrap_or_else(|_| Some(format!("no response within {PROBE_TIMEOUT:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn world_writable_run_directory_is_rejected() {
        let dir = tempfile::tempdir().expect("tmp");
        for (mode, is_accepted) in [(0o755, true), (0o1777, true), (0o777, false)] {
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).expect("chmod");
            assert_eq!(prepare_run_dir(dir.path()).is_ok(), is_accepted, "{mode:o}");
        }
    }

    #[test]
    fn socket_is_not_removed_while_another_mount_may_be_replacing_it() {
        let dir = tempfile::tempdir().expect("tmp");
        let mut old = StatusSocket::open(dir.path(), 7, || true).expect("open");
        let next = StatusSocket::open(dir.path(), 7, || {
            drop(old.take());
            mount_control::socket(dir.path(), 7).exists()
        });
        assert!(next.expect("open").is_some());
    }

    #[test]
    fn dropping_old_socket_keeps_socket_of_new_mount() {
        let dir = tempfile::tempdir().expect("tmp");
        let open = |is_mounted| StatusSocket::open(dir.path(), 7, || is_mounted).expect("open");
        let old = open(true);
        let next = open(true).expect("the mount exists");
        drop(old);
        assert!(open(false).is_none(), "the mount no longer exists");
        let connected =
            UnixStream::connect(mount_control::socket(dir.path(), 7)).expect("the socket exists");
        next.1
            .accept()
            .expect("the socket belongs to the new mount");
        drop(connected);
        drop(next);
        assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 0);
    }
}
