//! The parts of the state that are kept in memory, because they are small and almost every request
//! reads them.
//!
//! Each component has private fields and maintains its own invariants. It reaches its tables only at
//! a checkpoint, as the difference to its state at the previous checkpoint.

mod backup_holds;
mod chunk_summary;
mod cluster;
mod event_log;
mod inode_pool;
mod mirror_table;
mod namespace;
mod node_table;
mod security;
mod session;
mod subvolume_table;
mod trash_state;

pub(crate) use self::{
    backup_holds::BackupHolds,
    chunk_summary::ChunkSummary,
    cluster::ClusterState,
    mirror_table::{MirrorTable, optional_snapshot},
    namespace::NamespaceState,
    node_table::NodeTable,
    subvolume_table::SubvolumeTable,
    trash_state::TrashState,
};
pub use self::{
    backup_holds::FinishedBackup,
    chunk_summary::{ChunkTotals, ClusterCounters, PendingDeleteStats},
    security::SecurityState,
    session::SessionRecord,
};
