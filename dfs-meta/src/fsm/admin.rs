//! What an administrator decides about storage nodes: drain, maintenance, removal.
//!
//! ```text
//!                    drain                 no chunk depends on it          remove
//!   in service ────────────────► draining ─────────────────────► drained ──────────► decommissioned
//!     │    ▲ ▲                      │                               │                      ▲
//!     │    │ └──────── undrain ─────┴───────────────────────────────┘                      │
//!     │    └── time over, --end, dead ── maintenance                                       │
//!     ├──────── maintenance ────────────────▲                                              │
//!     └──────────────────── remove a dead node, or with losses accepted ───────────────────┘
//! ```
//!
//! None of this depends on health: a draining node may fall silent and return. Each step is one command, so if a leader
//! dies between two steps, the next leader can continue.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dfs_common::{ChunkId, ErrorCode, FileId, NodeId, node::NodeLiveness};
use serde::{Deserialize, Serialize};

use super::{
    command::{Outcome, Refusal, Reply},
    event::Fact,
    record::{Admin, Chunk, Node, Share, Version},
    risk::{Figure, Ties},
    state::State,
};

/// Longest maintenance. For a longer outage, it is better to drain the node or to repair its chunks.
const MAINTENANCE_MAX_NS: i64 = 24 * 3600 * 1_000_000_000;

/// A change of the admin state of a storage node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Drain it. Refused if it is dead or was removed.
    Drain,
    /// Cancel its drain, or take it back into service after one.
    Undrain,
    /// Its drain is complete. Refused with `NodeStateConflict` if chunks still depend on it.
    FinishDrain,
    /// Start maintenance: it may be silent for a while without its copies being replaced.
    StartMaintenance {
        /// The leader's clock, nanoseconds since the Unix epoch.
        until_ns: i64,
    },
    /// End its maintenance.
    EndMaintenance {
        /// Whether it ends because its time is over. Refused with `NodeStateConflict` if the time is not over.
        expired: bool,
    },
    /// Remove it for good and forget all its copies.
    Remove {
        /// Even if this loses or endangers chunks.
        lose: bool,
    },
}

/// What the absence of one node would mean for its chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Impact {
    /// Chunks recorded on it.
    pub holds: Figure,
    /// Those that would have too few copies, but at least two on nodes that answer.
    pub under_replicated: Figure,
    /// Those that would have only one copy left on a node that answers, and have more now.
    pub endangered: Figure,
    /// Those that would have no copy on a node that answers.
    pub lost: Figure,
    /// Those that need another copy elsewhere before the node can be removed. For a dead node, those that still have
    /// fewer live copies than wanted.
    pub to_copy: Figure,
    /// Only for a dead node: those with one live copy left, which would have a second one if the node returned.
    pub spare: Figure,
}

/// Copies of a chunk on other nodes.
#[derive(Clone, Copy, Default)]
struct Others {
    live: u32,
    /// Those that are not on draining nodes.
    counted: u32,
}

/// What happens to a chunk if one of its nodes is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fate {
    Same,
    UnderReplicated,
    Endangered,
    Lost,
}

/// Checks whether a decision about a node is possible, whatever the node holds.
///
/// # Errors
/// The refusal, if it is not.
pub fn check_decision(now_ns: i64, node: &Node, action: Action) -> Result<(), Refusal> {
    match action {
        Action::Drain if node.health == NodeLiveness::Dead && !node.is_leaving() => {
            let message = "is dead: there is nothing to copy from it, and what it held is made again from other copies; \
                           remove it when nothing is lost by that";
            Err(refusal(node, message))
        }
        Action::StartMaintenance { .. } if node.is_leaving() => Err(refusal(
            node,
            "is being drained: `dfsctl node undrain` it first, or let it be",
        )),
        Action::StartMaintenance { .. } if node.health == NodeLiveness::Dead => Err(refusal(
            node,
            "is dead, and its copies are being replaced already",
        )),
        Action::StartMaintenance { until_ns }
            if !(1..=MAINTENANCE_MAX_NS).contains(&until_ns.saturating_sub(now_ns)) =>
        {
            let hours = MAINTENANCE_MAX_NS / 3_600_000_000_000;
            let message = format!(
                "maintenance ends in the future, and within {hours} h; what takes longer is better drained"
            );
            Err(Refusal::new(ErrorCode::InvalidArgument, message))
        }
        _ => Ok(()),
    }
}

