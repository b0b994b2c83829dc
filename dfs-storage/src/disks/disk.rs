//! One data directory: in use, or taken out.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use dfs_common::Uuid;
use dfs_proto::{
    machine,
    metrics::{self, Histogram},
};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::{runtime::Handle, sync::Notify, time::Instant};

use super::health::{Health, Verdict};
use crate::{
    data_dir::{self, Claim, DataDir, DataDirError, Membership, Trouble},
    engine::{
        ChunkEngine as _, ChunkFacts, ChunkWriter, EngineError, Finished, StoredChunk,
        disk::DiskEngine,
    },
    pool::PoolPlace,
};

/// A call that makes no progress for this long hangs, even if probes succeed: a part of the disk may not answer, such as
/// one of the devices below a logical volume. A busy disk needs seconds for a file.
const HANGS_AFTER: Duration = Duration::from_secs(120);

/// Limits for the space of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Limits {
    /// Most bytes of chunks; `None`: as many as the file system can hold.
    pub capacity: Option<u64>,
    /// Bytes to leave free on the file system; `None`: the default.
    pub reserve: Option<u64>,
    /// Number of the node's data directories on the same file system, which share its free space.
    pub share: u64,
}

/// One data directory.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    limits: Limits,
    state: RwLock<State>,
    health: Mutex<Health>,
    /// Signals that an error occurred and the disk should be probed soon.
    trouble: Notify,
    /// Work that is waiting for this disk, and since when.
    calls: Mutex<Vec<(Arc<PoolPlace>, Instant)>>,
    /// How long it takes to make a chunk durable, seconds.
    syncs: Histogram,
}

/// Registers work as waiting for a disk until this is dropped.
struct Call<'a>(&'a Disk, Option<Arc<PoolPlace>>);

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let Some(place) = &self.1 else { return };
        let mut calls = self.0.calls();
        if let Some(at) = calls.iter().position(|(call, _)| Arc::ptr_eq(call, place)) {
            calls.swap_remove(at);
        }
    }
}

#[derive(Debug)]
struct State {
    /// Uuid of the directory, or a temporary random one if the directory could not be read yet.
    id: Uuid,
    known: bool,
    works: Result<Arc<Working>, String>,
    /// Number of chunks when it was taken out.
    lost: u64,
}

/// State of a working disk. Results that come from it after the disk was taken out do not count.
#[derive(Debug)]
struct Working {
    dir: Mutex<DataDir>,
    engine: DiskEngine,
}

impl Disk {
    /// Takes a directory into use. Counts its chunks, so it blocks.
    ///
    /// # Errors
    /// Why its chunks cannot be used; only errors of the disk itself.
    fn start(dir: DataDir, limits: Limits) -> Result<Working, EngineError> {
        let engine = DiskEngine::open(dir.path(), limits.capacity, limits.reserve, limits.share)?;
        Ok(Working {
            dir: Mutex::new(dir),
            engine,
        })
    }

    /// The disk in `path`. `dir` is its opened directory, or the reason that it cannot be used.
    #[must_use]
    pub fn open(path: PathBuf, dir: Result<DataDir, DataDirError>, limits: Limits) -> Self {
        let (id, known) = dir
            .as_ref()
            .map_or_else(|_| (Uuid::random(), false), |dir| (dir.disk(), true));
        let works = dir
            .map_err(|error| error.to_string())
            .and_then(|dir| Self::start(dir, limits).map_err(|error| error.to_string()));
        if let Err(reason) = &works {
            tracing::error!(disk = %path.display(), reason, "cannot use a data directory; continuing with the others");
        }
        let state = State {
            id,
            known,
            works: works.map(Arc::new),
            lost: 0,
        };
        let health = Mutex::new(Health::new(state.works.is_ok(), Instant::now()));
        let trouble = Notify::new();
        let calls = Mutex::default();
        Self {
            path,
            limits,
            state: RwLock::new(state),
            health,
            trouble,
            calls,
            syncs: metrics::latencies(),
        }
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    fn calls(&self) -> MutexGuard<'_, Vec<(Arc<PoolPlace>, Instant)>> {
        self.calls.lock()
    }

    fn failed(&self, reason: &str) -> EngineError {
        EngineError::DiskFailed {
            path: self.path.clone(),
            reason: reason.to_owned(),
        }
    }

    fn working(&self) -> Result<Arc<Working>, EngineError> {
        self.state()
            .works
            .as_ref()
            .map(Arc::clone)
            .map_err(|reason| self.failed(reason))
    }

