//! Finds the windows that need compaction. A window is an aligned range of a file that is as long
//! as the chunk size. The planner has no side effects: the caller passes the metadata, the job
//! table, the time and a placement function, and gets back the jobs to start.
//!
//! A *round* is one run of the planner. A *pass* examines one file from its start to its end, in as
//! many rounds as it takes. It covers the whole file, because a write to one window can leave a
//! chunk of any other window mostly dead (unreferenced). To keep passes cheap, the delay before a
//! pass is proportional to the file's number of extents, and a round examines a bounded number of
//! extents.
//!
//! An extent whose chunk is stored under another policy than that of the file, as after a clone, is
//! copied regardless of the compaction thresholds. The new chunk belongs to the file's own
//! subvolume, so it is never selected for that reason again.
//!
//! A file stays queued until a pass finds nothing to do. A pass never starts while the file has
//! jobs, so no two jobs copy the same extent.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use dfs_fsm::{ChunkRecord, FileExtent, LinkState, MetaState, ReplicaClass, index_chunks};
use dfs_types::{
    ChunkRef, InodeId, NodeId, SubvolumeId, UploadId, credential::Capability, layout::Replicas,
};
use rand::seq::IteratorRandom as _;

use super::policy::{self, WindowExtent};
use crate::leader::{
    chunks::jobs::{
        spec::{CompactionPhase, CompactionSpec, JobKind},
        table::JobTable,
    },
    settings::CompactionSettings,
};

/// Maximum number of queued files. A file that does not fit is found later by the periodic scan
/// over all files.
pub(super) const FILES_MAX: usize = 1 << 16;
/// Number of files that the scan queues per step.
const SCAN_FILES: usize = 1024;
/// Number of extents after which a round ends. Each extent takes a lookup of its chunk, and
/// heartbeats are blocked meanwhile, because the round holds the lock of the job table.
const ROUND_EXTENTS: usize = 4096;
/// Maximum number of extents in a job, which keeps the job's messages below 256 KiB. A window with
/// more extents is split into several.
const JOB_EXTENTS_MAX: usize = 2048;
/// Delay before a pass, per extent of the file. It limits the CPU time that is spent on one file.
const DELAY_PER_EXTENT: Duration = Duration::from_micros(200);

/// When a file needs another pass, from least to most urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum NextPass {
    Never,
    WhenIdle,
    Soon,
}

struct QueuedFile {
    /// When the file will count as idle unless it is written again. Idle files are compacted more
    /// eagerly.
    idle_at: Instant,
    /// When the pass may start or continue.
    due_at: Instant,
    /// File offset at which the pass continues; 0 before it has started.
    cursor: u64,
    next_pass: NextPass,
    /// Whether the last attempt to copy the file's data to its policy found too few nodes for the
    /// new chunk.
    lacks_placement: bool,
}

impl QueuedFile {
    fn new(due_at: Instant, now: Instant) -> Self {
        Self {
            idle_at: now,
            due_at,
            cursor: 0,
            next_pass: NextPass::Never,
            lacks_placement: false,
        }
    }
}

/// The periodic scan over all files. It finds the files that were written under an earlier leader,
/// and those whose chunks became mostly dead when a clone was deleted.
enum FileScan {
    Waiting { until: Instant },
    Running { after: Option<InodeId> },
}

/// Why the examination of a file has stopped.
enum PassStep {
    Job(CompactionSpec),
    /// The round must end, and a later one continues the pass.
    Paused,
    Complete,
}

/// Why extents are copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CopyPurpose {
    /// To remove fragments or dead bytes.
    Compaction,
    /// To store the data under the policy of its file. `written_s` is the latest commit time of the
    /// source chunks, in seconds. The copy inherits that time, so that old data stays old.
    Policy { written_s: Option<u32> },
}

/// What the placement of a new chunk depends on, apart from its length.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewChunk {
    pub(super) subvolume: SubvolumeId,
    pub(super) purpose: CopyPurpose,
}

/// Why a job cannot be planned now.
enum Obstacle {
    /// A limit on jobs is reached, or no node can verify the job.
    Busy,
    /// Too few nodes can take the new chunk.
    NoPlacement,
}

/// The extents of a file in one window.
struct Window {
    /// The extents whose chunks have a live replica, clipped to the window.
    extents: Vec<WindowExtent>,
    /// Those of `extents` whose chunks follow another policy than the file.
    off_policy: Vec<FileExtent>,
    /// The offset at which the next window starts.
    end: u64,
}

