//! Restores into a local file system, without a cluster.
//!
//! A directory belongs to the user of this process and has mode 0700 until everything below it is
//! complete, so no other user can redirect the restore. A file that cannot be restored exactly is
//! reported, and the restore continues with the next one. The file is removed if its content is
//! incomplete, and stays if only its attributes cannot be set.
//!
//! A restore applies the steps of a walk through the backup, and periodically records the number of
//! durable steps in a [`ProgressFile`] beside the destination. A resumed restore skips the files
//! before the recorded step, and creates all later files again. It reopens every existing directory
//! and sets its attributes again, because a directory may already have its final mode and ACLs.

use std::{
    cell::Cell,
    collections::HashMap,
    ffi::OsStr,
    fs::File,
    io,
    os::unix::{ffi::OsStrExt as _, fs::FileExt as _},
    path::Path,
};

use bytes::Bytes;
use dfs_client::{
    copy::local::{LocalAttributes, LocalDir, LocalEntry, LocalInode},
    walk::child_path,
};
use dfs_proto::v1;
use dfs_types::Timestamp;
use futures::{TryStreamExt as _, stream};
use rustix::fs::FileType;

use super::{BackupSelection, READS_PARALLEL, progress::ProgressFile};
use crate::{
    StreamStats,
    repository::{CatalogWalk, DamagedBlobs, RepositoryError, WalkStep},
};

/// The minimum and maximum work between two updates of the progress file, in bytes. Each update
/// syncs the file system.
const UNSAVED_WORK: (u64, u64) = (32 << 20, 4 << 30);
/// Creating a name counts as much work as writing this many bytes.
const NAME_WORK: u64 = 16 << 10;

/// Restores the selection to the destination path of `progress`. Owners are restored only by the
/// superuser. `on_progress` receives cumulative statistics, and each path that was not restored
/// exactly, with the reason.
///
/// # Errors
/// The store fails. The files up to that point remain.
pub async fn to_local(
    selection: BackupSelection<'_>,
    progress: &ProgressFile,
    on_progress: impl FnMut(StreamStats, Option<(&Path, io::Error)>),
) -> Result<StreamStats, RepositoryError> {
    let repository = selection.repository;
    let mut restore = LocalRestore {
        destination: progress.destination(),
        progress,
        steps: 0,
        saved_work: 0,
        has_problems: false,
        top: None,
        current: None,
        stack: Vec::new(),
        first_names: HashMap::new(),
        stats: StreamStats::default(),
        on_progress,
    };
    let read = async |backup: &v1::StoredBackup| {
        // Damaged data is not looked for in advance, because reading it below reveals the damage.
        let none = DamagedBlobs::default();
        let walk = CatalogWalk::new(repository, backup, selection.path, &none).await?;
        let steps = stream::try_unfold(walk, async |mut walk| {
            Ok(walk.next().await?.map(|step| (step, walk)))
        });
        let remaining = Cell::new(progress.finished_steps());
        let with_origin = |step| {
            // Progress is recorded only until the first loss. A loss among the finished steps is
            // therefore new damage, which has shifted the step numbers, so every later step must be
            // done again.
            if matches!(step, WalkStep::Lost { .. }) {
                remaining.set(0);
            }
            match remaining.replace(remaining.get().saturating_sub(1)) {
                0 => (step, StepOrigin::New),
                _ => (step, StepOrigin::Finished),
            }
        };
        let with_data = |(step, origin)| async move {
            let data = match step {
                WalkStep::Extent(extent) if origin == StepOrigin::New => {
                    repository
                        .read_slice(extent.blob, extent.blob_offset, extent.length)
                        .await
                }
                _ => Ok(Bytes::new()),
            };
            match data {
                Err(error) if !error.is_damage() => Err(error),
                data => Ok((step, origin, data.map_err(io::Error::other))),
            }
        };
        let mut steps = Box::pin(
            steps
                .map_ok(with_origin)
                .map_ok(with_data)
                .try_buffered(READS_PARALLEL),
        );
        while let Some((step, origin, data)) = steps.try_next().await? {
            restore.apply(step, origin, data);
        }
        Ok(())
    };
    let result = selection.hold(read).await;
    restore.sync();
    result?;
    // After a problem, whose cause may be a full disk, the progress file is kept. The restore thus
    // stays marked as incomplete and can be resumed.
    if !restore.has_problems {
        restore.check(b"", progress.remove());
    }
    Ok(restore.stats)
}

/// Whether a step is still to be done, or an earlier, interrupted restore has made it durable.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StepOrigin {
    New,
    Finished,
}

/// An inode that the walk has entered.
struct OpenPath {
    /// Relative to the destination.
    path: Vec<u8>,
    inode: Box<v1::CatalogInode>,
    state: PathState,
}

enum PathState {
    /// A regular file that is being written.
    Writing(File, LocalEntry),
    Directory,
    Symlink(LocalEntry),
    Node(LocalEntry),
    /// An earlier, interrupted restore has completed the file.
    Finished,
    /// The path could not be restored, and the error has been reported for it or for an ancestor.
    Failed,
}

