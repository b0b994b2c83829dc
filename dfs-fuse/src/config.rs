//! Command-line flags and mount options.
//!
//! `-o name=value` is translated to `--name value`, so every flag can be used as a mount option and
//! in fstab. Flags can also be set by environment variable or in the configuration file.

use std::{ffi::OsString, fmt, net::SocketAddr, path::PathBuf, str::FromStr, time::Duration};

use clap::{ArgAction, CommandFactory as _, FromArgMatches as _, Parser};
use dfs_client_args::ClientArgs;
use dfs_process::{
    config::{self, ParseError},
    logging::LogFormat,
};
use dfs_rpc::staleness::STALENESS_RANGE;
use dfs_types::units::{ByteSize, HumanDuration};

/// Mount a dfs cluster.
#[derive(Parser, Clone, Debug)]
#[command(
    name = "mount.dfs",
    version,
    args_override_self = true,
    override_usage = USAGE,
    after_help = AFTER_HELP
)]
pub(crate) struct Args {
    /// Metadata nodes (host or host:port, separated by commas) and optionally :/path to mount a
    /// subdirectory, or dfs:/path for the nodes in the credentials file; then the mount point
    #[arg(required = true, num_args = 1..=2, value_names = ["META[:/PATH]", "MOUNTPOINT"])]
    positionals: Vec<String>,
    /// Mount options, separated by commas
    #[arg(short = 'o', value_name = "OPTION[=VALUE],...")]
    _options: Vec<String>,
    /// Stay in the foreground
    #[arg(short, long, env = "DFS_FOREGROUND")]
    pub(crate) foreground: bool,
    /// With --foreground, restart the FUSE server if it crashes
    #[arg(long, env = "DFS_SUPERVISE")]
    pub(crate) supervise: bool,
    /// Log every request that returns an error
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// Print all options
    #[arg(long = "help-all", hide = true, action = ArgAction::HelpShort)]
    _help_all: Option<bool>,
    /// Ignored; accepted for mount(8)
    #[arg(short = 's', hide = true)]
    _sloppy: bool,
    /// Ignored; accepted for mount(8)
    #[arg(short = 'n', hide = true)]
    _no_mtab: bool,
    /// Ignored; accepted for mount(8)
    #[arg(short = 't', hide = true, value_name = "TYPE")]
    _kind: Option<String>,
    /// Mount read-only
    #[arg(long, env = "DFS_READ_ONLY")]
    pub(crate) read_only: bool,
    /// With --read-only, read metadata from any metadata node that is at most this far behind the
    /// leader (1s to 30s); such a mount keeps working during an election
    #[arg(long, env = "DFS_STALE", value_name = "SECONDS", value_parser = parse_staleness)]
    pub(crate) stale: Option<Duration>,
    /// Reject writes to committed files with EPERM; files can still be created, removed and
    /// replaced
    #[arg(long, env = "DFS_WRITE_ONCE")]
    pub(crate) write_once: bool,
    /// With --read-only, bypass the kernel's page cache and read-ahead, so that readers of single
    /// columns fetch only those
    #[arg(long, env = "DFS_DIRECT_IO")]
    pub(crate) direct_io: bool,
    /// Allow access by other users (the default for root)
    #[arg(long, env = "DFS_ALLOW_OTHER", overrides_with = "no_allow_other")]
    allow_other: bool,
    /// Restrict access to the mounting user, even if that is root
    #[arg(long, env = "DFS_NO_ALLOW_OTHER", overrides_with = "allow_other")]
    no_allow_other: bool,
    /// Has no effect: the kernel always checks permissions
    #[arg(long, env = "DFS_DEFAULT_PERMISSIONS")]
    default_permissions: bool,
    /// Keep flock and fcntl locks local to this mount
    #[arg(long, env = "DFS_LOCAL_LOCKS")]
    pub(crate) local_locks: bool,
    /// Maximum timeout of names and attributes in the kernel, and with --stale in the mount; 0 or
    /// none disables caching
    #[arg(
        long,
        env = "DFS_ATTR_TIMEOUT",
        value_name = "SECONDS",
        default_value = "1"
    )]
    pub(crate) attr_timeout: DurationOrNone,
    /// Longest time until written data is committed; 0 or none commits only on close, fsync and
    /// unlock
    #[arg(
        long,
        env = "DFS_COMMIT_INTERVAL",
        value_name = "SECONDS",
        default_value = "5"
    )]
    pub(crate) commit_interval: DurationOrNone,
    /// When other mounts see a new or rewritten file: as soon as it is opened (live), or
    /// only when it is complete (commit)
    #[arg(
        long,
        env = "DFS_VISIBILITY",
        value_name = "WHEN",
        default_value = "live"
    )]
    pub(crate) visibility: Visibility,
    /// In directories that only this mount uses, return before a change is durable, as a local disk
    /// does
    #[arg(long, env = "DFS_WRITE_BEHIND")]
    pub(crate) write_behind: bool,
    /// Wait for an unreachable cluster indefinitely; blocked processes can still be killed
    #[arg(long, env = "DFS_HARD", overrides_with = "soft")]
    hard: bool,
    /// Fail operations with EIO at their deadline (the default)
    #[arg(long, env = "DFS_SOFT", overrides_with = "hard")]
    soft: bool,
    /// Wait until the cluster is reachable before mounting, instead of failing; mounts from
    /// /etc/fstab do this at boot
    #[arg(long, env = "DFS_WAIT_FOR_CLUSTER")]
    pub(crate) wait_for_cluster: bool,
    /// Number of I/O threads; one handles about 2 GB/s [default: half of the cores, at most 16]
    #[arg(long, env = "DFS_WORKER_THREADS", value_name = "N", hide = true,
          value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) worker_threads: Option<u16>,
    /// Keep data that was read in this local directory, also across remounts
    #[arg(long, env = "DFS_CACHE_DIR", value_name = "DIR", value_parser = check_cache_dir)]
    pub(crate) cache_dir: Option<PathBuf>,
    /// Maximum disk space of --cache-dir
    #[arg(long, env = "DFS_CACHE_SIZE", value_name = "SIZE", default_value = "10G", requires = "cache_dir",
          value_parser = check_cache_size)]
    pub(crate) cache_size: ByteSize,
    /// Directory of the status socket used by `dfsctl mount` [default: /run/dfs for root, else
    /// $XDG_RUNTIME_DIR/dfs]
    #[arg(long, env = "DFS_RUN_DIR", value_name = "DIR")]
    pub(crate) run_dir: Option<PathBuf>,
    /// Serve Prometheus metrics at http://IP:PORT/metrics; each mount needs its own address
    #[arg(long, env = "DFS_METRICS_LISTEN", value_name = "IP:PORT")]
    pub(crate) metrics_listen: Option<SocketAddr>,
    /// Log to this file instead of the journal or syslog
    #[arg(long, env = "DFS_LOG_FILE", value_name = "FILE")]
    pub(crate) log_file: Option<PathBuf>,
    /// Log filter, such as info or dfs_client=debug
    #[arg(long, env = "DFS_LOG", value_name = "FILTER", default_value = "info", value_parser = check_filter)]
    pub(crate) log: String,
    /// Log format
    #[arg(
        long,
        env = "DFS_LOG_FORMAT",
        value_name = "FORMAT",
        default_value = "text"
    )]
    pub(crate) log_format: LogFormat,
    /// Configuration file (TOML)
    #[arg(long, env = "DFS_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// The error that prevented opening the log file, if any
    #[arg(skip)]
    pub(crate) log_error: Option<String>,
    /// mount(2) flags found among the mount options
    #[arg(skip)]
    pub(crate) mount_flags: MountFlags,
    /// The SELinux options among the mount options, as `name="value"`
    #[arg(skip)]
    pub(crate) selinux_options: Vec<String>,
    /// Path components of the mounted subdirectory; empty for the whole tree
    #[arg(skip)]
    pub(crate) subtree: Vec<String>,
}

