//! Volume status reported by storage nodes, and scrub commands for them.
//!
//! A volume event is retransmitted if its heartbeat response was lost, and is deduplicated as long
//! as the same leader receives both. A scrub command that a node has not executed yet is lost on
//! failover; `dfsctl` waits for [`NodeScrubStatus::executed_command`] and retries.

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_proto::status::RpcError;
use dfs_types::{
    ChunkId, NodeId,
    disk_report::{DiskEvent, DiskEventKind, DiskReport, ScrubAction, ScrubCommand},
};
use parking_lot::Mutex;

use crate::leader::{LeaderError, chunks::jobs::load::DiskCounts, term::LeaderTerm};

/// Maximum number of events kept per node for deduplication.
const EVENTS_MAX: usize = 64;

/// The volumes of one node.
#[derive(Debug, Default)]
struct NodeVolumes {
    reports: Vec<DiskReport>,
    events: VecDeque<DiskEvent>,
    executed_command: u64,
    command: Option<ScrubCommand>,
    /// When a failed volume last recovered.
    recovered_at: Option<Instant>,
    /// The first pending delete that did not fit into the last heartbeat response.
    next_deletion: Option<ChunkId>,
}

/// The volumes of all nodes.
#[derive(Debug, Default)]
struct VolumeTable {
    nodes: HashMap<NodeId, NodeVolumes>,
    /// Highest scrub command id that was issued or reported.
    last_command: u64,
}

/// The scrub status of a node.
#[derive(Clone, Debug)]
pub(crate) struct NodeScrubStatus {
    /// Its volumes according to its last heartbeat; empty before the first one.
    pub(crate) disks: Vec<DiskReport>,
    /// Id of the last command that it has executed.
    pub(crate) executed_command: u64,
    /// Id of the command that it has not executed yet; 0 for none.
    pub(crate) pending_command: u64,
}

impl VolumeTable {
    /// Creates an empty table. Command ids start after `last_command`.
    fn new(last_command: u64) -> Self {
        Self {
            nodes: HashMap::new(),
            last_command,
        }
    }

    /// Stores the volume status from a heartbeat. Returns whether a volume has failed since the
    /// previous heartbeat to this leader.
    fn update(&mut self, node: NodeId, reports: Vec<DiskReport>, executed_command: u64) -> bool {
        let entry = self.nodes.entry(node).or_default();
        let has_new_failure = reports
            .iter()
            .filter(|disk| disk.failure.is_some())
            .any(|disk| {
                !entry
                    .reports
                    .iter()
                    .any(|old| old.id == disk.id && old.failure.is_some())
            });
        entry.reports = reports;
        entry.executed_command = executed_command;
        // Keep new ids above the one that the node reports, unless that exceeds `i64::MAX`. No
        // leader issues such an id, and adopting it could make the next id overflow.
        if i64::try_from(executed_command).is_ok() {
            self.last_command = self.last_command.max(executed_command);
        }
        if entry
            .command
            .is_some_and(|command| command.seq == executed_command)
        {
            entry.command = None;
        }
        has_new_failure
    }

    /// Queues a scrub command for `nodes`, and returns its id.
    fn issue_command(&mut self, action: ScrubAction, nodes: &[NodeId]) -> u64 {
        self.last_command += 1;
        let seq = self.last_command;
        for node in nodes {
            self.nodes.entry(*node).or_default().command = Some(ScrubCommand { seq, action });
        }
        seq
    }

    /// Returns the events that were not received before.
    fn deduplicate(&mut self, node: NodeId, events: Vec<DiskEvent>) -> Vec<DiskEvent> {
        let entry = &mut self.nodes.entry(node).or_default().events;
        let mut new_events = Vec::new();
        for event in events {
            if entry.contains(&event) {
                continue;
            }
            // Forget the volume's earlier failures and recoveries. A flapping volume can repeat an
            // identical event, which must not be mistaken for a retransmission.
            if !matches!(event.kind, DiskEventKind::Pass(_)) {
                entry
                    .retain(|old| old.id != event.id || matches!(old.kind, DiskEventKind::Pass(_)));
            }
            entry.push_back(event.clone());
            new_events.push(event);
        }
        entry.drain(..entry.len().saturating_sub(EVENTS_MAX));
        new_events
    }

    /// Returns the volumes of `node` that were read-only in its last heartbeat.
    fn read_only(&self, node: NodeId) -> impl Iterator<Item = &DiskReport> {
        let entry = self.nodes.get(&node).into_iter();
        entry
            .flat_map(|entry| &entry.reports)
            .filter(|disk| disk.read_only)
    }

    /// Returns the paths of the volumes that are read-only in `reports`, but were not before.
    fn newly_read_only(&self, node: NodeId, reports: &[DiskReport]) -> Vec<String> {
        reports
            .iter()
            .filter(|disk| disk.read_only && self.read_only(node).all(|old| old.id != disk.id))
            .map(|disk| disk.path.clone())
            .collect()
    }

