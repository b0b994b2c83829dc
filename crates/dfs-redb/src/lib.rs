//! redb on a file that detects corruption and survives a full disk. It holds the metadata of
//! `dfs-meta` and the segment index of `dfs-storage`.
//!
//! ```text
//!   OpenDatabase      copy-on-write B-trees and the page cache of redb
//!   PageFile          page checksums, writes deferred on a full disk, the latched fault
//!   StoreFile         the file
//! ```
//!
//! A *store* is one such database. Its first I/O error or corruption is *latched*: the fault is
//! recorded, and no later write reaches the file.
//!
//! Every commit records redb's allocator state (quick repair), so opening the file takes constant
//! time after a crash. A store is never shut down cleanly: every start takes the recovery path.

mod database;
mod error;
mod file;
mod page_file;

use tokio::runtime::{Handle, RuntimeFlavor};

pub use self::{
    database::OpenDatabase,
    error::DatabaseError,
    file::StoreFile,
    page_file::{Access, PAGE_BYTES, PageFile, SECTOR_BYTES},
};

/// Runs `work` on this thread. A worker of a multi-thread runtime first hands its other tasks to a
/// thread of the blocking pool.
///
/// Unlike a spawned blocking task, `work` can borrow, and cannot outlive the task that runs it.
pub fn allow_blocking<R>(work: impl FnOnce() -> R) -> R {
    match Handle::try_current() {
        Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => {
            tokio::task::block_in_place(work)
        }
        _ => work(),
    }
}
