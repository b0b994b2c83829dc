//! Copies that were reported as bad or missing, until their node has checked them.
//!
//! A client's report is not enough to give up a copy: the client may have a bad cable, or lie. So the node that holds
//! the copy is asked to read it in full, and only its answer counts: intact, quarantined, or not there. All of this is
//! soft state. If a new leader does not know of a report, the next reader reports the copy again. Pure: the clock comes
//! in with each call.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, NodeId};

/// Most reports that are remembered. The next reader reports the others again.
const CHECKS_MAX: usize = 10_000;
/// Most copies that one answer asks a node to check.
const CHECKS_PER_ANSWER_MAX: usize = 64;
/// How long a node is asked to check a copy. One that has not answered by then is away or overloaded.
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Debug)]
struct Report {
    since: Instant,
    reason: String,
}

/// Copies that their nodes should check.
#[derive(Debug, Default)]
pub struct Checks {
    open: BTreeMap<(NodeId, ChunkId), Report>,
}

impl Checks {
    /// Notes that a reader could not use the copy of `chunk` on `node`. Returns `false` if this is known already or
    /// there is no room for it.
    pub fn report(&mut self, node: NodeId, chunk: ChunkId, reason: &str, now: Instant) -> bool {
        if self.open.len() >= CHECKS_MAX || self.open.contains_key(&(node, chunk)) {
            return false;
        }
        self.open.insert(
            (node, chunk),
            Report {
                since: now,
                reason: reason.to_owned(),
            },
        );
        true
    }

    /// The copies that `node` should check now.
    pub fn asks(&self, node: NodeId) -> impl Iterator<Item = ChunkId> + '_ {
        let of_node = (node, ChunkId([0; 32]))..=(node, ChunkId([0xff; 32]));
        self.open
            .range(of_node)
            .map(|((_, chunk), _)| *chunk)
            .take(CHECKS_PER_ANSWER_MAX)
    }

    /// Ends the report, because `node` has checked its copy. Returns what the reader had reported.
    pub fn settle(&mut self, node: NodeId, chunk: ChunkId) -> Option<String> {
        self.open.remove(&(node, chunk)).map(|report| report.reason)
    }

    /// Number of copies that `node` still has to check.
    #[must_use]
    pub fn waiting(&self, node: NodeId) -> usize {
        let of_node = (node, ChunkId([0; 32]))..=(node, ChunkId([0xff; 32]));
        self.open.range(of_node).count()
    }

    /// Forgets reports that their node has not answered for too long.
    pub fn expire(&mut self, now: Instant) {
        self.open
            .retain(|_, report| now.saturating_duration_since(report.since) < CHECK_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_asked_about_until_it_is_settled_or_too_old() {
        let mut checks = Checks::default();
        let now = Instant::now();
        let node = NodeId(1);
        let chunk = ChunkId([1; 32]);
        assert!(
            checks.report(node, chunk, "first", now) && !checks.report(node, chunk, "second", now)
        );
        assert!(checks.report(NodeId(2), chunk, "other", now));
        assert_eq!(
            (checks.asks(node).collect::<Vec<_>>(), checks.waiting(node)),
            (vec![chunk], 1)
        );
        assert_eq!(checks.settle(node, chunk).as_deref(), Some("first"));
        assert_eq!(
            (checks.settle(node, chunk), checks.asks(node).count()),
            (None, 0)
        );
        checks.expire(now + CHECK_TIMEOUT);
        assert_eq!(checks.waiting(NodeId(2)), 0);
    }

    #[test]
    fn memory_and_answers_are_bounded() {
        let mut checks = Checks::default();
        let now = Instant::now();
        let id = |n: u32| ChunkId(std::array::from_fn(|at| n.to_be_bytes()[at % 4]));
        let taken = (0..2 * CHECKS_MAX as u32)
            .filter(|n| checks.report(NodeId(1), id(*n), "", now))
            .count();
        assert_eq!(
            (taken, checks.asks(NodeId(1)).count()),
            (CHECKS_MAX, CHECKS_PER_ANSWER_MAX)
        );
    }
}
