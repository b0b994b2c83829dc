//! The options that every command accepts.

use std::path::PathBuf;

use clap::Args;
use dfs_client_args::ClientArgs;
use dfs_process::logging::LogFormat;

/// Options that every command accepts.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "General")]
pub struct GlobalArgs {
    /// TOML file with defaults for the global options
    #[arg(long, env = "DFS_CONFIG", value_name = "FILE", global = true)]
    pub config: Option<PathBuf>,
    /// Print results, and errors on standard error, as JSON
    #[arg(long, global = true)]
    pub json: bool,
    /// Do not print progress bars and notes
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Log level, or a filter such as `dfs_client=debug`
    #[arg(
        long,
        env = "DFS_LOG",
        value_name = "FILTER",
        default_value = "warn",
        global = true
    )]
    pub log: String,
    /// Log format
    #[arg(
        long,
        env = "DFS_LOG_FORMAT",
        value_enum,
        default_value = "text",
        global = true
    )]
    pub log_format: LogFormat,
    /// Directory for the state of resumable uploads [default: $XDG_STATE_HOME/dfs/uploads]
    #[arg(long, env = "DFS_MANIFEST_DIR", value_name = "DIR", global = true)]
    pub manifest_dir: Option<PathBuf>,
    /// Directory for downloads without --out
    #[arg(
        long,
        env = "DFS_OUTPUT_DIR",
        value_name = "DIR",
        default_value = ".",
        global = true
    )]
    pub output_dir: PathBuf,
    /// Cluster addresses and client tuning.
    #[command(flatten)]
    pub client: ClientArgs,
}
