//! The failure detector: classifies storage nodes as alive, suspect or dead. It does no I/O, and
//! the caller passes the time.
//!
//! ```text
//!            suspect timeout, or failure reports         dead timeout
//!   alive ────────────────────────────────► suspect ────────────────► dead
//!     ▲                                        │                        │
//!     └────────────────────────────────────────┴────────────────────────┘
//!                                heartbeat
//! ```
//!
//! A node becomes suspect early, so that reads and placement avoid it, if two other storage nodes
//! have reported it unreachable since its last heartbeat, or if it has missed a heartbeat and
//! anyone has reported it. Clients do not count towards the two reporters, because many of them may
//! be behind the same broken switch or relay one storage node's error. Neither does a node that
//! cannot reach most of its peers, because it is probably partitioned itself.
//!
//! Only the dead timeout makes a node dead: one broken link must not trigger the re-replication of
//! a whole node. Timeouts start no earlier than this leader's term, because it does not know which
//! heartbeats its predecessor received.
//!
//! A node that repeatedly fails and returns is *flapping*. Its replicas count and are read as
//! usual, but placement avoids it for a hold-down period that doubles with every return and is
//! reset after a long stable period. A flapping node that sends heartbeats but is unreachable for
//! others stays suspect until the failure reports stop, instead of changing state with every
//! heartbeat.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_types::{NodeId, node::NodeLiveness};

/// Maximum number of failure reporters kept per node. Two make a node suspect.
const REPORTERS_MAX: usize = 8;

/// Number of returns within [`FLAP_RESET_TIME`] that cause no hold-down, so that a single restart,
/// as for an upgrade, is not penalized.
const FLAPS_TOLERATED: u32 = 1;
/// Length of the first hold-down, as a multiple of [`DetectorTimeouts::suspect`]. It doubles with
/// each further return.
const HOLD_DOWN_FACTOR_FIRST: u32 = 2;
/// Maximum hold-down period.
const HOLD_MAX: Duration = Duration::from_secs(15 * 60);
/// The return count of a node is reset if its last return is older than this.
const FLAP_RESET_TIME: Duration = Duration::from_secs(30 * 60);

/// Timeouts of the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DetectorTimeouts {
    /// Heartbeat interval.
    pub(crate) heartbeat: Duration,
    /// Time without a heartbeat after which a node is suspect.
    pub(crate) suspect: Duration,
    /// Time without a heartbeat after which a node is dead.
    pub(crate) dead: Duration,
}

/// The source of a report that a node is unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FailureReporter {
    /// Another storage node.
    Node(NodeId),
    /// Any client.
    Client,
    /// A node that tried to register with the same address or the same identity, which suggests
    /// that the earlier process is gone.
    Successor,
}

#[derive(Debug, Default)]
struct NodeHistory {
    last_heartbeat: Option<Instant>,
    reporters: BTreeSet<FailureReporter>,
    /// Peers that this node recently reported unreachable, with the time of the last report.
    unreachable_peers: BTreeMap<NodeId, Instant>,
    /// Whether the node could not reach most of its peers at its last heartbeat.
    is_partitioned: bool,
    /// When the node was last reported unreachable. Placement then avoids the node for the suspect
    /// timeout, even if it sends heartbeats.
    last_failure_report: Option<Instant>,
    /// Whether it announced a shutdown. It is suspect until its next heartbeat.
    is_shut_down: bool,
    /// When its return was last announced. The dead timeout restarts at this time.
    return_announced: Option<Instant>,
    /// Number of returns since its last long stable period.
    returns: u32,
    /// When it last returned.
    last_return: Option<Instant>,
    /// End of the hold-down period.
    held_until: Option<Instant>,
}

/// Heartbeat times and failure reports of all storage nodes.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    timeouts: DetectorTimeouts,
    leader_since: Instant,
    nodes: BTreeMap<NodeId, NodeHistory>,
}

