//! Entries of the trash, and their restore.

use std::{collections::HashMap, ffi::OsStr, os::unix::ffi::OsStrExt as _};

use dfs_common::ErrorCode;
use dfs_proto::{
    convert,
    v1::{ListTrashRequest, TrashCursor, TrashEntry, TrashFilter, TrashReason},
};
use serde::Serialize;

use crate::{
    connection::Connection,
    error::{CliError, PathContext as _},
    files::{apply_umask, create_dir_all, owner},
    format::{bytes, escape, file_time_ns},
    json::NameField,
    path::{cluster_path, parent_and_name, to_path},
};

/// An entry of the trash, as `dfsctl trash list --json` prints it.
#[derive(Clone, Debug, Serialize)]
pub struct TrashEntryView {
    /// The absolute path that the entry had.
    #[serde(flatten)]
    pub path: NameField,
    /// `removed` or `replaced`.
    pub reason: &'static str,
    /// Modification time, in nanoseconds since the Unix epoch.
    pub mtime_ns: i128,
    /// Id of the entry, which is also the number of the inode that holds its content.
    pub id: u64,
    /// The inode that had the path. It differs from `id` if the file was rewritten with `O_TRUNC`.
    pub ino: u64,
    /// When the entry was added, in nanoseconds since the Unix epoch.
    pub at_ns: i64,
    /// When the entry expires, in nanoseconds since the Unix epoch.
    pub expires_ns: i64,
    /// Size in bytes; 0 for a tree.
    pub size: u64,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Whether the entry is a directory with everything in it.
    pub tree: bool,
}

impl TryFrom<TrashEntry> for TrashEntryView {
    type Error = dfs_client::Error;

    fn try_from(entry: TrashEntry) -> Result<Self, Self::Error> {
        Ok(Self {
            path: NameField::new("path", &entry.path),
            reason: match entry.reason() {
                TrashReason::Removed => "removed",
                TrashReason::Replaced => "replaced",
                TrashReason::Unspecified => "unknown",
            },
            mtime_ns: file_time_ns(convert::timestamp(entry.mtime)?),
            id: entry.id,
            ino: entry.ino,
            at_ns: entry.at_ns,
            expires_ns: entry.expires_ns,
            size: entry.size,
            mode: entry.mode,
            uid: entry.uid,
            gid: entry.gid,
            tree: entry.tree,
        })
    }
}

impl TrashEntryView {
    /// The size of a file, or `tree`.
    pub fn describe_size(&self) -> String {
        if self.tree {
            "tree".to_owned()
        } else {
            bytes(self.size)
        }
    }
}

/// Lists up to `limit` entries that match `filter`, sorted by path and then oldest first, starting
/// after the cursor `after`. Also returns the cursor of the next page. A page may be empty even if
/// more pages follow.
///
/// # Errors
/// The deadline expired.
pub async fn list_page(
    dfs: &Connection,
    filter: TrashFilter,
    after: Option<TrashCursor>,
    limit: u32,
) -> Result<(Vec<TrashEntryView>, Option<TrashCursor>), CliError> {
    let request = ListTrashRequest {
        filter: Some(filter),
        after,
        limit,
    };
    let page = dfs.admin().send(request).await?;
    let entries = page.entries.into_iter().map(TrashEntryView::try_from);
    Ok((entries.collect::<Result<_, _>>()?, page.next))
}

/// Returns the entry `id`, if it is in the trash.
pub async fn find_by_id(dfs: &Connection, id: u64) -> Result<Option<TrashEntryView>, CliError> {
    let filter = TrashFilter {
        id,
        ..TrashFilter::default()
    };
    let (entries, _) = list_page(dfs, filter, None, 1).await?;
    // A filter with id 0 matches every entry.
    Ok(entries.into_iter().find(|entry| entry.id == id))
}

/// Chooses the owner and mode of directories that a restore recreates. The trash does not keep
/// their original attributes.
pub struct DirOwnership {
    /// For each directory, the common owner of the files below it and the group of the first file;
    /// `None` if the owners differ.
    owners: HashMap<Vec<u8>, Option<(u32, u32)>>,
    caller: (u32, u32),
    mode: u32,
}

impl DirOwnership {
    /// Creates the ownership for `entries` that are restored to their original paths.
    pub fn new(entries: &[TrashEntryView]) -> Self {
        let mut owners: HashMap<Vec<u8>, Option<(u32, u32)>> = HashMap::new();
        for entry in entries {
            let owner = Some((entry.uid, entry.gid));
            let path = entry.path.as_bytes();
            let path = path.strip_prefix(b"/").unwrap_or(path);
            for (at, _) in path.iter().enumerate().filter(|(_, byte)| **byte == b'/') {
                match owners.get_mut(&path[..at]) {
                    Some(known) if known.is_some_and(|(uid, _)| uid == entry.uid) => {}
                    Some(known) => *known = None,
                    None => drop(owners.insert(path[..at].to_vec(), owner)),
                }
            }
        }
        Self {
            owners,
            caller: owner(),
            mode: apply_umask(0o777),
        }
    }

