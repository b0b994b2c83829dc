//! Reads of the replicated state: linearizable on the leader, or with bounded staleness on any
//! node.
//!
//! **Confirmation.** To bound its staleness, a node reads its own clock at time T, and then asks
//! the leader for a read index: the leader's applied index in a linearizable read. That index
//! covers every change that was acknowledged before T. Once this node has applied the index, its
//! state is *fresh as of T*.
//!
//! **Clocks.** T is taken before the request and is only compared with the same clock, so clocks
//! need no synchronization, and any delay of the request, the response or the entries counts as
//! staleness. The clock is `CLOCK_BOOTTIME`, which also runs while the machine is suspended.
//!
//! **Leaders** obtain the index from themselves. That needs the read lease, so the state of a
//! deposed or partitioned leader ages like that of a follower.
//!
//! Every node confirms its state continuously instead of on demand. Clients turn to it just when
//! another node has failed, and if that node was the leader, it is too late to ask. The
//! confirmations take fewer messages than the Raft heartbeats.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_fsm::{MetaState, kv::catch_fault};
use dfs_os::clock::boot_now_ns;
use dfs_proto::status::RpcError;
use dfs_rpc::staleness::{LogPosition, ReadBound};
use dfs_types::ErrorCode;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;

use super::read_lease::ReadLease;
use crate::{
    raft::{
        consensus::{Consensus, unavailable},
        local::local_node::LocalNode,
        transport::peers::Peers,
    },
    raft_types::index_or_zero,
    store::StateMachine,
};

/// Pause between confirmations: a quarter of the smallest staleness bound.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time that a read waits for entries that its client has seen on another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(200);
/// The measured age of the state is increased by 1/N, in case the local clock runs slowly.
const DRIFT_MARGIN_DIVISOR: u32 = 16;

/// Serves reads, and tracks the time as of which the local state is known to be fresh.
pub(crate) struct StateReader {
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    read_lease: Arc<ReadLease>,
    state_machine: StateMachine,
    /// On the clock of [`boot_now_ns`]; 0 until the first confirmation after a start.
    fresh_as_of_ns: AtomicU64,
}

impl StateReader {
    pub(crate) fn new(
        local: Arc<LocalNode>,
        consensus: Arc<Consensus>,
        read_lease: Arc<ReadLease>,
        state_machine: StateMachine,
    ) -> Self {
        Self {
            local,
            consensus,
            read_lease,
            state_machine,
            fresh_as_of_ns: AtomicU64::new(0),
        }
    }

    /// On the leader, runs `f` on a state with every change acknowledged before the call.
    pub(crate) async fn read_linearizable<R>(
        &self,
        f: impl FnOnce(&MetaState) -> R,
    ) -> Result<R, RpcError> {
        let term = self.consensus.admit().await?;
        let result = catch_store_fault(|| self.state_machine.read_local(f))?;
        // The order matters: if the read lease holds now, it also held when the state was read.
        // See the module `read_lease`.
        self.read_lease.check().await?;
        if self.consensus.serving_term()? != term {
            return Err(self.consensus.not_leader());
        }
        Ok(result)
    }

    /// Runs `f` on the local state if it satisfies `bound`. Waits briefly for missing entries.
    pub(crate) async fn read_bounded<R>(
        &self,
        bound: ReadBound,
        f: impl FnOnce(&MetaState) -> R,
    ) -> Result<R, RpcError> {
        let name = &self.local.me().name;
        let ReadBound {
            max_staleness,
            min_position,
        } = bound;
        if max_staleness.is_zero() {
            return self.read_linearizable(f).await;
        }
        if !self.is_fresh(max_staleness) {
            return Err(unavailable(format!(
                "{name} has not caught up with a leader in the last {max_staleness:?}"
            )));
        }
        if self.applied_position() < min_position {
            let applied = self.wait_until_applied(min_position.index);
            drop(tokio::time::timeout(CATCH_UP_TIMEOUT, applied).await);
            if self.applied_position() < min_position {
                let message = format!("{name} has not applied entry {min_position} yet");
                return Err(unavailable(message));
            }
        }
        catch_store_fault(|| self.state_machine.read_local(f))
    }

    /// Whether the local state is known to have every change that is older than `max_staleness`.
    pub(crate) fn is_fresh(&self, max_staleness: Duration) -> bool {
        let as_of_ns = self.fresh_as_of_ns.load(Ordering::Acquire);
        let age = Duration::from_nanos(boot_now_ns().saturating_sub(as_of_ns));
        as_of_ns > 0 && age + age / DRIFT_MARGIN_DIVISOR <= max_staleness
    }

    /// Returns the position of the last entry that this node has applied.
    pub(crate) fn applied_position(&self) -> LogPosition {
        LogPosition {
            epoch: self.local.cluster().epoch(),
            index: index_or_zero(self.state_machine.applied()),
        }
    }

    /// On the leader, returns an index that covers every change acknowledged before the call.
    pub(crate) async fn leader_read_index(&self) -> Result<u64, RpcError> {
        self.read_linearizable(|_| ()).await?;
        Ok(self.applied_position().index)
    }

    /// Boxed, so that the crate that awaits a read does not compile openraft's future.
    fn wait_until_applied(&self, index: u64) -> BoxFuture<'_, Result<(), RpcError>> {
        Box::pin(async move {
            let mut metrics = self.consensus.raft()?.metrics();
            metrics
                .wait_until(|now| now.last_applied.is_some_and(|id| id.index >= index))
                .await
                .map(drop)
                .map_err(|_| unavailable("the node has stopped"))
        })
    }

    async fn confirm(&self, peers: &Peers) -> Result<(), RpcError> {
        let started_ns = boot_now_ns();
        let leader = self.consensus.leader().ok_or(ErrorCode::NotLeader)?;
        let index = if leader.raft_id == self.local.id() {
            self.leader_read_index().await?
        } else {
            let peer = peers.find(leader.raft_id).ok_or(ErrorCode::NotLeader)?;
            let timeout = self.local.settings().append_timeout();
            peer.read_index(timeout).await?
        };
        self.wait_until_applied(index).await?;
        self.fresh_as_of_ns.store(started_ns, Ordering::Release);
        Ok(())
    }

    /// Confirms the local state periodically, and at once after a change of the leader. Never
    /// returns.
    pub(crate) async fn run(self: Arc<Self>, peers: Arc<Peers>) {
        let mut leadership = self.consensus.subscribe();
        loop {
            let round = async {
                if let Err(error) = self.confirm(&peers).await {
                    tracing::trace!(%error, "cannot confirm that the state is fresh");
                }
                tokio::time::sleep(CONFIRM_INTERVAL).await;
            };
            tokio::select! {
                biased;
                Ok(()) = leadership.changed() => {}
                () = round => {}
            }
        }
    }
}

/// Runs `read`, and turns a failure of the store into `Unavailable`. The failure also stops this
/// node, so the client's retry goes to another node.
pub(crate) fn catch_store_fault<R>(read: impl FnOnce() -> R) -> Result<R, RpcError> {
    catch_fault(read).map_err(|fault| unavailable(fault.to_string()))
}
