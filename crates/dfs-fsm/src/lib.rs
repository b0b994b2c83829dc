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
//! # Layers
//!
//! A module imports only from the layers below it, and no imports within a layer form a cycle.
//!
//! | layer | content |
//! |---|---|
//! | `test_support` | verifies all invariants, and stores tables in memory; only with the Cargo feature `test-support` |
//! | `state` | [`MetaState`], the public interface |
//! | `view` | [`NamespaceView`] and [`ChunkView`], the reads that the public interface offers |
//! | `apply` | dispatches commands within their work budget, and runs each mutation exactly once |
//! | `operations` | the commands: each checks its preconditions and then makes its updates |
//! | `update` | changes that keep indexes, counts and the history of snapshots consistent |
//! | `query` | reads that combine several tables or components, including access control |
//! | `core_state` | the tables together with the components |
//! | `components` | the parts of the state that are kept in memory |
//! | [`command`], `error`, `invalidation` | the validation of commands, the rules for changing them, and their results |
//! | `records`, `limits` | the keys and values of the tables, and the limits that commands enforce |
//! | [`kv`] | ordered tables, and the interface to the store |
//!
//! # Examples
//!
//! ```
//! use dfs_fsm::{Command, CommandBatch, MetaState};
//! use dfs_proto::v1;
//! use dfs_types::{
//!     CredentialId,
//!     credential::{AccessScope, Credential},
//! };
//!
//! let credential = Credential::client(CredentialId([1; 16]), AccessScope::default());
//! let mut state = MetaState::default();
//! let results = state.apply(&CommandBatch {
//!     now_ns: 1,
//!     commands: vec![Command::OpenSession(v1::LogOpenSession {
//!         client_id: vec![1; 16].into(),
//!         description: "example".into(),
//!         credential: Some((&credential).into()),
//!     })],
//! });
//! assert!(results[0].is_ok());
//! assert_eq!(state.counters().sessions, 1);
//! ```

pub mod command;
pub mod kv;
#[cfg(feature = "test-support")]
pub mod test_support;

mod apply;
mod components;
mod core_state;
mod error;
mod invalidation;
mod limits;
mod operations;
mod query;
mod records;
mod state;
#[cfg(test)]
mod tests;
mod update;
mod view;

pub use command::{
    ApplyResult, Command, CommandBatch, CommandReply, DecodeError, EXCLUSIVE_NAMES_VERSION,
    FEATURE_VERSION_MAX, LIFECYCLE_VERSION, RESCUE_VERSION, RULE_SUBVOLUMES_VERSION,
    SESSION_MARKS_VERSION, compaction_command, feature_version_of,
    feature_version_of_mirror_change,
};
pub use components::{
    BackupHolds, ChunkSummary, ChunkTotals, ClusterCounters, ClusterState, EventLog,
    FinishedBackup, JOIN_ACTION, LIFECYCLE_ACTION, NodeTable, PendingDeleteStats, SecurityState,
    SessionRecord, SessionRegistry, SubvolumeTable,
};
pub use error::{
    ApplyError, InvalidChunk, InvalidEdit, InvalidStripe, MirrorError, RefcountUnderflow,
    SecurityError,
};
pub use invalidation::Invalidation;
pub use limits::{
    CLOCK_JUMP_MIN_NS, COMMAND_RECORDS_MAX, COMMIT_FILES_MAX, EXTENT_METADATA_BYTES, RELEASE_STEP,
    TRANSIENT_BYTES_MIN,
};
pub use operations::admin::check_admin_action;
pub use query::policy_sweep::SweepPosition;
pub use query::{
    access::AccessChecker,
    diff::{ChangeKind, SnapshotChange},
    layout::{LAYOUT_EXTENTS_MAX, LayoutWithAttr},
    namespace::{DirEntry, DirPage, READDIR_MAX},
    replication::PolicyFit,
    stream::{StreamLimits, StreamPage},
};
pub use records::{
    AccessKeyRecord, AdminState, ChunkGroup, ChunkRecord, ChunkRole, ChunkUsage, ClonedFile,
    ClonedFileHeader, ClusterHeader, ClusterKeys, ClusterSettings, CredentialRecord, Dentry,
    EVENT_BYTES_MAX, EVENTS_MAX, EarlierLayout, Event, EventKind, FileExtent, FormerAncestor,
    LinkState, RebalanceState, RepairLimits, ReplicaClass, ReplicaSet, RestoreInfo, SavedPosition,
    Sha256Digest, SnapshotRecord, StorageNode, StripeMember, StripeMembership, StripeRecord,
    Subvolume, TokenRecord, TrashCursor, TrashEntry, TrashReason, index_chunks,
};
pub use state::MetaState;
pub use update::claim::LEADER_SESSION;
pub use view::{ChunkView, ClonedFileView, NamespaceView};
