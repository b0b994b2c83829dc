//! The name locks of the mutations in progress. Mutations of the same name are serialized here, and
//! nowhere else. "Who may create a name" in `docs/metadata.md` gives an overview.
//!
//! A mutation locks the names of its footprint once, and upgrades the locks before it is proposed.
//! A *batch* is a mutation that carries changes from a client's write-behind log.
//!
//! | mode | begins | who waits for it |
//! |---|---|---|
//! | [`LockMode::Preparing`] | before the recalls | other mutations, except batches |
//! | [`LockMode::Proposed`] | with the check against the reservations | all mutations, and requests for reservations |
//!
//! # Why the names are locked before the recalls
//!
//! An unlink looks up its name to learn which inode to recall. If a rename could put another inode
//! there afterwards, the unlink would change that inode while clients still have it cached.
//!
//! # Why batches and reservations do not wait for a `Preparing` lock
//!
//! A recall of an exclusive lease completes only when its holder has sent its batches and reported
//! its reservations, which may concern the very name that the recalling mutation has locked. If
//! these requests waited for the lock, the mutation and the holder would wait for each other until
//! the recall timed out, and the holder's logged changes would be lost. Batches and reservations
//! therefore wait only for `Proposed` locks, whose owners wait for nothing but Raft.
//!
//! Both steps take all their locks at once or none, so mutations cannot deadlock among themselves.

use std::collections::BTreeMap;

use dfs_lease::DentryName;
use dfs_types::InodeId;

/// What a lock protects.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum LockTarget {
    /// An entry that may be created, replaced or removed.
    Entry(DentryName),
    /// A directory that may be removed, or in which a batch may change any name.
    Directory(InodeId),
}

/// The stage of the mutation that owns a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum LockMode {
    /// The mutation has not been checked against the reservations yet, and may be waiting for
    /// clients to answer recalls.
    #[default]
    Preparing,
    /// The mutation has passed the check, and may be in the Raft log.
    Proposed,
}

/// The locks of one mutation, which must be passed to [`NameLockTable::unlock`].
#[derive(Debug, Default)]
pub(super) struct NameLocks {
    /// Without duplicates.
    targets: Vec<LockTarget>,
    mode: LockMode,
}

impl NameLocks {
    pub(super) fn mode(&self) -> LockMode {
        self.mode
    }

    pub(super) fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }
}

/// The mutations that have locked one target.
#[derive(Debug, Default)]
struct LockOwners {
    /// The number of owners. It exceeds 1 only if batches are among them.
    count: usize,
    /// Whether one of them is in [`LockMode::Proposed`].
    is_proposed: bool,
}

/// The owners of all locked targets.
#[derive(Debug, Default)]
pub(super) struct NameLockTable(BTreeMap<LockTarget, LockOwners>);

impl NameLockTable {
    /// Returns whether a mutation has locked `target` in any mode.
    pub(super) fn is_locked(&self, target: &LockTarget) -> bool {
        self.0.contains_key(target)
    }

    /// Returns whether a mutation has locked `target` in [`LockMode::Proposed`].
    pub(super) fn is_proposed(&self, target: &LockTarget) -> bool {
        self.0.get(target).is_some_and(|owners| owners.is_proposed)
    }

    /// Locks `targets` in `mode`. The caller has checked that no other lock conflicts.
    pub(super) fn lock(&mut self, mut targets: Vec<LockTarget>, mode: LockMode) -> NameLocks {
        targets.sort_unstable();
        targets.dedup();
        for target in &targets {
            let owners = self.0.entry(target.clone()).or_default();
            owners.count += 1;
            owners.is_proposed |= mode == LockMode::Proposed;
        }
        NameLocks { targets, mode }
    }

    /// Releases `locks`, and returns their targets.
    pub(super) fn unlock(&mut self, locks: NameLocks) -> Vec<LockTarget> {
        for target in &locks.targets {
            let Some(owners) = self.0.get_mut(target) else {
                continue;
            };
            owners.count -= 1;
            owners.is_proposed &= locks.mode != LockMode::Proposed;
            if owners.count == 0 {
                self.0.remove(target);
            }
        }
        locks.targets
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
