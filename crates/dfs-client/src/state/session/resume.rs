//! Session resume: checkpoints the session and its locks for the next process on this machine.
//!
//! The session of a crashed process lives until its lease expires. The next process opens a session
//! with the same client id and gets that session back, locks included. The locks are saved too,
//! because the next process must report them to any new leader. The checkpoint is kept in a *record
//! file*, a local file of fixed-size records. Reopening the session ends the previous process's
//! name reservations, and the first renewal ends its pins. The next process's sequence numbers for
//! mutations start above any that the previous process could have used.
//!
//! | the process dies before it               | the next process                                            |
//! |------------------------------------------|-------------------------------------------------------------|
//! | checkpoints the client id                | opens a new session; the old one expires                    |
//! | checkpoints a granted lock               | is unaware of the lock, which expires with the session      |
//! | receives the response to an unlock       | repeats the unlock                                          |

use std::{collections::HashMap, sync::Arc};

use dfs_os::record_file::{InheritedRecords, RECORD_BYTES, Record, RecordFile, RecordGuard};
use dfs_types::{
    InodeId, SessionId, Uuid,
    lock::{Lock, LockClass, LockMode, LockOwner, LockTable},
};
use parking_lot::{Mutex, MutexGuard};

/// Number of record kinds, starting at 0, that are reserved for the client. Users of this crate may
/// store higher kinds in the same record file.
pub const RESERVED_RECORD_KINDS: u8 = 16;
const SESSION_KIND: u8 = 1;
const LOCK_KIND: u8 = 2;

/// Sequence numbers and lock epochs reserved for each process: more than it can use in its
/// lifetime.
const SEQS_PER_PROCESS: u64 = 1 << 40;

/// Session state loaded from a record file. The client checkpoints its own state to the same file.
#[derive(Debug)]
pub struct SavedSession {
    record_file: Arc<RecordFile>,
    /// Number of processes that used the record file before this one.
    predecessors: u64,
    previous: Option<PreviousSession>,
    locks: SavedLocks,
    lock_entries: Vec<(InodeId, RecordGuard)>,
    session_entry: Option<RecordGuard>,
}

/// The locks of the previous process.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct SavedLocks {
    pub(crate) held: Vec<(InodeId, Lock)>,
    /// Locks that were released locally, but whose release the leader may not have received.
    pub(crate) releasing: Vec<(InodeId, Lock)>,
    /// Locks of an expired session that their owners have not released.
    pub(crate) lost: Vec<(InodeId, Lock)>,
}

/// The state of a checkpointed lock. The discriminants are stored in the lock's record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LockState {
    Held = 0,
    Releasing = 1,
    Lost = 2,
}

/// The session of the previous process.
#[derive(Clone, Copy, Debug)]
struct PreviousSession {
    client_id: Uuid,
    id: SessionId,
}

impl SavedSession {
    /// Takes the client's records out of `records`, which were read from the record file, and
    /// leaves all others in place.
    #[must_use]
    pub fn new(record_file: Arc<RecordFile>, records: &mut InheritedRecords) -> Self {
        let mut saved = Self {
            record_file,
            predecessors: 0,
            previous: None,
            locks: SavedLocks::default(),
            lock_entries: Vec::new(),
            session_entry: None,
        };
        for (entry, record) in
            records.extract_if(.., |(_, record)| record[0] < RESERVED_RECORD_KINDS)
        {
            match record[0] {
                SESSION_KIND => {
                    saved.predecessors = read_u64(&record, 8);
                    let client_id = Uuid::from_slice(&record[16..32]).expect("16 bytes");
                    saved.previous = Some(PreviousSession {
                        client_id,
                        id: SessionId(read_u64(&record, 32)),
                    });
                    saved.session_entry = Some(entry);
                }
                LOCK_KIND => {
                    let (ino, lock, state) = decode_lock(&record);
                    let locks = match state {
                        LockState::Held => &mut saved.locks.held,
                        LockState::Releasing => &mut saved.locks.releasing,
                        LockState::Lost => &mut saved.locks.lost,
                    };
                    locks.push((ino, lock));
                    saved.lock_entries.push((ino, entry));
                }
                // Drop unknown records, which a newer version may have written.
                _ => {}
            }
        }
        saved
    }

    /// Returns whether a previous process left a session.
    #[must_use]
    pub fn has_previous_session(&self) -> bool {
        self.previous.is_some()
    }

    /// Returns the inode, class and owner of each lock that the previous process held.
    #[must_use]
    pub fn locks(&self) -> Vec<(InodeId, LockClass, u64)> {
        self.locks
            .held
            .iter()
            .map(|(ino, lock)| (*ino, lock.class, lock.owner.number))
            .collect()
    }
}

