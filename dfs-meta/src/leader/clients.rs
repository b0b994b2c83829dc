//! What the leader keeps for its clients: their sessions, and the file locks, cache leases, name
//! reservations and space grants that a session holds.

pub(crate) mod exclusive_mode;
pub(crate) mod health;
pub(crate) mod leases;
pub(crate) mod lock_queries;
pub(crate) mod locks;
pub mod reservations;
pub mod sessions;
pub(crate) mod shares;
pub(crate) mod space;
