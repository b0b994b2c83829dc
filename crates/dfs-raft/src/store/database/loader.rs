//! Builds a new store from a sorted stream of records, with bounded memory.

use std::path::{Path, PathBuf};

use dfs_fsm::kv::TableId;

use super::{DatabaseError, MetaDatabase};

/// Memory for the records of one transaction, in bytes.
const TRANSACTION_BYTES: usize = 8 << 20;
/// Memory that a buffered record needs in addition to its key and value, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 80;
/// Cache size during a load. A load only appends, so it needs little cache, and the store that it
/// will replace is still using the configured amount.
const LOAD_CACHE_BYTES: usize = 16 << 20;

/// A bulk load. Every error is final, and the caller deletes the file.
#[derive(Debug)]
pub(crate) struct DatabaseLoader {
    path: PathBuf,
    database: MetaDatabase,
    /// The cache size of the finished store.
    cache_bytes: usize,
    /// Records that are not committed yet. Only empty before the first record.
    records: Vec<(TableId, Vec<u8>, Vec<u8>)>,
    buffered_bytes: usize,
}

impl DatabaseLoader {
    /// Starts a load into `path`, which is a temporary name: see [`MetaDatabase::create`].
    ///
    /// # Errors
    /// The disk is full or fails.
    pub(crate) fn create(path: &Path, cache_bytes: usize) -> Result<Self, DatabaseError> {
        Ok(Self {
            path: path.to_owned(),
            database: MetaDatabase::create(path, cache_bytes.min(LOAD_CACHE_BYTES))?,
            cache_bytes,
            records: Vec::new(),
            buffered_bytes: 0,
        })
    }

    /// Adds a record.
    ///
    /// # Errors
    /// The table and key are not greater than the previous ones, or the disk is full or fails.
    pub(crate) fn push(
        &mut self,
        table: TableId,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), DatabaseError> {
        if let Some((last_table, last_key, _)) = self.records.last()
            && (*last_table, &last_key[..]) >= (table, key)
        {
            return Err(DatabaseError::Unsorted {
                path: self.path.clone(),
                table: table.name(),
            });
        }
        if self.buffered_bytes >= TRANSACTION_BYTES {
            self.commit(&[])?;
        }
        self.buffered_bytes += key.len() + value.len() + RECORD_OVERHEAD_BYTES;
        self.records.push((table, key.to_vec(), value.to_vec()));
        Ok(())
    }

    /// Makes all records durable together with `header`, and returns the open store.
    ///
    /// # Errors
    /// The disk is full or fails.
    pub(crate) fn finish(mut self, header: &[u8]) -> Result<MetaDatabase, DatabaseError> {
        self.commit(header)?;
        drop(self.database);
        MetaDatabase::open(&self.path, self.cache_bytes)
    }

    fn commit(&mut self, header: &[u8]) -> Result<(), DatabaseError> {
        let changes = self
            .records
            .iter()
            .map(|(table, key, value)| (*table, &key[..], Some(&value[..])));
        self.database.commit_changes(changes, header)?;
        self.records.clear();
        self.buffered_bytes = 0;
        Ok(())
    }
}
