//! Appends records to the active segment. A segment is an append-only file of small chunks, each
//! stored as one record, and the active one receives all new records of its volume.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};

use super::{
    format::{self, SEGMENT_BYTES, SEGMENT_RECORDS, SegmentName},
    read::{RecordContent, SegmentContents, SegmentState, check_exists},
};
use crate::engine::{
    chunk::PAGE_BYTES,
    counters::IoCounters,
    error::EngineError,
    space::{PREALLOCATION_MAX, Reservation, SpaceClass, SpaceTracker},
};

/// Size of the largest batch of records that is followed by preallocated zeros (see
/// `ActiveSegment::reserve`). Preallocated bytes are written twice, first as zeros and then as
/// data. For larger batches, that costs more than the commit of the file system's journal that it
/// saves.
const PREALLOCATING_BATCH_MAX: u64 = 64 << 10;

/// Which space an append may use.
#[derive(Clone, Copy, Debug)]
pub(super) enum SpacePolicy {
    /// Only the available space. New chunks use this policy.
    Available,
    /// Also the space that the volume keeps in reserve. Rewrites of segments use this policy,
    /// because they free more space than they take, and so do restores from quarantine.
    IncludeReserve,
}

/// The segment that receives new records.
#[derive(Debug)]
pub(super) struct ActiveSegment {
    name: SegmentName,
    path: PathBuf,
    file: File,
    /// End of the durable records.
    end: u32,
    records: usize,
    file_bytes: u64,
}

impl ActiveSegment {
    /// Durably creates an empty segment in `dir`.
    pub(super) fn create(
        dir: &Path,
        number: u32,
        counters: &IoCounters,
    ) -> Result<Self, EngineError> {
        // Every record starts with the salt. Setting the low bit makes the first byte of a record
        // nonzero, so that a scan for records can skip the preallocated zeros.
        let salt = rand::random::<u64>() | 1;
        let name = SegmentName { number, salt };
        let path = name.path(dir);
        let group = path.parent().expect("a segment is in a group").to_owned();
        create_group(&group, counters).map_err(|error| EngineError::io("create", &group, error))?;
        let file = File::options()
            .write(true)
            .create_new(true)
            .open(&path)
            .map_err(|error| EngineError::io("create", &path, error))?;
        let segment = Self {
            name,
            path,
            file,
            end: 0,
            records: 0,
            file_bytes: 0,
        };
        failpoint::hit(Failpoint::SegmentCreated);
        counters.record_metadata_sync();
        match atomic_file::sync_dir(&group) {
            Ok(()) => Ok(segment),
            Err(error) => {
                segment.discard_unsynced();
                Err(EngineError::io("sync", group, error))
            }
        }
    }

    pub(super) fn name(&self) -> SegmentName {
        self.name
    }

    /// Returns whether the segment has room for `records` more records, of `bytes` in total.
    pub(super) fn has_room(&self, records: usize, bytes: u32) -> bool {
        self.records + records <= SEGMENT_RECORDS && self.end + bytes <= SEGMENT_BYTES
    }

    /// Returns the size of the file after an append of `bytes`, and reserves the growth.
    ///
    /// The file grows in steps that are preallocated by writing zeros. Records that overwrite those
    /// zeros change no file system metadata, so their `fdatasync` needs no journal commit. With
    /// `fallocate`, each sync would still have to record that more of the extent has been written.
    pub(super) fn reserve(
        active: Option<&Self>,
        bytes: u32,
        space: &Arc<SpaceTracker>,
        policy: SpacePolicy,
    ) -> Result<(u64, Option<Reservation>), EngineError> {
        let file_bytes = active.map_or(0, |active| active.file_bytes);
        let end = u64::from(active.map_or(0, |active| active.end) + bytes);
        if end <= file_bytes || matches!(policy, SpacePolicy::IncludeReserve) {
            return Ok((end.max(file_bytes), None));
        }
        if u64::from(bytes) <= PREALLOCATING_BATCH_MAX {
            let preallocated = (end + (end / 4).min(PREALLOCATION_MAX - PAGE_BYTES))
                .next_multiple_of(PAGE_BYTES)
                .min(SEGMENT_BYTES.into());
            match space.reserve(preallocated - file_bytes, SpaceClass::Regular) {
                Ok(reservation) => return Ok((preallocated, Some(reservation))),
                Err(EngineError::NoSpace { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok((
            end,
            Some(space.reserve(end - file_bytes, SpaceClass::Regular)?),
        ))
    }

    /// Returns the bytes of zeros that follow the records.
    pub(super) fn preallocated_bytes(&self) -> u64 {
        self.file_bytes - u64::from(self.end)
    }

    /// Appends `records` with one write and one `fdatasync`, and extends the file to `file_bytes`.
    ///
    /// After an error, the state of the file's tail is unknown. The caller must then call
    /// [`Self::discard_unsynced`].
    pub(super) fn append(
        &mut self,
        records: &[RecordContent],
        file_bytes: u64,
        counters: &IoCounters,
    ) -> Result<SegmentContents, EngineError> {
        let offset = u64::from(self.end);
        let mut batch = Vec::new();
        let entries = records
            .iter()
            .map(|record| {
                format::encode_record(
                    &mut batch,
                    self.name.salt,
                    self.end,
                    record.chunk.info(),
                    record.stored_ns,
                    record.chunk.data(),
                )
            })
            .collect();
        let end = self.end + batch.len() as u32;
        if file_bytes > self.file_bytes {
            batch.resize((file_bytes - offset) as usize, 0);
        }
        counters.record_write(offset, batch.len() as u64);
        self.file
            .write_all_at(&batch, offset)
            .map_err(|error| EngineError::io("write", &self.path, error))?;
        failpoint::hit(Failpoint::SegmentWritten);
        counters.record_data_sync();
        self.file
            .sync_data()
            .map_err(|error| EngineError::io("sync", &self.path, error))?;
        // Writes through the descriptor also succeed after the file was removed externally.
        check_exists(&self.path).map_err(|error| EngineError::io("find", &self.path, error))?;
        self.end = end;
        self.records += records.len();
        self.file_bytes = file_bytes;
        Ok(SegmentContents {
            records: entries,
            state: SegmentState::Active,
            file_bytes: end.into(),
        })
    }

    /// Cuts off everything after the durable records, and removes the file if there are none.
    ///
    /// If this cleanup fails too, the next start may find records that were never acknowledged. It
    /// verifies them, and treats the intact ones as ordinary replicas.
    pub(super) fn discard_unsynced(self) {
        let discarded = match self.end {
            0 => fs::remove_file(&self.path),
            end => self.file.set_len(end.into()),
        };
        if let Err(error) = discarded {
            tracing::warn!(path = %self.path.display(), %error, "cannot discard a failed write to a segment");
        }
    }
}

/// Durably creates the directory of a group of segments, unless it exists. Never creates the parent
/// directory: if that is missing, the disk was unmounted, and segments would be written to the
/// wrong file system.
fn create_group(group: &Path, counters: &IoCounters) -> io::Result<()> {
    match fs::create_dir(group) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        created => created?,
    }
    // Sync even if the directory existed, because an earlier attempt may have created it and then
    // failed to sync.
    counters.record_metadata_sync();
    atomic_file::sync_parent(group)
}
