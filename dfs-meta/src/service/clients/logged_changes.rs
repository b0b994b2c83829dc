//! The leader's side of write-behind. A client with an exclusive lease completes changes locally,
//! queues them in a log, and sends them later in *batches*. This module makes other requests wait
//! for such logs, and has the helpers for handling a batch.
//!
//! A read must include the changes that other clients have logged, so it recalls their leases
//! first. A read with a staleness bound does not, and never waits for a client.

use std::collections::BTreeSet;

use dfs_fsm::{AccessChecker, EventKind, MetaState};
use dfs_proto::{
    footprint::{Atomicity, Footprint},
    status::RpcError,
    v1::{self, mutate_request::Op},
};
use dfs_rpc::security::Caller;
use dfs_types::{
    InodeId, SessionId,
    commit::DirectoryClaim,
    credential::{Credential, IdentityMapping, Role, SubtreePath},
};

use crate::{
    leader::Leader,
    service::{MetaService, limits::read_budget},
};

/// Like [`read_budget::read`], but includes other clients' logged changes. `revealed` returns the
/// inodes on whose state a result of `f` depends. If another client may have logged changes to one
/// of them, that client's log is recalled and applied, and `f` runs again.
pub(crate) async fn read<R>(
    service: &MetaService,
    caller: &Caller,
    f: impl Fn(&MetaState) -> R,
    revealed: impl Fn(&R) -> Vec<InodeId>,
) -> Result<R, RpcError> {
    if service.read_bound.is_some() {
        return read_budget::read(service, caller, f).await;
    }
    let leader = service.controller.leader().await?;
    let leases = leader.leases();
    let credential = caller.credential();
    let reader = service
        .holder
        .and_then(|holder| leases.session_of(holder, credential.id));
    let mut drained = BTreeSet::new();
    while let Some(drained_logs) = leases.foreign_logs(reader) {
        let (result, mut dirs) = read_budget::read(service, caller, |state| {
            let result = f(state);
            let checker = AccessChecker::new(state, credential);
            // Ignore the inodes that the credential cannot reach, so that a denied request recalls
            // no lease.
            let visible = revealed(&result)
                .into_iter()
                .filter(|ino| checker.getattr(*ino).is_ok());
            let dirs: Vec<_> = visible
                .filter_map(|ino| state.namespace().covering_directory(ino))
                .collect();
            (result, dirs)
        })
        .await?;
        // Recall each directory only once. Anything that was logged there after the first recall is
        // concurrent with this read, and need not be included.
        dirs.retain(|dir| drained.insert(*dir));
        if dirs.is_empty() {
            return Ok(result);
        }
        leases.recall_for_read(&dirs, reader, credential.id).await;
        if leases.drained_logs() == drained_logs {
            return Ok(result);
        }
    }
    read_budget::read(service, caller, f).await
}

/// Recalls the write-behind logs of all clients whose subtree overlaps the caller's, and waits for
/// them. This is for requests that cover whole trees.
pub(crate) async fn drain_subtree(service: &MetaService, caller: &Caller) -> Result<(), RpcError> {
    if service.read_bound.is_some() {
        return Ok(());
    }
    let leader = service.controller.leader().await?;
    let own = &caller.credential().scope.path;
    let mut sessions = leader.leases().writing_behind();
    service.raft.read_local(|state| {
        sessions.retain(|id| {
            state
                .cluster()
                .session(*id)
                .is_some_and(|session| overlap(own, &session.credential.scope.path))
        });
    });
    let wait = leader.leases().recall_exclusive(sessions);
    leader.leases().wait_exclusive(wait).await;
    Ok(())
}

fn overlap(left: &SubtreePath, right: &SubtreePath) -> bool {
    left.components()
        .zip(right.components())
        .all(|(left, right)| left == right)
}

/// Returns whether the sessions of `credential` can get write-behind leases. If they cannot, their
/// reports about a log are false and must be ignored.
///
/// The test is deliberately not whether the session has sent a batch. A mount that has lost changes
/// sends no batch until the loss is acknowledged, and must still be able to report the loss in a
/// later session.
pub(super) fn may_have_log(credential: &Credential) -> bool {
    matches!(credential.role, Role::Client | Role::Admin)
        && !credential.scope.read_only
        && credential.scope.identity == IdentityMapping::Trusted
}

