//! Restores a path from a snapshot, after saving its current state as another snapshot.

use dfs_common::{Attr, ErrorCode, FileKind, SubvolumeId};
use dfs_control::restore::{RestoreEntry, RestoreStats, restore_snapshot};
use dfs_proto::v1::Usage;
use serde::Serialize;

use crate::{
    connection::Connection,
    error::{CliError, PathContext as _},
    format::{bytes, escape, pluralize},
    path::{components, from_root, join_path},
    snapshot::{SnapshotSizes, SnapshotView, create_with_time, find},
    subvolume::{self, SubvolumeView},
};

/// The progress or the result of a restore, as `dfsctl snapshot restore --json` prints it.
#[derive(Clone, Debug, Serialize)]
pub struct RestoreView {
    /// The name of the snapshot of the state before the restore.
    pub safety_snapshot: String,
    /// The fields `removed`, `created` and `updated`.
    #[serde(flatten)]
    pub stats: RestoreStats,
}

/// A validated request to restore a path from a snapshot. Creating one changes nothing.
#[derive(Debug)]
pub struct RestorePlan {
    subvolume: SubvolumeView,
    snapshot: SnapshotView,
    path: Vec<u8>,
}

impl RestorePlan {
    /// Plans to restore the cluster path `path` from the snapshot `name` of its subvolume.
    ///
    /// # Errors
    /// The path is not in the snapshot, its parent directory no longer exists, or the result
    /// would exceed the quota.
    pub async fn new(dfs: &Connection, path: &[u8], name: &str) -> Result<Self, CliError> {
        let shown = escape(&from_root(path));
        // The path may have been deleted, so it is matched by name, not by inode.
        let mut subvolumes = subvolume::list(dfs).await?.into_iter();
        let containing = subvolumes
            .rfind(|other| components(path).starts_with(&components(other.path.as_bytes())));
        let Some(subvolume) = containing else {
            let message = format!("cannot restore {shown}: it is not in a subvolume");
            return Err(CliError::not_found(message)
                .hint("`dfsctl subvolume list` shows the directories that can have snapshots"));
        };
        let plan = Self {
            snapshot: find(dfs, &subvolume, name, SnapshotSizes::Total).await?,
            subvolume,
            path: path.to_vec(),
        };
        plan.check_quota(dfs, &plan.resolve(dfs).await?).await?;
        Ok(plan)
    }

    /// Fails unless the restored tree fits into the quota, because a restore removes files before it
    /// creates any.
    async fn check_quota(&self, dfs: &Connection, entry: &RestoreEntry) -> Result<(), CliError> {
        let Some(subvolume) = subvolume::containing(dfs, self.subvolume.root).await? else {
            return Ok(());
        };
        // Far below the quota, no traversal is needed.
        if !subvolume.is_over_quota(add(subvolume.usage, self.snapshot.usage)) {
            return Ok(());
        }
        let mut remaining = subvolume.usage;
        if let Some(live) = &entry.live {
            let live = dfs.admin().reachable_usage(live.ino).await?;
            let kept = live.linked_outside.unwrap_or_default();
            remaining = subtract(remaining, subtract(live.usage.unwrap_or_default(), kept));
        }
        let mut needed = remaining;
        if let Some(source) = &entry.source {
            let source = dfs.admin().reachable_usage(source.ino).await?;
            needed = add(needed, source.usage.unwrap_or_default());
        }
        if !subvolume.is_over_quota(needed) {
            return Ok(());
        }
        let message = format!(
            "cannot restore {}: {} would use {} in {}, which exceeds its quota",
            escape(&entry.path),
            subvolume.path,
            bytes(needed.bytes),
            pluralize(needed.inodes, "inode"),
        );
        Err(CliError::from_code(ErrorCode::QuotaExceeded, message).hint(
            "nothing was changed; raise the quota with `dfsctl quota set`, or delete removed trees, \
             which count against it, with `dfsctl trash empty`",
        ))
    }

    /// The subvolume that contains the path.
    pub fn subvolume(&self) -> &SubvolumeView {
        &self.subvolume
    }

    /// The snapshot to restore from.
    pub fn snapshot(&self) -> &SnapshotView {
        &self.snapshot
    }

    /// The cluster path to restore.
    pub fn path(&self) -> &[u8] {
        &self.path
    }

