//! The storage backend of redb. It adds page checksums, defers writes while the disk is full, and
//! *latches* the first fault: the fault is recorded, and no later write reaches the file.
//!
//! ```text
//! superblock │ checksums │ pages 1 to 1024 │ checksums │ pages 1025 to 2048 │ ...
//! ```
//!
//! # Checksums
//!
//! redb verifies its own checksums only during a repair, and may panic on a damaged page. Every
//! page therefore has a CRC32C of its number and content, which each read verifies.
//!
//! A page and its checksum are separate writes, so a power failure can leave them inconsistent.
//! That is harmless: redb writes only pages that the last durable commit does not reference, and it
//! syncs them before it writes the header that references them (two-phase commit). redb never reads
//! a page that it has not written, so a hole counts as corruption instead of reading as zeros.
//!
//! Page 0 is redb's header, which is overwritten in place. It is embedded in the superblock,
//! which has its own checksum and fits in one sector, the unit that a disk writes atomically.
//!
//! # Full disk
//!
//! redb refuses all further use after an I/O error. A write that fails for lack of space is
//! therefore deferred, together with all later operations, and reported as successful. Deferred
//! operations are executed in order, so the file is always in a state that a crash could have
//! produced. A commit is durable only once [`PageFile::flush_deferred`] succeeds.

use std::{
    borrow::Cow,
    collections::{BTreeMap, VecDeque},
    fmt, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use dfs_os::atomic_file;
use dfs_types::{
    checksum::{crc32c, crc32c_of},
    error::StoreFault,
};
use parking_lot::{Mutex, RwLock};
use redb::BackendError;
use tokio::sync::watch;

use crate::{DatabaseError, StoreFile, allow_blocking};

/// The page size of redb. Larger pages are multiples of it.
pub const PAGE_BYTES: usize = 4096;
/// The unit that a disk writes atomically.
pub const SECTOR_BYTES: usize = 512;
const CHECKSUM_BYTES: usize = size_of::<u32>();
/// Number of pages that one page of checksums covers.
const GROUP_PAGES: u64 = (PAGE_BYTES / CHECKSUM_BYTES) as u64;
/// A large commit syncs after this many bytes. Otherwise its final sync would occupy the disk for
/// long enough to stall the Raft log.
const UNSYNCED_BYTES_MAX: usize = 16 << 20;

const MAGIC: &[u8; 8] = b"DFSMETA\0";
const FORMAT_VERSION: u32 = 1;
/// Space for redb's header, which has 320 bytes.
const REDB_HEADER_BYTES: usize = 480;

/// The first sector of the file. Integers are little-endian.
///
/// ```text
/// magic │ format version (u32) │ logical_bytes │ durable_bytes │ redb_header │ CRC32C (u32)
/// ```
///
/// The first two fields and the checksum are the same in all versions, so corruption can be
/// distinguished from an unknown version.
struct Superblock {
    /// The length that redb sees. redb doubles it to grow, but the file grows only when written.
    logical_bytes: u64,
    /// A lower bound of the length of the file, which detects truncation.
    durable_bytes: u64,
    redb_header: [u8; REDB_HEADER_BYTES],
}

impl Superblock {
    fn encode(&self) -> Vec<u8> {
        let mut sector = Vec::with_capacity(SECTOR_BYTES);
        sector.extend(MAGIC);
        sector.extend(FORMAT_VERSION.to_le_bytes());
        sector.extend(self.logical_bytes.to_le_bytes());
        sector.extend(self.durable_bytes.to_le_bytes());
        sector.extend(self.redb_header);
        sector.extend(crc32c(&sector).to_le_bytes());
        sector
    }

    fn decode(path: &Path, sector: &[u8; SECTOR_BYTES]) -> Result<Self, DatabaseError> {
        let (mut fields, checksum) = sector.split_at(SECTOR_BYTES - CHECKSUM_BYTES);
        if checksum != crc32c(fields).to_le_bytes() || take(&mut fields) != *MAGIC {
            return Err(DatabaseError::Corrupt {
                path: path.to_owned(),
                reason: "the superblock does not match its checksum".into(),
            });
        }
        let version = u32::from_le_bytes(take(&mut fields));
        if version != FORMAT_VERSION {
            return Err(DatabaseError::Version {
                path: path.to_owned(),
                reason: format!("its format is {version}, not {FORMAT_VERSION}"),
            });
        }
        Ok(Self {
            logical_bytes: u64::from_le_bytes(take(&mut fields)),
            durable_bytes: u64::from_le_bytes(take(&mut fields)),
            redb_header: take(&mut fields),
        })
    }
}

fn take<const N: usize>(input: &mut &[u8]) -> [u8; N] {
    let (field, rest) = input.split_first_chunk().expect("the fields fit");
    *input = rest;
    *field
}

/// Whether writes reach the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Writes are executed while the disk has space.
    ReadWrite,
    /// All writes are deferred forever, so that redb can recover without changing the file.
    ReadOnly,
}

