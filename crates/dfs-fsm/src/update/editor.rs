//! Edits the extents of a file and collects the resulting reference count changes.
//!
//! The editor changes only the tables and allocates ids, so the caller can roll back a failed
//! commit. Each operation costs O(log n) per extent that it changes.
//!
//! The extents of a file are disjoint, merged and within its size, and [`FileContent`] has their
//! totals. `test_support::check` verifies this by reading all extents. The assertions here cover
//! only what needs no further read of the tables.

use std::ops::Range;

use dfs_types::{
    InodeId,
    layout::{FILE_BLOCK_BYTES, FILE_SIZE_MAX},
};

use super::{
    inode_update::InodeUpdate,
    refcount::RefcountChanges,
    versioned::{self, OldVersion},
};
use crate::{
    core_state::CoreState,
    error::{ApplyError, InvalidEdit},
    query::{extent, inode},
    records::{
        EXTENTS, ExtentMapId, FileContent, FileExtent, HistoryScope, LinkState, ReferenceStates,
    },
};

/// The content of one file while a command changes it.
pub(crate) struct ContentEditor<'a> {
    state: &'a mut CoreState,
    ino: InodeId,
    scope: HistoryScope,
    states: ReferenceStates,
    content: FileContent,
    changes: RefcountChanges,
}

impl<'a> ContentEditor<'a> {
    /// `content` is the content of `inode`, and `link_state` says whether that inode has a name, is
    /// in the trash, or is garbage.
    pub(crate) fn new(
        state: &'a mut CoreState,
        inode: &InodeUpdate,
        content: FileContent,
        link_state: LinkState,
    ) -> Self {
        let states = ReferenceStates::load(state.tables(), content.map(), link_state);
        Self {
            state,
            ino: inode.ino(),
            scope: inode.history_scope(),
            states,
            content,
            changes: RefcountChanges::of_file(inode.ino()),
        }
    }

    /// Returns the new summary of the content, and the changes of the references.
    pub(crate) fn finish(self) -> (FileContent, RefcountChanges) {
        let content = self.content;
        debug_assert!(
            content.extents <= content.allocated_bytes
                && content.allocated_bytes <= content.size
                && (content.extents == 0) == (content.allocated_bytes == 0),
            "the totals of file {} must describe disjoint extents within its size: {content:?}",
            self.ino
        );
        (content, self.changes)
    }

    pub(crate) fn size(&self) -> u64 {
        self.content.size
    }

    /// Empties the file.
    pub(crate) fn clear(&mut self) {
        self.punch_hole(0, u64::MAX);
        self.content.size = 0;
    }

    /// Cuts off the last `count` extents, or all if there are fewer.
    pub(crate) fn drop_last(&mut self, count: usize) {
        let size = if self.content.extents <= count as u64 {
            0
        } else {
            let last_kept = extent::from_end(self.state.tables(), &self.content).nth(count);
            last_kept.map_or(0, FileExtent::end)
        };
        self.punch_hole(size, u64::MAX);
        self.content.size = size;
    }

    /// Maps a range to a slice of a chunk, and extends the file if necessary.
    pub(crate) fn write(&mut self, extent: FileExtent) -> Result<(), InvalidEdit> {
        check_size(extent.end())?;
        self.overwrite(extent);
        Ok(())
    }

    /// Like [`ContentEditor::write`], for a range that is known to be valid.
    pub(crate) fn overwrite(&mut self, extent: FileExtent) {
        self.punch_hole(extent.offset, extent.end());
        self.fill_hole(extent);
    }

    pub(crate) fn truncate(&mut self, size: u64) -> Result<(), InvalidEdit> {
        check_size(size)?;
        self.punch_hole(size, u64::MAX);
        self.content.size = size;
        Ok(())
    }

    /// Sets the size unless the file is already larger.
    pub(crate) fn extend(&mut self, size: u64) -> Result<(), InvalidEdit> {
        check_size(size)?;
        self.content.size = self.content.size.max(size);
        Ok(())
    }

    /// Unmaps `start..end`.
    pub(crate) fn punch_hole(&mut self, start: u64, end: u64) {
        let mut blocks = BlockSpan::default();
        for extent in self.overlapping(start, end) {
            self.remove(extent);
            blocks.add(extent.offset.max(start)..extent.end().min(end));
            let remainders = [extent.clip(0, start), extent.clip(end, u64::MAX)];
            for remainder in remainders.into_iter().flatten() {
                self.insert(remainder);
            }
        }
        self.content.allocated_blocks -= self.count_empty(&blocks);
    }

    /// Clones up to `length` bytes of `source`, beginning at `start`, into this file at `offset`.
    /// The range stops at the end of the source.
    pub(crate) fn copy(
        &mut self,
        source: &CopySource<'_>,
        start: u64,
        length: u64,
        offset: u64,
    ) -> Result<(), InvalidEdit> {
        let end = start.saturating_add(length).min(source.content.size);
        if start >= end {
            return Ok(());
        }
        let target_end = offset.saturating_add(end - start);
        check_size(target_end)?;
        self.content.clone_source = source.origin;
        self.punch_hole(offset, target_end);
        let extents = extent::overlapping(source.state, source.ino, &source.content, start, end);
        for whole in extents {
            let Some(extent) = whole.clip(start, end) else {
                continue;
            };
            self.changes.note_clone(source.ino, whole);
            self.fill_hole(FileExtent {
                offset: offset + (extent.offset - start),
                ..extent
            });
        }
        self.extend(target_end)
    }

