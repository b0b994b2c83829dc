//! File content: extent maps, commits, compaction, the trash and garbage.

pub(crate) mod clock_jump;
pub(crate) mod commit;
pub(crate) mod compact;
pub(crate) mod editor;
pub(crate) mod extent_map;
pub(crate) mod inode_lease;
pub(crate) mod trash;
