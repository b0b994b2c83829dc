//! Per-credential accounting: how many leases a credential's holders have, and for how long they
//! have delayed other credentials' changes by acknowledging recalls late.

use std::time::Duration;

use crate::LEASE_TERM;

/// Shorter delays are normal, and are not counted.
const LATE: Duration = Duration::from_millis(200);
/// The total delay within one [`PERIOD`] at which a credential is suspended. A single crashed
/// client causes less delay than this.
const DELAY_MAX: Duration = LEASE_TERM.saturating_mul(3);
/// The time over which delays add up, and the length of a suspension.
const PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct CredentialAccount {
    leases: usize,
    delay: Duration,
    /// The end of the last recorded delay. Overlapping delays count only once.
    counted_until: Duration,
    period_end: Duration,
}

impl CredentialAccount {
    pub(super) fn leases(&self) -> usize {
        self.leases
    }

    pub(super) fn add_lease(&mut self) {
        self.leases += 1;
    }

    pub(super) fn remove_lease(&mut self) {
        self.leases -= 1;
    }

    /// Records that a request of another credential has waited for this one from `since` to `now`.
    pub(super) fn record_delay(&mut self, since: Duration, now: Duration) {
        if now.saturating_sub(since) < LATE {
            return;
        }
        if now >= self.period_end {
            self.delay = Duration::ZERO;
            self.period_end = now + PERIOD;
        }
        self.delay += now.saturating_sub(since.max(self.counted_until));
        self.counted_until = now;
        if self.delay >= DELAY_MAX {
            self.period_end = now + PERIOD;
        }
    }

    /// Whether the credential gets no terms, because it has acknowledged late too often.
    pub(super) fn is_suspended(&self, now: Duration) -> bool {
        self.delay >= DELAY_MAX && now < self.period_end
    }

    pub(super) fn is_unused(&self, now: Duration) -> bool {
        self.leases == 0 && now >= self.period_end
    }
}
