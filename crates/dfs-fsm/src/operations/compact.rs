//! Compaction: repoints fragmented parts of a file to one new chunk that holds copies of the same
//! bytes. The leader has had the chunk written before it proposes the command.
//!
//! The file may have changed since the copy was planned, so each byte is repointed only if the file
//! still maps it to the place that it was copied from. Chunks are immutable, so the content stays
//! the same, the attributes do not change, and the caches of clients are not invalidated.

use dfs_proto::v1;
use dfs_types::{ChunkRef, InodeId, SubvolumeId, layout::FILE_SIZE_MAX};

use crate::{
    command::{ApplyResult, CommandReply, validation::required},
    core_state::CoreState,
    error::ApplyError,
    query::{
        extent::{self, state_of},
        replicas, replication, subvolume,
    },
    records::{FileContent, FileExtent, InodeKind, resolve_chunks},
    update::{
        editor::ContentEditor,
        inode_update::InodeUpdate,
        refcount::{self, RefcountChanges},
    },
};

pub(crate) fn compact(state: &mut CoreState, now_ns: i64, command: &v1::LogCompact) -> ApplyResult {
    let ino = InodeId(command.ino);
    let chunk = &ChunkRef::try_from(required(command.chunk.as_ref(), "chunk")?)?;
    let sources = &resolve_chunks(&command.source_chunk_ids, &command.sources)?;
    if !is_concatenation(chunk, sources) {
        let chunk = chunk.id;
        return Err(ApplyError::InvalidCompaction { ino, chunk });
    }
    let inode = InodeUpdate::load(state, ino).ok();
    let subvolume = match &inode {
        Some(inode) => subvolume::assigned(state, inode),
        None => SubvolumeId::NONE,
    };
    let write_quorum = replication::write_quorum_in(state, subvolume);
    replicas::validate_chunks(state, std::slice::from_ref(chunk), write_quorum)?;

    let written_ns = inherited_commit_time_ns(state, sources, subvolume).unwrap_or(now_ns);
    let mut changes = RefcountChanges::default();
    let mut bytes = 0;
    if let Some(mut inode) = inode
        && let Ok(content) = inode.file()
    {
        let parts = unchanged_parts(state, ino, &content, chunk, sources);
        let link_state = state_of(state, ino, &inode);
        let mut editor = ContentEditor::new(state, &inode, content, link_state);
        for part in parts {
            editor.overwrite(part);
            bytes += u64::from(part.length);
        }
        let (content, edited) = editor.finish();
        changes = edited;
        inode.kind = InodeKind::File(content);
        inode.store(state);
    }
    // If no extent was repointed, the new chunk has no reference, and this schedules its deletion.
    changes.upload(chunk, written_ns);
    refcount::apply(state, changes, subvolume);
    Ok(CommandReply::Compacted { bytes })
}

/// Returns the commit time of the youngest source chunk, if the compaction serves to bring the data
/// under the storage policy of `subvolume`. The new chunk inherits that time. With the current
/// time, cold data would return to the hot storage class, and wait to be erasure coded again.
fn inherited_commit_time_ns(
    state: &CoreState,
    sources: &[FileExtent],
    subvolume: SubvolumeId,
) -> Option<i64> {
    if !replication::lists_cloned_files(state) {
        return None;
    }
    let mut youngest_s = 0;
    for source in sources {
        let chunk = state.chunk(source.chunk)?;
        if !replication::fit(state, source.chunk, &chunk, subvolume).needs_copy() {
            return None;
        }
        youngest_s = youngest_s.max(chunk.written_s?);
    }
    Some(i64::from(youngest_s) * 1_000_000_000)
}

/// The slices of `chunk` whose sources the file still maps to the same place.
fn unchanged_parts(
    state: &CoreState,
    ino: InodeId,
    content: &FileContent,
    chunk: &ChunkRef,
    sources: &[FileExtent],
) -> Vec<FileExtent> {
    let mut parts = Vec::new();
    let mut chunk_offset = 0;
    for source in sources {
        let copy = FileExtent {
            chunk: chunk.id,
            chunk_offset,
            ..*source
        };
        chunk_offset += source.length;
        for current in extent::overlapping(state, ino, content, source.offset, source.end()) {
            let start = current.offset;
            let end = current.end();
            if current.clip(source.offset, source.end()) == source.clip(start, end) {
                parts.extend(copy.clip(start, end));
            }
        }
    }
    // Merge adjacent parts first. If they were written one by one, each write would merge with the
    // previous extent, and scan the tombstones that all earlier merges have left.
    parts.dedup_by(|next, merged| {
        let is_continued = merged.is_continued_by(*next);
        if is_continued {
            merged.length += next.length;
        }
        is_continued
    });
    parts
}

/// Whether `sources` are valid extents of other chunks, in ascending order and without overlaps,
/// whose lengths add up to that of `chunk`.
fn is_concatenation(chunk: &ChunkRef, sources: &[FileExtent]) -> bool {
    let are_valid = sources.iter().all(|source| {
        source.length > 0
            && source.end() <= FILE_SIZE_MAX
            && source.chunk_end() <= u64::from(u32::MAX)
            && source.chunk != chunk.id
    });
    let length: u64 = sources.iter().map(|source| u64::from(source.length)).sum();
    are_valid
        && sources.is_sorted_by(|a, b| a.end() <= b.offset)
        && length == u64::from(chunk.length)
}
