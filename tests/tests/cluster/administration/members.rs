//! Membership of the metadata nodes: adding, removing, replacing, leader transfer, loss and
//! restore.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Cluster, Mount, bins, cluster, files, wait};
use serde_json::{Value, json};

/// Size of a small file, which has one chunk.
const SMALL_FILE_BYTES: usize = 10_000;

fn ensure_mode(path: &Path, expected: u32) -> Result<()> {
    let mode = fs::metadata(path)?.permissions().mode() & 0o777;
    ensure!(mode == expected, "{} has mode {mode:o}", path.display());
    Ok(())
}

/// Writes files one after the other and reads earlier ones back until stopped. A failed write is
/// retried under the same name. Returns the number of acknowledged files.
fn write_and_read(mount: &Mount, stop: &AtomicBool) -> Result<u64> {
    let mut next = 0;
    while !stop.load(Ordering::Relaxed) {
        files::write(
            &mount.join(format!("f{next}")),
            &files::noise(next, SMALL_FILE_BYTES),
        )
        .with_context(|| format!("f{next}"))?;
        let earlier = next / 2;
        let actual =
            fs::read(mount.join(format!("f{earlier}"))).with_context(|| format!("f{earlier}"))?;
        ensure!(
            actual == files::noise(earlier, SMALL_FILE_BYTES),
            "f{earlier} has other bytes"
        );
        next += 1;
    }
    Ok(next)
}

fn check_files(mount: &Mount, count: u64) -> Result<()> {
    for i in 0..count {
        let actual = fs::read(mount.join(format!("f{i}")))
            .with_context(|| format!("f{i} was acknowledged"))?;
        ensure!(
            actual == files::noise(i, SMALL_FILE_BYTES),
            "f{i} has other bytes"
        );
    }
    Ok(())
}

/// Names of the voters according to the leader.
fn voters(cluster: &Cluster) -> Result<Vec<String>> {
    wait::until_some("a leader names the voters", || {
        let statuses = cluster.dfsctl_ok(&["meta", "status", "--json"]).ok()?;
        let statuses: Value = serde_json::from_str(&statuses).ok()?;
        let leader = statuses
            .as_array()?
            .iter()
            .find(|node| node["role"] == "leader")?;
        let voters = leader["members"]
            .as_array()?
            .iter()
            .filter(|member| member["voter"] == true);
        Some(
            voters
                .filter_map(|member| member["name"].as_str().map(str::to_owned))
                .collect(),
        )
    })
}

/// Waits until the process of a removed node has ended with an error, and checks that it does not
/// start again.
fn assert_removed(cluster: &mut Cluster, name: &str) -> Result<()> {
    let ended = cluster.node(name).wait_exit()?;
    ensure!(!ended.success(), "{name} logs why it exited");
    let log = fs::read_to_string(cluster.log(name))?;
    ensure!(log.contains("was removed from its cluster"), "{log}");
    cluster.start(name)?;
    let ended = cluster.node(name).wait_exit()?;
    ensure!(!ended.success(), "{name} must not rejoin");
    Ok(())
}

