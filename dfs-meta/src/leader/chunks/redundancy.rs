//! Redundancy statistics and repair candidates, which the leader derives from the chunk records.
//!
//! Three independent scans run on the blocking pool, each on a clone of the state:
//!
//! | report | visits the chunks | used for |
//! |---|---|---|
//! | [`RedundancyReport`] | on dead, draining and removed nodes, and those with too few or too many recorded replicas | repair, trimming, drains, status |
//! | [`RiskReport`] | on these nodes and on suspect ones, and those with at most two recorded replicas | the cost of the next failure, node removal |
//! | [`ClassReport`] | all, if a policy names a storage class | moves between classes, the cost of losing a class |
//!
//! With a replication factor of two, the scan for the `RiskReport` visits every chunk. It is
//! separate so that repair does not have to wait for it.
//!
//! All scans are incremental: they follow the changes of chunk records, and start over only when
//! the state of a node or a policy changes. A large scan runs in steps. Repair can use the chunks
//! that each step has found, and does not wait for the end of the scan.
//!
//! The size of a scan is known in advance. A request runs a small scan itself, and gets exact
//! numbers. Large scans run only in the background, and a request gets the latest result.

mod candidates;
mod classes;
mod impact;
mod removed_trees;
mod report;
mod risk;
mod scan;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use dfs_fsm::{EventKind, MetaState};
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use self::scan::ScanLimits;
pub(crate) use self::{
    classes::ClassReport,
    impact::{NodeImpact, RemovalEffect, nodes_relied_on},
    report::{RedundancyReport, RedundancyStats},
    risk::{NodeRisk, RiskReport},
    scan::replication_factors,
};
use crate::leader::{events::EventRecorder, run_scan, term::LeaderTerm};

/// Size in chunks up to which a scan counts as small, so that a request runs it and waits for the
/// result.
pub(crate) const SMALL_SCAN_MAX: u64 = 20_000;
const LIMITS: ScanLimits = ScanLimits {
    whole_chunks: SMALL_SCAN_MAX,
    // About 50 ms.
    step_reads: 4096,
    // Such a list takes 4 MB, and has more chunks than repair can have in progress.
    candidates: 100_000,
};

/// A step of the scan for the `ClassReport` is followed by a pause of this many times its duration.
/// That scan reads every chunk, and must leave CPU time for repair and for clients.
const CLASS_SCAN_PAUSE_FACTOR: u32 = 3;

/// The latest report of a kind.
struct LatestReport<R> {
    /// The report, with the version of the state that it describes: the version of the chunk
    /// records, and the id of the newest event.
    inner: Mutex<((u64, u64), Arc<R>)>,
}

impl<R> LatestReport<R> {
    fn new(report: R) -> Self {
        Self {
            inner: Mutex::new(((0, 0), Arc::new(report))),
        }
    }

    fn get(&self) -> Arc<R> {
        Arc::clone(&self.inner.lock().1)
    }

    /// Stores a report that describes `state`, and returns the previous report. Scans may overlap,
    /// so the previous report may describe a newer state. It is then kept, and the result is
    /// `None`.
    fn replace(&self, state: &MetaState, report: &Arc<R>) -> Option<Arc<R>> {
        let chunks_version = state.chunks().summary().chunks_version();
        let version = (chunks_version, state.cluster().events().last_seq());
        let mut inner = self.inner.lock();
        (version >= inner.0).then(|| std::mem::replace(&mut *inner, (version, report.clone())).1)
    }
}

/// Keeps the latest [`RedundancyReport`], [`RiskReport`] and [`ClassReport`].
pub(crate) struct RedundancyMonitor {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    repair_wakeup: Arc<Notify>,
    redundancy: LatestReport<RedundancyReport>,
    risks: LatestReport<RiskReport>,
    classes: LatestReport<ClassReport>,
    reads: AtomicU64,
}

