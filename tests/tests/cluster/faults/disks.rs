//! Storage nodes with several data directories, each on its own file system, which fail
//! independently.

use std::{
    collections::BTreeSet,
    fs,
    io::Write,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Child,
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster, Mount, bins,
    cluster::Builder,
    disk::Frozen,
    files::{self, CHUNK},
    logs, process, wait,
};
use serde_json::Value;

const NODE: &str = "storage-1";

/// Where [`hide_contents`] keeps the entries of a directory.
const HIDDEN_DIR: &str = ".away";

/// Makes the data directory of a running node look like an empty disk.
fn hide_contents(dir: &Path) -> Result<()> {
    let names = files::names(dir)?;
    fs::create_dir(dir.join(HIDDEN_DIR))?;
    for name in names {
        match fs::rename(dir.join(&name), dir.join(HIDDEN_DIR).join(&name)) {
            // The node has renamed a temporary file meanwhile.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            moved => moved?,
        }
    }
    Ok(())
}

fn restore_contents(dir: &Path) -> Result<()> {
    let hidden = dir.join(HIDDEN_DIR);
    files::sh("mv \"$2\"/* \"$1\"/ && rmdir \"$2\"", &[dir, &hidden])?;
    Ok(())
}

/// A file system in a file, mounted through a loop device.
struct LoopDisk {
    mount_point: PathBuf,
    image: PathBuf,
}

impl LoopDisk {
    fn create(dir: &Path, name: &str, size: &str) -> Result<Self> {
        dfs_tests::require::loop_devices()?;
        let at = dir.join(name);
        let image = dir.join(format!("{name}.img"));
        fs::create_dir_all(&at)?;
        files::run("truncate", &["-s", size, &image.display().to_string()])?;
        files::run(
            "mkfs.ext4",
            &["-q", "-F", "-m", "0", &image.display().to_string()],
        )?;
        let disk = Self {
            mount_point: at,
            image,
        };
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<()> {
        files::sh(
            "mount -o loop,errors=remount-ro \"$1\" \"$2\"",
            &[&self.image, &self.mount_point],
        )?;
        Ok(())
    }

    fn unmount(&self) -> Result<()> {
        files::sh("umount \"$1\"", &[&self.mount_point])?;
        Ok(())
    }

    /// Makes the kernel stop all writes to the file system, as it does when it detects damage.
    fn fail_writes(&self) -> Result<()> {
        let script = "device=$(findmnt -n -o SOURCE \"$1\") && echo test > /sys/fs/ext4/${device##*/}/trigger_fs_error";
        files::sh(script, &[&self.mount_point])?;
        Ok(())
    }

    /// Makes directories unreadable, as bad sectors do. Their paths are relative to the root of the
    /// file system.
    fn damage(&self, dirs: &[PathBuf]) -> Result<()> {
        // The file system must only report the corruption. The image must be fully written, and
        // then read again.
        files::sh(
            "mount -o remount,errors=continue \"$1\" && fsfreeze --freeze \"$1\"",
            &[&self.mount_point],
        )?;
        let damaged = dirs.iter().try_for_each(|dir| {
            let script = "debugfs -R \"blocks /$2\" \"$1\" 2>/dev/null && stat -f -c %S \"$3\"";
            let numbers = files::sh(script, &[&self.image, dir, &self.mount_point])?;
            let numbers = numbers
                .split_whitespace()
                .map(str::parse)
                .collect::<Result<Vec<u64>, _>>()?;
            let [block, .., size] = numbers[..] else {
                anyhow::bail!("{numbers:?}")
            };
            let image = fs::File::options().write(true).open(&self.image)?;
            Ok(image.write_all_at(&files::noise(1, usize::try_from(size)?), block * size)?)
        });
        files::sh(
            "blockdev --flushbufs \"$(findmnt -n -o SOURCE \"$1\")\"; fsfreeze --unfreeze \"$1\"",
            &[&self.mount_point],
        )?;
        damaged
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // Must also work if the test failed and a process still has files open there.
        let _ = files::sh("umount -l \"$1\" 2>/dev/null || true", &[&self.mount_point]);
    }
}

/// Three storage nodes, the first of which has disks of these sizes.
fn cluster(builder: Builder, sizes: [&str; 2]) -> Result<(Cluster, [LoopDisk; 2])> {
    let mut cluster = builder.faults().expect_log("disk").build()?;
    let dir = cluster.data_dir(NODE);
    let [one, two] =
        [("d1", sizes[0]), ("d2", sizes[1])].map(|(name, size)| LoopDisk::create(&dir, name, size));
    let disks = [one?, two?];
    let list = disks
        .iter()
        .map(|disk| disk.mount_point.display().to_string())
        .collect::<Vec<_>>()
        .join(",");
    cluster.node(NODE).set_flag("--data-dir", &list);
    cluster.start_all()?;
    Ok((cluster, disks))
}

fn count_chunks(disk: &LoopDisk) -> Result<usize> {
    Ok(
        files::sh("find \"$1\" -name '*.chunk' | wc -l", &[&disk.mount_point])?
            .trim()
            .parse()?,
    )
}

fn node_status(cluster: &Cluster) -> Result<Value> {
    let nodes: Value = serde_json::from_str(&cluster.dfsctl_ok(&["node", "list", "--json"])?)?;
    let found = nodes
        .as_array()
        .context("an array")?
        .iter()
        .find(|node| node["name"] == NODE);
    Ok(found.context("the node")?.clone())
}

fn failed_disks(cluster: &Cluster) -> Result<Vec<String>> {
    let node = node_status(cluster)?;
    let disks = node["disks"].as_array().context("disks")?.clone();
    Ok(disks
        .iter()
        .filter(|disk| disk["failed"] == true)
        .filter_map(|disk| Some(disk["path"].as_str()?.to_owned()))
        .collect())
}

fn events(cluster: &Cluster, kind: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(&cluster.dfsctl_ok(&[
        "events", "--json", "--kind", kind, "-n", "0",
    ])?)?)
}

