//! Entries of the trash: how they are selected, counted and restored.

use std::{collections::HashMap, ffi::OsStr, fmt, os::unix::ffi::OsStrExt as _, time::Duration};

use dfs_client::RestoreDestination;
use dfs_proto::{
    convert,
    v1::{
        DirectoryPermissions, EmptyTrashResponse, ListTrashRequest, TrashCursor, TrashEntry,
        TrashFilter, TrashReason,
    },
};
use dfs_types::{ErrorCode, FileKind, InodeId};
use serde::Serialize;

use crate::{
    connection::{Connection, time_before},
    error::{CliError, PathContext as _},
    files::{create_dir_all, owner},
    format::{bytes, escape, file_time_ns, pluralize},
    json::NameField,
    path::{cluster_path, parent_and_name, to_path},
};

/// An entry of the trash, as `dfsctl trash list --json` prints it.
#[derive(Clone, Debug, Serialize)]
pub struct TrashEntryView {
    /// The absolute path that the entry had.
    #[serde(flatten)]
    pub path: NameField,
    /// `removed`, `replaced`, `expired` or `salvaged`; `unknown` for a reason of a later release.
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
    /// Whether the entry holds uncommitted data that covers only a part of its file. The rest of
    /// the file reads as zeros.
    pub incomplete: bool,
    /// The nearest directories of the path when the entry was added, from the parent upwards.
    #[serde(skip)]
    pub ancestors: Vec<DirectoryPermissions>,
}

impl TryFrom<TrashEntry> for TrashEntryView {
    type Error = dfs_client::Error;

