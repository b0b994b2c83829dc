//! A storage node with many chunks. `DFS_TEST_FULL_SIZE=1` selects three million packed chunks and
//! 300,000 chunk files, and also compares the times of a start (scripts/suites/soak.sh).

use std::{
    fs,
    net::TcpStream,
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_storage::engine::{VolumeEngine, VolumeLimits, footer};
use dfs_tests::{Cluster, files, size::scaled, wait};

use crate::monitoring::metrics::{MetricsPage, start_with_metrics};

const NODE: &str = "storage-1";
const FILES_PER_DIR: u64 = 1000;
/// One in this many chunks is a chunk file.
const CHUNK_FILE_STEP: usize = 11;
/// Size of an entry of a full chunk report.
const REPORT_ENTRY_BYTES: u64 = 64;

#[test]
fn dense_node_starts_quickly_in_bounded_memory_and_reconciles_by_digests() -> Result<()> {
    let dirs = scaled(11, 3300);
    let chunks = dirs * FILES_PER_DIR;
    let builder = Cluster::builder()
        .storages(1)
        .meta_flag("--replication", "1")
        .meta_flag("--write-quorum", "1")
        .faults();
    let (mut cluster, addresses) = start_with_metrics(builder)?;
    let metric = |series: &str| MetricsPage::fetch(&addresses[NODE])?.get(series);

    fill(&mut cluster, 0..1)?;
    let sparse_start = time_first_read(&mut cluster)?;
    fill(&mut cluster, 1..dirs)?;
    let mut peak_bytes = cluster.node(NODE).peak_memory()?;
    ensure!(metric("dfs_storage_packed_chunks")? == chunks as f64);
    cluster.stop(NODE)?;
    unpack_some(&cluster.data_dir(NODE))?;
    cluster.start(NODE)?;
    let limit = Duration::from_secs(scaled(60, 900));
    let usage_file = cluster.data_dir(NODE).join("chunks/USAGE");
    wait::within("the node has counted its chunks", limit, || {
        let packed = metric("dfs_storage_packed_chunks");
        packed.is_ok() && scaled(true, usage_file.exists())
    })?;
    let dense_start = time_first_read(&mut cluster)?;

    // The node has registered again, so the leader asks for a full chunk report.
    wait::within("the chunk report is complete", limit, || {
        metric("dfs_storage_chunk_reports_total").is_ok_and(|reports| reports > 0.0)
    })?;
    let report_bytes = metric("dfs_storage_chunk_report_bytes_total")? as u64;
    peak_bytes = peak_bytes.max(cluster.node(NODE).peak_memory()?);
    println!(
        "{chunks} chunks: peak {} MiB, first read after {dense_start:?} ({sparse_start:?} with \
         {FILES_PER_DIR}), chunk report of {report_bytes} bytes",
        peak_bytes >> 20
    );
    ensure!(peak_bytes < 256 << 20);
    ensure!(report_bytes < chunks * REPORT_ENTRY_BYTES / 100);
    ensure!(scaled(true, dense_start <= 3 * sparse_start));
    cluster.wait_healthy()?;
    cluster.finish([])
}

/// Creates directories of files with one small chunk each.
fn fill(cluster: &mut Cluster, dirs: std::ops::Range<u64>) -> Result<()> {
    let mut mount = cluster.mount_with("write_behind")?;
    for dir in dirs {
        let dir = mount.join(dir.to_string());
        fs::create_dir(&dir)?;
        for file in 0..FILES_PER_DIR {
            files::write(&dir.join(file.to_string()), &files::noise(file, 100))?;
        }
    }
    mount.stop()
}

/// Moves some chunks of a stopped node into files of their own. Chunks that are large enough for
/// that would fill the disk.
fn unpack_some(dir: &Path) -> Result<()> {
    let engine = VolumeEngine::open(dir, VolumeLimits::default(), Arc::default())?;
    for id in engine
        .ids(None, usize::MAX)?
        .into_iter()
        .step_by(CHUNK_FILE_STEP)
    {
        let chunk = engine.open_chunk(id)?;
        let mut content = vec![0; chunk.info().length as usize];
        chunk.read_at(&mut content, 0)?;
        content.extend(footer::encode(chunk.info()));
        engine.delete(id)?;
        let name = id.to_string();
        let leaf = dir.join(format!("chunks/{}/0{}", &name[..2], &name[2..3]));
        fs::create_dir_all(&leaf)?;
        fs::write(leaf.join(format!("{name}.chunk")), content)?;
    }
    engine.persist_deletions();
    Ok(())
}

/// Kills the node three times, and returns the median time from its start to the first read.
fn time_first_read(cluster: &mut Cluster) -> Result<Duration> {
    let out = cluster.scratch()?.join("first");
    let out = out.to_str().context("the path is not UTF-8")?;
    let mut times = Vec::new();
    for _ in 0..3 {
        cluster.kill(NODE)?;
        // A start syncs the file system, so it would wait for what the test has written.
        rustix::fs::syncfs(fs::File::open(cluster.data_dir(NODE))?)?;
        let started = Instant::now();
        cluster.start(NODE)?;
        while TcpStream::connect(&cluster.storage_addresses()[0]).is_err() {
            ensure!(
                started.elapsed() < wait::TIMEOUT,
                "the node does not listen"
            );
            thread::sleep(Duration::from_millis(1));
        }
        cluster.dfsctl_ok(&["download", "--name", "/0/7", "--out", out])?;
        times.push(started.elapsed());
        ensure!(fs::read(out)? == files::noise(7, 100));
        fs::remove_file(out)?;
    }
    times.sort();
    Ok(times[1])
}
