//! Change notifications, received by long-polling the leader.

use dfs_common::InodeId;

/// This client's position in the change feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WatchCursor {
    pub(crate) epoch: u64,
    pub(crate) seq: u64,
}

impl WatchCursor {
    /// Returns whether a client at this position has received every change before `other`.
    #[must_use]
    pub fn has_reached(self, other: Self) -> bool {
        self.epoch == other.epoch && self.seq >= other.seq
    }
}

/// A batch of changes from the change feed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeSet {
    /// The leader no longer has the changes since the cursor, so all caches must be invalidated.
    pub is_reset: bool,
    /// Directory and name of each entry that was created, removed or replaced.
    pub entries: Vec<(InodeId, Vec<u8>)>,
    /// Inodes whose attributes or content have changed, and deleted ones.
    pub inodes: Vec<InodeId>,
    /// Every change acknowledged before this instant has been received; `None` if more changes are
    /// waiting.
    pub as_of: Option<std::time::Instant>,
}