    /// Returns whether no volume of `node` is read-only or has recovered within `grace`. Replicas
    /// on such a volume may soon be lost, so they must not cause replicas elsewhere to be trimmed.
    /// A read-only volume cannot delete its own excess replicas either.
    fn is_stable(&self, node: NodeId, grace: Duration, now: Instant) -> bool {
        let recovered = self.nodes.get(&node).and_then(|entry| entry.recovered_at);
        recovered.is_none_or(|at| now.saturating_duration_since(at) >= grace)
            && self.read_only(node).next().is_none()
    }

    /// Returns the scrub command that `node` has not executed yet.
    fn pending_command(&self, node: NodeId) -> Option<ScrubCommand> {
        self.nodes.get(&node).and_then(|entry| entry.command)
    }
}

/// The volumes and scrub commands of all storage nodes.
pub(crate) struct VolumeMonitor {
    term: Arc<LeaderTerm>,
    table: Mutex<VolumeTable>,
}

impl VolumeMonitor {
    pub(crate) fn new(term: &Arc<LeaderTerm>) -> Self {
        Self {
            term: Arc::clone(term),
            table: Mutex::new(VolumeTable::new(term.incarnation())),
        }
    }

    /// Stores the volume status from a heartbeat. Returns whether a volume has failed since the
    /// previous heartbeat to this leader.
    pub(crate) fn update(
        &self,
        node: NodeId,
        reports: Vec<DiskReport>,
        executed_command: u64,
    ) -> bool {
        self.table.lock().update(node, reports, executed_command)
    }

    /// Filters out the events that were already received, and returns the rest.
    pub(super) fn accept_events(&self, node: NodeId, events: Vec<DiskEvent>) -> Vec<DiskEvent> {
        let mut table = self.table.lock();
        let events = table.deduplicate(node, events);
        if events
            .iter()
            .any(|event| matches!(event.kind, DiskEventKind::Recovered))
        {
            table.nodes.entry(node).or_default().recovered_at = Some(Instant::now());
        }
        events
    }

    /// Returns the paths of the volumes that have become read-only since the previous heartbeat to
    /// this leader. Call this before [`Self::update`].
    pub(super) fn newly_read_only(&self, node: NodeId, reports: &[DiskReport]) -> Vec<String> {
        self.table.lock().newly_read_only(node, reports)
    }

    /// Returns the chunk id at which the next page of pending deletes for `node` starts. Deletions
    /// on a read-only volume stay pending, so the pages of a node with such a volume rotate. If
    /// every page began with the same stuck deletions, they would starve the deletions on the
    /// node's other volumes.
    pub(super) fn first_deletion(&self, node: NodeId) -> ChunkId {
        let table = self.table.lock();
        let next = table.nodes.get(&node).and_then(|entry| entry.next_deletion);
        next.filter(|_| table.read_only(node).next().is_some())
            .unwrap_or(ChunkId::MIN)
    }

    /// Records the first pending delete that did not fit into a page, if any.
    pub(super) fn set_first_deletion(&self, node: NodeId, next: Option<ChunkId>) {
        if let Some(entry) = self.table.lock().nodes.get_mut(&node) {
            entry.next_deletion = next;
        }
    }

    /// Returns whether no volume of `node` is read-only or has recovered within `grace`.
    pub(crate) fn is_stable(&self, node: NodeId, grace: Duration) -> bool {
        self.table.lock().is_stable(node, grace, Instant::now())
    }

    /// Returns the nodes that had a read-only volume in their last heartbeat.
    pub(crate) fn read_only_nodes(&self) -> BTreeSet<NodeId> {
        let table = self.table.lock();
        let nodes = table.nodes.keys().copied();
        nodes
            .filter(|node| table.read_only(*node).next().is_some())
            .collect()
    }

    /// Counts the disks in the last heartbeat of `node`.
    pub(super) fn disk_counts(&self, node: NodeId) -> DiskCounts {
        let table = self.table.lock();
        let reports = table
            .nodes
            .get(&node)
            .map_or(&[][..], |entry| &entry.reports);
        DiskCounts::of(reports)
    }

    pub(super) fn pending_scrub_command(&self, node: NodeId) -> Option<ScrubCommand> {
        self.table.lock().pending_command(node)
    }

    /// Returns the volumes of `node` according to its last heartbeat.
    pub(crate) fn reports(&self, node: NodeId) -> Vec<DiskReport> {
        self.scrub_status(node).disks
    }

    pub(crate) fn scrub_status(&self, node: NodeId) -> NodeScrubStatus {
        let table = self.table.lock();
        let entry = table.nodes.get(&node);
        NodeScrubStatus {
            disks: entry.map(|entry| entry.reports.clone()).unwrap_or_default(),
            executed_command: entry.map_or(0, |entry| entry.executed_command),
            pending_command: table.pending_command(node).map_or(0, |command| command.seq),
        }
    }

