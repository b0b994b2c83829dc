//! Volume status reported by storage nodes, and scrub commands for them.
//!
//! A volume event is retransmitted if its heartbeat response was lost, and is deduplicated as long
//! as the same leader receives both. A scrub command that a node has not executed yet is lost on
//! failover; `dfsctl` waits for [`NodeScrubStatus::executed_command`] and retries.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, ErrorCode, NodeId, disk_report::{DiskEventKind, DiskEvent, DiskReport, ScrubCommand, ScrubAction}};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::status::RpcError;

use super::Controller;
use crate::fsm::{Command, EventKind, StorageNode};

/// Maximum number of events kept per node for deduplication.
const EVENTS_MAX: usize = 64;
/// Most chunks in one command.
const COMMAND_CHUNKS_MAX: usize = 4096;

/// A corrupt replica that its node has quarantined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedReplica {
    /// The chunk.
    pub chunk: ChunkId,
    /// Path of the volume.
    pub disk: String,
    /// The node's description of the corruption.
    pub reason: String,
}

/// The volumes of one node.
#[derive(Debug, Default)]
pub(super) struct NodeVolumes {
    pub(super) reports: Vec<DiskReport>,
    notices: VecDeque<DiskEvent>,
    executed_command: u64,
    command: Option<ScrubCommand>,
    /// When a failed volume last recovered.
    returned: Option<Instant>,
}

/// The volumes of all nodes.
#[derive(Debug, Default)]
pub(super) struct VolumeTable {
    nodes: HashMap<NodeId, NodeVolumes>,
    /// Highest scrub command id that was issued or reported.
    last_command: u64,
}

/// The scrub status of a node.
#[derive(Clone, Debug)]
pub struct NodeScrubStatus {
    /// Its volumes according to its last heartbeat; empty before the first one.
    pub disks: Vec<DiskReport>,
    /// Id of the last command that it has executed.
    pub executed_command: u64,
    /// Id of the command that it has not executed yet; 0 for none.
    pub pending_command: u64,
    /// Number of reported replicas that it has yet to verify.
    pub pending_verifications: usize,
}

impl VolumeTable {
    /// Command ids start after `last`.
    pub(super) fn new(last: u64) -> Self {
        Self {
            nodes: HashMap::new(),
            last_command: last,
        }
    }

    /// Stores the volume status from a heartbeat. Returns whether a volume has failed since the
    /// previous heartbeat to this leader.
    pub(super) fn update(
        &mut self,
        node: NodeId,
        reports: Vec<DiskReport>,
        executed_command: u64,
    ) -> bool {
        let known = self.nodes.entry(node).or_default();
        let had_failed = |disk: &DiskReport| {
            known
                .reports
                .iter()
                .any(|old| old.id == disk.id && old.failure.is_some())
        };
        let has_new_failure = reports
            .iter()
            .any(|disk| disk.failure.is_some() && !had_failed(disk));
        known.reports = reports;
        known.executed_command = executed_command;
        self.last_command = self.last_command.max(executed_command);
        if known.command.is_some_and(|order| order.seq == executed_command) {
            known.command = None;
        }
        has_new_failure
    }

    /// Queues a scrub command for `nodes`, and returns its id.
    fn issue_command(&mut self, verb: ScrubAction, nodes: &[NodeId]) -> u64 {
        self.last_command += 1;
        let number = self.last_command;
        for node in nodes {
            self.nodes.entry(*node).or_default().command = Some(ScrubCommand { seq: number, action: verb });
        }
        number
    }

    /// Returns the events that were not received before.
    fn deduplicate(&mut self, node: NodeId, notices: Vec<DiskEvent>) -> Vec<DiskEvent> {
        let known = &mut self.nodes.entry(node).or_default().notices;
        let mut news = Vec::new();
        for notice in notices {
            if known.contains(&notice) {
                continue;
            }
            // Every failure and recovery of a flapping volume is a new event.
            if !matches!(notice.kind, DiskEventKind::Pass(_)) {
                known.retain(|old| old.id != notice.id || matches!(old.kind, DiskEventKind::Pass(_)));
            }
            known.push_back(notice.clone());
            news.push(notice);
        }
        known.drain(..known.len().saturating_sub(EVENTS_MAX));
        news
    }

    /// Returns whether no volume of `node` has recovered within `grace`. A flapping volume must not
    /// cause replicas elsewhere to be trimmed.
    pub(super) fn is_stable(&self, node: NodeId, grace: Duration, now: Instant) -> bool {
        let returned = self.nodes.get(&node).and_then(|known| known.returned);
        returned.is_none_or(|at| now.saturating_duration_since(at) >= grace)
    }

