//! Full disks.

use std::{
    fs::{self, File},
    io::Write as _,
    net::TcpStream,
    os::unix::fs::symlink,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use dfs_tests::{
    Cluster, Mount, bins, cluster,
    files::{self, CHUNK},
    logs, wait,
};

#[test]
fn full_storage_is_enospc_and_keeps_the_old_content() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storage_flag("--capacity", "40MiB")
        .storage_flag("--reserve", "0")
        .meta_flag("--gc-grace", "1s")
        // A new leader deletes nothing until all sessions have renewed their lease twice. They
        // renew it six times per lease period.
        .meta_flag("--session-lease", "12s")
        .faults()
        .expect_log("space")
        .start()?;
    let mut mount = cluster.mount_with("timeout=5s")?;
    let original_content = files::noise(1, 3 * CHUNK);
    files::write(&mount.join("kept"), &original_content)?;
    let too_large = files::noise(2, 20 * CHUNK);
    let errno = files::errno(files::write(&mount.join("too-large"), &too_large));
    ensure!(errno == libc::ENOSPC, "errno {errno}");
    let accepted = fs::read(mount.join("too-large"))?;
    ensure!(accepted.len() > CHUNK && too_large.starts_with(&accepted));
    fs::remove_file(mount.join("too-large"))?;
    // The old content stays intact if its hidden replacement does not fit.
    let hiding = cluster.mount_with("timeout=5s,visibility=commit")?;
    let errno = files::errno(files::write(
        &hiding.join("kept"),
        &files::noise(3, 20 * CHUNK),
    ));
    ensure!(errno == libc::ENOSPC, "errno {errno}");
    ensure!(fs::read(mount.join("kept"))? == original_content);
    ensure!(fs::read(hiding.join("kept"))? == original_content);
    mount.remount()?;
    ensure!(files::names(mount.path())? == ["kept"]);
    ensure!(fs::read(mount.join("kept"))? == original_content);
    // The accepted parts of the failed files are in the trash, which a full cluster evicts.
    wait::until("there is space again", || {
        files::write(&mount.join("fits"), &files::noise(4, 3 * CHUNK)).is_ok()
    })?;
    // The chunks of a failed write are deleted a while later, which frees space for another write.
    let mut names = 0..;
    let mut is_rejected = false;
    wait::until("writes fail with ENOSPC", || {
        let name = format!("more{}", names.next().unwrap_or(0));
        is_rejected |= files::write(&mount.join(name), &files::noise(5, CHUNK)).is_err();
        let full = cluster.dfsctl(&["status"]);
        is_rejected && full.is_ok_and(|full| full.code == 5 && full.stdout.contains("writes fail"))
    })?;
    fs::remove_file(mount.join("fits"))?;
    wait::until("evicting the trash frees space", || {
        cluster
            .dfsctl(&["status"])
            .is_ok_and(|status| matches!(status.code, 0 | 9))
    })?;
    cluster.finish([mount, hiding])
}

/// Starts a cluster that keeps three replicas, and has one small storage node.
fn start_too_small_cluster() -> Result<Cluster> {
    Cluster::builder()
        .metas(1)
        .storages(1)
        .meta_flag("--replication", "3")
        .storage_flag("--capacity", "40MiB")
        .storage_flag("--reserve", "0")
        .faults()
        .expect_log("space")
        .expect_log("a write needs 2 storage nodes")
        .start()
}

const ONE_REPLICA: [&str; 6] = ["policy", "set", "--cluster", "--replicas", "1", "--yes"];

#[test]
fn grant_of_a_too_small_cluster_does_not_outlast_fewer_replicas() -> Result<()> {
    let mut cluster = start_too_small_cluster()?;
    let mount = cluster.mount_with("timeout=5s")?;
    let content = files::noise(1, 20 * CHUNK);
    // Makes the mount ask for a grant while the free space is unknown.
    ensure!(files::errno(files::write(&mount.join("early"), b"data")) == libc::EIO);
    cluster.dfsctl_ok(&ONE_REPLICA)?;
    let mut file = File::create(mount.join("large"))?;
    ensure!(files::errno(file.write_all(&content)) == libc::ENOSPC);
    files::close(file).context("the accepted data fits")?;
    let accepted = fs::read(mount.join("large"))?;
    ensure!(accepted.len() > CHUNK && content.starts_with(&accepted));
    cluster.finish([mount])
}