/// The inputs and the remaining work of one round.
pub(super) struct CompactionRound<'a> {
    metadata: &'a MetaState,
    now: Instant,
    place: &'a mut dyn FnMut(u32, NewChunk) -> Option<Replicas>,
    due: VecDeque<InodeId>,
    extents_left: usize,
}

/// The queue of files to examine.
pub(super) struct CompactionPlanner {
    settings: CompactionSettings,
    files: BTreeMap<InodeId, QueuedFile>,
    /// The file that was examined last. The next round starts after it, so that files take turns.
    last_examined: InodeId,
    scan: FileScan,
}

impl CompactionPlanner {
    pub(super) fn new(settings: CompactionSettings, now: Instant) -> Self {
        Self {
            files: BTreeMap::new(),
            last_examined: InodeId(0),
            // A file that the scan queues counts as idle. Delay the first scan, so that commits can
            // first show this leader which files are being written.
            scan: FileScan::Waiting {
                until: now + settings.idle_time,
            },
            settings,
        }
    }

    /// Returns the number of queued files.
    pub(super) fn backlog(&self) -> usize {
        self.files.len()
    }

    /// Queues a file whose content has changed.
    pub(super) fn file_written(&mut self, ino: InodeId, metadata: &MetaState, now: Instant) {
        if self.files.len() >= FILES_MAX && !self.files.contains_key(&ino) {
            return;
        }
        let due_at = now + pass_delay(metadata, ino);
        let file = self
            .files
            .entry(ino)
            .or_insert(QueuedFile::new(due_at, now));
        file.idle_at = now + self.settings.idle_time;
        file.due_at = file.due_at.min(due_at);
        if file.cursor > 0 {
            file.next_pass = NextPass::Soon;
        }
    }

    /// Queues a file with data that is stored under another policy than the file's. Returns whether
    /// the last attempt to copy that data found too few nodes for the new chunk.
    pub(super) fn file_off_policy(&mut self, ino: InodeId, now: Instant) -> bool {
        // The limit is higher than in `file_written`, so that written files cannot fill the queue
        // and keep these files out.
        if self.files.len() >= 2 * FILES_MAX && !self.files.contains_key(&ino) {
            return false;
        }
        let file = self.files.entry(ino).or_insert(QueuedFile::new(now, now));
        file.lacks_placement
    }

    /// Drops a file that cannot be copied for now. Such files would otherwise fill the queue.
    pub(super) fn forget(&mut self, ino: InodeId) {
        self.files.remove(&ino);
    }

    /// Queues the next files of the scan.
    pub(super) fn scan(&mut self, metadata: &MetaState, now: Instant) {
        let after = match self.scan {
            FileScan::Waiting { until } if now < until => return,
            FileScan::Waiting { .. } => None,
            FileScan::Running { after } => after,
        };
        // Leave room for the files that are being written.
        if self.files.len() > FILES_MAX / 2 {
            return;
        }
        let found: Vec<InodeId> = metadata.namespace().files(after).take(SCAN_FILES).collect();
        self.scan = match found.last() {
            Some(last) if found.len() == SCAN_FILES => FileScan::Running { after: Some(*last) },
            _ => FileScan::Waiting {
                until: now + self.settings.scan_interval,
            },
        };
        for ino in found {
            self.files.entry(ino).or_insert(QueuedFile::new(now, now));
        }
    }

