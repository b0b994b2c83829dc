//! The specification of a local cluster: names, ports and options. Stored in `DIR/cluster.json`.

use std::{
    collections::BTreeMap,
    fmt, fs, mem,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use clap::Args;
use dfs_admin_views::{error::CliError, format::pluralize};
use dfs_rpc::security::CERTIFICATE_LIFETIME_DEFAULT;
use dfs_types::{
    class::StorageClass,
    units::{ByteSize, HumanDuration},
};
use serde::{Deserialize, Serialize};

use crate::{cmd::security::ca::parse_certificate_lifetime, local::failed, output::Output};

const CERTIFICATE_LIFETIME_FLAG: &str = "--certificate-lifetime";

/// A process of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ProcessName {
    /// A metadata node, numbered from 1.
    Meta(u32),
    /// A storage node, numbered from 1.
    Storage(u32),
    /// The process that serves the mount.
    Mount,
    /// The worker that runs the mirrors and backups.
    Worker,
    /// The web console.
    Console,
    /// The S3 gateway.
    S3,
}

/// The text does not name a process.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{0:?} is not a process of a local cluster: expected meta-N, storage-N, mount, worker, console or s3"
)]
pub struct ParseNameError(String);

impl ProcessName {
    /// Whether both run the same program. Such processes start and stop together.
    pub(super) fn is_same_kind(&self, other: &Self) -> bool {
        mem::discriminant(self) == mem::discriminant(other)
    }
}

impl fmt::Display for ProcessName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Meta(n) => write!(f, "meta-{n}"),
            Self::Storage(n) => write!(f, "storage-{n}"),
            Self::Mount => f.write_str("mount"),
            Self::Worker => f.write_str("worker"),
            Self::Console => f.write_str("console"),
            Self::S3 => f.write_str("s3"),
        }
    }
}

impl FromStr for ProcessName {
    type Err = ParseNameError;

    fn from_str(text: &str) -> Result<Self, ParseNameError> {
        let error = || ParseNameError(text.to_owned());
        let number = |digits: &str| {
            let plain = !digits.starts_with(['0', '+']);
            digits
                .parse::<u32>()
                .ok()
                .filter(|_| plain)
                .ok_or_else(error)
        };
        match text.split_once('-') {
            Some(("meta", n)) => number(n).map(Self::Meta),
            Some(("storage", n)) => number(n).map(Self::Storage),
            None if text == "mount" => Ok(Self::Mount),
            None if text == "worker" => Ok(Self::Worker),
            None if text == "console" => Ok(Self::Console),
            None if text == "s3" => Ok(Self::S3),
            _ => Err(error()),
        }
    }
}

/// The options of `dfsctl dev up` that the cluster keeps.
#[derive(Args, Debug)]
pub struct SpecArgs {
    /// Number of metadata nodes: 1, 3 or 5 [default: 1]
    #[arg(short = 'm', long, value_name = "M", value_parser = parse_meta_nodes)]
    pub meta_nodes: Option<u32>,
    /// Number of storage nodes [default: 3]
    #[arg(short = 's', long, value_name = "S", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub storage_nodes: Option<u32>,
    /// Mount the cluster at PATH
    #[arg(long, value_name = "PATH")]
    pub mount: Option<PathBuf>,
    /// Forget an earlier --mount
    #[arg(long, conflicts_with = "mount")]
    pub no_mount: bool,
    /// Do not run the web console; --console undoes this
    #[arg(long)]
    pub no_console: bool,
    /// Forget an earlier --no-console
    #[arg(long, conflicts_with = "no_console", hide_short_help = true)]
    pub console: bool,
    /// Run an S3 gateway, and put an access key into DIR/env
    #[arg(long)]
    pub s3: bool,
    /// Forget an earlier --s3
    #[arg(long, conflicts_with = "s3")]
    pub no_s3: bool,
    /// Replication factor, at most S [default: 3]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub replication: Option<u32>,
    /// Heartbeat interval of the storage nodes
    #[arg(long, value_name = "TIME")]
    pub heartbeat_interval: Option<HumanDuration>,
    /// Time without a heartbeat until a storage node is suspect
    #[arg(long, value_name = "TIME")]
    pub suspect_timeout: Option<HumanDuration>,
    /// Time without a heartbeat until a storage node is dead
    #[arg(long, value_name = "TIME")]
    pub dead_timeout: Option<HumanDuration>,
    /// Capacity of each storage node
    #[arg(long, value_name = "SIZE")]
    pub capacity: Option<ByteSize>,
    /// Storage classes, assigned to the storage nodes in turn
    #[arg(long, value_name = "CLASS,...", value_delimiter = ',')]
    pub classes: Vec<StorageClass>,
    /// Encrypt chunk data in transit [default: on]
    #[arg(long, value_name = "on|off", value_parser = ["on", "off"], hide_possible_values = true)]
    pub data_encryption: Option<String>,
    /// Lifetime of certificates [default: 30d]
    #[arg(long, value_name = "TIME", value_parser = parse_certificate_lifetime)]
    pub certificate_lifetime: Option<HumanDuration>,
    /// Extra argument for each dfs-meta; may be repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub meta_arg: Vec<String>,
    /// Extra argument for each dfs-storage; may be repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub storage_arg: Vec<String>,
    /// Extra mount option (-o); may be repeated
    #[arg(long, value_name = "OPT")]
    pub mount_opt: Vec<String>,
}