enum FileOperation<'a> {
    Write { offset: u64, bytes: Cow<'a, [u8]> },
    Sync,
    Truncate { length: u64 },
}

impl FileOperation<'_> {
    fn into_owned(self) -> FileOperation<'static> {
        match self {
            Self::Write { offset, bytes } => FileOperation::Write {
                offset,
                bytes: bytes.into_owned().into(),
            },
            Self::Sync => FileOperation::Sync,
            Self::Truncate { length } => FileOperation::Truncate { length },
        }
    }
}

#[derive(PartialEq, Eq)]
enum OperationOutcome {
    Executed,
    Deferred,
}

/// State that only writers use. Its lock is held during I/O.
struct WriterState {
    access: Access,
    superblock: Superblock,
    /// The length of the file once the deferred operations are executed.
    file_bytes: u64,
    unsynced_bytes: usize,
    deferred: VecDeque<FileOperation<'static>>,
}

/// The pages of one store.
pub struct PageFile {
    path: PathBuf,
    file: Box<dyn StoreFile>,
    writer: Mutex<WriterState>,
    /// The content of the pages that have deferred writes, by page number.
    deferred_pages: RwLock<BTreeMap<u64, Vec<u8>>>,
    fault: watch::Sender<Option<StoreFault>>,
    is_closed: AtomicBool,
    /// When the last read began that the kernel could not serve from its page cache.
    last_disk_read: Mutex<Option<Instant>>,
}

impl PageFile {
    /// Uses an empty `file`.
    #[must_use]
    pub fn create(path: &Path, file: Box<dyn StoreFile>) -> Self {
        let superblock = Superblock {
            logical_bytes: 0,
            durable_bytes: 0,
            redb_header: [0; REDB_HEADER_BYTES],
        };
        Self::new(path, file, Access::ReadWrite, superblock, 0)
    }

    /// Verifies the superblock and the length of `file`.
    ///
    /// # Errors
    /// The file is corrupt or from another version, or the disk fails.
    pub fn open(
        path: &Path,
        file: Box<dyn StoreFile>,
        access: Access,
    ) -> Result<Self, DatabaseError> {
        let mut sector = [0; SECTOR_BYTES];
        file.read(0, &mut sector)
            .map_err(|error| fault_error(path, read_fault(0, &error)))?;
        let superblock = Superblock::decode(path, &sector)?;
        let file_bytes = file
            .length()
            .map_err(|error| DatabaseError::from_io(path, error))?;
        if file_bytes < superblock.durable_bytes || superblock.logical_bytes == 0 {
            return Err(DatabaseError::Corrupt {
                path: path.to_owned(),
                reason: format!("it is truncated to {file_bytes} bytes"),
            });
        }
        let pages = Self::new(path, file, access, superblock, file_bytes);
        // A killed process may have left its last commit only in the kernel's page cache. That
        // commit must be durable before the caller deletes the Raft log entries that it covers, and
        // before redb reuses the pages of the previous commit.
        pages.sync().map_err(|fault| fault_error(path, fault))?;
        Ok(pages)
    }

