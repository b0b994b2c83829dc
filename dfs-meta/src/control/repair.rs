//! The repair planner: decides which chunk is copied from where to where. Pure: clock, needs and candidates come in
//! with each call.
//!
//! ```text
//!   need (from the replicated state, fewest copies first)
//!     │ plan: source and target chosen, within the limits
//!     ▼
//!   queued ──► issued with a heartbeat answer of the source ──► result ──► forgotten; the state records the copy
//!     │             │ no result within the lease                  │ failed
//!     └─────────────┴────────────► forgotten, pause for ◄─────────┘
//!                                  that chunk and node, the cause is kept
//! ```
//!
//! The planner keeps no list of work to do, only a limited set of jobs in progress. What needs repair is derived from
//! the state again in every round, so nothing is lost if a job, its answer or the leader is lost.
//!
//! A source gets more jobs than it works on at once, limited in bytes and number, so that it never has to wait for the
//! next heartbeat. Each answer tells it how many to work on at once. Endangered chunks (one copy left) have their own
//! queue and streams, and the throttle does not apply to them.
//!
//! If only busy nodes would keep the copies of a chunk in different failure domains, the chunk waits for one of them,
//! as long as they go on taking copies and have room. An endangered chunk does not wait.

mod load;
pub mod progress;
mod redundancy;
mod throttle;

use std::{
    collections::{BTreeMap, HashMap},
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, ErrorCode, NodeId, layout::Replicas, node::NodeState};
use rand::Rng;

use self::{
    load::Loads,
    progress::{Progress, effort_of},
    redundancy::{Redundancy, can_send},
    throttle::Throttle,
};
use super::{
    placement::{self, Candidate, Ready},
    settings::RepairSettings,
};
use crate::fsm::RepairLimits;

/// Most pauses that are remembered. Beyond that, the one that ends first is forgotten.
const PAUSES_MAX: usize = 16_384;
/// Most chunks remembered with the time at which they were first seen to lack copies. Any other chunk counts as not
/// fresh.
const FIRST_SEEN_MAX: usize = 65_536;
/// The streams and the bytes per second that repairs may use, divided by this number, are the share for moves of a
/// rebalance.
const MOVE_DIVISOR: u32 = 4;
/// Bytes per second for moves if repairs have no limit. Nobody waits for a move, so most of the network is left to
/// programs.
const MOVE_BYTES_PER_S: u64 = 100 << 20;
/// How often the lease of a job can double. At 35 KB/s, a chunk of the default size then still arrives in time.
const LEASE_DOUBLINGS_MAX: u32 = 2;
/// A chunk waits for a busy node until that node has received nothing for the lease of a job, divided by this number. A
/// node that takes jobs and completes none is thus passed over for most of the time that its jobs take to expire.
const WAIT_DIVISOR: u32 = 3;
/// No chunk waits for a busy node once a repair has lasted this long: copies come before their spread, and a rebalance
/// can still move them.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Longest error message of a failure that is kept, in characters.
const CAUSE_MAX: usize = 200;

/// A chunk that may lack copies, according to the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Need {
    /// The chunk.
    pub chunk: ChunkId,
    /// Its length in bytes.
    pub length: u32,
    /// SHA-256 of its bytes.
    pub sha256: [u8; 32],
    /// Recorded holders.
    pub holders: Replicas,
}

/// Requirements that apply to every chunk.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// Copies that each chunk should have.
    pub replication: usize,
    /// Bytes that stay free on every target.
    pub reserve_bytes: u64,
}

/// One copy to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Number, unique across all leaders.
    pub id: u64,
    /// The chunk.
    pub chunk: ChunkId,
    /// Its length in bytes.
    pub length: u32,
    /// SHA-256 of its bytes.
    pub sha256: [u8; 32],
    /// The node that sends its copy.
    pub source: NodeId,
    /// The node that receives it.
    pub target: NodeId,
    /// Copies that counted when the job was planned.
    pub copies: usize,
    /// Only one live copy is left.
    pub urgent: bool,
    /// No copy is missing: a rebalance wants one more, so that another one can be deleted.
    pub moving: bool,
    /// Whether the source has received the job. Until then the job waits for its heartbeat.
    pub issued: bool,
    /// Whether its source has reported the copy as made, so that it is being recorded.
    pub made: bool,
    /// When it was planned or issued.
    since: Instant,
    /// Time after that in which it must be done.
    pub lease: Duration,
}

