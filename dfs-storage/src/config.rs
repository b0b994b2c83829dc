//! Configuration of `dfs-storage`. Precedence: flag, environment variable, TOML file, default.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::Parser;
use dfs_process::{
    config::ParseError,
    daemon::{Daemon, DaemonOptions},
};
use dfs_rpc::{security::DataEncryption, transport::parse_meta_address};
use dfs_types::{
    class::StorageClass,
    units::{ByteSize, HumanDuration},
};

use crate::io_queue::DiskKind;

/// Maximum number of data directories per node.
const DATA_DIRS_MAX: usize = 128;
/// The default of `--memory`, for each data directory. A disk of any kind is fast only with several
/// chunks in flight, so a node that had only this much in total could keep only one of its disks
/// busy.
const MEMORY_BYTES_PER_DISK: u64 = 128 << 20;
/// The default of `--memory` is at most the usable memory divided by this. With the budgets that
/// come on top of it, chunk data then takes less than a third, and leaves the rest to indexes and
/// the page cache.
const USABLE_MEMORY_DIVISOR: u64 = 8;
const MEMORY_BYTES_MIN: u64 = 16 << 20;
/// Minimum scrub interval. Without it, the scrub of an empty volume would run in a tight loop.
const SCRUB_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// dfs storage node: stores chunks on local disks and replicates them to other storage nodes.
#[derive(Clone, Debug, Parser)]
#[command(name = "dfs-storage", version)]
pub struct Config {
    /// Name of this node: unique in the cluster, and the same as in its credentials
    #[arg(long, default_value = "storage-1", value_name = "NAME")]
    pub name: String,
    /// Data directory, one per disk; separate several with commas or repeat the option
    #[arg(long, value_delimiter = ',', required = true, value_name = "DIR,...")]
    pub data_dir: Vec<PathBuf>,
    /// Metadata nodes, separated by commas
    #[arg(
        long,
        value_delimiter = ',',
        required = true,
        value_name = "HOST[:PORT],...",
        value_parser = parse_meta_address
    )]
    pub meta: Vec<String>,
    /// Failure domain; the replicas of a chunk are placed in different racks
    #[arg(long, default_value = "", value_name = "RACK")]
    pub rack: String,
    /// Storage class, by which policies place data [default: hdd if a data directory is on a hard
    /// disk, else ssd]
    #[arg(long, value_name = "CLASS")]
    pub class: Option<StorageClass>,
    /// Maximum size of the chunks in each data directory [default: the size of the file system]
    #[arg(long, value_name = "SIZE")]
    pub capacity: Option<ByteSize>,
    /// Bytes to leave free in each data directory [default: 1G or 1 % of the capacity, whichever is
    /// smaller, but at least 8M of the file system]
    #[arg(long, value_name = "SIZE")]
    pub reserve: Option<ByteSize>,
    /// Order the I/O of every data directory for this kind of disk [default: detected for each;
    /// virtual disks, ZFS and Btrfs count as ssd]
    #[arg(long, value_name = "ssd|hdd", hide_possible_values = true)]
    pub disk_kind: Option<DiskKind>,
    /// Memory for chunk data in flight, at least 16M. Repair, background jobs, degraded reads and
    /// competing clients may together take another 138 % of it
    /// [default: 128M for each data directory, but at most 1/8 of the machine's or cgroup's memory]
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<ByteSize>,
    /// Abort a transfer with a peer or client that makes no progress for this long
    #[arg(long, default_value = "10s", value_name = "TIME")]
    pub stall_timeout: HumanDuration,
    /// Interval between health probes of a disk; shortened by tests
    #[arg(long, default_value = "5s", value_name = "TIME", hide = true)]
    pub probe_interval: HumanDuration,
    /// Encrypt the connections to this node; with off, peers are still authenticated, but chunks
    /// travel in clear text
    #[arg(long, default_value = "on", value_name = "on|off", value_parser = parse_encryption)]
    pub data_encryption: DataEncryption,
    /// Verify block checksums before sending data (clients always verify them)
    #[arg(long)]
    pub verify_reads: bool,
    /// Do not pass descriptors of chunk files to clients on this host
    #[arg(long)]
    pub no_short_circuit: bool,
    /// Time between the starts of two scrub passes, each of which verifies every chunk; 0 scrubs
    /// only on request
    #[arg(long, default_value = "14d", value_name = "TIME")]
    pub scrub_interval: HumanDuration,
    /// Scrub pause as a multiple of the average read time; shortened if the scrub would miss its
    /// interval
    #[arg(long, default_value_t = 4, value_name = "N",
          value_parser = clap::value_parser!(u16).range(0..=1000))]
    pub scrub_tranquility: u16,
    /// How long corrupt replicas stay in quarantine; extended while the chunk has no intact replica
    #[arg(long, default_value = "30d", value_name = "TIME")]
    pub quarantine_retention: HumanDuration,
    /// Maximum size of the quarantine in each data directory; exceeded for chunks that have no
    /// intact replica
    #[arg(long, default_value = "4G", value_name = "SIZE")]
    pub quarantine_size: ByteSize,
    /// The memory that the process may use in bytes, if it is known. Not an option: the program
    /// sets it, so that a node in a test does not depend on the machine.
    #[arg(skip)]
    pub usable_memory_bytes: Option<u64>,
    /// Options that every server has
    #[command(flatten)]
    pub daemon: DaemonOptions,
}

