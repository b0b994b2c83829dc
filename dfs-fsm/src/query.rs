//! Read-only queries. Their cost is proportional to the result unless documented otherwise.

use std::{collections::BTreeMap, ops::Bound};

use dfs_common::{
    Attr, ChunkId, ChunkRef, ChunkSlice, ClusterId, ErrorCode, Extent, InodeId, Layout, NodeId,
    SessionId,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR, PosixAcl},
    credential::Capability,
    layout::Replicas,
};

use crate::{
    command::{ClusterSettings, FileExtent, RepairLimits},
    namespace::dentry::EntryRef,
    record::{
        ChunkRecord, ClusterCounters, FileState, InodeKind, PendingDeleteStats, SessionRecord,
        StorageNode,
    },
    state::MetaState,
};

/// Maximum number of entries in one page of a directory: with attributes about 1 MiB on the wire.
pub const READDIR_MAX: usize = 4096;
/// Maximum number of extents in one layout: with their chunks about 500 KiB on the wire.
pub const LAYOUT_EXTENTS_MAX: usize = 4096;

/// One entry of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    /// Name.
    pub name: Vec<u8>,
    /// Attributes of its inode.
    pub attr: Attr,
}

/// Some entries of a directory, sorted by the bytes of their names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirPage {
    /// The entries.
    pub entries: Vec<DirEntry>,
    /// Whether there are no more entries.
    pub end: bool,
    /// Parent directory; the root is its own parent.
    pub parent: InodeId,
}

/// A range of a file's layout, and the attributes of the file at the same instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileLayout {
    /// Attributes of the file.
    pub attr: Attr,
    /// The layout.
    pub layout: Layout,
}

/// The cluster.
impl MetaState {
    /// Id of the cluster; `None` until `InitCluster` has been applied.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Settings of the cluster.
    #[must_use]
    pub fn settings(&self) -> ClusterSettings {
        self.settings
    }

    /// The repair limits.
    #[must_use]
    pub fn repair_limits(&self) -> RepairLimits {
        self.repair_limits
    }

    /// Returns the cluster-wide counters in O(1).
    #[must_use]
    pub fn counters(&self) -> ClusterCounters {
        ClusterCounters {
            inodes: (self.inodes.len() - self.trash.len() - self.garbage.len()) as u64,
            sessions: self.sessions.len() as u64,
            trash_files: self.trash.len() as u64,
            garbage_files: self.garbage.len() as u64,
            pending_deletes: self.pending_deletes.len() as u64,
            ..self.counters
        }
    }
}

/// The namespace.
impl MetaState {
    /// Attributes of an entry. `.` and `..` are supported.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, `InvalidArgument`.
    pub fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr, ErrorCode> {
        let directory = self.directory(parent)?;
        let ino = match (name, &directory.kind) {
            (b".", _) => parent,
            (b"..", InodeKind::Directory { parent, .. }) => *parent,
            _ => {
                dfs_common::name::check(name)?;
                self.dentry(parent, name).ok_or(ErrorCode::NotFound)?
            }
        };
        self.getattr(ino)
    }

