//! Writes a backup, by applying the snapshot stream to a copy of the catalog (the metadata tree) of
//! its *base*, which is the earlier backup that the stream is relative to.
//!
//! The writer registers in the repository's index as a *run*. A *checkpoint* makes the uploaded
//! packs durable, and then records the catalog and the stream's cursor in that run. After an
//! interruption, the next writer for the same directory replaces the run, and continues from the
//! checkpoint. If the former writer is still alive, its next change of the index fails.
//!
//! A backup shares the blobs of its base, and so would share their damage. Before it ends, the
//! writer therefore reads the affected ranges from the snapshot again. If the base's catalog itself
//! is damaged, the backup has no base.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_client::snapshot_stream::PackedPage;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::{self, stream_addition, stream_range::Content, stream_record::Kind};

use super::{
    BLOB_BYTES_MAX, DamagedBlobs, PackSample, Repository, RepositoryError, RepositoryProblem,
    SKIPPED_BLOB,
    catalog::{Catalog, PARKING_DIRECTORY, StoredExtent, TOP_DIRECTORY},
    pack::{BlobKind, PackWriter},
    tree_of,
    walk::{FileLoss, LossWalk},
};

/// Bytes of file data after which a checkpoint is due. After a crash, at most this much and one
/// more page of the stream are uploaded again.
const CHECKPOINT_BYTES: usize = 48 << 20;
/// Changed records after which a checkpoint is due, which bounds the memory.
const CHECKPOINT_CHANGES: usize = 100_000;

/// The time that each of the two calls of `repair_from` may spend on files that were skipped
/// because the cluster could not read them, and that are still unreadable. A read from a dead
/// storage node fails only at the client's deadline, so thousands of such files would delay the
/// backup for days.
const FAILED_READS_TIME_MAX: Duration = Duration::from_secs(60);

/// The files of the snapshot that is backed up.
pub(crate) trait SnapshotFiles {
    type Error: From<RepositoryError>;

    /// Reads a range of the file with these `names` below the top directory. Returns `None` if the
    /// cluster has lost the data.
    async fn read(
        &self,
        names: &[Bytes],
        offset: u64,
        length: u32,
    ) -> Result<Option<Bytes>, Self::Error>;
}

/// Writes one backup.
pub(crate) struct BackupWriter<'a> {
    repository: &'a Repository,
    run: u64,
    /// `checkpoint.backup` is as of the last checkpoint, while `checkpoint.cursor` advances with
    /// every page.
    checkpoint: v1::BackupCheckpoint,
    base: Catalog<'a>,
    catalog: Catalog<'a>,
    packs: PackWriter<'a>,
    /// The blobs that `catalog` may refer to, but that the repository cannot return.
    damaged: DamagedBlobs,
    /// File data since the last checkpoint.
    unsaved_bytes: usize,
    /// [`Repository::uploaded_bytes`] at the last checkpoint.
    uploaded_bytes: u64,
}

impl<'a> BackupWriter<'a> {
    /// Begins or resumes `backup`, as the stream from the backup with `base_token`, or from nothing
    /// if that is 0. See [`Self::base_token`] for the base that it has chosen.
    pub(crate) async fn begin(
        repository: &'a Repository,
        backup: v1::StoredBackup,
        base_token: u64,
    ) -> Result<Self, RepositoryError> {
        let mut writer = Self::register(repository, &backup, base_token).await?;
        let start = writer.checkpoint.backup.as_ref().and_then(tree_of);
        let roots = writer.base.tree().into_iter().chain(start);
        writer.damaged = DamagedBlobs::find(repository, roots, PackSample::Suspects).await?;
        if !writer.damaged.has_nodes() {
            return Ok(writer);
        }
        tracing::warn!(
            url = repository.url(),
            "the last catalog is damaged; uploading everything"
        );
        repository.end_run(writer.run).await?;
        Self::register(repository, &backup, 0).await
    }

