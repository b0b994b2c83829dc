//! Chunks: reference counts, replica locations and redundancy statistics.

pub(crate) mod lifecycle;
pub(crate) mod reclassify;
pub(crate) mod redundancy_stats;
pub(crate) mod refcount;
pub(crate) mod replica_index;
pub(crate) mod replication;
