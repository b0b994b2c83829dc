//! File locks.

use std::time::Duration;

use dfs_common::{InodeId, SessionId, lock::Lock};
use dfs_proto::{convert, status::RpcError, v1};

use super::{MetaService, invalid};

/// Maximum time that a lock request blocks before the client must retry. Shorter than the timeout
/// after which a client looks for another leader.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(500);

pub(super) async fn handle_lock(
    service: &MetaService,
    request: v1::LockRequest,
) -> Result<v1::LockResponse, RpcError> {
    let wire = request
        .lock
        .ok_or_else(|| invalid("the lock request has no lock"))?;
    let session = SessionId(request.session_id);
    let (ino, lock) = convert::lock(session, &wire)?;
    let leader = service.controller.leader().await?;
    let locks = leader.locks();
    let timeout = match convert::lock_action(request.action)? {
        convert::LockAction::TryLock => Duration::ZERO,
        convert::LockAction::Wait => LOCK_WAIT_MAX,
        convert::LockAction::Test => return Ok(not_granted(ino, locks.test(ino, lock).await?)),
        convert::LockAction::Unlock => {
            locks.unlock(ino, lock).await?;
            return Ok(not_granted(ino, None));
        }
    };
    if let Some(conflict) = locks.lock(ino, lock, timeout).await? {
        return Ok(not_granted(ino, Some(conflict)));
    }
    // The new holder must see all earlier changes. If it already does, this saves it two requests.
    let granted = service.raft.read_linearizable(|state| {
        let changes_end = service.raft.changes_end_for(session);
        v1::LockResponse {
            conflict: None,
            attr: state.getattr(ino).ok().map(|attr| (&attr).into()),
            // The epoch as `Watch` reports it.
            changes_epoch: changes_end.epoch ^ leader.incarnation(),
            changes_seq: changes_end.number,
        }
    });
    granted.await
}

fn not_granted(ino: InodeId, conflict: Option<Lock>) -> v1::LockResponse {
    v1::LockResponse {
        conflict: conflict.map(|lock| convert::lock_to_wire(ino, &lock)),
        ..v1::LockResponse::default()
    }
}
