//! A table of advisory file locks: flock(2) locks and fcntl(2) record locks.
//!
//! The metadata leader has one table for all sessions, and each client has one for its own locks.
//! The two classes are independent, as on a local file system. A record lock replaces its owner's
//! existing locks in the range, and is split when part of it is unlocked.

use std::collections::{BTreeMap, BTreeSet};

use crate::{InodeId, SessionId};

/// The system call that creates the lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LockClass {
    /// flock(2): owned by an open file description.
    Flock,
    /// fcntl(2): owned by a process.
    Record,
}

/// Whether a lock is shared or exclusive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LockMode {
    /// Compatible with other shared locks.
    Shared,
    /// Conflicts with every other lock.
    Exclusive,
}

/// The owner of a lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LockOwner {
    /// Session of the client.
    pub session: SessionId,
    /// The kernel's lock owner id for the open file or process, unique within the session.
    pub number: u64,
}

/// A lock that is held or requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lock {
    /// The system call that created the lock.
    pub class: LockClass,
    /// The open file or process that owns it.
    pub owner: LockOwner,
    /// Shared or exclusive.
    pub kind: LockMode,
    /// First byte of its range.
    pub start: u64,
    /// Last byte of its range (inclusive).
    pub end: u64,
    /// The process that created the lock, for display only.
    pub pid: u32,
}

impl Lock {
    fn is_owned_by(&self, class: LockClass, owner: LockOwner) -> bool {
        (self.class, self.owner) == (class, owner)
    }

    fn overlaps(&self, start: u64, end: u64) -> bool {
        self.start <= end && start <= self.end
    }

    fn conflicts_with(&self, request: &Self) -> bool {
        self.class == request.class
            && self.owner != request.owner
            && self.overlaps(request.start, request.end)
            && (self.kind == LockMode::Exclusive || request.kind == LockMode::Exclusive)
    }
}

/// All held locks. Invariant: locks of the same owner and class do not overlap, and no two locks
/// conflict unless one of them was added with [`LockTable::restore`].
#[derive(Clone, Debug, Default)]
pub struct LockTable {
    files: BTreeMap<InodeId, Vec<Lock>>,
    /// Total number of locks.
    count: usize,
    /// Number of locks of each session that has any.
    session_counts: BTreeMap<SessionId, usize>,
    /// The files on which each session has a lock.
    session_files: BTreeSet<(SessionId, InodeId)>,
}

impl LockTable {
    /// Returns a held lock that conflicts with `request`.
    #[must_use]
    pub fn conflict(&self, ino: InodeId, request: &Lock) -> Option<Lock> {
        self.files
            .get(&ino)?
            .iter()
            .find(|held| held.conflicts_with(request))
            .copied()
    }

    /// Acquires a lock. As specified by flock(2), the owner's existing whole-file lock is released
    /// first; otherwise two owners upgrading from shared to exclusive would deadlock.
    ///
    /// # Errors
    /// Returns a conflicting lock. The owner's existing record locks are unchanged.
    pub fn try_lock(&mut self, ino: InodeId, request: Lock) -> Result<(), Lock> {
        if request.class == LockClass::Flock {
            self.unlock(ino, request.class, request.owner, 0, u64::MAX);
        }
        if let Some(conflict) = self.conflict(ino, &request) {
            return Err(conflict);
        }
        self.restore(ino, request);
        Ok(())
    }

    /// Adds a lock that was granted earlier, even if it conflicts with a lock of another owner. It
    /// replaces the owner's locks in its range.
    pub fn restore(&mut self, ino: InodeId, request: Lock) {
        self.unlock(
            ino,
            request.class,
            request.owner,
            request.start,
            request.end,
        );
        self.files.entry(ino).or_default().push(request);
        self.session_files.insert((request.owner.session, ino));
        self.count += 1;
        *self
            .session_counts
            .entry(request.owner.session)
            .or_default() += 1;
    }

