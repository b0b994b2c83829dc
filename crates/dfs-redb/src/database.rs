//! An open redb database and its file.

use std::{fs::File, path::Path, sync::Arc};

use crate::{Access, DatabaseError, PageFile, allow_blocking, page_file::RedbBackend};

/// An open redb database. Dropping it makes all of its read transactions fail, so whoever keeps a
/// read transaction must also share ownership of the database.
#[derive(Debug)]
pub struct OpenDatabase {
    /// `None` only during the drop.
    redb: Option<redb::Database>,
    pages: Arc<PageFile>,
}

impl OpenDatabase {
    /// Creates an empty database, replacing any file at `path`. The directory is not synced, and a
    /// crash during the call leaves a corrupt file.
    ///
    /// # Errors
    /// The file cannot be created, or the disk fails.
    pub fn create(path: &Path, cache_bytes: usize) -> Result<Self, DatabaseError> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(path)
            .map_err(|error| DatabaseError::from_io(path, error))?;
        Self::new(PageFile::create(path, Box::new(file)), cache_bytes)
    }

    /// Opens a database at its last durable commit. The caller holds the lock on the data
    /// directory.
    ///
    /// # Errors
    /// The file is missing, corrupt or from another version, or the disk fails.
    pub fn open(path: &Path, access: Access, cache_bytes: usize) -> Result<Self, DatabaseError> {
        let file = File::options()
            .read(true)
            .write(access == Access::ReadWrite)
            .open(path)
            .map_err(|error| DatabaseError::from_io(path, error))?;
        Self::new(PageFile::open(path, Box::new(file), access)?, cache_bytes)
    }

    /// Opens the database in `pages`, or creates a database if the file is empty.
    ///
    /// # Errors
    /// The pages are corrupt or from another version, or the disk fails.
    pub fn new(pages: PageFile, cache_bytes: usize) -> Result<Self, DatabaseError> {
        let pages = Arc::new(pages);
        let redb = redb::Builder::new()
            .set_cache_size(cache_bytes)
            .create_with_backend(RedbBackend(pages.clone()))
            .map_err(|error| pages.error(error.into()))?;
        Ok(Self {
            redb: Some(redb),
            pages,
        })
    }

    /// Returns the database, for reading. Pass its errors to [`PageFile::error`], which records and
    /// converts them.
    #[must_use]
    pub fn redb(&self) -> &redb::Database {
        self.redb.as_ref().expect("the database is open")
    }

    /// Returns the file.
    #[must_use]
    pub fn pages(&self) -> &PageFile {
        &self.pages
    }

    /// Commits the changes of `write` atomically. They are visible to new read transactions, and
    /// durable once [`PageFile::flush_deferred`] succeeds. Calls must not overlap.
    ///
    /// # Errors
    /// [`DatabaseError::DiskFull`] if the previous commit is still not durable; nothing has changed
    /// then. Errors of redb and of the disk are *latched*: the first one is recorded, and makes the
    /// store unusable.
    pub fn commit(
        &self,
        write: impl FnOnce(&redb::WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), DatabaseError> {
        // Writes that a full disk has refused wait in memory. Flushing them first limits that
        // memory to the writes of one transaction.
        self.pages.flush_deferred()?;
        write_transaction(self.redb(), write).map_err(|error| self.pages.error(error))
    }
}

impl Drop for OpenDatabase {
    fn drop(&mut self) {
        // redb commits when it is dropped. That commit must not touch the file, which another
        // `OpenDatabase` may have opened by now.
        self.pages.close();
        // The last owner can be dropped on a runtime thread, and freeing the cache takes a while.
        allow_blocking(|| self.redb = None);
    }
}

fn write_transaction(
    database: &redb::Database,
    write: impl FnOnce(&redb::WriteTransaction) -> Result<(), redb::Error>,
) -> Result<(), redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(true);
    write(&transaction)?;
    Ok(transaction.commit()?)
}
