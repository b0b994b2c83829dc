//! Changes to the replication factor and the write quorum.
//!
//! A new replication factor affects the classification of every chunk, so the chunks are
//! reclassified incrementally. Meanwhile [`MetaState::target_replication`] gives the effective
//! factor of each chunk, and all counters are consistent with it.
//!
//! A file that was open while the write quorum was raised may have chunks that were placed under
//! the lower one. A session may therefore commit with the lowest quorum since it was opened.

use dfs_common::{ChunkId, SessionId};

use crate::{
    chunks::{
        reclassify::{PendingRange, Reclassification},
        replica_index::{first_with, prefix},
    },
    cluster::event::EventKind,
    command::{ApplyResult, CommandReply},
    record::{ChunkRecord, Tally},
    state::MetaState,
};

impl MetaState {
    /// Changes the replication factor and the write quorum, and runs the first step of the
    /// reclassification.
    pub(crate) fn set_replication(
        &mut self,
        now_ns: i64,
        replication: u32,
        write_quorum: u32,
    ) -> ApplyResult {
        let before = self.settings;
        self.settings = before.with_replication(replication, write_quorum)?;
        let changes = [
            ("replication", before.replication, replication),
            ("write-quorum", before.write_quorum, write_quorum),
        ];
        for (name, from, to) in changes.into_iter().filter(|(_, from, to)| from != to) {
            let name = name.to_owned();
            let from = from.to_string();
            let to = to.to_string();
            self.event(now_ns, EventKind::SettingChanged { name, from, to });
        }
        if write_quorum > before.write_quorum {
            let sessions: Vec<SessionId> = self.sessions.keys().copied().collect();
            for id in sessions {
                let lowest = self.write_quorum_of(id).min(before.write_quorum);
                self.session_mut(id)?.earlier_write_quorum = Some(lowest);
            }
        }
        if replication != before.replication {
            // An unfinished reclassification continues towards the new factor.
            self.replication_change
                .get_or_insert_with(|| Reclassification::all(before.replication));
            self.reclassify_chunks();
        }
        Ok(CommandReply::Done)
    }

    /// The effective replication factor of a chunk.
    pub(crate) fn target_replication(&self, id: ChunkId) -> u32 {
        self.replication_change
            .as_ref()
            .and_then(|reclassification| reclassification.of(id))
            .unwrap_or(self.settings.replication)
    }

    /// The number of replicas that a new chunk needs in a commit of this session.
    pub(crate) fn write_quorum_of(&self, session: SessionId) -> u32 {
        let current = self.settings.write_quorum;
        self.session(session)
            .and_then(|session| session.earlier_write_quorum)
            .map_or(current, |earlier| earlier.min(current))
    }

    /// Reclassifies some of the chunks that still have an earlier replication factor.
    pub(crate) fn reclassify_chunks(&mut self) {
        let wanted = self.settings.replication;
        let mut budget = self.limits.reclassify_step;
        while let Some(due) = self
            .replication_change
            .as_ref()
            .and_then(|reclassification| reclassification.due(wanted))
        {
            if budget == 0 {
                return;
            }
            let (chunks, until) = self.chunks_in(&due, budget);
            chunks
                .iter()
                .for_each(|(id, chunk)| self.count_chunk(*id, chunk, Tally::Subtract));
            if let Some(reclassification) = &mut self.replication_change {
                reclassification.advance(&due, until, wanted);
            }
            chunks
                .iter()
                .for_each(|(id, chunk)| self.count_chunk(*id, chunk, Tally::Add));
            budget = budget.saturating_sub(chunks.len());
        }
        self.replication_change = None;
    }

    /// About `limit` chunks in a range, and the next prefix. Chunks with the same
    /// prefix stay together.
    fn chunks_in(
        &self,
        range: &PendingRange<u32>,
        limit: usize,
    ) -> (Vec<(ChunkId, ChunkRecord)>, Option<u32>) {
        let mut chunks: Vec<(ChunkId, ChunkRecord)> = Vec::new();
        for (id, chunk) in self.chunks.range(first_with(range.start)..) {
            let next = prefix(*id);
            if range.end.is_some_and(|end| next >= end) {
                break;
            }
            if chunks.len() >= limit && chunks.last().is_some_and(|(last, _)| prefix(*last) != next)
            {
                return (chunks, Some(next));
            }
            chunks.push((*id, chunk.clone()));
        }
        (chunks, range.end)
    }
}
