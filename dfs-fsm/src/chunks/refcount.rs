//! Containment of reference counting bugs.
//!
//! An underflow proves that the counts are wrong, so a count of zero no longer proves that a chunk
//! is unused. The first underflow therefore records an event and halts garbage collection: chunk
//! records outlive their last reference, and commands that would delete data are rejected. Reads,
//! writes and repair continue. The halt is part of the replicated state, and only a restore or
//! rescue, which recomputes the counts, lifts it.

use dfs_common::{ChunkId, InodeId};
use serde::{Deserialize, Serialize};

use crate::{ApplyError, MetaState};

/// The counter that was decremented below zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum RefcountUnderflow {
    /// The references from versions and write leases to a chunk.
    #[error("the reference count of chunk {0} underflowed")]
    Chunk(ChunkId),
    /// The references from versions to a chunk map block.
    #[error("the reference count of chunk map block {0} underflowed")]
    Block(u64),
    /// The link count of an inode.
    #[error("the link count of inode {0} underflowed")]
    Inode(InodeId),
}

/// Decrements `count`. Returns `None`, leaving it unchanged, if it is zero.
#[must_use]
pub(crate) fn decrement(count: &mut u32) -> Option<()> {
    *count = count.checked_sub(1)?;
    Some(())
}

impl MetaState {
    /// Returns the underflow that halted garbage collection, if any.
    #[must_use]
    pub fn gc_halt(&self) -> Option<RefcountUnderflow> {
        self.gc_halt
    }

    /// Returns whether unreferenced data may be deleted: false while garbage collection is halted
    /// or a restore is unfinished.
    #[must_use]
    pub fn may_collect_garbage(&self) -> bool {
        self.gc_halt.is_none() && self.restored.is_none()
    }

    pub(crate) fn halt_gc(&mut self, cause: RefcountUnderflow) {
        self.gc_halt.get_or_insert(cause);
    }

    pub(crate) fn check_gc_running(&self) -> Result<(), ApplyError> {
        match self.gc_halt {
            Some(source) => Err(ApplyError::GcHalted { source }),
            None => Ok(()),
        }
    }

    /// Recomputes the reference counts of all chunks and blocks and lifts the halt. Unreferenced
    /// chunks become orphans. Scans the whole state, so it is only used offline.
    pub(crate) fn rebuild_refcounts(&mut self) {
        // Clones are O(1) and allow mutation during the iteration.
        let before = self.clone();
        self.blocks.clear();
        for id in before.chunks.keys() {
            self.change_chunk(*id, |chunk| {
                chunk.current = 0;
                chunk.trashed = 0;
                chunk.garbage = 0;
                chunk.staged = 0;
                Some(())
            });
        }
        for (id, version) in &before.versions {
            self.count_slots(&version.chunks, None, Some(before.version_state_of(*id)));
        }
        for id in before.write_leases.values().flat_map(|lease| &lease.staged) {
            self.change_chunk(*id, |chunk| {
                chunk.staged += 1;
                Some(())
            });
        }
        for id in before.chunks.keys() {
            if self.chunk(*id).is_some_and(|chunk| chunk.refs() == 0) {
                self.forget_chunk(*id);
            }
        }
        self.rebuild_chunk_stats();
        self.gc_halt = None;
    }
}
