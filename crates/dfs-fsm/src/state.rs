//! The public interface of the replicated state. The logic is in the layers below.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use dfs_proto::v1;
use dfs_types::{
    Attr, ChunkId, ChunkRef, ClusterId, CredentialId, ErrorCode, InodeId, NodeId, SessionId,
    SnapshotId, StripeId, SubvolumeId,
    acl::PosixAcl,
    commit::DirectoryClaim,
    credential::Credential,
    erasure::{ErasurePolicy, ErasureScheme, Stripe},
    layout::Replicas,
    redundancy::ChunkRedundancy,
    subvolume::{Quota, SubvolumePolicy, Usage},
};

use crate::{
    apply,
    command::{ApplyResult, Command, CommandBatch},
    components::{
        ChunkTotals, ClusterCounters, FinishedBackup, PendingDeleteStats, SecurityState,
        SessionRecord,
    },
    core_state::CoreState,
    error::{ApplyError, RefcountUnderflow},
    invalidation::Invalidation,
    kv::{
        Direction, RawBytes, StoreFault, StoreView, TableId, Tables, WriteBatch, catch_fault,
        catch_overrun,
    },
    limits::{CLOCK_JUMP_MIN_NS, INODE_METADATA_BYTES},
    operations::{cluster, mirror, mirror_target, reclaim, references, restore},
    query::{
        access::{AccessChecker, ReachCache},
        dentry,
        diff::{self, SnapshotChange},
        extent, inode,
        layout::{self, LayoutWithAttr},
        namespace::{self, DirPage},
        path, replicas, replication,
        stream::{StreamLimits, StreamPage, StreamReader},
        subvolume,
    },
    records::{
        CROWDED_STRIPES, ChunkGroup, ChunkRecord, ChunkUsage, ClusterHeader, ClusterSettings,
        Dentry, Event, FileExtent, LinkState, RebalanceState, RepairLimits, ReplicaClass,
        RestoreInfo, SnapshotRecord, StorageNode, StripeRecord, Subvolume, TrashCursor, TrashEntry,
        chunk, chunk_index, event_text, garbage, trash,
    },
};

/// The replicated metadata state. A clone is a consistent view and costs O(1).
///
/// Any method may read from the store; see [`kv`](crate::kv) for what happens if that fails.
#[derive(Clone, Debug)]
pub struct MetaState {
    core: CoreState,
}

/// The store.
impl MetaState {
    /// Opens the state that a store contains. An empty store has the default state.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn open(store: Arc<dyn StoreView>) -> Result<Self, StoreFault> {
        catch_fault(|| Self::load(Tables::new(store)))
    }

    /// Returns the feature version of a store, whose records this release may be unable to decode.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn stored_feature_version(store: Arc<dyn StoreView>) -> Result<u32, StoreFault> {
        catch_fault(|| ClusterHeader::load_feature_version(&Tables::new(store)))
    }

    fn load(tables: Tables) -> Self {
        let mut core = CoreState::load(tables);
        if core.namespace().inode_count() == 0 {
            cluster::create_root(&mut core);
        }
        Self { core }
    }

    #[cfg(feature = "test-support")]
    pub(crate) fn core(&self) -> &CoreState {
        &self.core
    }

    #[cfg(test)]
    pub(crate) fn core_mut(&mut self) -> &mut CoreState {
        &mut self.core
    }

    /// Estimates the memory of the changes since the last checkpoint began, in bytes.
    #[must_use]
    pub fn overlay_bytes(&self) -> usize {
        self.core.tables().overlay().memory_bytes()
    }

    /// Returns all changes that the store lacks. Commands can be applied while the caller writes
    /// them. If the previous checkpoint was not finished, the batch includes its changes.
    #[must_use]
    pub fn begin_checkpoint(&mut self) -> WriteBatch {
        self.core.save_components();
        self.core.tables_mut().freeze()
    }

    /// Switches to a view of the store that contains the batch of the last
    /// [`MetaState::begin_checkpoint`].
    pub fn finish_checkpoint(&mut self, store: Arc<dyn StoreView>) {
        self.core.tables_mut().rebase(store);
    }

    /// Streams the whole state, sorted by table and key. A store with exactly these records
    /// contains this state.
    pub fn records(&self) -> impl Iterator<Item = (TableId, RawBytes, RawBytes)> + use<> {
        let mut state = self.core.clone();
        state.save_components();
        TableId::ALL.iter().flat_map(move |&table| {
            let everything = (Bound::Unbounded, Bound::Unbounded);
            let records = state
                .tables()
                .scan_raw(table, everything, Direction::Ascending);
            records.map(move |(key, value)| (table, key, value))
        })
    }
}

/// The work budget of reads.
impl MetaState {
    /// Runs `read` on this state, and interrupts it once it has accessed more than `records_max`
    /// records, counted as for a command. Returns `None` in that case.
    ///
    /// The interruption unwinds, so `read` must not leave shared data half changed.
    pub fn read_metered<R>(&self, records_max: u64, read: impl FnOnce(&Self) -> R) -> Option<R> {
        let mut metered = self.clone();
        metered.core.tables_mut().begin_batch();
        metered.core.tables().begin_command(records_max);
        catch_overrun(|| read(&metered))
    }

