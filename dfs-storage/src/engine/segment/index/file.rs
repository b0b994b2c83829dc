//! The on-disk part of the segment index: a redb database with the sealed segments of a volume, and
//! the place of each chunk's record in them. Changes collect in memory, and a *checkpoint* writes
//! them to this file in one transaction.
//!
//! ```text
//! records:  chunk id -> segment number u32 | salt u64 | slot u32 | offset u32 | length u32
//!                       | upload id 16 | stored at i64
//! segments: number -> salt u64 | file bytes u64 | records u32 | end of records u32
//!                     | live records u32 | live bytes u32
//! header:   next number u32 | chunks u64 | file bytes u64 | (number u32 | salt u64) ...
//! ```

use std::{
    fs::File,
    io,
    ops::{Bound, RangeInclusive},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use bytes::{Buf as _, BufMut as _};
use dfs_os::atomic_file;
use dfs_redb::{Access, DatabaseError, OpenDatabase};
use dfs_types::{ChunkId, UploadId};
use redb::{ReadOnlyTable, ReadableDatabase as _, ReadableTable as _, TableDefinition};

use super::{IndexedRecord, SegmentSummary, SegmentTotals};
use crate::engine::{
    error::EngineError,
    listing,
    segment::format::{RecordEntry, RecordState, SegmentName, take_array},
};

/// Size of redb's own page cache. It can be small, because the kernel caches the file too.
const CACHE_BYTES: usize = 2 << 20;

type ChunkKey = &'static [u8; ChunkId::LEN];
type RecordRow = [u8; 48];
type SegmentRow = [u8; 32];

const RECORDS: TableDefinition<'static, ChunkKey, &RecordRow> = TableDefinition::new("records");
const SEGMENTS: TableDefinition<'static, u32, &SegmentRow> = TableDefinition::new("segments");
const HEADER: TableDefinition<'static, (), &[u8]> = TableDefinition::new("header");

/// The header of the index file. At startup, it tells which segments the file lacks, which must be
/// read into memory.
#[derive(Debug, Default)]
pub(in crate::engine::segment) struct IndexHeader {
    /// No segment with this or a higher number is in the file.
    pub(in crate::engine::segment) next_number: u32,
    /// The segments with lower numbers that are not in the file either, in order.
    pub(in crate::engine::segment) unsealed: Vec<SegmentName>,
    /// The totals of the segments that are in the file.
    pub(super) totals: SegmentTotals,
}

/// The content of one checkpoint. The removals are applied first.
#[derive(Debug)]
pub(super) struct IndexChanges {
    pub(super) removed_records: Vec<ChunkId>,
    pub(super) removed_segments: Vec<u32>,
    pub(super) records: Vec<IndexedRecord>,
    pub(super) segments: Vec<SegmentSummary>,
    pub(super) header: IndexHeader,
}

/// The index file of a volume, which is created by the first checkpoint.
#[derive(Debug)]
pub(super) struct IndexFile {
    path: PathBuf,
    database: OnceLock<Arc<OpenDatabase>>,
    /// The first error after which redb is unusable.
    failure: OnceLock<String>,
}

impl IndexFile {
    /// Creates the state for an index that has no file yet. If a file exists at `path`, the first
    /// checkpoint replaces it.
    pub(super) fn empty(path: PathBuf) -> Self {
        Self {
            path,
            database: OnceLock::new(),
            failure: OnceLock::new(),
        }
    }

    /// Opens the file, if there is one, and returns its content.
    pub(super) fn open(&self) -> Result<(IndexView, IndexHeader), EngineError> {
        let access = match check_writable(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Default::default()),
            Err(error) if atomic_file::is_read_only(&error) => Access::ReadOnly,
            Ok(()) | Err(_) => Access::ReadWrite,
        };
        let database = OpenDatabase::open(&self.path, access, CACHE_BYTES)
            .map_err(|error| self.fail(error))?;
        let database = self.database.get_or_init(|| Arc::new(database));
        let opened = IndexView::open(database);
        let (view, header) = opened.map_err(|error| self.fail(database.pages().error(error)))?;
        // Check every page now, while a failure still makes the caller rebuild the index in memory.
        // Damage that is found later takes the volume offline, and a read-only file cannot be
        // removed, so the same would happen after every reopening.
        if access == Access::ReadOnly {
            view.read_all().map_err(|error| self.fail(error))?;
        }
        Ok((view, header))
    }

    /// Commits `changes` and returns the new content, which is durable only after [`Self::flush`].
    /// `changes` is called only if the file can be written. Calls must not overlap.
    pub(super) fn commit(
        &self,
        changes: impl FnOnce() -> IndexChanges,
    ) -> Result<IndexView, EngineError> {
        let database = self.writable_database()?;
        self.flush()?;
        let changes = changes();
        database
            .commit(|transaction| write_changes(transaction, &changes))
            .map_err(|error| self.fail(error))?;
        let opened = IndexView::open(database);
        let (view, _) = opened.map_err(|error| self.fail(database.pages().error(error)))?;
        Ok(view)
    }

    /// Writes the pages that are being kept in memory because the disk was full when redb wrote
    /// them.
    pub(super) fn flush(&self) -> Result<(), EngineError> {
        let Some(database) = self.database.get() else {
            return Ok(());
        };
        let flushed = database.pages().flush_deferred();
        flushed.map_err(|error| self.fail(error))
    }

    fn writable_database(&self) -> Result<&Arc<OpenDatabase>, EngineError> {
        let Some(database) = self.database.get() else {
            // Remove any previous file first, so that a crash cannot leave a mix of old and new
            // pages.
            atomic_file::remove_file(&self.path)
                .map_err(|error| EngineError::io("remove", &self.path, error))?;
            let created = OpenDatabase::create(&self.path, CACHE_BYTES).map_err(|error| {
                let source = match error {
                    DatabaseError::DiskFull { .. } => io::ErrorKind::StorageFull.into(),
                    DatabaseError::Io { source, .. } => source,
                    error => io::Error::other(error),
                };
                EngineError::io("create", &self.path, source)
            })?;
            return Ok(self.database.get_or_init(|| Arc::new(created)));
        };
        // Check for a read-only file system before redb writes. After a rejected write, redb would
        // also fail lookups, which a read-only volume must still serve.
        match check_writable(&self.path) {
            Err(error) if atomic_file::is_read_only(&error) => {
                Err(EngineError::io("write", &self.path, error))
            }
            Ok(()) | Err(_) => Ok(database),
        }
    }

    /// Converts a database error into an engine error. Unless the disk is merely full, also marks
    /// the index as unusable until the volume is opened again. A damaged file is removed, so that
    /// the index is rebuilt at that time.
    pub(super) fn fail(&self, error: DatabaseError) -> EngineError {
        if let DatabaseError::DiskFull { .. } = error {
            return EngineError::io("write", &self.path, io::ErrorKind::StorageFull.into());
        }
        let cause = self.failure.get_or_init(|| {
            tracing::warn!(%error, "cannot use a segment index; it will be opened again or rebuilt");
            if !matches!(error, DatabaseError::Io { .. })
                && let Err(error) = atomic_file::remove_file(&self.path)
            {
                tracing::warn!(path = %self.path.display(), %error, "cannot remove a segment index");
            }
            error.to_string()
        });
        EngineError::IndexFailed {
            cause: cause.clone(),
        }
    }

    /// Returns why the file has become unusable, if it has.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }
}

