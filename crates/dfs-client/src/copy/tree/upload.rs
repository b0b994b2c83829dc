//! Uploads a local tree. The small files of a directory are committed in batches, each of which is
//! one Raft entry.

use std::{
    ffi::OsStr,
    fs::{self, Metadata, ReadDir},
    io,
    os::unix::{
        ffi::{OsStrExt as _, OsStringExt as _},
        fs::MetadataExt as _,
    },
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
};

use dfs_types::{Attr, ErrorCode, FileKind, InodeId, SetAttr, SetTime, name};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::Semaphore;

use super::{CopyLedger, DIRECTORIES_PARALLEL, TreeEvent, TreeStats};
use crate::{
    Client, ClusterFile, CommitMode, CreateOutcome, Error, LocalFileError,
    copy::{
        local::SET_ID_BITS,
        local_io_error, remote, run_blocking, run_local,
        source::{SourceFile, mtime},
    },
    types::check_modifiable,
    walk::{NextStep, TreeVisitor, child_path, walk_tree},
};

/// Maximum number of directory entries per batch.
const BATCH_ENTRIES_MAX: usize = 256;
/// A batch ends with the file that takes it to this size.
const BATCH_BYTES: u64 = 8 << 20;
/// Batches in progress per directory, so that one is read while another is committed.
const BATCHES_PARALLEL: usize = 4;
/// Entries in progress per batch.
const ENTRIES_PARALLEL: usize = 32;
/// Maximum number of open local files.
const OPEN_FILES_MAX: usize = 64;

/// Makes the cluster directory `remote` a copy of the local directory `local`, creating it and its
/// parents if necessary. Regular files, directories and symbolic links are uploaded with their
/// modes and modification times; new ones also get the local owner. Links are not followed, and
/// hard links become separate files.
///
/// Each file is replaced atomically, unless its size and modification time already match. Entries
/// that exist only in the cluster are kept, and so is the mode of an existing `remote`.
///
/// # Errors
/// `local` or `remote` is not a directory, or the cluster is unreachable or full. Other errors
/// affect one entry; they are passed to `on_event` and counted in [`TreeStats::failed`].
pub async fn upload_tree(
    dfs: &Client,
    local: &Path,
    remote: &[u8],
    on_event: impl Fn(TreeEvent<'_>) + Sync,
) -> Result<TreeStats, Error> {
    let root = local.to_owned();
    let metadata = move || fs::read_dir(&root).and_then(|_| fs::metadata(&root));
    let metadata = run_local("list", local, metadata).await?;
    let names = name::split(remote).map_err(|code| {
        Error::rejected(code, format!("upload to \"{}\"", remote.escape_ascii()))
    })?;
    let mut ino = InodeId::ROOT;
    if let Some((name, parents)) = names.split_last() {
        let parent = remote::ensure_parents(dfs, parents, &metadata).await?;
        ino = remote::ensure_directory(dfs, parent, name, mode(&metadata), &metadata).await?;
    }
    dfs.open_session().await?;
    let upload = TreeUpload {
        dfs,
        root: local,
        ledger: CopyLedger::new(&on_event),
        open_files: Semaphore::new(OPEN_FILES_MAX),
    };
    let root = PendingDirectory {
        path: Vec::new(),
        ino,
        attrs: SetAttr {
            mode: None,
            ..preserved_attrs(&metadata)
        },
    };
    walk_tree(&upload, root).await?;
    Ok(upload.ledger.stats())
}

struct TreeUpload<'a> {
    dfs: &'a Client,
    root: &'a Path,
    ledger: CopyLedger<'a>,
    open_files: Semaphore,
}

/// A directory that exists in the cluster, but whose entries have not been uploaded yet.
struct PendingDirectory {
    /// Relative to the root of the tree.
    path: Vec<u8>,
    ino: InodeId,
    /// To set after the entries have been uploaded.
    attrs: SetAttr,
}

/// An entry of a local directory.
struct SourceEntry {
    name: Vec<u8>,
    /// Does not follow symbolic links.
    metadata: io::Result<Metadata>,
}

/// The remaining work for an entry.
enum Remainder {
    Nothing,
    Commit(ClusterFile),
    Descend(PendingDirectory),
}

