//! Detects that the Raft logs of two nodes have forked. The *timeline* of a node records which
//! process has proposed each of the entries that the node has applied.
//!
//! A node that starts from an old disk image can continue the log from there. The two histories
//! then use the same terms and indexes for different entries, so Raft cannot tell them apart. Every
//! process therefore stamps the entries that it proposes with a random id, and the applied state
//! remembers which process has proposed which range of the log. Two nodes that disagree about one
//! index have forked. A restore or rescue starts a new timeline, in a new epoch.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Number of [`ProposerRun`]s that a timeline remembers. There is about one run for each change of
/// the leader.
const RUNS_MAX: usize = 256;
/// Number of runs in [`Timeline::recent`].
const RECENT_RUNS: usize = 8;

/// A log entry that holds commands, identified across forks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimelineEntry {
    /// Random id of the process that has proposed the entry.
    pub proposer: u64,
    /// Log index of the entry.
    pub index: u64,
}

/// A range of the log in which one process has proposed all commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ProposerRun {
    proposer: u64,
    first_index: u64,
    last_index: u64,
}

/// The proposers of the applied log entries. Cloning is O(1).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Timeline {
    /// Oldest first.
    earlier: Arc<Vec<ProposerRun>>,
    latest: Option<ProposerRun>,
    /// Whether runs before `earlier` were dropped.
    is_truncated: bool,
}

impl Timeline {
    /// Appends an entry, whose index must exceed all earlier ones.
    pub(crate) fn record(&mut self, entry: TimelineEntry) {
        if let Some(latest) = &mut self.latest
            && latest.proposer == entry.proposer
        {
            latest.last_index = entry.index;
            return;
        }
        let ended = self.latest.replace(ProposerRun {
            proposer: entry.proposer,
            first_index: entry.index,
            last_index: entry.index,
        });
        let earlier = Arc::make_mut(&mut self.earlier);
        earlier.extend(ended);
        if earlier.len() >= RUNS_MAX {
            earlier.remove(0);
            self.is_truncated = true;
        }
    }

    /// Returns the last entry, or `None` if no command was applied in this epoch.
    pub fn tip(&self) -> Option<TimelineEntry> {
        self.latest.map(|run| TimelineEntry {
            proposer: run.proposer,
            index: run.last_index,
        })
    }

    /// Returns whether `entry` is part of this history. An entry that is too old to tell counts as
    /// contained.
    pub fn contains(&self, entry: TimelineEntry) -> bool {
        let is_forgotten = self.is_truncated
            && self
                .runs()
                .next()
                .is_some_and(|run| entry.index < run.first_index);
        is_forgotten
            || self.runs().any(|run| {
                run.proposer == entry.proposer
                    && (run.first_index..=run.last_index).contains(&entry.index)
            })
    }

    /// Returns a log index at which the two histories differ, or `None` if one of them is a prefix
    /// of the other as far as both remember.
    pub(crate) fn fork_index(&self, other: &Self) -> Option<u64> {
        let both = [self.first_missing_in(other), other.first_missing_in(self)];
        both.into_iter().flatten().min()
    }

    /// Returns the end of this timeline, which is small enough to accompany every Raft message.
    pub(crate) fn recent(&self) -> Self {
        let dropped = self.earlier.len().saturating_sub(RECENT_RUNS - 1);
        if dropped == 0 {
            return self.clone();
        }
        Self {
            earlier: Arc::new(self.earlier[dropped..].to_vec()),
            latest: self.latest,
            is_truncated: true,
        }
    }

    fn runs(&self) -> impl Iterator<Item = &ProposerRun> {
        self.earlier.iter().chain(&self.latest)
    }

    /// Returns an index that has a different proposer in `other`, if there is one. Checks only the
    /// two ends of each run, up to the last index that `other` has applied, so the histories may
    /// have forked before the returned index.
    fn first_missing_in(&self, other: &Self) -> Option<u64> {
        let end = other.tip()?.index;
        self.runs()
            .filter(|run| run.first_index <= end)
            .flat_map(|run| {
                [run.first_index, run.last_index.min(end)].map(|index| TimelineEntry {
                    proposer: run.proposer,
                    index,
                })
            })
            .find(|entry| !other.contains(*entry))
            .map(|entry| entry.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(proposer: u64, index: u64) -> TimelineEntry {
        TimelineEntry { proposer, index }
    }

    /// Builds a timeline from the proposer of each index; 0 stands for an entry without commands.
    fn timeline(proposers: impl IntoIterator<Item = u64>) -> Timeline {
        let mut timeline = Timeline::default();
        for (index, proposer) in (1..).zip(proposers) {
            if proposer != 0 {
                timeline.record(entry(proposer, index));
            }
        }
        timeline
    }

    #[test]
    fn prefixes_of_one_history_do_not_fork() {
        let history = [0, 7, 7, 0, 8, 0, 8, 0, 0, 7, 7];
        let prefix = |length| timeline(history.into_iter().take(length));
        for one in 0..=history.len() {
            for other in 0..=history.len() {
                assert_eq!(prefix(one).fork_index(&prefix(other)), None);
                if let Some(tip) = prefix(one).tip() {
                    let has_applied = tip.index <= other as u64;
                    assert_eq!(prefix(other).contains(tip), has_applied);
                }
            }
        }
    }

    #[test]
    fn fork_is_found_although_its_log_is_longer() {
        let original = timeline([7, 7, 7, 7, 7]);
        let fork = timeline([7, 7, 0, 9, 9, 9, 9, 9]);
        assert_eq!(original.fork_index(&fork), Some(4));
        assert_eq!(fork.fork_index(&original), Some(4));
        assert!(!fork.contains(entry(7, 5)));
        assert!(fork.contains(entry(7, 2)));
    }

    #[test]
    fn fork_is_found_where_one_history_has_no_command() {
        let original = timeline([7, 7, 7]);
        assert_eq!(original.fork_index(&timeline([7, 7, 0, 0, 9])), Some(3));
    }

    #[test]
    fn forgotten_entries_are_no_evidence_of_a_fork() {
        let long = timeline(1..=3 * RUNS_MAX as u64);
        assert_eq!(long.runs().count(), RUNS_MAX);
        assert_eq!(long.recent().runs().count(), RECENT_RUNS);
        for length in [1, RUNS_MAX as u64, 3 * RUNS_MAX as u64 - 1] {
            let prefix = timeline(1..=length);
            assert_eq!(long.fork_index(&prefix), None);
            assert_eq!(long.recent().fork_index(&prefix), None);
            assert_eq!(long.fork_index(&prefix.recent()), None);
        }
    }
}
