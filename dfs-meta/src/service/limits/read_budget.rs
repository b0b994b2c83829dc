//! Bounds the work of the reads that clients cause, and shares the CPU between credentials.
//!
//! A read first runs on the calling task, where it may access so few records that it costs about as
//! much as receiving the request. If it needs more, it is interrupted and waits for a *turn*, which
//! is one of its credential's permits for large reads. It then runs again, outside of the async
//! runtime's workers, and may access as many records as a Raft command. However many requests a
//! credential sends, its large reads thus occupy [`TURNS`] threads, and no other request queues
//! behind them.

use std::{collections::BTreeMap, future::poll_fn, pin::pin, sync::Arc, time::Duration};

use dfs_fsm::{AccessChecker, COMMAND_RECORDS_MAX, MetaState};
use dfs_proto::status::RpcError;
use dfs_rpc::security::Caller;
use dfs_types::{CredentialId, ErrorCode};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use crate::{blocking::allow_blocking, service::MetaService};

/// Maximum number of records that a read accesses without a turn.
pub(crate) const SMALL_READ_RECORDS_MAX: u64 = 256;
/// Number of large reads that one credential may have in progress.
const TURNS: usize = 2;
/// Maximum time that a request waits for a turn.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The turns of all credentials that have sent a large read.
#[derive(Default)]
pub(crate) struct ReadTurns(Mutex<BTreeMap<CredentialId, Arc<Semaphore>>>);

impl ReadTurns {
    /// Waits for a turn of `credential`. A request must not wait for a second turn while it holds
    /// one, or requests could deadlock.
    pub(crate) async fn acquire(
        &self,
        credential: CredentialId,
    ) -> Result<OwnedSemaphorePermit, RpcError> {
        let turns = {
            let mut all = self.0.lock();
            let turns = all.entry(credential);
            Arc::clone(turns.or_insert_with(|| Arc::new(Semaphore::new(TURNS))))
        };
        let turn = timeout(WAIT_MAX, turns.acquire_owned()).await;
        turn.ok().and_then(Result::ok).ok_or_else(|| {
            let message = format!(
                "cannot read the metadata: credential {credential} has too many large requests in \
                 progress; send fewer at a time"
            );
            RpcError::new(ErrorCode::Overloaded, message)
        })
    }
}

/// Runs `f` in [`MetaService::read_state`], within the budget of `caller`. `f` may be interrupted
/// and run again.
///
/// # Errors
/// Those of [`large_read`].
pub(crate) async fn read<R>(
    service: &MetaService,
    caller: &Caller,
    f: impl Fn(&MetaState) -> R,
) -> Result<R, RpcError> {
    let small = service.read_state(|state| state.read_metered(SMALL_READ_RECORDS_MAX, &f));
    if let Some(result) = small.await? {
        return Ok(result);
    }
    large_read(service, caller, f).await
}

/// Like [`read`], for an `f` that usually accesses many records.
///
/// # Errors
/// Those of [`MetaService::read_state`]; `Overloaded` without a turn; `TooLarge` if `f` exceeds the
/// work budget.
pub(crate) async fn large_read<R>(
    service: &MetaService,
    caller: &Caller,
    f: impl FnOnce(&MetaState) -> R,
) -> Result<R, RpcError> {
    let _turn = service.turns.acquire(caller.credential().id).await?;
    let result = service
        .read_state(|state| allow_blocking(|| state.read_metered(COMMAND_RECORDS_MAX, f)))
        .await?;
    result.ok_or_else(|| {
        let message = format!(
            "cannot serve the request: it reads more than {COMMAND_RECORDS_MAX} metadata records; \
             ask for fewer entries, or move the files closer to the root"
        );
        RpcError::new(ErrorCode::TooLarge, message)
    })
}

/// Runs `work`, which checks the access of `caller` in places where it cannot be interrupted, such
/// as under a lock. If these checks are large, `work` waits for a turn and runs off the runtime.
/// `work` must not call [`read`] or [`large_read`].
///
/// # Errors
/// Those of `work`; `Overloaded` if it has not started.
pub(crate) async fn with_checks<R>(
    service: &MetaService,
    caller: &Caller,
    size: ReadSize,
    work: impl Future<Output = Result<R, RpcError>>,
) -> Result<R, RpcError> {
    let mut work = pin!(work);
    match size {
        ReadSize::Small => work.await,
        ReadSize::Large => {
            let _turn = service.turns.acquire(caller.credential().id).await?;
            poll_fn(|context| allow_blocking(|| work.as_mut().poll(context))).await
        }
    }
}

/// Whether the access checks of a request need a turn.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadSize {
    Small,
    Large,
}

impl ReadSize {
    /// Determines the size by a trial run of `checks` on the local state. The checks of an
    /// unrestricted credential read no records.
    pub(crate) fn of_checks(
        service: &MetaService,
        caller: &Caller,
        checks: impl FnOnce(&AccessChecker<'_>),
    ) -> Self {
        let credential = caller.credential();
        if credential.scope.is_unrestricted() {
            return Self::Small;
        }
        let rehearse = |state: &MetaState| checks(&AccessChecker::new(state, credential));
        service
            .raft
            .read_local(|state| state.read_metered(SMALL_READ_RECORDS_MAX, rehearse))
            .map_or(Self::Large, |()| Self::Small)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn busy_credential_delays_only_itself() {
        let turns = ReadTurns::default();
        let greedy = CredentialId([1; 16]);
        let try_turn = |credential| turns.acquire(credential).now_or_never();
        let mut held: Vec<_> = (0..TURNS).map(|_| try_turn(greedy).unwrap()).collect();
        assert!(try_turn(greedy).is_none());
        assert!(try_turn(CredentialId([2; 16])).is_some());
        held.pop();
        assert!(try_turn(greedy).is_some());
    }
}
