//! The replicated metadata state machine of dfs.
//!
//! [`MetaState::apply`] is a pure, synchronous function from a state and a [`CommandBatch`] to a
//! new state and one result per command. It uses no clock, randomness, I/O or hash map iteration,
//! so every metadata node that applies the same log has the same state, byte for byte. Timestamps
//! and random identifiers arrive in the commands.
//!
//! ```text
//!   dentry ──► inode ──► extents ──► chunk ──► replicas on storage nodes
//!               ▲  ▲
//!           trash  garbage
//! ```
//!
//! - `namespace`: directories, names, links, attributes and access control.
//! - `content`: extent maps, commits, compaction, the trash and garbage.
//! - `chunks`: reference counts, replica locations and redundancy statistics.
//! - `cluster`: storage nodes, sessions, credentials, administrative operations and the event log.
//! - [`command`]: the log commands, and the rules for changing them.
//! - [`codec`]: their protobuf encoding.
//! - [`snapshot`]: the snapshot format.
//! - [`check`]: verifies all invariants, for tests.
//!
//! # Examples
//!
//! ```
//! use dfs_common::{
//!     CredentialId, Uuid,
//!     credential::{AccessScope, Credential},
//! };
//! use dfs_fsm::{Command, CommandBatch, MetaState};
//!
//! let mut state = MetaState::default();
//! let results = state.apply(&CommandBatch {
//!     now_ns: 1,
//!     commands: vec![Command::OpenSession {
//!         client_id: Uuid([1; 16]),
//!         description: "example".into(),
//!         credential: Credential::client(CredentialId([1; 16]), AccessScope::default()),
//!     }],
//! });
//! assert!(results[0].is_ok());
//! assert_eq!(state.counters().sessions, 1);
//! ```

pub mod check;
pub mod codec;
pub mod command;
pub mod snapshot;

mod apply_cost;
mod chunks;
mod cluster;
mod content;
mod error;
mod namespace;
mod query;
mod record;
mod state;
#[cfg(test)]
mod tests;

pub use chunks::{
    reclassify::RECLASSIFY_STEP,
    redundancy_stats::{ChunkTotals, ClusterRisks, NodeRisk},
    refcount::RefcountUnderflow,
    replica_index::ReplicaSet,
};
pub use cluster::{
    admin::{AdminAction, NodeImpact, check_admin_action},
    event::{EVENT_BYTES_MAX, EVENTS_MAX, Event, EventField, EventKind, Severity},
    rebalance::{RebalanceChange, RebalanceState},
    restore::RestoreInfo,
    security::{
        CapabilityKey, CertificateAuthority, ClusterKeys, CredentialRecord, SecretBytes,
        SecurityChange, SecurityError, SecurityState, Sha256Digest, TokenRecord,
    },
};
pub use command::{
    ApplyResult, ClusterSettings, Command, CommandBatch, CommandReply, FEATURE_VERSION_MAX,
    FileExtent, FsOp, RepairLimits, decode_exact,
};
pub use content::{
    clock_jump::CLOCK_JUMP_MIN_NS,
    commit::{COMMIT_COPY_EXTENTS_MAX, COMMIT_FILES_MAX},
    trash::TrashCursor,
};
pub use error::{ApplyError, InvalidChunk, InvalidEdit};
pub use namespace::{access::AccessChecker, dentry::EntryName, invalidation::Invalidation};
pub use query::{DirEntry, DirPage, FileLayout, LAYOUT_EXTENTS_MAX, READDIR_MAX};
pub use record::{
    AdminState, ChunkRecord, ClusterCounters, FileState, PendingDeleteStats, ReplicaClass,
    SessionRecord, StorageNode, TrashEntry, TrashReason,
};
pub use snapshot::SnapshotError;
pub use state::MetaState;
