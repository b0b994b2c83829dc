//! The status socket, which responds even if the cluster is unreachable or the runtime is
//! saturated.
//!
//! A dedicated thread serves connections one at a time. An upgrade gets its own thread, because it
//! may take minutes and the mount must not look dead meanwhile. Only the mounting user may connect.

use std::{
    ffi::OsStr,
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, PermissionsExt as _},
        net::{UnixListener, UnixStream},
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

use anyhow::{Context as _, bail};
use dfs_client::{
    Client,
    mount_control::{
        self, ABORT_REQUEST, STATUS_REQUEST, UPGRADE_REQUEST, AbortResponse, CacheMode, InflightOperation, MountStatus, UpgradeResponse,
    },
};
use dfs_common::InodeId;
use tokio::runtime::Handle;

use crate::{
    fs::{Fs, coherence::LeaseState, handover::HandoverEntry},
    fuse::{Counters, Flights, Gate},
    mount::channel::{Channel, Word},
};

/// The cluster is reported as unreachable after this timeout: longer than any healthy response, but
/// short enough for interactive use.
const PROBE_LIMIT: Duration = Duration::from_secs(1);
/// Read and write timeout of a connection.
const CALLER_LIMIT: Duration = Duration::from_secs(1);
/// How long an upgrade waits for active requests to finish.
const LEAVE_LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of requests listed in a report.
const OPERATIONS_MAX: usize = 1000;

/// The state from which the status report and the metrics are built.
#[derive(Clone)]
pub(crate) struct Facts {
    pub(crate) dfs: Client,
    pub(crate) fs: Arc<Fs<Client>>,
    pub(crate) flights: Arc<Flights>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) since: Instant,
    pub(crate) gate: Arc<Gate>,
    /// The channel to the supervisor, if there is one.
    pub(crate) supervisor: Option<Arc<Channel>>,
    /// Number of previous servers of this mount.
    pub(crate) predecessors: u64,
    /// Why the last upgrade was rolled back, if it was.
    pub(crate) refusal: Option<String>,
    /// The error that prevented opening the log file, if any.
    pub(crate) log_error: Option<String>,
    /// Whether an upgrade is in progress.
    pub(crate) is_leaving: Arc<AtomicBool>,
}

/// The bound socket; dropping it removes the socket file.
pub(crate) struct Socket {
    path: PathBuf,
    /// Inode number of the socket file, which cannot be reused while this process listens.
    ino: u64,
}

impl Socket {
    /// Binds the socket of the mount on `device`, replacing any stale one. Returns `None` if the
    /// mount no longer exists, because the kernel may have reassigned the device number.
    fn open(
        run_dir: &Path,
        device: u32,
        is_mounted: impl FnOnce() -> bool,
    ) -> anyhow::Result<Option<(Self, UnixListener)>> {
        fs::create_dir_all(run_dir)
            .with_context(|| format!("cannot create {}", run_dir.display()))?;
        let path = mount_control::socket(run_dir, device);
        // Bind under a temporary name and rename, so that a socket exists throughout a takeover.
        let new = run_dir.join(format!("{device}.{}", process::id()));
        match fs::remove_file(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot replace {}", new.display()));
            }
            Ok(()) | Err(_) => {}
        }
        let listener = UnixListener::bind(&new)
            .with_context(|| format!("cannot listen on {}", new.display()))?;
        fs::set_permissions(&new, fs::Permissions::from_mode(0o600))
            .with_context(|| format!("cannot set the permissions of {}", new.display()))?;
        let ino = fs::metadata(&new)
            .with_context(|| format!("cannot stat {}", new.display()))?
            .ino();
        if !is_mounted() {
            fs::remove_file(&new).with_context(|| format!("cannot remove {}", new.display()))?;
            return Ok(None);
        }
        fs::rename(&new, &path).with_context(|| format!("cannot replace {}", path.display()))?;
        Ok(Some((Self { path, ino }, listener)))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // After an unmount, another mount may already have the device number and its own socket.
        if fs::metadata(&self.path).is_ok_and(|found| found.ino() == self.ino)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove the status socket");
        }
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
    facts: Facts,
) -> anyhow::Result<Option<Socket>> {
    let runtime = Handle::current();
    let Some((socket, listener)) = Socket::open(run_dir, device, is_mounted)? else {
        return Ok(None);
    };
    thread::Builder::new()
        .name("status".into())
        .spawn(move || {
            for caller in listener.incoming() {
                if let Err(error) = caller.and_then(|caller| answer(caller, &runtime, &facts)) {
                    tracing::debug!(%error, "cannot serve a status request");
                }
            }
        })
        .context("cannot start the status thread")?;
    Ok(Some(socket))
}

