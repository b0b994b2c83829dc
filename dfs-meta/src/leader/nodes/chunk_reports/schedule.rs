//! Schedules full chunk reports, which are fetched in pages and compared with the metadata. This
//! module does no I/O.
//!
//! A page may be older than the metadata it is compared with, so that a chunk stored after the node
//! listed its volumes would look lost. Each request therefore has an id, and the replicas recorded
//! for its range are captured *before* the request is first sent. Only the captured replicas can be
//! found missing, because they were durable before the node began to list.
//!
//! A request carries a digest of the captured replicas. A node that has exactly these replicas says
//! so, instead of sending the page.
//!
//! A node that has lost a volume is first *rescanned* for chunk ids only. This finds the lost
//! replicas within minutes, whereas a full report reads the footer of every replica on each page
//! that differs, and may take hours. The first report of each node under a leader also starts with
//! a rescan, in case the previous leader did not finish one.
//!
//! ```text
//!   leader: capture replicas in (after, ...]  ── request(after, id) ──►  node: list chunks
//!   leader: captured, not listed, still recorded => lost  ◄── page(id) ──┘
//! ```

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    time::{Duration, Instant},
};

use dfs_types::{ChunkId, NodeId, SubvolumeId, UploadId, chunk_digest::ChunkRangeDigest};

use crate::leader::LeaderError;

/// Size of an ids-only page relative to a full page; a few hundred KiB.
const ID_PAGE_FACTOR: u32 = 8;

/// Minimum average interval between page requests over all nodes, which bounds the leader's CPU
/// use. A node sends at most one page per 20 ms, so up to four nodes are not slowed down.
const PAGE_INTERVAL: Duration = Duration::from_millis(5);

/// Like [`PAGE_INTERVAL`], but for the larger ids-only pages. A single node is not slowed down.
const ID_PAGE_INTERVAL: Duration = Duration::from_millis(20);

/// Burst size in full pages. The burst of ids-only pages is a quarter of this.
const PAGE_BURST: u32 = 20;

/// A request for one page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PageRequest {
    /// List chunks after this one; `None` starts at the beginning.
    pub(crate) after: Option<ChunkId>,
    /// Maximum number of entries in the page.
    pub(crate) limit: u32,
    /// Request id, which the page echoes.
    pub(crate) id: u64,
    /// Whether to list only chunk ids, without reading each replica's footer, which has its length
    /// and upload id.
    pub(crate) ids_only: bool,
}

impl PageRequest {
    fn purpose(&self) -> ReportPurpose {
        if self.ids_only {
            ReportPurpose::Rescan
        } else {
            ReportPurpose::Full
        }
    }
}

/// A replica in a chunk report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReportedReplica {
    /// The chunk.
    pub(crate) chunk: ChunkId,
    /// The upload that stored the replica.
    pub(crate) file: UploadId,
    /// Its length in bytes.
    pub(crate) length: u32,
    /// The subvolume against whose limit on uncommitted uploads the node counts the replica.
    pub(crate) charged_to: Option<SubvolumeId>,
}

/// One page of a full chunk report.
#[derive(Clone, Debug)]
pub(crate) struct ReportPage {
    /// Id of the request.
    pub(crate) request_id: u64,
    /// Chunks in ascending order.
    pub(crate) chunks: Vec<ReportedReplica>,
    /// Whether there are no more chunks after this page.
    pub(crate) last: bool,
}

/// The response of a node to a [`PageRequest`].
#[derive(Clone, Debug)]
pub(crate) enum PageResponse {
    /// The node has exactly the chunks that were captured for the request with this id.
    Matches(u64),
    Differs(ReportPage),
}

impl PageResponse {
    pub(crate) fn request_id(&self) -> u64 {
        match self {
            Self::Matches(request_id) => *request_id,
            Self::Differs(page) => page.request_id,
        }
    }
}

/// Result of comparing a page with the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PageDiff {
    /// Chunks that were recorded when the page was requested, but are not on it.
    pub(crate) missing: Vec<ChunkId>,
    /// Chunks on the page.
    pub(crate) present: Vec<ReportedReplica>,
    /// Last chunk that was compared; `None` if the report is complete.
    pub(crate) end: Option<ChunkId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum ReportPurpose {
    /// Find lost replicas. Only chunk ids are listed.
    Rescan,
    /// Compare ids, lengths and upload ids.
    Full,
}

