//! Redundancy statistics and repair candidates, which the leader derives from the chunk records.
//!
//! Two independent scans run on the blocking pool, each on a clone of the state:
//!
//! | report | visits the chunks | used for |
//! |---|---|---|
//! | [`RedundancyReport`] | on dead, draining and removed nodes, and those with too few or too many recorded replicas | repair, trimming, drains, status |
//! | [`RiskReport`] | on these nodes and on suspect ones, and those with at most two recorded replicas | the cost of the next failure, node removal |
//!
//! The second visits every chunk of a cluster with two replicas, so repair must not wait for it.
//!
//! The size of a scan is known in advance. A request runs a small scan itself, and gets exact
//! numbers. Large scans run only in the background, with pauses in proportion to their size, and a
//! request gets the latest result. A change of a node or of a replication factor ends the pause.

mod candidates;
mod impact;
mod report;
mod risk;
mod scan;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use dfs_fsm::{EventKind, MetaState};
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

pub(super) use self::impact::{RemovalEffect, nodes_relied_on};
pub(crate) use self::{
    impact::NodeImpact,
    report::{RedundancyReport, RedundancyStats},
    risk::{NodeRisk, RiskReport},
};
use super::{events::EventRecorder, run_scan, term::LeaderTerm};

/// A request waits for a scan of up to this many chunks.
pub(crate) const SMALL_SCAN_MAX: u64 = 20_000;
/// The pause after a redundancy scan, per visited chunk: several times the cost of the visit. It
/// does not depend on the elapsed time, so that the simulation is deterministic.
const REDUNDANCY_PAUSE_PER_CHUNK: Duration = Duration::from_micros(20);
/// The pause after a risk scan, per visited chunk. It is longer, because a healthy cluster may need
/// this scan permanently.
const RISK_PAUSE_PER_CHUNK: Duration = Duration::from_micros(200);

/// Keeps the latest [`RedundancyReport`] and [`RiskReport`].
pub(crate) struct RedundancyMonitor {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    repair_wakeup: Arc<Notify>,
    redundancy: Mutex<Arc<RedundancyReport>>,
    risks: Mutex<Arc<RiskReport>>,
    risk_scan_requested: Notify,
}

impl RedundancyMonitor {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        repair_wakeup: &Arc<Notify>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            repair_wakeup: Arc::clone(repair_wakeup),
            redundancy: Mutex::new(Arc::new(term.read_local(RedundancyReport::estimate))),
            risks: Mutex::default(),
            risk_scan_requested: Notify::new(),
        }
    }

    /// Returns the latest report without scanning.
    pub(crate) fn latest(&self) -> Arc<RedundancyReport> {
        Arc::clone(&self.redundancy.lock())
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
        let latest = self.latest_risks();
        if latest.is_current(state) || RiskReport::scan_size(state) > SMALL_SCAN_MAX {
            return Ok(latest);
        }
        self.scan_risks(state).await
    }

    /// Ends the pause before the next large risk scan.
    pub(super) fn request_risk_scan(&self) {
        self.risk_scan_requested.notify_one();
    }

    /// Refreshes the redundancy report if necessary, and waits until the next refresh is due.
    pub(super) async fn refresh_redundancy(&self) -> Result<(), RpcError> {
        let state = self.term.snapshot();
        let latest = self.latest();
        let mut pause = Duration::ZERO;
        // A truncated list rotates even if nothing changes, because repair may be unable to make
        // progress with any of the listed chunks.
        if !latest.is_current(&state) || latest.is_truncated() {
            pause = pause_after(
                RedundancyReport::scan_size(&state),
                REDUNDANCY_PAUSE_PER_CHUNK,
            );
            self.scan_redundancy(&state).await?;
        }
        // A clone of the state keeps the store from reusing pages.
        drop((state, latest));
        self.pause(pause, |state| self.latest().is_outdated(state))
            .await
    }

    /// Refreshes the risk report if requests cannot, and waits until the next refresh is due.
    pub(super) async fn refresh_risks(&self) -> Result<(), RpcError> {
        let state = self.term.snapshot();
        let size = RiskReport::scan_size(&state);
        if size <= SMALL_SCAN_MAX || self.latest_risks().is_current(&state) {
            drop(state);
            tokio::time::sleep(self.term.settings().tick).await;
            return Ok(());
        }
        self.scan_risks(&state).await?;
        drop(state);
        let pause = self.pause(pause_after(size, RISK_PAUSE_PER_CHUNK), |state| {
            self.latest_risks().is_outdated(state)
        });
        tokio::select! {
            biased;
            () = self.risk_scan_requested.notified() => Ok(()),
            result = pause => result,
        }
    }

    /// Waits for `duration`, but at least one tick, or until `is_outdated` holds.
    async fn pause(
        &self,
        duration: Duration,
        is_outdated: impl Fn(&MetaState) -> bool,
    ) -> Result<(), RpcError> {
        let tick = self.term.settings().tick;
        let deadline = Instant::now() + duration.max(tick);
        // Every change of a node records an event.
        let mut newest_event = self.term.raft().newest_event();
        newest_event.mark_unchanged();
        while !self.term.read_local(&is_outdated) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                break;
            }
            if let Ok(Err(_closed)) = timeout(remaining.min(tick), newest_event.changed()).await {
                return Err(self.term.raft().not_leader());
            }
        }
        Ok(())
    }

    fn latest_risks(&self) -> Arc<RiskReport> {
        Arc::clone(&self.risks.lock())
    }

    async fn scan_redundancy(&self, state: &MetaState) -> Result<Arc<RedundancyReport>, RpcError> {
        let previous = self.latest();
        let scanned = state.clone();
        let report = Arc::new(run_scan(move || previous.rescan(&scanned)).await?);
        let replaced = {
            let mut latest = self.redundancy.lock();
            // Scans may overlap.
            if report.basis().is_older_than(latest.basis()) {
                return Ok(report);
            }
            std::mem::replace(&mut *latest, Arc::clone(&report))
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
        if has_node_changed || stats.queued > 0 {
            self.repair_wakeup.notify_one();
        }
        Ok(report)
    }

    async fn scan_risks(&self, state: &MetaState) -> Result<Arc<RiskReport>, RpcError> {
        let scanned = state.clone();
        let report = Arc::new(run_scan(move || RiskReport::scan(&scanned)).await?);
        let mut latest = self.risks.lock();
        if !report.basis().is_older_than(latest.basis()) {
            *latest = Arc::clone(&report);
        }
        Ok(report)
    }
}

fn pause_after(chunks: u64, per_chunk: Duration) -> Duration {
    per_chunk * u32::try_from(chunks).unwrap_or(u32::MAX)
}