    /// Attributes of an inode, which may be an unlinked file.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn getattr(&self, ino: InodeId) -> Result<Attr, ErrorCode> {
        Ok(self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?.attr(ino))
    }

    /// Whether the inode number has been assigned or leased, whether or not the inode exists.
    #[must_use]
    pub fn is_inode_allocated(&self, ino: InodeId) -> bool {
        (InodeId::ROOT.0..self.next_ino).contains(&ino.0)
    }

    /// Returns up to `limit` entries (at most [`READDIR_MAX`]) after the name `after`, or from the
    /// start if it is empty. `.` and `..` are not included.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub fn readdir(&self, ino: InodeId, after: &[u8], limit: usize) -> Result<DirPage, ErrorCode> {
        let InodeKind::Directory { parent, .. } = self.directory(ino)?.kind else {
            return Err(ErrorCode::NotDirectory);
        };
        let mut names = self.names_after(ino, after);
        let mut entries = Vec::new();
        for (name, child) in names.by_ref().take(limit.clamp(1, READDIR_MAX)) {
            entries.push(DirEntry {
                name: name.to_vec(),
                attr: self.getattr(child)?,
            });
        }
        Ok(DirPage {
            entries,
            end: names.next().is_none(),
            parent,
        })
    }

    pub(crate) fn names_after<'a>(
        &'a self,
        ino: InodeId,
        after: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], InodeId)> + use<'a> {
        let start = match after {
            [] => Bound::Included(EntryRef(ino, b"")),
            after => Bound::Excluded(EntryRef(ino, after)),
        };
        self.dentries
            .range::<_, EntryRef<'_>>((start, Bound::Unbounded))
            .take_while(move |((parent, _), _)| *parent == ino)
            .map(|((_, name), child)| (name.as_slice(), *child))
            .fuse()
    }

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`; `InvalidArgument` if it is not a symbolic link.
    pub fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, ErrorCode> {
        match &self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?.kind {
            InodeKind::Symlink { target } => Ok(target.to_vec()),
            InodeKind::File(_) | InodeKind::Directory { .. } | InodeKind::Special { .. } => {
                Err(ErrorCode::InvalidArgument)
            }
        }
    }

    /// Value of an extended attribute.
    ///
    /// # Errors
    /// `NotFound`, `NoAttribute`.
    pub fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, ErrorCode> {
        let inode = self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?;
        let value = inode.xattr(name).ok_or(ErrorCode::NoAttribute)?;
        if name == ACCESS_ACL_XATTR {
            return Ok(PosixAcl::decode(value)?.with_mode(inode.mode).encode());
        }
        Ok(value.to_vec())
    }

    /// The default ACL of a directory, if the directory exists and has one.
    #[must_use]
    pub fn default_acl(&self, dir: InodeId) -> Option<PosixAcl> {
        // The value was validated when it was stored.
        PosixAcl::decode(self.inodes.get(&dir)?.xattr(DEFAULT_ACL_XATTR)?).ok()
    }

    /// Names of the extended attributes, sorted by their bytes.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn listxattr(&self, ino: InodeId) -> Result<Vec<Vec<u8>>, ErrorCode> {
        let inode = self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?;
        Ok(inode
            .xattrs
            .as_ref()
            .map(|xattrs| xattrs.keys().cloned().collect())
            .unwrap_or_default())
    }
}

/// File content.
impl MetaState {
    /// Returns the layout of a file from `offset`, with up to `limit` extents (at least 1, and at
    /// most [`LAYOUT_EXTENTS_MAX`]). The file may be unlinked.
    ///
    /// # Errors
    /// `NotFound`; `IsDirectory`; `InvalidArgument` for other inodes that are not regular files.
    /// `Internal` if a chunk has no record, which is a bug.
    pub fn layout(&self, ino: InodeId, offset: u64, limit: usize) -> Result<FileLayout, ErrorCode> {
        let limit = limit.clamp(1, LAYOUT_EXTENTS_MAX);
        let mut layout = Layout {
            start: offset,
            end: u64::MAX,
            extents: Vec::new(),
            chunks: Vec::new(),
        };
        let mut indexes = BTreeMap::new();
        for extent in self.file(ino)?.extents.iter_from(offset) {
            if layout.extents.len() == limit {
                layout.end = extent.offset;
                break;
            }
            let next_index = layout.chunks.len() as u32;
            let index = *indexes.entry(extent.chunk).or_insert(next_index);
            if index == next_index {
                let chunk = self.chunk_ref(extent.chunk).ok_or(ErrorCode::Internal)?;
                layout.chunks.push(chunk);
            }
            layout.extents.push(Extent {
                offset: extent.offset,
                data: ChunkSlice {
                    chunk: index,
                    offset: extent.chunk_offset,
                    length: extent.length,
                },
            });
        }
        let attr = self.getattr(ino)?;
        Ok(FileLayout { attr, layout })
    }

    /// The extents of a file that end after `offset`, in ascending order. Other inodes have none.
    pub fn extents(&self, ino: InodeId, offset: u64) -> impl Iterator<Item = FileExtent> + '_ {
        let content = self.file(ino).ok().into_iter();
        content.flat_map(move |content| content.extents.iter_from(offset))
    }

    /// The number of extents of a file, in O(1); 0 for other inodes.
    #[must_use]
    pub fn extent_count(&self, ino: InodeId) -> u64 {
        self.file(ino)
            .map_or(0, |content| content.extents.len() as u64)
    }

    /// The regular files after `after`, including unlinked ones, in ascending order. Visits the
    /// other inodes between them too.
    pub fn files(&self, after: Option<InodeId>) -> impl Iterator<Item = InodeId> + '_ {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.inodes
            .range::<_, InodeId>((start, Bound::Unbounded))
            .filter(|(_, inode)| inode.content().is_some())
            .map(|(ino, _)| *ino)
    }

    /// Whether a file is linked, in the trash or garbage; `None` if there is no such regular file.
    #[must_use]
    pub fn file_state(&self, ino: InodeId) -> Option<FileState> {
        let inode = self.inodes.get(&ino)?;
        inode.content().map(|_| self.state_of(ino, inode.nlink))
    }

    /// The state of the regular file `ino`, which has `nlink` names.
    pub(crate) fn state_of(&self, ino: InodeId, nlink: u32) -> FileState {
        match nlink {
            1.. => FileState::Linked,
            0 if self.trash.contains_key(&ino) => FileState::Trashed,
            0 => FileState::Garbage,
        }
    }
}

/// Chunks.
impl MetaState {
    /// A referenced chunk.
    #[must_use]
    pub fn chunk(&self, id: ChunkId) -> Option<&ChunkRecord> {
        self.chunks.get(&id)
    }

    /// All referenced chunks after `after`, sorted.
    pub fn chunks(
        &self,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = (ChunkId, &ChunkRecord)> + '_ {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.chunks
            .range::<_, ChunkId>((start, Bound::Unbounded))
            .map(|(id, chunk)| (*id, chunk))
    }

    /// A referenced chunk as readers see it: with all nodes that hold it, sorted by number,
    /// whatever their state.
    #[must_use]
    pub fn chunk_ref(&self, id: ChunkId) -> Option<ChunkRef> {
        let chunk = self.chunks.get(&id)?;
        let replicas: Replicas = chunk.replicas.iter().copied().collect();
        Some(ChunkRef {
            id,
            length: chunk.length,
            sha256: chunk.sha256,
            replicas,
            capability: Capability::NONE,
        })
    }

    /// Chunks of files, trash and garbage with fewer replicas than the replication factor, not
    /// counting those on draining nodes. Returned as (live replicas, chunk) and sorted, so chunks
    /// without a live replica come first. Pass the last pair as `after` to continue, or `Some((0,
    /// ChunkId([0xff; 32])))` to skip chunks without a live replica.
    pub fn under_replicated(
        &self,
        after: Option<(u32, ChunkId)>,
    ) -> impl Iterator<Item = (u32, ChunkId)> + '_ {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.under_replicated
            .range::<_, (u32, ChunkId)>((start, Bound::Unbounded))
            .copied()
    }

    /// Number of chunks that [`MetaState::under_replicated`] returns.
    #[must_use]
    pub fn under_replicated_count(&self) -> usize {
        self.under_replicated.len()
    }

    /// Chunks of files, trash and garbage with more replicas than the replication factor, not
    /// counting those on draining nodes. Sorted, starting after `after`.
    pub fn over_replicated(&self, after: Option<ChunkId>) -> impl Iterator<Item = ChunkId> + '_ {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.over_replicated
            .range::<_, ChunkId>((start, Bound::Unbounded))
            .copied()
    }

    /// Bytes of live replicas beyond the replication factor, estimated from `sample` chunks. Ids
    /// are hashes, so the first ones are as good as any.
    #[must_use]
    pub fn excess_bytes(&self, sample: usize) -> u64 {
        let mut count = 0;
        let mut bytes = 0_u64;
        let sampled = self.over_replicated(None).take(sample);
        for chunk in sampled.filter_map(|id| self.chunk(id)) {
            let excess = chunk.counted().saturating_sub(self.settings.replication);
            count += 1;
            bytes = bytes.saturating_add(u64::from(excess) * u64::from(chunk.length));
        }
        (bytes / u64::max(count, 1)).saturating_mul(self.over_replicated.len() as u64)
    }

    /// Returns the pending deletes of a node, sorted, each with its length in bytes (0 if unknown).
    pub fn pending_deletes(&self, node: NodeId) -> impl Iterator<Item = (ChunkId, u32)> + '_ {
        self.pending_deletes_from(node, ChunkId([0; 32]))
    }

    /// Like [`Self::pending_deletes`], but omits the chunks below `first`.
    pub fn pending_deletes_from(
        &self,
        node: NodeId,
        first: ChunkId,
    ) -> impl Iterator<Item = (ChunkId, u32)> + '_ {
        self.pending_deletes
            .range((node, first)..)
            .take_while(move |((holder, _), _)| *holder == node)
            .map(|((_, chunk), length)| (*chunk, *length))
    }

    /// Returns whether a replica is pending deletion.
    #[must_use]
    pub fn is_pending_delete(&self, node: NodeId, chunk: ChunkId) -> bool {
        self.pending_deletes.contains_key(&(node, chunk))
    }

    /// Returns the pending delete totals of each node that has any.
    pub fn pending_delete_stats(&self) -> impl Iterator<Item = (NodeId, PendingDeleteStats)> + '_ {
        self.pending_delete_stats
            .iter()
            .map(|(node, stats)| (*node, *stats))
    }
}

/// Nodes and sessions.
impl MetaState {
    /// All storage nodes, sorted by number, including decommissioned ones.
    pub fn nodes(&self) -> impl Iterator<Item = &StorageNode> + '_ {
        self.nodes.values().map(AsRef::as_ref)
    }

    /// A storage node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&StorageNode> {
        self.nodes.get(&id).map(AsRef::as_ref)
    }

    /// All sessions, sorted by number.
    pub fn sessions(&self) -> impl Iterator<Item = &SessionRecord> + '_ {
        self.sessions.values().map(AsRef::as_ref)
    }

    /// A session.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&SessionRecord> {
        self.sessions.get(&id).map(AsRef::as_ref)
    }
}
