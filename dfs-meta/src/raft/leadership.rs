//! Derives from openraft's metrics who the leader is and whether this node may serve, and triggers
//! log compaction.
//!
//! A node may serve if it is the leader, has applied an entry of its own term, knows the cluster
//! id, and was recently confirmed by a quorum. openraft appends an entry at the start of each term,
//! but a restarted leader may resume its old term without one. It must then also have applied the
//! whole log that it found at startup, because any of those entries may have been acknowledged.

use std::sync::{Arc, atomic::Ordering};

use openraft::{RaftMetrics, ServerState};

use super::{
    Leadership, Member,
    core::RaftNodeState,
    proposer,
    types::{LogId, MetaNode, Raft, RaftId},
};
use crate::fsm::MetaState;

/// Term and last log index at process start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogAtStartup {
    pub(crate) term: u64,
    pub(crate) last_index: u64,
}

/// A snapshot requires at least one new log entry per this many inodes. Writing a snapshot takes
/// 1.6 s per million inodes, while replaying an entry takes microseconds.
const INODES_PER_ENTRY: u64 = 100;

/// Factor by which the log may exceed its size limit while a member installs a snapshot (4 GiB by
/// default). Loading a snapshot of a hundred million files takes minutes.
const CATCH_UP_LOG_FACTOR: u64 = 16;

/// How to compact a log that has grown too long. A few entries can be too large, because the commit
/// of a large file takes megabytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Compaction {
    /// Write a snapshot, because most of the log is newer than the last one.
    Snapshot,
    /// Purge the entries that the snapshot covers but that were retained for lagging followers.
    Purge,
}

impl Compaction {
    /// Returns the compaction that is due. `snapshot` is the last index covered by the newest
    /// snapshot.
    pub(super) fn due(core: &RaftNodeState, applied: u64, snapshot: u64) -> Option<Self> {
        let log = &core.log;
        let bytes_max = core.settings.log_bytes_max;
        // A member that installs a snapshot needs the entries after it next. Without them it would
        // need another snapshot, and under load might never catch up.
        if core.peers.need_log() && log.live_bytes() <= bytes_max.saturating_mul(CATCH_UP_LOG_FACTOR) {
            return None;
        }
        let behind = applied.saturating_sub(snapshot);
        let inodes = || core.state_machine.read_local(|state| state.counters().inodes);
        if behind >= core.settings.snapshot_threshold && behind >= inodes() / INODES_PER_ENTRY {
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
    fn of(
        core: &RaftNodeState,
        metrics: &RaftMetrics<RaftId, MetaNode>,
        found: LogAtStartup,
        confirmed: bool,
    ) -> Self {
        let term = metrics.current_term;
        let leads = metrics.state == ServerState::Leader;
        let complete = metrics.last_applied.is_some_and(|applied| {
            let of_this_term = applied.leader_id.term == term;
            of_this_term && (term != found.term || applied.index >= found.last_index)
        });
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
pub(crate) async fn run(core: Arc<RaftNodeState>, raft: Raft, found: LogAtStartup) {
    let mut metrics = raft.metrics();
    let mut confirmed = core.confirmed.subscribe();
    let mut last = ServingState::default();
    // The last request, with the snapshot index and log length at that time. It is repeated when
    // these change, because openraft ignores requests while it writes a snapshot.
    let mut asked = None;
    loop {
        record_cluster_id(&core).await;
        let (seen, failure, applied, snapshot) = {
            let metrics = metrics.borrow_and_update();
            let failure = metrics
                .running_state
                .as_ref()
                .err()
                .map(ToString::to_string);
            let applied = metrics.last_applied;
            let snapshot = metrics.snapshot;
            let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
            let seen = ServingState::of(&core, &metrics, found, *confirmed.borrow_and_update());
            (seen, failure, index(applied), index(snapshot))
        };
        if let Some(failure) = failure {
            if !core.cancel.is_cancelled() {
                core.fail(format!("Raft has stopped: {failure}"));
            }
            return;
        }
        if seen != last {
            publish(&core, &raft, seen, last);
            last = seen;
        }
        if let Some(cut) = Compaction::due(&core, applied, snapshot)
            && let ask = (
                cut,
                snapshot,
                applied / core.settings.snapshot_threshold.max(1),
            )
            && asked != Some(ask)
        {
            asked = Some(ask);
            // These fail only when the node is stopping.
            match cut {
                Compaction::Snapshot => drop(proposer::trigger_snapshot(&raft).await),
                Compaction::Purge => drop(raft.trigger().purge_log(snapshot).await),
            }
        }
        let changed = tokio::select! {
            () = core.cancel.cancelled() => return,
            changed = metrics.changed() => changed,
            changed = confirmed.changed() => changed,
            () = core.bad_snapshot.notified() => {
                core.state_machine.mark_snapshot_unreadable();
                // This fails only when the node is stopping.
                drop(proposer::trigger_snapshot(&raft).await);
                Ok(())
            }
        };
        if changed.is_err() {
            return;
        }
    }
}

fn publish(core: &RaftNodeState, raft: &Raft, seen: ServingState, last: ServingState) {
    core.serving_term
        .store(if seen.serves() { seen.term } else { 0 }, Ordering::Release);
    let leader = seen.leader.map(|id| member(core, raft, id));
    if seen.leader != last.leader || seen.term != last.term {
        let name = leader.as_ref().map_or("none", |leader| &leader.name);
        tracing::info!(term = seen.term, leader = name, "metadata leader");
    }
    if seen.serves() != last.serves() {
        tracing::info!(
            term = seen.term,
            serving = seen.serves(),
            "this node serves as the leader"
        );
        let agreed = core.state_machine.read_local(MetaState::settings);
        let configured = core.settings.cluster;
        if seen.serves() && agreed.chunk_size != configured.chunk_size {
            let agreed = agreed.chunk_size;
            let configured = configured.chunk_size;
            tracing::warn!(
                agreed,
                configured,
                "the chunk size is fixed when a cluster is formed; the option is ignored"
            );
        } else if seen.serves() && agreed != configured {
            let why = "these options only apply when a cluster is formed; use `dfsctl replication set` \
             to change the settings";
            tracing::info!(?agreed, ?configured, "{why}");
        }
    }
    let now = Leadership {
        term: seen.term,
        is_leader: seen.serves(),
        leader,
    };
    core.leadership
        .send_if_modified(|was| *was != now && std::mem::replace(was, now.clone()) != now);
}

fn member(core: &RaftNodeState, raft: &Raft, id: RaftId) -> Member {
    let metrics = raft.metrics();
    let node = metrics
        .borrow()
        .membership_config
        .membership()
        .get_node(&id)
        .cloned();
    core.peers.member(id, node.as_ref())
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
    let dir = core.dir.clone();
    let epoch = core.cluster.epoch();
    let stamped = dfs_rpc::sim_hooks::spawn_blocking(move || dir.set_cluster(known, epoch)).await;
    if let Err(error) = stamped
        .map_err(|e| e.to_string())
        .and_then(|done| done.map_err(|e| e.to_string()))
    {
        core.fail(error);
    }
}
