//! A storage node as placement and the planners see it: its state, failure domains and load.

use dfs_types::{NodeId, class::StorageClass, node::NodeState};

use crate::leader::LeaderSettings;

/// A storage node as input to placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// Node id.
    pub(crate) id: NodeId,
    /// Health and admin state combined.
    pub(crate) state: NodeState,
    /// Whether the node is being drained: its replicas can be read, but do not count towards the
    /// replication factor.
    pub(crate) draining: bool,
    /// Failure domain.
    pub(crate) rack: String,
    /// Host part of its address.
    pub(crate) host: String,
    /// Storage class; `None` for a node of release 0.2.0.
    pub(crate) class: Option<StorageClass>,
    /// Capacity in bytes.
    pub(crate) capacity_bytes: u64,
    /// Used bytes according to its last heartbeat.
    pub(crate) used_bytes: u64,
    /// Bytes placed on the node so recently that `used_bytes` may not include them.
    pub(crate) outstanding_bytes: u64,
    /// Number of disks that take writes.
    pub(crate) disks: u32,
    /// Waiting and running I/O jobs of these disks according to its last heartbeat.
    pub(crate) queue_length: u32,
    /// Whether it could not be reached recently, or is flapping.
    pub(crate) recently_failed: bool,
}

impl Candidate {
    /// Returns the number of failure domains shared with `other`: 1 for the same rack, plus 1 for
    /// the same host.
    pub(crate) fn shared_domains(&self, other: &Self) -> usize {
        usize::from(self.rack == other.rack) + usize::from(self.host == other.host)
    }

    /// Returns whether a replica on this node is as well spread as one on `source`, given the
    /// `others` that hold the chunk or its stripe.
    pub(crate) fn spreads_as_well_as(&self, source: &Self, others: &[&Self]) -> bool {
        let shared_domains =
            |node: &Self| others.iter().map(|o| node.shared_domains(o)).sum::<usize>();
        // Check the rack separately: a move must not go to a rack with more replicas, even if it
        // takes the replica off a shared host.
        let in_rack = |node: &Self| others.iter().filter(|o| o.rack == node.rack).count();
        shared_domains(self) <= shared_domains(source) && in_rack(self) <= in_rack(source)
    }

    /// Returns whether the node has the class `wanted`, where `None` stands for any.
    pub(crate) fn is_in(&self, wanted: Option<StorageClass>) -> bool {
        wanted.is_none() || self.class == wanted
    }

    /// Returns whether the node is neither removed nor being drained.
    pub(crate) fn is_staying(&self) -> bool {
        self.state != NodeState::Decommissioned && !self.draining
    }

    /// Returns whether a replica of `bytes` fits and leaves [`Self::headroom_bytes`] free.
    pub(crate) fn has_headroom(&self, bytes: u64, settings: &LeaderSettings) -> bool {
        self.has_space(bytes, self.headroom_bytes(settings))
    }

    /// Returns the bytes that background moves and copies must leave free on the node: the reserve
    /// or the trash headroom, whichever is larger. This is somewhat less than the free space below
    /// which garbage collection counts a node as low, which is the sum of both plus two chunks.
    pub(crate) fn headroom_bytes(&self, settings: &LeaderSettings) -> u64 {
        let headroom_bytes = self.capacity_bytes / 1000 * settings.trash_headroom_per_mille;
        settings.reserve_bytes.max(headroom_bytes)
    }

    /// Returns whether the node is dead or decommissioned, so that its replicas count as lost.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.state, NodeState::Dead | NodeState::Decommissioned)
    }

    /// Returns whether a replica of `bytes` fits and leaves `reserve_bytes` free. Outstanding bytes
    /// are ignored: they count a full chunk for each placement, which greatly overestimates small
    /// files, and the node itself rejects what does not fit.
    pub(crate) fn has_space(&self, bytes: u64, reserve_bytes: u64) -> bool {
        self.capacity_bytes
            .saturating_sub(self.used_bytes)
            .saturating_sub(reserve_bytes)
            >= bytes
    }
}
