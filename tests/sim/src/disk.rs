//! Decides which of a node's file changes survive a power failure.
//!
//! The files are real, on tmpfs. Only undo information is recorded: for each file the data that was
//! overwritten or truncated since the last sync, and for each directory the entry changes since the
//! last sync. A power failure undoes the directory changes from a random point on. For each file it
//! undoes all, none, or a part of the unsynced changes.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    os::{fd::RawFd, unix::fs::FileExt as _},
    path::{Path, PathBuf},
};

use dfs_test_model::rng::Rng;

use crate::world::RealIoGuard;

type Errno = i32;

/// The unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

#[derive(Default, Debug)]
struct FileState {
    /// Length of the file at the last sync; `None` if everything is durable.
    synced_len: Option<u64>,
    /// Data overwritten or truncated since the last sync, oldest first: offset and bytes.
    undo: Vec<(u64, Vec<u8>)>,
}

impl FileState {
    fn is_clean(&self) -> bool {
        self.synced_len.is_none() && self.undo.is_empty()
    }
}

#[derive(Debug)]
enum DirChange {
    Created(PathBuf),
    MadeDir(PathBuf),
    Renamed {
        from: PathBuf,
        to: PathBuf,
        replaced: Option<PathBuf>,
    },
    Removed {
        path: PathBuf,
        backup: PathBuf,
    },
}

impl DirChange {
    /// The directory that must be synced to make the change durable. For a rename this is the
    /// target directory.
    fn dir(&self) -> Option<&Path> {
        match self {
            Self::Created(path) | Self::MadeDir(path) | Self::Removed { path, .. } => path.parent(),
            Self::Renamed { to, .. } => to.parent(),
        }
    }

    fn is_on(&self, disk: &Path) -> bool {
        self.dir().is_some_and(|dir| dir.starts_with(disk))
    }
}

/// A change that no sync has made durable yet.
#[derive(Debug)]
struct UnsyncedChange {
    change: DirChange,
    /// Whether the process that made the change is gone.
    inherited: bool,
}

/// The disks of all nodes.
#[derive(Debug)]
pub(crate) struct Disks {
    root: PathBuf,
    removed_dir: PathBuf,
    removed_count: u64,
    fds: BTreeMap<RawFd, PathBuf>,
    files: BTreeMap<PathBuf, FileState>,
    changes: Vec<UnsyncedChange>,
    /// Injected defect: syncing a directory does not cover the changes of earlier processes.
    pub(crate) forgets_inherited: bool,
}

impl Disks {
    pub(crate) fn new(root: PathBuf) -> Self {
        let removed_dir = root.join(".removed");
        let fds = BTreeMap::new();
        let files = BTreeMap::new();
        let changes = Vec::new();
        Self {
            root,
            removed_dir,
            removed_count: 0,
            fds,
            files,
            changes,
            forgets_inherited: false,
        }
    }

    fn record_change(&mut self, change: DirChange) {
        self.changes.push(UnsyncedChange {
            change,
            inherited: false,
        });
    }

    /// Marks the unsynced changes of node `name` as made by an earlier process.
    pub(crate) fn mark_inherited(&mut self, name: &str) {
        let disk = self.root.join(name);
        self.changes
            .iter_mut()
            .filter(|entry| entry.change.is_on(&disk))
            .for_each(|entry| entry.inherited = true);
    }

    /// Removes the directory of all disks from a message, because it differs from run to run.
    pub(crate) fn strip_root(&self, message: &str) -> String {
        message.replace(&format!("{}/", self.root.display()), "")
    }

    pub(crate) fn covers(&self, path: &Path) -> bool {
        path.starts_with(&self.root)
    }

    pub(crate) fn path_of(&self, fd: RawFd) -> Option<PathBuf> {
        self.fds.get(&fd).cloned()
    }

    pub(crate) fn opened(&mut self, fd: RawFd, path: &Path, is_new: bool) {
        self.fds.insert(fd, path.to_owned());
        if is_new {
            self.record_change(DirChange::Created(path.to_owned()));
            self.files.insert(
                path.to_owned(),
                FileState {
                    synced_len: Some(0),
                    undo: Vec::new(),
                },
            );
        }
    }

    pub(crate) fn closed(&mut self, fd: RawFd) {
        self.fds.remove(&fd);
    }

    pub(crate) fn before_write(&mut self, fd: RawFd, offset: Option<u64>, length: u64) {
        let Some(path) = self.fds.get(&fd).cloned() else {
            return;
        };
        let size = || fs::metadata(&path).map_or(0, |meta| meta.len());
        let state = self.files.entry(path.clone()).or_default();
        let synced_len = *state.synced_len.get_or_insert_with(size);
        // In the simulated programs, writes without an offset only append, so there is nothing to
        // undo.
        let Some(at) = offset.filter(|at| *at < synced_len) else {
            return;
        };
        let mut old = vec![0; (length.min(synced_len - at)) as usize];
        if let Ok(file) = OpenOptions::new().read(true).open(&path)
            && file.read_exact_at(&mut old, at).is_ok()
        {
            state.undo.push((at, old));
        }
    }

