//! The disk cache of a mount, and `dfsctl warmup`.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _, chown},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{
    Cluster, DaemonMount, Mount,
    disk::Disk,
    files::{self, CHUNK, noise},
    program::{self, Output},
    require, wait,
};
use serde_json::Value;

const FAULT_WARNING: &str = "disk cache fault";
const SMALL_FILES: usize = 50;

fn cache_options(dir: &Path, size: &str) -> String {
    // Without short-circuit reads, every miss is a storage request.
    format!(
        "short_circuit=off,cache_dir={},cache_size={size}",
        dir.display()
    )
}

/// One large file, one that was overwritten in places, and many small ones.
fn write_data_set(root: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>> {
    fs::create_dir_all(root.join("set/small"))?;
    let mut set = vec![
        (PathBuf::from("set/large"), noise(1, 3 * CHUNK + 5)),
        (PathBuf::from("set/patched"), noise(2, 1 << 20)),
        (PathBuf::from("set/empty"), Vec::new()),
    ];
    for i in 0..SMALL_FILES {
        let name = format!("set/small/{i:02}");
        set.push((name.into(), noise(10 + i as u64, 1 + 300 * i)));
    }
    for (name, content) in &set {
        files::write(&root.join(name), content)?;
    }
    let (name, content) = &mut set[1];
    let file = File::options().write(true).open(root.join(name))?;
    file.write_all_at(&[7; 20_000], 100_000)?;
    files::close(file)?;
    content[100_000..120_000].fill(7);
    Ok(set)
}

fn check_data_set(root: &Path, set: &[(PathBuf, Vec<u8>)]) -> Result<()> {
    files::names(&root.join("set/small"))?;
    for (name, content) in set {
        ensure!(fs::read(root.join(name))? == *content, "{name:?}");
    }
    Ok(())
}

fn warmup(path: &Path) -> Result<Output> {
    program::dfsctl(&["--json", "warmup", path.to_str().context("UTF-8")?])
}

fn warmup_ok(path: &Path) -> Result<Value> {
    let output = warmup(path)?;
    ensure!(output.code == 0, "{output:?}");
    Ok(serde_json::from_str(&output.stdout)?)
}

fn ensure_warmup_fails(path: &Path, message: &str) -> Result<()> {
    let output = warmup(path)?;
    ensure!(
        output.code != 0 && output.stderr.contains(message),
        "{output:?}"
    );
    Ok(())
}

/// Returns a number from the mount's status report, by JSON pointer.
fn stat(mountpoint: &Path, pointer: &str) -> Result<u64> {
    let path = mountpoint.to_str().context("UTF-8")?;
    let output = program::dfsctl(&["--json", "mount", "status", path])?;
    let status: Value = serde_json::from_str(&output.stdout)?;
    let value = status[0]["report"].pointer(pointer).and_then(Value::as_u64);
    value.with_context(|| format!("no {pointer} in {status}"))
}

fn chunk_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir.join("dfs-chunks-v2"))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

fn fault_warnings(mount: &Mount) -> Result<usize> {
    let log = fs::read_to_string(mount.process().log())?;
    Ok(log.matches(FAULT_WARNING).count())
}

/// Mounts with a cache on a small disk, after another mount has written `content` to the file `f`.
fn mount_on_small_disk(
    cluster: &mut Cluster,
    content: &[u8],
    options: &str,
) -> Result<(Disk, Mount)> {
    let mut writer = cluster.mount()?;
    files::write(&writer.join("f"), content)?;
    writer.stop()?;
    let dir = cluster.dir().join("cache");
    let disk = Disk::new(&dir, 64 << 20)?;
    let mount = cluster.mount_with(&format!("{},{options}", cache_options(&dir, "1G")))?;
    // Waits until the cache has created its directory.
    fs::create_dir(mount.join("empty"))?;
    warmup_ok(&mount.join("empty"))?;
    Ok((disk, mount))
}

