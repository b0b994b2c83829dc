//! Finds the cloned files whose data must be copied to another policy, and tracks them until the
//! compaction planner has copied that data.
//!
//! A clone shares the chunks of its source. If the two files are in subvolumes with different
//! policies (replication, erasure coding, storage class), the clone's data is stored under the
//! wrong policy until it is copied. The survey has no side effects: the caller passes the metadata
//! and the time.
//!
//! The state machine keeps a list of cloned files, with one queue for each subvolume. The survey
//! reads each entry once, and again after a change of a policy or of the leader. A file that no
//! longer shares a chunk is removed from the list. If the state machine cannot tell which files a
//! change affects, it requests a *sweep*, in which the survey reads all files and completes the
//! list.
//!
//! The survey works in bounded steps. The queues get equal shares of every step, and each queue has
//! a bounded number of files in progress, so one tenant's files do not delay those of other
//! tenants. A file that cannot be copied is *set aside* if other files wait for its slot. The
//! survey remembers only the range of the queue that contains such files, and reads that range
//! again after a delay. New entries take precedence over these retries.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use dfs_fsm::{ClonedFile, LinkState, MetaState, PolicyFit, SweepPosition};
use dfs_proto::v1;
use dfs_types::{InodeId, SubvolumeId};

use super::planner::has_live_replica;

/// Number of files and extents that one step examines. Each takes a few lookups.
const STEP_RECORDS: usize = 4096;
/// Minimum number of files and extents that a step examines in each queue.
const QUEUE_RECORDS_MIN: usize = 4;
/// Maximum number of files of one queue that are being examined or copied.
pub(super) const QUEUE_FILES_MAX: usize = 256;
/// Maximum number of finished entries that wait to be removed from the list of cloned files.
/// Further finished entries stay in the list until they are examined again.
const FINISHED_MAX: usize = 4 * STEP_RECORDS;
/// Time without progress after which the copies of a queue count as stalled.
pub(super) const STALL_TIME: Duration = Duration::from_secs(600);
/// Time after which the files that were set aside are tried again.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Why a file is not being copied. If several reasons apply, the status reports the one that is
/// declared last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum CopyProblem {
    /// The last job that tried to copy the file has failed.
    JobFailed,
    /// The chunk to copy has no live replica.
    SourceLost,
    /// Too few nodes can take the new chunk.
    NoPlacement,
}

/// The state of the examination of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckState {
    Examining,
    /// The next extent must be copied.
    Waiting,
    Finished,
}

/// The examination of one file, from its start to its end.
struct FileCheck {
    file: ClonedFile,
    /// The data before this offset follows the right policy.
    offset: u64,
    /// Whether the file shares chunks with another subvolume. It must then stay in the list of
    /// cloned files, because a later change of either policy may require a copy.
    shares_chunks: bool,
    /// Whether the chunk of the next extent has less redundancy than the file's policy asks for.
    is_weaker: bool,
    state: CheckState,
    /// What has kept the next extent from being copied.
    problem: Option<CopyProblem>,
}

impl FileCheck {
    fn new(file: ClonedFile) -> Self {
        Self {
            file,
            offset: 0,
            shares_chunks: false,
            is_weaker: false,
            state: CheckState::Examining,
            problem: None,
        }
    }

    fn is_waiting(&self) -> bool {
        self.state == CheckState::Waiting
    }

    fn is_source_lost(&self, metadata: &MetaState) -> bool {
        let next = metadata
            .namespace()
            .extents(self.file.ino, self.offset)
            .next();
        let chunk = next.and_then(|extent| metadata.chunks().get(extent.chunk));
        chunk.is_some_and(|chunk| !has_live_replica(metadata, &chunk))
    }

