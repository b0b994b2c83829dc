//! The metadata and storage nodes of this machine: their options, processes and data directories.
//!
//! A server is found by its running process or, if it is stopped, by the configuration file that
//! `dfsctl init` and `dfsctl join` write.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use dfs_admin_views::{
    format::bytes,
    health::{AMPLE_FREE_BYTES, AMPLE_FREE_INODES, METADATA_FULL_BYTES, is_low},
};
use dfs_os::atomic_file;
use dfs_rpc::security::wall_clock_ns;
use dfs_types::credential::Role;
use futures::future::join_all;
use rustix::fs::StatVfsMountFlags;

use super::{
    credentials,
    local_io::{ensure_local, run_blocking, stat_small_file},
    processes::LocalProcess,
    report::{Check, DoctorCode},
};
use crate::{cmd::setup::ServerInstance, local::is_tmpfs};

/// Option values by long option name. Lists are joined with commas.
pub(super) type OptionValues = BTreeMap<String, String>;

/// A metadata or storage node on this machine.
#[derive(Clone, Debug)]
pub(super) struct LocalServer {
    role: Role,
    /// `None` if the server is not running.
    pid: Option<i32>,
    /// Base of relative paths in `options`.
    working_dir: PathBuf,
    /// The options that are set by flag, environment variable or configuration file.
    options: OptionValues,
}

/// Returns the running servers, followed by the stopped ones that are configured in `config_dir`.
/// Adds a check for each configuration file that cannot be used.
pub(super) async fn find(
    processes: &[LocalProcess],
    config_dir: &Path,
    checks: &mut Vec<Check>,
) -> Vec<LocalServer> {
    let mut servers: Vec<_> = processes
        .iter()
        .filter(|process| matches!(process.role, Role::Meta | Role::Storage))
        .map(LocalServer::running)
        .collect();
    let dir = config_dir.to_owned();
    let further = run_blocking(move || {
        ensure_local(&dir)?;
        ServerInstance::list_further(&dir)
    });
    // An unusable directory is reported below, with the files of the first servers.
    let further = further.await.unwrap_or_default();
    let first = [Role::Meta, Role::Storage].map(ServerInstance::first);
    for instance in first.into_iter().chain(further) {
        let stopped = LocalServer::configured(instance, config_dir);
        if !servers
            .iter()
            .any(|server| server.path("config") == stopped.path("config"))
        {
            servers.push(stopped);
        }
    }

    let files = join_all(
        servers
            .iter()
            .map(|server| read_config(server.path("config"))),
    )
    .await;
    let mut found: Vec<LocalServer> = Vec::new();
    for (mut server, file) in servers.into_iter().zip(files) {
        let code = DoctorCode::ServerConfig;
        let path = server.path("config").unwrap_or_default();
        match file {
            Ok(None) => {}
            Ok(Some(values)) => {
                checks.push(Check::ok(code, path.display(), "is valid TOML"));
                for (name, value) in values {
                    server.options.entry(name).or_insert(value);
                }
            }
            Err(error) => {
                let message = format!("cannot read the file: {error}");
                match error.kind() {
                    io::ErrorKind::NotFound if server.pid.is_none() => {}
                    io::ErrorKind::PermissionDenied => {
                        checks.push(Check::skip(code, path.display(), message));
                    }
                    _ => {
                        let next_step = "correct the file; the server cannot start without it";
                        checks.push(Check::fail(code, path.display(), message, next_step));
                    }
                }
                if server.pid.is_none() {
                    continue;
                }
            }
        }
        // A running server may name the same file by another path.
        let is_duplicate = server.pid.is_none()
            && found
                .iter()
                .any(|other| other.data_dirs() == server.data_dirs());
        if !is_duplicate {
            found.push(server);
        }
    }
    if found.is_empty() {
        let reason = "no server is running or configured on this machine";
        checks.push(Check::skip(DoctorCode::DataDirectory, "servers", reason));
    }
    found
}

impl LocalServer {
    fn running(process: &LocalProcess) -> Self {
        let prefix = format!("DFS_{}_", process.role).to_uppercase();
        let mut options = OptionValues::new();
        for (variable, value) in &process.environment {
            // DFS_META_ADDRS is an option of the clients.
            if let Some(name) = variable
                .strip_prefix(&prefix)
                .filter(|name| *name != "ADDRS")
            {
                options.insert(name.to_lowercase().replace('_', "-"), value.clone());
            }
        }
        options.extend(parse_flags(&process.arguments));
        Self {
            role: process.role,
            pid: Some(process.pid),
            working_dir: process.working_dir.clone(),
            options,
        }
    }

