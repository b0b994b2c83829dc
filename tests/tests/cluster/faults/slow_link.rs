//! A mount with a slow connection. These tests require root for network namespaces.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files};

const MEGABITS: u32 = 8;
/// Four chunks, which are sent concurrently over the same link, so that each takes more than 16
/// seconds.
const BYTES: u64 = 16 << 20;

#[test]
fn many_chunks_share_a_slow_link() -> Result<()> {
    let mut cluster = Cluster::builder()
        .network_namespaces_for_mounts(1)
        .start()?;
    let mut mount = cluster.mount()?;
    cluster.network()?.slow_down("mnt-1", MEGABITS)?;
    let transfer_time_min = Duration::from_secs(BYTES * 8 / 1_000_000 / u64::from(MEGABITS));
    let started_at = Instant::now();
    let sum = files::write_noise(&mount.join("f"), 1, BYTES)?;
    ensure!(
        started_at.elapsed() >= transfer_time_min,
        "the link is not slow"
    );
    mount.remount()?;
    let started_at = Instant::now();
    ensure!(files::sha256(&mount.join("f"))? == sum);
    ensure!(
        started_at.elapsed() >= transfer_time_min,
        "the read was too fast to have used the link"
    );
    ensure!(fs::metadata(mount.join("f"))?.len() == BYTES);
    cluster.finish([mount])
}
