//! The repair planner: chooses the source and target of a new replica. It changes nothing: it reads
//! the job table and the nodes, and returns the job to start.
//!
//! If the only targets in a failure domain without a replica are busy, the chunk waits for them
//! instead of going to a worse node. It keeps waiting while such a target completes jobs and has
//! free space. An *urgent* chunk, which is one failure away from being unreadable, never waits for
//! a better target.

use std::time::{Duration, Instant};

use dfs_fsm::{ChunkRecord, MetaState, ReplicaClass, StorageNode};
use dfs_types::{
    ChunkId, NodeId,
    class::StorageClass,
    erasure::Stripe,
    layout::Replicas,
    redundancy::{ChunkRedundancy, RedundancyLevel, StripeHolders},
};
use rand::{Rng, RngExt as _};

use crate::leader::{
    chunks::{
        jobs::{
            spec::{CopySpec, JobKind, JobSpec, StripePhase, StripePurpose, StripeSpec},
            table::JobTable,
        },
        placement::{
            candidate::Candidate, policy as placement, policy::Availability, rules::TargetRules,
        },
        stripes::domains::DomainLimits,
    },
    settings::LeaderSettings,
};

/// Fraction (1/N) of the job timeout without a completed job after which a busy target is
/// considered stalled. Repair thus skips a stalled target long before its jobs time out.
const TARGET_STALL_DIVISOR: u32 = 3;
/// Once repair has been running for this long, chunks no longer wait for busy targets. Redundancy
/// matters more than the spread over failure domains, which a rebalance can restore later.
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
    /// The redundancy of the chunk. Replicas on suspect nodes count as live, because such nodes
    /// usually return.
    pub(crate) redundancy: ChunkRedundancy,
    /// Whether one more failure would make the chunk unreadable, unless the suspect nodes return.
    pub(crate) urgent: bool,
    /// Whether the chunk is new, so that its last replicas are probably still being written.
    pub(crate) is_new: bool,
    /// The storage class to prefer for the replica.
    pub(crate) class: Option<StorageClass>,
    /// The chunk's erasure-coded stripe; `None` if the chunk is replicated.
    pub(crate) member: Option<MemberRequest>,
}

/// The stripe of a chunk that may need another replica.
#[derive(Clone, Debug)]
pub(crate) struct MemberRequest {
    /// The stripe, in which each member lists only its replicas on responsive nodes.
    stripe: Stripe,
    /// The position of the chunk among the members.
    index: usize,
    /// The replicas on nodes that are neither dead nor removed.
    live: StripeHolders,
    /// The `live` replicas on nodes that are not draining.
    counted: StripeHolders,
    /// All recorded replicas of each member, whatever the state of their nodes.
    recorded: StripeHolders,
    /// See [`ChunkRecord::keeps_replicas`].
    keeps_replicas: bool,
}

impl MemberRequest {
    fn new(metadata: &MetaState, record: &ChunkRecord) -> Option<Self> {
        let membership = record.stripe?;
        let stored = metadata.chunks().stripe_of(record)?;
        let mut stripe = metadata.chunks().stripe(membership.id)?;
        for member in &mut stripe.members {
            member.replicas = responsive(metadata, &member.replicas);
        }
        Some(Self {
            stripe,
            index: membership.index,
            live: stored.holders(|node| {
                metadata.cluster().nodes().replica_class(node) != ReplicaClass::Lost
            }),
            counted: stored.holders(|node| {
                metadata.cluster().nodes().replica_class(node) == ReplicaClass::Counted
            }),
            recorded: stored.holders(|_| true),
            keeps_replicas: record.keeps_replicas(),
        })
    }
}

/// Returns those of `nodes` whose replicas can be read.
pub(in crate::leader) fn responsive(metadata: &MetaState, nodes: &[NodeId]) -> Replicas {
    let nodes = nodes.iter().filter_map(|id| metadata.cluster().node(*id));
    let readable = nodes.filter(|node| node.is_member() && node.is_responsive());
    readable.map(|node| node.id).collect()
}

