//! The kinds of jobs, and what a planner specifies for each.

use dfs_fsm::FileExtent;
use dfs_types::{
    ChunkId, ChunkRef, InodeId, NodeId, StripeId, UploadId, erasure::Stripe, layout::Replicas,
    node::NodeState,
};

/// A kind of job. Each has its own bandwidth limit and statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobKind {
    Repair,
    Move,
    Trim,
    Compaction,
    /// The creation or removal of a stripe.
    Encoding,
}

impl JobKind {
    pub(super) const COUNT: usize = 5;
}

/// The work that a planner wants done for one chunk.
#[derive(Clone, Debug)]
pub(crate) enum JobSpec {
    /// Adds a replica to an under-replicated chunk.
    Repair(CopySpec),
    /// Adds a replica, either for a rebalance or to move the chunk to its storage class. A later
    /// trim deletes the old replica.
    Move(CopySpec),
    /// Verifies the other replicas of an over-replicated chunk, so that one can be deleted.
    Trim(TrimSpec),
    /// Copies extents of a file into a new chunk. The table stores the job under the id of the new
    /// chunk, not under the ids of the source chunks.
    Compaction(CompactionSpec),
    /// Writes members (data or parity chunks) of an erasure-coded stripe. The job has [a key of its
    /// own](StripeSpec::key), and claims all members, so that they get no other job.
    Stripe(Box<StripeSpec>),
}

/// A copy of a replica to another node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopySpec {
    /// Length of the chunk in bytes.
    pub(crate) length: u32,
    pub(crate) sha256: [u8; 32],
    /// The node that runs the job and sends its replica.
    pub(crate) source: NodeId,
    pub(crate) target: NodeId,
    /// Whether the chunk is endangered. Urgent jobs have their own queues and streams, and bypass
    /// the bandwidth limit.
    pub(crate) urgent: bool,
}

/// The verification that precedes the deletion of an excess replica.
#[derive(Clone, Debug)]
pub(crate) struct TrimSpec {
    /// The node whose replica is deleted.
    pub(crate) victim: NodeId,
    /// The nodes of further excess replicas, which are deleted after the same verification.
    pub(crate) further_victims: Replicas,
    /// The nodes that are asked to read their replicas.
    pub(crate) verifiers: Replicas,
    /// The number of verifiers that must succeed: the replication factor when the job was planned.
    pub(crate) required: usize,
}

impl TrimSpec {
    /// Returns all nodes whose replicas are deleted.
    pub(crate) fn victims(&self) -> impl Iterator<Item = NodeId> {
        std::iter::once(self.victim).chain(self.further_victims.iter().copied())
    }
}

/// A copy of extents of a file into a new chunk.
#[derive(Clone, Debug)]
pub(crate) struct CompactionSpec {
    pub(crate) ino: InodeId,
    /// The id from which the id of the new chunk is derived.
    pub(crate) upload_id: UploadId,
    pub(crate) sources: Vec<FileExtent>,
    /// The chunks of `sources` in order of first use, as they were when the job was planned. The
    /// job keeps this copy because their records disappear from the metadata if the extents are
    /// overwritten.
    pub(crate) chunks: Vec<ChunkRef>,
    /// The nodes that store the new chunk. The first node is the job's writer. All targets must
    /// succeed: no client waits for the job, so there is no reason to replace fully replicated data
    /// by a chunk that has only a write quorum of replicas.
    pub(crate) targets: Replicas,
    /// The node that derives the chunk again; `None` if the cluster has no second storage node.
    pub(crate) verifier: Option<NodeId>,
    pub(crate) phase: CompactionPhase,
}

/// The step that a compaction is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionPhase {
    Write,
    /// The writer has reported a chunk with this SHA-256. The verifier is not told the hash, so it
    /// has to compute the chunk itself.
    Verify {
        sha256: [u8; 32],
    },
}

/// A job that encodes a stripe, rebuilds its lost members, or converts it back to replicas.
#[derive(Clone, Debug)]
pub(crate) struct StripeSpec {
    /// Each member lists the replicas that the job may read.
    pub(crate) stripe: Stripe,
    pub(crate) purpose: StripePurpose,
    /// The replicas to create, as pairs of a member's index and a node.
    pub(crate) outputs: Vec<(usize, NodeId)>,
    /// The node that reads the sources and sends the outputs.
    pub(crate) writer: NodeId,
    /// The node that checks the outputs; `None` if the job removes no redundancy.
    pub(crate) verifier: Option<NodeId>,
    pub(crate) phase: StripePhase,
}

/// What a stripe job achieves.
#[derive(Clone, Debug)]
pub(crate) enum StripePurpose {
    /// Creates the stripe, from replicated chunks or from the needed members of other stripes.
    Encode {
        /// The node that keeps each member.
        homes: Vec<NodeId>,
        replaces: Vec<StripeId>,
    },
    /// Reconstructs lost members from the remaining members.
    Rebuild {
        /// As in [`CopySpec`].
        urgent: bool,
    },
    /// Gives the data chunks their replicas back, and removes the stripe.
    Replicate,
}

/// The step that a stripe job is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StripePhase {
    Write,
    /// The writer has stored the outputs, and the verifier checks them. For a new stripe, the
    /// specification now has the parity hashes that the writer reported. Its members list only the
    /// replicas that will remain, so that the verifier reads exactly those replicas.
    Verify,
}

impl StripeSpec {
    /// Returns the key of the job in the table: a chunk id that no member of the stripe has.
    pub(crate) fn key(&self) -> ChunkId {
        ChunkId::of_parity(self.stripe.id, u8::MAX)
    }

