//! Derives from openraft's metrics who the leader is and whether this node may serve, and triggers
//! log compaction.
//!
//! A node may serve if it is the leader, has applied an entry of its own term, knows the cluster
//! id, and was recently confirmed by a quorum.

use std::sync::Arc;

use dfs_fsm::MetaState;
use openraft::{ServerState, async_runtime::WatchReceiver as _};

use super::{
    Leadership, RaftNodeError,
    bootstrap::update_identity,
    core::RaftNodeState,
    proposer,
    types::{LeaderId, LogId, Raft, RaftId, RaftMetrics, StoredMembership},
};

/// Factor by which the log may exceed its size limit while a member installs a snapshot (4 GiB by
/// default). Loading a snapshot of a hundred million files takes minutes.
const CATCH_UP_LOG_FACTOR: u64 = 16;
/// Maximum number of log entries during that time. Each takes about 160 bytes in the WAL's indexes.
const CATCH_UP_ENTRIES_MAX: usize = 1_000_000;

/// How to compact a log that has grown too long or has an unreadable entry. A few entries can be
/// too large, because the commit of a large file takes megabytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Compaction {
    /// Write a snapshot, because the last one does not cover the entries to be purged.
    Snapshot,
    /// Purge the entries that the snapshot covers but that were retained for lagging followers.
    Purge,
}

impl Compaction {
    /// Returns the compaction that is due. `snapshot` is the last index covered by the newest
    /// snapshot.
    pub(super) fn due(core: &RaftNodeState, applied: u64, snapshot: u64) -> Option<Self> {
        let log = &core.log;
        if let Some(unreadable) = log.unreadable_index()
            && log.purged_index() < Some(unreadable)
            && applied >= unreadable
        {
            // Index 0 also stands for the absence of a snapshot.
            return Some(if snapshot >= unreadable.max(1) {
                Self::Purge
            } else {
                Self::Snapshot
            });
        }
        let bytes_max = core.settings.log_bytes_max;
        // A member that installs a snapshot needs the entries after it next. Without them it would
        // need another snapshot, and under load might never catch up.
        if core.peers.need_log()
            && log.live_bytes() <= bytes_max.saturating_mul(CATCH_UP_LOG_FACTOR)
            && log.live_entries() <= CATCH_UP_ENTRIES_MAX
        {
            return None;
        }
        if applied.saturating_sub(snapshot) >= core.settings.snapshot_threshold {
            return Some(Self::Snapshot);
        }
        if log.live_bytes() <= bytes_max {
            return None;
        }
        let is_recent = log.bytes_after(snapshot) <= bytes_max / 2;
        Some(if is_recent {
            Self::Purge
        } else {
            Self::Snapshot
        })
    }
}

/// Everything that decides whether this node may serve.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct ServingState {
    term: u64,
    leads: bool,
    ready: bool,
    confirmed: bool,
    leader: Option<RaftId>,
}

impl ServingState {
    fn of(core: &RaftNodeState, metrics: &RaftMetrics, confirmed: bool) -> Self {
        let term = metrics.current_term;
        let leads = metrics.state == ServerState::Leader;
        let own_id = LeaderId {
            term,
            node_id: core.settings.me.raft_id,
        };
        let complete = metrics
            .last_applied
            .is_some_and(|applied| applied.leader_id == own_id);
        let ready = complete && core.cluster.get().is_some();
        Self {
            term,
            leads,
            ready,
            confirmed,
            leader: metrics.current_leader,
        }
    }

    fn serves(self) -> bool {
        self.leads && self.ready && self.confirmed
    }
}