    fn new(
        path: &Path,
        file: Box<dyn StoreFile>,
        access: Access,
        superblock: Superblock,
        file_bytes: u64,
    ) -> Self {
        Self {
            path: path.to_owned(),
            file,
            writer: Mutex::new(WriterState {
                access,
                superblock,
                file_bytes,
                unsynced_bytes: 0,
                deferred: VecDeque::new(),
            }),
            deferred_pages: RwLock::default(),
            fault: watch::Sender::new(None),
            is_closed: AtomicBool::new(false),
            last_disk_read: Mutex::default(),
        }
    }

    /// Returns the disk space of the file, in bytes.
    ///
    /// # Errors
    /// The disk fails.
    pub fn allocated_bytes(&self) -> Result<u64, DatabaseError> {
        let bytes = self.file.allocated_bytes();
        bytes.map_err(|error| fault_error(&self.path, self.latch_io_error("stat", &error)))
    }

    /// Returns whether a read has had to wait for the disk within the last `period`.
    pub fn has_read_disk_within(&self, period: Duration) -> bool {
        let last = *self.last_disk_read.lock();
        last.is_some_and(|at| at.elapsed() < period)
    }

    /// Executes the deferred operations.
    ///
    /// # Errors
    /// The disk is still full, or the store has a fault or is read-only.
    pub fn flush_deferred(&self) -> Result<(), DatabaseError> {
        let mut writer = self.writer.lock();
        if writer.access == Access::ReadOnly {
            let error = io::ErrorKind::ReadOnlyFilesystem.into();
            return Err(DatabaseError::from_io(&self.path, error));
        }
        while let Some(operation) = writer.deferred.front() {
            let outcome = self.execute(operation);
            if outcome.map_err(|fault| fault_error(&self.path, fault))?
                == OperationOutcome::Deferred
            {
                let path = self.path.clone();
                return Err(DatabaseError::DiskFull { path });
            }
            writer.deferred.pop_front();
        }
        self.deferred_pages.write().clear();
        Ok(())
    }

    /// Makes all further operations of redb fail, without latching a fault.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    // Faults

    /// Subscribes to the first fault. A store with a fault is unusable.
    pub fn subscribe_to_fault(&self) -> watch::Receiver<Option<StoreFault>> {
        self.fault.subscribe()
    }

    /// Records `fault` unless there is an earlier one, and returns the earliest. The first fault is
    /// kept because, after a failure, redb's errors say only that an earlier operation has failed.
    pub fn latch(&self, mut fault: StoreFault) -> StoreFault {
        self.fault.send_if_modified(|first| {
            let is_first = first.is_none();
            fault = first.get_or_insert_with(|| fault.clone()).clone();
            is_first
        });
        fault
    }

    /// Like [`Self::latch`], for an error of redb.
    pub fn latch_redb_error(&self, error: &redb::Error) -> StoreFault {
        self.latch(match error {
            redb::Error::Corrupted(reason) => StoreFault::Corrupt(reason.clone()),
            other => StoreFault::Unavailable(other.to_string()),
        })
    }

    fn latch_io_error(&self, operation: &str, error: &io::Error) -> StoreFault {
        self.latch(StoreFault::Unavailable(format!(
            "{operation} failed: {error}"
        )))
    }

    /// Latches and converts an error of redb.
    pub fn error(&self, error: redb::Error) -> DatabaseError {
        let fault = self.latch_redb_error(&error);
        let reason = match error {
            redb::Error::UpgradeRequired(version) => format!("its redb format is {version}"),
            redb::Error::TableExists(name) => format!("table {name} is unknown"),
            _ => return fault_error(&self.path, fault),
        };
        let path = self.path.clone();
        DatabaseError::Version { path, reason }
    }