impl FailureDetector {
    /// Creates a detector whose timeouts start at `leader_since`.
    pub(crate) fn new(timeouts: DetectorTimeouts, leader_since: Instant) -> Self {
        Self {
            timeouts,
            leader_since,
            nodes: BTreeMap::new(),
        }
    }

    /// Restarts all timeouts at `now` and discards earlier heartbeats, because this process was
    /// suspended.
    pub(crate) fn reset_timers(&mut self, now: Instant) {
        self.leader_since = now;
        self.nodes
            .values_mut()
            .for_each(|history| history.last_heartbeat = None);
    }

    /// Records a heartbeat or registration of `node`.
    pub(crate) fn record_heartbeat(&mut self, node: NodeId, now: Instant) {
        let history = self.nodes.entry(node).or_default();
        history.last_heartbeat = Some(now);
        history.reporters.clear();
        history.is_shut_down = false;
    }

    /// Records the `peers` that `node` could not reach since its previous heartbeat.
    ///
    /// `node` counts as partitioned if it recently failed to reach a majority of its responsive
    /// peers, and at least two of them. Unresponsive peers are ignored, because no node can reach
    /// them.
    pub(crate) fn record_unreachable_peers(
        &mut self,
        node: NodeId,
        peers: &[NodeId],
        now: Instant,
    ) {
        let mut unreachable_peers =
            std::mem::take(&mut self.nodes.entry(node).or_default().unreachable_peers);
        unreachable_peers
            .retain(|_, at| now.saturating_duration_since(*at) < self.timeouts.suspect);
        unreachable_peers.extend(peers.iter().map(|peer| (*peer, now)));
        let is_responsive_peer =
            |other: &&NodeId| **other != node && self.is_responsive(**other, now);
        let count = unreachable_peers.keys().filter(is_responsive_peer).count();
        let lacks_majority = count > 1
            && self
                .nodes
                .keys()
                .filter(is_responsive_peer)
                .nth(2 * count - 1)
                .is_none();
        let history = self.nodes.entry(node).or_default();
        history.unreachable_peers = unreachable_peers;
        history.is_partitioned = lacks_majority;
        peers
            .iter()
            .for_each(|peer| self.report_failure(*peer, FailureReporter::Node(node), now));
    }

    /// Records that `node` was reported unreachable. A node's report about itself is ignored.
    pub(crate) fn report_failure(&mut self, node: NodeId, reporter: FailureReporter, now: Instant) {
        if reporter == FailureReporter::Node(node) {
            return;
        }
        let is_credible = !matches!(reporter, FailureReporter::Node(by) if self.is_partitioned(by));
        let history = self.nodes.entry(node).or_default();
        if is_credible {
            history.last_failure_report = Some(now);
        }
        if history.reporters.len() < REPORTERS_MAX {
            history.reporters.insert(reporter);
        }
    }

    /// Records that `node` announced a shutdown.
    pub(crate) fn record_shutdown(&mut self, node: NodeId) {
        self.nodes.entry(node).or_default().is_shut_down = true;
    }

    /// Restarts the dead timeout of `node`, because it announced that it is starting or its
    /// maintenance was ended.
    pub(crate) fn expect_return(&mut self, node: NodeId, now: Instant) {
        self.nodes.entry(node).or_default().return_announced = Some(now);
    }

    /// Records that a suspect or dead node is alive again. If the node is flapping, starts a
    /// hold-down and returns the number of recent returns.
    pub(crate) fn record_return(&mut self, node: NodeId, now: Instant) -> Option<u32> {
        let suspect = self.timeouts.suspect;
        let history = self.nodes.entry(node).or_default();
        let was_stable = history
            .last_return
            .is_some_and(|at| now.saturating_duration_since(at) > FLAP_RESET_TIME);
        history.returns = if was_stable {
            1
        } else {
            history.returns.saturating_add(1)
        };
        history.last_return = Some(now);
        let flaps = history.returns.checked_sub(FLAPS_TOLERATED + 1)?;
        let hold_down = (suspect * HOLD_DOWN_FACTOR_FIRST)
            .saturating_mul(1 << flaps.min(16))
            .min(HOLD_MAX);
        history.held_until = Some(now + hold_down);
        Some(history.returns)
    }