    /// Returns the scrub command that `node` has not executed yet.
    pub(super) fn pending_command(&self, node: NodeId) -> Option<ScrubCommand> {
        self.nodes.get(&node).and_then(|known| known.command)
    }

    pub(super) fn reports(&self, node: NodeId) -> Vec<DiskReport> {
        self.nodes
            .get(&node)
            .map(|known| known.reports.clone())
            .unwrap_or_default()
    }

    pub(super) fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.nodes.retain(|node, _| keep(*node));
    }
}

impl Controller {
    /// Processes what a heartbeat reports about bad copies and disks.
    pub(super) async fn take_disks(
        &self,
        node: NodeId,
        quarantined: Vec<QuarantinedReplica>,
        notices: Vec<DiskEvent>,
    ) -> Result<(), RpcError> {
        for DiskEvent {
            path: disk, kind: what, ..
        } in self.lead(|soft, _| soft.disks.deduplicate(node, notices))?
        {
            match what {
                DiskEventKind::Failed { reason, replicas: copies } => {
                    let lost_ns = self.inner.raft.now_ns();
                    self.lead(|soft, now| soft.lost_disk(node, lost_ns, now))?;
                    tracing::warn!(%node, disk, reason, copies, "a volume of a storage node failed");
                    self.record_event(EventKind::DiskFailed {
                        node,
                        disk,
                        reason,
                        replicas: copies,
                    });
                }
                DiskEventKind::Returned => {
                    self.lead(|soft, now| {
                        soft.disks.nodes.entry(node).or_default().returned = Some(now);
                        // The node names again what is still missing.
                        soft.lost.remove_node(node);
                    })?;
                    self.record_event(EventKind::DiskReturned { node, disk });
                }
                DiskEventKind::Pass(pass) => {
                    let took_s = u64::try_from(
                        pass.ended_ns.saturating_sub(pass.started_ns) / 1_000_000_000,
                    )
                    .unwrap_or(0);
                    let chunks = pass.chunks;
                    let bytes = pass.bytes;
                    let bad = pass.bad;
                    self.record_event(EventKind::ScrubPass {
                        node,
                        disk,
                        chunks,
                        bytes,
                        corrupt: bad,
                        took_s,
                    });
                }
            }
        }
        // Last, because the return of a disk does not bring back what is in quarantine.
        self.take_quarantined(node, quarantined).await
    }

    /// Removes copies that their node found bad from the record, even the last copy of a chunk, because nobody can read
    /// it in quarantine.
    async fn take_quarantined(
        &self,
        node: NodeId,
        copies: Vec<QuarantinedReplica>,
    ) -> Result<(), RpcError> {
        if copies.is_empty() {
            return Ok(());
        }
        let chunks: Vec<ChunkId> = copies.iter().map(|copy| copy.chunk).collect();
        let (known, last): (HashSet<ChunkId>, HashSet<ChunkId>) = self.inner.raft.read_local(|state| {
            let known = chunks.iter().filter(|id| {
                state
                    .chunk(**id)
                    .is_some_and(|c| c.replicas.contains(&node))
            });
            let is_last = |id: &&ChunkId| state.chunk(**id).is_some_and(|c| c.live() <= 1);
            (
                known.clone().copied().collect(),
                known.filter(is_last).copied().collect(),
            )
        });
        self.lead(|soft, now| {
            self.note_lost(soft, node, &chunks);
            for chunk in &chunks {
                soft.checks.complete(node, *chunk);
                soft.unknown.remove(node, *chunk);
                if soft.trimmed.remove(&(node, *chunk)).is_some() {
                    soft.planner.unblock_target(*chunk, node);
                }
            }
            soft.planner.end_grace(&chunks, now);
            soft.trimmer.cancel_all(&chunks);
        })?;
        let recorded: Vec<ChunkId> = chunks
            .into_iter()
            .filter(|chunk| known.contains(chunk))
            .collect();
        for chunks in recorded.chunks(COMMAND_CHUNKS_MAX) {
            self.apply(Command::ReplicasLost {
                node,
                chunks: chunks.to_vec(),
            })
            .await?;
            failpoint::hit(Failpoint::CorruptReplicaDropped);
        }
        for QuarantinedReplica {
            chunk,
            disk,
            reason,
        } in copies
        {
            if known.contains(&chunk) {
                let last = last.contains(&chunk);
                if last {
                    tracing::error!(%chunk, %node, reason, "the last live replica of a chunk is corrupt and was quarantined");
                } else {
                    tracing::warn!(%chunk, %node, reason, "a replica is corrupt and was quarantined");
                }
                self.record_event(EventKind::ReplicaCorrupt {
                    chunk,
                    node,
                    reason,
                    last,
                });
            }
            self.record_event(EventKind::ReplicaQuarantined { chunk, node, disk });
        }
        if !known.is_empty() {
            // Replace them now, not in the next round.
            self.inner.finished.notify_one();
        }
        Ok(())
    }

