//! The Tokio runtime of a program.

use tokio::runtime::{Builder, Runtime};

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

/// Leaks `runtime`, so that it ends with the process and is never shut down.
///
/// Tokio's shutdown stops the timers without waiting for futures that are polled outside a worker:
/// a task inside `block_in_place`, or another thread inside `Handle::block_on`. Such a future
/// panics at its next timer. Waiting for it is no remedy, because it may be blocked on a hung disk
/// or an unreachable cluster.
///
/// Tasks that remain at the exit are not dropped. The main future must therefore own or await
/// everything that needs cleaning up, such as a socket file or a log that has to be closed.
#[must_use]
pub fn keep_until_exit(runtime: Runtime) -> &'static Runtime {
    Box::leak(Box::new(runtime))
}

/// Returns the default number of worker threads of a process that transfers file data: half of the
/// available cores, and at most 16.
///
/// One worker transfers about 2 GB/s. The separate threads for its disk I/O, checksums or FUSE
/// requests need about as much CPU time as the worker, and so occupy the other half of the cores.
/// More workers would only add wake-ups.
#[must_use]
pub fn data_path_threads() -> u16 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 2).clamp(1, 16) as u16
}
