//! The replicated state, and its public interface. The logic is in the components.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use dfs_common::{
    Attr, ChunkId, ChunkRef, ClusterId, CredentialId, ErrorCode, InodeId, NodeId, SessionId,
    SnapshotId, SubvolumeId, acl::PosixAcl, credential::Credential, redundancy::ChunkRedundancy,
    subvolume::Usage,
};
use dfs_proto::v1;

use crate::{
    ApplyError, ApplyResult, ChunkGroup, ChunkRecord, ChunkRedundancy, ChunkTotals, ChunkUsage,
    ClusterCounters, ClusterSettings, Command, CommandBatch, DirPage, Event, FileExtent,
    Invalidation, LayoutWithAttr, LinkState, PendingDeleteStats, RebalanceState, RefcountUnderflow,
    RepairLimits, ReplicaClass, RestoreInfo, SecurityState, SessionRecord, SnapshotChange,
    SnapshotRecord, StorageNode, Subvolume, TrashCursor, TrashEntry, apply,
    chunks::{self, ChunkSummary},
    cluster::{ClusterState, event_text, restore},
    content::{self, extent, garbage, layout, trash, trash_state::TrashState},
    kv::{self, Direction, RawBytes, StoreFault, StoreView, TableId, Tables, WriteBatch},
    namespace::{self, NamespaceState, entries, inode, path, query},
    subvolumes::{self, SubvolumeTable, diff, reclaim},
};

/// Bounds on the work of one command. They are the same on all nodes; tests use smaller ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WorkLimits {
    /// Number of records that one step of a background operation processes.
    pub(crate) step: usize,
    /// See [`COMMIT_COPY_EXTENTS_MAX`](crate::COMMIT_COPY_EXTENTS_MAX).
    pub(crate) commit_copy_extents: u64,
}

impl Default for WorkLimits {
    fn default() -> Self {
        Self {
            step: crate::RELEASE_STEP,
            commit_copy_extents: crate::COMMIT_COPY_EXTENTS_MAX,
        }
    }
}

/// The replicated metadata state. A clone is a consistent view and costs O(1).
///
/// Records whose number grows with the number of files are in the tables. The components hold the
/// rest in memory, and write it to their tables at a checkpoint. Any method may read from the
/// store; see [`kv`] for what happens if that fails.
#[derive(Clone, Debug)]
pub struct MetaState {
    pub(crate) limits: WorkLimits,
    pub(crate) tables: Tables,
    pub(crate) namespace: NamespaceState,
    pub(crate) trash: TrashState,
    pub(crate) subvolumes: SubvolumeTable,
    pub(crate) chunks: ChunkSummary,
    pub(crate) cluster: ClusterState,
    saved: Arc<SavedComponents>,
    /// Changes made by the command that is being applied. Empty between commands.
    pub(crate) invalidations: Vec<Invalidation>,
}

/// The components as the tables contain them, so that a checkpoint writes only the differences.
#[derive(Debug)]
struct SavedComponents {
    namespace: NamespaceState,
    subvolumes: SubvolumeTable,
    chunks: ChunkSummary,
    cluster: ClusterState,
}

impl Default for MetaState {
    /// An empty root directory, in a cluster without an id.
    fn default() -> Self {
        Self::load(Tables::default())
    }
}

/// Compares all records, so it is only suitable for tests.
impl PartialEq for MetaState {
    fn eq(&self, other: &Self) -> bool {
        self.records().eq(other.records())
    }
}

impl Eq for MetaState {}

