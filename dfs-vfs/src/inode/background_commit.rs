//! Decides when a file that is appended to without close or fsync is due for a background commit.

use std::time::Duration;

use super::OpenInode;
use crate::backend::{Backend, VersionWriter as _};

/// A file is saved in each interval if its last chunk has grown by this part, as its inverse, and
/// otherwise after up to so many intervals.
const GROWTH_SHARE: u64 = 16;
const SLOW_FACTOR: u64 = 10;

impl<B: Backend> OpenInode<B> {
    /// Whether everything unpublished was appended with `O_APPEND`. As on a local disk, such bytes
    /// are kept whatever becomes of the program: what was there before them is still whole.
    pub(crate) fn is_only_appended(&self) -> bool {
        self.state().is_only_appended()
    }

    /// Whether what was appended should be published now, if this is asked every `interval`. Each
    /// time the last chunk is stored as a whole, so this happens less often if it has hardly grown,
    /// and not if the file was published lately.
    pub(crate) fn is_due(&self, writer: &B::Writer, interval: Duration) -> bool {
        let state = self.state();
        let size = writer.size();
        let last = state.attr.as_ref();
        let grown = size.saturating_sub(last.map_or(0, |attr| attr.size)).max(1);
        let wait = (size % writer.chunk_size() / grown / GROWTH_SHARE).clamp(1, SLOW_FACTOR);
        let age_ns = state
            .clock
            .now_ns()
            .saturating_sub(last.map_or(0, |attr| attr.mtime_ns));
        // Half an interval is allowed for rounds that are not exactly that far apart.
        let wanted = interval.as_nanos() * u128::from(2 * wait - 1) / 2;
        // Programs may have set a time in the future.
        u128::from(age_ns.unsigned_abs()) >= wanted
    }

    /// Notes that what was published is a save.
    pub(crate) fn set_background_committed(&self) {
        self.state().is_background_committed = true;
    }

    /// Whether readers expect what a writer appends: it has unpublished changes, or had some until
    /// they were saved.
    pub(crate) fn is_growing(&self) -> bool {
        let state = self.state();
        state.is_background_committed || state.is_dirty()
    }
}
