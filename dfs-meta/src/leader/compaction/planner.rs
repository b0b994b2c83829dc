//! Finds the windows that need compaction, and tracks the jobs. Pure: the caller passes the
//! metadata, the time and the placement.
//!
//! A *pass* examines one file from its start to its end, in as many rounds as it takes. It covers
//! the whole file because a write to one window can make a chunk in any other window mostly dead.
//! To keep that cheap, the delay before a pass is proportional to the file's number of extents, and
//! a round examines a bounded number of extents.
//!
//! A file stays queued until a pass finds nothing to do. A pass never starts while the file has
//! jobs, so no two jobs copy the same extent.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_common::{
    ChunkId, ChunkRef, InodeId, NodeId, SubvolumeId, UploadId, credential::Capability,
    layout::Replicas,
};
use dfs_fsm::{FileExtent, FileState, MetaState, codec::index_chunks};

use super::policy::{self, WindowExtent};
use crate::leader::{settings::CompactionSettings, throttle::Throttle};

/// Maximum number of queued files. The scan finds the others later.
pub(super) const FILES_MAX: usize = 1 << 16;
/// Number of files that the scan queues per step.
const SCAN_FILES: usize = 1024;
/// Number of extents after which a round ends. Each takes a lookup of its chunk, while heartbeats
/// wait for the planner.
const ROUND_EXTENTS: usize = 4096;
/// Maximum number of extents in a job, which keeps its messages below 256 KiB. A window with more
/// is treated as several.
const JOB_EXTENTS_MAX: usize = 2048;
/// Delay before a pass, per extent of the file. It limits the share of a core that one file takes.
const DELAY_PER_EXTENT: Duration = Duration::from_micros(200);

/// The progress of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JobState {
    /// Waiting for a heartbeat of its node.
    Planned,
    /// Sent to its node.
    Running,
    /// The node has stored the new chunk, and the command is being proposed.
    Proposing,
}

/// A request to copy extents of a file into a new chunk.
#[derive(Clone, Debug)]
pub(super) struct CompactionJob {
    pub(super) id: u64,
    pub(super) ino: InodeId,
    /// Names the new chunk.
    pub(super) upload_id: UploadId,
    pub(super) sources: Vec<FileExtent>,
    /// The chunks of `sources` in order of first use, as they were when the job was planned. Their
    /// records disappear if the extents are overwritten.
    pub(super) chunks: Vec<ChunkRef>,
    /// The nodes that store the new chunk. The first one runs the job.
    pub(super) targets: Replicas,
    pub(super) deadline: Instant,
}

impl CompactionJob {
    /// Returns the length of the new chunk in bytes.
    pub(super) fn length(&self) -> u32 {
        self.sources.iter().map(|extent| extent.length).sum()
    }
}

/// When a file needs another pass, from least to most urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum NextPass {
    Never,
    WhenIdle,
    Soon,
}

struct QueuedFile {
    /// When the file counts as idle.
    idle_at: Instant,
    /// When the pass may start or continue.
    due_at: Instant,
    /// End of the backoff after a failed job.
    retry_at: Instant,
    /// File offset at which the pass continues; 0 before it has started.
    cursor: u64,
    next_pass: NextPass,
}

impl QueuedFile {
    fn new(due_at: Instant, now: Instant) -> Self {
        Self {
            idle_at: now,
            due_at,
            retry_at: now,
            cursor: 0,
            next_pass: NextPass::Never,
        }
    }
}

/// The scan over all files. It finds those that were written under an earlier leader, and those
/// whose chunks became mostly dead when a clone was deleted.
enum FileScan {
    Waiting { until: Instant },
    Running { after: Option<InodeId> },
}

/// Totals since this node became the leader, and the current backlog.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct CompactionStats {
    /// Jobs whose result was committed.
    pub(crate) jobs: u64,
    /// Total length of the chunks of these jobs.
    pub(crate) bytes: u64,
    /// Jobs that failed, expired or were lost.
    pub(crate) failures: u64,
    /// Files that wait to be examined or compacted.
    pub(crate) backlog_files: u64,
}

/// The queue of files to examine, and the jobs in progress.
pub(super) struct CompactionPlanner {
    settings: CompactionSettings,
    files: BTreeMap<InodeId, QueuedFile>,
    /// The file that was examined last. The next round starts after it, so that files take turns.
    last_examined: InodeId,
    scan: FileScan,
    jobs: BTreeMap<u64, (CompactionJob, JobState)>,
    last_job_id: u64,
    throttle: Throttle,
    stats: CompactionStats,
}

impl CompactionPlanner {
    pub(super) fn new(settings: CompactionSettings, last_job_id: u64, now: Instant) -> Self {
        Self {
            files: BTreeMap::new(),
            last_examined: InodeId(0),
            // The scan treats files as idle, so first learn which ones are being written.
            scan: FileScan::Waiting {
                until: now + settings.idle_time,
            },
            jobs: BTreeMap::new(),
            last_job_id,
            throttle: Throttle::new(now),
            stats: CompactionStats::default(),
            settings,
        }
    }