    /// Checks that the disk was not taken out since `working` was obtained, not even for a moment.
    fn check(&self, working: &Arc<Working>) -> Result<(), EngineError> {
        match &self.state().works {
            Ok(now) if Arc::ptr_eq(now, working) => Ok(()),
            Ok(_) => Err(self.failed("it was away meanwhile")),
            Err(reason) => Err(self.failed(reason)),
        }
    }

    /// Registers the work of this thread as waiting for the disk. To be called before checking the state of the disk:
    /// [`Self::take_out`] then finds the work.
    fn enter(&self) -> Call<'_> {
        let place = PoolPlace::current();
        self.calls()
            .extend(place.clone().map(|place| (place, Instant::now())));
        Call(self, place)
    }

    /// Runs `work` on the disk. If the disk is taken out meanwhile, the waiting caller is told at once, and the result
    /// does not count: chunks written after that are not in any inventory.
    fn call<T>(
        &self,
        working: &Arc<Working>,
        work: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let _call = self.enter();
        self.check(working)?;
        let done = self.watch(work());
        self.check(working)?;
        done
    }

    /// Uuid of the directory, or a temporary one if the directory could not be read yet.
    #[must_use]
    pub fn id(&self) -> Uuid {
        self.state().id
    }

    /// Path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// How long it takes to make a chunk durable, seconds.
    #[must_use]
    pub fn syncs(&self) -> &Histogram {
        &self.syncs
    }

    /// Why it was taken out; `None` while it works.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.state().works.as_ref().err().cloned()
    }

    /// Chunks that were on it when it was taken out.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.state().lost
    }

    /// Runs `work` on the chunks of this disk, and records errors of the disk.
    ///
    /// # Errors
    /// Those of `work`, and [`EngineError::DiskFailed`] if the disk was taken out.
    pub fn with<T>(
        &self,
        work: impl FnOnce(&DiskEngine) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let working = self.working()?;
        self.call(&working, || work(&working.engine))
    }

    /// Records an error of the disk.
    fn watch<T>(&self, result: Result<T, EngineError>) -> Result<T, EngineError> {
        if result.as_ref().is_err_and(EngineError::is_of_the_disk) {
            self.health().error(Instant::now());
            self.trouble.notify_one();
        }
        result
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock()
    }

    /// Waits for the next error of the disk.
    pub async fn troubled(&self) {
        self.trouble.notified().await;
    }

    /// Begins to write a chunk on it.
    ///
    /// # Errors
    /// As [`crate::engine::ChunkEngine::begin`].
    pub(super) fn begin(
        self: &Arc<Self>,
        facts: ChunkFacts,
    ) -> Result<Box<dyn ChunkWriter>, EngineError> {
        let working = self.working()?;
        let inner = self.call(&working, || working.engine.begin(facts))?;
        Ok(Box::new(Watched::new(inner, self, working)))
    }

    /// Opens a chunk on it.
    ///
    /// # Errors
    /// As [`crate::engine::ChunkEngine::open`].
    pub(super) fn open_chunk(
        self: &Arc<Self>,
        id: dfs_common::ChunkId,
    ) -> Result<Arc<dyn StoredChunk>, EngineError> {
        let working = self.working()?;
        let inner = self.call(&working, || working.engine.open(id))?;
        Ok(Arc::new(Watched::new(inner, self, working)))
    }

    /// Tests whether the disk works, or works again. With `write`, also writes to it. Blocks.
    ///
    /// # Errors
    /// What is wrong.
    pub fn probe(&self, node: Uuid, write: bool) -> Result<(), Trouble> {
        match self.working() {
            Ok(working) => {
                // First, because a full disk passes the other tests. Without this one, the node can list the chunks of
                // the others.
                if let Some(reason) = working.engine.unreadable() {
                    return Err(Trouble::Gone(reason.to_owned()));
                }
                // Does not take the lock of the directory: if the disk hangs, nobody else must wait for that lock.
                data_dir::probe(&self.path, self.id(), write)?;
                match working.engine.is_in_place() {
                    Ok(true) => Ok(()),
                    Ok(false) => Err(Trouble::Gone(
                        "its directory of chunks was removed or exchanged".into(),
                    )),
                    Err(error) => Err(Trouble::of(&error)),
                }
            }
            // Nothing is written to a disk that was taken out before it is known to be the right one. Then it must take
            // writes, because it could not be brought back without them, and each failed attempt delays the next one.
            Err(_) => match self.is_there(node)? {
                Some(disk) => data_dir::probe(&self.path, disk, write),
                None => Ok(()),
            },
        }
    }

    /// Checks that the directory is the one that was taken out. Returns its uuid, if it has one already.
    fn is_there(&self, node: Uuid) -> Result<Option<Uuid>, Trouble> {
        let stamp =
            data_dir::identify(&self.path).map_err(|error| Trouble::Error(error.to_string()))?;
        let Some(stamp) = stamp else {
            let text = "it is empty now: start the node again to use it as a new disk";
            return Err(Trouble::Gone(text.into()));
        };
        let state = self.state();
        let is_same = stamp.uuid == node && (!state.known || stamp.disk == Some(state.id));
        if is_same {
            Ok(stamp.disk)
        } else {
            Err(Trouble::Gone("another disk is in its place".into()))
        }
    }

    /// Whether someone has removed directories of chunks, as far as this was noticed since the last call.
    pub fn was_reduced(&self) -> bool {
        self.working()
            .is_ok_and(|working| working.engine.was_reduced())
    }

    /// Checks that the directory is still the one that was taken into use. An unmounted disk leaves an empty directory
    /// behind, where nothing must be written and no chunk counts as missing. Blocks.
    ///
    /// # Errors
    /// [`EngineError::DiskFailed`] with what is wrong.
    pub fn must_be_there(&self) -> Result<(), EngineError> {
        let _call = self.enter();
        self.working()?;
        match data_dir::probe(&self.path, self.id(), false) {
            Ok(()) | Err(Trouble::Full | Trouble::Unknown) => Ok(()),
            Err(Trouble::Gone(reason) | Trouble::Error(reason)) => Err(self.failed(&reason)),
        }
    }

    /// Evaluates the result of a probe, and returns what to do. A successful probe does not count while a call hangs.
    pub fn judge(&self, probed: Result<(), Trouble>) -> Option<Verdict> {
        self.judge_at(probed, Instant::now())
    }

    fn judge_at(&self, probed: Result<(), Trouble>, now: Instant) -> Option<Verdict> {
        // Work may have waited for another disk before this one. While it uses several at once, progress on any of them
        // counts, but it soon waits only for the one that hangs.
        let idle = |place: &PoolPlace, since: Instant| {
            now.saturating_duration_since(place.advanced().max(since))
        };
        let hangs = self
            .calls()
            .iter()
            .any(|(place, since)| idle(place, *since) >= HANGS_AFTER);
        let probed = match probed {
            Ok(()) if hangs => Err(Trouble::Gone(format!(
                "a part of it has not answered for {} s",
                HANGS_AFTER.as_secs()
            ))),
            probed => probed,
        };
        self.health().probed(probed, now)
    }

    /// Notes that the disk could not be brought back.
    pub fn stays_out(&self) {
        self.health().stays_out(Instant::now());
    }

    /// Takes the disk out. From now on its chunks are not found, and nobody waits for it any longer.
    pub fn take_out(&self, reason: &str) {
        let mut state = self.state_mut();
        if let Ok(working) = &state.works {
            state.lost = working.engine.counts().0;
            state.works = Err(reason.to_owned());
        }
        drop(state);
        self.calls()
            .drain(..)
            .for_each(|(place, _)| place.abandon());
    }

    /// Takes the disk into use again, for the node `node`. Counts its chunks, so it blocks.
    ///
    /// # Errors
    /// Why it cannot be used.
    pub fn bring_back(
        &self,
        node: Uuid,
        name: &str,
        membership: Option<Membership>,
    ) -> Result<(), String> {
        self.is_there(node)
            .map_err(|trouble| format!("{trouble:?}"))?;
        let dir = Claim::take_present(&self.path)
            .and_then(|claim| claim.into_dir(node, name, membership));
        let dir = dir.map_err(|error| match error {
            // A call that hangs keeps the lock. So a disk of which a part hangs does not come back again and again.
            DataDirError::Locked { .. } => {
                "an earlier call has not returned, or another process uses it".into()
            }
            error => error.to_string(),
        })?;
        let id = dir.disk();
        let working = Self::start(dir, self.limits).map_err(|error| error.to_string())?;
        let mut state = self.state_mut();
        state.id = id;
        state.known = true;
        state.works = Ok(Arc::new(working));
        Ok(())
    }

    /// Adopts the membership that a registration returned, if the disk works. Blocks.
    ///
    /// # Errors
    /// It contradicts the stamp, or the stamp cannot be written.
    pub fn join(&self, membership: Membership) -> Result<(), DataDirError> {
        let _call = self.enter();
        let Ok(working) = self.working() else {
            return Ok(());
        };
        let joined = working.dir.lock().join(membership);
        if let Err(DataDirError::Io { .. }) = joined {
            self.trouble.notify_one();
        }
        joined
    }

    /// Saves the addresses of the metadata nodes, if the disk works. Blocks.
    ///
    /// # Errors
    /// The disk failed.
    pub fn remember_metadata(&self, addresses: &[String]) -> Result<(), DataDirError> {
        let _call = self.enter();
        // The configured addresses are known too, and missing disks are handled elsewhere.
        if self.must_be_there().is_err() {
            return Ok(());
        }
        data_dir::remember_metadata(&self.path, addresses)
    }
}

