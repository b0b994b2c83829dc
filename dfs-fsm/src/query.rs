//! Read-only queries. Their cost is proportional to the result unless documented otherwise.

use std::ops::Bound;

use dfs_common::{
    Attr, ChunkId, ChunkRef, ClusterId, ErrorCode, FileId, InodeId, Layout, NodeId, SessionId,
    layout::Replicas,
};

use crate::{
    command::{ClusterSettings, RepairLimits},
    namespace::dentry::{EntryName, EntryRef},
    record::{
        ChunkRecord, ClusterCounters, InodeKind, PendingDeleteStats, SessionRecord, StorageNode,
        WriteLease,
    },
    state::MetaState,
};

/// Maximum number of entries in one page of a directory: with attributes about 1 MiB on the wire.
pub const READDIR_MAX: usize = 4096;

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

/// Layout of a version and attributes of its file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileLayout {
    /// Attributes of the inode that the version was committed for; `None` if the inode is gone.
    pub attr: Option<Attr>,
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
            inodes: self.inodes.len() as u64,
            sessions: self.sessions.len() as u64,
            write_leases: self.write_leases.len() as u64,
            versions: self.versions.len() as u64,
            trash_versions: self.trash.len() as u64,
            garbage_versions: self.garbage.len() as u64,
            pending_deletes: self.pending_deletes.len() as u64,
            ..self.counters
        }
    }
}

