//! Visits the files of a backup depth-first, in the order of their names. The walk reads the
//! backup's *catalog*, a B+ tree with its inodes, directory entries and extents.
//!
//! Damage to the repository affects only the files whose data or metadata is in the damaged part.
//! The walk reports each such file, and continues.

use std::collections::HashMap;

use bytes::Bytes;
use dfs_proto::v1;
use dfs_types::name;

use super::{
    DamagedBlobs, Repository, RepositoryError, RepositoryProblem, SKIPPED_BLOB,
    catalog::{Catalog, StoredExtent, TOP_DIRECTORY},
};

/// Why a file or directory cannot be restored exactly.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum FileLoss {
    #[error("the content is damaged")]
    Content,
    #[error("the backup could not read the content")]
    Skipped,
    #[error("the catalog is damaged, so the file is lost")]
    Inode,
    #[error("the catalog is damaged, so the directory may lack entries")]
    Entries,
    #[error("the catalog is damaged, so the attributes of the directory are lost")]
    Attributes,
}

/// One step of a [`CatalogWalk`].
pub(crate) enum WalkStep {
    /// The first name of an inode. Its entries or extents follow, and then `Leave`. The name of the
    /// first step is empty.
    Enter {
        name: Bytes,
        ino: u64,
        inode: Box<v1::CatalogInode>,
    },
    /// A further name of an inode.
    Link {
        name: Bytes,
        ino: u64,
        inode: Box<v1::CatalogInode>,
    },
    Extent(StoredExtent),
    Leave,
    /// A file that the walk omits because of damage. If `name` is empty, the loss concerns the
    /// innermost directory that has been entered, or else the file or tree at which the walk
    /// starts.
    Lost {
        name: Bytes,
        ino: u64,
        loss: FileLoss,
    },
}

/// What the walk reads next.
enum WalkPosition {
    Start { ino: u64 },
    Entries { dir: u64, after: Bytes },
    Extents { ino: u64, offset: u64, size: u64 },
    LostAttributes { dir: u64 },
    Leave,
}

/// Visits one file or tree of a backup.
pub(crate) struct CatalogWalk<'a> {
    catalog: Catalog<'a>,
    damaged: &'a DamagedBlobs,
    stack: Vec<WalkPosition>,
    /// The visited inodes that have several names, each with its loss, if any. Determining the loss
    /// reads all extents of the file, so it is done once and not for each name.
    linked: HashMap<u64, Option<FileLoss>>,
}

impl<'a> CatalogWalk<'a> {
    /// Starts at `path`, which is relative to the top directory of `backup`. Files with `damaged`
    /// data are omitted.
    pub(crate) async fn new(
        repository: &'a Repository,
        backup: &v1::StoredBackup,
        path: &[u8],
        damaged: &'a DamagedBlobs,
    ) -> Result<Self, RepositoryError> {
        let catalog = Catalog::new(repository, backup.catalog.unwrap_or_default());
        let mut ino = TOP_DIRECTORY;
        for name in path
            .split(|byte| *byte == b'/')
            .filter(|name| !name.is_empty())
        {
            ino = catalog.entry(ino, name).await?.ok_or_else(|| {
                repository.error(RepositoryProblem::NotFound(format!(
                    "backup {:016x} has no {}; the path is relative to {}",
                    backup.token,
                    path.escape_ascii(),
                    backup.path.escape_ascii()
                )))
            })?;
        }
        Ok(Self {
            catalog,
            damaged,
            stack: vec![WalkPosition::Start { ino }],
            linked: HashMap::new(),
        })
    }

    /// Returns `None` after the last step.
    pub(crate) async fn next(&mut self) -> Result<Option<WalkStep>, RepositoryError> {
        let Some(position) = self.stack.pop() else {
            return Ok(None);
        };
        let step = match position {
            WalkPosition::Start { ino } => self.visit(Bytes::new(), ino).await?,
            WalkPosition::Entries { dir, after } => self.next_entry(dir, &after).await?,
            WalkPosition::Extents { ino, offset, size } => {
                match self.next_extent(ino, offset, size).await? {
                    Some(extent) => {
                        let offset = extent.end();
                        self.stack.push(WalkPosition::Extents { ino, offset, size });
                        WalkStep::Extent(extent)
                    }
                    None => WalkStep::Leave,
                }
            }
            WalkPosition::LostAttributes { dir } => WalkStep::Lost {
                name: Bytes::new(),
                ino: dir,
                loss: FileLoss::Attributes,
            },
            WalkPosition::Leave => WalkStep::Leave,
        };
        Ok(Some(step))
    }

    async fn next_entry(&mut self, dir: u64, after: &[u8]) -> Result<WalkStep, RepositoryError> {
        match unless_damaged(self.catalog.next_entry(dir, after).await)? {
            // A name such as `..` would make a restore write outside of its destination.
            Some(Some((name, _))) if name::check(&name).is_err() => {
                Err(self.catalog.invalid("a name is invalid"))
            }
            Some(Some((name, ino))) => {
                let after = name.clone();
                self.stack.push(WalkPosition::Entries { dir, after });
                self.visit(name, ino).await
            }
            Some(None) => Ok(WalkStep::Leave),
            None => {
                let after = self.catalog.last_damaged_name(dir, after).await?;
                let rest = after.map(|after| WalkPosition::Entries { dir, after });
                self.stack.push(rest.unwrap_or(WalkPosition::Leave));
                Ok(WalkStep::Lost {
                    name: Bytes::new(),
                    ino: dir,
                    loss: FileLoss::Entries,
                })
            }
        }
    }

