//! Volumes: the data directories of a storage node, normally one per disk.
//!
//! A [`Volume`] is either online or offline. I/O errors and periodic health checks, called
//! *probes*, move it between the two states, and an offline volume never blocks I/O on the others.
//! [`set::VolumeSet`] presents the online volumes as one chunk store.
//!
//! Each operation on a volume's engine is registered as a *call* while it runs, normally in a job
//! of the volume's I/O queue. This lets the volume notice calls that hang, and fail their callers
//! when it goes offline.
//!
//! An online volume becomes read-only when its file system does. It then serves reads, and rejects
//! writes and deletions until it is opened again.

mod choice;
pub(crate) mod commit_group;
pub mod dir;
mod health;
pub(crate) mod identity;
pub(crate) mod move_guard;
pub mod node_dirs;
mod probe;
mod recent_syncs;
pub mod set;

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_process::{
    data_dir::{self, DataDirError},
    metrics::{self, Histogram},
};
use dfs_proto::v1::{IoClass, TimelinePosition};
use dfs_rpc::platform;
use dfs_types::{
    ChunkId, Uuid,
    disk_report::{DiskEvent, DiskEventKind},
};
use parking_lot::{Mutex, RwLock};
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    time::Instant,
};

use self::{
    commit_group::CommitGroup,
    dir::{LockedDir, NodeMembership, VolumeDir, VolumeDirError, VolumeIdentity},
    health::VolumeHealth,
    probe::{DiskAccess, probe_dir},
    recent_syncs::RecentSyncs,
};
pub use self::{
    health::HealthAction,
    probe::{ProbeError, ProbeKind, Severity},
};
use crate::{
    engine::{
        ChunkFileWriter, ChunkInfo, EngineError, IoCounters, PackOutcome, SpaceClass, StoredChunk,
        UnsyncedChunkFile, VolumeEngine, VolumeLimits, WholeChunk, WriteOutcome, evict_page_cache,
    },
    io_queue::{DiskKind, IoQueue, IoSize, IoSlot},
};

/// Time without progress after which a call is considered hung, even if probes succeed. Part of a
/// disk, such as one device of a logical volume, can stop responding. A busy disk takes only
/// seconds per file.
const HUNG_CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// If a call has made no progress for this long, the volume is *stalled*, and requests avoid it if
/// the node has other volumes.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(2);

/// The reason that a volume cannot be brought online.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// The directory no longer contains the volume.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// The directory is still locked.
    #[error("an earlier call has not returned, or another process is using it")]
    Busy,
    /// The directory cannot be used.
    #[error(transparent)]
    Dir(#[from] VolumeDirError),
    /// The chunks cannot be counted.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// One data directory of a storage node, normally on its own disk.
#[derive(Debug)]
pub struct Volume {
    path: PathBuf,
    limits: VolumeLimits,
    /// The configured kind; `None` to detect it.
    kind: Option<DiskKind>,
    queue: IoQueue,
    /// The chunk files that wait to be made durable together, for each I/O class.
    commit_groups: [watch::Sender<CommitGroup>; 4],
    /// Each [`PendingWrite`] holds a clone, so the reference count tells how many there are.
    writers: Arc<()>,
    state: RwLock<VolumeState>,
    health: Mutex<VolumeHealth>,
    /// Notified on an I/O error, to trigger a probe.
    io_error: Notify,
    /// Calls in progress on this volume, with their start times.
    calls: Mutex<Vec<(Arc<IoSlot>, Instant)>>,
    /// Latency of making a chunk durable, in seconds.
    sync_latency: Histogram,
    recent_syncs: Mutex<RecentSyncs>,
    counters: Arc<IoCounters>,
}

/// Registers a call as in progress on a volume until dropped.
struct CallGuard<'a>(&'a Volume, Option<Arc<IoSlot>>);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let Some(slot) = &self.1 else { return };
        let mut calls = self.0.calls.lock();
        if let Some(at) = calls.iter().position(|(call, _)| Arc::ptr_eq(call, slot)) {
            calls.swap_remove(at);
        }
    }
}

#[derive(Debug)]
struct VolumeState {
    /// Uuid of the volume, or a temporary random one if its identity file has not been read yet.
    id: Uuid,
    id_known: bool,
    online: Result<Arc<OnlineVolume>, String>,
    /// Number of chunks when the volume went offline.
    lost_chunks: u64,
}

/// The state of a volume for one period during which it is online. Once the volume goes offline,
/// the results of calls that used this state are discarded.
#[derive(Debug)]
struct OnlineVolume {
    dir: Mutex<VolumeDir>,
    engine: VolumeEngine,
    /// Never reset while this engine is open. On a read-only file system, the engine may have
    /// skipped the sync at startup, on which the durability of later writes depends.
    is_read_only: AtomicBool,
}