    fn configured(instance: ServerInstance, config_dir: &Path) -> Self {
        let file = config_dir.join(format!("{instance}.toml"));
        Self {
            role: instance.role(),
            pid: None,
            working_dir: PathBuf::new(),
            options: [("config".to_owned(), file.display().to_string())].into(),
        }
    }

    /// Returns the name of the systemd unit that goes with the configuration file.
    pub(super) fn unit(&self) -> String {
        let file = self.path("config").unwrap_or_default();
        let further = ServerInstance::of_further_config(&file);
        further.unwrap_or(ServerInstance::first(self.role)).unit()
    }

    /// Returns the name of the program.
    pub(super) fn program(&self) -> String {
        format!("dfs-{}", self.role)
    }

    /// Returns the name of the node, or that of the program if no name is set.
    pub(super) fn name(&self) -> String {
        self.options
            .get("name")
            .cloned()
            .unwrap_or_else(|| self.program())
    }

    pub(super) fn options(&self) -> &OptionValues {
        &self.options
    }

    /// Returns the addresses of the metadata nodes that the options name.
    pub(super) fn meta_addresses(&self) -> Vec<String> {
        let lists = ["meta", "join", "peers"].map(|name| self.options.get(name));
        let own = self
            .options
            .get("advertise")
            .filter(|_| self.role == Role::Meta);
        lists
            .into_iter()
            .chain([own])
            .flatten()
            .flat_map(|list| list.split(','))
            // A peer has the form NAME=ADDRESS.
            .map(|item| {
                item.split_once('=')
                    .map_or(item, |(_, address)| address)
                    .to_owned()
            })
            .collect()
    }

    fn path(&self, option: &str) -> Option<PathBuf> {
        self.options
            .get(option)
            .map(|path| self.working_dir.join(path))
    }

    fn data_dirs(&self) -> Vec<PathBuf> {
        let list = self.options.get("data-dir");
        list.into_iter()
            .flat_map(|list| list.split(','))
            .map(|dir| self.working_dir.join(dir))
            .collect()
    }

    /// Checks the process, the data directories and the credentials file.
    pub(super) async fn check(&self) -> Vec<Check> {
        let credentials_file = self
            .path("credentials")
            .unwrap_or_else(|| format!("/var/lib/dfs/{}.pem", self.role).into());
        let (process, mut checks, loaded) = tokio::join!(
            self.check_process(),
            join_all(
                self.data_dirs()
                    .into_iter()
                    .map(|dir| self.check_data_dir(dir))
            ),
            credentials::load(&credentials_file),
        );
        checks.push(process);
        match loaded {
            Ok(file) => checks.extend(file.check(wall_clock_ns())),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                checks.push(Check::skip(
                    DoctorCode::CredentialsFile,
                    credentials_file.display(),
                    "only the server's user can read the file; run as root",
                ))
            }
            Err(error) => checks.push(credentials::unusable(&credentials_file, &error)),
        }
        checks
    }

    async fn check_process(&self) -> Check {
        let code = DoctorCode::ServerProcess;
        let program = self.program();
        if let Some(pid) = self.pid {
            return Check::ok(
                code,
                self.name(),
                format!("{program} is running (pid {pid})"),
            );
        }
        let listen = self.options.get("listen");
        if let Some(address) = listen.and_then(|text| text.parse::<SocketAddr>().ok()) {
            let connect = move || TcpStream::connect_timeout(&address, Duration::from_secs(1));
            if run_blocking(connect).await.is_ok() {
                let port = address.port();
                return Check::fail(
                    code,
                    self.name(),
                    format!("{program} is not running, and another process listens on port {port}"),
                    format!("find that process with `ss -ltnp 'sport = :{port}'`"),
                );
            }
        }
        let unit = self.unit();
        Check::fail(
            code,
            self.name(),
            format!("{program} is configured but not running"),
            format!("read `journalctl -u {unit}`, then run `systemctl start {unit}`"),
        )
    }

    async fn check_data_dir(&self, dir: PathBuf) -> Check {
        let code = DoctorCode::DataDirectory;
        let object = dir.display().to_string();
        let error = match run_blocking(move || inspect_data_dir(&dir)).await {
            Ok(check) => return check,
            Err(error) => error,
        };
        let message = format!("cannot access the directory: {error}");
        match error.kind() {
            io::ErrorKind::PermissionDenied => Check::skip(code, object, message),
            io::ErrorKind::NotFound => {
                let next_step = format!("mount the disk, or correct data-dir of {}", self.name());
                Check::fail(code, object, message, next_step)
            }
            _ => Check::fail(code, object, message, "check the disk and `dmesg`"),
        }
    }
}

