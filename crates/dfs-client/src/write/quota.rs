//! Rejects a write that is known to exceed a quota, because shells and many other programs ignore
//! the error of close(2).
//!
//! The check reserves nothing, and only the commit enforces the quota. Cached free space can only
//! admit a write: before a write is rejected, the leader is asked again.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use dfs_proto::v1;
use dfs_types::{
    InodeId, SubvolumeId,
    subvolume::{Quota, Usage},
};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Error,
    meta_client::{MetaClient, Retry, Route},
};

/// Maximum age of the cached free space of a subvolume.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Time after which a write proceeds without the leader's response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of subvolumes whose free space is cached.
const SUBVOLUMES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// A write that adds data to the end of a file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileGrowth {
    pub(crate) subvolume: SubvolumeId,
    /// The file if it exists in the cluster, and otherwise its directory.
    pub(crate) existing_inode: InodeId,
    /// Bytes that this write adds.
    pub(crate) written_bytes: u64,
    /// The least number of bytes by which the commit of the file, with this write, will increase
    /// the usage of the subvolume.
    pub(crate) additional_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct FreeSpace {
    bytes: u64,
    expires_at: Instant,
}

/// The space that the quotas of recently written subvolumes allow, less what this client has
/// written since it asked.
pub(crate) struct QuotaCache {
    meta: Arc<MetaClient>,
    subvolumes: Mutex<LruCache<SubvolumeId, FreeSpace>>,
}

impl QuotaCache {
    pub(crate) fn new(meta: Arc<MetaClient>) -> Self {
        Self {
            meta,
            subvolumes: Mutex::new(LruCache::sparse(SUBVOLUMES_MAX)),
        }
    }

    /// Counts a write against the free space of its subvolume.
    ///
    /// # Errors
    /// [`Error::QuotaFull`] if the leader reports that the file does not fit.
    pub(crate) async fn admit(&self, growth: FileGrowth) -> Result<(), Error> {
        if self.take_cached(growth) {
            return Ok(());
        }
        let (limit, used) = Box::pin(self.query(growth.existing_inode))
            .await
            .unwrap_or((u64::MAX, 0));
        let free = limit.saturating_sub(used);
        let remaining = free.checked_sub(growth.additional_bytes);
        let space = FreeSpace {
            bytes: remaining.unwrap_or(0),
            expires_at: Instant::now() + MAX_AGE,
        };
        self.subvolumes.lock().put(growth.subvolume, space);
        remaining.map(drop).ok_or(Error::QuotaFull { limit, free })
    }

    fn take_cached(&self, growth: FileGrowth) -> bool {
        let mut subvolumes = self.subvolumes.lock();
        match subvolumes.get_mut(&growth.subvolume) {
            Some(space) if space.expires_at > Instant::now() => {
                let remaining = space.bytes.checked_sub(growth.written_bytes);
                space.bytes = remaining.unwrap_or(0);
                // A rewrite fits even into a full quota.
                remaining.is_some() || growth.additional_bytes == 0
            }
            _ => false,
        }
    }

    /// Returns the limit and the usage in bytes, unless there is no limit or no prompt response.
    async fn query(&self, ino: InodeId) -> Option<(u64, u64)> {
        let retry = Retry::Until(Instant::now() + QUERY_TIMEOUT);
        let ino = self
            .meta
            .cache()
            .inspect(|table| table.created_ancestor(ino));
        let request = || v1::StatFsRequest { ino: ino.0 };
        let call = self
            .meta
            .call(Route::Leader, retry, "get the quota", request);
        let response = call
            .await
            .inspect_err(|error| tracing::debug!(%error, "leaving the quota check to the commit"))
            .ok()?;
        let limit = Quota::from(response.quota?).bytes?;
        Some((limit, Usage::from(response.usage?).bytes))
    }
}
