//! The kinds of jobs, and what a planner specifies for each.

use dfs_common::{ChunkRef, InodeId, NodeId, UploadId, layout::Replicas, node::NodeState};
use dfs_fsm::FileExtent;

/// A kind of job. Each has its own bandwidth limit and statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobKind {
    Repair,
    Move,
    Trim,
    Compaction,
}

impl JobKind {
    pub(super) const COUNT: usize = 4;
}

/// The work that a planner wants done for one chunk.
#[derive(Clone, Debug)]
pub(crate) enum JobSpec {
    /// Adds a replica to an under-replicated chunk.
    Repair(CopySpec),
    /// Adds a replica for a rebalance. A later trim deletes the old one.
    Move(CopySpec),
    /// Verifies the other replicas of an over-replicated chunk, so that one can be deleted.
    Trim(TrimSpec),
    /// Writes a new chunk. The job belongs to that chunk, not to its sources.
    Compaction(CompactionSpec),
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
    /// The nodes that are asked to read their replicas.
    pub(crate) verifiers: Replicas,
    /// How many of them must succeed: the replication factor when the job was planned.
    pub(crate) required: usize,
}

/// A copy of extents of a file into a new chunk.
#[derive(Clone, Debug)]
pub(crate) struct CompactionSpec {
    pub(crate) ino: InodeId,
    /// Names the new chunk.
    pub(crate) upload_id: UploadId,
    pub(crate) sources: Vec<FileExtent>,
    /// The chunks of `sources` in order of first use, as they were when the job was planned. Their
    /// records disappear if the extents are overwritten.
    pub(crate) chunks: Vec<ChunkRef>,
    /// The nodes that must all store the new chunk; the first one writes it. No client waits for
    /// the job, so there is no reason to replace fully replicated data by a write quorum.
    pub(crate) targets: Replicas,
    /// The node that derives the chunk again; `None` if the cluster has no second storage node.
    pub(crate) verifier: Option<NodeId>,
    pub(crate) phase: CompactionPhase,
}

/// The step that a compaction is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CompactionPhase {
    Write,
    /// The writer has reported a chunk with this SHA-256, which the verifier is not told.
    Verify {
        sha256: [u8; 32],
    },
}

impl JobSpec {
    pub(crate) fn kind(&self) -> JobKind {
        match self {
            Self::Repair(_) => JobKind::Repair,
            Self::Move(_) => JobKind::Move,
            Self::Trim(_) => JobKind::Trim,
            Self::Compaction(_) => JobKind::Compaction,
        }
    }

    pub(crate) fn as_copy(&self) -> Option<&CopySpec> {
        match self {
            Self::Repair(copy) | Self::Move(copy) => Some(copy),
            Self::Trim(_) | Self::Compaction(_) => None,
        }
    }

    pub(crate) fn as_compaction(&self) -> Option<&CompactionSpec> {
        match self {
            Self::Compaction(compaction) => Some(compaction),
            Self::Repair(_) | Self::Move(_) | Self::Trim(_) => None,
        }
    }

    pub(crate) fn is_urgent(&self) -> bool {
        self.as_copy().is_some_and(|copy| copy.urgent)
    }

    /// Returns the bytes that the job writes, counting one replica.
    pub(crate) fn length(&self) -> u32 {
        match self {
            Self::Repair(copy) | Self::Move(copy) => copy.length,
            Self::Trim(_) => 0,
            Self::Compaction(compaction) => {
                compaction.sources.iter().map(|extent| extent.length).sum()
            }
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
        }
    }
}
