//! The load that jobs put on each storage node, and the node's limits. The counts are maintained
//! incrementally, so that planning a job does not scan all other jobs. This module reads no clock:
//! the caller passes the time.
//!
//! A source is given more copies than it runs concurrently, bounded in bytes and count, so that it
//! never idles until the next heartbeat. Failures lower a node's limits, and successes raise them.
//!
//! The limits grow with the number of disks of a node. A move is admitted only while the queued
//! copies of its source and its target, including repairs, fill a small part of their queues. Moves
//! therefore use the nodes that repair leaves idle, and a repair never waits behind many moves.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_fsm::ChunkTotals;
use dfs_types::{ErrorCode, NodeId, disk_report::DiskReport};

use super::spec::{CopySpec, JobKind, JobSpec};
use crate::leader::settings::LeaderSettings;

/// Time after a target's last failure at which its reduced job limit expires.
const TARGET_LIMIT_TTL: Duration = Duration::from_secs(60);
/// Moves may use 1/N of a node's queue, and 1/N of the limits that an administrator has set for
/// repair.
pub(super) const MOVE_SHARE_DIVISOR: u32 = 4;
/// Number of waiting and running I/O jobs from which a hard disk is congested.
const CONGESTED_QUEUE_LENGTH: u32 = 16;
/// Time after a move for which its source keeps polling for jobs. A source that has finished its
/// moves before the next round would otherwise be idle until its regular heartbeat.
const MOVE_POLL_TIME: Duration = Duration::from_secs(2);
/// Maximum number of trims per disk for which a node verifies replicas. Further trims would only
/// make every trim wait longer.
const TRIMS_PER_DISK_MAX: usize = 512;

/// The working disks of a node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskCounts {
    pub(crate) total: u32,
    /// The number of working disks that are hard disks.
    pub(crate) rotating: u32,
    /// The number of hard disks with a long I/O queue. Moves get so little of the time of such a
    /// disk that they would time out if the node were given its usual number of moves.
    pub(crate) congested: u32,
}

impl DiskCounts {
    pub(crate) fn of(reports: &[DiskReport]) -> Self {
        let mut counts = Self::default();
        for disk in reports.iter().filter(|disk| disk.failure.is_none()) {
            counts.total += 1;
            if let Some(load) = disk.load.filter(|load| load.rotating) {
                counts.rotating += 1;
                counts.congested += u32::from(load.queue_length >= CONGESTED_QUEUE_LENGTH);
            }
        }
        counts
    }
}

/// The jobs of one node. The arrays are indexed by priority: normal, then urgent.
#[derive(Clone, Copy, Debug, Default)]
struct NodeJobs {
    disks: DiskCounts,
    sends: [ChunkTotals; 2],
    receives: [ChunkTotals; 2],
    /// When the last move with the node as its source was planned.
    last_move: Option<Instant>,
    /// The number of trims for which the node verifies a replica.
    trims: usize,
    compactions: usize,
    /// The stripe members that rebuilds will store on the node.
    rebuilt: ChunkTotals,
    /// The number of rebuilds whose writer is the node.
    rebuilds: usize,
    /// The number of jobs of [`JobKind::Encoding`] whose writer is the node.
    encodings: usize,
    /// When the node last received a replica or, if it has received none yet, when the first copy
    /// to it was planned. Set only while the node is the target of a copy, or has recently failed
    /// as a target.
    last_progress: Option<Instant>,
    /// Reduced limit on queued bytes as a source, after jobs timed out.
    byte_limit: Option<u64>,
    /// Reduced limit on jobs as a target, and the time of the last failure. Each failed job may
    /// have blocked a stream of its source for seconds.
    target_limit: Option<(u64, Instant)>,
    /// When the node last rejected a replica for lack of space. Heartbeats report the sum over all
    /// volumes, so a node may appear to have space for a chunk that fits on none of them.
    last_no_space: Option<Instant>,
}

