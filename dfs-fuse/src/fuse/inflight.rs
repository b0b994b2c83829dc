//! Tracks blocked requests, so that they can be listed and cancelled.
//!
//! A process that waits for a FUSE reply cannot be killed until the reply arrives, and fuser does
//! not forward FUSE_INTERRUPT. Callers of blocked requests are therefore polled for pending
//! signals, and a killed caller gets an immediate error. The operation continues in the background
//! until its own deadline, because it may already have reached the cluster; any handle or lock that
//! it acquires is then released.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use dfs_rpc::RequestId;
use dfs_vfs::{
    Error,
    procfs::{self, PendingSignal},
};
use fuser::{INodeNo, Request};
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::spawn_blocking, time::sleep};
use tracing::Span;

use super::operation::Operation;

/// Interval between checks for pending signals; short enough that Ctrl-C feels immediate.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of an operation that transfers chunks, as a multiple of the RPC deadline. It may need
/// many RPCs.
pub(crate) const TRANSFER_TIME_FACTOR: u32 = 4;
/// Added to the client's deadline, so that the client's more specific error arrives first.
const CLIENT_GRACE: Duration = Duration::from_secs(1);
/// Effectively infinite.
const NO_DEADLINE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// `FUSE_UNIQUE_RESEND` of include/uapi/linux/fuse.h.
const RESENT_BIT: u64 = 1 << 63;

/// Identifies a request and its caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestContext {
    /// Sent with every RPC that the request causes.
    pub(super) id: RequestId,
    pub(super) operation: Operation,
    pub(super) ino: INodeNo,
    /// The calling thread; 0 if unknown.
    pub(super) pid: u32,
    /// Whether the kernel already sent this request to a previous server.
    pub(super) is_resent: bool,
}

impl RequestContext {
    pub(super) fn new(operation: Operation, ino: INodeNo, req: &Request) -> Self {
        Self {
            id: RequestId::random(),
            operation,
            ino,
            pid: req.pid(),
            is_resent: req.unique().0 & RESENT_BIT != 0,
        }
    }

    /// Creates the span of the request. Its level is ERROR, so that log lines of every level carry
    /// the request id.
    pub(super) fn span(&self) -> Span {
        tracing::error_span!(parent: None, "fuse", op = %self.operation.name(), ino = self.ino.0, request_id = %self.id)
    }

    /// The timeout of the request, given the deadline of one RPC.
    pub(super) fn timeout(&self, call_deadline: Duration) -> Duration {
        if self.operation == Operation::SetlkWait {
            NO_DEADLINE
        } else if self.operation.transfers_data() {
            call_deadline * TRANSFER_TIME_FACTOR
        } else {
            call_deadline + CLIENT_GRACE
        }
    }
}

struct InflightRequest {
    request: RequestContext,
    started: Instant,
    cancel: oneshot::Sender<Error>,
}

/// A blocked request, as shown in the status report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BlockedRequest {
    pub(crate) operation: &'static str,
    pub(crate) ino: u64,
    pub(crate) pid: u32,
    pub(crate) age: Duration,
    pub(crate) waits_for_lock: bool,
}

/// All blocked requests.
#[derive(Default)]
pub(crate) struct InflightRequests {
    next: AtomicU64,
    table: Mutex<BTreeMap<u64, InflightRequest>>,
}

/// Registration of one request in [`InflightRequests`]; dropping it unregisters the request.
pub(super) struct InflightGuard {
    inflight: Arc<InflightRequests>,
    number: u64,
    cancelled: oneshot::Receiver<Error>,
}

impl InflightGuard {
    /// Waits until the request is cancelled, and returns the error for its caller.
    pub(super) async fn cancelled(&mut self) -> Error {
        // The sender is dropped without a message only after this guard was dropped.
        (&mut self.cancelled).await.unwrap_or(Error::Aborted)
    }
}

impl Drop for InflightGuard {
    fn drop(&mut self) {
        self.inflight.table.lock().remove(&self.number);
    }
}

impl InflightRequests {
    pub(super) fn register(self: &Arc<Self>, request: RequestContext) -> InflightGuard {
        let (cancel_sender, cancel_receiver) = oneshot::channel();
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.table.lock().insert(
            number,
            InflightRequest {
                request,
                started: Instant::now(),
                cancel: cancel_sender,
            },
        );
        InflightGuard {
            inflight: Arc::clone(self),
            number,
            cancelled: cancel_receiver,
        }
    }

    fn cancel(&self, number: u64, error: Error) {
        if let Some(entry) = self.table.lock().remove(&number) {
            // Fails if the request has just completed.
            let _ = entry.cancel.send(error);
        }
    }

    /// Cancels all blocked requests and returns their number.
    pub(crate) fn abort(&self) -> usize {
        let all = std::mem::take(&mut *self.table.lock());
        let count = all.len();
        for entry in all.into_values() {
            let _ = entry.cancel.send(Error::Aborted);
        }
        count
    }

    /// The blocked requests, oldest first.
    pub(crate) fn blocked(&self) -> Vec<BlockedRequest> {
        let table = self.table.lock();
        let list = table.values().map(
            |InflightRequest {
                 request, started, ..
             }| BlockedRequest {
                operation: request.operation.name(),
                ino: request.ino.0,
                pid: request.pid,
                age: started.elapsed(),
                waits_for_lock: request.operation == Operation::SetlkWait,
            },
        );
        list.collect()
    }

    fn long_blocked(&self) -> Vec<(u64, RequestContext)> {
        let table = self.table.lock();
        let overdue_requests = table.iter().filter(|(_, entry)| {
            entry.request.pid != 0 && entry.started.elapsed() >= POLL_INTERVAL
        });
        overdue_requests
            .map(|(number, entry)| (*number, entry.request))
            .collect()
    }
}

/// Cancels the requests of killed processes, until `inflight` is dropped.
pub(crate) async fn cancel_on_signal(inflight: Weak<InflightRequests>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(inflight) = inflight.upgrade() else {
            return;
        };
        let long_blocked = inflight.long_blocked();
        if long_blocked.is_empty() {
            continue;
        }
        let scan = spawn_blocking(move || {
            let to_cancel =
                long_blocked.into_iter().filter_map(
                    |(number, request)| match procfs::pending_signal(request.pid) {
                        PendingSignal::Kill => Some((number, Error::Interrupted)),
                        PendingSignal::Signal if request.operation == Operation::SetlkWait => {
                            Some((number, Error::Interrupted))
                        }
                        PendingSignal::Signal | PendingSignal::Nothing => None,
                    },
                );
            to_cancel.collect::<Vec<_>>()
        });
        let Ok(to_cancel) = scan.await else { return };
        to_cancel
            .into_iter()
            .for_each(|(number, error)| inflight.cancel(number, error));
    }
}
