//! Decides when to write a Raft snapshot and how far to purge the log. openraft does neither on its
//! own.
//!
//! A node normally keeps the last [`RaftSettings::log_retain_entries`] entries before its snapshot.
//! It purges those too if the log is larger than `log_bytes_max`.
//!
//! The leader also keeps the entries that a follower still needs, within the limits of
//! [`LogRetention`] and a share of the free disk space. This matters most while it sends the
//! follower a Raft snapshot: if the entries after that snapshot were purged meanwhile, the follower
//! would need a second snapshot as soon as it has installed the first, and under constant load it
//! would never catch up.
//!
//! An entry that cannot be read from disk overrides these rules. As soon as a snapshot covers the
//! entry, the log is purged up to that snapshot.
//!
//! [`RaftSettings::log_retain_entries`]: crate::raft::settings::RaftSettings::log_retain_entries
//! [`LogRetention`]: crate::raft::settings::LogRetention

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_os::atomic_file;
use openraft::async_runtime::WatchReceiver as _;

use crate::{
    raft::{
        consensus::Raft,
        local::local_node::LocalNode,
        transport::{peer::Peer, peers::Peers},
    },
    raft_types::{LogId, RaftId, RaftMetrics, index_or_zero},
    wal::LogStore,
};

/// Minimum number of entries in a purge, because each purge writes a WAL record. A purge may be
/// smaller if it reaches the snapshot, or if `log_retain_entries` is smaller.
const PURGE_BATCH: u64 = 256;
/// Memory that each entry takes in the indexes of the WAL, in bytes.
pub(crate) const ENTRY_MEMORY_BYTES: u64 = 160;
/// The entries that the leader keeps for lagging followers may take 1/N of the disk space that
/// would be free without the log. The rest is left to the store. A Raft snapshot is not a separate
/// file, but a read transaction on the store's copy-on-write database. While the leader sends the
/// snapshot, the database cannot reuse the pages that later checkpoints replace, so its file grows.
const DISK_SHARE_DIVISOR: u64 = 4;
/// How long a measurement of the free disk space is used.
const DISK_MEASUREMENT_TTL: Duration = Duration::from_secs(1);
/// Minimum time between two checks. openraft's metrics change several times for each log entry.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What to ask of openraft.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LogCompaction {
    /// Write a snapshot, because the last one does not cover the entries to be purged.
    Snapshot,
    /// Purge the entries up to and including this index.
    Purge(u64),
}

/// The part of openraft's metrics on which compaction depends. Index 0 also stands for none.
struct LogProgress {
    applied: u64,
    /// The last index that the newest snapshot covers.
    snapshot: u64,
    /// The last entry that each member is known to have. `None` unless this node is the leader.
    matched: Option<BTreeMap<RaftId, Option<LogId>>>,
}

impl From<&RaftMetrics> for LogProgress {
    fn from(metrics: &RaftMetrics) -> Self {
        Self {
            applied: index_or_zero(metrics.last_applied),
            snapshot: index_or_zero(metrics.snapshot),
            matched: metrics.replication.clone(),
        }
    }
}

/// A follower for which the leader should keep its log.
struct WaitingFollower {
    peer: Arc<Peer>,
    /// The follower needs the entries after this index.
    position: u64,
}

/// Plans the compaction of this node's log.
pub(crate) struct LogCompactor {
    local: Arc<LocalNode>,
    peers: Arc<Peers>,
    log: LogStore,
    leading_since: Option<Instant>,
    /// The last measurement of the free disk space in bytes, with its time.
    free_bytes: Option<(Instant, u64)>,
    /// The snapshot index, and the applied index divided by the snapshot threshold, at the time of
    /// the last request for a snapshot. openraft ignores a request that arrives while it writes a
    /// snapshot, so the request is repeated when either value changes.
    last_snapshot_request: Option<(u64, u64)>,
}

impl LogCompactor {
    pub(crate) fn new(local: Arc<LocalNode>, peers: Arc<Peers>, log: LogStore) -> Self {
        Self {
            local,
            peers,
            log,
            leading_since: None,
            free_bytes: None,
            last_snapshot_request: None,
        }
    }

