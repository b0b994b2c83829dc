//! The settings and totals of the trash and of garbage. *Garbage* is the unlinked files and removed
//! trees that are not in the trash, and are waiting to be deleted.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use prost::Message;

use crate::{
    error::ApplyError,
    kv::{TableId, TableSchema, Tables, protobuf_record},
    records::Inode,
};

/// The part of the trash and of garbage that is kept in memory.
#[derive(Clone, Debug)]
pub(crate) struct TrashState(Arc<StoredTrashHeader>);

#[derive(Clone, Message)]
struct StoredTrashHeader {
    /// How long content stays in the trash; 0 if nothing is kept.
    #[prost(int64, tag = "1")]
    retention_ns: i64,
    /// Maps the cluster time (the clock that stamps the Raft log) after each clock jump to the
    /// length of the jump, in nanoseconds. Jumps do not count towards ages; see
    /// `MetaState::advance_clock`.
    #[prost(btree_map = "int64, int64", tag = "3")]
    clock_jumps: BTreeMap<i64, i64>,
    #[prost(uint64, tag = "4")]
    trash_entries: u64,
    #[prost(uint64, tag = "5")]
    garbage_entries: u64,
    /// How many of the trash entries and garbage entries are directories.
    #[prost(uint64, tag = "6")]
    trees: u64,
}
protobuf_record!(StoredTrashHeader);

const TRASH_HEADER: TableSchema<(), Arc<StoredTrashHeader>> =
    TableSchema::new(TableId::TrashHeader);

impl TrashState {
    pub(crate) fn load(tables: &Tables) -> Self {
        Self(tables.get(TRASH_HEADER, &()).unwrap_or_default())
    }

    pub(crate) fn save(&self, tables: &mut Tables) {
        tables.put(TRASH_HEADER, &(), &self.0);
    }

    pub(crate) fn retention_ns(&self) -> i64 {
        self.0.retention_ns
    }

    pub(crate) fn set_retention(&mut self, retention_ns: i64) -> Result<(), ApplyError> {
        if retention_ns < 0 {
            return Err(ApplyError::NegativeTrashRetention);
        }
        Arc::make_mut(&mut self.0).retention_ns = retention_ns;
        Ok(())
    }

    /// Records that the clock has jumped by `by_ns` to `to_ns`. Drops the jumps up to `oldest_ns`,
    /// the earliest time from which an age is still measured, or all jumps if that is `None`. Each
    /// outage of the whole cluster leaves an entry of 20 bytes.
    pub(crate) fn record_clock_jump(&mut self, to_ns: i64, by_ns: i64, oldest_ns: Option<i64>) {
        let jumps = &mut Arc::make_mut(&mut self.0).clock_jumps;
        jumps.insert(to_ns, by_ns);
        jumps.retain(|at_ns, _| oldest_ns.is_some_and(|oldest_ns| *at_ns > oldest_ns));
    }

    pub(crate) fn clock_jumps_since_ns(&self, since_ns: i64) -> i64 {
        let later = (Bound::Excluded(since_ns), Bound::Unbounded);
        let jumps = self.0.clock_jumps.range(later);
        jumps.fold(0, |sum, (_, by_ns)| sum.saturating_add(*by_ns))
    }

    pub(crate) fn trash_count(&self) -> u64 {
        self.0.trash_entries
    }

    pub(crate) fn garbage_count(&self) -> u64 {
        self.0.garbage_entries
    }

    /// The number of directories that are trash entries or garbage.
    pub(crate) fn tree_count(&self) -> u64 {
        self.0.trees
    }

    pub(crate) fn count_trash(&mut self, inode: &Inode, change: i64) {
        let header = self.count_tree(inode, change);
        header.trash_entries = header.trash_entries.saturating_add_signed(change);
    }

    pub(crate) fn count_garbage(&mut self, inode: &Inode, change: i64) {
        let header = self.count_tree(inode, change);
        header.garbage_entries = header.garbage_entries.saturating_add_signed(change);
    }

    fn count_tree(&mut self, inode: &Inode, change: i64) -> &mut StoredTrashHeader {
        let header = Arc::make_mut(&mut self.0);
        if inode.is_directory() {
            header.trees = header.trees.saturating_add_signed(change);
        }
        header
    }
}