/// Why a job failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cause {
    /// Kind of the error.
    pub code: ErrorCode,
    /// Message of the node that reported it.
    pub message: String,
}

#[derive(Clone, Debug)]
struct Pause {
    until: Instant,
    failures: u32,
    last: Instant,
    /// Whether the node was the source when it failed last.
    sent: bool,
    cause: Cause,
}

/// A failure that still prevents a chunk from being copied from or to a node.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The chunk.
    pub chunk: ChunkId,
    /// The node that sent or received.
    pub node: NodeId,
    /// Whether it sent.
    pub sent: bool,
    /// Number of consecutive failures.
    pub failures: u32,
    /// Time since the last one.
    pub ago: Duration,
    /// Time until the pair is tried again.
    pub again_in: Duration,
    /// Why the last one failed.
    pub cause: Cause,
}

/// Why a chunk is not being repaired at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A job was planned, or could be.
    Planned,
    /// It has enough copies.
    Enough,
    /// A job for it is under way.
    InWork,
    /// It is new, and its last copy is usually still on its way.
    Fresh,
    /// No live node holds it.
    NoSource,
    /// No live node without a copy has room.
    NoTarget,
    /// Every possible target recently failed for it, or the one where its copy belongs.
    Paused,
    /// All its sources, or all its targets, have as many jobs as allowed, or the target where its copy belongs.
    Busy,
    /// The limit of bytes per second is used up.
    Throttled,
}

/// Source and target that a copy could have now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Route {
    source: NodeId,
    target: NodeId,
    copies: usize,
    urgent: bool,
    moving: bool,
}

/// Jobs in progress, and what was learned from failed ones.
#[derive(Debug)]
pub struct Planner {
    settings: RepairSettings,
    limits: RepairLimits,
    /// Number of the last job.
    counter: u64,
    jobs: BTreeMap<u64, Job>,
    /// How many of the jobs are moves.
    moving: usize,
    by_chunk: HashMap<ChunkId, u64>,
    loads: Loads,
    throttle: Throttle,
    /// For moves, which get a share of the limit.
    move_throttle: Throttle,
    move_progress: Progress,
    first_seen: HashMap<ChunkId, (Instant, Instant)>,
    pauses: BTreeMap<(ChunkId, NodeId), Pause>,
    /// When each node last had no room for a copy. Its reports add up the free space of its disks, so they may show
    /// room for a chunk that fits on none of them.
    no_space: BTreeMap<NodeId, Instant>,
    progress: Progress,
}

impl Planner {
    /// A planner without any jobs. The first one gets the number after `last`.
    #[must_use]
    pub fn new(settings: RepairSettings, last: u64, now: Instant) -> Self {
        Self {
            loads: Loads::new(settings.queue_jobs, settings.queue_bytes),
            settings,
            limits: RepairLimits::default(),
            counter: last,
            jobs: BTreeMap::new(),
            moving: 0,
            by_chunk: HashMap::new(),
            throttle: Throttle::new(now),
            move_throttle: Throttle::new(now),
            move_progress: Progress::default(),
            first_seen: HashMap::new(),
            pauses: BTreeMap::new(),
            no_space: BTreeMap::new(),
            progress: Progress::default(),
        }
    }

    /// Sets the limits that are in force, and refills the throttles for the time that has passed.
    pub fn begin_round(&mut self, limits: RepairLimits, now: Instant) {
        self.limits = limits;
        self.throttle.refill(limits.bytes_per_s, now);
        // A small limit must not be rounded down to 0, which would mean no limit.
        let share = match limits.bytes_per_s {
            0 => MOVE_BYTES_PER_S,
            rate => rate.div_ceil(MOVE_DIVISOR.into()),
        };
        self.move_throttle.refill(share, now);
    }