    /// Returns whether `node` is in a hold-down period, during which placement prefers other nodes.
    pub(crate) fn is_held_down(&self, node: NodeId, now: Instant) -> bool {
        self.nodes
            .get(&node)
            .and_then(|history| history.held_until)
            .is_some_and(|until| now < until)
    }

    /// Returns for how much longer placement prefers other nodes, because `node` was reported
    /// unreachable or is flapping; `None` if it does not.
    pub(crate) fn avoided_for(&self, node: NodeId, now: Instant) -> Option<Duration> {
        let history = self.nodes.get(&node)?;
        let after_report = history
            .last_failure_report
            .map(|at| at + self.timeouts.suspect);
        let until = after_report.max(history.held_until)?;
        (now < until).then(|| until - now)
    }

    /// Returns the time since the last heartbeat of `node`, or since the timeouts were last started
    /// if that is shorter.
    pub(crate) fn last_seen(&self, node: NodeId, now: Instant) -> Duration {
        let last_heartbeat = self
            .nodes
            .get(&node)
            .and_then(|history| history.last_heartbeat);
        now.saturating_duration_since(last_heartbeat.map_or(self.leader_since, |last_heartbeat| {
            last_heartbeat.max(self.leader_since)
        }))
    }

    /// Returns whether this leader has received a heartbeat or registration of `node`.
    pub(crate) fn has_heartbeat(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|history| history.last_heartbeat.is_some())
    }

    /// Returns whether heartbeats of `node` arrive on time. It may still be suspect if others
    /// cannot reach it.
    pub(crate) fn is_responsive(&self, node: NodeId, now: Instant) -> bool {
        let is_running = self
            .nodes
            .get(&node)
            .is_some_and(|history| history.last_heartbeat.is_some() && !history.is_shut_down);
        is_running && !self.has_missed_heartbeat(node, now)
    }

    /// Returns whether `node` was reported unreachable within [`DetectorTimeouts::suspect`].
    pub(crate) fn has_recent_failure_report(&self, node: NodeId, now: Instant) -> bool {
        let reported_at = self
            .nodes
            .get(&node)
            .and_then(|history| history.last_failure_report);
        reported_at.is_some_and(|at| now.saturating_duration_since(at) < self.timeouts.suspect)
    }

    /// Returns the new health of `node` if it differs from the replicated one. A node in
    /// maintenance can become suspect, but not dead.
    pub(crate) fn evaluate(
        &self,
        node: NodeId,
        current: NodeLiveness,
        in_maintenance: bool,
        now: Instant,
    ) -> Option<NodeLiveness> {
        let last_seen = self.last_seen(node, now);
        let is_expected = self
            .nodes
            .get(&node)
            .and_then(|history| history.return_announced)
            .is_some_and(|at| now.saturating_duration_since(at) <= self.timeouts.dead);
        let next = if last_seen > self.timeouts.dead && !in_maintenance && !is_expected {
            NodeLiveness::Dead
        } else if last_seen > self.timeouts.suspect
            || self.is_reported_down(node, now)
            || (current == NodeLiveness::Suspect && self.is_unreachable(node, now))
        {
            // A new leader restarts the timeouts, which must not revive a dead node.
            if current == NodeLiveness::Dead {
                NodeLiveness::Dead
            } else {
                NodeLiveness::Suspect
            }
        } else if self.has_heartbeat(node) {
            NodeLiveness::Alive
        } else {
            current
        };
        (next != current).then_some(next)
    }

    /// Forgets nodes that are no longer registered.
    pub(crate) fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.nodes.retain(|node, _| keep(*node));
    }

    /// Returns whether a flapping node was reported unreachable after its last return, which keeps
    /// it suspect. Only recent reports count, so that the node is not kept suspect for its whole
    /// hold-down period: it may be the only node left.
    fn is_unreachable(&self, node: NodeId, now: Instant) -> bool {
        let is_reported_since_return = self
            .nodes
            .get(&node)
            .is_some_and(|history| history.last_failure_report > history.last_return);
        is_reported_since_return
            && self.has_recent_failure_report(node, now)
            && self.is_held_down(node, now)
    }

    fn has_missed_heartbeat(&self, node: NodeId, now: Instant) -> bool {
        self.last_seen(node, now) > self.timeouts.heartbeat + self.timeouts.heartbeat / 2
    }

    fn is_partitioned(&self, node: NodeId) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|history| history.is_partitioned)
    }

    fn is_reported_down(&self, node: NodeId, now: Instant) -> bool {
        let Some(history) = self.nodes.get(&node) else {
            return false;
        };
        history.is_shut_down
            || history
                .reporters
                .iter()
                .filter(|reporter| match reporter {
                    FailureReporter::Node(by) => !self.is_partitioned(*by),
                    // These do not count towards the two reporters. For `Successor`, the reason is
                    // that one node could otherwise supply both reports: one as itself, and one by
                    // trying to register with the other node's address.
                    FailureReporter::Successor | FailureReporter::Client => false,
                })
                .count()
                >= 2
            || (self.has_missed_heartbeat(node, now) && !history.reporters.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const N: NodeId = NodeId(1);
    const TIMING: DetectorTimeouts = DetectorTimeouts {
        heartbeat: Duration::from_secs(3),
        suspect: Duration::from_secs(10),
        dead: Duration::from_secs(30),
    };

    fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn announced_return_restarts_dead_timeout() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0);
        for at in [29, 58] {
            detector.expect_return(N, t0 + secs(at));
            assert_eq!(
                detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(at + 30)),
                None
            );
        }
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(89)),
            Some(NodeLiveness::Dead)
        );
        detector.expect_return(N, t0 + secs(90));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Dead, false, t0 + secs(91)),
            None,
            "an announcement does not revive a dead node"
        );
    }

    #[test]
    fn timeouts_make_node_suspect_then_dead_and_heartbeat_revives_it() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0 + secs(1));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(11)),
            None
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(12)),
            Some(NodeLiveness::Suspect)
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(31)),
            None
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(32)),
            Some(NodeLiveness::Dead)
        );
        detector.record_heartbeat(N, t0 + secs(40));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Dead, false, t0 + secs(40)),
            Some(NodeLiveness::Alive)
        );
    }

    #[test]
    fn failure_reports_make_node_suspect_but_never_dead() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0);
        detector.report_failure(N, FailureReporter::Node(NodeId(2)), t0 + secs(1));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(1)),
            None,
            "one reporter, no missed heartbeat"
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(5)),
            Some(NodeLiveness::Suspect),
            "one reporter and a missed heartbeat"
        );
        detector.report_failure(N, FailureReporter::Client, t0 + secs(1));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(1)),
            None,
            "a client may only be relaying the first report"
        );
        detector.report_failure(N, FailureReporter::Node(NodeId(3)), t0 + secs(1));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(1)),
            Some(NodeLiveness::Suspect)
        );
        for i in 0..100 {
            detector.report_failure(N, FailureReporter::Node(NodeId(100 + i)), t0 + secs(2));
        }
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(2)),
            None
        );
        detector.record_heartbeat(N, t0 + secs(3));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(3)),
            Some(NodeLiveness::Alive)
        );
        assert!(
            detector.has_recent_failure_report(N, t0 + secs(4))
                && !detector.has_recent_failure_report(N, t0 + secs(13))
        );
    }

    #[test]
    fn reports_from_partitioned_minority_are_ignored() {
        let long_ago = Instant::now();
        let mut detector = FailureDetector::new(TIMING, long_ago);
        let t0 = long_ago + secs(60);
        // Dead nodes do not count as reachable peers.
        [NodeId(6), NodeId(7)]
            .into_iter()
            .for_each(|dead| detector.record_heartbeat(dead, long_ago));
        let minority = [NodeId(2), NodeId(3)];
        let majority = [N, NodeId(4), NodeId(5)];
        minority
            .iter()
            .chain(&majority)
            .for_each(|node| detector.record_heartbeat(*node, t0));
        minority
            .iter()
            .for_each(|node| detector.record_unreachable_peers(*node, &majority, t0));
        majority
            .iter()
            .for_each(|node| detector.record_unreachable_peers(*node, &minority, t0));
        assert!(
            !detector.has_recent_failure_report(N, t0),
            "reports from partitioned nodes do not affect placement"
        );
        let evaluate_node =
            |node: &NodeId| detector.evaluate(*node, NodeLiveness::Alive, false, t0 + secs(1));
        assert_eq!(majority.each_ref().map(evaluate_node), [None; 3]);
        assert_eq!(
            minority.each_ref().map(evaluate_node),
            [Some(NodeLiveness::Suspect); 2]
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(5)),
            Some(NodeLiveness::Suspect),
            "a heartbeat was missed"
        );

        let later = t0 + secs(20);
        minority
            .iter()
            .chain(&majority)
            .for_each(|node| detector.record_heartbeat(*node, later));
        minority
            .iter()
            .for_each(|node| detector.record_unreachable_peers(*node, &[N], later));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, later),
            Some(NodeLiveness::Suspect),
            "reports count again after the partition ends"
        );
    }

    #[test]
    fn unreachable_unresponsive_peers_do_not_imply_partition() {
        let long_ago = Instant::now();
        let mut detector = FailureDetector::new(TIMING, long_ago);
        let t0 = long_ago + secs(60);
        let reporters = [NodeId(2), NodeId(3)];
        let unresponsive = NodeId(4);
        detector.record_heartbeat(unresponsive, long_ago);
        reporters
            .iter()
            .chain([&N])
            .for_each(|node| detector.record_heartbeat(*node, t0));
        reporters
            .iter()
            .for_each(|node| detector.record_unreachable_peers(*node, &[unresponsive, N], t0));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(1)),
            Some(NodeLiveness::Suspect)
        );
    }

    #[test]
    fn client_reports_alone_do_not_make_responsive_node_suspect() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0);
        for _ in 0..9 {
            detector.report_failure(N, FailureReporter::Client, t0 + secs(1));
        }
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(1)),
            None
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(5)),
            Some(NodeLiveness::Suspect),
            "a heartbeat was missed"
        );
    }

    #[test]
    fn reset_timers_restarts_timeouts() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0);
        detector.reset_timers(t0 + secs(100));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Dead, false, t0 + secs(100)),
            None,
            "resetting the timers does not revive a dead node"
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(110)),
            None
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(111)),
            Some(NodeLiveness::Suspect)
        );
    }

    #[test]
    fn shut_down_node_is_suspect_until_next_heartbeat() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0);
        detector.record_shutdown(N);
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0),
            Some(NodeLiveness::Suspect)
        );
        detector.record_heartbeat(N, t0 + secs(1));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(1)),
            Some(NodeLiveness::Alive)
        );
    }

    #[test]
    fn new_leader_does_not_revive_dead_nodes() {
        let t0 = Instant::now();
        let detector = FailureDetector::new(TIMING, t0);
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Dead, false, t0 + secs(1)),
            None
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(1)),
            None,
            "liveness is unchanged until the first heartbeat"
        );
    }

    #[test]
    fn node_in_maintenance_is_not_dead_until_maintenance_ends() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0);
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, true, t0 + secs(11)),
            Some(NodeLiveness::Suspect)
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, true, t0 + secs(500)),
            None
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Dead, true, t0 + secs(500)),
            None,
            "maintenance does not revive a dead node"
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(500)),
            Some(NodeLiveness::Dead)
        );
        detector.record_heartbeat(N, t0 + secs(501));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, true, t0 + secs(501)),
            Some(NodeLiveness::Alive)
        );
    }

    #[test]
    fn node_is_avoided_until_both_report_and_hold_down_have_expired() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        assert_eq!(detector.avoided_for(N, t0), None);
        detector.report_failure(N, FailureReporter::Client, t0);
        assert_eq!(detector.avoided_for(N, t0), Some(TIMING.suspect));
        detector.record_return(N, t0);
        detector.record_return(N, t0);
        let hold_down = TIMING.suspect * HOLD_DOWN_FACTOR_FIRST;
        assert_eq!(detector.avoided_for(N, t0), Some(hold_down));
        assert_eq!(detector.avoided_for(N, t0 + hold_down), None);
    }

    #[test]
    fn hold_down_doubles_and_resets_after_stable_period() {
        let mut now = Instant::now();
        let mut detector = FailureDetector::new(TIMING, now);
        let hold_down_secs = |detector: &FailureDetector, now: Instant| {
            (0..2000)
                .take_while(|s| detector.is_held_down(N, now + secs(*s)))
                .count() as u64
        };
        detector.record_return(N, now);
        assert_eq!(
            hold_down_secs(&detector, now),
            0,
            "a single restart causes no hold-down"
        );
        for expected in [20, 40, 80, 160, 320, 640, 900, 900] {
            now += secs(60);
            detector.record_return(N, now);
            assert_eq!(hold_down_secs(&detector, now), expected);
        }
        now += FLAP_RESET_TIME + secs(1);
        detector.record_return(N, now);
        assert_eq!(hold_down_secs(&detector, now), 0);
        detector.record_return(N, now + secs(1));
        assert_eq!(hold_down_secs(&detector, now + secs(1)), 20);
    }

    #[test]
    fn unreachable_node_does_not_flap_with_every_heartbeat() {
        let mut now = Instant::now();
        let mut detector = FailureDetector::new(TIMING, now);
        let mut health = NodeLiveness::Alive;
        let mut changes = 0;
        for _ in 0..1200 {
            // While the node counts as alive, others try to reach it every second and fail; a
            // heartbeat arrives every third second.
            now += secs(1);
            if health == NodeLiveness::Alive {
                detector.report_failure(N, FailureReporter::Node(NodeId(2)), now);
                detector.report_failure(N, FailureReporter::Node(NodeId(3)), now);
            }
            if let Some(next) = detector.evaluate(N, health, false, now) {
                health = next;
                changes += 1;
            }
            detector.record_heartbeat(N, now);
            if let Some(next) = detector.evaluate(N, health, false, now) {
                health = next;
                changes += 1;
                detector.record_return(N, now);
            }
        }
        assert!(
            (100..=250).contains(&changes),
            "{changes} changes in 20 minutes"
        );
    }

    #[test]
    fn address_conflict_is_no_second_witness() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0);
        detector.record_unreachable_peers(NodeId(2), &[N], t0);
        detector.report_failure(N, FailureReporter::Successor, t0);
        assert_eq!(detector.evaluate(N, NodeLiveness::Alive, false, t0), None);
    }

    #[test]
    fn address_conflict_makes_node_suspect_only_after_missed_heartbeat() {
        let t0 = Instant::now();
        let mut detector = FailureDetector::new(TIMING, t0);
        detector.record_heartbeat(N, t0);
        for _ in 0..9 {
            detector.report_failure(N, FailureReporter::Successor, t0 + secs(1));
        }
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(4)),
            None
        );
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Alive, false, t0 + secs(5)),
            Some(NodeLiveness::Suspect)
        );
        detector.record_heartbeat(N, t0 + secs(5));
        assert_eq!(
            detector.evaluate(N, NodeLiveness::Suspect, false, t0 + secs(5)),
            Some(NodeLiveness::Alive)
        );
    }

    #[derive(Debug, Clone)]
    enum Event {
        Heartbeat(u32),
        ReportFailure(u32, u32),
        Shutdown(u32),
        NewLeader,
        Wait(u64),
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            (0..4u32).prop_map(Event::Heartbeat),
            (0..4u32, 0..4u32).prop_map(|(a, b)| Event::ReportFailure(a, b)),
            (0..4u32).prop_map(Event::Shutdown),
            Just(Event::NewLeader),
            (0..12_000u64).prop_map(Event::Wait),
        ]
    }

    proptest! {
        /// However irregular heartbeats are, a node that sends one within each suspect time stays
        /// alive, even if leaders change.
        #[test]
        fn timely_heartbeats_keep_node_alive(
            gaps_ms in proptest::collection::vec(0..10_000u64, 1..100),
            leader_changes in proptest::collection::vec(any::<bool>(), 100),
        ) {
            let mut now = Instant::now();
            let mut detector = FailureDetector::new(TIMING, now);
            detector.record_heartbeat(N, now);
            for (gap, change) in gaps_ms.into_iter().zip(leader_changes) {
                now += Duration::from_millis(gap);
                prop_assert_eq!(detector.evaluate(N, NodeLiveness::Alive, false, now), None);
                if change {
                    detector = FailureDetector::new(TIMING, now);
                    prop_assert_eq!(detector.evaluate(N, NodeLiveness::Alive, false, now), None);
                }
                detector.record_heartbeat(N, now);
            }
        }

        /// A hold-down never exceeds its maximum, and never ends earlier because the node returned
        /// once more.
        #[test]
        fn hold_downs_grow_and_are_bounded(gaps_s in proptest::collection::vec(0..600u64, 1..40)) {
            let mut now = Instant::now();
            let mut detector = FailureDetector::new(TIMING, now);
            let mut until = now;
            for gap in gaps_s {
                now += secs(gap);
                detector.record_return(N, now);
                prop_assert!(!detector.is_held_down(N, now + HOLD_MAX));
                if until > now {
                    prop_assert!(detector.is_held_down(N, until - Duration::from_millis(1)));
                }
                until = detector.nodes[&N].held_until.unwrap_or(now);
            }
        }

        #[test]
        fn only_dead_timeout_under_this_leader_makes_node_dead(events in proptest::collection::vec(event(), 1..80)) {
            let mut now = Instant::now();
            let mut detector = FailureDetector::new(TIMING, now);
            let mut since = now;
            let mut replicated_liveness = [NodeLiveness::Alive; 4];
            let mut last_heartbeats = [now; 4];
            for event in events {
                match event {
                    Event::Heartbeat(n) => {
                        detector.record_heartbeat(NodeId(n), now);
                        last_heartbeats[n as usize] = now;
                    }
                    Event::ReportFailure(n, by) => detector.report_failure(NodeId(n), FailureReporter::Node(NodeId(by)), now),
                    Event::Shutdown(n) => detector.record_shutdown(NodeId(n)),
                    Event::NewLeader => {
                        detector = FailureDetector::new(TIMING, now);
                        since = now;
                    }
                    Event::Wait(ms) => now += Duration::from_millis(ms),
                }
                for n in 0..4u32 {
                    let i = n as usize;
                    if let Some(next) = detector.evaluate(NodeId(n), replicated_liveness[i], false, now) {
                        if next == NodeLiveness::Dead {
                            prop_assert!(now - last_heartbeats[i].max(since) > TIMING.dead);
                            prop_assert!(now - since > TIMING.dead, "dead within the grace period of a new leader");
                        }
                        if next == NodeLiveness::Alive {
                            prop_assert!(now - last_heartbeats[i] <= TIMING.suspect);
                            detector.record_return(NodeId(n), now);
                        }
                        replicated_liveness[i] = next;
                    }
                    prop_assert_eq!(detector.evaluate(NodeId(n), replicated_liveness[i], false, now), None, "the result is stable");
                    let silence = now - last_heartbeats[i].max(since);
                    if silence > TIMING.dead {
                        prop_assert_eq!(replicated_liveness[i], NodeLiveness::Dead, "the dead timeout always applies");
                    } else if silence > TIMING.suspect {
                        prop_assert!(replicated_liveness[i] != NodeLiveness::Alive, "the suspect timeout always applies");
                    }
                }
            }
        }
    }
}