    pub(super) fn stats(&self) -> CompactionStats {
        CompactionStats {
            backlog_files: self.files.len() as u64,
            ..self.stats
        }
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
        let found: Vec<InodeId> = metadata.files(after).take(SCAN_FILES).collect();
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

    /// Plans one round of jobs. `place` chooses the nodes for a new chunk of the given length in
    /// bytes in the given subvolume, and returns `None` if there are none.
    pub(super) fn plan(
        &mut self,
        metadata: &MetaState,
        now: Instant,
        place: &mut dyn FnMut(u32, SubvolumeId) -> Option<Replicas>,
    ) {
        self.throttle.refill(self.settings.bytes_per_s, now);
        let with_jobs: BTreeSet<InodeId> = self.jobs.values().map(|(job, _)| job.ino).collect();
        let next = InodeId(self.last_examined.0.saturating_add(1));
        let due: Vec<InodeId> = (self.files.range(next..))
            .chain(self.files.range(..next))
            .filter(|(_, file)| file.due_at.max(file.retry_at) <= now)
            .filter(|(ino, file)| file.cursor > 0 || !with_jobs.contains(ino))
            .map(|(ino, _)| *ino)
            .take(ROUND_EXTENTS)
            .collect();

        let mut round = Round {
            metadata,
            now,
            place,
            extents_left: ROUND_EXTENTS,
        };
        for ino in due {
            self.last_examined = ino;
            let Some(mut file) = self.files.remove(&ino) else {
                continue;
            };
            if metadata.file_state(ino) != Some(FileState::Linked) {
                continue;
            }
            if !self.continue_pass(ino, &mut file, &mut round) {
                self.files.insert(ino, file);
                return;
            }
            let earliest = now + pass_delay(metadata, ino);
            file.due_at = match file.next_pass {
                NextPass::Never => continue,
                NextPass::WhenIdle => earliest.max(file.idle_at),
                NextPass::Soon => earliest,
            };
            file.cursor = 0;
            file.next_pass = NextPass::Never;
            self.files.insert(ino, file);
        }
    }

    /// Examines windows until the end of the file, or until the round must end. Returns whether the
    /// pass is complete.
    fn continue_pass(
        &mut self,
        ino: InodeId,
        file: &mut QueuedFile,
        round: &mut Round<'_>,
    ) -> bool {
        let is_idle = file.idle_at <= round.now;
        while round.extents_left > 0 {
            let Some((window, end)) = read_window(round.metadata, ino, file.cursor) else {
                return true;
            };
            round.extents_left = round.extents_left.saturating_sub(window.len().max(1));
            // The thresholds for busy files are stricter, so they matter only if these are met.
            let mut sources = policy::select(&window, &self.settings.idle);
            if !is_idle && !sources.is_empty() {
                file.next_pass = file.next_pass.max(NextPass::WhenIdle);
                sources = policy::select(&window, &self.settings.busy);
            }
            if !sources.is_empty() {
                if !self.add_job(ino, sources, round) {
                    return false;
                }
                // The job may fail, or leave a chunk of another window mostly dead.
                file.next_pass = NextPass::Soon;
            }
            file.cursor = end;
        }
        false
    }

    /// Plans a job. Returns `false` if a limit or the lack of a placement prevents it.
    fn add_job(&mut self, ino: InodeId, sources: Vec<FileExtent>, round: &mut Round<'_>) -> bool {
        if self.jobs.len() >= self.settings.jobs_max || self.throttle.is_empty() {
            return false;
        }
        let length = sources.iter().map(|extent| extent.length).sum();
        let metadata = round.metadata;
        let subvolume = metadata
            .subvolume_of(ino)
            .map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
        let Some(mut targets) = (round.place)(length, subvolume) else {
            return false;
        };
        // While a node is briefly away or full, a copy could have fewer replicas than its sources.
        let chunks = sources.iter().map(|extent| extent.chunk);
        let live = chunks
            .filter_map(|id| Some(metadata.redundancy_of(&metadata.chunk(id)?).live))
            .max();
        if (targets.len() as u32) < live.unwrap_or(0).min(metadata.replication_of(subvolume)) {
            return false;
        }
        targets.sort_by_key(|node| self.job_count(*node));
        let runner = targets.first();
        if runner.is_none_or(|node| self.job_count(*node) >= self.settings.jobs_per_node) {
            return false;
        }
        self.throttle.spend(length);
        self.last_job_id += 1;
        let job = CompactionJob {
            id: self.last_job_id,
            ino,
            upload_id: UploadId::generate(ino),
            chunks: source_chunks(metadata, &sources),
            sources,
            targets,
            deadline: round.now + self.settings.lease,
        };
        self.jobs.insert(job.id, (job, JobState::Planned));
        true
    }

    fn job_count(&self, node: NodeId) -> usize {
        let jobs = self.jobs.values();
        jobs.filter(|(job, _)| job.targets[0] == node).count()
    }

    /// Returns the jobs for `node` that it has not received yet.
    pub(super) fn issue(&mut self, node: NodeId) -> Vec<CompactionJob> {
        let mut issued = Vec::new();
        for (job, state) in self.jobs.values_mut() {
            if job.targets[0] == node && *state == JobState::Planned {
                *state = JobState::Running;
                issued.push(job.clone());
            }
        }
        issued
    }

    /// Accepts the result of a job, at most once. Returns `None` unless `node` is running the job
    /// and its lease is valid. The caller must end an accepted job with [`Self::succeed`] or
    /// [`Self::fail`].
    pub(super) fn accept(&mut self, id: u64, node: NodeId, now: Instant) -> Option<CompactionJob> {
        let (job, state) = self.jobs.get_mut(&id)?;
        if job.targets[0] != node || *state != JobState::Running || job.deadline <= now {
            return None;
        }
        *state = JobState::Proposing;
        Some(job.clone())
    }

    /// Ends a job whose command was applied.
    pub(super) fn succeed(&mut self, id: u64) {
        if let Some((job, _)) = self.jobs.remove(&id) {
            self.stats.jobs += 1;
            self.stats.bytes += u64::from(job.length());
        }
    }

    /// Ends a job that has failed, and delays its file. Does nothing if the job has ended.
    pub(super) fn fail(&mut self, id: u64, now: Instant) {
        if let Some((job, _)) = self.jobs.remove(&id) {
            self.stats.failures += 1;
            if let Some(file) = self.files.get_mut(&job.ino) {
                file.retry_at = now + self.settings.backoff;
            }
        }
    }

    /// Fails the jobs that were sent to `node` but are not among those that it is `running`.
    pub(super) fn cancel_lost(&mut self, node: NodeId, running: &[u64], now: Instant) {
        self.fail_matching(now, &|job, state| {
            state == JobState::Running && job.targets[0] == node && !running.contains(&job.id)
        });
    }

    /// Fails the jobs whose lease has expired.
    pub(super) fn expire(&mut self, now: Instant) {
        self.fail_matching(now, &|job, state| {
            state != JobState::Proposing && job.deadline <= now
        });
    }

    fn fail_matching(&mut self, now: Instant, matches: &dyn Fn(&CompactionJob, JobState) -> bool) {
        let jobs = self.jobs.values();
        let ids: Vec<u64> = jobs
            .filter(|(job, state)| matches(job, *state))
            .map(|(job, _)| job.id)
            .collect();
        for id in ids {
            self.fail(id, now);
        }
    }

    /// Returns the upload ids of the new chunks that may still be committed.
    pub(super) fn uploads(&self) -> BTreeSet<UploadId> {
        self.jobs.values().map(|(job, _)| job.upload_id).collect()
    }

    /// Removes the chunks that a job may still read from `chunks`.
    pub(super) fn remove_sources(&self, chunks: &mut Vec<ChunkId>) {
        let mut unused: BTreeSet<ChunkId> = chunks.iter().copied().collect();
        for source in self.jobs.values().flat_map(|(job, _)| &job.sources) {
            unused.remove(&source.chunk);
        }
        chunks.retain(|chunk| unused.contains(chunk));
    }
}

/// The inputs and the remaining budget of one round.
struct Round<'a> {
    metadata: &'a MetaState,
    now: Instant,
    place: &'a mut dyn FnMut(u32, SubvolumeId) -> Option<Replicas>,
    extents_left: usize,
}

