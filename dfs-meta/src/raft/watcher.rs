//! Turns openraft's metrics into what the rest of the process needs to know: who leads, and whether this node may
//! serve.
//!
//! A node may serve if it leads, has applied an entry of its own term, knows its cluster, and has recently been
//! confirmed by a majority. openraft writes an entry at the start of each term, but a leader that restarts may continue
//! in its old term without a new entry. Then it must also have applied the whole log that it found at its start,
//! because any entry in it may have been acknowledged.

use std::sync::{Arc, atomic::Ordering};

use openraft::{RaftMetrics, ServerState};

use super::{
    Leadership, Member,
    core::Core,
    proposer,
    types::{LogId, MetaNode, Raft, RaftId},
};
use crate::fsm::State;

/// Term and last entry of a log that the process found at its start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Found {
    pub(crate) term: u64,
    pub(crate) last_index: u64,
}

/// A snapshot is only written once there is a new log entry for every so many inodes. Writing it takes 1.6 s for a
/// million inodes, while replaying an entry takes only some microseconds.
const INODES_PER_ENTRY: u64 = 100;

/// How much longer than usual the log may become while a member is being filled: 4 GiB. With a hundred million files,
/// it takes minutes to load a snapshot.
const FILLING_FACTOR: u64 = 16;

/// How to shorten a log that has become too long. Even a log with few entries can have too many bytes, because the
/// publication of a large file takes megabytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cut {
    /// Write a snapshot, because most of the log is newer than the last one.
    Snapshot,
    /// Remove the entries that are covered by the snapshot, but kept for followers that were away. Those get the
    /// snapshot instead.
    Purge,
}

impl Cut {
    /// `snapshot` is the last index that the newest snapshot covers.
    pub(super) fn due(core: &Core, applied: u64, snapshot: u64) -> Option<Self> {
        let log = &core.log;
        let bytes_max = core.settings.log_bytes_max;
        // A member that is being filled needs the entries after its snapshot next. Without them it would need another
        // snapshot, and under load perhaps never catch up.
        if core.peers.need_log() && log.live_bytes() <= bytes_max.saturating_mul(FILLING_FACTOR) {
            return None;
        }
        let behind = applied.saturating_sub(snapshot);
        let inodes = || core.replica.peek(|state| state.counters().inodes);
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
struct Seen {
    term: u64,
    leads: bool,
    ready: bool,
    confirmed: bool,
    leader: Option<RaftId>,
}

impl Seen {
    fn of(
        core: &Core,
        metrics: &RaftMetrics<RaftId, MetaNode>,
        found: Found,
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

/// Watches until the node stops.
pub(crate) async fn run(core: Arc<Core>, raft: Raft, found: Found) {
    let mut metrics = raft.metrics();
    let mut confirmed = core.confirmed.subscribe();
    let mut last = Seen::default();
    // The last request, with the snapshot and the length of the log at that time. When these have changed, the request
    // is repeated, because openraft ignores requests while it writes a snapshot.
    let mut asked = None;
    loop {
        learn_cluster(&core).await;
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
            let seen = Seen::of(&core, &metrics, found, *confirmed.borrow_and_update());
            (seen, failure, index(applied), index(snapshot))
        };
        if let Some(failure) = failure {
            if !core.cancel.is_cancelled() {
                core.fail(format!("the consensus group has stopped: {failure}"));
            }
            return;
        }
        if seen != last {
            publish(&core, &raft, seen, last);
            last = seen;
        }
        if let Some(cut) = Cut::due(&core, applied, snapshot)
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
                Cut::Snapshot => drop(proposer::trigger_snapshot(&raft).await),
                Cut::Purge => drop(raft.trigger().purge_log(snapshot).await),
            }
        }
        let changed = tokio::select! {
            () = core.cancel.cancelled() => return,
            changed = metrics.changed() => changed,
            changed = confirmed.changed() => changed,
            () = core.bad_snapshot.notified() => {
                core.replica.distrust_snapshot();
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

fn publish(core: &Core, raft: &Raft, seen: Seen, last: Seen) {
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
        let agreed = core.replica.peek(State::settings);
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
            let why = "the options only count when a cluster is formed; `dfsctl replication set` changes these settings";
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

fn member(core: &Core, raft: &Raft, id: RaftId) -> Member {
    let metrics = raft.metrics();
    let node = metrics
        .borrow()
        .membership_config
        .membership()
        .get_node(&id)
        .cloned();
    core.peers.member(id, node.as_ref())
}

/// Stamps the data directory once the cluster has agreed on its id.
async fn learn_cluster(core: &Arc<Core>) {
    if core.cluster.get().is_some() {
        return;
    }
    let Some(cluster) = core.replica.cluster_id() else {
        return;
    };
    let known = core.cluster.get_or_set(cluster);
    tracing::info!(%cluster, "this node belongs to a cluster");
    let dir = core.dir.clone();
    let epoch = core.cluster.epoch();
    let stamped = dfs_proto::machine::spawn_blocking(move || dir.set_cluster(known, epoch)).await;
    if let Err(error) = stamped
        .map_err(|e| e.to_string())
        .and_then(|done| done.map_err(|e| e.to_string()))
    {
        core.fail(error);
    }
}