    /// Advances to the first extent that must be copied, and subtracts the work from `budget`.
    fn advance(&mut self, metadata: &MetaState, budget: &mut usize) -> CheckState {
        let view = metadata.chunks().cloned_files();
        let ino = self.file.ino;
        *budget = budget.saturating_sub(1);
        if !view.is_current(self.file) {
            return CheckState::Finished;
        }
        let Some(subvolume) = view.target_of(ino) else {
            if metadata.namespace().link_state(ino) == Some(LinkState::Linked) {
                return CheckState::Examining;
            }
            // The file has no name any more, so its entry can go. If the file is restored from the
            // trash, the state machine lists it again.
            self.shares_chunks = false;
            return CheckState::Finished;
        };
        for (extent, fit) in view.fits(ino, subvolume, self.offset) {
            if fit.needs_copy() {
                self.is_weaker = fit == PolicyFit::Weaker;
                return CheckState::Waiting;
            }
            self.offset = extent.end();
            self.shares_chunks |= fit != PolicyFit::Own;
            if *budget == 0 {
                return CheckState::Examining;
            }
            *budget -= 1;
        }
        CheckState::Finished
    }
}

/// The part of a queue that contains files which were set aside.
#[derive(Clone, Copy)]
struct SetAsideRange {
    /// The range contains the entries whose sequence numbers are above `after`, up to and including
    /// `last`.
    after: u64,
    last: u64,
    /// The number of set-aside files in the range. It is too high if some have been deleted since.
    count: u64,
    example: (CopyProblem, InodeId),
    retry_at: Instant,
}

impl SetAsideRange {
    fn add(&mut self, file: ClonedFile, problem: CopyProblem) {
        self.after = self.after.min(file.sequence - 1);
        self.last = self.last.max(file.sequence);
        self.count += 1;
        self.example = self.example.max((problem, file.ino));
    }
}

/// The progress in the queue of one subvolume.
struct QueueProgress {
    /// The sequence number of the last entry that was read.
    cursor: u64,
    /// Whether there may be entries after `cursor`.
    has_more: bool,
    /// The files that are being examined or wait for a copy. They are visited round-robin.
    checks: VecDeque<FileCheck>,
    /// The range of the set-aside files that wait for their retry.
    set_aside: Option<SetAsideRange>,
    /// The unread rest of the range that is being retried.
    retry: Option<SetAsideRange>,
    progressed_at: Instant,
    /// Since when the queue has continuously had at least one file with a problem.
    stuck_since: Option<Instant>,
}

impl QueueProgress {
    fn new(now: Instant) -> Self {
        Self {
            cursor: 0,
            has_more: true,
            checks: VecDeque::new(),
            set_aside: None,
            retry: None,
            progressed_at: now,
            stuck_since: None,
        }
    }

    fn is_busy(&self) -> bool {
        self.has_more || !self.checks.is_empty() || self.ranges().next().is_some()
    }

    fn ranges(&self) -> impl Iterator<Item = &SetAsideRange> {
        self.set_aside.iter().chain(&self.retry)
    }

    /// The files that are known to be stuck, with one example for each range.
    fn problems(&self) -> impl Iterator<Item = (CopyProblem, InodeId)> {
        let checks = self.checks.iter();
        checks
            .filter_map(|check| Some((check.problem?, check.file.ino)))
            .chain(self.ranges().map(|range| range.example))
    }

    /// Whether entries wait to be read, but the checks under way fill the queue or use up `budget`.
    fn is_crowded(&self, id: SubvolumeId, metadata: &MetaState, budget: usize) -> bool {
        let view = metadata.chunks().cloned_files();
        self.checks.len() >= QUEUE_FILES_MAX.min(budget)
            && (self.retry.is_some() || view.next_in(id, self.cursor).is_some())
    }

    fn put_aside(&mut self, file: ClonedFile, problem: CopyProblem, now: Instant) {
        let is_ahead =
            |retry: &&mut SetAsideRange| (retry.after + 1..=retry.last).contains(&file.sequence);
        let range = match self.retry.as_mut().filter(is_ahead) {
            Some(retry) => retry,
            None => self.set_aside.get_or_insert(SetAsideRange {
                after: u64::MAX,
                last: 0,
                count: 0,
                example: (problem, file.ino),
                retry_at: now + RETRY_DELAY,
            }),
        };
        range.add(file, problem);
    }