    /// Requests compactions as they become due, until Raft stops.
    pub(crate) async fn run(mut self, raft: Raft) {
        let mut metrics = raft.metrics();
        let mut unreadable = self.log.watch_unreadable();
        loop {
            let progress = LogProgress::from(&*metrics.borrow_and_update());
            for compaction in self.due(&progress) {
                // These fail only when the node is stopping.
                match compaction {
                    LogCompaction::Snapshot => drop(raft.trigger().snapshot().await),
                    LogCompaction::Purge(index) => drop(raft.trigger().purge_log(index).await),
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_running = tokio::select! {
                changed = metrics.changed() => changed.is_ok(),
                changed = unreadable.changed() => changed.is_ok(),
            };
            if !is_running {
                return;
            }
        }
    }

    /// Returns the compactions that are due. The caller must request all of them, because they are
    /// not returned again.
    fn due(&mut self, progress: &LogProgress) -> Vec<LogCompaction> {
        let mut due = Vec::new();
        if let Some(index) = self.plan_purge(progress) {
            self.log.release(index);
            due.push(LogCompaction::Purge(index));
        }
        let threshold = self.local.settings().snapshot_threshold.max(1);
        let request = Some((progress.snapshot, progress.applied / threshold));
        if self.last_snapshot_request != request && self.needs_snapshot(progress) {
            self.last_snapshot_request = request;
            due.push(LogCompaction::Snapshot);
        }
        due
    }

    fn needs_snapshot(&self, progress: &LogProgress) -> bool {
        let settings = self.local.settings();
        let LogProgress {
            applied, snapshot, ..
        } = *progress;
        let uncovered_unreadable = self
            .log
            .unreadable_index()
            .filter(|index| *index <= applied && snapshot < (*index).max(1));
        // The log can be too large although it has few entries, because the entry that commits a
        // large file takes megabytes.
        let is_too_large = self.log.live_bytes() > settings.log_bytes_max
            && self.log.bytes_after(snapshot) > settings.log_bytes_max / 2;
        applied.saturating_sub(snapshot) >= settings.snapshot_threshold
            || uncovered_unreadable.is_some()
            || is_too_large
    }

    /// Returns the index up to which the log is to be purged now.
    fn plan_purge(&mut self, progress: &LogProgress) -> Option<u64> {
        let snapshot = progress.snapshot;
        // openraft may not have carried out the last purge yet.
        let released = self.log.purged_index().max(self.log.released_index());
        let purged = released.unwrap_or(0);
        let followers = self.waiting_followers(progress, purged);
        // An unreadable entry cannot be replicated, so a follower that needs it is stuck. openraft
        // sends that follower a snapshot instead only once the entry has been purged.
        if let Some(unreadable) = self.log.unreadable_index()
            && released < Some(unreadable)
            && snapshot >= unreadable.max(1)
        {
            return Some(snapshot);
        }

        let settings = self.local.settings();
        let batch = PURGE_BATCH.min(settings.log_retain_entries);
        let mut index = if self.log.live_bytes() > settings.log_bytes_max {
            snapshot
        } else {
            snapshot.saturating_sub(settings.log_retain_entries)
        };
        for follower in &followers {
            if follower.position < index && self.can_keep_after(follower.position) {
                index = follower.position;
            }
        }
        if index <= purged || (index < purged + batch && index < snapshot) {
            return None;
        }
        for follower in &followers {
            if follower.position < index {
                follower.peer.record_log_overrun();
            }
        }
        Some(index)
    }

    /// Returns the followers for which the leader should keep its log, which starts after `purged`.
    /// A follower that is being sent a snapshot counts if the log still has all the entries that it
    /// needs afterwards. Any other follower counts unless it has been silent for `silence_max`.
    ///
    /// For a follower that has caught up, resets the count of log overruns, which are purges of
    /// entries that the follower still needed.
    fn waiting_followers(&mut self, progress: &LogProgress, purged: u64) -> Vec<WaitingFollower> {
        let mut followers = Vec::new();
        let Some(members) = &progress.matched else {
            self.leading_since = None;
            return followers;
        };
        let leading_for = self
            .leading_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        let silence_max = self.local.settings().log_retention.silence_max;
        for (&id, matched) in members {
            if id == self.local.id() {
                continue;
            }
            let Some(peer) = self.peers.find(id) else {
                continue;
            };
            let matched = index_or_zero(*matched);
            if matched >= progress.snapshot {
                peer.clear_log_overruns();
            }
            // Followers do not call each other, so a new leader knows nothing about the time before
            // its election, and counts a follower's silence from the election at the earliest.
            let silence = peer.last_seen().unwrap_or(leading_for).min(leading_for);
            // A follower needs the entries after the last snapshot that was sent to it. A peer that
            // is down or rejects snapshots is offered the newest snapshot ten times per second, so
            // its position keeps advancing, and does not prevent a purge.
            let snapshots = peer.snapshots();
            let position = matched.max(snapshots.index.unwrap_or(0));
            let is_waiting = if snapshots.active > 0 {
                position >= purged
            } else {
                silence < silence_max
            };
            if is_waiting {
                // A position before the start of the log means that the leader does not know the
                // follower's position yet, or is about to send it a new snapshot.
                let position = position.max(purged);
                followers.push(WaitingFollower { peer, position });
            }
        }
        followers
    }

    /// Whether the entries after `position` fit into the memory and the disk space that the leader
    /// may use for lagging followers.
    fn can_keep_after(&mut self, position: u64) -> bool {
        let entries = self.log.last_index().unwrap_or(0).saturating_sub(position);
        let memory_bytes = self.local.settings().log_retention.memory_bytes;
        let space_bytes = self.free_bytes().saturating_add(self.log.live_bytes());
        entries <= memory_bytes / ENTRY_MEMORY_BYTES
            && self.log.bytes_after(position) <= space_bytes / DISK_SHARE_DIVISOR
    }

    fn free_bytes(&mut self) -> u64 {
        if let Some((at, bytes)) = self.free_bytes
            && at.elapsed() < DISK_MEASUREMENT_TTL
        {
            return bytes;
        }
        // A file system that cannot report its usage may still accept writes, so assume that it has
        // space. The limit on memory still bounds the log. The handler of the `MetaStatus` RPC logs
        // the error.
        let usage = atomic_file::file_system_usage(&self.local.settings().data_dir);
        let bytes = usage.map_or(u64::MAX, |usage| usage.free_bytes);
        self.free_bytes = Some((Instant::now(), bytes));
        bytes
    }
}
