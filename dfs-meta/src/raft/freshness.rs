//! Bounds the staleness of this node's state, for follower reads.
//!
//! **Confirmation.** The node reads its own clock at time T, and then asks the leader for a read
//! index: the leader's applied index in a linearizable read. That index covers every change that was
//! acknowledged before T. Once this node has applied the index, its state is *fresh as of T*.
//!
//! **Clocks.** T is taken before the request and is only compared with the same clock, so clocks
//! need no synchronization, and any delay of the request, the response or the entries counts as
//! staleness. The clock is `CLOCK_BOOTTIME`, which also runs while the machine is suspended.
//!
//! **Leaders** obtain the index from themselves. That needs the read lease, so the state of a deposed
//! or partitioned leader ages like that of a follower.
//!
//! Every node confirms its state all the time, because clients turn to it exactly when another
//! node, perhaps the leader, has failed. That takes fewer messages than the Raft heartbeats.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;
use dfs_rpc::staleness::{LogPosition, ReadBound};
use dfs_sys::clock::boot_now_ns;
use openraft::async_runtime::WatchReceiver as _;

use super::{
    RaftHandle,
    core::{Phase, RaftNodeState},
};

/// Pause between confirmations: a quarter of the smallest staleness bound.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time that a read waits for entries that its client has seen on another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum staleness of a node that reports itself as ready. It spans an election.
const READY_STALENESS_MAX: Duration = Duration::from_secs(5);
/// The age is increased by this fraction, in case the local clock runs slowly.
const DRIFT_MARGIN_DIVISOR: u32 = 16;

/// The time as of which the local state is known to be fresh.
#[derive(Debug, Default)]
pub(super) struct StateFreshness {
    /// On the clock of [`boot_now_ns`]; 0 until the first confirmation after a start.
    as_of_ns: AtomicU64,
}

impl StateFreshness {
    /// Returns an upper bound on the age of the oldest change that the state lacks, if one is known.
    fn staleness(&self) -> Option<Duration> {
        let as_of_ns = self.as_of_ns.load(Ordering::Acquire);
        let age = Duration::from_nanos(boot_now_ns().saturating_sub(as_of_ns));
        (as_of_ns > 0).then(|| age + age / DRIFT_MARGIN_DIVISOR)
    }
}

/// Returns the position of the last entry that this node has applied.
pub(super) fn applied_position(core: &RaftNodeState) -> LogPosition {
    LogPosition {
        epoch: core.cluster.epoch(),
        index: core.state_machine.applied().map_or(0, |id| id.index),
    }
}

/// Succeeds if the local state satisfies `bound`. Waits briefly for missing entries.
pub(super) async fn check(core: &RaftNodeState, bound: ReadBound) -> Result<(), RpcError> {
    let unavailable = |reason: String| {
        let message = format!("{} {reason}", core.settings.me.name);
        Err(RpcError::new(ErrorCode::Unavailable, message))
    };
    let ReadBound {
        max_staleness,
        min_position,
    } = bound;
    let staleness = core.freshness.staleness();
    if staleness.is_none_or(|staleness| staleness > max_staleness) {
        return unavailable(format!(
            "has not caught up with a leader in the last {max_staleness:?}"
        ));
    }
    if applied_position(core) < min_position {
        let applied = wait_until_applied(core, min_position.index);
        drop(tokio::time::timeout(CATCH_UP_TIMEOUT, applied).await);
        if applied_position(core) < min_position {
            return unavailable(format!("has not applied entry {min_position} yet"));
        }
    }
    Ok(())
}

/// Succeeds if this node counts towards the quorum and has recently caught up with a leader.
pub(super) fn check_ready(core: &RaftNodeState) -> Result<(), &'static str> {
    let me = core.settings.me.raft_id;
    let is_member = *core.phase.borrow() == Phase::Member;
    if !is_member || !core.membership().voter_ids().any(|voter| voter == me) {
        return Err("this node is not a voter yet");
    }
    match core.freshness.staleness() {
        Some(staleness) if staleness <= READY_STALENESS_MAX => Ok(()),
        Some(_) | None => Err("this node has not caught up with a leader"),
    }
}

/// On the leader, returns an index that covers every change acknowledged before the call.
pub(super) async fn leader_read_index(core: &Arc<RaftNodeState>) -> Result<u64, RpcError> {
    let handle = RaftHandle::new(core.clone());
    handle.read_linearizable(|_| ()).await?;
    Ok(applied_position(core).index)
}

async fn read_index(core: &Arc<RaftNodeState>) -> Result<u64, RpcError> {
    let leader = core.leadership.borrow().leader.clone();
    let leader = leader.ok_or(ErrorCode::NotLeader)?.raft_id;
    if leader == core.settings.me.raft_id {
        return leader_read_index(core).await;
    }
    let membership = core.membership();
    let node = membership.get_node(&leader).ok_or(ErrorCode::NotLeader)?;
    let peer = core.peers.get(leader, node);
    peer.read_index(core.settings.append_timeout()).await
}

/// Returns `None` if Raft is not running.
async fn wait_until_applied(core: &RaftNodeState, index: u64) -> Option<()> {
    let mut metrics = core.raft.get()?.metrics();
    let applied = metrics.wait_until(|now| now.last_applied.is_some_and(|id| id.index >= index));
    applied.await.ok().map(drop)
}

async fn confirm(core: &Arc<RaftNodeState>) {
    let started_ns = boot_now_ns();
    match read_index(core).await {
        Ok(index) => {
            if wait_until_applied(core, index).await.is_some() {
                core.freshness.as_of_ns.store(started_ns, Ordering::Release);
            }
        }
        Err(error) => tracing::trace!(%error, "cannot obtain a read index"),
    }
}

/// Confirms the local state periodically, and at once after a change of the leader, until the node
/// stops.
pub(super) async fn run(core: Arc<RaftNodeState>) {
    let mut leadership = core.leadership.subscribe();
    loop {
        let round = async {
            confirm(&core).await;
            tokio::time::sleep(CONFIRM_INTERVAL).await;
        };
        tokio::select! {
            biased;
            () = core.cancel.cancelled() => return,
            Ok(()) = leadership.changed() => {}
            () = round => {}
        }
    }
}
