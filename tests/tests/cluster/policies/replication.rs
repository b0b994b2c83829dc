//! The replication factor is changed while the cluster runs.

use std::{fs, io::Write as _};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster,
    files::{self, CHUNK},
    wait,
};

/// Chunks of `old` and `open` together.
const CHUNKS: usize = 6;

#[test]
fn replication_factor_can_be_raised_and_lowered() -> Result<()> {
    let builder = Cluster::builder()
        .meta_flag("--replication", "1")
        .meta_flag("--trim-grace", "1s");
    let mut cluster = builder
        .meta_flag("--suspect-timeout", "5s")
        .meta_flag("--dead-timeout", "8s")
        .faults()
        .build()?;
    cluster.start("meta-1")?;
    cluster.start("storage-1")?;
    cluster.wait_alive(1)?;
    let mut mount = cluster.mount()?;
    let [old, open] = [1, 2].map(|seed| files::noise(seed, 2 * CHUNK + 777));
    files::write(&mount.join("old"), &old)?;
    // One chunk of this file is stored before the change, with one replica, and committed after it.
    let mut writer = files::start_writer(&mount.join("open"))?;
    let mut input = writer.stdin.take().context("a pipe")?;
    let (before, after) = open.split_at(CHUNK);
    input.write_all(before)?;
    wait::until("a chunk of the open file is stored", || {
        cluster
            .replicas("storage-1")
            .is_ok_and(|chunks| chunks.len() >= 4)
    })?;

    let rejected = cluster.dfsctl(&["replication", "set", "3"])?;
    ensure!(
        rejected.code != 0 && rejected.stderr.contains("every write would fail"),
        "{rejected:?}"
    );
    cluster.start_all()?;
    let response = cluster.dfsctl_ok(&["replication", "set", "3"])?;
    ensure!(
        response
            .starts_with("each chunk has 3 replicas; a write is acknowledged when 2 are durable\n"),
        "{response}"
    );
    // The change is one log entry: it survives a crash right after it, and the replicas are still
    // created.
    cluster.kill("meta-1")?;
    cluster.start("meta-1")?;
    input.write_all(after)?;
    drop(input);
    ensure!(writer.wait()?.success(), "the file cannot be closed");
    cluster.wait_healthy()?;
    let wait_replica_count = |cluster: &Cluster, replicas: usize| {
        wait::until(&format!("copies of each chunk: {replicas}"), || {
            cluster
                .count_replicas()
                .is_ok_and(|count| count == replicas * CHUNKS)
        })
    };
    wait_replica_count(&cluster, 3)?;

    cluster.kill("storage-1")?;
    mount.remount()?;
    ensure!(
        fs::read(mount.join("old"))? == old && fs::read(mount.join("open"))? == open,
        "content differs"
    );
    cluster.start("storage-1")?;
    cluster.wait_alive(3)?;

    cluster.dfsctl_ok(&["replication", "set", "1", "--yes"])?;
    wait_replica_count(&cluster, 1)?;
    files::write(&mount.join("new"), &old)?;
    mount.remount()?;
    ensure!(
        fs::read(mount.join("new"))? == old && fs::read(mount.join("open"))? == open,
        "content differs"
    );
    cluster.finish([mount])
}
