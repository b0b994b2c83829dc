//! Runs many seeds, several at a time, each in its own process.

use std::{
    fs,
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use clap::ValueEnum as _;
use dfs_sim::SubvolumeCounts;
use parking_lot::Mutex;

use crate::{Args, VIOLATED};

/// Interval between progress messages of a long run.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the seeds, and prints each failure and how to reproduce it. Returns `false` if a seed
/// violated a guarantee or did not terminate.
///
/// # Errors
/// The process for a seed cannot be started.
pub(crate) fn run(args: &Args) -> anyhow::Result<bool> {
    let runner = SeedRunner {
        args,
        next: AtomicU64::new(args.from),
        totals: Mutex::default(),
        started: Instant::now(),
        last_progress: Mutex::new(Instant::now()),
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..args.jobs.max(1))
            .map(|_| scope.spawn(|| runner.work()))
            .collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().expect("workers do not panic"))
    })?;
    Ok(runner.finish())
}

#[derive(Default)]
struct SeedTotals {
    seeds: u64,
    failed_seeds: Vec<u64>,
    operations: u64,
    reads: u64,
    compactions: u64,
    stripes: u64,
    moves: u64,
    subvolumes: SubvolumeCounts,
    faults: u64,
}

struct SeedRunner<'a> {
    args: &'a Args,
    next: AtomicU64,
    totals: Mutex<SeedTotals>,
    started: Instant,
    last_progress: Mutex<Instant>,
}

impl SeedRunner<'_> {
    fn work(&self) -> anyhow::Result<()> {
        loop {
            let seed = self.next.fetch_add(1, Ordering::Relaxed);
            if seed >= self.args.from.saturating_add(self.args.count) {
                return Ok(());
            }
            self.record_result(seed, &self.run_seed(seed)?);
            self.print_progress();
        }
    }

    fn run_seed(&self, seed: u64) -> anyhow::Result<Output> {
        let program = std::env::current_exe().context("cannot find this program")?;
        let mut command = Command::new(program);
        command
            .args(["--only", &seed.to_string()])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if let Some(defect) = self
            .args
            .defect
            .and_then(|defect| defect.to_possible_value())
        {
            command.args(["--defect", defect.get_name()]);
        }
        let child = command.spawn().context("cannot start a seed")?;
        let directory = dfs_sim::directory(child.id());
        let output = child.wait_with_output().context("cannot wait for a seed")?;
        // The directory is left over only if the process was killed.
        let _ = fs::remove_dir_all(directory);
        Ok(output)
    }

    fn record_result(&self, seed: u64, output: &Output) {
        let text = String::from_utf8_lossy(&output.stdout);
        let mut totals = self.totals.lock();
        totals.seeds += 1;
        let count = |label: &str| number_before(&text, label);
        totals.operations += count(" operations");
        totals.reads += count(" reads");
        totals.compactions += count(" compactions");
        totals.stripes += count(" stripes");
        totals.moves += count(" moves");
        totals.subvolumes.snapshots += count(" snapshots");
        totals.subvolumes.snapshot_checks += count(" snapshot checks");
        totals.subvolumes.removed_trees += count(" removed trees");
        totals.subvolumes.quota_rejections += count(" quota rejections");
        totals.subvolumes.mirror_checks += count(" mirror checks");
        totals.faults += count(" faults");
        let passed = output.status.success();
        if !passed {
            totals.failed_seeds.push(seed);
        }
        if self.args.verbose || !passed {
            print!("{text}");
        }
        if !passed && output.status.code() != Some(i32::from(VIOLATED)) {
            println!(
                "seed {seed} failed: {}\n{}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            );
        }
    }

    fn print_progress(&self) {
        let mut last_progress = self.last_progress.lock();
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            *last_progress = Instant::now();
            let totals = self.totals.lock();
            let seeds = totals.seeds;
            let bad = totals.failed_seeds.len();
            let seconds = self.started.elapsed().as_secs();
            println!(
                "{seeds} of {} seeds, {bad} with violations, {seconds} s",
                self.args.count
            );
        }
    }

    fn finish(self) -> bool {
        let mut totals = self.totals.into_inner();
        totals.failed_seeds.sort_unstable();
        println!(
            "{} seeds from {} on, {} with violations: {} operations, {} reads, {} compactions, {} stripes, {} moves, {}, {} faults, {:.1} s",
            totals.seeds,
            self.args.from,
            totals.failed_seeds.len(),
            totals.operations,
            totals.reads,
            totals.compactions,
            totals.stripes,
            totals.moves,
            totals.subvolumes,
            totals.faults,
            self.started.elapsed().as_secs_f64()
        );
        for seed in &totals.failed_seeds {
            println!("  reproduce with: scripts/suites/sim.sh --reproduce {seed}");
        }
        totals.failed_seeds.is_empty()
    }
}

/// The number before `what` in a report, or 0 if there is none.
fn number_before(text: &str, label: &str) -> u64 {
    let before = text
        .split(label)
        .next()
        .filter(|before| before.len() < text.len());
    before
        .and_then(|before| before.rsplit(' ').next())
        .and_then(|word| word.parse().ok())
        .unwrap_or(0)
}
