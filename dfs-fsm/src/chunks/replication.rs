//! Changes to the replication factor and the write quorum.
//!
//! A new replication factor affects the classification of every chunk, so the chunks are
//! reclassified incrementally. Meanwhile [`MetaState::target_replication`] gives the effective
//! factor of each chunk, and all counters are consistent with it.
//!
//! Chunks that were placed under a lower write quorum can still be committed with that quorum.

use dfs_common::ChunkId;
use serde::{Deserialize, Serialize};

use crate::{
    chunks::{
        reclassify::{PendingRange, RECLASSIFY_STEP, Reclassification},
        replica_index::{first_with, prefix},
    },
    cluster::event::EventKind,
    command::{ApplyResult, CommandReply},
    record::{ChunkRecord, WriteLease},
    state::MetaState,
};

/// Files opened this long after a change may still contain chunks that were placed before it.
/// Clients keep placements for some seconds only.
const PLACED_NS: i64 = 60_000_000_000;

/// A lower write quorum than now, by which some files were written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct EarlierQuorum {
    write_quorum: u32,
    /// It holds for files that were opened before this time.
    until_ns: i64,
}

impl MetaState {
    /// Changes the number of replicas and the write quorum. Recounts the chunks, or the first of
    /// them if there are many.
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
            let earlier = self
                .earlier_quorum
                .map_or(u32::MAX, |earlier| earlier.write_quorum);
            let until_ns = now_ns.saturating_add(PLACED_NS);
            self.earlier_quorum = Some(EarlierQuorum {
                write_quorum: earlier.min(before.write_quorum),
                until_ns,
            });
        }
        if replication != before.replication {
            // If an earlier change is not complete, this one takes over what it has left.
            self.replication_change
                .get_or_insert_with(|| Reclassification::all(before.replication));
            self.reclassify_chunks();
        }
        Ok(CommandReply::Done)
    }

    /// The number of replicas by which a chunk counts.
    pub(crate) fn target_replication(&self, id: ChunkId) -> u32 {
        self.replication_change
            .as_ref()
            .and_then(|reclassification| reclassification.of(id))
            .unwrap_or(self.settings.replication)
    }

    /// Replicas that a new chunk of this version needs to be committed.
    pub(crate) fn quorum_of(&self, pending: &WriteLease) -> u32 {
        let earlier = self
            .earlier_quorum
            .filter(|earlier| pending.opened_ns < earlier.until_ns);
        earlier
            .map_or(u32::MAX, |earlier| earlier.write_quorum)
            .min(self.settings.write_quorum)
    }

    /// Recounts some of the chunks that count by an earlier number of replicas.
    pub(crate) fn reclassify_chunks(&mut self) {
        let wanted = self.settings.replication;
        let mut left = RECLASSIFY_STEP;
        while let Some(due) = self
            .replication_change
            .as_ref()
            .and_then(|reclassification| reclassification.due(wanted))
        {
            if left == 0 {
                return;
            }
            let (chunks, until) = self.chunks_in(&due, left);
            chunks
                .iter()
                .for_each(|(id, chunk)| self.tally(*id, chunk, false));
            if let Some(reclassification) = &mut self.replication_change {
                reclassification.advance(&due, until, wanted);
            }
            chunks
                .iter()
                .for_each(|(id, chunk)| self.tally(*id, chunk, true));
            left = left.saturating_sub(chunks.len());
        }
        self.replication_change = None;
    }

    /// About `limit` chunks in a range, and the first prefix behind them. Chunks with the same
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
