//! The `main` function of the test executables that start real clusters.
//!
//! Its options and its output are those of `cargo test`. It differs from the standard harness in
//! three ways:
//!
//! - A test that lacks something on this machine (see [`crate::require`]) is reported as ignored,
//!   with the reason. In the standard harness it could only pass or fail.
//! - Each test has a process of its own. If tests shared one, every child that one of them forks
//!   would inherit the open files of all others, and commit them by closing its copies.
//! - A test that hangs is ended, together with its servers.

use std::{
    env,
    fs::{self, File},
    os::unix::process::{CommandExt as _, parent_id},
    panic,
    path::Path,
    process::{Command, ExitCode, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail};
#[doc(hidden)]
pub use inventory::submit;
use libtest_mimic::{Arguments, Completion, Trial};
use parking_lot::RwLock;

use crate::{bins, require};

/// The first argument of a process that runs a single test. The name of the test follows, and then
/// the file to which the process writes the reason if it skips the test.
const CHILD_FLAG: &str = "--run-in-this-process";

/// Time after which a test counts as hanging. Even a slow machine stays far below it. Tests at full
/// size have no limit.
const TIME_LIMIT: Duration = Duration::from_secs(15 * 60);

/// Time in which the servers of an aborted test can unmount and exit before they are killed.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Cluster tests mostly wait, so more of them run at once than there are cores.
const TESTS_PER_CORE: usize = 3;

/// Beyond this number of concurrent clusters, the one disk that they all sync is the limit.
const CONCURRENT_TESTS_MAX: usize = 24;

/// Every test holds this lock while it runs: an exclusive test for writing, any other for reading.
static MACHINE: RwLock<()> = RwLock::new(());

/// The argument of the `#[test]` attribute. Tests start in the order of the variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TestKind {
    /// Runs alone. These start first, because later every other slot would stay empty while the
    /// running tests finish.
    Exclusive,
    /// Also runs in `scripts/test.sh` without arguments.
    Smoke,
    /// Neither.
    Ordinary,
}

/// A test function with its attributes. `dfs_test_macros::test` creates one for each test.
#[derive(Debug)]
pub struct TestDefinition {
    path: &'static str,
    kind: TestKind,
    ignore_reason: Option<&'static str>,
    function: fn() -> Result<()>,
}

inventory::collect!(TestDefinition);

impl TestDefinition {
    /// Describes `function`, whose `path` starts with the name of its crate.
    #[must_use]
    pub const fn new(
        path: &'static str,
        kind: TestKind,
        ignore_reason: Option<&'static str>,
        function: fn() -> Result<()>,
    ) -> Self {
        Self {
            path,
            kind,
            ignore_reason,
            function,
        }
    }

