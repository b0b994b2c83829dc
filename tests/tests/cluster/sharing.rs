//! Several mounts use the same files and directories.

pub(crate) mod coherence;
pub(crate) mod contention;
mod follower_reads;
mod idle;
mod linearizability;
mod locks;
mod open_files;
mod open_model;
mod two_mounts;
mod write_behind;
