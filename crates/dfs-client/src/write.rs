//! The requests of the write path: `quota` admits a write, `placement` selects the nodes of a chunk,
//! `upload` stores it, and `commit` sends commits.

mod commit;
mod placement;
mod quota;
mod upload;

pub(crate) use commit::{Committed, new_staging_inode, send_commit, send_commits};
pub(crate) use placement::PlacementRequest;
pub(crate) use quota::{FileGrowth, QuotaCache};
pub(crate) use upload::ChunkWriter;
