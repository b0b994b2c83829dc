//! Crash points of the leader's background work for subvolumes.

use std::fs::{self, File};

use anyhow::{Result, ensure};
use dfs_tests::{files, wait};
use serde_json::Value;

use super::{CrashFixture, builder};

/// More inodes than two steps of a conversion process.
const EMPTY_FILES: usize = 2100;

/// Runs a command whose background work reaches `point`, and restarts the leader after its crash.
fn crash_after(case: &mut CrashFixture, point: &str, command: &[&str]) -> Result<()> {
    case.cluster.arm("meta-1", point)?;
    case.cluster.wait_alive(3)?;
    // The exit code depends on whether the leader responds before it crashes.
    case.cluster
        .dfsctl(&[&["--deadline", "5s"], command].concat())?;
    case.restart_after_crash("meta-1", point)
}

fn json(case: &CrashFixture, command: &[&str]) -> Result<Value> {
    let output = case.cluster.dfsctl_ok(&[&["--json"], command].concat())?;
    Ok(serde_json::from_str(&output)?)
}

#[test]
fn subvolume_work_resumes_after_each_crash_point() -> Result<()> {
    let mut case = CrashFixture::start(builder())?;
    case.write_many(2)?;
    // An upload commits many files at once, which is much faster than creating them on the mount.
    let source = case.cluster.scratch()?;
    for n in 0..EMPTY_FILES {
        File::create_new(source.join(n.to_string()))?;
    }
    files::write_noise(&source.join("data"), 1, 100_000)?;
    let source = source.display().to_string();
    case.cluster
        .dfsctl_ok(&["upload", "-r", "--file", &source, "--name", "/v"])?;

    crash_after(
        &mut case,
        "conversion-advanced",
        &["subvolume", "create", "/v"],
    )?;
    wait::until("the conversion is finished", || {
        json(&case, &["subvolume", "list"]).is_ok_and(|list| list[0]["state"] == "ready")
    })?;
    let list = json(&case, &["subvolume", "list"])?;
    ensure!(list[0]["inodes"] == EMPTY_FILES + 2, "{list}");
    ensure!(list[0]["bytes"] == 100_000, "{list}");

    case.cluster.dfsctl_ok(&["snapshot", "create", "/v", "s"])?;
    fs::remove_file(case.mount.join("v/data"))?;
    crash_after(
        &mut case,
        "reclaim-advanced",
        &["snapshot", "delete", "/v", "s", "--yes"],
    )?;
    case.wait_fully_collected()?;

    crash_after(
        &mut case,
        "schedule-advanced",
        &["snapshot", "schedule", "/v", "--daily=1", "--weekly=1"],
    )?;
    wait::until("each period has one snapshot", || {
        json(&case, &["snapshot", "list", "/v"]).is_ok_and(|list| {
            list.as_array().map(Vec::len) == Some(2) && list[0]["period"] != list[1]["period"]
        })
    })?;
    case.finish()
}
