//! The settings of subvolumes: directory trees with their own snapshots, quota and policy.

use crate::erasure::ErasurePolicy;

/// The hidden directory in the root of a subvolume that contains its snapshots.
pub const SNAPSHOT_DIRECTORY: &[u8] = b".snapshot";

/// The space and inodes that a subvolume uses, including the subvolumes nested in it. Snapshots and
/// unlinked files do not count.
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

/// Settings that apply to everything in a subvolume. `None` means the setting of the enclosing
/// subvolume, or else of the cluster.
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

impl SubvolumePolicy {
    /// Returns this policy with the settings that it lacks taken from `enclosing`. Write-once cannot
    /// be turned off for a part of a subvolume.
    #[must_use]
    pub fn inheriting(self, enclosing: Self) -> Self {
        Self {
            replicas: self.replicas.or(enclosing.replicas),
            write_once: self.write_once || enclosing.write_once,
            trash_retention_ns: self.trash_retention_ns.or(enclosing.trash_retention_ns),
            erasure: ErasurePolicy {
                mode: self.erasure.mode.or(enclosing.erasure.mode),
                after_s: self.erasure.after_s.or(enclosing.erasure.after_s),
            },
        }
    }

    /// Whether it sets the retention of the trash, which is then never evicted early.
    #[must_use]
    pub fn protects_trash(self) -> bool {
        self.trash_retention_ns.is_some()
    }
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
