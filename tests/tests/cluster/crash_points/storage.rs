//! Crash points of the storage nodes: chunks, deletions, identity.

use std::time::Duration;

use anyhow::{Result, ensure};
use dfs_tests::{crash, wait};

use super::{CrashFixture, builder, restart_after_crashes};

#[test]
fn chunk_write_is_atomic() -> Result<()> {
    crash_in_chunk_writes("ssd")
}

#[test]
fn group_commit_of_chunk_files_is_atomic() -> Result<()> {
    crash_in_chunk_writes("hdd")
}

fn crash_in_chunk_writes(disk_kind: &str) -> Result<()> {
    let mut case = CrashFixture::start(builder().storage_flag("--disk-kind", disk_kind))?;
    for (node, point) in [
        ("storage-1", "chunk-written"),
        ("storage-2", "chunk-synced"),
        ("storage-3", "chunk-renamed:2"),
    ] {
        case.crash_while_writing(node, point)?;
    }
    case.finish()
}

#[test]
fn primary_crash_retries_upload_and_deletes_orphans() -> Result<()> {
    let armed = [
        ("storage-1", "primary-stored"),
        ("storage-2", "quorum-stored"),
    ];
    let mut cluster = builder().build()?;
    // Set before the first start, because a node that was down is not chosen as a primary for a
    // while.
    for (node, point) in armed {
        cluster.node(node).set_env(crash::VARIABLE, Some(point));
    }
    cluster.start_all()?;
    let mut case = CrashFixture::with_cluster(cluster)?;
    case.under_load(|cluster| restart_after_crashes(cluster, armed.to_vec()))?;
    case.finish()
}

#[test]
fn replica_crash_before_ack_is_harmless() -> Result<()> {
    let mut case = CrashFixture::start(builder())?;
    case.crash_while_writing("storage-3", "replica-stored")?;
    case.finish()
}

#[test]
fn late_replica_is_recorded_after_primary_crash() -> Result<()> {
    // The third node must count as slow, not as dead.
    let builder = builder()
        .meta_flag("--suspect-timeout", "60s")
        .meta_flag("--dead-timeout", "120s");
    let mut case = CrashFixture::start(builder)?;
    let armed = ["storage-1", "storage-2"];
    for node in armed {
        case.cluster.arm(node, "late-replica-stored")?;
    }
    case.cluster.wait_alive(3)?;
    let mut died = None;
    // A slow machine needs one of the longer limits to write the file, and then to store the late
    // replica.
    for attempt in 2..=20 {
        let limit = Duration::from_millis(500) * attempt;
        case.write_with_slow_node("storage-3", limit, armed)?;
        let ended = || {
            armed
                .into_iter()
                .find(|node| case.cluster.node(node).ended().is_some())
        };
        died = wait::some_within("a primary has a late replica", limit, ended).ok();
        if died.is_some() {
            break;
        }
    }
    let died = died.map_or_else(|| "nobody".to_owned(), str::to_owned);
    ensure!(died != "nobody", "no replica was late");
    case.cluster.await_crash(&died, "late-replica-stored")?;
    // The other node must not die during the remaining checks.
    for node in armed.into_iter().filter(|node| *node != died) {
        match case.cluster.node(node).ended() {
            Some(_) => case.cluster.await_crash(node, "late-replica-stored")?,
            None => case.cluster.disarm(node)?,
        }
    }
    case.finish()
}

#[test]
fn deletion_survives_each_crash_point() -> Result<()> {
    let mut case = CrashFixture::start(builder().meta_flag("--trash-retention", "1s"))?;
    case.write_many(4)?;
    for (node, point) in [
        ("meta-1", "trash-dropped"),
        ("meta-1", "garbage-released"),
        ("storage-2", "chunks-deleted"),
        ("meta-1", "deletion-reported"),
    ] {
        case.write_many(2)?;
        // Otherwise leftovers of the previous step could trigger the crash point.
        case.wait_fully_collected()?;
        case.cluster.arm(node, point)?;
        case.cluster.wait_alive(3)?;
        case.remove()?;
        case.remove()?;
        case.restart_after_crash(node, point)?;
    }
    case.finish()
}

