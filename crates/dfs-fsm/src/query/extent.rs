//! Reads the extents of files, also in snapshots.

use std::ops::Bound;

use dfs_types::InodeId;

use super::{
    history,
    inode::{self, InodeOrigin},
};
use crate::{
    core_state::CoreState,
    kv::{Direction, Tables},
    records::{
        EXTENTS, ExtentMapId, FileContent, FileExtent, Inode, LinkState, ReferenceStates, trash,
    },
};

/// Returns under which [`LinkState`] the chunks count the references of an inode's extents. When
/// the state of a large file changes, its references are moved to the new state in several steps;
/// see [`ReferenceStates`].
pub(crate) fn state_of(state: &CoreState, ino: InodeId, inode: &Inode) -> LinkState {
    if ino.is_snapshot() {
        LinkState::Snapshot
    } else if inode.nlink > 0 {
        LinkState::Linked
    } else if trash::get(state.tables(), ino).is_some() {
        LinkState::Trashed
    } else {
        LinkState::Garbage
    }
}

/// Streams every reference to a chunk: the extents of all files, then the old extents that only
/// snapshots contain.
pub(crate) fn references(
    state: &CoreState,
) -> impl Iterator<Item = (FileExtent, LinkState)> + use<> {
    let historic = history::all(state.tables(), EXTENTS)
        .map(|old| (old.value.at(old.key.1), LinkState::Snapshot));
    let inodes = inode::after(state, None);
    let state = state.clone();
    let current = inodes.flat_map(move |(ino, inode)| {
        let map = inode.content().map_or(ExtentMapId::NONE, FileContent::map);
        let states = ReferenceStates::load(state.tables(), map, state_of(&state, ino, &inode));
        starting_from(state.tables(), map, 0).map(move |extent| (extent, states.at(extent.offset)))
    });
    current.chain(historic)
}

/// The current extents that start at `offset` or later, in ascending order.
pub(crate) fn starting_from(
    tables: &Tables,
    map: ExtentMapId,
    offset: u64,
) -> impl Iterator<Item = FileExtent> + use<> {
    let extents = tables.scan(EXTENTS, &map, Bound::Included(&(map, offset)));
    extents.map(|((_, offset), data)| data.at(offset))
}

/// The current extents of a file, in descending order.
pub(crate) fn from_end(
    tables: &Tables,
    content: &FileContent,
) -> impl Iterator<Item = FileExtent> + use<> {
    let start = Bound::Included(&(content.map(), 0));
    let end = Bound::Excluded(&(content.map(), content.size));
    let extents = tables.range(EXTENTS, start, end, Direction::Descending);
    extents.map(|((_, offset), data)| data.at(offset))
}

/// The extents of an inode that end after `offset`.
pub(crate) fn extents_of(
    state: &CoreState,
    ino: InodeId,
    offset: u64,
) -> Box<dyn Iterator<Item = FileExtent> + Send> {
    let content = inode::get(state, ino).and_then(|inode| inode.file().ok());
    overlapping(state, ino, &content.unwrap_or_default(), offset, u64::MAX)
}

/// The extents of the file `ino` with `content` that overlap `start..end`, unclipped and in
/// ascending order.
pub(crate) fn overlapping(
    state: &CoreState,
    ino: InodeId,
    content: &FileContent,
    start: u64,
    end: u64,
) -> Box<dyn Iterator<Item = FileExtent> + Send> {
    let map = content.map();
    let end = end.min(content.size);
    if start >= end {
        return Box::new(std::iter::empty());
    }
    // No extent is longer than a chunk, so an extent that overlaps `start` cannot begin before
    // this.
    let earliest = start.saturating_sub(state.cluster().settings().chunk_size.into());
    let tables = state.tables();
    if let Some(InodeOrigin::Snapshot { snapshot, original }) = InodeOrigin::of(state, ino) {
        let Some(epoch) = inode::epoch_in(state, snapshot, original) else {
            return Box::new(std::iter::empty());
        };
        let extents = history::scan_at(tables, EXTENTS, epoch, &map, &(map, earliest))
            .map(|((_, offset), data)| data.at(offset))
            .skip_while(move |extent| extent.end() <= start)
            .take_while(move |extent| extent.offset < end);
        return Box::new(extents);
    }
    let starting_in = |from: u64, to: u64, direction| {
        let from = Bound::Included(&(map, from));
        let extents = tables.range(EXTENTS, from, Bound::Excluded(&(map, to)), direction);
        extents.map(|((_, offset), data)| data.at(offset))
    };
    let previous = starting_in(earliest, start, Direction::Descending).next();
    let previous = previous.filter(|extent| extent.end() > start);
    Box::new(
        previous
            .into_iter()
            .chain(starting_in(start, end, Direction::Ascending)),
    )
}

/// The number of extents of an inode.
pub(crate) fn count(state: &CoreState, ino: InodeId) -> u64 {
    let inode = inode::get(state, ino);
    inode.map_or(0, |inode| inode.content().map_or(0, |file| file.extents))
}
