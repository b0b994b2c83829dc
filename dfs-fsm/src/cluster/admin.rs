//! Administrative states of storage nodes: drain, maintenance, removal.
//!
//! ```text
//!                    drain                 no chunk depends on it          remove
//!   in service ────────────────► draining ─────────────────────► drained ──────────► decommissioned
//!     │    ▲ ▲                      │                               │                      ▲
//!     │    │ └──────── undrain ─────┴───────────────────────────────┘                      │
//!     │    └── expired, --end, dead ──── maintenance                                       │
//!     ├──────── maintenance ────────────────▲                                              │
//!     └──────────────────── remove a dead node, or with --force ───────────────────────────┘
//! ```
//!
//! The administrative state is independent of liveness: a draining node may become unresponsive and
//! return. Each transition is one command, so a new leader continues where the previous one
//! stopped.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dfs_common::{
    ChunkId, InodeId, NodeId,
    node::NodeLiveness,
    text::{pluralize, pluralize_with_verb},
};

use crate::{
    chunks::redundancy_stats::{ChunkTotals, NodeDependency},
    cluster::event::EventKind,
    command::{ApplyResult, CommandReply},
    error::ApplyError,
    record::{AdminState, ChunkRecord, ReplicaClass, StorageNode, Tally},
    state::MetaState,
};

/// Longest maintenance. For a longer outage, it is better to drain the node or to repair its
/// chunks.
pub(crate) const MAINTENANCE_HOURS_MAX: i64 = 24;
const MAINTENANCE_MAX_NS: i64 = MAINTENANCE_HOURS_MAX * 3600 * 1_000_000_000;

/// A transition of the administrative state of a storage node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub enum AdminAction {
    /// Start draining. Rejected if the node is dead or removed.
    Drain,
    /// Cancel the drain, or return a drained node to service.
    Undrain,
    /// Mark the drain as complete. Rejected if chunks still depend on the node.
    FinishDrain,
    /// Start maintenance, during which the node may be offline without triggering repair.
    StartMaintenance {
        /// End of the maintenance window in cluster time, nanoseconds since the Unix epoch.
        until_ns: i64,
    },
    /// End maintenance.
    EndMaintenance {
        /// The window has expired. Rejected if it was extended in the meantime.
        expired: bool,
    },
    /// Remove the node permanently and drop all its replicas.
    Remove {
        /// Remove it even if chunks become lost or endangered.
        force: bool,
    },
}

/// The effect that losing one node would have on its chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeImpact {
    /// Chunks with a replica on the node.
    pub stored: ChunkTotals,
    /// Chunks that would be under-replicated, but keep at least two replicas on responsive nodes.
    pub under_replicated: ChunkTotals,
    /// Chunks that would drop to a single replica on a responsive node.
    pub endangered: ChunkTotals,
    /// Chunks that would have no replica on a responsive node.
    pub lost: ChunkTotals,
    /// Chunks that need a new replica before the node can be removed. For a dead node, its chunks
    /// that are still under-replicated.
    pub to_copy: ChunkTotals,
    /// For a dead node: chunks with a single live replica, which would have two if the node
    /// returned.
    pub spare: ChunkTotals,
}

/// Replicas of a chunk on other nodes.
#[derive(Clone, Copy, Default)]
struct PeerReplicas {
    live: u32,
    /// Those that are not on draining nodes.
    counted: u32,
}

/// What happens to a chunk if one of its nodes is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RemovalEffect {
    Same,
    UnderReplicated,
    Endangered,
    Lost,
}

/// Checks the preconditions of `action` that do not depend on the node's chunks.
///
/// # Errors
/// The action is not allowed in the node's current state.
pub fn check_admin_action(
    now_ns: i64,
    node: &StorageNode,
    action: AdminAction,
) -> Result<(), ApplyError> {
    match action {
        AdminAction::Drain if node.health == NodeLiveness::Dead && !node.is_draining() => {
            Err(ApplyError::DrainOfDeadNode {
                name: node.name.clone(),
            })
        }
        AdminAction::StartMaintenance { .. } if node.is_draining() => {
            Err(ApplyError::MaintenanceOfDrainingNode {
                name: node.name.clone(),
            })
        }
        AdminAction::StartMaintenance { .. } if node.health == NodeLiveness::Dead => {
            Err(ApplyError::MaintenanceOfDeadNode {
                name: node.name.clone(),
            })
        }
        AdminAction::StartMaintenance { until_ns }
            if !(1..=MAINTENANCE_MAX_NS).contains(&until_ns.saturating_sub(now_ns)) =>
        {
            Err(ApplyError::InvalidMaintenanceWindow)
        }
        _ => Ok(()),
    }
}

