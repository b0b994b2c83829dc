//! The repair work of each node. It is updated with every job, so that planning a job does not need to look at all
//! others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_common::NodeId;

use super::Job;

/// A node that has not taken a copy gets fewer at once for at most this long after the last one.
const REFUSAL_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Amount {
    jobs: usize,
    bytes: u64,
}

impl Amount {
    fn add(&mut self, length: u32) {
        self.jobs += 1;
        self.bytes += u64::from(length);
    }

    fn remove(&mut self, length: u32) {
        self.jobs -= 1;
        self.bytes -= u64::from(length);
    }
}

/// The jobs of one node: normal ones first, then urgent ones.
#[derive(Debug, Default)]
struct Load {
    sends: [Amount; 2],
    receives: [Amount; 2],
    /// While it has copies to receive, or has not taken one lately: when it received the last one, or else when the first
    /// one was planned.
    received: Option<Instant>,
    waiting: BTreeSet<u64>,
    /// Bytes that the node may have to send. Lower than the general limit after it did not finish jobs within their
    /// lease.
    window: Option<u64>,
    /// Jobs that the node may receive at once. Lower than the general limit after it did not take copies: each of them may
    /// have held up a stream of its source for seconds. With the time of the last one.
    takes: Option<(usize, Instant)>,
}

/// The loads of all nodes.
#[derive(Debug)]
pub(super) struct Loads {
    jobs_max: usize,
    bytes_max: u64,
    nodes: BTreeMap<NodeId, Load>,
    /// Number of nodes with jobs to send.
    sources: usize,
}

impl Loads {
    /// At most `jobs_max` jobs and `bytes_max` bytes wait at one source, and twice as much is on its way to one target.
    pub(super) fn new(jobs_max: usize, bytes_max: u64) -> Self {
        Self {
            jobs_max,
            bytes_max,
            nodes: BTreeMap::new(),
            sources: 0,
        }
    }

    pub(super) fn add(&mut self, job: &Job) {
        let kind = usize::from(job.urgent);
        let source = self.nodes.entry(job.source).or_default();
        self.sources += usize::from(!source.is_source());
        source.sends[kind].add(job.length);
        if !job.issued {
            source.waiting.insert(job.id);
        }
        let target = self.nodes.entry(job.target).or_default();
        // What it did long ago says nothing about this repair.
        let is_old =
            |(_, at): (usize, Instant)| job.since.saturating_duration_since(at) > REFUSAL_MAX;
        if !target.is_target() && target.takes.is_none_or(is_old) {
            target.takes = None;
            target.received = None;
        }
        target.receives[kind].add(job.length);
        target.received.get_or_insert(job.since);
    }

    pub(super) fn remove(&mut self, job: &Job) {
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
                .filter(|_| target.is_target() || target.takes.is_some());
        }
        for node in [job.source, job.target] {
            if self.nodes.get(&node).is_some_and(Load::is_idle) {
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
        self.nodes.get(&source).is_some_and(Load::is_source)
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
        let Amount { jobs, bytes } = load.sends[usize::from(urgent)];
        jobs < self.jobs_max && bytes < load.window.unwrap_or(self.bytes_max)
    }

    pub(super) fn can_receive(&self, target: NodeId, urgent: bool) -> bool {
        let Some(load) = self.nodes.get(&target) else {
            return true;
        };
        let Amount { jobs, bytes } = load.receives[usize::from(urgent)];
        jobs < load.takes.map_or(self.jobs_max * 2, |(takes, _)| takes)
            && bytes < self.bytes_max * 2
    }

    /// `target` has received a copy.
    pub(super) fn received(&mut self, target: NodeId, now: Instant) {
        let jobs_max = self.jobs_max * 2;
        let Some(load) = self.nodes.get_mut(&target) else {
            return;
        };
        load.received = load.received.map(|_| now);
        load.takes = load
            .takes
            .map(|(takes, at)| (takes * 2, at))
            .filter(|(takes, _)| *takes < jobs_max);
    }

    /// `target` has not taken a copy.
    pub(super) fn refused(&mut self, target: NodeId, now: Instant) {
        let load = self.nodes.entry(target).or_default();
        let waiting = load
            .receives
            .iter()
            .map(|amount| amount.jobs)
            .max()
            .unwrap_or(0);
        let takes = load.takes.map_or(waiting, |(takes, _)| takes.min(waiting)) / 2;
        load.takes = Some((takes.max(1), now));
        load.received.get_or_insert(now);
    }

    /// Since when `target` has waited for the next of its copies; `None` if it has none to receive.
    pub(super) fn receives_since(&self, target: NodeId) -> Option<Instant> {
        self.nodes.get(&target).and_then(|load| load.received)
    }

    /// A job of `length` bytes was not done in time, so the node is overloaded.
    pub(super) fn shrink(&mut self, source: NodeId, length: u32) {
        let bytes_max = self.bytes_max;
        let load = self.nodes.entry(source).or_default();
        load.window = Some((load.window.unwrap_or(bytes_max) / 2).max(u64::from(length)));
    }

    /// A job was done in time.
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

impl Load {
    fn is_source(&self) -> bool {
        self.sends.iter().any(|amount| amount.jobs > 0)
    }

    fn is_target(&self) -> bool {
        self.receives.iter().any(|amount| amount.jobs > 0)
    }

    fn is_idle(&self) -> bool {
        !self.is_source() && !self.is_target() && self.window.is_none() && self.takes.is_none()
    }
}