    /// Queues a scrub command for `nodes`, or for all nodes if the slice is empty. Returns its id
    /// and the nodes that will receive it with their next heartbeat.
    pub(crate) async fn control_scrub(
        &self,
        action: ScrubAction,
        nodes: &[NodeId],
    ) -> Result<(u64, Vec<NodeId>), RpcError> {
        let registered: Vec<NodeId> = self
            .term
            .read_linearizable(|metadata| {
                metadata
                    .cluster()
                    .nodes()
                    .iter()
                    .map(|node| node.id)
                    .collect()
            })
            .await?;
        if let Some(node) = nodes.iter().find(|node| !registered.contains(node)) {
            return Err(LeaderError::UnknownNodeId { node: *node }.into());
        }
        let recipients = if nodes.is_empty() {
            registered
        } else {
            nodes.to_vec()
        };
        let seq = self.table.lock().issue_command(action, &recipients);
        tracing::info!(
            ?action,
            seq,
            nodes = recipients.len(),
            "scrub command issued"
        );
        Ok((seq, recipients))
    }

    /// Drops nodes that are no longer registered.
    pub(crate) fn tick(&self) {
        let mut table = self.table.lock();
        let metadata = self.term.snapshot();
        table
            .nodes
            .retain(|node, _| metadata.cluster().node(*node).is_some());
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::{
        Uuid,
        disk_report::{ScrubPass, ScrubReport},
    };

    use super::*;

    #[test]
    fn retransmitted_events_are_deduplicated_but_repeated_failures_are_not() {
        let mut disks = VolumeTable::default();
        let node = NodeId(1);
        let event = |kind| DiskEvent {
            id: Uuid([1; 16]),
            path: "/d".into(),
            kind,
        };
        let failed = || {
            event(DiskEventKind::Failed {
                reason: "EIO".into(),
                replicas: 1,
            })
        };
        let pass = || {
            event(DiskEventKind::Pass(ScrubPass {
                ended_ns: 5,
                ..ScrubPass::default()
            }))
        };
        assert_eq!(disks.deduplicate(node, vec![failed(), pass()]).len(), 2);
        assert_eq!(disks.deduplicate(node, vec![failed(), pass()]).len(), 0);
        assert_eq!(
            disks
                .deduplicate(node, vec![event(DiskEventKind::Recovered)])
                .len(),
            1
        );
        assert_eq!(
            disks.deduplicate(node, vec![failed(), pass()]).len(),
            1,
            "a failure after a recovery is a new event"
        );
        assert_eq!(
            disks
                .deduplicate(node, vec![event(DiskEventKind::Recovered)])
                .len(),
            1
        );
        let both = vec![failed(), event(DiskEventKind::Recovered)];
        assert_eq!(
            disks.deduplicate(node, both).len(),
            2,
            "a failure and a recovery in one heartbeat are both new"
        );
    }

    #[test]
    fn read_only_volume_is_announced_once_and_prevents_trims() {
        let mut disks = VolumeTable::default();
        let node = NodeId(1);
        let mut heartbeat = |read_only| {
            let reports = vec![DiskReport {
                id: Uuid([1; 16]),
                path: "/d".into(),
                failure: None,
                read_only,
                capacity_bytes: 0,
                used_bytes: 0,
                chunk_count: 0,
                quarantined: (0, 0),
                scrub: ScrubReport::default(),
                file_system: None,
                sync_latency_ms: 0,
                load: None,
            }];
            let announced = disks.newly_read_only(node, &reports).len();
            assert!(!disks.update(node, reports, 0), "no replica is lost");
            let is_stable = disks.is_stable(node, Duration::ZERO, Instant::now());
            (announced, is_stable)
        };
        assert_eq!(
            [false, true, true, false, true].map(&mut heartbeat),
            [(0, true), (1, false), (0, false), (0, true), (1, false)]
        );
    }

    #[test]
    fn scrub_command_is_repeated_until_executed() {
        let mut disks = VolumeTable::new(6);
        let node = NodeId(1);
        let command = ScrubCommand {
            seq: 7,
            action: ScrubAction::Pause,
        };
        assert_eq!(disks.issue_command(command.action, &[node]), command.seq);
        disks.update(node, vec![], 6);
        assert_eq!(disks.pending_command(node), Some(command));
        disks.update(node, vec![], 7);
        assert_eq!(disks.pending_command(node), None);
        // The node has executed a command of an earlier leader whose clock was ahead.
        disks.update(node, vec![], 20);
        assert_eq!(disks.issue_command(ScrubAction::Resume, &[node]), 21);
        disks.update(node, vec![], u64::MAX);
        assert_eq!(disks.issue_command(ScrubAction::Pause, &[node]), 22);
    }
}
