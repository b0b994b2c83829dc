//! Costs of small files and small writes, as counts that do not depend on the machine.
//! `DFS_TEST_FULL_SIZE=1` selects larger workloads with the same bounds (scripts/suites/soak.sh).

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write as _,
    os::unix::fs::FileExt as _,
    thread,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Builder, Cluster, Mount, files, rng::Rng, size::scaled, wait};

use crate::{
    monitoring::metrics::{MetricsPage, start_with_metrics},
    sharing::coherence::wait_leased,
};

const STORAGE_NODES: [&str; 3] = ["storage-1", "storage-2", "storage-3"];
const DISK_WRITTEN: &str = "dfs_storage_disk_written_bytes_total";
const BLOCK: usize = 4096;

/// A cluster in which each storage node has a replica of every chunk.
struct MeteredCluster {
    cluster: Cluster,
    mount: Mount,
    metrics_addresses: BTreeMap<String, String>,
}

/// Disk usage of a storage node's data directory.
struct DiskUsage {
    inodes: u64,
    bytes: u64,
}

impl MeteredCluster {
    fn start(builder: Builder) -> Result<Self> {
        // With a smaller quorum, the counts would depend on how many replicas are late.
        let (mut cluster, metrics_addresses) =
            start_with_metrics(builder.meta_flag("--write-quorum", "3"))?;
        let mount = cluster.mount()?;
        Ok(Self {
            cluster,
            mount,
            metrics_addresses,
        })
    }

    fn metric(&self, node: &str, series: &str) -> Result<u64> {
        Ok(MetricsPage::fetch(&self.metrics_addresses[node])?.get(series)? as u64)
    }

    /// Returns the mean of a metric over the storage nodes.
    fn per_replica(&self, series: &str) -> Result<u64> {
        let values = STORAGE_NODES.iter().map(|node| self.metric(node, series));
        Ok(values.sum::<Result<u64>>()? / STORAGE_NODES.len() as u64)
    }

    fn disk_usage(&self, node: &str) -> Result<DiskUsage> {
        let dir = self.cluster.data_dir(node);
        let blocks = files::sh("find \"$1\" -ignore_readdir_race -printf '%b\\n'", &[&dir])?;
        let blocks: Vec<u64> = blocks.lines().map(str::parse).collect::<Result<_, _>>()?;
        Ok(DiskUsage {
            inodes: blocks.len() as u64,
            bytes: 512 * blocks.iter().sum::<u64>(),
        })
    }

    fn finish(self) -> Result<()> {
        self.cluster.finish([self.mount])
    }
}

/// Overwrites `count` random blocks of a file and of its `expected` content, and syncs each.
fn overwrite_blocks(file: &File, expected: &mut [u8], count: u64) -> Result<()> {
    let mut rng = Rng::new(1, 0);
    for _ in 0..count {
        let offset = usize::try_from(rng.below((expected.len() / BLOCK) as u64))? * BLOCK;
        let block = files::noise(rng.next(), BLOCK);
        file.write_all_at(&block, offset as u64)?;
        file.sync_all()?;
        expected[offset..offset + BLOCK].copy_from_slice(&block);
    }
    Ok(())
}

#[test]
fn small_file_costs_two_log_entries_and_one_sync_per_replica() -> Result<()> {
    let case = MeteredCluster::start(Cluster::builder())?;
    let count = scaled(200, 10_000);
    files::write(
        &case.mount.join("first"),
        b"leases inode numbers and creates a segment",
    )?;
    let counters = || -> Result<[u64; 3]> {
        Ok([
            case.metric("meta-1", "dfs_meta_log_index")?,
            case.per_replica("dfs_storage_data_syncs_total")?,
            case.per_replica("dfs_storage_metadata_syncs_total")?,
        ])
    };
    let before = counters()?;
    for number in 0..count {
        files::write(
            &case.mount.join(number.to_string()),
            &files::noise(number, BLOCK),
        )?;
    }
    let after = counters()?;
    let [entries, data_syncs, metadata_syncs] = [0, 1, 2].map(|i| after[i] - before[i]);
    println!(
        "{count} files: {entries} log entries, {data_syncs} + {metadata_syncs} syncs per replica"
    );
    // One entry creates the file, and one has its data. The margins cover leases of inode numbers,
    // events and new segments.
    ensure!(
        (2 * count * 9 / 10..=2 * count + count / 20).contains(&entries),
        "{entries} log entries"
    );
    ensure!((1..=count).contains(&data_syncs), "{data_syncs} syncs");
    ensure!(metadata_syncs <= count / 100, "{metadata_syncs} syncs");
    case.finish()
}

#[test]
fn statx_after_listing_needs_no_request_per_entry() -> Result<()> {
    const FILES: u64 = 300;
    let mut case = MeteredCluster::start(Cluster::builder())?;
    let dir = case.mount.join("d");
    fs::create_dir(&dir)?;
    for number in 0..FILES {
        files::write(&dir.join(number.to_string()), b"")?;
    }
    let address = case.metrics_addresses["meta-1"].clone();
    let requests = || -> Result<u64> {
        let page = MetricsPage::fetch(&address)?;
        let counts = ["GetAttr", "Lookup", "GetXattr"]
            .map(|method| page.sum("dfs_rpc_requests_total", method) as u64);
        Ok(counts.iter().sum())
    };
    // The kernel uses READDIRPLUS if the two calls alternate, and READDIR and LOOKUP otherwise.
    for lists_first in [false, true] {
        case.mount.remount()?;
        wait_leased(&case.mount)?;
        let before = requests()?;
        let mut entries: Box<dyn Iterator<Item = _>> = Box::new(fs::read_dir(&dir)?);
        if lists_first {
            entries = Box::new(entries.collect::<Vec<_>>().into_iter());
        }
        let mut count = 0;
        for entry in entries {
            entry?.metadata()?.created()?;
            count += 1;
        }
        ensure!(count == FILES, "{count} entries");
        // The directory itself needs a lookup.
        let sent = requests()? - before;
        ensure!(
            (1..FILES / 10).contains(&sent),
            "{sent} requests; lists first: {lists_first}"
        );
    }
    case.finish()
}