#[test]
fn too_small_cluster_fails_close_before_the_deadline() -> Result<()> {
    let mut cluster = start_too_small_cluster()?;
    let mount = cluster.mount_with("timeout=60s")?;
    let start = Instant::now();
    ensure!(files::errno(files::write(&mount.join("early"), b"data")) == libc::EIO);
    ensure!(start.elapsed() < Duration::from_secs(30));
    cluster.dfsctl_ok(&ONE_REPLICA)?;
    files::write(&mount.join("late"), b"data")?;
    File::open(mount.path())?.sync_all()?;
    let other = cluster.mount()?;
    ensure!(fs::read(other.join("early"))? == b"data");
    cluster.finish([mount, other])
}

/// Writes files of `size` bytes into the new directory `name` until a write fails. Returns their
/// number.
fn fill(mount: &Mount, name: &str, size: usize) -> Result<u64> {
    fs::create_dir(mount.join(name))?;
    for count in 0..1000 {
        let mut file = File::create(mount.join(format!("{name}/{count}")))?;
        let written = file.write_all(&files::noise(count, size));
        if written.is_err() {
            ensure!(files::errno(written) == libc::ENOSPC);
            return Ok(count);
        }
        files::close(file).context("only close(2) has reported an error")?;
    }
    bail!("the cluster never became full")
}

#[test]
fn full_cluster_fails_writes_and_keeps_every_closed_file() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storage_flag("--capacity", "48MiB")
        .faults()
        .expect_log("space")
        .start()?;
    let writers = [
        (cluster.mount_with("write_behind")?, "first", 200_000),
        (cluster.mount_with("write_behind")?, "second", 300_000),
        (cluster.mount()?, "third", CHUNK + 1),
    ];
    let counts: Vec<Result<u64>> = thread::scope(|scope| {
        let threads = writers
            .each_ref()
            .map(|(mount, name, size)| scope.spawn(move || fill(mount, name, *size)));
        let joined = threads.map(|thread| thread.join().expect("does not panic"));
        joined.into()
    });
    let reader = cluster.mount()?;
    let mut stored_bytes = 0;
    for ((mount, name, size), count) in writers.iter().zip(counts) {
        for number in 0..count? {
            let path = format!("{name}/{number}");
            ensure!(fs::read(reader.join(&path))? == files::noise(number, *size));
            stored_bytes += size;
        }
        fs::rename(mount.join(name), mount.join(format!("{name}.done")))?;
        File::open(mount.path())?.sync_all()?;
    }
    ensure!(stored_bytes > 32 << 20, "only {stored_bytes} bytes fitted");
    let mounts = writers.map(|(mount, ..)| mount);
    cluster.finish(mounts.into_iter().chain([reader]))
}

#[test]
fn accepted_data_whose_space_is_taken_waits_for_room() -> Result<()> {
    const NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];
    let mut cluster = Cluster::builder()
        .faults()
        .storage_flag("--reserve", "0")
        .expect_log("space")
        .build()?;
    for name in NODES {
        cluster.small_disk(name, 64 << 20)?;
    }
    cluster.start_all()?;
    let mount = cluster.mount_with("timeout=5s,commit_interval=none")?;
    let data = files::noise(1, CHUNK / 2);
    let mut file = File::create(mount.join("late"))?;
    file.write_all(&data)?;
    // No grant protects against another program on the disks of the storage nodes.
    for name in NODES {
        cluster.disk(name)?.fill()?;
    }
    ensure!(files::close(file).is_err());
    for name in NODES {
        cluster.disk(name)?.free()?;
    }
    cluster.dfsctl_ok(&["wait", "healthy", "--timeout", "2m"])?;
    File::open(mount.path())?.sync_all()?;

    let other = cluster.mount()?;
    ensure!(fs::read(other.join("late"))? == data);
    ensure!(cluster.dfsctl_ok(&["trash", "list", "--json"])?.trim() == "[]");
    cluster.finish([mount, other])
}

