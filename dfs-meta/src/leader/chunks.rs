//! The life of a chunk on the leader: its placement, the tracking of its replicas, the planners
//! that repair, move, trim, compact and erasure-code it, and its garbage collection.
//!
//! A planner decides which work the storage nodes should do, and adds that work to the shared table
//! in `jobs`. The nodes receive their jobs in heartbeat responses.

pub(crate) mod compaction;
pub(crate) mod gc;
pub(crate) mod jobs;
pub(crate) mod placement;
#[cfg(test)]
mod planner_tests;
pub(crate) mod rebalance;
pub(crate) mod redundancy;
pub(crate) mod repair;
pub(crate) mod replicas;
pub(crate) mod replication;
pub(crate) mod stripes;
pub(crate) mod trim;
