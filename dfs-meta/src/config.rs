//! Configuration of `dfs-meta`. Precedence: flag, environment variable, TOML file, default.

use std::{collections::HashSet, ffi::OsString, path::PathBuf, str::FromStr, time::Duration};

use clap::Parser;
use dfs_process::{
    config::ParseError,
    daemon::{Daemon, DaemonOptions},
    runtime::SingleWorkerScheduler,
};
use dfs_raft::{LOG_BYTES_MAX, LogRetention, Member, RaftSettings, StoreSettings};
use dfs_rpc::transport::parse_meta_address;
use dfs_types::{
    checksum::sha256,
    layout::{CHUNK_SIZE_MAX, CHUNK_SIZE_MIN},
    units::{ByteSize, HumanDuration},
};

use crate::leader;

/// Minimum size of a log file in bytes.
const LOG_FILE_SIZE_MIN: u64 = 64 << 10;
/// Maximum size of a log file in bytes. A whole file is read into memory at startup.
const LOG_FILE_SIZE_MAX: u64 = 1 << 30;
/// Minimum of `--cache-size` in bytes.
const CACHE_SIZE_MIN: u64 = 1 << 20;
/// Minimum of `--certificate-lifetime`. Shorter certificates could expire between two refreshes.
const CERTIFICATE_LIFETIME_MIN: Duration = Duration::from_secs(5);

/// One entry of `--peers`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// Node name.
    pub name: String,
    /// `host:port`.
    pub address: String,
}

impl FromStr for Peer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, address) = text.split_once('=').ok_or("expected NAME=HOST[:PORT]")?;
        check_name(name)?;
        Ok(Self {
            name: name.to_owned(),
            address: parse_meta_address(address).map_err(|error| error.to_string())?,
        })
    }
}