impl State {
    pub(super) fn administer(&mut self, now_ns: i64, id: NodeId, action: Action) -> Outcome {
        let node = self.existing_node(id)?.clone();
        if !node.is_member() {
            return Err(refusal(&node, "was removed from the cluster already"));
        }
        check_decision(now_ns, &node, action)?;
        match action {
            Action::Drain => Ok(self.drain(now_ns, &node)),
            Action::Undrain => Ok(self.undrain(now_ns, &node)),
            Action::FinishDrain => self.finish_drain(now_ns, &node),
            Action::StartMaintenance { until_ns } => {
                Ok(self.start_maintenance(now_ns, &node, until_ns))
            }
            Action::EndMaintenance { expired } => {
                match node.admin {
                    Admin::Maintenance { until_ns } if expired && now_ns < until_ns => {
                        return Err(Refusal::new(
                            ErrorCode::NodeStateConflict,
                            format!("maintenance of {} was prolonged", node.name),
                        ));
                    }
                    Admin::Maintenance { .. } if expired => {
                        self.end_maintenance(now_ns, id, "its time is over")
                    }
                    Admin::Maintenance { .. } => {
                        self.end_maintenance(now_ns, id, "an administrator ended it")
                    }
                    Admin::InService | Admin::Draining | Admin::Drained | Admin::Decommissioned => {
                    }
                }
                Ok(Reply::Done)
            }
            Action::Remove { lose } => self.remove_node(now_ns, &node, lose),
        }
    }

    fn drain(&mut self, now_ns: i64, node: &Node) -> Reply {
        if node.is_leaving() {
            return Reply::Done;
        }
        if matches!(node.admin, Admin::Maintenance { .. }) {
            self.end_maintenance(now_ns, node.id, "it is drained instead");
        }
        self.change_node(now_ns, node.id, |node| node.admin = Admin::Draining);
        // Normally every chunk on it needs another copy.
        let all = Figure {
            chunks: node.chunk_count,
            bytes: node.chunk_bytes,
        };
        let Figure { chunks, bytes } = if self.is_recounting() {
            all
        } else {
            self.rests(node.id)
        };
        self.event(
            now_ns,
            Fact::DrainStarted {
                node: node.id,
                chunks,
                bytes,
            },
        );
        Reply::Done
    }

    fn undrain(&mut self, now_ns: i64, node: &Node) -> Reply {
        if node.is_leaving() {
            let Figure { chunks, .. } = self.rests(node.id);
            self.change_node(now_ns, node.id, |node| node.admin = Admin::InService);
            self.event(
                now_ns,
                Fact::DrainCancelled {
                    node: node.id,
                    chunks,
                },
            );
        }
        Reply::Done
    }

    fn finish_drain(&mut self, now_ns: i64, node: &Node) -> Outcome {
        match node.admin {
            Admin::Drained => return Ok(Reply::Done),
            // A dead node is never drained: chunks that only it holds are not elsewhere, although its `rests` are 0.
            Admin::Draining
                if node.share() == Share::Leaving
                    && self.rests(node.id) == Figure::default()
                    && !self.is_recounting() => {}
            Admin::Draining
            | Admin::InService
            | Admin::Maintenance { .. }
            | Admin::Decommissioned => {
                return Err(Refusal::new(
                    ErrorCode::NodeStateConflict,
                    format!("{} is not drained yet", node.name),
                ));
            }
        }
        self.change_node(now_ns, node.id, |node| node.admin = Admin::Drained);
        let chunks = node.chunk_count;
        let bytes = node.chunk_bytes;
        self.event(
            now_ns,
            Fact::DrainDone {
                node: node.id,
                chunks,
                bytes,
            },
        );
        Ok(Reply::Done)
    }

    fn start_maintenance(&mut self, now_ns: i64, node: &Node, until_ns: i64) -> Reply {
        self.change_node(now_ns, node.id, |node| {
            node.admin = Admin::Maintenance { until_ns }
        });
        self.event(
            now_ns,
            Fact::MaintenanceStarted {
                node: node.id,
                until_ns,
            },
        );
        Reply::Done
    }