/// A writer or an open chunk whose errors count against its disk.
struct Watched<T: Send + 'static> {
    /// `None` only after finishing, or while this is being dropped.
    inner: Option<T>,
    disk: Arc<Disk>,
    working: Arc<Working>,
}

impl<T: Send + 'static> Watched<T> {
    fn new(inner: T, disk: &Arc<Disk>, working: Arc<Working>) -> Self {
        Self {
            inner: Some(inner),
            disk: disk.clone(),
            working,
        }
    }
}

impl<T: Send + 'static> Drop for Watched<T> {
    /// Cleaning up is disk work like any other: closing a file that was deleted meanwhile frees its blocks.
    fn drop(&mut self) {
        // Declared first, so that it is dropped after `inner`.
        let call = self.disk.enter();
        let Some(inner) = self.inner.take() else {
            return;
        };
        // The disk may hang. A thread of the pool is released when the disk is taken out, but not if it is out already.
        // A thread of the runtime must never wait, because everything else would wait with it.
        let must_not_wait = call.1.is_none() || self.disk.check(&self.working).is_err();
        if must_not_wait && Handle::try_current().is_ok() {
            drop(machine::spawn_blocking(move || drop(inner)));
        }
    }
}

const HELD: &str = "it is there until it is dropped or finished";