/// The dfs metadata server: stores the namespace and the replica locations
#[derive(Clone, Debug, Parser)]
#[command(
    name = "dfs-meta",
    version,
    after_help = "Offline commands, each with its own --help: `dfs-meta restore` creates a data directory \
     from a backup, and `dfs-meta rescue` turns the last surviving node into a single-node \
     cluster."
)]
pub struct Config {
    /// Unique name of this node
    #[arg(long, default_value = "meta-1", value_name = "NAME")]
    pub name: String,
    /// Raft id of a new node, which `dfsctl join` obtains from the cluster; a data directory keeps
    /// the id that it has [default: the numeric suffix of the name, as in `meta-2`, or a hash of
    /// it]
    #[arg(long, value_name = "N", conflicts_with = "peers",
          value_parser = clap::value_parser!(u64).range(1..1 << 63))]
    pub raft_id: Option<u64>,
    /// Directory for the Raft log and the metadata store; one per node
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Memory for cached metadata and for changes that are not in the store yet, at least 1M
    #[arg(long, default_value = "256M", value_name = "SIZE")]
    pub cache_size: ByteSize,
    /// All metadata nodes, including this one: 1, 3 or 5 [default: only this one]
    #[arg(long, value_delimiter = ',', value_name = "NAME=HOST[:PORT],...")]
    pub peers: Vec<Peer>,
    /// Addresses of an existing cluster; the node waits for `dfsctl meta add` instead of
    /// bootstrapping a cluster
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "HOST[:PORT],...",
        value_parser = parse_meta_address,
        conflicts_with = "peers"
    )]
    pub join: Vec<String>,
    /// With --join: ask the leader to add this node, so that `dfsctl meta add` is not needed; a
    /// node that was removed does not add itself back
    #[arg(long)]
    pub auto_add: bool,
    /// Lifetime of the cluster's certificates, at least 5s, applied while this node leads; they are
    /// renewed after a third of it [default: unchanged, initially 30d]
    #[arg(long, value_name = "TIME")]
    pub certificate_lifetime: Option<HumanDuration>,
    /// Initial replication factor; change it later with `dfsctl policy set --cluster`
    #[arg(long, default_value_t = 3, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..=16))]
    pub replication: u32,
    /// Initial number of durable replicas required to acknowledge a write [default: a majority]
    #[arg(long, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..=16))]
    pub write_quorum: Option<u32>,
    /// Chunk size, 64K to 64M; fixed when the cluster is created
    #[arg(long, default_value = "4M", value_name = "SIZE")]
    pub chunk_size: ByteSize,
    /// Interval between storage node heartbeats
    #[arg(long, default_value = "3s", value_name = "TIME")]
    pub heartbeat_interval: HumanDuration,
    /// Time without a heartbeat after which a storage node is suspect and is avoided
    #[arg(long, default_value = "10s", value_name = "TIME")]
    pub suspect_timeout: HumanDuration,
    /// Time without a heartbeat after which a storage node is dead and its replicas are re-created
    #[arg(long, default_value = "30s", value_name = "TIME")]
    pub dead_timeout: HumanDuration,
    /// Interval between Raft heartbeats
    #[arg(long, default_value = "100ms", value_name = "TIME")]
    pub raft_heartbeat: HumanDuration,
    /// Maximum Raft election timeout; the minimum is 4/5 of it
    #[arg(long, default_value = "1s", value_name = "TIME")]
    pub election_timeout_max: HumanDuration,
    /// Number of log entries after which a checkpoint is written and the log is purged
    #[arg(long, default_value_t = 8192, value_name = "N",
          value_parser = clap::value_parser!(u64).range(100..))]
    pub snapshot_threshold: u64,
    /// Log entries that every node retains after a snapshot; the leader keeps more for a lagging
    /// follower
    #[arg(long, default_value_t = 100_000, value_name = "N",
          value_parser = clap::value_parser!(u64).range(10..))]
    pub log_retain_entries: u64,
    /// Size of a Raft log file, 64K to 1G; the log is purged in whole files
    #[arg(long, default_value = "16M", value_name = "SIZE")]
    pub log_file_size: ByteSize,
    /// Time without a renewal after which a client session expires
    #[arg(long, default_value = "60s", value_name = "TIME")]
    pub session_lease: HumanDuration,
    /// Grace period before replaced or deleted data is garbage-collected; extended while a client
    /// has it open
    #[arg(long, default_value = "60s", value_name = "TIME")]
    pub gc_grace: HumanDuration,
    /// Initial trash retention, 0 to disable the trash; change it later with `dfsctl policy set
    /// --cluster`
    #[arg(long, default_value = "24h", value_name = "TIME")]
    pub trash_retention: HumanDuration,
    /// How long storage nodes must be stable before an excess replica is deleted
    #[arg(long, default_value = "60s", value_name = "TIME")]
    pub trim_grace: HumanDuration,
    /// Grace period before an orphan chunk of unknown origin is deleted, in case it belongs to a
    /// file that the metadata has lost; at least twice --session-lease
    #[arg(long, default_value = "3d", value_name = "TIME")]
    pub orphan_grace: HumanDuration,
    /// Delay after a leader change before full chunk reports are requested; the requests are spread
    /// over an equally long period
    #[arg(long, default_value = "2m", value_name = "TIME")]
    pub chunk_report_delay: HumanDuration,
    /// Time without a commit after which a file is compacted thoroughly
    #[arg(long, default_value = "10s", value_name = "TIME")]
    pub compaction_idle: HumanDuration,
    /// Bytes per second that compaction may rewrite in the whole cluster, not counting replicas; 0
    /// disables compaction [default: 16M for each disk, and at least 64M]
    #[arg(long, value_name = "SIZE")]
    pub compaction_rate: Option<ByteSize>,
    /// Bytes of data per second that erasure coding may convert, for each storage node of the
    /// cluster; 0 stops the conversion
    #[arg(long, default_value = "10M", value_name = "SIZE")]
    pub erasure_rate: ByteSize,
    /// For tests: compact without delay and with the lowest thresholds
    #[arg(long, hide = true)]
    pub compaction_eager: bool,
    /// Options that every server has
    #[command(flatten)]
    pub daemon: DaemonOptions,

    /// The highest feature version that this node supports. Not an option: a test lowers it to get
    /// the behavior of an earlier release.
    #[arg(skip = dfs_fsm::FEATURE_VERSION_MAX)]
    pub feature_version_max: u32,
    /// The memory that the process may use in bytes, or 0 if it is unknown. Not an option: the
    /// program sets it, so that a node in a test does not depend on the machine.
    #[arg(skip)]
    pub usable_memory_bytes: u64,
    /// Limits of the log that the leader keeps for its followers. Not an option: the program
    /// derives them from the memory of its machine, and the simulation lowers them.
    #[arg(skip)]
    pub log_retention: LogRetention,
}