    async fn register(
        repository: &'a Repository,
        backup: &v1::StoredBackup,
        base_token: u64,
    ) -> Result<Self, RepositoryError> {
        let id = rand::random();
        let register = |index: &mut v1::RepositoryIndex| {
            if let Some(run) = index.runs.iter().find(|run| run.id == id) {
                return Ok(run.clone());
            }
            let base = index.backups.iter().find(|base| base.token == base_token);
            if base.is_none() && base_token != 0 {
                return Err(RepositoryProblem::Superseded);
            }
            let catalog = base.and_then(|base| base.catalog);
            let mut run = v1::RepositoryRun {
                id,
                updated_ns: dfs_os::clock::unix_now_ns(),
                held: catalog
                    .and_then(|catalog| catalog.tree)
                    .into_iter()
                    .collect(),
                checkpoint: Some(v1::BackupCheckpoint {
                    backup: Some(v1::StoredBackup {
                        catalog,
                        ..backup.clone()
                    }),
                    base_token,
                    ..v1::BackupCheckpoint::default()
                }),
            };
            let is_same_source = |run: &mut v1::RepositoryRun| {
                run.backup()
                    .is_some_and(|other| other.source == backup.source)
            };
            for former in index.runs.extract_if(.., is_same_source) {
                let is_resumable = former
                    .backup()
                    .is_some_and(|other| other.token == backup.token)
                    && former
                        .checkpoint
                        .as_ref()
                        .is_some_and(|other| [0, base_token].contains(&other.base_token));
                if is_resumable {
                    run.held = former.held;
                    run.checkpoint = former.checkpoint;
                }
            }
            index.runs.push(run.clone());
            Ok(run)
        };
        let run = repository.update(register).await?;
        let root = run.backup().and_then(|backup| backup.catalog);
        let mut catalog = Catalog::new(repository, root.unwrap_or_default());
        if root.is_none() {
            let top = catalog.allocate();
            let identity = v1::StreamInode {
                kind: v1::FileKind::Directory.into(),
                ..v1::StreamInode::default()
            };
            catalog.put_inode(top, new_inode(&identity));
        }
        let base = v1::CatalogRoot {
            tree: run.held.first().copied(),
            ..v1::CatalogRoot::default()
        };
        Ok(Self {
            repository,
            run: id,
            checkpoint: run.checkpoint.unwrap_or_default(),
            base: Catalog::new(repository, base),
            catalog,
            packs: PackWriter::new(repository, id),
            damaged: DamagedBlobs::default(),
            unsaved_bytes: 0,
            uploaded_bytes: repository.uploaded_bytes(),
        })
    }

    /// Returns the token of the backup that the stream must be relative to. It is 0, for no base,
    /// if the catalog of the requested base is damaged, or if an interrupted backup without a base
    /// is resumed.
    pub(crate) fn base_token(&self) -> u64 {
        self.checkpoint.base_token
    }

    /// Where the stream continues; `None` if it has ended.
    pub(crate) fn cursor(&self) -> Option<Bytes> {
        (!self.checkpoint.is_complete).then(|| self.checkpoint.cursor.clone())
    }

    /// Applies the next page. After a failure, the writer must not be used.
    pub(crate) async fn write(&mut self, packed: &PackedPage) -> Result<(), RepositoryError> {
        let mut blobs = Vec::new();
        for chunk in &packed.chunks {
            self.unsaved_bytes += chunk.len();
            blobs.push(self.packs.add(BlobKind::Data, chunk).await?);
        }
        if packed.first_lost_file().is_some() {
            self.damaged.add_skipped();
        }
        let mut editor = CatalogEditor {
            base: &self.base,
            catalog: &mut self.catalog,
            locators: &packed.page.inodes,
            located: vec![None; packed.page.inodes.len() + 1],
            blobs,
        };
        editor.located[0] = Some(TOP_DIRECTORY);
        for record in &packed.page.records {
            editor.apply(record).await?;
        }
        self.checkpoint.cursor = packed.page.cursor.clone();
        self.checkpoint.is_complete = packed.page.is_last;
        if let Some(exemptions) = &packed.page.exemptions {
            let backup = self.checkpoint.backup.get_or_insert_default();
            backup.exempt_paths.clone_from(&exemptions.paths);
        }
        self.save_if_due().await
    }

