//! Crash points of the metadata nodes: log, snapshots, joining, membership.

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
    let mut case = CrashFixture::start(builder)?;
    let points = [
        "log-written:20",
        "log-flushed:20",
        "snapshot-written",
        "snapshot-renamed",
        "snapshot-durable",
        "log-sealed",
        "log-renamed",
        "log-removed",
        "log-shortened",
    ];
    for point in points {
        case.crash_under_load("meta-1", point)?;
    }
    case.finish()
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
    let mut case = CrashFixture::start(builder)?;
    case.write_many(4)?;
    let purging = follower(&case.cluster)?;
    case.cluster.arm(&purging, "log-purged")?;
    let done = AtomicBool::new(false);
    let CrashFixture { cluster, mount, .. } = &mut case;
    thread::scope(|scope| {
        let appender = scope.spawn(|| append_log_entries(mount, &done));
        let crashed = cluster.await_crash(&purging, "log-purged");
        done.store(true, Ordering::Relaxed);
        crashed.and(appender.join().expect("does not panic"))
    })?;
    case.cluster.wait_alive(3)?;
    let wiped_node = follower(&case.cluster)?;
    for points in [
        &[
            "join-started",
            "join-voted",
            "snapshot-received",
            "snapshot-adopted",
        ][..],
        &["snapshot-installed", "join-caught-up"],
    ] {
        let node = case.cluster.node(&wiped_node);
        if node.pid().is_some() {
            node.kill()?;
        }
        fs::remove_dir_all(case.cluster.data_dir(&wiped_node))?;
        for point in points {
            let node = case.cluster.node(&wiped_node);
            node.arm(point)?;
            node.await_crash(point)?;
        }
    }
    case.cluster.start_joining(&wiped_node)?;
    case.write_many(2)?;
    // Without the leader, the majority includes the node that installed the snapshot, so that node
    // must have all entries.
    let leader = case.cluster.leader()?;
    case.cluster.kill(&leader)?;
    case.check()?;
    case.cluster.start(&leader)?;
    case.finish()
}

#[test]
fn unsent_vote_is_durable() -> Result<()> {
    let mut case = CrashFixture::start(builder().metas(3))?;
    case.write_many(2)?;
    for _ in 0..2 {
        let voter = follower(&case.cluster)?;
        case.cluster.arm(&voter, "vote-saved")?;
        // The voter has already died if there was an election for another reason.
        wait::until("all members have the complete log", || {
            case.cluster.node(&voter).ended().is_some() || all_members_caught_up(&case.cluster)
        })?;
        let leader = case.cluster.leader()?;
        case.cluster.kill(&leader)?;
        case.cluster.await_crash(&voter, "vote-saved")?;
        case.write_many(2)?;
        case.cluster.start(&leader)?;
        wait::until("all members have the complete log", || {
            all_members_caught_up(&case.cluster)
        })?;
    }
    case.finish()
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
    let mut case = CrashFixture::with_cluster(cluster)?;
    case.write_many(2)?;
    case.finish()
}

/// Makes `node` the leader, so that it dies at `point`.
fn transfer_and_crash(cluster: &mut Cluster, node: &str, point: &str) -> Result<()> {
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
    let args = [&["--meta", &addresses, "--deadline", "5s", "meta"], change].concat();
    thread::scope(|scope| {
        let changing = scope.spawn(|| cluster::dfsctl(&args));
        cluster.await_crash(node, point)?;
        changing.join().expect("does not panic")
    })
}

#[test]
fn membership_change_completes_or_rolls_back() -> Result<()> {
    // No other node may be elected between the leader transfer and the membership change.
    let builder = builder()
        .metas(3)
        .meta_flag("--election-timeout-min", "4s")
        .meta_flag("--election-timeout-max", "8s");
    let mut case = CrashFixture::start(builder)?;
    case.write_many(2)?;
    let address = case.cluster.join_meta(4)?;
    for (node, point) in [("meta-2", "member-learner"), ("meta-1", "membership-joint")] {
        transfer_and_crash(&mut case.cluster, node, point)?;
        let response = change_membership_and_crash(
            &mut case.cluster,
            node,
            point,
            &["add", "meta-4", &address],
        )?;
        println!("{point}: {response:?}");
    }
    wait::until("the node is a voter", || {
        let again = case.cluster.dfsctl(&["meta", "add", "meta-4", &address]);
        again.is_ok_and(|output| output.code == 0 || output.stderr.contains("is already a member"))
    })?;
    // The transfer target dies after it received the request, but before it starts an election. The
    // others must continue.
    case.cluster.arm("meta-4", "leader-transfer-received")?;
    wait::until("the leader transfer is requested", || {
        case.cluster.node("meta-4").ended().is_some()
            || case
                .cluster
                .dfsctl(&["meta", "transfer-leader", "meta-4"])
                .is_err()
    })?;
    case.cluster
        .await_crash("meta-4", "leader-transfer-received")?;
    case.write_many(2)?;
    // The node dies after it was removed, but before it records this. It must detect its removal
    // again after the restart.
    case.cluster.arm("meta-4", "removal-received")?;
    wait::until("meta-4 is removed", || {
        case.cluster
            .dfsctl(&["meta", "remove", "meta-4"])
            .is_ok_and(|output| output.code == 0)
    })?;
    case.cluster.await_crash("meta-4", "removal-received")?;
    let ended = case.cluster.node("meta-4").wait_exit()?;
    let log = fs::read_to_string(case.cluster.log("meta-4"))?;
    ensure!(
        !ended.success() && log.contains("was removed from its cluster"),
        "{ended}: {log}"
    );
    case.finish()
}
