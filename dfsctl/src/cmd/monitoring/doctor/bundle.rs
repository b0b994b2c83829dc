//! The support bundle: a compressed tar archive with the report and the data behind it.
//!
//! The bundle is assembled from a fixed list of sources; no directory is copied. Credentials files,
//! the environment and raw configuration files are never included, and every entry passes through
//! [`redact`](super::redact) on its way in.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::Stdio,
};

use dfs_admin_views::{error::CliError, event::EventView, format::format_utc};
use dfs_rpc::security::wall_clock_ns;
use dfs_types::{
    credential::Role,
    units::{ByteSize, HumanDuration},
};
use flate2::{Compression, write::GzEncoder};
use futures::future::join_all;
use serde::Serialize;
use serde_json::json;
use tokio::{io::AsyncReadExt as _, process::Command, time::timeout};

use super::{
    cluster::ClusterFindings,
    host::kernel_release,
    local_io::{LOCAL_TIMEOUT, ensure_local, run_blocking},
    processes::LocalProcess,
    redact::{redact_json, redact_text},
    report::Report,
    servers::{LocalServer, OptionValues},
};
use crate::{
    cmd::mount::MountView,
    context::{Context, host_name},
    local::read_tail,
};

/// The directory that the archive unpacks to.
const ARCHIVE_DIR: &str = "dfs-support";
/// Bytes that are included from the end of each log.
const LOG_TAIL_BYTES: u64 = 256 << 10;
/// Maximum number of log files.
const LOGS_MAX: usize = 100;

/// The server options whose values are names, addresses or paths. The value of any other option is
/// included only if it is a number, a size, a duration or a boolean.
const TEXT_OPTIONS: [&str; 15] = [
    "advertise",
    "class",
    "config",
    "credentials",
    "data-dir",
    "data-encryption",
    "join",
    "listen",
    "log",
    "log-format",
    "meta",
    "metrics-listen",
    "name",
    "peers",
    "rack",
];

/// The data that the checks have collected.
pub(super) struct Findings {
    pub(super) processes: Vec<LocalProcess>,
    pub(super) servers: Vec<LocalServer>,
    pub(super) mounts: Vec<MountView>,
    pub(super) cluster: ClusterFindings,
}

/// Rejects a destination that cannot be used, before any time is spent on checks.
pub(super) fn check_destination(path: &Path) -> Result<(), CliError> {
    let action = format!("cannot write the support bundle {}", path.display());
    ensure_local(path).map_err(|error| {
        CliError::usage(format!("{action}: {error}")).hint("choose a path on a local disk")
    })?;
    if path.symlink_metadata().is_ok() {
        let error = CliError::already_exists(format!("{action}: the file exists"));
        return Err(error.hint("remove it, or choose another name"));
    }
    Ok(())
}

/// A log to include in the bundle.
#[derive(Clone, Debug)]
struct LogFile {
    path: PathBuf,
    /// The user who must own the file. `dfsctl doctor` often runs as root. Without this check, any
    /// user could start a process that looks like a server, make its log path lead to a file that
    /// only root may read, and so get that file into the bundle.
    required_owner: Option<u32>,
}

/// The redacted entries of a support bundle.
pub(super) struct SupportBundle {
    /// Content by path in the archive.
    entries: BTreeMap<String, String>,
    /// One line for each entry, and for each source that is unavailable.
    manifest: Vec<String>,
}