#[test]
fn every_member_is_replaced_while_a_mount_works() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--session-lease", "10s")
        .faults()
        .start()?;
    let mount = cluster.mount()?;
    let stop = AtomicBool::new(false);
    let written = thread::scope(|scope| -> Result<u64> {
        let writer = scope.spawn(|| write_and_read(&mount, &stop));
        let replaced = (|| {
            // A dead node is replaced in one step.
            cluster.kill("meta-1")?;
            let address = cluster.join_meta(4)?;
            cluster.forget_meta(1);
            cluster.dfsctl_ok(&["meta", "replace", "meta-1", "meta-4", &address])?;
            cluster.use_meta(&address);
            // Live nodes are replaced by adding and removing. A leader that is removed transfers
            // its leadership.
            for (new, old) in [(5, 2), (6, 3)] {
                let address = cluster.join_meta(new)?;
                cluster.dfsctl_ok(&["meta", "add", &format!("meta-{new}"), &address])?;
                cluster.use_meta(&address);
                cluster.dfsctl_ok(&["meta", "remove", &format!("meta-{old}")])?;
                cluster.forget_meta(old);
                assert_removed(&mut cluster, &format!("meta-{old}"))?;
            }
            ensure!(voters(&cluster)? == ["meta-4", "meta-5", "meta-6"]);
            // This node was started with the addresses of the first three metadata nodes only, and
            // none of them is left.
            cluster.stop("storage-1")?;
            cluster.start("storage-1")?;
            cluster.wait_alive(3)?;
            // The members must find each other from their stored state. The command line of meta-4
            // names three nodes that no longer exist.
            for name in ["meta-4", "meta-5", "meta-6"] {
                cluster.node(name).kill()?;
            }
            for name in ["meta-4", "meta-5", "meta-6"] {
                cluster.start(name)?;
            }
            cluster.wait_alive(3)
        })();
        stop.store(true, Ordering::Relaxed);
        let written = writer.join().expect("the writer does not panic");
        replaced?;
        written
    })?;
    ensure!(written > 3, "{written} files");
    check_files(&mount, written)?;
    cluster.finish([mount])
}

/// Storage nodes and mounts know only the first three metadata nodes. They learn of the others with
/// their next heartbeat or lease renewal.
#[test]
fn clients_find_fully_replaced_membership() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--session-lease", "12s")
        .faults()
        .start()?;
    let mount = cluster.mount()?;
    let mut addresses = Vec::new();
    for new in 4..=6 {
        addresses.push(cluster.join_meta(new)?);
    }
    for (old, address) in (1..=3).zip(&addresses) {
        cluster.dfsctl_ok(&[
            "meta",
            "replace",
            &format!("meta-{old}"),
            &format!("meta-{}", old + 3),
            address,
        ])?;
        cluster.use_meta(address);
        cluster.forget_meta(old);
    }
    let replaced = Instant::now();
    wait::until(
        "the new members receive heartbeats from every storage node",
        || {
            let last_seen_ms = |node: &Value| node["last_seen_ms"].as_u64().unwrap_or(u64::MAX);
            let status = cluster.status().unwrap_or_default();
            let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
            let elapsed_ms = u64::try_from(replaced.elapsed().as_millis()).unwrap_or(u64::MAX);
            nodes.len() == 3
                && nodes
                    .iter()
                    .all(|node| last_seen_ms(node) + 1000 < elapsed_ms)
        },
    )?;
    for old in 1..=3 {
        assert_removed(&mut cluster, &format!("meta-{old}"))?;
    }
    fs::write(mount.join("after"), b"found")?;
    ensure!(fs::read(mount.join("after"))? == b"found");
    cluster.finish([mount])
}

#[test]
fn changes_that_lose_quorum_are_rejected() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).storages(0).faults().start()?;
    let leader = cluster.leader()?;
    let rejected = |cluster: &Cluster, args: &[&str], reason: &str| -> Result<()> {
        let output = cluster.dfsctl(&[&["meta"], args].concat())?;
        ensure!(
            output.code != 0 && output.stderr.contains(reason),
            "{args:?}: {output:?}"
        );
        Ok(())
    };
    let unused_address = cluster.meta_address(9);
    rejected(&cluster, &["add", "meta-9", &unused_address], "--join")?;
    rejected(
        &cluster,
        &["remove", "meta-9"],
        "members are meta-1, meta-2, meta-3",
    )?;
    rejected(
        &cluster,
        &["add", "meta-9", &cluster.meta_address(1)],
        "is the address of",
    )?;
    rejected(
        &cluster,
        &["add", "meta-2", &cluster.meta_address(2)],
        "is already a member",
    )?;
    let others: Vec<String> = (1..=3)
        .map(|i| format!("meta-{i}"))
        .filter(|name| *name != leader)
        .collect();
    cluster.kill(&others[0])?;
    // Immediately after the kill, when the death of the node has not been detected yet.
    rejected(
        &cluster,
        &["remove", &others[1]],
        &format!("bring {} back first", others[0]),
    )?;
    ensure!(voters(&cluster)?.len() == 3, "nothing was changed");
    let removed: Value =
        serde_json::from_str(&cluster.dfsctl_ok(&["meta", "remove", &others[0], "--json"])?)?;
    let left = voters(&cluster)?;
    ensure!(
        left.len() == 2 && removed == json!({ "removed": others[0], "voters": left }),
        "{removed} {left:?}"
    );
    // The node was removed while it was down, and must notice this itself.
    cluster.start(&others[0])?;
    assert_removed(&mut cluster, &others[0])?;
    cluster.finish([])
}

