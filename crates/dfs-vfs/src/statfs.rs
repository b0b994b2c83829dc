//! statfs and getattr, the two calls that `df` makes. Monitoring and login scripts run `df` on mount
//! points, so it must not hang there: if the cluster does not respond promptly, both calls return
//! the last known values.
//!
//! The mount points are the root, and directories under a quota that are bind-mounted as volumes.
//! Bind mounts are not visible here, so any directory under a quota counts as one after a statfs.
//!
//! Each subvolume has its own figures, and those of another are never returned. A call for which
//! nothing is known waits for the cluster like any other.

use std::{
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use dfs_client::{Client, StatFs};
use dfs_types::{Attr, FileKind, InodeId, SubvolumeId};
use lru::LruCache;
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
/// Number of subvolumes, and of directories, whose last known values are kept.
const REMEMBERED_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");

/// The last known values. Those of the root come with the checkpoint entry that passes them on to
/// the next server, the process that takes over the mount after a crash or an upgrade.
pub(crate) struct StatfsCache {
    root_ino: InodeId,
    checkpoint_log: CheckpointLog,
    /// The figures of the root's subvolume.
    space: Mutex<(FileSystemSpace, CheckpointEntry)>,
    root: Mutex<(Option<Attr>, CheckpointEntry)>,
    /// The figures of other subvolumes.
    subvolumes: Mutex<LruCache<SubvolumeId, FileSystemSpace>>,
    /// The directories for which statfs has returned a quota.
    quota_dirs: Mutex<LruCache<InodeId, Attr>>,
    /// Time of the last timeout; `None` after a response.
    timed_out_at: Mutex<Option<Instant>>,
}

/// Attributes, and their origin.
pub(crate) enum FetchedAttr {
    /// The cluster has just returned them.
    Fresh(Attr),
    /// The cluster did not respond in time.
    Cached(Attr),
}

impl StatfsCache {
    pub(crate) fn new(root_ino: InodeId, checkpoint_log: CheckpointLog) -> Self {
        Self {
            root_ino,
            checkpoint_log,
            space: Mutex::default(),
            root: Mutex::default(),
            subvolumes: Mutex::new(LruCache::sparse(REMEMBERED_MAX)),
            quota_dirs: Mutex::new(LruCache::sparse(REMEMBERED_MAX)),
            timed_out_at: Mutex::default(),
        }
    }

    /// Returns space and inode usage at the root; the last known values if the RPC fails or times
    /// out.
    pub(crate) async fn statfs_root(&self, client: &Client) -> FileSystemSpace {
        if let Some(stats) = self.try_statfs(client, self.root_ino).await {
            self.set_root_space(stats.into());
        }
        self.space.lock().0
    }

    /// Like [`Self::statfs_root`], for the inode that has `attr`. The leader is asked about `ino`,
    /// which is in the same subvolume. If no values are known, waits for the full RPC deadline.
    pub(crate) async fn statfs(
        &self,
        client: &Client,
        ino: InodeId,
        attr: Attr,
    ) -> Result<FileSystemSpace, Error> {
        let known = self.known_space(attr.subvolume);
        let stats = match known {
            None => client.statfs(ino).await?,
            Some(known) => match self.try_statfs(client, ino).await {
                Some(stats) => stats,
                None => return Ok(known),
            },
        };
        // The usage of a subvolume includes its own root, so it is zero only in the figures of the
        // whole cluster. The leader also returns those for an inode that no longer exists.
        let is_of_subvolume = stats.usage.inodes > 0;
        let has_quota = stats.quota.bytes.is_some() || stats.quota.inodes.is_some();
        let space = FileSystemSpace::from(stats);
        match (attr.subvolume, is_of_subvolume) {
            // Outside of subvolumes, the root's figures apply. These may be different ones, if the
            // inode has just been removed or has become a subvolume.
            (SubvolumeId::NONE, _) => {}
            (_, false) => return Ok(known.unwrap_or(space)),
            (subvolume, true) => {
                self.set_space(subvolume, space);
                if has_quota && attr.kind == FileKind::Directory {
                    self.quota_dirs.lock().put(attr.ino, attr);
                }
            }
        }
        Ok(space)
    }

    async fn try_statfs(&self, client: &Client, ino: InodeId) -> Option<StatFs> {
        let response = self.with_timeout(client.statfs(ino)).await?;
        response
            .inspect_err(|error| tracing::debug!(%error, "statfs failed; returning cached values"))
            .ok()
    }

    fn is_subvolume_of_root(&self, subvolume: SubvolumeId) -> bool {
        let (root, _) = &*self.root.lock();
        root.as_ref()
            .is_some_and(|root| root.subvolume == subvolume)
    }

    fn known_space(&self, subvolume: SubvolumeId) -> Option<FileSystemSpace> {
        if self.is_subvolume_of_root(subvolume) {
            Some(self.space.lock().0)
        } else {
            self.subvolumes.lock().get(&subvolume).copied()
        }
    }

    fn set_space(&self, subvolume: SubvolumeId, space: FileSystemSpace) {
        if self.is_subvolume_of_root(subvolume) {
            self.set_root_space(space);
        } else {
            self.subvolumes.lock().put(subvolume, space);
        }
    }

    fn set_root_space(&self, space: FileSystemSpace) {
        let (known, entry) = &mut *self.space.lock();
        if *known != space {
            self.checkpoint_log
                .upsert(entry, CheckpointRecord::Space(space));
            *known = space;
        }
    }

    /// Asks the cluster for the attributes of `ino`. Unless it is a mount point whose attributes are
    /// known, waits for the full RPC deadline.
    pub(crate) async fn getattr(
        &self,
        client: &Client,
        ino: InodeId,
    ) -> Result<FetchedAttr, Error> {
        let cached = if ino == self.root_ino {
            self.root.lock().0.clone()
        } else {
            self.quota_dirs.lock().peek(&ino).cloned()
        };
        let attr = match cached {
            None => client.getattr(ino).await?,
            Some(cached) => match self.with_timeout(client.getattr(ino)).await {
                Some(response) => response?,
                None => return Ok(FetchedAttr::Cached(cached)),
            },
        };
        self.update_attr(&attr);
        Ok(FetchedAttr::Fresh(attr))
    }

    /// Keeps current attributes for use while the cluster is unreachable, if they are those of a
    /// mount point.
    pub(crate) fn update_attr(&self, attr: &Attr) {
        if attr.ino == self.root_ino {
            self.set_root(attr);
        } else if attr.kind == FileKind::Directory
            && let Some(known) = self.quota_dirs.lock().peek_mut(&attr.ino)
        {
            known.clone_from(attr);
        }
    }

    fn set_root(&self, attr: &Attr) {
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
