//! The specification of a local cluster: names, ports and options. Stored in `DIR/cluster.json`.

use std::{
    ffi::OsString,
    fmt, fs, io,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use dfs_admin::{error::CliError, format::pluralize};
use dfs_common::units::HumanDuration;
use dfs_rpc::security::CERTIFICATE_LIFETIME_DEFAULT;
use dfs_sys::atomic_file;
use serde::{Deserialize, Serialize};

use super::{
    UpArgs,
    layout::{ClusterDir, CommandLine},
    ports::{self, ReservedPort},
    process::ProcessMatcher,
};
use crate::output::Output;

/// Version of the file format. Other versions are rejected.
const VERSION: u32 = 2;

/// A process of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ProcessName {
    /// A metadata node, numbered from 1.
    Meta(u32),
    /// A storage node, numbered from 1.
    Storage(u32),
    /// The process that serves the mount.
    Mount,
    /// The web console.
    Console,
}

/// The text does not name a process.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a process of a local cluster: expected meta-N, storage-N, mount or console")]
pub struct ParseNameError(String);

impl fmt::Display for ProcessName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Meta(n) => write!(f, "meta-{n}"),
            Self::Storage(n) => write!(f, "storage-{n}"),
            Self::Mount => f.write_str("mount"),
            Self::Console => f.write_str("console"),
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
            None if text == "console" => Ok(Self::Console),
            _ => Err(error()),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ClusterSpec {
    version: u32,
    /// Whether the cluster may hold data. A cluster that never served is created again.
    pub(super) served: bool,
    /// Replication factor.
    pub(super) replication: u32,
    /// Port of each metadata node. The ports are part of the Raft membership and therefore never
    /// change.
    pub(super) meta_ports: Vec<u16>,
    /// Port of each storage node.
    pub(super) storage_ports: Vec<u16>,
    /// Port of the web console; `None` if the cluster has no console.
    pub(super) console_port: Option<u16>,
    /// Number of data directories of each storage node.
    pub(super) disks: u32,
    /// Mount point, absolute.
    pub(super) mount: Option<String>,
    /// Options of the processes.
    pub(super) options: ProcessOptions,
}

/// Options of the processes. `None` means the default of the program.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct ProcessOptions {
    heartbeat: Option<String>,
    suspect: Option<String>,
    dead: Option<String>,
    capacity: Option<String>,
    data_encryption: Option<String>,
    certificate_lifetime: Option<String>,
    meta_args: Vec<String>,
    storage_args: Vec<String>,
    mount_options: Vec<String>,
}

impl ProcessOptions {
    /// Applies the options of the command line. Returns whether anything changed.
    fn update(&mut self, args: &UpArgs) -> bool {
        let before = self.clone();
        let set = |slot: &mut Option<String>, given: Option<String>| {
            if given.is_some() {
                *slot = given;
            }
        };
        let list = |slot: &mut Vec<String>, given: &[String]| {
            if !given.is_empty() {
                *slot = given.to_vec();
            }
        };
        set(
            &mut self.heartbeat,
            args.heartbeat_interval.map(|time| time.to_string()),
        );
        set(
            &mut self.suspect,
            args.suspect_timeout.map(|time| time.to_string()),
        );
        set(
            &mut self.dead,
            args.dead_timeout.map(|time| time.to_string()),
        );
        set(
            &mut self.capacity,
            args.capacity.map(|size| size.to_string()),
        );
        set(&mut self.data_encryption, args.data_encryption.clone());
        set(
            &mut self.certificate_lifetime,
            args.certificate_lifetime.map(|time| time.to_string()),
        );
        list(&mut self.meta_args, &args.meta_arg);
        list(&mut self.storage_args, &args.storage_arg);
        list(&mut self.mount_options, &args.mount_opt);
        *self != before
    }

    /// Validates the timeouts as dfs-meta does, so that a combination that it would reject is never
    /// stored.
    fn check(&self) -> Result<(), CliError> {
        let time = |given: &Option<String>, default| {
            given
                .as_deref()
                .map_or(Ok(default), str::parse::<HumanDuration>)
        };
        let invalid_time_error =
            |error| CliError::local(format!("cluster.json has an invalid time: {error}"));
        // These are the defaults of dfs-meta.
        let heartbeat = time(&self.heartbeat, HumanDuration(Duration::from_secs(3)))
            .map_err(invalid_time_error)?;
        let suspect = time(&self.suspect, HumanDuration(Duration::from_secs(10)))
            .map_err(invalid_time_error)?;
        let dead =
            time(&self.dead, HumanDuration(Duration::from_secs(30))).map_err(invalid_time_error)?;
        if heartbeat.0.is_zero() || suspect.0 < heartbeat.0 * 2 {
            let message = format!(
                "--suspect-timeout {suspect} must be at least twice --heartbeat-interval {heartbeat}"
            );
            return Err(CliError::usage(message).hint("specify both options"));
        }
        if dead.0 <= suspect.0 {
            let message =
                format!("--dead-timeout {dead} must be longer than --suspect-timeout {suspect}");
            return Err(CliError::usage(message).hint("specify both options"));
        }
        Ok(())
    }
}