    fn try_from(entry: TrashEntry) -> Result<Self, Self::Error> {
        Ok(Self {
            path: NameField::new("path", &entry.path),
            reason: match entry.reason() {
                TrashReason::Removed => "removed",
                TrashReason::Replaced => "replaced",
                TrashReason::Expired => "expired",
                TrashReason::Salvaged => "salvaged",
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
            incomplete: entry.incomplete,
            ancestors: entry.ancestors,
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

/// Chooses the owner and mode of directories that a restore creates, so that no user gains access
/// to the restored files.
pub struct DirOwnership {
    /// The former permissions of each directory, by cluster path.
    former: HashMap<Vec<u8>, DirectoryPermissions>,
    /// For a directory whose former permissions are unknown or ambiguous.
    private: DirectoryPermissions,
}

impl DirOwnership {
    /// Collects the former permissions of the directories above `entries`. If the entries record
    /// different modes for a directory, the directory grants only the access that all of them
    /// grant. If they record different owners, it becomes private to the caller.
    pub fn new(entries: &[TrashEntryView]) -> Self {
        let (uid, gid) = owner();
        let private = DirectoryPermissions {
            ino: 0,
            mode: 0o700,
            uid,
            gid,
        };
        let mut former: HashMap<Vec<u8>, DirectoryPermissions> = HashMap::new();
        for entry in entries {
            let path = entry.path.as_bytes();
            let path = path.strip_prefix(b"/").unwrap_or(path);
            let ends = (0..path.len()).rev().filter(|at| path[*at] == b'/');
            for (index, end) in ends.enumerate() {
                let dir = entry.ancestors.get(index).copied().unwrap_or(private);
                let known = former.entry(path[..end].to_vec()).or_insert(dir);
                if (known.uid, known.gid) == (dir.uid, dir.gid) {
                    known.mode =
                        (known.mode & dir.mode) | ((known.mode | dir.mode) & libc::S_ISVTX);
                } else {
                    *known = private;
                }
            }
        }
        Self { former, private }
    }

    /// Returns the mode, user and group for the cluster path `dir`.
    pub fn mode_and_owner(&self, dir: &[u8]) -> (u32, (u32, u32)) {
        let dir = self.former.get(dir).unwrap_or(&self.private);
        (dir.mode, (dir.uid, dir.gid))
    }
}

/// The error of a restore to the cluster path `path`, which is in use.
pub fn destination_exists(path: &[u8]) -> CliError {
    CliError::from_code(
        ErrorCode::AlreadyExists,
        format!("cannot restore /{}: it already exists", escape(path)),
    )
    .hint("use --to PATH to restore under another name, or rename the existing file")
}

/// Checks the existing directories on `parent`, the cluster path that contained `entry`. The
/// cluster makes the same check when it restores the entry. By then, however, this client would
/// have created the missing directories, possibly behind another user's symbolic link.
///
/// # Errors
/// A former directory of the entry has been replaced by a directory of another owner, or by
/// something that is not a directory. Anyone can take a free name in a directory such as `/tmp`,
/// and would otherwise receive the restored file.
async fn check_former_directories(
    dfs: &Connection,
    entry: &TrashEntryView,
    parent: &[u8],
) -> Result<(), CliError> {
    let refusal = |code: ErrorCode, reason: String| {
        let message = format!(
            "cannot restore {}: {reason}; restore it elsewhere and under another name with \
             `dfsctl trash restore {} --to PATH`",
            entry.path, entry.id
        );
        CliError::from_code(code, message)
    };
    let names: Vec<&[u8]> = parent
        .split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty())
        .collect();
    let mut directory = InodeId::ROOT;
    for (depth, name) in names.iter().enumerate() {
        let attr = match dfs.client().lookup(directory, name).await {
            Err(error) if error.code() == ErrorCode::NotFound => break,
            found => found.context("cannot find", parent)?,
        };
        let path = names[..=depth].join(&b'/');
        if attr.kind != FileKind::Directory {
            let reason = format!("/{} is not a directory", escape(&path));
            return Err(refusal(ErrorCode::NotDirectory, reason));
        }
        // `DirOwnership` creates such a directory if the entries disagree about its owner.
        let is_private_to_caller = attr.uid == owner().0 && attr.mode & 0o077 == 0;
        if let Some(former) = entry.ancestors.get(names.len() - 1 - depth)
            && former.ino != attr.ino.0
            && former.uid != attr.uid
            && !is_private_to_caller
        {
            let reason = format!(
                "/{} belonged to user {}, and has been replaced by a directory of user {}",
                escape(&path),
                former.uid,
                attr.uid
            );
            return Err(refusal(ErrorCode::PermissionDenied, reason));
        }
        directory = attr.ino;
    }
    Ok(())
}

/// Restores a file. If `parents` is given, also creates its missing parent directories.
///
/// # Errors
/// The destination exists, has no parent or is in another subvolume, or the entry has expired. A
/// restore to the original path also fails if a directory of another owner has replaced one of the
/// directories on that path.
pub async fn restore_one(
    dfs: &Connection,
    entry: &TrashEntryView,
    to: &OsStr,
    parents: Option<&DirOwnership>,
) -> Result<(), CliError> {
    let (parent, _) = parent_and_name(to)?;
    let path = cluster_path(to)?;
    let is_original_path = entry.path.as_bytes().strip_prefix(b"/") == Some(&path[..]);
    let destination = if is_original_path {
        check_former_directories(dfs, entry, &parent).await?;
        RestoreDestination::FormerPath
    } else {
        RestoreDestination::Chosen
    };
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
    let restored = dfs
        .restore_from_trash(entry.id, to_path(&path), destination)
        .await;
    match restored {
        Err(error) if error.code() == ErrorCode::AlreadyExists => Err(destination_exists(&path)),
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

/// Selects the entries at or below `path`.
#[must_use]
pub fn subtree_filter(path: &[u8]) -> TrashFilter {
    TrashFilter {
        path: path.to_vec().into(),
        subtree: true,
        ..TrashFilter::default()
    }
}

/// A filter for the entries at or below `path` that are older than `ago` at `now_ns`. Entries that
/// arrive later, for example during the confirmation prompt, do not match.
#[must_use]
pub fn removed_before(path: &[u8], now_ns: i64, ago: Duration) -> TrashFilter {
    TrashFilter {
        until_ns: time_before(now_ns, ago),
        ..subtree_filter(path)
    }
}

/// The number and size of some trash entries.
#[derive(Clone, Copy, Default, Serialize)]
pub struct TrashTotals {
    /// All entries, including trees.
    files: u64,
    /// The size of a tree is not known.
    bytes: u64,
    trees: u64,
}

impl From<EmptyTrashResponse> for TrashTotals {
    fn from(wire: EmptyTrashResponse) -> Self {
        Self {
            files: wire.files,
            bytes: wire.bytes,
            trees: wire.trees,
        }
    }
}

impl TrashTotals {
    /// Returns whether there are no entries.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.files == 0
    }
}

impl fmt::Display for TrashTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file_count = self.files.saturating_sub(self.trees);
        let files = format!("{} ({})", pluralize(file_count, "file"), bytes(self.bytes));
        let trees = pluralize(self.trees, "directory tree");
        match (file_count, self.trees) {
            (_, 0) => write!(f, "{files}"),
            (0, _) => write!(f, "{trees}"),
            _ => write!(f, "{files} and {trees}"),
        }
    }
}

/// Counts the entries at or below `path` that are older than `retention`.
///
/// # Errors
/// A request to the leader has failed.
pub async fn count_expiring(
    dfs: &Connection,
    path: &[u8],
    retention: Duration,
) -> Result<TrashTotals, CliError> {
    let now_ns = dfs.admin().cluster_status().await?.now_ns;
    let filter = removed_before(path, now_ns, retention);
    Ok(dfs.admin().empty_trash(filter, true).await?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `ancestors` are (mode, owner), from the parent upwards.
    fn entry(path: &'static str, ancestors: &[(u32, u32)]) -> TrashEntryView {
        let ancestors = ancestors.iter().map(|&(mode, uid)| DirectoryPermissions {
            ino: 0,
            mode,
            uid,
            gid: uid,
        });
        let wire = TrashEntry {
            path: path.into(),
            ancestors: ancestors.collect(),
            ..TrashEntry::default()
        };
        TrashEntryView::try_from(wire).expect("is valid")
    }

    #[test]
    fn recreated_directories_grant_no_more_than_before() {
        let ownership = DirOwnership::new(&[
            entry("/home/ann/f", &[(0o750, 7), (0o755, 0)]),
            entry("/changed/f", &[(0o1770, 7)]),
            entry("/changed/g", &[(0o755, 7)]),
            entry("/reused/f", &[(0o755, 7)]),
            entry("/reused/g", &[(0o755, 8)]),
            entry("/unknown/d/f", &[(0o755, 7)]),
        ]);
        let of = |dir: &str| ownership.mode_and_owner(dir.as_bytes());
        assert_eq!(of("home"), (0o755, (0, 0)));
        assert_eq!(of("home/ann"), (0o750, (7, 7)));
        assert_eq!(of("changed"), (0o1750, (7, 7)));
        for dir in ["reused", "unknown", "elsewhere"] {
            assert_eq!(of(dir), (0o700, owner()), "{dir}");
        }
    }

    #[test]
    fn trees_are_not_described_as_empty_files() {
        let describe = |files, bytes, trees| {
            TrashTotals {
                files,
                bytes,
                trees,
            }
            .to_string()
        };
        assert_eq!(describe(2, 1024, 0), "2 files (1.0 KiB)");
        assert_eq!(describe(1, 0, 1), "1 directory tree");
        assert_eq!(describe(3, 5, 2), "1 file (5 B) and 2 directory trees");
    }

    #[test]
    fn empty_ignores_entries_added_after_the_prompt() {
        let until_ns =
            |seconds| removed_before(b"", 5_000_000_000, Duration::from_secs(seconds)).until_ns;
        assert_eq!([0, 2, 9].map(until_ns), [5_000_000_000, 3_000_000_000, 1]);
    }
}
