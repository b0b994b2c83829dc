//! The dry run of a snapshot restore: the inverse of the changes since the snapshot.

use std::{collections::BTreeMap, time::Duration};

use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    format::{escape, format_utc, lower_bound_prefix},
    path::components,
    snapshot::{self, DifferenceKind, DifferenceView},
    snapshot_restore::RestorePlan,
};
use dfs_types::FileKind;
use tokio::time::timeout;

use crate::{
    action::Preview,
    html::{links::display_path, widgets::count},
};

/// Maximum number of changed paths that are counted.
const PATHS_MAX: usize = 10_000;
/// Maximum number of paths that are listed for each effect.
const PATHS_SHOWN: usize = 50;
/// How long the leader may search for changes. Less than the request timeout.
const DIFF_TIME_MAX: Duration = Duration::from_secs(6);

/// The effect of a restore on one path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RestoreEffect {
    Delete,
    Recreate,
    /// The content or the attributes of a file have changed, or a name refers to another inode.
    Revert,
    /// A directory keeps its inode, but gets its former attributes and modification time.
    ResetAttributes,
}

impl RestoreEffect {
    const ALL: [Self; 4] = [
        Self::Delete,
        Self::Revert,
        Self::Recreate,
        Self::ResetAttributes,
    ];

    fn heading(self) -> &'static str {
        match self {
            Self::Delete => "Will be deleted",
            Self::Recreate => "Will be recreated",
            Self::Revert => "Will be reverted",
            Self::ResetAttributes => "Directories whose attributes will be reset",
        }
    }
}

/// Why the stream of changes was not read to its end.
enum DiffAbort {
    TooManyPaths,
    Failed(dfs_client::Error),
}

impl From<dfs_client::Error> for DiffAbort {
    fn from(error: dfs_client::Error) -> Self {
        Self::Failed(error)
    }
}

/// The paths that a restore changes.
struct RestoreEffects {
    /// Cluster path that is restored.
    target: Vec<u8>,
    /// By cluster path, with the kind of the inode that the effect applies to.
    paths: BTreeMap<Vec<u8>, (RestoreEffect, FileKind)>,
}

impl RestoreEffects {
    fn new(target: &[u8]) -> Self {
        Self {
            target: target.to_vec(),
            paths: BTreeMap::new(),
        }
    }

    /// Records the inverse of `change`, if it is at or below the restored path.
    fn add_change(&mut self, difference: &DifferenceView) -> Result<(), DiffAbort> {
        let names = components(difference.path.as_bytes());
        if !names.starts_with(&components(&self.target)) {
            return Ok(());
        }
        let effect = match (difference.change, difference.kind) {
            (DifferenceKind::Added, _) => RestoreEffect::Delete,
            (DifferenceKind::Removed, _) => RestoreEffect::Recreate,
            (DifferenceKind::Modified, FileKind::Directory) => RestoreEffect::ResetAttributes,
            (DifferenceKind::Modified, _) => RestoreEffect::Revert,
        };
        if self.paths.len() == PATHS_MAX {
            return Err(DiffAbort::TooManyPaths);
        }
        self.add(names.join(&b'/'), effect, difference.kind);
        Ok(())
    }

    fn add(&mut self, path: Vec<u8>, effect: RestoreEffect, kind: FileKind) {
        use RestoreEffect::{Delete, Recreate, ResetAttributes, Revert};
        let (known, _) = self.paths.entry(path).or_insert((effect, kind));
        *known = match (*known, effect) {
            (Delete, Recreate) | (Recreate, Delete) => Revert,
            // A renamed inode can also be reported as modified, under its new name.
            (Revert | ResetAttributes, Delete | Recreate) => effect,
            (known, _) => known,
        };
    }

    /// Whether a directory above `path` has been replaced. The diff reports every entry of the
    /// replacement as added, even if the snapshot has an entry with the same name.
    fn is_below_reverted(&self, path: &[u8]) -> bool {
        let slashes = path.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        slashes
            .filter_map(|(at, _)| self.paths.get(&path[..at]))
            .any(|(effect, _)| *effect == RestoreEffect::Revert)
    }

    /// The paths with the given effect, in byte order. Directories end with a slash.
    fn paths_with(&self, effect: RestoreEffect) -> impl Iterator<Item = String> {
        self.paths
            .iter()
            .filter(move |(path, (other, _))| *other == effect && !self.is_below_reverted(path))
            .map(|(path, (_, kind))| {
                let needs_slash = *kind == FileKind::Directory && !path.is_empty();
                display_path(path) + if needs_slash { "/" } else { "" }
            })
    }
}

