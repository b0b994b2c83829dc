//! What the leader knows about the storage nodes: whether they may join, whether they are alive,
//! which disks they have, and what an administrator has decided about them.

pub(crate) mod admission;
pub(crate) mod chunk_reports;
pub(crate) mod classes;
pub(crate) mod clocks;
pub(crate) mod disk_history;
pub(crate) mod heartbeat;
pub(crate) mod liveness;
pub(crate) mod node_admin;
pub(crate) mod registration;
pub(crate) mod volumes;
