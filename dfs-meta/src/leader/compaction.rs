//! Background compaction: rewrites fragmented windows of files, and evacuates mostly dead chunks.
//!
//! ```text
//!   commit or scan ──► planner ── job ──► storage node ── new chunk ──► Command::Compact
//!                           (heartbeat response)     (next heartbeat)
//! ```
//!
//! The command repoints only bytes that have not changed since the job was planned, so a job needs
//! no lock on its file. While a job exists, the orphan collector spares its new chunk, and the
//! deletion of its source chunks is postponed. A job ends only after its command was proposed, and
//! the result of a job that has ended is ignored. A deleted chunk is therefore never committed.

mod planner;
mod policy;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::{
    ChunkId, ChunkRef, ChunkSlice, ErrorCode, InodeId, NodeId, UploadId, node::NodeLiveness,
};
use dfs_fsm::{Command, MetaState, codec::index_chunks};
use dfs_proto::{convert::NodeAddress, status::RpcError};
use dfs_sys::failpoint::{self, Failpoint};
use parking_lot::Mutex;

pub(crate) use self::planner::CompactionStats;
use self::planner::{CompactionJob, CompactionPlanner, FILES_MAX};
use super::{
    lost_replicas::LostReplicaTracker,
    placement::{
        ChunkAllocator,
        policy::{PlacementRules, place},
    },
    repair::{RepairScheduler, planner::RepairPlanner},
    term::LeaderTerm,
};
use crate::blocking::{PlannerMutex, allow_blocking};

/// A compaction job as its storage node receives it.
#[derive(Clone, Debug)]
pub struct CompactionOrder {
    /// Id of the job.
    pub id: u64,
    /// The new chunk is chunk 0 of this upload id.
    pub upload_id: UploadId,
    /// The content of the new chunk, in order.
    pub slices: Vec<ChunkSlice>,
    /// The chunks that `slices` refer to. Replicas on responsive nodes come first.
    pub sources: Vec<ChunkRef>,
    /// The nodes that must all store the new chunk. No client waits for it, so there is no reason
    /// to replace fully replicated data by a chunk that has only a write quorum.
    pub targets: Vec<NodeId>,
    /// Addresses of the nodes in `sources` and `targets`.
    pub nodes: Vec<NodeAddress>,
    /// Time after which the result is ignored.
    pub lease: Duration,
}

/// The compaction jobs of a storage node, according to its heartbeat.
#[derive(Clone, Debug, Default)]
pub struct CompactionReport {
    /// Ids of the running jobs.
    pub running: Vec<u64>,
    /// Ids of the finished jobs, each with its new chunk or an error message.
    pub finished: Vec<(u64, Result<ChunkRef, String>)>,
}

/// Plans compaction jobs and commits their results.
pub(crate) struct Compactor {
    term: Arc<LeaderTerm>,
    placement: Arc<ChunkAllocator>,
    repair: Arc<RepairScheduler>,
    /// Files written since the last tick. Commits take only this lock.
    written: Mutex<BTreeSet<InodeId>>,
    planner: PlannerMutex<CompactionPlanner>,
}

