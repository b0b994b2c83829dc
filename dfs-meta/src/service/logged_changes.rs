//! Makes reads include the changes that other clients have logged under exclusive leases.
//!
//! Reads with a staleness bound do not, and never wait for a client.

use std::collections::BTreeSet;

use dfs_fsm::{AccessChecker, MetaState};
use dfs_proto::status::RpcError;
use dfs_rpc::security::Caller;
use dfs_types::{InodeId, credential::SubtreePath};

use super::{MetaService, read_budget};

/// Like [`read_budget::read`]. `revealed` returns the inodes on whose state a result depends. If a log
/// may have changes of one, that log is applied and `f` runs again.
pub(super) async fn read<R>(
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
            // A request that is denied disturbs no other client.
            let visible = revealed(&result)
                .into_iter()
                .filter(|ino| checker.getattr(*ino).is_ok());
            let dirs: Vec<_> = visible
                .filter_map(|ino| state.covering_directory(ino))
                .collect();
            (result, dirs)
        })
        .await?;
        // What was logged there since the last pass is concurrent with this read.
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

/// Returns when the logs of all clients that can reach a part of the caller's subtree are applied. For
/// requests that cover whole trees.
pub(super) async fn drain_subtree(service: &MetaService, caller: &Caller) -> Result<(), RpcError> {
    if service.read_bound.is_some() {
        return Ok(());
    }
    let leader = service.controller.leader().await?;
    let own = &caller.credential().scope.path;
    let mut sessions = leader.leases().writing_behind();
    service.raft.read_local(|state| {
        sessions.retain(|id| {
            state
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
