//! Chunks: reference counts, replica locations and pending deletes.
//!
//! | table | key | value |
//! |---|---|---|
//! | [`record`] | chunk id | length, hash, replicas, references, subvolume |
//! | [`node_index`] | node, id prefix | |
//! | [`group_index`] | subvolume, number of replicas, id prefix | |
//! | [`pending_delete`] | node, chunk id | length |
//!
//! All of them hold facts that do not depend on the state of a node or on a replication factor, so
//! a node failure or a new setting changes no record here. The leader derives the redundancy of
//! the cluster by scanning the two indexes. [`summary`] keeps sums of these facts in memory.

pub(crate) mod check;
pub(crate) mod files;
pub(crate) mod group_index;
pub(crate) mod lifecycle;
pub(crate) mod node_index;
pub(crate) mod pending_delete;
pub(crate) mod record;
pub(crate) mod refcount;
pub(crate) mod replication;
pub(crate) mod summary;

pub(crate) use record::LinkState;
pub(crate) use summary::ChunkSummary;
