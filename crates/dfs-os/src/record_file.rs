//! A file of fixed-size records in which a process saves state for its *successor*: the process
//! that takes over from it after a crash or an upgrade. A mount saves its open files and locks
//! here.
//!
//! The file is in memory (memfd_create(2)) and a supervisor holds its descriptor, so it survives a
//! process crash but not a reboot. Each record has [`RECORD_BYTES`] bytes and is written by a
//! single pwrite(2), so a killed process leaves every record with either its old or its new
//! content. A slot whose first byte is zero is free.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsFd as _, BorrowedFd, FromRawFd as _, OwnedFd},
        unix::fs::FileExt as _,
    },
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::{Mutex, MutexGuard};

/// Size of a record in bytes.
pub const RECORD_BYTES: usize = 64;

/// The first *required* record type. Types from this one on are reserved for later releases, and a
/// process that finds such a record refuses to take over. A successor may drop an unknown record of
/// a lower type.
const REQUIRED_TYPE_MIN: u8 = 128;

/// A record. Its first byte is the record type and must not be zero.
pub type Record = [u8; RECORD_BYTES];

/// The records left by the previous process, each with the guard that owns it.
pub type InheritedRecords = Vec<(RecordGuard, Record)>;

/// An in-memory file of fixed-size records.
#[derive(Debug)]
pub struct RecordFile {
    file: File,
    slots: Mutex<SlotAllocator>,
    /// Set until the takeover. The records still belong to the previous process, so dropping a
    /// guard does not clear its record.
    is_inherited: AtomicBool,
}

#[derive(Debug, Default)]
struct SlotAllocator {
    free: Vec<u64>,
    /// The first slot that was never used.
    end: u64,
}

/// Owns one record, and clears it on drop.
#[derive(Debug)]
pub struct RecordGuard {
    records: Arc<RecordFile>,
    slot: u64,
}

impl RecordFile {
    /// Creates an empty record file.
    ///
    /// # Errors
    /// Fails if memfd_create(2) fails.
    pub fn new() -> io::Result<Arc<Self>> {
        // SAFETY: the name is a NUL-terminated string.
        let descriptor = unsafe { libc::memfd_create(c"dfs-records".as_ptr(), libc::MFD_CLOEXEC) };
        if descriptor == -1 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: memfd_create(2) has just created the descriptor, so it has no other owner.
        let file = File::from(unsafe { OwnedFd::from_raw_fd(descriptor) });
        Ok(Arc::new(Self {
            file,
            slots: Mutex::default(),
            is_inherited: AtomicBool::new(false),
        }))
    }