    async fn save_if_due(&mut self) -> Result<(), RepositoryError> {
        if self.unsaved_bytes >= CHECKPOINT_BYTES
            || self.catalog.change_count() >= CHECKPOINT_CHANGES
        {
            self.save(BackupState::Partial).await?;
        }
        Ok(())
    }

    /// Completes the backup after the last page.
    pub(crate) async fn finish<S: SnapshotFiles>(mut self, files: &S) -> Result<(), S::Error> {
        if !self.checkpoint.is_complete {
            return Err(self.catalog.invalid("the stream has not ended").into());
        }
        while !unpark(&mut self.catalog).await? {
            self.save(BackupState::Partial).await?;
        }
        let damaged = std::mem::take(&mut self.damaged);
        if !damaged.is_empty() {
            // `repair_from` walks the stored catalog while it changes the one in memory, so the
            // catalog must be stored first.
            self.save(BackupState::Partial).await?;
            let backup = self.checkpoint.backup.clone().unwrap_or_default();
            let untried = self.repair_from(0, &backup, &damaged, files).await?;
            // Permanently lost files at the start of the walk would use up the time limit in every
            // backup, and later files would never be tried. The second pass starts at a random
            // position, so that each file is tried in some backup.
            if let Some(untried) = untried {
                let first = rand::random_range(untried);
                self.repair_from(first, &backup, &damaged, files).await?;
            }
        }
        self.save(BackupState::Complete).await?;
        // Ending the run is a separate change, so that two versions of the index list the backup,
        // and damage to one version cannot lose it. The change adds the backup again in case the
        // version that was just written is already unreadable.
        let end = |index: &mut v1::RepositoryIndex| {
            if index.runs.extract_if(.., |run| run.id == self.run).count() > 0 {
                add_backup(index, &self.checkpoint);
            }
            Ok(())
        };
        Ok(self.repository.update(end).await?)
    }

    /// Uploads the damaged and skipped files of `backup` again, except for the first `first` of
    /// them. Returns the range of positions, counted among these files, of the skipped files that
    /// were not tried for lack of time.
    async fn repair_from<S: SnapshotFiles>(
        &mut self,
        first: u64,
        backup: &v1::StoredBackup,
        damaged: &DamagedBlobs,
        files: &S,
    ) -> Result<Option<Range<u64>>, S::Error> {
        let mut walk = LossWalk::new(self.repository, backup, damaged).await?;
        let mut wasted = Duration::ZERO;
        let mut untried: Option<Range<u64>> = None;
        for position in 0_u64.. {
            let Some(file) = walk.next().await? else {
                break;
            };
            if position < first {
                continue;
            }
            if file.loss == FileLoss::Skipped && wasted >= FAILED_READS_TIME_MAX {
                untried.get_or_insert(position..position).end = position + 1;
                continue;
            }
            let started = Instant::now();
            let names: Vec<Bytes> = walk.names_of(&file).cloned().collect();
            if !self.store_again(file.ino, &names, damaged, files).await? {
                wasted += started.elapsed();
            }
        }
        Ok(untried)
    }

    /// Replaces the `damaged` extents of the file `ino` with new copies from the snapshot. Stops
    /// and returns `false` at the first range that the cluster cannot read.
    async fn store_again<S: SnapshotFiles>(
        &mut self,
        ino: u64,
        names: &[Bytes],
        damaged: &DamagedBlobs,
        files: &S,
    ) -> Result<bool, S::Error> {
        let mut offset = 0;
        while let Some(extent) = self.catalog.next_extent(ino, offset).await? {
            offset = extent.end();
            if !damaged.contains(extent.blob) {
                continue;
            }
            // A skipped extent can be as long as a chunk, which is more than fits in one blob.
            for start in (extent.offset..offset).step_by(BLOB_BYTES_MAX) {
                let length = (offset - start).min(BLOB_BYTES_MAX as u64) as u32;
                // After one failed read the file stays incomplete anyway, and each further read
                // could block until the client's deadline.
                let Some(data) = files.read(names, start, length).await? else {
                    return Ok(false);
                };
                let copy = StoredExtent {
                    offset: start,
                    length,
                    blob: self.packs.add(BlobKind::Data, &data).await?,
                    blob_offset: 0,
                };
                self.catalog.punch_hole(ino, start, copy.end()).await?;
                self.catalog.put_extent(ino, copy);
                self.unsaved_bytes += data.len();
                self.save_if_due().await?;
            }
        }
        Ok(true)
    }

