//! File locks.

use std::{collections::BTreeMap, time::Duration};

use dfs_fsm::AccessChecker;
use dfs_proto::{convert, status::RpcError, v1};
use dfs_rpc::security::Caller;
use dfs_types::{
    ErrorCode, InodeId, SessionId,
    lock::{Lock, LockMode},
};
use tokio::time::Instant;

use super::logged_changes;
use crate::{
    leader::{
        Leader,
        clients::{lock_queries::LockAnswer, locks::LockDecision},
    },
    service::{MetaService, invalid, security::access},
};

/// Maximum time that a lock request blocks before the client must retry. Shorter than the timeout
/// after which a client looks for another leader.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(500);

pub(crate) async fn handle_lock(
    service: &MetaService,
    caller: &Caller,
    request: v1::LockRequest,
) -> Result<v1::LockResponse, RpcError> {
    let wire = request
        .lock
        .ok_or_else(|| invalid("the lock request has no lock"))?;
    let session = SessionId(request.session_id);
    let (ino, lock) = convert::lock(session, &wire)?;
    let leader = service.controller.leader().await?;
    let locks = leader.locks();
    let action = convert::lock_action(request.action)?;
    match access::verify_session(service, caller, session).await {
        // A session that has ended holds no locks.
        Err(error)
            if error.code == ErrorCode::SessionExpired
                && matches!(action, convert::LockAction::Unlock) =>
        {
            return Ok(v1::LockResponse::default());
        }
        result => result?,
    }
    let timeout = match action {
        convert::LockAction::TryLock => Duration::ZERO,
        convert::LockAction::Wait => LOCK_WAIT_MAX,
        convert::LockAction::Test => {
            check_lock(service, caller, session, ino, LockMode::Shared).await?;
            let conflict = locks.test(ino, lock).await?;
            let decision = conflict.map_or(LockDecision::Applied, LockDecision::Conflict);
            return Ok(response(ino, decision));
        }
        convert::LockAction::Unlock => {
            return Ok(response(ino, locks.unlock(ino, lock, request.epoch).await?));
        }
    };
    check_lock(service, caller, session, ino, lock.kind).await?;
    if !locks.renew_mark(session) {
        let credential = caller.credential().id;
        service
            .shares
            .run(credential, 0, locks.mark(session))
            .await?;
    }
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    let mut decision = locks.lock(ino, lock, request.epoch, timeout).await?;
    let mut answer = None;
    if timeout.is_zero() {
        (decision, answer) =
            ask_holders(&leader, ino, lock, request.epoch, decision, deadline).await?;
    }
    if decision != LockDecision::Applied {
        return Ok(v1::LockResponse {
            is_releasing: answer == Some(LockAnswer::Releasing),
            ..response(ino, decision)
        });
    }
    // Return the file's attributes, because the new holder of the lock must see all earlier
    // commits. If its cache is current, they save it a request. The lock is already granted, so a
    // failure to read them must not fail the request.
    let attr = logged_changes::read(
        service,
        caller,
        |state| AccessChecker::new(state, caller.credential()).getattr(ino),
        |_| vec![ino],
    )
    .await;
    Ok(v1::LockResponse {
        attr: attr.ok().and_then(Result::ok).map(|attr| (&attr).into()),
        ..response(ino, decision)
    })
}

/// Repeats a non-blocking request with the result `decision` after asking each session whose lock
/// conflicts with it, once. Returns the final result, and the answer of the session that it
/// conflicts with.
async fn ask_holders(
    leader: &Leader,
    ino: InodeId,
    lock: Lock,
    epoch: u64,
    mut decision: LockDecision,
    deadline: Instant,
) -> Result<(LockDecision, Option<LockAnswer>), RpcError> {
    // A client waits for its own releases by itself.
    let mut answers = BTreeMap::from([(lock.owner.session, None)]);
    while let LockDecision::Conflict(held) = decision
        && Instant::now() < deadline
    {
        let holder = held.owner.session;
        if let Some(answer) = answers.get(&holder) {
            return Ok((decision, *answer));
        }
        let answer = leader.leases().query_locks(holder, ino, deadline).await;
        answers.insert(holder, answer);
        decision = leader
            .locks()
            .lock(ino, lock, epoch, Duration::ZERO)
            .await?;
    }
    Ok((decision, None))
}

async fn check_lock(
    service: &MetaService,
    caller: &Caller,
    session: SessionId,
    ino: InodeId,
    mode: LockMode,
) -> Result<(), RpcError> {
    if caller.credential().scope.is_unrestricted() {
        return Ok(());
    }
    // An uncommitted file has no inode to check. If the session has joined another client's
    // reservation, the inode number is not leased to its credential either, so the reservation is
    // what authorizes the lock.
    let is_reserved = service
        .controller
        .try_leader()?
        .reservations()
        .holds(session, ino);
    access::read(service, caller, "Lock", |state, checker| {
        if is_reserved && state.namespace().link_state(ino).is_none() {
            return Ok(());
        }
        checker.check_lock(ino, mode)
    })
    .await
}

fn response(ino: InodeId, decision: LockDecision) -> v1::LockResponse {
    let mut response = v1::LockResponse::default();
    match decision {
        LockDecision::Applied => {}
        LockDecision::Conflict(lock) => response.conflict = Some(convert::lock_to_wire(ino, &lock)),
        LockDecision::Outdated { newer_epoch } => response.newer_epoch = Some(newer_epoch),
    }
    response
}
