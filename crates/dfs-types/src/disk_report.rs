//! Reports from storage nodes about their disks (volumes) and scrubs.
//!
//! Times are nanoseconds since the Unix epoch, by the clock of the node.

use crate::Uuid;

/// The latest report about a disk.
#[derive(Clone, PartialEq, Debug)]
pub struct DiskReport {
    /// Random id stored in the volume's identity file.
    pub id: Uuid,
    /// Path of the data directory on its node.
    pub path: String,
    /// Why the disk is offline; `None` while it is online.
    pub failure: Option<String>,
    /// Whether the disk is online and serves reads, but cannot store or delete chunks.
    pub read_only: bool,
    /// Capacity for chunks in bytes.
    pub capacity_bytes: u64,
    /// Bytes of chunk files.
    pub used_bytes: u64,
    /// Number of chunk files.
    pub chunk_count: u64,
    /// Number of quarantined replicas, and their total size in bytes.
    pub quarantined: (u64, u64),
    /// State of the disk's scrub.
    pub scrub: ScrubReport,
    /// The file system that holds the data directory; `None` if it cannot be queried.
    pub file_system: Option<FileSystemUsage>,
    /// Median time to make a chunk durable in the last minutes, in milliseconds and at least 1;
    /// 0 if there were too few writes.
    pub sync_latency_ms: u64,
    /// State of the disk's I/O queue; `None` if the node runs release 0.2.0.
    pub load: Option<DiskLoad>,
}

/// The state of the I/O queue of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct DiskLoad {
    /// Whether the node treats it as a hard disk.
    pub rotating: bool,
    /// The share of the last seconds in which it had I/O in progress, 0 to 100.
    pub busy_percent: u32,
    /// Number of waiting and running I/O jobs.
    pub queue_length: u32,
}

/// Space and inodes of a local file system, from statvfs(3).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct FileSystemUsage {
    /// Size in bytes.
    pub total_bytes: u64,
    /// Bytes available to unprivileged processes.
    pub free_bytes: u64,
    /// Number of inodes; 0 if the file system has no inode limit.
    pub total_inodes: u64,
    /// Inodes available to unprivileged processes.
    pub free_inodes: u64,
}

/// The state of a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ScrubState {
    /// No pass is planned.
    #[default]
    Off,
    /// Waiting for the next scheduled pass.
    Waiting,
    /// A pass is in progress.
    Running,
    /// Paused by an administrator.
    Paused,
}

/// State and progress of a disk's scrub.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ScrubReport {
    /// The current state.
    pub state: ScrubState,
    /// Start of the pass in progress; 0 if there is none.
    pub started_ns: i64,
    /// Chunks verified in this pass.
    pub chunks: u64,
    /// Bytes verified.
    pub bytes: u64,
    /// Corrupt replicas found in this pass.
    pub corrupt: u64,
    /// Fraction of the pass that is done, 0 to 1.
    pub progress: f64,
    /// Bytes per second over the last minute, including pauses.
    pub bytes_per_s: f64,
    /// Milliseconds until the end of the pass, if known.
    pub eta_ms: Option<u64>,
    /// Start of the next pass; 0 if none is planned.
    pub next_ns: i64,
    /// The last complete pass.
    pub last: Option<ScrubPass>,
}

/// Statistics of a completed scrub pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct ScrubPass {
    /// Start time.
    pub started_ns: i64,
    /// End time.
    pub ended_ns: i64,
    /// Chunks verified.
    pub chunks: u64,
    /// Bytes verified.
    pub bytes: u64,
    /// Corrupt replicas found.
    pub bad: u64,
}

/// An administrator's action on scrubbing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScrubAction {
    /// Start a full pass now, even if one is in progress or paused.
    Start,
    /// Pause until [`ScrubAction::Resume`].
    Pause,
    /// Continue after a pause.
    Resume,
}

/// A scrub command for a node, which applies to all its disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubCommand {
    /// Sequence number. A node executes each command once.
    pub seq: u64,
    /// The action to take.
    pub action: ScrubAction,
}

/// An event on a disk, which is reported once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskEvent {
    /// Random id stored in the volume's identity file.
    pub id: Uuid,
    /// Path of the data directory on its node.
    pub path: String,
    /// What happened.
    pub kind: DiskEventKind,
}

/// The kind of a [`DiskEvent`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskEventKind {
    /// The disk was taken offline.
    Failed {
        /// Human-readable cause.
        reason: String,
        /// Number of replicas on the disk.
        replicas: u64,
    },
    /// The disk is back online.
    Recovered,
    /// A scrub pass completed.
    Pass(ScrubPass),
}