    #[cfg(test)]
    pub(super) async fn wait_for_uploads(&mut self) -> Result<(), RepositoryError> {
        self.packs.flush().await
    }

    /// Takes a checkpoint.
    pub(super) async fn save(&mut self, state: BackupState) -> Result<(), RepositoryError> {
        let backup = self.checkpoint.backup.get_or_insert_default();
        backup.catalog = Some(self.catalog.flush(&mut self.packs).await?);
        failpoint::hit(Failpoint::BackupPacksStored);
        let uploaded_bytes = self.repository.uploaded_bytes();
        backup.added_bytes +=
            uploaded_bytes - std::mem::replace(&mut self.uploaded_bytes, uploaded_bytes);
        self.unsaved_bytes = 0;
        let updated_ns = dfs_os::clock::unix_now_ns();
        let record = |index: &mut v1::RepositoryIndex| {
            let run = index.runs.iter_mut().find(|run| run.id == self.run);
            let run = run.ok_or(RepositoryProblem::Superseded)?;
            run.updated_ns = updated_ns;
            run.checkpoint = Some(self.checkpoint.clone());
            if state == BackupState::Complete {
                add_backup(index, &self.checkpoint);
            }
            Ok(())
        };
        self.repository.update(record).await?;
        failpoint::hit(Failpoint::BackupCheckpointed);
        Ok(())
    }
}

/// Lists the backup of `checkpoint` as complete, unless the index lists it already.
fn add_backup(index: &mut v1::RepositoryIndex, checkpoint: &v1::BackupCheckpoint) {
    if let Some(backup) = &checkpoint.backup
        && index
            .backups
            .iter()
            .all(|other| other.token != backup.token)
    {
        index.backups.push(backup.clone());
    }
}

/// Whether a checkpoint also adds its backup to the index's list of complete backups.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BackupState {
    Partial,
    Complete,
}

/// Creates a catalog inode. The target of a symbolic link is copied, because a reference to it
/// would keep the buffer of a whole page alive.
fn new_inode(identity: &v1::StreamInode) -> Box<v1::CatalogInode> {
    Box::new(v1::CatalogInode {
        identity: Some(v1::StreamInode {
            target: Bytes::copy_from_slice(&identity.target),
            link_key: 0,
            ..*identity
        }),
        ..v1::CatalogInode::default()
    })
}

/// Deletes the names in the parking directory, with the trees below them. An inode is *parked*
/// there when it loses a name, because a later record may move or link it elsewhere. Returns
/// `false` if a checkpoint is due before the work is done.
async fn unpark(catalog: &mut Catalog<'_>) -> Result<bool, RepositoryError> {
    let mut stack = vec![(PARKING_DIRECTORY, Bytes::new())];
    while let Some((dir, after)) = stack.pop() {
        if catalog.change_count() >= CHECKPOINT_CHANGES {
            return Ok(false);
        }
        let Some((name, ino)) = catalog.next_entry(dir, &after).await? else {
            if dir != PARKING_DIRECTORY {
                let inode = catalog.inode(dir).await?;
                catalog.delete_entry(inode.parent, &inode.name);
                catalog.delete_inode(dir);
            }
            continue;
        };
        stack.push((dir, name.clone()));
        let mut inode = catalog.inode(ino).await?;
        if inode.kind() == v1::FileKind::Directory {
            stack.push((ino, Bytes::new()));
            continue;
        }
        catalog.delete_entry(dir, &name);
        if inode.links > 1 {
            inode.links -= 1;
            catalog.put_inode(ino, inode);
        } else {
            catalog.punch_hole(ino, 0, u64::MAX).await?;
            catalog.delete_inode(ino);
        }
    }
    Ok(true)
}

