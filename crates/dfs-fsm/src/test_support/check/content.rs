//! Invariants of extents, reference counts, the trash and garbage.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{
    ChunkId, InodeId,
    layout::{FILE_BLOCK_BYTES, FILE_SIZE_MAX},
};

use super::{tree::CurrentTree, violations::Violations};
use crate::{
    core_state::CoreState,
    kv::Direction,
    query::extent,
    records::{
        EXTENTS, ExtentMapId, FileExtent, GARBAGE, Inode, LinkState, RECOUNTS, TRASH, TRASH_BY_AGE,
        TRASH_BY_PATH, TrashCursor, chunk, garbage,
    },
};

pub(super) fn check(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    check_extents(state, tree, violations);
    check_references(state, violations);
    check_unlinked_inodes(state, tree, violations);
    check_trash_indexes(state, tree, violations);
}

fn check_extents(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    let mut extents: BTreeMap<ExtentMapId, Vec<FileExtent>> = BTreeMap::new();
    let mut maps = BTreeSet::new();
    for ((map, offset), data) in state.tables().all(EXTENTS) {
        extents.entry(map).or_default().push(data.at(offset));
    }
    for (ino, inode) in &tree.inodes {
        let map = inode.content().map_or(ExtentMapId::NONE, |file| file.map());
        violations.require(map == ExtentMapId::NONE || maps.insert(map), || {
            format!("file {ino} shares {map:?} with another one")
        });
        if let Some(states) = state.tables().get(RECOUNTS, &map) {
            violations.require_eq(
                format_args!("state under which file {ino} is being recounted"),
                states.current(),
                extent::state_of(state, *ino, inode),
            );
        }
        let extents = extents.remove(&map).unwrap_or_default();
        check_file(*ino, inode, &extents, violations);
    }
    violations.require(extents.is_empty(), || {
        format!("no file has the extents {extents:?}")
    });
}

/// The extents of an inode are disjoint, merged, within its size, and match its totals.
pub(super) fn check_file(
    ino: InodeId,
    inode: &Inode,
    extents: &[FileExtent],
    violations: &mut Violations,
) {
    let Some(file) = inode.content() else {
        violations.require(extents.is_empty(), || {
            format!("inode {ino} has extents, but is not a regular file")
        });
        return;
    };
    violations.require(file.size <= FILE_SIZE_MAX && file.data_version > 0, || {
        format!("file {ino}: invalid size or data version in {file:?}")
    });
    violations.require(
        extents.is_sorted_by(|a, b| a.end() <= b.offset && !a.is_continued_by(*b)),
        || format!("file {ino}: overlapping or unmerged extents in {extents:?}"),
    );
    violations.require(
        extents.iter().all(|extent| extent.end() <= file.size),
        || format!("file {ino}: an extent ends after the size {}", file.size),
    );
    let bytes = extents.iter().map(|extent| u64::from(extent.length)).sum();
    violations.require_eq(
        format_args!("extents, allocated bytes and allocated blocks of {ino}"),
        (file.extents, file.allocated_bytes, file.allocated_blocks),
        (extents.len() as u64, bytes, count_blocks(extents)),
    );
}

/// Counts the blocks that sorted extents overlap.
fn count_blocks(extents: &[FileExtent]) -> u64 {
    let mut blocks = 0;
    let mut counted_end = 0;
    for extent in extents {
        let end = extent.end().div_ceil(FILE_BLOCK_BYTES);
        blocks += end.saturating_sub(counted_end.max(extent.offset / FILE_BLOCK_BYTES));
        counted_end = end;
    }
    blocks
}

/// The references to one chunk.
#[derive(PartialEq, Debug, Default)]
struct ChunkReferences {
    /// Indexed by [`LinkState`].
    extents: [u32; 4],
    bytes: u64,
}

