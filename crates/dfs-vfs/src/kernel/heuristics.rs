//! Everything that guesses what the kernel or the calling process is doing.

pub(crate) mod directory_nodes;
pub(crate) mod fresh_readers;
pub(crate) mod procfs;
pub(crate) mod rename_race;
pub(crate) mod size_correction;
