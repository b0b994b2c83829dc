//! A daemonized mount, as created by `mount`: a supervisor and a server process.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use crate::{Cluster, bins, crash::VARIABLE, mount, process, program, require, wait};

/// A mount in the background. Dropping it kills its processes and detaches the mount point.
#[derive(Debug)]
pub struct DaemonMount {
    path: PathBuf,
    log: PathBuf,
    supervisor: u32,
}

impl DaemonMount {
    /// Mounts with `-o options`, which may be empty.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn start(cluster: &Cluster, name: &str, options: &str) -> Result<Self> {
        Self::start_with_crash_point(cluster, name, options, "")
    }

    /// As [`DaemonMount::start`], but the first serving process dies at the crash point `point`,
    /// unless that is empty.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn start_with_crash_point(
        cluster: &Cluster,
        name: &str,
        options: &str,
        point: &str,
    ) -> Result<Self> {
        Self::start_program(&bins::path("mount.dfs")?, cluster, name, options, point)
    }

    /// As [`DaemonMount::start_with_crash_point`], but runs the given program file.
    ///
    /// # Errors
    /// The mount does not come up.
    pub fn start_program(
        program: &Path,
        cluster: &Cluster,
        name: &str,
        options: &str,
        point: &str,
    ) -> Result<Self> {
        require::fuse()?;
        // An older kernel gets no supervisor.
        require::mount_takeover()?;
        let path = cluster.dir().join(name);
        let log = cluster.log(name);
        fs::create_dir_all(&path)?;
        let mut all = format!("log_file={}", log.display());
        if !options.is_empty() {
            all = format!("{all},{options}");
        }
        let args = [&cluster.meta_addresses(), text(&path)?, "-o", &all];
        let mut command = cluster.command(program, "client");
        command.args(args).env(VARIABLE, point);
        let output = program::output(&mut command)?;
        ensure!(output.code == 0, "mount.dfs {args:?}: {output:?}");
        let mut mount = Self {
            path,
            log,
            supervisor: 0,
        };
        mount.supervisor = parent(mount.server()?)?;
        ensure!(
            comm(mount.supervisor)? == "dfs-supervisor",
            "{}",
            comm(mount.supervisor)?
        );
        Ok(mount)
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A path below the mount point.
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    /// The log of the mount.
    #[must_use]
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// The output of `dfsctl mount status` for this mount.
    fn status(&self) -> Result<Value> {
        let output = program::dfsctl(&["mount", "status", text(&self.path)?, "--json"])?;
        let all: Value =
            serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
        all.get(0).cloned().with_context(|| format!("{output:?}"))
    }

    /// The status that the mount reports.
    ///
    /// # Errors
    /// No process serves the mount, or it does not respond in time.
    pub fn report(&self) -> Result<Value> {
        // On a busy machine, the response may take longer than dfsctl waits.
        let status = wait::until_some("the mount responds", || match self.status() {
            Ok(status) if status["state"] == "not-responding" => None,
            status => Some(status),
        })??;
        status
            .get("report")
            .cloned()
            .with_context(|| status.to_string())
    }

    /// Pid of the serving process.
    ///
    /// # Errors
    /// No process serves the mount.
    pub fn server(&self) -> Result<u32> {
        // Known even if the process does not respond in time.
        let pid = self.status()?["pid"]
            .as_u64()
            .context("the status has no pid")?;
        Ok(u32::try_from(pid)?)
    }

    /// Pid of the supervisor.
    #[must_use]
    pub fn supervisor(&self) -> u32 {
        self.supervisor
    }

    /// Kills the serving process with SIGKILL and returns its pid.
    ///
    /// # Errors
    /// No process serves the mount.
    pub fn kill_server(&self) -> Result<u32> {
        let pid = self.server()?;
        process::send(pid, libc::SIGKILL)?;
        Ok(pid)
    }

    /// Replaces the server process gracefully.
    ///
    /// # Errors
    /// The process rejected the upgrade.
    pub fn upgrade(&self) -> Result<()> {
        let response = program::dfsctl(&["mount", "upgrade", text(&self.path)?])?;
        ensure!(response.code == 0, "{response:?}");
        Ok(())
    }

    /// Waits until a process other than `before` serves, and returns its pid.
    ///
    /// # Errors
    /// No other process serves in time.
    pub fn until_served_by_another(&self, before: u32) -> Result<u32> {
        wait::until_some("another process serves the mount", || {
            self.server().ok().filter(|pid| *pid != before)
        })
    }

    /// Unmounts as a user does. Both processes must end.
    ///
    /// # Errors
    /// The mount is busy, or a process does not end.
    pub fn unmount(self) -> Result<()> {
        let server = self.server()?;
        let output = program::run(Path::new("umount"), &[text(&self.path)?])?;
        ensure!(output.code == 0, "{output:?}");
        wait::until("both processes end", || {
            !is_running(server) && !is_running(self.supervisor)
        })
    }
}

impl Drop for DaemonMount {
    fn drop(&mut self) {
        let server = self.server().ok();
        for pid in [Some(self.supervisor).filter(|pid| *pid != 0), server]
            .into_iter()
            .flatten()
        {
            let _ = process::send(pid, libc::SIGKILL);
        }
        if mount::is_mounted(&self.path) {
            mount::detach(&self.path);
        }
    }
}

/// Whether a process exists and is not a zombie.
#[must_use]
pub fn is_running(pid: u32) -> bool {
    stat(pid).is_ok_and(|stat| !stat.starts_with('Z'))
}

/// The fields of /proc/PID/stat after the process name: state, parent and so on; see
/// proc_pid_stat(5).
fn stat(pid: u32) -> Result<String> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    Ok(text
        .rsplit_once(") ")
        .context("the stat line has no process name")?
        .1
        .to_owned())
}

fn parent(pid: u32) -> Result<u32> {
    match stat(pid)?.split(' ').nth(1) {
        Some(parent) => Ok(parent.parse()?),
        None => bail!("process {pid} has no parent"),
    }
}

fn comm(pid: u32) -> Result<String> {
    Ok(fs::read_to_string(format!("/proc/{pid}/comm"))?
        .trim()
        .to_owned())
}

fn text(path: &Path) -> Result<&str> {
    path.to_str().context("the path is not UTF-8")
}
