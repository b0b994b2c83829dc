//! The replicated state of the rebalancer, which lets a new leader resume it. The choice of chunks
//! is soft state of the leader.

use serde::{Deserialize, Serialize};

use crate::{cluster::event::EventKind, command::CommandReply, state::MetaState};

/// A change of the rebalance.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(strum::VariantNames))]
pub enum RebalanceChange {
    /// Start one. Has no effect if one is running.
    Start,
    /// End it. `reason` is empty if it is complete. Has no effect if none is running.
    End {
        /// Human-readable reason.
        reason: String,
    },
}

/// The running rebalance, or the last one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RebalanceState {
    /// Whether it still runs.
    pub running: bool,
    /// When it began, the leader's clock in nanoseconds since the Unix epoch; 0 if there never was
    /// one.
    pub started_ns: i64,
    /// When it ended; 0 while it runs.
    pub ended_ns: i64,
    /// Chunks moved, as far as recorded.
    pub chunks: u64,
    /// Bytes of the moved chunks.
    pub bytes: u64,
}

impl MetaState {
    pub(crate) fn change_rebalance(
        &mut self,
        now_ns: i64,
        change: &RebalanceChange,
    ) -> CommandReply {
        match (change, self.rebalance.running) {
            (RebalanceChange::Start, true) | (RebalanceChange::End { .. }, false) => {}
            (RebalanceChange::Start, false) => {
                self.rebalance = RebalanceState {
                    running: true,
                    started_ns: now_ns,
                    ..RebalanceState::default()
                };
                self.event(now_ns, EventKind::RebalanceStarted {});
            }
            (RebalanceChange::End { reason }, true) => {
                self.rebalance.running = false;
                self.rebalance.ended_ns = now_ns;
                let RebalanceState { chunks, bytes, .. } = self.rebalance;
                self.event(
                    now_ns,
                    match reason.as_str() {
                        "" => EventKind::RebalanceDone { chunks, bytes },
                        reason => EventKind::RebalanceStopped {
                            chunks,
                            bytes,
                            reason: reason.to_owned(),
                        },
                    },
                );
            }
        }
        CommandReply::Done
    }

    /// Adds the progress that the leader has reported.
    pub(crate) fn record_rebalance_progress(&mut self, kind: &EventKind) {
        if let EventKind::RebalanceProgress { chunks, bytes, .. } = kind
            && self.rebalance.running
        {
            self.rebalance.chunks = self.rebalance.chunks.saturating_add(*chunks);
            self.rebalance.bytes = self.rebalance.bytes.saturating_add(*bytes);
        }
    }

    /// The running rebalance, or the last one.
    #[must_use]
    pub fn rebalance(&self) -> RebalanceState {
        self.rebalance
    }
}
