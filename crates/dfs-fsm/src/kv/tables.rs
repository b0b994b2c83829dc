//! Typed access to the key-value tables of the state machine.
//!
//! Changes stay in memory until a *checkpoint* writes them to the store on disk. A read therefore
//! searches four layers, newest first: `pending`, `overlay` and `frozen`, which are persistent
//! B-trees in memory, and `base`, which is the store. In the in-memory layers, a deleted record is
//! a *tombstone*, which hides the key in the older layers.
//!
//! A checkpoint begins with [`Tables::freeze`], which moves the changes to `frozen`. The caller
//! writes them to the store while commands continue, and then calls [`Tables::rebase`].
//!
//! While a batch of commands is applied, every access is also *metered*: counted against the work
//! budget of the current command.

use std::{cmp::Ordering, collections::VecDeque, ops::Bound, sync::Arc};

use imbl::OrdMap;

use super::{
    fault::StoreFault,
    key::{Key, KeyBuffer},
    meter::WorkMeter,
    overlay_key::OverlayKey,
    store::{Direction, KeyRange, RawBytes, RawRecord, StoreView, WriteBatch},
    table::{TableId, TableSchema, TableValue},
};

/// A scan first fetches this many records from each layer, because most scans need only one.
const FETCH_MIN: usize = 2;
/// Each further fetch is larger, up to this many records.
const FETCH_MAX: usize = 256;
/// A scan tells the meter about each run of at least this many consecutive tombstones, so that
/// later scans of the batch can jump over the run. Shorter runs are not worth remembering.
const TOMBSTONE_RUN_MIN: usize = 8;

/// All tables as of one instant. Cloning is O(1), and a change does not affect other clones.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    /// Counts the accessed records. It exists while a batch is being applied, and in the clones on
    /// which `MetaState::read_metered` and `MetaState::prefetch` work.
    meter: Option<Arc<WorkMeter>>,
    pending: WriteBatch,
    overlay: WriteBatch,
    frozen: WriteBatch,
    base: Arc<dyn StoreView>,
}

impl Tables {
    pub(crate) fn new(base: Arc<dyn StoreView>) -> Self {
        Self {
            meter: None,
            pending: WriteBatch::default(),
            overlay: WriteBatch::default(),
            frozen: WriteBatch::default(),
            base,
        }
    }

    // Metering

    /// Starts metering. While metering is on, changes go to the `pending` layer, where they stay
    /// until [`Tables::merge_pending`].
    pub(crate) fn begin_batch(&mut self) {
        self.meter = Some(Arc::default());
    }

    /// Starts a command of the batch. Once it has accessed more than `limit` records, the access
    /// unwinds to [`catch_overrun`](super::catch_overrun).
    pub(crate) fn begin_command(&self, limit: u64) {
        let meter = self.meter.as_ref().expect("a batch has begun");
        meter.restart(limit);
    }

    /// The number of records that the current command has accessed.
    pub(crate) fn work(&self) -> u64 {
        self.meter.as_ref().map_or(0, |meter| meter.records())
    }

    pub(crate) fn end_batch(&mut self) {
        self.meter = None;
    }

    /// Moves the changes of the last batch from `pending` into `overlay`. The B-tree nodes of
    /// `overlay` that other clones of the tables share are copied before they are changed.
    pub(crate) fn merge_pending(&mut self) {
        for (key, value) in std::mem::take(&mut self.pending).changes {
            self.overlay.insert(key, value);
        }
    }

    fn charge(&self, key: &[u8], value: Option<&RawBytes>) {
        if let Some(meter) = &self.meter {
            meter.charge(key.len() + value.map_or(0, |value| value.len()));
        }
    }

    // Records

    pub(crate) fn get<K: Key, V: TableValue>(
        &self,
        table: TableSchema<K, V>,
        key: &K,
    ) -> Option<V> {
        let value = self.get_raw(table.id(), &encode_key(key))?;
        Some(self.decode_value(table.id(), &value))
    }

    pub(crate) fn contains<K: Key, V: TableValue>(
        &self,
        table: TableSchema<K, V>,
        key: &K,
    ) -> bool {
        self.get_raw(table.id(), &encode_key(key)).is_some()
    }

