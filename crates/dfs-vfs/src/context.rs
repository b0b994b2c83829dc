//! [`MountContext`] has what all components of one mount need: the client, the mount options, the
//! interface to the kernel's caches, and a way to run background tasks.

use dfs_client::{Client, ClusterFile, MetadataCache};
use dfs_types::{Attr, credential::AccessScope};
use futures::FutureExt as _;
use tokio_util::sync::CancellationToken;

use crate::{
    error::Error,
    kernel::{KernelState, heuristics::path_walks::PathWalkTracker, numbering::InodeNumbering},
    types::MountOptions,
};

pub(crate) struct MountContext {
    client: Client,
    options: MountOptions,
    scope: AccessScope,
    kernel: KernelState,
    path_walks: PathWalkTracker,
    stopped: CancellationToken,
}

impl MountContext {
    pub(crate) fn new(client: Client, options: MountOptions) -> Self {
        Self {
            scope: client.options().credentials.credential().scope,
            kernel: KernelState::new(client.clone(), options.attr_timeout),
            path_walks: PathWalkTracker::new(InodeNumbering::new(options.root)),
            client,
            options,
            stopped: CancellationToken::new(),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn options(&self) -> &MountOptions {
        &self.options
    }

    /// The restrictions of the client's credential: the subtree that it may use, whether it is
    /// read-only, and which user ids it may act as.
    pub(crate) fn scope(&self) -> &AccessScope {
        &self.scope
    }

    pub(crate) fn cache(&self) -> &MetadataCache {
        self.client.metadata_cache()
    }

    pub(crate) fn kernel(&self) -> &KernelState {
        &self.kernel
    }

    pub(crate) fn path_walks(&self) -> &PathWalkTracker {
        &self.path_walks
    }

    /// Runs `task` in the background until it ends or the mount stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, so that all tasks share one instantiation of the runtime's task code.
        tokio::spawn(self.stopped.clone().run_until_cancelled_owned(task.boxed()));
    }

    /// Cancels all background tasks.
    pub(crate) fn stop(&self) {
        self.stopped.cancel();
    }

    /// Awaits `work`, which waits for commits of `file`, and fails with [`Error::TimedOut`] after
    /// the client's deadline. The wait continues beyond the deadline if the mount has the option
    /// `hard`, or as long as a commit of `file` is making progress.
    pub(crate) async fn with_deadline<T>(
        &self,
        file: &ClusterFile,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let options = self.client.options();
        let mut work = std::pin::pin!(work);
        loop {
            let mut timeout = self.client.stall_timeout(options.deadline);
            match timeout.wait(&mut work).await {
                Ok(output) => return Ok(output),
                Err(_) if options.hard || file.is_commit_advancing() => {}
                Err(_) => return Err(Error::TimedOut(options.deadline)),
            }
        }
    }

    /// Whether the file with `attr` is write-once, by the mount option or by its policy. Such a
    /// file can be modified only through the handle that created it (rule F7 in
    /// `docs/semantics.md`).
    pub(crate) fn is_write_once(&self, attr: &Attr) -> bool {
        self.options.write_once || attr.write_once
    }
}
