//! Invariants of the history and of the change index.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
};

use dfs_types::{SnapshotId, SubvolumeId};

use super::{tree::CurrentTree, violations::Violations};
use crate::{
    core_state::CoreState,
    kv::{Direction, Key, TableId, TableSchema, TableValue, encode_key},
    query::history,
    records::{CHANGE_INDEX, ChangeEvent, ChangeKey, DENTRIES, EXTENTS, INODES, LINKS},
};

/// The epoch in which each version in the history was written, by its table, its encoded key and
/// the epoch in which it was retired.
type RetiredVersions = BTreeMap<(TableId, Vec<u8>, SnapshotId), SnapshotId>;

pub(super) fn check(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    let mut retired = RetiredVersions::new();
    read_versions(state, INODES, &mut retired, violations);
    read_versions(state, DENTRIES, &mut retired, violations);
    read_versions(state, LINKS, &mut retired, violations);
    read_versions(state, EXTENTS, &mut retired, violations);
    let everything = (Bound::Unbounded, Bound::Unbounded);
    let records = state
        .tables()
        .scan_raw(TableId::History, everything, Direction::Ascending);
    violations.require_eq(
        format_args!("records in the history"),
        records.count(),
        retired.len(),
    );

    let index = state.tables().all(CHANGE_INDEX);
    let index: BTreeMap<_, _> = index
        .map(|(change, since)| (change, SnapshotId(since)))
        .collect();
    check_retirements(state, &index, &retired, violations);
    check_additions(state, tree, &index, violations);
}

/// Reads the history of a table. The epochs of the versions of a key are disjoint and not empty.
fn read_versions<K: Key, V: TableValue>(
    state: &CoreState,
    table: TableSchema<K, V>,
    retired: &mut RetiredVersions,
    violations: &mut Violations,
) {
    let mut previous: Option<(Vec<u8>, SnapshotId)> = None;
    for old in history::all(state.tables(), table) {
        let key = encode_key(&old.key).to_vec();
        let Range { start, end } = old.epochs;
        let current = history::written_in(state.tables(), table, &old.key);
        let is_valid = start < end
            && end <= current.unwrap_or(state.subvolumes().snapshot_epoch())
            && previous.is_none_or(|(other, until)| other != key || until <= start);
        violations.require(is_valid, || {
            let table = table.id().name();
            format!("{table} {key:02x?}: the epochs {start}..{end} are empty or overlap others")
        });
        previous = Some((key.clone(), end));
        retired.insert((table.id(), key, end), start);
    }
}

/// The index lists every version in the history as often as its count says. A snapshot needs each
/// entry, or a pending reclaim will visit it.
fn check_retirements(
    state: &CoreState,
    index: &BTreeMap<ChangeKey, SnapshotId>,
    retired: &RetiredVersions,
    violations: &mut Violations,
) {
    let mut references: BTreeMap<_, u32> = retired.keys().map(|key| (key.clone(), 0)).collect();
    for (change, since) in index {
        if change.event != ChangeEvent::Retired {
            continue;
        }
        let version = (change.table, change.key.clone(), change.epoch);
        let found = retired.get(&version).copied();
        references.entry(version).and_modify(|count| *count += 1);
        violations.require_eq(
            format_args!("first epoch of {change:?}"),
            Some(*since),
            found,
        );
        let is_needed = has_snapshot_in(state, change.subvolume, *since..change.epoch);
        violations.require(is_needed || will_be_reclaimed(state, change), || {
            format!("{change:?} has leaked: no snapshot needs it, and no reclaim will visit it")
        });
    }
    let tables = state.tables();
    for ((table, key, until), found) in references {
        let value = tables.get_raw(TableId::History, &history::history_key(table, &key, until));
        violations.require_eq(
            format_args!("index entries of {} {key:02x?} until {until}", table.name()),
            value.map(|value| history::references_of(tables, &value)),
            Some(found),
        );
    }
}

/// The index lists the addition of every version of a directory entry that is newer than a
/// snapshot. A pending reclaim will visit all other additions.
fn check_additions(
    state: &CoreState,
    tree: &CurrentTree,
    index: &BTreeMap<ChangeKey, SnapshotId>,
    violations: &mut Violations,
) {
    let mut expected = BTreeMap::new();
    let mut note_version = |subvolume, since, key: &[u8]| {
        if has_snapshot_in(state, subvolume, SnapshotId(0)..since) {
            let change = ChangeKey::new(subvolume, since, ChangeEvent::Added, DENTRIES.id(), key);
            expected.insert(change, since);
        }
    };
    for (change, since) in index {
        if change.event == ChangeEvent::Retired && change.table == DENTRIES.id() {
            note_version(change.subvolume, *since, &change.key);
        }
    }
    for (entry, _) in &tree.dentries {
        if state.subvolumes().has_any_snapshot()
            && let Some(dir) = tree.inodes.get(&entry.parent)
            && let Some(since) = history::written_in(state.tables(), DENTRIES, entry)
        {
            for subvolume in state.subvolumes().lineage(dir.subvolume) {
                note_version(subvolume.id, since, &encode_key(entry));
            }
        }
    }
    for (change, since) in index {
        if change.event == ChangeEvent::Added {
            let is_needed = expected.remove(change) == Some(*since);
            violations.require(is_needed || will_be_reclaimed(state, change), || {
                format!("{change:?} has leaked: no diff needs it, and no reclaim will visit it")
            });
        }
    }
    violations.require(expected.is_empty(), || {
        format!("the change index lacks the additions {expected:?}")
    });
}

fn has_snapshot_in(state: &CoreState, id: SubvolumeId, epochs: Range<SnapshotId>) -> bool {
    state
        .subvolumes()
        .snapshots(id)
        .any(|snapshot| epochs.contains(&snapshot.id))
}

fn will_be_reclaimed(state: &CoreState, change: &ChangeKey) -> bool {
    let mut reclaims = state.subvolumes().reclaims();
    reclaims.any(|(deleted, task)| task.will_visit(state.tables(), deleted, change))
}
