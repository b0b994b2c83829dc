//! The systemd service of a server.

use std::{
    io,
    path::Path,
    process::{Command, Stdio},
};

use dfs_admin_views::error::CliError;
use dfs_rpc::security::wall_clock_ns;

use super::instance::ServerInstance;

/// The settings of a unit that decide which directories its process can write to.
const SANDBOX_PROPERTIES: &str = "User,Group,SupplementaryGroups,ProtectSystem,ProtectHome,\
    PrivateDevices,PrivateTmp,ReadWritePaths,ReadOnlyPaths,InaccessiblePaths,StateDirectory,\
    StateDirectoryMode";

/// The unit of a server, which need not be installed.
#[derive(Debug)]
pub(super) struct Service {
    instance: ServerInstance,
    unit: String,
    /// Seconds since the Unix epoch. Earlier log messages are not about this command.
    since_s: i64,
}

impl Service {
    pub(super) fn new(instance: ServerInstance) -> Self {
        Self {
            instance,
            unit: format!("{}.service", instance.unit()),
            since_s: wall_clock_ns() / 1_000_000_000,
        }
    }

    pub(super) fn unit(&self) -> &str {
        &self.unit
    }

    fn systemctl(&self, action: &str, arguments: &[&str]) -> Result<String, CliError> {
        systemctl(&self.unit, action, arguments)
    }

    fn property(&self, name: &str) -> Result<String, CliError> {
        property(&self.unit, name)
    }

    /// Checks that systemd can start the unit.
    pub(super) fn check_installed(&self) -> Result<(), CliError> {
        let unit = &self.unit;
        let role = self.instance.role();
        let (cause, hint) = match self.property("LoadState")?.as_str() {
            "loaded" => return Ok(()),
            "not-found" => (
                "is not installed",
                format!("install the package dfs-{role}, or use a token for another role"),
            ),
            "masked" => ("is masked", format!("run `systemctl unmask {unit}`")),
            _ => ("is invalid", format!("see `systemctl status {unit}`")),
        };
        Err(CliError::local(format!("cannot set up a {role} node: {unit} {cause}")).hint(hint))
    }

    /// Returns the id of the server's process, if it runs.
    pub(super) fn pid(&self) -> Result<Option<u32>, CliError> {
        Ok(self
            .property("MainPID")?
            .parse()
            .ok()
            .filter(|pid| *pid != 0))
    }

    /// Checks that the server could write to `dir`, by trying as its user and in its sandbox.
    pub(super) fn check_writable(&self, dir: &Path) -> Result<(), CliError> {
        let settings = self.systemctl("inspect", &["show", "--property", SANDBOX_PROPERTIES])?;
        let test = |condition: &str, path: &str| {
            let mut arguments = vec!["--quiet", "--collect", "--service-type=oneshot"];
            for setting in settings.lines().filter(|line| !line.ends_with('=')) {
                arguments.extend(["--property", setting]);
            }
            arguments.extend(["test", condition, path]);
            run("systemd-run", &arguments)
        };
        // systemd would expand a variable in the path.
        if test("-w", &dir.to_string_lossy().replace('$', "$$")).is_ok() {
            return Ok(());
        }
        let unit = &self.unit;
        test("-d", "/").map_err(|error| {
            CliError::io(format!("cannot run a process as {unit} would"), &error)
                .hint("if the user dfs does not exist, run `systemd-sysusers`")
        })?;
        Err(CliError::usage(format!(
            "cannot use {}: {unit} cannot write to it",
            dir.display()
        ))
        .hint(
            "the service has no access below /home, /root, /usr, /boot and /etc, and its user \
                 must be able to enter every parent directory; choose another directory",
        ))
    }

    /// Enables the unit, and starts it unless it runs.
    pub(super) fn start(&self) -> Result<(), CliError> {
        self.systemctl("start", &["enable", "--now"]).map(drop)
    }

    pub(super) fn stop(&self) -> Result<(), CliError> {
        stop_unit(&self.unit)
    }

    /// Stops the server, and keeps it from starting at boot.
    pub(super) fn disable(&self) -> Result<(), CliError> {
        disable_unit(&self.unit)
    }

    /// Returns the most relevant error message that the server has logged since this value was
    /// created.
    pub(super) fn last_error(&self) -> Option<String> {
        // Ignore a failure to flush the journal. At worst, the last few messages are missing.
        drop(run("journalctl", &["--sync"]));
        let since = format!("--since=@{}", self.since_s);
        let arguments = [
            "--quiet",
            "--output=cat",
            "--lines=200",
            &since,
            "--unit",
            &self.unit,
        ];
        let log = run("journalctl", &arguments).ok()?;
        last_error(&log, &format!("dfs-{}: ", self.instance.role())).map(str::to_owned)
    }
}

fn systemctl(unit: &str, action: &str, arguments: &[&str]) -> Result<String, CliError> {
    run("systemctl", &[arguments, &[unit]].concat())
        .map_err(|error| CliError::io(format!("cannot {action} {unit}"), &error))
}

fn property(unit: &str, name: &str) -> Result<String, CliError> {
    systemctl(unit, "inspect", &["show", "--value", "--property", name])
}

/// Stops `unit`, which need not be installed.
fn stop_unit(unit: &str) -> Result<(), CliError> {
    if matches!(
        property(unit, "ActiveState")?.as_str(),
        "inactive" | "failed"
    ) {
        return Ok(());
    }
    systemctl(unit, "stop", &["stop"]).map(drop)
}

/// Stops `unit`, which need not be installed, and keeps it from starting at boot.
pub(super) fn disable_unit(unit: &str) -> Result<(), CliError> {
    stop_unit(unit)?;
    if property(unit, "UnitFileState")? == "enabled" {
        systemctl(unit, "disable", &["disable"])?;
    }
    Ok(())
}

/// Picks the line of `log` that best explains a failure: the message with which the process has
/// exited, or else the last error or warning, or else the last line.
fn last_error<'a>(log: &'a str, exit_prefix: &str) -> Option<&'a str> {
    let lines = || log.lines().rev();
    lines()
        .find(|line| line.starts_with(exit_prefix) || line.starts_with("error: "))
        .or_else(|| {
            let marks = ["ERROR", "WARN", "Failed at step"];
            lines().find(|line| marks.iter().any(|mark| line.contains(mark)))
        })
        .or_else(|| lines().next())
}

/// Returns the standard output of a program, or its standard error if it fails.
fn run(program: &str, arguments: &[&str]) -> io::Result<String> {
    let output = Command::new(program)
        .args(arguments)
        .env_remove("DFS_JOIN_TOKEN")
        .stdin(Stdio::null())
        .output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(io::Error::other(text(&output.stderr)))
}
