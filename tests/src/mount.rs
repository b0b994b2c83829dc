//! A FUSE mount under test.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};

use crate::{Cluster, bins, process::Process, program::CREDENTIALS_VARIABLE, require, wait};

/// A `mount.dfs` process and its mount point. Dropping it kills the process and detaches the mount
/// point.
#[derive(Debug)]
pub struct Mount {
    process: Process,
    path: PathBuf,
}

impl Mount {
    /// Mounts `source` at `path` with `-o options`, which may be empty, and waits until the mount
    /// responds. Uses the cluster's credential `client`, unless the options name another.
    ///
    /// # Errors
    /// The mount does not come up in time.
    pub fn start(
        cluster: &Cluster,
        source: &str,
        path: &Path,
        options: &str,
        log: PathBuf,
    ) -> Result<Self> {
        Self::start_on(cluster, None, source, path, options, &[], log)
    }

    /// As [`Mount::start`], with additional arguments and on the machine of `namespace`.
    pub(crate) fn start_on(
        cluster: &Cluster,
        namespace: Option<PathBuf>,
        source: &str,
        path: &Path,
        options: &str,
        extra_args: &[&str],
        log: PathBuf,
    ) -> Result<Self> {
        require::fuse()?;
        fs::create_dir_all(path)?;
        let mut args = vec![
            source.to_owned(),
            path.display().to_string(),
            "-f".to_owned(),
        ];
        if !options.is_empty() {
            args.extend(["-o".to_owned(), options.to_owned()]);
        }
        args.extend(extra_args.iter().map(|&arg| arg.to_owned()));
        let name = path.file_name().map_or_else(
            || "mount".into(),
            |name| name.to_string_lossy().into_owned(),
        );
        let credentials = cluster.credentials_file("client").display().to_string();
        let env = vec![(CREDENTIALS_VARIABLE.to_owned(), credentials)];
        let process = Process::new(&name, bins::path("mount.dfs")?, args, env, log).on(namespace);
        let mut mount = Self {
            process,
            path: path.to_owned(),
        };
        mount.start_again()?;
        Ok(mount)
    }

    /// Starts the process without waiting for the mount. Detaches a dead mount left at the mount
    /// point.
    pub(crate) fn launch(&mut self) -> Result<()> {
        if is_mounted(&self.path) {
            detach(&self.path);
        }
        self.process.start()
    }

    /// The process that serves the mount. Use it to stop or wait for the process without checking
    /// the mount point.
    pub fn process_mut(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Mounts again after [`Mount::stop`] or [`Mount::kill`].
    ///
    /// # Errors
    /// The mount does not come up in time.
    pub fn start_again(&mut self) -> Result<()> {
        self.process.start()?;
        let process = &mut self.process;
        let path = &self.path;
        let mut ended = None;
        wait::until("mount responds", || {
            ended = process.ended();
            ended.is_some() || (is_mounted(path) && responds(path))
        })?;
        match ended {
            Some(status) => bail!(
                "mount.dfs ended with {status}: {}",
                crate::logs::tail(self.process.log(), 20)
            ),
            None => Ok(()),
        }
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

    /// The process that serves the mount.
    #[must_use]
    pub fn process(&self) -> &Process {
        &self.process
    }

    /// Detaches the mount point after the process has died.
    pub fn detach(&self) {
        detach(&self.path);
    }

    /// Stops the process with SIGTERM. The mount point must be free afterwards.
    ///
    /// # Errors
    /// The process does not end cleanly, or the mount point is still in use.
    pub fn stop(&mut self) -> Result<()> {
        self.process.stop()?;
        wait::until("mount point is free", || !is_mounted(&self.path))
            .with_context(|| self.path.display().to_string())
    }

    /// Kills the process with SIGKILL, like a crash, and detaches the mount point.
    ///
    /// # Errors
    /// The process is not running.
    pub fn kill(&mut self) -> Result<()> {
        self.process.kill()?;
        detach(&self.path);
        Ok(())
    }

    /// Unmounts and mounts again, so that all caches are empty.
    ///
    /// # Errors
    /// As [`Mount::stop`] and [`Mount::start_again`].
    pub fn remount(&mut self) -> Result<()> {
        self.stop()?;
        self.start_again()
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if self.process.pid().is_some() {
            let _ = self.process.kill();
        }
        if is_mounted(&self.path) {
            detach(&self.path);
        }
    }
}

/// Whether something is mounted at `path`. Does not access the mount.
#[must_use]
pub fn is_mounted(path: &Path) -> bool {
    // The mount table escapes spaces in octal.
    let wanted = path.display().to_string().replace(' ', "\\040");
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    table
        .lines()
        .any(|line| line.split(' ').nth(4) == Some(&wanted))
}

/// Whether the mount responds to a stat of its root. Uses a separate process, so that a hanging
/// mount does not block the test.
fn responds(path: &Path) -> bool {
    let mut stat = Command::new("timeout");
    stat.args(["2", "stat"])
        .arg(path)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    stat.status().is_ok_and(|status| status.success())
}

/// Detaches whatever is mounted at `path`, even if it is busy or its process has died.
pub fn detach(path: &Path) {
    let (program, options) = if rustix::process::geteuid().is_root() {
        ("umount", "-l")
    } else {
        ("fusermount3", "-uz")
    };
    let mut umount = Command::new(program);
    umount
        .arg(options)
        .arg(path)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let _ = umount.status();
}
