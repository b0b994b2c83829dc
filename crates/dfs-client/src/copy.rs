//! Uploads and downloads of files and trees, and clones within the cluster.

mod clone;
mod download;
pub mod local;
mod manifest;
mod remote;
mod source;
mod tree;
mod upload;

pub use clone::{CloneStats, clone_tree};
pub use download::{download, is_stdout};
pub use manifest::{lists_chunks, path as manifest_path};
pub use tree::{TreeEvent, TreeStats, download_tree, upload_tree};
pub use upload::{UploadMode, UploadSummary, upload};

use std::{io, path::Path, sync::Arc};

use crate::{Error, LocalFileError};

/// Returns `mode` without the permissions of the group and of others that `final_mode` lacks.
fn without_excess_access(mode: u32, final_mode: u32) -> u32 {
    mode & (final_mode | !0o077)
}

/// The error of an operation on a local file.
fn local_io_error(operation: &'static str, path: &Path, error: impl Into<io::Error>) -> Error {
    LocalFileError::Io {
        operation,
        path: path.to_owned(),
        source: Arc::new(error.into()),
    }
    .into()
}

/// Runs disk work on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    dfs_rpc::platform::spawn_blocking(work).await?
}

/// Runs `work` on a blocking thread. An error is reported as a failure of `operation` on the local
/// file `path`.
async fn run_local<T: Send + 'static>(
    operation: &'static str,
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let result = dfs_rpc::platform::spawn_blocking(work).await?;
    result.map_err(|error| local_io_error(operation, path, error))
}
