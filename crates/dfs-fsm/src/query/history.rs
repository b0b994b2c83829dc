//! Versioned records: inodes, directory entries, links and extents.
//!
//! An *epoch* is the period between two consecutive snapshots in the cluster. The id of a snapshot
//! is the epoch that it ends. The tables hold only the current version of each record, with the
//! epoch in which it was written. Before a record is changed or deleted, it is *retired*: copied to
//! the `History` table, if a snapshot contains it:
//!
//! ```text
//!   epoch        1     2     3     4     5
//!   snapshots          ▲           ▲
//!   record       ├─ a ───────┼─ b ─┼─ c ──►     history: a, for the epochs 1..3
//!                                               b is dropped, because no snapshot is in 3..4
//! ```
//!
//! Taking a snapshot therefore only starts a new epoch, and reading the current tree never involves
//! the history. The epochs in which a version was written and retired work like the birth times in
//! the block pointers of ZFS, and like its deadlists.

use std::{
    cmp::Ordering,
    ops::{Bound, Range},
};

use dfs_types::SnapshotId;
use prost::Message;

use crate::{
    core_state::CoreState,
    kv::{
        Direction, Key, KeyBuffer, RawBytes, TableId, TableSchema, TableValue, Tables, encode_key,
        prefix_range,
    },
    records::ChangeKey,
};

/// The field that is appended to every versioned record.
#[derive(Message)]
pub(crate) struct SnapshotEpochField {
    #[prost(uint32, tag = "15")]
    pub(crate) written_in: u32,
}

/// The protobuf field that holds the reference count of a version in the history. It is appended to
/// the stored bytes again whenever the count changes, and decoding uses its last occurrence.
#[derive(Message)]
pub(crate) struct ReferencesField {
    /// The number of entries that the version has in the change index, if that is not 1.
    #[prost(uint32, optional, tag = "31")]
    pub(crate) references: Option<u32>,
}

/// A record in the history.
pub(crate) struct HistoricRecord<K, V> {
    pub(crate) key: K,
    pub(crate) value: V,
    /// The epochs at whose end it was the current version.
    pub(crate) epochs: Range<SnapshotId>,
}

/// The epoch in which the current version of a record was written.
pub(crate) fn written_in<K: Key, V: TableValue>(
    tables: &Tables,
    table: TableSchema<K, V>,
    key: &K,
) -> Option<SnapshotId> {
    let value = tables.get_raw(table.id(), &encode_key(key))?;
    Some(epoch_of(tables, table.id(), &value))
}

/// Whether the history has any version of a record.
pub(crate) fn has_old_version<K: Key, V: TableValue>(
    state: &CoreState,
    table: TableSchema<K, V>,
    key: &K,
) -> bool {
    let has_history = state.subvolumes().has_any_snapshot() || state.subvolumes().is_reclaiming();
    has_history
        && scan(state.tables(), table, &encode_key(key), Bound::Unbounded)
            .next()
            .is_some()
}

/// The version that was retired by `change`, which must be about `table`.
pub(crate) fn retired<K: Key, V: TableValue>(
    tables: &Tables,
    table: TableSchema<K, V>,
    change: &ChangeKey,
) -> (K, V) {
    let value = retired_value(tables, change);
    (
        tables.decode_key(table.id(), &change.key),
        tables.decode_value(table.id(), &value),
    )
}

/// The stored bytes of the version that was retired by `change`.
pub(crate) fn retired_value(tables: &Tables, change: &ChangeKey) -> RawBytes {
    let key = history_key(change.table, &change.key, change.epoch);
    tables.get_raw(TableId::History, &key).unwrap_or_else(|| {
        tables.invalid(
            TableId::ChangeIndex,
            "a retired record is not in the history",
        )
    })
}

/// The number of subvolumes that keep a version in the history, given its stored bytes.
pub(crate) fn references_of(tables: &Tables, value: &[u8]) -> u32 {
    match ReferencesField::decode(value) {
        Ok(field) => field.references.unwrap_or(1),
        Err(_) => tables.invalid(TableId::History, "a reference count cannot be decoded"),
    }
}

/// The version of a record at the end of `epoch`, and the epoch in which it was written. The result
/// is only meaningful if the snapshot with the id `epoch` exists and covers the record's subvolume,
/// or if `epoch` is the current one.
pub(super) fn version_at<K: Key, V: TableValue>(
    tables: &Tables,
    table: TableSchema<K, V>,
    epoch: SnapshotId,
    key: &K,
) -> Option<(V, SnapshotId)> {
    let key = encode_key(key);
    if let Some(value) = tables.get_raw(table.id(), &key) {
        let since = epoch_of(tables, table.id(), &value);
        if since <= epoch {
            return Some((tables.decode_value(table.id(), &value), since));
        }
    }
    let start = Bound::Excluded(history_key(table.id(), &key, epoch));
    let old = scan(tables, table, &key, start).next()?;
    old.epochs
        .contains(&epoch)
        .then_some((old.value, old.epochs.start))
}

