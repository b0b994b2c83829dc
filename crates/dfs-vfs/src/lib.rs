//! File system semantics on top of the dfs client, independent of FUSE.
//!
//! [`FileSystem`] implements inodes, open files, directories, locks and extended attributes as
//! asynchronous methods on plain types. An adapter such as `mount.dfs` translates kernel requests
//! into calls, replies with the TTLs and cache modes that they return, and implements
//! [`KernelCache`] to receive invalidations.
//!
//! The client's [`ClusterFile`](dfs_client::ClusterFile) holds the content of an open file. This
//! crate decides when it is committed, with the state machine in `file_state`. The rules F1 to F8
//! that comments refer to are in `docs/semantics.md`.
//!
//! The client's [`MetadataCache`](dfs_client::MetadataCache) is the only cache of names, attributes
//! and layouts in the process.
//!
//! The modules form layers, from the bottom up:
//!
//! - `kernel` computes the timeouts of the kernel's caches and invalidates them. Its submodule
//!   `heuristics` has every guess about what the kernel or a calling process is doing.
//! - `context` gives the layers above it the client, the mount options and the kernel.
//! - `file` has the state of open files and commits them, and `scan` prefetches for processes that
//!   walk a directory.
//! - `dir` serves directory listings, and `recalls` applies the leader's cache invalidations.
//! - `filesystem` implements the operations, with one component for each group of system calls.
//!
//! Inode numbers come from the cluster and are never reused. An inode that was only looked up is
//! held in bounded caches and nowhere else, so this crate does not need to track the kernel's
//! lookup counts.
//!
//! ```no_run
//! use dfs_types::InodeId;
//! use dfs_vfs::{Caller, CheckpointLog, FileSystem, MountOptions, OpenMode, WriteOffset};
//!
//! # async fn example(client: dfs_client::Client) -> Result<(), dfs_vfs::Error> {
//! let fs = FileSystem::new(client, MountOptions::default(), CheckpointLog::default());
//! fs.start();
//!
//! let mode = OpenMode::from_flags(libc::O_WRONLY | libc::O_EXCL);
//! let (_, file) = fs.create(InodeId::ROOT, b"hello", 0o644, mode, Caller::default()).await?;
//! fs.write(file.handle, WriteOffset::At(0), b"hello, world\n").await?;
//! fs.fsync(file.handle).await?;
//! fs.release(file.handle).await;
//! # Ok(())
//! # }
//! ```

pub mod cancellation;

mod context;
mod dir;
mod error;
mod file;
mod filesystem;
mod handles;
mod kernel;
mod permissions;
mod recalls;
mod scan;
mod statfs;
mod takeover;
mod types;
mod xattr;

pub use crate::{
    dir::ReaddirEntry,
    error::Error,
    file::locks::LockWait,
    filesystem::FileSystem,
    kernel::{KernelCache, numbering::InodeNumbering},
    takeover::{CheckpointEntry, CheckpointLog},
    types::{
        AttrReply, CacheMode, Caller, CommitStats, EntryReply, FallocateMode, FileSystemSpace,
        LockOwnerKey, MountOptions, OpenMode, OpenReply, SetIdDecision, Visibility,
        WRITE_BYTES_MAX, WriteOffset,
    },
    xattr::{XattrSetMode, is_stored_xattr},
};
