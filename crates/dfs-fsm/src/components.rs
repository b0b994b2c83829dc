//! The parts of the state that are kept in memory, because they are small and almost every request
//! reads them.
//!
//! Each component has private fields and maintains its own invariants. It is written to its tables
//! only at a checkpoint, when the metadata node saves its applied state to the store. A checkpoint
//! writes what has changed since the previous checkpoint.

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

pub use self::{
    backup_holds::{BackupHolds, FinishedBackup},
    chunk_summary::{ChunkSummary, ChunkTotals, ClusterCounters, PendingDeleteStats},
    cluster::ClusterState,
    event_log::{EventLog, JOIN_ACTION, LIFECYCLE_ACTION},
    node_table::NodeTable,
    security::SecurityState,
    session::{SessionRecord, SessionRegistry},
    subvolume_table::SubvolumeTable,
};
pub(crate) use self::{
    mirror_table::{MirrorTable, optional_snapshot},
    namespace::NamespaceState,
    trash_state::TrashState,
};