/// The store.
impl MetaState {
    /// Opens the state that a store contains. An empty store has the default state.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn open(store: Arc<dyn StoreView>) -> Result<Self, StoreFault> {
        kv::catch_fault(|| Self::load(Tables::new(store)))
    }

    fn load(tables: Tables) -> Self {
        let saved = SavedComponents {
            namespace: NamespaceState::load(&tables),
            subvolumes: SubvolumeTable::load(&tables),
            chunks: ChunkSummary::load(&tables),
            cluster: ClusterState::load(&tables),
        };
        let mut state = Self {
            limits: WorkLimits::default(),
            namespace: saved.namespace.clone(),
            trash: TrashState::load(&tables),
            subvolumes: saved.subvolumes.clone(),
            chunks: saved.chunks.clone(),
            cluster: saved.cluster.clone(),
            saved: Arc::new(saved),
            tables,
            invalidations: Vec::new(),
        };
        if state.namespace.inode_count() == 0 {
            namespace::create_root(&mut state);
        }
        state
    }

    fn save_components(&mut self) {
        let tables = &mut self.tables;
        self.namespace.save(&self.saved.namespace, tables);
        self.trash.save(tables);
        self.subvolumes.save(&self.saved.subvolumes, tables);
        self.chunks.save(&self.saved.chunks, tables);
        self.cluster.save(&self.saved.cluster, tables);
        self.saved = Arc::new(SavedComponents {
            namespace: self.namespace.clone(),
            subvolumes: self.subvolumes.clone(),
            chunks: self.chunks.clone(),
            cluster: self.cluster.clone(),
        });
    }

    /// Estimates the memory of the changes since the last checkpoint began, in bytes.
    #[must_use]
    pub fn overlay_bytes(&self) -> usize {
        self.tables.overlay().memory_bytes()
    }

    /// Returns all changes that the store lacks. Commands can be applied while the caller writes
    /// them. If the previous checkpoint was not finished, the batch includes its changes.
    #[must_use]
    pub fn begin_checkpoint(&mut self) -> WriteBatch {
        self.save_components();
        self.tables.freeze()
    }

    /// Switches to a view of the store that contains the batch of the last
    /// [`MetaState::begin_checkpoint`].
    pub fn finish_checkpoint(&mut self, store: Arc<dyn StoreView>) {
        self.tables.rebase(store);
    }

    /// Streams the whole state, sorted by table and key. A store with exactly these records
    /// contains this state.
    pub fn records(&self) -> impl Iterator<Item = (TableId, RawBytes, RawBytes)> + use<> {
        let mut state = self.clone();
        state.save_components();
        TableId::ALL.iter().flat_map(move |&table| {
            let everything = (Bound::Unbounded, Bound::Unbounded);
            let records = state
                .tables
                .scan_raw(table, everything, Direction::Ascending);
            records.map(move |(key, value)| (table, key, value))
        })
    }

    /// Returns a clone for reading the current state while a command changes it.
    pub(crate) fn savepoint(&mut self) -> Self {
        let invalidations = std::mem::take(&mut self.invalidations);
        let savepoint = self.clone();
        self.invalidations = invalidations;
        savepoint
    }
}

/// Commands.
impl MetaState {
    /// Applies the commands in order and returns the outcome of each. A rejected command changes
    /// nothing.
    pub fn apply(&mut self, batch: &CommandBatch) -> Vec<ApplyResult> {
        self.apply_with_changes(batch, |_, _| {})
    }

    /// Like [`MetaState::apply`], but also calls `on_change` for each change of something that
    /// clients cache, with the session that made it.
    pub fn apply_with_changes(
        &mut self,
        batch: &CommandBatch,
        on_change: impl FnMut(Option<SessionId>, Invalidation),
    ) -> Vec<ApplyResult> {
        apply::apply_batch(self, batch, on_change)
    }

    /// Estimates whether applying `batch` takes more than a few milliseconds.
    #[must_use]
    pub fn is_expensive(&self, batch: &CommandBatch) -> bool {
        apply::is_expensive(self, batch)
    }

    /// Returns the feature version that will be active after `batch`.
    #[must_use]
    pub fn feature_version_after(&self, batch: &CommandBatch) -> u32 {
        batch
            .commands
            .iter()
            .filter_map(|command| match command {
                Command::SetFeatureVersion { version } => Some(*version),
                _ => None,
            })
            .fold(self.feature_version(), u32::max)
    }

