//! The commands that administer the storage nodes and the redundancy of their chunks.

pub mod class;
pub mod erasure;
pub mod fsck;
pub mod node;
pub mod rebalance;
pub mod repair;
pub mod replication;
pub mod safe_mode;
pub mod scrub;