    /// Whether a listing in [`MetaState::read_metered`] should end its page, so that it stays far
    /// below [`COMMAND_RECORDS_MAX`](crate::COMMAND_RECORDS_MAX).
    #[must_use]
    pub fn is_step_spent(&self) -> bool {
        self.core.is_step_spent()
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
        apply::apply_batch(&mut self.core, batch, on_change)
    }

    /// Estimates whether applying `batch` takes more than a few milliseconds.
    #[must_use]
    pub fn is_expensive(&self, batch: &CommandBatch) -> bool {
        apply::is_expensive(&self.core, batch)
    }

    /// Returns the feature version that will be active after `batch`.
    #[must_use]
    pub fn feature_version_after(&self, batch: &CommandBatch) -> u32 {
        batch
            .commands
            .iter()
            .filter_map(|command| match command {
                Command::SetFeatureVersion(version) => Some(*version),
                _ => None,
            })
            .fold(self.feature_version(), u32::max)
    }

    /// Records a clock jump, if any, between two batches. Call it before applying the second.
    ///
    /// Cluster time follows the leader's clock. If that clock is behind and is then corrected, or
    /// another node becomes the leader, time jumps forward, and a file deleted a minute ago would
    /// appear days old. Jumps are therefore subtracted from the age of trash and garbage. An idle
    /// leader proposes empty batches, so a jump only occurs if a clock is wrong or the cluster was
    /// down.
    pub fn advance_clock(&mut self, from_ns: i64, to_ns: i64) {
        let by_ns = to_ns.saturating_sub(from_ns);
        if by_ns > CLOCK_JUMP_MIN_NS {
            let oldest_ns = self.oldest_removal_ns();
            self.core
                .trash_mut()
                .record_clock_jump(to_ns, by_ns, oldest_ns);
            self.core.backups_mut().record_clock_jump(by_ns);
        }
    }
}

/// The namespace. All queries also accept the numbers of inodes in snapshots.
impl MetaState {
    /// Attributes of an entry. `.`, `..` and `.snapshot` are supported.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, `InvalidArgument`.
    pub fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr, ErrorCode> {
        namespace::lookup(&self.core, parent, name)
    }