    // The operations of redb

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), StoreFault> {
        if offset == 0 {
            buffer.copy_from_slice(&self.writer.lock().superblock.redb_header[..buffer.len()]);
            return Ok(());
        }
        let pages = (first_page(offset, buffer.len())..).zip(buffer.chunks_mut(PAGE_BYTES));
        for (page, content) in pages {
            self.read_page(page, content)
                .map_err(|fault| self.latch(fault))?;
        }
        Ok(())
    }

    fn read_page(&self, page: u64, content: &mut [u8]) -> Result<(), StoreFault> {
        if let Some(deferred) = self.deferred_pages.read().get(&page) {
            content.copy_from_slice(deferred);
            return Ok(());
        }
        let mut checksum = [0; CHECKSUM_BYTES];
        self.read_at(page_offset(page), content)
            .and_then(|()| self.read_at(checksum_offset(page), &mut checksum))
            .map_err(|error| read_fault(page, &error))?;
        if checksum != page_checksum(page, content) {
            let reason = format!("page {page} does not match its checksum");
            return Err(StoreFault::Corrupt(reason));
        }
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), StoreFault> {
        let writer = &mut *self.writer.lock();
        if offset == 0 {
            writer.superblock.redb_header[..bytes.len()].copy_from_slice(bytes);
            return self.write_superblock(writer);
        }
        for (page, content) in (first_page(offset, bytes.len())..).zip(bytes.chunks(PAGE_BYTES)) {
            self.write_at(writer, page_offset(page), content)?;
            self.write_at(writer, checksum_offset(page), &page_checksum(page, content))?;
            if !writer.deferred.is_empty() {
                self.deferred_pages.write().insert(page, content.to_vec());
            }
        }
        if writer.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            self.sync_locked(writer)?;
        }
        Ok(())
    }

    fn set_logical_length(&self, length: u64) -> Result<(), StoreFault> {
        let writer = &mut *self.writer.lock();
        let pages = length.div_ceil(PAGE_BYTES as u64);
        let file_bytes = page_offset(pages.max(2) - 1) + PAGE_BYTES as u64;
        writer.superblock.logical_bytes = length;
        if file_bytes >= writer.file_bytes {
            return self.write_superblock(writer);
        }
        // The shorter length is made durable in the superblock first. Otherwise, after a crash, the
        // file would be shorter than `durable_bytes`, and would be rejected as truncated.
        writer.file_bytes = file_bytes;
        writer.superblock.durable_bytes = writer.superblock.durable_bytes.min(file_bytes);
        self.write_superblock(writer)?;
        self.sync_locked(writer)?;
        self.submit(writer, FileOperation::Truncate { length: file_bytes })
    }

    fn sync(&self) -> Result<(), StoreFault> {
        self.sync_locked(&mut self.writer.lock())
    }

    // File operations

    /// May be called on a runtime thread.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if self.file.read_cached(offset, buffer) {
            return Ok(());
        }
        *self.last_disk_read.lock() = Some(Instant::now());
        allow_blocking(|| self.file.read(offset, buffer))
    }

    fn write_superblock(&self, writer: &mut WriterState) -> Result<(), StoreFault> {
        let sector = writer.superblock.encode();
        self.write_at(writer, 0, &sector)
    }

    fn write_at(
        &self,
        writer: &mut WriterState,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), StoreFault> {
        writer.file_bytes = writer.file_bytes.max(offset + bytes.len() as u64);
        writer.unsynced_bytes += bytes.len();
        let bytes = bytes.into();
        self.submit(writer, FileOperation::Write { offset, bytes })
    }

    fn sync_locked(&self, writer: &mut WriterState) -> Result<(), StoreFault> {
        self.submit(writer, FileOperation::Sync)?;
        writer.superblock.durable_bytes = writer.file_bytes;
        writer.unsynced_bytes = 0;
        Ok(())
    }

    /// Executes or defers an operation.
    fn submit(
        &self,
        writer: &mut WriterState,
        operation: FileOperation<'_>,
    ) -> Result<(), StoreFault> {
        if writer.access == Access::ReadOnly
            || !writer.deferred.is_empty()
            || self.execute(&operation)? == OperationOutcome::Deferred
        {
            writer.deferred.push_back(operation.into_owned());
        }
        Ok(())
    }

    fn execute(&self, operation: &FileOperation<'_>) -> Result<OperationOutcome, StoreFault> {
        // A failed sync may have dropped dirty pages, so nothing can be written after a fault.
        if let Some(fault) = &*self.fault.borrow() {
            return Err(fault.clone());
        }
        let (name, result) = match operation {
            FileOperation::Write { offset, bytes } => match self.file.write(*offset, bytes) {
                Err(error) if atomic_file::is_full(&error) => {
                    return Ok(OperationOutcome::Deferred);
                }
                result => ("write", result),
            },
            FileOperation::Sync => ("fdatasync", self.file.sync()),
            FileOperation::Truncate { length } => ("ftruncate", self.file.truncate(*length)),
        };
        result.map_err(|error| self.latch_io_error(name, &error))?;
        Ok(OperationOutcome::Executed)
    }
}

