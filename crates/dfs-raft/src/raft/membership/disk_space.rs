//! Decides whether the voters have enough disk space for the metadata to grow.
//!
//! Each node keeps a reserve of free disk space, so that deletions and administrative commands
//! still work when the metadata may no longer grow. A follower with less free space than its
//! reserve says so in its heartbeat responses. If the follower stops responding, the leader keeps
//! using its last report, because a full disk may be the reason.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use dfs_os::atomic_file;
use parking_lot::Mutex;

/// The reserve in percent of the file system: half of the free space at which the health report
/// warns.
const RESERVE_PERCENT: u64 = 5;
/// Maximum reserve in bytes.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// Free space that cannot be used up, down to the reserve, within [`AMPLE_PERIOD`].
const AMPLE_BYTES: u64 = 4 * RESERVE_BYTES_MAX;
/// How long a disk with ample space is not measured again. The free space is checked for every
/// mutation, so this saves a system call on most of them.
const AMPLE_PERIOD: Duration = Duration::from_millis(100);

/// A node that is below its reserve.
pub(crate) struct LowDisk<'a> {
    pub(crate) node: &'a str,
    pub(crate) free_bytes: u64,
}

/// The file system of this node's data directory.
pub(crate) struct DataDisk {
    dir: PathBuf,
    /// When the file system was last seen to have [`AMPLE_BYTES`] free.
    ample_at: Mutex<Option<Instant>>,
}

impl DataDisk {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            ample_at: Mutex::default(),
        }
    }

    /// Returns the free bytes if they are below the reserve.
    pub(crate) fn free_bytes_if_low(&self) -> Option<u64> {
        let now = Instant::now();
        if self
            .ample_at
            .lock()
            .is_some_and(|at| now < at + AMPLE_PERIOD)
        {
            return None;
        }
        // A file system that cannot report its usage may still accept writes. The handler of the
        // `MetaStatus` RPC logs the error.
        let disk = atomic_file::file_system_usage(&self.dir).ok()?;
        *self.ample_at.lock() = (disk.free_bytes >= AMPLE_BYTES).then_some(now);
        let reserve_bytes = RESERVE_BYTES_MAX.min(disk.total_bytes / 100 * RESERVE_PERCENT);
        (disk.free_bytes < reserve_bytes).then_some(disk.free_bytes)
    }
}

/// Returns a message that explains why the metadata must not grow, or `None` if it may. It must not
/// grow if `leader` is among the `low` voters, or if the voters with enough space are not a
/// majority.
pub(super) fn shortage(leader: &str, voter_count: usize, low: &[LowDisk<'_>]) -> Option<String> {
    let subject = if low.iter().any(|disk| disk.node == leader) {
        "the metadata leader is"
    } else if low.len() * 2 >= voter_count && !low.is_empty() {
        "too many metadata nodes are"
    } else {
        return None;
    };
    let disks: Vec<String> = low
        .iter()
        .map(|disk| format!("{} has {} bytes free", disk.node, disk.free_bytes))
        .collect();
    Some(format!("{subject} low on disk space: {}", disks.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shortage_with(voter_count: usize, low: &[&str]) -> Option<String> {
        let free_bytes = 7;
        let low: Vec<_> = low
            .iter()
            .map(|&node| LowDisk { node, free_bytes })
            .collect();
        shortage("a", voter_count, &low)
    }

    #[test]
    fn growth_needs_a_majority_with_space() {
        assert_eq!(shortage_with(1, &[]), None);
        assert_eq!(shortage_with(3, &["b"]), None);
        assert_eq!(shortage_with(5, &["b", "c"]), None);
        assert!(shortage_with(2, &["b"]).is_some());
        assert!(shortage_with(4, &["b", "c"]).is_some());
        assert_eq!(
            shortage_with(3, &["b", "c"]).as_deref(),
            Some(
                "too many metadata nodes are low on disk space: b has 7 bytes free, c has 7 bytes free"
            )
        );
    }

    #[test]
    fn growth_needs_space_on_the_leader() {
        assert!(shortage_with(1, &["a"]).is_some());
        assert_eq!(
            shortage_with(3, &["a"]).as_deref(),
            Some("the metadata leader is low on disk space: a has 7 bytes free")
        );
    }
}
