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

// The modules form layers. A module imports from layers with lower numbers, and from its own layer
// without a cycle.

// 1. Plain types, and components that send no request.
mod base;
pub mod cancellation;
mod error;
mod options;
mod state;
mod types;

// 2. Connections to the metadata nodes and to the storage nodes.
mod connection;

// 3. What a session holds on the leader, and its renewal.
mod coordination;

// 4. The read path and the write path.
mod data;

// 5. Open files (`ClusterFile`).
mod file;
mod warmup;
mod write_behind;

// 6. The inode-level API (`Client`), which creates and connects the components of layers 1 to 5.
mod client;

// 7. The path-based API (`Dfs`), walks and copies of trees, and the data path of mirrors.
pub mod copy;
pub mod fs;
#[cfg(feature = "snapshot-stream")]
pub mod snapshot_stream;
pub mod walk;

pub use dfs_rpc::security::{Credentials, CredentialsError};
#[doc(no_inline)]
pub use dfs_types::{Attr, ErrorCode, FileKind, commit::SupersededFiles};
// The documentation lists these only in their module.
#[doc(hidden)]
pub use inode::*;
pub use state::disk_cache::{DiskCacheError, DiskCacheOptions, DiskCacheStatus};

#[doc(inline)]
pub use self::fs::{Dfs, File, FileVersion, Metadata, OpenOptions, PutCondition};
pub use self::{
    client::RestoreDestination,
    error::{CopyError, Error, LocalFileError},
    options::{ClusterSettings, Options},
    warmup::CacheWarmup,
};

/// The inode-level API, on which [`Dfs`] and the mount are built.
///
/// [`Client`] addresses inodes by number, and adds file locks, extended attributes, a
/// metadata cache and batched commits. [`ClusterFile`] is an open inode without a cursor.
pub mod inode {
    pub use dfs_rpc::stall_timeout::{StallTimeout, TimeoutError};

    pub use crate::{
        base::{
            caller::CallingThread, clock::ClusterClock, file_layout::FileLayout,
            writers::LockHolder,
        },
        client::{Client, CreateOutcome},
        coordination::{
            lease_holder::LeaseHolder,
            lock_responder::{LockQueryHandler, ReleaseProgress},
            locks::{LockClient, LockGrant, LockOutcome, LockRequest},
        },
        data::read::ReadStats,
        file::{
            AppendEnd, ClusterFile, CommitMode, CommitOutcome, ContentState, FileReader,
            LayoutChange, Seek,
        },
        state::{
            metadata_cache::{CacheStatus, MetadataCache},
            session::{
                ClosedOwner, GrantKeeper, LockLossCursor, PinGuard, RESERVED_RECORD_KINDS,
                SavedSession,
            },
        },
        types::{
            DirEntry, DirPage, FilePage, InodeName, ListDepth, ListQuery, ListedFile, LookupIntent,
            MknodOptions, NamespaceChange, NewFile, PathLookup, RenameFlags, StatFs, XattrMode,
        },
        write_behind::{CommitCallback, LogObserver, LogSender},
    };
}