#[test]
fn crash_while_writing_identity_files_keeps_one_identity() -> Result<()> {
    let mut cluster = builder().build()?;
    let dir = cluster.data_dir("storage-1");
    let disks = ["d1", "d2"]
        .map(|disk| dir.join(disk).display().to_string())
        .join(",");
    for node in ["meta-1", "storage-2", "storage-3"] {
        cluster.start(node)?;
    }
    cluster.wait_alive(2)?;
    let node = cluster.node("storage-1");
    node.set_flag("--data-dir", &disks);
    node.arm("volume-identity-written")?;
    node.await_crash("volume-identity-written")?;
    cluster.start("storage-1")?;
    cluster.wait_alive(3)?;
    let nodes = cluster.status()?["nodes"].as_array().map_or(0, Vec::len);
    ensure!(nodes == 3, "{nodes} nodes are known");
    let mount = cluster.mount()?;
    let sum = dfs_tests::files::write_noise(&mount.join("f"), 1, 100_000)?;
    ensure!(dfs_tests::files::sha256(&mount.join("f"))? == sum);
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn rebalance_fills_an_added_disk_despite_crash() -> Result<()> {
    let mut cluster = builder().build()?;
    let disks = ["d1", "d2"].map(|disk| cluster.data_dir("storage-1").join(disk));
    let flags = disks.each_ref().map(|disk| disk.display().to_string());
    cluster.node("storage-1").set_flag("--data-dir", &flags[0]);
    cluster.start_all()?;
    cluster.wait_alive(3)?;
    let mount = cluster.mount()?;
    for n in 0..10 {
        dfs_tests::files::write_noise(&mount.join(format!("f{n}")), n, 300_000)?;
    }
    cluster.wait_healthy()?;
    cluster.stop("storage-1")?;
    cluster
        .node("storage-1")
        .set_flag("--data-dir", &flags.join(","));
    cluster.arm("storage-1", "chunks-copied-to-disk")?;
    cluster.wait_alive(3)?;
    cluster.dfsctl_ok(&["rebalance", "start"])?;
    cluster.await_crash("storage-1", "chunks-copied-to-disk")?;
    wait::until("the rebalance has ended", || {
        let status = cluster.dfsctl_ok(&["rebalance", "status", "--json"]);
        let status = status
            .ok()
            .and_then(|text| serde_json::from_str(&text).ok());
        status.is_some_and(|status: serde_json::Value| status["running"] == false)
    })?;
    let old = dfs_tests::replicas::list(&disks[0])?.len();
    let new = dfs_tests::replicas::list(&disks[1])?.len();
    ensure!(old + new == 10 && (4..=6).contains(&new), "{old} and {new}");
    cluster.wait_healthy()?;
    cluster.dfsctl_ok(&["fsck", "--verify"])?;
    cluster.finish([mount])
}

#[test]
fn crash_during_registration_keeps_one_node_id() -> Result<()> {
    let mut cluster = builder().build()?;
    for node in ["meta-1", "storage-1", "storage-2"] {
        cluster.start(node)?;
    }
    cluster.wait_alive(2)?;
    for point in ["identity-written", "node-registered"] {
        let node = cluster.node("storage-3");
        node.arm(point)?;
        node.await_crash(point)?;
    }
    cluster.arm("meta-1", "registration-applied")?;
    cluster.start("storage-3")?;
    cluster.await_crash("meta-1", "registration-applied")?;
    cluster.wait_alive(3)?;
    let nodes = cluster.status()?["nodes"].as_array().map_or(0, Vec::len);
    ensure!(nodes == 3, "{nodes} nodes are known");
    let mut case = CrashFixture::with_cluster(cluster)?;
    case.write_many(4)?;
    case.finish()
}
