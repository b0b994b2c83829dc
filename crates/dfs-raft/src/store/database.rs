//! The metadata store: the tables of the state machine in one redb file (ADR 0025).
//!
//! `MetaDatabase` writes batches of changes to a [`dfs_redb`] database, each in one transaction.
//! After each such commit, it opens a read-only view for the readers of the state.

mod loader;
mod view;

#[cfg(test)]
mod tests;

use std::{iter::Peekable, ops::Bound, path::Path, sync::Arc, time::Duration};

use dfs_fsm::kv::{StoreFault, StoreView, TableId, WriteBatch};
pub(crate) use dfs_redb::DatabaseError;
use dfs_redb::{Access, OpenDatabase};
use parking_lot::RwLock;
use redb::{ReadableDatabase as _, TableDefinition};
use tokio::sync::watch;

pub(crate) use self::loader::DatabaseLoader;
use self::view::DatabaseView;

/// Contains the header of the last commit.
const HEADER_TABLE: TableDefinition<'static, (), &[u8]> = TableDefinition::new("commit_header");

/// How long a store counts as cold after a read has waited for the disk.
const COLD_PERIOD: Duration = Duration::from_secs(1);

type Bytes = &'static [u8];
/// A table, a key, and the new value, or `None` to delete the key.
type Change<'a> = (TableId, &'a [u8], Option<&'a [u8]>);

/// The size of a store and the effectiveness of its cache.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseStats {
    /// Disk space allocated to the file, in bytes, as of the last commit.
    pub(crate) file_bytes: u64,
    /// Memory used by cached pages, in bytes.
    pub(crate) cache_bytes: u64,
    /// Page reads served from the cache since the store was opened.
    pub(crate) cache_hits: u64,
    /// Page reads served from the file since the store was opened.
    pub(crate) cache_misses: u64,
}

/// An open store. Clones share it. The file is closed when all clones and views are dropped.
#[derive(Clone, Debug)]
pub(crate) struct MetaDatabase {
    database: Arc<OpenDatabase>,
    last_commit: Arc<RwLock<LastCommit>>,
}

#[derive(Debug)]
struct LastCommit {
    view: Arc<DatabaseView>,
    file_bytes: u64,
}

impl LastCommit {
    fn read(database: &Arc<OpenDatabase>) -> Result<Self, DatabaseError> {
        let pages = database.pages();
        let view = DatabaseView::open(database.clone()).map_err(|error| pages.error(error))?;
        Ok(Self {
            view: Arc::new(view),
            file_bytes: pages.allocated_bytes()?,
        })
    }
}

impl MetaDatabase {
    /// Creates an empty store with an empty header, replacing any file at `path`.
    ///
    /// The directory is not synced, and a crash during the call leaves a corrupt file. Callers
    /// therefore use a temporary name and rename the file.
    ///
    /// # Errors
    /// The disk is full or fails.
    pub(crate) fn create(path: &Path, cache_bytes: usize) -> Result<Self, DatabaseError> {
        Self::initialize(OpenDatabase::create(path, cache_bytes)?)
    }

    fn initialize(empty: OpenDatabase) -> Result<Self, DatabaseError> {
        let database = Self::new(empty)?;
        database.commit(&WriteBatch::default(), &[])?;
        Ok(database)
    }

    /// Opens a store at its last durable commit. The caller holds the lock on the data directory.
    ///
    /// # Errors
    /// The file is missing, corrupt or from another version, or the disk fails.
    pub(crate) fn open(path: &Path, cache_bytes: usize) -> Result<Self, DatabaseError> {
        Self::new(OpenDatabase::open(path, Access::ReadWrite, cache_bytes)?)
    }

    /// Like [`MetaDatabase::open`], but never writes to the file.
    ///
    /// # Errors
    /// See [`MetaDatabase::open`].
    pub(crate) fn open_read_only(path: &Path, cache_bytes: usize) -> Result<Self, DatabaseError> {
        Self::new(OpenDatabase::open(path, Access::ReadOnly, cache_bytes)?)
    }

    fn new(database: OpenDatabase) -> Result<Self, DatabaseError> {
        let database = Arc::new(database);
        let last_commit = Arc::new(RwLock::new(LastCommit::read(&database)?));
        Ok(Self {
            database,
            last_commit,
        })
    }