impl ClusterSpec {
    /// Reads the file. Returns `None` if it does not exist.
    pub(super) fn load(file: &Path) -> Result<Option<Self>, CliError> {
        let text = match fs::read(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other
                .map_err(|error| CliError::io(format!("cannot read {}", file.display()), &error))?,
        };
        let spec: Self = serde_json::from_slice(&text).map_err(|error| {
            CliError::local(format!("cannot parse {}: {error}", file.display()))
        })?;
        if spec.version != VERSION || spec.meta_ports.is_empty() || spec.storage_ports.is_empty() {
            return Err(CliError::local(format!(
                "{} was written by another version of dfsctl",
                file.display()
            )));
        }
        Ok(Some(spec))
    }

    pub(super) fn save(&self, file: &Path) -> Result<(), CliError> {
        let mut text = serde_json::to_vec_pretty(self).map_err(CliError::local)?;
        text.push(b'\n');
        atomic_file::write_file(file, &text)
            .map_err(|error| CliError::io(format!("cannot write {}", file.display()), &error))
    }

    /// Records that the cluster may hold data from now on.
    pub(super) fn mark_served(&mut self, layout: &ClusterDir) -> Result<(), CliError> {
        if self.served {
            return Ok(());
        }
        self.served = true;
        self.save(&layout.spec_file())
    }

    /// Creates the specification of a new cluster, with free ports.
    pub(super) fn create(
        args: &UpArgs,
        out: Output,
    ) -> Result<(Self, Vec<ReservedPort>), CliError> {
        let metas = args.meta_nodes.unwrap_or(1) as usize;
        let storages = args.storage_nodes.unwrap_or(3);
        let requested_replication = args.replication.unwrap_or(3);
        if requested_replication > storages {
            let nodes = pluralize(storages.into(), "storage node");
            out.note(format!(
                "the replication factor is {storages} instead of {requested_replication}, because the \
                 cluster has only {nodes}"
            ));
        }
        if !matches!(metas, 1 | 3 | 5) {
            let why = if metas.is_multiple_of(2) {
                format!(
                    "an even number of metadata nodes tolerates no more failures than {}",
                    metas - 1
                )
            } else {
                "a new cluster has at most 5 metadata nodes".to_owned()
            };
            return Err(CliError::usage(format!("-m {metas}: {why}")).hint("use 1, 3 or 5"));
        }
        let mut options = ProcessOptions::default();
        options.update(args);
        options.check()?;
        let nodes = metas + storages as usize;
        let reserved = ports::choose(nodes + usize::from(!args.no_console), &[]);
        let reserved = reserved.map_err(|error| CliError::io("cannot choose ports", &error))?;
        let port_numbers: Vec<u16> = reserved.iter().map(ReservedPort::port).collect();
        let spec = Self {
            version: VERSION,
            served: false,
            replication: requested_replication.min(storages),
            meta_ports: port_numbers[..metas].to_vec(),
            storage_ports: port_numbers[metas..nodes].to_vec(),
            console_port: port_numbers.get(nodes).copied(),
            disks: args.disks.unwrap_or(1),
            mount: mount_point(args)?,
            options,
        };
        Ok((spec, reserved))
    }

    /// Applies the options of a later `up`. Returns whether running processes would need a restart
    /// to use them.
    ///
    /// # Errors
    /// The options contradict the existing cluster.
    pub(super) fn merge_args(&mut self, args: &UpArgs, dir: &Path) -> Result<bool, CliError> {
        let metas = self.meta_ports.len();
        let storages = self.storage_ports.len();
        let differs =
            |given: Option<u32>, have: usize| given.is_some_and(|given| given as usize != have);
        let replication = args
            .replication
            .map(|wanted| wanted.min(u32::try_from(storages).unwrap_or(u32::MAX)));
        if differs(args.meta_nodes, metas)
            || differs(args.storage_nodes, storages)
            || differs(replication, self.replication as usize)
            || differs(args.disks, self.disks as usize)
        {
            return Err(CliError::usage(format!(
                "the cluster in {} was created with -m {metas} -s {storages} --replication {} \
                 --disks {}",
                dir.display(),
                self.replication,
                self.disks
            ))
            .hint("omit these options, or choose another --dir"));
        }
        match mount_point(args)? {
            Some(mount) => self.mount = Some(mount),
            None if args.no_mount => self.mount = None,
            None => {}
        }
        if args.no_console {
            self.console_port = None;
        } else if args.console && self.console_port.is_none() {
            let chosen = ports::choose(1, &self.ports())
                .map_err(|error| CliError::io("cannot choose a port", &error))?;
            self.console_port = chosen.first().map(ReservedPort::port);
        }
        let changed = self.options.update(args);
        self.options.check()?;
        Ok(changed)
    }