impl Compactor {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        placement: &Arc<ChunkAllocator>,
        repair: &Arc<RepairScheduler>,
    ) -> Self {
        let settings = term.settings().compaction.clone();
        let planner = CompactionPlanner::new(settings, term.incarnation(), term.started());
        Self {
            term: Arc::clone(term),
            placement: Arc::clone(placement),
            repair: Arc::clone(repair),
            written: Mutex::default(),
            planner: PlannerMutex::new(planner),
        }
    }

    fn is_enabled(&self) -> bool {
        self.term.settings().compaction.bytes_per_s > 0
    }

    /// Reports that a commit has changed the content of files. Never waits for the planner.
    pub(crate) fn notify_written(&self, files: &[InodeId]) {
        let mut written = self.written.lock();
        if self.is_enabled() && written.len() < FILES_MAX {
            written.extend(files);
        }
    }

    pub(crate) fn stats(&self) -> CompactionStats {
        let planner = self.planner.lock();
        let mut stats = planner.stats();
        stats.backlog_files += self.written.lock().len() as u64;
        stats
    }

    /// Expires jobs, queues files and plans a round.
    pub(super) fn tick(&self) {
        if !self.is_enabled() {
            return;
        }
        allow_blocking(|| {
            let written = std::mem::take(&mut *self.written.lock());
            let metadata = self.term.snapshot();
            let now = Instant::now();
            self.planner.lock().expire(now);
            // Heartbeats need the planner, so it is not locked for all of these lookups at once.
            for ino in written {
                self.planner.lock().file_written(ino, &metadata, now);
            }
            self.planner.lock().scan(&metadata, now);
            self.plan();
        });
    }

    fn plan(&self) {
        if self.repair.inspect(RepairPlanner::is_repairing) {
            return;
        }
        let mut planner = self.planner.lock();
        // A job is removed only after its command is applied, so a snapshot taken under the lock
        // reflects every finished job.
        let metadata = self.term.snapshot();
        // Without garbage collection, compaction would only consume space.
        if !metadata.may_collect_garbage() {
            return;
        }
        let mut candidates = self.placement.candidates(&metadata);
        planner.plan(&metadata, Instant::now(), &mut |length, subvolume| {
            let rules = PlacementRules {
                replication: metadata.replication_of(subvolume) as usize,
                write_quorum: metadata.write_quorum_in(subvolume) as usize,
                chunk_bytes: length.into(),
                reserve_bytes: self.term.settings().reserve_bytes,
                avoid: &[],
                local_host: "",
            };
            // The health checks report a lack of nodes or space.
            place(&mut candidates, rules, 1, &mut rand::rng())
                .ok()?
                .pop()
        });
    }

    /// Returns the new jobs for `node`.
    pub(super) fn issue(&self, node: NodeId) -> Vec<CompactionOrder> {
        let mut planner = self.planner.lock();
        let jobs = planner.issue(node);
        let metadata = self.term.snapshot();
        let now = Instant::now();
        jobs.iter().map(|job| order(job, &metadata, now)).collect()
    }

    /// Commits the results in a heartbeat of `node`, and cancels the jobs that it has lost.
    pub(super) async fn apply_report(
        &self,
        node: NodeId,
        report: CompactionReport,
        lost_replicas: &LostReplicaTracker,
    ) {
        let has_results = !report.finished.is_empty();
        for (id, result) in report.finished {
            let Some(job) = self.planner.lock().accept(id, node, Instant::now()) else {
                continue;
            };
            let _guard = AcceptedJob {
                planner: &self.planner,
                id,
            };
            let ino = job.ino;
            let result = match result {
                Ok(chunk) if !lost_replicas.lost_among([chunk.id].into_iter()).is_empty() => {
                    Err("a replica of the new chunk is lost".to_owned())
                }
                Ok(chunk) => self.commit(job, chunk).await.map_err(|error| error.message),
                Err(message) => Err(message),
            };
            match result {
                Ok(()) => self.planner.lock().succeed(id),
                Err(error) => tracing::info!(%node, %ino, error, "compaction will be retried"),
            }
        }
        self.planner
            .lock()
            .cancel_lost(node, &report.running, Instant::now());
        // The response to this heartbeat can then carry the next job.
        if has_results {
            allow_blocking(|| self.plan());
        }
    }

    async fn commit(&self, job: CompactionJob, chunk: ChunkRef) -> Result<(), RpcError> {
        if chunk.id != ChunkId::of_compaction(job.upload_id) {
            return Err(RpcError::new(
                ErrorCode::InvalidArgument,
                format!("chunk {} does not belong to the job", chunk.id),
            ));
        }
        failpoint::hit(Failpoint::CompactionReported);
        let command = Command::Compact {
            ino: job.ino,
            chunk,
            sources: job.sources,
        };
        self.term.apply(command).await?;
        failpoint::hit(Failpoint::CompactionApplied);
        Ok(())
    }

    /// Returns the upload ids whose orphan chunks must not be deleted, because a job may commit them.
    pub(super) fn uploads(&self) -> BTreeSet<UploadId> {
        self.planner.lock().uploads()
    }

    /// Removes the chunks that a job may still read from a list of deletions. Otherwise a window
    /// that is overwritten continuously would lose a source during every job.
    pub(super) fn postpone_deletions(&self, chunks: &mut Vec<ChunkId>) {
        if !chunks.is_empty() {
            self.planner.lock().remove_sources(chunks);
        }
    }

    #[cfg(test)]
    pub(super) fn stall(&self) -> impl Sized + '_ {
        self.planner.lock()
    }
}

/// Fails an accepted job unless it has succeeded, even if its heartbeat is cancelled. A command
/// that is still in flight then precedes any deletion of its chunk in the log.
struct AcceptedJob<'a> {
    planner: &'a PlannerMutex<CompactionPlanner>,
    id: u64,
}

impl Drop for AcceptedJob<'_> {
    fn drop(&mut self) {
        self.planner.lock().fail(self.id, Instant::now());
    }
}

fn order(job: &CompactionJob, metadata: &MetaState, now: Instant) -> CompactionOrder {
    let (_, extents) = index_chunks(&job.sources);
    let mut sources = job.chunks.clone();
    let mut nodes: BTreeSet<NodeId> = job.targets.iter().copied().collect();
    for source in &mut sources {
        source.replicas.sort_by_key(|node| {
            metadata
                .node(*node)
                .map_or(NodeLiveness::Dead, |record| record.health)
        });
        nodes.extend(&source.replicas);
    }
    let nodes = nodes.into_iter().filter_map(|id| {
        let node = metadata.node(id)?;
        Some(NodeAddress {
            id,
            address: node.address.clone(),
            name: node.name.clone(),
            state: node.state(),
        })
    });
    CompactionOrder {
        id: job.id,
        upload_id: job.upload_id,
        slices: extents.iter().map(|extent| extent.data).collect(),
        sources,
        targets: job.targets.to_vec(),
        nodes: nodes.collect(),
        lease: job.deadline.saturating_duration_since(now),
    }
}
