//! Tracks the heartbeats of storage nodes, and proposes changes of their liveness.

pub(crate) mod detector;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_fsm::{AdminState, Command, EventKind, StorageNode};
use dfs_proto::{
    convert::state_to_wire,
    status::RpcError,
    v1::{self, log_administer::Action},
};
use dfs_types::{ErrorCode, NodeId, node::NodeLiveness};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::detector::{DetectorTimeouts, FailureDetector, FailureReporter};
use super::chunk_reports::ChunkReportScheduler;
use crate::leader::{
    LeaderSettings, events::EventRecorder, nanos, pause::PauseDetector, term::LeaderTerm,
};

/// Utilization in percent from which a node is nearly full. The remaining space is needed for
/// repairs after the loss of another node.
const NEARLY_FULL_PERCENT: u64 = 90;
/// Utilization in percent below which a node is no longer nearly full. The hysteresis prevents an
/// event with every heartbeat of a node near the limit.
const RECOVERED_PERCENT: u64 = 85;
/// A node's clock reading is ignored once the node has been unresponsive for this long.
pub(crate) const CLOCK_REPORT_TTL: Duration = Duration::from_secs(60);

/// The load of a storage node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeLoad {
    pub(crate) capacity_bytes: u64,
    pub(crate) used_bytes: u64,
    /// Number of stored replicas.
    pub(crate) chunk_count: u64,
    /// Number of disks that take writes; at least 1.
    pub(crate) disks: u32,
    /// Waiting and running I/O jobs of these disks.
    pub(crate) queue_length: u32,
    /// For how long uploads have had to wait for the node's memory.
    pub(crate) overloaded_ms: u64,
    /// For how long the node has refused connections at a limit.
    pub(crate) connection_shortage_ms: u64,
}

/// What the leader currently knows about a storage node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeObservation {
    /// From the node's last report, or from the metadata if it has not reported to this leader.
    pub(crate) load: NodeLoad,
    pub(crate) last_seen: Duration,
    /// For how much longer placement avoids the node, because it was reported unreachable or is
    /// flapping.
    pub(crate) avoided_for: Option<Duration>,
    /// The node's clock in nanoseconds since the Unix epoch, extrapolated from its last heartbeat.
    pub(crate) clock_ns: Option<i64>,
}

#[derive(Clone, Debug)]
struct NodeReport {
    load: NodeLoad,
    /// Empty unless a heartbeat has named the release.
    version: String,
    source: ReportSource,
}

impl NodeReport {
    /// Returns the node's clock at `now`, in nanoseconds since the Unix epoch.
    fn clock_ns(&self, now: Instant) -> Option<i64> {
        let ReportSource::Heartbeat { clock } = self.source else {
            return None;
        };
        let (clock_ns, received) = clock?;
        Some(clock_ns.saturating_add(nanos(now.saturating_duration_since(received))))
    }
}

#[derive(Clone, Copy, Debug)]
enum ReportSource {
    Registration,
    Heartbeat {
        /// The node's clock in nanoseconds since the Unix epoch, and when the reading arrived.
        clock: Option<(i64, Instant)>,
    },
}

#[derive(Debug)]
struct LivenessState {
    detector: FailureDetector,
    pauses: PauseDetector,
    reports: HashMap<NodeId, NodeReport>,
    nearly_full: BTreeSet<NodeId>,
    /// See [`LivenessMonitor::update_count`].
    update_count: u64,
}

impl LivenessState {
    fn new(settings: &LeaderSettings, now: Instant) -> Self {
        let timeouts = DetectorTimeouts {
            heartbeat: settings.heartbeat,
            suspect: settings.suspect,
            dead: settings.dead,
        };
        Self {
            detector: FailureDetector::new(timeouts, now),
            pauses: PauseDetector::new(settings, now),
            reports: HashMap::new(),
            nearly_full: BTreeSet::new(),
            update_count: 0,
        }
    }

    fn check_for_pause(&mut self, now: Instant) {
        if let Some(pause) = self.pauses.observe(now) {
            tracing::info!(
                ?pause,
                "this process was suspended; restarting the timeouts of storage nodes"
            );
            self.detector.reset_timers(now);
        }
    }

    /// Returns whether `node` has sent a heartbeat to this leader since it last registered.
    fn has_heartbeat(&self, node: NodeId) -> bool {
        self.reports
            .get(&node)
            .is_some_and(|report| matches!(report.source, ReportSource::Heartbeat { .. }))
    }
}