#[derive(Debug, Default)]
struct ReportProgress {
    after: Option<ChunkId>,
    outstanding: Option<OutstandingRequest>,
    /// When the next report is due, if earlier than the regular interval.
    next_report_at: Option<Instant>,
}

#[derive(Debug)]
struct OutstandingRequest {
    id: u64,
    captured: Option<CapturedReplicas>,
}

/// The replicas that were recorded for the range of a request before it was first sent.
#[derive(Debug)]
struct CapturedReplicas {
    expected: BTreeSet<ChunkId>,
    /// The digest of `expected`. Its range has an end only if the metadata may have more replicas
    /// after `expected`.
    digest: ChunkRangeDigest,
}

/// Full chunk reports that are scheduled or in progress.
#[derive(Debug, Default)]
pub(crate) struct ReportSchedule {
    last_request_id: u64,
    /// Start times of scheduled reports.
    due_at: HashMap<NodeId, Instant>,
    /// A rescan preempts the full report of the same node, which resumes afterwards.
    in_progress: HashMap<(NodeId, ReportPurpose), ReportProgress>,
    /// Nodes that have lost a volume and have not completed a rescan since.
    rescan_pending: HashSet<NodeId>,
    /// Nodes that have completed a full report since they registered.
    completed: HashSet<NodeId>,
    /// The state of the rate limiter: the time at which the next page request would be due if
    /// requests were evenly spaced.
    next_page_at: Option<Instant>,
}

impl ReportSchedule {
    /// Creates an empty schedule. Request ids start after `last_request_id`, so that two leaders
    /// never use the same ids.
    pub(crate) fn new(last_request_id: u64) -> Self {
        Self {
            last_request_id,
            ..Self::default()
        }
    }

    /// Cancels the full report of `node`, if any, and schedules a new one at `at`.
    pub(crate) fn restart(&mut self, node: NodeId, at: Instant) {
        self.in_progress.remove(&(node, ReportPurpose::Full));
        self.due_at.insert(node, at);
    }

    /// Schedules another full report of `node`: now, or after the current one, which might never
    /// finish if it were restarted repeatedly.
    pub(crate) fn repeat(&mut self, node: NodeId, now: Instant) {
        match self.in_progress.get_mut(&(node, ReportPurpose::Full)) {
            Some(run) => run.next_report_at = Some(now),
            None => drop(self.due_at.insert(node, now)),
        }
    }

    /// Starts or restarts a rescan of `node`.
    pub(crate) fn rescan(&mut self, node: NodeId) {
        self.in_progress
            .insert((node, ReportPurpose::Rescan), ReportProgress::default());
        // Discard the outstanding request of the full report. The node may have prepared that page
        // already, and the page may list replicas that are gone by the time the full report
        // resumes.
        if let Some(full) = self.in_progress.get_mut(&(node, ReportPurpose::Full)) {
            full.outstanding = None;
        }
    }

    /// Starts a rescan of `node` after the loss of a volume.
    pub(crate) fn volume_lost(&mut self, node: NodeId) {
        self.rescan_pending.insert(node);
        self.rescan(node);
    }

    /// Returns whether `node` has lost a volume whose replicas may still be recorded in the
    /// metadata.
    pub(crate) fn is_rescan_pending(&self, node: NodeId) -> bool {
        self.rescan_pending.contains(&node)
    }

    /// Returns whether a rescan of `node` is in progress.
    pub(crate) fn is_rescanning(&self, node: NodeId) -> bool {
        self.in_progress
            .contains_key(&(node, ReportPurpose::Rescan))
    }

    /// Schedules an immediate full report of a node that has registered.
    pub(crate) fn record_registration(&mut self, node: NodeId, now: Instant) {
        self.completed.remove(&node);
        self.restart(node, now);
    }

