//! Mount lifecycle: connect to the cluster, mount, serve, unmount.

pub(crate) mod channel;
pub(crate) mod device;
mod fusermount;
mod server;
mod sessions;
mod supervisor;
pub(crate) mod target;

use std::{
    mem::MaybeUninit,
    os::fd::OwnedFd,
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail};
use channel::{ServerEvent, SupervisorChannel, SupervisorCommand, TakeoverState};
use dfs_client::{Client, SavedSession};
use dfs_common::{ErrorCode, FileKind, InodeId};
use dfs_control::mount_control;
use dfs_daemon::mount_table;
use dfs_sys::record_file::RecordFile;
use server::{MountContext, RunningMount};
pub(crate) use supervisor::run as supervise;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    task::spawn_blocking,
    time::timeout,
};

use crate::{
    config::{Args, OutagePolicy},
    fuse::{RequestStats, TRANSFER_TIME_FACTOR},
    metrics,
    status::{self, StatusSocket, StatusSource},
};

/// Kernel read-ahead, KiB. The default of 128 costs a sequential reader a third of its throughput.
/// A smaller value would not help columnar readers: the kernel treats a read that exceeds it as the
/// start of a stream, and reads ahead by the size of that read.
const READ_AHEAD_KIB: u32 = 1024;
/// How long to wait for the kernel to release the mount after unmounting. Afterwards the server
/// exits anyway, and files that are still open return ENOTCONN.
const KERNEL_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for outstanding requests after the unmount, before the final commit.
const LAST_OPERATIONS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for closing the session. On timeout the session expires with its lease.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the absolute path of the mount point.
///
/// # Errors
/// The mount point does not exist, is not a directory, or is a mount whose process has died.
pub(crate) fn check_mountpoint(path: &Path) -> anyhow::Result<PathBuf> {
    let canonical_path = path
        .canonicalize()
        .map_err(|error| match error.raw_os_error() {
            Some(libc::ENOENT) => anyhow!(
                "mount point {} does not exist; create it: mkdir -p {0}",
                path.display()
            ),
            Some(libc::ENOTCONN) => anyhow!(
                "{} is a disconnected mount; unmount it first: umount {0} (or fusermount3 -u {0})",
                path.display()
            ),
            _ => anyhow!("cannot access mount point {}: {error}", path.display()),
        })?;
    if !canonical_path.is_dir() {
        bail!("mount point {} is not a directory", path.display());
    }
    Ok(canonical_path)
}

/// The signals that cause an unmount.
struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    /// Sent when the terminal of a mount in the foreground is closed. `None` if the signal is
    /// ignored, as under nohup.
    hang_up: Option<Signal>,
}

impl ShutdownSignals {
    fn new() -> anyhow::Result<Self> {
        let mut current_action = MaybeUninit::<libc::sigaction>::zeroed();
        // SAFETY: the call only reads the current action of the signal, into memory for which zeros
        // are a valid value.
        let current_action = unsafe {
            libc::sigaction(libc::SIGHUP, std::ptr::null(), current_action.as_mut_ptr());
            current_action.assume_init()
        };
        let hang_up =
            (current_action.sa_sigaction != libc::SIG_IGN).then(|| signal(SignalKind::hangup()));
        Ok(Self {
            terminate: signal(SignalKind::terminate()).context("cannot handle SIGTERM")?,
            interrupt: signal(SignalKind::interrupt()).context("cannot handle SIGINT")?,
            hang_up: hang_up.transpose().context("cannot handle SIGHUP")?,
        })
    }

    /// Waits for one of the signals; returns its name.
    async fn recv(&mut self) -> &'static str {
        let Self {
            terminate,
            interrupt,
            hang_up,
        } = self;
        let hung_up = async {
            match hang_up {
                Some(hang_up) => hang_up.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
            _ = hung_up => "SIGHUP",
        }
    }
}

