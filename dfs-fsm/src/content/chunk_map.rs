//! The chunk map of a version: the chunk in each slot.
//!
//! Databases and virtual machines repeatedly modify and sync small parts of a large file, and each
//! sync commits a new version. A large chunk map therefore consists of immutable blocks, and a new
//! version shares all unchanged blocks:
//!
//! ```text
//!   version 1 ──► block 1  block 2  block 3
//!                    ▲                 ▲
//!   version 2 ───────┴───► block 4 ────┘        a slot of block 2 was changed
//! ```
//!
//! A block holds one reference to each of its chunks, however many versions share it. The reference
//! has the strongest state of those versions: current, then trashed, then garbage. Chunk records
//! change only when a block is created, is dropped or changes state.

use std::slice;

use dfs_common::{ChunkId, FileId};

use crate::{
    RefcountUnderflow, chunks::refcount::decrement, content::version::VersionState, record::Shared,
    state::MetaState,
};

/// Slots of a page, and most slots of a version that has none. The larger it is, the more a changed
/// slot costs; the smaller it is, the more an unchanged page does. Changes only with the rules: see
/// the module `command`.
pub(crate) const BLOCK_SLOTS: usize = 64;

/// The chunk of each slot, zeros for a hole.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ChunkMap {
    /// The only one. Most files have one chunk, which needs no separate allocation.
    One(ChunkId),
    /// None, or up to as many as a page has.
    Few(Box<[ChunkId]>),
    /// Several pages, of which only the last one may have room.
    Blocks(Box<[Shared<MapBlock>]>),
}

/// Consecutive slots that versions share. Immutable.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct MapBlock {
    /// Unique among the pages of the state.
    pub(crate) id: u64,
    pub(crate) chunks: Box<[ChunkId]>,
}

/// A page with the number of versions that list it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RefCountedBlock {
    pub(crate) block: Shared<MapBlock>,
    /// By [`VersionState`].
    pub(crate) versions: [u32; 3],
}

impl ChunkMap {
    /// At most as many as a page has.
    pub(crate) fn few(chunks: &[ChunkId]) -> Self {
        if let [chunk] = chunks {
            Self::One(*chunk)
        } else {
            Self::Few(chunks.into())
        }
    }

    /// `None` unless these are several pages that are full, except for the last one.
    pub(crate) fn from_blocks(
        pages: Vec<Shared<MapBlock>>,
        slots_per_block: usize,
    ) -> Option<Self> {
        let (_, full) = pages.split_last()?;
        let is_valid =
            !full.is_empty() && full.iter().all(|page| page.chunks.len() == slots_per_block);
        is_valid.then(|| Self::Blocks(pages.into()))
    }

    /// Either chunks or pages.
    pub(crate) fn parts(&self) -> (&[ChunkId], &[Shared<MapBlock>]) {
        match self {
            Self::One(chunk) => (slice::from_ref(chunk), &[]),
            Self::Few(chunks) => (chunks, &[]),
            Self::Blocks(pages) => (&[], pages),
        }
    }

    pub(crate) fn blocks(&self) -> &[Shared<MapBlock>] {
        self.parts().1
    }

    pub(crate) fn len(&self) -> usize {
        let (chunks, pages) = self.parts();
        chunks.len() + pages.iter().map(|page| page.chunks.len()).sum::<usize>()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ChunkId> {
        let (chunks, pages) = self.parts();
        chunks
            .iter()
            .chain(pages.iter().flat_map(|page| &page.chunks))
    }
}

impl RefCountedBlock {
    pub(crate) fn new(page: Shared<MapBlock>) -> Self {
        Self {
            block: page,
            versions: [0; 3],
        }
    }

