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
//! | component | module | owns |
//! |---|---|---|
//! | `LocalNode` | `local` | settings, data directory, cluster id, whether this node may vote, and the trust in its history |
//! | `Consensus` | `consensus` | the openraft instance and the published [`Leadership`] |
//! | `Peers` | `transport` | addresses of the other nodes, and connections to them |
//! | `ReadLease` | `reads` | quorum rounds, and the read lease that they renew |
//! | `Proposer`, `StateReader` | `log`, `reads` | the queue of commands and cluster time; the staleness of the state |
//! | `MemberAdmin`, `Bootstrap` | `membership` | membership changes; forming or joining a cluster |

mod consensus;
mod error;
mod handle;
mod leadership;
pub(crate) mod local;
pub(crate) mod log;
pub(crate) mod membership;
mod node;
pub(crate) mod reads;
mod service;
mod settings;
mod storage_contacts;
mod tasks;
#[cfg(test)]
mod tests;
pub(crate) mod transport;

pub use local::{
    data_dir::{DataDirError, stored_raft_id},
    history::{HistoryTrust, HistoryWitness, has_witnesses, is_disputed},
    recovery::{RecoveryError, RescueReport, inspect, rescue, restore},
};
pub use membership::members::{MemberAdmin, MemberStatus, ProgressSender, report_step};

pub use self::{
    consensus::Leadership,
    error::RaftNodeError,
    handle::{RaftHandle, RaftStatus},
    node::RaftNode,
    settings::{LOG_BYTES_MAX, LogRetention, Member, RaftSettings, SettingsError},
    storage_contacts::StorageContacts,
};
