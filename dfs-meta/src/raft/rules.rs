//! Raises the rules by which the cluster applies its log, once every member knows them.
//!
//! [`fsm::command`](crate::fsm::command) describes what the rules are. While members are upgraded one after the other,
//! those of the old release stay in force, so that old and new members make the same state. What can happen:
//!
//! | event | what follows |
//! |---|---|
//! | a member has the old release, or does not answer | the rules stay; `dfsctl meta status` names it |
//! | the leader is replaced before the new rules are agreed on | the next leader asks everyone again |
//! | a member gets the old release again before that | it takes part, and the rules stay |
//! | the same after that | it stops before it applies anything: at the entry that set the rules, or when a peer tells them ([`check_peer`]) |
//! | a node with the old release is to be added after that | it is refused ([`check_candidate`]) |
//! | an older backup is restored | its rules are in force until the new leader raises them |
//! | a newer backup is restored by the old release | it is refused |

use dfs_common::ErrorCode;
use dfs_proto::{status::RpcError, v1::HelloResponse};
use futures::future::join_all;

use super::{core::Core, lease, members::ask, proposer::propose};
use crate::{
    fsm::{Command, State},
    store::StoreError,
};

/// On the leader: raises the rules to the highest that every member knows. Returns those that are in force then.
///
/// Does nothing if a member does not answer, because it may come back with any release.
///
/// # Errors
/// Those of a proposal. The rules may have been raised or not.
///
/// # Cancel safety
/// Cancel safe: the rules may have been raised or not.
pub(crate) async fn raise(core: &Core) -> Result<u32, RpcError> {
    let in_force = core.replica.peek(State::rules);
    if in_force >= core.settings.rules {
        return Ok(in_force);
    }
    let Some((_, membership)) = lease::leading(core) else {
        return Ok(in_force);
    };
    let asked = membership.nodes().map(|(id, node)| async move {
        if *id == core.settings.me.raft_id {
            return Some(core.settings.rules);
        }
        Some(ask(core, *id, node).await?.rules_max)
    });
    // Not under the lock: a leader that is stopped can only hand over if nobody has it.
    let known: Option<Vec<u32>> = join_all(asked).await.into_iter().collect();
    let Some(rules) = known
        .and_then(|known| known.into_iter().min())
        .filter(|rules| *rules > in_force)
    else {
        return Ok(in_force);
    };
    // Nobody may be added who was not asked.
    let Ok(_change) = core.changing.try_lock() else {
        return Ok(in_force);
    };
    if lease::leading(core).is_none_or(|(_, now)| now != membership) {
        return Ok(in_force);
    }
    propose(core, Command::SetRules { rules })
        .await?
        .map_err(|refusal| RpcError::new(refusal.code, refusal.message))?;
    tracing::info!(
        rules,
        was = in_force,
        "every metadata node knows new rules for the log, which are in force now"
    );
    Ok(rules)
}

/// Checks that this node knows the rules of a peer in the same cluster. One that does not may be unable even to decode
/// the entry that sets them.
pub(super) fn check_peer(core: &Core, peer: &HelloResponse) -> Result<(), StoreError> {
    let found = peer.rules;
    let known = core.settings.rules;
    if found > known {
        Err(StoreError::Rules { found, known })
    } else {
        Ok(())
    }
}

/// Checks that a node that is to take part knows the rules in force.
pub(super) fn check_candidate(core: &Core, candidate: &HelloResponse) -> Result<(), RpcError> {
    let needed = core.replica.peek(State::rules);
    let known = candidate.rules_max.max(1);
    if known >= needed {
        return Ok(());
    }
    let why = format!(
        "the cluster applies its log by rules {needed}, the dfs-meta of {} knows rules up to {known}: install the release there \
         that `dfsctl meta status` shows for the other nodes",
        candidate.name
    );
    Err(RpcError::new(ErrorCode::Incompatible, why))
}
