//! The state of the regular files that are open on this mount: their content, handles, errors and
//! locks.

pub(crate) mod deferred;
pub(crate) mod descriptor;
pub(crate) mod file_state;
pub(crate) mod holes;
pub(crate) mod locks;
pub(crate) mod open_files;
pub(crate) mod open_inode;
pub(crate) mod uncommitted_names;
