//! Changes to records, together with everything that is derived from them: indexes, totals,
//! reference counts and the history of snapshots.
//!
//! Updates do not validate requests. An operation checks its preconditions before it calls them.

pub(crate) mod adoption;
pub(crate) mod chunk_store;
pub(crate) mod claim;
pub(crate) mod cloned_files;
pub(crate) mod editor;
pub(crate) mod height;
pub(crate) mod inode_update;
pub(crate) mod link;
pub(crate) mod refcount;
pub(crate) mod retirement;
pub(crate) mod stripe_release;
pub(crate) mod stripe_store;
pub(crate) mod versioned;
