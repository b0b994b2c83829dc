//! statfs and getattr of the root, the two calls that `df` makes. Monitoring and login scripts run
//! `df`, so it must never hang: if the cluster does not respond promptly, both return the last
//! known values.

use std::time::{Duration, Instant};

use dfs_client::Client;
use dfs_types::{Attr, InodeId};
use parking_lot::Mutex;

use crate::{
    error::Error,
    takeover::{CheckpointEntry, CheckpointLog, CheckpointRecord, LastAttr},
    types::FileSystemSpace,
};

/// RPC timeout.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// The shorter RPC timeout that applies after a recent timeout. `df` makes several calls, and would
/// otherwise wait for the full timeout in each.
const RPC_TIMEOUT_UNREACHABLE: Duration = Duration::from_millis(50);
/// How long a timeout counts as recent.
const UNREACHABLE_WINDOW: Duration = Duration::from_secs(10);

/// The last known values, each with the checkpoint entry that passes it on to the next server, the
/// process that takes over the mount after a crash or an upgrade.
pub(crate) struct StatfsCache {
    checkpoint_log: CheckpointLog,
    space: Mutex<(FileSystemSpace, CheckpointEntry)>,
    root: Mutex<(Option<Attr>, CheckpointEntry)>,
    /// Time of the last timeout; `None` after a response.
    timed_out_at: Mutex<Option<Instant>>,
}

/// Attributes of the root, and their origin.
pub(crate) enum RootAttr {
    /// The cluster has just returned them.
    Fresh(Attr),
    /// The cluster did not respond in time.
    Cached(Attr),
}

impl StatfsCache {
    pub(crate) fn new(checkpoint_log: CheckpointLog) -> Self {
        Self {
            checkpoint_log,
            space: Mutex::default(),
            root: Mutex::default(),
            timed_out_at: Mutex::default(),
        }
    }

    /// Returns space and inode usage at `ino`; the last known values of `root` if the RPC fails or
    /// times out.
    pub(crate) async fn statfs(
        &self,
        client: &Client,
        ino: InodeId,
        root: InodeId,
    ) -> FileSystemSpace {
        match self.with_timeout(client.statfs(ino)).await {
            Some(Ok(stats)) => {
                let space = FileSystemSpace::from(stats);
                let (known, entry) = &mut *self.space.lock();
                if ino == root && *known != space {
                    self.checkpoint_log
                        .upsert(entry, CheckpointRecord::Space(space));
                    *known = space;
                }
                space
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "statfs failed; returning cached values");
                self.space.lock().0
            }
            None => self.space.lock().0,
        }
    }

    /// Returns the attributes of `root`. If none are cached, waits for the full RPC deadline.
    pub(crate) async fn getattr(&self, client: &Client, root: InodeId) -> Result<RootAttr, Error> {
        let cached = self.root.lock().0.clone();
        let attr = match cached {
            None => client.getattr(root).await?,
            Some(cached) => match self.with_timeout(client.getattr(root)).await {
                Some(response) => response?,
                None => return Ok(RootAttr::Cached(cached)),
            },
        };
        self.set_root(&attr);
        Ok(RootAttr::Fresh(attr))
    }

    /// Caches the root's attributes for use while the cluster is unreachable.
    pub(crate) fn set_root(&self, attr: &Attr) {
        let (known, entry) = &mut *self.root.lock();
        if known.as_ref() != Some(attr) {
            let record = CheckpointRecord::Root {
                ino: attr.ino,
                last: LastAttr::of(attr),
            };
            self.checkpoint_log.upsert(entry, record);
            *known = Some(attr.clone());
        }
    }

    /// Restores the root's attributes from the previous server's checkpoint.
    pub(crate) fn inherit_root(&self, attr: Attr, entry: CheckpointEntry) {
        *self.root.lock() = (Some(attr), entry);
    }

    /// Restores the usage from the previous server's checkpoint.
    pub(crate) fn inherit_space(&self, space: FileSystemSpace, entry: CheckpointEntry) {
        *self.space.lock() = (space, entry);
    }

    /// Waits briefly for an RPC; `None` on timeout.
    async fn with_timeout<T>(&self, rpc: impl Future<Output = T>) -> Option<T> {
        let is_unreachable = self
            .timed_out_at
            .lock()
            .is_some_and(|at| at.elapsed() < UNREACHABLE_WINDOW);
        let limit = if is_unreachable {
            RPC_TIMEOUT_UNREACHABLE
        } else {
            RPC_TIMEOUT
        };
        let response = tokio::time::timeout(limit, rpc).await.ok();
        *self.timed_out_at.lock() = if response.is_some() {
            None
        } else {
            Some(Instant::now())
        };
        response
    }
}