#[test]
fn mapped_pages_wait_for_room() -> Result<()> {
    // More chunks than a file may have in flight.
    const SIZE: usize = 10 * CHUNK;
    let mut cluster = Cluster::builder()
        .storage_flag("--capacity", "128MiB")
        .meta_flag("--session-lease", "12s")
        .faults()
        .expect_log("space")
        .start()?;
    let mount = cluster.mount()?;
    let reader = cluster.mount()?;
    for name in ["unsynced", "synced"] {
        File::create(mount.join(name))?.set_len(SIZE as u64)?;
    }
    File::create(mount.join("patient"))?.set_len(2 * CHUNK as u64)?;
    fill(&mount, "filler", CHUNK)?;
    let script = "
import ctypes, errno, mmap, os, shutil, sys
os.chdir(sys.argv[1])
def store(name):
    fd = os.open(name, os.O_RDWR)
    pages = mmap.mmap(fd, 0)
    pages[:] = b'x' * len(pages)
    # Writes the pages back without a commit, as the kernel does after a while.
    whole_file = ctypes.c_long(0)
    assert ctypes.CDLL(None).sync_file_range(fd, whole_file, whole_file, 7) == 0
    return pages
try:
    store('synced').flush()
    sys.exit('msync has succeeded')
except OSError as error:
    assert error.errno == errno.ENOSPC, error
if os.fork() == 0:
    pages = store('unsynced')
    os._exit(0)
assert os.wait()[1] == 0
patient = store('patient')
shutil.rmtree('filler')";
    let root = mount.path().display().to_string();
    files::run("python3", &["-c", script, &root])?;
    for (name, size) in [("unsynced", SIZE), ("synced", SIZE), ("patient", 2 * CHUNK)] {
        wait::until("the kept pages are committed", || {
            fs::read(reader.join(name)).is_ok_and(|content| content == vec![b'x'; size])
        })?;
    }
    cluster.finish([mount, reader])
}

#[test]
fn metadata_node_recovers_from_full_disk() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--snapshot-threshold", "100")
        .faults()
        .expect_log("No space left")
        .expect_log("the disk is full")
        .build()?;
    cluster.small_disk("meta-1", 64 << 20)?;
    cluster.start_all()?;
    cluster.wait_alive(3)?;
    let mut mount = cluster.mount_with("timeout=10s")?;
    let address = cluster.meta_address(1);
    let mut file_count = 0;
    for round in 0..2 {
        for _ in 0..60 {
            files::write(&mount.join(format!("{file_count}")), b"acknowledged")?;
            file_count += 1;
        }
        cluster.disk("meta-1")?.fill()?;
        // With a full disk, each restart may either succeed or end with an error message. A service
        // manager restarts it repeatedly.
        for _ in 0..2 {
            cluster.kill("meta-1")?;
            cluster.start("meta-1")?;
            wait::until("the node is listening or has exited", || {
                cluster.node("meta-1").ended().is_some() || TcpStream::connect(&address).is_ok()
            })?;
        }
        cluster.disk("meta-1")?.free()?;
        cluster.kill("meta-1")?;
        cluster.start("meta-1")?;
        cluster.wait_alive(3)?;
        wait::until("the mount works", || fs::read_dir(mount.path()).is_ok())?;
        ensure!(
            files::names(mount.path())?.len() == file_count,
            "round {round}"
        );
    }
    mount.remount()?;
    for name in 0..file_count {
        ensure!(fs::read(mount.join(name.to_string()))? == b"acknowledged");
    }
    cluster.finish([mount])
}