impl RedundancyMonitor {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        repair_wakeup: &Arc<Notify>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            repair_wakeup: Arc::clone(repair_wakeup),
            redundancy: LatestReport::new(term.read_local(RedundancyReport::estimate)),
            risks: LatestReport::new(RiskReport::default()),
            classes: LatestReport::new(ClassReport::default()),
            reads: AtomicU64::new(0),
        }
    }

    /// Returns the latest report without scanning.
    pub(crate) fn latest(&self) -> Arc<RedundancyReport> {
        self.redundancy.get()
    }

    /// Returns the number of chunk records that were read to find and to plan repairs.
    pub(crate) fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Adds to [`Self::reads`].
    pub(super) fn record_reads(&self, count: u64) {
        self.reads.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the report of `state` if that takes at most a small scan, else the latest one.
    pub(crate) async fn report(
        &self,
        state: &MetaState,
    ) -> Result<Arc<RedundancyReport>, RpcError> {
        let latest = self.latest();
        if latest.is_current(state) || RedundancyReport::scan_size(state) > SMALL_SCAN_MAX {
            return Ok(latest);
        }
        self.scan_redundancy(state).await
    }

    /// Returns the risks of `state` if that takes at most a small scan, else the latest ones.
    pub(crate) async fn risks(&self, state: &MetaState) -> Result<Arc<RiskReport>, RpcError> {
        let latest = self.risks.get();
        if latest.is_current(state) || RiskReport::scan_size(state) > SMALL_SCAN_MAX {
            return Ok(latest);
        }
        self.scan_risks(state).await
    }

    /// Returns the latest report by class without scanning.
    pub(crate) fn latest_classes(&self) -> Arc<ClassReport> {
        self.classes.get()
    }

    /// Returns the report by class of `state` if that takes at most a small scan, else the latest
    /// one.
    pub(crate) async fn classes(&self, state: &MetaState) -> Result<Arc<ClassReport>, RpcError> {
        if !state.chunks().uses_classes() || ClassReport::scan_size(state) > SMALL_SCAN_MAX {
            return Ok(self.classes.get());
        }
        self.scan_classes(state).await
    }

    /// Advances the report by class for as long as it is unfinished.
    pub(crate) async fn refresh_classes(&self) -> Result<(), RpcError> {
        loop {
            let started = Instant::now();
            if !self
                .scan_classes(&self.term.snapshot())
                .await?
                .is_unfinished()
            {
                return Ok(());
            }
            tokio::time::sleep(started.elapsed() * CLASS_SCAN_PAUSE_FACTOR).await;
        }
    }

    /// Advances the redundancy report, and waits until the next step is due.
    pub(crate) async fn refresh_redundancy(&self) -> Result<(), RpcError> {
        // Scan even if nothing has changed. The report holds a snapshot of the metadata, which
        // keeps the store from reusing pages until the report moves on to a newer snapshot.
        let report = self.scan_redundancy(&self.term.snapshot()).await?;
        if report.is_unfinished() {
            return Ok(());
        }
        drop(report);
        self.pause(|state| self.latest().is_outdated(state)).await
    }

    /// Like [`Self::refresh_redundancy`], for the risk report.
    pub(crate) async fn refresh_risks(&self) -> Result<(), RpcError> {
        let report = self.scan_risks(&self.term.snapshot()).await?;
        if report.is_unfinished() {
            return Ok(());
        }
        drop(report);
        self.pause(|state| self.risks.get().is_outdated(state))
            .await
    }

    /// Waits for one tick, or until `is_outdated` holds.
    async fn pause(&self, is_outdated: impl Fn(&MetaState) -> bool) -> Result<(), RpcError> {
        let deadline = Instant::now() + self.term.settings().tick;
        // Every change of a node's state records an event, so waiting for events notices such a
        // change at once.
        let mut newest_event = self.term.raft().newest_event();
        newest_event.mark_unchanged();
        while !self.term.read_local(&is_outdated) {
            match timeout_at(deadline, newest_event.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_closed)) => return Err(self.term.raft().not_leader()),
                Err(_elapsed) => break,
            }
        }
        Ok(())
    }

    async fn scan_redundancy(&self, state: &MetaState) -> Result<Arc<RedundancyReport>, RpcError> {
        let previous = self.latest();
        let scanned = state.clone();
        let advance = move || previous.advance(&scanned, LIMITS, Instant::now());
        let report = Arc::new(run_scan(advance).await?);
        self.record_reads(report.reads());
        let Some(replaced) = self.redundancy.replace(state, &report) else {
            return Ok(report);
        };
        let stats = report.stats();
        let has_node_changed = report
            .basis()
            .changed_nodes(replaced.basis())
            .any(|node| state.chunks().summary().replicas_on(node).chunks > 0);
        if has_node_changed {
            self.events.record(EventKind::RedundancyRecomputed {
                endangered: stats.endangered,
                missing: stats.missing,
            });
        }
        if has_node_changed
            || (report.reads() > 0 && report.under_replicated(None).next().is_some())
        {
            self.repair_wakeup.notify_one();
        }
        Ok(report)
    }

    async fn scan_risks(&self, state: &MetaState) -> Result<Arc<RiskReport>, RpcError> {
        let previous = self.risks.get();
        let scanned = state.clone();
        let report = Arc::new(run_scan(move || previous.advance(&scanned, LIMITS)).await?);
        self.risks.replace(state, &report);
        Ok(report)
    }

    async fn scan_classes(&self, state: &MetaState) -> Result<Arc<ClassReport>, RpcError> {
        let previous = self.classes.get();
        let scanned = state.clone();
        let now_s = self.term.now_s();
        let report = Arc::new(run_scan(move || previous.advance(&scanned, LIMITS, now_s)).await?);
        self.classes.replace(state, &report);
        Ok(report)
    }
}
