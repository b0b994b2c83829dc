//! Errors of a store.

use std::{
    io,
    path::{Path, PathBuf},
};

use dfs_os::atomic_file;

/// The store cannot be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// The disk is full. A commit can be retried.
    #[error("cannot write the store {path}: the disk is full")]
    DiskFull {
        /// The file of the store.
        path: PathBuf,
    },
    /// The file is damaged, truncated or on a bad sector.
    #[error("the store {path} is corrupt: {reason}")]
    Corrupt {
        /// The file of the store.
        path: PathBuf,
        /// The location and kind of the damage.
        reason: String,
    },
    /// The file is intact, but this version cannot read it.
    #[error("the store {path} was written by another version of dfs: {reason}")]
    Version {
        /// The file of the store.
        path: PathBuf,
        /// The unsupported part.
        reason: String,
    },
    /// The input of a bulk load is not in strictly ascending order.
    #[error("cannot load the store {path}: the records of table {table} are not sorted")]
    Unsorted {
        /// The file of the store.
        path: PathBuf,
        /// The table of the first record that is out of order.
        table: &'static str,
    },
    /// Any other I/O error.
    #[error("cannot access the store {path}: {source}")]
    Io {
        /// The file of the store.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

impl DatabaseError {
    /// Wraps an error of the file at `path`, and recognizes a full disk.
    #[must_use]
    pub fn from_io(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        if atomic_file::is_full(&source) {
            Self::DiskFull { path }
        } else {
            Self::Io { path, source }
        }
    }
}
