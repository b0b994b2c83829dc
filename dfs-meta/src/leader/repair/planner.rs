//! The repair planner: chooses the source and target of a new replica. Pure: it reads the job table
//! and the nodes, and returns the job that it wants.
//!
//! If every target in an unused failure domain is busy, repair of the chunk is deferred. It stays
//! deferred while such a target completes jobs and has free space. Endangered chunks are never
//! deferred.

use std::time::{Duration, Instant};

use dfs_common::{
    ChunkId, NodeId,
    layout::Replicas,
    redundancy::{ChunkRedundancy, RedundancyLevel},
};
use dfs_fsm::{ChunkRecord, MetaState, StorageNode};
use rand::Rng;

use crate::leader::{
    jobs::{
        spec::{CopySpec, JobKind},
        table::JobTable,
    },
    placement::policy::{self as placement, Availability, Candidate},
    settings::LeaderSettings,
};

/// Fraction (1/N) of the job timeout without a completed job after which a busy target is
/// considered stalled. Repair thus skips a stalled target long before its jobs time out.
const TARGET_STALL_DIVISOR: u32 = 3;
/// Duration of a repair run after which chunks no longer wait for busy targets. Redundancy matters
/// more than spread, which a rebalance can restore.
const TARGET_WAIT_MAX: Duration = Duration::from_secs(600);

/// A chunk that may need another replica.
#[derive(Clone, Debug)]
pub(crate) struct RepairRequest {
    pub(crate) chunk: ChunkId,
    /// Length of the chunk in bytes.
    pub(crate) length: u32,
    pub(crate) sha256: [u8; 32],
    /// Nodes with a recorded replica, in any state.
    pub(crate) replicas: Replicas,
    /// Those of `replicas` that are responsive.
    pub(crate) sources: Replicas,
    /// Replicas on suspect nodes count, because such nodes usually return.
    pub(crate) redundancy: ChunkRedundancy,
    /// Whether the chunk is endangered unless the suspect nodes return.
    pub(crate) urgent: bool,
    /// Whether the chunk is new, so that its last replicas are probably still being written.
    pub(crate) is_new: bool,
}

impl RepairRequest {
    /// Describes a chunk that is not new.
    pub(super) fn new(metadata: &MetaState, chunk: ChunkId, record: &ChunkRecord) -> Self {
        let holders = record.replicas.iter().filter_map(|id| metadata.node(*id));
        let sources = holders.filter(|node| node.is_member() && node.is_responsive());
        Self {
            chunk,
            length: record.length,
            sha256: record.sha256,
            replicas: record.replicas.iter().copied().collect(),
            sources: sources.map(|node| node.id).collect(),
            redundancy: metadata.redundancy_of(record),
            urgent: is_urgent(metadata, record),
            is_new: false,
        }
    }

    fn copy(&self, source: NodeId, target: NodeId) -> CopySpec {
        CopySpec {
            length: self.length,
            sha256: self.sha256,
            source,
            target,
            urgent: self.urgent,
        }
    }
}

/// Returns whether a chunk is endangered if only the replicas on responsive nodes count.
pub(super) fn is_urgent(metadata: &MetaState, record: &ChunkRecord) -> bool {
    let readable = metadata.redundancy_among(record, StorageNode::is_responsive);
    readable.level() == RedundancyLevel::Endangered
}

/// Why a chunk gets no repair job now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairWait {
    /// The chunk has enough replicas.
    Satisfied,
    /// A job for the chunk is in progress.
    Running,
    /// The chunk is new, and its last replica is probably still being written.
    Grace,
    /// No responsive node has a replica.
    NoSource,
    /// No live node without a replica has free space.
    NoTarget,
    /// The preferred target has failed for this chunk, or all targets have failed or are still
    /// deleting an earlier replica.
    Backoff,
    /// The preferred target is at its job limit, or all sources or all targets are.
    Busy,
    /// The bandwidth limit is exhausted.
    Throttled,
}

/// The inputs of planning, other than the chunk.
pub(super) struct RepairPlanner<'a> {
    pub(super) settings: &'a LeaderSettings,
    pub(super) table: &'a JobTable,
    pub(super) candidates: &'a [Candidate],
    /// Returns whether the metadata has a pending delete of a chunk on a node. It may read the disk.
    pub(super) is_pending_delete: &'a dyn Fn(NodeId, ChunkId) -> bool,
    pub(super) now: Instant,
}

