//! Configuration of `dfs-storage`. Precedence: flag, environment variable, TOML file, default.

use std::{ffi::OsString, net::SocketAddr, path::PathBuf, time::Duration};

use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use dfs_common::units::{ByteSize, HumanDuration};
use dfs_daemon::config::{LogFormat, ParseError, parse};
use dfs_rpc::transport::{check_address, check_listen_options};

/// Maximum number of data directories per node.
const DATA_DIRS_MAX: usize = 128;
/// Minimum scrub interval. Without it, the scrub of an empty volume would run in a tight loop.
const SCRUB_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// dfs storage node: stores chunks on local disks and replicates them to other storage nodes.
#[derive(Clone, Debug, Parser)]
#[command(name = "dfs-storage", version)]
pub struct Config {
    /// TOML file with values for these options
    #[arg(long, env = "DFS_STORAGE_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Name of this node, unique in the cluster
    #[arg(
        long,
        env = "DFS_STORAGE_NAME",
        default_value = "storage-1",
        value_name = "NAME"
    )]
    pub name: String,
    /// Address to listen on
    #[arg(long, env = "DFS_STORAGE_LISTEN", default_value_t = default_listen(), value_name = "IP:PORT")]
    pub listen: SocketAddr,
    /// Address at which clients and other nodes reach this node [default: the listen address]
    #[arg(long, env = "DFS_STORAGE_ADVERTISE", value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Data directory, one per disk; separate several with commas or repeat the option
    #[arg(
        long,
        env = "DFS_STORAGE_DATA_DIR",
        value_delimiter = ',',
        required = true,
        value_name = "DIR,..."
    )]
    pub data_dir: Vec<PathBuf>,
    /// Metadata nodes, separated by commas
    #[arg(
        long,
        env = "DFS_STORAGE_META",
        value_delimiter = ',',
        required = true,
        value_name = "HOST:PORT,..."
    )]
    pub meta: Vec<String>,
    /// Failure domain; the replicas of a chunk are placed in different racks
    #[arg(
        long,
        env = "DFS_STORAGE_RACK",
        default_value = "",
        value_name = "RACK"
    )]
    pub rack: String,
    /// Maximum size of the chunks in each data directory [default: the size of the file system]
    #[arg(long, env = "DFS_STORAGE_CAPACITY", value_name = "SIZE")]
    pub capacity: Option<ByteSize>,
    /// Bytes to leave free in each data directory [default: 1G or 1 % of the capacity, whichever is smaller]
    #[arg(long, env = "DFS_STORAGE_RESERVE", value_name = "SIZE")]
    pub reserve: Option<ByteSize>,
    /// Memory for chunk data in flight, at least 16M
    #[arg(
        long,
        env = "DFS_STORAGE_MEMORY",
        default_value = "128M",
        value_name = "SIZE"
    )]
    pub memory: ByteSize,
    /// Network threads; increase only if one thread is saturated
    #[arg(long, env = "DFS_STORAGE_WORKER_THREADS", default_value_t = 1, value_name = "N",
          value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub worker_threads: u16,
    /// Disk I/O threads; most of them are usually blocked in fsync
    #[arg(long, env = "DFS_STORAGE_BLOCKING_THREADS", default_value_t = 32, value_name = "N",
          value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub blocking_threads: u16,
    /// Maximum concurrent outgoing repairs, even if `dfsctl repair limits` allows more; chunks with
    /// one replica left have a separate allowance of the same size
    #[arg(long, env = "DFS_STORAGE_REPAIR_STREAMS", default_value_t = 64, value_name = "N",
          value_parser = clap::value_parser!(u16).range(1..=256))]
    pub repair_streams: u16,
    /// Abort a transfer with a peer or client that makes no progress for this long
    #[arg(
        long,
        env = "DFS_STORAGE_STALL_TIMEOUT",
        default_value = "10s",
        value_name = "TIME"
    )]
    pub stall_timeout: HumanDuration,
    /// Timeout of one request to a metadata node
    #[arg(
        long,
        env = "DFS_STORAGE_RPC_TIMEOUT",
        default_value = "3s",
        value_name = "TIME"
    )]
    pub rpc_timeout: HumanDuration,
    /// Initial delay between retries of a metadata request
    #[arg(
        long,
        env = "DFS_STORAGE_BACKOFF_INITIAL",
        default_value = "100ms",
        value_name = "TIME"
    )]
    pub backoff_initial: HumanDuration,
    /// Maximum delay between retries of a metadata request
    #[arg(
        long,
        env = "DFS_STORAGE_BACKOFF_MAX",
        default_value = "2s",
        value_name = "TIME"
    )]
    pub backoff_max: HumanDuration,
    /// Verify block checksums before sending data (clients always verify them)
    #[arg(long, env = "DFS_STORAGE_VERIFY_READS")]
    pub verify_reads: bool,
    /// Time between the starts of two scrub passes, each of which verifies every chunk; 0 scrubs
    /// only on request
    #[arg(
        long,
        env = "DFS_STORAGE_SCRUB_INTERVAL",
        default_value = "14d",
        value_name = "TIME"
    )]
    pub scrub_interval: HumanDuration,
    /// Scrub pause as a multiple of the average read time; shortened if the scrub would miss its interval
    #[arg(long, env = "DFS_STORAGE_SCRUB_TRANQUILITY", default_value_t = 4, value_name = "N",
          value_parser = clap::value_parser!(u16).range(0..=1000))]
    pub scrub_tranquility: u16,
    /// How long corrupt replicas stay in quarantine; extended while the chunk has no intact replica
    #[arg(
        long,
        env = "DFS_STORAGE_QUARANTINE_RETENTION",
        default_value = "30d",
        value_name = "TIME"
    )]
    pub quarantine_retention: HumanDuration,
    /// Maximum size of the quarantine in each data directory; exceeded for chunks that have no
    /// intact replica
    #[arg(
        long,
        env = "DFS_STORAGE_QUARANTINE_SIZE",
        default_value = "4G",
        value_name = "SIZE"
    )]
    pub quarantine_size: ByteSize,
    /// Serve Prometheus metrics at http://IP:PORT/metrics [default: disabled]
    #[arg(long, env = "DFS_STORAGE_METRICS_LISTEN", value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// Log filter, in the syntax of the Rust crate tracing-subscriber
    #[arg(
        long,
        env = "DFS_STORAGE_LOG",
        default_value = "info",
        value_name = "FILTER"
    )]
    pub log: String,
    /// Log format
    #[arg(
        long,
        env = "DFS_STORAGE_LOG_FORMAT",
        default_value = "text",
        value_enum
    )]
    pub log_format: LogFormat,
}

