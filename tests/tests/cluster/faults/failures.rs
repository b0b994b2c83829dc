//! Servers die while applications use the cluster. No application sees an error, and nothing
//! acknowledged is lost.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster, Mount,
    files::{self, CHUNK},
    wait,
};
use serde_json::Value;

/// Far above the timeouts of the mounts in these tests, but below the default timeout.
const FAILURE_TIME_MAX: Duration = Duration::from_secs(50);

/// Creates a tree of many small and some large files. Copying it takes several seconds, so that a
/// kill hits the copy.
fn make_tree(dir: &Path) -> Result<()> {
    for d in 0..10 {
        let sub = dir.join(format!("d{d}"));
        fs::create_dir_all(&sub)?;
        for f in 0..80 {
            fs::write(sub.join(format!("f{f}")), files::noise(d * 1000 + f, 5000))?;
        }
        fs::write(sub.join("large"), files::noise(d + 77, CHUNK + 999))?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> Result<Child> {
    Command::new("cp")
        .arg("-a")
        .arg(from)
        .arg(to)
        .spawn()
        .context("cp")
}

/// Waits until the copy is in progress, but far from finished.
fn wait_copy_in_progress(copy: &mut Child, to: &Path) -> Result<()> {
    wait::until("the copy is under way", || to.join("d2/f5").exists())?;
    ensure!(
        copy.try_wait()?.is_none(),
        "the copy was over before the kill"
    );
    Ok(())
}

/// Reads all files of a tree repeatedly until stopped, and compares each with its original.
/// Counts the complete passes in `rounds`.
fn read_loop(source: &Path, copy: &Path, stop: &AtomicBool, rounds: &AtomicU32) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        for d in 0..10 {
            for name in ["f1", "f33", "large"] {
                let expected = source.join(format!("d{d}/{name}"));
                let actual = copy.join(format!("d{d}/{name}"));
                ensure!(
                    fs::read(&expected)?
                        == fs::read(&actual).with_context(|| actual.display().to_string())?,
                    "{actual:?}"
                );
            }
        }
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// A fault to inject.
type Fault<'a> = &'a mut dyn FnMut(&mut Cluster) -> Result<()>;

/// Injects one fault during `cp -a` and another while files are read through a mount with cold
/// caches.
fn copy_and_read_with_faults(
    cluster: &mut Cluster,
    mount: &mut Mount,
    faults: [Fault<'_>; 2],
) -> Result<()> {
    let source: PathBuf = cluster.scratch()?.join("tree");
    make_tree(&source)?;
    let target = mount.join("tree");
    let [during_copy, during_reads] = faults;

    let mut cp = copy(&source, &target)?;
    wait_copy_in_progress(&mut cp, &target)?;
    during_copy(cluster)?;
    ensure!(cp.wait()?.success(), "cp -a reports an error");
    files::same_tree(&source, &target)?;
    mount.remount()?;

    let stop = AtomicBool::new(false);
    let rounds = AtomicU32::new(0);
    thread::scope(|scope| -> Result<()> {
        let reader = scope.spawn(|| read_loop(&source, &target, &stop, &rounds));
        let outcome = during_reads(cluster);
        // The second of these rounds begins after the fault.
        let goal = rounds.load(Ordering::Relaxed) + 2;
        let continued = wait::until("the reader completes two more rounds", || {
            rounds.load(Ordering::Relaxed) >= goal || reader.is_finished()
        });
        stop.store(true, Ordering::Relaxed);
        reader.join().expect("reader does not panic")?;
        outcome.and(continued)
    })?;
    files::same_tree(&source, &target)
}

#[test]
fn the_metadata_leader_dies_during_copy_and_reads() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mut mount = cluster.mount()?;
    let mut kill_leader = |cluster: &mut Cluster| -> Result<()> {
        let leader = cluster.leader()?;
        cluster.kill(&leader)?;
        wait::until("a new leader is elected", || {
            cluster.leader().is_ok_and(|new| new != leader)
        })?;
        cluster.start(&leader)
    };
    let mut kill_leader_again = kill_leader;
    copy_and_read_with_faults(
        &mut cluster,
        &mut mount,
        [&mut kill_leader, &mut kill_leader_again],
    )?;
    cluster.finish([mount])
}

#[test]
fn a_storage_node_dies_during_copy_and_reads() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).storages(4).faults().start()?;
    let mut mount = cluster.mount()?;
    let mut first = |cluster: &mut Cluster| cluster.kill("storage-2");
    let mut second = |cluster: &mut Cluster| {
        cluster.start("storage-2")?;
        cluster.wait_alive(4)?;
        cluster.kill("storage-3")
    };
    copy_and_read_with_faults(&mut cluster, &mut mount, [&mut first, &mut second])?;
    cluster.start("storage-3")?;
    cluster.wait_alive(4)?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn writes_wait_for_the_next_leader() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mount = cluster.mount()?;
    for round in 0..3 {
        files::write(&mount.join(format!("before-{round}")), b"x")?;
        let leader = cluster.leader()?;
        cluster.kill(&leader)?;
        let started_at = Instant::now();
        files::write(&mount.join(format!("after-{round}")), b"y")?;
        println!(
            "a file written {:?} after the leader died",
            started_at.elapsed()
        );
        cluster.start(&leader)?;
        cluster.wait_alive(3)?;
        wait_followers_caught_up(&cluster)?;
    }

    // A follower that is down falls behind with every write, and `status` shows its lag.
    let follower = if cluster.leader()? == "meta-1" {
        "meta-2"
    } else {
        "meta-1"
    };
    cluster.kill(follower)?;
    let lag = || {
        let status = cluster.status().ok()?;
        status["meta"]["members"]
            .as_array()?
            .iter()
            .find(|member| member["name"] == follower)?["lag"]
            .as_u64()
    };
    let before = wait::until_some("the lag is reported", lag)?;
    files::write(&mount.join("missed"), b"z")?;
    wait::until("the follower's lag has grown", || lag() > Some(before))?;
    cluster.start(follower)?;
    wait_followers_caught_up(&cluster)?;
    cluster.finish([mount])
}