impl OnlineVolume {
    fn is_read_only(&self) -> bool {
        self.is_read_only.load(Ordering::Relaxed)
    }

    fn set_read_only(&self, path: &Path) {
        if !self.is_read_only.swap(true, Ordering::Relaxed) {
            tracing::error!(
                disk = %path.display(),
                "a disk is read-only and only serves reads; repair its file system and restart \
                 the node"
            );
        }
    }
}

impl Volume {
    /// Opens the engine in `dir`. Blocks while counting chunks.
    ///
    /// # Errors
    /// An I/O error.
    fn start(
        dir: VolumeDir,
        limits: VolumeLimits,
        counters: &Arc<IoCounters>,
    ) -> Result<OnlineVolume, VolumeError> {
        let engine = VolumeEngine::open(dir.path(), limits, counters.clone())?;
        let read_only_path = dir.is_read_only().then(|| dir.path().to_owned());
        let online = OnlineVolume {
            dir: Mutex::new(dir),
            engine,
            is_read_only: AtomicBool::new(false),
        };
        if let Some(path) = read_only_path {
            online.set_read_only(&path);
        }
        Ok(online)
    }

    /// Opens the volume at `path`. If `dir` is an error or its chunks cannot be read, the volume
    /// starts offline. `probe_interval` determines how fast its health is judged. Without
    /// a `kind`, the kind of the disk is detected. Blocks.
    #[must_use]
    pub fn open(
        path: PathBuf,
        dir: Result<VolumeDir, VolumeDirError>,
        limits: VolumeLimits,
        kind: Option<DiskKind>,
        probe_interval: Duration,
    ) -> Self {
        let (id, id_known) = dir
            .as_ref()
            .map_or_else(|_| (Uuid::random(), false), |dir| (dir.volume_id(), true));
        let counters = Arc::default();
        let opened = dir
            .map_err(VolumeError::from)
            .and_then(|dir| Self::start(dir, limits, &counters))
            .map_err(|error| error.to_string());
        if let Err(reason) = &opened {
            tracing::error!(disk = %path.display(), reason, "cannot use a data directory; continuing with the others");
        }
        let state = VolumeState {
            id,
            id_known,
            online: opened.map(Arc::new),
            lost_chunks: 0,
        };
        let health = Mutex::new(VolumeHealth::new(
            state.online.is_ok(),
            probe_interval,
            Instant::now(),
        ));

        // Do not detect the kind of an offline volume's disk, which may hang, or may not be mounted
        // yet.
        let detected = || state.online.is_ok().then(|| DiskKind::detect(&path));
        let queue = IoQueue::new(kind.or_else(detected).unwrap_or(DiskKind::Ssd));

        Self {
            path,
            limits,
            kind,
            queue,
            writers: Arc::default(),
            commit_groups: Default::default(),
            state: RwLock::new(state),
            health,
            io_error: Notify::new(),
            calls: Mutex::default(),
            sync_latency: metrics::latency_histogram(),
            recent_syncs: Mutex::default(),
            counters,
        }
    }

    fn offline_error(&self, reason: &str) -> EngineError {
        EngineError::VolumeOffline {
            path: self.path.clone(),
            reason: reason.to_owned(),
        }
    }

    fn online(&self) -> Result<Arc<OnlineVolume>, EngineError> {
        self.state
            .read()
            .online
            .as_ref()
            .map(Arc::clone)
            .map_err(|reason| self.offline_error(reason))
    }

    /// Checks that the volume has been online continuously since `online` was obtained.
    fn check_online(&self, online: &Arc<OnlineVolume>) -> Result<(), EngineError> {
        match &self.state.read().online {
            Ok(current) if Arc::ptr_eq(current, online) => Ok(()),
            Ok(_) => Err(self.offline_error("it was offline during the operation")),
            Err(reason) => Err(self.offline_error(reason)),
        }
    }