fn read_u64(record: &Record, at: usize) -> u64 {
    u64::from_le_bytes(record[at..at + 8].try_into().expect("8 bytes"))
}

fn write_u64(record: &mut Record, at: usize, value: u64) {
    record[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

fn encode_lock(ino: InodeId, lock: &Lock, state: LockState) -> Record {
    let mut record = [0; RECORD_BYTES];
    let class = u8::from(lock.class == LockClass::Record);
    let kind = u8::from(lock.kind == LockMode::Exclusive);
    record[..4].copy_from_slice(&[LOCK_KIND, class, kind, state as u8]);
    record[4..8].copy_from_slice(&lock.pid.to_le_bytes());
    for (at, value) in [
        (8, ino.0),
        (16, lock.owner.session.0),
        (24, lock.owner.number),
        (32, lock.start),
        (40, lock.end),
    ] {
        write_u64(&mut record, at, value);
    }
    record
}

fn decode_lock(record: &Record) -> (InodeId, Lock, LockState) {
    let lock = Lock {
        class: if record[1] == 1 {
            LockClass::Record
        } else {
            LockClass::Flock
        },
        kind: if record[2] == 1 {
            LockMode::Exclusive
        } else {
            LockMode::Shared
        },
        owner: LockOwner {
            session: SessionId(read_u64(record, 16)),
            number: read_u64(record, 24),
        },
        start: read_u64(record, 32),
        end: read_u64(record, 40),
        pid: u32::from_le_bytes(record[4..8].try_into().expect("4 bytes")),
    };
    let state = match record[3] {
        0 => LockState::Held,
        1 => LockState::Releasing,
        _ => LockState::Lost,
    };
    (InodeId(read_u64(record, 8)), lock, state)
}

/// Checkpoints a running client's session for the next process. Does nothing without a record file.
#[derive(Debug, Default)]
pub(crate) struct SessionCheckpoint(Option<CheckpointInner>);

#[derive(Debug)]
struct CheckpointInner {
    record_file: Arc<RecordFile>,
    /// 1-based position of this process among those that have used the record file.
    process_number: u64,
    state: Mutex<CheckpointState>,
}

#[derive(Debug, Default)]
struct CheckpointState {
    /// The session of the previous process, until this one has opened a session.
    previous: Option<PreviousSession>,
    session: Option<RecordGuard>,
    locks: HashMap<InodeId, Vec<RecordGuard>>,
}

impl SessionCheckpoint {
    /// Resumes from the previous process's checkpoint and also returns its locks.
    pub(crate) fn new(saved: SavedSession) -> (Self, SavedLocks) {
        let mut state = CheckpointState {
            previous: saved.previous,
            session: saved.session_entry,
            ..CheckpointState::default()
        };
        for (ino, entry) in saved.lock_entries {
            state.locks.entry(ino).or_default().push(entry);
        }
        let inner = CheckpointInner {
            record_file: saved.record_file,
            process_number: saved.predecessors + 1,
            state: Mutex::new(state),
        };
        (Self(Some(inner)), saved.locks)
    }

    fn state(inner: &CheckpointInner) -> MutexGuard<'_, CheckpointState> {
        inner.state.lock()
    }

    /// Returns the client id for opening a session: the previous process's id for the first
    /// session, and a random one afterwards.
    pub(crate) fn client_id(&self) -> Uuid {
        let previous = self
            .0
            .as_ref()
            .and_then(|inner| Self::state(inner).previous);
        previous.map_or_else(Uuid::random, |previous| previous.client_id)
    }

    /// Returns a number that no sequence number or lock epoch of an earlier process exceeds.
    pub(crate) fn number_base(&self) -> u64 {
        let process_number = self.0.as_ref().map_or(0, |inner| inner.process_number);
        process_number * SEQS_PER_PROCESS
    }

    /// Checkpoints a new session. Returns the base of its sequence numbers and, for this
    /// process's first session, the id of the previous process's session.
    pub(crate) fn session_opened(
        &self,
        client_id: Uuid,
        id: SessionId,
    ) -> (u64, Option<SessionId>) {
        let Some(inner) = &self.0 else {
            return (0, None);
        };
        let mut state = Self::state(inner);
        let previous = state.previous.take().map(|previous| previous.id);
        let mut record = [0; RECORD_BYTES];
        record[0] = SESSION_KIND;
        write_u64(&mut record, 8, inner.process_number);
        record[16..32].copy_from_slice(client_id.as_bytes());
        write_u64(&mut record, 32, id.0);
        let outcome = match &state.session {
            Some(entry) => entry.set(&record),
            None => inner
                .record_file
                .put(&record)
                .map(|entry| state.session = Some(entry)),
        };
        log_failure(outcome, "session");
        (self.number_base(), previous)
    }

    /// Replaces a file's lock records with the held locks, those whose release is unacknowledged,
    /// and the lost ones.
    pub(crate) fn set_locks(
        &self,
        ino: InodeId,
        held: &LockTable,
        releasing: &LockTable,
        lost: &[Lock],
    ) {
        let Some(inner) = &self.0 else { return };
        let records = [(held, LockState::Held), (releasing, LockState::Releasing)]
            .into_iter()
            .flat_map(|(locks, state)| {
                let file_locks = locks.iter().filter(move |(file, _)| *file == ino);
                file_locks.map(move |(_, lock)| encode_lock(ino, lock, state))
            })
            .chain(
                lost.iter()
                    .map(|lock| encode_lock(ino, lock, LockState::Lost)),
            );
        // Write the new records before removing the old ones, so that a crash never loses a lock.
        let entries: Result<Vec<_>, _> = records
            .map(|record| inner.record_file.put(&record))
            .collect();
        let outcome = entries.map(|entries| {
            let mut state = Self::state(inner);
            let _ = if entries.is_empty() {
                state.locks.remove(&ino)
            } else {
                state.locks.insert(ino, entries)
            };
        });
        log_failure(outcome, "lock");
    }
}

fn log_failure(outcome: std::io::Result<()>, record: &str) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "cannot checkpoint a {record}; it will not be recovered if this process crashes");
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    fn reopen(record_file: &RecordFile) -> SavedSession {
        let file = File::from(
            record_file
                .descriptor()
                .try_clone_to_owned()
                .expect("the descriptor is duplicated"),
        );
        let (record_file, mut records) = RecordFile::open(file).expect("record file is valid");
        record_file.take_over();
        let saved = SavedSession::new(record_file, &mut records);
        assert!(records.is_empty(), "all records belong to the client");
        saved
    }

    fn lock(session: u64, start: u64) -> Lock {
        Lock {
            class: LockClass::Record,
            owner: LockOwner {
                session: SessionId(session),
                number: 77,
            },
            kind: LockMode::Exclusive,
            start,
            end: start + 9,
            pid: 4321,
        }
    }

    #[test]
    fn next_process_resumes_session() {
        let record_file = RecordFile::new().expect("record file is created");
        let (first, _) =
            SessionCheckpoint::new(SavedSession::new(Arc::clone(&record_file), &mut Vec::new()));
        let client_id = first.client_id();
        let opened = first.session_opened(client_id, SessionId(5));
        assert_eq!(opened, (SEQS_PER_PROCESS, None));
        let locks = |all: &[(u64, Lock)]| {
            let mut locks = LockTable::default();
            all.iter()
                .for_each(|(ino, lock)| locks.try_lock(InodeId(*ino), *lock).expect("free"));
            locks
        };
        let none = LockTable::default();
        first.set_locks(
            InodeId(12),
            &locks(&[(12, lock(5, 0)), (12, lock(5, 100)), (14, lock(5, 0))]),
            &none,
            &[],
        );
        first.set_locks(
            InodeId(12),
            &locks(&[(12, lock(5, 100))]),
            &locks(&[(12, lock(5, 0))]),
            &[lock(4, 100)],
        );
        first.set_locks(InodeId(13), &locks(&[(13, lock(5, 0))]), &none, &[]);
        first.set_locks(InodeId(13), &none, &none, &[]);

        let saved = reopen(&record_file);
        assert!(saved.has_previous_session());
        assert_eq!(saved.locks(), [(InodeId(12), LockClass::Record, 77)]);
        let (second, locks) = SessionCheckpoint::new(saved);
        let held = vec![(InodeId(12), lock(5, 100))];
        let releasing = vec![(InodeId(12), lock(5, 0))];
        let lost = vec![(InodeId(12), lock(4, 100))];
        assert_eq!(
            locks,
            SavedLocks {
                held,
                releasing,
                lost
            }
        );
        assert_eq!(second.client_id(), client_id);
        let opened = second.session_opened(client_id, SessionId(5));
        assert_eq!(opened, (2 * SEQS_PER_PROCESS, Some(SessionId(5))));
        assert_ne!(
            second.client_id(),
            client_id,
            "later sessions use a new client id"
        );
        std::mem::forget(first);
    }
}
