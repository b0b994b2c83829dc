//! The state of the regular files that are open on this mount.
//!
//! `open_files` maps each handle to an open file description. All handles of a file share one
//! `OpenInode` from `open_inode`, which holds the content and runs the state machine in
//! `file_state` to decide when to commit. `descriptor` has the error that each handle must report,
//! and `deferred` has the errors that no handle is left to report. `uncommitted_names` lists the
//! new files that the cluster does not know yet, and `locks` has the file locks.
//!
//! The codes F1 to F8 in comments refer to the rules in `docs/semantics.md`.

pub(crate) mod deferred;
pub(crate) mod descriptor;
pub(crate) mod file_state;
pub(crate) mod holes;
pub(crate) mod locks;
pub(crate) mod open_files;
pub(crate) mod open_inode;
pub(crate) mod uncommitted_names;
