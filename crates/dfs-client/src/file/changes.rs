//! The uncommitted content changes of a file, as ordered range maps. The changes overlay the
//! *content below*: the committed content, with the changes of a commit in progress if there is
//! one. This module does no I/O and reads no clock.
//!
//! ```text
//!   write ──► buffered ──seal──► uploading ──► uploaded        hole        staged
//! ```
//!
//! Writes are appended to one buffer. *Sealing* turns the buffer into an immutable chunk that holds
//! only the bytes that have not been overwritten, in file order. A sequentially written buffer
//! already has that form and is not copied again. Once all bytes of a chunk have been overwritten
//! or truncated, the chunk is *unused* and is removed from the changes. A *staged* range is a
//! clone: its content is in a staging inode, an unnamed file from which the commit copies the
//! extents.
//!
//! The changes do not depend on the content below them, which other clients may modify. They are
//! equivalent to these edits, in order: truncate or replace, disjoint positional edits, extend,
//! append.

use std::{
    collections::{BTreeMap, btree_map},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use dfs_types::{
    ChunkRef, ChunkSlice, Extent, InodeId,
    commit::{Edit, FileCommit},
    layout::FILE_BLOCK_BYTES,
};

use crate::{
    base::{
        budget::{ClientMemory, WriteBuffer},
        range_map::{Lookup, Mapping, RangeMap},
    },
    data::write::CHUNK_OVERHEAD_BYTES,
};

/// Appended data has no file offset before the commit, because other clients may append too. The
/// range maps store it at positions from this value on, which is above the largest file offset.
const APPEND_BASE: u64 = 1 << 63;
/// Initial capacity of a buffer, in bytes. It quadruples up to the chunk size.
const BUFFER_BYTES_MIN: usize = 4 << 10;
/// Number of ranges at which a buffer is sealed even if it is not full.
const BUFFER_RANGES_MAX: usize = 8192;
/// Number of edits at which the changes must be committed. The edits are counted as in
/// `Changes::is_oversized`.
const EDITS_MAX: usize = 32 << 10;

/// The effect of the changes on the underlying content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BaseContent {
    Kept,
    /// The smallest size that the file was truncated to.
    Truncated(u64),
    Replaced,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Source {
    /// A key of [`Changes::chunks`].
    Chunk(u32),
    /// A staging inode.
    Staged(InodeId),
}

#[derive(Clone)]
pub(super) enum DirtyChunk {
    Uploading(Bytes),
    Uploaded(Arc<ChunkRef>),
}

/// A chunk of the changes.
struct MappedChunk {
    data: DirtyChunk,
    /// The number of its bytes that are part of the file. It is 0 only while the chunk is
    /// uploading.
    live_bytes: u64,
}

/// A chunk that the caller must upload and then report with [`Changes::chunk_uploaded`].
pub(super) struct SealedChunk {
    pub(super) index: u32,
    pub(super) data: Bytes,
}

/// Where the bytes at some file offset are. Each `u64` is the offset within the source.
pub(super) enum Location<'a> {
    Hole,
    Buffered(&'a [u8], u64),
    Uploading(&'a Bytes, u64),
    Stored(&'a Arc<ChunkRef>, u64),
    Staged(InodeId, u64),
    /// This layer does not know: the bytes are unchanged, or their extents are not cached.
    Unknown,
}

pub(super) struct Changes {
    memory: Arc<ClientMemory>,
    chunk_size: usize,
    base: BaseContent,
    /// Lower bound of the file size before appended data.
    min_size: u64,
    appended_bytes: u64,
    buffer: Option<WriteBuffer>,
    /// The ranges whose data is in `buffer`. No position is in more than one of `buffered`,
    /// `sealed` and `holes`.
    buffered: RangeMap<()>,
    sealed: RangeMap<Source>,
    holes: RangeMap<()>,
    /// The sealed chunks, by the index that each got when it was sealed.
    chunks: BTreeMap<u32, MappedChunk>,
    next_index: u32,
    /// Stored chunks of which no byte is part of the file.
    unused_chunks: Vec<ChunkRef>,
    uploads_in_flight: usize,
    /// Total length of the chunks in flight.
    uploading_bytes: u64,
    /// Number of ranges at which [`Self::is_oversized`] next counts the edits, which takes linear
    /// time.
    next_edit_count_at: usize,
}

impl Changes {
    pub(super) fn new(memory: Arc<ClientMemory>, chunk_size: u32) -> Self {
        Self {
            memory,
            chunk_size: chunk_size as usize,
            base: BaseContent::Kept,
            min_size: 0,
            appended_bytes: 0,
            buffer: None,
            buffered: RangeMap::default(),
            sealed: RangeMap::default(),
            holes: RangeMap::default(),
            chunks: BTreeMap::new(),
            next_index: 0,
            unused_chunks: Vec::new(),
            uploads_in_flight: 0,
            uploading_bytes: 0,
            next_edit_count_at: EDITS_MAX,
        }
    }

    /// Returns the file size, given the size of the content below.
    pub(super) fn size(&self, base_size: u64) -> u64 {
        self.size_before_appends(base_size) + self.appended_bytes
    }

    fn size_before_appends(&self, base_size: u64) -> u64 {
        let kept = match self.base {
            BaseContent::Kept => base_size,
            BaseContent::Truncated(size) => size,
            BaseContent::Replaced => 0,
        };
        kept.max(self.min_size)
    }

    /// Returns the file offset of the appended data, if there is any.
    pub(super) fn append_start(&self, base_size: u64) -> Option<u64> {
        (self.appended_bytes > 0).then(|| self.size_before_appends(base_size))
    }

    /// Returns how many leading bytes of the content below are still part of the file.
    fn kept_bytes(&self, base_size: u64) -> u64 {
        match self.base {
            BaseContent::Kept => base_size,
            BaseContent::Truncated(size) => size.min(base_size),
            BaseContent::Replaced => 0,
        }
    }

    /// Returns an upper bound of the bytes that are not holes.
    pub(super) fn allocated_bytes(&self, base_size: u64, base_allocated: u64) -> u64 {
        let kept = base_allocated.min(self.kept_bytes(base_size));
        kept.saturating_add(self.dirty_bytes())
            .min(self.size(base_size))
    }

    /// Returns an upper bound of the blocks that contain data.
    pub(super) fn allocated_blocks(&self, base_size: u64, base_blocks: u64) -> u64 {
        let kept = base_blocks.min(self.kept_bytes(base_size).div_ceil(FILE_BLOCK_BYTES));
        // The maps hold appended data at a block boundary, but it may start within a block.
        let misaligned = u64::from(self.appended_bytes > 0);
        let blocks = kept + self.buffered.blocks() + self.sealed.blocks() + misaligned;
        blocks.min(self.size(base_size).div_ceil(FILE_BLOCK_BYTES))
    }

    /// Returns the number of bytes of the file that are written or cloned by these changes.
    pub(super) fn dirty_bytes(&self) -> u64 {
        self.buffered.bytes() + self.sealed.bytes()
    }

    /// Returns whether the changes replace all of the content below.
    pub(super) fn replaces_content(&self) -> bool {
        self.base == BaseContent::Replaced
    }

    /// Returns the cluster space that the buffer and the chunks in flight are going to take, in
    /// bytes.
    pub(super) fn unstored_bytes(&self) -> u64 {
        let buffer = self.buffer.as_ref();
        let chunks = self.uploads_in_flight as u64 + u64::from(buffer.is_some());
        self.uploading_bytes
            + buffer.map_or(0, WriteBuffer::len) as u64
            + chunks * CHUNK_OVERHEAD_BYTES
    }

    pub(super) fn uploads_in_flight(&self) -> usize {
        self.uploads_in_flight
    }

    /// Returns whether `length` bytes can be written without allocating a larger buffer.
    pub(super) fn has_capacity_for(&self, length: usize) -> bool {
        let buffer = self.buffer.as_ref();
        buffer.is_some_and(|buffer| buffer.remaining() >= length)
    }

    /// Returns where the byte at `at` is, and how many bytes from `at` on are in the same place.
    /// `at` must be less than the file size.
    pub(super) fn locate(&self, at: u64, base_size: u64) -> (Location<'_>, u64) {
        let append_start = self.size_before_appends(base_size);
        let (position, mut length) = match at.checked_sub(append_start) {
            Some(offset) => (APPEND_BASE + offset, self.appended_bytes - offset),
            None => (at, append_start - at),
        };
        match self.buffered.get(position) {
            Lookup::Mapped(range) => {
                let buffer = self.buffer.as_ref().expect("buffered ranges have a buffer");
                return (
                    Location::Buffered(buffer.as_ref(), range.offset),
                    range.length,
                );
            }
            Lookup::Gap(gap) => length = length.min(gap),
        }
        match self.sealed.get(position) {
            Lookup::Mapped(range) => {
                let location = match *range.source {
                    Source::Staged(ino) => Location::Staged(ino, range.offset),
                    Source::Chunk(index) => match &self.chunks[&index].data {
                        DirtyChunk::Uploading(data) => Location::Uploading(data, range.offset),
                        DirtyChunk::Uploaded(chunk) => Location::Stored(chunk, range.offset),
                    },
                };
                return (location, range.length);
            }
            Lookup::Gap(gap) => length = length.min(gap),
        }
        match self.holes.get(position) {
            Lookup::Mapped(hole) => return (Location::Hole, length.min(hole.length)),
            Lookup::Gap(gap) => length = length.min(gap),
        }
        match self.kept_bytes(base_size).saturating_sub(at) {
            0 => (Location::Hole, length),
            kept => (Location::Unknown, length.min(kept)),
        }
    }

    /// Writes non-empty `data` at `offset`, and returns the chunks that this has filled.
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) -> Vec<SealedChunk> {
        self.min_size = self.min_size.max(offset + data.len() as u64);
        self.buffer_data(offset, data)
    }

    /// Like [`Self::write`], at the end of the file.
    pub(super) fn append(&mut self, data: &[u8]) -> Vec<SealedChunk> {
        if self.base == BaseContent::Replaced {
            // The commit replaces the whole content, so other clients cannot move the end of the
            // file, and the offset is already known.
            return self.write(self.min_size, data);
        }
        let position = APPEND_BASE + self.appended_bytes;
        self.appended_bytes += data.len() as u64;
        self.buffer_data(position, data)
    }

    /// Sets the size, which must not exceed [`Self::append_start`].
    pub(super) fn truncate(&mut self, size: u64) {
        self.truncate_own(size);
        self.base = match self.base {
            BaseContent::Kept => BaseContent::Truncated(size),
            BaseContent::Truncated(earlier) => BaseContent::Truncated(earlier.min(size)),
            BaseContent::Replaced => BaseContent::Replaced,
        };
    }

    /// Like [`Self::truncate`], for a new file, which has no content below. The commit gets no
    /// truncate edit. If another client creates the same file and commits data first, that data
    /// counts as written after the truncation, and is kept.
    pub(super) fn truncate_own(&mut self, size: u64) {
        self.clear(size..u64::MAX);
        self.appended_bytes = 0;
        self.min_size = size;
    }

    pub(super) fn extend(&mut self, size: u64) {
        self.min_size = self.min_size.max(size);
    }

    /// Empties the file, and makes the commit move the old content to the trash.
    pub(super) fn replace(&mut self) {
        self.truncate(0);
        self.base = BaseContent::Replaced;
    }

    pub(super) fn punch_hole(&mut self, range: Range<u64>) {
        self.clear(range.clone());
        if self.base != BaseContent::Replaced {
            let hole = Mapping {
                source: (),
                offset: range.start,
                length: range.end - range.start,
            };
            self.holes.insert(range.start, hole);
        }
    }

    /// Places the first `length` bytes of the inode `staging` at `offset`.
    pub(super) fn insert_staged(&mut self, offset: u64, staging: InodeId, length: u64) {
        self.clear(offset..offset + length);
        self.min_size = self.min_size.max(offset + length);
        let mapping = Mapping {
            source: Source::Staged(staging),
            offset: 0,
            length,
        };
        self.sealed.insert(offset, mapping);
    }

    fn clear(&mut self, range: Range<u64>) {
        self.buffered.remove(range.clone());
        self.holes.remove(range.clone());
        let mut emptied = Vec::new();
        self.sealed.remove_each(range, |removed| {
            if let Source::Chunk(index) = removed.source
                && let Some(chunk) = self.chunks.get_mut(&index)
            {
                chunk.live_bytes -= removed.length;
                emptied.extend((chunk.live_bytes == 0).then_some(index));
            }
        });
        for index in emptied {
            self.retire_if_unused(index);
        }
    }

    /// Moves a chunk to the unused ones if it is stored, and none of its bytes is part of the file.
    fn retire_if_unused(&mut self, index: u32) {
        if let btree_map::Entry::Occupied(entry) = self.chunks.entry(index)
            && entry.get().live_bytes == 0
            && let DirtyChunk::Uploaded(chunk) = &entry.get().data
        {
            self.unused_chunks.push(ChunkRef::clone(chunk));
            entry.remove();
        }
    }

    /// Removes and returns the stored chunks of which no byte is part of the file any more. The
    /// caller must have them deleted.
    pub(super) fn take_unused_chunks(&mut self) -> Vec<ChunkRef> {
        std::mem::take(&mut self.unused_chunks)
    }

    fn buffer_data(&mut self, mut position: u64, mut data: &[u8]) -> Vec<SealedChunk> {
        let mut filled = Vec::new();
        if let Lookup::Mapped(range) = self.buffered.get(position)
            && range.length >= data.len() as u64
            && let Some(buffer) = &mut self.buffer
        {
            buffer.overwrite(range.offset as usize, data);
            return filled;
        }
        self.clear(position..position + data.len() as u64);
        while !data.is_empty() {
            let used = self.buffer.as_ref().map_or(0, WriteBuffer::len);
            let (piece, rest) = data.split_at(data.len().min(self.chunk_size - used));
            self.buffer_with_capacity(used + piece.len()).append(piece);
            let mapping = Mapping {
                source: (),
                offset: used as u64,
                length: piece.len() as u64,
            };
            self.buffered.insert(position, mapping);
            position += piece.len() as u64;
            data = rest;

            let is_full = used + piece.len() == self.chunk_size;
            if is_full && self.buffered.bytes() <= self.chunk_size as u64 / 2 {
                self.pack();
            } else if is_full || self.buffered.len() >= BUFFER_RANGES_MAX {
                filled.extend(self.seal());
            }
        }
        filled
    }

    /// Returns the buffer, after growing it to hold at least `length` bytes.
    fn buffer_with_capacity(&mut self, length: usize) -> &mut WriteBuffer {
        let buffer = match self.buffer.take() {
            Some(buffer) if buffer.len() + buffer.remaining() >= length => buffer,
            smaller => {
                // A file that has filled a chunk will probably fill the next one too.
                let is_streaming = self.next_index > 0 && !self.memory.has_excess_open_buffers();
                let expected = if is_streaming {
                    self.chunk_size
                } else {
                    length
                };
                let mut buffer = self.allocate(expected);
                if let Some(smaller) = smaller {
                    buffer.append(smaller.as_ref());
                }
                buffer
            }
        };
        self.buffer.insert(buffer)
    }

    fn allocate(&self, length: usize) -> WriteBuffer {
        let mut capacity = BUFFER_BYTES_MIN;
        while capacity < length {
            capacity *= 4;
        }
        self.memory.allocate(capacity.min(self.chunk_size))
    }

    /// Rewrites the buffer so that it holds only live bytes, in file order.
    fn pack(&mut self) {
        let Some(buffer) = &self.buffer else { return };
        let is_packed = self.buffered.bytes() == buffer.len() as u64
            && self
                .buffered
                .iter()
                .map(|(_, range)| range.offset)
                .is_sorted();
        if is_packed {
            return;
        }
        let mut packed = self.allocate(self.buffered.bytes() as usize);
        let mut ranges = RangeMap::default();
        for (start, range) in self.buffered.iter() {
            let moved = Mapping {
                offset: packed.len() as u64,
                ..range.clone()
            };
            ranges.insert(start, moved);
            packed.append(&buffer.as_ref()[range.offset as usize..][..range.length as usize]);
        }
        self.buffer = Some(packed);
        self.buffered = ranges;
    }

    /// Turns the buffered data into a chunk. Returns `None` if there is none.
    pub(super) fn seal(&mut self) -> Option<SealedChunk> {
        self.pack();
        let data = self.buffer.take().filter(|buffer| buffer.len() > 0)?.seal();
        let index = self.next_index;
        self.next_index = index
            .checked_add(1)
            .expect("a commit has fewer than 2^32 chunks");
        for (start, range) in std::mem::take(&mut self.buffered).iter() {
            let mapping = Mapping {
                source: Source::Chunk(index),
                offset: range.offset,
                length: range.length,
            };
            self.sealed.insert(start, mapping);
        }
        let chunk = MappedChunk {
            data: DirtyChunk::Uploading(data.clone()),
            live_bytes: data.len() as u64,
        };
        self.chunks.insert(index, chunk);
        self.uploads_in_flight += 1;
        self.uploading_bytes += data.len() as u64;
        Some(SealedChunk { index, data })
    }

    pub(super) fn chunk_uploaded(&mut self, index: u32, chunk: ChunkRef) {
        self.uploading_bytes -= u64::from(chunk.length);
        self.uploads_in_flight -= 1;
        let mapped = self.chunks.get_mut(&index);
        mapped.expect("a chunk stays while it is uploading").data =
            DirtyChunk::Uploaded(Arc::new(chunk));
        self.retire_if_unused(index);
    }

    /// Returns a function from the index of a chunk to its position among [`Self::chunks`].
    fn chunk_positions(&self) -> impl Fn(u32) -> usize + use<> {
        let indexes: Vec<u32> = self.chunks.keys().copied().collect();
        move |index| indexes.partition_point(|earlier| *earlier < index)
    }

    /// Extracts the data of a failed file, so that it can be saved to the trash.
    ///
    /// `ranges` maps the file's data in the layers below to chunk indexes, or to `None` where the
    /// data is in no uncommitted chunk, as for committed or cloned ranges. This method applies the
    /// changes to `ranges`, and removes and returns the chunks of this layer, which get the indexes
    /// from `first_index` on. Afterwards the changes can no longer be read or committed.
    pub(super) fn take_data(
        &mut self,
        base_size: u64,
        first_index: usize,
        ranges: &mut RangeMap<Option<usize>>,
    ) -> Vec<DirtyChunk> {
        self.seal();
        ranges.remove(self.kept_bytes(base_size)..u64::MAX);
        for (start, hole) in self.holes.iter() {
            ranges.remove(start..start + hole.length);
        }
        let append_start = self.size_before_appends(base_size);
        let position_of = self.chunk_positions();
        for (position, range) in self.sealed.iter() {
            let appended = position.checked_sub(APPEND_BASE);
            let start = appended.map_or(position, |offset| append_start + offset);
            let source = match range.source {
                Source::Chunk(index) => Some(first_index + position_of(index)),
                Source::Staged(_) => None,
            };
            let mapping = Mapping {
                source,
                offset: range.offset,
                length: range.length,
            };
            ranges.insert(start, mapping);
        }
        let chunks = std::mem::take(&mut self.chunks).into_values();
        chunks.map(|chunk| chunk.data).collect()
    }

    /// Returns whether the changes have so many edits that they must be committed now. A very large
    /// commit first collects its writes in a staging inode. The final request then still needs one
    /// edit per run of adjacent writes, or a single edit if the content is replaced, so the edits
    /// are counted that way.
    pub(super) fn is_oversized(&mut self) -> bool {
        let ranges = self.sealed.len() + self.holes.len();
        if ranges < self.next_edit_count_at {
            return false;
        }
        let mut edits = self.holes.len();
        let mut run_end = None;
        for (start, range) in self.sealed.iter() {
            let is_write = matches!(range.source, Source::Chunk(_)) && start < APPEND_BASE;
            let is_merged = self.base == BaseContent::Replaced || run_end == Some(start);
            edits += usize::from(!(is_write && is_merged));
            run_end = is_write.then_some(start + range.length);
        }
        if edits >= EDITS_MAX {
            return true;
        }
        self.next_edit_count_at = ranges + EDITS_MAX / 4;
        false
    }

    /// Returns an upper bound of the number of extents that the commit adds, unless it has clones.
    pub(super) fn extents_max(&self) -> Option<usize> {
        let has_clones = self
            .sealed
            .iter()
            .any(|(_, range)| matches!(range.source, Source::Staged(_)));
        (!has_clones).then(|| self.buffered.len() + self.sealed.len() + self.holes.len())
    }

    /// Returns the commit of these changes. The buffer must be sealed and all chunks uploaded.
    ///
    /// Unused chunks that `take_unused_chunks` has not returned are listed too, because the cluster
    /// deletes the chunks that a commit lists and no edit uses.
    pub(super) fn to_commit(&self, ino: InodeId) -> FileCommit {
        assert!(self.buffer.is_none(), "the buffer is sealed");
        let mut commit = FileCommit::new(ino);
        for chunk in self.chunks.values() {
            match &chunk.data {
                DirtyChunk::Uploaded(chunk) => commit.chunks.push(ChunkRef::clone(chunk)),
                DirtyChunk::Uploading(_) => unreachable!("all chunks are uploaded"),
            }
        }
        commit.chunks.extend_from_slice(&self.unused_chunks);
        let position_of = self.chunk_positions();
        // The size that the edits so far guarantee.
        let mut size = 0;
        match self.base {
            BaseContent::Kept => {}
            BaseContent::Truncated(truncated) => {
                size = truncated;
                commit.edits.push(Edit::Truncate { size });
            }
            BaseContent::Replaced => commit.replace = true,
        }
        for (offset, hole) in self.holes.iter() {
            let length = hole.length;
            commit.edits.push(Edit::PunchHole { offset, length });
        }
        let mut appends = Vec::new();
        for (offset, range) in self.sealed.iter() {
            let edit = match range.source {
                Source::Staged(source) => Edit::Copy {
                    source,
                    source_offset: range.offset,
                    offset,
                    length: range.length,
                },
                Source::Chunk(index) => {
                    let data = ChunkSlice {
                        chunk: position_of(index) as u32,
                        offset: range.offset as u32,
                        length: range.length as u32,
                    };
                    if offset >= APPEND_BASE {
                        appends.push(Edit::Append(data));
                        continue;
                    }
                    Edit::Write(Extent { offset, data })
                }
            };
            commit.edits.push(edit);
            size = size.max(offset + range.length);
        }
        if self.min_size > size {
            let size = self.min_size;
            commit.edits.push(Edit::Extend { size });
        }
        commit.edits.append(&mut appends);
        commit
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use dfs_types::{ChunkId, credential::Capability};
    use proptest::prelude::*;

    use super::*;

    const CHUNK_SIZE: u32 = 32;
    const STAGING: InodeId = InodeId(9);
    const STAGED: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz0123456789";

    /// Changes, with the data of their chunks.
    struct Fixture {
        changes: Changes,
        chunks: Vec<Vec<u8>>,
        uploading: Vec<u32>,
    }

    impl Fixture {
        fn new(chunk_size: u32) -> Self {
            Self {
                changes: Changes::new(ClientMemory::new(1 << 30, 0), chunk_size),
                chunks: Vec::new(),
                uploading: Vec::new(),
            }
        }

        fn start_uploads(&mut self, sealed: impl IntoIterator<Item = SealedChunk>) {
            for chunk in sealed {
                assert!((1..=self.changes.chunk_size).contains(&chunk.data.len()));
                self.chunks.push(chunk.data.to_vec());
                self.uploading.push(chunk.index);
            }
        }

        fn write(&mut self, offset: usize, data: &[u8]) {
            let sealed = self.changes.write(offset as u64, data);
            self.start_uploads(sealed);
        }

        fn seal(&mut self) {
            let sealed = self.changes.seal();
            self.start_uploads(sealed);
        }

        fn finish_uploads(&mut self) {
            for index in self.uploading.drain(..) {
                let mut id = [0; ChunkId::LEN];
                id[..4].copy_from_slice(&index.to_le_bytes());
                let chunk = ChunkRef {
                    id: ChunkId(id),
                    length: self.chunks[index as usize].len() as u32,
                    sha256: [0; 32],
                    replicas: Default::default(),
                    capability: Capability::NONE,
                };
                self.changes.chunk_uploaded(index, chunk);
            }
        }

        fn read(&self, base: &[u8]) -> Vec<u8> {
            let mut content = Vec::new();
            while (content.len() as u64) < self.changes.size(base.len() as u64) {
                let at = content.len() as u64;
                let (location, length) = self.changes.locate(at, base.len() as u64);
                let zeros = vec![0; length as usize];
                let (source, offset): (&[u8], u64) = match location {
                    Location::Hole => (&zeros, 0),
                    Location::Buffered(buffer, offset) => (buffer, offset),
                    Location::Uploading(data, offset) => (data, offset),
                    Location::Stored(chunk, offset) => (self.data_of(chunk), offset),
                    Location::Staged(_, offset) => (STAGED, offset),
                    Location::Unknown => (base, at),
                };
                content.extend_from_slice(&source[offset as usize..][..length as usize]);
            }
            content
        }

        /// Commits on top of `base`, and returns the resulting content.
        fn commit(&mut self, base: &[u8]) -> Vec<u8> {
            self.seal();
            self.finish_uploads();
            let commit = self.changes.to_commit(InodeId(2));
            let mut content = if commit.replace {
                vec![]
            } else {
                base.to_vec()
            };
            for edit in commit.edits {
                match edit {
                    Edit::Write(extent) => {
                        overwrite(
                            &mut content,
                            extent.offset as usize,
                            self.slice(&commit.chunks, extent.data),
                        );
                    }
                    Edit::Append(data) => {
                        content.extend_from_slice(self.slice(&commit.chunks, data))
                    }
                    Edit::Truncate { size } => content.resize(size as usize, 0),
                    Edit::Extend { size } => overwrite(&mut content, size as usize, &[]),
                    Edit::PunchHole { offset, length } => {
                        let hole = content.iter_mut().skip(offset as usize);
                        hole.take(length as usize).for_each(|byte| *byte = 0);
                    }
                    Edit::Copy {
                        source_offset,
                        offset,
                        length,
                        ..
                    } => {
                        let data = &STAGED[source_offset as usize..][..length as usize];
                        overwrite(&mut content, offset as usize, data);
                    }
                }
            }
            content
        }

        fn data_of(&self, chunk: &ChunkRef) -> &[u8] {
            let index = u32::from_le_bytes(chunk.id.0[..4].try_into().expect("4 bytes"));
            &self.chunks[index as usize]
        }

        fn slice(&self, chunks: &[ChunkRef], data: ChunkSlice) -> &[u8] {
            &self.data_of(&chunks[data.chunk as usize])[data.offset as usize..]
                [..data.length as usize]
        }
    }

    fn overwrite(content: &mut Vec<u8>, offset: usize, data: &[u8]) {
        content.resize(content.len().max(offset + data.len()), 0);
        content[offset..offset + data.len()].copy_from_slice(data);
    }

    proptest! {
        #[test]
        fn reads_and_commit_match_a_byte_array(
            base in prop::collection::vec(1..=255_u8, 0..120),
            other_base in prop::collection::vec(1..=255_u8, 0..120),
            steps in prop::collection::vec(
                (0..20, 0..120_usize, prop::collection::vec(1..=255_u8, 1..45)),
                0..40,
            ),
        ) {
            let mut file = Fixture::new(CHUNK_SIZE);
            let mut model = base.clone();
            for (kind, offset, data) in steps {
                let end = offset + data.len();
                let append_start = file.changes.append_start(base.len() as u64);
                let reaches_appends = append_start.is_some_and(|start| end as u64 > start);
                match kind {
                    0 | 1 => {
                        let sealed = file.changes.append(&data);
                        file.start_uploads(sealed);
                        model.extend_from_slice(&data);
                    }
                    2 => file.seal(),
                    3 => file.finish_uploads(),
                    4 if offset < 30 => {
                        file.changes.replace();
                        model.clear();
                    }
                    _ if reaches_appends => {}
                    5 => {
                        file.changes.truncate(end as u64);
                        model.resize(end, 0);
                    }
                    6 => {
                        file.changes.extend(end as u64);
                        overwrite(&mut model, end, &[]);
                    }
                    7 | 8 if end <= model.len() => {
                        file.changes.punch_hole(offset as u64..end as u64);
                        model[offset..end].fill(0);
                    }
                    9 => {
                        file.changes.insert_staged(offset as u64, STAGING, data.len() as u64);
                        overwrite(&mut model, offset, &STAGED[..data.len()]);
                    }
                    _ => {
                        file.write(offset, &data);
                        overwrite(&mut model, offset, &data);
                    }
                }
                prop_assert_eq!(&file.read(&base), &model);
            }
            let allocated = file.changes.allocated_bytes(base.len() as u64, base.len() as u64);
            prop_assert!(allocated >= model.iter().filter(|byte| **byte != 0).count() as u64);
            prop_assert_eq!(file.commit(&base), model);
            // Each chunk is either unused or referred to by the commit.
            let unused = file.changes.take_unused_chunks();
            let commit = file.changes.to_commit(InodeId(2));
            let used: BTreeSet<_> = commit.edits.iter().filter_map(|edit| match edit {
                Edit::Write(Extent { data, .. }) | Edit::Append(data) => Some(data.chunk),
                _ => None,
            }).collect();
            prop_assert_eq!(used.len(), commit.chunks.len());
            prop_assert_eq!(used.len() + unused.len(), file.chunks.len());
            // Readers also see what the commit would produce after another client's commit.
            prop_assert_eq!(file.read(&other_base), file.commit(&other_base));
        }
    }

    #[test]
    fn chunk_holds_only_live_bytes_in_file_order() {
        let mut file = Fixture::new(CHUNK_SIZE);
        file.write(100, b"xxxx");
        file.write(10, b"ab");
        file.write(99, b"cdef");
        file.changes.truncate(103);
        file.seal();
        assert_eq!(file.chunks, [b"abcdef"]);
    }

    #[test]
    fn taken_data_of_two_layers_is_what_a_reader_sees() {
        let mut lower = Fixture::new(CHUNK_SIZE);
        lower.write(2, b"abcdef");
        lower.changes.append(b"ghij");
        let mut upper = Fixture::new(CHUNK_SIZE);
        upper.changes.truncate(12);
        upper.changes.punch_hole(3..4);
        upper.write(5, b"XY");
        upper.changes.append(b"Z");

        let mut ranges = RangeMap::default();
        let mut chunks = lower.changes.take_data(10, 0, &mut ranges);
        chunks.extend(upper.changes.take_data(14, chunks.len(), &mut ranges));
        let mut content = Vec::new();
        for (start, range) in ranges.iter() {
            let DirtyChunk::Uploading(data) = &chunks[range.source.expect("is at hand")] else {
                panic!("nothing was uploaded");
            };
            let bytes = &data[range.offset as usize..][..range.length as usize];
            overwrite(&mut content, start as usize, bytes);
        }
        assert_eq!(content, b"\0\0a\0cXYf\0\0ghZ");
    }

    #[test]
    fn overlapping_rewrites_upload_nothing() {
        let mut file = Fixture::new(CHUNK_SIZE);
        for round in 0..100 {
            file.write(round % 2, b"abcdefgh");
            file.write(4, b"ijklmnop");
        }
        assert!(file.chunks.is_empty());
    }

    #[test]
    fn tiny_sequential_writes_need_one_small_buffer_and_one_edit() {
        let mut file = Fixture::new(4 << 20);
        for offset in 0..4096 {
            file.write(offset, b"x");
        }
        assert_eq!(file.changes.memory.usage().1, 4096);
        file.commit(&[]);
        assert_eq!(file.changes.to_commit(InodeId(2)).edits.len(), 1);
    }

    #[test]
    fn only_disjoint_ranges_over_kept_content_become_oversized() {
        for (base, stride, expected) in [
            (BaseContent::Kept, 2, true),
            (BaseContent::Kept, 1, false),
            (BaseContent::Replaced, 2, false),
        ] {
            let mut file = Fixture::new(1);
            file.changes.base = base;
            for index in 0..EDITS_MAX {
                file.write(index * stride, b"x");
            }
            assert_eq!(file.changes.is_oversized(), expected, "{base:?}, {stride}");
        }
    }
}