/// Name, default port and process settings of `dfs-meta`.
pub const DAEMON: Daemon = Daemon {
    name: "dfs-meta",
    default_port: dfs_types::ports::META,
    // openraft logs several warnings per second while a peer is down, which dfs-meta reports once.
    quiet_crates: &["openraft", "h2"],
    max_blocking_threads: Some(64),
    default_worker_threads,
    // Background planners and store cache misses block with `block_in_place`, which needs the
    // multi-threaded scheduler even with one worker.
    single_worker_scheduler: SingleWorkerScheduler::MultiThread,
};

/// Returns one worker thread per core, but leaves one core to the threads that write the Raft log
/// and the store's checkpoints. On two cores, a single worker also avoids wake-ups between workers,
/// which would cost more than a second worker gains. More than 16 workers do not help, because the
/// one thread that applies the log is then the bottleneck.
fn default_worker_threads() -> u16 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores - 1).clamp(1, 16) as u16
}

/// Returns the clap definition, from which the reference documentation is generated.
#[must_use]
pub fn command() -> clap::Command {
    DAEMON.command::<Config>()
}

impl Config {
    /// Loads the configuration from `args`, the environment and the configuration file.
    ///
    /// # Errors
    /// Invalid configuration, or a request for help. [`ParseError::exit`] prints either.
    pub fn load(args: impl IntoIterator<Item = OsString>) -> Result<Self, ParseError> {
        DAEMON.load_config(args, Self::check)
    }

    /// Returns the Raft settings.
    #[must_use]
    pub fn raft(&self) -> RaftSettings {
        let member = |name: &str, address: String| Member {
            raft_id: self
                .raft_id
                .filter(|_| name == self.name)
                .unwrap_or_else(|| default_raft_id(name)),
            name: name.to_owned(),
            address,
        };
        let me = member(&self.name, self.daemon.advertised());
        let mut peers: Vec<_> = self
            .peers
            .iter()
            .map(|peer| member(&peer.name, peer.address.clone()))
            .collect();
        if peers.is_empty() {
            peers.push(me.clone());
        }
        RaftSettings {
            me,
            peers,
            join: self.join.clone(),
            data_dir: self.data_dir.clone(),
            heartbeat_interval: self.raft_heartbeat.0,
            election_timeout_max: self.election_timeout_max.0,
            store: StoreSettings::with_memory(
                usize::try_from(self.cache_size.0).unwrap_or(usize::MAX),
            ),
            snapshot_threshold: self.snapshot_threshold,
            log_retain_entries: self.log_retain_entries,
            log_segment_bytes: self.log_file_size.0,
            log_bytes_max: LOG_BYTES_MAX,
            log_retention: self.log_retention,
            feature_version_max: self.feature_version_max,
            trash_retention: self.trash_retention.0,
            cluster: dfs_fsm::ClusterSettings {
                chunk_size: u32::try_from(self.chunk_size.0).unwrap_or(CHUNK_SIZE_MAX),
                replication: self.replication,
                write_quorum: self.write_quorum.unwrap_or(self.replication / 2 + 1),
            },
        }
    }

    /// Returns the settings of the leader's background tasks.
    #[must_use]
    pub fn leader_settings(&self) -> leader::LeaderSettings {
        let compaction = if self.compaction_eager {
            leader::CompactionSettings::eager()
        } else {
            leader::CompactionSettings {
                idle_time: self.compaction_idle.0,
                ..leader::CompactionSettings::default()
            }
        };
        let settings = leader::LeaderSettings {
            compaction: leader::CompactionSettings {
                bytes_per_s: self.compaction_rate.map(|rate| rate.0),
                ..compaction
            },
            erasure_bytes_per_s: self.erasure_rate.0,
            heartbeat: self.heartbeat_interval.0,
            suspect: self.suspect_timeout.0,
            dead: self.dead_timeout.0,
            gc_grace: self.gc_grace.0,
            trim_grace: self.trim_grace.0,
            orphan_grace: self.orphan_grace.0,
            full_report_delay: self.chunk_report_delay.0,
            certificate_lifetime: self.certificate_lifetime.map(|lifetime| lifetime.0),
            ..leader::LeaderSettings::default()
        };
        settings
            .with_session_lease(self.session_lease.0)
            .with_memory(self.usable_memory_bytes)
    }