    /// Returns whether `node` has completed a full report to this leader. If not, expedites the
    /// report.
    pub(crate) fn ensure_reported(&mut self, node: NodeId, now: Instant) -> bool {
        let has_reported = self.completed.contains(&node);
        if !has_reported {
            self.expedite(node, now);
        }
        has_reported
    }

    /// Moves the next full report of `node` forward to `now`. Does nothing while one is in
    /// progress.
    pub(crate) fn expedite(&mut self, node: NodeId, now: Instant) {
        if let Some(due) = self.due_at.get_mut(&node) {
            *due = now.min(*due);
        }
    }

    /// Schedules a full report at `at`, unless one is already scheduled or in progress.
    pub(crate) fn ensure_scheduled(&mut self, node: NodeId, at: Instant) {
        if !self.is_in_progress(node) {
            self.due_at.entry(node).or_insert(at);
        }
    }

    /// Returns the page to request from `node`, if any. `limit` is the size of a full page. A new
    /// request may be sent only after [`Self::capture`]. An outstanding request is repeated
    /// unchanged, because the node may still be preparing the page.
    ///
    /// A node that is rate-limited gets its request with a later heartbeat. The rescan after the
    /// loss of a volume is exempt.
    pub(crate) fn next_request(
        &mut self,
        node: NodeId,
        now: Instant,
        limit: u32,
    ) -> Option<PageRequest> {
        let is_due =
            !self.is_rescanning(node) && self.due_at.get(&node).is_some_and(|at| *at <= now);
        let ids_only = self.is_rescanning(node) || is_due && !self.completed.contains(&node);
        let (purpose, limit, interval) = if ids_only {
            (
                ReportPurpose::Rescan,
                limit.saturating_mul(ID_PAGE_FACTOR),
                ID_PAGE_INTERVAL,
            )
        } else {
            (ReportPurpose::Full, limit, PAGE_INTERVAL)
        };
        let is_new = is_due
            || self
                .in_progress
                .get(&(node, purpose))?
                .outstanding
                .is_none();
        if is_new && !self.is_rescan_pending(node) && !self.try_acquire_slot(now, interval) {
            return None;
        }
        if is_due {
            self.due_at.remove(&node);
            self.in_progress
                .insert((node, ReportPurpose::Full), ReportProgress::default());
            self.in_progress
                .insert((node, purpose), ReportProgress::default());
        }
        let run = self.in_progress.get_mut(&(node, purpose))?;
        let after = run.after;
        let outstanding = run.outstanding.get_or_insert_with(|| {
            self.last_request_id += 1;
            OutstandingRequest {
                id: self.last_request_id,
                captured: None,
            }
        });
        Some(PageRequest {
            after,
            limit,
            id: outstanding.id,
            ids_only,
        })
    }

    /// Returns whether `request` is outstanding and has no captured replicas yet.
    pub(crate) fn needs_capture(&self, node: NodeId, request: &PageRequest) -> bool {
        self.in_progress
            .get(&(node, request.purpose()))
            .and_then(|run| run.outstanding.as_ref())
            .is_some_and(|outstanding| {
                outstanding.id == request.id && outstanding.captured.is_none()
            })
    }

    /// Stores the replicas that the page of `request` is compared with: the first `request.limit`
    /// chunks after `request.after` that the metadata has for the node. Only the first call for a
    /// request has an effect, because the request may have been sent since.
    pub(crate) fn capture(
        &mut self,
        node: NodeId,
        request: &PageRequest,
        recorded: BTreeSet<ChunkId>,
    ) {
        let run = self.in_progress.get_mut(&(node, request.purpose()));
        if let Some(outstanding) = run.and_then(|run| run.outstanding.as_mut())
            && outstanding.id == request.id
        {
            let is_truncated = recorded.len() >= request.limit as usize;
            let end = recorded.last().copied().filter(|_| is_truncated);
            outstanding.captured.get_or_insert(CapturedReplicas {
                digest: ChunkRangeDigest::new(recorded.iter().copied(), end),
                expected: recorded,
            });
        }
    }

