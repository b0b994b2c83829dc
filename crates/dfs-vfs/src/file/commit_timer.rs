//! When the changes of a file that nobody closes or syncs are committed.

use std::time::Duration;

use tokio::time::Instant;

/// Time without a write after which a file is committed. The cluster keeps the ctime that programs
/// have seen only if the commit comes within 3 s, and `tar` reports a file whose ctime changes.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// The times of the first and the last change that no commit has taken yet.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct CommitTimer(Option<(Instant, Instant)>);

impl CommitTimer {
    pub(crate) fn record_change(&mut self, now: Instant) {
        let first = self.0.map_or(now, |(first, _)| first);
        self.0 = Some((first, now));
    }

    /// Records that a commit takes the changes so far.
    pub(crate) fn reset(&mut self) {
        self.0 = None;
    }

    /// Whether the file is idle at `time`, or its oldest change has waited for `interval`.
    pub(crate) fn is_due(self, time: Instant, interval: Duration) -> bool {
        self.0
            .is_some_and(|(first, last)| time >= last + IDLE_TIME || time >= first + interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_due_when_idle_or_after_the_interval() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let interval = Duration::from_secs(5);
        let mut timer = CommitTimer::default();
        assert!(!timer.is_due(at(9), interval));
        timer.record_change(at(0));
        assert!(!timer.is_due(at(1), interval) && timer.is_due(at(2), interval));
        timer.record_change(at(4));
        assert!(!timer.is_due(at(4), interval) && timer.is_due(at(5), interval));
        timer.reset();
        assert!(!timer.is_due(at(9), interval));
    }
}