#[test]
fn full_read_after_warmup_and_remount_fetches_nothing() -> Result<()> {
    let mut cluster = Cluster::builder()
        .meta_flag("--compaction-rate", "0")
        .start()?;
    let dir = cluster.dir().join("cache");
    // The fill queue is smaller than the data set, which is in the page cache.
    let options = format!("mem=64M,short_circuit=on,cache_dir={}", dir.display());
    let mut first = cluster.mount_with(&options)?;
    let set = write_data_set(first.path())?;
    let bytes: usize = set.iter().map(|(_, content)| content.len()).sum();
    let summary = warmup_ok(&first.join("set"))?;
    ensure!(summary["files"] == set.len() && summary["bytes"] == bytes);
    ensure!(summary["fetched_bytes"].as_u64() >= Some(bytes as u64));
    ensure!(warmup_ok(&first.join("set"))?["fetched_bytes"] == 0);
    first.stop()?;

    // A new mount has an empty page cache.
    let mount = cluster.mount_with(&cache_options(&dir, "1G"))?;
    check_data_set(mount.path(), &set)?;
    ensure!(stat(mount.path(), "/reads/storage_requests")? == 0);
    ensure!(stat(mount.path(), "/reads/disk_cache_hit_bytes")? >= bytes as u64);
    let status =
        cluster.dfsctl_ok(&["mount", "status", mount.path().to_str().context("UTF-8")?])?;
    ensure!(status.contains("100% hits, 0 errors"), "{status}");
    cluster.finish([mount])
}

#[test]
fn reads_fill_cache_with_only_the_fetched_blocks() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let dir = cluster.dir().join("cache");
    let mut mount = cluster.mount_with(&cache_options(&dir, "1G"))?;
    let content = noise(1, CHUNK);
    files::write(&mount.join("f"), &content)?;
    fs::create_dir(mount.join("empty"))?;
    for expected_requests in [1..=3, 0..=0] {
        mount.remount()?;
        let mut block = [0; 4096];
        File::open(mount.join("f"))?.read_exact_at(&mut block, CHUNK as u64 / 2)?;
        ensure!(block == content[CHUNK / 2..][..4096]);
        ensure!(expected_requests.contains(&stat(mount.path(), "/reads/storage_requests")?));
        // Waits for the fill queue.
        warmup_ok(&mount.join("empty"))?;
        ensure!(stat(mount.path(), "/disk_cache/used_bytes")? < 64 << 10);
    }
    cluster.finish([mount])
}

#[test]
fn flipped_bits_are_never_returned() -> Result<()> {
    let mut cluster = Cluster::builder().expect_log(FAULT_WARNING).start()?;
    let dir = cluster.dir().join("cache");
    let mut mount = cluster.mount_with(&cache_options(&dir, "1G"))?;
    let set = write_data_set(mount.path())?;
    warmup_ok(mount.path())?;
    mount.stop()?;
    for (i, path) in chunk_files(&dir)?.iter().enumerate() {
        let mut stored = fs::read(path)?;
        let offset = [0, stored.len() / 2, stored.len() - 1][i % 3];
        stored[offset] ^= 1 << (i % 8);
        fs::write(path, stored)?;
    }
    mount.start_again()?;
    check_data_set(mount.path(), &set)?;
    ensure!(stat(mount.path(), "/disk_cache/errors")? >= SMALL_FILES as u64);
    ensure!(fault_warnings(&mount)? == 1);
    cluster.finish([mount])
}