/// Returns whether a mutation is a batch of a session whose leases still allow it to write behind.
///
/// The client has already reported these changes as successful, so they may use the reserved space
/// on the metadata disks. The leader recalls the write-behind leases when only that reserve is
/// left.
pub(crate) fn is_promised_space(
    leader: &Leader,
    session: SessionId,
    footprint: &Footprint,
) -> bool {
    footprint.atomicity() == Atomicity::LogPrefix && leader.leases().is_writing_behind(session)
}

/// Invalidates the claims of the changes in `batch` that affect an inode which the credential may
/// not change, so that these changes fail. Such an inode is in `footprint`, but not in its
/// `permitted` part.
///
/// These changes would fail anyway. But the state machine checks the claims of a change before it
/// checks access, and its error would name the directory of another tenant's file. The order of
/// those checks cannot change, because old Raft logs must replay with the same results.
pub(crate) fn fail_denied_changes(
    batch: &mut v1::Batch,
    footprint: &Footprint,
    permitted: &Footprint,
) {
    if permitted.inodes().len() == footprint.inodes().len() {
        return;
    }
    let allowed: BTreeSet<_> = permitted.changed_inodes().collect();
    let is_denied = |ino: InodeId| !allowed.contains(&ino);
    let mut files = batch.files.iter();
    for change in &mut batch.changes {
        let fails = match change.op() {
            Some(op) => Footprint::of(op).changed_inodes().any(is_denied),
            None => files
                .next()
                .is_some_and(|file| is_denied(InodeId(file.ino))),
        };
        if !fails {
            continue;
        }
        if change.directories.is_empty() {
            change.directories.push(v1::ClaimedDirectory::default());
        }
        for dir in &mut change.directories {
            dir.epoch = DirectoryClaim::BROKEN.epoch;
        }
    }
}

/// The directories of each change of a batch, which the leader needs after it has proposed the
/// batch.
pub(crate) struct BatchDirectories(Vec<ChangeDirectories>);

struct ChangeDirectories {
    /// The first directory whose claim the change carries.
    first: Option<InodeId>,
    created: Option<InodeId>,
}

impl BatchDirectories {
    /// Extracts the directories from `op`. The result is empty unless `op` is a batch.
    pub(crate) fn of(op: &Op) -> Self {
        let Op::Batch(batch) = op else {
            return Self(Vec::new());
        };
        let changes = batch.changes.iter().map(|change| ChangeDirectories {
            first: change.directories.first().map(|dir| InodeId(dir.ino)),
            created: change
                .new_inode()
                .filter(|_| matches!(change.op(), Some(Op::Mkdir(_)))),
        });
        Self(changes.collect())
    }

    /// Returns the directories that the first `applied` changes have created.
    pub(crate) fn created(&self, applied: u32) -> Vec<InodeId> {
        let changes = self.0.iter().take(applied as usize);
        changes.filter_map(|change| change.created).collect()
    }

    /// Returns the event that tells operators that a batch of `session` has failed after its first
    /// `applied` changes. Returns `None` if `credential` cannot have a write-behind log.
    ///
    /// A client chooses its own description and the directories in its batch. To keep it from
    /// blaming another tenant, the event names the client's credential, and names a directory only
    /// if the credential can reach it.
    pub(crate) fn failure_event(
        &self,
        state: &MetaState,
        credential: &Credential,
        session: SessionId,
        applied: u32,
        reason: &str,
    ) -> Option<EventKind> {
        if !may_have_log(credential) {
            return None;
        }
        let checker = AccessChecker::new(state, credential);
        let failed = self.0.get(applied as usize);
        let path = failed
            .and_then(|change| change.first)
            .filter(|dir| checker.check_reachable(*dir).is_ok())
            .and_then(|dir| state.namespace().path_of(dir));
        let record = state.cluster().session(session);
        let description = record.map_or("", |record| record.description.as_str());
        Some(EventKind::WriteBehindFailed {
            client: format!("session {session} of {credential} ({description:?})"),
            path: path.map_or_else(
                || credential.scope.path.to_string(),
                |path| path.escape_ascii().to_string(),
            ),
            reason: reason.to_owned(),
        })
    }
}