    /// Returns the replicas that the job creates, each as a member and its target node.
    pub(crate) fn new_replicas(&self) -> impl Iterator<Item = (&ChunkRef, NodeId)> {
        let outputs = self.outputs.iter();
        outputs.map(|(index, node)| (&self.stripe.members[*index], *node))
    }

    /// Describes each new replica as a copy from the writer, so that stripe jobs can share the
    /// backoffs of repairs.
    pub(super) fn as_copies(&self) -> impl Iterator<Item = (ChunkId, CopySpec)> {
        self.new_replicas().map(|(member, target)| {
            let copy = CopySpec {
                length: member.length,
                sha256: member.sha256,
                source: self.writer,
                target,
                urgent: matches!(self.purpose, StripePurpose::Rebuild { urgent: true }),
            };
            (member.id, copy)
        })
    }
}

impl JobSpec {
    pub(crate) fn kind(&self) -> JobKind {
        match self {
            Self::Repair(_) => JobKind::Repair,
            Self::Move(_) => JobKind::Move,
            Self::Trim(_) => JobKind::Trim,
            Self::Compaction(_) => JobKind::Compaction,
            Self::Stripe(job) => match job.purpose {
                StripePurpose::Rebuild { .. } => JobKind::Repair,
                StripePurpose::Encode { .. } | StripePurpose::Replicate => JobKind::Encoding,
            },
        }
    }

    pub(crate) fn as_copy(&self) -> Option<&CopySpec> {
        match self {
            Self::Repair(copy) | Self::Move(copy) => Some(copy),
            Self::Trim(_) | Self::Compaction(_) | Self::Stripe(_) => None,
        }
    }

    pub(crate) fn as_compaction(&self) -> Option<&CompactionSpec> {
        match self {
            Self::Compaction(compaction) => Some(compaction),
            Self::Repair(_) | Self::Move(_) | Self::Trim(_) | Self::Stripe(_) => None,
        }
    }

    pub(crate) fn as_stripe(&self) -> Option<&StripeSpec> {
        match self {
            Self::Stripe(job) => Some(job),
            Self::Repair(_) | Self::Move(_) | Self::Trim(_) | Self::Compaction(_) => None,
        }
    }

    pub(crate) fn is_urgent(&self) -> bool {
        match self {
            Self::Repair(copy) | Self::Move(copy) => copy.urgent,
            Self::Stripe(job) => matches!(job.purpose, StripePurpose::Rebuild { urgent: true }),
            Self::Trim(_) | Self::Compaction(_) => false,
        }
    }

    /// Returns the writer and the verifier of a compaction or stripe job, and no node for a copy or
    /// a trim.
    pub(super) fn derivers(&self) -> impl Iterator<Item = NodeId> + use<> {
        let nodes = match self {
            Self::Compaction(job) => [Some(job.targets[0]), job.verifier],
            Self::Stripe(job) => [Some(job.writer), job.verifier],
            Self::Repair(_) | Self::Move(_) | Self::Trim(_) => [None, None],
        };
        nodes.into_iter().flatten()
    }

    /// Returns the bytes that the job writes, counting one replica, or the bytes that it encodes.
    pub(crate) fn length(&self) -> u32 {
        match self {
            Self::Repair(copy) | Self::Move(copy) => copy.length,
            Self::Trim(_) => 0,
            Self::Compaction(compaction) => {
                compaction.sources.iter().map(|extent| extent.length).sum()
            }
            Self::Stripe(job) => match job.purpose {
                StripePurpose::Rebuild { .. } => {
                    job.new_replicas().map(|(member, _)| member.length).sum()
                }
                StripePurpose::Encode { .. } | StripePurpose::Replicate => {
                    job.stripe.data().iter().map(|chunk| chunk.length).sum()
                }
            },
        }
    }

    /// Returns the nodes that receive the job and report its result.
    pub(crate) fn runners(&self) -> &[NodeId] {
        match self {
            Self::Repair(copy) | Self::Move(copy) => std::slice::from_ref(&copy.source),
            Self::Trim(trim) => &trim.verifiers,
            Self::Compaction(compaction) => match compaction.phase {
                CompactionPhase::Write => &compaction.targets[..1],
                CompactionPhase::Verify { .. } => compaction.verifier.as_slice(),
            },
            Self::Stripe(job) => match job.phase {
                StripePhase::Write => std::slice::from_ref(&job.writer),
                StripePhase::Verify => job.verifier.as_slice(),
            },
        }
    }

    /// Returns whether the job can still complete, given the state of each node.
    pub(super) fn is_viable(&self, state_of: impl Fn(NodeId) -> Option<NodeState>) -> bool {
        let is_in_service = |node: &NodeId| state_of(*node) == Some(NodeState::Alive);
        match self {
            Self::Repair(copy) | Self::Move(copy) => {
                let is_source_readable = matches!(
                    state_of(copy.source),
                    Some(NodeState::Alive | NodeState::Draining | NodeState::Maintenance)
                );
                is_source_readable && is_in_service(&copy.target)
            }
            Self::Trim(trim) => trim.verifiers.iter().all(is_in_service),
            // Nothing waits for a compaction, so it is left to fail or time out.
            Self::Compaction(_) => true,
            // While a stripe job exists, its members cannot be repaired. The job therefore ends as
            // soon as a node that it needs stops responding.
            Self::Stripe(job) => {
                let is_responsive = |node: &NodeId| {
                    matches!(
                        state_of(*node),
                        Some(NodeState::Alive | NodeState::Draining | NodeState::Maintenance)
                    )
                };
                let targets_are_in_service = match &job.purpose {
                    StripePurpose::Encode { homes, .. } => homes.iter().all(is_in_service),
                    _ => job.outputs.iter().all(|(_, node)| is_in_service(node)),
                };
                targets_are_in_service && self.runners().iter().all(is_responsive)
            }
        }
    }
}
