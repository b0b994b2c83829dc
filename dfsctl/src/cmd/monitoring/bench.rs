//! `bench`: measures a directory through ordinary system calls.
//!
//! `workload` defines the tests and their limits, `runner` owns the temporary directory and runs
//! each test on several threads, `data` generates and verifies file content, `histogram` collects
//! latencies, and `report` formats the results.
//!
//! JSON: `{path, file_system, threads, duration_ms, tests,
//! trash}`. `file_system` is `dfs`, `tmpfs` or `other`. `trash` is `null` unless the removed files
//! remain in the dfs trash, and then the path to pass to `dfsctl trash empty`. A test is `{name,
//! operations, bytes, entries, elapsed_s, operations_per_s, bytes_per_s, p50_latency_us,
//! p99_latency_us, max_latency_us, cached_bytes, short_circuit_bytes}`. The last two are `null`
//! except for reads from a dfs mount whose control socket is accessible.

mod data;
mod histogram;
mod report;
mod runner;
mod workload;

use std::{
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use clap::Args;
use dfs_admin_views::{error::CliError, format::quote_path, json::NameField, path::cluster_path};
use dfs_mount_control::socket::ControlSocket;
use dfs_proto::v1::TrashFilter;
use dfs_types::units::{ByteSize, HumanDuration};
use indicatif::ProgressBar;
use tokio::{runtime::Handle, task, time::timeout};

use self::{
    report::{BenchReport, FileSystem, TestResult},
    runner::BenchRunner,
    workload::{BenchTest, WorkloadLimits},
};
use crate::{
    context::{Context, interrupted},
    mount_path::PathTranslator,
};

/// The longest duration of one test.
const DURATION_MAX: Duration = Duration::from_secs(3600);
/// Timeout for deleting the benchmark's files from the trash.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);

/// `dfsctl bench`.
#[derive(Args, Debug)]
pub struct BenchArgs {
    /// A writable local directory, usually on a dfs mount
    #[arg(value_name = "PATH")]
    pub path: PathBuf,
    /// Number of threads, each with its own files
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub threads: u32,
    /// Time limit of each test
    #[arg(long, value_name = "TIME", default_value = "5s")]
    pub duration: HumanDuration,
    /// Most data to write; at most a tenth of the free space is used
    #[arg(long, value_name = "SIZE", default_value = "4G")]
    pub size: ByteSize,
}

pub(crate) fn run(context: &Context, args: &BenchArgs) -> Result<(), CliError> {
    if args.duration.0.is_zero() || args.duration.0 > DURATION_MAX {
        return Err(CliError::usage(format!(
            "cannot run tests for {}: --duration must be between 1ms and {}",
            args.duration,
            HumanDuration(DURATION_MAX)
        )));
    }
    let path = fs::canonicalize(&args.path).map_err(|error| {
        let message = format!("cannot benchmark {}: {error}", quote_path(&args.path));
        match error.kind() {
            std::io::ErrorKind::NotFound => CliError::not_found(message),
            _ => CliError::local(message),
        }
    })?;
    let file_system = FileSystem::of(&path)?;
    let limits = WorkloadLimits::for_directory(&path, args.threads, args.size.0)?;
    let directory = path.join(format!("dfs-bench-{:012x}", rand::random::<u64>() >> 16));
    let stop = Arc::new(AtomicBool::new(false));
    let runner = BenchRunner::new(&directory, args.threads, limits, Arc::clone(&stop));

    let spinner = context.out.spinner();
    let work = {
        let mount = file_system.control_socket();
        let spinner = spinner.clone();
        let duration = args.duration.0;
        move || run_tests(runner, duration, mount.as_ref(), &spinner)
    };
    let outcome = context.block_on(run_interruptibly(work, &stop, &directory))?;

    let mut remaining_trash = None;
    if matches!(file_system, FileSystem::Dfs(_)) && outcome.has_created_files {
        spinner.set_message("deleting the files from the trash");
        // A failure is expected without admin credentials, which the benchmark does not require.
        if let Err(error) = purge_trash(context, &directory) {
            tracing::debug!(%error, "cannot delete the benchmark's files from the trash");
            remaining_trash = Some(directory.as_path());
        }
    }
    spinner.finish_and_clear();

    let printed = outcome.results.and_then(|tests| {
        let trash = remaining_trash.map(|path| path.as_os_str().as_bytes());
        let report = BenchReport {
            path: NameField::new("path", path.as_os_str().as_bytes()),
            file_system,
            threads: args.threads,
            duration_ms: args.duration.0.as_millis() as u64,
            tests,
            trash: NameField::nullable("trash", trash.unwrap_or_default()),
        };
        context.out.print(&report, &report.lines())
    });
    if let Some(directory) = remaining_trash {
        context.out.note(format!(
            "note: the small and empty files stay in the trash until they expire; an administrator \
             can delete them with `dfsctl trash empty {}`",
            quote_path(directory)
        ));
    }
    match outcome.cleanup {
        Ok(()) => printed,
        Err(error) => Err(printed
            .err()
            .unwrap_or(error)
            .hint(cleanup_hint(&directory))),
    }
}

fn cleanup_hint(directory: &Path) -> String {
    format!(
        "the files were not removed; run `rm -r {}`",
        quote_path(directory)
    )
}

/// The outcome of the tests and of the cleanup, which runs even if a test fails.
struct BenchOutcome {
    results: Result<Vec<TestResult>, CliError>,
    cleanup: Result<(), CliError>,
    has_created_files: bool,
}

/// Runs `work` on a blocking thread. A signal sets `stop` and waits for the cleanup. A second
/// signal abandons the cleanup, which may be blocked by an unresponsive file system.
async fn run_interruptibly(
    work: impl FnOnce() -> BenchOutcome + Send + 'static,
    stop: &AtomicBool,
    directory: &Path,
) -> Result<BenchOutcome, CliError> {
    let mut work = pin!(async {
        let outcome = task::spawn_blocking(work).await;
        outcome.map_err(|error| CliError::local(format!("cannot run the benchmark: {error}")))
    });
    tokio::select! {
        // Poll `interrupted` first, so that the signal handlers are installed before the directory
        // is created.
        biased;
        _ = interrupted() => stop.store(true, Ordering::Relaxed),
        outcome = &mut work => return outcome,
    }
    tokio::select! {
        error = interrupted() => Err(error.hint(cleanup_hint(directory))),
        outcome = work => outcome,
    }
}

/// Creates the directory, runs all tests and removes the directory, on a blocking thread.
fn run_tests(
    mut runner: BenchRunner,
    duration: Duration,
    mount: Option<&ControlSocket>,
    spinner: &ProgressBar,
) -> BenchOutcome {
    if let Err(error) = runner.create_directory() {
        return BenchOutcome {
            results: Err(error),
            cleanup: Ok(()),
            has_created_files: false,
        };
    }
    let results = BenchTest::ALL
        .into_iter()
        .enumerate()
        .map(|(index, test)| {
            let count = BenchTest::ALL.len();
            spinner.set_message(format!("test {} of {count}: {}", index + 1, test.title()));
            // Only root and the user who mounted can get the counters.
            let read_counters = || {
                let status = mount.filter(|_| test.reads_data())?.status();
                Some(Handle::current().block_on(status).ok()?.reads)
            };
            let before = read_counters();
            let measurement = runner.run(test, duration)?;
            Ok(TestResult::new(
                test,
                &measurement,
                before.zip(read_counters()),
            ))
        })
        .collect();
    spinner.set_message("removing the files");
    BenchOutcome {
        results,
        cleanup: runner.remove_directory(),
        has_created_files: true,
    }
}

/// Permanently deletes the trash entries below `directory`, a local path on a dfs mount.
fn purge_trash(context: &Context, directory: &Path) -> Result<(), CliError> {
    let mut path = directory.as_os_str().to_owned();
    let mounts = Vec::from_iter(PathTranslator::new().translate(&mut path));
    // Without addresses, the context selects the cluster of the mount.
    let mut global = context.global.clone();
    global.client.meta.clear();
    let filter = TrashFilter {
        path: cluster_path(&path)?.into(),
        subtree: true,
        ..TrashFilter::default()
    };
    Context::new(global, mounts)?.with_client(async |dfs| {
        let purge = timeout(PURGE_TIMEOUT, dfs.admin().empty_trash(filter, false)).await;
        Ok(purge.map_err(|_| CliError::unreachable("cannot empty the trash: timed out"))??)
    })?;
    Ok(())
}
