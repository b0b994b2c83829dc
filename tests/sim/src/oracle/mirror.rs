//! Checks that the target of the mirror shows a complete snapshot of its source.
//!
//! Both sides are in one cluster, so each check needs only one state of the metadata. That may be
//! the state of a deposed leader or of an old image.

use std::{collections::BTreeMap, ops::Range};

use dfs_fsm::{FileExtent, MetaState};
use dfs_types::{ChunkId, ChunkRef, ErrorCode, FileKind, InodeId, Timestamp};

/// The metadata that a mirror preserves. The change time and the link count follow each side's
/// trash.
#[derive(PartialEq, Eq, Debug)]
struct PreservedMetadata {
    kind: FileKind,
    size: u64,
    mode_and_owner: [u32; 3],
    times: [Timestamp; 3],
    /// The byte ranges that are not holes.
    data_ranges: Vec<Range<u64>>,
    /// The first path that was found for the inode.
    first_link: String,
}

struct TreeEntry {
    metadata: PreservedMetadata,
    extents: Vec<FileExtent>,
}

/// Everything below a directory, by path.
type Tree = BTreeMap<String, TreeEntry>;

/// What the target is doing, as far as that warrants another comparison.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TargetPhase {
    published_token: u64,
    /// Whether the working tree has part of a stream, which readers must not see.
    has_partial_stream: bool,
}

/// Compares the two sides once in each phase of the target.
#[derive(Default)]
pub(crate) struct MirrorOracle {
    checked: Option<TargetPhase>,
    chunks: BTreeMap<ChunkId, Vec<u8>>,
    comparisons: u64,
}

impl MirrorOracle {
    /// The number of comparisons with a snapshot that have covered every byte.
    pub(crate) fn comparisons(&self) -> u64 {
        self.comparisons
    }

    /// `read_chunks` returns the content of each chunk, unless a fault has destroyed its replicas.
    /// The error describes a violation.
    pub(crate) fn check(
        &mut self,
        state: &MetaState,
        read_chunks: impl FnOnce(&[ChunkRef]) -> Vec<Option<Vec<u8>>>,
    ) -> Result<(), String> {
        let mut sides = state.namespace().mirrored_subvolumes();
        let Some(target) =
            sides.find_map(|side| state.namespace().describe_mirror_target(side.root))
        else {
            return Ok(());
        };
        let transfer = target.target.and_then(|target| target.transfer);
        let phase = TargetPhase {
            published_token: target.published_token,
            has_partial_stream: transfer.is_some_and(|transfer| !transfer.cursor.is_empty()),
        };
        if self.checked.replace(phase) == Some(phase) {
            return Ok(());
        }
        let target_root = InodeId(target.root);
        let shown = read_tree(state, target_root)
            .map_err(|code| format!("the mirror cannot be read: {code}"))?;
        if phase.published_token == 0 {
            return match shown.keys().next() {
                Some(path) => Err(format!("the mirror shows {path} before its first snapshot")),
                None => Ok(()),
            };
        }
        // If the source has lost the snapshot and needs it, the mirror does not converge.
        let Some((root, snapshot)) = state
            .namespace()
            .mirrored_subvolumes()
            .filter(|side| side.root != target_root)
            .flat_map(|side| {
                state
                    .namespace()
                    .snapshots(side.id)
                    .map(move |found| (side.root, found))
            })
            .find(|(_, snapshot)| snapshot.token == phase.published_token)
        else {
            return Ok(());
        };
        let name = &snapshot.name;
        let expected = read_tree(state, root.in_snapshot(snapshot.id))
            .map_err(|code| format!("{name} cannot be read: {code}"))?;

        let entries = shown.values().chain(expected.values());
        let unread: BTreeMap<ChunkId, ChunkRef> = entries
            .flat_map(|entry| &entry.extents)
            .filter(|extent| !self.chunks.contains_key(&extent.chunk))
            .filter_map(|extent| Some((extent.chunk, state.chunks().chunk_ref(extent.chunk)?)))
            .collect();
        let unread: Vec<ChunkRef> = unread.into_values().collect();
        for (chunk, content) in unread.iter().zip(read_chunks(&unread)) {
            self.chunks.extend(content.map(|bytes| (chunk.id, bytes)));
        }
        self.compare(&shown, &expected)
            .map_err(|why| format!("the mirror differs from {name}: {why}"))
    }

    fn compare(&mut self, shown: &Tree, expected: &Tree) -> Result<(), String> {
        if let Some(path) = shown.keys().find(|path| !expected.contains_key(*path)) {
            return Err(format!("it also has {path}"));
        }
        let mut is_complete = true;
        for (path, original) in expected {
            let copy = shown.get(path).ok_or_else(|| format!("it lacks {path}"))?;
            if copy.metadata != original.metadata {
                return Err(format!(
                    "{path} has {:?} instead of {:?}",
                    copy.metadata, original.metadata
                ));
            }
            match self.content(copy).zip(self.content(original)) {
                Some((copy, original)) if copy == original => {}
                Some(_) => return Err(format!("{path} has other bytes")),
                None => is_complete = false,
            }
        }
        self.comparisons += u64::from(is_complete);
        Ok(())
    }

    /// The bytes of a file without its holes; `None` if one of its chunks could not be read.
    fn content(&self, entry: &TreeEntry) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        for extent in &entry.extents {
            let chunk = self.chunks.get(&extent.chunk)?;
            bytes.extend_from_slice(
                &chunk[extent.chunk_offset as usize..][..extent.length as usize],
            );
        }
        Some(bytes)
    }
}

/// Lists the directories as a client would.
fn read_tree(state: &MetaState, root: InodeId) -> Result<Tree, ErrorCode> {
    let mut tree = Tree::new();
    let mut first_links = BTreeMap::new();
    // Each directory with the name after which its listing continues.
    let mut pending = vec![(String::new(), root, Vec::new())];
    while let Some((dir_path, dir, after)) = pending.pop() {
        let page = state
            .namespace()
            .readdir(dir, &after, dfs_fsm::READDIR_MAX)?;
        if let Some(last) = page.entries.last().filter(|_| !page.end) {
            pending.push((dir_path.clone(), dir, last.name.clone()));
        }
        for entry in page.entries {
            let path = format!("{dir_path}/{}", entry.name.escape_ascii());
            let attr = entry.attr;
            if attr.kind == FileKind::Directory {
                pending.push((path.clone(), attr.ino, Vec::new()));
            }
            let extents: Vec<FileExtent> = state.namespace().extents(attr.ino, 0).collect();
            let first_link: &String = first_links.entry(attr.ino).or_insert_with(|| path.clone());
            let metadata = PreservedMetadata {
                kind: attr.kind,
                size: attr.size,
                mode_and_owner: [attr.mode, attr.uid, attr.gid],
                times: [attr.atime, attr.mtime, attr.btime],
                data_ranges: extents
                    .chunk_by(|before, after| before.end() == after.offset)
                    .map(|run| run[0].offset..run[run.len() - 1].end())
                    .collect(),
                first_link: first_link.clone(),
            };
            tree.insert(path, TreeEntry { metadata, extents });
        }
    }
    Ok(tree)
}
