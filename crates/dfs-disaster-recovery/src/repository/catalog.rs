//! The catalog of one backup: its inodes, directory entries and extents, stored as the records of a
//! B+ tree. `repository.proto` describes the keys and values.

use bytes::Bytes;
use dfs_proto::v1::{self, catalog_record::Value};

use super::{Repository, RepositoryError, RepositoryProblem, pack::PackWriter, tree::CatalogTree};

/// A hidden directory for *parked* inodes. While a backup is written, an inode that loses a name
/// gets a temporary name here, because a later record of the stream may move or link it elsewhere.
pub(super) const PARKING_DIRECTORY: u64 = 0;
pub(super) const TOP_DIRECTORY: u64 = 1;

/// The kind of a record, which is the byte that follows the inode number in its key.
#[derive(Clone, Copy)]
enum RecordKind {
    Inode = 0,
    Entry = 1,
    Extent = 2,
}

fn key(ino: u64, kind: RecordKind, suffix: &[u8]) -> Bytes {
    [&ino.to_be_bytes()[..], &[kind as u8], suffix]
        .concat()
        .into()
}

/// A range of a file, and the part of a blob that has its bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredExtent {
    pub(crate) offset: u64,
    pub(crate) length: u32,
    pub(crate) blob: v1::BlobRef,
    pub(crate) blob_offset: u32,
}

impl StoredExtent {
    pub(crate) fn end(self) -> u64 {
        self.offset + u64::from(self.length)
    }

    /// Returns the part of the extent between the file offsets `start` and `end`, or `None` if that
    /// part is empty.
    pub(super) fn clip(self, start: u64, end: u64) -> Option<Self> {
        let offset = self.offset.max(start);
        let length = self
            .end()
            .min(end)
            .checked_sub(offset)
            .filter(|length| *length > 0)?;
        Some(Self {
            offset,
            length: length as u32,
            blob_offset: self.blob_offset + (offset - self.offset) as u32,
            ..self
        })
    }
}

/// One version of a catalog. Its methods maintain the counts of inodes and bytes in `root`, but
/// leave the consistency of inodes, entries and extents to the caller.
pub(super) struct Catalog<'a> {
    repository: &'a Repository,
    tree: CatalogTree<'a>,
    root: v1::CatalogRoot,
}

impl<'a> Catalog<'a> {
    pub(super) fn new(repository: &'a Repository, root: v1::CatalogRoot) -> Self {
        Self {
            repository,
            tree: CatalogTree::new(repository, root.tree),
            root,
        }
    }

    /// Returns the root node of the tree as of the last flush.
    pub(super) fn tree(&self) -> Option<v1::BlobRef> {
        self.root.tree
    }

    pub(super) fn change_count(&self) -> usize {
        self.tree.change_count()
    }

    /// Stores the changes durably, with everything else in `packs`.
    pub(super) async fn flush(
        &mut self,
        packs: &mut PackWriter<'_>,
    ) -> Result<v1::CatalogRoot, RepositoryError> {
        self.root.tree = self.tree.flush(packs).await?;
        Ok(self.root)
    }

    pub(super) fn invalid(&self, reason: &'static str) -> RepositoryError {
        self.repository
            .error(RepositoryProblem::InvalidCatalog(reason))
    }

    // Inodes

    /// Returns the number for a new inode, which the caller must store.
    pub(super) fn allocate(&mut self) -> u64 {
        let ino = self.root.next_inode.max(TOP_DIRECTORY);
        self.root.next_inode = ino + 1;
        self.root.inodes += 1;
        ino
    }

    pub(super) async fn inode(&self, ino: u64) -> Result<Box<v1::CatalogInode>, RepositoryError> {
        match self.tree.get(&key(ino, RecordKind::Inode, b"")).await? {
            Some(Value::Inode(inode)) => Ok(inode),
            _ => Err(self.invalid("it lacks an inode")),
        }
    }

    pub(super) fn put_inode(&mut self, ino: u64, inode: Box<v1::CatalogInode>) {
        self.tree
            .put(key(ino, RecordKind::Inode, b""), Value::Inode(inode));
    }

    pub(super) fn delete_inode(&mut self, ino: u64) {
        self.root.inodes -= 1;
        self.tree.delete(key(ino, RecordKind::Inode, b""));
    }

    // Entries