    /// The iterator is not affected by later edits.
    fn overlapping(&self, start: u64, end: u64) -> Box<dyn Iterator<Item = FileExtent> + Send> {
        extent::overlapping(self.state, self.ino, &self.content, start, end)
    }

    /// Maps an unmapped range, and merges the extent with neighbors that continue it.
    fn fill_hole(&mut self, mut extent: FileExtent) {
        let mut blocks = BlockSpan::default();
        blocks.add(extent.offset..extent.end());
        self.content.allocated_blocks += self.count_empty(&blocks);
        // A merged extent still lies within one chunk, so its length cannot overflow.
        for neighbor in self.overlapping(extent.offset.saturating_sub(1), extent.end() + 1) {
            if neighbor.is_continued_by(extent) {
                self.remove(neighbor);
                extent = FileExtent {
                    length: neighbor.length + extent.length,
                    ..neighbor
                };
            } else if extent.is_continued_by(neighbor) {
                self.remove(neighbor);
                extent.length += neighbor.length;
            }
        }
        self.insert(extent);
    }

    /// Counts the blocks that contain no data, among the blocks that an unmapped range overlaps.
    /// Only the first and the last block can have data outside of the range, so only these are
    /// searched. Searching once for every removed extent would take quadratic time, because each
    /// search would pass over the tombstones of the extents removed before it.
    fn count_empty(&self, blocks: &BlockSpan) -> u64 {
        let with_data = blocks.edges().filter(|block| {
            let start = block * FILE_BLOCK_BYTES;
            let mut extents = self.overlapping(start, start + FILE_BLOCK_BYTES);
            extents.next().is_some()
        });
        blocks.count() - with_data.count() as u64
    }

    fn insert(&mut self, extent: FileExtent) {
        debug_assert!(extent.length > 0, "an extent must not be empty");
        if self.content.map() == ExtentMapId::NONE {
            self.content.map_id = self.state.namespace_mut().allocate_extent_map().0;
        }
        // The key is vacant, so there is no old version to preserve for snapshots.
        let key = (self.content.map(), extent.offset);
        versioned::put(
            self.state,
            EXTENTS,
            HistoryScope::NONE,
            &key,
            &extent.data(),
        );
        self.changes.add(extent, self.states.at(extent.offset));
        self.content.size = self.content.size.max(extent.end());
        self.content.extents += 1;
        self.content.allocated_bytes += u64::from(extent.length);
    }

    fn remove(&mut self, extent: FileExtent) {
        let key = (self.content.map(), extent.offset);
        if versioned::delete(self.state, EXTENTS, self.scope, &key) == OldVersion::Preserved {
            self.changes.add(extent, LinkState::Snapshot);
        }
        self.changes.remove(extent, self.states.at(extent.offset));
        self.content.extents -= 1;
        self.content.allocated_bytes -= u64::from(extent.length);
    }
}

/// The blocks of [`FILE_BLOCK_BYTES`] that a sequence of ascending byte ranges overlaps.
#[derive(Default)]
struct BlockSpan {
    count: u64,
    /// The first block, if it is overlapped only in part.
    partial_first: Option<u64>,
    /// The end of the last range, in bytes.
    end: u64,
}

impl BlockSpan {
    fn add(&mut self, bytes: Range<u64>) {
        debug_assert!(
            self.end <= bytes.start,
            "the extents of a file must be ascending and disjoint"
        );
        let first = bytes.start / FILE_BLOCK_BYTES;
        if self.count == 0 && !bytes.start.is_multiple_of(FILE_BLOCK_BYTES) {
            self.partial_first = Some(first);
        }
        let counted_end = self.end.div_ceil(FILE_BLOCK_BYTES);
        self.count += bytes.end.div_ceil(FILE_BLOCK_BYTES) - first.max(counted_end);
        self.end = bytes.end;
    }

    fn count(&self) -> u64 {
        self.count
    }

    /// The first and the last block, if the ranges cover them only in part. No block is returned
    /// twice.
    fn edges(&self) -> impl Iterator<Item = u64> {
        let partial_last = (!self.end.is_multiple_of(FILE_BLOCK_BYTES))
            .then_some(self.end / FILE_BLOCK_BYTES)
            .filter(|last| Some(*last) != self.partial_first);
        self.partial_first.into_iter().chain(partial_last)
    }
}

/// A file to clone from, in the state before the edits.
pub(crate) struct CopySource<'a> {
    state: &'a CoreState,
    ino: InodeId,
    content: FileContent,
    /// The value for [`FileContent::clone_source`].
    origin: u64,
}

impl<'a> CopySource<'a> {
    /// # Errors
    /// The inode does not exist or is not a regular file.
    pub(crate) fn load(state: &'a CoreState, ino: InodeId) -> Result<Self, ApplyError> {
        let inode = inode::require(state, ino)?;
        let content = inode.file().map_err(|code| ApplyError::inode(code, ino))?;
        let mut source = Self::of_content(state, ino, content);
        // An inode without a name, such as a staging file, is useless as a recorded clone source,
        // because no snapshot shows it. Keep the source from which that inode was cloned.
        if inode.nlink > 0 {
            source.origin = ino.original().0;
        }
        Ok(source)
    }

    /// The file that is being edited, which need not be stored yet.
    pub(crate) fn of_content(state: &'a CoreState, ino: InodeId, content: FileContent) -> Self {
        Self {
            state,
            ino,
            content,
            origin: content.clone_source,
        }
    }
}

fn check_size(size: u64) -> Result<(), InvalidEdit> {
    if size > FILE_SIZE_MAX {
        return Err(InvalidEdit::FileTooLarge);
    }
    Ok(())
}
