//! The RPC handlers for a client's state on the leader: its session, cache leases, file locks, name
//! reservations and space grants.

pub(crate) mod leases;
pub(crate) mod locks;
pub(crate) mod logged_changes;
pub(crate) mod reservations;
pub(crate) mod session;
pub(crate) mod space;
