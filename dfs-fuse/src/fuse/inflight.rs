//! Tracks blocked requests, so that they can be listed, interrupted and aborted.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_rpc::RequestId;
use fuser::{INodeNo, Request};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::Span;

use crate::operation::Operation;

/// `FUSE_UNIQUE_RESEND` of include/uapi/linux/fuse.h.
const RESENT_BIT: u64 = 1 << 63;

/// Identifies a request and its caller.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestContext {
    /// Sent with every RPC that the request causes.
    pub(super) id: RequestId,
    /// The kernel's id of the request.
    pub(super) unique: u64,
    pub(super) operation: Operation,
    pub(super) ino: INodeNo,
    /// The calling thread; 0 if unknown.
    pub(super) pid: u32,
}

impl RequestContext {
    pub(super) fn new(operation: Operation, ino: INodeNo, req: &Request) -> Self {
        Self {
            id: RequestId::random(),
            unique: req.request_id().0,
            operation,
            ino,
            pid: req.pid(),
        }
    }

    /// Whether the kernel already sent this request to a previous server.
    pub(super) fn is_resent(&self) -> bool {
        self.unique & RESENT_BIT != 0
    }

    /// Creates the span of the request. Its level is ERROR, so that log lines of every level carry
    /// the request id.
    pub(super) fn span(&self) -> Span {
        tracing::error_span!(
            parent: None,
            "fuse",
            op = %self.operation.name(),
            ino = self.ino.0,
            request_id = %self.id
        )
    }
}

/// Each `Notify` stores an event that arrives before the request waits for it.
#[derive(Default)]
struct RequestEvents {
    interrupted: Notify,
    aborted: Notify,
}

struct InflightRequest {
    request: RequestContext,
    started: Instant,
    events: Arc<RequestEvents>,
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

/// All blocked requests, by the kernel's request id.
#[derive(Default)]
pub(crate) struct InflightRequests {
    table: Mutex<HashMap<u64, InflightRequest>>,
}

/// Registration of one request in [`InflightRequests`]; dropping it unregisters the request.
pub(super) struct InflightGuard<'a> {
    inflight: &'a InflightRequests,
    unique: u64,
    events: Arc<RequestEvents>,
}

impl InflightGuard<'_> {
    /// Waits until the caller receives a signal.
    pub(super) async fn interrupted(&self) {
        self.events.interrupted.notified().await;
    }

    /// Waits until an administrator aborts the request.
    pub(super) async fn aborted(&self) {
        self.events.aborted.notified().await;
    }
}

impl Drop for InflightGuard<'_> {
    fn drop(&mut self) {
        self.inflight.table.lock().remove(&self.unique);
    }
}

impl InflightRequests {
    pub(super) fn register(&self, request: RequestContext) -> InflightGuard<'_> {
        let events = Arc::<RequestEvents>::default();
        let entry = InflightRequest {
            request,
            started: Instant::now(),
            events: Arc::clone(&events),
        };
        self.table.lock().insert(request.unique, entry);
        InflightGuard {
            inflight: self,
            unique: request.unique,
            events,
        }
    }

    /// Delivers FUSE_INTERRUPT to the request `unique`, if it is blocked.
    pub(super) fn interrupt(&self, unique: u64) {
        let table = self.table.lock();
        let events = table.get(&unique).map(|entry| Arc::clone(&entry.events));
        drop(table);
        if let Some(events) = events {
            events.interrupted.notify_one();
        }
    }

    /// Fails all blocked requests and returns their number.
    pub(crate) fn abort(&self) -> usize {
        let all = std::mem::take(&mut *self.table.lock());
        for entry in all.values() {
            entry.events.aborted.notify_one();
        }
        all.len()
    }

    /// The blocked requests, oldest first.
    pub(crate) fn blocked(&self) -> Vec<BlockedRequest> {
        let now = Instant::now();
        let mut blocked: Vec<_> = self
            .table
            .lock()
            .values()
            .map(|entry| BlockedRequest {
                operation: entry.request.operation.name(),
                ino: entry.request.ino.0,
                pid: entry.request.pid,
                age: now.saturating_duration_since(entry.started),
                waits_for_lock: entry.request.operation == Operation::SetlkWait,
            })
            .collect();
        blocked.sort_unstable_by_key(|request| std::cmp::Reverse(request.age));
        blocked
    }
}
