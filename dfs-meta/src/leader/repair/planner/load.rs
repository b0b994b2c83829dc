//! Per-node repair load, maintained incrementally so that planning a job does not scan all others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_common::NodeId;

use super::RepairJob;

/// Time after a target's last failure at which its reduced job limit expires.
const TARGET_LIMIT_TTL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct JobTotals {
    jobs: usize,
    bytes: u64,
}

impl JobTotals {
    fn add(&mut self, length: u32) {
        self.jobs += 1;
        self.bytes += u64::from(length);
    }

    fn remove(&mut self, length: u32) {
        self.jobs -= 1;
        self.bytes -= u64::from(length);
    }
}

/// The jobs of one node. The arrays are indexed by priority: normal, then urgent.
#[derive(Debug, Default)]
struct NodeJobs {
    sends: [JobTotals; 2],
    receives: [JobTotals; 2],
    /// When the node last received a replica or, before that, when its first job was planned. Set
    /// only while it is a target or has failed recently.
    last_progress: Option<Instant>,
    waiting: BTreeSet<u64>,
    /// Reduced limit on queued bytes as a source, after jobs timed out.
    byte_limit: Option<u64>,
    /// Reduced limit on jobs as a target, and the time of the last failure. Each failed job may
    /// have blocked a stream of its source for seconds.
    target_limit: Option<(usize, Instant)>,
}

/// The loads of all nodes.
#[derive(Debug)]
pub(super) struct LoadTable {
    jobs_max: usize,
    bytes_max: u64,
    nodes: BTreeMap<NodeId, NodeJobs>,
    /// Number of nodes with jobs to send.
    sources: usize,
}

impl LoadTable {
    /// Creates an empty table. A source may have `jobs_max` jobs and `bytes_max` bytes queued, and
    /// a target twice as much.
    pub(super) fn new(jobs_max: usize, bytes_max: u64) -> Self {
        Self {
            jobs_max,
            bytes_max,
            nodes: BTreeMap::new(),
            sources: 0,
        }
    }

    pub(super) fn add(&mut self, job: &RepairJob) {
        let priority = usize::from(job.urgent);
        let source = self.nodes.entry(job.source).or_default();
        self.sources += usize::from(!source.is_source());
        source.sends[priority].add(job.length);
        if !job.issued {
            source.waiting.insert(job.id);
        }
        let target = self.nodes.entry(job.target).or_default();
        // Failures from long ago are irrelevant to this repair.
        let is_limit_expired = target
            .target_limit
            .is_none_or(|(_, at)| job.since.saturating_duration_since(at) > TARGET_LIMIT_TTL);
        if !target.is_target() && is_limit_expired {
            target.target_limit = None;
            target.last_progress = None;
        }
        target.receives[priority].add(job.length);
        target.last_progress.get_or_insert(job.since);
    }

    pub(super) fn remove(&mut self, job: &RepairJob) {
        let priority = usize::from(job.urgent);
        if let Some(source) = self.nodes.get_mut(&job.source) {
            source.sends[priority].remove(job.length);
            source.waiting.remove(&job.id);
            self.sources -= usize::from(!source.is_source());
        }
        if let Some(target) = self.nodes.get_mut(&job.target) {
            target.receives[priority].remove(job.length);
            target.last_progress = target
                .last_progress
                .filter(|_| target.is_target() || target.target_limit.is_some());
        }
        for node in [job.source, job.target] {
            if self.nodes.get(&node).is_some_and(NodeJobs::is_idle) {
                self.nodes.remove(&node);
            }
        }
    }

    /// Takes the jobs that wait for the next heartbeat of `source`.
    pub(super) fn take_waiting(&mut self, source: NodeId) -> BTreeSet<u64> {
        self.nodes
            .get_mut(&source)
            .map(|load| std::mem::take(&mut load.waiting))
            .unwrap_or_default()
    }

    /// Number of nodes with jobs to send.
    pub(super) fn sources(&self) -> usize {
        self.sources
    }

    pub(super) fn has_jobs(&self, source: NodeId) -> bool {
        self.nodes.get(&source).is_some_and(NodeJobs::is_source)
    }

    /// Bytes that `source` has to send.
    pub(super) fn queued_bytes(&self, source: NodeId) -> u64 {
        self.nodes
            .get(&source)
            .map_or(0, |load| load.sends.iter().map(|totals| totals.bytes).sum())
    }

    pub(super) fn can_send(&self, source: NodeId, urgent: bool) -> bool {
        let Some(load) = self.nodes.get(&source) else {
            return true;
        };
        let JobTotals { jobs, bytes } = load.sends[usize::from(urgent)];
        jobs < self.jobs_max && bytes < load.byte_limit.unwrap_or(self.bytes_max)
    }

    pub(super) fn can_receive(&self, target: NodeId, urgent: bool) -> bool {
        let Some(load) = self.nodes.get(&target) else {
            return true;
        };
        let JobTotals { jobs, bytes } = load.receives[usize::from(urgent)];
        jobs < load
            .target_limit
            .map_or(self.jobs_max * 2, |(job_limit, _)| job_limit)
            && bytes < self.bytes_max * 2
    }

    /// Records that `target` has received a replica.
    pub(super) fn record_received(&mut self, target: NodeId, now: Instant) {
        let jobs_max = self.jobs_max * 2;
        let Some(load) = self.nodes.get_mut(&target) else {
            return;
        };
        load.last_progress = load.last_progress.map(|_| now);
        load.target_limit = load
            .target_limit
            .map(|(job_limit, at)| (job_limit * 2, at))
            .filter(|(job_limit, _)| *job_limit < jobs_max);
    }

    /// Halves the job limit of `target` after a failure.
    pub(super) fn record_target_failure(&mut self, target: NodeId, now: Instant) {
        let load = self.nodes.entry(target).or_default();
        let queued_jobs = load
            .receives
            .iter()
            .map(|totals| totals.jobs)
            .max()
            .unwrap_or(0);
        let job_limit = load
            .target_limit
            .map_or(queued_jobs, |(job_limit, _)| job_limit.min(queued_jobs))
            / 2;
        load.target_limit = Some((job_limit.max(1), now));
        load.last_progress.get_or_insert(now);
    }

    /// Returns the time since which `target` has completed no job; `None` if it has no jobs.
    pub(super) fn stalled_since(&self, target: NodeId) -> Option<Instant> {
        self.nodes.get(&target).and_then(|load| load.last_progress)
    }

    /// Halves the byte limit of `source` after a job of `length` bytes timed out.
    pub(super) fn halve_byte_limit(&mut self, source: NodeId, length: u32) {
        let bytes_max = self.bytes_max;
        let load = self.nodes.entry(source).or_default();
        load.byte_limit = Some((load.byte_limit.unwrap_or(bytes_max) / 2).max(u64::from(length)));
    }

    /// Raises the byte limit of `source` after a job completed in time.
    pub(super) fn raise_byte_limit(&mut self, source: NodeId, length: u32) {
        let Some(load) = self.nodes.get_mut(&source) else {
            return;
        };
        load.byte_limit = load
            .byte_limit
            .map(|limit| limit + u64::from(length))
            .filter(|limit| *limit < self.bytes_max);
    }
}

impl NodeJobs {
    fn is_source(&self) -> bool {
        self.sends.iter().any(|totals| totals.jobs > 0)
    }

    fn is_target(&self) -> bool {
        self.receives.iter().any(|totals| totals.jobs > 0)
    }

    fn is_idle(&self) -> bool {
        !self.is_source()
            && !self.is_target()
            && self.byte_limit.is_none()
            && self.target_limit.is_none()
    }
}