const USAGE: &str = "mount.dfs [META[,META...][:/PATH]] MOUNTPOINT [-o OPTION[=VALUE],...] [-f]";

/// The name that stands for the metadata nodes in the credentials file, in a source such as
/// `dfs:/path`.
const DEFAULT_CLUSTER: &str = "dfs";

/// The output of `--help`, after the usage line.
const HELP: &str = "\
Mounts a cluster, or its directory PATH. META is host[:port], or dfs for the one in the credentials.

Examples:
  mount.dfs /mnt/dfs
  mount -t dfs dfs:/projects/moon /mnt/moon -o ro,attr_timeout=60

Mount options (-o):
  credentials=FILE      Credentials from `dfsctl join`, if not in /etc/dfs or ~/.config/dfs
  ro[,stale=TIME]       Mount read-only; with stale, metadata may be TIME old and needs no leader
  write_once            Allow new files, but no changes to committed files
  allow_other           Allow access by other users (the default for root)
  allow_suid, allow_dev Honor set-user-ID bits and device files (off by default)
  attr_timeout=TIME     Maximum timeout of cached names and attributes [default: 1s]
  commit_interval=TIME  Interval between commits of open files [default: 5s]
  visibility=commit     Hide new files from other mounts until they are complete
  write_behind          Make changes durable within 1 s, as a local disk does
  hard                  Wait for an unreachable cluster instead of failing
  timeout=TIME          Deadline of an operation, including retries [default: 30s]
  mem=SIZE              Memory for write buffers and read-ahead (256M to 4G, by machine)
  cache_dir=DIR         Keep data that was read on a local disk, up to cache_size=SIZE
  log_file=FILE         Log to this file instead of the journal or syslog

