//! Restarts, snapshots, and nodes that lost their disks.

use std::{collections::BTreeSet, fs, os::unix::fs::FileExt as _};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, Mount, files, wait};
use rustix::fs::{XattrFlags, setxattr};

fn fill(mount: &Mount, round: usize, count: usize) -> Result<()> {
    for i in 0..count {
        let dir = mount.join(format!("r{round}-{i}"));
        fs::create_dir(&dir)?;
        if i % 10 == 0 {
            files::write(&dir.join("f"), format!("{round} {i}").as_bytes())?;
        }
    }
    Ok(())
}

fn check(mount: &Mount, rounds: usize, count: usize) -> Result<()> {
    let listed: BTreeSet<_> = files::names(mount.path())?.into_iter().collect();
    ensure!(
        listed.len() == rounds * count,
        "{} entries instead of {}",
        listed.len(),
        rounds * count
    );
    for round in 0..rounds {
        for i in (0..count).step_by(10) {
            let text = fs::read_to_string(mount.join(format!("r{round}-{i}/f")))?;
            ensure!(text == format!("{round} {i}"), "{text}");
        }
    }
    Ok(())
}

#[test]
fn restart_recovers_from_snapshot_and_log() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--snapshot-threshold", "100")
        .start()?;
    let mut mount = cluster.mount()?;
    for round in 0..3 {
        fill(&mount, round, 150)?;
        mount.stop()?;
        cluster.stop("meta-1")?;
        cluster.start_all()?;
        mount.start_again()?;
        check(&mount, round + 1, 150)?;
    }
    cluster.finish([mount])
}

#[test]
fn mount_survives_rolling_metadata_restart() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--snapshot-threshold", "100")
        .faults()
        .start()?;
    let mount = cluster.mount()?;
    for (round, name) in ["meta-1", "meta-2", "meta-3"].into_iter().enumerate() {
        fill(&mount, round, 100)?;
        cluster.stop(name)?;
        wait::until("a leader is elected", || cluster.leader().is_ok())?;
        files::write(
            &mount.join(format!("r{round}-0/f")),
            format!("{round} 0").as_bytes(),
        )?;
        cluster.start(name)?;
        wait_followers_caught_up(&cluster)?;
    }
    check(&mount, 3, 100)?;
    cluster.finish([mount])
}

/// Waits until every metadata node has the leader's log.
fn wait_followers_caught_up(cluster: &Cluster) -> Result<()> {
    wait::until("all metadata nodes follow", || {
        cluster.status().is_ok_and(|status| {
            let members = status["meta"]["members"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            !members.is_empty()
                && members
                    .iter()
                    .all(|member| member["reachable"] == true && member["lag"] == 0)
        })
    })
}

#[test]
fn a_wiped_metadata_node_rejoins_and_can_lead() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--snapshot-threshold", "100")
        .faults()
        .start()?;
    let mut mount = cluster.mount()?;
    fill(&mount, 0, 120)?;
    let wiped = if cluster.leader()? == "meta-3" {
        "meta-2"
    } else {
        "meta-3"
    };
    cluster.kill(wiped)?;
    fs::remove_dir_all(cluster.data_dir(wiped))?;
    fill(&mount, 1, 120)?;
    cluster.start(wiped)?;
    wait_followers_caught_up(&cluster)?;
    // Now one of the others may die. The wiped node counts towards the majority, with everything
    // that it received.
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    files::write(&mount.join("r1-0/f"), b"1 0")?;
    mount.remount()?;
    check(&mount, 2, 120)?;
    cluster.start(&leader)?;
    wait_followers_caught_up(&cluster)?;
    cluster.finish([mount])
}

#[test]
fn corrupt_store_is_refilled_from_a_peer() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--snapshot-threshold", "100")
        .meta_flag("--log-retain-entries", "10")
        .faults()
        .expect_log("corrupt")
        .start()?;
    let mut mount = cluster.mount()?;
    fill(&mount, 0, 250)?;
    wait_followers_caught_up(&cluster)?;
    let damaged = if cluster.leader()? == "meta-3" {
        "meta-2"
    } else {
        "meta-3"
    };
    cluster.stop(damaged)?;
    let store = cluster.data_dir(damaged).join("store");
    let garbage = files::noise(1, 1 << 20);
    fs::write(store.join("state.redb"), &garbage)?;
    fill(&mount, 1, 250)?;

    for point in ["store-quarantined", "store-created", "snapshot-received"] {
        let node = cluster.node(damaged);
        node.arm(point)?;
        node.await_crash(point)?;
    }
    cluster.start(damaged)?;
    wait::until("the store is refilled", || {
        fs::read_to_string(cluster.log(damaged))
            .is_ok_and(|log| log.contains("refilled the metadata store"))
    })?;
    wait_followers_caught_up(&cluster)?;
    ensure!(fs::read(store.join("state.damaged"))? == garbage);

    wait::until("the refilled node leads", || {
        cluster
            .dfsctl(&["meta", "transfer-leader", damaged])
            .is_ok_and(|output| output.code == 0)
    })?;
    mount.remount()?;
    check(&mount, 2, 250)?;
    cluster.finish([mount])
}