#[test]
fn interrupted_change_completes_or_rolls_back() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mount = cluster.mount()?;
    files::write(&mount.join("before"), b"x")?;
    let address = cluster.join_meta(4)?;
    wait::until("meta-4 waits to be added", || {
        fs::read_to_string(cluster.log("meta-4"))
            .is_ok_and(|log| log.contains("dfsctl meta add meta-4"))
    })?;
    // The new node is frozen midway, so that it is a learner that receives nothing. Then the leader
    // dies.
    let leader = cluster.leader()?;
    let addresses = cluster.meta_addresses();
    let admin = cluster.credentials_option("admin");
    let add = thread::scope(|scope| -> Result<cluster::Output> {
        let adding = scope.spawn(|| {
            cluster::dfsctl(&[
                "--meta", &addresses, &admin, "meta", "add", "meta-4", &address, "--json",
            ])
        });
        cluster.node("meta-4").signal(libc::SIGSTOP)?;
        wait::until("meta-4 is a learner or a voter", || {
            let statuses =
                cluster::dfsctl(&["--meta", &addresses, &admin, "meta", "status", "--json"]);
            statuses.is_ok_and(|output| output.stdout.contains("\"meta-4\""))
                || adding.is_finished()
        })?;
        cluster.node(&leader).kill()?;
        adding.join().expect("does not panic")
    })?;
    cluster.node("meta-4").signal(libc::SIGCONT)?;
    println!("add was told: {add:?}");
    cluster.start(&leader)?;
    cluster.wait_alive(3)?;
    // Repeating the command continues from any intermediate state.
    wait::until("the node is a voter", || {
        let again = cluster.dfsctl(&["meta", "add", "meta-4", &address]);
        again.is_ok_and(|output| output.code == 0 || output.stderr.contains("is already a member"))
    })?;
    cluster.use_meta(&address);
    ensure!(voters(&cluster)?.len() == 4);
    cluster.dfsctl_ok(&["meta", "remove", "meta-4"])?;
    cluster.forget_meta(4);
    assert_removed(&mut cluster, "meta-4")?;
    files::write(&mount.join("after"), b"y")?;
    cluster.finish([mount])
}

#[test]
fn leader_transfer_needs_no_election_timeout() -> Result<()> {
    // The election timeout is 8 to 10 seconds here, so a shorter pause proves that the leadership
    // was transferred.
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--raft-heartbeat", "1s")
        .meta_flag("--election-timeout-max", "10s")
        .start()?;
    let mount = cluster.mount()?;
    files::write(&mount.join("a"), b"a")?;
    for to in ["meta-2", "meta-3", "meta-1"] {
        let response: Value = serde_json::from_str(&cluster.dfsctl_ok(&[
            "meta",
            "transfer-leader",
            to,
            "--json",
        ])?)?;
        println!("{response}");
        ensure!(
            response["leader"] == to
                && response["pause_us"].as_u64().context("a pause")? < 4_000_000,
            "{response}"
        );
        ensure!(cluster.leader()? == to);
        files::write(&mount.join(format!("to-{to}")), b"x")?;
    }
    // A rolling restart: each leader in turn is stopped with SIGTERM.
    for _ in 0..3 {
        let leader = cluster.leader()?;
        let started_at = Instant::now();
        cluster.stop(&leader)?;
        files::write(
            &mount.join(format!(
                "without-{leader}-{}",
                started_at.elapsed().as_nanos()
            )),
            b"x",
        )?;
        println!(
            "{leader} stopped and a file written after {:?}",
            started_at.elapsed()
        );
        cluster.start(&leader)?;
        cluster.wait_alive(3)?;
    }
    cluster.finish([mount])
}