Options:
  -f, --foreground      Stay in the foreground and log to the terminal
  -v, --verbose         Log every request that returns an error
  -h, --help            Print this summary
      --help-all        Print all options
  -V, --version         Print the version
";

/// The end of the output of `--help-all`.
const AFTER_HELP: &str = "\
Mount options (-o):
  Every long option is also a mount option: --attr-timeout 5 is -o attr_timeout=5.
  Aliases: ro, rw, noallow_other, mem (--memory), timeout (--deadline).
  allow_suid and allow_dev mean suid and dev, which mount(8) does not pass on.
  Passed to the kernel: remount, [no]suid, [no]dev, [no]exec, [no]atime, [no]symfollow, sync, async,
  and for SELinux context=, fscontext=, defcontext= and rootcontext=.
  Ignored: defaults, _netdev, nofail, [no]auto, user, x-* and other options meant for mount(8).

Example for /etc/fstab:
  dfs:/ /mnt/dfs dfs _netdev 0 0";

/// The flag that `-o ro` translates to.
const READ_ONLY: &str = "--read-only";

/// A duration given in seconds or with a unit; `none` is zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DurationOrNone(pub(crate) Duration);

impl FromStr for DurationOrNone {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self(Duration::ZERO));
        }
        if let Ok(seconds) = text.parse::<u32>() {
            return Ok(Self(Duration::from_secs(seconds.into())));
        }
        text.parse::<HumanDuration>()
            .map(|span| Self(span.0))
            .map_err(|error| format!("{error}, or a number of seconds, or none"))
    }
}

impl fmt::Display for DurationOrNone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        HumanDuration(self.0).fmt(f)
    }
}

fn parse_staleness(text: &str) -> Result<Duration, String> {
    let DurationOrNone(bound) = text.parse()?;
    if !STALENESS_RANGE.contains(&bound) {
        let (min, max) = STALENESS_RANGE.into_inner();
        return Err(format!("must be between {min:?} and {max:?}"));
    }
    Ok(bound)
}

/// When other mounts first see a file that `open` created or truncated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Visibility {
    /// When its writer has closed or synced it, so that it is whole or absent.
    Commit,
    /// Before `open` returns.
    Live,
}

/// What happens to a request while the cluster is unreachable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OutagePolicy {
    /// It fails with EIO at its deadline.
    Soft,
    /// It waits until the cluster is back or its caller is killed.
    Hard,
}

/// Flags passed to mount(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct MountFlags {
    /// Whether device files can be opened. If no option is given, a remount keeps the current
    /// setting, and a new mount forbids it. Otherwise any client of the cluster could create a
    /// device file, and use it to become root on every other client.
    pub(crate) dev: Option<bool>,
    /// Whether set-user-ID bits take effect. The default is as for `dev`.
    pub(crate) suid: Option<bool>,
    pub(crate) no_exec: bool,
    pub(crate) no_atime: bool,
    /// Do not follow symbolic links.
    pub(crate) no_symfollow: bool,
    /// Every write is durable when it returns.
    pub(crate) sync: bool,
    /// Change the flags of an existing mount.
    pub(crate) remount: bool,
}

/// An invalid command line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UsageError {
    /// An unknown mount option.
    #[error("unknown mount option {0:?}; `mount.dfs --help-all` lists them")]
    UnknownOption(String),
    /// An unknown mount option, and the known one that it resembles.
    #[error("unknown mount option {0:?}; did you mean {1:?}?")]
    MisspelledOption(String, String),
    /// A mount option with a missing or unexpected value.
    #[error("mount option {0:?} {1}")]
    BadOption(String, &'static str),
    /// `direct_io` was given for a writable mount.
    #[error(
        "cannot use direct_io on a writable mount: reads could miss stores to shared mappings; add \
         ro or remove direct_io"
    )]
    WritableDirectIo,
    /// `stale` was given without `ro`.
    #[error(
        "cannot use stale on a writable mount, which must see its own changes: add ro, or remove \
         stale"
    )]
    StaleWritable,
    /// The subdirectory path contains `..`.
    #[error("{0:?} is not a valid cluster path: use an absolute path without `..`")]
    BadSubtree(String),
    /// An invalid flag or configuration file.
    #[error(transparent)]
    Parse(#[from] ParseError),
}

