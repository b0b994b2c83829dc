//! Many faults at once, and network partitions. These tests require root for network namespaces and
//! loop mounts.

use std::{
    fs,
    path::Path,
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, Mount,
    chaos::{
        self, ChaosSettings,
        schedule::{Fault, ScheduledFault},
    },
    files,
    network::{self, Direction},
    wait,
};

/// The seed of the workloads.
const SEED: u64 = 232_422;

#[test(exclusive)]
#[ignore = "slow"]
fn acknowledged_data_survives_a_minute_of_chaos() -> Result<()> {
    let cut = |host: &str, direction, others: &[&str]| Fault::Cut {
        host: host.into(),
        direction,
        others: others.iter().map(|&other| other.into()).collect(),
    };
    let metas = ["meta-1", "meta-2", "meta-3"];
    let script = [
        (1, Fault::Stop("mnt-3".into()), 7),
        (2, Fault::Kill("s3-1".into()), 2),
        (3, Fault::Fill("storage-4".into()), 9),
        (4, Fault::StartRebalance, 0),
        (6, Fault::StopLeader, 6),
        (13, Fault::KillAll, 1),
        (16, Fault::KillServing("mnt-3".into()), 0),
        (18, cut("storage-3", Direction::Both, &metas), 8),
        (20, Fault::Kill("meta-2".into()), 6),
        (21, Fault::Stop("s3-2".into()), 4),
        (23, Fault::FlipChunks("storage-1".into()), 0),
        (24, Fault::WipeMeta("meta-2".into()), 5),
        (27, Fault::StopRebalance, 0),
        (28, Fault::Kill("mnt-1".into()), 3),
        (29, cut("s3-1", Direction::Inward, &metas), 4),
        (30, Fault::StartRebalance, 0),
        (31, Fault::Stop("meta-3".into()), 7),
        (33, cut("storage-1", Direction::Inward, &metas), 5),
        (36, Fault::WipeStorage("storage-1".into()), 3),
    ];
    run_chaos_round(40, &script)
}

/// The metadata node faults, and other kinds that the test above lacks.
#[test(exclusive)]
fn histories_stay_linearizable_while_metadata_nodes_are_killed_damaged_paused_and_wiped()
-> Result<()> {
    let others = ["meta-1", "meta-2", "meta-3", "storage-1", "mnt-1"]
        .map(String::from)
        .into();
    let script = [
        (1, Fault::StartRebalance, 0),
        (2, Fault::KillAll, 1),
        (7, Fault::FlipLog("meta-2".into()), 1),
        (9, Fault::CutChunks("storage-1".into()), 0),
        (
            10,
            Fault::Cut {
                host: "storage-2".into(),
                direction: Direction::Outward,
                others,
            },
            3,
        ),
        (14, Fault::StopLeader, 10),
        (26, Fault::WipeMeta("meta-2".into()), 1),
    ];
    run_chaos_round(30, &script)
}

#[test(exclusive)]
#[ignore = "slow"]
fn mirror_and_backups_survive_a_minute_of_chaos() -> Result<()> {
    let report = chaos::run_with_copies(&ChaosSettings {
        seed: SEED,
        rounds: 1,
        fault_duration: Duration::from_secs(45),
        script: None,
        verbose: true,
    })?;
    println!("{report}");
    ensure!(report.findings.is_empty(), "guarantees were violated");
    ensure!(report.event_counts["exact backups"] > 0);
    Ok(())
}

/// Runs one round of `seconds`, in which no guarantee may be violated. `script` has the time and
/// the duration of each fault, in seconds.
fn run_chaos_round(seconds: u64, script: &[(u64, Fault, u64)]) -> Result<()> {
    let script = script.iter().map(|(at, fault, duration)| ScheduledFault {
        at: Duration::from_secs(*at),
        fault: fault.clone(),
        duration: Duration::from_secs(*duration),
        salt: *at,
    });
    let report = chaos::run(&ChaosSettings {
        seed: SEED,
        rounds: 1,
        fault_duration: Duration::from_secs(seconds),
        script: Some(script.collect()),
        verbose: true,
    })?;
    println!("{report}");
    ensure!(report.findings.is_empty(), "guarantees were violated");
    let (in_trees, small) = report.acknowledged;
    ensure!(
        report.faults.len() > 3 && in_trees > 0 && small > 20,
        "too few faults or acknowledged files"
    );
    for step in [
        "read snapshot",
        "write under quota",
        "change scratch file",
        "open scratch file",
        "trash restore",
        "s3 get",
        "s3 put",
        "s3 complete upload",
        "s3 copy",
        "s3 delete",
        "s3 list",
    ] {
        let successes = report.command_counts.get(step).map_or(0, |counts| counts.0);
        ensure!(successes > 0, "the step {step:?} has never succeeded");
    }
    ensure!(
        report.histories.0 > 5 && report.histories.1 == 0,
        "too few histories were checked, or a check was inconclusive"
    );
    Ok(())
}

struct PartitionedCluster {
    cluster: Cluster,
    /// On the minority side, together with the initial leader.
    minority_mount: Mount,
    majority_mount: Mount,
    leader: String,
}

fn start_two_sided_cluster() -> Result<PartitionedCluster> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .network_namespaces_for_mounts(2)
        .faults()
        .start()?;
    let minority_mount = cluster.mount_with("attr_timeout=0,timeout=3s")?;
    let majority_mount = cluster.mount_with("attr_timeout=0,timeout=3s")?;
    files::write(&majority_mount.join("f"), b"old")?;
    ensure!(fs::read(minority_mount.join("f"))? == b"old");
    let leader = cluster.leader()?;
    Ok(PartitionedCluster {
        cluster,
        minority_mount,
        majority_mount,
        leader,
    })
}

