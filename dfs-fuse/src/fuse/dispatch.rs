//! Runs each request inside its tracing span and passes the result to the reply.
//!
//! A blocked request is *abandoned* if its deadline expires, an administrator aborts it, or its
//! caller is being killed. A signal that the caller survives has no effect, because applications do
//! not expect EINTR from a regular file; only a lock wait ends at any signal.
//!
//! The caller of an abandoned request gets an error at once. The operation continues, because it
//! may already have reached the cluster, and a handle or lock that it acquires is then released.

use std::{
    future::{pending, poll_fn},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};

use dfs_client::{CallingThread, Client};
use dfs_vfs::{Error, FileSystem, cancellation};
use fuser::Errno;
use futures::{FutureExt as _, future::BoxFuture};
use tokio::{runtime::Handle, time::sleep};
use tracing::Instrument as _;

use super::{
    inflight::{InflightGuard, InflightRequests, RequestContext},
    lazy_task,
    observer::{ObservedRequest, RequestObserver, RequestOutcome, RequestOutput},
    quiesce::QuiesceGate,
    replies, signals,
};
use crate::{config::OutagePolicy, operation::Operation};

/// Timeout of an operation that transfers chunks, as a multiple of the RPC deadline. It may need
/// many RPCs.
pub(crate) const TRANSFER_TIME_FACTOR: u32 = 4;
/// Added to the deadline of the cluster client, so that the client's more specific error arrives
/// before the dispatcher's timeout.
const CLIENT_GRACE: Duration = Duration::from_secs(1);
/// Interval between checks whether the caller of an interrupted request is being killed; short
/// enough that Ctrl-C feels immediate.
const KILL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a FLUSH request from close(2) may continue when its caller is being killed. The data of
/// that process is then normally committed by the time its parent learns of the exit.
const KILLED_FLUSH_GRACE: Duration = Duration::from_secs(1);
/// How long an interrupted lock wait may take to finish its RPC, which the leader answers within
/// half a second. If the caller got EINTR earlier and restarted the system call, the old RPC could
/// still be granted. Releasing that abandoned lock could then take away the lock of the new call.
const LOCK_WAIT_GRACE: Duration = Duration::from_secs(1);

/// When a new server takes over a mount, the kernel resends the requests that the previous server
/// has not answered. This says which of them may be executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplayPolicy {
    /// The previous server may have died in the middle of a request.
    IdempotentOnly,
    /// The previous server shut down cleanly, with no request in progress.
    All,
}

/// When requests fail without having completed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestPolicy {
    /// Deadline of one RPC, including retries.
    pub(crate) deadline: Duration,
    pub(crate) outage: OutagePolicy,
    pub(crate) replay: ReplayPolicy,
}

/// Executes requests.
pub(crate) struct Dispatcher {
    fs: Arc<FileSystem>,
    dfs: Client,
    runtime: Handle,
    observer: RequestObserver,
    inflight: InflightRequests,
    gate: Arc<QuiesceGate>,
    policy: RequestPolicy,
}

/// Releases what an abandoned request has acquired.
type CleanupFn<T> = Box<dyn FnOnce(T) -> BoxFuture<'static, ()> + Send>;

/// Sends the result of a request to the kernel.
type ReplyFn<T> = Box<dyn FnOnce(Result<T, Errno>) + Send>;

/// Cleanup for results that hold no resources.
async fn no_cleanup<T>(_: T) {}

impl Dispatcher {
    /// Creates a dispatcher on the current runtime.
    pub(crate) fn new(fs: Arc<FileSystem>, dfs: Client, policy: RequestPolicy) -> Self {
        Self {
            observer: RequestObserver::new(&fs, dfs.clone()),
            fs,
            dfs,
            runtime: Handle::current(),
            inflight: InflightRequests::default(),
            gate: Arc::default(),
            policy,
        }
    }

    pub(crate) fn fs(&self) -> &Arc<FileSystem> {
        &self.fs
    }

    pub(crate) fn client(&self) -> &Client {
        &self.dfs
    }

    /// The gate that holds back new requests during an upgrade or an unmount.
    pub(crate) fn gate(&self) -> &Arc<QuiesceGate> {
        &self.gate
    }

    /// The requests that are currently blocked.
    pub(crate) fn inflight(&self) -> &InflightRequests {
        &self.inflight
    }

    /// The observer of all requests.
    pub(crate) fn observer(&self) -> &RequestObserver {
        &self.observer
    }

