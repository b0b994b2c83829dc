//! The public interface of the replicated state. The logic is in the layers below.

use std::{ops::Bound, sync::Arc};

use dfs_proto::v1::mutate_request::Op;
use dfs_types::{SessionId, credential::Credential};

use crate::{
    apply,
    command::{ApplyResult, Command, CommandBatch, LIFECYCLE_VERSION},
    components::{ClusterCounters, ClusterState},
    core_state::CoreState,
    invalidation::Invalidation,
    kv::{
        Direction, RawBytes, StoreFault, StoreView, TableId, Tables, WriteBatch, catch_fault,
        catch_overrun,
    },
    limits::CLOCK_JUMP_MIN_NS,
    operations::{cluster, restore},
    query::access::{AccessChecker, ReachCache},
    records::{ClusterHeader, RestoreInfo},
    view::{ChunkView, NamespaceView},
};

/// The replicated metadata state. A clone is a consistent view and costs O(1).
///
/// Any method may read from the store; see [`kv`](crate::kv) for what happens if that fails.
#[derive(Clone, Debug)]
pub struct MetaState {
    core: CoreState,
}

/// Reads.
impl MetaState {
    /// The file tree: names, inodes, the trash, subvolumes, snapshots and mirrors.
    #[must_use]
    pub fn namespace(&self) -> NamespaceView<'_> {
        NamespaceView::new(&self.core)
    }

    /// The chunks: their replicas, stripes, redundancy and deletion.
    #[must_use]
    pub fn chunks(&self) -> ChunkView<'_> {
        ChunkView::new(&self.core)
    }

    /// The cluster: its settings, storage nodes, sessions, credentials and events.
    #[must_use]
    pub fn cluster(&self) -> &ClusterState {
        self.core.cluster()
    }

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
}

/// Opening the store, and checkpoints. Commands collect their changes in memory, and a checkpoint
/// writes these changes to the store.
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

    /// Estimates the memory, in bytes, of the changes that were made since the last
    /// [`MetaState::begin_checkpoint`].
    #[must_use]
    pub fn overlay_bytes(&self) -> usize {
        self.core.tables().overlay_bytes()
    }

    /// Begins a checkpoint, and returns all changes that the store lacks. Commands can be applied
    /// while the caller writes these changes to the store. If the previous checkpoint was not
    /// finished, the result includes its changes too.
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
        let outcomes = self.apply_with_changes(batch, |_, _| {});
        self.merge_last_batch();
        outcomes
    }

    /// Like [`MetaState::apply`], but also calls `on_change` for each change of something that
    /// clients cache, with the session that made it. It leaves [`MetaState::merge_last_batch`] to
    /// the caller.
    pub fn apply_with_changes(
        &mut self,
        batch: &CommandBatch,
        on_change: impl FnMut(Option<SessionId>, Invalidation),
    ) -> Vec<ApplyResult> {
        apply::apply_batch(&mut self.core, batch, on_change)
    }

    /// Merges the changes of the last batch into the in-memory changes of earlier batches.
    /// Otherwise the next batch begins by doing so. The merge has no visible effect. It is several
    /// times cheaper while no clone of an earlier state exists, because it must copy the tree nodes
    /// that clones share.
    pub fn merge_last_batch(&mut self) {
        self.core.tables_mut().merge_pending();
    }

    /// Reads the first `records_max` records that `op` would access if `session` applied it now,
    /// which brings them into the cache of the store. It runs `op` on a clone, because only the
    /// operation itself knows what it needs. `op` must have passed [`Op::validate`].
    pub fn prefetch(&self, now_ns: i64, session: SessionId, op: &Op, records_max: u64) {
        let mut clone = self.core.clone();
        clone.tables_mut().begin_batch();
        clone.tables().begin_command(records_max);
        drop(catch_overrun(|| {
            apply::run_operation(&mut clone, now_ns, session, op)
        }));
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
            .fold(self.cluster().header().feature_version, u32::max)
    }

    /// Prepares this state, which is as of log entry `index`, for resuming the cluster. This
    /// happens offline, so it is not a command. The id counters jump ahead, past the ids that the
    /// lost, later state may have assigned, and `generation` (1 to 65,536) determines how far.
    /// `generation` must be random, or two restores of the same state would assign the same ids.
    pub fn resume_from(&mut self, index: u64, restored: RestoreInfo, generation: u64) {
        restore::resume_from(&mut self.core, index, restored, generation);
    }

    /// Records a clock jump, if any, between two batches. Call it before applying the second.
    ///
    /// Cluster time, the timestamp of the batches, comes from the leader. If the leader's clock is
    /// behind and is then corrected, or another node becomes the leader, time jumps forward, and a
    /// file deleted a minute ago would appear days old. Jumps are therefore subtracted from the age
    /// of trash, garbage and files that can expire. An idle leader proposes empty batches, so a
    /// jump only occurs if a clock is wrong or the cluster was down.
    pub fn advance_clock(&mut self, from_ns: i64, to_ns: i64) {
        let by_ns = to_ns.saturating_sub(from_ns);
        if by_ns > CLOCK_JUMP_MIN_NS {
            // Jumps before `oldest_ns` are forgotten. From the feature version that introduces
            // expiry policies, all jumps are kept, because a policy may be set later and then
            // applies to files of any age.
            let oldest_ns = if self.cluster().header().feature_version >= LIFECYCLE_VERSION {
                Some(i64::MIN)
            } else {
                self.namespace().oldest_removal_ns()
            };
            self.core
                .trash_mut()
                .record_clock_jump(to_ns, by_ns, oldest_ns);
            self.core.backups_mut().record_clock_jump(by_ns);
        }
    }
}

// The constructor is here because `query::access` is in a lower layer, and may not import
// `MetaState`.
impl<'a> AccessChecker<'a> {
    /// Creates a checker. This is cheap.
    #[must_use]
    pub fn new(state: &'a MetaState, credential: &'a Credential) -> Self {
        Self::with_cache(&state.core, credential, ReachCache::default())
    }
}