    /// Starts the check of the next new entry or, if there is none, of the next entry to retry.
    /// Returns `None` if there is no such entry, or too many checks are in progress.
    fn admit(&mut self, id: SubvolumeId, metadata: &MetaState) -> Option<FileCheck> {
        if self.checks.len() >= QUEUE_FILES_MAX {
            return None;
        }
        let view = metadata.chunks().cloned_files();
        if self.has_more
            && let Some(file) = view.next_in(id, self.cursor)
        {
            self.cursor = file.sequence;
            return Some(FileCheck::new(file));
        }
        self.has_more = false;
        let mut retry = self.retry.take()?;
        loop {
            let next = view.next_in(id, retry.after);
            let file = next.filter(|file| file.sequence <= retry.last)?;
            retry.after = file.sequence;
            if self.checks.iter().all(|check| check.file != file) {
                retry.count = retry.count.saturating_sub(1);
                self.retry = Some(retry);
                return Some(FileCheck::new(file));
            }
        }
    }
}

/// The progress of a sweep over all files. The sweep finds the files that are missing from the list
/// of cloned files, and the *weak* chunks: shared chunks with less redundancy than one of their
/// files or snapshots requires.
#[derive(Clone, Copy)]
struct SweepCursor {
    /// The number of sweeps that had been requested when this one began.
    requested: u64,
    position: SweepPosition,
}

/// The files of one subvolume that wait for a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WaitingFiles {
    pub(super) subvolume: SubvolumeId,
    /// The number of waiting files found so far. The unread part of the queue may contain more.
    pub(super) count: u64,
    /// One of the waiting files, if possible one that has a problem.
    pub(super) example: InodeId,
    /// Whether some have less redundancy than their policy asks for.
    pub(super) is_under_protected: bool,
    /// The problem of `example`. A failed job counts only once the queue is stalled.
    pub(super) problem: Option<CopyProblem>,
    /// Whether no copy has succeeded for a long time, or some files have been stuck for as long.
    pub(super) is_stalled: bool,
}

/// The leader's position in the list of cloned files.
#[derive(Default)]
pub(super) struct PolicySurvey {
    /// The value that this counter and the next one had in the header of the list of cloned files
    /// at the last step.
    policy_changes: u64,
    last_sequence: u64,
    queues: BTreeMap<SubvolumeId, QueueProgress>,
    /// Entries to remove from the list.
    finished: Vec<ClonedFile>,
    /// Files that were set aside. The planner must drop them, or it would retry them forever.
    released: Vec<InodeId>,
    /// The value of `chunks_version` in the metadata when the survey last saw that a copy had
    /// completed.
    copied_at_version: u64,
    sweep: Option<SweepCursor>,
    /// Whether the last step found that a sweep has been requested, so that the list of cloned
    /// files may be incomplete.
    awaits_sweep: bool,
}

impl PolicySurvey {
    /// Runs one bounded step. `metadata` must not be older than in the step before.
    pub(super) fn advance(&mut self, metadata: &MetaState, now: Instant) {
        let view = metadata.chunks().cloned_files();
        let header = view.header();
        let is_idle = header.last_sequence == 0 && !header.needs_sweep();
        // A sweep for weak chunks must run even if there is nothing to copy, because shared chunks
        // are neither trimmed nor erasure-coded until that sweep has ended.
        if !header.may_have_weak_chunks() && (is_idle || !view.policies_differ()) {
            *self = Self::default();
            return;
        }
        self.awaits_sweep = header.needs_sweep();
        if header.policy_changes != self.policy_changes {
            self.policy_changes = header.policy_changes;
            self.last_sequence = 0;
            self.queues.clear();
        }
        if header.last_sequence != self.last_sequence {
            self.last_sequence = header.last_sequence;
            self.wake_queues(metadata, now);
        }
        let busy: Vec<SubvolumeId> = self
            .queues
            .iter()
            .filter_map(|(id, queue)| queue.is_busy().then_some(*id))
            .collect();
        let share = (STEP_RECORDS / busy.len().max(1)).max(QUEUE_RECORDS_MIN);
        for id in busy {
            self.advance_queue(id, metadata, share, now);
        }
    }