    fn names_below_root(&self) -> Vec<&[u8]> {
        components(&self.path).split_off(components(self.subvolume.path.as_bytes()).len())
    }

    /// Looks up the path in the snapshot and in the live tree.
    ///
    /// # Errors
    /// The path is not in the snapshot, or its parent directory no longer exists.
    pub async fn resolve(&self, dfs: &Connection) -> Result<RestoreEntry, CliError> {
        let client = dfs.client();
        let root = self.subvolume.root;
        // The root exists in both trees, so its name is never created or removed.
        let mut entry = RestoreEntry {
            path: self.subvolume.path.as_bytes().to_vec(),
            parent: root,
            name: Vec::new(),
            source: Some(client.getattr(self.snapshot.root).await?),
            live: Some(client.getattr(root).await?),
        };
        for name in self.names_below_root() {
            let path = join_path(&entry.path[1..], name);
            let Some(source) = look_up(dfs, entry.source.as_ref(), name, &path).await? else {
                let message = format!(
                    "cannot restore /{}: it does not exist in snapshot {}",
                    escape(&path),
                    escape(&self.snapshot.name)
                );
                return Err(CliError::not_found(message));
            };
            let Some(parent) = entry.live.filter(|live| live.kind == FileKind::Directory) else {
                let parent = escape(&entry.path);
                let message = format!(
                    "cannot restore /{}: the directory {parent} no longer exists",
                    escape(&path)
                );
                return Err(
                    CliError::not_found(message).hint(format!("restore or create {parent}"))
                );
            };
            entry = RestoreEntry {
                path: from_root(&path),
                parent: parent.ino,
                name: name.to_vec(),
                source: Some(source),
                live: look_up(dfs, Some(&parent), name, &path).await?,
            };
        }
        Ok(entry)
    }

    /// Saves the current state as a snapshot, and restores the path. `on_progress` is first called
    /// when that snapshot exists. Not cancel safe: dropping the future leaves the tree partly
    /// restored.
    ///
    /// # Errors
    /// As [`Self::new`] and [`restore_snapshot`]. The hint says how to complete or undo the
    /// restore.
    pub async fn run(
        &self,
        dfs: &Connection,
        mut on_progress: impl FnMut(&RestoreView),
    ) -> Result<RestoreView, CliError> {
        // Resolved again, because the tree may have changed while the user was confirming.
        let entry = self.resolve(dfs).await?;
        self.check_quota(dfs, &entry).await?;
        let id = SubvolumeId(self.subvolume.id);
        let mut view = RestoreView {
            safety_snapshot: create_with_time(dfs, id, "before-restore-").await?.name,
            stats: RestoreStats::default(),
        };
        on_progress(&view);
        let restored = restore_snapshot(dfs.client(), entry, |stats| {
            view.stats = stats;
            on_progress(&view);
        });
        view.stats = restored.await.map_err(|error| {
            let remedy = match error.code() {
                ErrorCode::QuotaExceeded => {
                    "raise the quota or delete removed trees with `dfsctl trash empty`, and "
                }
                _ => "",
            };
            CliError::from(error).hint(format!(
                "the restore is incomplete; {remedy}run the command again, or restore snapshot {} \
                 to undo it",
                view.safety_snapshot
            ))
        })?;
        Ok(view)
    }
}

fn add(a: Usage, b: Usage) -> Usage {
    Usage {
        bytes: a.bytes.saturating_add(b.bytes),
        inodes: a.inodes.saturating_add(b.inodes),
    }
}

fn subtract(a: Usage, b: Usage) -> Usage {
    Usage {
        bytes: a.bytes.saturating_sub(b.bytes),
        inodes: a.inodes.saturating_sub(b.inodes),
    }
}

/// Returns the entry `name` of `parent`; `None` if it is missing or `parent` is not a directory.
async fn look_up(
    dfs: &Connection,
    parent: Option<&Attr>,
    name: &[u8],
    path: &[u8],
) -> Result<Option<Attr>, CliError> {
    let Some(parent) = parent.filter(|parent| parent.kind == FileKind::Directory) else {
        return Ok(None);
    };
    match dfs.client().lookup(parent.ino, name).await {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        found => found.map(Some).context("cannot restore", path),
    }
}
