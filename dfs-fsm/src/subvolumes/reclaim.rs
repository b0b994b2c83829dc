//! Frees the records and chunks that only deleted snapshots needed.
//!
//! A version that a snapshot contains, and that its successor does not, was retired between the two.
//! Deleting a snapshot therefore queues a scan of that part of the change index. The scan drops every
//! version that no remaining snapshot contains, so the order of the deletions does not matter.

use std::collections::BTreeMap;

use dfs_common::{ChunkId, SnapshotId, SubvolumeId};
use prost::Message;

use super::{
    change_index::{self, ChangeEvent, ChangeIndex, ChangeKey},
    history,
};
use crate::{
    ApplyError, FileExtent, LinkState, MetaState,
    chunks::refcount::{self, RefcountChanges},
    content::extent::Extents,
    kv::{TableId, TableSchema, Tables, encode_key, protobuf_record},
};

/// [`exclusive_bytes`] tracks at most this many chunks that have several references.
const SHARED_CHUNKS_MAX: usize = 100_000;

/// Deleted snapshot -> the progress of its reclaim.
pub(super) struct ReclaimQueue;

impl TableSchema for ReclaimQueue {
    const ID: TableId = TableId::ReclaimQueue;
    type Key = SnapshotId;
    type Value = ReclaimTask;
}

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
    pub(super) fn new(subvolume: SubvolumeId, last_epoch: SnapshotId) -> Self {
        Self {
            subvolume: subvolume.0,
            last_epoch: last_epoch.0,
            position: None,
        }
    }

    /// Whether the scan for the snapshot `deleted` has yet to reach `change`.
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

    /// The key after which the scan for the snapshot `deleted` continues.
    fn cursor(&self, tables: &Tables, deleted: SnapshotId) -> ChangeKey {
        match &self.position {
            Some(position) => tables.decode_key(TableId::ReclaimQueue, position),
            None => ChangeKey::after(SubvolumeId(self.subvolume), deleted),
        }
    }
}

/// Visits a bounded number of changes.
///
/// # Errors
/// Garbage collection is halted.
pub(super) fn step(state: &mut MetaState) -> Result<(), ApplyError> {
    refcount::check_gc_running(state)?;
    let mut budget = state.limits.step;
    let mut references = RefcountChanges::default();
    while budget > 0
        && let Some((deleted, task)) = state.subvolumes.next_reclaim()
    {
        let mut task = task.clone();
        let position = task.cursor(&state.tables, deleted);
        let mut changes = change_index::scan(&state.tables, &position, SnapshotId(task.last_epoch));
        for (change, written_in) in changes.by_ref().take(budget) {
            drop_if_unneeded(state, &change, written_in, &mut references);
            task.position = Some(encode_key(&change).to_vec());
            budget -= 1;
        }
        let remaining = changes.next().map(|_| task);
        state.subvolumes.advance_reclaim(deleted, remaining);
    }
    refcount::apply(state, references, SubvolumeId::NONE);
    Ok(())
}

fn drop_if_unneeded(
    state: &mut MetaState,
    change: &ChangeKey,
    written_in: SnapshotId,
    references: &mut RefcountChanges,
) {
    let needed_in = match change.event {
        ChangeEvent::Added => SnapshotId(0)..change.epoch,
        ChangeEvent::Retired => written_in..change.epoch,
    };
    let subvolume = change.subvolume;
    if state
        .subvolumes
        .first_snapshot_in(subvolume, needed_in)
        .is_some()
    {
        return;
    }
    if let Some(extent) = retired_extent(state, change) {
        references.remove(extent, LinkState::Snapshot);
    }
    let tables = &mut state.tables;
    tables.delete::<ChangeIndex>(change);
    if change.event == ChangeEvent::Retired {
        history::forget(tables, change);
        change_index::forget_addition(tables, subvolume, written_in, change.table, &change.key);
    }
}

fn retired_extent(state: &MetaState, change: &ChangeKey) -> Option<FileExtent> {
    (change.event == ChangeEvent::Retired && change.table == TableId::Extents).then(|| {
        let ((_, offset), data) = history::retired::<Extents>(&state.tables, change);
        data.at(offset)
    })
}

/// The bytes of the chunks that only the snapshot `id` references. It is a lower bound if very many
/// of them have several references.
pub(crate) fn exclusive_bytes(state: &MetaState, id: SnapshotId) -> u64 {
    let Some(subvolume) = state.snapshot(id).map(|snapshot| snapshot.subvolume) else {
        return 0;
    };
    let end = state.subvolumes.end_of(subvolume, id);
    let mut seen: BTreeMap<ChunkId, u64> = BTreeMap::new();
    let mut bytes = 0;
    for (change, written_in) in
        change_index::scan(&state.tables, &ChangeKey::after(subvolume, id), end)
    {
        let oldest = state
            .subvolumes
            .first_snapshot_in(subvolume, written_in..change.epoch);
        if oldest == Some(id)
            && let Some(extent) = retired_extent(state, &change)
            && let Some(chunk) = state.chunk(extent.chunk)
            && chunk.refs() == u64::from(chunk.refs_from(LinkState::Snapshot))
        {
            let count = seen.remove(&extent.chunk).unwrap_or(0) + 1;
            if count == chunk.refs() {
                bytes += u64::from(chunk.length);
            } else if seen.len() < SHARED_CHUNKS_MAX {
                seen.insert(extent.chunk, count);
            }
        }
    }
    bytes
}