/// Applies the records of one page. An inode has the same number as in the base.
struct CatalogEditor<'e, 'a> {
    base: &'e Catalog<'a>,
    catalog: &'e mut Catalog<'a>,
    locators: &'e [v1::InodeLocator],
    /// Caches the catalog inode for each of the page's inode indexes. Index 0 is the top directory,
    /// and index N is `locators[N - 1]`.
    located: Vec<Option<u64>>,
    /// The blob in which each chunk of the page was stored.
    blobs: Vec<v1::BlobRef>,
}

impl<'a> CatalogEditor<'_, 'a> {
    async fn apply(&mut self, record: &v1::StreamRecord) -> Result<(), RepositoryError> {
        match record.kind.as_ref().ok_or_else(|| self.unsupported())? {
            Kind::Removal(removal) => self.remove(removal).await,
            Kind::Addition(addition) => self.add(addition).await,
            Kind::Range(range) => self.write_range(range).await,
            Kind::Attributes(attributes) => {
                let (ino, mut inode) = self.load(attributes.inode).await?;
                let xattrs = attributes.xattrs.iter().map(|xattr| v1::Xattr {
                    name: Bytes::copy_from_slice(&xattr.name),
                    value: Bytes::copy_from_slice(&xattr.value),
                });
                inode.attributes = Some(v1::StreamAttributes {
                    inode: 0,
                    xattrs: xattrs.collect(),
                    ..*attributes
                });
                self.catalog.put_inode(ino, inode);
                Ok(())
            }
            Kind::Size(size) => {
                let (ino, mut inode) = self.load(size.inode).await?;
                inode.size = size.size;
                self.catalog.put_inode(ino, inode);
                self.catalog.punch_hole(ino, size.size, u64::MAX).await
            }
        }
    }

    fn unsupported(&self) -> RepositoryError {
        self.catalog
            .invalid("the stream has a record that this release does not support")
    }

    fn version(&self, in_base: bool) -> &Catalog<'a> {
        if in_base { self.base } else { self.catalog }
    }

    async fn locate(&mut self, mut index: u32) -> Result<u64, RepositoryError> {
        let mut unresolved = Vec::new();
        let mut ino = loop {
            if let Some(Some(ino)) = self.located.get(index as usize) {
                break *ino;
            }
            let locator = self
                .locators
                .get(index as usize - 1)
                .filter(|locator| locator.directory < index);
            let locator = locator.ok_or_else(|| self.unsupported())?;
            unresolved.push((index, locator));
            index = locator.directory;
        };
        for (index, locator) in unresolved.into_iter().rev() {
            let found = self
                .version(locator.in_base)
                .entry(ino, &locator.name)
                .await?;
            ino = found.ok_or_else(|| self.catalog.invalid("it lacks a file"))?;
            self.located[index as usize] = Some(ino);
        }
        Ok(ino)
    }

    async fn load(&mut self, index: u32) -> Result<(u64, Box<v1::CatalogInode>), RepositoryError> {
        let ino = self.locate(index).await?;
        Ok((ino, self.catalog.inode(ino).await?))
    }

    /// Stores `inode` with the new name `name` in `dir`. A directory can have only one name, so it
    /// loses its former name.
    fn link(&mut self, ino: u64, mut inode: Box<v1::CatalogInode>, dir: u64, name: &[u8]) {
        if inode.kind() == v1::FileKind::Directory {
            if !inode.name.is_empty() {
                self.catalog.delete_entry(inode.parent, &inode.name);
            }
            inode.parent = dir;
            inode.name = Bytes::copy_from_slice(name);
        } else {
            inode.links += 1;
        }
        self.catalog.put_entry(dir, name, ino);
        self.catalog.put_inode(ino, inode);
    }

    /// Removes a name, and gives its inode a temporary name in the parking directory, whether or
    /// not a later record needs the inode.
    async fn remove(&mut self, removal: &v1::StreamRemoval) -> Result<(), RepositoryError> {
        let dir = self.locate(removal.directory).await?;
        let ino = self.catalog.entry(dir, &removal.name).await?;
        let ino = ino.ok_or_else(|| self.catalog.invalid("it lacks a removed name"))?;
        let mut inode = self.catalog.inode(ino).await?;
        self.catalog.delete_entry(dir, &removal.name);
        inode.links = inode.links.saturating_sub(1);
        let parked = format!("inode-{ino}");
        if self
            .catalog
            .entry(PARKING_DIRECTORY, parked.as_bytes())
            .await?
            .is_some()
        {
            self.catalog.put_inode(ino, inode);
        } else {
            self.link(ino, inode, PARKING_DIRECTORY, parked.as_bytes());
        }
        Ok(())
    }

    async fn add(&mut self, addition: &v1::StreamAddition) -> Result<(), RepositoryError> {
        let dir = self.locate(addition.directory).await?;
        if self.catalog.entry(dir, &addition.name).await?.is_some() {
            return Err(self.catalog.invalid("it has a new name already"));
        }
        let (ino, inode) = match addition.inode.as_ref().ok_or_else(|| self.unsupported())? {
            stream_addition::Inode::Existing(index) => self.load(*index).await?,
            stream_addition::Inode::Created(created) if created.link_key == 0 => {
                (self.catalog.allocate(), new_inode(created))
            }
            stream_addition::Inode::Created(created) => {
                let parked = format!("link-{}", created.link_key);
                let ino = match self
                    .catalog
                    .entry(PARKING_DIRECTORY, parked.as_bytes())
                    .await?
                {
                    Some(ino) => ino,
                    None => {
                        let ino = self.catalog.allocate();
                        self.link(
                            ino,
                            new_inode(created),
                            PARKING_DIRECTORY,
                            parked.as_bytes(),
                        );
                        ino
                    }
                };
                (ino, self.catalog.inode(ino).await?)
            }
        };
        self.link(ino, inode, dir, &addition.name);
        Ok(())
    }

    async fn write_range(&mut self, range: &v1::StreamRange) -> Result<(), RepositoryError> {
        let (ino, mut inode) = self.load(range.inode).await?;
        let (length, extents) = match range.content.ok_or_else(|| self.unsupported())? {
            Content::HoleBytes(length) => (length, Vec::new()),
            Content::LostBytes(length) => {
                let extent = StoredExtent {
                    offset: range.offset,
                    length,
                    blob: SKIPPED_BLOB,
                    blob_offset: 0,
                };
                (length, vec![extent])
            }
            Content::Data(slice) => {
                let blob = self.blobs.get(slice.chunk as usize);
                let extent = StoredExtent {
                    offset: range.offset,
                    length: slice.length,
                    blob: *blob.ok_or_else(|| self.unsupported())?,
                    blob_offset: slice.offset,
                };
                (slice.length, vec![extent])
            }
            Content::Clone(clone) => {
                let source = self.locate(clone.inode).await?;
                let end = clone.offset + u64::from(clone.length);
                let extents = self
                    .version(clone.in_base)
                    .extents(source, clone.offset, end)
                    .await?;
                let clipped = extents
                    .into_iter()
                    .filter_map(|extent| extent.clip(clone.offset, end));
                let moved = clipped.map(|extent| StoredExtent {
                    offset: range.offset + (extent.offset - clone.offset),
                    ..extent
                });
                (clone.length, moved.collect())
            }
        };
        self.catalog
            .punch_hole(ino, range.offset, range.offset + u64::from(length))
            .await?;
        for extent in extents {
            inode.size = inode.size.max(extent.end());
            self.catalog.put_extent(ino, extent);
        }
        self.catalog.put_inode(ino, inode);
        Ok(())
    }
}
