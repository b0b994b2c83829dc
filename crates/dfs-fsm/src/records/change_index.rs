//! The change index: the changes of each subvolume by snapshot epoch (the period between two
//! snapshots), so that comparing and deleting snapshots costs O(changes).
//!
//! The *history* holds the old versions of records that snapshots still need; see `query::history`.
//! A subvolume has a `Retired` entry in this index for every version in the history that its
//! snapshots contain. It also has an `Added` entry for every directory entry that was added after a
//! snapshot, for as long as that directory entry and an older snapshot exist. The changes in nested
//! subvolumes are included, so one change can have an entry for each enclosing subvolume, and a
//! scan never depends on the number of subvolumes.

use std::ops::Bound;

use dfs_types::{SnapshotId, SubvolumeId};
use prost::Message;

use crate::kv::{
    Direction, Key, KeyBuffer, TableId, TableSchema, Tables, encode_key, protobuf_record,
};

/// Change -> the epoch in which the version of the record was written.
pub(crate) const CHANGE_INDEX: TableSchema<ChangeKey, u32> = TableSchema::new(TableId::ChangeIndex);

/// The start or the end of the lifetime of a record version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::FromRepr)]
#[repr(u8)]
pub(crate) enum ChangeEvent {
    Added = 0,
    /// The version was replaced or deleted, and is in the history.
    Retired = 1,
}

/// A change of a versioned record.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ChangeKey {
    pub(crate) subvolume: SubvolumeId,
    pub(crate) epoch: SnapshotId,
    pub(crate) event: ChangeEvent,
    pub(crate) table: TableId,
    /// The encoded key of the record.
    pub(crate) key: Vec<u8>,
}

impl ChangeKey {
    pub(crate) fn new(
        subvolume: SubvolumeId,
        epoch: SnapshotId,
        event: ChangeEvent,
        table: TableId,
        key: &[u8],
    ) -> Self {
        Self {
            subvolume,
            epoch,
            event,
            table,
            key: key.to_vec(),
        }
    }

    /// The position before all changes in the epochs after `epoch`.
    pub(crate) fn after(subvolume: SubvolumeId, epoch: SnapshotId) -> Self {
        let next = SnapshotId(epoch.0 + 1);
        Self::new(subvolume, next, ChangeEvent::Added, TableId::ALL[0], &[])
    }
}

/// The record's key takes the rest of the input, so this cannot be a part of another key.
impl Key for ChangeKey {
    fn encode(&self, out: &mut KeyBuffer) {
        (
            self.subvolume,
            self.epoch,
            [self.event as u8, self.table as u8],
        )
            .encode(out);
        out.extend_from_slice_copy(&self.key);
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let (subvolume, epoch, [event, table]): (_, _, [u8; 2]) = Key::decode(input)?;
        let event = ChangeEvent::from_repr(event)?;
        let table = TableId::from_repr(table)?;
        Some(Self::new(
            subvolume,
            epoch,
            event,
            table,
            std::mem::take(input),
        ))
    }
}

pub(crate) fn insert(tables: &mut Tables, change: &ChangeKey, written_in: SnapshotId) {
    tables.put(CHANGE_INDEX, change, &written_in.0);
}

/// Removes the entry, if any, for the addition of a version that no longer exists.
pub(crate) fn forget_addition(
    tables: &mut Tables,
    subvolume: SubvolumeId,
    written_in: SnapshotId,
    table: TableId,
    key: &[u8],
) {
    if table == TableId::Dentries {
        let change = ChangeKey::new(subvolume, written_in, ChangeEvent::Added, table, key);
        tables.delete(CHANGE_INDEX, &change);
    }
}

/// The changes after `position` up to the end of epoch `last`, each with the epoch in which its
/// version was written.
pub(crate) fn scan(
    tables: &Tables,
    position: &ChangeKey,
    last: SnapshotId,
) -> impl Iterator<Item = (ChangeKey, SnapshotId)> + use<> {
    let end = ChangeKey::after(position.subvolume, last);
    tables
        .range(
            CHANGE_INDEX,
            Bound::Excluded(position),
            Bound::Excluded(&end),
            Direction::Ascending,
        )
        .map(|(change, written_in)| (change, SnapshotId(written_in)))
}

/// Deleted snapshot -> the progress of its *reclaim*, the scan that frees the versions which only
/// that snapshot needed.
pub(crate) const RECLAIM_QUEUE: TableSchema<SnapshotId, ReclaimTask> =
    TableSchema::new(TableId::ReclaimQueue);

/// The part of the change index that remains to be scanned for a deleted snapshot.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ReclaimTask {
    #[prost(uint32, tag = "1")]
    subvolume: u32,
    #[prost(uint32, tag = "2")]
    last_epoch: u32,
    /// The encoded key of the last change that was visited.
    #[prost(bytes = "vec", optional, tag = "3")]
    position: Option<Vec<u8>>,
}
protobuf_record!(ReclaimTask);

impl ReclaimTask {
    pub(crate) fn new(subvolume: SubvolumeId, last_epoch: SnapshotId) -> Self {
        Self {
            subvolume: subvolume.0,
            last_epoch: last_epoch.0,
            position: None,
        }
    }

    /// Whether the scan for the snapshot `deleted` has yet to reach `change`.
    #[cfg(feature = "test-support")]
    pub(crate) fn will_visit(
        &self,
        tables: &Tables,
        deleted: SnapshotId,
        change: &ChangeKey,
    ) -> bool {
        change.subvolume.0 == self.subvolume
            && change.epoch.0 <= self.last_epoch
            && *change > self.cursor(tables, deleted)
    }

    /// The changes that the scan for the snapshot `deleted` has yet to visit, as [`scan`] returns
    /// them.
    pub(crate) fn remaining(
        &self,
        tables: &Tables,
        deleted: SnapshotId,
    ) -> impl Iterator<Item = (ChangeKey, SnapshotId)> + use<> {
        scan(
            tables,
            &self.cursor(tables, deleted),
            SnapshotId(self.last_epoch),
        )
    }

    pub(crate) fn mark_visited(&mut self, change: &ChangeKey) {
        self.position = Some(encode_key(change).to_vec());
    }

    /// The key after which the scan for the snapshot `deleted` continues.
    fn cursor(&self, tables: &Tables, deleted: SnapshotId) -> ChangeKey {
        match &self.position {
            Some(position) => tables.decode_key(TableId::ReclaimQueue, position),
            None => ChangeKey::after(SubvolumeId(self.subvolume), deleted),
        }
    }
}
