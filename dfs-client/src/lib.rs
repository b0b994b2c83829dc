//! The Rust SDK of the dfs distributed file system. It needs no mount, and runs on Tokio.
//!
//! [`Dfs`] is a connection to a cluster, with the operations of [`std::fs`]. [`File`] implements
//! Tokio's `AsyncRead`, `AsyncWrite` and `AsyncSeek`. [`Dfs::put`] writes conditionally.
//!
//! ```no_run
//! use dfs_client::Dfs;
//!
//! #[tokio::main]
//! async fn main() -> std::io::Result<()> {
//!     let dfs = Dfs::connect("/etc/dfs/client.pem").await?;
//!     dfs.create_dir_all("/models").await?;
//!
//!     let mut local = tokio::fs::File::open("model.bin").await?;
//!     let mut file = dfs.create("/models/model.bin").await?;
//!     tokio::io::copy(&mut local, &mut file).await?;
//!     file.close().await?; // The file appears now, complete and durable.
//!
//!     dfs.close().await;
//!     Ok(())
//! }
//! ```
//!
//! Requests are retried through leader changes and node failures until [`Options::deadline`], every
//! change is applied exactly once, and all data that is read is verified. Unlike a local file, a
//! [`File`] that is dropped without a [commit](File#commits) discards its changes.

pub mod cancellation;
pub mod fs;
pub mod transfer;

mod budget;
mod cache;
mod chunk;
mod client;
mod clock;
mod error;
mod file;
mod file_layout;
mod framed_pool;
mod hash;
mod locks;
mod meta_client;
mod options;
mod placement;
mod range_map;
mod read;
mod session_resume;
mod storage_pool;
mod types;
mod watch;
mod write;

pub use cache::{CacheWarmup, DiskCacheError, DiskCacheOptions, DiskCacheStatus};
#[doc(no_inline)]
pub use dfs_common::{Attr, ErrorCode, FileKind};
pub use dfs_rpc::security::{Credentials, CredentialsError};
pub use error::{Error, LocalFileError, TransferError};
#[doc(inline)]
pub use fs::{Dfs, File, FileVersion, Metadata, OpenOptions, PutCondition};
pub use options::{ClusterSettings, Options};

// The documentation lists these only in their module.
#[doc(hidden)]
pub use inode::*;

/// The inode-level API, on which [`Dfs`] and the mount are built.
///
/// [`Client`] addresses inodes by number, and adds file locks, extended attributes, change
/// notifications and batched commits. [`ClusterFile`] is an open inode without a cursor.
pub mod inode {
    pub use dfs_rpc::stall_timeout::StallTimeout;

    pub use crate::client::Client;
    pub use crate::clock::ClusterClock;
    pub use crate::file::{AppendEnd, ClusterFile, CommitMode, CommitOutcome, Seek};
    pub use crate::file_layout::FileLayout;
    pub use crate::locks::{LockClient, LockGrant, LockOutcome, LockRequest};
    pub use crate::meta_client::PinGuard;
    pub use crate::read::{FileReader, ReadStats};
    pub use crate::session_resume::{RESERVED_RECORD_KINDS, SavedSession};
    pub use crate::types::{
        CreateOutcome, DirEntry, DirPage, FilePage, InodeName, ListedFile, MknodOptions,
        NamespaceChange, NewFile, RenameFlags, StatFs, XattrMode,
    };
    pub use crate::watch::{ChangeSet, WatchCursor};
}