    /// Jobs under way.
    #[must_use]
    pub fn active(&self) -> usize {
        self.jobs.len()
    }

    /// How fast copies are made.
    #[must_use]
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Time until `chunks` more copies with `bytes` in total are made, including those under way; `None` if there is no
    /// progress.
    #[must_use]
    pub fn time_left(&self, chunks: u64, bytes: u64, now: Instant) -> Option<Duration> {
        let measured = self.progress.eta(chunks, bytes, now)?;
        let planned = self.jobs.values().filter(|job| !job.moving);
        let (jobs, planned_bytes) = planned
            .clone()
            .fold((0, 0), |(n, sum), job| (n + 1, sum + u64::from(job.length)));
        let rest = chunks.saturating_sub(jobs);
        let rest_bytes = bytes.saturating_sub(planned_bytes);
        // Copies that wait for the throttle come at its rate, whatever was measured before it was set or while saved
        // tokens lasted. It does not hold up urgent ones.
        if !self.throttle.is_used_up() || planned.clone().any(|job| job.urgent) {
            return Some(measured);
        }
        let last = self.progress.last_took();
        // When the last ones are planned, nothing waits for the throttle any more.
        Some(if rest == 0 {
            measured.min(last)
        } else {
            self.throttle.wait(rest, rest_bytes, now) + last
        })
    }

    /// How fast chunks are moved.
    #[must_use]
    pub fn move_progress(&self) -> &Progress {
        &self.move_progress
    }

    /// Whether missing copies are being made.
    #[must_use]
    pub fn is_repairing(&self) -> bool {
        self.jobs.len() > self.moving
    }

    /// Whether no copy was made for some seconds.
    #[must_use]
    pub fn has_rested(&self, now: Instant) -> bool {
        self.progress.age(now).is_none()
    }

