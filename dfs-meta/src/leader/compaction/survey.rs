//! Finds the cloned files whose data follows another policy than their directory's, and watches them until
//! the planner has copied that data. Pure: the caller passes the metadata and the time.
//!
//! The state machine lists the cloned files in one queue for each subvolume. The survey reads each entry
//! once, and again after a change of a policy or of the leader. A file that no longer shares a chunk leaves
//! the list. The queues get equal shares of every step, and each has a bounded number of files under way, so
//! one tenant's files delay no others.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use dfs_fsm::{ClonedFile, LinkState, MetaState, PolicyFit};
use dfs_proto::v1;
use dfs_types::{InodeId, SubvolumeId};

/// Number of files and extents that one step examines. Each takes a few lookups.
const STEP_RECORDS: usize = 4096;
/// The least share of a step that a queue gets.
const QUEUE_RECORDS_MIN: usize = 4;
/// Maximum number of files of one queue that are being examined or copied.
const QUEUE_FILES_MAX: usize = 256;
/// Maximum number of entries that wait for their removal. Others stay until they are examined again.
const FINISHED_MAX: usize = 4 * STEP_RECORDS;
/// Time without progress after which the copies of a queue count as stalled.
const STALL_TIME: Duration = Duration::from_secs(600);

/// What the examination of a file has reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckState {
    Examining,
    /// The next extent must be copied.
    Waiting(PolicyFit),
    Finished,
}

/// The examination of one file, from its start to its end.
struct FileCheck {
    file: ClonedFile,
    /// The data before this offset follows the right policy.
    offset: u64,
    /// Whether the file must stay listed, because a later change of a policy may concern it.
    shares_chunks: bool,
    state: CheckState,
}

