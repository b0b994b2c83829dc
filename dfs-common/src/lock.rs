//! File locks: flock(2) and the record locks of fcntl(2), as a table that does not depend on the network.
//!
//! The metadata leader keeps one table for all sessions, and each client keeps one of its own locks. The two classes of
//! locks ignore each other, as on a local disk. A record lock replaces what its owner had in its range, and is split
//! when a part of it is given up.

use std::collections::BTreeMap;

use crate::{InodeId, SessionId};

/// The system call that creates the lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Class {
    /// flock(2): belongs to an open file.
    Whole,
    /// fcntl(2): belongs to a process.
    Record,
}

/// Which locks others may hold at the same time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// Other shared locks.
    Shared,
    /// None.
    Exclusive,
}

/// Owner of a lock: a number that the client's kernel has assigned, unique in its session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Owner {
    /// Session of the client.
    pub session: SessionId,
    /// The open file or process there.
    pub number: u64,
}

/// A lock that is held or requested.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lock {
    /// The system call that makes it.
    pub class: Class,
    /// The open file or process that owns it.
    pub owner: Owner,
    /// Whether others may hold a shared lock at the same time.
    pub kind: Kind,
    /// First byte of its range.
    pub start: u64,
    /// Last byte of its range (inclusive).
    pub end: u64,
    /// Process that created it, only for people.
    pub pid: u32,
}

impl Lock {
    fn is_of(&self, class: Class, owner: Owner) -> bool {
        (self.class, self.owner) == (class, owner)
    }

    fn overlaps(&self, start: u64, end: u64) -> bool {
        self.start <= end && start <= self.end
    }

    fn forbids(&self, wish: &Self) -> bool {
        self.class == wish.class
            && self.owner != wish.owner
            && self.overlaps(wish.start, wish.end)
            && (self.kind == Kind::Exclusive || wish.kind == Kind::Exclusive)
    }
}

/// All locks that are held. Invariant: no two of them conflict, and those of one owner and class do not overlap.
#[derive(Clone, Debug, Default)]
pub struct Locks {
    files: BTreeMap<InodeId, Vec<Lock>>,
    /// Number of all locks.
    count: usize,
}

impl Locks {
    /// A held lock that conflicts with `wish`.
    #[must_use]
    pub fn conflict(&self, ino: InodeId, wish: &Lock) -> Option<Lock> {
        self.files
            .get(&ino)?
            .iter()
            .find(|held| held.forbids(wish))
            .copied()
    }

    /// Takes a lock. A whole-file lock that the owner already holds is given up first, as specified by flock(2).
    /// Otherwise two owners that both want to change from shared to exclusive would wait for each other.
    ///
    /// # Errors
    /// A lock that conflicts. A record lock that the owner already has stays unchanged.
    pub fn take(&mut self, ino: InodeId, wish: Lock) -> Result<(), Lock> {
        if wish.class == Class::Whole {
            self.give_up(ino, wish.class, wish.owner, 0, u64::MAX);
        }
        if let Some(conflict) = self.conflict(ino, &wish) {
            return Err(conflict);
        }
        self.give_up(ino, wish.class, wish.owner, wish.start, wish.end);
        self.files.entry(ino).or_default().push(wish);
        self.count += 1;
        Ok(())
    }

    /// Gives up what `owner` holds between two bytes (inclusive). Returns whether that was anything.
    pub fn give_up(
        &mut self,
        ino: InodeId,
        class: Class,
        owner: Owner,
        start: u64,
        end: u64,
    ) -> bool {
        let Some(held) = self.files.get_mut(&ino) else {
            return false;
        };
        let (touched, mut rest): (Vec<Lock>, Vec<Lock>) = held
            .iter()
            .partition(|lock| lock.is_of(class, owner) && lock.overlaps(start, end));
        for lock in &touched {
            if let Some(before) = start.checked_sub(1).filter(|before| lock.start <= *before) {
                rest.push(Lock {
                    end: before,
                    ..*lock
                });
            }
            if let Some(behind) = end.checked_add(1).filter(|behind| *behind <= lock.end) {
                rest.push(Lock {
                    start: behind,
                    ..*lock
                });
            }
        }
        self.count = self.count - held.len() + rest.len();
        *held = rest;
        if held.is_empty() {
            self.files.remove(&ino);
        }
        !touched.is_empty()
    }

