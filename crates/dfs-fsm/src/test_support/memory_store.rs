//! A store in memory.

use std::{collections::BTreeMap, ops::Bound};

use imbl::OrdMap;

use crate::kv::{
    Direction, KeyRange, RawBytes, RawRecord, StoreFault, StoreView, TableId, WriteBatch,
};

/// A store that is not durable. A clone is an independent view.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    tables: BTreeMap<TableId, OrdMap<RawBytes, RawBytes>>,
}

impl MemoryStore {
    /// Applies a batch.
    pub fn write(&mut self, batch: &WriteBatch) {
        for (table, key, value) in batch.iter() {
            match value {
                Some(value) => self.insert(table, key, value),
                None => drop(self.tables.entry(table).or_default().remove(key)),
            }
        }
    }

    /// Adds or replaces one record.
    pub fn insert(&mut self, table: TableId, key: &[u8], value: &[u8]) {
        let records = self.tables.entry(table).or_default();
        records.insert(key.into(), value.into());
    }
}

impl StoreView for MemoryStore {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<RawBytes>, StoreFault> {
        let records = self.tables.get(&table);
        Ok(records.and_then(|records| records.get(key).cloned()))
    }

    fn scan(
        &self,
        table: TableId,
        range: KeyRange<'_>,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<RawRecord>, StoreFault> {
        let Some(records) = self.tables.get(&table) else {
            return Ok(Vec::new());
        };
        let records = records
            .range::<(Bound<&[u8]>, Bound<&[u8]>), [u8]>(range)
            .map(|(key, value)| (key.clone(), value.clone()));
        Ok(match direction {
            Direction::Ascending => records.take(limit).collect(),
            Direction::Descending => records.rev().take(limit).collect(),
        })
    }

    fn report(&self, _: &StoreFault) {}
}
