//! The state on which queries and operations work.
//!
//! Records whose number grows with the number of files are in the key-value tables. The
//! *components* (see `components`) hold the rest of the state in memory. They are written to their
//! own tables at a checkpoint, when the metadata node saves its applied state to the store.

use std::sync::Arc;

use dfs_types::{Attr, ChunkId, InodeId, StripeId};

use crate::{
    components::{
        BackupHolds, ChunkSummary, ClusterState, MirrorTable, NamespaceState, SubvolumeTable,
        TrashState,
    },
    invalidation::Invalidation,
    kv::Tables,
    limits::{RECORDS_PER_EXTENT, WorkLimits},
    records::{CHUNKS, ChunkRecord, Inode, STRIPES, StripeRecord},
};

/// The tables and the components, which queries read and commands change. Cloning is O(1).
#[derive(Clone, Debug)]
pub(crate) struct CoreState {
    limits: WorkLimits,
    tables: Tables,
    namespace: NamespaceState,
    trash: TrashState,
    subvolumes: SubvolumeTable,
    mirrors: MirrorTable,
    chunks: ChunkSummary,
    backups: BackupHolds,
    cluster: ClusterState,
    saved: Arc<SavedComponents>,
    /// Changes made by the command that is being applied. Empty between commands.
    invalidations: Vec<Invalidation>,
}

/// The components as the tables contain them, so that a checkpoint writes only the differences.
#[derive(Debug)]
struct SavedComponents {
    namespace: NamespaceState,
    subvolumes: SubvolumeTable,
    mirrors: MirrorTable,
    chunks: ChunkSummary,
    backups: BackupHolds,
    cluster: ClusterState,
}

impl CoreState {
    pub(crate) fn load(tables: Tables) -> Self {
        let saved = SavedComponents {
            namespace: NamespaceState::load(&tables),
            subvolumes: SubvolumeTable::load(&tables),
            mirrors: MirrorTable::load(&tables),
            chunks: ChunkSummary::load(&tables),
            backups: BackupHolds::load(&tables),
            cluster: ClusterState::load(&tables),
        };
        Self {
            limits: WorkLimits::default(),
            namespace: saved.namespace.clone(),
            trash: TrashState::load(&tables),
            subvolumes: saved.subvolumes.clone(),
            mirrors: saved.mirrors.clone(),
            chunks: saved.chunks.clone(),
            backups: saved.backups.clone(),
            cluster: saved.cluster.clone(),
            saved: Arc::new(saved),
            tables,
            invalidations: Vec::new(),
        }
    }

    /// Writes the components to their tables.
    pub(crate) fn save_components(&mut self) {
        let tables = &mut self.tables;
        self.namespace.save(&self.saved.namespace, tables);
        self.trash.save(tables);
        self.subvolumes.save(&self.saved.subvolumes, tables);
        self.mirrors.save(&self.saved.mirrors, tables);
        self.chunks.save(&self.saved.chunks, tables);
        self.backups.save(&self.saved.backups, tables);
        self.cluster.save(&self.saved.cluster, tables);
        self.saved = Arc::new(SavedComponents {
            namespace: self.namespace.clone(),
            subvolumes: self.subvolumes.clone(),
            mirrors: self.mirrors.clone(),
            chunks: self.chunks.clone(),
            backups: self.backups.clone(),
            cluster: self.cluster.clone(),
        });
    }

    /// Whether the current command, or the current `MetaState::read_metered`, has accessed so many
    /// records that it should leave the rest of its work to a later command or request.
    pub(crate) fn is_step_spent(&self) -> bool {
        self.tables.work() > self.limits.step_records
    }

    /// Returns a clone for reading the current state while a command changes it.
    pub(crate) fn savepoint(&mut self) -> Self {
        let invalidations = std::mem::take(&mut self.invalidations);
        let savepoint = self.clone();
        self.invalidations = invalidations;
        savepoint
    }

    /// Undoes the changes to the tables and the allocation of ids since `savepoint`. The other
    /// components must not have changed.
    pub(crate) fn roll_back(&mut self, savepoint: &Self) {
        self.tables = savepoint.tables.clone();
        self.namespace = savepoint.namespace.clone();
    }

    /// Runs `operation`, and undoes all its changes if it fails.
    pub(crate) fn atomically<T, E>(
        &mut self,
        operation: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let before = self.clone();
        operation(self).inspect_err(|_| *self = before)
    }

    /// The number of extents that the current command may still process for work that can be
    /// deferred to later commands, such as releasing the content of a large file.
    pub(crate) fn step_extents(&self) -> usize {
        let records = self.limits.step_records.saturating_sub(self.tables.work());
        (records / RECORDS_PER_EXTENT) as usize
    }

