//! Edits a copy of a file's content and records the resulting reference count changes.
//!
//! The state is not modified until all edits have succeeded, so a command is atomic. The copy
//! shares its tree with the original, and each operation costs O(log n) per extent that it changes.

use dfs_common::layout::FILE_SIZE_MAX;

use crate::{
    chunks::refcount::RefcountChanges, command::FileExtent, content::extent_map::ExtentMap,
    error::InvalidEdit, record::FileContent,
};

/// The content of one file while a command changes it.
pub(crate) struct ContentEditor {
    content: FileContent,
    changes: RefcountChanges,
}

impl ContentEditor {
    pub(crate) fn new(content: FileContent) -> Self {
        Self {
            content,
            changes: RefcountChanges::default(),
        }
    }

    /// Returns the new content, and how its references differ from those of the original.
    pub(crate) fn finish(self) -> (FileContent, RefcountChanges) {
        (self.content, self.changes)
    }

    pub(crate) fn size(&self) -> u64 {
        self.content.size
    }

    /// Empties the file.
    pub(crate) fn clear(&mut self) {
        let extents: ExtentMap = std::mem::take(&mut self.content.extents);
        for extent in extents.iter() {
            self.changes.remove(extent);
        }
        self.content.size = 0;
    }

    /// Maps a range to a slice of a chunk, and extends the file if necessary.
    pub(crate) fn write(&mut self, extent: FileExtent) -> Result<(), InvalidEdit> {
        self.extend(extent.end())?;
        self.overwrite(extent);
        Ok(())
    }

    /// Maps a range within the file to a slice of a chunk.
    pub(crate) fn overwrite(&mut self, extent: FileExtent) {
        self.punch_hole(extent.offset, extent.end());
        self.fill_hole(extent);
    }

    pub(crate) fn truncate(&mut self, size: u64) -> Result<(), InvalidEdit> {
        self.extend(size)?;
        self.punch_hole(size, self.content.size);
        self.content.size = size;
        Ok(())
    }

    /// Sets the size unless the file is already larger.
    pub(crate) fn extend(&mut self, size: u64) -> Result<(), InvalidEdit> {
        if size > FILE_SIZE_MAX {
            return Err(InvalidEdit::FileTooLarge);
        }
        self.content.size = self.content.size.max(size);
        Ok(())
    }

    /// Unmaps `start..end`.
    pub(crate) fn punch_hole(&mut self, start: u64, end: u64) {
        let overlapping: Vec<FileExtent> = self.content.extents.overlapping(start, end).collect();
        for extent in overlapping {
            self.remove(extent);
            let remainders = [extent.clip(0, start), extent.clip(end, u64::MAX)];
            for remainder in remainders.into_iter().flatten() {
                self.insert(remainder);
            }
        }
    }

    /// Replaces the range at `offset` by up to `length` bytes of `source`. Each copied extent takes
    /// one from `budget`.
    pub(crate) fn copy(
        &mut self,
        source: &FileContent,
        source_offset: u64,
        offset: u64,
        length: u64,
        budget: &mut u64,
    ) -> Result<(), InvalidEdit> {
        let length = length.min(source.size.saturating_sub(source_offset));
        if length == 0 {
            return Ok(());
        }
        let source_end = source_offset + length;
        let end = offset.saturating_add(length);
        self.extend(end)?;
        self.punch_hole(offset, end);
        let extents = source.extents.overlapping(source_offset, source_end);
        for extent in extents.filter_map(|extent| extent.clip(source_offset, source_end)) {
            *budget = budget.checked_sub(1).ok_or(InvalidEdit::TooManyExtents)?;
            self.fill_hole(FileExtent {
                offset: offset + (extent.offset - source_offset),
                ..extent
            });
        }
        Ok(())
    }

    /// Maps an unmapped range, and merges the extent with neighbors that continue it.
    fn fill_hole(&mut self, mut extent: FileExtent) {
        let neighbors: Vec<FileExtent> = self
            .content
            .extents
            .overlapping(extent.offset.saturating_sub(1), extent.end() + 1)
            .collect();
        // A merged extent still lies within one chunk, so its length cannot overflow.
        for neighbor in neighbors {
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

    fn insert(&mut self, extent: FileExtent) {
        self.content.extents.insert(extent);
        self.changes.add(extent);
    }

    fn remove(&mut self, extent: FileExtent) {
        self.content.extents.remove(extent.offset);
        self.changes.remove(extent);
    }
}