/// Checks a data directory without writing to it. Blocks.
fn inspect_data_dir(dir: &Path) -> io::Result<Check> {
    ensure_local(dir)?;
    if !fs::metadata(dir)?.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    let code = DoctorCode::DataDirectory;
    let object = dir.display();
    if rustix::fs::statvfs(dir)?
        .f_flag
        .contains(StatVfsMountFlags::RDONLY)
    {
        let next_step = "check `dmesg`, repair the file system, and remount it read-write";
        return Ok(Check::fail(
            code,
            object,
            "the file system is read-only",
            next_step,
        ));
    }

    let usage = atomic_file::file_system_usage(dir)?;
    let mut message = format!(
        "{} of {} free",
        bytes(usage.free_bytes),
        bytes(usage.total_bytes)
    );
    let is_low_on_inodes = is_low(usage.free_inodes, usage.total_inodes, AMPLE_FREE_INODES);
    if is_low_on_inodes {
        message += &format!(
            ", but only {} of {} inodes",
            usage.free_inodes, usage.total_inodes
        );
    }
    let free_space = "delete other files from the disk, or enlarge it";
    if usage.free_bytes < METADATA_FULL_BYTES || (is_low_on_inodes && usage.free_inodes == 0) {
        return Ok(Check::fail(code, object, message, free_space));
    }
    if is_low_on_inodes || is_low(usage.free_bytes, usage.total_bytes, AMPLE_FREE_BYTES) {
        return Ok(Check::warn(code, object, message, free_space));
    }
    if is_tmpfs(dir) {
        let message = "the directory is on tmpfs, so a reboot erases it";
        return Ok(Check::warn(
            code,
            object,
            message,
            "move the directory to a disk",
        ));
    }
    Ok(Check::ok(code, object, message))
}

/// Extracts the long options of a server, which has no positional arguments.
fn parse_flags(arguments: &[String]) -> OptionValues {
    let mut options = OptionValues::new();
    let mut words = arguments.iter().peekable();
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--") else {
            continue;
        };
        let (name, value) = flag.split_once('=').unwrap_or_else(|| {
            let value = words.next_if(|next| !next.starts_with("--"));
            (flag, value.map_or("true", String::as_str))
        });
        options
            .entry(name.to_owned())
            .and_modify(|list| *list = format!("{list},{value}"))
            .or_insert_with(|| value.to_owned());
    }
    options
}

async fn read_config(path: Option<PathBuf>) -> io::Result<Option<OptionValues>> {
    let Some(path) = path else {
        return Ok(None);
    };
    run_blocking(move || {
        stat_small_file(&path)?;
        parse_config(&fs::read_to_string(&path)?).map(Some)
    })
    .await
}

fn parse_config(text: &str) -> io::Result<OptionValues> {
    let table: toml::Table = toml::from_str(text).map_err(|error| {
        // The message of `toml` quotes the line, which may contain a secret.
        let offset = error.span().map_or(0, |span| span.start);
        let line = 1 + text
            .bytes()
            .take(offset)
            .filter(|byte| *byte == b'\n')
            .count();
        io::Error::other(format!("invalid TOML in line {line}"))
    })?;
    Ok(table
        .iter()
        .map(|(key, value)| (key.replace('_', "-"), format_value(value)))
        .collect())
}

fn format_value(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(items) => items.iter().map(format_value).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_and_files_yield_the_same_options() {
        let flags = "--data-dir /a --verify-reads --data-dir=/b --worker-threads 2";
        let flags: Vec<_> = flags.split(' ').map(str::to_owned).collect();
        let file = "data_dir = ['/a', '/b']\nverify-reads = true\nworker-threads = 2";
        assert_eq!(parse_flags(&flags), parse_config(file).expect("valid"));
    }

    #[test]
    fn syntax_errors_do_not_quote_the_file() {
        let error = parse_config("name = 'a'\nhunter2 hunter2").expect_err("invalid");
        assert_eq!(error.to_string(), "invalid TOML in line 2");
    }
}