fn answer(mut caller: UnixStream, runtime: &Handle, facts: &Facts) -> io::Result<()> {
    caller.set_read_timeout(Some(CALLER_LIMIT))?;
    caller.set_write_timeout(Some(CALLER_LIMIT))?;
    let mut question = String::new();
    BufReader::new((&caller).take(64)).read_line(&mut question)?;
    let text = match question.trim() {
        STATUS_REQUEST => serde_json::to_string(&report(runtime, facts))?,
        ABORT_REQUEST => {
            let operations = facts.flights.abort() as u64;
            tracing::warn!(
                operations,
                "an administrator aborted the requests in flight"
            );
            serde_json::to_string(&AbortResponse { operations })?
        }
        UPGRADE_REQUEST => {
            if !facts.is_leaving.swap(true, Ordering::SeqCst) {
                return begin_upgrade(caller, runtime.clone(), facts.clone())
                    .inspect_err(|_| facts.is_leaving.store(false, Ordering::SeqCst));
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
fn begin_upgrade(caller: UnixStream, runtime: Handle, facts: Facts) -> io::Result<()> {
    let run = move || {
        if let Err(error) = upgrade(&caller, &runtime, &facts) {
            tracing::debug!(%error, "cannot send the response to an upgrade request");
        }
    };
    thread::Builder::new()
        .name("upgrade".into())
        .spawn(run)
        .map(drop)
}

/// Exits so that a new server takes over the mount. Returns only if that is impossible.
fn upgrade(mut caller: &UnixStream, runtime: &Handle, facts: &Facts) -> io::Result<()> {
    let outcome = runtime.block_on(leave(facts));
    if outcome.is_err() {
        facts.is_leaving.store(false, Ordering::SeqCst);
    }
    let refused = outcome.as_ref().err().map(|error| format!("{error:#}"));
    if let Some(why) = &refused {
        tracing::info!(why, "upgrade rejected");
    }
    let mut text = serde_json::to_vec(&UpgradeResponse { error: refused })?;
    text.push(b'\n');
    let written = caller.write_all(&text);
    if outcome.is_ok() {
        tracing::info!("exiting for upgrade");
        // Exit without running destructors, which would remove the checkpoint records that the next
        // server needs.
        // SAFETY: ends the process; nothing after it runs.
        unsafe { libc::_exit(0) };
    }
    written
}

/// Quiesces the mount, commits all dirty data and notifies the supervisor. The returned checkpoint
/// entries must stay alive until the process exits.
async fn leave(facts: &Facts) -> anyhow::Result<Vec<HandoverEntry>> {
    let supervisor = facts.supervisor.as_deref().context(
        "the mount has no supervisor: it runs in the foreground without --supervise, or Linux \
         is older than 6.9",
    )?;
    let program = std::env::current_exe().context("cannot determine the path of mount.dfs")?;
    let program = installed_now(&program);
    // Avoid blocking requests for an upgrade that is bound to fail.
    facts
        .dfs
        .getattr(InodeId::ROOT)
        .await
        .context("the cluster is unreachable")?;
    if !facts.gate.shut(LEAVE_LIMIT).await {
        bail!("requests are still in progress after {LEAVE_LIMIT:?}");
    }
    let outcome = async {
        facts
            .fs
            .publish_all()
            .await
            .context("cannot commit the files that are open for writing")?;
        let listings = facts
            .fs
            .record_listings()
            .await
            .context("cannot checkpoint the open directories")?;
        supervisor
            .send(&Word::Next(program), &[])
            .context("the supervisor has exited")?;
        Ok(listings)
    }
    .await;
    if outcome.is_err() {
        facts.gate.open();
    }
    outcome
}

/// Path of the installed binary, which may have replaced the running one.
fn installed_now(program: &Path) -> PathBuf {
    let text = program.as_os_str().as_bytes();
    let text = text.strip_suffix(b" (deleted)").unwrap_or(text);
    PathBuf::from(OsStr::from_bytes(text))
}

fn report(runtime: &Handle, facts: &Facts) -> MountStatus {
    let unreachable = probe(runtime, &facts.dfs);
    let waiting = facts.flights.waiting();
    let (memory_used_bytes, memory_peak_bytes) = facts.dfs.memory_usage();
    let (requests, refused, failed) = facts.counters.counts();
    MountStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: process::id(),
        is_supervised: facts.supervisor.is_some(),
        predecessors: facts.predecessors,
        is_upgrading: facts.is_leaving.load(Ordering::SeqCst),
        upgrade_error: facts.refusal.clone(),
        log_error: facts.log_error.clone(),
        uptime_s: facts.since.elapsed().as_secs(),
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
        memory_max_bytes: facts.dfs.options().memory_bytes,
        requests,
        rejected: refused,
        failed,
        last_error: facts.counters.last_error(),
        cache: cache(facts.fs.coherence().lease_state()),
    }
}

fn cache(lease_state: LeaseState) -> CacheMode {
    match lease_state {
        LeaseState::Off => CacheMode::Brief,
        LeaseState::Leased => CacheMode::Leased,
        LeaseState::Lost(None) => CacheMode::Brief,
        LeaseState::Lost(Some(since)) => CacheMode::Lost {
            since_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
        },
    }
}

fn operation(waiting: crate::fuse::Waiting) -> InflightOperation {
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
    let (sender, answer) = mpsc::channel();
    let dfs = dfs.clone();
    let asking = runtime.spawn(async move {
        // Fails after the timeout.
        let _ = sender.send(
            dfs.getattr(InodeId::ROOT)
                .await
                .err()
                .map(|error| error.to_string()),
        );
    });
    let answer = answer.recv_timeout(PROBE_LIMIT);
    asking.abort();
    answer.unwrap_or_else(|_| Some(format!("no response within {PROBE_LIMIT:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_that_ends_leaves_the_socket_of_the_next_one_with_its_number() {
        let dir = tempfile::tempdir().expect("tmp");
        let open = |is_mounted| Socket::open(dir.path(), 7, || is_mounted).expect("open");
        let old = open(true);
        let next = open(true).expect("it is mounted");
        drop(old);
        assert!(open(false).is_none(), "the mount no longer exists");
        let connected = UnixStream::connect(mount_control::socket(dir.path(), 7)).expect("the socket exists");
        next.1.accept().expect("the socket belongs to the new mount");
        drop(connected);
        drop(next);
        assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 0);
    }
}
