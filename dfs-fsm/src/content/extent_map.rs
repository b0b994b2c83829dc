//! The ordered map from file offsets to chunk slices.
//!
//! Most files have one extent, which is stored inline. Up to [`ARRAY_EXTENTS_MAX`] are a sorted
//! array, and more are a persistent tree, so that neither a clone nor a change costs more than
//! O(log n). The representation depends only on the number of extents.

use dfs_common::ChunkId;
use imbl::OrdMap;

use crate::command::FileExtent;

/// Maximum number of extents in an array. A tree of fewer would be mostly unused node capacity.
pub(crate) const ARRAY_EXTENTS_MAX: usize = 32;

#[cfg(test)]
thread_local! {
    /// The number of extents that this thread has iterated over, for tests of complexity.
    pub(crate) static EXTENTS_VISITED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

impl FileExtent {
    /// The file offset after the last byte.
    #[must_use]
    pub fn end(self) -> u64 {
        self.offset.saturating_add(self.length.into())
    }

    /// The part of the extent within `start..end`, if any.
    pub(crate) fn clip(self, start: u64, end: u64) -> Option<Self> {
        let start = start.max(self.offset);
        let end = end.min(self.end());
        // Both differences are at most `self.length`.
        (start < end).then(|| Self {
            offset: start,
            length: (end - start) as u32,
            chunk: self.chunk,
            chunk_offset: self.chunk_offset + (start - self.offset) as u32,
        })
    }

    /// Whether `next` follows this extent directly, both in the file and in the same chunk.
    pub(crate) fn is_continued_by(self, next: Self) -> bool {
        self.end() == next.offset
            && self.chunk == next.chunk
            && self.chunk_end() == u64::from(next.chunk_offset)
    }

    /// The chunk offset after the last byte.
    pub(crate) fn chunk_end(self) -> u64 {
        u64::from(self.chunk_offset) + u64::from(self.length)
    }
}

/// The extents of a file, ordered by offset and without overlaps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ExtentMap(Repr);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Repr {
    One(FileExtent),
    /// No extents, or 2 to [`ARRAY_EXTENTS_MAX`].
    Array(Box<[FileExtent]>),
    Tree {
        extents: OrdMap<u64, TreeValue>,
        /// The sum of the lengths.
        bytes: u64,
    },
}

/// An extent without its file offset, which is the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TreeValue {
    length: u32,
    chunk: ChunkId,
    chunk_offset: u32,
}

impl TreeValue {
    fn of(extent: FileExtent) -> Self {
        Self {
            length: extent.length,
            chunk: extent.chunk,
            chunk_offset: extent.chunk_offset,
        }
    }

    fn at(self, offset: u64) -> FileExtent {
        FileExtent {
            offset,
            length: self.length,
            chunk: self.chunk,
            chunk_offset: self.chunk_offset,
        }
    }
}

impl Default for ExtentMap {
    fn default() -> Self {
        Self(Repr::Array(Box::default()))
    }
}

impl ExtentMap {
    fn from_sorted(extents: Vec<FileExtent>) -> Self {
        Self(match extents.len() {
            1 => Repr::One(extents[0]),
            ..=ARRAY_EXTENTS_MAX => Repr::Array(extents.into()),
            _ => Repr::Tree {
                bytes: total_length(&extents),
                extents: extents
                    .into_iter()
                    .map(|extent| (extent.offset, TreeValue::of(extent)))
                    .collect(),
            },
        })
    }

    /// The extents, unless they are in a tree.
    fn array(&self) -> &[FileExtent] {
        match &self.0 {
            Repr::One(extent) => std::slice::from_ref(extent),
            Repr::Array(extents) => extents,
            Repr::Tree { .. } => &[],
        }
    }

    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Repr::Tree { extents, .. } => extents.len(),
            Repr::One(_) | Repr::Array(_) => self.array().len(),
        }
    }

    /// The sum of the lengths of the extents.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        match &self.0 {
            Repr::Tree { bytes, .. } => *bytes,
            Repr::One(_) | Repr::Array(_) => total_length(self.array()),
        }
    }

    pub(crate) fn last(&self) -> Option<FileExtent> {
        match &self.0 {
            Repr::Tree { extents, .. } => {
                extents.get_max().map(|(offset, value)| value.at(*offset))
            }
            Repr::One(_) | Repr::Array(_) => self.array().last().copied(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = FileExtent> + '_ {
        self.iter_from(0)
    }

    /// The extents that end after `offset`.
    pub(crate) fn iter_from(&self, offset: u64) -> impl Iterator<Item = FileExtent> + '_ {
        let array = self.array();
        let in_array = &array[array.partition_point(|extent| extent.end() <= offset)..];
        let in_tree = match &self.0 {
            Repr::Tree { extents, .. } => {
                let first = match extents.get_prev(&offset) {
                    Some((start, value)) if value.at(*start).end() > offset => *start,
                    Some(_) | None => offset,
                };
                Some(extents.range(first..))
            }
            Repr::One(_) | Repr::Array(_) => None,
        };
        let in_tree = in_tree
            .into_iter()
            .flatten()
            .map(|(offset, value)| value.at(*offset));
        let extents = in_array.iter().copied().chain(in_tree);
        #[cfg(test)]
        let extents = extents.inspect(|_| EXTENTS_VISITED.set(EXTENTS_VISITED.get() + 1));
        extents
    }

    /// The extents that overlap `start..end`, unclipped.
    pub(crate) fn overlapping(&self, start: u64, end: u64) -> impl Iterator<Item = FileExtent> {
        self.iter_from(start)
            .take_while(move |extent| start < end && extent.offset < end)
    }

    /// Adds an extent, which must not overlap another one.
    pub(crate) fn insert(&mut self, extent: FileExtent) {
        if let Repr::Tree { extents, bytes } = &mut self.0 {
            extents.insert(extent.offset, TreeValue::of(extent));
            *bytes += u64::from(extent.length);
            return;
        }
        let array = self.array();
        let index = array.partition_point(|other| other.offset < extent.offset);
        *self = Self::from_sorted([&array[..index], &[extent], &array[index..]].concat());
    }

    /// Removes the extent that starts at `offset`, if there is one.
    pub(crate) fn remove(&mut self, offset: u64) {
        let Repr::Tree { extents, bytes } = &mut self.0 else {
            let mut array = self.array().to_vec();
            array.retain(|extent| extent.offset != offset);
            *self = Self::from_sorted(array);
            return;
        };
        if let Some(removed) = extents.remove(&offset) {
            *bytes -= u64::from(removed.length);
        }
        if extents.len() <= ARRAY_EXTENTS_MAX {
            *self = Self::from_sorted(self.iter().collect());
        }
    }
}

fn total_length(extents: &[FileExtent]) -> u64 {
    extents.iter().map(|extent| u64::from(extent.length)).sum()
}