impl MetaState {
    pub(crate) fn administer(
        &mut self,
        now_ns: i64,
        id: NodeId,
        action: AdminAction,
    ) -> ApplyResult {
        let node = self.existing_node(id)?.clone();
        if !node.is_member() {
            return Err(ApplyError::NodeRemoved {
                name: node.name.clone(),
            });
        }
        check_admin_action(now_ns, &node, action)?;
        match action {
            AdminAction::Drain => Ok(self.drain(now_ns, &node)),
            AdminAction::Undrain => Ok(self.undrain(now_ns, &node)),
            AdminAction::FinishDrain => self.finish_drain(now_ns, &node),
            AdminAction::StartMaintenance { until_ns } => {
                Ok(self.start_maintenance(now_ns, &node, until_ns))
            }
            AdminAction::EndMaintenance { expired } => {
                match node.admin {
                    AdminState::Maintenance { until_ns } if expired && now_ns < until_ns => {
                        return Err(ApplyError::MaintenanceExtended {
                            name: node.name.clone(),
                        });
                    }
                    AdminState::Maintenance { .. } if expired => {
                        self.end_maintenance(now_ns, id, "the maintenance window expired")
                    }
                    AdminState::Maintenance { .. } => {
                        self.end_maintenance(now_ns, id, "an administrator ended it")
                    }
                    AdminState::InService
                    | AdminState::Draining
                    | AdminState::Drained
                    | AdminState::Decommissioned => {}
                }
                Ok(CommandReply::Done)
            }
            AdminAction::Remove { force } => self.remove_node(now_ns, &node, force),
        }
    }

    fn drain(&mut self, now_ns: i64, node: &StorageNode) -> CommandReply {
        if node.is_draining() {
            return CommandReply::Done;
        }
        if matches!(node.admin, AdminState::Maintenance { .. }) {
            self.end_maintenance(now_ns, node.id, "a drain was started");
        }
        self.change_node(now_ns, node.id, |node| node.admin = AdminState::Draining);
        // Normally every chunk on it needs another replica.
        let all = ChunkTotals {
            chunks: node.chunk_count,
            bytes: node.chunk_bytes,
        };
        let ChunkTotals { chunks, bytes } = if self.is_reclassifying() {
            all
        } else {
            self.drain_remaining(node.id)
        };
        self.event(
            now_ns,
            EventKind::DrainStarted {
                node: node.id,
                chunks,
                bytes,
            },
        );
        CommandReply::Done
    }

    fn undrain(&mut self, now_ns: i64, node: &StorageNode) -> CommandReply {
        if node.is_draining() {
            let ChunkTotals { chunks, .. } = self.drain_remaining(node.id);
            self.change_node(now_ns, node.id, |node| node.admin = AdminState::InService);
            self.event(
                now_ns,
                EventKind::DrainCancelled {
                    node: node.id,
                    chunks,
                },
            );
        }
        CommandReply::Done
    }

    fn finish_drain(&mut self, now_ns: i64, node: &StorageNode) -> ApplyResult {
        match node.admin {
            AdminState::Drained => return Ok(CommandReply::Done),
            // A dead node is never drained: chunks that only it holds are not elsewhere, although
            // its `rests` are 0.
            AdminState::Draining
                if node.replica_class() == ReplicaClass::Draining
                    && self.drain_remaining(node.id) == ChunkTotals::default()
                    && !self.is_reclassifying() => {}
            AdminState::Draining
            | AdminState::InService
            | AdminState::Maintenance { .. }
            | AdminState::Decommissioned => {
                return Err(ApplyError::DrainIncomplete {
                    name: node.name.clone(),
                });
            }
        }
        self.change_node(now_ns, node.id, |node| node.admin = AdminState::Drained);
        let chunks = node.chunk_count;
        let bytes = node.chunk_bytes;
        self.event(
            now_ns,
            EventKind::DrainDone {
                node: node.id,
                chunks,
                bytes,
            },
        );
        Ok(CommandReply::Done)
    }

    fn start_maintenance(
        &mut self,
        now_ns: i64,
        node: &StorageNode,
        until_ns: i64,
    ) -> CommandReply {
        self.change_node(now_ns, node.id, |node| {
            node.admin = AdminState::Maintenance { until_ns }
        });
        self.event(
            now_ns,
            EventKind::MaintenanceStarted {
                node: node.id,
                until_ns,
            },
        );
        CommandReply::Done
    }

