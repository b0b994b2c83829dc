//! Records whether a rebalance is running, so that the next leader continues it. Which chunks to move is decided by the
//! leader, in memory only.

use serde::{Deserialize, Serialize};

use super::{command::Reply, event::Fact, state::State};

/// A change of the rebalance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RebalanceChange {
    /// Start one. Has no effect if one is running.
    Start,
    /// End it. `why` is empty if it is complete. Has no effect if none is running.
    End {
        /// The reason in words.
        why: String,
    },
}

/// The running rebalance, or the last one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Rebalance {
    /// Whether it still runs.
    pub running: bool,
    /// When it began, the leader's clock in nanoseconds since the Unix epoch; 0 if there never was one.
    pub started_ns: i64,
    /// When it ended; 0 while it runs.
    pub ended_ns: i64,
    /// Chunks moved, as far as recorded.
    pub chunks: u64,
    /// Bytes of the moved chunks.
    pub bytes: u64,
}

impl State {
    pub(super) fn change_rebalance(&mut self, now_ns: i64, change: &RebalanceChange) -> Reply {
        match (change, self.rebalance.running) {
            (RebalanceChange::Start, true) | (RebalanceChange::End { .. }, false) => {}
            (RebalanceChange::Start, false) => {
                self.rebalance = Rebalance {
                    running: true,
                    started_ns: now_ns,
                    ..Rebalance::default()
                };
                self.event(now_ns, Fact::RebalanceStarted {});
            }
            (RebalanceChange::End { why }, true) => {
                self.rebalance.running = false;
                self.rebalance.ended_ns = now_ns;
                let Rebalance { chunks, bytes, .. } = self.rebalance;
                self.event(
                    now_ns,
                    match why.as_str() {
                        "" => Fact::RebalanceDone { chunks, bytes },
                        why => Fact::RebalanceStopped {
                            chunks,
                            bytes,
                            reason: why.to_owned(),
                        },
                    },
                );
            }
        }
        Reply::Done
    }

    /// Adds the progress that the leader has reported.
    pub(super) fn note_moved(&mut self, fact: &Fact) {
        if let Fact::RebalanceProgress { chunks, bytes, .. } = fact
            && self.rebalance.running
        {
            self.rebalance.chunks = self.rebalance.chunks.saturating_add(*chunks);
            self.rebalance.bytes = self.rebalance.bytes.saturating_add(*bytes);
        }
    }

    /// The running rebalance, or the last one.
    #[must_use]
    pub fn rebalance(&self) -> Rebalance {
        self.rebalance
    }
}