    /// Returns the digest of the replicas that were captured for a request, or `None` if the
    /// request was superseded.
    pub(crate) fn digest(&self, node: NodeId, request_id: u64) -> Option<ChunkRangeDigest> {
        let purpose = self.purpose(node, request_id)?;
        let run = self.in_progress.get(&(node, purpose))?;
        Some(run.outstanding.as_ref()?.captured.as_ref()?.digest)
    }

    /// Takes a slot of length `interval` from the rate limiter. Limiting the page rate instead of
    /// the number of concurrent reports keeps slow nodes from blocking the others.
    fn try_acquire_slot(&mut self, now: Instant, interval: Duration) -> bool {
        let next = self.next_page_at.map_or(now, |next| next.max(now));
        let is_allowed = next < now + PAGE_INTERVAL * PAGE_BURST;
        if is_allowed {
            self.next_page_at = Some(next + interval);
        }
        is_allowed
    }

    /// Returns the purpose of an outstanding request; `None` if the id is not outstanding.
    fn purpose(&self, node: NodeId, request_id: u64) -> Option<ReportPurpose> {
        [ReportPurpose::Rescan, ReportPurpose::Full]
            .into_iter()
            .find(|purpose| {
                let outstanding = self
                    .in_progress
                    .get(&(node, *purpose))
                    .and_then(|run| run.outstanding.as_ref());
                outstanding.is_some_and(|outstanding| outstanding.id == request_id)
            })
    }

    /// Compares a page with the replicas captured for its request. Returns `None` if the request
    /// was superseded. The request stays outstanding until [`Self::complete_page`] is called,
    /// because applying the differences may be cancelled.
    ///
    /// # Errors
    /// The page is out of order, or empty without being the last. The report then restarts.
    pub(crate) fn compare_page(
        &mut self,
        node: NodeId,
        page: ReportPage,
        next_report_at: Instant,
    ) -> Result<Option<PageDiff>, LeaderError> {
        let Some(purpose) = self.purpose(node, page.request_id) else {
            return Ok(None);
        };
        let Some(run) = self.in_progress.get(&(node, purpose)) else {
            return Ok(None);
        };
        let outstanding = run.outstanding.as_ref();
        let Some(captured) = outstanding.and_then(|request| request.captured.as_ref()) else {
            return Ok(None);
        };
        let mut expected = captured.expected.clone();
        let record_end = captured.digest.end;
        let after = run.after;
        if !is_ordered(&page, after) {
            match purpose {
                ReportPurpose::Rescan => self.rescan(node),
                ReportPurpose::Full => self.restart(node, next_report_at),
            }
            return Err(LeaderError::MalformedReportPage { node });
        }
        let page_end = if page.last {
            None
        } else {
            page.chunks.last().map(|replica| replica.chunk)
        };
        let end = match (page_end, record_end) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        };
        let is_in_range = |chunk: &ChunkId| end.is_none_or(|end| *chunk <= end);
        let present: Vec<_> = page
            .chunks
            .into_iter()
            .filter(|replica| is_in_range(&replica.chunk))
            .collect();
        for replica in &present {
            expected.remove(&replica.chunk);
        }
        let missing = expected.into_iter().filter(is_in_range).collect();
        // A rescan reports no replicas as present. Recording an unknown replica takes its length
        // and upload id, which only the full report lists.
        let present = if purpose == ReportPurpose::Full {
            present
        } else {
            vec![]
        };
        Ok(Some(PageDiff {
            missing,
            present,
            end,
        }))
    }

    /// Advances the report to `end`, or completes it, after the differences of a page have been
    /// applied.
    pub(crate) fn complete_page(
        &mut self,
        node: NodeId,
        request_id: u64,
        end: Option<ChunkId>,
        next_report_at: Instant,
    ) {
        let Some(purpose) = self.purpose(node, request_id) else {
            return;
        };
        let Some(progress) = self.in_progress.get_mut(&(node, purpose)) else {
            return;
        };
        match (end, purpose) {
            (Some(end), _) => (progress.after, progress.outstanding) = (Some(end), None),
            (None, ReportPurpose::Rescan) => {
                self.in_progress.remove(&(node, purpose));
                self.rescan_pending.remove(&node);
            }
            (None, ReportPurpose::Full) => {
                let next_report_at = progress.next_report_at.unwrap_or(next_report_at);
                self.completed.insert(node);
                self.restart(node, next_report_at);
            }
        }
    }

    /// Returns whether a full report of `node` is in progress.
    pub(crate) fn is_in_progress(&self, node: NodeId) -> bool {
        self.in_progress.contains_key(&(node, ReportPurpose::Full))
    }

    /// Returns the nodes whose full report is in progress, in no particular order.
    pub(crate) fn nodes_in_progress(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.in_progress
            .keys()
            .filter(|(_, purpose)| *purpose == ReportPurpose::Full)
            .map(|(node, _)| *node)
    }

    /// Forgets nodes that are no longer registered.
    pub(crate) fn retain(&mut self, keep: impl Fn(NodeId) -> bool) {
        self.in_progress.retain(|(node, _), _| keep(*node));
        self.rescan_pending.retain(|node| keep(*node));
        self.due_at.retain(|node, _| keep(*node));
        self.completed.retain(|node| keep(*node));
    }
}

