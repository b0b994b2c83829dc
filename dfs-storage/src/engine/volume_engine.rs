//! Stores the chunks of one volume (one data directory) by combining two stores. The segment store
//! packs small chunks as *records* into shared append-only files, called *segments*. The file store
//! gives every other chunk a *chunk file* of its own.
//!
//! A chunk is normally in only one of the two stores. A write that falls back to a file, for
//! example after a failed lookup, can put it into both, so lookups try the segments first and
//! deletions cover both.

use std::{io, ops::Range, path::Path, sync::Arc};

use dfs_types::{ChunkId, UploadId};

use super::{
    chunk::{
        ChunkEntry, ChunkInfo, ChunkPage, OnUnreadable, VerifyOutcome, WholeChunk, WriteOutcome,
    },
    counters::IoCounters,
    error::EngineError,
    file_store::FileStore,
    filter::ChunkFilter,
    quarantine::{QUARANTINE_DIR, Quarantine, QuarantinedFile},
    segment::{SEGMENTS_DIR, SegmentStore, SegmentTask, format},
    space::{SpaceClass, SpaceTracker, SpaceUsage},
    stored_chunk::StoredChunk,
    writer::ChunkFileWriter,
};

/// Space and memory limits of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VolumeLimits {
    /// Maximum bytes of chunks; `None` for the size of the file system.
    pub capacity: Option<u64>,
    /// Bytes to leave free on the file system; `None` for the smaller of 1 GiB and 1 % of the
    /// capacity.
    pub reserve: Option<u64>,
    /// Number of this node's volumes on the same file system, which share its free space.
    pub share: u64,
}

/// The result of [`VolumeEngine::pack`] for one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PackOutcome {
    /// The chunk is durable in a segment.
    Packed(WriteOutcome),
    /// The chunk must be written as a chunk file: it is too large, or the file exists already.
    NeedsFile,
    /// Different content is stored under the chunk's id.
    Conflict,
}

/// The chunk store of one volume.
#[derive(Debug)]
pub struct VolumeEngine {
    files: Arc<FileStore>,
    segments: SegmentStore,
    filter: Arc<ChunkFilter>,
    space: Arc<SpaceTracker>,
    quarantine: Arc<Quarantine>,
}

impl VolumeEngine {
    /// Opens the store in `dir`: creates missing directories, counts the chunk files if there are
    /// few, and reads the segments that are not in the index file. That is all of them if the file
    /// is missing or corrupt.
    ///
    /// # Errors
    /// A directory cannot be created or read.
    pub fn open(
        dir: &Path,
        limits: VolumeLimits,
        counters: Arc<IoCounters>,
    ) -> Result<Self, EngineError> {
        let space = Arc::new(SpaceTracker::new(
            dir.into(),
            limits.capacity,
            limits.reserve,
            limits.share,
        ));
        let quarantine = Arc::new(Quarantine::open(dir.join(QUARANTINE_DIR))?);
        let filter = Arc::new(ChunkFilter::default());
        // This also syncs the file system, which the segment store requires.
        let files = FileStore::open(
            dir,
            space.clone(),
            filter.clone(),
            quarantine.clone(),
            counters.clone(),
        )?;
        let segments = SegmentStore::open(&dir.join(SEGMENTS_DIR), &space, &quarantine, &counters)?;
        Ok(Self {
            files: Arc::new(files),
            segments,
            filter,
            space,
            quarantine,
        })
    }

    /// Opens the file of a chunk read-only for another process, and verifies its footer. Returns
    /// `None` if the chunk is in a segment.
    ///
    /// # Errors
    /// See [`Self::open_chunk`].
    pub fn export_file(
        &self,
        id: ChunkId,
    ) -> Result<Option<(std::fs::File, ChunkInfo)>, EngineError> {
        match self.segments.open_chunk(id)? {
            Some(_) => Ok(None),
            None => self.files.export_file(id).map(Some),
        }
    }

