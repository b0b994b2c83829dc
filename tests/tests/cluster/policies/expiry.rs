//! Expiry as the users of mounts see it.

use std::{
    fs::{self, File},
    io::Write as _,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, files, wait};
use serde_json::Value;

#[test]
fn old_files_go_to_the_trash_unless_they_are_open() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "6s")
        .start()?;
    let writer = cluster.mount()?;
    let reader = cluster.mount_with("write_behind")?;
    for dir in [
        "scratch/job/output",
        "scratch/logs",
        "scratch/keep",
        "scratch/empty",
    ] {
        fs::create_dir_all(writer.join(dir))?;
    }
    for path in [
        "scratch/job/output/result",
        "scratch/logs/current",
        "scratch/keep/file",
    ] {
        files::write(&writer.join(path), path.as_bytes())?;
    }
    // The date that `tar` restores is not the age.
    let extracted = File::create(writer.join("scratch/extracted"))?;
    extracted.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1))?;
    files::close(extracted)?;
    let preview = [
        "policy",
        "set",
        "/scratch",
        "--expire-after",
        "1d",
        "--dry-run",
    ];
    let preview = cluster.dfsctl_ok(&preview)?;
    ensure!(preview.contains("no file is that old"), "{preview}");

    cluster.dfsctl_ok(&["policy", "set", "/scratch/keep", "--expire-after", "off"])?;
    ensure!(fs::read(reader.join("scratch/job/output/result")).is_ok());
    let mut log = File::options()
        .append(true)
        .open(writer.join("scratch/logs/current"))?;
    cluster.dfsctl_ok(&["policy", "set", "/scratch", "--expire-after", "1s", "--yes"])?;
    wait::until("the closed files have expired", || {
        files::names(&writer.join("scratch"))
            .is_ok_and(|names| names == ["empty", "job", "keep", "logs"])
            && files::names(&writer.join("scratch/job")).is_ok_and(|names| names.is_empty())
    })?;
    ensure!(!reader.join("scratch/job/output/result").exists());
    ensure!(reader.join("scratch/keep/file").exists());

    cluster.dfsctl_ok(&["policy", "clear", "/scratch", "--expire-after"])?;
    log.write_all(b"!")?;
    files::close(log)?;
    ensure!(fs::read(reader.join("scratch/logs/current"))? == b"scratch/logs/current!");
    cluster.dfsctl_ok(&[
        "trash", "restore", "-r", "/scratch", "--reason", "expired", "--yes",
    ])?;
    ensure!(fs::read(reader.join("scratch/job/output/result"))? == b"scratch/job/output/result");
    cluster.finish([writer, reader])
}

const YEAR_S: u64 = 365 * 24 * 3600;

/// A library for `LD_PRELOAD` that advances the wall clock by one second for each byte of the file
/// `$CLOCK_OFFSET_FILE`. Unlike the content of a file, its size changes atomically.
const CLOCK_LIBRARY: &str = r#"
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    struct stat offset;
    int status = syscall(SYS_clock_gettime, clock, time);
    if (status == 0 && clock == CLOCK_REALTIME && stat(getenv("CLOCK_OFFSET_FILE"), &offset) == 0)
        time->tv_sec += offset.st_size;
    return status;
}
"#;

/// Makes all nodes load [`CLOCK_LIBRARY`] when they start, and returns the file with their offset.
fn preload_clock_library(cluster: &mut Cluster) -> Result<File> {
    let dir = cluster.scratch()?;
    fs::write(dir.join("clock.c"), CLOCK_LIBRARY)?;
    files::sh("cd \"$1\" && cc -shared -fPIC -o clock.so clock.c", &[&dir])?;
    for node in cluster.nodes() {
        node.set_env("LD_PRELOAD", dir.join("clock.so").to_str());
        node.set_env("CLOCK_OFFSET_FILE", dir.join("offset").to_str());
    }
    Ok(File::create(dir.join("offset"))?)
}

/// Creates the top-level directory `probe`, and returns the time of that in nanoseconds since the
/// epoch.
fn read_cluster_time(cluster: &Cluster, probe: &str) -> Result<u64> {
    cluster.dfsctl_ok(&["mkdir", probe])?;
    let root: Value = serde_json::from_str(&cluster.dfsctl_ok(&["stat", "/", "--json"])?)?;
    root["mtime_ns"].as_u64().context("the mtime of the root")
}

/// Waits until cluster time is `years` ahead, and checks that a pass over `/kept` then removes
/// nothing.
fn ensure_kept_after_jump(cluster: &Cluster, years: u64) -> Result<()> {
    let now = SystemTime::UNIX_EPOCH.elapsed()? + Duration::from_secs(years * YEAR_S);
    let now_ns = u64::try_from(now.as_nanos())?;
    let mut probes = 0;
    wait::until("cluster time has jumped", || {
        probes += 1;
        read_cluster_time(cluster, &format!("/probe-{years}-{probes}")).is_ok_and(|ns| ns >= now_ns)
    })?;
    // The next regular pass over `/kept` is more than a day away, but a new setting starts one at
    // once. The pass over the sentinel starts later, so it does not end earlier.
    let sentinel = format!("/sentinel-{years}");
    let days = format!("{}d", 30 + years);
    cluster.dfsctl_ok(&["policy", "set", "/kept", "--expire-after", &days, "--yes"])?;
    cluster.dfsctl_ok(&["policy", "set", &sentinel, "--expire-after", "1s", "--yes"])?;
    wait::until("the sentinel has expired", || {
        let listed = cluster.dfsctl_ok(&["ls", &sentinel]);
        listed.is_ok_and(|names| !names.contains("file"))
    })?;
    cluster.dfsctl_ok(&["stat", "/kept/file"]).map(drop)
}

#[test]
fn clock_that_jumps_by_a_year_expires_nothing() -> Result<()> {
    let mut cluster = Cluster::builder()
        // No certificate may expire or be renewed, because `dfsctl` keeps the true time.
        .certificate_lifetime(Duration::from_secs(10 * YEAR_S))
        .faults()
        .expect_log("cluster time is ahead")
        .build()?;
    // Cluster time is the median clock of the nodes, so the clock of the leader alone would not
    // move it.
    let offset = preload_clock_library(&mut cluster)?;
    cluster.start_all()?;
    let mut mount = cluster.mount()?;
    for dir in ["kept", "sentinel-1", "sentinel-2"] {
        fs::create_dir(mount.join(dir))?;
        files::write(&mount.join(dir).join("file"), b"data")?;
    }
    // Each pass would wait for the mount to report its open files.
    mount.stop()?;
    cluster.dfsctl_ok(&["policy", "set", "/kept", "--expire-after", "30d"])?;

    offset.set_len(YEAR_S)?;
    ensure_kept_after_jump(&cluster, 1).context("while running")?;

    for node in cluster.nodes() {
        node.kill()?;
    }
    offset.set_len(2 * YEAR_S)?;
    cluster.start_all()?;
    ensure_kept_after_jump(&cluster, 2).context("across a restart")?;
    cluster.finish([])
}