impl RepairPlanner<'_> {
    /// Returns the repair that a chunk needs, or why the chunk must wait.
    pub(super) fn plan_repair(
        &self,
        request: &RepairRequest,
        rng: &mut impl Rng,
    ) -> Result<CopySpec, RepairWait> {
        let job = self.table.job(request.chunk);
        if job.is_some_and(|job| job.spec().kind() != JobKind::Trim) {
            return Err(RepairWait::Running);
        }
        if request.sources.is_empty() {
            return Err(RepairWait::NoSource);
        }
        if !request.urgent && !request.redundancy.is_under_replicated() {
            return Err(RepairWait::Satisfied);
        }
        let are_all_intact = request.sources == request.replicas
            && request.redundancy.counted as usize == request.replicas.len();
        if request.is_new && are_all_intact {
            return Err(RepairWait::Grace);
        }
        if !request.urgent && self.table.is_throttled(JobKind::Repair) {
            return Err(RepairWait::Throttled);
        }
        if !request.urgent && !self.table.has_capacity(JobKind::Repair) {
            return Err(RepairWait::Busy);
        }
        let source = self.choose_source(request, rng).ok_or(RepairWait::Busy)?;
        // Only the chosen target is checked for a deletion, because there may be thousands of nodes.
        let mut deleting = Vec::new();
        loop {
            let target = self.choose_target(request, &deleting, rng)?;
            if !self.would_delete(target, request.chunk) {
                return Ok(request.copy(source, target));
            }
            deleting.push(target);
        }
    }

    /// Returns a copy of a fully replicated chunk to `target`; `None` if no source is available, the
    /// target is busy or in backoff, or a replica of the chunk is being deleted.
    pub(super) fn plan_move(
        &self,
        request: &RepairRequest,
        target: NodeId,
        rng: &mut impl Rng,
    ) -> Option<CopySpec> {
        if self.availability(request, target) != Availability::Now
            || self.would_delete(target, request.chunk)
            || self.table.is_deleting(request.chunk, &request.replicas)
        {
            return None;
        }
        Some(request.copy(self.choose_source(request, rng)?, target))
    }

    /// Returns whether `target` is about to delete an earlier replica, which would remove a new one
    /// too.
    fn would_delete(&self, target: NodeId, chunk: ChunkId) -> bool {
        self.table.is_deleting(chunk, &[target]) || (self.is_pending_delete)(target, chunk)
    }

    /// Chooses the source with the fewest failures for this chunk, then with the fewest queued
    /// bytes.
    ///
    /// Failures are considered even after their backoff has expired, because the link from one
    /// source to the only target may be down permanently.
    fn choose_source(&self, request: &RepairRequest, rng: &mut impl Rng) -> Option<NodeId> {
        let sources = request.sources.iter().copied();
        sources
            .filter(|node| self.table.can_send(*node, request.urgent))
            .min_by_key(|node| {
                let backoff = self.table.backoffs().get(request.chunk, *node);
                (
                    backoff.map_or(0, |backoff| backoff.failures),
                    self.table.loads().sending(*node).bytes,
                    rng.random::<u32>(),
                )
            })
    }

    /// Chooses the best target that is not in `excluded`, or returns why there is none.
    fn choose_target(
        &self,
        request: &RepairRequest,
        excluded: &[NodeId],
        rng: &mut impl Rng,
    ) -> Result<NodeId, RepairWait> {
        let mut find = |availability: &dyn Fn(NodeId) -> Availability| {
            let best = placement::choose_target(
                self.candidates,
                &request.replicas,
                request.length.into(),
                self.settings.reserve_bytes,
                availability,
                rng,
            );
            best.map(|(node, availability)| (node.id, availability))
        };
        let best = find(&|node| match excluded.contains(&node) {
            true => Availability::No,
            false => self.availability(request, node),
        });
        let has_job_slot = |node| self.table.loads().can_receive(node, request.urgent);
        let slot_availability = |node| match has_job_slot(node) {
            true => Availability::Now,
            false => Availability::No,
        };
        match best {
            Some((target, Availability::Now)) => Ok(target),
            Some((target, _)) if has_job_slot(target) => Err(RepairWait::Backoff),
            Some(_) => Err(RepairWait::Busy),
            None if find(&slot_availability).is_some() => Err(RepairWait::Backoff),
            None if find(&|_| Availability::Now).is_some() => Err(RepairWait::Busy),
            None => Err(RepairWait::NoTarget),
        }
    }

    /// Returns when `target` can accept the chunk. A busy or backed-off node is worth waiting for if
    /// it is completing other jobs, and any backoff for this chunk is from a single recent failure.
    fn availability(&self, request: &RepairRequest, target: NodeId) -> Availability {
        let Self { table, now, .. } = *self;
        let backoff = table.backoffs().active(request.chunk, target, now);
        if backoff.is_none() && table.loads().can_receive(target, request.urgent) {
            return Availability::Now;
        }
        let wait_max = self.settings.repair.job_timeout_for(request.length) / TARGET_STALL_DIVISOR;
        let is_worth_waiting = !request.urgent
            && table.meter(JobKind::Repair).elapsed(now) < TARGET_WAIT_MAX
            && table.loads().is_receiving(target, wait_max, now)
            && backoff.is_none_or(|backoff| {
                backoff.failures == 1
                    && now.saturating_duration_since(backoff.last_failure) < wait_max
            });
        if is_worth_waiting {
            Availability::Soon
        } else {
            Availability::No
        }
    }
}

#[cfg(test)]
mod tests;
