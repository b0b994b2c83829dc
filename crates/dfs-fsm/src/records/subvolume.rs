//! The record of a subvolume.

use dfs_proto::v1;
use dfs_types::{
    InodeId, SubvolumeId,
    subvolume::{Quota, SnapshotSchedule, SubvolumePolicy, Usage},
};
use prost::Message;

use crate::{
    kv::{TableId, TableSchema, TableValue},
    limits::{METADATA_BYTES_MIN, QUOTA_BYTES_PER_METADATA_BYTE, TRANSIENT_BYTES_MIN},
};

/// The directories that the *conversion* of a new subvolume, which assigns the existing inodes to
/// it, has yet to finish: (subvolume, directory) -> the last name that was visited.
pub(crate) const CONVERSION_QUEUE: TableSchema<(SubvolumeId, InodeId), Vec<u8>> =
    TableSchema::new(TableId::ConversionQueue);

pub(crate) const SUBVOLUMES: TableSchema<SubvolumeId, Subvolume> =
    TableSchema::new(TableId::Subvolumes);

/// Removed subvolume -> the id of the existing subvolume that has taken over its inodes and chunks.
/// A subvolume that was not nested has no record.
pub(crate) const REMOVED_SUBVOLUMES: TableSchema<SubvolumeId, u32> =
    TableSchema::new(TableId::RemovedSubvolumes);

/// A directory tree with its own snapshots, quota and policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subvolume {
    /// Its id.
    pub id: SubvolumeId,
    /// Its top directory.
    pub root: InodeId,
    /// The innermost subvolume that encloses it, or [`SubvolumeId::NONE`].
    pub parent: SubvolumeId,
    /// The sum over its inodes that have a name, including those of nested subvolumes. It is
    /// incomplete while the subvolume [is converting](Self::is_converting).
    pub usage: Usage,
    /// The estimated size in bytes of the records of the same inodes, and of the subvolume's
    /// unlinked inodes, in the trash or not.
    pub metadata_bytes: u64,
    /// The limits on `usage`.
    pub quota: Quota,
    /// Its own settings. See [`SubvolumeTable::policy_of`](crate::SubvolumeTable::policy_of).
    pub policy: SubvolumePolicy,
    /// The snapshots that the leader takes by itself.
    pub schedule: SnapshotSchedule,
    /// The bucket whose S3 lifecycle rule has created it; `None` if it belongs to the
    /// administrators.
    pub rule_bucket: Option<InodeId>,
    pub(crate) is_converting: bool,
    /// See [`SubvolumeTable::is_expiry_suspended`](crate::SubvolumeTable::is_expiry_suspended).
    pub(crate) is_expiry_suspended: bool,
    /// The generation of its `.snapshot` directory.
    pub(crate) snapshots_generation: u64,
    /// The modification time of its `.snapshot` directory, in nanoseconds.
    pub(crate) snapshots_changed_ns: i64,
}

impl Subvolume {
    /// The limit on `metadata_bytes`, which follows from the byte quota.
    #[must_use]
    pub fn metadata_limit(&self) -> Option<u64> {
        Some(METADATA_BYTES_MIN + self.quota.bytes? / QUOTA_BYTES_PER_METADATA_BYTE)
    }

    /// The limit in bytes on each kind of data that has no name, and that the cluster cannot delete
    /// early to make room: uncommitted uploads, and unlinked open files. Twice the byte quota
    /// leaves room for an old and a new version of every file.
    #[must_use]
    pub fn transient_limit(&self) -> Option<u64> {
        let versions = self.quota.bytes?.saturating_mul(2);
        Some(versions.saturating_add(TRANSIENT_BYTES_MIN))
    }

    /// Whether some of its inodes have yet to be assigned to it. Until then, it cannot have
    /// snapshots or settings.
    #[must_use]
    pub fn is_converting(&self) -> bool {
        self.is_converting
    }
}

#[derive(Message)]
struct StoredSubvolume {
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(uint64, tag = "2")]
    root: u64,
    #[prost(message, optional, tag = "3")]
    usage: Option<v1::Usage>,
    #[prost(message, optional, tag = "4")]
    quota: Option<v1::Quota>,
    #[prost(message, optional, tag = "5")]
    policy: Option<v1::SubvolumePolicy>,
    #[prost(message, optional, tag = "6")]
    schedule: Option<v1::SnapshotSchedule>,
    #[prost(bool, tag = "7")]
    is_converting: bool,
    #[prost(uint64, tag = "8")]
    snapshots_generation: u64,
    #[prost(int64, tag = "9")]
    snapshots_changed_ns: i64,
    #[prost(uint32, tag = "10")]
    parent: u32,
    #[prost(uint64, tag = "12")]
    metadata_bytes: u64,
    #[prost(uint64, optional, tag = "13")]
    rule_bucket: Option<u64>,
    #[prost(bool, tag = "14")]
    is_expiry_suspended: bool,
}

impl TableValue for Subvolume {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredSubvolume {
            id: self.id.0,
            root: self.root.0,
            parent: self.parent.0,
            usage: Some(self.usage.into()),
            metadata_bytes: self.metadata_bytes,
            quota: Some(self.quota.into()),
            policy: Some(self.policy.into()),
            schedule: Some(self.schedule.into()),
            rule_bucket: self.rule_bucket.map(|bucket| bucket.0),
            is_converting: self.is_converting,
            is_expiry_suspended: self.is_expiry_suspended,
            snapshots_generation: self.snapshots_generation,
            snapshots_changed_ns: self.snapshots_changed_ns,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredSubvolume::decode(bytes).ok()?;
        Some(Self {
            id: SubvolumeId(stored.id),
            root: InodeId(stored.root),
            parent: SubvolumeId(stored.parent),
            usage: stored.usage?.into(),
            metadata_bytes: stored.metadata_bytes,
            quota: stored.quota?.into(),
            policy: stored.policy?.try_into().ok()?,
            schedule: stored.schedule?.into(),
            rule_bucket: stored.rule_bucket.map(InodeId),
            is_converting: stored.is_converting,
            is_expiry_suspended: stored.is_expiry_suspended,
            snapshots_generation: stored.snapshots_generation,
            snapshots_changed_ns: stored.snapshots_changed_ns,
        })
    }
}
