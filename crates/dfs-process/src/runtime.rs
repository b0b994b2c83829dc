//! The Tokio runtime of a daemon.

use tokio::runtime::Builder;

/// The scheduler of a runtime that has one worker thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SingleWorkerScheduler {
    /// The cheapest one. All tasks run on the main thread.
    CurrentThread,
    /// Supports `block_in_place`, which moves the worker to another thread. Spawned tasks run on
    /// the worker and only the main future runs on the main thread, so the main future must not
    /// take part in requests.
    MultiThread,
}

/// Returns a builder for a runtime with `threads` worker threads. Blocking work has a separate
/// pool.
#[must_use]
pub fn builder(threads: u16, scheduler: SingleWorkerScheduler) -> Builder {
    let mut builder = match (threads, scheduler) {
        (0 | 1, SingleWorkerScheduler::CurrentThread) => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder
        .worker_threads(usize::from(threads.max(1)))
        .enable_all();
    builder
}

/// Returns the default number of worker threads of a process that transfers file data: half of the
/// available cores, and at most 16.
///
/// A worker transfers about 2 GB/s. The threads that do its disk I/O, checksums or FUSE requests
/// take as much CPU time again, and so occupy the other cores. Surplus workers only add wake-ups.
#[must_use]
pub fn data_path_threads() -> u16 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, 16) as u16
}
