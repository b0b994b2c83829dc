//! Memory usage stays below its limit regardless of the amount copied. `DFS_TEST_BIG_GIB=5` uses a
//! larger file (scripts/suites/soak.sh).

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files};

const MIB: u64 = 1 << 20;

#[test(exclusive)]
fn a_large_file_stays_within_the_memory_budgets() -> Result<()> {
    let gib: u64 = match std::env::var("DFS_TEST_BIG_GIB") {
        Ok(text) => text.parse()?,
        Err(_) => 1,
    };
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let path = mount.join("large");
    let written = files::write_noise(&path, 42, gib << 30)?;
    check_peak_memory(&mut cluster, mount.process().peak_memory()?)?;
    mount.remount()?;
    ensure!(
        files::sha256(&path)? == written,
        "the content differs after the remount"
    );
    check_peak_memory(&mut cluster, mount.process().peak_memory()?)?;
    cluster.finish([mount])
}

fn check_peak_memory(cluster: &mut Cluster, mount_peak_bytes: u64) -> Result<()> {
    eprintln!("mount.dfs: peak {} MiB", mount_peak_bytes / MIB);
    ensure!(
        mount_peak_bytes < 512 * MIB,
        "mount.dfs needed {} MiB",
        mount_peak_bytes / MIB
    );
    for node in cluster.nodes() {
        let peak = node.peak_memory()?;
        eprintln!("{}: peak {} MiB", node.name(), peak / MIB);
        ensure!(
            peak < 256 * MIB,
            "{} needed {} MiB",
            node.name(),
            peak / MIB
        );
    }
    Ok(())
}
