//! The `dfs-s3` program. The gateway itself is in the library.

use std::process::ExitCode;

use dfs_process::manual::{self, ManSection};
use dfs_s3::{
    config::{Config, DAEMON, command},
    server,
};

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if let Some(exit) = manual::generate_if_requested(&args, ManSection::Administration, command) {
        return exit;
    }
    let config = Config::load(args).unwrap_or_else(|error| error.exit());
    dfs_os::allocator::keep_large_buffers();
    DAEMON.run_with(
        &config.log,
        config.log_format,
        config.worker_threads,
        async |mut shutdown| server::serve(&config, shutdown.recv()).await,
    )
}
