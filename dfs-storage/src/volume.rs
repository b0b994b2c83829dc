//! Volumes: the data directories of a storage node, normally one per disk.
//!
//! A [`Volume`] is either online or offline. I/O errors and periodic probes move it between the two
//! states, and an offline volume never blocks I/O on the others. [`VolumeSet`] presents the online
//! volumes as one chunk store.
//!
//! An online volume becomes read-only when its file system does. It then serves reads, and rejects
//! writes and deletions until it is opened again.

pub mod dir;
mod health;
pub mod identity;
pub mod node_dirs;
mod probe;
mod recent_syncs;
mod set;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{ChunkId, Uuid};
use dfs_daemon::{
    data_dir::{self, DataDirError},
    metrics::{self, Histogram},
};
use dfs_rpc::sim_hooks;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::{runtime::Handle, sync::Notify, time::Instant};

pub use self::{
    health::HealthAction,
    probe::{ProbeError, ProbeKind, Severity},
    set::{SharedPlacement, VolumeSet},
};
use self::{
    health::VolumeHealth,
    probe::{DiskAccess, probe_dir},
    recent_syncs::RecentSyncs,
};
pub use crate::engine::VolumeLimits;
use crate::{
    engine::{
        ChunkEngine as _, ChunkInfo, ChunkWriter, EngineError, IoCounters, PackOutcome,
        StoredChunk, VolumeEngine, WholeChunk, WriteOutcome, file_per_chunk::evict_page_cache,
    },
    io_pool::IoSlot,
    volume::dir::{LockedDir, NodeMembership, VolumeDir, VolumeDirError, VolumeIdentity},
};

/// Time without progress after which a call is considered hung, even if probes succeed. Part of a
/// disk, such as one device of a logical volume, can stop responding. A busy disk takes only
/// seconds per file.
const HUNG_CALL_TIMEOUT: Duration = Duration::from_secs(120);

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
        let mut calls = self.0.calls();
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

/// State of an online volume. Results obtained from it are discarded once the volume goes offline.
#[derive(Debug)]
struct OnlineVolume {
    dir: Mutex<VolumeDir>,
    engine: VolumeEngine,
    /// Never reset: the engine may have skipped a sync on which later writes would depend.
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
    /// starts offline. Blocks.
    #[must_use]
    pub fn open(
        path: PathBuf,
        dir: Result<VolumeDir, VolumeDirError>,
        limits: VolumeLimits,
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
        let health = Mutex::new(VolumeHealth::new(state.online.is_ok(), Instant::now()));

        Self {
            path,
            limits,
            state: RwLock::new(state),
            health,
            io_error: Notify::new(),
            calls: Mutex::default(),
            sync_latency: metrics::latency_histogram(),
            recent_syncs: Mutex::default(),
            counters,
        }
    }

    fn state(&self) -> RwLockReadGuard<'_, VolumeState> {
        self.state.read()
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, VolumeState> {
        self.state.write()
    }

