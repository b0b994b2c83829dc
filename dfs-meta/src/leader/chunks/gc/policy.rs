//! Decides which trash entries have expired, and which garbage may be released (deleted for good).
//! *Garbage* is an unlinked file that is not, or no longer, in the trash. These functions have no
//! side effects.
//!
//! Releasing a file too early destroys data that a client is reading. Each client therefore reports
//! the files that it has open, its *pins*, when it renews its session. A file is released only if
//! it has been garbage for long enough, is not pinned, and the leader knows the pins of all
//! sessions.

use std::{collections::BTreeSet, time::Duration};

use dfs_types::{InodeId, node::NodeState};

use crate::leader::chunks::placement::{candidate::Candidate, policy::has_hosts_for};

/// Conditions under which the leader may release an unlinked file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GcPolicy {
    /// Minimum time since the file became garbage.
    pub(crate) grace: Duration,
    /// Time since this leader's term began or the cluster clock last jumped.
    pub(crate) steady_uptime: Duration,
    /// Minimum value of `steady_uptime`: two renewal intervals, so that all clients have sent their
    /// pins.
    pub(crate) warm_up: Duration,
    /// Whether every live session has sent its full set of pins to this leader.
    pub(crate) all_pins_known: bool,
    /// Age of the oldest pin report among live sessions. A file that became garbage after
    /// that report may be open without a known pin.
    pub(crate) pin_report_age: Duration,
}

impl GcPolicy {
    /// Returns the minimum age of a releasable file in nanoseconds: the grace period, extended
    /// while any session is late with its pin report.
    pub(crate) fn min_age_ns(self) -> i64 {
        let min_age = self.grace.max(self.pin_report_age + OPEN_DELAY_MAX);
        i64::try_from(min_age.as_nanos()).unwrap_or(i64::MAX)
    }
}

/// Maximum time that the response to an open request is assumed to be in flight. A session renewal
/// that the client sends meanwhile does not report the file as pinned yet.
const OPEN_DELAY_MAX: Duration = Duration::from_secs(1);

/// Unlinked files past their grace period that clients still have open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PinnedGarbage {
    /// Number of files.
    pub(crate) files: u64,
    /// Total size in bytes.
    pub(crate) bytes: u64,
    /// The oldest file, and when it became garbage (nanoseconds since the Unix epoch).
    pub(crate) oldest: Option<(i64, InodeId)>,
}

impl PinnedGarbage {
    /// Adds a file. Files must be added oldest first.
    pub(crate) fn add(&mut self, since_ns: i64, file: InodeId, bytes: u64) {
        self.files += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        self.oldest.get_or_insert((since_ns, file));
    }
}

/// Cluster time, which all timestamps in the metadata use, and its estimated skew. The clocks of
/// the storage nodes stand in for the true time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterTime {
    /// Nanoseconds since the Unix epoch.
    pub(crate) now_ns: i64,
    /// Nanoseconds by which cluster time is ahead of the true time; 0 without skew.
    pub(crate) skew_ns: i64,
}

impl From<i64> for ClusterTime {
    fn from(now_ns: i64) -> Self {
        Self { now_ns, skew_ns: 0 }
    }
}

impl ClusterTime {
    /// Returns the age of a timestamp.
    ///
    /// Skew means that cluster time jumped forward. Timestamps from before the jump are compared
    /// with `now_ns - skew_ns`, later timestamps with `now_ns`.
    fn age_ns(self, since_ns: i64) -> i64 {
        let true_ns = self.now_ns.saturating_sub(self.skew_ns);
        // A timestamp from right before the jump may be slightly ahead of the true time, which is
        // only an estimate.
        let predates_clock_jump =
            self.skew_ns == 0 || since_ns <= true_ns.saturating_add(SKEW_MIN_NS);
        if predates_clock_jump {
            true_ns.saturating_sub(since_ns)
        } else {
            self.now_ns.saturating_sub(since_ns)
        }
    }

    /// Filters the `entries`, sorted by timestamp, that are at least `age_ns` old.
    fn filter_by_min_age<T>(
        self,
        entries: impl Iterator<Item = (i64, T)>,
        age_ns: i64,
    ) -> impl Iterator<Item = (i64, T)> {
        // After a clock jump, timestamp order is not age order, so check each entry. Entries after
        // `latest_ns` are too young in any case.
        let latest_ns = self.now_ns.saturating_sub(age_ns);
        entries
            .take_while(move |(since_ns, _)| *since_ns <= latest_ns)
            .filter(move |(since_ns, _)| self.age_ns(*since_ns) >= age_ns)
    }
}