/// Writes `count` files of one chunk each, and returns their checksums.
fn write_files(mount: &Path, prefix: &str, count: u64) -> Result<Vec<(PathBuf, String)>> {
    (0..count)
        .map(|n| {
            let path = mount.join(format!("{prefix}{n}"));
            let sum = files::write_noise(&path, n, CHUNK as u64)?;
            Ok((path, sum))
        })
        .collect()
}

fn verify_checksums(files: &[(PathBuf, String)]) -> Result<()> {
    for (path, sum) in files {
        ensure!(files::sha256(path)? == *sum, "{}", path.display());
    }
    Ok(())
}

#[test]
fn externally_deleted_chunks_are_detected_and_repaired() -> Result<()> {
    let mut cluster = Cluster::builder().faults().expect_log("disk").start()?;
    let mount = cluster.mount()?;
    let files = write_files(mount.path(), "f", 4)?;
    cluster.wait_healthy()?;
    // First remove the directory itself, then the content of the new one.
    for (round, removal) in ["rm -r \"$1/chunks\"", "rm -r \"$1/chunks/\"*"]
        .into_iter()
        .enumerate()
    {
        files::sh(removal, &[&cluster.data_dir(NODE)])?;
        wait::until("the loss is noticed", || {
            events(&cluster, "replicas-lost").is_ok_and(|lost| lost.len() > round)
        })?;
        cluster.wait_healthy()?;
        cluster.dfsctl_ok(&["fsck", "--verify"])?;
        verify_checksums(&files)?;
    }
    cluster.finish([mount])
}