    pub(super) fn end_maintenance(&mut self, now_ns: i64, id: NodeId, reason: &str) {
        self.change_node(now_ns, id, |node| node.admin = Admin::InService);
        self.event(
            now_ns,
            Fact::MaintenanceEnded {
                node: id,
                reason: reason.to_owned(),
            },
        );
    }

    /// Checks again what would be lost, because much may have happened since the administrator looked.
    fn remove_node(&mut self, now_ns: i64, node: &Node, lose: bool) -> Outcome {
        if self.is_recounting() {
            let message = "copies are still being counted after a change: try again in a minute";
            return Err(Refusal::new(ErrorCode::Overloaded, message));
        }
        let impact = self.removal_impact(node);
        if !lose && let Some(reason) = self.removal_obstacle(node, &impact) {
            return Err(refusal(node, &reason));
        }
        if matches!(node.admin, Admin::Maintenance { .. }) {
            self.end_maintenance(now_ns, node.id, "the node is removed");
        }
        self.change_node(now_ns, node.id, |node| node.admin = Admin::Decommissioned);
        let endangered = impact.endangered.chunks;
        let lost = impact.lost.chunks;
        self.event(
            now_ns,
            Fact::NodeRemoved {
                node: node.id,
                endangered,
                lost,
            },
        );
        Ok(Reply::Done)
    }

    /// Why a node cannot be removed without `lose`; `None` if it can.
    #[must_use]
    pub fn removal_obstacle(&self, node: &Node, impact: &Impact) -> Option<String> {
        let Impact {
            endangered,
            lost,
            spare,
            to_copy,
            ..
        } = impact;
        let mut given_up = Vec::new();
        if lost.chunks > 0 {
            given_up.push(format!(
                "{} chunks of which no other node that answers has a copy",
                lost.chunks
            ));
        }
        if endangered.chunks > 0 {
            given_up.push(format!(
                "{} chunks that would have one copy left that answers",
                endangered.chunks
            ));
        }
        if node.health == NodeLiveness::Dead && spare.chunks > 0 {
            let n = spare.chunks;
            given_up.push(format!("the only other copies of {n} chunks that have one live copy left: wait for their repair, or bring it back"));
        }
        let lacking = to_copy.chunks.saturating_sub(lost.chunks + spare.chunks);
        if node.health == NodeLiveness::Dead && lacking > 0 {
            given_up.push(format!(
                "copies that {lacking} chunks still lack elsewhere: wait for their repair, or bring it back"
            ));
        }
        if !given_up.is_empty() {
            return Some(format!("holds {}", given_up.join(", and ")));
        }
        match (node.health, node.is_leaving()) {
            (NodeLiveness::Dead, _) => None,
            (NodeLiveness::Alive | NodeLiveness::Suspect, false) => {
                Some("is in service: drain it first".to_owned())
            }
            (NodeLiveness::Alive | NodeLiveness::Suspect, true) => match self.rests(node.id).chunks {
                0 => None,
                n => Some(format!(
                    "is not drained yet: {n} chunks have too few copies elsewhere"
                )),
            },
        }
    }

    /// The part of [`State::impact`] that decides whether a node can be removed, if silent nodes return. Visits no
    /// chunk.
    #[must_use]
    pub fn removal_impact(&self, node: &Node) -> Impact {
        let Ties {
            last: lost,
            second,
            lacking,
        } = self.ties.get(&node.id).copied().unwrap_or_default();
        match node.share() {
            Share::Lost => Impact {
                lost,
                spare: second,
                to_copy: lacking,
                ..Impact::default()
            },
            Share::Leaving | Share::Counted => Impact {
                lost,
                endangered: second,
                ..Impact::default()
            },
        }
    }

