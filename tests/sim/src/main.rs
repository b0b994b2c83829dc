//! `sim`: runs many seeds, each in its own process, or repeats a single one with its trace.

mod many;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use dfs_process::logging::{self, LogFormat, LogOutput};
use dfs_sim::{Defect, RunSettings, Scenario, make_repeatable, run};

/// Runs the simulated cluster with many seeds.
#[derive(Parser)]
struct Args {
    /// Number of seeds
    #[arg(default_value_t = 500)]
    count: u64,
    /// The first seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Run only this seed, and print its trace
    #[arg(long, value_name = "SEED", group = "seed")]
    reproduce: Option<u64>,
    /// Run only this seed, and print its summary
    #[arg(long, value_name = "SEED", group = "seed")]
    only: Option<u64>,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: u64,
    /// Inject a bug, to check that the simulation detects it
    #[arg(long, value_enum)]
    defect: Option<Defect>,
    /// With --only or --reproduce: inject these scripted faults instead of random ones
    #[arg(long, value_enum, requires = "seed")]
    scenario: Option<Scenario>,
    /// Print a line for every seed
    #[arg(long)]
    verbose: bool,
}

/// Exit code if a guarantee was violated. Errors of the simulator itself use 1.
const VIOLATED: u8 = 3;
/// CPU seconds after which a seed counts as hanging; a normal run takes a few. CPU time is used
/// because the elapsed time also depends on other load.
const CPU_LIMIT_S: u64 = 300;
const WALL_MAX_S: u32 = 3600;

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let passed = match args.reproduce.or(args.only) {
        Some(seed) => run_seed(seed, &args)?,
        None => many::run(&args)?,
    };
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(VIOLATED)
    })
}

fn run_seed(seed: u64, args: &Args) -> anyhow::Result<bool> {
    make_repeatable().context("cannot re-execute with address space randomization disabled")?;
    let limit = libc::rlimit {
        rlim_cur: CPU_LIMIT_S,
        rlim_max: CPU_LIMIT_S + 10,
    };
    // SAFETY: the limit is valid during the call, which only reads it. Beyond the limit, the kernel
    // ends this process with SIGXCPU.
    if unsafe { libc::setrlimit(libc::RLIMIT_CPU, &raw const limit) } != 0 {
        return Err(std::io::Error::last_os_error()).context("cannot set the CPU time limit");
    }
    // A process that waits forever uses no CPU time.
    // SAFETY: makes the kernel end this process with SIGALRM after that time, and accesses no
    // memory.
    unsafe { libc::alarm(WALL_MAX_S) };
    if let Ok(filter) = std::env::var("DFS_SIM_LOG") {
        let filter = logging::parse_filter(&filter, &[]).expect("DFS_SIM_LOG is a log filter");
        logging::init(filter, LogFormat::Text, LogOutput::Stderr);
    }
    let report = run(&RunSettings {
        seed,
        keep_trace: args.reproduce.is_some(),
        defect: args.defect,
        scenario: args.scenario,
    });
    if args.reproduce.is_some() {
        report.trace.iter().for_each(|line| println!("{line}"));
        println!("--- faults");
        report.faults.iter().for_each(|fault| println!("{fault}"));
        println!("--- errors that clients saw: {:?}", report.failures);
    }
    println!("{report}");
    Ok(report.violations.is_empty())
}