impl ChunkWriter for Watched<Box<dyn ChunkWriter>> {
    fn append(&mut self, pieces: &[Bytes]) -> Result<(), EngineError> {
        let Self {
            inner,
            disk,
            working,
        } = self;
        disk.call(working, || inner.as_mut().expect(HELD).append(pieces))
    }

    fn finish(mut self: Box<Self>) -> Result<Finished, EngineError> {
        let Self {
            inner,
            disk,
            working,
        } = &mut *self;
        // `inner` is taken only if the disk is in use. Otherwise it is cleaned up like an abandoned write.
        let began = Instant::now();
        let finished = disk.call(working, || inner.take().expect(HELD).finish())?;
        disk.syncs.observe(began.elapsed().as_secs_f64());
        Ok(finished)
    }
}

impl StoredChunk for Watched<Arc<dyn StoredChunk>> {
    fn facts(&self) -> &ChunkFacts {
        self.inner.as_ref().expect(HELD).facts()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u32) -> Result<(), EngineError> {
        self.disk.call(&self.working, || {
            self.inner.as_ref().expect(HELD).read_at(buffer, offset)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dfs_common::ChunkId;

    use super::*;
    use crate::{data_dirs::DataDirs, pool::DiskPool};

    #[tokio::test]
    async fn a_long_call_does_not_hang_while_it_makes_progress() {
        let dir = tempfile::tempdir().expect("tmp");
        let (path, opened) = DataDirs::open(&[dir.path().to_owned()], "storage-1")
            .expect("opens")
            .dirs
            .remove(0);
        let disk = Arc::new(Disk::open(
            path,
            opened,
            Limits {
                share: 1,
                ..Limits::default()
            },
        ));
        let chunks = dir.path().join("chunks/00/00");
        fs::create_dir_all(&chunks).expect("mkdir");
        fs::write(chunks.join(format!("{}.chunk", "00".repeat(32))), "damaged").expect("writes");
        let listed = disk.clone();
        let work = move || {
            let judge = |now| [listed.judge_at(Ok(()), now), listed.judge_at(Ok(()), now)];
            listed.with(|engine| {
                let late = Instant::now() + HANGS_AFTER;
                assert_eq!(engine.list(None, 10)?.damaged.len(), 1, "a file was opened");
                assert_eq!(judge(late), [None, None], "the disk has answered since");
                assert!(matches!(
                    judge(Instant::now() + HANGS_AFTER),
                    [None, Some(Verdict::TakeOut(_))]
                ));
                Ok(())
            })
        };
        DiskPool::new(1)
            .run(work)
            .await
            .expect("no panic")
            .expect("lists");
    }

    #[tokio::test]
    async fn a_call_that_hangs_takes_the_disk_out_although_probes_succeed() {
        let dir = tempfile::tempdir().expect("tmp");
        let DataDirs { uuid, dirs, .. } =
            DataDirs::open(&[dir.path().to_owned()], "storage-1").expect("opens");
        let (path, opened) = dirs.into_iter().next().expect("one");
        let disk = Arc::new(Disk::open(
            path,
            opened,
            Limits {
                share: 1,
                ..Limits::default()
            },
        ));
        let (begun, begins) = tokio::sync::oneshot::channel();
        let (release, hangs) = std::sync::mpsc::channel::<()>();
        let pool = DiskPool::new(1);
        let called = disk.clone();
        let call = tokio::spawn(async move {
            let hang = move || {
                called.with(|_| {
                    begun.send(()).expect("somebody waits");
                    hangs.recv().expect_err("released by the end of the test");
                    Ok(())
                })
            };
            pool.run(hang).await
        });
        begins.await.expect("it runs");
        let later = Instant::now() + HANGS_AFTER;
        assert_eq!(
            (disk.judge(Ok(())), disk.judge(Ok(()))),
            (None, None),
            "it may be slow"
        );
        assert_eq!(disk.judge_at(Ok(()), later), None);
        let Some(Verdict::TakeOut(reason)) = disk.judge_at(Ok(()), later) else {
            panic!("it hangs")
        };
        disk.take_out(&reason);
        call.await
            .expect("no panic")
            .expect_err("the caller was told");
        let refused = disk
            .bring_back(uuid, "storage-1", None)
            .expect_err("it still hangs");
        assert!(refused.contains("has not returned"), "{refused}");
        drop(release);
    }

    #[test]
    fn a_deleted_chunk_is_not_closed_on_a_thread_of_the_runtime() {
        let dir = tempfile::tempdir().expect("tmp");
        let (path, opened) = DataDirs::open(&[dir.path().to_owned()], "storage-1")
            .expect("opens")
            .dirs
            .remove(0);
        let disk = Arc::new(Disk::open(
            path,
            opened,
            Limits {
                share: 1,
                ..Limits::default()
            },
        ));
        let facts = ChunkFacts::of(ChunkId([1; 32]), b"x");
        let mut writer = disk.begin(facts.clone()).expect("begins");
        writer.append(&[Bytes::from_static(b"x")]).expect("appends");
        writer.finish().expect("finishes");
        let chunk = disk.open_chunk(facts.id).expect("opens");
        assert!(
            disk.with(|engine| engine.delete(facts.id))
                .expect("deletes")
        );
        let is_open = || {
            let mut files = fs::read_dir("/proc/self/fd").expect("list").flatten();
            let name = facts.id.to_string();
            files.any(|fd| {
                fs::read_link(fd.path()).is_ok_and(|to| to.to_string_lossy().contains(&name))
            })
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .build()
            .expect("builds");
        runtime.block_on(async {
            // The only thread for blocking work is busy, so the file stays open unless this thread closes it.
            let (release, busy) = std::sync::mpsc::channel::<()>();
            let working = tokio::task::spawn_blocking(move || busy.recv());
            drop(chunk);
            assert!(is_open());
            release.send(()).expect("it waits");
            working.await.expect("no panic").expect("released");
            tokio::task::spawn_blocking(|| ())
                .await
                .expect("the one after it");
            assert!(!is_open());
        });
    }

    #[test]
    fn a_disk_that_was_taken_out_is_not_well_before_it_takes_writes() {
        let dir = tempfile::tempdir().expect("tmp");
        let DataDirs { uuid, dirs, .. } =
            DataDirs::open(&[dir.path().to_owned()], "storage-1").expect("opens");
        let (path, opened) = dirs.into_iter().next().expect("one");
        let disk = Disk::open(
            path,
            opened,
            Limits {
                share: 1,
                ..Limits::default()
            },
        );
        disk.take_out("read-only");
        assert_eq!(disk.probe(uuid, true), Ok(()));
        // A directory in the place of its file makes the test write fail.
        let probe = dir.path().join("PROBE");
        fs::remove_file(&probe).expect("it was written");
        fs::create_dir(&probe).expect("mkdir");
        assert!(disk.probe(uuid, true).is_err());
    }
}
