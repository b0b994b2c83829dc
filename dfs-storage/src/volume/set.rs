//! Presents all volumes of a node as one chunk store. A volume is one data directory, normally on
//! its own disk.
//!
//! The volume for a new chunk is *drawn*: chosen at random, with weights that depend on free space
//! and queue length (see the module `choice`). A volume is *stalled* while one of its operations
//! has made no progress for seconds, and new chunks avoid it.
//!
//! Each volume has an in-memory filter that says which chunks it [may
//! have](VolumeEngine::may_contain). Writes and deletions ask only the volumes whose filter
//! matches. If a filter misses a chunk, a write stores a duplicate, or a deletion leaves an orphan,
//! which only costs space. A read asks the matching volumes first, and then all other volumes
//! before it reports a chunk as missing.
//!
//! All operations, including listings, cover only the volumes that are online. Read-only volumes
//! receive no chunks.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use dfs_proto::v1::IoClass;
use dfs_types::ChunkId;
use futures::future::{join_all, try_join_all};

use super::{
    ChunkReader, ChunkWriter, PendingWrite, Volume,
    choice::{self, DiskCandidate, DiskSampler},
    move_guard::MoveGuard,
};
use crate::{
    engine::{
        ChunkInfo, ChunkPage, EngineError, PackOutcome, SpaceClass, SpaceUsage, VolumeEngine,
        WholeChunk,
    },
    io_queue::IO_CLASSES,
};

/// The volume shared by concurrent writes of one chunk. The first write selects it.
pub type SharedPlacement = Arc<OnceLock<Arc<Volume>>>;

/// All volumes of a node.
#[derive(Debug)]
pub struct VolumeSet {
    volumes: Vec<Arc<Volume>>,
    /// Held while deleting duplicate replicas. Otherwise two cleanup tasks could each delete the
    /// replica that the other keeps.
    dedup_lock: Arc<tokio::sync::Mutex<()>>,
    sampler: Arc<DiskSampler>,
    /// Held from reading the loads of the volumes until the new write counts in one of them.
    /// Otherwise concurrent writes would all see the same shortest queue, and all join it. Never
    /// held during I/O.
    draw_lock: Arc<parking_lot::Mutex<()>>,
    moves: Arc<MoveGuard>,
}

impl VolumeSet {
    /// Creates a set from at least one volume.
    #[must_use]
    pub fn new(volumes: Vec<Arc<Volume>>) -> Self {
        assert!(!volumes.is_empty(), "a node has at least one volume");
        Self {
            volumes,
            dedup_lock: Arc::default(),
            sampler: Arc::default(),
            draw_lock: Arc::default(),
            moves: Arc::default(),
        }
    }

    /// Returns the same volumes, in an order in which a search for a chunk begins with `first`.
    pub(crate) fn starting_with(self: &Arc<Self>, first: Option<&Arc<Volume>>) -> Arc<Self> {
        let Some(first) = first.filter(|first| !Arc::ptr_eq(first, &self.volumes[0])) else {
            return self.clone();
        };
        let mut volumes = self.volumes.clone();
        volumes.sort_by_key(|volume| !Arc::ptr_eq(volume, first));
        Arc::new(Self {
            volumes,
            dedup_lock: self.dedup_lock.clone(),
            sampler: self.sampler.clone(),
            draw_lock: self.draw_lock.clone(),
            moves: self.moves.clone(),
        })
    }

    /// Acquires the lock that serializes the deletion of duplicates, which are replicas of one
    /// chunk on several volumes of this node.
    pub(crate) async fn lock_dedup(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.dedup_lock.lock().await
    }

    /// Returns the guard that coordinates the moves of chunks between these volumes with other
    /// operations.
    pub(crate) fn moves(&self) -> &Arc<MoveGuard> {
        &self.moves
    }

    /// Runs `work` on the volume that stores a chunk. `work` returns `None` if it does not find the
    /// chunk there. The chunk may then have just been moved to another volume, so it is located
    /// again and `work` is repeated on the new volume.
    pub(crate) fn with_holder<T>(
        &self,
        id: ChunkId,
        work: impl Fn(&Arc<Volume>) -> Result<Option<T>, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        let mut previous: Option<&Arc<Volume>> = None;
        while let Some(volume) = self.locate(id)?
            && previous.is_none_or(|previous| !Arc::ptr_eq(previous, volume))
        {
            if let Some(result) = work(volume)? {
                return Ok(Some(result));
            }
            previous = Some(volume);
        }
        Ok(None)
    }

