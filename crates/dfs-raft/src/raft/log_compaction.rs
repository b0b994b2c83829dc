//! Decides when to write a Raft snapshot and when to purge the log.

use super::{peers::Peers, settings::RaftSettings};
use crate::wal::LogStore;

/// Factor by which the log may exceed its size limit while a member installs a snapshot (4 GiB by
/// default). Loading a snapshot of a hundred million files takes minutes.
const CATCH_UP_LOG_FACTOR: u64 = 16;
/// Maximum number of log entries during that time. Each takes about 160 bytes in the WAL's indexes.
const CATCH_UP_ENTRIES_MAX: usize = 1_000_000;

/// How to compact a log that has grown too long or has an unreadable entry. A few entries can be
/// too large, because the commit of a large file takes megabytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LogCompaction {
    /// Write a snapshot, because the last one does not cover the entries to be purged.
    Snapshot,
    /// Purge the entries that the snapshot covers but that were retained for lagging followers.
    Purge,
}

impl LogCompaction {
    /// Returns the compaction that is due. `snapshot` is the last index covered by the newest
    /// snapshot.
    pub(super) fn due(
        settings: &RaftSettings,
        log: &LogStore,
        peers: &Peers,
        applied: u64,
        snapshot: u64,
    ) -> Option<Self> {
        if let Some(unreadable) = log.unreadable_index()
            && log.purged_index() < Some(unreadable)
            && applied >= unreadable
        {
            // Index 0 also stands for the absence of a snapshot.
            return Some(if snapshot >= unreadable.max(1) {
                Self::Purge
            } else {
                Self::Snapshot
            });
        }
        let bytes_max = settings.log_bytes_max;
        // A member that installs a snapshot needs the entries after it next. Without them it would
        // need another snapshot, and under load might never catch up.
        if peers.need_log()
            && log.live_bytes() <= bytes_max.saturating_mul(CATCH_UP_LOG_FACTOR)
            && log.live_entries() <= CATCH_UP_ENTRIES_MAX
        {
            return None;
        }
        if applied.saturating_sub(snapshot) >= settings.snapshot_threshold {
            return Some(Self::Snapshot);
        }
        if log.live_bytes() <= bytes_max {
            return None;
        }
        let is_recent = log.bytes_after(snapshot) <= bytes_max / 2;
        Some(if is_recent {
            Self::Purge
        } else {
            Self::Snapshot
        })
    }
}
