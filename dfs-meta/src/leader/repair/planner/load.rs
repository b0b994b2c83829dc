//! Per-node repair load, maintained incrementally so that planning a job does not scan all others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_common::NodeId;

use super::RepairJob;

/// A target's reduced job limit expires this long after its last failure.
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
    received: Option<Instant>,
    waiting: BTreeSet<u64>,
    /// Reduced limit on queued bytes as a source, after jobs exceeded their lease.
    window: Option<u64>,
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
    /// A source may have `jobs_max` jobs and `bytes_max` bytes queued, and a target twice as much.
    pub(super) fn new(jobs_max: usize, bytes_max: u64) -> Self {
        Self {
            jobs_max,
            bytes_max,
            nodes: BTreeMap::new(),
            sources: 0,
        }
    }

    pub(super) fn add(&mut self, job: &RepairJob) {
        let kind = usize::from(job.urgent);
        let source = self.nodes.entry(job.source).or_default();
        self.sources += usize::from(!source.is_source());
        source.sends[kind].add(job.length);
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
            target.received = None;
        }
        target.receives[kind].add(job.length);
        target.received.get_or_insert(job.since);
    }

    pub(super) fn remove(&mut self, job: &RepairJob) {
        let kind = usize::from(job.urgent);
        if let Some(source) = self.nodes.get_mut(&job.source) {
            source.sends[kind].remove(job.length);
            source.waiting.remove(&job.id);
            self.sources -= usize::from(!source.is_source());
        }
        if let Some(target) = self.nodes.get_mut(&job.target) {
            target.receives[kind].remove(job.length);
            target.received = target
                .received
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
    pub(super) fn sending(&self, source: NodeId) -> u64 {
        self.nodes
            .get(&source)
            .map_or(0, |load| load.sends.iter().map(|amount| amount.bytes).sum())
    }

    pub(super) fn can_send(&self, source: NodeId, urgent: bool) -> bool {
        let Some(load) = self.nodes.get(&source) else {
            return true;
        };
        let JobTotals { jobs, bytes } = load.sends[usize::from(urgent)];
        jobs < self.jobs_max && bytes < load.window.unwrap_or(self.bytes_max)
    }

    pub(super) fn can_receive(&self, target: NodeId, urgent: bool) -> bool {
        let Some(load) = self.nodes.get(&target) else {
            return true;
        };
        let JobTotals { jobs, bytes } = load.receives[usize::from(urgent)];
        jobs < load
            .target_limit
            .map_or(self.jobs_max * 2, |(takes, _)| takes)
            && bytes < self.bytes_max * 2
    }

    /// Records that `target` has received a replica.
    pub(super) fn received(&mut self, target: NodeId, now: Instant) {
        let jobs_max = self.jobs_max * 2;
        let Some(load) = self.nodes.get_mut(&target) else {
            return;
        };
        load.received = load.received.map(|_| now);
        load.target_limit = load
            .target_limit
            .map(|(takes, at)| (takes * 2, at))
            .filter(|(takes, _)| *takes < jobs_max);
    }

    /// Halves the job limit of `target` after a failure.
    pub(super) fn record_target_failure(&mut self, target: NodeId, now: Instant) {
        let load = self.nodes.entry(target).or_default();
        let waiting = load
            .receives
            .iter()
            .map(|amount| amount.jobs)
            .max()
            .unwrap_or(0);
        let takes = load
            .target_limit
            .map_or(waiting, |(takes, _)| takes.min(waiting))
            / 2;
        load.target_limit = Some((takes.max(1), now));
        load.received.get_or_insert(now);
    }

    /// Returns since when `target` has made no progress; `None` if it has no jobs.
    pub(super) fn receives_since(&self, target: NodeId) -> Option<Instant> {
        self.nodes.get(&target).and_then(|load| load.received)
    }

    /// Halves the byte limit of `source` after a job of `length` bytes timed out.
    pub(super) fn shrink(&mut self, source: NodeId, length: u32) {
        let bytes_max = self.bytes_max;
        let load = self.nodes.entry(source).or_default();
        load.window = Some((load.window.unwrap_or(bytes_max) / 2).max(u64::from(length)));
    }

    /// Raises the byte limit of `source` after a job completed in time.
    pub(super) fn grow(&mut self, source: NodeId, length: u32) {
        let Some(load) = self.nodes.get_mut(&source) else {
            return;
        };
        load.window = load
            .window
            .map(|window| window + u64::from(length))
            .filter(|window| *window < self.bytes_max);
    }
}

impl NodeJobs {
    fn is_source(&self) -> bool {
        self.sends.iter().any(|amount| amount.jobs > 0)
    }

    fn is_target(&self) -> bool {
        self.receives.iter().any(|amount| amount.jobs > 0)
    }

    fn is_idle(&self) -> bool {
        !self.is_source()
            && !self.is_target()
            && self.window.is_none()
            && self.target_limit.is_none()
    }
}