struct LocalRestore<'a, P> {
    destination: &'a Path,
    progress: &'a ProgressFile,
    /// The number of steps that were applied.
    steps: u64,
    /// The work that had been done at the last update of the progress file.
    saved_work: u64,
    /// Whether an error has been reported. Progress is then no longer recorded, so that a resumed
    /// restore retries the affected file instead of skipping it.
    has_problems: bool,
    /// The destination, once it has been created as a directory.
    top: Option<LocalDir>,
    /// The innermost directory of `stack`, if it is open. The others are opened again when needed.
    current: Option<LocalDir>,
    stack: Vec<OpenPath>,
    /// The paths of the inodes that have several names.
    first_names: HashMap<u64, Vec<u8>>,
    stats: StreamStats,
    on_progress: P,
}

impl<P: FnMut(StreamStats, Option<(&Path, io::Error)>)> LocalRestore<'_, P> {
    fn apply(&mut self, step: WalkStep, origin: StepOrigin, data: io::Result<Bytes>) {
        let innermost = self.stack.last();
        let has_failed = innermost.is_some_and(|open| matches!(open.state, PathState::Failed));
        let parent_path = innermost.map_or(&[][..], |open| &open.path);
        match step {
            WalkStep::Enter { name, ino, inode } => {
                let path = child_path(parent_path, &name);
                let created = (!has_failed).then(|| match (origin, inode.kind()) {
                    (StepOrigin::New, _) | (_, v1::FileKind::Directory) => {
                        self.create(&name, &inode)
                    }
                    (StepOrigin::Finished, _) => Ok(PathState::Finished),
                });
                let state = created
                    .and_then(|result| self.check(&path, result))
                    .unwrap_or(PathState::Failed);
                if inode.links > 1 && !matches!(state, PathState::Failed) {
                    self.first_names.insert(ino, path.clone());
                }
                self.stats.names += 1;
                self.stack.push(OpenPath { path, inode, state });
            }
            WalkStep::Link { .. } | WalkStep::Extent(_) | WalkStep::Lost { .. } if has_failed => {}
            WalkStep::Lost { name, loss, .. } => {
                let path = child_path(parent_path, &name);
                self.check::<()>(&path, Err(io::Error::other(loss)));
            }
            WalkStep::Link { .. } | WalkStep::Extent(_) if origin == StepOrigin::Finished => {}
            WalkStep::Link { name, ino, .. } => {
                let path = child_path(parent_path, &name);
                let result = self.link(&name, ino);
                self.stats.names += 1;
                self.check(&path, result);
            }
            WalkStep::Extent(extent) => {
                self.stats.bytes += u64::from(extent.length);
                self.write(|file, _| file.write_all_at(&data?, extent.offset));
            }
            WalkStep::Leave => {
                self.write(|file, inode| file.set_len(inode.size));
                if let Some(open) = self.stack.pop() {
                    let result = self.set_attributes(&open);
                    self.check(&open.path, result);
                }
            }
        }
        self.steps += 1;
        if origin == StepOrigin::New {
            self.save_progress();
        }
        (self.on_progress)(self.stats, None);
    }

    /// Records the progress if that is due. A file is never resumed in its middle.
    fn save_progress(&mut self) {
        let work = self.stats.bytes + self.stats.names * NAME_WORK;
        let is_due = work - self.saved_work >= (work / 8).clamp(UNSAVED_WORK.0, UNSAVED_WORK.1);
        let innermost = self.stack.last().map(|open| &open.state);
        if is_due && !self.has_problems && matches!(innermost, Some(PathState::Directory)) {
            self.saved_work = work;
            let saved = self.progress.save(self.steps);
            self.check(b"", saved);
        }
    }

    /// Reports the error of `result` for the relative `path`.
    fn check<T>(&mut self, path: &[u8], result: io::Result<T>) -> Option<T> {
        self.has_problems |= result.is_err();
        let report = |error| {
            let mut local = self.destination.to_owned();
            local.extend(Path::new(OsStr::from_bytes(path)));
            (self.on_progress)(self.stats, Some((&local, error)));
        };
        result.map_err(report).ok()
    }

    /// Returns the entry `name` of the innermost directory. The first entry is the destination.
    fn entry(&mut self, name: &[u8]) -> io::Result<LocalEntry> {
        let (Some(top), Some(parent)) = (&self.top, self.stack.last()) else {
            return LocalEntry::at(self.destination);
        };
        let directory = self
            .current
            .take()
            .map_or_else(|| top.open_below(&parent.path), Ok)?;
        self.current.insert(directory).entry(name)
    }

    fn create(&mut self, name: &[u8], inode: &v1::CatalogInode) -> io::Result<PathState> {
        let entry = self.entry(name)?;
        let is_resumed = self.progress.is_resumed();
        if is_resumed && inode.kind() != v1::FileKind::Directory {
            entry.remove()?;
        }
        // Only the destination itself can inherit ACLs from its parent. The directories below it
        // get their default ACLs only after their entries have been created.
        let is_destination = self.stack.is_empty();
        let disinherit = |inode: LocalInode<'_>| {
            if is_destination {
                inode.remove_acls()
            } else {
                Ok(())
            }
        };
        let identity = inode.identity.clone().unwrap_or_default();
        let kind = match inode.kind() {
            v1::FileKind::File => {
                let file = entry.create_file()?;
                disinherit(LocalInode::File(&file))?;
                return Ok(PathState::Writing(file, entry));
            }
            v1::FileKind::Directory => {
                let directory = match entry.create_directory() {
                    Err(error) if is_resumed && error.kind() == io::ErrorKind::AlreadyExists => {
                        reopen_directory(&entry)?
                    }
                    created => created.and_then(|()| entry.open_directory())?,
                };
                disinherit(LocalInode::Directory(&directory))?;
                self.top.get_or_insert_with(|| directory.clone());
                self.current = Some(directory);
                return Ok(PathState::Directory);
            }
            v1::FileKind::Symlink => {
                entry.create_symlink(&identity.target)?;
                return Ok(PathState::Symlink(entry));
            }
            v1::FileKind::Fifo => FileType::Fifo,
            v1::FileKind::Socket => FileType::Socket,
            v1::FileKind::CharDevice => FileType::CharacterDevice,
            v1::FileKind::BlockDevice => FileType::BlockDevice,
            v1::FileKind::Unspecified => return Err(io::ErrorKind::Unsupported.into()),
        };
        entry.create_node(kind, identity.rdev)?;
        disinherit(LocalInode::Node(&entry))?;
        Ok(PathState::Node(entry))
    }

    /// Creates `name` as a further name of the inode `ino` of the backup.
    fn link(&mut self, name: &[u8], ino: u64) -> io::Result<()> {
        let (Some(top), Some(first)) = (&self.top, self.first_names.get(&ino)) else {
            return Err(io::Error::other("its other name was not restored"));
        };
        let original = top.entry_below(first)?;
        let entry = self.entry(name)?;
        if self.progress.is_resumed() {
            entry.remove()?;
        }
        entry.create_hard_link(&original)
    }

    /// Calls `write` for the file that is being written, if there is one. If that fails, removes
    /// the file, so that it is not taken for complete.
    fn write(&mut self, write: impl FnOnce(&File, &v1::CatalogInode) -> io::Result<()>) {
        if let Some(open) = self.stack.last_mut()
            && let PathState::Writing(file, entry) = &open.state
            && let Err(error) = write(file, &open.inode)
        {
            let removed = entry.remove();
            open.state = PathState::Failed;
            let path = open.path.clone();
            self.check::<()>(&path, Err(error));
            self.check(&path, removed);
        }
    }

    /// Sets the attributes of an inode that the walk has left.
    fn set_attributes(&mut self, open: &OpenPath) -> io::Result<()> {
        let stored = open.inode.attributes.clone().unwrap_or_default();
        let time = |time: Option<v1::Timestamp>| {
            Timestamp::try_from(time.unwrap_or_default()).map_err(io::Error::other)
        };
        let directory;
        let inode = match &open.state {
            PathState::Writing(file, _) => LocalInode::File(file),
            PathState::Symlink(entry) => LocalInode::Symlink(entry),
            PathState::Node(entry) => LocalInode::Node(entry),
            PathState::Directory => {
                let top = self.top.as_ref().ok_or(io::ErrorKind::NotFound)?;
                directory = self
                    .current
                    .take()
                    .map_or_else(|| top.open_below(&open.path), Ok)?;
                LocalInode::Directory(&directory)
            }
            PathState::Finished | PathState::Failed => return Ok(()),
        };
        let xattrs = stored.xattrs.iter();
        let atime = time(stored.atime);
        let mtime = time(stored.mtime);
        let attributes = LocalAttributes {
            owner: rustix::process::geteuid()
                .is_root()
                .then_some((stored.uid, stored.gid)),
            xattrs: xattrs
                .map(|xattr| (&xattr.name[..], &xattr.value[..]))
                .collect(),
            mode: Some(stored.mode),
            atime: atime.as_ref().ok().copied(),
            mtime: mtime.as_ref().ok().copied(),
        };
        attributes.apply(inode)?;
        atime.and(mtime).map(drop)
    }

    /// Removes a partly written file, and makes the complete files durable.
    fn sync(&mut self) {
        self.write(|_, _| Err(io::Error::other("the restore has ended before this file")));
        let synced = self.progress.sync_file_system();
        self.check(b"", synced);
    }
}

/// Opens a directory of an interrupted restore, and makes it private again. The directory may
/// already have its final mode, which could forbid new entries, and its default ACL, which new
/// entries would inherit.
fn reopen_directory(entry: &LocalEntry) -> io::Result<LocalDir> {
    let directory = entry.open_directory()?;
    let private = LocalAttributes {
        mode: Some(0o700),
        ..LocalAttributes::default()
    };
    private.apply(LocalInode::Directory(&directory))?;
    LocalInode::Directory(&directory).remove_acls()?;
    Ok(directory)
}
