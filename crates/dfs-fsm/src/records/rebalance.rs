//! The replicated state of the rebalancer, which lets a new leader resume it. Which chunks are
//! being moved is known only in the leader's memory.

use super::event::EventKind;

/// The running rebalance, or the last one.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RebalanceState {
    /// Whether it still runs.
    #[prost(bool, tag = "1")]
    pub running: bool,
    /// When it began, the leader's clock in nanoseconds since the Unix epoch; 0 if there never was
    /// one.
    #[prost(int64, tag = "2")]
    pub started_ns: i64,
    /// When it ended; 0 while it runs.
    #[prost(int64, tag = "3")]
    pub ended_ns: i64,
    /// Chunks moved, as far as recorded.
    #[prost(uint64, tag = "4")]
    pub chunks: u64,
    /// Bytes of the moved chunks.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
}

impl RebalanceState {
    /// Starts a rebalance, unless one is running. Returns the event to record.
    pub(crate) fn start(&mut self, now_ns: i64) -> Option<EventKind> {
        if self.running {
            return None;
        }
        *self = Self {
            running: true,
            started_ns: now_ns,
            ..Self::default()
        };
        Some(EventKind::RebalanceStarted {})
    }

    /// Ends the rebalance, if one is running. `reason` is empty if it is complete. Returns the
    /// event to record.
    pub(crate) fn end(&mut self, now_ns: i64, reason: &str) -> Option<EventKind> {
        if !self.running {
            return None;
        }
        self.running = false;
        self.ended_ns = now_ns;
        let Self { chunks, bytes, .. } = *self;
        Some(match reason {
            "" => EventKind::RebalanceDone { chunks, bytes },
            reason => EventKind::RebalanceStopped {
                chunks,
                bytes,
                reason: reason.to_owned(),
            },
        })
    }

    /// Adds the progress that the leader has reported, if a rebalance is running.
    pub(crate) fn add_progress(&mut self, chunks: u64, bytes: u64) {
        if self.running {
            self.chunks = self.chunks.saturating_add(chunks);
            self.bytes = self.bytes.saturating_add(bytes);
        }
    }
}