    /// Stores `chunks` in a segment with one group commit, which shares a write and a sync among
    /// them, and returns an outcome for each. A corrupt record of one of the chunks is quarantined
    /// and replaced.
    ///
    /// # Errors
    /// [`EngineError::NoSpace`] or an I/O error. None of the chunks may be acknowledged then.
    pub fn pack(&self, chunks: &[&WholeChunk]) -> Result<Vec<PackOutcome>, EngineError> {
        let mut outcomes = vec![PackOutcome::NeedsFile; chunks.len()];
        let mut undecided: Vec<usize> = (0..chunks.len()).collect();
        // A second pass handles chunks that occur twice or that another thread has just appended.
        while !undecided.is_empty() {
            let mut new = Vec::new();
            for position in undecided.drain(..) {
                let info = chunks[position].info();
                if let Some(outcome) = self.compare_with_record(info)? {
                    outcomes[position] = outcome;
                } else if format::is_valid_length(info.length)
                    // If this lookup fails, the outcome stays `NeedsFile`. The caller's write of
                    // the chunk file then reports the error for this chunk alone, rather than for
                    // the whole batch.
                    && matches!(self.files.contains(info.id), Ok(false))
                {
                    new.push(position);
                }
            }
            let batch: Vec<&WholeChunk> = new.iter().map(|position| chunks[*position]).collect();
            let appended = self.segments.append_new(&batch);
            // Update the filter before checking the result, because some of the chunks may have
            // been stored even if the append failed.
            for chunk in &batch {
                self.filter.insert(chunk.info().id);
            }
            for (position, is_appended) in new.into_iter().zip(appended?) {
                if is_appended {
                    outcomes[position] = PackOutcome::Packed(WriteOutcome::Created);
                } else {
                    undecided.push(position);
                }
            }
        }
        Ok(outcomes)
    }

    /// Compares a chunk that is being written with its existing record in a segment. Returns `None`
    /// if there is no intact record. A corrupt record is removed from the index, so that the new
    /// chunk can replace it.
    fn compare_with_record(&self, info: &ChunkInfo) -> Result<Option<PackOutcome>, EngineError> {
        match self
            .segments
            .verify_or_quarantine(info.id, OnUnreadable::Quarantine)?
        {
            VerifyOutcome::Intact(existing) if existing == *info => {
                return Ok(Some(PackOutcome::Packed(WriteOutcome::AlreadyExists)));
            }
            VerifyOutcome::Intact(_) => return Ok(Some(PackOutcome::Conflict)),
            VerifyOutcome::Quarantined { reason } => {
                tracing::warn!(chunk = %info.id, reason, "quarantined a corrupt replica to store a new one");
            }
            VerifyOutcome::QuarantineFailed { reason } => {
                tracing::warn!(chunk = %info.id, reason, "deleting a corrupt replica to store a new one");
                self.segments.delete(info.id)?;
            }
            VerifyOutcome::Missing => {}
        }
        Ok(None)
    }

    /// Starts a round of segment maintenance and returns its tasks, without I/O. The policy assumes
    /// about one round per second.
    #[must_use]
    pub fn plan_maintenance(&self) -> Vec<SegmentTask> {
        self.segments.plan_maintenance()
    }

    /// Runs a task from [`Self::plan_maintenance`]. Returns the chunks that a rewrite of a segment
    /// could not copy because they are damaged. The caller must have them verified, because their
    /// segment is kept until they are quarantined.
    ///
    /// # Errors
    /// An I/O error or a full disk. A later round plans the task again.
    pub fn maintain(&self, task: SegmentTask) -> Result<Vec<ChunkId>, EngineError> {
        self.segments.maintain(task)
    }

    /// Seals all segments, so that the next start scans none of them.
    ///
    /// # Errors
    /// An I/O error or a full disk.
    pub fn seal_segments(&self) -> Result<(), EngineError> {
        self.segments.seal_all()
    }

