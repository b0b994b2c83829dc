//! Repair statistics, queue listing and limits, for the administrator.

use std::time::Duration;

use dfs_common::{ChunkId, ErrorCode, NodeId, layout::Replicas, node::NodeState};
use dfs_proto::status::RpcError;

use super::{
    Controller,
    repair::{RepairFailure, RepairJob, RepairRequest, PlanOutcome, progress::Throughput},
    runner::{self, MISSING_CHUNKS_END},
};
use crate::fsm::{Command, ClusterCounters, StorageNode, RepairLimits, MetaState};

/// Number of chunks, those with the fewest replicas, that are sampled to detect whether repair is
/// out of space.
const SPACE_SAMPLE: usize = 16;

/// The progress of repair.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RepairStats {
    /// Jobs that are running or queued for their source.
    pub active: u64,
    /// Active jobs for chunks with only one live replica.
    pub urgent: u64,
    /// Total size of the active jobs in bytes.
    pub active_bytes: u64,
    /// Missing replicas that can be copied from a live one, including those with an active job.
    pub missing: u64,
    /// Total size of the missing replicas in bytes.
    pub missing_bytes: u64,
    /// Replicas created under this leader, and their bytes.
    pub completed: (u64, u64),
    /// Recent throughput.
    pub rate: Throughput,
    /// Whether some missing replicas fit on no node.
    pub out_of_space: bool,
    /// Estimated time until no replica is missing; `None` if repair makes no progress or is out of
    /// space.
    pub eta: Option<Duration>,
    /// Chunks with more live replicas than the target.
    pub over_replicated: u64,
    /// Over-replicated chunks whose remaining replicas are being verified.
    pub trimming: u64,
}

/// Repair load of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRepairLoad {
    /// Node id.
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// Jobs with this node as the source, and their bytes.
    pub sending: (u64, u64),
    /// Jobs with this node as the target, and their bytes.
    pub receiving: (u64, u64),
}

/// The repair status of a chunk.
#[derive(Clone, Debug)]
pub struct ChunkRepairStatus {
    /// The chunk.
    pub chunk: ChunkId,
    /// Its length in bytes.
    pub length: u32,
    /// Live replicas, including those on draining nodes.
    pub live: u32,
    /// Target number of replicas.
    pub target: u32,
    /// Nodes with a recorded replica, in any state.
    pub replicas: Replicas,
    /// Whether a job is in progress, and if not, why.
    pub outcome: PlanOutcome,
    /// Source and target of its current job.
    pub route: Option<(NodeId, NodeId)>,
    /// The last failed job.
    pub failure: Option<RepairFailure>,
}

/// Limits to change; `None` leaves a limit unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct LimitChange {
    /// Concurrent streams per node.
    pub streams_per_node: Option<u32>,
    /// Concurrent streams in the cluster.
    pub streams_total: Option<u32>,
    /// Bytes per second; 0 means no limit.
    pub bytes_per_s: Option<u64>,
}

/// Outcome of [`repair_now`].
#[derive(Clone, Debug)]
pub struct RepairNowResult {
    /// Number of backoffs that were cleared.
    pub backoffs_cleared: usize,
    /// The current state of the named chunks.
    pub chunks: Vec<ChunkRepairStatus>,
}