#[test]
fn damaged_old_log_entry_is_replaced_by_a_snapshot() -> Result<()> {
    const MARKER: &str = "the-damaged-entry";
    const SURVIVORS: [&str; 2] = ["meta-1", "meta-2"];
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mut mount = cluster.mount()?;
    wait_followers_caught_up(&cluster)?;
    cluster.stop("meta-3")?;
    fs::create_dir(mount.join(MARKER))?;
    fs::remove_dir(mount.join(MARKER))?;
    // The leader first probes the middle of its log, which must be after the damage.
    fill(&mount, 0, 100)?;
    // A restart empties the cache of recent entries.
    for name in SURVIVORS {
        cluster.stop(name)?;
    }
    for name in SURVIVORS {
        cluster.start(name)?;
    }
    cluster.leader()?;
    for name in SURVIVORS {
        let path = cluster.data_dir(name).join("raft/journal-0000000001");
        let offset = fs::read(&path)?
            .windows(MARKER.len())
            .position(|bytes| bytes == MARKER.as_bytes())
            .context("the entry is not in the log")?;
        let file = fs::File::options().write(true).open(&path)?;
        file.write_all_at(b"!", offset as u64)?;
    }

    cluster.start("meta-3")?;
    wait_followers_caught_up(&cluster)?;
    let has_logged = |cluster: &Cluster, name: &str, text: &str| {
        fs::read_to_string(cluster.log(name)).is_ok_and(|log| {
            log.lines()
                .any(|line| line.contains(text) && line.contains("journal-0000000001"))
        })
    };
    let healed = SURVIVORS
        .into_iter()
        .find(|name| has_logged(&cluster, name, "cannot read an old log entry"))
        .context("no warning names the file")?;

    // The damaged bytes are still on disk at the next start. The first repair is interrupted.
    cluster.arm(healed, "log-renamed")?;
    cluster.await_crash(healed, "log-renamed")?;
    wait::until("the log is repaired", || {
        has_logged(&cluster, healed, "repaired a damaged log")
    })?;
    wait_followers_caught_up(&cluster)?;
    mount.remount()?;
    check(&mount, 1, 100)?;
    cluster.finish([mount])
}

#[test]
fn the_log_on_disk_stays_bounded() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--snapshot-threshold", "100")
        .meta_flag("--log-retain-entries", "10")
        .meta_flag("--log-file-size", "64K")
        .start()?;
    let mount = cluster.mount()?;
    // Each entry has 4 KiB, and little more than 110 of them must be kept.
    for i in 0..400 {
        let value = files::noise(i, 4096);
        setxattr(mount.path(), "user.a", &value, XattrFlags::empty())?;
    }
    let log = cluster.data_dir("meta-1").join("raft");
    wait::until("half of the log is purged", || {
        let size = files::sh("du -sk \"$1\" | cut -f1", &[&log]);
        size.is_ok_and(|kib| kib.trim().parse().is_ok_and(|kib: u64| kib < 800))
    })?;
    cluster.finish([mount])
}

#[test]
fn storage_node_rejoins_after_downtime() -> Result<()> {
    let mut cluster = Cluster::builder().storages(4).faults().start()?;
    let mount = cluster.mount()?;
    for i in 0..30 {
        files::write(&mount.join(format!("f{i}")), &files::noise(i, 10_000))?;
    }
    cluster.stop("storage-4")?;
    for i in 30..60 {
        files::write(&mount.join(format!("f{i}")), &files::noise(i, 10_000))?;
    }
    cluster.start("storage-4")?;
    cluster.wait_alive(4)?;
    for i in 0..60 {
        ensure!(
            fs::read(mount.join(format!("f{i}")))? == files::noise(i, 10_000),
            "f{i}"
        );
    }
    cluster.wait_healthy()?;
    cluster.finish([mount])
}
