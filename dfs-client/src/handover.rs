//! What a client hands over to the next process on the same machine: its session, with the locks and pending versions
//! in it.
//!
//! The session of a process that crashes lives on until its lease expires. The next process opens a session under the
//! same client id, and gets this session with all its locks. It has to know the locks, because a new metadata leader
//! asks for them, and the pending versions, because nobody writes them any more. Its sequence numbers start above all
//! those that the previous process can have used.
//!
//! | the process dies before it             | the next process                                                  |
//! |----------------------------------------|-------------------------------------------------------------------|
//! | records the client id                  | opens a new session; the old one ends with its lease              |
//! | records a granted lock                 | does not know the lock, which ends with the session at the latest |
//! | hears that a lock has been released    | releases it again                                                 |
//! | opens a recorded pending version       | ends a version that does not exist, which the cluster accepts     |
//! | removes the record of an ended version | ends it again, which the cluster refuses without harm             |

use std::{collections::HashMap, sync::Arc};

use dfs_common::{
    FileId, InodeId, SessionId, Uuid,
    ledger::{Entry, Found, Ledger, RECORD_BYTES, Record},
    lock::{Class, Kind, Lock, Locks, Owner},
};
use parking_lot::{Mutex, MutexGuard};

/// Record kinds below this one belong to the client; the user of this crate may use the others in the same ledger.
pub const CLIENT_KINDS: u8 = 16;
const SESSION_KIND: u8 = 1;
const LOCK_KIND: u8 = 2;
const PENDING_KIND: u8 = 3;

/// Sequence numbers reserved for each process: more than it can use in its lifetime.
const SEQS_PER_PROCESS: u64 = 1 << 40;

/// The session state found in a ledger, and the ledger itself, in which the client records its own state from now on.
#[derive(Debug)]
pub struct SavedSession {
    ledger: Arc<Ledger>,
    /// How many processes used the ledger before this one.
    predecessors: u64,
    previous: Option<PreviousSession>,
    locks: SavedLocks,
    lock_entries: Vec<(InodeId, Entry)>,
    pending: Vec<(FileId, Entry)>,
    session_entry: Option<Entry>,
}

/// The locks of the previous process.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct SavedLocks {
    pub(crate) held: Vec<(InodeId, Lock)>,
    /// Those that it has given up, perhaps without telling the leader.
    pub(crate) leaving: Vec<(InodeId, Lock)>,
}

/// The session of the previous process.
#[derive(Clone, Copy, Debug)]
struct PreviousSession {
    client_id: Uuid,
    id: SessionId,
}

impl SavedSession {
    /// Takes the client's own records out of `found`, the records of `ledger`, and leaves the others there.
    #[must_use]
    pub fn new(ledger: Arc<Ledger>, found: &mut Found) -> Self {
        let mut saved = Self {
            ledger,
            predecessors: 0,
            previous: None,
            locks: SavedLocks::default(),
            lock_entries: Vec::new(),
            pending: Vec::new(),
            session_entry: None,
        };
        for (entry, record) in found.extract_if(.., |(_, record)| record[0] < CLIENT_KINDS) {
            match record[0] {
                SESSION_KIND => {
                    saved.predecessors = number(&record, 8);
                    let client_id = Uuid::from_slice(&record[16..32]).expect("16 bytes");
                    saved.previous = Some(PreviousSession {
                        client_id,
                        id: SessionId(number(&record, 32)),
                    });
                    saved.session_entry = Some(entry);
                }
                LOCK_KIND => {
                    let (ino, lock, is_leaving) = decode_lock(&record);
                    let locks = if is_leaving {
                        &mut saved.locks.leaving
                    } else {
                        &mut saved.locks.held
                    };
                    locks.push((ino, lock));
                    saved.lock_entries.push((ino, entry));
                }
                PENDING_KIND => {
                    let file_id = FileId(record[16..32].try_into().expect("16 bytes"));
                    saved.pending.push((file_id, entry));
                }
                // Written by a newer version of this program: unknown records are dropped.
                _ => {}
            }
        }
        saved
    }

    /// Whether a previous process left a session.
    #[must_use]
    pub fn is_inherited(&self) -> bool {
        self.previous.is_some()
    }

    /// The locks that the previous process held: inode, class, and number of the owner.
    #[must_use]
    pub fn locks(&self) -> Vec<(InodeId, Class, u64)> {
        self.locks
            .held
            .iter()
            .map(|(ino, lock)| (*ino, lock.class, lock.owner.number))
            .collect()
    }
}

fn number(record: &Record, at: usize) -> u64 {
    u64::from_le_bytes(record[at..at + 8].try_into().expect("8 bytes"))
}