/// The failure detector and the last report of every storage node.
pub(crate) struct LivenessMonitor {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    chunk_reports: Arc<ChunkReportScheduler>,
    repair_wakeup: Arc<Notify>,
    state: Mutex<LivenessState>,
}

impl LivenessMonitor {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        chunk_reports: &Arc<ChunkReportScheduler>,
        repair_wakeup: &Arc<Notify>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            chunk_reports: Arc::clone(chunk_reports),
            repair_wakeup: Arc::clone(repair_wakeup),
            state: Mutex::new(LivenessState::new(term.settings(), term.started())),
        }
    }

    fn lock(&self) -> (MutexGuard<'_, LivenessState>, Instant) {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.check_for_pause(now);
        (state, now)
    }

    pub(super) fn record_registration(&self, node: NodeId, load: NodeLoad) {
        let (mut state, now) = self.lock();
        self.store_report(
            &mut state,
            node,
            NodeReport {
                load,
                version: String::new(),
                source: ReportSource::Registration,
            },
            now,
        );
    }

    /// Records a heartbeat. `clock_ns` is the node's clock, or 0 if it was not reported. Returns
    /// whether this is the node's first heartbeat to this leader since it registered.
    pub(super) fn record_heartbeat(
        &self,
        node: NodeId,
        load: NodeLoad,
        clock_ns: i64,
        version: &str,
        unreachable: &[NodeId],
    ) -> bool {
        let (mut state, now) = self.lock();
        let is_first = !state.has_heartbeat(node);
        let source = ReportSource::Heartbeat {
            clock: (clock_ns > 0).then_some((clock_ns, now)),
        };
        let version = version.to_owned();
        self.store_report(
            &mut state,
            node,
            NodeReport {
                load,
                version,
                source,
            },
            now,
        );
        state
            .detector
            .record_unreachable_peers(node, unreachable, now);
        is_first
    }

    fn store_report(
        &self,
        state: &mut LivenessState,
        node: NodeId,
        report: NodeReport,
        now: Instant,
    ) {
        state.detector.record_heartbeat(node, now);
        let load = report.load;
        state.reports.insert(node, report);
        state.update_count += 1;

        let NodeLoad {
            capacity_bytes,
            used_bytes,
            ..
        } = load;
        if capacity_bytes == 0 {
            // All volumes of the node have failed. A separate event reports that.
            return;
        }
        if state.nearly_full.contains(&node) {
            if !is_utilization_at_least(RECOVERED_PERCENT, used_bytes, capacity_bytes) {
                state.nearly_full.remove(&node);
                tracing::info!(
                    %node,
                    used_bytes,
                    capacity_bytes,
                    "storage node is no longer nearly full"
                );
                self.events.record(EventKind::SpaceRecovered {
                    node,
                    used_bytes,
                    capacity_bytes,
                });
            }
        } else if is_utilization_at_least(NEARLY_FULL_PERCENT, used_bytes, capacity_bytes) {
            state.nearly_full.insert(node);
            tracing::info!(%node, used_bytes, capacity_bytes, "storage node is nearly full");
            self.events.record(EventKind::SpaceLow {
                node,
                used_bytes,
                capacity_bytes,
            });
        }
    }

    /// Records that `reporter` could not reach `node`.
    pub(crate) fn report_failure(&self, node: NodeId, reporter: FailureReporter) {
        let (mut state, now) = self.lock();
        state.detector.report_failure(node, reporter, now);
        state.update_count += 1;
    }

    pub(super) fn record_shutdown(&self, node: NodeId) {
        self.lock().0.detector.record_shutdown(node);
    }

    /// Restarts the dead timeout of a node that is about to return.
    pub(super) fn expect_return(&self, node: NodeId) {
        let (mut state, now) = self.lock();
        state.detector.expect_return(node, now);
    }

    /// Records that a suspect or dead node is alive again, and emits an event if the node is
    /// flapping.
    pub(super) fn record_return(&self, node: NodeId) {
        let (mut state, now) = self.lock();
        state.update_count += 1;
        if let Some(times) = state.detector.record_return(node, now) {
            tracing::warn!(
                %node,
                times,
                "storage node is flapping: placement avoids it for a while"
            );
            self.events.record(EventKind::NodeFlapping {
                node,
                times: times.into(),
            });
        }
    }

    /// Returns whether the heartbeats of `node` arrive on time.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        let (state, now) = self.lock();
        state.detector.is_responsive(node, now)
    }

    /// Returns a counter that grows with each heartbeat or other report that may change the result
    /// of `observe`. Placement uses it to tell how old its index is.
    pub(crate) fn update_count(&self) -> u64 {
        self.state.lock().update_count
    }

    /// Returns the release in the last heartbeat of `node` to this leader; empty if there is none.
    pub(crate) fn version(&self, node: NodeId) -> String {
        let state = self.state.lock();
        let report = state.reports.get(&node);
        report.map_or_else(String::new, |report| report.version.clone())
    }

    /// Returns one observation for each of `nodes`, in the same order.
    pub(crate) fn observe<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a StorageNode>,
    ) -> Vec<NodeObservation> {
        let metadata = self.term.snapshot();
        let (state, now) = self.lock();
        let detector = &state.detector;
        nodes
            .into_iter()
            .map(|node| NodeObservation {
                load: state.reports.get(&node.id).map_or(
                    NodeLoad {
                        capacity_bytes: node.capacity_bytes,
                        used_bytes: metadata.chunks().summary().replicas_on(node.id).bytes,
                        chunk_count: metadata.chunks().summary().replicas_on(node.id).chunks,
                        disks: 1,
                        queue_length: 0,
                        overloaded_ms: 0,
                        connection_shortage_ms: 0,
                    },
                    |report| report.load,
                ),
                last_seen: detector.last_seen(node.id, now),
                avoided_for: detector.avoided_for(node.id, now),
                clock_ns: state
                    .reports
                    .get(&node.id)
                    .and_then(|report| report.clock_ns(now)),
            })
            .collect()
    }

    /// Returns the nanoseconds by which the cluster time `now_ns` is ahead of each storage node's
    /// clock. Returns `None` until most live members have sent a heartbeat to this leader.
    pub(crate) fn clock_offsets<'a>(
        &self,
        nodes: impl Iterator<Item = &'a StorageNode>,
        now_ns: i64,
    ) -> Option<Vec<i64>> {
        let members: Vec<&StorageNode> = nodes.filter(|node| node.is_member()).collect();
        if members.is_empty() {
            return Some(Vec::new());
        }
        let (state, now) = self.lock();
        let alive = members
            .iter()
            .filter(|node| node.health == NodeLiveness::Alive);
        let reporting = alive.clone().filter(|node| state.has_heartbeat(node.id));
        if reporting.count() * 2 <= alive.count() {
            return None;
        }
        let mut offsets = Vec::new();
        for (node, report) in &state.reports {
            if let Some(clock_ns) = report.clock_ns(now)
                && state.detector.last_seen(*node, now) < CLOCK_REPORT_TTL
            {
                offsets.push(now_ns.saturating_sub(clock_ns));
            }
        }
        Some(offsets)
    }

    /// Ends expired maintenance periods and updates the liveness of all nodes.
    pub(crate) async fn tick(&self) -> Result<(), RpcError> {
        let nodes: Vec<(NodeId, AdminState)> = self.term.read_local(|state| {
            state
                .cluster()
                .nodes()
                .iter()
                .map(|node| (node.id, node.admin))
                .collect()
        });
        self.drop_unregistered_nodes();
        let now_ns = self.term.now_ns();
        let mut result = Ok(());
        for (node, admin) in nodes {
            // End maintenance before evaluating liveness, because the dead timeout then applies
            // again.
            if matches!(admin, AdminState::Maintenance { until_ns } if until_ns <= now_ns) {
                result = result.and(self.end_maintenance(node).await);
            }
            result = result.and(self.evaluate(node).await);
        }
        result
    }

    fn drop_unregistered_nodes(&self) {
        let (mut state, _) = self.lock();
        // Read the metadata under the lock. With an earlier snapshot, a node that has just
        // registered could be missing from it, and its state would be dropped.
        let metadata = self.term.snapshot();
        state
            .detector
            .retain(|node| metadata.cluster().node(node).is_some());
        state
            .reports
            .retain(|node, _| metadata.cluster().node(*node).is_some());
        state
            .nearly_full
            .retain(|node| metadata.cluster().node(*node).is_some());
    }

    async fn end_maintenance(&self, node: NodeId) -> Result<(), RpcError> {
        let change = v1::LogAdminister::new(node, Action::ExpireMaintenance);
        match self.term.apply(Command::Administer(change)).await {
            Ok(_) => tracing::info!(%node, "maintenance of a storage node has expired"),
            // An administrator changed the node first.
            Err(error) if error.code == ErrorCode::NodeStateConflict => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Proposes the liveness that the failure detector has determined for `node`, if it differs
    /// from the replicated one.
    pub(super) async fn evaluate(&self, node: NodeId) -> Result<(), RpcError> {
        let now_ns = self.term.now_ns();
        let current = self.term.read_local(|state| {
            let node = state.cluster().node(node).filter(|node| node.is_member())?;
            Some((node.health, node.is_in_maintenance(now_ns)))
        });
        let Some((from, in_maintenance)) = current else {
            return Ok(());
        };
        let (health, last_seen) = {
            let (state, now) = self.lock();
            let Some(health) = state.detector.evaluate(node, from, in_maintenance, now) else {
                return Ok(());
            };
            (health, state.detector.last_seen(node, now))
        };
        let command = Command::SetNodeHealth(v1::LogNodeHealth {
            node_id: node.0,
            health: state_to_wire(health.into()).into(),
            from: state_to_wire(from.into()).into(),
        });
        match self.term.apply(command).await {
            Ok(_) => {}
            // An administrator or a concurrent heartbeat changed the node first.
            Err(error) if error.code == ErrorCode::NodeStateConflict => return Ok(()),
            Err(error) => return Err(error),
        }
        if health == NodeLiveness::Dead {
            tracing::warn!(
                %node,
                %from,
                ?last_seen,
                "storage node is dead: re-replicating its chunks"
            );
        } else {
            tracing::info!(%node, %from, to = %health, ?last_seen, "storage node changed state");
        }
        if health == NodeLiveness::Alive {
            self.record_return(node);
            if from == NodeLiveness::Dead {
                self.chunk_reports.restart(node);
            }
        } else {
            self.repair_wakeup.notify_one();
        }
        Ok(())
    }
}

/// Returns whether at least `percent` of the capacity is used.
fn is_utilization_at_least(percent: u64, used_bytes: u64, capacity_bytes: u64) -> bool {
    u128::from(used_bytes) * 100 >= u128::from(capacity_bytes) * u128::from(percent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearly_full_has_hysteresis() {
        assert!(!is_utilization_at_least(NEARLY_FULL_PERCENT, 89, 100));
        assert!(is_utilization_at_least(NEARLY_FULL_PERCENT, 90, 100));
        assert!(is_utilization_at_least(RECOVERED_PERCENT, 85, 100));
        assert!(!is_utilization_at_least(RECOVERED_PERCENT, 84, 100));
        assert!(!is_utilization_at_least(NEARLY_FULL_PERCENT, 85, 100));
        assert!(is_utilization_at_least(
            NEARLY_FULL_PERCENT,
            u64::MAX,
            u64::MAX
        ));
    }

    #[test]
    fn suspended_leader_suspects_no_node_even_with_short_timeouts() {
        let node = NodeId(1);
        let start = Instant::now();
        let heartbeat = Duration::from_millis(300);
        let suspect = Duration::from_millis(1500);
        let settings = LeaderSettings {
            heartbeat,
            suspect,
            dead: suspect * 2,
            ..LeaderSettings::default()
        };
        for pause_ms in (0..5000).step_by(100) {
            let mut state = LivenessState::new(&settings, start);
            state.detector.record_heartbeat(node, start);
            state.check_for_pause(start + heartbeat);
            let now = start + heartbeat + Duration::from_millis(pause_ms);
            state.check_for_pause(now);
            assert_eq!(
                state
                    .detector
                    .evaluate(node, NodeLiveness::Alive, false, now),
                None,
                "after {pause_ms} ms"
            );
        }

        let mut state = LivenessState::new(&settings, start);
        for tick in 1..=4 {
            state.check_for_pause(start + settings.tick * tick);
        }
        let now = start + settings.tick * 4;
        assert_eq!(
            state
                .detector
                .evaluate(node, NodeLiveness::Alive, false, now),
            Some(NodeLiveness::Suspect),
            "regular ticks are not a pause"
        );
    }
}