    /// Releases the locks of `owner` in the inclusive byte range. Returns whether any lock was
    /// affected.
    pub fn unlock(
        &mut self,
        ino: InodeId,
        class: LockClass,
        owner: LockOwner,
        start: u64,
        end: u64,
    ) -> bool {
        let Some(held) = self.files.get_mut(&ino) else {
            return false;
        };
        let (overlapping, mut remaining): (Vec<Lock>, Vec<Lock>) = held
            .iter()
            .partition(|lock| lock.is_owned_by(class, owner) && lock.overlaps(start, end));
        for lock in &overlapping {
            if let Some(before) = start.checked_sub(1).filter(|before| lock.start <= *before) {
                remaining.push(Lock {
                    end: before,
                    ..*lock
                });
            }
            if let Some(after) = end.checked_add(1).filter(|after| *after <= lock.end) {
                remaining.push(Lock {
                    start: after,
                    ..*lock
                });
            }
        }
        self.count = self.count - held.len() + remaining.len();
        if let Some(count) = self.session_counts.get_mut(&owner.session) {
            *count = *count + remaining.len() - held.len();
            if *count == 0 {
                self.session_counts.remove(&owner.session);
            }
        }
        *held = remaining;
        if !held.iter().any(|lock| lock.owner.session == owner.session) {
            self.session_files.remove(&(owner.session, ino));
        }
        if held.is_empty() {
            self.files.remove(&ino);
        }
        !overlapping.is_empty()
    }

    /// Keeps only the locks of sessions for which `keep` returns true. Returns whether any lock was
    /// removed.
    pub fn retain(&mut self, keep: impl Fn(SessionId) -> bool) -> bool {
        let sessions = self.session_counts.keys().copied();
        let ended: Vec<_> = sessions.filter(|session| !keep(*session)).collect();
        for session in &ended {
            self.remove_session(*session);
        }
        !ended.is_empty()
    }

    /// Releases all locks of `session`, and returns whether it had any. It visits only the files on
    /// which the session has a lock.
    pub fn remove_session(&mut self, session: SessionId) -> bool {
        let Some(count) = self.session_counts.remove(&session) else {
            return false;
        };
        self.count -= count;
        let keys = (session, InodeId(0))..=(session, InodeId(u64::MAX));
        let locked: Vec<_> = self.session_files.range(keys).copied().collect();
        for (_, ino) in locked {
            self.session_files.remove(&(session, ino));
            if let Some(held) = self.files.get_mut(&ino) {
                held.retain(|lock| lock.owner.session != session);
                held.shrink_to_fit();
                if held.is_empty() {
                    self.files.remove(&ino);
                }
            }
        }
        true
    }

    /// Every lock, by inode.
    pub fn iter(&self) -> impl Iterator<Item = (InodeId, &Lock)> {
        self.files
            .iter()
            .flat_map(|(ino, held)| held.iter().map(|lock| (*ino, lock)))
    }

    /// Number of locks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Number of locks of one session.
    #[must_use]
    pub fn len_of(&self, session: SessionId) -> usize {
        self.session_counts.get(&session).copied().unwrap_or(0)
    }

    /// Whether there are no locks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: InodeId = InodeId(7);

    fn lock(owner: u64, kind: LockMode, start: u64, end: u64) -> Lock {
        let owner = LockOwner {
            session: SessionId(owner % 2),
            number: owner,
        };
        Lock {
            class: LockClass::Record,
            owner,
            kind,
            start,
            end,
            pid: 1,
        }
    }

    fn flock(owner: u64, kind: LockMode) -> Lock {
        Lock {
            class: LockClass::Flock,
            ..lock(owner, kind, 0, u64::MAX)
        }
    }

    #[test]
    fn shared_locks_coexist_and_exclusive_locks_conflict() {
        let mut locks = LockTable::default();
        locks
            .try_lock(FILE, flock(1, LockMode::Shared))
            .expect("free");
        locks
            .try_lock(FILE, flock(2, LockMode::Shared))
            .expect("shared");
        assert_eq!(
            locks
                .try_lock(FILE, flock(3, LockMode::Exclusive))
                .expect_err("held")
                .owner
                .number,
            1
        );
        locks
            .try_lock(FILE, lock(3, LockMode::Exclusive, 0, 9))
            .expect("the classes are independent");
        locks
            .try_lock(InodeId(8), flock(3, LockMode::Exclusive))
            .expect("another file");
    }

