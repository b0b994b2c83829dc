//! The status socket. It answers even if the cluster is unreachable or all threads of the runtime are busy.
//!
//! A separate thread serves one caller after the other. Only an upgrade has a thread of its own, since it may take minutes,
//! and an administrator who got no answer meanwhile would take the mount for dead. Only the user who mounted may connect.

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
    Dfs,
    mounts::{
        self, ASK_ABORT, ASK_STATUS, ASK_UPGRADE, Aborted, Cache, Operation, Report, Upgraded,
    },
};
use dfs_common::InodeId;
use tokio::runtime::Handle;

use crate::{
    fs::{Fs, coherence::LeaseState, handover::HandoverEntry},
    fuse::{Counters, Flights, Gate},
    mount::channel::{Channel, Word},
};

/// After this time without an answer the cluster counts as unreachable. Longer than any healthy answer takes, but short
/// enough for a waiting person.
const PROBE_LIMIT: Duration = Duration::from_secs(1);
/// Longest time for a caller to send its request, and to receive the answer.
const CALLER_LIMIT: Duration = Duration::from_secs(1);
/// Longest time for operations to finish before another process takes over.
const LEAVE_LIMIT: Duration = Duration::from_secs(10);
/// Most operations in one report.
const OPERATIONS_MAX: usize = 1000;

/// Sources of a report, and of the metrics.
#[derive(Clone)]
pub(crate) struct Facts {
    pub(crate) dfs: Dfs,
    pub(crate) fs: Arc<Fs<Dfs>>,
    pub(crate) flights: Arc<Flights>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) since: Instant,
    pub(crate) gate: Arc<Gate>,
    /// The supervisor, which starts the next process.
    pub(crate) supervisor: Option<Arc<Channel>>,
    /// Number of processes that served the mount before.
    pub(crate) predecessors: u64,
    /// Why the last upgrade failed, if the old program had to continue.
    pub(crate) refusal: Option<String>,
    /// Why the process has no log, if it should have one.
    pub(crate) log_error: Option<String>,
    /// Whether an upgrade is in progress. There is only one at a time.
    pub(crate) is_leaving: Arc<AtomicBool>,
}

/// The open socket; dropping this removes it.
pub(crate) struct Socket {
    path: PathBuf,
    /// Not used again as long as this process listens.
    ino: u64,
}

impl Socket {
    /// Opens the socket of the mount on `device`, in place of one that an earlier mount or process has left. Returns
    /// `None` if the mount no longer exists: the kernel may have given the device number to another one.
    fn open(
        run_dir: &Path,
        device: u32,
        is_mounted: impl FnOnce() -> bool,
    ) -> anyhow::Result<Option<(Self, UnixListener)>> {
        fs::create_dir_all(run_dir)
            .with_context(|| format!("cannot make {}", run_dir.display()))?;
        let path = mounts::socket(run_dir, device);
        // Gets its name when it can be used, so that there is always one while processes take over from each other.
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
            .with_context(|| format!("cannot keep others from {}", new.display()))?;
        let ino = fs::metadata(&new)
            .with_context(|| format!("cannot look at {}", new.display()))?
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
        // After an unmount, the kernel may already have given the device number to another mount with its own socket.
        if fs::metadata(&self.path).is_ok_and(|found| found.ino() == self.ino)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::debug!(path = %self.path.display(), %error, "the status socket stays behind");
        }
    }
}

/// Opens the socket of the mount on `device`, and answers requests on it. Returns `None` if the mount no longer exists.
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
                    tracing::debug!(%error, "somebody asked for the status and did not get it");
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
        ASK_STATUS => serde_json::to_string(&report(runtime, facts))?,
        ASK_ABORT => {
            let operations = facts.flights.abort() as u64;
            tracing::warn!(
                operations,
                "an administrator ended the operations in flight"
            );
            serde_json::to_string(&Aborted { operations })?
        }
        ASK_UPGRADE => {
            if !facts.is_leaving.swap(true, Ordering::SeqCst) {
                return begin_upgrade(caller, runtime.clone(), facts.clone())
                    .inspect_err(|_| facts.is_leaving.store(false, Ordering::SeqCst));
            }
            serde_json::to_string(&Upgraded {
                refused: Some("another upgrade is in progress".to_owned()),
            })?
        }
        other => {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("nobody knows {other:?}"),
            ));
        }
    };
    caller.write_all(text.as_bytes())?;
    caller.write_all(b"\n")
}

/// Starts the thread of an upgrade, which answers the caller.
fn begin_upgrade(caller: UnixStream, runtime: Handle, facts: Facts) -> io::Result<()> {
    let run = move || {
        if let Err(error) = upgrade(&caller, &runtime, &facts) {
            tracing::debug!(%error, "somebody asked for an upgrade and does not know that it was refused");
        }
    };
    thread::Builder::new()
        .name("upgrade".into())
        .spawn(run)
        .map(drop)
}

