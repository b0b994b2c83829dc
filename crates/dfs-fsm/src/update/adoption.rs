//! Adoption: assigns an inode and its chunks to the subvolume that the inode joins, so that the
//! chunks follow that subvolume's policy.

use std::collections::BTreeMap;

use dfs_types::{ChunkId, SubvolumeId};

use super::{
    chunk_store,
    cloned_files::{self, SweepNeed},
    inode_update::InodeUpdate,
};
use crate::{
    core_state::CoreState,
    query::{extent, replication, subvolume::invalidates_own_inodes},
    records::{ADOPTIONS, Adoption, CONVERSION_QUEUE, ExtentMapId, LinkState},
};

/// What the adoption of a file's chunks means for the list of cloned files (see
/// `update::cloned_files`). The variants are ordered by how much work they cause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AdoptionOutcome {
    /// The chunks belong to the file's subvolume alone.
    Owned,
    /// Some chunks are shared, or have not been visited yet, so the file must be listed. The other
    /// files that share these chunks are not known, and the value says when the leader must scan
    /// for them.
    Foreign(SweepNeed),
}

/// Whether a snapshot may show a file that joins `subvolume` at a path outside of it. That does not
/// happen when a directory is converted to a subvolume, because the paths stay as they are. But a
/// file can also join by being restored from the trash of an enclosing subvolume. Its extents do
/// not change then, so the reference counts of its chunks do not reveal such a snapshot.
fn is_needed_outside(state: &CoreState, subvolume: SubvolumeId) -> bool {
    let subvolumes = state.subvolumes();
    replication::lists_cloned_files(state)
        && subvolumes.get(subvolume).is_some_and(|joined| {
            !joined.is_converting() && !subvolumes.with_snapshots_of(joined.parent).is_empty()
        })
}

/// Assigns a chunk to `subvolume`, which a file with `references` extents in the chunk has joined.
/// If anything else references the chunk, it becomes shared instead.
fn adopt_chunk(
    state: &mut CoreState,
    id: ChunkId,
    references: u64,
    subvolume: SubvolumeId,
) -> AdoptionOutcome {
    let mut outcome = AdoptionOutcome::Owned;
    chunk_store::update(state, id, |state, chunk| {
        if chunk.refs() == references && !is_needed_outside(state, subvolume) {
            chunk.subvolume = subvolume;
            return;
        }
        let before = chunk.subvolume;
        chunk.subvolume = replication::share(state, before, subvolume);
        let in_files = chunk.refs() - u64::from(chunk.refs_from(LinkState::Snapshot));
        outcome = AdoptionOutcome::Foreign(if in_files > references {
            SweepNeed::of_change(state, before, chunk.subvolume)
        } else {
            SweepNeed::Never
        });
    });
    outcome
}

/// Assigns an inode and its chunks to `subvolume`, unless the inode already belongs to that
/// subvolume or to a subvolume nested in it. Otherwise the inode must belong to a subvolume that
/// encloses `subvolume`, or to none.
pub(crate) fn adopt(state: &mut CoreState, inode: &mut InodeUpdate, subvolume: SubvolumeId) {
    if state.subvolumes().is_within(inode.subvolume, subvolume) {
        return;
    }
    inode.subvolume = subvolume;
    if invalidates_own_inodes(state, subvolume) {
        inode.invalidate(state);
    }
    if inode.is_directory() {
        let key = (subvolume, inode.ino());
        state.tables_mut().put(CONVERSION_QUEUE, &key, &Vec::new());
    }
    if let Some(content) = inode.content()
        && adopt_chunks(state, content.map(), Adoption::new(subvolume, 0)) != AdoptionOutcome::Owned
    {
        cloned_files::list(state, inode.ino(), subvolume);
    }
}

/// Assigns the chunks of as many extents as the current command may process, and adds the file to
/// [`ADOPTIONS`] if it has more. A chunk whose extents fall into different commands counts as
/// shared.
pub(crate) fn adopt_chunks(
    state: &mut CoreState,
    map: ExtentMapId,
    adoption: Adoption,
) -> AdoptionOutcome {
    let mut outcome = AdoptionOutcome::Owned;
    let subvolume = adoption.subvolume();
    let count = state.step_extents();
    let mut extents = extent::starting_from(state.tables(), map, adoption.offset());
    let mut references = BTreeMap::new();
    for extent in extents.by_ref().take(count) {
        *references.entry(extent.chunk).or_default() += 1;
    }
    if let Some(next) = extents.next() {
        let rest = Adoption::new(subvolume, next.offset);
        state.tables_mut().put(ADOPTIONS, &map, &rest);
        outcome = AdoptionOutcome::Foreign(SweepNeed::Never);
    } else if state.tables().contains(ADOPTIONS, &map) {
        state.tables_mut().delete(ADOPTIONS, &map);
    }
    for (chunk, references) in references {
        outcome = outcome.max(adopt_chunk(state, chunk, references, subvolume));
    }
    if let AdoptionOutcome::Foreign(need) = outcome {
        cloned_files::request_sweep(state, need);
    }
    outcome
}