fn source_chunks(metadata: &MetaState, sources: &[FileExtent]) -> Vec<ChunkRef> {
    let (ids, _) = index_chunks(sources);
    let chunks = ids.into_iter().map(|id| {
        let record = metadata.chunk(id).expect("`read_window` found the record");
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

fn pass_delay(metadata: &MetaState, ino: InodeId) -> Duration {
    DELAY_PER_EXTENT * u32::try_from(metadata.extent_count(ino)).unwrap_or(u32::MAX)
}

/// Returns the readable extents of the first window with data at or after `offset`, and the offset
/// at which the next window starts. Returns `None` at the end of the file.
fn read_window(
    metadata: &MetaState,
    ino: InodeId,
    offset: u64,
) -> Option<(Vec<WindowExtent>, u64)> {
    let window_bytes = u64::from(metadata.settings().chunk_size);
    let mut extents = metadata.extents(ino, offset).peekable();
    let start = extents.peek()?.offset.max(offset);
    let end = (start / window_bytes + 1) * window_bytes;
    let mut window = Vec::new();
    for (index, extent) in extents.take_while(|extent| extent.offset < end).enumerate() {
        if index == JOB_EXTENTS_MAX {
            return Some((window, extent.offset));
        }
        let Some(chunk) = metadata
            .chunk(extent.chunk)
            .filter(|chunk| metadata.redundancy_of(chunk).live > 0)
        else {
            continue;
        };
        let offset = extent.offset.max(start);
        window.push(WindowExtent {
            extent: FileExtent {
                offset,
                length: (extent.end().min(end) - offset) as u32,
                chunk: extent.chunk,
                chunk_offset: extent.chunk_offset + (offset - extent.offset) as u32,
            },
            chunk_length: chunk.length,
            referenced_bytes: chunk.referenced_bytes(),
        });
    }
    Some((window, end))
}
