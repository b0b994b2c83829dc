//! Settings of the leader's components. Cluster-wide settings (replication, chunk size, write
//! quorum) are in the replicated state instead.

use std::{num::NonZeroU64, time::Duration};

/// Settings of the leader's components.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderSettings {
    /// Interval of the background tasks.
    pub tick: Duration,
    /// Heartbeat interval of storage nodes.
    pub heartbeat: Duration,
    /// Time without a heartbeat after which a storage node is suspect.
    pub suspect: Duration,
    /// Time without a heartbeat after which a storage node is dead and its replicas count as lost.
    pub dead: Duration,
    /// Time without a renewal after which a session expires.
    pub session_lease: Duration,
    /// Maximum number of sessions of an unrestricted credential. Requests that open sessions
    /// concurrently can each exceed the limit by one.
    pub sessions_max: usize,
    /// Session renewal interval. After a failover, garbage collection waits for two intervals.
    pub renewal: Duration,
    /// Maximum time for which a new leader waits for sessions to report their name reservations:
    /// the names of files that they have created but not committed yet.
    pub reservation_recovery: Duration,
    /// How long a name reservation is kept after its last confirmation, even if the session's
    /// renewals do not list it.
    pub reservation_grace: Duration,
    /// Age at which an unlinked file that is neither in the trash nor open is deleted for good.
    pub gc_grace: Duration,
    /// Age at which an orphan chunk, which no file references, is deleted if its origin is unknown.
    /// Longer than the session lease, so that its writer's session has expired by then.
    pub orphan_grace: Duration,
    /// Maximum number of orphan replicas that the leader tracks; the default takes about 50 MB. One
    /// subvolume gets at most half of this number. Orphans that do not fit are found again by full
    /// chunk reports.
    pub orphans_max: usize,
    /// Interval between regular full chunk reports of a node.
    pub full_report_interval: Duration,
    /// Delay after a failover before the first full chunk report of a node that did not restart, so
    /// that a failover does not trigger a scan.
    pub full_report_delay: Duration,
    /// Maximum number of entries in one page of a full chunk report.
    pub full_report_page: u32,
    /// Maximum number of deletions in one heartbeat response.
    pub delete_page: usize,
    /// Maximum number of unlinked files that one command deletes.
    pub release_batch: usize,
    /// Maximum number of records in a page of a snapshot stream, the difference between two
    /// snapshots that mirrors and backups transfer. At least 1.
    pub stream_page_records: u32,
    /// Fraction of capacity, in thousandths, that must stay free on as many nodes as the
    /// replication factor. Below that, the oldest trash is evicted early.
    pub trash_headroom_per_mille: u64,
    /// How long a client may use a placement, the nodes that the leader has chosen for a new chunk.
    pub placement_ttl: Duration,
    /// Bytes of a storage node that placement leaves free, in addition to what the node itself
    /// reserves.
    pub reserve_bytes: u64,
    /// How long the nodes of a chunk must have been in their current state before an excess replica
    /// is deleted, because a node that has returned may fail again.
    pub trim_grace: Duration,
    /// If set, the leader makes this the lifetime of the cluster's certificates.
    pub certificate_lifetime: Option<Duration>,
    /// Bytes of data per second and storage node that are converted to erasure-coded stripes or
    /// back; 0 stops the conversion.
    pub erasure_bytes_per_s: u64,
    /// Limits of repair.
    pub repair: RepairSettings,
    /// Thresholds and limits of compaction.
    pub compaction: CompactionSettings,
}

/// Limits of repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairSettings {
    /// Maximum number of running and queued jobs per source node and priority. Large enough that a
    /// source with small chunks does not run out of jobs between two heartbeats. Separate limits on
    /// streams bound how many of the jobs run concurrently.
    pub queue_jobs: usize,
    /// Maximum total size in bytes of the running and queued jobs of a source node, for each of its
    /// disks.
    pub queue_bytes: u64,
    /// Maximum number of jobs in total, which bounds the leader's memory.
    pub jobs_max: usize,
    /// Time after which a job without a result is planned again. Large chunks get longer, see
    /// [`Self::job_timeout_for`].
    pub job_timeout: Duration,
    /// Grace period before a chunk is repaired if all its recorded replicas are alive: the last
    /// replica of a new chunk is usually still being written.
    pub grace: Duration,
    /// Initial backoff for a chunk and node after a failed job; doubled with each further failure.
    pub backoff: Duration,
    /// Maximum backoff.
    pub backoff_max: Duration,
    /// Number of chunks in each of a round's two scans. One scan starts at the chunks with the
    /// fewest replicas, the other where the last round stopped.
    pub window: usize,
}

/// Bytes that can be copied within one job timeout even over a slow link. Larger chunks get more
/// time.
const TIMEOUT_REFERENCE_BYTES: u32 = 4 << 20;

impl RepairSettings {
    /// Returns the timeout of a job for a chunk of `length` bytes.
    #[must_use]
    pub fn job_timeout_for(&self, length: u32) -> Duration {
        self.job_timeout * length.div_ceil(TIMEOUT_REFERENCE_BYTES).max(1)
    }
}

impl Default for RepairSettings {
    fn default() -> Self {
        Self {
            queue_jobs: 512,
            queue_bytes: 128 << 20,
            jobs_max: 65_536,
            job_timeout: Duration::from_secs(30),
            grace: Duration::from_secs(5),
            backoff: Duration::from_secs(5),
            backoff_max: Duration::from_secs(300),
            window: 1024,
        }
    }
}

