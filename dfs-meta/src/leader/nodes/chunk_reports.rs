//! Decides when storage nodes send full chunk reports, the equivalent of HDFS block reports, and
//! when they are *rescanned*. A rescan is a fast report of chunk ids only, which finds the replicas
//! that were lost with a volume.

pub(crate) mod schedule;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_types::{ChunkId, NodeId, chunk_digest::ChunkRangeDigest};
use parking_lot::Mutex;

use self::schedule::{PageDiff, PageRequest, PageResponse, ReportSchedule};
use crate::leader::{LeaderError, term::LeaderTerm};

/// Time until a node that lost a volume is rescanned again, while uploads from before the loss
/// may still be open. It doubles with each rescan.
const RESCAN_INTERVAL_FIRST: Duration = Duration::from_secs(600);

/// A volume loss. A file that was being written at that time may later be committed with replicas
/// on the lost volume. A rescan before the commit cannot detect those replicas.
#[derive(Clone, Copy, Debug)]
struct VolumeLoss {
    at: Instant,
    next_rescan: Instant,
    interval: Duration,
}

struct SchedulerState {
    schedule: ReportSchedule,
    losses: BTreeMap<NodeId, VolumeLoss>,
}

/// The full chunk reports of all storage nodes.
pub(crate) struct ChunkReportScheduler {
    term: Arc<LeaderTerm>,
    state: Mutex<SchedulerState>,
}

impl ChunkReportScheduler {
    pub(crate) fn new(term: &Arc<LeaderTerm>) -> Self {
        let state = SchedulerState {
            schedule: ReportSchedule::new(term.incarnation()),
            losses: BTreeMap::new(),
        };
        Self {
            term: Arc::clone(term),
            state: Mutex::new(state),
        }
    }

    /// Schedules an immediate report of a node that has registered.
    pub(super) fn record_registration(&self, node: NodeId) {
        self.state
            .lock()
            .schedule
            .record_registration(node, Instant::now());
    }

    /// Starts a new report of `node` immediately, cancelling the current one.
    pub(crate) fn restart(&self, node: NodeId) {
        self.state.lock().schedule.restart(node, Instant::now());
    }

    /// Schedules a report of `node` now, or after the current one.
    pub(crate) fn repeat(&self, node: NodeId) {
        self.state.lock().schedule.repeat(node, Instant::now());
    }

    /// Moves the next report of `node` forward to now, unless one is in progress.
    pub(crate) fn expedite(&self, node: NodeId) {
        self.state.lock().schedule.expedite(node, Instant::now());
    }

    /// Returns whether `node` has completed a report to this leader. If not, expedites the report.
    pub(super) fn ensure_reported(&self, node: NodeId) -> bool {
        self.state
            .lock()
            .schedule
            .ensure_reported(node, Instant::now())
    }

    pub(super) fn rescan(&self, node: NodeId) {
        self.state.lock().schedule.rescan(node);
    }

    /// Starts a rescan because `node` has lost a volume.
    pub(super) fn volume_lost(&self, node: NodeId) {
        let loss = VolumeLoss {
            at: Instant::now(),
            next_rescan: Instant::now() + RESCAN_INTERVAL_FIRST,
            interval: RESCAN_INTERVAL_FIRST * 2,
        };
        let mut state = self.state.lock();
        state.schedule.volume_lost(node);
        state.losses.insert(node, loss);
    }

    /// Returns whether `node` has lost a volume whose replicas may still be recorded.
    pub(crate) fn is_rescan_pending(&self, node: NodeId) -> bool {
        self.state.lock().schedule.is_rescan_pending(node)
    }

    /// Returns the nodes whose full report is in progress.
    pub(crate) fn nodes_in_progress(&self) -> BTreeSet<NodeId> {
        self.state.lock().schedule.nodes_in_progress().collect()
    }

    /// Returns the page to request from `node`, if any, with the digest of the replicas that the
    /// metadata records in the page's range. Also returns whether the request starts a full report.
    pub(super) fn next_request(
        &self,
        node: NodeId,
    ) -> (Option<(PageRequest, ChunkRangeDigest)>, bool) {
        let mut state = self.state.lock();
        let schedule = &mut state.schedule;
        let was_in_progress = schedule.is_in_progress(node);
        let limit = self.term.settings().full_report_page;
        let request = schedule.next_request(node, Instant::now(), limit);
        let starts_report = !was_in_progress && schedule.is_in_progress(node);
        if let Some(request) = &request
            && schedule.needs_capture(node, request)
        {
            // Failure detection takes this lock, so it must not be held while reading the disk.
            drop(state);
            let recorded = self.term.read_records(|metadata| {
                let chunks = metadata.chunks().ids_on(node, request.after);
                chunks.take(request.limit as usize).collect()
            });
            state = self.state.lock();
            state.schedule.capture(node, request, recorded);
        }
        let digest = request
            .as_ref()
            .and_then(|request| state.schedule.digest(node, request.id));
        (request.zip(digest), starts_report)
    }

    /// Compares a page with the metadata. Returns `None` if its request was superseded.
    pub(super) fn compare_page(
        &self,
        node: NodeId,
        response: PageResponse,
    ) -> Result<Option<PageDiff>, LeaderError> {
        let schedule = &mut self.state.lock().schedule;
        match response {
            PageResponse::Matches(request_id) => {
                Ok(schedule.digest(node, request_id).map(|digest| PageDiff {
                    end: digest.end,
                    ..PageDiff::default()
                }))
            }
            PageResponse::Differs(page) => {
                schedule.compare_page(node, page, self.next_regular_report())
            }
        }
    }

    /// Advances the report after the differences of a page have been applied.
    pub(super) fn complete_page(&self, node: NodeId, request_id: u64, end: Option<ChunkId>) {
        self.state
            .lock()
            .schedule
            .complete_page(node, request_id, end, self.next_regular_report());
    }

    fn next_regular_report(&self) -> Instant {
        Instant::now() + self.term.settings().full_report_interval
    }

    /// Schedules the first report of each node, and repeats rescans after the loss of a volume.
    /// `upload_horizon` is a time such that every upload that began before it has ended.
    pub(crate) fn tick(&self, upload_horizon: Instant) {
        let SchedulerState { schedule, losses } = &mut *self.state.lock();
        // Read under the lock, so that a node that is just registering is included.
        let metadata = self.term.snapshot();
        let delay = self.term.settings().full_report_delay;
        for node in metadata.cluster().nodes().iter() {
            schedule.ensure_scheduled(
                node.id,
                schedule::first_due(self.term.started(), delay, node.id),
            );
        }
        schedule.retain(|node| metadata.cluster().node(node).is_some());
        losses.retain(|node, _| metadata.cluster().node(*node).is_some());
        if losses.is_empty() {
            return;
        }

        let now = Instant::now();
        losses.retain(|node, loss| {
            // Restarting a rescan in progress could keep it from ever completing.
            if schedule.is_rescanning(*node) {
                return true;
            }
            let has_older_upload = upload_horizon <= loss.at;
            if !has_older_upload || loss.next_rescan <= now {
                schedule.rescan(*node);
                loss.next_rescan = now + loss.interval;
                loss.interval *= 2;
            }
            has_older_upload
        });
    }
}