/// Returns up to `limit` files that may be released now. `garbage` yields each file with the
/// cluster time in nanoseconds at which it became garbage, oldest first.
pub(crate) fn releasable(
    garbage: impl Iterator<Item = (i64, InodeId)>,
    policy: GcPolicy,
    time: impl Into<ClusterTime>,
    mut is_pinned: impl FnMut(i64, InodeId) -> bool,
    limit: usize,
) -> Vec<InodeId> {
    if policy.steady_uptime < policy.warm_up.max(policy.pin_report_age + OPEN_DELAY_MAX)
        || !policy.all_pins_known
    {
        return Vec::new();
    }
    time.into()
        .filter_by_min_age(garbage, policy.min_age_ns())
        .filter(|(since, file)| !is_pinned(*since, *file))
        .map(|(_, file)| file)
        .take(limit)
        .collect()
}

/// Returns up to `limit` trash entries older than `retention_ns`. `trash` yields each entry with
/// its removal time in nanoseconds, oldest first.
pub(crate) fn expired(
    trash: impl Iterator<Item = (i64, InodeId)>,
    retention_ns: i64,
    time: impl Into<ClusterTime>,
    limit: usize,
) -> Vec<InodeId> {
    time.into()
        .filter_by_min_age(trash, retention_ns)
        .map(|(_, file)| file)
        .take(limit)
        .collect()
}

/// Minimum difference that counts as clock skew. Smaller ones arise from heartbeat latency and
/// normal drift.
const SKEW_MIN_NS: i64 = 10_000_000_000;

/// Returns the lower median of `node_skews_ns`, or 0 if it is at most `SKEW_MIN_NS`. Each value is
/// cluster time minus a storage node's clock.
pub(crate) fn median_skew_ns(mut node_skews_ns: Vec<i64>) -> i64 {
    node_skews_ns.sort_unstable();
    let median_ns = node_skews_ns
        .get(node_skews_ns.len().saturating_sub(1) / 2)
        .copied()
        .unwrap_or(0);
    if median_ns > SKEW_MIN_NS {
        median_ns
    } else {
        0
    }
}

