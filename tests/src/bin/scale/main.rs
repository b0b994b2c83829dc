//! `dfs-scale`: measures real `dfs-meta` processes with many files, or with many peers. It plays
//! the clients and the storage nodes through the real RPCs, but stores no chunk data. Used by
//! scripts/suites/scale.sh.
//!
//! Only memory, disk usage and costs that grow with the data can fail a run. Timings depend on the
//! machine, and are just printed.

mod client;
mod files;
mod peers;
mod readers;
mod saturation;
mod storage_node;
mod writer;

use std::{fmt::Display, fs};

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};

/// The unit of the CPU times in /proc, see proc_pid_stat(5).
const TICKS_PER_SECOND: f64 = 100.0;

/// Measures how a metadata node scales.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Load one-chunk files, then restart the node, saturate it, lose a storage node and add a
    /// member
    Files {
        /// Number of files
        #[arg(value_parser = clap::value_parser!(u64).range(10_000..))]
        files: u64,
    },
    /// Compare the repair of a dead storage node with that of one with more chunks
    Repair {
        /// Number of chunks of the smaller node
        #[arg(default_value_t = 200_000)]
        smaller: u64,
        /// Number of chunks of the larger node
        #[arg(default_value_t = 2_000_000)]
        larger: u64,
    },
    /// Measure the leader's CPU time and memory with idle storage nodes and clients
    Peers {
        /// Number of storage nodes
        #[arg(long, default_value_t = 1000)]
        nodes: u16,
        /// Number of client sessions
        #[arg(long, default_value_t = 10_000)]
        clients: u64,
    },
    /// Measure a writer in a directory that many clients look into
    Readers {
        /// Number of reading clients
        #[arg(long, default_value_t = 1000)]
        clients: u32,
    },
}

/// The test harness blocks the main thread at times. Background tasks run on the workers.
#[tokio::main]
async fn main() -> Result<()> {
    match Args::parse().command {
        Command::Files { files } => files::measure(files).await,
        Command::Repair { smaller, larger } => files::measure_repair(smaller, larger).await,
        Command::Peers { nodes, clients } => peers::measure(nodes, clients).await,
        Command::Readers { clients } => readers::measure(clients).await,
    }
}

fn print_row(label: &str, value: impl Display) {
    println!("    {label:<52} {value:>12}");
}

fn print_decimal(label: &str, value: f64) {
    print_row(label, format!("{value:.2}"));
}

/// The user and system time of all threads of a process.
fn cpu_seconds(pid: u32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").context("malformed stat file")?;
    let times = fields.split(' ').skip(11).take(2).map(str::parse::<f64>);
    Ok(times.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}