#[test]
fn read_only_disk_serves_reads_and_defers_deletions_until_repaired() -> Result<()> {
    let builder = Cluster::builder()
        .storage_flag("--reserve", "0")
        .meta_flag("--trash-retention", "0s")
        .meta_flag("--gc-grace", "1s")
        .meta_flag("--session-lease", "12s");
    let (mut cluster, disks) = cluster(builder, ["300M", "300M"])?;
    let mut mount = cluster.mount()?;
    let written = write_files(mount.path(), "f", 6)?;
    cluster.wait_healthy()?;
    let first = count_chunks(&disks[0])?;
    let second = count_chunks(&disks[1])?;
    ensure!(
        first + second == 6 && first >= 1 && second >= 1,
        "{first} and {second}: not spread"
    );

    disks[1].fail_writes()?;
    // The next write to this disk fails, but only within the node, which has another disk.
    let more = write_files(mount.path(), "g", 4)?;
    let path = disks[1].mount_point.display().to_string();
    let status = cluster.wait_for_check("DISK_READ_ONLY", &format!("{NODE}:{path}"))?;
    ensure!(status["health"] == "WARN", "{status}");
    let event = wait::until_some("the event is recorded", || {
        events(&cluster, "disk-read-only").ok()?.pop()
    })?;
    ensure!(
        event["fields"]["node"] == NODE && event["fields"]["disk"] == path,
        "{event}"
    );
    ensure!(cluster.dfsctl_ok(&["node", "list"])?.contains("READ-ONLY"));
    cluster.wait_healthy()?;
    ensure!(failed_disks(&cluster)?.is_empty());
    ensure!(count_chunks(&disks[0])? == first + 4, "nothing is repaired");
    cluster.dfsctl_ok(&["fsck", "/", "--verify"])?;

    for (path, _) in &written {
        fs::remove_file(path)?;
    }
    wait::until("the writable disk has deleted its replicas", || {
        count_chunks(&disks[0]).is_ok_and(|count| count == 4)
    })?;
    ensure!(count_chunks(&disks[1])? == second);

    cluster.stop(NODE)?;
    disks[1].unmount()?;
    disks[1].mount()?;
    cluster.start(NODE)?;
    // If the deletions had been confirmed, these chunks would stay for the orphan grace period,
    // which is longer than this wait.
    wait::until("the pending deletions are executed", || {
        count_chunks(&disks[1]).is_ok_and(|count| count == 0)
    })?;
    wait::until("the disk is reported as writable", || {
        node_status(&cluster).is_ok_and(|node| node["disks"][1]["read_only"] == false)
    })?;
    cluster.wait_healthy()?;
    mount.remount()?;
    verify_checksums(&more)?;
    cluster.finish([mount])
}

#[test]
fn files_on_only_read_only_disks_survive_restart_and_can_be_drained() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storages(4)
        .storage_flag("--reserve", "0")
        .faults()
        .expect_log("disk")
        .build()?;
    let mut disks = Vec::new();
    for node in NODES {
        let disk = LoopDisk::create(&cluster.data_dir(node), "d", "100M")?;
        let path = disk.mount_point.display().to_string();
        cluster.node(node).set_flag("--data-dir", &path);
        disks.push(disk);
    }
    // The fourth node starts later, so that it has no replicas.
    cluster.start("meta-1")?;
    for node in NODES {
        cluster.start(node)?;
    }
    cluster.wait_alive(3)?;
    let mut mount = cluster.mount()?;
    let mut written = write_files(mount.path(), "f", 2)?;
    let packed = mount.join("packed");
    written.push((packed.clone(), files::write_noise(&packed, 9, 1000)?));
    cluster.wait_healthy()?;
    let wait_until_read_only = |cluster: &Cluster| -> Result<()> {
        for (node, disk) in NODES.iter().zip(&disks) {
            let object = format!("{node}:{}", disk.mount_point.display());
            cluster.wait_for_check("DISK_READ_ONLY", &object)?;
        }
        Ok(())
    };

    for disk in &disks {
        disk.fail_writes()?;
    }
    // The nodes try to save this command, so they notice the state before their next write probe.
    cluster.dfsctl_ok(&["scrub", "start"])?;
    wait_until_read_only(&cluster)?;
    cluster.wait_for_check("NO_WRITE_QUORUM", "cluster")?;
    mount.remount()?;
    verify_checksums(&written)?;

    for node in NODES {
        cluster.stop(node)?;
        cluster.start(node)?;
    }
    cluster.start("storage-4")?;
    cluster.wait_alive(4)?;
    wait_until_read_only(&cluster)?;
    mount.remount()?;
    verify_checksums(&written)?;
    ensure!(files::errno(files::write(&mount.join("new"), b"x")) == libc::ENOSPC);

    // Every possible source of these copies is read-only.
    cluster.dfsctl_ok(&["node", "drain", NODE])?;
    cluster.wait_for_check("STORAGE_NODE_DRAINED", NODE)?;
    ensure!(cluster.replicas("storage-4")?.len() == written.len());
    for kind in ["disk-failed", "replicas-lost"] {
        let found = events(&cluster, kind)?;
        ensure!(found.is_empty(), "{found:?}");
    }

    // The cluster's directory can be removed only after the disks are unmounted.
    mount.stop()?;
    for node in NODES {
        cluster.stop(node)?;
    }
    drop(disks);
    cluster.finish([])
}

