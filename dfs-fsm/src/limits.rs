//! The limits that several layers share. Changing one requires a new feature version.

/// A step of more than five minutes (in nanoseconds) is a clock jump. Smaller errors are negligible
/// compared with the trash retention, and a lower threshold would make an idle cluster write more
/// often.
pub const CLOCK_JUMP_MIN_NS: i64 = 300_000_000_000;
/// Maximum number of files in one [`FsOp::Commit`](crate::FsOp::Commit). It bounds the size of the
/// result, which the session caches.
pub const COMMIT_FILES_MAX: usize = 4096;
/// Maximum number of extents that the copies of one [`FsOp::Commit`](crate::FsOp::Commit) may add:
/// 4 TiB in chunks of 4 MiB. Without a limit, a small command could exhaust the memory of every
/// metadata node, and again whenever the log is replayed.
pub const COMMIT_COPY_EXTENTS_MAX: u64 = 1 << 20;
/// Maximum number of records that one step of a background operation processes, such as the entries
/// of removed trees that one command turns into garbage: a few tens of milliseconds of work.
pub const RELEASE_STEP: usize = 1000;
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
    /// See [`COMMIT_COPY_EXTENTS_MAX`].
    pub(crate) commit_copy_extents: u64,
}

impl Default for WorkLimits {
    fn default() -> Self {
        Self {
            step: RELEASE_STEP,
            commit_copy_extents: COMMIT_COPY_EXTENTS_MAX,
        }
    }
}
