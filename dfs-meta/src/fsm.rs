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
//! - [`state`]: the state and [`State::apply`](state::State::apply).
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

pub use admin::{Action, Impact, check_decision};
pub use change::Change;
pub(crate) use command::decode_whole;
pub use command::{
    Batch, Command, CommittedChunk, Op, Outcome, RULES, Receipt, Refusal, RepairLimits, Reply,
    Settings,
};
pub use event::{Event, Fact, Severity};
pub use holders::Holders;
pub use leap::LEAP_MIN_NS;
pub use name::Name;
pub use read::{DirEntry, DirPage, FileLayout};
pub use rebalance::{Rebalance, RebalanceChange};
pub use record::{Admin, Chunk, Counters, DoomedOn, Node, Pending, Reason, Session, Trashed};
pub use restore::Restored;
pub use risk::{Figure, Risk, Risks};
pub use snapshot::SnapshotError;
pub use state::State;
pub use weight::Leaving;