    /// The lifetime of the certificates of a new cluster.
    pub(super) fn certificate_lifetime(&self) -> Result<Duration, CliError> {
        let Some(text) = &self.options.certificate_lifetime else {
            return Ok(CERTIFICATE_LIFETIME_DEFAULT);
        };
        let lifetime: HumanDuration = text.parse().map_err(|error| {
            CliError::local(format!("cluster.json has an invalid time: {error}"))
        })?;
        Ok(lifetime.0)
    }

    /// All processes in start order.
    pub(super) fn names(&self) -> Vec<ProcessName> {
        let mount = self.mount.iter().map(|_| ProcessName::Mount);
        self.metas()
            .into_iter()
            .chain(self.storages())
            .chain(mount)
            .chain(self.console_port.map(|_| ProcessName::Console))
            .collect()
    }

    pub(super) fn metas(&self) -> Vec<ProcessName> {
        (1..)
            .take(self.meta_ports.len())
            .map(ProcessName::Meta)
            .collect()
    }

    pub(super) fn storages(&self) -> Vec<ProcessName> {
        (1..)
            .take(self.storage_ports.len())
            .map(ProcessName::Storage)
            .collect()
    }

    /// The ports of all processes.
    pub(super) fn ports(&self) -> Vec<u16> {
        let names = self.names().into_iter();
        names.filter_map(|name| self.port(name)).collect()
    }

    /// Port of a process; `None` for the mount and for processes that do not exist.
    pub(super) fn port(&self, name: ProcessName) -> Option<u16> {
        let (ports, n) = match name {
            ProcessName::Meta(n) => (&self.meta_ports, n),
            ProcessName::Storage(n) => (&self.storage_ports, n),
            ProcessName::Mount => return None,
            ProcessName::Console => return self.console_port,
        };
        ports.get(n.checked_sub(1)? as usize).copied()
    }

    /// Address of a node or of the console.
    pub(super) fn address(&self, name: ProcessName) -> Option<String> {
        self.port(name).map(|port| format!("127.0.0.1:{port}"))
    }

    /// Addresses of the metadata nodes.
    pub(super) fn meta_addresses(&self) -> Vec<String> {
        self.meta_ports
            .iter()
            .map(|port| format!("127.0.0.1:{port}"))
            .collect()
    }

    /// Whether the cluster has this process.
    pub(super) fn has(&self, name: ProcessName) -> bool {
        self.names().contains(&name)
    }

    /// The arguments that uniquely identify the process.
    pub(super) fn matcher(&self, name: ProcessName, layout: &ClusterDir) -> ProcessMatcher {
        let arguments = match name {
            ProcessName::Meta(_) | ProcessName::Storage(_) => {
                vec!["--data-dir".into(), self.data_dirs(name, layout)]
            }
            ProcessName::Mount => self.mount_arguments(),
            ProcessName::Console => {
                vec!["--token-file".into(), layout.console_token_file().into()]
            }
        };
        ProcessMatcher { arguments }
    }

    /// The data directories of a node in the format of its command line option.
    fn data_dirs(&self, name: ProcessName, layout: &ClusterDir) -> OsString {
        let dir = layout.data(name);
        if self.disks == 1 || !matches!(name, ProcessName::Storage(_)) {
            return dir.into_os_string();
        }
        let dirs: Vec<OsString> = (1..=self.disks)
            .map(|n| dir.join(format!("disk-{n}")).into_os_string())
            .collect();
        dirs.join(",".as_ref())
    }

    fn mount_arguments(&self) -> Vec<OsString> {
        vec![
            self.meta_addresses().join(",").into(),
            self.mount.clone().unwrap_or_default().into(),
        ]
    }

