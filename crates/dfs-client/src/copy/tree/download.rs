//! Downloads a tree of the cluster.

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use dfs_types::{Attr, ErrorCode, FileKind};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{CopyLedger, DIRECTORIES_PARALLEL, TreeEvent, TreeStats};
use crate::{
    Client, CopyError, DirEntry, Error,
    copy::{
        download::{ContentSink, MODE_BITS, SinkKind},
        local::{LocalAttributes, LocalDir, LocalEntry, LocalInode, PartialFile},
        local_io_error, run_local,
    },
    walk::{ENTRIES_PARALLEL, NextStep, PAGE_ENTRIES, TreeVisitor, child_path, walk_tree},
};

/// Makes the local directory `local` a copy of the cluster directory `remote`, creating it and its
/// parents if necessary. Regular files, directories and symbolic links are downloaded with their
/// modes and modification times, except for the setuid, setgid and sticky bits of files. They
/// belong to the caller, and hard links become separate files. Nothing is written outside `local`,
/// whatever names and links either side contains.
///
/// Each file is replaced atomically, unless its size and modification time already match. Entries
/// that exist only locally are kept, and so is the mode of an existing `local`.
///
/// # Errors
/// `remote` or `local` is not a directory, the cluster is unreachable, or the local disk is full.
/// Other errors affect one entry; they are passed to `on_event` and counted in
/// [`TreeStats::failed`].
pub async fn download_tree(
    dfs: &Client,
    remote: &[u8],
    local: &Path,
    on_event: impl Fn(TreeEvent<'_>) + Sync,
) -> Result<TreeStats, Error> {
    let attr = dfs.resolve(remote).await?;
    if attr.kind != FileKind::Directory {
        let operation = format!("download the tree \"{}\"", remote.escape_ascii());
        return Err(Error::rejected(ErrorCode::NotDirectory, operation));
    }
    let path = local.to_owned();
    let download = TreeDownload {
        dfs,
        root: run_local("create", local, move || create_root(&path, attr.mode)).await?,
        root_path: local,
        ledger: CopyLedger::new(&on_event),
    };
    let path = Vec::new();
    walk_tree(&download, PendingDirectory { path, attr }).await?;
    Ok(download.ledger.stats())
}

/// Opens the target directory. If it is missing, creates it with its parents and gives it `mode`,
/// plus full access for the owner.
fn create_root(path: &Path, mode: u32) -> io::Result<LocalDir> {
    if path.exists() {
        return LocalDir::open(path);
    }
    fs::create_dir_all(path)?;
    let root = LocalDir::open(path)?;
    let attributes = LocalAttributes {
        mode: Some(mode | 0o700),
        ..LocalAttributes::default()
    };
    attributes.apply(LocalInode::Directory(&root))?;
    Ok(root)
}

/// The attributes that a download preserves: `mode`, and the modification time of `attr`.
fn preserved(attr: &Attr, mode: Option<u32>) -> LocalAttributes<'static> {
    LocalAttributes {
        mode,
        mtime: Some(attr.mtime),
        ..LocalAttributes::default()
    }
}

struct TreeDownload<'a> {
    dfs: &'a Client,
    root: LocalDir,
    /// Only shown in errors.
    root_path: &'a Path,
    ledger: CopyLedger<'a>,
}

/// A directory that exists locally, but whose entries have not been downloaded yet.
struct PendingDirectory {
    /// Relative to the root of the tree.
    path: Vec<u8>,
    attr: Attr,
}

