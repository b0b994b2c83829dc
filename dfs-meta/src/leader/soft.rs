//! What a leader knows beyond the replicated state.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, ErrorCode, NodeId, node::NodeLiveness};
use dfs_proto::status::RpcError;
use rand::{SeedableRng, rngs::StdRng};

use super::{
    FreeableSpace, NodeStats,
    arriving::Arriving,
    checks::VerifyQueue,
    detector::{FailureDetector, DetectorTimeouts},
    disks::VolumeTable,
    garbage::{self, PinnedGarbage, OrphanTable},
    inventory::{self, ReportSchedule},
    locks::SessionLocks,
    lost::LostReplicaTable,
    placement::{Candidate, OutstandingBytes},
    rebalance::RebalancePlanner,
    repair::RepairPlanner,
    sessions::SessionTable,
    settings::LeaderSettings,
    spread::PlacementAudit,
    trim::TrimPlanner,
};
use crate::fsm::{self, StorageNode};

/// Most trimmed copies that are remembered. The next reader or inventory finds the others again.
const TRIMMED_MAX: usize = 10_000;

/// Time from the release of garbage until its space is reported as free: nodes delete it with the next heartbeat, and
/// report the space with the one after that.
const FREEING_TIME: Duration = Duration::from_secs(15);

/// How long a node's report of its clock is used.
const CLOCK_REPORT_TTL: Duration = Duration::from_secs(60);
/// Cluster time that gains more than this on the time that has passed was set: one second, in nanoseconds.
const CLOCK_STEP_MIN_NS: i64 = 1_000_000_000;

/// How long a trimmed copy waits until it may be deleted, before it counts again. Longer than a storage node
/// remembers an order, so that no order is carried out later.
const TRIMMED_TIMEOUT: Duration = Duration::from_secs(60);
/// A leader that did nothing for this long was stopped, and could not hear anything in that time.
const STANDSTILL: Duration = Duration::from_secs(3);

/// A surplus copy that was removed from the record and is to be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trimmed {
    /// Live copies that must be recorded when it is deleted.
    pub(super) others: u32,
    /// When it was decided or last ordered.
    pub(super) since: Instant,
}

/// How long after a loss its node is searched again while files that were being written at that time are
/// still open. This time doubles with each search.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// When a node lost a disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loss {
    /// Nanoseconds since the Unix epoch.
    at_ns: i64,
    /// When it is searched again at the latest.
    look: Instant,
    /// Time until the search after that.
    wait: Duration,
}

impl Loss {
    fn new(at_ns: i64, now: Instant) -> Self {
        Self {
            at_ns,
            look: now + LOSS_CHECK_INTERVAL,
            wait: LOSS_CHECK_INTERVAL * 2,
        }
    }
}

/// The last report of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Report {
    pub(super) capacity_bytes: u64,
    pub(super) used_bytes: u64,
    pub(super) chunk_count: u64,
    pub(super) active_streams: u32,
    /// Its clock, nanoseconds since the Unix epoch, and when this was reported.
    pub(super) clock: Option<(i64, Instant)>,
    /// Whether it has sent a heartbeat to this leader, and not only registered.
    pub(super) has_beaten: bool,
}

/// Where the rounds that search for work stopped.
#[derive(Debug, Default)]
pub(super) struct Cursors {
    /// Among the under-replicated chunks.
    pub(super) repair: Option<(u32, ChunkId)>,
    /// Among the chunks of suspect nodes.
    pub(super) suspects: Option<(NodeId, ChunkId)>,
    /// When the chunks of suspect nodes were last searched.
    pub(super) suspects_at: Option<Instant>,
}