    pub(crate) fn put<K: Key, V: TableValue>(
        &mut self,
        table: TableSchema<K, V>,
        key: &K,
        value: &V,
    ) {
        self.set_raw(table.id(), &encode_key(key), Some(value.encode().into()));
    }

    /// Deletes a record if it exists. It does not read the store.
    pub(crate) fn delete<K: Key, V: TableValue>(&mut self, table: TableSchema<K, V>, key: &K) {
        self.set_raw(table.id(), &encode_key(key), None);
    }

    /// The records whose key starts with `prefix` and does not precede the bound `start`, in
    /// ascending order. The prefix is the first components of the key, or `()`. The iterator is not
    /// affected by later changes.
    pub(crate) fn scan<K: Key, V: TableValue>(
        &self,
        table: TableSchema<K, V>,
        prefix: &impl Key,
        start: Bound<&K>,
    ) -> TypedScan<K, V> {
        let range = prefix_range(&encode_key(prefix), start.map(encode_key));
        let scan = self.scan_raw(table.id(), range, Direction::Ascending);
        TypedScan { scan, table }
    }

    /// All records of a table, in ascending order.
    pub(crate) fn all<K: Key, V: TableValue>(&self, table: TableSchema<K, V>) -> TypedScan<K, V> {
        self.scan(table, &(), Bound::Unbounded)
    }

    /// The records between two keys.
    pub(crate) fn range<K: Key, V: TableValue>(
        &self,
        table: TableSchema<K, V>,
        start: Bound<&K>,
        end: Bound<&K>,
        direction: Direction,
    ) -> TypedScan<K, V> {
        let range = (start.map(encode_key), end.map(encode_key));
        let scan = self.scan_raw(table.id(), range, direction);
        TypedScan { scan, table }
    }

    // Tables that are kept in memory

    /// Reads a whole table.
    pub(crate) fn load_map<K: Key + Ord + Clone, V: TableValue + Clone>(
        &self,
        table: TableSchema<K, V>,
    ) -> OrdMap<K, V> {
        self.all(table).collect()
    }

    /// Writes the differences between `saved`, which the table contains, and `current`.
    pub(crate) fn save_map<K: Key + Ord, V: TableValue + PartialEq>(
        &mut self,
        table: TableSchema<K, V>,
        saved: &OrdMap<K, V>,
        current: &OrdMap<K, V>,
    ) {
        if saved.ptr_eq(current) {
            return;
        }
        for key in saved.keys().filter(|key| !current.contains_key(*key)) {
            self.delete(table, key);
        }
        for (key, value) in current {
            if saved.get(key) != Some(value) {
                self.put(table, key, value);
            }
        }
    }

    // Encoded records

    pub(crate) fn get_raw(&self, table: TableId, key: &[u8]) -> Option<RawBytes> {
        let value = self.find(table, key);
        self.charge(key, value.as_ref());
        value
    }

    fn find(&self, table: TableId, key: &[u8]) -> Option<RawBytes> {
        let overlay_key = OverlayKey::new(table, key);
        for layer in [&self.pending, &self.overlay, &self.frozen] {
            if let Some(value) = layer.changes.get(&overlay_key) {
                return value.clone();
            }
        }
        self.base
            .get(table, key)
            .unwrap_or_else(|fault| self.fail(fault))
    }

    /// Replaces a record, or deletes it if `value` is `None`.
    pub(crate) fn set_raw(&mut self, table: TableId, key: &[u8], value: Option<RawBytes>) {
        self.charge(key, value.as_ref());
        let layer = match self.meter {
            Some(_) => &mut self.pending,
            None => {
                // An older change of the key in `pending` would hide the new change in `overlay`.
                self.merge_pending();
                &mut self.overlay
            }
        };
        layer.insert(OverlayKey::new(table, key), value);
    }

    pub(crate) fn scan_raw(
        &self,
        table: TableId,
        range: (Bound<KeyBuffer>, Bound<KeyBuffer>),
        direction: Direction,
    ) -> RawScan {
        // The seek costs as much as a lookup, even if the range is empty.
        self.charge(&[], None);
        let cursor = |layer| LayerCursor {
            layer,
            remaining: Some(range.clone()),
            fetched: VecDeque::new(),
            fetch_size: FETCH_MIN,
        };
        RawScan {
            tables: self.clone(),
            table,
            direction,
            pending: cursor(Layer::Pending),
            cursors: [Layer::Overlay, Layer::Frozen, Layer::Base].map(cursor),
            older: None,
        }
    }

