//! Assigns an inode and its chunks to a subvolume.

use std::collections::BTreeMap;

use dfs_common::{ChunkId, SubvolumeId};

use super::{chunk_store, inode_update::InodeUpdate};
use crate::{
    core_state::CoreState,
    query::{extent, replication, subvolume::assigned},
    records::CONVERSION_QUEUE,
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

/// Assigns an inode and its chunks to `subvolume`, unless it is already assigned to one.
pub(crate) fn adopt(state: &mut CoreState, inode: &mut InodeUpdate, subvolume: SubvolumeId) {
    if subvolume == SubvolumeId::NONE || assigned(state, inode) != SubvolumeId::NONE {
        return;
    }
    inode.subvolume = subvolume;
    if inode.is_directory() {
        let key = (subvolume, inode.ino());
        state.tables_mut().put(CONVERSION_QUEUE, &key, &Vec::new());
    }
    let mut references = BTreeMap::new();
    for extent in extent::all(state.tables(), inode.ino()) {
        *references.entry(extent.chunk).or_default() += 1;
    }
    for (chunk, references) in references {
        adopt_chunk(state, chunk, references, subvolume);
    }
}