fn parse_meta_nodes(text: &str) -> Result<u32, &'static str> {
    let count = text.parse().ok().filter(|count| matches!(count, 1 | 3 | 5));
    count
        .ok_or("use 1, 3 or 5; an even number tolerates no more failures than the odd one below it")
}

/// The content of `cluster.json`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct ClusterSpec {
    /// Whether the cluster may hold data. If not, and none of its processes is running, `dev up`
    /// creates the cluster from scratch.
    pub(super) served: bool,
    pub(super) meta_nodes: u32,
    pub(super) storage_nodes: u32,
    /// Replication factor.
    pub(super) replication: u32,
    /// Mount point, absolute.
    pub(super) mount: Option<String>,
    pub(super) console: bool,
    pub(super) s3: bool,
    /// Port by process name. It is chosen at the first start of the process, and again if another
    /// program has taken it. The port of a metadata node is part of the Raft membership and
    /// therefore never changes.
    pub(super) ports: BTreeMap<String, u16>,
    pub(super) meta_options: ServerOptions,
    pub(super) storage_options: ServerOptions,
    /// Storage classes, which are assigned to the storage nodes in turn. If there are none, each
    /// node detects its class.
    #[serde(default)]
    classes: Vec<String>,
    pub(super) mount_options: Vec<String>,
}

/// The options that are passed to a server, which validates them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct ServerOptions {
    /// Value by flag.
    flags: BTreeMap<String, String>,
    extra_arguments: Vec<String>,
}

impl ServerOptions {
    /// Sets `flag` if a value is given.
    fn set(&mut self, flag: &str, value: Option<impl ToString>) {
        self.flags
            .extend(value.map(|value| (flag.to_owned(), value.to_string())));
    }

    pub(super) fn arguments(&self) -> impl Iterator<Item = String> {
        let flags = self.flags.iter();
        let flags = flags.map(|(flag, value)| format!("{flag}={value}"));
        flags.chain(self.extra_arguments.iter().cloned())
    }
}

impl ClusterSpec {
    /// Creates the specification of a new cluster.
    pub(super) fn new(args: &SpecArgs, out: Output) -> Result<Self, CliError> {
        let storage_nodes = args.storage_nodes.unwrap_or(3);
        let replication = args.replication.unwrap_or(3);
        if replication > storage_nodes {
            out.note(format!(
                "the replication factor is {storage_nodes} instead of {replication}, because the \
                 cluster has only {}",
                pluralize(storage_nodes.into(), "storage node")
            ));
        }
        let mut spec = Self {
            meta_nodes: args.meta_nodes.unwrap_or(1),
            storage_nodes,
            replication: replication.min(storage_nodes),
            console: true,
            ..Self::default()
        };
        spec.update(args)?;
        Ok(spec)
    }

