//! Faults of the cache disk: counting, logging, and bypassing a disk that does not respond.

use std::{
    path::PathBuf,
    pin::pin,
    sync::Weak,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{DiskCacheError, DiskCacheStatus, READ_TIMEOUT, writer::MAINTENANCE_INTERVAL};

/// Minimum time for which the cache is bypassed after a read has timed out.
const BYPASS_TIME: Duration = Duration::from_secs(10);
/// Minimum interval between warnings. A broken disk fails thousands of operations per second.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) struct CacheHealth {
    dir: PathBuf,
    write_timeout: Duration,
    state: Mutex<HealthState>,
}

struct HealthState {
    errors: u64,
    dropped_bytes: u64,
    warned_at: Option<Instant>,
    /// When the last read timed out, and a token that lives until its system call returns.
    stalled_read: Option<(Instant, Weak<()>)>,
    /// When the writer thread last made progress or was idle.
    writer_heartbeat: Instant,
    /// Why the writer cannot add data.
    writer_problem: Option<DiskCacheError>,
}

impl CacheHealth {
    pub(super) fn new(dir: PathBuf, write_timeout: Duration) -> Self {
        Self {
            dir,
            write_timeout,
            state: Mutex::new(HealthState {
                errors: 0,
                dropped_bytes: 0,
                warned_at: None,
                stalled_read: None,
                writer_heartbeat: Instant::now(),
                writer_problem: None,
            }),
        }
    }

    pub(super) fn record_error(&self, error: &DiskCacheError) {
        self.state.lock().errors += 1;
        self.warn(error);
    }

    fn warn(&self, error: &DiskCacheError) {
        let mut state = self.state.lock();
        if state
            .warned_at
            .is_some_and(|at| at.elapsed() < WARNING_INTERVAL)
        {
            return;
        }
        state.warned_at = Some(Instant::now());
        drop(state);
        tracing::warn!(%error, "disk cache fault; reading from the storage nodes instead");
    }

    /// Bypasses the cache for [`BYPASS_TIME`], and for as long as `running` is alive.
    pub(super) fn record_read_timeout(&self, running: Weak<()>) {
        self.state.lock().stalled_read = Some((Instant::now(), running));
        self.record_error(&self.stalled(READ_TIMEOUT));
    }

    pub(super) fn is_bypassed(&self) -> bool {
        let state = self.state.lock();
        state
            .stalled_read
            .as_ref()
            .is_some_and(|(at, running)| running.strong_count() > 0 || at.elapsed() < BYPASS_TIME)
    }

    pub(super) fn record_dropped_fill(&self, bytes: usize) {
        self.state.lock().dropped_bytes += bytes as u64;
        if let Err(error) = self.check_writer() {
            self.warn(&error);
        }
    }

    pub(super) fn record_writer_heartbeat(&self) {
        self.state.lock().writer_heartbeat = Instant::now();
    }

    pub(super) fn set_writer_problem(&self, problem: Option<DiskCacheError>) {
        self.state.lock().writer_problem = problem;
    }

    fn check_writer(&self) -> Result<(), DiskCacheError> {
        let silence = self.state.lock().writer_heartbeat.elapsed();
        if silence.saturating_sub(MAINTENANCE_INTERVAL) > self.write_timeout {
            return Err(self.stalled(self.write_timeout));
        }
        Ok(())
    }

    /// Awaits `work`, which depends on the writer thread, unless that thread hangs.
    pub(super) async fn while_writer_responds<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, DiskCacheError> {
        let mut work = pin!(work);
        loop {
            match tokio::time::timeout(MAINTENANCE_INTERVAL, &mut work).await {
                Ok(output) => return Ok(output),
                Err(_) => self.check_writer()?,
            }
        }
    }

    fn stalled(&self, timeout: Duration) -> DiskCacheError {
        DiskCacheError::Stalled {
            path: self.dir.clone(),
            timeout,
        }
    }

    /// Returns the status, without the fields that come from the index.
    pub(super) fn status(&self) -> DiskCacheStatus {
        let stall = if self.is_bypassed() {
            Some(self.stalled(READ_TIMEOUT))
        } else {
            self.check_writer().err()
        };
        let state = self.state.lock();
        DiskCacheStatus {
            errors: state.errors,
            dropped_bytes: state.dropped_bytes,
            problem: stall.or_else(|| state.writer_problem.clone()),
            ..DiskCacheStatus::default()
        }
    }
}