/// The version of a record that a snapshot contains.
pub(super) fn get_at<K: Key, V: TableValue>(
    tables: &Tables,
    table: TableSchema<K, V>,
    snapshot: SnapshotId,
    key: &K,
) -> Option<V> {
    version_at(tables, table, snapshot, key).map(|(value, _)| value)
}

/// The version of a record that a snapshot contains, or else the last earlier version that the
/// history still has.
pub(super) fn last_until<K: Key, V: TableValue>(
    tables: &Tables,
    table: TableSchema<K, V>,
    snapshot: SnapshotId,
    key: &K,
) -> Option<V> {
    get_at(tables, table, snapshot, key).or_else(|| {
        let versions = scan(tables, table, &encode_key(key), Bound::Unbounded);
        let last = versions
            .take_while(|old| old.epochs.start <= snapshot)
            .last();
        last.map(|old| old.value)
    })
}

/// The records of a snapshot whose keys start with `prefix`, from `start` (inclusive) on. The scan
/// has to pass over all other versions in that range too.
pub(super) fn scan_at<K: Key + Ord + Send, V: TableValue + Send, P: Key>(
    tables: &Tables,
    table: TableSchema<K, V>,
    snapshot: SnapshotId,
    prefix: &P,
    start: &K,
) -> impl Iterator<Item = (K, V)> + Send + use<K, V, P> {
    let prefix = encode_key(prefix);
    let start = encode_key(start);
    let history_start = Bound::Included(history_key(table.id(), &start, SnapshotId(0)));
    let mut historic = scan(tables, table, &prefix, history_start)
        .filter(move |old| old.epochs.contains(&snapshot))
        .map(|old| (old.key, old.value))
        .peekable();
    let range = prefix_range(&prefix, Bound::Included(start));
    let records = tables.scan_raw(table.id(), range, Direction::Ascending);
    let tables = tables.clone();
    let mut current = records
        .filter_map(move |(key, value)| {
            (epoch_of(&tables, table.id(), &value) <= snapshot).then(|| {
                (
                    tables.decode_key::<K>(table.id(), &key),
                    tables.decode_value(table.id(), &value),
                )
            })
        })
        .peekable();
    // The epochs of the versions of one key are disjoint, so no key is in both iterators.
    std::iter::from_fn(move || match (current.peek(), historic.peek()) {
        (Some((a, _)), Some((b, _))) if a.cmp(b) == Ordering::Greater => historic.next(),
        (Some(_), _) => current.next(),
        (None, _) => historic.next(),
    })
}

/// The whole history of a table.
pub(crate) fn all<K: Key, V: TableValue>(
    tables: &Tables,
    table: TableSchema<K, V>,
) -> impl Iterator<Item = HistoricRecord<K, V>> + use<K, V> {
    scan(tables, table, &[], Bound::Unbounded)
}

/// The history of the keys that start with `prefix`. It begins at the version of `key` that was
/// retired in the epoch `until`.
pub(crate) fn starting_from<K: Key, V: TableValue, P: Key>(
    tables: &Tables,
    table: TableSchema<K, V>,
    prefix: &P,
    key: &K,
    until: SnapshotId,
) -> impl Iterator<Item = HistoricRecord<K, V>> + use<K, V, P> {
    let start = Bound::Included(history_key(table.id(), &encode_key(key), until));
    scan(tables, table, &encode_key(prefix), start)
}

/// The history of the keys that start with `prefix`. `start` is a key of the history.
fn scan<K: Key, V: TableValue>(
    tables: &Tables,
    table: TableSchema<K, V>,
    prefix: &[u8],
    start: Bound<KeyBuffer>,
) -> impl Iterator<Item = HistoricRecord<K, V>> + use<K, V> {
    let prefix = [&[table.id() as u8], prefix].concat();
    let records = tables.scan_raw(
        TableId::History,
        prefix_range(&prefix, start),
        Direction::Ascending,
    );
    let tables = tables.clone();
    records.map(move |(key, value): (RawBytes, RawBytes)| {
        let (_, key, until): (u8, K, SnapshotId) = tables.decode_key(TableId::History, &key);
        HistoricRecord {
            key,
            value: tables.decode_value(TableId::History, &value),
            epochs: epoch_of(&tables, TableId::History, &value)..until,
        }
    })
}

/// The history's keys are (table, key, the epoch in which the version was retired).
pub(crate) fn history_key(table: TableId, key: &[u8], until: SnapshotId) -> KeyBuffer {
    let mut out = encode_key(&(table as u8));
    out.extend_from_slice_copy(key);
    until.encode(&mut out);
    out
}

pub(crate) fn epoch_of(tables: &Tables, table: TableId, value: &[u8]) -> SnapshotId {
    match SnapshotEpochField::decode(value) {
        Ok(field) => SnapshotId(field.written_in),
        Err(_) => tables.invalid(table, "the snapshot epoch of a record cannot be decoded"),
    }
}
