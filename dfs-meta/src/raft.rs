//! The consensus group: one openraft node, its network, its state machine, and the [`RaftHandle`] that the rest of the
//! process uses.
//!
//! ```text
//!  rpc, control ──► Handle ── propose ──► proposer ──► openraft ──► store (log), network ──► peers
//!                     │                                  │  ▲
//!                     ├── read ◄──── lease ── quorum rounds │ service ◄── peers
//!                     └── peek ◄──── state machine ◄─ apply
//! ```
//!
//! Only this module and `store` use openraft. No code in this module interprets commands, except for those that give a
//! cluster its id and its rules.

mod recovery;
mod bootstrap;
mod change_feed;
mod clock;
mod core;
mod data_dir;
mod handle;
mod leader_transfer;
mod identity;
mod lease;
mod members;
mod network;
mod node;
mod peers;
mod prevote;
mod proposer;
mod feature_version;
mod service;
mod settings;
pub(crate) mod state_machine;
mod snapshot_transfer;
pub(crate) mod types;
mod leadership;

#[cfg(test)]
mod tests;

pub use recovery::{RecoveryError, RescueReport, inspect, rescue, restore};
pub use change_feed::{ChangeBatch, FeedPosition};
pub use data_dir::DataDirError;
pub use handle::{RaftHandle, Leadership, Member, MemberStatus, RaftStatus};
pub use members::MembershipProgress;
pub use node::{RaftNode, StartError};
pub use service::RaftRpcService;
pub use settings::{LOG_BYTES_MAX, RaftSettings};

pub use crate::store::StoreError;
