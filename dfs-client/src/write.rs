//! The requests of the write path: `upload` stores a chunk, and `commit` sends commits.

mod commit;
mod upload;

pub(crate) use commit::{Committed, new_staging_inode, send_commits};
pub(crate) use upload::{store, store_with_retry};
