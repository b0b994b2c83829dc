//! Bounded lists of the chunks that need the same kind of work, such as a repair or a trim.
//!
//! The scan that counts such chunks adds them to the list until the list is full. As the work is
//! done and chunks leave the list, the list is refilled by reading the chunk records again from a
//! separate cursor. Listing all chunks thus takes only one more pass over the records.

use std::{ops::Bound, time::Duration};

use dfs_types::ChunkId;
use imbl::OrdSet;
use tokio::time::Instant;

use super::scan::{ChunkVisit, GroupFilter, IncrementalScan, ScanPosition, TallyChange};

/// After a list has been full for this long while omitting chunks, it is cleared and refilled with
/// the next chunks. Otherwise a list of chunks for which the work is impossible would block all
/// other chunks. The planners examine a full list in about a minute.
const ROTATION_TIME: Duration = Duration::from_secs(120);
/// A refill reads at least `limit / REFILL_DIVISOR` records, even if the list has less room. The
/// list may exceed its limit by that many chunks.
const REFILL_DIVISOR: usize = 64;

/// Some of the chunks that need the same kind of work. Cloning is O(1).
#[derive(Clone, Debug)]
pub(super) struct CandidateList {
    ids: OrdSet<ChunkId>,
    limit: usize,
    /// Number of chunks needing this kind of work that the scan has counted, whether listed or not.
    total: usize,
    /// The next refill continues after this position.
    cursor: ScanPosition,
    /// Since when the list has been full and has omitted chunks.
    full_since: Option<Instant>,
}

impl CandidateList {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            ids: OrdSet::new(),
            limit,
            total: 0,
            cursor: ScanPosition::Start,
            full_since: None,
        }
    }

    /// The chunks after `after`, sorted.
    pub(super) fn after(&self, after: Option<ChunkId>) -> impl Iterator<Item = ChunkId> + '_ {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.ids.range((start, Bound::Unbounded)).copied()
    }

    /// Adds or removes a chunk of this kind.
    pub(super) fn count(&mut self, visit: &ChunkVisit<'_>) {
        if visit.change == TallyChange::Remove {
            self.total -= 1;
            self.ids.remove(&visit.id);
            return;
        }
        if self.ids.len() < self.limit {
            if !self.is_truncated() {
                self.cursor = self.cursor.max(visit.position);
            }
            self.ids.insert(visit.id);
        }
        self.total += 1;
    }

    fn is_truncated(&self) -> bool {
        self.total > self.ids.len()
    }

    /// Whether the list omits chunks although it has room.
    pub(super) fn needs_refill(&self) -> bool {
        self.is_truncated() && self.ids.len() < self.limit
    }

    /// Lists more of the chunks that `scan` has counted and that `is_of_kind` accepts.
    pub(super) fn refill(
        &mut self,
        scan: &mut IncrementalScan,
        now: Instant,
        includes_group: &GroupFilter<'_>,
        is_of_kind: impl Fn(&ChunkVisit<'_>) -> bool,
    ) {
        let is_stuck = self.is_truncated() && !self.needs_refill();
        self.full_since = is_stuck.then(|| self.full_since.unwrap_or(now));
        if self
            .full_since
            .is_some_and(|since| now >= since + ROTATION_TIME)
        {
            self.ids.clear();
        }
        if self.needs_refill() {
            let room = (self.limit - self.ids.len()).max(self.limit / REFILL_DIVISOR);
            self.full_since = None;
            self.cursor = scan.revisit(self.cursor, room, includes_group, |visit| {
                if is_of_kind(visit) {
                    self.ids.insert(visit.id);
                }
            });
        }
    }
}
