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

use dfs_common::{ChunkId, ChunkRef, InodeId, SubvolumeId};
use serde::{Deserialize, Serialize};

use super::{
    LinkState,
    lifecycle::{may_hold, store},
    pending_delete,
    record::ChunkRecord,
    replication,
};
use crate::{ApplyError, FileExtent, MetaState};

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

/// The net changes to chunks that result from one operation. Applying only the net change writes
/// each record once, and a chunk that is still used never passes through a count of zero.
#[derive(Default)]
pub(crate) struct RefcountChanges(BTreeMap<ChunkId, RefcountChange>);

#[derive(Default)]
struct RefcountChange {
    /// Indexed by [`LinkState`].
    extents: [i64; 4],
    bytes: i64,
    upload: Option<ChunkRef>,
}

impl RefcountChanges {
    pub(crate) fn add(&mut self, extent: FileExtent, state: LinkState) {
        let change = self.0.entry(extent.chunk).or_default();
        change.extents[state as usize] += 1;
        change.bytes += i64::from(extent.length);
    }

    pub(crate) fn remove(&mut self, extent: FileExtent, state: LinkState) {
        let change = self.0.entry(extent.chunk).or_default();
        change.extents[state as usize] -= 1;
        change.bytes -= i64::from(extent.length);
    }

    /// Records the replicas of a chunk that has passed
    /// [`validate_chunks`](super::lifecycle::validate_chunks). They are deleted if it is unused.
    pub(crate) fn upload(&mut self, chunk: &ChunkRef) {
        match &mut self.0.entry(chunk.id).or_default().upload {
            Some(listed) => listed.replicas.extend_from_slice(&chunk.replicas),
            unlisted => *unlisted = Some(chunk.clone()),
        }
    }
}

impl RefcountChange {
    /// Returns `None`, changing nothing, if a count would leave its range.
    #[must_use]
    fn apply_to(&self, chunk: &mut ChunkRecord) -> Option<()> {
        let mut refs = chunk.refs;
        for (count, change) in refs.iter_mut().zip(self.extents) {
            *count = u32::try_from(i64::from(*count) + change).ok()?;
        }
        chunk.referenced_bytes = chunk.referenced_bytes.checked_add_signed(self.bytes)?;
        chunk.refs = refs;
        Some(())
    }
}

/// Applies the changes of files in `subvolume`, and schedules the deletion of chunks without a
/// reference. A chunk of another subvolume that gains a reference becomes shared.
pub(crate) fn apply(state: &mut MetaState, changes: RefcountChanges, subvolume: SubvolumeId) {
    for (id, change) in changes.0 {
        let before = state.chunk(id);
        let mut chunk = match (&before, &change.upload) {
            (Some(before), _) => before.clone(),
            (None, Some(upload)) => ChunkRecord::new(upload, subvolume),
            (None, None) => {
                state.chunks.halt_gc(RefcountUnderflow::Chunk(id));
                continue;
            }
        };
        for node in change.upload.iter().flat_map(|upload| &upload.replicas) {
            if may_hold(state, *node, id) {
                chunk.replicas.add(*node);
            }
        }
        if change.apply_to(&mut chunk).is_none() {
            state.chunks.halt_gc(RefcountUnderflow::Chunk(id));
        }
        if chunk.subvolume != subvolume && change.extents.iter().sum::<i64>() > 0 {
            chunk.subvolume = replication::share(state, chunk.subvolume, subvolume);
        }
        if chunk.refs() > 0 || state.gc_halt().is_some() {
            store(state, id, before.as_ref(), Some(&chunk));
        } else {
            store(state, id, before.as_ref(), None);
            for node in &chunk.replicas {
                pending_delete::add(state, *node, id, chunk.length);
            }
        }
    }
}

pub(crate) fn check_gc_running(state: &MetaState) -> Result<(), ApplyError> {
    match state.gc_halt() {
        Some(source) => Err(ApplyError::GcHalted { source }),
        None => Ok(()),
    }
}

/// Recomputes the reference counts of all chunks and lifts the halt. Unreferenced chunks become
/// orphans.
///
/// It is only used offline. To bound the memory, each pass over all extents counts the references
/// to one range of chunks, and only wrong records are written.
pub(crate) fn rebuild(state: &mut MetaState) {
    /// About 200 MiB.
    const CHUNKS_PER_PASS: usize = 2 << 20;

    let mut after = None;
    loop {
        let mut counts: Vec<(ChunkId, [u32; 4], u64)> = state
            .chunks(after)
            .take(CHUNKS_PER_PASS)
            .map(|(id, _)| (id, [0; 4], 0))
            .collect();
        let Some((last, ..)) = counts.last().copied() else {
            break;
        };
        for (extent, link_state) in crate::content::references(state) {
            if let Ok(at) = counts.binary_search_by_key(&extent.chunk, |(id, ..)| *id) {
                let (_, refs, bytes) = &mut counts[at];
                refs[link_state as usize] += 1;
                *bytes += u64::from(extent.length);
            }
        }
        for ((id, refs, referenced_bytes), (_, before)) in
            counts.into_iter().zip(state.chunks(after))
        {
            let counted = ChunkRecord {
                refs,
                referenced_bytes,
                ..before.clone()
            };
            let counted = (counted.refs() > 0).then_some(&counted);
            store(state, id, Some(&before), counted);
        }
        after = Some(last);
    }
    state.chunks.resume_gc();
}