#[test]
fn leader_with_hung_disk_is_replaced_and_rejoins() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().build()?;
    for i in 1..=3 {
        cluster.small_disk(&format!("meta-{i}"), 64 << 20)?;
    }
    cluster.start_all()?;
    cluster.wait_alive(3)?;
    let mount = cluster.mount()?;
    files::write(&mount.join("before"), b"before")?;
    let leader = cluster.leader()?;
    let frozen = cluster.disk(&leader)?.freeze()?;
    // The followers commit this without the leader's disk.
    files::write(&mount.join("meanwhile"), b"meanwhile")?;
    wait::until("another node leads", || {
        cluster.leader().is_ok_and(|now| now != leader)
    })?;
    files::write(&mount.join("replaced"), b"replaced")?;
    drop(frozen);
    wait::until("the old leader rejoins as a voter", || {
        voters(&cluster).is_ok_and(|voters| voters.len() == 3)
    })?;
    ensure!(files::names(mount.path())? == ["before", "meanwhile", "replaced"]);
    cluster.finish([mount])
}

#[test]
fn paused_leader_causes_no_client_errors() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mount = cluster.mount()?;
    let leader = cluster.leader()?;
    let paused = cluster.meta_address(leader.trim_start_matches("meta-").parse()?);
    let stop = AtomicBool::new(false);
    let written = thread::scope(|scope| -> Result<u64> {
        let writer = scope.spawn(|| write_and_read(&mount, &stop));
        let paused = (|| {
            wait::until("files are written", || mount.join("f5").exists())?;
            cluster.node(&leader).signal(libc::SIGSTOP)?;
            let started_at = Instant::now();
            // Query the other nodes, because a client that begins with the paused node would first
            // have to search for the leader.
            let others: Vec<_> = (1..=3)
                .map(|i| cluster.meta_address(i))
                .filter(|address| *address != paused)
                .collect();
            let admin = cluster.credentials_option("admin");
            let next = wait::until_some("a new leader is elected", || {
                let status =
                    cluster::dfsctl(&["--meta", &others.join(","), &admin, "status", "--json"])
                        .ok()?;
                let status: Value = serde_json::from_str(&status.stdout).ok()?;
                status["meta"]["leader"]
                    .as_str()
                    .filter(|now| !now.is_empty() && *now != leader)
                    .map(str::to_owned)
            })?;
            println!(
                "{next} leads {:?} after {leader} was paused",
                started_at.elapsed()
            );
            wait::until("writes continue without the old leader", || {
                started_at.elapsed() > Duration::from_secs(10) && mount.join("f20").exists()
            })?;
            cluster.node(&leader).signal(libc::SIGCONT)?;
            wait::until("the old leader rejoins as a voter", || {
                voters(&cluster).is_ok_and(|voters| voters.len() == 3)
            })
        })();
        stop.store(true, Ordering::Relaxed);
        let written = writer.join().expect("the writer does not panic");
        paused?;
        written
    })?;
    check_files(&mount, written)?;
    cluster.finish([mount])
}