    /// What the absence of a node would mean. Copies on other silent nodes do not count, because these nodes may never
    /// return. Visits every chunk on the node as long as `go_on` allows it, and calls `each` for those that would be
    /// endangered (`false`) or lost (`true`).
    pub fn impact(
        &self,
        id: NodeId,
        go_on: impl FnMut() -> bool,
        each: &mut dyn FnMut(ChunkId, bool),
    ) -> Impact {
        let share = self.share(id);
        let wanted = self.settings().replication;
        let mut impact = Impact::default();
        let ids = self.chunks_on(id, None).take_while(with_time(go_on));
        for (chunk_id, chunk) in ids.filter_map(|chunk| Some((chunk, self.chunk(chunk)?))) {
            let length = u64::from(chunk.length);
            let others = self.others(chunk, id);
            impact.holds.count(length, true);
            let is_lacking = match self.share_of(id, chunk_id) {
                Share::Lost => chunk.is_acknowledged() && chunk.live() < wanted,
                Share::Leaving => chunk.counted() < wanted,
                Share::Counted => chunk.counted() <= wanted,
            };
            if is_lacking {
                impact.to_copy.count(length, true);
            }
            if share == Share::Lost && others.live == 1 && others.counted < wanted {
                impact.spare.count(length, true);
            }
            match fate(others, share, wanted) {
                Fate::Same => {}
                Fate::UnderReplicated => impact.under_replicated.count(length, true),
                Fate::Endangered => {
                    impact.endangered.count(length, true);
                    each(chunk_id, false);
                }
                Fate::Lost => {
                    impact.lost.count(length, true);
                    each(chunk_id, true);
                }
            }
        }
        impact
    }

    /// The copies of a chunk on other nodes than `id` that answer.
    fn others(&self, chunk: &Chunk, id: NodeId) -> Others {
        let mut others = Others::default();
        for node in chunk
            .replicas
            .iter()
            .filter(|node| **node != id)
            .filter_map(|node| self.node(*node))
        {
            if node.health == NodeLiveness::Alive && node.share() != Share::Lost {
                others.live += 1;
                others.counted += u32::from(node.share() == Share::Counted);
            }
        }
        others
    }
}

/// Finds the files that chunks belong to.
impl State {
    /// Versions that list one of `chunks` and are not garbage. Visits every version as long as `go_on` allows it.
    pub fn versions_with<'a>(
        &'a self,
        chunks: &'a BTreeSet<ChunkId>,
        go_on: impl FnMut() -> bool + 'a,
    ) -> impl Iterator<Item = FileId> + 'a {
        let lists = |version: &Version| version.chunks.iter().any(|chunk| chunks.contains(chunk));
        self.versions
            .iter()
            .take_while(with_time(go_on))
            .filter(move |(id, version)| !self.garbage.contains_key(*id) && lists(version))
            .map(|(id, _)| *id)
    }

    /// The path of a file for each of `chunks` that a file lists. Visits versions until all are found, as long as
    /// `go_on` allows it.
    #[must_use]
    pub fn paths_of_chunks(
        &self,
        chunks: &BTreeSet<ChunkId>,
        go_on: impl FnMut() -> bool,
    ) -> BTreeMap<ChunkId, Arc<[u8]>> {
        let mut paths = BTreeMap::new();
        if chunks.is_empty() {
            return paths;
        }
        for id in self.versions_with(chunks, go_on) {
            let Some((version, path)) = self.versions.get(&id).zip(self.path_of_version(id)) else {
                continue;
            };
            for chunk in version
                .chunks
                .iter()
                .filter(|chunk| chunks.contains(*chunk))
            {
                paths.entry(*chunk).or_insert_with(|| Arc::clone(&path));
            }
            if paths.len() == chunks.len() {
                break;
            }
        }
        paths
    }

    /// The path of a version's file, or the path that it had before it entered the trash.
    #[must_use]
    pub fn path_of_version(&self, id: FileId) -> Option<Arc<[u8]>> {
        match self.trash.get(&id) {
            Some(trashed) => Some(Arc::clone(&trashed.path)),
            None => self.path_of(self.versions.get(&id)?.ino),
        }
    }
}

/// A condition for `take_while` that does not depend on the item.
fn with_time<T>(mut go_on: impl FnMut() -> bool) -> impl FnMut(&T) -> bool {
    move |_| go_on()
}

/// What happens to a chunk that loses a copy with this share and keeps the `others`.
fn fate(others: Others, share: Share, wanted: u32) -> Fate {
    let counted = others.counted + u32::from(share == Share::Counted);
    match others.live {
        0 => Fate::Lost,
        1 if share != Share::Lost && others.counted < wanted => Fate::Endangered,
        _ if others.counted < wanted && counted >= wanted => Fate::UnderReplicated,
        _ => Fate::Same,
    }
}

fn refusal(node: &Node, why: &str) -> Refusal {
    Refusal::new(
        ErrorCode::NotPermitted,
        format!("storage node {} (number {}) {why}", node.name, node.id),
    )
}