    /// The disks of `nodes`, according to their heartbeats.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn disks(&self, nodes: &[StorageNode]) -> Result<Vec<Vec<DiskReport>>, RpcError> {
        self.lead(|soft, _| {
            nodes
                .iter()
                .map(|node| soft.disks.reports(node.id))
                .collect()
        })
    }

    /// The state of the scrubs of `nodes`.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn scrubs(&self, nodes: &[StorageNode]) -> Result<Vec<NodeScrubStatus>, RpcError> {
        self.lead(|soft, _| {
            let of_node = |node: &StorageNode| NodeScrubStatus {
                disks: soft.disks.reports(node.id),
                executed_command: soft
                    .disks
                    .nodes
                    .get(&node.id)
                    .map_or(0, |known| known.executed_command),
                pending_command: soft.disks.pending_command(node.id).map_or(0, |order| order.seq),
                pending_verifications: soft.checks.len_for(node.id),
            };
            nodes.iter().map(of_node).collect()
        })
    }

    /// Gives an order about scrubs to `nodes`, or to all nodes if none is named. They receive it with their next
    /// heartbeats. Returns the number of the order and the nodes that receive it.
    ///
    /// # Errors
    /// `NotFound` for a node that is not registered, or an error of [`crate::raft::Handle::read_linearizable`].
    pub async fn order_scrub(
        &self,
        verb: ScrubAction,
        nodes: &[NodeId],
    ) -> Result<(u64, Vec<NodeId>), RpcError> {
        let known: Vec<NodeId> = self
            .inner
            .raft
            .read_linearizable(|state| state.nodes().map(|node| node.id).collect())
            .await?;
        if let Some(unknown) = nodes.iter().find(|node| !known.contains(node)) {
            return Err(RpcError::new(
                ErrorCode::NotFound,
                format!("node {unknown} is not registered"),
            ));
        }
        let told = if nodes.is_empty() {
            known
        } else {
            nodes.to_vec()
        };
        let number = self.lead(|soft, _| soft.disks.issue_command(verb, &told))?;
        tracing::info!(
            ?verb,
            number,
            nodes = told.len(),
            "scrub command issued"
        );
        Ok((number, told))
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{Uuid, disk_report::ScrubPass};

    use super::*;

    #[test]
    fn retransmitted_events_are_deduplicated_but_repeated_failures_are_not() {
        let mut disks = VolumeTable::default();
        let node = NodeId(1);
        let notice = |what| DiskEvent {
            id: Uuid([1; 16]),
            path: "/d".into(),
            kind: what,
        };
        let failed = || {
            notice(DiskEventKind::Failed {
                reason: "EIO".into(),
                replicas: 1,
            })
        };
        let pass = || {
            notice(DiskEventKind::Pass(ScrubPass {
                ended_ns: 5,
                ..ScrubPass::default()
            }))
        };
        assert_eq!(disks.deduplicate(node, vec![failed(), pass()]).len(), 2);
        assert_eq!(disks.deduplicate(node, vec![failed(), pass()]).len(), 0);
        assert_eq!(disks.deduplicate(node, vec![notice(DiskEventKind::Returned)]).len(), 1);
        assert_eq!(
            disks.deduplicate(node, vec![failed(), pass()]).len(),
            1,
            "it failed again"
        );
        assert_eq!(disks.deduplicate(node, vec![notice(DiskEventKind::Returned)]).len(), 1);
        let both = vec![failed(), notice(DiskEventKind::Returned)];
        assert_eq!(
            disks.deduplicate(node, both).len(),
            2,
            "it failed and recovered while there was no leader"
        );
    }

    #[test]
    fn scrub_command_is_repeated_until_executed() {
        let mut disks = VolumeTable::new(6);
        let node = NodeId(1);
        let order = ScrubCommand {
            seq: 7,
            action: ScrubAction::Pause,
        };
        assert_eq!(disks.issue_command(order.action, &[node]), order.seq);
        disks.update(node, vec![], 6);
        assert_eq!(disks.pending_command(node), Some(order));
        disks.update(node, vec![], 7);
        assert_eq!(disks.pending_command(node), None);
        // The node has executed a command of an earlier leader whose clock was ahead.
        disks.update(node, vec![], 20);
        assert_eq!(disks.issue_command(ScrubAction::Resume, &[node]), 21);
    }
}
