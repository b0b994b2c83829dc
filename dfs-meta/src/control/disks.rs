//! What nodes report about their disks, and what they are told about scrubs.
//!
//! All of this is soft state. A notice arrives twice if the answer to its heartbeat was lost; the event log then has it
//! once, as long as the same leader receives both. An order that a node has not carried out yet is lost together with
//! the leader: whoever gave it waits for [`ScrubNode::order_taken`] and repeats it.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    time::{Duration, Instant},
};

use dfs_common::{
    ChunkId, ErrorCode, NodeId,
    crash::{self, Point},
    disk::{DiskEvent, DiskNotice, DiskReport, ScrubOrder, ScrubVerb},
};
use dfs_proto::status::RpcError;

use super::Handle;
use crate::fsm::{Command, Fact, Node};

/// Most notices remembered for each node, to recognize those that arrive twice.
const NOTICES_MAX: usize = 64;
/// Most chunks in one command.
const COMMAND_CHUNKS_MAX: usize = 4096;

/// A bad copy that its node has quarantined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quarantined {
    /// The chunk.
    pub chunk: ChunkId,
    /// The data directory that it was in.
    pub disk: String,
    /// What its node found wrong with it.
    pub reason: String,
}

/// The disks of one node.
#[derive(Debug, Default)]
pub(super) struct OfNode {
    pub(super) reports: Vec<DiskReport>,
    notices: VecDeque<DiskNotice>,
    order_taken: u64,
    order: Option<ScrubOrder>,
    /// When a disk that had failed last came back.
    returned: Option<Instant>,
}

/// The disks of all nodes.
#[derive(Debug, Default)]
pub(super) struct Disks {
    nodes: HashMap<NodeId, OfNode>,
    /// Largest number of an order that was given or reported.
    last_order: u64,
}

/// A node and its scrubs, for the administrator.
#[derive(Clone, Debug)]
pub struct ScrubNode {
    /// Its disks according to its last report; empty until it has reported.
    pub disks: Vec<DiskReport>,
    /// Number of the last order that it has carried out.
    pub order_taken: u64,
    /// Number of the order that it has not carried out yet; 0 for none.
    pub order_pending: u64,
    /// Reported copies that it has not checked yet.
    pub checks: usize,
}

impl Disks {
    /// The first order gets a number after `last`.
    pub(super) fn new(last: u64) -> Self {
        Self {
            nodes: HashMap::new(),
            last_order: last,
        }
    }

    /// Takes the state of the disks from a heartbeat. Returns whether one of them has failed that had not failed in the
    /// last report to this leader.
    pub(super) fn heard(
        &mut self,
        node: NodeId,
        reports: Vec<DiskReport>,
        order_taken: u64,
    ) -> bool {
        let known = self.nodes.entry(node).or_default();
        let had_failed = |disk: &DiskReport| {
            known
                .reports
                .iter()
                .any(|old| old.id == disk.id && old.failure.is_some())
        };
        let is_news = reports
            .iter()
            .any(|disk| disk.failure.is_some() && !had_failed(disk));
        known.reports = reports;
        known.order_taken = order_taken;
        self.last_order = self.last_order.max(order_taken);
        if known.order.is_some_and(|order| order.number == order_taken) {
            known.order = None;
        }
        is_news
    }

    /// Gives an order to `nodes`, with a number that none of them has taken yet.
    fn give(&mut self, verb: ScrubVerb, nodes: &[NodeId]) -> u64 {
        self.last_order += 1;
        let number = self.last_order;
        for node in nodes {
            self.nodes.entry(*node).or_default().order = Some(ScrubOrder { number, verb });
        }
        number
    }

    /// The notices that were not received before.
    fn news(&mut self, node: NodeId, notices: Vec<DiskNotice>) -> Vec<DiskNotice> {
        let known = &mut self.nodes.entry(node).or_default().notices;
        let mut news = Vec::new();
        for notice in notices {
            if known.contains(&notice) {
                continue;
            }
            // A disk that repeatedly fails and returns is news each time.
            if !matches!(notice.what, DiskEvent::Pass(_)) {
                known.retain(|old| old.id != notice.id || matches!(old.what, DiskEvent::Pass(_)));
            }
            known.push_back(notice.clone());
            news.push(notice);
        }
        known.drain(..known.len().saturating_sub(NOTICES_MAX));
        news
    }

    /// Whether no disk of `node` came back within `grace`. A disk that repeatedly fails and returns must not cause
    /// copies elsewhere to be deleted.
    pub(super) fn are_at_rest(&self, node: NodeId, grace: Duration, now: Instant) -> bool {
        let returned = self.nodes.get(&node).and_then(|known| known.returned);
        returned.is_none_or(|at| now.saturating_duration_since(at) >= grace)
    }

