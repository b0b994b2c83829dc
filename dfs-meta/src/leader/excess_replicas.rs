//! Trims the excess replicas of over-replicated chunks.
//!
//! ```text
//!   over-replicated chunk whose nodes have been stable for the grace period
//!     │ choose the worst-placed replica
//!     ▼
//!   the other nodes read their replicas and check every block
//!     │ the target number is verified in time
//!     ▼
//!   remove the replica from the metadata ──► tell its node to delete it, while enough others are live
//! ```
//!
//! Deletion is irreversible, so it relies only on replicas that were read after the decision, not
//! on the metadata or a chunk report. If the leader fails before the metadata changes, nothing has
//! happened. If it fails afterwards, the node's next full chunk report records the replica again,
//! and the next leader starts over.
//!
//! The candidates come from the latest redundancy report. Every step checks the chunk's current
//! record and replica target again, so an outdated report can only delay a trim.
//!
//! A deletion command must not hit a new replica that repair has placed on the same node. The node
//! is therefore blocked as a repair target before its replica leaves the metadata, and until the
//! deletion is reported or abandoned. Blocks are set and cleared only under the trimmer's lock.

pub mod planner;

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::{
    ChunkId, NodeId,
    node::{NodeLiveness, NodeState},
};
use dfs_fsm::{Command, EventKind, MetaState};
use dfs_proto::status::RpcError;
use dfs_sys::failpoint::{self, Failpoint};

use self::planner::{TrimPlanner, VerifiedTrim};
use super::{
    chunk_reports::ChunkReportScheduler,
    events::EventRecorder,
    nanos,
    placement::{ChunkAllocator, policy::Candidate},
    redundancy::RedundancyMonitor,
    repair::RepairScheduler,
    term::LeaderTerm,
    volumes::VolumeMonitor,
};
use crate::blocking::{PlannerMutex, allow_blocking};

/// Maximum number of over-replicated chunks scanned in one round.
const SCAN_WINDOW: usize = 512;
/// Maximum number of pending deletions. The next round finds the other excess replicas again.
const DELETIONS_MAX: usize = 10_000;
/// Time after which a deletion that cannot be issued is abandoned. It exceeds the time for which a
/// storage node keeps a command, so that no earlier command is executed afterwards.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

/// An excess replica that was removed from the metadata, but not yet from its node.
#[derive(Clone, Copy, Debug)]
struct PendingDeletion {
    /// Number of live replicas that must be recorded when the command is issued.
    required_replicas: u32,
    /// When the deletion was decided or last issued.
    since: Instant,
}

#[derive(Default)]
struct TrimState {
    planner: TrimPlanner,
    /// Where the last round stopped among the over-replicated chunks.
    cursor: Option<ChunkId>,
    deletions: BTreeMap<(NodeId, ChunkId), PendingDeletion>,
    /// The node that each chunk is being moved away from by a rebalance.
    move_sources: BTreeMap<ChunkId, NodeId>,
}

impl TrimState {
    fn is_deleting(&self, chunk: ChunkId, nodes: &[NodeId]) -> bool {
        nodes
            .iter()
            .any(|node| self.deletions.contains_key(&(*node, chunk)))
    }
}

/// Verifies and deletes excess replicas.
pub(super) struct ReplicaTrimmer {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    volumes: Arc<VolumeMonitor>,
    chunk_reports: Arc<ChunkReportScheduler>,
    placement: Arc<ChunkAllocator>,
    repair: Arc<RepairScheduler>,
    redundancy: Arc<RedundancyMonitor>,
    state: PlannerMutex<TrimState>,
}

