//! `dfsctl`: the command line tool for administrators and scripts.

use std::process::ExitCode;

use dfs_process::manual::{self, ManSection};

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    manual::generate_if_requested(&args, ManSection::User, dfsctl::command)
        .unwrap_or_else(|| dfsctl::run(args))
}