impl Args {
    /// Parses a command line whose first argument is the program's name.
    pub(crate) fn parse_from_args(
        args: impl IntoIterator<Item = OsString>,
    ) -> Result<Self, UsageError> {
        let (mut args, options) = split_options(args.into_iter().collect());
        let (selinux_options, options): (Vec<_>, Vec<_>) = options
            .into_iter()
            .partition(|option| is_selinux_option(option));
        let mut flags = MountFlags::default();
        // Insert after the other flags, so that mount options take precedence, but before `--`.
        let at = args
            .iter()
            .position(|arg| arg == "--")
            .unwrap_or(args.len());
        let translated = translate(&options, &mut flags)?;
        args.splice(at..at, translated.into_iter().map(OsString::from));
        let mut command = Self::command();
        if !args.iter().any(|arg| arg == "--help-all") {
            command = command.override_help(format!("Usage: {USAGE}\n\n{HELP}"));
        }
        let mut matches = config::parse(command, args)?;
        let mut parsed = Self::from_arg_matches_mut(&mut matches)
            .map_err(|error| UsageError::Parse(ParseError::Clap(error)))?;
        parsed.mount_flags = flags;
        for option in &selinux_options {
            parsed.selinux_options.push(quote_selinux_option(option)?);
        }
        // Make the path absolute, because the background processes run in `/`. That fails only for
        // an empty path, and reading such a configuration file would already have failed.
        parsed.config = parsed
            .config
            .and_then(|path| std::path::absolute(path).ok());
        if let [source, _] = parsed.positionals.as_slice() {
            let (meta, path) = split_source(source);
            parsed.subtree = path_components(path)?;
            if names_addresses(meta) {
                parsed.client.meta = meta
                    .split(',')
                    .map(parse_address)
                    .collect::<Result<_, _>>()?;
            }
        }
        if parsed.stale.is_some() && !parsed.read_only {
            return Err(UsageError::StaleWritable);
        }
        if parsed.direct_io && !parsed.read_only {
            return Err(UsageError::WritableDirectIo);
        }
        Ok(parsed)
    }

    /// The mount point as given on the command line.
    pub(crate) fn mountpoint(&self) -> PathBuf {
        self.positionals
            .last()
            .map(PathBuf::from)
            .expect("clap requires one")
    }

    /// The source on the command line, if it contains the addresses of the metadata nodes.
    pub(crate) fn explicit_source(&self) -> Option<&str> {
        match self.positionals.as_slice() {
            [source, _] if names_addresses(split_source(source).0) => Some(source),
            _ => None,
        }
    }

    /// What happens to a request while the cluster is unreachable.
    pub(crate) fn outage_policy(&self) -> OutagePolicy {
        if self.hard && !self.soft {
            OutagePolicy::Hard
        } else {
            OutagePolicy::Soft
        }
    }

    /// Whether other users may access the mount.
    pub(crate) fn allows_other_users(&self, is_root: bool) -> bool {
        self.allow_other || is_root && !self.no_allow_other
    }
}

/// Splits `host:port,host:port:/path` into addresses and path. Addresses never contain a slash.
fn split_source(source: &str) -> (&str, &str) {
    source
        .find(":/")
        .map_or((source, "/"), |at| (&source[..at], &source[at + 1..]))
}

/// Whether the part of a source before its path lists addresses. Otherwise they come from `--meta`
/// or from the credentials file.
fn names_addresses(meta: &str) -> bool {
    !meta.is_empty() && meta != DEFAULT_CLUSTER
}

fn path_components(path: &str) -> Result<Vec<String>, UsageError> {
    let names: Vec<_> = path
        .split('/')
        .filter(|name| !name.is_empty() && *name != ".")
        .map(str::to_owned)
        .collect();
    if names.iter().any(|name| name == "..") {
        Err(UsageError::BadSubtree(path.to_owned()))
    } else {
        Ok(names)
    }
}

/// Validates the log filter early, because the FUSE server continues without a log if it cannot
/// start one.
fn check_filter(text: &str) -> Result<String, dfs_process::logging::LogFilterError> {
    dfs_process::logging::parse_filter(text, &[]).map(|_| text.to_owned())
}

/// The background processes run in `/`, so a relative path would change its meaning.
fn check_cache_dir(text: &str) -> Result<PathBuf, &'static str> {
    Some(PathBuf::from(text))
        .filter(|path| path.is_absolute())
        .ok_or("the path must be absolute")
}

