//! The path-based API, modeled on [`std::fs`] and [`tokio::fs`]. Start with [`Dfs`].
//!
//! Nothing here caches names or attributes: each operation looks up its path on the metadata nodes,
//! usually with one request for all components, and then uses the [`inode`](crate::inode) API.

/// Hidden first lines of a doctest: they start a cluster in the process and connect `dfs` to it.
macro_rules! example_start {
    () => {
        "# #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
# let cluster = dfs_local_cluster::LocalCluster::start().await;
# let options = dfs_client::Options::new(cluster.meta_addresses(), cluster.client());
# let dfs = dfs_client::Dfs::connect_with(options).await?;"
    };
}

mod dfs;
mod dir;
mod file;
mod metadata;
mod open_options;
mod put;
mod resolve;

pub use dfs::Dfs;
pub use dir::{DirBuilder, DirEntry, ReadDir};
pub use file::File;
pub use metadata::Metadata;
pub use open_options::OpenOptions;
pub use resolve::SymlinkPolicy;

use std::path::Path;

use crate::Error;
pub use crate::types::{FileVersion, PutCondition};

/// Awaits `work`, and adds `operation` and `path` to its error.
fn with_path<T>(
    operation: &'static str,
    path: &Path,
    work: impl Future<Output = Result<T, Error>>,
) -> impl Future<Output = Result<T, Error>> {
    // Boxed, so that the futures of the public methods do not fill the application's stack.
    let work = Box::pin(work);
    async move { work.await.map_err(|error| error.at_path(operation, path)) }
}

/// Returns the effective user and group id of this process.
fn process_owner() -> (u32, u32) {
    use rustix::process::{getegid, geteuid};
    (geteuid().as_raw(), getegid().as_raw())
}
