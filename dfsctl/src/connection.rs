//! The connection that commands use.

use std::ops::Deref;

use dfs_client::{Client, Dfs, Error, Options, fs::SymlinkPolicy};
use dfs_common::Attr;
use dfs_control::AdminClient;

use crate::{context::PathContext as _, error::CliError, path::to_path};

/// The path-based API of a cluster, together with its administrative API.
///
/// Symbolic links are not followed, because their targets may refer to a mount on some machine.
pub(crate) struct Connection {
    dfs: Dfs,
    admin: AdminClient,
}

impl Connection {
    /// Does not contact the cluster, because many commands need no session and some no leader.
    ///
    /// # Errors
    /// The options are invalid.
    pub(crate) async fn new(options: Options) -> Result<Self, Error> {
        let client = Client::connect_lazy(options).await?;
        Ok(Self {
            admin: AdminClient::new(&client),
            dfs: Dfs::from(client).with_symlink_policy(SymlinkPolicy::NoFollow),
        })
    }

    pub(crate) fn admin(&self) -> &AdminClient {
        &self.admin
    }
}

impl Deref for Connection {
    type Target = Dfs;

    fn deref(&self) -> &Dfs {
        &self.dfs
    }
}

/// Returns the attributes of the inode at the cluster path `path`. `action` starts the error message.
pub(crate) async fn stat_path(dfs: &Dfs, path: &[u8], action: &str) -> Result<Attr, CliError> {
    let metadata = dfs.symlink_metadata(to_path(path)).await;
    Ok(metadata.context(action, path)?.into_attr())
}
