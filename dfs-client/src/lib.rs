//! The dfs client library.
//!
//! A [`Client`] is a connection to one cluster with one session. It finds the metadata leader,
//! retries each operation until its deadline, and applies every mutation exactly once. Files are
//! written through [`ClusterFile`] and read through [`FileReader`], within one memory budget.
//! [`Client::locks`] provides file locks and [`Client::admin`] the administrative API.
//!
//! ```no_run
//! use dfs_client::{Client, CommitMode, CreateOutcome, Credentials, NewFile, Options};
//! use dfs_common::InodeId;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let credentials = Credentials::load("/etc/dfs/client.pem".as_ref())?;
//! let client = Client::connect(Options::new(credentials.meta_addresses(), credentials)).await?;
//! let new = NewFile { mode: 0o644, ..NewFile::default() };
//! let file = match client.create_file(InodeId::ROOT, b"hello.txt", new).await? {
//!     CreateOutcome::Created(file) | CreateOutcome::Joined(file) => file,
//!     CreateOutcome::Exists(attr) => client.open_file(attr.ino).await?,
//! };
//! file.write_at(0, b"hello").await?;
//! file.commit(CommitMode::Foreground).await?;
//!
//! assert_eq!(file.reader().read_at(0, 5).await?.concat(), b"hello");
//! client.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! Built on top of that are [`transfer`] (resumable upload, download and clone) and [`fsck`].
//! [`config`] defines the flags that all client programs share, and [`mount_control`] the control
//! protocol of a running mount.

pub mod cancellation;
pub mod config;
pub mod fsck;
pub mod mount_control;
pub mod transfer;

mod admin;
mod budget;
mod chunk;
mod client;
mod clock;
mod error;
mod file;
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

pub use admin::AdminClient;
pub use client::Client;
pub use clock::ClusterClock;
pub use dfs_rpc::{
    security::{Credentials, CredentialsError},
    stall_timeout::StallTimeout,
};
pub use error::{Error, LocalFileError, TransferError};
pub use file::{AppendEnd, ClusterFile, CommitMode, CommitOutcome, Seek};
pub use locks::{LockClient, LockGrant, LockOutcome, LockRequest};
pub use meta_client::PinGuard;
pub use options::{ClusterSettings, Options};
pub use read::FileReader;
pub use session_resume::{RESERVED_RECORD_KINDS, SavedSession};
pub use types::{
    CreateOutcome, DirEntry, DirPage, FilePage, ListedFile, MknodOptions, NamespaceChange, NewFile,
    RenameFlags, StatFs, XattrMode,
};
pub use watch::{ChangeSet, WatchCursor};
