//! The *sweep*: a scan by the leader over all versions of all files, for chunks that do not follow
//! the storage policy of their file's subvolume.
//!
//! Clones let files in different subvolumes share a chunk, and a chunk has no index of its files.
//! When the policy of a shared chunk changes, the state machine therefore cannot tell which files
//! are affected. The sweep finds the files that are missing from the list of cloned files (see
//! `update::cloned_files`), and the *weak* chunks: shared chunks with less redundancy than one of
//! their files requires.
//!
//! The sweep takes many steps, and the files change meanwhile. A record only ever moves from its
//! table to the history (the old versions that snapshots need), so the sweep reads the current
//! inodes before the old ones, and the current extents of each file before the old ones. In the
//! other order, it would miss a record that moves to the history between two steps.

use std::ops::Bound;

use dfs_proto::{convert::id_bytes, v1};
use dfs_types::{ChunkId, InodeId, SnapshotId};

use super::{
    extent, history,
    replication::{self, PolicyFit},
};
use crate::{
    core_state::CoreState,
    records::{ADOPTIONS, EXTENTS, ExtentMapId, INODES, Inode},
};

/// Maximum number of weak chunks that one command gives a stronger policy. Each changes a record
/// and its indexes.
const WEAK_CHUNKS_MAX: usize = 512;

/// A record in its table, or one of its versions in the history. The order is that of the sweep.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum RecordVersion<K> {
    Current(K),
    /// A version in the history, with the snapshot epoch in which it was replaced or deleted.
    Old(K, SnapshotId),
}

/// The first record that a sweep has yet to read. The default is the start.
#[derive(Clone, Copy, Debug)]
pub struct SweepPosition {
    inode: RecordVersion<InodeId>,
    /// The extent map of that inode and an offset in it, if the sweep has begun to read its
    /// extents.
    extent: Option<(ExtentMapId, RecordVersion<u64>)>,
}

impl Default for SweepPosition {
    fn default() -> Self {
        Self {
            inode: RecordVersion::Current(InodeId(0)),
            extent: None,
        }
    }
}

/// Reads about `budget` records from `start` on, and adds the findings to `update`. Returns where
/// to continue; `None` at the end.
pub(crate) fn step(
    state: &CoreState,
    start: SweepPosition,
    mut budget: usize,
    update: &mut v1::LogClonedFiles,
) -> Option<SweepPosition> {
    let mut previous = None;
    for (version, inode) in inodes_from(state, start.inode) {
        let position = |extent| SweepPosition {
            inode: version,
            extent,
        };
        let resumed = start.extent.filter(|_| version == start.inode);
        if budget == 0 {
            return Some(position(resumed));
        }
        budget -= 1;
        let Some(map) = inode.content().map(|content| content.map()) else {
            continue;
        };
        // The versions of a file are adjacent in the history, and most have the same extent map.
        let is_repeated = previous.replace((map, inode.subvolume)) == Some((map, inode.subvolume));
        let linked = match version {
            RecordVersion::Current(ino) => (inode.nlink > 0).then_some(ino),
            RecordVersion::Old(..) if is_repeated => continue,
            RecordVersion::Old(..) => None,
        };
        // The chunks of this file are still being assigned to a new subvolume, so their policies
        // cannot be judged yet. List the file, so that the leader examines it later.
        if state.tables().contains(ADOPTIONS, &map) {
            list_once(update, linked);
        }
        let first = resumed
            .filter(|(resumed_map, _)| *resumed_map == map)
            .map_or(RecordVersion::Current(0), |(_, offset)| offset);
        for (offset, id) in chunks_from(state, map, first) {
            if let Some(chunk) = state.chunk(id) {
                let fit = replication::fit(state, id, &chunk, inode.subvolume);
                if fit != PolicyFit::Own && matches!(offset, RecordVersion::Current(_)) {
                    list_once(update, linked);
                }
                if replication::is_too_weak(state, &chunk, inode.subvolume) {
                    update.weak_chunks.push(v1::LogWeakChunk {
                        chunk_id: id_bytes(id.as_bytes()),
                        subvolume: inode.subvolume.0,
                    });
                }
            }
            // The next step reads this extent again. The sweep still advances, because
            // `offset > first` lets a step end only after its first extent.
            if (budget == 0 || update.weak_chunks.len() >= WEAK_CHUNKS_MAX) && offset > first {
                return Some(position(Some((map, offset))));
            }
            budget = budget.saturating_sub(1);
        }
        if update.weak_chunks.len() >= WEAK_CHUNKS_MAX {
            budget = 0;
        }
    }
    None
}

fn list_once(update: &mut v1::LogClonedFiles, file: Option<InodeId>) {
    if let Some(ino) = file
        && update.added.last() != Some(&ino.0)
    {
        update.added.push(ino.0);
    }
}

fn inodes_from(
    state: &CoreState,
    start: RecordVersion<InodeId>,
) -> impl Iterator<Item = (RecordVersion<InodeId>, Inode)> + use<> {
    let tables = state.tables();
    let (current, first_old) = match start {
        RecordVersion::Current(ino) => (
            Some(tables.scan(INODES, &(), Bound::Included(&ino))),
            (InodeId(0), SnapshotId(0)),
        ),
        RecordVersion::Old(ino, until) => (None, (ino, until)),
    };
    let old = history::starting_from(tables, INODES, &(), &first_old.0, first_old.1);
    current
        .into_iter()
        .flatten()
        .map(|(ino, inode)| (RecordVersion::Current(ino), inode))
        .chain(old.map(|old| (RecordVersion::Old(old.key, old.epochs.end), old.value)))
}

/// The chunks of the current and the old extents in `map`, with their offsets.
fn chunks_from(
    state: &CoreState,
    map: ExtentMapId,
    start: RecordVersion<u64>,
) -> impl Iterator<Item = (RecordVersion<u64>, ChunkId)> + use<> {
    let tables = state.tables();
    let (current, (offset, until)) = match start {
        RecordVersion::Current(offset) => (
            Some(extent::starting_from(tables, map, offset)),
            (0, SnapshotId(0)),
        ),
        RecordVersion::Old(offset, until) => (None, (offset, until)),
    };
    let old = history::starting_from(tables, EXTENTS, &map, &(map, offset), until).map(|old| {
        let (_, offset) = old.key;
        let version = RecordVersion::Old(offset, old.epochs.end);
        (version, old.value.at(offset).chunk)
    });
    current
        .into_iter()
        .flatten()
        .map(|extent| (RecordVersion::Current(extent.offset), extent.chunk))
        .chain(old)
}
