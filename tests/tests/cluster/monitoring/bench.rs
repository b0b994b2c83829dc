//! `dfsctl bench` on a mount.

use std::{fs, path::Path, process::Stdio};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, bins, files, process, program, wait};
use serde_json::Value;

/// The entries of the trash.
fn trash(cluster: &Cluster) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(
        &cluster.dfsctl_ok(&["trash", "list", "--json"])?,
    )?)
}

fn has_large_file(parent: &Path) -> bool {
    let mut entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().join("thread-0/large").exists())
}

#[test]
fn measures_uncached_io_within_a_quota_and_cleans_up() -> Result<()> {
    const QUOTA_BYTES: u64 = 80 << 20;
    let mut cluster = Cluster::builder().start()?;
    cluster.dfsctl_ok(&["mkdir", "/v"])?;
    cluster.dfsctl_ok(&["quota", "set", "/v", "--bytes", &QUOTA_BYTES.to_string()])?;
    let mount = cluster.mount()?;
    let dir = mount.join("v");
    let dfsctl = bins::path("dfsctl")?;
    let options = ["--threads", "2", "--duration", "300ms"];

    // Without credentials, the files stay in the trash.
    let mut command = process::command(&dfsctl);
    command.env(program::CREDENTIALS_VARIABLE, "/nonexistent");
    let output = program::output(command.arg("bench").arg(&dir).args(options).arg("--json"))?;
    ensure!(output.code == 0, "{output:?}");
    let report: Value = serde_json::from_str(&output.stdout)?;
    let tests = report["tests"].as_array().context("no tests")?;
    ensure!(
        report["file_system"] == "dfs" && tests.len() == 11,
        "{report}"
    );
    let mut written_bytes = 0;
    for test in tests {
        let name = test["name"].as_str().context("no name")?;
        ensure!(test["operations"].as_u64() >= Some(2), "{test}");
        ensure!(test["p50_latency_us"].as_f64() > Some(0.0), "{test}");
        if name.ends_with("_read") {
            // The mount has fetched every byte from a replica.
            ensure!(test["cached_bytes"] == 0, "{test}");
        } else {
            written_bytes += test["bytes"].as_u64().context("no bytes")?;
        }
    }
    ensure!(
        (2 << 20..=QUOTA_BYTES / 10).contains(&written_bytes),
        "{report}"
    );
    ensure!(files::names(&dir)?.is_empty());
    let entries = trash(&cluster)?;
    let largest = entries
        .iter()
        .filter_map(|entry| entry["size"].as_u64())
        .max();
    ensure!(largest == Some(16 << 10), "{entries:?}");
    let leftover = report["trash"].as_str().context("no trash path")?;
    cluster.dfsctl_ok(&["trash", "empty", "--yes", leftover])?;
    ensure!(trash(&cluster)?.is_empty());

    // With the admin credential, even an interrupted run leaves nothing, and keeps other entries.
    files::write(&dir.join("other"), b"data")?;
    fs::remove_file(dir.join("other"))?;
    let mut command = cluster.admin_command(&dfsctl)?;
    command
        .arg("bench")
        .arg(&dir)
        .args(["--threads", "2", "--duration", "20s"]);
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let started = wait::until("the benchmark writes", || has_large_file(&dir));
    process::send(child.id(), libc::SIGINT)?;
    let output = child.wait_with_output()?;
    started?;
    ensure!(output.status.code() == Some(1), "{output:?}");
    ensure!(
        output.stderr == b"dfsctl: the command was interrupted\n",
        "{output:?}"
    );
    ensure!(files::names(&dir)?.is_empty());
    let entries = trash(&cluster)?;
    ensure!(
        entries.len() == 1 && entries[0]["path"] == "/v/other",
        "{entries:?}"
    );

    cluster.finish([mount])
}