    /// Iterates over all volumes, including offline ones.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes.iter()
    }

    fn online(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.volumes
            .iter()
            .filter(|volume| volume.offline_reason().is_none())
    }

    /// Returns the online volume if there is exactly one. The caller then need not look up which
    /// volume has a chunk.
    pub(crate) fn sole_online(&self) -> Option<&Arc<Volume>> {
        let mut online = self.online();
        online.next().filter(|_| online.next().is_none())
    }

    /// Returns whether at least one volume is online.
    #[must_use]
    pub fn any_online(&self) -> bool {
        self.online().next().is_some()
    }

    /// Returns the volume that stores a chunk.
    ///
    /// # Errors
    /// A volume that may store the chunk failed, or all volumes are offline.
    pub fn locate(&self, id: ChunkId) -> Result<Option<&Arc<Volume>>, EngineError> {
        self.moves.look_up(|| {
            self.find_map(id, |volume| {
                Ok(volume
                    .with_engine(|engine| engine.contains(id))?
                    .then_some(volume))
            })
        })
    }

    /// Like [`Self::locate`], but asks only the volumes that may have the chunk and are not
    /// stalled. A write may then create a duplicate, which only costs space.
    fn locate_promptly(&self, id: ChunkId) -> Result<Option<&Arc<Volume>>, EngineError> {
        self.find_map(id, |volume| {
            let is_found = volume.may_contain(id)
                && !volume.is_stalled()
                && volume.with_engine(|engine| engine.contains(id))?;
            Ok(is_found.then_some(volume))
        })
    }

    /// Returns the volume that stores a chunk, or else a stalled one that may store it.
    pub(crate) fn probable_holder(&self, id: ChunkId) -> Option<&Arc<Volume>> {
        let found = self.locate_promptly(id).ok().flatten();
        found.or_else(|| {
            self.search_order(id)
                .into_iter()
                .find(|volume| volume.is_stalled())
        })
    }

    /// See [`VolumeEngine::read_cached`].
    pub fn read_cached(
        &self,
        id: ChunkId,
        buffer: &mut [u8],
        offset: u32,
    ) -> Option<Arc<ChunkInfo>> {
        self.iter()
            .find_map(|volume| volume.read_cached(id, buffer, offset))
    }

    /// Returns the online volumes, beginning with those that may have the chunk.
    fn search_order(&self, id: ChunkId) -> Vec<&Arc<Volume>> {
        let (mut volumes, others): (Vec<_>, Vec<_>) =
            self.online().partition(|volume| volume.may_contain(id));
        volumes.extend(others);
        volumes
    }

    /// Returns the first `Some` result of any online volume, in the search order of chunk `id`.
    /// Fails only if no volume returns `Some` and at least one volume failed.
    fn find_map<'a, T>(
        &'a self,
        id: ChunkId,
        operation: impl Fn(&'a Arc<Volume>) -> Result<Option<T>, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        let mut failure = None;
        let mut any_online = false;
        for volume in self.search_order(id) {
            any_online = true;
            match operation(volume) {
                Ok(Some(found)) => return Ok(Some(found)),
                Ok(None) => {}
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) => Err(error),
            None if any_online => Ok(None),
            None => Err(EngineError::AllVolumesOffline),
        }
    }

    /// Calls [`VolumeEngine::export_file`] on the volume that stores the chunk. Returns `None` for
    /// a hard disk as well, because the process that receives the descriptor would read without
    /// going through the disk's I/O queue.
    pub(crate) fn export_file(
        &self,
        id: ChunkId,
    ) -> Result<Option<(std::fs::File, ChunkInfo)>, EngineError> {
        self.find_chunk(id, |volume| {
            volume.with_engine(|engine| {
                if volume.is_rotating() && engine.contains(id)? {
                    return Ok(None);
                }
                engine.export_file(id)
            })
        })
    }

    /// Like `find_map`, for operations that report a missing chunk as an error.
    fn find_chunk<'a, T>(
        &'a self,
        id: ChunkId,
        operation: impl Fn(&'a Arc<Volume>) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let found = self.moves.look_up(|| {
            self.find_map(id, |volume| match operation(volume) {
                Err(EngineError::Missing(_)) => Ok(None),
                result => result.map(Some),
            })
        });
        found?.ok_or(EngineError::Missing(id))
    }

    /// Runs an operation on all online volumes in parallel, because each may have to seek. A caller
    /// blocked on a hung disk receives an error as soon as that volume goes offline.
    async fn run_on_all<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&VolumeEngine) -> Result<T, EngineError> + Clone + Send + 'static,
    ) -> Result<Vec<T>, EngineError> {
        let _listing = self.moves.begin_listing().await;
        let mut jobs = Vec::new();
        for volume in self.online() {
            jobs.push(volume.run_in_background(operation.clone()));
        }
        try_join_all(jobs).await
    }

    /// Returns how many chunks each volume lists for a page of `limit` chunks. The volume of a
    /// chunk does not depend on its id, so on volumes with similar numbers of chunks, equal shares
    /// cover about the same range of ids.
    fn page_share(&self, limit: usize) -> usize {
        limit.div_ceil(self.online().count().max(1))
    }

    /// Returns about `limit` chunk ids above `after`, in order, and whether the listing is
    /// complete. An id appears once per volume that stores it. Opens no chunk file.
    ///
    /// # Errors
    /// A volume failed.
    pub async fn ids(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<(Vec<ChunkId>, bool), EngineError> {
        let limit_per_volume = self.page_share(limit);
        let lists = self
            .run_on_all(move |engine| engine.ids(after, limit_per_volume))
            .await?;
        let end = lists
            .iter()
            .filter(|ids| ids.len() >= limit_per_volume)
            .filter_map(|ids| ids.last())
            .min()
            .copied();
        let mut ids = lists.concat();
        ids.retain(|id| end.is_none_or(|end| *id <= end));
        ids.sort_unstable();
        Ok((ids, end.is_none()))
    }

    /// Like [`Self::list`], but opens no chunk file, so only the ids in the page are valid.
    ///
    /// # Errors
    /// A volume failed.
    pub async fn list_ids_only(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<ChunkPage, EngineError> {
        let limit_per_volume = self.page_share(limit);
        let pages = self.run_on_all(move |engine| engine.list_ids_only(after, limit_per_volume));
        Ok(ChunkPage::merge(pages.await?, limit))
    }

    /// Draws the volume that should get the next chunks, leaving out the volumes in `busy`. Returns
    /// `None` if all suitable volumes are in `busy`. Blocks.
    ///
    /// # Errors
    /// No volume is writable.
    pub(crate) fn draw_except(
        &self,
        busy: &[Arc<Volume>],
    ) -> Result<Option<Arc<Volume>>, EngineError> {
        let mut weighted = weigh(self.available_space());
        if weighted.is_empty() {
            return Err(self.unwritable_error());
        }
        // Waiting for a busy volume is better than using a full or stalled one.
        if weighted.iter().any(|(_, weight)| *weight > 0.0) {
            weighted.retain(|(_, weight)| *weight > 0.0);
        }
        weighted.retain(|(volume, _)| !busy.iter().any(|other| Arc::ptr_eq(other, volume)));
        Ok(self.draw(&weighted).cloned())
    }

    /// Stores small chunks in a segment of the volume `preferred`, with one write and one sync, and
    /// returns an outcome for each. Falls back to the other volumes on failure.
    ///
    /// # Errors
    /// See [`VolumeEngine::pack`].
    pub fn pack(
        &self,
        chunks: &[WholeChunk],
        preferred: Arc<Volume>,
    ) -> Result<Vec<PackOutcome>, EngineError> {
        if let Some(volume) = self.sole_online() {
            return volume.pack(&chunks.iter().collect::<Vec<_>>());
        }
        let mut outcomes = vec![PackOutcome::NeedsFile; chunks.len()];
        let mut new = Vec::with_capacity(chunks.len());
        for (position, chunk) in chunks.iter().enumerate() {
            // Reuse the volume that already has the chunk, to avoid a duplicate replica.
            match self.locate_promptly(chunk.info().id) {
                // The outcome stays `NeedsFile`. The caller's write of the chunk file then reports
                // the error for this chunk alone, rather than for the whole batch.
                Ok(Some(volume)) if volume.is_read_only() => {}
                Ok(Some(volume)) => outcomes[position] = volume.pack(&[chunk])?[0],
                Ok(None) => new.push(position),
                Err(error) => {
                    tracing::debug!(chunk = %chunk.info().id, %error, "cannot check whether a disk has the chunk");
                    new.push(position);
                }
            }
        }
        let batch: Vec<&WholeChunk> = new.iter().map(|position| &chunks[*position]).collect();
        let packed = self.on_best(&Arc::new(preferred.clone().into()), |volume, pending| {
            // The I/O job that runs this code already counts as load of the volume, so do not count
            // the write twice.
            drop(pending);
            volume.pack(&batch)
        });
        // The leader promises the free space of the whole node, so a batch that fits on no single
        // volume must be spread over several.
        if matches!(packed, Err(EngineError::NoSpace { .. })) && batch.len() > 1 {
            let (head, tail) = chunks.split_at(chunks.len() / 2);
            let mut outcomes = self.pack(head, preferred.clone())?;
            outcomes.extend(self.pack(tail, preferred)?);
            return Ok(outcomes);
        }
        for (position, outcome) in new.into_iter().zip(packed?) {
            outcomes[position] = outcome;
        }
        Ok(outcomes)
    }

    /// Starts writing a chunk file, on the same volume as other writes that share `placement`.
    pub(crate) fn begin(
        &self,
        placement: &SharedPlacement,
        info: ChunkInfo,
        class: SpaceClass,
    ) -> Result<ChunkWriter, EngineError> {
        // Reuse the volume that already has the chunk, to avoid a duplicate replica.
        match self.locate_promptly(info.id) {
            Ok(Some(volume)) => return volume.begin(info, class),
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(chunk = %info.id, %error, "cannot check whether a disk has the chunk");
            }
        }
        self.on_best(placement, |volume, pending| {
            volume.begin_announced(pending, info.clone(), class)
        })
    }

    /// Returns the writable volumes with their available bytes, which are 0 if a volume is stalled
    /// or failing. Blocks.
    fn available_space(&self) -> Vec<(&Arc<Volume>, u64)> {
        let writable = self.iter().filter(|volume| volume.is_writable());
        writable
            .map(|volume| (volume, available_bytes(volume)))
            .collect()
    }

    /// Draws one of the `weighted` volumes. If all have the weight 0, still returns a volume,
    /// preferably one that is not stalled. Some writes may use the space that a full volume keeps
    /// in reserve, and any other write gets the proper error from that volume.
    fn draw<'a>(&self, weighted: &[(&'a Arc<Volume>, f64)]) -> Option<&'a Arc<Volume>> {
        let weights: Vec<f64> = weighted.iter().map(|(_, weight)| *weight).collect();
        let drawn = match self.sampler.draw(&weights) {
            Some(at) => weighted.get(at),
            None => weighted
                .iter()
                .min_by_key(|(volume, _)| volume.is_stalled()),
        };
        drawn.map(|(volume, _)| *volume)
    }

    /// Returns the reason that no volume is writable.
    fn unwritable_error(&self) -> EngineError {
        let mut online = self.online();
        let read_only = online.find_map(|volume| volume.check_not_read_only().err());
        read_only.unwrap_or(EngineError::AllVolumesOffline)
    }

    /// Runs `write` on the volume in `placement`, and first draws that volume if no write has
    /// selected it yet. Falls back to the other volumes on failure.
    fn on_best<T>(
        &self,
        placement: &SharedPlacement,
        write: impl Fn(&Arc<Volume>, PendingWrite) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let space = self.available_space();
        let drawing = self.draw_lock.lock();
        let mut ranked = weigh(space);
        let selected = placement.get().or_else(|| {
            let drawn = self.draw(&ranked)?;
            Some(placement.get_or_init(|| Arc::clone(drawn)))
        });
        let mut announced = selected.map(|volume| (volume, volume.announce_write()));
        drop(drawing);
        ranked.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        ranked.sort_by_cached_key(|(volume, _)| {
            let is_selected = selected.is_some_and(|selected| Arc::ptr_eq(selected, volume));
            (volume.is_stalled(), !is_selected)
        });
        let mut failure = None;
        for (volume, _) in ranked {
            let pending = match announced.take() {
                Some((selected, pending)) if Arc::ptr_eq(selected, volume) => pending,
                _ => volume.announce_write(),
            };
            match write(volume, pending) {
                Ok(written) => return Ok(written),
                // Report the error of the preferred volume.
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or_else(|| self.unwritable_error()))
    }

    /// Opens a chunk on the volume that stores it, to read `range`.
    pub(crate) fn open_chunk(
        &self,
        id: ChunkId,
        range: Range<u32>,
    ) -> Result<ChunkReader, EngineError> {
        self.find_chunk(id, |volume| volume.open_chunk(id, range.clone()))
    }

    /// Calls [`VolumeEngine::verify`] on the volume that stores the chunk.
    pub(crate) fn verify(&self, id: ChunkId) -> Result<ChunkInfo, EngineError> {
        self.find_chunk(id, |volume| volume.with_engine(|engine| engine.verify(id)))
    }

    /// Deletes a chunk and returns whether it existed.
    pub(crate) fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        let _lock = self.moves.lock_for_change(id)?;
        let mut existed = false;
        let mut failure = None;
        // The chunk may be on two volumes if one of them failed during concurrent writes, so do not
        // stop at the first. An unreadable directory on one volume must not block deletion on
        // another.
        for volume in self.iter().filter(|volume| volume.may_contain(id)) {
            match volume.delete(id) {
                Ok(found) => existed |= found,
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) if !existed => Err(error),
            _ => Ok(existed),
        }
    }

    /// Calls [`VolumeEngine::persist_deletions`] on the writable volumes.
    pub(crate) async fn persist_deletions(&self) {
        let writable = self.iter().filter(|volume| volume.is_writable());
        let jobs = writable.map(|volume| {
            volume.run_in_background(|engine| {
                engine.persist_deletions();
                Ok(())
            })
        });
        for error in join_all(jobs).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot persist deletions");
        }
    }

    /// Lists one page of a full chunk report.
    ///
    /// # Errors
    /// A volume failed.
    pub async fn list(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<ChunkPage, EngineError> {
        // If all volumes are offline, return an empty list, so that the leader learns of the loss.
        let limit_per_volume = self.page_share(limit);
        let pages = self.run_on_all(move |engine| engine.list(after, limit_per_volume));
        Ok(ChunkPage::merge(pages.await?, limit))
    }

    /// Returns the total space usage.
    ///
    /// # Errors
    /// A volume failed.
    pub fn usage(&self) -> Result<SpaceUsage, EngineError> {
        self.online()
            .try_fold(SpaceUsage::default(), |sum, volume| {
                let mut usage = volume.with_engine(VolumeEngine::usage)?;
                // Leave a read-only volume out of the capacity and the usage. Reporting it as full
                // would make the leader evict files from the trash, although a read-only volume
                // cannot delete their chunks.
                if volume.is_read_only() {
                    usage = SpaceUsage {
                        chunks: usage.chunks,
                        ..SpaceUsage::default()
                    };
                }
                Ok(SpaceUsage {
                    capacity_bytes: sum.capacity_bytes + usage.capacity_bytes,
                    used_bytes: sum.used_bytes + usage.used_bytes,
                    available_bytes: sum.available_bytes + usage.available_bytes,
                    chunks: sum.chunks + usage.chunks,
                })
            })
    }
}

