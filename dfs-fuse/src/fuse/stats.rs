//! Request counters, latency histograms and the last error, for the status report and the metrics.

use std::{
    fmt,
    io::IoSlice,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use dfs_control::mount_control::LastError;
use dfs_daemon::metrics::{Counter, Family, LatencyFamily, Registry, latency_family};
use dfs_vfs::Error;
use fuser::{Errno, ReplyData, ReplyWrite};
use parking_lot::Mutex;

use super::{inflight::RequestContext, observer::BytesWritten, operation::Operation};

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
        let (requests, rejected, failed) = self.counts();
        write!(
            f,
            "{requests} requests, {rejected} rejected, {failed} failed"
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

    /// Counts a request.
    pub(super) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Records the latency of a request.
    pub(super) fn record_latency(&self, operation: Operation, latency: Duration) {
        let label = [("operation", operation.name())];
        self.latency
            .get_or_create(&label)
            .observe(latency.as_secs_f64());
    }

    /// Replies to a read.
    pub(super) fn reply_data(&self, pieces: &[Bytes], reply: ReplyData) {
        self.read_bytes
            .inc_by(pieces.iter().map(|piece| piece.len() as u64).sum());
        match pieces {
            [] => reply.data(&[]),
            [whole] => reply.data(whole),
            pieces => {
                let slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
                reply.data_vectored(&slices);
            }
        }
    }

    /// Replies to a write with the number of bytes written, or with its error.
    pub(super) fn reply_written(&self, outcome: Result<BytesWritten, Errno>, reply: ReplyWrite) {
        match outcome {
            Ok(BytesWritten(length)) => {
                self.written_bytes.inc_by(length.into());
                reply.written(length);
            }
            Err(errno) => reply.error(errno),
        }
    }

    /// Counts and logs the error of a request, and returns its errno. Request errors are logged
    /// only here, inside the request's span.
    pub(super) fn record_error(&self, request: RequestContext, error: &Error) -> Errno {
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
            tracing::warn!(%error, "request failed");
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
            tracing::debug!(%error, errno = error.errno(), "request rejected");
        }
        Errno::from_i32(error.errno())
    }
}
