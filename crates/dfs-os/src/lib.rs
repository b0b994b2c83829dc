//! Access to the operating system that both the SDK and the programs need: clocks, crash-safe
//! files, resource limits and failpoints.

pub mod allocator;
pub mod atomic_file;
pub mod clock;
pub mod failpoint;
pub mod page_cache;
pub mod record_file;
pub mod rlimit;
