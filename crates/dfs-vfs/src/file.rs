//! The state of the regular files that are open on this mount.
//!
//! | module | job |
//! |---|---|
//! | `open_files` | maps each handle to an open file description |
//! | `inode_table` | maps each inode number to the `OpenInode` that all its handles share |
//! | `open_inode` | admits changes, runs commits and handles their failure |
//! | `file_state`, `commit_timer` | decide when a file is committed |
//! | `refresh` | fetches the commits of other mounts |
//! | `kernel_file` | keeps the kernel's pages and size coherent |
//! | `descriptor`, `deferred` | the errors that a handle must report, and those that none can |
//! | `uncommitted_names` | the new files that the cluster does not know yet |
//! | `locks`, `pending_unlocks` | file locks, and the unlocks that wait for commits |
//!
//! The codes F1 to F8 in comments refer to the rules in `docs/semantics.md`.

mod commit_timer;
pub(crate) mod deferred;
pub(crate) mod descriptor;
pub(crate) mod file_state;
pub(crate) mod holes;
pub(crate) mod inode_table;
pub(crate) mod kernel_file;
pub(crate) mod locks;
pub(crate) mod open_files;
pub(crate) mod open_inode;
pub(crate) mod pending_unlocks;
pub(crate) mod refresh;
pub(crate) mod uncommitted_names;
