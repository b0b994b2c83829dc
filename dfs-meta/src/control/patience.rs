//! Bounds the time of scans over all chunks of a node or all files.
//!
//! A client gives up a call after ten seconds and repeats it, which would start the same scan again. So a scan ends
//! early, and the answer says that its figures are minimums.

use std::time::{Duration, Instant};

/// For the chunks of a node.
pub(crate) const CHUNKS_TIME: Duration = Duration::from_secs(2);
/// For the files that some chunks belong to.
pub(crate) const FILES_TIME: Duration = Duration::from_secs(3);

/// Tells a scan how long to continue.
#[derive(Debug)]
pub(crate) struct Patience {
    end: Instant,
    steps: u64,
    is_over: bool,
}

impl Patience {
    pub(crate) fn new(time: Duration) -> Self {
        Self {
            end: Instant::now() + time,
            steps: 0,
            is_over: false,
        }
    }

    /// Whether there is time to look at another record.
    pub(crate) fn go_on(&mut self) -> bool {
        // Reading the clock each time would take as long as the scan.
        if self.steps.is_multiple_of(1024) {
            self.is_over = Instant::now() >= self.end;
        }
        self.steps += u64::from(!self.is_over);
        !self.is_over
    }

    /// Whether a scan was ended early.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over
    }
}
