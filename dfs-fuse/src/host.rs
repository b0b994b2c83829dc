//! Makes a mount known to the machine: to systemd, which orders the shutdown, and to updatedb.
//!
//! systemd stops units in the reverse of this order:
//!
//! ```text
//!   network ─► dfs-servers.target ─► dfs-mount-ID.scope ─► mnt-dfs.mount ─► users of the mount
//! ```
//!
//! The scope unit contains the supervisor and the FUSE server. If they stayed in the cgroup of
//! whoever ran mount(8), such as a login session, they would be killed while other programs still
//! write, and nothing would wait for their last commits. The order at boot comes from
//! `deploy/systemd/dfs-fstab-generator`.
//!
//! All of this needs root. A failure here never prevents a mount or an unmount.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::{ffi::OsStrExt as _, fs::PermissionsExt as _},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};

/// The units that must outlive the processes of a mount.
const REQUIRED_UNITS: [&str; 3] = [
    "network.target",
    "network-online.target",
    "dfs-servers.target",
];
const SCOPE_PREFIX: &str = "dfs-mount-";
/// libmount's table of the mount options that the kernel does not keep.
const UTAB: &str = "/run/mount/utab";
/// Installed by the package `dfs-client`.
const UPDATEDB_SCRIPT: &str = "/usr/libexec/dfs/exclude-from-updatedb";
/// Maximum wait for other units at shutdown. Together with the wait for commits that follows it
/// (module `umount`), it is shorter than the 90 s that systemd allows for an unmount.
const OTHER_UNITS_TIMEOUT: Duration = Duration::from_secs(40);
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether systemd sees the mounts of this process, and accepts its requests.
pub(crate) fn is_managed_by_systemd() -> bool {
    let namespace = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    // sd_booted(3) describes the test of the directory.
    rustix::process::geteuid().is_root()
        && Path::new("/run/systemd/system").is_dir()
        && namespace("1") == namespace("self")
}

/// Adds `_netdev` to the options of the mount of `source` that is about to be created.
///
/// systemd derives the dependencies of an existing mount from these options alone, and would
/// otherwise treat it as a local disk. The entry that mount(8) writes does not help: it comes after
/// systemd has seen the mount, and its source `dfs:/` does not match the mount table.
///
/// # Errors
/// The table cannot be locked, read or replaced.
pub(crate) fn mark_as_network_mount(source: &str, mountpoint: &Path) -> anyhow::Result<()> {
    add_to_utab(Path::new(UTAB), source, mountpoint).with_context(|| format!("cannot write {UTAB}"))
}

fn add_to_utab(utab: &Path, source: &str, mountpoint: &Path) -> io::Result<()> {
    let mut key = b"SRC=".to_vec();
    key.extend(escape(source.as_bytes()));
    key.extend(b" TARGET=");
    key.extend(escape(mountpoint.as_os_str().as_bytes()));
    key.push(b' ');

    if let Some(directory) = utab.parent() {
        fs::create_dir_all(directory)?;
    }
    // libmount's writers take the same lock, and its readers rely on the rename.
    let lock = File::create(utab.with_extension("lock"))?;
    lock.lock()?;
    let old = match fs::read(utab) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        result => result?,
    };
    // Only umount(8) removes entries, so one may be left from an earlier mount.
    let lines = old.split_inclusive(|byte| *byte == b'\n');
    let kept = lines.filter(|line| !line.starts_with(&key));
    let mut table: Vec<u8> = kept.flatten().copied().collect();
    table.extend(key);
    table.extend(b"ROOT=/ OPTS=_netdev\n");
    let temporary = utab.with_extension("dfs");
    fs::write(&temporary, table)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o644))?;
    fs::rename(&temporary, utab)
}

/// Escapes a field as in fstab(5).
fn escape(field: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(field.len());
    for byte in field {
        match byte {
            b' ' | b'\t' | b'\n' | b'\\' => escaped.extend(format!("\\{byte:03o}").bytes()),
            _ => escaped.push(*byte),
        }
    }
    escaped
}