impl SupportBundle {
    /// Collects all entries. An unavailable source is noted in the manifest.
    pub(super) async fn collect(
        context: &Context,
        dev_dir: Option<&Path>,
        report: &Report,
        findings: &Findings,
    ) -> Result<Self, CliError> {
        let mut bundle = Self {
            entries: BTreeMap::new(),
            manifest: Vec::new(),
        };
        bundle.add_text(
            "report.txt",
            "dfsctl doctor",
            &(report.lines().join("\n") + "\n"),
        );
        bundle.add_json("report.json", "dfsctl doctor --json", report)?;

        let versions = json!({
            "time_utc": format_utc(wall_clock_ns()),
            "host": host_name(),
            "kernel": kernel_release(),
            "architecture": std::env::consts::ARCH,
            "distribution": run_blocking(distribution).await.ok(),
            "dfsctl": env!("CARGO_PKG_VERSION"),
            "metadata_nodes": findings.cluster.versions,
        });
        bundle.add_json(
            "versions.json",
            "this machine and the metadata nodes",
            &versions,
        )?;

        let admin = findings.cluster.admin.as_ref();
        match admin {
            Ok(admin) => bundle.add_json("status.json", "dfsctl status --json", &admin.status)?,
            Err(reason) => bundle.omit("status.json", reason),
        }
        match admin.and_then(|admin| admin.events.as_ref()) {
            Ok(events) => {
                let events: Vec<_> = events.iter().map(EventView::from).collect();
                bundle.add_json("events.json", "dfsctl events --json", &events)?;
            }
            Err(reason) => bundle.omit("events.json", reason),
        }
        bundle.add_json(
            "mounts.json",
            "dfsctl mount status --json",
            &findings.mounts,
        )?;

        let client = &context.global.client;
        let servers: Vec<_> = findings
            .servers
            .iter()
            .map(|server| json!({ "program": server.program(), "options": allowed_options(server.options()) }))
            .collect();
        let configuration = json!({
            "dfsctl": { "meta": client.meta, "credentials": client.credentials_path().to_string_lossy() },
            "servers": servers,
        });
        bundle.add_json(
            "configuration.json",
            "options of dfsctl and the local servers",
            &configuration,
        )?;

        bundle.add_log_files(dev_dir, findings).await;
        bundle.add_journals(findings).await;
        Ok(bundle)
    }

    fn add_text(&mut self, name: &str, source: &str, text: &str) {
        self.insert(name, source, redact_text(text));
    }

    fn add_json(
        &mut self,
        name: &str,
        source: &str,
        value: &impl Serialize,
    ) -> Result<(), CliError> {
        let mut value = serde_json::to_value(value).map_err(CliError::local)?;
        redact_json(&mut value);
        self.insert(name, source, format!("{value:#}\n"));
        Ok(())
    }

    fn insert(&mut self, name: &str, source: &str, redacted: String) {
        self.manifest.push(format!("{name}  {source}"));
        self.entries.insert(name.to_owned(), redacted);
    }

    fn omit(&mut self, name: &str, reason: &str) {
        self.manifest.push(format!("{name}  OMITTED: {reason}"));
    }

    /// Adds the logs of the development cluster and of the running processes.
    async fn add_log_files(&mut self, dev_dir: Option<&Path>, findings: &Findings) {
        let mut logs = Vec::new();
        if let Some(dir) = dev_dir.map(|dir| dir.join("log")) {
            let source = dir.display().to_string();
            match run_blocking(move || list_logs(&dir)).await {
                Ok(paths) => logs.extend(paths.into_iter().map(|path| LogFile {
                    path,
                    required_owner: None,
                })),
                Err(error) => self.omit(&source, &error.to_string()),
            }
        }
        for process in &findings.processes {
            logs.extend(process.logs.iter().map(|path| LogFile {
                path: path.clone(),
                required_owner: (process.uid != 0).then_some(process.uid),
            }));
        }
        let mut seen = BTreeSet::new();
        logs.retain(|log| seen.insert(log.path.clone()));
        for log in logs.split_off(logs.len().min(LOGS_MAX)) {
            self.omit(&log.path.display().to_string(), "there are too many logs");
        }

        let tails = logs
            .iter()
            .cloned()
            .map(|log| run_blocking(move || read_log(&log)));
        for (index, (log, tail)) in logs.iter().zip(join_all(tails).await).enumerate() {
            let path = &log.path;
            let source = path.display().to_string();
            let file_name = path.file_name().unwrap_or_default().to_string_lossy();
            // The number keeps logs with the same name in different directories apart.
            let name = format!("logs/{index:02}-{}", redact_text(&file_name));
            match tail {
                Ok(text) => self.add_text(&name, &source, &text),
                Err(error) => self.omit(&source, &error.to_string()),
            }
        }
    }

    async fn add_journals(&mut self, findings: &Findings) {
        let units = findings.servers.iter().map(LocalServer::unit);
        let mut sources: BTreeSet<_> = units.map(|unit| ("-u", unit)).collect();
        if findings
            .processes
            .iter()
            .any(|process| process.role == Role::Client)
        {
            sources.insert(("-t", "mount.dfs".to_owned()));
        }
        let journals = sources
            .iter()
            .map(|(flag, unit)| timeout(LOCAL_TIMEOUT, read_journal(flag, unit)));
        for ((flag, unit), journal) in sources.iter().zip(join_all(journals).await) {
            let name = format!("logs/{unit}.journal");
            match journal {
                Ok(Ok(text)) if text.is_empty() => self.omit(&name, "no readable journal entries"),
                Ok(Ok(text)) => self.add_text(&name, &format!("journalctl {flag} {unit}"), &text),
                Ok(Err(error)) => self.omit(&name, &format!("cannot run journalctl: {error}")),
                Err(_) => self.omit(&name, "journalctl timed out"),
            }
        }
    }

