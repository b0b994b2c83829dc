//! `dfsctl dev`: the local cluster for first steps.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    bins,
    cluster::{self, Output},
    files, logs, mount, wait,
};
use tempfile::TempDir;

/// A cluster created by `dfsctl dev up`. Its processes are not children of the test.
struct DevCluster {
    dir: TempDir,
}

impl DevCluster {
    fn new() -> Result<Self> {
        Ok(Self {
            dir: tempfile::Builder::new().prefix("dfs-dev-").tempdir()?,
        })
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    fn mount(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    /// Runs `dfsctl dev VERB --dir DIR ARGS`.
    fn run(&self, verb: &str, args: &[&str]) -> Result<Output> {
        let root = self.root().display().to_string();
        cluster::run(
            &bins::path("dfsctl")?,
            &[&["dev", verb, "--dir", &root], args].concat(),
        )
    }

    fn run_ok(&self, verb: &str, args: &[&str]) -> Result<String> {
        let output = self.run(verb, args)?;
        ensure!(output.code == 0, "dev {verb} {args:?}: {output:?}");
        Ok(output.stdout)
    }

    fn up(&self, metas: usize, storages: usize) -> Result<String> {
        dfs_tests::require::fuse()?;
        let mount = self.mount().display().to_string();
        let m = metas.to_string();
        let s = storages.to_string();
        self.run_ok("up", &["-m", &m, "-s", &s, "--mount", &mount])
    }

    fn pids(&self) -> Vec<(String, u32)> {
        let files = fs::read_dir(self.root().join("run"))
            .into_iter()
            .flatten()
            .flatten();
        files
            .filter_map(|file| {
                let name = file.file_name().to_str()?.strip_suffix(".pid")?.to_owned();
                Some((
                    name,
                    fs::read_to_string(file.path()).ok()?.trim().parse().ok()?,
                ))
            })
            .filter(|(_, pid)| is_alive(*pid))
            .collect()
    }

    fn pid(&self, name: &str) -> Option<u32> {
        self.pids()
            .into_iter()
            .find(|(known, _)| known == name)
            .map(|(_, pid)| pid)
    }

    /// Runs a shell script with the environment of a user who has sourced `DIR/env`.
    fn with_env(&self, script: &str) -> Result<String> {
        let text = format!(". \"$1\"/env && {script}");
        let path = std::env::var("PATH").unwrap_or_default();
        let programs = bins::path("dfsctl")?
            .parent()
            .context("directory")?
            .display()
            .to_string();
        files::run(
            "env",
            &[
                &format!("PATH={programs}:{path}"),
                "sh",
                "-c",
                &text,
                "sh",
                &self.root().display().to_string(),
            ],
        )
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        for (_, pid) in self.pids() {
            let _ = dfs_tests::process::send(pid, libc::SIGKILL);
        }
        if mount::is_mounted(&self.mount()) {
            dfs_tests::mount::detach(&self.mount());
        }
    }
}

fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state follows the name, which is in parentheses. Z means that the process has ended.
    stat.rsplit(") ")
        .next()
        .is_some_and(|rest| !rest.is_empty() && !rest.starts_with('Z'))
}

fn ensure_no_logged_errors(dir: &Path) -> Result<()> {
    let expected = logs::ExpectedLogs {
        warnings: true,
        lines: Vec::new(),
    };
    for entry in fs::read_dir(dir.join("log"))? {
        let path = entry?.path();
        let lines = logs::unexpected(&path, &expected);
        ensure!(lines.is_empty(), "{}: {}", path.display(), lines.join("\n"));
    }
    Ok(())
}

/// Splits the login URL of the console into its address and its request target.
pub(crate) fn split_url(url: &str) -> Result<(&str, &str)> {
    let rest = url.strip_prefix("http://").context("an HTTP URL")?;
    Ok(rest.split_at(rest.find('/').context("a path")?))
}

pub(crate) fn http_status(address: &str, target: &str) -> Result<u16> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(wait::SEEN_WITHIN))?;
    let request = format!("GET {target} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response.split(' ').nth(1).context("a status")?.parse()?)
}