impl Default for LeaderSettings {
    fn default() -> Self {
        Self {
            tick: Duration::from_millis(500),
            heartbeat: Duration::from_secs(3),
            suspect: Duration::from_secs(10),
            dead: Duration::from_secs(30),
            session_lease: Duration::from_secs(60),
            sessions_max: 16_384,
            renewal: Duration::from_secs(10),
            reservation_recovery: Duration::from_secs(5),
            reservation_grace: Duration::from_secs(5),
            gc_grace: Duration::from_secs(60),
            orphan_grace: Duration::from_secs(3 * 24 * 3600),
            orphans_max: 200_000,
            full_report_interval: Duration::from_secs(6 * 3600),
            full_report_delay: Duration::from_secs(120),
            full_report_page: 1000,
            delete_page: 1000,
            release_batch: 1024,
            stream_page_records: 4096,
            trash_headroom_per_mille: 50,
            placement_ttl: Duration::from_secs(10),
            reserve_bytes: 0,
            trim_grace: Duration::from_secs(60),
            certificate_lifetime: None,
            erasure_bytes_per_s: 10 << 20,
            repair: RepairSettings::default(),
            compaction: CompactionSettings::default(),
        }
    }
}

impl LeaderSettings {
    /// Raises the limit on sessions to the number that takes a quarter of `memory_bytes`. A session
    /// takes about 64 KiB with its connection.
    #[must_use]
    pub fn with_memory(mut self, memory_bytes: u64) -> Self {
        let sessions = usize::try_from(memory_bytes / 4 / (64 << 10)).unwrap_or(usize::MAX);
        self.sessions_max = self.sessions_max.max(sessions);
        self
    }

    /// Sets the session lease, and the renewal interval to a sixth of it, so that five renewals may
    /// be lost.
    #[must_use]
    pub fn with_session_lease(mut self, lease: Duration) -> Self {
        self.session_lease = lease;
        self.renewal = lease / 6;
        self.orphan_grace = self.orphan_grace.max(lease * 2);
        self
    }
}

/// The thresholds at which a window is compacted. A window is an aligned range of a file that is as
/// long as the chunk size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionThresholds {
    /// Minimum number of fragments (extents or chunks) that a job must remove.
    pub fragments_min: NonZeroU64,
    /// Maximum number of bytes that a job may copy per fragment that it removes.
    pub bytes_per_fragment: NonZeroU64,
    /// If more than this percentage of a chunk is dead (no longer referenced by any extent), its
    /// live extents are copied so that the chunk can be deleted.
    pub dead_percent: u64,
    /// A chunk with fewer dead bytes than this is never copied because of its dead bytes.
    pub dead_bytes_min: u64,
}

/// Thresholds and limits of compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompactionSettings {
    /// Bytes per second of new chunks in the whole cluster, not counting replicas; 0 disables
    /// compaction. With `None`, the rate follows the number of disks.
    pub bytes_per_s: Option<u64>,
    /// Time without a commit after which a file is idle.
    pub idle_time: Duration,
    /// Thresholds for files that are being written. They must be at least as strict as `idle`.
    pub busy: CompactionThresholds,
    /// Thresholds for idle files.
    pub idle: CompactionThresholds,
    /// Maximum number of jobs that a storage node runs.
    pub jobs_per_node: usize,
    /// Maximum number of jobs in total, which bounds the leader's memory.
    pub jobs_max: usize,
    /// Time after which a job without a result is cancelled.
    pub job_timeout: Duration,
    /// Time for which a file gets no new job after one has failed.
    pub backoff: Duration,
    /// Pause between two scans over all files.
    pub scan_interval: Duration,
}

impl CompactionSettings {
    /// Returns settings for tests: a job needs to remove only one fragment or one dead byte, and
    /// files are always idle.
    #[must_use]
    pub fn eager() -> Self {
        let thresholds = CompactionThresholds {
            fragments_min: NonZeroU64::MIN,
            bytes_per_fragment: NonZeroU64::MAX,
            dead_percent: 0,
            dead_bytes_min: 1,
        };
        Self {
            idle_time: Duration::ZERO,
            busy: thresholds,
            idle: thresholds,
            job_timeout: Duration::from_secs(20),
            backoff: Duration::from_secs(1),
            scan_interval: Duration::from_secs(10),
            ..Self::default()
        }
    }
}

impl Default for CompactionSettings {
    fn default() -> Self {
        Self {
            bytes_per_s: None,
            idle_time: Duration::from_secs(10),
            // Random 4 KiB overwrites reach these thresholds after about 355 writes to a 4 MiB
            // window, so compaction writes about three times as much as the client.
            busy: CompactionThresholds {
                fragments_min: NonZeroU64::new(64).expect("not zero"),
                bytes_per_fragment: NonZeroU64::new(8 << 10).expect("not zero"),
                dead_percent: 90,
                dead_bytes_min: 64 << 10,
            },
            // Chunks that are at most a fifth dead take at most 1.25 times their live bytes.
            idle: CompactionThresholds {
                fragments_min: NonZeroU64::new(16).expect("not zero"),
                bytes_per_fragment: NonZeroU64::new(64 << 10).expect("not zero"),
                dead_percent: 20,
                dead_bytes_min: 4 << 10,
            },
            jobs_per_node: 2,
            jobs_max: 1024,
            job_timeout: Duration::from_secs(60),
            backoff: Duration::from_secs(10),
            scan_interval: Duration::from_secs(3600),
        }
    }
}
