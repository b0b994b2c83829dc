//! Checks of a caller's access, for the RPC handlers.
//!
//! A credential's *scope* can confine it to a subtree, make it read-only, or map its user ids.
//! [`AccessChecker`] has the rules for that. This module runs reads with a checker, converts and
//! audits its errors, and checks who owns a session.

use dfs_fsm::{AccessChecker, ApplyError, MetaState, SessionRecord, TRANSIENT_BYTES_MIN};
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::{Caller, audit};
use dfs_types::{ErrorCode, InodeId, SessionId, SubvolumeId};

use crate::{
    leader::LeaderError,
    service::{MetaService, clients::logged_changes, limits::read_budget},
};

/// Returns whether the caller's credential has opened `session`.
pub(super) fn owns(caller: &Caller, session: &SessionRecord) -> bool {
    session.credential.id == caller.credential().id
}

/// Checks that `session` exists and belongs to the caller. Another credential's session is
/// indistinguishable from one that has expired.
pub(crate) fn check_session(
    state: &MetaState,
    caller: &Caller,
    session: SessionId,
) -> Result<(), RpcError> {
    match state.cluster().session(session) {
        Some(record) if owns(caller, record) => Ok(()),
        Some(_) | None => Err(LeaderError::SessionExpired { session }.into()),
    }
}

/// Like [`check_session`], on the current state. The owner of a session never changes, so only a
/// failure needs a linearizable read. The session may have ended by the time this returns.
pub(crate) async fn verify_session(
    service: &MetaService,
    caller: &Caller,
    session: SessionId,
) -> Result<(), RpcError> {
    let check = |state: &MetaState| check_session(state, caller, session);
    if service.raft.read_local(check).is_ok() {
        return Ok(());
    }
    service.raft.read_linearizable(check).await?
}

/// Checks that the caller may read the content of the file `ino`. For an unrestricted caller, this
/// does not check that the file exists.
pub(crate) fn check_readable(
    state: &MetaState,
    caller: &Caller,
    ino: InodeId,
) -> Result<(), RpcError> {
    AccessChecker::new(state, caller.credential())
        .check_readable(ino)
        .map_err(|error| reject(caller, "GetLayout", &error))
}

/// Returns `id` if the caller can reach some part of that subvolume, and otherwise
/// [`SubvolumeId::NONE`], so that a response reveals nothing about it.
pub(crate) fn subvolume_in_scope(
    state: &MetaState,
    caller: &Caller,
    id: SubvolumeId,
) -> SubvolumeId {
    let Some(subvolume) = state.namespace().subvolume(id) else {
        return SubvolumeId::NONE;
    };
    let credential = caller.credential();
    if AccessChecker::new(state, credential)
        .check_reachable(subvolume.root)
        .is_ok()
    {
        return id;
    }
    // The caller's subtree may begin below the root of the subvolume.
    let mut dir = InodeId::ROOT;
    for name in credential.scope.path.components() {
        if dir == subvolume.root {
            return id;
        }
        let Ok(child) = state.namespace().lookup(dir, name) else {
            break;
        };
        dir = child.ino;
    }
    SubvolumeId::NONE
}

/// Returns whether the caller may write to the top directory of the subvolume `id`, or to the top
/// directory of the caller's subtree if that directory is in the subvolume.
pub(crate) fn may_write_top_of(
    state: &MetaState,
    checker: &AccessChecker<'_>,
    id: SubvolumeId,
) -> bool {
    let root = state
        .namespace()
        .subvolume(id)
        .map(|subvolume| subvolume.root);
    let mut tops = root.into_iter().chain(checker.subtree_root());
    tops.any(|dir| checker.writable_subvolume(dir) == Some(id))
}

/// Returns the innermost subvolume that contains the top of the caller's subtree, or
/// [`SubvolumeId::NONE`]. Returns `None` if the subtree does not exist.
pub(crate) fn subtree_subvolume(state: &MetaState, caller: &Caller) -> Option<SubvolumeId> {
    let mut path = caller.credential().scope.path.components();
    let root = path.try_fold(InodeId::ROOT, |dir, name| {
        state.namespace().lookup(dir, name).map(|child| child.ino)
    });
    let subvolume = state.namespace().subvolume_of(root.ok()?);
    Some(subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id))
}

