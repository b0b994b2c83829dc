//! Transfer counters, for metrics and heartbeats.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use dfs_process::metrics::RpcObserver;
use dfs_types::load::{LoadCounters, OperationLoad};
use parking_lot::Mutex;
use tonic::Code;

/// Transfer counters since process start.
#[derive(Debug, Default)]
pub struct ChunkTransferStats {
    bytes_written: AtomicU64,
    bytes_read: AtomicU64,
    repair_bytes: AtomicU64,
    decoded_bytes: AtomicU64,
    report_bytes: AtomicU64,
    reports: AtomicU64,
    streams: Arc<AtomicU32>,
    requests: Arc<RequestCounters>,
}

impl ChunkTransferStats {
    /// Returns the bytes of chunks stored.
    #[must_use]
    pub fn bytes_written(&self) -> u64 {
        self.bytes_written.load(Ordering::Relaxed)
    }

    /// Returns the bytes of chunks sent to clients and to other nodes.
    #[must_use]
    pub fn bytes_read(&self) -> u64 {
        self.bytes_read.load(Ordering::Relaxed)
    }

    /// Returns the part of [`ChunkTransferStats::bytes_read`] that was sent to repair or move
    /// replicas.
    #[must_use]
    pub fn repair_bytes(&self) -> u64 {
        self.repair_bytes.load(Ordering::Relaxed)
    }

    /// Returns the part of [`ChunkTransferStats::bytes_read`] that was decoded for degraded reads.
    #[must_use]
    pub fn decoded_bytes(&self) -> u64 {
        self.decoded_bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes of the pages of full chunk reports that were sent, and of their requests.
    #[must_use]
    pub fn report_bytes(&self) -> u64 {
        self.report_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of full chunk reports whose last page the leader has received.
    #[must_use]
    pub fn reports(&self) -> u64 {
        self.reports.load(Ordering::Relaxed)
    }

    /// Returns the number of chunk streams in progress.
    #[must_use]
    pub fn active_streams(&self) -> u32 {
        self.streams.load(Ordering::Relaxed)
    }

    /// Returns the observer that counts the requests of the node's servers.
    pub(crate) fn request_observer(&self) -> Arc<dyn RpcObserver> {
        self.requests.clone()
    }

    /// Returns the load since process start, and the time that it covers.
    pub(crate) fn load(&self) -> (LoadCounters, Duration) {
        let counters = LoadCounters {
            read_bytes: self.bytes_read(),
            written_bytes: self.bytes_written(),
            ..self.requests.counters.lock().clone()
        };
        (counters, self.requests.since.elapsed())
    }

    pub(crate) fn record_write(&self, bytes: u64) {
        self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn record_read(&self, bytes: u64) {
        self.bytes_read.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn record_repair_read(&self, bytes: u64) {
        self.record_read(bytes);
        self.repair_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn record_decoded(&self, bytes: u64) {
        self.record_read(bytes);
        self.decoded_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn record_report(&self, message: &impl prost::Message) {
        self.report_bytes
            .fetch_add(message.encoded_len() as u64, Ordering::Relaxed);
    }

    pub(crate) fn record_report_end(&self) {
        self.reports.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a stream as active until the guard is dropped.
    pub(crate) fn stream_guard(&self) -> StreamGuard {
        self.streams.fetch_add(1, Ordering::Relaxed);
        StreamGuard(self.streams.clone())
    }
}

/// The number, latency and failures of the requests that the node has served.
#[derive(Debug)]
struct RequestCounters {
    since: Instant,
    counters: Mutex<LoadCounters>,
}

impl Default for RequestCounters {
    fn default() -> Self {
        Self {
            since: Instant::now(),
            counters: Mutex::default(),
        }
    }
}

impl RpcObserver for RequestCounters {
    fn record_rpc(&self, latency: Duration, code: Code) {
        // Only these codes count as failures of the node. The other codes are caused by the caller,
        // for example by cancelling a read after another replica has answered first.
        let is_failure = matches!(
            code,
            Code::Unknown
                | Code::DeadlineExceeded
                | Code::ResourceExhausted
                | Code::Internal
                | Code::Unavailable
                | Code::DataLoss
        );
        self.counters.lock().record(OperationLoad {
            latency: Some(latency),
            is_failure,
            ..OperationLoad::default()
        });
    }
}

/// Counts a stream as active until dropped.
#[derive(Debug)]
pub(crate) struct StreamGuard(Arc<AtomicU32>);

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
