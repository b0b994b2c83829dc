//! Runs each request inside its tracing span, under a deadline, and passes the result to the reply.

use std::{
    future::{Future, pending, poll_fn},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use dfs_client::Client;
use dfs_vfs::{Error, FileSystem, cancellation};
use fuser::Errno;
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};
use tracing::Instrument as _;

use super::{
    inflight::{InflightRequests, RequestContext, cancel_on_signal},
    operation::Operation,
    quiesce::{QuiesceGate, QuiesceGuard},
    stats::RequestStats,
};

/// Which of the requests that the kernel resends after a takeover may be executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReplayPolicy {
    /// The previous server may have died in the middle of a request.
    IdempotentOnly,
    /// The previous server shut down cleanly, with no request in progress.
    All,
}

/// Executes requests. Clones share their state.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    fs: Arc<FileSystem<Client>>,
    dfs: Client,
    runtime: Handle,
    stats: Arc<RequestStats>,
    inflight: Arc<InflightRequests>,
    gate: Arc<QuiesceGate>,
    replay: ReplayPolicy,
}

/// Polls a future without a waker. Returns `None` if it panics.
fn poll_once<F: Future>(future: Pin<&mut F>) -> Option<Poll<F::Output>> {
    catch_unwind(AssertUnwindSafe(|| {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }))
    .ok()
}

/// Whether an operation failed but may still take effect.
fn has_unknown_outcome<T>(outcome: &Result<T, Error>) -> bool {
    outcome
        .as_ref()
        .is_err_and(|error| error.errno() == libc::EIO)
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

impl Dispatcher {
    /// Creates a dispatcher on the current runtime. Requests take at most a few times the client's
    /// deadline, or longer while a slow link makes progress.
    pub(crate) fn new(
        fs: Arc<FileSystem<Client>>,
        dfs: Client,
        stats: Arc<RequestStats>,
        replay: ReplayPolicy,
    ) -> Self {
        let runtime = Handle::current();
        let inflight = Arc::default();
        runtime.spawn(cancel_on_signal(Arc::downgrade(&inflight)));
        Self {
            fs,
            dfs,
            runtime,
            stats,
            inflight,
            gate: Arc::default(),
            replay,
        }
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
    pub(super) fn is_unsafe_replay(&self, request: RequestContext) -> bool {
        request.is_resent
            && !request.operation.is_idempotent()
            && self.replay == ReplayPolicy::IdempotentOnly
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
        match poll_once(future.as_mut()) {
            Some(Poll::Ready(())) => {}
            Some(Poll::Pending) => drop(self.runtime.spawn(future)),
            // Dropping the reply sends EIO. The mount continues.
            None => tracing::error!(parent: request.span(), "request handler panicked"),
        }
    }

    /// Returns the result of `work` if it completes without blocking; otherwise drops `work`. Hold
    /// the guard until the reply is sent: after a takeover in between, the kernel would resend the
    /// request.
    ///
    /// This path takes only microseconds, so it creates the request's span only to log an error.
    pub(super) fn try_fast_path<T>(
        &self,
        request: RequestContext,
        work: impl Future<Output = Option<Result<T, Error>>>,
    ) -> Option<(Result<T, Errno>, QuiesceGuard)> {
        let active = self.gate.try_enter()?;
        let _runtime = self.runtime.enter();
        let started = Instant::now();
        let outcome = match poll_once(pin!(request.id.scope(work))) {
            Some(Poll::Ready(outcome)) => outcome?.map_err(|error| {
                request
                    .span()
                    .in_scope(|| self.stats.record_error(request, &error))
            }),
            Some(Poll::Pending) => return None,
            None => {
                tracing::error!(parent: request.span(), "request handler panicked");
                Err(Errno::EIO)
            }
        };
        self.stats.count_request();
        self.stats.record_latency(request.operation, started);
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
        stats.count_request();
        let reply_stats = Arc::clone(&stats);
        let started = Instant::now();
        let reply = move |outcome| {
            reply_stats.record_latency(request.operation, started);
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
        let future = async move {
            tracing::trace!(pid = request.pid, "request received");
            let _active = match active {
                None if !waits_for_lock => Some(gate.enter().await),
                active => active,
            };
            if is_unsafe_replay {
                fs.invalidate_all();
                return reply(Err(stats.record_error(request, &Error::OutcomeUnknown)));
            }
            let cancelled = Arc::new(AtomicBool::new(false));
            let mut work = pin!(cancellation::scope(Arc::clone(&cancelled), work));
            // Most requests complete without blocking and are never registered as in flight.
            let outcome = match poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await {
                Poll::Ready(outcome) => Ok(outcome),
                Poll::Pending => {
                    let mut guard = inflight.register(request);
                    tokio::select! {
                        biased;
                        outcome = work.as_mut() => Ok(outcome),
                        error = guard.cancelled() => Err(error),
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
                Ok(outcome) => reply(outcome.map_err(|error| stats.record_error(request, &error))),
                Err(error) => {
                    cancelled.store(true, Ordering::Release);
                    reply(Err(stats.record_error(request, &error)));
                    let late_result = match request.operation.survives_cancellation() {
                        // Run to completion, which the RPC deadlines guarantee. Otherwise a handle
                        // or lock would leak.
                        true if request.operation.affects_handles() => work.await.ok(),
                        true => timeout(limit, work).await.ok().and_then(Result::ok),
                        false => None,
                    };
                    if let Some(unclaimed) = late_result {
                        cleanup(unclaimed).await;
                    } else if request.operation.changes_names() {
                        // An unacknowledged attempt may have taken effect since the first
                        // invalidation.
                        fs.invalidate_all();
                    }
                }
            }
        };
        // The future is large; box it so that the wrappers do not copy it.
        request
            .id
            .scope(Box::pin(future))
            .instrument(request.span())
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::InodeId;
    use dfs_rpc::RequestId;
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
        let dispatcher = Dispatcher::new(fs, dfs, Arc::default(), ReplayPolicy::IdempotentOnly);
        let request = RequestContext {
            id: RequestId::random(),
            operation: Operation::Append,
            ino: INodeNo(2),
            pid: 0,
            is_resent: false,
        };
        let (outcome, active) = dispatcher
            .try_fast_path(request, async { Some(Ok(())) })
            .expect("the write does not block");
        outcome.expect("written");
        assert!(
            !dispatcher.gate().close(Duration::from_millis(10)).await,
            "the reply has not been sent"
        );
        drop(active);
        assert!(dispatcher.gate().close(Duration::from_secs(60)).await);
        assert!(
            dispatcher
                .try_fast_path(request, async { Some(Ok(())) })
                .is_none(),
            "the write is left to the next server"
        );
    }
}