impl RepairRequest {
    /// Describes a chunk that is not new, and may be on any class.
    pub(super) fn new(metadata: &MetaState, chunk: ChunkId, record: &ChunkRecord) -> Self {
        Self {
            chunk,
            length: record.length,
            sha256: record.sha256,
            replicas: record.replicas.iter().copied().collect(),
            sources: responsive(metadata, &record.replicas),
            redundancy: metadata.chunks().redundancy_of(record),
            urgent: is_urgent(metadata, record),
            is_new: false,
            class: None,
            member: MemberRequest::new(metadata, record),
        }
    }

    /// Returns the nodes on which another replica would add no redundancy.
    pub(super) fn occupied(&self) -> Replicas {
        let mut nodes = self.replicas.clone();
        // A new replica of a stripe member must also avoid the nodes of the other members, with two
        // exceptions in which it is placed like any replica. First, the stripe has lost too many
        // members to be decoded. Second, the member already has a node to itself, and lacks only
        // one of the extra replicas that it keeps for a metadata backup.
        if let Some(member) = self.member.as_ref().filter(|m| m.live.is_decodable())
            && (!member.keeps_replicas || member.counted.lacks_own_node(member.index))
        {
            nodes.extend(member.live.reserved_by_others(member.index));
            nodes.extend(member.counted.reserved_by_others(member.index));
        }
        nodes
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
    let readable = metadata
        .chunks()
        .redundancy_among(record, StorageNode::is_responsive);
    // In an endangered stripe, a member that is itself intact is not urgent. Rebuilding the lost
    // members protects it better than copying it would.
    readable.level() == RedundancyLevel::Endangered
        && (record.stripe.is_none()
            || responsive(metadata, &record.replicas).is_empty()
            || metadata
                .chunks()
                .redundancy_of(record)
                .is_under_replicated())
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
    /// No responsive node has a replica, and too few have other members of its stripe.
    NoSource,
    /// No live node without a replica has free space and a host of its own.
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
pub(in crate::leader) struct RepairPlanner<'a> {
    pub(in crate::leader) settings: &'a LeaderSettings,
    pub(in crate::leader) table: &'a JobTable,
    pub(in crate::leader) candidates: &'a [Candidate],
    /// Returns whether the metadata has a pending delete of a chunk on a node. It may read the
    /// disk.
    pub(in crate::leader) is_pending_delete: &'a dyn Fn(NodeId, ChunkId) -> bool,
    pub(in crate::leader) now: Instant,
}

impl RepairPlanner<'_> {
    /// Returns the copy or the rebuild that a chunk needs, or why the chunk must wait.
    pub(super) fn plan(
        &self,
        request: &RepairRequest,
        rng: &mut impl Rng,
    ) -> Result<JobSpec, RepairWait> {
        match &request.member {
            Some(member) if request.sources.is_empty() => {
                let rebuild = self.plan_rebuild(request, member, rng)?;
                Ok(JobSpec::Stripe(Box::new(rebuild)))
            }
            _ => self.plan_repair(request, rng).map(JobSpec::Repair),
        }
    }