    /// The best state of the versions that list it.
    pub(crate) fn version_state(&self) -> Option<VersionState> {
        let all = [
            VersionState::Current,
            VersionState::Trashed,
            VersionState::Garbage,
        ];
        all.into_iter()
            .zip(self.versions)
            .find(|(_, versions)| *versions > 0)
            .map(|(version_state, _)| version_state)
    }
}

impl MetaState {
    /// The slots of a new version that replaces `replaced`, from which it takes all pages that are
    /// the same.
    pub(crate) fn new_chunk_map<'a>(
        &self,
        chunks: impl Iterator<Item = &'a ChunkId>,
        replaced: Option<&ChunkMap>,
    ) -> ChunkMap {
        let replaced = replaced.map_or(&[][..], ChunkMap::blocks);
        // Pages without versions are forgotten, so this is free.
        let mut free = self.blocks.get_max().map_or(0, |(last, _)| last + 1);
        let mut pages: Vec<Shared<MapBlock>> = Vec::new();
        let mut chunks = chunks.copied().peekable();
        loop {
            let page: Vec<ChunkId> = chunks.by_ref().take(self.block_slots).collect();
            if pages.is_empty() && chunks.peek().is_none() {
                return ChunkMap::few(&page);
            }
            if page.is_empty() {
                return ChunkMap::Blocks(pages.into());
            }
            let same = replaced
                .get(pages.len())
                .filter(|other| *other.chunks == *page);
            pages.push(same.cloned().unwrap_or_else(|| {
                free += 1;
                Shared::new(MapBlock {
                    id: free - 1,
                    chunks: page.into(),
                })
            }));
        }
    }

    /// Changes how the slots of a version count. `None` is for a version that is not there.
    pub(crate) fn count_slots(
        &mut self,
        slots: &ChunkMap,
        from: Option<VersionState>,
        to: Option<VersionState>,
    ) {
        let (chunks, pages) = slots.parts();
        self.count_chunks(chunks, from, to);
        for page in pages {
            let (before, after) = self.count_block(page, from, to);
            self.count_chunks(&page.chunks, before, after);
        }
    }

    /// Returns the state of the page before and after.
    pub(crate) fn count_block(
        &mut self,
        page: &Shared<MapBlock>,
        from: Option<VersionState>,
        to: Option<VersionState>,
    ) -> (Option<VersionState>, Option<VersionState>) {
        let listed = self
            .blocks
            .entry(page.id)
            .or_insert_with(|| RefCountedBlock::new(Shared::clone(page)));
        let before = listed.version_state();
        let counted = from.map_or(Some(()), |from| {
            decrement(&mut listed.versions[from as usize])
        });
        if let Some(to) = to {
            listed.versions[to as usize] += 1;
        }
        let after = listed.version_state();
        if counted.is_none() {
            self.halt_gc(RefcountUnderflow::Block(page.id));
        }
        if after.is_none() {
            self.blocks.remove(&page.id);
        }
        (before, after)
    }

    fn count_chunks(
        &mut self,
        chunks: &[ChunkId],
        from: Option<VersionState>,
        to: Option<VersionState>,
    ) {
        if from == to {
            return;
        }
        for chunk in chunks.iter().filter(|chunk| !chunk.is_zero()) {
            self.change_chunk(*chunk, |chunk| {
                if let Some(to) = to {
                    *chunk.slots_mut(to) += 1;
                }
                from.map_or(Some(()), |from| decrement(chunk.slots_mut(from)))
            });
        }
    }

    /// The state of a version that is there.
    pub(crate) fn version_state_of(&self, id: FileId) -> VersionState {
        match (self.trash.contains_key(&id), self.garbage.contains_key(&id)) {
            (true, _) => VersionState::Trashed,
            (false, true) => VersionState::Garbage,
            (false, false) => VersionState::Current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::FileVersion;

    #[test]
    fn single_chunk_version_is_small() {
        // There is one for each file. See docs/benchmarks.md before making it larger.
        assert_eq!((size_of::<ChunkMap>(), size_of::<FileVersion>()), (40, 64));
    }
}