/// Runs until the node stops.
pub(crate) async fn run(core: Arc<RaftNodeState>, raft: Raft) {
    let mut metrics = raft.metrics();
    let mut confirmed = core.confirmed.subscribe();
    let mut unreadable = core.log.watch_unreadable();
    let mut last = ServingState::default();
    // The last request, with the snapshot index and log length at that time. It is repeated when
    // these change, because openraft ignores requests while it writes a snapshot.
    let mut last_request = None;
    let mut recorded_membership = None;
    loop {
        record_cluster_id(&core).await;
        let membership = core.membership();
        if *membership.log_id() != recorded_membership {
            recorded_membership = *membership.log_id();
            record_members(&core, &membership).await;
        }
        let (current, failure, applied, snapshot) = {
            let metrics = metrics.borrow_and_update();
            let failure = metrics.running_state.clone().err();
            let applied = metrics.last_applied;
            let snapshot = metrics.snapshot;
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            let current = ServingState::of(&core, &metrics, *confirmed.borrow_and_update());
            (current, failure, index(applied), index(snapshot))
        };
        if let Some(failure) = failure {
            if !core.cancel.is_cancelled() {
                core.fail(RaftNodeError::raft(failure));
            }
            return;
        }
        if current != last {
            publish(&core, current, last);
            last = current;
        }
        if let Some(compaction) = Compaction::due(&core, applied, snapshot)
            && let request = (
                compaction,
                snapshot,
                applied / core.settings.snapshot_threshold.max(1),
            )
            && last_request != Some(request)
        {
            last_request = Some(request);
            // These fail only when the node is stopping.
            match compaction {
                Compaction::Snapshot => drop(proposer::trigger_snapshot(&raft).await),
                Compaction::Purge => drop(raft.trigger().purge_log(snapshot).await),
            }
        }
        let is_running = tokio::select! {
            () = core.cancel.cancelled() => return,
            changed = metrics.changed() => changed.is_ok(),
            changed = confirmed.changed() => changed.is_ok(),
            changed = unreadable.changed() => changed.is_ok(),
        };
        if !is_running {
            return;
        }
    }
}

fn publish(core: &RaftNodeState, current: ServingState, last: ServingState) {
    let leader = current
        .leader
        .map(|id| core.peers.member(id, core.membership().get_node(&id)));
    if current.leader != last.leader || current.term != last.term {
        let name = leader.as_ref().map_or("none", |leader| &leader.name);
        tracing::info!(term = current.term, leader = name, "metadata leader");
    }
    if current.serves() != last.serves() {
        tracing::info!(
            term = current.term,
            serving = current.serves(),
            "this node serves as the leader"
        );
        let agreed = core.state_machine.read_local(MetaState::settings);
        let configured = core.settings.cluster;
        if current.serves() && agreed.chunk_size != configured.chunk_size {
            let agreed = agreed.chunk_size;
            let configured = configured.chunk_size;
            tracing::warn!(
                agreed,
                configured,
                "the chunk size is fixed when a cluster is formed; the option is ignored"
            );
        } else if current.serves() && agreed != configured {
            let message = "these options only apply when a cluster is formed; use `dfsctl replication set` \
             to change the settings";
            tracing::info!(?agreed, ?configured, "{message}");
        }
    }
    core.set_leadership(Leadership {
        term: current.term,
        is_leader: current.serves(),
        leader,
    });
}

/// Records the addresses of the other members in the identity file, for the module `refill`.
async fn record_members(core: &RaftNodeState, membership: &StoredMembership) {
    let addresses: Vec<String> = membership
        .nodes()
        .filter(|(id, _)| **id != core.settings.me.raft_id)
        .map(|(_, node)| node.address.clone())
        .collect();
    if addresses != core.dir.member_addresses()
        && let Err(error) =
            update_identity(core, move |dir| dir.set_member_addresses(addresses)).await
    {
        tracing::warn!(%error, "cannot record the addresses of the other metadata nodes");
    }
}

/// Records the cluster id in the identity file once it is committed.
async fn record_cluster_id(core: &Arc<RaftNodeState>) {
    if core.cluster.get().is_some() {
        return;
    }
    let Some(cluster) = core.state_machine.cluster_id() else {
        return;
    };
    let known = core.cluster.get_or_set(cluster);
    tracing::info!(%cluster, "this node belongs to a cluster");
    let epoch = core.cluster.epoch();
    if let Err(error) = update_identity(core, move |dir| dir.set_cluster(known, epoch)).await {
        core.fail(error);
    }
}