#[test]
fn partitioned_leader_serves_neither_reads_nor_writes() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mut mount = cluster.mount_with("timeout=4s")?;
    files::write(&mount.join("f"), b"x")?;
    let leader = cluster.leader()?;
    let others: Vec<String> = (1..=3)
        .map(|i| format!("meta-{i}"))
        .filter(|name| *name != leader)
        .collect();
    for name in &others {
        cluster.node(name).signal(libc::SIGSTOP)?;
    }
    let address = cluster.meta_address(leader.trim_start_matches("meta-").parse()?);
    let admin = cluster.credentials_option("admin");
    wait::until("the lease has ended", || {
        let listed = cluster::dfsctl(&["--meta", &address, &admin, "--deadline", "1s", "ls", "/"]);
        listed.is_ok_and(|output| output.code == 6)
    })?;
    ensure!(
        files::errno(fs::metadata(mount.join("unknown"))) == libc::EIO,
        "a read must fail"
    );
    ensure!(
        files::errno(files::write(&mount.join("g"), b"y")) == libc::EIO,
        "a write must fail"
    );
    for name in &others {
        cluster.node(name).signal(libc::SIGCONT)?;
    }
    wait::until("the mount works again", || {
        files::write(&mount.join("h"), b"z").is_ok()
    })?;
    mount.remount()?;
    ensure!(fs::read(mount.join("f"))? == b"x");
    cluster.finish([mount])
}

#[test]
fn metadata_survives_full_kill_and_one_wiped_node() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mount = cluster.mount()?;
    let mut count = 0;
    for round in 0..2 {
        for _ in 0..10 {
            files::write(
                &mount.join(format!("f{count}")),
                &files::noise(count, SMALL_FILE_BYTES),
            )?;
            count += 1;
        }
        for i in 1..=3 {
            cluster.kill(&format!("meta-{i}"))?;
        }
        for i in 1..=3 {
            cluster.start(&format!("meta-{i}"))?;
        }
        cluster.wait_alive(3)?;
        check_files(&mount, count).with_context(|| format!("round {round}"))?;
    }
    let leader = cluster.leader()?;
    let wiped = if leader == "meta-3" {
        "meta-2"
    } else {
        "meta-3"
    };
    cluster.kill(wiped)?;
    fs::remove_dir_all(cluster.data_dir(wiped))?;
    cluster.start_joining(wiped)?;
    // Without the old leader, the majority includes the wiped node, so that node must have all
    // entries.
    cluster.kill(&leader)?;
    cluster.wait_alive(3)?;
    check_files(&mount, count)?;
    cluster.start_all()?;
    cluster.finish([mount])
}

/// All files below `root` with their content.
fn tree(root: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(root)? {
        let path = entry?.path();
        found.insert(
            path.file_name()
                .context("a name")?
                .to_string_lossy()
                .into_owned(),
            fs::read(&path)?,
        );
    }
    Ok(found)
}

/// Runs `dfs-meta` to completion.
fn dfs_meta(args: &[&str]) -> Result<cluster::Output> {
    cluster::run(&bins::path("dfs-meta")?, args)
}

/// Checks that a requested snapshot exists.
fn check_manual_snapshot(cluster: &Cluster) -> Result<()> {
    let written: Value =
        serde_json::from_str(&cluster.dfsctl_ok(&["meta", "snapshot", "--json"])?)?;
    let applied_index = written["applied_index"].as_u64().context("an index")?;
    let nodes: Vec<Value> =
        serde_json::from_str(&cluster.dfsctl_ok(&["meta", "status", "--json"])?)?;
    ensure!(
        applied_index > 0
            && nodes
                .iter()
                .any(|node| node["snapshot_index"] == applied_index),
        "{written} {nodes:?}"
    );
    Ok(())
}