#[test]
fn full_metadata_disks_refuse_growth_and_lose_nothing() -> Result<()> {
    const METAS: [&str; 3] = ["meta-1", "meta-2", "meta-3"];
    let mut cluster = Cluster::builder()
        .metas(3)
        .faults()
        .expect_log("No space left")
        .expect_log("the disk is full")
        .build()?;
    for name in METAS {
        cluster.small_disk(name, 64 << 20)?;
    }
    cluster.start_all()?;
    let mut mount = cluster.mount_with("timeout=5s")?;
    files::write(&mount.join("kept"), b"kept")?;
    files::write(&mount.join("removed"), b"")?;
    let renamed = |n: usize| format!("{n:0255}");
    files::write(&mount.join(renamed(0)), b"")?;
    for name in METAS {
        cluster.disk(name)?.fill()?;
    }
    for name in METAS {
        let status = cluster.wait_for_check("METADATA_DISK_FULL", name)?;
        ensure!(status["health"] == "ERR", "{status}");
    }
    ensure!(cluster.dfsctl(&["status"])?.code == 5);

    ensure!(files::errno(symlink("kept", mount.join("link"))) == libc::ENOSPC);
    ensure!(fs::read(mount.join("kept"))? == b"kept");
    fs::remove_file(mount.join("removed"))?;

    // Long names use up the preallocated part of the WAL with few entries.
    let acknowledged = (0..8000)
        .find(|n| fs::rename(mount.join(renamed(*n)), mount.join(renamed(n + 1))).is_err())
        .context("the WAL never ran out of space")?;
    ensure!(
        acknowledged > 0,
        "no write was acknowledged on the full disks"
    );
    mount.kill()?;
    for name in METAS {
        if cluster.node(name).pid().is_some() {
            cluster.kill(name)?;
        }
        cluster.disk(name)?.free()?;
    }
    cluster.start_all()?;
    mount.start_again()?;
    ensure!(fs::read(mount.join("kept"))? == b"kept");
    // The rename that failed may have been applied.
    ensure!((acknowledged..=acknowledged + 1).any(|n| mount.join(renamed(n)).exists()));
    ensure!(!mount.join("removed").exists());
    cluster.dfsctl_ok(&["wait", "healthy", "--timeout", "2m"])?;
    cluster.finish([mount])
}

#[test]
fn full_follower_disks_refuse_growth_once_no_majority_has_space() -> Result<()> {
    let mut cluster = Cluster::builder()
        .metas(3)
        .faults()
        .expect_log("No space left")
        .expect_log("the disk is full")
        .build()?;
    for name in ["meta-2", "meta-3"] {
        cluster.small_disk(name, 64 << 20)?;
    }
    cluster.start_all()?;
    cluster.wait_alive(3)?;
    wait::until("meta-1 leads", || {
        cluster.leader().is_ok_and(|leader| leader == "meta-1")
            || cluster
                .dfsctl(&["meta", "transfer-leader", "meta-1"])
                .is_ok_and(|output| output.code == 0)
    })?;
    let mount = cluster.mount()?;
    files::write(&mount.join("removed"), b"")?;

    cluster.disk("meta-2")?.fill()?;
    cluster.wait_for_check("METADATA_DISK_FULL", "meta-2")?;
    symlink("target", mount.join("accepted"))?;

    cluster.disk("meta-3")?.fill()?;
    cluster.wait_for_check("METADATA_OUT_OF_SPACE", "cluster")?;
    ensure!(files::errno(symlink("target", mount.join("link"))) == libc::ENOSPC);
    fs::remove_file(mount.join("removed"))?;

    // The last report of a follower stands while it is down.
    cluster.kill("meta-2")?;
    cluster.wait_for_check("METADATA_NODE_DOWN", "meta-2")?;
    ensure!(files::errno(symlink("target", mount.join("link"))) == libc::ENOSPC);

    for name in ["meta-2", "meta-3"] {
        cluster.disk(name)?.free()?;
    }
    cluster.start("meta-2")?;
    cluster.dfsctl_ok(&["wait", "healthy", "--timeout", "2m"])?;
    symlink("target", mount.join("link"))?;
    cluster.finish([mount])
}