impl FileCheck {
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
            // A restore lists the file again.
            self.shares_chunks = false;
            return CheckState::Finished;
        };
        for (extent, fit) in view.fits(ino, subvolume, self.offset) {
            if fit.needs_copy() {
                return CheckState::Waiting(fit);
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

/// The progress in the queue of one subvolume.
struct QueueProgress {
    /// The sequence number of the last entry that was read.
    cursor: u64,
    /// Whether there may be entries after `cursor`.
    has_more: bool,
    /// They take turns.
    checks: VecDeque<FileCheck>,
    progressed_at: Instant,
}

impl QueueProgress {
    fn is_busy(&self) -> bool {
        self.has_more || !self.checks.is_empty()
    }

    /// Starts the check of the next entry, if there is one and the queue has room.
    fn admit(&mut self, id: SubvolumeId, metadata: &MetaState) -> Option<FileCheck> {
        if !self.has_more || self.checks.len() >= QUEUE_FILES_MAX {
            return None;
        }
        let next = metadata.chunks().cloned_files().next_in(id, self.cursor);
        self.has_more = next.is_some();
        let file = next?;
        self.cursor = file.sequence;
        Some(FileCheck {
            file,
            offset: 0,
            shares_chunks: false,
            state: CheckState::Examining,
        })
    }
}

/// The progress of a sweep over all files, which finds those that are missing from the list.
#[derive(Clone, Copy)]
struct SweepCursor {
    /// The number of sweeps that had been requested when this one began.
    requested: u64,
    /// The last file that is done.
    after: Option<InodeId>,
    /// A file that is done up to an offset.
    partial: Option<(InodeId, u64)>,
}

/// The files of one subvolume that wait for a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WaitingFiles {
    pub(super) subvolume: SubvolumeId,
    /// Their number. More may follow in the queue.
    pub(super) count: u64,
    /// One of them, if possible one that has a problem.
    pub(super) example: InodeId,
    /// Whether some have less redundancy than their policy asks for.
    pub(super) is_under_protected: bool,
    pub(super) lacks_placement: bool,
    pub(super) is_stalled: bool,
}

/// The leader's position in the list of cloned files.
#[derive(Default)]
pub(super) struct PolicySurvey {
    /// The counters of the list as of the last step.
    policy_changes: u64,
    last_sequence: u64,
    queues: BTreeMap<SubvolumeId, QueueProgress>,
    /// Entries to remove from the list.
    finished: Vec<ClonedFile>,
    /// The files for which the planner has found no nodes.
    unplaceable: BTreeSet<InodeId>,
    /// The version of the chunks at which the survey has last seen a copy complete.
    copied_at_version: u64,
    sweep: Option<SweepCursor>,
    /// Whether the last step has found the list incomplete.
    awaits_sweep: bool,
}

impl PolicySurvey {
    /// Runs one bounded step. `metadata` must not be older than in the step before.
    pub(super) fn advance(&mut self, metadata: &MetaState, now: Instant) {
        let view = metadata.chunks().cloned_files();
        let header = view.header();
        if (header.last_sequence == 0 && !header.needs_sweep()) || !view.policies_differ() {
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
            self.wake_queues(&view.queues(), now);
        }
        let busy: Vec<SubvolumeId> = (self.queues.iter())
            .filter_map(|(id, queue)| queue.is_busy().then_some(*id))
            .collect();
        let share = (STEP_RECORDS / busy.len().max(1)).max(QUEUE_RECORDS_MIN);
        for id in busy {
            self.advance_queue(id, metadata, share, now);
        }
    }

    /// Notes that the queues `ids` may have new entries, and that all others are empty.
    fn wake_queues(&mut self, ids: &[SubvolumeId], now: Instant) {
        // A queue with checks is kept, because its last file may have been copied and then deleted.
        self.queues
            .retain(|id, queue| queue.is_busy() || ids.binary_search(id).is_ok());
        for id in ids {
            let queue = self.queues.entry(*id).or_insert(QueueProgress {
                cursor: 0,
                has_more: true,
                checks: VecDeque::new(),
                progressed_at: now,
            });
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
            if matches!(before.1, CheckState::Waiting(_)) && before != (check.offset, check.state) {
                queue.progressed_at = now;
                self.copied_at_version = metadata.chunks().summary().chunks_version();
            }
            if check.state != CheckState::Finished {
                queue.checks.push_back(check);
            } else if !check.shares_chunks && self.finished.len() < FINISHED_MAX {
                self.finished.push(check.file);
            }
        }
    }

    /// Returns the files that wait for a copy.
    pub(super) fn waiting_inodes(&self) -> Vec<InodeId> {
        let checks = self.queues.values().flat_map(|queue| &queue.checks);
        checks
            .filter(|check| matches!(check.state, CheckState::Waiting(_)))
            .map(|check| check.file.ino)
            .collect()
    }

    /// Replaces the set of files for which the planner has found no nodes.
    pub(super) fn set_unplaceable(&mut self, files: BTreeSet<InodeId>) {
        self.unplaceable = files;
    }

    /// Whether data may need a copy that [`Self::waiting`] does not report, or has needed one in the state
    /// with the given version of the chunks. Whoever reports on such an older state would count neither
    /// the copy, nor the moves and stripes that its new chunk needs.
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
            let files = || {
                queue.checks.iter().filter_map(|check| match check.state {
                    CheckState::Waiting(fit) => Some((check.file.ino, fit)),
                    CheckState::Examining | CheckState::Finished => None,
                })
            };
            let unplaceable = files().find(|(ino, _)| self.unplaceable.contains(ino));
            let weaker = files().find(|(_, fit)| *fit == PolicyFit::Weaker);
            let Some((example, _)) = unplaceable.or(weaker).or_else(|| files().next()) else {
                continue;
            };
            summaries.push(WaitingFiles {
                subvolume: *id,
                count: files().count() as u64,
                example,
                is_under_protected: weaker.is_some(),
                lacks_placement: unplaceable.is_some(),
                is_stalled: now.saturating_duration_since(queue.progressed_at) >= STALL_TIME,
            });
        }
        summaries
    }

    /// Whether a sweep has begun and not reached the last file.
    pub(super) fn is_sweeping(&self) -> bool {
        self.sweep.is_some()
    }

    /// Continues a pending sweep by one step, and returns the changes to the list that are due. If they are
    /// not applied, the caller must call [`Self::restart_sweep`].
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
            // A request during a sweep does not restart it, or a tenant could keep it from ever ending.
            let cursor = self.sweep.unwrap_or(SweepCursor {
                requested: metadata.chunks().cloned_files().header().sweeps_requested,
                after: None,
                partial: None,
            });
            self.sweep = sweep_step(cursor, metadata, &mut update.added);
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

/// Adds the next files that share a chunk to `found`. Returns `None` after the last file.
fn sweep_step(
    mut cursor: SweepCursor,
    metadata: &MetaState,
    found: &mut Vec<u64>,
) -> Option<SweepCursor> {
    let view = metadata.chunks().cloned_files();
    let mut records = 0;
    for ino in metadata.namespace().files(cursor.after) {
        if let Some(subvolume) = view.target_of(ino) {
            let partial = cursor.partial.take().filter(|(file, _)| *file == ino);
            let offset = partial.map_or(0, |(_, offset)| offset);
            for (extent, fit) in view.fits(ino, subvolume, offset) {
                if fit != PolicyFit::Own {
                    found.push(ino.0);
                    break;
                }
                records += 1;
                if records >= STEP_RECORDS {
                    cursor.partial = Some((ino, extent.end()));
                    return Some(cursor);
                }
            }
        } else if metadata.namespace().link_state(ino) == Some(LinkState::Linked) {
            // Its chunks are being assigned to a subvolume, so only a later check can judge it.
            found.push(ino.0);
        }
        cursor.after = Some(ino);
        records += 1;
        if records >= STEP_RECORDS {
            return Some(cursor);
        }
    }
    None
}
