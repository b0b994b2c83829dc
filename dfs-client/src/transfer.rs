//! Uploads, downloads, and clones within the cluster.
//!
//! An upload keeps a manifest on the local disk that lists the stored chunks and their replicas.
//! After a crash, the write lease expires with its session, but the chunks are kept for a grace
//! period. A resumed upload acquires a new write lease and reuses the chunks that still exist.

mod clone;
mod download;
mod manifest;
mod upload;

pub use clone::{CloneStats, clone_tree};
pub use download::{download, is_stdout};
pub use manifest::{lists_chunks, path as manifest_path};
pub use upload::{UploadSummary, upload};

use std::{io, path::Path};

use dfs_common::ErrorCode;

use crate::Error;

/// The error of an operation on a local file.
fn local(operation: &str, path: &Path, error: &io::Error) -> Error {
    let code = match error.kind() {
        io::ErrorKind::NotFound => ErrorCode::NotFound,
        io::ErrorKind::PermissionDenied => ErrorCode::PermissionDenied,
        io::ErrorKind::AlreadyExists => ErrorCode::AlreadyExists,
        io::ErrorKind::IsADirectory => ErrorCode::IsDirectory,
        io::ErrorKind::NotADirectory => ErrorCode::NotDirectory,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorCode::NoSpace,
        io::ErrorKind::ReadOnlyFilesystem => ErrorCode::ReadOnly,
        _ => ErrorCode::Io,
    };
    Error::local(code, format!("{operation} {}: {error}", path.display()))
}

/// Runs disk work on a blocking thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    match dfs_rpc::sim_hooks::spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(error) => Err(Error::new(
            ErrorCode::Internal,
            format!("a disk task failed: {error}"),
        )),
    }
}