    pub(super) async fn entry(
        &self,
        dir: u64,
        name: &[u8],
    ) -> Result<Option<u64>, RepositoryError> {
        match self.tree.get(&key(dir, RecordKind::Entry, name)).await? {
            Some(Value::Entry(ino)) => Ok(Some(ino)),
            _ => Ok(None),
        }
    }

    /// The first entry whose name is above `after`.
    pub(super) async fn next_entry(
        &self,
        dir: u64,
        after: &[u8],
    ) -> Result<Option<(Bytes, u64)>, RepositoryError> {
        let prefix = key(dir, RecordKind::Entry, b"");
        match self
            .tree
            .next(&prefix, &key(dir, RecordKind::Entry, after))
            .await?
        {
            Some((key, Value::Entry(ino))) => Ok(Some((key.slice(prefix.len()..), ino))),
            Some(_) => Err(self.invalid("an entry is malformed")),
            None => Ok(None),
        }
    }

    /// After [`Self::next_entry`] has met a damaged node, returns the last name in that node, so
    /// that a listing can continue after it. Returns `None` if no later node can have entries of
    /// the directory.
    pub(super) async fn last_damaged_name(
        &self,
        dir: u64,
        after: &[u8],
    ) -> Result<Option<Bytes>, RepositoryError> {
        let prefix = key(dir, RecordKind::Entry, b"");
        let start = key(dir, RecordKind::Entry, after);
        let last_key = self.tree.end_of_damage(&start).await?;
        let last_key = last_key.filter(|key| key.starts_with(&prefix));
        Ok(last_key.map(|key| key.slice(prefix.len()..)))
    }

    pub(super) fn put_entry(&mut self, dir: u64, name: &[u8], ino: u64) {
        self.tree
            .put(key(dir, RecordKind::Entry, name), Value::Entry(ino));
    }

    pub(super) fn delete_entry(&mut self, dir: u64, name: &[u8]) {
        self.tree.delete(key(dir, RecordKind::Entry, name));
    }

    // Extents

    /// The first extent that ends after `offset`.
    pub(super) async fn next_extent(
        &self,
        ino: u64,
        offset: u64,
    ) -> Result<Option<StoredExtent>, RepositoryError> {
        let prefix = key(ino, RecordKind::Extent, b"");
        let after = key(ino, RecordKind::Extent, &offset.to_be_bytes());
        let Some((key, value)) = self.tree.next(&prefix, &after).await? else {
            return Ok(None);
        };
        let decode = || {
            let Value::Extent(extent) = value else {
                return None;
            };
            let end = u64::from_be_bytes(key[prefix.len()..].try_into().ok()?);
            Some(StoredExtent {
                offset: end.checked_sub(extent.length.into())?,
                length: extent.length,
                blob: extent.blob?,
                blob_offset: extent.blob_offset,
            })
        };
        decode()
            .map(Some)
            .ok_or_else(|| self.invalid("an extent is malformed"))
    }

    /// The extents that overlap a range.
    pub(super) async fn extents(
        &self,
        ino: u64,
        mut start: u64,
        end: u64,
    ) -> Result<Vec<StoredExtent>, RepositoryError> {
        let mut extents = Vec::new();
        while start < end
            && let Some(extent) = self
                .next_extent(ino, start)
                .await?
                .filter(|extent| extent.offset < end)
        {
            start = extent.end();
            extents.push(extent);
        }
        Ok(extents)
    }

    /// Adds an extent, which must not overlap an existing one.
    pub(super) fn put_extent(&mut self, ino: u64, extent: StoredExtent) {
        self.root.bytes += u64::from(extent.length);
        let value = Value::Extent(v1::CatalogExtent {
            blob: Some(extent.blob),
            blob_offset: extent.blob_offset,
            length: extent.length,
        });
        self.tree.put(
            key(ino, RecordKind::Extent, &extent.end().to_be_bytes()),
            value,
        );
    }

    pub(super) async fn punch_hole(
        &mut self,
        ino: u64,
        start: u64,
        end: u64,
    ) -> Result<(), RepositoryError> {
        for extent in self.extents(ino, start, end).await? {
            self.root.bytes -= u64::from(extent.length);
            self.tree
                .delete(key(ino, RecordKind::Extent, &extent.end().to_be_bytes()));
            for rest in [extent.clip(0, start), extent.clip(end, u64::MAX)]
                .into_iter()
                .flatten()
            {
                self.put_extent(ino, rest);
            }
        }
        Ok(())
    }
}