/// The namespace.
impl MetaState {
    /// Attributes of an entry. A reserved name is visible only to its own session; the others see
    /// what is committed there. `.` and `..` are supported.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, `InvalidArgument`.
    pub fn lookup(
        &self,
        session: Option<SessionId>,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Attr, ErrorCode> {
        let directory = self.directory(parent)?;
        let ino = match (name, &directory.kind) {
            (b".", _) => parent,
            (b"..", InodeKind::Directory { parent, .. }) => *parent,
            _ => {
                dfs_common::name::check(name)?;
                self.resolve(session, parent, name)
                    .ok_or(ErrorCode::NotFound)?
                    .ino()
            }
        };
        self.attr(ino).ok_or(ErrorCode::NotFound)
    }

    /// Attributes of an inode.
    ///
    /// # Errors
    /// `NotFound`, also for an inode that another session has not committed yet.
    pub fn getattr(&self, session: Option<SessionId>, ino: InodeId) -> Result<Attr, ErrorCode> {
        let inode = self.visible(session, ino)?;
        Ok(self.attr_of(ino, inode))
    }

    /// Returns up to `limit` entries (at most [`READDIR_MAX`]) after the name `after`, or from the
    /// start if it is empty. Includes the session's own uncommitted entries, but not `.` and `..`.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub fn readdir(
        &self,
        session: Option<SessionId>,
        ino: InodeId,
        after: &[u8],
        limit: usize,
    ) -> Result<DirPage, ErrorCode> {
        let parent = match self.directory(ino)?.kind {
            InodeKind::Directory { parent, .. } => parent,
            InodeKind::File { .. } | InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                return Err(ErrorCode::NotDirectory);
            }
        };
        let limit = limit.clamp(1, READDIR_MAX);
        let mut published = self.names_after(ino, after).peekable();
        let mut own = self.reserved_after(session, ino, after).peekable();
        let mut entries = Vec::with_capacity(limit.min(64));
        let end = loop {
            let (name, child) = match (published.peek(), own.peek()) {
                (None, None) => break true,
                _ if entries.len() == limit => break false,
                (Some((a, _)), Some((b, _))) if a == b => {
                    // A reservation of this session hides an entry that another one has committed
                    // under the same name.
                    published.next();
                    continue;
                }
                (Some((a, ino)), Some((b, _))) if a < b => (*a, *ino),
                (Some((a, ino)), None) => (*a, *ino),
                (_, Some((b, ino))) => (*b, *ino),
            };
            match published.peek() {
                Some((a, _)) if *a == name => drop(published.next()),
                Some(_) | None => drop(own.next()),
            }
            if let Some(attr) = self.attr(child) {
                entries.push(DirEntry {
                    name: name.to_vec(),
                    attr,
                });
            }
        };
        Ok(DirPage {
            entries,
            end,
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
    }

    fn reserved_after<'a>(
        &'a self,
        session: Option<SessionId>,
        ino: InodeId,
        after: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], InodeId)> + use<'a> {
        let start = match after {
            [] => Bound::Included((ino, EntryName::from_slice(b""), SessionId(0))),
            after => Bound::Excluded((ino, EntryName::from_slice(after), SessionId(u64::MAX))),
        };
        self.reservations
            .range::<_, (InodeId, EntryName, SessionId)>((start, Bound::Unbounded))
            .take_while(move |((parent, _, _), _)| *parent == ino)
            .filter(move |((_, _, owner), _)| Some(*owner) == session)
            .map(|((_, name, _), child)| (name.as_slice(), *child))
    }

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`; `InvalidArgument` if it is not a symbolic link.
    pub fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, ErrorCode> {
        match &self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?.kind {
            InodeKind::Symlink { target } => Ok(target.to_vec()),
            InodeKind::File { .. } | InodeKind::Directory { .. } | InodeKind::Special { .. } => {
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
        inode
            .xattrs
            .as_ref()
            .and_then(|xattrs| xattrs.get(name))
            .cloned()
            .ok_or(ErrorCode::NoAttribute)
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

/// Versions.
impl MetaState {
    /// Layout of a file's current version.
    ///
    /// # Errors
    /// `NotFound` if the inode does not exist or has no version yet; `IsDirectory`;
    /// `InvalidArgument` for other kinds.
    pub fn layout(&self, ino: InodeId) -> Result<FileLayout, ErrorCode> {
        match self.inodes.get(&ino).ok_or(ErrorCode::NotFound)?.kind {
            InodeKind::File { version } => self.layout_of(version.ok_or(ErrorCode::NotFound)?),
            InodeKind::Directory { .. } => Err(ErrorCode::IsDirectory),
            InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                Err(ErrorCode::InvalidArgument)
            }
        }
    }

    /// Layout of a version: current, in the trash, or garbage that has not been released.
    ///
    /// # Errors
    /// `VersionDeleted` if the version does not exist (any more).
    pub fn layout_of(&self, file_id: FileId) -> Result<FileLayout, ErrorCode> {
        let version = self
            .versions
            .get(&file_id)
            .ok_or(ErrorCode::VersionDeleted)?;
        let chunks = version
            .chunks
            .iter()
            .map(|id| self.chunk_ref(*id).unwrap_or(ChunkRef::HOLE))
            .collect();
        let layout = Layout::Replicated {
            file_id,
            size: version.size,
            chunk_size: version.chunk_size,
            chunks,
        };
        Ok(FileLayout {
            attr: self.attr(version.ino),
            layout,
        })
    }

    /// Size of a version in bytes.
    #[must_use]
    pub fn version_size(&self, file_id: FileId) -> Option<u64> {
        self.versions.get(&file_id).map(|version| version.size)
    }

    /// How many chunks a version lists.
    #[must_use]
    pub fn chunks_of(&self, file_id: FileId) -> u64 {
        self.versions
            .get(&file_id)
            .map_or(0, |version| version.chunks.len() as u64)
    }

    /// Write leases of a session.
    pub fn leases_of(&self, session: SessionId) -> impl Iterator<Item = FileId> + '_ {
        let from = (session, FileId([0; 16]));
        let of_it = self
            .leases_by_session
            .range(from..)
            .take_while(move |(owner, _)| *owner == session);
        of_it.map(|(_, file)| *file)
    }

    /// A write lease.
    #[must_use]
    pub fn write_lease(&self, file_id: FileId) -> Option<&WriteLease> {
        self.write_leases.get(&file_id)
    }

    /// When the oldest write lease was opened, in nanoseconds since the Unix epoch. Visits all
    /// write leases.
    #[must_use]
    pub fn oldest_lease_ns(&self) -> Option<i64> {
        self.write_leases
            .values()
            .map(|pending| pending.opened_ns)
            .min()
    }

    /// Returns the replicas of the staged chunks that only this write lease references. They become
    /// orphans if it is abandoned.
    #[must_use]
    pub fn staged_by(&self, file_id: FileId) -> Vec<(NodeId, ChunkId, FileId)> {
        let held = self
            .write_leases
            .get(&file_id)
            .map(|pending| pending.staged.iter());
        let only = held
            .into_iter()
            .flatten()
            .filter_map(|id| Some((*id, self.chunks.get(id)?)));
        only.filter(|(_, chunk)| chunk.refs() == 1)
            .flat_map(|(id, chunk)| chunk.replicas.iter().map(move |node| (*node, id, file_id)))
            .collect()
    }

    /// Like [`MetaState::staged_by`], for all write leases of a session.
    #[must_use]
    pub fn staged_by_session(&self, session: SessionId) -> Vec<(NodeId, ChunkId, FileId)> {
        let files = self.leases_by_session.range((session, FileId([0; 16]))..);
        files
            .take_while(|(of, _)| *of == session)
            .flat_map(|(_, file)| self.staged_by(*file))
            .collect()
    }

    /// Write leases of a file.
    pub fn writers_of(&self, ino: InodeId) -> impl Iterator<Item = (FileId, &WriteLease)> + '_ {
        self.leases_by_ino
            .range((ino, FileId([0; 16]))..)
            .take_while(move |(of, _)| *of == ino)
            .filter_map(|(_, id)| Some((*id, self.write_leases.get(id)?)))
    }

    /// Garbage versions, each with the time when it became garbage (nanoseconds), oldest first.
    pub fn garbage(&self) -> impl DoubleEndedIterator<Item = (i64, FileId)> + '_ {
        self.garbage_by_age.iter().copied()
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
        let surplus = |chunk: &ChunkRecord| {
            let copies = chunk.counted().saturating_sub(self.settings.replication);
            u64::from(copies) * u64::from(chunk.length)
        };
        let found = self
            .over_replicated(None)
            .take(sample)
            .filter_map(|id| self.chunk(id))
            .map(surplus);
        let (count, bytes) = found.fold((0, 0_u64), |(count, sum), bytes| {
            (count + 1, sum.saturating_add(bytes))
        });
        (bytes / u64::max(count, 1)).saturating_mul(self.over_replicated.len() as u64)
    }

    /// Returns the pending deletes of a node, sorted, each with its length in bytes (0 if unknown).
    pub fn pending_deletes(&self, node: NodeId) -> impl Iterator<Item = (ChunkId, u32)> + '_ {
        self.pending_deletes
            .range((node, ChunkId([0; 32]))..)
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
            .map(|(node, on)| (*node, *on))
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