    fn check(&self) -> Result<(), String> {
        check_name(&self.name).map_err(|error| format!("--name: {error}"))?;
        self.check_peers()?;
        if self.auto_add && self.join.is_empty() {
            return Err("--auto-add needs --join".into());
        }
        if let Some(lifetime) = self.certificate_lifetime
            && lifetime.0 < CERTIFICATE_LIFETIME_MIN
        {
            return Err(format!(
                "--certificate-lifetime {lifetime} must be at least 5s"
            ));
        }
        if let Some(quorum) = self
            .write_quorum
            .filter(|quorum| *quorum > self.replication)
        {
            return Err(format!(
                "--write-quorum {quorum} exceeds --replication {}",
                self.replication
            ));
        }
        if !(u64::from(CHUNK_SIZE_MIN)..=u64::from(CHUNK_SIZE_MAX)).contains(&self.chunk_size.0) {
            return Err(format!(
                "--chunk-size {} is not between 64K and 64M",
                self.chunk_size
            ));
        }
        if self.cache_size.0 < CACHE_SIZE_MIN {
            return Err(format!(
                "--cache-size {} must be at least 1M",
                self.cache_size
            ));
        }
        if !(LOG_FILE_SIZE_MIN..=LOG_FILE_SIZE_MAX).contains(&self.log_file_size.0) {
            return Err(format!(
                "--log-file-size {} is not between 64K and 1G",
                self.log_file_size
            ));
        }
        if self.heartbeat_interval.0.is_zero()
            || self.suspect_timeout.0 < self.heartbeat_interval.0 * 2
        {
            return Err(format!(
                "--suspect-timeout {} must be at least twice --heartbeat-interval {}",
                self.suspect_timeout, self.heartbeat_interval
            ));
        }
        if self.dead_timeout.0 <= self.suspect_timeout.0 {
            return Err(format!(
                "--dead-timeout {} must be longer than --suspect-timeout {}",
                self.dead_timeout, self.suspect_timeout
            ));
        }
        if self.session_lease.0 < Duration::from_secs(1) {
            return Err(format!(
                "--session-lease {} must be at least 1s",
                self.session_lease
            ));
        }
        self.raft().check().map_err(|error| error.to_string())
    }

    fn check_peers(&self) -> Result<(), String> {
        if self.peers.is_empty() {
            return Ok(());
        }
        let count = self.peers.len();
        if !matches!(count, 1 | 3 | 5) {
            let why = if count.is_multiple_of(2) {
                "an even number of nodes tolerates no more failures than one node fewer"
            } else {
                "more than 5 nodes slow down every commit for little gain"
            };
            return Err(format!("--peers lists {count} nodes: use 1, 3 or 5; {why}"));
        }
        let ids: HashSet<_> = self
            .peers
            .iter()
            .map(|peer| default_raft_id(&peer.name))
            .collect();
        let addresses: HashSet<_> = self.peers.iter().map(|peer| &peer.address).collect();
        if ids.len() < self.peers.len() || addresses.len() < self.peers.len() {
            return Err("--peers lists the same name, Raft id or address twice".into());
        }
        let Some(me) = self.peers.iter().find(|peer| peer.name == self.name) else {
            return Err(format!(
                "--peers must include this node: {}={}",
                self.name,
                self.daemon.advertised()
            ));
        };
        if me.address != self.daemon.advertised() {
            let listed_address = &me.address;
            let advertised_address = self.daemon.advertised();
            return Err(format!(
                "--peers lists this node at {listed_address}, but --advertise is {advertised_address}"
            ));
        }
        Ok(())
    }
}

pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || ['-', '_', '.'].contains(&c);
    if name.is_empty() || name.len() > 255 || !name.chars().all(is_valid_char) {
        return Err(format!(
            "{name:?} is not a valid name: use letters, digits, '-', '_' and '.'"
        ));
    }
    Ok(())
}