    /// Calls `work`, which must not block, and returns its result. It bypasses the gate, so it runs
    /// even while an upgrade holds other requests back.
    pub(super) fn run_ungated<T>(
        &self,
        mut request: ObservedRequest,
        work: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Errno> {
        let started = Instant::now();
        let result = work();
        let outcome = result
            .as_ref()
            .map_or_else(RequestOutcome::Failed, |_| RequestOutcome::Success);
        self.observer
            .finish(&mut request, started.elapsed(), outcome);
        result.map_err(|error| replies::errno(&error))
    }

    /// Whether a previous server may already have executed this non-idempotent request.
    pub(super) fn is_unsafe_replay(&self, request: RequestContext) -> bool {
        request.is_resent()
            && !request.operation.is_idempotent()
            && self.policy.replay == ReplayPolicy::IdempotentOnly
    }

    /// Calls `work`, which may borrow from the request buffer, and passes its result and `reply` to
    /// `send`. Returns `reply` unused if `work` returns `None`, or if the gate is closed for an
    /// upgrade or an unmount.
    ///
    /// This path takes only microseconds, so it creates the request's span only to log an error.
    pub(super) fn try_run_now<T: RequestOutput, R>(
        &self,
        observed: &mut ObservedRequest,
        reply: R,
        work: impl FnOnce() -> Option<Result<T, Error>>,
        send: impl FnOnce(Result<T, Errno>, R),
    ) -> Option<R> {
        // Held until the reply is sent. If an upgrade replaced this server between `work` and the
        // reply, the kernel would resend the request, and it would be executed twice.
        let Some(_active) = self.gate.try_enter() else {
            return Some(reply);
        };
        let request = observed.context();
        let _runtime = self.runtime.enter();
        let started = Instant::now();
        let work = || CallingThread::new(request.pid).sync_scope(work);
        let outcome = match catch_unwind(AssertUnwindSafe(|| request.id.sync_scope(work))) {
            Ok(None) => return Some(reply),
            Ok(Some(outcome)) => {
                let _span = outcome.is_err().then(|| request.span().entered());
                self.observer
                    .finish(observed, started.elapsed(), RequestOutcome::of(&outcome));
                outcome.map_err(|error| replies::errno(&error))
            }
            Err(_) => {
                tracing::error!(parent: request.span(), "request handler panicked");
                Err(Errno::EIO)
            }
        };
        send(outcome, reply);
        None
    }

    /// Starts `work` on this thread, and passes its result to `reply`. Never blocks.
    pub(super) fn run<T: RequestOutput + Send + 'static>(
        self: &Arc<Self>,
        request: ObservedRequest,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
        reply: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) {
        self.run_with_cleanup(request, None, work, no_cleanup, reply);
    }

    /// Like [`Self::run`]. If `work` succeeds after the request was abandoned, its result is passed
    /// to `cleanup`. `stop_waiting` is set when a lock wait should end.
    pub(super) fn run_with_cleanup<T, C>(
        self: &Arc<Self>,
        observed: ObservedRequest,
        stop_waiting: Option<Arc<AtomicBool>>,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
        cleanup: impl FnOnce(T) -> C + Send + 'static,
        reply: impl FnOnce(Result<T, Errno>) + Send + 'static,
    ) where
        T: RequestOutput + Send + 'static,
        C: Future<Output = ()> + Send + 'static,
    {
        let cleanup = Box::new(move |unclaimed| cleanup(unclaimed).boxed());
        self.start(
            observed,
            stop_waiting,
            work.boxed(),
            cleanup,
            Box::new(reply),
        );
    }