/// Returns when the first full report of `node` under a new leader is due: between `delay` and
/// twice `delay` after `since`, so that nodes do not all list their volumes at once.
pub(crate) fn first_due(since: Instant, delay: Duration, node: NodeId) -> Instant {
    since + delay + delay.mul_f64(f64::from(node.0 % 16) / 16.0)
}

fn is_ordered(page: &ReportPage, after: Option<ChunkId>) -> bool {
    let ascending = page
        .chunks
        .windows(2)
        .all(|pair| pair[0].chunk < pair[1].chunk);
    let follows_cursor = page
        .chunks
        .first()
        .is_none_or(|first| after.is_none_or(|after| first.chunk > after));
    ascending && follows_cursor && (page.last || !page.chunks.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NODE: NodeId = NodeId(1);

    fn chunk(n: u8) -> ChunkId {
        ChunkId([n; ChunkId::LEN])
    }

    fn replica(chunk: ChunkId) -> ReportedReplica {
        ReportedReplica {
            chunk,
            file: UploadId([9; 16]),
            length: 1,
            charged_to: None,
        }
    }

    /// A schedule in which the node has completed its first report.
    fn after_first_report(last: u64) -> ReportSchedule {
        ReportSchedule {
            completed: HashSet::from([NODE]),
            ..ReportSchedule::new(last)
        }
    }

    /// Returns the next request. `recorded(after, limit)` lists the replicas in the metadata.
    fn request_page(
        schedule: &mut ReportSchedule,
        node: NodeId,
        now: Instant,
        limit: u32,
        recorded: impl FnOnce(Option<ChunkId>, usize) -> Vec<ChunkId>,
    ) -> Option<PageRequest> {
        let request = schedule.next_request(node, now, limit)?;
        let recorded = recorded(request.after, request.limit as usize);
        schedule.capture(node, &request, recorded.into_iter().collect());
        Some(request)
    }

    #[test]
    fn only_the_first_capture_of_the_outstanding_request_counts() {
        let now = Instant::now();
        let mut schedule = ReportSchedule::new(0);
        schedule.rescan(NODE);
        let superseded = schedule.next_request(NODE, now, 10).expect("a request");
        schedule.rescan(NODE);
        let request = schedule.next_request(NODE, now, 10).expect("a request");
        schedule.capture(NODE, &superseded, BTreeSet::from([chunk(1)]));
        assert!(schedule.needs_capture(NODE, &request));

        schedule.capture(NODE, &request, BTreeSet::from([chunk(2)]));
        assert!(!schedule.needs_capture(NODE, &request));
        schedule.capture(NODE, &request, BTreeSet::from([chunk(2), chunk(3)]));
        let page = ReportPage {
            request_id: request.id,
            chunks: Vec::new(),
            last: true,
        };
        let diff = schedule.compare_page(NODE, page, now).expect("ordered");
        assert_eq!(diff.expect("outstanding").missing, [chunk(2)]);
    }

    fn behind(set: &BTreeSet<u8>, after: Option<ChunkId>, limit: usize) -> Vec<ChunkId> {
        set.iter()
            .map(|n| chunk(*n))
            .filter(|c| after.is_none_or(|after| *c > after))
            .take(limit)
            .collect()
    }

    proptest! {
            #[test]
            fn pages_find_exactly_the_differences(
                disk in proptest::collection::btree_set(any::<u8>(), 0..60),
                record in proptest::collection::btree_set(any::<u8>(), 0..60),
                limit in 1..20u32,
                late in proptest::collection::btree_set(any::<u8>(), 0..20),
            ) {
                let now = Instant::now();
                let mut disk = disk;
                let mut record = record;
                let disk_before = disk.clone();
    let record_before = record.clone();
                let mut schedule = after_first_report(7 << 32);
                schedule.ensure_scheduled(NODE, now);
                let mut missing = BTreeSet::new();
    let mut present = BTreeSet::new();
                let mut late = late.into_iter();
                for round in 0.. {
                    prop_assert!(round < 200, "ends");
                    let now = now + PAGE_INTERVAL * round;
                    let ask = |schedule: &mut ReportSchedule| {
                        request_page(schedule, NODE, now, limit, |after, limit| behind(&record, after, limit))
                    };
                    let Some(request) = ask(&mut schedule) else { break };
                    let again = ask(&mut schedule);
                    prop_assert_eq!(again.as_ref(), Some(&request), "repeated until the page arrives");
                    let listed = behind(&disk, request.after, limit as usize);
                    let last = listed.len() < limit as usize;
                    // Stored and recorded after the node listed its chunks.
                    if let Some(n) = late.next() {
                        disk.insert(n);
                        record.insert(n);
                    }
                    let chunks = listed.into_iter().map(replica).collect();
                    let page = ReportPage { request_id: request.id, chunks, last };
                    let stale = ReportPage { request_id: request.id - 1, chunks: vec![], last: true };
                    prop_assert_eq!(schedule.compare_page(NODE, stale, now).ok(), Some(None));
                    let later = now + Duration::from_secs(1);
                    let number = page.request_id;
                    let diff = schedule.compare_page(NODE, page.clone(), later).expect("well formed").expect("expected");
                    // Applying the differences was cancelled, so the node sends the page again.
                    let unanswered = request_page(&mut schedule, NODE, now, limit, |_, _| vec![]);
                    prop_assert_eq!(unanswered.as_ref(), Some(&request));
                    prop_assert_eq!(schedule.compare_page(NODE, page, later).ok(), Some(Some(diff.clone())));
                    schedule.complete_page(NODE, number, diff.end, later);
                    missing.extend(diff.missing.iter().map(|c| c.0[0]));
                    present.extend(diff.present.iter().map(|replica| replica.chunk.0[0]));
                    if diff.end.is_none() {
                        break;
                    }
                }
                for n in &missing {
                    prop_assert!(record_before.contains(n) && !disk_before.contains(n), "chunk {n} was wrongly reported missing");
                }
                for n in record_before.difference(&disk) {
                    prop_assert!(missing.contains(n), "the loss of chunk {n} was not detected");
                }
                for n in &disk_before {
                    prop_assert!(present.contains(n), "stored chunk {n} was not reported present");
                }
            }
        }

    fn poll_request(
        schedule: &mut ReportSchedule,
        now: Instant,
        recorded: &[ChunkId],
    ) -> Option<PageRequest> {
        request_page(schedule, NODE, now, 10, |_, _| recorded.to_vec())
    }

    #[test]
    fn malformed_pages_are_rejected() {
        let now = Instant::now();
        let h = |n| replica(chunk(n));
        for (chunks, last) in [
            (vec![h(2), h(1)], true),
            (vec![], false),
            (vec![h(7)], false),
        ] {
            let mut schedule = after_first_report(0);
            schedule.ensure_scheduled(NODE, now);
            let request_id = poll_request(&mut schedule, now, &[]).expect("due").id;
            let first = ReportPage {
                request_id,
                chunks: vec![h(7)],
                last: false,
            };
            let diff = schedule
                .compare_page(NODE, first, now)
                .expect("well formed")
                .expect("expected");
            assert_eq!(diff.end, Some(chunk(7)));
            schedule.complete_page(NODE, request_id, diff.end, now);
            let request_id = poll_request(&mut schedule, now, &[])
                .expect("a report is in progress")
                .id;
            assert!(
                schedule
                    .compare_page(
                        NODE,
                        ReportPage {
                            request_id,
                            chunks,
                            last
                        },
                        now
                    )
                    .is_err()
            );
            assert_eq!(
                poll_request(&mut schedule, now, &[])
                    .expect("the report restarts")
                    .after,
                None
            );
        }
    }

    #[test]
    fn expedited_report_starts_immediately_and_only_once() {
        let now = Instant::now();
        let mut schedule = after_first_report(0);
        schedule.ensure_scheduled(NODE, now + Duration::from_secs(3600));
        assert_eq!(poll_request(&mut schedule, now, &[]), None);
        schedule.expedite(NODE, now);
        let request = poll_request(&mut schedule, now, &[]).expect("due");
        schedule.expedite(NODE, now);
        assert_eq!(
            poll_request(&mut schedule, now, &[]),
            Some(request),
            "the report in progress continues"
        );
    }

    #[test]
    fn restart_cancels_report_in_progress() {
        let now = Instant::now();
        let mut schedule = after_first_report(0);
        schedule.ensure_scheduled(NODE, now);
        let request_id = poll_request(&mut schedule, now, &[chunk(1)])
            .expect("due")
            .id;
        schedule.restart(NODE, now);
        let page = ReportPage {
            request_id,
            chunks: vec![],
            last: true,
        };
        assert_eq!(schedule.compare_page(NODE, page, now).ok(), Some(None));
        assert!(
            poll_request(&mut schedule, now, &[]).is_some_and(|request| request.after.is_none())
        );
    }

    #[test]
    fn rescan_preempts_full_report_which_then_resumes() {
        let now = Instant::now();
        let mut schedule = after_first_report(0);
        schedule.ensure_scheduled(NODE, now);
        let first = poll_request(&mut schedule, now, &[chunk(1)])
            .expect("due")
            .id;
        schedule.complete_page(NODE, first, Some(chunk(1)), now);
        let full = poll_request(&mut schedule, now, &[chunk(2)]).expect("a report is in progress");
        schedule.volume_lost(NODE);
        assert!(schedule.is_rescan_pending(NODE));
        let rescan_request = poll_request(&mut schedule, now, &[chunk(1), chunk(2)])
            .expect("the rescan request is not delayed");
        assert_eq!(
            (
                rescan_request.after,
                rescan_request.ids_only,
                rescan_request.limit
            ),
            (None, true, 80)
        );
        let page = ReportPage {
            request_id: rescan_request.id,
            chunks: vec![replica(chunk(1)), replica(chunk(3))],
            last: true,
        };
        let diff = schedule
            .compare_page(NODE, page, now)
            .expect("well formed")
            .expect("expected");
        assert_eq!(
            diff,
            PageDiff {
                missing: vec![chunk(2)],
                present: vec![],
                end: None
            }
        );
        schedule.complete_page(NODE, rescan_request.id, None, now);
        assert!(!schedule.is_rescan_pending(NODE));
        let next = poll_request(&mut schedule, now, &[]).expect("a report is in progress");
        assert_eq!(
            (next.after, next.ids_only),
            (full.after, false),
            "the full report resumes at its cursor"
        );
        assert_ne!(
            next.id, full.id,
            "a response to the preempted request is stale"
        );
    }

    #[test]
    fn first_report_starts_with_rescan() {
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_secs(3600));
        let mut schedule = ReportSchedule::new(0);
        schedule.ensure_scheduled(NODE, now);
        let rescan_request = poll_request(&mut schedule, now, &[chunk(1), chunk(2)]).expect("due");
        assert!(
            rescan_request.ids_only
                && schedule.is_in_progress(NODE)
                && !schedule.is_rescan_pending(NODE)
        );
        let page = ReportPage {
            request_id: rescan_request.id,
            chunks: vec![replica(chunk(2))],
            last: true,
        };
        let diff = schedule
            .compare_page(NODE, page, later)
            .expect("well formed")
            .expect("expected");
        assert_eq!(diff.missing, [chunk(1)]);
        schedule.complete_page(NODE, rescan_request.id, None, later);
        let full = poll_request(&mut schedule, now, &[chunk(2)])
            .expect("the full report follows the rescan immediately");
        assert_eq!((full.after, full.ids_only), (None, false));
        schedule.complete_page(NODE, full.id, None, later);
        assert!(
            poll_request(&mut schedule, later, &[]).is_some_and(|next| !next.ids_only),
            "only the first report starts with a rescan"
        );
    }

    #[test]
    fn repeated_report_waits_for_report_in_progress() {
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_secs(3600));
        let mut schedule = after_first_report(0);
        schedule.ensure_scheduled(NODE, now);
        let first = poll_request(&mut schedule, now, &[]).expect("due");
        schedule.repeat(NODE, now);
        assert_eq!(
            poll_request(&mut schedule, now, &[]),
            Some(first.clone()),
            "the report in progress continues"
        );
        schedule.complete_page(NODE, first.id, None, later);
        let second =
            poll_request(&mut schedule, now, &[]).expect("the repeated report is due immediately");
        schedule.complete_page(NODE, second.id, None, later);
        assert_eq!(poll_request(&mut schedule, now, &[]), None, "once");
    }

    /// Lets `nodes` poll for full pages every 20 ms for one second. A node that gets no request
    /// stops polling, as it would until its next regular heartbeat. Returns the number of pages
    /// that each node sent.
    fn pages_in_a_second(nodes: u32, is_stuck: impl Fn(u32) -> bool) -> Vec<u32> {
        let start = Instant::now();
        let mut schedule = ReportSchedule {
            completed: (0..nodes).map(NodeId).collect(),
            ..ReportSchedule::new(0)
        };
        (0..nodes).for_each(|node| schedule.ensure_scheduled(NodeId(node), start));
        let mut pages = vec![0; nodes as usize];
        let mut stopped_polling = HashSet::new();
        for now in (0..50).map(|n| start + Duration::from_millis(20) * n) {
            for node in 0..nodes {
                if stopped_polling.contains(&node) {
                    continue;
                }
                match request_page(&mut schedule, NodeId(node), now, 10, |_, _| vec![]) {
                    Some(_) if is_stuck(node) => {}
                    Some(request) => {
                        pages[node as usize] += 1;
                        schedule.complete_page(NodeId(node), request.id, Some(chunk(1)), now);
                    }
                    None => drop(stopped_polling.insert(node)),
                }
            }
        }
        pages
    }

    #[test]
    fn full_pages_are_rate_limited_only_for_many_nodes() {
        assert_eq!(pages_in_a_second(4, |_| false), [50; 4]);
        let many: u32 = pages_in_a_second(60, |_| false).iter().sum();
        assert!((150..=220).contains(&many), "{many}");
        let pages_with_stuck_nodes = pages_in_a_second(14, |node| node < 10);
        assert_eq!(pages_with_stuck_nodes[10..], [50; 4]);
    }

    #[test]
    fn id_pages_are_rate_limited_only_for_many_nodes() {
        let start = Instant::now();
        let mut schedule = ReportSchedule::new(0);
        (0..60).for_each(|node| schedule.ensure_scheduled(NodeId(node), start));
        let mut ask = |node, now| schedule.next_request(NodeId(node), now, 10);
        let first: Vec<u32> = (0..60)
            .filter(|node| ask(*node, start).is_some_and(|page| page.ids_only))
            .collect();
        assert_eq!(first, [0, 1, 2, 3, 4]);
        assert_eq!(ask(5, start), None);
        assert!(ask(5, start + ID_PAGE_INTERVAL).is_some());

        let mut schedule = ReportSchedule::new(0);
        schedule.ensure_scheduled(NODE, start);
        for now in (0..50).map(|n| start + Duration::from_millis(20) * n) {
            let page = poll_request(&mut schedule, now, &[])
                .filter(|page| page.ids_only)
                .expect("the rescan request is not delayed");
            schedule.complete_page(NODE, page.id, Some(chunk(1)), now);
        }
    }
}