    /// The command line of a process.
    pub(super) fn program(
        &self,
        name: ProcessName,
        layout: &ClusterDir,
        executable: PathBuf,
    ) -> CommandLine {
        let mut words: Vec<OsString> = vec![];
        let mut push_flag = |key: &str, value: OsString| words.extend([key.into(), value]);
        let options = &self.options;
        match name {
            ProcessName::Meta(_) => {
                self.node_arguments(name, layout, &mut push_flag);
                let peers = self.metas().into_iter().zip(self.meta_addresses());
                let peers: Vec<_> = peers
                    .map(|(peer, address)| format!("{peer}={address}"))
                    .collect();
                push_flag("--peers", peers.join(",").into());
                push_flag("--replication", self.replication.to_string().into());
                push_flag(
                    "--write-quorum",
                    (self.replication / 2 + 1).to_string().into(),
                );
                let times = [
                    ("--heartbeat-interval", &options.heartbeat),
                    ("--suspect-timeout", &options.suspect),
                    ("--dead-timeout", &options.dead),
                    ("--certificate-lifetime", &options.certificate_lifetime),
                ];
                for (key, time) in times {
                    if let Some(time) = time {
                        push_flag(key, time.into());
                    }
                }
                words.extend(options.meta_args.iter().map(Into::into));
            }
            ProcessName::Storage(_) => {
                self.node_arguments(name, layout, &mut push_flag);
                push_flag("--meta", self.meta_addresses().join(",").into());
                if let Some(capacity) = &options.capacity {
                    push_flag("--capacity", capacity.into());
                }
                if let Some(encryption) = &options.data_encryption {
                    push_flag("--data-encryption", encryption.into());
                }
                words.extend(options.storage_args.iter().map(Into::into));
            }
            ProcessName::Mount => {
                let has_own_credentials = options
                    .mount_options
                    .iter()
                    .flat_map(|list| list.split(','))
                    .any(|option| option.starts_with("credentials="));
                if !has_own_credentials {
                    let file = layout.credentials_file(&name.to_string());
                    push_flag("--credentials", file.into());
                }
                words.extend(self.mount_arguments());
                if !options.mount_options.is_empty() {
                    words.extend(["-o".into(), options.mount_options.join(",").into()]);
                }
                words.extend(["-f".into(), "--supervise".into()]);
            }
            ProcessName::Console => {
                push_flag("--listen", self.address(name).unwrap_or_default().into());
                push_flag("--token-file", layout.console_token_file().into());
                push_flag("--meta", self.meta_addresses().join(",").into());
                let file = layout.credentials_file(&name.to_string());
                push_flag("--credentials", file.into());
                words.insert(0, "console".into());
            }
        }
        CommandLine {
            executable,
            arguments: words,
        }
    }

    fn node_arguments(
        &self,
        name: ProcessName,
        layout: &ClusterDir,
        push_flag: &mut impl FnMut(&str, OsString),
    ) {
        let address = self.address(name).unwrap_or_default();
        push_flag("--name", name.to_string().into());
        push_flag("--listen", address.clone().into());
        push_flag("--advertise", address.into());
        push_flag(
            "--credentials",
            layout.credentials_file(&name.to_string()).into(),
        );
        push_flag("--data-dir", self.data_dirs(name, layout));
    }
}

/// The mount point as the kernel reports it: absolute and without symbolic links. The last
/// component is not accessed, because that would fail if the process of the mount is dead, and
/// block if it hangs.
fn mount_point(args: &UpArgs) -> Result<Option<String>, CliError> {
    let Some(path) = &args.mount else {
        return Ok(None);
    };
    let display_path = path.display();
    let fail = |error: &io::Error| {
        CliError::io(format!("cannot use {display_path} as mount point"), error)
    };
    let absolute = std::path::absolute(path).map_err(|error| fail(&error))?;
    // readlink(2) on a mount point does not involve the mounted file system.
    let absolute = match fs::read_link(&absolute) {
        Ok(_) => fs::canonicalize(&absolute).map_err(|error| fail(&error))?,
        Err(_) => absolute,
    };
    let (Some(parent), Some(name)) = (absolute.parent(), absolute.file_name()) else {
        return Err(CliError::usage(
            "the root directory cannot be the mount point",
        ));
    };
    fs::create_dir_all(parent).map_err(|error| fail(&error))?;
    let point = fs::canonicalize(parent)
        .map_err(|error| fail(&error))?
        .join(name);
    point
        .into_os_string()
        .into_string()
        .map(Some)
        .map_err(|_| CliError::usage(format!("{display_path}: the path must be UTF-8")))
}

#[cfg(test)]
#[path = "spec/tests.rs"]
pub(super) mod tests;
