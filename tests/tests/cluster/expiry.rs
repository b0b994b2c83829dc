//! Expiry as the users of mounts see it.

use std::{
    fs::{self, File},
    io::Write as _,
    time::{Duration, SystemTime},
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files, wait};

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
        files::names(&writer.join("scratch")).is_ok_and(|names| names == ["empty", "keep", "logs"])
    })?;
    ensure!(!reader.join("scratch/job/output/result").exists());
    ensure!(reader.join("scratch/keep/file").exists());

    cluster.dfsctl_ok(&["policy", "clear", "/scratch", "--expire-after"])?;
    log.write_all(b"!")?;
    files::close(log)?;
    ensure!(fs::read(reader.join("scratch/logs/current"))? == b"scratch/logs/current!");
    cluster.dfsctl_ok(&["trash", "restore", "-r", "/scratch"])?;
    ensure!(fs::read(reader.join("scratch/job/output/result"))? == b"scratch/job/output/result");
    cluster.finish([writer, reader])
}