impl TreeVisitor for TreeUpload<'_> {
    type Directory = PendingDirectory;
    type Error = Error;
    const DIRECTORIES_PARALLEL: usize = DIRECTORIES_PARALLEL;

    /// Uploads the whole directory as one page, because a local listing cannot continue after a
    /// name.
    async fn visit(
        &self,
        directory: &mut PendingDirectory,
        _after: &[u8],
        subdirectories: &mut Vec<PendingDirectory>,
    ) -> Result<NextStep, Error> {
        let directory = &*directory;
        self.revoke_excess_access(directory).await?;
        let local = self.local_path(&directory.path);
        let batches = stream::try_unfold(None, |listing| {
            let path = local.clone();
            run_local("list", &local, move || read_batch(&path, listing))
        });
        let mut uploaded = pin!(
            batches
                .map_ok(|batch| self.upload_batch(directory, batch))
                .try_buffer_unordered(BATCHES_PARALLEL)
        );
        while let Some(found) = uploaded.try_next().await? {
            subdirectories.extend(found);
        }
        Ok(NextStep::Leave)
    }

    async fn leave(&self, directory: &PendingDirectory) -> Result<(), Error> {
        let attr = self.dfs.getattr(directory.ino).await?;
        let attrs = directory.attrs;
        if attrs.mtime != Some(SetTime::At(attr.mtime))
            || attrs.mode.is_some_and(|mode| mode != attr.mode)
        {
            self.dfs.setattr(directory.ino, attrs).await?;
        }
        self.ledger.record_directory();
        Ok(())
    }

    fn recover(&self, directory: &PendingDirectory, error: Error) -> Result<(), Error> {
        self.ledger.report(&directory.path, error)
    }
}

impl TreeUpload<'_> {
    /// Removes from an existing cluster directory the group and other permissions that the local
    /// directory does not have. The final mode is set only after the whole subtree is uploaded, and
    /// other users could read the new files until then.
    async fn revoke_excess_access(&self, directory: &PendingDirectory) -> Result<(), Error> {
        let Some(final_mode) = directory.attrs.mode else {
            return Ok(());
        };
        let current = self.dfs.getattr(directory.ino).await?.mode;
        let mode = crate::copy::without_excess_access(current, final_mode);
        if mode != current {
            let attrs = SetAttr {
                mode: Some(mode),
                ..SetAttr::default()
            };
            self.dfs.setattr(directory.ino, attrs).await?;
        }
        Ok(())
    }

    /// Uploads some entries of `directory` and returns the subdirectories among them.
    async fn upload_batch(
        &self,
        directory: &PendingDirectory,
        batch: Vec<SourceEntry>,
    ) -> Result<Vec<PendingDirectory>, Error> {
        let bytes = batch
            .iter()
            .map(SourceEntry::size)
            .fold(0, u64::saturating_add);
        let _permit = self.ledger.admit(bytes).await;
        let mut remainders = stream::iter(batch)
            .map(|entry| async move {
                let path = child_path(&directory.path, &entry.name);
                let result = self.upload_entry(directory.ino, &path, entry).await;
                (path, result)
            })
            .buffer_unordered(ENTRIES_PARALLEL);
        let mut subdirectories = Vec::new();
        let mut files = Vec::new();
        let mut paths = Vec::new();
        while let Some((path, result)) = remainders.next().await {
            match self.ledger.recover(&path, result)? {
                None | Some(Remainder::Nothing) => {}
                Some(Remainder::Descend(subdirectory)) => subdirectories.push(subdirectory),
                Some(Remainder::Commit(file)) => {
                    files.push(file);
                    paths.push(path);
                }
            }
        }
        let results = self.dfs.commit_files(&files, CommitMode::Foreground).await;
        for (path, result) in paths.iter().zip(results) {
            if let Some(outcome) = self.ledger.recover(path, result)? {
                self.ledger.record_file(outcome.attr.size);
            }
        }
        Ok(subdirectories)
    }

    async fn upload_entry(
        &self,
        parent: InodeId,
        path: &[u8],
        entry: SourceEntry,
    ) -> Result<Remainder, Error> {
        let local = self.local_path(path);
        let name = &entry.name;
        let metadata = entry
            .metadata
            .map_err(|e| local_io_error("read", &local, e))?;
        if metadata.is_file() {
            self.write_file(parent, name, local, &metadata).await
        } else if metadata.is_dir() {
            let ino = remote::ensure_directory(self.dfs, parent, name, mode(&metadata), &metadata)
                .await?;
            Ok(Remainder::Descend(PendingDirectory {
                path: path.to_vec(),
                ino,
                attrs: preserved_attrs(&metadata),
            }))
        } else if metadata.is_symlink() {
            self.upload_symlink(parent, name, local, &metadata).await?;
            Ok(Remainder::Nothing)
        } else {
            Err(LocalFileError::NotRegularFile {
                path: local,
                is_directory: false,
            }
            .into())
        }
    }

    /// Writes a file without committing it. `listed` is its metadata when it was listed.
    async fn write_file(
        &self,
        parent: InodeId,
        name: &[u8],
        local: PathBuf,
        listed: &Metadata,
    ) -> Result<Remainder, Error> {
        let _permit = self
            .open_files
            .acquire()
            .await
            .expect("the semaphore is never closed");
        let Some(file) = self.open_destination(parent, name, listed).await? else {
            self.ledger.record_unchanged_file(listed.len());
            return Ok(Remainder::Nothing);
        };
        let source = Arc::new(run_blocking(move || SourceFile::open(&local)).await?);
        let size = source.metadata().len();
        let chunk_size = self.dfs.settings().chunk_size;
        file.replace_content().await?;
        let mut offset = 0;
        while let Some(window) = source
            .next_window(offset, chunk_size, self.dfs.options())
            .await?
        {
            for (offset, piece) in window.pieces() {
                file.write_at(offset, &window.data[piece]).await?;
            }
            self.ledger.record_bytes(window.end - offset);
            offset = window.end;
        }
        self.ledger.record_bytes(size - offset);
        file.extend(size).await?;
        source.check_unchanged().await?;
        let mut attrs = preserved_attrs(source.metadata());
        // An existing file keeps its owner. If that is not the local file's owner, drop the set-id
        // bits, or the new content would run with that user's rights.
        let owner = file.attr();
        if (owner.uid, owner.gid) != (source.metadata().uid(), source.metadata().gid()) {
            attrs.mode = attrs.mode.map(|mode| mode & !SET_ID_BITS);
        }
        file.set_attr(attrs)?;
        Ok(Remainder::Commit(file))
    }

    /// Opens or creates the file `name`. Returns `None` if it already matches `local`.
    async fn open_destination(
        &self,
        parent: InodeId,
        name: &[u8],
        local: &Metadata,
    ) -> Result<Option<ClusterFile>, Error> {
        let new_file = remote::new_file_like(local);
        let mut outcome = self.dfs.create_file(parent, name, new_file).await?;
        if let CreateOutcome::Exists(Attr {
            kind: FileKind::Symlink,
            ..
        }) = outcome
        {
            self.dfs.unlink(parent, name).await?;
            outcome = self.dfs.create_file(parent, name, new_file).await?;
        }
        match outcome {
            CreateOutcome::Created(file) | CreateOutcome::Joined(file) => Ok(Some(file)),
            CreateOutcome::Exists(existing) => {
                remote::check_replaceable(&existing, name)?;
                if existing.size == local.len() && existing.mtime == mtime(local) {
                    return Ok(None);
                }
                check_modifiable(&existing)?;
                self.dfs.open_file(existing.ino).await.map(Some)
            }
        }
    }

    async fn upload_symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        local: PathBuf,
        metadata: &Metadata,
    ) -> Result<(), Error> {
        let target = run_blocking(move || {
            fs::read_link(&local).map_err(|e| local_io_error("read", &local, e))
        });
        let target = target.await?.into_os_string().into_vec();
        let link = match remote::lookup_optional(self.dfs, parent, name).await? {
            Some(existing) if existing.kind == FileKind::Directory => {
                let operation = format!("upload to \"{}\"", name.escape_ascii());
                return Err(Error::rejected(ErrorCode::IsDirectory, operation));
            }
            Some(existing)
                if existing.kind == FileKind::Symlink
                    && self.dfs.readlink(existing.ino).await? == target =>
            {
                existing
            }
            existing => {
                if existing.is_some() {
                    self.dfs.unlink(parent, name).await?;
                }
                let created =
                    self.dfs
                        .symlink(parent, name, &target, metadata.uid(), metadata.gid());
                created.await?.attr
            }
        };
        if link.mtime != mtime(metadata) {
            let attrs = SetAttr {
                mode: None,
                ..preserved_attrs(metadata)
            };
            self.dfs.setattr(link.ino, attrs).await?;
        }
        self.ledger.record_symlink();
        Ok(())
    }

    fn local_path(&self, path: &[u8]) -> PathBuf {
        self.root.join(OsStr::from_bytes(path))
    }
}

