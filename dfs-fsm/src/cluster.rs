//! Cluster state: storage nodes, client sessions, credentials, administrative operations and the
//! event log.

pub(crate) mod admin;
pub(crate) mod event;
pub(crate) mod node;
pub(crate) mod rebalance;
pub(crate) mod restore;
pub(crate) mod security;
pub(crate) mod session;
