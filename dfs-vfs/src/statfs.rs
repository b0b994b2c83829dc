//! statfs and getattr of the root, the two calls that `df` makes. Monitoring and login scripts run
//! `df`, so it must never hang: if the cluster does not respond promptly, both return the last
//! known values.

use std::time::{Duration, Instant};

use dfs_client::StatFs;
use dfs_common::Attr;
use parking_lot::Mutex;

use super::{
    AttrReply, FileSystem,
    backend::Backend,
    error::Error,
    takeover::{CheckpointEntry, CheckpointRecord, LastAttr},
};

/// RPC timeout.
const RPC_TIMEOUT: Duration = if cfg!(test) {
    Duration::from_millis(100)
} else {
    Duration::from_secs(2)
};
/// RPC timeout after a recent timeout, because `df` makes several calls.
const RPC_TIMEOUT_UNREACHABLE: Duration = Duration::from_millis(50);
/// How long a timeout counts as recent.
const UNREACHABLE_WINDOW: Duration = Duration::from_secs(10);

/// The last known values, each with its checkpoint entry.
#[derive(Default)]
pub(super) struct StatfsCache {
    pub(super) space: Mutex<(StatFs, CheckpointEntry)>,
    pub(super) root: Mutex<(Option<Attr>, CheckpointEntry)>,
    /// Time of the last timeout; `None` after a response.
    timed_out_at: Mutex<Option<Instant>>,
}

impl StatfsCache {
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

impl<B: Backend> FileSystem<B> {
    pub(super) async fn getattr_root(&self) -> Result<AttrReply, Error> {
        let seq = self.cache.change_seq();
        let rpc = self.backend.getattr(self.options.root);
        let known = self.statfs_cache.root.lock().0.clone();
        let outcome = match known {
            None => rpc.await,
            Some(known) => match self.statfs_cache.with_timeout(rpc).await {
                Some(outcome) => outcome,
                None => {
                    return Ok(AttrReply {
                        attr: known,
                        ttl: Duration::ZERO,
                    });
                }
            },
        };
        let attr = outcome?;
        self.cache_root_attr(&attr);
        Ok(self.attr_reply(seq, attr))
    }

    /// Caches the root's attributes for use while the cluster is unreachable.
    pub(super) fn cache_root_attr(&self, attr: &Attr) {
        let (known, recorded) = &mut *self.statfs_cache.root.lock();
        if known.as_ref() != Some(attr) {
            let record = CheckpointRecord::Root {
                ino: attr.ino,
                last: LastAttr::of(attr),
            };
            self.checkpoint_log.upsert(recorded, record);
            *known = Some(attr.clone());
        }
    }

    /// Primes the statfs cache. Call before a new mount is used, so that `df` works if the cluster
    /// becomes unreachable.
    pub async fn prime_statfs_cache(&self) {
        let _ = tokio::join!(self.getattr_root(), self.statfs());
    }

    /// Returns space and inode usage, or the last known values if the cluster does not respond
    /// promptly.
    pub async fn statfs(&self) -> StatFs {
        match self.statfs_cache.with_timeout(self.backend.statfs()).await {
            Some(Ok(space)) => {
                let (known, recorded) = &mut *self.statfs_cache.space.lock();
                if *known != space {
                    self.checkpoint_log
                        .upsert(recorded, CheckpointRecord::Space(space));
                    *known = space;
                }
                space
            }
            Some(Err(error)) => {
                tracing::debug!(%error, "statfs failed; returning cached values");
                self.statfs_cache.space.lock().0
            }
            None => self.statfs_cache.space.lock().0,
        }
    }
}