impl SourceEntry {
    /// Bytes to upload at most.
    fn size(&self) -> u64 {
        match &self.metadata {
            Ok(metadata) if metadata.is_file() => metadata.len(),
            _ => 0,
        }
    }
}

/// Reads the next batch of `listing`, or the first batch of the directory `path`. Returns `None`
/// at the end.
fn read_batch(
    path: &Path,
    listing: Option<ReadDir>,
) -> io::Result<Option<(Vec<SourceEntry>, Option<ReadDir>)>> {
    let mut listing = listing.map_or_else(|| fs::read_dir(path), Ok)?;
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH_ENTRIES_MAX
        && bytes < BATCH_BYTES
        && let Some(entry) = listing.next().transpose()?
    {
        let entry = SourceEntry {
            name: entry.file_name().into_vec(),
            metadata: entry.metadata(),
        };
        bytes += entry.size();
        batch.push(entry);
    }
    Ok((!batch.is_empty()).then_some((batch, Some(listing))))
}

fn mode(metadata: &Metadata) -> u32 {
    metadata.mode() & 0o7777
}

fn preserved_attrs(metadata: &Metadata) -> SetAttr {
    SetAttr {
        mode: Some(mode(metadata)),
        mtime: Some(SetTime::At(mtime(metadata))),
        ..SetAttr::default()
    }
}