    /// The order that `node` has not carried out yet.
    pub(super) fn order(&self, node: NodeId) -> Option<ScrubOrder> {
        self.nodes.get(&node).and_then(|known| known.order)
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

impl Handle {
    /// Processes what a heartbeat reports about bad copies and disks.
    pub(super) async fn take_disks(
        &self,
        node: NodeId,
        quarantined: Vec<Quarantined>,
        notices: Vec<DiskNotice>,
    ) -> Result<(), RpcError> {
        for DiskNotice {
            path: disk, what, ..
        } in self.lead(|soft, _| soft.disks.news(node, notices))?
        {
            match what {
                DiskEvent::Failed { reason, copies } => {
                    let lost_ns = self.inner.raft.now_ns();
                    self.lead(|soft, now| soft.lost_disk(node, lost_ns, now))?;
                    tracing::warn!(%node, disk, reason, copies, "a disk of a storage node failed");
                    self.record_event(Fact::DiskFailed {
                        node,
                        disk,
                        reason,
                        copies,
                    });
                }
                DiskEvent::Returned => {
                    self.lead(|soft, now| {
                        soft.disks.nodes.entry(node).or_default().returned = Some(now);
                        // The node names again what is still missing.
                        soft.lost.forget_node(node);
                    })?;
                    self.record_event(Fact::DiskReturned { node, disk });
                }
                DiskEvent::Pass(pass) => {
                    let took_s = u64::try_from(
                        pass.ended_ns.saturating_sub(pass.started_ns) / 1_000_000_000,
                    )
                    .unwrap_or(0);
                    let chunks = pass.chunks;
                    let bytes = pass.bytes;
                    let bad = pass.bad;
                    self.record_event(Fact::ScrubPass {
                        node,
                        disk,
                        chunks,
                        bytes,
                        bad,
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
        copies: Vec<Quarantined>,
    ) -> Result<(), RpcError> {
        if copies.is_empty() {
            return Ok(());
        }
        let chunks: Vec<ChunkId> = copies.iter().map(|copy| copy.chunk).collect();
        let (known, last): (HashSet<ChunkId>, HashSet<ChunkId>) = self.inner.raft.peek(|state| {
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
                soft.checks.settle(node, *chunk);
                soft.unknown.forget(node, *chunk);
                if soft.trimmed.remove(&(node, *chunk)).is_some() {
                    soft.planner.trust(*chunk, node);
                }
            }
            soft.planner.lost(&chunks, now);
            soft.trimmer.forget_all(&chunks);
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
            crash::point(Point::BadCopyDropped);
        }
        for Quarantined {
            chunk,
            disk,
            reason,
        } in copies
        {
            if known.contains(&chunk) {
                let last = last.contains(&chunk);
                if last {
                    tracing::error!(%chunk, %node, reason, "the last live copy of a chunk is bad and was set aside");
                } else {
                    tracing::warn!(%chunk, %node, reason, "a copy of a chunk is bad and was set aside");
                }
                self.record_event(Fact::CopyCorrupt {
                    chunk,
                    node,
                    reason,
                    last,
                });
            }
            self.record_event(Fact::CopyQuarantined { chunk, node, disk });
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
    pub fn disks(&self, nodes: &[Node]) -> Result<Vec<Vec<DiskReport>>, RpcError> {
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
    pub fn scrubs(&self, nodes: &[Node]) -> Result<Vec<ScrubNode>, RpcError> {
        self.lead(|soft, _| {
            let of_node = |node: &Node| ScrubNode {
                disks: soft.disks.reports(node.id),
                order_taken: soft
                    .disks
                    .nodes
                    .get(&node.id)
                    .map_or(0, |known| known.order_taken),
                order_pending: soft.disks.order(node.id).map_or(0, |order| order.number),
                checks: soft.checks.waiting(node.id),
            };
            nodes.iter().map(of_node).collect()
        })
    }

    /// Gives an order about scrubs to `nodes`, or to all nodes if none is named. They receive it with their next
    /// heartbeats. Returns the number of the order and the nodes that receive it.
    ///
    /// # Errors
    /// `NotFound` for a node that is not registered, or an error of [`crate::raft::Handle::read`].
    pub async fn order_scrub(
        &self,
        verb: ScrubVerb,
        nodes: &[NodeId],
    ) -> Result<(u64, Vec<NodeId>), RpcError> {
        let known: Vec<NodeId> = self
            .inner
            .raft
            .read(|state| state.nodes().map(|node| node.id).collect())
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
        let number = self.lead(|soft, _| soft.disks.give(verb, &told))?;
        tracing::info!(
            ?verb,
            number,
            nodes = told.len(),
            "nodes are told about their scrubs"
        );
        Ok((number, told))
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{Uuid, disk::ScrubPass};

    use super::*;

    #[test]
    fn a_notice_that_comes_twice_is_news_once_and_a_change_back_is_news() {
        let mut disks = Disks::default();
        let node = NodeId(1);
        let notice = |what| DiskNotice {
            id: Uuid([1; 16]),
            path: "/d".into(),
            what,
        };
        let failed = || {
            notice(DiskEvent::Failed {
                reason: "EIO".into(),
                copies: 1,
            })
        };
        let pass = || {
            notice(DiskEvent::Pass(ScrubPass {
                ended_ns: 5,
                ..ScrubPass::default()
            }))
        };
        assert_eq!(disks.news(node, vec![failed(), pass()]).len(), 2);
        assert_eq!(disks.news(node, vec![failed(), pass()]).len(), 0);
        assert_eq!(disks.news(node, vec![notice(DiskEvent::Returned)]).len(), 1);
        assert_eq!(
            disks.news(node, vec![failed(), pass()]).len(),
            1,
            "it failed again"
        );
        assert_eq!(disks.news(node, vec![notice(DiskEvent::Returned)]).len(), 1);
        let both = vec![failed(), notice(DiskEvent::Returned)];
        assert_eq!(
            disks.news(node, both).len(),
            2,
            "it failed and returned while metadata was away"
        );
    }

    #[test]
    fn an_order_is_repeated_until_it_was_taken() {
        let mut disks = Disks::new(6);
        let node = NodeId(1);
        let order = ScrubOrder {
            number: 7,
            verb: ScrubVerb::Pause,
        };
        assert_eq!(disks.give(order.verb, &[node]), order.number);
        disks.heard(node, vec![], 6);
        assert_eq!(disks.order(node), Some(order));
        disks.heard(node, vec![], 7);
        assert_eq!(disks.order(node), None);
        // It has taken an order of an earlier leader, whose clock was ahead.
        disks.heard(node, vec![], 20);
        assert_eq!(disks.give(ScrubVerb::Resume, &[node]), 21);
    }
}