fn wait_followers_caught_up(cluster: &Cluster) -> Result<()> {
    wait::until("the killed node follows again", || {
        cluster.status().is_ok_and(|status| {
            let members = status["meta"]["members"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            members.len() == 3
                && members
                    .iter()
                    .all(|member| member["reachable"] == true && member["lag"] == 0)
        })
    })
}

#[test]
fn write_times_out_and_df_responds_without_storage() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("timeout=5s")?;
    files::write(&mount.join("before"), b"x")?;
    for i in 1..=3 {
        cluster.kill(&format!("storage-{i}"))?;
    }
    let started_at = Instant::now();
    let errno = files::errno(files::write(&mount.join("f"), &files::noise(1, CHUNK + 1)));
    ensure!(errno == libc::EIO || errno == libc::ENOSPC, "errno {errno}");
    ensure!(
        started_at.elapsed() < FAILURE_TIME_MAX,
        "{:?}",
        started_at.elapsed()
    );
    files::sh(
        "timeout 30 df \"$1\" && timeout 30 ls \"$1\"",
        &[mount.path()],
    )?;
    ensure!(fs::metadata(mount.join("f"))?.len() == CHUNK as u64 + 1);
    cluster.start_all()?;
    ensure!(fs::read(mount.join("f"))? == files::noise(1, CHUNK + 1));
    files::write(&mount.join("f"), b"works again")?;
    ensure!(fs::read(mount.join("f"))? == b"works again");
    ensure!(fs::read(mount.join("before"))? == b"x");
    cluster.finish([mount])
}