    /// Takes boxed arguments, so that it is compiled once for each type of result and not for each
    /// operation. The future `work` is also large, and without the box each wrapper would copy it.
    fn start<T: RequestOutput + Send + 'static>(
        self: &Arc<Self>,
        observed: ObservedRequest,
        stop_waiting: Option<Arc<AtomicBool>>,
        work: BoxFuture<'static, Result<T, Error>>,
        cleanup: CleanupFn<T>,
        reply: ReplyFn<T>,
    ) {
        let request = observed.context();
        let future = Arc::clone(self).execute(observed, stop_waiting, work, cleanup, reply);
        let future = Box::pin(request.id.scope(future).instrument(request.span()));
        if catch_unwind(AssertUnwindSafe(|| lazy_task::start(&self.runtime, future))).is_err() {
            // Dropping the reply has sent EIO. The mount continues.
            tracing::error!(parent: request.span(), "request handler panicked");
        }
    }

    async fn execute<T: RequestOutput>(
        self: Arc<Self>,
        mut observed: ObservedRequest,
        stop_waiting: Option<Arc<AtomicBool>>,
        work: BoxFuture<'static, Result<T, Error>>,
        cleanup: CleanupFn<T>,
        reply: ReplyFn<T>,
    ) {
        let request = observed.context();
        tracing::trace!(pid = request.pid, "request received");
        let started = Instant::now();
        // The guard of the gate, which makes an upgrade wait until the reply is sent. Lock waits
        // take no guard: they may last forever, and the kernel resends them to the next server.
        let mut active = None;
        let cancelled = Arc::new(AtomicBool::new(false));
        let gated_work = cancellation::scope(Arc::clone(&cancelled), async {
            if request.operation != Operation::SetlkWait {
                active = Some(self.gate.enter().await);
            }
            // The request may have been abandoned while the gate was closed.
            if request.operation.changes_names() {
                cancellation::check()?;
            }
            if self.is_unsafe_replay(request) {
                // The previous server may have executed the request, but the kernel assumes that a
                // failed request has changed nothing. Delay the error until the kernel's cached
                // names and attributes have expired.
                self.fs.outlast_kernel_caches().await;
                return Err(Error::OutcomeUnknown);
            }
            CallingThread::new(request.pid).scope(work).await
        });
        tokio::pin!(gated_work);
        // Most requests complete without blocking, and need neither a registration nor a timer.
        let first_poll = poll_fn(|context| Poll::Ready(gated_work.as_mut().poll(context))).await;
        let completion = match first_poll {
            Poll::Ready(outcome) => Ok(outcome),
            Poll::Pending => {
                let registration = self.inflight.register(request);
                tokio::select! {
                    biased;
                    outcome = &mut gated_work => Ok(outcome),
                    () = registration.aborted() => Err(Error::Aborted),
                    () = self.interruption(request, &registration, stop_waiting.as_deref()) => {
                        Err(Error::Interrupted)
                    }
                    limit = self.expiry(request.operation) => Err(Error::TimedOut(limit)),
                }
            }
        };
        let outcome = completion
            .as_ref()
            .map_or_else(RequestOutcome::Failed, RequestOutcome::of);
        self.observer
            .finish(&mut observed, started.elapsed(), outcome);
        let error = match completion {
            Ok(outcome) => return reply(outcome.map_err(|error| replies::errno(&error))),
            Err(error) => error,
        };
        cancelled.store(true, Ordering::Release);
        if let Some(stop_waiting) = stop_waiting {
            stop_waiting.store(true, Ordering::Relaxed);
        }
        reply(Err(replies::errno(&error)));
        if request.operation.survives_cancellation()
            && let Ok(unclaimed) = gated_work.await
        {
            cleanup(unclaimed).await;
        }
    }

    /// Completes when a signal should end the request.
    async fn interruption(
        &self,
        request: RequestContext,
        registration: &InflightGuard<'_>,
        stop_waiting: Option<&AtomicBool>,
    ) {
        registration.interrupted().await;
        if let Some(stop_waiting) = stop_waiting {
            stop_waiting.store(true, Ordering::Relaxed);
            return sleep(LOCK_WAIT_GRACE).await;
        }
        if request.operation == Operation::Flush {
            sleep(KILLED_FLUSH_GRACE).await;
        }
        loop {
            sleep(KILL_CHECK_INTERVAL).await;
            match signals::has_fatal_signal(request.pid) {
                Ok(true) => return,
                Ok(false) => {}
                // The signal may have been fatal, so do not wait forever. Give up after the timeout
                // that the request would have on a soft mount.
                Err(error) => {
                    tracing::debug!(%error, "cannot inspect the signals of an interrupted caller");
                    self.deadline(request.operation).await;
                    return;
                }
            }
        }
    }

    /// Completes when the request times out, and returns its timeout.
    async fn expiry(&self, operation: Operation) -> Duration {
        if self.policy.outage == OutagePolicy::Hard || operation == Operation::SetlkWait {
            return pending().await;
        }
        loop {
            let limit = self.deadline(operation).await;
            // While a large commit makes progress, the request may be waiting for it, so extend the
            // timeout. If the request is stuck in an RPC of its own, the client's deadline still
            // ends it.
            if !self.dfs.is_any_commit_advancing() {
                return limit;
            }
        }
    }

    /// Waits for the timeout of `operation` on a soft mount, and returns it.
    async fn deadline(&self, operation: Operation) -> Duration {
        let deadline = self.policy.deadline;
        if !operation.transfers_data() {
            sleep(deadline + CLIENT_GRACE).await;
            return deadline + CLIENT_GRACE;
        }
        // The rest of the timeout is a stall timeout, which does not count time during which a slow
        // link makes progress. It checks periodically, so start with a plain timer, which is
        // cheaper and which most requests do not outlast.
        sleep(deadline).await;
        let remaining = deadline * (TRANSFER_TIME_FACTOR - 1);
        // The inner future never completes, so this returns at the timeout.
        let _ = self
            .dfs
            .stall_timeout(remaining)
            .wait(pending::<()>())
            .await;
        deadline + remaining
    }
}