#[test]
fn exhausted_inodes_are_enospc_and_named_by_status() -> Result<()> {
    const NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];
    let mut cluster = Cluster::builder()
        .faults()
        .storage_flag("--reserve", "0")
        .expect_log("space")
        .build()?;
    for name in NODES {
        cluster.small_disk(name, 64 << 20)?;
    }
    cluster.start_all()?;
    let mount = cluster.mount_with("timeout=5s")?;
    files::write(&mount.join("kept"), b"kept")?;
    cluster.wait_healthy()?;
    for name in NODES {
        cluster.disk(name)?.exhaust_inodes()?;
    }
    for name in NODES {
        let disk = format!("{name}:{}", cluster.data_dir(name).display());
        cluster.wait_for_check("DISK_INODES_LOW", &disk)?;
    }
    cluster.wait_for_check("OUT_OF_SPACE", "cluster")?;
    let text = cluster.dfsctl(&["status"])?.stdout;
    ensure!(
        text.contains("free inodes") && !text.contains("DISK_SPACE_LOW"),
        "{text}"
    );
    let content = files::noise(1, CHUNK);
    let errno = files::errno(files::write(&mount.join("rejected"), &content));
    ensure!(errno == libc::ENOSPC, "errno {errno}");

    for name in NODES {
        cluster.disk(name)?.free_inodes()?;
    }
    wait::until("writes succeed again", || {
        files::write(&mount.join("stored"), &content).is_ok()
    })?;
    cluster.dfsctl_ok(&["wait", "healthy", "--timeout", "2m"])?;
    cluster.finish([mount])
}

#[test]
fn deleting_files_frees_space() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--gc-grace", "1s")
        .meta_flag("--trash-retention", "0")
        .start()?;
    let mount = cluster.mount()?;
    let used = |cluster: &Cluster| -> u64 {
        let status = cluster.status().unwrap_or_default();
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        nodes
            .iter()
            .filter_map(|node| node["used_bytes"].as_u64())
            .sum()
    };
    let before = used(&cluster);
    let size = 6 * CHUNK as u64;
    files::write(&mount.join("f"), &files::noise(1, 6 * CHUNK))?;
    wait::until("the used space increases", || {
        used(&cluster) >= before + 3 * size
    })?;
    fs::remove_file(mount.join("f"))?;
    wait::until("the space is freed", || used(&cluster) < before + size)?;
    cluster.finish([mount])
}

#[test]
fn write_waits_for_reclaimable_space() -> Result<()> {
    // When space is needed, deletion waits only for a round of lease renewals instead of the grace
    // period. There are six renewals per lease period.
    let mut cluster = Cluster::builder()
        .storage_flag("--capacity", "64MiB")
        .storage_flag("--reserve", "0")
        .meta_flag("--gc-grace", "1h")
        .meta_flag("--session-lease", "12s")
        .meta_flag("--trash-retention", "0")
        .start()?;
    let mount = cluster.mount()?;
    for round in 0..3 {
        let content = files::noise(round, 12 * CHUNK);
        files::write(&mount.join("f"), &content)?;
        ensure!(fs::read(mount.join("f"))? == content);
        fs::remove_file(mount.join("f"))?;
    }
    cluster.finish([mount])
}

#[test]
fn open_file_can_be_truncated_after_enospc() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storage_flag("--capacity", "40MiB")
        .storage_flag("--reserve", "0")
        .meta_flag("--session-lease", "12s")
        .meta_flag("--trash-retention", "0")
        .expect_log("space")
        .start()?;
    let mount = cluster.mount_with("timeout=5s")?;
    let path = mount.join("log");
    files::write(&path, b"begins\n")?;
    // Like a daemon that keeps its log open.
    let mut log = fs::OpenOptions::new().append(true).open(&path)?;
    let filled = (0..20).try_for_each(|round| {
        log.write_all(&files::noise(round, CHUNK))
            .and_then(|()| log.sync_all())
    });
    ensure!(files::errno(filled) == libc::ENOSPC);
    files::write(&path, b"").context("the file can be truncated")?;
    ensure!(fs::read(&path)?.is_empty());
    wait::until("the file's space is freed", || {
        files::write(&path, b"anew\n").is_ok()
    })?;
    // The failed commit is reported once to write and once to fsync (F6).
    let _ = log.write_all(b"reports the error\n");
    let _ = log.sync_all();
    files::write(&path, b"anew\n")?;
    ensure!(fs::read(&path)? == b"anew\n");
    log.write_all(b"goes on\n")?;
    log.sync_all()?;
    ensure!(fs::read(&path)? == b"anew\ngoes on\n");
    drop(log);
    cluster.finish([mount])
}