impl TreeVisitor for TreeDownload<'_> {
    type Directory = PendingDirectory;
    type Error = Error;
    const DIRECTORIES_PARALLEL: usize = DIRECTORIES_PARALLEL;

    async fn visit(
        &self,
        directory: &mut PendingDirectory,
        after: &[u8],
        subdirectories: &mut Vec<PendingDirectory>,
    ) -> Result<NextStep, Error> {
        let PendingDirectory { path, attr } = &*directory;
        let root = self.root.clone();
        let below = path.clone();
        let mode = attr.mode;
        let open = move || {
            let local = root.open_below(&below)?;
            if !below.is_empty() {
                local.prepare_for_entries(mode)?;
            }
            Ok(local)
        };
        let local = &run_local("open the directory", &self.local_path(path), open).await?;
        let page = self
            .dfs
            .readdir(attr.ino, after, PAGE_ENTRIES, true)
            .await?;
        let next = NextStep::after(&page);
        let mut downloaded = stream::iter(page.entries)
            .map(|entry| async move {
                let path = child_path(path, &entry.name);
                let result = self.download_entry(local, &path, entry).await;
                self.ledger.recover(&path, result)
            })
            .buffer_unordered(ENTRIES_PARALLEL);
        while let Some(subdirectory) = downloaded.try_next().await? {
            subdirectories.extend(subdirectory.flatten());
        }
        Ok(next)
    }

    async fn leave(&self, PendingDirectory { path, attr }: &PendingDirectory) -> Result<(), Error> {
        let root = self.root.clone();
        let below = path.clone();
        let is_root = path.is_empty();
        let attributes = preserved(attr, (!is_root).then_some(attr.mode));
        let finish = move || {
            let local = root.open_below(&below)?;
            match attributes.apply(LocalInode::Directory(&local)) {
                // The target may be a shared directory of another user, such as /tmp.
                Err(error) if is_root && error.kind() == io::ErrorKind::PermissionDenied => {}
                result => result?,
            }
            local.sync()
        };
        run_local("finish the directory", &self.local_path(path), finish).await?;
        self.ledger.record_directory();
        Ok(())
    }

    fn recover(&self, directory: &PendingDirectory, error: Error) -> Result<(), Error> {
        self.ledger.report(&directory.path, error)
    }
}

impl TreeDownload<'_> {
    fn local_path(&self, path: &[u8]) -> PathBuf {
        self.root_path.join(OsStr::from_bytes(path))
    }

    /// Downloads `entry` into `directory`. A subdirectory is created empty and returned.
    async fn download_entry(
        &self,
        directory: &LocalDir,
        path: &[u8],
        entry: DirEntry,
    ) -> Result<Option<PendingDirectory>, Error> {
        let local_path = self.local_path(path);
        let local = directory
            .entry(&entry.name)
            .map_err(|error| local_io_error("create", &local_path, error))?;
        let attr = entry.attr.ok_or(Error::MissingField { field: "attr" })?;
        let size = if attr.kind == FileKind::File {
            attr.allocated_bytes
        } else {
            0
        };
        let _permit = self.ledger.admit(size).await;
        match attr.kind {
            FileKind::File => self.download_file(local, path, attr).await?,
            FileKind::Directory => {
                let create = move || match local.create_directory() {
                    // If the existing entry is not a directory, the error is reported when the walk
                    // tries to open it.
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                    result => result,
                };
                run_local("create", &local_path, create).await?;
                let path = path.to_vec();
                return Ok(Some(PendingDirectory { path, attr }));
            }
            FileKind::Symlink => {
                let target = self.dfs.readlink(attr.ino).await?;
                let create = move || {
                    local.replace_with_symlink(&target)?;
                    preserved(&attr, None).apply(LocalInode::Symlink(&local))
                };
                run_local("create the symbolic link", &local_path, create).await?;
                self.ledger.record_symlink();
            }
            FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => {
                let path = path.escape_ascii().to_string();
                return Err(CopyError::NotRegularFile { path }.into());
            }
        }
        Ok(None)
    }

    async fn download_file(
        &self,
        local: LocalEntry,
        path: &[u8],
        listed: Attr,
    ) -> Result<(), Error> {
        let Attr { ino, size, .. } = listed;
        let local_path = self.local_path(path);
        let create = move || {
            if local.is_up_to_date(&listed)? {
                return Ok(None);
            }
            PartialFile::create(local, 0o600).map(Some)
        };
        let Some(partial) = run_local("create", &local_path, create).await? else {
            self.ledger.record_unchanged_file(size);
            return Ok(());
        };
        let source = self.dfs.open_file(ino).await?;
        // The position moves backwards when the download restarts.
        let reported_bytes = AtomicU64::new(0);
        let progress = |done: u64, _| {
            let before = reported_bytes.fetch_max(done, Ordering::Relaxed);
            self.ledger.record_bytes(done.saturating_sub(before));
        };
        let sink = ContentSink::new(partial.file().clone(), local_path.clone(), SinkKind::File);
        let attr = sink.receive(&source, path, progress).await?;
        let attributes = preserved(&attr, Some(attr.mode & MODE_BITS));
        let publish = partial.publication(move |file| attributes.apply(LocalInode::File(file)));
        run_local("write", &local_path, publish).await?;
        self.ledger.record_file(attr.size);
        Ok(())
    }
}
