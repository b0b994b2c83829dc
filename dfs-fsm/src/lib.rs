//! The replicated metadata state machine of dfs.
//!
//! [`MetaState::apply`] is a pure, synchronous function from a state and a [`CommandBatch`] to a
//! new state and one result per command. It uses no clock, randomness or hash map iteration,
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
//! - `content`: extents, commits, compaction, the trash and garbage.
//! - `subvolumes`: quotas, policies, snapshots and the old versions of records that they need.
//! - `chunks`: reference counts and replica locations.
//! - `cluster`: storage nodes, sessions, credentials, administrative operations and the event log.
//! - [`kv`]: the ordered tables in which these keep their records, and the interface to the store.
//! - [`command`]: the log commands, and the rules for changing them.
//! - [`codec`]: their protobuf encoding.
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
pub mod kv;

mod apply;
mod chunks;
mod cluster;
mod content;
mod error;
mod namespace;
mod state;
mod subvolumes;
#[cfg(test)]
mod tests;

pub use chunks::{
    group_index::ChunkGroup,
    record::{ChunkRecord, ChunkUsage, LinkState, ReplicaSet},
    refcount::RefcountUnderflow,
    summary::{ChunkTotals, ClusterCounters, PendingDeleteStats},
};
pub use cluster::{
    admin::{AdminAction, RemovalCheck, check_admin_action},
    event::{EVENT_BYTES_MAX, EVENTS_MAX, Event, EventKind},
    node::{AdminState, ReplicaClass, StorageNode},
    rebalance::{RebalanceChange, RebalanceState},
    restore::RestoreInfo,
    security::{
        ClusterKeys, CredentialRecord, SecurityChange, SecurityError, SecurityState, Sha256Digest,
        TokenRecord,
    },
    session::SessionRecord,
};
pub use command::{
    ApplyResult, ClusterSettings, Command, CommandBatch, CommandReply, FEATURE_VERSION_MAX, FsOp,
    RepairLimits, SubvolumeChange, decode_exact,
};
pub use content::extent::FileExtent;
pub use content::{
    CLOCK_JUMP_MIN_NS,
    commit::{COMMIT_COPY_EXTENTS_MAX, COMMIT_FILES_MAX},
    garbage::RELEASE_STEP,
    layout::{LAYOUT_EXTENTS_MAX, LayoutWithAttr},
    trash::{TrashCursor, TrashEntry, TrashReason},
};
pub use error::{ApplyError, InvalidChunk, InvalidEdit};
pub use namespace::{
    access::AccessChecker,
    invalidation::Invalidation,
    query::{DirEntry, DirPage, READDIR_MAX},
};
pub use state::MetaState;
pub use subvolumes::{
    diff::{ChangeKind, SnapshotChange},
    snapshot::SnapshotRecord,
    subvolume::Subvolume,
};
