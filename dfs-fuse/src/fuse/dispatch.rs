//! Runs the future of each request under a deadline and passes its result to the reply.

use std::{
    fmt,
    future::{Future, pending, poll_fn},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use dfs_client::{Client, mount_control::LastError};
use dfs_daemon::metrics::{Counter, Family, LatencyFamily, Registry, latency_family};
use dfs_vfs::{AttrReply, Error, FileSystem, WriteOffset, cancellation};
use fuser::{
    Errno, Generation, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyWrite, ReplyXattr,
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};

use super::{
    convert,
    inflight::{InflightRequests, RequestContext, cancel_on_signal},
    operation::Operation,
    quiesce::{QuiesceGate, QuiesceGuard},
};

/// The adapter between FUSE and the file system. Clones share their state.
#[derive(Clone)]
pub(crate) struct FuseAdapter {
    pub(super) fs: Arc<FileSystem<Client>>,
    dfs: Client,
    runtime: Handle,
    pub(super) stats: Arc<RequestStats>,
    inflight: Arc<InflightRequests>,
    gate: Arc<QuiesceGate>,
    /// Whether the kernel handles locks locally.
    pub(super) has_local_locks: bool,
    /// Whether all resent requests can be executed, because the previous server shut down cleanly
    /// with none in progress.
    pub(super) replays_all: bool,
}

/// Request statistics of this server process.
#[derive(Debug)]
pub(crate) struct RequestStats {
    requests: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    last_error: Mutex<Option<LastError>>,
    /// Request latency, by operation.
    latency: LatencyFamily<[(&'static str, &'static str); 1]>,
    /// `rejected` and `failed`, by operation.
    errors: Family<[(&'static str, &'static str); 2], Counter>,
    read_bytes: Counter,
    written_bytes: Counter,
}

impl Default for RequestStats {
    fn default() -> Self {
        Self {
            requests: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            last_error: Mutex::default(),
            latency: latency_family(),
            errors: Family::default(),
            read_bytes: Counter::default(),
            written_bytes: Counter::default(),
        }
    }
}

impl fmt::Display for RequestStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (requests, refusals, failures) = self.counts();
        write!(
            f,
            "{requests} requests, {refusals} rejected, {failures} failed"
        )
    }
}

impl RequestStats {
    /// Returns the numbers of all, rejected and failed requests.
    pub(crate) fn counts(&self) -> (u64, u64, u64) {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        (
            count(&self.requests),
            count(&self.rejected),
            count(&self.failed),
        )
    }

    pub(crate) fn last_error(&self) -> Option<LastError> {
        self.last_error.lock().clone()
    }

    /// Adds the counters to `registry`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Latency of FUSE requests, by operation";
        registry.register(
            "dfs_mount_operation_duration_seconds",
            help,
            self.latency.clone(),
        );
        let help = "FUSE requests that were rejected with an expected error such as ENOENT, or that \
         failed";
        registry.register("dfs_mount_operation_errors", help, self.errors.clone());
        registry.register(
            "dfs_mount_read_bytes",
            "Bytes read by the kernel",
            self.read_bytes.clone(),
        );
        registry.register(
            "dfs_mount_written_bytes",
            "Bytes written by the kernel",
            self.written_bytes.clone(),
        );
    }

    /// Records the latency of a request received at `began`.
    fn record_latency(&self, operation: Operation, began: Instant) {
        let label = [("operation", operation.name())];
        self.latency
            .get_or_create(&label)
            .observe(began.elapsed().as_secs_f64());
    }

    /// Replies to a read.
    pub(super) fn reply_data(&self, pieces: &[Bytes], reply: ReplyData) {
        self.read_bytes
            .inc_by(pieces.iter().map(|piece| piece.len() as u64).sum());
        match pieces {
            [] => reply.data(&[]),
            [whole] => reply.data(whole),
            pieces => reply.data(&pieces.concat()),
        }
    }

    /// Replies to a write of `length` bytes.
    pub(super) fn reply_written(&self, length: u32, reply: ReplyWrite) {
        self.written_bytes.inc_by(length.into());
        reply.written(length);
    }

    /// Counts and logs the error of a request, and returns its errno. Request errors are logged
    /// only here.
    pub(super) fn errno(&self, request: RequestContext, error: &Error) -> Errno {
        let operation = request.operation.name();
        let ino = request.ino.0;
        let outcome = if error.is_unexpected() {
            "failed"
        } else {
            "rejected"
        };
        self.errors
            .get_or_create(&[("operation", operation), ("outcome", outcome)])
            .inc();
        if error.is_unexpected() {
            self.failed.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(operation, ino, %error, "operation failed");
            let at = SystemTime::now()
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default();
            let last_error = LastError {
                operation: operation.to_owned(),
                ino,
                text: error.to_string(),
                at_s: at.as_secs(),
            };
            *self.last_error.lock() = Some(last_error);
        } else {
            self.rejected.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(operation, ino, %error, errno = error.errno(), "operation rejected");
        }
        Errno::from_i32(error.errno())
    }
}

