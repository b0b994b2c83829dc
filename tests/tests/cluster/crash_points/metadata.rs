//! Crash points of the metadata nodes: log, checkpoints, Raft snapshots, joining, membership.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Cluster, Mount, Output, cluster, wait};

use super::{CrashFixture, builder, name};

/// Keeps adding entries to the log until `done`. Uses two threads, so that new entries arrive while
/// others are being synced.
fn append_log_entries(mount: &Mount, done: &AtomicBool) -> Result<()> {
    let touch = |number: u64| -> Result<()> {
        for mode in (0o600..0o700).cycle() {
            if done.load(Ordering::Relaxed) {
                return Ok(());
            }
            fs::set_permissions(mount.join(name(number)), fs::Permissions::from_mode(mode))?;
        }
        unreachable!("the iterator is infinite")
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| touch(1));
        touch(0).and(other.join().expect("does not panic"))
    })
}

#[test]
fn acknowledged_entries_survive_each_wal_crash_point() -> Result<()> {
    let flags = [
        ("--snapshot-threshold", "100"),
        ("--log-retain-entries", "10"),
        ("--log-file-size", "64K"),
    ];
    let builder = flags.into_iter().fold(builder(), |builder, (flag, value)| {
        builder.meta_flag(flag, value)
    });
    let mut fixture = CrashFixture::start(builder)?;
    let points = [
        "log-written:20",
        "log-flushed:20",
        "checkpoint-durable",
        "log-sealed",
        "log-renamed",
        "log-removed",
        "log-shortened",
    ];
    for point in points {
        fixture.crash_under_load("meta-1", point)?;
    }
    fixture.finish()
}

/// Name of a metadata node that is not the leader.
fn follower(cluster: &Cluster) -> Result<String> {
    let leader = cluster.leader()?;
    let others = (1..=3)
        .map(|i| format!("meta-{i}"))
        .find(|name| *name != leader);
    others.context("the cluster has a follower")
}

#[test]
fn purge_and_snapshot_install_survive_each_crash_point() -> Result<()> {
    let builder = builder()
        .metas(3)
        .meta_flag("--snapshot-threshold", "100")
        .meta_flag("--log-retain-entries", "50");
    let mut fixture = CrashFixture::start(builder)?;
    fixture.write_many(4)?;
    let purging_follower = follower(&fixture.cluster)?;
    fixture.cluster.arm(&purging_follower, "log-purged")?;
    let done = AtomicBool::new(false);
    let CrashFixture { cluster, mount, .. } = &mut fixture;
    thread::scope(|scope| {
        let appender = scope.spawn(|| append_log_entries(mount, &done));
        let crashed = cluster.await_crash(&purging_follower, "log-purged");
        done.store(true, Ordering::Relaxed);
        crashed.and(appender.join().expect("does not panic"))
    })?;
    fixture.cluster.wait_alive(3)?;
    let wiped_node = follower(&fixture.cluster)?;
    for points in [
        &[
            "join-started",
            "join-voted",
            "snapshot-received",
            "snapshot-adopted",
        ][..],
        &["snapshot-renamed"],
        &["snapshot-installed", "join-caught-up"],
    ] {
        let node = fixture.cluster.node(&wiped_node);
        if node.pid().is_some() {
            node.kill()?;
        }
        fs::remove_dir_all(fixture.cluster.data_dir(&wiped_node))?;
        for point in points {
            let node = fixture.cluster.node(&wiped_node);
            node.arm(point)?;
            node.await_crash(point)?;
        }
    }
    fixture.cluster.start_joining(&wiped_node)?;
    fixture.write_many(2)?;
    // Kill the leader, so that every quorum includes the rebuilt node. This checks that its log is
    // complete.
    let leader = fixture.cluster.leader()?;
    fixture.cluster.kill(&leader)?;
    fixture.check()?;
    fixture.cluster.start(&leader)?;
    fixture.finish()
}

#[test]
fn vote_survives_crash_before_response() -> Result<()> {
    let mut fixture = CrashFixture::start(builder().metas(3))?;
    fixture.write_many(2)?;
    for _ in 0..2 {
        let voter = follower(&fixture.cluster)?;
        fixture.cluster.arm(&voter, "vote-saved")?;
        // An unrelated election may already have triggered the crash point.
        wait::until("all members have the complete log", || {
            fixture.cluster.node(&voter).ended().is_some()
                || all_members_caught_up(&fixture.cluster)
        })?;
        let leader = fixture.cluster.leader()?;
        fixture.cluster.kill(&leader)?;
        fixture.cluster.await_crash(&voter, "vote-saved")?;
        fixture.write_many(2)?;
        fixture.cluster.start(&leader)?;
        wait::until("all members have the complete log", || {
            all_members_caught_up(&fixture.cluster)
        })?;
    }
    fixture.finish()
}