    /// Registers the current thread's job as a call on this volume. Call this before checking the
    /// volume state, so that [`Self::take_offline`] cannot miss the job.
    fn enter(&self) -> CallGuard<'_> {
        let slot = IoSlot::current();
        self.calls
            .lock()
            .extend(slot.clone().map(|slot| (slot, Instant::now())));
        CallGuard(self, slot)
    }

    /// Runs `work` as a call on this volume. If the volume goes offline meanwhile, the task that
    /// awaits the I/O job fails immediately, and the result of `work` is discarded. A write must
    /// not be acknowledged at that point, because chunk reports leave out offline volumes, so the
    /// leader would not see the chunk.
    fn call<T>(
        &self,
        online: &Arc<OnlineVolume>,
        work: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let _call = self.enter();
        self.check_online(online)?;
        let result = self.record_result(online, work());
        self.check_online(online)?;
        result
    }

    /// Returns the uuid of the volume, or a temporary one if its identity file has not been read
    /// yet.
    #[must_use]
    pub fn id(&self) -> Uuid {
        self.state.read().id
    }

    /// Returns an event about this volume, for the leader.
    pub(crate) fn event(&self, kind: DiskEventKind) -> DiskEvent {
        DiskEvent {
            id: self.id(),
            path: self.path.display().to_string(),
            kind,
        }
    }

    /// Returns the path of the data directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Latency of making a chunk durable, in seconds.
    #[must_use]
    pub fn sync_latency(&self) -> &Histogram {
        &self.sync_latency
    }

    /// Returns the median time to make a chunk durable in the last minutes, or `None` if there were
    /// too few writes.
    #[must_use]
    pub fn median_sync_latency(&self) -> Option<Duration> {
        self.recent_syncs.lock().median(Instant::now())
    }

    fn record_sync(&self, latency: Duration) {
        self.sync_latency.observe(latency.as_secs_f64());
        self.recent_syncs.lock().record(latency, Instant::now());
    }

    /// Returns the counters of physical writes and syncs.
    #[must_use]
    pub fn counters(&self) -> &IoCounters {
        &self.counters
    }

    /// Returns the reason that the volume is offline, or `None` if it is online.
    #[must_use]
    pub fn offline_reason(&self) -> Option<String> {
        self.state.read().online.as_ref().err().cloned()
    }

    /// Returns whether the volume is online, but cannot store or delete chunks.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.online().is_ok_and(|online| online.is_read_only())
    }

    /// Returns whether the volume is online and not read-only.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.online().is_ok_and(|online| !online.is_read_only())
    }

    /// Rejects a change of a read-only volume.
    ///
    /// # Errors
    /// [`EngineError::VolumeReadOnly`].
    pub fn check_not_read_only(&self) -> Result<(), EngineError> {
        if self.is_read_only() {
            return Err(EngineError::VolumeReadOnly {
                path: self.path.clone(),
            });
        }
        Ok(())
    }

    /// Returns the number of chunks that the volume had when it went offline.
    #[must_use]
    pub fn lost_chunks(&self) -> u64 {
        self.state.read().lost_chunks
    }

    /// Runs `work` on the engine of this volume and records I/O errors.
    ///
    /// # Errors
    /// The error of `work`, or [`EngineError::VolumeOffline`].
    pub fn with_engine<T>(
        &self,
        work: impl FnOnce(&VolumeEngine) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let online = self.online()?;
        self.call(&online, || work(&online.engine))
    }

    /// Returns the queue that orders the I/O of this volume.
    pub(crate) fn queue(&self) -> &IoQueue {
        &self.queue
    }

    /// Returns the number of chunk files that have been assigned to this volume, but have no job in
    /// its I/O queue yet.
    fn open_writers(&self) -> usize {
        Arc::strong_count(&self.writers) - 1
    }

    /// Counts a new write as load of this volume, so that the choice of a volume for the next
    /// chunks takes it into account.
    fn announce_write(&self) -> PendingWrite {
        PendingWrite {
            _counted: self.writers.clone(),
        }
    }

    fn is_rotating(&self) -> bool {
        self.queue.kind() == DiskKind::Hdd
    }

    /// Runs [`Self::with_engine`] as a job in the queue of this volume.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        class: IoClass,
        size: IoSize,
        work: impl FnOnce(&VolumeEngine) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        let volume = self.clone();
        let job = move || volume.with_engine(work);
        self.queue.run(class, size, job).await?
    }

    /// Like [`Self::run`], for a small job of [`IoClass::Background`].
    pub(crate) async fn run_in_background<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&VolumeEngine) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        self.run(IoClass::Background, IoSize::Small, work).await
    }

    /// Counts an I/O error in `result` against the volume's health, except for EROFS, which makes
    /// the volume read-only.
    fn record_result<T>(
        &self,
        online: &OnlineVolume,
        result: Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        match &result {
            Err(error) if error.is_read_only() => online.set_read_only(&self.path),
            Err(error) if error.is_disk_error() => {
                self.health.lock().record_error(Instant::now());
                self.io_error.notify_one();
            }
            Ok(_) | Err(_) => {}
        }
        result
    }

    /// Waits for the next I/O error on this volume.
    pub async fn wait_for_io_error(&self) {
        self.io_error.notified().await;
    }

    /// Stores small chunks in a segment, with one write and one sync.
    ///
    /// # Errors
    /// See [`VolumeEngine::pack`].
    pub(super) fn pack(&self, chunks: &[&WholeChunk]) -> Result<Vec<PackOutcome>, EngineError> {
        self.check_not_read_only()?;
        let started = Instant::now();
        let outcomes = self.with_engine(|engine| engine.pack(chunks))?;
        let latency = started.elapsed();
        for outcome in &outcomes {
            if *outcome == PackOutcome::Packed(WriteOutcome::Created) {
                self.record_sync(latency);
            }
        }
        Ok(outcomes)
    }

    /// Starts writing a chunk file.
    ///
    /// # Errors
    /// See [`VolumeEngine::begin`].
    pub(crate) fn begin(
        self: &Arc<Self>,
        info: ChunkInfo,
        class: SpaceClass,
    ) -> Result<ChunkWriter, EngineError> {
        self.begin_announced(self.announce_write(), info, class)
    }

    /// Like [`Self::begin`], for a write that `announce_write` has already counted.
    fn begin_announced(
        self: &Arc<Self>,
        pending: PendingWrite,
        info: ChunkInfo,
        class: SpaceClass,
    ) -> Result<ChunkWriter, EngineError> {
        self.check_not_read_only()?;
        let online = self.online()?;
        let inner = self.call(&online, || {
            let writer = online.engine.begin(info, class)?;
            if self.is_rotating() {
                writer.preallocate();
            }
            Ok(writer)
        })?;
        Ok(ChunkWriter {
            handle: MonitoredHandle::new(inner, self, online),
            pending: Some(pending),
        })
    }

    /// Calls [`UnsyncedChunkFile::commit_all`].
    ///
    /// # Errors
    /// The volume has been offline since one of the files was created.
    fn commit(
        &self,
        mut chunks: Vec<UnsyncedChunk>,
    ) -> Result<Vec<Result<WriteOutcome, EngineError>>, EngineError> {
        let online = self.online()?;
        for chunk in &chunks {
            self.check_online(&chunk.0.online)?;
        }
        let started = Instant::now();
        // Take the files out of their handles only inside the call, when the volume is known to be
        // online. If it is offline, the handles drop the files like those of aborted writes,
        // without blocking on the disk.
        let outcomes = self.call(&online, || {
            let files = chunks.iter_mut().map(|chunk| chunk.0.take());
            Ok(UnsyncedChunkFile::commit_all(files.collect()))
        })?;
        let latency = started.elapsed();
        let record = |outcome| {
            self.record_result(&online, outcome)
                .inspect(|_| self.record_sync(latency))
        };
        Ok(outcomes.into_iter().map(record).collect())
    }

    /// Deletes a chunk and returns whether it existed.
    ///
    /// # Errors
    /// An I/O error, or [`EngineError::VolumeReadOnly`] if a read-only volume has the chunk.
    pub(super) fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        // Do not let the engine of a read-only volume try the deletion. It would drop a chunk in a
        // segment from its in-memory index and report success, although the record stays on disk.
        if let Err(error) = self.check_not_read_only() {
            let exists = self.with_engine(|engine| engine.contains(id))?;
            return if exists { Err(error) } else { Ok(false) };
        }
        self.with_engine(|engine| engine.delete(id))
    }

    /// Opens a chunk to read `range`. On a hard disk, also loads the whole range into the page
    /// cache now, so that the later reads need no further seeks.
    ///
    /// # Errors
    /// See [`VolumeEngine::open_chunk`].
    pub(super) fn open_chunk(
        self: &Arc<Self>,
        id: ChunkId,
        range: Range<u32>,
    ) -> Result<ChunkReader, EngineError> {
        let online = self.online()?;
        let inner = self.call(&online, || {
            if self.is_rotating() {
                online.engine.prefetch(id, range)?;
            }
            online.engine.open_chunk(id)
        })?;
        Ok(ChunkReader(Arc::new(MonitoredHandle::new(
            inner, self, online,
        ))))
    }

    /// Returns whether the volume is online and [may have](VolumeEngine::may_contain) a chunk.
    /// Never blocks.
    pub(super) fn may_contain(&self, id: ChunkId) -> bool {
        let may_contain = |online: &Arc<OnlineVolume>| online.engine.may_contain(id);
        self.state.read().online.as_ref().is_ok_and(may_contain)
    }

    /// See [`VolumeEngine::read_cached`].
    pub(super) fn read_cached(
        &self,
        id: ChunkId,
        buffer: &mut [u8],
        offset: u32,
    ) -> Option<Arc<ChunkInfo>> {
        // Borrowed rather than cloned, because dropping the last reference does disk I/O.
        let state = self.state.read();
        let online = state.online.as_ref().ok()?;
        online.engine.read_cached(id, buffer, offset)
    }

    /// Returns whether the volume is on a hard disk, and `range` of the chunk is already in the
    /// page cache. Never blocks.
    pub(crate) fn has_prefetched(&self, id: ChunkId, range: &Range<u32>) -> bool {
        let is_cached = |online: &Arc<OnlineVolume>| online.engine.is_cached(id, range);
        self.is_rotating() && self.state.read().online.as_ref().is_ok_and(is_cached)
    }

    /// Probes the health of the volume, whether online or offline. Blocks.
    ///
    /// # Errors
    /// See [`ProbeError`].
    pub fn probe(&self, node: Uuid, kind: ProbeKind) -> Result<(), ProbeError> {
        match self.online() {
            Ok(online) => {
                // Checked first, because the tests below would miss it: on a full disk, their error
                // counts as success. A listing of the node's chunks fails while this volume is
                // online, so taking it offline lets the node report the chunks of its other
                // volumes.
                if let Some(cause) = online.engine.unreadable() {
                    return Err(ProbeError::UnreadableDirs {
                        cause: cause.to_owned(),
                    });
                }
                if let Some(cause) = online.engine.index_failure() {
                    return Err(ProbeError::IndexFailed {
                        cause: cause.to_owned(),
                    });
                }
                let kind = if online.is_read_only() {
                    // A file system also becomes read-only when its device dies. Without a write
                    // test, only a read that misses the page cache detects that.
                    evict_page_cache(&self.path.join(data_dir::IDENTITY_FILE));
                    ProbeKind::Read
                } else {
                    kind
                };
                // Avoid the `dir` mutex: a probe of a hung disk would hold it indefinitely.
                if probe_dir(&self.path, self.id(), kind)? == DiskAccess::ReadOnly {
                    online.set_read_only(&self.path);
                }
                if !online.engine.is_root_unchanged()? {
                    return Err(ProbeError::ChunkDirReplaced);
                }
                Ok(())
            }
            // Verify the identity of an offline volume before writing to it, because another disk
            // may be mounted in its place. Then run the write test too, if requested. Bringing a
            // writable volume online writes to it, and each failed attempt delays the next, so the
            // volume must not look healthy while writes fail.
            Err(_) => {
                evict_page_cache(&self.path.join(data_dir::IDENTITY_FILE));
                probe_dir(&self.path, self.check_identity(node)?, kind).map(drop)
            }
        }
    }

    /// Checks that the directory still contains this volume. Returns its uuid.
    fn check_identity(&self, node: Uuid) -> Result<Uuid, ProbeError> {
        let identity = data_dir::identify::<VolumeIdentity>(&self.path)
            .map_err(ProbeError::InvalidIdentity)?
            .ok_or(ProbeError::Empty)?;
        let state = self.state.read();
        if identity.node_uuid() != node || (state.id_known && identity.volume_id() != state.id) {
            return Err(ProbeError::Replaced);
        }
        Ok(identity.volume_id())
    }

    /// Returns whether chunk directories or segments were found externally removed since the last
    /// call.
    pub fn take_dirs_removed(&self) -> bool {
        self.online()
            .is_ok_and(|online| online.engine.take_dirs_removed())
    }

    /// Checks that the directory still contains this volume. Blocks.
    ///
    /// An unmounted disk leaves an empty mount point. Callers use this check so that they neither
    /// write to that directory, nor conclude from it that chunks are missing.
    ///
    /// # Errors
    /// [`EngineError::VolumeOffline`] with the reason.
    pub fn check_mounted(&self) -> Result<(), EngineError> {
        let _call = self.enter();
        self.online()?;
        match probe_dir(&self.path, self.id(), ProbeKind::Read) {
            Err(error) if error.is_disk_failure() => Err(self.offline_error(&error.to_string())),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Evaluates a probe result and returns the action to take. A successful probe counts as failed
    /// while a call is hung.
    pub fn evaluate_probe(&self, probe_result: Result<(), ProbeError>) -> Option<HealthAction> {
        self.evaluate_probe_at(probe_result, Instant::now())
    }

    fn evaluate_probe_at(
        &self,
        probe_result: Result<(), ProbeError>,
        now: Instant,
    ) -> Option<HealthAction> {
        let is_hung = self.stall_duration(now) >= HUNG_CALL_TIMEOUT;
        let probe_result = match probe_result {
            Ok(()) if is_hung => Err(ProbeError::CallHung(HUNG_CALL_TIMEOUT)),
            probe_result => probe_result,
        };
        self.health.lock().evaluate_probe(probe_result, now)
    }

    /// Records a failed attempt to bring the volume online.
    pub fn record_failed_recovery(&self) {
        self.health.lock().record_failed_recovery(Instant::now());
    }

    /// Returns the longest time for which a call has made no progress.
    pub(crate) fn stall_duration(&self, now: Instant) -> Duration {
        // An I/O job can visit several volumes, and has one progress time for all of them. Measure
        // from the start of the call at the earliest, so that this volume is not blamed for the
        // time that the job waited for another volume. Conversely, the job's progress on another
        // volume can hide a hang here, but only briefly, because the job is soon blocked on the
        // hung volume alone.
        let calls = self.calls.lock();
        let progress = calls
            .iter()
            .map(|(slot, since)| slot.last_progress().max(*since));
        now.saturating_duration_since(progress.min().unwrap_or(now))
    }

    /// Returns whether the disk may be hung. This is an early sign; the probes need half a minute
    /// to take a hung volume offline.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stall_duration(Instant::now()) >= STALL_TIME
    }

    /// Takes the volume offline. Its chunks are no longer found, and calls in progress are
    /// abandoned.
    pub fn take_offline(&self, reason: &str) {
        let mut state = self.state.write();
        if let Ok(online) = &state.online {
            state.lost_chunks = online.engine.counts().0;
            state.online = Err(reason.to_owned());
        }
        drop(state);
        self.calls
            .lock()
            .drain(..)
            .for_each(|(slot, _)| slot.abandon());
    }

    /// Brings the volume online for the node with uuid `node`. Blocks while counting chunks.
    ///
    /// # Errors
    /// The volume is still unusable.
    pub fn bring_online(
        &self,
        node: Uuid,
        name: &str,
        membership: Option<NodeMembership>,
    ) -> Result<(), VolumeError> {
        self.check_identity(node)?;
        let locked = LockedDir::open(&self.path).map_err(|error| match error {
            // A call that is still hung from before keeps the old state alive, and with it the lock
            // on the directory. A partially hung disk therefore stays offline, instead of going
            // online and offline repeatedly.
            DataDirError::Locked { .. } => VolumeError::Busy,
            error => VolumeError::Dir(error.into()),
        })?;
        let dir = locked.into_dir(node, name, membership)?;
        let id = dir.volume_id();
        let online = Self::start(dir, self.limits, &self.counters)?;
        let kind = self.kind.unwrap_or_else(|| DiskKind::detect(&self.path));
        self.queue.set_kind(kind);
        let mut state = self.state.write();
        state.id = id;
        state.id_known = true;
        state.online = Ok(Arc::new(online));
        Ok(())
    }

    /// Saves the membership that a registration returned, if the volume is online. Blocks.
    ///
    /// # Errors
    /// The membership conflicts with the identity file, or the file cannot be written.
    pub fn save_membership(&self, membership: NodeMembership) -> Result<(), VolumeDirError> {
        let _call = self.enter();
        let Ok(online) = self.online() else {
            return Ok(());
        };
        let saved = online.dir.lock().save_membership(membership);
        if let Err(VolumeDirError::Dir(DataDirError::Io { .. })) = saved {
            self.io_error.notify_one();
        }
        saved
    }

    /// Saves the addresses of the metadata nodes, if the volume is writable. Blocks.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_meta_addresses(&self, addresses: &[String]) -> Result<(), DataDirError> {
        let _call = self.enter();
        // Skipping the write is not an error: the addresses are only a hint, and the volume monitor
        // handles missing disks.
        if self.is_read_only() || self.check_mounted().is_err() {
            return Ok(());
        }
        dir::save_meta_addresses(&self.path, addresses)
    }

    /// Saves the latest position in the metadata's Raft log that this node has seen, with which a
    /// leader that was started from old data can be detected. Returns `false` without saving if the
    /// volume is read-only or not mounted. Blocks.
    pub(crate) fn save_timeline_position(
        &self,
        position: TimelinePosition,
    ) -> Result<bool, DataDirError> {
        let _call = self.enter();
        if self.is_read_only() || self.check_mounted().is_err() {
            return Ok(false);
        }
        dir::save_timeline_position(&self.path, position)?;
        Ok(true)
    }
}