#[test]
fn leader_that_the_storage_nodes_cannot_reach_hands_over() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .network_namespaces_for_mounts(1)
        .faults()
        .start()?;
    let mount = cluster.mount()?;
    let leader = cluster.leader()?;
    let storages = ["storage-1", "storage-2", "storage-3"];
    let links = network::cut_links(&leader, &storages, Direction::Both);
    cluster.network()?.cut(&links)?;
    wait::until("another node leads", || {
        cluster.leader().is_ok_and(|name| name != leader)
    })?;
    files::write(&mount.join("f"), b"data")?;
    cluster.network()?.heal()?;
    cluster.finish([mount])
}

/// Reads `f` repeatedly until stopped. Sends the start times of the reads that returned the old
/// content.
fn record_stale_reads(path: &Path, stop: &AtomicBool, stale: &Sender<Instant>) {
    while !stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        if fs::read(path).is_ok_and(|bytes| bytes == b"old") {
            stale.send(now).expect("the receiver is alive");
        }
    }
}

fn write_with_retries(path: &Path, bytes: &[u8]) -> Result<()> {
    wait::until("a write on the majority's side", || {
        files::write(path, bytes).is_ok()
    })
}

#[test]
fn partitioned_minority_rejects_writes_and_stale_reads() -> Result<()> {
    let PartitionedCluster {
        mut cluster,
        minority_mount,
        majority_mount,
        leader,
    } = start_two_sided_cluster()?;
    let others: Vec<String> = (1..=3)
        .map(|i| format!("meta-{i}"))
        .filter(|name| *name != leader)
        .collect();
    let majority: Vec<&str> = others.iter().map(String::as_str).chain(["mnt-2"]).collect();
    let mut links = network::cut_links(&leader, &majority, Direction::Both);
    links.extend(network::cut_links("mnt-1", &majority, Direction::Both));

    let stop = AtomicBool::new(false);
    let path = minority_mount.join("f");
    let (stale, started_at) = mpsc::channel();
    thread::scope(|scope| -> Result<()> {
        let reader = scope.spawn(|| record_stale_reads(&path, &stop, &stale));
        let first = started_at
            .recv_timeout(wait::TIMEOUT)
            .context("nothing was read before the cut");
        cluster.network()?.cut(&links)?;
        let written = write_with_retries(&majority_mount.join("f"), b"new");
        let acknowledged_at = Instant::now();
        let rejected = written.and_then(|()| ensure_unavailable(&minority_mount));
        stop.store(true, Ordering::Relaxed);
        reader.join().expect("the reader does not panic");
        first?;
        rejected?;
        ensure!(
            started_at
                .try_iter()
                .all(|started_at| started_at < acknowledged_at),
            "the old content was read after the new one was acknowledged"
        );
        Ok(())
    })?;
    ensure!(fs::read(majority_mount.join("f"))? == b"new");

    cluster.network()?.heal()?;
    wait::until("the mount works again", || {
        fs::read(minority_mount.join("f")).is_ok_and(|bytes| bytes == b"new")
    })?;
    wait::until("the minority mount can write", || {
        files::write(&minority_mount.join("g"), b"g").is_ok()
    })?;
    ensure!(fs::read(majority_mount.join("g"))? == b"g");
    cluster.wait_alive(3)?;
    cluster.finish([minority_mount, majority_mount])
}

/// The mount that reaches only the isolated node must fail reads and writes in bounded time.
fn ensure_unavailable(minority_mount: &Mount) -> Result<()> {
    let started_at = Instant::now();
    let errors = [
        ("read", fs::read(minority_mount.join("f")).map(drop)),
        (
            "lookup of a missing name",
            fs::metadata(minority_mount.join("unknown")).map(drop),
        ),
        (
            "list",
            fs::read_dir(minority_mount.path())
                .and_then(|dir| dir.collect::<std::io::Result<Vec<_>>>())
                .map(drop),
        ),
        ("write", files::write(&minority_mount.join("h"), b"h")),
        ("mkdir", fs::create_dir(minority_mount.join("d"))),
        ("remove", fs::remove_file(minority_mount.join("f"))),
        (
            "rename",
            fs::rename(minority_mount.join("f"), minority_mount.join("e")),
        ),
    ];
    for (what, result) in errors {
        let error = result.err().with_context(|| format!("{what}: no error"))?;
        ensure!(error.raw_os_error() == Some(libc::EIO), "{what}: {error}");
    }
    ensure!(
        started_at.elapsed() < 7 * 4 * Duration::from_secs(6),
        "{:?}",
        started_at.elapsed()
    );
    Ok(())
}

#[test]
fn leader_behind_one_way_partition_is_replaced() -> Result<()> {
    for direction in [Direction::Inward, Direction::Outward] {
        let PartitionedCluster {
            mut cluster,
            minority_mount,
            majority_mount,
            leader,
        } = start_two_sided_cluster()?;
        let all_hosts = [
            "meta-1",
            "meta-2",
            "meta-3",
            "mnt-1",
            "mnt-2",
            "storage-1",
            "storage-2",
            "storage-3",
        ];
        cluster
            .network()?
            .cut(&network::cut_links(&leader, &all_hosts, direction))?;
        write_with_retries(&majority_mount.join("f"), b"new")
            .with_context(|| format!("{direction:?}"))?;
        wait::until("the minority mount sees the write", || {
            fs::read(minority_mount.join("f")).is_ok_and(|bytes| bytes == b"new")
        })?;
        cluster.network()?.heal()?;
        cluster.wait_alive(3)?;
        ensure!(
            fs::read(minority_mount.join("f"))? == b"new"
                && fs::read(majority_mount.join("f"))? == b"new"
        );
        cluster.finish([minority_mount, majority_mount])?;
    }
    Ok(())
}