    /// The path without the name of the crate.
    fn name(&self) -> &'static str {
        let parts = self.path.split_once("::");
        parts.map_or(self.path, |(_, name)| name)
    }

    fn trial(&'static self, arguments: &Arguments) -> Trial {
        let includes_ignored = arguments.ignored || arguments.include_ignored;
        let output = if arguments.nocapture {
            TestOutput::Shown
        } else {
            TestOutput::Captured
        };
        let trial = match self.ignore_reason {
            // libtest-mimic prints a reason only for a test that ignores itself while it runs.
            Some(reason) if !includes_ignored && !arguments.list => {
                Trial::ignorable_test(self.name(), move || Ok(Completion::ignored_with(reason)))
            }
            reason => Trial::ignorable_test(self.name(), move || {
                self.run_in_child(output)
                    .map_err(|error| format!("{error:#}").into())
            })
            .with_ignored_flag(reason.is_some()),
        };
        // Filters match this label too, so `cargo test --workspace -- --skip '[cluster]'` runs all
        // unit tests and the smoke tests.
        trial.with_kind(match self.kind {
            TestKind::Smoke => "smoke",
            TestKind::Exclusive | TestKind::Ordinary => "cluster",
        })
    }

    /// Runs the test in a new process. The error of a failed test contains its captured output.
    fn run_in_child(&self, output: TestOutput) -> Result<Completion> {
        let dir = tempfile::Builder::new()
            .prefix("dfs-test-output-")
            .tempdir()?;
        let skip_file = dir.path().join("skipped");
        let output_path = dir.path().join("output");
        // A file and not a pipe, which a daemon that outlives the test would keep open.
        let output_file = File::create(&output_path)?;
        let mut command = Command::new(env::current_exe()?);
        command
            .args([CHILD_FLAG, self.name()])
            .arg(&skip_file)
            .env(bins::DIRECTORY_VARIABLE, bins::directory()?)
            .stdin(Stdio::null())
            .process_group(0);
        if output == TestOutput::Captured {
            command.stdout(output_file.try_clone()?).stderr(output_file);
        }
        let status = {
            let _exclusive = (self.kind == TestKind::Exclusive).then(|| MACHINE.write());
            let _shared = (self.kind != TestKind::Exclusive).then(|| MACHINE.read());
            command.status().context("cannot start the test")?
        };
        if skip_file.exists() {
            let reason = fs::read_to_string(skip_file)?;
            if env::var_os("CI").is_some_and(|value| value == "true") {
                bail!("the test {reason}, and no test may be skipped with CI=true");
            }
            return Ok(Completion::ignored_with(reason));
        }
        if !status.success() {
            let captured = fs::read(output_path)?;
            bail!("{}{status}", String::from_utf8_lossy(&captured));
        }
        Ok(Completion::Completed)
    }

    fn run_in_this_process(&self, skip_file: &Path) -> Result<()> {
        thread::spawn(watch);
        let outcome = panic::catch_unwind(self.function);
        // The outcome does not matter then. For example, a test that expects a mount to be refused
        // would pass on a machine that cannot mount anything.
        if let Some(reason) = require::first_unmet() {
            return Ok(fs::write(skip_file, reason)?);
        }
        outcome.unwrap_or_else(|_| bail!("the test panicked"))
    }
}

/// Where the output of a test goes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TestOutput {
    /// Printed only if the test fails.
    Captured,
    Shown,
}

/// Runs the tests that the command line selects.
///
/// # Errors
/// The programs under test cannot be built. In the process of a single test, the error of that
/// test.
pub fn main() -> Result<ExitCode> {
    let mut tests: Vec<&TestDefinition> = inventory::iter::<TestDefinition>().collect();
    if let [_, flag, name, skip_file] = &env::args().collect::<Vec<_>>()[..]
        && flag == CHILD_FLAG
    {
        let test = tests.iter().find(|test| test.name() == name);
        test.with_context(|| format!("there is no test {name}"))?
            .run_in_this_process(Path::new(skip_file))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert_with(concurrent_tests);
    tests.sort_by_key(|test| (test.kind, test.name()));
    let trials: Vec<Trial> = tests.iter().map(|test| test.trial(&arguments)).collect();
    if !arguments.list && trials.iter().any(|trial| !arguments.is_filtered_out(trial)) {
        // Builds the programs now, so that a compiler error is reported once and not by every test.
        bins::directory()?;
    }
    Ok(libtest_mimic::run(&arguments, trials).exit_code())
}

fn concurrent_tests() -> usize {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    (cores * TESTS_PER_CORE).min(CONCURRENT_TESTS_MAX)
}

/// Ends the process group of this test when the test hangs or the runner has gone. The group is not
/// the terminal's foreground group, so Ctrl-C reaches only the runner.
fn watch() {
    let runner = parent_id();
    let started = Instant::now();
    while parent_id() == runner {
        if started.elapsed() > TIME_LIMIT && !crate::size::is_full() {
            eprintln!("the test has not ended within {TIME_LIMIT:?}");
            break;
        }
        thread::sleep(Duration::from_millis(500));
    }
    // SAFETY: these system calls take only numbers. The pid 0 selects the caller's process group.
    unsafe {
        libc::signal(libc::SIGTERM, libc::SIG_IGN);
        libc::kill(0, libc::SIGTERM);
        // The test may have paused some of its servers.
        libc::kill(0, libc::SIGCONT);
        thread::sleep(GRACE_PERIOD);
        libc::kill(0, libc::SIGKILL);
    }
}