pub(super) fn reply_entry(fs: &FileSystem<Client>, found: &AttrReply, reply: ReplyEntry) {
    let entry_ttl = fs.cache().entry_ttl();
    reply.entry_with_ttls(
        &found.ttl,
        &entry_ttl,
        &convert::attr(&found.attr),
        Generation(0),
    );
}

pub(super) fn reply_attr(
    reply: ReplyAttr,
) -> impl FnOnce(Result<AttrReply, Errno>) + Send + 'static {
    move |outcome| match outcome {
        Ok(found) => reply.attr(&found.ttl, &convert::attr(&found.attr)),
        Err(errno) => reply.error(super::stale_if_missing(errno)),
    }
}

/// Replies with an extended attribute, or only with its length if `size` is 0.
pub(super) fn reply_xattr(
    size: u32,
    reply: ReplyXattr,
) -> impl FnOnce(Result<Vec<u8>, Errno>) + Send + 'static {
    move |outcome| match outcome {
        Ok(value) => match u32::try_from(value.len()) {
            Ok(length) if size == 0 => reply.size(length),
            Ok(length) if length <= size => reply.data(&value),
            Ok(_) | Err(_) => reply.error(Errno::ERANGE),
        },
        Err(errno) => reply.error(super::stale_if_missing(errno)),
    }
}

/// Whether an operation failed but may still take effect.
pub(super) fn has_unknown_outcome<T>(outcome: &Result<T, Error>) -> bool {
    outcome
        .as_ref()
        .is_err_and(|error| error.errno() == libc::EIO)
}

/// The error for a resent request that is not idempotent.
fn outcome_unknown() -> Error {
    Error::rejected(
        libc::EIO,
        "the previous FUSE server died during this request; the outcome is unknown",
    )
}

/// Cleanup for results that hold no resources.
async fn no_cleanup<T>(_: T) {}

/// Completes after `limit`. With `transfers_data`, time during which a slow link makes progress is
/// not counted.
async fn request_timeout(dfs: &Client, limit: Duration, transfers_data: bool) {
    if transfers_data {
        // The inner future never completes, so this returns at the timeout.
        let _ = dfs.stall_timeout(limit).wait(pending::<()>()).await;
    } else {
        sleep(limit).await;
    }
}

impl FuseAdapter {
    /// Creates an adapter for `fs`. Requests run on `runtime` and take at most a few times the
    /// client's deadline, or longer while a slow link makes progress.
    pub(crate) fn new(
        fs: Arc<FileSystem<Client>>,
        dfs: Client,
        runtime: Handle,
        stats: Arc<RequestStats>,
    ) -> Self {
        let inflight = Arc::default();
        runtime.spawn(cancel_on_signal(Arc::downgrade(&inflight)));
        let gate = Arc::default();
        Self {
            fs,
            dfs,
            runtime,
            stats,
            inflight,
            gate,
            has_local_locks: false,
            replays_all: false,
        }
    }

    /// Allows all resent requests to be executed. Call this if the previous server shut down
    /// cleanly.
    pub(crate) fn allow_replay(&mut self) {
        self.replays_all = true;
    }

    /// Sets whether the kernel handles locks locally.
    pub(crate) fn set_local_locks(&mut self, are_local: bool) {
        self.has_local_locks = are_local;
    }

    /// The gate that every request passes.
    pub(crate) fn gate(&self) -> Arc<QuiesceGate> {
        Arc::clone(&self.gate)
    }

    /// The requests that are currently blocked.
    pub(crate) fn inflight(&self) -> Arc<InflightRequests> {
        Arc::clone(&self.inflight)
    }

    /// Whether a previous server may already have executed this non-idempotent request.
    fn is_unsafe_replay(&self, request: RequestContext) -> bool {
        request.is_resent && !request.operation.is_idempotent() && !self.replays_all
    }