    fn calls(&self) -> MutexGuard<'_, Vec<(Arc<IoSlot>, Instant)>> {
        self.calls.lock()
    }

    fn offline_error(&self, reason: &str) -> EngineError {
        EngineError::VolumeOffline {
            path: self.path.clone(),
            reason: reason.to_owned(),
        }
    }

    fn online(&self) -> Result<Arc<OnlineVolume>, EngineError> {
        self.state()
            .online
            .as_ref()
            .map(Arc::clone)
            .map_err(|reason| self.offline_error(reason))
    }

    /// Checks that the volume has been online continuously since `online` was obtained.
    fn check_online(&self, online: &Arc<OnlineVolume>) -> Result<(), EngineError> {
        match &self.state().online {
            Ok(current) if Arc::ptr_eq(current, online) => Ok(()),
            Ok(_) => Err(self.offline_error("it was offline during the operation")),
            Err(reason) => Err(self.offline_error(reason)),
        }
    }

    /// Registers the current thread's job as a call on this volume. Call this before checking the
    /// volume state, so that [`Self::take_offline`] cannot miss the job.
    fn enter(&self) -> CallGuard<'_> {
        let slot = IoSlot::current();
        self.calls()
            .extend(slot.clone().map(|slot| (slot, Instant::now())));
        CallGuard(self, slot)
    }

    /// Runs `work` on the volume. If the volume goes offline meanwhile, the waiting caller fails
    /// immediately. The result is discarded, because no chunk report would include a chunk written
    /// after that point.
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
        self.state().id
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
        self.state().online.as_ref().err().cloned()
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
        self.state().lost_chunks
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
                self.health().record_error(Instant::now());
                self.io_error.notify_one();
            }
            Ok(_) | Err(_) => {}
        }
        result
    }

    fn health(&self) -> MutexGuard<'_, VolumeHealth> {
        self.health.lock()
    }

    /// Waits for the next I/O error on this volume.
    pub async fn wait_for_io_error(&self) {
        self.io_error.notified().await;
    }

    /// Stores small chunks with one group commit.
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
    /// See [`crate::engine::ChunkEngine::begin`].
    pub(super) fn begin(
        self: &Arc<Self>,
        info: ChunkInfo,
    ) -> Result<Box<dyn ChunkWriter>, EngineError> {
        self.check_not_read_only()?;
        let online = self.online()?;
        let inner = self.call(&online, || online.engine.begin(info))?;
        Ok(Box::new(MonitoredHandle::new(inner, self, online)))
    }

    /// Deletes a chunk and returns whether it existed.
    ///
    /// # Errors
    /// An I/O error, or [`EngineError::VolumeReadOnly`] if a read-only volume has the chunk.
    pub(super) fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        // The engine would drop a packed chunk from its index, although the record stays on disk.
        if let Err(error) = self.check_not_read_only() {
            let exists = self.with_engine(|engine| engine.contains(id))?;
            return if exists { Err(error) } else { Ok(false) };
        }
        self.with_engine(|engine| engine.delete(id))
    }

    /// Opens a chunk.
    ///
    /// # Errors
    /// See [`crate::engine::ChunkEngine::open`].
    pub(super) fn open_chunk(
        self: &Arc<Self>,
        id: ChunkId,
    ) -> Result<Arc<dyn StoredChunk>, EngineError> {
        let online = self.online()?;
        let inner = self.call(&online, || online.engine.open(id))?;
        Ok(Arc::new(MonitoredHandle::new(inner, self, online)))
    }

    /// See [`VolumeEngine::read_cached`].
    pub(super) fn read_cached(
        &self,
        id: ChunkId,
        buffer: &mut [u8],
        offset: u32,
    ) -> Option<Arc<ChunkInfo>> {
        // Borrowed rather than cloned, because dropping the last reference does disk I/O.
        let state = self.state();
        let online = state.online.as_ref().ok()?;
        online.engine.read_cached(id, buffer, offset)
    }

    /// Probes the health of the volume, whether online or offline. Blocks.
    ///
    /// # Errors
    /// See [`ProbeError`].
    pub fn probe(&self, node: Uuid, kind: ProbeKind) -> Result<(), ProbeError> {
        match self.online() {
            Ok(online) => {
                // Checked first, because a full disk passes the other tests. Taking this volume
                // offline lets the node list the chunks of the others.
                if let Some(cause) = online.engine.unreadable() {
                    return Err(ProbeError::UnreadableDirs {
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
            // Verify the identity of an offline volume before writing to it. The write test must
            // not fail either, because bringing a writable volume online writes, and each failed
            // attempt delays the next.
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
        let state = self.state();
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
    /// An unmounted disk leaves an empty mount point, where nothing may be written and no chunk may
    /// be reported missing.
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
        // Measure from the start of the call at the earliest, because the job may have waited for
        // another volume first. A job on several volumes records progress for all of them, but it
        // is soon blocked on the hung volume alone.
        let is_hung = self.calls().iter().any(|(slot, since)| {
            let last_progress = slot.last_progress().max(*since);
            now.saturating_duration_since(last_progress) >= HUNG_CALL_TIMEOUT
        });
        let probe_result = match probe_result {
            Ok(()) if is_hung => Err(ProbeError::CallHung(HUNG_CALL_TIMEOUT)),
            probe_result => probe_result,
        };
        self.health().evaluate_probe(probe_result, now)
    }

    /// Records a failed attempt to bring the volume online.
    pub fn record_failed_recovery(&self) {
        self.health().record_failed_recovery(Instant::now());
    }

    /// Takes the volume offline. Its chunks are no longer found, and calls in progress are
    /// abandoned.
    pub fn take_offline(&self, reason: &str) {
        let mut state = self.state_mut();
        if let Ok(online) = &state.online {
            state.lost_chunks = online.engine.counts().0;
            state.online = Err(reason.to_owned());
        }
        drop(state);
        self.calls().drain(..).for_each(|(slot, _)| slot.abandon());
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
            // A hung call keeps the directory locked, which prevents a partially hung disk from
            // flapping.
            DataDirError::Locked { .. } => VolumeError::Busy,
            error => VolumeError::Dir(error.into()),
        })?;
        let dir = locked.into_dir(node, name, membership)?;
        let id = dir.volume_id();
        let online = Self::start(dir, self.limits, &self.counters)?;
        let mut state = self.state_mut();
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
        // The addresses are only a hint, and the volume monitor handles missing disks.
        if self.is_read_only() || self.check_mounted().is_err() {
            return Ok(());
        }
        dir::save_meta_addresses(&self.path, addresses)
    }
}

/// A chunk writer or open chunk whose I/O errors count against its volume.
struct MonitoredHandle<T: Send + 'static> {
    /// `None` only after `finish` or during drop.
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
}

impl<T: Send + 'static> Drop for MonitoredHandle<T> {
    /// Dropping `inner` is disk I/O: closing a deleted file frees its blocks.
    fn drop(&mut self) {
        // Declared first, so that it is dropped after `inner`.
        let call = self.volume.enter();
        let Some(inner) = self.inner.take() else {
            return;
        };
        // The disk may hang, so drop `inner` on a separate thread unless this is a pool job on an
        // online volume. Only such a job can be abandoned, and a runtime thread must never block.
        let must_not_wait = call.1.is_none() || self.volume.check_online(&self.online).is_err();
        if must_not_wait && Handle::try_current().is_ok() {
            drop(sim_hooks::spawn_blocking(move || drop(inner)));
        }
    }
}

