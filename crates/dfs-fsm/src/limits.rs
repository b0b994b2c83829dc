//! The limits that several layers share. Changing one requires a new feature version.

/// If the timestamps of two consecutive Raft log entries differ by more than this (five minutes, in
/// nanoseconds), the difference is a *clock jump*, which does not count towards the age of trash
/// entries. Smaller clock errors are negligible compared with the trash retention. An idle leader
/// proposes empty entries to keep the difference below this threshold, so a lower value would make
/// an idle cluster write more often.
pub const CLOCK_JUMP_MIN_NS: i64 = 300_000_000_000;
/// Maximum number of files in one [`Commit`](dfs_proto::v1::Commit). It bounds the size of the
/// result, which the session caches.
pub const COMMIT_FILES_MAX: usize = 4096;
/// The work budget: the maximum number of records that one command reads and writes, including
/// those that it rolls back. It allows one to three seconds of work, or changing 100,000 extents.
pub const COMMAND_RECORDS_MAX: u64 = 1 << 20;
/// Once a command has accessed this many records, it defers the work that can wait, such as
/// releasing further extents, to later commands.
const STEP_RECORDS: u64 = 1 << 17;
/// The number of records that are accessed to release one extent whose chunk has three replicas.
pub(crate) const RECORDS_PER_EXTENT: u64 = 16;
/// Maximum number of records that one step of a background operation processes, such as the entries
/// of removed trees that one command turns into garbage: a few tens of milliseconds of work.
pub const RELEASE_STEP: usize = 1000;
/// Maximum number of ancestors of a directory. No path that Linux accepts has half as many
/// components.
pub(crate) const DIRECTORY_DEPTH_MAX: usize = 5000;
/// A subvolume with a byte quota also has a limit on its metadata. This is the fixed part of that
/// limit, in bytes.
pub(crate) const METADATA_BYTES_MIN: u64 = 16 << 20;
/// The metadata limit of a subvolume grows by one byte for this many bytes of its quota. The quota
/// then holds at least as many files without extended attributes as a file system of that size with
/// blocks of 4 KiB.
pub(crate) const QUOTA_BYTES_PER_METADATA_BYTE: u64 = 8;
/// A subvolume with a byte quota also limits its uncommitted uploads and, separately, its unlinked
/// open files. This is the fixed part of each limit, in bytes.
pub const TRANSIENT_BYTES_MIN: u64 = 256 << 20;
/// The bytes that an inode with one name counts towards the metadata limit.
pub(crate) const INODE_METADATA_BYTES: u64 = 256;
/// The bytes that each further hard link counts towards the metadata limit.
pub(crate) const LINK_METADATA_BYTES: u64 = 512;
/// The bytes that an extent counts towards the metadata limit.
pub const EXTENT_METADATA_BYTES: u64 = 64;
/// The longest time for which a storage node can be put into maintenance mode, in hours. For a
/// longer outage, it is better to drain the node or to repair its chunks.
pub(crate) const MAINTENANCE_HOURS_MAX: i64 = 24;
/// Longest name, address or rack of a storage node in bytes: a host name has at most 253, plus a
/// port.
pub(crate) const NODE_TEXT_MAX: usize = 260;
/// Maximum number of outcomes (results of mutations) that one session caches for retries. Clients
/// acknowledge outcomes with every call, so a session normally has no more of them than calls in
/// flight. The limit protects against clients that do not acknowledge.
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
