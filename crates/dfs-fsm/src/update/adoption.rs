//! Assigns an inode and its chunks to a subvolume.

use std::collections::BTreeMap;

use dfs_types::{ChunkId, SubvolumeId};

use super::{chunk_store, inode_update::InodeUpdate};
use crate::{
    core_state::CoreState,
    query::{extent, replication, subvolume::invalidates_own_inodes},
    records::{ADOPTIONS, Adoption, CONVERSION_QUEUE, ExtentMapId},
};

/// Assigns a chunk to `subvolume`, because a file with `references` to it has joined that.
fn adopt_chunk(state: &mut CoreState, id: ChunkId, references: u64, subvolume: SubvolumeId) {
    chunk_store::update(state, id, |state, chunk| {
        chunk.subvolume = if chunk.refs() == references {
            subvolume
        } else {
            replication::share(state, chunk.subvolume, subvolume)
        };
    });
}

/// Assigns an inode and its chunks to `subvolume`, unless it already belongs to that or to one nested
/// in it. Otherwise it must belong to one that encloses `subvolume`, or to none.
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
    if let Some(content) = inode.content() {
        adopt_chunks(state, content.map(), Adoption::new(subvolume, 0));
    }
}

/// Assigns the chunks of one step of extents, and adds the file to [`ADOPTIONS`] if it has more. A
/// chunk whose extents fall into different steps counts as shared.
pub(crate) fn adopt_chunks(state: &mut CoreState, map: ExtentMapId, adoption: Adoption) {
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
    } else if state.tables().contains(ADOPTIONS, &map) {
        state.tables_mut().delete(ADOPTIONS, &map);
    }
    for (chunk, references) in references {
        adopt_chunk(state, chunk, references, subvolume);
    }
}