fn default_listen() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], dfs_common::ports::STORAGE))
}

/// Returns the clap command, for generating and testing documentation.
#[must_use]
pub fn command() -> clap::Command {
    Config::command()
}

impl Config {
    /// Reads the configuration from `args`, the environment and the configuration file.
    ///
    /// # Errors
    /// An option is invalid, or help was requested. [`ParseError::exit`] prints the message.
    pub fn load(args: impl IntoIterator<Item = OsString>) -> Result<Self, ParseError> {
        let config = Self::from_arg_matches(&parse(command(), args)?)?;
        config
            .check()
            .map_err(|message| command().error(clap::error::ErrorKind::ValueValidation, message))?;
        Ok(config)
    }

    /// Returns the address advertised to clients and other nodes.
    #[must_use]
    pub fn advertised(&self) -> String {
        self.advertise
            .clone()
            .unwrap_or_else(|| self.listen.to_string())
    }

    fn check(&self) -> Result<(), String> {
        check_listen_options(self.listen, self.advertise.as_deref())?;
        for address in &self.meta {
            check_address(address).map_err(|error| format!("--meta: {error}"))?;
        }
        if self.data_dir.len() > DATA_DIRS_MAX
            || self.data_dir.iter().any(|dir| dir.as_os_str().is_empty())
        {
            return Err(format!(
                "--data-dir requires 1 to {DATA_DIRS_MAX} non-empty paths"
            ));
        }
        if self.name.is_empty() || self.name.len() > 255 {
            return Err("--name must be 1 to 255 bytes long".into());
        }
        if !(16 << 20..=64 << 30).contains(&self.memory.0) {
            return Err(format!(
                "--memory must be between 16M and 64G, not {}",
                self.memory
            ));
        }
        let interval = self.scrub_interval.0;
        if !interval.is_zero() && interval < SCRUB_INTERVAL_MIN {
            return Err(format!(
                "--scrub-interval must be 0 or at least 1s, not {}",
                self.scrub_interval
            ));
        }
        for (option, span) in [
            ("--stall-timeout", self.stall_timeout),
            ("--rpc-timeout", self.rpc_timeout),
        ] {
            if span.0.is_zero() {
                return Err(format!("{option} must not be 0"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(args: &[&str]) -> Result<Config, String> {
        let base = ["dfs-storage", "--data-dir", "/d", "--meta", "a:1,b:2"];
        Config::load(base.iter().chain(args).map(OsString::from)).map_err(|e| e.to_string())
    }

    #[test]
    fn command_is_valid_and_has_defaults() {
        command().debug_assert();
        let config = load(&[]).expect("good");
        assert_eq!(config.meta, ["a:1", "b:2"]);
        let several = load(&["--data-dir", "/e,/f"]).expect("good").data_dir;
        assert_eq!(several, ["/d", "/e", "/f"].map(PathBuf::from));
        assert_eq!(
            (config.advertised().as_str(), config.memory.0),
            ("127.0.0.1:4000", 128 << 20)
        );
    }

    #[test]
    fn errors_name_the_invalid_option() {
        for (args, expected) in [
            (&["--listen", "0.0.0.0:4000"][..], "--advertise"),
            (&["--listen", "127.0.0.1:0"], "--listen 127.0.0.1:0"),
            (&["--advertise", "host"], "--advertise"),
            (&["--advertise", "0.0.0.0:4000"], "--advertise"),
            (&["--advertise", "[::]:4000"], "--advertise"),
            (&["--advertise", "h:0"], "--advertise"),
            (&["--memory", "1M"], "--memory"),
            (&["--capacity", "lots"], "--capacity"),
            (&["--worker-threads", "0"], "--worker-threads"),
            (&["--data-dir", "/e,"], "--data-dir"),
            (&["--scrub-interval", "500ms"], "--scrub-interval"),
            (&["--scrub-tranquility", "1001"], "--scrub-tranquility"),
            (&["--meta", "nonsense"], "--meta"),
            (&["--metrics-listen", "4010"], "--metrics-listen"),
        ] {
            let error = load(args).expect_err("refused");
            assert!(error.contains(expected), "{args:?}: {error}");
        }
    }

    #[test]
    fn every_option_has_an_environment_variable() {
        for arg in command()
            .get_arguments()
            .filter(|arg| !["help", "version"].contains(&arg.get_id().as_str()))
        {
            let env = format!("DFS_STORAGE_{}", arg.get_id().as_str().to_uppercase());
            assert_eq!(
                arg.get_env().and_then(|env| env.to_str()),
                Some(env.as_str())
            );
        }
    }
}