/// Hands over the mount to another process. Returns only if that is impossible.
fn upgrade(mut caller: &UnixStream, runtime: &Handle, facts: &Facts) -> io::Result<()> {
    let outcome = runtime.block_on(leave(facts));
    if outcome.is_err() {
        facts.is_leaving.store(false, Ordering::SeqCst);
    }
    let refused = outcome.as_ref().err().map(|error| format!("{error:#}"));
    if let Some(why) = &refused {
        tracing::info!(why, "this process keeps the mount: the upgrade was refused");
    }
    let mut text = serde_json::to_vec(&Upgraded { refused })?;
    text.push(b'\n');
    let written = caller.write_all(&text);
    if outcome.is_ok() {
        tracing::info!("left the mount to the next process");
        // The process exits without dropping anything, because that would remove what the next process needs.
        // SAFETY: ends the process; nothing after it runs.
        unsafe { libc::_exit(0) };
    }
    written
}

/// Finishes everything that would be lost with this process, and informs the supervisor. Returns what must not be
/// dropped before this process has ended.
async fn leave(facts: &Facts) -> anyhow::Result<Vec<HandoverEntry>> {
    let supervisor = facts.supervisor.as_deref().context(
        "there is no supervisor to start another process: the mount is in the foreground without --supervise, or Linux is older than 6.9",
    )?;
    let program = std::env::current_exe().context("cannot tell where the program is")?;
    let program = installed_now(&program);
    // Otherwise operations would be held back in vain.
    facts
        .dfs
        .getattr(InodeId::ROOT)
        .await
        .context("the cluster does not answer")?;
    if !facts.gate.shut(LEAVE_LIMIT).await {
        bail!("operations are still under way after {LEAVE_LIMIT:?}");
    }
    let outcome = async {
        facts
            .fs
            .publish_all()
            .await
            .context("cannot publish the files that are open for writing")?;
        let listings = facts
            .fs
            .record_listings()
            .await
            .context("cannot record the directories that are being read")?;
        supervisor
            .send(&Word::Next(program), &[])
            .context("the supervisor is gone")?;
        Ok(listings)
    }
    .await;
    if outcome.is_err() {
        facts.gate.open();
    }
    outcome
}

/// Path of the program, which may have been replaced since it was started.
fn installed_now(program: &Path) -> PathBuf {
    let text = program.as_os_str().as_bytes();
    let text = text.strip_suffix(b" (deleted)").unwrap_or(text);
    PathBuf::from(OsStr::from_bytes(text))
}

fn report(runtime: &Handle, facts: &Facts) -> Report {
    let unreachable = probe(runtime, &facts.dfs);
    let waiting = facts.flights.waiting();
    let (memory_used_bytes, memory_peak_bytes) = facts.dfs.memory_usage();
    let (requests, refused, failed) = facts.counters.counts();
    Report {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: process::id(),
        is_supervised: facts.supervisor.is_some(),
        predecessors: facts.predecessors,
        is_handing_over: facts.is_leaving.load(Ordering::SeqCst),
        upgrade_refused: facts.refusal.clone(),
        log_error: facts.log_error.clone(),
        age_s: facts.since.elapsed().as_secs(),
        is_reachable: unreachable.is_none(),
        unreachable,
        operations_waiting: waiting.len() as u64,
        operations: waiting
            .into_iter()
            .take(OPERATIONS_MAX)
            .map(operation)
            .collect(),
        memory_used_bytes,
        memory_peak_bytes,
        memory_max_bytes: facts.dfs.options().memory_bytes,
        requests,
        refused,
        failed,
        last_error: facts.counters.last_error(),
        cache: cache(facts.fs.coherence().lease_state()),
    }
}

fn cache(lease_state: LeaseState) -> Cache {
    match lease_state {
        LeaseState::Off => Cache::Brief,
        LeaseState::Leased => Cache::Leased,
        LeaseState::Lost(None) => Cache::Brief,
        LeaseState::Lost(Some(since)) => Cache::Lost {
            since_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
        },
    }
}

fn operation(waiting: crate::fuse::Waiting) -> Operation {
    let age_ms = u64::try_from(waiting.age.as_millis()).unwrap_or(u64::MAX);
    Operation {
        name: waiting.operation.to_owned(),
        ino: waiting.ino,
        pid: waiting.pid,
        age_ms,
    }
}

/// Asks the cluster for its root directory. Returns the error, if any. This thread measures the time itself, because
/// the runtime may be busy.
fn probe(runtime: &Handle, dfs: &Dfs) -> Option<String> {
    let (sender, answer) = mpsc::channel();
    let dfs = dfs.clone();
    let asking = runtime.spawn(async move {
        // Fails if the time is up and nobody waits any more.
        let _ = sender.send(
            dfs.getattr(InodeId::ROOT)
                .await
                .err()
                .map(|error| error.to_string()),
        );
    });
    let answer = answer.recv_timeout(PROBE_LIMIT);
    asking.abort();
    answer.unwrap_or_else(|_| Some(format!("no answer within {PROBE_LIMIT:?}")))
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
        assert!(open(false).is_none(), "it took over too late");
        let connected = UnixStream::connect(mounts::socket(dir.path(), 7)).expect("it is there");
        next.1.accept().expect("it belongs to the next one");
        drop(connected);
        drop(next);
        assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 0);
    }
}