    #[test]
    fn concurrent_upgrades_do_not_deadlock() {
        let mut locks = LockTable::default();
        locks
            .try_lock(FILE, flock(1, LockMode::Shared))
            .expect("free");
        locks
            .try_lock(FILE, flock(2, LockMode::Shared))
            .expect("shared");
        locks
            .try_lock(FILE, flock(1, LockMode::Exclusive))
            .expect_err("owner 2 holds it");
        locks
            .try_lock(FILE, flock(2, LockMode::Exclusive))
            .expect("the failed upgrade released the lock of owner 1");
    }

    #[test]
    fn record_lock_is_split_and_replaced() {
        let mut locks = LockTable::default();
        locks
            .try_lock(FILE, lock(1, LockMode::Exclusive, 0, 99))
            .expect("free");
        locks
            .try_lock(FILE, lock(1, LockMode::Shared, 40, 59))
            .expect("same owner");
        locks
            .try_lock(FILE, lock(2, LockMode::Shared, 40, 59))
            .expect("shared now");
        locks
            .try_lock(FILE, lock(2, LockMode::Shared, 39, 40))
            .expect_err("39 is exclusive");
        assert!(locks.unlock(
            FILE,
            LockClass::Record,
            lock(1, LockMode::Shared, 0, 0).owner,
            0,
            9
        ));
        locks
            .try_lock(FILE, lock(3, LockMode::Exclusive, 0, 9))
            .expect("unlocked");
        locks
            .try_lock(FILE, lock(1, LockMode::Exclusive, 50, 60))
            .expect_err("shared with owner 2");
        assert!(!locks.retain(|_| true));
        assert!(
            locks.retain(|session| session != SessionId(1)),
            "the session of owners 1 and 3 ends"
        );
        assert_eq!(locks.len(), locks.iter().count());
        locks
            .try_lock(FILE, lock(1, LockMode::Exclusive, 0, 39))
            .expect("free again");
    }

    #[test]
    fn session_is_indexed_until_its_last_lock_on_a_file_ends() {
        let mut locks = LockTable::default();
        // The owners 1 and 3 belong to session 1.
        for owner in 1..=3 {
            locks
                .try_lock(FILE, flock(owner, LockMode::Shared))
                .expect("shared");
        }
        let first = flock(1, LockMode::Shared);
        assert!(locks.unlock(FILE, first.class, first.owner, 0, u64::MAX));
        assert!(locks.remove_session(SessionId(1)));
        assert!(!locks.remove_session(SessionId(1)));
        assert_eq!((locks.len(), locks.iter().count()), (1, 1));

        let second = flock(2, LockMode::Shared);
        assert!(locks.unlock(FILE, second.class, second.owner, 0, u64::MAX));
        assert!(locks.is_empty() && locks.session_files.is_empty());
    }

    proptest! {
            #[test]
            fn table_matches_per_byte_model(
                steps in proptest::collection::vec((0..4u64, 0..3u8, 0..12u64, 0..6u64), 1..80),
            ) {
                let mut locks = LockTable::default();
                let mut model: BTreeMap<(u64, u64), LockMode> = BTreeMap::new();
                for (owner, what, start, length) in steps {
                    let end = start + length;
    let kind = if what == 1 { LockMode::Shared } else { LockMode::Exclusive };
                    let request = lock(owner, kind, start, end);
                    if what == 0 {
                        locks.unlock(FILE, LockClass::Record, request.owner, start, end);
                        model.retain(|(byte, holder), _| *holder != owner || !(start..=end).contains(byte));
                        continue;
                    }
                    let is_free = model.iter().all(|((byte, holder), held)| {
                        *holder == owner || !(start..=end).contains(byte) || (*held, kind) == (LockMode::Shared, LockMode::Shared)
                    });
                    prop_assert_eq!(locks.try_lock(FILE, request).is_ok(), is_free);
                    if is_free {
                        model.extend((start..=end).map(|byte| ((byte, owner), kind)));
                    }
                    let bytes: BTreeMap<(u64, u64), LockMode> = locks
                        .iter()
                        .flat_map(|(_, held)| (held.start..=held.end).map(|byte| ((byte, held.owner.number), held.kind)))
                        .collect();
                    prop_assert_eq!(&bytes, &model);
                    prop_assert_eq!(locks.len(), locks.iter().count());
                }
            }
        }
}