#[test]
fn unreadable_disk_does_not_mask_second_disk_failure() -> Result<()> {
    let builder = Cluster::builder()
        .storages(4)
        .storage_flag("--reserve", "0")
        .expect_log("chunk directory");
    let (mut cluster, disks) = cluster(builder, ["300M", "300M"])?;
    let mut mount = cluster.mount()?;
    // Without the fourth node, each of the others gets a replica of every chunk.
    cluster.stop("storage-4")?;
    let mut written = Vec::new();
    for round in 0..8 {
        written.extend(write_files(mount.path(), &format!("f{round}-"), 2)?);
        // The next mount leases other inode numbers, whose chunks go to another directory.
        mount.remount()?;
    }
    cluster.wait_healthy()?;
    // After a restart, only the full chunk report shows what is missing.
    cluster.stop(NODE)?;
    cluster.start(NODE)?;
    cluster.start("storage-4")?;
    cluster.wait_alive(4)?;
    cluster.wait_healthy()?;
    let found = files::sh(
        "cd \"$1\" && find chunks -name '*.chunk' -printf '%h\\n' | sort -u",
        &[&disks[0].mount_point],
    )?;
    let dirs: Vec<PathBuf> = found.lines().take(3).map(PathBuf::from).collect();
    ensure!(
        dirs.len() == 3 && count_chunks(&disks[1])? > 0,
        "not spread: {found}"
    );
    disks[0].damage(&dirs)?;
    for dir in &dirs {
        ensure!(
            fs::read_dir(disks[0].mount_point.join(dir))?.any(|entry| entry.is_err()),
            "{} can be read",
            dir.display()
        );
    }
    fs::remove_file(disks[1].mount_point.join("IDENTITY"))?;
    wait::until("both disks are marked as failed", || {
        failed_disks(&cluster).is_ok_and(|failed| failed.len() == 2)
    })?;
    let failure_event = events(&cluster, "disk-failed")?;
    let reasons: Vec<&str> = failure_event
        .iter()
        .filter_map(|event| event["fields"]["reason"].as_str())
        .collect();
    ensure!(
        reasons
            .iter()
            .any(|reason| reason.contains("are unreadable")),
        "{reasons:?}"
    );
    cluster.wait_healthy()?;
    mount.remount()?;
    verify_checksums(&written)?;
    cluster.finish([mount])
}

#[test]
fn emptied_disk_fails_and_recovers_when_restored() -> Result<()> {
    let (mut cluster, disks) = cluster(
        Cluster::builder().storage_flag("--reserve", "0"),
        ["300M", "300M"],
    )?;
    let mut mount = cluster.mount()?;
    let written = write_files(mount.path(), "f", 12)?;
    cluster.wait_healthy()?;
    ensure!(count_chunks(&disks[0])? > 0);
    // Everything on the disk is moved away, and later moved back.
    let at = &disks[0].mount_point;
    hide_contents(at)?;
    let path = at.display().to_string();
    wait::until("the disk is marked as failed", || {
        failed_disks(&cluster).is_ok_and(|failed| failed == [path.clone()])
    })?;
    cluster.wait_healthy()?;
    mount.remount()?;
    verify_checksums(&written)?;
    ensure!(
        fs::read_dir(at)?.count() == 1,
        "the node must not write to a possibly unmounted directory"
    );
    restore_contents(at)?;
    wait::until("the disk has recovered", || {
        failed_disks(&cluster).is_ok_and(|failed| failed.is_empty())
    })?;
    wait::until_some("the failure is reported", || {
        events(&cluster, "disk-returned").ok()?.pop()
    })?;
    // Its chunks were re-replicated to the other disk in the meantime, so one of each pair of
    // replicas is deleted.
    wait::until("the duplicate replicas are deleted", || {
        count_chunks(&disks[0])
            .is_ok_and(|first| count_chunks(&disks[1]).is_ok_and(|second| first + second == 12))
    })?;
    cluster.wait_healthy()?;
    verify_checksums(&written)?;
    cluster.dfsctl_ok(&["fsck", "/", "--verify"])?;
    cluster.finish([mount])
}