    /// Notes that any queue may have new entries.
    fn wake_queues(&mut self, metadata: &MetaState, now: Instant) {
        let ids = metadata.chunks().cloned_files().queues();
        // Keep the progress of a busy queue even if the metadata no longer has that queue. Its last
        // file may have been copied and then deleted, and the check of that file has yet to notice.
        self.queues
            .retain(|id, queue| queue.is_busy() || ids.binary_search(id).is_ok());
        for id in ids {
            let queue = self
                .queues
                .entry(id)
                .or_insert_with(|| QueueProgress::new(now));
            queue.has_more = true;
        }
    }

    fn advance_queue(
        &mut self,
        id: SubvolumeId,
        metadata: &MetaState,
        mut budget: usize,
        now: Instant,
    ) {
        let Some(queue) = self.queues.get_mut(&id) else {
            return;
        };
        let mut unvisited = queue.checks.len();
        if unvisited == 0 {
            queue.progressed_at = now;
        }
        if queue.retry.is_none() {
            queue.retry = queue.set_aside.take_if(|range| range.retry_at <= now);
        }
        let is_crowded = queue.is_crowded(id, metadata, budget);
        while budget > 0 {
            let next = if unvisited > 0 {
                unvisited -= 1;
                queue.checks.pop_front()
            } else {
                queue.admit(id, metadata)
            };
            let Some(mut check) = next else {
                break;
            };
            let before = (check.offset, check.state);
            check.state = check.advance(metadata, &mut budget);
            if before.1 == CheckState::Waiting && before != (check.offset, check.state) {
                check.problem = None;
                queue.progressed_at = now;
                self.copied_at_version = metadata.chunks().summary().chunks_version();
            }
            if let Some(problem) = check.problem.filter(|_| is_crowded) {
                queue.put_aside(check.file, problem, now);
                // A file with a lost chunk stays with the planner, which copies the file's other
                // chunks and then drops the file by itself.
                if problem != CopyProblem::SourceLost {
                    self.released.push(check.file.ino);
                }
            } else if check.state != CheckState::Finished {
                queue.checks.push_back(check);
            } else if !check.shares_chunks && self.finished.len() < FINISHED_MAX {
                self.finished.push(check.file);
            }
        }
        let is_stuck = queue.problems().next().is_some();
        queue.stuck_since = queue.stuck_since.or(Some(now)).filter(|_| is_stuck);
    }

    /// Returns the files that wait for a copy, except those that were set aside.
    pub(super) fn waiting_inodes(&self) -> Vec<InodeId> {
        let checks = self.queues.values().flat_map(|queue| &queue.checks);
        checks
            .filter(|check| check.is_waiting())
            .map(|check| check.file.ino)
            .collect()
    }

    /// Returns the files that were set aside, which the planner must drop. A file is set aside only
    /// for a problem that [`Self::set_problems`] has recorded, which bounds their number.
    pub(super) fn take_released(&mut self) -> Vec<InodeId> {
        std::mem::take(&mut self.released)
    }

    /// Records the problems that the planner has with the waiting files. Also marks each waiting
    /// file whose next chunk to copy has no live replica.
    pub(super) fn set_problems(
        &mut self,
        problems: &BTreeMap<InodeId, CopyProblem>,
        metadata: &MetaState,
    ) {
        let checks = self.queues.values_mut().flat_map(|queue| &mut queue.checks);
        for check in checks.filter(|check| check.is_waiting()) {
            let lost = check
                .is_source_lost(metadata)
                .then_some(CopyProblem::SourceLost);
            // A failure counts until a job succeeds, not only until the next attempt.
            let failed = check
                .problem
                .filter(|problem| *problem == CopyProblem::JobFailed);
            check.problem = problems.get(&check.file.ino).copied().max(lost).or(failed);
        }
    }