#[test]
fn write_times_out_without_quorum() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("timeout=5s")?;
    files::write(&mount.join("before"), b"x")?;
    cluster.kill("storage-1")?;
    cluster.kill("storage-3")?;
    let started_at = Instant::now();
    let errno = files::errno(files::write(&mount.join("f"), b"y"));
    ensure!(errno == libc::EIO || errno == libc::ENOSPC, "errno {errno}");
    ensure!(
        started_at.elapsed() < FAILURE_TIME_MAX,
        "{:?}",
        started_at.elapsed()
    );
    ensure!(fs::read(mount.join("f"))? == b"y", "the data is kept");
    ensure!(
        fs::read(mount.join("before"))? == b"x",
        "one replica is enough to read"
    );
    cluster.start_all()?;
    files::write(&mount.join("f"), b"y")?;
    cluster.finish([mount])
}

#[test]
fn close_fails_when_replicas_are_unreachable() -> Result<()> {
    // A node that is suspect when a chunk is placed gets no replica.
    let mut cluster = Cluster::builder()
        .meta_flag("--suspect-timeout", "5s")
        .meta_flag("--dead-timeout", "8s")
        .faults()
        .start()?;
    let mount = cluster.mount_with("timeout=5s,commit_interval=none")?;
    let bytes = files::noise(1, 3 * CHUNK);
    let mut writer = files::start_writer(&mount.join("f"))?;
    let mut input = writer.stdin.take().context("a pipe")?;
    // The chunks are stored while the file is still open. Then every node that holds them dies.
    input.write_all(&bytes)?;
    wait::until("every replica is stored", || {
        cluster.count_replicas().is_ok_and(|count| count == 9)
    })?;
    for node in ["storage-1", "storage-2", "storage-3"] {
        cluster.kill(node)?;
    }
    wait::until("all storage nodes are declared dead", || {
        cluster.status().is_ok_and(|status| {
            status["nodes"]
                .as_array()
                .is_some_and(|nodes| nodes.iter().all(is_dead))
        })
    })?;
    drop(input);
    let output_text = writer.wait_with_output()?;
    let text = String::from_utf8_lossy(&output_text.stderr);
    ensure!(
        !output_text.status.success() && text.contains("Input/output error"),
        "{output_text:?}"
    );
    cluster.start_all()?;
    let other = cluster.mount()?;
    wait::until("the kept data is committed", || {
        fs::read(other.join("f")).is_ok_and(|content| content == bytes)
    })?;
    cluster.finish([mount, other])
}

fn is_dead(node: &Value) -> bool {
    node["state"] == "dead"
}

#[test]
fn mount_fails_without_metadata_and_recovers() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("timeout=4s")?;
    let bytes = files::noise(1, CHUNK);
    files::write(&mount.join("f"), &bytes)?;
    cluster.kill("meta-1")?;
    let started_at = Instant::now();
    let errno = files::errno(fs::metadata(mount.join("unknown")));
    ensure!(errno == libc::EIO, "errno {errno}");
    ensure!(
        started_at.elapsed() < FAILURE_TIME_MAX,
        "{:?}",
        started_at.elapsed()
    );
    let df_output = files::sh(
        "timeout 60 df \"$1\" >/dev/null 2>&1; test $? -ne 124 && echo answered",
        &[mount.path()],
    )?;
    ensure!(df_output == "answered\n");
    cluster.start_all()?;
    wait::until("the mount works again", || {
        files::write(&mount.join("g"), b"g").is_ok()
    })?;
    ensure!(fs::read(mount.join("f"))? == bytes);
    cluster.finish([mount])
}

#[test]
fn failed_create_leaves_no_entry() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount_with("timeout=5s")?;
    let mut file = File::create(mount.join("f"))?;
    file.write_all(b"half")?;
    cluster.kill("meta-1")?;
    ensure!(files::close(file).is_err(), "the file cannot be committed");
    // Each attempt takes the full timeout. Afterwards, every pending request of the mount has
    // failed once.
    for name in ["g", "h", "i"] {
        ensure!(files::errno(File::create(mount.join(name))) == libc::EIO);
    }
    cluster.start_all()?;
    wait::until("the mount works again", || {
        files::write(&mount.join("kept"), b"x").is_ok()
    })?;
    wait::until("the failed creates have left no entries", || {
        files::names(mount.path()).is_ok_and(|names| names == ["f", "kept"])
    })?;
    ensure!(fs::read(mount.join("f"))? == b"half");
    cluster.finish([mount])
}

