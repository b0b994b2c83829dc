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

use std::{io, path::Path, sync::Arc};

use crate::{Error, LocalFileError};

/// The error of an operation on a local file.
fn local_io_error(operation: &'static str, path: &Path, error: io::Error) -> Error {
    LocalFileError::Io {
        operation,
        path: path.to_owned(),
        source: Arc::new(error),
    }
    .into()
}

/// Runs disk work on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    dfs_rpc::sim_hooks::spawn_blocking(work).await?
}
