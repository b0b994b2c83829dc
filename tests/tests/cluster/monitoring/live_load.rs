//! Load reports and `dfsctl mount trace`.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Lines, Write as _},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
    process::{Child, ChildStdout, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use dfs_admin_client::AdminClient;
use dfs_client::{Client, Credentials, Options};
use dfs_proto::v1::{GetLoadRequest, GetLoadResponse, Load};
use dfs_tests::{Cluster, Mount, bins, files, process, wait};
use serde_json::Value;
use tokio::runtime::Runtime;

use super::metrics::{MetricsPage, start_with_metrics};

const BLOCK: [u8; 4096] = [7; 4096];

/// Opens a file whose reads bypass the page cache, so that each one reaches the mount.
fn open_direct(path: &Path) -> std::io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(libc::O_DIRECT)
        .open(path)
}

/// Calls `GetLoad`.
struct LoadReader {
    admin: AdminClient,
    runtime: Runtime,
}

impl LoadReader {
    fn connect(cluster: &Cluster) -> Result<Self> {
        let runtime = Runtime::new()?;
        let credentials = Credentials::load(&cluster.credentials_file("admin"))?;
        let addresses = cluster.meta_addresses();
        let options = Options::new(
            addresses.split(',').map(str::to_owned).collect(),
            credentials,
        );
        let admin = AdminClient::new(&runtime.block_on(Client::connect_lazy(options))?);
        Ok(Self { admin, runtime })
    }

    /// Alternates between `work` and a request, until `condition` holds for the response.
    fn wait_for(
        &self,
        what: &str,
        mut work: impl FnMut() -> std::io::Result<()>,
        condition: impl Fn(&GetLoadResponse) -> bool,
    ) -> Result<GetLoadResponse> {
        let request = GetLoadRequest {
            limit: 0,
            history_after_ns: Some(0),
        };
        wait::until_some(what, || {
            let response = work()
                .map_err(anyhow::Error::from)
                .and_then(|()| Ok(self.runtime.block_on(self.admin.send(request))?));
            Some(response).filter(|response| response.as_ref().map_or(true, &condition))
        })?
    }
}

fn writes(load: Option<Load>) -> bool {
    load.is_some_and(|load| load.written_bytes_per_s > 0.0 && load.p99_latency_us > 0)
}

fn directory(response: &GetLoadResponse, path: &str) -> Option<Load> {
    response
        .directories
        .iter()
        .find(|row| row.path == path)?
        .load
}

#[test]
fn load_is_attributed_to_client_directory_and_node_and_ends_with_the_activity() -> Result<()> {
    let (mut cluster, addresses) = start_with_metrics(Cluster::builder())?;
    let mount = cluster.mount()?;
    fs::create_dir(mount.join("written"))?;
    fs::create_dir(mount.join("read"))?;
    // After this rename, only the leader knows the directory of the file.
    files::write(&mount.join("input"), &BLOCK)?;
    let input = open_direct(&mount.join("input"))?;
    fs::rename(mount.join("input"), mount.join("read/input"))?;

    let reader = LoadReader::connect(&cluster)?;
    let work = || {
        input.read_exact_at(&mut [0; BLOCK.len()], 0)?;
        files::write(&mount.join("written/output"), &BLOCK)
    };
    let busy = reader.wait_for("all rows show the load", work, |load| {
        writes(directory(load, "/written"))
            && directory(load, "/read").is_some_and(|load| load.read_bytes_per_s > 0.0)
            && load.nodes.iter().all(|node| writes(node.load))
    })?;
    ensure!(!writes(directory(&busy, "/read")), "{busy:?}");
    ensure!(
        busy.nodes.len() == cluster.storage_addresses().len(),
        "{busy:?}"
    );
    ensure!(busy.clients.len() == 1, "{busy:?}");
    ensure!(
        busy.clients[0]
            .description
            .contains(&*mount.path().to_string_lossy()),
        "{busy:?}"
    );
    ensure!(
        busy.clients[0].load == busy.client_total && writes(busy.client_total),
        "{busy:?}"
    );
    drop(input);

    let idle = reader.wait_for(
        "the load is zero",
        || Ok(()),
        |load| load.clients.is_empty() && load.directories.is_empty() && !writes(load.node_total),
    )?;
    let reports = || -> Result<f64> {
        Ok(MetricsPage::fetch(&addresses["meta-1"])?.sum("dfs_rpc_requests_total", "/ReportLoad"))
    };
    let reports_before = reports()?;
    reader.wait_for(
        "the history shows the load",
        || Ok(()),
        |load| {
            load.now_ns > idle.now_ns + 2_000_000_000
                && load
                    .history
                    .iter()
                    .any(|sample| writes(sample.client_total))
                && load.history.iter().any(|sample| writes(sample.node_total))
        },
    )?;
    ensure!(
        reports_before > 0.0 && reports()? == reports_before,
        "an idle mount sends no reports"
    );
    cluster.finish([mount])
}

