//! Visits the files of a backup depth-first, in the order of their names.

use std::collections::HashSet;

use bytes::Bytes;
use dfs_proto::v1;
use dfs_types::name;

use super::{
    Repository, RepositoryError, RepositoryProblem,
    catalog::{Catalog, StoredExtent, TOP_DIRECTORY},
};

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
}

/// What the walk reads next.
enum WalkPosition {
    Start { ino: u64 },
    Entries { dir: u64, after: Bytes },
    Extents { ino: u64, offset: u64 },
}

/// Visits one file or tree of a backup.
pub(crate) struct CatalogWalk<'a> {
    catalog: Catalog<'a>,
    stack: Vec<WalkPosition>,
    /// The visited inodes that have several names.
    linked: HashSet<u64>,
}

impl<'a> CatalogWalk<'a> {
    /// Starts at `path`, which is relative to the top directory of `backup`.
    pub(crate) async fn new(
        repository: &'a Repository,
        backup: &v1::StoredBackup,
        path: &[u8],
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
            stack: vec![WalkPosition::Start { ino }],
            linked: HashSet::new(),
        })
    }

    /// Returns `None` after the last step.
    pub(crate) async fn next(&mut self) -> Result<Option<WalkStep>, RepositoryError> {
        let Some(position) = self.stack.pop() else {
            return Ok(None);
        };
        let step = match position {
            WalkPosition::Start { ino } => self.visit(Bytes::new(), ino).await?,
            WalkPosition::Entries { dir, after } => {
                match self.catalog.next_entry(dir, &after).await? {
                    // A restore must not be led out of its directory.
                    Some((name, _)) if name::check(&name).is_err() => {
                        return Err(self.catalog.invalid("a name is invalid"));
                    }
                    Some((name, ino)) => {
                        self.stack.push(WalkPosition::Entries {
                            dir,
                            after: name.clone(),
                        });
                        self.visit(name, ino).await?
                    }
                    None => WalkStep::Leave,
                }
            }
            WalkPosition::Extents { ino, offset } => {
                match self.catalog.next_extent(ino, offset).await? {
                    Some(extent) => {
                        self.stack.push(WalkPosition::Extents {
                            ino,
                            offset: extent.end(),
                        });
                        WalkStep::Extent(extent)
                    }
                    None => WalkStep::Leave,
                }
            }
        };
        Ok(Some(step))
    }

    async fn visit(&mut self, name: Bytes, ino: u64) -> Result<WalkStep, RepositoryError> {
        let inode = self.catalog.inode(ino).await?;
        if inode.links > 1 && !self.linked.insert(ino) {
            return Ok(WalkStep::Link { name, ino, inode });
        }
        self.stack.push(match inode.kind() {
            v1::FileKind::Directory => WalkPosition::Entries {
                dir: ino,
                after: Bytes::new(),
            },
            _ => WalkPosition::Extents { ino, offset: 0 },
        });
        Ok(WalkStep::Enter { name, ino, inode })
    }
}