pub(super) struct Soft {
    pub(super) term: u64,
    /// Number of this leadership. Unlike the term, it changes when the leader is restarted in its term.
    pub(super) leadership: u64,
    pub(super) since: Instant,
    /// When this state was last used.
    listened: Instant,
    /// Time without use after which this process counts as having been stopped.
    standstill: Duration,
    pub(super) detector: FailureDetector,
    pub(super) sessions: SessionTable,
    pub(super) locks: SessionLocks,
    pub(super) outstanding: OutstandingBytes,
    pub(super) planner: RepairPlanner,
    pub(super) trimmer: TrimPlanner,
    pub(super) rebalancer: RebalancePlanner,
    pub(super) survey: PlacementAudit,
    pub(super) unknown: OrphanTable,
    pub(super) inventories: ReportSchedule,
    pub(super) reports: HashMap<NodeId, Report>,
    /// Nodes that were nearly full when they last reported.
    pub(super) low_on_space: BTreeSet<NodeId>,
    pub(super) disks: VolumeTable,
    /// Nodes that lost a disk. Files that were being written at that time may still be published with copies that were
    /// on it.
    pub(super) losses: BTreeMap<NodeId, Loss>,
    /// Lost copies of chunks that no published version lists yet.
    pub(super) lost: LostReplicaTable,
    /// New chunks whose last copies are on their way.
    pub(super) arriving: Arriving,
    /// Copies that were reported as bad, which their nodes should check.
    pub(super) checks: VerifyQueue,
    /// Surplus copies that are to be deleted.
    pub(super) trimmed: BTreeMap<(NodeId, ChunkId), Trimmed>,
    pub(super) cursors: Cursors,
    /// Garbage that clients still have open, as of the last round.
    pub(super) pinned: PinnedGarbage,
    /// Versions removed from the trash early because space was short.
    pub(super) given_up: u64,
    /// Until when space that is being freed is expected to show up.
    pub(super) freeing_until: Option<Instant>,
    /// Since when cluster time has seemed ahead of the clocks of the storage nodes, and whether that was logged.
    ahead: Option<(Instant, bool)>,
    /// Cluster time at the last look.
    clock: (i64, Instant),
    /// Since when no step of a clock has made anything look older than it is.
    pub(super) steady_since: Instant,
    pub(super) rng: StdRng,
}

impl Soft {
    /// `began_ns` is the cluster's time.
    pub(super) fn new(term: u64, began_ns: i64, settings: &LeaderSettings, now: Instant) -> Self {
        // Nodes remember the numbers of orders and requests. Numbers that start with the time are not used again by the
        // next leader, even if that is the same process in the same term, restarted.
        let last = began_ns.unsigned_abs();
        let timing = DetectorTimeouts {
            heartbeat: settings.heartbeat,
            suspect: settings.suspect,
            dead: settings.dead,
        };
        // After a shorter one, no node that reports in time is suspect yet. Control loops use this state in each tick.
        let blameless = settings
            .suspect
            .saturating_sub(settings.heartbeat)
            .max(settings.tick * 2);
        Self {
            term,
            leadership: last,
            since: now,
            listened: now,
            standstill: blameless.min(STANDSTILL),
            detector: FailureDetector::new(timing, now),
            sessions: SessionTable::new(settings.session_lease, now),
            locks: SessionLocks::default(),
            outstanding: OutstandingBytes::default(),
            planner: RepairPlanner::new(settings.repair.clone(), last, now),
            trimmer: TrimPlanner::default(),
            rebalancer: RebalancePlanner::default(),
            survey: PlacementAudit::default(),
            unknown: OrphanTable::new(settings.orphans_max),
            inventories: ReportSchedule::new(last),
            reports: HashMap::new(),
            low_on_space: BTreeSet::new(),
            disks: VolumeTable::new(last),
            losses: BTreeMap::new(),
            lost: LostReplicaTable::default(),
            arriving: Arriving::default(),
            checks: VerifyQueue::default(),
            trimmed: BTreeMap::new(),
            cursors: Cursors::default(),
            pinned: PinnedGarbage::default(),
            given_up: 0,
            freeing_until: None,
            ahead: None,
            clock: (began_ns, now),
            steady_since: now,
            rng: StdRng::from_os_rng(),
        }
    }

    /// Called with every use. If this process was stopped, alone or with its machine, it must not mistake that time for
    /// the silence of others. This matters for the only metadata node of a cluster, which is still the leader
    /// afterwards; in a larger group, another node has most likely taken over by then.
    pub(super) fn listen(&mut self, now: Instant) {
        let still = now.saturating_duration_since(self.listened);
        self.listened = now;
        if still > self.standstill {
            tracing::info!(
                ?still,
                "this process was suspended; restarting the timeouts of nodes and sessions"
            );
            self.detector.reset_timers(now);
            self.sessions.reset_timers(now);
        }
    }