    /// Creates the ownership for a single file restored to `path`. Only the parent directory gets
    /// the file's owner, because higher directories may be shared.
    pub fn of_parent(path: &[u8], entry: &TrashEntryView) -> Self {
        let parent = path
            .iter()
            .rposition(|byte| *byte == b'/')
            .map(|at| path[..at].to_vec());
        let owners = parent
            .map(|dir| (dir, Some((entry.uid, entry.gid))))
            .into_iter()
            .collect();
        Self {
            owners,
            caller: owner(),
            mode: apply_umask(0o777),
        }
    }

    /// Returns the mode, user and group for `dir`. A directory that contains only another user's
    /// files is private to that user. All other directories belong to the caller.
    pub fn mode_and_owner(&self, dir: &[u8]) -> (u32, (u32, u32)) {
        match self.owners.get(dir) {
            Some(Some(owner)) if owner.0 != self.caller.0 => (0o700, *owner),
            _ => (self.mode, self.caller),
        }
    }
}

/// Restores a file. If `parents` is given, also creates its missing parent directories.
///
/// # Errors
/// The destination exists, has no parent or is in another subvolume, or the entry has expired.
pub async fn restore_one(
    dfs: &Connection,
    entry: &TrashEntryView,
    to: &OsStr,
    parents: Option<&DirOwnership>,
) -> Result<(), CliError> {
    let (parent, _) = parent_and_name(to)?;
    let path = cluster_path(to)?;
    match dfs.symlink_metadata(to_path(&parent)).await {
        Err(error)
            if error.code() == ErrorCode::NotFound
                && let Some(ownership) = parents =>
        {
            create_dir_all(dfs, OsStr::from_bytes(&parent), |dir| {
                ownership.mode_and_owner(dir)
            })
            .await?;
        }
        Err(error) if error.code() == ErrorCode::NotFound => {
            return Err(CliError::not_found(format!(
                "cannot restore /{}: its parent directory does not exist",
                escape(&path)
            ))
            .hint("use --parents to recreate it, or --to PATH to restore elsewhere"));
        }
        found => found.map(drop).context("cannot find", &parent)?,
    }
    match dfs.restore_from_trash(entry.id, to_path(&path)).await {
        Err(error) if error.code() == ErrorCode::AlreadyExists => Err(CliError::from_code(
            ErrorCode::AlreadyExists,
            format!("cannot restore /{}: it already exists", escape(&path)),
        )
        .hint("use --to PATH to restore under another name, or rename the existing file")),
        Err(error) if error.code() == ErrorCode::NotFound => Err(CliError::not_found(format!(
            "cannot restore /{}: it is no longer in the trash, or its parent directory was \
             removed",
            escape(&path)
        ))),
        Err(error) if error.code() == ErrorCode::CrossDevice => Err(CliError::from_code(
            ErrorCode::CrossDevice,
            format!(
                "cannot restore /{}: it was not in this subvolume when it was removed",
                escape(&path)
            ),
        )
        .hint(
            "use --to PATH in its former subvolume, or outside all subvolumes if it had none; \
             then move it with mv(1)",
        )),
        restored => restored.context("cannot restore", &path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_directories_belong_to_owner_of_their_files() {
        let entry = |path: &'static str, uid| {
            let wire = TrashEntry {
                path: path.into(),
                uid,
                gid: uid,
                ..TrashEntry::default()
            };
            TrashEntryView::try_from(wire).expect("is valid")
        };
        let own = (0, 0);
        let mode = 0o755;
        let entries = [
            entry("/home/ann/x/f", 7),
            entry("/home/ann/y", 7),
            entry("/home/bob/f", 8),
            entry("/home/own/f", 0),
        ];
        let entries = [
            &entries[..],
            &[TrashEntryView {
                gid: 9,
                ..entry("/home/ann/z", 7)
            }],
        ]
        .concat();
        let ownership = DirOwnership {
            caller: own,
            mode,
            ..DirOwnership::new(&entries)
        };
        let of = |dir: &str| ownership.mode_and_owner(dir.as_bytes());
        assert_eq!([of("home"), of("home/own")], [(mode, own); 2]);
        assert_eq!(
            [of("home/ann"), of("home/ann/x"), of("home/bob")],
            [7, 7, 8].map(|id| (0o700, (id, id)))
        );
        let single = DirOwnership {
            caller: own,
            mode,
            ..DirOwnership::of_parent(b"srv/a/f", &entry("f", 7))
        };
        assert_eq!(
            [
                single.mode_and_owner(b"srv"),
                single.mode_and_owner(b"srv/a")
            ],
            [(mode, own), (0o700, (7, 7))]
        );
    }
}
