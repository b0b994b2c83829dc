//! The jobs that storage nodes run for the leader: repairs, moves, trims (deletions of excess
//! replicas), compactions and stripe jobs (erasure coding).
//!
//! ```text
//!   planner ──► queued ──► issued in a heartbeat response ──► result committed ──► job ends
//!                 │               │ failed or timed out
//!                 └───────────────┴──► job ends; the planner derives it again after a backoff
//! ```
//!
//! All planners share one [`JobTable`]. The table holds only a bounded set of jobs in progress, not
//! the backlog. In every round, the planners compute the outstanding work from the replicated
//! state. If a job or its result is lost, or the leader fails, the work is therefore planned again.
//!
//! # Invariants
//!
//! - A chunk has at most one job. A repair replaces a trim; otherwise the earlier job stays.
//! - A stripe job claims all chunks of its stripe, which get no other job in the meantime.
//! - A job ends only after its result is in the replicated state. A snapshot of that state that is
//!   taken while the table is locked therefore reflects every finished job, and no work is planned
//!   twice.
//! - Every job has a timeout, except while its result is being committed.
//! - A replica that a trim is deleting is neither recorded again nor the target of a copy, so the
//!   deletion command cannot hit a replica that the metadata relies on.

pub(crate) mod backoff;
pub(crate) mod derivation;
pub(crate) mod load;
pub(crate) mod spec;
pub(crate) mod table;
pub(crate) mod throughput;

use std::{sync::Arc, time::Instant};

use dfs_fsm::{MetaState, StorageNode};
use dfs_types::{ChunkId, NodeId};
use parking_lot::MutexGuard;
use tokio::sync::{Notify, futures::Notified};

use self::{
    derivation::MismatchLog,
    spec::{JobKind, JobSpec},
    table::{Job, JobTable},
};
use super::redundancy::ClassReport;
use crate::{
    blocking::{PlannerMutex, allow_blocking},
    leader::term::LeaderTerm,
};

/// Shares the [`JobTable`] between the planners and the heartbeats.
pub(crate) struct JobDispatcher {
    term: Arc<LeaderTerm>,
    table: PlannerMutex<JobTable>,
    planned: Notify,
    mismatches: MismatchLog,
}

impl JobDispatcher {
    pub(crate) fn new(term: &Arc<LeaderTerm>) -> Self {
        let table = JobTable::new(term.settings(), term.incarnation(), term.started());
        Self {
            term: Arc::clone(term),
            table: PlannerMutex::new(table),
            planned: Notify::new(),
            mismatches: MismatchLog::default(),
        }
    }

    /// Locks the table. A planner may hold the lock while it reads the disk, so client requests
    /// must not call this.
    pub(crate) fn table(&self) -> MutexGuard<'_, JobTable> {
        self.table.lock()
    }

    /// Returns the disagreements between the writers and verifiers of jobs.
    pub(crate) fn mismatches(&self) -> &MismatchLog {
        &self.mismatches
    }

    /// Wakes the heartbeats that are waiting for jobs.
    pub(super) fn notify_planned(&self) {
        self.planned.notify_waiters();
    }

    /// Returns a future that completes when there may be new jobs to issue.
    pub(crate) fn planned(&self) -> Notified<'_> {
        self.planned.notified()
    }

    /// Takes the jobs that are queued for `node` and still needed.
    pub(crate) fn issue(&self, node: NodeId, classes: &ClassReport) -> Vec<Job> {
        let mut table = self.table();
        if !table.has_queued(node) {
            return Vec::new();
        }
        let metadata = self.term.snapshot();
        let now_s = self.term.now_s();
        allow_blocking(|| {
            table.issue(node, Instant::now(), |chunk, spec| {
                is_needed(&metadata, classes, chunk, spec, now_s)
            })
        })
    }

    /// Ends the jobs that have timed out or depend on a failed node.
    pub(crate) fn expire(&self) {
        let mut table = self.table();
        let metadata = self.term.snapshot();
        table.expire(Instant::now(), |node| {
            metadata.cluster().node(node).map(StorageNode::state)
        });
    }
}

/// Returns whether a queued job is still worth running. For example, the replica that a copy would
/// create may have been reported in the meantime, or the rebalance may have been stopped.
fn is_needed(
    metadata: &MetaState,
    classes: &ClassReport,
    chunk: ChunkId,
    spec: &JobSpec,
    now_s: u32,
) -> bool {
    let Some(copy) = spec.as_copy() else {
        return true;
    };
    metadata.chunks().get(chunk).is_some_and(|record| {
        let is_outside_class = || {
            let class = metadata.chunks().wanted_class(&record, now_s);
            class.is_some_and(|class| {
                !metadata
                    .chunks()
                    .replicas_outside(&record, class)
                    .is_empty()
            })
        };
        let is_being_moved = spec.kind() == JobKind::Move
            && (metadata.cluster().header().rebalance.running || is_outside_class())
            && record.is_long_lived();
        let is_making_room = spec.kind() == JobKind::Move
            && classes.is_replicated_trash(chunk, &record)
            && metadata.chunks().uses_classes();
        let is_missing = metadata
            .chunks()
            .redundancy_of(&record)
            .is_under_replicated()
            || copy.urgent;
        (is_missing || is_being_moved || is_making_room)
            && record.replicas.contains(&copy.source)
            && !record.replicas.contains(&copy.target)
    })
}