    /// The nodes as placement and repair see them. `window` is how long placed bytes count as outstanding.
    pub(super) fn candidates<'a>(
        &mut self,
        nodes: impl IntoIterator<Item = &'a StorageNode>,
        window: Duration,
        now: Instant,
    ) -> Vec<Candidate> {
        nodes
            .into_iter()
            .map(|node| {
                let figures = self.figures(node, now);
                Candidate {
                    id: node.id,
                    state: node.state(),
                    leaving: node.is_draining(),
                    rack: node.rack.clone(),
                    host: node
                        .address
                        .rsplit_once(':')
                        .map_or("", |(host, _)| host)
                        .to_owned(),
                    capacity_bytes: figures.capacity_bytes,
                    used_bytes: figures.used_bytes,
                    outstanding_bytes: self.outstanding.bytes(node.id, window, now),
                    active_streams: self
                        .reports
                        .get(&node.id)
                        .map_or(0, |report| report.active_streams),
                    recently_failed: self.detector.has_recent_failure_report(node.id, now)
                        || self.detector.is_held_down(node.id, now),
                }
            })
            .collect()
    }

    /// The figures of a node from its last report, or from the record if it has not reported yet.
    pub(super) fn figures(&self, node: &StorageNode, now: Instant) -> NodeStats {
        let silent = self.detector.last_seen(node.id, now);
        let counts_losses = self.inventories.is_rescan_pending(node.id);
        match self.reports.get(&node.id) {
            Some(Report {
                capacity_bytes,
                used_bytes,
                chunk_count,
                ..
            }) => NodeStats {
                capacity_bytes: *capacity_bytes,
                used_bytes: *used_bytes,
                chunk_count: *chunk_count,
                last_seen: silent,
                rescan_pending: counts_losses,
            },
            None => NodeStats {
                capacity_bytes: node.capacity_bytes,
                used_bytes: node.chunk_bytes,
                chunk_count: node.chunk_count,
                last_seen: silent,
                rescan_pending: counts_losses,
            },
        }
    }

    /// A heartbeat or registration arrived.
    pub(super) fn heard(&mut self, node: NodeId, report: Report, now: Instant) {
        self.detector.record_heartbeat(node, now);
        self.reports.insert(node, report);
    }

    /// Whether this leader has had a heartbeat of the node since its last registration.
    pub(super) fn has_beaten(&self, node: NodeId) -> bool {
        self.reports
            .get(&node)
            .is_some_and(|report| report.has_beaten)
    }

    /// Called with each look at the cluster time. After a step forward, what has just become garbage looks old enough to be
    /// released, although clients have not told yet that they have it open.
    pub(super) fn watch_clock(&mut self, now_ns: i64, now: Instant) {
        let (then_ns, then) = std::mem::replace(&mut self.clock, (now_ns, now));
        let passed =
            i64::try_from(now.saturating_duration_since(then).as_nanos()).unwrap_or(i64::MAX);
        if now_ns.saturating_sub(then_ns) > passed.saturating_add(CLOCK_STEP_MIN_NS) {
            self.steady_since = now;
        }
    }

    /// How many nanoseconds cluster time is ahead of the clocks of most storage nodes. It is ahead if the clock of this
    /// leader or an earlier one was wrong; removed content then seems older than it is. `None` until most live `nodes`
    /// have sent a heartbeat to this leader.
    pub(super) fn ahead_ns<'a>(
        &mut self,
        nodes: impl Iterator<Item = &'a StorageNode>,
        now_ns: i64,
        now: Instant,
    ) -> Option<i64> {
        let has_beaten = |node: &&StorageNode| self.has_beaten(node.id);
        let members: Vec<&StorageNode> = nodes.filter(|node| node.is_member()).collect();
        if members.is_empty() {
            return Some(0);
        }
        let expected: Vec<&StorageNode> = members
            .into_iter()
            .filter(|node| node.health == NodeLiveness::Alive)
            .collect();
        if expected.iter().copied().filter(has_beaten).count() * 2 <= expected.len() {
            return None;
        }
        let heard = |id: NodeId| self.detector.last_seen(id, now) < CLOCK_REPORT_TTL;
        let reports = self.reports.iter().filter(|(id, _)| heard(**id));
        let ahead = |(clock_ns, said): (i64, Instant)| {
            let passed =
                i64::try_from(now.saturating_duration_since(said).as_nanos()).unwrap_or(i64::MAX);
            now_ns.saturating_sub(clock_ns.saturating_add(passed))
        };
        let ahead_ns = garbage::median_skew_ns(
            reports
                .filter_map(|(_, report)| report.clock.map(ahead))
                .collect(),
        );
        if self.must_blame_clocks(ahead_ns > 0, now) {
            tracing::error!(
                seconds = ahead_ns / 1_000_000_000,
                "cluster time is ahead of the storage nodes' clocks: correct the clocks of \
                 all machines; removed data is still kept for its full retention"
            );
        }
        Some(ahead_ns)
    }

    /// True once, when cluster time has been ahead for longer than one report is used. A heartbeat that the network has
    /// held back looks like a clock that is behind.
    fn must_blame_clocks(&mut self, is_ahead: bool, now: Instant) -> bool {
        self.ahead = is_ahead.then(|| self.ahead.unwrap_or((now, false)));
        self.ahead.as_mut().is_some_and(|(since, is_logged)| {
            now.saturating_duration_since(*since) > CLOCK_REPORT_TTL
                && !std::mem::replace(is_logged, true)
        })
    }

    /// Trash was removed early because space was short.
    pub(super) fn trash_given_up(&mut self, versions: u64, now: Instant) {
        self.given_up += versions;
        self.space_comes(now);
    }

    /// Space that is short is being freed.
    pub(super) fn space_comes(&mut self, now: Instant) {
        self.freeing_until = Some(now + FREEING_TIME);
    }

    /// A cluster that is full only because of removed content is not really full: the next rounds free some of it, and
    /// the writer tries again in the meantime. `freeable` is how much they can free.
    pub(super) fn wait_for_space(
        &self,
        error: RpcError,
        settings: fsm::ClusterSettings,
        freeable: FreeableSpace,
        now: Instant,
    ) -> RpcError {
        let pinned = self
            .pinned
            .bytes
            .saturating_mul(settings.replication.into());
        let bytes = freeable
            .trash
            .saturating_add(freeable.garbage.saturating_sub(pinned));
        let is_freeable = super::is_room(settings, bytes);
        let is_freeing = self.freeing_until.is_some_and(|until| now < until);
        if error.code == ErrorCode::NoSpace && (is_freeable || is_freeing) {
            let message = format!(
                "{}; removed data is being deleted to make room",
                error.message
            );
            return RpcError {
                code: ErrorCode::NoSpaceYet,
                message,
                ..error
            };
        }
        error
    }

    /// Notes a copy that may be deleted once `others` live copies are recorded. Returns `false` if there is no room to
    /// remember it.
    pub(super) fn trim(&mut self, node: NodeId, chunk: ChunkId, others: u32, now: Instant) -> bool {
        let fits = self.trimmed.len() < TRIMMED_MAX;
        if fits {
            self.trimmed
                .insert((node, chunk), Trimmed { others, since: now });
        }
        fits
    }

    /// Keeps trimmed copies that could not be deleted in time. They are as good as any, and the next inventory of their
    /// nodes records them again.
    pub(super) fn spare(&mut self, may_trim: impl Fn(NodeId, ChunkId, u32) -> bool, now: Instant) {
        let is_late = |copy: &Trimmed| now.saturating_duration_since(copy.since) > TRIMMED_TIMEOUT;
        let spared: Vec<(NodeId, ChunkId)> = self
            .trimmed
            .iter()
            .filter(|((node, chunk), copy)| is_late(copy) && !may_trim(*node, *chunk, copy.others))
            .map(|(copy, _)| *copy)
            .collect();
        for (node, chunk) in &spared {
            self.trimmed.remove(&(*node, *chunk));
            self.planner.unblock_target(*chunk, *node);
            self.inventories.repeat(*node, now);
        }
        if !spared.is_empty() {
            tracing::info!(
                copies = spared.len(),
                "keeping excess replicas for now: too few other replicas are live, or their \
                 node is down"
            );
        }
    }

    /// Whether a copy of `chunk` on one of `nodes` is to be deleted.
    pub(super) fn is_trimmed(&self, chunk: ChunkId, nodes: &[NodeId]) -> bool {
        nodes
            .iter()
            .any(|node| self.trimmed.contains_key(&(*node, chunk)))
    }

    /// A node has lost a disk, at `at_ns` or before. Its chunks are searched for at once.
    pub(super) fn lost_disk(&mut self, node: NodeId, at_ns: i64, now: Instant) {
        self.inventories.volume_lost(node);
        self.losses.insert(node, Loss::new(at_ns, now));
    }

    /// Repeats the search for the lost copies of nodes that lost a disk, from time to time and once all files that were
    /// being written then are closed. The first search could not miss chunks that were not recorded yet. `oldest_ns` is
    /// when the oldest of the files that are being written was opened.
    pub(super) fn look_again(&mut self, oldest_ns: Option<i64>, now: Instant) {
        let Self {
            losses,
            inventories,
            ..
        } = self;
        losses.retain(|node, lost| {
            // A search in progress is not restarted, or it might never complete.
            if inventories.is_rescanning(*node) {
                return true;
            }
            let is_writing = oldest_ns.is_some_and(|opened_ns| opened_ns <= lost.at_ns);
            if !is_writing || lost.look <= now {
                inventories.rescan(*node);
                lost.look = now + lost.wait;
                lost.wait = lost.wait * 2;
            }
            is_writing
        });
    }

    /// Schedules a first inventory of each node, spread over time, and forgets nodes that are gone.
    pub(super) fn settle(&mut self, nodes: &[StorageNode], settings: &LeaderSettings, now: Instant) {
        for node in nodes {
            self.inventories.ensure_scheduled(
                node.id,
                inventory::first_due(self.since, settings.full_report_delay, node.id),
            );
        }
        let known = |id: NodeId| nodes.iter().any(|node| node.id == id);
        self.detector.retain(known);
        self.inventories.retain(known);
        self.reports.retain(|id, _| known(*id));
        self.low_on_space.retain(|id| known(*id));
        self.disks.retain(known);
        self.losses.retain(|id, _| known(*id));
        self.checks.expire(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_step_forward_disturbs_the_ages() {
        let start = Instant::now();
        let second = 1_000_000_000;
        let mut soft = Soft::new(1, 50 * second, &LeaderSettings::default(), start);
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        soft.watch_clock(60 * second, at(10));
        soft.watch_clock(55 * second, at(11));
        soft.watch_clock(56 * second + second / 2, at(12));
        assert_eq!(soft.steady_since, start);
        soft.watch_clock(146 * second, at(13));
        soft.watch_clock(147 * second, at(14));
        assert_eq!(soft.steady_since, at(13));
    }

    #[test]
    fn clocks_are_not_blamed_for_heartbeats_that_came_late() {
        let start = Instant::now();
        let mut soft = Soft::new(1, 0, &LeaderSettings::default(), start);
        let looks = [
            (0, true),
            (50, true),
            (51, false),
            (70, true),
            (130, true),
            (131, true),
            (500, true),
        ];
        let blames = |(s, is_ahead): &(u64, bool)| {
            soft.must_blame_clocks(*is_ahead, start + Duration::from_secs(*s))
        };
        assert_eq!(
            looks.into_iter().filter(blames).collect::<Vec<_>>(),
            [(131, true)]
        );
    }

    #[test]
    fn a_leader_that_stood_still_blames_nobody_however_short_the_times_are() {
        let node = NodeId(1);
        let began = Instant::now();
        let heartbeat = Duration::from_millis(300);
        let suspect = Duration::from_millis(1500);
        let settings = LeaderSettings {
            heartbeat,
            suspect,
            dead: suspect * 2,
            ..LeaderSettings::default()
        };
        for still_ms in (0..5000).step_by(100) {
            let mut soft = Soft::new(1, 0, &settings, began);
            soft.detector.record_heartbeat(node, began);
            soft.listen(began + heartbeat);
            let now = began + heartbeat + Duration::from_millis(still_ms);
            soft.listen(now);
            assert_eq!(
                soft.detector.evaluate(node, NodeLiveness::Alive, false, now),
                None,
                "after {still_ms} ms"
            );
        }
        let mut soft = Soft::new(1, 0, &settings, began);
        let ticks = (1..=4).map(|tick| began + settings.tick * tick);
        ticks.for_each(|now| soft.listen(now));
        let now = began + settings.tick * 4;
        assert_eq!(
            soft.detector.evaluate(node, NodeLiveness::Alive, false, now),
            Some(NodeLiveness::Suspect),
            "it did not stand still"
        );
    }
}