fn check_writable(path: &Path) -> io::Result<()> {
    File::options().write(true).open(path).map(drop)
}

/// The content of the index file as of one checkpoint; empty by default. Cloning is cheap.
#[derive(Clone, Default)]
pub(super) struct IndexView(Option<Arc<OpenTables>>);

struct OpenTables {
    records: ReadOnlyTable<ChunkKey, &'static RecordRow>,
    segments: ReadOnlyTable<u32, &'static SegmentRow>,
    /// Declared last, so that the transaction ends before the database is closed.
    database: Arc<OpenDatabase>,
}

impl IndexView {
    fn open(database: &Arc<OpenDatabase>) -> Result<(Self, IndexHeader), redb::Error> {
        let transaction = database.redb().begin_read()?;
        let header_table = transaction.open_table(HEADER)?;
        let header = header_table.get(())?;
        let header = header.and_then(|header| decode_header(header.value()));
        let header = header.ok_or_else(|| redb::Error::Corrupted("invalid header".into()))?;
        let tables = OpenTables {
            records: transaction.open_table(RECORDS)?,
            segments: transaction.open_table(SEGMENTS)?,
            database: database.clone(),
        };
        Ok((Self(Some(Arc::new(tables))), header))
    }

    /// Returns whether both views are of the same checkpoint.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    fn read<T: Default>(
        &self,
        read: impl FnOnce(&OpenTables) -> Result<T, redb::StorageError>,
    ) -> Result<T, DatabaseError> {
        let Some(tables) = &self.0 else {
            return Ok(T::default());
        };
        read(tables).map_err(|error| tables.database.pages().error(error.into()))
    }

    /// Reads every page.
    fn read_all(&self) -> Result<(), DatabaseError> {
        self.read(|tables| {
            tables.records.iter()?.try_for_each(|row| {
                listing::record_scan_progress();
                row.map(drop)
            })?;
            tables.segments.iter()?.try_for_each(|row| row.map(drop))
        })
    }

    pub(super) fn record(&self, id: ChunkId) -> Result<Option<IndexedRecord>, DatabaseError> {
        self.read(|tables| {
            let row = tables.records.get(&id.0)?;
            Ok(row.map(|row| decode_record(id, row.value())))
        })
    }

    /// Returns at most `limit` records with ids above `after`, in id order.
    pub(super) fn records_after(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<Vec<IndexedRecord>, DatabaseError> {
        self.read(|tables| {
            let start = after
                .as_ref()
                .map_or(Bound::Unbounded, |id| Bound::Excluded(&id.0));
            let rows = tables.records.range((start, Bound::Unbounded))?;
            rows.take(limit)
                .map(|row| row.map(|(id, row)| decode_record(ChunkId(*id.value()), row.value())))
                .collect()
        })
    }

    /// Returns at most `limit` segments with the given numbers, in order.
    pub(super) fn segments(
        &self,
        numbers: RangeInclusive<u32>,
        limit: usize,
    ) -> Result<Vec<SegmentSummary>, DatabaseError> {
        self.read(|tables| {
            let rows = tables.segments.range(numbers)?;
            rows.take(limit)
                .map(|row| row.map(|(number, row)| decode_segment(number.value(), row.value())))
                .collect()
        })
    }
}