impl fmt::Debug for PageFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("PageFile").field(&self.path).finish()
    }
}

/// Gives redb access to a [`PageFile`]. It implements no locks: the data directory is locked.
#[derive(Debug)]
pub(crate) struct RedbBackend(pub(crate) Arc<PageFile>);

impl RedbBackend {
    fn pages(&self) -> Result<&PageFile, BackendError> {
        if self.0.is_closed.load(Ordering::Acquire) {
            return Err(BackendError::Other("the store is closed".into()));
        }
        Ok(&self.0)
    }
}

impl redb::StorageBackend for RedbBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.pages()?.writer.lock().superblock.logical_bytes)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.pages()?.read(offset, out).map_err(backend_error)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.pages()?.set_logical_length(len).map_err(backend_error)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.pages()?.sync().map_err(backend_error)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let pages = self.pages()?;
        // This can run on a runtime thread, because even a read may evict a dirty page to make room
        // in redb's cache.
        allow_blocking(|| pages.write(offset, data)).map_err(backend_error)
    }
}

fn backend_error(fault: StoreFault) -> BackendError {
    BackendError::Other(Box::new(fault))
}

fn fault_error(path: &Path, fault: StoreFault) -> DatabaseError {
    let path = path.to_owned();
    match fault {
        StoreFault::Corrupt(reason) => DatabaseError::Corrupt { path, reason },
        StoreFault::Unavailable(reason) => DatabaseError::Io {
            path,
            source: io::Error::other(reason),
        },
    }
}

fn read_fault(page: u64, error: &io::Error) -> StoreFault {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        StoreFault::Corrupt(format!("page {page} is beyond the end of the file"))
    } else if error.raw_os_error() == Some(libc::EIO) {
        StoreFault::Corrupt(format!("page {page} is unreadable: {error}"))
    } else {
        StoreFault::Unavailable(format!("page {page}: {error}"))
    }
}

/// The number of the page at a logical offset.
fn first_page(offset: u64, length: usize) -> u64 {
    assert!(
        offset.is_multiple_of(PAGE_BYTES as u64) && length.is_multiple_of(PAGE_BYTES),
        "redb accesses whole pages, not {length} bytes at {offset}"
    );
    offset / PAGE_BYTES as u64
}

/// The position in the file of the checksum page that covers `page`, which must not be 0.
fn group_offset(page: u64) -> u64 {
    (1 + (page - 1) / GROUP_PAGES * (1 + GROUP_PAGES)) * PAGE_BYTES as u64
}

fn checksum_offset(page: u64) -> u64 {
    group_offset(page) + (page - 1) % GROUP_PAGES * CHECKSUM_BYTES as u64
}

fn page_offset(page: u64) -> u64 {
    group_offset(page) + (1 + (page - 1) % GROUP_PAGES) * PAGE_BYTES as u64
}

/// Covers the page number, so that a page that was written to the wrong place is detected.
fn page_checksum(page: u64, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c_of(&[&page.to_le_bytes(), content]).to_le_bytes()
}
