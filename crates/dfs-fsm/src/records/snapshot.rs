//! The record of a snapshot.

use std::sync::Arc;

use dfs_proto::v1;
use dfs_types::{
    InodeId, SnapshotId, SubvolumeId,
    subvolume::{SnapshotPeriod, Usage},
};
use prost::Message;

use crate::kv::{TableId, TableSchema, TableValue};

pub(crate) const SNAPSHOTS: TableSchema<(SubvolumeId, SnapshotId), Arc<SnapshotRecord>> =
    TableSchema::new(TableId::Snapshots);

/// A read-only view of a subvolume, and of those nested in it, at one instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotRecord {
    /// Its id.
    pub id: SnapshotId,
    /// Its subvolume.
    pub subvolume: SubvolumeId,
    /// Its name in the `.snapshot` directory. It is empty for a snapshot that only a mirror uses.
    pub name: String,
    /// When it was taken, in nanoseconds since the Unix epoch.
    pub created_ns: i64,
    /// The schedule that has taken it, if any.
    pub period: Option<SnapshotPeriod>,
    /// The usage of the subvolume at that time.
    pub usage: Usage,
    /// Identifies the request that has created it. Its copies on mirrors have the same token.
    pub token: u64,
    pub(crate) origin: SnapshotOrigin,
    /// The targets of mirrors within the subvolume, sorted by their subvolume ids.
    pub(crate) nested_targets: Vec<NestedTarget>,
}

impl SnapshotRecord {
    /// Whether users can see it.
    #[must_use]
    pub fn is_listed(&self) -> bool {
        !self.name.is_empty()
    }

    pub(crate) fn nested_target(&self, subvolume: SubvolumeId) -> Option<NestedTarget> {
        let targets = &self.nested_targets;
        let index = targets.binary_search_by_key(&subvolume, |target| target.subvolume);
        index.ok().map(|index| targets[index])
    }
}

/// The target of a mirror within a snapshot of an enclosing subvolume. The snapshot shows what
/// readers of the target saw, which is the last snapshot that the target had received, because the
/// target's live tree may have been in the middle of a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct NestedTarget {
    pub(crate) subvolume: SubvolumeId,
    pub(crate) root: InodeId,
    /// The last snapshot that the target had received. It cannot be deleted before the enclosing
    /// snapshot. `None` if the target was still empty.
    pub(crate) published: Option<SnapshotId>,
}

/// Who has created a snapshot, and so may delete it. The numbers are part of the stored format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::FromRepr)]
#[repr(u32)]
pub(crate) enum SnapshotOrigin {
    /// An administrator or a schedule.
    Local = 0,
    /// The source of a mirror.
    Sent = 1,
    /// The target of a mirror.
    Received = 2,
}

/// The fields of a [`SnapshotRecord`] that its creator chooses.
pub(crate) struct NewSnapshot<'a> {
    pub(crate) name: &'a str,
    pub(crate) created_ns: i64,
    pub(crate) period: Option<SnapshotPeriod>,
    pub(crate) token: u64,
    pub(crate) origin: SnapshotOrigin,
}

/// The position of a period is its stored number.
const STORED_PERIODS: [Option<SnapshotPeriod>; 4] = [
    None,
    Some(SnapshotPeriod::Hourly),
    Some(SnapshotPeriod::Daily),
    Some(SnapshotPeriod::Weekly),
];

#[derive(Message)]
struct StoredSnapshot {
    #[prost(uint32, tag = "1")]
    id: u32,
    #[prost(uint32, tag = "2")]
    subvolume: u32,
    #[prost(string, tag = "3")]
    name: String,
    #[prost(int64, tag = "4")]
    created_ns: i64,
    #[prost(uint32, tag = "5")]
    period: u32,
    #[prost(message, optional, tag = "6")]
    usage: Option<v1::Usage>,
    #[prost(fixed64, tag = "7")]
    token: u64,
    #[prost(uint32, tag = "8")]
    origin: u32,
    #[prost(message, repeated, tag = "9")]
    nested_targets: Vec<StoredNestedTarget>,
}

#[derive(Message)]
struct StoredNestedTarget {
    #[prost(uint32, tag = "1")]
    subvolume: u32,
    #[prost(uint64, tag = "2")]
    root: u64,
    #[prost(uint32, optional, tag = "3")]
    published: Option<u32>,
}

impl TableValue for SnapshotRecord {
    fn encode(&self) -> Vec<u8> {
        let period = STORED_PERIODS
            .iter()
            .position(|stored| *stored == self.period);
        let nested_targets = self.nested_targets.iter().map(|target| StoredNestedTarget {
            subvolume: target.subvolume.0,
            root: target.root.0,
            published: target.published.map(|id| id.0),
        });
        let stored = StoredSnapshot {
            id: self.id.0,
            subvolume: self.subvolume.0,
            name: self.name.clone(),
            created_ns: self.created_ns,
            period: period.expect("all periods are listed") as u32,
            usage: Some(self.usage.into()),
            token: self.token,
            origin: self.origin as u32,
            nested_targets: nested_targets.collect(),
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredSnapshot::decode(bytes).ok()?;
        let nested_targets = stored.nested_targets.iter().map(|target| NestedTarget {
            subvolume: SubvolumeId(target.subvolume),
            root: InodeId(target.root),
            published: target.published.map(SnapshotId),
        });
        Some(Self {
            id: SnapshotId(stored.id),
            subvolume: SubvolumeId(stored.subvolume),
            name: stored.name,
            created_ns: stored.created_ns,
            period: *STORED_PERIODS.get(stored.period as usize)?,
            usage: stored.usage?.into(),
            token: stored.token,
            origin: SnapshotOrigin::from_repr(stored.origin)?,
            nested_targets: nested_targets.collect(),
        })
    }
}