    /// Records a clock jump, if any, between two batches. Call it before applying the second.
    pub fn advance_clock(&mut self, from_ns: i64, to_ns: i64) {
        content::advance_clock(self, from_ns, to_ns);
    }
}

/// The namespace. All queries also accept the numbers of inodes in snapshots.
impl MetaState {
    /// Attributes of an entry. `.`, `..` and `.snapshot` are supported.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, `InvalidArgument`.
    pub fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr, ErrorCode> {
        query::lookup(self, parent, name)
    }

    /// Attributes of an inode, which may be an unlinked file.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn getattr(&self, ino: InodeId) -> Result<Attr, ErrorCode> {
        query::getattr(self, ino)
    }

    /// Returns up to `limit` entries (at most [`READDIR_MAX`](crate::READDIR_MAX)) after the name
    /// `after`, or from the start if it is empty. `.`, `..` and `.snapshot` are not included.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub fn readdir(&self, ino: InodeId, after: &[u8], limit: usize) -> Result<DirPage, ErrorCode> {
        query::readdir(self, ino, after, limit)
    }

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`; `InvalidArgument` if it is not a symbolic link.
    pub fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, ErrorCode> {
        query::readlink(self, ino)
    }

    /// Value of an extended attribute.
    ///
    /// # Errors
    /// `NotFound`, `NoAttribute`.
    pub fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, ErrorCode> {
        query::getxattr(self, ino, name)
    }

    /// Names of the extended attributes, sorted by their bytes.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn listxattr(&self, ino: InodeId) -> Result<Vec<Vec<u8>>, ErrorCode> {
        let inode = inode::get(self, ino).ok_or(ErrorCode::NotFound)?;
        Ok(inode.xattrs.into_keys().collect())
    }

    /// The default ACL of a directory, if the directory exists and has one.
    #[must_use]
    pub fn default_acl(&self, dir: InodeId) -> Option<PosixAcl> {
        inode::get(self, dir)?.default_acl()
    }

    /// Checks that `name` is valid, and that `parent` is a directory whose entries can be changed.
    ///
    /// # Errors
    /// `NameTooLong`, `InvalidArgument`, `NotDirectory`; `ReadOnly` in a snapshot; `NotFound`, also
    /// in a removed tree.
    pub fn check_creatable(&self, parent: InodeId, name: &[u8]) -> Result<(), ApplyError> {
        entries::check_entry(self, parent, name).map(drop)
    }

    /// Directory of the first name of an inode; `None` without one.
    #[must_use]
    pub fn parent_of(&self, ino: InodeId) -> Option<InodeId> {
        Some(inode::get(self, ino)?.name?.parent)
    }

    /// The first name of an inode, with its directory; `None` without one.
    #[must_use]
    pub fn name_of(&self, ino: InodeId) -> Option<(InodeId, Vec<u8>)> {
        let entry = inode::get(self, ino)?.name?;
        Some((entry.parent, entry.name))
    }

    /// Path of an inode by its first name; `None` without one, and for the root. In a removed tree,
    /// it is the path before the removal.
    #[must_use]
    pub fn path_of(&self, ino: InodeId) -> Option<Arc<[u8]>> {
        let entry = inode::get(self, ino)?.name?;
        Some(path::of_entry(self, entry.parent, &entry.name))
    }

    /// Like [`MetaState::path_of`], but returns the last path of a trash entry.
    #[must_use]
    pub fn path_of_file(&self, ino: InodeId) -> Option<Arc<[u8]>> {
        self.path_of(ino)
            .or_else(|| Some(trash::get(self, ino)?.path))
    }

    /// Whether the inode number has been assigned or leased, whether or not the inode exists.
    #[must_use]
    pub fn is_inode_allocated(&self, ino: InodeId) -> bool {
        self.namespace.is_allocated(ino)
    }

    /// Returns whether `ino` is in the pool of a restricted credential.
    #[must_use]
    pub fn is_leased_to(&self, credential: CredentialId, ino: InodeId) -> bool {
        self.namespace.is_leased_to(credential, ino)
    }
}

/// File content.
impl MetaState {
    /// Returns the layout of a file from `offset`, with up to `limit` extents (at least 1, and at
    /// most [`LAYOUT_EXTENTS_MAX`](crate::LAYOUT_EXTENTS_MAX)). The file may be unlinked.
    ///
    /// # Errors
    /// `NotFound`; `IsDirectory`; `InvalidArgument` for other inodes that are not regular files.
    /// `Internal` if a chunk has no record, which is a bug.
    pub fn layout(
        &self,
        ino: InodeId,
        offset: u64,
        limit: usize,
    ) -> Result<LayoutWithAttr, ErrorCode> {
        layout::read(self, ino, offset, limit)
    }

    /// The extents of a file that end after `offset`, in ascending order. Other inodes have none.
    pub fn extents(&self, ino: InodeId, offset: u64) -> impl Iterator<Item = FileExtent> + use<> {
        extent::extents_of(self, ino, offset)
    }

    /// The number of extents of a file, in O(1); 0 for other inodes.
    #[must_use]
    pub fn extent_count(&self, ino: InodeId) -> u64 {
        let inode = inode::get(self, ino);
        inode.map_or(0, |inode| inode.content().map_or(0, |file| file.extents))
    }

    /// The regular files after `after`, including unlinked ones, in ascending order. Visits the
    /// other inodes between them too. Snapshots are not included.
    pub fn files(&self, after: Option<InodeId>) -> impl Iterator<Item = InodeId> + use<> {
        inode::after(self, after)
            .filter(|(_, inode)| inode.content().is_some())
            .map(|(ino, _)| ino)
    }

    /// Whether a file is linked, in the trash, garbage or in a snapshot; `None` if there is no such
    /// regular file.
    #[must_use]
    pub fn link_state(&self, ino: InodeId) -> Option<LinkState> {
        let inode = inode::get(self, ino)?;
        inode
            .content()
            .map(|_| content::state_of(self, ino, &inode))
    }
}

/// The trash and garbage. Times are nanoseconds of cluster time.
impl MetaState {
    /// How long content stays in the trash unless a policy overrides it; 0 if nothing is kept.
    #[must_use]
    pub fn trash_retention_ns(&self) -> i64 {
        self.trash.retention_ns()
    }

    /// How long the content of a subvolume stays in the trash; 0 if nothing is kept.
    #[must_use]
    pub fn trash_retention_of(&self, id: SubvolumeId) -> i64 {
        self.subvolume(id)
            .and_then(|subvolume| subvolume.policy.trash_retention_ns)
            .unwrap_or(self.trash.retention_ns())
    }

    /// The end of the second in which the last backup was made; 0 without a backup.
    #[must_use]
    pub fn backup_ns(&self) -> i64 {
        let backup_s = self.trash.backup_s();
        backup_s.map_or(0, |at_s| (i64::from(at_s) + 1) * 1_000_000_000)
    }

    /// Whether the last [`Command::NoteBackup`] covers everything in this state. `now_ns` is the
    /// time of the last command applied, which must be read after the state.
    #[must_use]
    pub fn is_covered_by_backup(&self, now_ns: i64) -> bool {
        self.trash.backup_s() == Some(content::seconds(now_ns))
    }

    /// A trash entry and the attributes of its inode.
    #[must_use]
    pub fn trashed(&self, id: InodeId) -> Option<(TrashEntry, Attr)> {
        Some((trash::get(self, id)?, self.getattr(id).ok()?))
    }

    /// For each subvolume with trash entries: its retention, and its entries with the time when
    /// they were added, oldest first.
    #[must_use]
    pub fn trash_queues(&self) -> Vec<(i64, impl Iterator<Item = (i64, InodeId)> + use<>)> {
        trash::queues(self)
            .into_iter()
            .map(|(subvolume, queue)| (self.trash_retention_of(subvolume), queue))
            .collect()
    }

    /// All trash entries, each with the time when it was added, oldest first.
    pub fn trash_by_age(&self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        trash::by_age(self)
    }

    /// The trash entries after `after`, sorted by path.
    pub fn trash_after(&self, after: TrashCursor) -> impl Iterator<Item = TrashCursor> + use<> {
        trash::after(self, &after)
    }

    /// The garbage, each inode with the time when it was unlinked, oldest first.
    pub fn garbage(&self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        garbage::by_age(self, Direction::Ascending)
    }

    /// Like [`MetaState::garbage`], in reverse order.
    pub fn garbage_newest_first(&self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        garbage::by_age(self, Direction::Descending)
    }

    /// Estimates the number of records that dropping an inode from the trash or releasing it
    /// changes.
    #[must_use]
    pub fn release_cost(&self, ino: InodeId) -> u64 {
        garbage::release_cost(self, ino)
    }

    /// When the oldest content in the trash, or the oldest garbage, was removed or replaced.
    #[must_use]
    pub fn oldest_removal_ns(&self) -> Option<i64> {
        let oldest = [self.trash_by_age().next(), self.garbage().next()];
        oldest.into_iter().flatten().map(|(at_ns, _)| at_ns).min()
    }

    /// Returns the total of the clock jumps since `since_ns`.
    #[must_use]
    pub fn clock_jumps_since_ns(&self, since_ns: i64) -> i64 {
        self.trash.clock_jumps_since_ns(since_ns)
    }

    /// Returns the items of `removed` that are at least `age_ns` old at `now_ns`, excluding clock
    /// jumps. `removed` must be sorted oldest first.
    pub fn older_than<T>(
        &self,
        removed: impl Iterator<Item = (i64, T)>,
        now_ns: i64,
        age_ns: i64,
    ) -> impl Iterator<Item = (i64, T)> {
        removed.take_while(move |(since_ns, _)| {
            now_ns
                .saturating_sub(*since_ns)
                .saturating_sub(self.clock_jumps_since_ns(*since_ns))
                >= age_ns
        })
    }
}

/// Subvolumes and snapshots.
impl MetaState {
    /// All subvolumes, sorted by id.
    pub fn subvolumes(&self) -> impl Iterator<Item = &Subvolume> {
        self.subvolumes.iter()
    }

    /// A subvolume.
    #[must_use]
    pub fn subvolume(&self, id: SubvolumeId) -> Option<&Subvolume> {
        self.subvolumes.get(id)
    }

    /// The subvolume that contains an inode.
    #[must_use]
    pub fn subvolume_of(&self, ino: InodeId) -> Option<&Subvolume> {
        self.subvolume(subvolumes::containing(self, &inode::get(self, ino)?))
    }

    /// Increases whenever [`Attr::subvolume`] or [`Attr::write_once`] of a whole tree changes. No
    /// [`Invalidation`] reports that, so clients must then discard all cached attributes.
    #[must_use]
    pub fn policy_generation(&self) -> u64 {
        self.subvolumes.policy_generation()
    }

    /// The replication factor of the chunks of a subvolume.
    #[must_use]
    pub fn replication_of(&self, id: SubvolumeId) -> u32 {
        crate::chunks::replication::factor_of(self, id)
    }

    /// The number of durable replicas that a new chunk of a subvolume needs.
    #[must_use]
    pub fn write_quorum_in(&self, id: SubvolumeId) -> u32 {
        self.settings().write_quorum.min(self.replication_of(id))
    }

    /// Checks that a subvolume may grow by `additional`. A value of 0 always passes.
    ///
    /// # Errors
    /// `QuotaExceeded`.
    pub fn check_quota(&self, id: SubvolumeId, additional: Usage) -> Result<(), ApplyError> {
        subvolumes::check_quota(self, id, additional)
    }

    /// The snapshots of a subvolume, oldest first.
    pub fn snapshots(&self, id: SubvolumeId) -> impl DoubleEndedIterator<Item = &SnapshotRecord> {
        self.subvolumes.snapshots(id)
    }

    /// A snapshot.
    #[must_use]
    pub fn snapshot(&self, id: SnapshotId) -> Option<&SnapshotRecord> {
        self.subvolumes.snapshot(id)
    }

    /// The snapshot that contains an inode.
    #[must_use]
    pub fn snapshot_of(&self, ino: InodeId) -> Option<&SnapshotRecord> {
        self.subvolumes.snapshot_in_slot(ino.snapshot_parts()?.0)
    }

    /// The snapshot of a subvolume that has this name.
    #[must_use]
    pub fn snapshot_named(&self, id: SubvolumeId, name: &[u8]) -> Option<&SnapshotRecord> {
        self.subvolumes.snapshot_named(id, name)
    }

    /// The bytes of the chunks that deleting a snapshot would free, counting one replica. It costs
    /// O(changes between the snapshot and the next one).
    #[must_use]
    pub fn exclusive_bytes(&self, id: SnapshotId) -> u64 {
        reclaim::exclusive_bytes(self, id)
    }

    /// Streams the differences between a snapshot and a later one of the same subvolume, or the
    /// current tree if `to` is `None`. It costs O(changes in between), and the order is unspecified.
    /// The stream is empty if the snapshots do not meet these conditions.
    pub fn snapshot_diff(
        &self,
        from: SnapshotId,
        to: Option<SnapshotId>,
    ) -> impl Iterator<Item = SnapshotChange> + use<> {
        diff::between(self, from, to)
    }

    /// Whether deleted snapshots still occupy space.
    #[must_use]
    pub fn is_reclaiming(&self) -> bool {
        self.subvolumes.next_reclaim().is_some()
    }
}

/// Chunks.
impl MetaState {
    /// Returns the cluster-wide counters in O(1).
    #[must_use]
    pub fn counters(&self) -> ClusterCounters {
        chunks::summary::counters(self)
    }

    /// A referenced chunk.
    #[must_use]
    pub fn chunk(&self, id: ChunkId) -> Option<ChunkRecord> {
        self.tables.get::<chunks::record::ChunkTable>(&id)
    }

    /// A referenced chunk as readers see it: with all nodes that hold it, sorted by number,
    /// whatever their state.
    #[must_use]
    pub fn chunk_ref(&self, id: ChunkId) -> Option<ChunkRef> {
        self.chunk(id).map(|chunk| chunk.into_chunk_ref(id))
    }

    /// All referenced chunks after `after`, sorted.
    pub fn chunks(
        &self,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        chunks::record::all_after(&self.tables, after)
    }

    /// The chunks that a node holds according to the records, sorted, starting after `after`.
    pub fn records_on(
        &self,
        node: NodeId,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        chunks::node_index::records_on(&self.tables, node, after)
    }

    /// The ids of [`MetaState::records_on`], at the same cost.
    pub fn chunks_on(
        &self,
        node: NodeId,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = ChunkId> + use<> {
        self.records_on(node, after).map(|(id, _)| id)
    }

    /// The totals of [`MetaState::records_on`], without a scan.
    #[must_use]
    pub fn replicas_on(&self, node: NodeId) -> ChunkTotals {
        self.chunks.replicas_on(node)
    }

    /// The totals of all chunks by group and usage, sorted, without a scan. None is empty.
    pub fn chunk_groups(&self) -> impl Iterator<Item = (ChunkGroup, ChunkUsage, ChunkTotals)> + '_ {
        self.chunks.groups()
    }

    /// The chunks of a group, sorted.
    pub fn records_in(
        &self,
        group: ChunkGroup,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        chunks::group_index::records_in(&self.tables, group)
    }

    /// How the replicas on a node count. Those on an unknown node are lost.
    #[must_use]
    pub fn replica_class(&self, node: NodeId) -> ReplicaClass {
        self.node(node)
            .map_or(ReplicaClass::Lost, StorageNode::replica_class)
    }

    /// Counts the replicas of a chunk, and looks up its replication factor.
    #[must_use]
    pub fn redundancy_of(&self, chunk: &ChunkRecord) -> ChunkRedundancy {
        self.redundancy_among(chunk, |_| true)
    }

    /// Returns the redundancy that a chunk would have if only the nodes that `includes` accepts were
    /// left, for example the responsive ones.
    #[must_use]
    pub fn redundancy_among(
        &self,
        chunk: &ChunkRecord,
        includes: impl Fn(&StorageNode) -> bool,
    ) -> ChunkRedundancy {
        chunks::replication::redundancy_among(self, chunk, includes)
    }

    /// A counter that advances whenever a chunk record is created, changed or removed.
    #[must_use]
    pub fn chunks_version(&self) -> u64 {
        self.chunks.chunks_version()
    }

    /// A counter that advances whenever a chunk may have come to depend on a dead or draining node:
    /// the node gains a replica, one of its chunks loses a replica or changes its subvolume and is
    /// then under-replicated, any node changes its [`ReplicaClass`], or a replication factor
    /// changes. Writes to other nodes and deletions do not advance it.
    #[must_use]
    pub fn dependency_version(&self, node: NodeId) -> u64 {
        self.chunks.dependency_version(node)
    }

    /// Returns a removed node that still needs [`Command::ForgetReplicas`].
    #[must_use]
    pub fn node_to_forget(&self) -> Option<NodeId> {
        chunks::lifecycle::node_to_forget(self)
    }

    /// Returns the pending deletes of a node, sorted, each with its length in bytes (0 if unknown).
    pub fn pending_deletes(&self, node: NodeId) -> impl Iterator<Item = (ChunkId, u32)> + use<> {
        self.pending_deletes_from(node, ChunkId::MIN)
    }

    /// Like [`Self::pending_deletes`], but omits the chunks below `first`.
    pub fn pending_deletes_from(
        &self,
        node: NodeId,
        first: ChunkId,
    ) -> impl Iterator<Item = (ChunkId, u32)> + use<> {
        chunks::pending_delete::of_node(&self.tables, node, first)
    }

    /// Returns whether a replica is pending deletion.
    #[must_use]
    pub fn is_pending_delete(&self, node: NodeId, chunk: ChunkId) -> bool {
        chunks::pending_delete::contains(self, node, chunk)
    }

    /// Returns the pending delete totals of each node that has any.
    pub fn pending_delete_stats(&self) -> impl Iterator<Item = (NodeId, PendingDeleteStats)> + '_ {
        self.chunks.pending_delete_stats()
    }

    /// Returns the underflow that halted garbage collection, if any.
    #[must_use]
    pub fn gc_halt(&self) -> Option<RefcountUnderflow> {
        self.chunks.gc_halt()
    }

    /// Returns whether unreferenced data may be deleted: false while garbage collection is halted
    /// or a restore is unfinished.
    #[must_use]
    pub fn may_collect_garbage(&self) -> bool {
        self.gc_halt().is_none() && self.restored().is_none()
    }

    /// Returns the linked and trashed files that reference one of `chunks`. Scans all files while
    /// `within_budget` returns true, so it must run on a blocking thread.
    pub fn files_with<'a>(
        &'a self,
        chunks: &'a BTreeSet<ChunkId>,
        within_budget: impl FnMut() -> bool + 'a,
    ) -> impl Iterator<Item = InodeId> + 'a {
        chunks::files::files_with(self, chunks, within_budget)
    }

    /// Returns one path for each of `chunks` that [`MetaState::files_with`] finds a file for.
    #[must_use]
    pub fn paths_of_chunks(
        &self,
        chunks: &BTreeSet<ChunkId>,
        within_budget: impl FnMut() -> bool,
    ) -> BTreeMap<ChunkId, Arc<[u8]>> {
        chunks::files::paths_of_chunks(self, chunks, within_budget)
    }
}

/// The cluster.
impl MetaState {
    /// The active feature version, which never decreases. See [`Command::SetFeatureVersion`].
    #[must_use]
    pub fn feature_version(&self) -> u32 {
        self.cluster.feature_version()
    }

    /// Id of the cluster; `None` until [`Command::InitCluster`] has been applied.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster.cluster_id()
    }

    /// Settings of the cluster.
    #[must_use]
    pub fn settings(&self) -> ClusterSettings {
        self.cluster.settings()
    }

    /// The repair limits.
    #[must_use]
    pub fn repair_limits(&self) -> RepairLimits {
        self.cluster.repair_limits()
    }

    /// All storage nodes, sorted by id, including decommissioned ones.
    pub fn nodes(&self) -> impl Iterator<Item = &StorageNode> {
        self.cluster.nodes().iter()
    }

    /// A storage node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&StorageNode> {
        self.cluster.nodes().get(id)
    }

    /// All sessions, sorted by id.
    pub fn sessions(&self) -> impl Iterator<Item = &SessionRecord> {
        self.cluster.sessions().iter()
    }

    /// A session.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&SessionRecord> {
        self.cluster.sessions().get(id)
    }

    /// The sessions that a credential has opened.
    pub fn sessions_of(&self, credential: CredentialId) -> impl Iterator<Item = SessionId> {
        self.cluster.sessions().of_credential(credential)
    }

    /// The credential of a session, if the session exists and the credential is restricted.
    #[must_use]
    pub fn restricted_credential(&self, session: SessionId) -> Option<&Credential> {
        self.cluster.sessions().restricted_credential(session)
    }

    /// Keys, tokens, credentials and revocations.
    #[must_use]
    pub fn security(&self) -> &SecurityState {
        self.cluster.security()
    }

    /// The events after the sequence number `after`, oldest first.
    pub fn events_after(&self, after: u64) -> impl Iterator<Item = &Event> {
        self.cluster.events().after(after)
    }

    /// An event as administrators see it, with the current names of its storage nodes.
    #[must_use]
    pub fn describe_event(&self, event: &Event) -> v1::Event {
        let names = |id| self.node(id).map(|node| node.name.clone());
        v1::Event {
            seq: event.seq,
            time_ns: event.at_ns,
            kind: event.kind.name().to_owned(),
            severity: event.kind.severity().into(),
            text: event_text::describe(&event.kind, &names),
            fields: event.kind.fields(&names),
        }
    }

    /// Sequence number of the oldest event that is kept; 0 if there is none.
    #[must_use]
    pub fn first_event(&self) -> u64 {
        self.cluster.events().first_seq()
    }

    /// Sequence number of the newest event; 0 if there is none.
    #[must_use]
    pub fn last_event(&self) -> u64 {
        self.cluster.events().last_seq()
    }

    /// The running rebalance, or the last one.
    #[must_use]
    pub fn rebalance(&self) -> RebalanceState {
        self.cluster.rebalance()
    }

    /// The restore or rescue that has not been finished yet.
    #[must_use]
    pub fn restored(&self) -> Option<RestoreInfo> {
        self.cluster.restored()
    }

    /// Prepares this state, which is as of log entry `index`, for resuming the cluster. This
    /// happens offline, so it is not a command. `generation` (1 to 65,536) scales the id jump. It
    /// must be random, or two restores of the same state would assign the same ids.
    pub fn resume_from(&mut self, index: u64, restored: RestoreInfo, generation: u64) {
        restore::resume_from(self, index, restored, generation);
    }
}