    pub(crate) fn end_maintenance(&mut self, now_ns: i64, id: NodeId, reason: &str) {
        self.change_node(now_ns, id, |node| node.admin = AdminState::InService);
        self.event(
            now_ns,
            EventKind::MaintenanceEnded {
                node: id,
                reason: reason.to_owned(),
            },
        );
    }

    /// Checks again what would be lost, because much may have happened since the administrator
    /// looked.
    fn remove_node(&mut self, now_ns: i64, node: &StorageNode, force: bool) -> ApplyResult {
        if self.is_reclassifying() {
            return Err(ApplyError::Reclassifying);
        }
        let impact = self.removal_impact(node);
        if !force && let Some(reason) = self.removal_blocker(node, &impact) {
            return Err(ApplyError::RemovalBlocked {
                name: node.name.clone(),
                blocker: reason,
            });
        }
        if matches!(node.admin, AdminState::Maintenance { .. }) {
            self.end_maintenance(now_ns, node.id, "the node was removed");
        }
        self.change_node(now_ns, node.id, |node| {
            node.admin = AdminState::Decommissioned
        });
        let endangered = impact.endangered.chunks;
        let lost = impact.lost.chunks;
        self.event(
            now_ns,
            EventKind::NodeRemoved {
                node: node.id,
                endangered,
                lost,
            },
        );
        Ok(CommandReply::Done)
    }

    /// Returns why a node cannot be removed without `force`, or `None` if it can.
    #[must_use]
    pub fn removal_blocker(&self, node: &StorageNode, impact: &NodeImpact) -> Option<String> {
        let NodeImpact {
            endangered,
            lost,
            spare,
            to_copy,
            ..
        } = impact;
        let mut losses = Vec::new();
        if lost.chunks > 0 {
            losses.push(format!(
                "{} with no replica on another responsive node",
                pluralize(lost.chunks, "chunk")
            ));
        }
        if endangered.chunks > 0 {
            losses.push(format!(
                "{} that would have only one replica on a responsive node",
                pluralize(endangered.chunks, "chunk")
            ));
        }
        if node.health == NodeLiveness::Dead && spare.chunks > 0 {
            let chunks = pluralize(spare.chunks, "chunk");
            losses.push(format!(
                "the only other replicas of {chunks} with one live replica; wait for \
             repair, or restart the node"
            ));
        }
        let lacking = to_copy.chunks.saturating_sub(lost.chunks + spare.chunks);
        if node.health == NodeLiveness::Dead && lacking > 0 {
            losses.push(format!(
                "replicas of {}; wait for repair, or restart the node",
                pluralize(lacking, "under-replicated chunk")
            ));
        }
        if !losses.is_empty() {
            return Some(format!("holds {}", losses.join(", and ")));
        }
        match (node.health, node.is_draining()) {
            (NodeLiveness::Dead, _) => None,
            (NodeLiveness::Alive | NodeLiveness::Suspect, false) => {
                Some("is in service: drain it first".to_owned())
            }
            (NodeLiveness::Alive | NodeLiveness::Suspect, true) => {
                match self.drain_remaining(node.id).chunks {
                    0 => None,
                    n => Some(format!(
                        "is not drained yet: {} left to move",
                        pluralize_with_verb(n, "chunk")
                    )),
                }
            }
        }
    }

    /// Returns the part of [`MetaState::impact`] that decides whether a node can be removed,
    /// assuming that unresponsive nodes return. O(1).
    #[must_use]
    pub fn removal_impact(&self, node: &StorageNode) -> NodeImpact {
        let NodeDependency {
            last: lost,
            second,
            lacking,
        } = self.dependencies.get(&node.id).copied().unwrap_or_default();
        match node.replica_class() {
            ReplicaClass::Lost => NodeImpact {
                lost,
                spare: second,
                to_copy: lacking,
                ..NodeImpact::default()
            },
            ReplicaClass::Draining | ReplicaClass::Counted => NodeImpact {
                lost,
                endangered: second,
                ..NodeImpact::default()
            },
        }
    }