#[test]
fn warmup_reports_why_it_cannot_cache() -> Result<()> {
    require::root()?;
    let mut cluster = Cluster::builder().expect_log(FAULT_WARNING).start()?;
    let plain = cluster.mount()?;
    let content = noise(1, 4 * CHUNK);
    files::write(&plain.join("f"), &content)?;
    ensure_warmup_fails(&plain.join("f"), "cache_dir")?;
    ensure_warmup_fails(cluster.dir(), "is not on a dfs mount")?;

    let dir = cluster.dir().join("cache");
    let size = 5 * CHUNK as u64 / 2;
    let options = cache_options(&dir, &size.to_string());
    let small = cluster.mount_with(&options)?;
    ensure_warmup_fails(&small.join("f"), "does not fit")?;
    ensure!(fs::read(small.join("f"))? == content);
    fs::create_dir(small.join("empty"))?;
    warmup_ok(&small.join("empty"))?;
    // A file may still be evicted by the last read-ahead.
    let allocated: u64 = chunk_files(&dir)?
        .iter()
        .filter_map(|path| fs::metadata(path).ok())
        .map(|metadata| metadata.blocks() * 512)
        .sum();
    ensure!((1..=size).contains(&allocated), "{allocated}");

    let second = cluster.mount_with(&options)?;
    ensure_warmup_fails(&second.join("f"), "another process has locked it")?;
    ensure!(fs::read(second.join("f"))? == content);

    let foreign_dir = cluster.dir().join("foreign");
    fs::create_dir(&foreign_dir)?;
    chown(&foreign_dir, Some(1234), None)?;
    let foreign = cluster.mount_with(&cache_options(&foreign_dir, "1G"))?;
    ensure_warmup_fails(&foreign.join("f"), "another user")?;
    ensure!(fs::read(foreign.join("f"))? == content);
    ensure!(files::names(&foreign_dir)?.is_empty());
    cluster.finish([plain, small, second, foreign])
}

#[test]
fn full_cache_disk_is_bypassed() -> Result<()> {
    let mut cluster = Cluster::builder().expect_log(FAULT_WARNING).start()?;
    let content = noise(1, 3 * CHUNK);
    let (disk, mut mount) = mount_on_small_disk(&mut cluster, &content, "rw")?;
    disk.fill()?;
    ensure!(fs::read(mount.join("f"))? == content);
    ensure!(warmup(&mount.join("f"))?.code == 1);
    ensure!(fault_warnings(&mount)? == 1);
    disk.free()?;
    // ext4 reuses freed blocks only after a journal commit.
    wait::until("the cache accepts data", || {
        warmup_ok(&mount.join("f")).is_ok()
    })?;
    mount.stop()?;
    drop(disk);
    cluster.finish([])
}

#[test]
fn hung_cache_disk_is_bypassed() -> Result<()> {
    let mut cluster = Cluster::builder().expect_log(FAULT_WARNING).start()?;
    let content = noise(1, 6 * CHUNK);
    let (disk, mut mount) = mount_on_small_disk(&mut cluster, &content, "mem=64M,timeout=3s")?;
    let frozen = disk.freeze()?;
    ensure!(fs::read(mount.join("f"))? == content);
    ensure_warmup_fails(&mount.join("f"), "has not responded")?;
    drop(frozen);
    wait::until("the cache accepts data", || {
        warmup_ok(&mount.join("f")).is_ok()
    })?;
    mount.stop()?;
    drop(disk);
    cluster.finish([])
}

#[test]
fn cache_survives_crash_and_takeover() -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .expect_log("the FUSE server died; restarting it")
        .start()?;
    let options = cache_options(&cluster.dir().join("cache"), "1G");
    let mut crashing = cluster.mount_with(&options)?;
    let content = noise(1, 3 * CHUNK);
    files::write(&crashing.join("f"), &content)?;
    crashing.arm("cache-data-written:2")?;
    ensure_warmup_fails(&crashing.join("f"), "lost the connection")?;
    crashing.await_crash("cache-data-written")?;
    // Of the two chunks that were written, only the first has its tags.
    ensure!(warmup_ok(&crashing.join("f"))?["fetched_bytes"] == 2 * CHUNK);
    crashing.stop()?;

    let mount = DaemonMount::start(&cluster, "m", &options)?;
    let killed = mount.kill_server()?;
    mount.until_served_by_another(killed)?;
    mount.upgrade()?;
    ensure!(fs::read(mount.join("f"))? == content);
    ensure!(stat(mount.path(), "/reads/storage_requests")? == 0);
    wait::until("the new server has locked the cache", || {
        warmup_ok(&mount.join("f")).is_ok()
    })?;
    mount.unmount()?;
    cluster.finish([])
}