    /// Starts a round with the files that are due. `place` chooses the nodes for a new chunk of the
    /// given length in bytes, and returns `None` if there are none.
    pub(super) fn begin_round<'a>(
        &self,
        metadata: &'a MetaState,
        table: &JobTable,
        now: Instant,
        place: &'a mut dyn FnMut(u32, NewChunk) -> Option<Replicas>,
    ) -> CompactionRound<'a> {
        let with_jobs: BTreeSet<InodeId> = table
            .jobs(JobKind::Compaction)
            .filter_map(|job| Some(job.spec().as_compaction()?.ino))
            .collect();
        let next = InodeId(self.last_examined.0.saturating_add(1));
        let due = self
            .files
            .range(next..)
            .chain(self.files.range(..next))
            .filter(|(ino, file)| {
                file.due_at <= now && !table.backoffs().is_file_delayed(**ino, now)
            })
            .filter(|(ino, file)| file.cursor > 0 || !with_jobs.contains(ino))
            .map(|(ino, _)| *ino)
            .take(ROUND_EXTENTS)
            .collect();
        CompactionRound {
            metadata,
            now,
            place,
            due,
            extents_left: ROUND_EXTENTS,
        }
    }

    /// Returns the next job of the round, or `None` when the round is over. The caller must add the
    /// job to `table` before it asks for another one.
    pub(super) fn next_job(
        &mut self,
        round: &mut CompactionRound<'_>,
        table: &JobTable,
    ) -> Option<CompactionSpec> {
        while let Some(&ino) = round.due.front() {
            self.last_examined = ino;
            if round.metadata.namespace().link_state(ino) != Some(LinkState::Linked) {
                self.files.remove(&ino);
            }
            match self.continue_pass(ino, round, table) {
                PassStep::Job(job) => return Some(job),
                PassStep::Paused => return None,
                PassStep::Complete => self.schedule_next_pass(ino, round),
            }
            round.due.pop_front();
        }
        None
    }

    /// Examines windows until one needs a job, the file ends, or the round must end.
    fn continue_pass(
        &mut self,
        ino: InodeId,
        round: &mut CompactionRound<'_>,
        table: &JobTable,
    ) -> PassStep {
        let Some(file) = self.files.get_mut(&ino) else {
            return PassStep::Complete;
        };
        let is_idle = file.idle_at <= round.now;
        let target = round.metadata.chunks().cloned_files().target_of(ino);
        while round.extents_left > 0 {
            let Some(window) = read_window(round.metadata, ino, target, file.cursor) else {
                return PassStep::Complete;
            };
            let Window {
                extents,
                off_policy,
                end,
            } = window;
            round.extents_left = round.extents_left.saturating_sub(extents.len().max(1));
            let (sources, purpose) = if off_policy.is_empty() {
                // The thresholds for busy files are stricter than those for idle files, so they
                // need to be checked only if the idle thresholds are met.
                let mut sources = policy::select(&extents, &self.settings.idle);
                if !is_idle && !sources.is_empty() {
                    file.next_pass = file.next_pass.max(NextPass::WhenIdle);
                    sources = policy::select(&extents, &self.settings.busy);
                }
                (sources, CopyPurpose::Compaction)
            } else {
                let written_s = youngest_written_s(round.metadata, &off_policy);
                (off_policy, CopyPurpose::Policy { written_s })
            };
            if sources.is_empty() {
                file.cursor = end;
                continue;
            }
            let job = match plan_job(ino, sources, purpose, round, table) {
                Ok(job) => job,
                // A lack of nodes for a policy can last for days, and does not affect other
                // policies. So go on with the next file. If the round ended here, the files behind
                // this one would get far fewer turns.
                Err(Obstacle::NoPlacement) if purpose != CopyPurpose::Compaction => {
                    file.lacks_placement = true;
                    file.next_pass = NextPass::Soon;
                    return PassStep::Complete;
                }
                Err(Obstacle::Busy | Obstacle::NoPlacement) => return PassStep::Paused,
            };
            file.lacks_placement = false;
            // Another pass is needed, because the job may fail, or leave a chunk of another window
            // mostly dead.
            file.next_pass = NextPass::Soon;
            file.cursor = end;
            return PassStep::Job(job);
        }
        PassStep::Paused
    }

    fn schedule_next_pass(&mut self, ino: InodeId, round: &CompactionRound<'_>) {
        let Some(mut file) = self.files.remove(&ino) else {
            return;
        };
        let earliest = round.now + pass_delay(round.metadata, ino);
        file.due_at = match file.next_pass {
            NextPass::Never => return,
            NextPass::WhenIdle => earliest.max(file.idle_at),
            NextPass::Soon => earliest,
        };
        file.cursor = 0;
        file.next_pass = NextPass::Never;
        self.files.insert(ino, file);
    }
}

/// Returns the latest commit time of the chunks of `sources`, in seconds; `None` if any of these
/// chunks has no recorded time.
fn youngest_written_s(metadata: &MetaState, sources: &[FileExtent]) -> Option<u32> {
    sources.iter().try_fold(0, |youngest_s: u32, source| {
        Some(youngest_s.max(metadata.chunks().get(source.chunk)?.written_s?))
    })
}

