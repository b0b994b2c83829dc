//! Mount lifecycle: connect to the cluster, mount, serve, unmount.

mod device;
mod fusermount;
mod request;
mod server;
mod sessions;
mod shutdown;
mod supervisor;
pub(crate) mod target;
pub(crate) mod watchdog;

use std::{
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail};
use dfs_client::{Client, SavedSession};
use dfs_os::record_file::RecordFile;
use dfs_process::mount_table;
use dfs_types::ErrorCode;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use tokio::time::timeout;

use self::{request::MountRequest, server::MountStarter, shutdown::ShutdownSignals};
use crate::{
    channel::{ServerEvent, SupervisorChannel, SupervisorCommand, TakeoverState},
    config::{Args, OutagePolicy},
};
pub(crate) use supervisor::run as supervise;

/// Timeout for closing the session with the metadata leader. After a timeout, the leader expires
/// the session because it is no longer renewed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between the attempts of [`wait_for_cluster`], in case they fail at once.
const CONNECT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the absolute path of the mount point.
///
/// # Errors
/// The mount point does not exist, is not a directory, or is a mount whose process has died.
pub(crate) fn check_mountpoint(path: &Path) -> anyhow::Result<PathBuf> {
    let (canonical_path, status) = path
        .canonicalize()
        .and_then(|canonical| {
            // A plain stat may be answered from the kernel's cache, even if the file system is
            // dead.
            let flags = AtFlags::STATX_FORCE_SYNC;
            let status = statx(CWD, &canonical, flags, StatxFlags::BASIC_STATS)?;
            Ok((canonical, status))
        })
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
    if !FileType::from_raw_mode(status.stx_mode.into()).is_dir() {
        bail!("mount point {} is not a directory", path.display());
    }
    Ok(canonical_path)
}

/// Blocks until the cluster accepts a session, or rejects the credentials. The launcher waits, not
/// the FUSE server, so that killing mount(8) cancels the mount.
///
/// # Errors
/// The options of the client are invalid.
pub(crate) fn wait_for_cluster(args: &Args, mountpoint: &Path) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(async {
        let description = format!("waiting to mount {}", mountpoint.display());
        let dfs = Client::connect_lazy(args.client.options(description)?).await?;
        while let Err(error) = dfs.open_session().await {
            if is_refusal(error.code()) {
                // Stop waiting. The attempt to mount gets the same error, and reports it.
                return Ok(());
            }
            eprintln!("mount.dfs: waiting for the cluster: {error}");
            tokio::time::sleep(CONNECT_RETRY_DELAY).await;
        }
        close_session(&dfs).await;
        Ok(())
    })
}

/// Whether the cluster has rejected the credentials, so that a retry is pointless.
fn is_refusal(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::Unauthenticated | ErrorCode::PermissionDenied
    )
}

async fn close_session(dfs: &Client) {
    if timeout(CLOSE_TIMEOUT, dfs.close()).await.is_err() {
        tracing::debug!("timed out closing the session; it will expire with its session lease");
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
    let starter = MountStarter::new(args, mountpoint, &dfs, supervisor);
    let served = async {
        let mut running = match takeover {
            Some(takeover) => {
                starter
                    .take_over(takeover, checkpoint, inherited_records)
                    .await?
            }
            None => starter.attach(checkpoint).await?,
        };
        if let Some(supervisor) = supervisor {
            supervisor
                .send(&ServerEvent::Ready, &[])
                .context("the supervisor has exited")?;
        }
        let drain_limit = running
            .serve_until_unmounted(args, mountpoint, &mut stop)
            .await?;
        anyhow::Ok((running, drain_limit))
    };
    let outcome = match served.await {
        Ok((running, drain_limit)) => running.drain(drain_limit, &mut stop).await,
        // Leave the session open, so that the next server can resume it. If no server follows, the
        // leader expires the session because it is no longer renewed.
        Err(error) if supervisor.is_some() => return Err(error),
        Err(error) => Err(error),
    };
    close_session(&dfs).await;
    outcome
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
    let mut request = MountRequest::new(args, mountpoint);
    request.flags.dev.get_or_insert(!current.has_flag("nodev"));
    request
        .flags
        .suid
        .get_or_insert(!current.has_flag("nosuid"));
    device::change_flags(&request)
}

/// Returns whether `path`, which need not exist, leads to `mountpoint` or below it. Neither the
/// mount point nor anything below it is accessed, because that could send a FUSE request which only
/// this process can answer.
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
        // The server would access its cache through its own mount, and deadlock.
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
        Ok(Err(error)) if is_refusal(error.code()) => Err(anyhow!("{error}")),
        Ok(Err(error)) => Err(anyhow!("{error}").context(hint)),
        Err(_) => Err(anyhow!("no response within {deadline:?}").context(hint)),
    }
}

/// Resumes the previous server's session with the leader before it expires, because the session
/// owns the file locks of the mount's applications.
async fn open_session(dfs: Client) {
    while let Err(error) = dfs.open_session().await {
        tracing::warn!(%error, "cannot resume the session of the previous FUSE server; retrying");
    }
}