/// Restores the metadata while the disk of a storage node has no free block. `probe` is the content
/// of the node's last disk probe file, and `length` that of the only file.
fn restore_with_full_disk(probe: &str, length: usize) -> Result<(Cluster, Mount)> {
    let mut cluster = Cluster::builder()
        .faults()
        .storage_flag("--reserve", "0")
        .expect_log("every data directory is full")
        .build()?;
    cluster.small_disk(FULL_NODE, 64 << 20)?;
    cluster.start_all()?;
    let mut mount = cluster.mount()?;
    files::write(&mount.join("f"), &files::noise(1, length))?;
    cluster.wait_healthy()?;
    let backup = cluster.scratch()?.join("backup").display().to_string();
    cluster.dfsctl_ok(&["meta", "backup", &backup])?;
    mount.kill()?;
    cluster.stop(FULL_NODE)?;
    cluster.kill("meta-1")?;
    let data = cluster.data_dir("meta-1");
    let address = cluster.meta_address(1);
    fs::remove_dir_all(&data)?;
    let data = data.display().to_string();
    let args = [
        "restore",
        "--from",
        &backup,
        "--data-dir",
        &data,
        "--advertise",
        &address,
        &cluster.credentials_option("meta-1"),
    ];
    let restored = cluster::run(&bins::path("dfs-meta")?, &args)?;
    ensure!(restored.code == 0, "{restored:?}");
    let storage = cluster.data_dir(FULL_NODE);
    fs::write(storage.join("PROBE"), probe)?;
    cluster.disk(FULL_NODE)?.fill()?;
    // Fill the remaining space, which is less than a page.
    let script = "cd \"$1\" && sync -f . && while dd if=/dev/zero bs=1k count=1 >>rest 2>/dev/null; do sync rest; done";
    files::sh(script, &[&storage])?;
    cluster.start("meta-1")?;
    cluster.start(FULL_NODE)?;
    cluster.wait_alive(3)?;
    mount.start_again()?;
    Ok((cluster, mount))
}

const FULL_NODE: &str = "storage-1";

fn has_recorded_restore(cluster: &Cluster) -> bool {
    fs::read_to_string(cluster.data_dir(FULL_NODE).join("IDENTITY"))
        .is_ok_and(|identity| !identity.contains("epoch = 0"))
}

#[test]
fn full_storage_node_rejoins_after_restore() -> Result<()> {
    // Not in a segment, whose index would compete for the block that the probe file gives up.
    const LENGTH: usize = 300_000;
    let (cluster, mount) = restore_with_full_disk("takes a block", LENGTH)?;
    wait::until("the node records the restore", || {
        has_recorded_restore(&cluster)
    })?;
    ensure!(fs::read(mount.join("f"))? == files::noise(1, LENGTH));
    // With one of three nodes full, health reports that there is no room for three replicas.
    cluster.disk(FULL_NODE)?.free()?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn storage_node_without_free_blocks_serves_reads_after_restore() -> Result<()> {
    let (mut cluster, mount) = restore_with_full_disk("", 100_000)?;
    wait::until("the node logs the error", || {
        logs::tail(&cluster.log(FULL_NODE), 200).contains("every data directory is full")
    })?;
    ["storage-2", "storage-3"]
        .into_iter()
        .try_for_each(|other| cluster.kill(other))?;
    ensure!(fs::read(mount.join("f"))? == files::noise(1, 100_000));
    ensure!(!has_recorded_restore(&cluster));
    cluster.disk(FULL_NODE)?.free()?;
    wait::until("the node records the restore", || {
        has_recorded_restore(&cluster)
    })?;
    cluster.start_all()?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}
