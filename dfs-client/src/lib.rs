//! The dfs client library.
//!
//! A [`Client`] is a connection to one cluster with one session. It finds the metadata leader,
//! retries each operation until its deadline, and applies every mutation exactly once. Files are
//! written through [`FileWriter`] and read through [`FileReader`], within one memory budget.
//! [`Client::locks`] provides file locks and [`Client::admin`] the administrative API.
//!
//! ```no_run
//! use dfs_client::{Client, NewFile, Options};
//! use dfs_common::{InodeId, SetAttr};
//!
//! # async fn example() -> Result<(), dfs_client::Error> {
//! let client = Client::connect(Options::new(vec!["127.0.0.1:4001".into()])).await?;
//! let file = NewFile { mode: 0o644, ..NewFile::default() };
//! let created = client.create(InodeId::ROOT, b"hello.txt", file).await?;
//! let writer = client.open_new_writer(&created).await?;
//! writer.append(b"hello").await?;
//! let attr = writer.commit_and_finish(SetAttr::default()).await?;
//!
//! let reader = client.open_reader(attr.ino).await?;
//! assert_eq!(reader.read_at(0, 5).await?.concat(), b"hello");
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
mod meta_client;

mod hash;
mod locks;
mod session_resume;

mod options;
mod placement;
mod read;
mod storage_pool;
mod types;
mod watch;
mod write;

pub use admin::AdminClient;
pub use client::Client;
pub use clock::ClusterClock;
pub use dfs_rpc::stall_timeout::StallTimeout;
pub use error::{Error, LocalFileError, TransferError};
pub use locks::{LockClient, LockRequest};
pub use meta_client::VersionPin;
pub use options::{ClusterSettings, Options};
pub use read::{FileReader, Seek};
pub use session_resume::{RESERVED_RECORD_KINDS, SavedSession};
pub use types::{
    CreatedFile, DirEntry, DirPage, FilePage, ListedFile, MknodOptions, NewFile, RenameFlags,
    StatFs,
};
pub use watch::{ChangeSet, WatchCursor};
pub use write::FileWriter;