/// Whether all three metadata nodes have the leader's log.
fn all_members_caught_up(cluster: &Cluster) -> bool {
    let members = cluster
        .status()
        .map(|status| status["meta"]["members"].clone())
        .unwrap_or_default();
    let members = members.as_array().cloned().unwrap_or_default();
    members.len() == 3 && members.iter().all(|member| member["lag"] == 0)
}

#[test]
fn bootstrap_survives_crash_of_first_node() -> Result<()> {
    let mut cluster = builder().metas(3).build()?;
    for node in ["meta-2", "meta-3"] {
        cluster.start(node)?;
    }
    cluster.arm("meta-1", "bootstrap-started")?;
    cluster.await_crash("meta-1", "bootstrap-started")?;
    cluster.start_all()?;
    let mut fixture = CrashFixture::with_cluster(cluster)?;
    fixture.write_many(2)?;
    fixture.finish()
}

/// Arms `point` on `node` and transfers leadership to `node`. The next membership change triggers
/// the crash.
fn arm_and_transfer_leadership(cluster: &mut Cluster, node: &str, point: &str) -> Result<()> {
    cluster.arm(node, point)?;
    wait::until(&format!("{node} leads"), || {
        cluster
            .dfsctl(&["meta", "transfer-leader", node])
            .is_ok_and(|output| output.code == 0)
    })
}

/// Runs a membership change during which `node` dies at `point`. The result of the command does not
/// matter.
fn change_membership_and_crash(
    cluster: &mut Cluster,
    node: &str,
    point: &str,
    change: &[&str],
) -> Result<Output> {
    let addresses = cluster.meta_addresses();
    let admin = cluster.credentials_option("admin");
    let args = [
        &["--meta", &addresses, &admin, "--deadline", "5s", "meta"],
        change,
    ]
    .concat();
    thread::scope(|scope| {
        let dfsctl_thread = scope.spawn(|| cluster::dfsctl(&args));
        cluster.await_crash(node, point)?;
        dfsctl_thread.join().expect("does not panic")
    })
}

#[test]
fn membership_change_completes_or_rolls_back() -> Result<()> {
    // No other node may be elected between the leader transfer and the membership change.
    let builder = builder().metas(3).meta_flag("--election-timeout-max", "8s");
    let mut fixture = CrashFixture::start(builder)?;
    fixture.write_many(2)?;
    let address = fixture.cluster.join_meta(4)?;
    for (node, point) in [("meta-2", "member-learner"), ("meta-1", "membership-joint")] {
        arm_and_transfer_leadership(&mut fixture.cluster, node, point)?;
        let response = change_membership_and_crash(
            &mut fixture.cluster,
            node,
            point,
            &["add", "meta-4", &address],
        )?;
        println!("{point}: {response:?}");
    }
    wait::until("the node is a voter", || {
        let again = fixture.cluster.dfsctl(&["meta", "add", "meta-4", &address]);
        again.is_ok_and(|output| output.code == 0 || output.stderr.contains("is already a member"))
    })?;
    // The transfer target dies after it received the request, but before it starts an election. The
    // others must continue.
    fixture.cluster.arm("meta-4", "leader-transfer-received")?;
    wait::until("the leader transfer is requested", || {
        fixture.cluster.node("meta-4").ended().is_some()
            || fixture
                .cluster
                .dfsctl(&["meta", "transfer-leader", "meta-4"])
                .is_err()
    })?;
    fixture
        .cluster
        .await_crash("meta-4", "leader-transfer-received")?;
    fixture.write_many(2)?;
    // The node dies after it was removed, but before it records this. It must detect its removal
    // again after the restart.
    fixture.cluster.arm("meta-4", "removal-received")?;
    wait::until("meta-4 is removed", || {
        fixture
            .cluster
            .dfsctl(&["meta", "remove", "meta-4"])
            .is_ok_and(|output| output.code == 0)
    })?;
    fixture.cluster.await_crash("meta-4", "removal-received")?;
    let exit_status = fixture.cluster.node("meta-4").wait_exit()?;
    let log = fs::read_to_string(fixture.cluster.log("meta-4"))?;
    ensure!(
        !exit_status.success() && log.contains("was removed from its cluster"),
        "{exit_status}: {log}"
    );
    fixture.finish()
}
