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
    is_exhausted: bool,
}

impl ScanBudget {
    pub(crate) fn new(time_limit: Duration) -> Self {
        Self {
            deadline: Instant::now() + time_limit,
            is_exhausted: false,
        }
    }

    /// Returns whether there is time for another record.
    pub(crate) fn try_step(&mut self) -> bool {
        // Any record may take a disk read, so every step reads the clock.
        self.is_exhausted = Instant::now() >= self.deadline;
        !self.is_exhausted
    }

    /// Returns whether the scan was cut short.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }
}
