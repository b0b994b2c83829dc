//! Time limit for scans over all chunks of a node or over all files.
//!
//! A client times out after ten seconds and retries, which would restart the scan. A scan therefore
//! stops early, and the response marks its counts as lower bounds.

use std::time::{Duration, Instant};

/// Budget for scanning the chunks of a node.
pub(crate) const CHUNK_SCAN_BUDGET: Duration = Duration::from_secs(2);
/// Budget for finding the files that contain given chunks.
pub(crate) const FILE_SCAN_BUDGET: Duration = Duration::from_secs(3);

/// The deadline of a scan.
#[derive(Debug)]
pub(crate) struct ScanBudget {
    deadline: Instant,
    steps: u64,
    is_exhausted: bool,
}

impl ScanBudget {
    pub(crate) fn new(time_limit: Duration) -> Self {
        Self {
            deadline: Instant::now() + time_limit,
            steps: 0,
            is_exhausted: false,
        }
    }

    /// Returns whether there is time for another record.
    pub(crate) fn try_step(&mut self) -> bool {
        // Reading the clock for every record would double the scan time.
        if self.steps.is_multiple_of(1024) {
            self.is_exhausted = Instant::now() >= self.deadline;
        }
        self.steps += u64::from(!self.is_exhausted);
        !self.is_exhausted
    }

    /// Returns whether the scan was cut short.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }
}
