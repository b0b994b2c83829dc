//! The interface between the state machine and a store.

use std::{fmt, ops::Bound, sync::Arc};

use imbl::OrdMap;

use super::{fault::StoreFault, overlay_key::OverlayKey, table::TableId};

/// An encoded key or value.
pub type RawBytes = Arc<[u8]>;
/// An encoded key with its value.
pub type RawRecord = (RawBytes, RawBytes);
/// A range of encoded keys. The start is not greater than the end.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The order of a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// From the start of the range.
    Ascending,
    /// From the end of the range.
    Descending,
}

/// An immutable view of the ordered tables of a store, such as a read transaction. Keys compare
/// bytewise, and a table that was never written is empty.
pub trait StoreView: fmt::Debug + Send + Sync {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// The store cannot be read.
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<RawBytes>, StoreFault>;

    /// Returns the first `limit` records of `range` in `direction`, or all if there are fewer.
    ///
    /// # Errors
    /// The store cannot be read.
    fn scan(
        &self,
        table: TableId,
        range: KeyRange<'_>,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<RawRecord>, StoreFault>;

    /// Called with every fault before it is raised, including records that cannot be decoded.
    fn report(&self, fault: &StoreFault);
}

/// Changes to the tables, which a store writes in one transaction. Cloning is O(1).
#[derive(Clone, Default)]
pub struct WriteBatch {
    /// `None` deletes the key.
    pub(super) changes: OrdMap<OverlayKey, Option<RawBytes>>,
    bytes: usize,
}

/// Omits the records, some of which contain private keys.
impl fmt::Debug for WriteBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WriteBatch({} changes)", self.len())
    }
}

impl WriteBatch {
    /// The memory that a change needs in addition to its key and value: a slot in a half-full tree
    /// node, and the reference counts of the value.
    const CHANGE_OVERHEAD_BYTES: usize = 128;

    /// The changes, sorted by table and key. A value of `None` deletes the key.
    pub fn iter(&self) -> impl Iterator<Item = (TableId, &[u8], Option<&[u8]>)> {
        self.changes.iter().map(|(key, value)| {
            let table = TableId::from_repr(key[0]).expect("keys start with the id of a table");
            (table, &key[1..], value.as_deref())
        })
    }

    /// The number of changed keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether nothing has changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// An estimate of the memory that the batch occupies, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn insert(&mut self, key: OverlayKey, value: Option<RawBytes>) {
        let key_bytes = key.len() + Self::CHANGE_OVERHEAD_BYTES;
        self.bytes += value.as_ref().map_or(0, |value| value.len());
        match self.changes.insert(key, value) {
            Some(replaced) => self.bytes -= replaced.map_or(0, |value| value.len()),
            None => self.bytes += key_bytes,
        }
    }
}
