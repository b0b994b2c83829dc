//! Changes versioned records, and preserves the old versions that snapshots contain. `query::history`
//! describes the scheme.

use prost::Message;

use crate::{
    core_state::CoreState,
    kv::{Key, TableId, TableSchema, TableValue, Tables, encode_key},
    query::history::{self, EpochField},
    records::{ChangeEvent, ChangeKey, HistoryScope, change_index},
};

/// Whether a change has copied the previous version of a record to the history.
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
    let epoch = EpochField {
        written_in: state.subvolumes().epoch().0,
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
    if state.subvolumes().has_snapshots(scope.subvolume) {
        let epoch = state.subvolumes().epoch();
        let change = ChangeKey::new(
            scope.subvolume,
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
    let subvolume = scope.subvolume;
    if !state.subvolumes().has_snapshots(subvolume) {
        return OldVersion::Dropped;
    }
    let Some(value) = state.tables().get_raw(table, key) else {
        return OldVersion::Dropped;
    };
    let since = history::epoch_of(state.tables(), table, &value);
    let until = scope.until.unwrap_or(state.subvolumes().epoch());
    if state
        .subvolumes()
        .first_snapshot_in(subvolume, since..until)
        .is_none()
    {
        change_index::forget_addition(state.tables_mut(), subvolume, since, table, key);
        return OldVersion::Dropped;
    }
    let tables = state.tables_mut();
    tables.set_raw(
        TableId::History,
        &history::history_key(table, key, until),
        Some(value),
    );
    let change = ChangeKey::new(subvolume, until, ChangeEvent::Retired, table, key);
    change_index::insert(tables, &change, since);
    OldVersion::Preserved
}

/// Deletes the version that was retired by `change`.
pub(crate) fn forget(tables: &mut Tables, change: &ChangeKey) {
    let key = history::history_key(change.table, &change.key, change.epoch);
    tables.set_raw(TableId::History, &key, None);
}