/// Rejects sizes below 1 MiB, which usually mean that the unit was forgotten.
fn check_cache_size(text: &str) -> Result<ByteSize, String> {
    match text.parse::<ByteSize>() {
        Ok(size) if size.0 >= 1 << 20 => Ok(size),
        Ok(_) => Err("the size must be at least 1M; add a unit, as in 100G".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn parse_address(address: &str) -> Result<String, UsageError> {
    dfs_rpc::transport::parse_meta_address(address).map_err(|error| {
        let error = Args::command().error(
            clap::error::ErrorKind::ValueValidation,
            format!("META: {error}"),
        );
        UsageError::Parse(ParseError::Clap(error))
    })
}

/// Removes every `-o` from the arguments; returns the remaining arguments and the options.
pub(crate) fn split_options(args: Vec<OsString>) -> (Vec<OsString>, Vec<String>) {
    let mut rest = Vec::new();
    let mut options = Vec::new();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        match arg.to_str() {
            Some("--") => {
                rest.push(arg);
                rest.extend(args.by_ref());
            }
            Some("-o") => options.extend(
                args.next()
                    .map(|value| value.to_string_lossy().into_owned()),
            ),
            Some(text) if text.starts_with("-o") => options.push(text[2..].to_owned()),
            Some(_) | None => rest.push(arg),
        }
    }
    let options = options
        .iter()
        .flat_map(|text| split_at_unquoted_commas(text))
        .filter(|option| !option.is_empty());
    (rest, options.map(str::to_owned).collect())
}

/// An SELinux context can contain commas, as in `context="system_u:object_r:tmp_t:s0:c1,c2"`.
fn split_at_unquoted_commas(text: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    text.split(move |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    })
}

fn is_selinux_option(option: &str) -> bool {
    let name = option.split_once('=').map_or(option, |(name, _)| name);
    ["context", "fscontext", "defcontext", "rootcontext"].contains(&name)
}

/// Returns an SELinux option with its value in quotes, whether or not it had them.
fn quote_selinux_option(option: &str) -> Result<String, UsageError> {
    let bad_option = |reason| Err(UsageError::BadOption(option.to_owned(), reason));
    let (name, value) = option.split_once('=').unwrap_or((option, ""));
    let unquoted = value
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    match unquoted.unwrap_or(value) {
        "" => bad_option("needs a value"),
        context if context.contains('"') => bad_option("has unbalanced quotes"),
        context => Ok(format!("{name}=\"{context}\"")),
    }
}

fn translate(options: &[String], flags: &mut MountFlags) -> Result<Vec<String>, UsageError> {
    let command = Args::command();
    let mut args = Vec::new();
    for option in options {
        let (key, value) = match option.split_once('=') {
            Some((key, value)) => (key, Some(value)),
            None => (option.as_str(), None),
        };
        if key == "rw" {
            // The last of `ro` and `rw` wins, as in mount(8).
            args.retain(|arg| arg != READ_ONLY);
        }
        if key == "rw" || apply_kernel_flag(key, flags) {
            if value.is_some() {
                return Err(UsageError::BadOption(option.clone(), "takes no value"));
            }
            continue;
        }
        if is_ignored_option(key) {
            continue;
        }
        let long = match key {
            "ro" => "read-only".to_owned(),
            "noallow_other" => "no-allow-other".to_owned(),
            "mem" => "memory".to_owned(),
            "timeout" => "deadline".to_owned(),
            _ => key.replace('_', "-"),
        };
        let Some(arg) = command
            .get_arguments()
            .find(|arg| arg.get_long() == Some(&long))
        else {
            return Err(match similar_option(&command, key) {
                Some(similar) => UsageError::MisspelledOption(option.clone(), similar),
                None => UsageError::UnknownOption(option.clone()),
            });
        };
        match (arg.get_action().takes_values(), value) {
            (true, Some(value)) => args.push(format!("--{long}={value}")),
            (false, None) => args.push(format!("--{long}")),
            (true, None) => return Err(UsageError::BadOption(option.clone(), "needs a value")),
            (false, Some(_)) => {
                return Err(UsageError::BadOption(option.clone(), "takes no value"));
            }
        }
    }
    Ok(args)
}

/// The mount options without a flag of the same name that are worth suggesting.
const SUGGESTED_OPTIONS: [&str; 19] = [
    "ro",
    "rw",
    "mem",
    "timeout",
    "noallow_other",
    "allow_dev",
    "allow_suid",
    "nodev",
    "nosuid",
    "noexec",
    "noatime",
    "nosymfollow",
    "sync",
    "async",
    "remount",
    "defaults",
    "_netdev",
    "nofail",
    "noauto",
];

/// Returns the mount option that is closest to `key`, if they differ in one character, or in at
/// most a third of them.
fn similar_option(command: &clap::Command, key: &str) -> Option<String> {
    let key = key.to_lowercase().replace('-', "_");
    let flags = command.get_arguments().filter_map(clap::Arg::get_long);
    SUGGESTED_OPTIONS
        .into_iter()
        .chain(flags)
        .map(|name| name.replace('-', "_"))
        .map(|name| (strsim::damerau_levenshtein(&key, &name), name))
        .filter(|(distance, _)| *distance <= (key.len() / 3).max(1))
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, name)| name)
}

