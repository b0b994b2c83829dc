//! `dfs-chaos`: runs real clusters under faults, round after round, and prints a summary. Used by
//! scripts/suites/chaos.sh.

use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::Result;
use clap::{Parser, Subcommand};
use dfs_tests::chaos::{self, ChaosReport, ChaosSettings, worker};

/// Runs real clusters while processes are killed and paused, the network is partitioned, disks fill
/// up and data is corrupted.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run for a number of minutes
    Run {
        /// Minutes; a round that has started runs to completion
        minutes: f64,
        /// Seed of the first round's fault schedule; each further round adds 1
        #[arg(long)]
        seed: Option<u64>,
        /// Seconds of faults in a round
        #[arg(long, default_value_t = 45)]
        round: u64,
        /// Rounds per cluster
        #[arg(long, default_value_t = 4)]
        rounds: u64,
        /// Inject gray faults, one at a time, and allow no error on a healthy mount
        #[arg(long)]
        gray: bool,
        /// Also run a mirror and a backup schedule, and damage their data
        #[arg(long, conflicts_with = "gray")]
        copies: bool,
        /// Do not print each fault
        #[arg(long)]
        quiet: bool,
    },
    /// Generate load on the mounts; started by `run`
    #[command(hide = true)]
    Worker(worker::WorkerArgs),
}

/// Exit code if a guarantee was violated. Errors of the harness itself use 1.
const VIOLATED: u8 = 3;

fn main() -> Result<ExitCode> {
    match Args::parse().command {
        Command::Worker(task) => worker::work(task).map(|()| ExitCode::SUCCESS),
        Command::Run {
            minutes,
            seed,
            round,
            rounds,
            gray,
            copies,
            quiet,
        } => {
            let seed = seed.unwrap_or_else(new_seed);
            let settings = ChaosSettings {
                seed,
                rounds,
                fault_duration: Duration::from_secs(round),
                script: None,
                verbose: !quiet,
            };
            if gray {
                run(minutes, settings, chaos::run_gray, " --gray")
            } else if copies {
                run(minutes, settings, chaos::run_with_copies, " --copies")
            } else {
                run(minutes, settings, chaos::run, "")
            }
        }
    }
}

/// A seed that was probably not used before.
fn new_seed() -> u64 {
    chaos::journal::now() / 1_000_000 % 1_000_000
}

/// Calls `run_cluster` until the time is up. `options` select it on the command line.
fn run(
    minutes: f64,
    mut settings: ChaosSettings,
    run_cluster: fn(&ChaosSettings) -> Result<ChaosReport>,
    options: &str,
) -> Result<ExitCode> {
    let start_time = Instant::now();
    let mut total = ChaosReport::default();
    let first = settings.seed;
    let max = Duration::from_secs_f64(minutes.max(0.0) * 60.0);
    println!("seed {first}");
    while start_time.elapsed() < max && total.findings.is_empty() {
        let report = run_cluster(&settings)?;
        settings.seed += settings.rounds;
        total.add(report);
    }
    let elapsed_minutes = start_time.elapsed().as_secs_f64() / 60.0;
    println!(
        "\n{elapsed_minutes:.1} minutes, seeds {first} to {}\n{total}",
        first + total.rounds.max(1) - 1
    );
    if total.findings.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    println!(
        "reproduce the schedule with: scripts/suites/chaos.sh 1 --seed {} --rounds 1{options}",
        first + total.rounds.max(1) - 1
    );
    Ok(ExitCode::from(VIOLATED))
}
