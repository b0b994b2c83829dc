//! Access to the operating system that both the SDK and the programs need: clocks, crash-safe
//! files, resource limits and failpoints.

pub mod allocator;
pub mod atomic_file;
pub mod clock;
pub mod failpoint;
pub mod page_cache;
pub mod record_file;
pub mod rlimit;

/// Serializes the tests that start a process with the tests that expect a file lock to be released.
/// Between fork and exec, a child shares all descriptors of the test process, and so keeps their
/// locks alive.
#[cfg(test)]
static CHILD_PROCESS: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