/// Returns how many bytes must be freed so that `replication` nodes each have `reserve_bytes` plus
/// `headroom_per_mille` of their capacity free. It adds up the deficits of the nodes that lack the
/// least, on distinct hosts if there are enough hosts. Nodes that are suspect or in maintenance
/// count too, but draining nodes do not.
///
/// Having fewer than `replication` nodes adds no deficit, because evicting trash would not help.
pub(crate) fn bytes_to_free(
    candidates: &[Candidate],
    replication: usize,
    headroom_per_mille: u64,
    reserve_bytes: u64,
) -> u64 {
    let mut deficits: Vec<(u64, &str)> = candidates
        .iter()
        // A node without a working volume has no capacity, which evicting trash does not change.
        .filter(|c| {
            matches!(
                c.state,
                NodeState::Alive | NodeState::Suspect | NodeState::Maintenance
            ) && !c.draining
        })
        .filter(|c| c.capacity_bytes > 0)
        .map(|c| {
            let required_free_bytes =
                reserve_bytes.saturating_add(c.capacity_bytes / 1000 * headroom_per_mille);
            let free_bytes = c.capacity_bytes.saturating_sub(c.used_bytes);
            (
                required_free_bytes.saturating_sub(free_bytes),
                c.host.as_str(),
            )
        })
        .collect();
    deficits.sort_unstable();
    if has_hosts_for(candidates, replication) {
        let mut hosts = BTreeSet::new();
        deficits.retain(|(_, host)| hosts.insert(*host));
    }
    deficits
        .into_iter()
        .map(|(deficit, _)| deficit)
        .take(replication)
        .fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use dfs_types::NodeId;
    use proptest::prelude::*;

    use super::*;

    const SECOND_NS: i64 = 1_000_000_000;

    fn policy() -> GcPolicy {
        GcPolicy {
            grace: Duration::from_secs(60),
            steady_uptime: Duration::from_secs(100),
            warm_up: Duration::from_secs(20),
            all_pins_known: true,
            pin_report_age: Duration::ZERO,
        }
    }

    fn file(n: u8) -> InodeId {
        InodeId(n.into())
    }

    #[test]
    fn nothing_is_released_until_all_pins_are_known() {
        let garbage = || [(0, file(1))].into_iter();
        let now = 1000 * SECOND_NS;
        let release = |policy| releasable(garbage(), policy, now, |_, _| false, 10).len();
        assert_eq!(release(policy()), 1);
        assert_eq!(
            release(GcPolicy {
                steady_uptime: Duration::from_secs(19),
                ..policy()
            }),
            0
        );
        assert_eq!(
            release(GcPolicy {
                all_pins_known: false,
                ..policy()
            }),
            0
        );
    }

    fn candidate(n: u32, capacity_bytes: u64, used_bytes: u64) -> Candidate {
        Candidate {
            id: NodeId(n),
            state: NodeState::Alive,
            draining: false,
            rack: String::new(),
            host: String::new(),
            class: None,
            capacity_bytes,
            used_bytes,
            outstanding_bytes: 0,
            disks: 1,
            queue_length: 0,
            recently_failed: false,
        }
    }

    #[test]
    fn full_host_needs_space_although_other_hosts_have_several_nodes() {
        let mut nodes =
            crate::leader::nodes::classes::tests::nodes("ssd:a hdd:a ssd:b hdd:b ssd:c");
        nodes[4].used_bytes = 1000;
        assert_eq!(bytes_to_free(&nodes, 3, 0, 10), 10);
        assert_eq!(bytes_to_free(&nodes, 2, 0, 10), 0);
    }

    #[test]
    fn bytes_to_free_is_deficit_of_emptiest_nodes() {
        let nodes = [
            candidate(1, 1000, 500),
            candidate(2, 1000, 990),
            candidate(3, 1000, 960),
            candidate(4, 1000, 999),
        ];
        assert_eq!(bytes_to_free(&nodes, 1, 50, 0), 0);
        assert_eq!(bytes_to_free(&nodes, 2, 50, 0), 10);
        assert_eq!(bytes_to_free(&nodes, 3, 50, 0), 50);
        assert_eq!(bytes_to_free(&nodes, 3, 50, 10), 70);
        let dead = nodes.map(|node| Candidate {
            state: NodeState::Dead,
            ..node
        });
        assert_eq!(bytes_to_free(&dead, 3, 50, 0), 0);
        let broken = [
            candidate(1, 1000, 500),
            candidate(2, 1000, 500),
            candidate(3, 0, 0),
        ];
        assert_eq!(
            bytes_to_free(&broken, 3, 50, 10),
            0,
            "evicting trash does not help a node without volumes"
        );
    }

    #[test]
    fn skew_is_the_median_over_nodes() {
        const DAY_NS: i64 = 86_400_000_000_000;
        assert_eq!(median_skew_ns(vec![]), 0);
        assert_eq!(median_skew_ns(vec![DAY_NS]), DAY_NS);
        assert_eq!(
            median_skew_ns(vec![DAY_NS, 5]),
            0,
            "one skewed node out of two is an outlier"
        );
        assert_eq!(median_skew_ns(vec![DAY_NS, 5, DAY_NS + 1]), DAY_NS);
        assert_eq!(
            median_skew_ns(vec![-DAY_NS, -DAY_NS, 5]),
            0,
            "negative skew is ignored"
        );
        assert_eq!(
            median_skew_ns(vec![3_000_000_000]),
            0,
            "small differences are tolerated"
        );
    }

    #[test]
    fn trash_expires_oldest_first() {
        let trash = || [(10, file(1)), (20, file(2)), (30, file(3))].into_iter();
        assert_eq!(expired(trash(), 100, 120, 10), [file(1), file(2)]);
        assert_eq!(expired(trash(), 100, 130, 1), [file(1)]);
        assert_eq!(expired(trash(), 100, 100, 10), []);
        assert_eq!(expired(trash(), 0, 25, 10), [file(1), file(2)]);
        // The clock jumped forward by 1000 s between the second and the third entry.
        let s = 1_000_000_000;
        let trash = || [(10 * s, file(1)), (20 * s, file(2)), (1030 * s, file(3))].into_iter();
        let expired_at = |now_s: i64| {
            expired(
                trash(),
                100 * s,
                ClusterTime {
                    now_ns: now_s * s,
                    skew_ns: 1000 * s,
                },
                10,
            )
        };
        assert_eq!(expired_at(1050), []);
        assert_eq!(expired_at(1110), [file(1)]);
        assert_eq!(expired_at(1130), [file(1), file(2), file(3)]);
    }

    proptest! {
        #[test]
        fn only_old_unpinned_files_are_released(
            ages in proptest::collection::vec(0..200i64, 0..40),
            pinned in proptest::collection::hash_set(0..40u8, 0..20),
            limit in 0..50usize,
        ) {
            let now = 1_000_000 * SECOND_NS;
            let mut garbage: Vec<(i64, InodeId)> =
                (0u8..).zip(&ages).map(|(n, age)| (now - age * SECOND_NS, file(n))).collect();
            garbage.sort();
            let is_pinned = |f: InodeId| pinned.contains(&(f.0 as u8));
            let released = releasable(garbage.iter().copied(), policy(), now, |_, f| is_pinned(f), limit);
            let expected: Vec<InodeId> = garbage
                .iter()
                .filter(|(since, f)| now - since >= 60 * SECOND_NS && !is_pinned(*f))
                .map(|(_, f)| *f)
                .take(limit)
                .collect();
            prop_assert_eq!(released, expected);
        }
    }
}
