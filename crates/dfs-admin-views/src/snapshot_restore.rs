//! Restores a path from a snapshot, after saving its current state as another snapshot.

use dfs_admin_client::restore::{RestoreEntry, RestoreStats, restore_snapshot};
use dfs_proto::v1::Usage;
use dfs_types::{Attr, ErrorCode, FileKind, SubvolumeId};
use serde::Serialize;

use crate::{
    connection::Connection,
    error::{CliError, PathContext as _},
    exit::ExitStatus,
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
    /// Plans to restore the cluster path `path` from the snapshot `name` of the innermost subvolume
    /// that contains the path and has such a snapshot.
    ///
    /// # Errors
    /// The path is not in the snapshot, its parent directory no longer exists, or the result
    /// would exceed a quota or lack a subvolume.
    pub async fn new(dfs: &Connection, path: &[u8], name: &str) -> Result<Self, CliError> {
        let shown = escape(&from_root(path));
        // The path may have been deleted, so it is matched by name, not by inode.
        let subvolumes = subvolume::list(dfs).await?;
        let mut first_error = None;
        for subvolume in subvolumes.iter().rev() {
            if !contains(subvolume.path.as_bytes(), path) {
                continue;
            }
            match find(dfs, subvolume, name, SnapshotSizes::Total).await {
                Ok(snapshot) => {
                    let plan = Self {
                        subvolume: subvolume.clone(),
                        snapshot,
                        path: path.to_vec(),
                    };
                    plan.validate(dfs).await?;
                    return Ok(plan);
                }
                Err(error) if error.exit == ExitStatus::NotFound => {
                    first_error.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        Err(first_error.unwrap_or_else(|| {
            CliError::not_found(format!("cannot restore {shown}: it is not in a subvolume"))
                .hint("`dfsctl subvolume list` shows the directories that can have snapshots")
        }))
    }

    /// Resolves the path, and checks all subvolumes above and below it. A restore removes files
    /// before it creates any, so it must not start if it cannot finish.
    async fn validate(&self, dfs: &Connection) -> Result<RestoreEntry, CliError> {
        let entry = self.resolve(dfs).await?;
        for subvolume in subvolume::list(dfs).await? {
            let root = subvolume.path.as_bytes();
            let is_affected = contains(&self.path, root) || contains(root, &self.path);
            if is_affected && subvolume.mirror_target().is_some() {
                let message = format!(
                    "cannot restore {}: {} is the target of a mirror, which is read-only",
                    escape(&entry.path),
                    subvolume.path
                );
                return Err(CliError::from_code(ErrorCode::ReadOnly, message)
                    .hint("copy the files out of the snapshot, or see `dfsctl mirror promote`"));
            }
            if contains(&self.path, root) {
                let nested = self.resolve_subvolume(dfs, &subvolume).await?;
                self.check_quota(dfs, &subvolume, &nested).await?;
            } else if contains(root, &self.path) {
                self.check_quota(dfs, &subvolume, &entry).await?;
            }
        }
        Ok(entry)
    }

    /// Looks up the root of `subvolume`, which lies at or below the restored path. Fails if the
    /// snapshot has no such directory, because the restore would have to remove the subvolume, and
    /// cannot.
    async fn resolve_subvolume(
        &self,
        dfs: &Connection,
        subvolume: &SubvolumeView,
    ) -> Result<RestoreEntry, CliError> {
        let is_directory = |attr: &Attr| attr.kind == FileKind::Directory;
        match self.resolve_path(dfs, subvolume.path.as_bytes()).await {
            Ok(entry) if entry.source.as_ref().is_some_and(is_directory) => return Ok(entry),
            Err(error) if error.exit != ExitStatus::NotFound => return Err(error),
            Ok(_) | Err(_) => {}
        }
        let root = &subvolume.path;
        let message = format!(
            "cannot restore {}: it would remove the subvolume {root}, which snapshot {} lacks",
            escape(&from_root(&self.path)),
            escape(&self.snapshot.name)
        );
        Err(CliError::from_code(ErrorCode::NotPermitted, message).hint(format!(
            "nothing was changed; run `dfsctl subvolume remove {root}` first, or restore the other \
             directories one by one"
        )))
    }

    /// Fails unless `subvolume` stays within its quota when `entry` is restored.
    async fn check_quota(
        &self,
        dfs: &Connection,
        subvolume: &SubvolumeView,
        entry: &RestoreEntry,
    ) -> Result<(), CliError> {
        // If the current usage and the whole snapshot fit into the quota together, the restore fits
        // too, and the trees need not be traversed.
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
            "nothing was changed; raise the quota with `dfsctl quota set`, or run `dfsctl trash empty`, \
             because removed trees count against the quota while they are in the trash",
        ))
    }

    /// The subvolume of the snapshot.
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

    /// Looks up the path in the snapshot and in the live tree.
    ///
    /// # Errors
    /// The path is not in the snapshot, or its parent directory no longer exists.
    pub async fn resolve(&self, dfs: &Connection) -> Result<RestoreEntry, CliError> {
        self.resolve_path(dfs, &self.path).await
    }

    async fn resolve_path(&self, dfs: &Connection, path: &[u8]) -> Result<RestoreEntry, CliError> {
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
        let root_depth = components(self.subvolume.path.as_bytes()).len();
        for name in components(path).split_off(root_depth) {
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
        let entry = self.validate(dfs).await?;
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

/// Whether `path` is `directory` or below it.
fn contains(directory: &[u8], path: &[u8]) -> bool {
    components(path).starts_with(&components(directory))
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