/// Checks that the URL in `DIR/env` logs in to the console, and returns it.
fn working_console_url(dev: &DevCluster) -> Result<String> {
    let url = dev.with_env("printenv DFS_CONSOLE_URL")?.trim().to_owned();
    let (address, target) = split_url(&url)?;
    ensure!(http_status(address, "/")? == 401);
    // After the login, the status is 503 while the cluster is unreachable.
    let status = http_status(address, target)?;
    ensure!(matches!(status, 200 | 303 | 503), "{status}");
    Ok(url)
}

#[test]
fn console_is_a_managed_process_with_a_stable_url() -> Result<()> {
    let dev = DevCluster::new()?;
    let output = dev.run_ok("up", &["-s", "1"])?;
    let url = working_console_url(&dev)?;
    ensure!(output.contains(&url), "{output}");
    for file in ["env", "log/console.log", "credentials/console.token"] {
        let mode = fs::metadata(dev.root().join(file))?.permissions().mode();
        ensure!(mode & 0o077 == 0, "{file} has mode {mode:o}");
    }

    let pid = dev.pid("console").context("the console runs")?;
    ensure!(dev.run_ok("up", &[])?.contains(&url));
    ensure!(dev.pid("console") == Some(pid), "a second `up` keeps it");
    dev.run_ok("kill", &["console"])?;
    ensure!(dev.run("status", &[])?.code == 5);
    dev.run_ok("start", &["console"])?;
    ensure!(working_console_url(&dev)? == url);

    dev.run_ok("up", &["--no-console"])?;
    dev.run_ok("up", &[])?;
    ensure!(dev.pid("console").is_none());
    ensure!(dev.with_env("printf %s \"${DFS_CONSOLE_URL-unset}\"")? == "unset");
    dev.run_ok("up", &["--console"])?;
    let url = working_console_url(&dev)?;

    // The console starts without a cluster, and moves if its port is taken.
    dev.run_ok("down", &[])?;
    ensure!(dev.pids().is_empty());
    let _squatter = TcpListener::bind(split_url(&url)?.0)?;
    dev.run_ok("start", &["console"])?;
    ensure!(working_console_url(&dev)? != url);
    dev.run_ok("down", &[])?;
    ensure_no_logged_errors(&dev.root())
}

#[test]
fn up_use_down_up() -> Result<()> {
    let dev = DevCluster::new()?;
    let output_text = dev.up(3, 4)?;
    ensure!(
        output_text.contains(&dev.mount().display().to_string()),
        "prints what to do next: {output_text}"
    );
    ensure!(dev.pids().len() == 10, "{:?}", dev.pids());
    let bytes = files::noise(1, 5_000_000);
    files::write(&dev.mount().join("f"), &bytes)?;
    ensure!(
        dev.with_env("dfsctl wait replicated --timeout 20s >/dev/null && dfsctl status --json")?
            .contains("\"health\"")
    );
    ensure!(dev.run_ok("status", &[])?.contains("storage-4"));
    dev.up(3, 4)
        .context("a second `up` finds everything in order")?;
    dev.run_ok("down", &[])?;
    ensure!(dev.pids().is_empty() && !mount::is_mounted(&dev.mount()));
    dev.run_ok("down", &[])
        .context("a second `down` has nothing to do")?;
    dev.up(3, 4)?;
    ensure!(
        fs::read(dev.mount().join("f"))? == bytes,
        "data outlives down and up"
    );
    dev.run_ok("down", &[])?;
    ensure_no_logged_errors(&dev.root())
}