#[test]
fn full_disk_is_skipped_without_failing() -> Result<()> {
    let (mut cluster, disks) = cluster(
        Cluster::builder().storage_flag("--reserve", "0"),
        ["24M", "400M"],
    )?;
    let mount = cluster.mount()?;
    // Other data fills the small disk while the node is running.
    files::sh(
        "dd if=/dev/zero of=\"$1\"/ballast bs=64k 2>/dev/null; sync -f \"$1\"; true",
        &[&disks[0].mount_point],
    )?;
    let written = write_files(mount.path(), "f", 10)?;
    cluster.wait_healthy()?;
    ensure!(count_chunks(&disks[0])? == 0 && count_chunks(&disks[1])? == 10);
    ensure!(failed_disks(&cluster)?.is_empty());
    verify_checksums(&written)?;
    cluster.finish([mount])
}

#[test]
fn disks_can_be_added_and_foreign_disks_are_rejected() -> Result<()> {
    let (mut cluster, disks) = cluster(
        Cluster::builder().storage_flag("--reserve", "0"),
        ["200M", "200M"],
    )?;
    let mount = cluster.mount()?;
    let written = write_files(mount.path(), "f", 6)?;
    cluster.wait_healthy()?;
    cluster.stop(NODE)?;
    let third = LoopDisk::create(&cluster.data_dir(NODE), "d3", "200M")?;
    let list = |paths: &[&Path]| {
        paths
            .iter()
            .map(|path| path.display().to_string())
            .collect::<Vec<_>>()
            .join(",")
    };
    let copy = cluster.data_dir(NODE).join("copy");
    files::sh(
        "mkdir \"$2\" && cp \"$1\"/IDENTITY \"$2\"/",
        &[&disks[0].mount_point, &copy],
    )?;
    let other = cluster.data_dir("storage-2");
    let invalid_dirs: [(&Path, &str); 3] = [
        (&copy, "is a copy of"),
        (&disks[0].mount_point, "is listed twice"),
        (&other, "another process"),
    ];
    for (path, reason) in invalid_dirs {
        let flag = list(&[&disks[0].mount_point, &disks[1].mount_point, path]);
        cluster.node(NODE).set_flag("--data-dir", &flag);
        cluster.start(NODE)?;
        cluster.node(NODE).wait_exit()?;
        let output_text = logs::tail(&cluster.log(NODE), 3);
        ensure!(
            output_text.contains(reason) && output_text.contains(&path.display().to_string()),
            "{reason}: {output_text}"
        );
    }
    cluster.node(NODE).set_flag(
        "--data-dir",
        &list(&[
            &third.mount_point,
            &disks[1].mount_point,
            &disks[0].mount_point,
        ]),
    );
    cluster.start(NODE)?;
    cluster.wait_alive(3)?;
    cluster.wait_healthy()?;
    let ids: BTreeSet<String> = node_status(&cluster)?["disks"]
        .as_array()
        .context("disks")?
        .iter()
        .filter_map(|disk| Some(disk["disk_id"].as_str()?.to_owned()))
        .collect();
    ensure!(ids.len() == 3, "{ids:?}");
    // The new disk gets its share of the new chunks, but not all of them.
    let mut more = Vec::new();
    for name in ["g", "h", "i", "j"] {
        more.extend(write_files(mount.path(), name, 1)?);
        // The last replica may follow after the file is closed.
        cluster.wait_healthy()?;
    }
    let on_third = count_chunks(&third)?;
    ensure!((1..=3).contains(&on_third), "{on_third}");
    verify_checksums(&written)?;
    verify_checksums(&more)?;
    cluster.finish([mount])
}