#[test]
fn a_backup_is_restored_into_new_metadata_nodes() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--gc-grace", "1s")
        .faults()
        .start()?;
    let mut mount = cluster.mount()?;
    fs::create_dir(mount.join("d"))?;
    for i in 0..20 {
        files::write(
            &mount.join(format!("d/old{i}")),
            &files::noise(i, SMALL_FILE_BYTES * 7),
        )?;
    }
    let before = tree(&mount.join("d"))?;
    let backup = cluster.scratch()?.join("meta.backup").display().to_string();
    println!("{}", cluster.dfsctl_ok(&["meta", "backup", &backup])?);
    ensure_mode(Path::new(&backup), 0o600)?;
    for name in ["meta-1", "storage-1"] {
        ensure_mode(&cluster.data_dir(name), 0o700)?;
    }
    let response: Value = serde_json::from_str(
        &cluster::dfsctl(&["meta", "backup", "--verify", &backup, "--json"])?.stdout,
    )?;
    ensure!(
        response["backup"]["inodes"].as_u64() >= Some(22),
        "{response}"
    );
    for i in 0..10 {
        files::write(
            &mount.join(format!("d/new{i}")),
            &files::noise(100 + i, SMALL_FILE_BYTES),
        )?;
    }
    cluster.wait_healthy()?;
    check_manual_snapshot(&cluster)?;
    let chunks = cluster.count_replicas()?;
    mount.kill()?;
    for i in 1..=3 {
        cluster.kill(&format!("meta-{i}"))?;
    }
    // One of the old nodes survives with its data.
    let saved_data_dir = cluster.scratch()?.join("kept");
    fs::rename(cluster.data_dir("meta-2"), &saved_data_dir)?;
    fs::remove_dir_all(cluster.data_dir("meta-1"))?;
    fs::remove_dir_all(cluster.data_dir("meta-3"))?;

    let damaged = cluster.scratch()?.join("damaged").display().to_string();
    let mut bytes = fs::read(&backup)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&damaged, bytes)?;
    let data = cluster.data_dir("meta-1").display().to_string();
    let address = cluster.meta_address(1);
    // The restore replaces the lost credentials with new ones from the backup's authority.
    fs::remove_file(cluster.credentials_file("meta-1"))?;
    let credentials = cluster.credentials_option("meta-1");
    let restore = |from: &str| {
        dfs_meta(&[
            "restore",
            "--from",
            from,
            "--data-dir",
            &data,
            "--advertise",
            &address,
            &credentials,
        ])
    };
    let output = restore(&damaged)?;
    ensure!(
        output.code != 0 && output.stderr.contains("damaged"),
        "{output:?}"
    );
    ensure!(
        !Path::new(&data).exists(),
        "a corrupt backup must not create a data directory"
    );
    let from = [
        "--from",
        &backup,
        "--data-dir",
        &data,
        "--advertise",
        &address,
        &credentials,
        "--json",
    ];
    let output = cluster::dfsctl(&[&["meta", "restore"], &from[..]].concat())?;
    ensure!(output.code == 0, "{output:?}");
    ensure_mode(Path::new(&data), 0o700)?;
    let restored: Value = serde_json::from_str(&output.stdout)?;
    ensure!(
        restored["data_dir"] == data && restored["backup"] == response["backup"],
        "{restored} {response}"
    );
    let output = restore(&backup)?;
    ensure!(
        output.code != 0 && output.stderr.contains("already holds data"),
        "{output:?}"
    );

    cluster.start("meta-1")?;
    cluster.forget_meta(2);
    cluster.forget_meta(3);
    cluster.wait_alive(3)?;
    mount.start_again()?;
    ensure!(
        tree(&mount.join("d"))? == before,
        "the tree is as of the backup"
    );
    let status = cluster.dfsctl_ok(&["meta", "status"])?;
    ensure!(status.contains("restored from a backup"), "{status}");
    cluster.wait_healthy()?;
    ensure!(
        cluster.count_replicas()? == chunks,
        "chunks written after the backup are kept"
    );

    // The surviving old node must not be able to join again.
    fs::rename(&saved_data_dir, cluster.data_dir("meta-2"))?;
    cluster.start("meta-2")?;
    let ended = cluster.node("meta-2").wait_exit()?;
    let log = fs::read_to_string(cluster.log("meta-2"))?;
    ensure!(
        !ended.success() && log.contains("restored or rescued"),
        "{log}"
    );

    files::write(&mount.join("d/later"), b"later")?;
    let rejected = cluster.dfsctl(&["meta", "restore-finish"])?;
    ensure!(
        rejected.code == 2 && rejected.stderr.contains("--yes"),
        "{rejected:?}"
    );
    cluster.dfsctl_ok(&["meta", "restore-finish", "--yes"])?;
    ensure!(
        !cluster
            .dfsctl_ok(&["meta", "status"])?
            .contains("restored from a backup")
    );
    cluster.finish([mount])
}