    /// Keeps only the locks of some sessions. Returns whether any lock was removed.
    pub fn retain(&mut self, keep: impl Fn(SessionId) -> bool) -> bool {
        let before = self.count;
        self.files
            .values_mut()
            .for_each(|held| held.retain(|lock| keep(lock.owner.session)));
        self.files.retain(|_, held| !held.is_empty());
        self.count = self.files.values().map(Vec::len).sum();
        self.count != before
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

    fn lock(owner: u64, kind: Kind, start: u64, end: u64) -> Lock {
        let owner = Owner {
            session: SessionId(owner % 2),
            number: owner,
        };
        Lock {
            class: Class::Record,
            owner,
            kind,
            start,
            end,
            pid: 1,
        }
    }

    fn whole(owner: u64, kind: Kind) -> Lock {
        Lock {
            class: Class::Whole,
            ..lock(owner, kind, 0, u64::MAX)
        }
    }

    #[test]
    fn shared_locks_go_together_and_exclusive_ones_do_not() {
        let mut locks = Locks::default();
        locks.take(FILE, whole(1, Kind::Shared)).expect("free");
        locks.take(FILE, whole(2, Kind::Shared)).expect("shared");
        assert_eq!(
            locks
                .take(FILE, whole(3, Kind::Exclusive))
                .expect_err("held")
                .owner
                .number,
            1
        );
        locks
            .take(FILE, lock(3, Kind::Exclusive, 0, 9))
            .expect("the classes do not see each other");
        locks
            .take(InodeId(8), whole(3, Kind::Exclusive))
            .expect("another file");
    }

    #[test]
    fn two_that_want_more_do_not_wait_for_each_other() {
        let mut locks = Locks::default();
        locks.take(FILE, whole(1, Kind::Shared)).expect("free");
        locks.take(FILE, whole(2, Kind::Shared)).expect("shared");
        locks
            .take(FILE, whole(1, Kind::Exclusive))
            .expect_err("2 has it");
        locks
            .take(FILE, whole(2, Kind::Exclusive))
            .expect("1 gave its own up when it asked for more");
    }

    #[test]
    fn a_record_lock_is_split_and_replaced() {
        let mut locks = Locks::default();
        locks
            .take(FILE, lock(1, Kind::Exclusive, 0, 99))
            .expect("free");
        locks
            .take(FILE, lock(1, Kind::Shared, 40, 59))
            .expect("its own");
        locks
            .take(FILE, lock(2, Kind::Shared, 40, 59))
            .expect("shared now");
        locks
            .take(FILE, lock(2, Kind::Shared, 39, 40))
            .expect_err("39 is exclusive");
        assert!(locks.give_up(FILE, Class::Record, lock(1, Kind::Shared, 0, 0).owner, 0, 9));
        locks
            .take(FILE, lock(3, Kind::Exclusive, 0, 9))
            .expect("given up");
        locks
            .take(FILE, lock(1, Kind::Exclusive, 50, 60))
            .expect_err("2 shares it");
        assert!(!locks.retain(|_| true));
        assert!(
            locks.retain(|session| session != SessionId(1)),
            "that of owners 1 and 3 ends"
        );
        assert_eq!(locks.len(), locks.iter().count());
        locks
            .take(FILE, lock(1, Kind::Exclusive, 0, 39))
            .expect("free again");
    }

    proptest! {
            #[test]
            fn the_table_is_what_a_map_of_bytes_says(
                steps in proptest::collection::vec((0..4u64, 0..3u8, 0..12u64, 0..6u64), 1..80),
            ) {
                let mut locks = Locks::default();
                let mut model: BTreeMap<(u64, u64), Kind> = BTreeMap::new();
                for (owner, what, start, length) in steps {
                    let end = start + length;
    let kind = if what == 1 { Kind::Shared } else { Kind::Exclusive };
                    let wish = lock(owner, kind, start, end);
                    if what == 0 {
                        locks.give_up(FILE, Class::Record, wish.owner, start, end);
                        model.retain(|(byte, who), _| *who != owner || !(start..=end).contains(byte));
                        continue;
                    }
                    let is_free = model.iter().all(|((byte, who), held)| {
                        *who == owner || !(start..=end).contains(byte) || (*held, kind) == (Kind::Shared, Kind::Shared)
                    });
                    prop_assert_eq!(locks.take(FILE, wish).is_ok(), is_free);
                    if is_free {
                        model.extend((start..=end).map(|byte| ((byte, owner), kind)));
                    }
                    let bytes: BTreeMap<(u64, u64), Kind> = locks
                        .iter()
                        .flat_map(|(_, held)| (held.start..=held.end).map(|byte| ((byte, held.owner.number), held.kind)))
                        .collect();
                    prop_assert_eq!(&bytes, &model);
                    prop_assert_eq!(locks.len(), locks.iter().count());
                }
            }
        }
}