#[test]
fn small_files_use_few_inodes_and_little_space() -> Result<()> {
    const WRITERS: u64 = 8;
    let case = MeteredCluster::start(Cluster::builder())?;
    let count = scaled(800, 100_000);
    let before = case.disk_usage("storage-1")?;
    let write_files = |writer: u64| -> Result<()> {
        let dir = case.mount.join(writer.to_string());
        fs::create_dir(&dir)?;
        for number in 0..count / WRITERS {
            files::write(
                &dir.join(number.to_string()),
                &files::noise(writer * count + number, 1024),
            )?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| scope.spawn(move || write_files(writer)))
            .collect();
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().expect("the writer does not panic"))
    })?;
    let after = case.disk_usage("storage-1")?;
    let inodes = after.inodes - before.inodes;
    let bytes = after.bytes - before.bytes;
    println!(
        "{count} files of 1 KiB: {inodes} new inodes of {}, {bytes} bytes per replica",
        after.inodes
    );
    ensure!(
        inodes < count / 100 && after.inodes < 1000,
        "{inodes} new inodes"
    );
    ensure!(
        (count * 1024..=count * 1536).contains(&bytes),
        "{bytes} bytes"
    );
    case.finish()
}

#[test]
fn small_synced_write_stores_at_most_16_kib_per_replica() -> Result<()> {
    let case = MeteredCluster::start(Cluster::builder().meta_flag("--compaction-rate", "0"))?;
    let count = scaled(100, 5000);
    let mut content = files::noise(0, 2 * files::CHUNK);
    let path = case.mount.join("f");
    files::write(&path, &content)?;

    let start = case.per_replica(DISK_WRITTEN)?;
    overwrite_blocks(
        &File::options().write(true).open(&path)?,
        &mut content,
        count,
    )?;
    let overwritten = case.per_replica(DISK_WRITTEN)?;
    let mut log = File::options().append(true).open(&path)?;
    for number in 0..count {
        let record = files::noise(number, 200);
        log.write_all(&record)?;
        log.sync_all()?;
        content.extend(record);
    }
    files::close(log)?;
    let per_overwrite = (overwritten - start) / count;
    let per_append = (case.per_replica(DISK_WRITTEN)? - overwritten) / count;
    println!("{per_overwrite} bytes per overwrite, {per_append} bytes per append");
    ensure!(
        (4096..=16 << 10).contains(&per_overwrite),
        "{per_overwrite} bytes per overwrite"
    );
    ensure!(
        (200..=16 << 10).contains(&per_append),
        "{per_append} bytes per append"
    );
    ensure!(fs::read(&path)? == content, "the content differs");
    case.finish()
}

#[test]
fn random_overwrites_have_bounded_amplification_and_spare_the_trash() -> Result<()> {
    let size = scaled(4, 64) << 20;
    let count = scaled(1250, 20_000);
    let builder = Cluster::builder()
        .meta_flag("--compaction-idle", "2s")
        .storage_flag("--capacity", &(6 * size).max(48 << 20).to_string())
        .storage_flag("--reserve", "0");
    let mut case = MeteredCluster::start(builder)?;
    let empty = case.disk_usage("storage-1")?;
    files::write(&case.mount.join("thesis"), b"precious")?;
    fs::remove_file(case.mount.join("thesis"))?;
    let mut content = files::noise(0, usize::try_from(size)?);
    let path = case.mount.join("db");
    files::write(&path, &content)?;

    let before = case.per_replica(DISK_WRITTEN)?;
    overwrite_blocks(
        &File::options().write(true).open(&path)?,
        &mut content,
        count,
    )?;
    let mut occupied = u64::MAX;
    wait::until("compaction settles at 1.5 times the file size", || {
        occupied = case
            .disk_usage("storage-1")
            .map_or(u64::MAX, |usage| usage.bytes - empty.bytes);
        let backlog = case.metric("meta-1", "dfs_meta_compaction_backlog_files");
        occupied <= size * 3 / 2 && backlog.is_ok_and(|files| files == 0)
    })
    .with_context(|| format!("a file of {size} bytes occupies {occupied}"))?;
    let written = case.per_replica(DISK_WRITTEN)? - before;
    let amplification = written as f64 / (count * BLOCK as u64) as f64;
    println!("write amplification {amplification:.1}; {occupied} bytes for a file of {size}");
    ensure!(
        amplification <= 10.0,
        "write amplification {amplification:.1}"
    );

    case.cluster.dfsctl_ok(&["trash", "restore", "/thesis"])?;
    case.mount.remount()?;
    ensure!(fs::read(case.mount.join("thesis"))? == b"precious");
    ensure!(fs::read(&path)? == content, "the content differs");
    case.finish()
}
