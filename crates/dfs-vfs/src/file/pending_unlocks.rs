//! The unlocks that wait for the commit of what was written under their locks.
//!
//! An unlock stays pending after its system call has timed out, so its owner can make further
//! requests meanwhile. Two rules keep those safe:
//!
//! - A lock that is granted to the owner removes its range from the owner's pending unlocks.
//! - A later unlock of the owner also waits for the files of the pending ones.

use std::{collections::BTreeMap, sync::Arc};

use dfs_client::LockRequest;
use dfs_types::InodeId;
use tokio::sync::watch;

use super::{file_state::FileEvent, open_inode::OpenInode};
use crate::types::LockOwnerKey;

/// Files to commit, each with the event that commits it.
pub(crate) type ProtectedFiles = BTreeMap<InodeId, (Arc<OpenInode>, FileEvent)>;

struct UnlockState {
    owners: Vec<LockOwnerKey>,
    /// The parts of the requested range that are still to be unlocked.
    ranges: Vec<LockRequest>,
    files: ProtectedFiles,
}

#[derive(Default)]
struct UnlockTable {
    last_id: u64,
    unlocks: BTreeMap<u64, UnlockState>,
}

/// The pending unlocks of one mount.
#[derive(Clone, Default)]
pub(crate) struct PendingUnlocks(watch::Sender<UnlockTable>);

impl PendingUnlocks {
    /// Adds an unlock for `owners` that must commit `files` first. `range` is absent if the caller
    /// decides by itself what it unlocks.
    pub(crate) fn begin(
        &self,
        owners: Vec<LockOwnerKey>,
        range: Option<LockRequest>,
        mut files: ProtectedFiles,
    ) -> PendingUnlock {
        let mut id = 0;
        self.0.send_modify(|table| {
            for earlier in table.unlocks.values() {
                if earlier.owners.iter().any(|owner| owners.contains(owner)) {
                    for (ino, file) in &earlier.files {
                        files.entry(*ino).or_insert_with(|| file.clone());
                    }
                }
            }
            table.last_id += 1;
            id = table.last_id;
            let ranges = Vec::from_iter(range);
            table.unlocks.insert(
                id,
                UnlockState {
                    owners,
                    ranges,
                    files,
                },
            );
        });
        PendingUnlock {
            table: self.clone(),
            id,
        }
    }

    /// Records that the lock `granted` on `ino` is held, whatever was unlocked before.
    pub(crate) fn record_grant(&self, ino: InodeId, granted: LockRequest) {
        let owner = (ino, granted.class, granted.owner);
        self.0.send_modify(|table| {
            for unlock in table.unlocks.values_mut() {
                if unlock.owners.contains(&owner) {
                    let rest = unlock
                        .ranges
                        .iter()
                        .flat_map(|range| without(*range, granted));
                    unlock.ranges = rest.collect();
                }
            }
        });
    }

    /// Waits until no unlock is pending.
    pub(crate) async fn wait_until_empty(&self) {
        let mut table = self.0.subscribe();
        // This fails only without a sender, and `self` is one.
        drop(table.wait_for(|table| table.unlocks.is_empty()).await);
    }
}

/// Returns the parts of `range` before and after `hole`.
fn without(range: LockRequest, hole: LockRequest) -> impl Iterator<Item = LockRequest> {
    let before = (range.start < hole.start).then(|| LockRequest {
        end: range.end.min(hole.start - 1),
        ..range
    });
    let after = (hole.end < range.end).then(|| LockRequest {
        start: range.start.max(hole.end + 1),
        ..range
    });
    before.into_iter().chain(after)
}

/// One unlock, which is pending until this value is dropped.
pub(crate) struct PendingUnlock {
    table: PendingUnlocks,
    id: u64,
}

impl PendingUnlock {
    fn update<T>(&self, change: impl FnOnce(&mut UnlockState) -> T) -> T {
        let mut output = None;
        self.table.0.send_if_modified(|table| {
            output = table.unlocks.get_mut(&self.id).map(change);
            false
        });
        output.expect("an unlock stays in the table until it is dropped")
    }

    /// The files that are still to be committed.
    pub(crate) fn files(&self) -> ProtectedFiles {
        self.update(|unlock| unlock.files.clone())
    }

    /// Records that the changes of `ino` are committed, or have failed for good.
    pub(crate) fn remove_file(&self, ino: InodeId) {
        self.update(|unlock| unlock.files.remove(&ino));
    }

    /// Returns a range that is still to be unlocked.
    pub(crate) fn next_range(&self) -> Option<LockRequest> {
        self.update(|unlock| unlock.ranges.first().copied())
    }

    /// Removes `range`. Returns false if the owner has locked a part of it since
    /// [`Self::next_range`] returned it.
    pub(crate) fn take_range(&self, range: LockRequest) -> bool {
        self.update(|unlock| {
            let position = unlock.ranges.iter().position(|other| *other == range);
            position.map(|at| unlock.ranges.remove(at)).is_some()
        })
    }
}

impl Drop for PendingUnlock {
    fn drop(&mut self) {
        self.table
            .0
            .send_modify(|table| drop(table.unlocks.remove(&self.id)));
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::lock::LockClass;

    use super::*;
    use crate::file::locks::whole_file;

    const FILE: InodeId = InodeId(7);

    fn range(owner: u64, start: u64, end: u64) -> LockRequest {
        LockRequest {
            start,
            end,
            ..whole_file(LockClass::Record, owner)
        }
    }

    #[test]
    fn range_that_is_locked_again_is_not_unlocked() {
        let unlocks = PendingUnlocks::default();
        let owners = vec![(FILE, LockClass::Record, 1)];
        let unlock = unlocks.begin(owners, Some(range(1, 0, 99)), ProtectedFiles::new());
        unlocks.record_grant(FILE, range(2, 0, 99));
        assert_eq!(unlock.next_range(), Some(range(1, 0, 99)));
        unlocks.record_grant(FILE, range(1, 10, 19));
        unlocks.record_grant(FILE, range(1, 200, 299));
        assert!(!unlock.take_range(range(1, 0, 99)));
        assert!(unlock.take_range(range(1, 0, 9)));
        assert!(unlock.take_range(range(1, 20, 99)));
        assert_eq!(unlock.next_range(), None);
    }
}
