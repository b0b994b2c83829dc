//! Bounded lists of chunks that rotate between scans, so that every chunk is eventually listed.

use std::collections::BinaryHeap;

use dfs_types::ChunkId;

/// Some of the chunks that need the same kind of work.
#[derive(Debug, Default)]
pub(super) struct CandidateList {
    /// Sorted.
    ids: Vec<ChunkId>,
    /// Where the next scan continues; `None` if the list is complete.
    resume_after: Option<ChunkId>,
}

impl CandidateList {
    /// The chunks after `after`, sorted.
    pub(super) fn after(&self, after: Option<ChunkId>) -> impl Iterator<Item = ChunkId> + '_ {
        let start = self.ids.partition_point(|id| Some(*id) <= after);
        self.ids[start..].iter().copied()
    }

    pub(super) fn is_truncated(&self) -> bool {
        self.resume_after.is_some()
    }
}

/// Selects the first `limit` chunks that follow the previous list, wrapping around after the
/// highest id. The chunks may be offered in any order.
pub(super) struct CandidateSelector {
    after: Option<ChunkId>,
    limit: usize,
    offered: usize,
    /// Each with whether it comes after the wraparound.
    selected: BinaryHeap<(bool, ChunkId)>,
}

impl CandidateSelector {
    pub(super) fn following(previous: Option<&CandidateList>, limit: usize) -> Self {
        Self {
            after: previous.and_then(|list| list.resume_after),
            limit,
            offered: 0,
            selected: BinaryHeap::new(),
        }
    }

    pub(super) fn offer(&mut self, id: ChunkId) {
        self.offered += 1;
        let position = (Some(id) <= self.after, id);
        if self.selected.len() < self.limit {
            self.selected.push(position);
        } else if let Some(mut last) = self.selected.peek_mut()
            && position < *last
        {
            *last = position;
        }
    }

    pub(super) fn finish(self) -> CandidateList {
        let last = self.selected.peek().map(|(_, id)| *id);
        let resume_after = last.filter(|_| self.offered > self.limit);
        let mut ids: Vec<ChunkId> = self.selected.into_iter().map(|(_, id)| id).collect();
        ids.sort_unstable();
        CandidateList { ids, resume_after }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(previous: Option<&CandidateList>, limit: usize) -> CandidateList {
        let mut selector = CandidateSelector::following(previous, limit);
        for n in [4, 1, 5, 3, 2] {
            selector.offer(ChunkId([n; ChunkId::LEN]));
        }
        selector.finish()
    }

    fn numbers(list: &CandidateList) -> Vec<u8> {
        list.after(None).map(|id| id.0[0]).collect()
    }

    #[test]
    fn truncated_list_rotates_through_all_chunks() {
        let mut list = CandidateList::default();
        for expected in [[1, 2], [3, 4], [1, 5], [2, 3]] {
            list = select(Some(&list), 2);
            assert_eq!(numbers(&list), expected);
            assert!(list.is_truncated());
        }
        let complete = select(Some(&list), 5);
        assert_eq!(numbers(&complete), [1, 2, 3, 4, 5]);
        assert!(!complete.is_truncated());
        assert_eq!(complete.after(Some(ChunkId([3; ChunkId::LEN]))).count(), 2);
    }
}