impl Controller {
    /// The progress of repair, from the leader's measurements and the counters of the state.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn repair_figures(&self, counters: &ClusterCounters) -> Result<RepairStats, RpcError> {
        let made: Vec<_> = self.lead(|soft, _| {
            soft.planner
                .jobs()
                .filter(|job| job.made)
                .cloned()
                .collect()
        })?;
        let recorded = self.inner.raft.read_local(|state| {
            let is_recorded = |job: &&RepairJob| {
                state
                    .chunk(job.chunk)
                    .is_some_and(|c| c.replicas.contains(&job.target))
            };
            let lengths = made
                .iter()
                .filter(is_recorded)
                .map(|job| u64::from(job.length));
            lengths.fold((0, 0), |(count, bytes), length| (count + 1, bytes + length))
        });
        let no_room = counters.missing_replicas > 0 && self.lacks_room()?;
        self.lead(|soft, now| {
            let mut figures = RepairStats {
                out_of_space: no_room,
                missing: counters.missing_replicas,
                missing_bytes: counters.missing_bytes,
                completed: soft.planner.progress().made_in_all(),
                rate: soft.planner.progress().rate(now),
                over_replicated: counters.over_replicated,
                trimming: soft.trimmer.active() as u64,
                ..RepairStats::default()
            };
            for job in soft.planner.jobs().filter(|job| !job.is_move) {
                figures.active += 1;
                figures.urgent += u64::from(job.urgent);
                figures.active_bytes += u64::from(job.length);
            }
            // Includes copies that are recorded but do not count as made yet. Without them the total would shrink for a
            // moment.
            let rest = (
                counters.missing_replicas + recorded.0,
                counters.missing_bytes + recorded.1,
            );
            figures.eta = soft
                .planner
                .time_left(rest.0, rest.1, now)
                .filter(|_| !no_room);
            figures
        })
    }

    /// Whether a copy cannot be made because no node has room for it, although there are nodes without one.
    fn lacks_room(&self) -> Result<bool, RpcError> {
        let (chunks, nodes): (Vec<ChunkId>, Vec<StorageNode>) = self.inner.raft.read_local(|state| {
            let chunks = state
                .under_replicated(Some(MISSING_CHUNKS_END))
                .take(SPACE_SAMPLE)
                .map(|(_, chunk)| chunk);
            (
                chunks.collect(),
                state
                    .nodes()
                    .filter(|node| node.state() == NodeState::Alive)
                    .cloned()
                    .collect(),
            )
        });
        // A node whose disks have all failed lacks more than room.
        let takers: Vec<NodeId> = self.lead(|soft, now| {
            let takers = nodes
                .iter()
                .filter(|node| soft.figures(node, now).capacity_bytes > 0);
            takers.map(|node| node.id).collect()
        })?;
        let lacks_room = |queued: &ChunkRepairStatus| match queued.outcome {
            PlanOutcome::NoTarget => takers.iter().any(|node| !queued.replicas.contains(node)),
            PlanOutcome::Backoff => queued
                .failure
                .as_ref()
                .is_some_and(|failure| failure.cause.code == ErrorCode::NoSpace),
            _ => false,
        };
        Ok(self.queued(&chunks)?.iter().any(lacks_room))
    }

    /// Repair work of each node that has some.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn repair_loads(&self, nodes: &[StorageNode]) -> Result<Vec<NodeRepairLoad>, RpcError> {
        self.lead(|soft, _| {
            let mut loads: Vec<NodeRepairLoad> = nodes
                .iter()
                .map(|node| NodeRepairLoad {
                    node: node.id,
                    name: node.name.clone(),
                    sending: (0, 0),
                    receiving: (0, 0),
                })
                .collect();
            let mut add = |node: NodeId, of: fn(&mut NodeRepairLoad) -> &mut (u64, u64), length: u32| {
                if let Ok(at) = loads.binary_search_by_key(&node, |load| load.node) {
                    let (jobs, bytes) = of(&mut loads[at]);
                    *jobs = *jobs + 1;
                    *bytes = *bytes + u64::from(length);
                }
            };
            for job in soft.planner.jobs() {
                add(job.source, |load| &mut load.sending, job.length);
                add(job.target, |load| &mut load.receiving, job.length);
            }
            loads.retain(|load| load.sending.0 + load.receiving.0 > 0);
            loads
        })
    }

    /// The latest failures that delay repairs.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn repair_failures(&self, limit: usize) -> Result<Vec<RepairFailure>, RpcError> {
        self.lead(|soft, now| soft.planner.failures(limit, now))
    }

    /// A page of the under-replicated chunks after `after` (live copies, chunk), fewest copies first, and whether it is
    /// the last page.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::read_linearizable`].
    pub async fn repair_queue(
        &self,
        after: Option<(u32, ChunkId)>,
        limit: usize,
    ) -> Result<(Vec<ChunkRepairStatus>, bool), RpcError> {
        let mut chunks: Vec<ChunkId> = self
            .inner
            .raft
            .read_linearizable(|state| {
                state
                    .under_replicated(after)
                    .take(limit + 1)
                    .map(|(_, chunk)| chunk)
                    .collect()
            })
            .await?;
        let is_end = chunks.len() <= limit;
        chunks.truncate(limit);
        Ok((self.queued(&chunks)?, is_end))
    }

    /// The state of the named chunks, without those that are unknown.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::read_linearizable`].
    pub async fn chunks(&self, chunks: &[ChunkId]) -> Result<Vec<ChunkRepairStatus>, RpcError> {
        self.inner.raft.read_linearizable(|_| ()).await?;
        self.queued(chunks)
    }

    /// Forgets the failures that delay the named chunks (all chunks if none is named), and plans repairs at once.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::read_linearizable`].
    pub async fn repair_now(&self, chunks: &[ChunkId]) -> Result<RepairNowResult, RpcError> {
        self.inner.raft.read_linearizable(|_| ()).await?;
        let backoffs_cleared = self.lead(|soft, now| {
            let planner = &mut soft.planner;
            let trimmed = &soft.trimmed;
            planner.clear_backoffs(chunks, now, |chunk, node| {
                trimmed.contains_key(&(node, chunk))
            })
        })?;
        self.plan_these(chunks)?;
        self.plan_repairs()?;
        Ok(RepairNowResult {
            backoffs_cleared,
            chunks: self.queued(chunks)?,
        })
    }

    /// Changes the limits of repair. Returns the limits that are now in force.
    ///
    /// # Errors
    /// `InvalidArgument`, or an error of [`crate::raft::Handle::propose`].
    pub async fn change_repair_limits(
        &self,
        change: LimitChange,
    ) -> Result<RepairLimits, RpcError> {
        let limits = self.inner.raft.read_linearizable(MetaState::repair_limits).await?;
        let new = RepairLimits {
            streams_per_node: change.streams_per_node.unwrap_or(limits.streams_per_node),
            streams_total: change.streams_total.unwrap_or(limits.streams_total),
            bytes_per_s: change.bytes_per_s.unwrap_or(limits.bytes_per_s),
        };
        if new != limits {
            self.apply(Command::SetRepairLimits { limits: new }).await?;
            let RepairLimits {
                streams_per_node,
                streams_total,
                bytes_per_s,
            } = new;
            tracing::info!(
                streams_per_node,
                streams_total,
                bytes_per_s,
                "repair limits changed"
            );
            self.setting_changed(
                "repair-streams-per-node",
                limits.streams_per_node.into(),
                streams_per_node.into(),
            );
            self.setting_changed(
                "repair-streams-total",
                limits.streams_total.into(),
                streams_total.into(),
            );
            self.setting_changed("repair-bytes-per-s", limits.bytes_per_s, bytes_per_s);
            self.inner.finished.notify_one();
        }
        Ok(new)
    }

    /// Plans the named chunks before all others.
    fn plan_these(&self, chunks: &[ChunkId]) -> Result<(), RpcError> {
        let nodes: Vec<StorageNode> = self
            .inner
            .raft
            .read_local(|state| state.nodes().cloned().collect());
        self.lead(|soft, now| {
            let mut candidates = soft.candidates(&nodes, self.settings().placement_valid, now);
            self.inner.raft.read_local(|state| {
                let wanted = self.wanted(state);
                soft.planner.begin_round(state.repair_limits(), now);
                for chunk in chunks
                    .iter()
                    .filter(|id| state.chunk(**id).is_some_and(|c| c.is_current()))
                {
                    let Some(need) = runner::need(state, *chunk) else {
                        continue;
                    };
                    runner::consider_chunk(soft, state, &need, &mut candidates, wanted, now);
                }
            });
        })
    }

    fn queued(&self, chunks: &[ChunkId]) -> Result<Vec<ChunkRepairStatus>, RpcError> {
        let nodes: Vec<StorageNode> = self
            .inner
            .raft
            .read_local(|state| state.nodes().cloned().collect());
        self.lead(|soft, now| {
            let candidates = soft.candidates(&nodes, self.settings().placement_valid, now);
            self.inner.raft.read_local(|state| {
                let wanted = self.wanted(state);
                let explain = |id: &ChunkId| {
                    let found = state.chunk(*id)?;
                    let need: RepairRequest = runner::need(state, *id)?;
                    let verdict =
                        soft.planner
                            .explain(&need, &candidates, wanted, now, &mut soft.rng);
                    Some(ChunkRepairStatus {
                        chunk: *id,
                        length: found.length,
                        live: found.live(),
                        target: state.settings().replication,
                        replicas: need.replicas,
                        outcome: verdict,
                        route: soft.planner.job_of(*id).map(|job| (job.source, job.target)),
                        failure: soft.planner.failure(*id, now),
                    })
                };
                chunks.iter().filter_map(explain).collect()
            })
        })
    }
}