impl ReplicaTrimmer {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        redundancy: &Arc<RedundancyMonitor>,
        volumes: &Arc<VolumeMonitor>,
        chunk_reports: &Arc<ChunkReportScheduler>,
        placement: &Arc<ChunkAllocator>,
        repair: &Arc<RepairScheduler>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            volumes: Arc::clone(volumes),
            chunk_reports: Arc::clone(chunk_reports),
            placement: Arc::clone(placement),
            repair: Arc::clone(repair),
            redundancy: Arc::clone(redundancy),
            state: PlannerMutex::default(),
        }
    }

    /// Expires stalled trims and starts new ones.
    pub(super) fn tick(&self) {
        allow_blocking(|| {
            let mut state = self.state.lock();
            let metadata = self.term.snapshot();
            let candidates = self.placement.candidates(&metadata);
            let now = Instant::now();
            state.planner.expire(&candidates, now);
            self.abandon_stalled_deletions(&mut state, &metadata, now);
            drop(state);
            self.start_trims(&metadata, &candidates, now);
        });
    }

    /// Abandons deletions that could not be issued in time. The node's next full chunk report
    /// records those replicas again.
    fn abandon_stalled_deletions(&self, state: &mut TrimState, metadata: &MetaState, now: Instant) {
        let count_before = state.deletions.len();
        state.deletions.retain(|(node, chunk), deletion| {
            let keep = now.saturating_duration_since(deletion.since) <= DELETION_TIMEOUT
                || (metadata
                    .node(*node)
                    .is_some_and(|node| node.health == NodeLiveness::Alive)
                    && may_delete(metadata, *node, *chunk, deletion.required_replicas));
            if !keep {
                self.repair.unblock_target(*node, &[*chunk]);
                self.chunk_reports.repeat(*node);
            }
            keep
        });
        let abandoned = count_before - state.deletions.len();
        if abandoned > 0 {
            tracing::info!(
                replicas = abandoned,
                "keeping excess replicas for now: too few other replicas are live, or their node is down"
            );
        }
    }

    fn start_trims(&self, metadata: &MetaState, candidates: &[Candidate], now: Instant) {
        let report = self.redundancy.latest();
        let grace = self.term.settings().trim_grace;
        // After a restore, the replication factor may have been raised since the backup.
        if metadata.restored().is_some()
            || report.stats().over_replicated == 0
            || now.saturating_duration_since(self.term.started()) < grace
            || !self.state.lock().planner.has_capacity()
        {
            return;
        }
        let stable_since_ns = self.term.now_ns().saturating_sub(nanos(grace));
        let stable_nodes: HashSet<NodeId> = metadata
            .nodes()
            .filter(|node| {
                node.since_ns <= stable_since_ns && self.volumes.is_stable(node.id, grace)
            })
            .map(|node| node.id)
            .collect();
        let cursor = self.state.lock().cursor;
        let chunks: Vec<ChunkId> = report.over_replicated(cursor).take(SCAN_WINDOW).collect();
        self.state.lock().cursor = chunks.get(SCAN_WINDOW - 1).copied();
        for chunk in chunks {
            self.start_trim(chunk, &stable_nodes, candidates);
        }
    }

    /// Starts to trim `chunk` if it is over-replicated and all its replicas are on `stable_nodes`.
    fn start_trim(&self, chunk: ChunkId, stable_nodes: &HashSet<NodeId>, candidates: &[Candidate]) {
        let mut state = self.state.lock();
        // Read under the lock, so that a replica whose deletion has completed is not in the
        // snapshot.
        let metadata = self.term.snapshot();
        let Some(record) = metadata.chunk(chunk) else {
            return;
        };
        let redundancy = metadata.redundancy_of(&record);
        if redundancy.is_over_replicated()
            && record
                .replicas
                .iter()
                .all(|node| stable_nodes.contains(node))
            && !state.is_deleting(chunk, &record.replicas)
            && !self.repair.inspect(|planner| planner.has_job(chunk))
        {
            let moved_from = state.move_sources.get(&chunk).copied();
            state.planner.start(
                chunk,
                &record.replicas,
                candidates,
                redundancy.wanted as usize,
                Instant::now(),
                moved_from,
            );
        }
    }

    /// Sets the replicas that a rebalance is moving away, which are trimmed in preference to
    /// others.
    pub(super) fn set_move_sources(&self, sources: BTreeMap<ChunkId, NodeId>) {
        self.state.lock().move_sources = sources;
    }

    /// Returns the number of trims that are waiting for verification.
    pub(super) fn active_trims(&self) -> usize {
        self.state.lock().planner.active_trims()
    }

    /// Returns whether the replica of `chunk` on any of `nodes` is being deleted.
    pub(super) fn is_deleting(&self, chunk: ChunkId, nodes: &[NodeId]) -> bool {
        self.state.lock().is_deleting(chunk, nodes)
    }

    /// Returns the replicas that `node` should verify.
    pub(super) fn verify_requests(&self, node: NodeId) -> Vec<ChunkId> {
        self.state.lock().planner.requests_for(node)
    }

    /// Records that `node` has verified `chunks`, and removes from the metadata the excess replicas
    /// whose peers are now all verified.
    pub(super) async fn record_verified(
        &self,
        node: NodeId,
        chunks: &[ChunkId],
    ) -> Result<(), RpcError> {
        let trims = self.state.lock().planner.record_verified(node, chunks);
        let mut by_victim: BTreeMap<NodeId, Vec<VerifiedTrim>> = BTreeMap::new();
        for trim in trims {
            by_victim.entry(trim.victim).or_default().push(trim);
        }
        for (victim, trims) in by_victim {
            self.trim(victim, trims).await?;
        }
        Ok(())
    }

    async fn trim(&self, victim: NodeId, mut trims: Vec<VerifiedTrim>) -> Result<(), RpcError> {
        self.term.read_records(|metadata| {
            trims.retain(|trim| is_still_over_replicated(metadata, trim));
        });
        let chunks: Vec<ChunkId> = {
            let mut state = self.state.lock();
            trims.truncate(DELETIONS_MAX.saturating_sub(state.deletions.len()));
            for trim in &trims {
                let deletion = PendingDeletion {
                    required_replicas: trim.verified.len() as u32,
                    since: Instant::now(),
                };
                state.deletions.insert((victim, trim.chunk), deletion);
            }
            let chunks: Vec<ChunkId> = trims.iter().map(|trim| trim.chunk).collect();
            self.repair.block_target(victim, &chunks);
            chunks
        };
        if chunks.is_empty() {
            return Ok(());
        }
        tracing::info!(node = %victim, chunks = chunks.len(), "deleting excess replicas");
        failpoint::hit(Failpoint::TrimConfirmed);
        let command = Command::ReplicasLost {
            node: victim,
            chunks: chunks.clone(),
        };
        if let Err(error) = self.term.apply(command).await {
            // A replica that is still recorded is not deleted. The next round finds it again.
            self.end_deletions(victim, &chunks);
            return Err(error);
        }
        failpoint::hit(Failpoint::TrimRecorded);
        let bytes = self.term.read_records(|metadata| {
            chunks
                .iter()
                .filter_map(|chunk| metadata.chunk(*chunk))
                .map(|record| u64::from(record.length))
                .sum()
        });
        self.events.record(EventKind::ReplicasTrimmed {
            node: victim,
            replicas: chunks.len() as u64,
            bytes,
        });
        Ok(())
    }

    /// Returns up to `limit` excess replicas that `node` may delete now.
    pub(super) fn issue_deletions(&self, node: NodeId, limit: usize) -> Vec<ChunkId> {
        let mut state = self.state.lock();
        let metadata = self.term.snapshot();
        let now = Instant::now();
        state
            .deletions
            .range_mut((node, ChunkId::MIN)..=(node, ChunkId::MAX))
            .filter(|((_, chunk), deletion)| {
                may_delete(&metadata, node, *chunk, deletion.required_replicas)
            })
            .take(limit)
            .map(|((_, chunk), deletion)| {
                deletion.since = now;
                *chunk
            })
            .collect()
    }

    /// Drops the pending deletions of `chunks` on `node`, and unblocks the node as a repair target
    /// for those chunks.
    pub(super) fn end_deletions(&self, node: NodeId, chunks: &[ChunkId]) {
        let mut state = self.state.lock();
        let ended: Vec<ChunkId> = chunks
            .iter()
            .copied()
            .filter(|chunk| state.deletions.remove(&(node, *chunk)).is_some())
            .collect();
        self.repair.unblock_target(node, &ended);
    }

    /// Records that `node` has executed deletion commands, whether for trims or for garbage.
    pub(super) fn replicas_deleted(&self, node: NodeId, chunks: &[ChunkId]) {
        let mut state = self.state.lock();
        for chunk in chunks {
            state.deletions.remove(&(node, *chunk));
        }
        self.repair.unblock_target(node, chunks);
    }

    /// Cancels the verification of `chunks`, because each has lost a replica.
    pub(super) fn cancel(&self, chunks: &[ChunkId]) {
        self.state.lock().planner.cancel_all(chunks);
    }

    /// Clears the repair backoffs of `chunks`, or of all chunks if the slice is empty, but keeps
    /// the blocks of pending deletions. Returns the number cleared.
    pub(super) fn clear_repair_backoffs(&self, chunks: &[ChunkId]) -> usize {
        let state = self.state.lock();
        self.repair
            .clear_backoffs(chunks, |chunk, node| state.is_deleting(chunk, &[node]))
    }

    #[cfg(test)]
    pub(super) fn stall(&self) -> impl Sized + '_ {
        self.state.lock()
    }
}