/// The loads of all nodes that have sent a heartbeat or had a job in this term.
#[derive(Debug)]
pub(crate) struct LoadTable {
    /// The most that a source may have queued per priority. The number of chunks is per node, and
    /// the bytes are per disk. A target may have twice as much.
    queue_max: ChunkTotals,
    compactions_max: usize,
    nodes: BTreeMap<NodeId, NodeJobs>,
    /// Number of nodes with copies to send.
    sources: usize,
    rebuilds: usize,
    /// Number of disks of all nodes.
    disks: u64,
}

impl LoadTable {
    pub(super) fn new(settings: &LeaderSettings) -> Self {
        Self {
            queue_max: ChunkTotals {
                chunks: settings.repair.queue_jobs as u64,
                bytes: settings.repair.queue_bytes,
            },
            compactions_max: settings.compaction.jobs_per_node,
            nodes: BTreeMap::new(),
            sources: 0,
            rebuilds: 0,
            disks: 0,
        }
    }

    pub(super) fn set_disks(&mut self, node: NodeId, disks: DiskCounts) {
        let before = std::mem::replace(&mut self.node_mut(node).disks, disks);
        self.disks = self.disks - u64::from(before.total) + u64::from(disks.total);
    }

    /// Returns the number of disks of `node`; at least 1.
    pub(crate) fn disks(&self, node: NodeId) -> u32 {
        self.node(node).disks.total.max(1)
    }

    /// Returns the number of disks of all nodes that have reported to this leader.
    pub(crate) fn total_disks(&self) -> u64 {
        self.disks
    }

    /// Returns the bytes that `source` may have queued per priority, unless its jobs time out.
    fn queue_bytes(&self, source: NodeId) -> u64 {
        self.queue_max.times(self.disks(source)).bytes
    }

    /// Returns the number of nodes with copies to send.
    pub(crate) fn sources(&self) -> usize {
        self.sources
    }

    /// Returns the copies that `node` has to send, whether issued or not.
    pub(crate) fn sending(&self, node: NodeId) -> ChunkTotals {
        sum(self.node(node).sends)
    }

    /// Returns the copies and rebuilt chunks that have `node` as their target.
    pub(crate) fn receiving(&self, node: NodeId) -> ChunkTotals {
        let load = self.node(node);
        sum([sum(load.receives), load.rebuilt])
    }

    /// Returns the number of rebuilds that `node` writes, and the number of rebuilds in the
    /// cluster.
    pub(super) fn rebuilds(&self, node: NodeId) -> (usize, usize) {
        (self.node(node).rebuilds, self.rebuilds)
    }

    /// Returns the number of jobs of [`JobKind::Encoding`] that `node` writes.
    pub(crate) fn encodings(&self, node: NodeId) -> usize {
        self.node(node).encodings
    }

    /// Returns the number of compactions that `node` runs.
    pub(crate) fn compactions(&self, node: NodeId) -> usize {
        self.node(node).compactions
    }

    pub(crate) fn can_send(&self, source: NodeId, urgent: bool) -> bool {
        let load = self.node(source);
        let queued = load.sends[usize::from(urgent)];
        queued.chunks < self.queue_max.chunks
            && queued.bytes < load.byte_limit.unwrap_or(self.queue_bytes(source))
    }

    pub(crate) fn can_receive(&self, target: NodeId, urgent: bool) -> bool {
        let load = self.node(target);
        let queued = load.receives[usize::from(urgent)];
        let max = self.queue_max.times(2);
        queued.chunks < load.target_limit.map_or(max.chunks, |(jobs, _)| jobs)
            && queued.bytes < max.times(self.disks(target)).bytes
    }

    /// Returns whether `node` may be the source or the target of another move. A node may always
    /// have one copy per disk. Beyond that, moves may fill their share of the queues of the disks
    /// that are not congested.
    pub(crate) fn can_move(&self, node: NodeId) -> bool {
        let disks = self.disks(node);
        let queued = sum([self.sending(node), self.receiving(node)]);
        let uncongested = disks.saturating_sub(self.node(node).disks.congested);
        let queues = self.queue_max.times(uncongested);
        let divisor = u64::from(MOVE_SHARE_DIVISOR);
        // The limit on the number of jobs does not grow with the disks, so reserve half of it for
        // repair.
        let chunks_max = (queues.chunks / divisor).min(self.queue_max.chunks / 2);
        queued.chunks < u64::from(disks)
            || (queued.chunks < chunks_max && queued.bytes < queues.bytes / divisor)
    }

