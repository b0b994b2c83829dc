//! Determines the median of the wall clocks of the metadata and storage nodes. The cluster's time
//! follows that median, so a minority of wrong clocks does not affect it.
//!
//! Every node reports its wall clock when it refreshes its credentials, and counts once. Between
//! reports, the readings and the median are advanced with the boot clock (the time since boot),
//! which does not jump. A jump of the leader's wall clock therefore changes only the leader's own
//! reading. The responses to the refreshes carry the median to all nodes, so the next leader starts
//! with it.

use std::{collections::HashMap, sync::Arc, time::Duration};

use dfs_os::clock::{boot_now_ns, unix_now_ns};
use dfs_raft::CLOCK_TOLERANCE_NS;
use dfs_types::{
    credential::{Credential, Role},
    node::NodeLiveness,
};
use parking_lot::Mutex;

use crate::leader::term::LeaderTerm;

/// How long a new leader expects a report from every node that is not dead.
const REPORT_WAIT: Duration = Duration::from_secs(30);
/// How long a reading counts, in nanoseconds. The boot clock drifts by less than a second
/// meanwhile.
const READING_TTL_NS: u64 = 3600 * 1_000_000_000;

#[derive(Clone, Copy)]
struct ClockReading {
    /// Nanoseconds since the Unix epoch.
    clock_ns: i64,
    /// The local boot clock when the reading arrived.
    received_ns: u64,
}

/// The latest clock reading of each node.
pub(crate) struct ClockTracker {
    term: Arc<LeaderTerm>,
    /// By the role and the name of the node.
    readings: Mutex<HashMap<(Role, String), ClockReading>>,
}

impl ClockTracker {
    pub(crate) fn new(term: &Arc<LeaderTerm>) -> Self {
        Self {
            term: Arc::clone(term),
            readings: Mutex::default(),
        }
    }

    /// Records the wall clock of the holder of `credential`, in nanoseconds since the Unix epoch.
    /// Ignores 0, and the clocks of clients.
    pub(crate) fn record(&self, credential: &Credential, clock_ns: i64) {
        if clock_ns > 0 && matches!(credential.role, Role::Meta | Role::Storage) {
            let reading = ClockReading {
                clock_ns,
                received_ns: boot_now_ns(),
            };
            let node = (credential.role, credential.name.clone());
            self.readings.lock().insert(node, reading);
        }
    }

    /// Synchronizes this node's time with the median.
    pub(crate) fn tick(&self) {
        let raft = self.term.raft();
        let bounds = self.median_bounds();
        // Too few nodes have reported to determine the median, and no earlier median is known. The
        // estimate below would be nothing but this node's own clock, so wait for more reports.
        if !bounds.is_decided && raft.credentials().synchronized_time_ns().is_none() {
            return;
        }
        let estimate_ns = raft.median_clock_ns().unwrap_or_else(|_| unix_now_ns());
        raft.credentials()
            .synchronize_time(estimate_ns.clamp(bounds.low_ns, bounds.high_ns));
    }

    fn median_bounds(&self) -> MedianBounds {
        let raft = self.term.raft();
        let is_waiting = self.term.started().elapsed() < REPORT_WAIT;
        // The other nodes, each with whether a missing report is expected to arrive.
        let mut nodes = Vec::new();
        for status in raft.members() {
            if status.voter && !status.leader {
                nodes.push(((Role::Meta, status.member.name), is_waiting));
            }
        }
        let metadata = self.term.snapshot();
        for node in metadata
            .cluster()
            .nodes()
            .iter()
            .filter(|node| node.is_member())
        {
            let is_expected = is_waiting && node.health != NodeLiveness::Dead;
            nodes.push(((Role::Storage, node.name.clone()), is_expected));
        }

        let mut readings = self.readings.lock();
        let boot_ns = boot_now_ns();
        let age_ns = |reading: &ClockReading| boot_ns.saturating_sub(reading.received_ns);
        readings.retain(|_, reading| age_ns(reading) < READING_TTL_NS);
        let mut clocks_ns = vec![unix_now_ns()];
        let mut unknown = 0;
        // Members that share a name share a credential, and therefore one reading. Remove each
        // reading when it is used, so that it counts only once.
        let mut unused = readings.clone();
        for (node, is_expected) in nodes {
            match unused.remove(&node) {
                Some(reading) => {
                    clocks_ns.push(reading.clock_ns.saturating_add_unsigned(age_ns(&reading)));
                }
                None => unknown += usize::from(is_expected),
            }
        }
        MedianBounds::of(clocks_ns, unknown)
    }
}

/// The range in which the median lies, whatever the clocks of the nodes that have not reported yet
/// may read. With an even number of clocks, any time between the two middle ones is a median.
#[derive(Debug, PartialEq, Eq)]
struct MedianBounds {
    low_ns: i64,
    high_ns: i64,
    /// Whether further reports could not narrow the range by much.
    is_decided: bool,
}

impl MedianBounds {
    /// Computes the range from the known clocks, which must not be empty, and the number of unknown
    /// clocks.
    fn of(mut clocks_ns: Vec<i64>, unknown: usize) -> Self {
        clocks_ns.sort_unstable();
        let count = clocks_ns.len() + unknown;
        let low = ((count - 1) / 2).checked_sub(unknown);
        let low_ns = low.map_or(i64::MIN, |index| clocks_ns[index]);
        let high_ns = clocks_ns.get(count / 2).copied().unwrap_or(i64::MAX);
        Self {
            low_ns,
            high_ns,
            is_decided: unknown == 0 || high_ns.saturating_sub(low_ns) <= CLOCK_TOLERANCE_NS,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000_000_000_000;
    const AHEAD: i64 = NOW + 1000 * CLOCK_TOLERANCE_NS;
    const BEHIND: i64 = NOW - 1000 * CLOCK_TOLERANCE_NS;

    fn bounds(clocks_ns: &[i64], unknown: usize) -> (i64, i64, bool) {
        let bounds = MedianBounds::of(clocks_ns.to_vec(), unknown);
        (bounds.low_ns, bounds.high_ns, bounds.is_decided)
    }

    #[test]
    fn minority_cannot_move_the_median() {
        for wrong in [AHEAD, BEHIND, i64::MAX] {
            assert_eq!(bounds(&[wrong, NOW, NOW], 0), (NOW, NOW, true));
            assert_eq!(bounds(&[wrong, NOW, NOW, NOW], 0), (NOW, NOW, true));
            assert_eq!(bounds(&[wrong, NOW, NOW, NOW], 1), (NOW, NOW, true));
        }
    }

    #[test]
    fn tie_and_missing_reports_leave_the_previous_estimate_in_range() {
        assert_eq!(bounds(&[AHEAD, NOW], 0), (NOW, AHEAD, true));
        assert_eq!(bounds(&[AHEAD, NOW, NOW], 1), (NOW, AHEAD, false));
        assert_eq!(bounds(&[BEHIND, BEHIND], 2), (i64::MIN, i64::MAX, false));
    }
}