/// Creates or takes over a mount, and serves it until it is unmounted or a signal arrives. Reports
/// progress to the supervisor.
///
/// # Errors
/// The cluster is unreachable, or the mount cannot be created or taken over.
pub(crate) async fn run(
    args: &Args,
    mountpoint: &Path,
    supervisor: Option<&Arc<SupervisorChannel>>,
) -> anyhow::Result<()> {
    let mut stop = ShutdownSignals::new()?;
    let takeover = supervisor
        .map(|supervisor| receive_command(supervisor))
        .transpose()?
        .flatten();
    let mut checkpoint = None;
    let mut inherited_records = Vec::new();
    if let Some(takeover) = &takeover {
        let file = takeover
            .checkpoint
            .try_clone()
            .context("cannot duplicate the checkpoint file descriptor")?
            .into();
        let (opened, records) = RecordFile::open(file)
            .context("cannot read the checkpoint of the previous FUSE server")?;
        checkpoint = Some(opened);
        inherited_records = records;
    } else if supervisor.is_some() {
        checkpoint = Some(RecordFile::new().context("cannot create the checkpoint file")?);
    }
    let saved = checkpoint
        .clone()
        .map(|checkpoint| SavedSession::new(checkpoint, &mut inherited_records));
    let dfs = tokio::select! {
        dfs = connect(args, mountpoint, saved) => dfs?,
        signal = stop.recv() => bail!("received {signal} while connecting to the cluster"),
    };
    let stats = Arc::new(RequestStats::default());
    let context = MountContext {
        args,
        mountpoint,
        dfs: &dfs,
        stats: Arc::clone(&stats),
        supervisor,
    };
    let served = async {
        let mut running = match takeover {
            Some(takeover) => {
                context
                    .take_over(takeover, checkpoint, inherited_records)
                    .await?
            }
            None => context.attach(checkpoint).await?,
        };
        if let Some(supervisor) = supervisor {
            supervisor
                .send(&ServerEvent::Ready, &[])
                .context("the supervisor has exited")?;
        }
        let drain_limit = serve_until_unmounted(&mut running, args, mountpoint, &mut stop).await?;
        anyhow::Ok((running, drain_limit))
    };
    let outcome = match served.await {
        Ok((running, drain_limit)) => drain(&running, &dfs, drain_limit, &mut stop).await,
        // The next server resumes the session. If there is none, the session expires with its
        // lease.
        Err(error) if supervisor.is_some() => return Err(error),
        Err(error) => Err(error),
    };
    if timeout(CLOSE_TIMEOUT, dfs.close()).await.is_err() {
        tracing::debug!("timed out closing the session; it will expire with its lease");
    }
    tracing::info!(%stats, "unmounted");
    outcome
}

/// Waits for an unmount, or unmounts when a signal arrives. Returns how long the final commits may
/// stall; `None` for no limit.
async fn serve_until_unmounted(
    running: &mut RunningMount,
    args: &Args,
    mountpoint: &Path,
    stop: &mut ShutdownSignals,
) -> anyhow::Result<Option<Duration>> {
    let deadline = args.client.deadline.0;
    tokio::select! {
        outcome = &mut running.ended => {
            outcome.unwrap_or(Ok(())).context("the FUSE session failed")?;
            Ok(match args.outage_policy() {
                OutagePolicy::Soft => Some(deadline * TRANSFER_TIME_FACTOR),
                OutagePolicy::Hard => None,
            })
        }
        signal = stop.recv() => {
            tracing::info!(signal, "unmounting");
            detach(mountpoint, Some(running.device), true).await?;
            let _ = timeout(KERNEL_RELEASE_TIMEOUT, &mut running.ended).await;
            // systemd and others do not wait long.
            Ok(Some(deadline))
        }
    }
}

/// Commits queued closes and all other dirty data after the unmount. Without a `limit`, only a
/// signal ends the wait.
async fn drain(
    running: &RunningMount,
    dfs: &Client,
    limit: Option<Duration>,
    stop: &mut ShutdownSignals,
) -> anyhow::Result<()> {
    // The kernel does not wait for the last WRITE and RELEASE requests of memory mappings.
    if !running.gate.close(LAST_OPERATIONS_TIMEOUT).await {
        tracing::warn!("requests are still waiting for the cluster after the unmount");
    }
    let commit = running.fs.shutdown();
    let outcome = match limit {
        Some(limit) => match dfs.stall_timeout(limit).wait(commit).await {
            Ok(outcome) => outcome.map_err(anyhow::Error::from),
            Err(error) => Err(error.into()),
        },
        None => tokio::select! {
            outcome = commit => outcome.map_err(anyhow::Error::from),
            signal = stop.recv() => Err(anyhow!("received {signal}")),
        },
    };
    outcome.context("unmounted, but cannot commit all written data")
}

