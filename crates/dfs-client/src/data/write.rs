//! The requests of the write path: `space` sets aside quota and cluster space for a write,
//! `placement` selects the nodes of a chunk, `upload` stores it, and `commit` sends commits.

mod commit;
mod placement;
mod space;
mod upload;

pub(crate) use self::{
    commit::{CommitProgress, Committed, new_staging_inode, send_commit, send_commits},
    space::charge_space,
    upload::{CHUNK_OVERHEAD_BYTES, ChunkWriter, WaitError},
};
