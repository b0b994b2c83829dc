//! Reference counts of chunks, and the containment of bugs in them.
//!
//! Every extent is one reference to its chunk.
//!
//! An underflow proves that the counts are wrong, so a count of zero no longer proves that a chunk
//! is unused. The first underflow therefore records an event and halts garbage collection: chunk
//! records outlive their last reference, and commands that would delete data are rejected. Reads,
//! writes and repair continue. The halt is part of the replicated state, and only a restore or
//! rescue, which recomputes the counts, lifts it.

use std::collections::BTreeMap;

use dfs_common::{ChunkId, InodeId};
use serde::{Deserialize, Serialize};

use crate::{ApplyError, FileExtent, FileState, MetaState};

/// The counter that was decremented below zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum RefcountUnderflow {
    /// The references from extents to a chunk.
    #[error("the reference count of chunk {0} underflowed")]
    Chunk(ChunkId),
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

/// The net changes of reference counts that result from editing one file. Applying only the net
/// change ensures that a chunk that the file still uses never passes through a count of zero.
#[derive(Default)]
pub(crate) struct RefcountChanges(BTreeMap<ChunkId, RefcountChange>);

#[derive(Default)]
struct RefcountChange {
    extents: i64,
    bytes: i64,
}

impl RefcountChanges {
    pub(crate) fn add(&mut self, extent: FileExtent) {
        let change = self.0.entry(extent.chunk).or_default();
        change.extents += 1;
        change.bytes += i64::from(extent.length);
    }

    pub(crate) fn remove(&mut self, extent: FileExtent) {
        let change = self.0.entry(extent.chunk).or_default();
        change.extents -= 1;
        change.bytes -= i64::from(extent.length);
    }

    /// Includes a chunk even if its counts do not change, so that it is deleted if it is unused.
    pub(crate) fn include(&mut self, chunk: ChunkId) {
        self.0.entry(chunk).or_default();
    }
}

impl MetaState {
    /// Applies the changes of a file that is in `state`.
    pub(crate) fn apply_refcount_changes(&mut self, changes: RefcountChanges, state: FileState) {
        for (id, change) in changes.0 {
            self.change_chunk(id, |chunk| {
                chunk.change_refs(state, change.extents, change.bytes)
            });
        }
    }

    /// Moves the references of all extents of a file from one state to another. `None` adds or
    /// drops them.
    pub(crate) fn move_references(
        &mut self,
        ino: InodeId,
        from: Option<FileState>,
        to: Option<FileState>,
    ) {
        let Ok(extents) = self.file(ino).map(|content| content.extents.clone()) else {
            return;
        };
        for extent in extents.iter() {
            let bytes = i64::from(extent.length);
            self.change_chunk(extent.chunk, |chunk| {
                let added = to.map_or(Some(()), |to| chunk.change_refs(to, 1, bytes));
                let removed = from.map_or(Some(()), |from| chunk.change_refs(from, -1, -bytes));
                added.and(removed)
            });
        }
    }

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

    /// Recomputes the reference counts of all chunks and lifts the halt. Unreferenced
    /// chunks become orphans. Scans the whole state, so it is only used offline.
    pub(crate) fn rebuild_refcounts(&mut self) {
        // Clones are O(1) and allow mutation during the iteration.
        let before = self.clone();
        for id in before.chunks.keys() {
            self.change_chunk(*id, |chunk| {
                chunk.refs = [0; 3];
                chunk.referenced_bytes = 0;
                Some(())
            });
        }
        for ino in before.files(None) {
            self.move_references(ino, None, before.file_state(ino));
        }
        for id in before.chunks.keys() {
            if self.chunk(*id).is_some_and(|chunk| chunk.refs() == 0) {
                self.remove_chunk(*id);
            }
        }
        self.rebuild_chunk_stats();
        self.gc_halt = None;
    }
}