    pub(crate) fn limits(&self) -> WorkLimits {
        self.limits
    }

    #[cfg(test)]
    pub(crate) fn limits_mut(&mut self) -> &mut WorkLimits {
        &mut self.limits
    }

    pub(crate) fn tables(&self) -> &Tables {
        &self.tables
    }

    pub(crate) fn tables_mut(&mut self) -> &mut Tables {
        &mut self.tables
    }

    pub(crate) fn namespace(&self) -> &NamespaceState {
        &self.namespace
    }

    pub(crate) fn namespace_mut(&mut self) -> &mut NamespaceState {
        &mut self.namespace
    }

    pub(crate) fn trash(&self) -> &TrashState {
        &self.trash
    }

    pub(crate) fn trash_mut(&mut self) -> &mut TrashState {
        &mut self.trash
    }

    pub(crate) fn subvolumes(&self) -> &SubvolumeTable {
        &self.subvolumes
    }

    pub(crate) fn subvolumes_mut(&mut self) -> &mut SubvolumeTable {
        &mut self.subvolumes
    }

    pub(crate) fn mirrors(&self) -> &MirrorTable {
        &self.mirrors
    }

    pub(crate) fn mirrors_mut(&mut self) -> &mut MirrorTable {
        &mut self.mirrors
    }

    pub(crate) fn chunks(&self) -> &ChunkSummary {
        &self.chunks
    }

    pub(crate) fn chunks_mut(&mut self) -> &mut ChunkSummary {
        &mut self.chunks
    }

    pub(crate) fn backups(&self) -> &BackupHolds {
        &self.backups
    }

    pub(crate) fn backups_mut(&mut self) -> &mut BackupHolds {
        &mut self.backups
    }

    pub(crate) fn cluster(&self) -> &ClusterState {
        &self.cluster
    }

    pub(crate) fn cluster_mut(&mut self) -> &mut ClusterState {
        &mut self.cluster
    }

    pub(crate) fn chunk(&self, id: ChunkId) -> Option<ChunkRecord> {
        self.tables.get(CHUNKS, &id)
    }

    pub(crate) fn stripe(&self, id: StripeId) -> Option<StripeRecord> {
        self.tables.get(STRIPES, &id)
    }

    /// The attributes of an inode, with those that it inherits from its subvolume.
    pub(crate) fn attr_of(&self, ino: InodeId, inode: &Inode) -> Attr {
        let subvolume = self.subvolumes.resolve(inode.subvolume);
        inode.attr(ino, subvolume, self.subvolumes.policy_of(subvolume))
    }

    /// Reports that a name was added or removed. Like the following methods, this queues an
    /// [`Invalidation`] for the caches of clients.
    pub(crate) fn invalidate_entry(&mut self, parent: InodeId, name: &[u8]) {
        let name = name.into();
        self.invalidations
            .push(Invalidation::Entry { parent, name });
    }

    /// Reports that any entry of a directory may have changed.
    pub(crate) fn invalidate_directory(&mut self, dir: InodeId) {
        self.invalidations.push(Invalidation::Directory { dir });
    }

    /// Reports that the inodes of the subvolume `id` belong to the enclosing subvolume now.
    pub(crate) fn invalidate_subvolume(&mut self, id: dfs_types::SubvolumeId) {
        self.invalidations.push(Invalidation::Subvolume { id });
    }

    /// Reports that the attributes or the content of an inode have changed. `parent` is the
    /// directory that contained the inode before the change, if the inode had exactly one name and
    /// is not a directory.
    pub(crate) fn invalidate_inode(&mut self, ino: InodeId, parent: Option<InodeId>) {
        let invalidation = Invalidation::Inode { ino, parent };
        if self.invalidations.last() != Some(&invalidation) {
            self.invalidations.push(invalidation);
        }
    }

    /// Runs `operation`, and also returns all invalidations that it has produced. That includes an
    /// invalidation which `invalidate_inode` would otherwise drop as a duplicate of the one queued
    /// before the operation.
    pub(crate) fn with_invalidations<R>(
        &mut self,
        operation: impl FnOnce(&mut Self) -> R,
    ) -> (R, &[Invalidation]) {
        let mut earlier = std::mem::take(&mut self.invalidations);
        let first = earlier.len();
        let result = operation(self);
        if first > 0 {
            earlier.append(&mut self.invalidations);
            self.invalidations = earlier;
        }
        (result, &self.invalidations[first..])
    }

    /// Removes the invalidations of the command that was just applied.
    pub(crate) fn drain_invalidations(&mut self) -> impl Iterator<Item = Invalidation> {
        self.invalidations.drain(..)
    }
}
