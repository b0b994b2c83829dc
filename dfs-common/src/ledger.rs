//! Small records in a file that outlives the process that writes them. They contain what the next process has to know.
//!
//! The file is in memory (memfd_create(2)), and another process keeps its descriptor, so it survives this process but
//! not the machine. Every record has [`RECORD_BYTES`] bytes and is written by a single pwrite(2). So a process that is
//! killed leaves each record complete, with its old or its new content. If the first byte is zero, there is no record.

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

/// Bytes of one record.
pub const RECORD_BYTES: usize = 64;

/// A record. Its first byte, the kind, is not zero.
pub type Record = [u8; RECORD_BYTES];

/// The records that a process finds from the one before it, each with the entry that keeps it.
pub type Found = Vec<(Entry, Record)>;

/// A file of records.
#[derive(Debug)]
pub struct Ledger {
    file: File,
    places: Mutex<Places>,
    /// Whether records stay when their entries are dropped: until the takeover, they belong to the previous process.
    is_foreign: AtomicBool,
}

#[derive(Debug, Default)]
struct Places {
    free: Vec<u64>,
    /// The first place that was never used.
    end: u64,
}

/// Keeps a record until this is dropped.
#[derive(Debug)]
pub struct Entry {
    ledger: Arc<Ledger>,
    place: u64,
}

impl Ledger {
    /// Creates a ledger without records.
    ///
    /// # Errors
    /// The operating system refuses.
    pub fn new() -> io::Result<Arc<Self>> {
        // SAFETY: the name is a NUL-terminated string.
        let descriptor = unsafe { libc::memfd_create(c"dfs-ledger".as_ptr(), libc::MFD_CLOEXEC) };
        if descriptor == -1 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: memfd_create(2) has just created the descriptor, and nobody else owns it.
        let file = File::from(unsafe { OwnedFd::from_raw_fd(descriptor) });
        Ok(Arc::new(Self {
            file,
            places: Mutex::default(),
            is_foreign: AtomicBool::new(false),
        }))
    }

    /// Opens a ledger that another process has left, and returns its records. Until [`Ledger::take_over`] every record
    /// stays, so that a process that cannot take over leaves all of them to the next one.
    ///
    /// # Errors
    /// It cannot be read, or is no ledger.
    pub fn open(file: File) -> io::Result<(Arc<Self>, Found)> {
        let length = file.metadata()?.len();
        if length % RECORD_BYTES as u64 != 0 {
            let message = format!("a ledger of {length} bytes has no whole number of records");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0)?;
        let ledger = Arc::new(Self {
            file,
            places: Mutex::default(),
            is_foreign: AtomicBool::new(true),
        });
        let mut found = Vec::new();
        for (place, record) in bytes.as_chunks::<RECORD_BYTES>().0.iter().enumerate() {
            let place = place as u64;
            match record[0] {
                0 => ledger.places().free.push(place),
                _ => found.push((
                    Entry {
                        ledger: Arc::clone(&ledger),
                        place,
                    },
                    *record,
                )),
            }
            ledger.places().end = place + 1;
        }
        Ok((ledger, found))
    }

    /// From now on, the records belong to this process.
    pub fn take_over(&self) {
        self.is_foreign.store(false, Ordering::Release);
    }

    /// The descriptor that keeps the file alive.
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    fn places(&self) -> MutexGuard<'_, Places> {
        self.places.lock()
    }

    /// Adds a record.
    ///
    /// # Errors
    /// There is no memory for it.
    pub fn put(self: &Arc<Self>, record: &Record) -> io::Result<Entry> {
        debug_assert_ne!(record[0], 0, "a record has a kind");
        let place = {
            let mut places = self.places();
            places.free.pop().unwrap_or_else(|| {
                places.end += 1;
                places.end - 1
            })
        };
        // If there is no memory, dropping the entry returns its place.
        let entry = Entry {
            ledger: Arc::clone(self),
            place,
        };
        entry.set(record)?;
        Ok(entry)
    }
}

impl Entry {
    /// Overwrites the record. This needs no memory if the record already exists.
    ///
    /// # Errors
    /// There is no memory for it.
    pub fn set(&self, record: &Record) -> io::Result<()> {
        self.ledger
            .file
            .write_all_at(record, self.place * RECORD_BYTES as u64)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.ledger.is_foreign.load(Ordering::Acquire) {
            return;
        }
        // Fails only beyond the end of a file that could not be extended, where there is nothing to clear.
        let _ = self
            .ledger
            .file
            .write_all_at(&[0; RECORD_BYTES], self.place * RECORD_BYTES as u64);
        self.ledger.places().free.push(self.place);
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

    fn reopened(ledger: &Ledger) -> Vec<Record> {
        let file = File::from(
            ledger
                .descriptor()
                .try_clone_to_owned()
                .expect("a descriptor"),
        );
        // Without a takeover, all records stay.
        let (_, found) = Ledger::open(file).expect("whole");
        found.iter().map(|(_, record)| *record).collect()
    }

    #[test]
    fn a_successor_finds_what_is_there_and_nothing_else() {
        let ledger = Ledger::new().expect("memory");
        let first = ledger.put(&record(1, 10)).expect("memory");
        let second = ledger.put(&record(2, 20)).expect("memory");
        first.set(&record(1, 11)).expect("memory");
        assert_eq!(reopened(&ledger), [record(1, 11), record(2, 20)]);
        drop(first);
        assert_eq!(reopened(&ledger), [record(2, 20)]);
        let _third = ledger.put(&record(3, 30)).expect("memory");
        assert_eq!(
            reopened(&ledger),
            [record(3, 30), record(2, 20)],
            "a place is used again"
        );
        drop(second);
    }

    #[test]
    fn a_successor_writes_where_there_is_room() {
        let ledger = Ledger::new().expect("memory");
        let kept = ledger.put(&record(1, 1)).expect("memory");
        drop(ledger.put(&record(2, 2)).expect("memory"));
        let (heir, found) = Ledger::open(File::from(
            ledger
                .descriptor()
                .try_clone_to_owned()
                .expect("a descriptor"),
        ))
        .expect("whole");
        assert_eq!(found.len(), 1);
        heir.take_over();
        let _new = heir.put(&record(3, 3)).expect("memory");
        assert_eq!(reopened(&ledger), [record(1, 1), record(3, 3)]);
        drop(found);
        assert_eq!(
            reopened(&ledger),
            [record(3, 3)],
            "what was taken over goes"
        );
        std::mem::forget(kept);
    }

    #[test]
    fn something_else_is_refused() {
        let ledger = Ledger::new().expect("memory");
        ledger.file.set_len(10).expect("memory");
        let file = File::from(
            ledger
                .descriptor()
                .try_clone_to_owned()
                .expect("a descriptor"),
        );
        assert!(Ledger::open(file).is_err_and(|error| error.to_string().contains("10 bytes")));
    }
}