const PRESENT: &str = "present until dropped or finished";

impl ChunkWriter for MonitoredHandle<Box<dyn ChunkWriter>> {
    fn append(&mut self, pieces: &[Bytes]) -> Result<(), EngineError> {
        let Self {
            inner,
            volume,
            online,
        } = self;
        volume.call(online, || inner.as_mut().expect(PRESENT).append(pieces))
    }

    fn finish(mut self: Box<Self>) -> Result<WriteOutcome, EngineError> {
        let Self {
            inner,
            volume,
            online,
        } = &mut *self;
        // `inner` is taken only if the volume is online. Otherwise it is cleaned up like an aborted
        // write.
        let started = Instant::now();
        let outcome = volume.call(online, || inner.take().expect(PRESENT).finish())?;
        volume.record_sync(started.elapsed());
        Ok(outcome)
    }
}

impl StoredChunk for MonitoredHandle<Arc<dyn StoredChunk>> {
    fn info(&self) -> &ChunkInfo {
        self.inner.as_ref().expect(PRESENT).info()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u32) -> Result<(), EngineError> {
        self.volume.call(&self.online, || {
            self.inner.as_ref().expect(PRESENT).read_at(buffer, offset)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{io_pool::IoPool, volume::node_dirs::NodeDirs};

    #[tokio::test]
    async fn call_that_makes_progress_is_not_hung() {
        let dir = tempfile::tempdir().expect("tmp");
        let (path, opened) = NodeDirs::open(&[dir.path().to_owned()], "storage-1")
            .expect("opens")
            .dirs
            .remove(0);
        let volume = Arc::new(Volume::open(
            path,
            opened,
            VolumeLimits {
                share: 1,
                ..VolumeLimits::default()
            },
        ));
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
        IoPool::new(1)
            .run(work)
            .await
            .expect("no panic")
            .expect("lists");
    }

    #[tokio::test]
    async fn hung_call_takes_volume_offline_despite_good_probes() {
        let dir = tempfile::tempdir().expect("tmp");
        let NodeDirs { uuid, dirs, .. } =
            NodeDirs::open(&[dir.path().to_owned()], "storage-1").expect("opens");
        let (path, opened) = dirs.into_iter().next().expect("there is one entry");
        let volume = Arc::new(Volume::open(
            path,
            opened,
            VolumeLimits {
                share: 1,
                ..VolumeLimits::default()
            },
        ));
        let (started_tx, started_rx) = tokio::sync::oneshot::channel();
        let (release, release_rx) = std::sync::mpsc::channel::<()>();
        let pool = IoPool::new(1);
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
            pool.run(hang).await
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
    fn deleted_chunk_is_not_closed_on_runtime_thread() {
        let dir = tempfile::tempdir().expect("tmp");
        let (path, opened) = NodeDirs::open(&[dir.path().to_owned()], "storage-1")
            .expect("opens")
            .dirs
            .remove(0);
        let volume = Arc::new(Volume::open(
            path,
            opened,
            VolumeLimits {
                share: 1,
                ..VolumeLimits::default()
            },
        ));
        let info = ChunkInfo::of(ChunkId([1; ChunkId::LEN]), b"x");
        let mut writer = volume.begin(info.clone()).expect("begins");
        writer.append(&[Bytes::from_static(b"x")]).expect("appends");
        writer.finish().expect("finishes");
        let chunk = volume.open_chunk(info.id).expect("opens");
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
        let NodeDirs { uuid, dirs, .. } =
            NodeDirs::open(&[dir.path().to_owned()], "storage-1").expect("opens");
        let (path, opened) = dirs.into_iter().next().expect("there is one entry");
        let volume = Volume::open(
            path,
            opened,
            VolumeLimits {
                share: 1,
                ..VolumeLimits::default()
            },
        );
        volume.take_offline("EIO");
        volume.probe(uuid, ProbeKind::Write).expect("healthy");
        // A directory at the path of the probe file makes the write test fail.
        let probe = dir.path().join("PROBE");
        fs::remove_file(&probe).expect("the probe file exists");
        fs::create_dir(&probe).expect("mkdir");
        assert!(volume.probe(uuid, ProbeKind::Write).is_err());
    }
}