/// Receives the supervisor's command: the mount to take over, or `None` to create a new one.
fn receive_command(supervisor: &SupervisorChannel) -> anyhow::Result<Option<TakeoverState>> {
    let command = supervisor
        .receive::<SupervisorCommand>()
        .context("cannot receive the supervisor's command")?;
    match command.context("the supervisor has exited")? {
        (SupervisorCommand::Mount, _) => Ok(None),
        (SupervisorCommand::TakeOver(source), descriptors) => Ok(Some(
            TakeoverState::from_parts(source, descriptors)
                .context("cannot receive the supervisor's command")?,
        )),
    }
}

/// Changes the flags of an existing mount, for `mount -o remount`.
///
/// # Errors
/// The path is not a dfs mount, or mount(2) fails.
pub(crate) fn change_flags(args: &Args, mountpoint: &Path) -> anyhow::Result<()> {
    let display_path = mountpoint.display();
    let mounts = mount_table::read()
        .with_context(|| format!("cannot determine what is mounted on {display_path}"))?;
    let visible = mounts.iter().rfind(|mount| mount.path == mountpoint);
    let Some(current) = visible.filter(|mount| mount.kind == mount_table::DFS) else {
        bail!("{display_path} is not a dfs mount; drop `remount` to mount it")
    };
    // A remount ignores the source, and therefore needs no credentials.
    let mut request = request(args, mountpoint);
    request.flags.dev.get_or_insert(!current.has_flag("nodev"));
    request
        .flags
        .suid
        .get_or_insert(!current.has_flag("nosuid"));
    device::change_flags(&request)
}

/// The parameters of mount(2) according to the command line alone.
fn request(args: &Args, mountpoint: &Path) -> device::MountRequest {
    device::MountRequest {
        mountpoint: mountpoint.to_owned(),
        source: args.explicit_source().unwrap_or_default().to_owned(),
        read_only: args.read_only,
        allow_other: args.allows_other_users(device::is_root()),
        default_permissions: args.checks_permissions(device::is_root()),
        flags: args.mount_flags,
    }
}

/// Resolves the cluster directory that becomes the root of the mount.
async fn find_root(dfs: &Client, names: &[String]) -> anyhow::Result<InodeId> {
    let mut ino = InodeId::ROOT;
    for (i, name) in names.iter().enumerate() {
        let path = || format!("/{}", names[..=i].join("/"));
        let attr = dfs
            .lookup(ino, name.as_bytes())
            .await
            .map_err(|error| match error.code() {
                ErrorCode::NotFound => anyhow!(
                    "{} does not exist in the cluster; create it (dfsctl mkdir {0}), or mount an \
                 existing directory",
                    path()
                ),
                _ => anyhow!("cannot find {} in the cluster: {error}", path()),
            })?;
        if attr.kind != FileKind::Directory {
            bail!(
                "{} is not a directory in the cluster ({:?}): only directories can be mounted",
                path(),
                attr.kind
            );
        }
        ino = attr.ino;
    }
    // Check before mounting, to avoid creating an unresponsive mount.
    dfs.getattr(ino)
        .await
        .map_err(|error| anyhow!("cannot read the directory to be mounted: {error}"))?;
    Ok(ino)
}

/// Returns whether `path`, which need not exist, leads to `mountpoint` or below it. Nothing from the
/// mount point on is accessed, because this process may be the one that has to serve it.
fn leads_below(path: &Path, mountpoint: &Path) -> bool {
    const SYMLINKS_MAX: usize = 40;
    let mut path = path.to_owned();
    'restart: for _ in 0..SYMLINKS_MAX {
        let mut resolved = PathBuf::new();
        let mut components = path.components();
        while let Some(component) = components.next() {
            match component {
                Component::ParentDir => drop(resolved.pop()),
                component => resolved.push(component),
            }
            if resolved == mountpoint {
                return true;
            }
            if let Ok(target) = std::fs::read_link(&resolved) {
                resolved.pop();
                path = resolved.join(target).join(components.as_path());
                continue 'restart;
            }
        }
        break;
    }
    false
}

