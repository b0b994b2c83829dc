//! Detects a lease table that is too small for its clients.
//!
//! A full table alone is normal, because clients keep leases that they no longer use. It is also
//! normal that a few clients exceed their share, as any scan of a large tree does. The table is too
//! small only if many clients keep asking for leases that it has no room for.
//!
//! The tracker counts refusals in *rounds*. A round is complete when [`CLIENTS_PER_ROUND`]
//! different clients have been refused, and a shortage lasts while each round completes within
//! [`ROUND_MAX`].

use std::{collections::BTreeSet, time::Duration};

use dfs_types::{CredentialId, SessionId};

use super::HolderOwner;

/// Number of different clients whose refusals complete a round.
const CLIENTS_PER_ROUND: usize = 16;
/// A round that is not complete after this time ends the shortage.
const ROUND_MAX: Duration = Duration::from_secs(60);

/// Measures for how long many clients have been refused leases because they have used up their
/// share.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct ShortageTracker {
    since: Duration,
    round_start: Duration,
    /// The clients that were refused in this round. A restricted credential counts once, because a
    /// tenant could otherwise fake a shortage by opening more sessions.
    refused: BTreeSet<(CredentialId, Option<SessionId>)>,
}

impl ShortageTracker {
    pub(super) fn record_refusal(&mut self, owner: HolderOwner, now: Duration) {
        if now >= self.round_start + ROUND_MAX {
            self.since = now;
            self.start_round(now);
        }
        let session = (!owner.is_restricted).then_some(owner.session);
        self.refused.insert((owner.credential, session));
        if self.refused.len() == CLIENTS_PER_ROUND {
            self.start_round(now);
        }
    }

    /// Returns for how long the shortage has lasted, or zero if there is none.
    pub(super) fn duration(&self, now: Duration) -> Duration {
        if now >= self.round_start + ROUND_MAX {
            return Duration::ZERO;
        }
        self.round_start.saturating_sub(self.since)
    }

    fn start_round(&mut self, now: Duration) {
        self.round_start = now;
        self.refused.clear();
    }
}
