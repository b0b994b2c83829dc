//! Reads of the replicated state, and the lease that lets the leader serve them without contacting
//! a quorum.

pub(crate) mod read_lease;
pub(crate) mod reader;
