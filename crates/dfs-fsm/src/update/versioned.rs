//! Changes versioned records (inodes, directory entries, links and extents), and preserves the old
//! versions that snapshots contain. `query::history` describes the scheme.

use prost::Message;

use crate::{
    core_state::CoreState,
    kv::{Key, RawBytes, TableId, TableSchema, TableValue, Tables, encode_key},
    query::history::{self, ReferencesField, SnapshotEpochField},
    records::{ChangeEvent, ChangeKey, HistoryScope, change_index},
};

/// Whether the previous version of a changed record is kept in the history, the table of the old
/// versions that snapshots need.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OldVersion {
    Dropped,
    Preserved,
}

/// Adds or replaces a record.
pub(super) fn put<K: Key, V: TableValue>(
    state: &mut CoreState,
    table: TableSchema<K, V>,
    scope: HistoryScope,
    key: &K,
    value: &V,
) {
    let key = encode_key(key);
    preserve(state, scope, table.id(), &key);
    let epoch = SnapshotEpochField {
        written_in: state.subvolumes().snapshot_epoch().0,
    };
    // Concatenated protobuf messages are one message with the fields of both.
    let mut value = value.encode();
    value.extend(epoch.encode_to_vec());
    state
        .tables_mut()
        .set_raw(table.id(), &key, Some(value.into()));
}

/// Lists a record that was just added in the change index, if there are snapshots to compare with.
pub(super) fn note_added<K: Key, V: TableValue>(
    state: &mut CoreState,
    table: TableSchema<K, V>,
    scope: HistoryScope,
    key: &K,
) {
    let epoch = state.subvolumes().snapshot_epoch();
    for subvolume in state.subvolumes().with_snapshots_of(scope.subvolume) {
        let change = ChangeKey::new(
            subvolume,
            epoch,
            ChangeEvent::Added,
            table.id(),
            &encode_key(key),
        );
        change_index::insert(state.tables_mut(), &change, epoch);
    }
}

/// Deletes a record.
pub(super) fn delete<K: Key, V: TableValue>(
    state: &mut CoreState,
    table: TableSchema<K, V>,
    scope: HistoryScope,
    key: &K,
) -> OldVersion {
    let key = encode_key(key);
    let old = preserve(state, scope, table.id(), &key);
    state.tables_mut().set_raw(table.id(), &key, None);
    old
}

/// Copies the current version of a record to the history if a snapshot contains it.
fn preserve(state: &mut CoreState, scope: HistoryScope, table: TableId, key: &[u8]) -> OldVersion {
    let subvolumes = state.subvolumes().with_snapshots_of(scope.subvolume);
    if subvolumes.is_empty() {
        return OldVersion::Dropped;
    }
    let Some(value) = state.tables().get_raw(table, key) else {
        return OldVersion::Dropped;
    };
    let since = history::epoch_of(state.tables(), table, &value);
    let until = scope.until.unwrap_or(state.subvolumes().snapshot_epoch());
    let mut references = 0;
    for subvolume in subvolumes {
        let snapshot = state
            .subvolumes()
            .first_snapshot_in(subvolume, since..until);
        if snapshot.is_some() {
            let change = ChangeKey::new(subvolume, until, ChangeEvent::Retired, table, key);
            change_index::insert(state.tables_mut(), &change, since);
            references += 1;
        } else {
            change_index::forget_addition(state.tables_mut(), subvolume, since, table, key);
        }
    }
    let value = match references {
        0 => return OldVersion::Dropped,
        1 => value,
        _ => with_references(&value, references),
    };
    let key = history::history_key(table, key, until);
    state
        .tables_mut()
        .set_raw(TableId::History, &key, Some(value));
    OldVersion::Preserved
}

/// Drops the reference of one subvolume to the version that was retired by `change`, and deletes
/// the version if that was the last reference.
pub(crate) fn release(tables: &mut Tables, change: &ChangeKey) -> OldVersion {
    let value = history::retired_value(tables, change);
    let key = history::history_key(change.table, &change.key, change.epoch);
    let references = history::references_of(tables, &value);
    if references <= 1 {
        tables.set_raw(TableId::History, &key, None);
        return OldVersion::Dropped;
    }
    let value = with_references(&value, references - 1);
    tables.set_raw(TableId::History, &key, Some(value));
    OldVersion::Preserved
}

fn with_references(value: &[u8], references: u32) -> RawBytes {
    let field = ReferencesField {
        references: Some(references),
    };
    [value, &field.encode_to_vec()].concat().into()
}