    /// Returns the copy that a chunk needs, or why the chunk must wait.
    pub(in crate::leader) fn plan_repair(
        &self,
        request: &RepairRequest,
        rng: &mut impl Rng,
    ) -> Result<CopySpec, RepairWait> {
        if self.is_busy(request) {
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
        self.check_limits(request)?;
        let source = self.choose_source(request, rng).ok_or(RepairWait::Busy)?;
        let target = self.find_target(request, &request.occupied(), rng)?;
        Ok(request.copy(source, target))
    }

    /// Returns the job that rebuilds a stripe member without a readable replica, together with all
    /// other lost members for which a target is found. The first of these targets that can take a
    /// rebuild does the decoding. That spreads rebuilds over the cluster, just as placement spreads
    /// chunks.
    fn plan_rebuild(
        &self,
        request: &RepairRequest,
        member: &MemberRequest,
        rng: &mut impl Rng,
    ) -> Result<StripeSpec, RepairWait> {
        let MemberRequest { stripe, index, .. } = member;
        if self.is_busy(request) {
            return Err(RepairWait::Running);
        }
        let readable = stripe.members.iter().map(|chunk| chunk.replicas.clone());
        let readable = StripeHolders::new(stripe.data_count(), readable);
        // Suspect nodes usually return, so their members are rebuilt only if the stripe would not
        // survive another failure.
        let mut holders = if request.urgent {
            readable.clone()
        } else {
            member.live.clone()
        };
        if !readable.is_decodable() || !holders.of(*index).is_empty() {
            return Err(RepairWait::NoSource);
        }
        self.check_limits(request)?;
        let mut outputs = Vec::new();
        let others = (0..stripe.members.len()).filter(|other| other != index);
        for lost in std::iter::once(*index).chain(others) {
            if !holders.of(lost).is_empty() {
                continue;
            }
            let lost_request = RepairRequest {
                chunk: stripe.members[lost].id,
                length: stripe.members[lost].length,
                ..request.clone()
            };
            let mut occupied = holders.reserved_by_others(lost);
            occupied.extend(member.counted.reserved_by_others(lost));
            occupied.extend(member.recorded.of(lost));
            match self.find_target(&lost_request, &occupied, rng) {
                Ok(target) => {
                    holders.set(lost, Replicas::from([target]));
                    outputs.push((lost, target));
                }
                Err(wait) if lost == *index => return Err(wait),
                Err(_) => {}
            }
        }
        let mut targets = outputs.iter().map(|(_, target)| *target);
        let writer = targets.find(|target| self.table.can_rebuild(*target));
        Ok(StripeSpec {
            stripe: stripe.clone(),
            purpose: StripePurpose::Rebuild {
                urgent: request.urgent,
            },
            writer: writer.ok_or(RepairWait::Busy)?,
            outputs,
            verifier: None,
            phase: StripePhase::Write,
        })
    }

    /// Returns whether the chunk or another member of its stripe has a job. A stripe gets one job
    /// at a time, because two jobs could put their members on the same node.
    fn is_busy(&self, request: &RepairRequest) -> bool {
        let mut members = request.member.iter().flat_map(|m| &m.stripe.members);
        self.table.is_busy(request.chunk) || members.any(|other| self.table.is_busy(other.id))
    }

    fn check_limits(&self, request: &RepairRequest) -> Result<(), RepairWait> {
        if !request.urgent && self.table.is_throttled(JobKind::Repair) {
            return Err(RepairWait::Throttled);
        }
        if !request.urgent && !self.table.has_capacity(JobKind::Repair) {
            return Err(RepairWait::Busy);
        }
        Ok(())
    }

    /// Returns the best target outside `occupied` that is not deleting the chunk.
    fn find_target(
        &self,
        request: &RepairRequest,
        occupied: &[NodeId],
        rng: &mut impl Rng,
    ) -> Result<NodeId, RepairWait> {
        // Only the chosen target is checked for a deletion, because there may be thousands of
        // nodes.
        let mut deleting = Vec::new();
        loop {
            let target = self.choose_target(request, occupied, &deleting, rng)?;
            if !self.would_delete(target, request.chunk) {
                return Ok(target);
            }
            deleting.push(target);
        }
    }

    /// Returns a copy of a fully replicated chunk to `target`; `None` if no source is available,
    /// the target is busy or in backoff, or a replica of the chunk is being deleted.
    pub(super) fn plan_move(
        &self,
        request: &RepairRequest,
        target: NodeId,
        rng: &mut impl Rng,
    ) -> Option<CopySpec> {
        if self.availability(request, target) != Availability::Now
            || self.is_busy(request)
            || self.would_delete(target, request.chunk)
            || self.table.is_deleting(request.chunk, &request.replicas)
        {
            return None;
        }
        let mut request = request.clone();
        request
            .sources
            .retain(|node| self.table.loads().can_move(*node));
        Some(request.copy(self.choose_source(&request, rng)?, target))
    }

    /// Returns whether `target` is about to delete an earlier replica, which would remove a new one
    /// too.
    fn would_delete(&self, target: NodeId, chunk: ChunkId) -> bool {
        self.table.is_deleting(chunk, &[target]) || (self.is_pending_delete)(target, chunk)
    }

    /// Chooses the source with the fewest failures for this chunk, then with the fewest bytes
    /// to send and to receive, which compete for its disks.
    ///
    /// Failures are considered even after their backoff has expired, because the link from one
    /// source to the only target may be down permanently.
    fn choose_source(&self, request: &RepairRequest, rng: &mut impl Rng) -> Option<NodeId> {
        let loads = self.table.loads();
        let sources = request.sources.iter().copied();
        sources
            .filter(|node| self.table.can_send(*node, request.urgent))
            .min_by_key(|node| {
                let backoff = self.table.backoffs().get(request.chunk, *node);
                (
                    backoff.map_or(0, |backoff| backoff.failures),
                    loads.sending(*node).bytes + loads.receiving(*node).bytes,
                    rng.random::<u32>(),
                )
            })
    }

    /// Chooses the best target that is not in `excluded`, or returns why there is none.
    fn choose_target(
        &self,
        request: &RepairRequest,
        occupied: &[NodeId],
        excluded: &[NodeId],
        rng: &mut impl Rng,
    ) -> Result<NodeId, RepairWait> {
        let rules = TargetRules {
            bytes: request.length.into(),
            reserve_bytes: self.settings.reserve_bytes,
            class: request.class,
            // An urgent chunk gets its second replica wherever it fits, even on the same host.
            needs_own_host: request.member.is_none()
                && !request.urgent
                && placement::has_hosts_for(self.candidates, request.redundancy.wanted as usize),
        };
        let mut find = |availability: &dyn Fn(NodeId) -> Availability| {
            let best = placement::choose_target(
                self.candidates,
                occupied,
                rules,
                availability,
                &|node| self.table.loads().receiving(node).bytes,
                rng,
            );
            best.map(|(node, availability)| (node.id, availability))
        };
        let availability = |node: NodeId| {
            if excluded.contains(&node) {
                Availability::No
            } else {
                self.availability(request, node)
            }
        };
        // For a stripe member, first try the nodes that keep the stripe within its limits per rack
        // and host. The placement score only adds up shared racks and shared hosts. To avoid a
        // shared host that could still take a member, it could put one member too many into a rack,
        // and the stripe would not survive the loss of that rack.
        let within_limits = request.member.as_ref().and_then(|member| {
            let limits = DomainLimits::new(self.candidates, member.stripe.scheme);
            let mut holders: Vec<&Candidate> = occupied
                .iter()
                .filter_map(|id| placement::find(self.candidates, *id))
                .filter(|node| !node.is_gone() && !node.draining)
                .collect();
            holders.sort_unstable_by_key(|node| node.id);
            holders.dedup_by_key(|node| node.id);
            find(&|id| match placement::find(self.candidates, id) {
                Some(node) if limits.allow(node, &holders) => availability(id),
                _ => Availability::No,
            })
        });
        let best = within_limits.or_else(|| find(&availability));
        let has_job_slot = |node| self.table.loads().can_receive(node, request.urgent);
        let slot_availability = |node| {
            if has_job_slot(node) {
                Availability::Now
            } else {
                Availability::No
            }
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

    /// Returns when `target` can accept the chunk. A node that is busy, or in backoff after a
    /// failed copy of this chunk, is worth waiting for if it is completing other jobs, and if any
    /// backoff is from a single recent failure.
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