/// A chunk writer or open chunk whose I/O errors count against its volume.
struct MonitoredHandle<T: Send + 'static> {
    /// `None` only after `take` or during drop.
    inner: Option<T>,
    volume: Arc<Volume>,
    online: Arc<OnlineVolume>,
}

impl<T: Send + 'static> MonitoredHandle<T> {
    fn new(inner: T, volume: &Arc<Volume>, online: Arc<OnlineVolume>) -> Self {
        Self {
            inner: Some(inner),
            volume: volume.clone(),
            online,
        }
    }

    fn take(&mut self) -> T {
        self.inner.take().expect(PRESENT)
    }
}

impl<T: Send + 'static> Drop for MonitoredHandle<T> {
    /// Dropping `inner` is disk I/O: closing a deleted file frees its blocks.
    fn drop(&mut self) {
        // Declared first, so that it is dropped after `inner`.
        let call = self.volume.enter();
        let Some(inner) = self.inner.take() else {
            return;
        };
        // The disk may hang, so drop `inner` on a separate thread unless this is an I/O job on an
        // online volume. Only such a job can be abandoned, and a runtime thread must never block.
        let must_not_wait = call.1.is_none() || self.volume.check_online(&self.online).is_err();
        if must_not_wait && Handle::try_current().is_ok() {
            drop(platform::spawn_blocking(move || drop(inner)));
        }
    }
}