#[cfg(test)]
mod tests {
    use dfs_rpc::{
        RequestId,
        security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer},
    };
    use dfs_types::credential::{AccessScope, Role};
    use dfs_vfs::{CheckpointLog, MountOptions};
    use fuser::INodeNo;
    use tokio::{sync::oneshot, time::timeout};

    use super::*;

    const DEADLINE: Duration = Duration::from_millis(10);

    async fn dispatcher(outage: OutagePolicy) -> Arc<Dispatcher> {
        // No request needs the cluster.
        let issuer = CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT).expect("generated");
        let credentials = issuer
            .issue("test", Role::Client, AccessScope::default(), Vec::new())
            .expect("issued");
        let options = dfs_client::Options::new(vec!["127.0.0.1:1".to_owned()], credentials);
        let dfs = Client::connect_lazy(options).await.expect("valid options");
        let fs = FileSystem::new(
            dfs.clone(),
            MountOptions::default(),
            CheckpointLog::default(),
        );
        let policy = RequestPolicy {
            deadline: DEADLINE,
            outage,
            replay: ReplayPolicy::IdempotentOnly,
        };
        Arc::new(Dispatcher::new(fs, dfs, policy))
    }

    fn request(operation: Operation) -> RequestContext {
        RequestContext {
            id: RequestId::random(),
            unique: 2,
            operation,
            ino: INodeNo(2),
            pid: std::process::id(),
        }
    }

    /// Runs `work` and returns the receiver of its errno, which is 0 on success.
    fn run(
        dispatcher: &Arc<Dispatcher>,
        request: RequestContext,
        work: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> oneshot::Receiver<i32> {
        let (sender, errno) = oneshot::channel();
        dispatcher.run(dispatcher.observer().begin(request), work, |outcome| {
            let code = outcome.map_or_else(|errno| errno.code(), |()| 0);
            sender.send(code).expect("awaited");
        });
        errno
    }

    #[tokio::test]
    async fn soft_request_fails_at_its_deadline() {
        let dispatcher = dispatcher(OutagePolicy::Soft).await;
        let errno = run(&dispatcher, request(Operation::Read), pending());
        assert_eq!(errno.await, Ok(libc::EIO));
    }

    #[tokio::test]
    async fn hard_request_outlasts_deadline_and_survivable_signal() {
        let dispatcher = dispatcher(OutagePolicy::Hard).await;
        let mut errno = run(&dispatcher, request(Operation::Read), pending());
        dispatcher.inflight().interrupt(2);
        timeout(KILL_CHECK_INTERVAL * 3, &mut errno)
            .await
            .expect_err("the request is still blocked");
        assert_eq!(dispatcher.inflight().abort(), 1);
        assert_eq!(errno.await, Ok(libc::EIO));
    }

    #[tokio::test]
    async fn interrupted_request_of_invisible_caller_ends_on_hard_mount() {
        let dispatcher = dispatcher(OutagePolicy::Hard).await;
        let request = RequestContext {
            pid: 0,
            ..request(Operation::Read)
        };
        let errno = run(&dispatcher, request, pending());
        dispatcher.inflight().interrupt(2);
        assert_eq!(errno.await, Ok(libc::EINTR));
    }

    #[tokio::test]
    async fn resent_append_is_not_executed() {
        let dispatcher = dispatcher(OutagePolicy::Soft).await;
        for (operation, expected) in [(Operation::Append, libc::EIO), (Operation::Write, 0)] {
            let resent = RequestContext {
                unique: 1 << 63 | 2,
                ..request(operation)
            };
            assert_eq!(
                run(&dispatcher, resent, async { Ok(()) }).await,
                Ok(expected)
            );
        }
    }

    #[tokio::test]
    async fn closed_gate_leaves_write_to_the_next_server() {
        let dispatcher = dispatcher(OutagePolicy::Hard).await;
        assert!(dispatcher.gate().close(Duration::from_secs(60)).await);
        let append = request(Operation::Append);
        let mut observed = dispatcher.observer().begin(append);
        let unanswered = dispatcher.try_run_now(&mut observed, (), || Some(Ok(())), |_, ()| {});
        assert!(unanswered.is_some());
        let mut errno = run(&dispatcher, append, async { Ok(()) });
        assert!(errno.try_recv().is_err());
        dispatcher.gate().open();
        assert_eq!(errno.await, Ok(0));
    }
}
