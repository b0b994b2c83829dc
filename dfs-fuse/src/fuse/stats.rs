//! Request counters, latency histograms and the last error, for the status report and the metrics.

use std::{
    fmt,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant, SystemTime},
};

use dfs_mount_control::protocol::LastError;
use dfs_process::metrics::{Counter, Family, LatencyFamily, Registry, latency_family};
use dfs_rpc::log_limiter::LogLimiter;
use dfs_types::load::OperationLoad;
use dfs_vfs::Error;
use parking_lot::Mutex;

use super::inflight::RequestContext;
use crate::operation::Operation;

/// Maximum number of failures with the same message that are logged as warnings in ten seconds.
const FAILURES_PER_WINDOW: u32 = 10;

/// Request statistics of this server process.
#[derive(Debug)]
pub(crate) struct RequestStats {
    requests: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    last_error: Mutex<Option<LastError>>,
    log_limiter: Mutex<LogLimiter<String>>,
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
            log_limiter: Mutex::new(LogLimiter::new(FAILURES_PER_WINDOW)),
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
    /// Returns the numbers of all requests, of those rejected with an expected error such as
    /// ENOENT, and of those that failed unexpectedly.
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

    /// Counts a request that has been received.
    pub(super) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a completed request.
    pub(super) fn record(&self, operation: Operation, latency: Duration, load: OperationLoad) {
        let label = [("operation", operation.name())];
        self.latency
            .get_or_create(&label)
            .observe(latency.as_secs_f64());
        self.read_bytes.inc_by(load.read_bytes);
        self.written_bytes.inc_by(load.written_bytes);
    }

    /// Counts and logs the error of a request. Request errors are logged only here.
    pub(super) fn record_error(&self, request: RequestContext, error: &Error) {
        let operation = request.operation.name();
        let outcome = if error.is_unexpected() {
            self.failed.fetch_add(1, Ordering::Relaxed);
            let text = error.to_string();
            let admitted = self.log_limiter.lock().admit(&text, Instant::now().into());
            match admitted {
                Some(0) => tracing::warn!(%error, "request failed"),
                Some(suppressed) => tracing::warn!(%error, suppressed, "request failed"),
                None => tracing::debug!(%error, "request failed"),
            }
            *self.last_error.lock() = Some(LastError {
                operation: operation.to_owned(),
                ino: request.ino.0,
                text,
                at_s: SystemTime::UNIX_EPOCH
                    .elapsed()
                    .unwrap_or_default()
                    .as_secs(),
            });
            "failed"
        } else {
            self.rejected.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(%error, errno = error.errno(), "request rejected");
            "rejected"
        };
        self.errors
            .get_or_create(&[("operation", operation), ("outcome", outcome)])
            .inc();
    }
}