    /// Whether repairs that are not urgent wait for the limit of bytes per second.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.throttle.is_used_up()
    }

    /// Whether another move fits into the share of the limits that moves get.
    #[must_use]
    pub fn can_move(&self, nodes: usize) -> bool {
        let streams = usize::try_from(self.limits.streams_per_node)
            .unwrap_or(usize::MAX)
            .saturating_mul(nodes);
        let streams = streams.min(usize::try_from(self.limits.streams_total).unwrap_or(usize::MAX));
        self.moving < (streams / MOVE_DIVISOR as usize).max(1)
            && !self.move_throttle.is_used_up()
            && self.has_capacity()
    }

    /// The job with this number, if it is in progress.
    #[must_use]
    pub fn job(&self, id: u64) -> Option<&Job> {
        self.jobs.get(&id)
    }

    /// Plans an additional copy on `target` for a chunk that lacks none. Returns `false` if no source can send it now,
    /// or a pause prevents it.
    pub fn plan_move<R: Rng>(
        &mut self,
        need: &Need,
        target: NodeId,
        candidates: &[Candidate],
        wanted: Wanted,
        now: Instant,
        rng: &mut R,
    ) -> bool {
        let redundancy = Redundancy::of(need, candidates, wanted);
        let is_free =
            self.loads.can_receive(target, false) && !self.is_paused(need.chunk, target, now);
        if self.is_in_work(need.chunk) || !is_free {
            return false;
        }
        let Some(source) = self.source(need.chunk, &redundancy, rng) else {
            return false;
        };
        self.move_throttle.spend(need.length);
        self.insert(
            need,
            Route {
                source,
                target,
                copies: redundancy.copies,
                urgent: false,
                moving: true,
            },
            now,
        );
        true
    }

    /// To be called when no chunk lacks a copy that could be made, so that the repair has ended. Returns, once, what
    /// the repair has made.
    pub fn end_of_repair(&mut self) -> Option<progress::Made> {
        if self.is_repairing() {
            None
        } else {
            self.progress.end()
        }
    }

    /// Whether another job fits.
    #[must_use]
    pub fn has_capacity(&self) -> bool {
        self.jobs.len() < self.settings.total
    }

    /// Whether a job for `chunk` is under way.
    #[must_use]
    pub fn is_in_work(&self, chunk: ChunkId) -> bool {
        self.by_chunk.contains_key(&chunk)
    }

    /// The job for `chunk` that is under way.
    #[must_use]
    pub fn job_of(&self, chunk: ChunkId) -> Option<&Job> {
        self.by_chunk.get(&chunk).and_then(|id| self.jobs.get(id))
    }

    /// Whether `source` has jobs, issued or not.
    #[must_use]
    pub fn has_jobs(&self, source: NodeId) -> bool {
        self.loads.has_jobs(source)
    }

    /// How many jobs `source` may work on at once, for each kind: its share of the total.
    #[must_use]
    pub fn streams(&self) -> u32 {
        let sources = u32::try_from(self.loads.sources().max(1)).unwrap_or(u32::MAX);
        (self.limits.streams_total / sources).clamp(1, self.limits.streams_per_node)
    }

    /// Forgets jobs whose lease has ended, and jobs whose source or target is no longer alive, so that they are planned
    /// again. Returns the jobs that timed out, for the log.
    pub fn expire(&mut self, now: Instant, candidates: &[Candidate]) -> Vec<Job> {
        let alive = |node: NodeId| {
            placement::find(candidates, node).is_some_and(|c| c.state == NodeState::Alive)
        };
        let usable = |job: &Job| {
            alive(job.target)
                && placement::find(candidates, job.source).is_some_and(|c| can_send(c.state))
        };
        let gone: Vec<(u64, bool)> = self
            .jobs
            .values()
            .filter_map(|job| {
                let late = now.saturating_duration_since(job.since) > job.lease;
                (late || !usable(job)).then_some((job.id, late && job.issued))
            })
            .collect();
        let mut late = Vec::new();
        for (id, timed_out) in gone {
            let Some(job) = self.remove(id) else { continue };
            if timed_out {
                let message = format!("no result within {:?}", job.lease);
                let cause = Cause {
                    code: ErrorCode::TimedOut,
                    message,
                };
                self.loads.shrink(job.source, job.length);
                self.loads.refused(job.target, now);
                self.pause(job.chunk, job.target, &cause, now);
                self.pause(job.chunk, job.source, &cause, now);
                late.push(job);
            }
        }
        self.pauses
            .retain(|_, pause| pause.until + self.settings.backoff_max > now);
        let forget = self.settings.fresh * 12;
        self.first_seen
            .retain(|_, (_, last)| now.saturating_duration_since(*last) <= forget);
        late
    }

    /// Looks at one chunk and plans a job for it if it needs one and the limits allow it.
    pub fn consider<R: Rng>(
        &mut self,
        need: &Need,
        candidates: &mut [Candidate],
        wanted: Wanted,
        now: Instant,
        rng: &mut R,
    ) -> Verdict {
        match self.route(need, candidates, wanted, now, rng) {
            Ok(route) => {
                if !route.urgent {
                    self.throttle.spend(need.length);
                }
                if let Ok(at) = candidates.binary_search_by_key(&route.target, |c| c.id) {
                    candidates[at].outstanding_bytes += u64::from(need.length);
                }
                self.insert(need, route, now);
                Verdict::Planned
            }
            Err(Verdict::InWork) => {
                self.hasten(need, candidates, wanted);
                Verdict::InWork
            }
            Err(Verdict::Fresh) => {
                self.note_lacking(need.chunk, now, now);
                Verdict::Fresh
            }
            Err(verdict) => verdict,
        }
    }

    /// Why a chunk is waiting. Plans nothing.
    pub fn explain<R: Rng>(
        &self,
        need: &Need,
        candidates: &[Candidate],
        wanted: Wanted,
        now: Instant,
        rng: &mut R,
    ) -> Verdict {
        self.route(need, candidates, wanted, now, rng)
            .err()
            .unwrap_or(Verdict::Planned)
    }

    /// The latest failure to copy `chunk`.
    #[must_use]
    pub fn failure(&self, chunk: ChunkId, now: Instant) -> Option<Failure> {
        let of_chunk = self
            .pauses
            .range((chunk, NodeId(0))..=(chunk, NodeId(u32::MAX)));
        // A job that fails delays both of its nodes. The target tells more, because there are other sources.
        of_chunk
            .max_by_key(|(_, pause)| (pause.last, !pause.sent))
            .map(|(key, pause)| failure(*key, pause, now))
    }

    /// The failures that delay repairs, latest first.
    #[must_use]
    pub fn failures(&self, limit: usize, now: Instant) -> Vec<Failure> {
        let mut all: Vec<_> = self
            .pauses
            .iter()
            .filter(|(_, pause)| pause.until > now)
            .collect();
        all.sort_unstable_by_key(|(key, pause)| (std::cmp::Reverse(pause.last), **key));
        all.into_iter()
            .take(limit)
            .map(|(key, pause)| failure(*key, pause, now))
            .collect()
    }

    /// Forgets the failures that delay the repair of `chunks`, or of all chunks if none is named. Failures for which
    /// `keep` returns true stay, because a bad copy on that node is not deleted yet. Returns how many were forgotten.
    pub fn forgive(
        &mut self,
        chunks: &[ChunkId],
        now: Instant,
        keep: impl Fn(ChunkId, NodeId) -> bool,
    ) -> usize {
        let before = self.pauses.len();
        let is_meant = |chunk: &ChunkId| chunks.is_empty() || chunks.contains(chunk);
        self.pauses
            .retain(|(chunk, node), _| !is_meant(chunk) || keep(*chunk, *node));
        for chunk in chunks {
            self.note_lacking(
                *chunk,
                now.checked_sub(self.settings.fresh).unwrap_or(now),
                now,
            );
        }
        before - self.pauses.len()
    }

    /// Notes that each of `chunks` has lost a copy, so that none of them counts as a new chunk whose last copy is on
    /// its way.
    pub fn lost(&mut self, chunks: &[ChunkId], now: Instant) {
        let Some(long_ago) = now.checked_sub(self.settings.fresh) else {
            return;
        };
        for chunk in chunks {
            self.note_lacking(*chunk, long_ago, now);
        }
    }

    /// Issues the jobs that wait for `source`. Jobs for which `still_wanted` returns false are forgotten, because a
    /// late report brought the copy.
    pub fn issue(
        &mut self,
        source: NodeId,
        now: Instant,
        still_wanted: impl Fn(&Job) -> bool,
    ) -> Vec<Job> {
        let mut issued = Vec::new();
        for id in self.loads.take_waiting(source) {
            let Some(job) = self.jobs.get_mut(&id) else {
                continue;
            };
            if still_wanted(job) {
                job.issued = true;
                job.since = now;
                issued.push(job.clone());
            } else {
                self.remove(id);
            }
        }
        issued.sort_by_key(|job| (!job.urgent, job.id));
        issued
    }

    /// `source` reports that it has made the copies of these jobs, and how many bytes of others have arrived. To be
    /// called before [`Planner::finish`].
    pub fn hear(
        &mut self,
        source: NodeId,
        made: impl Iterator<Item = u64>,
        arrived_bytes: u64,
        now: Instant,
    ) {
        let mut effort = 0;
        let mut bytes = 0;
        let mut since = None::<Instant>;
        for id in made {
            if let Some(job) = self
                .jobs
                .get_mut(&id)
                .filter(|job| job.source == source && !job.moving)
            {
                job.made = true;
                effort += effort_of(1, job.length.into());
                bytes += u64::from(job.length);
                since = Some(since.map_or(job.since, |since| since.min(job.since)));
            }
        }
        // The source does not report bytes of moves separately.
        let others = if self.moving == 0 {
            self.loads.sending(source).saturating_sub(bytes)
        } else {
            0
        };
        self.progress
            .arrived(source, effort + arrived_bytes.min(others), since, now);
    }

    /// Ends a job with its result. Returns `None` if the job is no longer known.
    pub fn finish(&mut self, id: u64, failure: Option<&Cause>, now: Instant) -> Option<Job> {
        let job = self.remove(id)?;
        if let Some(cause) = failure {
            // The source gives up a job when its lease ends, usually before that is noticed here.
            if now.saturating_duration_since(job.since) >= job.lease {
                self.loads.shrink(job.source, job.length);
            }
            // These are faults of the copy that was to be sent.
            if !matches!(cause.code, ErrorCode::Corrupt | ErrorCode::ChunkMissing) {
                self.loads.refused(job.target, now);
            }
            if cause.code == ErrorCode::NoSpace {
                self.no_space.insert(job.target, now);
            }
            self.pause(job.chunk, job.target, cause, now);
            self.pause(job.chunk, job.source, cause, now);
            if let Some(pause) = self.pauses.get_mut(&(job.chunk, job.source)) {
                pause.sent = true;
            }
        } else {
            self.loads.grow(job.source, job.length);
            self.loads.received(job.target, now);
            let progress = if job.moving {
                &mut self.move_progress
            } else {
                &mut self.progress
            };
            progress.note(
                job.source,
                job.length,
                now.saturating_duration_since(job.since),
                now,
            );
            self.pauses.remove(&(job.chunk, job.target));
        }
        Some(job)
    }

    /// `node` has a bad copy of `chunk`, so it gets no new one for a long time, or until the bad one is known to be
    /// deleted.
    pub fn distrust(&mut self, chunk: ChunkId, node: NodeId, reason: &str, now: Instant) {
        self.pause(
            chunk,
            node,
            &Cause {
                code: ErrorCode::Corrupt,
                message: reason.to_owned(),
            },
            now,
        );
        if let Some(pause) = self.pauses.get_mut(&(chunk, node)) {
            pause.until = now + self.settings.backoff_max;
        }
    }

    /// The target that was just chosen for `chunk` must delete an earlier copy first. Forgets the job, and chooses
    /// others until [`Planner::trust`] tells that the earlier copy is gone.
    pub fn avoid_target(&mut self, chunk: ChunkId, now: Instant) {
        if let Some(job) = self
            .by_chunk
            .get(&chunk)
            .copied()
            .and_then(|id| self.remove(id))
        {
            self.distrust(
                chunk,
                job.target,
                "an earlier copy there is still being deleted",
                now,
            );
        }
    }

    /// Nothing prevents `node` from getting a copy of `chunk` any more.
    pub fn trust(&mut self, chunk: ChunkId, node: NodeId) {
        self.pauses.remove(&(chunk, node));
    }

    /// The jobs under way.
    pub fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs.values()
    }

    /// Chooses source and target, or returns the reason why not.
    fn route<R: Rng>(
        &self,
        need: &Need,
        candidates: &[Candidate],
        wanted: Wanted,
        now: Instant,
        rng: &mut R,
    ) -> Result<Route, Verdict> {
        if self.is_in_work(need.chunk) {
            return Err(Verdict::InWork);
        }
        let redundancy = Redundancy::of(need, candidates, wanted);
        if redundancy.sources.is_empty() {
            return Err(Verdict::NoSource);
        }
        if redundancy.is_enough(wanted) {
            return Err(Verdict::Enough);
        }
        let Redundancy { copies, urgent, .. } = redundancy;
        let nobody_lost = copies == need.holders.len() && copies == redundancy.sources.len();
        if nobody_lost && self.is_fresh(need.chunk, now) {
            return Err(Verdict::Fresh);
        }
        if !urgent && self.throttle.is_used_up() {
            return Err(Verdict::Throttled);
        }
        if !urgent && !self.has_capacity() {
            return Err(Verdict::Busy);
        }
        let source = self
            .source(need.chunk, &redundancy, rng)
            .ok_or(Verdict::Busy)?;
        let target = self.target(need, candidates, wanted, urgent, now, rng)?;
        Ok(Route {
            source,
            target,
            copies,
            urgent,
            moving: false,
        })
    }

    /// The best target, or why there is none now.
    fn target<R: Rng>(
        &self,
        need: &Need,
        candidates: &[Candidate],
        wanted: Wanted,
        urgent: bool,
        now: Instant,
        rng: &mut R,
    ) -> Result<NodeId, Verdict> {
        let bytes = u64::from(need.length);
        let mut find = |ready: &dyn Fn(NodeId) -> Ready| {
            let best = placement::target(
                candidates,
                &need.holders,
                bytes,
                wanted.reserve_bytes,
                ready,
                rng,
            );
            best.map(|(node, ready)| (node.id, ready))
        };
        let is_free = |node: NodeId| self.loads.can_receive(node, urgent);
        let best = find(
            &|node| match is_free(node) && !self.is_paused(need.chunk, node, now) {
                true => Ready::Now,
                false if !urgent && self.is_soon_ready(need, node, now) => Ready::Soon,
                false => Ready::No,
            },
        );
        let free = |node| if is_free(node) { Ready::Now } else { Ready::No };
        match best {
            Some((target, Ready::Now)) => Ok(target),
            Some((target, _)) if is_free(target) => Err(Verdict::Paused),
            Some(_) => Err(Verdict::Busy),
            None if find(&free).is_some() => Err(Verdict::Paused),
            None if find(&|_| Ready::Now).is_some() => Err(Verdict::Busy),
            None => Err(Verdict::NoTarget),
        }
    }

    /// Makes the job of a chunk urgent if the chunk has become endangered since the job was planned. The source is told
    /// even if it already has the job, because the job may be waiting there behind many others.
    fn hasten(&mut self, need: &Need, candidates: &[Candidate], wanted: Wanted) {
        let Some(id) = self.by_chunk.get(&need.chunk) else {
            return;
        };
        let Some(job) = self.jobs.get_mut(id).filter(|job| !job.urgent) else {
            return;
        };
        if Redundancy::of(need, candidates, wanted).urgent {
            self.loads.remove(job);
            job.urgent = true;
            job.issued = false;
            self.loads.add(job);
        }
    }

    fn insert(&mut self, need: &Need, route: Route, now: Instant) {
        self.counter += 1;
        let id = self.counter;
        let Need {
            chunk,
            length,
            sha256,
            ..
        } = *need;
        let Route {
            source,
            target,
            copies,
            urgent,
            moving,
        } = route;
        let issued = false;
        let made = false;
        let lease = self.lease(need, target);
        let job = Job {
            id,
            chunk,
            length,
            sha256,
            source,
            target,
            copies,
            urgent,
            moving,
            issued,
            made,
            since: now,
            lease,
        };
        self.loads.add(&job);
        self.jobs.insert(id, job);
        self.by_chunk.insert(chunk, id);
        self.first_seen.remove(&chunk);
        self.moving += usize::from(moving);
        let progress = if moving {
            &mut self.move_progress
        } else {
            &mut self.progress
        };
        progress.begin(now);
    }

    /// Time for a copy on `target`. It doubles with each attempt that was too slow, because the only way there may be a
    /// bad link between two sites.
    fn lease(&self, need: &Need, target: NodeId) -> Duration {
        let too_slow = self
            .pauses
            .get(&(need.chunk, target))
            .filter(|pause| pause.cause.code == ErrorCode::TimedOut);
        let doublings = too_slow.map_or(0, |pause| pause.failures.min(LEASE_DOUBLINGS_MAX));
        self.settings.lease_of(need.length) * (1 << doublings)
    }

    fn remove(&mut self, id: u64) -> Option<Job> {
        let job = self.jobs.remove(&id)?;
        self.by_chunk.remove(&job.chunk);
        self.moving -= usize::from(job.moving);
        self.loads.remove(&job);
        if !self.loads.has_jobs(job.source) {
            self.progress.forget(job.source);
        }
        Some(job)
    }

    /// The source that failed least for this chunk, and of several the one with the least to send. The failures count
    /// longer than their pauses, because the way from one source to the only target may be cut for good. When all
    /// streams are in use, no further node becomes a source, except for urgent copies.
    fn source<R: Rng>(
        &self,
        chunk: ChunkId,
        redundancy: &Redundancy<'_>,
        rng: &mut R,
    ) -> Option<NodeId> {
        let urgent = redundancy.urgent;
        let no_more = !urgent && self.loads.sources() >= self.limits.streams_total as usize;
        redundancy
            .sources
            .iter()
            .filter(|c| {
                self.loads.can_send(c.id, urgent) && (!no_more || self.loads.has_jobs(c.id))
            })
            .map(|c| {
                let failures = self
                    .pauses
                    .get(&(chunk, c.id))
                    .map_or(0, |pause| pause.failures);
                (
                    failures,
                    self.loads.sending(c.id),
                    rng.random::<u32>(),
                    c.id,
                )
            })
            .min()
            .map(|(.., id)| id)
    }

    fn is_fresh(&self, chunk: ChunkId, now: Instant) -> bool {
        match self.first_seen.get(&chunk) {
            Some((first, _)) => now.saturating_duration_since(*first) < self.settings.fresh,
            None => self.first_seen.len() < FIRST_SEEN_MAX,
        }
    }

    fn note_lacking(&mut self, chunk: ChunkId, since: Instant, now: Instant) {
        if self.first_seen.len() < FIRST_SEEN_MAX || self.first_seen.contains_key(&chunk) {
            let (first, last) = self.first_seen.entry(chunk).or_insert((since, now));
            *first = (*first).min(since);
            *last = now;
        }
    }

    fn is_paused(&self, chunk: ChunkId, node: NodeId, now: Instant) -> bool {
        self.pauses
            .get(&(chunk, node))
            .is_some_and(|pause| pause.until > now)
    }

    /// Whether `node`, which cannot take a copy of this chunk now, will probably take one soon: it is receiving others,
    /// has not lacked room lately, and has failed for this chunk at most once, a moment ago.
    fn is_soon_ready(&self, need: &Need, node: NodeId, now: Instant) -> bool {
        let patience = self.settings.lease_of(need.length) / WAIT_DIVISOR;
        let is_recent = |at: Instant| now.saturating_duration_since(at) < patience;
        let pause = self
            .pauses
            .get(&(need.chunk, node))
            .filter(|pause| pause.until > now);
        self.progress.lasts(now) < WAIT_MAX
            && !self.no_space.get(&node).copied().is_some_and(is_recent)
            && self.loads.receives_since(node).is_none_or(is_recent)
            && pause.is_none_or(|pause| pause.failures == 1 && is_recent(pause.last))
    }

    fn pause(&mut self, chunk: ChunkId, node: NodeId, cause: &Cause, now: Instant) {
        if self.pauses.len() >= PAUSES_MAX
            && let Some(key) = self
                .pauses
                .iter()
                .min_by_key(|(_, pause)| pause.until)
                .map(|(key, _)| *key)
        {
            self.pauses.remove(&key);
        }
        let cause = Cause {
            code: cause.code,
            message: cause.message.chars().take(CAUSE_MAX).collect(),
        };
        let fresh = || Pause {
            until: now,
            failures: 0,
            last: now,
            sent: false,
            cause: cause.clone(),
        };
        let pause = self.pauses.entry((chunk, node)).or_insert_with(fresh);
        let wait: Duration = self
            .settings
            .backoff
            .saturating_mul(1 << pause.failures.min(16));
        pause.failures += 1;
        pause.until = now + wait.min(self.settings.backoff_max);
        pause.last = now;
        pause.sent = false;
        pause.cause = cause;
    }
}

fn failure((chunk, node): (ChunkId, NodeId), pause: &Pause, now: Instant) -> Failure {
    Failure {
        chunk,
        node,
        sent: pause.sent,
        failures: pause.failures,
        ago: now.saturating_duration_since(pause.last),
        again_in: pause.until.saturating_duration_since(now),
        cause: pause.cause.clone(),
    }
}

#[cfg(test)]
#[path = "repair/tests.rs"]
mod tests;