/// Returns whether the replica on `node` may be deleted now: either the chunk no longer exists, or
/// this replica is unrecorded and enough others are on live nodes. The chunk's replica target may
/// have been raised since the trim.
fn may_delete(metadata: &MetaState, node: NodeId, chunk: ChunkId, required_replicas: u32) -> bool {
    metadata.chunk(chunk).is_none_or(|record| {
        let live = record
            .replicas
            .iter()
            .filter_map(|id| metadata.node(*id))
            .filter(|node| node.is_member() && node.health == NodeLiveness::Alive)
            .count();
        let required = required_replicas.max(metadata.redundancy_of(&record).wanted);
        !record.replicas.contains(&node) && live >= required as usize
    })
}

/// Returns whether the trim is still safe: the victim is recorded, and enough verified replicas are
/// recorded on live nodes.
fn is_still_over_replicated(metadata: &MetaState, trim: &VerifiedTrim) -> bool {
    metadata.chunk(trim.chunk).is_some_and(|record| {
        let redundancy = metadata.redundancy_of(&record);
        redundancy.is_over_replicated()
            && trim.verified.len() >= redundancy.wanted as usize
            && record.replicas.contains(&trim.victim)
            && trim.verified.iter().all(|id| {
                record.replicas.contains(id)
                    && metadata
                        .node(*id)
                        .is_some_and(|node| node.state() == NodeState::Alive)
            })
    })
}
