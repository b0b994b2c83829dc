//! Access to the operating system that both the SDK and the programs need: clocks, crash-safe
//! files, resource limits and failpoints.

pub mod allocator;
pub mod atomic_file;
pub mod clock;
pub mod failpoint;
pub mod page_cache;
pub mod record_file;
pub mod rlimit;

/// Held by a test that starts a process, and by one that expects a file lock to end. Between fork and exec,
/// a child shares all descriptors of the test process, and with them their locks.
#[cfg(test)]
static CHILD_PROCESS: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