    pub(crate) fn decode_key<K: Key>(&self, table: TableId, mut bytes: &[u8]) -> K {
        match K::decode(&mut bytes) {
            Some(key) if bytes.is_empty() => key,
            Some(_) | None => self.invalid(table, "a key cannot be decoded"),
        }
    }

    pub(crate) fn decode_value<V: TableValue>(&self, table: TableId, bytes: &[u8]) -> V {
        V::decode(bytes).unwrap_or_else(|| self.invalid(table, "a record cannot be decoded"))
    }

    /// Raises a fault because the content of a table is invalid. The store has verified its
    /// checksums, so the disk is not to blame, and all metadata nodes probably have the same
    /// defect. The fault is therefore `Unavailable` and not `Corrupt`: a node sets a corrupt store
    /// aside, and if all nodes did that, none would have a store left.
    pub(crate) fn invalid(&self, table: TableId, problem: &str) -> ! {
        let table = table.name();
        self.fail(StoreFault::Unavailable(format!("table {table}: {problem}")))
    }

    fn fail(&self, fault: StoreFault) -> ! {
        self.base.report(&fault);
        super::fault::raise(fault)
    }

    // Checkpoints

    /// Estimates the memory, in bytes, of the changes that were made since the last
    /// [`Tables::freeze`].
    pub(crate) fn overlay_bytes(&self) -> usize {
        self.pending.memory_bytes() + self.overlay.memory_bytes()
    }

    /// The changes since the last checkpoint began.
    #[cfg(test)]
    pub(crate) fn overlay(&self) -> WriteBatch {
        let mut merged = self.clone();
        merged.merge_pending();
        merged.overlay
    }

    /// Begins a checkpoint: moves all in-memory changes to `frozen`, and returns them for the
    /// caller to write to the store.
    pub(crate) fn freeze(&mut self) -> WriteBatch {
        self.merge_pending();
        let overlay = std::mem::take(&mut self.overlay);
        if self.frozen.is_empty() {
            self.frozen = overlay;
        } else {
            for (key, value) in overlay.changes {
                self.frozen.insert(key, value);
            }
        }
        self.frozen.clone()
    }

    /// Finishes a checkpoint: switches to a view of the store that contains the result of the last
    /// [`Tables::freeze`], and drops `frozen`.
    pub(crate) fn rebase(&mut self, base: Arc<dyn StoreView>) {
        self.frozen = WriteBatch::default();
        self.base = base;
    }
}

/// Encodes a key or a prefix.
pub(crate) fn encode_key(key: &impl Key) -> KeyBuffer {
    let mut out = KeyBuffer::new();
    key.encode(&mut out);
    out
}

fn with_table(table: TableId, key: &[u8]) -> KeyBuffer {
    let mut out = KeyBuffer::with_capacity(key.len() + 1);
    out.push(table as u8);
    out.extend_from_slice_copy(key);
    out
}

/// The range of the encoded keys that start with `prefix` and do not precede the bound `start`.
pub(crate) fn prefix_range(
    prefix: &[u8],
    start: Bound<KeyBuffer>,
) -> (Bound<KeyBuffer>, Bound<KeyBuffer>) {
    let start = match &start {
        Bound::Included(key) | Bound::Excluded(key) if &key[..] >= prefix => start,
        _ => Bound::Included(KeyBuffer::from(prefix)),
    };
    let end = match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        Some(last) => {
            let mut end = KeyBuffer::from(&prefix[..=last]);
            end[last] += 1;
            Bound::Excluded(end)
        }
        None => Bound::Unbounded,
    };
    (start, end)
}

/// An iterator over the decoded records of a range.
pub(crate) struct TypedScan<K, V> {
    scan: RawScan,
    table: TableSchema<K, V>,
}

impl<K: Key, V: TableValue> Iterator for TypedScan<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, value) = self.scan.next()?;
        let tables = &self.scan.tables;
        Some((
            tables.decode_key(self.table.id(), &key),
            tables.decode_value(self.table.id(), &value),
        ))
    }
}