    /// Attributes of an inode, which may be an unlinked file.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn getattr(&self, ino: InodeId) -> Result<Attr, ErrorCode> {
        namespace::getattr(&self.core, ino)
    }

    /// Returns up to `limit` entries (at most [`READDIR_MAX`](crate::READDIR_MAX)) after the name
    /// `after`, or from the start if it is empty. `.`, `..` and `.snapshot` are not included.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub fn readdir(&self, ino: InodeId, after: &[u8], limit: usize) -> Result<DirPage, ErrorCode> {
        namespace::readdir(&self.core, ino, after, limit)
    }

    /// Like [`Self::readdir`], but reads no inode of an entry.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub fn read_names(
        &self,
        ino: InodeId,
        after: &[u8],
        limit: usize,
    ) -> Result<DirPage<(Vec<u8>, Dentry)>, ErrorCode> {
        namespace::read_page(&self.core, ino, after, limit, |name, dentry| {
            Ok((name, dentry))
        })
    }

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`; `InvalidArgument` if it is not a symbolic link.
    pub fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, ErrorCode> {
        namespace::readlink(&self.core, ino)
    }

    /// Value of an extended attribute.
    ///
    /// # Errors
    /// `NotFound`, `NoAttribute`.
    pub fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, ErrorCode> {
        namespace::getxattr(&self.core, ino, name)
    }

    /// Names of the extended attributes, sorted by their bytes.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn listxattr(&self, ino: InodeId) -> Result<Vec<Vec<u8>>, ErrorCode> {
        namespace::listxattr(&self.core, ino)
    }

    /// The default ACL of a directory, if the directory exists and has one.
    #[must_use]
    pub fn default_acl(&self, dir: InodeId) -> Option<PosixAcl> {
        inode::get(&self.core, dir)?.default_acl()
    }

    /// Checks that `name` is valid, and that `parent` is a directory whose entries can be changed.
    ///
    /// # Errors
    /// `NameTooLong`, `InvalidArgument`, `NotDirectory`; `ReadOnly` in a snapshot; `NotFound`, also
    /// in a removed tree.
    pub fn check_creatable(&self, parent: InodeId, name: &[u8]) -> Result<(), ApplyError> {
        namespace::check_entry(&self.core, parent, name).map(drop)
    }

    /// Directory of the first name of an inode; `None` without one.
    #[must_use]
    pub fn parent_of(&self, ino: InodeId) -> Option<InodeId> {
        Some(inode::get(&self.core, ino)?.name?.parent)
    }

    /// The directory of an inode that has exactly one name and is not a directory itself. A lease on
    /// that directory covers the inode.
    #[must_use]
    pub fn sole_parent(&self, ino: InodeId) -> Option<InodeId> {
        inode::get(&self.core, ino)?.sole_parent()
    }

    /// The directory whose exclusive lease covers an inode: itself, or that of its first name.
    #[must_use]
    pub fn covering_directory(&self, ino: InodeId) -> Option<InodeId> {
        let inode = inode::get(&self.core, ino)?;
        if inode.is_directory() {
            Some(ino)
        } else {
            inode.parent()
        }
    }

    /// The claim on a directory, if there is one.
    #[must_use]
    pub fn claim(&self, dir: InodeId) -> Option<DirectoryClaim> {
        inode::get(&self.core, dir)?.writer.claim()
    }

    /// The inode that a name refers to.
    #[must_use]
    pub fn entry(&self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        dentry::get(&self.core, parent, name)
    }

    /// The first name of an inode, with its directory; `None` without one.
    #[must_use]
    pub fn name_of(&self, ino: InodeId) -> Option<(InodeId, Vec<u8>)> {
        let entry = inode::get(&self.core, ino)?.name?;
        Some((entry.parent, entry.name))
    }

    /// Path of an inode by its first name; `None` without one, and for the root. In a removed tree,
    /// it is the path before the removal.
    #[must_use]
    pub fn path_of(&self, ino: InodeId) -> Option<Arc<[u8]>> {
        path::of_inode(&self.core, ino)
    }

    /// Like [`MetaState::path_of`], but returns the last path of a trash entry.
    #[must_use]
    pub fn path_of_file(&self, ino: InodeId) -> Option<Arc<[u8]>> {
        self.path_of(ino)
            .or_else(|| Some(trash::get(self.core.tables(), ino)?.path))
    }

    /// Whether the inode number has been assigned or leased, whether or not the inode exists.
    #[must_use]
    pub fn is_inode_allocated(&self, ino: InodeId) -> bool {
        self.core.namespace().is_allocated(ino)
    }

    /// Returns whether `ino` is in the pool of a restricted credential.
    #[must_use]
    pub fn is_leased_to(&self, credential: CredentialId, ino: InodeId) -> bool {
        self.core.namespace().is_leased_to(credential, ino)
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
        layout::read(&self.core, ino, offset, limit)
    }

    /// The extents of a file that end after `offset`, in ascending order. Other inodes have none.
    pub fn extents(&self, ino: InodeId, offset: u64) -> impl Iterator<Item = FileExtent> + use<> {
        extent::extents_of(&self.core, ino, offset)
    }

    /// The number of extents of a file, in O(1); 0 for other inodes.
    #[must_use]
    pub fn extent_count(&self, ino: InodeId) -> u64 {
        extent::count(&self.core, ino)
    }

    /// The regular files after `after`, including unlinked ones, in ascending order. Visits the
    /// other inodes between them too. Snapshots are not included.
    pub fn files(&self, after: Option<InodeId>) -> impl Iterator<Item = InodeId> + use<> {
        inode::after(&self.core, after)
            .filter(|(_, inode)| inode.content().is_some())
            .map(|(ino, _)| ino)
    }

    /// Whether a file is linked, in the trash, garbage or in a snapshot; `None` if there is no such
    /// regular file.
    #[must_use]
    pub fn link_state(&self, ino: InodeId) -> Option<LinkState> {
        let inode = inode::get(&self.core, ino)?;
        inode
            .content()
            .map(|_| extent::state_of(&self.core, ino, &inode))
    }
}

/// The trash and garbage. Times are nanoseconds of cluster time.
impl MetaState {
    /// How long content stays in the trash unless a policy overrides it; 0 if nothing is kept.
    #[must_use]
    pub fn trash_retention_ns(&self) -> i64 {
        self.core.trash().retention_ns()
    }

    /// How long the content of a subvolume stays in the trash; 0 if nothing is kept.
    #[must_use]
    pub fn trash_retention_of(&self, id: SubvolumeId) -> i64 {
        subvolume::trash_retention_of(&self.core, id)
    }

    /// A trash entry and the attributes of its inode.
    #[must_use]
    pub fn trashed(&self, id: InodeId) -> Option<(TrashEntry, Attr)> {
        Some((trash::get(self.core.tables(), id)?, self.getattr(id).ok()?))
    }

    /// For each subvolume with trash entries: its retention, and its entries with the time when
    /// they were added, oldest first.
    #[must_use]
    pub fn trash_queues(&self) -> Vec<(i64, impl Iterator<Item = (i64, InodeId)> + use<>)> {
        trash::queues(self.core.tables())
            .into_iter()
            .map(|(subvolume, queue)| (self.trash_retention_of(subvolume), queue))
            .collect()
    }

    /// The subvolumes whose trash entries may be evicted early, each with the time of its oldest
    /// entry. They include [`SubvolumeId::NONE`] and removed subvolumes.
    pub fn evictable_trash(&self) -> impl Iterator<Item = (SubvolumeId, i64)> {
        trash::queues(self.core.tables())
            .into_iter()
            .filter(|(id, _)| !self.policy_of(*id).protects_trash())
            .filter_map(|(id, mut queue)| Some((id, queue.next()?.0)))
    }

    /// The trash entries of a subvolume that follow `after`, each with the time when it was added,
    /// oldest first.
    pub fn trash_queue(
        &self,
        id: SubvolumeId,
        after: Option<(i64, InodeId)>,
    ) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        trash::queue(self.core.tables(), id, after)
    }

    /// The part of [`ClusterCounters::trash_replica_bytes`] that a policy protects from eviction. It
    /// costs O(subvolumes).
    #[must_use]
    pub fn protected_trash_bytes(&self) -> u64 {
        self.chunk_groups()
            .filter(|(group, usage, _)| {
                *usage == ChunkUsage::Trash
                    && self
                        .subvolume_of_group(*group)
                        .is_some_and(|subvolume| self.policy_of(subvolume.id).protects_trash())
            })
            .map(|(group, _, totals)| totals.times(group.replicas.into()).bytes)
            .fold(0, u64::saturating_add)
    }

    /// All trash entries, each with the time when it was added, oldest first.
    pub fn trash_by_age(&self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        trash::by_age(self.core.tables())
    }

    /// The trash entries after `after`, sorted by path.
    pub fn trash_after(&self, after: TrashCursor) -> impl Iterator<Item = TrashCursor> + use<> {
        trash::after(self.core.tables(), &after)
    }

    /// The garbage, each inode with the time when it was unlinked, oldest first.
    pub fn garbage(&self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        garbage::by_age(self.core.tables(), Direction::Ascending)
    }

    /// Like [`MetaState::garbage`], in reverse order.
    pub fn garbage_newest_first(&self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        garbage::by_age(self.core.tables(), Direction::Descending)
    }

    /// Estimates the number of records that dropping an inode from the trash or releasing it
    /// changes.
    #[must_use]
    pub fn release_cost(&self, ino: InodeId) -> u64 {
        apply::release_cost(&self.core, ino)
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
        self.core.trash().clock_jumps_since_ns(since_ns)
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

/// The holds of metadata backups.
impl MetaState {
    /// The generation of new chunks. [`Command::BeginBackupHoldS`] holds all
    /// chunks of every state that has the generation in which it was applied.
    #[must_use]
    pub fn backup_generation(&self) -> u32 {
        self.core.backups().generation()
    }

    /// The cluster time, in nanoseconds, before which the last backup was made; 0 without a backup.
    #[must_use]
    pub fn backup_ns(&self) -> i64 {
        self.core.backups().generation_end_ns()
    }

    /// The last backup with a hold that was stored completely, unless the holds were released since.
    #[must_use]
    pub fn last_backup(&self) -> Option<FinishedBackup> {
        self.core.backups().last_finished()
    }

    /// The newest generation of chunks that a backup holds; `None` if there is no hold.
    #[must_use]
    pub fn held_generation(&self) -> Option<u32> {
        self.core.backups().held_generation()
    }

    /// Whether a backup would keep a chunk after the loss of its last reference.
    #[must_use]
    pub fn is_in_backup(&self, chunk: &ChunkRecord) -> bool {
        self.core.backups().deadline_for(chunk.generation).is_some()
    }

    /// Whether [`Command::ExpireBackups`] has work to do at `now_ns`.
    #[must_use]
    pub fn has_expired_holds(&self, now_ns: i64) -> bool {
        let backups = self.core.backups();
        let first_expired =
            || chunk_index::held_until(self.core.tables(), backups.clock_s(now_ns)).next();
        backups.has_expired(now_ns)
            || (self.counters().backup_chunks > 0 && first_expired().is_some())
    }
}

/// Subvolumes and snapshots.
impl MetaState {
    /// All subvolumes, sorted by id.
    pub fn subvolumes(&self) -> impl Iterator<Item = &Subvolume> {
        self.core.subvolumes().iter()
    }

    /// A subvolume.
    #[must_use]
    pub fn subvolume(&self, id: SubvolumeId) -> Option<&Subvolume> {
        self.core.subvolumes().get(id)
    }

    /// The subvolume `id` and those that enclose it, innermost first. The id of a removed subvolume
    /// stands for the one that enclosed it.
    pub fn lineage(&self, id: SubvolumeId) -> impl Iterator<Item = &Subvolume> {
        self.core.subvolumes().lineage(id)
    }

    /// Whether `outer` is in the [lineage](Self::lineage) of `id`, or is [`SubvolumeId::NONE`].
    #[must_use]
    pub fn is_within_subvolume(&self, id: SubvolumeId, outer: SubvolumeId) -> bool {
        self.core.subvolumes().is_within(id, outer)
    }

    /// The settings of a subvolume together with those that it inherits from enclosing ones.
    #[must_use]
    pub fn policy_of(&self, id: SubvolumeId) -> SubvolumePolicy {
        self.core.subvolumes().policy_of(id)
    }

    /// The usage that `subvolume` can reach under its own quota and those of enclosing subvolumes,
    /// while everything outside of it stays as it is.
    #[must_use]
    pub fn effective_quota(&self, subvolume: &Subvolume) -> Quota {
        subvolume::effective_quota(&self.core, subvolume)
    }

    /// The innermost subvolume that contains an inode.
    #[must_use]
    pub fn subvolume_of(&self, ino: InodeId) -> Option<&Subvolume> {
        self.subvolume(subvolume::containing(
            &self.core,
            &inode::get(&self.core, ino)?,
        ))
    }

    /// Increases whenever [`Attr::subvolume`] or [`Attr::write_once`] of a whole tree changes. No
    /// [`Invalidation`] reports that, so clients must then discard all cached attributes.
    #[must_use]
    pub fn policy_generation(&self) -> u64 {
        self.core.subvolumes().policy_generation()
    }

    /// The replication factor of the chunks of a subvolume.
    #[must_use]
    pub fn replication_of(&self, id: SubvolumeId) -> u32 {
        replication::factor_of(&self.core, id)
    }

    /// Like [`MetaState::replication_of`], if the factor of the cluster were `cluster`.
    #[must_use]
    pub fn replication_with(&self, id: SubvolumeId, cluster: u32) -> u32 {
        replication::factor_with(&self.core, id, cluster)
    }

    /// The scheme with which the cold chunks of a subvolume are encoded; `None` if they stay
    /// replicated.
    #[must_use]
    pub fn erasure_scheme_of(&self, id: SubvolumeId) -> Option<ErasureScheme> {
        replication::scheme_of(&self.core, id)
    }

    /// The age in seconds at which the chunks of a subvolume are cold.
    #[must_use]
    pub fn erasure_after_s(&self, id: SubvolumeId) -> u32 {
        replication::erasure_after_s(&self.core, id)
    }

    /// The cluster's settings for erasure coding.
    #[must_use]
    pub fn erasure_policy(&self) -> ErasurePolicy {
        self.core.cluster().header().erasure
    }

    /// The number of durable replicas that a new chunk of a subvolume needs.
    #[must_use]
    pub fn write_quorum_in(&self, id: SubvolumeId) -> u32 {
        replication::write_quorum_in(&self.core, id)
    }

    /// Checks that a subvolume and all that enclose it may grow by `additional`. A value of 0 always
    /// passes.
    ///
    /// # Errors
    /// `QuotaExceeded`.
    pub fn check_quota(&self, id: SubvolumeId, additional: Usage) -> Result<(), ApplyError> {
        subvolume::check_quota(&self.core, id, additional)?;
        let metadata_bytes = additional.inodes.saturating_mul(INODE_METADATA_BYTES);
        subvolume::check_metadata_limit(&self.core, id, metadata_bytes)
    }

    /// The subvolume of an inode, and its share of [`Subvolume::metadata_bytes`].
    #[must_use]
    pub fn metadata_bytes_of(&self, ino: InodeId) -> Option<(SubvolumeId, u64)> {
        inode::get(&self.core, ino).map(|inode| (inode.subvolume, inode.metadata_bytes()))
    }

    /// The trash entries of a subvolume, oldest first.
    pub fn trash_in(&self, id: SubvolumeId) -> impl Iterator<Item = InodeId> + use<> {
        trash::queue(self.core.tables(), id, None).map(|(_, id)| id)
    }

    /// The snapshots of a subvolume that users can see, oldest first.
    pub fn snapshots(&self, id: SubvolumeId) -> impl DoubleEndedIterator<Item = &SnapshotRecord> {
        let snapshots = self.core.subvolumes().snapshots(id);
        snapshots.filter(|snapshot| snapshot.is_listed())
    }

    /// A snapshot.
    #[must_use]
    pub fn snapshot(&self, id: SnapshotId) -> Option<&SnapshotRecord> {
        self.core.subvolumes().snapshot(id)
    }

    /// The snapshot that contains an inode.
    #[must_use]
    pub fn snapshot_of(&self, ino: InodeId) -> Option<&SnapshotRecord> {
        self.core
            .subvolumes()
            .snapshot_in_slot(ino.snapshot_parts()?.0)
    }

    /// The snapshot of a subvolume that has this name.
    #[must_use]
    pub fn snapshot_named(&self, id: SubvolumeId, name: &[u8]) -> Option<&SnapshotRecord> {
        self.core.subvolumes().snapshot_named(id, name)
    }

    /// The bytes of the chunks that deleting a snapshot would free, counting one replica. It costs
    /// O(changes between the snapshot and the next one).
    #[must_use]
    pub fn exclusive_bytes(&self, id: SnapshotId) -> u64 {
        reclaim::exclusive_bytes(&self.core, id)
    }

    /// Streams the differences between a snapshot and a later one of the same subvolume, or the
    /// current tree if `to` is `None`. It costs O(changes in between), and the order is unspecified.
    /// The stream is empty if the snapshots do not meet these conditions.
    pub fn snapshot_diff(
        &self,
        from: SnapshotId,
        to: Option<SnapshotId>,
    ) -> impl Iterator<Item = SnapshotChange> + use<> {
        diff::between(&self.core, from, to)
    }

    /// Whether deleted snapshots still occupy space.
    #[must_use]
    pub fn is_reclaiming(&self) -> bool {
        self.core.subvolumes().is_reclaiming()
    }
}

/// Snapshot streams and mirrors.
impl MetaState {
    /// Reads the page at `cursor` of the stream from `base` to `snapshot`. Without a base, the stream
    /// contains the whole snapshot. A whole stream costs O(changes), plus the extents of the changed
    /// files.
    ///
    /// # Errors
    /// The snapshots do not exist or are of different subvolumes, or the cursor is invalid.
    pub fn read_stream(
        &self,
        base: Option<SnapshotId>,
        snapshot: SnapshotId,
        cursor: &[u8],
        limits: StreamLimits,
    ) -> Result<StreamPage, ApplyError> {
        let subvolume_of = |id| self.subvolume(self.snapshot(id)?.subvolume);
        let subvolume = subvolume_of(snapshot)
            .filter(|subvolume| base.is_none_or(|base| subvolume_of(base) == Some(subvolume)))
            .ok_or_else(|| ApplyError::stream("one of its snapshots was deleted"))?;
        StreamReader::new(&self.core, subvolume, base, Some(snapshot), limits).read(cursor)
    }

    /// The subvolumes that are the source of a mirror or a backup, or a target, sorted by id.
    pub fn mirrored_subvolumes(&self) -> impl Iterator<Item = &Subvolume> {
        let mirrors = self.core.mirrors();
        let has_mirrors = mirrors.roots().next().is_some();
        let subvolumes = has_mirrors.then(|| self.subvolumes()).into_iter().flatten();
        subvolumes.filter(|subvolume| mirrors.contains(subvolume.root))
    }

    /// The roles of a subvolume in mirrors at the cluster time `now_ns`; `None` if it has none.
    #[must_use]
    pub fn mirror_status(&self, subvolume: &Subvolume, now_ns: i64) -> Option<v1::MirrorStatus> {
        let mirrors = self.core.mirrors();
        let mut status = v1::MirrorStatus {
            target: self.mirror_target(subvolume).cloned(),
            now_ns,
            ..v1::MirrorStatus::default()
        };
        for (repository, source) in mirrors.sources(subvolume.root) {
            let source = v1::MirrorSource {
                owner: mirror::owner_of(&self.core, source).map_or(0, |session| session.0),
                ..source.clone()
            };
            match repository {
                [] => status.source = Some(source),
                _ => status.backups.push(source),
            }
        }
        mirrors.contains(subvolume.root).then_some(status)
    }

    /// The record of the mirror to a subvolume.
    #[must_use]
    pub fn mirror_target(&self, subvolume: &Subvolume) -> Option<&v1::MirrorTarget> {
        self.core.mirrors().target(subvolume.root)
    }

    /// The credentials with which the mirror from a subvolume reaches its target, or a backup its
    /// `repository`.
    #[must_use]
    pub fn mirror_credentials(
        &self,
        subvolume: &Subvolume,
        repository: &str,
    ) -> Option<&v1::MirrorCredentials> {
        self.core.mirrors().credentials(subvolume.root, repository)
    }

    /// What a source needs to know about the target at `root`; `None` if there is none.
    #[must_use]
    pub fn describe_mirror_target(&self, root: InodeId) -> Option<v1::GetMirrorTargetResponse> {
        let subvolume = inode::rooted_at(&self.core, root)?;
        let target = self.mirror_target(subvolume)?;
        let published = self.snapshot(SnapshotId(target.published));
        let base = self.snapshot(SnapshotId(target.base));
        let start_points = mirror_target::start_points(&self.core, subvolume, target);
        Some(v1::GetMirrorTargetResponse {
            root: root.0,
            subvolume: subvolume.id.0,
            target: Some(target.clone()),
            base_token: base.map_or(0, |snapshot| snapshot.token),
            published_token: published.map_or(0, |snapshot| snapshot.token),
            published_root: published.map_or(0, |snapshot| root.in_snapshot(snapshot.id).0),
            tokens: start_points.map(|snapshot| snapshot.token).collect(),
        })
    }
}

/// Chunks.
impl MetaState {
    /// Returns the cluster-wide counters in O(1).
    #[must_use]
    pub fn counters(&self) -> ClusterCounters {
        let trash_files = self.core.trash().trash_count();
        let garbage_files = self.core.trash().garbage_count();

        ClusterCounters {
            inodes: self.core.namespace().inode_count() - trash_files - garbage_files,
            sessions: self.core.cluster().sessions().count(),
            trash_files,
            garbage_files,
            ..self.core.chunks().counters()
        }
    }

    /// A referenced chunk.
    #[must_use]
    pub fn chunk(&self, id: ChunkId) -> Option<ChunkRecord> {
        self.core.chunk(id)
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
        chunk::all_after(self.core.tables(), after)
    }

    /// The chunks that a node holds according to the records, sorted, starting after `after`.
    pub fn records_on(
        &self,
        node: NodeId,
        after: Option<ChunkId>,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        chunk_index::records_on(self.core.tables(), node, after)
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
        self.core.chunks().replicas_on(node)
    }

    /// The totals of all chunks by group and usage, sorted, without a scan. None is empty.
    pub fn chunk_groups(&self) -> impl Iterator<Item = (ChunkGroup, ChunkUsage, ChunkTotals)> + '_ {
        self.core.chunks().groups()
    }

    /// The subvolume whose policy the chunks of a group follow.
    #[must_use]
    pub fn subvolume_of_group(&self, group: ChunkGroup) -> Option<&Subvolume> {
        replication::governing(&self.core, group.subvolume)
    }

    /// The chunks of a group, sorted.
    pub fn records_in(
        &self,
        group: ChunkGroup,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        chunk_index::records_in(self.core.tables(), group, ChunkId::MIN)
    }

    /// The chunks of a group from `first` on, followed by those below `first`.
    pub fn records_around(
        &self,
        group: ChunkGroup,
        first: ChunkId,
    ) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + use<> {
        let below = self
            .records_in(group)
            .take_while(move |(id, _)| *id < first);
        chunk_index::records_in(self.core.tables(), group, first).chain(below)
    }

    /// The record of the stripe that `chunk` is a member of.
    #[must_use]
    pub fn stripe_of(&self, chunk: &ChunkRecord) -> Option<StripeRecord> {
        self.core.stripe(chunk.stripe?.id)
    }

    /// The records of the members of a stripe, data chunks first; none if it does not exist.
    #[must_use]
    pub fn stripe_members(&self, id: StripeId) -> Vec<(ChunkId, ChunkRecord)> {
        let members = self.core.stripe(id).into_iter().flat_map(|s| s.members);
        members
            .filter_map(|member| Some((member.id, self.chunk(member.id)?)))
            .collect()
    }

    /// A stripe as storage nodes see it: with all nodes that hold its members, whatever their state.
    #[must_use]
    pub fn stripe(&self, id: StripeId) -> Option<Stripe> {
        let record = self.core.stripe(id)?;
        let members = record
            .members
            .iter()
            .map(|member| self.chunk_ref(member.id));
        Some(Stripe {
            id,
            codec: record.codec,
            scheme: record.scheme,
            members: members.collect::<Option<_>>()?,
        })
    }

    /// The stripes in which members share a node.
    pub fn crowded_stripes(&self) -> impl Iterator<Item = StripeId> + use<> {
        self.core.tables().all(CROWDED_STRIPES).map(|(id, ())| id)
    }

    /// The number of [`MetaState::crowded_stripes`], without a scan.
    #[must_use]
    pub fn crowded_stripe_count(&self) -> u64 {
        self.core.chunks().crowded_stripes()
    }

    /// The nodes that hold `chunk` or another member of its stripe, whatever their state.
    #[must_use]
    pub fn supporting_nodes(&self, chunk: &ChunkRecord) -> Replicas {
        replication::supporting_nodes(&self.core, chunk)
    }

    /// How the replicas on a node count. Those on an unknown node are lost.
    #[must_use]
    pub fn replica_class(&self, node: NodeId) -> ReplicaClass {
        self.core.cluster().nodes().replica_class(node)
    }

    /// Counts the replicas of a chunk, and looks up its replication factor or its stripe.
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
        replication::redundancy_among(&self.core, chunk, includes)
    }

    /// A counter that advances whenever a chunk record is created, changed or removed, or a policy
    /// of erasure coding changes.
    #[must_use]
    pub fn chunks_version(&self) -> u64 {
        self.core.chunks().chunks_version()
    }

    /// A counter that advances whenever a chunk may have come to depend on a dead or draining node:
    /// the node gains a replica, one of its chunks loses a replica or changes its subvolume and is
    /// then under-replicated, any node changes its [`ReplicaClass`], or a replication factor
    /// changes. Writes to other nodes and deletions do not advance it.
    #[must_use]
    pub fn dependency_version(&self, node: NodeId) -> u64 {
        self.core.chunks().dependency_version(node)
    }

    /// Whether [`Command::UpdateReferences`] has anything to do. Until then, some chunks of large
    /// files have an outdated [`ChunkUsage`] or subvolume.
    #[must_use]
    pub fn has_outdated_references(&self) -> bool {
        references::are_outdated(&self.core)
    }

    /// Returns a removed node that still needs [`Command::ForgetReplicas`].
    #[must_use]
    pub fn node_to_forget(&self) -> Option<NodeId> {
        replicas::node_to_forget(&self.core)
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
        chunk_index::pending_deletes(self.core.tables(), node, first)
    }

    /// Returns whether a replica is pending deletion.
    #[must_use]
    pub fn is_pending_delete(&self, node: NodeId, chunk: ChunkId) -> bool {
        replicas::is_pending_delete(&self.core, node, chunk)
    }

    /// Returns the pending delete totals of each node that has any.
    pub fn pending_delete_stats(&self) -> impl Iterator<Item = (NodeId, PendingDeleteStats)> + '_ {
        self.core.chunks().pending_delete_stats()
    }

    /// Returns the underflow that halted garbage collection, if any.
    #[must_use]
    pub fn gc_halt(&self) -> Option<RefcountUnderflow> {
        self.core.chunks().gc_halt()
    }

    /// Returns whether unreferenced data may be deleted: false while garbage collection is halted,
    /// a restore is unfinished, or the cluster is in safe mode.
    #[must_use]
    pub fn may_collect_garbage(&self) -> bool {
        self.gc_halt().is_none() && self.may_trim()
    }

    /// Returns whether excess replicas may be deleted: false while a restore is unfinished or the
    /// cluster is in safe mode, because a later state may have had a higher replication factor.
    #[must_use]
    pub fn may_trim(&self) -> bool {
        self.restored().is_none() && self.safe_mode().is_none()
    }

    /// Returns the linked and trashed files that reference one of `chunks`. No index provides that,
    /// so it scans all files while `within_budget` returns true, and must run on a blocking thread.
    pub fn files_with<'a>(
        &'a self,
        chunks: &'a BTreeSet<ChunkId>,
        mut within_budget: impl FnMut() -> bool + 'a,
    ) -> impl Iterator<Item = InodeId> + 'a {
        self.files(None)
            .take_while(move |_| within_budget())
            .filter(|ino| {
                let mut extents = self.extents(*ino, 0);
                extents.any(|extent| chunks.contains(&extent.chunk))
            })
            .filter(|ino| self.link_state(*ino) != Some(LinkState::Garbage))
    }

    /// Returns one path for each of `chunks` that [`MetaState::files_with`] finds a file for.
    #[must_use]
    pub fn paths_of_chunks(
        &self,
        chunks: &BTreeSet<ChunkId>,
        within_budget: impl FnMut() -> bool,
    ) -> BTreeMap<ChunkId, Arc<[u8]>> {
        let mut paths = BTreeMap::new();
        if chunks.is_empty() {
            return paths;
        }
        for ino in self.files_with(chunks, within_budget) {
            let Some(path) = self.path_of_file(ino) else {
                continue;
            };
            for extent in self.extents(ino, 0) {
                if chunks.contains(&extent.chunk) {
                    paths
                        .entry(extent.chunk)
                        .or_insert_with(|| Arc::clone(&path));
                }
            }
            if paths.len() == chunks.len() {
                break;
            }
        }
        paths
    }
}

/// The cluster.
impl MetaState {
    /// The active feature version, which never decreases. See [`Command::SetFeatureVersion`].
    #[must_use]
    pub fn feature_version(&self) -> u32 {
        self.core.cluster().header().feature_version
    }

    /// Id of the cluster; `None` until [`Command::InitCluster`] has been applied.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.core.cluster().header().cluster_id
    }

    /// Settings of the cluster.
    #[must_use]
    pub fn settings(&self) -> ClusterSettings {
        self.core.cluster().header().settings
    }

    /// The repair limits.
    #[must_use]
    pub fn repair_limits(&self) -> RepairLimits {
        self.core.cluster().header().repair_limits
    }

    /// All storage nodes, sorted by id, including decommissioned ones.
    pub fn nodes(&self) -> impl Iterator<Item = &StorageNode> {
        self.core.cluster().nodes().iter()
    }

    /// A storage node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&StorageNode> {
        self.core.cluster().nodes().get(id)
    }

    /// All sessions, sorted by id.
    pub fn sessions(&self) -> impl Iterator<Item = &SessionRecord> {
        self.core.cluster().sessions().iter()
    }

    /// A session.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<&SessionRecord> {
        self.core.cluster().sessions().get(id)
    }

    /// The sessions that a credential has opened.
    pub fn sessions_of(&self, credential: CredentialId) -> impl Iterator<Item = SessionId> {
        self.core.cluster().sessions().of_credential(credential)
    }

    /// The credential of a session, if the session exists and the credential is restricted.
    #[must_use]
    pub fn restricted_credential(&self, session: SessionId) -> Option<&Credential> {
        self.core
            .cluster()
            .sessions()
            .restricted_credential(session)
    }

    /// Keys, tokens, credentials and revocations.
    #[must_use]
    pub fn security(&self) -> &SecurityState {
        self.core.cluster().security()
    }

    /// The events after the sequence number `after`, oldest first.
    pub fn events_after(&self, after: u64) -> impl Iterator<Item = &Event> {
        self.core.cluster().events().after(after)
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
        self.core.cluster().events().first_seq()
    }

    /// Sequence number of the newest event; 0 if there is none.
    #[must_use]
    pub fn last_event(&self) -> u64 {
        self.core.cluster().events().last_seq()
    }

    /// The running rebalance, or the last one.
    #[must_use]
    pub fn rebalance(&self) -> RebalanceState {
        self.core.cluster().header().rebalance
    }

    /// The restore or rescue that has not been finished yet.
    #[must_use]
    pub fn restored(&self) -> Option<RestoreInfo> {
        self.core.cluster().header().restored
    }

    /// Why the cluster is in safe mode; `None` if it is not.
    #[must_use]
    pub fn safe_mode(&self) -> Option<&v1::SafeModeState> {
        self.core.cluster().header().safe_mode.as_ref()
    }

    /// The epoch in which an administrator last accepted this history despite a timeline conflict;
    /// 0 if none has.
    #[must_use]
    pub fn accepted_epoch(&self) -> u64 {
        self.core.cluster().header().accepted_epoch
    }

    /// Prepares this state, which is as of log entry `index`, for resuming the cluster. This
    /// happens offline, so it is not a command. `generation` (1 to 65,536) scales the id jump. It
    /// must be random, or two restores of the same state would assign the same ids.
    pub fn resume_from(&mut self, index: u64, restored: RestoreInfo, generation: u64) {
        restore::resume_from(&mut self.core, index, restored, generation);
    }
}

// The constructor is here because the module of the checker lies below `MetaState`.
impl<'a> AccessChecker<'a> {
    /// Creates a checker. This is cheap.
    #[must_use]
    pub fn new(state: &'a MetaState, credential: &'a Credential) -> Self {
        Self::with_cache(&state.core, credential, ReachCache::default())
    }
}
