//! What a placement must satisfy, and how the nodes that satisfy it are ranked.

use dfs_types::{NodeId, class::StorageClass};

use super::candidate::Candidate;

/// Requirements for placements.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlacementRules<'a> {
    /// Target number of replicas.
    pub(crate) replication: usize,
    /// Minimum number of replicas for a write to succeed.
    pub(crate) write_quorum: usize,
    /// Size of one replica in bytes.
    pub(crate) chunk_bytes: u64,
    /// Bytes that stay free on every node.
    pub(crate) reserve_bytes: u64,
    /// The storage class to prefer.
    pub(crate) class: Option<StorageClass>,
    /// Nodes that have just failed for the caller, to be avoided if possible.
    pub(crate) avoid: &'a [NodeId],
    /// Host to prefer for the first replica; empty for none.
    pub(crate) local_host: &'a str,
}

/// Requirements for an additional replica of a chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TargetRules {
    /// Size of the replica in bytes.
    pub(crate) bytes: u64,
    /// Bytes that stay free on every node.
    pub(crate) reserve_bytes: u64,
    /// The storage class to prefer.
    pub(crate) class: Option<StorageClass>,
    /// Whether the hosts of the other replicas are excluded, and not only avoided.
    pub(crate) needs_own_host: bool,
}

/// Rank of a candidate for the next replica; the lowest score wins. The field order is the policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PlacementScore {
    /// Failure domains shared with the other replicas, see [`Candidate::shared_domains`].
    pub(crate) shared_domains: usize,
    /// Whether the node has another storage class than the chunk should be on.
    pub(crate) off_class: bool,
    /// Whether it is on another host than the writer, if the writer's host is preferred.
    pub(crate) remote: bool,
    /// Whether the node cannot take the replica right now. Failure domains and the class rank
    /// higher, so a replica waits for a busy node that is better in either of these respects.
    pub(crate) busy: bool,
    /// Whether it could not be reached recently, or is flapping.
    pub(crate) recently_failed: bool,
    /// The bytes of copies that are queued for the node, per disk, in units of
    /// `BACKLOG_STEP_BYTES`. If free space alone decided, the emptier nodes would get most repairs,
    /// and would still be writing long after the disks of the other nodes have become idle.
    pub(crate) backlog: u64,
}

/// Scores `candidate`, given the other nodes that have or will have a replica.
pub(crate) fn score<'a>(
    candidate: &Candidate,
    others: impl Iterator<Item = &'a Candidate>,
    class: Option<StorageClass>,
    local_host: &str,
) -> PlacementScore {
    PlacementScore {
        remote: !local_host.is_empty() && candidate.host != local_host,
        shared_domains: others.map(|other| candidate.shared_domains(other)).sum(),
        off_class: !candidate.is_in(class),
        busy: false,
        recently_failed: candidate.recently_failed,
        backlog: 0,
    }
}
