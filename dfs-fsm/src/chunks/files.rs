//! Finds the files that chunks belong to. No index provides that, so these functions stream over
//! all files and must run on a blocking thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dfs_common::{ChunkId, InodeId};

use super::LinkState;
use crate::MetaState;

pub(crate) fn files_with<'a>(
    state: &'a MetaState,
    chunks: &'a BTreeSet<ChunkId>,
    mut within_budget: impl FnMut() -> bool + 'a,
) -> impl Iterator<Item = InodeId> + 'a {
    state
        .files(None)
        .take_while(move |_| within_budget())
        .filter(|ino| {
            let mut extents = state.extents(*ino, 0);
            extents.any(|extent| chunks.contains(&extent.chunk))
        })
        .filter(|ino| state.link_state(*ino) != Some(LinkState::Garbage))
}

pub(crate) fn paths_of_chunks(
    state: &MetaState,
    chunks: &BTreeSet<ChunkId>,
    within_budget: impl FnMut() -> bool,
) -> BTreeMap<ChunkId, Arc<[u8]>> {
    let mut paths = BTreeMap::new();
    if chunks.is_empty() {
        return paths;
    }
    for ino in files_with(state, chunks, within_budget) {
        let Some(path) = state.path_of_file(ino) else {
            continue;
        };
        for extent in state.extents(ino, 0) {
            if chunks.contains(&extent.chunk) {
                paths
                    .entry(extent.chunk)
                    .or_insert_with(|| Arc::clone(&path));
            }
        }
        if paths.len() == chunks.len() {
            break;
        }
    }
    paths
}
