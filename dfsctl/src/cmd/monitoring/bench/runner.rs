//! Owns the temporary directory of a benchmark, and runs each test on all threads.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    panic,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use dfs_admin_views::error::CliError;

use super::{
    data::ContentGenerator,
    workload::{BenchTest, OperationStats, TestDeadline, ThreadWorkload, WorkloadLimits},
};
use crate::local::failed;

/// The work of all threads in one test.
pub(super) struct Measurement {
    pub(super) stats: OperationStats,
    /// Time until the last thread finished, including its last sync.
    pub(super) elapsed: Duration,
}

/// Runs the tests. All methods block.
pub(super) struct BenchRunner {
    directory: PathBuf,
    workloads: Vec<ThreadWorkload>,
    content: ContentGenerator,
    stop: Arc<AtomicBool>,
}

impl BenchRunner {
    /// Setting `stop` ends the current test after the operations in progress.
    pub(super) fn new(
        directory: &Path,
        threads: u32,
        limits: WorkloadLimits,
        stop: Arc<AtomicBool>,
    ) -> Self {
        Self {
            directory: directory.to_owned(),
            workloads: (0..threads)
                .map(|thread| ThreadWorkload::new(directory, thread, limits))
                .collect(),
            content: ContentGenerator::new(),
            stop,
        }
    }

    /// Creates the temporary directory. Fails if it exists, so that the cleanup removes only the
    /// benchmark's own files.
    pub(super) fn create_directory(&self) -> Result<(), CliError> {
        let created = DirBuilder::new().mode(0o700).create(&self.directory);
        created.map_err(failed("create", &self.directory))
    }

    /// Runs one test for at most `duration`, plus the operations in progress. Tests must run in the
    /// order of [`BenchTest::ALL`].
    ///
    /// # Errors
    /// An operation failed, data was corrupt, or the test was stopped.
    pub(super) fn run(
        &mut self,
        test: BenchTest,
        duration: Duration,
    ) -> Result<Measurement, CliError> {
        let stop = &*self.stop;
        in_parallel(&mut self.workloads, |workload| match test {
            BenchTest::LargeWrite => workload.create_directories(),
            BenchTest::LargeRead | BenchTest::RandomRead => workload.evict_large_file(),
            _ => Ok(()),
        })?;

        let start = Instant::now();
        let deadline = TestDeadline {
            end: start + duration,
            stop,
        };
        let thread_stats = in_parallel(&mut self.workloads, |workload| {
            let result = workload.run(test, &self.content, deadline);
            result.inspect_err(|_| stop.store(true, Ordering::Relaxed))
        })?;
        let elapsed = start.elapsed();
        if stop.load(Ordering::Relaxed) {
            return Err(CliError::local("the command was interrupted"));
        }
        let mut stats = OperationStats::default();
        thread_stats.iter().for_each(|other| stats.merge(other));
        Ok(Measurement { stats, elapsed })
    }

    /// Removes the temporary directory with all its files.
    pub(super) fn remove_directory(mut self) -> Result<(), CliError> {
        in_parallel(&mut self.workloads, |workload| {
            workload.remove_directories()
        })?;
        fs::remove_dir(&self.directory).map_err(failed("remove", &self.directory))
    }
}

/// Calls `work` for each workload on its own thread, and waits for all of them.
fn in_parallel<T: Send>(
    workloads: &mut [ThreadWorkload],
    work: impl Fn(&mut ThreadWorkload) -> Result<T, CliError> + Sync,
) -> Result<Vec<T>, CliError> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = workloads
            .iter_mut()
            .map(|workload| thread::Builder::new().spawn_scoped(scope, move || work(workload)))
            .collect();
        let results = threads.into_iter().map(|thread| {
            let thread = thread.map_err(|error| CliError::io("cannot start a thread", &error))?;
            thread
                .join()
                .unwrap_or_else(|cause| panic::resume_unwind(cause))
        });
        results.collect()
    })
}
