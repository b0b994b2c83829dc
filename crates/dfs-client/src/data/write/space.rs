//! Takes space for a write from the client's space grant, and waits for a larger grant if
//! necessary.
//!
//! A *grant* is an amount of cluster space or quota that the leader promises to a session in
//! advance, so that a lack of space fails the `write` call instead of a later upload.

use std::time::Duration;

use dfs_proto::space::SpacePool;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Error,
    connection::meta_client::MetaClient,
    state::session::{GrantOutcome, SpaceCharge},
};

/// Time without a response from the leader after which a write proceeds without a grant, unless its
/// space is known to be scarce. The client buffers written data through an outage, so a write must
/// not fail merely because it is the first in a while and has no grant yet. This time is longer
/// than a failover.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before the leader is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Takes `amount` from the grant for `pool`, and asks the leader for more if necessary.
///
/// A refusal may be due to this client's own pending requests: a commit in flight counts both in
/// the quota and in the grant, and a removal in the write-behind log has freed nothing yet. So
/// after the first refusal, this function drains the log, awaits `settled`, and asks again.
/// `settled` must complete when the caller's own requests have finished.
///
/// # Errors
/// [`Error::SpaceRefused`], or the deadline expired.
pub(crate) async fn charge_space(
    meta: &MetaClient,
    pool: SpacePool,
    amount: u64,
    settled: impl Future<Output = Result<(), Error>> + Send,
) -> Result<SpaceCharge, Error> {
    match meta.sessions().space().try_charge(pool, amount) {
        Some(charge) => Ok(charge),
        // Boxed, so that the future of a write stays small.
        None => Box::pin(wait_for_grant(meta, pool, amount, settled)).await,
    }
}

async fn wait_for_grant(
    meta: &MetaClient,
    pool: SpacePool,
    amount: u64,
    settled: impl Future<Output = Result<(), Error>>,
) -> Result<SpaceCharge, Error> {
    let sessions = meta.sessions();
    let grants = sessions.space();
    let deadline = meta.options().deadline;
    let response_timeout = RESPONSE_TIMEOUT.min(deadline / 2);
    let since = Instant::now();
    let mut settled = Some(settled);
    let mut shortage = None;
    loop {
        let request = grants.request(pool, amount, since);
        // Grants arrive with session renewals. Wait for up to two, because the first to finish may
        // have started before the request.
        let renewals = sessions.renew_until(2, || grants.is_answered(&request));
        // A timeout needs no handling here, because `outcome` below reports it as `Unanswered`.
        drop(timeout(response_timeout, renewals).await);
        let is_overdue = since.elapsed() >= response_timeout;
        match grants.outcome(&request) {
            GrantOutcome::Granted(charge) => return Ok(charge),
            GrantOutcome::Outdated => {}
            GrantOutcome::Unanswered if is_overdue && grants.assume_grant(&request) => continue,
            GrantOutcome::Unanswered => sleep(RETRY_DELAY).await,
            GrantOutcome::Refused { error, may_retry } => {
                let error = shortage.insert(Error::SpaceRefused(error));
                if let Some(settled) = settled.take() {
                    meta.drain_log().await?;
                    settled.await?;
                    continue;
                }
                if !may_retry {
                    return Err(error.clone());
                }
                sleep(RETRY_DELAY).await;
            }
        }
        if since.elapsed() >= deadline && !meta.waits_past_deadline() {
            return Err(shortage.unwrap_or_else(|| meta.stalled("reserve space".to_owned())));
        }
    }
}