/// An iterator over the encoded records of a range, which merges the layers.
pub(crate) struct RawScan {
    tables: Tables,
    table: TableId,
    direction: Direction,
    pending: LayerCursor,
    /// The layers below `pending`, of which the newest comes first.
    cursors: [LayerCursor; 3],
    /// The next record of `cursors`, if it has been read.
    older: Option<RawRecord>,
}

impl Iterator for RawScan {
    type Item = RawRecord;

    fn next(&mut self) -> Option<RawRecord> {
        loop {
            if self.older.is_none() {
                self.older = self.next_older();
            }
            self.pending
                .refill(&self.tables, self.table, self.direction);
            let order = match (self.pending.fetched.front(), &self.older) {
                (Some((pending, _)), Some((older, _))) => {
                    scan_order(self.direction, pending, older)
                }
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            let (key, value) = match order {
                Ordering::Less => self.pending.fetched.pop_front()?,
                Ordering::Equal => {
                    self.older = None;
                    self.pending.fetched.pop_front()?
                }
                Ordering::Greater => self.older.take().map(|(key, value)| (key, Some(value)))?,
            };
            self.tables.charge(&key, value.as_ref());
            if let Some(value) = value {
                return Some((key, value));
            }
        }
    }
}

impl RawScan {
    /// Returns the next record that existed before the batch.
    fn next_older(&mut self) -> Option<RawRecord> {
        let (first, value) = self.next_older_change()?;
        if let Some(value) = value {
            return Some((first, value));
        }
        let mut last = first.clone();
        let mut tombstones = 1;
        let record = loop {
            match self.next_older_change() {
                None => break None,
                Some((key, Some(value))) => break Some((key, value)),
                Some((key, None)) => last = key,
            }
            tombstones += 1;
            if tombstones >= TOMBSTONE_RUN_MIN
                && let Some(meter) = &self.tables.meter
                && let Some([low, high]) = meter.run_around(self.table, &last)
            {
                last = match self.direction {
                    Direction::Ascending => high,
                    Direction::Descending => low,
                };
                for cursor in &mut self.cursors {
                    cursor.skip_through(&last, self.direction);
                }
            }
        };
        if tombstones >= TOMBSTONE_RUN_MIN
            && let Some(meter) = &self.tables.meter
        {
            match self.direction {
                Direction::Ascending => meter.add_run(self.table, first, last),
                Direction::Descending => meter.add_run(self.table, last, first),
            }
        }
        record
    }

    /// Returns the next record or tombstone of the layers below `pending`.
    fn next_older_change(&mut self) -> Option<(RawBytes, Option<RawBytes>)> {
        for cursor in &mut self.cursors {
            cursor.refill(&self.tables, self.table, self.direction);
        }
        let heads = self
            .cursors
            .iter()
            .filter_map(|cursor| cursor.fetched.front());
        // Of equal keys, `min_by` returns the first, which comes from the newest layer.
        let (key, value) = heads
            .min_by(|(a, _), (b, _)| scan_order(self.direction, a, b))?
            .clone();
        for cursor in &mut self.cursors {
            if cursor.fetched.front().is_some_and(|(head, _)| *head == key) {
                cursor.fetched.pop_front();
            }
        }
        Some((key, value))
    }
}

#[derive(Clone, Copy)]
enum Layer {
    Pending,
    Overlay,
    Frozen,
    Base,
}

/// The position of a scan in one layer.
struct LayerCursor {
    layer: Layer,
    /// The keys that have not been fetched; `None` at the end.
    remaining: Option<(Bound<KeyBuffer>, Bound<KeyBuffer>)>,
    /// A value of `None` hides the key in older layers.
    fetched: VecDeque<(RawBytes, Option<RawBytes>)>,
    fetch_size: usize,
}

impl LayerCursor {
    /// Drops the keys up to and including `last`, which the scan has not passed yet.
    fn skip_through(&mut self, last: &RawBytes, direction: Direction) {
        self.fetched
            .retain(|(key, _)| scan_order(direction, key, last).is_gt());
        if self.fetched.is_empty()
            && let Some((start, end)) = &mut self.remaining
        {
            let position = match direction {
                Direction::Ascending => start,
                Direction::Descending => end,
            };
            *position = Bound::Excluded(KeyBuffer::from(&last[..]));
            self.fetch_size = FETCH_MIN;
        }
    }