/// Returns the bytes that a volume has for new chunks, or 0 if it is stalled or failing. Blocks.
fn available_bytes(volume: &Volume) -> u64 {
    // An error can be ignored here, because `with_engine` has counted it against the volume's
    // health.
    let usage = (!volume.is_stalled()).then(|| volume.with_engine(VolumeEngine::usage));
    usage
        .and_then(Result::ok)
        .map_or(0, |usage| usage.available_bytes)
}

/// Replaces the available bytes of each volume by its weight for a new chunk. Never blocks.
fn weigh(space: Vec<(&Arc<Volume>, u64)>) -> Vec<(&Arc<Volume>, f64)> {
    let candidates: Vec<_> = space
        .iter()
        .map(|(volume, bytes)| candidate(volume, *bytes))
        .collect();
    let volumes = space.into_iter().map(|(volume, _)| volume);
    volumes.zip(choice::weights(&candidates)).collect()
}

fn candidate(volume: &Volume, available_bytes: u64) -> DiskCandidate {
    let classes = IO_CLASSES.into_iter();
    let foreground = classes.filter(|class| *class != IoClass::Background);
    let queued: usize = foreground.map(|class| volume.queue().len(class)).sum();
    DiskCandidate {
        available_bytes,
        // A write enters the I/O queue only when its data has arrived. If only the queue counted,
        // all uploads that begin before then would see the same short queue and choose the same
        // volume.
        jobs: queued + volume.open_writers(),
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use dfs_types::UploadId;
    use parking_lot::{Condvar, Mutex};
    use proptest::prelude::*;

    use super::*;
    use crate::engine::{ChunkEntry, VolumeLimits, WriteOutcome};
    use crate::volume::node_dirs::NodeDirs;

    fn page(ids: &BTreeSet<u8>, after: Option<u8>, limit: usize) -> ChunkPage {
        let entry = |n: &u8| ChunkEntry {
            id: ChunkId([*n; ChunkId::LEN]),
            upload_id: UploadId([0; 16]),
            length: 1,
        };
        let rest: Vec<_> = ids
            .iter()
            .filter(|n| after.is_none_or(|after| **n > after))
            .map(entry)
            .collect();
        ChunkPage {
            last: rest.len() <= limit,
            chunks: rest.into_iter().take(limit).collect(),
            damaged: vec![],
        }
    }

    proptest! {
            #[test]
            fn merged_pages_list_every_chunk_once(
                volumes in proptest::collection::vec(proptest::collection::btree_set(any::<u8>(), 0..40), 1..4),
                limit in 1..12usize,
            ) {
                let mut after = None;
    let mut seen = Vec::new();
                for round in 0.. {
                    prop_assert!(round < 200, "ends");
                    let merged = ChunkPage::merge(volumes.iter().map(|ids| page(ids, after, limit)).collect(), limit);
                    prop_assert!(merged.last || !merged.chunks.is_empty());
                    seen.extend(merged.chunks.iter().map(|entry| entry.id.0[0]));
                    after = merged.chunks.last().map(|entry| entry.id.0[0]).or(after);
                    if merged.last {
                        break;
                    }
                }
                let all: BTreeSet<u8> = volumes.iter().flatten().copied().collect();
                prop_assert_eq!(seen, all.into_iter().collect::<Vec<_>>());
            }
        }

    fn two_volumes(dir: &std::path::Path) -> VolumeSet {
        two_volumes_of(dir, None)
    }

    fn two_volumes_of(dir: &std::path::Path, capacity: Option<u64>) -> VolumeSet {
        let dirs = NodeDirs::open(&["one", "two"].map(|name| dir.join(name)), "storage-1")
            .expect("opens")
            .dirs;
        let open = |(path, dir)| {
            Arc::new(Volume::open(
                path,
                dir,
                VolumeLimits {
                    capacity,
                    share: 2,
                    ..VolumeLimits::default()
                },
                None,
                crate::test_support::PROBE_INTERVAL,
            ))
        };
        VolumeSet::new(dirs.into_iter().map(open).collect())
    }

    #[test]
    fn batch_that_fits_on_no_single_volume_is_spread() {
        let dir = tempfile::tempdir().expect("tmp");
        let volumes = two_volumes_of(dir.path(), Some(240 << 10));
        let data = bytes::Bytes::from(vec![7; 64 << 10]);
        let chunks = [1, 2, 3, 4].map(|n| {
            let info = crate::test_support::chunk_info(ChunkId([n; ChunkId::LEN]), &data);
            WholeChunk::new(info, data.clone()).expect("valid")
        });
        let outcomes = volumes.pack(&chunks, volumes.volumes[0].clone());
        let created = PackOutcome::Packed(WriteOutcome::Created);
        assert_eq!(outcomes.expect("fits on both"), [created; 4]);
    }

    #[test]
    fn unreadable_directory_does_not_block_deletion_on_other_volume() {
        let dir = tempfile::tempdir().expect("tmp");
        let volumes = two_volumes(dir.path());
        let info = crate::test_support::chunk_info(ChunkId([7; ChunkId::LEN]), b"x");
        for (bad, good) in [(0, 1), (1, 0)] {
            let volumes: Vec<_> = volumes.iter().collect();
            let obstacle = volumes[bad].path().join("chunks/07");
            std::fs::write(&obstacle, "not a directory").expect("writes");
            let mut writer = volumes[good]
                .begin(info.clone(), SpaceClass::Regular)
                .expect("begins");
            writer
                .append(&[bytes::Bytes::from_static(b"x")])
                .expect("appends");
            writer
                .complete()
                .expect("writes")
                .commit()
                .expect("commits");
            let both = VolumeSet::new(volumes.into_iter().cloned().collect());
            assert!(both.delete(info.id).expect("deleted"));
            both.delete(info.id)
                .expect_err("the unreadable directory may contain another replica");
            std::fs::remove_file(&obstacle).expect("removes");
            std::fs::remove_dir_all(both.iter().nth(good).expect("two").path().join("chunks/07"))
                .expect("removes");
        }
    }

    fn write_file_chunk(volumes: &VolumeSet, id: ChunkId) -> Result<(), EngineError> {
        let mut writer = volumes.begin(
            &SharedPlacement::default(),
            crate::test_support::chunk_info(id, b"x"),
            SpaceClass::Regular,
        )?;
        writer.append(&[bytes::Bytes::from_static(b"x")])?;
        writer.complete()?.commit().map(drop)
    }

    fn small_chunk(id: ChunkId) -> WholeChunk {
        WholeChunk::new(
            crate::test_support::chunk_info(id, b"x"),
            bytes::Bytes::from_static(b"x"),
        )
        .expect("valid")
    }

    fn load_filters(volumes: &VolumeSet) {
        for volume in volumes.iter() {
            volume
                .with_engine(VolumeEngine::load_filter)
                .expect("loads");
        }
    }

    #[test]
    fn reads_writes_and_deletions_touch_only_the_volume_of_the_chunk() {
        let dir = tempfile::tempdir().expect("tmp");
        let volumes = two_volumes(dir.path());
        let [other, holder] = [0, 1].map(|at| volumes.volumes[at].clone());
        let only_holder = VolumeSet::new(vec![holder.clone()]);
        let ids = [1, 2, 3, 4].map(|n| ChunkId([n; ChunkId::LEN]));
        // Two chunks precede the load, and two follow it.
        for pair in ids.chunks(2) {
            write_file_chunk(&only_holder, pair[0]).expect("written");
            holder.pack(&[&small_chunk(pair[1])]).expect("packed");
            load_filters(&volumes);
        }
        for id in ids {
            // A search of the other volume would find this file, and take it for the chunk.
            let leaf = format!("chunks/{:02x}/00", id.0[0]);
            let decoy = other.path().join(&leaf).join(format!("{id}.chunk"));
            std::fs::create_dir_all(other.path().join(&leaf)).expect("mkdir");
            std::fs::write(&decoy, "decoy").expect("writes");

            let reader = volumes.probable_holder(id).expect("found");
            assert!(Arc::ptr_eq(reader, &holder));
            let located = volumes.locate(id).expect("looks up").expect("found");
            assert!(Arc::ptr_eq(located, &holder));
            let info = crate::test_support::chunk_info(id, b"x");
            let writer = volumes.begin(&SharedPlacement::default(), info, SpaceClass::Regular);
            assert!(Arc::ptr_eq(writer.expect("begins").volume(), &holder));
            assert!(volumes.delete(id).expect("deleted"));
            assert!(!holder.may_contain(id) && decoy.exists());
        }
    }

    #[tokio::test]
    async fn file_that_was_moved_externally_is_read_at_once_and_deleted_after_a_report() {
        let dir = tempfile::tempdir().expect("tmp");
        let volumes = two_volumes(dir.path());
        load_filters(&volumes);
        let [from, to] = [0, 1].map(|at| volumes.volumes[at].clone());
        let id = ChunkId([1; ChunkId::LEN]);
        write_file_chunk(&VolumeSet::new(vec![from.clone()]), id).expect("written");
        std::fs::rename(from.path().join("chunks/01"), to.path().join("chunks/01")).expect("moves");

        volumes.verify(id).expect("found");
        let page = volumes.list_ids_only(None, 10).await.expect("lists");
        assert_eq!(page.chunks.len(), 1);
        assert!(volumes.delete(id).expect("deleted"));
        assert!(volumes.locate(id).expect("looks up").is_none());
    }

    #[test]
    fn write_counts_against_its_volume_before_its_file_exists() {
        let dir = tempfile::tempdir().expect("tmp");
        let volumes = two_volumes(dir.path());
        let jobs = volumes.on_best(&SharedPlacement::default(), |volume, _pending| {
            Ok(candidate(volume, 1).jobs)
        });
        assert_eq!(jobs.expect("a volume is writable"), 1);
        assert!(volumes.iter().all(|volume| candidate(volume, 1).jobs == 0));
    }

    #[test]
    fn queued_write_counts_only_as_its_job() {
        let dir = tempfile::tempdir().expect("tmp");
        let volumes = two_volumes(dir.path());
        let info = crate::test_support::chunk_info(ChunkId([1; ChunkId::LEN]), b"x");
        let writer = volumes.begin(&SharedPlacement::default(), info, SpaceClass::Regular);
        let mut writer = writer.expect("begins");
        assert_eq!(writer.volume().open_writers(), 1);
        writer.mark_queued();
        assert_eq!(writer.volume().open_writers(), 0);
    }

    fn fail_with_erofs(volume: &Volume) {
        let source = std::io::Error::from_raw_os_error(libc::EROFS);
        volume
            .with_engine(|_| Err::<(), _>(EngineError::io("write", volume.path(), source)))
            .expect_err("the error is passed on");
    }

    #[tokio::test]
    async fn read_only_volume_serves_reads_and_rejects_changes() {
        let dir = tempfile::tempdir().expect("tmp");
        let volumes = two_volumes(dir.path());
        let [first, second] = [0, 1].map(|at| volumes.volumes[at].clone());
        let [file, packed, new_file, new_packed, rejected] =
            [1, 2, 3, 4, 5].map(|n| ChunkId([n; ChunkId::LEN]));
        let only_first = VolumeSet::new(vec![first.clone()]);
        write_file_chunk(&only_first, file).expect("written");
        only_first
            .pack(&[small_chunk(packed)], first.clone())
            .expect("packed");
        assert_eq!(first.with_engine(|e| Ok(e.packed_chunks())).ok(), Some(1));

        fail_with_erofs(&first);
        assert!(first.is_read_only() && second.is_writable());
        for id in [file, packed] {
            let error = volumes.delete(id).expect_err("the chunk stays on disk");
            assert!(error.is_read_only(), "{error}");
            volumes.verify(id).expect("still served");
        }

        write_file_chunk(&volumes, new_file).expect("written to the second volume");
        let outcomes = volumes
            .pack(
                &[small_chunk(packed), small_chunk(new_packed)],
                second.clone(),
            )
            .expect("a chunk of the read-only volume does not fail the batch");
        assert!(matches!(
            outcomes[..],
            [PackOutcome::NeedsFile, PackOutcome::Packed(_)]
        ));
        let usage = volumes.usage().expect("usage");
        let writable = second.with_engine(VolumeEngine::usage).expect("usage");
        assert_eq!((usage.chunks, writable.chunks), (4, 2));
        assert_eq!(usage.used_bytes, writable.used_bytes);
        assert!(volumes.delete(new_file).expect("deleted"));

        fail_with_erofs(&second);
        let error = write_file_chunk(&volumes, rejected).expect_err("no volume is writable");
        assert!(error.is_read_only(), "{error}");
        assert_eq!(volumes.usage().expect("usage").capacity_bytes, 0);
        assert_eq!(volumes.list(None, 10).await.expect("lists").chunks.len(), 3);
    }

    #[tokio::test]
    async fn volumes_are_queried_in_parallel() {
        let dir = tempfile::tempdir().expect("tmp");
        let volumes = two_volumes(dir.path());
        let shared = Arc::new((Mutex::new(0), Condvar::new()));
        let overlapped = volumes.run_on_all(move |_| {
            let (started, all) = &*shared;
            let mut started = started.lock();
            *started += 1;
            all.notify_all();
            let waited = all.wait_while_for(
                &mut started,
                |started| *started < 2,
                Duration::from_secs(10),
            );
            Ok(!waited.timed_out())
        });
        assert_eq!(
            overlapped.await.expect("both volumes are online"),
            [true, true]
        );
    }
}