    /// Returns whether `node` has just been the source of a move, so that more are likely.
    pub(crate) fn expects_moves(&self, node: NodeId, now: Instant) -> bool {
        let last_move = self.node(node).last_move;
        last_move.is_some_and(|at| now.saturating_duration_since(at) < MOVE_POLL_TIME)
    }

    /// Returns whether `node` may verify a replica for another trim.
    pub(crate) fn can_verify(&self, node: NodeId) -> bool {
        self.node(node).trims < TRIMS_PER_DISK_MAX * self.disks(node) as usize
    }

    pub(crate) fn can_compact(&self, node: NodeId) -> bool {
        self.compactions(node) < self.compactions_max
    }

    /// Returns whether `target` has been receiving replicas, and has not run out of space, within
    /// the last `period`. A node without jobs counts as receiving.
    pub(crate) fn is_receiving(&self, target: NodeId, period: Duration, now: Instant) -> bool {
        let load = self.node(target);
        let is_recent = |at: Instant| now.saturating_duration_since(at) < period;
        load.last_progress.is_none_or(is_recent) && !load.last_no_space.is_some_and(is_recent)
    }

    pub(super) fn add(&mut self, spec: &JobSpec, now: Instant) {
        match spec {
            JobSpec::Repair(copy) | JobSpec::Move(copy) => {
                let priority = usize::from(copy.urgent);
                self.sources += usize::from(self.sending(copy.source).chunks == 0);
                self.node_mut(copy.source).sends[priority] += ChunkTotals::one(copy.length);
                if spec.kind() == JobKind::Move {
                    self.node_mut(copy.source).last_move = Some(now);
                }
                let target = self.node_mut(copy.target);
                // Forget the earlier failures of an idle target once its reduced limit has expired.
                let is_limit_expired = target
                    .target_limit
                    .is_none_or(|(_, at)| now.saturating_duration_since(at) > TARGET_LIMIT_TTL);
                if sum(target.receives).chunks == 0 && is_limit_expired {
                    target.target_limit = None;
                    target.last_progress = None;
                }
                target.receives[priority] += ChunkTotals::one(copy.length);
                target.last_progress.get_or_insert(now);
            }
            JobSpec::Compaction(compaction) => {
                self.node_mut(compaction.targets[0]).compactions += 1;
            }
            JobSpec::Stripe(job) if spec.kind() == JobKind::Repair => {
                self.rebuilds += 1;
                self.node_mut(job.writer).rebuilds += 1;
                for (member, target) in job.new_replicas() {
                    self.node_mut(target).rebuilt += ChunkTotals::one(member.length);
                }
            }
            JobSpec::Stripe(job) => self.node_mut(job.writer).encodings += 1,
            JobSpec::Trim(trim) => {
                for node in &trim.verifiers {
                    self.node_mut(*node).trims += 1;
                }
            }
        }
    }

    pub(super) fn remove(&mut self, spec: &JobSpec) {
        match spec {
            JobSpec::Repair(copy) | JobSpec::Move(copy) => {
                let priority = usize::from(copy.urgent);
                self.node_mut(copy.source).sends[priority] -= ChunkTotals::one(copy.length);
                self.sources -= usize::from(self.sending(copy.source).chunks == 0);
                let target = self.node_mut(copy.target);
                target.receives[priority] -= ChunkTotals::one(copy.length);
                if sum(target.receives).chunks == 0 && target.target_limit.is_none() {
                    target.last_progress = None;
                }
            }
            JobSpec::Compaction(compaction) => {
                self.node_mut(compaction.targets[0]).compactions -= 1;
            }
            JobSpec::Stripe(job) if spec.kind() == JobKind::Repair => {
                self.rebuilds -= 1;
                self.node_mut(job.writer).rebuilds -= 1;
                for (member, target) in job.new_replicas() {
                    self.node_mut(target).rebuilt -= ChunkTotals::one(member.length);
                }
            }
            JobSpec::Stripe(job) => self.node_mut(job.writer).encodings -= 1,
            JobSpec::Trim(trim) => {
                for node in &trim.verifiers {
                    self.node_mut(*node).trims -= 1;
                }
            }
        }
    }