#[test]
fn node_starts_with_missing_disks() -> Result<()> {
    let (mut cluster, disks) = cluster(
        Cluster::builder().storage_flag("--reserve", "0"),
        ["200M", "200M"],
    )?;
    let mut mount = cluster.mount()?;
    let written = write_files(mount.path(), "f", 8)?;
    cluster.wait_healthy()?;
    cluster.kill(NODE)?;
    disks[0].unmount()?;
    // A file takes the place of the directory, so that it cannot be created either.
    fs::remove_dir(&disks[0].mount_point)?;
    fs::write(&disks[0].mount_point, b"")?;
    cluster.start(NODE)?;
    cluster.wait_alive(3)?;
    let path = disks[0].mount_point.display().to_string();
    wait::until("the node logs the error", || {
        failed_disks(&cluster).is_ok_and(|failed| failed == [path.clone()])
    })?;
    cluster.wait_healthy()?;
    verify_checksums(&written)?;
    // Now the last disk disappears too.
    hide_contents(&disks[1].mount_point)?;
    wait::until("it cannot serve requests", || {
        logs::tail(&cluster.log(NODE), 200).contains("it cannot serve requests")
    })?;
    wait::until("the node's replicas are reported as lost", || {
        cluster
            .status()
            .is_ok_and(|status| status["chunks"]["under_replicated"] == 8)
    })?;
    mount.remount()?;
    verify_checksums(&written)?;
    restore_contents(&disks[1].mount_point)?;
    cluster.wait_healthy()?;
    fs::remove_file(&disks[0].mount_point)?;
    fs::create_dir(&disks[0].mount_point)?;
    disks[0].mount()?;
    wait::until("the first disk has recovered too", || {
        failed_disks(&cluster).is_ok_and(|failed| failed.is_empty())
    })?;
    verify_checksums(&written)?;
    cluster.finish([mount])
}

const NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];

/// A cluster that places replicas on every node, even on one that was briefly unresponsive.
fn tolerant_cluster() -> Builder {
    let builder = Cluster::builder().faults().expect_log("disk");
    builder
        .meta_flag("--log", "info,dfs_meta::leader::nodes::heartbeat=debug")
        .meta_flag("--suspect-timeout", "60s")
        .meta_flag("--dead-timeout", "120s")
}

/// Whether the leader knows that each node has lost a replica, according to its log from byte
/// `start` on.
fn leader_logged_losses(cluster: &Cluster, start: usize) -> Result<bool> {
    let log = fs::read_to_string(cluster.log(&cluster.leader()?))?;
    let log = log.get(start..).unwrap_or_default();
    let has_loss_line = |node: u32| {
        log.lines().any(|line| {
            line.contains("unreferenced chunks are missing")
                && line.contains(&format!("node={node} "))
        })
    };
    Ok((1..=3).all(has_loss_line))
}

/// Starts a process that writes a file of one chunk, then makes the nodes lose all replicas of that
/// chunk. The process closes the file when its input ends.
fn write_then_lose_replicas(cluster: &Cluster, mount: &Mount) -> Result<Child> {
    let mut writer = files::start_writer(&mount.join("f"))?;
    writer
        .stdin
        .as_mut()
        .context("a pipe")?
        .write_all(&files::noise(1, CHUNK))?;
    // A chunk file has its name before it is durable, so only the nodes know when it is stored.
    wait::until("every node reports its replica", || {
        cluster.status().is_ok_and(|status| {
            (0..NODES.len()).all(|index| status["nodes"][index]["chunk_count"] == 1)
        })
    })?;
    for node in NODES {
        hide_contents(&cluster.data_dir(node))?;
    }
    wait::until("the leader has logged the losses", || {
        leader_logged_losses(cluster, 0).is_ok_and(|knows| knows)
    })?;
    Ok(writer)
}

fn ensure_close_fails(writer: Child) -> Result<()> {
    let output_text = writer.wait_with_output()?;
    let text = String::from_utf8_lossy(&output_text.stderr);
    ensure!(
        !output_text.status.success() && text.contains("Input/output error"),
        "{output_text:?}"
    );
    Ok(())
}

fn restore_disks(cluster: &Cluster) -> Result<()> {
    for node in NODES {
        restore_contents(&cluster.data_dir(node))?;
    }
    Ok(())
}

/// Checks that the file of [`write_then_lose_replicas`] is absent on another mount while its chunk
/// is, and whole once the disks are back.
fn ensure_file_appears_with_the_disks(mut cluster: Cluster, mount: Mount) -> Result<()> {
    let other = cluster.mount()?;
    ensure!(files::errno(fs::metadata(other.join("f"))) == libc::ENOENT);
    restore_disks(&cluster)?;
    wait::until("the kept file is committed", || other.join("f").exists())?;
    ensure!(fs::read(other.join("f"))? == files::noise(1, CHUNK));
    cluster.finish([mount, other])
}

