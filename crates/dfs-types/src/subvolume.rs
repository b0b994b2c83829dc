//! The settings of subvolumes: directory trees with their own snapshots, quota and policy.

use std::{num::NonZeroU32, time::Duration};

use crate::{class::ClassPolicy, erasure::ErasurePolicy};

/// The longest time for which the trash can keep entries: ten years.
pub const TRASH_RETENTION_MAX: Duration = Duration::from_secs(10 * 366 * 86_400);

/// The hidden directory in the root of a subvolume that contains its snapshots.
pub const SNAPSHOT_DIRECTORY: &[u8] = b".snapshot";

/// The start of the names of the directories in which S3 gateways keep multipart uploads. The
/// gateways remove abandoned uploads themselves, so expiry leaves these directories alone.
pub const S3_UPLOADS_PREFIX: &str = ".s3-uploads";

/// The start of the names of the extended attributes that S3 gateways maintain.
pub const S3_XATTR_PREFIX: &str = "user.s3.";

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
    /// Whether a file may only be written through the open file description that has created it.
    pub write_once: bool,
    /// How long content stays in the trash, in nanoseconds; 0 keeps nothing.
    pub trash_retention_ns: Option<i64>,
    /// How cold chunks are stored.
    pub erasure: ErasurePolicy,
    /// The storage classes of its chunks.
    pub classes: ClassPolicy,
    /// When unchanged files go to the trash. The cluster has no such setting.
    pub expiry: Option<Expiry>,
}

impl SubvolumePolicy {
    /// Returns this policy with the settings that it lacks taken from `enclosing`. Write-once
    /// cannot be turned off for a part of a subvolume.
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
            classes: self.classes.inheriting(enclosing.classes),
            expiry: match (self.expiry, enclosing.expiry) {
                (Some(own), Some(enclosing)) => Some(own.within(enclosing)),
                (own, enclosing) => own.or(enclosing),
            },
        }
    }

    /// Whether it sets the retention of the trash, whose entries are then never deleted early when
    /// space runs low.
    #[must_use]
    pub fn protects_trash(self) -> bool {
        self.trash_retention_ns.is_some()
    }
}

/// The time after its last change at which a file goes to the trash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Expiry {
    /// Files stay, whatever the enclosing subvolumes or the lifecycle rules of nested ones say.
    Never,
    /// An administrator has set this number of seconds.
    After(NonZeroU32),
    /// An S3 lifecycle rule has set this number of seconds.
    Rule(NonZeroU32),
}

impl Expiry {
    /// Returns the time in seconds; `None` if files do not expire.
    #[must_use]
    pub fn after_s(self) -> Option<u32> {
        match self {
            Self::Never => None,
            Self::After(seconds) | Self::Rule(seconds) => Some(seconds.get()),
        }
    }

    /// An administrator's setting overrides those of the enclosing subvolumes. A lifecycle rule can
    /// only shorten the time: that is how Amazon S3 combines rules, and a tenant could otherwise
    /// exempt its files from the administrator's setting. A rule has no effect within a subvolume
    /// that an administrator has exempted from expiry.
    fn within(self, enclosing: Self) -> Self {
        match (self, enclosing) {
            (Self::Rule(own), Self::Rule(outer)) => Self::Rule(own.min(outer)),
            (Self::Rule(own), Self::After(outer)) => Self::After(own.min(outer)),
            (Self::Rule(_), Self::Never) => Self::Never,
            (Self::Never | Self::After(_), _) => self,
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the time for a lineage of subvolumes, innermost first.
    fn expiry_s(lineage: &[Option<Expiry>]) -> Option<u32> {
        let policies = lineage.iter().map(|expiry| SubvolumePolicy {
            expiry: *expiry,
            ..SubvolumePolicy::default()
        });
        policies
            .reduce(SubvolumePolicy::inheriting)?
            .expiry?
            .after_s()
    }

    #[test]
    fn only_an_administrator_can_extend_an_inherited_expiry() {
        let after = |seconds| NonZeroU32::new(seconds).map(Expiry::After);
        let rule = |seconds| NonZeroU32::new(seconds).map(Expiry::Rule);
        let never = Some(Expiry::Never);
        assert_eq!(expiry_s(&[None, after(5)]), Some(5));
        assert_eq!(expiry_s(&[after(9), after(5)]), Some(9));
        assert_eq!(expiry_s(&[never, rule(5)]), None);
        assert_eq!(expiry_s(&[rule(9), None, after(5)]), Some(5));
        assert_eq!(expiry_s(&[rule(9), rule(7), after(8), after(1)]), Some(7));
        assert_eq!(expiry_s(&[rule(9), never, after(1)]), None);
        assert_eq!(expiry_s(&[None, rule(9), rule(7), never]), None);
        assert_eq!(expiry_s(&[after(9), rule(7), never]), Some(9));
    }
}