    fn refill(&mut self, tables: &Tables, table: TableId, direction: Direction) {
        if !self.fetched.is_empty() {
            return;
        }
        let Some((start, end)) = self.remaining.take() else {
            return;
        };
        let range = (
            start.as_ref().map(|key| &key[..]),
            end.as_ref().map(|key| &key[..]),
        );
        if is_empty_range(range) {
            return;
        }
        let limit = self.fetch_size;
        self.fetched = match self.layer {
            Layer::Pending => fetch_changes(&tables.pending, table, range, direction, limit),
            Layer::Overlay => fetch_changes(&tables.overlay, table, range, direction, limit),
            Layer::Frozen => fetch_changes(&tables.frozen, table, range, direction, limit),
            Layer::Base => tables
                .base
                .scan(table, range, direction, limit)
                .unwrap_or_else(|fault| tables.fail(fault))
                .into_iter()
                .map(|(key, value)| (key, Some(value)))
                .collect(),
        };
        if let Some((last, _)) = self.fetched.get(limit - 1) {
            let last = Bound::Excluded(KeyBuffer::from(&last[..]));
            self.remaining = Some(match direction {
                Direction::Ascending => (last, end),
                Direction::Descending => (start, last),
            });
            self.fetch_size = FETCH_MAX.min(limit * 4);
        }
    }
}

fn scan_order(direction: Direction, a: &[u8], b: &[u8]) -> Ordering {
    match direction {
        Direction::Ascending => a.cmp(b),
        Direction::Descending => b.cmp(a),
    }
}

fn is_empty_range(range: KeyRange<'_>) -> bool {
    match range {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(start), Bound::Included(end)) => start > end,
        (
            Bound::Included(start) | Bound::Excluded(start),
            Bound::Included(end) | Bound::Excluded(end),
        ) => start.cmp(end) != Ordering::Less,
    }
}

