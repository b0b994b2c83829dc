//! An ordered map from byte ranges of a file to byte ranges of some source, such as a chunk.
//!
//! Invariant: ranges are not empty and do not overlap. Adjacent ranges that are contiguous in the
//! same source are merged.

use std::{collections::BTreeMap, ops::Range};

use dfs_types::layout::blocks_spanned;

/// `length` bytes of `source`, starting at `offset` in the source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Mapping<S> {
    pub(crate) source: S,
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

impl<S: PartialEq> Mapping<S> {
    fn is_continued_by(&self, next: &Self) -> bool {
        self.source == next.source && self.offset + self.length == next.offset
    }
}

/// The result of [`RangeMap::get`].
pub(crate) enum Lookup<'a, S> {
    /// The rest of the range that contains the position.
    Mapped(Mapping<&'a S>),
    /// Nothing is mapped for this many bytes.
    Gap(u64),
}

#[derive(Debug)]
pub(crate) struct RangeMap<S> {
    ranges: BTreeMap<u64, Mapping<S>>,
    bytes: u64,
    blocks: u64,
}

impl<S> Default for RangeMap<S> {
    fn default() -> Self {
        Self {
            ranges: BTreeMap::new(),
            bytes: 0,
            blocks: 0,
        }
    }
}

impl<S: Clone + PartialEq> RangeMap<S> {
    /// Returns the number of ranges.
    pub(crate) fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns the total length of all ranges.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of file blocks that the ranges overlap. A block counts once per range.
    pub(crate) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Returns the start and the mapping of each range, in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Mapping<S>)> {
        self.ranges.iter().map(|(start, mapping)| (*start, mapping))
    }

    pub(crate) fn get(&self, at: u64) -> Lookup<'_, S> {
        if let Some((start, mapping)) = self.ranges.range(..=at).next_back()
            && at - start < mapping.length
        {
            return Lookup::Mapped(Mapping {
                source: &mapping.source,
                offset: mapping.offset + (at - start),
                length: mapping.length - (at - start),
            });
        }
        let next = self.ranges.range(at..).next();
        Lookup::Gap(next.map_or(u64::MAX, |(start, _)| *start) - at)
    }

    /// Maps the range that begins at `start`, replacing whatever it overlaps.
    pub(crate) fn insert(&mut self, mut start: u64, mut mapping: Mapping<S>) {
        if mapping.length == 0 {
            return;
        }
        let end = start + mapping.length;
        self.remove(start..end);
        if let Some(next) = self.ranges.get(&end)
            && mapping.is_continued_by(next)
        {
            mapping.length += self.take(end).length;
        }
        if let Some((&previous_start, previous)) = self.ranges.range(..start).next_back()
            && previous_start + previous.length == start
            && previous.is_continued_by(&mapping)
        {
            let previous = self.take(previous_start);
            start = previous_start;
            mapping.offset = previous.offset;
            mapping.length += previous.length;
        }
        self.put(start, mapping);
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    pub(crate) fn remove(&mut self, range: Range<u64>) {
        self.remove_each(range, drop);
    }

    /// Like [`Self::remove`], and passes each piece that it removes to `on_removed`.
    pub(crate) fn remove_each(
        &mut self,
        range: Range<u64>,
        mut on_removed: impl FnMut(Mapping<S>),
    ) {
        if range.is_empty() {
            return;
        }
        self.split_at(range.start);
        self.split_at(range.end);
        while let Some((&start, _)) = self.ranges.range(range.clone()).next() {
            on_removed(self.take(start));
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    fn split_at(&mut self, at: u64) {
        if let Some((&start, whole)) = self.ranges.range(..at).next_back()
            && at - start < whole.length
        {
            let mut head = self.take(start);
            let head_length = at - start;
            let tail = Mapping {
                source: head.source.clone(),
                offset: head.offset + head_length,
                length: head.length - head_length,
            };
            head.length = head_length;
            self.put(start, head);
            self.put(at, tail);
        }
    }

    fn put(&mut self, start: u64, mapping: Mapping<S>) {
        self.bytes += mapping.length;
        self.blocks += blocks_spanned(start..start + mapping.length);
        let replaced = self.ranges.insert(start, mapping);
        debug_assert!(
            replaced.is_none(),
            "a replaced range would stay in the totals"
        );
    }

    fn take(&mut self, start: u64) -> Mapping<S> {
        let mapping = self.ranges.remove(&start).expect("a range starts here");
        self.bytes -= mapping.length;
        self.blocks -= blocks_spanned(start..start + mapping.length);
        mapping
    }

    /// Panics unless the ranges satisfy the module's invariant, and `bytes` and `blocks` are their
    /// totals.
    ///
    /// Every change calls this function, so it skips a large map.
    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        const CHECKED_RANGES_MAX: usize = 32;
        if self.ranges.len() > CHECKED_RANGES_MAX {
            return;
        }

        let mut bytes = 0;
        let mut blocks = 0;
        let mut previous: Option<(u64, &Mapping<S>)> = None;
        for (start, mapping) in self.iter() {
            assert!(mapping.length > 0, "the range at {start} must not be empty");
            if let Some((previous_end, previous)) = previous {
                assert!(
                    previous_end <= start,
                    "the range at {start} must not overlap the previous one"
                );
                assert!(
                    previous_end < start || !previous.is_continued_by(mapping),
                    "the range at {start} must be merged with the range that it continues"
                );
            }
            let end = start + mapping.length;
            bytes += mapping.length;
            blocks += blocks_spanned(start..end);
            previous = Some((end, mapping));
        }
        assert_eq!(
            (self.bytes, self.blocks),
            (bytes, blocks),
            "`bytes` and `blocks` must be the totals of the ranges"
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SIZE: u64 = 48;

    proptest! {
        #[test]
        fn matches_a_byte_array(
            steps in prop::collection::vec((0..SIZE, 0..16_u64, prop::option::of((0..2_u8, 0..2_u64))), 0..40),
        ) {
            let mut map = RangeMap::default();
            let mut model = vec![None; SIZE as usize + 16];
            for (start, length, target) in steps {
                match target {
                    Some((source, shift)) => {
                        map.insert(start, Mapping { source, offset: start + shift, length });
                    }
                    None => map.remove(start..start + length),
                }
                for at in start..start + length {
                    model[at as usize] = target.map(|(source, shift)| (source, at + shift));
                }
            }
            for (at, expected) in model.iter().enumerate() {
                let found = match map.get(at as u64) {
                    Lookup::Mapped(mapping) => Some((*mapping.source, mapping.offset)),
                    Lookup::Gap(_) => None,
                };
                prop_assert_eq!(found, *expected);
            }
            prop_assert_eq!(map.bytes(), model.iter().flatten().count() as u64);
            let runs = model.chunk_by(|a, b| a.map(|(source, at)| (source, at + 1)) == *b);
            prop_assert_eq!(map.len(), runs.filter(|run| run[0].is_some()).count());
        }
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "the range at 5 must not overlap the previous one")]
    fn overlap_is_detected() {
        let mut map = RangeMap::default();
        for start in [0, 5] {
            let mapping = Mapping {
                source: (),
                offset: 0,
                length: 10,
            };
            map.put(start, mapping);
        }
        map.remove(20..30);
    }
}
