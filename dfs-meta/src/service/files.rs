//! The RPCs that read and change files and directories, and those of the trash.

pub(crate) mod commits;
pub(crate) mod disk_usage;
pub(crate) mod error;
pub(crate) mod layouts;
pub(crate) mod listing;
pub(crate) mod mutation;
pub(crate) mod namespace;
pub(crate) mod trash;
