//! The Tokio runtime of a daemon.

use tokio::runtime::Builder;

/// Returns a builder for a runtime with `threads` worker threads. Blocking work has a separate
/// pool.
///
/// Daemons use one thread by default, even on large machines. That avoids cross-thread wake-ups,
/// which dominate the CPU cost of a small RPC, and one thread can transfer about 2 GB/s.
#[must_use]
pub fn builder(threads: u16) -> Builder {
    let mut builder = match threads {
        0 | 1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder
        .worker_threads(usize::from(threads.max(1)))
        .enable_all();
    builder
}
