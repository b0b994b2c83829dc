//! File locks.

use std::time::Duration;

use dfs_common::SessionId;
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
    let (ino, lock) = convert::lock(SessionId(request.session_id), &wire)?;
    let leader = service.controller.leader().await?;
    let locks = leader.locks();
    let conflict = match convert::lock_action(request.action)? {
        convert::LockAction::TryLock => locks.lock(ino, lock, Duration::ZERO).await?,
        convert::LockAction::Wait => locks.lock(ino, lock, LOCK_WAIT_MAX).await?,
        convert::LockAction::Test => locks.test(ino, lock).await?,
        convert::LockAction::Unlock => {
            locks.unlock(ino, lock).await?;
            None
        }
    };
    Ok(v1::LockResponse {
        conflict: conflict.map(|lock| convert::lock_to_wire(ino, &lock)),
    })
}