/// Builds a command that executes the program in its next argument in a new scope for the mount.
///
/// # Errors
/// systemd's programs fail, or the scope cannot start now.
pub(crate) fn scope_command(mountpoint: &Path) -> anyhow::Result<Command> {
    // If systemd has a job for one of the required units, the scope would wait for that job, which
    // may in turn be waiting for the caller. cloud-init, for example, runs `mount -a` before
    // network-online.target.
    let jobs = output_of(list_jobs().args(REQUIRED_UNITS))?;
    ensure!(
        jobs.is_empty(),
        "the network or the dfs servers are starting or stopping"
    );
    let mut escape = Command::new("systemd-escape");
    let mount_unit = output_of(escape.args(["--path", "--suffix=mount"]).arg(mountpoint))?;
    let mut command = Command::new("systemd-run");
    command
        .args(["--scope", "--quiet", "--collect"])
        .arg(format!(
            "--unit={SCOPE_PREFIX}{:08x}",
            rand::random::<u32>()
        ))
        .arg(format!(
            "--description=dfs processes of {}",
            mountpoint.display()
        ))
        .arg(format!("--property=After={}", REQUIRED_UNITS.join(" ")))
        // systemd-run removes one level of backslashes.
        .arg(format!(
            "--property=Before={}",
            mount_unit.replace('\\', r"\\")
        ))
        // Without `Delegate`, systemd stops the supervisor too when the OOM killer ends the FUSE
        // server. `OOMPolicy` would be more direct, but older versions of systemd do not accept it
        // for a scope.
        .args(["--property=Delegate=yes", "--"]);
    Ok(command)
}

/// If systemd runs this unmount as part of a shutdown, waits until no service or session is being
/// stopped.
///
/// systemd stops a service before the unmount only if the service declares `RequiresMountsFor=`.
/// Any other program that saves its state when it is stopped could do so after the unmount, and
/// would write to the local directory that the mount had covered.
///
/// # Errors
/// `systemctl` fails, or units are still stopping after [`OTHER_UNITS_TIMEOUT`].
pub(crate) fn wait_for_stopping_units() -> anyhow::Result<()> {
    // Wait only if this process runs in a mount unit. A service that calls umount(8) when it is
    // stopped would wait for itself.
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if !cgroups
        .lines()
        .any(|line| line.rsplit('.').next() == Some("mount"))
        || output_of(list_jobs().arg("shutdown.target"))?.is_empty()
    {
        return Ok(());
    }
    let deadline = Instant::now() + OTHER_UNITS_TIMEOUT;
    // No job runs for an instant when one has ended and its successor is about to start, so a
    // single idle sample is not enough.
    let mut idle_samples = 0;
    while idle_samples < 2 {
        thread::sleep(JOB_POLL_INTERVAL);
        let jobs = output_of(list_jobs().args(["*.service", "*.scope"]))?;
        let Some(unit) = find_stopping_unit(&jobs) else {
            idle_samples += 1;
            continue;
        };
        idle_samples = 0;
        ensure!(
            Instant::now() < deadline,
            "{unit} has not stopped within {OTHER_UNITS_TIMEOUT:?}; if it uses the mount, add \
             RequiresMountsFor= to it"
        );
    }
    Ok(())
}

/// Returns a unit from the output of [`list_jobs`] that is being stopped. A stop job that has not
/// started is ignored, because it may be waiting for this unmount.
fn find_stopping_unit(jobs: &str) -> Option<&str> {
    jobs.lines().find_map(
        |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, unit, "stop", "running"] if !unit.starts_with(SCOPE_PREFIX) => Some(unit),
            _ => None,
        },
    )
}

/// Makes updatedb skip dfs mounts, if dfs was installed from a package or the tarball.
///
/// # Errors
/// The configuration of updatedb cannot be changed.
pub(crate) fn exclude_from_updatedb() -> anyhow::Result<()> {
    if rustix::process::geteuid().is_root() && Path::new(UPDATEDB_SCRIPT).exists() {
        output_of(&mut Command::new(UPDATEDB_SCRIPT))?;
    }
    Ok(())
}

/// Builds a command that prints `ID UNIT TYPE STATE` for each job of the units in its arguments.
fn list_jobs() -> Command {
    let mut command = Command::new("systemctl");
    command.args(["list-jobs", "--no-legend", "--full"]);
    command
}

/// Runs `command`, and returns its trimmed output.
fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    ensure!(
        output.status.success(),
        "{program} failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utab_keeps_other_entries_and_replaces_a_stale_one() {
        let dir = tempfile::tempdir().expect("tmp");
        let utab = dir.path().join("mount/utab");
        for mountpoint in ["/a b", "/a", "/a b"] {
            add_to_utab(&utab, "m:1:/", Path::new(mountpoint)).expect("written");
        }
        assert_eq!(
            fs::read_to_string(&utab).expect("read"),
            "SRC=m:1:/ TARGET=/a ROOT=/ OPTS=_netdev\n\
             SRC=m:1:/ TARGET=/a\\040b ROOT=/ OPTS=_netdev\n"
        );
    }

    #[test]
    fn unmount_waits_only_for_running_stop_jobs_of_other_units() {
        let unrelated = "7 dfs-meta.service stop waiting\n\
                         8 dfs-mount-0badf00d.scope stop running\n\
                         9 systemd-reboot.service start running\n";
        assert_eq!(find_stopping_unit(unrelated), None);
        let jobs = format!("{unrelated}10 job.service   stop  running\n");
        assert_eq!(find_stopping_unit(&jobs), Some("job.service"));
    }
}
