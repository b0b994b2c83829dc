//! Detects that the backlog of replica moves, the bytes that wait to be moved to another node, does
//! not shrink. The caller passes the time.

use std::time::{Duration, Instant};

/// Interval at which the backlog is compared with its earlier size.
const PERIOD: Duration = Duration::from_secs(300);
/// Number of consecutive periods without progress after which the backlog is stalled. One is not
/// enough, because a change of a policy enlarges the backlog at once.
const STALLED_PERIODS: u32 = 2;

/// The trend of the bytes that wait to be moved.
#[derive(Debug, Default)]
pub(super) struct MoveBacklog {
    bytes: u64,
    /// When the current period began, and the backlog at that time; `None` without a backlog.
    period_start: Option<(Instant, u64)>,
    /// Bytes whose moves have completed in the current period.
    moved_bytes: u64,
    periods_without_progress: u32,
}

impl MoveBacklog {
    /// Records that `bytes` wait to be moved, and that `moved_bytes` were moved since the last
    /// call.
    pub(super) fn record(&mut self, bytes: u64, moved_bytes: u64, now: Instant) {
        if bytes == 0 {
            *self = Self::default();
            return;
        }
        self.bytes = bytes;
        self.moved_bytes += moved_bytes;
        let (since, bytes_before) = *self.period_start.get_or_insert((now, bytes));
        if now.saturating_duration_since(since) < PERIOD {
            return;
        }
        // While new chunks keep arriving, the backlog need not shrink even if the moves keep up. So
        // a period also counts as progress if it has moved at least as many bytes as are waiting
        // now.
        if bytes < bytes_before || bytes <= self.moved_bytes {
            self.periods_without_progress = 0;
        } else {
            self.periods_without_progress += 1;
        }
        self.period_start = Some((now, bytes));
        self.moved_bytes = 0;
    }

    /// Returns the size of the backlog if it is stalled, else 0.
    pub(super) fn stalled_bytes(&self) -> u64 {
        if self.periods_without_progress >= STALLED_PERIODS {
            self.bytes
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records one (backlog, moved bytes) per period, and returns the stalled bytes after each.
    fn stalled<const N: usize>(samples: [(u64, u64); N]) -> [u64; N] {
        let mut backlog = MoveBacklog::default();
        let mut now = Instant::now();
        samples.map(|(bytes, moved_bytes)| {
            now += PERIOD;
            backlog.record(bytes, moved_bytes, now);
            backlog.stalled_bytes()
        })
    }

    #[test]
    fn backlog_is_stalled_until_it_shrinks_or_ends() {
        assert_eq!(stalled([(9, 0), (9, 0), (9, 0), (8, 1)]), [0, 0, 9, 0]);
        assert_eq!(stalled([(7, 1), (8, 1), (9, 1), (0, 0)]), [0, 0, 9, 0]);
    }

    #[test]
    fn new_work_is_no_stall_while_moves_keep_up() {
        assert_eq!(stalled([(5, 1), (900, 1), (899, 1)]), [0; 3]);
        assert_eq!(stalled([(5, 50), (6, 50), (7, 50)]), [0; 3]);
    }
}
