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

mod bootstrap;
mod recovery;

mod core;
mod data_dir;
mod feature_version;
mod handle;
mod identity;
mod leader_transfer;
mod lease;
mod members;
mod network;
mod node;
mod peers;
mod prevote;
mod proposer;
mod service;
mod settings;

mod leadership;
mod snapshot_transfer;
pub(crate) mod types;

#[cfg(test)]
mod tests;

pub use crate::change_feed::{ChangeBatch, FeedPosition};
pub use data_dir::DataDirError;
pub use handle::{Leadership, Member, MemberStatus, RaftHandle, RaftStatus};
pub use members::MembershipProgress;
pub use node::{RaftNode, StartError};
pub use recovery::{RecoveryError, RescueReport, inspect, rescue, restore};
pub use service::RaftRpcService;
pub use settings::{LOG_BYTES_MAX, RaftSettings};

pub use crate::store::StoreError;
