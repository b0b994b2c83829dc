//! The limits that several layers share. Changing one requires a new feature version.

/// A step of more than five minutes (in nanoseconds) is a clock jump. Smaller errors are negligible
/// compared with the trash retention, and a lower threshold would make an idle cluster write more
/// often.
pub const CLOCK_JUMP_MIN_NS: i64 = 300_000_000_000;
/// Maximum number of files in one [`Commit`](dfs_proto::v1::Commit). It bounds the size of the
/// result, which the session caches.
pub const COMMIT_FILES_MAX: usize = 4096;
/// The work budget: the maximum number of records that one command reads and writes, including
/// those that it rolls back. It is about a second of work, or a change of 100,000 extents.
pub const COMMAND_RECORDS_MAX: u64 = 1 << 20;
/// Once a command has accessed this many records, it leaves the work that can wait to later steps.
const STEP_RECORDS: u64 = 1 << 17;
/// The records that releasing an extent and its chunk with three replicas accesses.
pub(crate) const RECORDS_PER_EXTENT: u64 = 16;
/// Maximum number of records that one step of a background operation processes, such as the entries
/// of removed trees that one command turns into garbage: a few tens of milliseconds of work.
pub const RELEASE_STEP: usize = 1000;
/// Maximum number of ancestors of a directory. No path that Linux accepts has half as many components.
pub(crate) const DIRECTORY_DEPTH_MAX: usize = 5000;
/// The metadata that every subvolume with a byte quota may have, in bytes.
pub(crate) const METADATA_BYTES_MIN: u64 = 16 << 20;
/// It may have one more byte of metadata for this many bytes of its quota. Files without extended
/// attributes then fit at least as well as into blocks of 4 KiB.
pub(crate) const QUOTA_BYTES_PER_METADATA_BYTE: u64 = 8;
/// The uncommitted uploads, and the unlinked open files, that every subvolume with a byte quota may
/// have, in bytes.
pub const TRANSIENT_BYTES_MIN: u64 = 256 << 20;
/// The metadata of an inode with one name, in bytes.
pub(crate) const INODE_METADATA_BYTES: u64 = 256;
/// The metadata of each further name, in bytes.
pub(crate) const LINK_METADATA_BYTES: u64 = 512;
/// The metadata of an extent, in bytes.
pub const EXTENT_METADATA_BYTES: u64 = 64;
/// Longest maintenance. For a longer outage, it is better to drain the node or to repair its
/// chunks.
pub(crate) const MAINTENANCE_HOURS_MAX: i64 = 24;
/// Longest name, address or rack of a storage node in bytes: a host name has at most 253, plus a
/// port.
pub(crate) const NODE_TEXT_MAX: usize = 260;
/// Maximum number of outcomes kept for one session. Clients acknowledge outcomes with every call,
/// so a session normally has no more of them than calls in flight. The limit protects against
/// clients that do not acknowledge.
pub(crate) const OUTCOMES_MAX: usize = 4096;

/// Bounds on the work of one command. They are the same on all nodes; tests use smaller ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WorkLimits {
    /// Number of records that one step of a background operation processes.
    pub(crate) step: usize,
    /// See [`STEP_RECORDS`].
    pub(crate) step_records: u64,
    /// See [`COMMAND_RECORDS_MAX`].
    pub(crate) command_records: u64,
    /// See [`DIRECTORY_DEPTH_MAX`].
    pub(crate) directory_depth: usize,
}

impl Default for WorkLimits {
    fn default() -> Self {
        Self {
            step: RELEASE_STEP,
            step_records: STEP_RECORDS,
            command_records: COMMAND_RECORDS_MAX,
            directory_depth: DIRECTORY_DEPTH_MAX,
        }
    }
}