    /// Returns whether [`Self::waiting`] may be incomplete for a status report that is based on the
    /// metadata at `chunks_version`.
    ///
    /// That is the case while files have yet to be examined, and also if a copy has completed since
    /// that version. The copy is then no longer waiting, but the older metadata lacks its new
    /// chunk, so the report would miss the moves and the erasure coding that this chunk still
    /// needs.
    pub(super) fn is_examining(&self, chunks_version: u64) -> bool {
        let is_open = |queue: &QueueProgress| {
            queue.has_more
                || queue
                    .checks
                    .iter()
                    .any(|c| c.state == CheckState::Examining)
        };
        self.awaits_sweep
            || chunks_version < self.copied_at_version
            || self.queues.values().any(is_open)
    }

    /// Summarizes the files that wait for a copy, by subvolume.
    pub(super) fn waiting(&self, now: Instant) -> Vec<WaitingFiles> {
        let mut summaries = Vec::new();
        for (id, queue) in &self.queues {
            let files = || queue.checks.iter().filter(|check| check.is_waiting());
            let is_late = |since: Instant| now.saturating_duration_since(since) >= STALL_TIME;
            let is_stalled = is_late(queue.progressed_at) || queue.stuck_since.is_some_and(is_late);
            let stuck = queue
                .problems()
                .max()
                .filter(|(problem, _)| is_stalled || *problem != CopyProblem::JobFailed);
            let weaker = files()
                .find(|check| check.is_weaker)
                .map(|check| check.file.ino);
            let example = stuck
                .map(|(_, ino)| ino)
                .or(weaker)
                .or_else(|| files().next().map(|check| check.file.ino))
                .or_else(|| queue.problems().next().map(|(_, ino)| ino));
            let Some(example) = example else {
                continue;
            };
            let set_aside: u64 = queue.ranges().map(|range| range.count).sum();
            summaries.push(WaitingFiles {
                subvolume: *id,
                count: (files().count() as u64 + set_aside).max(1),
                example,
                is_under_protected: weaker.is_some(),
                problem: stuck.map(|(problem, _)| problem),
                is_stalled,
            });
        }
        summaries
    }

    /// Whether a sweep has begun and not reached the last file.
    pub(super) fn is_sweeping(&self) -> bool {
        self.sweep.is_some()
    }

    /// Continues a pending sweep by one step, and returns the changes to the list that are due. If
    /// they are not applied, the caller must call [`Self::restart_sweep`].
    pub(super) fn take_update(&mut self, metadata: &MetaState) -> Option<v1::LogClonedFiles> {
        let removed = self.finished.drain(..).map(|file| v1::LogClonedFile {
            ino: file.ino.0,
            sequence: file.sequence,
        });
        let mut update = v1::LogClonedFiles {
            removed: removed.collect(),
            ..v1::LogClonedFiles::default()
        };
        if self.awaits_sweep {
            // A new request does not restart a sweep in progress, but is served by the next sweep.
            // Otherwise a tenant could keep the sweep from ever ending.
            let view = metadata.chunks().cloned_files();
            let cursor = self.sweep.unwrap_or(SweepCursor {
                requested: view.header().sweeps_requested,
                position: SweepPosition::default(),
            });
            let next = view.sweep(cursor.position, STEP_RECORDS, &mut update);
            self.sweep = next.map(|position| SweepCursor { position, ..cursor });
            if self.sweep.is_none() {
                update.swept = cursor.requested;
            }
        }
        (update != v1::LogClonedFiles::default()).then_some(update)
    }

    /// Forgets the progress of the sweep, because files that it has found may not have been listed.
    pub(super) fn restart_sweep(&mut self) {
        self.sweep = None;
    }
}
