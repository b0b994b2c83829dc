//! The settings of the cluster.

use dfs_proto::v1;
use dfs_types::layout::{CHUNK_SIZE_DEFAULT, PACKED_BYTES_LIMIT};
use serde::{Deserialize, Serialize};

/// Cluster-wide settings. The chunk size is fixed at creation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// Chunk size of new files in bytes.
    pub chunk_size: u32,
    /// Replication factor: the target number of replicas per chunk.
    pub replication: u32,
    /// Durable replicas required before a chunk can be committed.
    pub write_quorum: u32,
}

impl ClusterSettings {
    /// Maximum replication factor.
    pub const REPLICATION_MAX: u32 = 16;

    /// The length in bytes from which a chunk can be erasure coded. For shorter chunks, the records
    /// and requests of a stripe would cost more than the space is worth.
    #[must_use]
    pub fn encoded_bytes_min(self) -> u32 {
        self.chunk_size.min(PACKED_BYTES_LIMIT)
    }

    /// Returns the settings with another replication factor and write quorum; `None` if either is
    /// out of range.
    #[must_use]
    pub fn with_replication(self, replication: u32, write_quorum: u32) -> Option<Self> {
        let is_valid =
            replication <= Self::REPLICATION_MAX && (1..=replication).contains(&write_quorum);
        is_valid.then_some(Self {
            replication,
            write_quorum,
            ..self
        })
    }
}

impl Default for ClusterSettings {
    /// Chunks of 4 MiB, three replicas, two before a write is acknowledged.
    fn default() -> Self {
        Self {
            chunk_size: CHUNK_SIZE_DEFAULT,
            replication: 3,
            write_quorum: 2,
        }
    }
}

/// Repair limits that an administrator can change at runtime.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RepairLimits {
    /// Concurrent 4 MiB transfers per source node, or per hard disk of it; smaller chunks share a
    /// stream. Endangered chunks, which have only one live replica, have a separate allowance of
    /// the same size.
    pub streams_per_node: u32,
    /// Concurrent transfers in the whole cluster; see [`Self::cluster_streams`].
    pub streams_total: u32,
    /// Bytes per second for all nodes together; 0 for no limit. It does not apply to endangered
    /// chunks.
    pub bytes_per_s: u64,
}

impl RepairLimits {
    /// Highest `streams_per_node`. Each stream needs memory for a chunk at both ends.
    pub const STREAMS_PER_NODE_MAX: u32 = 64;
    /// Highest `streams_total`.
    pub const STREAMS_TOTAL_MAX: u32 = 65_536;

    /// Returns the limit on concurrent transfers in the whole cluster that is in effect.
    ///
    /// Every cluster stores the default of `streams_total`, and all releases must compute the same
    /// state, so that value cannot change. The default is therefore taken to mean that no
    /// administrator has set a limit.
    #[must_use]
    pub fn cluster_streams(self) -> u32 {
        if self.streams_total == Self::default().streams_total {
            Self::STREAMS_TOTAL_MAX
        } else {
            self.streams_total
        }
    }
}

impl Default for RepairLimits {
    /// As fast as disks and networks allow, because the load costs less than another failure before
    /// the repair is done.
    fn default() -> Self {
        Self {
            streams_per_node: 4,
            streams_total: 1024,
            bytes_per_s: 0,
        }
    }
}

impl From<ClusterSettings> for v1::ClusterSettings {
    fn from(settings: ClusterSettings) -> Self {
        Self {
            chunk_size: settings.chunk_size,
            replication: settings.replication,
            write_quorum: settings.write_quorum,
        }
    }
}

impl From<v1::ClusterSettings> for ClusterSettings {
    fn from(settings: v1::ClusterSettings) -> Self {
        Self {
            chunk_size: settings.chunk_size,
            replication: settings.replication,
            write_quorum: settings.write_quorum,
        }
    }
}

impl From<RepairLimits> for v1::RepairLimits {
    fn from(limits: RepairLimits) -> Self {
        Self {
            streams_per_node: limits.streams_per_node,
            streams_total: limits.streams_total,
            bytes_per_s: limits.bytes_per_s,
        }
    }
}

impl From<v1::RepairLimits> for RepairLimits {
    fn from(limits: v1::RepairLimits) -> Self {
        Self {
            streams_per_node: limits.streams_per_node,
            streams_total: limits.streams_total,
            bytes_per_s: limits.bytes_per_s,
        }
    }
}