    /// Returns the next extent, without searching past the end of the file. Such a search could
    /// read the next catalog node, and damage to that node would then make this intact file count
    /// as lost.
    async fn next_extent(
        &self,
        ino: u64,
        offset: u64,
        size: u64,
    ) -> Result<Option<StoredExtent>, RepositoryError> {
        if offset >= size {
            return Ok(None);
        }
        self.catalog.next_extent(ino, offset).await
    }

    async fn visit(&mut self, name: Bytes, ino: u64) -> Result<WalkStep, RepositoryError> {
        let entries = WalkPosition::Entries {
            dir: ino,
            after: Bytes::new(),
        };
        let Some(inode) = unless_damaged(self.catalog.inode(ino).await)? else {
            if !self.has_later_entries(ino).await? {
                let loss = FileLoss::Inode;
                return Ok(WalkStep::Lost { name, ino, loss });
            }
            self.stack
                .extend([entries, WalkPosition::LostAttributes { dir: ino }]);
            let inode = private_directory();
            return Ok(WalkStep::Enter { name, ino, inode });
        };
        if inode.kind() == v1::FileKind::Directory {
            self.stack.push(entries);
            return Ok(WalkStep::Enter { name, ino, inode });
        }
        match self.linked.get(&ino).copied() {
            Some(Some(loss)) => return Ok(WalkStep::Lost { name, ino, loss }),
            Some(None) => return Ok(WalkStep::Link { name, ino, inode }),
            None => {}
        }
        let size = inode.size;
        // The whole content is checked before the file is entered, because a snapshot stream cannot
        // retract a file that it has begun to send.
        let loss = self.loss_of_content(ino, size).await?;
        if inode.links > 1 {
            self.linked.insert(ino, loss);
        }
        if let Some(loss) = loss {
            return Ok(WalkStep::Lost { name, ino, loss });
        }
        self.stack.push(WalkPosition::Extents {
            ino,
            offset: 0,
            size,
        });
        Ok(WalkStep::Enter { name, ino, inode })
    }

    /// Whether an inode whose record is lost is a directory that may have entries in intact nodes.
    async fn has_later_entries(&self, ino: u64) -> Result<bool, RepositoryError> {
        Ok(
            match unless_damaged(self.catalog.next_entry(ino, b"").await)? {
                Some(entry) => entry.is_some(),
                None => self.catalog.last_damaged_name(ino, b"").await?.is_some(),
            },
        )
    }

    async fn loss_of_content(
        &self,
        ino: u64,
        size: u64,
    ) -> Result<Option<FileLoss>, RepositoryError> {
        let mut offset = 0;
        loop {
            let loss = match unless_damaged(self.next_extent(ino, offset, size).await)? {
                None => FileLoss::Inode,
                Some(None) => return Ok(None),
                Some(Some(extent)) if extent.blob == SKIPPED_BLOB => FileLoss::Skipped,
                Some(Some(extent)) if self.damaged.contains(extent.blob) => FileLoss::Content,
                Some(Some(extent)) => {
                    offset = extent.end();
                    continue;
                }
            };
            return Ok(Some(loss));
        }
    }
}

/// Returns `None` if a node is damaged.
fn unless_damaged<T>(result: Result<T, RepositoryError>) -> Result<Option<T>, RepositoryError> {
    match result {
        Err(error) if matches!(error.problem, RepositoryProblem::DamagedPack { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// Stands in for a directory whose attributes are lost. Only the superuser has access.
fn private_directory() -> Box<v1::CatalogInode> {
    let time = Some(v1::Timestamp::default());
    Box::new(v1::CatalogInode {
        identity: Some(v1::StreamInode {
            kind: v1::FileKind::Directory.into(),
            ..v1::StreamInode::default()
        }),
        attributes: Some(v1::StreamAttributes {
            mode: 0o700,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            ..v1::StreamAttributes::default()
        }),
        ..v1::CatalogInode::default()
    })
}

/// A [`CatalogWalk`] that visits only the files which cannot be restored exactly.
pub(super) struct LossWalk<'a> {
    walk: CatalogWalk<'a>,
    names: Vec<Bytes>,
}

/// A result of a [`LossWalk`].
pub(super) struct LostFile {
    /// Empty for the directory that the walk is in.
    name: Bytes,
    pub(super) ino: u64,
    pub(super) loss: FileLoss,
}

impl<'a> LossWalk<'a> {
    pub(super) async fn new(
        repository: &'a Repository,
        backup: &v1::StoredBackup,
        damaged: &'a DamagedBlobs,
    ) -> Result<Self, RepositoryError> {
        Ok(Self {
            walk: CatalogWalk::new(repository, backup, b"", damaged).await?,
            names: Vec::new(),
        })
    }

    pub(super) async fn next(&mut self) -> Result<Option<LostFile>, RepositoryError> {
        while let Some(step) = self.walk.next().await? {
            match step {
                WalkStep::Enter { name, .. } => self.names.push(name),
                WalkStep::Leave => _ = self.names.pop(),
                WalkStep::Link { .. } | WalkStep::Extent(_) => {}
                WalkStep::Lost { name, ino, loss } => {
                    return Ok(Some(LostFile { name, ino, loss }));
                }
            }
        }
        Ok(None)
    }

    /// The names from the top directory to `file`, which must be the last result. They are not part
    /// of the result, because copying them for each file of a deep tree would take quadratic time.
    pub(super) fn names_of<'n>(&'n self, file: &'n LostFile) -> impl Iterator<Item = &'n Bytes> {
        let names = self.names.iter().chain([&file.name]);
        names.filter(|name| !name.is_empty())
    }
}
