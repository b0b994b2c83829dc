//! Shares the queue of Raft proposals between credentials.
//!
//! The queue is first in, first out. Each credential may fill about two log entries of it, and its
//! further requests wait here. However many those are, the commands of other credentials and of the
//! leader wait for only a few entries, in each of which the state machine bounds the work of the
//! credential.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dfs_common::{CredentialId, ErrorCode};
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout},
};

/// Bytes of proposals that one credential may have in progress.
const SHARE_BYTES: usize = 2 << 20;
/// What a small proposal counts, so that a share has at most 1,024.
const PROPOSAL_BYTES_MIN: usize = 2 << 10;
/// Maximum time that a request waits for its share.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum pause of a credential that has exceeded a budget.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The shares of all credentials that have proposed a command.
#[derive(Default)]
pub(super) struct ProposalShares(Mutex<BTreeMap<CredentialId, Arc<ProposalShare>>>);

struct ProposalShare {
    bytes: Semaphore,
    paused_until: Mutex<Option<Instant>>,
}

impl ProposalShares {
    /// Runs `proposal`, whose request has `bytes`, once it fits into the share of `credential`.
    ///
    /// If the proposal exceeds a budget, the credential pauses for as long as the proposal took. A
    /// client that keeps doing so leaves the state machine to the others in between.
    ///
    /// # Errors
    /// Those of `proposal`, or `Overloaded` if it has not started.
    pub(super) async fn run<R>(
        &self,
        credential: CredentialId,
        bytes: usize,
        proposal: impl Future<Output = Result<R, RpcError>>,
    ) -> Result<R, RpcError> {
        let share = self.share_of(credential);
        let weight = bytes.clamp(PROPOSAL_BYTES_MIN, SHARE_BYTES) as u32;
        let admission = timeout(WAIT_MAX, share.bytes.acquire_many(weight)).await;
        let _permit = admission.map_err(|_| {
            let message = "cannot queue the change: the credential has too many in progress";
            RpcError::new(ErrorCode::Overloaded, message)
        })?;
        let paused_until = *share.paused_until.lock();
        if let Some(until) = paused_until.filter(|until| *until > Instant::now()) {
            sleep_until(until).await;
        }
        let started = Instant::now();
        let result = proposal.await;
        if let Err(error) = &result
            && matches!(error.code, ErrorCode::TooLarge | ErrorCode::Overloaded)
        {
            let until = Instant::now() + started.elapsed().min(PAUSE_MAX);
            let mut paused_until = share.paused_until.lock();
            *paused_until = Some(until).max(*paused_until);
        }
        result
    }

    fn share_of(&self, credential: CredentialId) -> Arc<ProposalShare> {
        let mut shares = self.0.lock();
        let share = shares.entry(credential).or_insert_with(|| {
            Arc::new(ProposalShare {
                bytes: Semaphore::new(SHARE_BYTES),
                paused_until: Mutex::new(None),
            })
        });
        Arc::clone(share)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt as _;

    use super::*;

    const GREEDY: CredentialId = CredentialId([1; 16]);
    const OTHER: CredentialId = CredentialId([2; 16]);

    fn is_admitted(shares: &ProposalShares, credential: CredentialId) -> bool {
        let proposal = shares.run(credential, 0, ready(Ok(())));
        proposal.now_or_never().is_some()
    }

    #[tokio::test]
    async fn full_share_delays_only_its_credential() {
        let shares = ProposalShares::default();
        let mut large = Box::pin(shares.run::<()>(GREEDY, 30 << 20, pending()));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(!is_admitted(&shares, GREEDY));
        assert!(is_admitted(&shares, OTHER));
        drop(large);
        assert!(is_admitted(&shares, GREEDY));
    }

    #[tokio::test]
    async fn credential_pauses_after_exceeding_a_budget() {
        const WORK: Duration = Duration::from_millis(50);
        let shares = ProposalShares::default();
        let started = Instant::now();
        let aborted = shares.run::<()>(GREEDY, 0, async {
            tokio::time::sleep(WORK).await;
            Err(ErrorCode::TooLarge.into())
        });
        assert!(aborted.await.is_err());
        assert!(is_admitted(&shares, OTHER));
        let next = shares.run(GREEDY, 0, async { Ok(started.elapsed()) });
        assert!(next.await.unwrap() >= 2 * WORK);
    }
}