    /// Creates the archive with mode 0600. An existing file is not replaced.
    pub(super) fn write(mut self, path: &Path) -> Result<(), CliError> {
        let manifest = redact_text(&(self.manifest.join("\n") + "\n"));
        self.entries.insert("MANIFEST".to_owned(), manifest);
        let action = format!("cannot write the support bundle {}", path.display());
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map_err(|error| CliError::io(&action, &error))?;
        self.write_archive(file).map_err(|error| {
            // The write error is the one to report.
            drop(fs::remove_file(path));
            CliError::io(&action, &error)
        })
    }

    fn write_archive(&self, file: File) -> io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        let now_s = wall_clock_ns().unsigned_abs() / 1_000_000_000;
        for (name, content) in &self.entries {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(now_s);
            archive.append_data(
                &mut header,
                format!("{ARCHIVE_DIR}/{name}"),
                content.as_bytes(),
            )?;
        }
        archive.into_inner()?.finish()?.sync_all()
    }
}

fn allowed_options(options: &OptionValues) -> BTreeMap<String, &str> {
    let mut allowed = BTreeMap::new();
    for (name, value) in options {
        let is_allowed = TEXT_OPTIONS.contains(&name.as_str())
            || value.parse::<bool>().is_ok()
            || value.parse::<ByteSize>().is_ok()
            || value.parse::<HumanDuration>().is_ok();
        allowed.insert(
            redact_text(name),
            if is_allowed { value } else { "[omitted]" },
        );
    }
    allowed
}

/// Returns `PRETTY_NAME` of os-release(5).
fn distribution() -> io::Result<String> {
    let text = fs::read_to_string("/etc/os-release")?;
    let name = text
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));
    Ok(name.unwrap_or_default().trim_matches('"').to_owned())
}

fn list_logs(dir: &Path) -> io::Result<Vec<PathBuf>> {
    ensure_local(dir)?;
    let mut logs = Vec::new();
    for entry in fs::read_dir(fs::canonicalize(dir)?)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            logs.push(path);
        }
    }
    logs.sort_unstable();
    Ok(logs)
}

/// Returns the complete lines in the last [`LOG_TAIL_BYTES`] of a regular file.
fn read_log(log: &LogFile) -> io::Result<String> {
    let path = &log.path;
    ensure_local(path)?;
    // A symbolic link could point to a credentials file, and opening a FIFO would block.
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if log.required_owner.is_some_and(|uid| uid != metadata.uid()) {
        return Err(io::Error::other(
            "it does not belong to the user of the process",
        ));
    }
    // `read_tail` omits a partial first line. Such a line could contain a secret without the name,
    // such as `token=`, by which the redaction recognizes it.
    read_tail(file, 0, LOG_TAIL_BYTES)
}

/// Returns the complete lines in the last [`LOG_TAIL_BYTES`] of the journal of a unit (`-u`) or an
/// identifier (`-t`).
async fn read_journal(flag: &str, name: &str) -> io::Result<String> {
    let mut child = Command::new("journalctl")
        .args([
            flag,
            name,
            "--reverse",
            "--quiet",
            "--no-pager",
            "--output=cat",
        ])
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let stdout = child.stdout.take().expect("standard output is a pipe");
    let mut bytes = Vec::new();
    stdout.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).await?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = text
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'));
    Ok(lines.rev().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_of_another_user_is_not_read() {
        let file = tempfile::NamedTempFile::new().expect("creates a file");
        fs::write(file.path(), "line\n").expect("writes");
        let owner = file.as_file().metadata().expect("has metadata").uid();
        let log = |uid| LogFile {
            path: file.path().to_owned(),
            required_owner: Some(uid),
        };
        assert_eq!(read_log(&log(owner)).expect("reads"), "line\n");
        assert!(read_log(&log(owner + 1)).is_err());
    }
}