    /// Call before a write through `handle`. If the write is going to fail because its outcome is
    /// unknown, records the error on the handle, so that the next fsync or close reports it too.
    pub(super) fn fail_unsafe_replay(
        &self,
        request: RequestContext,
        handle: u64,
        position: WriteOffset,
    ) {
        if self.is_unsafe_replay(request) {
            self.fs.fail_handle(handle, position, &outcome_unknown());
        }
    }

    /// Polls `work` on the request thread, moves it to the runtime if it is pending, and passes the
    /// result to `reply`.
    pub(super) fn run_inline<T, W>(
        &self,
        request: RequestContext,
        work: W,
        reply: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) where
        T: Send + 'static,
        W: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let mut future = Box::pin(self.request_future(request, work, no_cleanup, reply));
        let _runtime = self.runtime.enter();
        let first = catch_unwind(AssertUnwindSafe(|| {
            future
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()))
        }));
        match first {
            Ok(poll) if poll.is_pending() => drop(self.runtime.spawn(future)),
            Ok(_) => {}
            // Dropping the reply sends EIO. The mount continues.
            Err(_) => {
                tracing::error!(
                    asked.operation = request.operation.name(),
                    ino = request.ino.0,
                    "request handler panicked"
                )
            }
        }
    }

    /// Returns the result of `work` if it completes without blocking; otherwise drops `work`. Hold
    /// the guard until the reply is sent: after a takeover in between, the kernel would resend the
    /// request.
    pub(super) fn try_fast_path<T>(
        &self,
        request: RequestContext,
        work: impl Future<Output = Option<Result<T, Error>>>,
    ) -> Option<(Result<T, Errno>, QuiesceGuard)> {
        let active = self.gate.try_enter()?;
        let _runtime = self.runtime.enter();
        let began = Instant::now();
        let work = std::pin::pin!(work);
        let polled = catch_unwind(AssertUnwindSafe(|| {
            work.poll(&mut Context::from_waker(Waker::noop()))
        }));
        let outcome = match polled {
            Ok(Poll::Ready(outcome)) => outcome?.map_err(|error| self.stats.errno(request, &error)),
            Ok(Poll::Pending) => return None,
            Err(_) => {
                tracing::error!(
                    asked.operation = request.operation.name(),
                    ino = request.ino.0,
                    "request handler panicked"
                );
                Err(Errno::EIO)
            }
        };
        self.stats.requests.fetch_add(1, Ordering::Relaxed);
        self.stats.record_latency(request.operation, began);
        Some((outcome, active))
    }

    /// Spawns `work`, which needs an RPC, and passes the result to `reply`. Starting it on the
    /// request thread would cost a runtime wake-up for every message to another task.
    pub(super) fn spawn<T, W>(
        &self,
        request: RequestContext,
        work: W,
        reply: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) where
        T: Send + 'static,
        W: Future<Output = Result<T, Error>> + Send + 'static,
    {
        self.spawn_with_cleanup(request, work, no_cleanup, reply);
    }

    /// Like [`Self::spawn`]. If `work` succeeds after the request was cancelled, its result is
    /// passed to `cleanup`.
    pub(super) fn spawn_with_cleanup<T, W, G, B>(
        &self,
        request: RequestContext,
        work: W,
        cleanup: G,
        reply: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) where
        T: Send + 'static,
        W: Future<Output = Result<T, Error>> + Send + 'static,
        G: FnOnce(T) -> B + Send + 'static,
        B: Future<Output = ()> + Send + 'static,
    {
        drop(
            self.runtime
                .spawn(self.request_future(request, work, cleanup, reply)),
        );
    }

    fn request_future<T, W, G, B>(
        &self,
        request: RequestContext,
        work: W,
        cleanup: G,
        reply: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) -> impl Future<Output = ()> + Send + 'static
    where
        T: Send + 'static,
        W: Future<Output = Result<T, Error>> + Send + 'static,
        G: FnOnce(T) -> B + Send + 'static,
        B: Future<Output = ()> + Send + 'static,
    {
        let dfs = self.dfs.clone();
        let limit = request.timeout(self.dfs.options().deadline);
        let stats = Arc::clone(&self.stats);
        let inflight = Arc::clone(&self.inflight);
        let fs = Arc::clone(&self.fs);
        stats.requests.fetch_add(1, Ordering::Relaxed);
        let timed = Arc::clone(&stats);
        let began = Instant::now();
        let reply = move |outcome| {
            timed.record_latency(request.operation, began);
            reply(outcome);
        };
        // Enter before spawning, so that closing the gate also waits for requests that have not
        // started yet. Blocking lock requests are exempt: they may wait forever, and they continue
        // in the next server.
        let gate = Arc::clone(&self.gate);
        let waits_for_lock = request.operation == Operation::SetlkWait;
        let active = if waits_for_lock {
            None
        } else {
            gate.try_enter()
        };
        let is_unsafe_replay = self.is_unsafe_replay(request);
        async move {
            let _active = match active {
                None if !waits_for_lock => Some(gate.enter().await),
                active => active,
            };
            if is_unsafe_replay {
                fs.invalidate_all();
                return reply(Err(stats.errno(request, &outcome_unknown())));
            }
            let cancelled = Arc::new(AtomicBool::new(false));
            let mut work = std::pin::pin!(cancellation::scope(Arc::clone(&cancelled), work));
            // Most requests complete without blocking and are never registered as in flight.
            let outcome = match poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await {
                Poll::Ready(outcome) => Ok(outcome),
                Poll::Pending => {
                    let mut guard = inflight.register(request);
                    tokio::select! {
                        biased;
                        outcome = work.as_mut() => Ok(outcome),
                        why = guard.cancelled() => Err(why.error()),
                        () = request_timeout(&dfs, limit, request.operation.transfers_data()) => Err(Error::TimedOut(limit)),
                    }
                }
            };
            if request.operation.changes_names()
                && outcome.as_ref().map_or_else(|_| true, has_unknown_outcome)
            {
                fs.invalidate_all();
            }
            match outcome {
                Ok(outcome) => reply(outcome.map_err(|error| stats.errno(request, &error))),
                Err(error) => {
                    cancelled.store(true, Ordering::Release);
                    reply(Err(stats.errno(request, &error)));
                    let request_timeout = match request.operation.survives_cancellation() {
                        // Run to completion, which the RPC deadlines guarantee. Otherwise a handle
                        // or lock would leak.
                        true if request.operation.counts_handles() => work.await.ok(),
                        true => timeout(limit, work).await.ok().and_then(Result::ok),
                        false => None,
                    };
                    if let Some(unclaimed) = request_timeout {
                        cleanup(unclaimed).await;
                    } else if request.operation.changes_names() {
                        // An unacknowledged attempt may have taken effect since the first
                        // invalidation.
                        fs.invalidate_all();
                    }
                }
            }
        }
    }

    pub(super) fn spawn_entry<W>(&self, request: RequestContext, work: W, reply: ReplyEntry)
    where
        W: Future<Output = Result<AttrReply, Error>> + Send + 'static,
    {
        let fs = Arc::clone(&self.fs);
        self.spawn(request, work, move |outcome| match outcome {
            Ok(found) => reply_entry(&fs, &found, reply),
            Err(errno) => reply.error(errno),
        });
    }

    pub(super) fn spawn_empty<W>(&self, request: RequestContext, work: W, reply: ReplyEmpty)
    where
        W: Future<Output = Result<(), Error>> + Send + 'static,
    {
        self.spawn(request, work, move |outcome| match outcome {
            Ok(()) => reply.ok(),
            Err(errno) => reply.error(errno),
        });
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::InodeId;
    use dfs_vfs::{CheckpointLog, MountOptions};
    use fuser::INodeNo;

    use super::*;

    #[tokio::test]
    async fn quiesce_waits_for_fast_path_write_reply() {
        // Nothing is sent to the cluster.
        let options = dfs_client::Options::new(vec!["127.0.0.1:1".to_owned()]);
        let dfs = Client::connect_lazy(options).await.expect("valid options");
        let options = MountOptions {
            root: InodeId::ROOT,
            write_once: false,
            attr_timeout: Duration::ZERO,
            keeps_killed: false,
        };
        let fs = Arc::new(FileSystem::new(
            dfs.clone(),
            options,
            CheckpointLog::default(),
        ));
        let adapter = FuseAdapter::new(fs, dfs, Handle::current(), Arc::default());
        let request = RequestContext {
            operation: Operation::Append,
            ino: INodeNo(2),
            pid: 0,
            is_resent: false,
        };
        let (outcome, active) = adapter
            .try_fast_path(request, async { Some(Ok(())) })
            .expect("the write does not block");
        outcome.expect("written");
        assert!(
            !adapter.gate().close(Duration::from_millis(10)).await,
            "the reply has not been sent"
        );
        drop(active);
        assert!(adapter.gate().close(Duration::from_secs(60)).await);
        assert!(
            adapter
                .try_fast_path(request, async { Some(Ok(())) })
                .is_none(),
            "the write is left to the next server"
        );
    }
}