impl std::fmt::Debug for IndexView {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("IndexView").finish_non_exhaustive()
    }
}

fn write_changes(
    transaction: &redb::WriteTransaction,
    changes: &IndexChanges,
) -> Result<(), redb::Error> {
    let mut records = transaction.open_table(RECORDS)?;
    for id in &changes.removed_records {
        records.remove(&id.0)?;
    }
    for record in &changes.records {
        records.insert(&record.entry.id.0, &encode_record(record))?;
    }
    let mut segments = transaction.open_table(SEGMENTS)?;
    for number in &changes.removed_segments {
        segments.remove(number)?;
    }
    for segment in &changes.segments {
        segments.insert(segment.name.number, &encode_segment(segment))?;
    }
    let header = encode_header(&changes.header);
    transaction.open_table(HEADER)?.insert((), &header[..])?;
    Ok(())
}

fn encode_record(record: &IndexedRecord) -> RecordRow {
    let mut row = [0; size_of::<RecordRow>()];
    let mut fields = &mut row[..];
    fields.put_u32_le(record.segment.number);
    fields.put_u64_le(record.segment.salt);
    fields.put_u32_le(record.slot);
    fields.put_u32_le(record.entry.offset);
    fields.put_u32_le(record.entry.length);
    fields.put_slice(record.entry.upload_id.as_bytes());
    fields.put_i64_le(record.entry.stored_ns);
    row
}

fn decode_record(id: ChunkId, row: &RecordRow) -> IndexedRecord {
    let mut fields = &row[..];
    IndexedRecord {
        segment: SegmentName {
            number: fields.get_u32_le(),
            salt: fields.get_u64_le(),
        },
        slot: fields.get_u32_le(),
        entry: RecordEntry {
            id,
            offset: fields.get_u32_le(),
            length: fields.get_u32_le(),
            upload_id: UploadId(take_array(&mut fields)),
            stored_ns: fields.get_i64_le(),
            state: RecordState::Live,
        },
    }
}

fn encode_segment(segment: &SegmentSummary) -> SegmentRow {
    let mut row = [0; size_of::<SegmentRow>()];
    let mut fields = &mut row[..];
    fields.put_u64_le(segment.name.salt);
    fields.put_u64_le(segment.file_bytes);
    fields.put_u32_le(segment.records);
    fields.put_u32_le(segment.records_end);
    fields.put_u32_le(segment.live_records);
    fields.put_u32_le(segment.live_bytes);
    row
}

fn decode_segment(number: u32, row: &SegmentRow) -> SegmentSummary {
    let mut fields = &row[..];
    SegmentSummary {
        name: SegmentName {
            number,
            salt: fields.get_u64_le(),
        },
        file_bytes: fields.get_u64_le(),
        records: fields.get_u32_le(),
        records_end: fields.get_u32_le(),
        live_records: fields.get_u32_le(),
        live_bytes: fields.get_u32_le(),
    }
}

fn encode_header(header: &IndexHeader) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.put_u32_le(header.next_number);
    bytes.put_u64_le(header.totals.chunks);
    bytes.put_u64_le(header.totals.file_bytes);
    for name in &header.unsealed {
        bytes.put_u32_le(name.number);
        bytes.put_u64_le(name.salt);
    }
    bytes
}

fn decode_header(mut fields: &[u8]) -> Option<IndexHeader> {
    let mut header = IndexHeader {
        next_number: fields.try_get_u32_le().ok()?,
        totals: SegmentTotals {
            chunks: fields.try_get_u64_le().ok()?,
            file_bytes: fields.try_get_u64_le().ok()?,
        },
        unsealed: Vec::new(),
    };
    while !fields.is_empty() {
        header.unsealed.push(SegmentName {
            number: fields.try_get_u32_le().ok()?,
            salt: fields.try_get_u64_le().ok()?,
        });
    }
    Some(header)
}
