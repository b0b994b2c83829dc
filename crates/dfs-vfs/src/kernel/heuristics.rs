//! Everything that guesses what the kernel or the calling process is doing.

mod directory_nodes;
pub(crate) mod fresh_readers;
pub(crate) mod path_walks;
pub(crate) mod procfs;
mod rename_race;
pub(crate) mod retried_calls;
pub(crate) mod size_correction;