const PRESENT: &str = "present until dropped or taken";

/// Counts a write as load of its volume until dropped.
struct PendingWrite {
    _counted: Arc<()>,
}

/// A chunk file being written on a volume. Dropping the writer discards the data.
pub(crate) struct ChunkWriter {
    handle: MonitoredHandle<ChunkFileWriter>,
    /// `None` once the write counts as a job in the queue.
    pending: Option<PendingWrite>,
}

impl ChunkWriter {
    /// Records that a job for this file enters the queue, so that the write is not counted twice.
    pub(crate) fn mark_queued(&mut self) {
        drop(self.pending.take());
    }

    /// See [`ChunkFileWriter::append`].
    pub(crate) fn append(&mut self, pieces: &[Bytes]) -> Result<(), EngineError> {
        let handle = &mut self.handle;
        let append = || handle.inner.as_mut().expect(PRESENT).append(pieces);
        handle.volume.call(&handle.online, append)
    }

    pub(crate) fn volume(&self) -> &Arc<Volume> {
        &self.handle.volume
    }

    /// See [`ChunkFileWriter::complete`].
    pub(crate) fn complete(mut self) -> Result<UnsyncedChunk, EngineError> {
        let volume = self.handle.volume.clone();
        let online = self.handle.online.clone();
        // Take the writer out of its handle only inside the call, when the volume is known to be
        // online. If it is offline, the handle drops the writer like that of an aborted write,
        // without blocking on the disk.
        let file = volume.call(&online, || {
            let file = self.handle.take().complete()?;
            if volume.is_rotating() {
                file.write_back();
            }
            Ok(file)
        })?;
        Ok(UnsyncedChunk(MonitoredHandle::new(file, &volume, online)))
    }
}

