//! Raft consensus: the local openraft node, its network layer, and the [`RaftHandle`] that the rest
//! of the process uses.
//!
//! ```text
//! RaftHandle ─ propose ─► proposer ─► openraft ─► wal; network ─► peers
//!     │                                │  ▲  ▲
//!     ├─ read_linearizable ◄─ lease ───┼──┘  └─── service ◄────── peers
//!     └─ read_local ◄─ store ◄─ apply ─┘
//! ```
//!
//! openraft provides elections with pre-vote, check-quorum, leader transfer and pipelined
//! replication. This module adds the read lease, batching, cluster formation, rejoining after data
//! loss, and identity checks. Only this module, `wal` and `store` depend on openraft.

mod append_stream;
mod auto_add;
mod bootstrap;
mod error;
mod latency;
mod recovery;
mod refill;

mod core;
mod data_dir;
mod feature_version;
mod freshness;
mod handle;
mod identity;
mod leader_transfer;
mod lease;
mod members;
mod network;
mod node;
mod peers;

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
pub use error::RaftNodeError;
pub use handle::{Leadership, Member, MemberStatus, RaftHandle, RaftStatus};
pub use members::MembershipProgress;
pub use node::RaftNode;
pub use recovery::{RecoveryError, RescueReport, inspect, rescue, restore};
pub use service::RaftRpcService;
pub use settings::{LOG_BYTES_MAX, RaftSettings, SNAPSHOT_CATCH_UP_TIME, SettingsError};

pub use crate::store::{RecordStreamError, StoreError, StoreSettings, StoreStats};