    /// Raises the reduced limits of both nodes of a successful copy.
    pub(super) fn record_success(&mut self, copy: &CopySpec, now: Instant) {
        let queue_max = self.queue_max;
        let bytes_max = self.queue_bytes(copy.source);
        let source = self.node_mut(copy.source);
        source.byte_limit = source
            .byte_limit
            .map(|bytes| bytes + u64::from(copy.length))
            .filter(|bytes| *bytes < bytes_max);
        let target = self.node_mut(copy.target);
        target.last_progress = target.last_progress.map(|_| now);
        target.target_limit = target
            .target_limit
            .map(|(jobs, at)| (jobs * 2, at))
            .filter(|(jobs, _)| *jobs < queue_max.chunks * 2);
    }

    /// Halves the job limit of the target of a failed copy.
    pub(super) fn record_failure(&mut self, copy: &CopySpec, code: ErrorCode, now: Instant) {
        // These errors concern the source replica, not the target.
        if matches!(code, ErrorCode::Corrupt | ErrorCode::ChunkMissing) {
            return;
        }
        let target = self.node_mut(copy.target);
        let queued = target.receives[0].chunks.max(target.receives[1].chunks);
        let jobs = target
            .target_limit
            .map_or(queued, |(jobs, _)| jobs.min(queued));
        target.target_limit = Some(((jobs / 2).max(1), now));
        target.last_progress.get_or_insert(now);
        if code == ErrorCode::NoSpace {
            target.last_no_space = Some(now);
        }
    }

    /// Halves the byte limit of the source of a copy that has timed out.
    pub(super) fn record_timeout(&mut self, copy: &CopySpec) {
        let bytes_max = self.queue_bytes(copy.source);
        let source = self.node_mut(copy.source);
        let halved = source.byte_limit.unwrap_or(bytes_max) / 2;
        source.byte_limit = Some(halved.max(copy.length.into()));
    }

    /// Panics unless the job counts equal those of `recomputed`, a new table to which all jobs in
    /// progress have been added, and the number of disks equals the sum over the nodes.
    #[cfg(debug_assertions)]
    pub(super) fn check_invariants(&self, recomputed: &Self) {
        let counts = |load: NodeJobs| {
            let chunks = (load.sends, load.receives, load.rebuilt);
            (
                chunks,
                [load.trims, load.compactions, load.rebuilds, load.encodings],
            )
        };
        for node in self.nodes.keys().chain(recomputed.nodes.keys()) {
            assert_eq!(
                counts(self.node(*node)),
                counts(recomputed.node(*node)),
                "the load of node {node} must equal the sum of its jobs"
            );
        }
        assert_eq!(
            self.sources, recomputed.sources,
            "`sources` must count the nodes with copies to send"
        );
        assert_eq!(
            self.rebuilds, recomputed.rebuilds,
            "`rebuilds` must count the rebuilds in progress"
        );
        let disks = self.nodes.values().map(|load| u64::from(load.disks.total));
        assert_eq!(
            self.disks,
            disks.sum::<u64>(),
            "`disks` must count the disks of all nodes"
        );
    }

    fn node(&self, node: NodeId) -> NodeJobs {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    fn node_mut(&mut self, node: NodeId) -> &mut NodeJobs {
        self.nodes.entry(node).or_default()
    }
}

fn sum([mut normal, urgent]: [ChunkTotals; 2]) -> ChunkTotals {
    normal += urgent;
    normal
}
