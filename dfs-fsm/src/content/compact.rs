//! Compaction: repoints parts of a file to a chunk that holds copies of the same bytes.
//!
//! The file may have changed since the copy was planned, so each byte is repointed only if the file
//! still maps it to the place that it was copied from. Chunks are immutable, so the content stays
//! the same, and neither the attributes change nor are caches invalidated.

use dfs_common::{ChunkRef, InodeId, layout::FILE_SIZE_MAX};

use crate::{
    command::{ApplyResult, CommandReply, FileExtent},
    content::editor::ContentEditor,
    error::ApplyError,
    state::MetaState,
};

impl MetaState {
    pub(crate) fn compact(
        &mut self,
        ino: InodeId,
        chunk: &ChunkRef,
        sources: &[FileExtent],
    ) -> ApplyResult {
        if !is_concatenation(chunk, sources) {
            let chunk = chunk.id;
            return Err(ApplyError::InvalidCompaction { ino, chunk });
        }
        let chunks = std::slice::from_ref(chunk);
        self.validate_chunks(chunks, self.settings.write_quorum)?;
        let Ok(original) = self.file(ino) else {
            // Deletes the chunk, unless something references it.
            self.record_chunk(chunk);
            self.change_chunk(chunk.id, |_| Some(()));
            return Ok(CommandReply::Compacted { bytes: 0 });
        };

        let mut editor = ContentEditor::new(original.clone());
        let mut bytes = 0;
        let mut chunk_offset = 0;
        for source in sources {
            let copy = FileExtent {
                chunk: chunk.id,
                chunk_offset,
                ..*source
            };
            chunk_offset += source.length;
            for current in original.extents.overlapping(source.offset, source.end()) {
                let start = current.offset;
                let end = current.end();
                let is_unchanged =
                    current.clip(source.offset, source.end()) == source.clip(start, end);
                if is_unchanged && let Some(part) = copy.clip(start, end) {
                    editor.overwrite(part);
                    bytes += u64::from(part.length);
                }
            }
        }
        let (content, changes) = editor.finish();
        self.install_content(ino, content, chunks, changes);
        Ok(CommandReply::Compacted { bytes })
    }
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
