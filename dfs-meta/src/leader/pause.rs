//! Detects that this process was suspended, alone or with its machine.
//!
//! A suspended leader receives no heartbeats or renewals, and must not treat their senders as
//! failed. This matters mostly for a single metadata node, which is still the leader afterwards; in
//! a larger group another node has usually taken over.

use std::time::{Duration, Instant};

use super::LeaderSettings;

/// A gap of this length always counts as a pause.
const THRESHOLD_MAX: Duration = Duration::from_secs(3);

/// Detects a suspension from the gaps between the uses of a component. The component's background
/// task uses it once per tick, so a much longer gap means that the process did not run.
#[derive(Debug)]
pub(crate) struct PauseDetector {
    last_use: Instant,
    threshold: Duration,
}

impl PauseDetector {
    pub(super) fn new(settings: &LeaderSettings, now: Instant) -> Self {
        // A shorter pause needs no detection, because it cannot make a node suspect whose
        // heartbeats are on time.
        let tolerated_pause = settings.suspect.saturating_sub(settings.heartbeat);
        Self {
            last_use: now,
            threshold: tolerated_pause.max(settings.tick * 2).min(THRESHOLD_MAX),
        }
    }

    /// Records a use. Returns the time since the previous one if it amounts to a pause.
    pub(super) fn observe(&mut self, now: Instant) -> Option<Duration> {
        let gap = now.saturating_duration_since(self.last_use);
        self.last_use = now;
        (gap > self.threshold).then_some(gap)
    }
}