/// A running `dfsctl mount trace --json`.
struct Trace {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Trace {
    /// Returns once the trace is attached to the mount. `args` must not filter out `statfs`.
    fn start(mount: &Mount, args: &[&str]) -> Result<Self> {
        let mut child = process::command(&bins::path("dfsctl")?)
            .args(["mount", "trace", "--json", "--duration", "3m"])
            .arg(mount.path())
            .args(args)
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = child.stdout.take().context("no pipe")?;
        wait::until("the trace prints an operation", || {
            rustix::fs::statfs(mount.path()).is_ok()
                && rustix::io::ioctl_fionread(&stdout).is_ok_and(|bytes| bytes > 0)
        })?;
        let lines = BufReader::new(stdout).lines();
        Ok(Self { child, lines })
    }

    /// Interrupts the command and returns its output, whose last line is the summary.
    fn stop(&mut self) -> Result<Vec<Value>> {
        process::send(self.child.id(), libc::SIGINT)?;
        let lines = self
            .lines
            .by_ref()
            .map(|line| Ok(serde_json::from_str(&line?)?));
        let lines = lines.collect::<Result<_>>()?;
        ensure!(self.child.wait()?.success());
        Ok(lines)
    }
}

impl Drop for Trace {
    fn drop(&mut self) {
        // Both calls fail only if the command has already exited.
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

fn find<'a>(lines: &'a [Value], operation: &str, path: &str) -> Result<&'a Value> {
    let found = lines
        .iter()
        .find(|line| line["operation"] == operation && line["path"] == path);
    found.with_context(|| format!("no {operation} of {path:?} in {lines:#?}"))
}

#[test]
fn trace_shows_processes_and_paths_and_never_blocks_the_mount() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    fs::create_dir_all(mount.join("a/b"))?;
    files::write(&mount.join("a/b/old\n"), &BLOCK)?;
    files::write(&mount.join("a/cached"), b"text")?;
    let old = open_direct(&mount.join("a/b/old\n"))?;
    let mut new = File::create_new(mount.join("a/b/new"))?;

    let mut trace = Trace::start(&mount, &[])?;
    let pid = std::process::id().to_string();
    let mut filtered = Trace::start(&mount, &["--op", "statfs,read", "--pid", &pid])?;
    new.write_all(b"abc")?;
    old.read_exact_at(&mut [0; 100], 8)?;
    files::sh(
        r#"cat "$1"; test ! -e "$2""#,
        &[&mount.join("a/cached"), &mount.join("a/missing")],
    )?;
    fs::create_dir(mount.join("c"))?;
    files::write(&mount.join("c/temporary"), b"x")?;
    let temporary = open_direct(&mount.join("c/temporary"))?;
    fs::rename(mount.join("c"), mount.join("d"))?;
    fs::remove_file(mount.join("d/temporary"))?;
    temporary.read_exact_at(&mut [0], 0)?;

    let lines = trace.stop()?;
    let read = find(&lines, "read", "a/b/old\n")?;
    ensure!(
        read["offset"] == 8 && read["size"] == 100 && read["error"].is_null(),
        "{read}"
    );
    ensure!(read["pid"] == std::process::id(), "{read}");
    ensure!(find(&lines, "write", "a/b/new")?["size"] == 3);
    ensure!(find(&lines, "open", "a/cached")?["process"] == "cat");
    ensure!(find(&lines, "lookup", "a/missing")?["error"] == "ENOENT");
    ensure!(find(&lines, "rename", "c")?["target"] == "d");
    find(&lines, "read", "d/temporary")?;
    let (summary, operations) = lines.split_last().context("no output")?;
    let rows = summary["summary"].as_array().context("no summary")?;
    let counted: u64 = rows.iter().filter_map(|row| row["count"].as_u64()).sum();
    ensure!(
        counted == operations.len() as u64 && summary["dropped"] == 0,
        "{summary}"
    );

    let lines = filtered.stop()?;
    find(&lines, "read", "a/b/old\n")?;
    ensure!(find(&lines, "read", "a/cached").is_err() && find(&lines, "rename", "c").is_err());

    // The output is not read until all operations have completed.
    const READS: u64 = 25_000;
    let mut stalled = Trace::start(&mount, &[])?;
    for _ in 0..READS {
        old.read_exact_at(&mut [0], 0)?;
    }
    let lines = stalled.stop()?;
    let dropped = lines
        .last()
        .and_then(|summary| summary["dropped"].as_u64())
        .context("no summary")?;
    let shown = lines
        .iter()
        .filter(|line| line["operation"] == "read")
        .count() as u64;
    ensure!(
        dropped > 0 && shown + dropped >= READS,
        "{shown} shown, {dropped} dropped"
    );

    let path = mount.path().to_string_lossy();
    let output = cluster.dfsctl(&["mount", "trace", &path, "--op", "raed"])?;
    ensure!(
        output.code != 0 && output.stderr.contains("readdirplus"),
        "{output:?}"
    );
    drop((old, new, temporary));
    cluster.finish([mount])
}