    /// Opens the record file of a previous process and returns its records. No record is cleared
    /// before [`RecordFile::take_over`], so a failed takeover leaves all of them to the next
    /// attempt.
    ///
    /// # Errors
    /// Fails if the file cannot be read, its length is not a multiple of the record size, or it
    /// has a required record of a later release.
    pub fn open(file: File) -> io::Result<(Arc<Self>, InheritedRecords)> {
        let length = file.metadata()?.len();
        if length % RECORD_BYTES as u64 != 0 {
            let message = format!(
                "the record file has {length} bytes, which is not a multiple of the record size"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        let records = Arc::new(Self {
            file,
            slots: Mutex::default(),
            is_inherited: AtomicBool::new(true),
        });
        let mut inherited = Vec::new();
        for (slot, record) in bytes.as_chunks::<RECORD_BYTES>().0.iter().enumerate() {
            let slot = slot as u64;
            match record[0] {
                0 => records.slots().free.push(slot),
                kind @ REQUIRED_TYPE_MIN.. => {
                    let message = format!("record type {kind} needs the release that wrote it");
                    return Err(io::Error::new(io::ErrorKind::Unsupported, message));
                }
                _ => inherited.push((
                    RecordGuard {
                        records: Arc::clone(&records),
                        slot,
                    },
                    *record,
                )),
            }
            records.slots().end = slot + 1;
        }
        Ok((records, inherited))
    }

    /// Takes ownership of the records: from now on, dropping a guard clears its record.
    pub fn take_over(&self) {
        self.is_inherited.store(false, Ordering::Release);
    }

    /// The file's descriptor, to be passed to the supervisor.
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    fn slots(&self) -> MutexGuard<'_, SlotAllocator> {
        self.slots.lock()
    }

    /// Adds a record.
    ///
    /// # Errors
    /// Fails if the system is out of memory.
    pub fn put(self: &Arc<Self>, record: &Record) -> io::Result<RecordGuard> {
        debug_assert_ne!(record[0], 0, "record type 0 marks a free slot");
        let slot = {
            let mut slots = self.slots();
            slots.free.pop().unwrap_or_else(|| {
                slots.end += 1;
                slots.end - 1
            })
        };
        // If the write fails, dropping the guard frees the slot.
        let guard = RecordGuard {
            records: Arc::clone(self),
            slot,
        };
        guard.set(record)?;
        Ok(guard)
    }
}

impl RecordGuard {
    /// Overwrites the record. Overwriting an existing record allocates no memory.
    ///
    /// # Errors
    /// Fails if the system is out of memory.
    pub fn set(&self, record: &Record) -> io::Result<()> {
        self.records
            .file
            .write_all_at(record, self.slot * RECORD_BYTES as u64)
    }
}

impl Drop for RecordGuard {
    fn drop(&mut self) {
        if self.records.is_inherited.load(Ordering::Acquire) {
            return;
        }
        // This write can fail only if the slot is past the end of a file that could not be
        // extended, and then there is nothing to clear.
        let _ = self
            .records
            .file
            .write_all_at(&[0; RECORD_BYTES], self.slot * RECORD_BYTES as u64);
        self.records.slots().free.push(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, value: u8) -> Record {
        let mut record = [value; RECORD_BYTES];
        record[0] = kind;
        record
    }

    fn reopened(records: &RecordFile) -> Vec<Record> {
        let file = File::from(
            records
                .descriptor()
                .try_clone_to_owned()
                .expect("descriptor is duplicated"),
        );
        // Without a takeover, dropping the guards clears nothing.
        let (_, found) = RecordFile::open(file).expect("whole");
        found.iter().map(|(_, record)| *record).collect()
    }

    #[test]
    fn successor_sees_only_live_records() {
        let records = RecordFile::new().expect("memory");
        let first = records.put(&record(1, 10)).expect("memory");
        let second = records.put(&record(2, 20)).expect("memory");
        first.set(&record(1, 11)).expect("memory");
        assert_eq!(reopened(&records), [record(1, 11), record(2, 20)]);
        drop(first);
        assert_eq!(reopened(&records), [record(2, 20)]);
        let _third = records.put(&record(3, 30)).expect("memory");
        assert_eq!(
            reopened(&records),
            [record(3, 30), record(2, 20)],
            "a free slot is reused"
        );
        drop(second);
    }

    #[test]
    fn successor_reuses_free_slots() {
        let records = RecordFile::new().expect("memory");
        let kept = records.put(&record(1, 1)).expect("memory");
        drop(records.put(&record(2, 2)).expect("memory"));
        let (successor, found) = RecordFile::open(File::from(
            records
                .descriptor()
                .try_clone_to_owned()
                .expect("descriptor is duplicated"),
        ))
        .expect("whole");
        assert_eq!(found.len(), 1);
        successor.take_over();
        let _new = successor.put(&record(3, 3)).expect("memory");
        assert_eq!(reopened(&records), [record(1, 1), record(3, 3)]);
        drop(found);
        assert_eq!(
            reopened(&records),
            [record(3, 3)],
            "inherited records are cleared after the takeover"
        );
        std::mem::forget(kept);
    }

    #[test]
    fn partial_record_is_rejected() {
        let records = RecordFile::new().expect("memory");
        records.file.set_len(10).expect("memory");
        let file = File::from(
            records
                .descriptor()
                .try_clone_to_owned()
                .expect("descriptor is duplicated"),
        );
        assert!(RecordFile::open(file).is_err_and(|error| error.to_string().contains("10 bytes")));
    }

    #[test]
    fn required_record_of_a_later_release_is_rejected() {
        let records = RecordFile::new().expect("memory");
        let _required = records.put(&record(REQUIRED_TYPE_MIN, 1)).expect("memory");
        let file = records.file.try_clone().expect("descriptor is duplicated");
        assert!(RecordFile::open(file).is_err_and(|error| error.to_string().contains("type 128")));
    }
}
