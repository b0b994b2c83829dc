//! Raft consensus: the local openraft node, its network layer, and the [`RaftHandle`] that the rest
//! of the process uses.
//!
//! ```text
//! RaftHandle ─ propose ─► proposer ─► openraft ─► wal; network ─► peers
//!     │                                │  ▲  ▲
//!     ├─ read ─► reader ◄─ read_lease ─┼──┘  └─── service ◄────── peers
//!     └─ read_local ◄─ store ◄─ apply ─┘
//! ```
//!
//! openraft provides elections with pre-vote, check-quorum, leader transfer and pipelined
//! replication. This module adds the read lease, batching, cluster formation, rejoining after data
//! loss, and identity checks.
//!
//! [`RaftNode`] creates the components. Each owns its state and uses only those in earlier rows:
//!
//! | component | owns |
//! |---|---|
//! | `LocalNode` | settings, data directory, cluster id, whether this node may vote, and the trust in its history |
//! | `Consensus` | the openraft instance and the published [`Leadership`] |
//! | `Peers` | addresses of the other nodes, and connections to them |
//! | `ReadLease` | quorum rounds, and the read lease that they renew |
//! | `Proposer`, `StateReader` | the queue of commands and cluster time; the staleness of the state |
//! | `MemberAdmin`, `Bootstrap` | membership changes; forming or joining a cluster |

mod append_stream;
mod applier;
mod auto_add;
mod bootstrap;
mod consensus;
mod data_dir;
mod disk_space;
mod error;
mod feature_version;
mod handle;
mod history;
mod identity;
mod latency;
mod leader_transfer;
mod leadership;
mod local_node;
mod log_compaction;
mod members;
mod network;
mod node;
mod peer;
mod peers;
mod proposal_queue;
mod proposer;
mod read_lease;
mod reader;
mod recovery;
mod refill;
mod service;
mod settings;
mod snapshot_transfer;
mod storage_contacts;
mod tasks;
#[cfg(test)]
mod tests;
mod wire;

pub use consensus::Leadership;
pub use data_dir::{DataDirError, stored_raft_id};
pub use error::RaftNodeError;
pub use handle::{RaftHandle, RaftStatus};
pub use history::{HistoryTrust, HistoryWitness, has_witnesses, is_disputed};
pub use members::{MemberAdmin, MemberStatus, ProgressSender, report_step};
pub use node::RaftNode;
pub use recovery::{RecoveryError, RescueReport, inspect, rescue, restore};
pub use settings::{LOG_BYTES_MAX, LogRetention, Member, RaftSettings, SettingsError};
pub use storage_contacts::StorageContacts;