async fn connect(
    args: &Args,
    mountpoint: &Path,
    saved: Option<SavedSession>,
) -> anyhow::Result<Client> {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let description = format!(
        "{} pid {} on {}",
        host.trim(),
        std::process::id(),
        mountpoint.display()
    );
    let mut options = args.client.options(description)?;
    options.hard = args.outage_policy() == OutagePolicy::Hard;
    options.max_staleness = args.stale;
    if let Some(dir) = &args.cache_dir {
        // The server would wait for its own replies.
        if leads_below(dir, mountpoint) {
            bail!(
                "cannot use {} as cache_dir: it is below the mount point; choose a local directory",
                dir.display()
            );
        }
        options.disk_cache = Some(dfs_client::DiskCacheOptions {
            dir: dir.clone(),
            size_bytes: args.cache_size.0,
        });
    }
    let deadline = options.deadline;
    let cluster = options.meta.join(", ");
    let is_inherited = saved
        .as_ref()
        .is_some_and(SavedSession::has_previous_session);
    let dfs = match saved {
        Some(saved) => Client::resume(options, saved).await,
        None => Client::connect_lazy(options).await,
    }?;
    if is_inherited {
        // Applications are waiting and the cluster may be unreachable, so start serving
        // immediately. Each request waits for the cluster until its own deadline.
        tokio::spawn(open_session(dfs.clone()));
        return Ok(dfs);
    }
    // On a soft mount, the client's own deadline expires first.
    let outcome = timeout(deadline + Duration::from_secs(5), dfs.open_session()).await;
    let hint = format!(
        "cannot reach the cluster at {cluster}; is a metadata node running there? (dfsctl --meta {cluster} status)"
    )
    .replace(", ", ",");
    match outcome {
        Ok(Ok(())) => Ok(dfs),
        // These messages name the cause and the remedy.
        Ok(Err(error))
            if matches!(
                error.code(),
                ErrorCode::Unauthenticated | ErrorCode::PermissionDenied
            ) =>
        {
            Err(anyhow!("{error}"))
        }
        Ok(Err(error)) => Err(anyhow!("{error}").context(hint)),
        Err(_) => Err(anyhow!("no response within {deadline:?}").context(hint)),
    }
}

/// Resumes the previous server's session before its lease expires, because the locks belong to it.
async fn open_session(dfs: Client) {
    while let Err(error) = dfs.open_session().await {
        tracing::warn!(%error, "cannot resume the session of the previous FUSE server; retrying");
    }
}

/// Opens the status socket and, if configured, the metrics endpoint. The mount works without them,
/// so failures are only logged.
fn open_socket(
    args: &Args,
    device: u64,
    connection: &OwnedFd,
    source: StatusSource,
) -> Option<StatusSocket> {
    if let Some(address) = args.metrics_listen {
        tokio::spawn(metrics::serve(address, source.clone()));
    }
    let run_dir = args
        .run_dir
        .clone()
        .unwrap_or_else(|| mount_control::run_dir(device::is_root()));
    status::serve(
        &run_dir,
        libc::minor(device),
        || sessions::is_connected(connection),
        source,
    )
    .inspect_err(|error| {
        tracing::warn!(
            "cannot open the status socket, so `dfsctl mount` cannot query this mount: {error:#}"
        )
    })
    .ok()
    .flatten()
}

/// Device number of the new mount. It is read from the mount table, not with stat(2): a process
/// that waits for its own FUSE reply can be neither killed nor unmounted.
fn device_of(mountpoint: &Path) -> anyhow::Result<u64> {
    // Old kernels skip lines of the mount table during concurrent unmounts.
    for _ in 0..10 {
        if let Some(minor) =
            mount_control::device_at(mountpoint).context("cannot read the mount table")?
        {
            return Ok(libc::makedev(0, minor));
        }
    }
    bail!("cannot find the new mount in the mount table")
}

/// Raises the read-ahead, which is 128 KiB by default and can only be changed by root.
fn set_read_ahead(device: u64) {
    let path = format!(
        "/sys/class/bdi/{}:{}/read_ahead_kb",
        libc::major(device),
        libc::minor(device)
    );
    if let Err(error) = std::fs::write(&path, READ_AHEAD_KIB.to_string()) {
        tracing::debug!(path, %error, "cannot set the kernel's read-ahead");
    }
}

/// Unmounts `mountpoint`. If `expected_device` is given, no other device is unmounted: another file
/// system may have been mounted over this one, or in its place after `umount -l`. `is_served` says
/// whether a FUSE server is still running.
async fn detach(
    mountpoint: &Path,
    expected_device: Option<u64>,
    is_served: bool,
) -> anyhow::Result<()> {
    let mounted_device =
        mount_control::device_at(mountpoint).context("cannot read the mount table")?;
    if expected_device
        .is_some_and(|expected_device| mounted_device != Some(libc::minor(expected_device)))
    {
        tracing::info!("not unmounting: another file system is now mounted there");
        return Ok(());
    }
    let path = mountpoint.to_owned();
    spawn_blocking(move || device::detach(&path, is_served))
        .await
        .context("the unmount thread panicked")?
}
