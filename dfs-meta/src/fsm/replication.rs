//! Changes the number of copies and the write quorum of the cluster.
//!
//! With another number of copies, every chunk counts differently, and there may be many millions of them. So they are
//! recounted in steps, like the copies on a node (see `recount`). Until then, [`State::wanted`] tells by which number a
//! chunk counts, and all figures agree with it.
//!
//! A chunk keeps the promise that held when its nodes were chosen. So what was stored by an earlier write quorum can
//! still be published.

use dfs_common::ChunkId;
use serde::{Deserialize, Serialize};

use super::{
    command::{Outcome, Reply},
    event::Fact,
    holders::{first_with, prefix},
    record::{Chunk, Pending},
    recount::{COPIES_MAX, Due, Recount},
    state::State,
};

/// Files opened this long after a change may still contain chunks that were placed before it. Clients keep placements
/// for some seconds only.
const PLACED_NS: i64 = 60_000_000_000;

/// A lower write quorum than now, by which some files were written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct EarlierQuorum {
    write_quorum: u32,
    /// It holds for files that were opened before this time.
    until_ns: i64,
}

impl State {
    /// Changes the number of copies and the write quorum. Recounts the chunks, or the first of them if there are many.
    pub(super) fn set_replication(
        &mut self,
        now_ns: i64,
        replication: u32,
        write_quorum: u32,
    ) -> Outcome {
        let before = self.settings;
        self.settings = before.with_copies(replication, write_quorum)?;
        let changes = [
            ("replication", before.replication, replication),
            ("write-quorum", before.write_quorum, write_quorum),
        ];
        for (name, from, to) in changes.into_iter().filter(|(_, from, to)| from != to) {
            let name = name.to_owned();
            let from = from.to_string();
            let to = to.to_string();
            self.event(now_ns, Fact::SettingChanged { name, from, to });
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
            self.rewanted
                .get_or_insert_with(|| Recount::all(before.replication));
            self.recount_wanted();
        }
        Ok(Reply::Done)
    }

    /// The number of copies by which a chunk counts.
    pub(super) fn wanted(&self, id: ChunkId) -> u32 {
        self.rewanted
            .as_ref()
            .and_then(|recount| recount.of(id))
            .unwrap_or(self.settings.replication)
    }

    /// Copies that a new chunk of this version needs to be published.
    pub(super) fn quorum_of(&self, pending: &Pending) -> u32 {
        let earlier = self
            .earlier_quorum
            .filter(|earlier| pending.opened_ns < earlier.until_ns);
        earlier
            .map_or(u32::MAX, |earlier| earlier.write_quorum)
            .min(self.settings.write_quorum)
    }

    /// Recounts some of the chunks that count by an earlier number of copies.
    pub(super) fn recount_wanted(&mut self) {
        let wanted = self.settings.replication;
        let mut left = COPIES_MAX;
        while let Some(due) = self
            .rewanted
            .as_ref()
            .and_then(|recount| recount.due(wanted))
        {
            if left == 0 {
                return;
            }
            let (chunks, until) = self.chunks_in(&due, left);
            chunks
                .iter()
                .for_each(|(id, chunk)| self.tally(*id, chunk, false));
            if let Some(recount) = &mut self.rewanted {
                recount.advance(&due, until, wanted);
            }
            chunks
                .iter()
                .for_each(|(id, chunk)| self.tally(*id, chunk, true));
            left = left.saturating_sub(chunks.len());
        }
        self.rewanted = None;
    }

    /// About `limit` chunks in a range, and the first prefix behind them. Chunks with the same prefix stay together.
    fn chunks_in(&self, range: &Due<u32>, limit: usize) -> (Vec<(ChunkId, Chunk)>, Option<u32>) {
        let mut chunks: Vec<(ChunkId, Chunk)> = Vec::new();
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