fn fetch_changes(
    batch: &WriteBatch,
    table: TableId,
    (start, end): KeyRange<'_>,
    direction: Direction,
    limit: usize,
) -> VecDeque<(RawBytes, Option<RawBytes>)> {
    if batch.is_empty() {
        return VecDeque::new();
    }
    let start = match start {
        Bound::Unbounded => Bound::Included(with_table(table, &[])),
        start => start.map(|key| with_table(table, key)),
    };
    let end = match end {
        Bound::Unbounded => Bound::Excluded(KeyBuffer::from(&[table as u8 + 1])),
        end => end.map(|key| with_table(table, key)),
    };
    let range = (
        start.as_ref().map(|key| &key[..]),
        end.as_ref().map(|key| &key[..]),
    );
    let changes = batch
        .changes
        .range::<KeyRange<'_>, [u8]>(range)
        .map(|(key, value)| (RawBytes::from(&key[1..]), value.clone()));
    match direction {
        Direction::Ascending => changes.take(limit).collect(),
        Direction::Descending => changes.rev().take(limit).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::kv::catch_fault;
    use crate::test_support::MemoryStore;

    const SAMPLE: TableSchema<(u8, u8), u32> = TableSchema::new(TableId::Dentries);

    #[derive(Clone, Debug)]
    enum Step {
        Put((u8, u8), u32),
        Delete((u8, u8)),
        Freeze,
        Write,
    }

    fn key() -> impl Strategy<Value = (u8, u8)> {
        (prop_oneof![Just(0), Just(1), Just(255)], 0..24_u8)
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            20 => (key(), any::<u32>()).prop_map(|(key, value)| Step::Put(key, value)),
            10 => key().prop_map(Step::Delete),
            1 => Just(Step::Freeze),
            1 => Just(Step::Write),
        ]
    }

    proptest! {
        #[test]
        fn layers_behave_like_one_map(
            steps in prop::collection::vec(step(), 0..300),
            start in key(),
            end in key(),
        ) {
            let mut store = MemoryStore::default();
            let mut tables = Tables::new(Arc::new(MemoryStore::default()));
            tables.set_raw(TableId::Inodes, &[255], Some([].into()));
            tables.set_raw(TableId::Links, &[], Some([].into()));
            let mut model = BTreeMap::new();
            let mut frozen = WriteBatch::default();
            for step in steps {
                match step {
                    Step::Put(key, value) => {
                        tables.put(SAMPLE, &key, &value);
                        model.insert(key, value);
                    }
                    Step::Delete(key) => {
                        tables.delete(SAMPLE, &key);
                        model.remove(&key);
                    }
                    Step::Freeze => frozen = tables.freeze(),
                    Step::Write => {
                        store.write(&frozen);
                        tables.rebase(Arc::new(store.clone()));
                    }
                }
            }
            let records: Vec<_> = model.clone().into_iter().collect();
            prop_assert_eq!(tables.get(SAMPLE, &start), model.get(&start).copied());
            prop_assert_eq!(&tables.all(SAMPLE, ).collect::<Vec<_>>(), &records);

            let in_prefix = records.iter().filter(|(key, _)| key.0 == end.0 && *key > start);
            prop_assert!(tables.scan(SAMPLE, &end.0, Bound::Excluded(&start)).eq(in_prefix.copied()));

            let between = records.iter().filter(|(key, _)| (start..end).contains(key));
            let scan = tables.range(SAMPLE,
                Bound::Included(&start),
                Bound::Excluded(&end),
                Direction::Descending,
            );
            prop_assert!(scan.eq(between.rev().copied()));
        }
    }

    proptest! {
        #[test]
        fn work_is_the_same_before_and_after_a_checkpoint(
            kept in prop::collection::btree_set(0..100_u8, 0..6),
            steps in prop::collection::vec((0..4, 0..100_u8, 0..100_u8), 0..40),
        ) {
            let mut store = MemoryStore::default();
            let mut tables = Tables::new(Arc::new(MemoryStore::default()));
            (0..100).for_each(|n| tables.put(SAMPLE, &(0, n), &0));
            store.write(&tables.freeze());
            tables.rebase(Arc::new(store.clone()));
            for n in (0..100).filter(|n| !kept.contains(n)) {
                tables.delete(SAMPLE, &(0, n));
            }
            store.write(&tables.clone().freeze());

            let mut work = Vec::new();
            for mut tables in [tables, Tables::new(Arc::new(store))] {
                let mut model = kept.clone();
                tables.begin_batch();
                tables.begin_command(u64::MAX);
                for &(kind, a, b) in &steps {
                    match kind {
                        0 => {
                            tables.put(SAMPLE, &(0, a), &0);
                            model.insert(a);
                        }
                        1 => {
                            tables.delete(SAMPLE, &(0, a));
                            model.remove(&a);
                        }
                        _ => {
                            let mut expected: Vec<_> = model.range(a..a.max(b)).copied().collect();
                            let direction = if kind == 2 {
                                Direction::Ascending
                            } else {
                                expected.reverse();
                                Direction::Descending
                            };
                            let start = Bound::Included(&(0, a));
                            let scan = tables.range(SAMPLE, start, Bound::Excluded(&(0, b)), direction);
                            prop_assert_eq!(scan.map(|((_, n), _)| n).collect::<Vec<_>>(), expected);
                        }
                    }
                }
                work.push(tables.work());
                tables.end_batch();
                prop_assert!(tables.all(SAMPLE).map(|((_, n), _)| n).eq(model.clone()));
                // The changes of the batch are not merged yet, and must not hide later ones.
                for n in model {
                    tables.delete(SAMPLE, &(0, n));
                }
                prop_assert_eq!(tables.all(SAMPLE).count(), 0);
            }
            prop_assert_eq!(work[0], work[1]);
        }
    }

    #[test]
    fn undecodable_record_raises_a_fault() {
        let mut store = MemoryStore::default();
        store.insert(SAMPLE.id(), &[1, 2], &[0xff]);
        let tables = Tables::new(Arc::new(store));
        let fault = catch_fault(|| tables.get(SAMPLE, &(1, 2))).unwrap_err();
        assert_eq!(
            fault.to_string(),
            "cannot read the store: table dentries: a record cannot be decoded"
        );
    }
}
