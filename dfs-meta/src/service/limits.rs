//! The limits that keep one client from using up the leader's memory, CPU time, Raft queue or disk.

pub(crate) mod disk_reserve;
pub(crate) mod proposal_shares;
pub(crate) mod read_budget;
pub(crate) mod response;
pub(crate) mod unlinked_files;
