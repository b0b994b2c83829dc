//! Several mounts use the same files and directories.

pub(crate) mod coherence;
pub(crate) mod contention;
mod direct_appends;
mod follower_reads;
mod hidden_files;
mod idle;
mod linearizability;
mod lock_handover;
mod locks;
mod new_files;
mod open_files;
mod open_model;
mod outages;
mod rewrites;
mod two_mounts;
mod write_behind;
