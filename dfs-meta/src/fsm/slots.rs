//! The slots of a version: which chunk is in each of them.
//!
//! Databases and virtual machines change a little of a large file and sync it, again and again. Each time, a new version
//! is published. Versions with many slots consist of pages, and a new version shares all pages that have not changed:
//!
//! ```text
//!   version 1 ──► page 1  page 2  page 3
//!                   ▲               ▲
//!   version 2 ──────┴───► page 4 ───┘        a slot of page 2 was changed
//! ```
//!
//! A page counts only once for its chunks, whatever the number of versions that list it. It has the best state of
//! these versions: current before trashed before garbage. So the records of chunks change only if a page is new, goes,
//! or gets another state.

use std::slice;

use dfs_common::{ChunkId, FileId};

use super::{record::Shared, state::State, version::VersionState};

/// Slots of a page, and most slots of a version that has none. The larger it is, the more a changed slot costs; the
/// smaller it is, the more an unchanged page does. Changes only with the rules: see the module `command`.
pub(super) const PAGE_SLOTS: usize = 64;

/// The chunk of each slot, zeros for a hole.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Slots {
    /// The only one. Most files have one chunk, which needs no separate allocation.
    One(ChunkId),
    /// None, or up to as many as a page has.
    Few(Box<[ChunkId]>),
    /// Several pages, of which only the last one may have room.
    Paged(Box<[Shared<Page>]>),
}

/// Consecutive slots that versions share. Immutable.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Page {
    /// Unique among the pages of the state.
    pub(super) id: u64,
    pub(super) chunks: Box<[ChunkId]>,
}

/// A page with the number of versions that list it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Listed {
    pub(super) page: Shared<Page>,
    /// By [`VersionState`].
    pub(super) versions: [u32; 3],
}

impl Slots {
    /// At most as many as a page has.
    pub(super) fn few(chunks: &[ChunkId]) -> Self {
        if let [chunk] = chunks {
            Self::One(*chunk)
        } else {
            Self::Few(chunks.into())
        }
    }

    /// `None` unless these are several pages that are full, except for the last one.
    pub(super) fn paged(pages: Vec<Shared<Page>>, page_slots: usize) -> Option<Self> {
        let (_, full) = pages.split_last()?;
        let is_valid = !full.is_empty() && full.iter().all(|page| page.chunks.len() == page_slots);
        is_valid.then(|| Self::Paged(pages.into()))
    }

    /// Either chunks or pages.
    pub(super) fn parts(&self) -> (&[ChunkId], &[Shared<Page>]) {
        match self {
            Self::One(chunk) => (slice::from_ref(chunk), &[]),
            Self::Few(chunks) => (chunks, &[]),
            Self::Paged(pages) => (&[], pages),
        }
    }

    pub(super) fn pages(&self) -> &[Shared<Page>] {
        self.parts().1
    }

    pub(super) fn len(&self) -> usize {
        let (chunks, pages) = self.parts();
        chunks.len() + pages.iter().map(|page| page.chunks.len()).sum::<usize>()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ChunkId> {
        let (chunks, pages) = self.parts();
        chunks
            .iter()
            .chain(pages.iter().flat_map(|page| &page.chunks))
    }
}

impl Listed {
    pub(super) fn new(page: Shared<Page>) -> Self {
        Self {
            page,
            versions: [0; 3],
        }
    }

    /// The best state of the versions that list it.
    pub(super) fn version_state(&self) -> Option<VersionState> {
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

impl State {
    /// The slots of a new version that replaces `replaced`, from which it takes all pages that are the same.
    pub(super) fn new_slots<'a>(
        &self,
        chunks: impl Iterator<Item = &'a ChunkId>,
        replaced: Option<&Slots>,
    ) -> Slots {
        let replaced = replaced.map_or(&[][..], Slots::pages);
        // Pages without versions are forgotten, so this is free.
        let mut free = self.pages.get_max().map_or(0, |(last, _)| last + 1);
        let mut pages: Vec<Shared<Page>> = Vec::new();
        let mut chunks = chunks.copied().peekable();
        loop {
            let page: Vec<ChunkId> = chunks.by_ref().take(self.page_slots).collect();
            if pages.is_empty() && chunks.peek().is_none() {
                return Slots::few(&page);
            }
            if page.is_empty() {
                return Slots::Paged(pages.into());
            }
            let same = replaced
                .get(pages.len())
                .filter(|other| *other.chunks == *page);
            pages.push(same.cloned().unwrap_or_else(|| {
                free += 1;
                Shared::new(Page {
                    id: free - 1,
                    chunks: page.into(),
                })
            }));
        }
    }

    /// Changes how the slots of a version count. `None` is for a version that is not there.
    pub(super) fn count_slots(
        &mut self,
        slots: &Slots,
        from: Option<VersionState>,
        to: Option<VersionState>,
    ) {
        let (chunks, pages) = slots.parts();
        self.count_chunks(chunks, from, to);
        for page in pages {
            let (before, after) = self.count_page(page, from, to);
            self.count_chunks(&page.chunks, before, after);
        }
    }

    /// Returns the state of the page before and after.
    pub(super) fn count_page(
        &mut self,
        page: &Shared<Page>,
        from: Option<VersionState>,
        to: Option<VersionState>,
    ) -> (Option<VersionState>, Option<VersionState>) {
        let listed = self
            .pages
            .entry(page.id)
            .or_insert_with(|| Listed::new(Shared::clone(page)));
        let before = listed.version_state();
        if let Some(from) = from {
            let versions = &mut listed.versions[from as usize];
            *versions = versions.saturating_sub(1);
        }
        if let Some(to) = to {
            listed.versions[to as usize] += 1;
        }
        let after = listed.version_state();
        if after.is_none() {
            self.pages.remove(&page.id);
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
                if let Some(from) = from {
                    let count = chunk.slots_mut(from);
                    *count = count.saturating_sub(1);
                }
                if let Some(to) = to {
                    *chunk.slots_mut(to) += 1;
                }
            });
        }
    }

    /// The state of a version that is there.
    pub(super) fn version_state_of(&self, id: FileId) -> VersionState {
        match (self.trash.contains_key(&id), self.garbage.contains_key(&id)) {
            (true, _) => VersionState::Trashed,
            (false, true) => VersionState::Garbage,
            (false, false) => VersionState::Current,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::record::Version, *};

    #[test]
    fn a_version_of_one_chunk_is_small() {
        // There is one for each file. See docs/benchmarks.md before making it larger.
        assert_eq!((size_of::<Slots>(), size_of::<Version>()), (40, 64));
    }
}