/// Name, default port and process settings of `dfs-storage`.
pub const DAEMON: Daemon = Daemon {
    name: "dfs-storage",
    default_port: dfs_types::ports::STORAGE,
    quiet_crates: &[],
    // The I/O queue of each disk limits its own threads. With a low limit for the whole process,
    // threads that hang on a dead disk would permanently leave none for the other disks.
    max_blocking_threads: None,
    default_worker_threads: dfs_process::runtime::data_path_threads,
    single_worker_scheduler: dfs_process::runtime::SingleWorkerScheduler::CurrentThread,
};

fn parse_encryption(text: &str) -> Result<DataEncryption, &'static str> {
    text.parse().map_err(|_| "expected on or off")
}

/// Returns the clap command, for generating and testing documentation.
#[must_use]
pub fn command() -> clap::Command {
    DAEMON.command::<Config>()
}

impl Config {
    /// Reads the configuration from `args`, the environment and the configuration file.
    ///
    /// # Errors
    /// An option is invalid, or help was requested. [`ParseError::exit`] prints the message.
    pub fn load(args: impl IntoIterator<Item = OsString>) -> Result<Self, ParseError> {
        DAEMON.load_config(args, Self::check)
    }

    /// Returns the memory for chunk data in flight, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let wanted = MEMORY_BYTES_PER_DISK * self.data_dir.len() as u64;
        let share = self.usable_memory_bytes.unwrap_or(u64::MAX) / USABLE_MEMORY_DIVISOR;
        let default = wanted.min(share).max(MEMORY_BYTES_MIN);
        self.memory.map_or(default, |memory| memory.0)
    }

    /// Returns the storage class of a node whose volumes are on disks of these `kinds`, where
    /// `None` is a disk of unknown kind. Returns `None` if the class depends on such a disk.
    pub(crate) fn storage_class(&self, kinds: &[Option<DiskKind>]) -> Option<StorageClass> {
        if self.class.is_some() {
            return self.class;
        }
        if !kinds.contains(&Some(DiskKind::Hdd)) {
            return (!kinds.contains(&None)).then_some(StorageClass::SSD);
        }
        if kinds.contains(&Some(DiskKind::Ssd)) {
            tracing::warn!(
                "the data directories are on both flash and hard disks, so this node has the class \
                 hdd; run one node for each kind of disk, or set --class"
            );
        }
        Some(StorageClass::HDD)
    }

    fn check(&self) -> Result<(), String> {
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
        if let Some(memory) = self.memory
            && !(MEMORY_BYTES_MIN..=64 << 30).contains(&memory.0)
        {
            return Err(format!(
                "--memory must be between 16M and 64G, not {memory}"
            ));
        }
        let interval = self.scrub_interval.0;
        if !interval.is_zero() && interval < SCRUB_INTERVAL_MIN {
            return Err(format!(
                "--scrub-interval must be 0 or at least 1s, not {}",
                self.scrub_interval
            ));
        }
        if self.probe_interval.0.is_zero() {
            return Err("--probe-interval must not be 0".into());
        }
        if self.stall_timeout.0.is_zero() {
            return Err("--stall-timeout must not be 0".into());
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
        let config = load(&[]).expect("the input is valid");
        assert_eq!(config.meta, ["a:1", "b:2"]);
        let several = load(&["--data-dir", "/e,/f"])
            .expect("the input is valid")
            .data_dir;
        assert_eq!(several, ["/d", "/e", "/f"].map(PathBuf::from));
        assert_eq!(config.daemon.advertised(), "127.0.0.1:4000");
    }

    #[test]
    fn memory_grows_with_the_disks_unless_it_is_given() {
        for (args, bytes) in [
            (&[][..], 128 << 20),
            (&["--data-dir", "/e,/f"], 384 << 20),
            (&["--data-dir", "/e,/f", "--memory", "64M"], 64 << 20),
        ] {
            let config = load(args).expect("the input is valid");
            assert_eq!(config.memory_bytes(), bytes);
        }
    }

    #[test]
    fn default_memory_is_at_most_a_share_of_the_usable_memory() {
        let mut config = load(&["--data-dir", "/e,/f"]).expect("the input is valid");
        for (usable_mib, expected_mib) in [(64, 16), (1024, 128), (65_536, 384)] {
            config.usable_memory_bytes = Some(usable_mib << 20);
            assert_eq!(config.memory_bytes(), expected_mib << 20);
        }
        config.usable_memory_bytes = Some(64 << 20);
        config.memory = Some(ByteSize(1 << 30));
        assert_eq!(config.memory_bytes(), 1 << 30);
    }

    #[test]
    fn class_is_given_or_that_of_the_slowest_disk() {
        let mixed = [Some(DiskKind::Ssd), Some(DiskKind::Hdd)];
        let detecting = load(&[]).expect("the input is valid");
        assert_eq!(
            detecting.storage_class(&mixed[..1]),
            Some(StorageClass::SSD)
        );
        assert_eq!(detecting.storage_class(&mixed), Some(StorageClass::HDD));
        let given = load(&["--class", "archive"]).expect("the input is valid");
        assert_eq!(given.storage_class(&mixed), "archive".parse().ok());
    }

    #[test]
    fn class_is_unknown_if_an_offline_disk_could_change_it() {
        let detecting = load(&[]).expect("the input is valid");
        assert_eq!(detecting.storage_class(&[None]), None);
        assert_eq!(detecting.storage_class(&[Some(DiskKind::Ssd), None]), None);
        let slow = [Some(DiskKind::Hdd), None];
        assert_eq!(detecting.storage_class(&slow), Some(StorageClass::HDD));
    }

    #[test]
    fn errors_name_the_invalid_option() {
        for (args, expected) in [
            (&["--listen", "0.0.0.0:4000"][..], "--advertise"),
            (&["--listen", "127.0.0.1:0"], "--listen 127.0.0.1:0"),
            (&["--advertise", "0.0.0.0"], "--advertise"),
            (&["--advertise", "0.0.0.0:4000"], "--advertise"),
            (&["--advertise", "[::]:4000"], "--advertise"),
            (&["--advertise", "h:0"], "--advertise"),
            (&["--memory", "1M"], "--memory"),
            (&["--class", "SSD"], "--class"),
            (&["--data-encryption", "maybe"], "--data-encryption"),
            (&["--capacity", "lots"], "--capacity"),
            (&["--worker-threads", "0"], "--worker-threads"),
            (&["--data-dir", "/e,"], "--data-dir"),
            (&["--scrub-interval", "500ms"], "--scrub-interval"),
            (&["--scrub-tranquility", "1001"], "--scrub-tranquility"),
            (&["--meta", "host:nonsense"], "--meta"),
            (&["--metrics-listen", "4010"], "--metrics-listen"),
        ] {
            let error = load(args).expect_err("rejected");
            assert!(error.contains(expected), "{args:?}: {error}");
        }
    }

    #[test]
    fn addresses_have_default_ports() {
        let config = load(&["--meta", "c", "--advertise", "host"]).expect("valid options");
        assert_eq!(config.meta, ["a:1", "b:2", "c:4001"]);
        assert_eq!(config.daemon.advertised(), "host:4000");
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