    /// Returns whether the chunk and segment directories are still in place. Also scans some of
    /// them for external changes; see [`Self::take_dirs_removed`].
    ///
    /// # Errors
    /// A directory cannot be read.
    pub fn is_root_unchanged(&self) -> io::Result<bool> {
        if !self.files.is_root_unchanged()? {
            return Ok(false);
        }
        match self.segments.audit() {
            Ok(()) => Ok(true),
            Err(EngineError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(false)
            }
            Err(EngineError::Io { source, .. }) => Err(source),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Returns whether chunk directories or segments were found externally removed, or segments
    /// have returned, since the last call.
    pub fn take_dirs_removed(&self) -> bool {
        self.files.take_dirs_removed() | self.segments.take_external_changes()
    }

    /// Returns why the segment index has become unusable, if it has. Opening the engine again
    /// recovers or rebuilds the index.
    pub fn index_failure(&self) -> Option<&str> {
        self.segments.index_failure()
    }

    /// Returns whether [`Self::count_files`] has work to do, without I/O.
    #[must_use]
    pub fn needs_count(&self) -> bool {
        self.files.needs_count()
    }

    /// Counts some of the chunk files that were there when the engine was opened, or saves the
    /// totals for the next start. Until all are counted, the totals are an estimate.
    ///
    /// # Errors
    /// An I/O error.
    pub fn count_files(&self) -> Result<(), EngineError> {
        self.files.count()
    }

    /// Returns whether a call of [`Self::find_suspect_files`] is due, without I/O.
    pub(crate) fn needs_file_check(&self) -> bool {
        self.files.needs_check()
    }

    /// Continues or starts a pass over the inodes of the chunk files, and returns the chunks whose
    /// files look resized or inaccessible. They may be intact. Calls must not overlap.
    ///
    /// # Errors
    /// An I/O error. The next call repeats the step.
    pub(crate) fn find_suspect_files(&self) -> Result<Vec<ChunkId>, EngineError> {
        self.files.find_suspects()
    }

    /// Verifies the footer of a chunk file. If the footer is valid, marks the file so that
    /// `find_suspect_files` does not return it again unless it changes.
    ///
    /// # Errors
    /// The file is missing, its footer is invalid, or an I/O error occurred.
    pub(crate) fn check_footer(&self, id: ChunkId) -> Result<(), EngineError> {
        self.files.check_footer(id)
    }

    /// Returns `false` if the volume is known not to have the chunk, without I/O. The answer is
    /// wrong for a file that was added externally and has not been listed since.
    #[must_use]
    pub fn may_contain(&self, id: ChunkId) -> bool {
        self.filter.may_contain(id)
    }

    /// Returns whether [`Self::load_filter`] has covered all chunks, without I/O.
    #[must_use]
    pub fn is_filter_loaded(&self) -> bool {
        self.filter.is_loaded()
    }

    /// Loads the next chunk ids into the in-memory filter that [`Self::may_contain`] uses. Calls
    /// must not overlap.
    ///
    /// # Errors
    /// An I/O error.
    pub fn load_filter(&self) -> Result<(), EngineError> {
        self.filter.load_step(|after, limit| self.ids(after, limit))
    }

    /// Returns the number of chunks and the bytes that they occupy, without I/O.
    #[must_use]
    pub fn counts(&self) -> (u64, u64) {
        self.space.counts()
    }

    /// Returns the number of chunks in segments, without I/O.
    #[must_use]
    pub fn packed_chunks(&self) -> u64 {
        self.segments.chunk_count()
    }

    /// Returns at most `limit` chunk ids above `after`, in order. Opens no chunk.
    ///
    /// # Errors
    /// An I/O error.
    pub fn ids(&self, after: Option<ChunkId>, limit: usize) -> Result<Vec<ChunkId>, EngineError> {
        let mut ids = self.files.ids(after, limit)?;
        ids.extend(self.segments.ids(after, limit)?);
        ids.sort_unstable();
        ids.dedup();
        ids.truncate(limit);
        // An administrator may have copied in chunk files, which the filter does not know yet.
        for id in &ids {
            self.filter.insert(*id);
        }
        Ok(ids)
    }

    /// Returns the error that prevents listing the chunk files, if any.
    pub fn unreadable(&self) -> Option<&str> {
        self.files.unreadable()
    }

    /// Returns the number of quarantined replicas and their total bytes.
    #[must_use]
    pub fn quarantine_size(&self) -> (u64, u64) {
        self.quarantine.size()
    }

    /// Lists the quarantined replicas, oldest first.
    ///
    /// # Errors
    /// An I/O error.
    pub fn quarantined(&self) -> Result<Vec<QuarantinedFile>, EngineError> {
        self.quarantine.list()
    }

    /// Opens the quarantined chunk files of `id` whose footers are intact.
    ///
    /// # Errors
    /// The quarantine cannot be listed.
    pub fn open_quarantined(&self, id: ChunkId) -> Result<Vec<StoredChunk>, EngineError> {
        let replicas = self.quarantine.list()?.into_iter();
        let files = replicas.filter(|replica| replica.id == id && replica.record().is_none());
        let opened = files.filter_map(|file| StoredChunk::open_file(file.path(), id).ok());
        Ok(opened.collect())
    }

    /// Deletes a quarantined replica.
    ///
    /// # Errors
    /// An I/O error.
    pub fn remove_quarantined(&self, replica: &QuarantinedFile) -> Result<(), EngineError> {
        self.quarantine.remove(replica)
    }

    /// Verifies a quarantined replica again, and restores it if it is intact. Returns `None` if the
    /// replica is still corrupt or the volume already stores the chunk.
    ///
    /// # Errors
    /// An I/O error.
    pub fn restore(&self, replica: &QuarantinedFile) -> Result<Option<ChunkInfo>, EngineError> {
        if self.contains(replica.id)? {
            return Ok(None);
        }
        let restored = match replica.record() {
            Some(address) => self.segments.restore(replica, address),
            None => self.files.restore(replica),
        };
        if !matches!(restored, Ok(None)) {
            self.filter.insert(replica.id);
        }
        restored
    }

    /// Reads from a chunk file that is open, if that needs no disk I/O. Never blocks. The caller
    /// must check the range against the length in the returned `ChunkInfo`.
    pub fn read_cached(
        &self,
        id: ChunkId,
        buffer: &mut [u8],
        offset: u32,
    ) -> Option<Arc<ChunkInfo>> {
        self.files
            .if_open(id, |chunk| chunk.read_cached(buffer, offset))
    }

    /// Returns whether a chunk file is open and `range` needs no disk I/O. Never blocks.
    pub fn is_cached(&self, id: ChunkId, range: &Range<u32>) -> bool {
        self.files.if_open(id, |chunk| Some(chunk.is_cached(range))) == Some(true)
    }

    /// Returns whether the volume has a replica of this chunk, intact or not.
    ///
    /// # Errors
    /// An I/O error.
    pub fn contains(&self, id: ChunkId) -> Result<bool, EngineError> {
        Ok(self.segments.entry(id)?.is_some() || self.files.contains(id)?)
    }

    /// Returns when the chunk was stored, in nanoseconds since the Unix epoch by the local clock,
    /// or `None` if it does not exist.
    ///
    /// # Errors
    /// An I/O error.
    pub fn stored_ns(&self, id: ChunkId) -> Result<Option<i64>, EngineError> {
        match self.segments.entry(id)? {
            Some(entry) => Ok(Some(entry.stored_ns)),
            None => self.files.stored_ns(id),
        }
    }

    /// Verifies a chunk like [`Self::verify`] and quarantines it if two reads find it
    /// corrupt. `on_unreadable` decides what happens to a replica that cannot be read.
    ///
    /// # Errors
    /// An I/O error.
    pub fn verify_or_quarantine(
        &self,
        id: ChunkId,
        on_unreadable: OnUnreadable,
    ) -> Result<VerifyOutcome, EngineError> {
        match self.segments.verify_or_quarantine(id, on_unreadable)? {
            VerifyOutcome::Missing => self.files.verify_or_quarantine(id, on_unreadable),
            outcome => Ok(outcome),
        }
    }

    /// Starts writing a chunk file, whatever the length, and reserves its space. Small chunks
    /// should go through [`Self::pack`] first.
    ///
    /// # Errors
    /// [`EngineError::NoSpace`] if the chunk does not fit, or an I/O error.
    pub fn begin(
        &self,
        info: ChunkInfo,
        class: SpaceClass,
    ) -> Result<ChunkFileWriter, EngineError> {
        if self.compare_with_record(&info)? == Some(PackOutcome::Conflict) {
            return Err(EngineError::Conflict(info.id));
        }
        ChunkFileWriter::create(self.files.clone(), &self.space, info, class)
    }

    /// Loads `range` of a chunk into the page cache, together with its checksums if that saves a
    /// hard disk a seek. The range may exceed the chunk.
    ///
    /// # Errors
    /// The chunk is missing, or its file cannot be opened.
    pub fn prefetch(&self, id: ChunkId, range: Range<u32>) -> Result<(), EngineError> {
        if self.segments.prefetch(id, &range)? {
            return Ok(());
        }
        self.files.prefetch(id, range)
    }

    /// Opens a chunk for reading.
    ///
    /// # Errors
    /// The chunk is missing, its footer or header is invalid, or an I/O error occurred.
    pub fn open_chunk(&self, id: ChunkId) -> Result<Arc<StoredChunk>, EngineError> {
        match self.segments.open_chunk(id)? {
            Some(packed) => Ok(Arc::new(packed)),
            None => self.files.open_chunk(id),
        }
    }

    /// Reads the whole chunk, bypassing the page cache, and verifies every block and the SHA-256.
    ///
    /// # Errors
    /// The chunk is missing or corrupt, or an I/O error occurred.
    pub fn verify(&self, id: ChunkId) -> Result<ChunkInfo, EngineError> {
        match self.segments.verify(id)? {
            Some(info) => Ok(info),
            None => self.files.verify(id),
        }
    }

    /// Deletes a chunk and returns whether it existed. The deletion is not synced, so a power
    /// failure may undo it. So may a crash before [`Self::persist_deletions`].
    ///
    /// # Errors
    /// An I/O error.
    pub fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        self.filter.remove(id);
        let packed = self.segments.delete(id);
        let deleted = packed.and_then(|was_packed| Ok(was_packed | self.files.delete(id)?));
        // If the deletion has failed, put the chunk back into the filter. Otherwise the next
        // attempt would skip this volume.
        deleted.inspect_err(|_| self.filter.insert(id))
    }

    /// Makes the deletions so far survive a crash of the process, unless the disk is full or fails.
    pub fn persist_deletions(&self) {
        self.segments.persist_deletions();
    }

    /// Lists at most `limit` chunks with ids above `after`, in id order. Memory use is bounded by
    /// `limit` and the size of one directory.
    ///
    /// # Errors
    /// An I/O error.
    pub fn list(&self, after: Option<ChunkId>, limit: usize) -> Result<ChunkPage, EngineError> {
        let pages = vec![
            self.files.list(after, limit)?,
            self.segments.list(after, limit)?,
        ];
        Ok(ChunkPage::merge(pages, limit))
    }

    /// Like [`Self::list`], but opens no chunk file. Only the ids in the page are valid, and they
    /// include files with an invalid footer.
    ///
    /// # Errors
    /// An I/O error.
    pub fn list_ids_only(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<ChunkPage, EngineError> {
        let ids = self.files.ids(after, limit)?;
        let entries = ids.iter().map(|id| ChunkEntry {
            id: *id,
            upload_id: UploadId([0; 16]),
            length: 0,
        });
        let files = ChunkPage {
            chunks: entries.collect(),
            damaged: vec![],
            last: ids.len() < limit,
        };
        let page = ChunkPage::merge(vec![files, self.segments.list(after, limit)?], limit);
        // An administrator may have copied in chunk files, which the filter does not know yet.
        // Every page of a full chunk report is first listed by this function. The filter therefore
        // has each chunk that the leader learns of, and a command to delete the chunk finds this
        // volume.
        for entry in &page.chunks {
            self.filter.insert(entry.id);
        }
        Ok(page)
    }

    /// Returns the current space usage.
    ///
    /// # Errors
    /// `statvfs` failed.
    pub fn usage(&self) -> Result<SpaceUsage, EngineError> {
        self.space.usage()
    }
}