#[test]
fn close_fails_when_all_replicas_lost_after_failover() -> Result<()> {
    let mut cluster = tolerant_cluster().metas(3).start()?;
    let mount = cluster.mount_with("timeout=5s,visibility=commit")?;
    let writer = write_then_lose_replicas(&cluster, &mount)?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    wait::until("the new leader has logged the losses", || {
        cluster.leader().is_ok_and(|next| next != leader)
            && leader_logged_losses(&cluster, 0).is_ok_and(|knows| knows)
    })?;
    ensure_close_fails(writer)?;
    cluster.start(&leader)?;
    ensure_file_appears_with_the_disks(cluster, mount)
}

#[test]
fn close_fails_when_all_replicas_lost_after_meta_restart() -> Result<()> {
    let mut cluster = tolerant_cluster().start()?;
    let mount = cluster.mount_with("timeout=5s,visibility=commit")?;
    let writer = write_then_lose_replicas(&cluster, &mount)?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    let before = fs::read_to_string(cluster.log(&leader))?.len();
    cluster.start(&leader)?;
    wait::until("the restarted leader has logged the losses", || {
        leader_logged_losses(&cluster, before).is_ok_and(|knows| knows)
    })?;
    ensure_close_fails(writer)?;
    ensure_file_appears_with_the_disks(cluster, mount)
}

#[test]
fn close_succeeds_when_disks_return_before_deadline() -> Result<()> {
    let mut cluster = tolerant_cluster().start()?;
    let mount = cluster.mount_with("commit_interval=none")?;
    let mut writer = write_then_lose_replicas(&cluster, &mount)?;
    drop(writer.stdin.take());
    restore_disks(&cluster)?;
    let output_text = writer.wait_with_output()?;
    ensure!(output_text.status.success(), "{output_text:?}");
    ensure!(fs::read(mount.join("f"))? == files::noise(1, CHUNK));
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

/// Threads of a process that are in uninterruptible sleep.
fn blocked_threads(pid: u32) -> BTreeSet<PathBuf> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|thread| thread.path());
    threads
        .filter(|thread| {
            fs::read_to_string(thread.join("stat")).is_ok_and(|stat| stat.contains(") D "))
        })
        .collect()
}

#[test]
fn startup_error_names_zombie_holding_the_lock() -> Result<()> {
    let (mut cluster, disks) = cluster(
        Cluster::builder().storage_flag("--reserve", "0"),
        ["100M", "100M"],
    )?;
    let mount = cluster.mount()?;
    let pid = cluster.node(NODE).pid().context("the node is running")?;
    let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
    let args: Vec<&str> = command_line
        .trim_end_matches('\0')
        .split('\0')
        .skip(1)
        .collect();
    let log = cluster.scratch()?.join("next.log");
    let start = |args: &[&str]| -> Result<Child> {
        let mut command = process::command(&bins::path("dfs-storage")?);
        Ok(command.args(args).stderr(fs::File::create(&log)?).spawn()?)
    };
    let wait_for_log_message = |what: &str| {
        let named = format!("probably by process {pid}:");
        wait::until(what, || {
            fs::read_to_string(&log).is_ok_and(|log| log.contains(what) && log.contains(&named))
        })
    };
    let frozen = Frozen::new(&disks[0].mount_point)?;
    let written = write_files(mount.path(), "f", 4)?;
    // A reading thread also blocks briefly, so require a thread to stay blocked over many polls.
    let mut waiting = BTreeSet::new();
    let mut blocked_polls = 0;
    wait::until("a thread hangs", || {
        let now = blocked_threads(pid);
        blocked_polls = if now.is_disjoint(&waiting) {
            0
        } else {
            blocked_polls + 1
        };
        waiting = now;
        blocked_polls > 50
    })?;
    process::send(pid, libc::SIGKILL)?;
    wait::until("the process is a zombie", || {
        fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") Z "))
    })?;
    let mut second = start(&args)?;
    let listen = args
        .iter()
        .position(|arg| *arg == "--listen")
        .context("an address")?
        + 1;
    wait_for_log_message(args[listen])?;
    let mut elsewhere = args.clone();
    elsewhere[listen] = "127.0.0.1:0";
    let mut third = start(&elsewhere)?;
    wait_for_log_message("data directory")?;
    drop(frozen);
    ensure!(!second.wait()?.success() && !third.wait()?.success());
    cluster.node(NODE).wait_exit()?;
    cluster.start(NODE)?;
    cluster.wait_alive(3)?;
    cluster.wait_healthy()?;
    verify_checksums(&written)?;
    cluster.finish([mount])
}
