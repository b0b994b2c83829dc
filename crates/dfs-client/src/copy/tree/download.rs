//! Downloads a tree of the cluster.

use std::{
    path::Path,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use dfs_types::{Attr, ErrorCode, FileKind};
use futures::{TryStreamExt as _, stream};
use parking_lot::Mutex;

use super::{
    CopyLedger, TreeEvent, TreeStats, child_path,
    local_dir::{EntryName, LocalDir, PartialFile},
    walk,
};
use crate::{Client, CopyError, DirEntry, Error, copy::run_blocking};

/// Directory entries per RPC.
const PAGE_ENTRIES: u32 = 1024;
/// Entries in progress per directory.
const ENTRIES_PARALLEL: usize = 64;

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
    let local = local.to_owned();
    let mode = attr.mode;
    let download = TreeDownload {
        dfs,
        root: Arc::new(run_blocking(move || LocalDir::create_root(&local, mode)).await?),
        ledger: CopyLedger::new(&on_event),
        deferred_modes: Mutex::default(),
    };
    let root = PendingDirectory {
        path: Vec::new(),
        attr,
    };
    walk(root, |directory| download.visit(directory)).await?;
    download.set_deferred_modes().await?;
    Ok(download.ledger.stats())
}

struct TreeDownload<'a> {
    dfs: &'a Client,
    root: Arc<LocalDir>,
    ledger: CopyLedger<'a>,
    /// Paths and modes of directories that their owner may not list or search, parents first. The
    /// modes are set last, because they would block the way to the subdirectories.
    deferred_modes: Mutex<Vec<(Vec<u8>, u32)>>,
}

/// A directory that exists locally, but whose entries have not been downloaded yet.
struct PendingDirectory {
    /// Relative to the root of the tree.
    path: Vec<u8>,
    attr: Attr,
}

impl TreeDownload<'_> {
    /// Downloads the entries of `directory` and returns its subdirectories.
    async fn visit(&self, directory: PendingDirectory) -> Result<Vec<PendingDirectory>, Error> {
        let mut subdirectories = Vec::new();
        let result = self
            .download_directory(&directory, &mut subdirectories)
            .await;
        self.ledger.recover(&directory.path, result)?;
        Ok(subdirectories)
    }

    async fn download_directory(
        &self,
        directory: &PendingDirectory,
        subdirectories: &mut Vec<PendingDirectory>,
    ) -> Result<(), Error> {
        let root = Arc::clone(&self.root);
        let path = directory.path.clone();
        let local = run_blocking(move || {
            let local = root.open_below(&path)?;
            if !path.is_empty() {
                local.make_writable()?;
            }
            Ok(Arc::new(local))
        })
        .await?;

        let mut after = Vec::new();
        loop {
            let page = self
                .dfs
                .readdir(directory.attr.ino, &after, PAGE_ENTRIES, true)
                .await?;
            let last_name = page.entries.last().map(|entry| entry.name.clone());
            let local = &local;
            let mut downloaded = pin!(
                stream::iter(page.entries.into_iter().map(Ok))
                    .map_ok(|entry| async move {
                        let path = child_path(&directory.path, &entry.name);
                        let result = self.download_entry(local, &path, entry).await;
                        self.ledger.recover(&path, result)
                    })
                    .try_buffer_unordered(ENTRIES_PARALLEL)
            );
            while let Some(subdirectory) = downloaded.try_next().await? {
                subdirectories.extend(subdirectory.flatten());
            }
            match last_name {
                Some(name) if !page.end => after = name,
                _ => break,
            }
        }
        self.finish_directory(directory, local).await
    }

    /// Sets the attributes of a directory whose entries have all been created.
    async fn finish_directory(
        &self,
        directory: &PendingDirectory,
        local: Arc<LocalDir>,
    ) -> Result<(), Error> {
        let Attr { mode, mtime, .. } = directory.attr;
        let is_root = directory.path.is_empty();
        let is_deferred = !is_root && mode & 0o500 != 0o500;
        if is_deferred {
            self.deferred_modes
                .lock()
                .push((directory.path.clone(), mode));
        }
        run_blocking(move || {
            match local.set_mtime(mtime) {
                // The target may be a shared directory of another user, such as /tmp.
                Err(error) if is_root && error.code() == ErrorCode::PermissionDenied => {}
                result => result?,
            }
            if !is_root && !is_deferred {
                local.set_mode(mode)?;
            }
            local.sync()
        })
        .await?;
        self.ledger.record_directory();
        Ok(())
    }

    async fn set_deferred_modes(&self) -> Result<(), Error> {
        let deferred_modes = std::mem::take(&mut *self.deferred_modes.lock());
        for (path, mode) in deferred_modes.into_iter().rev() {
            let root = Arc::clone(&self.root);
            let directory = path.clone();
            let result = run_blocking(move || root.open_below(&directory)?.set_mode(mode)).await;
            self.ledger.recover(&path, result)?;
        }
        Ok(())
    }

    /// Downloads `entry` into `directory`. A subdirectory is created empty and returned.
    async fn download_entry(
        &self,
        directory: &Arc<LocalDir>,
        path: &[u8],
        entry: DirEntry,
    ) -> Result<Option<PendingDirectory>, Error> {
        let name = EntryName::new(&entry.name)?;
        let attr = entry.attr.ok_or(Error::MissingField { field: "attr" })?;
        let directory = Arc::clone(directory);
        let size = if attr.kind == FileKind::File {
            attr.allocated_bytes
        } else {
            0
        };
        let _permit = self.ledger.admit(size).await;
        match attr.kind {
            FileKind::File => self.download_file(directory, name, path, attr).await?,
            FileKind::Directory => {
                run_blocking(move || directory.create_subdirectory(&name)).await?;
                let path = path.to_vec();
                return Ok(Some(PendingDirectory { path, attr }));
            }
            FileKind::Symlink => {
                let target = self.dfs.readlink(attr.ino).await?;
                run_blocking(move || directory.put_symlink(&name, &target, attr.mtime)).await?;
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
        directory: Arc<LocalDir>,
        name: EntryName,
        path: &[u8],
        listed: Attr,
    ) -> Result<(), Error> {
        let Attr { ino, size, .. } = listed;
        let partial = run_blocking(move || {
            if directory.has_file(&name, &listed)? {
                return Ok(None);
            }
            PartialFile::create(directory, name).map(Some)
        });
        let Some(partial) = partial.await? else {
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
        let attr = partial.sink().receive(&source, path, progress).await?;
        let size = attr.size;
        run_blocking(partial.publication(attr)).await?;
        self.ledger.record_file(size);
        Ok(())
    }
}