/// Describes the effects of `plan`.
///
/// # Errors
/// The snapshot has been deleted, or the leader does not respond.
pub(crate) async fn preview(dfs: &Connection, plan: &RestorePlan) -> Result<Preview, CliError> {
    let path = plan.path();
    let snapshot = plan.snapshot();
    let mut preview = Preview::new(
        "Restore from a snapshot",
        "The path returns to its state in the snapshot. Directories are deleted, reverted or \
         recreated with everything in them. No data is copied.",
    );
    preview.fact("Path", display_path(path));
    preview.fact("Snapshot", escape(&snapshot.name));
    preview.fact("Taken", format!("{} UTC", format_utc(snapshot.created_ns)));
    preview.fact(
        "Current state",
        "Saved first, as the snapshot before-restore-TIME",
    );

    let mut effects = RestoreEffects::new(path);
    let diff = snapshot::diff(dfs, plan.subvolume(), snapshot, None, |changes| {
        changes
            .iter()
            .try_for_each(|change| effects.add_change(change))
    });
    let is_complete = match timeout(DIFF_TIME_MAX, diff).await {
        Ok(Ok(())) => true,
        Ok(Err(DiffAbort::Failed(error))) => return Err(error.into()),
        Ok(Err(DiffAbort::TooManyPaths)) | Err(_) => false,
    };
    // If an ancestor was renamed or replaced, the diff lists only that ancestor.
    let entry = plan.resolve(dfs).await?;
    if let Some(source) = &entry.source {
        let original = source.ino.snapshot_parts().map(|(_, ino)| ino);
        let effect = match &entry.live {
            None => Some(RestoreEffect::Recreate),
            Some(live) if Some(live.ino) != original => Some(RestoreEffect::Revert),
            Some(_) => None,
        };
        if let Some(effect) = effect {
            effects.paths.insert(path.to_vec(), (effect, source.kind));
        }
    }

    for effect in RestoreEffect::ALL {
        let total = effects.paths_with(effect).count();
        let bound = lower_bound_prefix(!is_complete);
        let mut heading = format!("{}: {bound}{}", effect.heading(), count(total as u64));
        if total > PATHS_SHOWN {
            heading += &format!(", of which {PATHS_SHOWN} are shown");
        }
        preview.list(
            heading,
            effects.paths_with(effect).take(PATHS_SHOWN).collect(),
        );
    }
    if is_complete && effects.paths.is_empty() {
        preview.fact("Changes", "None since the snapshot");
    } else {
        preview.warning(
            "A restore is not atomic: changed files are missing for a while. Stop the programs \
             that use them first.",
        );
    }
    if !is_complete {
        preview.warning(
            "There are too many changes to count here. `dfsctl snapshot diff` lists all of them.",
        );
    }
    Ok(preview)
}

#[cfg(test)]
mod tests {
    use super::{RestoreEffect::*, *};

    #[test]
    fn entries_of_a_replaced_directory_are_not_listed_as_deleted() {
        let mut effects = RestoreEffects::new(b"data");
        effects.add(b"data/a".to_vec(), Recreate, FileKind::Directory);
        effects.add(b"data/a".to_vec(), Delete, FileKind::Directory);
        effects.add(b"data/a/f".to_vec(), Delete, FileKind::File);
        effects.add(b"data/ab".to_vec(), Delete, FileKind::File);
        assert_eq!(effects.paths_with(Revert).collect::<Vec<_>>(), ["/data/a/"]);
        assert_eq!(effects.paths_with(Delete).collect::<Vec<_>>(), ["/data/ab"]);
    }

    #[test]
    fn effects_on_one_path_are_merged_in_any_order() {
        for (first, second, merged) in [
            (Delete, Recreate, Revert),
            (Recreate, Delete, Revert),
            (Revert, Delete, Delete),
            (Delete, Revert, Delete),
        ] {
            let mut effects = RestoreEffects::new(b"data");
            effects.add(b"data/f".to_vec(), first, FileKind::File);
            effects.add(b"data/f".to_vec(), second, FileKind::File);
            assert_eq!(effects.paths_with(merged).collect::<Vec<_>>(), ["/data/f"]);
        }
    }
}