    /// A view of the last successful commit. The pages that later commits replace are not reused
    /// while it exists, so a long-lived view makes the file grow.
    pub(crate) fn view(&self) -> Arc<dyn StoreView> {
        self.last_commit.read().view.clone()
    }

    /// The header of the last successful commit.
    pub(crate) fn header(&self) -> Vec<u8> {
        self.last_commit.read().view.header().to_vec()
    }

    /// Writes `batch` and `header` atomically and durably. Calls must not overlap.
    ///
    /// # Errors
    /// After [`DatabaseError::DiskFull`], reads still work, and the call can be repeated with the
    /// same batch or a superset. Any other error makes the store unusable, and is published through
    /// [`MetaDatabase::fault`].
    pub(crate) fn commit(&self, batch: &WriteBatch, header: &[u8]) -> Result<(), DatabaseError> {
        self.commit_changes(batch.iter(), header)
    }

    /// `changes` are sorted by table and key.
    fn commit_changes<'a>(
        &self,
        changes: impl Iterator<Item = Change<'a>>,
        header: &[u8],
    ) -> Result<(), DatabaseError> {
        self.database
            .commit(|transaction| write_changes(transaction, changes, header))?;
        self.database.pages().flush_deferred()?;
        let commit = LastCommit::read(&self.database)?;
        let previous = std::mem::replace(&mut *self.last_commit.write(), commit);
        // Ends the read transaction outside the lock.
        drop(previous);
        Ok(())
    }

    /// Subscribes to the first fault of any view or commit. A store with a fault is unusable.
    pub(crate) fn fault(&self) -> watch::Receiver<Option<StoreFault>> {
        self.database.pages().subscribe_to_fault()
    }

    /// Whether a recent read has had to wait for the disk, because its page was neither in redb's
    /// cache nor in the kernel's page cache.
    pub(crate) fn is_cold(&self) -> bool {
        self.database.pages().has_read_disk_within(COLD_PERIOD)
    }

    /// Returns the current statistics without accessing the disk.
    pub(crate) fn stats(&self) -> DatabaseStats {
        let cache = self.database.redb().cache_stats();
        DatabaseStats {
            file_bytes: self.last_commit.read().file_bytes,
            cache_bytes: cache.used_bytes() as u64,
            cache_hits: cache.read_hits(),
            cache_misses: cache.read_misses(),
        }
    }
}

fn table_definition(table: TableId) -> TableDefinition<'static, Bytes, Bytes> {
    TableDefinition::new(table.name())
}

fn write_changes<'a>(
    transaction: &redb::WriteTransaction,
    changes: impl Iterator<Item = Change<'a>>,
    header: &[u8],
) -> Result<(), redb::Error> {
    let mut changes = changes.peekable();
    while let Some(&(id, ..)) = changes.peek() {
        let mut table = transaction.open_table(table_definition(id))?;
        while let Some((_, key, value)) = changes.next_if(|change| change.0 == id) {
            match value {
                Some(value) => write_run(&mut table, id, key, value, &mut changes)?,
                None => drop(table.remove(key)?),
            }
        }
    }
    transaction.open_table(HEADER_TABLE)?.insert((), header)?;
    Ok(())
}

/// Writes one record. If its key is new, also consumes and writes the following records that belong
/// between the same two existing keys.
///
/// A cursor packs such a run into full B-tree leaves. Single inserts would split every leaf in the
/// middle and leave it half empty, except at the end of the table.
fn write_run<'a>(
    table: &mut redb::Table<'_, Bytes, Bytes>,
    id: TableId,
    key: &[u8],
    value: &[u8],
    changes: &mut Peekable<impl Iterator<Item = Change<'a>>>,
) -> Result<(), redb::Error> {
    table.insert(key, value)?;
    let mut cursor = table.lower_bound_mut(Bound::Excluded(key))?;
    let end = cursor.peek_next()?.map(|(key, _)| key.value().to_vec());
    while let Some(&(table, key, Some(value))) = changes.peek()
        && table == id
        && end.as_deref().is_none_or(|end| key < end)
    {
        cursor.insert_before(key, value)?;
        changes.next();
    }
    Ok(cursor.close()?)
}
