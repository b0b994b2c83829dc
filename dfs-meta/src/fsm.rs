//! The replicated state machine of dfs: state x command -> outcome.
//!
//! Pure and in memory: no clock, no randomness, no I/O, no iteration over hash maps. Every metadata node that applies
//! the same log holds the same state, byte for byte. The commands bring along the leader's clock and the identifiers
//! drawn by clients and the leader.
//!
//! ```text
//!   dentry ──► inode ──► version ──► chunk ──► nodes          reservation ──► unpublished inode ◄── pending version
//!                         ▲   ▲                                                                          │ session
//!                     trash   garbage ──released──► chunk without references ──► doomed on its nodes
//! ```
//!
//! - [`command`]: commands and their outcomes.
//! - [`record`]: the stored records.
//! - [`state`]: the state and [`MetaState::apply`](state::MetaState::apply).
//! - `read`: the queries of the RPC layer and the planners.
//! - `session`, `namespace`, `name`, `rename`, `attr`, `version`, `slots`, `trash`, `chunk`, `holders`, `node`,
//!   `recount`, `replication`, `admin`, `rebalance`: the rules, one module for each topic.
//! - [`event`]: events, for the administrator.
//! - `leap`: steps of time that do not count in the age of what was removed.
//! - `restore`: a cluster that continues from an older state.
//! - `weight`: how much a batch changes, to decide where it is applied.
//! - [`snapshot`]: the state as a stream of records.
//! - [`check`]: checks the invariants by recounting everything.

pub mod check;
pub mod command;
pub mod event;
pub mod read;
pub mod record;
pub mod snapshot;
pub mod state;
pub mod trash;

mod admin;
mod attr;
mod change;
mod chunk;
mod holders;
mod leap;
mod name;
mod namespace;
mod node;
mod rebalance;
mod recount;
mod rename;
mod replication;
mod restore;
pub mod risk;
mod session;
mod slots;
mod version;
mod weight;

#[cfg(test)]
mod tests;

pub use admin::{AdminAction, NodeImpact, check_admin_action};
pub use change::Invalidation;
pub(crate) use command::decode_exact;
pub use command::{
    CommandBatch, Command, CommittedChunk, FsOp, ApplyResult, FEATURE_VERSION_MAX, ReplicaAck, ApplyError, RepairLimits, CommandReply,
    ClusterSettings,
};
pub use event::{Event, EventKind, Severity};
pub use holders::ReplicaSet;
pub use leap::CLOCK_JUMP_MIN_NS;
pub use name::EntryName;
pub use read::{DirEntry, DirPage, FileLayout};
pub use rebalance::{RebalanceState, RebalanceChange};
pub use record::{AdminState, ChunkRecord, ClusterCounters, PendingDeleteStats, StorageNode, WriteLease, TrashReason, SessionRecord, TrashEntry};
pub use restore::RestoreInfo;
pub use risk::{ChunkTotals, NodeRisk, ClusterRisks};
pub use snapshot::SnapshotError;
pub use state::MetaState;
pub use weight::ReleaseCost;