    /// Applies the options that are given. Returns whether running processes would need a restart
    /// to use them.
    ///
    /// # Errors
    /// The options contradict the existing cluster, or the mount point is unusable.
    pub(super) fn update(&mut self, args: &SpecArgs) -> Result<bool, CliError> {
        let replication = args.replication.map(|given| given.min(self.storage_nodes));
        if args
            .meta_nodes
            .is_some_and(|count| count != self.meta_nodes)
            || args
                .storage_nodes
                .is_some_and(|count| count != self.storage_nodes)
            || replication.is_some_and(|factor| factor != self.replication)
        {
            return Err(CliError::usage(format!(
                "the cluster was created with -m {} -s {} --replication {}",
                self.meta_nodes, self.storage_nodes, self.replication
            ))
            .hint("omit these options, or choose another --dir"));
        }
        if args.mount.is_some() || args.no_mount {
            self.mount = args.mount.as_deref().map(mount_point).transpose()?;
        }
        if args.console || args.no_console {
            self.console = args.console;
        }

        if args.s3 || args.no_s3 {
            self.s3 = args.s3;
        }
        let before = self.clone();
        let meta = &mut self.meta_options;
        meta.set("--heartbeat-interval", args.heartbeat_interval);
        meta.set("--suspect-timeout", args.suspect_timeout);
        meta.set("--dead-timeout", args.dead_timeout);
        meta.set(CERTIFICATE_LIFETIME_FLAG, args.certificate_lifetime);
        let storage = &mut self.storage_options;
        storage.set("--capacity", args.capacity);
        storage.set("--data-encryption", args.data_encryption.as_ref());
        for (stored, given) in [
            (&mut meta.extra_arguments, &args.meta_arg),
            (&mut storage.extra_arguments, &args.storage_arg),
            (&mut self.mount_options, &args.mount_opt),
        ] {
            if !given.is_empty() {
                stored.clone_from(given);
            }
        }
        if !args.classes.is_empty() {
            self.classes = args.classes.iter().map(ToString::to_string).collect();
        }
        Ok(*self != before)
    }

    /// The class that was given for the storage node `number`, counted from 1.
    pub(super) fn class(&self, number: u32) -> Option<&str> {
        let index = (number as usize - 1).checked_rem(self.classes.len())?;
        Some(&self.classes[index])
    }

    /// The lifetime of the certificates of a new cluster.
    pub(super) fn certificate_lifetime(&self) -> Result<Duration, CliError> {
        let Some(text) = self.meta_options.flags.get(CERTIFICATE_LIFETIME_FLAG) else {
            return Ok(CERTIFICATE_LIFETIME_DEFAULT);
        };
        let lifetime: HumanDuration = text.parse().map_err(|error| {
            CliError::local(format!("cluster.json has an invalid time: {error}"))
        })?;
        Ok(lifetime.0)
    }

    /// All processes in start order.
    pub(super) fn names(&self) -> Vec<ProcessName> {
        self.metas()
            .chain((1..=self.storage_nodes).map(ProcessName::Storage))
            .chain(self.mount.is_some().then_some(ProcessName::Mount))
            .chain([ProcessName::Worker])
            .chain(self.console.then_some(ProcessName::Console))
            .chain(self.s3.then_some(ProcessName::S3))
            .collect()
    }

    pub(super) fn metas(&self) -> impl Iterator<Item = ProcessName> {
        (1..=self.meta_nodes).map(ProcessName::Meta)
    }

    /// The address of a node, the console or the gateway, or the mount point. Empty if there is
    /// none yet.
    pub(super) fn address(&self, name: ProcessName) -> String {
        let address = match name {
            ProcessName::Mount => self.mount.clone(),
            _ => self
                .ports
                .get(&name.to_string())
                .map(|port| format!("127.0.0.1:{port}")),
        };
        address.unwrap_or_default()
    }

    /// Addresses of the metadata nodes.
    pub(super) fn meta_addresses(&self) -> Vec<String> {
        self.metas().map(|name| self.address(name)).collect()
    }
}

/// The mount point as the kernel reports it: absolute and without symbolic links. The last
/// component is not accessed, because that would fail if the process of the mount is dead, and
/// block if it hangs.
fn mount_point(path: &Path) -> Result<String, CliError> {
    let unusable = || failed("mount at", path);
    let mut absolute = std::path::absolute(path).map_err(unusable())?;
    // readlink(2) on a mount point does not involve the mounted file system.
    if fs::read_link(&absolute).is_ok() {
        absolute = fs::canonicalize(&absolute).map_err(unusable())?;
    }
    let (Some(parent), Some(name)) = (absolute.parent(), absolute.file_name()) else {
        return Err(CliError::usage(
            "the root directory cannot be the mount point",
        ));
    };
    fs::create_dir_all(parent).map_err(unusable())?;
    let point = fs::canonicalize(parent).map_err(unusable())?.join(name);
    let text = point.into_os_string().into_string();
    text.map_err(|_| CliError::usage(format!("{}: the path must be UTF-8", path.display())))
}

#[cfg(test)]
pub(super) mod tests;