/// A complete chunk file that is neither durable nor visible. Dropping it discards the data.
pub(crate) struct UnsyncedChunk(MonitoredHandle<UnsyncedChunkFile>);

impl UnsyncedChunk {
    /// Makes the chunk durable and visible, without waiting to share the syncs with other chunks.
    /// Blocks.
    pub(crate) fn commit(self) -> Result<WriteOutcome, EngineError> {
        let volume = self.0.volume.clone();
        volume.commit(vec![self])?.remove(0)
    }
}

/// Whether a read verifies the block checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadVerification {
    Verify,
    /// The receiver of the data verifies the checksums.
    Skip,
}

/// A chunk that is open for reading on a volume. Clones share the open file.
#[derive(Clone)]
pub(crate) struct ChunkReader(Arc<MonitoredHandle<Arc<StoredChunk>>>);

impl ChunkReader {
    fn chunk(&self) -> &StoredChunk {
        self.0.inner.as_ref().expect(PRESENT)
    }

    pub(crate) fn info(&self) -> &ChunkInfo {
        self.chunk().info()
    }

    pub(crate) fn volume(&self) -> &Arc<Volume> {
        &self.0.volume
    }

    /// Fills `buffer` with the whole blocks at `offset`.
    pub(crate) fn read_at(
        &self,
        buffer: &mut [u8],
        offset: u32,
        verification: ReadVerification,
    ) -> Result<(), EngineError> {
        self.0.volume.call(&self.0.online, || match verification {
            ReadVerification::Verify => self.chunk().read_verified_at(buffer, offset),
            ReadVerification::Skip => self.chunk().read_at(buffer, offset),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::test_support::open_volume;

    #[tokio::test]
    async fn call_that_makes_progress_is_not_hung() {
        let dir = tempfile::tempdir().expect("tmp");
        let (volume, _) = open_volume(dir.path());
        let chunks = dir.path().join("chunks/00/00");
        fs::create_dir_all(&chunks).expect("mkdir");
        fs::write(chunks.join(format!("{}.chunk", ChunkId::MIN)), "damaged").expect("writes");
        let job_volume = volume.clone();
        let work = move || {
            let evaluate_probe = |now| {
                [
                    job_volume.evaluate_probe_at(Ok(()), now),
                    job_volume.evaluate_probe_at(Ok(()), now),
                ]
            };
            job_volume.with_engine(|engine| {
                let late = Instant::now() + HUNG_CALL_TIMEOUT;
                assert_eq!(engine.list(None, 10)?.damaged.len(), 1, "a file was opened");
                assert_eq!(
                    evaluate_probe(late),
                    [None, None],
                    "the call has made progress since"
                );
                assert!(matches!(
                    evaluate_probe(Instant::now() + HUNG_CALL_TIMEOUT),
                    [None, Some(HealthAction::TakeOffline(_))]
                ));
                Ok(())
            })
        };
        volume
            .queue()
            .run(IoClass::Client, IoSize::Small, work)
            .await
            .expect("no panic")
            .expect("lists");
    }

    #[tokio::test]
    async fn hung_call_takes_volume_offline_despite_good_probes() {
        let dir = tempfile::tempdir().expect("tmp");
        let (volume, uuid) = open_volume(dir.path());
        let (started_tx, started_rx) = tokio::sync::oneshot::channel();
        let (release, release_rx) = std::sync::mpsc::channel::<()>();
        let queue = volume.queue().clone();
        let job_volume = volume.clone();
        let call = tokio::spawn(async move {
            let hang = move || {
                job_volume.with_engine(|_| {
                    started_tx.send(()).expect("the receiver is alive");
                    release_rx
                        .recv()
                        .expect_err("released by the end of the test");
                    Ok(())
                })
            };
            queue.run(IoClass::Client, IoSize::Small, hang).await
        });
        started_rx.await.expect("the call started");
        let later = Instant::now() + HUNG_CALL_TIMEOUT;
        assert_eq!(
            (volume.evaluate_probe(Ok(())), volume.evaluate_probe(Ok(()))),
            (None, None),
            "the call may just be slow"
        );
        assert_eq!(volume.evaluate_probe_at(Ok(()), later), None);
        let Some(HealthAction::TakeOffline(reason)) = volume.evaluate_probe_at(Ok(()), later)
        else {
            panic!("the hung call must take the volume offline")
        };
        volume.take_offline(&reason);
        call.await
            .expect("no panic")
            .expect_err("the call was abandoned");
        let error = volume
            .bring_online(uuid, "storage-1", None)
            .expect_err("the call is still hung");
        assert!(matches!(error, VolumeError::Busy), "{error}");
        drop(release);
    }

    #[test]
    fn concurrent_uploads_go_to_different_disks() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("tmp"));
        let volumes = dirs.iter().map(|dir| open_volume(dir.path()).0);
        let volumes = set::VolumeSet::new(volumes.collect());
        let _writers = [1, 2, 3, 4, 5, 6].map(|n| {
            let info = crate::test_support::chunk_info(ChunkId([n; ChunkId::LEN]), b"x");
            let writer = volumes.begin(&Arc::default(), info, SpaceClass::Regular);
            writer.expect("begins")
        });
        assert!(volumes.iter().all(|volume| volume.open_writers() == 2));
    }

    #[test]
    fn deleted_chunk_is_not_closed_on_runtime_thread() {
        let dir = tempfile::tempdir().expect("tmp");
        let (volume, _) = open_volume(dir.path());
        let info = crate::test_support::chunk_info(ChunkId([1; ChunkId::LEN]), b"x");
        let mut writer = volume
            .begin(info.clone(), SpaceClass::Regular)
            .expect("begins");
        writer.append(&[Bytes::from_static(b"x")]).expect("appends");
        writer
            .complete()
            .expect("writes")
            .commit()
            .expect("commits");
        let chunk = volume.open_chunk(info.id, 0..1).expect("opens");
        assert!(
            volume
                .with_engine(|engine| engine.delete(info.id))
                .expect("deletes")
        );
        let is_open = || {
            let mut files = fs::read_dir("/proc/self/fd").expect("list").flatten();
            let name = info.id.to_string();
            files.any(|fd| {
                fs::read_link(fd.path()).is_ok_and(|to| to.to_string_lossy().contains(&name))
            })
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .build()
            .expect("builds");
        runtime.block_on(async {
            // The only blocking thread is busy, so the file stays open unless this thread closes
            // it.
            let (release, busy) = std::sync::mpsc::channel::<()>();
            let blocking_task = tokio::task::spawn_blocking(move || busy.recv());
            drop(chunk);
            assert!(is_open());
            release.send(()).expect("the receiver is alive");
            blocking_task.await.expect("no panic").expect("released");
            tokio::task::spawn_blocking(|| ())
                .await
                .expect("runs after the close");
            assert!(!is_open());
        });
    }

    #[test]
    fn offline_volume_must_pass_write_probe() {
        let dir = tempfile::tempdir().expect("tmp");
        let (volume, uuid) = open_volume(dir.path());
        volume.take_offline("EIO");
        volume.probe(uuid, ProbeKind::Write).expect("healthy");
        // A directory at the path of the probe file makes the write test fail.
        let probe = dir.path().join("PROBE");
        fs::remove_file(&probe).expect("the probe file exists");
        fs::create_dir(&probe).expect("mkdir");
        assert!(volume.probe(uuid, ProbeKind::Write).is_err());
    }
}