/// Returns the Raft id of a node that has not got one from a cluster, such as one in `--peers`: the
/// numeric suffix of its name, as in `meta-1`, or else a hash. Never 0. Nodes compute it for each
/// other, so it depends on nothing but the name.
#[must_use]
pub fn default_raft_id(name: &str) -> u64 {
    let number = name
        .rsplit_once('-')
        .filter(|(_, digits)| digits.bytes().all(|b| b.is_ascii_digit()));
    if let Some(id) = number.and_then(|(_, digits)| digits.parse().ok())
        && id != 0
    {
        return id;
    }
    let hash = sha256(name.as_bytes());
    let head = hash.first_chunk().expect("a hash has 32 bytes");
    u64::from_be_bytes(*head) >> 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(args: &[&str]) -> Result<Config, String> {
        let base = ["dfs-meta", "--data-dir", "/d"];
        Config::load(base.iter().chain(args).map(OsString::from)).map_err(|e| e.to_string())
    }

    #[test]
    fn defaults_are_valid() {
        command().debug_assert();
        let settings = load(&[]).unwrap().raft();
        assert_eq!(settings.peers, std::slice::from_ref(&settings.me));
        assert_eq!(
            (settings.me.raft_id, settings.me.address.as_str()),
            (1, "127.0.0.1:4001")
        );
        assert_eq!(settings.cluster, dfs_fsm::ClusterSettings::default());
        assert_eq!(settings.store, StoreSettings::default());
        assert_eq!(
            RaftSettings::read_lease(settings.leader_lease()),
            Duration::from_millis(375)
        );
    }

    #[test]
    fn errors_name_the_invalid_flag() {
        for (args, expected) in [
            (&["--listen", "0.0.0.0:4001"][..], "--advertise"),
            (&["--listen", "127.0.0.1:0"], "--listen 127.0.0.1:0"),
            (&["--advertise", "0.0.0.0:4001"], "--advertise"),
            (&["--advertise", "[::]:4001"], "--advertise"),
            (&["--advertise", "h:0"], "--advertise"),
            (&["--name", "a b"], "--name"),
            (&["--raft-id", "0"], "--raft-id"),
            (
                &["--peers", "meta-1=a:1,meta-2=b:1,meta-3=c:1,meta-4=d:1"],
                "1, 3 or 5",
            ),
            (
                &[
                    "--peers",
                    "meta-1=a:1,meta-2=b:1,meta-3=c:1,meta-4=d:1,meta-5=e:1,meta-6=f:1,meta-7=g:1",
                ],
                "1, 3 or 5",
            ),
            (&["--peers", "meta-1"], "--peers"),
            (
                &["--peers", "meta-1=127.0.0.1:4001,meta-2=h:1"],
                "1, 3 or 5",
            ),
            (&["--peers", "meta-2=h:1"], "must include this node"),
            (&["--peers", "meta-1=h:1"], "but --advertise is"),
            (
                &["--peers", "meta-1=127.0.0.1:4001,x-1=h:1,meta-3=h:2"],
                "twice",
            ),
            (&["--join", "host:nowhere"], "--join"),
            (
                &["--join", "h:1", "--peers", "meta-1=127.0.0.1:4001"],
                "--join",
            ),
            (&["--auto-add"], "--auto-add needs --join"),
            (&["--certificate-lifetime", "1s"], "--certificate-lifetime"),
            (&["--replication", "0"], "--replication"),
            (
                &["--replication", "2", "--write-quorum", "3"],
                "--write-quorum",
            ),
            (&["--chunk-size", "1K"], "--chunk-size"),
            (&["--suspect-timeout", "4s"], "--suspect-timeout"),
            (&["--dead-timeout", "5s"], "--dead-timeout"),
            (
                &["--election-timeout-max", "500ms"],
                "--election-timeout-max",
            ),
            (&["--raft-heartbeat", "soon"], "--raft-heartbeat"),
            (&["--snapshot-threshold", "1"], "--snapshot-threshold"),
            (&["--cache-size", "256K"], "--cache-size"),
            (&["--log-file-size", "4K"], "--log-file-size"),
            (&["--metrics-listen", "4011"], "--metrics-listen"),
            (&["--log-file-size", "2G"], "--log-file-size"),
        ] {
            let error = load(args).expect_err("refused");
            assert!(error.contains(expected), "{args:?}: {error}");
        }
    }

    #[test]
    fn raft_id_is_derived_from_name_only_by_default() {
        assert_eq!(
            (default_raft_id("meta-1"), default_raft_id("a-b-12")),
            (1, 12)
        );
        assert_ne!(default_raft_id("alpha"), default_raft_id("beta"));
        assert_ne!(default_raft_id("node-0"), 0);
        assert!(default_raft_id("x-99999999999999999999999") < 1 << 63);
        let settings = load(&["--name", "fra-1", "--raft-id", "7"]).unwrap().raft();
        assert_eq!((settings.me.raft_id, settings.peers[0].raft_id), (7, 7));
    }

    #[test]
    fn every_option_has_an_environment_variable() {
        for arg in command()
            .get_arguments()
            .filter(|arg| !["help", "version"].contains(&arg.get_id().as_str()))
        {
            let env = format!("DFS_META_{}", arg.get_id().as_str().to_uppercase());
            assert_eq!(
                arg.get_env().and_then(|env| env.to_str()),
                Some(env.as_str())
            );
        }
    }
}
