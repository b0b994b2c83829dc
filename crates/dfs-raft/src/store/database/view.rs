//! A read-only view of the store as of one commit, which is implemented as a redb read transaction.

use std::{fmt, sync::Arc};

use dfs_fsm::kv::{Direction, KeyRange, RawBytes, RawRecord, StoreFault, StoreView, TableId};
use redb::{
    AccessGuard, ReadOnlyTable, ReadableDatabase as _, ReadableTable as _, StorageError,
    TableHandle as _,
};

use super::{Bytes, HEADER_TABLE, OpenDatabase, table_definition};

/// A read transaction with all of its tables open.
pub(super) struct DatabaseView {
    /// Indexed by the number of the table. `None` if the table was never written.
    tables: Vec<Option<ReadOnlyTable<Bytes, Bytes>>>,
    header: Vec<u8>,
    /// Declared last, so that the transaction ends before the database is closed.
    database: Arc<OpenDatabase>,
}

impl DatabaseView {
    /// Opens a view of the newest commit.
    ///
    /// # Errors
    /// [`redb::Error::TableExists`] if the store has a table that this version does not know.
    pub(super) fn open(database: Arc<OpenDatabase>) -> Result<Self, redb::Error> {
        let transaction = database.redb().begin_read()?;
        let mut tables = Vec::new();
        let mut header = Vec::new();
        for handle in transaction.list_tables()? {
            let name = handle.name();
            if let Some(&id) = TableId::ALL.iter().find(|id| id.name() == name) {
                tables.resize_with(tables.len().max(id as usize + 1), || None);
                tables[id as usize] = Some(transaction.open_table(table_definition(id))?);
            } else if name == HEADER_TABLE.name() {
                if let Some(value) = transaction.open_table(HEADER_TABLE)?.get(())? {
                    header = value.value().to_vec();
                }
            } else {
                return Err(redb::Error::TableExists(name.to_owned()));
            }
        }
        Ok(Self {
            tables,
            header,
            database,
        })
    }

    pub(super) fn header(&self) -> &[u8] {
        &self.header
    }

    fn table(&self, id: TableId) -> Option<&ReadOnlyTable<Bytes, Bytes>> {
        self.tables.get(id as usize)?.as_ref()
    }

    fn fault(&self, error: StorageError) -> StoreFault {
        self.database.pages().latch_redb_error(&error.into())
    }
}

impl StoreView for DatabaseView {
    fn get(&self, table: TableId, key: &[u8]) -> Result<Option<RawBytes>, StoreFault> {
        let Some(table) = self.table(table) else {
            return Ok(None);
        };
        let value = table.get(key).map_err(|error| self.fault(error))?;
        Ok(value.map(|value| value.value().into()))
    }

    fn scan(
        &self,
        table: TableId,
        range: KeyRange<'_>,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<RawRecord>, StoreFault> {
        let Some(table) = self.table(table) else {
            return Ok(Vec::new());
        };
        let records = table.range(range).and_then(|records| match direction {
            Direction::Ascending => copy_records(records.take(limit)),
            Direction::Descending => copy_records(records.rev().take(limit)),
        });
        records.map_err(|error| self.fault(error))
    }

    fn report(&self, fault: &StoreFault) {
        self.database.pages().latch(fault.clone());
    }
}

impl fmt::Debug for DatabaseView {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("DatabaseView")
            .finish_non_exhaustive()
    }
}

type BorrowedRecord<'a> = (AccessGuard<'a, Bytes>, AccessGuard<'a, Bytes>);

fn copy_records<'a>(
    records: impl Iterator<Item = Result<BorrowedRecord<'a>, StorageError>>,
) -> Result<Vec<RawRecord>, StorageError> {
    records
        .map(|record| record.map(|(key, value)| (key.value().into(), value.value().into())))
        .collect()
}