/// Returns the job that copies `sources`.
fn plan_job(
    ino: InodeId,
    sources: Vec<FileExtent>,
    purpose: CopyPurpose,
    round: &mut CompactionRound<'_>,
    table: &JobTable,
) -> Result<CompactionSpec, Obstacle> {
    if !table.has_capacity(JobKind::Compaction) || table.is_throttled(JobKind::Compaction) {
        return Err(Obstacle::Busy);
    }
    let length = sources.iter().map(|extent| extent.length).sum();
    let metadata = round.metadata;
    let subvolume = metadata
        .namespace()
        .subvolume_of(ino)
        .map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
    let mut targets =
        (round.place)(length, NewChunk { subvolume, purpose }).ok_or(Obstacle::NoPlacement)?;
    // While a node is briefly down or full, placement may return fewer targets than the sources
    // have replicas. Such a copy would reduce the redundancy of the data.
    let chunks = sources.iter().map(|extent| extent.chunk);
    let live = chunks
        .filter_map(|id| {
            Some(
                metadata
                    .chunks()
                    .redundancy_of(&metadata.chunks().get(id)?)
                    .live,
            )
        })
        .max();
    if (targets.len() as u32)
        < live
            .unwrap_or(0)
            .min(metadata.chunks().replication_of(subvolume))
    {
        return Err(Obstacle::NoPlacement);
    }
    targets.sort_by_key(|node| table.loads().compactions(*node));
    let writer = *targets.first().ok_or(Obstacle::NoPlacement)?;
    let others = metadata
        .cluster()
        .nodes()
        .iter()
        .filter(|node| node.is_member() && node.id != writer);
    let mut others = others.peekable();
    let verifier = match targets.get(1) {
        Some(target) => Some(*target),
        None if others.peek().is_none() => None,
        None => {
            let responsive = others.filter(|node| node.is_responsive());
            Some(
                responsive
                    .choose(&mut rand::rng())
                    .ok_or(Obstacle::Busy)?
                    .id,
            )
        }
    };
    if !table.loads().can_compact(writer) {
        return Err(Obstacle::Busy);
    }
    Ok(CompactionSpec {
        ino,
        upload_id: UploadId::generate(ino),
        chunks: source_chunks(metadata, &sources),
        sources,
        targets,
        verifier,
        phase: CompactionPhase::Write,
    })
}

fn source_chunks(metadata: &MetaState, sources: &[FileExtent]) -> Vec<ChunkRef> {
    let (ids, _) = index_chunks(sources);
    let chunks = ids.into_iter().map(|id| {
        let record = metadata
            .chunks()
            .get(id)
            .expect("`read_window` found the record");
        ChunkRef {
            id,
            length: record.length,
            sha256: record.sha256,
            replicas: record.replicas.iter().copied().collect(),
            capability: Capability::NONE,
        }
    });
    chunks.collect()
}

/// Whether a job can read the chunk. A lost member of a stripe has to be rebuilt first.
pub(super) fn has_live_replica(metadata: &MetaState, chunk: &ChunkRecord) -> bool {
    let is_live =
        |node: &NodeId| metadata.cluster().nodes().replica_class(*node) != ReplicaClass::Lost;
    chunk.replicas.iter().any(is_live)
}

fn pass_delay(metadata: &MetaState, ino: InodeId) -> Duration {
    DELAY_PER_EXTENT * u32::try_from(metadata.namespace().extent_count(ino)).unwrap_or(u32::MAX)
}

/// Returns the first window with data at or after `offset`; `None` at the end of the file. `target`
/// is the subvolume whose policy the data should follow.
fn read_window(
    metadata: &MetaState,
    ino: InodeId,
    target: Option<SubvolumeId>,
    offset: u64,
) -> Option<Window> {
    let window_bytes = u64::from(metadata.cluster().settings().chunk_size);
    let mut extents = metadata.namespace().extents(ino, offset).peekable();
    let start = extents.peek()?.offset.max(offset);
    let end = (start / window_bytes + 1) * window_bytes;
    let mut window = Window {
        extents: Vec::new(),
        off_policy: Vec::new(),
        end,
    };
    for (index, extent) in extents.take_while(|extent| extent.offset < end).enumerate() {
        if index == JOB_EXTENTS_MAX {
            window.end = extent.offset;
            break;
        }
        let Some(chunk) = metadata
            .chunks()
            .get(extent.chunk)
            .filter(|chunk| has_live_replica(metadata, chunk))
        else {
            continue;
        };
        let offset = extent.offset.max(start);
        let clipped = FileExtent {
            offset,
            length: (extent.end().min(end) - offset) as u32,
            chunk: extent.chunk,
            chunk_offset: extent.chunk_offset + (offset - extent.offset) as u32,
        };
        let cloned_files = metadata.chunks().cloned_files();
        if target.is_some_and(|id| cloned_files.fit(extent.chunk, &chunk, id).needs_copy()) {
            window.off_policy.push(clipped);
        }
        window.extents.push(WindowExtent {
            extent: clipped,
            chunk_length: chunk.length,
            referenced_bytes: chunk.referenced_bytes(),
        });
    }
    Some(window)
}
