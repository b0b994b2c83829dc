//! Frees the records and chunks that only deleted snapshots needed.
//!
//! When a record that a snapshot contains is changed or deleted, its old version is *retired* to
//! the history (see `query::history`). The *change index* lists the retired versions of each
//! subvolume in order of time. A version that a snapshot contains, and that the next snapshot does
//! not, was retired between the two. Deleting a snapshot therefore queues a scan of that part of
//! the change index. The scan drops every entry that no remaining snapshot of the subvolume needs,
//! so the order of the deletions does not matter. A version has one entry for each subvolume that
//! needs it, and is deleted with the last of them.

use std::collections::BTreeMap;

use dfs_types::{ChunkId, SnapshotId, SubvolumeId};

use crate::{
    core_state::CoreState,
    error::ApplyError,
    kv::TableId,
    query::history,
    records::{CHANGE_INDEX, ChangeEvent, ChangeKey, EXTENTS, FileExtent, LinkState, change_index},
    update::{
        refcount::{self, RefcountChanges},
        versioned::{self, OldVersion},
    },
};

/// [`exclusive_bytes`] tracks at most this many chunks that have several references.
const SHARED_CHUNKS_MAX: usize = 100_000;

/// Visits a bounded number of changes.
///
/// # Errors
/// Garbage collection is halted.
pub(super) fn step(state: &mut CoreState) -> Result<(), ApplyError> {
    state.chunks().check_gc_running()?;
    let mut budget = state.limits().step;
    let mut references = RefcountChanges::default();
    while budget > 0
        && let Some((deleted, task)) = state.subvolumes().next_reclaim()
    {
        let mut task = task.clone();
        let mut changes = task.remaining(state.tables(), deleted);
        for (change, written_in) in changes.by_ref().take(budget) {
            drop_if_unneeded(state, &change, written_in, &mut references);
            task.mark_visited(&change);
            budget -= 1;
        }
        let remaining = changes.next().map(|_| task);
        state.subvolumes_mut().advance_reclaim(deleted, remaining);
    }
    refcount::apply(state, references, SubvolumeId::NONE);
    Ok(())
}

fn drop_if_unneeded(
    state: &mut CoreState,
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
        .subvolumes()
        .first_snapshot_in(subvolume, needed_in)
        .is_some()
    {
        return;
    }
    let extent = retired_extent(state, change);
    let tables = state.tables_mut();
    tables.delete(CHANGE_INDEX, change);
    if change.event == ChangeEvent::Retired {
        if versioned::release(tables, change) == OldVersion::Dropped
            && let Some(extent) = extent
        {
            references.remove(extent, LinkState::Snapshot);
        }
        change_index::forget_addition(tables, subvolume, written_in, change.table, &change.key);
    }
}

fn retired_extent(state: &CoreState, change: &ChangeKey) -> Option<FileExtent> {
    (change.event == ChangeEvent::Retired && change.table == TableId::Extents).then(|| {
        let ((_, offset), data) = history::retired(state.tables(), EXTENTS, change);
        data.at(offset)
    })
}

/// The bytes of the chunks that only the snapshot `id` references. It is a lower bound if more than
/// [`SHARED_CHUNKS_MAX`] of these chunks have several references.
pub(crate) fn exclusive_bytes(state: &CoreState, id: SnapshotId) -> u64 {
    let Some(subvolume) = state
        .subvolumes()
        .snapshot(id)
        .map(|snapshot| snapshot.subvolume)
    else {
        return 0;
    };
    let end = state.subvolumes().end_of(subvolume, id);
    let mut seen: BTreeMap<ChunkId, u64> = BTreeMap::new();
    let mut bytes = 0;
    let tables = state.tables();
    for (change, written_in) in change_index::scan(tables, &ChangeKey::after(subvolume, id), end) {
        let oldest = state
            .subvolumes()
            .first_snapshot_in(subvolume, written_in..change.epoch);
        if oldest == Some(id)
            && let Some(extent) = retired_extent(state, &change)
            && history::references_of(tables, &history::retired_value(tables, &change)) == 1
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