fn apply_kernel_flag(key: &str, flags: &mut MountFlags) -> bool {
    match key {
        "nodev" => flags.dev = Some(false),
        "nosuid" => flags.suid = Some(false),
        // mount(8) does not pass `dev` and `suid` on, because they are the defaults of other file
        // systems. The `allow_` forms do get through.
        "dev" | "allow_dev" => flags.dev = Some(true),
        "suid" | "allow_suid" => flags.suid = Some(true),
        "noexec" => flags.no_exec = true,
        "exec" => flags.no_exec = false,
        "noatime" => flags.no_atime = true,
        "atime" => flags.no_atime = false,
        "nosymfollow" => flags.no_symfollow = true,
        "symfollow" => flags.no_symfollow = false,
        "sync" => flags.sync = true,
        "async" => flags.sync = false,
        "remount" => flags.remount = true,
        _ => return false,
    }
    true
}

/// Whether an option is accepted and ignored: options meant for mount(8) or systemd, and kernel
/// options that mount(8) copies from the mount table on remount.
fn is_ignored_option(key: &str) -> bool {
    const NAMES: [&str; 33] = [
        "seclabel",
        "user_id",
        "group_id",
        "max_read",
        "blksize",
        "defaults",
        "_netdev",
        "nofail",
        "auto",
        "noauto",
        "user",
        "users",
        "nouser",
        "owner",
        "group",
        "relatime",
        "norelatime",
        "strictatime",
        "nostrictatime",
        "diratime",
        "nodiratime",
        "lazytime",
        "nolazytime",
        "dirsync",
        "silent",
        "loud",
        "mand",
        "nomand",
        "iversion",
        "noiversion",
        "comment",
        "uhelper",
        "helper",
    ];
    NAMES.contains(&key) || key.starts_with("x-") || key.starts_with("X-")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Args, UsageError> {
        Args::parse_from_args(
            std::iter::once("mount.dfs")
                .chain(line.split(' '))
                .map(OsString::from),
        )
    }

    fn message(line: &str) -> String {
        parse(line).expect_err("refused").to_string()
    }

    #[test]
    fn selinux_options_keep_quoted_commas() {
        let args = parse(r#"/m -o context="u:r:t:s0:c1,c2",ro,rootcontext=u:r:t:s0,seclabel"#)
            .expect("valid options");
        assert!(args.read_only);
        assert_eq!(
            args.selinux_options,
            [r#"context="u:r:t:s0:c1,c2""#, r#"rootcontext="u:r:t:s0""#]
        );
        assert!(message(r#"/m -o fscontext="u:r:t,ro"#).contains("unbalanced quotes"));
        assert!(message("/m -o defcontext").contains("needs a value"));
    }

    #[test]
    fn options_are_accepted_in_any_position() {
        for line in [
            "a:1,b:2 /m -o ro,attr_timeout=5",
            "-o ro -oattr_timeout=5 a:1,b:2 /m",
            "a:1,b:2 /m -o rw,ro,_netdev,nofail,x-systemd.automount,attr_timeout=5 -sn",
        ] {
            let args = parse(line).expect(line);
            assert_eq!(args.client.meta, ["a:1", "b:2"], "{line}");
            assert_eq!(args.mountpoint(), PathBuf::from("/m"), "{line}");
            assert!(args.read_only && !args.foreground, "{line}");
            assert_eq!(
                args.attr_timeout,
                DurationOrNone(Duration::from_secs(5)),
                "{line}"
            );
        }
        assert!(
            !parse("a:1 /m -o ro,rw").expect("valid arguments").read_only,
            "the last option wins"
        );
    }

    #[test]
    fn every_flag_is_a_mount_option() {
        let args =
            parse("a:1 /m --attr-timeout 9 -o mem=64M,timeout=7s,read_ahead=8M,allow_other,attr_timeout=none -f")
                .expect("valid arguments");
        assert_eq!(args.client.memory.map(|size| size.0), Some(64 << 20));
        assert_eq!(args.client.deadline.0, Duration::from_secs(7));
        assert_eq!(args.client.read_ahead.map(|size| size.0), Some(8 << 20));
        assert!(args.allow_other && args.foreground);
        assert_eq!(args.attr_timeout.0, Duration::ZERO, "mount options win");
    }

    #[test]
    fn commit_options_are_parsed() {
        let defaults = parse("a:1 /m").expect("valid arguments");
        assert_eq!(defaults.commit_interval.0, Duration::from_secs(5));
        assert_eq!(defaults.visibility, Visibility::Live);
        assert!(!defaults.write_behind);
        let args = parse("a:1 /m -o visibility=commit,write_behind").expect("valid arguments");
        assert_eq!(args.visibility, Visibility::Commit);
        assert!(args.write_behind);
        assert!(message("a:1 /m -o direct_io").contains("add ro"));
    }

    #[test]
    fn stale_requires_ro_and_a_supported_bound() {
        let args = parse("a:1 /m -o ro,stale=5s").expect("valid arguments");
        assert_eq!(args.stale, Some(Duration::from_secs(5)));
        assert!(message("a:1 /m -o stale=5s").contains("add ro"));
        assert!(message("a:1 /m -o ro,stale=5s,rw").contains("add ro"));
        assert!(message("a:1 /m -o ro,stale=10m").contains("between 1s and 30s"));
    }

    #[test]
    fn cache_options_are_validated() {
        let args = parse("a:1 /m -o cache_dir=/c,cache_size=2G").expect("valid arguments");
        assert_eq!(args.cache_dir, Some(PathBuf::from("/c")));
        assert_eq!(args.cache_size.0, 2 << 30);
        assert!(message("a:1 /m -o cache_dir=c").contains("absolute"));
        assert!(message("a:1 /m -o cache_dir=/c,cache_size=100").contains("unit"));
    }

    #[test]
    fn last_of_hard_and_soft_wins() {
        for (line, policy) in [
            ("a:1 /m", OutagePolicy::Soft),
            ("a:1 /m -o hard", OutagePolicy::Hard),
            ("a:1 /m -o hard,soft", OutagePolicy::Soft),
            ("a:1 /m -o soft,hard", OutagePolicy::Hard),
        ] {
            assert_eq!(parse(line).expect(line).outage_policy(), policy, "{line}");
        }
    }

    #[test]
    fn kernel_flags_are_parsed() {
        assert_eq!(
            parse("a:1 /m").expect("valid arguments").mount_flags,
            MountFlags::default()
        );
        let flags = parse("a:1 /m -o nodev,nosuid,noexec,noatime,nosymfollow,sync,remount")
            .expect("valid arguments")
            .mount_flags;
        let all = MountFlags {
            dev: Some(false),
            suid: Some(false),
            no_exec: true,
            no_atime: true,
            no_symfollow: true,
            sync: true,
            remount: true,
        };
        assert_eq!(flags, all);
        let flags = parse("a:1 /m -o nodev,nosuid,noexec,sync,dev,suid,exec,async")
            .expect("valid arguments")
            .mount_flags;
        assert_eq!(
            flags,
            MountFlags {
                dev: Some(true),
                suid: Some(true),
                ..MountFlags::default()
            },
            "the last option wins"
        );
    }

    #[test]
    fn allow_other_is_default_only_for_root() {
        let allows = |line: &str, is_root| parse(line).expect(line).allows_other_users(is_root);
        assert!(allows("a:1 /m", true));
        assert!(!allows("a:1 /m -o noallow_other", true));
        assert!(allows("a:1 /m -o noallow_other,allow_other", true));
        assert!(!allows("a:1 /m", false));
        assert!(allows("a:1 /m -o allow_other", false));
        assert!(!allows("a:1 /m -o default_permissions", false));
    }

    #[test]
    fn subtree_follows_addresses() {
        for (line, source, meta, subtree) in [
            (
                "a:1,b:2:/ /m",
                Some("a:1,b:2:/"),
                &["a:1", "b:2"][..],
                &[][..],
            ),
            (
                "a:1:/x//y/./z/ /m",
                Some("a:1:/x//y/./z/"),
                &["a:1"],
                &["x", "y", "z"],
            ),
            (
                "[::1]:4001:/x /m",
                Some("[::1]:4001:/x"),
                &["[::1]:4001"],
                &["x"],
            ),
            ("a:/ /m", Some("a:/"), &["a:4001"], &[]),
            (
                "a,b:2,[::1]:/x /m",
                Some("a,b:2,[::1]:/x"),
                &["a:4001", "b:2", "[::1]:4001"],
                &["x"],
            ),
            (
                "--meta a,fd00::1 /m",
                None,
                &["a:4001", "[fd00::1]:4001"],
                &[],
            ),
            ("dfs:1:/x /m", Some("dfs:1:/x"), &["dfs:1"], &["x"]),
            ("--meta a:1 :/x /m", None, &["a:1"], &["x"]),
            ("--meta a:1 dfs:/x /m", None, &["a:1"], &["x"]),
            ("--meta a:1 /m", None, &["a:1"], &[]),
        ] {
            let args = parse(line).expect(line);
            assert_eq!(args.explicit_source(), source);
            assert_eq!(args.client.meta, meta, "{line}");
            assert_eq!(args.subtree, subtree, "{line}");
        }
        assert!(message("a:1:/x/../y /m").contains("/x/../y"));
        assert!(message("a:1:x /m").contains("a:1:x"));
    }

    #[test]
    fn first_config_file_wins() {
        let dir = tempfile::tempdir().expect("tmp");
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).expect("write");
            dir.path().join(name).display().to_string()
        };
        let first = file("a", "attr_timeout = \"7\"");
        let second = file("b", "no configuration");
        for rest in [
            format!("--config {second} a:1 /m"),
            format!("a:1 /m -o config={second}"),
        ] {
            let args =
                parse(&format!("--config={first} {rest}")).expect("the second file is not read");
            assert_eq!(args.attr_timeout.0, Duration::from_secs(7), "{rest}");
        }
    }

    #[test]
    fn invalid_log_filter_in_config_file_is_rejected() {
        let file = tempfile::NamedTempFile::new().expect("tmp");
        std::fs::write(file.path(), "log = \"dfs_client=loud\"").expect("write");
        let error_message = message(&format!("--config {} a:1 /m", file.path().display()));
        assert!(
            error_message.contains("--log") && error_message.contains("dfs_client=loud"),
            "{error_message}"
        );
    }

    #[test]
    fn usage_errors_name_the_argument() {
        assert!(message("a:1 /m -o ro,bogus=1").contains("bogus=1"));
        assert!(message("a:1 /m -o ro=1").contains("ro=1"));
        assert!(message("a:1 /m -o allow_suid=false").contains("takes no value"));
        assert!(message("a:1 /m -o rw=0").contains("takes no value"));
        assert!(message("a:1 /m -o attr_timeout").contains("needs a value"));
        assert!(message("a:1 /m -o attr_timeout=soon").contains("soon"));
        assert!(message("a:1 /m -o log=dfs_client=loud").contains("dfs_client=loud"));
        assert!(message("host:nonsense /m").contains("nonsense"));
    }

    #[test]
    fn misspelled_option_gets_a_suggestion() {
        for (option, similar) in [
            ("alow_other", "allow_other"),
            ("cachedir=/c", "cache_dir"),
            ("credential=/f", "credentials"),
            ("readonly", "read_only"),
            ("netdev", "_netdev"),
            ("noatmie", "noatime"),
            ("RO", "ro"),
        ] {
            assert_eq!(
                message(&format!("a:1 /m -o {option}")),
                format!("unknown mount option {option:?}; did you mean {similar:?}?")
            );
        }
        for unrelated in ["vers=4", "uid=1000", "nolock"] {
            let text = message(&format!("a:1 /m -o {unrelated}"));
            assert!(text.contains("--help-all"), "{text}");
        }
        for option in SUGGESTED_OPTIONS {
            let result = parse(&format!("a:1 /m -o {option}"));
            assert!(
                !matches!(result, Err(UsageError::MisspelledOption(..))),
                "{option}"
            );
        }
    }

    #[test]
    fn meta_flag_replaces_source() {
        let args = parse("--meta c:3 /m").expect("valid arguments");
        assert_eq!(args.client.meta, ["c:3"]);
        assert_eq!(args.mountpoint(), PathBuf::from("/m"));
    }

    #[test]
    fn help_is_short_and_help_all_is_complete() {
        let help = message("--help");
        assert!(
            help.lines().count() <= 32 && !help.contains("--read-ahead"),
            "{help}"
        );
        assert!(message("--help-all").contains("--read-ahead"));
    }

    #[test]
    fn help_shows_the_actual_defaults() {
        let defaults = parse("a:1 /m").expect("valid arguments");
        let options: Vec<_> = HELP
            .lines()
            .filter_map(|line| {
                let (name, rest) = line.trim().split_once('=')?;
                let (_, value) = rest.strip_suffix(']')?.split_once("[default: ")?;
                Some(format!("{name}={value}"))
            })
            .collect();
        assert_eq!(options.len(), 3, "{options:?}");
        let explicit = parse(&format!("a:1 /m -o {}", options.join(","))).expect("valid arguments");
        assert_eq!(format!("{explicit:?}"), format!("{defaults:?}"));
    }

    #[test]
    fn command_definition_is_valid() {
        Args::command().debug_assert();
    }
}
