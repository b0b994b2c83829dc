//! The settings of subvolumes: directory trees with their own snapshots, quota and policy.

use crate::erasure::ErasurePolicy;

/// The hidden directory in the root of a subvolume that contains its snapshots.
pub const SNAPSHOT_DIRECTORY: &[u8] = b".snapshot";

/// The space and inodes that a subvolume uses. Snapshots and unlinked files do not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Bytes of file content, without holes and counting one replica.
    pub bytes: u64,
    /// Files, directories and other inodes, including the root of the subvolume.
    pub inodes: u64,
}

/// Limits on the [`Usage`] of a subvolume. `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quota {
    /// Limit on [`Usage::bytes`].
    pub bytes: Option<u64>,
    /// Limit on [`Usage::inodes`].
    pub inodes: Option<u64>,
}

/// Settings that apply to everything in a subvolume. `None` means the cluster's setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SubvolumePolicy {
    /// The replication factor.
    pub replicas: Option<u32>,
    /// Whether only the open file that has created a file may write to it.
    pub write_once: bool,
    /// How long content stays in the trash, in nanoseconds; 0 keeps nothing.
    pub trash_retention_ns: Option<i64>,
    /// How cold chunks are stored.
    pub erasure: ErasurePolicy,
}

/// The interval of a scheduled snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SnapshotPeriod {
    /// At the start of every hour.
    Hourly,
    /// At midnight UTC.
    Daily,
    /// On Mondays at midnight UTC.
    Weekly,
}

/// How many scheduled snapshots of each period are kept. 0 takes none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SnapshotSchedule {
    /// Number of hourly snapshots.
    pub hourly: u32,
    /// Number of daily snapshots.
    pub daily: u32,
    /// Number of weekly snapshots.
    pub weekly: u32,
}