/// Reference counts match the extents, including those in the history, and every extent lies within
/// its chunk.
fn check_references(state: &CoreState, violations: &mut Violations) {
    let chunks: BTreeMap<_, _> = chunk::all_after(state.tables(), None).collect();
    let mut references: BTreeMap<ChunkId, ChunkReferences> = BTreeMap::new();
    for (extent, link_state) in extent::references(state) {
        let length = chunks.get(&extent.chunk).map_or(0, |chunk| chunk.length);
        violations.require(
            extent.length > 0 && extent.chunk_end() <= u64::from(length),
            || format!("{extent:?} is empty or not within a recorded chunk"),
        );
        let found = references.entry(extent.chunk).or_default();
        found.extents[link_state as usize] += 1;
        found.bytes += u64::from(extent.length);
    }
    for (id, chunk) in chunks {
        let is_needed = match chunk.held_until_s {
            Some(_) => chunk.refs() == 0,
            None => chunk.refs() > 0 || chunk.stripe.is_some(),
        };
        violations.require(is_needed, || {
            format!("chunk {id} must be referenced, held by a backup or in a stripe")
        });
        let recorded = ChunkReferences {
            extents: LinkState::ALL.map(|link_state| chunk.refs_from(link_state)),
            bytes: chunk.referenced_bytes(),
        };
        let found = references.remove(&id).unwrap_or_default();
        violations.require_eq(format_args!("references to chunk {id}"), recorded, found);
    }
}

/// Every inode without a name is a file or a directory, and is either a trash entry or garbage.
fn check_unlinked_inodes(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    let mut unlinked = Vec::new();
    let mut trees = 0;
    for (ino, inode) in &tree.inodes {
        let has_valid_epoch = match inode.unlinked_in {
            Some(epoch) => inode.nlink == 0 && epoch <= state.subvolumes().snapshot_epoch(),
            None => inode.nlink > 0,
        };
        violations.require(has_valid_epoch, || {
            let Inode {
                nlink, unlinked_in, ..
            } = inode;
            format!("inode {ino} has {nlink} names, and was unlinked in epoch {unlinked_in:?}")
        });
        if inode.nlink == 0 {
            unlinked.push(*ino);
            trees += u64::from(inode.is_directory());
            violations.require(inode.is_directory() || inode.content().is_some(), || {
                format!("inode {ino} has no name, but is neither a file nor a directory")
            });
        }
    }
    let trash: Vec<_> = state.tables().all(TRASH).map(|(id, _)| id).collect();
    let garbage: Vec<_> = state.tables().all(GARBAGE).collect();
    let totals = state.trash();
    violations.require_eq(
        format_args!("numbers of trash entries, garbage and removed trees"),
        [
            totals.trash_count(),
            totals.garbage_count(),
            totals.tree_count(),
        ],
        [trash.len() as u64, garbage.len() as u64, trees],
    );
    let mut listed = trash;
    listed.extend(garbage.iter().map(|(ino, _)| *ino));
    listed.sort();
    violations.require_eq(format_args!("unlinked inodes"), listed, unlinked);

    let by_age = garbage.iter().map(|(ino, entry)| (entry.unlinked_ns, *ino));
    violations.require_eq(
        format_args!("garbage by age"),
        garbage::by_age(state.tables(), Direction::Ascending).collect::<BTreeSet<_>>(),
        by_age.collect(),
    );
}

fn check_trash_indexes(state: &CoreState, tree: &CurrentTree, violations: &mut Violations) {
    let tables = state.tables();
    let mut by_age = BTreeSet::new();
    let mut by_path = BTreeSet::new();
    for (id, entry) in tables.all(TRASH) {
        let inode = tree.inodes.get(&id);
        by_age.extend(inode.map(|inode| (inode.subvolume, entry.at_ns, id)));
        by_path.insert(TrashCursor::of(id, &entry));
    }
    let recorded = tables.all(TRASH_BY_AGE).map(|(key, ())| key).collect();
    violations.require_eq(format_args!("trash by age"), recorded, by_age);
    let recorded = tables.all(TRASH_BY_PATH).map(|(key, ())| key).collect();
    violations.require_eq(format_args!("trash by path"), recorded, by_path);
}