#[test]
fn data_survives_kill_of_all_processes() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).storages(4).faults().start()?;
    let mut mount = cluster.mount()?;
    let source = cluster.scratch()?.join("tree");
    make_tree(&source)?;
    files::sh("cp -a \"$1\" \"$2\"/tree", &[&source, mount.path()])?;
    mount.kill()?;
    for node in cluster.nodes() {
        node.kill()?;
    }
    cluster.start_all()?;
    mount.start_again()?;
    files::same_tree(&source, &mount.join("tree"))?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn acknowledged_files_survive_cluster_kill_during_writes() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mut mount = cluster.mount()?;
    let mut acknowledged = 0;
    for round in 0..3 {
        let stop = AtomicBool::new(false);
        acknowledged = thread::scope(|scope| -> Result<u64> {
            let writer = scope.spawn(|| {
                let mut next = acknowledged;
                while !stop.load(Ordering::Relaxed) {
                    let path = mount.join(format!("f{next}"));
                    let bytes = files::noise(next, 20_000);
                    let written = File::create(&path).and_then(|mut file| {
                        file.write_all(&bytes)?;
                        files::close(file)
                    });
                    match written {
                        Ok(()) => next += 1,
                        Err(_) => break,
                    }
                }
                next
            });
            let seen = mount.join(format!("f{}", acknowledged + 20));
            wait::until("files are written", || seen.exists())?;
            // All servers die during writes. Then the mount dies, so that the waiting writer ends.
            for node in cluster.nodes() {
                node.kill()?;
            }
            stop.store(true, Ordering::Relaxed);
            dfs_tests::process::send(mount.process().pid().context("mount runs")?, libc::SIGKILL)?;
            Ok(writer.join().expect("writer does not panic"))
        })
        .with_context(|| format!("round {round}"))?;
        mount.kill()?;
        cluster.start_all()?;
        mount.start_again()?;
        for i in 0..acknowledged {
            let actual = fs::read(mount.join(format!("f{i}")))
                .with_context(|| format!("f{i} was acknowledged"))?;
            ensure!(actual == files::noise(i, 20_000), "f{i}");
        }
    }
    ensure!(acknowledged >= 60);
    cluster.finish([mount])
}

#[test]
fn io_continues_with_paused_storage_node() -> Result<()> {
    let mut cluster = Cluster::builder().storages(4).faults().start()?;
    let mut mount = cluster.mount()?;
    let bytes = files::noise(1, 6 * CHUNK);
    files::write(&mount.join("before"), &bytes)?;
    mount.remount()?;
    cluster.node("storage-1").signal(libc::SIGSTOP)?;
    ensure!(fs::read(mount.join("before"))? == bytes, "read");
    files::write(&mount.join("during"), &bytes)?;
    ensure!(fs::read(mount.join("during"))? == bytes);
    cluster.node("storage-1").signal(libc::SIGCONT)?;
    cluster.wait_alive(4)?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn damaged_bytes_on_disk_are_never_returned() -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .expect_log("corrupt")
        .expect_log("checksum")
        .start()?;
    let mut mount = cluster.mount()?;
    let bytes = files::noise(1, 2 * CHUNK);
    files::write(&mount.join("f"), &bytes)?;
    cluster.wait_healthy()?;
    mount.stop()?;
    // Corrupts two of the three replicas of every chunk on disk.
    for name in ["storage-1", "storage-2"] {
        let script = "find \"$1\" -name '*.chunk' -type f | while read -r f; do \
                      printf 'DAMAGE' | dd of=\"$f\" bs=1 seek=100000 conv=notrunc status=none; done; \
                      find \"$1\" -name '*.chunk' -type f | wc -l";
        let count = files::sh(script, &[&cluster.data_dir(name)])?;
        ensure!(count.trim() != "0", "no chunk files below {name}");
    }
    mount.start_again()?;
    ensure!(
        fs::read(mount.join("f"))? == bytes,
        "the intact replica is found"
    );
    cluster.finish([mount])
}
