//! Shares the queue of Raft proposals between credentials.
//!
//! Each credential may have about two Raft log entries' worth of proposals in the queue, and its
//! further requests wait here. So however many requests one credential sends, the commands of other
//! credentials and of the leader wait behind only a few entries. The state machine also has a *work
//! budget*, which bounds the records that a credential's commands may access in each entry.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dfs_proto::status::RpcError;
use dfs_types::{CredentialId, ErrorCode};
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until, timeout},
};

/// Bytes of proposals that one credential may have in progress.
const SHARE_BYTES: usize = 2 << 20;
/// The minimum size that a proposal counts as, so that a share holds at most 1,024 proposals.
const PROPOSAL_BYTES_MIN: usize = 2 << 10;
/// Maximum time that a request waits for its share.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum pause of a credential whose proposal has exceeded the state machine's work budget.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// After such a pause, the credential's proposals run one at a time for a period of this many times
/// the duration of the failed proposal.
const SERIAL_FACTOR: u32 = 4;

/// The shares of all credentials that have proposed a command.
#[derive(Default)]
pub(crate) struct ProposalShares(Mutex<BTreeMap<CredentialId, Arc<ProposalShare>>>);

struct ProposalShare {
    bytes: Semaphore,
    penalty: Mutex<Option<Penalty>>,
    /// Held by the only proposal in progress during a penalty.
    serial: tokio::sync::Mutex<()>,
}

/// How a credential is slowed down after its proposal has exceeded the work budget.
#[derive(Clone, Copy)]
struct Penalty {
    serial_until: Instant,
    paused_until: Instant,
}

impl ProposalShares {
    /// Runs `proposal`, whose request has `bytes`, once it fits into the share of `credential`.
    ///
    /// If the proposal exceeds the state machine's work budget, the credential's next proposals
    /// pause for as long as this one took. A client that keeps exceeding the budget thus leaves the
    /// state machine to other clients in between. After the pause, its waiting proposals start one
    /// at a time, because together they would fill several log entries.
    ///
    /// # Errors
    /// Those of `proposal`, or `Overloaded` if it has not started.
    pub(crate) async fn run<R>(
        &self,
        credential: CredentialId,
        bytes: usize,
        proposal: impl Future<Output = Result<R, RpcError>>,
    ) -> Result<R, RpcError> {
        let share = self.share_of(credential);
        let weight = bytes.clamp(PROPOSAL_BYTES_MIN, SHARE_BYTES) as u32;
        let penalty = || *share.penalty.lock();
        let admission = timeout(WAIT_MAX, async {
            let permit = share.bytes.acquire_many(weight).await;
            if penalty().is_none_or(|penalty| penalty.serial_until <= Instant::now()) {
                return (permit, None);
            }
            (permit, Some(share.serial.lock().await))
        });
        let _admitted = admission.await.map_err(|_| {
            let message = format!(
                "cannot queue the change: credential {credential} has too many in progress; send \
                 fewer at a time"
            );
            RpcError::new(ErrorCode::Overloaded, message)
        })?;
        let paused_until = penalty().map(|penalty| penalty.paused_until);
        if let Some(until) = paused_until.filter(|until| *until > Instant::now()) {
            sleep_until(until).await;
        }
        let started = Instant::now();
        let result = proposal.await;
        if let Err(error) = &result
            && matches!(error.code, ErrorCode::TooLarge | ErrorCode::Overloaded)
        {
            let duration = started.elapsed();
            let paused_until = Instant::now() + duration.min(PAUSE_MAX);
            let mut penalty = share.penalty.lock();
            let penalty = penalty.get_or_insert(Penalty {
                serial_until: paused_until,
                paused_until,
            });
            penalty.paused_until = penalty.paused_until.max(paused_until);
            let serial_until = paused_until + duration * SERIAL_FACTOR;
            penalty.serial_until = penalty.serial_until.max(serial_until);
        }
        result
    }

    fn share_of(&self, credential: CredentialId) -> Arc<ProposalShare> {
        let mut shares = self.0.lock();
        let share = shares.entry(credential).or_insert_with(|| {
            Arc::new(ProposalShare {
                bytes: Semaphore::new(SHARE_BYTES),
                penalty: Mutex::new(None),
                serial: tokio::sync::Mutex::new(()),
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
    async fn proposals_start_one_at_a_time_during_a_penalty() {
        let shares = ProposalShares::default();
        *shares.share_of(GREEDY).penalty.lock() = Some(Penalty {
            serial_until: Instant::now() + Duration::from_secs(3600),
            paused_until: Instant::now(),
        });
        let mut first = Box::pin(shares.run::<()>(GREEDY, 0, pending()));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(!is_admitted(&shares, GREEDY));
        drop(first);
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