    pub(crate) fn before_truncate(&mut self, path: &Path, length: u64) {
        let Ok(meta) = fs::metadata(path) else { return };
        let size = meta.len();
        let state = self.files.entry(path.to_owned()).or_default();
        let synced_len = *state.synced_len.get_or_insert(size);
        if length < synced_len {
            let mut old = vec![0; (synced_len - length) as usize];
            if let Ok(file) = OpenOptions::new().read(true).open(path)
                && file.read_exact_at(&mut old, length).is_ok()
            {
                state.undo.push((length, old));
            }
        }
    }

    pub(crate) fn synced(&mut self, fd: RawFd) {
        let Some(path) = self.fds.get(&fd).cloned() else {
            return;
        };
        if path.is_dir() {
            self.sync_dir(&path);
        } else {
            self.files.remove(&path);
        }
    }

    fn sync_dir(&mut self, dir: &Path) {
        // If the directory itself is not durable yet, its entries may still disappear with it. The
        // crash decides this.
        let forgets = self.forgets_inherited;
        self.sync_except(|entry| {
            let is_here = entry
                .change
                .dir()
                .is_some_and(|of| of.as_os_str() == dir.as_os_str());
            !is_here || forgets && entry.inherited
        });
    }

    /// Makes everything on the disk that contains `path` durable.
    pub(crate) fn synced_all(&mut self, path: &Path) {
        let Some(disk) = self.disk_of(path) else {
            return;
        };
        self.files.retain(|path, _| !path.starts_with(&disk));
        self.sync_except(|entry| !entry.change.is_on(&disk));
    }

    /// Keeps the selected changes as unsynced and makes all others durable.
    fn sync_except(&mut self, is_kept: impl Fn(&UnsyncedChange) -> bool) {
        let (still_unsynced, durable) = std::mem::take(&mut self.changes)
            .into_iter()
            .partition(is_kept);
        self.changes = still_unsynced;
        durable.iter().for_each(|entry| discard_undo(&entry.change));
    }

    /// The directory of the node that `path` belongs to.
    pub(crate) fn disk_of(&self, path: &Path) -> Option<PathBuf> {
        let below = path.strip_prefix(&self.root).ok()?;
        below.components().next().map(|node| self.root.join(node))
    }

    fn move_to_removed(&mut self, path: &Path) -> Result<PathBuf, Errno> {
        self.removed_count += 1;
        let backup = self.removed_dir.join(self.removed_count.to_string());
        fs::rename(path, &backup).map_err(errno)?;
        if let Some(state) = self.files.remove(path) {
            self.files.insert(backup.clone(), state);
        }
        for open_path in self.fds.values_mut().filter(|open_path| *open_path == path) {
            *open_path = backup.clone();
        }
        Ok(backup)
    }

    pub(crate) fn rename(&mut self, from: &Path, to: &Path) -> Result<(), Errno> {
        if !from.exists() || !to.parent().is_some_and(Path::is_dir) {
            return Err(libc::ENOENT);
        }
        let replaced = if to.is_file() {
            Some(self.move_to_removed(to)?)
        } else {
            None
        };
        fs::rename(from, to).map_err(errno)?;
        if let Some(state) = self.files.remove(from) {
            self.files.insert(to.to_owned(), state);
        }
        for open_path in self.fds.values_mut().filter(|open_path| *open_path == from) {
            *open_path = to.to_owned();
        }
        self.record_change(DirChange::Renamed {
            from: from.to_owned(),
            to: to.to_owned(),
            replaced,
        });
        Ok(())
    }

    pub(crate) fn unlink(&mut self, path: &Path) -> Result<(), Errno> {
        if path.is_dir() {
            return Err(libc::EISDIR);
        }
        if !path.exists() {
            return Err(libc::ENOENT);
        }
        let backup = self.move_to_removed(path)?;
        self.record_change(DirChange::Removed {
            path: path.to_owned(),
            backup,
        });
        Ok(())
    }

    /// Records a new hard link. Unsynced data stays associated with the file's first name.
    pub(crate) fn link_created(&mut self, path: &Path) {
        self.record_change(DirChange::Created(path.to_owned()));
    }

    pub(crate) fn dir_created(&mut self, path: &Path) {
        self.record_change(DirChange::MadeDir(path.to_owned()));
    }