/// Returns the limit on the caller's uncommitted uploads. The limit is derived from the caller's
/// subtree and not from the subvolume that a request names, because a client may commit a chunk
/// anywhere in its subtree.
pub(crate) fn upload_limit(state: &MetaState, caller: &Caller) -> Option<v1::UploadLimit> {
    let Some(subvolume) = subtree_subvolume(state, caller) else {
        // Deleting the directory of a tenant must not lift its limit.
        return Some(v1::UploadLimit {
            subvolume: SubvolumeId::NONE.0,
            bytes: TRANSIENT_BYTES_MIN,
        });
    };
    let lineage = state.namespace().subvolumes().lineage(subvolume);
    let limits = lineage.filter_map(|subvolume| {
        Some(v1::UploadLimit {
            subvolume: subvolume.id.0,
            bytes: subvolume.transient_limit()?,
        })
    });
    limits.min_by_key(|limit| limit.bytes)
}

/// Fails if the caller's credential is read-only.
pub(crate) fn check_not_read_only(caller: &Caller) -> Result<(), RpcError> {
    if caller.credential().scope.read_only {
        return Err(LeaderError::Rejected(ApplyError::ReadOnlyCredential).into());
    }
    Ok(())
}

/// Runs `f` in [`read_budget::read`], with the caller's checker. `method` names the RPC in the
/// audit log.
pub(crate) async fn read<R>(
    service: &MetaService,
    caller: &Caller,
    method: &str,
    f: impl Fn(&MetaState, &AccessChecker<'_>) -> Result<R, ApplyError>,
) -> Result<R, RpcError> {
    let checked = |state: &MetaState| f(state, &AccessChecker::new(state, caller.credential()));
    read_budget::read(service, caller, checked)
        .await?
        .map_err(|error| reject(caller, method, &error))
}

/// Like [`read`], but the result includes the changes that other clients still have in their
/// write-behind logs, for `ino` and for the inodes that `further` finds in the result.
pub(crate) async fn read_current<R>(
    service: &MetaService,
    caller: &Caller,
    method: &str,
    ino: InodeId,
    f: impl Fn(&MetaState, &AccessChecker<'_>) -> Result<R, ApplyError>,
    further: impl Fn(&R) -> Vec<InodeId>,
) -> Result<R, RpcError> {
    let checked = |state: &MetaState| f(state, &AccessChecker::new(state, caller.credential()));
    let revealed = |result: &Result<R, ApplyError>| {
        let mut inodes = result.as_ref().map_or_else(|_| Vec::new(), &further);
        inodes.push(ino);
        inodes
    };
    logged_changes::read(service, caller, checked, revealed)
        .await?
        .map_err(|error| reject(caller, method, &error))
}

/// Like [`read_current`], for a result that reveals only `ino`.
pub(crate) async fn read_inode<R>(
    service: &MetaService,
    caller: &Caller,
    method: &str,
    ino: InodeId,
    f: impl Fn(&MetaState, &AccessChecker<'_>) -> Result<R, ApplyError>,
) -> Result<R, RpcError> {
    read_current(service, caller, method, ino, f, |_| Vec::new()).await
}

/// Converts an error for a response. An access denial is written to the audit log here, unless the
/// dispatcher recognizes it by its error code and logs it itself.
pub(crate) fn reject(caller: &Caller, method: &str, error: &ApplyError) -> RpcError {
    let code = error.code();
    if !matches!(code, ErrorCode::PermissionDenied | ErrorCode::ReadOnly) {
        audit_if_denial(caller, method, error);
    }
    RpcError::new(code, error.to_string())
}

/// Writes `error` to the audit log if the caller's scope has caused it.
pub(crate) fn audit_if_denial(caller: &Caller, method: &str, error: &ApplyError) {
    let reason = match error {
        ApplyError::HiddenInode { ino } => {
            let path = &caller.credential().scope.path;
            format!("inode {ino} is outside of {path}")
        }
        error if error.is_denial() => error.to_string(),
        _ => return,
    };
    audit::denial(caller, method, &RpcError::new(error.code(), reason));
}