    /// Computes the effect of losing a node. Replicas on other unresponsive nodes are not counted.
    /// Scans the node's chunks while `within_budget` returns true, and calls `each` for those that would be
    /// endangered (`false`) or lost (`true`).
    pub fn impact(
        &self,
        id: NodeId,
        within_budget: impl FnMut() -> bool,
        each: &mut dyn FnMut(ChunkId, bool),
    ) -> NodeImpact {
        let class = self.replica_class(id);
        let wanted = self.settings().replication;
        let mut impact = NodeImpact::default();
        let ids = self
            .chunks_on(id, None)
            .take_while(with_time(within_budget));
        for (chunk_id, chunk) in ids.filter_map(|chunk| Some((chunk, self.chunk(chunk)?))) {
            let length = u64::from(chunk.length);
            let others = self.others(chunk, id);
            impact.stored.count(length, Tally::Add);
            let is_lacking = match self.replica_class_of(id, chunk_id) {
                ReplicaClass::Lost => chunk.refs() > 0 && chunk.live() < wanted,
                ReplicaClass::Draining => chunk.counted() < wanted,
                ReplicaClass::Counted => chunk.counted() <= wanted,
            };
            if is_lacking {
                impact.to_copy.count(length, Tally::Add);
            }
            if class == ReplicaClass::Lost && others.live == 1 && others.counted < wanted {
                impact.spare.count(length, Tally::Add);
            }
            match removal_effect(others, class, wanted) {
                RemovalEffect::Same => {}
                RemovalEffect::UnderReplicated => impact.under_replicated.count(length, Tally::Add),
                RemovalEffect::Endangered => {
                    impact.endangered.count(length, Tally::Add);
                    each(chunk_id, false);
                }
                RemovalEffect::Lost => {
                    impact.lost.count(length, Tally::Add);
                    each(chunk_id, true);
                }
            }
        }
        impact
    }

    /// The replicas of a chunk on other nodes than `id` that answer.
    fn others(&self, chunk: &ChunkRecord, id: NodeId) -> PeerReplicas {
        let mut others = PeerReplicas::default();
        for node in chunk
            .replicas
            .iter()
            .filter(|node| **node != id)
            .filter_map(|node| self.node(*node))
        {
            if node.health == NodeLiveness::Alive && node.replica_class() != ReplicaClass::Lost {
                others.live += 1;
                others.counted += u32::from(node.replica_class() == ReplicaClass::Counted);
            }
        }
        others
    }
}

/// Finds the files that chunks belong to.
impl MetaState {
    /// Returns the linked and trashed files that reference one of `chunks`. Scans all inodes while
    /// `within_budget` returns true.
    pub fn files_with<'a>(
        &'a self,
        chunks: &'a BTreeSet<ChunkId>,
        within_budget: impl FnMut() -> bool + 'a,
    ) -> impl Iterator<Item = InodeId> + 'a {
        self.inodes
            .iter()
            .take_while(with_time(within_budget))
            .filter_map(|(ino, inode)| Some((*ino, &inode.content()?.extents)))
            .filter(|(_, extents)| extents.iter().any(|extent| chunks.contains(&extent.chunk)))
            .map(|(ino, _)| ino)
            .filter(|ino| !self.garbage.contains_key(ino))
    }

    /// Returns one file path for each of `chunks` that a file references. Scans inodes while
    /// `within_budget` returns true.
    #[must_use]
    pub fn paths_of_chunks(
        &self,
        chunks: &BTreeSet<ChunkId>,
        within_budget: impl FnMut() -> bool,
    ) -> BTreeMap<ChunkId, Arc<[u8]>> {
        let mut paths = BTreeMap::new();
        if chunks.is_empty() {
            return paths;
        }
        for ino in self.files_with(chunks, within_budget) {
            let Some(path) = self.path_of_file(ino) else {
                continue;
            };
            for extent in self.extents(ino, 0) {
                if chunks.contains(&extent.chunk) {
                    paths
                        .entry(extent.chunk)
                        .or_insert_with(|| Arc::clone(&path));
                }
            }
            if paths.len() == chunks.len() {
                break;
            }
        }
        paths
    }

    /// The path of a file, or the path that it had before it entered the trash.
    #[must_use]
    pub fn path_of_file(&self, ino: InodeId) -> Option<Arc<[u8]>> {
        match self.trash.get(&ino) {
            Some(trashed) => Some(Arc::clone(&trashed.path)),
            None => self.path_of(ino),
        }
    }
}

/// A condition for `take_while` that does not depend on the item.
fn with_time<T>(mut within_budget: impl FnMut() -> bool) -> impl FnMut(&T) -> bool {
    move |_| within_budget()
}

/// The impact on a chunk that loses a replica of this class and keeps the `others`.
fn removal_effect(others: PeerReplicas, class: ReplicaClass, wanted: u32) -> RemovalEffect {
    let counted = others.counted + u32::from(class == ReplicaClass::Counted);
    match others.live {
        0 => RemovalEffect::Lost,
        1 if class != ReplicaClass::Lost && others.counted < wanted => RemovalEffect::Endangered,
        _ if others.counted < wanted && counted >= wanted => RemovalEffect::UnderReplicated,
        _ => RemovalEffect::Same,
    }
}