    /// Simulates a power failure of the node in `disk`. Returns a description of what was lost.
    pub(crate) fn crash(&mut self, disk: &Path, rng: &mut Rng) -> String {
        let _bypass = RealIoGuard::new();
        self.fds.retain(|_, path| !path.starts_with(disk));
        let (own_changes, others): (Vec<_>, Vec<_>) = std::mem::take(&mut self.changes)
            .into_iter()
            .partition(|entry| entry.change.is_on(disk));
        self.changes = others;
        let keep = if own_changes.is_empty() {
            0
        } else {
            rng.below(own_changes.len() as u64 + 1) as usize
        };
        let undone = own_changes.len() - keep;
        for (at, UnsyncedChange { change, .. }) in own_changes.into_iter().enumerate().rev() {
            if at < keep {
                discard_undo(&change)
            } else {
                self.undo(change)
            }
        }
        let mut torn = 0;
        let paths: Vec<PathBuf> = self
            .files
            .keys()
            .filter(|path| path.starts_with(disk))
            .cloned()
            .collect();
        for path in paths {
            let Some(state) = self.files.remove(&path).filter(|state| !state.is_clean()) else {
                continue;
            };
            torn += 1;
            undo_unsynced(&path, state, rng);
        }
        format!("{undone} directory changes undone, {torn} files not synced")
    }

    /// Undoes all unsynced directory changes in `disk`, which is the worst case of
    /// [`Disks::crash`].
    pub(crate) fn undo_dir_changes(&mut self, disk: &Path) {
        let _bypass = RealIoGuard::new();
        let changes = self
            .changes
            .extract_if(.., |entry| entry.change.is_on(disk));
        for entry in changes.collect::<Vec<_>>().into_iter().rev() {
            self.undo(entry.change);
        }
    }

    fn undo(&mut self, change: DirChange) {
        match change {
            DirChange::Created(path) => {
                self.files.remove(&path);
                let _ = fs::remove_file(path);
            }
            DirChange::MadeDir(path) => {
                let _ = fs::remove_dir_all(path);
            }
            DirChange::Renamed { from, to, replaced } => {
                let _ = fs::rename(&to, &from);
                if let Some(state) = self.files.remove(&to) {
                    self.files.insert(from, state);
                }
                if let Some(backup) = replaced {
                    self.restore(&backup, to);
                }
            }
            DirChange::Removed { path, backup } => self.restore(&backup, path),
        }
    }

    fn restore(&mut self, backup: &Path, path: PathBuf) {
        let _ = fs::rename(backup, &path);
        if let Some(state) = self.files.remove(backup) {
            self.files.insert(path, state);
        }
    }

    /// Replaces the disk `to` by a durable copy of the disk `from`, whose node must be off.
    pub(crate) fn copy(&mut self, from: &Path, to: &Path) {
        self.wipe(to);
        let _bypass = RealIoGuard::new();
        copy_tree(from, to).expect("the disk is copied on tmpfs");
    }

    /// Replaces the disk of the node in `disk` by an empty one.
    pub(crate) fn wipe(&mut self, disk: &Path) {
        let _bypass = RealIoGuard::new();
        self.fds.retain(|_, path| !path.starts_with(disk));
        self.files.retain(|path, _| !path.starts_with(disk));
        self.changes.retain(|entry| !entry.change.is_on(disk));
        let _ = fs::remove_dir_all(disk);
    }
}

fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else {
            fs::write(target, fs::read(entry.path())?)?;
        }
    }
    Ok(())
}

fn discard_undo(change: &DirChange) {
    let backup = match change {
        DirChange::Renamed {
            replaced: Some(backup),
            ..
        }
        | DirChange::Removed { backup, .. } => backup,
        DirChange::Renamed { .. } | DirChange::Created(_) | DirChange::MadeDir(_) => return,
    };
    let _bypass = RealIoGuard::new();
    let _ = fs::remove_file(backup);
}

/// Undoes all, a part, or none of the unsynced changes of a file.
fn undo_unsynced(path: &Path, state: FileState, rng: &mut Rng) {
    let Ok(file) = OpenOptions::new().read(true).write(true).open(path) else {
        return;
    };
    let size = file.metadata().map_or(0, |meta| meta.len());
    let synced = state.synced_len.unwrap_or(size);
    let mode = rng.below(3);
    if mode == 0 {
        return;
    }
    for (at, old) in state.undo.iter().rev() {
        // Each sector of an overwrite reaches the disk on its own.
        let mut offset = *at;
        let mut rest = old.as_slice();
        while !rest.is_empty() {
            let length = (SECTOR_BYTES - offset % SECTOR_BYTES) as usize;
            let (sector, after) = rest.split_at(length.min(rest.len()));
            if mode == 1 || rng.once_in(2) {
                let _ = file.write_all_at(sector, offset);
            }
            offset += sector.len() as u64;
            rest = after;
        }
    }
    if size > synced {
        let end = if mode == 1 {
            synced
        } else {
            rng.range(synced, size + 1)
        };
        let _ = file.set_len(end);
        // The new size may reach the disk before the data.
        if mode == 2 && end > synced && rng.once_in(3) {
            let from = rng.range(synced, end);
            let _ = file.write_all_at(&vec![0; (end - from) as usize], from);
        }
    }
}

fn errno(error: std::io::Error) -> Errno {
    error.raw_os_error().unwrap_or(libc::EIO)
}