#[test]
fn kill_stop_and_start_by_name() -> Result<()> {
    let dev = DevCluster::new()?;
    dev.up(1, 3)?;
    files::write(&dev.mount().join("f"), b"x")?;
    for (verb, name) in [
        ("kill", "storage-2"),
        ("stop", "storage-3"),
        ("kill", "meta-1"),
        ("stop", "mount"),
        ("kill", "mount"),
    ] {
        dev.run_ok(verb, &[name])?;
        wait::until("the process has exited", || dev.pid(name).is_none())?;
        dev.run_ok("start", &[name])?;
        ensure!(dev.pid(name).is_some(), "{verb} {name}, start {name}");
    }
    wait::until("the mount responds", || {
        fs::read(dev.mount().join("f")).is_ok_and(|bytes| bytes == b"x")
    })?;
    ensure!(
        dev.run("kill", &["storage-9"])?.code != 0,
        "there is no storage-9"
    );
    dev.run_ok("pause", &["mount"])?;
    dev.run_ok("start", &["mount"])?;
    ensure!(fs::read(dev.mount().join("f"))? == b"x");
    dev.run_ok("pause", &["mount"])?;
    dev.run_ok("down", &[])?;
    ensure!(
        dev.pids().is_empty() && !mount::is_mounted(&dev.mount()),
        "`down` must also stop paused processes"
    );
    ensure_no_logged_errors(&dev.root())
}

#[test]
fn up_keeps_data_after_interrupted_first_up() -> Result<()> {
    let dev = DevCluster::new()?;
    dev.up(1, 3)?;
    files::write(&dev.mount().join("f"), b"x")?;
    dev.run_ok("down", &[])?;
    // The state after a first `up` that was killed before it could record that the cluster is
    // running.
    let plan = dev.root().join("cluster.json");
    let text = fs::read_to_string(&plan)?;
    fs::write(&plan, text.replace("\"served\": true", "\"served\": false"))?;
    for name in ["meta-1", "storage-1", "storage-2", "storage-3"] {
        dev.run_ok("start", &[name])?;
    }
    dev.run_ok("down", &[])?;
    // Missing credentials are issued again, and the security options reach the servers.
    let credentials = dev.root().join("credentials");
    fs::remove_file(credentials.join("admin.pem"))?;
    fs::remove_file(credentials.join("mount.pem"))?;
    dev.run_ok(
        "up",
        &["--data-encryption", "off", "--certificate-lifetime", "1h"],
    )?;
    ensure!(fs::metadata(&credentials)?.permissions().mode() & 0o777 == 0o700);
    ensure!(fs::read(dev.mount().join("f"))? == b"x");
    dev.run_ok("down", &[])?;
    ensure_no_logged_errors(&dev.root())
}

#[test]
fn up_leaves_the_mount_of_another_cluster() -> Result<()> {
    let first = DevCluster::new()?;
    let second = DevCluster::new()?;
    first.up(1, 3)?;
    // The process of a mount may know its mount point by another path.
    let mount_symlink = first.dir.path().join("place");
    std::os::unix::fs::symlink("mnt", &mount_symlink)?;
    let rejected = second.run("up", &["--mount", &mount_symlink.display().to_string()])?;
    ensure!(
        rejected.code != 0 && rejected.stderr.contains("another cluster is mounted"),
        "{rejected:?}"
    );
    files::write(&first.mount().join("f"), b"x")?;
    first.run_ok("down", &[])?;
    ensure_no_logged_errors(&first.root())
}

#[test]
fn up_after_everything_was_killed() -> Result<()> {
    let dev = DevCluster::new()?;
    dev.up(3, 3)?;
    let bytes = files::noise(4, 9_000_000);
    files::write(&dev.mount().join("f"), &bytes)?;
    // A mount has two processes. After the death of the supervisor, the serving process is listed.
    wait::until("all processes have exited", || {
        let pids = dev.pids();
        pids.iter()
            .for_each(|(_, pid)| _ = dfs_tests::process::send(*pid, libc::SIGKILL));
        pids.is_empty()
    })?;
    dev.up(3, 3)?;
    ensure!(fs::read(dev.mount().join("f"))? == bytes);
    dev.run_ok("down", &[])?;
    ensure_no_logged_errors(&dev.root())
}
