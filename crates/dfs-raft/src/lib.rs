//! The replicated state of a metadata node: runs the state machine of [`dfs_fsm`] on a Raft group,
//! and keeps the log and the state on disk.
//!
//! [`RaftNode`] starts and stops the local member. Its [`RaftHandle`] proposes commands, reads the
//! state and changes the membership. [`restore`] and [`rescue`] work on the data directory of a
//! stopped node. What to propose, and whom to serve, is decided in `dfs-meta`.
//!
//! # Layers
//!
//! Each module uses only those in later rows.
//!
//! | module | owns |
//! |---|---|
//! | `raft` | the openraft instance, its RPCs, batching, the read lease, membership, restore and rescue |
//! | `wal` | the Raft log and the vote, in append-only segment files |
//! | `store` | the applied state, its checkpoints in redb, and Raft snapshots |
//! | `raft_types` | the types with which openraft is instantiated |
//! | `timeline`, `clock` | which process proposed which log entries, to detect a forked log; the timestamps of entries |
//!
//! # Keeping openraft in this crate
//!
//! openraft is large and generic, and this crate exists so that it compiles in parallel with
//! `dfs-meta`. No type of openraft or redb is therefore part of the API.
//!
//! The body of an `async fn` is compiled by the crate that awaits it, together with every future
//! that the body contains. A function that awaits openraft must therefore return a `BoxFuture`
//! and have no type parameters. Proposals and reads are plain `async fn`s, which allocate no box:
//! they reach openraft only through a queue, or through a boxed slow path.

mod clock;
mod raft;
mod raft_types;
mod store;
#[cfg(any(test, feature = "test-support"))]
pub mod test_support;
mod timeline;
mod wal;

pub use clock::CLOCK_TOLERANCE_NS;
pub use raft::{
    DataDirError, HistoryTrust, HistoryWitness, LOG_BYTES_MAX, Leadership, LogRetention, Member,
    MemberAdmin, MemberStatus, ProgressSender, RaftHandle, RaftNode, RaftNodeError, RaftSettings,
    RaftStatus, RecoveryError, RescueReport, SettingsError, StorageContacts, has_witnesses,
    inspect, is_disputed, report_step, rescue, restore, stored_raft_id,
};
pub use store::{
    ChangeObserver, RecordStreamError, StoreError, StoreSettings, StoreStats, write_records,
};
pub use timeline::{Timeline, TimelineEntry};
#[cfg(fuzzing)]
pub use wal::fuzz::fuzz_wal;
