//! Drives the state machine's incremental reclassification of the replicas on nodes that died,
//! returned or were removed.

use dfs_fsm::{Command, MetaState};
use dfs_proto::status::RpcError;

use super::Leader;

/// Waits until a reclassification is pending, and proposes one batch of it. Other commands are
/// applied between two batches.
pub(super) async fn step(leader: &Leader) -> Result<(), RpcError> {
    let term = &leader.term;
    // Every change that starts a reclassification also records an event.
    let mut newest_event = term.raft().newest_event();
    newest_event.mark_unchanged();
    while !term.read_local(MetaState::is_reclassifying) {
        newest_event
            .changed()
            .await
            .map_err(|_| term.raft().not_leader())?;
    }
    term.apply(Command::Reclassify).await?;
    if !term.read_local(MetaState::is_reclassifying) {
        // More under-replicated chunks may be known now.
        leader.repair.wake();
    }
    Ok(())
}