fn put(record: &mut Record, at: usize, value: u64) {
    record[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

fn encode_lock(ino: InodeId, lock: &Lock, is_leaving: bool) -> Record {
    let mut record = [0; RECORD_BYTES];
    let class = u8::from(lock.class == Class::Record);
    let kind = u8::from(lock.kind == Kind::Exclusive);
    record[..4].copy_from_slice(&[LOCK_KIND, class, kind, u8::from(is_leaving)]);
    record[4..8].copy_from_slice(&lock.pid.to_le_bytes());
    for (at, value) in [
        (8, ino.0),
        (16, lock.owner.session.0),
        (24, lock.owner.number),
        (32, lock.start),
        (40, lock.end),
    ] {
        put(&mut record, at, value);
    }
    record
}

fn decode_lock(record: &Record) -> (InodeId, Lock, bool) {
    let lock = Lock {
        class: if record[1] == 1 {
            Class::Record
        } else {
            Class::Whole
        },
        kind: if record[2] == 1 {
            Kind::Exclusive
        } else {
            Kind::Shared
        },
        owner: Owner {
            session: SessionId(number(record, 16)),
            number: number(record, 24),
        },
        start: number(record, 32),
        end: number(record, 40),
        pid: u32::from_le_bytes(record[4..8].try_into().expect("4 bytes")),
    };
    (InodeId(number(record, 8)), lock, record[3] == 1)
}

/// Records the session of a running client for the next process. Without a ledger it records nothing.
#[derive(Debug, Default)]
pub(crate) struct SessionLedger(Option<Inner>);

#[derive(Debug)]
struct Inner {
    ledger: Arc<Ledger>,
    /// Number of this process among those that have used the ledger; the first one is 1.
    process: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The session of the previous process, until this one has opened a session.
    previous: Option<PreviousSession>,
    /// Pending versions of the previous process, to be ended in its session.
    to_end: Vec<FileId>,
    session: Option<Entry>,
    pending: HashMap<FileId, Entry>,
    locks: HashMap<InodeId, Vec<Entry>>,
}

impl SessionLedger {
    /// Continues what the previous process has left; also returns its locks.
    pub(crate) fn new(saved: SavedSession) -> (Self, SavedLocks) {
        let mut state = State {
            previous: saved.previous,
            session: saved.session_entry,
            ..State::default()
        };
        for (ino, entry) in saved.lock_entries {
            state.locks.entry(ino).or_default().push(entry);
        }
        for (file_id, entry) in saved.pending {
            state.to_end.push(file_id);
            state.pending.insert(file_id, entry);
        }
        let inner = Inner {
            ledger: saved.ledger,
            process: saved.predecessors + 1,
            state: Mutex::new(state),
        };
        (Self(Some(inner)), saved.locks)
    }

    fn state(inner: &Inner) -> MutexGuard<'_, State> {
        inner.state.lock()
    }

    /// The client id for opening a session: for the first session that of the previous process, then a random one.
    pub(crate) fn client_id(&self) -> Uuid {
        let previous = self
            .0
            .as_ref()
            .and_then(|inner| Self::state(inner).previous);
        previous.map_or_else(Uuid::random, |previous| previous.client_id)
    }

    /// Records a new session. Returns the number before its first sequence number, the pending versions to end in it,
    /// and the session of the previous process if the cluster has ended that one and opened another.
    pub(crate) fn session_opened(
        &self,
        client_id: Uuid,
        id: SessionId,
    ) -> (u64, Vec<FileId>, Option<SessionId>) {
        let Some(inner) = &self.0 else {
            return (0, Vec::new(), None);
        };
        let mut state = Self::state(inner);
        let previous = state.previous.take();
        let ended = previous
            .map(|previous| previous.id)
            .filter(|previous| *previous != id);
        let to_end = std::mem::take(&mut state.to_end);
        if previous.is_none() || ended.is_some() {
            // Pending versions end with their session, those of this process too.
            state.pending.clear();
        }
        let mut record = [0; RECORD_BYTES];
        record[0] = SESSION_KIND;
        put(&mut record, 8, inner.process);
        record[16..32].copy_from_slice(client_id.as_bytes());
        put(&mut record, 32, id.0);
        let outcome = match &state.session {
            Some(entry) => entry.set(&record),
            None => inner
                .ledger
                .put(&record)
                .map(|entry| state.session = Some(entry)),
        };
        log_failure(outcome, "a session");
        let to_end = if ended.is_some() { Vec::new() } else { to_end };
        (inner.process * SEQS_PER_PROCESS, to_end, ended)
    }

    /// Records a pending version that the cluster has opened, or is about to open.
    pub(crate) fn add_pending(&self, file_id: FileId) {
        let Some(inner) = &self.0 else { return };
        let mut record = [0; RECORD_BYTES];
        record[0] = PENDING_KIND;
        record[16..32].copy_from_slice(file_id.as_bytes());
        let put = inner.ledger.put(&record);
        log_failure(
            put.map(|entry| drop(Self::state(inner).pending.insert(file_id, entry))),
            "a pending version",
        );
    }

    /// Removes the record of a pending version that has ended.
    pub(crate) fn remove_pending(&self, file_id: FileId) {
        if let Some(inner) = &self.0 {
            Self::state(inner).pending.remove(&file_id);
        }
    }

    /// Replaces the recorded locks of a file by those that are held, and those whose release the leader has not
    /// confirmed.
    pub(crate) fn set_locks(&self, ino: InodeId, held: &Locks, leaving: &Locks) {
        let Some(inner) = &self.0 else { return };
        let records =
            [(held, false), (leaving, true)]
                .into_iter()
                .flat_map(|(locks, is_leaving)| {
                    let of_file = locks.iter().filter(move |(file, _)| *file == ino);
                    of_file.map(move |(_, lock)| encode_lock(ino, lock, is_leaving))
                });
        // The new records are written before the old ones go, so that every lock is recorded at any time.
        let entries: Result<Vec<_>, _> = records.map(|record| inner.ledger.put(&record)).collect();
        let outcome = entries.map(|entries| {
            let mut state = Self::state(inner);
            let _ = if entries.is_empty() {
                state.locks.remove(&ino)
            } else {
                state.locks.insert(ino, entries)
            };
        });
        log_failure(outcome, "a lock");
    }

    /// Removes the records of all locks.
    pub(crate) fn clear_locks(&self) {
        if let Some(inner) = &self.0 {
            Self::state(inner).locks.clear();
        }
    }
}

fn log_failure(outcome: std::io::Result<()>, what: &str) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "should this process crash, its successor will not know of {what}");
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    fn reopen(ledger: &Ledger) -> SavedSession {
        let file = File::from(
            ledger
                .descriptor()
                .try_clone_to_owned()
                .expect("a descriptor"),
        );
        let (ledger, mut found) = Ledger::open(file).expect("whole");
        ledger.take_over();
        let saved = SavedSession::new(ledger, &mut found);
        assert!(found.is_empty(), "all records are the client's");
        saved
    }

    fn lock(session: u64, start: u64) -> Lock {
        Lock {
            class: Class::Record,
            owner: Owner {
                session: SessionId(session),
                number: 77,
            },
            kind: Kind::Exclusive,
            start,
            end: start + 9,
            pid: 4321,
        }
    }

    #[test]
    fn a_successor_goes_on_in_the_same_session() {
        let ledger = Ledger::new().expect("memory");
        let (first, _) =
            SessionLedger::new(SavedSession::new(Arc::clone(&ledger), &mut Vec::new()));
        let client_id = first.client_id();
        let (base, to_end, ended) = first.session_opened(client_id, SessionId(5));
        assert_eq!((base, to_end.len(), ended), (SEQS_PER_PROCESS, 0, None));
        first.add_pending(FileId([1; 16]));
        first.add_pending(FileId([2; 16]));
        first.remove_pending(FileId([1; 16]));
        let locks = |all: &[(u64, Lock)]| {
            let mut locks = Locks::default();
            all.iter()
                .for_each(|(ino, lock)| locks.take(InodeId(*ino), *lock).expect("free"));
            locks
        };
        let none = Locks::default();
        first.set_locks(
            InodeId(12),
            &locks(&[(12, lock(5, 0)), (12, lock(5, 100)), (14, lock(5, 0))]),
            &none,
        );
        first.set_locks(
            InodeId(12),
            &locks(&[(12, lock(5, 100))]),
            &locks(&[(12, lock(5, 0))]),
        );
        first.set_locks(InodeId(13), &locks(&[(13, lock(5, 0))]), &none);
        first.set_locks(InodeId(13), &none, &none);

        let saved = reopen(&ledger);
        assert!(saved.is_inherited());
        assert_eq!(saved.locks(), [(InodeId(12), Class::Record, 77)]);
        let (second, locks) = SessionLedger::new(saved);
        let held = vec![(InodeId(12), lock(5, 100))];
        let leaving = vec![(InodeId(12), lock(5, 0))];
        assert_eq!(locks, SavedLocks { held, leaving });
        assert_eq!(second.client_id(), client_id);
        let (base, to_end, ended) = second.session_opened(client_id, SessionId(5));
        assert_eq!((base, ended), (2 * SEQS_PER_PROCESS, None));
        assert_eq!(to_end, [FileId([2; 16])]);
        assert_ne!(
            second.client_id(),
            client_id,
            "a session after that one is another one"
        );
        std::mem::forget(first);
    }

    #[test]
    fn nothing_is_ended_in_a_session_that_came_too_late() {
        let ledger = Ledger::new().expect("memory");
        let (first, _) =
            SessionLedger::new(SavedSession::new(Arc::clone(&ledger), &mut Vec::new()));
        let client_id = first.client_id();
        first.session_opened(client_id, SessionId(5));
        first.add_pending(FileId([1; 16]));
        let (second, _) = SessionLedger::new(reopen(&ledger));
        let (_, to_end, ended) = second.session_opened(client_id, SessionId(6));
        assert_eq!((to_end.len(), ended), (0, Some(SessionId(5))));
        assert!(
            reopen(&ledger).pending.is_empty(),
            "it went with the session"
        );
        std::mem::forget(first);
    }
}
